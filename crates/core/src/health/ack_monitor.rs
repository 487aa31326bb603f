//! Checks that the primary's commits really wait for acknowledgements
//! (`docs/internals/hazards.md#45-commits-that-do-not-wait`).
//!
//! Neither an OK nor the settings prove that. So the monitor reads what the plugin did: before a replica can
//! acknowledge a commit, a dump thread has to ask for that, and usually the commit has to wait. MySQL counts both.

use crate::model::ack_evidence::{AckEvidence, Finding};
use crate::model::facts::{AckCounters, SemiSync};
use crate::model::records::Bypass;

/// How many commits in a row prove a bypass, if the server counts no request and no wait meanwhile.
///
/// Fewer can be healthy. Up to four groups of commits can be between their request and their return, and a dump thread
/// counts its request only after it has sent it.
const UNAWAITED_COMMITS: u64 = 8;

/// One reading of the primary.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The epoch in which it is writable.
    pub epoch: u64,
    /// Its semi-sync settings and counters.
    pub semi_sync: SemiSync,
    /// How many transactions with its own UUID it has executed.
    pub own_transactions: u64,
}

/// What the return of a heartbeat proves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confirmation {
    /// This many replicas have acknowledged it, and so have every earlier commit.
    Acknowledged(u32),
    /// Semi-sync did not enforce an acknowledgement.
    NotEnforced,
    /// The server has counted no request and no wait. A few more heartbeats will show whether that was chance.
    InDoubt,
    /// Semi-sync is on, but commits do not wait.
    Skipped,
}

/// What the samples have shown since a heartbeat was sent, including the last one before it.
#[derive(Debug, Clone, Copy, Default)]
struct InFlight {
    /// The lowest ack count. `None` unless semi-sync was strictly enforced throughout.
    enforced: Option<u32>,
    /// The server has counted a request or a wait.
    has_waited: bool,
}

/// Derives [`AckEvidence`] from the readings and heartbeats of a primary, in the order in which they happened.
#[derive(Debug, Clone, Default)]
pub struct AckMonitor {
    evidence: AckEvidence,
    previous: Option<Sample>,
    in_flight: InFlight,
    /// The groups of commits since the last request or wait.
    unawaited_commits: u64,
    /// The heartbeats since then. They also reveal commits that never reach the plugin.
    unproven_heartbeats: u64,
}

impl AckMonitor {
    /// Returns the conclusions so far.
    pub fn evidence(&self) -> AckEvidence {
        self.evidence
    }

    /// Processes a reading of the writable primary.
    pub fn observe(&mut self, sample: Sample) {
        if sample.epoch != self.evidence.epoch {
            *self = Self::default();
            self.evidence.epoch = sample.epoch;
        }

        let previous = self.previous.replace(sample).unwrap_or(sample);
        let counted = counters(&sample).since(counters(&previous));

        let has_fallen_back = counted.switch_offs > 0 || counted.async_commits > 0;
        let source = match sample.semi_sync.source {
            Some(source) if source.on && !has_fallen_back => source,
            _ => {
                // After any other finding, this is the agent's own reset.
                let was_on = previous.semi_sync.source.is_some_and(|source| source.on);
                let is_repeated = was_on && self.evidence.bypass == Some(Bypass::SwitchedOff);
                if self.evidence.bypass.is_none() || is_repeated {
                    self.find(Bypass::SwitchedOff);
                }

                self.in_flight.enforced = None;
                self.restart_counting();
                return;
            }
        };

        let lowest_count = self.evidence.lowest_count.unwrap_or(source.count);
        self.evidence.lowest_count = Some(lowest_count.min(source.count));
        // `None` is less than any count.
        self.in_flight.enforced = self.in_flight.enforced.min(sample.semi_sync.waits_for_any());

        if counted.waits > 0 {
            self.in_flight.has_waited = true;
            self.restart_counting();
            return;
        }

        // A replica that already has a transaction acknowledges it without a request. It cannot have one of ours.
        let own_transactions = sample.own_transactions.saturating_sub(previous.own_transactions);
        self.unawaited_commits += counted.commits.min(own_transactions);
        self.judge();
    }

    /// Notes that the primary of `epoch` has begun a binary log whose name does not sort after the previous one.
    pub fn log_name_went_back(&mut self, epoch: u64) {
        if epoch == self.evidence.epoch && self.evidence.bypass.is_none() {
            self.find(Bypass::LogOrder);
        }
    }

    /// Notes that a heartbeat is being sent, after the last sample.
    pub fn heartbeat_sent(&mut self) {
        self.in_flight = InFlight {
            enforced: self.previous.and_then(|sample| sample.semi_sync.waits_for_any()),
            has_waited: false,
        };
    }

    /// Judges the heartbeat that has returned. `after` must have been read after that.
    pub fn heartbeat_returned(&mut self, after: Sample) -> Confirmation {
        self.observe(after);

        let Some(count) = self.in_flight.enforced else {
            return Confirmation::NotEnforced;
        };
        if !self.in_flight.has_waited {
            self.unproven_heartbeats += 1;
            self.judge();
        }

        // Even if there was a wait. It may have been that of an earlier commit, just before the bypass began.
        if self.evidence.skips_waits {
            return Confirmation::Skipped;
        }
        if !self.in_flight.has_waited {
            return Confirmation::InDoubt;
        }

        self.evidence = AckEvidence {
            epoch: after.epoch,
            lowest_count: Some(count),
            last_finding: self.evidence.last_finding,
            ..AckEvidence::default()
        };
        Confirmation::Acknowledged(count)
    }

    fn find(&mut self, bypass: Bypass) {
        let number = self.evidence.last_finding.map_or(1, |last| last.number.wrapping_add(1));
        self.evidence.last_finding = Some(Finding { number, bypass });
        self.evidence.bypass = Some(bypass);
    }

    /// Forgets the commits that did not wait, because the plugin has left the state that they showed.
    fn restart_counting(&mut self) {
        self.unawaited_commits = 0;
        self.unproven_heartbeats = 0;
        self.evidence.skips_waits = false;
    }

    /// Concludes that commits do not wait, once enough of them have not.
    fn judge(&mut self) {
        let unawaited = self.unawaited_commits.max(self.unproven_heartbeats);
        if unawaited < UNAWAITED_COMMITS || self.evidence.skips_waits {
            return;
        }

        if self.evidence.bypass.is_none() {
            self.find(Bypass::NoWait);
        }
        self.evidence.skips_waits = true;
        self.evidence.episodes = self.evidence.episodes.saturating_add(1);
    }
}

fn counters(sample: &Sample) -> AckCounters {
    sample
        .semi_sync
        .source
        .map(|source| source.counters)
        .unwrap_or_default()
}
