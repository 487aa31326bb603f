//! Code shared by the test suites, benchmarks and examples.
//!
//! The crate root exports the cluster harness. Each host runs a real mysqld, a ZooKeeper member and the agent under
//! test. All processes end with the test. [`test_bed`] adds a writing client and the checks that end every live test.
//!
//! As root, each host is a network namespace on a bridge. Otherwise, or with `MYSQL_HA_NET=loopback`, each host is a
//! loopback address and the network cannot be partitioned. The harness observes the agent only through files,
//! subcommands, ZooKeeper and SQL. Its functions panic on failure.
//!
//! [`mysqld`], [`zookeeper`] and [`dns`] start standalone servers.

pub mod applications;
mod balancer;
mod browser;
pub mod certificates;
mod checks;
mod cluster;
pub mod containers;
pub mod cost;
pub mod dns;
pub mod doc_blocks;
pub mod ensemble;
mod faults;
mod host;
mod http;
pub mod interrupt;
mod latency;
pub mod manual_topology;
pub mod mysqld;
mod mysqld_options;
mod network;
mod operator;
mod options;
pub mod past;
pub mod ports;
pub mod probe;
mod process;
mod program;
mod provision;
mod replication;
mod router;
mod sandbox;
pub mod search;
mod sites;
mod sql;
pub mod stalled_client;
pub mod statistics;
pub mod stored;
mod subcommands;
pub mod sysbench;
mod systemd;
pub mod test_bed;
mod tree;
mod unit;
mod unread;
mod version;
mod writer;
mod writer_connection;
mod written;
pub mod zookeeper;
mod zookeeper_members;

pub use balancer::Balancer;
pub use browser::Browser;
pub use checks::{assert_nothing_lost, missing, next_heartbeat, wait_for, wait_until_settled};
pub use cluster::Cluster;
pub use host::{ALONE_PORT, Host, Kind};
pub use http::{Response, ask, open_connection};
pub use mysqld_options::light_mysqld;
pub use network::{Direction, FrozenDisk, MYSQL_PORT, ZOOKEEPER_PORT};
pub use options::ClusterOptions;
pub use ports::free;
pub use probe::{Probed, ReadOnlyProbe, Span};
pub use process::{cpu_time, is_stalled, peak_resident_kb, resident_kb};
pub use program::Program;
pub use router::Router;
pub use sandbox::{Sandbox, install_mysql, lock, panic_message, repository, run, run_kept, run_on_disk};
pub use sites::{SiteWriters, Sites};
pub use subcommands::{CommandOutput, binary, built};
pub use systemd::Systemd;
pub use tree::Tree;
pub use unread::Unread;
pub use writer::{Follow, Paused, Writer, WriterOptions};
pub use written::{Gap, Outcome, Write, Written};
