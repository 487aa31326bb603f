//! Derives `topology.members` from the agents' reports: which servers are members, and which of them serve reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::context::Context;
use crate::eligibility::{non_sync, problems, stalls};
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Member, MemberState, Topology};
use crate::model::snapshot::{ClusterSnapshot, UnreadableAgent};
use crate::model::time::Moment;
use crate::model::unknown::UnknownFields;
use crate::reads::{self, Progress, Staleness};
use crate::verification;

/// How long after a claim or an aborted switchover a replica stays readable without replicating from the primary.
/// Changing the source takes tenths of a second, which does not justify disconnecting its readers.
const SOURCE_CHANGE_GRACE: Duration = Duration::from_secs(5);

/// How long a member stays readable without a report from its agent. A restart or upgrade of the agent takes tenths of
/// a second, which does not justify disconnecting readers.
const AGENT_RESTART_GRACE: Duration = Duration::from_secs(3);

/// Updates `unreported_since`, and returns the members whose server report has been missing for less than
/// [`AGENT_RESTART_GRACE`].
pub(super) fn briefly_unreported(
    topology: &Topology,
    ctx: &Context<'_>,
    unreported_since: &mut BTreeMap<String, Moment>,
) -> BTreeSet<String> {
    let unreported = topology.members.keys().filter(|name| ctx.server_of(name).is_none());
    ctx.track(unreported_since, unreported);

    unreported_since
        .iter()
        .filter(|(_, since)| ctx.now.since(**since) < AGENT_RESTART_GRACE)
        .map(|(name, _)| name.clone())
        .collect()
}

/// Returns the members and their states according to the agents' reports, with this server as the primary. The members
/// in `unreported` do not lose their state for lack of a report.
pub(super) fn current_members(
    topology: &Topology,
    ctx: &Context<'_>,
    unreported: &BTreeSet<String>,
) -> BTreeMap<String, Member> {
    let mut members = topology.members.clone();
    // An agent that has restarted and cannot log in has no reading, and keeps its recorded entry.
    let Some(primary) = own_member(ctx).or_else(|| ctx.member().cloned()) else {
        return members;
    };

    for (name, member) in &mut members {
        if !unreported.contains(name) {
            member.state = replica_state(ctx, name, member.state, &primary.server_uuid);
        }
    }
    record_attached_replicas(&mut members, ctx, &primary.server_uuid);
    stop_reads_if_draining_or_stale(&mut members, topology, ctx);

    update_member(&mut members, ctx.me(), primary);
    non_sync::record(&mut members, &topology.durability.sync, ctx);
    record_formats(&mut members, &ctx.view.snapshot);

    let next = Topology {
        members: members.clone(),
        primary: Some(ctx.me().to_owned()),
        ..topology.clone()
    };
    for (name, member) in &mut members {
        if verification::withholds_reads(&next, name) {
            member.state = MemberState::Na;
        }
    }

    members
}

/// Returns `Read` if the member's report shows that it can serve reads, or else `Na`.
fn replica_state(ctx: &Context<'_>, name: &str, previous: MemberState, primary_uuid: &str) -> MemberState {
    // Without an agent, the server's state is unknown.
    let Some(agent) = ctx.agent(name) else {
        return MemberState::Na;
    };
    if !has_readable_data(ctx, agent) {
        return MemberState::Na;
    }

    let may_be_changing_source = previous == MemberState::Read && is_readable(agent) && in_source_change_grace(ctx);
    if is_attached(&ctx.view.snapshot, agent, primary_uuid) || may_be_changing_source {
        MemberState::Read
    } else {
        MemberState::Na
    }
}

/// Returns whether our claim, or the last update of a switchover request, is less than [`SOURCE_CHANGE_GRACE`] old.
fn in_source_change_grace(ctx: &Context<'_>) -> bool {
    let claimed_at = ctx.own_master().map(|master| master.first_seen);
    let request_updated_at = ctx.view.snapshot.switchover.present().map(|request| request.first_seen);

    let latest = claimed_at.max(request_updated_at);
    latest.is_some_and(|at| ctx.now.since(at) < SOURCE_CHANGE_GRACE)
}

/// Adds or replaces the entry of each server that replicates from the primary, directly or through `replica.source`.
fn record_attached_replicas(members: &mut BTreeMap<String, Member>, ctx: &Context<'_>, primary_uuid: &str) {
    for agent in ctx.others() {
        if !is_attached(&ctx.view.snapshot, agent, primary_uuid) {
            continue;
        }
        let Some(member) = replica_member(ctx, agent, primary_uuid) else {
            continue;
        };

        // Rule `DuplicateUuid` refuses an agent with a duplicate server UUID, so never record one. Its entry would lock
        // out the real member, and every election would wait for it.
        let is_duplicate = members
            .iter()
            .any(|(name, other)| *name != agent.name && other.server_uuid == member.server_uuid);
        if !is_duplicate {
            update_member(members, &agent.name, member);
        }
    }
}

/// Records the format of each member's agent, so that the gate holds while that agent is down.
pub(super) fn record_formats(members: &mut BTreeMap<String, Member>, snapshot: &ClusterSnapshot) {
    for (name, member) in members {
        if let Some(agent) = snapshot.agents.get(name) {
            member.format = agent.record.format;
        } else if let Some(UnreadableAgent::TooOld(_)) = snapshot.unreadable_agents.get(name) {
            member.format = 0;
        }
    }
}

/// Stores the entry of `name`. What other releases have recorded stays, unless it is about another server.
pub(crate) fn update_member(members: &mut BTreeMap<String, Member>, name: &str, mut member: Member) {
    if let Some(previous) = members.remove(name)
        && previous.server_uuid == member.server_uuid
    {
        member.unknown = previous.unknown;
    }
    members.insert(name.to_owned(), member);
}

/// Marks readable members in maintenance as draining, and stops the reads of those and of members with stale data.
fn stop_reads_if_draining_or_stale(members: &mut BTreeMap<String, Member>, previous: &Topology, ctx: &Context<'_>) {
    for (name, member) in members {
        let is_in_maintenance = ctx.view.snapshot.maintenance_of(name).is_some();
        member.draining = member.state == MemberState::Read && is_in_maintenance;

        let is_stale = is_stale(ctx, previous, name);
        if member.draining || is_stale {
            member.state = MemberState::Na;
        }
    }
}

/// Returns whether a member's report shows that it is not fresh enough for reads.
fn is_stale(ctx: &Context<'_>, topology: &Topology, name: &str) -> bool {
    let progress = ctx.server_of(name).map(Progress::of);
    progress.is_some_and(|progress| reads::why_none(&ctx.view.snapshot, topology, name, progress).is_some())
}

/// Gives the reads back to the replicas that have lost them only to the primary `lost`, which `next` no longer names.
pub(super) fn resume_lagging_reads(next: &mut Topology, ctx: &Context<'_>, lost: &str) {
    let Some(primary) = next.members.get(lost) else { return };

    let mut resumed = Vec::new();
    for (name, member) in &next.members {
        let is_behind = ctx.agent(name).and_then(problems::why_stale) == Some(Staleness::Behind);
        if member.state != MemberState::Na || !is_behind {
            continue;
        }

        let is_withheld = ctx.view.snapshot.maintenance_of(name).is_some() || verification::withholds_reads(next, name);
        let is_readable = replica_state(ctx, name, member.state, &primary.server_uuid) == MemberState::Read;
        if is_readable && !is_withheld && !is_stale(ctx, next, name) {
            resumed.push(name.clone());
        }
    }

    for name in resumed {
        next.members
            .entry(name)
            .and_modify(|member| member.state = MemberState::Read);
    }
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

/// Returns whether the data of an agent's server may be read. That of one that waits to be cloned may not: it has
/// stopped replicating, and is about to lose all rows.
fn has_readable_data(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    agent.reason != Reason::Rebuilding && ctx.data_state(&agent.name).may_serve_reads()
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

/// Returns the entry of an agent's server as a replica, or `None` if the agent has not reported its server.
pub(super) fn replica_member(ctx: &Context<'_>, agent: &AgentRecord, primary_uuid: &str) -> Option<Member> {
    let server = agent.server.as_ref()?;
    let serves_reads = is_attached(&ctx.view.snapshot, agent, primary_uuid) && has_readable_data(ctx, agent);
    let state = if serves_reads {
        MemberState::Read
    } else {
        MemberState::Na
    };
    Some(Member {
        container: agent.lifecycle.is_some(),
        ..new_member(&agent.address, &server.server_uuid, state)
    })
}

/// Returns the entry of this server as the primary or standby leader, or `None` if it has not been read yet.
pub(super) fn own_member(ctx: &Context<'_>) -> Option<Member> {
    let state = if ctx.standby().is_some() {
        MemberState::Read
    } else {
        MemberState::ReadWrite
    };
    Some(Member {
        container: ctx.view.server.lifecycle.is_some(),
        ..new_member(&ctx.view.config.address, &ctx.facts()?.server_uuid, state)
    })
}

/// Returns the entry of a member that is neither non-sync nor draining.
pub(crate) fn new_member(address: &str, server_uuid: &str, state: MemberState) -> Member {
    Member {
        address: address.to_owned(),
        server_uuid: server_uuid.to_owned(),
        state,
        non_sync: false,
        draining: false,
        container: false,
        format: 0,
        unknown: UnknownFields::default(),
    }
}
