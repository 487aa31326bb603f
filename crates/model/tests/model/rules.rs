//! Search bounds, and the safety rules that can be disabled one at a time.

/// A safety rule. [`Scope::without`] disables one, to show that the search finds a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The guard or the fencing task makes the server read-only by lease expiry, even if the agent has failed
    /// (`docs/internals/protocol.md#fencing`).
    SelfFence,
    /// The lease counts from when the renewal was sent, not from the reply (`docs/internals/protocol.md#lease`).
    LeaseFromSending,
    /// The holder relies on the TTL minus drift. The others wait for the full TTL (`docs/internals/protocol.md#lease`).
    Drift,
    /// A winner waits until the previous lease cannot be in use (`docs/internals/protocol.md#lease`).
    WaitOldLease,
    /// An election needs votes from |S| − k + 1 members of the sync set.
    Quorum,
    /// Votes and the winner's catch-up use received transactions, not only executed ones.
    Received,
    /// A claim checks the version of `topology`.
    OneClaim,
    /// A renewal names the version that the holder's last write produced (`docs/internals/hazards.md#1-stale-renewal`).
    RenewOwnVersion,
    /// Only a holder that has enabled writes may release the lease (`docs/internals/hazards.md#2-early-release`).
    ReleaseOnlyIfEnabled,
    /// The lease of an unresponsive primary is released only after the fence has completed.
    ReleaseProven,
    /// A vote counts only under the `topology` version that it names (`docs/internals/hazards.md#3-stale-votes`).
    VoteVersion,
    /// A member restarts its IO thread only once its lock is known to be gone
    /// (`docs/internals/hazards.md#3-stale-votes`).
    ResumeWithoutLock,
    /// A vote is created only if the lease has not been renewed since it was read
    /// (`docs/internals/hazards.md#3-stale-votes`).
    VoteChecksLease,
    /// A vote requires a stopped IO thread (`docs/internals/hazards.md#4-ack-after-vote`).
    StopIoBeforeVote,
    /// With `skip_replica_start`, a restarted mysqld does not resume replication
    /// (`docs/internals/hazards.md#4-ack-after-vote`).
    StopSurvivesRestart,
    /// With `relay_log_recovery=OFF`, a killed replica keeps what it has received
    /// (`docs/internals/hazards.md#7-relay-log-loss`).
    RelaySurvives,
    /// A vote does not count if its incarnation may have lost acknowledged transactions
    /// (`docs/internals/hazards.md#7-relay-log-loss`).
    KnownIncarnation,
    /// A new incarnation is recorded only after a later heartbeat is acknowledged and the member has caught up
    /// (`docs/internals/hazards.md#7-relay-log-loss`).
    CaughtUp,
    /// `lease.writes_enabled` identifies the last writer, without which an election needs a quorum
    /// (`docs/internals/hazards.md#13-last-writer-lockout`).
    LeaseNamesLastWriter,
    /// The statement that enables writes includes the lease deadline
    /// (`docs/internals/hazards.md#14-late-write-enable`).
    EnableCarriesDeadline,
    /// Undoing a switchover claims `master` before it enables writes
    /// (`docs/internals/hazards.md#19-abandoned-switchover`).
    UndoTakesMaster,
    /// An agent removes a `master` that it owns without a lease (`docs/internals/hazards.md#20-ambiguous-write`).
    DropStray,
    /// A member is recorded in the sync set before it acknowledges.
    RecordBeforeEnabling,
    /// A member is removed from the sync set only when it is known to have stopped acknowledging.
    CertainBeforeRemoving,
    /// A removal records a floor, read after the other members acknowledged a marker
    /// (`docs/internals/hazards.md#5-quorum-change`).
    FloorOnRemoval,
    /// A member publishes its intent to acknowledge, then reads `topology` again
    /// (`docs/internals/hazards.md#18-stale-membership`).
    IntentBeforeEnabling,
    /// A new primary's sync set keeps every member that may already acknowledge its commits.
    NewSetKeepsMembers,
    /// A replica that attaches to a switchover's target early stays in the sync set
    /// (`docs/internals/hazards.md#31-early-attach`).
    EarlyReplicaStaysInSet,
    /// Only a primary that has enabled writes tells replicas to attach early
    /// (`docs/internals/hazards.md#31-early-attach`).
    AttachAfterPromotion,
    /// The winner waits for the failsafe window after its quorum stopped replicating.
    WaitFailsafeWindow,
    /// A remote fence replaces the failsafe wait only if it began after the old lease expired.
    FenceAfterLease,
    /// The failsafe window counts from when the heartbeat was sent.
    WindowFromSending,
    /// Failsafe: reclaiming `master` checks the version of `topology`.
    RecreateMasterVersion,
    /// The ack count is raised for an unmanaged replica.
    RaiseAckCount,
    /// The ack count is lowered only when members have received every waiting commit.
    DrainBeforeLowering,
    /// The failsafe does not count an unmanaged replica's acknowledgement.
    DiscountUnmanaged,
    /// An assumption, not a rule: no client commit completes between an unknown replica's arrival and its detection.
    NoCommitBeforeDetection,
}

/// The bounds and options of a search.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    /// The lease TTL in ticks, as counted by the other members.
    pub(crate) lease: u8,
    /// The failsafe window in ticks.
    pub(crate) failsafe_window: u8,
    /// The ack count (`sync_replicas`).
    pub(crate) k: u8,
    /// How many writes clients send.
    pub(crate) writes: u8,
    /// No claim goes beyond this epoch.
    pub(crate) epochs: u8,
    /// How many faults a run may have, of the kinds below.
    pub(crate) faults: u8,
    pub(crate) kinds: Faults,
    /// How slow ZooKeeper is.
    pub(crate) delay: Delay,
    /// Whether to merge states that differ only in server names.
    pub(crate) symmetry: bool,
    /// Whether applying the relay log is a separate step.
    pub(crate) relay: bool,
    /// Whether switchovers happen.
    pub(crate) switchovers: bool,
    /// Whether replicas attach to each other, as they do to the target of a switchover.
    pub(crate) early_attach: bool,
    /// Whether members leave and join the sync set while the primary is writable.
    pub(crate) sync_changes: bool,
    /// db1 has an unmanaged semi-sync replica that connects and disconnects at any time.
    pub(crate) unmanaged: bool,
    /// `failover.failsafe`.
    pub(crate) failsafe: bool,
    /// Whether members stop their IO threads early, at T − P.
    pub(crate) stop_io_early: bool,
    /// Whether to also check that the cluster can recover from every state.
    pub(crate) heals: bool,
    /// The only guarantee to check. `None` checks all.
    pub(crate) only: Option<&'static str>,
    /// The disabled rule.
    pub(crate) without: Option<Rule>,
}

/// The delay of a ZooKeeper transaction. Omitting a delay loses no behaviour if the transaction checks versions: one
/// that succeeds could equally have been sent later, and a late reply only shortens a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delay {
    /// Applied and answered immediately.
    None,
    /// Applied immediately, answered at any later time.
    Answer,
    /// One kind of transaction is applied and answered after arbitrary delays. All others are immediate.
    Only(Slow),
}

/// Which transactions are slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slow {
    Renewals,
    Votes,
    Claims,
    MasterRecreations,
    Removals,
}

/// Which faults happen.
#[derive(Debug, Clone, Default)]
pub(crate) struct Faults {
    /// mysqld is killed.
    pub(crate) crash: bool,
    /// The host loses power and its unapplied relay log.
    pub(crate) power: bool,
    /// A host is suspended and later resumes.
    pub(crate) pause: bool,
    /// ZooKeeper expires a session, even that of a healthy agent.
    pub(crate) expiry: bool,
    /// A request times out, and may still be applied later.
    pub(crate) lost_answer: bool,
}

impl Scope {
    /// The base scope, with one mysqld crash or session expiry.
    pub(crate) fn small() -> Self {
        Scope {
            lease: 2,
            failsafe_window: 2,
            k: 1,
            writes: 1,
            epochs: 2,
            faults: 1,
            kinds: Faults {
                crash: true,
                expiry: true,
                ..Faults::default()
            },
            delay: Delay::None,
            symmetry: true,
            relay: false,
            switchovers: false,
            early_attach: false,
            sync_changes: false,
            unmanaged: false,
            failsafe: false,
            stop_io_early: false,
            heals: false,
            only: None,
            without: None,
        }
    }

    /// Returns whether a rule is enabled.
    pub(crate) fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Disables a rule.
    pub(crate) fn without(mut self, rule: Rule) -> Self {
        self.without = Some(rule);
        // A counterexample is easier to read if servers keep their names.
        self.symmetry = false;
        self
    }
}
