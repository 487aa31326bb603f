//! When to renew the lease. An agent without a lease publishes its record on the same schedule.

use std::time::Duration;

use super::renew::Renewal;
use crate::model::time::Moment;

/// A periodic renewal that starts later than this postpones the following ones.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// Why a renewal starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// `zookeeper.renew_interval` has passed.
    Interval,
    /// There is a new session, or a change that others are waiting for.
    Request,
    /// The previous renewal failed.
    Retry,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Idle,
    Running(Trigger),
    RetryAt(Moment),
}

/// The schedule of one agent process. One renewal runs at a time.
#[derive(Debug)]
pub struct Schedule {
    interval: Duration,
    next_periodic: Moment,
    requested: bool,
    session: i64,
    state: State,
}

impl Schedule {
    /// Creates a schedule whose first renewal is due now.
    pub fn new(interval: Duration, now: Moment) -> Self {
        Self {
            interval,
            next_periodic: now,
            requested: false,
            session: 0,
            state: State::Idle,
        }
    }

    /// Requests a renewal as soon as possible. One renewal serves all earlier requests.
    pub fn request(&mut self) {
        self.requested = true;
    }

    /// Brings the next periodic renewal forward to `latest`, unless it is due before.
    pub fn no_later_than(&mut self, latest: Moment) {
        self.next_periodic = self.next_periodic.min(latest);
    }

    /// Returns the last session passed to [`Schedule::on_session`], or 0.
    pub fn session(&self) -> i64 {
        self.session
    }

    /// Requests a renewal if the session is new, so that the agent registers immediately. Decisions wait for that, and
    /// after a restart the lease could expire within one interval.
    pub fn on_session(&mut self, session: i64) {
        if session != self.session {
            self.session = session;
            self.requested = true;
        }
    }

    /// Returns when to call [`Schedule::start`] again, if there is no request before.
    pub fn deadline(&self) -> Moment {
        match self.state {
            State::RetryAt(at) => at,
            State::Idle | State::Running(_) => self.next_periodic,
        }
    }

    /// Starts a renewal if one is due. The driver must then report its result to [`Schedule::finish`].
    pub fn start(&mut self, now: Moment) -> Option<Trigger> {
        let trigger = match self.state {
            State::RetryAt(at) if now >= at => Trigger::Retry,
            State::Idle if self.requested => {
                self.requested = false;
                Trigger::Request
            }
            State::Idle if now >= self.next_periodic => {
                let is_late = now > self.next_periodic + TIMER_SLACK;
                let interval_start = if is_late { now } else { self.next_periodic };
                self.next_periodic = interval_start + self.interval;
                Trigger::Interval
            }
            State::Idle | State::Running(_) | State::RetryAt(_) => return None,
        };

        self.state = State::Running(trigger);
        Some(trigger)
    }

    /// Ends the running renewal. A failed one is retried once, early: the lease is running out, and the client may
    /// already have reconnected.
    pub fn finish(&mut self, renewal: &Renewal, now: Moment) {
        let failed = matches!(renewal, Renewal::Unknown { .. } | Renewal::NotDone { .. });
        let was_retry = matches!(self.state, State::Running(Trigger::Retry));
        self.state = if failed && !was_retry {
            State::RetryAt(now + self.interval / 4)
        } else {
            State::Idle
        };
    }
}
