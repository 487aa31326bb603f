//! Decides whether a member may leave or be removed, and builds the transaction that drops it.

use std::collections::BTreeSet;

use crate::durability::eviction::dedicated_accounts;
use crate::eligibility::non_sync;
use crate::findings;
use crate::model::action::{Op, Path, Purpose, Write};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::{Member, Topology};
use crate::model::snapshot::{ClusterSnapshot, Versioned};
use crate::recovery::preconditions::count_other_acknowledgers;

/// Checks that the member can be removed. For an evicted member, returns the users that must be dropped first.
pub fn check_removable<'a>(
    topology: &'a Topology,
    snapshot: &ClusterSnapshot,
    name: &str,
) -> Result<Option<&'a BTreeSet<String>>, Message> {
    if !topology.members.contains_key(name) {
        let members: Vec<&str> = topology.members.keys().map(String::as_str).collect();
        return Err(format!("{name} is not a member (members: {})", members.join(", ")).into());
    }
    if snapshot.has_agent_node(name) {
        return Err(Message::new(format!("the agent on {name} is running"))
            .with_hint("stop the agent and run 'mysql-ha-agent leave' on that host"));
    }

    let has_primary = topology.primary.is_some() && topology.handover.is_none() && snapshot.master.present().is_some();
    if !has_primary {
        return Err(
            Message::new("the cluster has no primary, and the election may need this member's vote")
                .with_hint("mysql-ha-agent status"),
        );
    }
    if topology.primary.as_deref() == Some(name) || topology.last_writer.as_deref() == Some(name) {
        return Err(format!("{name} is the primary").into());
    }

    let durability = &topology.durability;
    let in_sync_set = durability.sync.iter().any(|member| member == name);
    let is_evicted = durability.evicted.contains_key(name);
    let must_drop_users = topology.is_lossless() && (in_sync_set || is_evicted);
    if !must_drop_users {
        return Ok(None);
    }

    let users = dedicated_accounts(topology, &snapshot.agents, name).map_err(|why| {
        let hint = format!(
            "bring {name} back and run 'mysql-ha-agent leave' there, or use a separate mysql.replication.user \
             on each host"
        );
        why.context(format!("{name} is in the sync set and cannot be evicted"))
            .with_hint(hint)
    })?;
    if in_sync_set {
        return Err(Message::new(format!("{name} is still in the sync set")).with_hint(
            "eviction needs enough other replicas that acknowledge writes, so add one if none is left; then try again",
        ));
    }
    Ok(Some(users))
}

/// Returns whether `name` is absent and in the sync set, and has an account that the primary can lock.
pub fn awaits_eviction(snapshot: &ClusterSnapshot, name: &str) -> bool {
    snapshot.topology.record().is_some_and(|topology| {
        topology.writer().is_some()
            && non_sync::is_listed(snapshot, name)
            && !snapshot.has_agent_node(name)
            && dedicated_accounts(topology, &snapshot.agents, name).is_ok()
    })
}

/// Returns the transaction that drops members that are permanently down.
pub fn remove(topology: &Versioned<Topology>, snapshot: &ClusterSnapshot, names: &[String]) -> Write {
    let mut next = topology.record.clone();
    // Their accounts must never be unlocked, even if the cluster returns to `lossless`.
    next.durability.evicted.retain(|name, _| !names.contains(name));
    drop_members(next, topology.version, snapshot, names)
}

/// Checks that this member can leave, and returns the primary.
pub fn may_leave<'a>(me: &str, snapshot: &'a ClusterSnapshot) -> Result<&'a Member, Message> {
    let topology = findings::topology(snapshot)?;
    let name = topology
        .primary
        .as_ref()
        .ok_or_else(|| Message::new("the cluster has no primary").with_hint("mysql-ha-agent status"))?;

    if name == me || topology.last_writer.as_deref() == Some(me) {
        return Err(Message::new("this server is the primary")
            .with_hint("start the agent and run 'mysql-ha-agent promote' first"));
    }
    if topology.standby().is_some() {
        return Err(Message::new("this cluster is a standby")
            .with_hint(format!("stop mysqld, and run 'mysql-ha-agent remove {me}'")));
    }

    let primary_holds_master = snapshot.master.record().is_some_and(|master| master.name == *name);
    if topology.handover.is_some() || !primary_holds_master {
        return Err(Message::new("a role change is in progress").with_hint("try again when it has finished"));
    }
    if let Some(why) = commits_would_block(me, snapshot) {
        return Err(why);
    }

    topology
        .members
        .get(name)
        .ok_or_else(|| "the primary is missing from the member list".into())
}

/// Returns why commits would block without this member. Only members that currently acknowledge count, or writes would
/// stall until the rollback.
pub fn commits_would_block(me: &str, snapshot: &ClusterSnapshot) -> Option<Message> {
    let topology = snapshot.topology.record()?;
    let durability = &topology.durability;
    let others = count_other_acknowledgers(snapshot, topology, me);
    if !durability.requires_acks() || durability.is_enough(others) {
        return None;
    }

    let problem = format!(
        "commits would block: {others} semi-sync replicas would remain, {} required (failover.sync_replicas)",
        durability.ack_count()
    );
    let hint = "restore or add a replica; to dissolve the cluster, set failover.durability: async on every host \
                and reload";
    Some(Message::new(problem).with_hint(hint))
}

/// Returns the transaction that drops a leaving member. The others must have acknowledged everything in `floor`.
pub fn leave(topology: &Versioned<Topology>, snapshot: &ClusterSnapshot, name: &str, floor: &GtidSet) -> Write {
    let mut next = topology.record.clone();

    // Account locks on that server no longer concern the cluster.
    for locked_on in next.durability.evicted.values_mut() {
        locked_on.remove(name);
    }
    next.durability.evicted.retain(|_, locked_on| !locked_on.is_empty());

    next.durability.floor = next.durability.floor.union(floor);
    drop_members(next, topology.version, snapshot, &[name.to_owned()])
}

/// Returns the transaction that writes `next` without the members `names`. It fails if `topology` is no longer at
/// `version`, or if the primary's `master` znode has changed.
fn drop_members(mut next: Topology, version: i32, snapshot: &ClusterSnapshot, names: &[String]) -> Write {
    for name in names {
        next.members.remove(name);
        next.verification.remove(name);
        next.durability.forget(name);
    }
    let mut ops = vec![Op::set_topology(next, version)];

    // Delete a stopped agent's node, or the primary would add its host again.
    for (name, agent) in &snapshot.agents {
        if names.contains(name) {
            ops.push(Op::Delete(Path::Agent(name.clone()), agent.version));
        }
    }

    if let Some(master) = snapshot.master.present() {
        ops.push(Op::Check(Path::Master, master.version));
    }
    Write {
        purpose: Purpose::Members,
        ops,
    }
}
