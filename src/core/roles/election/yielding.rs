//! Decides when the election leader moves its vote to the back of the queue (`docs/internals/protocol.md#election`).

use super::state::{self, Candidate, Election, Phase, Requeue, wait};
use super::{applier, voting};
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::eligibility::{no_ops, policy};
use crate::core::hooks::pre_promote::HOOK_RETRY_INTERVAL;
use crate::core::quorum;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose};
use crate::model::backlog::Backlog;
use crate::model::reason::Reason;
use crate::model::records::Vote;
use crate::model::time::Moment;

/// Yields if another candidate is ahead or this server cannot catch up. If none can, each yields at most once per
/// `HOOK_RETRY_INTERVAL`.
pub(super) fn if_behind(candidate: Candidate<'_>, election: &mut Election) -> Option<Outcome> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    if let Some(why) = better_voter(candidate, election) {
        return Some(requeue(candidate, election, Reason::CatchingUp, &why));
    }
    let may_yield = can_yield(candidate, election);
    if may_yield && !state::is_fetching(candidate, election) {
        let failure = ctx.attempts(MysqlKind::RestoreFlushing).failure();
        if let Some(why) = far_ahead(candidate).or_else(|| failure.map(|failure| failure.why.clone())) {
            return Some(yield_once(candidate, election, Reason::CatchingUp, &why));
        }
    }
    if facts.executed.contains(&facts.received()) {
        return cannot_fetch(candidate, election);
    }
    let channel = facts.channel.as_ref()?;
    let broken = !channel.sql_running && !channel.sql_error.is_empty();
    let last_received = candidate.local.receiver.growth.grew().unwrap_or(Moment(0));
    // Time spent fetching does not count. Yielding gains nothing if the next leader needs our applier to finish.
    let timed_out =
        election.led().is_some_and(|led| ctx.now.since(led.max(last_received)) > ctx.view.config.catch_up_timeout)
            && !applier::has_unique_unapplied(ctx, votes);
    if !broken && !timed_out {
        return None;
    }
    if broken && applier::should_restart(ctx, channel, election.led()) {
        let text = format!("restarting the stopped applier: {}", channel.sql_error);
        return Some(wait(Reason::CatchingUp, text).mysql(MysqlAction::StartApplier));
    }
    let (reason, why) = if broken {
        (Reason::ApplierBroken, format!("the applier has stopped: {}", channel.sql_error))
    } else {
        (Reason::CatchingUp, "this server did not catch up within failover.catch_up_timeout".to_owned())
    };
    if may_yield {
        return Some(yield_once(candidate, election, reason, &why));
    }
    // With no alternative, a working applier continues past the timeout.
    broken.then(|| wait(reason, format!("{why}; no other candidate can take over")))
}

/// Describes an eligible voter that has all our transactions, and either more of them or a higher priority. Records
/// that we yield to it. The order of the votes cannot ensure this, because it rests on timing and on stale records.
///
/// We decide once per voter, so that nothing interrupts the fetch that ends the election. If we lead again, that voter
/// could not be promoted. One that becomes eligible later may be a delayed replica that lifted its delay for our fetch.
fn better_voter(Candidate { ctx, facts, votes, .. }: Candidate<'_>, election: &mut Election) -> Option<String> {
    let lock = own_lock(ctx).filter(|_| policy::promotion_for_us(ctx).is_none())?;
    let received = facts.received();
    let mut found = None;
    // No-ops are quick to fetch and say nothing about who is ahead.
    let no_ops = no_ops::known(ctx);
    let (required, known) = (received.subtract(&no_ops), received.union(&no_ops));
    let votes = votes.iter().map(|(_, lock)| &lock.record).filter(|vote| vote.name != ctx.me());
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

/// Describes a candidate that will catch up well before us. One with a lower priority must also have a far smaller
/// backlog. An operator's chosen target never yields.
///
/// The rank delay is short, so a server that just returned can vote first. Its catch-up has extended outages by 40 s or
/// more (repeated primary crashes at 500 writes/s). The other candidate must have all our transactions, or it would
/// still wait for our applier.
fn far_ahead(candidate: Candidate<'_>) -> Option<String> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    if policy::promotion_for_us(ctx).is_some() {
        return None;
    }
    let all = quorum::received(votes).union(&facts.received());
    let ours = candidate.backlog(&all);
    let required = facts.received().subtract(&no_ops::known(ctx));
    let has_everything = |vote: &Vote| vote.received.contains(&required);
    let is_far_ahead = |vote: &Vote| {
        // The published set is slightly stale, so it can only overstate the other's backlog.
        ctx.server_of(&vote.name).map(|server| Backlog::of(server, &all)).is_some_and(|theirs| {
            theirs.ends_well_before(ours) && (vote.priority >= ctx.view.config.priority || theirs.is_far_smaller(ours))
        })
    };
    let other = candidate.rivals().find(|vote| has_everything(vote) && is_far_ahead(vote))?;
    let (behind, name) = (ours.transactions, &other.name);
    Some(format!("this server has {behind} transactions to fetch or apply, and {name} will finish sooner"))
}

/// Yields after a failed fetch. Usually the source's binlogs are gone after a clone or purge, so retrying is futile.
///
/// If another candidate has everything, always yield, which moves it up the queue. Otherwise let the others try once,
/// then resume fetching.
fn cannot_fetch(candidate: Candidate<'_>, election: &mut Election) -> Option<Outcome> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    let all = quorum::received(votes);
    if facts.received().contains(&all) {
        return None;
    }
    let failure = ctx.attempts(MysqlKind::Fetch).since(election.led()?).failure()?;
    let why = format!("cannot fetch missing transactions: {}", failure.why);
    if candidate.rivals().any(|vote| vote.received.contains(&all)) {
        return Some(requeue(candidate, election, Reason::Fetching, &why));
    }
    can_yield(candidate, election).then(|| yield_once(candidate, election, Reason::Fetching, &why))
}

fn own_lock(ctx: &Context<'_>) -> Option<i64> {
    ctx.own_locks().last().map(|(sequence, _)| sequence)
}

/// Moves our vote to the back of the queue and records that for [`can_yield`].
pub(super) fn yield_once(candidate: Candidate<'_>, election: &mut Election, reason: Reason, why: &str) -> Outcome {
    let (at, rivals) = (candidate.ctx.now, candidate.rivals().count());
    election.requeued = own_lock(candidate.ctx).map(|lock| Requeue { lock, at, rivals });
    requeue(candidate, election, reason, why)
}

/// Returns true if there is another candidate, unless we yielded recently and their number has not grown since.
///
/// That must expire, because the next leader may refuse, or restart and vote behind us. We would then block it
/// indefinitely. If no candidate can finish at once, they take equal turns. A new candidate may be the one that can, so
/// each leader yields again immediately, once.
pub(super) fn can_yield(candidate: Candidate<'_>, election: &Election) -> bool {
    let (ctx, rivals) = (candidate.ctx, candidate.rivals().count());
    let has_yielded = election.requeued.is_some_and(|last| {
        let turn_end = last.at.max(election.led().unwrap_or(last.at)) + HOOK_RETRY_INTERVAL;
        Some(last.lock) != own_lock(ctx) && ctx.now < turn_end && rivals <= last.rivals
    });
    rivals > 0 && !has_yielded
}

/// Moves our vote to the back of the queue atomically. In `async` mode, a gap would let the next leader claim without
/// the transactions that only we have.
fn requeue(candidate: Candidate<'_>, election: &mut Election, reason: Reason, why: &str) -> Outcome {
    let mut ops = voting::vote_ops(candidate, election);
    ops.extend(candidate.ctx.own_locks().map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)));
    election.phase = Phase::Voting;
    wait(reason, format!("yielding to the next candidate: {why}")).write(Purpose::Withdraw, ops)
}
