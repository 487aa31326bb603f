//! Rolls back a transaction that was only partly received when the IO thread stopped.
//!
//! The applier starts a transaction before its end has arrived, and holds its locks while it waits for the rest. A
//! replica rolls it back when it connects to a source again. A server that is promoted never does.
//!
//! `STOP REPLICA` does not help: a multithreaded applier waits a minute for the rest and blocks other replication
//! statements meanwhile. `KILL` takes effect at once, unless a `STOP REPLICA` overtakes it (seen on 8.0.33 and 9.7).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::control::Control;
use crate::mysql::connection::literal;
use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;

/// How long one call waits for the rollback, whose duration grows with the transaction.
const WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);

/// Kills the applier if it is inside a transaction. Returns false if the rollback is still running after [`WAIT`].
///
/// The IO thread must be stopped and every complete transaction applied. The transaction that remains was never
/// acknowledged by this server.
pub(crate) async fn roll_back(control: &mut Control) -> Result<bool, ControlError> {
    let deadline = Instant::now() + WAIT;
    let mut killed = false;

    while let Some(status) = control.replica_status().await?
        && status.is_on("Replica_SQL_Running")
    {
        if !killed {
            let applier_state = status.text_or_empty("Replica_SQL_Running_State");
            let threads = threads_in_transaction(control, &status.text_or_empty("Channel_Name")).await?;
            if !threads.is_empty() {
                tracing::info!(
                    event = "partial_transaction",
                    "rolling back a partly received transaction"
                );
                control.conn.kill(threads).await.doing("stopping the applier")?;
                killed = true;
            } else if applier_state.contains("has read all relay log") {
                // The applier is idle, so there is nothing to roll back.
                return Ok(true);
            }
        }

        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(POLL).await;
    }
    Ok(true)
}

/// Returns the connection ids of the channel's applier threads that have started a transaction.
async fn threads_in_transaction(control: &mut Control, channel: &str) -> Result<Vec<u64>, ControlError> {
    let select = |role: &str, column: &str| {
        format!(
            "SELECT PROCESSLIST_ID AS id FROM performance_schema.replication_applier_status_by_{role} \
             JOIN performance_schema.threads USING (THREAD_ID) WHERE CHANNEL_NAME = {} AND {column} <> ''",
            literal(channel)
        )
    };
    let sql = [
        select("worker", "APPLYING_TRANSACTION"),
        select("coordinator", "PROCESSING_TRANSACTION"),
    ]
    .join(" UNION ALL ");

    let rows = control.rows(&sql, "checking for a partly received transaction").await?;
    Ok(rows.iter().filter_map(|row| row.number("id")).collect())
}

/// Like [`roll_back`], but fails while the rollback runs. Call it before `STOP REPLICA`.
pub(crate) async fn ensure_rolled_back(control: &mut Control) -> Result<(), ControlError> {
    if roll_back(control).await? {
        return Ok(());
    }
    Err(ControlError::Replication(
        "the applier is still rolling back a partly received transaction".into(),
    ))
}
