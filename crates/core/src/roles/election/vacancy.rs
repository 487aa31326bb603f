//! Detects that there is no primary, and decides whether an election may start and this member may take part.

use std::time::Duration;

use super::state::wait;
use super::takeover;
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::history;
use crate::eligibility::{no_ops, non_sync, policy, problems};
use crate::fencing::failsafe::{Growth, Receiver};
use crate::local_state::LocalState;
use crate::message::{describe_errant, incident};
use crate::model::action::{MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::server::Health;
use crate::quorum;
use crate::records::ownership::master_of;
use crate::records::topology;
use crate::recovery::restart;

/// Returns why there is no primary, or `None` if there is one.
pub(crate) fn cause(ctx: &Context<'_>, receiver: &Receiver) -> Option<Reason> {
    let topology = ctx.topology()?;
    ctx.connected()?;
    if ctx.own_master().is_some() {
        return None;
    }
    let released = topology.record.primary.is_none() && ctx.lease_node().is_none_or(|lease| lease.record.released);
    let cause = match topology.record.reason {
        // `standby follow` has ended the last epoch.
        Reason::Standby if topology.record.primary.is_none() => Reason::Standby,
        _ if !released => Reason::AgentLost,
        // The role was released for a manual promotion, which may have been abandoned. A winner that inherited this
        // reason would appear manually read-only and never enable writes.
        Reason::ManualReadOnly => Reason::ManualPromotion,
        reason => reason,
    };
    if ctx.view.snapshot.master.present().is_none() {
        return Some(cause);
    }
    // A ZooKeeper election resets session timeouts, so `master` can outlive the lease. The claim checks the lease
    // version, so a late renewal makes it fail.
    (ctx.now >= ctx.lease_over_at() && had_time_to_renew(ctx, receiver, 2)).then_some(cause)
}

/// Returns whether the primary has had a grace period since ZooKeeper and its own host were both reachable again.
fn had_time_to_renew(ctx: &Context<'_>, receiver: &Receiver, calls: u32) -> bool {
    let Some((connected, _)) = ctx.connected() else {
        return false;
    };
    let since = receiver
        .primary_returned
        .map_or(connected, |returned| returned.max(connected));
    // Silence alone may have come from our own network. Without the failsafe, nothing checks the primary's host.
    let is_checked = ctx
        .lease_node()
        .is_some_and(|lease| lease.record.failsafe_window_ms > 0);
    let is_gone = !is_checked || ctx.attempts(MysqlKind::Reach).since(connected).failure().is_some();
    ctx.now >= since + grace_period(ctx, &receiver.growth, calls)
        || (is_gone && fell_silent_early(ctx, &receiver.growth))
}

/// Returns true if the lease has expired and the primary's writes stopped arriving in its first half.
///
/// The primary's host or network has then failed, perhaps with the ZooKeeper leader, and a grace period is pointless. A
/// primary that only lost ZooKeeper would have written until near the lease's end. False if we never saw it write.
fn fell_silent_early(ctx: &Context<'_>, growth: &Growth) -> bool {
    let Some((lease, last_received)) = ctx.lease_node().zip(growth.grew()) else {
        return false;
    };
    let half = Duration::from_millis(lease.record.ttl_ms).saturating_sub(ctx.view.config.fencing_budget) / 2;
    ctx.now >= ctx.lease_over_at() && last_received <= lease.first_seen + half
}

/// Returns the grace period that the primary gets after we reconnect, before an election starts.
///
/// Under the failsafe it may still be writable, and stopping IO threads would block its commits. It then gets two call
/// timeouts, or a full lease TTL while its writes keep arriving.
fn grace_period(ctx: &Context<'_>, growth: &Growth, calls: u32) -> Duration {
    let primary = ctx.primary_intervals();
    let failsafe = ctx
        .lease_node()
        .is_some_and(|lease| lease.record.failsafe_window_ms > 0);
    let grace = primary.renew() + ctx.view.config.op_timeout * if failsafe { 2 } else { calls };
    let is_writing = growth
        .grew()
        .is_some_and(|at| ctx.now.since(at) <= primary.heartbeat() * 3);
    match ctx.connected() {
        Some((_, session_timeout)) if failsafe && is_writing => grace.max(session_timeout),
        _ => grace,
    }
}

/// After we reconnect, gives the primary time to recreate `master` before an election starts.
pub(crate) fn await_renewal(ctx: &Context<'_>, receiver: &Receiver) -> Option<Outcome> {
    ctx.connected()?;
    let released = ctx.lease_node().is_some_and(|lease| lease.record.released);
    let settled = had_time_to_renew(ctx, receiver, 1);
    if released || settled || takeover::is_deposed(ctx) || ctx.last_writer() == Some(ctx.me()) {
        return None;
    }
    Some(wait(
        Reason::Settling,
        "ZooKeeper or the primary has just become reachable; giving the primary time to renew its lease",
    ))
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
    let mut ops = match ctx.view.snapshot.master.present() {
        Some(_) => Vec::new(),
        None => check_no_master(ctx, topology.record.epoch),
    };
    ops.extend(ctx.lease_node().map(|lease| Op::Check(Path::Lease, lease.version)));
    ops.extend([
        Op::set_topology(next, topology.version),
        incident(ctx, cause, &lost, detail),
    ]);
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
    Some(with_vote_withdrawn(
        ctx,
        Outcome::wait(role, Reason::Paused, policy::paused(ctx)?),
    ))
}

/// Stays out of the election if the mode, cooldown, a pause or a fence bars us from leading and no other member leads.
pub(crate) fn await_permission(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (counted, _) = quorum::current_votes(ctx)?;
    let (reason, why) = match policy::manual_promotion(ctx) {
        Some(request) if policy::paused_lease(ctx) && request.record.to != ctx.me() => {
            let to = &request.record.to;
            if counted.iter().any(|(_, lock)| lock.record.name == *to) {
                return None;
            }
            // Stopping the IO thread would block the old primary's commits, and with them the fence.
            (
                Reason::Paused,
                format!("waiting for {to} to fence the old primary before the election").into(),
            )
        }
        Some(_) => return None,
        None => policy::promotion_blocker(ctx, &local.epochs)?,
    };
    if quorum::leader(&counted).is_some_and(|(_, lock)| lock.record.name != ctx.me()) {
        return None;
    }
    Some(with_vote_withdrawn(ctx, Outcome::wait(Role::Replica, reason, why)))
}

/// Keeps this server out of the election if it is not a member, is non-sync, unhealthy, diverged or untrusted.
pub(super) fn abstain(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (reason, why) = if ctx.member().is_none() {
        (Reason::NotMember, Message::new("this server is not a cluster member"))
    } else if non_sync::is_local(ctx) && !non_sync::vote_is_wanted(ctx, ctx.me()) {
        let cause = non_sync::cause(&ctx.view.snapshot, ctx.me());
        (Reason::NeverPromoted, format!("this server {cause}").into())
    } else if ctx.exited() {
        (Reason::Unhealthy, restart::describe_exit(ctx))
    } else if !ctx.healthy() {
        let why = why_unhealthy(ctx).context("the local MySQL server is unavailable");
        (Reason::Unhealthy, why)
    } else if let Some(target) = history::forced_target(ctx) {
        if target == ctx.me() {
            return None;
        }
        (Reason::NotTrusted, format!("{target} has another GTID history").into())
    } else if let Some(extra) = errant_transactions(ctx) {
        (Reason::Diverged, describe_errant(&extra).into())
    } else if let Some(why) = problems::cannot_vote(ctx, &local.eligibility) {
        (Reason::NotTrusted, why)
    } else {
        return None;
    };

    Some(with_vote_withdrawn(ctx, wait(reason, why.context("not voting"))))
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
    let facts = ctx.facts()?;
    let extra = ctx.not_from_writer(
        &facts.received().subtract(&known),
        &facts.server_uuid,
        &writer.server_uuid,
    );
    let servers = ctx
        .view
        .snapshot
        .agents
        .values()
        .filter_map(|agent| agent.record.server.as_ref());
    let extra = servers.fold(extra, |extra, server| extra.subtract(&server.given));
    let replicas = ctx
        .others()
        .filter(|agent| topology::replicates_from(agent, &writer.server_uuid));
    let extra = replicas
        .filter_map(|agent| agent.server.as_ref())
        .fold(extra, |extra, server| extra.subtract(&server.received()));
    let votes = ctx.view.snapshot.locks.values().map(|lock| &lock.record);
    let votes = votes.filter(|vote| vote.topology_version == version && vote.name != ctx.me());
    let extra = votes.fold(extra, |extra, vote| extra.subtract(&vote.received));
    (!extra.is_empty()).then_some(extra)
}

/// Adds the withdrawal of our vote, which is valid only while we keep the IO thread stopped.
fn with_vote_withdrawn(ctx: &Context<'_>, outcome: Outcome) -> Outcome {
    match quorum::withdraw_ops(ctx) {
        Some(ops) => outcome.write(Purpose::Withdraw, ops).urgent(),
        None => outcome,
    }
}
