//! What a server is doing, from `performance_schema` alone: these queries need neither InnoDB nor the binary log's
//! lock.

use std::time::Duration;

use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::facts::log_bytes;
use crate::mysql::sessions::blockers::{self, Session};
use mysql_ha_core::health::write_progress::LogBytes;

/// After EE_DISK_FULL_WITH_RETRY_MSG the writer sleeps for 60 s. This also covers quotas, and file systems that the
/// agent cannot see.
const DISK_FULL: &str = "SELECT 1 FROM performance_schema.error_log \
    WHERE ERROR_CODE = 'MY-000035' AND LOGGED > NOW() - INTERVAL 60 SECOND LIMIT 1";

#[derive(Debug)]
pub(super) struct Activity {
    pub(super) logs: LogBytes,
    /// `None` unless it was requested.
    pub(super) diagnosis: Option<Diagnosis>,
}

/// What may explain a write that does not finish.
#[derive(Debug)]
pub(super) struct Diagnosis {
    pub(super) sessions: Result<Vec<Session>, MysqlError>,
    pub(super) disk_full: bool,
}

/// How much a sample includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    LogBytesOnly,
    WithDiagnosis,
}

/// Takes a sample of the server's activity. `limit` applies to each statement.
pub(super) async fn read(conn: &mut LazyConnection, detail: Detail, limit: Duration) -> Result<Activity, MysqlError> {
    let row = conn.row(&format!("SELECT {}", log_bytes::COLUMNS), limit).await?;
    let logs = log_bytes::parse(&row);
    if detail == Detail::LogBytesOnly {
        return Ok(Activity { logs, diagnosis: None });
    }

    let disk_full = conn.rows(DISK_FULL, limit).await.is_ok_and(|rows| !rows.is_empty());
    let sessions = match blockers::active_sessions(conn, limit).await {
        Err(error) if error.is_lock_wait() => return Err(error),
        sessions => sessions,
    };

    Ok(Activity {
        logs,
        diagnosis: Some(Diagnosis { sessions, disk_full }),
    })
}
