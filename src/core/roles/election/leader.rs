//! The checks that the election leader must pass before its claim (`docs/internals/protocol.md#election`).

use std::time::Duration;

use super::state::{Candidate, Election, WAIT_SLICE, wait};
use super::voting::Leads;
use super::{applier, yielding};
use crate::core::decision::Checked;
use crate::core::eligibility::{candidates, policy};
use crate::core::flushing;
use crate::core::hooks::pre_promote::{self, HOOK_RETRY_INTERVAL, PrePromoteState};
use crate::core::message::plural;
use crate::core::quorum::{self, Lock};
use crate::core::records::topology;
use crate::model::action::MysqlAction;
use crate::model::reason::Reason;
use crate::model::records::DurabilityMode;

/// How long the leader waits for votes beyond the quorum, to find the most advanced candidate.
const VOTE_WAIT: Duration = Duration::from_millis(500);

/// The same after an operator's request. Members then vote anew, and non-sync replicas must first stop replicating.
const REQUESTED_VOTE_WAIT: Duration = Duration::from_secs(3);

/// A member that can vote has done so within this time.
const VOTE_OVERDUE: Duration = Duration::from_secs(5);

/// Only for an election that will not end without an operator.
const BLOCKED: &str = "; hint: restore a missing member, or see 'mysql-ha-agent promote --dry-run --allow-data-loss'";

/// What entitles the leader to claim the role.
pub(super) enum Mandate<'a> {
    /// The votes are a quorum, and cover every transaction that is known to be acknowledged.
    Quorum(Quorum<'a>),
    /// An operator has waived the quorum with `promote --allow-data-loss`.
    Forced(Forced<'a>),
}

/// Evidence for [`Mandate::Quorum`].
pub(super) struct Quorum<'a>(&'a [Lock<'a>]);

/// Evidence for [`Mandate::Forced`].
pub(super) struct Forced<'a>(&'a [Lock<'a>]);

impl<'a> Mandate<'a> {
    /// Returns the votes that were counted. The claim must fail if one of them has changed.
    pub(super) fn votes(&self) -> &'a [Lock<'a>] {
        let (Self::Quorum(Quorum(votes)) | Self::Forced(Forced(votes))) = *self;
        votes
    }
}

/// Evidence that the local server has executed everything that it has received.
pub(super) struct RelayLogApplied(());

/// Evidence that the local server has executed every transaction of every vote.
pub(super) struct CaughtUp(());

/// Evidence that `hooks.pre_promote` has approved, or does not apply.
pub(super) struct Approved(());

/// Makes the leader wait until it has a quorum and the votes cover all acknowledged transactions.
pub(super) fn await_quorum<'a>(candidate: Candidate<'a>, election: &mut Election, _: Leads) -> Checked<Mandate<'a>> {
    let Candidate { ctx, facts, topology, votes, .. } = candidate;
    let request = policy::promotion_for_us(ctx);
    if request.is_some_and(|request| request.record.force) {
        await_likely_voters(candidate, election)?;
        election.take_lead(ctx.now);
        return Ok(Mandate::Forced(Forced(votes)));
    }
    let durability = &topology.record.durability;
    if let Err(shortfall) = quorum::check_current(ctx, votes) {
        let why =
            if expects_votes(candidate, election) { shortfall.problem() } else { format!("{shortfall}{BLOCKED}") };
        let text = format!("leading the election, waiting for votes: {why}");
        return Err(wait(Reason::NoQuorum, text));
    }
    await_likely_voters(candidate, election)?;
    let missing = topology::not_received(&topology.record, ctx, votes).subtract(&facts.received());
    if durability.mode == DurabilityMode::Lossless && !missing.is_empty() {
        let text = format!("failover is blocked: no candidate has received the acknowledged transactions {missing}");
        return Err(wait(Reason::BehindWatermark, text + BLOCKED));
    }
    election.take_lead(ctx.now);
    if durability.mode == DurabilityMode::Async && request.is_none() {
        check_lag(candidate, election)?;
    }
    Ok(Mandate::Quorum(Quorum(votes)))
}

/// Returns whether a member is about to vote. Every change of `topology` needs new votes.
fn expects_votes(candidate: Candidate<'_>, election: &Election) -> bool {
    let Candidate { ctx, topology, .. } = candidate;
    let mut voters =
        ctx.others().filter(|agent| candidates::takes_part(ctx, agent) && candidates::can_vote(ctx, agent));
    ctx.now < election.noticed.max(topology.first_seen) + VOTE_OVERDUE
        && voters.any(|agent| !candidate.has_vote_of(&agent.name))
}

/// Gives the other live candidates a moment to vote, since they may have more.
fn await_likely_voters(candidate: Candidate<'_>, election: &Election) -> Checked<()> {
    let ctx = candidate.ctx;
    let after_request = policy::promotion_for_us(ctx).map(|request| {
        request.first_seen + REQUESTED_VOTE_WAIT.min(Duration::from_millis(request.record.timeout_ms) / 2)
    });
    let has_time = ctx.now < election.noticed + VOTE_WAIT || after_request.is_some_and(|until| ctx.now < until);
    let awaited =
        ctx.others().find(|agent| !candidate.has_vote_of(&agent.name) && candidates::is_likely_voter(ctx, agent));
    let Some(agent) = awaited.filter(|_| has_time) else { return Ok(()) };
    Err(wait(Reason::Electing, format!("leading the election, waiting briefly for the vote of {}", agent.name)))
}

/// In `async` mode, blocks automatic promotion if the lag is unknown or exceeds `failover.max_lag`.
///
/// This applies once the leader has caught up, which the claim requires. Otherwise it would permanently block a
/// returning last writer that has everything but voted later.
fn check_lag(candidate: Candidate<'_>, election: &Election) -> Checked<()> {
    let Candidate { ctx, facts, .. } = candidate;
    let (received, max_lag) = (facts.received(), ctx.view.config.max_lag);
    let is_catching_up = !candidate.missing().is_empty() || !facts.executed.contains(&received);
    // The watermark is at most one renewal old. Having it outweighs the heartbeat's age.
    let watermark = ctx.lease_node().map(|lease| &lease.record.watermark);
    let has_watermark = watermark.is_some_and(|watermark| !watermark.is_empty() && received.contains(watermark));
    if is_catching_up || has_watermark || ctx.last_writer().is_some_and(|name| candidate.has_vote_of(name)) {
        return Ok(());
    }
    let since_vacancy = ctx.facts_at().unwrap_or(ctx.now).since(election.noticed);
    let lag = match facts.heartbeat_age.map(|age| age.saturating_sub(since_vacancy)) {
        Some(age) if age <= max_lag => return Ok(()),
        Some(age) => format!("of {:.0} s exceeds", age.as_secs_f64()),
        None => "is unknown and may exceed".to_owned(),
    };
    let limit = max_lag.as_secs_f64();
    let text = format!("this server cannot be promoted: replication lag {lag} failover.max_lag ({limit:.0} s)");
    Err(wait(Reason::TooFarBehind, text))
}

/// Applies the relay log.
pub(super) fn apply_relay_log(candidate: Candidate<'_>) -> Checked<RelayLogApplied> {
    let Candidate { ctx, local, facts, votes, .. } = candidate;
    let received = facts.received();
    if facts.executed.contains(&received) {
        return Ok(RelayLogApplied(()));
    }
    let backlog = candidate.backlog(&received);
    let left = plural(backlog.transactions, "transaction");
    let relax = flushing::relax(ctx, backlog, votes);
    let slow = relax.as_ref().err().map(|why| format!(" with strict flushing, because {why}")).unwrap_or_default();
    let text = format!("applying the relay log ({left} left){slow}");
    let outcome = wait(Reason::CatchingUp, text);
    Err(if facts.channel.as_ref().is_some_and(|channel| !channel.delay.is_zero()) {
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

/// Fetches the transactions that other voters have and the leader lacks. Changing the source can discard relay logs,
/// so they must have been applied.
pub(super) fn fetch(candidate: Candidate<'_>, election: &mut Election, _: RelayLogApplied) -> Checked<CaughtUp> {
    let (ctx, missing) = (candidate.ctx, candidate.missing());
    if missing.is_empty() {
        return Ok(CaughtUp(()));
    }
    let count = plural(missing.count(), "transaction");
    // Transactions fetched during a pending claim would be outside the floor and later look errant. After `op_timeout`,
    // either the claim's result is known or the snapshot is incomplete.
    if election.claim.as_ref().is_some_and(|claim| ctx.now < claim.at + ctx.view.config.op_timeout) {
        let text = format!("waiting for the result of a pending claim before fetching {count}");
        return Err(wait(Reason::Fetching, text));
    }
    let Some((vote, address)) = candidate.source() else {
        let text = format!("failover is blocked: no other voter can supply the missing transactions {missing}");
        return Err(wait(Reason::Fetching, text));
    };
    election.fetching = Some(ctx.now);
    let stopped = ctx.server_of(&vote.name).and_then(|server| server.source.as_ref());
    let text = match stopped.filter(|source| !source.sql_running).and_then(|source| source.error.as_ref()) {
        // Only applied transactions can be fetched, so an operator must fix that applier.
        Some(error) => format!("waiting for {count} that only {} has: {error}", vote.name),
        None => format!("fetching {count} from {}", vote.name),
    };
    let fetch = MysqlAction::Fetch { from: address.to_owned(), set: vote.received.clone(), limit: WAIT_SLICE * 4 };
    Err(wait(Reason::Fetching, text).mysql(fetch))
}

/// Waits for the `pre_promote` hook. If it refuses, yields once. If all candidates refuse, the hooks are retried.
pub(super) fn await_hook(candidate: Candidate<'_>, election: &mut Election) -> Checked<Approved> {
    let why = match pre_promote::for_election(candidate.ctx, election.noticed) {
        PrePromoteState::Approved => return Ok(Approved(())),
        PrePromoteState::Pending => {
            return Err(wait(Reason::Electing, "leading the election, waiting for hooks.pre_promote"));
        }
        PrePromoteState::Refused(why) => format!("hooks.pre_promote refused the promotion: {why}"),
    };
    if yielding::can_yield(candidate, election) {
        return Err(yielding::yield_once(candidate, election, Reason::HookFailed, &why));
    }
    let text = format!("no other candidate can take over, retrying every {} s: {why}", HOOK_RETRY_INTERVAL.as_secs());
    Err(wait(Reason::HookFailed, text))
}
