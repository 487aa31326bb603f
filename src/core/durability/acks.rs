//! Replica-side semi-sync. A replica acknowledges only while it is in the sync set ([`super::sync_set`]).

use super::eviction;
use super::members::retry_is_due;
use crate::core::context::Case;
use crate::core::decision::Outcome;
use crate::core::eligibility::problems;
use crate::core::recovery::preconditions;
use crate::model::action::MysqlAction;
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{DurabilityMode, Role};

/// Keeps replica-side semi-sync on exactly while this server is in the sync set. Publishes the intent before enabling.
pub(crate) fn reconcile(case: &Case<'_>) -> Option<Outcome> {
    let on = required_change(case)?;
    if on && !announced(case) {
        let text = "this replica is in the sync set; preparing to enable semi-sync";
        return Some(Outcome::wait(Role::Replica, Reason::Following, text).urgent());
    }
    let text = match on {
        true => "enabling semi-sync on this replica",
        false => "disabling semi-sync: this replica is not an active member of the sync set",
    };
    Some(Outcome::wait(Role::Replica, Reason::Following, text).mysql(MysqlAction::Acknowledge { on }))
}

/// Disables replica-side semi-sync, ahead of the rules that make a replica wait. Otherwise a diverged or broken replica
/// would keep acknowledging and stay in the sync set without ever voting.
pub(crate) fn disable(case: &Case<'_>) -> Option<Outcome> {
    if required_change(case)? { None } else { reconcile(case) }
}

/// Returns the required replica-side semi-sync setting, or `None` if the agent should leave it unchanged.
fn required_change(case: &Case<'_>) -> Option<bool> {
    let master = case.others_master()?;
    let topology = &case.topology()?.record;
    let facts = case.facts()?;
    let channel = facts.channel.as_ref()?;
    let replica = facts.semi_sync.replica?;
    if master.record.epoch != topology.epoch || channel.source != master.record.address || !case.healthy() {
        return None;
    }
    let lossless = topology.durability.mode == DurabilityMode::Lossless;
    let on = lossless && allowed(case);
    // Without the source plugin, semi-sync never activates and we would restart the IO thread endlessly.
    if on && case.agent(&master.record.name).is_some_and(problems::waits_for_nobody) {
        return None;
    }
    let as_it_should = match on {
        // The status stays off until the IO thread has connected.
        true => channel.io != IoThread::Yes || (replica.enabled && replica.active),
        false => !replica.enabled && !replica.active,
    };
    // In `async` mode no commit waits, so the setting is left to the operator.
    (!as_it_should && lossless && retry_is_due(case)).then_some(on)
}

/// Whether `topology` lets this server acknowledge.
pub(crate) fn allowed(case: &Case<'_>) -> bool {
    if preconditions::leaving(case) {
        return false;
    }
    let durability = case.topology().map(|topology| &topology.record.durability);
    durability
        .is_some_and(|durability| durability.counts_on(case.me()) && eviction::accounts_are_recorded(case, durability))
}

/// Returns true if our record in ZooKeeper says that we acknowledge. The `topology` in the same snapshot is at least as
/// recent.
pub(crate) fn announced(case: &Case<'_>) -> bool {
    case.agent(case.me())
        .and_then(|agent| agent.server.as_ref())
        .is_some_and(|server| server.acknowledges == Some(true))
}
