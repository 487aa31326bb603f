//! Which server feeds a standby, and when the standby vouches for its data (`docs/internals/standby.md#the-data`).

use std::time::Duration;

use fixtures::world::{NOW, World, address, gtids, names, replica, uuid};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind, Op, Record};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{
    AgentRecord, DivergenceRecord, Ineligibility, IneligibleKind, MemberState, Topology,
};
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::recovery::preconditions::donor;
use mysql_ha_core::standby::follow::{Data, following};
use mysql_ha_core::verification::{self, Compared, Deviation, Kind};

use crate::standby::{leader, link};

/// db7 is the primary of the source, and db8 feeds db1.
fn fed() -> World {
    let mut source = replica();
    let topology = source.topology();
    (topology.primary, topology.last_writer) = (Some("db7".into()), Some("db7".into()));
    (topology.link, topology.durability.sync) = (Some(link(1, false)), vec!["db8".into(), "db9".into()]);
    for (old, new) in [("db1", "db7"), ("db2", "db8"), ("db3", "db9")] {
        let mut member = source.topology().members.remove(old).unwrap();
        (member.address, member.server_uuid) = (address(new), uuid(new));
        source.topology().members.insert(new.into(), member);
        let mut agent = source.view.snapshot.agents.remove(old).unwrap();
        (agent.record.name, agent.record.address, agent.first_seen) = (new.into(), address(new), NOW);
        source.view.snapshot.agents.insert(new.into(), agent);
        (source.agent(new).server_uuid, source.agent(new).server_id) = (uuid(new), 7);
        source.agent(new).reading_age_ms = Some(0);
    }
    leader().with(|w| {
        w.view.server.remote = RemoteView::of_cluster(&source.view.snapshot, NOW).unwrap();
        for name in ["db1", "db2", "db3"] {
            w.agent(name).reading_age_ms = Some(0);
        }
        w.view
            .snapshot
            .agents
            .values_mut()
            .for_each(|agent| agent.first_seen = NOW);
        connect(w, "db8");
        settle(w);
        assert_eq!(obstacle(w), "");
    })
}

fn connect(world: &mut World, name: &str) {
    (world.channel().source, world.channel().source_uuid) = (address(name), uuid(name));
    world.succeeded(MysqlKind::FollowSource, NOW - Duration::from_secs(2));
}

fn source(world: &mut World) -> &mut ClusterSnapshot {
    &mut world.view.server.remote.cluster
}

fn source_topology(world: &mut World) -> &mut Topology {
    let Node::Present(node) = &mut source(world).topology else {
        panic!("no topology")
    };
    &mut node.record
}

fn db8(world: &mut World) -> &mut AgentRecord {
    &mut source(world).agents.get_mut("db8").unwrap().record
}

fn report(agent: &mut AgentRecord, kind: IneligibleKind) {
    agent.server.as_mut().unwrap().ineligible = vec![Ineligibility::new(kind, "why")];
}

/// Records a comparison of `names`, which differ in `table` unless that is empty.
fn verify(topology: &mut Topology, names: &[&str], table: &str, is_complete: bool) {
    let differences = || {
        Some((
            table.to_owned(),
            Deviation {
                kind: Kind::ChangedRows,
                id: 1,
            },
        ))
        .into_iter()
        .filter(|_| !table.is_empty())
        .collect()
    };
    let result = || Compared {
        differences: differences(),
        accepted: Default::default(),
        covers: Box::new(|_| true),
        is_complete,
    };
    *topology = verification::recorded(
        topology,
        &names.iter().map(|it| (*it, result())).collect(),
        &Wall::default(),
    );
}

/// Commits the leader's changes of `topology` until there are none.
fn settle(world: &mut World) {
    for _ in 0..10 {
        let ops = world
            .step()
            .outcome
            .actions
            .into_iter()
            .flat_map(|action| match action {
                Action::Write(write) => write.ops,
                _ => Vec::new(),
            });
        let mut topologies = ops.filter_map(|op| match op {
            Op::Set(_, Record::Topology(next), _) => Some(*next),
            _ => None,
        });
        let Some(next) = topologies.next() else { return };
        *world.topology() = next;
    }
    panic!("topology keeps changing");
}

/// Returns why a site switchover is not ready, or nothing.
fn obstacle(world: &mut World) -> String {
    settle(world);
    world.step().link.unwrap().obstacle.unwrap_or_default().to_string()
}

#[test]
fn the_time_between_heartbeats_is_not_taken_for_the_lag_of_a_busy_standby() {
    let obstacle_at = |heartbeat_age_ms| {
        obstacle(&mut fed().with(|w| {
            let received = w.facts().executed.union(&gtids(20));
            w.channel().retrieved = received;
            w.facts().heartbeat_age = Some(Duration::from_millis(heartbeat_age_ms));
        }))
    };

    assert_eq!(obstacle_at(1100), "");
    assert!(obstacle_at(4000).contains("s behind, in the standby leader's applier"));
}

/// Returns the server to which the leader changes its source.
fn next_feeder(world: &mut World) -> Option<String> {
    world
        .step()
        .outcome
        .actions
        .into_iter()
        .find_map(|action| match action {
            Action::Mysql(MysqlAction::FollowSource { address, via, .. }) => via.or(Some(address)),
            _ => None,
        })
}

fn replace_db8(world: &mut World) {
    db8(world).server.as_mut().unwrap().server_uuid = uuid("db6");
    source_topology(world).members.get_mut("db8").unwrap().server_uuid = uuid("db6");
}

type Change = fn(&mut World);

/// What disqualifies db8, and whether it casts doubt on what db8 has passed on.
const DISQUALIFICATIONS: [(Change, bool); 9] = [
    // All members have this filter, so it does not keep db8 from a promotion.
    (
        |w| db8(w).server.as_mut().unwrap().filters = vec!["REPLICATE_IGNORE_DB=app".into()],
        true,
    ),
    (|w| report(db8(w), IneligibleKind::MissingData), true),
    (|w| report(db8(w), IneligibleKind::BinaryLog), true),
    (|w| verify(source_topology(w), &["db8"], "app.t", true), true),
    (
        |w| {
            let server = db8(w).server.as_mut().unwrap();
            server.errant = format!("{}:1", uuid("db8")).parse().unwrap();
            let (unacknowledged, why) = Default::default();
            server.divergence = Some(DivergenceRecord {
                unacknowledged,
                why,
                copy: None,
                whole: true,
                error: None,
            });
        },
        true,
    ),
    (|w| report(db8(w), IneligibleKind::SourceDelay), false),
    (|w| db8(w).manually_fenced = true, false),
    (|w| db8(w).reason = Reason::Rebuilding, false),
    (|w| db8(w).server.as_mut().unwrap().healthy = false, false),
];

#[test]
fn a_member_that_cannot_be_promoted_does_not_feed() {
    assert_eq!(next_feeder(&mut fed()), None);
    for (case, (disqualify, _)) in DISQUALIFICATIONS.into_iter().enumerate() {
        let mut world = fed().with(disqualify);
        assert_eq!(next_feeder(&mut world), Some(address("db9")), "{case}");
        source(&mut world).agents.remove("db9");
        assert_eq!(next_feeder(&mut world), None, "{case}");
        source_topology(&mut world).durability.degraded = true;
        assert_eq!(next_feeder(&mut world), Some(address("db7")), "{case}");
    }
}

fn set_lag(world: &mut World, name: &str, seconds: u64) {
    let agent = &mut source(world).agents.get_mut(name).unwrap().record;
    agent.server.as_mut().unwrap().lag_ms = Some(seconds * 1000);
    report(agent, IneligibleKind::NoProgress);
    source_topology(world).members.get_mut(name).unwrap().state = MemberState::Na;
}

#[test]
fn a_lagging_replica_is_left_only_for_another_replica() {
    let mut world = fed();
    set_lag(&mut world, "db8", 600);
    set_lag(&mut world, "db9", 598);
    assert_eq!(next_feeder(&mut world), None);

    set_lag(&mut world, "db9", 300);
    assert_eq!(next_feeder(&mut world), Some(address("db9")));

    source_topology(&mut world).durability.degraded = true;
    assert_eq!(next_feeder(&mut world), Some(address("db7")), "it cannot fail over");
}

#[test]
fn the_standby_leaves_the_primary_and_waits_for_a_replica() {
    let mut world = fed();
    connect(&mut world, "db7");
    source(&mut world).agents.retain(|name, _| name == "db7");
    settle(&mut world);
    assert_eq!(names(&world.step()), ["StopIo"]);

    world.channel().io = IoThread::No;
    assert!(obstacle(&mut world).contains("until a replica of cluster other is available"));
}

#[test]
fn the_standby_does_not_wait_for_replicas_that_can_never_serve_it() {
    let mut world = fed();
    for name in ["db8", "db9"] {
        let agent = &mut source(&mut world).agents.get_mut(name).unwrap().record;
        report(agent, IneligibleKind::MissingData);
    }
    assert_eq!(next_feeder(&mut world), Some(address("db7")));
}

#[test]
fn a_member_that_cannot_be_promoted_is_not_the_seeds_donor() {
    let chosen = |mut world: World| {
        *world.topology() = following(world.topology(), link(1, true), Data::Replace, "db1", Wall::default());
        donor(
            &Context {
                view: &world.view,
                now: NOW,
            },
            None,
            None,
        )
        .unwrap()
        .name
    };
    assert_eq!(chosen(fed()), address("db8"));
    for (disqualify, _) in DISQUALIFICATIONS {
        assert_eq!(chosen(fed().with(disqualify)), address("db9"));
    }
}

#[test]
fn a_feeders_defect_outlasts_its_repair_until_verify_has_passed() {
    for (case, (disqualify, taints)) in DISQUALIFICATIONS.into_iter().enumerate() {
        let mut world = fed()
            .with(|w| verify(w.topology(), &["db1"], "", true))
            .with(disqualify)
            .with(settle);
        connect(&mut world, "db9");
        settle(&mut world);
        replace_db8(&mut world);
        world.restart_agent();
        let why = obstacle(&mut world);
        assert_eq!(why.contains("db8") && why.contains("verify"), taints, "{case}: {why}");
        verify(world.topology(), &["db1"], "", true);
        assert_eq!(obstacle(&mut world), "", "{case}");
    }
}

#[test]
fn verify_proves_nothing_while_a_defective_server_still_feeds() {
    let mut world = fed().with(|w| report(db8(w), IneligibleKind::MissingData)).with(settle);
    verify(world.topology(), &["db1"], "", true);
    assert!(obstacle(&mut world).contains("verify"));
}

#[test]
fn a_former_feeder_counts_until_it_has_reported_since() {
    for (age, taints) in [(Duration::ZERO, false), (Duration::from_secs(2), true)] {
        let mut world = fed().with(|w| connect(w, "db9"));
        source(&mut world).agents.get_mut("db8").unwrap().first_seen = NOW - age;
        assert_eq!(obstacle(&mut world), "");
        report(db8(&mut world), IneligibleKind::MissingData);
        assert_eq!(obstacle(&mut world).contains("verify"), taints);
    }
}

#[test]
fn a_new_report_of_an_old_reading_does_not_clear_a_former_feeder() {
    // The leader left db8 two seconds ago.
    for (age_ms, taints) in [(Some(100), false), (Some(5_000), true), (None, true)] {
        let mut world = fed().with(|w| connect(w, "db9"));
        db8(&mut world).server.as_mut().unwrap().reading_age_ms = age_ms;
        assert_eq!(obstacle(&mut world), "");

        report(db8(&mut world), IneligibleKind::MissingData);
        assert_eq!(obstacle(&mut world).contains("verify"), taints, "{age_ms:?} ms");
    }
}

#[test]
fn a_report_from_before_the_leader_knows_its_source_does_not_clear_a_former_feeder() {
    let is_changing_its_source: Change = |w| w.view.server.actions.running = Some(MysqlKind::FollowSource);
    let has_just_started: Change = |w| {
        let Node::Present(master) = &mut w.view.snapshot.master else {
            panic!("no master")
        };
        master.first_seen = NOW;
    };

    for change in [is_changing_its_source, has_just_started] {
        let mut world = fed().with(|w| connect(w, "db9")).with(change).with(settle);
        assert!(world.topology().link.as_ref().unwrap().upstreams.contains(&uuid("db8")));
    }
}

#[test]
fn a_dead_feeder_casts_no_doubt_unless_it_is_replaced() {
    let mut world = fed().with(|w| connect(w, "db9"));
    source(&mut world).agents.remove("db8");
    assert_eq!(obstacle(&mut world), "");
    source_topology(&mut world).members.remove("db8");
    assert!(obstacle(&mut world).contains("verify"));
    // The leader has not seen why it was cloned.
    assert!(obstacle(&mut fed().with(|w| connect(w, "db9")).with(replace_db8)).contains("verify"));
}

#[test]
fn replicas_that_do_not_acknowledge_are_named() {
    let mut world = fed();
    world.agent("db2").acknowledging = false;
    world.agent("db3").acknowledging = false;

    let why = obstacle(&mut world);
    assert!(why.ends_with("not acknowledging: db2, db3"), "{why}");
}

#[test]
fn a_former_feeder_that_cannot_be_read_is_an_obstacle() {
    let mut world = fed().with(|w| connect(w, "db9"));
    report(db8(&mut world), IneligibleKind::Unobserved);
    db8(&mut world).server.as_mut().unwrap().reading_age_ms = Some(10_000);
    assert!(obstacle(&mut world).contains("db8"));

    db8(&mut world).server.as_mut().unwrap().healthy = false;
    assert_eq!(obstacle(&mut world), "");
}

/// Returns the fixture's GTIDs, and those with the given `numbers` that db7 has written.
fn with_writes_of_db7(numbers: &str) -> GtidSet {
    gtids(9).union(&format!("{}:{numbers}", uuid("db7")).parse().unwrap())
}

/// db7 has written 20 transactions, and db8 has reported those with the given `numbers`.
fn fed_with(numbers: &str) -> World {
    let mut world = fed();
    world.view.server.remote.head.as_mut().unwrap().executed = with_writes_of_db7("1-20");
    db8(&mut world).server.as_mut().unwrap().executed = with_writes_of_db7(numbers);
    world
}

#[test]
fn the_data_stays_unverified_after_a_gap_has_been_filled() {
    let mut world = fed_with("1-16");
    world.facts().executed = with_writes_of_db7("1-5:9-18");
    settle(&mut world);

    world.facts().executed = with_writes_of_db7("1-20");
    let why = obstacle(&mut world);
    assert!(why.contains("db1 may have left out transactions"), "{why}");
}

#[test]
fn an_upstream_replica_that_commits_out_of_order_causes_no_suspicion() {
    // db8 is still applying three transactions.
    let mut world = fed_with("1-5:9-16");
    world.facts().executed = with_writes_of_db7("1-5:9-18");
    settle(&mut world);

    // db8 has committed them since, and they are on their way.
    db8(&mut world).server.as_mut().unwrap().executed = with_writes_of_db7("1-18");
    let why = obstacle(&mut world);
    assert!(why.contains("db1 lacks 3 transactions"), "{why}");
    assert!(!why.contains("STOP REPLICA"), "{why}");
    assert!(!why.contains("skipped") && !why.contains("clone"), "{why}");

    world.facts().executed = with_writes_of_db7("1-18");
    assert_eq!(obstacle(&mut world), "");
}

#[test]
fn data_that_is_unverified_for_another_reason_is_no_proof_of_a_skip() {
    let mut world = fed_with("1-18");
    world.facts().executed = with_writes_of_db7("1-5:9-18");
    verify(world.topology(), &["db3"], "app.t", true);

    let why = obstacle(&mut world);
    assert!(why.contains("app.t") && !why.contains("STOP REPLICA"), "{why}");

    world.facts().executed = with_writes_of_db7("1-18");
    assert_eq!(obstacle(&mut world), why, "the gap adds nothing to the message");
}

#[test]
fn a_gap_that_a_former_upstream_has_left_is_no_skip() {
    let mut world = fed_with("1-16");
    world.facts().executed = with_writes_of_db7("1-5:9-18");
    world.succeeded(MysqlKind::FollowSource, NOW);
    settle(&mut world);

    assert!(!is_marked(&mut world));
}

#[test]
fn a_skipped_transaction_of_a_removed_member_is_found() {
    let removed = |numbers: &str| format!("{}:{numbers}", uuid("db5")).parse::<GtidSet>().unwrap();
    let mut world = fed_with("1-16");
    db8(&mut world).server.as_mut().unwrap().executed = with_writes_of_db7("1-16").union(&removed("1-4"));
    world.facts().executed = with_writes_of_db7("1-18").union(&removed("1-2"));

    let why = obstacle(&mut world);
    assert!(why.contains("db1 has skipped 2 transactions"), "{why}");
    assert!(!why.contains("clone"), "{why}");
}

#[test]
fn a_skip_that_stops_the_applier_makes_the_data_unverified() {
    let mut world = fed_with("1-16");
    world.facts().executed = with_writes_of_db7("1-5");
    world.channel().retrieved = with_writes_of_db7("1-5:9-18");
    world.channel().sql_running = false;
    world.channel().sql_errno = 1032;
    world.channel().sql_error = "error 1032".into();
    settle(&mut world);

    assert!(is_marked(&mut world));
}

#[test]
fn a_lagging_leader_with_transactions_that_its_upstream_lacks_has_skipped_nothing() {
    // db9 was the upstream replica before, and passed on a transaction of its own.
    let mut world = fed_with("1-16");
    let no_op: GtidSet = format!("{}:1", uuid("db9")).parse().unwrap();
    world.facts().executed = with_writes_of_db7("1-10").union(&no_op);
    settle(&mut world);

    assert!(!is_marked(&mut world));
}

/// Returns whether the standby's data is marked as unverified.
fn is_marked(world: &mut World) -> bool {
    world.topology().link.as_ref().unwrap().unverified.is_some()
}

/// db1 replicates from the external source `name`, which has the writes of db7 with the given `numbers`.
fn fed_by_external(name: &str, numbers: &str) -> World {
    let mut world = fed();
    let link = world.topology().link.as_mut().unwrap();
    link.remote = Remote::Server { address: address(name) };
    link.upstreams.clear();
    connect(&mut world, name);

    let remote = &mut world.view.server.remote;
    (remote.cluster, remote.agent, remote.link) = Default::default();
    let head = remote.head.as_mut().unwrap();
    head.address = address(name);
    head.server_uuid = uuid(name);
    head.executed = with_writes_of_db7(numbers);
    world
}

#[test]
fn a_skip_behind_an_external_source_is_found() {
    for (case, source, on_source, is_skip) in [
        ("an idle primary", "db7", "1-18", true),
        ("a replica that has logged more since", "db8", "1-16", true),
        ("a replica that may commit out of order", "db8", "1-18", false),
    ] {
        let mut world = fed_by_external(source, on_source);
        world.facts().executed = with_writes_of_db7("1-5:9-18");
        settle(&mut world);

        assert_eq!(is_marked(&mut world), is_skip, "{case}");
    }
}

#[test]
fn lag_behind_a_source_that_fills_a_gap_in_its_own_gtids_is_no_skip() {
    let mut world = fed_by_external("db7", "1-8:20-30");
    world.facts().executed = with_writes_of_db7("1-5:20-30");
    settle(&mut world);
    assert!(!is_marked(&mut world));

    let mut world = fed_with("1-8:20-30");
    world.view.server.remote.head.as_mut().unwrap().executed = with_writes_of_db7("1-8:20-30");
    world.facts().executed = with_writes_of_db7("1-5:20-30");
    assert_eq!(obstacle(&mut world), "");
}

#[test]
fn transactions_that_an_external_source_is_still_applying_are_not_skipped() {
    let mut world = fed_by_external("db8", "1-16");
    world.view.server.remote.head.as_mut().unwrap().committing = format!("{}:6-8", uuid("db7")).parse().unwrap();
    world.facts().executed = with_writes_of_db7("1-5:9-18");
    settle(&mut world);

    assert!(!is_marked(&mut world));
}

#[test]
fn a_gap_in_the_leaders_transactions_is_an_obstacle() {
    let mut world = fed_with("1-16");

    world.facts().executed = with_writes_of_db7("1-18");
    assert_eq!(obstacle(&mut world), "");

    world.facts().executed = with_writes_of_db7("1-5:9-18");
    let why = obstacle(&mut world);
    assert!(why.contains("db1 has skipped 3 transactions"), "{why}");

    world.view.server.remote.head.as_mut().unwrap().server_uuid = uuid("db9");
    assert_eq!(obstacle(&mut world), why, "after a failover at the source");

    // A reconnect must not be advised for a server that has lost its GTIDs: it would apply transactions twice.
    world.agent("db1").lacks_rows = true;
    assert!(obstacle(&mut world).contains("it may lack rows"));
}

#[test]
fn replicating_with_a_server_id_of_the_source_makes_the_data_unverified() {
    let mut world = fed();
    let own_id = world.facts().server_id;

    world.facts().server_id = 7;
    settle(&mut world);
    world.facts().server_id = own_id;
    let why = obstacle(&mut world);
    assert!(why.contains("db1 may have left out transactions"), "{why}");

    verify(world.topology(), &["db1", "db2", "db3"], "", true);
    assert_eq!(obstacle(&mut world), "");
}

#[test]
fn a_former_leader_has_fed_the_other_members() {
    let mut world = fed().with(|w| w.topology().link.as_mut().unwrap().upstreams.extend([uuid("db2")]));
    world.agent("db2").ineligible = vec![Ineligibility::new(IneligibleKind::MissingData, "why")];
    let why = obstacle(&mut world);
    assert!(why.contains("db2") && why.contains("verify"), "{why}");
}

#[test]
fn a_primary_that_differs_from_its_replicas_has_rows_that_the_standby_lacks() {
    let mut world = fed().with(|w| verify(source_topology(w), &["db8", "db9"], "app.t", true));
    assert!(obstacle(&mut world).contains("verify"));
}

#[test]
fn kept_data_is_not_ready_until_all_of_the_leaders_was_verified() {
    let follow = |world: &mut World, link: Link, data| {
        *world.topology() = following(world.topology(), link, data, "db1", Wall::default());
        world.topology().link.as_mut().unwrap().local = Some(gtids(9));
        world.topology().link.as_mut().unwrap().gtid_reset = None;
    };
    let mut world = fed().with(|w| verify(w.topology(), &["db1"], "", true));
    follow(&mut world, link(1, true), Data::Keep);
    follow(&mut world, link(1, true), Data::Continue);
    verify(world.topology(), &["db2"], "", true);
    verify(world.topology(), &["db1"], "", false);
    assert!(obstacle(&mut world).contains("mysql-ha-agent verify"));
    verify(world.topology(), &["db1"], "", true);
    follow(&mut world, link(1, true), Data::Continue);
    assert_eq!(obstacle(&mut world), "");

    let other = Link::new(
        "other".into(),
        Remote::Server {
            address: address("db7"),
        },
        1,
        true,
    );
    follow(&mut world, other, Data::Continue);
    assert!(obstacle(&mut world).contains("mysql-ha-agent verify"));
}

#[test]
fn a_conflict_in_the_heartbeat_table_is_no_reason_for_a_clone() {
    let mut world = fed();
    world.channel().sql_running = false;
    world.channel().sql_errno = 1062;
    world.channel().sql_error = "error 1062".into();
    assert!(obstacle(&mut world).contains("--clone"));

    world.channel().heartbeat_conflict = true;
    let why = obstacle(&mut world);
    assert!(why.contains("error 1062") && !why.contains("clone"), "{why}");
}

#[test]
fn a_source_that_does_not_log_all_writes_cannot_hand_over() {
    let filters = vec!["binlog_ignore_db=stats".to_owned()];
    let mut world = fed();
    world
        .view
        .server
        .remote
        .agent
        .as_mut()
        .unwrap()
        .record
        .server
        .as_mut()
        .unwrap()
        .log_filters = filters.clone();
    assert!(obstacle(&mut world).contains("binlog_ignore_db=stats"));
    world.facts().log_filters = filters;
    assert_eq!(obstacle(&mut world), "");
}

#[test]
fn a_source_that_is_read_only_cannot_hand_over() {
    let mut world = fed().with(|w| w.view.server.remote.head.as_mut().unwrap().writable = false);
    assert!(obstacle(&mut world).contains("is read-only"));
}

#[test]
fn a_standby_that_differs_is_never_ready() {
    for name in ["db1", "db3"] {
        let why = obstacle(&mut fed().with(|w| verify(w.topology(), &[name], "app.t", true)));
        assert!(why.contains(name) && why.contains("app.t"), "{why}");
    }
}
