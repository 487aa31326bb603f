//! The actions on a MySQL server, and their results.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::Member;
use crate::model::rejoin::CloneParams;
use crate::model::time::Moment;

/// How many connections a [`MysqlAction::Reach`] tries. On a link that loses packets, a single connection proves
/// little.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tries {
    /// A single connection.
    One,
    /// Several, within the one timeout, until one is answered. A failure shows that the host is gone.
    AnyOfSeveral,
}

/// An action on a MySQL server. Only one runs at a time.
#[derive(Debug, Clone, PartialEq, strum::EnumDiscriminants)]
#[strum_discriminants(
    name(MysqlKind),
    derive(Hash, PartialOrd, Ord),
    doc = "The variant of a MySQL action, without its arguments."
)]
pub enum MysqlAction {
    /// Stop the IO thread and disable replica-side semi-sync, then read both back. The replica then acknowledges
    /// nothing, even if someone restarts the thread (`docs/internals/hazards.md#4-ack-after-vote`).
    StopIo,
    /// Start only the applier, and kill any session that holds a lock it needs. Used only while there is no primary,
    /// when writes are down until the relay log is applied.
    StartApplier,
    /// Wait up to `limit` for `set` to be executed. The next step repeats the action if necessary.
    WaitApplied {
        /// The GTIDs to wait for.
        set: GtidSet,
        /// The timeout for one attempt.
        limit: Duration,
    },
    /// Stop syncing the binary log and the redo log at each commit ([`crate::flushing`]). Changes only a variable
    /// whose value is 1.
    RelaxFlushing {
        /// The host's boot id, which is recorded in `state_dir` first.
        boot_id: String,
    },
    /// Undo [`MysqlAction::RelaxFlushing`], except for a variable that an operator has set since. Then sync both logs.
    RestoreFlushing,
    /// Clear `SOURCE_DELAY` so that the relay log is applied at once. The relay log is preserved, and the IO thread is
    /// stopped.
    LiftDelay,
    /// Check that `DiscardRelayLog` could make its copy.
    CheckRelayLogCopy,
    /// Copy the relay log to `state_dir`, and then discard it. Refused while the applier runs, or without the copy.
    DiscardRelayLog {
        /// The id of the `standby promote` request that allows it.
        operation: String,
        /// The unapplied transactions. The action is refused if the relay log has others.
        set: GtidSet,
    },
    /// Fetch `set` from a server other than the primary: change the source with the applier running
    /// (`docs/internals/hazards.md#15-relay-log-purge`), wait until `set` is received, and stop the IO thread. If
    /// `limit` expires first, the transfer continues until another `Fetch` completes it or `StopIo` cancels it.
    Fetch {
        /// `host:port` of the candidate that has the transactions.
        from: String,
        /// The GTIDs to fetch.
        set: GtidSet,
        /// The timeout for one attempt.
        limit: Duration,
    },
    /// Check for errant transactions as `Compare` does, change the source, and start replication.
    Replicate {
        /// `host:port` of the primary, with which the GTIDs are compared.
        address: String,
        /// The primary's UUID. The comparison refuses any other server at that address.
        server_uuid: String,
        /// `host:port` of a replica that becomes the source instead of the primary. The current source is left only if
        /// that replica accepts connections.
        via: Option<String>,
        /// GTIDs that the primary is known to have. If there are any, and this server has no others, the comparison and
        /// its login are skipped.
        known: GtidSet,
        /// Whether to enable or disable replica-side semi-sync.
        acknowledge: bool,
    },
    /// Check for errant transactions, reading the local GTID set before the primary's. Changes nothing.
    Compare {
        /// `host:port` of the primary.
        address: String,
        /// The primary's UUID. Any other server at that address is refused.
        server_uuid: String,
    },
    /// Like `Replicate`, but for a switchover target that has not claimed the role yet. GTIDs in `final_set` are not
    /// errant, because the target applies them before it enables writes.
    ReplicateFromTarget {
        /// `host:port` of the target.
        address: String,
        /// The target's UUID. Any other server at that address is refused.
        server_uuid: String,
        /// The GTIDs that the target applies before its claim.
        final_set: GtidSet,
        /// As for `Replicate`.
        acknowledge: bool,
    },
    /// Like `Replicate`, for the leader of a standby. The channel uses TLS and never acknowledges.
    FollowSource {
        /// `host:port` of the source's primary, with which the GTIDs are compared.
        address: String,
        /// Its UUID. Any other server at that address is refused.
        server_uuid: String,
        /// As for `Replicate`.
        via: Option<String>,
        /// GTIDs that are not errant although the source lacks them.
        known: GtidSet,
    },
    /// Commit this server's errant heartbeats on the primary under the same GTIDs, so that they are no longer errant.
    ReconcileHeartbeats {
        /// `host:port` of the primary.
        address: String,
        /// The primary's UUID. Any other server at that address is refused.
        server_uuid: String,
        /// The heartbeats' GTIDs, all untagged.
        set: GtidSet,
    },
    /// Commit an empty transaction on the primary for each GTID of `set` that it lacks
    /// ([`crate::eligibility::no_ops`]).
    ReconcileNoOps {
        /// `host:port` of the primary.
        address: String,
        /// The primary's UUID. Any other server at that address is refused.
        server_uuid: String,
        /// Errant transactions that change no data.
        set: GtidSet,
    },
    /// Enable or disable replica-side semi-sync. Restarts a running IO thread, which the change needs to take effect.
    Acknowledge {
        /// The new setting.
        on: bool,
    },
    /// Give a running channel the agent's retry and heartbeat options, and restart its IO thread. The source, the
    /// account and the relay log stay as they are.
    SetRetryOptions,
    /// Turn TLS on for a running channel, and restart its IO thread. Turn it off again if the thread does not connect.
    EncryptChannel,
    /// Configure source-side semi-sync to wait before every commit, without a timeout.
    AwaitAcknowledgements {
        /// The ack count. 0 disables semi-sync.
        count: u32,
    },
    /// Like `AwaitAcknowledgements`, but first reset the plugin and end the replicas' semi-sync connections, unless a
    /// commit is waiting (`docs/internals/hazards.md#45-commits-that-do-not-wait`).
    ResetSemiSync {
        /// The ack count, above 0.
        count: u32,
    },
    /// Disconnect all clients, and let their commits finish without acknowledgements. This leaves the server
    /// fenced, until `EnableWrites` (`docs/internals/hazards.md#47-deadlocked-commits`).
    ReleaseCommits {
        /// The ack count afterwards, above 0.
        count: u32,
    },
    /// Install the clone plugin, if it is missing. mysqld then loads it at every start.
    LoadPlugins {
        /// Briefly clear a replica's `super_read_only`, which forbids the installation. `read_only` stays on.
        lift: bool,
        /// Likewise the semi-sync plugins, without enabling them.
        semi_sync: bool,
    },
    /// Commit a marker on a separate connection, without waiting for the result. This releases blocked commits that a
    /// replica received before it enabled semi-sync (`docs/internals/hazards.md#16-stuck-commits`).
    CommitMarker,
    /// Remove the replication source of a writable server. Refused while the IO thread runs or the relay log has
    /// unapplied transactions.
    RemoveSource,
    /// Enable writes: stop replication, then clear read-only with a statement that includes the lease deadline
    /// (`docs/internals/hazards.md#14-late-write-enable`).
    EnableWrites {
        /// The lease expiry minus the fencing budget. After this time, the statement leaves the server read-only.
        not_after: Moment,
        /// The ack count for `lossless` mode. Semi-sync is enabled before writes are. 0 leaves semi-sync unchanged.
        acknowledgements: u32,
    },
    /// Check whether a session would block [`MysqlAction::DisableWrites`], and record the disabled scheduled events.
    /// Clients are not affected.
    CheckBlockers,
    /// Wait up to `limit` for the transactions that began before a switchover was announced
    /// ([`crate::switchover::drain`]).
    /// Changes nothing. The next step repeats the action if necessary.
    Drain {
        /// When the announcement was first seen. Actions with the same value continue the same drain.
        announced: Moment,
        /// The timeout for one attempt.
        limit: Duration,
    },
    /// Disable writes for a switchover or a restore within `limit`, or leave the server unchanged.
    DisableWrites {
        /// How long to wait for read-only to take effect.
        limit: Duration,
    },
    /// Try to make the old primary read-only over the network. Failure is tolerated. Read-only always comes with
    /// `offline_mode`, which tells that server's agent that it was a fence.
    FenceRemote {
        /// `host:port`.
        address: String,
        /// The old primary's UUID. Any other server at that address is left untouched.
        server_uuid: String,
        /// The timeout.
        limit: Duration,
        /// Whether its replicas still acknowledge. If so, commits in flight get half of `limit` to finish.
        acknowledged: bool,
    },
    /// Check that `address` accepts connections, and fail if it does not. This is not a health check: logins can hang
    /// behind blocked commits on a live host (`docs/internals/hazards.md#16-stuck-commits`). A name that does not
    /// resolve in time is no failure either.
    Reach {
        /// `host:port`.
        address: String,
        /// The timeout.
        limit: Duration,
        /// Whether mysqld must also send its greeting. The kernel accepts connections for a frozen process.
        greeting: bool,
        /// How many connections to try.
        tries: Tries,
    },
    /// Check that the link to `address` loses no packets: many connections in a row must each get mysqld's greeting.
    /// Unlike with `Reach`, a failure does not show that the host is gone.
    CheckLink {
        /// `host:port`.
        address: String,
        /// The timeout of each connection.
        limit: Duration,
    },
    /// Rotate the binary log if the current file is large, because each connecting replica scans it from the start.
    FlushBinaryLog,
    /// Persist the settings that make mysqld restart read-only and with replication stopped.
    PersistReadOnly,
    /// Set `super_read_only` on a replica that has only `read_only`. Its clients stay connected.
    SetSuperReadOnly,
    /// Create the heartbeat table on the primary if it is missing.
    CreateHeartbeatTable,
    /// Disconnect the clients of a server that has become read-only (`fencing.kill_connections`).
    DisconnectClients,
    /// Evict a member (`docs/internals/hazards.md#6-incomplete-eviction`): lock its accounts on this server, mark them
    /// as locked for it, and kill all their connections. Nothing is written to the binary log, so nothing waits for an
    /// acknowledgement (`docs/internals/hazards.md#16-stuck-commits`).
    Evict {
        /// The member.
        member: String,
        /// Exactly the users that the member can connect as.
        users: BTreeSet<String>,
    },
    /// Readmit a member. Unlocks only the accounts that [`MysqlAction::Evict`] locked for it on this server.
    Readmit {
        /// The member.
        member: String,
    },
    /// Kill the semi-sync dump threads of these replicas.
    DisconnectReplicas {
        /// See `DumpThread::replica`.
        replicas: BTreeSet<String>,
    },
    /// Find the members whose accounts [`MysqlAction::Evict`] locked here, in any epoch. Changes nothing.
    FindLocked,
    /// End the logins that `connection_control` is delaying, and reset its counters.
    EndLoginDelays,
    /// Replace this server's data with `CLONE INSTANCE`. The attempt is recorded in `state_dir` first, and is never
    /// started twice. Returns once the clone is running in the background. Refused while this server receives,
    /// acknowledges or accepts writes.
    Clone(Box<CloneParams>),
    /// Delete the binary logs and relay logs of a read-only server, and replace its executed set. The data is kept.
    ResetGtids {
        /// The executed set that the server must have.
        from: GtidSet,
        /// Its new executed set.
        to: GtidSet,
    },
    /// Cancel a running clone. The server then reports it as failed.
    CancelClone,
    /// After a clone, remove the cloned replication channels and the in-progress record, so that the server can
    /// replicate from the primary.
    FinishClone {
        /// The id of the `rejoin` request.
        operation: String,
    },
}

/// Identifies one execution of a MySQL action by the time of the step that started it. A step starts at most one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActionId(pub Moment);

/// The result of a MySQL action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActionResult {
    /// The action succeeded.
    Done,
    /// The server is read-only.
    WritesDisabled {
        /// Its final GTID set as the primary.
        executed: GtidSet,
    },
    /// The action is incomplete and should be repeated.
    NotYet {
        /// The transactions that are still missing.
        missing: GtidSet,
    },
    /// `Drain` is incomplete and should be repeated.
    Draining,
    /// The clone has started or ended. The server reports its outcome.
    Cloning {
        /// Whether it has begun to drop the local data.
        dropped: bool,
    },
    /// The result of `FindLocked`.
    Locked {
        /// The members for which accounts are locked here.
        members: BTreeSet<String>,
    },
    /// `Replicate` or `Compare` found errant transactions and left replication unchanged.
    Diverged {
        /// The transactions that the primary lacks.
        extra: GtidSet,
    },
}

/// Why a MySQL action failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActionError {
    /// The error message.
    pub why: Message,
    /// Whether the action may have changed or blocked anything before it failed.
    pub touched: bool,
    /// Whether a statement went unanswered, and may still take effect.
    pub may_still_act: bool,
}

impl MysqlKind {
    /// Returns whether the action stops and starts replication threads, so that a reading may show it half done.
    #[must_use]
    pub fn restarts_replication(self) -> bool {
        matches!(
            self,
            Self::Replicate
                | Self::ReplicateFromTarget
                | Self::FollowSource
                | Self::Acknowledge
                | Self::SetRetryOptions
                | Self::EncryptChannel
                | Self::Fetch
                | Self::LoadPlugins
        )
    }

    /// Returns whether a failover may have to wait for the action, while writes are down.
    #[must_use]
    pub fn delays_failover(self) -> bool {
        matches!(
            self,
            Self::StopIo | Self::StartApplier | Self::LiftDelay | Self::Fetch | Self::EnableWrites
        )
    }

    /// Returns the name for logs and for `observe` mode.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::StopIo => "stop IO thread",
            Self::StartApplier => "start applier",
            Self::WaitApplied => "wait for applier",
            Self::RelaxFlushing => "relax log flushing",
            Self::RestoreFlushing => "restore log flushing",
            Self::LiftDelay => "clear SOURCE_DELAY",
            Self::CheckRelayLogCopy => "check that relay log can be saved",
            Self::DiscardRelayLog => "save and discard relay log",
            Self::Fetch => "fetch transactions",
            Self::Replicate => "replicate from primary",
            Self::Compare => "check for errant transactions",
            Self::ReplicateFromTarget => "replicate from switchover target",
            Self::FollowSource => "replicate from source",
            Self::ReconcileHeartbeats => "reconcile errant heartbeats",
            Self::ReconcileNoOps => "inject empty transactions",
            Self::Acknowledge => "configure replica semi-sync",
            Self::SetRetryOptions => "set channel retry options",
            Self::EncryptChannel => "encrypt the channel",
            Self::AwaitAcknowledgements => "configure source semi-sync",
            Self::ResetSemiSync => "reset source semi-sync",
            Self::ReleaseCommits => "release deadlocked commits",
            Self::LoadPlugins => "install plugins",
            Self::CommitMarker => "commit marker",
            Self::RemoveSource => "remove replication source",
            Self::EnableWrites => "enable writes",
            Self::CheckBlockers => "check for blocking sessions",
            Self::Drain => "wait for open transactions",
            Self::DisableWrites => "disable writes",
            Self::FenceRemote => "fence old primary",
            Self::Reach => "test connection",
            Self::CheckLink => "test link",
            Self::FlushBinaryLog => "rotate binary log",
            Self::SetSuperReadOnly => "set super_read_only",
            Self::PersistReadOnly => "persist read-only",
            Self::CreateHeartbeatTable => "create heartbeat table",
            Self::DisconnectClients => "disconnect clients",
            Self::Evict => "evict member",
            Self::Readmit => "readmit member",
            Self::DisconnectReplicas => "disconnect replicas",
            Self::EndLoginDelays => "end login delays",
            Self::FindLocked => "find locked accounts",
            Self::Clone => "start clone",
            Self::ResetGtids => "reset GTIDs",
            Self::CancelClone => "cancel clone",
            Self::FinishClone => "clean up after clone",
        }
    }
}

impl MysqlAction {
    /// Returns the [`Self::FenceRemote`] for `member`.
    pub(crate) fn fence_remote(member: &Member, limit: Duration, acknowledged: bool) -> Self {
        Self::FenceRemote {
            address: member.address.clone(),
            server_uuid: member.server_uuid.clone(),
            limit,
            acknowledged,
        }
    }

    /// Returns whether the action enables replica-side semi-sync.
    #[must_use]
    pub(crate) fn enables_acks(&self) -> bool {
        matches!(
            self,
            Self::Replicate { acknowledge: true, .. }
                | Self::ReplicateFromTarget { acknowledge: true, .. }
                | Self::Acknowledge { on: true }
        )
    }

    /// Returns `host:port` of the peer that the action contacts, if any.
    #[must_use]
    pub fn peer(&self) -> Option<&str> {
        match self {
            Self::Fetch { from, .. } | Self::FollowSource { via: Some(from), .. } => Some(from),
            Self::Replicate { address, .. }
            | Self::Compare { address, .. }
            | Self::FollowSource { address, .. }
            | Self::ReplicateFromTarget { address, .. }
            | Self::ReconcileHeartbeats { address, .. }
            | Self::ReconcileNoOps { address, .. }
            | Self::FenceRemote { address, .. }
            | Self::CheckLink { address, .. }
            | Self::Reach { address, .. } => Some(address),
            _ => None,
        }
    }

    /// Returns the variant without its arguments.
    #[must_use]
    pub fn kind(&self) -> MysqlKind {
        MysqlKind::from(self)
    }
}
