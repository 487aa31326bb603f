//! The fixed paths of a container, and file operations whose errors name the path.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::init::apply;
use crate::os::files::errors::if_exists;
use mysql_ha_core::model::message::Message;

/// The operator's files: `agent.yaml`, `members` and `my.cnf`.
pub(super) const SETTINGS: &str = "/etc/mysql-ha";
/// The passwords that the operator wants.
pub(super) const SECRETS: &str = "/run/secrets/mysql-ha";
pub(super) const DATADIR: &str = "/var/lib/mysql";
/// Has the passwords in use. It is in a volume, so that a changed secret locks nobody out.
pub(super) const CONFIG_DIR: &str = "/var/lib/mysql-ha-agent/config";
pub(super) const AGENT_YAML: &str = "/var/lib/mysql-ha-agent/config/agent.yaml";
/// mysqld's `--init-file` on a copied volume.
pub(super) const INIT_FILE: &str = "/var/lib/mysql/.mysql-ha-init.sql";

/// File modes.
pub(super) const PRIVATE: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;

/// Returns a function that describes a failure to do `operation` with `path`.
pub(super) fn cannot(operation: &str, path: impl AsRef<Path>) -> impl Fn(io::Error) -> Message {
    move |error| Message::new(format!("cannot {operation} {}: {error}", path.as_ref().display()))
}

pub(super) fn read(path: impl AsRef<Path>) -> Result<String, Message> {
    fs::read_to_string(&path).map_err(cannot("read", &path))
}

pub(super) fn read_optional(path: impl AsRef<Path>) -> Result<Option<String>, Message> {
    if_exists(fs::read_to_string(&path)).map_err(cannot("read", &path))
}

/// Replaces a file atomically. Leaves an equal one alone, so that a full disk prevents no start.
pub(super) fn write(path: impl AsRef<Path>, text: &str, mode: u32) -> Result<(), Message> {
    if read(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    apply::write(path.as_ref(), text, mode).map_err(cannot("write", &path))
}

/// Removes a file or a whole directory, if it exists. Follows no symbolic link.
pub(super) fn remove(path: impl AsRef<Path>) -> Result<(), Message> {
    let removed = match fs::symlink_metadata(&path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(&path),
        Ok(_) => fs::remove_file(&path),
        Err(error) => Err(error),
    };
    if_exists(removed).map(drop).map_err(cannot("remove", &path))
}

/// Makes `path` a symbolic link to `target`.
pub(super) fn link(path: &Path, target: &Path) -> Result<(), Message> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).map_err(cannot("create", directory))?;
    }
    remove(path)?;
    std::os::unix::fs::symlink(target, path).map_err(cannot("create", path))
}

/// Lists a directory by name, without hidden files and `lost+found`. One that does not exist is empty.
pub(super) fn list(directory: impl AsRef<Path>) -> Result<Vec<PathBuf>, Message> {
    let entries = if_exists(fs::read_dir(&directory)).map_err(cannot("list", &directory))?;

    let mut paths = Vec::new();
    for entry in entries.into_iter().flatten() {
        let path = entry.map_err(cannot("list", &directory))?.path();
        let name = name_of(&path);
        if !name.starts_with('.') && name != "lost+found" {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

pub(super) fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the path of this program.
pub(super) fn program() -> Result<PathBuf, Message> {
    std::env::current_exe().map_err(cannot("read", "/proc/self/exe"))
}
