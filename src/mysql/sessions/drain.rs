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
use crate::mysql::connection::{LazyConnection, Row, STATEMENT_TIMEOUT, literal};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{ROUTER_PREFIX, SESSION_ATTRIBUTE};
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::switchover::drain::{Drain, NOTICE, Transaction};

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

/// See `MysqlAction::Drain`. `draining` is the last drain. If transactions cannot be listed, clients get [`NOTICE`] to
/// finish.
pub(crate) async fn wait(
    conn: &mut LazyConnection,
    other: &mut LazyConnection,
    draining: &mut Option<Draining>,
    announced: Moment,
    limit: Duration,
) -> ActionResult {
    let entered = Instant::now();
    draining.take_if(|draining| draining.announced != announced);
    let Draining { started, drain, .. } = draining.get_or_insert_with(|| Draining {
        announced,
        started: entered,
        drain: Drain::default(),
    });
    // Use both connections at once, because clients are already holding their work.
    let (rows, tracked) = tokio::join!(
        latest_transactions(conn, STATEMENT_TIMEOUT),
        require_tracking(other, STATEMENT_TIMEOUT)
    );
    let (mut asked, mut sample) = (entered, tracked.and(rows.map_err(ListError::from)));
    loop {
        let is_drained = match &sample {
            Ok(rows) => drain.observe(asked - *started, &transactions(rows)),
            Err(_) => asked - *started >= NOTICE,
        };
        // A quiet session does not prove that its router has seen the announcement.
        if is_drained && !awaits_router(other).await.unwrap_or(false) {
            if let Err(error) = sample {
                tracing::warn!(event = "drain_untracked", %error, "cannot list open transactions; waited {NOTICE:?}");
            }
            return ActionResult::Done;
        } else if entered.elapsed() >= limit {
            return ActionResult::Draining;
        }
        sleep(POLL_INTERVAL).await;
        asked = Instant::now();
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
    Ok(transactions(&latest_transactions(conn, limit).await?)
        .iter()
        .filter(|transaction| transaction.open)
        .count())
}

/// Returns the ids of the sessions that a router with `keep_sessions` will move, by the router's name. Any client can
/// claim that. It returns none on a writable server.
pub(crate) async fn routed_sessions(conn: &mut LazyConnection) -> Result<BTreeMap<String, Vec<u64>>, MysqlError> {
    let sql = select_routed("PROCESSLIST_ID AS id, ATTR_VALUE AS router", "@@global.super_read_only");
    let mut sessions = BTreeMap::<_, Vec<_>>::new();
    for row in conn.rows(&sql, STATEMENT_TIMEOUT).await? {
        sessions
            .entry(row.text_or_empty("router").to_owned())
            .or_default()
            .extend(row.number("id"));
    }
    Ok(sessions)
}

/// Returns whether a router's write port has a session here, and has not acknowledged the drain.
async fn awaits_router(conn: &mut LazyConnection) -> Result<bool, MysqlError> {
    // Another value might not be a valid name for a lock.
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

fn select_routed(columns: &str, condition: &str) -> String {
    let table = "performance_schema.session_connect_attrs";
    format!("SELECT {columns} FROM {table} WHERE ATTR_NAME = '{SESSION_ATTRIBUTE}' AND {condition}")
}

async fn require_tracking(conn: &mut LazyConnection, limit: Duration) -> Result<(), ListError> {
    conn.row(IS_TRACKED, limit)
        .await?
        .is_on("tracked")
        .then_some(())
        .ok_or(ListError::NotTracked)
}

/// Lists the latest transaction of each client that is in one, or was active within a second or two.
async fn latest_transactions(conn: &mut LazyConnection, limit: Duration) -> Result<Vec<Row>, MysqlError> {
    // A prepared XA transaction stays ACTIVE here even after its commit (observed on 9.7). `super::xa` waits for those.
    // `USE INDEX ()` forces a hash join, as in `super::blockers`.
    let sql = format!(
        "SELECT t.PROCESSLIST_ID AS session, x.EVENT_ID AS number, t.PROCESSLIST_TIME AS seconds, \
         x.STATE = 'ACTIVE' AND x.AUTOCOMMIT = 'NO' AND (x.XID_GTRID IS NULL OR x.XA_STATE IN ('ACTIVE', 'IDLE')) AS open \
         FROM performance_schema.threads t USE INDEX () \
         JOIN performance_schema.events_transactions_current x USE INDEX () ON x.THREAD_ID = t.THREAD_ID \
         WHERE t.CONNECTION_TYPE IS NOT NULL AND t.PROCESSLIST_USER <> {} HAVING open OR seconds < 2",
        literal(conn.target().user())
    );
    conn.rows(&sql, limit).await
}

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
