//! Limits the share of a server's time that a comparison takes.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How hard a comparison works.
pub(super) struct Pace {
    /// How long one statement should take.
    pub statement_time: Duration,
    /// Each pause is this many times as long as the work before it.
    pause_factor: u32,
    /// How much more work needs no pause, so that a small cluster is compared at once.
    allowance: Duration,
    /// When the last pause ended, plus the time spent waiting for replicas since.
    working_since: Instant,
}

impl Pace {
    /// Returns the pace for an operator who waits for the result.
    pub(super) fn full() -> Self {
        Self {
            statement_time: Duration::from_millis(100),
            pause_factor: 0,
            allowance: Duration::ZERO,
            working_since: Instant::now(),
        }
    }

    /// Returns the pace of the automatic comparison: short statements, for a tenth of the time.
    pub(super) fn background() -> Self {
        Self {
            statement_time: Duration::from_millis(20),
            pause_factor: 9,
            allowance: Duration::from_secs(2),
            ..Self::full()
        }
    }

    /// Leaves out time in which no server has worked for the comparison.
    pub(super) fn discount(&mut self, waited: Duration) {
        self.working_since += waited;
    }

    /// Pauses in proportion to the work since the last pause. No lock or snapshot may be held.
    pub(super) async fn pause(&mut self) {
        let worked = self.working_since.elapsed();
        let pause = worked.saturating_sub(self.allowance) * self.pause_factor;
        self.allowance = self.allowance.saturating_sub(worked);

        if !pause.is_zero() {
            sleep(pause).await;
        }
        self.working_since = Instant::now();
    }
}
