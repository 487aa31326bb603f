//! The result of a ZooKeeper transaction.

use std::fmt;

use crate::model::action::{Op, Path, Write};
use crate::model::message::Message;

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
        /// ZooKeeper's error.
        why: Refusal,
    },
    /// The write may have been applied, or still may be. Call `Viewer::refresh_all` before doing anything else.
    Unknown {
        /// Why no response arrived.
        why: Message,
    },
    /// The write was never sent, or reading back showed that it was not applied.
    NotDone {
        /// What prevented the write.
        why: Message,
    },
}

impl Outcome {
    /// Returns the new version of `path`, if this write created or updated it.
    pub fn version(&self, path: &Path) -> Option<i32> {
        let Outcome::Done { versions, .. } = self else {
            return None;
        };

        versions
            .iter()
            .find(|(written, _)| written == path)
            .map(|(_, version)| *version)
    }

    /// Returns the paths to reread so that the snapshot includes `write`.
    pub fn touched(&self, write: &Write) -> Vec<Path> {
        let created = match self {
            Outcome::Done { created, .. } => created.as_slice(),
            _ => &[],
        };
        // These two are placeholders for sequential nodes, which ZooKeeper names.
        let named = write
            .ops
            .iter()
            .map(Op::path)
            .filter(|path| !matches!(path, Path::NewLock | Path::NewIncident));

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
    /// The node to be created already exists.
    NodeExists,
    /// Permission denied: `zookeeper.auth` is missing or wrong.
    NoAuth,
    /// Any other error. The details are logged.
    Other,
}

impl Refusal {
    /// Describes the refusal, with a hint if there is one.
    pub fn message(&self) -> Message {
        match self {
            Self::NoNode => Message::new("no such node"),
            Self::BadVersion => Message::new("version conflict with a concurrent write"),
            Self::NodeExists => Message::new("the node already exists"),
            Self::NoAuth => Message::new("permission denied").with_hint("check zookeeper.auth and the node's ACL"),
            Self::Other => Message::new("refused by the server"),
        }
    }
}

impl From<Refusal> for Message {
    fn from(refusal: Refusal) -> Self {
        refusal.message()
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message().fmt(f)
    }
}
