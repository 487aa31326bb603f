//! The store's error type.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A failure to use a state file or its directory.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another agent or router holds the lock.
    #[error(
        "another process{} is using state_dir {}; hint: stop that process, or configure a separate state_dir",
        .pid.map_or(String::new(), |pid| format!(" (pid {pid})")), .path.display()
    )]
    InUse {
        path: PathBuf,
        /// The lock holder's pid, if known.
        pid: Option<u32>,
    },
    #[error("cannot {operation} {}: {source}; hint: {key} must be a directory that the agent can write to", .path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        /// The configuration key of the directory.
        key: &'static str,
        source: io::Error,
    },
    /// A file exists, but cannot be parsed.
    #[error(
        "cannot parse {}: it is empty or corrupt{}",
        .path.display(), .hint.map_or(String::new(), |hint| format!("; hint: {hint}"))
    )]
    Malformed {
        path: PathBuf,
        /// How to repair it.
        hint: Option<&'static str>,
    },
    /// The disk did not respond in time. The operation may still complete.
    #[error("disk I/O in state_dir timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
}

impl StoreError {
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
