//! Which members may feed a standby, and whether what they have passed on can be trusted.

use super::{candidates, problems};
use crate::model::records::{AgentRecord, DurabilityMode, IneligibleKind, MemberState, Topology};
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::unverified::UpstreamDefect;
use crate::verification;

/// Returns the replicas that could be promoted, and whose transactions survive a failover: an election fetches from
/// every voter.
pub fn replicas(cluster: &ClusterSnapshot) -> Vec<RemoteServer> {
    let Some(topology) = cluster.topology.record() else {
        return Vec::new();
    };
    let may_feed = |agent: &&AgentRecord| {
        let (name, durability) = (&agent.name, &topology.durability);
        (if durability.mode == DurabilityMode::Async {
            !agent.non_sync
        } else {
            durability.counts_on(name)
        }) && topology.primary.as_ref() != Some(name)
            && topology
                .members
                .get(name)
                .is_some_and(|member| member.state == MemberState::Read)
            && candidates::why_not_promotable(cluster, topology, name, true).is_none()
            && defect(topology, agent).is_none()
    };
    cluster
        .agents
        .values()
        .map(|node| &node.record)
        .filter(may_feed)
        .filter_map(RemoteServer::of)
        .collect()
}

/// Returns why a member's data or binary log may not be the cluster's.
pub(crate) fn defect(topology: &Topology, agent: &AgentRecord) -> Option<UpstreamDefect> {
    let (name, server) = (&agent.name, agent.server.as_ref()?);
    if verification::rows_differ(topology, name) {
        Some(UpstreamDefect::RowsDiffer)
    } else if server.divergence.is_some() && !server.given.contains(&server.errant) {
        Some(UpstreamDefect::ErrantTransactions)
    } else {
        // The members may share a filter, but the other site would lack those rows. A primary has them.
        let is_filtered = !server.filters.is_empty() || server.filtered.is_some();
        let lacks_data = (is_filtered || problems::lacks_data(agent)) && topology.writer() != Some(name);
        (lacks_data || problems::has(agent, IneligibleKind::BinaryLog)).then_some(UpstreamDefect::MissingTransactions)
    }
}
