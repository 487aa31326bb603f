//! Which server is the source, and whether it still is.

use std::time::Duration;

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
    /// Its binary log filters, which keep data from every member.
    pub log_filters: Vec<String>,
}

impl Source {
    /// Describes a server without an agent, from which a standby replicates.
    fn external(address: &str) -> Self {
        Self {
            name: address.to_owned(),
            address: address.to_owned(),
            server_uuid: None,
            log_filters: Vec::new(),
        }
    }
}

/// A cluster's ZooKeeper session, and its topology at the start of the comparison.
struct Cluster {
    tree: Tree,
    topology: Topology,
}

impl Cluster {
    async fn open(config: &Config) -> Result<Self, SubcommandError> {
        let tree = session::open(config).await?;
        let topology = findings::topology(&tree.now()).map_err(refused)?.clone();
        Ok(Self { tree, topology })
    }

    /// Returns the cluster's primary as the source of the comparison. Fails if it has none.
    fn primary(&self) -> Result<Source, SubcommandError> {
        let topology = &self.topology;
        let primary = topology.writer().and_then(|name| topology.members.get_key_value(name));
        let Some((name, member)) = primary else {
            return Err(refused(format!(
                "cluster {} has no primary to compare with",
                topology.cluster
            )));
        };

        let snapshot = self.tree.now();
        let server = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref());
        Ok(Source {
            name: name.clone(),
            address: member.address.clone(),
            server_uuid: Some(member.server_uuid.clone()),
            log_filters: server.map(|server| server.log_filters.clone()).unwrap_or_default(),
        })
    }
}

/// The roles at the start of the comparison, and the ZooKeeper sessions that show whether they have changed.
pub(super) struct Roles {
    pub tree: Tree,
    /// This cluster's topology at the start.
    pub topology: Topology,
    /// The cluster from which this one replicates, if it is the standby of a cluster.
    source_cluster: Option<Cluster>,
    /// How long ZooKeeper may be unavailable.
    connect_timeout: Duration,
}

impl Roles {
    /// Reads the roles. The source is the primary, or a standby's source.
    pub(super) async fn read(config: &Config) -> Result<(Self, Source), SubcommandError> {
        let local = Cluster::open(config).await?;

        let mut source_cluster = None;
        let source = match local.topology.standby().map(|link| &link.remote) {
            None | Some(Remote::Removed) => local.primary()?,
            Some(Remote::Server { address }) => Source::external(address),
            Some(remote @ Remote::Cluster { name, zookeeper }) => {
                let cluster = Cluster::open(&config.of_cluster(name, zookeeper))
                    .await
                    .map_err(|error| SubcommandError::new(error.exit, error.full_message().context(remote)))?;

                let mut primary = cluster.primary()?;
                primary.name = format!("{} of cluster {}", primary.name, cluster.topology.cluster);
                source_cluster = Some(cluster);
                primary
            }
        };

        let roles = Self {
            tree: local.tree,
            topology: local.topology,
            source_cluster,
            connect_timeout: session::connect_timeout(config),
        };
        Ok((roles, source))
    }

    /// Fails if a role change has been seen in either cluster. Sends no request to ZooKeeper.
    pub(super) fn check(&self) -> Result<(), Message> {
        if let Some(cluster) = &self.source_cluster {
            check_unchanged(&cluster.tree, &cluster.topology)?;
        }
        check_unchanged(&self.tree, &self.topology)
    }

    /// Fails unless ZooKeeper confirms that there has been no role change until now.
    pub(super) async fn confirm(&mut self) -> Result<(), Message> {
        if let Some(cluster) = &mut self.source_cluster {
            refresh(&mut cluster.tree, self.connect_timeout).await?;
        }
        refresh(&mut self.tree, self.connect_timeout).await?;

        self.check()
    }
}

/// Waits up to `connect_timeout` for a usable session, and then reads all of the cluster's records again.
async fn refresh(tree: &mut Tree, connect_timeout: Duration) -> Result<(), Message> {
    tree.until(connect_timeout, |snapshot| snapshot.is_usable()).await;
    if tree.viewer.refresh_all().await.is_err() {
        return Err("ZooKeeper is unavailable, so a role change cannot be ruled out".into());
    }
    Ok(())
}

/// Fails if the latest snapshot of `tree` shows other roles than `before`.
fn check_unchanged(tree: &Tree, before: &Topology) -> Result<(), Message> {
    if let Some(now) = tree.now().topology.record()
        && !is_unchanged(before, now)
    {
        let problem = Message::new("the roles changed during the comparison");
        return Err(problem.with_hint("run 'mysql-ha-agent verify' again"));
    }
    Ok(())
}

/// Returns whether no other server can have become the source since `before`.
pub(super) fn is_unchanged(before: &Topology, now: &Topology) -> bool {
    let has_same_link = match (before.standby(), now.standby()) {
        (None, None) => true,
        (Some(old), Some(new)) => {
            old.id == new.id && old.generation == new.generation && old.local.is_some() == new.local.is_some()
        }
        _ => false,
    };
    before.epoch == now.epoch && before.primary == now.primary && has_same_link
}
