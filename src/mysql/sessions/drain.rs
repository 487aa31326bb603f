//! Waits for open transactions before a switchover disables writes.
//! [`mysql_ha_core::switchover::drain`] decides which.
//!
//! The source is `performance_schema.events_transactions_current`, which is enabled by default since 8.0.
//! `information_schema.INNODB_TRX` is cached for 100 ms, and lacks a transaction that has only run `BEGIN`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::blockers::is_dump_thread;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::ActionResult;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, Row, STATEMENT_TIMEOUT, literal};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{ROUTER_PREFIX, SESSION_ATTRIBUTE};
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timers::switchover::NOTICE;
use mysql_ha_core::switchover::drain::{Drain, Transaction};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

const IS_TRACKED: &str = "SELECT (SELECT COUNT(*) FROM performance_schema.setup_consumers WHERE ENABLED = 'YES' \
     AND NAME IN ('global_instrumentation', 'thread_instrumentation', 'events_transactions_current')) = 3 \
     AND (SELECT ENABLED = 'YES' FROM performance_schema.setup_instruments WHERE NAME = 'transaction') AS tracked";

/// The drain that began at `announced`.
#[derive(Debug)]
pub(crate) struct Draining {
    announced: Moment,
    started: Instant,
    drain: Drain,
}

/// Why open transactions cannot be listed.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(crate) enum ListError {
    NotTracked,
    Mysql(#[from] MysqlError),
}

impl ListError {
    /// Returns the error with its hints.
    pub(crate) fn message(&self) -> Message {
        match self {
            Self::NotTracked => Message::new("performance_schema does not track transactions")
                .with_hint("enable the instrument `transaction` and the consumer `events_transactions_current`"),
            Self::Mysql(error) => error.message(),
        }
    }
}

impl From<ListError> for Message {
    fn from(error: ListError) -> Self {
        error.message()
    }
}

/// Executes `MysqlAction::Drain`: waits up to `limit` for open transactions to end and for routers to acknowledge.
/// Returns `Draining` if the time runs out. If transactions cannot be listed, clients get [`NOTICE`] to finish.
///
/// `draining` keeps the progress between calls. A different `announced` starts a new drain.
pub(crate) async fn wait(
    conn: &mut LazyConnection,
    second_conn: &mut LazyConnection,
    draining: &mut Option<Draining>,
    announced: Moment,
    limit: Duration,
) -> ActionResult {
    let called_at = Instant::now();
    if draining.as_ref().is_some_and(|last| last.announced != announced) {
        *draining = None;
    }
    let draining = draining.get_or_insert_with(|| Draining {
        announced,
        started: called_at,
        drain: Drain::default(),
    });

    // Use both connections at once, because clients are already holding their work.
    let (rows, tracked) = tokio::join!(
        latest_transactions(conn, STATEMENT_TIMEOUT),
        require_tracking(second_conn, STATEMENT_TIMEOUT)
    );
    let mut sample = tracked.and(rows.map_err(ListError::from));
    let mut sampled_at = called_at;

    loop {
        let drain_time = sampled_at - draining.started;
        let is_drained = match &sample {
            Ok(rows) => draining.drain.observe(drain_time, &transactions(rows)),
            Err(_) => drain_time >= NOTICE,
        };

        // A quiet session does not prove that its router has seen the announcement.
        if is_drained && !awaits_router(second_conn).await.unwrap_or(false) {
            if let Err(error) = sample {
                tracing::warn!(event = "drain_untracked", %error, "cannot list open transactions; waited {NOTICE:?}");
            }
            return ActionResult::Done;
        }
        if called_at.elapsed() >= limit {
            return ActionResult::Draining;
        }

        sleep(POLL_INTERVAL).await;
        sampled_at = Instant::now();
        if sample.is_ok() {
            sample = latest_transactions(conn, STATEMENT_TIMEOUT)
                .await
                .map_err(ListError::from);
        }
    }
}

/// Counts the transactions that a drain would wait for now.
pub(crate) async fn count_open(conn: &mut LazyConnection, limit: Duration) -> Result<usize, ListError> {
    require_tracking(conn, limit).await?;

    let latest = transactions(&latest_transactions(conn, limit).await?);
    Ok(latest.iter().filter(|transaction| transaction.open).count())
}

/// Returns the ids of the sessions that a router with `keep_sessions` will move, by the router's name. Any client can
/// claim to be a router. The result is empty on a writable server.
pub(crate) async fn routed_sessions(conn: &mut LazyConnection) -> Result<BTreeMap<String, Vec<u64>>, MysqlError> {
    let sql = select_routed("PROCESSLIST_ID AS id, ATTR_VALUE AS router", "@@global.super_read_only");

    let mut sessions = BTreeMap::<_, Vec<_>>::new();
    for row in conn.rows(&sql, STATEMENT_TIMEOUT).await? {
        let ids = sessions.entry(row.text_or_empty("router")).or_default();
        ids.extend(row.number("id"));
    }
    Ok(sessions)
}

/// Returns whether a router's write port has a session here, and has not acknowledged the drain.
async fn awaits_router(conn: &mut LazyConnection) -> Result<bool, MysqlError> {
    // A router acknowledges by taking the lock of its name. Check the name's format, or it might be invalid for a lock.
    let is_free = format!("IF(router REGEXP '^{ROUTER_PREFIX}[0-9a-f]{{16}}$', IS_FREE_LOCK(router), FALSE)");

    // A session that streams the binary log cannot acknowledge, and writes nothing.
    let takes_commands = concat!(
        "PROCESSLIST_ID NOT IN (SELECT t.PROCESSLIST_ID FROM performance_schema.threads t WHERE ",
        is_dump_thread!(),
        ")"
    );

    let routers = select_routed("DISTINCT ATTR_VALUE AS router", takes_commands);
    let sql = format!("SELECT 1 FROM ({routers}) r WHERE {is_free}");
    Ok(!conn.rows(&sql, STATEMENT_TIMEOUT).await?.is_empty())
}

/// Returns a query for the sessions that have a router's connection attribute and meet the SQL `condition`.
fn select_routed(columns: &str, condition: &str) -> String {
    let table = "performance_schema.session_connect_attrs";
    format!("SELECT {columns} FROM {table} WHERE ATTR_NAME = '{SESSION_ATTRIBUTE}' AND {condition}")
}

/// Fails unless `performance_schema` tracks transactions.
async fn require_tracking(conn: &mut LazyConnection, limit: Duration) -> Result<(), ListError> {
    let row = conn.subqueries(IS_TRACKED, limit).await?;
    if !row.is_on("tracked") {
        return Err(ListError::NotTracked);
    }
    Ok(())
}

/// Lists the latest transaction of each client that is in one, or was active within a second or two.
async fn latest_transactions(conn: &mut LazyConnection, limit: Duration) -> Result<Vec<Row>, MysqlError> {
    // A prepared XA transaction stays ACTIVE here even after its commit (observed on 9.7). `super::xa` waits for
    // those. `USE INDEX ()` forces a hash join, as in `super::blockers`.
    let sql = format!(
        "SELECT t.PROCESSLIST_ID AS session, x.EVENT_ID AS number, t.PROCESSLIST_TIME AS seconds, \
         x.STATE = 'ACTIVE' \
         AND x.AUTOCOMMIT = 'NO' AND (x.XID_GTRID IS NULL OR x.XA_STATE IN ('ACTIVE', 'IDLE')) AS open \
         FROM performance_schema.threads t USE INDEX () \
         JOIN performance_schema.events_transactions_current x USE INDEX () ON x.THREAD_ID = t.THREAD_ID \
         WHERE t.CONNECTION_TYPE IS NOT NULL AND t.PROCESSLIST_USER <> {} HAVING open OR seconds < 2",
        literal(conn.target().user())
    );
    conn.rows(&sql, limit).await
}

/// Parses the rows of [`latest_transactions`].
fn transactions(rows: &[Row]) -> BTreeSet<Transaction> {
    let transaction = |row: &Row| {
        Some(Transaction {
            session: row.number("session")?,
            number: row.number("number")?,
            open: row.is_on("open"),
        })
    };
    rows.iter().filter_map(transaction).collect()
}
