//! The steps of the fencing escalation. Each has a deadline that is a share of `fencing.budget`.
//!
//! 1. `super_read_only=ON` (20%) blocks new writes at once, and waits for commits and locks. Commits in flight have
//!    time to be acknowledged.
//! 2. `offline_mode=ON` (45%) disconnects waiting clients *without an OK* and refuses new ones, while the read-only
//!    statement keeps waiting. It normally takes 2 ms, after which their locks are released.
//! 3. `KILL` (70%) repeatedly ends the sessions that still block. Their rollbacks need some time. A fence that may
//!    end in [containment](super::containment) kills the writers before step 2, and does not wait for that step.
//! 4. `fencing.command` (85%) runs if configured.
//! 5. SIGKILL (100%) follows if mysqld still runs. The remaining time is for confirming its exit.
//!
//! Read-only comes first, so that commits in flight can still return. `offline_mode` also disconnects a replica that
//! lacks CONNECTION_ADMIN, and such a commit would then block read-only for good. Read-only is safe as a first step,
//! because it never releases an unacknowledged commit.
//!
//! The later steps must disconnect a waiting client before anything can release its commit
//! (`docs/internals/hazards.md#10-released-commits`). A step that ends early passes its time to the next. If the mysqld
//! process is unknown, the last available step (killing sessions, or the command) gets the remaining time.

use std::time::Duration;

use crate::model::time::Moment;
use crate::model::timers::fencing::{MAX_AFTER_EXPIRY, MIN_BEFORE_EXPIRY};

/// The action of a fencing step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FenceStep {
    /// `SET GLOBAL super_read_only=ON`.
    ReadOnly,
    /// `SET GLOBAL offline_mode=ON`.
    Offline,
    /// `KILL` for sessions that block read-only.
    KillSessions,
    /// `fencing.command`.
    Command,
    /// SIGKILL through the pidfd.
    KillProcess,
}

impl FenceStep {
    /// The label in `fences_total{rung}` and in logs.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            FenceStep::Offline => "offline_mode",
            FenceStep::ReadOnly => "super_read_only",
            FenceStep::KillSessions => "kill_sessions",
            FenceStep::Command => "command",
            FenceStep::KillProcess => "kill_process",
        }
    }
}

/// What a fence does if an administrator turns `super_read_only` off again
/// (`docs/internals/protocol.md#undone-fences`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfUndone {
    /// Fail, so that the caller repeats the fence, provided that ordinary clients cannot write. This is for a replica.
    Repeat,
    /// Disconnect the clients and set read-only again. Kill mysqld if that is undone too.
    Escalate,
}

/// A fencing step and its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduledStep {
    /// What to do if the earlier steps have not fenced the server.
    pub fence_step: FenceStep,
    /// The deadline, measured from the start of the fence.
    pub ends: Duration,
}

/// Returns the fencing steps for a budget. Includes SIGKILL if `process_known`, and `fencing.command` if `command`.
pub fn escalation(budget: Duration, process_known: bool, command: bool) -> Vec<ScheduledStep> {
    let ending_at_percent = |fence_step, percent: u32| ScheduledStep {
        fence_step,
        ends: budget * percent / 100,
    };

    let mut steps = vec![
        ending_at_percent(FenceStep::ReadOnly, 20),
        ending_at_percent(FenceStep::Offline, 45),
        ending_at_percent(FenceStep::KillSessions, 70),
    ];
    if command {
        steps.push(ending_at_percent(FenceStep::Command, 85));
    }
    if process_known {
        steps.push(ending_at_percent(FenceStep::KillProcess, 100));
    }

    // Whichever step is last gets the remaining time.
    if let Some(last) = steps.last_mut() {
        last.ends = budget;
    }
    steps
}

/// Returns the time allowed for a fence that starts `now`: the rest of the lease, capped at `budget`. After `until`,
/// another server may already be writable, so a shorter cap applies.
pub fn time_for(budget: Duration, until: Option<Moment>, now: Moment) -> Duration {
    let lease_left = until.map_or(Duration::ZERO, |expiry| expiry.until(now));
    let allowed = if lease_left.is_zero() {
        MAX_AFTER_EXPIRY
    } else {
        lease_left.max(MIN_BEFORE_EXPIRY)
    };
    allowed.min(budget)
}

/// Returns since when a fence has been due, if the lease that ends at `until` is about to expire. Writes cannot have
/// been enabled since then. After the expiry there may be another primary, and only a fresh proof will do.
pub fn due_since(budget: Duration, until: Option<Moment>, now: Moment) -> Option<Moment> {
    let until = until.filter(|until| now < *until)?;
    Some(now.min(until - budget))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_gets_the_remaining_lease_and_at_most_one_second_after_expiry() {
        let ms = Duration::from_millis;
        let at = |ms: u64| Moment(ms * 1_000_000);
        for (budget, until, now, expected) in [
            (1000, Some(at(9000)), 8000, 1000), // on time
            (1000, Some(at(9000)), 2000, 1000), // requested early
            (1000, Some(at(9000)), 8300, 700),  // late
            (1000, Some(at(9000)), 8990, 300),
            (1000, Some(at(9000)), 9000, 900), // thawed
            (5000, Some(at(9000)), 99_000, 900),
            (5000, None, 99_000, 900),
            (200, Some(at(9000)), 8990, 200),
        ] {
            assert_eq!(
                time_for(ms(budget), until, at(now)),
                ms(expected),
                "{budget} {until:?} {now}"
            );
        }
    }

    #[test]
    fn only_a_late_fence_looks_back_and_only_until_the_lease_expires() {
        let at = |ms: u64| Moment(ms * 1_000_000);
        let since = |until, now| due_since(Duration::from_secs(1), until, at(now));
        assert_eq!(since(Some(at(9000)), 2000), Some(at(2000)));
        assert_eq!(since(Some(at(9000)), 8700), Some(at(8000)));
        assert_eq!(since(Some(at(9000)), 9000), None);
        assert_eq!(since(None, 9000), None);
    }

    fn fence_steps(process_known: bool, command: bool) -> Vec<FenceStep> {
        escalation(Duration::from_secs(1), process_known, command)
            .iter()
            .map(|step| step.fence_step)
            .collect()
    }

    #[test]
    fn steps_are_ordered_and_fit_the_budget() {
        for (budget, process_known, command) in [
            (1000, true, false),
            (1000, false, false),
            (1000, true, true),
            (1000, false, true),
            (50, true, true),
            (0, true, false),
        ] {
            let budget = Duration::from_millis(budget);
            let steps = escalation(budget, process_known, command);
            assert!(steps.is_sorted_by(|a, b| a.fence_step < b.fence_step && a.ends <= b.ends));
            assert_eq!(steps.last().map(|step| step.ends), Some(budget));
        }
    }

    #[test]
    fn commits_finish_and_clients_disconnect_before_any_kill() {
        assert_eq!(
            fence_steps(true, false),
            [
                FenceStep::ReadOnly,
                FenceStep::Offline,
                FenceStep::KillSessions,
                FenceStep::KillProcess
            ]
        );
    }

    #[test]
    fn sigkill_needs_a_known_process_and_follows_the_command() {
        assert_eq!(fence_steps(false, false).last(), Some(&FenceStep::KillSessions));
        assert_eq!(
            fence_steps(true, true)[3..],
            [FenceStep::Command, FenceStep::KillProcess]
        );
        assert_eq!(fence_steps(false, true)[3..], [FenceStep::Command]);
    }
}
