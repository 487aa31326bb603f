//! The role of a server that is being cloned. [`crate::recovery::preconditions`] lists the hazards.

use std::time::Duration;

use crate::context::Context;
use crate::decision::{Outcome, Ruling, try_rule};
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind, Op, Purpose};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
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
/// can be blocked until the primary degrades.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(45);

/// The role of a server whose data a clone is replacing. It neither votes nor replicates.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Rebuilding {
    /// When the last attempt was found to have failed.
    failed_at: Option<Moment>,
}

impl Rebuilding {
    pub(crate) fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState, record: &CloneRecord) -> Ruling {
        try_rule!(Rule::StartAfterClone, restart::after_clone(ctx, &mut local.restart));
        monitor(ctx, self, &mut local.cloning, record).by(Rule::MonitorClone)
    }
}

/// The progress of a clone attempt.
enum Phase<'a> {
    /// The server is not responding or has not been queried yet.
    Unknown,
    /// The action that starts the clone is pending.
    Beginning,
    Running(&'a CloneProgress),
    Complete,
    /// The clone failed or never started.
    Broken(Message),
}

fn phase<'a>(ctx: &Context<'a>, last: Option<&Attempt>, record: &CloneRecord) -> Phase<'a> {
    let progress = ctx.view.server.cloning.as_ref().filter(|_| ctx.healthy());
    let Some(current) = progress.filter(|progress| progress.status.began != record.before) else {
        return phase_before_start(ctx, last, record);
    };
    match current.status.state {
        CloneState::Completed => Phase::Complete,
        CloneState::InProgress if current.status.running && current.incarnation == record.incarnation => {
            Phase::Running(current)
        }
        CloneState::InProgress => Phase::Broken("mysqld exited during the clone".into()),
        CloneState::None if current.status.error.is_empty() => {
            Phase::Broken("this server has no record of the clone".into())
        }
        CloneState::Failed | CloneState::None => Phase::Broken(current.status.error.clone()),
    }
}

/// Returns the phase of a clone that the server has not reported yet.
fn phase_before_start<'a>(ctx: &Context<'a>, last: Option<&Attempt>, copy: &CloneRecord) -> Phase<'a> {
    if clone::is_starting(ctx, last) {
        return Phase::Beginning;
    }
    let Some(seen) = ctx.view.server.cloning.as_ref().filter(|_| ctx.healthy()) else {
        return Phase::Unknown;
    };
    let asked = last.filter(|asked| asked.number == copy.attempt && asked.operation == copy.operation);
    match asked.map(|asked| (asked, ctx.attempts(MysqlKind::Clone).since(asked.asked).result())) {
        Some((_, Some(Err(failure)))) => Phase::Broken(failure.why.clone()),
        // The clone started after the last probe. A restarted mysqld would report it.
        Some((asked, Some(Ok(_))))
            if seen.incarnation == copy.incarnation && ctx.now.since(asked.asked) < START_TIMEOUT =>
        {
            Phase::Unknown
        }
        Some(_) => Phase::Broken("the clone did not start".into()),
        None => Phase::Broken("the agent exited before the clone started".into()),
    }
}

/// Drives an unfinished clone to completion, and keeps the server out of elections and replication meanwhile.
fn monitor(ctx: &Context<'_>, state: &mut Rebuilding, last: &mut Option<Attempt>, record: &CloneRecord) -> Outcome {
    if let Some(ops) = quorum::withdraw_ops(ctx) {
        let text = "a clone is replacing this server's data; withdrawing its vote";
        return clone::waiting(text).write(Purpose::Withdraw, ops).urgent();
    }
    let donor = &record.donor;
    let current_phase = phase(ctx, last.as_ref(), record);
    if !matches!(current_phase, Phase::Broken(_)) {
        state.failed_at = None;
    }
    match current_phase {
        Phase::Beginning => clone::waiting(format!("starting to clone from {donor}")),
        Phase::Unknown if ctx.exited() => {
            // The agent starts a member's unit, and `init` that of a new server.
            let has_unit = ctx.view.config.service_unit.is_some();
            let when = if has_unit {
                " only if it stays down"
            } else {
                "; the agent will not start it"
            };

            let text = format!("cloning from {donor}: mysqld has exited, which is normal at the end of a clone");
            let hint = format!("start mysqld on {}{when}", ctx.me());
            clone::waiting(Message::new(text).with_hint(hint))
        }
        Phase::Unknown => clone::waiting(format!(
            "cloning from {donor}: waiting for the local MySQL server to respond"
        )),
        Phase::Running(progress) => report_progress(ctx, record, progress),
        Phase::Complete => inherit_verification(ctx, donor).unwrap_or_else(|| {
            let text = format!("the clone from {donor} is complete; resetting the cloned replication channel");
            let operation = record.operation.clone();
            clone::waiting(text)
                .mysql(MysqlAction::FinishClone { operation })
                .urgent()
        }),
        Phase::Broken(why) => handle_failure(ctx, state, last, record, why),
    }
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
    let outcome = clone::waiting(format!("the clone from {donor} is complete; recording that"));
    Some(
        outcome
            .write(Purpose::Members, vec![Op::set_topology(next, topology.version)])
            .urgent(),
    )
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

fn report_progress(ctx: &Context<'_>, record: &CloneRecord, progress: &CloneProgress) -> Outcome {
    let percent = match progress.status.of {
        0 => String::new(),
        of => format!(", {} %", progress.status.bytes.min(of) * 100 / of),
    };
    let megabytes = progress.status.bytes / 1_000_000;
    // The stage is empty until the first one starts.
    let stage = if progress.status.stage.is_empty() {
        String::new()
    } else {
        format!("{}, ", progress.status.stage)
    };
    let attempt = describe_attempt(record.attempt);
    let text = format!(
        "cloning from {} ({stage}{megabytes} MB{percent}; {attempt})",
        record.donor
    );
    let server = ctx.server_of(&record.donor);
    let is_source = ctx.standby().is_some_and(|link| link.seed.is_some());
    let donor_is_down = !is_source && server.is_none_or(|server| !server.healthy);
    if donor_is_down && ctx.now.since(progress.grew) > STALL_TIMEOUT {
        let text = format!("{text}: aborting, because the donor is unavailable and the transfer has stalled");
        return clone::waiting(text).mysql(MysqlAction::CancelClone);
    }
    clone::waiting(text)
}

fn describe_attempt(attempt: u32) -> String {
    match attempt {
        ..=ATTEMPTS => format!("attempt {attempt} of {ATTEMPTS}"),
        _ => format!("attempt {attempt}"),
    }
}

fn handle_failure(
    ctx: &Context<'_>,
    state: &mut Rebuilding,
    last: &mut Option<Attempt>,
    record: &CloneRecord,
    why: Message,
) -> Outcome {
    let server = &ctx.view.server;
    let attempt = describe_attempt(record.attempt);
    let failure = why.context(format!("the clone from {} failed ({attempt})", record.donor));
    let since = *state.failed_at.get_or_insert(ctx.now);
    // A new manual request resets the attempt count.
    let new_request = server
        .rejoin
        .as_ref()
        .filter(|request| request.clone && request.operation != record.operation);
    if let Some(outcome) = handle_restored_backup(ctx, record, since, &failure).filter(|_| new_request.is_none()) {
        return outcome;
    }
    let has_dropped = |progress: &CloneProgress| progress.status.began != record.before && progress.status.dropped;
    let dropped = record.dropped || server.cloning.as_ref().is_some_and(has_dropped);
    // Data restored since then has not been dropped.
    let dropped = dropped && !preconditions::holds_other_data(server, record);
    let (operation, from) = match new_request {
        Some(request) => (request.operation.as_str(), request.from.as_deref()),
        None => (record.operation.as_str(), record.from.as_deref()),
    };
    let next = if new_request.is_some() { 1 } else { record.attempt + 1 };
    if next > ATTEMPTS {
        if !dropped {
            return clone::give_up(operation, failure);
        }
        // If the state file is unreadable, the data may be good. Only an operator may discard it.
        let unknown = record.incarnation.is_empty();
        if unknown || !retry::CLONE_AFTER_GIVING_UP.is_due(since, ctx.now) {
            let tries = if unknown { "" } else { ", retrying every 10 minutes" };
            let text = Message::new(format!("gave up, and this server's data is gone{tries}")).and(failure);
            let hint = format!(
                "fix the cause and run 'rejoin --clone' on {}, or restore a backup and run 'rejoin --data-complete'",
                ctx.me()
            );
            return await_operator(ctx, since, text.with_hint(hint));
        }
    }
    match clone::refusal(ctx, last.as_ref(), operation, next) {
        Some(why) if !dropped && ctx.now.since(since) > REFUSAL_TIMEOUT => {
            return clone::give_up(operation, failure.and(why.clone()));
        }
        Some(why) if ctx.attempts(MysqlKind::Clone).is_withheld() => {
            return clone::waiting(failure.and(why.clone().context("cannot retry yet")));
        }
        _ => {}
    }
    let avoid = clone::failed_donor(ctx, last.as_ref()).unwrap_or(&record.donor);
    let donor = match preconditions::donor(ctx, from, Some(avoid)) {
        Ok(donor) => donor,
        Err(reason) => return clone::waiting(failure.and(reason.context("waiting for a donor"))),
    };
    if ctx.facts().is_none_or(|facts| !facts.super_read_only) {
        return clone::waiting(Message::new("cannot retry until this server is read-only").and(failure));
    }
    if !retry::CLONE.is_due(since, ctx.now) || ctx.attempts(MysqlKind::Clone).is_withheld() {
        return clone::waiting(Message::new(format!("retrying from {} shortly", donor.name)).and(failure));
    }
    // Attempts are numbered per request, and a new request supersedes the old one.
    clone::record_attempt(ctx, last, &donor, operation, next);
    let action = preconditions::clone_action(ctx, &donor, operation, from, next, dropped);
    clone::waiting(Message::new(format!("retrying from {}", donor.name)).and(failure))
        .mysql(action)
        .urgent()
}

/// Handles a backup restored after a failed clone. Only an operator may accept or discard it.
fn handle_restored_backup(
    ctx: &Context<'_>,
    record: &CloneRecord,
    since: Moment,
    failure: &Message,
) -> Option<Outcome> {
    let server = &ctx.view.server;
    let declared_complete = server.rejoin.as_ref().is_some_and(|request| request.data_complete);
    // A server without any GTIDs cannot be complete, even with `--data-complete`.
    if declared_complete && ctx.facts().is_some_and(|facts| !facts.executed.is_empty()) {
        let detail = Message::new("clone cancelled by --data-complete").and(failure.clone());
        return Some(clone::finish(&record.operation, Reason::Rebuilding, detail));
    }
    preconditions::holds_other_data(server, record).then(|| {
        let text = Message::new("this server has data that did not come from the clone").and(failure.clone());
        let hint = format!(
            "run 'rejoin --data-complete' on {} to keep a complete backup, or 'rejoin --clone' to discard it",
            ctx.me()
        );
        await_operator(ctx, since, text.with_hint(hint))
    })
}
