//! A mysqld that is down by our own hand and that nobody starts again: its systemd unit is started (`mysql.service_unit`), within bounds, and
//! written down (rows C5, R16, F13 and P2: after a copy, without a primary, beside one, and where the role stays).
//!
//! **What is started.** A mysqld that a fence of the agent or the guard ended (by `fencing.command` or SIGKILL), or that ended by itself because its copy was
//! complete and nothing restarts it (error 3707). Nothing else: who stopped mysqld by hand, or in what a mysqld failed by itself, is for the
//! operator and the service manager.
//!
//! **What could be lost by it.** Nothing: the start is the unit's own (`prestart` ahead of it where that is installed), comes up read-only, as it is
//! persisted, and gives no role.
//!
//! # Race conditions, case by case
//!
//! 1. **The unit restarts mysqld by itself** (`Restart=`), or waits to. → It has [`FIRST`] for it; from then on its unit is looked at first, and left
//!    alone while systemd says that something is being done with it. A mysqld that was seen since ends the matter.
//! 2. **An operator stops the unit in the same moment.** → Without a kill, or with one of `prestop`'s: that is no fence, and nothing is started. With a kill
//!    of ours in the midst of it: `prestop`, which runs at each stop, has noted which life it was to end, and that one is left. Where
//!    `prestop` is not installed: a stop under way is a job or `deactivating`, and left; one that came later (also of a unit that
//!    waits for its restart) leaves the unit inactive and not failed as what is killed, and is left. What remains is a unit that was killed by us while it was being stopped,
//!    without `prestop`: it cannot be told from one that was killed alone.
//! 3. **The stop, or the shutdown of the host, comes between the look and the start.** → The start fails where another job waits (`--job-mode=fail`), instead
//!    of taking its place.
//! 4. **The agent is restarted between the kill and the start.** → Its end is noted in `state_dir`, for this boot; the guard's in its own file. An agent that dies before the note
//!    is on the disk leaves a mysqld that is left alone. That nobody answers is not enough then: systemd has to say that the unit has failed.
//! 5. **A fence begins while the start runs.** → They share nothing: the fence goes through its own connection and the process itself. What it ends is another
//!    life, tried again within the same bounds.
//! 6. **`prestart` waits at the start for the roles to settle**, and would wait in vain. → While nobody is primary the start comes after [`SETTLED`] only; then it may
//!    be this server that is waited for, so it is started all the same.
//! 7. **The unit's start limit was reached.** → `reset-failed` first. Our own bounds ([`crate::core::bounds`]) take its place.
//! 8. **A server that must not run**: fenced by hand, no member any more, a unit that is masked or unknown; a pause; ZooKeeper that cannot be
//!    asked whether there is one. → Left alone, and `status` says which.
//! 9. **systemctl hangs.** → It is killed after a time, and never waited for by anything else; what it had begun is seen at the next look.

use std::time::Duration;

use super::race::{enter, vacancy};
use super::replica::primary;
use super::{incident, join};
use crate::core::action::{Action, Purpose};
use crate::core::bounds::{Bounds, TRIES};
use crate::core::case::Case;
use crate::core::consent;
use crate::core::memory::{Memory, Restart};
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::Role;
use crate::core::unit::{Hand, OwnEnd, Start, Unit};

/// The service manager's turn; the pauses between tries double from there.
pub const FIRST: Duration = Duration::from_secs(5);
/// The same while nobody is primary.
pub const SETTLED: Duration = Duration::from_secs(30);
/// What systemd said longer ago counts for nothing.
const FRESH: Duration = Duration::from_secs(10);

/// A mysqld of ours is to be started, or is left down for a reason worth saying.
struct Down<'a> {
    unit: &'a str,
    end: &'a OwnEnd,
}

fn down<'a>(case: &Case<'a>) -> Option<Down<'a>> {
    case.connected()?;
    let server = &case.view.server;
    let (unit, end) = (case.view.own.service_unit.as_deref()?, server.own_end.as_ref()?);
    // A lock of ours is withdrawn first: by the rows that decide without us.
    let takes_part = case.member().is_some() && case.own_locks().next().is_none();
    (takes_part && server.is_down()).then_some(Down { unit, end })
}

/// Its copy is complete, and mysqld has ended as it does where nothing restarts it.
pub fn after_copy(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let copy = case.view.server.copy.as_ref()?;
    let down = down(case).filter(|down| down.end.hand == Hand::Copy)?;
    let what = format!("the clone from {} is complete and mysqld has exited", copy.donor);
    Some(start(case, memory, &down, FIRST, Reason::Rebuilding, &what))
}

/// Ended by a fence, and nobody is primary.
pub fn without_primary(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let cause = vacancy(case, memory)?;
    let down = fenced(case)?;
    enter(case, memory, cause)?;
    Some(start(case, memory, &down, SETTLED, Reason::Unhealthy, FENCED))
}

/// Ended by a fence, and another is primary.
pub fn beside_primary(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    primary(case)?;
    let down = fenced(case)?;
    Some(start(case, memory, &down, FIRST, Reason::Unhealthy, FENCED))
}

/// Ended by a fence, and its role stays here (`stays`): nobody takes over meanwhile, so no race has to settle.
pub(super) fn in_role(case: &Case<'_>, memory: &mut Memory, stays: Outcome) -> Outcome {
    // First what `stays` writes: that nobody takes writes.
    let Some(down) = fenced(case).filter(|_| stays.actions.is_empty()) else { return stays };
    let started = start(case, memory, &down, FIRST, stays.reason, FENCED);
    Outcome { role: stays.role, detail: join(&stays.detail, &started.detail), ..started }
}

const FENCED: &str = "mysqld was stopped by a fence";
const EXITED: &str = "mysqld is not running";

/// That mysqld has exited, whether by a fence, and who starts it again.
pub(super) fn who_starts(case: &Case<'_>) -> String {
    // Then the agent does, and says so itself.
    if fenced(case).is_some() {
        return EXITED.to_owned();
    }
    let by_fence = case.view.server.own_end.as_ref().is_some_and(|end| end.hand == Hand::Fence);
    let what = if by_fence { FENCED } else { EXITED };
    if let Some(unit) = &case.view.own.service_unit {
        return format!("{what}; hint: run 'systemctl start {unit}' unless systemd restarts it");
    }
    // What has ended otherwise the agent would not start either.
    let why = if by_fence { "; set mysql.service_unit to let the agent start it" } else { "" };
    format!("{what}; hint: start mysqld unless its service manager does{why}")
}

fn fenced<'a>(case: &Case<'a>) -> Option<Down<'a>> {
    down(case).filter(|down| down.end.hand == Hand::Fence)
}

/// Waits, starts it, or says why it is left.
fn start(
    case: &Case<'_>,
    memory: &mut Memory,
    down: &Down<'_>,
    patience: Duration,
    reason: Reason,
    what: &str,
) -> Outcome {
    let wait = |text: String| Outcome::wait(Role::Replica, reason, format!("{what}; {text}"));
    let fresh = Restart { since: case.now, bounds: Bounds::new(case.now, FIRST) };
    let restart = memory.restart.get_or_insert(fresh);
    restart.bounds.see(case.now);
    if let Some(why) = left_alone(case, down) {
        return wait(why);
    }
    let settled = restart.since + patience;
    let left = restart.bounds.left(case.now).max((case.now < settled).then(|| settled.since(case.now)));
    if let Some(left) = left {
        return wait(match restart.bounds.given_up() {
            true => gives_up(case, down.unit),
            false => waits(case, down.unit, left, restart.bounds.tries + 1),
        });
    }
    let tries = restart.bounds.count(case.now, FIRST);
    let (starts, given_up) = (format!("starting {}", down.unit), gives_up(case, down.unit));
    let outcome = wait(if tries > TRIES { given_up.clone() } else { starts.clone() }).act(Action::StartUnit);
    let told = match tries {
        1..=TRIES => format!("{what}; {starts}, attempt {tries} of {TRIES}{}", answered(case)),
        _ if tries == TRIES + 1 => format!("{what}; {given_up}"),
        _ => return outcome,
    };
    outcome.write(Purpose::Incident, vec![incident(case, Reason::Repaired, case.me(), told)])
}

/// Why nothing is to be done at this moment, in words; none where the unit may be started.
fn left_alone(case: &Case<'_>, down: &Down<'_>) -> Option<String> {
    let server = &case.view.server;
    let unit = down.unit;
    if consent::asked_to_pause(case) || consent::paused_lease(case) {
        return Some(format!(
            "not restarting during the pause; hint: run 'mysql-ha-agent resume' or 'systemctl start {unit}'"
        ));
    }
    if server.fenced_by_hand {
        return Some(format!(
            "not restarting a manually fenced server; hint: run 'mysql-ha-agent unfence' or 'systemctl start {unit}'"
        ));
    }
    let answered = match &server.start {
        Start::UnderWay => return Some(format!("systemd is starting {unit}")),
        Start::Answered { at, .. } => Some(*at),
        Start::None => None,
    };
    // What was said before the last start came back is of the time before it.
    let seen = server.unit.as_ref().filter(|seen| Some(seen.at) >= answered && case.now.since(seen.at) < FRESH);
    let Some(seen) = seen else { return Some(format!("querying systemd for the state of {unit}")) };
    if seen.unit.may_start(down.end.hand) {
        return None;
    }
    Some(match &seen.unit {
        Unit::Silent(why) => {
            format!("cannot get the state of {unit} from systemd ({why}); hint: start mysqld manually")
        }
        Unit::Unusable(load) => format!(
            "systemd cannot start {unit} ({load}); \
             hint: fix the unit, or fix mysql.service_unit and restart the agent; then start mysqld"
        ),
        Unit::Busy(state) => format!("waiting for systemd ({unit} is {state})"),
        Unit::Active => format!("{unit} is active, but mysqld is not responding; hint: systemctl status {unit}"),
        Unit::Failed | Unit::Inactive => {
            format!("not restarting {unit}, which has since been stopped; hint: systemctl start {unit}")
        }
    })
}

fn answered(case: &Case<'_>) -> String {
    match &case.view.server.start {
        Start::Answered { answer: Err(why), .. } => format!(" (last error: {why})"),
        _ => String::new(),
    }
}

fn waits(case: &Case<'_>, unit: &str, left: Duration, next: u32) -> String {
    let left = left.as_secs_f64().ceil();
    let last = answered(case);
    format!("starting {unit} in {left} s unless systemd restarts it (attempt {next} of {TRIES}){last}")
}

fn gives_up(case: &Case<'_>, unit: &str) -> String {
    let last = answered(case);
    format!(
        "repeated starts of {unit} failed{last}, retrying every 10 minutes; \
         hint: check 'journalctl -u {unit}', fix the cause, then run 'systemctl start {unit}'"
    )
}

/// Forgets what was tried once mysqld has been answering for a while.
pub fn forget(case: &Case<'_>, memory: &mut Memory) {
    if case.healthy() {
        memory.restart = memory.restart.take().filter(|restart| !restart.bounds.is_over(case.now));
    }
}
