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
    ctx.own_master()?;
    let topology = ctx.topology()?;
    let is_published = topology.record.primary.as_deref() == Some(ctx.me());
    (is_published && ctx.leased() && ctx.writable() && ctx.healthy()).then_some(topology)
}

/// Like [`as_writable_primary`], but only in `lossless` mode.
pub(super) fn as_lossless_primary<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Topology>> {
    as_writable_primary(ctx).filter(|topology| topology.record.durability.mode == DurabilityMode::Lossless)
}

/// Like [`as_lossless_primary`], but also for the leader of a standby, which keeps a sync set ready.
pub(super) fn as_lossless_leader<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Topology>> {
    let leads = |node: &&Versioned<Topology>| {
        node.record.primary.as_deref() == Some(ctx.me()) && node.record.durability.mode == DurabilityMode::Standby
    };
    let standby = ctx.own_master().and(ctx.topology()).filter(leads);
    standby
        .filter(|_| ctx.leased() && ctx.healthy())
        .or_else(|| as_lossless_primary(ctx))
}

/// Returns a member's record if it replicates from this server.
pub(super) fn replica_record<'a>(ctx: &Context<'a>, name: &str) -> Option<&'a AgentRecord> {
    let facts = ctx.facts()?;
    ctx.agent(name)
        .filter(|agent| topology::replicates_from(agent, &facts.server_uuid))
}

/// Returns true if a member replicates from this server and reports that it acknowledges.
pub(super) fn is_acknowledging(ctx: &Context<'_>, name: &str) -> bool {
    // It is about to stop, whatever its last report says.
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

/// Returns a sync set member that commits need, and whose maintenance allows degrading instead.
pub(super) fn degrades_for<'a>(ctx: &Context<'_>, durability: &'a Durability) -> Option<&'a String> {
    let entry = |name: &str| ctx.view.snapshot.maintenance_of(name);
    let name = durability
        .sync
        .iter()
        .find(|name| entry(name).is_some_and(|entry| entry.degrades))?;
    let staying = acknowledging_members(ctx, durability).filter(|name| entry(name).is_none());
    (!durability.is_enough(staying.count())).then_some(name)
}

/// Returns the set executed before the last heartbeat, if that was sent after `since` and at least `count` members
/// acknowledged it. A heartbeat that returned while semi-sync was briefly off proves nothing, even if every probe shows
/// it on (`docs/internals/hazards.md#9-semi-sync-fallback`).
pub(super) fn acknowledged_since<'a>(ctx: &Context<'a>, since: Moment, count: u32) -> Option<&'a GtidSet> {
    let heartbeat = ctx.view.server.heartbeat.as_ref()?;
    let acknowledged = member_acks(&ctx.topology()?.record, heartbeat) >= count;
    (heartbeat.sent > since && acknowledged).then_some(&heartbeat.executed)
}

/// Writes `durability` to `topology`, in one transaction with `checks`.
pub(super) fn record_durability(
    topology: &Versioned<Topology>,
    durability: Durability,
    mut checks: Vec<Op>,
    text: String,
) -> Outcome {
    let next = Topology {
        durability,
        ..topology.record.clone()
    };
    checks.push(Op::set_topology(next, topology.version));
    Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Members, checks)
}
