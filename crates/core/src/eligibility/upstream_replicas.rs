//! Which members may be the upstream replica of a standby, and whether what they have passed on can be trusted.

use super::problems;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, DurabilityMode, IneligibleKind, MemberState, Topology};
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::unverified::UpstreamDefect;
use crate::verification;

/// Whether a standby can replicate from one of its source's voters.
pub(crate) enum Voter {
    /// It can, however far that replica lags.
    Usable(RemoteServer),
    /// The replica is down, or its state is not known.
    Unavailable,
    /// Waiting will not help: the replica has a defect or an unsuitable setting, or lacks binary logs that are needed.
    Unsuitable,
}

/// Assesses the replicas of `cluster` that vote, in the order of their names. An election fetches from every voter, so a
/// voter's transactions survive a failover. `received` is what the standby has.
pub(crate) fn voters(cluster: &ClusterSnapshot, received: &GtidSet) -> Vec<Voter> {
    let Some(topology) = cluster.topology.record() else {
        return Vec::new();
    };

    let mut voters = Vec::new();
    for name in topology.members.keys() {
        match assess(cluster, topology, name) {
            Some(Voter::Usable(server)) if !received.contains(&server.purged) => voters.push(Voter::Unsuitable),
            Some(voter) => voters.push(voter),
            None => {}
        }
    }
    voters
}

/// Returns the replicas of `cluster` that a standby may clone: the usable voters that serve reads.
pub fn donors(cluster: &ClusterSnapshot) -> Vec<RemoteServer> {
    let Some(topology) = cluster.topology.record() else {
        return Vec::new();
    };

    let mut donors = Vec::new();
    for (name, member) in &topology.members {
        if member.state == MemberState::Read
            && let Some(Voter::Usable(server)) = assess(cluster, topology, name)
        {
            donors.push(server);
        }
    }
    donors
}

/// Assesses the member `name`. `None` unless it is a replica that votes.
fn assess(cluster: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Voter> {
    let member = topology.members.get(name)?;
    let agent = cluster.agents.get(name).map(|node| &node.record);
    let is_voter = if topology.durability.mode == DurabilityMode::Async {
        agent.is_some_and(|agent| !agent.non_sync)
    } else {
        topology.durability.counts_on(name)
    };
    if !is_voter || topology.primary.as_deref() == Some(name) {
        return None;
    }

    let Some(agent) = agent else {
        return Some(Voter::Unavailable);
    };
    let Some(server) = &agent.server else {
        return Some(Voter::Unavailable);
    };
    if problems::has(agent, IneligibleKind::Unobserved) {
        return Some(Voter::Unavailable);
    }

    let is_ineligible = server.ineligible.iter().any(|problem| !problem.is_last_resort());
    if is_ineligible || defect(topology, agent).is_some() {
        return Some(Voter::Unsuitable);
    }

    // A standby must leave a replica before its clone starts. Afterwards, its agent cannot check what it has passed on.
    let awaits_clone = agent.reason == Reason::Rebuilding;
    let is_out_of_service = awaits_clone || agent.manually_fenced || cluster.maintenance_of(name).is_some();
    let has_other_data = !server.errant.is_empty() || server.server_uuid != member.server_uuid;
    if is_out_of_service || has_other_data {
        return Some(Voter::Unavailable);
    }
    Some(RemoteServer::of(agent).map_or(Voter::Unavailable, Voter::Usable))
}

/// Returns why a member's data or binary log may not be the cluster's.
pub(crate) fn defect(topology: &Topology, agent: &AgentRecord) -> Option<UpstreamDefect> {
    let name = &agent.name;
    let server = agent.server.as_ref()?;

    if verification::rows_differ(topology, name) {
        return Some(UpstreamDefect::RowsDiffer);
    }
    if server.divergence.is_some() && !server.given.contains(&server.errant) {
        return Some(UpstreamDefect::ErrantTransactions);
    }

    // The members may share a filter, but the other site would lack those rows. A primary has them.
    let is_filtered = !server.filters.is_empty() || server.filtered.is_some();
    let is_writer = topology.writer() == Some(name);
    let lacks_data = !is_writer && (is_filtered || problems::lacks_data(agent));
    if lacks_data || problems::has(agent, IneligibleKind::BinaryLog) {
        return Some(UpstreamDefect::MissingTransactions);
    }
    None
}
