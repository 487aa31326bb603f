//! Relaxes and restores `sync_binlog` and `innodb_flush_log_at_trx_commit` (`core::flushing`).
//!
//! Together they double the applier's speed. Either alone gains a third, and more applier threads add nothing (9.7, two
//! cores, sysbench `oltp_write_only`). Nothing is persisted, so a restarted mysqld has the operator's values.

use std::time::Duration;

use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal};

/// Each variable and its relaxed value. Every commit still writes both logs, so a crash of mysqld loses nothing.
const RELAXED: [(&str, u8); 2] = [("sync_binlog", 0), ("innodb_flush_log_at_trx_commit", 2)];

/// Timeout for the flush, which may have to write a whole binary log file.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// Executes `MysqlAction::RelaxFlushing`: gives each variable that is currently 1 its relaxed value.
pub(super) async fn relax(conn: &mut LazyConnection) -> Result<ActionResult, ControlError> {
    let sql = "SELECT UTC_TIMESTAMP(6) + INTERVAL 1 SECOND AS deadline";
    let row = conn
        .row(sql, STATEMENT_TIMEOUT)
        .await
        .doing("reading the server's clock")?;

    // A statement that timed out must not take effect after the restore.
    let in_time = format!("UTC_TIMESTAMP(6) < {}", literal(&row.text_or_empty("deadline")));
    let assignments = RELAXED.map(|(name, value)| {
        let value = format!("IF({in_time} AND @@global.{name} = 1, {value}, @@global.{name})");
        format!("GLOBAL {name} = CAST({value} AS UNSIGNED)")
    });

    conn.run(&format!("SET {}", assignments.join(", ")), STATEMENT_TIMEOUT)
        .await
        .doing("relaxing log flushing")?;
    Ok(ActionResult::Done)
}

/// Executes `MysqlAction::RestoreFlushing`: sets each variable that we relaxed back to 1, and syncs both logs.
pub(crate) async fn restore(conn: &mut LazyConnection) -> Result<ActionResult, ControlError> {
    const DOING: &str = "restoring log flushing";

    let user = literal(conn.target().user());
    for (name, value) in RELAXED {
        // A relaxed value is the operator's choice if another account or a restart has set it.
        let sql = format!(
            "SELECT @@global.{name} = {value} AND NOT EXISTS (SELECT 1 FROM performance_schema.variables_info \
             WHERE VARIABLE_NAME = '{name}' AND (VARIABLE_SOURCE <> 'DYNAMIC' OR SET_USER <> {user})) AS ours"
        );
        let relaxed_by_us = conn
            .subqueries(&sql, STATEMENT_TIMEOUT)
            .await
            .doing(DOING)?
            .is_on("ours");
        if relaxed_by_us {
            conn.run(&format!("SET GLOBAL {name} = 1"), STATEMENT_TIMEOUT)
                .await
                .doing(DOING)?;
        }
    }

    // Rotation syncs the old binary log file. With LOCAL, the statement is neither logged nor replicated.
    conn.run("FLUSH LOCAL ENGINE LOGS, BINARY LOGS", FLUSH_TIMEOUT)
        .await
        .doing("flushing the logs")?;
    Ok(ActionResult::Done)
}
