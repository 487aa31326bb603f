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

#[test]
fn every_record_is_understood_and_loses_no_value() {
    for (label, scene) in stored::scenes_of_kind("zookeeper") {
        let snapshot = open(&scene);
        for (node, content) in &scene.files {
            let Some(record) = record(&scene, &snapshot, node) else {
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
