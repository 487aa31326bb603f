//! Decides from the agents' records whether a host may take the next step.

use std::collections::BTreeMap;

use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{AgentRecord, Mode, Rotation, Stage};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Stands for a rotation that has no id yet. Every published rotation counts as another one.
pub(super) const NO_ID: &str = "";

/// The latest rotation that each host's agent has published, by host name. `None` if it has never been in one.
pub(super) struct Progress(BTreeMap<String, Option<Rotation>>);

impl Progress {
    /// Returns the progress of all members, and of agents that are not members yet.
    ///
    /// # Errors
    /// The cluster has no primary, or a host cannot take part and would be locked out.
    pub(super) fn of(cluster: &ClusterSnapshot) -> Result<Self, Message> {
        let topology = match cluster.topology.record() {
            Some(topology) if topology.primary.is_some() && cluster.is_usable() => topology,
            _ => {
                return Err(
                    Message::new("the cluster has no primary, or cannot be read").with_hint("mysql-ha-agent status")
                );
            }
        };

        let mut rotations = BTreeMap::new();
        for name in topology.members.keys().chain(cluster.agents.keys()) {
            let agent = participating_agent(cluster, name)?;
            rotations.insert(name.clone(), agent.rotation.clone());
        }
        Ok(Self(rotations))
    }

    /// Returns the hosts that have not reached `stage` of the rotation `id`.
    pub(super) fn behind(&self, id: &str, stage: Stage) -> Vec<&str> {
        let has_reached = |rotation: &Rotation| rotation.id == id && rotation.stage >= stage;
        self.0
            .iter()
            .filter(|(_, rotation)| !rotation.as_ref().is_some_and(has_reached))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Returns whether every host other than `me` has finished the rotation `id`.
    pub(super) fn others_have_finished(&self, me: &str, id: &str) -> bool {
        self.behind(id, Stage::Finished).iter().all(|name| *name == me)
    }

    /// Returns whether any host has published a rotation that `matches`.
    fn any(&self, matches: impl Fn(&Rotation) -> bool) -> bool {
        self.0.values().flatten().any(matches)
    }

    /// Returns each host whose latest rotation is not `id`, with that rotation.
    fn other_rotations(&self, id: &str) -> impl Iterator<Item = (&String, &Rotation)> {
        self.0
            .iter()
            .filter_map(|(name, rotation)| Some((name, rotation.as_ref()?)))
            .filter(move |(_, rotation)| rotation.id != id)
    }

    /// Returns whether a host has begun or finished the rotation `id`.
    pub(super) fn has(&self, id: &str) -> bool {
        self.any(|rotation| rotation.id == id)
    }

    /// Returns whether a host is in the middle of a rotation other than `id`.
    pub(super) fn has_other_than(&self, id: &str) -> bool {
        self.any(|rotation| rotation.id != id && rotation.stage < Stage::Finished)
    }

    /// Refuses the rotation `id` while another is half done, so that both its new and its old secrets are in use.
    pub(super) fn may_prepare(&self, id: &str) -> Result<(), Message> {
        for (name, other) in self.other_rotations(id) {
            let a_host_has_switched = self.any(|rotation| rotation.id == other.id && rotation.stage > Stage::Prepared);
            if other.stage < Stage::Finished && a_host_has_switched {
                return Err(Message::new(format!("rotation {} is not finished", other.id))
                    .with_hint(format!("run 'mysql-ha-agent rotate --finish' on {name}")));
            }
        }
        Ok(())
    }

    /// Refuses to start or resume the rotation `id` if another host has prepared a different one.
    pub(super) fn may_start(&self, me: &str, id: &str) -> Result<(), Message> {
        for (name, other) in self.other_rotations(id) {
            if name != me && other.stage == Stage::Prepared {
                return Err(Message::new(format!("{name} has prepared rotation {}", other.id))
                    .with_hint("copy agent.secrets.new from there, and run 'mysql-ha-agent rotate --join FILE'"));
            }
        }
        Ok(())
    }

    /// Refuses a secrets file from the rotation `id`, unless that is in progress or is the latest.
    pub(super) fn may_join(&self, id: &str) -> Result<(), Message> {
        let is_in_progress = self.any(|rotation| rotation.id == id && rotation.stage < Stage::Finished);
        let is_latest = self.has(id) && !self.any(|rotation| rotation.id != id);
        if is_in_progress || is_latest {
            return Ok(());
        }

        Err(
            Message::new(format!("the file is from rotation {id}, which is not in progress"))
                .with_hint("run 'mysql-ha-agent rotate' on one host until it succeeds, and use its agent.secrets.new"),
        )
    }
}

/// Returns the agent on the host `name`, or why that host cannot take part in a rotation.
fn participating_agent<'a>(cluster: &'a ClusterSnapshot, name: &str) -> Result<&'a AgentRecord, Message> {
    let down = || {
        Message::new(format!("the agent or mysqld on {name} is down"))
            .with_hint(format!(
                "start it, or run 'mysql-ha-agent remove {name}' if the host is gone"
            ))
            .with_hint("if MySQL denies that agent, run 'mysql-ha-agent init' there")
    };
    if !cluster.has_agent_node(name) {
        return Err(down());
    }

    let agent = findings::agent(cluster, name).map_err(|why| why.context(name))?;
    let server = agent.server.as_ref().ok_or_else(down)?;
    if !server.healthy {
        return Err(down());
    }

    if agent.mode == Mode::Observe {
        return Err(
            Message::new(format!("{name} cannot change its replication channel")).with_hint("leave observe mode first")
        );
    }

    let is_replicating = server
        .source
        .as_ref()
        .is_some_and(|source| source.io_running && source.sql_running);
    if cluster.planned_maintenance(name).is_some() && !is_replicating {
        return Err(Message::new(format!("{name} is not replicating"))
            .with_hint(format!("mysql-ha-agent maintenance off {name}")));
    }
    Ok(agent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mysql_ha_core::model::records::Stage::{Finished, Prepared, Switching};

    fn progress(hosts: [Option<(&str, Stage)>; 3]) -> Progress {
        let rotations = hosts.map(|own| {
            own.map(|(id, stage)| Rotation {
                id: id.to_owned(),
                stage,
            })
        });
        Progress(
            ["db1", "db2", "db3"]
                .map(str::to_owned)
                .into_iter()
                .zip(rotations)
                .collect(),
        )
    }

    #[test]
    fn a_host_in_another_rotation_or_in_none_is_behind() {
        let hosts = progress([Some(("b", Switching)), Some(("a", Finished)), None]);
        assert_eq!(hosts.behind("b", Prepared), ["db2", "db3"]);
        assert_eq!(hosts.behind("b", Finished), ["db1", "db2", "db3"]);
    }

    #[test]
    fn only_one_host_generates_secrets() {
        let hosts = progress([Some(("b", Prepared)), Some(("a", Finished)), Some(("a", Finished))]);
        assert!(hosts.may_start("db2", "").unwrap_err().to_string().contains("--join"));
        assert_eq!(
            (hosts.may_start("db1", ""), hosts.may_join("b"), hosts.may_prepare("b")),
            (Ok(()), Ok(()), Ok(()))
        );
        assert!(hosts.has_other_than("a") && !hosts.has_other_than("b"));
        assert!(hosts.may_join("a").is_err() && hosts.may_join("older").is_err());
    }

    #[test]
    fn a_rotation_can_be_replaced_until_a_host_has_switched() {
        assert_eq!(
            progress([Some(("a", Prepared)), Some(("b", Prepared)), None]).may_prepare("b"),
            Ok(())
        );
        let hosts = progress([Some(("a", Finished)), Some(("a", Finished)), Some(("a", Prepared))]);
        assert!(
            hosts
                .may_prepare("b")
                .unwrap_err()
                .to_string()
                .contains("--finish' on db3")
        );
        assert_eq!(hosts.may_prepare("a"), Ok(()));
    }
}
