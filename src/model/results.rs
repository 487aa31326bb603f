//! The results of the controller's actions.

use std::collections::BTreeSet;

use super::action::{ActionId, AwaitedHook, MysqlAction, MysqlKind};
use super::time::Moment;

/// What the agent's actions have returned. A rule asks for the result of its own request with [`Self::result_of`]. The
/// public fields are effects that must outlast the next result.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ActionResults {
    /// The action on MySQL that has yet to return. A reading may show it half done.
    pub running: Option<MysqlKind>,
    /// The last action on MySQL that succeeded.
    success: Option<Success>,
    /// The last failed MySQL action other than a remote fence.
    failure: Option<Failure>,
    /// The last failed remote fence. It is retried for as long as the host is down. If it shared `failure` with another
    /// failing action, each would reset the other's backoff.
    remote_failure: Option<Failure>,
    /// When the agent last enabled writes.
    pub writes_enabled_at: Option<Moment>,
    /// Until when a pending statement that enables writes may take effect. `None` once it has been answered.
    pub enabling_writes_until: Option<Moment>,
    /// When the agent last started the applier.
    pub applier_started: Option<Moment>,
    /// The last successful remote fence: the UUID of the server proven read-only, and when the action *started*.
    pub fenced_remote: Option<(String, Moment)>,
    /// The last local change to a member's accounts. Cleared when another starts.
    pub accounts: Option<AccountChange>,
    /// The members whose accounts are locked locally, from the last `MysqlAction::FindLocked`.
    pub locked: Option<LockedFor>,
    /// Whether an action may currently be enabling semi-sync acknowledgements.
    pub enabling: Enabling,
    /// The announcement of the last `MysqlAction::Drain` that completed.
    pub drained: Option<Moment>,
    /// The last invocation of the `pre_promote` hook.
    pub pre_promote: Option<HookRun>,
    /// The last invocation of the `pre_demote` hook.
    pub pre_demote: Option<HookRun>,
    /// The last invocation of the `switchover_aborted` hook.
    pub switchover_aborted: Option<HookRun>,
}

impl ActionResults {
    /// Records that a MySQL action succeeded at `at`, which clears all failures.
    pub fn record_success(&mut self, id: ActionId, kind: MysqlKind, at: Moment) {
        (self.success, self.failure, self.remote_failure) = (Some(Success { id, kind, at }), None, None);
    }

    /// Records that a MySQL action failed.
    pub fn record_failure(&mut self, failure: Failure) {
        let last = if failure.kind == MysqlKind::FenceRemote { &mut self.remote_failure } else { &mut self.failure };
        *last = Some(failure);
    }

    /// Returns the last invocation of this kind of hook.
    pub fn hook_run(&mut self, hook: &AwaitedHook) -> &mut Option<HookRun> {
        match hook {
            AwaitedHook::PrePromote(_) => &mut self.pre_promote,
            AwaitedHook::PreDemote(_) => &mut self.pre_demote,
            AwaitedHook::SwitchoverAborted(_) => &mut self.switchover_aborted,
        }
    }

    /// Returns the last failure of a local action. A failed remote fence says nothing about this server.
    #[must_use]
    pub fn last_failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Returns when a local action last failed.
    #[must_use]
    pub fn failed_at(&self) -> Option<Moment> {
        self.failure.as_ref().map(|failure| failure.at)
    }

    /// Returns the last failure of this kind, unless a later result has replaced it.
    #[must_use]
    pub fn failure_of(&self, kind: MysqlKind) -> Option<&Failure> {
        let last = if kind == MysqlKind::FenceRemote { &self.remote_failure } else { &self.failure };
        last.as_ref().filter(|failure| failure.kind == kind)
    }

    /// Returns when an action last returned, successfully or not.
    #[must_use]
    pub fn returned_at(&self) -> Option<Moment> {
        let remote = self.remote_failure.as_ref().map(|failure| failure.at);
        self.success.map(|success| success.at).max(self.failed_at()).max(remote)
    }

    /// Returns when the last successful action returned, if it was of this kind.
    #[must_use]
    pub fn succeeded_at(&self, kind: MysqlKind) -> Option<Moment> {
        self.success.filter(|success| success.kind == kind).map(|success| success.at)
    }

    /// Returns the result of an action that a rule first requested at `requested`: its time of success, or its failure.
    /// A busy executor drops requests, so the action may have been started by a later step. One that was already
    /// running does not count, so `requested` must not move until there is a result.
    #[must_use]
    pub fn result_of(&self, kind: MysqlKind, requested: Moment) -> Option<Result<Moment, &Failure>> {
        let first = ActionId(requested);
        // A success clears the previous failure, so if both are set the failure is newer.
        let failure = self.failure_of(kind).filter(|failure| failure.id >= first);
        let success = self.success.filter(|success| success.kind == kind && success.id >= first);
        failure.map(Err).or(success.map(|success| Ok(success.at)))
    }

    /// Returns whether an action of this kind has returned since `since`, whenever it started. For backoffs.
    #[must_use]
    pub fn returned_since(&self, kind: MysqlKind, since: Moment) -> bool {
        self.succeeded_at(kind).max(self.failure_of(kind).map(|failure| failure.at)) >= Some(since)
    }
}

/// An action on MySQL that succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Success {
    id: ActionId,
    kind: MysqlKind,
    /// When it returned.
    at: Moment,
}

/// An action on MySQL that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The execution.
    pub id: ActionId,
    /// Its kind.
    pub kind: MysqlKind,
    /// The error message.
    pub why: String,
    /// When it failed.
    pub at: Moment,
    /// Whether anything may have been changed on the server before it failed.
    pub touched: bool,
}

/// Tracks an action that enables semi-sync. On a stalled server it takes effect when the server resumes, whatever
/// earlier probes showed. The member therefore counts as acknowledging until a probe starts after the action has
/// returned (`docs/internals/hazards.md#18-stale-membership`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Enabling {
    /// No such action has run.
    #[default]
    No,
    /// The action is running.
    UnderWay,
    /// The action returned at this time, with or without an answer.
    Returned(Moment),
}

/// A completed eviction or readmission of a member.
#[derive(Debug, Clone, PartialEq)]
pub struct AccountChange {
    /// The action, which identifies the member and its accounts.
    pub action: MysqlAction,
    /// When it started.
    pub begun: Moment,
    /// When it finished.
    pub ended: Moment,
}

/// The members whose accounts are locked on this server, minus those readmitted since the query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockedFor {
    /// The members.
    pub members: BTreeSet<String>,
    /// When the query started.
    pub begun: Moment,
}

/// One run of a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookRun {
    /// See [`AwaitedHook::occasion`].
    pub occasion: String,
    /// When the run was requested.
    pub at: Moment,
    /// The result and its time, or `None` while the hook runs.
    pub answer: Option<(Answer, Moment)>,
}

/// The hook's result. The error is the reason for the veto.
pub type Answer = Result<(), String>;
