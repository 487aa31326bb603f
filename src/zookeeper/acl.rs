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
    /// The tree is restricted to these identities.
    Only(Vec<AuthId>),
}

/// The ACLs that the configuration asks for.
#[derive(Debug)]
pub(super) struct Policy {
    /// `None` without `zookeeper.auth`.
    readers: Option<Readers>,
    logins: watch::Receiver<Vec<Auth>>,
    /// The digest algorithm that the server has confirmed.
    algorithm: OnceLock<&'static Algorithm>,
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
        match writers {
            Writers::Anyone => grant(Permission::ALL, &[AuthId::anyone()]),
            Writers::Transitional(ids) => {
                let all_but_admin = Permission::READ | Permission::WRITE | Permission::CREATE | Permission::DELETE;
                let mut acl = grant(Permission::ALL, ids);
                acl.push(Acl::new(all_but_admin, AuthId::anyone()));
                acl
            }
            Writers::Only(ids) => {
                let mut acl = grant(Permission::ALL, ids);
                if is_published(node, tree) {
                    acl.extend(grant(Permission::READ, &self.reader_ids()));
                }
                acl
            }
        }
    }

    /// Returns the identities in `zookeeper.auth.readers`.
    fn reader_ids(&self) -> Vec<AuthId> {
        match &self.readers {
            None => Vec::new(),
            Some(Readers::World) => vec![AuthId::anyone()],
            Some(Readers::Digest(users)) => users.iter().map(|user| AuthId::new("digest", user)).collect(),
        }
    }

    /// Returns who may write new nodes. The tree is in transition while everyone may create nodes in `agents`.
    pub(super) async fn writers(&self, live: &LiveSession, tree: &Tree) -> Result<Writers, Message> {
        let ids = self.identities(live, tree).await?;
        if ids.is_empty() {
            return Ok(Writers::Anyone);
        }

        if !self.restricted.load(Ordering::Relaxed)
            && let NodeAcl::Visible(acl, _) = read_acl(live, &tree.directory(AGENTS)).await?
        {
            let anyone_may_create = acl
                .iter()
                .any(|entry| entry.scheme() == "world" && entry.permission().has(Permission::CREATE));
            if anyone_may_create {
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

        let algorithm = match self.algorithm.get() {
            Some(known) => *known,
            None => {
                let Some(confirmed) = find_algorithm(live, tree, first).await? else {
                    return Ok(vec![AuthId::authed()]);
                };
                *self.algorithm.get_or_init(|| confirmed)
            }
        };

        Ok(logins.iter().map(|login| identity(login, algorithm)).collect())
    }

    /// Returns whether the server reads each password as we do. It may decode one with its JVM's default character set,
    /// so the confirmed algorithm proves nothing for a second password that is not ASCII.
    pub(super) async fn confirms_encoding(&self, live: &LiveSession, tree: &Tree) -> Result<bool, Message> {
        let logins = self.logins.borrow().clone();
        for login in &logins {
            if !login.credentials().is_ascii() && find_algorithm(live, tree, login).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the ACL entries that give `permission` to each of `ids`.
fn grant(permission: Permission, ids: &[AuthId]) -> Vec<Acl> {
    ids.iter().map(|id| Acl::new(permission, id.clone())).collect()
}

/// Returns whether `zookeeper.auth.readers` may read `node`. Routers read the replication lag from `agents`.
fn is_published(node: &str, tree: &Tree) -> bool {
    let is_base_or_ancestor = tree.base().starts_with(node);
    let is_published_directory = node == tree.directory(AGENTS) || node == tree.directory(HISTORY);
    let is_published_record = matches!(
        tree.path(node),
        Some(Path::Topology | Path::GtidBase | Path::Agent(_) | Path::History(_))
    );
    is_base_or_ancestor || is_published_directory || is_published_record
}

/// Finds the server's digest algorithm by trying each one on `login`. Returns `None` if the server confirms none.
async fn find_algorithm(live: &LiveSession, tree: &Tree, login: &Auth) -> Result<Option<&'static Algorithm>, Message> {
    // The trial needs a parent in which we may create nodes. Start with the deepest. The empty path stands for `/`.
    let mut parents = tree.parents();
    parents.reverse();
    parents.push(String::new());

    for parent in parents {
        let node = format!("{parent}/identity-trial");
        for algorithm in ALGORITHMS {
            let id = identity(login, algorithm);
            match live.limited(try_identity(live, &node, &id)).await {
                Ok(Trial::Confirmed) => return Ok(Some(algorithm)),
                Ok(Trial::WrongIdentity) => {}
                Ok(Trial::Inconclusive) => break,
                Err(error) => return Err(Message::new(format!("verifying the digest of zookeeper.auth: {error}"))),
            }
        }
    }
    Ok(None)
}

/// Returns the identity that a server with this digest `algorithm` gives to `login`.
fn identity(login: &Auth, algorithm: &'static Algorithm) -> AuthId {
    let user = login.user.split(':').next().unwrap_or_default();
    let hash = BASE64_STANDARD.encode(digest::digest(algorithm, login.credentials().as_bytes()));
    AuthId::new("digest", &format!("{user}:{hash}"))
}

/// The result of [`try_identity`].
enum Trial {
    /// The session has the identity.
    Confirmed,
    /// The session does not have the identity.
    WrongIdentity,
    /// The trial proved nothing, usually because the node cannot be created.
    Inconclusive,
}

/// Tests whether the session has the identity `id`, and changes nothing.
///
/// One transaction creates `node` for `id` alone, and then writes to it with a wrong version. That always fails, but
/// ZooKeeper checks the permission before the version.
async fn try_identity(live: &LiveSession, node: &str, id: &AuthId) -> Result<Trial, Error> {
    const WRITE_INDEX: usize = 1;

    let mut trial = live.client.new_multi_writer();
    let acl = [Acl::new(Permission::ALL, id.clone())];
    trial.add_create(node, b"", &CreateMode::Persistent.with_acls(Acls::new(&acl)))?;
    trial.add_set_data(node, b"", Some(WRONG_VERSION))?;

    match trial.commit().await {
        Err(MultiWriteError::RequestFailed { source }) => Err(source),
        Err(MultiWriteError::OperationFailed {
            index: WRITE_INDEX,
            source,
        }) => match source {
            Error::BadVersion => Ok(Trial::Confirmed),
            Error::NoAuth => Ok(Trial::WrongIdentity),
            _ => Ok(Trial::Inconclusive),
        },
        _ => Ok(Trial::Inconclusive),
    }
}

/// The result of reading a node's ACL.
pub(super) enum NodeAcl {
    Missing,
    /// We have neither READ nor ADMIN.
    Hidden,
    Visible(Vec<Acl>, Stat),
}

/// Reads the ACL of `node`. Sends the request immediately, before it is awaited.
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
