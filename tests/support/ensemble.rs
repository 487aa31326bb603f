//! Detects two ZooKeeper bugs that only an operator can repair. Generated tests repair and report them.
//!
//! **Stalled ensemble.** A ZooKeeper 3.8 leader is partitioned too briefly to step down. When the followers reconnect,
//! it mistakes the ack of an outstanding proposal for the ack of their joining (ZOOKEEPER-4685). Sessions and reads
//! still work, but nothing commits. The fix is to restart the leader.
//!
//! **Inconsistent server.** A follower that loses its leader keeps writing its old log next to the new one. After a
//! restart it has uncommitted data (ZOOKEEPER-4712, ZOOKEEPER-4785, fixed in 3.9.3). In one run, an agent's node was
//! permanently missing on one of five servers. `check` reports this. The fix is to wipe that server's data.

use std::sync::Arc;
use std::time::Duration;

use crate::{Cluster, Host, ZOOKEEPER_PORT};

/// The ensemble counts as stalled if nothing commits for this long, which is several session timeouts.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one write may take before another is tried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the leader if the ensemble is stalled. Tries a write, so that idle agents are not mistaken for a stall.
pub async fn is_stalled(cluster: &Cluster) -> Option<Arc<Host>> {
    let before = leader_position(cluster).await?;

    let has_committed = tokio::time::timeout(STALL_TIMEOUT, commit(cluster)).await.is_ok();
    if has_committed {
        return None;
    }

    let after = leader_position(cluster).await?;
    let is_unchanged = before.leader.name == after.leader.name && before.zxid == after.zxid;
    is_unchanged.then_some(before.leader)
}

/// Retries a write until it commits.
async fn commit(cluster: &Cluster) {
    let write = async || {
        let client = cluster.tree.client().await.ok()?;
        client.set_data("/", b"", None).await.ok()
    };

    loop {
        if let Ok(Some(_)) = tokio::time::timeout(WRITE_TIMEOUT, write()).await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The ensemble's leader, and the last transaction that it has applied.
struct LeaderPosition {
    leader: Arc<Host>,
    zxid: String,
}

/// Returns the leader's position, or `None` if there is no leader or a member is not serving.
async fn leader_position(cluster: &Cluster) -> Option<LeaderPosition> {
    let mut position = None;
    for host in &cluster.members {
        let answer = cluster.four_letters(&host.name, "srvr").await.ok()?;
        let field = |prefix: &str| answer.lines().find_map(|line| line.strip_prefix(prefix));

        let mode = field("Mode: ")?;
        if mode == "leader" {
            position = Some(LeaderPosition {
                leader: Arc::clone(host),
                zxid: field("Zxid: ")?.to_owned(),
            });
        }
    }
    position
}

/// Returns a server whose ephemeral nodes differ from all others' in two consecutive checks.
pub async fn holds_other_data(cluster: &Cluster) -> Option<Arc<Host>> {
    let before = find_outlier(cluster).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let after = find_outlier(cluster).await?;
    (before.name == after.name).then_some(after)
}

/// Returns the first member whose ephemeral nodes differ from those of every other member. Returns `None` if there is
/// no such member, if a member does not answer, or if there are fewer than three members.
async fn find_outlier(cluster: &Cluster) -> Option<Arc<Host>> {
    let mut node_sets = Vec::new();
    for host in &cluster.members {
        let nodes = cluster.ephemerals(&host.name, ZOOKEEPER_PORT).await.ok()?;
        node_sets.push(nodes);
    }
    if node_sets.len() < 3 {
        return None;
    }

    for (host, nodes) in cluster.members.iter().zip(&node_sets) {
        let is_unique = node_sets.iter().filter(|other| *other == nodes).count() == 1;
        if is_unique {
            return Some(Arc::clone(host));
        }
    }
    None
}
