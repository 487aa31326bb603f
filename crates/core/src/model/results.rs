//! The results of the controller's actions.

use std::collections::{BTreeMap, BTreeSet};

use super::action::{ActionId, AwaitedHook, MysqlAction, MysqlKind};
use super::message::Message;
use super::time::Moment;

/// What the agent's actions have returned. Rules read it through [`crate::retry`]. The public fields are effects that
/// must outlast the next attempt.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ActionResults {
    /// The action on MySQL that has yet to return. A reading may show it half done.
    pub running: Option<MysqlKind>,
    /// That action has declared that it turns `super_read_only` off. `read_only` stays on.
    pub lifts_super_read_only: bool,
    /// The last result of each kind of action on MySQL.
    last: BTreeMap<MysqlKind, Returned>,
    /// When the agent last enabled writes.
    pub writes_enabled_at: Option<Moment>,
    /// Until when a pending statement that enables writes may take effect. `None` once it has been answered.
    pub enabling_writes_until: Option<Moment>,
    /// The last successful remote fence: the UUID of the server proven read-only, and when the action *started*.
    pub fenced_remote: Option<(String, Moment)>,
    /// `host:port` of the upstream replica in the last `FollowSource` that failed.
    pub failed_upstream: Option<String>,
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
    /// Records the result of a MySQL action. Enabling writes clears the failures of earlier local actions.
    pub fn record(&mut self, kind: MysqlKind, returned: Returned) {
        if kind == MysqlKind::EnableWrites && returned.result.is_ok() {
            // An immediate retry of the remote fence would occupy the executor while the first commits wait for it.
            self.last
                .retain(|kind, last| last.result.is_ok() || *kind == MysqlKind::FenceRemote);
        }
        self.last.insert(kind, returned);
    }

    /// Returns the last invocation of this kind of hook.
    pub fn hook_run(&mut self, hook: &AwaitedHook) -> &mut Option<HookRun> {
        match hook {
            AwaitedHook::PrePromote(_) => &mut self.pre_promote,
            AwaitedHook::PreDemote(_) => &mut self.pre_demote,
            AwaitedHook::SwitchoverAborted(_) => &mut self.switchover_aborted,
        }
    }

    /// Returns the last result of this kind of action.
    #[must_use]
    pub fn last(&self, kind: MysqlKind) -> Option<&Returned> {
        self.last.get(&kind)
    }

    /// Returns when any action last returned, successfully or not.
    #[must_use]
    pub(crate) fn returned_at(&self) -> Option<Moment> {
        self.last.values().map(Returned::at).max()
    }
}

/// An action on MySQL that has returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Returned {
    /// The execution.
    pub id: ActionId,
    /// When it succeeded, or its failure.
    pub result: Result<Moment, Failure>,
}

impl Returned {
    /// Returns when the action returned.
    #[must_use]
    pub fn at(&self) -> Moment {
        match &self.result {
            Ok(at) => *at,
            Err(failure) => failure.at,
        }
    }
}

/// An action on MySQL that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Its kind.
    pub kind: MysqlKind,
    /// The error message.
    pub why: Message,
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
pub type Answer = Result<(), Message>;
