//! Transactions: the core's [`Write`] as one call, and what became of it.

use std::fmt;

use tracing::{debug, warn};
use zookeeper_client::{CreateMode, Error, MultiWriteError, MultiWriteResult, MultiWriter};

use super::acl::Policy;
use super::session::{CallError, Link, Live};
use super::tree::{Tree, encode};
use crate::core::action::{Op, Path, Write};

/// What became of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// All of it took effect.
    Done {
        /// Nodes created, sequential locks with their sequence (incidents are left out: nobody reads them by path).
        /// A lock that was created by a write that had to be read back is missing here: look into the view.
        created: Vec<Path>,
        /// The versions that the nodes written have now.
        versions: Vec<(Path, i32)>,
    },
    /// The server refused one operation, and so nothing took effect.
    Rejected {
        /// The operation's place in [`Write::ops`].
        op: usize,
        /// Its node.
        path: Path,
        /// Why.
        why: Refusal,
    },
    /// It may have taken effect, or may yet: read back (`Viewer::refresh_all`) before anything else.
    Unknown {
        /// Why, in words.
        why: String,
    },
    /// Certainly nothing took effect, for a reason that lies not in the tree: never sent, or read back as not done.
    NotDone {
        /// Why, in words.
        why: String,
    },
}

impl Outcome {
    /// The version that `path` has after this write, where it wrote it.
    #[must_use]
    pub fn version(&self, path: &Path) -> Option<i32> {
        match self {
            Outcome::Done { versions, .. } => versions.iter().find(|(at, _)| at == path).map(|(_, version)| *version),
            _ => None,
        }
    }

    /// What to read again so that the view contains `write`.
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

/// The server's answer to an operation that it refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// No such node (or no parent to create it in).
    NoNode,
    /// It has another version: somebody else wrote in between.
    BadVersion,
    /// It is there already.
    NodeExists,
    /// Not allowed: `zookeeper.auth` is missing or another user's.
    NoAuth,
    /// Anything else; the log has it.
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

    /// Why there is no connected session, in words; none where there is one.
    #[must_use]
    pub fn why_down(&self) -> Option<String> {
        self.link.why_down()
    }

    /// Creates `<root>/<cluster>` and the directories below, where they are missing. An observer needs
    /// them too: it publishes its own node. Those that stand already need no right to create any.
    ///
    /// # Errors
    /// One could not be created; which and why, in words.
    pub async fn prepare(&self) -> Result<(), String> {
        let live = self.link.live()?;
        let nodes = self.tree.parents();
        let in_transition = self.policy.in_transition(&live, &self.tree).await?;
        // All are sent before the first answer is awaited; a session's calls are executed in their order.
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
                // ZooKeeper looks at the parent's ACL before it looks whether the node is there.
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

    /// Executes `write`: all of it or nothing.
    pub async fn commit(&self, write: &Write) -> Outcome {
        let outcome = match self.link.live() {
            Ok(live) => self.transact(&live, &write.ops).await,
            // Not queued for later: by then the decision behind it may be wrong.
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
        // A transaction also for a single operation: one way to do it, and one way to read the answer.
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
                // The Stat is not looked at: within a transaction 3.8 leaves it invalid (ZOOKEEPER-4026).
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

/// The node an operation is about.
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
