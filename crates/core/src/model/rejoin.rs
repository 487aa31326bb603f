//! Rejoin requests and the state of a clone.

use serde::{Deserialize, Serialize};

use super::time::Moment;

/// Clone attempts per request before retries become infrequent.
pub const ATTEMPTS: u32 = 5;

/// `rejoin.policy`: what a returning server does automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Policy {
    /// Replicate from the new primary unless there are errant transactions.
    #[default]
    Auto,
    /// Like `Auto`, but clone if there are errant transactions or the primary has purged needed ones.
    Clone,
    /// Wait for `rejoin`.
    Manual,
}

/// A `rejoin` request on this host, persisted in `state_dir` until it finishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinRequest {
    /// The operation id.
    pub operation: String,
    /// Clone the server regardless of its data.
    pub clone: bool,
    /// An operator declares the data complete despite a replication filter ([`crate::model::filtered`]) or a failed
    /// clone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_complete: bool,
    /// The required donor, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The epoch in which the request is valid. `None` after a completed clone, when any primary will do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
}

/// An unfinished clone, persisted in `state_dir` before it starts. The server's data is untrusted until it completes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRecord {
    /// The request's operation id, or `policy` for an automatic clone.
    pub operation: String,
    /// The donor's name.
    pub donor: String,
    /// The required donor, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The mysqld incarnation in which the clone started.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The previous clone's start time, as reported by the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// An earlier attempt has dropped data.
    pub dropped: bool,
    /// The `server_uuid` before the clone, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_uuid: Option<String>,
}

impl CloneRecord {
    /// Returns the placeholder for an unreadable state file, which proves only that a clone started.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            operation: "unknown".to_owned(),
            donor: "unknown".to_owned(),
            from: None,
            attempt: ATTEMPTS,
            incarnation: String::new(),
            before: None,
            dropped: true,
            server_uuid: None,
        }
    }
}

/// The last observed clone status, and when it last progressed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloneProgress {
    /// The mysqld incarnation that reported the status.
    pub incarnation: String,
    /// The reported status.
    pub status: CloneStatus,
    /// When `bytes` or `stage` was last seen to change.
    pub grew: Moment,
}

/// The status of a server's last clone (`performance_schema.clone_status`, `clone_progress`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CloneStatus {
    /// The overall state.
    pub state: CloneState,
    /// The start time as reported by the server. `None` if there was no clone or the plugin is missing.
    pub began: Option<String>,
    /// Why it failed.
    pub error: String,
    /// The statement is being executed.
    pub running: bool,
    /// The old data is being dropped, or has been.
    pub dropped: bool,
    /// The old data has been dropped completely.
    pub emptied: bool,
    /// The current stage.
    pub stage: String,
    /// Bytes copied so far.
    pub bytes: u64,
    /// Estimated total bytes.
    pub of: u64,
}

/// The state of a clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CloneState {
    /// No clone is known.
    #[default]
    None,
    /// Running, or interrupted when mysqld exited.
    InProgress,
    /// Complete.
    Completed,
    /// Failed or aborted.
    Failed,
}

/// The result of a rejoin request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinResult {
    /// The operation id.
    pub operation: String,
    /// Whether it succeeded.
    pub done: bool,
    /// A human-readable description.
    pub detail: String,
}

/// Parameters of a clone attempt (`MysqlAction::Clone`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloneParams {
    /// The donor's name.
    pub donor: String,
    /// Its `host:port`.
    pub address: String,
    /// Its UUID; another server at that address is refused.
    pub server_uuid: String,
    /// The operation id.
    pub operation: String,
    /// The donor that the request requires, if any.
    pub from: Option<String>,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// An earlier attempt has dropped data.
    pub dropped: bool,
}
