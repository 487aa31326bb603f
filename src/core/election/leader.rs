//! The election leader's rules: check the quorum, then catch up or yield (`docs/protocol.md#election`).

use std::time::Duration;

use super::state::{self, Election, WAIT_SLICE};
use super::{applier, voting};
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::eligibility::{candidates, no_ops};
use crate::core::hooks::pre_promote::{self, HOOK_RETRY_INTERVAL, PrePromoteState};
use crate::core::local_state::LocalState;
use crate::core::message::plural;
use crate::core::quorum::{self, Lock};
use crate::core::{flushing, policy, topology};
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose};
use crate::model::backlog::Backlog;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{DurabilityMode, Role, Vote};
use crate::model::time::Moment;

/// How long the leader waits for votes beyond the quorum, to find the most advanced candidate.
const VOTE_WAIT: Duration = Duration::from_millis(500);

/// The same after an operator's request. Members then vote anew, and non-sync replicas must first stop replicating.
const REQUESTED_VOTE_WAIT: Duration = Duration::from_secs(3);

/// Makes the leader wait until it has a quorum and the votes cover all acknowledged transactions.
pub(super) fn await_quorum(ctx: &Context<'_>, election: &mut Election) -> Option<Outcome> {
    let (counted, topology) = quorum::current_votes(ctx)?;
    let mode = topology.record.durability.mode;
    let forced = policy::promotion_for_us(ctx).is_some_and(|request| request.record.force);
    if let Some(missing) = quorum::votes_missing(ctx, &counted).filter(|_| !forced) {
        let text = format!(
            "leading the election, waiting for votes: {missing}; hint: if this persists, restore a missing member, \
             or see 'mysql-ha-agent promote --dry-run --allow-data-loss'"
        );
        return Some(Outcome::wait(Role::Replica, Reason::NoQuorum, text).urgent());
    }
    let voted = |name: &str| counted.iter().any(|(_, lock)| lock.record.name == name);
    let awaited = ctx.others().find(|agent| !voted(&agent.name) && candidates::is_likely_voter(ctx, agent));
    let after_request = policy::promotion_for_us(ctx).map(|request| {
        request.first_seen + REQUESTED_VOTE_WAIT.min(Duration::from_millis(request.record.timeout_ms) / 2)
    });
    if let Some(agent) = awaited
        && (ctx.now < election.noticed + VOTE_WAIT || after_request.is_some_and(|until| ctx.now < until))
    {
        let text = format!("leading the election, waiting briefly for the vote of {}", agent.name);
        return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
    }
    if mode == DurabilityMode::Lossless && !forced {
        let missing = topology::not_received(&topology.record, ctx, &counted).subtract(&ctx.facts()?.received());
        if !missing.is_empty() {
            let text =
                format!("failover is blocked: no candidate has received the acknowledged transactions {missing}");
            return Some(Outcome::wait(Role::Replica, Reason::BehindWatermark, text).urgent());
        }
    }
    election.led.get_or_insert(ctx.now);
    election.received = ctx.facts()?.received();
    too_far_behind(ctx, election, &counted, mode)
}

/// In `async` mode, blocks automatic promotion if the lag is unknown or exceeds `failover.max_lag`.
///
/// The leader catches up first (R12, R13). Otherwise it would permanently block a returning last writer that has
/// everything but voted later.
fn too_far_behind(
    ctx: &Context<'_>,
    election: &Election,
    counted: &[Lock<'_>],
    mode: DurabilityMode,
) -> Option<Outcome> {
    if mode == DurabilityMode::Lossless || policy::promotion_for_us(ctx).is_some() {
        return None;
    }
    let has_all_votes_data = election.received.contains(&quorum::received(counted));
    if !has_all_votes_data || !ctx.facts()?.executed.contains(&election.received) {
        return None;
    }
    let config = &ctx.view.config;
    // The watermark is at most one renewal old. Having it outweighs the heartbeat's age.
    let watermark = ctx.lease_node().map(|lease| &lease.record.watermark)?;
    if !watermark.is_empty() && election.received.contains(watermark) {
        return None;
    }
    let age = ctx
        .facts()?
        .heartbeat_age
        .map(|age| age.saturating_sub(ctx.facts_at().unwrap_or(ctx.now).since(election.noticed)));
    match age {
        Some(age) if age <= config.max_lag => None,
        _ if counted.iter().any(|(_, lock)| Some(lock.record.name.as_str()) == ctx.last_writer()) => None,
        age => {
            let lag = age.map_or_else(
                || "is unknown and may exceed".to_owned(),
                |age| format!("of {:.0} s exceeds", age.as_secs_f64()),
            );
            let text = format!(
                "this server cannot be promoted: replication lag {lag} failover.max_lag ({:.0} s)",
                config.max_lag.as_secs_f64()
            );
            Some(Outcome::wait(Role::Replica, Reason::TooFarBehind, text).urgent())
        }
    }
}

/// Yields if another candidate is ahead or this server cannot catch up. If none can, each yields at most once per
/// `HOOK_RETRY_INTERVAL`.
pub(super) fn yield_if_behind(ctx: &Context<'_>, election: &mut Election, local: &LocalState) -> Option<Outcome> {
    let last_received = local.receiver.growth.grew().unwrap_or(Moment(0));
    let facts = ctx.facts()?;
    let (counted, _) = quorum::current_votes(ctx)?;
    if let Some(why) = better_voter(ctx, election, &counted) {
        return requeue(ctx, election, local, Reason::CatchingUp, &why);
    }
    let may_yield = !has_yielded(ctx, election, &counted) && !state::is_fetching(ctx, election);
    if let Some((name, behind)) = far_ahead(ctx, &counted).filter(|_| may_yield) {
        let why = format!("this server has {behind} transactions to fetch or apply, and {name} will finish sooner");
        return yield_once(ctx, election, local, Reason::CatchingUp, &why);
    }
    if let Some(failure) = ctx.view.server.failure_of(MysqlKind::RestoreFlushing)
        && may_yield
        && rivals(ctx, &counted).next().is_some()
    {
        return yield_once(ctx, election, local, Reason::CatchingUp, &failure.why);
    }
    if facts.executed.contains(&facts.received()) {
        return cannot_fetch(ctx, election, local, &counted);
    }
    let channel = facts.channel.as_ref()?;
    let broken = !channel.sql_running && !channel.sql_error.is_empty();
    // Time spent fetching does not count. Yielding gains nothing if the next leader needs our applier to finish.
    let timed_out =
        election.led.is_some_and(|led| ctx.now.since(led.max(last_received)) > ctx.view.config.catch_up_timeout)
            && !applier::has_unique_unapplied(ctx, &counted);
    if !broken && !timed_out {
        return None;
    }
    if broken && applier::should_restart(ctx, channel, election.led) {
        let text = format!("restarting the stopped applier: {}", channel.sql_error);
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, text).mysql(MysqlAction::StartApplier).urgent());
    }
    let (reason, why) = if broken {
        (Reason::ApplierBroken, format!("the applier has stopped: {}", channel.sql_error))
    } else {
        (Reason::CatchingUp, "this server did not catch up within failover.catch_up_timeout".to_owned())
    };
    if !has_yielded(ctx, election, &counted) && rivals(ctx, &counted).next().is_some() {
        return yield_once(ctx, election, local, reason, &why);
    }
    // With no alternative, a working applier continues past the timeout.
    broken.then(|| Outcome::wait(Role::Replica, reason, format!("{why}; no other candidate can take over")).urgent())
}

/// Describes an eligible voter that has all our transactions, and either more of them or a higher priority. Records
/// that we yield to it. The order of the votes cannot ensure this, because it rests on timing and on stale records.
///
/// We decide once per voter, so that nothing interrupts the fetch that ends the election. If we lead again, that voter
/// could not be promoted. One that becomes eligible later may be a delayed replica that lifted its delay for our fetch.
fn better_voter(ctx: &Context<'_>, election: &mut Election, counted: &[Lock<'_>]) -> Option<String> {
    let received = ctx.facts().filter(|_| policy::promotion_for_us(ctx).is_none())?.received();
    let lock = own_lock(ctx)?;
    let mut found = None;
    // No-ops are quick to fetch and say nothing about who is ahead.
    let no_ops = no_ops::known(ctx);
    let (required, known) = (received.subtract(&no_ops), received.union(&no_ops));
    let votes = counted.iter().map(|(_, lock)| &lock.record).filter(|vote| vote.name != ctx.me());
    for vote in votes.filter(|vote| vote.received.contains(&required)) {
        let advantage = if !known.contains(&vote.received) {
            "received more transactions"
        } else if vote.priority > ctx.view.config.priority && !vote.yielded {
            "a higher failover.priority"
        } else {
            continue;
        };
        let withdraw = (vote.priority > 0).then_some(lock);
        // While we still hold the recorded lock, the withdrawal has not taken effect.
        if *election.yielded_to.entry(vote.name.clone()).or_insert(withdraw) == Some(lock) {
            found.get_or_insert_with(|| format!("{} has {advantage}", vote.name));
        }
    }
    found
}

/// Returns a candidate that will catch up well before us, and the size of our backlog. One with a lower priority must
/// also have a far smaller backlog. An operator's chosen target never yields.
///
/// The rank delay is short, so a server that just returned can vote first. Its catch-up has extended outages by 40 s or
/// more (repeated primary crashes at 500 writes/s). The other candidate must have all our transactions, or it would
/// still wait for our applier.
fn far_ahead(ctx: &Context<'_>, counted: &[Lock<'_>]) -> Option<(String, u64)> {
    let facts = ctx.facts().filter(|_| policy::promotion_for_us(ctx).is_none())?;
    let all = quorum::received(counted).union(&facts.received());
    let ours = own_backlog(ctx, &all)?;
    let required = facts.received().subtract(&no_ops::known(ctx));
    let has_everything = |vote: &Vote| vote.received.contains(&required);
    let is_far_ahead = |vote: &Vote| {
        // The published set is slightly stale, so it can only overstate the other's backlog.
        ctx.server_of(&vote.name).map(|server| Backlog::of(server, &all)).is_some_and(|theirs| {
            theirs.ends_well_before(ours) && (vote.priority >= ctx.view.config.priority || theirs.is_far_smaller(ours))
        })
    };
    let other = rivals(ctx, counted).find(|vote| has_everything(vote) && is_far_ahead(vote))?;
    Some((other.name.clone(), ours.transactions))
}

/// Yields after a failed fetch. Usually the source's binlogs are gone after a clone or purge, so retrying is futile.
///
/// If another candidate has everything, always yield, which moves it up the queue. Otherwise let the others try once,
/// then resume fetching.
fn cannot_fetch(
    ctx: &Context<'_>,
    election: &mut Election,
    local: &LocalState,
    counted: &[Lock<'_>],
) -> Option<Outcome> {
    let all = quorum::received(counted);
    if ctx.facts()?.received().contains(&all) {
        return None;
    }
    let failure = ctx.view.server.result_of(MysqlKind::Fetch, election.led?)?.err()?;
    let whole = rivals(ctx, counted).any(|vote| vote.received.contains(&all));
    if !whole && (has_yielded(ctx, election, counted) || rivals(ctx, counted).next().is_none()) {
        return None;
    }
    let why = format!("cannot fetch missing transactions: {}", failure.why);
    let yield_lead = if whole { requeue } else { yield_once };
    yield_lead(ctx, election, local, Reason::Fetching, &why)
}

/// Returns the part of `required` that the local server has not executed.
fn own_backlog(ctx: &Context<'_>, required: &GtidSet) -> Option<Backlog> {
    let transactions = required.subtract(&ctx.facts()?.executed).count();
    Some(Backlog { transactions, rate: ctx.view.server.apply_rate.per_second() })
}

fn own_lock(ctx: &Context<'_>) -> Option<i64> {
    ctx.own_locks().last().map(|(sequence, _)| sequence)
}

/// Moves our vote to the back of the queue and records that ([`has_yielded`]).
fn yield_once(
    ctx: &Context<'_>,
    election: &mut Election,
    local: &LocalState,
    reason: Reason,
    why: &str,
) -> Option<Outcome> {
    let (counted, _) = quorum::current_votes(ctx)?;
    election.requeued = own_lock(ctx).map(|lock| (lock, ctx.now));
    election.rivals = rivals(ctx, &counted).count();
    requeue(ctx, election, local, reason, why)
}

/// Returns true if we yielded recently and the number of candidates has not grown since.
///
/// This must expire, because the next leader may refuse, or restart and vote behind us. We would then block it
/// indefinitely. If no candidate can finish at once, they take equal turns. A new candidate may be the one that can, so
/// each leader yields again immediately, once.
fn has_yielded(ctx: &Context<'_>, election: &Election, counted: &[Lock<'_>]) -> bool {
    let turn_end = |at: Moment| at.max(election.led.unwrap_or(at)) + HOOK_RETRY_INTERVAL;
    let recent = election.requeued.is_some_and(|(lock, at)| Some(lock) != own_lock(ctx) && ctx.now < turn_end(at));
    recent && rivals(ctx, counted).count() <= election.rivals
}

/// Moves our vote to the back of the queue atomically. In `async` mode, a gap would let the next leader claim without
/// the transactions that only we have.
fn requeue(
    ctx: &Context<'_>,
    election: &mut Election,
    local: &LocalState,
    reason: Reason,
    why: &str,
) -> Option<Outcome> {
    let mut ops = voting::vote_ops(ctx, election, local)?;
    ops.extend(ctx.own_locks().map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)));
    election.led = None;
    let text = format!("yielding to the next candidate: {why}");
    Some(Outcome::wait(Role::Replica, reason, text).write(Purpose::Withdraw, ops).urgent())
}

/// Applies the relay log. This precedes any fetch, because changing the source can discard relay logs.
pub(super) fn catch_up(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let facts = ctx.facts()?;
    let received = facts.received();
    if facts.executed.contains(&received) {
        return None;
    }
    let (backlog, (counted, _)) = (own_backlog(ctx, &received)?, quorum::current_votes(ctx)?);
    let left = plural(backlog.transactions, "transaction");
    let relax = flushing::relax(ctx, backlog, &counted);
    let slow = relax.as_ref().err().map(|why| format!(" with strict flushing, because {why}")).unwrap_or_default();
    let text = format!("applying the relay log ({left} left){slow}");
    let outcome = Outcome::wait(Role::Replica, Reason::CatchingUp, text).urgent();
    Some(if facts.channel.as_ref().is_some_and(|channel| !channel.delay.is_zero()) {
        // An operator chose this replica despite its delay.
        outcome.mysql(MysqlAction::LiftDelay)
    } else if applier::is_stalled(ctx, local) || facts.channel.as_ref().is_some_and(|channel| !channel.sql_running) {
        outcome.mysql(MysqlAction::StartApplier)
    } else if let Ok(Some(relax)) = relax {
        outcome.mysql(relax)
    } else {
        outcome.mysql(MysqlAction::WaitApplied { set: received, limit: WAIT_SLICE })
    })
}

/// Fetches the transactions that other voters have and the leader lacks.
pub(super) fn fetch(ctx: &Context<'_>, election: &mut Election) -> Option<Outcome> {
    let (counted, topology) = quorum::current_votes(ctx)?;
    let missing = quorum::received(&counted).subtract(&ctx.facts()?.received());
    if missing.is_empty() {
        return None;
    }
    // Transactions fetched during a pending claim would be outside the floor and later look errant. After `op_timeout`,
    // either the claim's result is known or the snapshot is incomplete.
    if election.claim.is_some_and(|claim| ctx.now < claim.at + ctx.view.config.op_timeout) {
        let text = format!(
            "waiting for the result of a pending claim before fetching {}",
            plural(missing.count(), "transaction")
        );
        return Some(Outcome::wait(Role::Replica, Reason::Fetching, text).urgent());
    }
    election.fetching = Some(ctx.now);
    let (_, lock) = quorum::best_source(&counted, ctx.me(), &missing)?;
    let source = topology.record.members.get(&lock.record.name)?;
    let stopped = ctx.agent(&lock.record.name).and_then(|agent| agent.server.as_ref()?.source.as_ref());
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
        MysqlAction::Fetch { from: source.address.clone(), set: lock.record.received.clone(), limit: WAIT_SLICE * 4 };
    Some(Outcome::wait(Role::Replica, Reason::Fetching, text).mysql(fetch).urgent())
}

/// Waits for the `pre_promote` hook. If it refuses, yields once. If all candidates refuse, the hooks are retried.
pub(super) fn await_hook(ctx: &Context<'_>, election: &mut Election, local: &LocalState) -> Option<Outcome> {
    let why = match pre_promote::for_election(ctx, election.noticed) {
        PrePromoteState::Approved => return None,
        PrePromoteState::Pending => {
            let text = "leading the election, waiting for hooks.pre_promote";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        PrePromoteState::Refused(why) => format!("hooks.pre_promote refused the promotion: {why}"),
    };
    let (counted, _) = quorum::current_votes(ctx)?;
    if !has_yielded(ctx, election, &counted) && rivals(ctx, &counted).next().is_some() {
        return yield_once(ctx, election, local, Reason::HookFailed, &why);
    }
    let text = format!("no other candidate can take over, retrying every {} s: {why}", HOOK_RETRY_INTERVAL.as_secs());
    Some(Outcome::wait(Role::Replica, Reason::HookFailed, text).urgent())
}

/// Returns the votes of the other eligible candidates.
fn rivals<'a>(ctx: &Context<'_>, counted: &[Lock<'a>]) -> impl Iterator<Item = &'a Vote> {
    counted.iter().map(|(_, lock)| &lock.record).filter(|vote| vote.name != ctx.me() && vote.priority > 0)
}
