//! Repairs of broken replication, with backoff and incidents.

use std::time::Duration;

use fixtures::world::{NOW, World, primary, replica, request, seen};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{Action, MysqlKind, Op, Path, Record};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Lease, Progress};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;

use super::scenarios::Add;

/// The delay before the agent restarts replication that stopped without an error.
const CLEAN_STOP_DELAY: Duration = Duration::from_secs(30);

/// The number of attempts before the long delay applies.
const TRIES: u32 = 5;

fn ran() -> World {
    replica().with(|w| drop(w.step()))
}

fn manual(world: &mut World) {
    world.channel().io = IoThread::No;
    world.channel().sql_running = false;
}

fn applier_error(world: &mut World, code: u32) {
    world.channel().sql_running = false;
    world.channel().sql_error = "an error".into();
    world.channel().sql_errno = code;
}

pub(crate) fn scenarios(case: Add<'_>) {
    case(
        Rule::RepairReplication,
        "replication_broken",
        "",
        "stopped manually a moment ago",
        ran().with(manual),
    );
    case(
        Rule::RepairReplication,
        "replication_broken",
        "",
        "the applier has an error: tried in a moment",
        ran().with(|w| applier_error(w, 1205)),
    );
    case(
        Rule::RepairReplication,
        "replication_broken",
        "",
        "the same after a restart of the agent",
        replica().with(|w| applier_error(w, 1205)),
    );
    for code in [1032, 1062] {
        case(
            Rule::ReplicationBroken,
            "replication_broken",
            "Members",
            "its data differ: nothing is skipped",
            ran().with(|w| applier_error(w, code)),
        );
    }
    case(
        Rule::RepairReplication,
        "replication_broken",
        "",
        "the source was changed manually",
        ran().with(|w| w.channel().source = "db9:3306".into()),
    );
    case(
        Rule::RepairReplication,
        "replication_broken",
        "",
        "replication was reset manually",
        ran().with(|w| w.facts().channel = None),
    );
    case(
        Rule::RepairReplication,
        "replication_broken",
        "",
        "stopped manually during a pause",
        ran().with(manual).with(|w| {
            w.lease().paused = Some("pause".into());
            w.lease().ttl_ms = Lease::FOREVER_MS;
            later(w, Duration::from_hours(1));
        }),
    );
    // An IO thread that the agent stopped is not a fault, and restarts immediately.
    let io_stopped = |w: &mut World| {
        w.channel().io = IoThread::No;
        w.succeeded(MysqlKind::StopIo, NOW + Duration::from_secs(1));
        later(w, Duration::from_secs(2));
    };
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "its IO thread was stopped by us",
        ran().with(io_stopped),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "the same, and its applier has got over an error",
        ran()
            .with(io_stopped)
            .with(|w| w.channel().sql_error = "an error".into()),
    );
    // An operator made the primary read-only and promotes another server.
    let promoted = |w: &mut World| {
        w.topology().primary = None;
        w.topology().reason = Reason::ManualReadOnly;
        w.facts().super_read_only = true;
        let mut record = request(Progress::Requested);
        record.after_loss = true;
        w.view.snapshot.switchover = Node::Present(seen(record, 0, Duration::from_secs(1)));
    };
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Fence",
        "manually set read-only, and another server is promoted",
        primary().with(promoted),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Release",
        "the same, and proven",
        primary()
            .with(promoted)
            .with(|w| w.restore_fence(Reason::ManualReadOnly)),
    );
}

#[test]
fn applier_stays_stopped_under_a_backup_unless_commits_need_the_replica() {
    let restarts = |change: fn(&mut World)| {
        let mut world = ran().with(change);
        (world.channel().sql_running, world.channel().backup) = (false, Some("session 9".into()));
        world.step();
        later(&mut world, CLEAN_STOP_DELAY * 2);
        repair_and_incident(&world.step()).0
    };
    assert!(!restarts(|_| {}));
    assert!(!restarts(manual));
    assert!(
        !restarts(|w| drop(w.view.snapshot.agents.remove("db3"))),
        "it still acknowledges"
    );
    assert!(restarts(|w| {
        manual(w);
        w.view.snapshot.agents.remove("db3");
    }));
}

/// Advances time, with a fresh probe and lease renewal.
pub(crate) fn later(world: &mut World, after: Duration) {
    world.now = world.now + after;
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    if let Node::Present(lease) = &mut world.view.snapshot.lease {
        lease.first_seen = world.now;
    }
}

/// Returns the detail of the decision's incident, if any.
pub(super) fn incident_detail(decision: &Decision) -> Option<String> {
    decision.outcome.actions.iter().find_map(|action| match action {
        Action::Write(write) => write.ops.iter().find_map(|op| match op {
            Op::Create(Path::NewIncident, Record::Incident(incident)) => {
                assert_eq!((incident.kind, incident.subject.as_str()), (Reason::Repaired, "db2"));
                Some(incident.detail.to_string())
            }
            _ => None,
        }),
        _ => None,
    })
}

/// Returns whether the decision restarts replication, and its incident.
fn repair_and_incident(decision: &Decision) -> (bool, Option<String>) {
    let replicates = decision
        .outcome
        .actions
        .iter()
        .any(|action| matches!(action, Action::Mysql(action) if action.kind() == MysqlKind::Replicate));
    (replicates, incident_detail(decision))
}

/// Steps once per second for an hour. Returns the times of the repair attempts, and the incidents.
fn an_hour(world: &mut World) -> (Vec<u64>, Vec<String>) {
    let (mut tries, mut reported) = (Vec::new(), Vec::new());
    for second in 1..=3600 {
        later(world, Duration::from_secs(1));
        let (replicates, incident) = repair_and_incident(&world.step());
        tries.extend(replicates.then_some(second));
        reported.extend(incident);
    }
    (tries, reported)
}

#[test]
fn attempts_back_off_are_recorded_and_give_up() {
    let mut world = ran().with(|w| applier_error(w, 1205));
    world.step();
    let (tries, incident_detail) = an_hour(&mut world);
    assert_eq!(tries[..5], [2, 6, 14, 30, 62]);
    assert!(
        tries[5] == 126 && tries[6] - tries[5] == 600,
        "retries must back off: {tries:?}"
    );
    assert_eq!(incident_detail.len(), 1 + TRIES as usize, "{incident_detail:?}");
    assert!(
        incident_detail[0].contains("an error")
            && incident_detail[0].contains("attempt 1 of 5")
            && incident_detail[5].contains("repairs failed"),
        "{incident_detail:?}"
    );
    let detail = world.step().outcome.detail.to_string();
    assert!(
        detail.contains("repairs failed") && detail.contains("START REPLICA"),
        "{detail}"
    );
    // A healthy minute resets the backoff.
    world.channel().sql_running = true;
    world.channel().sql_error.clear();
    later(&mut world, Duration::from_secs(61));
    assert_eq!(world.step().rule, Rule::SteadyReplica);
    applier_error(&mut world, 1205);
    world.step();
    later(&mut world, Duration::from_secs(2));
    assert!(repair_and_incident(&world.step()).1.unwrap().contains("attempt 1 of 5"));
}

#[test]
fn cleanly_stopped_thread_gets_a_grace_period() {
    let first = |change: fn(&mut World)| {
        let mut world = ran().with(change);
        world.step();
        Duration::from_secs(an_hour(&mut world).0[0])
    };
    assert_eq!(first(manual), CLEAN_STOP_DELAY);
    assert_eq!(first(|w| w.channel().sql_running = false), CLEAN_STOP_DELAY);
    // The agent died while it turned the old primary into a replica.
    let half_way = |w: &mut World| {
        w.channel().sql_running = false;
        w.restart_with(|files| files.writable_incarnation = Some("db2/1".into()));
    };
    assert_eq!(first(half_way), Duration::from_secs(2));
    assert_eq!(first(|w| w.channel().io = IoThread::No), Duration::from_secs(2));
    assert_eq!(
        first(|w| w.channel().source = "db9:3306".into()),
        Duration::from_secs(2)
    );
    // A brief earlier stop, as during a source change, must not shorten the wait.
    let once_before = |w: &mut World| {
        w.channel().sql_running = false;
        w.step();
        w.channel().sql_running = true;
        later(w, CLEAN_STOP_DELAY);
        assert_eq!(w.step().rule, Rule::SteadyReplica);
        w.channel().sql_running = false;
    };
    assert_eq!(first(once_before), CLEAN_STOP_DELAY);
}

#[test]
fn a_thread_that_the_agent_is_restarting_is_no_fault() {
    let mut world = replica().with(|w| w.channel().sql_running = false);
    world.view.server.actions.running = Some(MysqlKind::Replicate);
    assert_eq!(world.step().outcome.detail.to_string(), "reconfiguring replication");
    world.view.server.actions.running = None;
    assert!(
        world
            .step()
            .outcome
            .detail
            .to_string()
            .starts_with("the applier stopped")
    );
}
