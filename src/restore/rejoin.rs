//! `restore --rejoin`: returns this replica to service, from any phase.
//!
//! No check of a backup shows that it has every row. So restored data serves again only after a comparison.

use std::time::Duration;

use super::error::RestoreError;
use super::replay;
use super::restorer::{MAINTENANCE_TIMEOUT, Restorer};
use super::sources::Source;
use super::way_back;
use crate::mysql::actions::clone;
use crate::mysql::restore::server::Filters;
use crate::operations::{maintenance, rejoin};
use crate::store;
use crate::verify::{self, report::ACCOUNTS};
use mysql_ha_core::admin::maintenance::RESTORE_REASON;
use mysql_ha_core::admin::restore::check_replica;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Restore, RestorePhase};

/// The default of `verify --timeout`.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// Brings this replica up to date and returns it to service. Returns the text to print.
///
/// It replays the later transactions if it can, and clones otherwise. With `clone`, it does not try the replay.
pub(super) async fn run(restorer: &mut Restorer<'_>, clone: bool) -> Result<String, RestoreError> {
    let name = restorer.name();
    let restore = match restorer.recorded_restore() {
        Some(restore) => restore,
        // ZooKeeper has lost the record, so nothing is known about the data. The default, `Loading`, forces a clone.
        None if restorer.has_state_file()? => Restore::default(),
        None => return without_restore(restorer).await,
    };

    // An unfinished `--discard-later-writes` has asked the primary to step down, and `check_replica` needs a primary.
    let has_stopped_writes = matches!(restore.phase, RestorePhase::StoppingWrites { .. });
    if !has_stopped_writes {
        check_replica(&restorer.cluster(), name)?;
    }

    let is_incomplete = matches!(restore.phase, RestorePhase::Loading | RestorePhase::NeedsClone)
        || !restore.omitted.is_empty()
        || !restore.schemas.is_empty();
    let needs_clone = clone || is_incomplete;

    let step = if needs_clone {
        format!("REPLACE the data of {name} with a clone, which restarts its mysqld")
    } else {
        format!("replay all later transactions on {name}, and compare it with the primary; if it differs, clone it")
    };
    let summary = format!("{name} will have the cluster's present data again. The restored data is not kept.");
    if let Some(dry_run) = restorer.begin_unless_dry_run(&summary, &[step, format!("return {name} to service")]) {
        return Ok(dry_run);
    }

    if has_stopped_writes {
        // Withdraw the request to step down, and wait until the cluster has a primary again.
        restorer.record(&restore, RestorePhase::Ready).await?;
        restorer.wait_for(|cluster| check_replica(cluster, name)).await?;
    }
    restorer.take_out_of_service().await?;

    if !needs_clone {
        match by_replay(restorer, &restore).await {
            Err(RestoreError::Mismatch(finding) | RestoreError::Conflict(finding)) => {
                restorer.say(&format!("{name} needs a clone: {}", finding.text()))
            }
            result => return result,
        }
    }
    by_clone(restorer, &restore).await
}

/// Handles a restore that was interrupted before it was recorded, or after it had ended.
async fn without_restore(restorer: &mut Restorer<'_>) -> Result<String, RestoreError> {
    let name = restorer.name();
    let cluster = restorer.cluster();
    let is_out_for_restore = cluster
        .maintenance_of(name)
        .is_some_and(|entry| entry.reason == RESTORE_REASON);
    if !is_out_for_restore {
        restorer.check_no_other_restore()?;
        return Ok(format!("no restore is under way on {name}\n"));
    }

    let steps = [format!("return {name} to service")];
    if let Some(dry_run) = restorer.begin_unless_dry_run("The restore has not changed any data.", &steps) {
        return Ok(dry_run);
    }
    end_maintenance(restorer).await
}

/// Replays the later transactions, compares the data with the primary's, and returns the replica to service.
///
/// # Errors
/// [`RestoreError::Mismatch`] or [`RestoreError::Conflict`] if only a clone can do that.
pub(super) async fn by_replay(restorer: &mut Restorer<'_>, restore: &Restore) -> Result<String, RestoreError> {
    if restore.phase != RestorePhase::Verifying {
        catch_up(restorer, restore).await?;
        restorer.record(restore, RestorePhase::Verifying).await?;
    }

    await_agent(restorer).await?;
    let options = rejoin::Options {
        clone: false,
        allow_data_loss: false,
        data_complete: true,
        from: None,
    };
    rejoin::rejoin(restorer.config, &options, restorer.reporter).await?;
    restorer.say(&format!("{} replicates again", restorer.name()));

    if let Err(error) = compare(restorer).await {
        if matches!(error, RestoreError::Mismatch(_)) {
            restorer.record(restore, RestorePhase::NeedsClone).await?;
        }
        return Err(error);
    }

    end_maintenance(restorer).await
}

/// Replays the logs until the local server has all that the primary has now.
///
/// The agent could not do this: the primary may lack the logs, and their events may have this server's `server_id`.
async fn catch_up(restorer: &mut Restorer<'_>, restore: &Restore) -> Result<(), RestoreError> {
    restorer.record(restore, RestorePhase::CatchingUp).await?;
    let original = restorer.acquire_server().await?;

    let primary = Source::primary(restorer.config, &restorer.cluster()).await?;
    replay::roll_forward(restorer, &primary.logs.executed, &Filters::default()).await?;
    restorer.release_server(&original).await
}

/// Compares this member's data with the primary's.
///
/// # Errors
/// [`RestoreError::Mismatch`] if it differs, and [`RestoreError::Obstacle`] if not everything could be compared.
async fn compare(restorer: &Restorer<'_>) -> Result<(), RestoreError> {
    let name = restorer.name();
    let options = verify::Options {
        members: vec![name.to_owned()],
        paths: Vec::new(),
        accept: Vec::new(),
        accept_rows: Vec::new(),
        reset_accepted: false,
        timeout: VERIFY_TIMEOUT,
    };
    let not_compared = |why: Message| {
        let hint = "to replace its data instead, run 'mysql-ha-agent restore --rejoin --clone'";
        RestoreError::obstacle(why.context(format!("{name} could not be compared")), hint)
    };

    let report = verify::verify(restorer.config, options, restorer.reporter)
        .await
        .map_err(|error| not_compared(error.full_message()))?;

    // Accounts are ignored, because a host may have local ones. `status` reports those.
    let data_difference = report
        .differences
        .iter()
        .find(|difference| difference.subject.path != ACCOUNTS);
    if let Some(difference) = data_difference {
        let problem = format!(
            "{} differs from the primary's: {}",
            difference.subject.object, difference.what
        );
        return Err(RestoreError::Mismatch(
            Message::new(problem).with_hint("check how the backup was taken"),
        ));
    }
    if let Some(gap) = report.not_compared.first() {
        return Err(not_compared(gap.why.clone().context(&gap.subject.object)));
    }

    restorer.say(&format!("{name} has the primary's data, in {} table(s)", report.tables));
    Ok(())
}

/// Replaces the restored data with a clone, and returns the replica to service.
async fn by_clone(restorer: &mut Restorer<'_>, restore: &Restore) -> Result<String, RestoreError> {
    if restore.phase != RestorePhase::NeedsClone {
        restorer.record(restore, RestorePhase::NeedsClone).await?;
    }

    // An unfinished step has left the server with the restore's settings. Put the original ones back.
    if restorer.has_state_file()? || !clone::has_plugin(restorer.server.admin()).await? {
        let original = restorer.acquire_server().await?;
        restorer.server.keep_extensions(&original).await?;
        restorer.release_server(&original).await?;
    }
    await_agent(restorer).await?;

    // The clone of an interrupted run may be complete.
    let _ = restorer.tree.viewer.refresh_all().await;
    let is_detached = findings::topology(&restorer.cluster())?.is_detached(restorer.name());
    if is_detached && !is_replicating(restorer) {
        let allow_data_loss = restorer.options.allow_data_loss;
        let options = rejoin::Options {
            clone: true,
            allow_data_loss,
            data_complete: false,
            from: way_back::donor(restorer).await?,
        };
        rejoin::rejoin(restorer.config, &options, restorer.reporter).await?;
    }
    end_maintenance(restorer).await
}

/// Returns whether a clone with a new `server_uuid` replicates, which `topology` does not show yet.
fn is_replicating(restorer: &Restorer<'_>) -> bool {
    let cluster = restorer.cluster();
    let agent = cluster.agents.get(restorer.name());
    let Some(server) = agent.and_then(|agent| agent.record.server.as_ref()) else {
        return false;
    };
    let Some(topology) = cluster.topology.record() else {
        return false;
    };

    let is_detached = topology.detached.contains(&server.server_uuid);
    let is_receiving = server.source.as_ref().is_some_and(|source| source.io_running);
    !is_detached && is_receiving
}

/// Waits until the agent manages the server again, and has finished the request of an interrupted run.
async fn await_agent(restorer: &mut Restorer<'_>) -> Result<(), RestoreError> {
    if let Some(request) = store::rejoin_request(&restorer.config.state_dir).try_read()? {
        // If it has failed, the caller makes a new one.
        let _ = rejoin::wait_for_rejoin(restorer.config, &mut restorer.tree, &request, restorer.reporter).await;
    }

    let name = restorer.name();
    let executed = restorer.server.executed().await?;
    restorer
        .wait_for(|cluster| {
            let agent = findings::agent(cluster, name)?;
            let is_current = agent
                .server
                .as_ref()
                .is_some_and(|server| server.healthy && !server.writable && server.executed.contains(&executed));
            if agent.reason == Reason::Restoring || !is_current {
                return Err(Message::new("the agent does not manage the server again").with_hint("see its log"));
            }
            Ok(())
        })
        .await
}

async fn end_maintenance(restorer: &Restorer<'_>) -> Result<String, RestoreError> {
    Ok(maintenance::off(restorer.config, None, MAINTENANCE_TIMEOUT, restorer.reporter).await?)
}
