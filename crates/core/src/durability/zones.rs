//! Zones: the sync set excludes the primary's zone while enough members in other zones acknowledge
//! (`docs/internals/protocol.md#zones`). If that zone is lost, the remaining members have every acknowledged write and
//! form a quorum.
//!
//! - A local member's acknowledgements and vote would be lost with the zone. It leaves the sync set by the normal
//!   removal procedure ([`crate::durability::sync_set`]).
//! - Losing the remote replicas would block commits. Local members join as soon as too few remote ones acknowledge, or
//!   an acknowledgement is missing for one `degrade.check_period`. The quorum grows accordingly.
//! - To avoid flapping, local members stay for one lease TTL after enough remote ones return.
//! - Zones are relative to the current primary. When it moves, its local members leave and the old zone's members join.
//! - A higher ack count may need local members. The check uses the configured count, so they join before it is raised.
//! - A member with an unknown zone (no `zone`, or no agent) counts as neither local nor remote.

use std::time::Duration;

use super::counters::Counters;
use super::members::{acknowledging_members, as_lossless_primary};
use crate::context::Context;
use crate::eligibility::non_sync;
use crate::model::time::Moment;

/// Returns true if enough sync set members in other zones acknowledge and the last check missed no acknowledgement.
pub(crate) fn enough_in_other_zones(ctx: &Context<'_>, counters: &Counters) -> bool {
    let Some(topology) = as_lossless_primary(ctx) else {
        return false;
    };

    let durability = &topology.record.durability;
    let remote = acknowledging_members(ctx, durability)
        .filter(|name| ctx.in_another_zone(name) && !durability.retiring.contains(name))
        // A non-sync member can leave only after its replacements have joined.
        .filter(|name| !non_sync::is_configured(&ctx.view.snapshot, name))
        .count();

    // Members needed for a higher ack count must join before it can be raised.
    let ack_count = durability.ack_count().max(ctx.view.config.sync_replicas);
    counters.failures() == 0 && u32::try_from(remote).is_ok_and(|remote| remote >= ack_count)
}

/// Returns true if `enough_remote` has held for longer than `session_timeout`. Tracks in `since` when it began to hold.
pub(super) fn has_settled(
    ctx: &Context<'_>,
    since: &mut Option<Moment>,
    enough_remote: bool,
    session_timeout: Duration,
) -> bool {
    if !enough_remote {
        *since = None;
        return false;
    }

    let began = *since.get_or_insert(ctx.now);
    ctx.now.since(began) > session_timeout
}
