//! Executes the core's [`Write`] as one ZooKeeper transaction.

use std::fmt;

use tracing::{debug, warn};
use zookeeper_client::{CreateMode, Error, MultiWriteError, MultiWriteResult, MultiWriter};

use super::acl::Policy;
use super::session::{CallError, Link, Live};
use super::tree::{Tree, encode};
use crate::core::action::{Op, Path, Write};

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// All operations were applied.
    Done {
        /// The created nodes, except incidents. Locks have their sequence number. They are missing if the write was
        /// confirmed by reading back, and must then be found in the snapshot.
        created: Vec<Path>,
        /// The new versions of the written nodes.
        versions: Vec<(Path, i32)>,
    },
    /// The server refused one operation, and so nothing took effect.
    Rejected {
        /// The operation's index in [`Write::ops`].
        op: usize,
        /// Its node.
        path: Path,
        /// The cause.
        why: Refusal,
    },
    /// The write may have been applied, or still may be. Call `Viewer::refresh_all` before doing anything else.
    Unknown {
        /// The cause.
        why: String,
    },
    /// The write was never sent, or reading back showed that it was not applied.
    NotDone {
        /// The cause.
        why: String,
    },
}

impl Outcome {
    /// Returns the new version of `path`, if this write created or updated it.
    #[must_use]
    pub fn version(&self, path: &Path) -> Option<i32> {
        match self {
            Outcome::Done { versions, .. } => versions.iter().find(|(at, _)| at == path).map(|(_, version)| *version),
            _ => None,
        }
    }

    /// Returns the paths to reread so that the snapshot includes `write`.
    #[must_use]
    pub fn touched(&self, write: &Write) -> Vec<Path> {
        let created = match self {
            Outcome::Done { created, .. } => created.as_slice(),
            _ => &[],
        };
        let named = write.ops.iter().map(path_of).filter(|path| !matches!(path, Path::NewLock | Path::NewIncident));
        let mut paths: Vec<Path> = named.chain(created).cloned().collect();
        paths.sort();
        paths.dedup();
        paths
    }
}

/// Why the server rejected an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// No such node (or no parent to create it in).
    NoNode,
    /// Another client changed the node's version.
    BadVersion,
    /// The node already exists.
    NodeExists,
    /// Permission denied: `zookeeper.auth` is missing or wrong.
    NoAuth,
    /// Any other error. The details are logged.
    Other,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoNode => "no such node",
            Self::BadVersion => "version conflict with a concurrent write",
            Self::NodeExists => "the node already exists",
            Self::NoAuth => "permission denied; hint: check zookeeper.auth and the node's ACL",
            Self::Other => "refused by the server",
        })
    }
}

/// Writes to one cluster's tree; cheap to clone.
#[derive(Debug, Clone)]
pub struct Writer {
    pub(super) link: Link,
    pub(super) tree: Tree,
    pub(super) policy: std::sync::Arc<Policy>,
}

impl Writer {
    /// A writer over `link`.
    #[must_use]
    pub fn new(link: &Link, tree: Tree) -> Self {
        Writer { link: link.clone(), policy: Policy::new(link.options()).into(), tree }
    }

    /// Returns why ZooKeeper is disconnected, or `None` if it is connected.
    #[must_use]
    pub fn why_down(&self) -> Option<String> {
        self.link.why_down()
    }

    /// Creates `<root>/<cluster>` and its directories if they are missing. An agent in `observe` mode also needs them
    /// for its own node. Existing nodes require no CREATE permission.
    ///
    /// # Errors
    /// A node could not be created.
    pub async fn prepare(&self) -> Result<(), String> {
        let live = self.link.live()?;
        let nodes = self.tree.parents();
        let in_transition = self.policy.in_transition(&live, &self.tree).await?;
        // Pipelining is safe, because a session's calls execute in order.
        let calls: Vec<_> = nodes
            .iter()
            .map(|node| {
                let acls = self.policy.acl(node, &self.tree, in_transition);
                live.client.create(node, b"", &CreateMode::Persistent.with_acls(acls))
            })
            .collect();
        for (node, call) in nodes.iter().zip(calls) {
            match live.limited(call).await {
                Ok(_) | Err(CallError::Zookeeper(Error::NodeExists)) => {}
                // ZooKeeper checks the parent's ACL before it checks whether the node exists.
                Err(CallError::Zookeeper(Error::NoAuth)) => {
                    let there = live.limited(live.client.check_stat(node)).await;
                    if !matches!(there, Ok(Some(_)) | Err(CallError::Zookeeper(Error::NoAuth))) {
                        return Err(format!(
                            "creating {node}: permission denied; hint: check zookeeper.auth and the parent's ACL"
                        ));
                    }
                }
                Err(error) => return Err(format!("creating {node}: {error}")),
            }
        }
        Ok(())
    }

    /// See [`Link::doubt`].
    pub fn doubt(&self, why: &str) {
        self.link.doubt(why);
    }

    /// Executes `write` atomically.
    pub async fn commit(&self, write: &Write) -> Outcome {
        let outcome = match self.link.live() {
            Ok(live) => self.transact(&live, &write.ops).await,
            // Do not queue the write. The decision may be stale after a reconnect.
            Err(why) => Outcome::NotDone { why },
        };
        debug!(purpose = ?write.purpose, ?outcome, "ZooKeeper write finished");
        outcome
    }

    /// Executes `ops` in the session of `live`.
    pub(super) async fn transact(&self, live: &Live, ops: &[Op]) -> Outcome {
        let mut in_transition = false;
        if ops.iter().any(|op| matches!(op, Op::Create(..))) {
            match self.policy.in_transition(live, &self.tree).await {
                Ok(found) => in_transition = found,
                Err(why) => return Outcome::NotDone { why },
            }
        }
        // Use a transaction even for one operation, to keep a single code path.
        let mut transaction = live.client.new_multi_writer();
        for op in ops {
            if let Err(error) = self.add(&mut transaction, op, in_transition) {
                return Outcome::NotDone { why: format!("{}: {error}", self.tree.node(path_of(op))) };
            }
        }
        match live.limited(async { Ok(transaction.commit().await) }).await {
            Ok(Ok(results)) => self.done(ops, &results),
            Ok(Err(MultiWriteError::OperationFailed { index, source })) => self.rejected(ops, index, &source),
            Ok(Err(MultiWriteError::RequestFailed { source })) => Outcome::Unknown { why: source.to_string() },
            Err(silent) => Outcome::Unknown { why: silent.to_string() },
        }
    }

    fn add(&self, transaction: &mut MultiWriter<'_>, op: &Op, in_transition: bool) -> Result<(), Error> {
        let node = self.tree.node(path_of(op));
        match op {
            Op::Check(_, version) => transaction.add_check_version(&node, *version),
            Op::Set(_, record, version) => transaction.add_set_data(&node, &encode(record), Some(*version)),
            Op::Delete(_, version) => transaction.add_delete(&node, Some(*version)),
            Op::Create(path, record) => {
                let options = mode(path).with_acls(self.policy.acl(&node, &self.tree, in_transition));
                transaction.add_create(&node, &encode(record), &options)
            }
        }
    }

    fn done(&self, ops: &[Op], results: &[MultiWriteResult]) -> Outcome {
        let (mut created, mut versions) = (Vec::new(), Vec::new());
        for (op, result) in ops.iter().zip(results) {
            match (op, result) {
                // Ignore the Stat: ZooKeeper 3.8 leaves it invalid in a transaction (ZOOKEEPER-4026).
                (Op::Create(..), MultiWriteResult::Create { path, .. }) => {
                    if let Some(path) = self.tree.path(path) {
                        versions.push((path.clone(), 0));
                        created.push(path);
                    }
                }
                (Op::Set(path, ..), MultiWriteResult::SetData { stat }) => versions.push((path.clone(), stat.version)),
                _ => {}
            }
        }
        Outcome::Done { created, versions }
    }

    fn rejected(&self, ops: &[Op], index: usize, error: &Error) -> Outcome {
        let Some(op) = ops.get(index) else {
            return Outcome::Unknown { why: format!("response to an unknown operation: {error}") };
        };
        let path = path_of(op).clone();
        let why = match error {
            Error::NoNode => Refusal::NoNode,
            Error::BadVersion => Refusal::BadVersion,
            Error::NodeExists => Refusal::NodeExists,
            Error::NoAuth => Refusal::NoAuth,
            error => {
                warn!(event = "write_refused", node = self.tree.node(&path), %error, "ZooKeeper rejected a write");
                Refusal::Other
            }
        };
        Outcome::Rejected { op: index, path, why }
    }
}

pub(super) fn path_of(op: &Op) -> &Path {
    match op {
        Op::Check(path, _) | Op::Create(path, _) | Op::Set(path, ..) | Op::Delete(path, _) => path,
    }
}

fn mode(path: &Path) -> CreateMode {
    match path {
        Path::Master | Path::Agent(_) | Path::Lock(_) => CreateMode::Ephemeral,
        Path::NewLock => CreateMode::EphemeralSequential,
        Path::NewIncident => CreateMode::PersistentSequential,
        Path::Topology | Path::Lease | Path::History(_) | Path::Switchover | Path::Pause => CreateMode::Persistent,
    }
}
