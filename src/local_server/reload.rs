//! Reloads the configuration on SIGHUP.

use std::fmt::Display;
use std::path::PathBuf;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tracing::error;

use crate::config::{self, Config};

/// Returns a channel of reloaded configurations. An invalid file is logged and ignored. Must run within tokio.
///
/// A separate task reads the file, so a stalled disk blocks nothing and a cancelled future loses no signal.
pub(crate) fn reloads(path: PathBuf) -> mpsc::Receiver<Config> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(reload_on_hangup(path, sender));
    receiver
}

/// Loads the configuration at `path` after each SIGHUP, and sends it if it is valid.
async fn reload_on_hangup(path: PathBuf, sender: mpsc::Sender<Config>) {
    // Without a signal handler, the channel closes and reloads are disabled.
    let Ok(mut hangup) = signal(SignalKind::hangup()) else {
        return;
    };

    while hangup.recv().await.is_some() {
        let path = path.clone();
        match spawn_blocking(move || config::load(&path)).await {
            Ok(Ok(config)) => {
                let _ = sender.send(config).await;
            }
            Ok(Err(config_errors)) => log_failure(config_errors),
            Err(task_error) => log_failure(task_error),
        }
    }
}

fn log_failure(why: impl Display) {
    error!(
        event = "reload_failed",
        "reload failed, keeping the current configuration: {why}"
    );
}
