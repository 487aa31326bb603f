//! Source-side semi-sync: enforces it, degrades when acknowledgements stop, and restores it
//! (`docs/internals/protocol.md#degrading`). [`super::sync_set`] lists the hazards.

use std::time::Duration;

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
use crate::message::incident;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, Role, ServerRecord, Topology};
use crate::model::time::Moment;
use crate::model::timing;
use crate::retry;

/// How long after a promotion a replica that reports a problem may still attach. It retries every second.
const ATTACH_TIMEOUT: Duration = Duration::from_millis(1500);

/// Updates the counters. `missed` carries their failures over to this server's next term.
pub(crate) fn count_acks(ctx: &Context<'_>, state: &mut SyncState, missed: &mut Option<Counters>) {
    let (Some(topology), Some(facts)) = (as_lossless_primary(ctx), ctx.facts()) else {
        return;
    };
    let durability = &topology.record.durability;
    let server = &ctx.view.server;
    let executed = &facts.executed;
    if server
        .heartbeat
        .as_ref()
        .is_some_and(|heartbeat| heartbeat.epoch == topology.record.epoch)
    {
        state.promoted_at = None;
    }
    let acknowledged = server.heartbeat.as_ref().map(|heartbeat| heartbeat.sent);
    let report_age = timing::report_age(&ctx.view.snapshot);
    let acks = AckState {
        acknowledged,
        missing: server.unacknowledged,
        executed,
        report_age,
    };
    let received = |set: &GtidSet| {
        let has_received = |name: &&String| {
            let record = ctx.server_of(name);
            record.is_some_and(|record| record.received().contains(set))
        };
        durability.is_enough(acknowledging_members(ctx, durability).filter(has_received).count())
    };

    if let Some(earlier) = missed.take() {
        state.degrade = earlier;
    }
    state
        .degrade
        .observe(ctx.view.config.degrade, durability.degraded, acks, received, ctx.now);

    let (failures, _) = state.degrade.consecutive();
    if (failures > 0 || server.unacknowledged.is_some()) && !durability.degraded {
        *missed = Some(state.degrade.clone());
    }
}

/// Degrades after too many consecutive missed acknowledgements, or at once if a promotion or a maintenance leaves too
/// few replicas to acknowledge. Records that before disabling semi-sync.
pub(crate) fn degrade(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    let policy = ctx.view.config.degrade;
    let on = ctx.facts()?.semi_sync.source.is_some_and(|source| source.on);
    let planned = degrades_for(ctx, durability);
    if durability.degraded {
        if !on
            || (state.degrade.may_restore(policy) && planned.is_none() && !replicas_are_detached(ctx, &topology.record))
        {
            return None;
        }
        if let Some(outcome) = ack_count::confirm_degraded(state, topology) {
            return Some(outcome);
        }
        let text = "degraded: disabling semi-sync";
        let action = MysqlAction::AwaitAcknowledgements { count: 0 };
        return Some(Outcome::wait(Role::Primary, Reason::Degraded, text).mysql(action));
    }
    let times = policy.times.filter(|_| on)?;
    let running = state.promoted_at.map(|at| running_replicas(ctx, &topology.record, at));
    let cause = if let Some(running) = running.filter(|running| !durability.is_enough(*running)) {
        // Semi-sync returns only after the usual number of successes.
        state.degrade = Counters::default();
        format!("{running} of {} required replicas can attach", durability.ack_count())
    } else if let Some(name) = planned {
        format!("{name} is in maintenance")
    } else if state.degrade.too_many_failures(policy) {
        format!(
            "no acknowledgement {times} times in a row ({:.1} s each)",
            policy.period.as_secs_f64()
        )
    } else {
        return None;
    };
    state.degraded_over = Some(topology.version);
    let text = format!(
        "{cause}; degrading to asynchronous replication: new commits may exist only on the primary, and automatic \
         failover is off"
    );
    let next = Durability {
        degraded: true,
        ..durability.clone()
    };
    let incident_op = incident(ctx, Reason::Degraded, ctx.me(), text.clone());
    // Write both atomically. The counters persist until that succeeds, so a failed write is retried at once.
    Some(record_durability(topology, next, vec![incident_op], text))
}

/// Returns whether no replica can acknowledge until it has been cloned. A clone needs commits to finish.
fn replicas_are_detached(ctx: &Context<'_>, topology: &Topology) -> bool {
    !topology.detached.is_empty()
        && topology
            .members
            .keys()
            .all(|name| name == ctx.me() || topology.is_detached(name))
}

/// Counts the other members that may still attach and acknowledge. A member without an agent cannot, because nothing
/// would change its source to this server. Neither can a deposed primary, whose last record outlasts it.
fn running_replicas(ctx: &Context<'_>, topology: &Topology, promoted_at: Moment) -> usize {
    let is_deposed = |server: &ServerRecord| topology.reason == Reason::FastTakeover && server.writable;
    let is_late = ctx.now.since(promoted_at) > ATTACH_TIMEOUT;
    let is_refused = |agent: &AgentRecord, server: &ServerRecord| {
        let source = server
            .source
            .as_ref()
            .filter(|source| source.address == ctx.view.config.address);
        source.is_none_or(|source| !source.io_running)
            && (source.is_some_and(|source| source.error.is_some())
                || rehearsals::between(agent, ctx.me()).is_some_and(|found| found.refused))
    };
    let is_lost = |agent: &AgentRecord, server: &ServerRecord| {
        let is_stuck = rehearsals::has_diverged(server) || is_refused(agent, server) || stalls::cannot_attach(agent);
        !server.healthy || is_deposed(server) || rehearsals::is_excluded(topology, agent) || (is_late && is_stuck)
    };
    let agents = rehearsals::allowed_replicas(&ctx.view.snapshot, ctx.me()).into_iter();
    agents
        .filter(|agent| agent.server.as_ref().is_none_or(|server| !is_lost(agent, server)))
        .count()
}

/// Commits a marker if commits are blocked and a member has since enabled semi-sync
/// (`docs/internals/hazards.md#16-stuck-commits`). An IO thread can reconnect unnoticed between two probes, so a marker
/// that had no effect is repeated with backoff.
pub(crate) fn write_marker(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    state
        .marked
        .retain(|name, _| durability.sync.contains(name) && is_acknowledging(ctx, name));
    if durability.degraded {
        return None;
    }
    if ctx.view.server.unacknowledged.is_none() {
        // Any later commit acts as a marker.
        for name in acknowledging_members(ctx, durability) {
            let joined = state.marked.get(name).map_or(Some(ctx.now), |marker| marker.joined);
            state.marked.insert(
                name.clone(),
                Marker {
                    at: ctx.now,
                    sent: true,
                    retries: 0,
                    joined,
                },
            );
        }
        return None;
    }
    // A heartbeat is reported only after its timeout, so it may have been waiting already when a member joined.
    state
        .marked
        .retain(|_, marker| marker.joined <= ctx.view.server.unacknowledged);
    let is_overdue = |marker: &Marker| retry::MARKER.after(marker.retries).is_due(marker.at, ctx.now);
    // With too few replicas, each marker would block a session until the connections ran out.
    let enough = durability.is_enough(acknowledging_members(ctx, durability).count());
    let due = |name: &&String| {
        state
            .marked
            .get(*name)
            .is_none_or(|marker| !marker.sent || (enough && is_overdue(marker)))
    };
    let name = acknowledging_members(ctx, durability).find(due)?;
    let marker = state.marked.entry(name.clone()).or_insert(Marker {
        at: ctx.now,
        sent: false,
        retries: 0,
        joined: None,
    });
    if marker.sent {
        *marker = Marker {
            at: ctx.now,
            sent: false,
            retries: marker.retries + 1,
            joined: None,
        };
    }
    let asked = *marker;
    if ctx.attempts(MysqlKind::CommitMarker).since(asked.at).has_returned() {
        // One marker covers every member that was acknowledging when it was requested.
        let sent = Marker {
            at: ctx.now,
            sent: true,
            ..asked
        };
        let served = |name: &&String| state.marked.get(*name).is_some_and(|marker| marker.at <= asked.at);
        let served: Vec<String> = acknowledging_members(ctx, durability).filter(served).cloned().collect();
        state.marked.extend(served.into_iter().map(|name| (name, sent)));
        return None;
    }
    let text = format!("commits are blocked; writing a marker, which releases them if {name} acknowledges it");
    Some(Outcome::wait(Role::Primary, Reason::Blocked, text).mysql(MysqlAction::CommitMarker))
}

/// Reconfigures semi-sync if it does not match the recorded ack count, or a pending increase.
pub(crate) fn enforce(ctx: &Context<'_>, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    let count = unmanaged.ack_count(settings::higher_ack_count(ctx, durability).unwrap_or(durability.ack_count()));
    if durability.degraded || ctx.facts()?.semi_sync.waits_for_exactly(count) {
        return None;
    }
    let text = format!("configuring semi-sync with ack count {count}");
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::AwaitAcknowledgements { count }))
}

/// Enables semi-sync once enough members acknowledge. Clears `degraded` after a later heartbeat is acknowledged.
pub(crate) fn restore(ctx: &Context<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    if !durability.degraded || settings::is_leaving_lossless(ctx, durability) {
        return None;
    }
    let enough = durability.is_enough(acknowledging_members(ctx, durability).count());
    if !enough || degrades_for(ctx, durability).is_some() || !state.degrade.may_restore(ctx.view.config.degrade) {
        state.setting = None;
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
    state.setting = None;
    state.restored_over = Some(topology.version);
    let next = Durability {
        degraded: false,
        floor: watermark.clone(),
        ..durability.clone()
    };
    Some(
        record_durability(
            topology,
            next,
            Vec::new(),
            "semi-sync is working; no longer degraded".to_owned(),
        )
        .urgent(),
    )
}

/// Describes why this primary is degraded, if it is.
pub(crate) fn describe(ctx: &Context<'_>) -> Option<Message> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    if !durability.degraded {
        return None;
    }
    let count = acknowledging_members(ctx, durability).count();
    let waits = ctx.facts()?.semi_sync.waits_for(durability.ack_count());
    let text = match (durability.is_enough(count), waits) {
        (false, _) => format!(
            "degraded: {count} of {} required replicas can acknowledge, so semi-sync and automatic failover are off",
            durability.ack_count()
        ),
        (true, false) => "degraded: about to enable semi-sync".to_owned(),
        (true, true) => "degraded: semi-sync is enabled, waiting for the first acknowledgement".to_owned(),
    };
    Some(text.into())
}
