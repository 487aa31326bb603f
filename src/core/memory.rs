//! Controller state that is kept between steps, mainly for multi-step operations.
//!
//! Losing it is safe, because safety decisions use fresh data from ZooKeeper and the server. It only speeds operations
//! up and times them. A few fields, such as [`Memory::opened_incarnation`], are persisted in `state_dir`.

use std::collections::BTreeMap;

use super::bounds::Bounds;
use super::degrade::Counters;
use super::fitness::Progress;
use super::gtid::GtidSet;
use super::lease::PauseTerm;
use super::reason::Reason;
use super::records::{Phases, Topology};
use super::rows::repair::Fault;
use super::time::Moment;
use super::unmanaged::Tracker;

/// The controller state of one agent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Memory {
    /// The election in progress.
    pub race: Option<Race>,
    /// A promotion that has claimed `master` but not finished.
    pub promotion: Option<Promotion>,
    /// When and why a promotion last failed to enable writes.
    pub cannot_open: Option<(Moment, String)>,
    /// The switchover that this primary is performing.
    pub switch: Option<Switch>,
    /// The incarnation that this agent made or found writable. None for a replica. If the primary is read-only without
    /// our fence, the same incarnation means that an operator set it, and a different one means a restart
    /// (`docs/hazards.md#13-last-writer-lockout`).
    pub opened_incarnation: Option<String>,
    /// Semi-sync replicas outside the sync set. Persisted in `state_dir`.
    pub unmanaged: Tracker,
    /// When this agent last asked to adopt its server as the primary.
    pub adopting: Option<Moment>,
    /// Whether this process has held a lease that allowed writes.
    pub had_lease: bool,
    /// The last attempt to change the replication source.
    pub follow: Option<FollowAttempt>,
    /// When a switchover demoted this server, if its clients must still be disconnected.
    pub clients_to_end: Option<Moment>,
    /// An old primary that lost its agent and is not proven read-only yet.
    pub unfenced: Option<String>,
    /// Counts of successful and missing acknowledgements.
    pub degrade: Counters,
    /// The state of the marker commit for each acknowledging sync set member.
    pub marked: BTreeMap<String, Marker>,
    /// When each unreliable sync set member was first seen as such.
    pub missed: BTreeMap<String, Moment>,
    /// Since when enough sync set members in other zones have been acknowledging.
    pub elsewhere: Option<Moment>,
    /// The member that confirmed that it stopped acknowledging, and when we learned of it.
    pub confirmed: Option<(String, Moment)>,
    /// Sync set members with a new incarnation, until their votes count again.
    pub anew: BTreeMap<String, Anew>,
    /// Members without a server report, and since when.
    pub quiet: BTreeMap<String, Moment>,
    /// Sync set members without an agent, and since when.
    pub absent: BTreeMap<String, Moment>,
    /// The eviction in progress.
    pub shutting_out: Option<ShuttingOut>,
    /// The epoch and start time of the search for evictions that `topology` does not record.
    pub finding_locked: Option<(u64, Moment)>,
    /// A change of the ack count that is not recorded in `topology` yet.
    pub setting: Option<Setting>,
    /// The pending installation of missing semi-sync plugins.
    pub loading: Option<Loading>,
    /// The `topology` version that this process last replaced to record `degraded`. None of our earlier writes can
    /// succeed after that.
    pub degraded_over: Option<i32>,
    /// The `topology` version targeted by the last write that clears `degraded`. That write may take effect late.
    pub restored_over: Option<i32>,
    /// When this replica's received set last grew.
    pub growth: Growth,
    /// Since when this agent has kept the IO thread stopped.
    pub frozen: Frozen,
    /// Reachability checks of a primary that has stopped renewing its lease.
    pub early: Option<Early>,
    /// When this primary entered the failsafe. Cleared once its lease is valid again.
    pub on_acknowledgements: Option<Moment>,
    /// When the lease became valid again after the failsafe.
    pub resumed: Option<Moment>,
    /// The newest epoch seen to be writable. `failover.cooldown` counts from it.
    pub opened_epoch: Option<OpenedEpoch>,
    /// The last epoch in which the local server was read while it was the primary.
    pub led_in: Option<u64>,
    /// The pause to record in our lease.
    pub pause: Option<PauseTerm>,
    /// In `observe` mode, the topology that adoption would create.
    pub assumed: Option<Topology>,
    /// The last requested clone attempt.
    pub copying: Option<Attempt>,
    /// When the last clone attempt was found to have failed.
    pub broken: Option<Moment>,
    /// When `rejoin` started to change this server's source to the primary.
    pub rejoining: Option<Moment>,
    /// The replication repair in progress.
    pub repair: Option<Repair>,
    /// A pending start of `mysql.service_unit`.
    pub restart: Option<Restart>,
    /// The progress of the replication threads.
    pub progress: Progress,
    /// The check of possibly errant transactions against the primary.
    pub compared: Option<Compared>,
    /// When this replica last tried to commit its no-ops on the primary.
    pub reconciled_at: Option<Moment>,
    /// The last known errant transactions.
    pub diverged: Option<Diverged>,
}

/// A replication repair in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// The problem to repair.
    pub fault: Fault,
    /// The retry backoff.
    pub bounds: Bounds,
}

/// A mysqld that we stopped and that has not been restarted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restart {
    /// When this agent noticed it.
    pub since: Moment,
    /// The backoff for starting the unit.
    pub bounds: Bounds,
}

/// A check of transactions that the primary was not known to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compared {
    /// The GTIDs to check.
    pub extra: GtidSet,
    /// When the comparison was first requested.
    pub asked: Moment,
    /// When it completed.
    pub ended: Option<Moment>,
}

/// Errant transactions on the local server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diverged {
    /// The errant GTIDs.
    pub extra: GtidSet,
    /// When they were detected.
    pub since: Moment,
    /// Whether the incident for this set has been written.
    pub told: bool,
}

/// A clone attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The id of the `rejoin` request.
    pub operation: String,
    /// The attempt number, starting at 1.
    pub number: u32,
    /// When the attempt was first requested.
    pub asked: Moment,
}

/// An epoch in which a primary enabled writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedEpoch {
    /// The epoch.
    pub epoch: u64,
    /// The primary's name.
    pub primary: String,
    /// When this agent first saw it, on its own clock.
    pub at: Moment,
    /// Whether the epoch began with an automatic failover to a different server.
    pub failover: bool,
}

/// An eviction in progress. Steps completed in an earlier epoch do not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShuttingOut {
    /// The member.
    pub member: String,
    /// The epoch.
    pub epoch: u64,
    /// When locking the accounts was first requested, after the eviction was recorded.
    pub asked: Moment,
}

/// A commit that makes a sync set member acknowledge what it received before it enabled semi-sync
/// (`docs/hazards.md#16-stuck-commits`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// When the marker was first requested, or when it was sent.
    pub at: Moment,
    /// Whether it was sent, or is unnecessary because no commit was waiting.
    pub sent: bool,
    /// The number of ineffective markers since commits began to wait.
    pub before: u32,
}

/// A sync set member whose incarnation differs from the recorded one (`docs/hazards.md#7-relay-log-loss`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anew {
    /// The new incarnation.
    pub life: String,
    /// When this agent first saw it.
    pub since: Moment,
    /// The GTIDs executed before the first acknowledged heartbeat that was sent after `since`.
    pub watermark: Option<GtidSet>,
}

/// A change of the ack count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// The new ack count. 0 disables semi-sync.
    pub count: u32,
    /// When the change was first requested.
    pub asked: Moment,
    /// The start time of the reading that confirmed the change.
    pub since: Option<Moment>,
}

/// A pending installation of the semi-sync plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loading {
    /// When the current attempt was requested. `None` between attempts.
    pub asked: Option<Moment>,
    /// The retry backoff.
    pub bounds: Bounds,
}

/// Tracks how long the IO thread has been stopped. The time counts from the first
/// [`super::action::MysqlAction::StopIo`] that completed after the last action that may have started the thread.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Frozen {
    /// The stop time and the mysqld incarnation.
    pub since: Option<(Moment, String)>,
    /// The last time that the thread ran or may have been started. Earlier stops do not count.
    pub thawed: Option<Moment>,
}

/// Reachability checks of a primary that has stopped renewing its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Early {
    /// The unchanged version of `lease`.
    pub lease: i32,
    /// When the last check was requested.
    pub asked: Moment,
    /// The number of consecutive failed checks before that one.
    pub missed: u32,
    /// Whether the primary was unreachable, so that the IO thread stays stopped for this lease version.
    pub silent: bool,
    /// Whether that was decided without a ZooKeeper session. If so, it can also be undone without one.
    pub blind: bool,
}

/// This agent's state in an election.
#[derive(Debug, Clone, PartialEq)]
pub struct Race {
    /// When this agent noticed that there is no primary.
    pub noticed: Moment,
    /// Why the election started.
    pub cause: Reason,
    /// The previous primary.
    pub from: Option<String>,
    /// When this agent became the leader with a quorum.
    pub led: Option<Moment>,
    /// The local received set at that time.
    pub received: GtidSet,
    /// When the local server had applied everything.
    pub caught_up: Option<Moment>,
    /// The GTIDs known to be acknowledged by the last primary. Any that the winner lacks are lost.
    pub expected: GtidSet,
    /// The latest attempt to claim `master`.
    pub claim: Option<Claim>,
    /// When a fetch from another voter was last requested.
    pub fetching: Option<Moment>,
    /// When we started to prove, before the claim, that the holder of a paused lease is read-only.
    pub proving: Option<Moment>,
    /// Whether that proof succeeded.
    pub proven: bool,
    /// The lock that we withdrew in order to requeue, and when. The requeue is incomplete while that lock exists,
    /// because a busy executor drops writes.
    pub requeued: Option<(i64, Moment)>,
    /// How many other members could have led at that time.
    pub rivals: usize,
    /// The voters with more transactions that we yielded to, each with the sequence of the lock we withdrew.
    /// `None` for a voter that was ahead but not eligible.
    pub yielded_to: BTreeMap<String, Option<i64>>,
    /// When we requested the remote fence that precedes stopping the IO thread.
    pub closing: Option<Moment>,
}

/// An attempt to claim `master`. The transaction checks the version of `lease`, so if it succeeds, the wait computed
/// from that version is correct. A later attempt computes its own wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// When the claim was requested.
    pub at: Moment,
    /// Until when the old primary may be writable under its lease or the failsafe. In the past for a released lease.
    pub wait_until: Moment,
    /// When the replaced lease expires. After that, its holder cannot enable writes again.
    pub lease_over: Moment,
    /// Whether the holder released the lease, which proves that its server is read-only or dead.
    pub released: bool,
}

/// A promotion under way or just finished.
#[derive(Debug, Clone, PartialEq)]
pub struct Promotion {
    /// Its epoch.
    pub epoch: u64,
    /// The reason for the promotion.
    pub cause: Reason,
    /// The previous primary.
    pub from: Option<String>,
    /// The local received set when this agent became the leader.
    pub received: GtidSet,
    /// The GTIDs known to be acknowledged by the last primary.
    pub expected: GtidSet,
    /// The server stays read-only until then.
    pub wait_until: Moment,
    /// When the replaced lease expires. Any further wait is for the failsafe window.
    pub lease_over: Moment,
    /// Whether the old primary released its lease, which proves that it is read-only or dead.
    pub released: bool,
    /// When the newest heartbeat on this server was written, converted to the local monotonic clock.
    pub heartbeat: Option<Moment>,
    /// The end of the last finished phase.
    pub last: Moment,
    /// Durations so far.
    pub phases: Phases,
    /// When the remote fence of the old primary was first requested.
    pub remote_fence: Option<Moment>,
    /// The last completed stage.
    pub reached: Reached,
}

/// The stages of a promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reached {
    /// This agent holds `master`.
    Claimed,
    /// The old lease cannot be in use any more.
    Waited,
    /// The server is writable.
    Opened,
}

/// The old primary's state during a switchover.
#[derive(Debug, Clone, PartialEq)]
pub struct Switch {
    /// The request's operation id.
    pub operation: String,
    /// The target's name.
    pub to: String,
    /// When the request was first seen.
    pub started: Moment,
    /// The switchover is rolled back after this time.
    pub deadline: Moment,
    /// When preparation for the current attempt to disable writes started.
    pub preparing: Option<Moment>,
    /// When the server was asked to become read-only.
    pub closing: Option<Moment>,
    /// The last attempt to disable writes, if it failed.
    pub failed: Option<FailedClose>,
}

/// A failed attempt to disable writes for a switchover.
#[derive(Debug, Clone, PartialEq)]
pub struct FailedClose {
    /// The error message.
    pub why: String,
    /// The number of attempts that have blocked writes so far.
    pub tries: u32,
    /// The earliest time of the next attempt. Writes continue until then.
    pub again: Moment,
}

/// An attempt to change the replication source.
#[derive(Debug, Clone, PartialEq)]
pub struct FollowAttempt {
    /// The new source.
    pub source: String,
    /// The local server's incarnation.
    pub incarnation: String,
    /// When the attempt was requested.
    pub at: Moment,
    /// Whether replication has been seen running since. A busy executor may have dropped the request.
    pub ran: bool,
}

impl FollowAttempt {
    /// Returns whether replication from `source` was seen running in this incarnation.
    #[must_use]
    pub fn ran_from(&self, source: &str, life: &str) -> bool {
        self.ran && self.source == source && self.incarnation == life
    }
}

/// Tracks when the received set last grew, on the local clock. Growth shows that the primary is alive.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Growth {
    seen: Option<(GtidSet, Moment)>,
    grew: Option<Moment>,
}

impl Growth {
    /// Processes a reading that started at `at`.
    pub fn note(&mut self, received: impl FnOnce() -> GtidSet, at: Moment) {
        if self.seen.as_ref().is_some_and(|(_, seen)| *seen >= at) {
            return;
        }
        let received = received();
        if self.seen.as_ref().is_some_and(|(before, _)| *before != received) {
            self.grew = Some(at);
        }
        self.seen = Some((received, at));
    }

    /// Returns when the set last grew, or `None` if it has not since the agent started.
    #[must_use]
    pub fn grew(&self) -> Option<Moment> {
        self.grew
    }
}
