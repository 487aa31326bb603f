//! What is searched (bounds, faults), and the rules that can be taken out one at a time.

/// A safety rule. [`Scope::without`] takes one out, to show that the search notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The guard or the fencing task makes the server read-only by lease expiry, even if the agent has failed
    /// (`docs/protocol.md#fencing`).
    SelfFence,
    /// The lease counts from when the renewal was sent, not from the reply (`docs/protocol.md#lease`).
    LeaseFromSending,
    /// The holder relies on the TTL minus drift. The others wait for the full TTL (`docs/protocol.md#lease`).
    Drift,
    /// A winner waits until the previous lease cannot be in use (`docs/protocol.md#lease`).
    WaitOldLease,
    /// Race 3: the received sets of |S| − k + 1 members of S.
    Quorum,
    /// Race 4: what was received counts, in the vote and for the winner.
    Received,
    /// Race 5: a claim checks the version of `topology`.
    OneClaim,
    /// A renewal names the version that the holder's last write produced (`docs/hazards.md#1-stale-renewal`).
    RenewOwnVersion,
    /// Only a holder that has enabled writes may release the lease (`docs/hazards.md#2-early-release`).
    ReleaseOpenedOnly,
    /// Row P3: and only when the fence has returned, not merely begun.
    ReleaseProven,
    /// A vote counts only under the `topology` version that it names (`docs/hazards.md#3-stale-votes`).
    VoteVersion,
    /// A member restarts its IO thread only once its lock is known to be gone (`docs/hazards.md#3-stale-votes`).
    UnfreezeWithoutLock,
    /// A vote is created only if the lease has not been renewed since it was read (`docs/hazards.md#3-stale-votes`).
    VoteChecksLease,
    /// A vote requires a stopped IO thread (`docs/hazards.md#4-ack-after-vote`).
    FreezeIo,
    /// With `skip_replica_start`, a restarted mysqld does not resume replication (`docs/hazards.md#4-ack-after-vote`).
    FreezeSurvivesRestart,
    /// With `relay_log_recovery=OFF`, a killed replica keeps what it has received (`docs/hazards.md#7-relay-log-loss`).
    RelaySurvives,
    /// A vote does not count if its incarnation may have lost acknowledged transactions
    /// (`docs/hazards.md#7-relay-log-loss`).
    KnownLife,
    /// A new incarnation is recorded only after a later heartbeat is acknowledged and the member has caught up
    /// (`docs/hazards.md#7-relay-log-loss`).
    CaughtUp,
    /// `lease.opened` identifies the last writer, without which an election needs a quorum
    /// (`docs/hazards.md#13-last-writer-lockout`).
    OpenedIsLastWriter,
    /// The statement that enables writes includes the lease deadline (`docs/hazards.md#14-late-write-enable`).
    OpenCarriesEnd,
    /// Undoing a switchover claims `master` before it enables writes (`docs/hazards.md#19-abandoned-switchover`).
    UndoTakesMaster,
    /// An agent removes a `master` that it owns without a lease (`docs/hazards.md#20-ambiguous-write`).
    DropStray,
    /// Changes of S: recorded before a member acknowledges.
    RecordBeforeEnabling,
    /// Changes of S: a member leaves the record only when it certainly acknowledges no more.
    CertainBeforeRemoving,
    /// A removal records a floor, read after the other members acknowledged a marker
    /// (`docs/hazards.md#5-quorum-change`).
    FloorOnRemoval,
    /// A member publishes its intent to acknowledge, then reads `topology` again
    /// (`docs/hazards.md#18-stale-membership`).
    IntentBeforeEnabling,
    /// Changes of S: what a new primary records keeps every member that may acknowledge to it already.
    NewSetKeepsMembers,
    /// Failsafe: the winner waits P after its quorum was frozen.
    WaitProof,
    /// Failsafe: a fence over the network stands for that wait only if it was begun after the old lease was over.
    FenceAfterLease,
    /// Failsafe: a heartbeat counts from its sending.
    ProofFromSending,
    /// Failsafe: `master` is taken back by a transaction on the version of `topology`.
    TakeBackVersion,
    /// The ack count is raised for an unmanaged replica.
    RaiseAckCount,
    /// The ack count is lowered only when members have received every waiting commit.
    DrainBeforeLowering,
    /// The failsafe does not count an unmanaged replica's acknowledgement.
    DiscountUnmanaged,
    /// An assumption, not a rule: no client commit completes between an unknown replica's arrival and its detection.
    NoCommitBeforeDetection,
}

/// What is searched.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    /// T in ticks, for the waiters.
    pub(crate) lease: u8,
    /// P in ticks.
    pub(crate) proof: u8,
    /// k: `sync_replicas`.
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
    /// Worlds that differ in the servers' names alone are one.
    pub(crate) symmetry: bool,
    /// What was received is applied in a step of its own.
    pub(crate) relay: bool,
    /// Orderly releases of the role (`promote`).
    pub(crate) switches: bool,
    /// Members leave and join S while the primary works.
    pub(crate) sync_changes: bool,
    /// db1 has an unmanaged semi-sync replica that connects and disconnects at any time.
    pub(crate) unmanaged: bool,
    /// `failover.failsafe`.
    pub(crate) failsafe: bool,
    /// Members freeze already at T − P.
    pub(crate) early_freeze: bool,
    /// Whether to also check that the cluster can recover from every state.
    pub(crate) heals: bool,
    /// The one promise that is examined; all where none is named.
    pub(crate) only: Option<&'static str>,
    /// The rule that is missing.
    pub(crate) without: Option<Rule>,
}

/// How long a transaction is on its way. A shorter way loses no behaviour as long as its versions are checked: one that lands
/// on what it was made from might as well have been sent later, and an answer that comes late only shortens a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delay {
    /// Sent, landed and answered at once.
    None,
    /// Landed at once, answered any time later.
    Answer,
    /// For one kind: landed any time later, answered any time after that. All others at once.
    Only(Slow),
}

/// Which transactions are slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slow {
    Renewals,
    Votes,
    Claims,
    TakeBacks,
    Removals,
}

/// Which faults happen.
#[derive(Debug, Clone, Default)]
pub(crate) struct Faults {
    /// mysqld is killed.
    pub(crate) crash: bool,
    /// The host loses its power, and with it what was received and not applied.
    pub(crate) power: bool,
    /// A host stands still and goes on later.
    pub(crate) pause: bool,
    /// ZooKeeper expires a session, also of an agent that is well.
    pub(crate) expiry: bool,
    /// An answer is lost, and the transaction may land later.
    pub(crate) lost_answer: bool,
}

impl Scope {
    /// The smallest world: a crash of mysqld, an expiry, nothing else.
    pub(crate) fn small() -> Self {
        Scope {
            lease: 2,
            proof: 2,
            k: 1,
            writes: 1,
            epochs: 2,
            faults: 1,
            kinds: Faults { crash: true, expiry: true, ..Faults::default() },
            delay: Delay::None,
            symmetry: true,
            relay: false,
            switches: false,
            sync_changes: false,
            unmanaged: false,
            failsafe: false,
            early_freeze: false,
            heals: false,
            only: None,
            without: None,
        }
    }

    /// Whether a rule is kept.
    pub(crate) fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The same without a rule.
    pub(crate) fn without(mut self, rule: Rule) -> Self {
        self.without = Some(rule);
        // A way is easier to read where every server keeps its name.
        self.symmetry = false;
        self
    }
}
