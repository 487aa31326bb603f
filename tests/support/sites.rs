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
use super::writer::{Paused, Writer, WriterOptions};
use super::written::Written;
use crate::past::Past;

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

    /// Like [`Self::start`], with `time` as the round trip time between the sites.
    pub async fn with_round_trip(
        sandbox: &Sandbox,
        east: ClusterOptions,
        west: ClusterOptions,
        time: Duration,
    ) -> Self {
        sandbox.require_namespaces();

        let east_options = ClusterOptions {
            name: "east".into(),
            // Many standbys start from a dump, which rounds the fixture's `FLOAT` values.
            past: east.past.or(Some(Past::None)),
            ..east
        };
        let west_options = ClusterOptions {
            name: "west".into(),
            first: 4,
            ..west
        };
        let east = Cluster::start(sandbox, east_options).await;
        let west = Cluster::start(sandbox, west_options).await;

        // The packets of both sites pass through one relay.
        let relay = east.delay_routed_packets(time).await;
        let table = east.delay_routing_table();
        east.in_hub(&format!("ip rule add iif br{} table {table}", west.number()));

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
        let table = self.east.delay_routing_table();
        let script = format!("ip route replace blackhole default table {table}");
        self.east.in_hub(&script);
    }

    /// Undoes [`Self::cut`].
    pub fn heal(&self) {
        let table = self.east.delay_routing_table();
        let script = format!("ip route replace default dev delay{} table {table}", self.east.number());
        self.east.in_hub(&script);
    }

    /// Waits until one cluster has a primary and the other is a standby. Returns them in this order.
    pub async fn roles(&self) -> [&Cluster; 2] {
        let has_primary = |topology: &Value| topology["primary"].is_string();
        let is_standby = |topology: &Value| topology["link"]["standby"] == true;

        wait_for("one site is active, and the other its standby", LIMIT, async || {
            let east = self.east.tree.get("topology").await?.unwrap_or_default();
            let west = self.west.tree.get("topology").await?.unwrap_or_default();

            if has_primary(&east) && is_standby(&west) {
                return Ok([&self.east, &self.west]);
            }
            if has_primary(&west) && is_standby(&east) {
                return Ok([&self.west, &self.east]);
            }
            Err(format!("{east}\n{west}"))
        })
        .await
    }
}

impl Cluster {
    /// Returns the cluster's number in its sandbox. With namespaces, that is the third byte of its addresses.
    pub(super) fn number(&self) -> u8 {
        self.hosts[0].address.octets()[2]
    }

    /// Runs a shell script in the hub namespace, and returns its stdout. Panics if it fails.
    pub(super) fn in_hub(&self, script: &str) -> String {
        let hub = self
            .sandbox
            .network()
            .hub()
            .expect("this needs namespaces: run as root");
        within(hub, &["sh", "-c", script])
    }
}

/// A writer and a probe for each site. A writer is idle while its cluster has no primary.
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

    /// Stops the writers and the probes, and returns the writes and samples of both sites.
    pub async fn stop(self) -> (Written, Probed) {
        let [east_writer, west_writer] = self.writers;
        let [east_probe, west_probe] = self.probes;
        let (mut written, west_written, mut probed, west_probed) = tokio::join!(
            east_writer.stop(),
            west_writer.stop(),
            east_probe.stop(),
            west_probe.stop()
        );

        written.writes.extend(west_written.writes);
        probed.samples.extend(west_probed.samples);
        (written, probed)
    }
}
