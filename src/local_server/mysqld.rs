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

/// How often to check whether a mysqld that dumps core has been replaced.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(1);

/// Extra delay if the socket does not identify the process.
const UNIDENTIFIED_DELAY: Duration = Duration::from_secs(2);

/// How long a replica's mysqld may take to restart before that is worth a warning.
pub(crate) const RESTART_TIME: Duration = Duration::from_secs(60);

/// The mysqld process as last found.
pub(crate) type MysqldWatch = watch::Receiver<Option<Arc<Mysqld>>>;

/// Creates the fence for the local server, including the operator's `fencing.command`.
pub(crate) fn fence(config: &Config, mysqld: MysqldWatch) -> Fence {
    let command = config.fencing.command.as_ref().map(|command| command.0.clone());
    Fence::new(&own_target(config), config.fencing.spare_users.clone(), mysqld).with_command(command)
}

/// Returns the incarnation of the mysqld process that was last found, or a placeholder if none has been found.
pub(crate) fn current_incarnation(mysqld: &MysqldWatch, boot_id: &str) -> String {
    match mysqld.borrow().as_ref() {
        Some(process) => process.incarnation(boot_id),
        None => format!("{boot_id}{UNKNOWN}"),
    }
}

/// Returns a message once mysqld appears at a default socket other than the one in use. Otherwise never returns.
///
/// This happens if no socket is configured and mysqld was down at startup. A restart picks the right socket.
pub(crate) async fn await_moved_socket(config: &Config) -> String {
    let defaults: Vec<&Path> = config.usual_sockets().iter().map(Path::new).collect();

    if let Some(current) = config.mysql.socket.as_deref()
        && !defaults.is_empty()
        && let Some(found) = wait_for_socket(current, &defaults).await
    {
        return format!(
            "mysqld's socket appeared at {}; this process must restart to use it",
            found.display()
        );
    }
    std::future::pending().await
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

/// Returns whether `path` exists. Uses a blocking thread, so that a stalled data disk blocks neither agent nor guard.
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
    let Some(ours) = last_writable_pid(config) else {
        return Ok(());
    };
    let Some(Ok(found)) = find_process(config) else {
        return Ok(());
    };
    if found.pid() == ours {
        return Ok(());
    }

    let problem = format!(
        "the configuration leads to the mysqld with pid {}, but this member's mysqld is running with pid \
         {ours}; nothing was changed",
        found.pid()
    );
    let hint = format!("correct mysql.socket and fencing.mysqld_pid_file, or stop pid {ours}");
    let message = Message::new(problem).with_hint(hint);
    Err(SubcommandError::new(Exit::Refused, message))
}

/// Returns the pid of the mysqld on which writes were enabled, or `None` if it is unknown or no longer running.
fn last_writable_pid(config: &Config) -> Option<i32> {
    let incarnation = store::writable_incarnation(config).read()?;
    let boot_id = clock::boot_id().ok()?;
    running_pid(&incarnation, &boot_id)
}

/// Returns a channel that holds the mysqld process, and is updated after each restart. Must run within tokio.
pub(crate) fn watch_process(config: &Config) -> MysqldWatch {
    let (sender, receiver) = watch::channel(None);
    let socket = config.mysql.socket.clone();
    tokio::spawn(track_process(socket, config.fencing.mysqld_pid_file.clone(), sender));
    receiver
}

/// Finds mysqld, publishes it on `sender`, waits for its exit, and starts over. Ends only if neither path is given.
async fn track_process(socket: Option<PathBuf>, pid_file: Option<PathBuf>, sender: watch::Sender<Option<Arc<Mysqld>>>) {
    let mut logged_waiting = false;
    loop {
        let Some(lookup) = Mysqld::find(socket.as_deref(), pid_file.as_deref()) else {
            let warning = Message::new("cannot watch the mysqld process over TCP; only probes will detect an exit")
                .with_hint("set fencing.mysqld_pid_file");
            warn!(event = "mysqld_unknown", "{warning}");
            return;
        };

        match lookup {
            Ok(mysqld) => {
                logged_waiting = false;
                let pid = mysqld.pid();
                info!(event = "mysqld_found", pid, "watching the mysqld process");

                // The process stays published until it is replaced, so that other tasks see its exit.
                let mysqld = Arc::new(mysqld);
                sender.send_replace(Some(mysqld.clone()));

                tokio::select! {
                    () = mysqld.exited() => log_exit(pid, pid_file.as_deref().or(socket.as_deref())).await,
                    () = replaced_during_core_dump(&mysqld, socket.as_deref(), pid_file.as_deref()) => {}
                }
            }
            Err(error) => {
                if !logged_waiting {
                    logged_waiting = true;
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

/// Waits until another mysqld has taken the place of `old` while that dumps core. A dump can hang for good.
async fn replaced_during_core_dump(old: &Mysqld, socket: Option<&Path>, pid_file: Option<&Path>) {
    loop {
        sleep(REPLACEMENT_INTERVAL).await;

        if old.is_dumping_core()
            && let Some(Ok(found)) = Mysqld::find(socket, pid_file)
            && found.process_id() != old.process_id()
        {
            return;
        }
    }
}

/// Logs mysqld's exit. An orderly shutdown removes the pid file and the socket, so a leftover makes this a warning.
async fn log_exit(pid: i32, pid_file_or_socket: Option<&Path>) {
    if let Some(file) = pid_file_or_socket
        && exists(file).await
    {
        warn!(event = "mysqld_exited", pid, "mysqld has exited without a shutdown");
    } else {
        info!(event = "mysqld_exited", pid, "mysqld has exited");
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
