//! Tracks the rejoin request and the clone state in `state_dir`, and polls the server for clone progress.
//!
//! The `rejoin` subcommand only writes the request, and the agent executes and removes it. If the subcommand ran the
//! clone itself, the agent could fence the server, change its source or vote for it midway. The agent publishes
//! progress and the result in `agents/<name>`.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use super::saved_data;
use crate::agent::context::TaskContext;
use crate::agent::shared::now;
use crate::local_server::saved_rows;
use crate::mysql::actions::clone;
use crate::mysql::actions::control::ControlError;
use crate::mysql::admin::clone_checks;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::store::{self, StoreError, with_timeout};
use mysql_ha_core::model::action::{Action, MysqlAction};
use mysql_ha_core::model::filtered::FilteredData;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{ComparisonReport, RestoreRun};
use mysql_ha_core::model::rejoin::{
    CloneParams, CloneProgress, CloneRecord, CloneState, CloneStatus, RejoinRequest, RejoinResult,
};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::recovery::gate::{self, Cleared, Inspection};

/// Polling interval for the clone's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for disk I/O. A clone does not start after a timeout.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Publishes the progress of saving rows, until it is dropped.
struct Progress<'a>(&'a TaskContext);

impl Progress<'_> {
    fn show(&self, text: String) {
        let report = ComparisonReport {
            is_running: true,
            detail: Message::new(text),
        };
        self.0.shared.server.update(|server| server.comparison = Some(report));
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.0.shared.server.update(|server| server.comparison = None);
    }
}

/// Tracks rejoin requests, restores and clones until the program ends. `state_changes` signals changes in `state_dir`,
/// and `results` receives the results of finished requests.
pub(crate) async fn watch_rejoins(
    ctx: TaskContext,
    mut state_changes: watch::Receiver<()>,
    mut results: mpsc::Receiver<RejoinResult>,
) {
    let mut conn = LazyConnection::new(ctx.target.clone());
    let mut server = ctx.shared.server.changes();
    loop {
        let clone_poll_due = async {
            let _ = server.wait_for(|server| server.clone_record.is_some()).await.map(drop);
            sleep(POLL_INTERVAL).await;
        };
        tokio::select! {
            Ok(()) = state_changes.changed() => {}
            () = clone_poll_due => {}
            Some(result) = results.recv() => finish_rejoin(&ctx, result).await,
        }

        poll_restore(&ctx).await;
        poll_restore_run(&ctx).await;
        poll_request(&ctx).await;
        if ctx.shared.server.inspect(|server| server.clone_record.is_some()) {
            poll_clone(&ctx, &mut conn).await;
        }
    }
}

/// Tracks the state file of `restore`. While it exists, forgets what was known about the old data.
async fn poll_restore(ctx: &TaskContext) {
    let state_dir = ctx.config.state_dir.clone();
    let Ok(exists) = with_timeout(DISK_TIMEOUT, move || store::has_restore_state(&state_dir)).await else {
        return;
    };

    let boot_id = ctx.shared.boot_id();
    ctx.shared.server.update(|server| {
        server.has_restore_file = exists;
        if exists {
            server.errant = Default::default();
            server.filtered = None;
            forget_reboot_while_relaxed(server, boot_id);
        }
    });
}

/// Tracks the progress of `restore`, and whether its process lives.
async fn poll_restore_run(ctx: &TaskContext) {
    let state_dir = ctx.config.state_dir.clone();
    let read = move || {
        // In this order, a command that ends in between is not taken for a killed one.
        let was_running = store::is_restore_running(&state_dir);
        let run = store::restore_run(&state_dir).try_read()?;
        Ok(run.map(|run| RestoreRun {
            is_running: run.is_running && (was_running || store::is_restore_running(&state_dir)),
            ..run
        }))
    };
    let Ok(run) = with_timeout(DISK_TIMEOUT, read).await else {
        return;
    };

    if ctx.shared.server.inspect(|server| server.restore_run != run) {
        ctx.shared.server.update(|server| server.restore_run = run);
    }
}

/// Copies a changed rejoin request from its file into the server's state.
async fn poll_request(ctx: &TaskContext) {
    let file = store::rejoin_request(&ctx.config.state_dir);
    let request = match with_timeout(DISK_TIMEOUT, move || file.try_read()).await {
        Ok(request) => request,
        // Keep the last known value.
        Err(why) => return tracing::debug!(%why, "cannot read the rejoin request"),
    };

    let declares_data_complete = request.as_ref().is_some_and(|request| request.data_complete);
    let should_apply = ctx.shared.server.inspect(|server| {
        // `data_complete` needs a reading of the server. Without one, a later check picks the request up.
        let awaits_reading = declares_data_complete && server.facts.is_none();
        server.rejoin != request && !awaits_reading
    });
    if !should_apply {
        return;
    }

    match &request {
        Some(request) => info!(
            event = "rejoin",
            operation = request.operation.as_str(),
            clone = request.clone,
            data_complete = request.data_complete,
            from = request.from.as_deref(),
            "a rejoin request is pending"
        ),
        None => info!(event = "rejoin", "the rejoin request has ended"),
    }

    let boot_id = ctx.shared.boot_id();
    ctx.shared.server.update(|server| {
        // Do not wait for the request to end. That needs a primary, whose election may need this vote.
        if declares_data_complete && let Some((facts, _)) = &server.facts {
            server.filtered = FilteredData::after_data_complete(facts);
            forget_reboot_while_relaxed(server, boot_id);
        }
        server.rejoin = request;
    });
}

/// Attributes relaxed log flushing to the current boot, so that an earlier reboot no longer makes the data suspect.
/// Only restoring the flush settings clears `relaxed_in`.
fn forget_reboot_while_relaxed(server: &mut Server, boot_id: String) {
    if server.relaxed_in.is_some() {
        server.relaxed_in = Some(boot_id);
    }
}

/// Records the clone's status, and when it last made progress.
async fn poll_clone(ctx: &TaskContext, conn: &mut LazyConnection) {
    let incarnation = ctx.incarnation();
    let Ok(status) = read_clone(ctx, conn).await else {
        return;
    };

    ctx.shared.server.update(|server| {
        let last_progress = match &server.cloning {
            Some(last) if last.status.bytes == status.bytes && last.status.stage == status.stage => last.grew,
            _ => now(),
        };
        server.cloning = Some(CloneProgress {
            incarnation,
            status,
            grew: last_progress,
        });
    });
}

/// Reads the clone's status and, once it is complete, what it has left out.
async fn read_clone(ctx: &TaskContext, conn: &mut LazyConnection) -> Result<CloneStatus, MysqlError> {
    let mut status = clone::status(conn, QUERY_TIMEOUT).await?;
    let Some(record) = ctx.shared.server.inspect(|server| server.clone_record.clone()) else {
        return Ok(status);
    };
    let is_earlier_clone = status.began == record.before;
    if status.state != CloneState::Completed || is_earlier_clone {
        return Ok(status);
    }

    let snapshot = ctx.snapshot.borrow().clone();
    let primary = snapshot
        .last_topology()
        .and_then(|topology| topology.members.get(topology.primary.as_ref()?));
    // A standby that is cloning its first server has no primary. Its record names the donor by address.
    let address = primary.map_or(&record.donor, |primary| &primary.address);

    let conn = conn.open(QUERY_TIMEOUT).await?;
    status.omitted = clone_checks::omitted(conn, ctx.target.at(address).ok()).await?;
    Ok(status)
}

/// Removes a finished rejoin from disk and memory. A newer request is kept.
async fn finish_rejoin(ctx: &TaskContext, result: RejoinResult) {
    let state_dir = ctx.config.state_dir.clone();
    let operation = result.operation.clone();
    let removal = with_timeout(DISK_TIMEOUT, move || {
        let request_file = store::rejoin_request(&state_dir);
        if let Some(request) = request_file.try_read()?
            && request.operation == operation
        {
            request_file.remove()?;
        }
        store::clone_state(&state_dir).remove()
    });
    if let Err(why) = removal.await {
        return warn!(event = "note_kept", %why, "cannot remove the state files of a finished rejoin, retrying");
    }
    info!(
        event = "rejoined",
        done = result.done,
        operation = result.operation,
        "{}",
        result.detail
    );

    ctx.shared.server.update(|server| {
        let request = server.rejoin.take_if(|request| request.operation == result.operation);
        // The filter may still have been set when the request arrived.
        if result.done && request.is_some_and(|request| request.data_complete) {
            server.filtered = None;
        }

        // A newer `data_complete` request has ended a clone: a restored backup has replaced the data that was compared.
        let newer_declares_complete = server.rejoin.as_ref().is_some_and(|newer| newer.data_complete);
        if server.clone_record.is_some() && newer_declares_complete {
            server.errant = Default::default();
        }

        server.clone_record = None;
        server.cloning = None;
        server.rejoined = Some(result);
    });
}

/// Checks that a clone may erase this server, and persists that it is about to start. Returns whether to start it,
/// which is false for a duplicate request, and for one that is no longer wanted.
///
/// [`clone_checks::check`] examines this server and the donor, and lets [`gate::check`] decide. `previous_clone_began`
/// is recorded so that the status of the server's previous clone is not mistaken for that of this one.
///
/// # Errors
/// [`ControlError::NotInForce`], which here means a failed precondition: the checks did not pass, or the state file
/// cannot be written. The clone must not start after any error.
pub(crate) async fn prepare_clone(
    ctx: &TaskContext,
    action: &MysqlAction,
    previous_clone_began: Option<String>,
) -> Result<bool, ControlError> {
    let server = &ctx.shared.server;
    let MysqlAction::Clone(params) = action else {
        return Ok(false);
    };
    let CloneParams {
        address,
        operation,
        attempt,
        plan,
        ..
    } = params.as_ref();

    let same_attempt = |record: &CloneRecord| record.operation == *operation && record.attempt >= *attempt;
    let already_started = server.inspect(|server| server.clone_record.as_ref().is_some_and(same_attempt));
    if already_started {
        return Ok(false);
    }

    let donor = ctx.target.at(address)?;
    let check = async || {
        let checked = clone_checks::check(plan, &ctx.target, &donor, &ctx.config.heartbeat.schema).await;
        checked.map_err(|error| ControlError::NotInForce(error.into()))
    };
    let mut erase_approval = check().await?;

    // With a state file, an earlier attempt has saved the rows, and the server has not replicated since.
    let has_state_file = server.inspect(|server| server.clone_record.is_some());
    if !has_state_file && !plan.unproven.is_empty() {
        let progress = Progress(ctx);
        let show = |table| progress.show(format!("before its clone, {table}"));
        tokio::select! {
            saved = saved_rows::save(&ctx.config, &ctx.target, plan, show) => match saved {
                Ok(_) => saved_data::refresh(ctx).await,
                Err(why) if plan.allow_data_loss => {
                    warn!(event = "rejoin", operation, "--allow-data-loss accepts that no rows are saved: {why}");
                }
                Err(why) => return Err(ControlError::NotInForce(gate::unsaved_rows(&plan.name, why))),
            },
            () = called_off(ctx, operation) => {
                let why = Message::new("the clone was called off while the rows were compared");
                return Err(ControlError::NotInForce(why.with_hint("see 'mysql-ha-agent status', and try again")));
            }
        }
        erase_approval = check().await?;
    }

    // The checks take time. Until the state file exists, an election may come to rely on this server.
    if !has_state_file && !is_still_wanted(ctx, operation) {
        return Ok(false);
    }

    persist_clone_start(ctx, params, previous_clone_began, erase_approval)
        .await
        .map_err(|error| ControlError::NotInForce(error.into()))?;
    Ok(true)
}

/// Completes when the controller needs the executor for something else, such as a vote, or has not asked for this clone
/// for a while. A donor that lags for a moment should not end hours of comparing.
async fn called_off(ctx: &TaskContext, operation: &str) {
    const CHECK_INTERVAL: Duration = Duration::from_millis(20);
    const PATIENCE: Duration = Duration::from_secs(10);

    let mut last_wanted = now();
    while now().since(last_wanted) < PATIENCE {
        if is_still_wanted(ctx, operation) {
            last_wanted = now();
        } else if is_executor_needed(ctx) {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether the controller's latest decision has an action on MySQL.
fn is_executor_needed(ctx: &TaskContext) -> bool {
    let latest = ctx.shared.decision.borrow();
    let mut actions = latest.iter().flat_map(|decision| &decision.outcome.actions);
    actions.any(|action| matches!(action, Action::Mysql(_)))
}

/// Returns whether the controller's latest decision asks for this clone, and the records still allow it.
fn is_still_wanted(ctx: &TaskContext, operation: &str) -> bool {
    let latest = ctx.shared.decision.borrow();
    let Some(decision) = latest.as_ref() else {
        return false;
    };

    decision.outcome.actions.iter().any(|action| match action {
        Action::Mysql(MysqlAction::Clone(params)) => {
            params.operation == operation && gate::check(&params.plan, Inspection::default()).is_ok()
        }
        _ => false,
    })
}

/// Records a clone attempt, first in its state file and then in memory. Logs any data loss that
/// `--allow-data-loss` has accepted.
async fn persist_clone_start(
    ctx: &TaskContext,
    params: &CloneParams,
    previous_clone_began: Option<String>,
    erase_approval: Cleared,
) -> Result<(), StoreError> {
    let server = &ctx.shared.server;
    let CloneParams {
        donor,
        operation,
        from,
        attempt,
        dropped,
        ..
    } = params;
    if let Some(losses) = erase_approval.accepted_losses() {
        warn!(event = "rejoin", operation, "{losses}");
    }

    // An attempt that dropped the data also removed the UUID, so keep the recorded one.
    let server_uuid = server.inspect(|server| match &server.clone_record {
        Some(record) if *dropped => record.server_uuid.clone(),
        _ => server.facts.as_ref().map(|(facts, _)| facts.server_uuid.clone()),
    });
    let record = CloneRecord {
        operation: operation.clone(),
        donor: donor.clone(),
        from: from.clone(),
        attempt: *attempt,
        incarnation: ctx.incarnation(),
        before: previous_clone_began,
        dropped: *dropped,
        server_uuid,
    };

    let file = store::clone_state(&ctx.config.state_dir);
    let to_write = record.clone();
    with_timeout(DISK_TIMEOUT, move || file.write(&to_write)).await?;

    server.update(|server| {
        server.clone_record = Some(record);
        server.cloning = None;
    });
    Ok(())
}

/// Persists that the clone is complete and that the server only needs to start replicating.
///
/// # Errors
/// The state files cannot be written.
pub(crate) async fn persist_clone_done(ctx: &TaskContext, operation: &str) -> Result<(), StoreError> {
    let request = RejoinRequest {
        operation: operation.to_owned(),
        ..RejoinRequest::default()
    };
    let state_dir = ctx.config.state_dir.clone();
    let to_write = request.clone();
    with_timeout(DISK_TIMEOUT, move || {
        store::rejoin_request(&state_dir).write(&to_write)?;
        store::clone_state(&state_dir).remove()
    })
    .await?;

    if ctx.shared.server.inspect(keeps_uuid) {
        let warning = Message::new("the server kept its server_uuid after the clone and may reuse discarded GTIDs")
            .with_hint("rebuild any member that is offline now, as it may still have those transactions");
        warn!(event = "uuid_kept", "{warning}");
    }

    ctx.shared.server.update(|server| {
        server.rejoin = Some(request);

        server.clone_record = None;
        server.cloning = None;
        // The clone has replaced the data that was compared.
        server.errant = Default::default();
        server.filtered = None;
        server.relaxed_in = None;
    });
    Ok(())
}

/// Returns whether the server kept its UUID through the clone and can therefore reuse GTIDs. This happens if `auto.cnf`
/// could not be removed, mysqld restarted first, or no agent was running.
fn keeps_uuid(server: &Server) -> bool {
    let Some(record) = &server.clone_record else {
        return false;
    };
    let Some((facts, _)) = &server.facts else {
        return false;
    };
    record.server_uuid.as_ref() == Some(&facts.server_uuid)
}
