//! Rotates the binlog so that replicas can start reading quickly.
//!
//! With auto-positioning, the source scans a binlog file from its start and skips what the replica already has. The
//! first write on a new primary waits for that scan (observed on 9.7). A file of `max_binlog_size`, 1 GiB, takes
//! seconds.

use super::connect::{Line, STEP};
use super::outcome::{ControlError, Doing};
use super::wording::Version;

/// Rotation threshold in bytes while no client waits. Scanning a smaller file is faster than rotating it.
pub(crate) const WHILE_THERE_IS_TIME: u64 = 64 << 10;
/// Rotation threshold while clients wait. It is higher because rotation syncs and may purge expired files.
pub(crate) const WHILE_CLIENTS_WAIT: u64 = 16 << 20;

/// Rotates the binlog if the current file exceeds `limit` bytes.
pub(crate) async fn begin_new_file(line: &mut Line, limit: u64) -> Result<(), ControlError> {
    const DOING: &str = "reading the binlog position";
    let version = line.row("SELECT @@version AS version", STEP).await.doing(DOING)?.text_or_empty("version");
    let statement = Version::parse(&version).unwrap_or(Version::OLDEST).binary_log_status();
    let row = line.row(statement, STEP).await.doing(DOING)?;
    if row.number("Position").is_none_or(|position| position <= limit) {
        return Ok(());
    }
    // LOCAL: neither logged nor replicated.
    line.run("FLUSH LOCAL BINARY LOGS", STEP).await.doing("rotating the binlog")
}
