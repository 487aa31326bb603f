//! Checks the host and takes over from the previous process, before any task runs.

use std::path::Path;
use std::time::Duration;

use tracing::warn;

use super::node_config::node_config;
use super::shared::now;
use crate::config::Config;
use crate::local_server::directories::trusted_directories;
use crate::local_server::mysqld;
use crate::os::clock;
use crate::os::files::lease_file::{self, LeaseFile};
use crate::os::files::presence;
use crate::os::mysqld::process::is_dying;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::store::{self, StateDir, StoreError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::view::LocalLease;

/// Returns the error for `observe` mode on the primary, where the agent would let the lease expire without fencing.
pub(crate) fn observed_primary() -> Message {
    Message::new("failover.mode is observe, but this server is the primary and holds a valid lease")
        .with_hint("switch over first with 'mysql-ha-agent promote'")
}

/// State prepared before any task runs.
pub(super) struct Startup {
    pub config: Config,
    pub node: NodeConfig,
    /// See [`open_lease_file`].
    pub lease_file: Option<LeaseFile>,
    /// See [`inherited_lease`].
    pub inherited: Option<LocalLease>,
    /// See [`predecessor`].
    pub predecessor: Option<String>,
}

impl Startup {
    /// Checks the host, locks `state_dir` and takes over the lease file of the previous process.
    pub(super) fn new(config: Config) -> Result<Self, SubcommandError> {
        trusted_directories(&config)?;
        mysqld::check_process(&config)?;
        lock_state_dir(&config.state_dir)?;

        let managed = is_marked_as_managed(&config);
        let host_error = |error: std::io::Error| usage(format!("cannot read host information: {error}"));
        let instance = clock::new_instance().map_err(host_error)?;
        let mut node = node_config(&config, &instance, managed).map_err(host_error)?;

        let lease_path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
        let inherited = inherited_lease(&lease_path, &node.boot_id);
        let predecessor = predecessor(&lease_path, &node.boot_id);
        // A new `state_dir` has no marker, but a server made writable under our lease is still managed.
        if inherited.is_some() && predecessor.is_some() {
            node.managed = true;
        }
        if node.mode == Mode::Observe && inherited.is_some() {
            return Err(SubcommandError::new(Exit::Refused, observed_primary()));
        }

        let lease_file = open_lease_file(&lease_path, &node);
        Ok(Self {
            config,
            node,
            lease_file,
            inherited,
            predecessor,
        })
    }
}

/// Locks `state_dir` for the rest of the process lifetime.
fn lock_state_dir(path: &Path) -> Result<(), SubcommandError> {
    let state_dir = StateDir::take(path).map_err(|error| match error {
        // A killed predecessor stuck in disk I/O still holds the lock. Let systemd retry.
        StoreError::InUse { pid: Some(pid), .. } if is_dying(pid) => {
            SubcommandError::new(Exit::No, error.message().context("the previous agent is still exiting"))
        }
        StoreError::InUse { .. } => SubcommandError::new(Exit::Refused, error),
        // systemd keeps retrying, so the agent starts as soon as the disk recovers.
        _ if error.is_transient() => SubcommandError::new(Exit::No, error),
        _ => usage(error),
    })?;

    // The lock proves to the next agent that this one is dead, so only the exit of the process may release it.
    std::mem::forget(state_dir);
    Ok(())
}

/// Returns whether `member.json` says that the configured cluster has adopted the server.
fn is_marked_as_managed(config: &Config) -> bool {
    match store::member(&config.state_dir).try_read() {
        Ok(Some(marker)) => marker.adopted && marker.cluster == config.cluster,
        Ok(None) => false,
        Err(error) => {
            warn!(event = "marker_unreadable", %error, "ignoring the unreadable member.json");
            false
        }
    }
}

/// Opens the lease file for writing. Returns `None` if that fails, and in `observe` mode.
fn open_lease_file(path: &Path, node: &NodeConfig) -> Option<LeaseFile> {
    if node.mode == Mode::Observe {
        return None;
    }

    match LeaseFile::open(path, &node.boot_id, &node.instance, node.fencing_budget) {
        Ok(file) => Some(file),
        Err(error) => {
            warn!(event = "lease_file", %error, "cannot open the lease file; an agent restart will fence the server");
            None
        }
    }
}

/// Returns an unexpired lease left by the previous process in this boot. The server may stay writable under it.
fn inherited_lease(path: &Path, boot_id: &str) -> Option<LocalLease> {
    let state = match lease_file::read(path) {
        Ok(Some(state)) if state.boot_id == boot_id => state,
        Ok(_) => return None,
        Err(error) => {
            warn!(event = "lease_file", %error, path = %path.display(), "ignoring the unreadable lease file");
            return None;
        }
    };

    let until = state.until?;
    if until <= now() {
        return None;
    }

    // The file has no epoch. The core compares epochs only once `topology` is known, and then uses `master`.
    Some(LocalLease {
        epoch: 0,
        until,
        writes_enabled: true,
        inherited: true,
        failsafe_window: Duration::ZERO,
    })
}

/// Returns the instance that last held this agent's lease in this boot, if the unlocked lease file proves it dead. The
/// `state_dir` lock is no proof, since the directory may have been reconfigured. Call before opening the file.
fn predecessor(path: &Path, boot_id: &str) -> Option<String> {
    let state = lease_file::read(path).ok().flatten()?;
    if state.boot_id != boot_id {
        return None;
    }

    // Take the lock instead of querying it: a file system without locks always looks unlocked.
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).ok()?;
    let is_dead = presence::lock(&file).unwrap_or(false);
    is_dead.then_some(state.instance)
}

/// A moment long past, for tests of the inherited lease.
#[cfg(test)]
const NEVER: mysql_ha_core::model::time::Moment = mysql_ha_core::model::time::Moment(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_lease_or_one_from_another_boot_is_not_inherited() {
        let folder = tempfile::tempdir().unwrap();
        let path = LeaseFile::path_in(folder.path(), "orders", "db1");
        assert_eq!(
            (inherited_lease(&path, "boot"), predecessor(&path, "boot")),
            (None, None)
        );
        let mut file = LeaseFile::open(&path, "boot", "one", Duration::from_secs(1)).unwrap();
        let until = now() + std::time::Duration::from_secs(60);
        file.write(Some(until)).unwrap();
        assert_eq!(inherited_lease(&path, "boot").map(|lease| lease.until), Some(until));
        assert_eq!(inherited_lease(&path, "another boot"), None);
        // Only another process can see our lock, so a live holder is not tested here (`os::files::presence`).
        assert_eq!(predecessor(&path, "boot").as_deref(), Some("one"));
        assert_eq!(predecessor(&path, "another boot"), None);
        file.write(Some(NEVER)).unwrap();
        assert_eq!(inherited_lease(&path, "boot"), None);
        file.write(None).unwrap();
        assert_eq!(inherited_lease(&path, "boot"), None);
    }
}
