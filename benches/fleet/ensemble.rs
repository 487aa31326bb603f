//! A three-member ZooKeeper ensemble on loopback, with its default timing and a real disk.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use support::{ports, wait_for};
use tempfile::TempDir;

pub(crate) struct Ensemble {
    members: Vec<Member>,
}

struct Member {
    java: Child,
    port: u16,
    directory: TempDir,
}

/// Counters of the whole ensemble, since its start.
#[derive(Clone, Copy)]
pub(crate) struct Counters {
    /// Requests from clients, including pings.
    pub(crate) requests: u64,
    /// Committed transactions.
    pub(crate) writes: u64,
    /// The size of one member's transaction log.
    pub(crate) log_bytes: u64,
    /// Processor time of all members.
    pub(crate) cpu: Duration,
}

impl Ensemble {
    /// Starts the members in temporary directories below `parent`, and waits until they serve.
    pub(crate) async fn start(parent: &Path) -> Self {
        let servers: String = (1..=3)
            .map(|id| format!("server.{id}=127.0.0.1:{}:{}\n", ports::free(), ports::free()))
            .collect();
        let ensemble = Self {
            members: (1..=3).map(|id| Member::start(parent, id, &servers)).collect(),
        };
        wait_for("every ZooKeeper member serves", Duration::from_secs(60), async || {
            let serving = ensemble
                .members
                .iter()
                .all(|member| member.statistics().contains_key("zk_server_state"));
            if serving { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        ensemble
    }

    /// Returns `zookeeper.hosts`.
    pub(crate) fn hosts(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| format!("127.0.0.1:{}", member.port))
            .collect()
    }

    pub(crate) fn counters(&self) -> Counters {
        let leader = &self.members[self.leader()];
        Counters {
            requests: self.each("zk_packets_received").iter().sum(),
            writes: leader.number("zk_commit_count"),
            log_bytes: leader.log_bytes(),
            cpu: self
                .members
                .iter()
                .map(|member| support::cpu_time(member.java.id()))
                .sum(),
        }
    }

    /// Returns a value of `mntr` for each member.
    pub(crate) fn each(&self, key: &str) -> Vec<u64> {
        self.members.iter().map(|member| member.number(key)).collect()
    }

    pub(crate) fn kill_leader(&mut self) {
        self.members.remove(self.leader());
    }

    fn leader(&self) -> usize {
        let leads = |member: &Member| {
            member
                .statistics()
                .get("zk_server_state")
                .is_some_and(|state| state == "leader")
        };
        self.members.iter().position(leads).expect("the ensemble has a leader")
    }
}

impl Member {
    fn start(parent: &Path, id: u8, servers: &str) -> Self {
        let (directory, port) = (
            tempfile::tempdir_in(parent).expect("the directory is writable"),
            ports::free(),
        );
        // All agents share one address here, so the limit of 60 connections per address is off.
        let config = format!(
            "dataDir={}\ntickTime=2000\ninitLimit=10\nsyncLimit=5\nclientPort={port}\nclientPortAddress=127.0.0.1\n\
             maxClientCnxns=0\nadmin.enableServer=false\n4lw.commands.whitelist=mntr\n{servers}",
            directory.path().display()
        );
        for (file, text) in [("zoo.cfg", config), ("myid", id.to_string())] {
            std::fs::write(directory.path().join(file), text).expect("the directory is writable");
        }
        // The members and the agents share the cores. Save the optimizing compiler's work and the handoffs between threads.
        let java = Command::new("java")
            .args(["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"])
            .args([
                "-Dzookeeper.nio.numWorkerThreads=0",
                "-Dzookeeper.commitProcessor.numWorkerThreads=0",
            ])
            .args(["-cp", "/usr/share/java/zookeeper.jar:/usr/share/java/*"])
            .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
            .arg(directory.path().join("zoo.cfg"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("Java and ZooKeeper are installed; hint: run tests/servers");
        Self { java, port, directory }
    }

    /// Returns the output of `mntr`, which is empty unless the member serves.
    fn statistics(&self) -> BTreeMap<String, String> {
        let mut text = String::new();
        if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.port)) {
            let _ = stream
                .write_all(b"mntr")
                .and_then(|()| stream.read_to_string(&mut text));
        }
        text.lines()
            .filter_map(|line| line.split_once('\t'))
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    fn number(&self, key: &str) -> u64 {
        self.statistics()
            .get(key)
            .and_then(|value| value.parse().ok())
            .unwrap_or_else(|| panic!("mntr lacks {key}"))
    }

    /// Counts allocated blocks, because ZooKeeper preallocates its logs as sparse files.
    fn log_bytes(&self) -> u64 {
        let files = std::fs::read_dir(self.directory.path().join("version-2")).expect("the member has started");
        let logs = files
            .flatten()
            .filter(|file| file.file_name().to_string_lossy().starts_with("log."));
        logs.filter_map(|file| file.metadata().ok())
            .map(|metadata| metadata.blocks() * 512)
            .sum()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.java.kill();
        let _ = self.java.wait();
    }
}
