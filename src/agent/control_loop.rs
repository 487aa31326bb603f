//! The control loop: builds a view, steps the core and dispatches its actions to the executors.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use super::executors::{MysqlExecutor, ZookeeperExecutor, is_archive_record};
use super::hooks;
use super::persistence::persist_opened_epoch;
use super::role_changes::RoleChanges;
use super::shared::{Deadline, Shared, now};
use crate::core::context::Context;
use crate::core::controller::Controller;
use crate::core::decision::{Decision, Reported};
use crate::core::durability::unmanaged::HINT;
use crate::core::eligibility::filters;
use crate::core::local_state::DurableState;
use crate::core::policy::OpenedEpoch;
use crate::core::report::health_checks::LoopSnapshot;
use crate::model::action::{Action, Write};
use crate::model::reason::Reason;
use crate::model::records::Mode;
use crate::model::rejoin::RejoinResult;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;
use crate::model::view::{LocalLease, View};

use crate::host::clock;
use crate::host::notify::Notifier;
use crate::store::{InBoot, Member, Persisted};

/// Loop interval while an operation is in progress and can advance without an event.
const BUSY_INTERVAL: Duration = Duration::from_millis(5);
/// Loop interval when idle.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// The control loop.
#[derive(Debug)]
pub struct ControlLoop {
    /// State shared with the other tasks.
    pub shared: Shared,
    /// The latest ZooKeeper snapshot.
    pub snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    /// Our lease, once it is in the file that the guard reads ([`super::renewal::mirror`]).
    pub held: watch::Receiver<Option<LocalLease>>,
    /// The lease from the previous process's file, until a transaction confirms or replaces it.
    pub inherited: Option<LocalLease>,
    /// Passes the failsafe deadline to the fencing task.
    pub deadline: Deadline,
    /// Passes the failsafe deadline to the guard's lease file.
    pub acknowledged: watch::Sender<Option<Moment>>,
    /// Publishes decisions.
    pub decisions: watch::Sender<Option<Arc<Decision>>>,
    /// Writes to ZooKeeper.
    pub zookeeper: ZookeeperExecutor,
    /// Publishes each view with its decision, for reporting.
    pub snapshots: watch::Sender<Option<Arc<LoopSnapshot>>>,
    /// Executes actions on MySQL.
    pub mysql: MysqlExecutor,
    /// Incident and history records for ZooKeeper.
    pub notes: mpsc::Sender<Write>,
    /// Requests to start mysqld's unit.
    pub starts: mpsc::Sender<()>,
    /// Requests to the fencing task.
    pub fence: mpsc::Sender<Reason>,
    /// Requests to run hooks.
    pub hooks: mpsc::Sender<hooks::HookRequest>,
    /// Finished rejoin requests.
    pub rejoined: mpsc::Sender<RejoinResult>,
    /// Asks for a renewal or publication now.
    pub hurry: mpsc::Sender<()>,
    /// The managed-server marker.
    pub marker: Persisted<Member>,
    /// Notifies systemd.
    pub notifier: Notifier,
    /// Makes the decisions.
    pub controller: Controller,
    /// Persists when the current epoch was first seen with a primary.
    pub epoch_file: Persisted<InBoot<OpenedEpoch>>,
    /// The replicas for which the ack count is raised.
    pub unmanaged_file: Persisted<String>,
    /// Recently logged decisions.
    pub logged: Vec<LoggedDecision>,
    /// Whether the current decision has yet to be logged.
    pub unlogged: bool,
    /// The last state that was reported.
    pub reported: Reported,
}

/// How long a recurring decision is not logged again, such as probing a silent primary twice a second.
const REPEAT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A logged decision and when it was logged.
#[derive(Debug, PartialEq, Eq)]
pub struct LoggedDecision {
    rule: &'static str,
    reason: Reason,
    epoch: u64,
    at: Moment,
}

impl ControlLoop {
    /// Runs until the core refuses to continue, and returns the reason.
    pub async fn run(mut self) -> String {
        let mut server = self.shared.server.changes();
        let mut changes = RoleChanges::default();
        loop {
            let (view, at) = (self.view(), now());
            self.take_over(&view);
            let before = self.controller.persisted();
            let decision = self.controller.step(&view, at);
            // `observe` mode must persist nothing that a later run in another mode would rely on.
            if view.own.mode != Mode::Observe {
                self.persist(&before, &view.own.boot_id);
            }
            self.extend(decision.acknowledged_until);
            let begun = match self.dispatch(&decision) {
                Ok(begun) => begun,
                Err(refusal) => return refusal,
            };
            self.mark_managed(&view);
            self.notifier.cycle_completed(now());
            let pause = if decision.outcome.urgent { BUSY_INTERVAL } else { IDLE_INTERVAL };
            let left = self.controller.cooldown_left(&Context { view: &view, now: at });
            changes.note(&view, &self.shared.metrics);
            self.publish(&decision, &view, begun);
            self.snapshots.send_replace(Some(Arc::new(LoopSnapshot {
                view,
                decision,
                at,
                cooldown: left.map(|left| at + left),
            })));
            tokio::select! {
                _ = self.snapshot.changed() => {}
                _ = self.held.changed() => {}
                _ = server.changed() => {}
                () = self.zookeeper.busy.freed() => {}
                () = self.mysql.busy.freed() => {}
                // Timeouts expire without an event.
                () = sleep(pause) => {}
            }
        }
    }

    /// Writes the parts of the controller's persisted state that differ from `before`.
    fn persist(&self, before: &DurableState, boot_id: &str) {
        let after = self.controller.persisted();
        if after.opened_incarnation != before.opened_incarnation {
            self.mysql.opened_file.set(after.opened_incarnation.as_deref());
        }
        if let Some(epoch) = after.opened_epoch.as_ref().filter(|_| after.opened_epoch != before.opened_epoch) {
            persist_opened_epoch(&self.epoch_file, boot_id, epoch);
        }
        if after.unmanaged != before.unmanaged {
            self.unmanaged_file.set(after.unmanaged.as_deref());
        }
    }

    fn view(&mut self) -> View {
        let held = self.held.borrow_and_update().clone();
        if held.is_some() {
            self.inherited = None;
        }
        View {
            own: self.shared.own.borrow().as_ref().clone(),
            snapshot: self.snapshot.borrow_and_update().as_ref().clone(),
            server: self.shared.server.get(),
            held: held.or_else(|| self.inherited.clone()),
            wall: clock::wall(),
        }
    }

    /// Adopts the filter state that the previous process published, if we have none. The next step sees it.
    fn take_over(&self, view: &View) {
        let taken_over = filters::taken_over(&Context { view, now: now() }).filter(|_| view.server.filtered.is_none());
        if let Some(filtered) = taken_over {
            self.shared.server.update(|server| {
                server.filtered.get_or_insert(filtered);
            });
        }
    }

    /// Updates or clears the failsafe deadline.
    fn extend(&self, until: Option<Moment>) {
        self.deadline.acknowledged(until);
        self.acknowledged.send_if_modified(|before| std::mem::replace(before, until) != until);
    }

    /// Dispatches the actions and returns whether their ZooKeeper writes have started. An error ends the loop.
    fn dispatch(&self, decision: &Decision) -> Result<bool, String> {
        let mut begun = true;
        for action in &decision.outcome.actions {
            match action.clone() {
                Action::Refuse(why) => return Err(why),
                // A full queue means that the cleanup is already pending.
                Action::Rejoined(ended) => drop(self.rejoined.try_send(ended)),
                // A full queue means that a fence is already pending.
                Action::Fence(reason) => drop(self.fence.try_send(reason)),
                Action::Mysql(action) => self.mysql.start(action),
                Action::AskHook(occasion) => hooks::ask(&self.hooks, &self.shared.server, occasion),
                // Fails if a start is already pending or `mysql.service_unit` is not set.
                Action::StartUnit => drop(self.starts.try_send(())),
                Action::Write(write) if is_archive_record(&write) => {
                    if self.notes.try_send(write).is_err() {
                        warn!(
                            event = "note_dropped",
                            "dropping an incident or history record: the ZooKeeper write queue is full"
                        );
                    }
                }
                Action::Write(write) => begun &= self.zookeeper.start(write),
            }
        }
        Ok(begun)
    }

    /// Returns whether to log a changed decision. Recurring ones are rate-limited.
    fn should_log(&mut self, decision: &Decision, epoch: u64) -> bool {
        let at = now();
        self.logged.retain(|said| said.epoch == epoch && at.since(said.at) < REPEAT_LOG_INTERVAL);
        let said = LoggedDecision { rule: decision.rule, reason: decision.outcome.reason, epoch, at };
        let known = self.logged.iter().any(|before| before.rule == said.rule && before.reason == said.reason);
        if !known {
            self.logged.push(said);
        }
        !known
    }

    /// Logs a decision unless it was logged recently.
    fn log_decision(&mut self, decision: &Decision, view: &View) {
        let epoch = view.snapshot.topology.record().map_or(0, |topology| topology.epoch);
        if self.should_log(decision, epoch) {
            let outcome = &decision.outcome;
            info!(event = "decided", rule = decision.rule, reason = %outcome.reason, role = %outcome.role, epoch,
                "{}", outcome.detail);
        }
    }

    /// `begun`: see [`ControlLoop::dispatch`].
    fn publish(&mut self, decision: &Decision, view: &View, begun: bool) {
        if let Some(topology) = view.snapshot.topology.record() {
            super::log::in_epoch(topology.epoch);
        }
        let last = self.decisions.borrow().clone();
        if self.reported.update(decision) {
            self.unlogged = true;
            self.notifier.status(&format!("{}: {}", decision.outcome.role, decision.outcome.detail));
        }
        // Log a decision only once its write starts, since the write in progress may make it unnecessary. During a
        // lease release, `master` still exists and looks stray (rule S7 waits in that case).
        let waits = decision.outcome.reason == Reason::StrayMaster && decision.outcome.actions.is_empty();
        if begun && !waits && !decision.outcome.routine && self.unlogged {
            self.unlogged = false;
            self.log_decision(decision, view);
        }
        let unmanaged = last.as_ref().is_some_and(|last| last.unmanaged != decision.unmanaged);
        if let Some(report) = decision.unmanaged.as_ref().filter(|_| unmanaged) {
            warn!(event = "unmanaged_replica", hint = HINT, "{}", report.describe());
        }
        self.decisions.send_replace(Some(Arc::new(decision.clone())));
        if decision.needs_renewal(last.as_deref(), view.held.as_ref()) {
            let _ = self.hurry.try_send(());
        }
    }

    /// Marks the server as managed once `topology` lists it. From then on it must not be writable without a lease, even
    /// if the agent restarts without ZooKeeper.
    fn mark_managed(&self, view: &View) {
        let Some(topology) = view.snapshot.topology.record() else { return };
        let Some((facts, _)) = &view.server.facts else { return };
        if view.own.mode == Mode::Observe {
            return;
        }
        let ours = topology.members.get(&view.own.name).is_some_and(|member| member.server_uuid == facts.server_uuid);
        // The guard fences a marked, writable server that has no lease in the file. During adoption, the `topology`
        // watch fires before the reply that grants the lease.
        let guarded = facts.super_read_only || view.held.as_ref().is_some_and(|held| held.opened);
        if ours && guarded {
            // A rebuilt server has a new UUID and needs a new marker, or the guard would ignore it.
            let marker =
                Member { cluster: view.own.cluster.clone(), server_uuid: facts.server_uuid.clone(), adopted: true };
            self.marker.set(Some(marker));
        }
    }
}
