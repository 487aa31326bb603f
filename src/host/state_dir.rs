//! `state_dir`: what must outlive a restart of the agent, and the proof that only one agent uses it.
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

/// What is wrong with the directory.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    /// Another agent runs on it, or another router.
    #[error(
        "another process{} is using state_dir {}; hint: stop that process, or configure a separate state_dir",
        .pid.map_or(String::new(), |pid| format!(" (pid {pid})")), .path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// Its pid, where it could be read.
        pid: Option<u32>,
    },
    /// The file system says no.
    #[error("{what} {}: {source}; hint: state_dir must be a directory that the agent can write to", .path.display())]
    Io {
        /// What was tried.
        what: &'static str,
        /// On which file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The marker is there and says nothing that can be understood.
    #[error("cannot parse {}: {source}; hint: remove the file to have this server adopted again", .path.display())]
    Marker {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// A file of the agent's own is there and says nothing that can be understood.
    #[error("cannot parse {}: {source}; hint: run 'mysql-ha-agent rejoin --clone' on this host", .path.display())]
    Json {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
}

impl StateDirError {
    /// Whether the disk fails, which may pass; all else stays as it is until somebody mends it.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        const LASTING: [io::ErrorKind; 7] = [
            io::ErrorKind::NotFound,
            io::ErrorKind::PermissionDenied,
            io::ErrorKind::AlreadyExists,
            io::ErrorKind::NotADirectory,
            io::ErrorKind::IsADirectory,
            io::ErrorKind::Unsupported,
            // Something was to be made there. A lock that is there can be had all the same.
            io::ErrorKind::ReadOnlyFilesystem,
        ];
        matches!(self, Self::Io { source, .. } if !LASTING.contains(&source.kind()))
    }
}

/// `member.json`: tells a later start that this server is under the product's care, also while ZooKeeper is away.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// `cluster`.
    pub cluster: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Whether it was part of a `topology`.
    pub adopted: bool,
}

/// The directory, held by this process until it ends.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    /// Holds the lock; the kernel takes it back when the process ends, however it ends.
    _lock: File,
}

impl StateDir {
    /// Takes the directory, creating it where it is missing.
    ///
    /// # Errors
    /// [`StateDirError::InUse`] names the other agent; [`StateDirError::Io`] what could not be created or locked.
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
        // The pid is for the message of the next one alone. A full disk must not keep the agent from starting.
        let _ = lock.set_len(0).and_then(|()| lock.rewind()).and_then(|()| write!(lock, "{}", std::process::id()));
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The marker, where this server has been under our care.
    ///
    /// # Errors
    /// Unreadable, or no JSON of this form.
    pub fn member(&self) -> Result<Option<Member>, StateDirError> {
        member_in(&self.path)
    }

    /// Writes the marker; writes nothing where it already says so.
    ///
    /// # Errors
    /// The file system says no; the old marker then still stands whole.
    pub fn set_member(&self, member: &Member) -> Result<(), StateDirError> {
        if self.member().is_ok_and(|old| old.as_ref() == Some(member)) {
            return Ok(());
        }
        write_json(&self.path.join("member.json"), Some(member), marker)
    }
}

/// A file system makes itself read-only after an error (ext4). The lock can be had there, too: without it a primary's agent that is
/// restarted would not come back, and the role would move.
fn open_lock(file: &Path) -> io::Result<File> {
    match private::open(file) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            // A unit's `ProtectSystem=strict` looks the same. That the lock is missing would hide it.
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

/// Whether the disk lets a start open the lock, which is not taken. One that is not there yet, or not for this user, is no fault of
/// the disk's.
///
/// # Errors
/// [`StateDirError::may_pass`]: what the system said.
pub fn lock_opens(state_dir: &Path) -> Result<(), StateDirError> {
    let file = state_dir.join("lock");
    match File::open(&file).map_err(failed("cannot open", &file)) {
        Err(error) if error.may_pass() => Err(error),
        _ => Ok(()),
    }
}

/// The process that took the directory last, which may have ended.
#[must_use]
pub fn holder(state_dir: &Path) -> Option<u32> {
    fs::read_to_string(state_dir.join("lock")).ok()?.trim().parse().ok()
}

/// The marker in a directory that another process holds.
///
/// # Errors
/// Unreadable, or no JSON of this form.
pub fn member_in(state_dir: &Path) -> Result<Option<Member>, StateDirError> {
    read_json(&state_dir.join("member.json"), marker)
}

/// Why this host's server is not for an agent of `cluster`: it is under another's care, as a rule since the name has a slip of the pen in it. Under the
/// wrong one it would be adopted as a cluster of its own beside the primary of the right one.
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

/// The marker of the verb `fence`: while it is there the agent gives no write to this server. The verb sets it before it
/// touches the server, the agent looks for it all the time, also before anything else at its start.
#[must_use]
pub fn fence_marker(state_dir: &Path) -> PathBuf {
    state_dir.join("fenced_by_hand")
}

/// Sets the marker, so that it outlives a power cut. No lock is needed: it has no content to spoil.
///
/// # Errors
/// The file system says no.
pub fn set_fence_marker(state_dir: &Path) -> Result<(), StateDirError> {
    let path = fence_marker(state_dir);
    private::create_folder(state_dir).map_err(failed("cannot create", state_dir))?;
    write_whole(&path, b"set by 'mysql-ha-agent fence', removed by 'mysql-ha-agent unfence'\n")
        .map_err(failed("cannot write", &path))
}

/// Removes it; whether it was there.
///
/// # Errors
/// The file system says no.
pub fn clear_fence_marker(state_dir: &Path) -> Result<bool, StateDirError> {
    remove(&fence_marker(state_dir))
}

/// What `rejoin` has asked for ([`Wish`]): the verb sets it, the agent removes it when it has come to an end.
///
/// # Errors
/// Unreadable, or no JSON of this form.
pub fn wish(state_dir: &Path) -> Result<Option<Wish>, StateDirError> {
    read_json(&state_dir.join("rejoin.json"), json)
}

/// Sets or removes it, so that it outlives a power cut.
///
/// # Errors
/// The file system says no.
pub fn set_wish(state_dir: &Path, wish: Option<&Wish>) -> Result<(), StateDirError> {
    write_json(&state_dir.join("rejoin.json"), wish, json)
}

/// A copy that was begun ([`struct@Copy`]): the agent's own.
///
/// # Errors
/// Unreadable, or no JSON of this form.
pub fn copy(state_dir: &Path) -> Result<Option<Copy>, StateDirError> {
    read_json(&state_dir.join("copy.json"), json)
}

/// Sets or removes it, so that it outlives a power cut.
///
/// # Errors
/// The file system says no.
pub fn set_copy(state_dir: &Path, copy: Option<&Copy>) -> Result<(), StateDirError> {
    write_json(&state_dir.join("copy.json"), copy, json)
}

/// What is wrong with a file that says nothing that can be understood.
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

/// None: removes it.
fn write_json<T: Serialize>(path: &Path, value: Option<&T>, spoilt: Spoilt) -> Result<(), StateDirError> {
    let Some(value) = value else { return remove(path).map(drop) };
    let text = serde_json::to_vec(value).map_err(|source| spoilt(path.to_owned(), source))?;
    write_whole(path, &text).map_err(failed("cannot write", path))
}

/// Whether it was there.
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

/// Replaces a file so that a reader, also one after a power cut, sees the old content or the new.
pub(super) fn write_whole(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, true)
}

/// Replaces a private file; whoever reads it meanwhile, or after the end of this process, sees the old content or the new. `synced`: also
/// after a power cut, for which the disk is waited for.
///
/// # Errors
/// The file system says no: the old content stays.
pub fn replace(path: &Path, content: &[u8], synced: bool) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = private::create_new(&draft)?;
    file.write_all(content)?;
    if synced {
        // Before the rename: some file systems order the rename first and would leave an empty file.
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
