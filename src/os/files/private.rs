//! Checks that other users cannot write to `state_dir` and `run_dir`.
//!
//! A user who can plant a file or symbolic link there could keep a server writable beyond its lease, or make root
//! overwrite any file on the host.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use mysql_ha_core::model::message::Message;
use rustix::fs::OFlags;
use rustix::process::{getegid, geteuid};

use super::errors::if_exists;

/// Not world-readable, because a user who can read a file can also lock it.
const FILE_MODE: u32 = 0o640;
const DIR_MODE: u32 = 0o750;

/// The uid and the gid of root.
pub(in crate::os) const ROOT: u32 = 0;

pub(in crate::os) const WORLD_WRITE: u32 = 0o002;
pub(in crate::os) const GROUP_WRITE: u32 = 0o020;
const STICKY: u32 = 0o1000;

/// Returns the message that explains why `path` is not trusted.
fn untrusted(path: &Path, what: &str, hint: &str) -> Message {
    Message::new(format!("{} {what}", path.display())).with_hint(hint)
}

/// Checks `dir`, its ancestors, and its entries that start with `prefix`. The directory need not exist.
///
/// # Errors
/// A message with a hint, for the first path that another user owns or could modify.
pub(crate) fn check(dir: &Path, prefix: &str) -> Result<(), Message> {
    for ancestor in dir.ancestors().skip(1) {
        if !ancestor.as_os_str().is_empty() {
            check_ancestor(ancestor)?;
        }
    }

    // `dir` may be a symbolic link. Check the link first, and then its target.
    let Ok(link_metadata) = fs::symlink_metadata(dir) else {
        return Ok(());
    };
    check_owner(dir, &link_metadata)?;

    let Ok(metadata) = fs::metadata(dir) else {
        return Err(untrusted(
            dir,
            "is a dangling symbolic link",
            "remove the symbolic link",
        ));
    };
    check_owner(dir, &metadata)?;
    let hint = "run chmod go-w on the directory, or configure a dedicated one";
    check_mode(dir, &metadata, hint)?;

    let Ok(entries) = fs::read_dir(dir) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            check_entry(&entry.path())?;
        }
    }
    Ok(())
}

/// Fails if a directory entry is a symbolic link, or if another user owns it or may write to it.
fn check_entry(path: &Path) -> Result<(), Message> {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    if metadata.file_type().is_symlink() {
        let hint = "remove the link; the agent creates its own files";
        return Err(untrusted(path, "is a symbolic link", hint));
    }

    check_owner(path, &metadata)?;
    check_mode(path, &metadata, "run chmod go-w on the file, or remove it")
}

/// Returns a parent directory of `dir` that belongs to another user, who could replace `dir` at any time.
pub(crate) fn foreign_parent(dir: &Path) -> Option<PathBuf> {
    let resolved = dir.canonicalize().unwrap_or_default();
    let configured_parents = dir.ancestors().skip(1);
    let resolved_parents = resolved.ancestors().skip(1);

    for parent in configured_parents.chain(resolved_parents) {
        if let Ok(metadata) = fs::metadata(parent)
            && !is_root_or_current_user(metadata.uid())
        {
            return Some(parent.to_owned());
        }
    }
    None
}

/// Checks an ancestor. A user who can rename a path component can substitute another directory.
fn check_ancestor(path: &Path) -> Result<(), Message> {
    let Ok(link_metadata) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    if link_metadata.file_type().is_symlink() {
        check_owner(path, &link_metadata)?;
    }

    let Ok(metadata) = fs::metadata(path) else {
        return Ok(());
    };
    let anyone_can_rename_entries = metadata.mode() & WORLD_WRITE != 0 && metadata.mode() & STICKY == 0;
    if anyone_can_rename_entries {
        let hint = "run chmod o-w on the directory, or configure another path";
        return Err(untrusted(path, "is a world-writable parent directory", hint));
    }
    Ok(())
}

/// Fails unless the owner is root or the current user.
fn check_owner(path: &Path, metadata: &Metadata) -> Result<(), Message> {
    let owner = metadata.uid();
    if is_root_or_current_user(owner) {
        return Ok(());
    }

    let euid = geteuid().as_raw();
    let what = format!("is owned by uid {owner}, not by root or the current user (uid {euid})");
    let hint = "chown the path, remove it if unused, or run the agent as its owner";
    Err(untrusted(path, &what, hint))
}

pub(in crate::os) fn is_root_or_current_user(uid: u32) -> bool {
    uid == ROOT || uid == geteuid().as_raw()
}

/// Fails if other users may write. Root's group and this process's group are trusted.
fn check_mode(path: &Path, metadata: &Metadata, hint: &str) -> Result<(), Message> {
    let world_can_write = metadata.mode() & WORLD_WRITE != 0;
    let group_can_write = metadata.mode() & GROUP_WRITE != 0;
    let is_trusted_group = metadata.gid() == ROOT || metadata.gid() == getegid().as_raw();

    if world_can_write || (group_can_write && !is_trusted_group) {
        return Err(untrusted(path, "is writable by other users", hint));
    }
    Ok(())
}

/// Creates a directory and its parents if they are missing.
///
/// # Errors
/// Any I/O error.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(path)
}

/// Opens or creates a file for reading and writing.
///
/// # Errors
/// The file is a symbolic link or cannot be opened.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
        .open(path)
}

/// Creates a new file, removing any existing one. The target of a symbolic link is never touched.
///
/// # Errors
/// Any I/O error.
pub(crate) fn create_new(path: &Path) -> io::Result<File> {
    if_exists(fs::remove_file(path))?;
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    fn mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn directory_writable_by_others_is_rejected_with_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        assert_eq!(check(&state, ""), Ok(()), "a missing directory is accepted");
        create_dir(&state).unwrap();
        assert_eq!(fs::metadata(&state).unwrap().mode() & 0o007, 0);
        assert_eq!(check(&state, ""), Ok(()));
        mode(&state, 0o777);
        let message = check(&state, "").unwrap_err().to_string();
        assert!(
            message.contains("state is writable by other users") && message.contains("chmod go-w"),
            "{message}"
        );
        mode(&state, 0o750);
        mode(dir.path(), 0o777);
        let message = check(&state, "").unwrap_err().to_string();
        assert!(message.contains("world-writable parent"), "{message}");
        // As in /tmp, the sticky bit prevents renaming other users' files.
        mode(dir.path(), 0o1777);
        assert_eq!(check(&state, ""), Ok(()));
    }

    #[test]
    fn symlinks_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (victim, link) = (dir.path().join("victim"), dir.path().join("orders-db1.lease"));
        fs::write(&victim, "precious").unwrap();
        symlink(&victim, &link).unwrap();
        let message = check(dir.path(), "orders-db1.").unwrap_err().to_string();
        assert!(
            message.contains("orders-db1.lease is a symbolic link") && message.contains("remove the link"),
            "{message}"
        );
        assert_eq!(
            check(dir.path(), "orders-db2."),
            Ok(()),
            "another agent's files are not checked"
        );
        assert!(open(&link).is_err());
        create_new(&link).unwrap();
        assert!(!fs::symlink_metadata(&link).unwrap().file_type().is_symlink());
        assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
    }

    #[test]
    #[ignore = "needs root"]
    fn files_of_other_users_are_rejected() {
        assert!(geteuid().is_root(), "this test needs root");
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        create_dir(&state).unwrap();
        let file = state.join("member.json");
        fs::write(&file, "{}").unwrap();
        chown(&file, Some(12_345), None).unwrap();
        let message = check(&state, "").unwrap_err().to_string();
        assert!(
            message.contains("member.json is owned by uid 12345") && message.contains("chown"),
            "{message}"
        );
        chown(&file, Some(0), None).unwrap();
        chown(&state, Some(12_345), None).unwrap();
        assert!(
            check(&state, "")
                .unwrap_err()
                .to_string()
                .contains("state is owned by uid 12345")
        );
        assert_eq!(foreign_parent(&state.join("a/b")), Some(state.clone()));
        // Another user's link in a shared directory points to our directory.
        let shared = dir.path().join("shared");
        create_dir(&shared).unwrap();
        mode(&shared, 0o1777);
        chown(&state, Some(0), None).unwrap();
        let link = shared.join("state");
        symlink(&state, &link).unwrap();
        assert_eq!(check(&link, ""), Ok(()), "a link owned by root is accepted");
        std::os::unix::fs::lchown(&link, Some(12_345), None).unwrap();
        assert!(
            check(&link, "")
                .unwrap_err()
                .to_string()
                .contains("is owned by uid 12345")
        );
        assert!(
            check(&link.join("deeper"), "")
                .unwrap_err()
                .to_string()
                .contains("is owned by uid 12345")
        );
    }
}
