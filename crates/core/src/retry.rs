//! Retry delays and backoff. Each purpose has one [`Retry`] policy, and all of them are listed here.
//!
//! A busy executor drops requests, so a rule repeats its MySQL action in every step until [`Attempts`] shows a result.
//! If [`backoff`] lists the action, the controller withholds it after a failure, which the upkeep reports
//! ([`super::plan`]), and after a success that no reading shows yet. Otherwise the rule asks whether its policy is due.

use std::time::Duration;

use crate::model::action::{ActionId, MysqlKind};
use crate::model::results::{Failure, Returned};
use crate::model::time::Moment;

// Repairs. The first attempt also waits for the delay, counted from when the fault was noticed.

/// Repairing replication. A transient error is over within seconds.
pub(crate) const REPAIR: Retry = repair(secs(2));
/// Restarting an applier that has stopped without an error. An operator or a backup may have stopped it.
pub(crate) const REPAIR_CLEAN_STOP: Retry = repair(secs(30));
/// Starting mysqld's unit. systemd gets the first delay to restart it.
pub(crate) const START_MYSQLD: Retry = repair(secs(5));
/// Loading plugins, which is first tried at once. Usually a privilege or the library is missing.
pub(crate) const LOAD_PLUGINS: Retry = repair(secs(10));

// Replication.

/// Changing the source. Commits may be waiting for this replica.
pub(crate) const CHANGE_SOURCE: Retry = every(secs(1));
/// Reconnecting after a rejected login or a purged binlog. The configuration may have a newer password.
pub(crate) const RECONNECT: Retry = every(secs(5));
/// Changing the replication account after a failure. The old account still works.
pub(crate) const CHANGE_ACCOUNT: Retry = every(secs(60));
/// Setting a channel's retry options again. Each attempt restarts the IO thread.
pub(crate) const RETRY_OPTIONS: Retry = every(secs(60));
/// Turning TLS on for a channel after that has failed. Commits may wait for each attempt.
pub(crate) const ENCRYPT_CHANNEL: Retry = every(secs(3600));
/// Returning to `replica.source`. Some faults, such as purged logs, show only on the next attempt.
pub(crate) const CASCADE: Retry = every(secs(30));
/// Comparing a diverged server again. An operator may have reconciled it.
pub(crate) const COMPARE: Retry = every(secs(10));
/// Committing no-ops on the primary or the source. Replication needs time to bring them back.
pub(crate) const RECONCILE_NO_OPS: Retry = every(secs(1));
/// Cloning. The delay also gives mysqld time to exit after a completed clone.
pub(crate) const CLONE: Retry = every(secs(5));
/// Cloning after the last regular attempt, if the data is already gone.
pub(crate) const CLONE_AFTER_GIVING_UP: Retry = every(AFTER_GIVING_UP);

// The leader of a standby.

/// Changing to another server of the source. The standby falls behind meanwhile.
pub(crate) const FOLLOW: Retry = every(secs(1));
/// Starting the same channel again, or giving up on its server. It gets this long to connect.
pub(crate) const FOLLOW_AGAIN: Retry = every(secs(5));
/// Comparing a diverged leader again, or moving a working channel to a replica after a failure. Neither is urgent.
pub(crate) const FOLLOW_SLOWLY: Retry = every(secs(10));
/// Saving and discarding the relay log. An operator may have freed disk space.
pub(crate) const DISCARD_RELAY_LOG: Retry = every(secs(5));

// Role changes.

/// Fencing the old primary remotely. Each attempt occupies the executor.
pub(crate) const REMOTE_FENCE: Retry = every(secs(1));
/// Restarting a failing applier during an election or a forced promotion. The error may be transient.
pub(crate) const START_APPLIER: Retry = every(secs(5));
/// Running `pre_promote` after a veto, or yielding the lead of an election again. The cause may have been fixed.
pub(crate) const ELECTION_TURN: Retry = every(secs(10));
/// A switchover whose last attempt blocked writes. Applications need time to recover.
pub(crate) const SWITCHOVER: Retry = every(secs(4));
/// A switchover that found a blocking session before writes were affected.
pub(crate) const SWITCHOVER_BLOCKED: Retry = every(Duration::from_millis(500));

// Semi-sync.

/// Repeating a marker that had no effect. Each one may block a session.
pub(crate) const MARKER: Retry = Retry {
    delay: secs(3),
    doublings: 6,
    finally: secs(300),
};
/// Resetting semi-sync, if commits still do not wait after the last reset. Each one disconnects the replicas.
pub(crate) const RESET_SEMI_SYNC: Retry = repair(Duration::from_millis(500));
/// Releasing deadlocked commits. Each time disconnects the clients.
pub(crate) const RELEASE_COMMITS: Retry = every(secs(10));
/// Evicting a member that is still connected. It uses an account that is not recorded.
pub(crate) const EVICT_AGAIN: Retry = every(secs(60));
/// Ending the delayed logins of an evicted member. Its readmission waits for that.
pub(crate) const END_LOGIN_DELAYS: Retry = every(secs(2));

/// Returns the policy by which the controller withholds an action. `None` if a failure is an answer that its rule acts
/// on, such as an unreachable host or a blocking session.
fn backoff(kind: MysqlKind) -> Option<Retry> {
    use MysqlKind as Kind;
    Some(match kind {
        // Writes are down meanwhile. This only keeps an immediate failure from repeating 300 times a second.
        Kind::EnableWrites | Kind::StopIo => every(Duration::from_millis(100)),
        // Durability, a claim or a rejoin waits for these.
        Kind::AwaitAcknowledgements | Kind::RestoreFlushing | Kind::ReconcileHeartbeats => every(secs(1)),
        Kind::Acknowledge | Kind::SetSuperReadOnly | Kind::ResetGtids => every(secs(5)),
        Kind::Clone => CLONE,
        Kind::PersistReadOnly | Kind::CreateHeartbeatTable | Kind::RemoveSource => every(secs(10)),
        // Usually a missing privilege. Commits may be waiting for a readmission.
        Kind::Readmit => every(secs(15)),
        Kind::Evict | Kind::FindLocked => every(secs(60)),
        _ => return None,
    })
}

/// Returns the policy by which the controller withholds a failed action, if it does.
fn after_failure(failure: &Failure) -> Option<Retry> {
    match failure.kind {
        // Nothing was attempted, because a backup is running.
        MysqlKind::Evict | MysqlKind::Readmit | MysqlKind::FindLocked if !failure.touched => Some(every(secs(2))),
        kind => backoff(kind),
    }
}

/// The number of regular attempts at a repair.
pub(crate) const TRIES: u32 = 5;
/// The delay after those, in case the cause is fixed elsewhere. Messages state it as "every 10 minutes".
const AFTER_GIVING_UP: Duration = secs(600);
/// How long a fault must be absent before a recurrence counts as a new fault.
const RESET_AFTER: Duration = secs(60);
/// How long a failure is still reported once its retry is due. It covers the retry itself.
const REPORT_FOR: Duration = secs(30);

/// A retry policy: how long after one attempt the next is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retry {
    /// The delay, before any doubling.
    pub(crate) delay: Duration,
    /// How many attempts double the delay.
    doublings: u32,
    /// The delay after further attempts.
    finally: Duration,
}

/// Returns a policy with a fixed delay.
pub(crate) const fn every(delay: Duration) -> Retry {
    Retry {
        delay,
        doublings: 0,
        finally: delay,
    }
}

/// Returns a policy whose delay doubles with each of [`TRIES`] attempts.
const fn repair(delay: Duration) -> Retry {
    Retry {
        delay,
        doublings: TRIES,
        finally: AFTER_GIVING_UP,
    }
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl Retry {
    /// Returns the delay that applies after `tries` attempts, as a fixed policy.
    pub(crate) fn after(self, tries: u32) -> Self {
        if tries > self.doublings {
            return every(self.finally);
        }
        every(self.delay * 2_u32.pow(tries))
    }

    /// Returns when the attempt after one at `last` is due.
    pub(crate) fn due_at(self, last: Moment) -> Moment {
        last + self.delay
    }

    /// Returns whether the attempt after one at `last` is due.
    pub(crate) fn is_due(self, last: Moment, now: Moment) -> bool {
        now >= self.due_at(last)
    }
}

/// Returns whether the backoff for a cleared fault, last seen at `seen`, can be reset. If no repair was attempted, it
/// is reset at once, so that something that an operator stops right afterwards gets the full first delay.
pub(crate) fn is_forgotten(tries: u32, seen: Moment, now: Moment) -> bool {
    tries == 0 || now.since(seen) > RESET_AFTER
}

/// The attempts at one kind of action, of which the last counts. [`super::context::Context::attempts`] returns this.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempts<'a> {
    pub(super) kind: MysqlKind,
    pub(super) last: Option<&'a Returned>,
    /// When the latest reading of the server started.
    pub(super) read_at: Option<Moment>,
    pub(super) now: Moment,
}

impl<'a> Attempts<'a> {
    /// Ignores an attempt that was already running when the rule first asked, at `requested`. That time must not move
    /// until there is a result.
    #[must_use]
    pub(crate) fn since(self, requested: Moment) -> Self {
        Self {
            last: self.last.filter(|last| last.id >= ActionId(requested)),
            ..self
        }
    }

    /// Returns the time of success, or the failure. `None` until an attempt has returned.
    pub(crate) fn result(self) -> Option<Result<Moment, &'a Failure>> {
        self.last.map(|last| last.result.as_ref().copied())
    }

    /// Returns when the last attempt succeeded, if it did.
    pub(crate) fn succeeded_at(self) -> Option<Moment> {
        self.result()?.ok()
    }

    /// Returns the failure of the last attempt, if it failed.
    pub(crate) fn failure(self) -> Option<&'a Failure> {
        self.result().and_then(Result::err)
    }

    /// Returns when the last attempt returned, successfully or not.
    pub(crate) fn returned_at(self) -> Option<Moment> {
        self.last.map(Returned::at)
    }

    /// Returns whether an attempt has returned, successfully or not.
    pub(crate) fn has_returned(self) -> bool {
        self.last.is_some()
    }

    /// Returns whether the attempt requested at `requested` has returned, or `timeout` has passed without one.
    pub(crate) fn has_ended(self, requested: Moment, timeout: Duration) -> bool {
        self.since(requested).has_returned() || self.now >= requested + timeout
    }

    /// Returns whether an attempt returned less than `interval` ago.
    pub(crate) fn returned_within(self, interval: Duration) -> bool {
        self.returned_at().is_some_and(|at| self.now.since(at) < interval)
    }

    /// Returns whether `retry` allows another attempt, whatever the result of the last.
    pub(crate) fn is_due(self, retry: Retry) -> bool {
        self.returned_at().is_none_or(|at| retry.is_due(at, self.now))
    }

    /// Returns whether the controller withholds the action: it has just failed, or has just succeeded and the server
    /// could not be read since. With the old reading, its rule would ask for it again in every step.
    pub(crate) fn is_withheld(self) -> bool {
        let Some(last) = self.last else { return false };

        let was_read_since = self.read_at.is_some_and(|at| ActionId(at) >= last.id);
        let retry = match &last.result {
            Err(failure) => after_failure(failure),
            Ok(_) if was_read_since => None,
            Ok(_) => backoff(self.kind),
        };
        retry.is_some_and(|retry| !self.is_due(retry))
    }

    /// Returns the last failure while the action is withheld for it or is being retried. Returns `None` if the
    /// controller does not retry this kind of action, or the failure is too old to report.
    pub(crate) fn retried_failure(self) -> Option<&'a Failure> {
        let failure = self.failure()?;
        let retry = after_failure(failure)?;
        let is_recent = self.returned_within(retry.delay + REPORT_FOR);
        is_recent.then_some(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_and_then_stays_fixed() {
        let delays = |retry: Retry| [0, 1, 5, 6, 7, u32::MAX].map(|tries| retry.after(tries).delay.as_secs());
        assert_eq!(delays(REPAIR), [2, 4, 64, 600, 600, 600]);
        assert_eq!(delays(MARKER), [3, 6, 96, 192, 300, 300]);
        assert_eq!(delays(CLONE), [5; 6]);
    }
}
