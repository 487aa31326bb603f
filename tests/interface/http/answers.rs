//! Tests the status codes in each role, and that stale state never passes a health check.

use std::time::Duration;

use fixtures::world::{NOW, World, beat_at, gtids, primary, promoted, replica, switching, unadopted, vacant, voted};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Lease, Mode, Role};
use mysql_ha_core::model::server::{Health, Process};
use mysql_ha_core::model::snapshot::Node;

use super::AgentFixture;
use super::schema::assert_is_status;

const SECOND: Duration = Duration::from_secs(1);

/// The health check paths, in the order of the digits in `situations`.
const PATHS: [&str; 8] = [
    "/",
    "/primary",
    "/read-write",
    "/replica",
    "/read-only",
    "/health",
    "/liveness",
    "/readiness",
];

/// One line for each situation: a digit for each of [`PATHS`], 1 for 200 and 0 for 503.
fn situations() -> Vec<(&'static str, World, &'static str)> {
    vec![
        ("the primary", primary(), "11101111"),
        ("a replica", replica(), "00011111"),
        ("promoted, writes not enabled yet", promoted(), "00000111"),
        ("a replica while no server is writable", vacant(), "00011111"),
        ("a replica during an election", voted(), "00011111"),
        ("not adopted, writable", unadopted("db1"), "00000110"),
        ("not adopted, read-only", unadopted("db2"), "00000110"),
        ("a primary that disables writes for a switchover", closing(), "00000111"),
        (
            "a primary whose write waits",
            primary().with(|w| w.view.server.health = blocked()),
            "11101111",
        ),
        (
            "a primary that was manually set read-only",
            primary().with(|w| w.facts().super_read_only = true),
            "00000111",
        ),
        ("a primary whose mysqld has exited", primary().with(exited), "00000011"),
        ("a primary whose mysqld has failed", primary().with(failed), "00000011"),
        (
            "a primary that does not let the agent in",
            primary().with(refused),
            "11101011",
        ),
        (
            "a primary without a lease",
            primary().with(|w| w.view.lease = None),
            "00000111",
        ),
        (
            "a primary whose lease does not allow writes yet",
            primary().with(|w| w.local_lease().writes_enabled = false),
            "00000111",
        ),
        (
            "a primary whose lease has run out",
            primary().with(|w| w.local_lease().until = NOW),
            "00000111",
        ),
        (
            "a primary of an earlier epoch",
            primary().with(|w| w.topology().epoch = 8),
            "00000111",
        ),
        (
            "the primary, observed",
            primary().with(|w| w.view.config.mode = Mode::Observe),
            "00000111",
        ),
        (
            "without ZooKeeper, under a lease",
            primary().with(|w| w.view.snapshot.complete = false),
            "11101111",
        ),
        ("without ZooKeeper, on acknowledgements", failsafe(), "11101111"),
        ("a paused primary whose session has expired", paused(), "11101111"),
        (
            "a replica without ZooKeeper",
            replica().with(|w| w.view.snapshot.complete = false),
            "00011110",
        ),
        (
            "a replica whose IO thread stands",
            replica().with(|w| w.channel().io = IoThread::No),
            "00011111",
        ),
        (
            "a replica whose applier stands",
            replica().with(|w| w.channel().sql_running = false),
            "00000111",
        ),
        (
            "a replica with errant transactions",
            replica().with(diverged),
            "00000111",
        ),
        (
            "a replica that is offline",
            replica().with(|w| w.facts().offline_mode = true),
            "00000111",
        ),
        ("a replica whose mysqld has failed", replica().with(failed), "00000011"),
        (
            "a writable replica",
            replica().with(|w| w.facts().super_read_only = false),
            "00000111",
        ),
        (
            "a server that is no member",
            replica().with(|w| drop(w.topology().members.remove("db2"))),
            "00000111",
        ),
        (
            "a manually fenced server",
            replica().with(|w| w.view.server.manually_fenced = true),
            "00011111",
        ),
    ]
}

fn blocked() -> Health {
    Health::Blocked { by: "a backup".into() }
}

fn exited(world: &mut World) {
    failed(world);
    world.view.server.process = Process::Exited { at: NOW };
}

fn failed(world: &mut World) {
    world.view.server.health = Health::Failed {
        since: NOW,
        why: "no answer".into(),
    };
}

fn refused(world: &mut World) {
    world.view.server.health = Health::Unreachable {
        why: "wrong password".into(),
    };
}

fn diverged(world: &mut World) {
    world.view.server.errant = gtids(1);
}

/// A switchover has sent its read-only statement, but the latest observation still shows a writable server.
fn closing() -> World {
    switching().disabling_writes_since(NOW - SECOND / 10)
}

/// The lease has expired, but an acknowledged heartbeat keeps the primary writable.
fn failsafe() -> World {
    primary().with(|world| {
        world.view.config.failsafe = true;
        world.view.snapshot.complete = false;
        world.local_lease().until = NOW;
        world.local_lease().failsafe_window = SECOND * 5;
        world.view.server.heartbeat = Some(beat_at(NOW - SECOND));
    })
}

/// The lease lasts as long as the pause, even without the `master` node.
fn paused() -> World {
    primary().with(|world| {
        world.lease().paused = Some("pause".into());
        world.lease().ttl_ms = Lease::FOREVER_MS;
        world.local_lease().until = NOW + Duration::from_millis(Lease::FOREVER_MS);
        world.view.snapshot.master = Node::Absent;
    })
}

#[test]
fn every_path_in_every_role() {
    let mut wrong = Vec::new();
    for (name, world, expected) in situations() {
        let agent = AgentFixture::of(world);
        let found: String = PATHS
            .iter()
            .map(|path| match agent.code(path) {
                200 => '1',
                503 => '0',
                other => panic!("{name}: {path} is {other}"),
            })
            .collect();
        if found != expected {
            let rule = agent
                .last_cycle
                .as_ref()
                .map(|last_cycle| (last_cycle.decision.rule, last_cycle.decision.outcome.role));
            wrong.push(format!("{name}: expected {expected}, found {found} ({rule:?})"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// No health check reports a server as writable unless the decision core allows it to write.
#[test]
fn primary_check_fails_unless_the_controller_allows_writes() {
    for (name, world, _) in situations() {
        let agent = AgentFixture::of(world);
        let decision = &agent.last_cycle.as_ref().unwrap().decision;
        let offers = agent.code("/primary") == 200;
        assert!(
            !offers || (decision.heartbeat_write && decision.outcome.role == Role::Primary),
            "{name}"
        );
    }
}

/// A suspended process resumes with a stale snapshot.
#[test]
fn checks_fail_after_the_agent_was_paused() {
    let mut agent = AgentFixture::of(primary());
    for (after, expected) in [
        (Duration::ZERO, 200),
        // The server was read at NOW: fresh for interval + 3 × timeout.
        (SECOND * 4, 200),
        (SECOND * 4 + Duration::from_millis(1), 503),
        (SECOND * 3600, 503),
    ] {
        agent.now = NOW + after;
        assert_eq!(agent.code("/primary"), expected, "{after:?} later");
    }
    agent.now = NOW + SECOND * 60;
    for path in PATHS {
        assert_eq!(agent.code(path), 503, "{path}, a minute later");
    }
    let mut replica = AgentFixture::of(replica());
    replica.now = NOW + SECOND * 60;
    for path in PATHS {
        assert_eq!(replica.code(path), 503, "{path} of a replica, a minute later");
    }
}

/// Server observations can stay fresh while renewals fail or the control loop hangs.
#[test]
fn primary_check_fails_before_the_fence_starts() {
    let mut agent = AgentFixture::of(primary());
    // The lease ends at NOW + 9 s, the budget is 1 s.
    for (after, expected) in [(7999, 200), (8000, 503), (8001, 503), (9500, 503)] {
        agent.now = NOW + Duration::from_millis(after);
        agent.server.facts.as_mut().unwrap().1 = agent.now;
        assert_eq!(agent.code("/primary"), expected, "{after} ms later");
    }
}

/// Responses reflect what the watcher and the fencing task have seen since the last control loop cycle.
#[test]
fn fresh_probe_counts_before_the_next_cycle() {
    for (what, change) in [
        (
            "a fence has begun",
            (|agent| agent.server.fence.begin(None, NOW)) as fn(&mut AgentFixture),
        ),
        ("a fence has returned", |agent| {
            agent.server.fence_returned(Reason::Fenced, NOW)
        }),
        ("mysqld has exited", |agent| {
            agent.server.process = Process::Exited { at: NOW }
        }),
        ("the server is read-only", |agent| {
            agent.server.facts.as_mut().unwrap().0.super_read_only = true
        }),
        ("the server has failed", |agent| {
            agent.server.health = Health::Failed {
                since: NOW,
                why: Default::default(),
            }
        }),
    ] {
        let mut agent = AgentFixture::of(primary());
        assert_eq!(agent.code("/primary"), 200);
        change(&mut agent);
        assert_eq!(agent.code("/primary"), 503, "{what}");
    }
}

#[test]
fn lag_and_tags_of_a_replica() {
    let mut agent = AgentFixture::of(replica().with(|world| {
        world.view.config.tags = [
            ("rack".to_owned(), "a b".to_owned()),
            ("use".to_owned(), "reports".to_owned()),
        ]
        .into();
        world.facts().channel.as_mut().unwrap().retrieved = gtids(10);
    }));
    // The newest heartbeat was half a second old when it was read, a second ago.
    agent.now = NOW + SECOND;
    for (query, expected) in [
        ("", 200),
        ("?lag=1500ms", 200),
        ("?lag=1499ms", 503),
        ("?lag=0", 503),
        ("?tag_rack=a%20b", 200),
        ("?tag_rack=a+b&tag_use=reports&lag=2s", 200),
        ("?tag_rack=c", 503),
        ("?tag_other=a", 503),
        ("?lga=5s", 400),
        ("?lag=5", 400),
        ("?lag", 400),
        ("?tag_rack=%zz", 400),
    ] {
        for path in ["/replica", "/read-only"] {
            assert_eq!(agent.code(&format!("{path}{query}")), expected, "{path}{query}");
        }
    }
    agent.server.facts.as_mut().unwrap().0.heartbeat_age = None;
    assert_eq!(agent.code("/replica"), 200);
    assert_eq!(
        agent.code("/replica?lag=24h"),
        503,
        "an unknown lag must not pass the limit"
    );
    // A primary has no lag, but tag filters still apply.
    let primary = AgentFixture::of(primary());
    assert_eq!(primary.code("/read-only?lag=0"), 200);
    assert_eq!(primary.code("/read-only?tag_rack=a"), 503);
}

#[test]
fn lag_is_zero_only_while_the_replica_is_up_to_date() {
    let code = |change: fn(&mut World), age_ms| {
        let mut agent = AgentFixture::of(replica().with(change));
        agent.now = NOW + Duration::from_millis(age_ms);
        agent.code("/replica?lag=0")
    };
    assert_eq!(code(|w| w.facts().heartbeat_age = Some(SECOND), 1_000), 200);
    assert_eq!(code(|_| {}, 1_501), 503, "the next reading is overdue");
    assert_eq!(
        code(|w| w.facts().heartbeat_age = Some(Duration::from_millis(1_501)), 0),
        503,
        "cut off"
    );
    assert_eq!(
        code(|w| w.facts().channel.as_mut().unwrap().io = IoThread::Connecting, 0),
        503
    );
    assert_eq!(
        code(|w| w.facts().channel.as_mut().unwrap().retrieved = gtids(10), 0),
        503,
        "unapplied"
    );
}

#[test]
fn methods_and_paths() {
    let agent = AgentFixture::of(primary());
    for method in ["POST", "PUT", "DELETE", "PATCH", "TRACE", "CONNECT", "BREW", "get"] {
        for path in ["/primary", "/no", "/metrics"] {
            let answer = agent.ask(method, path);
            assert_eq!(
                (answer.status().as_u16(), answer.headers().contains_key("allow")),
                (405, true),
                "{method} {path}"
            );
        }
    }
    for path in PATHS
        .into_iter()
        .chain(["/status", "/topology", "/history", "/metrics", "/no"])
    {
        let get = agent.ask("GET", path);
        for method in ["HEAD", "OPTIONS"] {
            let other = agent.ask(method, path);
            assert_eq!(
                (other.status(), other.body()),
                (get.status(), get.body()),
                "{method} {path}"
            );
        }
    }
    for path in [
        "/no",
        "/primary/",
        "//",
        "/Primary",
        "/primary%00",
        "/a?b=http://c/primary",
        "*",
        "primary",
    ] {
        assert_eq!(agent.code(path), 404, "{path}");
    }
    for target in ["http://db1:8008/primary", "http://db1:8008", "/read-only?"] {
        assert_eq!(agent.code(target), 200, "{target}");
    }
    assert_eq!(
        agent.code("http://db1:8008/read-only?tag_rack=a"),
        503,
        "the query of an absolute target"
    );
}

#[test]
fn cluster_json() {
    let mut agent = AgentFixture::of(replica());
    let json = |agent: &AgentFixture, path: &str| {
        let answer = agent.ask("GET", path);
        assert_eq!(answer.headers()["content-type"], "application/json");
        (
            answer.status().as_u16(),
            serde_json::from_str::<serde_json::Value>(answer.body()).unwrap(),
        )
    };
    let (code, status) = json(&agent, "/status");
    assert_eq!(
        (code, &status["primary"], &status["healthy"]),
        (200, &"db1".into(), &true.into())
    );
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    let (code, topology) = json(&agent, "/topology");
    assert_eq!(
        (code, &topology["epoch"], &topology["members"]["db2"]["state"]),
        (200, &7.into(), &"READ".into())
    );
    assert_eq!(json(&agent, "/history"), (200, serde_json::json!([])));

    // During an outage `/status` shows the last known state with a warning. `/topology` fails.
    agent.last_cycle.as_mut().unwrap().view.snapshot.complete = false;
    let (code, status) = json(&agent, "/status");
    assert_eq!((code, &status["healthy"]), (503, &false.into()));
    assert!(
        status["problems"][0].as_str().unwrap().contains("ZooKeeper"),
        "{status}"
    );
    assert_eq!(json(&agent, "/topology").0, 503);

    agent.last_cycle.as_mut().unwrap().view.snapshot.complete = true;
    agent.last_cycle.as_mut().unwrap().view.snapshot.topology = Node::Absent;
    agent.history = None;
    assert_eq!((json(&agent, "/topology").0, json(&agent, "/history").0), (503, 503));
}

#[test]
fn checks_fail_before_the_first_cycle() {
    let mut agent = AgentFixture::of(primary());
    agent.last_cycle = None;
    for path in PATHS.into_iter().chain(["/status", "/topology"]) {
        assert_eq!(agent.code(path), 503, "{path}");
    }
    assert_eq!(agent.code("/metrics"), 200);
    assert_eq!(agent.server.errant, GtidSet::new());
}

/// `/status` matches `packaging/status.schema.json`, and the validator rejects mismatches.
#[test]
fn status_matches_its_schema() {
    let of =
        |agent: &AgentFixture| serde_json::from_str::<serde_json::Value>(agent.ask("GET", "/status").body()).unwrap();
    let mut lost = AgentFixture::of(primary());
    lost.last_cycle.as_mut().unwrap().view.snapshot.complete = false;
    let mut alone = AgentFixture::of(primary());
    alone.last_cycle.as_mut().unwrap().view.snapshot.agents.remove("db3");
    let all = [
        AgentFixture::of(primary()),
        AgentFixture::of(replica()),
        AgentFixture::of(vacant()),
        AgentFixture::of(unadopted("db1")),
        lost,
        alone,
    ];
    for agent in &all {
        assert_is_status(&of(agent));
    }
    let status = of(&all[0]);
    assert_eq!(status["failover"]["reason"], "ready");
    assert!(
        of(&all[5])["warnings"][0]
            .as_str()
            .unwrap()
            .starts_with("failover NOT READY (no_quorum): too few voters: 1 ")
    );
    for (pointer, wrong) in [
        ("/epoch", serde_json::json!("7")),
        ("/failover/reason", serde_json::json!("perhaps")),
        ("/members/1/wanted", serde_json::json!("king")),
        ("/members/0/agent/server/lag_ms", serde_json::json!({})),
        ("/members", serde_json::json!([{"name": "db1"}])),
    ] {
        let mut json = status.clone();
        match json.pointer_mut(pointer) {
            Some(part) => *part = wrong,
            None => json["members"][0]["agent"]["server"]["lag_ms"] = wrong,
        }
        let found = std::panic::catch_unwind(|| assert_is_status(&json));
        assert!(found.is_err(), "{pointer} was not found");
    }
    for object in ["", "/members/1"] {
        let mut json = status.clone();
        json.pointer_mut(object).unwrap()["undocumented"] = true.into();
        assert!(
            std::panic::catch_unwind(|| assert_is_status(&json)).is_err(),
            "a new field in `{object}` passed"
        );
    }
}

#[test]
fn every_agent_reports_the_primarys_commit_delay() {
    for world in [primary(), replica()] {
        assert_eq!(AgentFixture::of(world.clone()).code("/throttle"), 200);
        let world = world.with(|w| w.agent("db1").commit_delay_us = Some(12_300));
        let agent = AgentFixture::of(world.clone());
        assert_eq!(agent.code("/throttle"), 429);
        for path in ["/throttle", "/status", "/ui/state"] {
            let body = agent.ask("GET", path).into_body();
            assert!(
                body.contains("flow control delays commits on db1 by 12.3 ms"),
                "{path}: {body}"
            );
        }
        let stale = world.with(|w| w.view.snapshot.complete = false);
        assert_eq!(AgentFixture::of(stale).code("/throttle"), 200);
    }
}
