//! `control/*`: requests for a switchover, a pause or maintenance.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::history::DrainRecord;
use super::serde_helpers::{counter, is_false};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::time::Wall;
use crate::model::unknown::UnknownFields;

/// The state of a switchover request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// Written by `promote`; nothing touched yet.
    Requested,
    /// The primary has become read-only and released its lease.
    Released,
    /// The target is writable.
    Done,
    /// Refused before anything was touched.
    Refused,
    /// Rolled back. The old primary is writable again.
    Undone,
}

/// `control/switchover`: a switchover request. It is void once the epoch changes
/// (`docs/internals/hazards.md#19-abandoned-switchover`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchoverRequest {
    /// The request's unique id.
    pub operation: String,
    /// The epoch in which the request is valid.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// The current primary.
    pub from: String,
    /// The target.
    pub to: String,
    /// Who made the request, for `history`.
    pub by: String,
    /// The overall timeout in milliseconds, counted from when the primary's agent first sees the request.
    /// `standby promote` restarts it by writing the request again.
    pub timeout_ms: u64,
    /// When the request was made.
    pub at: Wall,
    /// The current state.
    pub progress: Progress,
    /// Why it was refused or rolled back.
    #[serde(default)]
    pub detail: Message,
    /// Requested when no primary could hand over. Only `to` may lead the election.
    #[serde(default, skip_serializing_if = "is_false")]
    pub after_loss: bool,
    /// Moves the writes between the sides of the link. An active cluster hands them to its standby, and a standby takes
    /// them from an external source or by force. `to` then describes the cluster that takes over.
    #[serde(default, skip_serializing_if = "is_false")]
    pub site: bool,
    /// `--allow-data-loss`: skips the quorum and watermark checks.
    #[serde(default, skip_serializing_if = "is_false")]
    pub force: bool,
    /// `--allow-newer`: proceeds even if some replicas are too old to replicate from the target.
    #[serde(default, skip_serializing_if = "is_false")]
    pub allow_newer: bool,
    /// `standby promote --discard-unapplied`: the standby leader may save and discard what it cannot apply.
    #[serde(default, skip_serializing_if = "is_false")]
    pub discard_unapplied: bool,
    /// Which transactions the standby leader has saved for `discard_unapplied`, and where.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<Message>,
    /// The replicas that the primary has told to replicate from `to` already
    /// (`docs/internals/hazards.md#31-early-attach`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attach: Vec<String>,
    /// The drain, once the lease is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainRecord>,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// `control/pause`: suspends automatic role changes. Takes effect once the primary's lease carries its operation id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The pause's unique id.
    #[serde(default)]
    pub operation: String,
    /// When the pause was requested.
    pub at: Wall,
    /// Duration in milliseconds from when the primary's agent first sees it. `None` means until `resume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// The reason given by the operator.
    #[serde(default)]
    pub reason: String,
}

/// One member's entry in `control/maintenance`, which maps names to entries (`docs/guides/maintenance.md`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Maintenance {
    /// When it was requested.
    pub at: Wall,
    /// When it expires, if ever. The wall clock will do, because ending maintenance is safe at any time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Wall>,
    /// The reason given by the operator.
    pub reason: String,
    /// Who requested it.
    pub by: String,
    /// Set for an orderly shutdown: the mysqld incarnation that stops, or empty if that is unknown. Such an entry only
    /// takes the member out of the sync set and of reads, until mysqld is back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopping: Option<String>,
    /// The primary degrades at once if too few other replicas acknowledge (`--allow-degraded`).
    #[serde(skip_serializing_if = "is_false")]
    pub degrades: bool,
    /// The restore for which the member is out of service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// The progress of `restore` on one member (`docs/guides/restore.md`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// What the subcommand is doing, or was doing when it ended.
    #[serde(flatten)]
    pub phase: RestorePhase,
    /// The command line that continues the load and the replay.
    pub command: String,
    /// The point to which the data goes back, as text.
    pub target: String,
    /// The server's `gtid_executed` at that point.
    pub gtids: GtidSet,
    /// When the backup's last transaction was committed, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_at: Option<Wall>,
    /// The CRC-32 of the dump, if one is loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dump: Option<u32>,
    /// Some of the cluster's objects that the dump lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
    /// What the dump is known to preserve, such as `characters`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fidelity: BTreeSet<String>,
    /// The schemas of a dump that has only some.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schemas: Vec<String>,
    /// The fields of other releases.
    #[serde(flatten, deserialize_with = "beside_phase")]
    pub unknown: UnknownFields,
}

/// Reads [`Restore::unknown`]. Serde leaves the fields of a flattened enum to the next reader.
fn beside_phase<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<UnknownFields, D::Error> {
    Ok(UnknownFields::deserialize(deserializer)?.without(&["phase", "epoch"]))
}

/// The phase of a [`Restore`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "snake_case")]
pub enum RestorePhase {
    /// The data is incomplete, whatever its GTIDs say.
    #[default]
    Loading,
    /// The server replays the logs up to the target.
    RollingForward,
    /// It is at the target, and the operator chooses what follows.
    Ready,
    /// Its data is about to become the cluster's.
    StoppingWrites {
        /// The epoch whose primary must step down.
        epoch: u64,
    },
    /// It replays the logs up to the present.
    CatchingUp,
    /// It replicates again, and is compared with the primary.
    Verifying,
    /// Its data cannot return to service.
    NeedsClone,
}

impl RestorePhase {
    /// Returns true if the subcommand controls the server, and its agent must leave it alone.
    #[must_use]
    pub fn owns_server(self) -> bool {
        !matches!(self, Self::Verifying | Self::NeedsClone)
    }
}
