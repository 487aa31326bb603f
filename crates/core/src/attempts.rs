//! How a rule issues a MySQL action, awaits its result and backs off after a failure.
//!
//! A busy executor drops requests, so a rule repeats its request in every step until [`Attempts`] shows a result. It
//! need not pace itself: the controller withholds an action that is not [due](Attempts::is_due), and the primary's
//! upkeep reports its failure ([`super::plan`]).

use std::time::Duration;

use crate::model::action::{ActionId, MysqlKind};
use crate::model::results::{Failure, Returned};
use crate::model::time::Moment;

/// How long a failure is still reported once its retry is due. It covers the retry itself.
const RETRY_TIME: Duration = Duration::from_secs(30);

/// The attempts at one kind of action, of which the last counts. [`super::context::Context::attempts`] returns this.
#[derive(Debug, Clone, Copy)]
pub struct Attempts<'a> {
    pub(super) last: Option<&'a Returned>,
    pub(super) now: Moment,
}

impl<'a> Attempts<'a> {
    /// Ignores an attempt that was already running when the rule first asked, at `requested`. That time must not move
    /// until there is a result.
    #[must_use]
    pub fn since(self, requested: Moment) -> Self {
        Self { last: self.last.filter(|last| last.id >= ActionId(requested)), ..self }
    }

    /// Returns the time of success, or the failure. `None` until an attempt has returned.
    pub fn result(self) -> Option<Result<Moment, &'a Failure>> {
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

    /// Returns whether an attempt returned less than `interval` ago. For actions that are repeated after a success too.
    pub fn returned_within(self, interval: Duration) -> bool {
        self.returned_at().is_some_and(|at| self.now.since(at) < interval)
    }

    /// Returns whether the last attempt failed less than `delay` ago.
    pub(crate) fn failed_within(self, delay: Duration) -> bool {
        self.failure().is_some() && self.returned_within(delay)
    }

    /// Returns false while the action backs off after a failure.
    pub(crate) fn is_due(self) -> bool {
        !self.failure().and_then(retry_delay).is_some_and(|delay| self.failed_within(delay))
    }

    /// Returns the failure from which the action is backing off, until a retry has returned.
    pub(crate) fn retried_failure(self) -> Option<&'a Failure> {
        self.failure()
            .filter(|failure| retry_delay(failure).is_some_and(|delay| self.failed_within(delay + RETRY_TIME)))
    }
}

/// Returns how long an action backs off after `failure`. `None` if a failure is an answer that its rule acts on, such as
/// an unreachable host or a blocking session.
fn retry_delay(failure: &Failure) -> Option<Duration> {
    use MysqlKind as Kind;
    let seconds = match failure.kind {
        // Writes are down meanwhile. This only keeps an immediate failure from repeating 300 times a second.
        Kind::EnableWrites => return Some(Duration::from_millis(100)),
        // Durability, a claim or a rejoin waits for these.
        Kind::AwaitAcknowledgements | Kind::RestoreFlushing | Kind::ReconcileHeartbeats => 1,
        // Nothing was attempted, because a backup is running.
        Kind::Evict | Kind::Readmit | Kind::FindLocked if !failure.touched => 2,
        Kind::Acknowledge | Kind::SetSuperReadOnly | Kind::Clone => 5,
        Kind::PersistReadOnly | Kind::CreateHeartbeatTable | Kind::RemoveSource => 10,
        // Usually a missing privilege. Commits may be waiting for a readmission.
        Kind::Readmit => 15,
        Kind::Evict | Kind::FindLocked => 60,
        _ => return None,
    };
    Some(Duration::from_secs(seconds))
}
