//! Source-side semi-sync: enforces it, degrades when acknowledgements stop, and restores it
//! (`docs/internals/protocol.md#degrading`). [`super::sync_set`] lists the hazards.

use super::counters::{AckState, Counters};
use super::members::{
    acknowledged_since, acknowledging_members, as_lossless_primary, degrades_for, is_acknowledging, record_durability,
};
use super::state::{Marker, SyncState};
use super::unmanaged::Tracker;
use super::{ack_count, settings};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{rehearsals, stalls};
use crate::findings;
use crate::message::incident;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::is_unanswered;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, Role, ServerRecord, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::timers::semi_sync::ATTACH_TIMEOUT;
use crate::model::timing;
use crate::retry;

/// Counts successful and missing acknowledgements.
pub(crate) fn count_acks(ctx: &Context<'_>, state: &mut SyncState, counters: &mut Counters) {
    let Some(topology) = as_lossless_primary(ctx) else {
        return;
    };
    let Some(facts) = ctx.facts() else { return };
    let durability = &topology.record.durability;
    let server = &ctx.view.server;

    let heartbeat = server.heartbeat.as_ref();
    if heartbeat.is_some_and(|heartbeat| heartbeat.epoch == topology.record.epoch) {
        state.promoted_at = None;
    }

    let policy = ctx.view.config.degrade;
    let acks = AckState {
        acknowledged: heartbeat.map(|heartbeat| heartbeat.sent),
        missing: server.unacknowledged,
        were_released: durability.requires_acks() && ctx.detected_bypass().is_some(),
        is_on: facts.semi_sync.source.is_some_and(|source| source.on),
        executed: &facts.executed,
        report_age: timing::report_age(&ctx.view.snapshot),
    };
    let received = |set: &GtidSet| enough_have_received(ctx, durability, set);
    let is_async = !durability.requires_acks();
    counters.observe(policy, is_async, acks, received, ctx.now);
}

/// Returns whether enough acknowledging members for the ack count report that they have received `set`.
fn enough_have_received(ctx: &Context<'_>, durability: &Durability, set: &GtidSet) -> bool {
    let receivers = acknowledging_members(ctx, durability)
        .filter_map(|name| ctx.server_of(name))
        .filter(|server| server.received().contains(set));
    durability.is_enough(receivers.count())
}

/// Degrades after too many consecutive missed acknowledgements, or at once if a promotion or a maintenance leaves too
/// few replicas to acknowledge. Records that before disabling semi-sync.
pub(crate) fn degrade(ctx: &Context<'_>, state: &mut SyncState, counters: &mut Counters) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let semi_sync_is_on = ctx.facts()?.semi_sync.source.is_some_and(|source| source.on);
    if !semi_sync_is_on {
        return None;
    }

    if topology.record.durability.requires_acks() {
        record_degraded_if_needed(ctx, state, counters, topology)
    } else {
        disable_while_degraded(ctx, state, counters, topology)
    }
}

/// Records `degraded` with an incident. `None` if there is no cause that the owner has accepted.
fn record_degraded_if_needed(
    ctx: &Context<'_>,
    state: &mut SyncState,
    counters: &mut Counters,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    let durability = &topology.record.durability;
    let cause = match degrades_for(ctx, durability) {
        Some(name) => format!("{name} is in maintenance"),
        None => automatic_cause(ctx, state, counters, &topology.record)?,
    };

    counters.fail(ctx.now);
    state.degraded_over = Some(topology.version);
    let next = durability.degraded_to_async();
    let text = format!(
        "{cause}; degrading to asynchronous replication: new commits may exist only on the primary, and automatic \
         failover is off"
    );

    // Write the record and the incident atomically. The counters persist until that succeeds, so a failed write is
    // retried at once.
    let incident_op = incident(ctx, Reason::Degraded, ctx.me(), text.clone());
    Some(record_durability(topology, next, vec![incident_op], text))
}

/// Returns why `degrade.allow_times` lets the primary degrade now, if it does.
fn automatic_cause(ctx: &Context<'_>, state: &SyncState, counters: &Counters, topology: &Topology) -> Option<String> {
    let policy = ctx.view.config.degrade;
    let times = policy.times?;

    if let Some(promoted_at) = state.promoted_at {
        let attachable = count_attachable(ctx, topology, promoted_at);
        if !topology.durability.is_enough(attachable) {
            let required = topology.durability.ack_count();
            return Some(format!("{attachable} of {required} required replicas can attach"));
        }
    }

    if !counters.too_many_failures(policy) {
        return None;
    }
    let seconds = policy.period.as_secs_f64();
    Some(format!(
        "no acknowledgement {times} times in a row ({seconds:.1} s each)"
    ))
}

/// Disables semi-sync on a primary that is recorded as degraded. `None` if it stays on so that [`restore`] can proceed.
fn disable_while_degraded(
    ctx: &Context<'_>,
    state: &mut SyncState,
    counters: &Counters,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    let is_for_maintenance = degrades_for(ctx, &topology.record.durability).is_some();
    if !is_for_maintenance && !counters.should_disable(ctx.view.config.degrade) {
        return None;
    }

    if let Some(outcome) = ack_count::confirm_degraded(state, topology) {
        return Some(outcome);
    }

    let text = "degraded: disabling semi-sync";
    let action = MysqlAction::AwaitAcknowledgements { count: 0 };
    Some(Outcome::wait(Role::Primary, Reason::Degraded, text).mysql(action))
}

/// Counts the other members that may still attach and acknowledge after a promotion. A member without an agent cannot,
/// because nothing would change its source to this server.
fn count_attachable(ctx: &Context<'_>, topology: &Topology, promoted_at: Moment) -> usize {
    rehearsals::allowed_replicas(&ctx.view.snapshot, ctx.me())
        .into_iter()
        .filter(|agent| may_attach(ctx, topology, agent, promoted_at))
        .count()
}

/// Returns whether this agent's server may still attach to ours. That is assumed if it has not reported on its server.
fn may_attach(ctx: &Context<'_>, topology: &Topology, agent: &AgentRecord, promoted_at: Moment) -> bool {
    let Some(server) = &agent.server else { return true };

    // The last record of a deposed primary outlasts it.
    let is_deposed = topology.reason == Reason::FastTakeover && server.writable;
    if !server.healthy || is_deposed || rehearsals::is_excluded(topology, agent) {
        return false;
    }

    let has_problem =
        rehearsals::has_diverged(server) || is_refused(ctx, agent, server) || stalls::cannot_attach(agent);
    let has_time_to_retry = ctx.now.since(promoted_at) <= ATTACH_TIMEOUT;
    !has_problem || has_time_to_retry
}

/// Returns whether our server has turned a member away, according to its channel or else to its last trial login. An
/// attempt without an answer, such as a timeout, may succeed next time.
fn is_refused(ctx: &Context<'_>, agent: &AgentRecord, server: &ServerRecord) -> bool {
    if let Some(source) = &server.source
        && source.address == ctx.view.config.address
    {
        if source.io_running {
            return false;
        }
        if source.error.as_deref().is_some_and(|error| !is_unanswered(error)) {
            return true;
        }
    }

    rehearsals::between(agent, ctx.me()).is_some_and(|rehearsal| rehearsal.refused)
}

/// Commits a marker if commits are blocked and a member has since enabled semi-sync
/// (`docs/internals/hazards.md#16-stuck-commits`). An IO thread can reconnect unnoticed between two probes, so a marker
/// that had no effect is repeated with backoff.
pub(crate) fn write_marker(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    state
        .markers
        .retain(|name, _| durability.sync.contains(name) && is_acknowledging(ctx, name));
    if !durability.requires_acks() {
        return None;
    }

    let Some(blocked_since) = ctx.view.server.unacknowledged else {
        note_no_marker_needed(ctx, state, durability);
        return None;
    };

    // A heartbeat is reported only after its timeout, so it may have been waiting already when a member joined. Such a
    // member needs a marker after all.
    state
        .markers
        .retain(|_, marker| marker.joined.is_none_or(|joined| joined <= blocked_since));

    let name = member_needing_marker(ctx, state, durability)?;
    let request = match state.markers.get(name) {
        None => Marker::requested(ctx.now, 0),
        Some(ineffective) if ineffective.sent => Marker::requested(ctx.now, ineffective.retries + 1),
        Some(pending) => *pending,
    };
    state.markers.insert(name.clone(), request);

    if !ctx.attempts(MysqlKind::CommitMarker).since(request.at).has_returned() {
        let text = format!("commits are blocked; writing a marker, which releases them if {name} acknowledges it");
        return Some(Outcome::wait(Role::Primary, Reason::Blocked, text).mysql(MysqlAction::CommitMarker));
    }

    // One marker covers every member that was acknowledging when it was requested.
    for marker in state.markers.values_mut() {
        if marker.at <= request.at {
            *marker = Marker {
                at: ctx.now,
                sent: true,
                ..request
            };
        }
    }
    None
}

/// Notes that the acknowledging members need no marker. No commit is waiting, and any later commit acts as one.
fn note_no_marker_needed(ctx: &Context<'_>, state: &mut SyncState, durability: &Durability) {
    for name in acknowledging_members(ctx, durability) {
        let joined = match state.markers.get(name) {
            Some(marker) => marker.joined,
            None => Some(ctx.now),
        };
        let marker = Marker {
            at: ctx.now,
            sent: true,
            retries: 0,
            joined,
        };
        state.markers.insert(name.clone(), marker);
    }
}

/// Returns an acknowledging member whose marker has not been sent yet, or is due to be repeated.
fn member_needing_marker<'a>(
    ctx: &'a Context<'_>,
    state: &SyncState,
    durability: &'a Durability,
) -> Option<&'a String> {
    // With too few replicas, each repeated marker would block a session until the connections ran out.
    let may_repeat = durability.is_enough(acknowledging_members(ctx, durability).count());

    acknowledging_members(ctx, durability).find(|name| match state.markers.get(*name) {
        Some(marker) if marker.sent => may_repeat && retry::MARKER.after(marker.retries).is_due(marker.at, ctx.now),
        _ => true,
    })
}

/// Reconfigures semi-sync if it does not match the recorded ack count, or a pending increase.
pub(crate) fn enforce(ctx: &Context<'_>, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;

    let member_acks = settings::higher_ack_count(ctx, durability).unwrap_or(durability.ack_count());
    let count = unmanaged.ack_count(member_acks);
    if !durability.requires_acks() || ctx.facts()?.semi_sync.waits_for_exactly(count) {
        return None;
    }

    let text = format!("configuring semi-sync with ack count {count}");
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::AwaitAcknowledgements { count }))
}

/// Enables semi-sync once enough members acknowledge. Clears `degraded` after a later heartbeat is acknowledged.
pub(crate) fn restore(
    ctx: &Context<'_>,
    state: &mut SyncState,
    counters: &Counters,
    unmanaged: &Tracker,
) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    if !durability.degraded || settings::is_leaving_lossless(ctx, durability) {
        return None;
    }

    let enough_acknowledge = durability.is_enough(acknowledging_members(ctx, durability).count());
    let degrades_for_maintenance = degrades_for(ctx, durability).is_some();
    // After a bypass, semi-sync is on already, and the replicas were not at fault.
    let may_restore = durability.requires_acks() || counters.may_restore(ctx.view.config.degrade);
    if !enough_acknowledge || degrades_for_maintenance || !may_restore {
        state.ack_count_change = None;
        return None;
    }

    let since = match ack_count::enforced_since(ctx, state, unmanaged, durability.ack_count()) {
        Ok(since) => since,
        Err(action) => {
            let text = "enough replicas can acknowledge; enabling semi-sync";
            return action.map(|action| Outcome::wait(Role::Primary, Reason::Degraded, text).mysql(action));
        }
    };

    let watermark = acknowledged_since(ctx, since, durability.ack_count())?;
    state.ack_count_change = None;
    state.restored_over = Some(topology.version);

    let next = Durability {
        degraded: false,
        bypass: None,
        floor: watermark.clone(),
        ..durability.clone()
    };
    let text = "semi-sync is working; no longer degraded".to_owned();
    Some(record_durability(topology, next, Vec::new(), text).urgent())
}

/// Says why commits wait and how to go on, if too few replicas acknowledge them.
pub(crate) fn describe_wait(ctx: &Context<'_>) -> Option<Message> {
    let durability = &as_lossless_primary(ctx)?.record.durability;
    if ctx.view.server.unacknowledged.is_none() || !durability.requires_acks() {
        return None;
    }

    let required = durability.ack_count();
    let count = acknowledging_members(ctx, durability).count();
    let problem = if durability.is_enough(count) {
        "the replicas seem to be connected, but the commit has not reached enough of them".to_owned()
    } else {
        format!("commits wait until enough replicas are back ({count} of {required} can acknowledge)")
    };
    Some(Message::new(problem).with_hint(findings::DEGRADE_HINT))
}

/// Describes why this primary is degraded, if it is.
pub(crate) fn describe(ctx: &Context<'_>) -> Option<Message> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    if !durability.degraded {
        return None;
    }

    if let Some(filter) = &ctx.facts()?.heartbeat_not_logged {
        return Some(
            filter
                .clone()
                .context("degraded: no replica can acknowledge a heartbeat"),
        );
    }
    if let Some(bypass) = durability.bypass {
        let description = Message::new(format!("degraded: {bypass}"));
        return Some(match ctx.attempts(MysqlKind::ResetSemiSync).failure() {
            Some(failure) => description.and(failure.why.clone().context("cannot reset semi-sync")),
            None => description,
        });
    }

    let count = acknowledging_members(ctx, durability).count();
    let commits_wait = ctx.facts()?.semi_sync.waits_for(durability.ack_count());
    let text = if !durability.is_enough(count) {
        format!(
            "degraded: {count} of {} required replicas can acknowledge, so semi-sync and automatic failover are off",
            durability.ack_count()
        )
    } else if commits_wait {
        "degraded: semi-sync is enabled, waiting for the first acknowledgement".to_owned()
    } else {
        "degraded: about to enable semi-sync".to_owned()
    };
    Some(text.into())
}
