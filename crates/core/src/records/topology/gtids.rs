//! Compares GTID sets with the records: what the next primary must have, and what a replica should not have.

use crate::context::Context;
use crate::eligibility::no_ops;
use crate::model::gtid::GtidSet;
use crate::model::records::Topology;
use crate::quorum::{self, Lock};

/// Returns the GTIDs known to be acknowledged: the watermark and the floor.
pub(crate) fn acknowledged(topology: &Topology, ctx: &Context<'_>) -> GtidSet {
    let watermark = ctx
        .lease_node()
        .map(|lease| lease.record.watermark.clone())
        .unwrap_or_default();
    watermark.union(&topology.durability.floor)
}

/// Returns the GTIDs known to be acknowledged that no voter has received.
pub fn not_received(topology: &Topology, ctx: &Context<'_>, counted: &[Lock<'_>]) -> GtidSet {
    required(topology, ctx).subtract(&quorum::received(counted))
}

/// Returns the acknowledged GTIDs, plus those that `topology` records as lost.
pub(crate) fn expected(topology: &Topology, ctx: &Context<'_>) -> GtidSet {
    required(topology, ctx).union(&topology.lost)
}

/// Returns the GTIDs that the next primary must have. The next standby leader needs none, because it gets them from the
/// source, unless the source is still waiting for our final set.
fn required(topology: &Topology, ctx: &Context<'_>) -> GtidSet {
    match topology.standby() {
        Some(link) => link.final_set.clone().unwrap_or_default(),
        None => acknowledged(topology, ctx),
    }
}

/// Returns the GTIDs on this replica that the primary has not published, or `None` if unknown. Excludes no-ops, and the
/// primary's own GTIDs, which reach a replica before they are published.
pub(crate) fn unpublished_gtids(ctx: &Context<'_>) -> Option<GtidSet> {
    let topology = &ctx.topology()?.record;
    let primary = &ctx.others_master()?.record;
    let lease = &ctx.lease_node()?.record;
    let facts = ctx.facts()?;

    // The lease may still be the previous primary's.
    let is_current = primary.epoch == topology.epoch && lease.epoch == topology.epoch;
    if !is_current || topology.primary.is_none() {
        return None;
    }

    let known = acknowledged(topology, ctx).union(&no_ops::known(ctx));
    let unknown = facts.received().subtract(&known);
    Some(ctx.not_from_writer(&unknown, &facts.server_uuid, &primary.server_uuid))
}

/// Returns the GTIDs that a replica reports and this primary lacks. Returns `None` if the report is newer than our
/// reading, because they may have committed here since. Excludes our own GTIDs, which reach replicas before they
/// commit.
pub(crate) fn extra_on_replica(ctx: &Context<'_>, name: &str) -> Option<GtidSet> {
    let (facts, read_at) = ctx.view.server.facts.as_ref()?;
    let agent = ctx.view.snapshot.agents.get(name)?;

    // Include commits that still wait for an acknowledgement, possibly from this replica.
    let local = facts.executed.union(&facts.committing);
    let replica = agent.record.server.as_ref()?;
    let extra = replica.received().subtract(&local).subtract(&replica.no_ops);
    let extra = ctx.not_from_writer(&extra, &replica.server_uuid, &facts.server_uuid);

    let is_report_newer = agent.first_seen > *read_at;
    if is_report_newer && !extra.is_empty() {
        return None;
    }
    Some(extra)
}

/// Returns whether a replica is known to have no errant transactions, which would keep it from voting. The primary
/// checks this itself, because a newly started agent may not have compared its GTIDs yet.
pub(crate) fn has_no_errant(ctx: &Context<'_>, name: &str) -> bool {
    extra_on_replica(ctx, name).is_some_and(|extra| extra.is_empty())
}
