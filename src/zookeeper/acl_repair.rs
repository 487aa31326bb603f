//! Restricts a tree that was created without `zookeeper.auth`. [`super::acl`] describes the transition.

use std::collections::BTreeSet;

use zookeeper_client::{Acl, Error, Permission};

use super::acl::{Writers, read_acl};
use super::removal::children;
use super::session::{CallError, LiveSession};
use super::tree::AGENTS;
use super::writer::Writer;
use crate::model::action::Path;
use crate::model::snapshot::ClusterSnapshot;

/// ACL reads in flight at once. Lease renewals queue behind them.
const BATCH: usize = 50;

impl Writer {
    /// Returns the members that restricting the tree could lock out: those without a running agent that has our
    /// credentials. Empty if the tree is restricted already.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn acl_blockers(&self, view: &ClusterSnapshot) -> Result<Vec<String>, String> {
        let live = self.session_handle.live()?;
        let Writers::Transitional(own) = self.policy.writers(&live, &self.tree).await? else { return Ok(Vec::new()) };
        let mut names = BTreeSet::from_iter(children(&live, &self.tree.directory(AGENTS)).await?);
        if let Some(topology) = view.topology.record() {
            names.extend(topology.members.keys().cloned());
        }
        let mut blockers = Vec::new();
        for name in names {
            let acl = read_acl(&live, &self.tree.node(&Path::Agent(name.clone()))).await?.unwrap_or_default();
            if !acl.iter().any(|entry| *entry.auth_id() == own) {
                blockers.push(name);
            }
        }
        Ok(blockers)
    }

    /// Returns who may write a restricted tree.
    async fn restricted(&self, live: &LiveSession) -> Result<Writers, String> {
        match self.policy.identity(live, &self.tree).await? {
            Some(id) if id.scheme() == "digest" => Ok(Writers::Only(id)),
            _ => {
                Err("ZooKeeper does not confirm the digest of zookeeper.auth; hint: allow this user to create nodes, \
                      use an ASCII password, and SHA1, SHA-256, SHA-512 or SHA3-256 as ZooKeeper's digestAlg"
                    .to_owned())
            }
        }
    }

    /// Returns the paths of all nodes of the cluster.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn nodes(&self) -> Result<Vec<String>, String> {
        let live = self.session_handle.live()?;
        let mut nodes = BTreeSet::from([self.tree.base().to_owned()]);
        for parent in self.tree.parents() {
            if parent.starts_with(self.tree.base()) {
                nodes.extend(children(&live, &parent).await?.iter().map(|name| format!("{parent}/{name}")));
            }
        }
        Ok(Vec::from_iter(nodes))
    }

    /// Returns the nodes whose ACL for `world` or for readers differs from the configuration, `agents` first.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn wrong_acls(&self) -> Result<Vec<String>, String> {
        let live = self.session_handle.live()?;
        let writers = self.restricted(&live).await?;
        let mut wrong = Vec::new();
        for batch in self.nodes().await?.chunks(BATCH) {
            let reads: Vec<_> = batch.iter().map(|node| (node, read_acl(&live, node))).collect();
            for (node, read) in reads {
                let Some(actual) = read.await? else { continue };
                let wanted = self.policy.acl(node, &self.tree, &writers);
                if !covers(&actual, &wanted) || !covers(&wanted, &actual) {
                    wrong.push(node.clone());
                }
            }
        }
        let agents = self.tree.directory(AGENTS);
        wrong.sort_by_key(|node| *node != agents);
        Ok(wrong)
    }

    /// Applies the configured ACLs and returns the number of changed nodes. Check [`Writer::acl_blockers`] first.
    ///
    /// # Errors
    /// ZooKeeper does not answer, or we lack ADMIN on a node. In the second case all other nodes are repaired.
    pub async fn repair_acls(&self) -> Result<usize, String> {
        let live = self.session_handle.live()?;
        let nodes = self.wrong_acls().await?;
        let writers = self.restricted(&live).await?;
        let mut result = Ok(nodes.len());
        for node in &nodes {
            match live.limited(live.client.set_acl(node, &self.policy.acl(node, &self.tree, &writers), None)).await {
                Ok(_) | Err(CallError::Zookeeper(Error::NoNode)) => {}
                Err(CallError::Zookeeper(Error::NoAuth)) => {
                    result =
                        Err(format!("no ADMIN permission on {node}; hint: reset its ACL as ZooKeeper's super user"));
                }
                Err(error) => return Err(format!("setting the ACL of {node}: {error}")),
            }
        }
        result
    }
}

/// Returns whether `acl` has every `world` and read-only entry of `other`. Authenticated writers are not compared:
/// ZooKeeper expands `auth` to all identities of the creator, including its host's TLS certificate.
fn covers(acl: &[Acl], other: &[Acl]) -> bool {
    let compared = |entry: &&Acl| entry.scheme() == "world" || entry.permission() == Permission::READ;
    other.iter().filter(compared).all(|entry| acl.contains(entry))
}
