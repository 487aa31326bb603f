//! The control loop: builds a view, steps the [`Dispatcher`] and passes its commands to the executors.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::warn;

use super::effects::executors::{MysqlExecutor, ZookeeperExecutor};
use super::effects::hooks;
use super::reporting::bypasses::Bypasses;
use super::reporting::decision_log::DecisionLog;
use super::reporting::role_changes::RoleChanges;
use super::shared::{Deadline, Shared, now};
use crate::os::clock;
use crate::os::systemd::notify::Notifier;
use crate::store::Member;
use mysql_ha_core::context::Context;
use mysql_ha_core::controller::dispatcher::{Busy, Command, Dispatcher};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::eligibility::filters;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::model::action::Write;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::rejoin::RejoinResult;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::view::{LocalLease, View};
use mysql_ha_core::report::health_checks::LoopSnapshot;

#[derive(Debug)]
pub(super) struct ControlLoop {
    pub shared: Shared,
    pub dispatcher: Dispatcher,
    /// The latest ZooKeeper snapshot.
    pub snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    /// Our lease, once it is in the file that the guard reads ([`super::cluster::renewal::mirror`]).
    pub lease: watch::Receiver<Option<LocalLease>>,
    /// Passes the failsafe deadline to the fencing task.
    pub deadline: Deadline,
    /// Passes the failsafe deadline to the guard's lease file.
    pub acknowledged: watch::Sender<Option<Moment>>,
    pub decisions: watch::Sender<Option<Arc<Decision>>>,
    /// Publishes each view with its decision, for reporting.
    pub snapshots: watch::Sender<Option<Arc<LoopSnapshot>>>,
    pub zookeeper: ZookeeperExecutor,
    pub mysql: MysqlExecutor,
    /// Incident and history records for ZooKeeper.
    pub archive: mpsc::Sender<Write>,
    /// Requests to start mysqld's unit.
    pub starts: mpsc::Sender<()>,
    pub fence: mpsc::Sender<(Reason, IfBlocked)>,
    pub hooks: mpsc::Sender<hooks::HookRequest>,
    pub rejoined: mpsc::Sender<RejoinResult>,
    /// Asks for a renewal or publication now.
    pub renew: mpsc::Sender<()>,
}

/// Reports each step to the metrics, the log and systemd.
#[derive(Default)]
struct Reporters {
    role_changes: RoleChanges,
    bypasses: Bypasses,
    log: DecisionLog,
    notifier: Notifier,
}

impl ControlLoop {
    /// Runs until the core refuses to continue, and returns the reason.
    pub(super) async fn run(mut self) -> Message {
        let mut server_changes = self.shared.server.changes();
        let mut reporters = Reporters::default();

        loop {
            let next_step_in = match self.step(&mut reporters).await {
                Ok(delay) => delay,
                Err(refusal) => return refusal,
            };

            tokio::select! {
                _ = self.snapshot.changed() => {}
                _ = self.lease.changed() => {}
                _ = server_changes.changed() => {}
                () = self.zookeeper.busy.freed() => {}
                () = self.mysql.busy.freed() => {}
                () = sleep(next_step_in) => {}
            }
        }
    }

    /// Makes one decision, starts its commands and publishes it. Returns the longest time until the next step. An error
    /// is the reason why the core refuses to continue.
    async fn step(&mut self, reporters: &mut Reporters) -> Result<Duration, Message> {
        let busy = Busy {
            mysql: self.mysql.busy.is_set(),
            zookeeper: self.zookeeper.busy.is_set(),
        };
        let view = self.view();
        let at = now();
        self.inherit_filters(&view);
        let step = self.dispatcher.step(&view, busy, at);
        #[cfg(debug_assertions)]
        super::breakpoint::report(&view.config.name, &self.decisions, &step.decision).await;

        if let Some(state) = step.persist {
            self.shared.server.files().save_controller(state);
        }
        if let Some(server_uuid) = step.managed {
            self.mark_managed(&view, server_uuid);
        }
        self.set_failsafe_deadline(step.decision.acknowledged_until);

        // A hook that a command starts takes its environment from this snapshot.
        let cooldown = self.dispatcher.cooldown_end(&view, at);
        let cycle = Arc::new(LoopSnapshot {
            view,
            decision: step.decision.clone(),
            at,
            cooldown,
        });
        self.snapshots.send_replace(Some(cycle.clone()));

        for command in step.commands {
            self.execute(command)?;
        }

        reporters.notifier.cycle_completed(now());
        reporters.role_changes.observe(&cycle.view, &self.shared.metrics);
        let ctx = Context {
            view: &cycle.view,
            now: at,
        };
        reporters.bypasses.observe(&ctx, &self.shared.metrics);
        let epoch = cycle.view.snapshot.topology.record().map(|topology| topology.epoch);
        if let Some(epoch) = epoch {
            super::reporting::log::set_epoch(epoch);
        }
        reporters.log.record(
            &step.decision,
            step.write_deferred,
            epoch.unwrap_or(0),
            &reporters.notifier,
            at,
        );

        self.decisions.send_replace(Some(Arc::new(step.decision)));
        if step.renew {
            let _ = self.renew.try_send(());
        }
        Ok(step.next_in)
    }

    /// Collects the latest observations, and marks the lease and the snapshot as seen.
    fn view(&mut self) -> View {
        let lease = self.dispatcher.lease(self.lease.borrow_and_update().clone());
        View {
            config: self.shared.config.borrow().as_ref().clone(),
            snapshot: self.snapshot.borrow_and_update().as_ref().clone(),
            server: self.shared.server.get(),
            lease,
            wall: clock::wall(),
        }
    }

    /// Records in memory and in `member.json` that the cluster manages this server.
    fn mark_managed(&self, view: &View, server_uuid: String) {
        if view.server.managed_uuid.as_ref() != Some(&server_uuid) {
            self.shared
                .server
                .update(|server| server.managed_uuid = Some(server_uuid.clone()));
        }

        let member = Member {
            cluster: view.config.cluster.clone(),
            server_uuid,
            adopted: true,
        };
        self.shared.server.files().member.set(Some(member));
    }

    /// Adopts the filter state that the previous process published, if we have none. The next step sees it.
    fn inherit_filters(&self, view: &View) {
        let published = filters::inherited(&Context { view, now: now() });
        if view.server.filtered.is_none()
            && let Some(filtered) = published
        {
            self.shared.server.update(|server| {
                server.filtered.get_or_insert(filtered);
            });
        }
    }

    /// Passes the failsafe deadline to the fencing task and, if it has changed, to the writer of the lease file.
    fn set_failsafe_deadline(&self, until: Option<Moment>) {
        self.deadline.acknowledged(until);
        self.acknowledged
            .send_if_modified(|before| std::mem::replace(before, until) != until);
    }

    /// Passes a command to its executor without blocking. A full queue of size one means that the same request is
    /// already pending. An error ends the control loop.
    fn execute(&self, command: Command) -> Result<(), Message> {
        match command {
            Command::Exit(why) => return Err(why),
            Command::Fence(reason, if_blocked) => drop(self.fence.try_send((reason, if_blocked))),
            Command::Mysql { id, action, after } => self.mysql.start(id, action, after),
            Command::InterruptMysql => self.mysql.interrupt(),
            Command::Write(write) => self.zookeeper.start(write),
            Command::Archive(write) => {
                if self.archive.try_send(write).is_err() {
                    warn!(
                        event = "note_dropped",
                        "dropping an incident or history record: the ZooKeeper write queue is full"
                    );
                }
            }
            Command::FinishRejoin(result) => drop(self.rejoined.try_send(result)),
            // Also fails if `mysql.service_unit` is not set.
            Command::StartUnit => drop(self.starts.try_send(())),
            Command::RunHook(hook) => hooks::ask(&self.hooks, &self.shared.server, hook),
        }
        Ok(())
    }
}
