//! ACLs of new nodes, and the repair of a tree that was created without `zookeeper.auth`.
//!
//! Authentication is enabled one agent at a time, and agents without it must keep working meanwhile:
//!
//! 1. While the `agents` directory is world-writable, authenticated clients create *transitional* nodes. These grant
//!    everyone all permissions except ADMIN. Without ADMIN, ZooKeeper hides the password digest in an ACL.
//! 2. The ACL of `agents/<name>` therefore shows whether that agent has our credentials, including the password.
//! 3. Once every member does, the tree is restricted, starting with `agents`.
//!
//! Nodes above `<root>/<cluster>` are never changed, because other clusters may share them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use zookeeper_client::{Acl, Acls, AuthId, Error, Permission};

use super::removal::children;
use super::session::{CallError, Live, Options, Readers};
use super::tree::{AGENTS, HISTORY, Tree};
use super::writer::Writer;
use crate::core::action::Path;
use crate::core::view::Ensemble;

/// ACL reads in flight at once. Lease renewals queue behind them.
const BATCH: usize = 50;

/// The ACLs that the configuration asks for.
#[derive(Debug)]
pub(super) struct Policy {
    /// For the nodes that applications read. `None` without `zookeeper.auth`.
    published: Option<Vec<Acl>>,
    transitional: [Acl; 2],
    /// Set once the tree was seen restricted. Saves a round trip for each later create.
    restricted: AtomicBool,
}

impl Policy {
    pub(super) fn new(options: &Options) -> Self {
        let own = || Acl::new(Permission::ALL, AuthId::authed());
        let published = options.auth.as_ref().map(|auth| {
            let readers = match &auth.readers {
                Readers::World => vec![AuthId::anyone()],
                Readers::Digest(users) => users.iter().map(|user| AuthId::new("digest", user)).collect(),
            };
            std::iter::once(own()).chain(readers.into_iter().map(|id| Acl::new(Permission::READ, id))).collect()
        });
        let shared = Permission::READ | Permission::WRITE | Permission::CREATE | Permission::DELETE;
        Self { published, transitional: [own(), Acl::new(shared, AuthId::anyone())], restricted: false.into() }
    }

    /// Returns the ACL for `node`.
    pub(super) fn acl(&self, node: &str, tree: &Tree, in_transition: bool) -> Acls<'_> {
        let is_published = tree.base().starts_with(node)
            || node == tree.directory(HISTORY)
            || matches!(tree.path(node), Some(Path::Topology | Path::History(_)));
        match &self.published {
            None => Acls::anyone_all(),
            Some(_) if in_transition => Acls::new(&self.transitional),
            Some(published) if is_published => Acls::new(published),
            Some(_) => Acls::creator_all(),
        }
    }

    /// Returns whether we authenticate while other agents may not do so yet.
    pub(super) async fn in_transition(&self, live: &Live, tree: &Tree) -> Result<bool, String> {
        if self.published.is_none() || self.restricted.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let Some(acl) = read_acl(live, &tree.directory(AGENTS)).await? else { return Ok(false) };
        let open = acl.iter().any(|entry| entry.scheme() == "world" && entry.permission().has(Permission::CREATE));
        self.restricted.fetch_or(!open, Ordering::Relaxed);
        Ok(open)
    }
}

impl Writer {
    /// Returns the members that restricting the tree could lock out: those without a running agent that has the same
    /// credentials as the agent `own`. Empty if the tree is restricted already.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn acl_blockers(&self, own: &str, view: &Ensemble) -> Result<Vec<String>, String> {
        let live = self.link.live()?;
        if !self.policy.in_transition(&live, &self.tree).await? {
            return Ok(Vec::new());
        }
        let mut names = BTreeSet::from_iter(children(&live, &self.tree.directory(AGENTS)).await?);
        if let Some(topology) = view.topology.record() {
            names.extend(topology.members.keys().cloned());
        }
        let ours = self.identity(&live, own).await?;
        let mut blockers = Vec::new();
        for name in names {
            if ours.is_none() || self.identity(&live, &name).await? != ours {
                blockers.push(name);
            }
        }
        Ok(blockers)
    }

    /// Returns the digest identity that created `agents/<name>`. ZooKeeper masks all but our own as `user:x`.
    async fn identity(&self, live: &Live, name: &str) -> Result<Option<String>, String> {
        let acl = read_acl(live, &self.tree.node(&Path::Agent(name.to_owned()))).await?.unwrap_or_default();
        Ok(acl.iter().find(|entry| entry.scheme() == "digest").map(|entry| entry.id().to_owned()))
    }

    /// Returns the nodes whose ACL for `world` or for readers differs from the configuration, `agents` first.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn wrong_acls(&self) -> Result<Vec<String>, String> {
        let live = self.link.live()?;
        let mut nodes = BTreeSet::from([self.tree.base().to_owned()]);
        for parent in self.tree.parents() {
            if parent.starts_with(self.tree.base()) {
                nodes.extend(children(&live, &parent).await?.iter().map(|name| format!("{parent}/{name}")));
            }
        }
        let mut wrong = Vec::new();
        for batch in Vec::from_iter(nodes).chunks(BATCH) {
            let reads: Vec<_> = batch.iter().map(|node| (node, read_acl(&live, node))).collect();
            for (node, read) in reads {
                let Some(actual) = read.await? else { continue };
                let wanted = self.policy.acl(node, &self.tree, false);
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
        let live = self.link.live()?;
        let nodes = self.wrong_acls().await?;
        let mut result = Ok(nodes.len());
        for node in &nodes {
            match live.limited(live.client.set_acl(node, &self.policy.acl(node, &self.tree, false), None)).await {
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

/// Sends the request immediately. Returns `None` if the node is missing or hidden from us.
fn read_acl(live: &Live, node: &str) -> impl Future<Output = Result<Option<Vec<Acl>>, String>> {
    let request = live.client.get_acl(node);
    async move {
        match live.limited(request).await {
            Ok((acl, _)) => Ok(Some(acl)),
            Err(CallError::Zookeeper(Error::NoNode | Error::NoAuth)) => Ok(None),
            Err(error) => Err(format!("reading the ACL of {node}: {error}")),
        }
    }
}
