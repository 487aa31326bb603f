//! Tests the dashboard's files and content. `tests/live/dashboard.rs` tests the page in a browser.

use std::time::Duration;

use fixtures::world::{World, address, primary, replica, uuid, vacant};
use serde_json::{Value, json};

use super::AgentFixture;

fn content(agent: &AgentFixture) -> Value {
    let answer = agent.ask("GET", "/ui/state");
    assert_eq!(answer.status(), 200);
    serde_json::from_str(answer.body()).unwrap()
}

/// Returns the diagram's nodes as `name`, or as `name < parent (state)`.
fn diagram(world: World) -> Vec<String> {
    let content = content(&AgentFixture::of(world));
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let line = |node: &Value| match node["parent"].as_u64() {
        Some(parent) => {
            let parent = &content["diagram"][usize::try_from(parent).unwrap()];
            format!(
                "{} < {} ({})",
                text(&node["name"]),
                text(&parent["name"]),
                text(&node["channel"]["state"])
            )
        }
        None => text(&node["name"]),
    };
    content["diagram"].as_array().unwrap().iter().map(line).collect()
}

/// Returns a healthy cluster in which `name` reports this source.
fn with_source(name: &str, address: &str, uuid: Option<String>) -> World {
    replica().with(|world| {
        let mut source = world.agent("db2").source.clone().unwrap();
        (source.address, source.server_uuid) = (address.to_owned(), uuid);
        world.agent(name).source = Some(source);
    })
}

#[test]
fn edges_start_at_the_reported_source() {
    let db3 = |address: &str, uuid| diagram(with_source("db3", address, uuid))[2..].join(", ");
    assert_eq!(db3(&address("db2"), None), "db3 < db2 (semi-sync)");
    assert_eq!(db3("alias:3306", Some(uuid("db2"))), "db3 < db2 (semi-sync)");
    assert_eq!(db3("legacy:3306", None), "db3 < legacy:3306 (semi-sync), legacy:3306");
    assert_eq!(db3(&address("db3"), None), "db3");
}

#[test]
fn the_primary_is_the_root_of_circular_replication() {
    let world = || with_source("db1", &address("db2"), None);
    assert_eq!(
        diagram(world()),
        ["db1", "db2 < db1 (semi-sync)", "db3 < db1 (semi-sync)"]
    );
    assert_eq!(
        content(&AgentFixture::of(world()))["diagram"][0]["channel"]["source"],
        "db2"
    );
}

#[test]
fn edges_show_the_state_of_the_channel() {
    let broken = vacant().with(|world| {
        world.agent("db2").source.as_mut().unwrap().io_running = false;
        world.agent("db3").healthy = false;
    });
    assert_eq!(
        diagram(broken),
        ["db1", "db2 < db1 (not connected)", "db3 < db1 (unknown)"]
    );
    let partial = replica().with(|world| {
        world.agent("db2").acknowledging = false;
        world.view.snapshot.agents.remove("db3");
    });
    assert_eq!(diagram(partial), ["db1", "db2 < db1 (async)", "db3"]);
}

#[test]
fn problems_have_their_hints_and_are_not_repeated() {
    let content = content(&AgentFixture::of(primary().with(|world| {
        world.view.snapshot.agents.retain(|name, _| name == "db1");
    })));
    let hint = "run 'systemctl start mysql-ha-agent' on db2, db3";
    let text = "db2, db3: the agent is not running or cannot reach ZooKeeper";
    let expected = json!({"level": "problem", "text": text, "hints": [hint]});
    assert_eq!(
        (&content["notices"][0], &content["health"]["text"]),
        (&expected, &json!("1 problem"))
    );
}

#[test]
fn content_is_stale_without_zookeeper_or_the_control_loop() {
    let mut agent = AgentFixture::of(replica());
    assert_eq!(content(&agent)["stale"], Value::Null);
    agent.last_cycle.as_mut().unwrap().view.snapshot.complete = false;
    assert_eq!(content(&agent)["stale"], "ZooKeeper unavailable");
    let mut agent = AgentFixture::of(replica());
    agent.now = agent.now + Duration::from_secs(9);
    assert_eq!(content(&agent)["stale"], "the control loop has stalled for 9s");
    agent.last_cycle = None;
    assert_eq!((agent.code("/ui/state"), agent.code("/ui")), (503, 200));
}

#[test]
fn the_page_loads_only_its_own_files_by_relative_urls() {
    let agent = AgentFixture::of(replica());
    let page = agent.ask("GET", "/ui");
    let policy = page.headers()["content-security-policy"].to_str().unwrap();
    assert!(
        policy.starts_with("default-src 'none';") && !policy.contains("unsafe"),
        "{policy}"
    );
    for attribute in [" href=\"", " src=\""] {
        for (link, _) in page
            .body()
            .split(attribute)
            .skip(1)
            .filter_map(|rest| rest.split_once('"'))
        {
            assert_eq!(agent.code(&format!("/{link}")), 200, "{link}");
        }
    }
    assert_eq!(agent.ask("GET", "/ui/").headers()["location"], "../ui");
    assert_eq!(
        ["/ui/index.html", "/ui/../Cargo.toml"].map(|path| agent.code(path)),
        [404, 404]
    );
}
