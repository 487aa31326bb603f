//! The state files, whose names and formats other versions rely on during a rolling upgrade.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use fixtures::reports::data_incarnation;
use mysql_ha_agent::agent::cluster::renewal::mirror;
use mysql_ha_agent::agent::effects::persistence::restore_server;
use mysql_ha_agent::config::{self, Config};
use mysql_ha_agent::guard::files::Files;
use mysql_ha_agent::os::files::lease_file::{self, LeaseFile};
use mysql_ha_agent::store::*;
use mysql_ha_core::eligibility::policy::WritableEpoch;
use mysql_ha_core::local_state::DurableState;
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::high_water_mark::HighWaterMark;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::rejoin::CloneRecord;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::view::LocalLease;
use mysql_ha_core::recovery::rewind::FileId;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde_json::json;
use tokio::sync::watch;

pub(crate) fn configuration(directory: &Path) -> Config {
    let text = "cluster: c\nname: db1\nzookeeper: {hosts: ['zk1:2181']}\nfailover: {durability: lossless}\n\
        mysql: {socket: /s, user: a, password: b, advertise: 'db1:3306', replication: {user: r, password: s}}\n";
    let mut config = config::parse(text, "agent.yaml", &|_| None).unwrap();
    (config.state_dir, config.run_dir) = (directory.to_owned(), directory.to_owned());
    config
}

const UUID: &str = "11111111-1111-1111-1111-111111111111";

/// Checks that `file` is called `name`, and that it reads `content` and writes it back unchanged.
fn round_trip<T>(file: StateFile<T>, name: &str, content: &str) -> T {
    assert_eq!(file.try_read().unwrap().map(drop), None);
    let path = file.path().with_file_name(name);
    fs::write(&path, content).unwrap();
    let value = file.try_read().unwrap().expect(name);
    assert!(file.remove().unwrap());
    file.write(&value).unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), content);
    value
}

#[test]
fn names_and_formats_are_stable_and_remove_all_leaves_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (config, dir) = (&configuration(directory.path()), directory.path());
    let state = json!({
        "boot_id": "boot",
        "fence": {"fenced": "lease_lost"},
        "termination": {"terminator": "clone", "incarnation": "boot/7/9"},
        "until_on": UUID,
        "high_water": {"uuid": UUID, "gtids": format!("{UUID}:1-9"), "losses": 2},
        "promoted_epoch": 7,
        "controller": {
            "writable_epoch": {"epoch": 7, "primary": "db 1", "at": 5, "failover": false},
            "unmanaged": ["a", "b"],
            "demotion": {"attempt": "op 1", "epoch": 7, "to": "db2", "to_address": "db2:3306"},
        },
    });
    let parsed: AgentState = serde_json::from_value(state.clone()).unwrap();
    assert_eq!(serde_json::to_value(&parsed).unwrap(), state);
    round_trip(
        agent_state(config),
        "agent.json",
        &serde_json::to_string(&parsed).unwrap(),
    );
    round_trip(writable_incarnation(config), "opened", "boot/7/9");
    round_trip(filtered(config), "left_out", &format!("{UUID} Replicate_Do_DB: app"));
    round_trip(relaxed(dir), "relaxed", "boot");
    round_trip(commit_delay_floor(config), "c-db1.commit_delay.floor", "500");
    round_trip(
        member(dir),
        "member.json",
        r#"{"cluster":"c","server_uuid":"u","adopted":true}"#,
    );
    let marker = "set by 'mysql-ha-agent fence', removed by 'mysql-ha-agent unfence'\n";
    round_trip(manual_fence(dir), "fenced_by_hand", marker);
    round_trip(
        rejoin_request(dir),
        "rejoin.json",
        r#"{"operation":"op","clone":true,"allow_data_loss":true,"data_complete":true,"from":"db2","epoch":7}"#,
    );
    round_trip(
        clone_state(dir),
        "copy.json",
        r#"{"operation":"op","donor":"db2","attempt":2,"life":"boot/7/9","before":"earlier","dropped":true}"#,
    );
    let start = round_trip(
        started_on(dir),
        "started_on",
        r#"{"path":"/b.7","id":{"inode":1,"born":2}}"#,
    );
    assert_eq!(start.id, Some(FileId { inode: 1, born: 2 }));
    round_trip(
        channel_options::<serde_json::Value>(dir),
        "channel.json",
        r#"{"name":""}"#,
    );
    for name in [
        "server.json",
        "server.new",
        "c-db1.opened.pending",
        "holdings",
        "c-db1.fenced.pending",
    ] {
        fs::write(dir.join(name), "{").unwrap();
    }
    assert!(
        last_seen(dir)
            .try_read()
            .unwrap_err()
            .to_string()
            .contains("server.json")
    );
    assert_eq!(
        writable_incarnation(config).read().as_deref(),
        Some("{"),
        "the journal takes precedence"
    );
    assert_eq!(topology_cache::<()>(dir).path(), dir.join("topology.json"));

    fs::write(LeaseFile::path_in(dir, "c", "db1"), "").unwrap();
    let _lock = StateDir::take(dir).unwrap();
    assert!(remove_all(config).is_empty());
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
}

#[test]
fn a_later_version_may_add_or_drop_fields_of_agent_json() {
    let state: AgentState = serde_json::from_str(r#"{"fence": "begun", "new": 1, "controller": {"new": 1}}"#).unwrap();
    assert_eq!(
        state,
        AgentState {
            fence: Some(FenceState::Begun),
            unknown: serde_json::from_str(r#"{"new": 1}"#).unwrap(),
            ..AgentState::default()
        }
    );
    assert_eq!(serde_json::to_value(&state).unwrap()["new"], 1);
}

#[test]
fn a_file_is_private_and_links_are_not_followed() {
    let directory = tempfile::tempdir().unwrap();
    let (foreign, file) = (directory.path().join("foreign"), clone_state(directory.path()));
    fs::write(&foreign, "not ours").unwrap();
    symlink(&foreign, file.path()).unwrap();
    symlink(&foreign, directory.path().join("copy.new")).unwrap();
    file.write(&CloneRecord::unknown()).unwrap();
    let metadata = fs::symlink_metadata(file.path()).unwrap();
    assert!(
        metadata.is_file() && metadata.permissions().mode() & 0o007 == 0,
        "{metadata:?}"
    );
    assert_eq!(fs::read_to_string(&foreign).unwrap(), "not ours");
}

#[test]
fn a_malformed_file_is_named_and_can_be_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let file = member(directory.path());
    fs::write(file.path(), "{").unwrap();
    let error = file.try_read().unwrap_err().to_string();
    assert!(
        error.contains("member.json") && error.contains("hint: remove the file"),
        "{error}"
    );
    let marker = Member {
        cluster: "c".into(),
        server_uuid: UUID.into(),
        adopted: true,
    };
    file.write(&marker).unwrap();
    assert_eq!(file.read(), Some(marker));
}

#[tokio::test]
async fn the_epoch_is_restored_and_its_time_restarts_after_a_reboot() {
    let directory = tempfile::tempdir().unwrap();
    let config = configuration(directory.path());
    let files = AgentFiles::open(&config, "boot", Moment(1));
    assert_eq!(files.controller().writable_epoch, None);
    let writable = WritableEpoch {
        epoch: 7,
        primary: "db 1".into(),
        at: Moment(5),
        failover: true,
        failover_age: Duration::ZERO,
    };
    files.save_controller(DurableState {
        writable_epoch: Some(writable.clone()),
        ..DurableState::default()
    });
    files.state.update(|state| state.promoted_epoch = Some(7));
    assert!(files.state.stored().await);
    let restart = |boot_id| {
        let state = AgentFiles::open(&config, boot_id, Moment(9)).state.get().unwrap();
        (state.controller.writable_epoch, state.promoted_epoch)
    };
    assert_eq!(restart("boot"), (Some(writable.clone()), Some(7)));
    assert_eq!(
        restart("later"),
        (
            Some(WritableEpoch {
                at: Moment(9),
                ..writable
            }),
            None
        )
    );
}

#[tokio::test]
async fn observe_mode_writes_and_removes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = configuration(directory.path());
    config.failover.mode = Mode::Observe;
    fs::write(directory.path().join("until"), UUID).unwrap();
    let server = restore_server(&config, "boot");
    assert_eq!(server.get().until_on.as_deref(), Some(UUID));
    server.update(|server| server.relaxed_in = Some("boot".into()));
    server.settle().await;
    assert!(!server.files().state.stored().await && !server.files().relaxed.stored().await);
    let names: Vec<_> = fs::read_dir(directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["until"]);
}

/// Otherwise a power failure can bring back a withdrawn `rejoin --clone` request. inotify cannot report an fsync, but a
/// removal has no other reason to open the directory.
#[test]
fn removing_a_durable_file_syncs_its_directory() {
    let directory = tempfile::tempdir().unwrap();
    let (durable, volatile) = (
        rejoin_request(directory.path()),
        commit_delay_floor(&configuration(directory.path())),
    );
    for path in [durable.path(), volatile.path()] {
        fs::write(path, "content").unwrap();
    }
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&events, directory.path(), WatchFlags::OPEN).unwrap();
    let synced = || rustix::io::read(&events, &mut [0u8; 1024][..]).is_ok();
    assert!(volatile.remove().unwrap() && !synced());
    assert!(durable.remove().unwrap() && synced());
    assert!(!durable.remove().unwrap() && !synced());
}

/// Runs an agent until it has persisted its first reading, if any, of an empty server.
async fn run_agent(config: &Config, reads: bool) -> Server {
    let server = restore_server(config, "boot");
    let facts = ServerFacts {
        server_uuid: UUID.into(),
        incarnation: "boot/7/9".into(),
        ..ServerFacts::default()
    };
    if reads {
        server.update(|server| server.take_reading(facts, Moment(1), None, Moment(1)));
    }
    server.settle().await;
    assert!(server.files().state.stored().await);
    server.get()
}

async fn incarnation_after_restart(config: &Config) -> String {
    data_incarnation(&run_agent(config, true).await.facts.unwrap().0)
}

/// An interrupted clone leaves the server empty. Its vote must not count under the incarnation from before the clone.
#[tokio::test]
async fn the_loss_count_of_an_empty_server_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let config = configuration(directory.path());
    assert_eq!(incarnation_after_restart(&config).await, "boot");
    let high_water = HighWaterMark::new(UUID.into(), format!("{UUID}:1-9").parse().unwrap(), 1);
    agent_state(&config)
        .write(&AgentState {
            high_water,
            ..AgentState::default()
        })
        .unwrap();
    for _ in 0..2 {
        assert_eq!(incarnation_after_restart(&config).await, "boot+2");
    }
}

#[tokio::test]
async fn a_malformed_high_water_mark_starts_an_incarnation_that_topology_cannot_contain() {
    let contents = [
        &b""[..],
        b"\xff",
        b"\0\0\0",
        b"1",
        b"1 uuid no-set",
        br#"{"high_water": {"losses": 1}}"#,
    ];
    for (name, content) in contents
        .into_iter()
        .flat_map(|content| [("agent.json", content), ("holdings", content)])
    {
        let directory = tempfile::tempdir().unwrap();
        let config = configuration(directory.path());
        fs::write(directory.path().join(name), content).unwrap();
        // An agent that stops before its first reading must leave the evidence in place.
        run_agent(&config, false).await;
        let incarnation = incarnation_after_restart(&config).await;
        let losses = incarnation
            .strip_prefix("boot+")
            .map(|losses| losses.parse::<u64>().unwrap());
        assert!(losses > Some(1_000_000), "{name} {content:?}: {incarnation}");
    }
}

#[tokio::test]
async fn a_malformed_filter_mark_still_marks_the_server() {
    for content in [&b""[..], b"\xff", b"\0\0\0", &UUID.as_bytes()[..20], UUID.as_bytes()] {
        let directory = tempfile::tempdir().unwrap();
        let config = configuration(directory.path());
        fs::write(filtered(&config).path(), content).unwrap();
        run_agent(&config, false).await;
        let mark = run_agent(&config, true).await.filtered.map(|mark| mark.text());
        assert_eq!(mark, Some(format!("{UUID} unknown")), "{content:?}");
    }
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(run_agent(&configuration(directory.path()), true).await.filtered, None);
}

/// Deletes the lease file and keeps the agent from recreating it, as a full `/run` would.
fn block(lease: &Path) {
    fs::remove_file(lease).unwrap();
    fs::create_dir(lease).unwrap();
}

/// A lease shrinks when a pause ends.
#[test]
fn the_guard_sees_a_shortened_lease_although_the_file_cannot_be_recreated() {
    let directory = tempfile::tempdir().unwrap();
    let mut guard = Files::new(&configuration(directory.path()), "boot");
    let mut agent = LeaseFile::open(&guard.lease_path, "boot", "agent", Duration::from_secs(1)).unwrap();
    agent.write(Some(Moment(3600))).unwrap();
    assert_eq!(guard.lease().unwrap().until, Some(Moment(3600)));
    block(&guard.lease_path);
    for until in [Some(Moment(10)), None] {
        assert!(agent.write(until).is_err());
        assert_eq!(guard.lease().unwrap().until, until);
    }
}

/// No renewal follows a release, so nothing else would write the file again.
#[tokio::test]
async fn a_failed_write_of_a_released_lease_is_retried() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("lease");
    let file = LeaseFile::open(&path, "boot", "agent", Duration::from_secs(1)).unwrap();
    let ((leases, lease), (forward, mut forwarded)) = (watch::channel(None::<LocalLease>), watch::channel(None));
    tokio::spawn(mirror(lease, watch::channel(None).1, Some(file), forward));
    block(&path);
    leases.send_replace(None);
    forwarded.changed().await.unwrap();
    fs::remove_dir(&path).unwrap();
    tokio::time::timeout(Duration::from_secs(10), forwarded.changed())
        .await
        .expect("a retry")
        .unwrap();
    assert_eq!(lease_file::read(&path).unwrap().unwrap().until, None);
}
