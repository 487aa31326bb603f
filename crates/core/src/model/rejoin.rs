//! Rejoin requests and the state of a clone.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::message::Message;
use super::time::{Moment, Wall};

/// Clone attempts per request before retries become infrequent.
pub(crate) const ATTEMPTS: u32 = 5;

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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinRequest {
    /// The operation id.
    pub operation: String,
    /// Replace the server's data with a clone.
    pub clone: bool,
    /// Do so even if that loses data ([`crate::recovery::gate`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_data_loss: bool,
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
    /// The plugin is not loaded, so nothing is known.
    pub no_plugin: bool,
    /// The overall state.
    pub state: CloneState,
    /// The start time as reported by the server. `None` if there was no clone or the plugin is missing.
    pub began: Option<String>,
    /// Why it failed.
    pub error: Message,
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
    /// Once it is complete: the tables, each `schema.name`, whose rows it has left out.
    pub omitted: Vec<String>,
}

impl CloneStatus {
    /// Returns the start time, or `None` if the server reports none. The agent's sessions use UTC.
    pub(crate) fn began_at(&self) -> Option<Wall> {
        let sql_timestamp = self.began.as_ref()?;
        let rfc_3339 = format!("{}Z", sql_timestamp.replace(' ', "T"));
        Some(Wall(rfc_3339))
    }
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
    pub detail: Message,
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
    /// The input to the data loss check ([`crate::recovery::gate`]), which the executor runs before the attempt.
    pub plan: ClonePlan,
}

/// What [`crate::recovery::gate`] knows about a clone before the servers are examined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClonePlan {
    /// The recipient's member name.
    pub name: String,
    /// Where the data that the clone erases came from.
    pub recipient: Recipient,
    /// The `host:port` of the server whose rows the result must have: the primary, or a standby's source.
    pub primary: String,
    /// The losses that the cluster's records show.
    pub losses: Vec<Loss>,
    /// The rows that nothing shows the primary to have.
    pub unproven: UnprovenRows,
    /// `--allow-data-loss`.
    pub allow_data_loss: bool,
}

/// The rows that the agent compares with the primary's before a clone erases them. It saves those that differ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum UnprovenRows {
    /// All of them.
    #[default]
    All,
    /// Those of these tables, each `schema.table`. There may be none.
    Of(BTreeSet<String>),
}

impl UnprovenRows {
    /// Returns whether there is nothing to compare.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Of(tables) if tables.is_empty())
    }

    /// Returns whether the rows of `table` are among them.
    pub fn contains(&self, table: &TableName) -> bool {
        match self {
            Self::All => true,
            Self::Of(tables) => tables.contains(&table.to_string()),
        }
    }
}

/// What is known about the data that a clone erases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Recipient {
    /// It came from this cluster, and the agent saves its errant transactions.
    Member,
    /// It may be anything.
    #[default]
    Unmanaged,
    /// It has passed the gate before: an earlier attempt has dropped it, or `standby follow` has given it up.
    Discarded,
}

/// Data that a clone would erase or leave out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Loss {
    /// These tables have rows outside InnoDB.
    NotCopied(Vec<TableName>),
    /// The donor is known to lack rows of the primary.
    DonorIncomplete {
        /// The donor's member name.
        donor: String,
        /// Where rows are missing. Each object is `schema` or `schema.table`.
        objects: Vec<String>,
    },
    /// The member may have the only copy of some rows.
    LastCopy {
        /// The member whose data would be erased.
        member: String,
        /// Where those rows are. Each object is `schema` or `schema.table`.
        objects: Vec<String>,
    },
    /// The member has errant transactions that may have been acknowledged, and no complete copy of them was saved.
    UnsavedTransactions {
        /// The member whose data would be erased.
        member: String,
        /// The errant transactions that would be lost.
        gtids: GtidSet,
    },
    /// The member may have writes that its GTIDs do not show, and that the primary lacks.
    UnloggedWrites {
        /// The member whose data would be erased.
        member: String,
    },
    /// The member's [`UnprovenRows`] could not be compared, or those that differ could not be saved.
    Uncompared {
        /// The member whose data would be erased.
        member: String,
        /// What went wrong.
        why: Message,
    },
    /// The member is down, and would be erased when it returns.
    Unknown {
        /// The member whose data cannot be examined.
        member: String,
    },
}

/// A table's name, qualified by its schema.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableName {
    /// The schema's name, without quotes.
    pub schema: String,
    /// The name within the schema, without quotes.
    pub table: String,
}

impl TableName {
    /// Returns the name for an SQL statement.
    pub fn quoted(&self) -> String {
        format!(
            "`{}`.`{}`",
            self.schema.replace('`', "``"),
            self.table.replace('`', "``")
        )
    }
}

/// Writes `schema.table`.
impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.table)
    }
}
