//! Detects two ZooKeeper bugs that only an operator can repair. Generated tests repair and report them.
//!
//! **Stalled ensemble.** A ZooKeeper 3.8 leader is partitioned too briefly to step down. When the followers reconnect,
//! it mistakes the ack of an outstanding proposal for the ack of their joining (ZOOKEEPER-4685). Sessions and reads
//! still work, but nothing commits. The fix is to restart the leader.
//!
//! **Inconsistent server.** A follower that loses its leader keeps writing its old log next to the new one. After a
//! restart it has uncommitted data (ZOOKEEPER-4712, ZOOKEEPER-4785, fixed in 3.9.3). In one run, an agent's node was
//! permanently missing on one of five servers. `check` reports this. The fix is to wipe that server's data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::{Cluster, Host, ZOOKEEPER_PORT};

/// Several session timeouts.
const STILL: Duration = Duration::from_secs(10);
/// How long one write may take before another is tried.
const WRITE: Duration = Duration::from_secs(2);

/// Returns the leader if the ensemble is stalled. Tries a write, so that idle agents are not mistaken for a stall.
pub async fn is_stalled(cluster: &Cluster) -> Option<Arc<Host>> {
    let (leader, before) = last_applied(cluster).await?;
    if tokio::time::timeout(STILL, commit(cluster)).await.is_ok() {
        return None;
    }
    let (same, after) = last_applied(cluster).await?;
    (leader.name == same.name && before == after).then_some(leader)
}

/// Retries a write until it commits.
async fn commit(cluster: &Cluster) {
    let write = async || {
        let client = cluster.tree.client().await.ok()?;
        client.set_data("/", b"", None).await.ok()
    };
    while !matches!(tokio::time::timeout(WRITE, write()).await, Ok(Some(_))) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the leader and its last zxid, if all servers are serving.
async fn last_applied(cluster: &Cluster) -> Option<(Arc<Host>, String)> {
    let mut found = None;
    for host in &cluster.members {
        let answer = cluster.four_letters(&host.name, "srvr").await.ok()?;
        let of = |what: &str| {
            answer
                .lines()
                .find_map(|line| line.strip_prefix(what))
                .map(str::to_owned)
        };
        if of("Mode: ")? == "leader" {
            found = Some((Arc::clone(host), of("Zxid: ")?));
        }
    }
    found
}

/// Returns a server whose ephemeral nodes differ from all others' in two consecutive checks.
pub async fn holds_other_data(cluster: &Cluster) -> Option<Arc<Host>> {
    let before = differs(cluster).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let after = differs(cluster).await?;
    (before.name == after.name).then_some(after)
}

async fn differs(cluster: &Cluster) -> Option<Arc<Host>> {
    let mut all = Vec::new();
    for host in &cluster.members {
        let nodes = cluster.ephemerals(&host.name, ZOOKEEPER_PORT).await.ok()?;
        all.push((Arc::clone(host), nodes));
    }
    let like = |nodes: &BTreeSet<String>| all.iter().filter(|(_, other)| other == nodes).count();
    all.iter()
        .find(|(_, nodes)| like(nodes) == 1 && all.len() > 2)
        .map(|(host, _)| Arc::clone(host))
}
