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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    at: Moment,
    received: u64,
    executed: u64,
}

impl ApplyRate {
    /// Applies a reading that started at `at`.
    pub fn observe(&mut self, facts: &ServerFacts, at: Moment) {
        if self.last.is_some_and(|last| at < last.at + SAMPLE_INTERVAL) {
            return;
        }
        let (received, executed) = (facts.received().count(), facts.executed.count());
        let Some(last) = self.last.replace(Sample { at, received, executed }) else {
            return;
        };
        let (applied, backlog) = (
            executed.saturating_sub(last.executed),
            received.saturating_sub(executed),
        );
        let rate = (applied as f64 / at.since(last.at).as_secs_f64()).ceil() as u64;
        self.per_second = match self.per_second {
            // It may have been idle. The sample is then a lower bound, which helps only if it covers a large backlog.
            _ if executed >= last.received => (FAR..=applied).contains(&backlog).then_some(rate),
            // It has resumed at some point in the interval.
            Some(0) if rate > 0 && backlog >= FAR => None,
            Some(earlier) if earlier > 0 && rate > 0 => Some(earlier.saturating_mul(3).saturating_add(rate) / 4),
            _ => Some(rate),
        };
    }

    /// Returns transactions per second over the last few seconds. `None` if the applier keeps up or has just resumed.
    /// 0 if it committed nothing: it is stopped, blocked or inside a large transaction.
    #[must_use]
    pub fn per_second(&self) -> Option<u64> {
        self.per_second
    }
}

/// The work that a server must finish before it can be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Backlog {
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

    /// Returns the time to apply it at the current rate, or `None` if that is unknown.
    pub(crate) fn duration(self) -> Option<Duration> {
        let is_negligible = self.transactions == 0 || (self.rate.is_none() && self.transactions < FAR);
        if is_negligible {
            Some(Duration::ZERO)
        } else {
            self.measured_duration()
        }
    }

    fn measured_duration(self) -> Option<Duration> {
        self.transactions
            .saturating_mul(1000)
            .checked_div(self.rate?)
            .map(Duration::from_millis)
    }

    /// Returns a key that sorts the first to finish first. It is coarse, so that transactions in flight do not count.
    pub(crate) fn order(self) -> (u64, u64) {
        (
            self.duration().map_or(u64::MAX, |duration| duration.as_secs()),
            self.transactions / FAR,
        )
    }

    /// Returns whether this has far fewer transactions than `other`.
    pub(crate) fn is_far_smaller(self, other: Self) -> bool {
        self.transactions.saturating_add(FAR) < other.transactions
    }

    /// Returns whether this ends sooner than `other`, by more than the noise in the rates. Without both rates, compares
    /// the sizes.
    pub(crate) fn ends_well_before(self, other: Self) -> bool {
        match self.duration().zip(other.measured_duration()) {
            Some((own, others)) => own + own / 10 + Duration::from_secs(1) < others,
            None => self.is_far_smaller(other),
        }
    }
}
