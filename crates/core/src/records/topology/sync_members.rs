//! Decides which members enter the sync set, and records their incarnations.

use super::gtids::has_no_errant;
use super::members::{receives, replicates_from};
use crate::context::Context;
use crate::eligibility::non_sync;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, DurabilityMode, Mode, Topology};
use crate::model::voting::VotingRules;

/// Returns whether a replica starts in the sync set. A non-sync one does only if it may be acknowledging the primary.
pub(crate) fn is_adopted_into_sync_set(agent: &AgentRecord, primary_uuid: &str) -> bool {
    if !agent.non_sync {
        return true;
    }
    let Some(server) = &agent.server else {
        return true;
    };

    let receives_from_other_server = server.source.as_ref().is_some_and(|source| {
        let is_other_server = source.server_uuid.as_ref().is_some_and(|uuid| uuid != primary_uuid);
        source.io_running && is_other_server
    });
    server.acknowledges && !receives_from_other_server
}

/// Adds the eligible members to the sync set, except those in our zone if there are `enough_remote` ones.
///
/// Adding members is safe: the quorum grows with the sync set, so it still covers every earlier write.
pub(super) fn grow_sync_set(topology: &mut Topology, ctx: &Context<'_>, enough_remote: bool) {
    let Some(primary) = topology.members.get(ctx.me()) else {
        return;
    };

    for (name, member) in &topology.members {
        if name == ctx.me() || topology.durability.sync.contains(name) {
            continue;
        }
        if enough_remote && ctx.in_our_zone(name) {
            continue;
        }

        // `member.state` does not matter: a replica that is too far behind for reads can still acknowledge.
        let is_recorded_server = ctx
            .server_of(name)
            .is_some_and(|server| server.server_uuid == member.server_uuid);
        if is_recorded_server && may_join(ctx, name, &primary.server_uuid) {
            topology.durability.sync.push(name.clone());
        }
    }
}

/// Returns whether a replica is eligible for the sync set of the primary with this UUID.
fn may_join(ctx: &Context<'_>, name: &str, primary_uuid: &str) -> bool {
    let Some(agent) = ctx.agent(name) else { return false };

    // An observing agent never enables semi-sync, so its server joins only if an operator did.
    let will_acknowledge = agent
        .server
        .as_ref()
        .is_some_and(|server| server.acknowledges || agent.mode != Mode::Observe);
    // A replica that cannot receive (purged logs) never acknowledges, yet elections would wait for its vote.
    let replicates = replicates_from(agent, primary_uuid) && receives(agent);
    let is_last_writer = false;
    let may_vote = ctx.data_state(name).may_vote(is_last_writer);
    let has_right_data = may_vote && agent.reason != Reason::Rebuilding && has_no_errant(ctx, name);

    will_acknowledge && replicates && has_right_data && !non_sync::is_configured(&ctx.view.snapshot, name)
}

/// Returns the members that an earlier primary evicted and that may still acknowledge. Their accounts are locked only
/// on that primary, so a stalled member may resume and acknowledge to us (found by simulation). They rejoin the sync
/// set before we enable writes, and stay until we evict them ourselves.
pub(super) fn evicted_by_others(topology: &Topology, ctx: &Context<'_>) -> Vec<String> {
    let durability = &topology.durability;
    if durability.mode == DurabilityMode::Async {
        return Vec::new();
    }

    let mut rejoining = Vec::new();
    for name in durability.evicted.keys() {
        if name == ctx.me() || durability.sync.contains(name) {
            continue;
        }

        let may_be_in_sync_set = topology.members.get(name).is_some_and(|member| !member.non_sync);
        let may_acknowledge = ctx.server_of(name).is_none_or(|server| server.acknowledges);
        if may_be_in_sync_set && may_acknowledge {
            rejoining.push(name.clone());
        }
    }
    rejoining
}

/// Records the incarnation of each sync set member (`docs/internals/hazards.md#7-relay-log-loss`). A new member's
/// current incarnation is safe to record, because no commit depends on its earlier acknowledgements. Only rule
/// `RecordIncarnation` changes an existing entry.
pub(crate) fn record_incarnations(durability: &mut Durability, ctx: &Context<'_>) {
    if durability.mode == DurabilityMode::Async {
        durability.incarnations.clear();
        return;
    }

    let Durability {
        sync,
        incarnations,
        evicted,
        ..
    } = durability;
    incarnations.retain(|name, _| sync.contains(name) || evicted.contains_key(name));
    for name in sync.iter().filter(|name| *name != ctx.me()) {
        if let Some(server) = ctx.server_of(name) {
            incarnations
                .entry(name.clone())
                .or_insert_with(|| server.incarnation.clone());
        }
    }

    if let Some(facts) = ctx.facts() {
        durability.record_own_incarnation(ctx.me(), facts.data_incarnation(), facts.synced_commits);
    }
}

/// Records incarnations at a claim, before any member has acknowledged to the claimer.
///
/// The old primary of a switchover gets its entry only now. Until the claim it counts as the last writer in any
/// incarnation. With an entry from the handover, a cluster-wide power loss left no valid vote (found by simulation).
///
/// A member without an entry or a report gets an empty entry, because it could return, acknowledge and crash unnoticed.
/// Its vote counts once it has caught up (rule `RecordIncarnation`).
pub(crate) fn record_incarnations_at_claim(durability: &mut Durability, ctx: &Context<'_>) {
    record_incarnations(durability, ctx);
    if durability.mode == DurabilityMode::Async {
        return;
    }

    for name in &durability.sync {
        let has_report = ctx.server_of(name).is_some();
        if name != ctx.me() && !has_report {
            durability.incarnations.entry(name.clone()).or_default();
        }
    }
}
