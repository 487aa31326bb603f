//! Checks a request and its target in every step, until an attempt begins to disable writes.

use std::time::Duration;

use super::state::{ActiveSwitchover, Phase, Request, Switchover};
use super::target;
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::hooks::pre_demote;
use crate::model::action::Purpose;
use crate::model::reason::Reason;
use crate::model::records::{Progress, Role};
use crate::model::server::Health;

/// Why the switchover cannot proceed.
enum Objection {
    /// Waiting will not help.
    Permanent(String),
    /// The request waits until it times out. Writes continue meanwhile.
    Transient(String),
    /// The target has not reported since the request.
    NoReport,
}

/// Returns `None` if nothing speaks against the switchover.
pub(super) fn refuse_or_wait(request: Request<'_>, state: &mut Switchover) -> Option<Outcome> {
    let (ctx, record, epoch) = (request.ctx, &request.node.record, request.topology.record.epoch);
    if record.epoch != epoch || record.from != ctx.me() {
        let why = format!("the request is for epoch {}, but the current epoch is {epoch}", record.epoch);
        return Some(refuse(state, request, why));
    }
    state.active.take_if(|switchover| switchover.operation != record.operation);
    let switchover = state.active.get_or_insert_with(|| ActiveSwitchover {
        operation: record.operation.clone(),
        to: record.to.clone(),
        started: ctx.now,
        // Count from first sight, so that a request made while we were not primary cannot run much later.
        deadline: request.node.first_seen + Duration::from_millis(record.timeout_ms),
        phase: Phase::AwaitingTarget,
        demotion: None,
        failure: None,
        tries: 0,
        has_attached: false,
    });
    let text = match check(request, switchover) {
        Ok(()) => return None,
        Err(Objection::NoReport) => format!("switchover: waiting for a status update from {}", record.to),
        Err(Objection::Transient(why)) if ctx.now < switchover.deadline => {
            format!("switchover to {} is waiting: {why}", record.to)
        }
        Err(Objection::Transient(why) | Objection::Permanent(why)) => return Some(refuse(state, request, why)),
    };
    // Recall the replicas and release drained clients while the switchover waits.
    state.end_preparation();
    let outcome = request.attach(Outcome::wait(Role::Primary, Reason::Switchover, text), Vec::new());
    Some(request.announce(outcome, false))
}

fn check(Request { ctx, node, topology }: Request<'_>, switchover: &ActiveSwitchover) -> Result<(), Objection> {
    let (record, me, to) = (&node.record, ctx.me(), &node.record.to);
    if matches!(switchover.phase, Phase::DisablingWrites { .. }) {
        return Ok(());
    }
    // A restart, fence or operator disabled writes. Refuse now, so that `primary::read_only` can handle it.
    if !ctx.writable() {
        let why = switchover.failure.clone().unwrap_or_else(|| format!("the primary {me} is currently read-only"));
        return Err(Objection::Permanent(why));
    }
    if let Some(obstacle) = target::obstacle(ctx, &topology.record, to, record.allow_newer) {
        let objection = if obstacle.transient { Objection::Transient } else { Objection::Permanent };
        return Err(objection(obstacle.why));
    }
    if let Some(why) = pre_demote::veto(ctx, &record.operation) {
        return Err(Objection::Permanent(format!("hooks.pre_demote on {me} failed: {why}")));
    }
    // Only a target that has the hook publishes a result.
    if let Some(result) = ctx.agent(to).and_then(|agent| agent.pre_promote.as_ref()) {
        if result.operation != record.operation {
            return Err(Objection::Transient(format!("hooks.pre_promote on {to} has not finished")));
        }
        if let Some(why) = &result.refused {
            return Err(Objection::Permanent(format!("hooks.pre_promote on {to} refused the promotion: {why}")));
        }
    }
    if let Some(why) = switchover.failure.as_ref().filter(|_| ctx.now >= switchover.deadline) {
        let times = if switchover.tries > 1 { format!("tried {} times: ", switchover.tries) } else { String::new() };
        return Err(Objection::Permanent(format!("{times}{why}")));
    }
    // Check this first: if our heartbeat is blocked, the target only appears to lag.
    if let Health::Blocked { by } | Health::Slow { why: by } = &ctx.view.server.health {
        return Err(Objection::Transient(format!("a write on {me} is blocked: {by}")));
    }
    check_catch_up(ctx, switchover, to)
}

/// Passes if the target has caught up before the request's timeout.
fn check_catch_up(ctx: &Context<'_>, switchover: &ActiveSwitchover, to: &str) -> Result<(), Objection> {
    let late = ctx.now >= switchover.deadline;
    // Require a probe taken after the request. A record published within one heartbeat interval may predate it.
    let fresh = switchover.started + ctx.view.config.heartbeat_interval;
    if ctx.view.snapshot.agents.get(to).is_none_or(|agent| agent.first_seen <= fresh) && !late {
        return Err(Objection::NoReport);
    }
    if target::overdue(ctx, to) > ctx.view.config.op_timeout {
        return Err(Objection::Transient(format!("mysqld or the agent on {to} does not respond")));
    }
    let Some(lag) = ctx.server_of(to).and_then(|server| server.lag_ms).map(Duration::from_millis) else {
        return Err(Objection::Transient(format!("{to} has not caught up: its lag is unknown")));
    };
    if lag > target::max_target_lag(ctx) {
        // Lag compares two hosts' clocks, which may disagree.
        let hint = "hint: if that looks wrong, compare clocks with 'mysql-ha-agent check'";
        let seconds = lag.as_secs_f64();
        return Err(Objection::Transient(format!("{to} has not caught up: {seconds:.1} s behind; {hint}")));
    }
    if !late {
        return Ok(());
    }
    let awaits_hook = switchover.demotion.as_ref().is_some_and(|demotion| !pre_demote::has_succeeded(ctx, demotion));
    Err(Objection::Permanent(match awaits_hook {
        true => format!("the request timed out while waiting for hooks.pre_demote on {}", ctx.me()),
        false => "the request timed out before the switchover could start".to_owned(),
    }))
}

/// Ends a request as refused if writes were never blocked, and otherwise as rolled back. Later rules clean up.
fn refuse(state: &mut Switchover, request: Request<'_>, why: String) -> Outcome {
    // Keep the count so that a repeated answer is the same. `clear_if_finished` clears it once the answer is visible.
    state.active.take_if(|switchover| switchover.tries == 0);
    state.end_preparation();
    // The announcement is the only trace of an attempt by the previous agent process.
    let was_interrupted = request.topology.record.draining && !request.ctx.writable();
    let (progress, reason, verb) = match state.active.is_some() || was_interrupted {
        false => (Progress::Refused, Reason::SwitchoverRefused, "refused"),
        true => (Progress::Undone, Reason::SwitchoverUndone, "rolled back"),
    };
    Outcome::wait(Role::Primary, reason, format!("switchover to {} {verb}: {why}", request.node.record.to))
        .write(Purpose::Progress, vec![request.answer(progress, why)])
        .urgent()
}
