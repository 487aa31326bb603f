//! The failsafe: a primary that has lost ZooKeeper stays writable while its replicas acknowledge
//! (`docs/internals/protocol.md#failsafe`).
//!
//! Below, S is the sync set, k the ack count, T the lease TTL and P the failsafe window. If k members acknowledge a
//! heartbeat sent at t, their IO threads were running at t. An election needs |S| − k + 1 members with stopped threads,
//! so at least one voter stopped after t. The primary may therefore write until t + P − drift(P), and a winner waits
//! until P after its quorum stopped. P comes from [`window`], and all agents use the value in `lease`
//! (`failsafe_window_ms`). The model check in `crates/model` shows that each of its rules is needed.
//!
//! # Race conditions, case by case
//!
//! 1. **A heartbeat returns late.** The window starts before it was sent (`Heartbeat::sent`).
//! 2. **It returned without an acknowledgement** (`docs/internals/hazards.md#45-commits-that-do-not-wait`). It counts
//!    only if semi-sync strictly enforced the recorded ack count throughout, and the server counted a wait
//!    ([`crate::health::ack_monitor`]).
//! 3. **It was written in an earlier epoch.** A heartbeat counts only in the epoch of its lease.
//! 4. **`topology` changes while the primary cannot read it.** The winner of a new epoch has waited P. Only the holder
//!    of `master` changes S or k, in the order of `core::durability::sync_set`, so S contains every
//!    acknowledging replica even after an ambiguous write. If that write recorded `degraded`, no replica is promoted.
//! 5. **P changes, and the reply is lost.** The holder assumes a smaller P from the moment it sends it, and a larger
//!    one only once that is confirmed (`LocalLease::failsafe_window`). A P above T shrinks in two steps
//!    (`docs/internals/hazards.md#48-shrinking-window`). **A winner replaces the lease of a still writable primary and
//!    dies.** The next winner reads the new lease, so that keeps the larger P until its holder enables writes
//!    (`core::roles::election::claim`, [`crate::lease::Renew`]).
//! 6. **The primary reconnects after its lease expired.** If its session survived, it just renews. Otherwise rule
//!    `ResumeAfterFailsafe` rewrites `topology` and recreates `master` in the same epoch, in one transaction that
//!    checks the `topology` and `lease` versions. If a claim comes first, the primary sees the new epoch and fences
//!    (`WritableWithoutLease`). It publishes nothing else until its lease is valid (`leased`), or it would fight over
//!    `topology` with members that clear the primary.
//! 7. **Replicas reconnect before the primary**, and see no `master` and an expired lease. Stopping their IO threads
//!    would block a healthy primary. They wait (`AwaitRenewal` in `core::roles::election::vacancy`), for up to T while
//!    they keep receiving transactions. Writes continue meanwhile.
//! 8. **Only the primary loses ZooKeeper.** It cannot tell this from an outage, and would notice the election only by
//!    missing acknowledgements. Its fence would block on those commits, which the successor would then lack.
//!    So a replica first fences it remotely, with a timeout, while still acknowledging (`FenceBeforeVoting`). Commits
//!    in flight then finish normally. If that fence fails, P prevents a second writer. Without a quorum or a
//!    candidate, replicas that receive its transactions do not fence it, and keep acknowledging (`AwaitPreVotes`).
//! 9. **The primary's agent re-enables writes after a remote fence.** That needs a valid lease (`PrimaryReadOnly`,
//!    `EnableWrites`), not just acknowledgements. A remote fence therefore replaces the wait for P only if it started
//!    after the lease expired. It leaves `offline_mode` on, which lets the agent tell it from an operator's read-only.
//! 10. **A dead host must not cost T + P.** A replica stops its IO thread early if the lease is unchanged for T − P, it
//!     receives nothing, and the primary answers no connections (`ProbePrimary`). Its vote says how long it has been
//!     stopped, so P ends together with T. If the ZooKeeper leader died with that host, waiting for a session would add
//!     delay (measured: 4.9 s instead of 3.1 s). Stopping is always safe, so until the lease expires replicas also stop
//!     without a session (`ProbePrimaryWithoutSession`). After a false alarm, the next renewal restarts replication
//!     (`ChangeSource`). **Without a session no renewal is seen**, which would leave a healthy primary without
//!     acknowledgements. So until it sees a renewal again, the replica needs two failed checks and a longer silence,
//!     and resumes as soon as the host answers.
//! 11. **The agent, a restart or an operator starts a stopped IO thread.** [`IoStop`] counts from a stop that completed
//!     after every possible start, within one mysqld process. Any reading that shows the thread running resets it.
//! 12. **The agent restarts during the outage.** The new process has no `topology`, so heartbeats prove nothing. Its
//!     server is fenced at the deadline in the lease file. When ZooKeeper returns, its own vote is enough to resume the
//!     role in the next epoch (`docs/internals/hazards.md#13-last-writer-lockout`).
//! 13. **mysqld restarts during the outage.** It stays read-only until there is a lease.
//! 14. **A pause, a switchover, a released lease or the last writer's vote.** No other server can be relying on the
//!     failsafe, so the winner does not wait for P.
//! 15. **`promote --allow-data-loss` without a quorum.** P counts from when the others have seen the claim, and proves
//!     nothing. The old primary is fenced remotely, or the command reports that it cannot rule out a second writer.
//! 16. **The agent dies, or it or its fencing task hangs.** The fencing task and the guard's lease file hold the later
//!     of the lease and failsafe deadlines. Both come from the control loop, so a hung loop extends neither.

use std::time::Duration;

use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{Action, MysqlKind};
use crate::model::facts::IoThread;
use crate::model::gtid::GtidSet;
use crate::model::records::Lease;
use crate::model::time::{Moment, milliseconds};
use crate::model::timers::failsafe::{FALSE_ALARM_WINDOW, SLOW_COMMITS_FACTOR};
use crate::model::timing::failsafe_window;
use crate::quorum::{self, Lock};

/// What is known about the local IO thread, beyond its latest reading.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Receiver {
    /// When the received set last grew.
    pub(crate) growth: Growth,
    /// Since when this agent has kept the thread stopped.
    pub(crate) io_stop: IoStop,
    /// Reachability checks of a primary that has stopped renewing its lease.
    pub(crate) reachability: Option<ReachabilityChecks>,
    /// When a primary that those checks had found unreachable last answered again.
    pub(crate) primary_returned: Option<Moment>,
    /// When such a check last failed although transactions kept arriving, as on a slow link.
    pub(crate) false_alarm: Option<Moment>,
    /// The epoch whose primary those checks were last for.
    pub(crate) checked_epoch: Option<u64>,
}

/// Tracks when the received set last grew, on the local clock. Growth shows that the primary is alive.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Growth {
    /// The received set in the latest reading, and when that reading started.
    latest: Option<(GtidSet, Moment)>,
    grew: Option<Moment>,
}

impl Growth {
    /// Processes a reading that started at `at`.
    pub(crate) fn observe(&mut self, received: impl FnOnce() -> GtidSet, at: Moment) {
        if self.latest.as_ref().is_some_and(|(_, latest)| *latest >= at) {
            return;
        }

        let received = received();
        if self.latest.as_ref().is_some_and(|(before, _)| *before != received) {
            self.grew = Some(at);
        }
        self.latest = Some((received, at));
    }

    /// Returns when the set last grew, or `None` if it has not since the agent started.
    pub(crate) fn grew(&self) -> Option<Moment> {
        self.grew
    }
}

/// Tracks how long the IO thread has been stopped. The time counts from the first
/// `MysqlAction::StopIo` that completed after the last action that may have started the thread.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IoStop {
    /// The stop time and the mysqld incarnation.
    pub(crate) since: Option<(Moment, String)>,
    /// The last time that the thread ran or may have been started. Earlier stops do not count.
    pub(crate) last_running: Option<Moment>,
}

impl IoStop {
    fn may_have_run_since(&self, moment: Moment) -> bool {
        self.last_running.is_some_and(|last_running| last_running >= moment)
    }
}

/// Reachability checks of a primary that has stopped renewing its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReachabilityChecks {
    /// The unchanged version of `lease`.
    pub(crate) lease: i32,
    /// When the last check was requested.
    pub(crate) asked: Moment,
    /// The number of consecutive failed checks before that one.
    pub(crate) missed: u32,
    /// Whether the primary was unreachable, so that the IO thread stays stopped for this lease version.
    pub(crate) unreachable: bool,
    /// Whether that was decided without a ZooKeeper session. If so, it can also be undone without one.
    pub(crate) without_session: bool,
}

/// Returns the failsafe window to record in our lease, or zero if the failsafe does not apply.
///
/// While commits are slow, the usual window would fence a primary whose replicas are only late.
pub(crate) fn window(ctx: &Context<'_>) -> Duration {
    if ctx.view.server.service.commits.is_bad() {
        longest_window(ctx)
    } else {
        usual_window(ctx)
    }
}

/// Returns the window in `lease` if it is at least the TTL. With the default timing, that means that commits are slow.
pub(crate) fn long_window(lease: &Lease) -> Option<Duration> {
    (lease.failsafe_window_ms >= lease.ttl_ms).then(|| Duration::from_millis(lease.failsafe_window_ms))
}

fn longest_window(ctx: &Context<'_>) -> Duration {
    usual_window(ctx) * SLOW_COMMITS_FACTOR
}

fn usual_window(ctx: &Context<'_>) -> Duration {
    let config = &ctx.view.config;
    let topology = ctx.view.snapshot.last_topology();
    let has_sync_set = topology.is_some_and(|topology| topology.durability.has_sync_set());
    if !config.failsafe || !has_sync_set {
        return Duration::ZERO;
    }
    let Some((_, session_timeout)) = ctx.connected() else {
        return Duration::ZERO;
    };

    failsafe_window(
        session_timeout,
        config.heartbeat_interval,
        config.heartbeat_timeout,
        config.fencing_budget,
    )
    .unwrap_or_default()
}

/// Returns `failsafe_window_ms` for a claim. It covers the window of the old primary too, which may still be writable.
pub(crate) fn window_for_claim(ctx: &Context<'_>) -> u64 {
    let own_window_ms = milliseconds(window(ctx));
    match ctx.lease_node() {
        Some(old_lease) if !old_lease.record.released => own_window_ms.max(old_lease.record.failsafe_window_ms),
        None if ctx.lease_was_deleted() => milliseconds(longest_window(ctx)),
        _ => own_window_ms,
    }
}

/// Returns when the lease holder's failsafe window ends, according to the votes. The caller must also wait for the
/// lease to expire.
pub(crate) fn window_end(ctx: &Context<'_>, counted: &[Lock<'_>]) -> Moment {
    const ALREADY_OVER: Moment = Moment(0);

    let window = match ctx.lease_node() {
        Some(lease) if !lease.record.released => Duration::from_millis(lease.record.failsafe_window_ms),
        None if ctx.lease_was_deleted() => longest_window(ctx),
        _ => Duration::ZERO,
    };
    if window.is_zero() {
        return ALREADY_OVER;
    }

    // The last writer's vote proves that it is read-only, and no other server can be using the failsafe.
    if let Some(last_writer) = ctx.last_writer()
        && counted.iter().any(|(_, vote)| vote.record.name == last_writer)
    {
        return ALREADY_OVER;
    }

    let Some(durability) = &ctx.counted_by() else {
        return ctx.now + window;
    };

    // In a forced promotion, members that did not vote keep acknowledging until they see the claim and change their
    // source (found by simulation).
    let has_quorum = quorum::check(counted, durability, None).is_ok();
    if !has_quorum {
        let time_to_change_source = ctx.view.config.op_timeout * 2;
        return ctx.now + window + time_to_change_source;
    }

    // The window starts when the last voter of the sync set stopped its IO thread.
    let stop_times = counted
        .iter()
        .filter(|(_, vote)| durability.sync.contains(&vote.record.name))
        .map(|(_, vote)| vote.first_seen - Duration::from_millis(vote.record.io_thread_stopped_ms));
    stop_times.max().unwrap_or(ctx.now) + window
}

/// Returns how long the local IO thread is known to have been stopped.
pub(crate) fn io_stopped_for(ctx: &Context<'_>, receiver: &Receiver) -> Duration {
    match &receiver.io_stop.since {
        Some((stopped_at, _)) => ctx.now.since(*stopped_at),
        None => Duration::ZERO,
    }
}

/// Before a decision, records whether the primary has entered the failsafe.
pub(crate) fn observe(ctx: &Context<'_>, entered_at: &mut Option<Moment>) {
    if ctx.lease().is_some() {
        return;
    }

    if ctx.may_write() && ctx.writable() {
        entered_at.get_or_insert(ctx.now);
    } else {
        // The server is fenced or has lost the role, which is reported separately.
        *entered_at = None;
    }
}

/// Before a decision, records whether the IO thread has received anything, and whether it is stopped.
pub(crate) fn observe_receiver(ctx: &Context<'_>, receiver: &mut Receiver) {
    if let Some((facts, at)) = &ctx.view.server.facts {
        receiver.growth.observe(|| facts.received(), *at);
    }
    record_io_stopped(ctx, &mut receiver.io_stop);

    // The transactions of a successor do not show that a failed check was wrong.
    let is_same_primary = receiver.checked_epoch == ctx.topology().map(|topology| topology.record.epoch);
    if is_same_primary
        && let Some(failure) = ctx.attempts(MysqlKind::Reach).failure()
        && let Some(received_at) = receiver.growth.grew()
        && received_at > failure.at
        && received_at.since(failure.at) < FALSE_ALARM_WINDOW
    {
        receiver.false_alarm = Some(failure.at);
    }
}

/// Forgets a stop of the IO thread that may no longer hold, and records a new one that does.
fn record_io_stopped(ctx: &Context<'_>, io_stop: &mut IoStop) {
    let Some((facts, read_at)) = &ctx.view.server.facts else {
        return;
    };

    let is_running = facts.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No);
    if is_running {
        io_stop.last_running = io_stop.last_running.max(Some(*read_at));
    }

    // A restarted server or thread needs a new stop.
    if let Some((stopped_at, incarnation)) = &io_stop.since {
        let is_same_process = !ctx.reading_is_stale() && *incarnation == facts.incarnation;
        if !is_same_process || io_stop.may_have_run_since(*stopped_at) {
            io_stop.since = None;
            io_stop.last_running = io_stop.last_running.max(Some(ctx.now));
        }
    }

    if io_stop.since.is_none()
        && let Some(stopped_at) = ctx.attempts(MysqlKind::StopIo).succeeded_at()
        && !ctx.reading_is_stale()
        && !io_stop.may_have_run_since(stopped_at)
    {
        io_stop.since = Some((stopped_at, facts.incarnation.clone()));
    }
}

/// After a decision, resets the stop time if any action may start the IO thread.
pub(crate) fn record_decision(ctx: &Context<'_>, receiver: &mut Receiver, outcome: &Outcome) {
    if outcome.actions.iter().any(may_start_io_thread) {
        receiver.io_stop = IoStop {
            since: None,
            last_running: Some(ctx.now),
        };
    }
}

fn may_start_io_thread(action: &Action) -> bool {
    let Action::Mysql(action) = action else { return false };
    matches!(
        action.kind(),
        MysqlKind::Replicate
            | MysqlKind::ReplicateFromTarget
            | MysqlKind::FollowSource
            | MysqlKind::Fetch
            | MysqlKind::Acknowledge
            | MysqlKind::SetRetryOptions
            | MysqlKind::EncryptChannel
            | MysqlKind::EnableWrites
    )
}
