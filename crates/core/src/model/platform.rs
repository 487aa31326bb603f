//! What runs a member's processes, and the hints that depend on that.
//!
//! A hint that names one of the agent's systemd units belongs here, beside its counterpart for containers.

use super::lifecycle::Lifecycle;
use super::snapshot::ClusterSnapshot;

/// What starts a member's processes and keeps their logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platform {
    /// A host with systemd.
    Host,
    /// A container of the Compose file, or a pod of the chart.
    Container,
}

/// What a hint asks an operator to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy<'a> {
    /// Start the local agent.
    StartAgent,
    /// Start the agent of this member.
    StartAgentOn(&'a str),
    /// Start every member's agent.
    StartAllAgents,
    /// Start the guard of this member.
    StartGuardOn(&'a str),
    /// Find out why the local agent does not work, and restart it.
    RestartAgent,
    /// Stop the local agent.
    StopAgent,
    /// Read the local agent's log.
    ReadLog,
    /// Stop the local services for good, before `leave`.
    DisableServices,
    /// Stop the local services for good, and run `leave`.
    DisableServicesAndLeave,
    /// Start the local services again, after a failed `leave`.
    EnableServices,
}

impl Platform {
    /// Returns the platform of a member with this report. Only a container has one.
    pub fn of(lifecycle: Option<&Lifecycle>) -> Self {
        Self::container_if(lifecycle.is_some())
    }

    /// Returns the platform of the member `name`, even if its agent is absent.
    pub(crate) fn of_member(snapshot: &ClusterSnapshot, name: &str) -> Self {
        if let Some(agent) = snapshot.agents.get(name) {
            return Self::of(agent.record.lifecycle.as_ref());
        }

        // An older primary records no containers, so a missing flag counts only if another member has it.
        let member = snapshot.last_topology().and_then(|topology| topology.members.get(name));
        match member {
            Some(member) if records_containers(snapshot) => Self::container_if(member.container),
            _ => Self::of_cluster(snapshot),
        }
    }

    /// Returns `Container` if any member is known to run in one.
    pub(crate) fn of_cluster(snapshot: &ClusterSnapshot) -> Self {
        let has_reports = snapshot.agents.values().any(|agent| agent.record.lifecycle.is_some());
        Self::container_if(has_reports || records_containers(snapshot))
    }

    fn container_if(is_container: bool) -> Self {
        if is_container { Self::Container } else { Self::Host }
    }

    /// Returns how to carry out `remedy` on this platform.
    pub fn hint(self, remedy: Remedy<'_>) -> String {
        match self {
            Self::Host => host_hint(remedy),
            Self::Container => container_hint(remedy),
        }
    }
}

fn records_containers(snapshot: &ClusterSnapshot) -> bool {
    let topology = snapshot.last_topology();
    topology.is_some_and(|topology| topology.members.values().any(|member| member.container))
}

fn host_hint(remedy: Remedy<'_>) -> String {
    let hint = match remedy {
        Remedy::StartAgentOn(name) => return format!("run 'systemctl start mysql-ha-agent' on {name}"),
        Remedy::StartGuardOn(name) => return format!("run 'systemctl enable --now mysql-ha-guard' on {name}"),

        Remedy::StartAgent => "systemctl start mysql-ha-agent",
        Remedy::StartAllAgents => "run 'systemctl start mysql-ha-agent' on each host",
        Remedy::RestartAgent => "read journalctl -u 'mysql-ha-agent*', then start or restart the agent",
        Remedy::StopAgent => "systemctl stop mysql-ha-agent",
        Remedy::ReadLog => "journalctl -u 'mysql-ha-agent*'",
        Remedy::DisableServices => "systemctl disable --now mysql-ha-handover mysql-ha-agent mysql-ha-guard",
        Remedy::DisableServicesAndLeave => {
            "run 'systemctl disable --now mysql-ha-agent mysql-ha-guard' and 'mysql-ha-agent leave'"
        }
        Remedy::EnableServices => "'systemctl enable --now mysql-ha-guard mysql-ha-agent mysql-ha-handover'",
    };
    hint.to_owned()
}

/// A container restarts its agent and guard automatically. Restarting the container would also stop a healthy mysqld.
fn container_hint(remedy: Remedy<'_>) -> String {
    let hint = match remedy {
        Remedy::StartAgentOn(name) => {
            return format!("start the container if it is stopped, or read its log, on {name}");
        }
        Remedy::StartGuardOn(name) => {
            return format!("if this persists, read the log of the guard's container on {name}");
        }

        Remedy::StartAgent | Remedy::RestartAgent => "if this persists, read the log of the agent's container",
        Remedy::StartAllAgents => "start the members' containers if they are stopped, or read their logs",
        Remedy::StopAgent => "stop this container or pod",
        Remedy::ReadLog => "read the log of the agent's container",
        Remedy::DisableServices | Remedy::DisableServicesAndLeave => {
            "stop this container or pod for good, then run 'mysql-ha-agent remove NAME' on another member"
        }
        Remedy::EnableServices => "a restart of this container or pod",
    };
    hint.to_owned()
}
