//! An agent with the production decision core and ZooKeeper tasks, on a simulated server. It has no state files, guard,
//! hooks or HTTP server.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use fixtures::world::lease_length;
use mysql_ha_agent::agent::cluster::coordination::Coordination;
use mysql_ha_agent::agent::run::node_config;
use mysql_ha_agent::agent::shared::{BusyFlag, BusyGuard, GuardFile, ServerCell, Shared, now};
use mysql_ha_agent::config::Config;
use mysql_ha_agent::os::clock;
use mysql_ha_agent::zookeeper::writer::Writer;
use mysql_ha_core::controller::dispatcher::{Busy, Command, Dispatcher};
use mysql_ha_core::controller::execution::{Execution, ReadBack};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::lease::writable_until;
use mysql_ha_core::model::action::ActionError;
use mysql_ha_core::model::facts::ack_senders;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::server::{Health, Heartbeat, Process};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::view::{LocalLease, View};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::mysql::ReplicaSet;

/// How long every MySQL action takes.
const ACTION_TIME: Duration = Duration::from_millis(5);

/// Measurements of all agents.
#[derive(Default)]
pub(crate) struct Measurements {
    /// The time from sending each lease renewal to its confirmation, in milliseconds.
    pub(crate) renewals: Mutex<Vec<f64>>,
    /// How often a running primary was made read-only.
    pub(crate) fences: AtomicU64,
}

#[derive(Clone)]
pub(crate) struct Agent {
    pub(crate) shared: Shared,
    pub(crate) snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    pub(crate) writer: Writer,
    lease: watch::Receiver<Option<LocalLease>>,
    lease_ttl: Duration,
    host: usize,
    mysql: Arc<Mutex<ReplicaSet>>,
    measurements: Arc<Measurements>,
}

impl Agent {
    /// Starts the agent's tasks on the current runtime.
    pub(crate) fn start(
        config: &Config,
        host: usize,
        mysql: Arc<Mutex<ReplicaSet>>,
        measurements: Arc<Measurements>,
    ) -> Self {
        let node = node_config(config, "fleet", false).expect("the boot id is readable");
        let ((decisions, decision), (watermarks, watermark)) = (watch::channel(None), watch::channel(GtidSet::new()));
        let shared = Shared {
            guard: GuardFile::new("/nonexistent".into(), &node.boot_id),
            config: watch::channel(Arc::new(node)).1,
            server: ServerCell::default(),
            decision,
            watermark,
            metrics: Arc::default(),
            classify: mpsc::channel(1).0,
        };
        let coordination = Coordination::start(
            config,
            &shared,
            None,
            false,
            watch::channel(Some(true)).1,
            mpsc::channel(1).0,
        );
        let agent = Self {
            snapshot: coordination.executor.viewer.view(),
            lease: coordination.executor.keeper.lease(),
            writer: coordination.executor.writer.clone(),
            lease_ttl: config.zookeeper.session_timeout,
            shared,
            host,
            mysql,
            measurements,
        };
        tokio::spawn(agent.clone().probe(config.heartbeat.interval, watermarks));
        tokio::spawn(agent.clone().time_renewals());
        tokio::spawn(agent.clone().control(coordination, decisions));
        agent
    }

    /// Ends mysqld. The agent notices at once, as it does with a real process.
    pub(crate) fn crash_mysqld(&self) {
        self.mysql().servers[self.host].down = true;
        self.shared.server.update(|server| {
            server.health = Health::Failed {
                since: now(),
                why: "mysqld has exited".into(),
            };
            server.process = Process::Exited { at: now() };
        });
    }

    /// Returns when the last confirmed renewal was sent. The lease runs from that time.
    pub(crate) fn renewal_sent(&self) -> Option<Moment> {
        Some(self.lease.borrow().as_ref()?.until - lease_length(self.lease_ttl))
    }

    pub(crate) fn mysql(&self) -> MutexGuard<'_, ReplicaSet> {
        self.mysql.lock().expect("no holder has panicked")
    }

    /// Steps the core like `agent::control_loop`. Also fences when the lease is about to expire.
    async fn control(mut self, coordination: Coordination, decisions: watch::Sender<Option<Arc<Decision>>>) {
        let (mut dispatcher, mysql_busy) = (Dispatcher::default(), BusyFlag::default());
        let mut server = self.shared.server.changes();
        let mut view = View {
            config: self.shared.config.borrow().as_ref().clone(),
            snapshot: ClusterSnapshot::default(),
            server: self.shared.server.get(),
            lease: None,
            wall: clock::wall(),
        };
        // These receivers only tell which parts of the view to copy again. Most steps follow no change.
        let (mut copied_snapshot, mut copied_server) = (self.snapshot.clone(), server.clone());
        copied_snapshot.mark_changed();
        loop {
            let busy = Busy {
                mysql: mysql_busy.is_set(),
                zookeeper: coordination.executor.busy.is_set(),
            };
            if copied_snapshot.has_changed().unwrap_or(false) {
                view.snapshot = copied_snapshot.borrow_and_update().as_ref().clone();
            }
            if copied_server.has_changed().unwrap_or(false) {
                view.server = copied_server.borrow_and_update().clone();
            }
            (view.lease, view.wall) = (self.lease.borrow_and_update().clone(), clock::wall());
            let step = dispatcher.step(&view, busy, now());
            for command in step.commands {
                match command {
                    Command::Write(write) => coordination.executor.start(write),
                    Command::Archive(write) => drop(coordination.archive.try_send(write)),
                    Command::Mysql { id, action, .. } => {
                        let execution = self
                            .shared
                            .server
                            .update(|server| Execution::start(server, id, action, now()));
                        tokio::spawn(self.clone().execute(execution, mysql_busy.take()));
                    }
                    Command::InterruptMysql => {}
                    Command::Fence(reason, _) => self.fence(reason),
                    other => panic!("{other:?} is not simulated"),
                }
            }
            let until = writable_until(view.lease.as_ref(), step.decision.acknowledged_until);
            if until.is_some_and(|until| now() + view.config.fencing_budget >= until) {
                self.fence(Reason::LeaseLost);
            }
            decisions.send_replace(Some(Arc::new(step.decision)));
            if step.renew {
                let _ = coordination.renew.try_send(());
            }
            tokio::select! {
                _ = self.snapshot.changed() => {}
                _ = self.lease.changed() => {}
                _ = server.changed() => {}
                () = coordination.executor.busy.freed() => {}
                () = mysql_busy.freed() => {}
                () = sleep(step.next_in) => {}
            }
        }
    }

    async fn execute(self, execution: Execution, _busy: BusyGuard) {
        sleep(ACTION_TIME).await;
        let mut mysql = self.mysql();
        let result = mysql.execute(self.host, execution.action());
        let result = result.map_err(|why| ActionError {
            why: why.into(),
            touched: false,
            may_still_act: false,
        });
        let read = ReadBack {
            sent: now(),
            facts: Some(mysql.facts(self.host)),
            fence_report: None,
        };
        self.shared.server.update(|server| {
            if let Ok(result) = &result {
                execution.confirm(server, result, now());
            }
            execution.finish(server, result, read, now());
        });
    }

    fn fence(&self, reason: Reason) {
        let mut mysql = self.mysql();
        let server = &mut mysql.servers[self.host];
        if !server.down && std::mem::take(&mut server.writable) {
            self.measurements.fences.fetch_add(1, Ordering::Relaxed);
            self.shared.server.update(|server| {
                server.fence.begin(Some(reason), now());
                server.fence_returned(reason, now());
                server.take_reading(mysql.facts(self.host), now(), None, now());
            });
        }
    }

    /// Reads the server and writes the primary's heartbeat, like `agent::observers::watcher`.
    async fn probe(self, period: Duration, watermarks: watch::Sender<GtidSet>) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let mut mysql = self.mysql();
            if mysql.servers[self.host].down {
                return;
            }
            let (sent, facts) = (now(), mysql.facts(self.host));
            let decision = self
                .shared
                .decision
                .borrow()
                .clone()
                .filter(|decision| decision.heartbeat_write);
            let heartbeat = decision.filter(|_| mysql.commit(self.host)).map(|decision| Heartbeat {
                sent,
                executed: facts.executed.clone(),
                epoch: decision.epoch,
                acknowledged_by: facts.semi_sync.waits_for_any(),
                ack_senders: ack_senders(&facts.dump_threads),
            });
            self.shared.server.update(|server| {
                if let Some(heartbeat) = heartbeat {
                    watermarks.send_replace(heartbeat.executed.clone());
                    server.record_heartbeat(heartbeat);
                }
                server.take_reading(facts, sent, None, now());
                (server.health, server.process) = (Health::Healthy, Process::Alive);
            });
        }
    }

    async fn time_renewals(mut self) {
        while self.lease.changed().await.is_ok() {
            let latency = self.renewal_sent().map(|sent| now().since(sent).as_secs_f64() * 1000.0);
            self.measurements
                .renewals
                .lock()
                .expect("no holder has panicked")
                .extend(latency);
        }
    }
}
