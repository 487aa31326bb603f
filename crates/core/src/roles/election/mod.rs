//! The candidate role: from the loss of the primary to the claim of a new epoch
//! (`docs/internals/protocol.md#election`).
//!
//! [`step`] says what a member does in each phase. Each action leaves a state from which any other agent can continue.

pub(crate) mod claim;
mod phase;
pub(crate) mod state;
pub(crate) mod takeover;
pub(crate) mod vacancy;
mod yielding;

use std::time::Duration;

use self::phase::{IoStopped, PendingFence, Phase, RelayLogApplied, Won};
use self::state::{Candidate, Election, Requeue, wait};
use self::yielding::Setback;
use crate::context::Context;
use crate::decision::{Outcome, Ruling, require, try_rule};
use crate::eligibility::{candidates, no_ops, policy, ranking};
use crate::fencing::failsafe;
use crate::flushing;
use crate::local_state::LocalState;
use crate::message::plural;
use crate::model::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::backlog::Backlog;
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Member, ServerRecord, Stance, Vote};
use crate::model::rule::Rule;
use crate::model::time::milliseconds;
use crate::model::timers::election::{
    FENCE_TIMEOUT, FETCH_SLICE, KEEP_DELAY_FOR, PAUSED_FENCE_TIMEOUT, RANK_DELAY, VOTE_OVERDUE, WAIT_SLICE,
};
use crate::quorum::{self, Ranking, Shortfall};
use crate::records::topology;
use crate::recovery::restart;
use crate::retry;

/// The hint for an election that will not end without an operator.
const BLOCKED_HINT: &str = "restore a missing member, or see 'mysql-ha-agent promote --dry-run --allow-data-loss'";

/// Handles the vacancies in which this member does not vote: a switchover, or a server that must abstain.
/// Returns `None` if the member should vote.
pub(crate) fn step_without_vote(
    ctx: &Context<'_>,
    election: &mut Election,
    local: &mut LocalState,
    cause: Reason,
) -> Option<Ruling> {
    try_rule!(Rule::ClearPrimary, vacancy::clear_primary(ctx, cause));

    if let Some(offer) = claim::offered_handover(ctx) {
        let applied = require!(Rule::AcceptHandover, claim::accept_handover(ctx, election, offer));
        return Some(claim::after_handover(ctx, election, cause, applied).by(Rule::AcceptHandover));
    }

    if let Some(applied) = claim::reclaimable_handover(ctx, local) {
        election.cause = Reason::SwitchoverUndone;
        return Some(claim::after_handover(ctx, election, Reason::SwitchoverUndone, applied).by(Rule::ReclaimHandover));
    }

    try_rule!(Rule::RecordLogOrder, local.log_order.record_before_vote(ctx));
    try_rule!(
        Rule::StartWithoutPrimary,
        restart::without_primary(ctx, &mut local.restart)
    );
    try_rule!(Rule::Abstain, vacancy::abstain(ctx, local));
    None
}

/// Votes, and claims the primary role if this member leads. `None`, which makes the controller wait, if `topology` or
/// the local server has not been read.
pub(crate) fn step(ctx: &Context<'_>, election: &mut Election, local: &LocalState, cause: Reason) -> Option<Ruling> {
    let (votes, topology) = quorum::current_votes(ctx)?;
    let candidate = Candidate {
        ctx,
        local,
        facts: ctx.facts()?,
        topology,
        votes: &votes,
    };

    let phase = match check(candidate, election) {
        Ok(won) => Phase::Claiming(won),
        Err(phase) => phase,
    };

    let ruling = match phase {
        // Every member makes sure that it can acknowledge no more commits, and votes with what it has received.
        Phase::FencingPausedPrimary(fence) => fence_paused_primary(ctx, election, fence).by(Rule::FencePausedPrimary),
        Phase::FencingOldPrimary { name, member } => {
            let text = format!("no primary, but {name} may still be writable; fencing it remotely");
            let fence = fence_while_acknowledging(member, FENCE_TIMEOUT);
            wait(cause, text).mysql(fence).by(Rule::FenceBeforeVoting)
        }
        Phase::FencingLocalServer => {
            let text = "no primary; fencing this server before voting, because it may still commit";
            wait(cause, text).act(Action::Fence(cause)).by(Rule::StopIoThread)
        }
        Phase::StoppingIoThread => {
            let outcome = wait(Reason::Electing, "no primary; stopping the IO thread");
            outcome.mysql(MysqlAction::StopIo).by(Rule::StopIoThread)
        }
        Phase::Withdrawing((sequence, lock)) => {
            let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
            let outcome = wait(Reason::Electing, "withdrawing an outdated vote");
            outcome.write(Purpose::Withdraw, ops).by(Rule::Vote)
        }
        Phase::Voting(stopped) => vote(candidate, election, stopped).by(Rule::Vote),
        Phase::AwaitingLeader(leader) => await_leader(candidate, election, leader).by(Rule::AwaitLeader),

        // The first eligible voter leads. It needs votes that contain every acknowledged transaction.
        Phase::AwaitingQuorum(shortfall) => await_quorum(candidate, election, &shortfall).by(Rule::AwaitQuorum),
        Phase::AwaitingVoter(name) => {
            let text = format!("leading the election, waiting briefly for the vote of {name}");
            wait(Reason::Electing, text).by(Rule::AwaitQuorum)
        }
        Phase::BehindWatermark(missing) => {
            let text =
                format!("failover is blocked: no candidate has received the acknowledged transactions {missing}");
            wait(Reason::BehindWatermark, Message::new(text).with_hint(BLOCKED_HINT)).by(Rule::AwaitQuorum)
        }
        Phase::TooFarBehind(lag) => report_lag(ctx, lag).by(Rule::AwaitQuorum),

        // It catches up with those votes, unless another candidate can do that better, and claims the next epoch.
        Phase::SetBack(setback) => handle_setback(candidate, election, setback).by(Rule::Yield),
        Phase::ApplyingRelayLog => apply_relay_log(candidate).by(Rule::ApplyRelayLog),
        Phase::Fetching(applied, missing) => fetch(candidate, election, applied, &missing).by(Rule::Fetch),
        Phase::AwaitingHook => {
            let outcome = wait(Reason::Electing, "leading the election, waiting for hooks.pre_promote");
            outcome.with_stance(Stance::AwaitsHook).by(Rule::AwaitHook)
        }
        Phase::Vetoed(why) => handle_veto(candidate, election, why).by(Rule::AwaitHook),
        Phase::Claiming(won) => claim::as_leader(ctx, election, won).by(Rule::Claim),
    };
    Some(ruling)
}

/// Makes every check anew. Returns the evidence for a claim, or the phase of the first check that does not pass.
fn check<'a>(candidate: Candidate<'a>, election: &mut Election) -> Result<Won<'a>, Phase<'a>> {
    let pause = phase::pause_checked(candidate, election)?;
    if let Some(fencing) = phase::unfenced_primary(candidate, election) {
        return Err(fencing);
    }

    let stopped = phase::io_stopped(candidate, election)?;
    let voted = phase::voted(candidate, stopped)?;
    let leads = phase::leads(candidate, voted)?;
    let mandate = phase::mandate(candidate, election, leads)?;
    if let Some(setback) = yielding::setback(candidate, election) {
        return Err(Phase::SetBack(setback));
    }

    Ok(Won {
        pause,
        mandate,
        _caught_up: phase::caught_up(candidate, election)?,
        _approved: phase::approved(candidate, election)?,
    })
}

/// Fences the holder of a paused lease, again and again until that proves it read-only.
fn fence_paused_primary(ctx: &Context<'_>, election: &Election, fence: Option<PendingFence<'_>>) -> Outcome {
    let old = election.from.as_deref().unwrap_or("the old primary");
    let blocked = |why: Message| {
        let problem =
            format!("promotion is blocked: {old} may be writable under a paused lease and cannot be fenced remotely");
        why.context(problem)
            .with_hint("bring that host back, or use 'promote --allow-data-loss' if it is certainly powered off")
    };

    let Some(PendingFence { member, asked }) = fence else {
        return wait(Reason::Paused, blocked("it is not a cluster member".into()));
    };

    let attempts = ctx.attempts(MysqlKind::FenceRemote);
    let text = match attempts.since(asked).failure() {
        Some(failure) => blocked(failure.why.clone()),
        None => format!("{old} may be writable under a paused lease; fencing it before the election").into(),
    };
    let outcome = wait(Reason::Paused, text);
    if !attempts.is_due(retry::REMOTE_FENCE) {
        return outcome;
    }

    outcome.mysql(fence_while_acknowledging(member, PAUSED_FENCE_TIMEOUT))
}

/// Returns the remote fence of an old primary whose commits the replicas still acknowledge.
fn fence_while_acknowledging(member: &Member, timeout: Duration) -> MysqlAction {
    let acknowledged = true;
    MysqlAction::fence_remote(member, timeout, acknowledged)
}

/// Casts our vote, after a delay that lets the best replica vote first.
fn vote(candidate: Candidate<'_>, election: &Election, _: IoStopped) -> Outcome {
    let Candidate { ctx, facts, votes, .. } = candidate;
    let rank = rank(ctx, facts);

    // The delay only orders the votes, so it ends once the higher-ranked members have voted.
    let all_ahead_voted = u32::try_from(votes.len()).is_ok_and(|voted| voted >= rank);
    if !all_ahead_voted && ctx.now < election.noticed + RANK_DELAY * rank {
        return wait(
            Reason::Electing,
            "waiting briefly for a higher-ranked replica to vote first",
        );
    }

    wait(Reason::Electing, "voting in the election").write(Purpose::Vote, vote_ops(candidate, election))
}

/// Returns this member's position among the likely voters. The best one has rank 0.
fn rank(ctx: &Context<'_>, facts: &ServerFacts) -> u32 {
    let no_ops = no_ops::known(ctx);
    let others: Vec<Ranking<'_>> = ctx
        .others()
        .filter(|agent| candidates::is_likely_voter(ctx, agent))
        .filter_map(|agent| Ranking::of(agent, &no_ops))
        .collect();

    // Compare published sets. Using a fresher local one would make every agent rank itself first.
    let published = ctx.server_of(ctx.me());
    let received = published.map_or_else(|| facts.received(), ServerRecord::received);
    let backlog = published.map(|server| Backlog::of(server, &server.retrieved));
    let ours = Ranking {
        name: ctx.me(),
        priority: ctx.view.config.priority,
        received: received.subtract(&no_ops),
        backlog: backlog.unwrap_or_default(),
    };

    quorum::rank(&ours, &others)
}

/// Creates our lock, conditional on the records that the decision was based on. Otherwise a delayed vote could arrive
/// after the primary has renewed its lease and re-enabled writes. That does not rewrite `topology`, so the vote would
/// count although this member has resumed acknowledging (`docs/internals/hazards.md#3-stale-votes`).
fn vote_ops(candidate: Candidate<'_>, election: &Election) -> Vec<Op> {
    let Candidate {
        ctx,
        local,
        facts,
        topology,
        ..
    } = candidate;

    let vote = Vote {
        name: ctx.me().to_owned(),
        received: no_ops::offered(&ctx.view.server, facts, &topology::acknowledged(&topology.record, ctx)),
        priority: candidate.priority(),
        topology_version: topology.version,
        incarnation: facts.data_incarnation(),
        io_thread_stopped: true,
        io_thread_stopped_ms: milliseconds(failsafe::io_stopped_for(ctx, &local.receiver)),
        yielded: election.requeued.is_some(),
    };

    let mut ops = vec![Op::Check(Path::Topology, topology.version)];
    if let Some(lease) = ctx.lease_node() {
        ops.push(Op::Check(Path::Lease, lease.version));
    }
    ops.push(Op::Create(Path::NewLock, Record::Vote(vote)));
    ops
}

/// Waits while another candidate leads, and applies the relay log so that the leader can fetch from our binlog.
///
/// The applier may be stopped after a restart or by an operator. The leader would then wait forever for transactions
/// that are only in our relay log. Applying receives nothing new, so the vote stays valid.
fn await_leader(candidate: Candidate<'_>, election: &Election, leader: Option<&Vote>) -> Outcome {
    let outcome = if let Some(leader) = leader {
        wait(
            Reason::AnotherLeads,
            format!("{} is the first candidate in the election", leader.name),
        )
    } else if let Some(why) = ranking::deprioritized(candidate.ctx, &candidate.local.eligibility) {
        let text = why.context("no eligible candidate; this server cannot be promoted");
        wait(Reason::NotTrusted, text)
    } else {
        wait(Reason::NeverPromoted, "no eligible candidate (failover.priority 0)")
    };

    outcome.maybe_mysql(unblock_applier(candidate, election, leader))
}

/// Returns the action that a waiting voter needs to apply its relay log, if any.
fn unblock_applier(candidate: Candidate<'_>, election: &Election, leader: Option<&Vote>) -> Option<MysqlAction> {
    let Candidate { ctx, facts, votes, .. } = candidate;
    if !candidate.has_unapplied() {
        return None;
    }

    if let Some(channel) = &facts.channel {
        // An operator's delay, `UNTIL` or backup is overridden only for transactions that no other voter has.
        let leader_needs_us =
            leader.is_some() && ctx.now >= election.noticed + KEEP_DELAY_FOR && candidate.has_unique_unapplied();
        if leader_needs_us && !channel.delay.is_zero() {
            return Some(MysqlAction::LiftDelay);
        }
        if !leader_needs_us && (channel.until || channel.backup.is_some()) {
            return None;
        }

        let may_start = channel.sql_error.is_empty() || candidate.should_restart_applier(channel, None);
        if !channel.sql_running && may_start {
            return Some(MysqlAction::StartApplier);
        }
    }

    if !candidate.applier_is_stalled() {
        return None;
    }

    // `StartApplier` kills blocking sessions, such as a backup. Do that only if it can lead to a promotion.
    let is_forced = policy::manual_promotion(ctx).is_some_and(|request| request.record.force);
    let can_promote = is_forced || quorum::check_current(ctx, votes).is_ok();
    can_promote.then_some(MysqlAction::StartApplier)
}

/// Reports the missing votes. The hints are left out while a member is about to vote. Every member votes anew after a
/// change of `topology`.
fn await_quorum(candidate: Candidate<'_>, election: &Election, shortfall: &Shortfall) -> Outcome {
    let Candidate { ctx, topology, .. } = candidate;
    let votes_due_at = election.noticed.max(topology.first_seen) + VOTE_OVERDUE;
    let has_pending_voter = ctx
        .others()
        .filter(|agent| candidates::takes_part(ctx, agent) && candidates::can_vote(ctx, agent))
        .any(|agent| !candidate.has_vote_of(&agent.name));

    let why = if has_pending_voter && ctx.now < votes_due_at {
        Message::new(shortfall.problem())
    } else {
        shortfall.message().with_hint(BLOCKED_HINT)
    };
    wait(Reason::NoQuorum, why.context("leading the election, waiting for votes"))
}

/// Reports that this server's lag, which is unknown if `None`, prevents its promotion.
fn report_lag(ctx: &Context<'_>, lag: Option<Duration>) -> Outcome {
    let lag = match lag {
        Some(lag) => format!("of {:.0} s exceeds", lag.as_secs_f64()),
        None => "is unknown and may exceed".to_owned(),
    };
    let limit = ctx.view.config.max_lag.as_secs_f64();
    let text = format!("this server cannot be promoted: replication lag {lag} failover.max_lag ({limit:.0} s)");
    wait(Reason::TooFarBehind, text)
}

/// Yields to another candidate, restarts the applier, or reports that neither is possible.
fn handle_setback(candidate: Candidate<'_>, election: &mut Election, setback: Setback<'_>) -> Outcome {
    match setback {
        Setback::Outranked(reason, why) => requeue(candidate, election, reason, why),
        Setback::TurnOver(reason, why) => end_turn(candidate, election, reason, why),
        Setback::ApplierStopped(error) => wait(Reason::CatchingUp, format!("restarting the stopped applier: {error}"))
            .mysql(MysqlAction::StartApplier),
        Setback::Stuck(error) => wait(
            Reason::ApplierBroken,
            format!("the applier has stopped: {error}; no other candidate can take over"),
        ),
    }
}

/// Moves our vote to the back of the queue, and records that for [`yielding::can_yield`].
fn end_turn(candidate: Candidate<'_>, election: &mut Election, reason: Reason, why: Message) -> Outcome {
    let at = candidate.ctx.now;
    let rivals = candidate.rivals().count();
    election.requeued = candidate.own_lock().map(|lock| Requeue { lock, at, rivals });
    requeue(candidate, election, reason, why)
}

/// Moves our vote to the back of the queue atomically. In `async` mode, a gap would let the next leader claim without
/// the transactions that only we have.
fn requeue(candidate: Candidate<'_>, election: &mut Election, reason: Reason, why: Message) -> Outcome {
    let mut ops = vote_ops(candidate, election);
    for (sequence, lock) in candidate.ctx.own_locks() {
        ops.push(Op::Delete(Path::Lock(sequence), lock.version));
    }

    election.lead = None;
    wait(reason, why.context("yielding to the next candidate")).write(Purpose::Withdraw, ops)
}

/// Makes the election leader apply its relay log, with relaxed log flushing if that is allowed and worthwhile.
fn apply_relay_log(candidate: Candidate<'_>) -> Outcome {
    let Candidate { ctx, facts, votes, .. } = candidate;
    let received = facts.received();
    let backlog = candidate.backlog(&received);
    let relax_flushing = flushing::relax(ctx, backlog, votes);

    let left = plural(backlog.transactions, "transaction");
    let text = match &relax_flushing {
        Ok(_) => format!("applying the relay log ({left} left)"),
        Err(why) => format!("applying the relay log ({left} left) with strict flushing, because {why}"),
    };

    let is_delayed = facts.channel.as_ref().is_some_and(|channel| !channel.delay.is_zero());
    let applier_is_stopped = facts.channel.as_ref().is_some_and(|channel| !channel.sql_running);
    let action = if is_delayed {
        // An operator chose this replica despite its delay.
        MysqlAction::LiftDelay
    } else if applier_is_stopped || candidate.applier_is_stalled() {
        MysqlAction::StartApplier
    } else if let Ok(Some(relax)) = relax_flushing {
        relax
    } else {
        MysqlAction::WaitApplied {
            set: received,
            limit: WAIT_SLICE,
        }
    };
    wait(Reason::CatchingUp, text).mysql(action)
}

/// Fetches the transactions that other voters have and the leader lacks. Changing the source can discard relay logs,
/// so they must have been applied.
fn fetch(candidate: Candidate<'_>, election: &mut Election, _: RelayLogApplied, missing: &GtidSet) -> Outcome {
    let ctx = candidate.ctx;
    let count = plural(missing.count(), "transaction");

    // Transactions fetched during a pending claim would be outside the floor and later look errant. After `op_timeout`,
    // either the claim's result is known or the snapshot is incomplete.
    if let Some(claim) = &election.claim
        && ctx.now < claim.at + ctx.view.config.op_timeout
    {
        let text = format!("waiting for the result of a pending claim before fetching {count}");
        return wait(Reason::Fetching, text);
    }

    let Some((vote, address)) = candidate.source() else {
        let text = format!("failover is blocked: no other voter can supply the missing transactions {missing}");
        return wait(Reason::Fetching, text);
    };
    election.fetching = Some(ctx.now);

    let text = match candidate.applier_error_of(&vote.name) {
        // Only applied transactions can be fetched, so an operator must fix that applier.
        Some(error) => format!("waiting for {count} that only {} has: {error}", vote.name),
        None => format!("fetching {count} from {}", vote.name),
    };

    let fetch = MysqlAction::Fetch {
        from: address.to_owned(),
        set: vote.received.clone(),
        limit: FETCH_SLICE,
    };
    wait(Reason::Fetching, text).mysql(fetch)
}

/// Yields once after `hooks.pre_promote` has refused. If all candidates refuse, the hooks are retried.
fn handle_veto(candidate: Candidate<'_>, election: &mut Election, why: &Message) -> Outcome {
    let why = why.clone().context("hooks.pre_promote refused the promotion");
    if yielding::can_yield(candidate, election) {
        return end_turn(candidate, election, Reason::HookFailed, why);
    }

    let seconds = retry::ELECTION_TURN.delay.as_secs();
    wait(
        Reason::HookFailed,
        why.context(format!("no other candidate can take over, retrying every {seconds} s")),
    )
}
