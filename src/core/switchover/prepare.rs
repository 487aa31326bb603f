//! Prepares an attempt to disable writes: checks for blockers, attaches replicas to the target or runs
//! `hooks.pre_demote`, and drains the clients.

use std::time::Duration;

use super::state::{ActiveSwitchover, Phase, Request};
use super::target;
use crate::core::decision::Outcome;
use crate::core::durability::members::acknowledging_members;
use crate::core::eligibility::rehearsals;
use crate::core::hooks::pre_demote;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::DrainRecord;
use crate::model::time::milliseconds;

/// How long one action waits for open transactions. Other actions get the executor in between.
const DRAIN_SLICE: Duration = Duration::from_millis(100);

/// How long replicas get to attach to the target while writes continue. Nothing depends on their success. A login takes
/// about 24 round trips, of which the handover hides 8 (`docs/internals/benchmarks.md#round-trips`).
const ATTACH_TIME: Duration = Duration::from_millis(500);

/// Returns `None` only in the phases `DisablingWrites`, once the clients have drained, and `BackingOff`.
pub(super) fn drain_clients(request: Request<'_>, switchover: &mut ActiveSwitchover) -> Option<Outcome> {
    let ctx = request.ctx;
    let (prepared, announced) = match switchover.phase {
        Phase::DisablingWrites { .. } => return None,
        Phase::BackingOff { until } if ctx.now < until => return None,
        Phase::AwaitingTarget | Phase::BackingOff { .. } => {
            switchover.phase = Phase::Preparing { since: ctx.now };
            (ctx.now, ctx.now)
        }
        Phase::Preparing { since } => (since, ctx.now),
        Phase::Draining { prepared, announced } => (prepared, announced),
    };
    let is_announced = request.topology.record.draining;
    let attached = (!request.node.record.attach.is_empty()).then(|| request.node.first_seen + ATTACH_TIME);
    switchover.has_attached |= attached.is_some();
    // Every further step would make clients wait for a target that may be dead.
    if target::overdue(ctx, &switchover.to) > Duration::ZERO {
        return Some(request.attach(request.report("waiting for it to respond"), Vec::new()));
    }
    if attached.is_some_and(|attached| ctx.now < attached) {
        return Some(request.report("waiting for replicas to attach to it"));
    }
    // The check is repeated after that wait.
    match ctx.attempts(MysqlKind::CheckBlockers).since(prepared.max(attached.unwrap_or(prepared))).result() {
        // After the announcement the check has passed, even if a later action replaced its result.
        None if !is_announced => {
            return Some(request.report("checking for blocking sessions").mysql(MysqlAction::CheckBlockers));
        }
        Some(Err(failure)) => {
            switchover.back_off(&failure.why, false, ctx.now);
            return None;
        }
        _ => {}
    }
    if let Some(replicas) = early_replicas(request, switchover).filter(|_| !is_announced) {
        return Some(request.attach(request.report("telling replicas to attach to it"), replicas));
    }
    if ctx.view.config.demotion_hooks && switchover.demotion.is_none() {
        switchover.demotion = pre_demote::new_attempt(ctx, &switchover.operation, &switchover.to);
    }
    if switchover.demotion.as_ref().is_some_and(|demotion| !pre_demote::has_succeeded(ctx, demotion)) {
        // An interrupted attempt may have left its announcement, which would hold clients while the hooks run.
        return Some(request.announce(request.report("waiting for hooks.pre_demote"), false));
    }
    if !is_announced {
        return Some(request.announce(request.report("telling clients to drain"), true));
    }
    // Leave half of the request's remaining time for the handover.
    let until = announced + ctx.view.config.drain_timeout.min(switchover.deadline.until(announced) / 2);
    let is_drained = ctx.actions().drained == Some(announced);
    if !is_drained && ctx.now < until {
        switchover.phase = Phase::Draining { prepared, announced };
        let limit = until.until(ctx.now).min(DRAIN_SLICE);
        return Some(
            request.report("waiting for open transactions and routers").mysql(MysqlAction::Drain { announced, limit }),
        );
    }
    let drain = DrainRecord { ms: milliseconds(ctx.now.since(announced)), timed_out: !is_drained };
    switchover.phase = Phase::DisablingWrites { since: ctx.now, drain };
    None
}

/// Chooses the replicas that will acknowledge the target's first commit, if enough others acknowledge ours until then
/// (`docs/internals/hazards.md#31-early-attach`). That happens at most once per request, and not if time is short.
fn early_replicas(Request { ctx, topology, .. }: Request<'_>, switchover: &ActiveSwitchover) -> Option<Vec<String>> {
    // Before the hook, commits would depend on the target while it runs. After it, a drained proxy would have to wait.
    if ctx.view.config.demotion_hooks || switchover.has_attached {
        return None;
    }
    let durability = &topology.record.durability;
    let count = usize::try_from(durability.ack_count()).ok()?;
    // The record of a dead host remains until its session expires.
    let is_alive = |name: &str| ctx.view.snapshot.agents.get(name).is_some_and(|it| it.first_seen > switchover.started);
    let mut replicas: Vec<String> = acknowledging_members(ctx, durability).cloned().collect();
    replicas.retain(|name| durability.counts_on(name) && is_alive(name));
    let has_spare = replicas.len() >= 2 * count && ctx.facts()?.semi_sync.waits_for_exactly(durability.ack_count());
    let can_log_in = |name: &str| ctx.agent(name).is_some_and(|it| rehearsals::between(it, &switchover.to).is_none());
    replicas.retain(|name| *name != switchover.to && can_log_in(name));
    let is_worthwhile = switchover.tries == 0 && ctx.now + ATTACH_TIME * 4 < switchover.deadline;
    replicas.get(..count).filter(|_| has_spare && is_worthwhile).map(<[String]>::to_vec)
}
