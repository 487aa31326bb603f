//! A real HAProxy with the packaged configuration. Only addresses, the lag limit and logging are changed.

use std::net::{Ipv4Addr, SocketAddrV4};

use super::cluster::Cluster;
use super::network::MYSQL_PORT;
use super::program::Program;
use super::sandbox::repository;
use super::sql;

/// The port for writes.
const WRITES: u16 = 3307;
/// The port for reads.
const READS: u16 = 3308;

/// A running HAProxy. Killed on drop.
pub struct Balancer {
    program: Program,
    address: Ipv4Addr,
}

impl Balancer {
    /// Starts HAProxy in the test's own network namespace.
    pub async fn start(cluster: &Cluster) -> Self {
        let network = cluster.sandbox.network();
        // Tests with a balancer have only one cluster.
        let address = network.own_address(0);
        let packaged = repository().join("packaging/haproxy.cfg");
        let mut text = std::fs::read_to_string(&packaged).expect("the packaged file exists");
        for (from, host) in ["10.0.0.11:3306", "10.0.0.12:3306", "10.0.0.13:3306"]
            .iter()
            .zip(&cluster.hosts)
        {
            assert!(text.contains(from), "{} does not contain {from}", packaged.display());
            text = text.replace(from, &format!("{}:{MYSQL_PORT}", host.address));
        }
        // Halve the lag limit, because a test waits for a replica to exceed it. It still outlasts a failover.
        assert!(
            text.contains("lag=30s"),
            "{} has a different lag limit",
            packaged.display()
        );
        text = text.replace("lag=30s", "lag=15s");
        for port in [WRITES, READS] {
            text = text.replace(&format!("bind :{port}"), &format!("bind {address}:{port}"));
        }
        let file = cluster.sandbox.folder().join("haproxy.cfg");
        let logged = format!("global\n    log stderr format raw local0\n\n{text}")
            .replace("    mode tcp\n", "    mode tcp\n    log global\n");
        std::fs::write(&file, logged).expect("the configuration can be written");
        let args = ["-db", "-f", &file.display().to_string()];
        Self {
            program: cluster.start_program("haproxy", &cluster.sandbox.servers("bin/haproxy"), &args),
            address,
        }
    }

    /// Connects to the primary through HAProxy. Fails if no backend is up.
    pub async fn for_writes(&self) -> Result<mysql_async::Conn, sql::Failure> {
        sql::connect_app(SocketAddrV4::new(self.address, WRITES), false).await
    }

    /// A client's connection to a replica.
    pub async fn for_reads(&self) -> Result<mysql_async::Conn, sql::Failure> {
        sql::connect_app(SocketAddrV4::new(self.address, READS), false).await
    }

    /// Returns HAProxy's log.
    pub fn log(&self) -> String {
        self.program.log()
    }
}
