//! Simulates the I/O layer of `src/agent` around the real decision core.

use std::collections::VecDeque;
use std::time::Duration;

use mysql_ha_core::controller::dispatcher::{Busy, Command, Dispatcher, Prerequisite};
use mysql_ha_core::controller::execution::{Execution, ReadBack};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::fencing::guard::Lease;
use mysql_ha_core::health::ack_monitor::{AckMonitor, Confirmation};
use mysql_ha_core::health::detector::{Config, FailureDetector, Next, Outcome};
use mysql_ha_core::health::write_progress::{LogBytes, WriteProgress};
use mysql_ha_core::lease::{Keeper, Schedule, writable_until};
use mysql_ha_core::model::action::{ActionId, AwaitedHook, MysqlAction, Path, Record, Write};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::node_config::{NodeConfig, Policy};
use mysql_ha_core::model::results::HookRun;
use mysql_ha_core::model::server::{Heartbeat, Process, Server};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Session};
use mysql_ha_core::model::time::{Moment, Wall};
use mysql_ha_core::model::timers::switchover::TARGET_PROBE_INTERVAL;
use mysql_ha_core::model::view::{LocalLease, View};
use mysql_ha_core::report::agent_record::agent_record;

use super::client::Call;
use super::disk::StateFiles;
use super::ensemble::GRANTED;
use super::fence::Fencing;
use super::lease::{QueuedRenewal, Running};
use super::mysqld::{Tx, address};
use super::non_sync::ReplicaKeys;
use super::plan::Plan;
use super::sites::RemoteWatch;
use super::world::World;

/// `zookeeper.renew_interval`, `zookeeper.op_timeout`, `fencing.budget`, `heartbeat.interval`: milliseconds.
const RENEW: u64 = 300;
pub(crate) const OP_TIMEOUT: u64 = 300;
pub(crate) const BUDGET: u64 = 500;
const PROBE: u64 = 200;
const PROBE_RETRY: u64 = 100;
const PROBE_LIMIT: u64 = 300;

/// A MySQL action in progress.
pub(crate) struct RunningAction {
    pub(crate) execution: Execution,
    pub(crate) after: Option<Prerequisite>,
    pub(crate) ready: u64,
    pub(crate) started: u64,
    /// The action's first statement has taken effect.
    pub(crate) half_way: bool,
}

/// A heartbeat whose commit has not returned. It outlasts its probe, and no other is sent meanwhile.
struct PendingHeartbeat {
    tx: Tx,
    before: Heartbeat,
}

pub(crate) struct Agent {
    pub(crate) alive: bool,
    pub(crate) frozen: bool,
    /// When the agent last started or resumed.
    pub(crate) since_work: u64,
    pub(crate) config: NodeConfig,
    pub(crate) dispatcher: Dispatcher,
    /// When the previous process's lease ends, until this one has held its own.
    pub(crate) inherited_until: Option<Moment>,
    /// What the state files should contain.
    pub(crate) files: StateFiles,
    detector: FailureDetector,
    pub(crate) server: Server,
    pub(crate) snapshot: ClusterSnapshot,
    pub(crate) remote: RemoteWatch,
    pub(crate) session: Option<i64>,
    pub(crate) connected: bool,
    pub(crate) heard: u64,
    pub(crate) since: Moment,
    pub(crate) refresh_at: Option<u64>,
    pub(crate) seen_revision: u64,
    pub(crate) keeper: Keeper,
    pub(crate) running: Option<Running>,
    pub(crate) schedule: Schedule,
    pub(crate) queued_renewal: Option<QueuedRenewal>,
    /// The lease as the core and the fencing task see it.
    pub(crate) lease: Option<LocalLease>,
    pub(crate) calls: Vec<Call>,
    /// A ZooKeeper write that is waiting for the lease mutex or is in flight.
    pub(crate) executor: Option<Write>,
    pub(crate) executor_sent: bool,
    pub(crate) executor_rests_until: u64,
    pub(crate) archive_queue: Vec<Write>,
    pub(crate) action_in_progress: Option<RunningAction>,
    /// When the running probe times out.
    probe: Option<u64>,
    heartbeat: Option<PendingHeartbeat>,
    acks: AckMonitor,
    progress: WriteProgress,
    /// The mysqld incarnation that `heartbeat` and `progress` refer to.
    probed_incarnation: u32,
    next_probe: u64,
    pub(crate) watermark: GtidSet,
    pub(crate) decision: Option<Decision>,
    pub(crate) dirty: bool,
    next_step: u64,
    pub(crate) fencing: Option<Fencing>,
    pub(crate) last_fence: Option<u64>,
    /// The deadline last written to the lease file.
    pub(crate) mirrored: Option<Moment>,
    /// The running hook, and those that wait for it.
    pub(crate) hooks: VecDeque<(AwaitedHook, HookRun)>,
    /// When the running hook exits.
    pub(crate) hook_exits: Option<u64>,
}

impl Agent {
    pub(crate) fn new(id: usize, instance: u32, boot: u32, plan: &Plan, now: u64) -> Self {
        let ms = Duration::from_millis;
        let config = NodeConfig {
            cluster: "orders".into(),
            name: format!("db{}", id + 1),
            address: address(plan.first + id),
            zone: plan.zones.get(id).map(|zone| (*zone).to_owned()),
            tags: Default::default(),
            home: None,
            boot_id: format!("boot{id}-{boot}"),
            instance: format!("instance{instance}"),
            agent_version: "1".into(),
            mode: plan.modes[id],
            cooldown: plan.cooldown,
            priority: plan.priorities.get(id).copied().unwrap_or(100),
            durability: plan.durability,
            sync_replicas: plan.k,
            max_lag: plan.max_lag,
            catch_up_timeout: Duration::from_secs(5),
            max_catch_up: None,
            renew_interval: ms(RENEW),
            op_timeout: ms(OP_TIMEOUT),
            fencing_budget: ms(BUDGET),
            kill_connections: true,
            heartbeat_interval: ms(PROBE),
            heartbeat_timeout: ms(PROBE_LIMIT),
            replication_user: plan.account(id),
            encrypts_replication: true,
            failsafe: true,
            fast_takeover: plan.fast_takeover.contains(&id),
            non_sync: plan.keys(id) != ReplicaKeys::Sync,
            replica_source: plan.keys(id).source().map(|source| format!("db{}", source + 1)),
            degrade: Policy {
                period: ms(400),
                times: Some(5),
            },
            rejoin: Default::default(),
            service_unit: plan.service_unit.then(|| "mysql.service".into()),
            pre_promote: plan.hook.is_some(),
            demotion_hooks: plan.hook.is_some(),
            drain_timeout: ms(500),
            managed: false,
        };
        let keeper = Keeper::new(config.name.clone(), config.instance.clone(), config.cluster.clone());
        Self {
            alive: true,
            frozen: false,
            since_work: now,
            config,
            dispatcher: Dispatcher::default(),
            inherited_until: None,
            files: StateFiles::default(),
            detector: FailureDetector::new(Config {
                retries: 2,
                recover_after: 2,
                exit_grace: Duration::ZERO,
                stall_timeout: Duration::from_secs(30),
            }),
            server: Server::default(),
            snapshot: ClusterSnapshot::default(),
            remote: RemoteWatch::default(),
            session: None,
            connected: false,
            heard: now,
            since: Moment(0),
            refresh_at: None,
            seen_revision: 0,
            keeper,
            running: None,
            schedule: Schedule::new(ms(RENEW), Moment(0)),
            queued_renewal: None,
            lease: None,
            calls: vec![],
            executor: None,
            executor_sent: false,
            executor_rests_until: 0,
            archive_queue: vec![],
            action_in_progress: None,
            probe: None,
            heartbeat: None,
            acks: AckMonitor::default(),
            progress: WriteProgress::default(),
            probed_incarnation: 0,
            next_probe: now,
            watermark: GtidSet::new(),
            decision: None,
            dirty: true,
            next_step: now,
            fencing: None,
            last_fence: None,
            mirrored: None,
            hooks: VecDeque::new(),
            hook_exits: None,
        }
    }

    /// Like `shared::Deadline`: the end of the lease or of the failsafe window, whichever is later.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        let lease = self.lease.as_ref()?.until;
        let acknowledged = self.decision.as_ref().and_then(|decision| decision.acknowledged_until);
        Some(acknowledged.map_or(lease, |until| until.max(lease)))
    }

    fn record_heartbeat(&mut self, heartbeat: Heartbeat, acknowledged_by: Option<u32>) {
        self.watermark = heartbeat.executed.clone();
        self.server.heartbeat = Some(Heartbeat {
            acknowledged_by,
            ..heartbeat
        });
    }

    pub(crate) fn works(&self) -> bool {
        self.alive && !self.frozen
    }

    pub(crate) fn session_state(&self) -> Session {
        match self.session {
            Some(id) if self.connected => Session::Connected {
                since: self.since,
                granted: GRANTED,
                id,
            },
            _ => Session::Lost { since: self.since },
        }
    }
}

impl World {
    /// One tick of an agent's tasks.
    pub(crate) fn agent(&mut self, i: usize) {
        self.link(i);
        self.answers(i);
        // The lease mutex is fair, so a write that waited for a renewal precedes the next one.
        self.start_write(i);
        self.renew(i);
        self.watch_server(i);
        self.fencer(i);
        self.watch_unit(i);
        self.watch_remote(i);
        self.watch_rejoin(i);
        self.poll_hook(i);
        self.act(i);
        self.decide(i);
        self.mirror(i);
    }

    /// Writes the deadline to the lease file for the guard and the next agent. Without `writes_enabled`, it allows no
    /// writes.
    fn mirror(&mut self, i: usize) {
        let agent = &mut self.agents[i];
        let failsafe = agent.decision.as_ref().and_then(|decision| decision.acknowledged_until);
        let until = writable_until(agent.lease.as_ref(), failsafe);
        if until != agent.mirrored {
            agent.mirrored = until;
            self.hosts[i].lease_file = Some(Lease {
                until,
                instance: agent.config.instance.clone(),
            });
        }
    }

    fn decide(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        let agent = &mut self.agents[i];
        if !agent.dirty && t < agent.next_step {
            return;
        }
        agent.dirty = false;
        agent.server.manually_fenced = self.hosts[i].manually_fenced;
        let busy = Busy {
            mysql: agent.action_in_progress.is_some(),
            zookeeper: agent.executor.is_some(),
        };
        // Move these out and back. Cloning them took a third of the simulation's time.
        let view = View {
            config: agent.config.clone(),
            snapshot: std::mem::take(&mut agent.snapshot),
            server: std::mem::take(&mut agent.server),
            lease: agent.dispatcher.lease(agent.lease.clone()),
            wall: Wall::default(),
        };
        agent.inherited_until = agent.dispatcher.lease(None).map(|lease| lease.until);
        let step = agent.dispatcher.step(&view, busy, now);
        (agent.snapshot, agent.server) = (view.snapshot, view.server);
        agent.next_step = t + u64::try_from(step.next_in.as_millis()).unwrap();
        if step.renew {
            agent.schedule.request();
        }
        if let Some(state) = step.persist {
            agent.files.controller = state;
        }
        agent.files.managed |= step.managed.is_some();
        self.servers[i].commit_delay = step.decision.commit_delay;
        let Decision { rule, outcome, .. } = &step.decision;
        let last = agent.decision.replace(step.decision.clone());
        if last.is_none_or(|last| last.rule != *rule || last.outcome.reason != outcome.reason) {
            self.log(i, format!("{rule:?} {} {}", outcome.reason, outcome.detail));
        }
        for command in step.commands {
            self.execute(i, command);
        }
    }

    fn execute(&mut self, i: usize, command: Command) {
        let agent = &mut self.agents[i];
        match command {
            Command::Exit(why) => panic!("agent {i} refuses: {why}"),
            Command::FinishRejoin(result) => self.finish_rejoin(i, result),
            Command::RunHook(hook) => self.ask_hook(i, hook),
            Command::StartUnit => self.start_unit(i),
            Command::Fence(reason, if_blocked) => self.start_fence(i, reason, if_blocked),
            Command::Mysql { id, action, after } => self.start_action(i, id, action, after),
            // A simulated comparison does not wait for an answer.
            Command::InterruptMysql => {}
            Command::Archive(write) => agent.archive_queue.push(write),
            Command::Write(write) => (agent.executor, agent.executor_sent) = (Some(write), false),
        }
    }

    pub(crate) fn start_action(&mut self, i: usize, id: ActionId, action: MysqlAction, after: Option<Prerequisite>) {
        let (started, now) = (self.t, self.now(i));
        let ready = started + self.delay(10, 60);
        let agent = &mut self.agents[i];
        let execution = Execution::start(&mut agent.server, id, action, now);
        agent.action_in_progress = Some(RunningAction {
            execution,
            after,
            ready,
            started,
            half_way: false,
        });
    }

    fn watch_server(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        let up = self.servers[i].up;
        let known_exited = matches!(self.agents[i].detector.process(), Process::Exited { .. });
        if !up && !known_exited {
            self.agents[i].probe = None;
            self.observed(i, Outcome::Exited);
        } else if up && !matches!(self.agents[i].detector.process(), Process::Alive | Process::Started) {
            self.agents[i].next_probe = t;
            self.observed(i, Outcome::NewProcess);
        }
        if !up {
            return;
        }
        let (agent, incarnation) = (&mut self.agents[i], self.servers[i].incarnation);
        if std::mem::replace(&mut agent.probed_incarnation, incarnation) != incarnation {
            (agent.heartbeat, agent.progress) = (None, WriteProgress::default());
        }
        match agent.probe {
            Some(limit) => self.continue_probe(i, limit),
            None if t >= agent.next_probe => self.start_probe(i, now),
            None => {}
        }
    }

    fn start_probe(&mut self, i: usize, now: Moment) {
        let (agent, server) = (&mut self.agents[i], &mut self.servers[i]);
        if self.plan.slow_commits {
            // Near the thresholds, so that the verdict comes and goes.
            let is_slow = self.faults && self.more.percent(12);
            agent.server.service.commits.record(is_slow);
        }
        let decision = agent.decision.as_ref().filter(|decision| decision.heartbeat_write);
        if let Some(decision) = decision
            && server.accepts()
        {
            agent.acks.observe(server.sample(decision.epoch));
        }
        if let Some(decision) = decision.filter(|_| agent.heartbeat.is_none()) {
            agent.acks.heartbeat_sent();
            let before = Heartbeat {
                sent: now,
                executed: server.executed.gtids(),
                epoch: decision.epoch,
                ack_senders: Default::default(),
                acknowledged_by: None,
            };
            agent.heartbeat = server
                .commit(self.t, false)
                .map(|(tx, _)| PendingHeartbeat { tx, before });
        }
        if agent.heartbeat.is_some() || !server.answers() {
            agent.probe = Some(self.t + PROBE_LIMIT);
        } else {
            agent.server.unacknowledged = None;
            self.probed(i, Outcome::Success);
        }
    }

    /// Ends the probe if its heartbeat has returned or `limit` has passed. Classifies a wait as `mysql::probe` does.
    fn continue_probe(&mut self, i: usize, limit: u64) {
        let now = self.now(i);
        let (agent, server) = (&mut self.agents[i], &self.servers[i]);
        let returned = agent
            .heartbeat
            .take_if(|beat| server.answers() && server.executed.all.contains(&beat.tx));
        if returned.is_none() && self.t < limit {
            return;
        }
        if server.answers() {
            agent
                .progress
                .record_executed(u64::try_from(server.executed.all.len()).unwrap());
            agent.progress.record_logs(
                LogBytes {
                    binlog: server.binlog_bytes,
                    redo: 0,
                },
                now,
            );
        }
        agent.server.unacknowledged = None;
        let mut in_doubt = false;
        let outcome = match (returned, agent.heartbeat.as_ref().filter(|_| server.answers())) {
            (Some(PendingHeartbeat { before, .. }), _) => {
                let confirmation = agent.acks.heartbeat_returned(server.sample(before.epoch));
                in_doubt = confirmation == Confirmation::InDoubt;
                match confirmation {
                    Confirmation::Acknowledged(count) => agent.record_heartbeat(before, Some(count)),
                    Confirmation::NotEnforced => agent.record_heartbeat(before, None),
                    Confirmation::InDoubt | Confirmation::Skipped => {}
                }
                agent.progress.reset();
                Outcome::Success
            }
            (None, Some(beat)) if server.awaiting_acknowledgement().next().is_some() => {
                agent.server.unacknowledged = Some(beat.before.sent);
                agent.progress.reset();
                Outcome::Blocked {
                    by: "no acknowledgement".into(),
                }
            }
            (None, Some(_)) => {
                let why = "the heartbeat write is waiting".into();
                if agent.progress.take(now) {
                    Outcome::Slow { why }
                } else {
                    Outcome::Stalled { why }
                }
            }
            (None, None) => Outcome::Failure {
                why: "no answer".into(),
            },
        };
        self.probed(i, outcome);
        if in_doubt {
            self.agents[i].next_probe = self.t;
        }
    }

    fn probed(&mut self, i: usize, outcome: Outcome) {
        self.read_facts(i);
        self.observed(i, outcome);
        let pause = match self.agents[i].detector.next() {
            Next::Interval
                if self.agents[i]
                    .decision
                    .as_ref()
                    .is_some_and(|it| it.target_probed_at.is_some()) =>
            {
                TARGET_PROBE_INTERVAL.as_millis() as u64
            }
            Next::Interval => PROBE,
            Next::Retry => PROBE_RETRY,
        };
        self.agents[i].probe = None;
        self.agents[i].next_probe = self.t + pause;
    }

    fn observed(&mut self, i: usize, outcome: Outcome) {
        let now = self.now(i);
        let agent = &mut self.agents[i];
        agent.detector.observe(outcome, now);
        agent.detector.tick(now);
        agent.server.ack_evidence = agent.acks.evidence();
        agent.server.health = agent.detector.health().clone();
        agent.server.recovering = agent.detector.is_recovering();
        agent.server.process = agent.detector.process();
        agent.dirty = true;
    }

    pub(crate) fn read_facts(&mut self, i: usize) {
        if let ReadBack {
            sent,
            facts: Some(facts),
            fence_report,
        } = self.read_back(i)
        {
            self.agents[i]
                .server
                .take_reading(facts, sent, fence_report.as_ref(), sent);
        }
    }

    pub(crate) fn read_back(&mut self, i: usize) -> ReadBack {
        let sent = self.now(i);
        if !self.servers[i].answers() {
            return ReadBack {
                sent,
                facts: None,
                fence_report: None,
            };
        }
        let facts = self.servers[i].facts(self.hosts[i].boot, self.t);
        self.agents[i].dirty = true;
        let server = &mut self.agents[i].server;
        // In simulated time two readings can share a timestamp. The later one must win.
        if let Some((_, at)) = &mut server.facts {
            *at = (*at).min(sent - Duration::from_nanos(1));
        }
        let fence_report = self.hosts[i]
            .guard_report
            .fence_report
            .clone()
            .filter(|_| facts.super_read_only && !server.fence.is_complete());
        ReadBack {
            sent,
            facts: Some(facts),
            fence_report,
        }
    }

    /// Returns the record that the agent publishes about its server.
    pub(crate) fn observation(&self, i: usize) -> Record {
        let agent = &self.agents[i];
        let now = self.now(i);
        let mut record = agent_record(
            &agent.config,
            &agent.server,
            agent.decision.as_ref(),
            Wall::default(),
            now,
        );

        // These are for people, so every run must do without them.
        record.rule.clear();
        record.detail = Default::default();
        Record::Agent(Box::new(record))
    }

    pub(crate) fn own_node(&self, i: usize) -> Path {
        Path::Agent(self.agents[i].config.name.clone())
    }
}
