//! Rotates the binlog so that replicas can start reading quickly.
//!
//! With auto-positioning, the source scans a binlog file from its start and skips what the replica already has. The
//! first write on a new primary waits for that scan (observed on 9.7). A file of `max_binlog_size`, 1 GiB, takes
//! seconds.

use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};

/// Rotation threshold in bytes while no client waits. Scanning a smaller file is faster than rotating it.
pub(crate) const IDLE_ROTATE_BYTES: u64 = 64 << 10;
/// Rotation threshold while clients wait. It is higher because rotation syncs and may purge expired files.
pub(crate) const URGENT_ROTATE_BYTES: u64 = 16 << 20;

/// Rotates the binlog if the current file exceeds `limit` bytes.
pub(crate) async fn rotate(conn: &mut LazyConnection, limit: u64) -> Result<(), ControlError> {
    let status = conn
        .binary_log_status(STATEMENT_TIMEOUT)
        .await
        .doing("reading the binlog position")?;
    let file_size = status.and_then(|row| row.number("Position")).unwrap_or(0);
    if file_size <= limit {
        return Ok(());
    }

    // With LOCAL, the statement is neither logged nor replicated.
    conn.run("FLUSH LOCAL BINARY LOGS", STATEMENT_TIMEOUT)
        .await
        .doing("rotating the binlog")
}
