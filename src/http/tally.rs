//! Counters and histograms that the agent's tasks update and `/metrics` reads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::core::fencing::Rung;
use crate::core::reason::Reason;

/// Upper bucket bounds in seconds. They range from a statement on an idle server to a timed-out call.
pub const BOUNDS: [f64; 12] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    /// Non-cumulative counts. The last is the overflow bucket.
    counts: [AtomicU64; BOUNDS.len() + 1],
    nanos: AtomicU64,
}

impl Histogram {
    /// Records a duration.
    pub fn observe(&self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = BOUNDS.iter().position(|bound| seconds <= *bound).unwrap_or(BOUNDS.len());
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.nanos.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the cumulative bucket counts, ending with the total, and the sum in seconds.
    #[must_use]
    pub fn read(&self) -> (Vec<u64>, f64) {
        let mut so_far = 0;
        let cumulated = self.counts.iter().map(|count| {
            so_far += count.load(Ordering::Relaxed);
            so_far
        });
        let cumulated = cumulated.collect();
        (cumulated, Duration::from_nanos(self.nanos.load(Ordering::Relaxed)).as_secs_f64())
    }
}

/// Counters by label. All known labels start at 0, so that Prometheus sees the first event as an increase.
#[derive(Debug)]
pub struct Counts(Mutex<BTreeMap<&'static str, u64>>);

impl Counts {
    /// Creates a counter at 0 for each label.
    #[must_use]
    pub fn starting(labels: impl IntoIterator<Item = &'static str>) -> Self {
        Self(Mutex::new(labels.into_iter().map(|label| (label, 0)).collect()))
    }

    /// Increments a counter.
    pub fn add(&self, label: &'static str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(label).or_default() += 1;
    }

    /// Returns all counters.
    #[must_use]
    pub fn read(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// `fences_total{rung}` of a fence that found the server read-only or dead already.
pub const NO_RUNG: &str = "none";

/// The agent's counters and histograms.
#[derive(Debug)]
pub struct Tally {
    /// Latency of lease renewals.
    pub renewals: Histogram,
    /// Duration of probes, including failed ones.
    pub probes: Histogram,
    /// Unplanned promotions of this server, by cause.
    pub failovers: Counts,
    /// Switchovers. The new primary counts `done`, and the old one counts `refused` and `undone`.
    pub switchovers: Counts,
    /// This agent's successful local fences, by the last step needed.
    pub fences: Counts,
}

impl Default for Tally {
    fn default() -> Self {
        let causes = [
            Reason::MysqlDown,
            Reason::MysqlSilent,
            Reason::AgentLost,
            Reason::LeaseLost,
            Reason::CannotOpen,
            Reason::PromotedByHand,
            Reason::Forced,
            Reason::FencedByHand,
            Reason::ReadOnlyByHand,
        ];
        let rungs = [Rung::ReadOnly, Rung::Offline, Rung::KillSessions, Rung::Command, Rung::KillProcess];
        Self {
            renewals: Histogram::default(),
            probes: Histogram::default(),
            failovers: Counts::starting(causes.map(Reason::code)),
            switchovers: Counts::starting(["done", "refused", "undone"]),
            fences: Counts::starting(rungs.map(Rung::code).into_iter().chain([NO_RUNG])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_counts_each_once_and_cumulates() {
        let histogram = Histogram::default();
        for millis in [1, 2, 300, 9000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let (counts, sum) = histogram.read();
        assert_eq!(counts, [1, 2, 2, 2, 2, 2, 2, 2, 3, 3, 3, 3, 4]);
        assert!((sum - 9.303).abs() < 1e-9, "{sum}");
    }

    #[test]
    fn labels_that_can_come_begin_at_zero() {
        let tally = Tally::default();
        tally.fences.add(Rung::Offline.code());
        let fences = tally.fences.read();
        assert_eq!((fences["offline_mode"], fences["kill_process"], fences.len()), (1, 0, 6));
    }
}
