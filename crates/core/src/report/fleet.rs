//! Summarizes each cluster for `status --all`.

use serde::Serialize;

use super::status::{Status, lacks_agents, topology_problem};
use crate::model::message::Message;
use crate::model::records::{MemberState, Topology};
use crate::model::snapshot::{ClusterSnapshot, Node};
use crate::readiness::Forecast;

/// The state of a whole cluster, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    /// No server is writable.
    Down,
    /// `status` would exit with code 1.
    Unhealthy,
    /// Some records may not be read, and the others show no problem.
    Unknown,
    Warning,
    Healthy,
}

/// One element of `status --all --json` (`docs/reference/cli.md#all-clusters`).
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClusterSummary {
    pub cluster: String,
    pub state: ClusterState,
    /// This and the next three come from `topology`, and are `None` without it.
    pub primary: Option<String>,
    pub epoch: Option<u64>,
    pub members: Option<usize>,
    /// The members that clients may use.
    pub available: Option<usize>,
    /// A standby has no primary, however healthy it is.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// `None` if the agents' records may not be read.
    pub failover: Option<Forecast>,
    pub problems: Vec<Message>,
    pub warnings: Vec<Message>,
}

impl ClusterSummary {
    /// Summarizes a cluster that was read in full. `status` must be computed from `snapshot`.
    pub fn of(status: Status, snapshot: &ClusterSnapshot) -> Self {
        let topology = snapshot.topology.record();
        let state = if topology.is_some_and(|topology| topology.primary.is_none() || lacks_agents(snapshot)) {
            ClusterState::Down
        } else if !status.healthy {
            ClusterState::Unhealthy
        } else if !status.warnings.is_empty() {
            ClusterState::Warning
        } else {
            ClusterState::Healthy
        };
        let Status {
            cluster,
            failover,
            problems,
            warnings,
            ..
        } = status;
        Self {
            failover,
            problems,
            warnings,
            ..Self::of_topology(cluster, state, topology)
        }
    }

    /// Summarizes a cluster whose ACLs hide the agents' records. Such a cluster is never reported as healthy, because
    /// `topology` stays unchanged if all agents die.
    pub fn restricted(cluster: String, node: &Node<Topology>) -> Self {
        let topology = node.record();
        let members = topology.iter().flat_map(|topology| &topology.members);
        let unavailable = members.filter(|(_, member)| member.state == MemberState::Na);
        let problems: Vec<Message> = (topology.and_then(topology_problem).into_iter())
            .chain(unavailable.map(|(name, _)| format!("{name} is not available to clients").into()))
            .collect();
        let state = match topology {
            Some(topology) if topology.primary.is_none() => ClusterState::Down,
            _ if !problems.is_empty() => ClusterState::Unhealthy,
            _ => ClusterState::Unknown,
        };
        let warning = match node {
            Node::Unreadable { why, .. } => why.clone().context("cannot read the topology"),
            _ => Message::new("cannot read the agents' reports: permission denied")
                .with_hint("use this cluster's zookeeper.auth"),
        };
        Self {
            problems,
            warnings: vec![warning],
            ..Self::of_topology(cluster, state, topology)
        }
    }

    fn of_topology(cluster: String, state: ClusterState, topology: Option<&Topology>) -> Self {
        let available = |topology: &Topology| {
            topology
                .members
                .values()
                .filter(|member| member.state != MemberState::Na)
                .count()
        };
        Self {
            cluster,
            state,
            primary: topology.and_then(Topology::writer).cloned(),
            epoch: topology.map(|topology| topology.epoch),
            members: topology.map(|topology| topology.members.len()),
            available: topology.map(available),
            standby: topology.is_some_and(|topology| topology.standby().is_some()),
            failover: None,
            problems: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// Sorts by state. Within a state, clusters that could not fail over come first.
pub fn sort_worst_first(clusters: &mut [ClusterSummary]) {
    clusters.sort_by_cached_key(|summary| {
        (
            summary.state,
            summary.failover.as_ref().is_none_or(|forecast| forecast.ready),
            summary.cluster.clone(),
        )
    });
}
