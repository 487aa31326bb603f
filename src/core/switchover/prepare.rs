//! Prepares an attempt to disable writes: checks for blockers, runs `hooks.pre_demote` and drains the clients.

use std::time::Duration;

use super::state::{ActiveSwitchover, Phase, Request};
use crate::core::decision::Outcome;
use crate::core::hooks::pre_demote;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::DrainRecord;
use crate::model::time::milliseconds;

/// How long one action waits for open transactions. Other actions get the executor in between.
const DRAIN_SLICE: Duration = Duration::from_millis(100);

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
    match ctx.actions().result_of(MysqlKind::CheckBlockers, prepared) {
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
        return Some(request.report("waiting for open transactions").mysql(MysqlAction::Drain { announced, limit }));
    }
    let drain = DrainRecord { ms: milliseconds(ctx.now.since(announced)), timed_out: !is_drained };
    switchover.phase = Phase::DisablingWrites { since: ctx.now, drain };
    None
}
