//! The agent restarts mysqld's unit, with backoff, only if a fence or a clone stopped it.

use std::time::Duration;

use fixtures::world::{NOW, World, primary, replica, vacant};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::Action;
use mysql_ha_core::model::records::{Lease, Mode, Role};
use mysql_ha_core::model::rejoin::CloneRecord;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{Health, Lingering, Process};
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::unit::{Start, Termination, Terminator, Unit, UnitObservation};

use super::repair::incident_detail;
use super::scenarios::Add;

/// The delay before the first start of mysqld.
const START_DELAY: Duration = Duration::from_secs(5);

/// The number of attempts before the long delay applies.
const TRIES: u32 = 5;

/// The delay before mysqld is started while there is no primary.
const DELAY_WITHOUT_PRIMARY: Duration = Duration::from_secs(30);

fn down(world: World, terminator: Terminator) -> World {
    world.with(|w| {
        w.view.config.service_unit = Some("mysql.service".into());
        let server = &mut w.view.server;
        server.process = Process::Exited { at: NOW };
        server.health = Health::Failed {
            since: NOW,
            why: "mysqld has exited".into(),
        };
        server.termination = Some(Termination {
            terminator,
            incarnation: "db2/1".into(),
        });
        set_unit(w, Unit::Failed);
    })
}

fn set_unit(world: &mut World, unit: Unit) {
    world.view.server.unit = Some(UnitObservation { unit, at: world.now });
}

fn cloning(world: &mut World) {
    world.view.server.clone_record = Some(CloneRecord {
        operation: "op".into(),
        donor: "db3".into(),
        from: None,
        attempt: 1,
        incarnation: "db2/1".into(),
        before: None,
        dropped: true,
        server_uuid: None,
    });
}

/// Advances time, with a lease renewal and an unchanged unit state.
fn later(world: &mut World, after: Duration) {
    world.now = world.now + after;
    if let Some(observed) = &mut world.view.server.unit {
        observed.at = world.now;
    }
    if let Node::Present(lease) = &mut world.view.snapshot.lease {
        lease.first_seen = world.now;
    }
}

/// Gives the service manager `timeout` to restart mysqld.
fn with_restart_grace(mut world: World, timeout: Duration) -> World {
    world.step();
    later(&mut world, timeout);
    world
}

pub(crate) fn scenarios(case: Add<'_>) {
    let fenced = || down(replica(), Terminator::Fence);
    case(
        Rule::StartAsReplica,
        "unhealthy",
        "",
        "ended by a fence: the service manager has its turn",
        fenced(),
    );
    case(
        Rule::StartAsReplica,
        "unhealthy",
        "StartUnit Incident",
        "mysqld has not been restarted",
        with_restart_grace(fenced(), START_DELAY),
    );
    case(
        Rule::StartWithoutPrimary,
        "unhealthy",
        "",
        "killed by a fence, and an election can complete",
        with_restart_grace(down(vacant(), Terminator::Fence), START_DELAY),
    );
    case(
        Rule::StartWithoutPrimary,
        "unhealthy",
        "StartUnit Incident",
        "killed by a fence, and no election can complete",
        with_restart_grace(down(vacant(), Terminator::Fence), DELAY_WITHOUT_PRIMARY),
    );
    let copied = || down(replica().with(cloning), Terminator::Clone).with(|w| set_unit(w, Unit::Inactive));
    case(
        Rule::StartAfterClone,
        "rebuilding",
        "",
        "clone complete: waits for the service manager",
        copied(),
    );
    case(
        Rule::StartAfterClone,
        "rebuilding",
        "StartUnit Incident",
        "clone complete, and mysqld has not been restarted",
        with_restart_grace(copied(), START_DELAY),
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "",
        "mysqld exited in the middle of a clone",
        with_restart_grace(copied().with(|w| w.view.server.termination = None), START_DELAY),
    );
    // A restarted agent has never seen the process.
    let restarted = |w: &mut World| {
        w.view.server.process = Process::Unknown;
        w.view.server.facts = None;
    };
    case(
        Rule::StartAsReplica,
        "unhealthy",
        "StartUnit Incident",
        "the agent was restarted between the kill and the start",
        with_restart_grace(fenced().with(restarted), START_DELAY),
    );
    let no_termination = |w: &mut World| w.view.server.termination = None;
    case(
        Rule::ReplicaUnavailable,
        "unhealthy",
        "",
        "stopped manually, or crashed",
        with_restart_grace(fenced().with(no_termination), START_DELAY),
    );
    case(
        Rule::ReplicaUnavailable,
        "unhealthy",
        "",
        "no unit is named",
        with_restart_grace(fenced().with(|w| w.view.config.service_unit = None), START_DELAY),
    );
    case(
        Rule::ReplicaUnavailable,
        "unhealthy",
        "",
        "another mysqld is there",
        with_restart_grace(fenced().with(|w| w.view.server.process = Process::Started), START_DELAY),
    );
}

/// With `mode: manual` there is no failover, so only a restart restores the primary.
#[test]
fn a_primary_that_keeps_its_role_is_started() {
    let manual = |terminator: Option<Terminator>| {
        let mut world = down(primary(), Terminator::Fence).with(|w| {
            w.view.config.mode = Mode::Manual;
            w.view.server.termination = terminator.map(|terminator| Termination {
                terminator,
                incarnation: "db1/1".into(),
            });
        });
        assert_eq!(
            fixtures::world::names(&world.step()),
            ["Members"],
            "the agent must first check that no member is writable"
        );
        world.topology().primary = None;
        let mut world = with_restart_grace(world, START_DELAY);
        world.local_lease().until = world.now + Duration::from_secs(3);
        let decision = world.step();
        assert_eq!(
            (decision.rule, decision.outcome.role),
            (Rule::PrimaryExited, Role::Primary)
        );
        (starts(&decision), decision.outcome.detail)
    };
    let (started, detail) = manual(Some(Terminator::Fence));
    assert!(
        started && detail.to_string().contains("manual") && detail.to_string().contains("starting mysql.service"),
        "{detail}"
    );
    assert!(!manual(None).0, "mysqld was stopped manually or crashed");
}

#[test]
fn clone_hint_says_whether_the_agent_may_start_mysqld() {
    let exited = || down(replica().with(cloning), Terminator::Clone).with(|w| w.view.server.termination = None);
    let detail = exited().step().outcome.detail.to_string();
    assert!(
        detail.ends_with("start mysqld on db2 only if it stays down"),
        "{detail}"
    );
    let detail = exited()
        .with(|w| drop(w.topology().members.remove("db2")))
        .step()
        .outcome
        .detail
        .to_string();
    assert!(
        detail.ends_with("start mysqld on db2 only if it stays down"),
        "{detail}"
    );
    let detail = exited()
        .with(|w| w.view.config.service_unit = None)
        .step()
        .outcome
        .detail
        .to_string();
    assert!(detail.ends_with("the agent will not start it"), "{detail}");
}

#[test]
fn each_role_reports_a_core_dump_and_does_not_advise_a_start() {
    for world in [primary(), replica(), vacant()] {
        let mut world = down(world, Terminator::Fence).with(|w| {
            w.view.server.termination = None;
            w.view.server.lingering = Some(Lingering::DumpingCore);
        });

        let detail = world.step().outcome.detail.to_string();
        assert!(
            detail.contains("is dumping core") && !detail.contains("systemctl"),
            "{detail}"
        );
    }
}

/// If the agent will not start mysqld, `status` must say who should.
#[test]
fn each_role_reports_who_starts_mysqld() {
    let detail_of = |world: World, unit: Option<&str>, terminator: Option<Terminator>| {
        let mut world = down(world, Terminator::Fence).with(|w| {
            w.view.config.service_unit = unit.map(str::to_owned);
            w.view.server.termination = terminator.map(|terminator| Termination {
                terminator,
                incarnation: "db2/1".into(),
            });
        });
        world.step().outcome.detail.to_string()
    };
    let systemd = "run 'systemctl start mysql.service' unless systemd restarts it";
    let you = "start mysqld unless its service manager does";
    for (unit, terminator, text) in [
        (
            Some("mysql.service"),
            None,
            format!("mysqld is not running; hint: {systemd}"),
        ),
        (None, None, format!("mysqld is not running; hint: {you}")),
        (
            None,
            Some(Terminator::Fence),
            format!("mysqld was stopped by a fence; hint: {you}; set mysql.service_unit to let the agent start it"),
        ),
    ] {
        assert_eq!(detail_of(replica(), unit, terminator), text);
        assert_eq!(detail_of(vacant(), unit, terminator), format!("not voting: {text}"));
        let detail = detail_of(primary().with(|w| w.view.config.mode = Mode::Manual), unit, terminator);
        let (problem, hint) = text.split_once("; hint: ").unwrap();
        let (problems, hints) = detail.split_once("; hint: ").unwrap();
        assert!(
            problems.starts_with(problem) && problems.contains("failover.mode is manual"),
            "{detail}"
        );
        assert!(hints.starts_with(hint), "{detail}");
    }
}

fn starts(decision: &Decision) -> bool {
    decision.outcome.actions.contains(&Action::StartUnit)
}

/// Asserts that mysqld is not started for an hour, and returns the explanation.
fn left_stopped(world: World) -> String {
    let mut world = with_restart_grace(world, START_DELAY);
    for _ in 0..360 {
        assert!(!starts(&world.step()), "{}", world.step().outcome.detail);
        later(&mut world, Duration::from_secs(10));
    }
    world.step().outcome.detail.to_string()
}

#[test]
fn attempts_back_off_are_recorded_and_give_up() {
    let mut world = down(replica(), Terminator::Fence);
    world.step();
    let (mut tries, mut incidents) = (Vec::new(), Vec::new());
    for second in 1..=3600 {
        later(&mut world, Duration::from_secs(1));
        let decision = world.step();
        if starts(&decision) {
            tries.push(second);
            let answer = Err("systemctl start: it failed".into());
            world.view.server.start = Start::Answered { at: world.now, answer };
        }
        incidents.extend(incident_detail(&decision));
    }
    assert_eq!(tries[..5], [5, 15, 35, 75, 155]);
    assert!(
        tries[5] == 315 && tries[6] - tries[5] == 600,
        "retries must back off: {tries:?}"
    );
    assert_eq!(incidents.len(), 1 + TRIES as usize, "{incidents:?}");
    assert!(
        incidents[0].contains("attempt 1 of 5") && incidents[1].contains("it failed"),
        "{incidents:?}"
    );
    let detail = world.step().outcome.detail.to_string();
    assert!(
        detail.contains("repeated starts") && detail.contains("journalctl -u mysql.service"),
        "{detail}"
    );
    // The backoff resets only after mysqld has run for a minute.
    world.view.server.process = Process::Alive;
    world.view.server.health = Health::Healthy;
    world.step();
    let has_given_up = |world: &World| {
        down(world.clone(), Terminator::Fence)
            .step()
            .outcome
            .detail
            .to_string()
            .contains("repeated starts")
    };
    assert!(has_given_up(&world));
    later(&mut world, Duration::from_secs(61));
    world.step();
    assert!(!has_given_up(&world));
}

/// A unit that is in transition or was stopped manually is left alone (cases 1 and 2 in `core::recovery::restart`).
#[test]
fn a_unit_that_is_not_failed_is_left_alone() {
    let with = |unit: Unit| left_stopped(down(replica(), Terminator::Fence).with(|w| set_unit(w, unit)));
    assert!(with(Unit::Busy("activating, auto-restart".into())).contains("waiting for systemd"));
    assert!(with(Unit::Busy("deactivating, job pending".into())).contains("waiting for systemd"));
    assert!(with(Unit::Inactive).contains("since been stopped"));
    assert!(with(Unit::Active).contains("active, but mysqld is not responding"));
    assert!(with(Unit::Unusable("masked".into())).contains("fix mysql.service_unit"));
    assert!(with(Unit::Unresponsive("no systemctl".into())).contains("start mysqld manually"));
    assert!(
        left_stopped(down(replica(), Terminator::Fence).with(|w| w.view.server.unit = None))
            .contains("querying systemd")
    );
}

/// A server that must stay down (case 8 in `core::recovery::restart`).
#[test]
fn pause_and_manual_fence_keep_mysqld_down() {
    let fenced = || down(replica(), Terminator::Fence);
    assert!(left_stopped(fenced().with(|w| w.view.server.manually_fenced = true)).contains("manually fenced"));
    let paused = fenced().with(|w| {
        w.lease().paused = Some("pause".into());
        w.lease().ttl_ms = Lease::FOREVER_MS;
    });
    assert!(left_stopped(paused).contains("during the pause"));
    left_stopped(fenced().with(|w| drop(w.topology().members.remove("db2"))));
    left_stopped(fenced().with(|w| w.view.snapshot.complete = false));
    // `observe` mode only reports the action.
    left_stopped(fenced().with(|w| w.view.config.mode = Mode::Observe));
}

/// Only one start runs at a time, and unit states read before it returned are ignored (cases 5 and 9 in
/// `core::recovery::restart`).
#[test]
fn pending_start_is_awaited_and_rechecked() {
    let mut world = with_restart_grace(down(replica(), Terminator::Fence), START_DELAY);
    assert!(starts(&world.step()));
    world.view.server.start = Start::UnderWay;
    for _ in 0..60 {
        later(&mut world, Duration::from_secs(10));
        let decision = world.step();
        assert!(
            !starts(&decision) && decision.outcome.detail.to_string().contains("systemd is starting"),
            "{}",
            decision.outcome.detail
        );
    }
    world.view.server.start = Start::Answered {
        at: world.now + Duration::from_secs(1),
        answer: Ok(()),
    };
    assert!(!starts(&world.step()), "the observation predates the start");
    later(&mut world, Duration::from_secs(2));
    assert!(starts(&world.step()), "mysqld has failed again");
    // The unit state is stale.
    let mut world = with_restart_grace(down(replica(), Terminator::Fence), START_DELAY);
    world.now = world.now + Duration::from_secs(11);
    assert!(!starts(&world.step()));
}
