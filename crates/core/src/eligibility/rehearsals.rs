//! Whether the replicas could attach to a new primary, according to the rehearsals that their agents publish
//! (`docs/reference/readiness.md#rehearsals`).

use super::{non_sync, stalls};
use crate::model::message::Message;
use crate::model::records::{AgentRecord, IneligibleKind, Rehearsal, ServerRecord, Topology};
use crate::model::snapshot::ClusterSnapshot;

/// A replica that is not proven to be able to attach.
#[derive(Debug)]
pub(crate) struct Break {
    /// The server has refused it. Otherwise evidence is missing.
    pub(crate) refused: bool,
    pub(crate) why: Message,
}

/// Returns why an agent could not change its own server.
pub(crate) fn local_obstacle(agent: &AgentRecord) -> Option<Break> {
    let why = agent.server.as_ref()?.rehearsals.as_ref()?.source.obstacle.as_ref()?;
    Some(Break {
        refused: true,
        why: why
            .clone()
            .context(format!("{} could not change its role or source", agent.name)),
    })
}

/// Returns why `replica` may be unable to replicate from `source`. An agent that does not rehearse is trusted.
pub(crate) fn between(replica: &AgentRecord, source: &str) -> Option<Break> {
    if let Some(found) = local_obstacle(replica) {
        return Some(found);
    }
    let name = &replica.name;
    let server = replica.server.as_ref()?;
    let (refused, why) = match server.rehearsals.as_ref()?.results.get(source) {
        // The channel has options that the agent cannot imitate, so it must work too.
        Some(Rehearsal::Passed) => {
            let error = server
                .source
                .as_ref()
                .filter(|channel| !channel.io_running)?
                .error
                .as_ref()?;
            (
                false,
                Message::new(format!(
                    "{name} may be unable to replicate from {source}, because its channel fails: {error}"
                )),
            )
        }
        Some(Rehearsal::Refused(why)) => (
            true,
            why.clone().context(format!("{name} could not replicate from {source}")),
        ),
        Some(Rehearsal::Unproven(why)) => (
            false,
            why.clone()
                .context(format!("{name} may be unable to replicate from {source}")),
        ),
        Some(Rehearsal::Silent) => (
            false,
            Message::new(format!("the agent on {source} has stopped reporting")),
        ),
        None => (
            false,
            Message::new(format!("{name} has not tested its login on {source} yet")),
        ),
    };
    Some(Break { refused, why })
}

/// Returns whether a member's agent will attach it to no primary until an operator has acted.
pub(crate) fn is_excluded(topology: &Topology, agent: &AgentRecord) -> bool {
    let Some((member, server)) = topology.members.get(&agent.name).zip(agent.server.as_ref()) else {
        return false;
    };
    let excludes = |kind| matches!(kind, IneligibleKind::Filters | IneligibleKind::ApplierUntil);
    member.server_uuid != server.server_uuid || server.ineligible.iter().any(|problem| excludes(problem.kind))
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
    let members = snapshot
        .topology
        .record()
        .into_iter()
        .flat_map(|topology| topology.members.keys());
    let allowed = members.filter(|name| *name != source && !non_sync::is_outside(snapshot, name));
    allowed
        .filter_map(|name| Some(&snapshot.agents.get(name)?.record))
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

/// Returns a break that would leave `candidate` with fewer replicas than the ack count.
pub(crate) fn obstacle(snapshot: &ClusterSnapshot, candidate: &str) -> Option<Break> {
    if let Some(found) = local_obstacle(&snapshot.agents.get(candidate)?.record) {
        return Some(found);
    }
    let replicas = future_replicas(snapshot, candidate);
    let breaks: Vec<Break> = replicas
        .iter()
        .filter_map(|replica| between(replica, candidate))
        .collect();
    let is_enough = snapshot
        .topology
        .record()?
        .durability
        .is_enough(replicas.len() - breaks.len());
    breaks
        .into_iter()
        .filter(|_| !is_enough)
        .max_by_key(|found| found.refused)
}
