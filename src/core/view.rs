//! What an agent has observed: everything a decision may look at, with its age. Filled by the shell.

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

/// All that one step may look at.
#[derive(Debug, Clone)]
pub struct View {
    /// Who we are and what the operator asked for.
    pub own: Own,
    /// ZooKeeper as last seen.
    pub ensemble: Ensemble,
    /// Our server as last seen.
    pub server: Server,
    /// Our lease as the renewals left it.
    pub held: Option<Held>,
    /// For records that people read; never compared.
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
    /// The boot of this host.
    pub boot_id: String,
    /// Which `state_dir` this agent holds ([`AgentRecord::home`]).
    pub home: Option<String>,
    /// This agent process; new at every start.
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
    /// This server was under our care before (a marker in `state_dir`): writable without a lease is then a fault
    /// even while ZooKeeper cannot be asked.
    pub managed: bool,
}

impl Own {
    /// What the file asks for.
    #[must_use]
    pub fn terms(&self) -> Terms {
        Terms { durability: self.durability, sync_replicas: self.sync_replicas }
    }

    /// What our promotion goes by.
    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { cooldown_ms: milliseconds(self.cooldown), max_lag_ms: milliseconds(self.max_lag) }
    }
}

/// ZooKeeper as last seen.
#[derive(Debug, Clone, Default)]
pub struct Ensemble {
    /// The session and since when it is in this state.
    pub session: Session,
    /// Everything below was read in the present connection. Until then nothing below may be acted on.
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
    /// Connected, and everything read in this connection: what stands here is how it is.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.complete && matches!(self.session, Session::Connected { .. })
    }

    /// For how long there has been no connection; none while there is one.
    #[must_use]
    pub fn lost_for(&self, now: Moment) -> Option<Duration> {
        match self.session {
            Session::Lost { since } => Some(now.since(since)),
            Session::Connected { .. } => None,
        }
    }

    /// Who took writes last. A holder records `opened` in the lease before it opens, and itself in `topology` only after:
    /// one that died in between has taken writes that `topology` knows nothing of, and the writer before it must not
    /// pass for the last one (found by simulation).
    #[must_use]
    pub fn last_writer(&self) -> Option<&str> {
        let topology = &self.topology.here()?.record;
        let lease = self.lease.here().map(|lease| &lease.record);
        let opened = lease.filter(|lease| lease.opened && lease.epoch == topology.epoch);
        opened.map(|lease| lease.name.as_str()).or(topology.last_writer.as_deref())
    }

    /// The node of the agent `name`, as taken in the session `id`: a former session's says nothing of this one.
    #[must_use]
    pub fn agent_in(&self, name: &str, id: i64) -> Option<&Seen<AgentRecord>> {
        self.agents.get(name).filter(|agent| agent.owner == id)
    }
}

/// The state of the ZooKeeper session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Session {
    /// Connected since then.
    Connected {
        /// Since when without a break.
        since: Moment,
        /// T, as the ensemble granted it.
        granted: Duration,
        /// The session's id: the owner of our ephemeral nodes.
        id: i64,
    },
    /// Not connected since then.
    Lost {
        /// Since when.
        since: Moment,
    },
}

impl Default for Session {
    fn default() -> Self {
        Session::Lost { since: Moment(0) }
    }
}

/// A node that may be absent or hold what cannot be read.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Node<T> {
    /// No such node (or not read yet: see [`Ensemble::complete`]).
    #[default]
    Absent,
    /// Read.
    Here(Seen<T>),
    /// There, and no valid record.
    Unreadable {
        /// What is wrong with it.
        why: String,
        /// Its version.
        version: i32,
    },
}

impl<T> Node<T> {
    /// The record with its versions, where it could be read.
    #[must_use]
    pub fn here(&self) -> Option<&Seen<T>> {
        match self {
            Node::Here(seen) => Some(seen),
            _ => None,
        }
    }

    /// The record alone.
    #[must_use]
    pub fn record(&self) -> Option<&T> {
        self.here().map(|seen| &seen.record)
    }
}

/// A record as it was read.
#[derive(Debug, Clone, PartialEq)]
pub struct Seen<T> {
    /// The record.
    pub record: T,
    /// The node's data version, for versioned writes.
    pub version: i32,
    /// The session that owns an ephemeral node; 0 for a persistent one.
    pub owner: i64,
    /// The transaction that created the node: tells a node created anew from the one seen before.
    pub created: i64,
    /// When this version was first seen here. Waiting for a lease counts from this; for one that came while we were cut off
    /// it may lie earlier ([`super::timing::sent_by`]).
    pub first_seen: Moment,
}

/// Our own server as last seen.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Server {
    /// What the probes say.
    pub health: Health,
    /// The process behind the socket.
    pub process: Process,
    /// The last complete reading, and when it was asked for.
    pub facts: Option<(ServerFacts, Moment)>,
    /// All that it has shown to hold.
    pub holdings: Holdings,
    /// It has applied less than it received; none where that was never seen of its data.
    pub left_out: Option<LeftOut>,
    /// What the last `Follow` or `Compare` found that the primary does not have.
    pub errant: GtidSet,
    /// What is known of these: none until they have been looked for in the binary log.
    pub examined: Option<Examined>,
    /// Heartbeats that our server alone held and that a primary has got from it.
    pub given: GtidSet,
    /// Transactions that change no data and that the primary is not yet known to have. Never part of `errant`.
    pub no_ops: GtidSet,
    /// A binary log scan is running, which may move transactions from `errant` to `no_ops`.
    pub scanning_no_ops: bool,
    /// How much room the disk has that the server writes to; none where that is not known.
    pub room: Option<Room>,
    /// Why it would not let our agent in anew, in words; what is open may go on.
    pub login_refused: Option<String>,
    /// The last try of a probe failed, though its process lived; what comes of it is for `health` to say.
    pub wavering: bool,
    /// `health` is still failed, but the server has started to pass its probes again.
    pub recovering: bool,
    /// A server this agent cannot manage, in words (MariaDB, Group Replication, `gtid_mode` not ON).
    pub unsupported: Option<String>,
    /// This process, its predecessor or the guard made the server read-only, and the statement has returned. Otherwise
    /// a read-only primary is attributed to an operator (`docs/hazards.md#13-last-writer-lockout`). See
    /// [`super::fenced`].
    pub fenced: Option<Reason>,
    /// A fence of ours, or of the guard, has begun since the server was opened last, and may have come to its end or not: a
    /// read-only that is found is ours, and nothing is proven by it.
    pub fence_begun: Option<Moment>,
    /// Why that fence was begun, where a cause has led to it: a mysqld that it ends at the last was not lost by itself.
    pub fence_for: Option<Reason>,
    /// When a fence was last known to have returned. Commits that it waited for have ended until then, so an earlier
    /// reading lacks them.
    pub fenced_at: Option<Moment>,
    /// When a fence was lifted last: the server was opened, made a replica, or seen to take writes.
    pub lifted: Option<Moment>,
    /// The last heartbeat that came back. Whether it was acknowledged stands in it.
    pub heartbeat: Option<Heartbeat>,
    /// The heartbeats before it, newest first and without GTID sets. The failsafe relies on them while the ack count
    /// is being raised for an unmanaged replica.
    pub earlier_heartbeats: Vec<Heartbeat>,
    /// When the heartbeat was sent that waits for its acknowledgement still; none where none does.
    pub unacknowledged: Option<Moment>,
    /// Fenced by hand: the marker of the verb `fence` stands in `state_dir`.
    pub fenced_by_hand: bool,
    /// The last action on MySQL that succeeded, and when.
    pub done: Option<(MysqlKind, Moment)>,
    /// When our hand made it writable last.
    pub opened: Option<Moment>,
    /// Until when a statement of ours that makes it writable may still take effect; none once that has an answer.
    pub opening: Option<Moment>,
    /// When our hand started its applier last.
    pub applier_started: Option<Moment>,
    /// The last action on MySQL that failed, until one succeeds; not a fence over the network.
    pub failure: Option<Failure>,
    /// The last fence over the network that failed, until an action succeeds. It is tried all the time while that host is off: noted in
    /// `failure`, it and another action that goes on failing would end each other's rests.
    pub remote_failure: Option<Failure>,
    /// The last fence over the network that succeeded: which server is proven read-only, and when that action was *begun*.
    pub fenced_remote: Option<(String, Moment)>,
    /// The last change of a member's accounts on our server, as long as no other has begun since ([`Server::action_succeeds`]).
    pub accounts: Option<AccountChange>,
    /// The members for which accounts are locked on our server, as [`MysqlAction::FindLocked`] has found them last.
    pub locked: Option<LockedFor>,
    /// Whether an action may be switching acknowledgements on at this moment.
    pub enabling: Enabling,
    /// What `rejoin` has asked for on this host.
    pub rejoin: Option<Wish>,
    /// A copy of another server's data that was begun; while it stands here this server's data counts for nothing.
    pub copy: Option<Copy>,
    /// What the server says of its last copy; read while one stands there.
    pub copying: Option<CopySeen>,
    /// How the last wish has ended.
    pub rejoined: Option<Ended>,
    /// The mysqld that our own hand has ended last, until another is seen.
    pub own_end: Option<OwnEnd>,
    /// What systemd says of `mysql.service_unit`; looked at only while a mysqld of `own_end` is down.
    pub unit: Option<UnitSeen>,
    /// What became of the last start of it.
    pub start: Start,
    /// What the hook `pre_promote` was asked for last.
    pub asked: Option<Asked>,
}

/// The room on a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Room {
    /// What of the server lies there.
    pub path: String,
    /// Unit: bytes.
    pub free: u64,
    /// Unit: bytes.
    pub total: u64,
}

/// Tracks an action that enables semi-sync. On a stalled server it takes effect when the server resumes, whatever
/// earlier probes showed. The member therefore counts as acknowledging until a probe starts after the action has
/// returned (`docs/hazards.md#18-stale-membership`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Enabling {
    /// None.
    #[default]
    No,
    /// It has begun.
    UnderWay,
    /// It came back then, with or without an answer.
    Returned(Moment),
}

/// A member was shut out or let in: what was done and when.
#[derive(Debug, Clone, PartialEq)]
pub struct AccountChange {
    /// The action whole: whose accounts, and which.
    pub action: MysqlAction,
    /// When it was begun.
    pub begun: Moment,
    /// When it had come to its end.
    pub ended: Moment,
}

/// For which members accounts are locked on our server. Who has been let in since is not among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockedFor {
    /// The members.
    pub members: BTreeSet<String>,
    /// When that look was begun.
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

    /// An action begins: what it switches on may be on from here on, and nothing is known of the accounts that an earlier one has locked or unlocked, so that a
    /// member that is being let in can never pass for one that is shut out.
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

    /// When an action on our own server failed last. That another cannot be fenced says nothing of ours.
    #[must_use]
    pub fn failed_at(&self) -> Option<Moment> {
        self.failure.as_ref().map(|failure| failure.at)
    }

    /// How an action of this kind failed last, as long as no other failure has taken its place.
    #[must_use]
    pub fn failure_of(&self, kind: MysqlKind) -> Option<&Failure> {
        let last = if kind == MysqlKind::FenceRemote { &self.remote_failure } else { &self.failure };
        last.as_ref().filter(|failure| failure.kind == kind)
    }

    /// When an action came back last, whatever became of it.
    #[must_use]
    pub fn returned_at(&self) -> Option<Moment> {
        let remote = self.remote_failure.as_ref().map(|failure| failure.at);
        self.done.map(|(_, at)| at).max(self.failed_at()).max(remote)
    }

    /// What an action of this kind came to that was asked for at `since`: when it succeeded, or how it failed. None: no answer is
    /// noted, and it may have been dropped, since a busy lane takes none.
    #[must_use]
    pub fn came_of(&self, kind: MysqlKind, since: Moment) -> Option<Result<Moment, &Failure>> {
        // A success clears the failure before it: where both are noted the failure came later.
        let failed = self.failure_of(kind).filter(|failure| failure.at >= since).map(Err);
        let done = || self.done.filter(|(done, at)| *done == kind && *at >= since).map(|(_, at)| Ok(at));
        failed.or_else(done)
    }

    /// It has come back, or is given up.
    pub fn action_returns(&mut self, now: Moment) {
        if self.enabling == Enabling::UnderWay {
            self.enabling = Enabling::Returned(now);
        }
    }

    /// An action has failed.
    pub fn action_fails(&mut self, failure: Failure) {
        let last = if failure.kind == MysqlKind::FenceRemote { &mut self.remote_failure } else { &mut self.failure };
        *last = Some(failure);
    }

    /// An action begun at `begun` has succeeded. `extra`: the transactions of our own that it has found instead of doing its work.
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
            // What an opened server holds is what everybody goes on from: told apart from a claim before it that was never opened, it
            // would take no part in the next race (found by simulation, seed 505313).
            (None, MysqlKind::Follow | MysqlKind::FollowTarget | MysqlKind::Open) => self.errant = GtidSet::new(),
            (None, _) => {}
        }
    }
}

/// A heartbeat that has come back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// When its commit was about to be sent. What its acknowledgement proves, it proves of this moment.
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
    /// Why, in words.
    pub why: String,
    /// When.
    pub at: Moment,
    /// Whether anything may have been changed on the server before it failed.
    pub touched: bool,
}

/// What the probes say of our server (made by [`super::health`]).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Health {
    /// No probe has come to an end yet.
    #[default]
    Unknown,
    /// Answers.
    Healthy,
    /// Answers, but the probe does not finish in time. The server keeps its role.
    Slow {
        /// What does not finish.
        why: String,
    },
    /// Lives, but a write does not finish for a reason that is not its fault.
    Blocked {
        /// Which, in words.
        by: String,
    },
    /// Reported and left alone: a refused password, all connections taken. No reason to switch.
    Unreachable {
        /// Why, in words.
        why: String,
    },
    /// Failed for longer than its retries allow, or not yet back for `recover_after` successes.
    Failed {
        /// Since when.
        since: Moment,
        /// Why, in words.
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
    /// Another process than before, which has not answered yet: what was read last is of a former life.
    Started,
    /// Certainly gone: the process has exited or closed all its sockets, and no other has answered since.
    Exited {
        /// Since when.
        at: Moment,
    },
}

/// One complete reading of our server.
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
    /// `@@super_read_only`, in force: one that waits still does not count (`mysql/close.rs`).
    pub super_read_only: bool,
    /// `@@offline_mode`.
    pub offline_mode: bool,
    /// For how long it has run, in whole seconds; read only where the host does not know the process, whose lives then all look alike.
    pub uptime: Option<Duration>,
    /// `super_read_only`, `skip_replica_start`, and semi-sync's replica side as off are persisted: a restart comes up read-only,
    /// stopped, and acknowledges nothing.
    pub persisted_read_only: bool,
    /// `@@gtid_executed`.
    pub executed: GtidSet,
    /// What sessions are about to commit. One that waits for its acknowledgement stands in the binary log and is not executed yet.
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
    /// Filters of the binary log (`binlog_do_db` and such), in words.
    pub log_filters: Vec<String>,
    /// Why `log_filters` exclude the heartbeat, and the fix. `None` if heartbeats are logged.
    pub heartbeat_not_logged: Option<(String, String)>,
    /// The global replication filters, which a new channel inherits.
    pub global_filters: Vec<String>,
    /// UUIDs of connected replicas.
    pub replicas: Vec<String>,
    /// The connections that read its binary log.
    pub dump_threads: Vec<DumpThread>,
    /// The life of this server: boot id and mysqld's start.
    pub incarnation: String,
    /// How often this server has held less than it had shown before ([`super::holdings`]).
    pub losses: u64,
    /// `@@relay_log_recovery`: each start throws away what was received and not applied.
    pub relay_log_recovery: bool,
    /// `sync_binlog` and `innodb_flush_log_at_trx_commit` are 1: a crash of the host loses no commit.
    pub synced_commits: bool,
    /// Where it keeps its files; none where that is not told by its variables.
    pub files: Option<ServerFiles>,
    /// Age of the newest heartbeat seen in the table; none when unknown.
    pub heartbeat_age: Option<Duration>,
    /// Whether the heartbeat table is there.
    pub heartbeat_table: bool,
    /// Semi-synchronous replication, both sides.
    pub semi_sync: SemiSync,
}

/// Semi-synchronous replication as a server has it at this moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SemiSync {
    /// The source side: commits wait. None where the plugin is not loaded.
    pub source: Option<SemiSyncSource>,
    /// The replica side: what is received is acknowledged. None where the plugin is not loaded.
    pub replica: Option<SemiSyncReplica>,
}

/// The source side (`rpl_semi_sync_source_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SemiSyncSource {
    /// `enabled`, and the status ON: it has not given up by itself.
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
    /// `enabled`: from the next start of the IO thread on it acknowledges.
    pub enabled: bool,
    /// The status: the IO thread that runs was started as one that acknowledges.
    pub active: bool,
}

impl SemiSync {
    /// Every commit waits for `count` acknowledgements at least, whatever comes.
    #[must_use]
    pub fn waits_for(&self, count: u32) -> bool {
        self.source.is_some_and(|source| source.on && source.strict && source.count >= count)
    }

    /// The same, and for not one more.
    #[must_use]
    pub fn waits_for_exactly(&self, count: u32) -> bool {
        self.waits_for(count) && !self.waits_for(count.saturating_add(1))
    }

    /// How many acknowledgements every commit waits for, whatever comes; none where one may return without.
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
    /// Nothing syncs a relay log before the acknowledgement, so a new boot may have lost its tail. What the kernel has been given
    /// outlives mysqld, so its restart alone loses nothing, unless it is told to throw relay logs away.
    #[must_use]
    /// And data that was replaced is another life in either case: `+` and how often.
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

    /// Whether a client without special privileges could write.
    #[must_use]
    pub fn writable(&self) -> bool {
        !self.super_read_only && !self.offline_mode
    }

    /// Whether applications can: `read_only` alone refuses them, and lets accounts with CONNECTION_ADMIN write, such as ours.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        self.writable() && !self.read_only
    }

    /// Executed and retrieved together: what this server cannot lose any more.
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
    /// `Source_UUID`, empty until it was connected once.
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
    /// Replication filters that are set for it, in words.
    pub filters: Vec<String>,
    /// `Last_IO_Error`, empty for none.
    pub io_error: String,
    /// `Last_SQL_Error`, empty for none.
    pub sql_error: String,
    /// `Last_SQL_Errno`, 0 for none; of several workers the first one's.
    pub sql_errno: u32,
}

impl Channel {
    /// The source has no binary logs any more of what this server lacks (error 1236, in the words of 8.0 and later).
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

/// Our own lease, as the renewals left it.
#[derive(Debug, Clone, PartialEq)]
pub struct Held {
    /// The epoch it was taken for.
    pub epoch: u64,
    /// sent(last acknowledged renewal) + T − drift. The server must be read-only by then.
    pub until: Moment,
    /// The record says `opened`, acknowledged by the ensemble.
    pub opened: bool,
    /// Read from the file our predecessor left; no transaction of this process has confirmed it yet.
    pub inherited: bool,
    /// P as the others know it from our record, acknowledged by the ensemble: zero, and nothing may rely on acknowledgements.
    pub proof: Duration,
}
