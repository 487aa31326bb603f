//! Decides when the election leader moves its vote to the back of the queue (`docs/internals/protocol.md#election`).

use super::state::{self, Candidate, Election};
use crate::context::Context;
use crate::eligibility::{no_ops, policy};
use crate::flushing;
use crate::model::action::MysqlKind;
use crate::model::backlog::Backlog;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Vote;
use crate::model::time::Moment;
use crate::quorum;
use crate::retry;

/// Why the leader does not simply catch up.
pub(super) enum Setback<'a> {
    /// Another candidate has everything that we have, so it should lead.
    Outranked(Reason, Message),
    /// Another candidate may do better, so the others get a turn.
    TurnOver(Reason, Message),
    /// The applier has stopped with this error, and a restart is due.
    ApplierStopped(&'a str),
    /// The applier has stopped with this error, no restart is due, and no other candidate can take over.
    Stuck(&'a str),
}

/// Returns a setback if another candidate is ahead or this server cannot catch up. If none can, each yields at most
/// once per [`retry::ELECTION_TURN`].
pub(super) fn setback<'a>(candidate: Candidate<'a>, election: &mut Election) -> Option<Setback<'a>> {
    if let Some(why) = better_voter(candidate, election) {
        return Some(Setback::Outranked(Reason::CatchingUp, why.into()));
    }

    if can_yield(candidate, election) && !state::is_fetching(candidate, election) {
        if let Some(why) = faster_rival(candidate) {
            return Some(Setback::TurnOver(Reason::CatchingUp, why));
        }

        let ctx = candidate.ctx;
        if flushing::is_relaxed(ctx)
            && let Some(failure) = ctx.attempts(MysqlKind::RestoreFlushing).failure()
        {
            return Some(Setback::TurnOver(Reason::CatchingUp, failure.why.clone()));
        }
    }

    if candidate.may_lead_with_failed_applier() {
        return None;
    }

    if candidate.has_unapplied() {
        cannot_apply(candidate, election)
    } else {
        cannot_fetch(candidate, election)
    }
}

/// Returns a setback if the applier has failed, or has exceeded `failover.catch_up_timeout`.
fn cannot_apply<'a>(candidate: Candidate<'a>, election: &Election) -> Option<Setback<'a>> {
    let Candidate { ctx, facts, .. } = candidate;
    let channel = facts.channel.as_ref()?;
    let may_yield = can_yield(candidate, election);

    let error = &channel.sql_error;
    if !channel.sql_running && !error.is_empty() {
        if candidate.should_restart_applier(channel, election.led_at()) {
            return Some(Setback::ApplierStopped(error));
        }
        if !may_yield {
            return Some(Setback::Stuck(error));
        }

        let why = format!("the applier has stopped: {error}");
        return Some(Setback::TurnOver(Reason::ApplierBroken, why.into()));
    }

    // Time spent fetching does not count.
    let last_received = candidate.local.receiver.growth.grew().unwrap_or(Moment(0));
    let applying_since = election.led_at()?.max(last_received);
    if ctx.now.since(applying_since) <= ctx.view.config.catch_up_timeout {
        return None;
    }

    // With no alternative, a working applier continues past the timeout. Yielding also gains nothing if the next leader
    // needs our applier to finish.
    if !may_yield || candidate.has_unique_unapplied() {
        return None;
    }

    let why = "this server did not catch up within failover.catch_up_timeout";
    Some(Setback::TurnOver(Reason::CatchingUp, why.into()))
}

/// Describes an eligible voter that has all our transactions, and either more of them or a higher priority. Records
/// that we yield to it. The order of the votes cannot ensure this, because it rests on timing and on stale records.
///
/// We decide once per voter, so that nothing interrupts the fetch that ends the election. If we lead again, that voter
/// could not be promoted. One that becomes eligible later may be a delayed replica that lifted its delay for our fetch.
fn better_voter(candidate: Candidate<'_>, election: &mut Election) -> Option<String> {
    let Candidate { ctx, facts, .. } = candidate;
    let own_lock = candidate.own_lock()?;
    if policy::promotion_for_us(ctx).is_some() {
        return None;
    }

    // No-ops are quick to fetch and say nothing about who is ahead.
    let received = facts.received();
    let no_ops = no_ops::known(ctx);
    let without_no_ops = received.subtract(&no_ops);
    let with_no_ops = received.union(&no_ops);

    let mut description = None;
    for vote in candidate.other_votes() {
        if !vote.received.contains(&without_no_ops) {
            continue;
        }
        let advantage = if !with_no_ops.contains(&vote.received) {
            "received more transactions"
        } else if vote.priority > ctx.view.config.priority && !vote.yielded {
            "a higher failover.priority"
        } else {
            continue;
        };

        let is_eligible = vote.priority > 0;
        let lock_to_withdraw = is_eligible.then_some(own_lock);
        let recorded_lock = *election.yielded_to.entry(vote.name.clone()).or_insert(lock_to_withdraw);

        // While we still hold the recorded lock, the withdrawal has not taken effect.
        if recorded_lock == Some(own_lock) && description.is_none() {
            description = Some(format!("{} has {advantage}", vote.name));
        }
    }
    description
}

/// Describes a candidate that will catch up well before us. One with a lower priority must also have a far smaller
/// backlog. An operator's chosen target never yields.
///
/// The rank delay is short, so a server that just returned can vote first. Its catch-up has extended outages by 40 s or
/// more (repeated primary crashes at 500 writes/s). The other candidate must have all our transactions, or it would
/// still wait for our applier.
fn faster_rival(candidate: Candidate<'_>) -> Option<Message> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    if policy::promotion_for_us(ctx).is_some() {
        return None;
    }

    let all_received = quorum::received(votes).union(&facts.received());
    let our_backlog = candidate.backlog(&all_received);
    let required = facts.received().subtract(&no_ops::known(ctx));
    let rival = candidate
        .rivals()
        .find(|vote| vote.received.contains(&required) && finishes_sooner(ctx, vote, &all_received, our_backlog))?;

    let behind = our_backlog.transactions;
    let name = &rival.name;
    let text = format!("this server has {behind} transactions to fetch or apply, and {name} will finish sooner");
    Some(text.into())
}

/// Returns whether `rival` will have executed `target` so much sooner than this server that it should lead.
fn finishes_sooner(ctx: &Context<'_>, rival: &Vote, target: &GtidSet, our_backlog: Backlog) -> bool {
    let Some(server) = ctx.server_of(&rival.name) else {
        return false;
    };

    // The published set is slightly stale, so it can only overstate the rival's backlog.
    let backlog = Backlog::of(server, target);
    if !backlog.ends_well_before(our_backlog) {
        return false;
    }

    rival.priority >= ctx.view.config.priority || backlog.is_far_smaller(our_backlog)
}

/// Yields after a failed fetch. Usually the source's binlogs are gone after a clone or purge, so retrying is futile.
///
/// If another candidate has everything, always yield, which moves it up the queue. Otherwise let the others try once,
/// then resume fetching.
fn cannot_fetch<'a>(candidate: Candidate<'a>, election: &Election) -> Option<Setback<'a>> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    let all = quorum::received(votes);
    if facts.received().contains(&all) {
        return None;
    }

    // The last standby leader cannot supply what it fails to apply, but it may lead again.
    if ctx.standby().is_some()
        && can_yield(candidate, election)
        && let Some((vote, _)) = candidate.source()
        && vote.priority > 0
        && ctx.last_writer() == Some(vote.name.as_str())
        && let Some(error) = candidate.applier_error_of(&vote.name)
    {
        let why = format!("{} cannot apply the missing transactions: {error}", vote.name);
        return Some(Setback::TurnOver(Reason::Fetching, why.into()));
    }

    let failure = ctx.attempts(MysqlKind::Fetch).since(election.led_at()?).failure()?;
    let why = failure.why.clone().context("cannot fetch missing transactions");
    if candidate.rivals().any(|vote| vote.received.contains(&all)) {
        return Some(Setback::Outranked(Reason::Fetching, why));
    }

    can_yield(candidate, election).then_some(Setback::TurnOver(Reason::Fetching, why))
}

/// Returns true if there is another candidate, unless we yielded recently and their number has not grown since.
///
/// The ban on yielding again must expire, because the next leader may refuse, or restart and vote behind us. We would
/// then block it indefinitely. If no candidate can finish at once, they take equal turns. A new candidate may be the
/// one that can, so each leader yields again immediately, once.
pub(super) fn can_yield(candidate: Candidate<'_>, election: &Election) -> bool {
    let rivals = candidate.rivals().count();
    if rivals == 0 {
        return false;
    }
    let Some(last_yield) = election.requeued else {
        return true;
    };

    let turn_start = election
        .led_at()
        .map_or(last_yield.at, |led_at| led_at.max(last_yield.at));
    let is_turn_over = candidate.ctx.now >= retry::ELECTION_TURN.due_at(turn_start);
    let is_yield_pending = candidate.own_lock() == Some(last_yield.lock);
    let has_new_rival = rivals > last_yield.rivals;
    is_turn_over || is_yield_pending || has_new_rival
}
