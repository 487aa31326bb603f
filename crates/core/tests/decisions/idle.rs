//! Which reports an idle replica's agent leaves out.

use std::time::Duration;

use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{AgentRecord, Progress, ServerRecord};
use mysql_ha_core::model::snapshot::{Node, Versioned};
use mysql_ha_core::model::timing;
use mysql_ha_core::report::idle::{Publication, publication};

use crate::world::{NOW, World, gtids, replica, request, seen, uuid};

const HAS_NEWS: Publication = Publication::Now { idle: false };

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn node<'a>(world: &'a mut World, name: &str) -> &'a mut Versioned<AgentRecord> {
    world.view.snapshot.agents.get_mut(name).unwrap()
}

/// db2 has published an idle record a second ago. Its next report has one more heartbeat.
fn idle() -> (World, AgentRecord) {
    let mut world = replica();
    node(&mut world, "db1").first_seen = NOW;
    node(&mut world, "db1").record.reason = Reason::Primary;

    world.agent("db2").lag_ms = Some(0);
    world.agent("db2").executed = gtids(10);
    world.agent("db2").retrieved = gtids(10);
    let own = node(&mut world, "db2");
    let mut report = own.record.clone();
    own.first_seen = NOW - ms(1000);
    own.record.idle = true;

    report.server.as_mut().unwrap().executed = gtids(11);
    (world, report)
}

#[test]
fn reports_are_left_out_only_as_announced() {
    let (mut world, report) = idle();
    let decide = |world: &World| publication(&world.view.snapshot, &report, NOW);
    assert_eq!(decide(&world), Publication::NotBefore(NOW + ms(700)));

    node(&mut world, "db2").first_seen = NOW - ms(1700);
    assert_eq!(decide(&world), Publication::Now { idle: true });

    node(&mut world, "db2").first_seen = NOW;
    node(&mut world, "db2").record.idle = false;
    assert_eq!(decide(&world), Publication::Now { idle: true });
}

#[test]
fn any_change_of_the_server_is_published() {
    let changes: [fn(&mut ServerRecord); 6] = [
        |server| server.healthy = false,
        |server| server.acknowledges = !server.acknowledges,
        |server| server.lag_ms = Some(950),
        |server| server.executed = gtids(20),
        |server| server.executed = gtids(9),
        |server| server.executed = gtids(10).union(&format!("{}:1", uuid("db2")).parse().unwrap()),
    ];

    for (case, change) in changes.iter().enumerate() {
        let (world, mut report) = idle();
        change(report.server.as_mut().unwrap());
        assert_eq!(publication(&world.view.snapshot, &report, NOW), HAS_NEWS, "{case}");
    }
}

#[test]
fn every_report_is_published_while_the_cluster_may_need_it() {
    let changes: [fn(&mut World); 7] = [
        |world| world.topology().primary = None,
        |world| world.topology().durability.degraded = true,
        |world| world.agent("db1").unacknowledged = gtids(1),
        |world| node(world, "db1").record.reason = Reason::Blocked,
        |world| node(world, "db1").first_seen = NOW - ms(1300),
        |world| drop(world.view.snapshot.agents.remove("db3")),
        |world| world.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, ms(0))),
    ];

    for (case, change) in changes.iter().enumerate() {
        let (mut world, report) = idle();
        change(&mut world);
        assert_eq!(publication(&world.view.snapshot, &report, NOW), HAS_NEWS, "{case}");
    }
}

#[test]
fn a_report_that_was_left_out_is_not_missed() {
    let (mut world, _) = idle();
    let agent = node(&mut world, "db2");
    agent.first_seen = NOW;
    agent.record.intervals.renew_ms = 400;
    assert!(!timing::has_missed(agent, 2, ms(600), NOW + ms(2300)));
    assert!(timing::has_missed(agent, 2, ms(600), NOW + ms(2301)));

    agent.record.idle = false;
    assert!(timing::has_missed(agent, 2, ms(600), NOW + ms(1401)));
}
