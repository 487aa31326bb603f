//! The store's error type.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mysql_ha_core::model::message::Message;

/// A failure to use a state file or its directory.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub enum StoreError {
    /// Another agent or router holds the lock.
    InUse {
        path: PathBuf,
        /// The lock holder's pid, if known.
        pid: Option<u32>,
    },
    Io {
        operation: &'static str,
        path: PathBuf,
        /// The configuration key of the directory.
        key: &'static str,
        source: io::Error,
    },
    /// A file exists, but cannot be parsed.
    Malformed {
        path: PathBuf,
        /// How to repair it.
        hint: Option<&'static str>,
    },
    /// The disk did not respond in time. The operation may still complete.
    TimedOut(Duration),
}

impl StoreError {
    /// Returns the error with its hints.
    pub fn message(&self) -> Message {
        match self {
            Self::InUse { path, pid } => {
                let holder = pid.map_or(String::new(), |pid| format!(" (pid {pid})"));
                Message::new(format!("another process{holder} is using state_dir {}", path.display()))
                    .with_hint("stop that process, or configure a separate state_dir")
            }
            Self::Io {
                operation,
                path,
                key,
                source,
            } => Message::new(format!("cannot {operation} {}: {source}", path.display()))
                .with_hint(format!("{key} must be a directory that the agent can write to")),
            Self::Malformed { path, hint } => {
                Message::new(format!("cannot parse {}: it is empty or corrupt", path.display()))
                    .with_hint(hint.unwrap_or_default())
            }
            Self::TimedOut(limit) => {
                Message::new(format!("disk I/O in state_dir timed out after {} s", limit.as_secs()))
            }
        }
    }

    /// Describes a failed operation in `state_dir`.
    pub(super) fn io(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            operation,
            path: path.to_owned(),
            key: "state_dir",
            source,
        }
    }

    /// Returns whether this is a possibly transient disk failure. Other errors need an operator.
    pub fn is_transient(&self) -> bool {
        const PERMANENT: [io::ErrorKind; 7] = [
            io::ErrorKind::NotFound,
            io::ErrorKind::PermissionDenied,
            io::ErrorKind::AlreadyExists,
            io::ErrorKind::NotADirectory,
            io::ErrorKind::IsADirectory,
            io::ErrorKind::Unsupported,
            // Means that the lock file is missing: an existing one can be locked read-only.
            io::ErrorKind::ReadOnlyFilesystem,
        ];
        matches!(self, Self::Io { source, .. } if !PERMANENT.contains(&source.kind()))
    }
}

impl From<StoreError> for Message {
    fn from(error: StoreError) -> Self {
        error.message()
    }
}
