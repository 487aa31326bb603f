//! Latency between the hosts of a cluster.
//!
//! The hosts route their packets for each other through the hub, which passes them through `delay.py`. The test's own
//! clients are in the hub, and reach every host without delay.

use std::path::Path;
use std::time::Duration;

use super::checks::wait_for;
use super::cluster::Cluster;
use super::host::Host;
use super::program::Program;
use super::sandbox::repository;

impl Cluster {
    /// Adds `round_trip` between every two hosts. They cannot reach each other once the returned relay is dropped.
    /// Needs namespaces and `/dev/net/tun`.
    pub async fn add_latency(&self, round_trip: Duration) -> Program {
        let relay = self.delay_routed_packets(round_trip).await;
        for host in &self.hosts {
            for peer in self.hosts.iter().filter(|peer| peer.name != host.name) {
                self.route_through_hub(host, peer);
            }
        }
        relay
    }

    /// Sends the packets of one direction through the hub.
    pub fn route_through_hub(&self, from: &Host, to: &Host) {
        let gateway = self.sandbox.network().own_address(self.number()).to_string();
        from.run(&["ip", "route", "add", &to.address.to_string(), "via", &gateway]);
    }

    /// Delays the packets that this cluster's hosts send through the hub, by half of `round_trip`.
    pub async fn delay_routed_packets(&self, round_trip: Duration) -> Program {
        let number = self.number();
        let device = format!("delay{number}");
        let table = self.delay_routing_table();

        let script = repository().join("tests/support/delay.py").display().to_string();
        let one_way = (round_trip / 2).as_secs_f64().to_string();
        let relay = self.start_program(&device, Path::new("python3"), &[&script, &device, &one_way]);
        wait_for(
            "the relay has created its device",
            Duration::from_secs(30),
            async || {
                let links = self.in_hub("ip -brief link");
                if links.contains(&device) {
                    Ok(())
                } else {
                    Err(relay.log())
                }
            },
        )
        .await;

        // Packets return from the relay with a source address that belongs to the bridge, which `rp_filter` rejects.
        let forward = format!(
            "cd /proc/sys/net/ipv4 && echo 1 > ip_forward && echo 0 | tee conf/*/rp_filter && \
             ip link set {device} txqueuelen 10000 up && ip route add default dev {device} table {table} && \
             ip rule add iif br{number} table {table}"
        );
        self.in_hub(&forward);
        relay
    }

    /// Returns the number of the hub's routing table that sends packets through this cluster's relay.
    pub(super) fn delay_routing_table(&self) -> u32 {
        100 + u32::from(self.number())
    }
}
