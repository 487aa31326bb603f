//! Transitions of `topology`. Each returns the complete next record.

mod gtids;
mod members;
mod sync_members;

use std::collections::{BTreeMap, BTreeSet};

pub use self::gtids::not_received;
pub(crate) use self::gtids::{acknowledged, expected, extra_on_replica, has_no_errant, unpublished_gtids};
pub use self::members::{is_attached, receives};
pub(crate) use self::members::{new_member, replicates_from, update_member};
pub(crate) use self::sync_members::{is_adopted_into_sync_set, record_incarnations, record_incarnations_at_claim};

use self::members::{briefly_unreported, current_members, own_member, record_formats, replica_member};
use self::sync_members::{evicted_by_others, grow_sync_set};
use crate::context::Context;
use crate::eligibility::{filters, non_sync, problems};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Durability, DurabilityMode, Handover, MemberState, Topology};
use crate::model::time::Moment;
use crate::reads::Staleness;
use crate::verification;

/// Returns the first topology of a running replica set, with this server as the primary. Returns `None` if the server
/// has not been read yet.
pub(crate) fn adopted(ctx: &Context<'_>) -> Option<Topology> {
    let config = &ctx.view.config;
    let facts = ctx.facts()?;

    let mut members = BTreeMap::new();
    for agent in ctx.others() {
        if let Some(member) = replica_member(ctx, agent, &facts.server_uuid) {
            members.insert(agent.name.clone(), member);
        }
    }
    members.insert(config.name.clone(), own_member(ctx)?);
    record_formats(&mut members, &ctx.view.snapshot);

    // If an earlier `topology` was deleted, continue from its lease. Epochs and `history` nodes must be unique.
    let epoch = ctx.lease_node().map_or(1, |lease| lease.record.epoch + 1);
    let is_lossless = config.durability == DurabilityMode::Lossless;
    let durability = Durability {
        // Until semi-sync is enforced, acknowledged writes may exist only on this server.
        degraded: is_lossless && !facts.semi_sync.waits_for(config.sync_replicas.max(1)),
        ..Durability::without_members(config.durability_settings())
    };
    let since = ctx.view.wall.clone();
    let mut topology = Topology::initial(
        &config.cluster,
        epoch,
        &config.name,
        since,
        Reason::Adopted,
        members,
        durability,
    );
    topology.filters = filters::to_record(&topology, ctx);

    // An operator may have enabled semi-sync on any replica.
    if is_lossless {
        topology.durability.sync = ctx
            .others()
            .filter(|agent| topology.members.contains_key(&agent.name))
            .filter(|agent| is_adopted_into_sync_set(agent, &facts.server_uuid))
            .map(|agent| agent.name.clone())
            .collect();
        record_incarnations(&mut topology.durability, ctx);
    }
    non_sync::record(&mut topology.members, &topology.durability.sync, ctx);

    Some(topology)
}

/// Returns the topology after the primary fails or steps down. Keeps the sync set, floor and last writer.
pub(crate) fn without_primary(topology: &Topology, ctx: &Context<'_>, reason: Reason) -> Topology {
    let mut next = topology.clone();
    if let Some(primary) = next.primary.take() {
        // The primary was published, so its `history` record already lists the lost transactions.
        next.lost = GtidSet::new();
        if let Some(member) = next.members.get_mut(&primary) {
            member.state = MemberState::Na;
        }

        // The old primary of a switchover keeps serving reads.
        if reason != Reason::Switchover {
            members::resume_lagging_reads(&mut next, ctx, &primary);
        }
    }

    next.since = ctx.view.wall.clone();
    next.reason = reason;
    next.handover = None;
    next.draining = false;
    next
}

/// Returns the topology after the primary has disabled writes for a switchover.
pub(crate) fn handed_over(topology: &Topology, ctx: &Context<'_>, handover: Handover) -> Topology {
    let mut next = without_primary(topology, ctx, Reason::Switchover);
    if let Some(member) = next.members.get_mut(ctx.me()) {
        member.state = MemberState::Read;
    }

    // Join the sync set if the target would otherwise have too few replicas to acknowledge. This is safe for the
    // quorum, because the target takes over with the whole final set.
    let may_join = !ctx.member().is_some_and(|member| member.non_sync);
    let durability = &mut next.durability;
    let remaining_replicas = durability.sync.iter().filter(|name| **name != handover.to).count();
    if durability.has_sync_set() && !durability.is_enough(remaining_replicas) && may_join {
        durability.sync.push(ctx.me().to_owned());
        durability.floor = handover.final_set.clone();
    }

    next.handover = Some(handover);
    next
}

/// Returns the topology after the primary reclaims `master` in the same epoch. Membership, sync set and floor stay
/// unchanged until its lease is valid again.
pub(crate) fn reclaimed(topology: &Topology, ctx: &Context<'_>) -> Topology {
    let mut next = topology.clone();
    if next.primary.is_none() {
        next.since = ctx.view.wall.clone();
        next.reason = Reason::Failsafe;
    }

    next.primary = Some(ctx.me().to_owned());
    next.last_writer = next.primary.clone();
    next.handover = None;
    next.draining = false;
    if let Some(member) = next.members.get_mut(ctx.me()) {
        member.state = MemberState::ReadWrite;
    }
    next
}

/// Returns the topology for the next epoch, in which we hold `master` but are not writable yet. The last writer is
/// unchanged, because it may still be the only server with all writes
/// (`docs/internals/hazards.md#13-last-writer-lockout`). Its name is copied from the lease, which the same transaction
/// replaces.
pub(crate) fn claimed(topology: &Topology, ctx: &Context<'_>, reason: Reason) -> Topology {
    let mut next = topology.clone();
    next.epoch += 1;
    next.primary = None;
    next.since = ctx.view.wall.clone();
    next.reason = reason;
    next.handover = None;
    next.last_writer = ctx.last_writer().map(str::to_owned);

    // A winner that failed before it was published has not recorded its own promotion.
    if !reason.is_failover() || next.last_writer != topology.last_writer {
        reset_cooldown(&mut next);
    }

    // A forced claim clears this.
    next.kept_since = if topology.is_lossless() {
        Some(topology.kept_since.unwrap_or(topology.epoch))
    } else {
        None
    };

    // A crash erases the signs of unlogged writes that the agent had yet to read.
    if topology.handover.is_none()
        && topology.standby().is_none()
        && let Some(last_writer) = ctx.last_writer()
    {
        verification::unverified::mark_outdated(&mut next, last_writer, &ctx.view.wall);
    }

    if topology.is_detached(ctx.me()) {
        next.detach_all_but(ctx.me());
        // What the last writer wrote since this server was detached will not show as errant transactions.
        if let Some(last_writer) = ctx.last_writer()
            && last_writer != ctx.me()
        {
            verification::unverified::mark_unreplicated(&mut next, last_writer);
        }
    }

    next.durability.sync.extend(evicted_by_others(topology, ctx));
    if let Some(facts) = ctx.facts() {
        // Any later candidate must have at least what the winner has (`docs/internals/hazards.md#5-quorum-change`).
        next.durability.floor = facts.executed.clone();
        record_incarnations_at_claim(&mut next.durability, ctx);
        next.lost = expected(topology, ctx).subtract(&facts.executed);
    }
    next
}

/// Returns the topology that names this now writable server as the primary.
pub(crate) fn published(topology: &Topology, ctx: &Context<'_>) -> Topology {
    let mut next = topology.clone();
    next.primary = Some(ctx.me().to_owned());
    next.last_writer = next.primary.clone();
    next.since = ctx.view.wall.clone();
    next.members = current_members(&next, ctx, &BTreeSet::new());
    if next.last_writer != topology.last_writer {
        reset_cooldown(&mut next);
    }
    next.recovered |= is_whole_after_failover(&next, ctx);

    // Keep the inherited sync set. Any other replica is recorded before it may acknowledge.
    next.durability.forget(ctx.me());
    next.durability.retiring.clear();
    record_incarnations(&mut next.durability, ctx);
    next
}

/// Starts the cooldown if the role change in `next` is a failover, and ends it otherwise.
fn reset_cooldown(next: &mut Topology) {
    next.failed_over_at = next.reason.is_failover().then(|| next.since.clone());
    next.recovered = false;
}

/// Returns whether a failover chose the primary, and all members are in service. Non-sync replicas and members
/// that are `NA` only because of maintenance or a `SOURCE_DELAY` do not count.
fn is_whole_after_failover(topology: &Topology, ctx: &Context<'_>) -> bool {
    let follows_failover = topology.failed_over_at.is_some() || topology.reason.is_failover();
    let is_delayed = |name| ctx.agent(name).and_then(problems::why_stale) == Some(Staleness::Delayed);

    let mut members = topology.members.iter();
    follows_failover
        && members.all(|(name, member)| {
            member.non_sync || member.draining || member.state != MemberState::Na || is_delayed(name)
        })
}

/// Returns the topology with the primary's current view of the members, or `None` if nothing changed.
///
/// `enough_remote` means that enough sync set members in other zones acknowledge, so that none from our zone should
/// join. `holds_clients` means that an announced switchover is still in progress.
pub(crate) fn members_changed(
    topology: &Topology,
    ctx: &Context<'_>,
    unreported_since: &mut BTreeMap<String, Moment>,
    enough_remote: bool,
    holds_clients: bool,
) -> Option<Topology> {
    let mut next = topology.clone();
    if !holds_clients {
        // If a switchover was announced, it did not happen.
        next.draining = false;
    }

    let unreported = briefly_unreported(topology, ctx, unreported_since);
    next.members = current_members(topology, ctx, &unreported);
    next.recovered |= is_whole_after_failover(&next, ctx);
    next.filters = filters::to_record(&next, ctx);

    if next.durability.has_sync_set() {
        grow_sync_set(&mut next, ctx, enough_remote);
        record_incarnations(&mut next.durability, ctx);
    }

    (next != *topology).then_some(next)
}

/// Returns the topology with the current read states of the other members, or `None` if nothing changed. For a primary
/// that is read-only or has failed: its own entry, the membership and the sync set stay as they are.
pub(crate) fn read_states_changed(
    topology: &Topology,
    ctx: &Context<'_>,
    unreported_since: &mut BTreeMap<String, Moment>,
) -> Option<Topology> {
    let unreported = briefly_unreported(topology, ctx, unreported_since);
    let current = current_members(topology, ctx, &unreported);

    let mut next = topology.clone();
    for (name, member) in &mut next.members {
        if name == ctx.me() {
            continue;
        }

        if let Some(observed) = current.get(name)
            && observed.server_uuid == member.server_uuid
        {
            member.state = observed.state;
            member.draining = observed.draining;
        } else {
            member.state = MemberState::Na;
            member.draining = false;
        }
    }

    (next != *topology).then_some(next)
}
