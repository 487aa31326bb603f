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
/// The interval after a repair or a failure, and while this agent does not run the primary.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Repairs ACLs while the agent `name` runs the primary. Only one agent repairs, so hosts whose
/// `zookeeper.auth.readers` differ during a rolling change do not undo each other's work.
pub(crate) async fn maintain(name: String, writer: Writer, view: watch::Receiver<Arc<ClusterSnapshot>>) {
    let mut last_problem = None;
    loop {
        sleep(RETRY_INTERVAL).await;

        let snapshot = view.borrow().clone();
        let primary = snapshot
            .topology
            .record()
            .and_then(|topology| topology.primary.as_ref());
        if !snapshot.is_usable() || primary != Some(&name) {
            continue;
        }

        let AuditResult { problem, next_in } = match repair(&writer, &snapshot).await {
            Ok(result) => result,
            Err(why) => AuditResult {
                problem: Some(why),
                next_in: Duration::ZERO,
            },
        };
        if problem != last_problem
            && let Some(why) = &problem
        {
            warn!(
                event = "acl_not_repaired",
                why = why.to_string(),
                "cannot repair ZooKeeper ACLs yet"
            );
        }
        last_problem = problem;

        sleep(next_in.saturating_sub(RETRY_INTERVAL)).await;
    }
}

struct AuditResult {
    /// Why some ACLs may still be wrong.
    problem: Option<Message>,
    /// The time until the next audit.
    next_in: Duration,
}

/// Audits and repairs the ACLs. Only an operator can solve a problem in the result. An error is worth a retry.
async fn repair(writer: &Writer, view: &ClusterSnapshot) -> Result<AuditResult, Message> {
    let blockers = writer.acl_blockers(view).await?;
    if !blockers.is_empty() {
        let problem = format!(
            "waiting for {} to run with the same zookeeper.auth",
            blockers.join(", ")
        );
        return Err(problem.into());
    }

    let audit = writer.audit_acls().await?;
    let dry_run = false;
    let denied = writer.repair_acls(&audit.wrong, dry_run).await?;
    let problem = denied
        .first()
        .map(|wrong| Message::new(format!("no ADMIN permission on {}", wrong.node)).with_hint(wrong.admin_hint()));

    let repaired = audit.wrong.len() - denied.len();
    let next_in = if repaired == 0 {
        AUDIT_INTERVAL.max(INTERVAL_PER_NODE * audit.nodes)
    } else {
        info!(event = "acl_repaired", nodes = repaired, "repaired ZooKeeper ACLs");
        // Others may have added nodes during the repair.
        Duration::ZERO
    };
    Ok(AuditResult { problem, next_in })
}
