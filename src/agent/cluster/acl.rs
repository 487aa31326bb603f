//! Keeps the ACLs in ZooKeeper in line with `zookeeper.auth`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::zookeeper::writer::Writer;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// The shortest interval between audits while there is nothing to repair.
const AUDIT_INTERVAL: Duration = Duration::from_secs(30);
/// An audit reads every node's ACL, and an old cluster has 700 nodes. This keeps it to one request per second.
const INTERVAL_PER_NODE: Duration = Duration::from_secs(1);
/// Interval between attempts otherwise.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Repairs ACLs while the agent `name` runs the primary. Only one agent repairs, so hosts whose
/// `zookeeper.auth.readers` differ during a rolling change do not undo each other's work.
pub(crate) async fn maintain(name: String, writer: Writer, view: watch::Receiver<Arc<ClusterSnapshot>>) {
    let mut last_problem = None;
    loop {
        sleep(RETRY_INTERVAL).await;
        let view = view.borrow().clone();
        if !view.is_usable() || view.topology.record().and_then(|topology| topology.primary.as_ref()) != Some(&name) {
            continue;
        }
        let (problem, pause) = repair(&writer, &view)
            .await
            .unwrap_or_else(|why| (Some(why), Duration::ZERO));
        if let Some(why) = problem.as_ref().filter(|_| problem != last_problem) {
            warn!(
                event = "acl_not_repaired",
                why = why.to_string(),
                "cannot repair ZooKeeper ACLs yet"
            );
        }
        last_problem = problem;
        sleep(pause.saturating_sub(RETRY_INTERVAL)).await;
    }
}

/// Returns a problem that only an operator can solve, and the time until the next audit.
async fn repair(writer: &Writer, view: &ClusterSnapshot) -> Result<(Option<Message>, Duration), Message> {
    let blockers = writer.acl_blockers(view).await?;
    if !blockers.is_empty() {
        let problem = format!(
            "waiting for {} to run with the same zookeeper.auth",
            blockers.join(", ")
        );
        return Err(problem.into());
    }
    let audit = writer.audit_acls().await?;
    let denied = writer.repair_acls(&audit.wrong, false).await?;
    let problem = denied
        .first()
        .map(|wrong| Message::new(format!("no ADMIN permission on {}", wrong.node)).with_hint(wrong.admin_hint()));
    let nodes = audit.wrong.len() - denied.len();
    if nodes == 0 {
        return Ok((problem, AUDIT_INTERVAL.max(INTERVAL_PER_NODE * audit.nodes)));
    }
    info!(event = "acl_repaired", nodes, "repaired ZooKeeper ACLs");
    // Others may have added nodes during the repair.
    Ok((problem, Duration::ZERO))
}
