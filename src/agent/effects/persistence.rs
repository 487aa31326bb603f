//! Restores the agent's state from the state files ([`crate::store`]), and keeps the two in step.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::agent::shared::{ServerCell, now};
use crate::config::Config;
use crate::store::{self, AgentFiles};
use mysql_ha_core::model::server::Server;

/// Restores the server state that the previous process persisted. Call before any task runs, so that a restarted agent
/// cannot lift a manual fence.
pub fn restore_server(config: &Config, boot_id: &str) -> ServerCell {
    let marker = store::manual_fence(&config.state_dir);
    let manually_fenced = marker.path().try_exists().unwrap_or_else(|error| {
        warn!(
            event = "marker_unreadable", %error, marker = %marker.path().display(),
            "cannot check for a manual fence; assuming there is none"
        );
        false
    });

    let files = AgentFiles::open(config, boot_id, now());
    let clone_record = store::clone_state(&config.state_dir).read();
    let has_restore_file = store::has_restore_state(&config.state_dir).unwrap_or(false);
    let server = Server {
        manually_fenced,
        clone_record,
        has_restore_file,
        lifecycle: store::lifecycle(config).read(),
        ..files.server(now())
    };
    ServerCell::new(server, files)
}

/// Tracks the manual fence marker. `fence` makes the server read-only itself. The marker tells the agent to keep it so
/// and to release the lease.
///
/// This is a separate task, so that a stalled `state_dir` cannot block decisions. They use the last known value
/// meanwhile.
pub(crate) async fn watch_fence_marker(state_dir: PathBuf, mut changes: watch::Receiver<()>, server: ServerCell) {
    let marker = store::manual_fence(&state_dir).path().to_owned();
    let mut warned = false;

    while changes.changed().await.is_ok() {
        match tokio::fs::try_exists(&marker).await {
            Ok(exists) => {
                warned = false;
                // Compare with the view, so that each check corrects a wrong value.
                if server.inspect(|server| server.manually_fenced) != exists {
                    info!(
                        event = "fence_marker",
                        fenced = exists,
                        "the manual fence was set or cleared"
                    );
                    server.update(|server| server.manually_fenced = exists);
                }
            }
            Err(error) if !warned => {
                warned = true;
                warn!(
                    event = "marker_unreadable", %error, marker = %marker.display(),
                    "cannot check for a manual fence; keeping the last known state"
                );
            }
            Err(_) => {}
        }
    }
}

/// Interval for persisting the GTID high-water mark. If the agent is killed, the loss of newer GTIDs goes unnoticed.
const HIGH_WATER_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically persists the GTID high-water mark.
pub async fn persist_high_water_mark(server: ServerCell) {
    loop {
        sleep(HIGH_WATER_INTERVAL).await;
        server.persist_high_water();
    }
}
