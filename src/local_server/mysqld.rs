//! Finds and watches the local mysqld process, and creates its fence.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_core::model::facts::UNKNOWN_PROCESS;
use mysql_ha_core::model::message::Message;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::target::own_target;
use crate::config::Config;
use crate::mysql::fencing::fence::{Fence, SharedProof};
use crate::os::clock;
use crate::os::files::presence;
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

/// Returns the file through which the agent's fence and the guard's share their proofs.
pub(crate) fn shared_proof(config: &Config, boot_id: &str) -> SharedProof {
    let path = presence::contained_path(&config.run_dir, &config.cluster, &config.name);
    SharedProof::new(path, boot_id)
}

/// Returns the incarnation of the mysqld process that was last found, or a placeholder if none has been found.
pub(crate) fn current_incarnation(mysqld: &MysqldWatch, boot_id: &str) -> String {
    match mysqld.borrow().as_ref() {
        Some(process) => process.incarnation(boot_id),
        None => format!("{boot_id}{UNKNOWN_PROCESS}"),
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
///
/// A running mysqld is in the channel when this returns. Otherwise the first probe could get the placeholder of
/// [`current_incarnation`], and its reading would look like that of a restarted mysqld.
pub(crate) fn watch_process(config: &Config) -> MysqldWatch {
    ProcessTracker::start(config.mysql.socket.clone(), config.fencing.mysqld_pid_file.clone())
}

/// Keeps a [`MysqldWatch`] up to date.
struct ProcessTracker {
    socket: Option<PathBuf>,
    pid_file: Option<PathBuf>,
    sender: watch::Sender<Option<Arc<Mysqld>>>,
}

impl ProcessTracker {
    /// Looks for mysqld once, and then continues in the background.
    fn start(socket: Option<PathBuf>, pid_file: Option<PathBuf>) -> MysqldWatch {
        let (sender, receiver) = watch::channel(None);
        let tracker = Self {
            socket,
            pid_file,
            sender,
        };

        let first_lookup = tracker.find_and_publish();
        tokio::spawn(tracker.run(first_lookup));
        receiver
    }

    /// Looks for mysqld, and publishes it if it is found. Returns `None` if neither path is given.
    fn find_and_publish(&self) -> Option<Result<Arc<Mysqld>, FindError>> {
        let lookup = self.find()?.map(Arc::new);
        if let Ok(mysqld) = &lookup {
            info!(
                event = "mysqld_found",
                pid = mysqld.pid(),
                "watching the mysqld process"
            );
            // The process stays published until it is replaced, so that other tasks see its exit.
            self.sender.send_replace(Some(mysqld.clone()));
        }
        Some(lookup)
    }

    fn find(&self) -> Option<Result<Mysqld, FindError>> {
        Mysqld::find(self.socket.as_deref(), self.pid_file.as_deref())
    }

    /// Waits for the exit of each mysqld, and looks for the next. Ends only if neither path is given.
    async fn run(self, mut lookup: Option<Result<Arc<Mysqld>, FindError>>) {
        let mut logged_waiting = false;
        while let Some(result) = lookup {
            match result {
                Ok(mysqld) => {
                    logged_waiting = false;
                    let pid_file_or_socket = self.pid_file.as_deref().or(self.socket.as_deref());
                    tokio::select! {
                        () = mysqld.exited() => log_exit(mysqld.pid(), pid_file_or_socket).await,
                        () = self.replaced_during_core_dump(&mysqld) => {}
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
            lookup = self.find_and_publish();
        }

        let warning = Message::new("cannot watch the mysqld process over TCP; only probes will detect an exit")
            .with_hint("set fencing.mysqld_pid_file");
        warn!(event = "mysqld_unknown", "{warning}");
    }

    /// Waits until another mysqld has taken the place of `old` while that dumps core. A dump can hang for good.
    async fn replaced_during_core_dump(&self, old: &Mysqld) {
        loop {
            sleep(REPLACEMENT_INTERVAL).await;

            if old.is_dumping_core()
                && let Some(Ok(found)) = self.find()
                && found.process_id() != old.process_id()
            {
                return;
            }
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

    /// The test's runtime has one thread, so no spawned task has run when the incarnation is read.
    #[tokio::test]
    async fn a_running_process_is_known_before_any_other_task_runs() {
        let dir = tempfile::tempdir().unwrap();
        let [socket, pid_file] = ["socket", "pid"].map(|name| dir.path().join(name));
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        std::fs::write(&pid_file, format!("{}\n", std::process::id())).unwrap();

        let mysqld = ProcessTracker::start(Some(socket), Some(pid_file));

        let incarnation = current_incarnation(&mysqld, "boot");
        assert!(!incarnation.ends_with(UNKNOWN_PROCESS), "{incarnation}");
        assert!(mysqld.has_changed().unwrap(), "the probe loop waits for this change");
    }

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
