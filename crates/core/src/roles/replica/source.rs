//! Changes the replication source to the primary, to `replica.source`, or to the target of a switchover.

use std::time::Duration;

use super::available::Available;
use super::cascade::Upstream;
use super::state::{Replica, SourceChange};
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::acks;
use crate::eligibility::{non_sync, rehearsals};
use crate::hooks::pre_promote;
use crate::local_state::LocalState;
use crate::model::action::{Action, MysqlAction, MysqlKind};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Handover, MemberState, Role};
use crate::retry::{self, Retry};
use crate::switchover::Switchover;

/// How long the old primary in a switchover waits for its record to be published before it connects without semi-sync.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(200);

/// Ends the commits that a former primary may still have waiting. If the previous agent process died while fencing, its
/// statement waits forever for them. A new fence escalates until they end.
pub(super) fn fence_former_primary() -> Outcome {
    let text = "another server is primary; fencing this former primary";
    Outcome::wait(Role::Replica, Reason::Repointing, text)
        .act(Action::Fence(Reason::LeaseLost))
        .urgent()
}

/// Changes the source and starts replication.
pub(super) fn attach(server: Available<'_>, replica: &mut Replica, local: &LocalState) -> Outcome {
    let Available {
        ctx,
        topology,
        upstream,
        ..
    } = server;
    let is_old_primary = local.switchover.is_handing_over(ctx.now);
    if is_old_primary && topology.primary.is_none() && enough_others(ctx, &upstream.primary.name) {
        let text = format!("switchover: waiting for {} to become writable", upstream.primary.name);
        return Outcome::wait(Role::Replica, Reason::Repointing, text).urgent();
    }
    if is_old_primary && is_announcing_acks(ctx) {
        let text = format!(
            "switchover: preparing to replicate with semi-sync from {}",
            upstream.name
        );
        return Outcome::wait(Role::Replica, Reason::Repointing, text).urgent();
    }

    let mut text = Message::new(format!("changing the replication source to {}", upstream.name));
    if let Some(failure) = ctx.attempts(MysqlKind::Replicate).failure() {
        text = text.and(failure.why.clone().context("the last attempt failed"));
    }

    if let Some(resubmit) = must_resubmit(ctx, replica, upstream.address, MysqlKind::Replicate) {
        let outcome = Outcome::wait(Role::Replica, Reason::Repointing, text).urgent();
        return if resubmit {
            outcome.mysql(change_action(ctx, upstream))
        } else {
            outcome
        };
    }
    change(ctx, replica, upstream, Reason::Repointing, text)
}

pub(super) fn needs_change(facts: &ServerFacts, upstream: &Upstream<'_>) -> bool {
    if facts.offline_mode {
        return true; // lift our fence now that the role is known
    }
    let Some(channel) = &facts.channel else { return true };
    if channel.source != upstream.address || !channel.auto_position {
        return true;
    }
    // Rule `RepairReplication` handles threads that failed in this incarnation. A running applier's last error is
    // obsolete.
    let broken = (!channel.sql_running && !channel.sql_error.is_empty()) || channel.is_purged();
    channel.io == IoThread::No && !broken
}

/// Starts replication from `upstream`, with semi-sync if this member may acknowledge.
pub(super) fn change(
    ctx: &Context<'_>,
    replica: &mut Replica,
    upstream: &Upstream<'_>,
    reason: Reason,
    text: impl Into<Message>,
) -> Outcome {
    let incarnation = ctx.facts().map_or("", |facts| &facts.incarnation);
    replica.source_change = Some(SourceChange::new(upstream.address, incarnation, ctx.now));
    Outcome::wait(Role::Replica, reason, text)
        .mysql(change_action(ctx, upstream))
        .urgent()
}

fn change_action(ctx: &Context<'_>, upstream: &Upstream<'_>) -> MysqlAction {
    // The claim recorded the winner's executed set as the floor, so a voter need not ask the winner for it. Any other
    // server does, which also verifies the primary's identity (`docs/internals/benchmarks.md#round-trips`).
    let topology = ctx.topology().filter(|_| ctx.own_locks().next().is_some());
    let floor = topology
        .map(|topology| topology.record.durability.floor.clone())
        .unwrap_or_default();
    // The leader of a standby will receive whatever the source has.
    let source = ctx.standby().and(ctx.view.server.remote.head.as_ref());
    MysqlAction::Replicate {
        address: upstream.primary.address.clone(),
        server_uuid: upstream.primary.server_uuid.clone(),
        via: (!upstream.is_direct()).then(|| upstream.address.to_owned()),
        known: source.map_or(floor.clone(), |source| floor.union(&source.executed)),
        acknowledge: acks::allowed(ctx) && acks::announced(ctx),
    }
}

/// Returns whether a recent attempt must be resubmitted, or `None` if there was none. A busy executor drops actions,
/// and commits may be waiting for this one.
fn must_resubmit(ctx: &Context<'_>, replica: &Replica, source: &str, kind: MysqlKind) -> Option<bool> {
    let attempt = replica
        .source_change
        .as_ref()
        .filter(|attempt| attempt.source == source)?;
    (!retry::CHANGE_SOURCE.is_due(attempt.at, ctx.now)).then(|| ctx.attempts(kind).returned_at() < Some(attempt.at))
}

/// Returns whether `retry` allows another attempt to start replication from `upstream`.
pub(super) fn is_due(ctx: &Context<'_>, replica: &Replica, upstream: &Upstream<'_>, retry: Retry) -> bool {
    let attempt = replica
        .source_change
        .as_ref()
        .filter(|attempt| attempt.source == upstream.address);
    attempt.is_none_or(|attempt| ctx.now > retry.due_at(attempt.at))
}

/// Returns the handover to another member that delays the election, until its hold expires on our clock.
pub(crate) fn pending_handover<'a>(ctx: &Context<'a>, switchover: &Switchover) -> Option<&'a Handover> {
    let topology = ctx.topology()?;
    let handover = topology.record.handover.as_ref()?;
    let until = match switchover.source_of(handover) {
        Some(active) => active.deadline,
        None => pre_promote::held_until(topology, &handover.operation)?,
    };
    (handover.to != ctx.me() && ctx.now < until).then_some(handover)
}

/// Waits for the target of a switchover to take over, and connects to it early.
pub(crate) fn await_handover(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &LocalState,
    handover: &Handover,
) -> Outcome {
    let text = format!("switchover: waiting for {} to take over", handover.to);
    let connect = connect_to_target(ctx, replica, local, handover);
    Outcome::wait(Role::Replica, Reason::HeldBack, text)
        .maybe_mysql(connect)
        .urgent()
}

/// Returns the action that changes our source to a switchover target before its promotion, if appropriate. The target's
/// first write is then acknowledged without delay.
///
/// The old primary does this only if there are too few other replicas. Otherwise it waits until the new primary is
/// published (see [`attach`]), because creating its channel takes as long as the rest of the switchover.
///
/// This is safe: this server has no vote outstanding (`docs/internals/hazards.md#3-stale-votes`), the old primary is
/// read-only with a final GTID set, and the target writes nothing before it holds `master`. If the target never claims
/// the role, the switchover is undone or an election starts. Then [`attach`] changes the source, or the
/// election stops the IO thread, as usual.
fn connect_to_target(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &LocalState,
    handover: &Handover,
) -> Option<MysqlAction> {
    // No commit waits for a non-sync replica, and a cascade keeps its source.
    let target = ctx
        .topology()?
        .record
        .members
        .get(&handover.to)
        .filter(|_| !non_sync::is_local_outside(ctx))?;
    let facts = ctx
        .facts()
        .filter(|_| ctx.healthy() && ctx.view.server.errant.is_empty() && !ctx.is_detached())?;
    let is_old_primary = local.switchover.source_of(handover).is_some();
    if is_old_primary && enough_others(ctx, &handover.to) {
        return None;
    }
    // Skip a replica's stopped channel, which is deliberate or broken. The old primary's is only a leftover. A server
    // with more than the final set needs the regular errant transaction check.
    let may_connect = match &facts.channel {
        Some(channel) if channel.source == target.address && channel.io != IoThread::No => return None,
        Some(channel) if channel.until => false,
        Some(channel) => is_old_primary || (channel.io != IoThread::No && channel.sql_running && channel.auto_position),
        None => is_old_primary,
    };
    let recent = must_resubmit(ctx, replica, &target.address, MysqlKind::ReplicateFromTarget);
    let waits = recent == Some(false) || (is_old_primary && is_announcing_acks(ctx));
    if !may_connect || waits || ctx.own_locks().next().is_some() || !handover.final_set.contains(&facts.received()) {
        return None;
    }
    if recent.is_none() {
        replica.source_change = Some(SourceChange::new(&target.address, &facts.incarnation, ctx.now));
    }
    Some(MysqlAction::ReplicateFromTarget {
        address: target.address.clone(),
        server_uuid: target.server_uuid.clone(),
        final_set: handover.final_set.clone(),
        acknowledge: acks::allowed(ctx) && acks::announced(ctx),
    })
}

/// Returns true while the record that announces our semi-sync is being published.
///
/// Connecting earlier would need an IO thread restart, which delays the first commits. With two nodes that takes 1 s,
/// because source-side semi-sync is disabled first (3 of 10 switchovers on 9.7).
fn is_announcing_acks(ctx: &Context<'_>) -> bool {
    let within_timeout = ctx
        .topology()
        .is_some_and(|topology| ctx.now < topology.first_seen + ANNOUNCE_TIMEOUT);
    within_timeout && acks::allowed(ctx) && !acks::announced(ctx)
}

/// Whether enough servers besides us can acknowledge the first write of `primary`.
fn enough_others(ctx: &Context<'_>, primary: &str) -> bool {
    let Some(topology) = ctx.topology().map(|topology| &topology.record) else {
        return false;
    };
    let is_readable = |name: &str| {
        topology
            .members
            .get(name)
            .is_some_and(|member| member.state == MemberState::Read)
    };
    let mut others = rehearsals::allowed_replicas(&ctx.view.snapshot, primary);
    others.retain(|agent| agent.name != ctx.me() && is_readable(&agent.name));
    topology.durability.is_enough(others.len())
}
