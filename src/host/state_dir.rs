//! `state_dir`: persistent state, locked by one agent at a time.
//!
//! Holding the lock proves that the previous agent in this directory is dead. The holder may therefore take over that
//! agent's ZooKeeper nodes (`docs/protocol.md#agent-restart`).

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::private;
use crate::core::rejoin::{Copy, Wish};

/// A failure to use `state_dir`.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    /// Another agent or router holds the lock.
    #[error(
        "another process{} is using state_dir {}; hint: stop that process, or configure a separate state_dir",
        .pid.map_or(String::new(), |pid| format!(" (pid {pid})")), .path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The lock holder's pid, if known.
        pid: Option<u32>,
    },
    /// A file operation failed.
    #[error("{what} {}: {source}; hint: state_dir must be a directory that the agent can write to", .path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// `member.json` cannot be parsed.
    #[error("cannot parse {}: {source}; hint: remove the file to have this server adopted again", .path.display())]
    Marker {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// `rejoin.json` or `copy.json` cannot be parsed.
    #[error("cannot parse {}: {source}; hint: run 'mysql-ha-agent rejoin --clone' on this host", .path.display())]
    Json {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
}

impl StateDirError {
    /// Returns whether this is a possibly transient disk failure. Other errors need an operator.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        const LASTING: [io::ErrorKind; 7] = [
            io::ErrorKind::NotFound,
            io::ErrorKind::PermissionDenied,
            io::ErrorKind::AlreadyExists,
            io::ErrorKind::NotADirectory,
            io::ErrorKind::IsADirectory,
            io::ErrorKind::Unsupported,
            // Means that the lock file is missing: an existing one can be locked read-only.
            io::ErrorKind::ReadOnlyFilesystem,
        ];
        matches!(self, Self::Io { source, .. } if !LASTING.contains(&source.kind()))
    }
}

/// `member.json`: tells a restarted agent that the server is managed, even if ZooKeeper is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// `cluster`.
    pub cluster: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Whether it was part of a `topology`.
    pub adopted: bool,
}

/// The directory, locked by this process.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    /// The kernel releases the lock however the process exits.
    _lock: File,
}

impl StateDir {
    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// [`StateDirError::InUse`] if another process holds the lock, otherwise [`StateDirError::Io`].
    pub fn take(path: &Path) -> Result<Self, StateDirError> {
        let file = path.join("lock");
        private::create_folder(path).map_err(failed("cannot create", path))?;
        let mut lock = open_lock(&file).map_err(failed("cannot open", &file))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(StateDirError::InUse { path: path.to_owned(), pid: holder(path) });
            }
            Err(error) => return Err(failed("cannot lock", &file)(error.into())),
        }
        // The pid is only informational. A full disk must not prevent startup.
        let _ = lock.set_len(0).and_then(|()| lock.rewind()).and_then(|()| write!(lock, "{}", std::process::id()));
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads `member.json`, if it exists.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn member(&self) -> Result<Option<Member>, StateDirError> {
        member_in(&self.path)
    }

    /// Replaces `member.json` atomically, unless it is already up to date.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn set_member(&self, member: &Member) -> Result<(), StateDirError> {
        if self.member().is_ok_and(|old| old.as_ref() == Some(member)) {
            return Ok(());
        }
        write_json(&self.path.join("member.json"), Some(member), marker)
    }
}

/// Falls back to read-only access, because ext4 remounts itself read-only after an error. Otherwise the primary's agent
/// could not restart, which would cause a failover.
fn open_lock(file: &Path) -> io::Result<File> {
    match private::open(file) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            // Keep the first error. "Not found" would hide a cause such as `ProtectSystem=strict`.
            let lock = File::open(file).map_err(|_| error)?;
            warn!(
                event = "state_dir_read_only",
                lock = %file.display(),
                "state_dir is read-only, so state cannot be persisted; \
                 hint: check the disk and the unit's ReadWritePaths="
            );
            Ok(lock)
        }
        opened => opened,
    }
}

/// Checks for disk failures by opening the lock file without locking it. Ignores a missing file and denied access.
///
/// # Errors
/// An I/O error for which [`StateDirError::may_pass`] is true.
pub fn lock_opens(state_dir: &Path) -> Result<(), StateDirError> {
    let file = state_dir.join("lock");
    match File::open(&file).map_err(failed("cannot open", &file)) {
        Err(error) if error.may_pass() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the pid that last locked the directory. That process may have exited.
#[must_use]
pub fn holder(state_dir: &Path) -> Option<u32> {
    fs::read_to_string(state_dir.join("lock")).ok()?.trim().parse().ok()
}

/// Reads `member.json` without locking the directory.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn member_in(state_dir: &Path) -> Result<Option<Member>, StateDirError> {
    read_json(&state_dir.join("member.json"), marker)
}

/// Returns an error message if the server belongs to a cluster other than `cluster`. Without this check, a typo in the
/// name would get the server adopted as a separate cluster, next to the real primary.
#[must_use]
pub fn belongs_elsewhere(state_dir: &Path, cluster: &str) -> Option<String> {
    let member = member_in(state_dir).ok()??;
    (member.adopted && member.cluster != cluster).then(|| {
        format!(
            "this server belongs to cluster '{}' ({}/member.json), but `cluster` is '{cluster}'; \
             hint: correct `cluster`, or give a second server its own `state_dir`; to move this server, run \
             'mysql-ha-agent leave' with the old name, or remove member.json if the old cluster is gone",
            member.cluster,
            state_dir.display()
        )
    })
}

/// Returns the path of the manual fence marker. While it exists, the agent does not enable writes. `fence` creates it
/// before touching the server. The agent checks it first at startup, and continuously afterwards.
#[must_use]
pub fn fence_marker(state_dir: &Path) -> PathBuf {
    state_dir.join("fenced_by_hand")
}

/// Durably creates the fence marker. No lock is needed, because only its existence matters.
///
/// # Errors
/// Any I/O error.
pub fn set_fence_marker(state_dir: &Path) -> Result<(), StateDirError> {
    let path = fence_marker(state_dir);
    private::create_folder(state_dir).map_err(failed("cannot create", state_dir))?;
    write_whole(&path, b"set by 'mysql-ha-agent fence', removed by 'mysql-ha-agent unfence'\n")
        .map_err(failed("cannot write", &path))
}

/// Removes the fence marker and returns whether it existed.
///
/// # Errors
/// Any I/O error.
pub fn clear_fence_marker(state_dir: &Path) -> Result<bool, StateDirError> {
    remove(&fence_marker(state_dir))
}

/// Reads the pending request ([`Wish`]) of the `rejoin` subcommand. The agent removes it when it is finished.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn wish(state_dir: &Path) -> Result<Option<Wish>, StateDirError> {
    read_json(&state_dir.join("rejoin.json"), json)
}

/// Durably writes the rejoin request. `None` removes it.
///
/// # Errors
/// Any I/O error.
pub fn set_wish(state_dir: &Path, wish: Option<&Wish>) -> Result<(), StateDirError> {
    write_json(&state_dir.join("rejoin.json"), wish, json)
}

/// Reads the agent's record of a started clone ([`struct@Copy`]).
///
/// # Errors
/// The file is unreadable or invalid.
pub fn copy(state_dir: &Path) -> Result<Option<Copy>, StateDirError> {
    read_json(&state_dir.join("copy.json"), json)
}

/// Durably writes the clone record. `None` removes it.
///
/// # Errors
/// Any I/O error.
pub fn set_copy(state_dir: &Path, copy: Option<&Copy>) -> Result<(), StateDirError> {
    write_json(&state_dir.join("copy.json"), copy, json)
}

/// Builds the error for an unparsable file.
type Spoilt = fn(PathBuf, serde_json::Error) -> StateDirError;

fn marker(path: PathBuf, source: serde_json::Error) -> StateDirError {
    StateDirError::Marker { path, source }
}

fn json(path: PathBuf, source: serde_json::Error) -> StateDirError {
    StateDirError::Json { path, source }
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path, spoilt: Spoilt) -> Result<Option<T>, StateDirError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("cannot read", path)(error)),
    };
    serde_json::from_slice(&text).map(Some).map_err(|source| spoilt(path.to_owned(), source))
}

/// `None` removes the file.
fn write_json<T: Serialize>(path: &Path, value: Option<&T>, spoilt: Spoilt) -> Result<(), StateDirError> {
    let Some(value) = value else { return remove(path).map(drop) };
    let text = serde_json::to_vec(value).map_err(|source| spoilt(path.to_owned(), source))?;
    write_whole(path, &text).map_err(failed("cannot write", path))
}

/// Returns whether the file existed.
fn remove(path: &Path) -> Result<bool, StateDirError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed("cannot remove", path)(error)),
    }
}

fn failed<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> StateDirError + 'a {
    move |source| StateDirError::Io { what, path: path.to_owned(), source }
}

/// Replaces a file atomically and durably.
pub(super) fn write_whole(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, true)
}

/// Atomically replaces a private file. With `synced`, waits until the change would survive a power failure.
///
/// # Errors
/// Any I/O error. The file is never left partly written.
pub fn replace(path: &Path, content: &[u8], synced: bool) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = private::create_new(&draft)?;
    file.write_all(content)?;
    if synced {
        // Otherwise some file systems persist the rename first, and a crash leaves an empty file.
        file.sync_all()?;
    }
    fs::rename(&draft, path)?;
    if let Some(folder) = path.parent().filter(|_| synced) {
        File::open(folder)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(adopted: bool) -> Member {
        Member { cluster: "orders".into(), server_uuid: "3e11fa47-71ca-11e1-9e33-c80aa9429562".into(), adopted }
    }

    #[test]
    fn one_at_a_time_and_the_other_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        let first = StateDir::take(&path).unwrap();
        let error = StateDir::take(&path).unwrap_err();
        assert!(matches!(error, StateDirError::InUse { pid: Some(pid), .. } if pid == std::process::id()), "{error}");
        drop(first);
        StateDir::take(&path).unwrap();
    }

    #[test]
    fn the_marker_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateDir::take(folder.path()).unwrap();
        assert_eq!(state.member().unwrap(), None);
        for adopted in [false, true, true] {
            state.set_member(&member(adopted)).unwrap();
            assert_eq!(state.member().unwrap(), Some(member(adopted)));
        }
    }

    #[test]
    fn a_spoiled_marker_is_named_and_can_be_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateDir::take(folder.path()).unwrap();
        fs::write(folder.path().join("member.json"), "{").unwrap();
        assert!(state.member().unwrap_err().to_string().contains("member.json"));
        state.set_member(&member(true)).unwrap();
        assert_eq!(state.member().unwrap(), Some(member(true)));
    }

    #[test]
    fn a_directory_that_cannot_be_made_says_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        fs::write(&file, "").unwrap();
        let error = StateDir::take(&file.join("state")).unwrap_err();
        assert!(!error.may_pass(), "no restart cures it: {error}");
        assert!(error.to_string().contains("state_dir must be a directory"), "{error}");
    }
}
