//! Finds signs that a client writes without the binary log. MySQL counts no such writes, so none of this is a proof.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::{Connection, WAIT_TIMEOUT};
use mysql_ha_core::model::time::Wall;

/// Our own sessions and scripts write `:=`, which has another statement digest than `=`.
pub(crate) const DISABLE_LOGGING: &str = "SET SESSION sql_log_bin:=0";
pub(crate) const ENABLE_LOGGING: &str = "SET SESSION sql_log_bin:=1";

/// How many sessions a subcommand looks at. Each takes MySQL about a millisecond.
const MAX_SESSIONS: usize = 1000;

/// What MySQL has counted ("Performance Schema Statement Digests and Sampling" in the manual).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    /// When a client last set `sql_log_bin`. A dump does so at its start and at its end.
    pub last_set: Option<Wall>,
    /// False if digests are disabled, or their table is full.
    pub is_reliable: bool,
}

/// Reads the digest table, whose size `performance_schema_digests_size` limits.
pub(crate) async fn read_counter(conn: &mut Connection, limit: Duration) -> Result<Counter, MysqlError> {
    // While digests work, the agent's own probes keep the table fresh. The row without a digest counts the overflow.
    const SQL: &str = "SELECT CAST(MAX(IF(DIGEST_TEXT LIKE 'SET %' AND COUNT_STAR > SUM_ERRORS \
         AND LOWER(DIGEST_TEXT) LIKE '%`sql_log_bin` =%', LAST_SEEN, NULL)) AS DATETIME(6)) AS at, \
         COUNT(*) = COUNT(DIGEST) AND MAX(LAST_SEEN) > NOW() - INTERVAL 1 MINUTE AS is_reliable \
         FROM performance_schema.events_statements_summary_by_digest";

    let row = conn.row(SQL, limit).await?;
    Ok(Counter {
        last_set: row.time("at"),
        is_reliable: row.is_on("is_reliable"),
    })
}

/// Returns the ids of the clients' sessions on a writable server that have `sql_log_bin` off.
pub(crate) async fn session_ids(conn: &mut Connection, limit: Duration) -> Result<Vec<u64>, MysqlError> {
    Ok(sessions(conn, &[], MAX_SESSIONS, limit).await?.into_keys().collect())
}

/// Returns the clients' sessions on a writable server that have `sql_log_bin` off, each with the second in which it was
/// last active. Examines only `count` sessions: first the `known` ones, and then the most recently active.
pub(crate) async fn sessions(
    conn: &mut Connection,
    known: &[u64],
    count: usize,
    limit: Duration,
) -> Result<BTreeMap<u64, Wall>, MysqlError> {
    let known: String = known.iter().map(|id| format!(", {id}")).collect();
    // The subquery reads one thread at a time. `wait_timeout` identifies our own sessions, whatever their account.
    let sql = format!(
        "SELECT id, CAST(NOW() - INTERVAL idle SECOND AS DATETIME(6)) AS at FROM (\
            SELECT THREAD_ID, PROCESSLIST_ID AS id, IF(PROCESSLIST_COMMAND = 'Sleep', PROCESSLIST_TIME, 0) AS idle \
            FROM performance_schema.threads WHERE NOT @@global.read_only AND CONNECTION_TYPE IS NOT NULL \
            AND PROCESSLIST_COMMAND IN ('Sleep', 'Query', 'Execute') \
            ORDER BY id IN (0{known}) DESC, idle, RAND() LIMIT {count}) AS t \
         WHERE (SELECT COUNT(*) FROM performance_schema.variables_by_thread v WHERE v.THREAD_ID = t.THREAD_ID \
            AND (VARIABLE_NAME = 'sql_log_bin' AND VARIABLE_VALUE = 'OFF' \
            OR VARIABLE_NAME = 'wait_timeout' AND VARIABLE_VALUE <> '{WAIT_TIMEOUT}')) = 2"
    );
    let rows = conn.rows(&sql, limit).await.or_empty_if(MysqlError::is_denied)?;

    let mut last_active = BTreeMap::new();
    for row in &rows {
        if let Some(id) = row.number("id")
            && let Some(at) = row.time("at")
        {
            last_active.insert(id, at);
        }
    }
    Ok(last_active)
}
