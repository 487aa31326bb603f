//! Commits that wait for a replica under the default settings, and the ways in which they end.

use std::time::Duration;

use fixtures::world::{NOW, World, gtids, names, primary, write};
use mysql_ha_core::admin::degrade;
use mysql_ha_core::context::Context;
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{MysqlKind, Op, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Bypass, Rehearsal, Rehearsals, Topology};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::ShutdownLog;
use mysql_ha_core::model::snapshot::Node;

use super::scenarios::{Add, exited};

const SECOND: Duration = Duration::from_secs(1);

/// Both replicas are healthy, but neither is connected.
fn blocked() -> World {
    primary().with(|w| {
        w.view.config.degrade.times = None;
        w.view.server.unacknowledged = Some(NOW - SECOND);
        w.agent("db1").unacknowledged = gtids(1);
        for name in ["db2", "db3"] {
            w.agent(name).source.as_mut().unwrap().io_running = false;
            w.view.snapshot.agents.get_mut(name).unwrap().record.reason = Reason::Repointing;
        }
    })
}

fn after(mut world: World, seconds: u32) -> World {
    for _ in 0..seconds {
        world.step();
        world.wait(SECOND);
    }
    world
}

fn shut_down(log: ShutdownLog) -> World {
    primary().with(exited).with(|w| w.view.server.shutdown_log = Some(log))
}

fn written(decision: &Decision) -> Topology {
    topology_in(&write(decision).ops)
}

fn topology_in(ops: &[Op]) -> Topology {
    let found = ops.iter().find_map(|op| match op {
        Op::Set(_, Record::Topology(topology), _) => Some((**topology).clone()),
        _ => None,
    });
    found.unwrap()
}

/// Applies a write to `topology`.
fn store(world: &mut World, topology: Topology) {
    let Node::Present(node) = &mut world.view.snapshot.topology else {
        panic!("no topology");
    };
    node.record = topology;
    node.version += 1;
}

pub(crate) fn scenarios(case: Add<'_>) {
    case(
        Rule::BreakDeadlock,
        "blocked",
        "CheckLink",
        "the replicas are back, and have not attached for 20 s",
        after(blocked(), 20),
    );
    case(
        Rule::RecordShutdown,
        "mysql_down",
        "Members",
        "mysqld has shut down with more than the floor",
        shut_down(ShutdownLog::Read(gtids(999))),
    );
}

#[test]
fn a_deadlock_is_recorded_before_commits_are_released() {
    let hanging_logins = blocked().with(|w| w.view.server.service.logins.record(true));
    let mut world = after(hanging_logins, 1);
    assert!(names(&world.step()).contains(&"CheckLink".to_owned()));

    let mut partitioned = world
        .clone()
        .with(|w| w.failed(MysqlKind::CheckLink, "timed out", w.now, true));
    assert_ne!(partitioned.step().rule, Rule::BreakDeadlock);

    world.succeeded(MysqlKind::CheckLink, world.now);
    let recorded = written(&world.step());
    assert!(recorded.durability.degraded && recorded.durability.requires_acks());
    assert_eq!(recorded.durability.bypass, Some(Bypass::Deadlock));

    store(&mut world, recorded);
    world.assert_step(&["ReleaseCommits"]);
}

#[test]
fn commits_are_not_released_unless_a_replica_could_take_them() {
    let faults: [fn(&mut World, &str); 4] = [
        |w, name| w.agent(name).healthy = false,
        |w, name| w.agent(name).errant = gtids(1),
        // An operator has stopped its IO thread.
        |w, name| w.view.snapshot.agents.get_mut(name).unwrap().record.reason = Reason::Replicating,
        // A firewall keeps it out.
        |w, name| {
            w.agent(name).rehearsals = Some(Rehearsals {
                results: [("db1".into(), Rehearsal::Unproven("timed out".into()))].into(),
                ..Rehearsals::default()
            });
        },
    ];
    for (number, fault) in faults.iter().enumerate() {
        let mut world = blocked().with(|w| fault(w, "db2"));
        assert_eq!(after(world.clone(), 20).step().rule, Rule::BreakDeadlock, "{number}");

        fault(&mut world, "db3");
        assert_ne!(after(world, 60).step().rule, Rule::BreakDeadlock, "{number}");
    }
}

#[test]
fn a_blocked_marker_is_a_deadlock_but_a_long_transfer_is_not() {
    let rule_while_waiting_for = |last| {
        let world = primary().with(|w| {
            w.view.config.degrade.times = None;
            w.view.server.unacknowledged = Some(NOW - SECOND);
            w.facts().committing = gtids(last);
        });
        after(world, 20).step().rule
    };
    assert_eq!(rule_while_waiting_for(1), Rule::BreakDeadlock);
    assert_ne!(rule_while_waiting_for(999), Rule::BreakDeadlock);
}

fn request(world: &World) -> Result<Vec<Op>, Message> {
    let ctx = Context {
        view: &world.view,
        now: world.now,
    };
    degrade::request(&ctx, "root on db2")
}

#[test]
fn only_the_operator_degrades_by_default() {
    let mut world = blocked()
        .with(|w| w.agent("db2").healthy = false)
        .with(|w| w.agent("db3").healthy = false);
    for _ in 0..60 {
        let decision = world.step();
        assert!(!names(&decision).contains(&"AwaitAcknowledgements".to_owned()));
        assert_ne!(decision.rule, Rule::Degrade);
        world.wait(SECOND);
    }

    let requested = topology_in(&request(&world).unwrap());
    store(&mut world, requested);
    assert_eq!(request(&world), Ok(Vec::new()));

    // The primary's own write makes any earlier one fail.
    let confirmed = written(&world.step());
    store(&mut world, confirmed);
    assert!(names(&world.step()).contains(&"AwaitAcknowledgements".to_owned()));
}

#[test]
fn degrading_is_refused_unless_it_releases_a_commit() {
    assert!(
        request(&primary())
            .unwrap_err()
            .text()
            .contains("no commit on db1 waits")
    );
    assert!(request(&blocked().with(|w| w.view.snapshot.master = Node::Absent)).is_err());
}

#[test]
fn the_lease_is_released_only_after_the_floor_covers_the_log() {
    let mut world = shut_down(ShutdownLog::Read(gtids(999)));
    let raised = written(&world.step());
    assert!(raised.durability.floor.contains(&gtids(999)));

    store(&mut world, raised);
    world.assert_step(&["Release"]);
}

#[test]
fn an_unreadable_log_needs_the_last_writer() {
    let mut world = shut_down(ShutdownLog::Unreadable);
    let recorded = written(&world.step());
    assert_eq!(recorded.durability.bypass, Some(Bypass::Shutdown));

    store(&mut world, recorded);
    assert_ne!(world.step().rule, Rule::RecordShutdown);
}
