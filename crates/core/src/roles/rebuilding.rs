//! The role of a server that is being cloned. [`crate::recovery::preconditions`] lists the hazards.

use std::time::Duration;

use crate::context::Context;
use crate::decision::{Outcome, Ruling};
use crate::durability::plugins;
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind, Op, Purpose};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Role, Stance};
use crate::model::rejoin::{ATTEMPTS, CloneProgress, CloneRecord, CloneState};
use crate::model::rule::Rule;
use crate::model::time::Moment;
use crate::quorum;
use crate::recovery::clone::{self, Attempt, START_TIMEOUT};
use crate::recovery::{preconditions, restart};
use crate::retry;
use crate::verification::{self, CompletedClone};

/// A clone that stalls this long with an unhealthy donor is aborted. MySQL itself would wait for minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the gate may refuse a retry before an intact server returns to service. After the loss of a donor, commits
/// can be blocked until a replica acknowledges or the primary degrades.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(45);

/// The role of a server whose data a clone is replacing. It neither votes nor replicates.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Rebuilding {
    /// When the last attempt was found to have failed.
    failed_at: Option<Moment>,
}

impl Rebuilding {
    /// Monitors the clone, and starts mysqld when it has exited at the end.
    pub(crate) fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState, record: &CloneRecord) -> Ruling {
        let (rule, outcome) = match restart::after_clone(ctx, &mut local.restart) {
            Some(start) => (Rule::StartAfterClone, start),
            None => (Rule::MonitorClone, monitor(ctx, self, local, record)),
        };
        outcome.with_stance(Stance::Abstains).by(rule)
    }
}

/// The progress of a clone attempt.
enum Phase<'a> {
    /// The server is not responding or has not been queried yet.
    Unknown,
    /// The action that starts the clone is pending.
    Beginning,
    Running(&'a CloneProgress),
    /// mysqld has restarted without the plugin, which only `mysql.plugin` had named. A clone replaces that table.
    WithoutPlugin,
    Complete,
    /// The clone failed or never started.
    Broken(Message),
}

/// Returns the phase of the attempt in `record`. `last` is the last attempt that this agent process has requested.
fn phase<'a>(ctx: &Context<'a>, last: Option<&Attempt>, record: &CloneRecord) -> Phase<'a> {
    let Some(progress) = &ctx.view.server.cloning else {
        return phase_before_start(ctx, last, record);
    };
    let status = &progress.status;
    if status.no_plugin && ctx.healthy() && progress.incarnation != record.incarnation {
        return Phase::WithoutPlugin;
    }
    let is_earlier_clone = status.began == record.before;
    if !ctx.healthy() || is_earlier_clone {
        return phase_before_start(ctx, last, record);
    }

    let is_running = status.running && progress.incarnation == record.incarnation;
    match status.state {
        CloneState::Completed => Phase::Complete,
        CloneState::InProgress if is_running => Phase::Running(progress),
        CloneState::InProgress => Phase::Broken("mysqld exited during the clone".into()),
        CloneState::None if status.error.is_empty() => Phase::Broken("this server has no record of the clone".into()),
        CloneState::Failed | CloneState::None => Phase::Broken(status.error.clone()),
    }
}

/// Returns the phase of a clone that the server has not reported yet.
fn phase_before_start<'a>(ctx: &Context<'a>, last: Option<&Attempt>, record: &CloneRecord) -> Phase<'a> {
    if clone::is_starting(ctx, last) {
        return Phase::Beginning;
    }
    if !ctx.healthy() {
        return Phase::Unknown;
    }
    let Some(progress) = &ctx.view.server.cloning else {
        return Phase::Unknown;
    };

    let recorded = last.filter(|attempt| attempt.number == record.attempt && attempt.operation == record.operation);
    let Some(attempt) = recorded else {
        return Phase::Broken("the agent exited before the clone started".into());
    };

    // The clone may have started after the last probe. A restarted mysqld would report it.
    let may_still_appear =
        progress.incarnation == record.incarnation && ctx.now.since(attempt.last_asked) < START_TIMEOUT;
    match ctx.attempts(MysqlKind::Clone).since(attempt.asked).result() {
        Some(Err(failure)) => Phase::Broken(failure.why.clone()),
        Some(Ok(_)) if may_still_appear => Phase::Unknown,
        Some(Ok(_)) | None => Phase::Broken("the clone did not start".into()),
    }
}

/// Drives an unfinished clone to completion, and keeps the server out of elections and replication meanwhile.
fn monitor(ctx: &Context<'_>, state: &mut Rebuilding, local: &mut LocalState, record: &CloneRecord) -> Outcome {
    if let Some(ops) = quorum::withdraw_ops(ctx) {
        let text = "a clone is replacing this server's data; withdrawing its vote";
        return clone::waiting(text).write(Purpose::Withdraw, ops).urgent();
    }

    let donor = &record.donor;
    let current_phase = phase(ctx, local.cloning.as_ref(), record);
    if !matches!(current_phase, Phase::Broken(_)) {
        state.failed_at = None;
    }

    match current_phase {
        Phase::Beginning => clone::waiting(format!("starting to clone from {donor}")),
        Phase::Unknown if ctx.exited() => await_restart(ctx, donor),
        Phase::Unknown => clone::waiting(format!(
            "cloning from {donor}: waiting for the local MySQL server to respond"
        )),
        Phase::Running(progress) => report_progress(ctx, record, progress),
        Phase::WithoutPlugin => {
            let load = plugins::load_for_clone(ctx, &mut local.loading, &local.eligibility.progress);
            clone::await_plugin(ctx, load)
        }
        Phase::Complete => finish(ctx, record),
        Phase::Broken(why) => handle_failure(ctx, state, &mut local.cloning, record, why),
    }
}

/// Reports that mysqld has exited, and whether the operator must start it.
fn await_restart(ctx: &Context<'_>, donor: &str) -> Outcome {
    let text = format!("cloning from {donor}: mysqld has exited, which is normal at the end of a clone");

    // A container starts mysqld again.
    if ctx.view.server.lifecycle.is_some() {
        return clone::waiting(Message::new(text));
    }

    // The agent starts a member's unit, and `init` starts the unit of a new server.
    let has_unit = ctx.view.config.service_unit.is_some();
    let when = if has_unit {
        " only if it stays down"
    } else {
        "; the agent will not start it"
    };

    let hint = format!("start mysqld on {}{when}", ctx.me());
    clone::waiting(Message::new(text).with_hint(hint))
}

/// Records a completed clone in `topology`, and then resets the replication channel that came from the donor.
fn finish(ctx: &Context<'_>, record: &CloneRecord) -> Outcome {
    let donor = &record.donor;
    if let Some(outcome) = inherit_verification(ctx, donor) {
        return outcome;
    }

    let text = format!("the clone from {donor} is complete; resetting the cloned replication channel");
    let operation = record.operation.clone();
    clone::waiting(text)
        .mysql(MysqlAction::FinishClone { operation })
        .urgent()
}

/// Replaces what is known about the old data with what is known about the donor's, and what the clone left out.
fn inherit_verification(ctx: &Context<'_>, donor: &str) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let status = &ctx.view.server.cloning.as_ref()?.status;
    let clone = CompletedClone {
        name: ctx.me(),
        server_uuid: &ctx.facts()?.server_uuid,
        donor,
        began: status.began_at()?,
        omitted: &status.omitted,
    };

    let next = verification::cloned(&topology.record, &clone)?;
    let ops = vec![Op::set_topology(next, topology.version)];
    let text = format!("the clone from {donor} is complete; recording that");
    Some(clone::waiting(text).write(Purpose::Members, ops).urgent())
}

/// Hands a clone that failed at `since` over to an operator. The report ([`crate::report::agent_record`]) is
/// delayed, because a completed clone can look failed until mysqld exits.
fn await_operator(ctx: &Context<'_>, since: Moment, text: Message) -> Outcome {
    let reason = if retry::CLONE.is_due(since, ctx.now) {
        Reason::WaitingForRejoin
    } else {
        Reason::Rebuilding
    };
    Outcome::wait(Role::Replica, reason, text)
}

/// Reports a running clone, and aborts it if it has stalled and its donor is down.
fn report_progress(ctx: &Context<'_>, record: &CloneRecord, progress: &CloneProgress) -> Outcome {
    let text = describe_progress(record, progress);

    let is_seeding_standby = ctx.standby().is_some_and(|link| link.seed.is_some());
    let donor_is_down = !is_seeding_standby && ctx.server_of(&record.donor).is_none_or(|donor| !donor.healthy);
    let has_stalled = ctx.now.since(progress.grew) > STALL_TIMEOUT;
    if donor_is_down && has_stalled {
        let text = format!("{text}: aborting, because the donor is unavailable and the transfer has stalled");
        return clone::waiting(text).mysql(MysqlAction::CancelClone);
    }

    clone::waiting(text)
}

fn describe_progress(record: &CloneRecord, progress: &CloneProgress) -> String {
    let status = &progress.status;
    let megabytes = status.bytes / 1_000_000;
    let percent = match status.of {
        0 => String::new(),
        total => format!(", {} %", status.bytes.min(total) * 100 / total),
    };

    // The stage is empty until the first one starts.
    let stage = if status.stage.is_empty() {
        String::new()
    } else {
        format!("{}, ", status.stage)
    };

    let attempt = describe_attempt(record.attempt);
    format!(
        "cloning from {} ({stage}{megabytes} MB{percent}; {attempt})",
        record.donor
    )
}

fn describe_attempt(attempt: u32) -> String {
    match attempt {
        ..=ATTEMPTS => format!("attempt {attempt} of {ATTEMPTS}"),
        _ => format!("attempt {attempt}"),
    }
}

/// A clone attempt that has failed.
struct FailedClone<'a> {
    record: &'a CloneRecord,
    /// When the failure was noticed.
    since: Moment,
    message: Message,
    /// Whether the server's old data is gone, so that it cannot return to service without another clone.
    dropped_data: bool,
}

/// The attempt that follows a failed one.
struct NextAttempt<'a> {
    operation: &'a str,
    /// The donor that the operator has chosen, if any.
    from: Option<&'a str>,
    /// Counts from 1 for each operation.
    number: u32,
}

/// Retries a failed clone, gives it up, or leaves it to an operator.
fn handle_failure(
    ctx: &Context<'_>,
    state: &mut Rebuilding,
    last: &mut Option<Attempt>,
    record: &CloneRecord,
    why: Message,
) -> Outcome {
    let attempt = describe_attempt(record.attempt);
    let failed = FailedClone {
        record,
        since: *state.failed_at.get_or_insert(ctx.now),
        message: why.context(format!("the clone from {} failed ({attempt})", record.donor)),
        dropped_data: has_dropped_data(ctx, record),
    };

    // A new manual request supersedes the old one, and resets the attempt count.
    if let Some(request) = &ctx.view.server.rejoin
        && request.clone
        && request.operation != record.operation
    {
        let next = NextAttempt {
            operation: &request.operation,
            from: request.from.as_deref(),
            number: 1,
        };
        return retry_clone(ctx, last, failed, next);
    }

    if let Some(outcome) = handle_restored_backup(ctx, &failed) {
        return outcome;
    }
    if record.attempt >= ATTEMPTS
        && let Some(outcome) = handle_exhausted_attempts(ctx, &failed)
    {
        return outcome;
    }

    let next = NextAttempt {
        operation: &record.operation,
        from: record.from.as_deref(),
        number: record.attempt + 1,
    };
    retry_clone(ctx, last, failed, next)
}

/// Returns whether this or an earlier attempt has dropped the server's data, and no backup has been restored since.
fn has_dropped_data(ctx: &Context<'_>, record: &CloneRecord) -> bool {
    let server = &ctx.view.server;
    let dropped_in_this_attempt = server
        .cloning
        .as_ref()
        .is_some_and(|progress| progress.status.began != record.before && progress.status.dropped);

    (record.dropped || dropped_in_this_attempt) && !preconditions::holds_other_data(server, record)
}

/// Gives up after the last regular attempt. A server whose data is gone is still retried occasionally, and `None` means
/// that such a retry is due.
fn handle_exhausted_attempts(ctx: &Context<'_>, failed: &FailedClone<'_>) -> Option<Outcome> {
    if !failed.dropped_data {
        return Some(clone::give_up(&failed.record.operation, failed.message.clone()));
    }

    // If the state file is unreadable, the data may be good. Only an operator may discard it.
    let is_state_known = !failed.record.incarnation.is_empty();
    if is_state_known && retry::CLONE_AFTER_GIVING_UP.is_due(failed.since, ctx.now) {
        return None;
    }

    let tries = if is_state_known {
        ", retrying every 10 minutes"
    } else {
        ""
    };
    let text = Message::new(format!("gave up, and this server's data is gone{tries}")).and(failed.message.clone());
    let hint = format!(
        "fix the cause and run 'rejoin --clone' on {name}, or restore a backup and run 'rejoin --data-complete' \
         on {name}",
        name = ctx.me()
    );
    Some(await_operator(ctx, failed.since, text.with_hint(hint)))
}

/// Starts the next attempt, or reports what it waits for. Gives up if it stays refused while the old data is intact.
fn retry_clone(
    ctx: &Context<'_>,
    last: &mut Option<Attempt>,
    failed: FailedClone<'_>,
    next: NextAttempt<'_>,
) -> Outcome {
    let failure = failed.message;
    let is_backing_off = ctx.attempts(MysqlKind::Clone).is_withheld();

    if let Some(refusal) = clone::refusal(ctx, last.as_ref(), next.operation, next.number) {
        if !failed.dropped_data && ctx.now.since(failed.since) > REFUSAL_TIMEOUT {
            return clone::give_up(next.operation, failure.and(refusal.clone()));
        }
        if is_backing_off {
            return clone::waiting(failure.and(refusal.clone().context("cannot retry yet")));
        }
    }

    let donor_to_avoid = clone::failed_donor(ctx, last.as_ref()).unwrap_or(&failed.record.donor);
    let donor = match preconditions::donor(ctx, next.from, Some(donor_to_avoid)) {
        Ok(donor) => donor,
        Err(reason) => return clone::waiting(failure.and(reason.context("waiting for a donor"))),
    };

    if ctx.facts().is_none_or(|facts| !facts.super_read_only) {
        return clone::waiting(Message::new("cannot retry until this server is read-only").and(failure));
    }
    if !retry::CLONE.is_due(failed.since, ctx.now) || is_backing_off {
        return clone::waiting(Message::new(format!("retrying from {} shortly", donor.name)).and(failure));
    }

    clone::record_attempt(ctx, last, &donor, next.operation, next.number);
    let action = preconditions::clone_action(ctx, &donor, next.operation, next.from, next.number, failed.dropped_data);
    let text = Message::new(format!("retrying from {}", donor.name)).and(failure);
    clone::waiting(text).mysql(action).urgent()
}

/// Handles a backup restored after a failed clone. Only an operator may accept or discard it.
fn handle_restored_backup(ctx: &Context<'_>, failed: &FailedClone<'_>) -> Option<Outcome> {
    let server = &ctx.view.server;

    // A server without any GTIDs cannot be complete, even with `--data-complete`.
    let declared_complete = server.rejoin.as_ref().is_some_and(|request| request.data_complete);
    let has_gtids = ctx.facts().is_some_and(|facts| !facts.executed.is_empty());
    if declared_complete && has_gtids {
        let detail = Message::new("clone cancelled by --data-complete").and(failed.message.clone());
        return Some(clone::finish(&failed.record.operation, Reason::Rebuilding, detail));
    }

    if !preconditions::holds_other_data(server, failed.record) {
        return None;
    }

    let text = Message::new("this server has data that did not come from the clone").and(failed.message.clone());
    let hint = format!(
        "run 'rejoin --data-complete' on {} to keep a complete backup, or 'rejoin --clone' to discard it",
        ctx.me()
    );
    Some(await_operator(ctx, failed.since, text.with_hint(hint)))
}
