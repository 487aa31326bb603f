//! Enables writes under the lease, for a promotion and for a primary that was fenced or restarted.

use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::eligibility::policy::{self, ENABLE_WRITES_WITHIN};
use crate::core::flushing;
use crate::core::local_state::LocalState;
use crate::model::action::MysqlAction;
use crate::model::reason::Reason;
use crate::model::records::{DurabilityMode, Topology};
use crate::model::view::LocalLease;

pub(super) fn is_published(ctx: &Context<'_>, topology: &Topology) -> bool {
    topology.primary.as_deref() == Some(ctx.me())
}

/// Returns true if an operator made the primary read-only.
pub(super) fn is_manually_read_only(topology: &Topology) -> bool {
    topology.primary.is_none() && topology.reason == Reason::ManualReadOnly
}

/// Adds the write-enable action once a renewal has recorded `writes_enabled` (`Decision::want_writes_enabled`). It
/// also waits for log flushing to be restored, in case a restarted agent has found an outdated
/// state file.
pub(super) fn enable(ctx: &Context<'_>, local: &LocalState, topology: &Topology, outcome: Outcome) -> Outcome {
    let outcome = Outcome { enables_writes: true, ..outcome };
    match ctx.lease() {
        Some(lease) if lease.writes_enabled && !flushing::is_relaxed(ctx) => {
            outcome.mysql(enable_action(ctx, local, lease, topology))
        }
        _ => outcome,
    }
}

fn enable_action(ctx: &Context<'_>, local: &LocalState, lease: &LocalLease, topology: &Topology) -> MysqlAction {
    let durability = &topology.durability;
    let acknowledgements = match durability.mode {
        DurabilityMode::Lossless if !durability.degraded => local.unmanaged.ack_count(durability.sync_replicas),
        _ => 0,
    };
    // A paused lease is long. Limit the deadline so that an old decision cannot take effect
    // (`docs/internals/hazards.md#14-late-write-enable`).
    let end = lease.until - ctx.view.config.fencing_budget;
    let not_after = if policy::paused_lease(ctx) { end.min(ctx.now + ENABLE_WRITES_WITHIN) } else { end };
    MysqlAction::EnableWrites { not_after, acknowledgements }
}
