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
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Handover, MemberState, Role};
use crate::retry::{self, Retry};
use crate::standby::ahead;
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

/// Forgets that a former primary was writable, once it is a replica. Its fence is lifted then, so it would otherwise
/// seem able to commit again. A clone or `rejoin` would wait for good if replication fails at once.
pub(super) fn finish_demotion(server: Available<'_>, replica: &Replica, local: &mut LocalState) {
    let Some(change) = replica.last_change_to(server.upstream.address) else {
        return;
    };

    // An attempt that stops at the GTID comparison succeeds too, but does not lift the fence.
    let attempts = server.ctx.attempts(MysqlKind::Replicate).since(change.at);
    let has_lifted_fence = server.ctx.view.server.fence.lifted_at() >= Some(change.at);
    let has_changed_source = attempts.succeeded_at().is_some() && has_lifted_fence;

    let is_replica = server.facts.super_read_only && !needs_change(server.facts, server.upstream);
    if has_changed_source && is_replica {
        local.writable_incarnation = None;
    }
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

    match change_status(ctx, replica, upstream.address, MysqlKind::Replicate) {
        ChangeStatus::Due => change(ctx, replica, upstream, Reason::Repointing, text),
        ChangeStatus::Pending => match ahead::await_source(ctx, upstream.address) {
            Some(wait) => wait,
            None => Outcome::wait(Role::Replica, Reason::Repointing, text)
                .mysql(change_action(ctx, upstream))
                .urgent(),
        },
        ChangeStatus::BackingOff => Outcome::wait(Role::Replica, Reason::Repointing, text).urgent(),
    }
}

/// Returns whether replication from `upstream` must be configured or started.
pub(super) fn needs_change(facts: &ServerFacts, upstream: &Upstream<'_>) -> bool {
    // The change also lifts our fence, now that the role is known.
    if facts.offline_mode {
        return true;
    }

    // The demotion is unfinished, whatever the channel says. The applier's commits would wait for good.
    if facts.semi_sync.waits_for_any().is_some() {
        return true;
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

/// Starts replication from `upstream`, with semi-sync if this member may acknowledge. A standby's member may have to
/// wait first.
pub(super) fn change(
    ctx: &Context<'_>,
    replica: &mut Replica,
    upstream: &Upstream<'_>,
    reason: Reason,
    text: impl Into<Message>,
) -> Outcome {
    if let Some(wait) = ahead::await_source(ctx, upstream.address) {
        return wait;
    }

    let incarnation = ctx.facts().map_or("", |facts| &facts.incarnation);
    replica.source_change = Some(SourceChange::new(upstream.address, incarnation, ctx.now));
    Outcome::wait(Role::Replica, reason, text)
        .mysql(change_action(ctx, upstream))
        .urgent()
}

/// Returns the action that checks for errant transactions, and then starts replication from `upstream`.
fn change_action(ctx: &Context<'_>, upstream: &Upstream<'_>) -> MysqlAction {
    MysqlAction::Replicate {
        address: upstream.primary.address.clone(),
        server_uuid: upstream.primary.server_uuid.clone(),
        via: (!upstream.is_direct()).then(|| upstream.address.to_owned()),
        known: known_on_primary(ctx),
        acknowledge: acks::allowed(ctx) && acks::announced(ctx),
    }
}

/// Returns the GTIDs that count as present on the primary without asking it.
fn known_on_primary(ctx: &Context<'_>) -> GtidSet {
    let mut known = GtidSet::new();

    // The claim recorded the winner's executed set as the floor, so a voter need not ask the winner for it. Any other
    // server does, which also verifies the primary's identity (`docs/internals/benchmarks.md#round-trips`).
    let has_voted = ctx.own_locks().next().is_some();
    if has_voted && let Some(topology) = ctx.topology() {
        known = topology.record.durability.floor.clone();
    }

    // The standby leader will receive whatever its source has.
    if ctx.standby().is_some()
        && let Some(source) = &ctx.view.server.remote.head
    {
        known = known.union(&source.executed);
    }
    known
}

/// Where the attempts to change to a source stand.
enum ChangeStatus {
    /// There is no recent attempt, so a new one may start.
    Due,
    /// A recent attempt has not returned, and must be submitted again. A busy executor drops actions, and commits may
    /// be waiting for this one.
    Pending,
    /// A recent attempt has returned, and the next is not due yet.
    BackingOff,
}

/// Returns the status of the change to the address `source`, which an action of this `kind` carries out.
fn change_status(ctx: &Context<'_>, replica: &Replica, source: &str, kind: MysqlKind) -> ChangeStatus {
    let Some(attempt) = replica.last_change_to(source) else {
        return ChangeStatus::Due;
    };
    if retry::CHANGE_SOURCE.is_due(attempt.at, ctx.now) {
        return ChangeStatus::Due;
    }

    let has_returned = ctx.attempts(kind).returned_at() >= Some(attempt.at);
    if has_returned {
        ChangeStatus::BackingOff
    } else {
        ChangeStatus::Pending
    }
}

/// Returns whether `retry` allows another attempt to start replication from `upstream`.
pub(super) fn is_due(ctx: &Context<'_>, replica: &Replica, upstream: &Upstream<'_>, retry: Retry) -> bool {
    let attempt = replica.last_change_to(upstream.address);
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
    let target = ctx.topology()?.record.members.get(&handover.to)?;
    let facts = ctx.facts()?;
    if !may_connect_early(ctx, facts, handover) {
        return None;
    }

    let channel = facts.channel.as_ref();
    let is_connected = channel.is_some_and(|channel| channel.source == target.address && channel.io != IoThread::No);
    let has_until = channel.is_some_and(|channel| channel.until);
    if is_connected || has_until {
        return None;
    }

    let is_old_primary = local.switchover.source_of(handover).is_some();
    if is_old_primary && (enough_others(ctx, &handover.to) || is_announcing_acks(ctx)) {
        return None;
    }

    // A replica's channel is stopped deliberately or is broken. The old primary's stopped channel is only a leftover.
    let is_replicating =
        channel.is_some_and(|channel| channel.io != IoThread::No && channel.sql_running && channel.auto_position);
    if !is_old_primary && !is_replicating {
        return None;
    }

    match change_status(ctx, replica, &target.address, MysqlKind::ReplicateFromTarget) {
        ChangeStatus::Due => {
            replica.source_change = Some(SourceChange::new(&target.address, &facts.incarnation, ctx.now));
        }
        ChangeStatus::Pending => {}
        ChangeStatus::BackingOff => return None,
    }

    Some(MysqlAction::ReplicateFromTarget {
        address: target.address.clone(),
        server_uuid: target.server_uuid.clone(),
        final_set: handover.final_set.clone(),
        acknowledge: acks::allowed(ctx) && acks::announced(ctx),
    })
}

/// Returns whether this server may replicate from the target of `handover` before the target is promoted.
fn may_connect_early(ctx: &Context<'_>, facts: &ServerFacts, handover: &Handover) -> bool {
    // No commit waits for a non-sync replica, and a cascade keeps its source.
    if non_sync::is_local_outside_sync_set(ctx) {
        return false;
    }

    let has_diverged = !ctx.view.server.errant.is_empty() || ctx.is_detached();
    let has_voted = ctx.own_locks().next().is_some();
    if !ctx.healthy() || has_diverged || has_voted {
        return false;
    }

    // A server with more than the final set needs the regular errant transaction check.
    handover.final_set.contains(&facts.received())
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

/// Returns whether enough servers besides us can acknowledge the first write of `primary`.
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
