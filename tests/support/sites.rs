//! Two clusters, each with its own ZooKeeper, and a slow network between them.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::checks::wait_for;
use super::cluster::Cluster;
use super::host::Host;
use super::network::within;
use super::options::ClusterOptions;
use super::probe::{Probed, ReadOnlyProbe};
use super::program::Program;
use super::sandbox::Sandbox;
use super::test_bed::LIMIT;
use super::writer::{Paused, Writer, WriterOptions, Written};

/// The round trip time between the sites.
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// `east` has the hosts from db1, and `west` those from db4.
pub struct Sites {
    pub east: Cluster,
    pub west: Cluster,
    _relay: Program,
}

impl Sites {
    /// Starts the servers, but no agent. Needs namespaces.
    pub async fn start(sandbox: &Sandbox, east: ClusterOptions, west: ClusterOptions) -> Self {
        Self::with_round_trip(sandbox, east, west, ROUND_TRIP).await
    }

    /// Like [`Self::start`], at another distance.
    pub async fn with_round_trip(
        sandbox: &Sandbox,
        east: ClusterOptions,
        west: ClusterOptions,
        time: Duration,
    ) -> Self {
        sandbox.require_namespaces();
        let east = Cluster::start(
            sandbox,
            ClusterOptions {
                name: "east".into(),
                ..east
            },
        )
        .await;
        let west = Cluster::start(
            sandbox,
            ClusterOptions {
                name: "west".into(),
                first: 4,
                ..west
            },
        )
        .await;
        let relay = east.delay_routed_packets(time).await;
        let [one, other] = [&east, &west].map(Cluster::number);
        east.in_hub(&format!("ip rule add iif br{other} table {}", 100 + u32::from(one)));
        for cluster in [&east, &west] {
            let gateway = sandbox.network().own_address(cluster.number()).to_string();
            for host in cluster.hosts.iter().chain(&cluster.members) {
                host.run(&["ip", "route", "replace", "default", "via", &gateway]);
            }
        }
        Self {
            east,
            west,
            _relay: relay,
        }
    }

    pub fn both(&self) -> [&Cluster; 2] {
        [&self.east, &self.west]
    }

    /// Returns every database host, with its cluster.
    pub fn hosts(&self) -> impl Iterator<Item = (&Cluster, &Arc<Host>)> {
        self.both()
            .into_iter()
            .flat_map(|cluster| cluster.hosts.iter().map(move |host| (cluster, host)))
    }

    /// Drops all packets between the sites.
    pub fn cut(&self) {
        self.east
            .in_hub(&format!("ip route replace blackhole default table {}", self.table()));
    }

    /// Undoes [`Self::cut`].
    pub fn heal(&self) {
        self.east.in_hub(&format!(
            "ip route replace default dev delay{} table {}",
            self.east.number(),
            self.table()
        ));
    }

    fn table(&self) -> u32 {
        100 + u32::from(self.east.number())
    }

    /// Waits until one cluster has a primary and the other is a standby. Returns them in this order.
    pub async fn roles(&self) -> [&Cluster; 2] {
        wait_for("one site is active, and the other its standby", LIMIT, async || {
            let [east, west] = [&self.east, &self.west].map(|cluster| cluster.tree.get("topology"));
            let (east, west) = (east.await?.unwrap_or_default(), west.await?.unwrap_or_default());
            let leads = |one: &Value, other: &Value| one["primary"].is_string() && other["link"]["standby"] == true;
            match (leads(&east, &west), leads(&west, &east)) {
                (true, _) => Ok([&self.east, &self.west]),
                (_, true) => Ok([&self.west, &self.east]),
                _ => Err(format!("{east}\n{west}")),
            }
        })
        .await
    }
}

impl Cluster {
    pub(super) fn number(&self) -> u8 {
        self.hosts[0].address.octets()[2]
    }

    pub(super) fn in_hub(&self, script: &str) -> String {
        within(
            self.sandbox
                .network()
                .hub()
                .expect("this needs namespaces: run as root"),
            &["sh", "-c", script],
        )
    }
}

/// A writer and a probe for each site. A writer rests while its cluster has no primary.
pub struct SiteWriters {
    writers: [Writer; 2],
    probes: [ReadOnlyProbe; 2],
}

impl SiteWriters {
    pub fn start(sites: &Sites, options: [WriterOptions; 2]) -> Self {
        let [east, west] = options;
        let probes = sites
            .both()
            .map(|cluster| ReadOnlyProbe::every(cluster, Duration::from_millis(25)));
        Self {
            writers: [Writer::start(&sites.east, east), Writer::start(&sites.west, west)],
            probes,
        }
    }

    /// Returns the writes so far, on both sites.
    pub fn so_far(&self) -> Written {
        let [mut all, west] = self.writers.each_ref().map(Writer::so_far);
        all.writes.extend(west.writes);
        all
    }

    /// Waits until either site has acknowledged `count` more writes.
    pub async fn wait_for_acknowledged(&self, count: usize) {
        let [east, west] = &self.writers;
        tokio::select! {
            () = east.wait_for_acknowledged(count) => {}
            () = west.wait_for_acknowledged(count) => {}
        }
    }

    /// Pauses both writers, with no write in flight.
    pub async fn pause_between_writes(&self) -> [Paused; 2] {
        [
            self.writers[0].pause_between_writes().await,
            self.writers[1].pause_between_writes().await,
        ]
    }

    /// Returns all writes and samples.
    pub async fn stop(self) -> (Written, Probed) {
        let ([east, west], [one, other]) = (self.writers, self.probes);
        let (mut written, west, mut probed, other) = tokio::join!(east.stop(), west.stop(), one.stop(), other.stop());
        written.writes.extend(west.writes);
        probed.samples.extend(other.samples);
        (written, probed)
    }
}
