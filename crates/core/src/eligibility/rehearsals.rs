//! Whether the replicas could attach to a new primary, according to the rehearsals that their agents publish
//! (`docs/reference/readiness.md#rehearsals`). In a rehearsal, an agent logs in to another member as a replica would.

use super::{non_sync, stalls};
use crate::model::message::Message;
use crate::model::records::{AgentRecord, IneligibleKind, Rehearsal, ServerRecord, Topology};
use crate::model::snapshot::ClusterSnapshot;

/// Why a replica is not proven to be able to attach to a source.
#[derive(Debug)]
pub(crate) struct Obstacle {
    /// True if a server has refused the attempt, and false if evidence is merely missing.
    pub(crate) refused: bool,
    pub(crate) why: Message,
}

impl Obstacle {
    fn refused(why: Message) -> Self {
        Self { refused: true, why }
    }

    fn unproven(why: impl Into<Message>) -> Self {
        Self {
            refused: false,
            why: why.into(),
        }
    }
}

/// Returns why an agent could not change its own server.
pub(crate) fn local_obstacle(agent: &AgentRecord) -> Option<Obstacle> {
    let rehearsals = agent.server.as_ref()?.rehearsals.as_ref()?;
    let why = rehearsals.source.obstacle.clone()?;
    let subject = format!("{} could not change its role or source", agent.name);
    Some(Obstacle::refused(why.context(subject)))
}

/// Returns why `replica` may be unable to replicate from `source`. An agent that does not rehearse is trusted.
pub(crate) fn between(replica: &AgentRecord, source: &str) -> Option<Obstacle> {
    if let Some(obstacle) = local_obstacle(replica) {
        return Some(obstacle);
    }

    let name = &replica.name;
    let server = replica.server.as_ref()?;
    let rehearsals = server.rehearsals.as_ref()?;

    let obstacle = match rehearsals.results.get(source) {
        // The channel has options that the agent cannot imitate, so it must work too.
        Some(Rehearsal::Passed) => {
            let channel = server.source.as_ref()?;
            if channel.io_running {
                return None;
            }
            let error = channel.error.as_ref()?;
            Obstacle::unproven(format!(
                "{name} may be unable to replicate from {source}, because its channel fails: {error}"
            ))
        }
        Some(Rehearsal::Refused(why)) => {
            let subject = format!("{name} could not replicate from {source}");
            Obstacle::refused(why.clone().context(subject))
        }
        Some(Rehearsal::Unproven(why)) => {
            let subject = format!("{name} may be unable to replicate from {source}");
            Obstacle::unproven(why.clone().context(subject))
        }
        Some(Rehearsal::Silent) => Obstacle::unproven(format!("the agent on {source} has stopped reporting")),
        None => Obstacle::unproven(format!("{name} has not tested its login on {source} yet")),
    };
    Some(obstacle)
}

/// Returns whether a member's agent will attach it to no primary until an operator has acted.
pub(crate) fn is_excluded(topology: &Topology, agent: &AgentRecord) -> bool {
    let Some(member) = topology.members.get(&agent.name) else {
        return false;
    };
    let Some(server) = &agent.server else { return false };

    let was_replaced = member.server_uuid != server.server_uuid;
    let has_excluding_problem = server
        .ineligible
        .iter()
        .any(|problem| matches!(problem.kind, IneligibleKind::MissingData | IneligibleKind::ApplierUntil));
    was_replaced || has_excluding_problem
}

/// Returns whether a replica's data conflicts with its last source. It may still fit the next one.
pub(crate) fn has_diverged(server: &ServerRecord) -> bool {
    !server.errant.is_empty() || server.source.as_ref().is_some_and(|source| source.applier_failed)
}

/// Returns the running members that would acknowledge the commits of `candidate` after a failover.
pub(crate) fn future_replicas<'a>(snapshot: &'a ClusterSnapshot, candidate: &str) -> Vec<&'a AgentRecord> {
    let mut replicas = possible_replicas(snapshot, candidate);
    replicas.retain(|agent| snapshot.last_writer() != Some(&agent.name));
    replicas
}

/// Returns the members that have an agent and are allowed to acknowledge the commits of `source`, in any condition.
pub(crate) fn allowed_replicas<'a>(snapshot: &'a ClusterSnapshot, source: &str) -> Vec<&'a AgentRecord> {
    let Some(topology) = snapshot.topology.record() else {
        return Vec::new();
    };

    topology
        .members
        .keys()
        .filter(|name| *name != source && !non_sync::is_outside_sync_set(snapshot, name))
        .filter_map(|name| snapshot.agents.get(name))
        .map(|node| &node.record)
        .collect()
}

/// Returns those of the [`allowed_replicas`] that are in a condition to acknowledge.
pub(crate) fn possible_replicas<'a>(snapshot: &'a ClusterSnapshot, source: &str) -> Vec<&'a AgentRecord> {
    let Some(topology) = snapshot.topology.record() else {
        return Vec::new();
    };

    let is_usable = |server: &ServerRecord| server.healthy && !has_diverged(server);
    let mut replicas = allowed_replicas(snapshot, source);
    replicas.retain(|agent| !is_excluded(topology, agent) && agent.server.as_ref().is_some_and(is_usable));
    replicas.retain(|agent| !stalls::cannot_attach(agent));
    replicas
}

/// Returns why `candidate` could not change its role, or would have fewer replicas than the ack count because some
/// cannot attach to it. A refusal is reported in preference to missing evidence.
pub(crate) fn obstacle(snapshot: &ClusterSnapshot, candidate: &str) -> Option<Obstacle> {
    let agent = &snapshot.agents.get(candidate)?.record;
    if let Some(obstacle) = local_obstacle(agent) {
        return Some(obstacle);
    }

    let replicas = future_replicas(snapshot, candidate);
    let obstacles: Vec<Obstacle> = replicas
        .iter()
        .filter_map(|replica| between(replica, candidate))
        .collect();

    let proven_replicas = replicas.len() - obstacles.len();
    if snapshot.topology.record()?.durability.is_enough(proven_replicas) {
        return None;
    }
    obstacles.into_iter().max_by_key(|obstacle| obstacle.refused)
}
