//! Replicas outside the quorum: `replica.sync: false` (`docs/guides/non-sync-replicas.md`), and members in maintenance.
//!
//! A non-sync replica never joins the sync set, so it never acknowledges and no election needs its vote. Safety rests
//! on the sync set alone: a member that is still in it acknowledges and votes as usual, whatever its configuration
//! says (`docs/internals/hazards.md#25-early-exit-from-the-quorum`). `replica::cascade` chooses the replication source.

use std::collections::BTreeMap;

use super::policy;
use crate::context::Context;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Member, Topology};
use crate::model::snapshot::ClusterSnapshot;

/// Returns whether a member has `replica.sync: false` or is in maintenance. Without an agent, `topology` has the
/// setting.
pub(crate) fn is_configured(snapshot: &ClusterSnapshot, name: &str) -> bool {
    // A restarted agent reports before it has read its maintenance.
    if snapshot.maintenance_of(name).is_some() {
        return true;
    }
    if let Some(agent) = snapshot.agents.get(name) {
        return agent.record.non_sync;
    }

    let Some(topology) = snapshot.topology.record() else {
        return false;
    };
    topology.members.get(name).is_some_and(|member| member.non_sync)
}

/// Like [`is_configured`] for the local server, whose configuration may be newer than its record.
pub(crate) fn is_local(ctx: &Context<'_>) -> bool {
    ctx.view.config.non_sync || ctx.view.snapshot.maintenance_of(ctx.me()).is_some()
}

/// Names what makes a member non-sync.
pub(crate) fn cause(snapshot: &ClusterSnapshot, name: &str) -> &'static str {
    match snapshot.maintenance_of(name) {
        Some(entry) if entry.stopping.is_some() => "is shutting down",
        Some(_) => "is in maintenance",
        None => "has replica.sync: false",
    }
}

/// Returns whether a member is non-sync and has left the sync set.
pub fn is_outside_sync_set(snapshot: &ClusterSnapshot, name: &str) -> bool {
    is_configured(snapshot, name) && !is_listed(snapshot, name)
}

/// Like [`is_outside_sync_set`] for the local server.
pub(crate) fn is_local_outside_sync_set(ctx: &Context<'_>) -> bool {
    is_local(ctx) && !is_listed(&ctx.view.snapshot, ctx.me())
}

/// Returns whether `topology` lists a member in the sync set.
pub(crate) fn is_listed(snapshot: &ClusterSnapshot, name: &str) -> bool {
    snapshot
        .topology
        .record()
        .is_some_and(|topology| topology.durability.sync.iter().any(|member| member == name))
}

/// Returns whether an election uses the vote of a non-sync member. Usually it does not, because the leader would have
/// to fetch from it (`docs/internals/hazards.md#26-replica-ahead-of-the-winner`).
pub(crate) fn vote_is_wanted(ctx: &Context<'_>, name: &str) -> bool {
    let snapshot = &ctx.view.snapshot;
    if is_listed(snapshot, name) {
        return true;
    }

    // The last writer may be the only server with every write, and the last claimer the only one with the floor.
    let is_last_claimer = ctx.lease_node().is_some_and(|lease| lease.record.name == name);
    if ctx.last_writer() == Some(name) || is_last_claimer {
        return true;
    }

    policy::manual_promotion(ctx).is_some_and(|request| all_vote(snapshot, &request.record.to, request.record.force))
}

/// Returns whether non-sync replicas vote in a manual promotion of `target`. They may have the only remaining copy.
pub(crate) fn all_vote(snapshot: &ClusterSnapshot, target: &str, force: bool) -> bool {
    force || is_configured(snapshot, target)
}

/// Returns why commits would block indefinitely after a switchover to `to`, with a hint. An old primary usually takes
/// the target's place in the sync set, but a non-sync one does not.
pub(crate) fn why_commits_would_block(ctx: &Context<'_>, topology: &Topology, to: &str) -> Option<Message> {
    let snapshot = &ctx.view.snapshot;
    let durability = &topology.durability;
    let primary = topology.primary.as_deref()?;
    if !is_outside_sync_set(snapshot, primary) {
        return None;
    }

    let target = ctx.agent(to)?;
    let waits_indefinitely = durability.requires_acks() && target.never_degrades;
    if !waits_indefinitely {
        return None;
    }

    let replicas = topology
        .members
        .keys()
        .filter(|name| *name != to && !is_outside_sync_set(snapshot, name))
        .filter(|name| ctx.server_of(name).is_some_and(|server| server.healthy))
        .count();
    if durability.is_enough(replicas) {
        return None;
    }

    let problem = format!(
        "commits on {to} would block: {replicas} of {} required replicas could acknowledge",
        durability.ack_count()
    );
    let hint = format!("set replica.sync: true on {primary}, or degrade.allow_times above 0 on {to}, and reload");
    Some(Message::new(problem).with_hint(hint))
}

/// Updates [`Member::non_sync`]. It is set only once the member is known not to acknowledge, because an absent member
/// with that mark is left out of every later sync set.
pub(crate) fn record(members: &mut BTreeMap<String, Member>, sync: &[String], ctx: &Context<'_>) {
    for (name, member) in members {
        if sync.contains(name) {
            member.non_sync = false;
        } else if let Some(server) = ctx.server_of(name) {
            member.non_sync = is_configured(&ctx.view.snapshot, name) && !server.acknowledges;
        }
    }
}

/// Returns the `server_uuid` of an agent's `replica.source`, if that is a member or is about to be adopted.
pub(crate) fn source_uuid<'a>(snapshot: &'a ClusterSnapshot, agent: &AgentRecord) -> Option<&'a str> {
    let source = agent.replica_source.as_ref()?;
    match snapshot.topology.record() {
        Some(topology) => Some(&topology.members.get(source)?.server_uuid),
        None => Some(&snapshot.agents.get(source)?.record.server.as_ref()?.server_uuid),
    }
}

/// Returns why the `replica.source` of `name` is invalid: it is not a member, or it closes a cycle.
pub fn invalid_source(snapshot: &ClusterSnapshot, name: &str, source: &str) -> Option<Message> {
    if let Some(topology) = snapshot.topology.record()
        && !topology.members.contains_key(source)
    {
        let hint = format!("correct replica.source on {name} and reload");
        return Some(Message::new(format!("replica.source {source} is not a cluster member")).with_hint(hint));
    }

    // Follow the sources until one repeats. A chain that ends before that is valid.
    let mut chain = vec![name];
    let mut next = source;
    while !chain.contains(&next) {
        chain.push(next);
        next = snapshot.agents.get(next)?.record.replica_source.as_deref()?;
    }

    // A cycle further up is refused by its own members, which then replicate from the primary.
    if next != name {
        return None;
    }

    let problem = format!("replica.source forms a cycle ({} -> {name})", chain.join(" -> "));
    Some(Message::new(problem).with_hint("remove replica.source on one of these hosts and reload"))
}
