//! What a decision asks the shell to do. Actions are data: the simulation executes the same ones.
//!
//! Each action belongs to one lane. A lane does one thing at a time, and what it changed is read back into the view
//! before it counts as free again; an action that comes while its lane is busy is dropped, because the next step,
//! which sees the result, will ask again if it still is right. [`Action::Fence`] has a lane to itself, so that it never
//! queues behind anything; so has [`Action::StartUnit`], so that nothing queues behind systemd.

use std::collections::BTreeSet;
use std::time::Duration;

use super::gtid::GtidSet;
use super::reason::Reason;
use super::records::{AgentRecord, HistoryRecord, Incident, Lease, Master, Pause, SwitchoverRequest, Topology, Vote};
use super::rejoin::{Begin, Ended};

/// Something to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Make our server read-only now, with the whole ladder.
    Fence(Reason),
    /// Statements on our own server.
    Mysql(MysqlAction),
    /// A write to ZooKeeper, all operations or none.
    Write(Write),
    /// What `rejoin` has asked for has come to an end: nothing of it stands in `state_dir` any more.
    Rejoined(Ended),
    /// Start mysqld's systemd unit ([`super::rows::restart`]), whatever limits of starts systemd has counted. Looked at once more right before; an
    /// operator's job for it is never replaced. One that comes while another is under way is dropped.
    StartUnit,
    /// Ask the hook `pre_promote` whether this server may be promoted, for this occasion ([`super::permission`]).
    AskHook(String),
    /// Stop the program and let nothing be changed (exit code 5).
    Refuse(String),
}

/// What to do on MySQL servers (one at a time).
#[derive(Debug, Clone, PartialEq)]
pub enum MysqlAction {
    /// Stop the IO thread and disable replica-side semi-sync, then read both back. The replica then acknowledges
    /// nothing, even if someone restarts the thread (`docs/hazards.md#4-ack-after-vote`).
    StopIo,
    /// Start the applier alone, so that what was received is applied, and end whoever holds the lock that it waits for. Asked for only while
    /// there is no primary: writes stand still until it has come to its end.
    StartApplier,
    /// Wait until `set` is executed, at the most `limit` (the step asks again).
    WaitApplied {
        /// What is to be executed.
        set: GtidSet,
        /// One try's limit.
        limit: Duration,
    },
    /// Take the channel's `SOURCE_DELAY` away, so that what was received is applied at once. Nothing of it is lost, and nothing more is received:
    /// the IO thread is stopped.
    LiftDelay,
    /// Fetch `set` from a server other than the primary: change the source with the applier running
    /// (`docs/hazards.md#15-relay-log-purge`), wait until `set` is received, and stop the IO thread. If `limit` expires
    /// first, the transfer continues until another `Fetch` completes it or `StopIo` cancels it.
    Fetch {
        /// `host:port` of the candidate that has it.
        from: String,
        /// What to get.
        set: GtidSet,
        /// One try's limit.
        limit: Duration,
    },
    /// Follow the primary: nothing extra here (own set read before the primary's), re-point, start.
    Follow {
        /// `host:port` of the primary.
        address: String,
        /// Its UUID; another server at that address is refused.
        server_uuid: String,
        /// Acknowledge what is received (semi-sync's replica side), or certainly not.
        acknowledge: bool,
    },
    /// Look whether anything is held here that the primary does not have (own set read before the primary's); changes nothing.
    Compare {
        /// `host:port` of the primary.
        address: String,
        /// Its UUID; another server at that address is refused.
        server_uuid: String,
    },
    /// The same as `Follow` towards the named target of a planned switch, ahead of its claim. What it will hold by the time it opens
    /// (the final set of the switch) counts as being there.
    FollowTarget {
        /// `host:port` of the target.
        address: String,
        /// Its UUID; another server at that address is refused.
        server_uuid: String,
        /// All that the target applies before it claims.
        final_set: GtidSet,
        /// As for `Follow`.
        acknowledge: bool,
    },
    /// Commit on the primary, under the numbers they have here, the heartbeats that our server alone holds; by that they are nothing of its own
    /// any more.
    GiveHeartbeats {
        /// `host:port` of the primary.
        address: String,
        /// Its UUID; another server at that address is left alone.
        server_uuid: String,
        /// These transactions, none with a tag.
        set: GtidSet,
    },
    /// Commit an empty transaction on the primary for each GTID of `set` that it lacks ([`super::no_ops`]).
    ReconcileNoOps {
        /// `host:port` of the primary.
        address: String,
        /// The primary's UUID. Any other server at that address is refused.
        server_uuid: String,
        /// Errant transactions that change no data.
        set: GtidSet,
    },
    /// Semi-sync's replica side on or off; takes effect by a restart of the IO thread, which is done where it runs.
    Acknowledge {
        /// Which.
        on: bool,
    },
    /// Semi-sync's source side: on with this count, before every commit and without end, or off for 0.
    AwaitAcknowledgements {
        /// k.
        count: u32,
    },
    /// Load those of semi-sync's plugins that are missing, switched off. From then on mysqld loads them at each start.
    LoadSemiSync {
        /// Our server is a replica: `super_read_only`, which forbids it, is lifted for that moment, and `read_only` stays.
        lift: bool,
    },
    /// Commit a marker on a separate connection, without waiting for the result. This releases blocked commits that a
    /// replica received before it enabled semi-sync (`docs/hazards.md#16-stuck-commits`).
    CommitMarker,
    /// End replication for good on a server that takes writes; refused while a thread that receives runs or something
    /// received is not executed.
    ForgetSource,
    /// Enable writes: stop replication, then clear read-only with a statement that includes the lease deadline
    /// (`docs/hazards.md#14-late-write-enable`).
    Open {
        /// The end of the lease less the fencing budget; past it the statement leaves the server read-only.
        not_after: super::time::Moment,
        /// How many replicas have to acknowledge a commit (`lossless`, semi-sync is switched on before the server is
        /// opened); 0 leaves semi-sync as it is.
        acknowledgements: u32,
    },
    /// Look whether somebody would hold [`MysqlAction::Close`] up; changes nothing.
    LookBeforeClose,
    /// Stop taking writes for a planned switch, within `limit`, or leave everything as it was.
    Close {
        /// How long read-only may take to come.
        limit: Duration,
    },
    /// Make the old primary at `address` read-only over the network, within `limit`; failing is no fault.
    FenceRemote {
        /// `host:port`.
        address: String,
        /// Its UUID; another server at that address is left alone.
        server_uuid: String,
        /// How long it may take.
        limit: Duration,
        /// Its replicas still acknowledge: commits in flight get half of the limit to end by themselves.
        acknowledged: bool,
    },
    /// Check that `address` accepts connections, and fail if it does not. This is not a health check: logins can hang
    /// behind blocked commits on a live host (`docs/hazards.md#16-stuck-commits`).
    Reach {
        /// `host:port`.
        address: String,
        /// How long that may take.
        limit: Duration,
    },
    /// Begin a new binary log file where the present one is long: whoever starts to follow reads it from its start.
    FlushBinaryLog,
    /// Persist what makes a restart of mysqld come up read-only and with replication stopped.
    PersistReadOnly,
    /// Create the heartbeat table where it is missing (primary only).
    CreateHeartbeatTable,
    /// End the client connections of a server that has become read-only (`fencing.kill_connections`).
    EndClientConnections,
    /// Evict a member (`docs/hazards.md#6-incomplete-eviction`): lock its accounts on this server, mark them as locked
    /// for it, and kill all their connections. Nothing is written to the binary log, so nothing waits for an
    /// acknowledgement (`docs/hazards.md#16-stuck-commits`).
    ShutOut {
        /// The member.
        member: String,
        /// All users by which it may connect, and nobody else.
        users: BTreeSet<String>,
    },
    /// Unlock what [`MysqlAction::ShutOut`] has locked here for this member, and nothing else.
    LetIn {
        /// The member.
        member: String,
    },
    /// Kill the dump threads of these replicas.
    DisconnectReplicas {
        /// See [`super::unmanaged::DumpThread::replica`].
        replicas: BTreeSet<String>,
    },
    /// Look for which members [`MysqlAction::ShutOut`] has locked accounts here, in whichever term; changes nothing.
    FindLocked,
    /// Drop all data of this server and begin to copy another's (`CLONE INSTANCE`). Noted in `state_dir` before the first statement;
    /// returns as soon as the server says that the copy has begun, which then goes on by itself. Refused where anything is
    /// received, acknowledged or written here; an attempt that was begun already is not begun twice.
    Clone(Box<Begin>),
    /// End a copy that is under way; the server says that it has failed then.
    EndCopy,
    /// A copy is complete: throw away the replication channels that came with it and the note that it was begun, and follow the
    /// primary from here on.
    ForgetCopied {
        /// The wish's name.
        operation: String,
    },
}

/// Which action on MySQL, without its particulars.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[allow(missing_docs)] // each is documented at its action
pub enum MysqlKind {
    StopIo,
    StartApplier,
    WaitApplied,
    LiftDelay,
    Fetch,
    Follow,
    Compare,
    FollowTarget,
    GiveHeartbeats,
    ReconcileNoOps,
    Acknowledge,
    AwaitAcknowledgements,
    LoadSemiSync,
    CommitMarker,
    ForgetSource,
    Open,
    LookBeforeClose,
    Close,
    FenceRemote,
    Reach,
    FlushBinaryLog,
    PersistReadOnly,
    CreateHeartbeatTable,
    EndClientConnections,
    ShutOut,
    LetIn,
    DisconnectReplicas,
    FindLocked,
    Clone,
    EndCopy,
    ForgetCopied,
}

impl MysqlAction {
    /// Whether it switches acknowledgements on.
    #[must_use]
    pub fn enables(&self) -> bool {
        matches!(
            self,
            Self::Follow { acknowledge: true, .. }
                | Self::FollowTarget { acknowledge: true, .. }
                | Self::Acknowledge { on: true }
        )
    }

    /// The other server that it talks to, `host:port`; none where it is about our own alone.
    #[must_use]
    pub fn peer(&self) -> Option<&str> {
        match self {
            Self::Fetch { from, .. } => Some(from),
            Self::Follow { address, .. }
            | Self::Compare { address, .. }
            | Self::FollowTarget { address, .. }
            | Self::GiveHeartbeats { address, .. }
            | Self::ReconcileNoOps { address, .. }
            | Self::FenceRemote { address, .. }
            | Self::Reach { address, .. } => Some(address),
            _ => None,
        }
    }

    /// Which action this is.
    #[must_use]
    pub fn kind(&self) -> MysqlKind {
        match self {
            Self::StopIo => MysqlKind::StopIo,
            Self::StartApplier => MysqlKind::StartApplier,
            Self::WaitApplied { .. } => MysqlKind::WaitApplied,
            Self::LiftDelay => MysqlKind::LiftDelay,
            Self::Fetch { .. } => MysqlKind::Fetch,
            Self::Follow { .. } => MysqlKind::Follow,
            Self::Compare { .. } => MysqlKind::Compare,
            Self::FollowTarget { .. } => MysqlKind::FollowTarget,
            Self::GiveHeartbeats { .. } => MysqlKind::GiveHeartbeats,
            Self::ReconcileNoOps { .. } => MysqlKind::ReconcileNoOps,
            Self::Acknowledge { .. } => MysqlKind::Acknowledge,
            Self::AwaitAcknowledgements { .. } => MysqlKind::AwaitAcknowledgements,
            Self::LoadSemiSync { .. } => MysqlKind::LoadSemiSync,
            Self::CommitMarker => MysqlKind::CommitMarker,
            Self::ForgetSource => MysqlKind::ForgetSource,
            Self::Open { .. } => MysqlKind::Open,
            Self::LookBeforeClose => MysqlKind::LookBeforeClose,
            Self::Close { .. } => MysqlKind::Close,
            Self::FenceRemote { .. } => MysqlKind::FenceRemote,
            Self::Reach { .. } => MysqlKind::Reach,
            Self::FlushBinaryLog => MysqlKind::FlushBinaryLog,
            Self::PersistReadOnly => MysqlKind::PersistReadOnly,
            Self::CreateHeartbeatTable => MysqlKind::CreateHeartbeatTable,
            Self::EndClientConnections => MysqlKind::EndClientConnections,
            Self::ShutOut { .. } => MysqlKind::ShutOut,
            Self::LetIn { .. } => MysqlKind::LetIn,
            Self::DisconnectReplicas { .. } => MysqlKind::DisconnectReplicas,
            Self::FindLocked => MysqlKind::FindLocked,
            Self::Clone(_) => MysqlKind::Clone,
            Self::EndCopy => MysqlKind::EndCopy,
            Self::ForgetCopied { .. } => MysqlKind::ForgetCopied,
        }
    }
}

/// A transaction on ZooKeeper.
#[derive(Debug, Clone, PartialEq)]
pub struct Write {
    /// What it is for: names it in logs.
    pub purpose: Purpose,
    /// All or none.
    pub ops: Vec<Op>,
}

/// What a write to ZooKeeper is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// First `topology` of a running replica set.
    Adopt,
    /// Nodes of our own dead predecessor made ours; the lease goes on.
    TakeOver,
    /// `master` made anew by the primary of the present epoch that has gone on writing without ZooKeeper.
    TakeBack,
    /// A lock in the race.
    Vote,
    /// Our lock removed.
    Withdraw,
    /// The transaction that makes us the holder of `master`.
    Claim,
    /// The open server named in `topology`.
    Publish,
    /// The lease given up by a holder proven read-only or dead.
    Release,
    /// A `master` node of ours that we cannot use removed.
    DropStrayMaster,
    /// Members or their states changed.
    Members,
    /// Progress of a planned switch.
    Progress,
    /// An incident.
    Incident,
    /// A finished role change.
    History,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    /// The node must exist with this version.
    Check(Path, i32),
    /// Create a node.
    Create(Path, Record),
    /// Replace a node's content; it must have this version.
    Set(Path, Record, i32),
    /// Delete a node; it must have this version.
    Delete(Path, i32),
}

/// A node below `<root>/<cluster>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Path {
    /// `topology`
    Topology,
    /// `master`, ephemeral
    Master,
    /// `lease`
    Lease,
    /// `agents/<name>`, ephemeral
    Agent(String),
    /// `election/lock-<sequence>`
    Lock(i64),
    /// `election/lock-`, ephemeral sequential: for creating alone
    NewLock,
    /// `incidents/incident-`, persistent sequential: for creating alone
    NewIncident,
    /// `history/<epoch>`
    History(u64),
    /// `control/switchover`
    Switchover,
    /// `control/pause`
    Pause,
}

impl Op {
    /// Replaces this version of `topology`.
    #[must_use]
    pub fn set_topology(next: Topology, version: i32) -> Op {
        Op::Set(Path::Topology, Record::Topology(Box::new(next)), version)
    }
}

/// What is written.
#[derive(Debug, Clone, PartialEq)]
pub enum Record {
    /// `topology`
    Topology(Box<Topology>),
    /// `master`
    Master(Master),
    /// `lease`
    Lease(Lease),
    /// `agents/<name>`
    Agent(Box<AgentRecord>),
    /// `election/lock-…`
    Vote(Vote),
    /// `incidents/…`
    Incident(Incident),
    /// `history/<epoch>`
    History(Box<HistoryRecord>),
    /// `control/switchover`
    Switchover(SwitchoverRequest),
    /// `control/pause`
    Pause(Pause),
}
