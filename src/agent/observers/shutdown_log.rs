//! Reads the binary log of a primary that has shut down (`docs/internals/hazards.md#8-clean-shutdown`).

use std::io::BufReader;
use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

use crate::agent::context::TaskContext;
use crate::binlog::extract;
use crate::os::mysqld::datadir;
use crate::store;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::Role;
use mysql_ha_core::model::server::ShutdownLog;

/// The failover after a crash waits for a look at the data directory, but not for a disk that hangs.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 1 << 18;

/// Examines a mysqld that can answer no client any more. `None` if it has crashed, or was not the primary.
/// `was_shutting_down` also covers a shutdown that has not ended, or that a kill has cut short.
pub(super) async fn examine(ctx: &TaskContext, was_shutting_down: bool) -> Option<ShutdownLog> {
    let files = files_of_primary(ctx).await?;
    if !was_shutting_down {
        let files = files.clone();
        let has_shut_down = blocking(LOOKUP_TIMEOUT, move || has_shut_down(&files)).await?;
        if !has_shut_down {
            return None;
        }
    }

    let schema = ctx.config.heartbeat.schema.clone();
    let gtids = blocking(READ_TIMEOUT, move || read(&files, &schema)).await;
    match gtids.unwrap_or_else(|| Err("timed out".into())) {
        Ok(gtids) => Some(ShutdownLog::Read(gtids)),
        Err(error) => {
            warn!(event = "shutdown_log", %error, "cannot tell what mysqld had committed when it shut down");
            Some(ShutdownLog::Unreadable)
        }
    }
}

/// Returns the location of the server's files if it was the primary. A new agent has that from its predecessor.
async fn files_of_primary(ctx: &TaskContext) -> Option<ServerFiles> {
    if let Some((facts, _)) = ctx.shared.server.inspect(|server| server.facts.clone()) {
        let is_primary = ctx.shared.role() == Role::Primary;
        return facts.files.clone().filter(|_| is_primary);
    }

    let state_dir = ctx.config.state_dir.clone();
    let find = move || {
        let seen = store::last_seen(&state_dir).read()?;
        let is_same_server = datadir::server_uuid(Path::new(&seen.files.datadir))? == seen.server_uuid;
        (is_same_server && seen.wrote.is_some()).then_some(seen.files)
    };
    blocking(LOOKUP_TIMEOUT, find).await?
}

/// Returns whether mysqld has removed its temporary tablespace, as only a shutdown does. Unlike the log's own header,
/// this also shows the shutdown of a server with encrypted logs.
fn has_shut_down(files: &ServerFiles) -> bool {
    let is_removed = Path::new(&files.temporary).try_exists().is_ok_and(|exists| !exists);
    is_removed && Path::new(&files.index).exists()
}

fn read(files: &ServerFiles, schema: &str) -> Result<GtidSet, Box<dyn std::error::Error + Send + Sync>> {
    let path = datadir::newest_binary_log(Path::new(&files.index), Path::new(&files.datadir))?;
    let file = datadir::open_binary_log(files, &path)?;
    let length = file.metadata()?.len();

    let reader = BufReader::with_capacity(BUFFER_BYTES, file);
    Ok(extract::up_to_last_write(reader, length, schema)?)
}

/// Runs `work` on another thread. `None` if it takes longer than `limit`.
async fn blocking<T: Send + 'static>(limit: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    timeout(limit, spawn_blocking(work)).await.ok()?.ok()
}
