//! The agent's timestamped observations. The I/O layer fills them in, and decisions read them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::action::{MysqlAction, MysqlKind};
use super::degrade::Policy;
use super::divergence::Examined;
use super::failsafe::milliseconds;
use super::gtid::GtidSet;
use super::holdings::Holdings;
use super::left_out::LeftOut;
use super::permission::Asked;
use super::reason::Reason;
use super::records::{
    AgentRecord, DurabilityMode, Lease, Limits, Master, Mode, Pause, SwitchoverRequest, Terms, Topology, Vote,
};
use super::rejoin::{self, Copy, CopySeen, Ended, Wish};
use super::rewind::ServerFiles;
use super::time::{Moment, Wall};
use super::unit::{OwnEnd, Start, UnitSeen};
use super::unmanaged::DumpThread;

/// The input to one decision.
#[derive(Debug, Clone)]
pub struct View {
    /// This node's identity and configuration.
    pub own: Own,
    /// ZooKeeper as last seen.
    pub ensemble: Ensemble,
    /// Our server as last seen.
    pub server: Server,
    /// The local lease state after the last renewal.
    pub held: Option<Held>,
    /// The wall-clock time, for display only.
    pub wall: Wall,
}

/// Identity and policy, from the configuration and the host.
#[derive(Debug, Clone, PartialEq)]
pub struct Own {
    /// `cluster`.
    pub cluster: String,
    /// `name`.
    pub name: String,
    /// `mysql.advertise`.
    pub address: String,
    /// `zone`.
    pub zone: Option<String>,
    /// `tags`.
    pub tags: BTreeMap<String, String>,
    /// The host's boot id.
    pub boot_id: String,
    /// Which `state_dir` this agent holds ([`AgentRecord::home`]).
    pub home: Option<String>,
    /// The id of this agent process. Changes at every start.
    pub instance: String,
    /// The program's version.
    pub agent_version: String,
    /// `failover.mode`.
    pub mode: Mode,
    /// `failover.cooldown`.
    pub cooldown: Duration,
    /// `failover.priority`.
    pub priority: u32,
    /// `failover.durability`.
    pub durability: DurabilityMode,
    /// `failover.sync_replicas`.
    pub sync_replicas: u32,
    /// `failover.max_lag`.
    pub max_lag: Duration,
    /// `failover.catch_up_timeout`.
    pub catch_up_timeout: Duration,
    /// `zookeeper.renew_interval`.
    pub renew_interval: Duration,
    /// `zookeeper.op_timeout`.
    pub op_timeout: Duration,
    /// `fencing.budget`.
    pub fencing_budget: Duration,
    /// `fencing.kill_connections`.
    pub kill_connections: bool,
    /// `heartbeat.interval`.
    pub heartbeat_interval: Duration,
    /// `heartbeat.timeout`.
    pub heartbeat_timeout: Duration,
    /// `mysql.replication.user`.
    pub replication_user: String,
    /// `failover.failsafe`.
    pub failsafe: bool,
    /// `degrade.*`.
    pub degrade: Policy,
    /// `rejoin.policy`.
    pub rejoin: rejoin::Policy,
    /// `mysql.service_unit`.
    pub service_unit: Option<String>,
    /// `hooks.pre_promote` is set.
    pub pre_promote: bool,
    /// A marker in `state_dir` shows that this server is already managed. It must then not be writable without a lease,
    /// even while ZooKeeper is unreachable.
    pub managed: bool,
}

impl Own {
    /// Returns the configured durability settings.
    #[must_use]
    pub fn terms(&self) -> Terms {
        Terms { durability: self.durability, sync_replicas: self.sync_replicas }
    }

    /// Returns the configured limits on promoting this node.
    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { cooldown_ms: milliseconds(self.cooldown), max_lag_ms: milliseconds(self.max_lag) }
    }
}

/// ZooKeeper as last seen.
#[derive(Debug, Clone, Default)]
pub struct Ensemble {
    /// The session state.
    pub session: Session,
    /// All nodes below were read on the current connection. Do not act on them otherwise.
    pub complete: bool,
    /// `topology`.
    pub topology: Node<Topology>,
    /// `master`.
    pub master: Node<Master>,
    /// `lease`.
    pub lease: Node<Lease>,
    /// `agents/*` by name.
    pub agents: BTreeMap<String, Seen<AgentRecord>>,
    /// `election/lock-*` by sequence.
    pub locks: BTreeMap<i64, Seen<Vote>>,
    /// `control/switchover`.
    pub switchover: Node<SwitchoverRequest>,
    /// `control/pause`.
    pub pause: Node<Pause>,
}

impl Ensemble {
    /// Whether the snapshot is current: the session is connected, and all nodes were read on this connection.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.complete && matches!(self.session, Session::Connected { .. })
    }

    /// Returns how long the session has been disconnected, or `None` if it is connected.
    #[must_use]
    pub fn lost_for(&self, now: Moment) -> Option<Duration> {
        match self.session {
            Session::Lost { since } => Some(now.since(since)),
            Session::Connected { .. } => None,
        }
    }

    /// Returns the last server that was allowed to enable writes.
    ///
    /// A holder records `opened` in the lease before it enables writes, and updates `topology` afterwards. If it dies
    /// in between, it may have accepted writes while `topology` still names its predecessor (found by simulation).
    #[must_use]
    pub fn last_writer(&self) -> Option<&str> {
        let topology = &self.topology.here()?.record;
        let lease = self.lease.here().map(|lease| &lease.record);
        let opened = lease.filter(|lease| lease.opened && lease.epoch == topology.epoch);
        opened.map(|lease| lease.name.as_str()).or(topology.last_writer.as_deref())
    }

    /// Returns the node of agent `name` if session `id` owns it.
    #[must_use]
    pub fn agent_in(&self, name: &str, id: i64) -> Option<&Seen<AgentRecord>> {
        self.agents.get(name).filter(|agent| agent.owner == id)
    }
}

/// The state of the ZooKeeper session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Session {
    /// Connected.
    Connected {
        /// When the current connection was established.
        since: Moment,
        /// The session timeout that ZooKeeper granted, which is the lease TTL.
        granted: Duration,
        /// The session's id: the owner of our ephemeral nodes.
        id: i64,
    },
    /// Disconnected.
    Lost {
        /// When the connection was lost.
        since: Moment,
    },
}

impl Default for Session {
    fn default() -> Self {
        Session::Lost { since: Moment(0) }
    }
}

/// A znode that may be absent or unparsable.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Node<T> {
    /// No such node (or not read yet: see [`Ensemble::complete`]).
    #[default]
    Absent,
    /// The node holds a valid record.
    Here(Seen<T>),
    /// The node exists but holds no valid record.
    Unreadable {
        /// What is wrong with it.
        why: String,
        /// Its version.
        version: i32,
    },
}

impl<T> Node<T> {
    /// Returns the record and its metadata, if valid.
    #[must_use]
    pub fn here(&self) -> Option<&Seen<T>> {
        match self {
            Node::Here(seen) => Some(seen),
            _ => None,
        }
    }

    /// Returns the record without metadata.
    #[must_use]
    pub fn record(&self) -> Option<&T> {
        self.here().map(|seen| &seen.record)
    }
}

/// A record with its znode metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct Seen<T> {
    /// The record.
    pub record: T,
    /// The node's data version, for versioned writes.
    pub version: i32,
    /// The session that owns an ephemeral node; 0 for a persistent one.
    pub owner: i64,
    /// The zxid that created the node. Distinguishes a recreated node from its predecessor.
    pub created: i64,
    /// When this version was first seen locally. The wait for a lease starts here. It may be backdated for a lease
    /// renewed while we were disconnected ([`super::timing::sent_by`]).
    pub first_seen: Moment,
}

/// Our own server as last seen.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Server {
    /// The failure detector's verdict.
    pub health: Health,
    /// The process behind the socket.
    pub process: Process,
    /// The last complete probe result, and when that probe started.
    pub facts: Option<(ServerFacts, Moment)>,
    /// The server's GTID high-water mark.
    pub holdings: Holdings,
    /// Evidence that the server applied less than it received. `None` if never observed for this data.
    pub left_out: Option<LeftOut>,
    /// The errant GTIDs found by the last `Follow` or `Compare`.
    pub errant: GtidSet,
    /// Details of the errant transactions. `None` until the binary log has been searched.
    pub examined: Option<Examined>,
    /// Errant heartbeats that have been copied to a primary.
    pub given: GtidSet,
    /// Transactions that change no data and that the primary is not yet known to have. Never part of `errant`.
    pub no_ops: GtidSet,
    /// A binary log scan is running, which may move transactions from `errant` to `no_ops`.
    pub scanning_no_ops: bool,
    /// Space on the disk that the server writes to, if known.
    pub room: Option<Room>,
    /// Why the server refuses new logins from the agent. Existing connections may still work.
    pub login_refused: Option<String>,
    /// The last probe attempt failed while mysqld was alive. `health` has the verdict.
    pub wavering: bool,
    /// `health` is still failed, but the server has started to pass its probes again.
    pub recovering: bool,
    /// Why this agent cannot manage the server (MariaDB, Group Replication, `gtid_mode` not ON).
    pub unsupported: Option<String>,
    /// This process, its predecessor or the guard made the server read-only, and the statement has returned. Otherwise
    /// a read-only primary is attributed to an operator (`docs/hazards.md#13-last-writer-lockout`). See
    /// [`super::fenced`].
    pub fenced: Option<Reason>,
    /// When the agent or the guard began a fence, if writes have not been enabled since. A read-only state is then
    /// attributed to that fence, but does not prove that it finished.
    pub fence_begun: Option<Moment>,
    /// The cause of that fence, if any. If the fence kills mysqld, the exit is not a crash.
    pub fence_for: Option<Reason>,
    /// When a fence was last known to have returned. Earlier probes lack the commits that it waited for.
    pub fenced_at: Option<Moment>,
    /// When a fence was last lifted: the server was made writable, made a replica, or seen to be writable.
    pub lifted: Option<Moment>,
    /// The last heartbeat that returned, acknowledged or not.
    pub heartbeat: Option<Heartbeat>,
    /// The heartbeats before it, newest first and without GTID sets. The failsafe relies on them while the ack count
    /// is being raised for an unmanaged replica.
    pub earlier_heartbeats: Vec<Heartbeat>,
    /// The send time of the heartbeat that still awaits its acknowledgement, if any.
    pub unacknowledged: Option<Moment>,
    /// The `fence` subcommand has left its marker in `state_dir`.
    pub fenced_by_hand: bool,
    /// The last action on MySQL that succeeded, and when.
    pub done: Option<(MysqlKind, Moment)>,
    /// When the agent last enabled writes.
    pub opened: Option<Moment>,
    /// Until when a pending statement that enables writes may take effect. `None` once it has been answered.
    pub opening: Option<Moment>,
    /// When the agent last started the applier.
    pub applier_started: Option<Moment>,
    /// The last failed MySQL action other than a remote fence. Cleared when an action succeeds.
    pub failure: Option<Failure>,
    /// The last failed remote fence. Cleared when an action succeeds. It is retried for as long as the host is down. If
    /// it shared `failure` with another failing action, each would reset the other's backoff.
    pub remote_failure: Option<Failure>,
    /// The last successful remote fence: the UUID of the server proven read-only, and when the action *started*.
    pub fenced_remote: Option<(String, Moment)>,
    /// The last local change to a member's accounts ([`Server::action_succeeds`]). Cleared when another starts.
    pub accounts: Option<AccountChange>,
    /// The members whose accounts are locked locally, from the last [`MysqlAction::FindLocked`].
    pub locked: Option<LockedFor>,
    /// Whether an action may currently be enabling semi-sync acknowledgements.
    pub enabling: Enabling,
    /// The pending `rejoin` request on this host.
    pub rejoin: Option<Wish>,
    /// A clone that has started. While it is set, the local data must not be relied on.
    pub copy: Option<Copy>,
    /// The server's clone status. Read only while `copy` is set.
    pub copying: Option<CopySeen>,
    /// The result of the last `rejoin` request.
    pub rejoined: Option<Ended>,
    /// The mysqld that we last terminated. Cleared when another one is seen.
    pub own_end: Option<OwnEnd>,
    /// The state of `mysql.service_unit`. Queried only while the mysqld in `own_end` is down.
    pub unit: Option<UnitSeen>,
    /// The result of the last attempt to start the unit.
    pub start: Start,
    /// The last invocation of the `pre_promote` hook.
    pub asked: Option<Asked>,
}

/// Disk space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Room {
    /// The server's path on that disk.
    pub path: String,
    /// Free space in bytes.
    pub free: u64,
    /// Total space in bytes.
    pub total: u64,
}

/// Tracks an action that enables semi-sync. On a stalled server it takes effect when the server resumes, whatever
/// earlier probes showed. The member therefore counts as acknowledging until a probe starts after the action has
/// returned (`docs/hazards.md#18-stale-membership`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Enabling {
    /// No such action has run.
    #[default]
    No,
    /// The action is running.
    UnderWay,
    /// The action returned at this time, with or without an answer.
    Returned(Moment),
}

/// A completed eviction or readmission of a member.
#[derive(Debug, Clone, PartialEq)]
pub struct AccountChange {
    /// The action, which identifies the member and its accounts.
    pub action: MysqlAction,
    /// When it started.
    pub begun: Moment,
    /// When it finished.
    pub ended: Moment,
}

/// The members whose accounts are locked on this server, minus those readmitted since the query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockedFor {
    /// The members.
    pub members: BTreeSet<String>,
    /// When the query started.
    pub begun: Moment,
}

impl Server {
    /// Records a heartbeat that has returned.
    pub fn record_heartbeat(&mut self, beat: Heartbeat) {
        const EARLIER: usize = 4;
        if let Some(previous) = self.heartbeat.replace(beat) {
            self.earlier_heartbeats.insert(0, Heartbeat { executed: GtidSet::new(), ..previous });
            self.earlier_heartbeats.truncate(EARLIER);
        }
    }

    /// Records the start of an action. Whatever it enables may be in effect from now on. An eviction or readmission
    /// discards the previous account change, so that a member being readmitted never counts as evicted.
    pub fn action_begins(&mut self, action: &MysqlAction) {
        if matches!(action.kind(), MysqlKind::ShutOut | MysqlKind::LetIn) {
            self.accounts = None;
        }
        if action.enables() {
            self.enabling = Enabling::UnderWay;
        }
        if let MysqlAction::Open { not_after, .. } = action {
            self.opening = Some(*not_after);
        }
    }

    /// Returns when a local action last failed. A failed remote fence says nothing about this server.
    #[must_use]
    pub fn failed_at(&self) -> Option<Moment> {
        self.failure.as_ref().map(|failure| failure.at)
    }

    /// Returns the last failure of this kind, unless a later result has replaced it.
    #[must_use]
    pub fn failure_of(&self, kind: MysqlKind) -> Option<&Failure> {
        let last = if kind == MysqlKind::FenceRemote { &self.remote_failure } else { &self.failure };
        last.as_ref().filter(|failure| failure.kind == kind)
    }

    /// Returns when an action last returned, successfully or not.
    #[must_use]
    pub fn returned_at(&self) -> Option<Moment> {
        let remote = self.remote_failure.as_ref().map(|failure| failure.at);
        self.done.map(|(_, at)| at).max(self.failed_at()).max(remote)
    }

    /// Returns the result of an action requested at `since`: its time of success, or its failure. `None` means that no
    /// result is recorded. A busy executor may have dropped the action.
    #[must_use]
    pub fn came_of(&self, kind: MysqlKind, since: Moment) -> Option<Result<Moment, &Failure>> {
        // A success clears the previous failure, so if both are set the failure is newer.
        let failed = self.failure_of(kind).filter(|failure| failure.at >= since).map(Err);
        let done = || self.done.filter(|(done, at)| *done == kind && *at >= since).map(|(_, at)| Ok(at));
        failed.or_else(done)
    }

    /// Records that an action has returned or was abandoned.
    pub fn action_returns(&mut self, now: Moment) {
        if self.enabling == Enabling::UnderWay {
            self.enabling = Enabling::Returned(now);
        }
    }

    /// Records a failed action.
    pub fn action_fails(&mut self, failure: Failure) {
        let last = if failure.kind == MysqlKind::FenceRemote { &mut self.remote_failure } else { &mut self.failure };
        *last = Some(failure);
    }

    /// Records a successful action that started at `begun`. `extra` holds any errant GTIDs that it found instead of
    /// making its change.
    pub fn action_succeeds(&mut self, action: &MysqlAction, extra: Option<GtidSet>, begun: Moment, now: Moment) {
        let kind = action.kind();
        (self.failure, self.remote_failure) = (None, None);
        self.done = Some((kind, now));
        match kind {
            MysqlKind::Open => (self.opened, self.opening) = (Some(now), None),
            MysqlKind::StartApplier => self.applier_started = Some(now),
            _ => {}
        }
        if matches!(kind, MysqlKind::ShutOut | MysqlKind::LetIn) {
            self.accounts = Some(AccountChange { action: action.clone(), begun, ended: now });
        }
        if let (MysqlAction::LetIn { member }, Some(locked)) = (action, &mut self.locked) {
            locked.members.remove(member);
        }
        if let MysqlAction::FenceRemote { server_uuid, .. } = action {
            self.fenced_remote = Some((server_uuid.clone(), begun));
        }
        if let MysqlAction::GiveHeartbeats { set, .. } = action {
            self.errant = self.errant.subtract(set);
            self.given = self.given.union(set);
        }
        match (extra, kind) {
            (Some(extra), _) => self.errant = extra.subtract(&self.no_ops),
            // A writable server's data is authoritative. GTIDs found errant against an earlier, unfinished promotion
            // would otherwise exclude it from the next election (found by simulation, seed 505313).
            (None, MysqlKind::Follow | MysqlKind::FollowTarget | MysqlKind::Open) => self.errant = GtidSet::new(),
            (None, _) => {}
        }
    }
}

/// A heartbeat whose commit has returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The time just before the commit was sent. The acknowledgement is evidence about this moment.
    pub sent: Moment,
    /// The set executed before the heartbeat, which its acknowledgement also covers
    /// (`docs/hazards.md#17-inflated-watermark`).
    pub executed: GtidSet,
    /// The epoch it was written for.
    pub epoch: u64,
    /// The ack count that semi-sync strictly enforced both before the heartbeat was sent and after it returned
    /// (`docs/hazards.md#9-semi-sync-fallback`). None if unknown.
    pub acknowledged_by: Option<u32>,
    /// The semi-sync replicas that were connected before it was sent or after it returned.
    pub ack_senders: BTreeSet<String>,
}

/// An action on MySQL that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Its kind.
    pub kind: MysqlKind,
    /// The error message.
    pub why: String,
    /// When it failed.
    pub at: Moment,
    /// Whether anything may have been changed on the server before it failed.
    pub touched: bool,
}

/// The local server's health, as determined by [`super::health`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Health {
    /// No probe has finished yet.
    #[default]
    Unknown,
    /// The server passes its probes.
    Healthy,
    /// Answers, but the probe does not finish in time. The server keeps its role.
    Slow {
        /// What does not finish.
        why: String,
    },
    /// The server is alive, but an external cause blocks writes.
    Blocked {
        /// What blocks them.
        by: String,
    },
    /// The server refuses the agent (wrong password, too many connections). This is reported but causes no failover.
    Unreachable {
        /// The error message.
        why: String,
    },
    /// The retries are exhausted, and the server has not yet passed `recover_after` probes in a row.
    Failed {
        /// When it failed.
        since: Moment,
        /// The error message.
        why: String,
    },
}

impl Health {
    /// Whether the server answers the agent and has not failed.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self, Self::Healthy | Self::Slow { .. } | Self::Blocked { .. })
    }
}

/// The mysqld process behind the socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Process {
    /// Not known (TCP to another host, or never connected).
    #[default]
    Unknown,
    /// Alive as far as is known.
    Alive,
    /// A new process that has not answered yet. The last probe result describes its predecessor.
    Started,
    /// Certainly gone: the process has exited or closed all its sockets, and no other has answered since.
    Exited {
        /// When the exit was detected.
        at: Moment,
    },
}

/// The result of one complete probe of the local server.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ServerFacts {
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// `@@server_id`.
    pub server_id: u32,
    /// `@@version`.
    pub version: String,
    /// `@@read_only`.
    pub read_only: bool,
    /// `@@super_read_only` is in effect. A `SET` that is still blocked does not count (`mysql/close.rs`).
    pub super_read_only: bool,
    /// `@@offline_mode`.
    pub offline_mode: bool,
    /// Uptime in whole seconds. Read only if the process is unknown, since restarts are otherwise undetectable.
    pub uptime: Option<Duration>,
    /// `super_read_only`, `skip_replica_start` and disabled replica-side semi-sync are persisted. After a restart the
    /// server is read-only, does not replicate, and acknowledges nothing.
    pub persisted_read_only: bool,
    /// `@@gtid_executed`.
    pub executed: GtidSet,
    /// GTIDs being committed. A commit that awaits its acknowledgement is in the binary log but not yet executed.
    pub committing: GtidSet,
    /// The default replication channel, where one is configured.
    pub channel: Option<Channel>,
    /// Replication channels besides the managed one.
    pub channels: Vec<String>,
    /// `@@log_bin` is OFF.
    pub no_binary_log: bool,
    /// `@@log_replica_updates` is OFF.
    pub no_replica_updates: bool,
    /// `@@performance_schema` is OFF.
    pub no_performance_schema: bool,
    /// Descriptions of the binary log filters, such as `binlog_do_db`.
    pub log_filters: Vec<String>,
    /// Why `log_filters` exclude the heartbeat, and the fix. `None` if heartbeats are logged.
    pub heartbeat_not_logged: Option<(String, String)>,
    /// The global replication filters, which a new channel inherits.
    pub global_filters: Vec<String>,
    /// UUIDs of connected replicas.
    pub replicas: Vec<String>,
    /// The connections that read its binary log.
    pub dump_threads: Vec<DumpThread>,
    /// Identifies this mysqld process by the boot id and its start.
    pub incarnation: String,
    /// How often this server has fallen below its GTID high-water mark ([`super::holdings`]).
    pub losses: u64,
    /// `@@relay_log_recovery`: each start discards transactions that were received but not applied.
    pub relay_log_recovery: bool,
    /// `sync_binlog` and `innodb_flush_log_at_trx_commit` are 1: a crash of the host loses no commit.
    pub synced_commits: bool,
    /// The server's file locations, if its variables reveal them.
    pub files: Option<ServerFiles>,
    /// Age of the newest heartbeat seen in the table; none when unknown.
    pub heartbeat_age: Option<Duration>,
    /// Whether the heartbeat table exists.
    pub heartbeat_table: bool,
    /// Semi-synchronous replication, both sides.
    pub semi_sync: SemiSync,
}

/// A server's current semi-sync state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SemiSync {
    /// The source side, which makes commits wait. `None` if the plugin is not loaded.
    pub source: Option<SemiSyncSource>,
    /// The replica side, which sends acknowledgements. `None` if the plugin is not loaded.
    pub replica: Option<SemiSyncReplica>,
}

/// The source side (`rpl_semi_sync_source_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SemiSyncSource {
    /// `enabled` is set and the status is ON, so it has not fallen back to asynchronous replication.
    pub on: bool,
    /// `wait_for_replica_count`.
    pub count: u32,
    /// Commits wait before the engine commit, without a timeout, even if no replica is connected
    /// (`docs/hazards.md#9-semi-sync-fallback`).
    pub strict: bool,
}

/// The replica side (`rpl_semi_sync_replica_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SemiSyncReplica {
    /// `enabled`. Takes effect when the IO thread next starts.
    pub enabled: bool,
    /// The status: the running IO thread was started with semi-sync.
    pub active: bool,
}

impl SemiSync {
    /// Whether every commit waits for at least `count` acknowledgements, with no fallback.
    #[must_use]
    pub fn waits_for(&self, count: u32) -> bool {
        self.source.is_some_and(|source| source.on && source.strict && source.count >= count)
    }

    /// Whether every commit waits for exactly `count` acknowledgements, with no fallback.
    #[must_use]
    pub fn waits_for_exactly(&self, count: u32) -> bool {
        self.waits_for(count) && !self.waits_for(count.saturating_add(1))
    }

    /// Returns the enforced ack count, or `None` if a commit can return unacknowledged.
    #[must_use]
    pub fn waits_for_any(&self) -> Option<u32> {
        self.source.filter(|source| source.on && source.strict).map(|source| source.count)
    }

    /// Whether this server may acknowledge, now or after a start of its IO thread.
    #[must_use]
    pub fn may_acknowledge(&self) -> bool {
        self.replica.is_some_and(|replica| replica.enabled || replica.active)
    }
}

impl ServerFacts {
    /// Returns the incarnation within which this server keeps what it has received
    /// (`docs/hazards.md#7-relay-log-loss`).
    ///
    /// Relay logs are not synced before the acknowledgement, so a reboot may lose their tail. The page cache survives a
    /// mysqld restart, which loses nothing unless `relay_log_recovery` is set. Replacing the data always starts a new
    /// incarnation, marked by `+` and a counter.
    #[must_use]
    pub fn life(&self) -> String {
        let host_or_process = match self.incarnation.split_once('/') {
            Some((boot, _)) if !self.relay_log_recovery => boot,
            _ => &self.incarnation,
        };
        match self.losses {
            0 => host_or_process.to_owned(),
            losses => format!("{host_or_process}+{losses}"),
        }
    }

    /// Whether both `super_read_only` and `offline_mode` are off. Ignores `read_only`.
    #[must_use]
    pub fn writable(&self) -> bool {
        !self.super_read_only && !self.offline_mode
    }

    /// Whether applications can write. `read_only` alone blocks them, but not CONNECTION_ADMIN accounts like ours.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        self.writable() && !self.read_only
    }

    /// Returns the received set: the union of the executed and retrieved GTIDs.
    #[must_use]
    pub fn received(&self) -> GtidSet {
        match &self.channel {
            Some(channel) => self.executed.union(&channel.retrieved),
            None => self.executed.clone(),
        }
    }
}

/// A replication channel as `SHOW REPLICA STATUS` gives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Channel {
    /// `Source_Host:Source_Port`.
    pub source: String,
    /// `Source_User`.
    pub user: String,
    /// `Source_UUID`. Empty until the first connection.
    pub source_uuid: String,
    /// `Replica_IO_Running`.
    pub io: IoThread,
    /// `Replica_SQL_Running`.
    pub sql_running: bool,
    /// `Retrieved_Gtid_Set`.
    pub retrieved: GtidSet,
    /// `Read_Source_Log_Pos`, in bytes. Unlike `retrieved`, it advances within a transaction.
    pub read_position: u64,
    /// Rows that the applier threads have read or written. 0 if unknown, or if there is nothing to apply.
    pub row_operations: u64,
    /// `Auto_Position`.
    pub auto_position: bool,
    /// `SQL_Delay` (`SOURCE_DELAY`).
    pub delay: Duration,
    /// Descriptions of the channel's replication filters.
    pub filters: Vec<String>,
    /// `Last_IO_Error`, empty for none.
    pub io_error: String,
    /// `Last_SQL_Error`, empty for none.
    pub sql_error: String,
    /// `Last_SQL_Errno`, 0 for none. With several workers, the first worker's error.
    pub sql_errno: u32,
}

impl Channel {
    /// Whether the source has purged binary logs that this server needs (error 1236, as worded in 8.0 and later).
    #[must_use]
    pub fn is_purged(&self) -> bool {
        self.io == IoThread::No && self.io_error.contains("error 1236") && self.io_error.contains("purged")
    }
}

/// `Replica_IO_Running`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoThread {
    /// Running and connected.
    Yes,
    /// Tries to connect.
    Connecting,
    /// Stopped.
    No,
}

/// The local lease state after the last renewal.
#[derive(Debug, Clone, PartialEq)]
pub struct Held {
    /// The epoch it was taken for.
    pub epoch: u64,
    /// sent(last acknowledged renewal) + T − drift. The server must be read-only by then.
    pub until: Moment,
    /// ZooKeeper has confirmed `opened` in the lease record.
    pub opened: bool,
    /// Read from the previous agent's lease file, and not yet confirmed in ZooKeeper by this process.
    pub inherited: bool,
    /// The failsafe window that ZooKeeper has confirmed in our lease record. Zero disables the failsafe.
    pub proof: Duration,
}
