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
    let text = match on {
        true => "enabling semi-sync on this replica",
        false => "disabling semi-sync: this replica is not an active member of the sync set",
    };
    Some(Outcome::wait(Role::Replica, Reason::Replicating, text).mysql(MysqlAction::Acknowledge { on }))
}

/// Disables replica-side semi-sync, ahead of the phases in which a replica waits. Otherwise a diverged or broken
/// replica would keep acknowledging and stay in the sync set without ever voting.
pub(crate) fn disable(ctx: &Context<'_>) -> Option<Outcome> {
    if required_change(ctx)? { None } else { reconcile(ctx) }
}

/// Returns the required replica-side semi-sync setting, or `None` if the agent should leave it unchanged.
fn required_change(ctx: &Context<'_>) -> Option<bool> {
    let master = ctx.others_master()?;
    let topology = &ctx.topology()?.record;
    let facts = ctx.facts()?;
    let channel = facts.channel.as_ref();
    let replica = facts.semi_sync.replica?;
    // Any other replica's semi-sync is set when its source changes to the primary. A cascade may never do that.
    // An unexpected server may be somebody else's replica.
    let is_outside = non_sync::is_local_outside(ctx) && ctx.unexpected_uuid().is_none();
    let has_source = is_outside || channel.is_some_and(|channel| channel.source == master.record.address);
    if master.record.epoch != topology.epoch || !has_source || !ctx.healthy() {
        return None;
    }
    let lossless = topology.durability.has_sync_set();
    let on = lossless && allowed(ctx);
    // Without the source plugin, semi-sync never activates and we would restart the IO thread endlessly.
    if on
        && ctx
            .agent(&master.record.name)
            .is_some_and(|agent| problems::has(agent, IneligibleKind::SemiSync))
    {
        return None;
    }
    let is_correct = match on {
        // The status stays off until the IO thread has connected.
        true => channel.is_none_or(|channel| channel.io != IoThread::Yes) || (replica.enabled && replica.active),
        false => !replica.enabled && !replica.active,
    };
    // In `async` mode no commit waits, so the setting is left to the operator, except on a non-sync replica.
    (!is_correct && (lossless || is_outside) && !ctx.attempts(MysqlKind::Acknowledge).is_withheld()).then_some(on)
}

/// Whether `topology` lets this server acknowledge.
pub(crate) fn allowed(ctx: &Context<'_>) -> bool {
    if preconditions::must_stop_acknowledging(ctx) {
        return false;
    }
    let durability = ctx.topology().map(|topology| &topology.record.durability);
    // A detached replica must not end the degraded state.
    durability
        .filter(|durability| durability.is_enforced() || !ctx.is_detached())
        .is_some_and(|durability| durability.counts_on(ctx.me()) && eviction::accounts_are_recorded(ctx, durability))
}

/// Returns true if our record in ZooKeeper says that we acknowledge. The `topology` in the same snapshot is at least as
/// recent.
pub(crate) fn announced(ctx: &Context<'_>) -> bool {
    ctx.server_of(ctx.me()).is_some_and(|server| server.acknowledges)
}
