//! Decides when the election leader moves its vote to the back of the queue (`docs/internals/protocol.md#election`).

use super::state::{self, Candidate, Election};
use crate::eligibility::{no_ops, policy};
use crate::flushing;
use crate::model::action::MysqlKind;
use crate::model::backlog::Backlog;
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
    /// The same, but no restart is due and no other candidate can take over.
    Stuck(&'a str),
}

/// Returns a setback if another candidate is ahead or this server cannot catch up. If none can, each yields at most
/// once per [`retry::ELECTION_TURN`].
pub(super) fn setback<'a>(candidate: Candidate<'a>, election: &mut Election) -> Option<Setback<'a>> {
    let Candidate { ctx, facts, .. } = candidate;
    if let Some(why) = better_voter(candidate, election) {
        return Some(Setback::Outranked(Reason::CatchingUp, why.into()));
    }
    let may_yield = can_yield(candidate, election);
    if may_yield && !state::is_fetching(candidate, election) {
        let failure = ctx
            .attempts(MysqlKind::RestoreFlushing)
            .failure()
            .filter(|_| flushing::is_relaxed(ctx));
        if let Some(why) = far_ahead(candidate).or_else(|| failure.map(|failure| failure.why.clone())) {
            return Some(Setback::TurnOver(Reason::CatchingUp, why));
        }
    }
    if !candidate.has_unapplied() {
        return cannot_fetch(candidate, election);
    }
    let channel = facts.channel.as_ref()?;
    let error = &channel.sql_error;
    if !channel.sql_running && !error.is_empty() {
        return Some(if candidate.should_restart_applier(channel, election.led()) {
            Setback::ApplierStopped(error)
        } else if may_yield {
            Setback::TurnOver(
                Reason::ApplierBroken,
                format!("the applier has stopped: {error}").into(),
            )
        } else {
            Setback::Stuck(error)
        });
    }
    // Time spent fetching does not count. Yielding gains nothing if the next leader needs our applier to finish. With no
    // alternative, a working applier continues past the timeout.
    let last_received = candidate.local.receiver.growth.grew().unwrap_or(Moment(0));
    let timed_out = ctx.now.since(election.led()?.max(last_received)) > ctx.view.config.catch_up_timeout;
    let why = "this server did not catch up within failover.catch_up_timeout";
    (timed_out && may_yield && !candidate.has_unique_unapplied())
        .then(|| Setback::TurnOver(Reason::CatchingUp, why.into()))
}

/// Describes an eligible voter that has all our transactions, and either more of them or a higher priority. Records
/// that we yield to it. The order of the votes cannot ensure this, because it rests on timing and on stale records.
///
/// We decide once per voter, so that nothing interrupts the fetch that ends the election. If we lead again, that voter
/// could not be promoted. One that becomes eligible later may be a delayed replica that lifted its delay for our fetch.
fn better_voter(candidate: Candidate<'_>, election: &mut Election) -> Option<String> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    let lock = candidate
        .own_lock()
        .filter(|_| policy::promotion_for_us(ctx).is_none())?;
    let received = facts.received();
    let mut found = None;
    // No-ops are quick to fetch and say nothing about who is ahead.
    let no_ops = no_ops::known(ctx);
    let (required, known) = (received.subtract(&no_ops), received.union(&no_ops));
    let votes = votes
        .iter()
        .map(|(_, lock)| &lock.record)
        .filter(|vote| vote.name != ctx.me());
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
fn far_ahead(candidate: Candidate<'_>) -> Option<Message> {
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
        ctx.server_of(&vote.name)
            .map(|server| Backlog::of(server, &all))
            .is_some_and(|theirs| {
                theirs.ends_well_before(ours)
                    && (vote.priority >= ctx.view.config.priority || theirs.is_far_smaller(ours))
            })
    };
    let other = candidate
        .rivals()
        .find(|vote| has_everything(vote) && is_far_ahead(vote))?;
    let (behind, name) = (ours.transactions, &other.name);
    let text = format!("this server has {behind} transactions to fetch or apply, and {name} will finish sooner");
    Some(text.into())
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
    let failure = ctx.attempts(MysqlKind::Fetch).since(election.led()?).failure()?;
    let why = failure.why.clone().context("cannot fetch missing transactions");
    if candidate.rivals().any(|vote| vote.received.contains(&all)) {
        return Some(Setback::Outranked(Reason::Fetching, why));
    }
    can_yield(candidate, election).then_some(Setback::TurnOver(Reason::Fetching, why))
}

/// Returns true if there is another candidate, unless we yielded recently and their number has not grown since.
///
/// That must expire, because the next leader may refuse, or restart and vote behind us. We would then block it
/// indefinitely. If no candidate can finish at once, they take equal turns. A new candidate may be the one that can, so
/// each leader yields again immediately, once.
pub(super) fn can_yield(candidate: Candidate<'_>, election: &Election) -> bool {
    let (ctx, rivals) = (candidate.ctx, candidate.rivals().count());
    let has_yielded = election.requeued.is_some_and(|last| {
        let turn_end = retry::ELECTION_TURN.due_at(last.at.max(election.led().unwrap_or(last.at)));
        Some(last.lock) != candidate.own_lock() && ctx.now < turn_end && rivals <= last.rivals
    });
    rivals > 0 && !has_yielded
}
