//! Tests metric names and values, and validates them with `promtool`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use fixtures::world::{NOW, World, gtids, primary, replica, request, seen, unadopted, vacant};
use mysql_ha_agent::agent::reporting::role_changes::RoleChanges;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::link::{Link, LinkReport, Remote};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, HistoryRecord, Mode, Phases, Progress, Verification};
use mysql_ha_core::model::server::DiskSpace;
use mysql_ha_core::model::snapshot::{Node, Session};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::Readiness;

use super::{AgentFixture, tool};

/// The stable metric names (`docs/reference/metrics.md`).
const NAMES: [&str; 38] = [
    "standby",
    "standby_lag_seconds",
    "site_switchover_ready",
    "role",
    "phase_code",
    "epoch",
    "lease_remaining_seconds",
    "lease_renewal_seconds",
    "zookeeper_connected",
    "probe_age_seconds",
    "probe_seconds",
    "replication_lag_seconds",
    "failovers_total",
    "switchovers_total",
    "fences_total",
    "last_failover_timestamp_seconds",
    "failover_ready",
    "estimated_failover_seconds",
    "flow_control_delay_seconds",
    "logins_failing",
    "commits_slow",
    "sync_replicas_connected",
    "unmanaged_semi_sync_replicas",
    "guard_up",
    "degraded",
    "semi_sync_bypassed",
    "semi_sync_bypasses_total",
    "errant_transactions",
    "data_differs",
    "data_state",
    "last_verified_timestamp_seconds",
    "certificate_expiry_timestamp_seconds",
    "disk_free_bytes",
    "disk_size_bytes",
    "paused",
    "maintenance",
    "member_maintenance",
    "build_info",
];

fn page(agent: &AgentFixture) -> String {
    let answer = agent.ask("GET", "/metrics");
    assert_eq!(answer.status(), 200);
    assert_eq!(
        answer.headers()["content-type"],
        "text/plain; version=0.0.4; charset=utf-8"
    );
    answer.into_body()
}

/// Samples by name with labels, without the prefix.
fn samples(agent: &AgentFixture) -> BTreeMap<String, f64> {
    let sample = |line: &str| {
        let (name, value) = line.rsplit_once(' ')?;
        Some((name.strip_prefix("mysql_ha_")?.to_owned(), value.parse().unwrap()))
    };
    page(agent)
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| sample(line).unwrap())
        .collect()
}

/// The families that a page declares.
pub(crate) fn families(page: &str) -> BTreeSet<String> {
    page.lines()
        .filter_map(|line| Some(line.strip_prefix("# TYPE mysql_ha_")?.split(' ').next()?.to_owned()))
        .collect()
}

fn failover(at: &str) -> HistoryRecord {
    HistoryRecord {
        epoch: 7,
        at: Wall(at.to_owned()),
        cause: Reason::MysqlDown,
        from: Some("db2".into()),
        to: "db1".into(),
        phases: Phases::default(),
        received: gtids(9),
        executed: gtids(9),
        lost: GtidSet::new(),
        writes_stopped_ms: Some(400.0),
        drain: None,
        asked_by: None,
    }
}

/// Returns the pages of a primary and a replica, which together contain every metric.
pub(crate) fn full() -> [String; 2] {
    [primary(), replica()].map(|mut world| {
        let remote = Remote::Cluster {
            name: "dr".into(),
            zookeeper: Vec::new(),
        };
        world.topology().link = Some(Link::new("link".into(), remote, 1, false));
        let report = LinkReport {
            lag_ms: Some(0),
            ..LinkReport::default()
        };
        world.view.snapshot.agents.get_mut("db1").unwrap().record.link = Some(report);
        let at = Some(Wall("2026-11-30T10:00:00.250Z".into()));
        let verified = Verification {
            server_uuid: fixtures::world::uuid("db1"),
            at,
            ..Verification::default()
        };
        world.topology().verification.insert("db1".into(), verified);
        let mut agent = AgentFixture::of(world);
        agent.history = Some(vec![failover("2026-11-30T10:00:00.250Z")]);
        agent.server.certificate_expiry = Some(1_900_000_000);
        agent.server.disk_space = Some(DiskSpace {
            path: "/data".into(),
            free: 1 << 30,
            total: 1 << 32,
        });
        agent.metrics.renewals.observe(0.003);
        agent.metrics.probes.observe(0.002);
        page(&agent)
    })
}

#[test]
fn exposes_exactly_the_documented_metrics() {
    let found: BTreeSet<String> = full().iter().flat_map(|page| families(page)).collect();
    assert_eq!(found, NAMES.iter().map(|name| (*name).to_owned()).collect());
}

#[test]
#[ignore = "needs servers"]
fn promtool_finds_nothing_wrong() {
    let mut empty = AgentFixture::of(primary());
    empty.last_cycle = None;
    for page in full().into_iter().chain([page(&empty)]) {
        let mut promtool = Command::new(tool("promtool"))
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        promtool.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
        let output = promtool.wait_with_output().unwrap();
        let message = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .concat();
        assert!(
            output.status.success() && message.trim().is_empty(),
            "{message}\n{page}"
        );
    }
}

#[test]
fn values_of_a_primary() {
    let mut agent = AgentFixture::of(primary());
    agent.now = NOW + Duration::from_secs(2);
    agent.server.commit_delay = Duration::from_millis(20);
    agent.history = Some(vec![failover("2026-11-30T10:00:00.250Z")]);
    agent
        .metrics
        .failovers
        .with_label_values(&[Reason::MysqlDown.code()])
        .inc();
    agent.metrics.fences.with_label_values(&["kill_process"]).inc();
    let found = samples(&agent);
    for (name, expected) in [
        ("role{role=\"primary\"}", 1.0),
        ("role{role=\"replica\"}", 0.0),
        ("epoch", 7.0),
        ("lease_remaining_seconds", 7.0),
        ("probe_age_seconds", 2.0),
        ("zookeeper_connected", 1.0),
        ("sync_replicas_connected", 2.0),
        ("failover_ready{reason=\"ready\"}", 1.0),
        ("estimated_failover_seconds", 0.0),
        ("flow_control_delay_seconds", 0.02),
        ("degraded", 0.0),
        ("paused", 0.0),
        ("maintenance{member=\"db1\"}", 0.0),
        ("member_maintenance{member=\"db3\"}", 0.0),
        ("guard_up", 1.0),
        ("errant_transactions", 0.0),
        ("failovers_total{reason=\"mysql_down\"}", 1.0),
        ("failovers_total{reason=\"agent_lost\"}", 0.0),
        ("fences_total{rung=\"kill_process\"}", 1.0),
        ("switchovers_total{result=\"undone\"}", 0.0),
        ("last_failover_timestamp_seconds", 1_796_032_800.25),
    ] {
        assert_eq!(found.get(name), Some(&expected), "{name}");
    }
    assert!(
        !found.contains_key("replication_lag_seconds"),
        "a primary must not report lag"
    );
}

/// Scripts match these lines as text.
#[test]
fn text_format_is_stable() {
    let agent = AgentFixture::of(primary());
    agent.metrics.fences.with_label_values(&["offline_mode"]).inc();
    for seconds in [0.001, 0.002, 0.3, 9.0] {
        agent.metrics.probes.observe(seconds);
    }
    let page = page(&agent);
    for line in [
        concat!("mysql_ha_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1"),
        "# TYPE mysql_ha_epoch gauge",
        "mysql_ha_epoch 7",
        "mysql_ha_role{role=\"primary\"} 1",
        "# TYPE mysql_ha_fences_total counter",
        "mysql_ha_fences_total{rung=\"offline_mode\"} 1",
        "mysql_ha_fences_total{rung=\"kill_process\"} 0",
        "# TYPE mysql_ha_probe_seconds histogram",
        "mysql_ha_probe_seconds_bucket{le=\"0.001\"} 1",
        "mysql_ha_probe_seconds_bucket{le=\"0.0025\"} 2",
        "mysql_ha_probe_seconds_bucket{le=\"5\"} 3",
        "mysql_ha_probe_seconds_bucket{le=\"+Inf\"} 4",
        "mysql_ha_probe_seconds_sum 9.303",
        "mysql_ha_probe_seconds_count 4",
    ] {
        assert!(page.lines().any(|found| found == line), "{line} in {page}");
    }
    assert_eq!(page.matches("\nmysql_ha_fences_total{").count(), 7);
    assert_eq!(page.matches("\nmysql_ha_probe_seconds_bucket{").count(), 13);
}

/// `histogram_quantile` silently returns wrong values if either property is violated.
#[test]
fn histogram_buckets_are_cumulative_and_end_with_the_count() {
    let agent = AgentFixture::of(primary());
    // The last value exceeds every finite bound.
    let observed = [0.0, 0.001, 0.002, 0.002, 0.3, 3600.0];
    for seconds in observed {
        agent.metrics.probes.observe(seconds);
        agent.metrics.renewals.observe(seconds);
    }
    let (page, found) = (page(&agent), samples(&agent));
    for name in ["probe_seconds", "lease_renewal_seconds"] {
        let prefix = format!("mysql_ha_{name}_bucket{{le=\"");
        let buckets: Vec<(f64, usize)> = page
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix)?.split_once("\"} "))
            .map(|(bound, count)| (bound.parse().unwrap(), count.parse().unwrap()))
            .collect();
        assert!(
            buckets.is_sorted_by(|a, b| a.0 < b.0),
            "{name}: the bounds must increase: {buckets:?}"
        );
        for &(bound, count) in &buckets {
            assert_eq!(
                count,
                observed.iter().filter(|seconds| **seconds <= bound).count(),
                "{name}, le={bound}"
            );
        }
        assert_eq!(buckets.last(), Some(&(f64::INFINITY, observed.len())), "{name}");
        assert_eq!(
            found[&format!("{name}_bucket{{le=\"+Inf\"}}")],
            found[&format!("{name}_count")],
            "{name}"
        );
    }
}

#[test]
fn unknown_values_are_omitted() {
    let mut agent = AgentFixture::of(replica().with(|world| world.facts().heartbeat_age = None));
    agent.guard = None;
    let found = samples(&agent);
    for name in [
        "replication_lag_seconds",
        "lease_remaining_seconds",
        "guard_up",
        "sync_replicas_connected",
        "last_failover_timestamp_seconds",
    ] {
        assert!(!found.contains_key(name), "{name}");
    }
    agent.server.facts.as_mut().unwrap().0.heartbeat_age = Some(Duration::from_millis(750));
    assert_eq!(samples(&agent)["replication_lag_seconds"], 0.0);
    agent
        .server
        .facts
        .as_mut()
        .unwrap()
        .0
        .channel
        .as_mut()
        .unwrap()
        .sql_running = false;
    agent.server.errant = gtids(3);
    let found = samples(&agent);
    assert_eq!(
        (found["replication_lag_seconds"], found["errant_transactions"]),
        (0.75, 3.0)
    );
    let nothing = samples(&AgentFixture::of(unadopted("db1")));
    assert!(!nothing.contains_key("epoch") && !nothing.contains_key("degraded"));
}

/// An expired lease reports zero, not a negative value.
#[test]
fn lease_expiry_metric() {
    let mut agent = AgentFixture::of(primary());
    agent.now = NOW + Duration::from_secs(60);
    assert_eq!(samples(&agent)["lease_remaining_seconds"], 0.0);
}

#[test]
fn failover_readiness_metric() {
    let durability = |world: &mut World, mode| world.topology().durability.mode = mode;
    let mode = |world: &mut World, mode| {
        for name in ["db2", "db3"] {
            world.view.snapshot.agents.get_mut(name).unwrap().record.mode = mode;
        }
    };
    let gone = |world: &mut World, name: &str| drop(world.view.snapshot.agents.remove(name));
    for (what, world, expected) in [
        ("all is well", primary(), Readiness::Ready),
        ("healthy, seen from a replica", replica(), Readiness::Ready),
        (
            "not connected",
            primary().with(|w| w.view.snapshot.session = Session::default()),
            Readiness::NoZookeeper,
        ),
        ("not adopted", unadopted("db1"), Readiness::NotAdopted),
        ("no primary", vacant(), Readiness::NoPrimary),
        (
            "paused, and the primary is read-only",
            primary().with(|w| {
                w.lease().paused = Some("op".into());
                w.topology().primary = None;
            }),
            Readiness::NoPrimary,
        ),
        (
            "paused",
            primary().with(|w| w.lease().paused = Some("op".into())),
            Readiness::Paused,
        ),
        (
            "degraded",
            primary().with(|w| w.topology().durability.degraded = true),
            Readiness::Degraded,
        ),
        (
            "empty sync set",
            primary().with(|w| w.topology().durability.sync.clear()),
            Readiness::NoQuorum,
        ),
        (
            "a sync set member has diverged",
            primary().with(|w| w.agent("db3").errant = gtids(1)),
            Readiness::NoQuorum,
        ),
        (
            "a sync set member is gone",
            primary().with(|w| gone(w, "db3")),
            Readiness::NoQuorum,
        ),
        (
            "a sync set member is gone, ack count 2",
            primary().with(|w| {
                gone(w, "db3");
                w.topology().durability.sync_replicas = 2;
            }),
            Readiness::Ready,
        ),
        (
            "a sync set member has a new incarnation",
            primary().with(|w| w.agent("db3").incarnation = "anew".into()),
            Readiness::NoQuorum,
        ),
        (
            "all are gone",
            primary().with(|w| {
                gone(w, "db2");
                gone(w, "db3");
            }),
            Readiness::NoCandidate,
        ),
        (
            "all replicas are in manual mode",
            primary().with(|w| mode(w, Mode::Manual)),
            Readiness::NotAutomatic,
        ),
        (
            "async, one is gone",
            primary().with(|w| {
                durability(w, DurabilityMode::Async);
                gone(w, "db3");
            }),
            Readiness::Ready,
        ),
        (
            "async, all lag",
            primary().with(|w| {
                durability(w, DurabilityMode::Async);
                w.lease().watermark = fixtures::world::gtids(10);
                w.agent("db2").lag_ms = Some(30_001);
                w.agent("db3").lag_ms = None;
            }),
            Readiness::TooFarBehind,
        ),
        (
            "unreadable",
            primary().with(|w| {
                w.view.snapshot.topology = Node::Unreadable {
                    why: Default::default(),
                    version: 1,
                }
            }),
            Readiness::NotAdopted,
        ),
    ] {
        let found = samples(&AgentFixture::of(world));
        let name = format!("failover_ready{{reason=\"{}\"}}", expected.code());
        let value = if expected == Readiness::Ready { 1.0 } else { 0.0 };
        assert_eq!(found.get(&name), Some(&value), "{what}: {found:?}");
    }
    let mut agent = AgentFixture::of(primary());
    agent.last_cycle.as_mut().unwrap().cooldown = Some(NOW + Duration::from_secs(1));
    assert_eq!(samples(&agent).get("failover_ready{reason=\"cooldown\"}"), Some(&0.0));
    agent.now = NOW + Duration::from_secs(1);
    assert_eq!(samples(&agent).get("failover_ready{reason=\"ready\"}"), Some(&1.0));
}

/// Only the agent that completes a role change counts it. Changes from before its start are ignored.
#[test]
fn role_changes_count_once() {
    let asked = |progress| {
        move |world: &mut World| {
            world.view.snapshot.switchover = Node::Present(seen(request(progress), 0, Duration::ZERO));
        }
    };
    let began = |epoch, reason| {
        move |world: &mut World| {
            world.topology().epoch = epoch;
            world.topology().reason = reason;
        }
    };
    let (agent, mut changes) = (AgentFixture::of(primary()), RoleChanges::default());
    for world in [
        // Refused before this agent started.
        primary().with(asked(Progress::Refused)),
        primary().with(asked(Progress::Refused)),
        primary().with(asked(Progress::Undone)),
        primary().with(asked(Progress::Undone)),
        vacant().with(began(8, Reason::MysqlDown)),
        primary().with(began(8, Reason::MysqlDown)),
        primary().with(began(8, Reason::MysqlDown)),
        primary().with(began(9, Reason::Switchover)),
        // db2 counts its own promotion.
        primary()
            .with(began(10, Reason::AgentLost))
            .with(|world| world.topology().primary = Some("db2".into())),
        // An undone switchover was counted above, and is not a failover.
        primary().with(began(11, Reason::SwitchoverUndone)),
    ] {
        let mut view = world.view;
        view.config.name = "db1".into();
        changes.observe(&view, &agent.metrics);
    }
    let found = samples(&agent);
    let switchovers =
        ["refused", "undone", "done"].map(|result| found[&format!("switchovers_total{{result=\"{result}\"}}")]);
    assert_eq!(switchovers, [0.0, 1.0, 1.0]);
    let failovers = ["mysql_down", "agent_lost", "cannot_open"]
        .map(|reason| found[&format!("failovers_total{{reason=\"{reason}\"}}")]);
    assert_eq!(failovers, [1.0, 0.0, 0.0]);
    let all = found.iter().filter(|(name, _)| name.starts_with("failovers_total"));
    assert_eq!(all.map(|(_, count)| count).sum::<f64>(), 1.0, "{found:?}");
}

#[test]
fn an_indefinite_lease_has_no_remaining_time() {
    let world = primary().with(|w| w.local_lease().until = NOW + Duration::from_secs(3_090_527_972));
    assert!(!samples(&AgentFixture::of(world)).contains_key("lease_remaining_seconds"));
}
