//! Drives the agent's real lease state machines, as `src/zookeeper/lease_keeper.rs` and `src/agent/cluster/renewal.rs` do.

use mysql_ha_core::decision::Decision;
use mysql_ha_core::lease::{Commit, Connection, Event, Operation, Outcome, Renew, Renewal, Step, Wanted, writes_lease};
use mysql_ha_core::model::action::{Op, Record};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::report::idle::{self, Publication};

use super::client::{Caller, Reply, Request};
use super::ensemble::GRANTED;
use super::world::World;

/// The operation that holds the lease mutex and waits for a reply.
pub(crate) enum Running {
    Renew(Box<Renew>),
    Commit(Box<Commit>),
}

/// A renewal that waits for the lease mutex. As in the agent, its inputs can become stale meanwhile.
pub(crate) struct QueuedRenewal {
    decision: Option<Decision>,
    watermark: GtidSet,
    record: Record,
}

impl World {
    fn connection(&self, i: usize) -> Option<Connection> {
        let agent = &self.agents[i];
        agent.session.filter(|_| agent.connected).map(|session| Connection {
            session,
            granted: GRANTED,
        })
    }

    /// Like `connection`, but also `None` during a partition that the client has not noticed yet.
    fn working_connection(&self, i: usize) -> Option<Connection> {
        self.connection(i).filter(|_| !self.without_zookeeper(i))
    }

    /// One tick of the renewal task.
    pub(crate) fn renew(&mut self, i: usize) {
        let now = self.now(i);
        if self.agents[i].schedule.start(now).is_some() {
            if let Some(Connection { session, .. }) = self.working_connection(i) {
                self.register(i, session);
                for note in std::mem::take(&mut self.agents[i].archive_queue) {
                    self.zk.transact(session, &note.ops);
                }
            }
            let record = self.observation(i);
            let agent = &mut self.agents[i];
            let (decision, watermark) = (agent.decision.clone(), agent.watermark.clone());
            agent.queued_renewal = Some(QueuedRenewal {
                decision,
                watermark,
                record,
            });
        }
        if self.agents[i].running.is_some() {
            return;
        }
        let Some(QueuedRenewal {
            decision,
            watermark,
            record,
        }) = self.agents[i].queued_renewal.take()
        else {
            return;
        };
        if !self.agents[i].keeper.may_hold() {
            return self.renewed(i, &Renewal::NotHeld);
        }
        let Some(connection) = self.working_connection(i) else {
            return self.renewed(
                i,
                &Renewal::NotDone {
                    why: "not connected".into(),
                },
            );
        };
        let update = self.agent_update(i, connection.session, record);
        let wanted = decision.as_ref().map_or_else(Wanted::default, Decision::wanted);
        let step = Renew::start(&mut self.agents[i].keeper, connection, wanted, watermark, update, now);
        self.drive_renewal(i, connection.session, step);
    }

    fn renewed(&mut self, i: usize, renewal: &Renewal) {
        if matches!(renewal, Renewal::NotHeld | Renewal::OtherSession)
            && let Some(Connection { session, .. }) = self.working_connection(i)
            && let Some(record) = self.due_report(i, renewal)
            && let Some(update) = self.agent_update(i, session, record)
        {
            self.zk.transact(session, &[update]);
        }
        let now = self.now(i);
        self.agents[i].schedule.finish(renewal, now);
    }

    /// Returns the record to publish after `renewal`, unless an idle agent leaves it out.
    fn due_report(&mut self, i: usize, renewal: &Renewal) -> Option<Record> {
        let mut record = self.observation(i);
        if *renewal == Renewal::NotHeld
            && let Record::Agent(report) = &mut record
        {
            match idle::publication(&self.agents[i].snapshot, report, self.now(i)) {
                Publication::Now { idle } => report.idle = idle,
                Publication::NotBefore(due_at) => {
                    self.agents[i].schedule.no_later_than(due_at);
                    return None;
                }
            }
        }
        Some(record)
    }

    /// Returns the operation that publishes `record`, if `session` has registered the agent.
    fn agent_update(&self, i: usize, session: i64, record: Record) -> Option<Op> {
        let path = self.own_node(i);
        let is_registered = self.zk.nodes.get(&path).is_some_and(|node| node.owner == session);
        is_registered.then_some(Op::Set(path, record, -1))
    }

    /// Creates `agents/<name>` for a new session, replacing a node left by an earlier session of the same boot.
    fn register(&mut self, i: usize, session: i64) {
        let path = self.own_node(i);
        let mut ops = match self.zk.nodes.get(&path) {
            Some(node) if node.owner == session => return,
            Some(node) => {
                let Record::Agent(other) = &node.record else { return };
                if other.boot_id != self.agents[i].config.boot_id {
                    return; // a dead host's: it vanishes with its session
                }
                vec![Op::Delete(path.clone(), node.version)]
            }
            None => vec![],
        };
        ops.push(Op::Create(path, self.observation(i)));
        self.zk.transact(session, &ops);
    }

    /// Sends the controller's queued write. One that writes the lease waits for the lease mutex.
    pub(crate) fn start_write(&mut self, i: usize) {
        let (t, now) = (self.t, self.now(i));
        if self.agents[i].executor_rests_until > 0 {
            if t >= self.agents[i].executor_rests_until {
                self.agents[i].executor_rests_until = 0;
                self.free_executor(i);
            }
            return;
        }
        let agent = &self.agents[i];
        let Some(write) = agent.executor.as_ref().filter(|_| !agent.executor_sent) else {
            return;
        };
        let needs_mutex = writes_lease(&write.ops);
        if needs_mutex && agent.running.is_some() {
            return;
        }
        let ops = write.ops.clone();
        let Some(connection) = self.connection(i) else {
            return self.wrote(
                i,
                &Outcome::NotDone {
                    why: "not connected".into(),
                },
            );
        };
        self.agents[i].executor_sent = true;
        if needs_mutex {
            let step = Commit::start(&mut self.agents[i].keeper, connection, ops, now);
            self.drive_commit(i, connection.session, step);
        } else {
            self.send(i, Caller::Executor, connection.session, Request::Write(ops));
        }
    }

    /// Ends the controller's write, as `ZookeeperExecutor` does.
    pub(crate) fn wrote(&mut self, i: usize, outcome: &Outcome) {
        let purpose = self.agents[i].executor.as_ref().map(|write| write.purpose);
        let result = if matches!(outcome, Outcome::Done { .. }) {
            "done".to_owned()
        } else {
            format!("{outcome:?}")
        };
        self.log(i, format!("zookeeper {purpose:?}: {result}"));
        match outcome {
            Outcome::NotDone { .. } => {
                self.agents[i].executor_rests_until = self.t + 50;
                return;
            }
            Outcome::Unknown { .. } => self.refresh_after_pending_calls(i),
            Outcome::Done { .. } | Outcome::Rejected { .. } => self.refresh(i),
        }
        self.free_executor(i);
    }

    fn free_executor(&mut self, i: usize) {
        let agent = &mut self.agents[i];
        (agent.executor, agent.executor_sent, agent.dirty) = (None, false, true);
    }

    /// Passes a reply in `session` to the running operation.
    pub(crate) fn continue_lease_operation(&mut self, i: usize, session: i64, reply: Reply) {
        match self.agents[i]
            .running
            .take()
            .expect("an operation waits for this reply")
        {
            Running::Renew(renew) => {
                let step = self.apply_reply(i, *renew, reply);
                self.drive_renewal(i, session, step);
            }
            Running::Commit(commit) => {
                let step = self.apply_reply(i, *commit, reply);
                self.drive_commit(i, session, step);
            }
        }
    }

    fn apply_reply<O: Operation>(&mut self, i: usize, operation: O, reply: Reply) -> Step<O> {
        let now = self.now(i);
        let keeper = &mut self.agents[i].keeper;
        match reply {
            Reply::Read(result) => operation.on_read(keeper, result, now),
            Reply::Written(outcome) => operation.on_write(keeper, outcome, now),
        }
    }

    fn drive_renewal(&mut self, i: usize, session: i64, step: Step<Renew>) {
        if let Some(renewal) = self.drive(i, session, step, |renew| Running::Renew(Box::new(renew))) {
            self.renewed(i, &renewal);
        }
    }

    fn drive_commit(&mut self, i: usize, session: i64, step: Step<Commit>) {
        if let Some(outcome) = self.drive(i, session, step, |commit| Running::Commit(Box::new(commit))) {
            self.wrote(i, &outcome);
        }
    }

    /// Sends the request of `step`, or returns the operation's result.
    fn drive<O: Operation>(
        &mut self,
        i: usize,
        session: i64,
        step: Step<O>,
        park: fn(O) -> Running,
    ) -> Option<O::Output> {
        let agent = &mut self.agents[i];
        let held = agent.keeper.lease();
        agent.dirty |= held != agent.lease;
        agent.lease = held;
        while let Some(event) = self.agents[i].keeper.poll_event() {
            if let Event::Lost(why) = event {
                self.log(i, format!("the lease is lost: {why}"));
                let to_itself = format!("{} holds the lease", self.agents[i].config.name);
                let is_foreign = self.lease().is_some_and(|lease| lease.sent.is_none());
                assert!(
                    is_foreign || !why.text().starts_with(&to_itself),
                    "the lease was lost to its holder"
                );
            }
        }
        let (operation, request) = match step {
            Step::Read(operation) => (operation, Request::ReadLease),
            Step::Write(operation, ops) => (operation, Request::Write(ops)),
            Step::Done(output) => return Some(output),
        };
        self.agents[i].running = Some(park(operation));
        self.send(i, Caller::Lease, session, request);
        None
    }
}
