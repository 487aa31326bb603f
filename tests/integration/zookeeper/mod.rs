//! Tests `src/zookeeper` on a real ZooKeeper 3.8: watches, writes with unknown outcomes, and lease ownership.

mod acl;
mod fleet;
mod timing;
mod tls;
mod transactions;

use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_agent::zookeeper::archive::MAX_INCIDENTS;
use mysql_ha_agent::zookeeper::registration::{Registration, RegistrationError};
use mysql_ha_agent::zookeeper::session::{Options, SessionHandle, State};
use mysql_ha_agent::zookeeper::tree::Tree;
use mysql_ha_agent::zookeeper::writer::{Outcome, Refusal, Writer};
use mysql_ha_core::lease::{PauseTerm, Renewal, Wanted};
use mysql_ha_core::model::action::{Op, Path, Purpose, Record};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{AgentRecord, Incident, Lease, Progress, SwitchoverRequest, Vote};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node, Session};
use mysql_ha_core::model::time::{Moment, Wall};
use support::zookeeper::*;
use tokio::runtime;
use tokio::time::timeout;
use zookeeper_client::AddWatchMode;

fn session(view: &ClusterSnapshot) -> Option<i64> {
    match view.session {
        Session::Connected { id, .. } => Some(id),
        Session::Lost { .. } => None,
    }
}

fn vote(name: &str) -> Record {
    Record::Vote(Vote {
        name: name.into(),
        received: GtidSet::new(),
        priority: 100,
        topology_version: 0,
        incarnation: "i".into(),
        io_thread_stopped: true,
        io_thread_stopped_ms: 0,
        yielded: false,
    })
}

fn request(operation: &str) -> Record {
    Record::Switchover(SwitchoverRequest {
        site: false,
        operation: operation.into(),
        epoch: 1,
        from: "db1".into(),
        to: "db2".into(),
        by: "ann".into(),
        timeout_ms: 1,
        at: Wall::default(),
        progress: Progress::Requested,
        detail: Default::default(),
        after_loss: false,
        force: false,
        allow_newer: false,
        discard_unapplied: false,
        saved: None,
        attach: Vec::new(),
        drain: None,
        unknown: Default::default(),
    })
}

#[track_caller]
fn assert_done(outcome: &Outcome) {
    assert!(matches!(outcome, Outcome::Done { .. }), "{outcome:?}");
}

/// The renewal request of a writable primary.
const WRITES_ENABLED: Wanted<'static> = Wanted {
    writes_enabled: true,
    pause: None,
    failsafe_window: None,
    topology: None,
    watermark_limit: None,
};

#[track_caller]
fn assert_renewed(renewal: &Renewal) {
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn the_view_follows_what_others_write() {
    let server = Server::start().await;
    let a = Agent::ready(&server, "db1").await;
    let mut b = Agent::ready(&server, "db2").await;

    assert_done(&a.keeper.commit(&adopt("db1")).await);
    let snapshot = b
        .until(|view| view.topology.present().is_some() && view.lease.present().is_some())
        .await;
    assert_eq!(snapshot.master.present().unwrap().owner, session(&a.now()).unwrap());
    assert_eq!(snapshot.agents.keys().collect::<Vec<_>>(), ["db1", "db2"]);

    let first_seen = snapshot.lease.present().unwrap().first_seen;
    let again = b.fresh_snapshot().await;
    assert_eq!(
        again.lease.present().unwrap().first_seen,
        first_seen,
        "a second read must not change first_seen"
    );
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    let renewed = b
        .until(|view| view.lease.record().is_some_and(|lease| lease.writes_enabled))
        .await;
    assert!(renewed.lease.present().unwrap().first_seen > first_seen);

    let lock = write(Purpose::Vote, vec![Op::Create(Path::NewLock, vote("db1"))]);
    let outcome = a.writer.commit(&lock).await;
    let Outcome::Done { created, .. } = &outcome else {
        panic!("{outcome:?}")
    };
    let [Path::Lock(sequence)] = created[..] else {
        panic!("{created:?}")
    };
    b.until(|view| view.locks.contains_key(&sequence)).await;
    assert_eq!(outcome.touched(&lock), [Path::Lock(sequence)]);
    assert_done(
        &a.writer
            .commit(&write(Purpose::Withdraw, vec![Op::Delete(Path::Lock(sequence), 0)]))
            .await,
    );
    b.until(|view| view.locks.is_empty()).await;

    assert_done(
        &a.writer
            .commit(&write(
                Purpose::Progress,
                vec![Op::Create(Path::Switchover, request("x"))],
            ))
            .await,
    );
    b.until(|view| view.switchover.record().is_some_and(|request| request.operation == "x"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn the_view_contains_an_own_write_once_it_was_refreshed() {
    let server = Server::start().await;
    let a = Agent::ready(&server, "db1").await;
    let adopting = adopt("db1");
    let outcome = a.keeper.commit(&adopting).await;
    a.viewer.refresh(outcome.touched(&adopting)).await.unwrap();
    let version = a.now().topology.present().unwrap().version;
    assert_eq!(version, outcome.version(&Path::Topology).unwrap());
    // Repeatedly delete and recreate the node in one transaction. A late deletion event must not override a newer read.
    for epoch in 2..30 {
        let recreated = write(
            Purpose::TakeOver,
            vec![
                Op::Delete(Path::Master, 0),
                Op::Create(Path::Master, master("db1", epoch)),
            ],
        );
        let outcome = a.keeper.commit(&recreated).await;
        assert_done(&outcome);
        a.viewer.refresh(outcome.touched(&recreated)).await.unwrap();
        assert_eq!(a.now().master.record().map(|master| master.epoch), Some(epoch));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn of_two_claims_on_the_same_state_one_wins() {
    let server = Server::start().await;
    let first = Agent::ready(&server, "db0").await;
    assert_done(&first.keeper.commit(&adopt("db0")).await);
    assert_done(
        &first
            .writer
            .commit(&write(Purpose::DropStrayMaster, vec![Op::Delete(Path::Master, 0)]))
            .await,
    );
    let a = Agent::ready(&server, "db1").await;
    let b = Agent::ready(&server, "db2").await;
    let (one, two) = (
        claim("db1", 2, &*a.fresh_snapshot().await),
        claim("db2", 2, &*b.fresh_snapshot().await),
    );
    let (one, two) = tokio::join!(a.keeper.commit(&one), b.keeper.commit(&two));
    let won = [&one, &two]
        .iter()
        .filter(|outcome| matches!(outcome, Outcome::Done { .. }))
        .count();
    assert_eq!(won, 1, "{one:?} {two:?}");
    let refused = Outcome::Rejected {
        op: 0,
        path: Path::Topology,
        why: Refusal::BadVersion,
    };
    assert!(one == refused || two == refused, "{one:?} {two:?}");
    let holding = [&a, &b]
        .iter()
        .filter(|agent| agent.keeper.lease().borrow().is_some())
        .count();
    assert_eq!(holding, 1);
}

/// Gives db1 the lease, deletes its `master` node as a session expiry would, and lets db2 claim.
async fn deposed_primary(server: &Server) -> (Agent, Agent) {
    let a = Agent::ready(server, "db1").await;
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    assert!(
        a.keeper
            .lease()
            .borrow()
            .as_ref()
            .is_some_and(|lease| lease.writes_enabled && lease.epoch == 1)
    );
    let b = Agent::ready(server, "db2").await;
    assert_done(
        &b.writer
            .commit(&write(Purpose::DropStrayMaster, vec![Op::Delete(Path::Master, 0)]))
            .await,
    );
    let outcome = b.keeper.commit(&claim("db2", 2, &*b.fresh_snapshot().await)).await;
    assert_done(&outcome);
    (a, b)
}

/// See `docs/internals/hazards.md#1-stale-renewal`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn deposed_primary_cannot_renew() {
    let server = Server::start().await;
    let (a, b) = deposed_primary(&server).await;
    let renewal = a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await;
    assert!(matches!(renewal, Renewal::Lost { .. }), "{renewal:?}");
    assert_eq!(*a.keeper.lease().borrow(), None);
    assert_eq!(a.keeper.until().load(Ordering::Acquire), 0);
    assert_eq!(b.fresh_snapshot().await.lease.record().unwrap().name, "db2");
    assert_renewed(&b.keeper.renew(&b.record(), &GtidSet::new(), WRITES_ENABLED).await);
    assert_eq!(
        a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await,
        Renewal::NotHeld
    );
}

/// Control case for the previous test: without the lease version check, the stale write succeeds.
/// See `docs/internals/hazards.md#1-stale-renewal`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn checking_only_master_is_insufficient() {
    let server = Server::start().await;
    let (a, b) = deposed_primary(&server).await;
    let weak = write(
        Purpose::TakeOver,
        vec![
            Op::Check(Path::Master, 0),
            Op::Set(Path::Lease, Record::Lease(lease("db1", 1, 3)), -1),
        ],
    );
    assert_done(&a.writer.commit(&weak).await);
    assert_eq!(b.fresh_snapshot().await.lease.record().unwrap().name, "db1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn renewal_publishes_the_observation_and_recreates_its_node() {
    let server = Server::start().await;
    let mut a = Agent::ready(&server, "db1").await;
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    let mut record = a.record();
    record.detail = "first".into();
    assert_renewed(&a.keeper.renew(&record, &GtidSet::new(), Wanted::default()).await);
    a.until(|view| {
        view.agents
            .get("db1")
            .is_some_and(|snapshot| snapshot.record.detail.to_string() == "first")
    })
    .await;
    let version = a.now().agents["db1"].version;
    assert_done(
        &a.writer
            .commit(&write(
                Purpose::Members,
                vec![Op::Delete(Path::Agent("db1".into()), version)],
            ))
            .await,
    );
    record.detail = "second".into();
    assert_renewed(&a.keeper.renew(&record, &GtidSet::new(), Wanted::default()).await);
    a.until(|view| {
        view.agents
            .get("db1")
            .is_some_and(|snapshot| snapshot.record.detail.to_string() == "second")
    })
    .await;
    assert_eq!(
        a.fresh_snapshot().await.lease.record().unwrap().sequence,
        3,
        "a resent renewal must count once"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn release_uses_the_latest_version_and_ends_the_lease() {
    let server = Server::start().await;
    let a = Agent::ready(&server, "db1").await;
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    let snapshot = a.fresh_snapshot().await;
    for _ in 0..3 {
        assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    }
    let mut released = lease("db1", 1, 2);
    (released.writes_enabled, released.released) = (true, true);
    let version = snapshot.lease.present().unwrap().version;
    let release = write(
        Purpose::Release,
        vec![
            Op::Set(Path::Lease, Record::Lease(released), version),
            Op::Delete(Path::Master, 0),
        ],
    );
    assert_done(&a.keeper.commit(&release).await);
    assert_eq!(*a.keeper.lease().borrow(), None);
    assert_eq!(a.keeper.until().load(Ordering::Acquire), 0);
    let snapshot = a.fresh_snapshot().await;
    let lease = snapshot.lease.record().unwrap();
    assert!(lease.released && lease.sequence == 5, "{lease:?}");
    assert_eq!(snapshot.master, Node::Absent);
}

/// See `docs/internals/hazards.md#20-ambiguous-write`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn unknown_outcome_is_read_back() {
    let server = Server::start().await;
    let mut a = Agent::ready(&server, "db1").await;
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    let before = a.keeper.lease().borrow().clone().unwrap();

    server.freeze();
    let (record, watermark) = (a.record(), GtidSet::new());
    let progress = write(Purpose::Progress, vec![Op::Create(Path::Switchover, request("x"))]);
    let (renewal, outcome) = tokio::join!(
        a.keeper.renew(&record, &watermark, WRITES_ENABLED),
        a.writer.commit(&progress)
    );
    assert!(matches!(renewal, Renewal::Unknown { .. }), "{renewal:?}");
    assert!(matches!(outcome, Outcome::Unknown { .. }), "{outcome:?}");
    assert_eq!(
        a.keeper.lease().borrow().clone(),
        Some(before.clone()),
        "the lease must stay valid until it expires"
    );
    a.until(|view| session(view).is_none()).await;
    assert!(a.viewer.refresh_all().await.is_err());
    assert!(
        matches!(a.writer.commit(&adopt("db1")).await, Outcome::NotDone { .. }),
        "the write must not be queued"
    );

    server.thaw();
    a.until(|view| view.complete).await;
    let snapshot = a.fresh_snapshot().await;
    assert!(matches!(snapshot.switchover, Node::Present(_) | Node::Absent));
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    let local_lease = a.keeper.lease().borrow().clone().unwrap();
    assert!(
        local_lease.writes_enabled && local_lease.until > before.until,
        "{local_lease:?}"
    );
    assert_eq!(a.keeper.until().load(Ordering::Acquire), local_lease.until.0);
    // If the first renewal was committed, its sequence number is not reused.
    let now = a.fresh_snapshot().await;
    let lease = now.lease.present().unwrap();
    assert!(
        (lease.record.sequence, lease.version) == (2, 1) || (lease.record.sequence, lease.version) == (3, 2),
        "{lease:?}"
    );
    // The write with an unknown outcome cannot take effect after the sync and refresh.
    assert_eq!(now.switchover, snapshot.switchover);
}

/// Starts db1 with an `op_timeout` long enough to survive a server pause, so that a cancelled write still commits.
async fn long_timeout_agent() -> (Server, Agent) {
    let server = Server::start().await;
    let mut options = server.options();
    options.op_timeout = Duration::from_secs(10);
    let mut a = Agent::new(options, "db1").await;
    a.writer.prepare().await.unwrap();
    a.own.claim(&a.record(), false, &mut a.view).await.unwrap();
    (server, a)
}

/// Like `long_timeout_agent`, but db1 also holds the lease.
async fn long_timeout_holder() -> (Server, Agent) {
    let (server, a) = long_timeout_agent().await;
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    (server, a)
}

/// Commits a claim whose call db1 has cancelled. Also returns the time of the cancellation.
async fn cancelled_claim() -> (Server, Agent, Moment) {
    let (server, mut a) = long_timeout_agent().await;
    server.freeze();
    assert!(
        timeout(Duration::from_millis(50), a.keeper.commit(&adopt("db1")))
            .await
            .is_err()
    );
    let gave_up = clock();
    assert_eq!(*a.keeper.lease().borrow(), None);
    server.thaw();
    a.until(|view| view.complete && view.lease.present().is_some()).await;
    (server, a, gave_up)
}

/// See `docs/internals/hazards.md#20-ambiguous-write`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn cancelled_claim_is_renewed() {
    let (_server, a, _) = cancelled_claim().await;
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    assert_eq!(a.fresh_snapshot().await.lease.record().unwrap().sequence, 2);
}

/// See `docs/internals/hazards.md#20-ambiguous-write`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn cancelled_claim_counts_from_its_send_time() {
    let (_server, a, gave_up) = cancelled_claim().await;
    let next = a.keeper.commit(&claim("db1", 2, &*a.fresh_snapshot().await)).await;
    assert!(
        matches!(next, Outcome::NotDone { .. }),
        "a write decided without the held lease must fail: {next:?}"
    );
    let lease = a.keeper.lease().borrow().clone().unwrap();
    assert!(
        lease.epoch == 1 && lease.until <= gave_up + fixtures::world::lease_length(Duration::from_secs(20)),
        "{lease:?}"
    );
}

/// See `docs/internals/hazards.md#20-ambiguous-write`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn cancelled_renewal_is_not_forgotten() {
    let (server, mut a) = long_timeout_holder().await;
    server.freeze();
    let record = a.record();
    assert!(
        timeout(
            Duration::from_millis(50),
            a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED)
        )
        .await
        .is_err()
    );
    server.thaw();
    a.until(|view| view.complete && view.lease.record().is_some_and(|lease| lease.sequence == 2))
        .await;
    assert_renewed(&a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED).await);
    assert_eq!(a.fresh_snapshot().await.lease.record().unwrap().sequence, 3);
}

/// The lease lasts as long as the pause. The holder stops relying on it as soon as it sends a shorter one
/// (`docs/internals/hazards.md#12-unseen-resume`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn paused_lease_is_shortened_from_the_send_time() {
    let (server, mut a) = long_timeout_holder().await;
    let record = a.record();
    let hour = Duration::from_hours(1);
    let until = |agent: &Agent| {
        agent
            .keeper
            .lease()
            .borrow()
            .as_ref()
            .map(|local_lease| local_lease.until)
            .unwrap()
    };
    let usual = until(&a);

    let pause = PauseTerm {
        operation: "p".into(),
        until: clock() + hour,
    };
    assert_renewed(
        &a.keeper
            .renew(
                &record,
                &GtidSet::new(),
                Wanted {
                    pause: Some(&pause),
                    ..WRITES_ENABLED
                },
            )
            .await,
    );
    let lease = a.fresh_snapshot().await.lease.record().unwrap().clone();
    assert_eq!(lease.paused.as_deref(), Some("p"));
    assert!(
        lease.ttl_ms > 3_500_000 && lease.ttl_ms <= 3_600_000,
        "{}",
        lease.ttl_ms
    );
    let long = until(&a);
    assert!(
        long > usual + hour * 9 / 10 && long < pause.until,
        "the deadline must be the pause minus clock drift"
    );

    // The renewal that ends the pause gets no response.
    server.freeze();
    assert!(
        timeout(
            Duration::from_millis(50),
            a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED)
        )
        .await
        .is_err()
    );
    assert!(
        until(&a) < usual + hour / 2,
        "other agents may have seen the shorter lease"
    );
    server.thaw();
    a.until(|view| view.complete && view.lease.record().is_some_and(|lease| lease.paused.is_none()))
        .await;
    assert_renewed(&a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED).await);
    let lease = a.fresh_snapshot().await.lease.record().unwrap().clone();
    assert!(lease.paused.is_none() && lease.ttl_ms < 60_000, "{lease:?}");
    assert!(until(&a) < usual + hour / 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn session_and_view_survive_a_server_restart() {
    let mut server = Server::start().await;
    let mut a = Agent::ready(&server, "db1").await;
    let mut b = Agent::ready(&server, "db2").await;
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    let before = b
        .until(|view| view.lease.present().is_some() && view.agents.len() == 2)
        .await;

    server.kill();
    let lost = b.until(|view| !view.complete && session(view).is_none()).await;
    assert_eq!(lost.lease, before.lease, "the last known contents must be retained");
    server.up();
    for agent in [&mut a, &mut b] {
        agent.until(|view| view.complete).await;
    }
    let after = b.now();
    assert_eq!(session(&after), session(&before));
    assert_eq!(after.lease, before.lease, "first_seen must be retained");
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    b.until(|view| view.lease.record().is_some_and(|lease| lease.writes_enabled))
        .await;
}

/// The client crate reconnects automatically but does not restore recursive watches. The agent's tasks miss the
/// disconnect here: their runtime is idle, while the connection and the proxy run on others.
#[test]
#[ignore = "needs servers"]
fn unnoticed_disconnect_leaves_no_stale_view() {
    let outside = runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let own = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (server, gate) = outside.block_on(async {
        let server = Server::start().await;
        let gate = Gate::to(server.port).await;
        (server, gate)
    });
    let mut options = server.options();
    options.hosts = vec![format!("127.0.0.1:{}", gate.port)];
    let mut a = own.block_on(async {
        let a = Agent::new(options, "db1").await;
        a.writer.prepare().await.unwrap();
        a
    });
    outside.block_on(async {
        gate.shut();
        while a.writer.incidents(0).await.is_ok() {}
        gate.open();
        timeout(PATIENCE, async { while a.writer.incidents(0).await.is_err() {} })
            .await
            .unwrap();
        let unseen = write(Purpose::Progress, vec![Op::Create(Path::Switchover, request("x"))]);
        assert_done(&a.writer.commit(&unseen).await);
    });
    own.block_on(a.until(|view| view.switchover.present().is_some()));
}

/// Keeps creating nodes, so that every agent receives watch events.
async fn cause_events(agent: &Agent) {
    loop {
        let create = write(Purpose::Progress, vec![Op::Create(Path::NewLock, vote(&agent.name))]);
        assert_done(&agent.writer.commit(&create).await);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Connects db1 through a gate, with no other server to move to.
async fn behind_gate(server: &Server) -> (Agent, Gate) {
    let gate = Gate::to(server.port).await;
    let mut options = server.options();
    options.hosts = vec![format!("127.0.0.1:{}", gate.port)];
    (Agent::new(options, "db1").await, gate)
}

/// On a slow network every write can take longer than `op_timeout`, and still far less than the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn late_reply_confirms_a_renewal() {
    let server = Server::start().await;
    let other = Agent::ready(&server, "db2").await;
    let (mut a, gate) = behind_gate(&server).await;
    let record = a.record();
    a.own.claim(&record, false, &mut a.view).await.unwrap();
    assert_done(&a.keeper.commit(&adopt("db1")).await);

    // Long enough for the write and its read-back to time out.
    gate.delay_requests(server.options().op_timeout * 3);
    let watermark = GtidSet::new();
    let renewal = tokio::select! {
        () = cause_events(&other) => unreachable!("the loop does not end"),
        renewal = a.keeper.renew(&record, &watermark, WRITES_ENABLED) => renewal,
    };
    assert_renewed(&renewal);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn snapshot_is_loaded_from_a_server_that_is_always_late() {
    let server = Server::start().await;
    let other = Agent::ready(&server, "db2").await;
    let (mut a, gate) = behind_gate(&server).await;

    // A failed load drops its watch. This one's events keep the connection from being silent.
    let client = a.session_handle.live().unwrap().client;
    let _watch = client.watch("/", AddWatchMode::PersistentRecursive).await.unwrap();

    gate.delay_requests(server.options().op_timeout.mul_f64(1.2));
    let reload = async {
        a.until(|view| !view.complete).await;
        a.until(|view| view.complete).await;
    };
    tokio::select! {
        () = cause_events(&other) => unreachable!("the loop does not end"),
        () = reload => {}
    }
}

/// A follower with a bad link to its leader answers late, but its watch events keep the connection from timing out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn session_leaves_a_server_that_sends_only_events() {
    let server = Server::start().await;
    let other = Agent::ready(&server, "db2").await;
    let bad = Gate::to(server.port).await;
    let good = Gate::to(server.port).await;
    let mut options = server.options();
    options.hosts = vec![format!("127.0.0.1:{}", bad.port), format!("127.0.0.1:{}", good.port)];

    good.shut();
    let mut a = Agent::new(options, "db1").await;
    let before = session(&a.now()).unwrap();
    good.open();
    bad.hold_requests();

    let snapshot = tokio::select! {
        () = cause_events(&other) => unreachable!("the loop does not end"),
        snapshot = a.until(|view| view.complete && !view.locks.is_empty()) => snapshot,
    };
    assert_eq!(
        session(&snapshot),
        Some(before),
        "the session has expired instead of moving"
    );
}

/// Expires db1's session while it holds the lease with no renewal pending, and waits for a new session. The caller must
/// keep the `Gate` alive.
async fn expired(server: &Server) -> (Agent, Gate) {
    let gate = Gate::to(server.port).await;
    let mut options = server.options();
    options.session_timeout = Duration::from_secs(2);
    options.hosts = vec![format!("127.0.0.1:{}", gate.port)];
    let mut a = Agent::new(options, "db1").await;
    a.writer.prepare().await.unwrap();
    a.own.claim(&a.record(), false, &mut a.view).await.unwrap();
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    let before = session(&a.now()).unwrap();

    // Only the server can declare the session expired.
    gate.shut();
    a.until(|view| !view.complete).await;
    let mut other = Agent::new(server.options(), "db2").await;
    other.until(|view| view.master.present().is_none()).await;
    gate.open();
    let snapshot = a.until(|view| view.complete).await;
    assert_ne!(session(&snapshot).unwrap(), before);
    (a, gate)
}

/// With no pending write to resolve and no renewal possible, the agent must read `lease` to detect the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn lease_taken_during_a_lost_session_is_detected() {
    let server = Server::start().await;
    let (mut a, _gate) = expired(&server).await;
    let b = Agent::ready(&server, "db2").await;
    a.own.claim(&a.record(), false, &mut a.view).await.unwrap();
    // The lease can still be reclaimed, and the agent's observation is still published.
    let record = AgentRecord {
        detail: "seen in the new session".into(),
        ..a.record()
    };
    assert_eq!(
        a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED).await,
        Renewal::OtherSession
    );
    assert_eq!(a.fresh_snapshot().await.agents["db1"].record.detail, record.detail);
    assert_done(&b.keeper.commit(&claim("db2", 2, &*b.fresh_snapshot().await)).await);
    let renewal = a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await;
    assert!(matches!(renewal, Renewal::Lost { .. }), "{renewal:?}");
    assert_eq!(*a.keeper.lease().borrow(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn expired_session_is_replaced_and_master_must_be_recreated() {
    let server = Server::start().await;
    let (mut a, _gate) = expired(&server).await;
    let after = session(&a.now()).unwrap();

    assert_eq!(
        a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await,
        Renewal::OtherSession
    );
    assert!(
        matches!(a.own.publish(&a.record()).await, Outcome::NotDone { .. }),
        "another session owns the name"
    );
    a.own.claim(&a.record(), false, &mut a.view).await.unwrap();
    let snapshot = a.fresh_snapshot().await;
    assert_eq!(snapshot.agents["db1"].owner, after);
    let ops = vec![
        Op::Create(Path::Master, master("db1", 1)),
        Op::Set(
            Path::Lease,
            Record::Lease(lease("db1", 1, 2)),
            snapshot.lease.present().unwrap().version,
        ),
    ];
    assert_done(&a.keeper.commit(&write(Purpose::TakeOver, ops)).await);
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    assert_eq!(a.fresh_snapshot().await.master.present().unwrap().owner, after);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn name_is_taken_over_from_a_dead_agent_but_not_a_live_one() {
    let server = Server::start().await;
    let mut options = server.options();
    options.session_timeout = Duration::from_secs(3);
    let first = Agent::new(options.clone(), "db1").await;
    first.writer.prepare().await.unwrap();
    first
        .own
        .claim(&record("db1", "first"), false, &mut first.viewer.view())
        .await
        .unwrap();

    // An agent on another host claims the name while the first keeps publishing.
    let mut elsewhere = record("db1", "elsewhere");
    elsewhere.boot_id = "another host".into();
    let second = Agent::new(options.clone(), "db1").await;
    let mut view = second.viewer.view();
    let claiming = second.own.claim(&elsewhere, true, &mut view);
    tokio::pin!(claiming);
    let refused = loop {
        tokio::select! {
            refused = &mut claiming => break refused,
            () = tokio::time::sleep(Duration::from_millis(100)) => assert_done(&first.own.publish(&first.record()).await),
        }
    };
    assert!(matches!(refused, Err(RegistrationError::Taken { .. })), "{refused:?}");

    // A successor on the same host need not wait for the old session to expire.
    let old = session(&first.now()).unwrap();
    drop(first);
    let successor = Agent::new(options.clone(), "db1").await;
    assert_eq!(
        successor.now().agents["db1"].owner,
        old,
        "the old session must still own the node"
    );
    successor
        .own
        .claim(&record("db1", "second"), true, &mut successor.viewer.view())
        .await
        .unwrap();
    assert_eq!(successor.fresh_snapshot().await.agents["db1"].record.instance, "second");

    // An agent on another host must wait.
    drop(successor);
    second
        .own
        .claim(&elsewhere, true, &mut second.viewer.view())
        .await
        .unwrap();
    assert_eq!(second.fresh_snapshot().await.agents["db1"].record.instance, "elsewhere");

    // Other proof of the owner's death also skips the wait. The owner is alive here, so waiting would never succeed.
    let third = Agent::new(options, "db1").await;
    let name = Registration::new(third.writer.clone(), "db1".into(), clock).after(Some("elsewhere".into()));
    name.claim(&record("db1", "third"), false, &mut third.viewer.view())
        .await
        .unwrap();
    assert_eq!(third.fresh_snapshot().await.agents["db1"].record.instance, "third");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn history_and_incidents_are_bounded() {
    let server = Server::start().await;
    let a = Agent::ready(&server, "db1").await;
    let incident = |number: usize| {
        Op::Create(
            Path::NewIncident,
            Record::Incident(Incident {
                at: Wall::default(),
                kind: Reason::MysqlDown,
                subject: "db1".into(),
                noticed_by: "db1".into(),
                detail: number.to_string().into(),
            }),
        )
    };
    let many = write(Purpose::Incident, (0..MAX_INCIDENTS + 30).map(incident).collect());
    assert_done(&a.writer.commit(&many).await);
    assert_eq!(a.writer.prune().await, Ok(30));
    assert_eq!(a.writer.prune().await, Ok(0));
    let retained = a.writer.incidents(usize::MAX).await.unwrap();
    let numbers: Vec<usize> = retained
        .iter()
        .map(|incident| incident.detail.to_string().parse().unwrap())
        .collect();
    assert_eq!(
        numbers,
        (30..MAX_INCIDENTS + 30).collect::<Vec<_>>(),
        "expected the newest incidents, oldest first"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn with_authentication_others_can_only_read_published_nodes() {
    let server = Server::start().await;
    let mut options = server.options();
    options.logins = vec![auth()];
    let mut a = Agent::new(options, "db1").await;
    a.writer.prepare().await.unwrap();
    a.own.claim(&a.record(), false, &mut a.view).await.unwrap();
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    assert_done(
        &a.writer
            .commit(&write(
                Purpose::Progress,
                vec![Op::Create(Path::Switchover, request("x"))],
            ))
            .await,
    );
    assert!(a.fresh_snapshot().await.switchover.present().is_some());

    let outsider = Agent::new(server.options(), "db9").await;
    let snapshot = outsider.fresh_snapshot().await;
    assert!(snapshot.topology.present().is_some());
    assert!(
        matches!(snapshot.switchover, Node::Unreadable { .. }),
        "{:?}",
        snapshot.switchover
    );
    let version = snapshot.topology.present().unwrap().version;
    let outcome = outsider
        .writer
        .commit(&write(
            Purpose::Members,
            vec![Op::Set(Path::Topology, topology(9), version)],
        ))
        .await;
    assert_eq!(
        outcome,
        Outcome::Rejected {
            op: 0,
            path: Path::Topology,
            why: Refusal::NoAuth
        }
    );
    // `prepare` only needs the directories to exist, even under a protected node. Creating the agent's node is refused.
    assert_eq!(outsider.writer.prepare().await, Ok(()));
    let refused = outsider
        .own
        .claim(&outsider.record(), false, &mut outsider.viewer.view())
        .await;
    assert!(
        matches!(
            refused,
            Err(RegistrationError::Refused {
                why: Refusal::NoAuth,
                ..
            })
        ),
        "{refused:?}"
    );
    // Cluster names are readable too, for the hint about a misspelt name.
    assert_eq!(outsider.writer.misnamed().await, None);
    let session_handle = SessionHandle::open(server.options(), clock);
    session_handle.connected(PATIENCE).await.unwrap();
    let misspelt = Writer::new(&session_handle, Tree::new("/mysql-ha", "order"));
    assert_eq!(
        misspelt.misnamed().await.as_deref(),
        Some("no cluster 'order' under /mysql-ha (found: orders)")
    );
    let closed = misspelt.prepare().await.unwrap_err();
    assert!(
        closed
            .to_string()
            .starts_with("creating /mysql-ha/order: permission denied"),
        "{closed}"
    );
    assert!(misspelt.root_is_closed().await);
    assert!(!outsider.writer.root_is_closed().await, "this cluster exists");
    let session_handle = SessionHandle::open(
        Options {
            logins: vec![auth()],
            ..server.options()
        },
        clock,
    );
    session_handle.connected(PATIENCE).await.unwrap();
    let same_password = Writer::new(&session_handle, Tree::new("/mysql-ha", "billing"));
    assert!(!same_password.root_is_closed().await);
    assert!(
        same_password.misnamed().await.is_some(),
        "the trial created the cluster"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn unreachable_zookeeper_gives_a_hint() {
    let server = Server::start().await;
    let mut options = server.options();
    options.session_timeout = Duration::from_millis(500);
    options.op_timeout = Duration::from_millis(200);
    options.hosts = vec!["127.0.0.1:1".into(), "no-such-host.invalid:2181".into()];
    let session_handle = SessionHandle::open(options.clone(), clock);
    let mut states = session_handle.changes();
    let explained =
        |state: &State| matches!(state, State::Down { why, .. } if why.to_string().contains("no-such-host.invalid"));
    timeout(PATIENCE, states.wait_for(explained)).await.unwrap().unwrap();
    assert!(session_handle.live().is_err());
    // An unresolvable name is skipped if another host responds.
    options.session_timeout = Duration::from_secs(20);
    options.op_timeout = Duration::from_secs(1);
    options.hosts = vec!["no-such-host.invalid:2181".into(), format!("127.0.0.1:{}", server.port)];
    assert!(SessionHandle::open(options, clock).connected(PATIENCE).await.is_ok());
}

/// The holder relies on a smaller failsafe window as soon as it sends it. The lease keeps the larger window until the
/// holder has recorded `writes_enabled`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn failsafe_window_shrinks_from_the_send_time_once_writes_are_enabled() {
    let (server, mut a) = long_timeout_agent().await;
    let mut claim = adopt("db1");
    for op in &mut claim.ops {
        if let Op::Create(Path::Lease, Record::Lease(lease)) = op {
            // Inherited from the previous primary, which may stay writable that long.
            (lease.writes_enabled, lease.failsafe_window_ms) = (false, 5000);
        }
    }
    assert_done(&a.keeper.commit(&claim).await);
    let record = a.record();
    let proof = |agent: &Agent| {
        agent
            .keeper
            .lease()
            .borrow()
            .as_ref()
            .map(|local_lease| local_lease.failsafe_window)
            .unwrap()
    };
    let second = Wanted {
        failsafe_window: Some(Duration::from_secs(1)),
        ..WRITES_ENABLED
    };

    assert_renewed(
        &a.keeper
            .renew(
                &record,
                &GtidSet::new(),
                Wanted {
                    writes_enabled: false,
                    ..second
                },
            )
            .await,
    );
    assert_renewed(&a.keeper.renew(&record, &GtidSet::new(), second).await);
    assert_eq!(
        a.fresh_snapshot().await.lease.record().unwrap().failsafe_window_ms,
        5000,
        "writes were not enabled when the renewal was sent"
    );

    server.freeze();
    assert!(
        timeout(
            Duration::from_millis(50),
            a.keeper.renew(&record, &GtidSet::new(), second)
        )
        .await
        .is_err()
    );
    assert_eq!(
        proof(&a),
        Duration::from_secs(1),
        "other agents may have seen the smaller window"
    );
    server.thaw();
    a.until(|view| {
        view.complete
            && view
                .lease
                .record()
                .is_some_and(|lease| lease.failsafe_window_ms == 1000)
    })
    .await;
    assert_renewed(&a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED).await);
    assert_eq!(
        a.fresh_snapshot().await.lease.record().unwrap().failsafe_window_ms,
        1000,
        "an unknown window must leave the value unchanged"
    );
}

/// A takeover rewrites the lease with the new session's timeout and failsafe window, which may both be shorter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_shorter_lease_in_a_takeover_applies_as_soon_as_it_is_sent() {
    let (server, a) = long_timeout_holder().await;
    let wanted = Wanted {
        failsafe_window: Some(Duration::from_secs(2)),
        ..WRITES_ENABLED
    };
    assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), wanted).await);
    let shorter = Lease {
        writes_enabled: true,
        ttl_ms: 1000,
        failsafe_window_ms: 500,
        ..lease("db1", 1, 3)
    };
    let takeover = write(Purpose::TakeOver, vec![Op::Set(Path::Lease, Record::Lease(shorter), 1)]);

    server.freeze();
    assert!(
        timeout(Duration::from_millis(50), a.keeper.commit(&takeover))
            .await
            .is_err()
    );
    let local_lease = a.keeper.lease().borrow().clone().unwrap();
    server.thaw();
    assert!(
        local_lease.until < clock() + Duration::from_secs(1),
        "other agents may have seen the shorter TTL: {local_lease:?}"
    );
    assert_eq!(local_lease.failsafe_window, Duration::from_millis(500));
    assert_eq!(a.keeper.until().load(Ordering::Acquire), local_lease.until.0);
}
