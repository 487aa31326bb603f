//! The record of a writer's writes, and the gaps between their acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The server returned OK.
    Acknowledged(Instant),
    /// The server was read-only or offline. The write was not committed.
    Failed,
    /// No reply, or an ambiguous error. The write may have been committed.
    Unknown,
}

/// One write.
#[derive(Clone, Debug)]
pub struct Write {
    /// The host it was sent to.
    pub host: String,
    /// When it was sent.
    pub sent: Instant,
    /// `Unknown` until a reply arrives.
    pub outcome: Outcome,
    /// Why it was not acknowledged. `None` while it is in flight.
    pub error: Option<String>,
}

impl Write {
    /// Returns when the server acknowledged the write, or `None` if it has not.
    pub fn acknowledged_at(&self) -> Option<Instant> {
        match self.outcome {
            Outcome::Acknowledged(at) => Some(at),
            Outcome::Failed | Outcome::Unknown => None,
        }
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.acknowledged_at().is_some()
    }
}

/// All that a writer has written.
#[derive(Clone, Debug)]
pub struct Written {
    /// Every write by its id.
    pub writes: BTreeMap<u64, Write>,
    pub(super) started: Instant,
    pub(super) ended: Instant,
}

/// An interval in which no write was acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// The last acknowledgement before it.
    pub from: Instant,
    /// The first one after it.
    pub to: Instant,
}

impl Gap {
    /// Its length.
    pub fn length(self) -> Duration {
        self.to - self.from
    }
}

impl Written {
    /// Returns the ids of all acknowledged writes.
    pub fn acknowledged_ids(&self) -> BTreeSet<u64> {
        let acknowledged = self.writes.iter().filter(|(_, write)| write.is_acknowledged());
        acknowledged.map(|(id, _)| *id).collect()
    }

    /// How many writes this host's server has acknowledged.
    pub fn acknowledged_by(&self, host: &str) -> usize {
        let host_writes = self.writes.values().filter(|write| write.host == host);
        host_writes.filter(|write| write.is_acknowledged()).count()
    }

    /// Returns how many writes were acknowledged later than `limit`.
    pub fn acknowledged_after(&self, limit: Instant) -> usize {
        let times = self.writes.values().filter_map(Write::acknowledged_at);
        times.filter(|at| *at > limit).count()
    }

    /// Returns the error of the first write that had one.
    pub fn first_error(&self) -> Option<&str> {
        self.writes.values().find_map(|write| write.error.as_deref())
    }

    /// Returns the numbers of acknowledged, failed and unknown writes.
    pub fn counts(&self) -> (usize, usize, usize) {
        let mut acknowledged = 0;
        let mut failed = 0;
        let mut unknown = 0;
        for write in self.writes.values() {
            match write.outcome {
                Outcome::Acknowledged(_) => acknowledged += 1,
                Outcome::Failed => failed += 1,
                Outcome::Unknown => unknown += 1,
            }
        }
        (acknowledged, failed, unknown)
    }

    /// Returns the longest gap between the first acknowledgement after `since` and the writer's stop.
    pub fn longest_gap_since(&self, since: Instant) -> Gap {
        let longest = self.gaps_since(since).into_iter().max_by_key(|gap| gap.length());
        longest.unwrap_or(Gap {
            from: since.min(self.ended),
            to: self.ended,
        })
    }

    /// Returns the gaps between the first acknowledgement after `since` and the writer's stop, in order.
    pub fn gaps_since(&self, since: Instant) -> Vec<Gap> {
        let acknowledged = self.writes.values().filter_map(Write::acknowledged_at);
        let mut times: Vec<Instant> = acknowledged.filter(|at| *at >= since && *at < self.ended).collect();
        // Include the end, or a writer that never recovered would show no gap.
        times.push(self.ended);
        times.sort();

        times.array_windows().map(|&[from, to]| Gap { from, to }).collect()
    }

    /// Returns the gap that ended with the first acknowledgement from `host` after `since`. Returns `None` if there is
    /// no such acknowledgement, or if no other lies between `since` and it.
    pub fn gap_before(&self, host: &str, since: Instant) -> Option<Gap> {
        let first_on_host = self
            .writes
            .values()
            .filter(|write| write.host == host)
            .filter_map(Write::acknowledged_at)
            .filter(|at| *at >= since)
            .min()?;
        let previous = self
            .writes
            .values()
            .filter_map(Write::acknowledged_at)
            .filter(|at| (since..first_on_host).contains(at))
            .max()?;

        Some(Gap {
            from: previous,
            to: first_on_host,
        })
    }

    /// Returns the longest gap after the first acknowledgement.
    pub fn longest_gap(&self) -> Gap {
        self.longest_gap_since(self.started)
    }

    /// Describes the first ten of these writes, for a failure report.
    pub(super) fn describe(&self, ids: &BTreeSet<u64>) -> Vec<String> {
        let descriptions = ids.iter().filter_map(|id| {
            let write = self.writes.get(id)?;
            let sent = write.sent.saturating_duration_since(self.started);
            Some(format!("id {id} sent to {} at {:.3} s", write.host, sent.as_secs_f64()))
        });
        descriptions.take(10).collect()
    }
}
