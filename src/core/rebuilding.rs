//! The role of a server that is being cloned. [`super::recovery::preconditions`] lists the hazards.

use std::time::Duration;

use super::context::Case;
use super::decision::{Outcome, Ruling, try_rule};
use super::local_state::LocalState;
use super::message::{join, with_hint};
use super::recovery::clone::{self, Attempt, RETRY_DELAY, START_TIMEOUT};
use super::recovery::{preconditions, restart};
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose};
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rejoin::{ATTEMPTS, Copy, CopySeen, CopyState};
use crate::model::rule::Rule;
use crate::model::time::Moment;

/// Retry interval after `ATTEMPTS` failures, if the data is already gone. The cause may have been fixed since.
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(600);

/// A clone that stalls this long with an unhealthy donor is aborted. MySQL itself would wait for minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The role of a server whose data a clone is replacing. It neither votes nor replicates.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rebuilding {
    /// When the last attempt was found to have failed.
    failed_at: Option<Moment>,
}

impl Rebuilding {
    /// Drives the clone to completion.
    pub fn step(&mut self, case: &Case<'_>, local: &mut LocalState, copy: &Copy) -> Ruling {
        try_rule!(Rule::StartAfterClone, restart::after_clone(case, &mut local.restart));
        monitor(case, self, &mut local.copying, copy).by(Rule::MonitorClone)
    }
}

/// The progress of a clone attempt.
enum Phase<'a> {
    /// The server is not responding or has not been queried yet.
    Unknown,
    /// The action that starts the clone is pending.
    Beginning,
    Running(&'a CopySeen),
    Complete,
    /// The clone failed or never started.
    Broken(String),
}

fn phase<'a>(case: &Case<'a>, last: Option<&Attempt>, copy: &Copy) -> Phase<'a> {
    let seen = case.view.server.copying.as_ref().filter(|_| case.healthy());
    let Some(begun) = seen.filter(|seen| seen.said.began != copy.before) else {
        return phase_before_start(case, last, copy);
    };
    match begun.said.state {
        CopyState::Completed => Phase::Complete,
        CopyState::InProgress if begun.said.running && begun.life == copy.life => Phase::Running(begun),
        CopyState::InProgress => Phase::Broken("mysqld exited during the clone".to_owned()),
        CopyState::None if begun.said.error.is_empty() => {
            Phase::Broken("this server has no record of the clone".to_owned())
        }
        CopyState::Failed | CopyState::None => Phase::Broken(begun.said.error.clone()),
    }
}

/// Returns the phase of a clone that the server has not reported yet.
fn phase_before_start<'a>(case: &Case<'a>, last: Option<&Attempt>, copy: &Copy) -> Phase<'a> {
    if clone::is_starting(case, last) {
        return Phase::Beginning;
    }
    let Some(seen) = case.view.server.copying.as_ref().filter(|_| case.healthy()) else { return Phase::Unknown };
    let asked = last.filter(|asked| asked.number == copy.attempt && asked.operation == copy.operation);
    match asked.map(|asked| (asked, case.view.server.came_of(MysqlKind::Clone, asked.asked))) {
        Some((_, Some(Err(failure)))) => Phase::Broken(failure.why.clone()),
        // The clone started after the last probe. A restarted mysqld would report it.
        Some((asked, Some(Ok(_)))) if seen.life == copy.life && case.now.since(asked.asked) < START_TIMEOUT => {
            Phase::Unknown
        }
        Some(_) => Phase::Broken("the clone did not start".to_owned()),
        None => Phase::Broken("the agent exited before the clone started".to_owned()),
    }
}

/// Drives an unfinished clone to completion, and keeps the server out of elections and replication meanwhile.
fn monitor(case: &Case<'_>, state: &mut Rebuilding, last: &mut Option<Attempt>, copy: &Copy) -> Outcome {
    if let Some((sequence, lock)) = case.own_locks().next() {
        let text = "a clone is replacing this server's data; withdrawing its vote";
        let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
        return clone::waiting(text).write(Purpose::Withdraw, ops).urgent();
    }
    let from = &copy.donor;
    let now = phase(case, last.as_ref(), copy);
    if !matches!(now, Phase::Broken(_)) {
        state.failed_at = None;
    }
    match now {
        Phase::Beginning => clone::waiting(format!("starting to clone from {from}")),
        Phase::Unknown if case.exited() => {
            let agent_may_start = case.view.own.service_unit.is_some() && case.member().is_some();
            let when = if agent_may_start { " only if it stays down" } else { "; the agent will not start it" };
            clone::waiting(format!(
                "cloning from {from}: mysqld has exited, which is normal at the end of a clone; \
                 hint: start mysqld on {}{when}",
                case.me()
            ))
        }
        Phase::Unknown => clone::waiting(format!("cloning from {from}: waiting for the local MySQL server to respond")),
        Phase::Running(seen) => report_progress(case, copy, seen),
        Phase::Complete => {
            let text = format!("the clone from {from} is complete; resetting the cloned replication channel");
            let operation = copy.operation.clone();
            clone::waiting(text).mysql(MysqlAction::ForgetCopied { operation }).urgent()
        }
        Phase::Broken(why) => handle_failure(case, state, last, copy, &why),
    }
}

/// Hands a clone that failed at `since` over to an operator. The report ([`crate::core::report::agent_record`]) is delayed,
/// because a completed clone can look failed until mysqld exits.
fn left_to_operator(case: &Case<'_>, since: Moment, text: String) -> Outcome {
    let reason = if case.now.since(since) < RETRY_DELAY { Reason::Rebuilding } else { Reason::WaitingForRejoin };
    Outcome::wait(Role::Replica, reason, text)
}

fn report_progress(case: &Case<'_>, copy: &Copy, seen: &CopySeen) -> Outcome {
    let percent = match seen.said.of {
        0 => String::new(),
        of => format!(", {} %", seen.said.bytes.min(of) * 100 / of),
    };
    let megabytes = seen.said.bytes / 1_000_000;
    // The stage is empty until the first one starts.
    let stage = if seen.said.stage.is_empty() { String::new() } else { format!("{}, ", seen.said.stage) };
    let attempt = numbered(copy.attempt);
    let text = format!("cloning from {} ({stage}{megabytes} MB{percent}; {attempt})", copy.donor);
    let server = case.agent(&copy.donor).and_then(|agent| agent.server.as_ref());
    let donor_fails = server.is_none_or(|server| !server.healthy);
    if donor_fails && case.now.since(seen.grew) > STALL_TIMEOUT {
        let text = format!("{text}: aborting, because the donor is unavailable and the transfer has stalled");
        return clone::waiting(text).mysql(MysqlAction::EndCopy);
    }
    clone::waiting(text)
}

fn numbered(attempt: u32) -> String {
    match attempt {
        ..=ATTEMPTS => format!("attempt {attempt} of {ATTEMPTS}"),
        _ => format!("attempt {attempt}"),
    }
}

fn handle_failure(
    case: &Case<'_>,
    state: &mut Rebuilding,
    last: &mut Option<Attempt>,
    copy: &Copy,
    why: &str,
) -> Outcome {
    let server = &case.view.server;
    let what = format!("the clone from {} failed ({}): {why}", copy.donor, numbered(copy.attempt));
    let since = *state.failed_at.get_or_insert(case.now);
    // A new manual request resets the attempt count.
    let again = server.rejoin.as_ref().filter(|wish| wish.clone && wish.operation != copy.operation);
    if let Some(outcome) = handle_restored_backup(case, copy, since, &what).filter(|_| again.is_none()) {
        return outcome;
    }
    let drops = |seen: &CopySeen| seen.said.began != copy.before && seen.said.dropped;
    let dropped = copy.dropped || server.copying.as_ref().is_some_and(drops);
    // Data restored since then has not been dropped.
    let dropped = dropped && !preconditions::holds_other_data(server, copy);
    let (operation, from) = match again {
        Some(wish) => (wish.operation.as_str(), wish.from.as_deref()),
        None => (copy.operation.as_str(), copy.from.as_deref()),
    };
    let next = if again.is_some() { 1 } else { copy.attempt + 1 };
    if next > ATTEMPTS {
        if !dropped {
            let detail = format!("gave up, and this server's data is unchanged; {what}");
            return clone::waiting(detail.clone()).act(clone::finish(operation, false, detail));
        }
        // If the state file is unreadable, the data may be good. Only an operator may discard it.
        let unknown = copy.life.is_empty();
        if unknown || case.now.since(since) < SLOW_RETRY_DELAY {
            let tries = if unknown { "" } else { ", retrying every 10 minutes" };
            let text = with_hint(
                &format!("gave up, and this server's data is gone{tries}; {what}"),
                &format!(
                    "fix the cause and run 'rejoin --clone' on {}, or restore a backup and run 'rejoin \
                     --data-complete'",
                    case.me()
                ),
            );
            return left_to_operator(case, since, text);
        }
    }
    let (text, urgent) = match preconditions::donor(case, from, Some(&copy.donor)) {
        Err(none) => (join(&what, &format!("waiting for a donor: {none}")), None),
        Ok(_) if case.facts().is_none_or(|facts| !facts.super_read_only) => {
            (format!("cannot retry until this server is read-only; {what}"), None)
        }
        Ok(donor) if case.now.since(since) < RETRY_DELAY || failed_just_now(case) => {
            (format!("retrying from {} shortly; {what}", donor.name), None)
        }
        Ok(donor) => (format!("retrying from {}; {what}", donor.name), Some(donor)),
    };
    match urgent {
        None => clone::waiting(text),
        Some(donor) => {
            clone::record_attempt(case, last, operation, next);
            // Attempts are numbered per request, and a new request supersedes the old one.
            clone::waiting(text).mysql(preconditions::begin(donor, operation, from, next, dropped)).urgent()
        }
    }
}

/// Handles a backup restored after a failed clone. Only an operator may accept or discard it.
fn handle_restored_backup(case: &Case<'_>, copy: &Copy, since: Moment, what: &str) -> Option<Outcome> {
    let server = &case.view.server;
    let said = server.rejoin.as_ref().is_some_and(|wish| wish.data_complete);
    // A server without any GTIDs cannot be complete, even with `--data-complete`.
    if said && case.facts().is_some_and(|facts| !facts.executed.is_empty()) {
        let detail = format!("clone cancelled by --data-complete; {what}");
        return Some(clone::waiting(detail.clone()).act(clone::finish(&copy.operation, false, detail)));
    }
    preconditions::holds_other_data(server, copy).then(|| {
        let text = with_hint(
            &format!("this server has data that did not come from the clone; {what}"),
            &format!(
                "run 'rejoin --data-complete' on {} to keep a complete backup, or 'rejoin --clone' to discard it",
                case.me()
            ),
        );
        left_to_operator(case, since, text)
    })
}

/// Returns true if the clone action just failed, even before it could record the new attempt.
fn failed_just_now(case: &Case<'_>) -> bool {
    let failure = case.view.server.failure.as_ref().filter(|failure| failure.kind == MysqlKind::Clone);
    failure.is_some_and(|failure| case.now.since(failure.at) < RETRY_DELAY)
}
