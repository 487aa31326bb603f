//! Backoff for automatic repairs: [`TRIES`] attempts with doubling delays, then infrequent silent retries in case the
//! cause is fixed elsewhere.

use std::time::Duration;

use crate::model::time::Moment;

/// The number of attempts with exponential backoff.
pub const TRIES: u32 = 5;

/// The retry interval after giving up.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// How long a fault must be absent before a recurrence counts as a new fault.
const RESET_AFTER: Duration = Duration::from_secs(60);

/// The backoff state of one repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backoff {
    pub(super) tries: u32,
    /// The earliest time of the next attempt.
    next: Moment,
    /// When the fault was last observed.
    last_failure: Moment,
}

impl Backoff {
    /// Starts a backoff for a fault seen at `now`. The first attempt is due after `initial_delay`.
    pub(crate) fn new(now: Moment, initial_delay: Duration) -> Self {
        Self { tries: 0, next: now + initial_delay, last_failure: now }
    }

    /// Records that the fault persists.
    pub(crate) fn record_failure(&mut self, now: Moment) {
        self.last_failure = now;
    }

    /// Returns the time until the next attempt, or `None` if it is due.
    pub(crate) fn left(&self, now: Moment) -> Option<Duration> {
        (now < self.next).then(|| self.next.since(now))
    }

    /// Records an attempt and returns its number. `base_delay` is the base of the exponential delay.
    pub(crate) fn count(&mut self, now: Moment, base_delay: Duration) -> u32 {
        self.tries = self.tries.saturating_add(1);
        let delay = if self.is_exhausted() {
            SLOW_RETRY_INTERVAL
        } else {
            base_delay.saturating_mul(1 << self.tries.min(TRIES))
        };
        self.next = now + delay;
        self.tries
    }

    /// Returns whether the regular attempts are used up.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.tries > TRIES
    }

    /// Returns whether the backoff of a cleared fault can be discarded. If no attempt was made, that is true at once,
    /// so something an operator stops right afterwards gets the full initial delay.
    pub(crate) fn is_over(&self, now: Moment) -> bool {
        self.tries == 0 || now.since(self.last_failure) > RESET_AFTER
    }
}
