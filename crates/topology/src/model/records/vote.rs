//! `election/*`: the votes of an election.

use serde::{Deserialize, Serialize};

use super::serde_helpers::{is_false, is_zero};
use crate::model::gtid::GtidSet;

/// `election/lock-<sequence>`: a member's vote in an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The voter.
    pub name: String,
    /// Executed and retrieved GTIDs, read after the IO thread stopped.
    pub received: GtidSet,
    /// `failover.priority`. A voter with priority 0 never leads the election.
    pub priority: u32,
    /// The `topology` version under which the voter stopped its IO thread. The vote is stale under any other version
    /// (`docs/internals/hazards.md#3-stale-votes`).
    pub topology_version: i32,
    /// The [`ServerRecord::incarnation`] that received these transactions
    /// (`docs/internals/hazards.md#7-relay-log-loss`).
    ///
    /// [`ServerRecord::incarnation`]: super::ServerRecord::incarnation
    pub incarnation: String,
    /// The IO thread is stopped, so the voter can acknowledge nothing more.
    #[serde(rename = "frozen")]
    pub io_thread_stopped: bool,
    /// How long the IO thread had been stopped when the vote was written, in milliseconds on the voter's clock.
    #[serde(rename = "frozen_ms", default, skip_serializing_if = "is_zero")]
    pub io_thread_stopped_ms: u64,
    /// The voter has led this election and could not finish, so its priority no longer earns it the lead.
    #[serde(default, skip_serializing_if = "is_false")]
    pub yielded: bool,
}
