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
        // Tests with a balancer have only one cluster.
        let address = cluster.sandbox.network().own_address(0);

        let file = cluster.sandbox.folder().join("haproxy.cfg");
        std::fs::write(&file, configuration(cluster, address)).expect("the configuration can be written");

        let args = ["-db", "-f", &file.display().to_string()];
        let program = cluster.start_program("haproxy", &cluster.sandbox.servers("bin/haproxy"), &args);
        Self { program, address }
    }

    /// Connects to the primary through HAProxy. Fails if no backend is up.
    pub async fn for_writes(&self) -> Result<mysql_async::Conn, sql::Failure> {
        sql::connect_app(SocketAddrV4::new(self.address, WRITES), false).await
    }

    /// Connects to a replica through HAProxy. Fails if no backend is up.
    pub async fn for_reads(&self) -> Result<mysql_async::Conn, sql::Failure> {
        sql::connect_app(SocketAddrV4::new(self.address, READS), false).await
    }

    /// Returns HAProxy's log.
    pub fn log(&self) -> String {
        self.program.log()
    }
}

/// Returns the packaged configuration, changed to listen on `address`, forward to `cluster` and log to stderr.
fn configuration(cluster: &Cluster, address: Ipv4Addr) -> String {
    const EXAMPLE_BACKENDS: [&str; 3] = ["10.0.0.11:3306", "10.0.0.12:3306", "10.0.0.13:3306"];

    let packaged = repository().join("packaging/haproxy.cfg");
    let mut text = std::fs::read_to_string(&packaged).expect("the packaged file exists");

    for (example, host) in EXAMPLE_BACKENDS.iter().zip(&cluster.hosts) {
        assert!(
            text.contains(example),
            "{} does not contain {example}",
            packaged.display()
        );
        text = text.replace(example, &format!("{}:{MYSQL_PORT}", host.address));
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

    text = text.replace("    mode tcp\n", "    mode tcp\n    log global\n");
    format!("global\n    log stderr format raw local0\n\n{text}")
}
