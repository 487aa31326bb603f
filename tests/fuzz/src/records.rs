//! Decodes ZooKeeper records and passes them to the decision core, the status page and the metrics.
//!
//! Each input line is `NODE JSON`. The JSON is merged into the node's valid record, so short inputs reach the core.

use std::time::Duration;

use fixtures::world::{self, World};
use hyper::{Method, StatusCode, Uri};
use mysql_ha_agent::http::metrics::Metrics;
use mysql_ha_agent::http::routes::{AgentState, route};
use mysql_ha_agent::zookeeper::tree::{Tree, decode};
use mysql_ha_core::model::records::{HistoryRecord, Incident};
use mysql_ha_core::model::snapshot::{Node, Versioned};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::Ages;
use mysql_ha_core::report::health_checks::LoopSnapshot;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const WORLDS: [fn() -> World; 7] = [
    world::primary,
    world::replica,
    world::promoted,
    world::vacant,
    world::voted,
    world::asked,
    || world::unadopted("db1"),
];

pub(crate) fn fuzz(data: &[u8]) {
    let _ = (
        Tree::new("/mysql-ha", "orders").topology(data),
        decode::<Incident>(data),
    );
    let text = String::from_utf8_lossy(data);
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    let patches = lines.map(|(node, json)| decode::<Value>(json.as_bytes()).map(|patch| (node, patch)));
    let patches = match patches.collect::<Result<Vec<_>, _>>() {
        Ok(patches) if !patches.is_empty() => patches,
        _ => return,
    };
    let mut world = WORLDS[data.len() % WORLDS.len()]();
    let mut history = Vec::new();
    for (node, patch) in patches {
        let tree = &mut world.view.snapshot;
        match node {
            "topology" => patch_node(&mut tree.topology, patch),
            "master" => patch_node(&mut tree.master, patch),
            "lease" => patch_node(&mut tree.lease, patch),
            "switchover" => patch_node(&mut tree.switchover, patch),
            "pause" => patch_node(&mut tree.pause, patch),
            "agent" => patch_child(tree.agents.values_mut().next_back(), patch),
            "vote" => patch_child(tree.locks.values_mut().next_back(), patch),
            "history" => history.extend(patched::<HistoryRecord>(None, patch)),
            _ => return,
        }
    }
    world.step();
    world.now = world.now + Duration::from_millis(500);
    let last_cycle = step(world);
    for target in ["/status", "/metrics", "/replica?lag=5s"] {
        request(&last_cycle, &history, &Method::GET, &Uri::from_static(target));
    }
}

pub(crate) fn step(mut world: World) -> LoopSnapshot {
    let decision = world.step();
    LoopSnapshot {
        view: world.view,
        decision,
        at: world.now,
        cooldown: None,
    }
}

pub(crate) fn request(last_cycle: &LoopSnapshot, history: &[HistoryRecord], method: &Method, uri: &Uri) {
    let state = AgentState {
        last_cycle: Some(last_cycle),
        server: &last_cycle.view.server,
        history: Some(history),
        guard: Some(true),
        metrics: &Metrics::default(),
        ages: &Ages {
            now: Wall::default(),
            between: |_, _| None,
            fresh_within: Duration::ZERO,
        },
        now: last_cycle.at,
    };
    assert_ne!(route(method, uri, &state).status(), StatusCode::INTERNAL_SERVER_ERROR);
}

fn patch_node<T: Serialize + DeserializeOwned>(node: &mut Node<T>, patch: Value) {
    *node = match patched(node.record(), patch) {
        Ok(record) => Node::Present(world::seen(
            record,
            node.present().map_or(0, |seen| seen.owner),
            Duration::ZERO,
        )),
        Err(why) => Node::Unreadable {
            why: why.into(),
            version: world::VERSION,
        },
    };
}

fn patch_child<T: Serialize + DeserializeOwned>(child: Option<&mut Versioned<T>>, patch: Value) {
    if let Some(child) = child
        && let Ok(record) = patched(Some(&child.record), patch)
    {
        child.record = record;
    }
}

fn patched<T: Serialize + DeserializeOwned>(record: Option<&T>, patch: Value) -> Result<T, String> {
    let mut value = serde_json::to_value(record).unwrap();
    merge(&mut value, patch);
    decode(value.to_string().as_bytes()).map_err(|error| error.to_string())
}

fn merge(value: &mut Value, patch: Value) {
    match (value, patch) {
        (Value::Object(fields), Value::Object(patch)) => {
            patch
                .into_iter()
                .for_each(|(key, patch)| merge(fields.entry(key).or_insert(Value::Null), patch));
        }
        (value, patch) => *value = patch,
    }
}
