//! Rejoins this host's server as a replica, on request or by `rejoin.policy`. See [`crate::core::rejoin`] for the
//! hazards.

use std::time::Duration;

use super::replica::{self, Replica};
use super::{describe_errant, incident, join, restart, with_hint};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose};
use crate::core::case::Case;
use crate::core::memory::LocalState;
use crate::core::outcome::{Outcome, Ruling, try_rule};
use crate::core::reason::Reason;
use crate::core::records::{AgentRecord, Master, Role};
use crate::core::rejoin::{
    self, ATTEMPTS, Copy, CopySeen, CopyState, Ended, begin, counted_on, donor, hindered, holds_other_data,
    said_stopped, wanted,
};
use crate::core::rule::Rule;
use crate::core::time::Moment;
use crate::core::view::Enabling;

/// Delay between clone attempts. It also gives mysqld time to exit after a completed clone.
const REST: Duration = Duration::from_secs(5);

/// Retry interval after [`ATTEMPTS`] failures, if the data is already gone. The cause may have been fixed since.
const NOW_AND_THEN: Duration = Duration::from_secs(600);

/// A clone that stalls this long with an unhealthy donor is aborted. MySQL itself would wait for minutes.
const STUCK: Duration = Duration::from_secs(10);

/// The sum of all timeouts in the action that starts a clone. Only the last action's result is kept, so after this time
/// we assume that it has finished.
const BEGINS: Duration = Duration::from_secs(700);

/// How long `rejoin` waits for replication to start before it reports failure. MySQL keeps retrying afterwards.
const CONNECTS: Duration = Duration::from_secs(60);

/// The role of a server whose data a clone is replacing. It neither votes nor replicates.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rebuilding {
    /// When the last attempt was found to have failed.
    failed_at: Option<Moment>,
}

impl Rebuilding {
    /// Drives the clone to completion.
    pub fn step(&mut self, case: &Case<'_>, local: &mut LocalState, copy: &Copy) -> Ruling {
        try_rule!(Rule::StartAfterClone, restart::after_copy(case, &mut local.restart));
        copying(case, self, &mut local.copying, copy).by(Rule::MonitorClone)
    }
}

/// A clone attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The id of the `rejoin` request.
    pub operation: String,
    /// The attempt number, starting at 1.
    pub number: u32,
    /// When the attempt was first requested.
    pub asked: Moment,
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
    let Some(begun) = seen.filter(|seen| seen.said.began != copy.before) else { return not_begun(case, last, copy) };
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
fn not_begun<'a>(case: &Case<'a>, last: Option<&Attempt>, copy: &Copy) -> Phase<'a> {
    if begins(case, last) {
        return Phase::Beginning;
    }
    let Some(seen) = case.view.server.copying.as_ref().filter(|_| case.healthy()) else { return Phase::Unknown };
    let asked = last.filter(|asked| asked.number == copy.attempt && asked.operation == copy.operation);
    match asked.map(|asked| (asked, case.view.server.came_of(MysqlKind::Clone, asked.asked))) {
        Some((_, Some(Err(failure)))) => Phase::Broken(failure.why.clone()),
        // The clone started after the last probe. A restarted mysqld would report it.
        Some((asked, Some(Ok(_)))) if seen.life == copy.life && case.now.since(asked.asked) < BEGINS => Phase::Unknown,
        Some(_) => Phase::Broken("the clone did not start".to_owned()),
        None => Phase::Broken("the agent exited before the clone started".to_owned()),
    }
}

/// Returns true if `super_read_only` may be off for a clone, which ends when CLONE does. CLONE keeps dropping tables
/// across an agent restart, and a fence by the new process would kill mysqld midway.
pub(super) fn lifts(case: &Case<'_>, last: Option<&Attempt>) -> bool {
    let server = &case.view.server;
    let goes_on = || server.copying.as_ref().is_none_or(|seen| seen.said.running);
    let of_before = server.copy.is_some() && last.is_none();
    begins(case, last) || (of_before && goes_on())
}

/// Returns true if the action that starts a clone may be running.
fn begins(case: &Case<'_>, last: Option<&Attempt>) -> bool {
    let Some(asked) = last.filter(|_| case.view.server.copy.is_some()) else { return false };
    let came = case.view.server.came_of(MysqlKind::Clone, asked.asked);
    came.is_none() && case.now.since(asked.asked) < BEGINS
}

/// Drives an unfinished clone to completion, and keeps the server out of elections and replication meanwhile.
pub fn copying(case: &Case<'_>, state: &mut Rebuilding, last: &mut Option<Attempt>, copy: &Copy) -> Outcome {
    if let Some((sequence, lock)) = case.own_locks().next() {
        let text = "a clone is replacing this server's data; withdrawing its vote";
        let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
        return rebuilding(text).write(Purpose::Withdraw, ops).urgent();
    }
    let from = &copy.donor;
    let now = phase(case, last.as_ref(), copy);
    if !matches!(now, Phase::Broken(_)) {
        state.failed_at = None;
    }
    match now {
        Phase::Beginning => rebuilding(format!("starting to clone from {from}")),
        Phase::Unknown if case.exited() => {
            let agent_may_start = case.view.own.service_unit.is_some() && case.member().is_some();
            let when = if agent_may_start { " only if it stays down" } else { "; the agent will not start it" };
            rebuilding(format!(
                "cloning from {from}: mysqld has exited, which is normal at the end of a clone; \
                 hint: start mysqld on {}{when}",
                case.me()
            ))
        }
        Phase::Unknown => rebuilding(format!("cloning from {from}: waiting for the local MySQL server to respond")),
        Phase::Running(seen) => running(case, copy, seen),
        Phase::Complete => {
            let text = format!("the clone from {from} is complete; resetting the cloned replication channel");
            let operation = copy.operation.clone();
            rebuilding(text).mysql(MysqlAction::ForgetCopied { operation }).urgent()
        }
        Phase::Broken(why) => broken(case, state, last, copy, &why),
    }
}

fn rebuilding(text: impl Into<String>) -> Outcome {
    Outcome::wait(Role::Replica, Reason::Rebuilding, text)
}

/// Hands a clone that failed at `since` over to an operator. The report ([`crate::core::published`]) is delayed,
/// because a completed clone can look failed until mysqld exits.
fn left_to_operator(case: &Case<'_>, since: Moment, text: String) -> Outcome {
    let reason = if case.now.since(since) < REST { Reason::Rebuilding } else { Reason::WaitingForRejoin };
    Outcome::wait(Role::Replica, reason, text)
}

fn running(case: &Case<'_>, copy: &Copy, seen: &CopySeen) -> Outcome {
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
    if donor_fails && case.now.since(seen.grew) > STUCK {
        let text = format!("{text}: aborting, because the donor is unavailable and the transfer has stalled");
        return rebuilding(text).mysql(MysqlAction::EndCopy);
    }
    rebuilding(text)
}

fn numbered(attempt: u32) -> String {
    match attempt {
        ..=ATTEMPTS => format!("attempt {attempt} of {ATTEMPTS}"),
        _ => format!("attempt {attempt}"),
    }
}

fn broken(case: &Case<'_>, state: &mut Rebuilding, last: &mut Option<Attempt>, copy: &Copy, why: &str) -> Outcome {
    let server = &case.view.server;
    let what = format!("the clone from {} failed ({}): {why}", copy.donor, numbered(copy.attempt));
    let since = *state.failed_at.get_or_insert(case.now);
    // A new manual request resets the attempt count.
    let again = server.rejoin.as_ref().filter(|wish| wish.clone && wish.operation != copy.operation);
    if let Some(outcome) = restored(case, copy, since, &what).filter(|_| again.is_none()) {
        return outcome;
    }
    let drops = |seen: &CopySeen| seen.said.began != copy.before && seen.said.dropped;
    let dropped = copy.dropped || server.copying.as_ref().is_some_and(drops);
    // Data restored since then has not been dropped.
    let dropped = dropped && !holds_other_data(server, copy);
    let (operation, from) = match again {
        Some(wish) => (wish.operation.as_str(), wish.from.as_deref()),
        None => (copy.operation.as_str(), copy.from.as_deref()),
    };
    let next = if again.is_some() { 1 } else { copy.attempt + 1 };
    if next > ATTEMPTS {
        if !dropped {
            let detail = format!("gave up, and this server's data is unchanged; {what}");
            return rebuilding(detail.clone()).act(ended(operation, false, detail));
        }
        // If the state file is unreadable, the data may be good. Only an operator may discard it.
        let unknown = copy.life.is_empty();
        if unknown || case.now.since(since) < NOW_AND_THEN {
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
    let (text, urgent) = match donor(case, from, Some(&copy.donor)) {
        Err(none) => (join(&what, &format!("waiting for a donor: {none}")), None),
        Ok(_) if case.facts().is_none_or(|facts| !facts.super_read_only) => {
            (format!("cannot retry until this server is read-only; {what}"), None)
        }
        Ok(donor) if case.now.since(since) < REST || failed_just_now(case) => {
            (format!("retrying from {} shortly; {what}", donor.name), None)
        }
        Ok(donor) => (format!("retrying from {}; {what}", donor.name), Some(donor)),
    };
    match urgent {
        None => rebuilding(text),
        Some(donor) => {
            attempt(case, last, operation, next);
            // Attempts are numbered per request, and a new request supersedes the old one.
            rebuilding(text).mysql(begin(donor, operation, from, next, dropped)).urgent()
        }
    }
}

/// Handles a backup restored after a failed clone. Only an operator may accept or discard it.
fn restored(case: &Case<'_>, copy: &Copy, since: Moment, what: &str) -> Option<Outcome> {
    let server = &case.view.server;
    let said = server.rejoin.as_ref().is_some_and(|wish| wish.data_complete);
    // A server without any GTIDs cannot be complete, even with `--data-complete`.
    if said && case.facts().is_some_and(|facts| !facts.executed.is_empty()) {
        let detail = format!("clone cancelled by --data-complete; {what}");
        return Some(rebuilding(detail.clone()).act(ended(&copy.operation, false, detail)));
    }
    holds_other_data(server, copy).then(|| {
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
    failure.is_some_and(|failure| case.now.since(failure.at) < REST)
}

/// Records when an attempt was first requested.
fn attempt(case: &Case<'_>, last: &mut Option<Attempt>, operation: &str, number: u32) {
    let known = last.as_ref().filter(|attempt| attempt.number == number && attempt.operation == operation);
    let asked = known.map_or(case.now, |known| known.asked);
    *last = Some(Attempt { operation: operation.to_owned(), number, asked });
}

fn ended(operation: &str, done: bool, detail: impl Into<String>) -> Action {
    Action::Rejoined(Ended { operation: operation.to_owned(), done, detail: detail.into() })
}

/// Starts a pending clone, after this server has left the sync set.
pub fn rebuild(case: &Case<'_>, local: &mut LocalState) -> Option<Outcome> {
    let wanted = wanted(case)?;
    let topology = &case.topology()?.record;
    if let Some(outcome) = void(case, topology.epoch) {
        return Some(outcome);
    }
    // A former primary must be fenced first, which F5 does.
    if !case.healthy() || hindered(case, &wanted).is_some() || local.may_still_commit(case) {
        return None;
    }
    // Let F4 report the errant transactions first, once they have been saved if possible.
    let errant = &case.view.server.errant;
    let told = local.diverged.as_ref().is_some_and(|known| known.extra == *errant && known.told);
    if !errant.is_empty() && !told {
        return None;
    }
    let facts = case.facts()?;
    if rejoin::receives(facts) || case.view.server.enabling != Enabling::No {
        let text = "preparing to clone: stopping the IO thread and semi-sync";
        return Some(rebuilding(text).mysql(MysqlAction::StopIo).urgent());
    }
    if !said_stopped(case) {
        return Some(rebuilding("preparing to clone: recording in ZooKeeper that semi-sync is off").urgent());
    }
    if counted_on(case, topology) {
        return Some(rebuilding(
            "preparing to clone: waiting to leave the sync set (one session timeout plus two heartbeats)",
        ));
    }
    Some(match donor(case, wanted.from, None) {
        Err(none) => rebuilding(format!("cannot clone yet: {none}")),
        Ok(donor) => first(case, &mut local.copying, donor, wanted.operation, wanted.from),
    })
}

fn first(
    case: &Case<'_>,
    last: &mut Option<Attempt>,
    donor: &AgentRecord,
    operation: &str,
    from: Option<&str>,
) -> Outcome {
    let failed = last.as_ref().and_then(|known| case.view.server.came_of(MysqlKind::Clone, known.asked));
    // The action failed before writing its state file (a `state_dir` disk error). Retry after a delay.
    if let Some(Err(failure)) = failed {
        if case.now.since(failure.at) < REST {
            return rebuilding(format!("cannot clone yet: {}", failure.why));
        }
        *last = None;
    }
    let new = last.is_none();
    attempt(case, last, operation, 1);
    let errant = &case.view.server.errant;
    let lost = if errant.is_empty() { String::new() } else { format!(", including {},", describe_errant(errant)) };
    let text = format!("dropping this server's data{lost} and cloning from {}", donor.name);
    let outcome = rebuilding(text.clone()).mysql(begin(donor, operation, from, 1, false)).urgent();
    match new {
        true => outcome.write(Purpose::Incident, vec![incident(case, Reason::Rebuilding, case.me(), text)]),
        false => outcome,
    }
}

/// Cancels a request from an earlier epoch. No data has been dropped for it yet.
fn void(case: &Case<'_>, epoch: u64) -> Option<Outcome> {
    let wish = case.view.server.rejoin.as_ref()?;
    if wish.epoch.is_none_or(|of| of == epoch) {
        return None;
    }
    let detail = "rejoin cancelled because the primary changed; hint: check 'mysql-ha-agent status', then try again";
    Some(Outcome::wait(Role::Replica, Reason::WaitingForRejoin, detail).act(ended(&wish.operation, false, detail)))
}

/// Handles a plain `rejoin`, and the last step of a clone: starts replication from the primary or reports why not.
pub fn rejoin_on_request(
    case: &Case<'_>,
    replica: &mut Replica,
    local: &LocalState,
    primary: &Master,
) -> Option<Outcome> {
    let wish = case.view.server.rejoin.as_ref().filter(|wish| !wish.clone)?;
    if let Some(outcome) = void(case, case.topology()?.record.epoch) {
        return Some(outcome);
    }
    let facts = case.facts().filter(|_| case.healthy())?;
    if facts.writable() || local.may_still_commit(case) {
        return None;
    }
    let asked = *replica.rejoining.get_or_insert(case.now);
    let errant = &case.view.server.errant;
    let channel = facts.channel.as_ref().filter(|channel| channel.source == primary.address);
    let end = |done: bool, detail: String| {
        let reason = if done { Reason::Following } else { Reason::Diverged };
        Some(Outcome::wait(Role::Replica, reason, detail.clone()).act(ended(&wish.operation, done, detail)))
    };
    if let Some(why) = channel.and_then(replica::what_is_purged) {
        return end(false, why);
    }
    // The next probe would flag the filters again, while the operator believed the server eligible.
    let filters =
        facts.channel.as_ref().map(|channel| channel.filters.join(", ")).filter(|filters| !filters.is_empty());
    let shared = crate::core::filters::shared(case).join(", ");
    if let Some(filters) = filters.filter(|filters| wish.data_complete && *filters != shared) {
        return end(
            false,
            format!(
                "replication filters are still set ({filters}); \
                 hint: remove the filters, then run 'mysql-ha-agent rejoin --data-complete'"
            ),
        );
    }
    let came = case.view.server.came_of(MysqlKind::Follow, asked);
    if let Some(Ok(_)) = came {
        if !errant.is_empty() {
            let (errant, name) = (describe_errant(errant), &primary.name);
            return end(
                false,
                format!(
                    "this server stays read-only: {errant} not on {name}; \
                     hint: run 'mysql-ha-agent rejoin --clone' to discard this server's data and rebuild it"
                ),
            );
        }
        if channel.is_some_and(|channel| channel.io == crate::core::view::IoThread::Yes && channel.sql_running) {
            return end(true, format!("replicating from {}", primary.name));
        }
    }
    // Thread errors from before the change refer to the previous source.
    let stands = match came {
        Some(Err(failure)) => Some(failure.why.clone()),
        Some(Ok(_)) => channel.and_then(replica::what_is_broken),
        None => None,
    };
    if came.is_some() && case.now.since(asked) > CONNECTS {
        let why = stands.unwrap_or_else(|| "replication is not running, and MySQL reports no error".to_owned());
        let detail = format!("not replicating from {} after {} s: {why}", primary.name, CONNECTS.as_secs());
        let outcome = Outcome::wait(Role::Replica, Reason::ReplicationBroken, detail.clone());
        return Some(outcome.act(ended(&wish.operation, false, detail)));
    }
    let why = stands.map(|why| format!(": {why}")).unwrap_or_default();
    let text = format!("changing the replication source to {}{why}", primary.name);
    let due = came.is_none() || replica::rested(case, replica, primary);
    Some(match due {
        true => replica::follow(case, replica, primary, Reason::Repointing, text),
        false => Outcome::wait(Role::Replica, Reason::Repointing, text),
    })
}

/// Clears the state of a finished clone.
pub fn forget(case: &Case<'_>, last: &mut Option<Attempt>) {
    if case.view.server.copy.is_none() && wanted(case).is_none() {
        *last = None;
    }
}
