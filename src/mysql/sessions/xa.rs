//! Drains XA transactions during a switchover.
//!
//! `super_read_only` allows `XA PREPARE` and `XA COMMIT` of a transaction that started earlier (observed on 9.7). A
//! commit after the final GTID set is read would be lost, and the old primary would diverge. New transactions cannot
//! write, so the switchover waits for the open ones before it reads the set:
//!
//! - A recently prepared transaction is awaited, because its transaction manager should finish it soon.
//! - One prepared for seconds may be abandoned, and prevents the switchover ([`count_abandoned`]).
//! - An unprepared one is killed after half of the timeout. So are other write transactions, which cannot commit
//!   anyway.
//!
//! A fence has no time to wait, so it sets `offline_mode` instead.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};

/// Poll interval. InnoDB refreshes `INNODB_TRX` only after 100 ms without a read.
const POLL: Duration = Duration::from_millis(110);
/// Matches transactions without a session: prepared, or recovered after a crash.
const DETACHED: &str = "trx_mysql_thread_id = 0 AND trx_state <> 'ROLLING BACK'";

/// Returns whether `XA START` has run since mysqld started.
async fn was_started(conn: &mut LazyConnection) -> Result<bool, MysqlError> {
    let row = conn
        .row("SHOW GLOBAL STATUS LIKE 'Com_xa_start'", STATEMENT_TIMEOUT)
        .await?;
    Ok(row.number("Value").is_none_or(|count| count > 0))
}

/// Returns whether XA was used since startup, or an earlier transaction is still prepared.
pub(crate) async fn is_used(conn: &mut LazyConnection) -> Result<bool, MysqlError> {
    Ok(was_started(conn).await? || count(conn, DETACHED).await? > 0)
}

/// Counts prepared transactions that are old enough to look abandoned.
pub(crate) async fn count_abandoned(conn: &mut LazyConnection) -> Result<u64, MysqlError> {
    let is_abandoned =
        format!("{DETACHED} AND trx_started < CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', 'SYSTEM') - INTERVAL 2 SECOND");
    count(conn, &is_abandoned).await
}

/// Counts the InnoDB transactions that meet the SQL `condition`.
async fn count(conn: &mut LazyConnection, condition: &str) -> Result<u64, MysqlError> {
    let sql = format!("SELECT COUNT(*) AS open FROM information_schema.INNODB_TRX WHERE {condition}");
    Ok(conn.row(&sql, STATEMENT_TIMEOUT).await?.number("open").unwrap_or(0))
}

/// Waits until no transaction can commit on a read-only server. Returns `false` unless confirmed within `limit`.
pub(crate) async fn drain(conn: &mut LazyConnection, limit: Duration) -> Result<bool, MysqlError> {
    let drained = await_drained(conn, limit).await;
    conn.run("COMMIT", STATEMENT_TIMEOUT).await?;
    drained
}

/// Returns whether all write transactions end within `limit`. Kills their sessions after half of that time. Starts a
/// transaction on `conn`, which the caller must end.
///
/// `INNODB_TRX` stays cached while any client reads it at least every 100 ms. A result therefore counts only if it
/// includes our own transaction, which starts after read-only.
async fn await_drained(conn: &mut LazyConnection, limit: Duration) -> Result<bool, MysqlError> {
    let started = Instant::now();
    conn.run("START TRANSACTION WITH CONSISTENT SNAPSHOT", STATEMENT_TIMEOUT)
        .await?;
    let sql = format!(
        "SELECT trx_mysql_thread_id AS id, trx_mysql_thread_id = CONNECTION_ID() AS own \
         FROM information_schema.INNODB_TRX \
         WHERE trx_rows_modified > 0 OR trx_mysql_thread_id = CONNECTION_ID() OR ({DETACHED})"
    );

    let mut killed = false;
    loop {
        let mut open = conn.rows(&sql, STATEMENT_TIMEOUT).await?;
        let is_fresh = open.iter().any(|row| row.is_on("own"));
        open.retain(|row| !row.is_on("own"));

        let drained = is_fresh && open.is_empty();
        if drained || started.elapsed() >= limit {
            return Ok(drained);
        }

        if !killed && started.elapsed() >= limit / 2 {
            // A detached transaction has id 0, and no session to kill.
            let ids = open.iter().filter_map(|row| row.number("id"));
            conn.kill(ids.filter(|id| *id != 0).collect()).await?;
            killed = true;
        }
        sleep(POLL).await;
    }
}
