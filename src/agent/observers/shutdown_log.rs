//! Reads the binary log of a primary that has shut down (`docs/internals/hazards.md#8-clean-shutdown`).

use std::io::BufReader;
use std::path::Path;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::agent::context::TaskContext;
use crate::binlog::event::{BinlogError, ENCRYPTION_HEADER};
use crate::binlog::extract;
use crate::local_server::target::control_settings;
use crate::mysql::actions::control::Control;
use crate::mysql::connection::Target;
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

/// How long the replicas get to read what the shutdown has sent last.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(2);
const RECEIPT_POLL: Duration = Duration::from_millis(50);

/// The event with which a shutdown ends the log. No replica receives it, and no transaction ends with one as short.
const STOP_EVENT_BYTES: u64 = 23;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

enum Log {
    Plain(GtidSet),
    Encrypted(LogEnd),
}

/// The position from which on a binary log has no more transactions.
struct LogEnd {
    name: String,
    position: u64,
}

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

    match logged_gtids(ctx, files).await {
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

/// Returns the transactions of the newest binary log.
async fn logged_gtids(ctx: &TaskContext, files: ServerFiles) -> Result<GtidSet, AnyError> {
    let schema = ctx.config.heartbeat.schema.clone();
    let read = blocking(READ_TIMEOUT, move || read(&files, &schema)).await;
    match read.ok_or("timed out")?? {
        Log::Plain(gtids) => Ok(gtids),
        Log::Encrypted(end) => {
            let received = received_up_to(ctx, &end).await;
            Ok(received.ok_or("the binary log is encrypted, and no replica has received all of it")?)
        }
    }
}

fn read(files: &ServerFiles, schema: &str) -> Result<Log, AnyError> {
    let path = datadir::newest_binary_log(Path::new(&files.index), Path::new(&files.datadir))?;
    let file = datadir::open_binary_log(files, &path)?;
    let length = file.metadata()?.len();

    let reader = BufReader::with_capacity(BUFFER_BYTES, file);
    match extract::up_to_last_write(reader, length, schema) {
        Err(BinlogError::Encrypted) => Ok(Log::Encrypted(LogEnd {
            name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            position: length.saturating_sub(ENCRYPTION_HEADER + STOP_EVENT_BYTES),
        })),
        gtids => Ok(Log::Plain(gtids?)),
    }
}

/// Returns our transactions as a member of the sync set has them, if one has received the log up to `end`.
async fn received_up_to(ctx: &TaskContext, end: &LogEnd) -> Option<GtidSet> {
    let topology = ctx.snapshot.borrow().topology.record()?.clone();
    let own_uuid = &topology.members.get(&ctx.config.name)?.server_uuid;

    let mut requests = FuturesUnordered::new();
    for name in &topology.durability.sync {
        let replica = ctx.target.at(&topology.members.get(name)?.address).ok()?;
        requests.push(await_receipt(ctx, replica, own_uuid, end));
    }
    timeout(RECEIPT_TIMEOUT, requests.next()).await.ok()?
}

/// Waits until `replica` has read the log of `source_uuid` up to `end`, and returns what it has from that server.
async fn await_receipt(ctx: &TaskContext, replica: Target, source_uuid: &str, end: &LogEnd) -> GtidSet {
    let mut replica = Control::new(replica, control_settings(&ctx.config));
    loop {
        // MySQL copies the retrieved set before the position, so only a second reading is certain to be complete.
        if let Ok(Some(channel)) = replica.channel().await
            && channel.source_uuid == source_uuid
            && channel.read_log == end.name
            && channel.read_position >= end.position
            && let Ok(position) = replica.position().await
        {
            return channel.retrieved.union(&position.received().of_server(source_uuid));
        }
        sleep(RECEIPT_POLL).await;
    }
}

/// Runs `work` on another thread. `None` if it takes longer than `limit`.
async fn blocking<T: Send + 'static>(limit: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    timeout(limit, spawn_blocking(work)).await.ok()?.ok()
}
