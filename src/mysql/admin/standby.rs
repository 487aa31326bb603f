//! What the `standby` subcommands read from a server.

use std::time::Duration;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, Row, STATEMENT_TIMEOUT};

/// Returns whether the server has no schema besides MySQL's own and the `heartbeat` schema. Any global privilege shows
/// all of them ("SHOW DATABASES Statement" in the manual).
pub(crate) async fn is_empty(conn: &mut LazyConnection, heartbeat: &str) -> Result<bool, MysqlError> {
    let known = ["mysql", "sys", "information_schema", "performance_schema", heartbeat];
    let schemas = conn.rows("SHOW DATABASES", STATEMENT_TIMEOUT).await?;
    Ok(schemas
        .iter()
        .filter_map(Row::first_text)
        .all(|name| known.contains(&name.as_str())))
}

pub(crate) async fn version(conn: &mut LazyConnection) -> Result<String, MysqlError> {
    let row = conn.row("SELECT @@version AS version", STATEMENT_TIMEOUT).await?;
    Ok(row.text_or_empty("version"))
}

/// Returns the last GTID in the relay log, and the time since its original commit by this server's clock. Returns
/// `None` if the server reports no such transaction.
pub(crate) async fn last_received(conn: &mut LazyConnection) -> Result<Option<(String, Duration)>, MysqlError> {
    const SQL: &str = "SELECT gtid, GREATEST(0, TIMESTAMPDIFF(MICROSECOND, at, NOW(6))) AS age FROM (\
         SELECT LAST_QUEUED_TRANSACTION AS gtid, LAST_QUEUED_TRANSACTION_ORIGINAL_COMMIT_TIMESTAMP AS at \
         FROM performance_schema.replication_connection_status UNION ALL \
         SELECT LAST_APPLIED_TRANSACTION, LAST_APPLIED_TRANSACTION_ORIGINAL_COMMIT_TIMESTAMP \
         FROM performance_schema.replication_applier_status_by_worker) AS seen \
         WHERE gtid <> '' ORDER BY at DESC LIMIT 1";

    gtid_and_age(conn, SQL).await
}

/// Like [`last_received`], for the last transaction that the applier has committed.
pub(crate) async fn last_applied(conn: &mut LazyConnection) -> Result<Option<(String, Duration)>, MysqlError> {
    const SQL: &str = "SELECT LAST_APPLIED_TRANSACTION AS gtid, \
         GREATEST(0, TIMESTAMPDIFF(MICROSECOND, LAST_APPLIED_TRANSACTION_ORIGINAL_COMMIT_TIMESTAMP, NOW(6))) AS age \
         FROM performance_schema.replication_applier_status_by_worker \
         WHERE LAST_APPLIED_TRANSACTION <> '' ORDER BY age LIMIT 1";

    gtid_and_age(conn, SQL).await
}

async fn gtid_and_age(conn: &mut LazyConnection, sql: &str) -> Result<Option<(String, Duration)>, MysqlError> {
    let rows = conn.rows(sql, STATEMENT_TIMEOUT).await?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };

    let age = row.number("age").map(Duration::from_micros);
    Ok(row.text("gtid").zip(age))
}
