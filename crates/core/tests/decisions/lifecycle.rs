//! Tests what the agent and `status` say about members in containers.

use fixtures::reports;
use fixtures::world::{NOW, T, World, primary, replica, unadopted, write};
use mysql_ha_core::model::action::{Op, Record};
use mysql_ha_core::model::lifecycle::{Lifecycle, LifecycleStage as Stage};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::MemberState;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::Ages;
use mysql_ha_core::report::agent_record::agent_record;
use mysql_ha_core::report::status::Status;

use super::non_sync::record;

const MEMBERS: [&str; 3] = ["db1", "db2", "db3"];

fn lifecycle(stage: Stage) -> Lifecycle {
    let detail = match stage {
        Stage::Running => Message::default(),
        _ => Message::new("the report").with_hint("its hint"),
    };
    Lifecycle { stage, detail }
}

/// Returns the finding that shows the report of `name`.
fn finding(name: &str) -> Message {
    lifecycle(Stage::Forming).detail.context(name)
}

fn report(world: &mut World, name: &str, stage: Stage) {
    record(world, name).lifecycle = Some(lifecycle(stage));
    if world.view.config.name == name {
        world.view.server.lifecycle = Some(lifecycle(stage));
    }
}

fn status(world: &World) -> Status {
    let ages = Ages {
        now: Wall::default(),
        between: |_, _| None,
        fresh_within: T,
    };
    reports::status("orders", &world.view.snapshot, &ages)
}

fn mentions(value: &impl std::fmt::Debug, text: &str) -> bool {
    format!("{value:?}").contains(text)
}

/// Returns db2's view of three read-only servers without a topology, whose agents have suggested `bootstrap`.
fn without_topology(stage: Stage) -> World {
    let mut world = unadopted("db2");
    world.agent("db1").writable = false;

    let detail = world.step().outcome.detail;
    assert!(mentions(&detail, "bootstrap"), "{detail}");
    for name in MEMBERS {
        record(&mut world, name).detail = detail.clone();
        report(&mut world, name, stage);
    }
    world
}

#[test]
fn the_report_is_published_before_mysqld_answers() {
    let server = Server {
        lifecycle: Some(lifecycle(Stage::Forming)),
        ..Server::default()
    };

    let published = agent_record(&replica().view.config, &server, None, Wall::default(), NOW);
    assert_eq!(published.lifecycle, server.lifecycle);
}

#[test]
fn a_forming_cluster_shows_the_reports_instead_of_bootstrap() {
    for stage in [
        Stage::Forming,
        Stage::AwaitingDump,
        Stage::Loading,
        Stage::InitialSqlFailed,
        Stage::Joining,
        Stage::Blocked,
    ] {
        let mut world = without_topology(stage);
        assert!(world.step().outcome.detail.hints().is_empty(), "{stage:?}");

        let status = status(&world);
        assert!(mentions(&status.problems[0], "forming"), "{status:?}");
        assert_eq!(status.problems[1..], MEMBERS.map(finding));
        assert!(!mentions(&status, "bootstrap"), "{status:?}");
    }
}

#[test]
fn lost_zookeeper_data_keeps_the_bootstrap_hint() {
    for stage in [Stage::Running, Stage::Forming, Stage::Joining] {
        let mut world = without_topology(Stage::Running);
        report(&mut world, "db1", stage);
        assert!(mentions(&world.step().outcome.detail, "bootstrap"));

        let problems = status(&world).problems;
        assert!(mentions(&problems, "bootstrap"), "{problems:?}");
        assert!(!mentions(&problems, "forming"), "{problems:?}");
    }
}

#[test]
fn the_local_report_is_shown_before_any_agent_registers() {
    let mut world = unadopted("db2");
    world.view.snapshot.agents.clear();

    let status = status(&world).with_local_lifecycle(&world.view.snapshot, "db2", lifecycle(Stage::Forming));
    assert!(status.problems.contains(&finding("db2")));
    assert!(!mentions(&status, "start the agent"), "{status:?}");
}

#[test]
fn a_report_replaces_the_diagnosis_only_of_a_server_that_has_not_joined() {
    for stage in [Stage::Joining, Stage::Blocked] {
        let mut world = replica();
        world.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
        record(&mut world, "db3").detail = Message::new("broken").with_hint("mysql-ha-agent rejoin --clone");
        report(&mut world, "db3", stage);

        let joined = status(&world);
        assert!(joined.problems.contains(&finding("db3")));
        assert!(mentions(&joined.problems, "agent rejoin"), "{joined:?}");

        world.agent("db3").server_uuid = "of a new volume".into();
        let replaced = status(&world);
        assert!(replaced.problems.contains(&finding("db3")));
        assert!(!mentions(&replaced, "agent rejoin"), "{replaced:?}");
    }
}

#[test]
fn a_pending_password_and_an_unknown_stage_are_warnings() {
    for stage in [Stage::PasswordPending, Stage::Unknown] {
        let mut world = replica();
        let before = status(&world);
        report(&mut world, "db1", Stage::Running);
        report(&mut world, "db3", stage);

        let after = status(&world);
        assert_eq!(after.problems, before.problems);
        assert_eq!(after.warnings.len(), before.warnings.len() + 1);
        assert!(after.warnings.contains(&finding("db3")));
    }
}

#[test]
fn the_primary_records_which_members_are_containers() {
    let mut world = primary();
    report(&mut world, "db1", Stage::Running);
    report(&mut world, "db3", Stage::Running);

    let decision = world.step();
    let recorded = write(&decision).ops.iter().find_map(|op| match op {
        Op::Set(_, Record::Topology(topology), _) => Some(MEMBERS.map(|name| topology.members[name].container)),
        _ => None,
    });
    assert_eq!(recorded, Some([true, false, true]));
}

#[test]
fn only_hints_about_hosts_name_systemctl() {
    let faults: [fn(&mut World); 3] = [
        |world| record(world, "db3").guard = Some(false),
        |world| world.view.snapshot.agents.retain(|name, _| name != "db3"),
        |world| world.view.snapshot.agents.clear(),
    ];

    for fault in faults {
        assert!(mentions(&status(&replica().with(fault)), "systemctl"));

        // The caller has only ZooKeeper, as in the router's container.
        let mut world = replica();
        report(&mut world, "db3", Stage::Running);
        world.topology().members.get_mut("db3").unwrap().container = true;

        let status = status(&world.with(fault));
        assert!(!mentions(&status, "systemctl"), "{status:?}");
    }
}
