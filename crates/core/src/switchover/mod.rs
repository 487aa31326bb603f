//! The old primary's side of a switchover (`docs/internals/protocol.md#switchover`). [`step`] and [`hand_over`] list
//! its steps, and `docs/architecture.md#one-switchover` adds the other members' parts.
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
pub(crate) mod state;
mod validation;

use std::time::Duration;

pub(super) use self::state::Switchover;
pub use self::validation::{Obstacle, obstacle};
pub(super) use self::validation::{target_probed_at, target_silence};

use self::handover::WritesDisabled;
use self::state::{ActiveSwitchover, Attempt, Impact, Phase, Request};
use super::context::Context;
use super::decision::{Checked, Outcome, Ruling, require, try_rule};
use super::durability::members::acknowledging_members;
use super::eligibility::rehearsals;
use super::hooks::pre_demote;
use crate::model::action::{MysqlAction, MysqlKind, Purpose};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{DrainRecord, Progress, Role};
use crate::model::results::Failure;
use crate::model::rule::Rule;
use crate::model::time::{Moment, milliseconds};
use crate::model::timers::switchover::{
    ATTACH_TIME, DISABLE_WRITES_TIMEOUT, DRAIN_SLICE, HANDOVER_TIMEOUT, MIN_TIME_LEFT_TO_ATTACH,
};

const TIMED_OUT: &str = "the deadline passed before the role could be released";

/// Waits until the target is ready, and then hands over. `None` if there is no request.
pub(super) fn step(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    let request = Request::pending(ctx)?;
    try_rule!(Rule::ValidateSwitchover, validation::refuse_or_wait(request, state));
    hand_over(ctx, state)
}

/// Drains the clients, disables writes and releases the lease. Returns `None` if no switchover is under way.
///
/// Each arm of the `match` either returns what to do in its phase, or evaluates to the next phase, which begins in the
/// same step. `require!` and `try_rule!` return early while there is something to wait for.
pub(super) fn hand_over(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    let request = Request::pending(ctx)?;
    let switchover = state.active.as_mut()?;
    let now = ctx.now;

    loop {
        // Until it disables writes, an attempt goes on only while the target responds and no session is in the way.
        if let Some(since) = switchover.phase.preparing_since() {
            let blocker = require!(Rule::DrainClients, find_blocker(request, switchover, since));
            if let Some(blocker) = blocker {
                switchover.phase = switchover.back_off(&blocker.why, Impact::WritesContinued, now);
            }
        }

        switchover.phase = match switchover.phase.clone() {
            Phase::AwaitingTarget => first_phase(ctx),
            Phase::CheckingBlockers { since } => Phase::Preparing(new_attempt(ctx, switchover, since)),
            Phase::Preparing(attempt) => {
                try_rule!(Rule::DrainClients, prepare(request, switchover, &attempt));
                Phase::Draining {
                    attempt,
                    announced: now,
                }
            }

            // The write that ended an earlier attempt's announcement has arrived late.
            Phase::Draining { attempt, .. } if !request.is_announced() => Phase::Preparing(attempt),
            Phase::Draining { attempt, announced } => {
                let drain = require!(Rule::DrainClients, await_drain(request, switchover, announced));
                Phase::DisablingWrites {
                    attempt,
                    since: now,
                    drain,
                }
            }

            Phase::DisablingWrites { since, drain, .. } => match ctx.attempts(MysqlKind::DisableWrites).failure() {
                Some(failure) if failure.at >= since => {
                    let impact = if failure.touched {
                        Impact::WritesBlocked
                    } else {
                        Impact::WritesContinued
                    };
                    switchover.back_off(&failure.why, impact, now)
                }
                _ => return disable_writes_and_release(request, switchover, since, drain),
            },

            Phase::BackingOff { until } if now < until => {
                return Some(await_retry(request, switchover).by(Rule::DisableWrites));
            }
            Phase::BackingOff { .. } => Phase::CheckingBlockers { since: now },
        };
    }
}

/// Returns the phase that begins once the target is ready.
fn first_phase(ctx: &Context<'_>) -> Phase {
    if ctx.standby().is_none() {
        return Phase::CheckingBlockers { since: ctx.now };
    }

    // A standby has no writes to drain.
    Phase::DisablingWrites {
        attempt: Attempt {
            began: ctx.now,
            demotion: None,
        },
        since: ctx.now,
        drain: DrainRecord {
            ms: 0,
            timed_out: false,
        },
    }
}

/// Creates an attempt, with the argument for the demotion hooks if any are configured.
fn new_attempt(ctx: &Context<'_>, switchover: &ActiveSwitchover, began: Moment) -> Attempt {
    let demotion = if ctx.view.config.demotion_hooks {
        pre_demote::new_attempt(ctx, &switchover.operation, &switchover.to)
    } else {
        None
    };
    Attempt { began, demotion }
}

/// Checks for sessions that would block read-only, in an attempt that began at `since`. Returns the check's failure, or
/// `Ok(None)` if it has passed. `Err` is what to do while waiting for the target, for replicas or for the check.
fn find_blocker<'a>(
    request: Request<'a>,
    switchover: &mut ActiveSwitchover,
    since: Moment,
) -> Checked<Option<&'a Failure>> {
    let ctx = request.ctx;
    let replicas_are_attaching = !request.node.record.attach.is_empty();
    if replicas_are_attaching {
        switchover.has_attached = true;
    }

    // Every further step would make clients wait for a target that may be dead.
    if validation::overdue(ctx, &switchover.to) > Duration::ZERO {
        return Err(request.recall_replicas(request.report("waiting for it to respond")));
    }

    let mut check_since = since;
    if replicas_are_attaching {
        let attached_at = request.node.first_seen + ATTACH_TIME;
        if ctx.now < attached_at {
            return Err(request.report("waiting for replicas to attach to it"));
        }
        // The check is repeated after that wait.
        check_since = since.max(attached_at);
    }

    match ctx.attempts(MysqlKind::CheckBlockers).since(check_since).result() {
        Some(Ok(_)) => Ok(None),
        Some(Err(failure)) => Ok(Some(failure)),
        // After the announcement the check has passed, if only in an earlier attempt.
        None if request.is_announced() => Ok(None),
        None => Err(request
            .report("checking for blocking sessions")
            .mysql(MysqlAction::CheckBlockers)),
    }
}

/// Attaches replicas to the target or waits for `hooks.pre_demote`, and then tells clients to drain. Returns `None`
/// once all of that is done.
fn prepare(request: Request<'_>, switchover: &ActiveSwitchover, attempt: &Attempt) -> Option<Outcome> {
    if !request.is_announced()
        && let Some(replicas) = early_replicas(request, switchover)
    {
        return Some(request.attach(request.report("telling replicas to attach to it"), replicas));
    }

    if let Some(demotion) = &attempt.demotion
        && !pre_demote::has_succeeded(request.ctx, demotion)
    {
        // An interrupted attempt may have left its announcement, which would hold clients while the hooks run.
        return Some(request.release_clients(request.report("waiting for hooks.pre_demote")));
    }

    if !request.is_announced() {
        return Some(request.announce(request.report("telling clients to drain")));
    }
    None
}

/// Chooses the replicas that will acknowledge the target's first commit, if enough others acknowledge ours until then
/// (`docs/internals/hazards.md#31-early-attach`). That happens at most once per request, and not if time is short.
fn early_replicas(request: Request<'_>, switchover: &ActiveSwitchover) -> Option<Vec<String>> {
    let ctx = request.ctx;
    // Before the hook, commits would depend on the target while it runs. After it, a drained proxy would have to wait.
    if ctx.view.config.demotion_hooks {
        return None;
    }

    let is_repeat = switchover.has_attached || switchover.tries > 0;
    let has_time = ctx.now + MIN_TIME_LEFT_TO_ATTACH < switchover.deadline;
    if request.node.record.site || is_repeat || !has_time {
        return None;
    }

    let durability = &request.topology.record.durability;
    if !ctx.facts()?.semi_sync.waits_for_exactly(durability.ack_count()) {
        return None;
    }

    let mut acknowledging = 0;
    let mut movable = Vec::new();
    for name in acknowledging_members(ctx, durability) {
        let Some(agent) = ctx.view.snapshot.agents.get(name) else {
            continue;
        };
        // The record of a dead host remains until its session expires.
        let is_alive = agent.first_seen > switchover.started;
        if !is_alive || !durability.counts_on(name) {
            continue;
        }

        acknowledging += 1;
        let can_log_in = rehearsals::between(&agent.record, &switchover.to).is_none();
        if *name != switchover.to && can_log_in {
            movable.push(name.clone());
        }
    }

    // This server and the target each need `ack_count` replicas.
    let ack_count = usize::try_from(durability.ack_count()).ok()?;
    if acknowledging < 2 * ack_count || movable.len() < ack_count {
        return None;
    }
    movable.truncate(ack_count);
    Some(movable)
}

/// Waits for open transactions. Once they have ended or the time is up, returns how long that took.
fn await_drain(request: Request<'_>, switchover: &ActiveSwitchover, announced: Moment) -> Checked<DrainRecord> {
    let ctx = request.ctx;
    // Leave half of the request's remaining time for the handover.
    let time_left = switchover.deadline.until(announced);
    let drain_deadline = announced + ctx.view.config.drain_timeout.min(time_left / 2);

    let is_drained = ctx.actions().drained == Some(announced);
    if is_drained || ctx.now >= drain_deadline {
        return Ok(DrainRecord {
            ms: milliseconds(ctx.now.since(announced)),
            timed_out: !is_drained,
        });
    }

    let limit = drain_deadline.until(ctx.now).min(DRAIN_SLICE);
    let outcome = request.report("waiting for open transactions and routers");
    Err(outcome.mysql(MysqlAction::Drain { announced, limit }))
}

/// Runs the phase `DisablingWrites`, which began at `since`. It ends with a release, or a rollback at the deadline.
fn disable_writes_and_release(
    request: Request<'_>,
    switchover: &mut ActiveSwitchover,
    since: Moment,
    drain: DrainRecord,
) -> Option<Ruling> {
    let ctx = request.ctx;
    let handover_deadline = since + HANDOVER_TIMEOUT;
    if ctx.standby().is_some() && ctx.now >= handover_deadline {
        return Some(roll_back(request, switchover, TIMED_OUT.into()).by(Rule::HandOver));
    }

    let disabled = require!(Rule::DisableWrites, disable_writes(request, switchover, since));
    switchover.deadline = switchover.deadline.min(handover_deadline);

    // The release is repeated until ZooKeeper shows it.
    let outcome = if request.node.record.site {
        release_to_standby(request, switchover, disabled, since, drain)?
    } else if ctx.now >= switchover.deadline {
        roll_back(request, switchover, TIMED_OUT.into())
    } else {
        handover::release(request, switchover, disabled, drain)?
    };
    Some(outcome.by(Rule::HandOver))
}

/// Makes the server read-only, which was first requested at `since`. A standby leader stops replicating instead.
/// Returns the evidence once that is done, and until then the next action.
fn disable_writes(request: Request<'_>, switchover: &ActiveSwitchover, since: Moment) -> Checked<WritesDisabled> {
    let ctx = request.ctx;
    if ctx.standby().is_some() {
        return handover::replication_stopped(ctx, since)
            .map_err(|action| request.report("applying the relay log").mysql(action));
    }

    if let Some(disabled) = handover::writes_disabled(ctx, since) {
        return Ok(disabled);
    }

    let time_left = switchover.deadline.until(ctx.now);
    let limit = (time_left / 2).min(DISABLE_WRITES_TIMEOUT);
    Err(request
        .report("disabling writes")
        .mysql(MysqlAction::DisableWrites { limit }))
}

/// Hands over to the standby, or rolls back at the deadline. That handover cannot be undone, so it waits until the
/// standby has caught up.
fn release_to_standby(
    request: Request<'_>,
    switchover: &mut ActiveSwitchover,
    disabled: WritesDisabled,
    since: Moment,
    drain: DrainRecord,
) -> Option<Outcome> {
    let is_late = request.ctx.now >= switchover.deadline;
    match handover::standby_caught_up(request.ctx, disabled, since) {
        Ok(_) if is_late => Some(roll_back(request, switchover, TIMED_OUT.into())),
        Ok(caught_up) => handover::release_site(request, caught_up, drain),
        Err(why) if is_late => Some(roll_back(request, switchover, why)),
        Err(why) => Some(request.report(why.context("writes are disabled; waiting"))),
    }
}

/// Answers the request as undone. We still hold `master`, so `primary::read_only` will re-enable writes.
fn roll_back(request: Request<'_>, switchover: &mut ActiveSwitchover, why: Message) -> Outcome {
    // Record that writes were blocked, so that validation gives the same answer if this one is lost.
    switchover.phase = switchover.back_off(&why, Impact::WritesBlocked, request.ctx.now);

    let outcome = Outcome::wait(
        Role::Primary,
        Reason::SwitchoverUndone,
        "switchover rolled back: timed out",
    );
    outcome
        .write(Purpose::Progress, vec![request.answer(Progress::Undone, why)])
        .urgent()
}

/// Recalls the replicas and releases the clients until the next attempt.
fn await_retry(request: Request<'_>, switchover: &ActiveSwitchover) -> Outcome {
    let why = switchover.failure.clone().unwrap_or_default();
    let outcome = request.recall_replicas(request.report(why.context("retrying until the timeout")));

    // If the server is still read-only, writes must be enabled first. The steady primary then releases the clients.
    if request.ctx.writable() {
        request.release_clients(outcome)
    } else {
        outcome
    }
}

/// Returns whether an attempt has moved replicas, is holding clients or has disabled writes. The primary's upkeep would
/// take these for faults, so it waits, but no longer than a whole attempt may take.
pub(super) fn is_exclusive(ctx: &Context<'_>, state: &Switchover) -> bool {
    let config = &ctx.view.config;
    // The last term covers the check for blockers and the writes to ZooKeeper.
    let limit = ATTACH_TIME + config.drain_timeout + HANDOVER_TIMEOUT + config.op_timeout * 2;
    state.exclusive_since.is_some_and(|since| ctx.now < since + limit)
}

/// Clears the state of a finished or abandoned switchover.
pub(super) fn clear_if_finished(ctx: &Context<'_>, state: &mut Switchover) {
    let Some(switchover) = &state.active else { return };
    let primary = ctx.topology().and_then(|topology| topology.record.primary.as_deref());

    let holds_master_unpublished = ctx.own_master().is_some() && primary != Some(ctx.me());
    if holds_master_unpublished && !state.is_disabling_writes() {
        // The server became read-only for another reason, which `primary::read_only` handles.
        state.active = None;
        return;
    }

    let request = ctx.view.snapshot.switchover.record();
    let is_under_way = request.is_some_and(|request| {
        let is_answered = matches!(request.progress, Progress::Done | Progress::Refused | Progress::Undone);
        request.operation == switchover.operation && !is_answered
    });
    if is_under_way {
        return;
    }

    let is_site_switchover = request.is_some_and(|request| request.site);
    let has_successor = primary.is_some_and(|primary| primary != ctx.me());
    let writes_have_moved = if is_site_switchover {
        ctx.standby().is_some()
    } else {
        has_successor && ctx.standby().is_none()
    };

    // Disconnect clients only now, so that they find the new primary at once and do not slow its promotion.
    let must_disconnect = writes_have_moved && state.is_disabling_writes() && ctx.view.config.kill_connections;
    state.demoted_at = must_disconnect.then_some(ctx.now);
    state.active = None;
}
