//! Verifies who created mysqld's unix socket, because a login sends the password there in clear text.
//!
//! In a shared directory such as `/tmp`, any user can listen at the path while mysqld is down. A socket file belongs to
//! the user who bound it, and can never be bound again. Its owner therefore identifies the listener, provided that the
//! connection goes to the file that was checked and not to its path.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::os::files::private::{WORLD_WRITE, is_root_or_current_user};

/// A socket file with a trusted owner, held open.
#[derive(Debug)]
pub(crate) struct TrustedSocket(File);

impl TrustedSocket {
    /// Opens the file at `path`, following symbolic links.
    ///
    /// # Errors
    /// It cannot be opened. An untrusted owner gives `ConnectionRefused`, because mysqld is not listening there.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);

        // The owners can differ if `path` is a symbolic link.
        let path_owner = fs::symlink_metadata(path)?.uid();
        let socket_owner = file.metadata()?.uid();
        for uid in [path_owner, socket_owner] {
            if !is_trusted(uid, path) {
                let why = format!(
                    "the socket's owner is uid {uid}, which is not known to be mysqld's user \
                     (see docs/reference/security.md#local-users)"
                );
                return Err(io::Error::new(io::ErrorKind::ConnectionRefused, why));
            }
        }

        Ok(Self(file))
    }

    /// Returns a path that leads to this file for as long as `self` lives, also in a child process.
    pub(crate) fn path(&self) -> io::Result<PathBuf> {
        Ok(fs::canonicalize("/proc/self")?
            .join("fd")
            .join(self.0.as_raw_fd().to_string()))
    }
}

/// Returns whether `uid` may own mysqld's socket.
fn is_trusted(uid: u32, socket: &Path) -> bool {
    is_root_or_current_user(uid) || was_given_socket_directory(uid, socket) || mysql_uid() == Some(uid)
}

/// Returns whether root or the current user gave the socket's directory to `uid`.
fn was_given_socket_directory(uid: u32, socket: &Path) -> bool {
    let mut ancestors = socket.ancestors().skip(1);
    if !ancestors.all(|ancestor| is_trusted_ancestor(ancestor, uid)) {
        return false;
    }

    let Some(directory) = socket.parent() else {
        return false;
    };
    fs::metadata(directory).is_ok_and(|metadata| metadata.uid() == uid)
}

/// Returns whether `directory` belongs to root or the current user. It may also belong to `uid`, unless any user could
/// have created it.
fn is_trusted_ancestor(directory: &Path, uid: u32) -> bool {
    // Links are not followed, or their owner could redirect them between two checks.
    let Ok(metadata) = fs::symlink_metadata(directory) else {
        return false;
    };

    let owner = metadata.uid();
    is_root_or_current_user(owner) || (owner == uid && has_protected_parent(directory))
}

/// Returns whether the parent of `directory` is known not to be world-writable.
fn has_protected_parent(directory: &Path) -> bool {
    let Some(parent) = directory.parent() else {
        return false;
    };
    fs::metadata(parent).is_ok_and(|metadata| metadata.mode() & WORLD_WRITE == 0)
}

/// Returns the uid of the user `mysql`, or `None` if `/etc/passwd` does not list one.
fn mysql_uid() -> Option<u32> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    users.lines().find_map(|line| {
        // A line starts with `name:password:uid`.
        let after_name = line.strip_prefix("mysql:")?;
        let uid = after_name.split(':').nth(1)?;
        uid.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    const OTHER: Option<u32> = Some(12_345);

    #[test]
    fn connects_to_the_file_that_was_checked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let first = UnixListener::bind(&path).unwrap();
        let socket = TrustedSocket::open(&path).unwrap();
        UnixStream::connect(socket.path().unwrap()).unwrap();
        drop(first);
        fs::remove_file(&path).unwrap();
        let _second = UnixListener::bind(&path).unwrap();
        assert!(UnixStream::connect(socket.path().unwrap()).is_err());
    }

    #[test]
    #[ignore = "needs root"]
    fn another_user_is_trusted_only_in_a_directory_that_it_was_given() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let is_refused = |name: &str| TrustedSocket::open(&at(name)).is_err_and(|e| e.to_string().contains("12345"));
        for directory in ["given", "shared", "shared/made"] {
            fs::create_dir(at(directory)).unwrap();
            drop(UnixListener::bind(at(directory).join("s")).unwrap());
            lchown(at(directory).join("s"), OTHER, None).unwrap();
        }
        fs::set_permissions(at("shared"), PermissionsExt::from_mode(0o1777)).unwrap();
        symlink(at("given/s"), at("link")).unwrap();
        symlink(at("shared/s"), at("given/link")).unwrap();
        for directory in ["given", "shared/made"] {
            lchown(at(directory), OTHER, None).unwrap();
        }
        assert!(is_refused("shared/s") && is_refused("shared/made/s") && is_refused("link"));
        TrustedSocket::open(&at("given/s")).unwrap();
        TrustedSocket::open(&at("given/link")).unwrap();
    }
}
