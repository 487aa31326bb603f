//! The problems that can keep a server from being promoted.

use serde::{Deserialize, Serialize};

use crate::model::message::Message;

/// The kind of an eligibility problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IneligibleKind {
    /// Replication has a `SOURCE_DELAY`.
    SourceDelay,
    /// The applier has an `UNTIL` condition.
    ApplierUntil,
    /// The server may lack data that its GTIDs claim. The core's `DataState` tells the causes apart.
    #[serde(rename = "filters")]
    MissingData,
    /// The binary log is disabled, or omits replicated transactions or the heartbeat.
    BinaryLog,
    /// The server has extra replication channels.
    SeveralSources,
    /// `performance_schema` is off, so waiting sessions cannot be diagnosed.
    PerformanceSchema,
    /// A replication thread runs but makes no progress.
    NoProgress,
    /// One of the server's disks is nearly full.
    DiskNearlyFull,
    /// The semi-sync source plugin is not loaded.
    SemiSync,
    /// The server refuses new logins of its agent, or of the replicas that it would need.
    LoginRefused,
    /// A dump has replaced the agent's account in the grant tables.
    Dump,
    /// The agent has no recent reading of the server.
    Unobserved,
    /// A recent promotion failed to enable writes.
    #[serde(rename = "cannot_open")]
    CannotEnableWrites,
    /// `mysql.advertise` points to another server.
    Address,
    /// Another server has the same address.
    SharedAddress,
    /// A code from a newer agent version.
    #[serde(other)]
    Unknown,
}

/// A reason not to promote a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ineligibility {
    /// The kind of problem.
    #[serde(rename = "fault")]
    pub kind: IneligibleKind,
    /// A description with a hint.
    pub why: Message,
}

impl Ineligibility {
    /// Creates a problem of this kind.
    pub fn new(kind: IneligibleKind, why: impl Into<Message>) -> Self {
        Self { kind, why: why.into() }
    }

    /// Returns whether the server may still be promoted as a last resort.
    #[must_use]
    pub fn is_last_resort(&self) -> bool {
        matches!(
            self.kind,
            IneligibleKind::NoProgress
                | IneligibleKind::DiskNearlyFull
                | IneligibleKind::LoginRefused
                | IneligibleKind::Dump
                | IneligibleKind::CannotEnableWrites
                | IneligibleKind::SharedAddress
        )
    }
}
