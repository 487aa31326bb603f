//! Detects that there is no primary, and decides whether an election may start and this member may take part.

use std::time::Duration;

use super::state::wait;
use super::takeover;
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::history;
use crate::eligibility::{candidates, no_ops, non_sync, policy, problems};
use crate::fencing::failsafe::{self, Growth, Receiver};
use crate::local_state::LocalState;
use crate::message::{describe_errant, incident};
use crate::model::action::{MysqlKind, Op, Path, Purpose, Record};
use crate::model::duration::lasting;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, Role, Stance};
use crate::model::server::Health;
use crate::model::time::Moment;
use crate::model::timers::election::{
    CALLS_UNDER_FAILSAFE, CALLS_WITH_MASTER, CALLS_WITHOUT_MASTER, WRITING_FOR_HEARTBEATS,
};
use crate::model::timers::failsafe::WINDOWS_WITHOUT_LEASE;
use crate::model::voting::VotingRules;
use crate::quorum;
use crate::readiness;
use crate::records::ownership::master_of;
use crate::records::topology;
use crate::recovery::restart;

/// Returns why there is no primary, or `None` if there is one.
pub(crate) fn cause(ctx: &Context<'_>, receiver: &Receiver) -> Option<Reason> {
    let topology = &ctx.topology()?.record;
    if ctx.connected().is_none() || ctx.own_master().is_some() {
        return None;
    }

    // A ZooKeeper election resets session timeouts, so `master` can outlive the lease. The claim checks the lease
    // version, so a late renewal makes it fail.
    if ctx.view.snapshot.master.present().is_some() {
        let is_stale = ctx.now >= ctx.lease_over_at() && had_time_to_renew(ctx, receiver, CALLS_WITH_MASTER);
        if !is_stale {
            return None;
        }
    }

    let is_released = topology.primary.is_none() && ctx.lease_node().is_none_or(|lease| lease.record.released);
    let cause = match topology.reason {
        // `standby follow` has ended the last epoch.
        Reason::Standby if topology.primary.is_none() => Reason::Standby,
        _ if !is_released => Reason::AgentLost,
        // The role was released for a manual promotion, which may have been abandoned. A winner that inherited this
        // reason would appear manually read-only and never enable writes.
        Reason::ManualReadOnly => Reason::ManualPromotion,
        reason => reason,
    };
    Some(cause)
}

/// Returns whether the primary has had a grace period since ZooKeeper and its own host were both reachable again, or
/// needs none because its host has failed. `calls` is passed to [`grace_period`].
fn had_time_to_renew(ctx: &Context<'_>, receiver: &Receiver, calls: u32) -> bool {
    let Some((connected_at, _)) = ctx.connected() else {
        return false;
    };
    if slow_primary_grace(ctx, &receiver.growth).is_some() {
        return false;
    }

    let reachable_since = match receiver.primary_returned {
        Some(returned_at) => returned_at.max(connected_at),
        None => connected_at,
    };
    if ctx.now >= reachable_since + grace_period(ctx, &receiver.growth, calls) {
        return true;
    }

    // Silence alone may have come from our own network, so a check of the primary's host must have failed too. Without
    // the failsafe, there are no such checks.
    let check_has_failed = ctx.attempts(MysqlKind::Reach).since(connected_at).failure().is_some();
    if lease_has_failsafe(ctx) && !check_has_failed {
        return false;
    }

    fell_silent_early(ctx, &receiver.growth)
}

/// Returns until when a primary with slow commits is left alone, if it keeps writing. The same lost packets probably
/// delay its renewals, and would make a failover take longer than the wait for one.
fn slow_primary_grace(ctx: &Context<'_>, growth: &Growth) -> Option<Moment> {
    // Without a published primary, the election has begun, and new transactions may come from a fetch.
    ctx.topology()?.record.primary.as_ref()?;
    let lease = &ctx.lease_node()?.record;
    let end = ctx.lease_over_at() + failsafe::long_window(lease)? * WINDOWS_WITHOUT_LEASE;

    let is_writing = ctx.now.since(growth.grew()?) <= Duration::from_millis(lease.ttl_ms);
    (is_writing && ctx.now < end && policy::manual_promotion(ctx).is_none()).then_some(end)
}

fn lease_has_failsafe(ctx: &Context<'_>) -> bool {
    ctx.lease_node()
        .is_some_and(|lease| lease.record.failsafe_window_ms > 0)
}

/// Returns true if the lease has expired and the primary's writes stopped arriving in its first half.
///
/// The primary's host or network has then failed, perhaps with the ZooKeeper leader, and a grace period is pointless. A
/// primary that only lost ZooKeeper would have written until near the lease's end. False if we never saw it write.
fn fell_silent_early(ctx: &Context<'_>, growth: &Growth) -> bool {
    let Some(lease) = ctx.lease_node() else { return false };
    let Some(last_received) = growth.grew() else {
        return false;
    };

    let usable_ttl = Duration::from_millis(lease.record.ttl_ms).saturating_sub(ctx.view.config.fencing_budget);
    let halfway = lease.first_seen + usable_ttl / 2;
    ctx.now >= ctx.lease_over_at() && last_received <= halfway
}

/// Returns the grace period that the primary gets after we reconnect, before an election starts. It is one
/// renewal interval plus `calls` ZooKeeper call timeouts.
///
/// Under the failsafe it may still be writable, and stopping IO threads would block its commits. It then gets two call
/// timeouts, or a full lease TTL while its writes keep arriving.
fn grace_period(ctx: &Context<'_>, growth: &Growth, calls: u32) -> Duration {
    let intervals = ctx.primary_intervals();
    let call_timeout = ctx.view.config.op_timeout;
    if !lease_has_failsafe(ctx) {
        return intervals.renew() + call_timeout * calls;
    }

    let grace = intervals.renew() + call_timeout * CALLS_UNDER_FAILSAFE;
    let max_silence = intervals.heartbeat() * WRITING_FOR_HEARTBEATS;
    let is_writing = growth.grew().is_some_and(|at| ctx.now.since(at) <= max_silence);
    if is_writing && let Some((_, session_timeout)) = ctx.connected() {
        return grace.max(session_timeout);
    }
    grace
}

/// After we reconnect, gives the primary time to recreate `master` before an election starts.
pub(crate) fn await_renewal(ctx: &Context<'_>, receiver: &Receiver) -> Option<Outcome> {
    if ctx.connected().is_none() || ctx.last_writer() == Some(ctx.me()) {
        return None;
    }

    let is_released = ctx.lease_node().is_some_and(|lease| lease.record.released);
    if is_released || takeover::is_deposed(ctx) || had_time_to_renew(ctx, receiver, CALLS_WITHOUT_MASTER) {
        return None;
    }

    if let Some(end) = slow_primary_grace(ctx, &receiver.growth) {
        let left = lasting(end.until(ctx.now));
        let text = format!("the primary's commits are slow, but still arrive; waiting for its lease {left}");
        return Some(wait(Reason::Settling, text));
    }

    let text = "ZooKeeper or the primary has just become reachable; giving the primary time to renew its lease";
    Some(wait(Reason::Settling, text))
}

/// Keeps replicating from a primary that may be writing under the failsafe, until a quorum is ready to vote and one
/// member may be promoted (`docs/internals/hazards.md#44-fence-without-a-quorum`).
///
/// A member's pre-vote is this rule's name in its agent record. The outcome is not urgent, so it is published at once.
pub(crate) fn await_pre_votes(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    // Without a published primary, the election has begun already.
    let primary = ctx.topology()?.record.primary.as_ref()?;
    let lease = &ctx.lease_node()?.record;
    let durability = ctx.counted_by()?;

    let may_use_failsafe = !lease.released && lease.failsafe_window_ms > 0 && !durability.degraded;
    let is_forced = policy::manual_promotion(ctx).is_some_and(|request| request.record.force);
    if primary == ctx.me() || !may_use_failsafe || is_forced {
        return None;
    }

    let window = Duration::from_millis(lease.failsafe_window_ms);
    let last_received = local.receiver.growth.grew();
    let is_writing = last_received.is_some_and(|at| ctx.now.since(at) <= window);

    // Silence on a server that cannot vote says little about the primary, so that member leaves it to the voters.
    let voters = possible_voters(ctx, &durability);
    let is_voter = voters.iter().any(|agent| agent.name == ctx.me());
    let leaves_it_to_others = !is_voter && !voters.is_empty();
    if !is_writing && !leaves_it_to_others {
        return None;
    }

    // A record alone proves nothing. It outlasts its agent's connection by a session timeout.
    let ready = voters
        .iter()
        .filter(|agent| agent.name == ctx.me() || agent.stance == Some(Stance::ReadyToVote))
        .count();
    let needed = durability.votes_needed();

    // Only a member that could win begins the election. The others join it once `topology` has no primary.
    let waiting = format!("{primary} has no lease but may be writing (failover.failsafe); not replacing it until");
    let why = if ready < needed {
        Message::new(format!(
            "{waiting} enough members are ready to vote ({ready} of {needed})"
        ))
    } else if policy::manual_promotion(ctx).is_none() && !may_be_elected(ctx, local, primary) {
        let hint = format!("check the agent of {primary} and its connection to ZooKeeper, or run 'promote NAME'");
        Message::new(format!("{waiting} a member that can be promoted begins an election")).with_hint(hint)
    } else {
        return None;
    };
    Some(Outcome::wait(Role::Replica, Reason::Settling, why).with_stance(Stance::ReadyToVote))
}

/// Returns whether an automatic election may promote this server in place of `primary`.
///
/// Only a definite obstacle counts, because a wrong "no" would prevent the failover for good. The check before a fast
/// takeover is stricter: after a wrong "no" there, the failover still happens when the lease expires.
fn may_be_elected(ctx: &Context<'_>, local: &LocalState, primary: &str) -> bool {
    let Some(topology) = ctx.topology() else { return false };
    let eligible = readiness::candidates(ctx, &topology.record, primary);
    let is_eligible = eligible.iter().any(|agent| agent.name == ctx.me());

    is_eligible && policy::promotion_blocker(ctx, &local.epochs).is_none()
}

/// Returns the registered agents that could cast a vote that counts towards the quorum.
fn possible_voters<'a>(ctx: &Context<'a>, durability: &Durability) -> Vec<&'a AgentRecord> {
    let mut voters = Vec::new();
    for name in &durability.sync {
        if let Some(agent) = ctx.agent(name)
            && let Some(server) = &agent.server
            && candidates::can_vote(ctx, agent)
            && durability.retains_acked_writes(name, &server.incarnation)
        {
            voters.push(agent);
        }
    }
    voters
}

/// The first agent that notices the loss of the primary clears `topology.primary`
/// (`docs/internals/protocol.md#guarantees`).
///
/// The transaction also creates and deletes `master`, so that the ZooKeeper leader confirms its absence. An
/// inconsistent ensemble member can lack a live primary's node yet have the current `topology` (ZOOKEEPER-4712,
/// observed). If the write is refused, we switch to another member.
pub(super) fn clear_primary(ctx: &Context<'_>, cause: Reason) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let lost = topology.record.primary.clone()?;
    let next = topology::without_primary(&topology.record, ctx, cause);
    let detail = format!("lost the primary of epoch {}", topology.record.epoch);

    let mut ops = Vec::new();
    if ctx.view.snapshot.master.present().is_none() {
        ops.extend(check_no_master(ctx, topology.record.epoch));
    }
    if let Some(lease) = ctx.lease_node() {
        ops.push(Op::Check(Path::Lease, lease.version));
    }
    ops.push(Op::set_topology(next, topology.version));
    ops.push(incident(ctx, cause, &lost, detail));

    let text = format!("lost the primary {lost}; publishing that there is no primary");
    Some(wait(cause, text).write(Purpose::Members, ops))
}

/// Returns operations that fail if `master` exists. They do not need a reachable MySQL server.
fn check_no_master(ctx: &Context<'_>, epoch: u64) -> Vec<Op> {
    let server_uuid = ctx.facts().map(|facts| facts.server_uuid.clone()).unwrap_or_default();
    let placeholder = master_of(&ctx.view.config, epoch, server_uuid);
    vec![
        Op::Create(Path::Master, Record::Master(placeholder)),
        Op::Delete(Path::Master, 0),
    ]
}

/// Prevents an election while a paused lease may be in use, unless an operator requested a promotion.
pub(crate) fn paused(ctx: &Context<'_>) -> Option<Outcome> {
    if !policy::paused_lease(ctx) || policy::manual_promotion(ctx).is_some() {
        return None;
    }

    let role = if ctx.may_write() { Role::Primary } else { Role::Replica };
    let outcome = Outcome::wait(role, Reason::Paused, policy::paused(ctx)?);
    Some(with_vote_withdrawn(ctx, outcome))
}

/// Stays out of the election if the mode, cooldown, a pause or a fence bars us from leading and no other member leads.
pub(crate) fn await_permission(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (votes, _) = quorum::current_votes(ctx)?;
    let another_leads = quorum::leader(&votes).is_some_and(|(_, lock)| lock.record.name != ctx.me());
    if another_leads {
        return None;
    }

    let outcome = match policy::manual_promotion(ctx) {
        Some(request) => await_fence_by_target(ctx, &votes, &request.record.to)?,
        None => {
            let (reason, why) = policy::promotion_blocker(ctx, &local.epochs)?;
            Outcome::wait(Role::Replica, reason, why)
        }
    };
    Some(with_vote_withdrawn(ctx, outcome))
}

/// Waits while `to`, the target of a manual promotion, fences the holder of a paused lease. The target votes when it is
/// done. Stopping our IO thread earlier would block the old primary's commits, and with them the fence.
fn await_fence_by_target(ctx: &Context<'_>, votes: &[quorum::Lock<'_>], to: &str) -> Option<Outcome> {
    let target_has_voted = votes.iter().any(|(_, lock)| lock.record.name == to);
    if !policy::paused_lease(ctx) || to == ctx.me() || target_has_voted {
        return None;
    }

    let text = format!("waiting for {to} to fence the old primary before the election");
    Some(Outcome::wait(Role::Replica, Reason::Paused, text))
}

/// Keeps this server out of the election if it is not a member, is non-sync, unhealthy, diverged or untrusted.
pub(super) fn abstain(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (reason, why) = reason_to_abstain(ctx, local)?;
    let outcome = wait(reason, why.context("not voting")).with_stance(Stance::Abstains);
    Some(with_vote_withdrawn(ctx, outcome))
}

/// Returns why this server must not vote, or `None` if it may.
fn reason_to_abstain(ctx: &Context<'_>, local: &LocalState) -> Option<(Reason, Message)> {
    if ctx.member().is_none() {
        return Some((Reason::NotMember, Message::new("this server is not a cluster member")));
    }
    if non_sync::is_local(ctx) && !non_sync::vote_is_wanted(ctx, ctx.me()) {
        let cause = non_sync::cause(&ctx.view.snapshot, ctx.me());
        return Some((Reason::NeverPromoted, format!("this server {cause}").into()));
    }

    if ctx.exited() {
        return Some((Reason::Unhealthy, restart::describe_exit(ctx)));
    }
    if !ctx.healthy() {
        let why = why_unhealthy(ctx).context("the local MySQL server is unavailable");
        return Some((Reason::Unhealthy, why));
    }

    // If an operator forces the promotion of a server with another GTID history, that server alone votes.
    if let Some(target) = history::forced_target(ctx) {
        if target == ctx.me() {
            return None;
        }
        return Some((Reason::NotTrusted, format!("{target} has another GTID history").into()));
    }

    if let Some(errant) = errant_transactions(ctx) {
        return Some((Reason::Diverged, describe_errant(&errant).into()));
    }
    problems::cannot_vote(ctx, &local.eligibility).map(|why| (Reason::NotTrusted, why))
}

fn why_unhealthy(ctx: &Context<'_>) -> Message {
    match &ctx.view.server.health {
        Health::Failed { why, .. } | Health::Unreachable { why } | Health::Slow { why } => why.clone(),
        Health::Unknown | Health::Healthy | Health::Blocked { .. } => Message::new("no response yet"),
    }
}

/// Returns the errant GTIDs that disqualify this server from the election.
///
/// There may be no comparison with a primary, if the agent restarted or the server returned too late. The leader still
/// must not fetch an earlier primary's unacknowledged commits. So everything is errant except the floor, the watermark,
/// no-ops, GTIDs with the last writer's UUID, and what other members account for.
fn errant_transactions(ctx: &Context<'_>) -> Option<GtidSet> {
    let compared = ctx.disqualifying_errant(&ctx.view.server.errant);
    if !compared.is_empty() {
        return Some(compared);
    }

    // Without a floor, the history from before adoption is unknown.
    let topology = ctx.topology()?;
    if topology.record.durability.floor.is_empty() {
        return None;
    }

    let facts = ctx.facts()?;
    let writer = topology.record.members.get(ctx.last_writer()?)?;
    let known = topology::acknowledged(&topology.record, ctx).union(&no_ops::known(ctx));
    let unknown = facts.received().subtract(&known);
    let suspect = ctx.not_from_writer(&unknown, &facts.server_uuid, &writer.server_uuid);

    let errant = unaccounted_for(ctx, suspect, &writer.server_uuid, topology.version);
    (!errant.is_empty()).then_some(errant)
}

/// Returns the GTIDs of `suspect` that are not announced heartbeat copies, and that neither another replica of the last
/// writer nor another current vote has.
fn unaccounted_for(ctx: &Context<'_>, mut suspect: GtidSet, writer_uuid: &str, topology_version: i32) -> GtidSet {
    // These two loops cover heartbeat copies that reached replicas before any watermark.
    for agent in ctx.view.snapshot.agents.values() {
        if let Some(server) = &agent.record.server {
            suspect = suspect.subtract(&server.given);
        }
    }
    for agent in ctx.others() {
        if topology::replicates_from(agent, writer_uuid)
            && let Some(server) = &agent.server
        {
            suspect = suspect.subtract(&server.received());
        }
    }

    // A voter has passed this check. Its vote still shows that once it has changed its source to fetch.
    for lock in ctx.view.snapshot.locks.values() {
        let vote = &lock.record;
        if vote.topology_version == topology_version && vote.name != ctx.me() {
            suspect = suspect.subtract(&vote.received);
        }
    }
    suspect
}

/// Adds the withdrawal of our vote, which is valid only while we keep the IO thread stopped.
fn with_vote_withdrawn(ctx: &Context<'_>, outcome: Outcome) -> Outcome {
    match quorum::withdraw_ops(ctx) {
        Some(ops) => outcome.write(Purpose::Withdraw, ops).urgent(),
        None => outcome,
    }
}
