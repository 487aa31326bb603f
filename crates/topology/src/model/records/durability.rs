//! The durability settings and the sync set, which are part of `topology`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Bypass;
use crate::model::gtid::GtidSet;
use crate::model::unknown::UnknownFields;

/// The durability the operator asked for (`failover.durability`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DurabilityMode {
    /// No acknowledged write may be lost: semi-sync, and a quorum of the sync set before a promotion.
    Lossless,
    /// Bounded and reported loss.
    Async,
    /// A `lossless` cluster while it is a standby. It has no commits to protect, and keeps a sync set for a takeover.
    /// This cannot be configured.
    #[serde(skip_deserializing)]
    Standby,
}

/// Reads the mode in `topology`. Unlike a configured mode, it may be `standby`.
fn recorded_mode<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<DurabilityMode, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "standby" => Ok(DurabilityMode::Standby),
        mode => DurabilityMode::deserialize(serde::de::value::StrDeserializer::new(mode)),
    }
}

impl fmt::Display for DurabilityMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lossless => "lossless",
            Self::Async => "async",
            Self::Standby => "standby",
        })
    }
}

/// The configured durability settings. They take effect when the holder of `master` records them in `topology`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilitySettings {
    /// `failover.durability`.
    pub durability: DurabilityMode,
    /// `failover.sync_replicas`.
    pub sync_replicas: u32,
}

/// The durability in force, recorded before it takes effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durability {
    /// The mode recorded by the holder of `master`. It overrides each candidate's own configuration.
    #[serde(deserialize_with = "recorded_mode")]
    pub mode: DurabilityMode,
    /// Acknowledged writes of a `lossless` cluster may exist only on the primary, so automatic failover is off.
    #[serde(default)]
    pub degraded: bool,
    /// Why the cluster is `degraded`, unless the primary has chosen asynchronous replication. Commits must still wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bypass: Option<Bypass>,
    /// The sync set. It always contains every server that can acknowledge a commit.
    #[serde(default)]
    pub sync: Vec<String>,
    /// The ack count: how many acknowledgements a commit waits for.
    pub sync_replicas: u32,
    /// Members asked to stop acknowledging. They stay in the sync set until that is confirmed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retiring: Vec<String>,
    /// The replication users of each sync set member, recorded before use. A member without an entry cannot be evicted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub accounts: BTreeMap<String, BTreeSet<String>>,
    /// Maps each evicted member to the servers that have locked, or are about to lock, its accounts. Each server
    /// removes its own lock.
    #[serde(rename = "shut_out", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub evicted: BTreeMap<String, BTreeSet<String>>,
    /// A candidate must have all of these transactions to be promoted (`docs/internals/hazards.md#5-quorum-change`).
    #[serde(default)]
    pub floor: GtidSet,
    /// The recorded incarnation of each sync set member ([`ServerRecord::incarnation`]). Another incarnation may have
    /// lost acknowledged transactions, so its vote does not count until the primary has seen it catch up
    /// (`docs/internals/hazards.md#7-relay-log-loss`). The last writer has an entry only if its commits were not
    /// synced.
    ///
    /// [`ServerRecord::incarnation`]: super::ServerRecord::incarnation
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub incarnations: BTreeMap<String, String>,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

impl Durability {
    /// Returns these settings with an empty sync set.
    #[must_use]
    pub fn without_members(durability_settings: DurabilitySettings) -> Self {
        Durability {
            mode: durability_settings.durability,
            degraded: false,
            bypass: None,
            sync: Vec::new(),
            sync_replicas: durability_settings.sync_replicas,
            retiring: Vec::new(),
            accounts: BTreeMap::new(),
            evicted: BTreeMap::new(),
            floor: GtidSet::new(),
            incarnations: BTreeMap::new(),
            unknown: UnknownFields::default(),
        }
    }

    /// Returns true if commits wait for the sync set, and every acknowledged one has.
    #[must_use]
    pub fn is_enforced(&self) -> bool {
        self.mode == DurabilityMode::Lossless && !self.degraded
    }

    /// Returns true if the primary must make commits wait for the sync set.
    #[must_use]
    pub fn requires_acks(&self) -> bool {
        self.mode == DurabilityMode::Lossless && (!self.degraded || self.bypass.is_some())
    }

    /// Returns these settings, changed to let the commits of a `lossless` primary return without acknowledgements.
    #[must_use]
    pub fn degraded_to_async(&self) -> Self {
        Self {
            degraded: true,
            bypass: None,
            ..self.clone()
        }
    }

    /// Returns true if a sync set is kept.
    #[must_use]
    pub fn has_sync_set(&self) -> bool {
        self.mode != DurabilityMode::Async
    }

    /// Switches a `lossless` cluster to the `standby` mode. An `async` cluster keeps its mode.
    pub fn stand_by(&mut self) {
        if self.has_sync_set() {
            self.mode = DurabilityMode::Standby;
            self.degraded = false;
            self.bypass = None;
        }
    }

    /// Returns the ack count, which is at least 1.
    #[must_use]
    pub fn ack_count(&self) -> u32 {
        self.sync_replicas.max(1)
    }

    /// Returns true if this many sync set members satisfy the ack count.
    #[must_use]
    pub fn is_enough(&self, members: usize) -> bool {
        u32::try_from(members).is_ok_and(|members| members >= self.ack_count())
    }

    /// Returns true if `server` has locked, or is about to lock, the accounts of `member`.
    #[must_use]
    pub fn is_locked_at(&self, member: &str, server: &str) -> bool {
        self.evicted.get(member).is_some_and(|servers| servers.contains(server))
    }

    /// Returns true if these settings are in effect. The ack count is irrelevant in `async` mode.
    #[must_use]
    pub fn matches(&self, durability_settings: &DurabilitySettings) -> bool {
        match durability_settings.durability {
            DurabilityMode::Async => !self.has_sync_set(),
            _ => self.has_sync_set() && self.sync_replicas == durability_settings.sync_replicas,
        }
    }

    /// Removes a member from the sync set. Its account locks stay recorded.
    pub fn forget(&mut self, name: &str) {
        self.sync.retain(|member| member != name);
        self.retiring.retain(|member| member != name);
        self.accounts.remove(name);

        // An evicted member counts again in the next epoch, under its old incarnation (`topology::claimed`).
        if !self.evicted.contains_key(name) {
            self.incarnations.remove(name);
        }
    }

    /// Returns true if this member may acknowledge commits. It is recorded before it enables semi-sync
    /// (`docs/internals/hazards.md#18-stale-membership`).
    #[must_use]
    pub fn counts_on(&self, name: &str) -> bool {
        let is_in_sync_set = self.sync.iter().any(|member| member == name);
        let is_retiring = self.retiring.iter().any(|member| member == name);
        is_in_sync_set && !is_retiring
    }
}
