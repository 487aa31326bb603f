//! `history/*` and `incidents/*`: past role changes and notable events.

use serde::{Deserialize, Serialize};

use super::serde_helpers::counter;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::time::Wall;

/// `incidents/incident-<sequence>`: a notable event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// When it was detected.
    pub at: Wall,
    /// The reason code.
    pub kind: Reason,
    /// The affected member.
    pub subject: String,
    /// The agent that reported it.
    pub noticed_by: String,
    /// A human-readable description.
    pub detail: Message,
}

/// `history/<epoch>`: one role change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HistoryRecord {
    /// The epoch that began.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// When the new primary became writable.
    pub at: Wall,
    /// Why the role changed.
    pub cause: Reason,
    /// The previous primary.
    pub from: Option<String>,
    /// The new primary.
    pub to: String,
    /// How long each phase took, in the order of [`Phases::in_order`]. Unit: milliseconds.
    pub phases: Phases,
    /// The winner's received set while it led the election.
    pub received: GtidSet,
    /// The winner's executed set when it enabled writes.
    pub executed: GtidSet,
    /// The part of the old primary's last watermark that the winner lacks (`async` or forced promotion).
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub lost: GtidSet,
    /// Upper bound on the write outage, in milliseconds: from the old primary's last applied heartbeat until writes
    /// were enabled. It relies on both hosts' wall clocks and can overstate by one `heartbeat.interval`. None if no
    /// heartbeat was known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_stopped_ms: Option<f64>,
    /// Who requested the change. None if it was automatic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_by: Option<String>,
    /// The drain before a switchover. None for other role changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainRecord>,
}

/// How long the old primary of a switchover waited for open transactions. It was still writable meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRecord {
    /// Milliseconds from the announcement until the primary began to disable writes.
    pub ms: u64,
    /// The time limit ended the wait, so transactions may have failed.
    pub timed_out: bool,
}

/// Durations of a role change's phases, each from the end of the one before. Unit: milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Phases {
    /// From detecting the failure (or the old primary becoming read-only) to leading the election with a quorum.
    #[serde(rename = "raced")]
    pub elected: f64,
    /// Fetching and applying what was received.
    pub caught_up: f64,
    /// The ZooKeeper transaction that claims `master`.
    pub claimed: f64,
    /// Waiting until the old lease could not be in use any more.
    pub waited: f64,
    /// Making the server writable.
    pub promoted: f64,
    /// Publishing the new primary in `topology`.
    pub published: f64,
}

impl Phases {
    /// Returns the phase names and durations in chronological order.
    #[must_use]
    pub fn in_order(&self) -> [(&'static str, f64); 6] {
        [
            ("raced", self.elected),
            ("caught_up", self.caught_up),
            ("claimed", self.claimed),
            ("waited", self.waited),
            ("promoted", self.promoted),
            ("published", self.published),
        ]
    }

    /// Returns the sum of all phases, in milliseconds.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.in_order().iter().map(|(_, ms)| ms).sum()
    }
}
