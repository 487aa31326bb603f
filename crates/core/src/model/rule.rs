//! Names the rule behind each decision. The names appear in logs and JSON output.

macro_rules! rules {
    ($(#[$about:meta])* $rules:ident: $($(#[$doc:meta])* $name:ident,)*) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
        pub enum $rules {
            $($(#[$doc])* $name,)*
        }

        impl $rules {
            /// Returns the name of the variant, for logs and JSON output.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

rules! {
    /// A rule of the controller. Each role's `step` function defines which rules apply, and in what order.
    Rule:
    /// Unsupported server: exit without changes.
    UnsupportedServer,
    /// Duplicate `server_uuid`: exit without changes.
    DuplicateUuid,
    /// New replica of this cluster with only `read_only`: set `super_read_only`.
    PrepareReplica,
    /// Writable non-member in an existing cluster: exit without changes.
    WritableNonMember,
    /// Writable without a valid lease: fence.
    WritableWithoutLease,
    /// Primary whose commits did not wait for acknowledgements: record that, and make them wait again.
    SemiSyncBypassed,
    /// Primary with an unmanaged semi-sync replica: raise the ack count.
    RaiseAckCount,
    /// ZooKeeper just lost, and the primary does not answer: stop the IO thread early.
    ProbePrimaryWithoutSession,
    /// ZooKeeper unavailable: wait.
    AwaitZookeeper,
    /// Unreadable topology, master or lease: keep the current roles, or recreate our master node.
    UnreadableRecord,
    /// Own master node without a lease: remove it.
    StrayMaster,
    /// Not adopted, no response from MySQL yet: wait.
    AwaitFirstProbe,
    /// Not adopted, two writable servers: refuse.
    SeveralWritable,
    /// ZooKeeper has lost its data, and this server was the last writer: write `topology` back.
    RestoreTopology,
    /// Not adopted, writable: adopt, or report what is missing.
    Adopt,
    /// Not adopted, read-only: wait.
    AwaitAdoption,
    /// The other side of the link has taken over: record that.
    RecordLink,
    /// A standby's data is being replaced: clone the source, or wait for the member that does.
    Seed,
    /// A standby has kept its data: forget the GTIDs from before the link.
    ResetGtids,
    /// Leader of a standby: take over from the source.
    Activate,
    /// Leader of a standby: replicate from the source.
    FollowSource,
    /// Leader of a standby, with nothing to do.
    LeadStandby,
    /// Primary in failsafe or contained, ZooKeeper is back: recreate master.
    ResumeAfterFailsafe,
    /// Nodes of the previous session: take over the role.
    ResumeAfterRestart,
    /// Paused, master node lost: recreate it.
    ResumeDuringPause,
    /// Primary, mysqld has exited: release.
    PrimaryExited,
    /// Primary, mysqld unresponsive: fence, then release.
    PrimaryUnresponsive,
    /// Primary, manually fenced: fence, then release.
    PrimaryManuallyFenced,
    /// Primary, a restore is about to replace the data: disable writes, then release.
    StopWritesForRestore,
    /// Primary, restarted with older data: release.
    PrimaryLostData,
    /// GTID history reset or edited, or commits not logged: record which servers are detached.
    Detach,
    /// Switchover requested: refuse, wait for the target, or proceed.
    ValidateSwitchover,
    /// Switchover: check for blockers, run `pre_demote`, announce it and wait for open transactions.
    DrainClients,
    /// Switchover: disable writes.
    DisableWrites,
    /// Switchover: release the lease to the target.
    HandOver,
    /// Promoted: wait for the old lease to expire.
    AwaitOldLease,
    /// Manual read-only cleared: publish the primary again.
    Republish,
    /// Primary, read-only: enable writes unless set manually.
    PrimaryReadOnly,
    /// Promoted: enable writes.
    EnableWrites,
    /// Promoted and writable: publish.
    Publish,
    /// Promoted and published: write history.
    RecordHistory,
    /// Primary with a leftover vote: withdraw it.
    WithdrawWinningVote,
    /// Primary, its waiting commits keep the replicas out: release them unanswered.
    BreakDeadlock,
    /// The last writer has shut down: record what it had logged.
    RecordShutdown,
    /// Primary: readmit an evicted member.
    Readmit,
    /// Primary: apply a change of `failover.durability`.
    ChangeDurability,
    /// Primary: apply a change of `failover.sync_replicas`.
    ChangeAckCount,
    /// Primary, acknowledgements missing: degrade and disable semi-sync.
    Degrade,
    /// Primary: unmanaged replicas block commits: disconnect them.
    DisconnectUnmanaged,
    /// Primary, commits blocked, a replica resumed semi-sync: write a marker.
    WriteMarker,
    /// Primary: enforce the recorded semi-sync settings.
    EnforceSemiSync,
    /// Primary, degraded, enough replicas acknowledge: restore semi-sync.
    RestoreSemiSync,
    /// Primary: ask a failing member to leave the sync set.
    RetireMember,
    /// Primary: remove a member that disabled semi-sync from the sync set.
    RemoveRetiredMember,
    /// Primary, a restarted member caught up: count its vote again.
    RecordIncarnation,
    /// Primary: record a sync set member's replication accounts.
    RecordAccounts,
    /// Primary: evict a sync set member whose agent is down.
    Evict,
    /// Primary, a replica cannot connect: find and record locked accounts.
    RecoverEvictions,
    /// Primary: remove an expired pause.
    ExpirePause,
    /// Maintenance has expired, or mysqld is back after an orderly shutdown: end it.
    EndMaintenance,
    /// Primary: steady.
    SteadyPrimary,
    /// Clone complete, mysqld exited: start its unit, with backoff.
    StartAfterClone,
    /// Clone running or failed: monitor or retry it, and do not vote.
    MonitorClone,
    /// `restore` controls the server: do not replicate or vote.
    Restoring,
    /// No primary, a restore has stopped the writes: do not elect one yet.
    AwaitRestore,
    /// No primary, lease paused: keep the current roles.
    Paused,
    /// No primary, just reconnected: wait for a renewal.
    AwaitRenewal,
    /// No lease, but the primary writes: keep replicating until a quorum and a candidate are ready.
    AwaitPreVotes,
    /// No primary: clear `topology.primary`.
    ClearPrimary,
    /// No primary, and its last binary log sorts before the previous one: record that before voting.
    RecordLogOrder,
    /// Switchover to another server: wait.
    AwaitHandover,
    /// Switchover to this server: catch up, claim.
    AcceptHandover,
    /// Switchover timed out: reclaim the role.
    ReclaimHandover,
    /// No primary, mysqld stopped by a fence: start its unit, with backoff.
    StartWithoutPrimary,
    /// No primary, ineligible: do not vote.
    Abstain,
    /// No primary or leader, promotion not allowed: wait without voting.
    AwaitPermission,
    /// Manual promotion under a paused lease: fence the old primary.
    FencePausedPrimary,
    /// No primary, the old one may be writable: fence it remotely.
    FenceBeforeVoting,
    /// No primary: stop the IO thread.
    StopIoThread,
    /// No primary: vote.
    Vote,
    /// Another candidate leads: wait and apply the relay log.
    AwaitLeader,
    /// Leader: wait for a quorum.
    AwaitQuorum,
    /// Leader, behind another voter or unable to apply or fetch: yield.
    Yield,
    /// Leader: apply the relay log.
    ApplyRelayLog,
    /// Leader: fetch missing transactions.
    Fetch,
    /// Leader, `pre_promote` has not succeeded: wait or yield.
    AwaitHook,
    /// Leader, caught up: claim the role.
    Claim,
    /// Another server is primary: withdraw the vote.
    LeaveElection,
    /// Mysqld stopped by a fence: start its unit, with backoff.
    StartAsReplica,
    /// Replica, MySQL unavailable: wait.
    ReplicaUnavailable,
    /// Fast takeover, enough members suspect the primary: depose it.
    DeposePrimary,
    /// Fast takeover, renewal overdue: check that the primary is reachable.
    CheckOverduePrimary,
    /// Ageing lease: probe the primary, and stop the IO thread if unreachable.
    ProbePrimary,
    /// Rebuild requested: leave the sync set, then clone.
    StartClone,
    /// Replica outside the sync set: disable semi-sync.
    DisableAcks,
    /// Replica in maintenance: leave the server alone.
    InMaintenance,
    /// This replica or the primary is detached: leave replication alone.
    Detached,
    /// Replica with only errant heartbeats: copy them to the primary.
    CopyHeartbeats,
    /// Rejoin requested: replicate from the primary, or report why not.
    Rejoin,
    /// Not a member: report how to join.
    NonMember,
    /// Replica with errant transactions: stay read-only.
    Diverged,
    /// Replica with possibly errant transactions: compare with the primary.
    CompareGtids,
    /// Returning server, `rejoin.policy` is manual: wait.
    AwaitRejoin,
    /// Replication stopped or was changed: repair it, with backoff.
    RepairReplication,
    /// Replica not replicating from the primary: change the source.
    ChangeSource,
    /// Replica: enable semi-sync only while in the sync set.
    ReconcileAcks,
    /// Replica: the connection has not survived a network outage: replace it.
    Reconnect,
    /// Replication is broken: report the error.
    ReplicationBroken,
    /// Replica with an invalid `replica.source`: replicate from the primary.
    RefuseSource,
    /// Replica whose `replica.source` is unusable: replicate from the primary.
    BypassSource,
    /// Replica: steady.
    SteadyReplica,
    /// Roles are changing: wait.
    AwaitRoles,
}

rules! {
    /// A reason for `prestart` not to rewind (`docs/reference/mysqld-service.md#prestart`).
    RewindRule:
    /// `rejoin.rewind` is false, or `failover.mode` is `observe`.
    Disabled,
    /// The agent has no usable record of this server.
    NoStateFile,
    /// mysqld is running.
    StillRunning,
    /// The state file describes another server or cluster.
    OtherServer,
    /// The data directory cannot be inspected, or changed meanwhile.
    UnreadableDatadir,
    /// The binlog was closed cleanly.
    CleanShutdown,
    /// The server was not seen writable since it last started.
    NotWritable,
    /// An earlier start may have committed the transactions.
    InterruptedRecovery,
    /// mysqld was restarted since the agent last saw it.
    Restarted,
    /// Commits may have returned without an acknowledgement.
    NotLossless,
    /// Commits were not synced to disk.
    UnsyncedCommits,
    /// Unmanaged replicas may have received the transactions.
    UnmanagedReplicas,
    /// The in-flight transactions cannot be saved.
    CannotSave,
    /// The rewind was cancelled because the disk stalled.
    DiskStalled,
    /// The binlog cannot be truncated.
    CannotTruncate,
    /// This start of mysqld cannot be recorded.
    CannotRecordStart,
    /// A shutdown may have released waiting commits.
    KilledInShutdown,
    /// The data directory is a fresh clone.
    FreshClone,
    /// ZooKeeper is unavailable.
    NoZookeeper,
    /// `topology` is unusable, or does not list this server.
    NotInTopology,
    /// No other server has been promoted.
    NoSuccessor,
    /// A later promotion was not proven lossless.
    LossyPromotion,
    /// A later epoch has no writable server, and may need this one.
    NoWritableSuccessor,
    /// The new primary cannot be queried.
    SuccessorUnreachable,
    /// Another server is being promoted.
    PromotionInProgress,
    /// Another server may have received the transactions.
    UnknownReceiver,
    /// The others are waiting for this server's lease to expire.
    FailoverExpected,
    /// A later primary has failed too, and another candidate exists.
    SuccessorLost,
    /// The binlog cannot be parsed.
    UnreadableBinlog,
    /// A missing transaction is in an earlier binlog file.
    EarlierFile,
    /// The new primary has every transaction.
    NothingMissing,
    /// The missing transactions are not the last ones.
    NotASuffix,
    /// A missing transaction was applied from another server.
    AlreadyApplied,
    /// MySQL might not roll a transaction back.
    NotTransactional,
    /// This MySQL version would not roll back an XA PREPARE.
    XaPrepare,
    /// Another server has received some of the transactions.
    ReceivedElsewhere,
    /// The disk did not respond in time.
    TimedOut,
    /// The inspection itself failed.
    InternalError,
}

rules! {
    /// A rule of the guard, in the order of evaluation.
    GuardRule:
    /// `failover.mode` is `observe`: never fence.
    ObserveOnly,
    /// The lease is valid: wait.
    LeaseValid,
    /// The server is unmanaged: never fence.
    Unmanaged,
    /// Another server uses the socket: do not fence it.
    UuidChanged,
    /// The server is contained: prove that again, or fence.
    Contained,
    /// The lease is about to expire: fence.
    LeaseNotRenewed,
    /// No valid lease: query the server.
    QueryServer,
    /// The lease has expired, and the server does not respond: fence.
    UnresponsiveAfterLease,
    /// The server does not respond, but was not seen writable without a lease: warn.
    Unresponsive,
    /// Writable, but not known to be managed: warn.
    UnreadableMarker,
    /// No lease, and only administrators can write: wait briefly.
    AdminGrace,
    /// Writable without a valid lease: fence.
    FoundWritable,
    /// No lease, and the server is read-only: wait.
    ReadOnly,
    /// No lease, and the server is down: wait.
    ServerDown,
}
