//! Executes the core's [`Write`] as one ZooKeeper transaction.

use std::sync::Arc;

use tokio::sync::watch;
use tracing::{debug, warn};
use zookeeper_client::{Acls, CreateMode, Error, MultiWriteError, MultiWriteResult, MultiWriter};

use super::acl::{Policy, Writers};
use super::encoding::{encode, encode_abbreviated};
use super::session::{Auth, CallError, LiveSession, SessionHandle};
use super::tree::Tree;
pub use mysql_ha_core::lease::{Outcome, Refusal};
use mysql_ha_core::model::action::{Op, Path, Write};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::records::gtid_base;

/// Writes to one cluster's tree; cheap to clone.
#[derive(Debug, Clone)]
pub struct Writer {
    pub(super) session_handle: SessionHandle,
    pub(super) tree: Tree,
    pub(super) policy: Arc<Policy>,
    /// See [`Writer::abbreviating`].
    snapshots: watch::Receiver<Arc<ClusterSnapshot>>,
}

impl Writer {
    pub fn new(session_handle: &SessionHandle, tree: Tree) -> Self {
        Writer {
            session_handle: session_handle.clone(),
            policy: Policy::new(session_handle).into(),
            tree,
            snapshots: watch::channel(Arc::default()).1,
        }
    }

    /// Makes this writer abbreviate long GTID sets with the base in the latest of `snapshots`.
    #[must_use]
    pub fn abbreviating(self, snapshots: watch::Receiver<Arc<ClusterSnapshot>>) -> Self {
        Writer { snapshots, ..self }
    }

    /// Returns the latest snapshot of an [abbreviating](Self::abbreviating) writer, or else an empty one.
    pub(super) fn snapshot(&self) -> Arc<ClusterSnapshot> {
        self.snapshots.borrow().clone()
    }

    /// Replaces the identities that the session presents and that ACLs name. The connection stays open.
    pub fn set_logins(&self, logins: Vec<Auth>) {
        self.session_handle.logins.send_replace(logins);
    }

    /// Returns why ZooKeeper is disconnected, or `None` if it is connected.
    pub fn why_down(&self) -> Option<Message> {
        self.session_handle.why_down()
    }

    /// Creates `<root>/<cluster>` and its directories if they are missing. An agent in `observe` mode also needs them
    /// for its own node. Existing nodes require no CREATE permission.
    ///
    /// # Errors
    /// A node could not be created.
    pub async fn prepare(&self) -> Result<(), Message> {
        let live = self.session_handle.live()?;
        let nodes = self.tree.parents();
        let writers = self.policy.writers(&live, &self.tree).await?;

        // Pipelining is safe, because a session's calls execute in order.
        let mut calls = Vec::new();
        for node in &nodes {
            let acl = self.policy.acl(node, &self.tree, &writers);
            let options = CreateMode::Persistent.with_acls(Acls::new(&acl));
            calls.push(live.client.create(node, b"", &options));
        }

        for (node, call) in nodes.iter().zip(calls) {
            match live.limited(call).await {
                Ok(_) | Err(CallError::Zookeeper(Error::NodeExists)) => {}
                // ZooKeeper checks the parent's ACL before it checks whether the node exists.
                Err(CallError::Zookeeper(Error::NoAuth)) => {
                    let stat = live.limited(live.client.check_stat(node)).await;
                    let exists = matches!(stat, Ok(Some(_)) | Err(CallError::Zookeeper(Error::NoAuth)));
                    if !exists {
                        let text = format!("creating {node}: permission denied");
                        return Err(Message::new(text).with_hint("check zookeeper.auth and the parent's ACL"));
                    }
                }
                Err(error) => return Err(Message::new(format!("creating {node}: {error}"))),
            }
        }
        Ok(())
    }

    /// Returns whether the ACL of `zookeeper.root` keeps us from creating the missing cluster. Changes nothing.
    pub async fn root_is_closed(&self) -> bool {
        const CREATE_INDEX: usize = 0;

        let Ok(live) = self.session_handle.live() else {
            return false;
        };

        let base = self.tree.base();
        let stat = live.limited(live.client.check_stat(base)).await;
        let is_missing = matches!(stat, Ok(None));
        if !is_missing {
            return false;
        }

        // A new node has version 0, so this transaction always fails. The error shows how far it got.
        let mut trial = live.client.new_multi_writer();
        let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
        if trial.add_create(base, b"", &options).is_err() || trial.add_check_version(base, 1).is_err() {
            return false;
        }

        let result = live.limited(async { Ok(trial.commit().await) }).await;
        matches!(
            result,
            Ok(Err(MultiWriteError::OperationFailed {
                index: CREATE_INDEX,
                source: Error::NoAuth
            }))
        )
    }

    /// See [`SessionHandle::report_inconsistency`].
    pub fn suspect_server(&self, why: &str) {
        self.session_handle.report_inconsistency(why);
    }

    /// Executes `write` atomically.
    pub async fn commit(&self, write: &Write) -> Outcome {
        let outcome = match self.session_handle.live() {
            Ok(live) => self.transact(&live, &write.ops).await,
            // Do not queue the write. The decision may be stale after a reconnect.
            Err(why) => Outcome::NotDone { why },
        };
        debug!(purpose = write.purpose.name(), ?outcome, "ZooKeeper write finished");
        outcome
    }

    /// Executes `ops` in the session of `live`. Recreates a deleted directory, without which nobody could vote.
    pub(super) async fn transact(&self, live: &LiveSession, ops: &[Op]) -> Outcome {
        let outcome = self.attempt(live, ops).await;
        if !lacks_directory(ops, &outcome) {
            return outcome;
        }

        match self.prepare().await {
            Ok(()) => self.attempt(live, ops).await,
            Err(_) => outcome,
        }
    }

    /// Sends `ops` once, as one transaction.
    async fn attempt(&self, live: &LiveSession, ops: &[Op]) -> Outcome {
        // Only a create needs an ACL.
        let mut writers = Writers::Anyone;
        if ops.iter().any(|op| matches!(op, Op::Create(..))) {
            match self.policy.writers(live, &self.tree).await {
                Ok(found) => writers = found,
                Err(why) => return Outcome::NotDone { why },
            }
        }

        // Use a transaction even for one operation, to keep a single code path.
        let mut transaction = live.client.new_multi_writer();
        for op in ops {
            if let Err(error) = self.add(&mut transaction, op, &writers) {
                return Outcome::NotDone {
                    why: Message::new(format!("{}: {error}", self.tree.node(op.path()))),
                };
            }
        }

        match live.limited(async { Ok(transaction.commit().await) }).await {
            Ok(Ok(results)) => self.done(ops, &results),
            Ok(Err(MultiWriteError::OperationFailed { index, source })) => self.rejected(ops, index, &source),
            Ok(Err(MultiWriteError::RequestFailed { source })) => Outcome::Unknown {
                why: live.call_error(source).into(),
            },
            Err(error) => Outcome::Unknown { why: error.into() },
        }
    }

    /// Adds `op` to `transaction`. `writers` determines the ACL of a new node.
    fn add(&self, transaction: &mut MultiWriter<'_>, op: &Op, writers: &Writers) -> Result<(), Error> {
        let node = self.tree.node(op.path());
        match op {
            Op::Check(_, version) => transaction.add_check_version(&node, *version),
            Op::Set(_, record, version) => {
                let bytes = match gtid_base::for_writing(&self.snapshot()) {
                    Some(base) => encode_abbreviated(record, base),
                    None => encode(record),
                };
                transaction.add_set_data(&node, &bytes, Some(*version))
            }
            Op::Delete(_, version) => transaction.add_delete(&node, Some(*version)),
            Op::Create(path, record) => {
                let acl = self.policy.acl(&node, &self.tree, writers);
                let options = create_mode(path).with_acls(Acls::new(&acl));
                transaction.add_create(&node, &encode(record), &options)
            }
        }
    }

    /// Returns the outcome of a successful transaction: the nodes that it created, and the versions that it wrote.
    fn done(&self, ops: &[Op], results: &[MultiWriteResult]) -> Outcome {
        let mut created = Vec::new();
        let mut versions = Vec::new();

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

    /// Returns the outcome of a transaction whose operation at `index` failed with `error`.
    fn rejected(&self, ops: &[Op], index: usize, error: &Error) -> Outcome {
        let Some(op) = ops.get(index) else {
            return Outcome::Unknown {
                why: Message::new(format!("response to an unknown operation: {error}")),
            };
        };

        let path = op.path().clone();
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

/// Returns whether `ops` failed because the `election`, `incidents`, `history` or `control` directory is missing.
fn lacks_directory(ops: &[Op], outcome: &Outcome) -> bool {
    let Outcome::Rejected {
        op: index,
        why: Refusal::NoNode,
        ..
    } = outcome
    else {
        return false;
    };
    let Op::Create(path, _) = &ops[*index] else {
        return false;
    };

    matches!(
        path,
        Path::NewLock | Path::NewIncident | Path::History(_) | Path::Pause | Path::Switchover | Path::Maintenance
    )
}

fn create_mode(path: &Path) -> CreateMode {
    match path {
        Path::Master | Path::Agent(_) | Path::Lock(_) => CreateMode::Ephemeral,
        Path::NewLock => CreateMode::EphemeralSequential,
        Path::NewIncident => CreateMode::PersistentSequential,
        Path::Topology
        | Path::Lease
        | Path::GtidBase
        | Path::History(_)
        | Path::Switchover
        | Path::Pause
        | Path::Maintenance => CreateMode::Persistent,
    }
}
