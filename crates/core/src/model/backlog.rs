//! Estimates how long a server needs to apply the transactions that it lacks. Elections and the failover forecast both
//! use [`Backlog`].

use std::time::Duration;

use super::facts::ServerFacts;
use super::gtid::GtidSet;
use super::records::ServerRecord;
use super::time::Moment;

/// The number of transactions that can be fetched or applied in a second or two.
pub const FAR: u64 = 500;

/// The shortest interval between two samples of the apply rate. It is just below one or two default heartbeats.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(750);

/// Measures the applier's speed. Only a busy applier shows it: one that keeps up runs at the primary's speed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ApplyRate {
    last: Option<Sample>,
    per_second: Option<u64>,
}

/// How many transactions the server had received and executed at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    at: Moment,
    received: u64,
    executed: u64,
}

impl ApplyRate {
    /// Applies a reading that started at `at`.
    pub(crate) fn observe(&mut self, facts: &ServerFacts, at: Moment) {
        if self.last.is_some_and(|last| at < last.at + SAMPLE_INTERVAL) {
            return;
        }

        let current = Sample {
            at,
            received: facts.received().count(),
            executed: facts.executed.count(),
        };
        if let Some(previous) = self.last {
            self.per_second = self.estimate(previous, current);
        }
        self.last = Some(current);
    }

    /// Returns the rate after the interval between two samples, or `None` if it does not show the applier's speed.
    fn estimate(&self, previous: Sample, current: Sample) -> Option<u64> {
        let applied = current.executed.saturating_sub(previous.executed);
        let backlog = current.received.saturating_sub(current.executed);
        let elapsed = current.at.since(previous.at);
        let rate = (applied as f64 / elapsed.as_secs_f64()).ceil() as u64;

        let may_have_been_idle = current.executed >= previous.received;
        if may_have_been_idle {
            // The rate is only a lower bound, which helps only if it covers a large backlog.
            let covers_large_backlog = backlog >= FAR && applied >= backlog;
            return covers_large_backlog.then_some(rate);
        }
        if rate == 0 {
            return Some(0);
        }

        match self.per_second {
            // The applier has resumed at an unknown point in the interval.
            Some(0) if backlog >= FAR => None,
            Some(0) | None => Some(rate),
            // A moving average, in which the new sample counts for a quarter.
            Some(earlier) => Some(earlier.saturating_mul(3).saturating_add(rate) / 4),
        }
    }

    /// Returns transactions per second over the last few seconds. `None` if the applier keeps up or has just resumed.
    /// 0 if it committed nothing: it is stopped, blocked or inside a large transaction.
    #[must_use]
    pub(crate) fn per_second(&self) -> Option<u64> {
        self.per_second
    }
}

/// The work that a server must finish before it can be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Backlog {
    /// The number of transactions that it has yet to apply.
    pub transactions: u64,
    /// See [`ApplyRate::per_second`].
    pub rate: Option<u64>,
}

impl Backlog {
    /// Returns the part of `required` that a server has not executed, according to its published record.
    pub(crate) fn of(server: &ServerRecord, required: &GtidSet) -> Self {
        Self {
            transactions: required.subtract(&server.executed).count(),
            rate: server.apply_rate,
        }
    }

    /// Returns the time to apply the backlog at the current rate, or `None` if that is unknown.
    pub(crate) fn duration(self) -> Option<Duration> {
        let is_negligible = self.transactions == 0 || (self.rate.is_none() && self.transactions < FAR);
        if is_negligible {
            Some(Duration::ZERO)
        } else {
            self.measured_duration()
        }
    }

    /// Returns the time to apply the backlog at the measured rate, or `None` if the rate is unknown or 0.
    fn measured_duration(self) -> Option<Duration> {
        let per_second = self.rate?;
        let millis = self.transactions.saturating_mul(1000).checked_div(per_second)?;
        Some(Duration::from_millis(millis))
    }

    /// Returns a sort key: the backlog that ends soonest comes first, and ties go to the smaller one. The key is
    /// coarse, so that transactions in flight do not count.
    pub(crate) fn order(self) -> (u64, u64) {
        let seconds = self.duration().map_or(u64::MAX, |duration| duration.as_secs());
        let coarse_size = self.transactions / FAR;
        (seconds, coarse_size)
    }

    /// Returns whether this has far fewer transactions than `other`.
    pub(crate) fn is_far_smaller(self, other: Self) -> bool {
        self.transactions.saturating_add(FAR) < other.transactions
    }

    /// Returns whether this ends sooner than `other`, by more than the noise in the rates. Without both rates, compares
    /// the sizes.
    pub(crate) fn ends_well_before(self, other: Self) -> bool {
        if let Some(duration) = self.duration()
            && let Some(other_duration) = other.measured_duration()
        {
            let noise = duration / 10 + Duration::from_secs(1);
            return duration + noise < other_duration;
        }

        self.is_far_smaller(other)
    }
}
