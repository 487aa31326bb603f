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
    /// ACLs hide some records, and the others show no problem.
    Unknown,
    /// There are warnings, but no problems.
    Warning,
    /// There are neither problems nor warnings.
    Healthy,
}

/// One element of `status --all --json` (`docs/reference/cli.md#all-clusters`).
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClusterSummary {
    /// The cluster's name.
    pub cluster: String,
    /// The worst state that applies.
    pub state: ClusterState,
    /// The writable server. `None` if there is none, or without `topology`.
    pub primary: Option<String>,
    /// The current epoch. `None` without `topology`.
    pub epoch: Option<u64>,
    /// The number of members. `None` without `topology`.
    pub members: Option<usize>,
    /// The number of members that clients may use. `None` without `topology`.
    pub available: Option<usize>,
    /// Whether the cluster is a standby. A standby has no primary, however healthy it is.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// Failover readiness. `None` if ACLs hide the agents' records.
    pub failover: Option<Forecast>,
    /// Current problems, worst first.
    pub problems: Vec<Message>,
    /// Issues that need attention but cause no harm yet.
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

        Self {
            failover: status.failover,
            problems: status.problems,
            warnings: status.warnings,
            ..Self::of_topology(status.cluster, state, topology)
        }
    }

    /// Summarizes a cluster whose ACLs hide the agents' records. Such a cluster is never reported as healthy, because
    /// `topology` stays unchanged if all agents die.
    pub fn restricted(cluster: String, node: &Node<Topology>) -> Self {
        let topology = node.record();

        let mut problems = Vec::new();
        if let Some(topology) = topology {
            problems.extend(topology_problem(topology));
            for (name, member) in &topology.members {
                if member.state == MemberState::Na {
                    problems.push(format!("{name} is not available to clients").into());
                }
            }
        }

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

    /// Returns a summary with only the facts from `topology`, and no findings.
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
        let can_fail_over = summary.failover.as_ref().is_none_or(|forecast| forecast.ready);
        (summary.state, can_fail_over, summary.cluster.clone())
    });
}
