//! Starts `mysql.service_unit` if we caused mysqld to exit and nothing else restarts it. Attempts back off and are
//! recorded as incidents. The rules are `StartAfterClone` (after a clone), `StartWithoutPrimary` (no primary),
//! `StartAsReplica` (replica) and `PrimaryExited` (role kept).
//!
//! **Scope.** The agent starts mysqld only after its own or the guard's fence killed it (`fencing.command` or SIGKILL),
//! or after a completed clone (error 3707). Manual stops and crashes are left to the operator and the service manager.
//!
//! **Safety.** The unit starts normally, including `prestart` if installed. The server comes up read-only and gains no
//! role.
//!
//! # Race conditions, case by case
//!
//! 1. **systemd restarts mysqld** (`Restart=`). → It gets the first delay to do so. After that, we check the unit and
//!    wait while it is busy. We stop once mysqld has been seen again.
//! 2. **An operator stops the unit at the same time.** → A stop is not a fence, even if `prestop` kills mysqld. If our
//!    fence overlaps it, `prestop` has recorded the incarnation, which we leave down. Without `prestop`, a stop in
//!    progress shows as a job or `deactivating`. A later stop, even during the restart delay, leaves the unit inactive
//!    rather than failed. We start it in neither case. Only a kill during a stop without `prestop` is indistinguishable
//!    from a plain kill.
//! 3. **A stop or host shutdown comes between the check and the start.** → `--job-mode=fail` makes the start fail
//!    rather than replace that job.
//! 4. **The agent restarts between the kill and the start.** → The agent records the kill in `state_dir` for this boot,
//!    and the guard in its own file. If the record was not written, mysqld is left down. Silence from mysqld is not
//!    enough: systemd must also report the unit as failed.
//! 5. **A fence begins during the start.** → The fence is independent, and uses its own connection and the process. If
//!    it kills the new incarnation, the same backoff continues.
//! 6. **`prestart` would wait in vain for a new primary.** → Without a primary, the start is delayed by
//!    [`DELAY_WITHOUT_PRIMARY`]. It then proceeds, because the election may need this server.
//! 7. **The unit's start limit was reached.** → We run `reset-failed` first. Our backoff ([`retry::START_MYSQLD`])
//!    replaces that limit.
//! 8. **The server must stay down**: manual fence, not a member, masked or unknown unit, maintenance, a pause, or no
//!    ZooKeeper to check for one. → It is left alone, and `status` says why.
//! 9. **systemctl hangs.** → It blocks nothing else and is killed after a timeout. The next check shows its effect.

use std::time::Duration;

use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::message::record_incident;
use crate::model::action::Action;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::time::Moment;
use crate::model::unit::{Start, Termination, Terminator, Unit};
use crate::retry::{self, TRIES};

/// Delay before the first start while there is no primary.
const DELAY_WITHOUT_PRIMARY: Duration = Duration::from_secs(30);

/// Maximum age of a usable unit state.
const MAX_UNIT_STATE_AGE: Duration = Duration::from_secs(10);

/// A mysqld that we stopped and that has not been restarted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Restart {
    /// When this agent noticed it.
    since: Moment,
    /// When it was last seen down.
    seen: Moment,
    /// How many times the agent has tried to start it.
    tries: u32,
    /// When the next attempt is due.
    due: Moment,
}

/// A mysqld that is down because of a fence or a clone.
struct Down<'a> {
    unit: &'a str,
    termination: &'a Termination,
}

/// Returns the unit to start and what ended mysqld. `None` if mysqld is not down, or if this agent may not start it.
fn down<'a>(ctx: &Context<'a>) -> Option<Down<'a>> {
    let server = &ctx.view.server;
    if ctx.connected().is_none() || ctx.member().is_none() || !server.is_down() {
        return None;
    }

    // Let other rules withdraw our vote first.
    if ctx.own_locks().next().is_some() {
        return None;
    }

    Some(Down {
        unit: ctx.view.config.service_unit.as_deref()?,
        termination: server.termination.as_ref()?,
    })
}

/// Starts mysqld after it exited at the end of a clone.
pub(crate) fn after_clone(ctx: &Context<'_>, state: &mut Option<Restart>) -> Option<Outcome> {
    let record = ctx.view.server.clone_record.as_ref()?;
    let down = down(ctx).filter(|down| down.termination.terminator == Terminator::Clone)?;

    let cause = format!("the clone from {} is complete and mysqld has exited", record.donor);
    Some(start(
        ctx,
        state,
        &down,
        retry::START_MYSQLD.delay,
        Reason::Rebuilding,
        &cause,
    ))
}

/// Starts a mysqld that a fence killed, while there is no primary.
pub(crate) fn without_primary(ctx: &Context<'_>, state: &mut Option<Restart>) -> Option<Outcome> {
    let down = down_by_fence(ctx)?;
    Some(start(
        ctx,
        state,
        &down,
        DELAY_WITHOUT_PRIMARY,
        Reason::Unhealthy,
        FENCED,
    ))
}

/// Starts a mysqld that a fence killed, while another member is primary.
pub(crate) fn as_replica(ctx: &Context<'_>, state: &mut Option<Restart>) -> Option<Outcome> {
    let down = down_by_fence(ctx)?;
    Some(start(
        ctx,
        state,
        &down,
        retry::START_MYSQLD.delay,
        Reason::Unhealthy,
        FENCED,
    ))
}

/// Starts a mysqld that a fence killed, on a primary that keeps its role (`outcome`). There is no election to wait for.
pub(crate) fn as_primary(ctx: &Context<'_>, state: &mut Option<Restart>, outcome: Outcome) -> Outcome {
    // Let `outcome` publish first that no server is writable.
    if !outcome.actions.is_empty() {
        return outcome;
    }
    let Some(down) = down_by_fence(ctx) else {
        return outcome;
    };

    let started = start(ctx, state, &down, retry::START_MYSQLD.delay, outcome.reason, FENCED);
    Outcome {
        role: outcome.role,
        detail: outcome.detail.and(started.detail),
        ..started
    }
}

const FENCED: &str = "mysqld was stopped by a fence";

const EXITED: &str = "mysqld is not running";

/// Returns a message that mysqld is down, with a hint on how to start it.
pub(crate) fn describe_exit(ctx: &Context<'_>) -> Message {
    if let Some(lingering) = ctx.view.server.lingering {
        return lingering.message();
    }
    // The agent will start it, and reports that separately.
    if down_by_fence(ctx).is_some() {
        return EXITED.into();
    }

    let termination = ctx.view.server.termination.as_ref();
    let by_fence = termination.is_some_and(|termination| termination.terminator == Terminator::Fence);
    let cause = if by_fence { FENCED } else { EXITED };
    if ctx.view.server.lifecycle.is_some() {
        return Message::new(cause)
            .with_hint("its container starts it again; if it stays down, read that container's log");
    }
    if let Some(unit) = &ctx.view.config.service_unit {
        return Message::new(cause).with_hint(format!("run 'systemctl start {unit}' unless systemd restarts it"));
    }

    let mut hint = "start mysqld unless its service manager does".to_owned();
    // `mysql.service_unit` would only help after a fence.
    if by_fence {
        hint.push_str("; set mysql.service_unit to let the agent start it");
    }
    Message::new(cause).with_hint(hint)
}

fn down_by_fence<'a>(ctx: &Context<'a>) -> Option<Down<'a>> {
    down(ctx).filter(|down| down.termination.terminator == Terminator::Fence)
}

/// Starts the unit when an attempt is due, or reports why not. `delay` precedes the first attempt.
fn start(
    ctx: &Context<'_>,
    state: &mut Option<Restart>,
    down: &Down<'_>,
    delay: Duration,
    reason: Reason,
    cause: &str,
) -> Outcome {
    let wait = |text: Message| Outcome::wait(Role::Replica, reason, Message::new(cause).and(text));

    let restart = state.get_or_insert(Restart {
        since: ctx.now,
        seen: ctx.now,
        tries: 0,
        due: ctx.now,
    });
    restart.seen = ctx.now;

    if let Some(why) = why_not_start(ctx, down) {
        return wait(why);
    }

    let due = restart.due.max(restart.since + delay);
    if ctx.now < due {
        if restart.tries > TRIES {
            return wait(describe_failure(ctx, down.unit));
        }
        return wait(describe_wait(ctx, down.unit, due.until(ctx.now), restart.tries + 1));
    }

    let tries = restart.tries + 1;
    restart.tries = tries;
    restart.due = retry::START_MYSQLD.after(tries).due_at(ctx.now);

    if tries <= TRIES {
        let starting = format!("starting {}", down.unit);
        let incident = with_last_error(ctx, format!("{cause}; {starting}, attempt {tries} of {TRIES}"));
        let outcome = wait(starting.into()).act(Action::StartUnit);
        return record_incident(ctx, outcome, Reason::Repaired, incident);
    }

    // The regular attempts have failed. We keep trying, but record only one more incident.
    let failure = describe_failure(ctx, down.unit);
    let outcome = wait(failure.clone()).act(Action::StartUnit);
    if tries == TRIES + 1 {
        return record_incident(ctx, outcome, Reason::Repaired, Message::new(cause).and(failure));
    }
    outcome
}

/// Returns why the unit must not be started now.
fn why_not_start(ctx: &Context<'_>, down: &Down<'_>) -> Option<Message> {
    let server = &ctx.view.server;
    let unit = down.unit;

    if policy::pause_requested(ctx) || policy::paused_lease(ctx) {
        return Some(
            Message::new("not restarting during the pause")
                .with_hint(format!("run 'mysql-ha-agent resume' or 'systemctl start {unit}'")),
        );
    }
    if down.termination.terminator == Terminator::Fence && ctx.view.snapshot.planned_maintenance(ctx.me()).is_some() {
        return Some(
            Message::new("not restarting during maintenance").with_hint(format!("run 'systemctl start {unit}'")),
        );
    }
    if server.manually_fenced {
        return Some(
            Message::new("not restarting a manually fenced server")
                .with_hint(format!("run 'mysql-ha-agent unfence' or 'systemctl start {unit}'")),
        );
    }

    unit_blocker(ctx, down)
}

/// Returns why the unit's state in systemd does not allow a start. An unknown or stale state blocks it too.
fn unit_blocker(ctx: &Context<'_>, down: &Down<'_>) -> Option<Message> {
    let server = &ctx.view.server;
    let unit = down.unit;

    let last_start_ended = match &server.start {
        Start::UnderWay => return Some(format!("systemd is starting {unit}").into()),
        Start::Answered { at, .. } => Some(*at),
        Start::None => None,
    };

    let fresh_status = server.unit.as_ref().filter(|status| {
        let is_after_last_start = last_start_ended.is_none_or(|ended| status.at >= ended);
        is_after_last_start && ctx.now.since(status.at) < MAX_UNIT_STATE_AGE
    });
    let Some(status) = fresh_status else {
        return Some(format!("querying systemd for the state of {unit}").into());
    };
    if status.unit.may_start(down.termination.terminator) {
        return None;
    }

    Some(match &status.unit {
        Unit::Unresponsive(why) => Message::new(format!("cannot get the state of {unit} from systemd ({why})"))
            .with_hint("start mysqld manually"),
        Unit::Unusable(load) => Message::new(format!("systemd cannot start {unit} ({load})"))
            .with_hint("fix the unit, or fix mysql.service_unit and restart the agent; then start mysqld"),
        Unit::Busy(state) => format!("waiting for systemd ({unit} is {state})").into(),
        Unit::Active => Message::new(format!("{unit} is active, but mysqld is not responding"))
            .with_hint(format!("systemctl status {unit}")),
        Unit::Failed | Unit::Inactive => Message::new(format!("not restarting {unit}, which has since been stopped"))
            .with_hint(format!("systemctl start {unit}")),
    })
}

/// Returns `text` with the error of the last start, if that failed.
fn with_last_error(ctx: &Context<'_>, text: String) -> Message {
    match &ctx.view.server.start {
        Start::Answered { answer: Err(why), .. } => why.clone().map_text(|why| format!("{text} (last error: {why})")),
        _ => Message::new(text),
    }
}

/// Describes the wait for attempt number `next`, which is due in `left`.
fn describe_wait(ctx: &Context<'_>, unit: &str, left: Duration, next: u32) -> Message {
    let left = left.as_secs_f64().ceil();
    let text = format!("starting {unit} in {left} s unless systemd restarts it (attempt {next} of {TRIES})");
    with_last_error(ctx, text)
}

fn describe_failure(ctx: &Context<'_>, unit: &str) -> Message {
    let hint = format!("check 'journalctl -u {unit}', fix the cause, then run 'systemctl start {unit}'");
    with_last_error(ctx, format!("repeated starts of {unit} failed"))
        .map_text(|text| format!("{text}, retrying every 10 minutes"))
        .with_hint(hint)
}

/// Resets the backoff once mysqld has been healthy for a while.
pub(crate) fn reset_backoff(ctx: &Context<'_>, state: &mut Option<Restart>) {
    if ctx.healthy() {
        state.take_if(|restart| retry::is_forgotten(restart.tries, restart.seen, ctx.now));
    }
}
