//! What the primary's probes have shown about the acknowledgements of its commits.

use super::records::Bypass;

/// The conclusions of [`crate::health::ack_monitor`]. They concern the commits that have returned since the last
/// acknowledged heartbeat, and that heartbeat itself. Its acknowledgement covers all earlier commits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AckEvidence {
    /// The epoch of those commits.
    pub epoch: u64,
    /// The lowest ack count that applied to them. `None` until semi-sync has been seen on.
    pub lowest_count: Option<u32>,
    /// Why one of them may have no acknowledgement at all.
    pub bypass: Option<Bypass>,
    /// Semi-sync is on, but commits still do not wait.
    pub skips_waits: bool,
    /// How often `skips_waits` has begun. More than once means that resetting semi-sync did not help.
    pub episodes: u32,
    /// The last bypass that was found in this epoch. It is kept for the log, even after a heartbeat has covered it.
    pub last_finding: Option<Finding>,
}

/// One occasion on which semi-sync was found bypassed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding {
    /// Counts the findings of an epoch.
    pub number: u32,
    /// The evidence.
    pub bypass: Bypass,
}

impl AckEvidence {
    /// Returns why a commit may have returned with fewer than `ack_count` acknowledgements, if one may have.
    pub fn shortfall(&self, ack_count: u32) -> Option<Bypass> {
        if self.bypass.is_some() {
            return self.bypass;
        }

        let is_too_low = self.lowest_count.is_some_and(|count| count < ack_count);
        is_too_low.then_some(Bypass::LowAckCount)
    }
}
