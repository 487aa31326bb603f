//! The election leader's rules, R10 to R14: from the quorum check to the transaction that claims `master`
//! (`docs/protocol.md#election`).

use std::time::Duration;

use super::adoption::{own_master, write_lease};
use super::primary::claim_lease;
use super::race::{SLICE, counted, enter, holds_unapplied_alone, is_candidate, vacancy, vote_ops, votes_missing};
use super::repair::data_differ;
use super::{operator, plural};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::core::case::Case;
use crate::core::changes;
use crate::core::consent;
use crate::core::election::{self, Lock};
use crate::core::failsafe;
use crate::core::fitness;
use crate::core::memory::{Claim, Memory, Race};
use crate::core::no_ops;
use crate::core::outcome::Outcome;
use crate::core::permission::{self, ASK_AGAIN, Permission};
use crate::core::reason::Reason;
use crate::core::records::{DurabilityMode, Role, Vote};
use crate::core::time::Moment;
use crate::core::view::{Channel, IoThread};

/// How long the leader waits for votes it does not need for safety, so that the most advanced is known.
const VOTE_PATIENCE: Duration = Duration::from_millis(500);

/// An applier that finishes nothing for so long is looked after: somebody may hold what it waits for.
const STANDS_STILL: Duration = Duration::from_secs(2);
/// Between two starts of an applier that stops with an error.
const START_AGAIN: Duration = Duration::from_secs(5);

/// We lead: are the votes enough, and is anything missing that was acknowledged?
pub fn quorum(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    let race = enter(case, memory, cause)?;
    let (counted, topology) = counted(case)?;
    let mode = topology.record.durability.mode;
    let forced = consent::told(case).is_some_and(|request| request.record.force);
    if let Some(missing) = votes_missing(case, &counted).filter(|_| !forced) {
        return Some(
            Outcome::wait(
                Role::Replica,
                Reason::NoQuorum,
                format!("leading the election, waiting for votes: {missing}"),
            )
            .urgent(),
        );
    }
    let voted = |name: &str| counted.iter().any(|(_, lock)| lock.record.name == name);
    let silent = case.others().find(|agent| !voted(&agent.name) && is_candidate(&topology.record, agent));
    if let Some(agent) = silent
        && case.now < race.noticed + VOTE_PATIENCE
    {
        let text = format!("leading the election, waiting briefly for the vote of {}", agent.name);
        return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
    }
    if mode == DurabilityMode::Lossless && !forced {
        let lacking = changes::acknowledged(&topology.record, case)
            .subtract(&election::received(&counted))
            .subtract(&case.facts()?.received());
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

/// `async`: an older replica is not promoted automatically. Lag that is unknown is not zero.
///
/// What the others have more is fetched and applied first (rows R12, R13): a leader that stayed behind while the last
/// writer, back with everything, had a higher lock would be waited for for ever (found by simulation).
fn too_far_behind(case: &Case<'_>, race: &Race, counted: &[Lock<'_>], mode: DurabilityMode) -> Option<Outcome> {
    if mode == DurabilityMode::Lossless || consent::told(case).is_some() {
        return None;
    }
    let all_here = race.received.contains(&election::received(counted));
    if !all_here || !case.facts()?.executed.contains(&race.received) {
        return None;
    }
    let own = &case.view.own;
    // Published not longer ago than a renewal: who has all of it is not behind, whatever the heartbeat's age says.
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

/// A broken applier cannot catch up: another candidate goes on. If all are broken, nobody gains by it: not more often than each [`ASK_AGAIN`].
pub fn give_way(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    let last_received = memory.growth.grew().unwrap_or(Moment(0));
    let race = enter(case, memory, cause)?;
    let facts = case.facts()?;
    let (counted, _) = counted(case)?;
    if let Some(name) = next_superset(case, race, &counted) {
        return to_the_end(case, memory, Reason::CatchingUp, &format!("{name} has received more transactions"));
    }
    let may_yield = !has_given_way(case, race, &counted) && !is_fetching(case, race);
    if let Some((name, behind)) = far_ahead(case, &counted).filter(|_| may_yield) {
        let why = format!("this server has {behind} transactions to fetch or apply, and {name} has far fewer");
        return gives_way(case, memory, Reason::CatchingUp, &why);
    }
    if facts.executed.contains(&facts.received()) {
        return cannot_fetch(case, memory, &counted);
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
        return gives_way(case, memory, reason, &why);
    }
    // Out of time with nobody better: it goes on without a limit and says so. A broken applier cannot.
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

/// Returns true if the IO thread runs for a fetch that we, as the leader, still need. Otherwise row R7 stops it.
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

/// Another candidate that has much less to do before it can take writes, and how much there is here. The delay by rank is short, and a server that
/// has just returned may vote first: it would fetch and apply what the other has had for long, while nobody takes writes (40 s and more, seen with a
/// primary killed again and again under 500 writes a second). It has everything that we have: else it would have to get that from us, while we apply it.
/// Whom an operator has named leads all the same.
fn far_ahead(case: &Case<'_>, counted: &[Lock<'_>]) -> Option<(String, u64)> {
    let facts = case.facts().filter(|_| consent::told(case).is_none())?;
    let all = election::received(counted).union(&facts.received());
    let ours = all.subtract(&facts.executed).count();
    let theirs = |name: &str| Some(all.subtract(&case.agent(name)?.server.as_ref()?.executed).count());
    // What the other has published is a moment old: it has less to do than that says.
    let required = facts.received().subtract(&no_ops::known(case));
    let whole = |vote: &Vote| vote.received.contains(&required);
    let less = |vote: &Vote| theirs(&vote.name).is_some_and(|theirs| theirs + fitness::FAR < ours);
    let other = rivals(case, counted).find(|vote| whole(vote) && less(vote))?;
    Some((other.name.clone(), ours))
}

/// A lock that was not given in time, a disk that was full: beside a primary row F12 would have started it again by now. Tried now and then, and at
/// once by whoever has led since `led`.
pub(super) fn starts_again(case: &Case<'_>, channel: &Channel, led: Option<Moment>) -> bool {
    let lately = (case.now - START_AGAIN).max(led.unwrap_or(Moment(0)));
    !data_differ(channel) && !started_since(case, lately)
}

/// Our server's applier was started, or could not be, at `since` or later. `came_of` alone forgets it with the next action.
fn started_since(case: &Case<'_>, since: Moment) -> bool {
    let server = &case.view.server;
    server.applier_started.is_some_and(|at| at >= since) || server.came_of(MysqlKind::StartApplier, since).is_some()
}

/// Our applier has finished nothing for a while. A report that has read the table which an ALTER waits for, a backup's read lock: nobody would end
/// them, and writes would wait for them. Starting it does.
pub(super) fn held_up(case: &Case<'_>, memory: &Memory) -> bool {
    memory.progress.stands_still(STANDS_STILL) && !started_since(case, case.now - STANDS_STILL)
}

/// What another has received more cannot be had from it: as a rule its binary logs of that time are gone, since it was cloned or has
/// purged them, and trying again helps nobody (found by chaos on real servers: a replica whose clone had failed half way led with
/// nothing at all, and for ever). Who has everything itself takes over: each such step brings it nearer to the head of the queue.
/// Where nobody has everything the others may try, once; then fetching goes on.
fn cannot_fetch(case: &Case<'_>, memory: &mut Memory, counted: &[Lock<'_>]) -> Option<Outcome> {
    let race = memory.race.as_mut()?;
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
    go(case, memory, Reason::Fetching, &why)
}

fn own_lock(case: &Case<'_>) -> Option<i64> {
    case.own_locks().last().map(|(sequence, _)| sequence)
}

/// Goes to the end of the queue, and remembers it ([`has_given_way`]).
fn gives_way(case: &Case<'_>, memory: &mut Memory, reason: Reason, why: &str) -> Option<Outcome> {
    let (counted, _) = counted(case)?;
    let race = memory.race.as_mut()?;
    race.requeued = own_lock(case).map(|lock| (lock, case.now));
    race.rivals = rivals(case, &counted).count();
    to_the_end(case, memory, reason, why)
}

/// Not for ever: whoever leads instead may be restarted and vote anew behind us, or refuse. Were that forgotten, a server that cannot lead would keep
/// the one that can from it until a person came. Where none can at once they take turns, each with as long to get on.
///
/// Nor where another has come since: it may be the one that can, and would wait for the turns of all that cannot. So each steps back at once, and not
/// again for as many.
fn has_given_way(case: &Case<'_>, race: &Race, counted: &[Lock<'_>]) -> bool {
    let turn = |at: Moment| at.max(race.led.unwrap_or(at)) + ASK_AGAIN;
    let lately = race.requeued.is_some_and(|(lock, at)| Some(lock) != own_lock(case) && case.now < turn(at));
    lately && rivals(case, counted).count() <= race.rivals
}

/// Withdraws and votes anew, after all others. At once: between the two another, which then leads, could claim without what this server alone has
/// received and `async` does not wait for.
fn to_the_end(case: &Case<'_>, memory: &mut Memory, reason: Reason, why: &str) -> Option<Outcome> {
    let mut ops = vote_ops(case, memory)?;
    ops.extend(case.own_locks().map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)));
    memory.race.as_mut()?.led = None;
    let text = format!("yielding to the next candidate: {why}");
    Some(Outcome::wait(Role::Replica, reason, text).write(Purpose::Withdraw, ops).urgent())
}

/// Applies what it has received: also before anything is fetched, since re-pointing must not put relay logs at risk.
pub fn catch_up(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    enter(case, memory, cause)?;
    let facts = case.facts()?;
    let received = facts.received();
    if facts.executed.contains(&received) {
        return None;
    }
    let left = plural(received.subtract(&facts.executed).count(), "transaction");
    let text = format!("applying the relay log ({left} left)");
    let outcome = Outcome::wait(Role::Replica, Reason::CatchingUp, text).urgent();
    Some(if facts.channel.as_ref().is_some_and(|channel| !channel.delay.is_zero()) {
        // Told to lead all the same.
        outcome.mysql(MysqlAction::LiftDelay)
    } else if held_up(case, memory) || facts.channel.as_ref().is_some_and(|channel| !channel.sql_running) {
        outcome.mysql(MysqlAction::StartApplier)
    } else {
        outcome.mysql(MysqlAction::WaitApplied { set: received, limit: SLICE })
    })
}

/// Fetches what another candidate has received more, so that the lowest lock promotes its own replica with nothing missing.
pub fn fetch(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    enter(case, memory, cause)?;
    let (counted, topology) = counted(case)?;
    let missing = election::received(&counted).subtract(&case.facts()?.received());
    if missing.is_empty() {
        return None;
    }
    // What is executed after the claim is in nobody's floor: fetched while the claim was on its way, it passed later for
    // transactions of every server's own (found by simulation). After this time its outcome is known, or the view is not complete.
    let claimed = enter(case, memory, cause)?.claim;
    if claimed.is_some_and(|claim| case.now < claim.at + case.view.own.op_timeout) {
        let text = format!(
            "waiting for the result of a pending claim before fetching {}",
            plural(missing.count(), "transaction")
        );
        return Some(Outcome::wait(Role::Replica, Reason::Fetching, text).urgent());
    }
    enter(case, memory, cause)?.fetching = Some(case.now);
    let (_, lock) = election::best_source(&counted, case.me(), &missing)?;
    let source = topology.record.members.get(&lock.record.name)?;
    let stopped = case.agent(&lock.record.name).and_then(|agent| agent.server.as_ref()?.source.as_ref());
    let stopped = stopped.filter(|source| !source.sql_running).and_then(|source| source.error.as_ref());
    let text = match stopped {
        // Only what is applied there can be fetched, and only a person can mend that.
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

/// Nothing is missing; the hook `pre_promote` may say no. Whoever else can lead goes on then, once; if all refuse, they are asked again.
pub fn permitted(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    let race = enter(case, memory, cause)?;
    let why = match permission::of_race(case, race) {
        Permission::Given => return None,
        Permission::Awaited => {
            let text = "leading the election, waiting for hooks.pre_promote";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        Permission::Refused(why) => format!("hooks.pre_promote refused the promotion: {why}"),
    };
    let (counted, _) = counted(case)?;
    if !has_given_way(case, race, &counted) && rivals(case, &counted).next().is_some() {
        return gives_way(case, memory, Reason::HookFailed, &why);
    }
    let text = format!("no other candidate can take over, retrying every {} s: {why}", ASK_AGAIN.as_secs());
    Some(Outcome::wait(Role::Replica, Reason::HookFailed, text).urgent())
}

/// The others that may lead.
fn rivals<'a>(case: &Case<'_>, counted: &[Lock<'a>]) -> impl Iterator<Item = &'a Vote> {
    counted.iter().map(|(_, lock)| &lock.record).filter(|vote| vote.name != case.me() && vote.priority > 0)
}

/// Nothing is missing: claim.
pub fn win(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    let race = enter(case, memory, cause)?;
    let cause = race.cause;
    if race.fetching.is_some_and(|asked| may_still_fetch(case, asked)) {
        let text = "caught up; waiting for the last fetch to finish";
        return Some(Outcome::wait(Role::Replica, Reason::Fetching, text).urgent());
    }
    let (counted, topology) = counted(case)?;
    let Some((reason, answer)) = operator::carried_out(case) else { return claim(case, memory, cause, &counted) };
    let mut outcome = claim(case, memory, reason, &counted)?;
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

/// A fetch that was asked for may still be under way, though nothing is missing any more: whose vote promised more may be gone. What
/// it brings after the claim is in nobody's floor and passed later for transactions of every server's own (found by simulation). The
/// lane does one thing at a time, so whatever has come back since tells that it is free of it.
fn may_still_fetch(case: &Case<'_>, asked: Moment) -> bool {
    let returned = case.view.server.returned_at().filter(|at| *at >= asked);
    let read_since = returned.is_some_and(|at| case.facts_at() >= Some(at));
    !read_since && case.now < asked + SLICE * 6
}

/// Builds the transaction that claims the role. It checks the versions of every counted lock, `topology` and `lease`,
/// and removes a stale `master` (`docs/hazards.md#1-stale-renewal`, `docs/hazards.md#3-stale-votes`).
pub(super) fn claim(case: &Case<'_>, memory: &mut Memory, cause: Reason, counted: &[Lock<'_>]) -> Option<Outcome> {
    let topology = case.topology()?;
    let next = changes::claimed(&topology.record, case, cause);
    let epoch = next.epoch;
    // Forced past a paused lease: there is no end to wait for, and whoever forced it was told so.
    let (lease_over, wait_until) = match consent::paused_lease(case) {
        true => (case.now, case.now),
        false => (case.lease_over_at(), case.lease_over_at().max(failsafe::over_at(case, counted))),
    };
    let race = enter(case, memory, cause)?;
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

/// The wait of a later attempt, unless an earlier one whose answer never came had to wait longer.
fn later(earlier: Option<Claim>, claim: Claim) -> Claim {
    let Some(earlier) = earlier else { return claim };
    Claim {
        wait_until: claim.wait_until.max(earlier.wait_until),
        lease_over: claim.lease_over.max(earlier.lease_over),
        released: claim.released && earlier.released,
        ..claim
    }
}
