//! Keeps the ACLs in ZooKeeper in line with `zookeeper.auth`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::model::snapshot::ClusterSnapshot;
use crate::zookeeper::writer::Writer;

/// The shortest interval between audits while the ACLs are correct.
const AUDIT_INTERVAL: Duration = Duration::from_secs(30);
/// An audit reads every node's ACL, and an old cluster has 700 nodes. This keeps it to one request per second.
const INTERVAL_PER_NODE: Duration = Duration::from_secs(1);
/// Interval between attempts otherwise.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Repairs ACLs while the agent `name` runs the primary. Only one agent repairs, so hosts whose
/// `zookeeper.auth.readers` differ during a rolling change do not undo each other's work.
pub(super) async fn maintain(name: String, writer: Writer, view: watch::Receiver<Arc<ClusterSnapshot>>) {
    let mut last_problem = None;
    loop {
        sleep(RETRY_INTERVAL).await;
        let view = view.borrow().clone();
        if !view.is_usable() || view.topology.record().and_then(|topology| topology.primary.as_ref()) != Some(&name) {
            continue;
        }
        let result = repair(&writer, &view).await;
        match &result {
            Ok(0) => sleep(audit_interval(&writer).await - RETRY_INTERVAL).await,
            Ok(nodes) => info!(event = "acl_repaired", nodes, "repaired ZooKeeper ACLs"),
            Err(why) if last_problem.as_ref() == Some(why) => {}
            Err(why) => warn!(event = "acl_not_repaired", why, "cannot repair ZooKeeper ACLs yet"),
        }
        last_problem = result.err();
    }
}

async fn audit_interval(writer: &Writer) -> Duration {
    let nodes = writer.nodes().await.ok().and_then(|nodes| u32::try_from(nodes.len()).ok());
    AUDIT_INTERVAL.max(INTERVAL_PER_NODE * nodes.unwrap_or(0))
}

async fn repair(writer: &Writer, view: &ClusterSnapshot) -> Result<usize, String> {
    let blockers = writer.acl_blockers(view).await?;
    if !blockers.is_empty() {
        return Err(format!("waiting for {} to run with the same zookeeper.auth", blockers.join(", ")));
    }
    writer.repair_acls().await
}
