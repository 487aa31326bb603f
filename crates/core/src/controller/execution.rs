//! Records the progress of a MySQL action in [`Server`]. The agent and the simulation supply only the statements.

use crate::fencing::tracking::FenceReport;
use crate::model::action::{ActionError, ActionId, ActionResult, MysqlAction, MysqlKind};
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::records::Stage;
use crate::model::results::{AccountChange, Enabling, Failure, LockedFor, Returned};
use crate::model::server::Server;
use crate::model::time::Moment;

/// A running action. Call [`Self::start`], [`Self::confirm`] if the statements succeed, and then [`Self::finish`].
#[derive(Debug)]
pub struct Execution {
    id: ActionId,
    action: MysqlAction,
    started: Moment,
    /// The previous `ActionResults::enabling_writes_until`. An earlier action may still enable writes, even if this one
    /// fails.
    earlier_enabling_writes: Option<Moment>,
    /// The executor had a rotation's new secrets before this action started.
    has_new_secrets: bool,
}

/// The reading of the server that follows an action.
#[derive(Debug)]
pub struct ReadBack {
    /// When the query was sent. The action had returned by then.
    pub sent: Moment,
    /// `None` if the server did not answer, or was not asked.
    pub facts: Option<ServerFacts>,
    /// The guard's report, if the server is read-only and the agent did not fence it.
    pub fence_report: Option<FenceReport>,
}

impl Execution {
    /// Records that the action may take effect from now on. Call before the next step, so that no decision relies on
    /// state that the action is about to undo.
    pub fn start(server: &mut Server, id: ActionId, action: MysqlAction, now: Moment) -> Self {
        let earlier_enabling_writes = server.actions.enabling_writes_until;
        server.actions.running = Some(action.kind());

        match action {
            // A member that is being readmitted must never count as evicted.
            MysqlAction::Evict { .. } | MysqlAction::Readmit { .. } => server.actions.accounts = None,
            MysqlAction::EnableWrites { not_after, .. } => {
                server.actions.enabling_writes_until = Some(not_after);
                // The action clears `offline_mode` first, which may be the only record of a remote fence.
                if server.facts.as_ref().is_some_and(|(facts, _)| facts.offline_mode) {
                    server.fence.begin(None, now);
                }
            }
            // The statement can take effect after a timeout or an agent crash.
            MysqlAction::DisableWrites { .. } => server.fence.begin(None, now),
            MysqlAction::RelaxFlushing { ref boot_id } => server.relaxed_in = Some(boot_id.clone()),
            _ if action.enables_acks() => server.actions.enabling = Enabling::UnderWay,
            _ => {}
        }

        let has_new_secrets = server.is_switching_secrets();
        Self {
            id,
            action,
            started: now,
            earlier_enabling_writes,
            has_new_secrets,
        }
    }

    /// Records that the running action turns `super_read_only` off. Call before that statement, or the server is fenced.
    pub fn declare_lift(server: &mut Server) {
        server.actions.lifts_super_read_only = true;
    }

    /// Returns the action.
    pub fn action(&self) -> &MysqlAction {
        &self.action
    }

    /// Applies what the action has verified, ahead of the full reading. Clients are waiting for the next step (claim or
    /// publication), which runs on the ZooKeeper executor.
    ///
    /// Never report a stopped IO thread here without the final received set: the vote would be incomplete.
    pub fn confirm(&self, server: &mut Server, result: &ActionResult, now: Moment) {
        // Advancing a reading's time keeps an earlier probe from overwriting it.
        match (&self.action, result) {
            (MysqlAction::DisableWrites { .. }, ActionResult::WritesDisabled { executed }) => {
                if let Some((facts, at)) = &mut server.facts {
                    facts.read_only = true;
                    facts.super_read_only = true;
                    facts.executed = executed.clone();
                    *at = now;
                }
                server.fence.complete_for_switchover();
            }
            (MysqlAction::EnableWrites { .. }, ActionResult::Done) => {
                if let Some((facts, at)) = &mut server.facts {
                    facts.read_only = false;
                    facts.super_read_only = false;
                    facts.offline_mode = false;
                    *at = now;
                }
                server.fence.lift(self.started);
            }
            (MysqlAction::WaitApplied { set, .. }, ActionResult::Done) => {
                if let Some((facts, _)) = &mut server.facts {
                    facts.executed = facts.executed.union(set);
                }
            }
            _ => {}
        }
    }

    /// Records the result together with the reading that shows its effect.
    pub fn finish(self, server: &mut Server, result: Result<ActionResult, ActionError>, read: ReadBack, now: Moment) {
        let kind = self.action.kind();
        server.actions.running = None;
        server.actions.lifts_super_read_only = false;
        if server.actions.enabling == Enabling::UnderWay {
            server.actions.enabling = Enabling::Returned(read.sent);
        }

        let changes_source = matches!(kind, MysqlKind::Replicate | MysqlKind::FollowSource);
        let became_replica = changes_source && result == Ok(ActionResult::Done);
        match result {
            Ok(result) => self.record_success(server, result, now),
            Err(error) => self.record_failure(server, error, now),
        }

        let Some(facts) = read.facts else { return };
        // Lift the fence together with the reading that shows the new source. A step in between would see an unfenced
        // former primary without a source, and fence it. Keep the fence after `ReplicateFromTarget`: an undone
        // switchover or an election needs what `DisableWrites` recorded.
        if became_replica {
            server.fence.lift(self.started);
        }
        server.take_reading(facts, read.sent, read.fence_report.as_ref(), now);
    }

    fn record_failure(&self, server: &mut Server, error: ActionError, now: Moment) {
        let kind = self.action.kind();
        if kind == MysqlKind::EnableWrites {
            // A statement that misses its deadline sets read-only.
            server.fence.begin(None, now);
            if !error.may_still_act {
                server.actions.enabling_writes_until = self.earlier_enabling_writes;
            }
        }

        if let MysqlAction::FollowSource { via, .. } = &self.action {
            server.actions.failed_upstream.clone_from(via);
        }

        let failure = Failure {
            kind,
            why: error.why,
            at: now,
            touched: error.touched,
        };
        let returned = Returned {
            id: self.id,
            result: Err(failure),
        };
        server.actions.record(kind, returned);
    }

    /// Records that the action returned without an error, and what it found or changed.
    fn record_success(&self, server: &mut Server, result: ActionResult, now: Moment) {
        let returned = Returned {
            id: self.id,
            result: Ok(now),
        };
        server.actions.record(self.action.kind(), returned);

        match result {
            ActionResult::Diverged { extra } => server.errant = extra.subtract(&server.no_ops),
            ActionResult::Locked { members } => {
                server.actions.locked = Some(LockedFor {
                    members,
                    begun: self.started,
                });
            }
            _ => self.record_effects(server, &result, now),
        }
    }

    /// Records the effects of a successful action that later decisions depend on.
    fn record_effects(&self, server: &mut Server, result: &ActionResult, now: Moment) {
        match &self.action {
            MysqlAction::EnableWrites { .. } => {
                server.actions.writes_enabled_at = Some(now);
                server.actions.enabling_writes_until = None;

                // A writable server's data is authoritative. GTIDs found errant against an earlier, unfinished
                // promotion would otherwise exclude it from the next election.
                server.errant = GtidSet::new();
            }
            MysqlAction::Replicate { .. }
            | MysqlAction::ReplicateFromTarget { .. }
            | MysqlAction::FollowSource { .. } => {
                server.errant = GtidSet::new();

                let applied_new_secrets = self.has_new_secrets && server.is_switching_secrets();
                if applied_new_secrets && let Some(rotation) = &mut server.rotation {
                    rotation.stage = Stage::Reconnected;
                }
            }
            MysqlAction::Drain { announced, .. } if *result == ActionResult::Done => {
                server.actions.drained = Some(*announced);
            }
            MysqlAction::RestoreFlushing => server.relaxed_in = None,
            MysqlAction::Evict { .. } => server.actions.accounts = Some(self.account_change(now)),
            MysqlAction::Readmit { member } => {
                server.actions.accounts = Some(self.account_change(now));
                if let Some(locked) = &mut server.actions.locked {
                    locked.members.remove(member);
                }
            }
            MysqlAction::FenceRemote { server_uuid, .. } => {
                server.actions.fenced_remote = Some((server_uuid.clone(), self.started));
            }
            MysqlAction::ReconcileHeartbeats { set, .. } => {
                server.errant = server.errant.subtract(set);
                server.given = server.given.union(set);
            }
            _ => {}
        }
    }

    fn account_change(&self, ended: Moment) -> AccountChange {
        AccountChange {
            action: self.action.clone(),
            begun: self.started,
            ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::retry::Attempts;

    #[test]
    fn result_of_an_action_that_was_already_running_does_not_answer_a_later_request() {
        let ms = Duration::from_millis;
        let started = Moment(1);
        let now = started + ms(20);
        let mut server = Server::default();
        let running = Execution::start(&mut server, ActionId(started), MysqlAction::CheckBlockers, started);
        let read = ReadBack {
            sent: now,
            facts: None,
            fence_report: None,
        };
        running.finish(&mut server, Ok(ActionResult::Done), read, now);

        let attempts = Attempts {
            kind: MysqlKind::CheckBlockers,
            last: server.actions.last(MysqlKind::CheckBlockers),
            read_at: None,
            now,
        };
        assert_eq!(attempts.since(started).result(), Some(Ok(now)));
        assert_eq!(attempts.since(started + ms(10)).result(), None);
        assert!(attempts.returned_within(ms(10)));
    }
}
