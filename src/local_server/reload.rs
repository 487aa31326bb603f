//! Reloads the configuration on SIGHUP.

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
    tokio::spawn(async move {
        // Without a signal handler, the channel closes and reloads are disabled.
        let Ok(mut hangup) = signal(SignalKind::hangup()) else {
            return;
        };
        while hangup.recv().await.is_some() {
            let path = path.clone();
            let load = move || config::load(&path).map_err(|errors| errors.to_string());
            match spawn_blocking(load)
                .await
                .unwrap_or_else(|error| Err(error.to_string()))
            {
                Ok(next) => drop(sender.send(next).await),
                Err(why) => error!(
                    event = "reload_failed",
                    "reload failed, keeping the current configuration: {why}"
                ),
            }
        }
    });
    receiver
}
