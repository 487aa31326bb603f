//! Names the rule behind each decision. The ids appear in logs and JSON output, and are never reused.

macro_rules! rules {
    ($(#[$about:meta])* $rules:ident: $($(#[$doc:meta])* $name:ident = $id:literal,)*) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $rules {
            $($(#[$doc])* $name,)*
        }

        impl $rules {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the stable id, such as `R7`.
            #[must_use]
            pub fn id(self) -> &'static str {
                match self {
                    $(Self::$name => $id,)*
                }
            }
        }
    };
}

rules! {
    /// A rule of the controller. Each role's `step` function defines which rules apply, and in what order. The ids W0
    /// and D0 are retired.
    Rule:
    /// Unsupported server: exit without changes.
    UnsupportedServer = "S1",
    /// Duplicate `server_uuid`: exit without changes.
    DuplicateUuid = "S2",
    /// Writable non-member in an existing cluster: exit without changes.
    WritableNonMember = "S3",
    /// Writable without a valid lease: fence.
    WritableWithoutLease = "S4",
    /// Primary with an unmanaged semi-sync replica: raise the ack count.
    RaiseAckCount = "U1",
    /// ZooKeeper just lost, and the primary does not answer: stop the IO thread early.
    ProbePrimaryWithoutSession = "F11",
    /// ZooKeeper unavailable: wait.
    AwaitZookeeper = "S5",
    /// Unreadable topology, master or lease: keep the current roles, or recreate our master node.
    UnreadableRecord = "S6",
    /// Own master node without a lease: remove it.
    StrayMaster = "S7",
    /// Not adopted, no response from MySQL yet: wait.
    AwaitFirstProbe = "A1",
    /// Not adopted, two writable servers: refuse.
    SeveralWritable = "A2",
    /// Not adopted, writable: adopt, or report what is missing.
    Adopt = "A3",
    /// Not adopted, read-only: wait.
    AwaitAdoption = "A4",
    /// Primary in failsafe, ZooKeeper is back: recreate master.
    ResumeAfterFailsafe = "P12",
    /// Nodes of the previous session: take over the role.
    ResumeAfterRestart = "P1",
    /// Paused, master node lost: recreate it.
    ResumeDuringPause = "O1",
    /// Primary, mysqld has exited: release.
    PrimaryExited = "P2",
    /// Primary, mysqld unresponsive: fence, then release.
    PrimaryUnresponsive = "P3",
    /// Primary, manually fenced: fence, then release.
    PrimaryManuallyFenced = "O3",
    /// Primary, restarted with older data: release.
    PrimaryLostData = "H1",
    /// GTID history reset or edited, or commits not logged: record which servers are detached.
    Detach = "H2",
    /// Switchover requested: refuse, wait for the target, or proceed.
    ValidateSwitchover = "W1",
    /// Switchover: check for blockers, run `pre_demote`, announce it and wait for open transactions.
    DrainClients = "W4",
    /// Switchover: disable writes.
    DisableWrites = "W2",
    /// Switchover: release the lease to the target.
    HandOver = "W3",
    /// Promoted: wait for the old lease to expire.
    AwaitOldLease = "P4",
    /// Manual read-only cleared: publish the primary again.
    Republish = "P5",
    /// Primary, read-only: enable writes unless set manually.
    PrimaryReadOnly = "P6",
    /// Promoted: enable writes.
    EnableWrites = "P7",
    /// Promoted and writable: publish.
    Publish = "P8",
    /// Promoted and published: write history.
    RecordHistory = "P9",
    /// Primary with a leftover vote: withdraw it.
    WithdrawWinningVote = "P10",
    /// Primary: readmit an evicted member.
    Readmit = "D11",
    /// Primary: apply a change of `failover.durability`.
    ChangeDurability = "D7",
    /// Primary: apply a change of `failover.sync_replicas`.
    ChangeAckCount = "D8",
    /// Primary, acknowledgements missing: degrade and disable semi-sync.
    Degrade = "D5",
    /// Primary: unmanaged replicas block commits: disconnect them.
    DisconnectUnmanaged = "U2",
    /// Primary, commits blocked, a replica resumed semi-sync: write a marker.
    WriteMarker = "D6",
    /// Primary: enforce the recorded semi-sync settings.
    EnforceSemiSync = "D1",
    /// Primary, degraded, enough replicas acknowledge: restore semi-sync.
    RestoreSemiSync = "D2",
    /// Primary: ask a failing member to leave the sync set.
    RetireMember = "D3",
    /// Primary: remove a member that disabled semi-sync from the sync set.
    RemoveRetiredMember = "D4",
    /// Primary, a restarted member caught up: count its vote again.
    RecordIncarnation = "D12",
    /// Primary: record a sync set member's replication accounts.
    RecordAccounts = "D9",
    /// Primary: evict a sync set member whose agent is down.
    Evict = "D10",
    /// Primary, a replica cannot connect: find and record locked accounts.
    RecoverEvictions = "D13",
    /// Primary: remove an expired pause.
    ExpirePause = "O4",
    /// Maintenance has expired, or mysqld is back after an orderly shutdown: end it.
    EndMaintenance = "O9",
    /// Primary: steady.
    SteadyPrimary = "P11",
    /// Clone complete, mysqld exited: start its unit, with backoff.
    StartAfterClone = "C5",
    /// Clone running or failed: monitor or retry it, and do not vote.
    MonitorClone = "C1",
    /// No primary, lease paused: keep the current roles.
    Paused = "O2",
    /// No primary, just reconnected: wait for a renewal.
    AwaitRenewal = "R1",
    /// No primary: clear `topology.primary`.
    ClearPrimary = "R2",
    /// Switchover to another server: wait.
    AwaitHandover = "R3",
    /// Switchover to this server: catch up, claim.
    AcceptHandover = "R4",
    /// Switchover timed out: reclaim the role.
    ReclaimHandover = "R5",
    /// No primary, mysqld stopped by a fence: start its unit, with backoff.
    StartWithoutPrimary = "R16",
    /// No primary, ineligible: do not vote.
    Abstain = "R6",
    /// No primary or leader, promotion not allowed: wait without voting.
    AwaitPermission = "O6",
    /// Manual promotion under a paused lease: fence the old primary.
    FencePausedPrimary = "O8",
    /// No primary, the old one may be writable: fence it remotely.
    FenceBeforeVoting = "R15",
    /// No primary: stop the IO thread.
    StopIoThread = "R7",
    /// No primary: vote.
    Vote = "R8",
    /// Another candidate leads: wait and apply the relay log.
    AwaitLeader = "R9",
    /// Leader: wait for a quorum.
    AwaitQuorum = "R10",
    /// Leader, behind another voter or unable to apply or fetch: yield.
    Yield = "R11",
    /// Leader: apply the relay log.
    ApplyRelayLog = "R12",
    /// Leader: fetch missing transactions.
    Fetch = "R13",
    /// Leader, `pre_promote` has not succeeded: wait or yield.
    AwaitHook = "R17",
    /// Leader, caught up: claim the role.
    Claim = "R14",
    /// Another server is primary: withdraw the vote.
    LeaveElection = "F1",
    /// Mysqld stopped by a fence: start its unit, with backoff.
    StartAsReplica = "F13",
    /// Replica, MySQL unavailable: wait.
    ReplicaUnavailable = "F2",
    /// Fast takeover, enough members suspect the primary: depose it.
    DeposePrimary = "F18",
    /// Fast takeover, renewal overdue: check that the primary is reachable.
    CheckOverduePrimary = "F17",
    /// Ageing lease: probe the primary, and stop the IO thread if unreachable.
    ProbePrimary = "F10",
    /// Rebuild requested: leave the sync set, then clone.
    StartClone = "C2",
    /// Replica outside the sync set: disable semi-sync.
    DisableAcks = "F14",
    /// Replica in maintenance: leave the server alone.
    InMaintenance = "F21",
    /// This replica or the primary is detached: leave replication alone.
    Detached = "H3",
    /// Replica with only errant heartbeats: copy them to the primary.
    CopyHeartbeats = "F16",
    /// Rejoin requested: replicate from the primary, or report why not.
    Rejoin = "C3",
    /// Not a member: report how to join.
    NonMember = "F3",
    /// Replica with errant transactions: stay read-only.
    Diverged = "F4",
    /// Replica with possibly errant transactions: compare with the primary.
    CompareGtids = "F15",
    /// Returning server, `rejoin.policy` is manual: wait.
    AwaitRejoin = "C4",
    /// Replication stopped or was changed: repair it, with backoff.
    RepairReplication = "F12",
    /// Replica not replicating from the primary: change the source.
    ChangeSource = "F5",
    /// Replica: enable semi-sync only while in the sync set.
    ReconcileAcks = "F9",
    /// Replication is broken: report the error.
    ReplicationBroken = "F6",
    /// Replica with an invalid `replica.source`: replicate from the primary.
    RefuseSource = "F19",
    /// Replica whose `replica.source` is unusable: replicate from the primary.
    BypassSource = "F20",
    /// Replica: steady.
    SteadyReplica = "F7",
    /// Roles are changing: wait.
    AwaitRoles = "F8",
}

rules! {
    /// A reason for `prestart` not to rewind (`docs/rewind.md`).
    RewindRule:
    /// `rejoin.rewind` is false, or `failover.mode` is `observe`.
    Disabled = "L1",
    /// The agent has no usable record of this server.
    NoStateFile = "L2",
    /// mysqld is running.
    StillRunning = "L3",
    /// The state file describes another server or cluster.
    OtherServer = "L4",
    /// The data directory cannot be inspected, or changed meanwhile.
    UnreadableDatadir = "L5",
    /// The binlog was closed cleanly.
    CleanShutdown = "L6",
    /// The server was not seen writable since it last started.
    NotWritable = "L7",
    /// An earlier start may have committed the transactions.
    InterruptedRecovery = "L8",
    /// mysqld was restarted since the agent last saw it.
    Restarted = "L9",
    /// Commits may have returned without an acknowledgement.
    NotLossless = "L10",
    /// Commits were not synced to disk.
    UnsyncedCommits = "L11",
    /// Unmanaged replicas may have received the transactions.
    UnmanagedReplicas = "L12",
    /// The in-flight transactions cannot be saved.
    CannotSave = "L13",
    /// The rewind was cancelled because the disk stalled.
    DiskStalled = "L14",
    /// The binlog cannot be truncated.
    CannotTruncate = "L15",
    /// This start of mysqld cannot be recorded.
    CannotRecordStart = "L16",
    /// A shutdown may have released waiting commits.
    KilledInShutdown = "L17",
    /// The data directory is a fresh clone.
    FreshClone = "L18",
    /// ZooKeeper is unavailable.
    NoZookeeper = "C1",
    /// `topology` is unusable, or does not list this server.
    NotInTopology = "C2",
    /// No other server has been promoted.
    NoSuccessor = "C3",
    /// A later promotion was not proven lossless.
    LossyPromotion = "C4",
    /// A later epoch has no writable server, and may need this one.
    NoWritableSuccessor = "C5",
    /// The new primary cannot be queried.
    SuccessorUnreachable = "C7",
    /// Another server is being promoted.
    PromotionInProgress = "C8",
    /// Another server may have received the transactions.
    UnknownReceiver = "C9",
    /// The others are waiting for this server's lease to expire.
    FailoverExpected = "C10",
    /// A later primary has failed too, and another candidate exists.
    SuccessorLost = "C11",
    /// The binlog cannot be parsed.
    UnreadableBinlog = "T1",
    /// A missing transaction is in an earlier binlog file.
    EarlierFile = "T2",
    /// The new primary has every transaction.
    NothingMissing = "T3",
    /// The missing transactions are not the last ones.
    NotASuffix = "T4",
    /// A missing transaction was applied from another server.
    AlreadyApplied = "T5",
    /// MySQL might not roll a transaction back.
    NotTransactional = "T6",
    /// This MySQL version would not roll back an XA PREPARE.
    XaPrepare = "T7",
    /// Another server has received some of the transactions.
    ReceivedElsewhere = "T8",
    /// The disk did not respond in time.
    TimedOut = "X1",
    /// The inspection itself failed.
    InternalError = "X2",
}
