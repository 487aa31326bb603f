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
pub use self::validation::{Obstacle, TARGET_PROBE_INTERVAL, obstacle};
pub(super) use self::validation::{max_target_lag, target_probed_at, target_silence};

use self::handover::WritesDisabled;
use self::state::{ActiveSwitchover, Attempt, Phase, Request};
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

/// How long one action waits for open transactions. Other actions get the executor in between.
const DRAIN_SLICE: Duration = Duration::from_millis(100);

/// How long replicas get to attach to the target while writes continue. Nothing depends on their success. A login takes
/// about 24 round trips, of which the handover hides 8 (`docs/internals/benchmarks.md#round-trips`).
const ATTACH_TIME: Duration = Duration::from_millis(500);

/// How long one attempt to disable writes may block them.
pub(crate) const DISABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit from starting to disable writes until the target's claim. The target has already caught up.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

const TIMED_OUT: &str = "the deadline passed before the role could be released";

/// Waits until the target is ready, and then hands over. `None` if there is no request.
pub(super) fn step(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    try_rule!(
        Rule::ValidateSwitchover,
        validation::refuse_or_wait(Request::pending(ctx)?, state)
    );
    hand_over(ctx, state)
}

/// Drains the clients, disables writes and releases the lease. An arm returns what to do in its phase, or evaluates to
/// the next phase, which begins in the same step.
pub(super) fn hand_over(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    let (request, switchover, now) = (Request::pending(ctx)?, state.active.as_mut()?, ctx.now);
    let is_announced = request.topology.record.draining;
    loop {
        // Until it disables writes, an attempt goes on only while the target responds and no session is in the way.
        if let Some(since) = switchover.phase.preparing_since()
            && let Some(blocker) = require!(Rule::DrainClients, find_blocker(request, switchover, since))
        {
            switchover.phase = switchover.back_off(&blocker.why, false, now);
        }
        switchover.phase = match switchover.phase.clone() {
            // A standby has no writes to drain.
            Phase::AwaitingTarget if ctx.standby().is_some() => {
                let drain = DrainRecord {
                    ms: 0,
                    timed_out: false,
                };
                Phase::DisablingWrites {
                    attempt: Attempt {
                        began: now,
                        demotion: None,
                    },
                    since: now,
                    drain,
                }
            }
            Phase::AwaitingTarget => Phase::CheckingBlockers { since: now },
            Phase::CheckingBlockers { since } => {
                let demotion = pre_demote::new_attempt(ctx, &switchover.operation, &switchover.to);
                Phase::Preparing(Attempt {
                    began: since,
                    demotion: demotion.filter(|_| ctx.view.config.demotion_hooks),
                })
            }
            Phase::Preparing(attempt) => {
                try_rule!(Rule::DrainClients, prepare(request, switchover, &attempt));
                Phase::Draining {
                    attempt,
                    announced: now,
                }
            }
            // The write that ended an earlier attempt's announcement has arrived late.
            Phase::Draining { attempt, .. } if !is_announced => Phase::Preparing(attempt),
            Phase::Draining { attempt, announced } => {
                let drain = require!(Rule::DrainClients, await_drain(request, switchover, announced));
                Phase::DisablingWrites {
                    attempt,
                    since: now,
                    drain,
                }
            }
            Phase::DisablingWrites { since, drain, .. } => {
                let failure = ctx.attempts(MysqlKind::DisableWrites).failure();
                if let Some(failure) = failure.filter(|failure| failure.at >= since) {
                    switchover.back_off(&failure.why, failure.touched, now)
                } else if ctx.standby().is_some() && now >= since + HANDOVER_TIMEOUT {
                    return Some(roll_back(request, switchover, TIMED_OUT.into()).by(Rule::HandOver));
                } else {
                    let disabled = require!(Rule::DisableWrites, disable_writes(request, switchover, since));
                    switchover.deadline = switchover.deadline.min(since + HANDOVER_TIMEOUT);
                    // The release is repeated until ZooKeeper shows it.
                    return Some(release(request, switchover, disabled, since, drain)?.by(Rule::HandOver));
                }
            }
            Phase::BackingOff { until } if now < until => {
                return Some(await_retry(request, switchover).by(Rule::DisableWrites));
            }
            Phase::BackingOff { .. } => Phase::CheckingBlockers { since: now },
        };
    }
}

/// Returns the result of the check for blocking sessions, in an attempt that began at `since`.
fn find_blocker<'a>(
    request: Request<'a>,
    switchover: &mut ActiveSwitchover,
    since: Moment,
) -> Checked<Option<&'a Failure>> {
    let ctx = request.ctx;
    let attached = (!request.node.record.attach.is_empty()).then(|| request.node.first_seen + ATTACH_TIME);
    switchover.has_attached |= attached.is_some();
    // Every further step would make clients wait for a target that may be dead.
    if validation::overdue(ctx, &switchover.to) > Duration::ZERO {
        return Err(request.attach(request.report("waiting for it to respond"), Vec::new()));
    }
    if attached.is_some_and(|attached| ctx.now < attached) {
        return Err(request.report("waiting for replicas to attach to it"));
    }
    // The check is repeated after that wait.
    match ctx
        .attempts(MysqlKind::CheckBlockers)
        .since(since.max(attached.unwrap_or(since)))
        .result()
    {
        // After the announcement the check has passed, if only in an earlier attempt.
        None if !request.topology.record.draining => Err(request
            .report("checking for blocking sessions")
            .mysql(MysqlAction::CheckBlockers)),
        result => Ok(result.and_then(Result::err)),
    }
}

/// Attaches replicas to the target or waits for `hooks.pre_demote`, and then tells clients to drain.
fn prepare(request: Request<'_>, switchover: &ActiveSwitchover, attempt: &Attempt) -> Option<Outcome> {
    let is_announced = request.topology.record.draining;
    if let Some(replicas) = early_replicas(request, switchover).filter(|_| !is_announced) {
        return Some(request.attach(request.report("telling replicas to attach to it"), replicas));
    }
    if attempt
        .demotion
        .as_ref()
        .is_some_and(|demotion| !pre_demote::has_succeeded(request.ctx, demotion))
    {
        // An interrupted attempt may have left its announcement, which would hold clients while the hooks run.
        return Some(request.announce(request.report("waiting for hooks.pre_demote"), false));
    }
    (!is_announced).then(|| request.announce(request.report("telling clients to drain"), true))
}

/// Chooses the replicas that will acknowledge the target's first commit, if enough others acknowledge ours until then
/// (`docs/internals/hazards.md#31-early-attach`). That happens at most once per request, and not if time is short.
fn early_replicas(Request { ctx, topology, node }: Request<'_>, switchover: &ActiveSwitchover) -> Option<Vec<String>> {
    // Before the hook, commits would depend on the target while it runs. After it, a drained proxy would have to wait.
    if ctx.view.config.demotion_hooks || switchover.has_attached || node.record.site {
        return None;
    }
    let durability = &topology.record.durability;
    let count = usize::try_from(durability.ack_count()).ok()?;
    // The record of a dead host remains until its session expires.
    let is_alive = |name: &str| {
        ctx.view
            .snapshot
            .agents
            .get(name)
            .is_some_and(|it| it.first_seen > switchover.started)
    };
    let mut replicas: Vec<String> = acknowledging_members(ctx, durability).cloned().collect();
    replicas.retain(|name| durability.counts_on(name) && is_alive(name));
    let has_spare = replicas.len() >= 2 * count && ctx.facts()?.semi_sync.waits_for_exactly(durability.ack_count());
    let can_log_in = |name: &str| {
        ctx.agent(name)
            .is_some_and(|it| rehearsals::between(it, &switchover.to).is_none())
    };
    replicas.retain(|name| *name != switchover.to && can_log_in(name));
    let is_worthwhile = switchover.tries == 0 && ctx.now + ATTACH_TIME * 4 < switchover.deadline;
    replicas
        .get(..count)
        .filter(|_| has_spare && is_worthwhile)
        .map(<[String]>::to_vec)
}

/// Waits for open transactions, and returns how that went.
fn await_drain(request: Request<'_>, switchover: &ActiveSwitchover, announced: Moment) -> Checked<DrainRecord> {
    let ctx = request.ctx;
    // Leave half of the request's remaining time for the handover.
    let until = announced
        + ctx
            .view
            .config
            .drain_timeout
            .min(switchover.deadline.until(announced) / 2);
    let is_drained = ctx.actions().drained == Some(announced);
    if is_drained || ctx.now >= until {
        return Ok(DrainRecord {
            ms: milliseconds(ctx.now.since(announced)),
            timed_out: !is_drained,
        });
    }
    let limit = until.until(ctx.now).min(DRAIN_SLICE);
    Err(request
        .report("waiting for open transactions and routers")
        .mysql(MysqlAction::Drain { announced, limit }))
}

/// Makes the server read-only, which was first requested at `since`.
fn disable_writes(request: Request<'_>, switchover: &ActiveSwitchover, since: Moment) -> Checked<WritesDisabled> {
    if request.ctx.standby().is_some() {
        let report = |action| request.report("applying the relay log").mysql(action);
        return handover::replication_stopped(request.ctx, since).map_err(report);
    }
    handover::writes_disabled(request.ctx, since).ok_or_else(|| {
        let limit = (switchover.deadline.until(request.ctx.now) / 2).min(DISABLE_WRITES_TIMEOUT);
        request
            .report("disabling writes")
            .mysql(MysqlAction::DisableWrites { limit })
    })
}

/// Gives up the role or the site, or rolls back at the deadline. An offer to the standby cannot be taken back, so it
/// waits until that has caught up.
fn release(
    request: Request<'_>,
    switchover: &mut ActiveSwitchover,
    disabled: WritesDisabled,
    since: Moment,
    drain: DrainRecord,
) -> Option<Outcome> {
    let is_late = request.ctx.now >= switchover.deadline;
    if !request.node.record.site && !is_late {
        return handover::release(request, switchover, disabled, drain);
    }
    match request
        .node
        .record
        .site
        .then(|| handover::standby_caught_up(request.ctx, disabled, since))
    {
        Some(Ok(caught_up)) if !is_late => handover::release_site(request, caught_up, drain),
        Some(Err(why)) if !is_late => Some(request.report(why.context("writes are disabled; waiting"))),
        Some(Err(why)) => Some(roll_back(request, switchover, why)),
        _ => Some(roll_back(request, switchover, TIMED_OUT.into())),
    }
}

/// Answers the request as undone. We still hold `master`, so `primary::read_only` will re-enable writes.
fn roll_back(request: Request<'_>, switchover: &mut ActiveSwitchover, why: Message) -> Outcome {
    // Record that writes were blocked, so that validation gives the same answer if this one is lost.
    switchover.phase = switchover.back_off(&why, true, request.ctx.now);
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
    let outcome = request.attach(request.report(why.context("retrying until the timeout")), Vec::new());
    // If the server is still read-only, writes must be enabled first. The steady primary then releases the clients.
    if request.ctx.writable() {
        request.announce(outcome, false)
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
    let is_published = ctx
        .topology()
        .is_some_and(|topology| topology.record.primary.as_deref() == Some(ctx.me()));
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
        let has_successor = ctx.topology().is_some_and(|topology| {
            topology
                .record
                .primary
                .as_deref()
                .is_some_and(|primary| primary != ctx.me())
        });
        let has_lost_writes = match request.is_some_and(|request| request.site) {
            true => ctx.standby().is_some(),
            false => has_successor && ctx.standby().is_none(),
        };
        let disconnect = has_lost_writes && state.is_disabling_writes() && ctx.view.config.kill_connections;
        state.demoted_at = disconnect.then_some(ctx.now);
        state.active = None;
    }
}
