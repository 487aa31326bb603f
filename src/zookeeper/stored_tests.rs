//! Opens the ZooKeeper trees that each release has written (`tests/stored`).

use mysql_ha_core::model::action::{Path, Record};
use mysql_ha_core::model::format;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, HistoryRecord, MemberState, Progress, RestorePhase};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::unverified::Unverified;
use mysql_ha_core::verification;
use serde_json::json;
use support::stored::{self, Scene};

use super::contents::apply;
use super::contents::tests::data;
use super::encoding::{encode, encode_abbreviated};
use super::tree::{Tree, decode};

/// The commits whose agents publish no format.
const TOO_OLD: [&str; 3] = ["20019238", "468dfada", "920adbed"];

fn tree_of(scene: &Scene) -> Tree {
    Tree::new("/", scene.json("topology")["cluster"].as_str().unwrap())
}

fn path_of(tree: &Tree, node: &str) -> Option<Path> {
    tree.path(&format!("{}/{node}", tree.base()))
}

/// Reads a scene as an agent would. `gtid_base` comes first, because other records refer to it.
fn open(scene: &Scene) -> ClusterSnapshot {
    let tree = tree_of(scene);
    let mut nodes = Vec::from_iter(&scene.files);
    nodes.sort_by_key(|(node, _)| *node != "gtid_base");

    let mut snapshot = ClusterSnapshot::default();
    for (node, content) in nodes {
        if let Some(path) = path_of(&tree, node) {
            apply(&mut snapshot, &tree, &path, &data(content, 1, 0), Moment(1));
        }
    }
    snapshot
}

/// Returns the record that we have read from `node`. `None` for the ephemeral node of an agent that is too old.
fn record(scene: &Scene, snapshot: &ClusterSnapshot, node: &str) -> Option<Record> {
    let bytes = scene.files[node].as_bytes();
    let record = match path_of(&tree_of(scene), node) {
        Some(Path::Topology) => Record::Topology(Box::new(snapshot.topology.record().unwrap().clone())),
        Some(Path::Master) => Record::Master(snapshot.master.record().unwrap().clone()),
        Some(Path::Lease) => Record::Lease(snapshot.lease.record().unwrap().clone()),
        Some(Path::GtidBase) => Record::GtidBase((**snapshot.gtid_base.record().unwrap()).clone()),
        Some(Path::Switchover) => Record::Switchover(snapshot.switchover.record().unwrap().clone()),
        Some(Path::Pause) => Record::Pause(snapshot.pause.record().unwrap().clone()),
        Some(Path::Maintenance) => Record::Maintenance(snapshot.maintenance.record().unwrap().clone()),
        Some(Path::Agent(name)) => Record::Agent(Box::new(snapshot.agents.get(&name)?.record.clone())),
        Some(Path::History(_)) => Record::History(decode(bytes).unwrap()),
        None if node.starts_with("incidents/") => Record::Incident(decode(bytes).unwrap()),
        _ => panic!("nothing reads {node}"),
    };
    Some(record)
}

/// Asserts that every record is understood, and is written back with all its values.
fn assert_whole(label: &str, scene: &Scene) {
    let snapshot = open(scene);
    for (node, content) in &scene.files {
        let Some(record) = record(scene, &snapshot, node) else {
            continue;
        };
        let rewritten = match snapshot.gtid_base.record() {
            Some(bases) => encode_abbreviated(&record, &bases.current),
            None => encode(&record),
        };

        // 468dfada stores a standby's mode in another form. Both are read as `standby`.
        let content = &content.replace(
            r#""mode":"standby","degraded":false"#,
            r#""mode":"lossless","degraded":true"#,
        );

        let label = format!("{node} in {label}");
        stored::assert_understood(&label, &record);
        stored::assert_no_value_lost(&label, content, str::from_utf8(&rewritten).unwrap());
    }
}

#[test]
fn every_record_is_understood_and_loses_no_value() {
    for (label, scene) in stored::scenes_of_kind("zookeeper") {
        assert_whole(&label, &scene);
    }
}

/// No scene has the fields of an operation in progress, so this lists every field that 0.4.0 declares.
#[test]
fn every_field_of_the_last_release_is_understood() {
    const SET: &str = "00000000-0000-0000-0000-000000000001:1";
    let link = json!({
        "id": "x", "remote": {"kind": "server", "address": "b:1"}, "generation": 2, "standby": false,
        "final_set": SET, "servers": ["b:1"], "local": SET, "gtid_reset": {"phase": "running", "pending": ["u"]},
        "discarded": ["u"], "allow_data_loss": true, "seed": "db1", "unverified": "why", "feeders": ["u"],
        "overridden": true, "challenge": "op", "remote_outdated": false, "grace_ms": 5,
    });
    let durability = json!({
        "mode": "lossless", "degraded": true, "sync": ["db2"], "sync_replicas": 1, "retiring": ["db2"],
        "accounts": {"db2": ["r"]}, "shut_out": {"db3": ["r"]}, "floor": SET, "incarnations": {"db2": "i"},
    });
    let verification = json!({
        "server_uuid": "u", "at": "t", "variants": {"a.t": "1"}, "accepted": ["a.t"], "copied_at": "t",
        "clone": {"origin": "v", "began": "t"}, "may_have_unlogged_writes": true,
    });
    let member = json!({
        "address": "a:1", "server_uuid": "u", "state": "NA", "non_sync": true, "draining": true, "container": true,
    });
    let topology = json!({
        "format": 1, "cluster": "c", "epoch": 3, "primary": "db1", "since": "t", "reason": "switchover",
        "members": {"db1": member}, "last_writer": "db1", "durability": durability,
        "handover": {"operation": "op", "to": "db2", "final_set": SET, "hold_ms": 1}, "forced": 2, "kept_since": 1,
        "failed_over_at": "t", "recovered": true, "closing": true, "lost": SET, "filters": ["f"], "detached": ["u"],
        "discarded": ["u"], "link": link, "forgotten": {"before": SET, "after": SET},
        "verification": {"db1": verification}, "unverified": "why",
    });

    let restore = json!({
        "phase": "stopping_writes", "epoch": 3, "command": "c", "target": "t", "gtids": SET, "backup_at": "t",
        "dump": 1, "omitted": ["a.t"],
    });
    let maintenance = json!({"db1": {
        "at": "t", "until": "t", "reason": "r", "by": "b", "stopping": "s", "degrades": true, "restore": restore,
    }});
    let switchover = json!({
        "operation": "op", "epoch": 3, "from": "db1", "to": "db2", "by": "b", "timeout_ms": 1, "at": "t",
        "progress": "released", "detail": "d", "after_loss": true, "site": true, "force": true, "allow_newer": true,
        "discard_unapplied": true, "saved": "s", "attach": ["db3"], "drain": {"ms": 1, "timed_out": true},
    });

    let nodes = [
        ("topology", topology),
        ("control/maintenance", maintenance),
        ("control/switchover", switchover),
    ];
    let files = nodes.map(|(node, content)| (node.to_owned(), content.to_string()));
    assert_whole("all fields", &Scene { files: files.into() });
}

#[test]
fn an_agent_is_either_read_or_too_old() {
    for (label, scene) in stored::scenes_of_kind("zookeeper") {
        let snapshot = open(&scene);
        let counts = (snapshot.agents.len(), format::too_old_agents(&snapshot).count());
        let is_too_old = TOO_OLD.iter().any(|commit| label.starts_with(commit));
        assert_eq!(counts, if is_too_old { (0, 3) } else { (3, 0) }, "{label}");
    }
}

#[test]
fn roles_requests_and_history_keep_their_meaning() {
    let scenes = stored::scenes("zookeeper/paused");
    assert_eq!(scenes.len(), stored::commits().len());

    for (commit, scene) in scenes {
        println!("{commit}");
        let snapshot = open(&scene);
        let topology = snapshot.topology.record().unwrap();
        assert_eq!((topology.epoch, topology.primary.as_deref()), (4, Some("db2")));
        let states = Vec::from_iter(topology.members.values().map(|member| member.state));
        assert_eq!(states, [MemberState::Read, MemberState::ReadWrite, MemberState::Na]);
        assert_eq!(topology.durability.mode, DurabilityMode::Lossless);
        assert_eq!(topology.durability.sync, ["db1"]);

        // An abbreviated watermark has these only after it is expanded.
        let lease = snapshot.lease.record().unwrap();
        let oldest: GtidSet = "00000000-0000-0000-0000-000000000014:1".parse().unwrap();
        assert!(lease.watermark.contains(&oldest) && lease.watermark.contains(&topology.durability.floor));

        let pause = snapshot.pause.record().unwrap();
        assert_eq!((pause.reason.as_str(), pause.for_ms), ("network", Some(3_600_000)));
        assert_eq!(lease.paused.as_ref(), Some(&pause.operation));
        assert_eq!(snapshot.maintenance_of("db3").unwrap().reason, "disks");
        assert_eq!(snapshot.switchover.record().unwrap().progress, Progress::Done);

        let cause = |epoch: u64| {
            let text = &scene.files[&format!("history/{epoch}")];
            decode::<HistoryRecord>(text.as_bytes()).unwrap().cause
        };
        assert_eq!(
            [2, 3, 4].map(cause),
            [Reason::Switchover, Reason::ManualFence, Reason::MysqlSilent]
        );
    }
}

#[test]
fn the_findings_of_verify_keep_their_meaning() {
    for commit in ["468dfada", "4195181f"] {
        let snapshot = open(&stored::scene(commit, "zookeeper/paused"));
        let topology = snapshot.topology.record().unwrap();
        let differs = ["db1", "db2", "db3"].map(|name| verification::differs(topology, name));
        assert_eq!(differs, [false, false, true], "{commit}");

        let finding = verification::finding(topology, "db3").unwrap();
        assert!(finding.text().contains("app.orders"), "{commit}: {finding}");
    }
}

#[test]
fn a_suspicion_without_a_code_still_holds() {
    let snapshot = open(&stored::scene("4195181f", "zookeeper/paused"));
    let why = verification::unverified::reason(snapshot.topology.record().unwrap(), "db1").unwrap();
    assert_eq!(
        why.to_string(),
        "a session on db2 turned off sql_log_bin, as a dump does"
    );
}

#[test]
fn a_link_keeps_its_sides() {
    for (commit, scene) in stored::scenes("zookeeper/standby") {
        let standby = open(&scene);
        let standby = standby.topology.record().unwrap();
        let source = open(&stored::scene(&commit, "zookeeper/source"));
        let source = source.topology.record().unwrap();

        let link = standby.standby().unwrap();
        assert_eq!(standby.durability.mode, DurabilityMode::Standby, "{commit}");
        assert_eq!(standby.primary.as_deref(), Some("db4"), "{commit}");
        assert_eq!(source.link.as_ref().unwrap().id, link.id, "{commit}");
        assert!(source.standby().is_none(), "{commit}");

        // 0.3.0 does not say that the standby is a clone.
        let expected = (commit == "920adbed").then_some(Unverified::OriginUnrecorded);
        assert_eq!(link.unverified, expected, "{commit}");
    }
}

#[test]
fn a_restored_member_stays_out_of_service() {
    for (commit, scene) in stored::scenes("zookeeper/restored") {
        let snapshot = open(&scene);
        assert_eq!(
            snapshot.restore_of("db3").unwrap().phase,
            RestorePhase::Ready,
            "{commit}"
        );
    }
}
