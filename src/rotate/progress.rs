//! Decides from the agents' records whether a host may take the next step.

use std::collections::BTreeMap;

use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Mode, Rotation, Stage};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// What each member's agent has published.
pub(super) struct Progress(BTreeMap<String, Option<Rotation>>);

impl Progress {
    /// Includes agents that are not members yet.
    ///
    /// # Errors
    /// A member cannot take part. It would be locked out.
    pub(super) fn of(cluster: &ClusterSnapshot) -> Result<Self, Message> {
        let topology = cluster
            .topology
            .record()
            .filter(|topology| topology.primary.is_some() && cluster.is_usable());
        let topology = topology.ok_or_else(|| {
            Message::new("the cluster has no primary, or cannot be read").with_hint("mysql-ha-agent status")
        })?;
        let mut all = BTreeMap::new();
        for name in topology.members.keys().chain(cluster.agents.keys()) {
            let agent = cluster.agents.get(name).map(|node| &node.record);
            let Some(agent) = agent.filter(|agent| agent.server.as_ref().is_some_and(|server| server.healthy)) else {
                return Err(Message::new(format!("the agent or mysqld on {name} is down"))
                    .with_hint(format!(
                        "start it, or run 'mysql-ha-agent remove {name}' if the host is gone"
                    ))
                    .with_hint("if MySQL denies that agent, run 'mysql-ha-agent init' there"));
            };
            if agent.fingerprints.is_empty() {
                return Err(Message::new(format!("the agent on {name} is too old"))
                    .with_hint("upgrade and restart it and its guard"));
            }
            if agent.mode == Mode::Observe {
                return Err(Message::new(format!("{name} cannot change its replication channel"))
                    .with_hint("leave observe mode first"));
            }
            let source = agent.server.as_ref().and_then(|server| server.source.as_ref());
            if cluster.planned_maintenance(name).is_some() && !source.is_some_and(|it| it.io_running && it.sql_running)
            {
                return Err(Message::new(format!("{name} is not replicating"))
                    .with_hint(format!("mysql-ha-agent maintenance off {name}")));
            }
            all.insert(name.clone(), agent.rotation.clone());
        }
        Ok(Self(all))
    }

    /// Returns the hosts that have not reached `stage` of the rotation `id`.
    pub(super) fn behind(&self, id: &str, stage: Stage) -> Vec<&str> {
        let has_reached = |own: &Rotation| own.id == id && own.stage >= stage;
        self.0
            .iter()
            .filter(|(_, own)| !own.as_ref().is_some_and(has_reached))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    fn find(&self, matches: impl Fn(&str, &Rotation) -> bool) -> Option<(&String, &Rotation)> {
        self.0
            .iter()
            .find_map(|(name, own)| Some((name, own.as_ref().filter(|own| matches(name, own))?)))
    }

    /// Returns whether a host has begun or finished the rotation `id`.
    pub(super) fn has(&self, id: &str) -> bool {
        self.find(|_, own| own.id == id).is_some()
    }

    /// Returns whether a host is in the middle of a rotation other than `id`.
    pub(super) fn has_other_than(&self, id: &str) -> bool {
        self.find(|_, own| own.id != id && own.stage < Stage::Finished)
            .is_some()
    }

    /// Refuses to leave a rotation whose new secrets are in use while the old ones are too.
    pub(super) fn may_prepare(&self, id: &str) -> Result<(), Message> {
        let is_in_use = |id: &str| {
            self.find(|_, own| own.id == id && own.stage > Stage::Prepared)
                .is_some()
        };
        match self.find(|_, own| own.id != id && own.stage < Stage::Finished && is_in_use(&own.id)) {
            Some((name, own)) => Err(Message::new(format!("rotation {} is not finished", own.id))
                .with_hint(format!("run 'mysql-ha-agent rotate --finish' on {name}"))),
            None => Ok(()),
        }
    }

    /// Refuses to start or resume the rotation `id` if another host has prepared a different one.
    pub(super) fn may_start(&self, me: &str, id: &str) -> Result<(), Message> {
        match self.find(|name, own| name != me && own.id != id && own.stage == Stage::Prepared) {
            Some((name, own)) => Err(Message::new(format!("{name} has prepared rotation {}", own.id))
                .with_hint("copy agent.secrets.new from there, and run 'mysql-ha-agent rotate --join FILE'")),
            None => Ok(()),
        }
    }

    /// Refuses a file that is not from the latest rotation.
    pub(super) fn may_join(&self, id: &str) -> Result<(), Message> {
        let is_open = self
            .find(|_, own| own.id == id && own.stage < Stage::Finished)
            .is_some();
        let is_latest = self.has(id) && self.find(|_, own| own.id != id).is_none();
        if is_open || is_latest {
            return Ok(());
        }
        Err(
            Message::new(format!("the file is from rotation {id}, which is not in progress"))
                .with_hint("run 'mysql-ha-agent rotate' on one host until it succeeds, and use its agent.secrets.new"),
        )
    }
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
