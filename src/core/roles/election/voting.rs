//! A member's part in the election: stop the IO thread, vote, and wait for the leader
//! (`docs/internals/protocol.md#election`). Each rule leaves a state from which any other agent can continue.

use std::time::Duration;

use super::state::{self, Candidate, Election, wait};
use super::{applier, vacancy};
use crate::core::context::Context;
use crate::core::decision::{Checked, Outcome};
use crate::core::durability::history;
use crate::core::eligibility::{candidates, no_ops, non_sync, policy, problems};
use crate::core::fencing::failsafe;
use crate::core::local_state::LocalState;
use crate::core::message::describe_errant;
use crate::core::quorum::{self, Lock, Ranking};
use crate::core::records::topology;
use crate::core::recovery::restart;
use crate::model::action::{Action, MysqlAction, Op, Path, Purpose, Record};
use crate::model::backlog::Backlog;
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{ServerRecord, Vote};
use crate::model::results::Enabling;
use crate::model::server::Health;
use crate::model::snapshot::{Session, Versioned};
use crate::model::time::milliseconds;

/// Voting delay per position in the ranking.
const RANK_DELAY: Duration = Duration::from_millis(25);

/// How long a replica keeps its delay or `UNTIL`, in case another voter has the same transactions.
const KEEP_DELAY_FOR: Duration = Duration::from_secs(2);

/// Evidence that the local server neither commits nor acknowledges, so that its received set is valid as a vote.
pub(super) struct IoStopped(());

/// Evidence that this member has exactly one vote, and that it is up to date.
pub(super) struct Voted(());

/// Evidence that this member's vote is the first eligible one.
pub(super) struct Leads(());

/// Returns the priority for this agent's vote, or 0 if it must not lead now.
fn priority(ctx: &Context<'_>, local: &LocalState) -> u32 {
    let configured = ctx.view.config.priority;
    match policy::manual_promotion(ctx) {
        Some(request) if request.record.to == ctx.me() => configured.max(1),
        Some(_) => 0,
        None if policy::promotion_blocker(ctx, &local.epochs).is_some()
            || candidates::deprioritized(ctx, &local.eligibility).is_some() =>
        {
            0
        }
        None => configured,
    }
}

/// Keeps this server out of the election if it is not a member, is non-sync, unhealthy, diverged or untrusted.
pub(super) fn abstain(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (reason, text) = if ctx.member().is_none() {
        (Reason::NotMember, "not voting: this server is not a cluster member".to_owned())
    } else if non_sync::is_local(ctx) && !non_sync::vote_is_wanted(ctx, ctx.me()) {
        (Reason::NeverPromoted, format!("not voting: this server {}", non_sync::cause(&ctx.view.snapshot, ctx.me())))
    } else if ctx.exited() {
        (Reason::Unhealthy, format!("not voting: {}", restart::describe_exit(ctx)))
    } else if !ctx.healthy() {
        (Reason::Unhealthy, format!("not voting: the local MySQL server is unavailable: {}", why_unhealthy(ctx)))
    } else if let Some(target) = history::forced_target(ctx) {
        (Reason::NotTrusted, (target != ctx.me()).then(|| format!("not voting: {target} has another GTID history"))?)
    } else if let Some(extra) = errant_transactions(ctx) {
        (Reason::Diverged, format!("not voting: {}", describe_errant(&extra)))
    } else if let Some(why) = problems::cannot_vote(ctx, &local.eligibility) {
        (Reason::NotTrusted, format!("not voting: {why}"))
    } else {
        return None;
    };
    Some(vacancy::with_vote_withdrawn(ctx, wait(reason, text)))
}

fn why_unhealthy<'a>(ctx: &Context<'a>) -> &'a str {
    match &ctx.view.server.health {
        Health::Failed { why, .. } | Health::Unreachable { why } | Health::Slow { why } => why,
        Health::Unknown | Health::Healthy | Health::Blocked { .. } => "no response yet",
    }
}

/// Returns the errant GTIDs that disqualify this server from the election.
///
/// There may be no comparison with a primary, if the agent restarted or the server returned too late. The leader still
/// must not fetch an earlier primary's unacknowledged commits. So everything is errant except the floor, the watermark,
/// no-ops, GTIDs with the last writer's UUID, announced heartbeat copies, and what the last writer's other replicas
/// also have. The last two cover copies that reached replicas before any watermark. A vote has passed this check, and
/// still vouches for its GTIDs once the voter has changed its source to fetch.
fn errant_transactions(ctx: &Context<'_>) -> Option<GtidSet> {
    let compared = ctx.disqualifying_errant(&ctx.view.server.errant);
    if !compared.is_empty() {
        return Some(compared);
    }
    let (topology, version) = ctx.topology().map(|topology| (&topology.record, topology.version))?;
    let floor = &topology.durability.floor;
    let writer = topology.members.get(ctx.last_writer()?)?;
    // Without a floor, the history from before adoption is unknown.
    if floor.is_empty() {
        return None;
    }
    let known = topology::acknowledged(topology, ctx).union(&no_ops::known(ctx));
    let extra = ctx.facts()?.received().subtract(&known).of_others(&writer.server_uuid);
    let servers = ctx.view.snapshot.agents.values().filter_map(|agent| agent.record.server.as_ref());
    let extra = servers.fold(extra, |extra, server| extra.subtract(&server.given));
    let replicas = ctx.others().filter(|agent| topology::replicates_from(agent, &writer.server_uuid));
    let extra = replicas
        .filter_map(|agent| agent.server.as_ref())
        .fold(extra, |extra, server| extra.subtract(&server.received()));
    let votes = ctx.view.snapshot.locks.values().map(|lock| &lock.record);
    let votes = votes.filter(|vote| vote.topology_version == version && vote.name != ctx.me());
    let extra = votes.fold(extra, |extra, vote| extra.subtract(&vote.received));
    (!extra.is_empty()).then_some(extra)
}

/// Stops receiving and acknowledging. Only then is the received set valid as a vote
/// (`docs/internals/hazards.md#4-ack-after-vote`).
pub(super) fn stop_io_thread(candidate: Candidate<'_>, election: &Election, cause: Reason) -> Checked<IoStopped> {
    let Candidate { ctx, local, facts, .. } = candidate;
    // A writable server must not vote, because its later commits would be in no vote. That can happen if `master` was
    // deleted externally. If this incarnation was writable, commits may finish until our fence completes.
    if !facts.super_read_only || local.may_still_commit(ctx) {
        let text = "no primary; fencing this server before voting, because it may still commit";
        return Err(wait(cause, text).act(Action::Fence(cause)));
    }
    let channel = facts.channel.as_ref();
    let stopped = channel.is_none_or(|channel| channel.io == IoThread::No);
    // The probe result must be recent. The IO thread may have started since a probe from before the election. A probe
    // from before the fence completed lacks the commits that the fence waited for, but the last writer's vote must
    // include them (`docs/internals/hazards.md#13-last-writer-lockout`). A pending action that enables semi-sync starts
    // the IO thread last, so a stopped thread proves nothing until that action returns
    // (`docs/internals/hazards.md#4-ack-after-vote`).
    let settled = ctx.actions().enabling == Enabling::No;
    let fetching = state::is_fetching(candidate, election);
    if (stopped || fetching) && settled && ctx.facts_at() >= Some(election.noticed) && ctx.read_since_fence() {
        return Ok(IoStopped(()));
    }
    Err(wait(Reason::Electing, "no primary; stopping the IO thread").mysql(MysqlAction::StopIo))
}

/// Casts one vote under the current `topology` version, and withdraws outdated ones.
pub(super) fn vote(candidate: Candidate<'_>, election: &Election, _: IoStopped) -> Checked<Voted> {
    let Candidate { ctx, local, facts, topology, votes } = candidate;
    let is_valid = |lock: &Versioned<Vote>| {
        let vote = &lock.record;
        // The vote must reflect our current eligibility and incarnation. A new incarnation may have less data
        // (`docs/internals/hazards.md#7-relay-log-loss`).
        let current = vote.topology_version == topology.version && vote.priority == priority(ctx, local);
        let same_incarnation = facts.data_incarnation() == vote.incarnation;
        // A no-op that the vote omits may have entered the watermark since.
        let own = facts.executed.of_server(&facts.server_uuid);
        let complete = vote.received.contains(&own.intersection(&topology::acknowledged(&topology.record, ctx)));
        current && same_incarnation && complete && is_ours(ctx, lock)
    };
    let own_locks: Vec<Lock<'_>> = ctx.own_locks().collect();
    match own_locks[..] {
        [(_, lock)] if is_valid(lock) => Ok(Voted(())),
        [(sequence, lock), ..] => {
            let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
            Err(wait(Reason::Electing, "withdrawing an outdated vote").write(Purpose::Withdraw, ops))
        }
        [] => {
            let rank = rank(ctx, facts);
            // The delay only orders the votes, so it ends once the higher-ranked members have voted.
            let all_ahead_voted = u32::try_from(votes.len()).is_ok_and(|voted| voted >= rank);
            if !all_ahead_voted && ctx.now < election.noticed + RANK_DELAY * rank {
                return Err(wait(Reason::Electing, "waiting briefly for a higher-ranked replica to vote first"));
            }
            let ops = vote_ops(candidate, election);
            Err(wait(Reason::Electing, "voting in the election").write(Purpose::Vote, ops))
        }
    }
}

/// Returns true if our current session owns the lock. A previous session's lock will disappear.
fn is_ours(ctx: &Context<'_>, lock: &Versioned<Vote>) -> bool {
    matches!(ctx.view.snapshot.session, Session::Connected { id, .. } if id == lock.owner)
}

fn rank(ctx: &Context<'_>, facts: &ServerFacts) -> u32 {
    let no_ops = no_ops::known(ctx);
    let others: Vec<Ranking<'_>> = ctx
        .others()
        .filter(|agent| candidates::is_likely_voter(ctx, agent))
        .filter_map(|agent| Ranking::of(agent, &no_ops))
        .collect();
    let published = ctx.server_of(ctx.me());
    // Compare published sets. Using a fresher local one would make every agent rank itself first.
    let received = published.map_or_else(|| facts.received(), ServerRecord::received).subtract(&no_ops);
    let backlog = published.map(|server| Backlog::of(server, &server.retrieved)).unwrap_or_default();
    quorum::rank(&Ranking { name: ctx.me(), priority: ctx.view.config.priority, received, backlog }, &others)
}

/// Creates our lock, conditional on the records that the decision was based on. Otherwise a delayed vote could arrive
/// after the primary has renewed its lease and re-enabled writes. That does not rewrite `topology`, so the vote would
/// count although this member has resumed acknowledging (`docs/internals/hazards.md#3-stale-votes`).
pub(super) fn vote_ops(candidate: Candidate<'_>, election: &Election) -> Vec<Op> {
    let Candidate { ctx, local, facts, topology, .. } = candidate;
    let vote = Vote {
        name: ctx.me().to_owned(),
        received: no_ops::offered(&ctx.view.server, facts, &topology::acknowledged(&topology.record, ctx)),
        priority: priority(ctx, local),
        topology_version: topology.version,
        incarnation: facts.data_incarnation(),
        io_thread_stopped: true,
        io_thread_stopped_ms: milliseconds(failsafe::io_stopped_for(ctx, &local.receiver)),
        yielded: election.requeued.is_some(),
    };
    let mut ops = vec![Op::Check(Path::Topology, topology.version)];
    ops.extend(ctx.lease_node().map(|lease| Op::Check(Path::Lease, lease.version)));
    ops.push(Op::Create(Path::NewLock, Record::Vote(vote)));
    ops
}

/// Waits while another candidate leads, and applies the relay log so that the leader can fetch from our binlog.
///
/// The applier may be stopped after a restart or by an operator. The leader would then wait forever for transactions
/// that are only in our relay log. Applying receives nothing new, so the vote stays valid.
pub(super) fn await_leader(candidate: Candidate<'_>, election: &Election, _: Voted) -> Checked<Leads> {
    let Candidate { ctx, local, votes, .. } = candidate;
    let leader = quorum::leader(votes);
    let text = match leader {
        Some((_, lock)) if lock.record.name == ctx.me() => return Ok(Leads(())),
        Some((_, lock)) => format!("{} leads the election", lock.record.name),
        None => match candidates::deprioritized(ctx, &local.eligibility) {
            Some(why) => format!("no eligible candidate; this server cannot be promoted: {why}"),
            None => "no eligible candidate (failover.priority 0)".to_owned(),
        },
    };
    // Kill blocking sessions, such as a backup, only if that can lead to a promotion.
    let may_kill_blockers = || {
        let forced = policy::manual_promotion(ctx).is_some_and(|request| request.record.force);
        forced || quorum::check_current(ctx, votes).is_ok()
    };
    // An operator's delay, `UNTIL` or backup is overridden only for transactions that no other voter has.
    let is_needed = || {
        leader.is_some() && ctx.now >= election.noticed + KEEP_DELAY_FOR && applier::has_unique_unapplied(ctx, votes)
    };
    let reason = match leader {
        Some(_) => Reason::AnotherLeads,
        None if candidates::deprioritized(ctx, &local.eligibility).is_some() => Reason::NotTrusted,
        None => Reason::NeverPromoted,
    };
    let outcome = wait(reason, text);
    Err(if ctx.channel().is_some_and(|channel| !channel.delay.is_zero()) && is_needed() {
        outcome.mysql(MysqlAction::LiftDelay)
    } else if ctx.channel().is_some_and(|channel| channel.until || channel.backup.is_some()) && !is_needed() {
        outcome
    } else if applier::should_start(ctx)
        || (applier::has_unapplied(ctx) && applier::is_stalled(ctx, local) && may_kill_blockers())
    {
        outcome.mysql(MysqlAction::StartApplier)
    } else {
        outcome
    })
}
