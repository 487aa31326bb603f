//! The protocol's fixed timers (`docs/internals/protocol.md`). [`super::timing`] derives the others from the
//! configuration, and `retry` has the delays between attempts.

/// Fencing and containment.
pub mod fencing {
    use std::time::Duration;

    /// The pause between two proofs that a server is still contained.
    pub const PROOF_INTERVAL: Duration = Duration::from_millis(100);

    /// The longest escalation after the lease has expired. A suspended host must be fenced within a second of resuming
    /// (`docs/internals/protocol.md#guarantees`).
    pub(crate) const MAX_AFTER_EXPIRY: Duration = Duration::from_millis(900);

    /// The shortest escalation before the lease expires, so that the steps of a late fence can still succeed.
    pub(crate) const MIN_BEFORE_EXPIRY: Duration = Duration::from_millis(300);

    /// How long administrators may write to a server without a lease. A replica's agent needs a fraction of this to load
    /// plugins (`core::durability::plugins`), and a fence would turn that replica's readers away.
    pub(crate) const ADMIN_GRACE: Duration = Duration::from_secs(2);
}

/// A replica's checks of the primary, and the failsafe.
pub(crate) mod failsafe {
    use std::time::Duration;

    /// While commits are slow, the failsafe window is this many times as long. With the defaults, it then outlasts
    /// TCP's fourth retransmission, which comes after 3 s.
    pub(crate) const SLOW_COMMITS_FACTOR: u32 = 2;

    /// For how many windows after its lease has expired a slow primary keeps its role, provided that it still writes.
    pub(crate) const WINDOWS_WITHOUT_LEASE: u32 = 4;

    /// Connection timeout for a reachability check. It allows a round trip on any network fit for replication.
    pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

    /// Interval between reachability checks.
    pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

    /// Interval and timeout of the checks for a primary's return while its lease runs out. The vote waits for the last one.
    pub(crate) const RETURN_INTERVAL: Duration = Duration::from_millis(100);

    /// How long [`SILENCE_AFTER_FALSE_ALARM`] applies after a false alarm.
    pub(crate) const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(15);

    /// After a false alarm, the IO thread is stopped only after a silence of this many heartbeats.
    pub(crate) const SILENCE_AFTER_FALSE_ALARM: u32 = 5;

    /// A failed reachability check was a false alarm if a transaction arrives within this time after it.
    pub(crate) const FALSE_ALARM_WINDOW: Duration = Duration::from_secs(1);
}

/// Elections.
pub(crate) mod election {
    use std::time::Duration;

    /// How many ZooKeeper call timeouts the primary's grace period includes if `master` is gone.
    pub(crate) const CALLS_WITHOUT_MASTER: u32 = 1;

    /// How many call timeouts the grace period includes while `master` still exists.
    pub(crate) const CALLS_WITH_MASTER: u32 = 2;

    /// How many call timeouts the grace period includes under the failsafe, with or without `master`.
    pub(crate) const CALLS_UNDER_FAILSAFE: u32 = 2;

    /// The primary counts as writing for this many heartbeat intervals after its last transaction arrived.
    pub(crate) const WRITING_FOR_HEARTBEATS: u32 = 3;

    /// Timeout for a single wait on MySQL. The rule repeats it as needed.
    pub(crate) const WAIT_SLICE: Duration = Duration::from_millis(500);

    /// An applier that commits nothing for this long may be blocked by a lock.
    pub(crate) const STALL_TIME: Duration = Duration::from_secs(2);

    /// Timeout for one attempt to fence the old primary before a claim.
    pub(crate) const PAUSED_FENCE_TIMEOUT: Duration = Duration::from_secs(2);

    /// Timeout for a single fetch from another voter. The rule repeats it as needed.
    pub(crate) const FETCH_SLICE: Duration = WAIT_SLICE.saturating_mul(4);

    /// Voting delay per position in the ranking.
    pub(crate) const RANK_DELAY: Duration = Duration::from_millis(25);

    /// How long a replica keeps its delay or `UNTIL`, in case another voter has the same transactions.
    pub(crate) const KEEP_DELAY_FOR: Duration = Duration::from_secs(2);

    /// Timeout for fencing the old primary before the IO thread stops. It usually takes about 30 ms.
    pub(crate) const FENCE_TIMEOUT: Duration = Duration::from_millis(600);

    /// A member that can vote has done so within this time.
    pub(crate) const VOTE_OVERDUE: Duration = Duration::from_secs(5);

    /// How long the leader waits for votes beyond the quorum, to find the most advanced candidate.
    pub(crate) const VOTE_WAIT: Duration = Duration::from_millis(500);

    /// Replaces [`VOTE_WAIT`] after an operator's request. Members then vote anew, and non-sync replicas must first stop
    /// replicating.
    pub(crate) const REQUESTED_VOTE_WAIT: Duration = Duration::from_secs(3);

    /// A fetch is taken to be over this long after it was requested, even if no result shows that.
    pub(crate) const FETCH_OVER_AFTER: Duration = WAIT_SLICE.saturating_mul(6);
}

/// The fast takeover.
pub(crate) mod takeover {
    use std::time::Duration;

    /// Timeout of a connection check. The round trip to the primary must be shorter. A takeover waits for two.
    pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(125);

    /// Pause between checks after the first two. It leaves the MySQL executor free for the election.
    pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

    /// How long a pre-vote stands unless another check confirms it.
    pub(crate) const PRE_VOTE_TTL: Duration = Duration::from_secs(1);
}

/// From the claim until writes are enabled.
pub(crate) mod promotion {
    use std::time::Duration;

    /// Timeout for remotely fencing the old primary when nothing else delays the promotion.
    pub(crate) const FENCE_TIMEOUT: Duration = Duration::from_millis(200);

    /// The longest timeout of a remote fence while the promotion waits for the old lease anyway.
    pub(crate) const MAX_FENCE_TIMEOUT: Duration = Duration::from_secs(1);

    /// How long to try enabling writes before yielding the role.
    pub(crate) const ENABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(5);

    /// Timeout for remote fences after the promotion. Each attempt occupies the executor, but must allow a dozen cross-zone
    /// round trips to a server that just resumed. Retries matter because a suspended VM's clock may have stopped too, so
    /// its agent would allow writes for the rest of its lease.
    pub(crate) const REPEATED_FENCE_TIMEOUT: Duration = Duration::from_millis(500);
}

/// Waiting for replicas.
pub(crate) mod semi_sync {
    use std::time::Duration;

    /// How long after a promotion a replica that reports a problem may still attach. It retries every second.
    pub(crate) const ATTACH_TIMEOUT: Duration = Duration::from_millis(1500);

    /// Acknowledgements that stop within this time of a restore are flapping.
    pub(crate) const FLAP_WINDOW: Duration = Duration::from_secs(60);

    /// The successes that end flapping if `degrade.allow_times` is 0.
    pub(crate) const DEFAULT_SUCCESSES: u32 = 10;
}

/// Releasing deadlocked commits.
pub(crate) mod deadlock {
    use std::time::Duration;

    /// How long the replicas get to attach. That usually takes less than three seconds.
    pub(crate) const ATTACH_TIMEOUT: Duration = Duration::from_secs(20);

    /// Replaces [`ATTACH_TIMEOUT`] if the agent's own last login got no answer either.
    pub(crate) const ATTACH_TIMEOUT_WITHOUT_LOGINS: Duration = Duration::from_secs(1);

    /// Timeout for checking whether a replica's host is reachable.
    pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

    /// A probe of a server whose commits wait takes a few heartbeat timeouts.
    pub(crate) const MAX_READING_AGE: Duration = Duration::from_secs(10);
}

/// Switchovers.
pub mod switchover {
    use std::time::Duration;

    /// How often the target of a pending switchover probes its server and publishes the result. The failure detector and
    /// the ZooKeeper session need seconds, in which the primary would hand its role to a dead target.
    pub const TARGET_PROBE_INTERVAL: Duration = Duration::from_millis(100);

    /// The longest time that the announcement is given to reach clients. It passes only if they keep the server busy.
    pub const NOTICE: Duration = Duration::from_millis(50);

    /// Clients count as stopped once none has begun or ended a transaction for this long. A statement that was sent before
    /// the announcement arrived has then reached the server.
    pub(crate) const QUIET: Duration = Duration::from_millis(3);

    /// How long one action waits for open transactions. Other actions get the executor in between.
    pub(crate) const DRAIN_SLICE: Duration = Duration::from_millis(100);

    /// How long replicas get to attach to the target while writes continue. Nothing depends on their success. A login takes
    /// about 24 round trips, of which the handover hides 8 (`docs/internals/benchmarks.md#round-trips`).
    pub(crate) const ATTACH_TIME: Duration = Duration::from_millis(500);

    /// Replicas attach to the target early only if the request has more than this time left.
    pub(crate) const MIN_TIME_LEFT_TO_ATTACH: Duration = ATTACH_TIME.saturating_mul(4);

    /// How long one attempt to disable writes may block them.
    pub(crate) const DISABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

    /// Time limit from starting to disable writes until the target's claim. The target has already caught up.
    pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
}
