//! Opens the state directories that each release has written (`tests/stored`).

use std::fs;
use std::time::Duration;

use mysql_ha_agent::config::{self, Config};
use mysql_ha_agent::store::{self, AgentFiles, AgentState, FenceState, StateFile};
use mysql_ha_client::LastTopology;
use mysql_ha_core::model::high_water_mark::HighWaterMark;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::unit::Terminator;
use support::stored::{self, Scene};
use tempfile::TempDir;

/// What 0.2.0 has instead of `agent.json`.
const SEPARATE_FILES: [&str; 8] = [
    "fenced",
    "ended",
    "until",
    "holdings",
    "term",
    "epoch",
    "unmanaged_replicas",
    "demotion",
];

/// An unpacked scene.
struct Host {
    scene: Scene,
    config: Config,
    _directory: TempDir,
}

impl Host {
    fn new(scene: Scene) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = config::parse(stored::AGENT_YAML, "agent.yaml", &|_| None).unwrap();
        config.state_dir = directory.path().join("state");
        config.run_dir = directory.path().to_owned();
        scene.unpack(&config.state_dir);

        Self {
            scene,
            config,
            _directory: directory,
        }
    }

    /// Returns the scene `name` of every release. A failure's output ends with the release that caused it.
    fn of_each_release(name: &str) -> impl Iterator<Item = Self> {
        stored::commits().into_iter().map(move |commit| {
            println!("{commit}");
            Self::new(stored::scene(&commit, &format!("state/{name}")))
        })
    }

    /// Starts an agent in the boot that has written the scene.
    fn start_agent(&self) -> AgentFiles {
        let boot_id = match self.scene.files.get("epoch") {
            Some(epoch) => epoch.split(' ').nth(2).unwrap().to_owned(),
            None => self.scene.json("agent.json")["boot_id"].as_str().unwrap().to_owned(),
        };
        AgentFiles::open(&self.config, &boot_id, Moment(0))
    }

    fn state(&self) -> AgentState {
        self.start_agent().state.get().unwrap()
    }

    fn server_uuid(&self) -> String {
        store::member(&self.config.state_dir).read().unwrap().server_uuid
    }
}

/// Reads `file`, and returns what we write in its place.
fn rewrite<T>(file: &StateFile<T>) -> String {
    let value = file.try_read().unwrap().unwrap();
    file.remove().unwrap();
    file.write(&value).unwrap();
    fs::read_to_string(file.path()).unwrap()
}

#[test]
fn every_file_loses_no_value() {
    for (label, scene) in stored::scenes_of_kind("state") {
        let Host { scene, config, .. } = &Host::new(scene);
        let directory = &config.state_dir;

        for (name, content) in &scene.files {
            let label = format!("{name} in {label}");
            let rewritten = match name.as_str() {
                "agent.json" => {
                    stored::assert_understood(&label, &store::agent_state(config).try_read().unwrap());
                    rewrite(&store::agent_state(config))
                }
                "copy.json" => rewrite(&store::clone_state(directory)),
                "fenced_by_hand" => rewrite(&store::manual_fence(directory)),
                "home.json" => rewrite(&store::home(directory)),
                "left_out" => rewrite(&store::filtered(config)),
                "member.json" => rewrite(&store::member(directory)),
                "opened" => rewrite(&store::writable_incarnation(config)),
                "rejoin.json" => rewrite(&store::rejoin_request(directory)),
                "relaxed" => rewrite(&store::relaxed(directory)),
                "server.json" => rewrite(&store::last_seen(directory)),
                "started_on" => rewrite(&store::started_on(directory)),
                "topology.json" => rewrite(&store::topology_cache::<LastTopology>(directory)),
                // The types of these are private, so unit tests open them.
                "channel.json" | "restore.json" => continue,
                "lock" => continue,
                name if SEPARATE_FILES.contains(&name) => continue,
                _ => panic!("nothing reads {label}"),
            };

            if content.starts_with('{') {
                stored::assert_no_value_lost(&label, content, &rewritten);
            } else {
                assert_eq!(&rewritten, content, "{label}");
            }
        }
    }
}

#[tokio::test]
async fn the_separate_files_become_agent_json() {
    let host = Host::new(stored::scene("20019238", "state/killed"));
    let files = host.start_agent();
    assert!(files.state.stored().await);

    let (losses, rest) = host.scene.files["holdings"].split_once(' ').unwrap();
    let (uuid, gtids) = rest.split_once(' ').unwrap();
    let high_water = HighWaterMark::new(uuid.into(), gtids.parse().unwrap(), losses.parse().unwrap());
    let state = store::agent_state(&host.config).try_read().unwrap().unwrap();
    assert_eq!((uuid, &state.high_water), (host.server_uuid().as_str(), &high_water));

    let is_left = |name: &&str| host.config.state_dir.join(name).exists();
    let removal = async {
        while SEPARATE_FILES.iter().any(is_left) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), removal).await.unwrap();
    assert_eq!(host.state(), state);
}

#[tokio::test]
async fn a_primary_remembers_its_hooks_and_its_unmanaged_replica() {
    for host in Host::of_each_release("demoting") {
        let files = host.start_agent();
        let controller = files.controller();
        let demotion = controller.demotion.unwrap();
        assert_eq!((demotion.epoch, demotion.to.as_str()), (1, "db2"));
        assert_eq!(files.state.get().unwrap().promoted_epoch, Some(1));
        assert_eq!(controller.unmanaged.len(), 1);
        assert_eq!(controller.writable_incarnation.as_ref(), host.scene.files.get("opened"));
    }
}

#[tokio::test]
async fn a_fence_is_not_taken_for_the_act_of_an_operator() {
    for host in Host::of_each_release("fenced") {
        assert_eq!(host.state().fence, Some(FenceState::Fenced(Reason::ManualFence)));
        assert_eq!(store::manual_fence(&host.config.state_dir).read(), Some(()));
    }

    for host in Host::of_each_release("killed") {
        let termination = host.state().termination.unwrap();
        assert_eq!(termination.terminator, Terminator::Fence);
        assert_eq!(termination.incarnation, host.scene.files["opened"]);
    }
}

#[tokio::test]
async fn doubts_about_the_data_and_the_cooldown_are_kept() {
    for host in Host::of_each_release("until") {
        let files = host.start_agent();
        let server = files.server(Moment(0));
        assert_eq!(server.until_on, Some(host.server_uuid()));
        assert_eq!(server.filtered.unwrap().filters, "Replicate_Ignore_Table: app.orders");

        let epoch = files.controller().writable_epoch.unwrap();
        assert_eq!((epoch.epoch, epoch.primary.as_str(), epoch.failover), (4, "db2", true));
        assert!(epoch.at > Moment(0));
    }

    for host in Host::of_each_release("catching-up") {
        let server = host.start_agent().server(Moment(0));
        assert_eq!(server.relaxed_in, Some(host.state().boot_id));
    }
}

#[test]
fn a_clone_continues_from_its_donor() {
    for host in Host::of_each_release("cloning") {
        let request = store::rejoin_request(&host.config.state_dir).read().unwrap();
        assert!(request.clone && !request.allow_data_loss && !request.data_complete);
        assert_eq!((request.from.as_deref(), request.epoch), (Some("db1"), Some(4)));

        let clone = store::clone_state(&host.config.state_dir).read().unwrap();
        assert_eq!((clone.donor.as_str(), clone.attempt, clone.dropped), ("db1", 1, false));
        assert_eq!(clone.operation, request.operation);
        assert_eq!(clone.server_uuid, Some(host.server_uuid()));
    }
}

#[tokio::test]
async fn each_site_knows_its_side_without_zookeeper() {
    for (name, is_standby) in [("source", false), ("standby", true)] {
        for (commit, scene) in stored::scenes(&format!("state/{name}")) {
            let link = Host::new(scene).state().controller.link.unwrap();
            assert_eq!((link.standby, link.generation), (is_standby, 1), "{commit}");
        }
    }
}
