//! ACLs of new nodes, and the transition of a tree that was created without `zookeeper.auth`.
//!
//! Authentication is enabled one agent at a time, and agents without it must keep working meanwhile:
//!
//! 1. While the `agents` directory is world-writable, authenticated clients create *transitional* nodes. These grant
//!    everyone all permissions except ADMIN. Without ADMIN, ZooKeeper hides the password digest in an ACL.
//! 2. The ACL of `agents/<name>` therefore shows whether that agent has our credentials, including the password.
//! 3. Once every member does, the tree is restricted, starting with `agents`.
//!
//! Nodes above `<root>/<cluster>` are never changed, because other clusters may share them.

use std::sync::atomic::{AtomicBool, Ordering};

use zookeeper_client::{Acl, Acls, AuthId, Error, Permission};

use super::session::{CallError, LiveSession, Options, Readers};
use super::tree::{AGENTS, HISTORY, Tree};
use crate::model::action::Path;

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
        let creator = || Acl::new(Permission::ALL, AuthId::authed());
        let published = options.auth.as_ref().map(|auth| {
            let readers = match &auth.readers {
                Readers::World => vec![AuthId::anyone()],
                Readers::Digest(users) => users.iter().map(|user| AuthId::new("digest", user)).collect(),
            };
            std::iter::once(creator()).chain(readers.into_iter().map(|id| Acl::new(Permission::READ, id))).collect()
        });
        let shared = Permission::READ | Permission::WRITE | Permission::CREATE | Permission::DELETE;
        Self { published, transitional: [creator(), Acl::new(shared, AuthId::anyone())], restricted: false.into() }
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
    pub(super) async fn in_transition(&self, live: &LiveSession, tree: &Tree) -> Result<bool, String> {
        if self.published.is_none() || self.restricted.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let Some(acl) = read_acl(live, &tree.directory(AGENTS)).await? else { return Ok(false) };
        let world_writable =
            acl.iter().any(|entry| entry.scheme() == "world" && entry.permission().has(Permission::CREATE));
        self.restricted.fetch_or(!world_writable, Ordering::Relaxed);
        Ok(world_writable)
    }
}

/// Sends the request immediately. Returns `None` if the node is missing or hidden from us.
pub(super) fn read_acl(live: &LiveSession, node: &str) -> impl Future<Output = Result<Option<Vec<Acl>>, String>> {
    let request = live.client.get_acl(node);
    async move {
        match live.limited(request).await {
            Ok((acl, _)) => Ok(Some(acl)),
            Err(CallError::Zookeeper(Error::NoNode | Error::NoAuth)) => Ok(None),
            Err(error) => Err(format!("reading the ACL of {node}: {error}")),
        }
    }
}
