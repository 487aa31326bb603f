//! The election leader's rules, R10 to R14: from the quorum check to the transaction that claims `master`
//! (`docs/protocol.md#election`).

use std::time::Duration;

use super::adoption::{own_master, write_lease};
use super::primary::claim_lease;
use super::race::{Claim, Race, SLICE, counted, holds_unapplied_alone, is_candidate, vote_ops, votes_missing};
use super::repair::data_differ;
use super::{operator, plural};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::core::case::Case;
use crate::core::election::{self, Lock};
use crate::core::memory::LocalState;
use crate::core::outcome::Outcome;
use crate::core::permission::{self, ASK_AGAIN, Permission};
use crate::core::reason::Reason;
use crate::core::records::{DurabilityMode, Role, Vote};
use crate::core::time::Moment;
use crate::core::view::{Channel, IoThread};
use crate::core::{changes, consent, failsafe, fitness, no_ops};

/// How long the leader waits for votes beyond the quorum, to find the most advanced candidate.
const VOTE_PATIENCE: Duration = Duration::from_millis(500);

/// An applier that commits nothing for this long may be blocked by a lock.
const STANDS_STILL: Duration = Duration::from_secs(2);

/// Minimum interval between restarts of a failing applier.
const START_AGAIN: Duration = Duration::from_secs(5);

/// Makes the leader wait until it has a quorum and the votes cover all acknowledged transactions.
pub fn quorum(case: &Case<'_>, race: &mut Race) -> Option<Outcome> {
    let (counted, topology) = counted(case)?;
    let mode = topology.record.durability.mode;
    let forced = consent::told(case).is_some_and(|request| request.record.force);
    if let Some(missing) = votes_missing(case, &counted).filter(|_| !forced) {
        let text = format!(
            "leading the election, waiting for votes: {missing}; hint: if this persists, restore a missing member, \
             or see 'mysql-ha-agent promote --dry-run --allow-data-loss'"
        );
        return Some(Outcome::wait(Role::Replica, Reason::NoQuorum, text).urgent());
    }
    let voted = |name: &str| counted.iter().any(|(_, lock)| lock.record.name == name);
    let silent = case.others().find(|agent| !voted(&agent.name) && is_candidate(case, agent));
    if let Some(agent) = silent
        && case.now < race.noticed + VOTE_PATIENCE
    {
        let text = format!("leading the election, waiting briefly for the vote of {}", agent.name);
        return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
    }
    if mode == DurabilityMode::Lossless && !forced {
        let lacking = changes::not_received(&topology.record, case, &counted).subtract(&case.facts()?.received());
        if !lacking.is_empty() {
            let text =
                format!("failover is blocked: no candidate has received the acknowledged transactions {lacking}");
            return Some(Outcome::wait(Role::Replica, Reason::BehindWatermark, text).urgent());
        }
    }
    race.led.get_or_insert(case.now);
    race.received = case.facts()?.received();
    too_far_behind(case, race, &counted, mode)
}

/// In `async` mode, blocks automatic promotion if the lag is unknown or exceeds `failover.max_lag`.
///
/// The leader catches up first (R12, R13). Otherwise it would permanently block a returning last writer that has
/// everything but voted later.
fn too_far_behind(case: &Case<'_>, race: &Race, counted: &[Lock<'_>], mode: DurabilityMode) -> Option<Outcome> {
    if mode == DurabilityMode::Lossless || consent::told(case).is_some() {
        return None;
    }
    let all_here = race.received.contains(&election::received(counted));
    if !all_here || !case.facts()?.executed.contains(&race.received) {
        return None;
    }
    let own = &case.view.own;
    // The watermark is at most one renewal old. Having it outweighs the heartbeat's age.
    let watermark = case.lease_node().map(|lease| &lease.record.watermark)?;
    if !watermark.is_empty() && race.received.contains(watermark) {
        return None;
    }
    let age = case
        .facts()?
        .heartbeat_age
        .map(|age| age.saturating_sub(case.facts_at().unwrap_or(case.now).since(race.noticed)));
    match age {
        Some(age) if age <= own.max_lag => None,
        _ if counted.iter().any(|(_, lock)| Some(lock.record.name.as_str()) == case.last_writer()) => None,
        age => {
            let lag = age.map_or_else(
                || "is unknown and may exceed".to_owned(),
                |age| format!("of {:.0} s exceeds", age.as_secs_f64()),
            );
            let text = format!(
                "this server cannot be promoted: replication lag {lag} failover.max_lag ({:.0} s)",
                own.max_lag.as_secs_f64()
            );
            Some(Outcome::wait(Role::Replica, Reason::TooFarBehind, text).urgent())
        }
    }
}

/// Yields if another candidate is ahead or this server cannot catch up. If none can, each yields at most once per
/// [`ASK_AGAIN`].
pub fn give_way(case: &Case<'_>, race: &mut Race, local: &LocalState) -> Option<Outcome> {
    let last_received = local.receiver.growth.grew().unwrap_or(Moment(0));
    let facts = case.facts()?;
    let (counted, _) = counted(case)?;
    if let Some(name) = next_superset(case, race, &counted) {
        return to_the_end(case, race, local, Reason::CatchingUp, &format!("{name} has received more transactions"));
    }
    let may_yield = !has_given_way(case, race, &counted) && !is_fetching(case, race);
    if let Some((name, behind)) = far_ahead(case, &counted).filter(|_| may_yield) {
        let why = format!("this server has {behind} transactions to fetch or apply, and {name} has far fewer");
        return gives_way(case, race, local, Reason::CatchingUp, &why);
    }
    if facts.executed.contains(&facts.received()) {
        return cannot_fetch(case, race, local, &counted);
    }
    let channel = facts.channel.as_ref()?;
    let broken = !channel.sql_running && !channel.sql_error.is_empty();
    // Time spent fetching does not count. Yielding gains nothing if the next leader needs our applier to finish.
    let spent = race.led.is_some_and(|led| case.now.since(led.max(last_received)) > case.view.own.catch_up_timeout)
        && !holds_unapplied_alone(case, &counted);
    if !broken && !spent {
        return None;
    }
    if broken && starts_again(case, channel, race.led) {
        let text = format!("restarting the stopped applier: {}", channel.sql_error);
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, text).mysql(MysqlAction::StartApplier).urgent());
    }
    let (reason, why) = if broken {
        (Reason::ApplierBroken, format!("the applier has stopped: {}", channel.sql_error))
    } else {
        (Reason::CatchingUp, "this server did not catch up within failover.catch_up_timeout".to_owned())
    };
    if !has_given_way(case, race, &counted) && rivals(case, &counted).next().is_some() {
        return gives_way(case, race, local, reason, &why);
    }
    // With no alternative, a working applier continues past the timeout.
    broken.then(|| Outcome::wait(Role::Replica, reason, format!("{why}; no other candidate can take over")).urgent())
}

/// Returns an eligible voter that has received a strict superset of our transactions, and records that we yield to it.
///
/// We decide once per voter, so that nothing interrupts the fetch that ends the election. If we lead again, that voter
/// could not be promoted. One that becomes eligible later may be a delayed replica that lifted its delay for our fetch.
fn next_superset<'a>(case: &Case<'_>, race: &mut Race, counted: &[Lock<'a>]) -> Option<&'a str> {
    let received = case.facts().filter(|_| consent::told(case).is_none())?.received();
    let lock = own_lock(case)?;
    let mut found = None;
    // No-ops are quick to fetch and say nothing about who is ahead.
    let no_ops = no_ops::known(case);
    let (required, known) = (received.subtract(&no_ops), received.union(&no_ops));
    let votes = counted.iter().map(|(_, lock)| &lock.record).filter(|vote| vote.name != case.me());
    for vote in votes.filter(|vote| vote.received.contains(&required) && !known.contains(&vote.received)) {
        let withdraw = (vote.priority > 0).then_some(lock);
        // While we still hold the recorded lock, the withdrawal has not taken effect.
        if *race.yielded_to.entry(vote.name.clone()).or_insert(withdraw) == Some(lock) {
            found = found.or(Some(vote.name.as_str()));
        }
    }
    found
}

/// Returns true if the IO thread runs for a fetch that we, as the leader, still need. Otherwise rule R7 stops it.
///
/// MySQL resumes only at transaction boundaries, so stopping the thread discards the transaction in transit. Our vote
/// stays valid meanwhile: the source is a read-only voter, and we acknowledge nothing.
pub(super) fn is_fetching(case: &Case<'_>, race: &Race) -> bool {
    let needed = || {
        race.fetching?;
        let facts = case.facts().filter(|facts| !facts.semi_sync.may_acknowledge())?;
        let channel = facts.channel.as_ref().filter(|channel| channel.io != IoThread::No)?;
        let (counted, topology) = counted(case)?;
        election::leader(&counted).filter(|(_, lock)| lock.record.name == case.me())?;
        let missing = election::received(&counted).subtract(&facts.received());
        let (_, source) = election::best_source(&counted, case.me(), &missing)?;
        Some(topology.record.members.get(&source.record.name)?.address == channel.source)
    };
    needed().unwrap_or(false)
}

/// Returns a candidate with a much smaller backlog, and the size of ours. An operator's chosen target never yields.
///
/// The rank delay is short, so a server that just returned can vote first. Its catch-up has extended outages by 40 s or
/// more (repeated primary crashes at 500 writes/s). The other candidate must have all our transactions, or it would
/// still wait for our applier.
fn far_ahead(case: &Case<'_>, counted: &[Lock<'_>]) -> Option<(String, u64)> {
    let facts = case.facts().filter(|_| consent::told(case).is_none())?;
    let all = election::received(counted).union(&facts.received());
    let ours = all.subtract(&facts.executed).count();
    let theirs = |name: &str| Some(all.subtract(&case.agent(name)?.server.as_ref()?.executed).count());
    // The published set is slightly stale, so it can only overstate the other's backlog.
    let required = facts.received().subtract(&no_ops::known(case));
    let whole = |vote: &Vote| vote.received.contains(&required);
    let less = |vote: &Vote| theirs(&vote.name).is_some_and(|theirs| theirs + fitness::FAR < ours);
    let other = rivals(case, counted).find(|vote| whole(vote) && less(vote))?;
    Some((other.name.clone(), ours))
}

/// Returns true if a failed applier should be restarted: periodically, and at once after taking the lead at `led`. The
/// error may be transient (lock timeout, full disk), and rule F12 only retries when there is a primary.
pub(super) fn starts_again(case: &Case<'_>, channel: &Channel, led: Option<Moment>) -> bool {
    let lately = (case.now - START_AGAIN).max(led.unwrap_or(Moment(0)));
    !data_differ(channel) && !started_since(case, lately)
}

/// Returns true if an applier start was attempted since `since`. `came_of` alone covers only the last action.
fn started_since(case: &Case<'_>, since: Moment) -> bool {
    let server = &case.view.server;
    server.applier_started.is_some_and(|at| at >= since) || server.came_of(MysqlKind::StartApplier, since).is_some()
}

/// Returns true if the applier has stalled, for example on a report's metadata lock or a backup's read lock.
/// `StartApplier` kills such blockers, which would otherwise delay the failover indefinitely.
pub(super) fn held_up(case: &Case<'_>, local: &LocalState) -> bool {
    local.eligibility.progress.stands_still(STANDS_STILL) && !started_since(case, case.now - STANDS_STILL)
}

/// Yields after a failed fetch. Usually the source's binlogs are gone after a clone or purge, so retrying is futile.
///
/// If another candidate has everything, always yield, which moves it up the queue. Otherwise let the others try once,
/// then resume fetching.
fn cannot_fetch(case: &Case<'_>, race: &mut Race, local: &LocalState, counted: &[Lock<'_>]) -> Option<Outcome> {
    let all = election::received(counted);
    if case.facts()?.received().contains(&all) {
        return None;
    }
    let failure = case.view.server.came_of(MysqlKind::Fetch, race.led?)?.err()?;
    let whole = rivals(case, counted).any(|vote| vote.received.contains(&all));
    if !whole && (has_given_way(case, race, counted) || rivals(case, counted).next().is_none()) {
        return None;
    }
    let why = format!("cannot fetch missing transactions: {}", failure.why);
    let go = if whole { to_the_end } else { gives_way };
    go(case, race, local, Reason::Fetching, &why)
}

fn own_lock(case: &Case<'_>) -> Option<i64> {
    case.own_locks().last().map(|(sequence, _)| sequence)
}

/// Moves our vote to the back of the queue and records that ([`has_given_way`]).
fn gives_way(case: &Case<'_>, race: &mut Race, local: &LocalState, reason: Reason, why: &str) -> Option<Outcome> {
    let (counted, _) = counted(case)?;
    race.requeued = own_lock(case).map(|lock| (lock, case.now));
    race.rivals = rivals(case, &counted).count();
    to_the_end(case, race, local, reason, why)
}

/// Returns true if we yielded recently and the number of candidates has not grown since.
///
/// This must expire, because the next leader may refuse, or restart and vote behind us. We would then block it
/// indefinitely. If no candidate can finish at once, they take equal turns. A new candidate may be the one that can, so
/// each leader yields again immediately, once.
fn has_given_way(case: &Case<'_>, race: &Race, counted: &[Lock<'_>]) -> bool {
    let turn = |at: Moment| at.max(race.led.unwrap_or(at)) + ASK_AGAIN;
    let lately = race.requeued.is_some_and(|(lock, at)| Some(lock) != own_lock(case) && case.now < turn(at));
    lately && rivals(case, counted).count() <= race.rivals
}

/// Moves our vote to the back of the queue atomically. In `async` mode, a gap would let the next leader claim without
/// the transactions that only we have.
fn to_the_end(case: &Case<'_>, race: &mut Race, local: &LocalState, reason: Reason, why: &str) -> Option<Outcome> {
    let mut ops = vote_ops(case, local)?;
    ops.extend(case.own_locks().map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)));
    race.led = None;
    let text = format!("yielding to the next candidate: {why}");
    Some(Outcome::wait(Role::Replica, reason, text).write(Purpose::Withdraw, ops).urgent())
}

/// Applies the relay log. This precedes any fetch, because changing the source can discard relay logs.
pub fn catch_up(case: &Case<'_>, local: &LocalState) -> Option<Outcome> {
    let facts = case.facts()?;
    let received = facts.received();
    if facts.executed.contains(&received) {
        return None;
    }
    let left = plural(received.subtract(&facts.executed).count(), "transaction");
    let text = format!("applying the relay log ({left} left)");
    let outcome = Outcome::wait(Role::Replica, Reason::CatchingUp, text).urgent();
    Some(if facts.channel.as_ref().is_some_and(|channel| !channel.delay.is_zero()) {
        // An operator chose this replica despite its delay.
        outcome.mysql(MysqlAction::LiftDelay)
    } else if held_up(case, local) || facts.channel.as_ref().is_some_and(|channel| !channel.sql_running) {
        outcome.mysql(MysqlAction::StartApplier)
    } else {
        outcome.mysql(MysqlAction::WaitApplied { set: received, limit: SLICE })
    })
}

/// Fetches the transactions that other voters have and the leader lacks.
pub fn fetch(case: &Case<'_>, race: &mut Race) -> Option<Outcome> {
    let (counted, topology) = counted(case)?;
    let missing = election::received(&counted).subtract(&case.facts()?.received());
    if missing.is_empty() {
        return None;
    }
    // Transactions fetched during a pending claim would be outside the floor and later look errant. After `op_timeout`,
    // either the claim's result is known or the snapshot is incomplete.
    if race.claim.is_some_and(|claim| case.now < claim.at + case.view.own.op_timeout) {
        let text = format!(
            "waiting for the result of a pending claim before fetching {}",
            plural(missing.count(), "transaction")
        );
        return Some(Outcome::wait(Role::Replica, Reason::Fetching, text).urgent());
    }
    race.fetching = Some(case.now);
    let (_, lock) = election::best_source(&counted, case.me(), &missing)?;
    let source = topology.record.members.get(&lock.record.name)?;
    let stopped = case.agent(&lock.record.name).and_then(|agent| agent.server.as_ref()?.source.as_ref());
    let stopped = stopped.filter(|source| !source.sql_running).and_then(|source| source.error.as_ref());
    let text = match stopped {
        // Only applied transactions can be fetched, so an operator must fix that applier.
        Some(error) => {
            format!(
                "waiting for {} that only {} has: {error}",
                plural(missing.count(), "transaction"),
                lock.record.name
            )
        }
        None => format!("fetching {} from {}", plural(missing.count(), "transaction"), lock.record.name),
    };
    let fetch =
        MysqlAction::Fetch { from: source.address.clone(), set: lock.record.received.clone(), limit: SLICE * 4 };
    Some(Outcome::wait(Role::Replica, Reason::Fetching, text).mysql(fetch).urgent())
}

/// Waits for the `pre_promote` hook. If it refuses, yields once. If all candidates refuse, the hooks are retried.
pub fn permitted(case: &Case<'_>, race: &mut Race, local: &LocalState) -> Option<Outcome> {
    let why = match permission::of_race(case, race.noticed) {
        Permission::Given => return None,
        Permission::Awaited => {
            let text = "leading the election, waiting for hooks.pre_promote";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        Permission::Refused(why) => format!("hooks.pre_promote refused the promotion: {why}"),
    };
    let (counted, _) = counted(case)?;
    if !has_given_way(case, race, &counted) && rivals(case, &counted).next().is_some() {
        return gives_way(case, race, local, Reason::HookFailed, &why);
    }
    let text = format!("no other candidate can take over, retrying every {} s: {why}", ASK_AGAIN.as_secs());
    Some(Outcome::wait(Role::Replica, Reason::HookFailed, text).urgent())
}

/// Returns the votes of the other eligible candidates.
fn rivals<'a>(case: &Case<'_>, counted: &[Lock<'a>]) -> impl Iterator<Item = &'a Vote> {
    counted.iter().map(|(_, lock)| &lock.record).filter(|vote| vote.name != case.me() && vote.priority > 0)
}

/// Claims the primary role once the leader has caught up.
pub fn win(case: &Case<'_>, race: &mut Race) -> Option<Outcome> {
    let cause = race.cause;
    if race.fetching.is_some_and(|asked| may_still_fetch(case, asked)) {
        let text = "caught up; waiting for the last fetch to finish";
        return Some(Outcome::wait(Role::Replica, Reason::Fetching, text).urgent());
    }
    let (counted, topology) = counted(case)?;
    let Some((reason, answer)) = operator::carried_out(case) else { return claim(case, race, cause, &counted) };
    let mut outcome = claim(case, race, reason, &counted)?;
    for action in &mut outcome.actions {
        if let Action::Write(write) = action {
            write.ops.push(answer.clone());
            if reason == Reason::Forced {
                changes::mark_forced(&mut write.ops, topology.record.epoch + 1);
            }
        }
    }
    Some(outcome)
}

/// Returns true if a fetch may still be running, as when the vote that called for it has disappeared.
///
/// Transactions fetched after the claim would be outside the floor and later look errant. The executor is serial, so
/// any action completed since `asked` shows that the fetch is over.
fn may_still_fetch(case: &Case<'_>, asked: Moment) -> bool {
    let returned = case.view.server.returned_at().filter(|at| *at >= asked);
    let read_since = returned.is_some_and(|at| case.facts_at() >= Some(at));
    !read_since && case.now < asked + SLICE * 6
}

/// Builds the transaction that claims the role. It checks the versions of every counted lock, `topology` and `lease`,
/// and removes a stale `master` (`docs/hazards.md#1-stale-renewal`, `docs/hazards.md#3-stale-votes`).
pub(super) fn claim(case: &Case<'_>, race: &mut Race, cause: Reason, counted: &[Lock<'_>]) -> Option<Outcome> {
    let topology = case.topology()?;
    let next = changes::claimed(&topology.record, case, cause);
    let epoch = next.epoch;
    // A forced promotion does not wait for a paused lease, which may never end. The operator was warned.
    let (lease_over, wait_until) = match consent::paused_lease(case) {
        true => (case.now, case.now),
        false => (case.lease_over_at(), case.lease_over_at().max(failsafe::over_at(case, counted))),
    };
    race.expected = changes::expected(&topology.record, case);
    race.caught_up.get_or_insert(case.now);
    let released = case.lease_node().is_none_or(|lease| lease.record.released);
    let claim = later(race.claim, Claim { at: case.now, wait_until, lease_over, released });
    race.claim = Some(claim);
    let mut ops: Vec<Op> =
        counted.iter().map(|(sequence, lock)| Op::Check(Path::Lock(*sequence), lock.version)).collect();
    ops.push(Op::set_topology(next, topology.version));
    if let Some(old) = case.view.ensemble.master.here() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(own_master(case, epoch)?)));
    ops.push(write_lease(case, claim_lease(case, epoch, claim.wait_until)?));
    let text = format!("caught up; claiming the primary role for epoch {epoch}");
    Some(Outcome::wait(Role::Replica, cause, text).write(Purpose::Claim, ops).urgent())
}

/// Merges a claim with an earlier attempt whose result is unknown, keeping the longer waits.
fn later(earlier: Option<Claim>, claim: Claim) -> Claim {
    let Some(earlier) = earlier else { return claim };
    Claim {
        wait_until: claim.wait_until.max(earlier.wait_until),
        lease_over: claim.lease_over.max(earlier.lease_over),
        released: claim.released && earlier.released,
        ..claim
    }
}
