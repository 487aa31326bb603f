//! `topology`: the members of a cluster and their roles.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::durability::{Durability, DurabilityMode};
use super::serde_helpers::{counter, is_false, is_zero};
use super::verification::{Pass, Verification};
use crate::model::gtid::GtidSet;
use crate::model::link::{ForgottenGtids, Link};
use crate::model::reason::Reason;
use crate::model::time::Wall;
use crate::model::unknown::UnknownFields;
use crate::model::unverified::Unverified;

/// `topology`: the authoritative cluster state. A versioned write always replaces the whole record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Topology {
    /// Version of this layout.
    pub format: u32,
    /// The replica set's name.
    pub cluster: String,
    /// Grows by one with every promotion.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// The writable server, or the standby leader. The JSON form stores a standby leader as `link.leader`, because
    /// clients send their writes to `primary`.
    pub primary: Option<String>,
    /// When the roles last changed.
    pub since: Wall,
    /// Why the roles last changed.
    pub reason: Reason,
    /// All servers of the cluster by agent name.
    pub members: BTreeMap<String, Member>,
    /// The last server that was writable. It needs no quorum if its data is intact and no later epoch enabled writes
    /// (`docs/internals/hazards.md#13-last-writer-lockout`).
    pub last_writer: Option<String>,
    /// The durability settings and sync set in effect.
    pub durability: Durability,
    /// The switchover in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
    /// The last epoch that began with `promote --allow-data-loss`, and so may have lost acknowledged writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forced: Option<u64>,
    /// Every epoch after this one began with all acknowledged writes. `prestart` relies on this. `None` if the last
    /// promotion was in `async` mode or was forced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_since: Option<u64>,
    /// When an automatic failover gave the last writer its role, if one did. Only estimates of `failover.cooldown` use
    /// the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_over_at: Option<Wall>,
    /// All members have been back since the failover to the last published primary. `failover.cooldown` then does not
    /// delay the replacement of a dead host.
    #[serde(default, skip_serializing_if = "is_false")]
    pub recovered: bool,
    /// A switchover is imminent. The primary is still writable, but clients should drain and wait for the next one.
    #[serde(rename = "closing", default, skip_serializing_if = "is_false")]
    pub draining: bool,
    /// Acknowledged transactions that this epoch's primary is known to lack. They are stored here because the winner
    /// may restart or die before it writes the history record.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub lost: GtidSet,
    /// Replication filters that all members share (`core::eligibility::filters`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// The `server_uuid` of each server whose GTIDs do not describe the cluster's data
    /// (`docs/internals/hazards.md#28-broken-gtid-history`).
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub detached: BTreeSet<String>,
    /// The servers in `detached` whose data `restore` has discarded. They are cloned automatically.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub discarded: BTreeSet<String>,
    /// The `restore` that last took the cluster back, for the history record of the promotion that follows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back: Option<WentBack>,
    /// The link to this cluster's source or standby, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// The GTIDs that this cluster has given up to become a standby, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forgotten: Option<ForgottenGtids>,
    /// What `verify` has found, by member (`core::verification`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub verification: BTreeMap<String, Verification>,
    /// The automatic comparison that has yet to be finished, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Pass>,
    /// The tables whose rows are meant to differ between the members, each `schema.table`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_rows: BTreeSet<String>,
    /// Why the replicas' data may differ from the primary's. While this is set, a replica is unverified until it has
    /// been compared or cloned. A standby has [`Link::unverified`] instead.
    #[serde(flatten, with = "crate::model::unverified::in_topology")]
    pub unverified: Option<Unverified>,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// Who ran `restore --discard-later-writes`, and when it asked the primary to stop the writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WentBack {
    /// The user and the host.
    pub by: String,
    /// That host's boot id.
    pub boot_id: String,
    /// The moment of the request, in nanoseconds since that boot.
    pub stopping_since_ns: u64,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

// Because of `#[serde(remote = "Self")]`, the derived code becomes the inherent functions `Topology::serialize` and
// `Topology::deserialize`. These impls call those, and do not recurse.
impl Serialize for Topology {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut stored = self.clone();
        if let Some(link) = &mut stored.link
            && link.standby
        {
            link.leader = stored.primary.take();
        }
        Topology::serialize(&stored, serializer)
    }
}

impl<'de> Deserialize<'de> for Topology {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut topology = Topology::deserialize(deserializer)?;

        if let Some(link) = &mut topology.link
            && let Some(leader) = link.leader.take()
        {
            topology.primary = Some(leader);
        }

        // Format 1 stores a standby as `lossless` and `degraded`.
        if topology.standby().is_some() {
            topology.durability.stand_by();
        }
        Ok(topology)
    }
}

impl Topology {
    /// The layout this program writes and the newest it understands.
    pub const FORMAT: u32 = 1;

    /// Returns a cluster's first record. `writer` is its primary and last writer.
    #[must_use]
    pub fn initial(
        cluster: &str,
        epoch: u64,
        writer: &str,
        since: Wall,
        reason: Reason,
        members: BTreeMap<String, Member>,
        durability: Durability,
    ) -> Self {
        Self {
            format: Self::FORMAT,
            cluster: cluster.to_owned(),
            epoch,
            primary: Some(writer.to_owned()),
            since,
            reason,
            members,
            last_writer: Some(writer.to_owned()),
            durability,
            handover: None,
            forced: None,
            kept_since: None,
            failed_over_at: None,
            recovered: false,
            forgotten: None,
            draining: false,
            lost: GtidSet::new(),
            filters: Vec::new(),
            detached: BTreeSet::new(),
            discarded: BTreeSet::new(),
            link: None,
            verification: BTreeMap::new(),
            comparison: None,
            accepted_rows: BTreeSet::new(),
            went_back: None,
            unverified: None,
            unknown: UnknownFields::default(),
        }
    }

    /// Returns the link if this cluster is a standby.
    #[must_use]
    pub fn standby(&self) -> Option<&Link> {
        self.link.as_ref().filter(|link| link.standby)
    }

    /// Returns the primary that clients may write to. Returns `None` if there is none, as in a standby cluster.
    #[must_use]
    pub fn writer(&self) -> Option<&String> {
        if self.standby().is_some() {
            return None;
        }
        self.primary.as_ref()
    }

    /// Returns true if clients rely on this cluster's acknowledgements.
    #[must_use]
    pub fn is_lossless(&self) -> bool {
        self.durability.mode == DurabilityMode::Lossless
    }

    /// Returns the name of the role that [`Self::primary`] has.
    #[must_use]
    pub fn title(&self) -> &'static str {
        if self.standby().is_some() { "leader" } else { "primary" }
    }

    /// Returns true if this member's server is in [`Self::detached`].
    #[must_use]
    pub fn is_detached(&self, name: &str) -> bool {
        self.members
            .get(name)
            .is_some_and(|member| self.detached.contains(&member.server_uuid))
    }

    /// Makes the GTID history of member `name` the cluster's, by marking every other member as [`Self::detached`].
    pub fn detach_all_but(&mut self, name: &str) {
        // These servers' data was discarded in favour of a different history than this one.
        self.discarded.clear();

        for member in self.members.values() {
            self.detached.insert(member.server_uuid.clone());
        }
        if let Some(member) = self.members.get(name) {
            self.detached.remove(&member.server_uuid);
        }
    }

    /// Returns true if every epoch after `epoch` provably began with all acknowledged writes, and none was forced.
    #[must_use]
    pub fn has_kept_all_since(&self, epoch: u64) -> bool {
        let was_forced_since = self.forced.is_some_and(|forced| forced > epoch);
        let was_lossless_since = self.kept_since.is_some_and(|since| since <= epoch);
        was_lossless_since && !was_forced_since
    }
}

/// A server of the cluster as clients see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// `host:port` at which clients and replicas reach it.
    pub address: String,
    /// `@@server_uuid`. A different UUID means a different server.
    pub server_uuid: String,
    /// What clients may do with it.
    pub state: MemberState,
    /// It has `replica.sync: false` or is in maintenance, is outside the sync set and has confirmed that it does not
    /// acknowledge.
    #[serde(default, skip_serializing_if = "is_false")]
    pub non_sync: bool,
    /// It is `NA` only because of maintenance, so running statements may finish.
    #[serde(default, skip_serializing_if = "is_false")]
    pub draining: bool,
    /// It runs in a container. Hints need to know this while its agent is absent.
    #[serde(default, skip_serializing_if = "is_false")]
    pub container: bool,
    /// The [format](crate::model::format) that its agent last reported. 0 if that is unknown or too old.
    #[serde(rename = "agent_format", default, skip_serializing_if = "is_zero")]
    pub format: u32,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// What a client may do with a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MemberState {
    /// The primary: reads and writes.
    ReadWrite,
    /// A replica that can be read from.
    Read,
    /// Writable, but should not be read from.
    Write,
    /// Not available.
    Na,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ReadWrite => "READ_WRITE",
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::Na => "NA",
        })
    }
}

/// A switchover in progress. The old primary is read-only and has released its lease to `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The operation id of the request.
    pub operation: String,
    /// The member the lease was released to.
    pub to: String,
    /// The old primary's executed set. The target takes over once it has applied all of it.
    pub final_set: GtidSet,
    /// How long the other members delay an election. Each counts on its own clock, from when it first sees this record
    /// (`docs/internals/hazards.md#19-abandoned-switchover`).
    pub hold_ms: u64,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}
