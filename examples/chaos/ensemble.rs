//! An ensemble that stands still although all its members are up and follow a leader.
//!
//! ZooKeeper 3.8 can end up so when its leader was cut off for less than it takes to step down: the followers connect to it anew, the
//! acknowledgement of a proposal that it had outstanding counts as that of their joining (see ZOOKEEPER-4685), and from then on
//! nothing is committed any more. Sessions live, reads are answered, no write is. It is nothing that an agent could mend: an
//! operator restarts the leader, and so does the chaos. How often is among the figures.
//!
//! And a member that holds other data than the ensemble: a follower that loses its leader keeps writing its log from before beside the
//! new one (ZOOKEEPER-4712, ZOOKEEPER-4785; mended in 3.9.3), and what was never committed is in its data after a restart. Seen: an
//! agent's node that was there on four members and gone on the fifth, for good. `check` names it; the mend is to empty its data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use support::{Cluster, Host, ZOOKEEPER_PORT};

/// Several session timeouts.
const STILL: Duration = Duration::from_secs(10);
/// How long one write may take before another is tried.
const WRITE: Duration = Duration::from_secs(2);

/// The leader, where nothing has been committed for a while, not even a write of ours: agents that write no more are no fault of ZooKeeper's.
pub(crate) async fn stands_still(cluster: &Cluster) -> Option<Arc<Host>> {
    let (leader, before) = last_applied(cluster).await?;
    if tokio::time::timeout(STILL, commit(cluster)).await.is_ok() {
        return None;
    }
    let (same, after) = last_applied(cluster).await?;
    (leader.name == same.name && before == after).then_some(leader)
}

/// Ends when a write of ours is committed.
async fn commit(cluster: &Cluster) {
    let write = async || {
        let client = cluster.tree.client().await.ok()?;
        client.set_data("/", b"", None).await.ok()
    };
    while !matches!(tokio::time::timeout(WRITE, write()).await, Ok(Some(_))) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The leader and the last transaction that it has applied, where every member serves.
async fn last_applied(cluster: &Cluster) -> Option<(Arc<Host>, String)> {
    let mut found = None;
    for host in &cluster.hosts {
        let answer = cluster.four_letters(&host.name, "srvr").await.ok()?;
        let of = |what: &str| answer.lines().find_map(|line| line.strip_prefix(what)).map(str::to_owned);
        if of("Mode: ")? == "leader" {
            found = Some((Arc::clone(host), of("Zxid: ")?));
        }
    }
    found
}

/// The member whose ephemeral nodes are not those of most others, where that stays so.
pub(crate) async fn holds_other_data(cluster: &Cluster) -> Option<Arc<Host>> {
    let before = differs(cluster).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let after = differs(cluster).await?;
    (before.name == after.name).then_some(after)
}

async fn differs(cluster: &Cluster) -> Option<Arc<Host>> {
    let mut all = Vec::new();
    for host in &cluster.hosts {
        let nodes = cluster.ephemerals(&host.name, ZOOKEEPER_PORT).await.ok()?;
        all.push((Arc::clone(host), nodes));
    }
    let like = |nodes: &BTreeSet<String>| all.iter().filter(|(_, other)| other == nodes).count();
    all.iter().find(|(_, nodes)| like(nodes) == 1 && all.len() > 2).map(|(host, _)| Arc::clone(host))
}
