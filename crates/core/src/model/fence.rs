//! Whether the agent or the guard has fenced the local server. The numbered cases are in
//! [`crate::fencing::tracking`].

use super::reason::Reason;
use super::time::Moment;

/// The progress of fences on the local server. A fence begins, completes, and is lifted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FenceStatus {
    /// When the last fence began, unless it was lifted. That explains a read-only server, but proves nothing.
    begun_at: Option<Moment>,
    begun_for: Option<Reason>,
    completed: Option<Reason>,
    completed_at: Option<Moment>,
    lifted_at: Option<Moment>,
    contained: Option<Reason>,
    contained_at: Option<Moment>,
}

impl FenceStatus {
    /// Restores a fence that the previous agent process completed.
    pub fn restore(reason: Reason) -> Self {
        Self {
            completed: Some(reason),
            ..Self::default()
        }
    }

    /// Returns the reason of the fence that made the server read-only, once its statement has returned.
    pub fn completed(&self) -> Option<Reason> {
        self.completed
    }

    /// Returns whether a fence has completed, and was not lifted.
    pub fn is_complete(&self) -> bool {
        self.completed.is_some()
    }

    /// Returns the reason of the fence that currently proves the server to be contained. That fence is not complete.
    pub fn contained(&self) -> Option<Reason> {
        self.contained
    }

    /// Records whether the server is contained. Only the fencing task, which keeps proving it, may call this.
    pub fn set_contained(&mut self, reason: Option<Reason>, now: Moment) {
        self.contained = reason;
        if reason.is_some() {
            self.contained_at = Some(now);
        }
    }

    /// Returns when a fence last completed or contained the server, even if it was lifted.
    pub(crate) fn took_effect_at(&self) -> Option<Moment> {
        self.completed_at.max(self.contained_at)
    }

    /// Returns when a fence last completed, even if it was lifted. Earlier probes lack the commits that it waited for.
    pub fn completed_at(&self) -> Option<Moment> {
        self.completed_at
    }

    /// Returns when the server was last made writable, made a replica, or seen to be writable.
    pub(crate) fn lifted_at(&self) -> Option<Moment> {
        self.lifted_at
    }

    /// Returns whether a fence has begun or completed, and was not lifted. Otherwise a read-only primary is attributed
    /// to an operator (`docs/internals/hazards.md#13-last-writer-lockout`).
    pub fn is_active(&self) -> bool {
        self.begun_at.is_some() || self.is_complete()
    }

    /// Returns the reason of the fence that has begun, if known. If that fence kills mysqld, the exit is not a crash.
    pub(crate) fn begun_for(&self) -> Option<Reason> {
        self.begun_at.and(self.begun_for)
    }

    /// Records that a fence, a switchover or a failed `EnableWrites` may leave the server read-only. That counts as
    /// ours, even if the fence turns out to be unnecessary. Without a `reason`, that of a fence in progress remains.
    pub fn begin(&mut self, reason: Option<Reason>, now: Moment) {
        self.begun_for = reason.or(self.begun_for());
        self.begun_at = Some(now);
    }

    /// Records that a fence completed at `at`, leaving the server read-only or dead.
    pub(crate) fn complete(&mut self, reason: Reason, at: Moment) {
        self.completed = Some(reason);
        self.completed_at = self.completed_at.max(Some(at));
    }

    /// Records that a switchover has disabled writes. Leaves [`Self::completed_at`] unchanged, because that action
    /// returns the final GTID set itself.
    pub(crate) fn complete_for_switchover(&mut self) {
        self.completed = Some(Reason::Switchover);
        self.begun_at = None;
    }

    /// Clears earlier fences after an action that started at `started` has made the server writable or a replica.
    pub(crate) fn lift(&mut self, started: Moment) {
        self.lifted_at = self.lifted_at.max(Some(started)); // case 1

        // A fence that completed after the action started still applies (case 10).
        let fenced_since = self.completed_at.is_some_and(|at| at > started);
        if !fenced_since {
            self.completed = None;
            self.begun_at = None;
        }
    }

    /// Clears earlier fences after a reading that started at `asked` has found the server writable.
    pub(crate) fn observe_writable(&mut self, asked: Moment) {
        self.lifted_at = self.lifted_at.max(Some(asked)); // case 2
        self.completed = None; // case 3

        // The reading says nothing about a fence that began after it started (case 9).
        if self.begun_at.is_some_and(|at| at < asked) {
            self.begun_at = None;
        }
    }
}
