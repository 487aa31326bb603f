//! Changes `failover.durability` or `failover.sync_replicas` in a running cluster. The primary records its configured
//! values in `topology`, and those apply to all members regardless of their own configuration
//! (`docs/internals/hazards.md#5-quorum-change`).
//!
//! - Raising the ack count shrinks the quorum, which could miss commits made under the old count. Change MySQL first.
//!   Record it once a later heartbeat is acknowledged, with that heartbeat's watermark as the floor.
//! - A statement that sets the old count may be in flight. Set the new count in a separate action, and verify it after
//!   that completes (`ack_count::enforced_since`).
//! - Too high a count blocks all commits. Wait until enough members acknowledge, and revert MySQL if one fails before
//!   the change is recorded.
//! - Lowering the count needs a larger quorum. Record it first, then change MySQL.
//! - Changing to `async` invalidates the quorum. Record `degraded`, disable semi-sync in a separate action, then record
//!   `async` with an empty sync set. After a crash, the next agent finds `degraded` and follows its own configuration.
//! - On changing to `lossless`, commits do not wait yet. Record `degraded`, then restore as usual. Every member starts
//!   in the sync set, since any of them may already have semi-sync enabled. Non-sync members have confirmed
//!   that they do not.
//! - A new primary may have a stale `async` configuration. `lossless` stays while any running agent is configured for
//!   it. The primary alone decides other changes, which give up no guarantee.
//! - While degraded, no quorum applies, so a lower count is recorded at once. A higher one waits, because it would
//!   delay restoring semi-sync.

use super::ack_count;
use super::members::{
    acknowledged_since, acknowledging_members, as_lossless_primary, as_writable_primary, record_durability,
    replica_record,
};
use super::state::SyncState;
use super::unmanaged::Tracker;
use crate::context::Context;
use crate::decision::Outcome;
use crate::message::incident;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Durability, DurabilityMode, Mode, Role, Topology};
use crate::model::snapshot::Versioned;
use crate::records::topology;

/// Returns true if the cluster should leave `lossless`: we are configured for `async` and no running agent disagrees.
pub(super) fn is_leaving_lossless(ctx: &Context<'_>, durability: &Durability) -> bool {
    durability.mode == DurabilityMode::Lossless
        && ctx.view.config.durability == DurabilityMode::Async
        && lossless_agents(ctx).next().is_none()
}

/// Returns the other agents configured for `lossless`, except those in `observe` mode.
fn lossless_agents<'a>(ctx: &Context<'a>) -> impl Iterator<Item = &'a str> {
    ctx.others()
        .filter(move |agent| agent.mode != Mode::Observe && agent.proposes.durability == DurabilityMode::Lossless)
        .map(|agent| agent.name.as_str())
}

/// Returns our configured ack count if it exceeds the recorded one, enough members acknowledge, and the cluster is not
/// degraded.
pub(super) fn higher_ack_count(ctx: &Context<'_>, durability: &Durability) -> Option<u32> {
    let configured = with_configured_ack_count(ctx, durability);
    if durability.degraded || configured.ack_count() <= durability.ack_count() {
        return None;
    }

    let acknowledging = acknowledging_members(ctx, durability).count();
    if !configured.is_enough(acknowledging) {
        return None;
    }
    Some(configured.ack_count())
}

fn with_configured_ack_count(ctx: &Context<'_>, durability: &Durability) -> Durability {
    Durability {
        sync_replicas: ctx.view.config.sync_replicas,
        ..durability.clone()
    }
}

/// Returns why `async` cannot become `lossless` yet.
fn why_not_lossless(ctx: &Context<'_>) -> Option<Message> {
    let topology = &ctx.topology()?.record;
    if ctx.facts()?.semi_sync.source.is_none() {
        let why = Message::new("the semi-sync plugin is not loaded yet");
        return Some(why.with_hint("if this persists, check the agent's log"));
    }

    let configured = with_configured_ack_count(ctx, &topology.durability);
    let replicating = topology
        .members
        .keys()
        .filter(|name| replica_record(ctx, name).is_some_and(|agent| !agent.non_sync))
        .count();
    if configured.is_enough(replicating) {
        return None;
    }

    let required = configured.ack_count();
    Some(format!("only {replicating} of {required} required replicas are replicating").into())
}

/// Switches between `lossless` and `async`, if our configuration asks for that and the cluster is ready.
pub(crate) fn change_mode(ctx: &Context<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = as_writable_primary(ctx)?;
    let durability = &topology.record.durability;
    if is_leaving_lossless(ctx, durability) {
        return leave_lossless(ctx, state, unmanaged, topology);
    }

    let wants_lossless = ctx.view.config.durability == DurabilityMode::Lossless;
    if durability.mode == DurabilityMode::Async && wants_lossless && why_not_lossless(ctx).is_none() {
        return Some(enter_lossless(ctx, state, topology));
    }
    None
}

/// Records `lossless`, at first as degraded, with all replicas in the sync set except the non-sync ones.
fn enter_lossless(ctx: &Context<'_>, state: &mut SyncState, topology: &Versioned<Topology>) -> Outcome {
    state.ack_count_change = None;

    let durability = &topology.record.durability;
    let members = topology.record.members.iter();
    let sync = members
        .filter(|(name, member)| *name != ctx.me() && !member.non_sync)
        .map(|(name, _)| name.clone())
        .collect();
    let mut next = Durability {
        degraded: true,
        sync,
        accounts: durability.accounts.clone(),
        ..as_configured(ctx, durability)
    };
    topology::record_incarnations(&mut next, ctx);

    let text = "failover.durability is now lossless; automatic failover is off until semi-sync is working";
    record_with_incident(ctx, topology, next, text.to_owned())
}

/// Takes the next step towards `async`: records `degraded`, disables semi-sync, and then records the new mode. `None`
/// while waiting for a reading that confirms that semi-sync is off.
fn leave_lossless(
    ctx: &Context<'_>,
    state: &mut SyncState,
    unmanaged: &Tracker,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    let durability = &topology.record.durability;
    if durability.requires_acks() {
        state.ack_count_change = None;
        state.degraded_over = Some(topology.version);

        let next = durability.degraded_to_async();
        let text = "failover.durability is changing to async; semi-sync will be disabled";
        return Some(record_with_incident(ctx, topology, next, text.to_owned()));
    }

    if let Some(outcome) = ack_count::confirm_degraded(state, topology) {
        return Some(outcome);
    }

    if let Err(action) = ack_count::enforced_since(ctx, state, unmanaged, 0) {
        let text = "failover.durability is async; disabling semi-sync";
        return action.map(|action| Outcome::wait(Role::Primary, Reason::DurabilityChanged, text).mysql(action));
    }
    state.ack_count_change = None;

    let next = as_configured(ctx, durability);
    let text = "semi-sync is disabled; recording async durability".to_owned();
    Some(record_durability(topology, next, Vec::new(), text))
}

/// Returns a record with our configured settings and no sync set. The floor and the account locks outlast the change.
fn as_configured(ctx: &Context<'_>, old: &Durability) -> Durability {
    let empty = Durability::without_members(ctx.view.config.durability_settings());
    Durability {
        evicted: old.evicted.clone(),
        floor: old.floor.clone(),
        unknown: old.unknown.clone(),
        ..empty
    }
}

/// Applies a changed `failover.sync_replicas`. A lower count is recorded at once. A higher one is first set in MySQL,
/// and recorded once that many members have acknowledged a heartbeat.
pub(crate) fn change_ack_count(ctx: &Context<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    let mut next = with_configured_ack_count(ctx, durability);

    let from = durability.ack_count();
    let to = next.ack_count();
    let text = format!("failover.sync_replicas changed from {from} to {to}");
    if to < from {
        return Some(record_with_incident(ctx, topology, next, text));
    }

    if durability.degraded {
        return None;
    }
    if higher_ack_count(ctx, durability).is_none() {
        state.ack_count_change = None;
        return None;
    }

    let since = match ack_count::enforced_since(ctx, state, unmanaged, to) {
        Ok(since) => since,
        Err(action) => {
            let text = format!("failover.sync_replicas: raising the ack count to {to}");
            return action.map(|action| Outcome::wait(Role::Primary, Reason::DurabilityChanged, text).mysql(action));
        }
    };

    next.floor = acknowledged_since(ctx, since, to)?.clone();
    state.ack_count_change = None;
    Some(record_with_incident(ctx, topology, next, text))
}

/// Writes the new settings and an incident atomically, since the rule repeats until the write succeeds.
fn record_with_incident(ctx: &Context<'_>, topology: &Versioned<Topology>, next: Durability, text: String) -> Outcome {
    let incident_op = incident(ctx, Reason::DurabilityChanged, ctx.me(), text.clone());
    record_durability(topology, next, vec![incident_op], text).urgent()
}

/// Explains why our configured durability settings are not in effect, if they are not.
pub(crate) fn describe(ctx: &Context<'_>) -> Option<Message> {
    let durability = &as_writable_primary(ctx)?.record.durability;
    let configured = ctx.view.config.durability_settings();
    if durability.matches(&configured) {
        return None;
    }

    match (durability.mode, configured.durability) {
        (DurabilityMode::Lossless, DurabilityMode::Async) => {
            let names: Vec<&str> = lossless_agents(ctx).collect();
            if names.is_empty() {
                return None;
            }

            Some(Message::new(format!(
                "failover.durability is async on {}, but lossless stays in effect while configured on {}",
                ctx.me(),
                names.join(", ")
            )))
        }
        (DurabilityMode::Async, DurabilityMode::Lossless) => {
            let why = why_not_lossless(ctx)?;
            let subject = format!(
                "failover.durability is lossless on {}, but async is in effect",
                ctx.me()
            );
            Some(why.context(subject))
        }
        _ => Some(Message::new(format!(
            "failover.sync_replicas is {} on {}, but {} is in effect (acknowledging replicas: {})",
            configured.sync_replicas,
            ctx.me(),
            durability.ack_count(),
            acknowledging_members(ctx, durability).count()
        ))),
    }
}
