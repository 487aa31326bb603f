//! `degrade`: an operator lets the primary go on alone (`docs/internals/protocol.md#degrading`).
//!
//! The subcommand only records `degraded`. The primary then disables semi-sync, and restores it as usual.

use crate::context::Context;
use crate::findings;
use crate::message::incident;
use crate::model::action::{Op, Path};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Topology;
use crate::model::snapshot::ClusterSnapshot;

/// Returns whether the primary reports commits that wait for a replica.
pub fn commits_wait(snapshot: &ClusterSnapshot) -> bool {
    let primary = snapshot
        .topology
        .record()
        .and_then(|topology| topology.primary.as_ref());
    let server = primary.and_then(|name| snapshot.agents.get(name)?.record.server.as_ref());
    server.is_some_and(|server| !server.unacknowledged.is_empty())
}

/// Returns the transaction that records `degraded` for the operator `by`. It is empty if that is recorded already.
///
/// # Errors
/// There is no `lossless` primary whose commits wait. Degrading would then only rule out a failover.
pub fn request(ctx: &Context<'_>, by: &str) -> Result<Vec<Op>, Message> {
    let snapshot = &ctx.view.snapshot;
    let topology = findings::topology(snapshot)?;
    let primary = findings::primary(topology)?;
    if !topology.is_lossless() {
        return Err("commits do not wait for replicas in this cluster".into());
    }

    let (Some(node), Some(master)) = (snapshot.topology.present(), snapshot.master.present()) else {
        return Err(Message::new(format!("the agent on {primary} is not running")).with_hint("mysql-ha-agent status"));
    };
    if !topology.durability.requires_acks() {
        return Ok(Vec::new());
    }
    if !commits_wait(snapshot) {
        let hint = "to stop a replica that the primary needs, use 'mysql-ha-agent maintenance on --allow-degraded'";
        return Err(Message::new(format!("no commit on {primary} waits for a replica")).with_hint(hint));
    }

    let next = Topology {
        durability: topology.durability.degraded_to_async(),
        ..topology.clone()
    };
    let text = format!("degraded by {by}: new commits may exist only on the primary, and automatic failover is off");
    Ok(vec![
        Op::Check(Path::Master, master.version),
        incident(ctx, Reason::Degraded, primary, text),
        Op::set_topology(next, node.version),
    ])
}
