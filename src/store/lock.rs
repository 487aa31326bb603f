//! Ownership of `state_dir`: one process at a time, and one cluster.
//!
//! Holding the lock proves that the previous agent in this directory is dead. The holder may therefore take over that
//! agent's ZooKeeper nodes (`docs/internals/protocol.md#agent-restart`).

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use mysql_ha_core::model::message::Message;
use rustix::fs::{FlockOperation, flock};
use tracing::warn;

use super::error::StoreError;
use super::files::{LOCK, member};
use crate::os::files::{presence, private};

/// The directory, locked by this process.
#[derive(Debug)]
pub struct StateDir {
    /// The kernel releases the lock however the process exits.
    _lock: File,
}

impl StateDir {
    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// [`StoreError::InUse`] if another process holds the lock, otherwise [`StoreError::Io`].
    pub fn take(path: &Path) -> Result<Self, StoreError> {
        let file = path.join(LOCK);
        private::create_dir(path).map_err(|error| StoreError::io("create", path, error))?;
        let mut lock = open_lock(&file).map_err(|error| StoreError::io("open", &file, error))?;

        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(StoreError::InUse {
                    path: path.to_owned(),
                    pid: lock_holder(path),
                });
            }
            Err(error) => return Err(StoreError::io("lock", &file, error.into())),
        }

        // The pid is only informational. A full disk must not prevent startup.
        let _ = write_own_pid(&mut lock);
        Ok(Self { _lock: lock })
    }
}

/// Returns the directory in which `restore` has its lock and its temporary files.
pub fn restore_directory(state_dir: &Path) -> PathBuf {
    state_dir.join("restore")
}

/// Takes the lock that one `restore` at a time holds, until the result is dropped. Unlike that of [`StateDir`], it can be
/// queried without being taken.
///
/// # Errors
/// [`StoreError::InUse`] if another process holds the lock, otherwise [`StoreError::Io`].
pub fn lock_restore(state_dir: &Path) -> Result<File, StoreError> {
    let directory = restore_directory(state_dir);
    private::create_dir(&directory).map_err(|error| StoreError::io("create", &directory, error))?;

    let path = directory.join(LOCK);
    let file = private::open(&path).map_err(|error| StoreError::io("open", &path, error))?;
    if !presence::lock(&file).map_err(|error| StoreError::io("lock", &path, error))? {
        return Err(StoreError::InUse {
            pid: presence::holder(&path),
            path: directory,
        });
    }
    Ok(file)
}

/// Returns whether another process holds [`lock_restore`].
pub fn is_restore_running(state_dir: &Path) -> bool {
    presence::is_locked(&restore_directory(state_dir).join(LOCK))
}

fn write_own_pid(lock: &mut File) -> io::Result<()> {
    lock.set_len(0)?;
    lock.rewind()?;
    write!(lock, "{}", std::process::id())
}

/// Opens or creates the lock file.
///
/// Falls back to read-only access, because ext4 remounts itself read-only after an error. Otherwise the primary's agent
/// could not restart, which would cause a failover.
fn open_lock(file: &Path) -> io::Result<File> {
    match private::open(file) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            // Keep the first error. "Not found" would hide a cause such as `ProtectSystem=strict`.
            let lock = File::open(file).map_err(|_| error)?;

            let warning = Message::new("state_dir is read-only, so state cannot be persisted")
                .with_hint("check the disk and the unit's ReadWritePaths=");
            warn!(event = "state_dir_read_only", lock = %file.display(), "{warning}");
            Ok(lock)
        }
        opened => opened,
    }
}

/// Checks for disk failures by opening the lock file without locking it. Ignores a missing file and denied access.
///
/// # Errors
/// An I/O error for which [`StoreError::is_transient`] is true.
pub fn check_lock_file(state_dir: &Path) -> Result<(), StoreError> {
    let file = state_dir.join(LOCK);
    match File::open(&file).map_err(|error| StoreError::io("open", &file, error)) {
        Err(error) if error.is_transient() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the pid that last locked the directory. That process may have exited.
pub fn lock_holder(state_dir: &Path) -> Option<u32> {
    let text = fs::read_to_string(state_dir.join(LOCK)).ok()?;
    text.trim().parse().ok()
}

/// Returns an error message if the server belongs to a cluster other than `cluster`. Without this check, a typo in the
/// name would get the server adopted as a separate cluster, next to the real primary.
pub fn cluster_mismatch(state_dir: &Path, cluster: &str) -> Option<Message> {
    let Ok(Some(member)) = member(state_dir).try_read() else {
        return None;
    };
    if !member.adopted || member.cluster == cluster {
        return None;
    }

    let problem = format!(
        "this server belongs to cluster '{}' ({}/member.json), but `cluster` is '{cluster}'",
        member.cluster,
        state_dir.display()
    );
    let message = Message::new(problem)
        .with_hint(
            "correct `cluster`, or give a second server its own `state_dir`; to move this server, run \
             'mysql-ha-agent leave' with the old name, or remove member.json if the old cluster is gone",
        )
        .with_hint("if this is a copy, see docs/guides/backup.md");
    Some(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_and_names_its_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let first = StateDir::take(&path).unwrap();
        let error = StateDir::take(&path).unwrap_err();
        assert!(
            matches!(error, StoreError::InUse { pid: Some(pid), .. } if pid == std::process::id()),
            "{error}"
        );
        drop(first);
        StateDir::take(&path).unwrap();
    }

    #[test]
    fn uncreatable_directory_gives_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = StateDir::take(&file.join("state")).unwrap_err();
        assert!(!error.is_transient(), "the error must be permanent: {error}");
        assert!(error.to_string().contains("state_dir must be a directory"), "{error}");
    }
}
