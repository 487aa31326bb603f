//! ACLs of new nodes, and the transition of a tree that was created without `zookeeper.auth`.
//!
//! ACLs name our digest identity. The `auth` scheme would add our TLS certificate, which other clients may share.
//!
//! Authentication is enabled one agent at a time, and agents without it must keep working meanwhile:
//!
//! 1. While the `agents` directory is world-writable, authenticated clients create *transitional* nodes. These grant
//!    everyone all permissions except ADMIN. Without ADMIN, ZooKeeper hides the password digest in an ACL.
//! 2. The ACL of `agents/<name>` therefore shows whether that agent has our credentials, including the password.
//! 3. Once every member does, the tree is restricted, starting with `agents`.
//!
//! During a rotation an agent has two passwords, and grants both the same. Agents that have only one of them can
//! therefore use its nodes.
//!
//! Agents never change the nodes above `<root>/<cluster>`, because other clusters may share them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::digest::{self, Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA3_256, SHA256, SHA512};
use base64::prelude::{BASE64_STANDARD, Engine};
use tokio::sync::watch;
use zookeeper_client::{Acl, Acls, AuthId, CreateMode, Error, MultiWriteError, Permission, Stat};

use super::session::{Auth, CallError, LiveSession, Readers, SessionHandle};
use super::tree::{AGENTS, HISTORY, Tree};
use mysql_ha_core::model::action::Path;
use mysql_ha_core::model::message::Message;

/// Values of the server's `DigestAuthenticationProvider.digestAlg`, the default first.
const ALGORITHMS: [&Algorithm; 4] = [&SHA1_FOR_LEGACY_USE_ONLY, &SHA256, &SHA3_256, &SHA512];

/// A version that no node has.
pub(super) const WRONG_VERSION: i32 = -2;

/// Who may write new nodes.
#[derive(Debug)]
pub(super) enum Writers {
    /// `zookeeper.auth` is not set.
    Anyone,
    /// We have these identities, while other agents may not authenticate yet.
    Transitional(Vec<AuthId>),
    Only(Vec<AuthId>),
}

/// The ACLs that the configuration asks for.
#[derive(Debug)]
pub(super) struct Policy {
    /// `None` without `zookeeper.auth`.
    readers: Option<Readers>,
    logins: watch::Receiver<Vec<Auth>>,
    /// The index in [`ALGORITHMS`] that the server has confirmed.
    algorithm: OnceLock<usize>,
    /// Set once the tree was seen restricted. Saves a round trip for each later create.
    restricted: AtomicBool,
}

impl Policy {
    pub(super) fn new(session: &SessionHandle) -> Self {
        let readers = session.options().logins.first().map(|login| login.readers.clone());
        Self {
            readers,
            logins: session.logins.subscribe(),
            algorithm: OnceLock::new(),
            restricted: false.into(),
        }
    }

    /// Returns the ACL for `node`.
    pub(super) fn acl(&self, node: &str, tree: &Tree, writers: &Writers) -> Vec<Acl> {
        // Routers read the replication lag from `agents`.
        let is_published = tree.base().starts_with(node)
            || [AGENTS, HISTORY].iter().any(|name| node == tree.directory(name))
            || matches!(
                tree.path(node),
                Some(Path::Topology | Path::Agent(_) | Path::History(_))
            );
        let readers = match self.readers.as_ref().filter(|_| is_published) {
            None => Vec::new(),
            Some(Readers::World) => vec![AuthId::anyone()],
            Some(Readers::Digest(users)) => users.iter().map(|user| AuthId::new("digest", user)).collect(),
        };
        let owner = |id: &AuthId| Acl::new(Permission::ALL, id.clone());
        let shared = Permission::READ | Permission::WRITE | Permission::CREATE | Permission::DELETE;
        match writers {
            Writers::Anyone => vec![owner(&AuthId::anyone())],
            Writers::Transitional(ids) => ids
                .iter()
                .map(owner)
                .chain([Acl::new(shared, AuthId::anyone())])
                .collect(),
            Writers::Only(ids) => ids
                .iter()
                .map(owner)
                .chain(readers.into_iter().map(|id| Acl::new(Permission::READ, id)))
                .collect(),
        }
    }

    pub(super) async fn writers(&self, live: &LiveSession, tree: &Tree) -> Result<Writers, Message> {
        let ids = self.identities(live, tree).await?;
        if ids.is_empty() {
            return Ok(Writers::Anyone);
        }
        if !self.restricted.load(Ordering::Relaxed)
            && let NodeAcl::Visible(acl, _) = read_acl(live, &tree.directory(AGENTS)).await?
        {
            if acl
                .iter()
                .any(|entry| entry.scheme() == "world" && entry.permission().has(Permission::CREATE))
            {
                return Ok(Writers::Transitional(ids));
            }
            self.restricted.store(true, Ordering::Relaxed);
        }
        Ok(Writers::Only(ids))
    }

    /// Returns our digest identities, or none without `zookeeper.auth`. A wrong one would lock us out, so the server
    /// must confirm the algorithm. If it confirms none, this returns the `auth` scheme.
    pub(super) async fn identities(&self, live: &LiveSession, tree: &Tree) -> Result<Vec<AuthId>, Message> {
        let logins = self.logins.borrow().clone();
        let Some(first) = logins.first() else {
            return Ok(Vec::new());
        };
        let all = |index: usize| {
            logins
                .iter()
                .map(|login| identity(login, ALGORITHMS[index]))
                .collect::<Vec<_>>()
        };
        if let Some(index) = self.algorithm.get() {
            return Ok(all(*index));
        }
        // The trial needs a parent in which we may create nodes. The last one is `/`.
        for parent in tree.parents().iter().rev().chain([&String::new()]) {
            for (index, algorithm) in ALGORITHMS.into_iter().enumerate() {
                let id = identity(first, algorithm);
                match live
                    .limited(try_identity(live, &format!("{parent}/identity-trial"), &id))
                    .await
                {
                    Ok(Error::BadVersion) => return Ok(all(*self.algorithm.get_or_init(|| index))),
                    Ok(Error::NoAuth) => {}
                    Ok(_) => break,
                    Err(error) => return Err(Message::new(format!("verifying the digest of zookeeper.auth: {error}"))),
                }
            }
        }
        Ok(vec![AuthId::authed()])
    }
}

fn identity(login: &Auth, algorithm: &'static Algorithm) -> AuthId {
    let user = login.user.split(':').next().unwrap_or_default();
    let hash = BASE64_STANDARD.encode(digest::digest(algorithm, login.credentials().as_bytes()));
    AuthId::new("digest", &format!("{user}:{hash}"))
}

/// Creates `node` for `id` and writes to it, in a transaction that always fails. Returns the write's error, which is
/// `BadVersion` only if we are `id`, or `NoNode` if the node cannot be created.
async fn try_identity(live: &LiveSession, node: &str, id: &AuthId) -> Result<Error, Error> {
    let mut trial = live.client.new_multi_writer();
    let acl = [Acl::new(Permission::ALL, id.clone())];
    trial.add_create(node, b"", &CreateMode::Persistent.with_acls(Acls::new(&acl)))?;
    trial.add_set_data(node, b"", Some(WRONG_VERSION))?;
    match trial.commit().await {
        Err(MultiWriteError::RequestFailed { source }) => Err(source),
        Err(MultiWriteError::OperationFailed { index: 1, source }) => Ok(source),
        _ => Ok(Error::NoNode),
    }
}

/// The result of reading a node's ACL.
pub(super) enum NodeAcl {
    Missing,
    /// We have neither READ nor ADMIN.
    Hidden,
    Visible(Vec<Acl>, Stat),
}

/// Sends the request immediately.
pub(super) fn read_acl(live: &LiveSession, node: &str) -> impl Future<Output = Result<NodeAcl, Message>> {
    let request = live.client.get_acl(node);
    async move {
        match live.limited(request).await {
            Ok((acl, stat)) => Ok(NodeAcl::Visible(acl, stat)),
            Err(CallError::Zookeeper(Error::NoNode)) => Ok(NodeAcl::Missing),
            Err(CallError::Zookeeper(Error::NoAuth)) => Ok(NodeAcl::Hidden),
            Err(error) => Err(Message::new(format!("reading the ACL of {node}: {error}"))),
        }
    }
}
