//! The old primary's side of a switchover (`docs/internals/protocol.md#switchover`). [`step`] and [`hand_over`] list
//! its steps, and `docs/architecture.md#one-switchover` adds those of the other members.
//!
//! A request from an earlier epoch is void. If the target dies after the release, we reclaim `master` after the
//! deadline and then enable writes. If we die after the release, the others hold an election once the hold has expired
//! on their clocks. If a long statement blocks read-only, the switchover is undone before anything else has changed.
//!
//! Each attempt checks for blockers, attaches replicas to the target or runs `hooks.pre_demote`, announces itself in
//! `topology` and waits for open transactions ([`drain`]). Clients finish their work and hold new work, instead of
//! seeing error 1290.
//!
//! The request's timeout covers the whole switchover, which mostly waits for the target or for locks. Writes block only
//! briefly. Each attempt to disable them gets `DISABLE_WRITES_TIMEOUT`, and they resume if it fails. The target must
//! take over within `HANDOVER_TIMEOUT`, or the switchover is rolled back.

pub mod drain;
mod handover;
mod prepare;
pub mod state;
mod target;
mod validation;

pub(super) use self::state::Switchover;
pub use self::target::{Obstacle, TARGET_PROBE_INTERVAL, obstacle};
pub(super) use self::target::{max_target_lag, target_probed_at};

use self::state::Request;
use super::context::Context;
use super::decision::{Ruling, require, try_rule};
use crate::model::records::Progress;
use crate::model::rule::Rule;

/// Waits until the target is ready, and then hands over. `None` if there is no request.
pub(super) fn step(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    try_rule!(Rule::ValidateSwitchover, validation::refuse_or_wait(Request::pending(ctx)?, state));
    hand_over(ctx, state)
}

/// Drains the clients, disables writes and releases the lease. The release is repeated until ZooKeeper shows it.
pub(super) fn hand_over(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    let (request, switchover) = (Request::pending(ctx)?, state.active.as_mut()?);
    try_rule!(Rule::DrainClients, prepare::drain_clients(request, switchover));
    let disabled = require!(Rule::DisableWrites, handover::disable_writes(request, switchover));
    Some(handover::release(request, switchover, disabled)?.by(Rule::HandOver))
}

/// Returns whether an attempt has moved replicas, is holding clients or has disabled writes. The primary's upkeep would
/// take these for faults, so it waits. `ATTACH_TIME`, `switchover.drain_timeout` and `HANDOVER_TIMEOUT` bound that.
pub(super) fn is_exclusive(ctx: &Context<'_>, state: &Switchover) -> bool {
    let has_begun = |request: Request<'_>| request.topology.record.draining || !request.node.record.attach.is_empty();
    !ctx.writable() || state.is_disabling_writes() || Request::pending(ctx).is_some_and(has_begun)
}

/// Clears the state of a finished or abandoned switchover.
pub(super) fn clear_if_finished(ctx: &Context<'_>, state: &mut Switchover) {
    let Some(switchover) = &state.active else { return };
    let is_published = ctx.topology().is_some_and(|topology| topology.record.primary.as_deref() == Some(ctx.me()));
    if !is_published && !state.is_disabling_writes() && ctx.own_master().is_some() {
        // The server became read-only for another reason, which `primary::read_only` handles.
        state.active = None;
        return;
    }
    let request = ctx.view.snapshot.switchover.record();
    let finished = request.is_none_or(|request| {
        request.operation != switchover.operation
            || matches!(request.progress, Progress::Done | Progress::Refused | Progress::Undone)
    });
    if finished {
        // Disconnect clients only now, so that they find the new primary at once and do not slow its promotion.
        let has_successor = ctx
            .topology()
            .is_some_and(|topology| topology.record.primary.as_deref().is_some_and(|primary| primary != ctx.me()));
        let disconnect = has_successor && state.is_disabling_writes() && ctx.view.config.kill_connections;
        state.demoted_at = disconnect.then_some(ctx.now);
        state.active = None;
    }
}
