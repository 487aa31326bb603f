//! Transitions of `topology`. Each returns the complete next record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::context::Context;
use crate::eligibility::{filters, no_ops, non_sync, problems, stalls};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, DurabilityMode, Handover, Member, MemberState, Mode, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;
use crate::model::voting::VotingRules;
use crate::quorum::{self, Lock};
use crate::verification;

/// Returns the first topology of a running replica set, with this server as the primary.
pub(crate) fn adopted(ctx: &Context<'_>) -> Option<Topology> {
    let config = &ctx.view.config;
    let facts = ctx.facts()?;
    let mut members: BTreeMap<String, Member> = ctx
        .others()
        .filter_map(|agent| Some((agent.name.clone(), replica_member(ctx, agent, &facts.server_uuid)?)))
        .collect();
    members.insert(config.name.clone(), own_member(ctx)?);
    // If an earlier `topology` was deleted, continue from its lease. Epochs and `history` nodes must be unique.
    let epoch = ctx.lease_node().map_or(1, |lease| lease.record.epoch + 1);
    let durability = Durability {
        // Until semi-sync is enforced, acknowledged writes may exist only on this server.
        degraded: config.durability == DurabilityMode::Lossless
            && !facts.semi_sync.waits_for(config.sync_replicas.max(1)),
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
    if config.durability == DurabilityMode::Lossless {
        let replicas = ctx.others().filter(|agent| topology.members.contains_key(&agent.name));
        let sync = replicas.filter(|agent| is_adopted_into_sync_set(agent, &facts.server_uuid));
        topology.durability.sync = sync.map(|agent| agent.name.clone()).collect();
        record_incarnations(&mut topology.durability, ctx);
    }
    non_sync::record(&mut topology.members, &topology.durability.sync, ctx);
    Some(topology)
}

/// Returns whether a replica starts in the sync set. A non-sync one does only if it may be acknowledging the primary.
pub(crate) fn is_adopted_into_sync_set(agent: &AgentRecord, primary_uuid: &str) -> bool {
    let Some(server) = agent.server.as_ref().filter(|_| agent.non_sync) else {
        return true;
    };
    let source = server
        .source
        .as_ref()
        .filter(|source| source.io_running)
        .and_then(|source| source.server_uuid.as_ref());
    server.acknowledges && source.is_none_or(|uuid| uuid == primary_uuid)
}

/// Returns the topology after the primary fails or steps down. Keeps the sync set, floor and last writer.
pub(crate) fn without_primary(topology: &Topology, ctx: &Context<'_>, reason: Reason) -> Topology {
    let mut next = topology.clone();
    if let Some(primary) = next.primary.take() {
        // The primary was published, so its `history` record already lists the lost transactions.
        next.lost = GtidSet::new();
        if let Some(lost) = next.members.get_mut(&primary) {
            lost.state = MemberState::Na;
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
    let others = durability.sync.iter().filter(|name| **name != handover.to).count();
    if durability.has_sync_set() && !durability.is_enough(others) && may_join {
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
    // A forced claim clears this.
    next.kept_since = topology
        .kept_since
        .or(Some(topology.epoch))
        .filter(|_| topology.is_lossless());
    if topology.is_detached(ctx.me()) {
        next.detach_all_but(ctx.me());
        // Its writes since this server was detached will not show as errant transactions.
        if let Some(last_writer) = ctx.last_writer().filter(|name| *name != ctx.me()) {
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

/// Returns the members that an earlier primary evicted and that may still acknowledge. Their accounts are locked only
/// on that primary, so a stalled member may resume and acknowledge to us (found by simulation). They rejoin the sync
/// set before we enable writes, and stay until we evict them ourselves.
fn evicted_by_others(topology: &Topology, ctx: &Context<'_>) -> Vec<String> {
    let durability = &topology.durability;
    let confirmed_off = |name: &String| ctx.server_of(name).is_some_and(|server| !server.acknowledges);
    let counts = |name: &&String| {
        topology.members.get(*name).is_some_and(|member| !member.non_sync)
            && *name != ctx.me()
            && !durability.sync.contains(name)
            && !confirmed_off(name)
    };
    match durability.mode {
        DurabilityMode::Lossless | DurabilityMode::Standby => {
            durability.evicted.keys().filter(counts).cloned().collect()
        }
        DurabilityMode::Async => Vec::new(),
    }
}

/// Returns the GTIDs known to be acknowledged: the watermark and the floor.
pub(crate) fn acknowledged(topology: &Topology, ctx: &Context<'_>) -> GtidSet {
    let watermark = ctx
        .lease_node()
        .map(|lease| lease.record.watermark.clone())
        .unwrap_or_default();
    watermark.union(&topology.durability.floor)
}

/// Returns the GTIDs known to be acknowledged that no voter has received.
pub fn not_received(topology: &Topology, ctx: &Context<'_>, counted: &[Lock<'_>]) -> GtidSet {
    required(topology, ctx).subtract(&quorum::received(counted))
}

/// Returns the GTIDs that the next primary must have. The next leader of a standby gets them from the source,
/// unless that is still waiting for our final set.
fn required(topology: &Topology, ctx: &Context<'_>) -> GtidSet {
    topology.standby().map_or_else(
        || acknowledged(topology, ctx),
        |link| link.final_set.clone().unwrap_or_default(),
    )
}

/// Returns the acknowledged GTIDs, plus those that `topology` records as lost.
pub(crate) fn expected(topology: &Topology, ctx: &Context<'_>) -> GtidSet {
    required(topology, ctx).union(&topology.lost)
}

/// Returns the GTIDs on this replica that the primary has not published, or `None` if unknown. Excludes no-ops, and the
/// primary's own GTIDs, which reach a replica before they are published.
pub(crate) fn unpublished_gtids(ctx: &Context<'_>) -> Option<GtidSet> {
    let topology = &ctx.topology()?.record;
    let primary = &ctx.others_master()?.record;
    // The lease may still be the previous primary's.
    let current = primary.epoch == topology.epoch && ctx.lease_node()?.record.epoch == topology.epoch;
    let facts = ctx.facts().filter(|_| current && topology.primary.is_some())?;
    let known = acknowledged(topology, ctx).union(&no_ops::known(ctx));
    Some(ctx.not_from_writer(
        &facts.received().subtract(&known),
        &facts.server_uuid,
        &primary.server_uuid,
    ))
}

/// Returns the GTIDs that a replica reports and this primary lacks. Returns `None` if the report is newer than our
/// reading, because they may have committed here since. Excludes our own GTIDs, which reach replicas before they
/// commit.
pub(crate) fn extra_on_replica(ctx: &Context<'_>, name: &str) -> Option<GtidSet> {
    let (facts, read_at) = ctx.view.server.facts.as_ref()?;
    let agent = ctx.view.snapshot.agents.get(name)?;
    // Include commits that still wait for an acknowledgement, possibly from this replica.
    let local = facts.executed.union(&facts.committing);
    let replica = agent.record.server.as_ref()?;
    let extra = replica.received().subtract(&local).subtract(&replica.no_ops);
    let extra = ctx.not_from_writer(&extra, &replica.server_uuid, &facts.server_uuid);
    (extra.is_empty() || agent.first_seen <= *read_at).then_some(extra)
}

/// Returns whether a replica is known to have no errant transactions, which would keep it from voting. The primary
/// checks this itself, because a newly started agent may not have compared its GTIDs yet.
pub(crate) fn has_no_errant(ctx: &Context<'_>, name: &str) -> bool {
    extra_on_replica(ctx, name).is_some_and(|extra| extra.is_empty())
}

/// Returns the topology that names this now writable server as the primary.
pub(crate) fn published(topology: &Topology, ctx: &Context<'_>) -> Topology {
    let mut next = topology.clone();
    next.primary = Some(ctx.me().to_owned());
    next.last_writer = next.primary.clone();
    next.since = ctx.view.wall.clone();
    next.members = current_members(topology, ctx, &BTreeSet::new());
    // Keep the inherited sync set. Any other replica is recorded before it may acknowledge.
    next.durability.forget(ctx.me());
    next.durability.retiring.clear();
    record_incarnations(&mut next.durability, ctx);
    next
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
    let Durability { sync, incarnations, .. } = durability;
    for name in sync
        .iter()
        .filter(|name| *name != ctx.me() && ctx.server_of(name).is_none())
    {
        incarnations.entry(name.clone()).or_default();
    }
}

/// Returns the topology with the primary's current view of the members, or `None` if nothing changed. `enough_remote`
/// means that enough sync set members in other zones acknowledge, so that none from our zone should join.
pub(crate) fn members_changed(
    topology: &Topology,
    ctx: &Context<'_>,
    unreported_since: &mut BTreeMap<String, Moment>,
    enough_remote: bool,
    holds_clients: bool,
) -> Option<Topology> {
    let mut next = topology.clone();
    // Otherwise the announced switchover did not happen.
    next.draining &= holds_clients;
    next.members = current_members(topology, ctx, &briefly_unreported(topology, ctx, unreported_since));
    next.filters = filters::to_record(&next, ctx);
    let own_uuid = next.members.get(ctx.me()).map(|member| member.server_uuid.clone());
    let durability = &mut next.durability;
    if durability.has_sync_set() {
        // Adding members is safe: the quorum grows with the sync set, so it still covers every earlier write.
        let joins = |(name, member): &(&String, &Member)| {
            // A replica that is too far behind for reads can still acknowledge.
            let is_recorded = ctx
                .server_of(name)
                .is_some_and(|server| server.server_uuid == member.server_uuid);
            let is_new = *name != ctx.me() && is_recorded && !durability.sync.contains(name);
            is_new && !(enough_remote && ctx.in_our_zone(name)) && may_join(ctx, name, own_uuid.as_deref())
        };
        let joining: Vec<String> = next
            .members
            .iter()
            .filter(joins)
            .map(|(name, _)| name.clone())
            .collect();
        durability.sync.extend(joining);
        record_incarnations(durability, ctx);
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
    let current = current_members(topology, ctx, &briefly_unreported(topology, ctx, unreported_since));
    let mut next = topology.clone();
    for (name, member) in next.members.iter_mut().filter(|(name, _)| *name != ctx.me()) {
        let now = current.get(name).filter(|now| now.server_uuid == member.server_uuid);
        (member.state, member.draining) = now.map_or((MemberState::Na, false), |now| (now.state, now.draining));
    }
    (next != *topology).then_some(next)
}

/// Returns whether a replica is fit to join the sync set of the primary with this UUID.
fn may_join(ctx: &Context<'_>, name: &str, primary_uuid: Option<&str>) -> bool {
    let Some(agent) = ctx.agent(name) else { return false };
    // An observing agent never enables semi-sync, so its server joins only if an operator did.
    let will_acknowledge = agent
        .server
        .as_ref()
        .is_some_and(|server| server.acknowledges || agent.mode != Mode::Observe);
    // A replica that cannot receive (purged logs) never acknowledges, yet elections would wait for its vote.
    let replicates = primary_uuid.is_some_and(|uuid| replicates_from(agent, uuid)) && receives(agent);
    let has_right_data = !lacks_rows(agent) && !problems::lacks_data(agent) && has_no_errant(ctx, name);
    will_acknowledge && replicates && has_right_data && !non_sync::is_configured(&ctx.view.snapshot, name)
}

/// How long after a claim or an aborted switchover a replica stays readable without replicating from the primary.
/// Changing the source takes tenths of a second, which does not justify disconnecting its readers.
const SOURCE_CHANGE_GRACE: Duration = Duration::from_secs(5);

/// How long a member stays readable without a report from its agent. A restart or upgrade of the agent takes tenths of
/// a second, which does not justify disconnecting readers.
const AGENT_RESTART_GRACE: Duration = Duration::from_secs(3);

/// Returns the members whose server report has been missing for less than `AGENT_RESTART_GRACE`.
fn briefly_unreported(
    topology: &Topology,
    ctx: &Context<'_>,
    unreported_since: &mut BTreeMap<String, Moment>,
) -> BTreeSet<String> {
    ctx.track(
        unreported_since,
        topology.members.keys().filter(|name| ctx.server_of(name).is_none()),
    );
    let recent = unreported_since
        .iter()
        .filter(|(_, since)| ctx.now.since(**since) < AGENT_RESTART_GRACE);
    recent.map(|(name, _)| name.clone()).collect()
}

fn current_members(topology: &Topology, ctx: &Context<'_>, unreported: &BTreeSet<String>) -> BTreeMap<String, Member> {
    let mut members = topology.members.clone();
    // An agent that has restarted and cannot log in has no reading.
    let Some(primary) = own_member(ctx).or_else(|| ctx.member().cloned()) else {
        return members;
    };
    let own_uuid = primary.server_uuid.clone();
    let answered = ctx.view.snapshot.switchover.present().map(|request| request.first_seen);
    let changed = ctx.own_master().map(|master| master.first_seen).max(answered);
    let is_recent = changed.is_some_and(|at| ctx.now.since(at) < SOURCE_CHANGE_GRACE);
    for (name, member) in &mut members {
        let stays = is_recent && member.state == MemberState::Read;
        // Without an agent, the server's state is unknown.
        member.state = match ctx.agent(name) {
            _ if unreported.contains(name) => member.state,
            Some(agent) if lacks_rows(agent) => MemberState::Na,
            Some(agent) if is_attached(&ctx.view.snapshot, agent, &own_uuid) || (stays && is_readable(agent)) => {
                MemberState::Read
            }
            _ => MemberState::Na,
        };
    }
    for agent in ctx
        .others()
        .filter(|agent| is_attached(&ctx.view.snapshot, agent, &own_uuid))
    {
        let Some(member) = replica_member(ctx, agent, &own_uuid) else {
            continue;
        };
        // Rule `DuplicateUuid` refuses an agent with a duplicate server UUID, so never record one. Its entry would lock
        // out the real member, and every election would wait for it.
        let is_duplicate = members
            .iter()
            .any(|(name, other)| *name != agent.name && other.server_uuid == member.server_uuid);
        if !is_duplicate {
            members.insert(agent.name.clone(), member);
        }
    }
    for (name, member) in &mut members {
        member.draining = member.state == MemberState::Read && ctx.view.snapshot.maintenance_of(name).is_some();
        let has_reads = topology
            .members
            .get(name)
            .is_some_and(|before| before.state != MemberState::Na);
        let is_stale = ctx
            .server_of(name)
            .is_some_and(|server| server.freshness.why_no_reads(has_reads).is_some());
        if member.draining || is_stale {
            member.state = MemberState::Na;
        }
    }
    members.insert(ctx.me().to_owned(), primary);
    non_sync::record(&mut members, &topology.durability.sync, ctx);
    let next = Topology {
        members: members.clone(),
        primary: Some(ctx.me().to_owned()),
        ..topology.clone()
    };
    for (_, member) in members
        .iter_mut()
        .filter(|(name, _)| verification::withholds_reads(&next, name))
    {
        member.state = MemberState::Na;
    }
    members
}

/// Whether an agent's server replicates from the server with this UUID and can be read from.
pub(crate) fn replicates_from(agent: &AgentRecord, primary_uuid: &str) -> bool {
    let source = agent.server.as_ref().and_then(|server| server.source.as_ref());
    is_readable(agent)
        && source.is_some_and(|source| source.server_uuid.as_deref() == Some(primary_uuid) && source.sql_running)
}

/// Like [`replicates_from`], but also accepts replication through the agent's `replica.source`.
pub fn is_attached(snapshot: &ClusterSnapshot, agent: &AgentRecord, primary_uuid: &str) -> bool {
    replicates_from(agent, primary_uuid)
        || non_sync::source_uuid(snapshot, agent).is_some_and(|uuid| replicates_from(agent, uuid))
}

/// Returns whether the server is healthy, read-only and free of errant transactions.
fn is_readable(agent: &AgentRecord) -> bool {
    agent
        .server
        .as_ref()
        .is_some_and(|server| server.healthy && server.errant.is_empty() && !server.writable)
}

/// A server that waits to be cloned has stopped replicating, and is about to lose all rows.
fn lacks_rows(agent: &AgentRecord) -> bool {
    agent.reason == Reason::Rebuilding || agent.server.as_ref().is_some_and(|server| server.lacks_rows)
}

/// Returns whether the IO thread of an agent's server is running, and is not stalled.
pub fn receives(agent: &AgentRecord) -> bool {
    let is_running = agent
        .server
        .as_ref()
        .and_then(|server| server.source.as_ref())
        .is_some_and(|source| source.io_running);
    is_running && !stalls::is_stalled(agent)
}

fn replica_member(ctx: &Context<'_>, agent: &AgentRecord, primary_uuid: &str) -> Option<Member> {
    let server = agent.server.as_ref()?;
    let serves_reads = is_attached(&ctx.view.snapshot, agent, primary_uuid) && !lacks_rows(agent);
    let state = if serves_reads {
        MemberState::Read
    } else {
        MemberState::Na
    };
    Some(new_member(&agent.address, &server.server_uuid, state))
}

/// Returns the entry of this server as the primary.
fn own_member(ctx: &Context<'_>) -> Option<Member> {
    let state = if ctx.standby().is_some() {
        MemberState::Read
    } else {
        MemberState::ReadWrite
    };
    Some(new_member(&ctx.view.config.address, &ctx.facts()?.server_uuid, state))
}

/// Returns the entry of a member that is neither non-sync nor draining.
pub(crate) fn new_member(address: &str, server_uuid: &str, state: MemberState) -> Member {
    Member {
        address: address.to_owned(),
        server_uuid: server_uuid.to_owned(),
        state,
        non_sync: false,
        draining: false,
    }
}
