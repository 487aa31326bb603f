//! Generated stalls: what stalls, where and for how long. See `docs/internals/testing.md#stalls`.

use std::time::{Duration, Instant};

use fixtures::rng::Rng;
use support::test_bed::{LIMIT, at_rest, lossless, steady_state_published};
use support::{
    Cluster, ClusterOptions, Direction, Follow, FrozenDisk, Kind, Outcome, ReadOnlyProbe, Sandbox, Span, Writer,
    WriterOptions, assert_nothing_lost, ensemble, search, wait_for,
};

/// Writes must be acknowledged again this soon after a stall has ended.
const RESUME: Duration = Duration::from_secs(5);

/// Each stall lasts for a random time within each of these ranges, in ms. The default lease ends in the second.
const LENGTHS: [(u64, u64); 3] = [(1000, 3000), (3000, 5000), (5000, 15_000)];

#[derive(Clone, Copy, Debug, PartialEq)]
enum What {
    /// The host's link.
    Network,
    /// The host's packets, while its link stays up.
    Packets,
    /// Only the MySQL traffic between the host and the others.
    Replication,
    /// mysqld's file system.
    Disk,
    /// That, and the host's ZooKeeper server, as if they shared the disk.
    SharedDisk,
    /// Every process on the host.
    Processes,
    /// The host's ZooKeeper server.
    Zookeeper,
    /// The host's traffic to all ZooKeeper servers.
    ZookeeperTraffic,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Primary,
    Replica,
    Replicas,
    Everywhere,
}

#[derive(Clone, Copy, Debug)]
struct Stall(What, Place, u64);

impl Stall {
    /// Returns every combination, or those that `STALLS` selects, such as `Network/Primary/3500,Disk`.
    fn generate(is_pair: bool) -> Vec<Self> {
        use {Place::*, What::*};
        let mut rng = Rng::new(search::seed());
        let filters = std::env::var("STALLS").unwrap_or_default();
        let mut stalls = Vec::new();
        for filter in filters.split(',') {
            let parts: Vec<&str> = filter.split('/').collect();
            let selects = |at: usize, name: String| parts.get(at).is_none_or(|part| part.is_empty() || **part == name);
            for what in [
                Network,
                Packets,
                Replication,
                Disk,
                SharedDisk,
                Processes,
                Zookeeper,
                ZookeeperTraffic,
            ] {
                for place in [Primary, Replica, Replicas, Everywhere] {
                    if !selects(0, format!("{what:?}")) || !selects(1, format!("{place:?}")) {
                        continue;
                    }
                    match parts.get(2) {
                        _ if is_pair && place == Replicas => {}
                        Some(ms) => stalls.push(Self(what, place, ms.parse().expect("a number of ms"))),
                        None => stalls.extend(LENGTHS.map(|(low, high)| Self(what, place, rng.between(low, high)))),
                    }
                }
            }
        }
        assert!(!stalls.is_empty(), "no stall matches STALLS={filters}");
        search::draw(stalls)
    }

    fn hosts(self, cluster: &Cluster, primary: &str) -> Vec<String> {
        let replicas = cluster
            .hosts
            .iter()
            .map(|host| host.name.clone())
            .filter(|name| name != primary);
        match self.1 {
            Place::Primary => vec![primary.to_owned()],
            Place::Replica => replicas.take(1).collect(),
            Place::Replicas => replicas.collect(),
            Place::Everywhere => cluster.members.iter().map(|host| host.name.clone()).collect(),
        }
    }

    fn begin(self, cluster: &Cluster, name: &str) -> Option<FrozenDisk> {
        match self.0 {
            What::Network => cluster.cut_host(name),
            What::Packets => cluster.drop_packets(name),
            What::Replication => {
                let peers = cluster.hosts.iter().filter(|peer| peer.name != name);
                peers.for_each(|peer| cluster.cut_mysql(name, &peer.name, &Direction::BOTH));
            }
            What::Disk => {}
            What::Processes => cluster.host(name).pause_all(),
            What::SharedDisk | What::Zookeeper => cluster.host(name).pause(Kind::Zookeeper),
            What::ZookeeperTraffic => cluster.cut_zookeeper(name),
        }
        matches!(self.0, What::Disk | What::SharedDisk).then(|| cluster.freeze_data_disk(name))
    }
}

/// Starts three ZooKeeper servers and `members` agents with default timing, and returns the cluster.
async fn start(sandbox: &Sandbox, members: usize) -> Cluster {
    sandbox.require_namespaces();
    let options = ClusterOptions {
        small_disks: Some(400),
        ext4: true,
        ..lossless().default_timing()
    };
    let mut cluster = Cluster::start(sandbox, options).await;
    for host in cluster.hosts.split_off(members) {
        host.kill(Kind::Mysqld);
    }
    cluster.start_agents();
    cluster
}

/// Runs one stall under load. Returns the next primary, and what went wrong.
async fn trial(cluster: &Cluster, primary: &str, stall: Stall) -> (String, Vec<String>) {
    at_rest(cluster, primary).await;
    cluster.wait_for_ensemble().await;
    let names = cluster.hosts.iter().map(|host| host.name.as_str());
    steady_state_published(
        cluster,
        primary,
        &names.filter(|name| *name != primary).collect::<Vec<_>>(),
    )
    .await;
    // The client knows no topology, so any server can acknowledge its writes. It replaces a connection that hangs.
    let client = WriterOptions {
        workers: 4,
        rate: Some(100),
        follow: Follow::All,
        timeout: Duration::from_secs(2),
        ..WriterOptions::default()
    };
    let (writer, probe) = (Writer::start(cluster, client), ReadOnlyProbe::start(cluster));
    writer.wait_for_acknowledged(30).await;

    let hosts = stall.hosts(cluster, primary);
    let frozen: Vec<_> = hosts.iter().map(|name| stall.begin(cluster, name)).collect();
    tokio::time::sleep(Duration::from_millis(stall.2)).await;
    drop(frozen);
    let ending = Instant::now();
    hosts.iter().for_each(|name| cluster.thaw_host(name));
    hosts.iter().for_each(|name| cluster.heal(name));
    let ended = Instant::now();

    // A few writes can succeed before a fence or an election that the stall has caused.
    tokio::time::sleep(RESUME).await;
    writer.wait_for_acknowledged(30).await;
    let topology = cluster
        .wait_for_topology("there is a primary", LIMIT, |it| it["primary"].is_string())
        .await;
    let next = topology["primary"].as_str().expect("a name").to_owned();
    let (written, probed) = (writer.stop().await, probe.stop().await);

    let mut findings = Vec::new();
    let acknowledged = written.writes.values().filter_map(|write| match write.outcome {
        Outcome::Acknowledged(at) => Some((at, write.host.as_str())),
        _ => None,
    });
    let mut acknowledged: Vec<(Instant, &str)> = acknowledged.collect();
    acknowledged.sort();
    let gaps = acknowledged
        .windows(2)
        .filter(|pair| pair[1].0 - pair[0].0 > Duration::from_secs(1));
    let resumed = gaps
        .map(|pair| pair[1].0.saturating_duration_since(ended))
        .max()
        .unwrap_or_default();
    if resumed > RESUME {
        findings.push(format!("writes resumed {resumed:?} after the stall"));
    }
    // A reply can be delayed by the stall, so the old primary is judged by the writes that were sent to it.
    let replaced_at = acknowledged
        .iter()
        .find(|(_, host)| *host != primary)
        .map(|(at, _)| *at);
    let mut late = written
        .writes
        .values()
        .filter(|write| write.host == primary && Some(write.sent) > replaced_at);
    if replaced_at.is_some() && late.any(|write| matches!(write.outcome, Outcome::Acknowledged(_))) {
        findings.push(format!("{primary} acknowledged a write after another server had"));
    }
    // A suspended host has a second to fence itself.
    let thaw = Span {
        from: ending,
        to: ended + Duration::from_secs(1),
    };
    if stall.0 == What::Processes {
        probed.without(primary, thaw)
    } else {
        probed
    }
    .assert_one_writer();
    let killed: Vec<&str> = cluster
        .hosts
        .iter()
        .filter(|host| !host.is_running(Kind::Mysqld))
        .map(|host| host.name.as_str())
        .collect();
    if killed.iter().any(|name| *name != primary || next == primary) {
        findings.push(format!("{killed:?} killed, and the primary is {next}"));
    }
    println!(
        "{stall:?}: {primary} to {next}, killed {killed:?}, resumed after {} ms {findings:?}",
        resumed.as_millis()
    );

    if let Some(leader) = ensemble::is_stalled(cluster).await {
        println!(
            "ZooKeeper commits nothing (ZOOKEEPER-4685); restarting its leader on {}",
            leader.name
        );
        leader.kill(Kind::Zookeeper);
        leader.start(Kind::Zookeeper);
    }
    for name in cluster
        .hosts
        .iter()
        .map(|host| &host.name)
        .filter(|name| **name != next)
    {
        cluster.comes_back(name, &next, LIMIT).await;
    }
    wait_for("the primary is running", LIMIT, async || {
        cluster.host(&next).is_writable().await
    })
    .await;
    assert_nothing_lost(cluster, &written).await;
    (next, findings)
}

async fn survive(sandbox: &Sandbox, members: usize, stalls: &[Stall]) {
    let cluster = start(sandbox, members).await;
    let (mut primary, mut findings) = ("db1".to_owned(), Vec::new());
    for &stall @ Stall(what, place, ms) in stalls {
        let (next, found) = trial(&cluster, &primary, stall).await;
        findings.extend(
            found
                .into_iter()
                .map(|finding| format!("STALLS={what:?}/{place:?}/{ms}: {finding}")),
        );
        primary = next;
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

#[test]
#[ignore = "needs root"]
fn every_stall_of_three_members() {
    support::run("stalls_three", async |sandbox| {
        survive(&sandbox, 3, &Stall::generate(false)).await
    });
}

#[test]
#[ignore = "needs root"]
fn every_stall_of_a_pair() {
    support::run("stalls_pair", async |sandbox| {
        survive(&sandbox, 2, &Stall::generate(true)).await
    });
}

#[test]
#[ignore = "needs root"]
fn sample_with_three_members() {
    let stalls = [
        Stall(What::Network, Place::Everywhere, 8000),
        Stall(What::SharedDisk, Place::Everywhere, 5000),
        Stall(What::Processes, Place::Replicas, 5000),
        Stall(What::Network, Place::Primary, 7000),
    ];
    support::run("stalls_sample_three", async |sandbox| {
        survive(&sandbox, 3, &stalls).await
    });
}

#[test]
#[ignore = "needs root"]
fn sample_with_a_pair() {
    let stalls = [
        Stall(What::Network, Place::Everywhere, 5000),
        Stall(What::Replication, Place::Replica, 7000),
    ];
    support::run("stalls_sample_pair", async |sandbox| {
        survive(&sandbox, 2, &stalls).await
    });
}
