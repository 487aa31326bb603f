//! Queries about the primary and its sync set that the durability rules share.

use crate::context::{Context, member_acks};
use crate::decision::Outcome;
use crate::model::action::{Op, Purpose};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, DurabilityMode, Role, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::records::topology;

/// Returns `topology` if this server is the healthy, writable primary with a valid lease.
pub(super) fn as_writable_primary<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Topology>> {
    if !ctx.writable() {
        return None;
    }
    as_published_holder(ctx)
}

/// Like [`as_writable_primary`], but only in `lossless` mode.
pub(super) fn as_lossless_primary<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Topology>> {
    as_writable_primary(ctx).filter(|topology| topology.record.durability.mode == DurabilityMode::Lossless)
}

/// Like [`as_lossless_primary`], but also for a standby leader, which keeps a sync set ready.
pub(super) fn as_lossless_leader<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Topology>> {
    if ctx.topology()?.record.durability.mode == DurabilityMode::Standby {
        as_published_holder(ctx)
    } else {
        as_lossless_primary(ctx)
    }
}

/// Returns `topology` if it names this server as the primary or standby leader, and the server is healthy and holds
/// `master` and a valid lease.
fn as_published_holder<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Topology>> {
    let topology = ctx.topology()?;
    let is_published = topology.record.primary.as_deref() == Some(ctx.me());
    let holds_role = ctx.own_master().is_some() && ctx.leased();
    if !is_published || !holds_role || !ctx.healthy() {
        return None;
    }
    Some(topology)
}

/// Returns a member's record if it replicates from this server.
pub(super) fn replica_record<'a>(ctx: &Context<'a>, name: &str) -> Option<&'a AgentRecord> {
    let facts = ctx.facts()?;
    ctx.agent(name)
        .filter(|agent| topology::replicates_from(agent, &facts.server_uuid))
}

/// Returns true if a member replicates from this server and reports that it acknowledges.
pub(super) fn is_acknowledging(ctx: &Context<'_>, name: &str) -> bool {
    // A detached member is about to stop acknowledging, whatever its last report says.
    if ctx.topology().is_some_and(|topology| topology.record.is_detached(name)) {
        return false;
    }

    replica_record(ctx, name)
        .filter(|agent| topology::receives(agent))
        .and_then(|agent| agent.server.as_ref())
        .is_some_and(|server| server.acknowledging)
}

/// Returns the sync set members that currently acknowledge.
pub(crate) fn acknowledging_members<'a>(
    ctx: &'a Context<'_>,
    durability: &'a Durability,
) -> impl Iterator<Item = &'a String> {
    durability.sync.iter().filter(|name| is_acknowledging(ctx, name))
}

/// Returns the sync set member for whose maintenance the cluster degrades. `None` if no member's maintenance allows
/// degrading, or if enough members outside maintenance acknowledge.
pub(super) fn degrades_for<'a>(ctx: &Context<'_>, durability: &'a Durability) -> Option<&'a String> {
    let snapshot = &ctx.view.snapshot;
    let name = durability
        .sync
        .iter()
        .find(|name| maintenance_allows_degrading(ctx, name))?;

    let staying = acknowledging_members(ctx, durability).filter(|member| snapshot.maintenance_of(member).is_none());
    if durability.is_enough(staying.count()) {
        return None;
    }
    Some(name)
}

/// Returns whether a member is in a maintenance for which the cluster may degrade.
pub(super) fn maintenance_allows_degrading(ctx: &Context<'_>, name: &str) -> bool {
    let maintenance = ctx.view.snapshot.maintenance_of(name);
    maintenance.is_some_and(|maintenance| maintenance.degrades)
}

/// Returns the set executed before the last heartbeat, if that was sent after `since` and at least `count` members
/// acknowledged it. Returns `None` if a later commit may have no acknowledgement, because that set would not cover it
/// (`docs/internals/hazards.md#45-commits-that-do-not-wait`).
pub(super) fn acknowledged_since<'a>(ctx: &Context<'a>, since: Moment, count: u32) -> Option<&'a GtidSet> {
    let heartbeat = ctx.view.server.heartbeat.as_ref()?;
    let acks = member_acks(&ctx.topology()?.record, heartbeat);
    if heartbeat.sent <= since || acks < count || ctx.view.server.ack_evidence.bypass.is_some() {
        return None;
    }
    Some(&heartbeat.executed)
}

/// Writes `durability` to `topology`, in one transaction with `ops`.
pub(super) fn record_durability(
    topology: &Versioned<Topology>,
    durability: Durability,
    mut ops: Vec<Op>,
    text: String,
) -> Outcome {
    let next = Topology {
        durability,
        ..topology.record.clone()
    };
    ops.push(Op::set_topology(next, topology.version));
    Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Members, ops)
}
