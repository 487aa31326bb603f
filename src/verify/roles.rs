//! Which server is the source, and whether it still is.

use crate::config::Config;
use crate::operations::session::{self, Tree};
use crate::os::runtime::exit::{SubcommandError, refused};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;

/// The server with which the members are compared.
pub(super) struct Source {
    pub name: String,
    pub address: String,
    /// `None` for a server without an agent.
    pub server_uuid: Option<String>,
    pub log_filters: Vec<String>,
}

pub(super) struct Roles {
    pub tree: Tree,
    /// This cluster's, at the start.
    pub topology: Topology,
    /// The same for the source of a standby, if that is a cluster.
    remote: Option<(Tree, Topology)>,
    /// How long ZooKeeper may be unavailable.
    patience: std::time::Duration,
}

/// Returns whether no other server can have become the source since `before`.
pub(super) fn is_unchanged(before: &Topology, now: &Topology) -> bool {
    let link = |it: &Topology| {
        it.standby()
            .map(|link| (link.id.clone(), link.generation, link.local.is_some()))
    };
    (before.epoch, &before.primary, link(before)) == (now.epoch, &now.primary, link(now))
}

async fn open(config: &Config) -> Result<(Tree, Topology), SubcommandError> {
    let tree = session::open(config).await?;
    let topology = findings::topology(&tree.now()).map_err(refused)?.clone();
    Ok((tree, topology))
}

impl Roles {
    /// Reads the roles. The source is the primary, or a standby's source.
    pub(super) async fn read(config: &Config) -> Result<(Self, Source), SubcommandError> {
        let (tree, topology) = open(config).await?;
        let link = topology.standby().map(|link| link.remote.clone());
        let remote = match &link {
            Some(remote @ Remote::Cluster { name, zookeeper }) => {
                let opened = open(&config.of_cluster(name, zookeeper)).await;
                Some(opened.map_err(|error| SubcommandError::new(error.exit, error.full_message().context(remote)))?)
            }
            _ => None,
        };
        let source = if let Some(Remote::Server { address }) = link {
            Source {
                name: address.clone(),
                address,
                server_uuid: None,
                log_filters: Vec::new(),
            }
        } else {
            let (tree, topology) = remote
                .as_ref()
                .map_or((&tree, &topology), |(tree, topology)| (tree, topology));
            let cluster = format!("cluster {}", topology.cluster);
            let primary = topology.writer().and_then(|name| topology.members.get_key_value(name));
            let (name, member) = primary.ok_or_else(|| refused(format!("{cluster} has no primary to compare with")))?;
            let server = tree
                .now()
                .agents
                .get(name)
                .and_then(|agent| agent.record.server.clone());
            Source {
                name: if remote.is_some() {
                    format!("{name} of {cluster}")
                } else {
                    name.clone()
                },
                address: member.address.clone(),
                server_uuid: Some(member.server_uuid.clone()),
                log_filters: server.map(|server| server.log_filters).unwrap_or_default(),
            }
        };
        Ok((
            Self {
                tree,
                topology,
                remote,
                patience: session::connect_timeout(config),
            },
            source,
        ))
    }

    /// Fails if a role change has been seen.
    pub(super) fn check(&self) -> Result<(), Message> {
        let mut sides = self
            .remote
            .iter()
            .map(|(tree, topology)| (tree, topology))
            .chain([(&self.tree, &self.topology)]);
        let has_changed = |(tree, before): (&Tree, &Topology)| {
            tree.now()
                .topology
                .record()
                .is_some_and(|now| !is_unchanged(before, now))
        };
        if sides.any(has_changed) {
            Err(Message::new("the roles changed during the comparison").with_hint("run 'mysql-ha-agent verify' again"))
        } else {
            Ok(())
        }
    }

    /// Fails unless ZooKeeper confirms that there has been no role change until now.
    pub(super) async fn confirm(&mut self) -> Result<(), Message> {
        for tree in self.remote.iter_mut().map(|(tree, _)| tree).chain([&mut self.tree]) {
            tree.until(self.patience, |snapshot| snapshot.is_usable()).await;
            if tree.viewer.refresh_all().await.is_err() {
                return Err("ZooKeeper is unavailable, so a role change cannot be ruled out".into());
            }
        }
        self.check()
    }
}
