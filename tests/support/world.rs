//! Builds inputs for the decision core, so that a test specifies only what differs from the defaults.
//!
//! The controller's state is private. A fixture reaches a state by stepping, often in the past ([`World::step_at`]).

use std::collections::BTreeMap;
use std::time::Duration;

use mysql_ha_agent::core::controller::Controller;
use mysql_ha_agent::core::controller::execution::{Execution, ReadBack};
use mysql_ha_agent::core::decision::Decision;
use mysql_ha_agent::core::eligibility::policy::WritableEpoch;
use mysql_ha_agent::core::local_state::DurableState;
use mysql_ha_agent::model::action::{Action, ActionId, ActionResult, MysqlAction, MysqlKind, Op, Path, Record, Write};
use mysql_ha_agent::model::facts::{Channel, IoThread, SemiSync, SemiSyncReplica, SemiSyncSource, ServerFacts};
use mysql_ha_agent::model::fence::FenceStatus;
use mysql_ha_agent::model::gtid::GtidSet;
use mysql_ha_agent::model::node_config::{NodeConfig, Policy};
use mysql_ha_agent::model::reason::Reason;
use mysql_ha_agent::model::records::{
    AgentRecord, Durability, DurabilityMode, DurabilitySettings, Handover, Lease, Limits, Master, Member, MemberState,
    Mode, Progress, Role, ServerRecord, SourceRecord, SwitchoverRequest, Topology, Vote,
};
use mysql_ha_agent::model::results::{Failure, Returned};
use mysql_ha_agent::model::server::{Health, Heartbeat, Process, Server};
use mysql_ha_agent::model::snapshot::{ClusterSnapshot, Node, Session, Versioned};
use mysql_ha_agent::model::time::{Moment, Wall, milliseconds};
use mysql_ha_agent::model::view::{LocalLease, View};

/// The lease TTL in every scenario.
pub const T: Duration = Duration::from_secs(10);
/// Every scenario begins at this moment.
pub const NOW: Moment = Moment(1_000_000_000_000);
/// The version of `topology`.
pub const VERSION: i32 = 4;
const NAMES: [&str; 3] = ["db1", "db2", "db3"];

/// Transactions 1 to `last` of db1.
pub fn gtids(last: u64) -> GtidSet {
    format!("{}:1-{last}", uuid("db1")).parse().unwrap()
}

pub fn uuid(name: &str) -> String {
    format!("00000000-0000-0000-0000-00000000000{}", &name[2..])
}

pub fn address(name: &str) -> String {
    format!("{name}:3306")
}

/// Returns a host's own replication account.
pub fn account(name: &str) -> String {
    format!("repl_{name}")
}

/// Returns the id of the session that owns an agent's nodes.
fn session(name: &str) -> i64 {
    name[2..].parse().unwrap()
}

pub fn seen<T>(record: T, owner: i64, age: Duration) -> Versioned<T> {
    Versioned { record, version: VERSION, owner, created: 1, first_seen: NOW - age }
}

/// A heartbeat of epoch 7 that one member has acknowledged.
pub fn beat_at(sent: Moment) -> Heartbeat {
    Heartbeat { sent, executed: gtids(9), epoch: 7, acknowledged_by: Some(1), ack_senders: Default::default() }
}

/// One agent's view and controller state.
#[derive(Debug, Clone)]
pub struct World {
    pub view: View,
    pub controller: Controller,
    pub now: Moment,
}

/// `me` among three running servers in epoch 7, with db1 as the primary.
fn running(me: &'static str) -> World {
    let mut snapshot = ClusterSnapshot {
        session: Session::Connected { since: Moment(0), granted: T, id: session(me) },
        complete: true,
        topology: Node::Present(seen(topology(), 0, T)),
        master: Node::Present(Versioned { version: 0, ..seen(master("db1", 7), session("db1"), T) }),
        lease: Node::Present(seen(lease("db1"), 0, Duration::from_secs(1))),
        ..ClusterSnapshot::default()
    };
    for name in NAMES {
        snapshot.agents.insert(name.into(), seen(agent(name), session(name), T));
    }
    let server =
        Server { health: Health::Healthy, process: Process::Alive, facts: Some((facts(me), NOW)), ..Server::default() };
    let view = View { config: own(me), snapshot, server, lease: None, wall: Wall::default() };
    // The current epoch's promotion was an hour ago.
    let writable = WritableEpoch { epoch: 7, primary: "db1".into(), at: NOW - T * 360, failover: false };
    let controller = Controller::restore(DurableState { writable_epoch: Some(writable), ..DurableState::default() });
    World { view, controller, now: NOW }
}

/// db2 replicates from db1.
pub fn replica() -> World {
    running("db2")
}

/// db1 is the primary and holds the lease.
pub fn primary() -> World {
    primary_since(NOW - T * 60)
}

/// Like `primary`. db1 adopted the replica set at `at`, and its controller has not stepped since.
pub fn primary_since(at: Moment) -> World {
    let mut adoption = unadopted("db1");
    assert_eq!(names(&adoption.step_at(at, |_| {})), ["Adopt"]);
    let mut world = World { controller: adoption.controller, ..running("db1") };
    world.view.lease = Some(LocalLease {
        epoch: 7,
        until: NOW + Duration::from_secs(9),
        writes_enabled: true,
        inherited: false,
        failsafe_window: Duration::ZERO,
    });
    world.view.snapshot.agents.values_mut().for_each(|agent| agent.first_seen = NOW - Duration::from_secs(3));
    world
}

/// db1 has claimed epoch 7 and may enable writes without waiting.
pub fn promoted() -> World {
    promoted_after(|_| {})
}

/// Like `promoted`, but db3 did not release its lease, which is valid for another `rest`.
pub fn promoted_over_lease(rest: Duration) -> World {
    promoted_after(|election| {
        let Node::Present(lease) = &mut election.view.snapshot.lease else { panic!("no lease") };
        (lease.record.released, lease.first_seen) = (false, NOW + rest - T);
    })
}

/// db1 has claimed epoch 7 with the votes of db1 and db2, after db3 released its lease. `change` alters that election.
pub fn promoted_after(change: impl FnOnce(&mut World)) -> World {
    let mut election = running("db1").lock(1, "db1", 9).lock(2, "db2", 9);
    election.view.snapshot.master = Node::Absent;
    *election.lease() = Lease { epoch: 6, released: true, ..lease("db3") };
    let topology = election.topology();
    (topology.epoch, topology.primary, topology.reason) = (6, None, Reason::MysqlDown);
    topology.last_writer = Some("db3".into());
    topology.members.get_mut("db3").unwrap().state = MemberState::Na;
    topology.durability.sync = vec!["db1".into(), "db2".into()];
    topology.durability.incarnations.insert("db1".into(), "db1".into());
    election.agent("db3").healthy = false;
    *election.facts() = ServerFacts { server_uuid: uuid("db1"), incarnation: "db1/1".into(), ..facts("db2") };
    let channel = election.channel();
    (channel.source, channel.source_uuid, channel.io) = (address("db3"), uuid("db3"), IoThread::No);
    change(&mut election);
    election.assert_step(&["Claim"]);

    let mut world = World { controller: election.controller, ..primary() };
    world.topology().primary = None;
    world.topology().last_writer = Some("db3".into());
    world.facts().super_read_only = true;
    world.local_lease().writes_enabled = false;
    world
}

/// db1 has become the primary without proof that db3 is read-only.
pub fn old_primary_unfenced() -> World {
    promoted_over_lease(Duration::ZERO).with(|w| w.assert_step(&["FenceRemote"])).published()
}

/// db2 sees that db1 has released its lease. Its IO thread has stopped, and no member has voted.
pub fn vacant() -> World {
    let mut world = replica();
    world.view.snapshot.master = Node::Absent;
    world.lease().released = true;
    let topology = world.topology();
    topology.primary = None;
    topology.reason = Reason::MysqlDown;
    topology.members.get_mut("db1").unwrap().state = MemberState::Na;
    world.agent("db1").healthy = false;
    world.channel().io = IoThread::No;
    world
}

/// Like `vacant`, after db2 and then db3 have voted.
pub fn voted() -> World {
    vacant().lock(1, "db2", 9).lock(2, "db3", 9)
}

/// db2 sees a switchover whose target is `to`.
pub fn handed_over(to: &str) -> World {
    let mut world = vacant();
    world.topology().handover =
        Some(Handover { operation: "op".into(), to: to.into(), final_set: gtids(9), hold_ms: 30_000 });
    world
}

/// db1 is asked to hand over to db2.
pub fn asked() -> World {
    let mut world = primary();
    world.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, Duration::ZERO));
    world
}

/// db1 is handing over to db2, which has caught up. The request times out in 20 s. db3 has not reported since the
/// request, so it is not told to attach to db2.
pub fn switching() -> World {
    switching_until(NOW + Duration::from_secs(20))
}

/// Like `switching`, for a request that times out at `deadline`. db1 saw it 8 s ago, and has only waited for db2 since.
pub fn switching_until(deadline: Moment) -> World {
    let age = Duration::from_secs(8);
    let timeout_ms = milliseconds(deadline.since(NOW - age));
    let request = SwitchoverRequest { timeout_ms, ..request(Progress::Requested) };
    let reported = |world: &mut World| world.view.snapshot.agents.get_mut("db2").unwrap().first_seen = world.now;
    let mut world = primary();
    world.view.snapshot.switchover = Node::Present(seen(request, 0, age));
    world.view.snapshot.agents.get_mut("db3").unwrap().first_seen = NOW - age;
    world.step_at(NOW - age, reported);
    world.with(reported)
}

/// Like `switching`, a second after db1 began to disable writes.
pub fn disabling_writes() -> World {
    switching().disabling_writes_since(NOW - Duration::from_secs(1))
}

/// No `topology`: the agents have just been started on a running replica set.
pub fn unadopted(me: &'static str) -> World {
    let mut world = running(me);
    world.view.snapshot.topology = Node::Absent;
    world.view.snapshot.master = Node::Absent;
    world.view.snapshot.lease = Node::Absent;
    world.view.config.managed = false;
    world
}

pub fn request(progress: Progress) -> SwitchoverRequest {
    SwitchoverRequest {
        operation: "op".into(),
        epoch: 7,
        from: "db1".into(),
        to: "db2".into(),
        by: "ann".into(),
        timeout_ms: 30_000,
        at: Wall::default(),
        progress,
        detail: String::new(),
        after_loss: false,
        site: false,
        force: false,
        allow_newer: false,
        attach: Vec::new(),
        drain: None,
    }
}

/// Records that the clients of db1 have drained, if the next step is the first to see the announcement.
pub fn led_away(world: &mut World) {
    world.view.server.actions.drained = Some(world.now);
    world.topology().draining = true;
}

fn topology() -> Topology {
    let member = |name: &str| Member {
        address: address(name),
        server_uuid: uuid(name),
        state: if name == "db1" { MemberState::ReadWrite } else { MemberState::Read },
        non_sync: false,
        draining: false,
    };
    Topology {
        format: Topology::FORMAT,
        cluster: "orders".into(),
        epoch: 7,
        primary: Some("db1".into()),
        since: Wall::default(),
        reason: Reason::Primary,
        members: NAMES.iter().map(|name| ((*name).to_owned(), member(name))).collect(),
        last_writer: Some("db1".into()),
        durability: Durability {
            mode: DurabilityMode::Lossless,
            degraded: false,
            sync: vec!["db2".into(), "db3".into()],
            sync_replicas: 1,
            retiring: vec![],
            accounts: ["db2", "db3"].map(|name| (name.to_owned(), [account(name)].into())).into(),
            evicted: Default::default(),
            floor: GtidSet::new(),
            incarnations: ["db2", "db3"].map(|name| (name.to_owned(), name.to_owned())).into(),
        },
        detached: Default::default(),
        handover: None,
        forced: None,
        kept_since: None,
        filters: Vec::new(),
        draining: false,
        lost: GtidSet::new(),
        link: None,
    }
}

pub fn master(name: &str, epoch: u64) -> Master {
    Master {
        name: name.into(),
        epoch,
        address: address(name),
        server_uuid: uuid(name),
        boot_id: format!("boot-{name}"),
        instance: "first".into(),
    }
}

fn lease(name: &str) -> Lease {
    let ttl_ms = u64::try_from(T.as_millis()).unwrap();
    Lease {
        name: name.into(),
        epoch: 7,
        sequence: 3,
        ttl_ms,
        failsafe_window_ms: 0,
        overdue_ms: 0,
        writes_enabled: true,
        watermark: gtids(9),
        mysql_version: String::new(),
        released: false,
        paused: None,
        sent: None,
    }
}

fn own(name: &str) -> NodeConfig {
    NodeConfig {
        cluster: "orders".into(),
        name: name.into(),
        address: address(name),
        zone: None,
        tags: BTreeMap::new(),
        home: None,
        boot_id: format!("boot-{name}"),
        instance: "first".into(),
        agent_version: "1".into(),
        mode: Mode::Automatic,
        cooldown: Duration::from_secs(60),
        priority: 100,
        durability: DurabilityMode::Lossless,
        sync_replicas: 1,
        max_lag: Duration::from_secs(30),
        catch_up_timeout: Duration::from_secs(60),
        max_catch_up: None,
        renew_interval: Duration::from_secs(1),
        op_timeout: Duration::from_millis(1200),
        fencing_budget: Duration::from_secs(1),
        kill_connections: true,
        heartbeat_interval: Duration::from_secs(1),
        heartbeat_timeout: Duration::from_secs(1),
        replication_user: account(name),
        failsafe: false,
        fast_takeover: false,
        non_sync: false,
        replica_source: None,
        degrade: Policy { period: Duration::from_secs(2), times: Some(3) },
        rejoin: mysql_ha_agent::model::rejoin::Policy::Auto,
        service_unit: None,
        pre_promote: false,
        demotion_hooks: false,
        drain_timeout: Duration::from_secs(1),
        managed: true,
    }
}

fn facts(name: &str) -> ServerFacts {
    let replicates = name != "db1";
    ServerFacts {
        server_uuid: uuid(name),
        server_id: 1,
        version: "9.7.0".into(),
        losses: 0,
        read_only: replicates,
        super_read_only: replicates,
        offline_mode: false,
        uptime: None,
        persisted_read_only: true,
        executed: gtids(9),
        committing: GtidSet::new(),
        channel: replicates.then(|| Channel {
            source: address("db1"),
            user: account(name),
            source_uuid: uuid("db1"),
            io: IoThread::Yes,
            sql_running: true,
            retrieved: gtids(9),
            read_position: 0,
            row_operations: 0,
            auto_position: true,
            delay: Duration::ZERO,
            until: false,
            backup: None,
            filters: vec![],
            io_error: String::new(),
            sql_error: String::new(),
            sql_errno: 0,
        }),
        channels: vec![],
        no_binary_log: false,
        no_replica_updates: false,
        no_performance_schema: false,
        log_filters: vec![],
        heartbeat_not_logged: None,
        global_filters: vec![],
        replicas: if replicates { vec![] } else { vec![uuid("db2"), uuid("db3")] },
        incarnation: format!("{name}/1"),
        relay_log_recovery: false,
        synced_commits: true,
        commits_in_order: true,
        files: None,
        heartbeat_age: Some(Duration::from_millis(500)),
        heartbeat_table: true,
        dump_threads: Vec::new(),
        semi_sync: SemiSync {
            source: Some(SemiSyncSource { on: !replicates, count: 1, strict: true }),
            replica: Some(SemiSyncReplica { enabled: replicates, active: replicates }),
        },
    }
}

fn agent(name: &str) -> AgentRecord {
    let replicates = name != "db1";
    AgentRecord {
        link: None,
        needs_operator: false,
        name: name.into(),
        address: address(name),
        home: None,
        boot_id: format!("boot-{name}"),
        instance: "first".into(),
        agent_version: "1".into(),
        at: Wall::default(),
        zone: None,
        priority: 100,
        mode: Mode::Automatic,
        proposes: DurabilitySettings { durability: DurabilityMode::Lossless, sync_replicas: 1 },
        limits: Limits { cooldown_ms: 60_000, max_lag_ms: 30_000 },
        intervals: Default::default(),
        replication_user: account(name),
        manually_fenced: false,
        tags: BTreeMap::new(),
        role: if replicates { Role::Replica } else { Role::Primary },
        rule: String::new(),
        reason: Reason::Replicating,
        detail: String::new(),
        guard: Some(true),
        rejoin: None,
        pre_promote: None,
        fast_takeover: false,
        suspects: None,
        non_sync: false,
        replica_source: None,
        never_degrades: false,
        login_denied: false,
        rotation: None,
        fingerprints: Default::default(),
        server: Some(ServerRecord {
            unmanaged_semi_sync: None,
            server_uuid: uuid(name),
            server_id: 1,
            version: "9.7.0".into(),
            healthy: true,
            writable: !replicates,
            executed: gtids(9),
            retrieved: gtids(9),
            source: replicates.then(|| SourceRecord {
                address: address("db1"),
                user: account(name),
                server_uuid: Some(uuid("db1")),
                io_running: true,
                sql_running: true,
                applier_failed: false,
                error: None,
            }),
            lag_ms: replicates.then_some(500),
            apply_rate: None,
            probe_age_ms: None,
            commit_delay_us: None,
            replicas: vec![],
            blocked: None,
            unacknowledged: GtidSet::new(),
            acknowledges: replicates,
            acknowledging: replicates,
            errant: GtidSet::new(),
            given: GtidSet::new(),
            no_ops: GtidSet::new(),
            filters: vec![],
            log_filters: vec![],
            filtered: None,
            read_only: false,
            lacks_rows: false,
            receives_nothing: false,
            freshness: Default::default(),
            ineligible: Vec::new(),
            divergence: None,
            incarnation: name.into(),
            last_seen_epoch: Some(7),
            last_primary_epoch: None,
            rehearsals: None,
        }),
    }
}

impl World {
    /// Records that `action` starts at `at`.
    pub fn start(&mut self, action: MysqlAction, at: Moment) -> Execution {
        Execution::start(&mut self.view.server, ActionId(at), action, at)
    }

    /// Records that an action succeeds at `at`, without a new reading.
    pub fn succeed(&mut self, execution: Execution, at: Moment) {
        let read = ReadBack { sent: at, facts: None, fence_report: None };
        execution.finish(&mut self.view.server, Ok(ActionResult::Done), read, at);
    }

    /// Records an action that was requested and succeeded at `at`.
    pub fn succeeded(&mut self, kind: MysqlKind, at: Moment) {
        self.view.server.actions.record(kind, Returned { id: ActionId(at), result: Ok(at) });
    }

    /// Records an action that was requested and failed at `at`.
    pub fn failed(&mut self, kind: MysqlKind, why: impl Into<String>, at: Moment, touched: bool) {
        let result = Err(Failure { kind, why: why.into(), at, touched });
        self.view.server.actions.record(kind, Returned { id: ActionId(at), result });
    }

    /// Records a fence that the previous agent process completed.
    pub fn restore_fence(&mut self, reason: Reason) {
        self.view.server.fence = FenceStatus::restore(reason);
    }

    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Restarts the controller from its state files.
    pub fn restart_agent(&mut self) {
        self.restart_with(|_| {});
    }

    /// Like [`Self::restart_agent`], after `change` to the state files.
    pub fn restart_with(&mut self, change: impl FnOnce(&mut DurableState)) {
        let mut persisted = self.controller.persisted();
        change(&mut persisted);
        self.controller = Controller::restore(persisted);
    }

    pub fn topology(&mut self) -> &mut Topology {
        match &mut self.view.snapshot.topology {
            Node::Present(seen) => &mut seen.record,
            other => panic!("no topology in this world: {other:?}"),
        }
    }

    pub fn lease(&mut self) -> &mut Lease {
        match &mut self.view.snapshot.lease {
            Node::Present(seen) => &mut seen.record,
            other => panic!("no lease in this world: {other:?}"),
        }
    }

    pub fn local_lease(&mut self) -> &mut LocalLease {
        self.view.lease.as_mut().unwrap()
    }

    pub fn facts(&mut self) -> &mut ServerFacts {
        &mut self.view.server.facts.as_mut().unwrap().0
    }

    pub fn channel(&mut self) -> &mut Channel {
        self.facts().channel.as_mut().unwrap()
    }

    pub fn agent(&mut self, name: &str) -> &mut ServerRecord {
        self.view.snapshot.agents.get_mut(name).unwrap().record.server.as_mut().unwrap()
    }

    /// Sets the durability mode that the agent `name` proposes.
    pub fn proposes(&mut self, name: &str, durability: DurabilityMode) {
        let record = &mut self.view.snapshot.agents.get_mut(name).unwrap().record;
        record.proposes = DurabilitySettings { durability, sync_replicas: 1 };
    }

    /// A vote of `name` with transactions up to `received`.
    pub fn lock(mut self, sequence: i64, name: &str, received: u64) -> Self {
        let vote = Vote {
            name: name.into(),
            received: gtids(received),
            priority: 100,
            topology_version: VERSION,
            incarnation: name.into(),
            io_thread_stopped: true,
            io_thread_stopped_ms: 0,
            yielded: false,
        };
        self.view.snapshot.locks.insert(sequence, seen(vote, session(name), Duration::ZERO));
        self
    }

    /// Makes the other voters ineligible, so that we must fetch from them instead of yielding.
    pub fn only_candidate(mut self) -> Self {
        let others = self.view.snapshot.locks.values_mut().filter(|lock| lock.record.name != self.view.config.name);
        others.for_each(|lock| lock.record.priority = 0);
        self
    }

    /// Yields to db3, which yields back.
    pub fn after_both_yielded(mut self) -> Self {
        assert_eq!(names(&self.step()), ["Withdraw"]);
        let locks = std::mem::take(&mut self.view.snapshot.locks);
        self.view.snapshot.locks = locks.into_iter().map(|(sequence, lock)| (sequence + 2, lock)).collect();
        self
    }

    /// Returns an existing vote.
    pub fn vote(&mut self, sequence: i64) -> &mut Vote {
        &mut self.view.snapshot.locks.get_mut(&sequence).unwrap().record
    }

    /// Completes db1's promotion, and replaces the view with that of `primary`.
    pub fn published(mut self) -> Self {
        self.local_lease().writes_enabled = true;
        self.facts().super_read_only = false;
        self.assert_step(&["Publish"]);
        self.view = primary().view;
        self.assert_step(&["History"]);
        self
    }

    /// Lets the switchover drain its clients and begin to disable writes at `at`.
    pub fn disabling_writes_since(mut self, at: Moment) -> Self {
        assert_eq!(names(&self.step_at(at, led_away)), ["DisableWrites"]);
        self
    }

    /// Shows what a claim or release at `NOW` changes in `topology`, `master`, the leases and the request.
    pub fn commit(&mut self, decision: &Decision) {
        let owner = session(&self.view.config.name);
        for op in write(decision).ops.iter().cloned() {
            match op {
                Op::Set(_, Record::Topology(topology), _) => *self.topology() = *topology,
                Op::Set(_, Record::Lease(lease), _) => {
                    self.view.lease = (!lease.released).then(|| LocalLease {
                        epoch: lease.epoch,
                        until: NOW + T,
                        writes_enabled: lease.writes_enabled,
                        inherited: false,
                        failsafe_window: Duration::ZERO,
                    });
                    self.view.snapshot.lease = Node::Present(seen(lease, 0, Duration::ZERO));
                }
                Op::Set(_, Record::Switchover(request), _) => {
                    self.view.snapshot.switchover = Node::Present(seen(request, 0, Duration::ZERO));
                }
                Op::Create(_, Record::Master(master)) => {
                    let master = seen(master, owner, Duration::ZERO);
                    self.view.snapshot.master = Node::Present(Versioned { version: 0, ..master });
                }
                Op::Delete(Path::Master, _) => self.view.snapshot.master = Node::Absent,
                _ => {}
            }
        }
    }

    /// Lets `length` pass, with a new probe and a renewal of our lease.
    pub fn wait(&mut self, length: Duration) {
        self.now = self.now + length;
        self.view.server.facts.as_mut().unwrap().1 = self.now;
        if let Some(lease) = &mut self.view.lease {
            lease.until = lease.until + length;
        }
    }

    pub fn step(&mut self) -> Decision {
        self.controller.step(&self.view, self.now)
    }

    /// Steps, and asserts the [`names`] of the decision's actions.
    #[track_caller]
    pub fn assert_step(&mut self, actions: &[&str]) {
        let decision = self.step();
        assert_eq!(names(&decision), actions, "{decision:?}");
    }

    /// Runs a step in the past. At `at`, the view differed from the present one by `change`.
    pub fn step_at(&mut self, at: Moment, change: impl FnOnce(&mut Self)) -> Decision {
        let mut past = Self { now: at, ..self.clone() };
        past.view.server.facts.as_mut().unwrap().1 = at;
        change(&mut past);
        let decision = past.step();
        self.controller = past.controller;
        decision
    }
}

/// Returns the names of a decision's actions, using the kind of a MySQL action and the purpose of a ZooKeeper write.
pub fn names(decision: &Decision) -> Vec<String> {
    let name = |action: &Action| match action {
        Action::Fence(_) => "Fence".to_owned(),
        Action::Refuse(_) => "Refuse".to_owned(),
        Action::Rejoined(_) => "Rejoined".to_owned(),
        Action::StartUnit => "StartUnit".to_owned(),
        Action::RunHook(_) => "RunHook".to_owned(),
        Action::Mysql(action) => format!("{:?}", action.kind()),
        Action::Write(write) => format!("{:?}", write.purpose),
    };
    decision.outcome.actions.iter().map(name).collect()
}

/// Returns a decision's first ZooKeeper transaction.
pub fn write(decision: &Decision) -> &Write {
    let mut actions = decision.outcome.actions.iter();
    let found = actions.find_map(|action| match action {
        Action::Write(write) => Some(write),
        _ => None,
    });
    found.expect("a write")
}
