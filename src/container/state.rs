//! The persisted state of a member's volume.

use serde::{Deserialize, Serialize};

use mysql_ha_core::model::gtid::GtidSet;

/// The content of `.mysql-ha-state` in the data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub phase: Phase,
    /// The server that this state describes. `None` while it is being initialised.
    pub server_uuid: Option<String>,
    /// See `passwords::member_identity`.
    pub owner: String,
    /// A change can be unfinished although the password files already equal the secret.
    pub is_changing_passwords: bool,
}

/// How far the setup of a data directory has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    /// The stock image is filling an empty directory, or our accounts are still missing.
    Initialising,
    /// The initial SQL has begun on an empty server.
    Populating,
    InitialSqlFailed(Failure),
    /// The initial SQL has succeeded, and the cluster is starting.
    Populated,
    /// A dump has begun to load into an empty server.
    Loading,
    /// It is a copy of another cluster's volume, and has not been compared yet.
    Copied,
    /// The cluster is starting from this dump or copy.
    Restored,
    /// The primary has every transaction of this copy, so a clone may replace it.
    Superseded,
    /// Nothing is under way. The server is empty, or its data must be kept.
    Ready,
}

/// A failed run of the initial SQL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    /// The name of the file, or what else has failed.
    pub subject: String,
    /// See `initial_data::version`. A restart of mysqld clears it, which asks for another attempt.
    pub version: Option<u32>,
    /// `gtid_executed` after the failure.
    pub executed: GtidSet,
}
