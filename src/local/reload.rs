//! Reloads the configuration on SIGHUP.

use std::path::PathBuf;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tracing::error;

use crate::config::{self, Config};

/// Returns a channel of reloaded configurations. An invalid file is logged and ignored. Must run within tokio.
///
/// A separate task reads the file, so a stalled disk blocks nothing and a cancelled future loses no signal.
pub(crate) fn reloads(path: PathBuf) -> mpsc::Receiver<Config> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        // Without a signal handler, the channel closes and reloads are disabled.
        let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
        while hangup.recv().await.is_some() {
            let path = path.clone();
            match tokio::task::spawn_blocking(move || config::load(&path)).await {
                Ok(Ok(next)) => drop(sender.send(next).await),
                Ok(Err(errors)) => {
                    error!(event = "reload_failed", "reload failed, keeping the current configuration: {errors}")
                }
                Err(error) => error!(
                    event = "reload_failed", %error,
                    "reload failed, keeping the current configuration"
                ),
            }
        }
    });
    receiver
}
