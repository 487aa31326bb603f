//! Waits for open transactions before a switchover disables writes.
//! [`crate::core::switchover::drain`] decides which.
//!
//! The source is `performance_schema.events_transactions_current`, which is enabled by default since 8.0.
//! `information_schema.INNODB_TRX` is cached for 100 ms, and lacks a transaction that has only run `BEGIN`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::core::switchover::drain::{Drain, NOTICE, Transaction};
use crate::model::records::SESSION_ATTRIBUTE;
use crate::model::time::Moment;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::ActionResult;
use crate::mysql::connection::{LazyConnection, Row, STATEMENT_TIMEOUT, literal};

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
pub(crate) enum ListError {
    #[error(
        "performance_schema does not track transactions; \
         hint: enable the instrument `transaction` and the consumer `events_transactions_current`"
    )]
    NotTracked,
    #[error(transparent)]
    Mysql(#[from] MysqlError),
}

/// See `MysqlAction::Drain`. `draining` is the last drain, and `notice` the shortest time that this one takes. If
/// transactions cannot be listed, clients get [`NOTICE`] to finish.
pub(crate) async fn wait(
    conn: &mut LazyConnection,
    other: &mut LazyConnection,
    draining: &mut Option<Draining>,
    announced: Moment,
    notice: Duration,
    limit: Duration,
) -> ActionResult {
    let entered = Instant::now();
    draining.take_if(|draining| draining.announced != announced);
    let Draining { started, drain, .. } =
        draining.get_or_insert_with(|| Draining { announced, started: entered, drain: Drain::default() });
    // Use both connections at once, because clients are already holding their work.
    let (rows, tracked) =
        tokio::join!(latest_transactions(conn, STATEMENT_TIMEOUT), require_tracking(other, STATEMENT_TIMEOUT));
    let (mut asked, mut sample) = (entered, tracked.and(rows.map_err(ListError::from)));
    loop {
        let elapsed = asked - *started;
        match sample {
            Ok(rows) if drain.observe(elapsed, &transactions(&rows)) && elapsed >= notice => return ActionResult::Done,
            Ok(_) if entered.elapsed() >= limit => return ActionResult::Draining,
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(event = "drain_untracked", %error, "cannot list open transactions; waiting {NOTICE:?}");
                sleep(NOTICE.saturating_sub(started.elapsed()).min(limit)).await;
                return ActionResult::Done;
            }
        }
        sleep(POLL_INTERVAL).await;
        asked = Instant::now();
        sample = latest_transactions(conn, STATEMENT_TIMEOUT).await.map_err(ListError::from);
    }
}

/// Counts the transactions that a drain would wait for now.
pub(crate) async fn count_open(conn: &mut LazyConnection, limit: Duration) -> Result<usize, ListError> {
    require_tracking(conn, limit).await?;
    Ok(transactions(&latest_transactions(conn, limit).await?).iter().filter(|transaction| transaction.open).count())
}

/// Returns the ids of the sessions that a router with `keep_sessions` will move. Any client can claim that.
pub(crate) async fn routed_sessions(conn: &mut LazyConnection) -> Result<BTreeSet<u64>, MysqlError> {
    let table = "performance_schema.session_connect_attrs";
    let sql = format!("SELECT PROCESSLIST_ID AS id FROM {table} WHERE ATTR_NAME = '{SESSION_ATTRIBUTE}'");
    Ok(conn.rows(&sql, STATEMENT_TIMEOUT).await?.iter().filter_map(|row| row.number("id")).collect())
}

async fn require_tracking(conn: &mut LazyConnection, limit: Duration) -> Result<(), ListError> {
    conn.row(IS_TRACKED, limit).await?.is_on("tracked").then_some(()).ok_or(ListError::NotTracked)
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
        Some(Transaction { session: row.number("session")?, number: row.number("number")?, open: row.is_on("open") })
    };
    rows.iter().filter_map(transaction).collect()
}
