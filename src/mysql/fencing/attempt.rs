//! The deadlines of one pass through the fencing steps.

use std::time::Duration;

use tokio::time::Instant;

use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::{FenceStep, ScheduledStep, escalation};

use crate::os::mysqld::process::Mysqld;

/// One pass through the fencing steps.
pub(super) struct Attempt<'a> {
    pub(super) started: Instant,
    pub(super) budget: Duration,
    /// The process to watch, and to kill as a last resort. `None` if it is unknown.
    pub(super) mysqld: Option<&'a Mysqld>,
    pub(super) if_blocked: IfBlocked,
    steps: Vec<ScheduledStep>,
}

impl<'a> Attempt<'a> {
    /// Divides `budget` among the steps, starting now. `has_command` says whether `fencing.command` is one of them.
    pub(super) fn start(
        budget: Duration,
        mysqld: Option<&'a Mysqld>,
        if_blocked: IfBlocked,
        has_command: bool,
    ) -> Self {
        Self {
            started: Instant::now(),
            budget,
            mysqld,
            if_blocked,
            steps: escalation(budget, mysqld.is_some(), has_command),
        }
    }

    /// Returns whether containment is an acceptable result if read-only is blocked.
    pub(super) fn may_contain(&self) -> bool {
        self.if_blocked != IfBlocked::Kill
    }

    /// Returns when a step must end. For a step that is not scheduled, that is the start of the attempt.
    pub(super) fn deadline(&self, fence_step: FenceStep) -> Instant {
        self.started + self.ends_after(fence_step)
    }

    /// Returns when the last step that uses SQL must end.
    pub(super) fn sql_deadline(&self) -> Instant {
        self.deadline(FenceStep::KillSessions)
    }

    /// Returns a step's deadline relative to the start, or zero if the step is not scheduled.
    pub(super) fn ends_after(&self, fence_step: FenceStep) -> Duration {
        let scheduled = self.steps.iter().find(|step| step.fence_step == fence_step);
        scheduled.map_or(Duration::ZERO, |step| step.ends)
    }
}

/// Returns the time left until `deadline`, or zero if it has passed.
pub(super) fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
