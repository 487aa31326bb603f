//! Measures what a cluster writes to ZooKeeper, and sets up the large GTID set that could increase it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use super::cluster::Cluster;

/// The growth of one ZooKeeper server's transaction log. A `multi` is one transaction.
#[derive(Clone, Copy, Debug)]
pub struct ZookeeperWrites {
    pub transactions_per_second: f64,
    pub log_bytes_per_second: f64,
}

/// Measures the writes of all ZooKeeper clients during `period`.
pub async fn zookeeper_writes(cluster: &Cluster, period: Duration) -> ZookeeperWrites {
    let directory = cluster.members[0].folder.join("zookeeper/version-2");

    let before = LogSize::of(&directory);
    let started = Instant::now();
    tokio::time::sleep(period).await;
    let after = LogSize::of(&directory);
    let seconds = started.elapsed().as_secs_f64();

    ZookeeperWrites {
        transactions_per_second: (after.transactions - before.transactions) as f64 / seconds,
        log_bytes_per_second: (after.bytes - before.bytes) as f64 / seconds,
    }
}

#[derive(Default)]
struct LogSize {
    transactions: u64,
    bytes: u64,
}

impl LogSize {
    fn of(directory: &Path) -> Self {
        let mut size = Self::default();
        for entry in std::fs::read_dir(directory).expect("ZooKeeper has started").flatten() {
            if entry.file_name().to_string_lossy().starts_with("log.") {
                size.add_records(&File::open(entry.path()).expect("the log can be read"));
            }
        }
        size
    }

    /// Counts a file's records. Its length says nothing, because ZooKeeper preallocates it with zeros.
    fn add_records(&mut self, log: &File) {
        const FILE_HEADER: u64 = 16;
        const CHECKSUM: u64 = 8;
        const LENGTH: u64 = 4;
        const END_MARKER: u64 = 1;

        let mut offset = FILE_HEADER;
        let mut length = [0; 4];
        while log.read_exact_at(&mut length, offset + CHECKSUM).is_ok() && length != [0; 4] {
            let record = CHECKSUM + LENGTH + u64::from(u32::from_be_bytes(length)) + END_MARKER;
            self.transactions += 1;
            self.bytes += record;
            offset += record;
        }
    }
}

/// Adds the GTIDs of 1,000 former primaries, 48 kB, to every server. Call it before the agents start.
pub async fn add_large_gtid_set(cluster: &Cluster) {
    let mut gtids = Vec::new();
    for _ in 0..1000 {
        let uuid = std::fs::read_to_string("/proc/sys/kernel/random/uuid").expect("the kernel generates UUIDs");
        let random = u32::from_str_radix(&uuid[..8], 16).expect("a UUID is hexadecimal");
        let last = 1_000_000 + random % 9_000_000;
        gtids.push(format!("{}:1-{last}", uuid.trim()));
    }
    let statement = format!("SET GLOBAL gtid_purged = '+{}'", gtids.join(","));

    // The primary comes last, because it refuses a replica that lacks purged transactions.
    for host in cluster.hosts.iter().rev() {
        host.execute(&[&statement]).await;
    }
}
