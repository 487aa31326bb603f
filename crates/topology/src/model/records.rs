//! The ZooKeeper records, shared by agents, subcommands and clients (`docs/reference/zookeeper.md`).
//!
//! The JSON form of these types is a stable interface. They derive serde's traits directly, which avoids a duplicate
//! set of types for the core. Unknown fields are ignored, so a newer agent can add fields within the same `format`. A
//! higher `format` is rejected ([`Topology::FORMAT`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::link::{Link, LinkReport};
use super::message::Message;
use super::reason::Reason;
use super::time::{Moment, Wall};
use super::unverified::Unverified;

/// The connection attribute of a session that a router will move in a switchover (`docs/reference/sessions.md`).
pub const SESSION_ATTRIBUTE: &str = "mysql_ha_keep_session";
/// Begins the value of [`SESSION_ATTRIBUTE`] for a router's write port. Sixteen hexadecimal digits follow. The router
/// acknowledges a drain by taking the user lock of that whole name (`docs/internals/protocol.md#draining`).
pub const ROUTER_PREFIX: &str = "mysql_ha_drained_";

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
}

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

/// How much an agent does automatically (`failover.mode`). Each agent follows its own setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Promote automatically.
    #[default]
    Automatic,
    /// Fence and report; promote only when told to.
    Manual,
    /// Write nothing to MySQL; log what would be done.
    Observe,
}

impl Mode {
    fn is_automatic(&self) -> bool {
        *self == Mode::Automatic
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn is_false(flag: &bool) -> bool {
    !*flag
}

/// Reads an epoch or sequence number. Values above `i64::MAX` are rejected, so incrementing one cannot overflow.
fn counter<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    u64::try_from(i64::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// The configured durability settings. They take effect when the holder of `master` records them in `topology`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilitySettings {
    /// `failover.durability`.
    pub durability: DurabilityMode,
    /// `failover.sync_replicas`.
    pub sync_replicas: u32,
}

/// Configured limits that can prevent the automatic promotion of a healthy server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// `failover.cooldown`. Unit: milliseconds.
    pub cooldown_ms: u64,
    /// `failover.max_lag`. Unit: milliseconds.
    pub max_lag_ms: u64,
}

/// How often an agent reports. Members may differ, so others must judge the age of its record by these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intervals {
    /// `zookeeper.renew_interval`: between two records. Unit: milliseconds.
    pub renew_ms: u64,
    /// `heartbeat.interval`: between two readings of its server. Unit: milliseconds.
    pub heartbeat_ms: u64,
}

impl Intervals {
    /// Returns [`Self::renew_ms`].
    #[must_use]
    pub fn renew(self) -> Duration {
        Duration::from_millis(self.renew_ms)
    }

    /// Returns [`Self::heartbeat_ms`].
    #[must_use]
    pub fn heartbeat(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }
}

impl Default for Intervals {
    /// The defaults of 0.2.0, which does not publish them.
    fn default() -> Self {
        Self {
            renew_ms: 1000,
            heartbeat_ms: 1000,
        }
    }
}

/// The durability in force, recorded before it takes effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durability {
    /// The mode recorded by the holder of `master`. It overrides each candidate's own configuration.
    #[serde(deserialize_with = "recorded_mode")]
    pub mode: DurabilityMode,
    /// `lossless` has degraded to asynchronous replication, so automatic failover is off.
    #[serde(default)]
    pub degraded: bool,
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
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub incarnations: BTreeMap<String, String>,
}

impl Durability {
    /// Returns these settings with an empty sync set.
    #[must_use]
    pub fn without_members(durability_settings: DurabilitySettings) -> Self {
        Durability {
            mode: durability_settings.durability,
            degraded: false,
            sync: Vec::new(),
            sync_replicas: durability_settings.sync_replicas,
            retiring: Vec::new(),
            accounts: BTreeMap::new(),
            evicted: BTreeMap::new(),
            floor: GtidSet::new(),
            incarnations: BTreeMap::new(),
        }
    }

    /// Returns true if commits wait for the sync set.
    #[must_use]
    pub fn is_enforced(&self) -> bool {
        self.mode == DurabilityMode::Lossless && !self.degraded
    }

    /// Returns true if a sync set is kept.
    #[must_use]
    pub fn has_sync_set(&self) -> bool {
        self.mode != DurabilityMode::Async
    }

    /// Makes this the record of a standby.
    pub fn stand_by(&mut self) {
        if self.has_sync_set() {
            (self.mode, self.degraded) = (DurabilityMode::Standby, false);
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
        self.evicted.get(member).is_some_and(|by| by.contains(server))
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
        self.sync.iter().any(|member| member == name) && !self.retiring.iter().any(|member| member == name)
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
}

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
    /// The writable server, or the leader of a standby. The JSON form has the latter as `link.leader`, because its
    /// readers send their writes to `primary`.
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
    /// A switchover is imminent. The primary is still writable, but clients should drain and wait for the next one.
    #[serde(rename = "closing", default, skip_serializing_if = "std::ops::Not::not")]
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
    /// Those of `detached` whose data `restore` has given up. They are cloned automatically.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub discarded: BTreeSet<String>,
    /// The link to this cluster's source or standby, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// What `verify` has found, by member (`core::verification`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub verification: BTreeMap<String, Verification>,
    /// Why a replica counts as having the primary's data only if it has been compared or cloned since. A standby has
    /// [`Link::unverified`] instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified: Option<Unverified>,
}

/// Maps an object to a token that reveals none of its data. Rows are named `schema.table` or `schema`, and anything else
/// `NAME (KIND)`. Two members differ in an object if their tokens differ, or if only one of them has a token.
pub type Variants = BTreeMap<String, String>;

/// What is known about the data of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// The server that was compared.
    pub server_uuid: String,
    /// When the last comparison of all its data began. `None` if only parts have been compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Wall>,
    /// Its variant of each object that differs between members, or from a standby's source.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variants: Variants,
    /// The objects in which an operator has accepted that it differs.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted: BTreeSet<String>,
    /// As of when a clone shows that it has the primary's data, apart from `variants`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copied_at: Option<Wall>,
    /// The clone that its data came from, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clone: Option<CloneOrigin>,
    /// It may have writes that the GTIDs do not show, and has been neither compared nor copied since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_have_unlogged_writes: bool,
}

impl Verification {
    /// Identifies the server from which this one descends through clones. That may be itself.
    #[must_use]
    pub fn origin(&self) -> &str {
        self.clone.as_ref().map_or(&self.server_uuid, |clone| &clone.origin)
    }
}

/// The clone that a member's data came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneOrigin {
    /// The donor's [`Verification::origin`].
    pub origin: String,
    /// When the clone began.
    pub began: Wall,
}

impl Serialize for Topology {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut stored = self.clone();
        if let Some(link) = stored.link.as_mut().filter(|link| link.standby) {
            link.leader = stored.primary.take();
        }
        Topology::serialize(&stored, serializer)
    }
}

impl<'de> Deserialize<'de> for Topology {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut topology = Topology::deserialize(deserializer)?;
        topology.primary = topology
            .link
            .as_mut()
            .and_then(|link| link.leader.take())
            .or(topology.primary);
        // 0.3.0 recorded a standby as `lossless` and `degraded`.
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
            draining: false,
            lost: GtidSet::new(),
            filters: Vec::new(),
            detached: BTreeSet::new(),
            discarded: BTreeSet::new(),
            link: None,
            verification: BTreeMap::new(),
            unverified: None,
        }
    }

    /// Returns the link if this cluster is a standby.
    #[must_use]
    pub fn standby(&self) -> Option<&Link> {
        self.link.as_ref().filter(|link| link.standby)
    }

    /// Returns the primary, unless it only leads a standby.
    #[must_use]
    pub fn writer(&self) -> Option<&String> {
        self.primary.as_ref().filter(|_| self.standby().is_none())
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

    /// Makes this member's history the cluster's.
    pub fn detach_all_but(&mut self, name: &str) {
        // Their data was given up in favour of another history.
        self.discarded.clear();
        self.detached
            .extend(self.members.values().map(|member| member.server_uuid.clone()));
        self.detached
            .retain(|uuid| self.members.get(name).is_none_or(|member| member.server_uuid != *uuid));
    }

    /// Returns true if every epoch after `epoch` provably began with all acknowledged writes, and none was forced.
    #[must_use]
    pub fn has_kept_all_since(&self, epoch: u64) -> bool {
        self.forced.is_none_or(|forced| forced <= epoch) && self.kept_since.is_some_and(|since| since <= epoch)
    }
}

/// `master`: ephemeral node of the primary's agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Master {
    /// The agent's name.
    pub name: String,
    /// The epoch it holds.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// The server's `host:port`.
    pub address: String,
    /// The server's UUID.
    pub server_uuid: String,
    /// The host's boot id (`/proc/sys/kernel/random/boot_id`).
    pub boot_id: String,
    /// Identifies the agent process. A restarted agent recognizes its predecessor's nodes by name and boot id.
    pub instance: String,
}

/// `lease`: a persistent node that every renewal rewrites. It is independent of the session
/// (`docs/internals/protocol.md#lease`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The holder's name.
    pub name: String,
    /// The holder's epoch.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// Counts renewals.
    #[serde(deserialize_with = "counter")]
    pub sequence: u64,
    /// How long other agents wait after first seeing this version, in milliseconds. During a pause, it is at least the
    /// remaining pause time.
    pub ttl_ms: u64,
    /// The failsafe window in milliseconds (`failover.failsafe`), or 0 if disabled. The holder may stay writable this
    /// long after an acknowledged heartbeat. A successor waits as long after its quorum stopped replicating.
    #[serde(rename = "proof_ms", default, skip_serializing_if = "is_zero")]
    pub failsafe_window_ms: u64,
    /// How long after this version a renewal is overdue, in milliseconds. Above 0 only if the holder consents to being
    /// replaced before its lease expires (`failover.fast_takeover`).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub overdue_ms: u64,
    /// Whether the holder has made its server writable (or is about to).
    #[serde(rename = "opened")]
    pub writes_enabled: bool,
    /// Transactions known to be executed *and* acknowledged. A candidate that lacks any has lost writes.
    #[serde(default)]
    pub watermark: GtidSet,
    /// The holder's MySQL version when it took the role. It outlasts the holder's agent record.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mysql_version: String,
    /// The holder had enabled writes, is now proven read-only or dead, and gave up the lease. A successor need not
    /// wait.
    #[serde(default)]
    pub released: bool,
    /// The operation id of the pause that the holder has acknowledged. The lease then lasts for `ttl_ms` without
    /// renewal, and no election starts until the holder renews it without this field
    /// (`docs/internals/hazards.md#12-unseen-resume`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
    /// When this version was sent, on the holder's clock (`timing::sent_by`). The lease keeper sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<Sent>,
}

/// A timestamp from one agent process. Only timestamps from the same process are comparable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// The agent process.
    pub instance: String,
    /// Microseconds, rounded down. Nanoseconds since boot can exceed the integer range of some JSON readers.
    pub at_us: u64,
}

impl Sent {
    /// Creates a timestamp for the process `instance`.
    #[must_use]
    pub fn new(instance: &str, at: Moment) -> Self {
        Sent {
            instance: instance.to_owned(),
            at_us: at.0 / 1000,
        }
    }
}

impl Lease {
    /// `ttl_ms` of an indefinite pause: 100 years, which every JSON reader can represent.
    pub const FOREVER_MS: u64 = 100 * 365 * 24 * 3_600_000;
}

/// `election/lock-<sequence>`: a member's vote in an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The voter.
    pub name: String,
    /// Executed and retrieved GTIDs, read after the IO thread stopped.
    pub received: GtidSet,
    /// `failover.priority`; 0 never leads.
    pub priority: u32,
    /// The `topology` version under which the voter stopped its IO thread. The vote is stale under any other version
    /// (`docs/internals/hazards.md#3-stale-votes`).
    pub topology_version: i32,
    /// The [`ServerRecord::incarnation`] that received these transactions
    /// (`docs/internals/hazards.md#7-relay-log-loss`).
    pub incarnation: String,
    /// The IO thread is stopped, so the voter can acknowledge nothing more.
    #[serde(rename = "frozen")]
    pub io_thread_stopped: bool,
    /// How long the IO thread had been stopped when the vote was written, in milliseconds on the voter's clock.
    #[serde(rename = "frozen_ms", default, skip_serializing_if = "is_zero")]
    pub io_thread_stopped_ms: u64,
    /// The voter has led this election and could not finish, so its priority no longer earns it the lead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub yielded: bool,
}

/// `agents/<name>`: an agent's latest observation of its server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentRecord {
    /// The agent's name.
    pub name: String,
    /// The server's `host:port`.
    pub address: String,
    /// The host's boot id.
    pub boot_id: String,
    /// Device and inode of `state_dir`. Its lock proves that a predecessor is dead, so only an agent with the same
    /// directory can take over. None if it cannot be examined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// The agent process.
    pub instance: String,
    /// The program's version.
    pub agent_version: String,
    /// When this was observed.
    pub at: Wall,
    /// The configured `zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// `failover.priority`.
    pub priority: u32,
    /// `failover.mode`.
    #[serde(default, skip_serializing_if = "Mode::is_automatic")]
    pub mode: Mode,
    /// Fenced manually with `fence`. The server votes and replicates but cannot be promoted.
    #[serde(rename = "fenced_by_hand", default, skip_serializing_if = "is_false")]
    pub manually_fenced: bool,
    /// Free-form labels set by the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// The server's role according to its agent.
    pub role: Role,
    /// The id of the rule that matched last.
    #[serde(rename = "row")]
    pub rule: String,
    /// The decision's reason code.
    pub reason: Reason,
    /// A human-readable explanation.
    pub detail: Message,
    /// An action keeps failing, as `detail` explains. This is a problem whatever the reason code.
    #[serde(default, skip_serializing_if = "is_false")]
    pub needs_operator: bool,
    /// The configured durability settings, which may not be in effect.
    pub proposes: DurabilitySettings,
    /// The configured promotion limits, used to assess failover readiness.
    pub limits: Limits,
    /// How often the agent reports.
    #[serde(default)]
    pub intervals: Intervals,
    /// The configured `mysql.replication.user`.
    pub replication_user: String,
    /// Whether a guard is running on this host, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<bool>,
    /// The current or last operation started by `rejoin` or `rejoin.policy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejoin: Option<RejoinRecord>,
    /// The `pre_promote` hook's result for a switchover. None without that hook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_promote: Option<PrePromoteRecord>,
    /// `failover.fast_takeover`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fast_takeover: bool,
    /// The pre-vote for a fast takeover: the `lease` version whose holder this agent finds unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspects: Option<i32>,
    /// `replica.sync` is false, or the member is in maintenance.
    #[serde(default, skip_serializing_if = "is_false")]
    pub non_sync: bool,
    /// `replica.source`. [`ServerRecord::source`] is the source in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_source: Option<String>,
    /// `degrade.allow_times` is 0.
    #[serde(default, skip_serializing_if = "is_false")]
    pub never_degrades: bool,
    /// The server denied the agent's last login.
    #[serde(default, skip_serializing_if = "is_false")]
    pub login_denied: bool,
    /// The server's state. None until it first responds.
    pub server: Option<ServerRecord>,
    /// The last rotation of secrets that this agent has taken part in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
    /// Keyed hashes of the logins that the agent and its guard have loaded. Empty from 0.2.0.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fingerprints: BTreeSet<String>,
    /// The state of the cluster's link. Only from the holder of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<LinkReport>,
    /// For how many more seconds this agent could enable writes. Only while the standby does not answer it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_grace_s: Option<u64>,
}

/// One host's progress in a rotation of secrets (`docs/guides/tls.md#rotate-secrets`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Names the rotation. With `rotate --to` it is a fingerprint of all passwords together.
    pub id: String,
    /// How far the host is.
    pub stage: Stage,
}

/// The stages of a [`Rotation`], in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The host uses the old secrets, and can work with hosts that use the new ones.
    Prepared,
    /// The agent uses the new secrets. The replication channel may still have the old ones.
    Switching,
    /// The channel has the new secrets too.
    Reconnected,
    /// Nothing on the host needs the old secrets.
    Finished,
}

/// The part of an observation that others need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// `@@server_id`.
    pub server_id: u32,
    /// `@@version`.
    pub version: String,
    /// Whether it answers its probes.
    pub healthy: bool,
    /// Neither `super_read_only` nor `offline_mode` keeps clients from writing.
    pub writable: bool,
    /// `@@read_only`, which does not stop administrators. False from 0.2.0.
    #[serde(default)]
    pub read_only: bool,
    /// `@@gtid_executed`.
    pub executed: GtidSet,
    /// Retrieved by the replication channel and perhaps not yet executed.
    pub retrieved: GtidSet,
    /// The replication source, if one is configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceRecord>,
    /// 0 if the replica is up to date, else the age of its newest heartbeat, in milliseconds. `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The time since the server last answered, in milliseconds. Only from the target of a pending switchover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_age_ms: Option<u64>,
    /// The time from the start of the reading to this record, in milliseconds. A stalled agent or server makes it
    /// arbitrarily long. `None` from 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reading_age_ms: Option<u64>,
    /// Transactions applied per second (`model::backlog::ApplyRate::per_second`), if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply_rate: Option<u64>,
    /// The delay that flow control imposes on commits, in microseconds. None while it imposes none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_delay_us: Option<u64>,
    /// UUIDs of the replicas connected to it.
    pub replicas: Vec<String>,
    /// Why the server is slow, blocked, unreachable or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Message>,
    /// The commits in progress, once the heartbeat waits for an acknowledgement.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub unacknowledged: GtidSet,
    /// Whether it may acknowledge commits, or is about to. `false` only if it certainly cannot.
    pub acknowledges: bool,
    /// The IO thread is currently connected with semi-sync.
    pub acknowledging: bool,
    /// Connected semi-sync replicas outside the sync set, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmanaged_semi_sync: Option<Report>,
    /// Transactions that the primary does not have.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub errant: GtidSet,
    /// Errant heartbeats that are being, or were, copied to the primary (`core::roles::replica::heartbeats`). Other
    /// members may have replicated them from there.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub given: GtidSet,
    /// Transactions that change no data and that the primary is not yet known to have
    /// (`core::eligibility::no_ops`).
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub no_ops: GtidSet,
    /// Its replication filters. On a primary, those it would have as a replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// Descriptions of its binlog filters, such as `binlog_do_db`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_filters: Vec<String>,
    /// Replication filters seen since the data was last replaced. If set, the server may lack data that its GTIDs
    /// claim.
    #[serde(rename = "left_out", default, skip_serializing_if = "Option::is_none")]
    pub filtered: Option<String>,
    /// Any row may be missing: the host rebooted with unflushed commits, or replication has skipped transactions.
    #[serde(rename = "unflushed", default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_rows: bool,
    /// It has received no transaction for several seconds, although the lease's watermark was ahead all that time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub receives_nothing: bool,
    /// Why its IO thread makes no progress although it is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io_stall: Option<IoStall>,
    /// Only the IO thread's present connection can still acknowledge (`docs/internals/hazards.md#42-stuck-io-thread`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_last_ack_connection: bool,
    /// One of its disks is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_full: bool,
    /// It keeps turning clients away, for lack of connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_connections: bool,
    /// New logins keep timing out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub logins_hang: bool,
    /// Its heartbeats keep taking long.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commits_slow: bool,
    /// Whether its data keeps up with the primary's. A 0.2.0 agent's server counts as caught up.
    #[serde(default)]
    pub freshness: Freshness,
    /// Problems that affect its eligibility for promotion.
    #[serde(rename = "unfit", default, skip_serializing_if = "Vec::is_empty")]
    pub ineligible: Vec<Ineligibility>,
    /// Details of `errant`. None until the binlog has been scanned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub divergence: Option<DivergenceRecord>,
    /// Changes whenever received transactions may have been lost: with a host reboot, and under `relay_log_recovery`
    /// with a mysqld restart (`docs/internals/hazards.md#7-relay-log-loss`).
    pub incarnation: String,
    /// The last epoch known to have enabled writes before this observation. The record therefore covers everything
    /// received in earlier epochs. None before the first such observation.
    #[serde(rename = "read_in", default, skip_serializing_if = "Option::is_none")]
    pub last_seen_epoch: Option<u64>,
    /// The last epoch in which the server was observed as the primary. It had applied everything by then, and received
    /// nothing more in that epoch. Unlike `last_seen_epoch`, this is kept when mysqld dies.
    #[serde(rename = "led_in", default, skip_serializing_if = "Option::is_none")]
    pub last_primary_epoch: Option<u64>,
    /// Whether it could replicate from each other member. None in `observe` mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsals: Option<Rehearsals>,
    /// What is wrong with its TLS certificate, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateReport>,
}

/// What a running IO thread has been waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoStall {
    /// The relay log's disk. MySQL cannot stop such a thread, so the member cannot vote.
    Disk,
    /// Transactions that the primary has committed. Also a cause from a newer agent version.
    #[serde(other)]
    Source,
}

/// A TLS certificate that expires soon, or whose replacement is unusable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// The description, with a hint.
    pub why: Message,
    /// It has expired, and the members verify it.
    pub blocks_members: bool,
}

/// A member's part in the rehearsals (`docs/reference/readiness.md#rehearsals`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rehearsals {
    /// The latest result, by the name of the source.
    pub results: BTreeMap<String, Rehearsal>,
    /// What the others compare themselves with. They send it no query.
    pub source: SourceState,
}

/// Whether a replica could attach to a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rehearsal {
    /// It could.
    Passed,
    /// It could not, with the server's error.
    Refused(Message),
    /// The source does not answer, with the details.
    Unproven(Message),
    /// The source's agent has stopped reporting. Its record remains until its session expires.
    Silent,
}

/// A server as a replication source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceState {
    /// Changes with each restart, and each statement that may have changed an account or a certificate.
    pub accounts_version: String,
    /// `@@gtid_purged`. Empty if that exceeds 8 KiB.
    pub purged: GtidSet,
    /// `@@protocol_compression_algorithms`. Empty before the first reading.
    pub compression: String,
    /// `@@require_secure_transport`.
    pub requires_tls: bool,
    /// Why it could neither take over nor change its source, if so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<Message>,
}

/// How a replica's data relates to the primary's watermark (`docs/reference/readiness.md#reads`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// It has applied a recent watermark.
    #[default]
    CaughtUp,
    /// It is not known to have.
    Behind,
    /// It has stopped receiving or applying.
    Stalled,
}

impl Freshness {
    /// Returns why a replica must get no reads. Lag alone does not end the reads of one that `has_reads`.
    #[must_use]
    pub fn why_no_reads(self, has_reads: bool) -> Option<&'static str> {
        match self {
            Self::Stalled => Some("no reads, because replication makes no progress"),
            Self::Behind if !has_reads => Some("no reads until it has caught up"),
            Self::CaughtUp | Self::Behind => None,
        }
    }
}

impl ServerRecord {
    /// How long a published lag of 0 is believed. A replica that is cut off cannot report that it falls behind.
    pub const ZERO_LAG_LIFETIME: std::time::Duration = std::time::Duration::from_secs(2);

    /// Returns the union of the executed and retrieved sets.
    #[must_use]
    pub fn received(&self) -> GtidSet {
        self.executed.union(&self.retrieved)
    }
}

/// A replica's view of its source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRecord {
    /// `host:port` as configured.
    pub address: String,
    /// The account that the channel actually uses.
    pub user: String,
    /// The source's UUID, once it has been connected to.
    pub server_uuid: Option<String>,
    /// The IO thread is running *and* connected.
    pub io_running: bool,
    /// The applier is running.
    pub sql_running: bool,
    /// The applier has stopped with an error.
    #[serde(default, skip_serializing_if = "is_false")]
    pub applier_failed: bool,
    /// The last error of either thread.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A server's role according to its own agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Holds the lease and is writable.
    Primary,
    /// Replicates, or is about to.
    Replica,
    /// Not decided yet.
    Unknown,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::Unknown => "unknown",
        })
    }
}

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
    /// them from an outside server or by force. `to` then describes the cluster that takes over.
    #[serde(default, skip_serializing_if = "is_false")]
    pub site: bool,
    /// `--allow-data-loss`: skips the quorum and watermark checks.
    #[serde(default, skip_serializing_if = "is_false")]
    pub force: bool,
    /// `--allow-newer`: proceeds even if some replicas are too old to replicate from the target.
    #[serde(default, skip_serializing_if = "is_false")]
    pub allow_newer: bool,
    /// The replicas that the primary has told to replicate from `to` already
    /// (`docs/internals/hazards.md#31-early-attach`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attach: Vec<String>,
    /// The drain, once the lease is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainRecord>,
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
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub degrades: bool,
    /// The restore for which the member is out of service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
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

/// The kind of an eligibility problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IneligibleKind {
    /// Replication has a `SOURCE_DELAY`.
    SourceDelay,
    /// The applier has an `UNTIL` condition.
    ApplierUntil,
    /// Data may be missing, because of filters, skipped transactions, a GTID reset or a reboot with unflushed commits.
    Filters,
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
    /// The agent has kept losing its lease.
    UnstableLease,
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
                | IneligibleKind::UnstableLease
                | IneligibleKind::SharedAddress
        )
    }
}

/// The report on errant transactions that is published in `agents/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceRecord {
    /// The errant GTIDs that cannot have been acknowledged to a client.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub unacknowledged: GtidSet,
    /// Why the others may have been acknowledged.
    #[serde(default, skip_serializing_if = "Message::is_empty")]
    pub why: Message,
    /// The directory of the saved copy on that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// Whether the copy has every errant transaction.
    #[serde(default, skip_serializing_if = "is_false")]
    pub whole: bool,
    /// Why the copy is incomplete or missing.
    #[serde(rename = "fault", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Message>,
}

/// The hook's result for the current switchover, as published in `agents/<name>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrePromoteRecord {
    /// The switchover's operation id. Empty if there is no result.
    pub operation: String,
    /// The reason for the veto, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Message>,
}

/// The progress of a rejoin request, published in `agents/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinRecord {
    /// The operation id.
    pub operation: String,
    /// The current state.
    pub progress: RejoinProgress,
    /// A human-readable description.
    pub detail: Message,
    /// The old data has been dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    /// Bytes copied so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Estimated total bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<u64>,
}

/// See [`RejoinRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RejoinProgress {
    /// Requested. No data has been dropped.
    Asked,
    /// A clone has started.
    Copying,
    /// The server replicates from the primary.
    Done,
    /// The agent gave up.
    Failed,
}

/// The unmanaged replicas connected to a server, as its agent publishes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// `user@host` by `DumpThread::replica`. Never empty.
    pub replicas: BTreeMap<String, String>,
    /// Whether commits wait for an extra acknowledgement for each of them.
    pub protected: bool,
}

impl Report {
    /// One line for the operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let replicas: Vec<String> = self
            .replicas
            .iter()
            .map(|(id, client)| format!("{id} ({client})"))
            .collect();
        let effect = if self.protected {
            "; commits wait for one extra acknowledgement each"
        } else {
            ""
        };
        format!(
            "unmanaged semi-sync replica outside the sync set: {}{effect}",
            replicas.join(", ")
        )
    }
}
