//! Which members may be the upstream replica of a standby, and whether what they have passed on can be trusted.

use super::{candidates, problems};
use crate::model::records::{AgentRecord, DurabilityMode, IneligibleKind, MemberState, Topology};
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::unverified::UpstreamDefect;
use crate::verification;

/// Returns the replicas of `cluster` from which a standby may replicate.
pub fn replicas(cluster: &ClusterSnapshot) -> Vec<RemoteServer> {
    let Some(topology) = cluster.topology.record() else {
        return Vec::new();
    };

    cluster
        .agents
        .values()
        .map(|node| &node.record)
        .filter(|agent| may_be_upstream(cluster, topology, agent))
        .filter_map(RemoteServer::of)
        .collect()
}

/// Returns whether a member is a replica without defects that serves reads, could be promoted and votes. An election
/// fetches from every voter, so a voter's transactions survive a failover.
fn may_be_upstream(cluster: &ClusterSnapshot, topology: &Topology, agent: &AgentRecord) -> bool {
    let name = &agent.name;
    let is_voter = if topology.durability.mode == DurabilityMode::Async {
        !agent.non_sync
    } else {
        topology.durability.counts_on(name)
    };
    let is_primary = topology.primary.as_ref() == Some(name);
    let serves_reads = topology
        .members
        .get(name)
        .is_some_and(|member| member.state == MemberState::Read);
    if !is_voter || is_primary || !serves_reads {
        return false;
    }

    let allow_newer = true;
    let is_promotable = candidates::why_not_promotable(cluster, topology, name, allow_newer).is_none();
    is_promotable && defect(topology, agent).is_none()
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
