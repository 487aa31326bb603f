//! Changes `failover.durability` or `failover.sync_replicas` in a running cluster. The primary records its configured
//! values in `topology`, and those apply to all members regardless of their own configuration
//! (`docs/hazards.md#5-quorum-change`).
//!
//! - Raising the ack count shrinks the quorum, which could miss commits made under the old count. Change MySQL first.
//!   Record it once a later heartbeat is acknowledged, with that heartbeat's watermark as the floor.
//! - A statement that sets the old count may be in flight. Set the new count in a separate action, and verify it after
//!   that completes (`durability::settled`).
//! - Too high a count blocks all commits. Wait until enough members acknowledge, and revert MySQL if one fails before
//!   the change is recorded.
//! - Lowering the count needs a larger quorum. Record it first, then change MySQL.
//! - Changing to `async` invalidates the quorum. Record `degraded`, disable semi-sync in a separate action, then record
//!   `async` with an empty sync set. After a crash, the next agent finds `degraded` and follows its own configuration.
//! - On changing to `lossless`, commits do not wait yet. Record `degraded`, then restore as usual. Every member starts
//!   in the sync set, since any of them may already have semi-sync enabled.
//! - A new primary may have a stale `async` configuration. `lossless` stays while any running agent is configured for
//!   it. The primary alone decides other changes, which give up no guarantee.
//! - While degraded, no quorum applies, so a lower count is recorded at once. A higher one waits, because it would
//!   delay restoring semi-sync.

use std::collections::BTreeMap;

use super::durability::{
    SyncState, able, acknowledged_since, certainly_degraded, follower, primary, record, settled, writing,
};
use super::incident;
use crate::core::case::Case;
use crate::core::changes;
use crate::core::degrade::Counters;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Durability, DurabilityMode, Mode, Role, Topology};
use crate::core::unmanaged::Tracker;
use crate::core::view::Seen;

/// Returns true if the cluster should leave `lossless`: we are configured for `async` and no running agent disagrees.
#[must_use]
pub(super) fn gives_up(case: &Case<'_>, durability: &Durability) -> bool {
    durability.mode == DurabilityMode::Lossless
        && case.view.own.durability == DurabilityMode::Async
        && keepers(case).next().is_none()
}

/// Returns the other agents configured for `lossless`, except those in `observe` mode.
fn keepers<'a>(case: &Case<'a>) -> impl Iterator<Item = &'a str> {
    let keeps = |terms: crate::core::records::Terms| terms.durability == DurabilityMode::Lossless;
    case.others()
        .filter(move |agent| agent.mode != Mode::Observe && agent.proposes.is_some_and(keeps))
        .map(|agent| agent.name.as_str())
}

/// Returns our configured ack count if it exceeds the recorded one and enough members acknowledge.
#[must_use]
pub(super) fn higher_k(case: &Case<'_>, durability: &Durability) -> Option<u32> {
    let wanted = Durability { sync_replicas: case.view.own.sync_replicas, ..durability.clone() };
    (wanted.k() > durability.k() && wanted.is_enough(able(case, durability).count())).then(|| wanted.k())
}

/// Returns why `async` cannot become `lossless` yet.
fn not_yet(case: &Case<'_>) -> Option<String> {
    let topology = &case.topology()?.record;
    if case.facts()?.semi_sync.source.is_none() {
        return Some(
            "the semi-sync plugin is not loaded yet; hint: if this persists, check the agent's log".to_owned(),
        );
    }
    let wanted = Durability { sync_replicas: case.view.own.sync_replicas, ..topology.durability.clone() };
    let follow = topology.members.keys().filter(|name| follower(case, name).is_some()).count();
    (!wanted.is_enough(follow)).then(|| format!("only {follow} of {} required replicas are replicating", wanted.k()))
}

/// Switches between `lossless` and `async`.
pub fn change_mode(case: &Case<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = writing(case)?;
    let durability = &topology.record.durability;
    match (durability.mode, case.view.own.durability) {
        (DurabilityMode::Lossless, DurabilityMode::Async) if gives_up(case, durability) => {
            give_up(case, state, unmanaged, topology)
        }
        (DurabilityMode::Async, DurabilityMode::Lossless) if not_yet(case).is_none() => {
            state.degrade = Counters::unfailed();
            state.setting = None;
            let mut next = Durability {
                mode: DurabilityMode::Lossless,
                degraded: true,
                sync: topology.record.members.keys().filter(|name| *name != case.me()).cloned().collect(),
                sync_replicas: case.view.own.sync_replicas,
                retiring: Vec::new(),
                incarnations: BTreeMap::new(),
                ..durability.clone()
            };
            changes::note_incarnations(&mut next, case);
            let text = "failover.durability is now lossless; automatic failover is off until semi-sync is working";
            Some(recorded(case, topology, next, text.to_owned()))
        }
        _ => None,
    }
}

fn give_up(case: &Case<'_>, state: &mut SyncState, unmanaged: &Tracker, topology: &Seen<Topology>) -> Option<Outcome> {
    let durability = &topology.record.durability;
    if !durability.degraded {
        state.setting = None;
        state.degraded_over = Some(topology.version);
        let next = Durability { degraded: true, ..durability.clone() };
        let text = "failover.durability is changing to async; semi-sync will be disabled";
        return Some(recorded(case, topology, next, text.to_owned()));
    }
    if let Some(first) = certainly_degraded(state, topology) {
        return Some(first);
    }
    let text = "failover.durability is async; disabling semi-sync";
    match settled(case, state, unmanaged, 0) {
        Err(action) => action.map(|action| Outcome::wait(Role::Primary, Reason::DurabilityChanged, text).mysql(action)),
        Ok(_) => {
            state.setting = None;
            let next = Durability {
                mode: DurabilityMode::Async,
                degraded: false,
                sync: Vec::new(),
                sync_replicas: case.view.own.sync_replicas,
                retiring: Vec::new(),
                incarnations: BTreeMap::new(),
                accounts: Default::default(),
                ..durability.clone()
            };
            Some(record(topology, next, Vec::new(), "semi-sync is disabled; recording async durability".to_owned()))
        }
    }
}

/// Changes the ack count.
pub fn change_k(case: &Case<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    let next = Durability { sync_replicas: case.view.own.sync_replicas, ..durability.clone() };
    let (from, to) = (durability.k(), next.k());
    let text = format!("failover.sync_replicas changed from {from} to {to}");
    if to < from {
        return Some(recorded(case, topology, next, text));
    }
    if durability.degraded {
        return None;
    }
    if higher_k(case, durability).is_none() {
        state.setting = None;
        return None;
    }
    let since = match settled(case, state, unmanaged, to) {
        Ok(since) => since,
        Err(action) => {
            let text = format!("failover.sync_replicas: raising the ack count to {to}");
            return action.map(|action| Outcome::wait(Role::Primary, Reason::DurabilityChanged, text).mysql(action));
        }
    };
    let floor = acknowledged_since(case, since, to)?.clone();
    state.setting = None;
    Some(recorded(case, topology, Durability { floor, ..next }, text))
}

/// Writes the new settings and an incident atomically, since the rule repeats until the write succeeds.
fn recorded(case: &Case<'_>, topology: &Seen<Topology>, next: Durability, text: String) -> Outcome {
    let note = incident(case, Reason::DurabilityChanged, case.me(), text.clone());
    record(topology, next, vec![note], text).urgent()
}

/// Explains why our configured durability settings are not in effect, if they are not.
#[must_use]
pub fn note(case: &Case<'_>) -> Option<String> {
    let durability = &writing(case)?.record.durability;
    let own = case.view.own.terms();
    if durability.is_as(&own) {
        return None;
    }
    match (durability.mode, own.durability) {
        (DurabilityMode::Lossless, DurabilityMode::Async) => {
            let keepers: Vec<&str> = keepers(case).collect();
            (!keepers.is_empty()).then(|| {
                format!(
                    "failover.durability is async on {}, but lossless stays in effect while configured on {}",
                    case.me(),
                    keepers.join(", ")
                )
            })
        }
        (DurabilityMode::Async, DurabilityMode::Lossless) => {
            let why = not_yet(case)?;
            Some(format!("failover.durability is lossless on {}, but async is in effect: {why}", case.me()))
        }
        _ => Some(format!(
            "failover.sync_replicas is {} on {}, but {} is in effect (acknowledging replicas: {})",
            own.sync_replicas,
            case.me(),
            durability.k(),
            able(case, durability).count()
        )),
    }
}
