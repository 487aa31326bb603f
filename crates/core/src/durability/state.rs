//! The primary's state for maintaining the sync set.

use std::collections::BTreeMap;

use crate::model::gtid::GtidSet;
use crate::model::time::Moment;

/// The primary's progress in maintaining the sync set. It lasts for one term. Losing it only restarts the waits.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SyncState {
    /// When this server's promotion was published. Cleared once a heartbeat has returned.
    pub(super) promoted_at: Option<Moment>,
    pub(super) deadlock: Option<Deadlock>,
    /// The state of the marker commit for each acknowledging sync set member.
    pub(super) markers: BTreeMap<String, Marker>,
    /// When each unreliable sync set member was first seen as such.
    pub(super) missed: BTreeMap<String, Moment>,
    /// Since when enough sync set members in other zones have been acknowledging.
    pub(super) remote_since: Option<Moment>,
    /// The confirmation of the member that is being removed.
    pub(super) confirmed: Option<Confirmation>,
    /// Sync set members with a new incarnation, until their votes count again.
    pub(super) new_incarnations: BTreeMap<String, NewIncarnation>,
    /// A change of the ack count that is not recorded in `topology` yet.
    pub(super) ack_count_change: Option<AckCountChange>,
    /// The `topology` version that we last replaced to record `degraded`. None of our earlier writes can succeed after
    /// that.
    pub(crate) degraded_over: Option<i32>,
    /// The `topology` version targeted by the last write that clears `degraded`. That write may take effect late.
    pub(super) restored_over: Option<i32>,
}

impl SyncState {
    /// Returns the state of a server whose promotion was published `at` this time.
    pub(crate) fn promoted(at: Moment) -> Self {
        Self {
            promoted_at: Some(at),
            ..Self::default()
        }
    }
}

/// A wait of commits although enough replicas are back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deadlock {
    /// When it began, or when a replica last turned out to be unreachable.
    pub(super) since: Moment,
    /// How often that has happened. The replicas are checked in turn.
    pub(super) failed_checks: usize,
}

/// A commit that makes a sync set member acknowledge what it received before it enabled semi-sync
/// (`docs/internals/hazards.md#16-stuck-commits`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Marker {
    /// When the marker was first requested, or when it was sent.
    pub(super) at: Moment,
    /// Whether it was sent, or is unnecessary because no commit was waiting.
    pub(super) sent: bool,
    /// The number of ineffective markers since commits began to wait.
    pub(super) retries: u32,
    /// When the member was first seen to acknowledge, if it has had no marker since.
    pub(super) joined: Option<Moment>,
}

impl Marker {
    /// Returns a marker that is requested `at` this time, and has not been sent yet.
    pub(super) fn requested(at: Moment, retries: u32) -> Self {
        Self {
            at,
            sent: false,
            retries,
            joined: None,
        }
    }
}

/// A retiring member's confirmation that it has stopped acknowledging.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Confirmation {
    pub(super) member: String,
    /// When this agent first saw it.
    pub(super) since: Moment,
}

/// A sync set member whose incarnation differs from the recorded one (`docs/internals/hazards.md#7-relay-log-loss`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewIncarnation {
    /// The new incarnation.
    pub(super) incarnation: String,
    /// When this agent first saw it.
    pub(super) since: Moment,
    /// The GTIDs executed before the first acknowledged heartbeat that was sent after `since`.
    pub(super) watermark: Option<GtidSet>,
}

/// A change of the ack count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AckCountChange {
    /// The new ack count. 0 disables semi-sync.
    pub(crate) count: u32,
    /// When the change was first requested.
    pub(crate) asked: Moment,
    /// The start time of the reading that confirmed the change.
    pub(crate) confirmed_at: Option<Moment>,
}
