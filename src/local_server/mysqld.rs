//! Finds and watches the local mysqld process, and creates its fence.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_core::model::message::Message;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::target::own_target;
use crate::config::Config;
use crate::mysql::facts::UNKNOWN;
use crate::mysql::fencing::fence::Fence;
use crate::os::clock;
use crate::os::mysqld::process::{FindError, Mysqld, running_pid};
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::store;

/// Polling interval while the process is unknown.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Extra delay if the socket does not identify the process.
const UNIDENTIFIED_DELAY: Duration = Duration::from_secs(2);

/// How long a replica's mysqld may take to restart before that is worth a warning.
pub(crate) const RESTART_TIME: Duration = Duration::from_secs(60);

/// The mysqld process as last found.
pub(crate) type MysqldWatch = watch::Receiver<Option<Arc<Mysqld>>>;

pub(crate) fn fence(config: &Config, mysqld: MysqldWatch) -> Fence {
    let command = config.fencing.command.as_ref().map(|command| command.0.clone());
    Fence::new(&own_target(config), config.fencing.spare_users.clone(), mysqld).with_command(command)
}

/// Returns the identifier of mysqld's current process lifetime.
pub(crate) fn current_incarnation(mysqld: &MysqldWatch, boot_id: &str) -> String {
    mysqld
        .borrow()
        .as_ref()
        .map_or_else(|| format!("{boot_id}{UNKNOWN}"), |mysqld| mysqld.incarnation(boot_id))
}

/// Returns a message once mysqld appears at a default socket other than the one in use. Otherwise never returns.
///
/// This happens if no socket is configured and mysqld was down at startup. A restart picks the right socket.
pub(crate) async fn await_moved_socket(config: &Config) -> String {
    let defaults: Vec<&Path> = config.usual_sockets().iter().map(Path::new).collect();
    let found = match config.mysql.socket.as_deref() {
        Some(current) if !defaults.is_empty() => wait_for_socket(current, &defaults).await,
        _ => None,
    };
    let Some(found) = found else {
        return std::future::pending().await;
    };
    format!(
        "mysqld's socket appeared at {}; this process must restart to use it",
        found.display()
    )
}

/// Waits for a socket to appear. Returns the first of `defaults` that exists, or `None` once `current` exists.
async fn wait_for_socket<'a>(current: &Path, defaults: &[&'a Path]) -> Option<&'a Path> {
    loop {
        if exists(current).await {
            return None;
        }
        for other in defaults.iter().copied().filter(|path| *path != current) {
            if exists(other).await {
                return Some(other);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Uses a blocking thread, so that a stalled data disk blocks neither agent nor guard.
async fn exists(path: &Path) -> bool {
    tokio::fs::try_exists(path).await.unwrap_or(false)
}

/// Looks for mysqld once, as the agent and guard do. Returns `None` without a socket or pid file. Must run within
/// tokio.
pub(crate) fn find_process(config: &Config) -> Option<Result<Mysqld, FindError>> {
    Mysqld::find(
        config.mysql.socket.as_deref(),
        config.fencing.mysqld_pid_file.as_deref(),
    )
}

/// Checks that the configuration still leads to the mysqld that was made writable, if that is running. A fence cannot
/// read the `server_uuid` of a server that denies the login, and would kill it. Must run within tokio.
///
/// # Errors
/// Exit code 5 and a message with a hint, if it leads to another mysqld.
pub(crate) fn check_process(config: &Config) -> Result<(), SubcommandError> {
    let writable = store::writable_incarnation(config).read().zip(clock::boot_id().ok());
    let Some(ours) = writable.and_then(|(incarnation, boot_id)| running_pid(&incarnation, &boot_id)) else {
        return Ok(());
    };
    match find_process(config) {
        Some(Ok(found)) if found.pid() != ours => {
            let problem = format!(
                "the configuration leads to the mysqld with pid {}, but this member's mysqld is running with pid \
                 {ours}; nothing was changed",
                found.pid()
            );
            let hint = format!("correct mysql.socket and fencing.mysqld_pid_file, or stop pid {ours}");
            Err(SubcommandError::new(
                Exit::Refused,
                Message::new(problem).with_hint(hint),
            ))
        }
        _ => Ok(()),
    }
}

pub(crate) fn watch_process(config: &Config) -> MysqldWatch {
    let (sender, receiver) = watch::channel(None);
    let socket = config.mysql.socket.clone();
    tokio::spawn(track_process(socket, config.fencing.mysqld_pid_file.clone(), sender));
    receiver
}

async fn track_process(socket: Option<PathBuf>, pid_file: Option<PathBuf>, sender: watch::Sender<Option<Arc<Mysqld>>>) {
    let mut logged = false;
    loop {
        let Some(lookup) = Mysqld::find(socket.as_deref(), pid_file.as_deref()) else {
            let warning = Message::new("cannot watch the mysqld process over TCP; only probes will detect an exit")
                .with_hint("set fencing.mysqld_pid_file");
            warn!(event = "mysqld_unknown", "{warning}");
            return;
        };
        match lookup {
            Ok(mysqld) => {
                logged = false;
                info!(
                    event = "mysqld_found",
                    pid = mysqld.pid(),
                    "watching the mysqld process"
                );
                let mysqld = Arc::new(mysqld);
                sender.send_replace(Some(mysqld.clone()));
                // Keep the old process published until it is replaced, so that other tasks see its exit.
                mysqld.exited().await;
                // An orderly shutdown removes both files.
                match pid_file.as_ref().or(socket.as_ref()) {
                    Some(file) if exists(file).await => {
                        warn!(
                            event = "mysqld_exited",
                            pid = mysqld.pid(),
                            "mysqld has exited without a shutdown"
                        );
                    }
                    _ => info!(event = "mysqld_exited", pid = mysqld.pid(), "mysqld has exited"),
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    info!(event = "mysqld_unknown", %error, "waiting for the mysqld process");
                }
                // Another process owns the socket, perhaps permanently. mysqld counts each attempt as an aborted
                // connection.
                if matches!(error, FindError::Unidentified { .. }) {
                    sleep(UNIDENTIFIED_DELAY).await;
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn finds_a_socket_that_appears_at_another_path() {
        let dir = tempfile::tempdir().unwrap();
        let [current, other] = ["own", "other"].map(|name| dir.path().join(name));
        let defaults = [current.as_path(), other.as_path()];
        let (found, ()) = tokio::join!(wait_for_socket(&current, &defaults), async {
            std::fs::write(&other, "").unwrap()
        });
        assert_eq!(found, Some(other.as_path()));
        std::fs::write(&current, "").unwrap();
        assert_eq!(
            wait_for_socket(&current, &defaults).await,
            None,
            "the configured socket exists"
        );
    }
}
