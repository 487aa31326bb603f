//! Replica-side semi-sync. A replica acknowledges only while it is in the sync set ([`super::sync_set`]).

use super::eviction;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{non_sync, problems};
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{IneligibleKind, Role};
use crate::recovery::preconditions;

/// Keeps replica-side semi-sync on exactly while this server is in the sync set. Publishes the intent before enabling.
pub(crate) fn reconcile(ctx: &Context<'_>) -> Option<Outcome> {
    let on = required_change(ctx)?;
    if on && !announced(ctx) {
        let text = "this replica is in the sync set; preparing to enable semi-sync";
        return Some(Outcome::wait(Role::Replica, Reason::Replicating, text).urgent());
    }

    let text = if on {
        "enabling semi-sync on this replica"
    } else {
        "disabling semi-sync: this replica is not an active member of the sync set"
    };
    Some(Outcome::wait(Role::Replica, Reason::Replicating, text).mysql(MysqlAction::Acknowledge { on }))
}

/// Disables replica-side semi-sync, ahead of the phases in which a replica waits. Otherwise a diverged or broken
/// replica would keep acknowledging and stay in the sync set without ever voting.
pub(crate) fn disable(ctx: &Context<'_>) -> Option<Outcome> {
    let must_disable = required_change(ctx) == Some(false);
    if !must_disable {
        return None;
    }
    reconcile(ctx)
}

/// Returns the required replica-side semi-sync setting, or `None` if the agent should leave it unchanged.
fn required_change(ctx: &Context<'_>) -> Option<bool> {
    let master = &ctx.others_master()?.record;
    let topology = &ctx.topology()?.record;
    let semi_sync = ctx.facts()?.semi_sync.replica?;
    if master.epoch != topology.epoch || !ctx.healthy() || ctx.attempts(MysqlKind::Acknowledge).is_withheld() {
        return None;
    }

    // A replica with another source gets its setting when it changes its source to the primary. A non-sync replica is
    // handled here whatever its source, because in a cascade it may never make that change. That exception does not
    // cover an unexpected server, which may be somebody else's replica.
    let is_non_sync = non_sync::is_local_outside_sync_set(ctx) && ctx.unexpected_uuid().is_none();
    let source_is_primary = ctx.channel().is_some_and(|channel| channel.source == master.address);
    if !source_is_primary && !is_non_sync {
        return None;
    }

    // In `async` mode no commit waits, so the setting is left to the operator, except on a non-sync replica.
    let has_sync_set = topology.durability.has_sync_set();
    if !has_sync_set && !is_non_sync {
        return None;
    }

    let should_acknowledge = has_sync_set && allowed(ctx);
    if !should_acknowledge {
        let is_off = !semi_sync.enabled && !semi_sync.active;
        return if is_off { None } else { Some(false) };
    }

    // Without the source plugin, semi-sync never activates and we would restart the IO thread endlessly.
    let primary = ctx.agent(&master.name);
    if primary.is_some_and(|primary| problems::has(primary, IneligibleKind::SemiSync)) {
        return None;
    }

    // The status stays off until the IO thread has connected.
    let is_connected = ctx.channel().is_some_and(|channel| channel.io == IoThread::Yes);
    let is_on = semi_sync.enabled && semi_sync.active;
    if !is_connected || is_on {
        return None;
    }
    Some(true)
}

/// Returns whether `topology` lets this server acknowledge.
pub(crate) fn allowed(ctx: &Context<'_>) -> bool {
    if preconditions::must_stop_acknowledging(ctx) {
        return false;
    }
    let Some(topology) = ctx.topology() else { return false };
    let durability = &topology.record.durability;

    // A detached replica must not end the degraded state.
    if ctx.is_detached() && !durability.is_enforced() {
        return false;
    }

    durability.counts_on(ctx.me()) && eviction::accounts_are_recorded(ctx, durability)
}

/// Returns true if our record in ZooKeeper says that we acknowledge. The `topology` in the same snapshot is at least as
/// recent.
pub(crate) fn announced(ctx: &Context<'_>) -> bool {
    ctx.server_of(ctx.me()).is_some_and(|server| server.acknowledges)
}
