//! Reverts our settings on a server that leaves the cluster. A replica must provably stop acknowledging before it
//! leaves the sync set (`docs/internals/protocol.md#sync-set`).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, identifier, literal};
use crate::mysql::replication::heartbeat_table::WRITER;
use crate::mysql::replication::semisync;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// Interval between reads of the primary's heartbeat.
const POLL: Duration = Duration::from_millis(100);

/// The variable that makes a replica acknowledge. At most one of these names exists.
const SEMI_SYNC: [&str; 2] = ["rpl_semi_sync_replica_enabled", "rpl_semi_sync_slave_enabled"];

/// A replica's state before it stopped acknowledging, saved for restoring it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Before {
    receiving: bool,
    acknowledging: bool,
}

/// Returns `@@server_uuid`.
pub(crate) async fn server_uuid(conn: &mut LazyConnection) -> Result<String, ControlError> {
    Ok(conn.state(STATEMENT_TIMEOUT).await.doing("reading server_uuid")?.uuid)
}

/// Returns whether the heartbeat table exists.
pub(crate) async fn has_heartbeats(conn: &mut LazyConnection, schema: &str) -> Result<bool, ControlError> {
    let sql = format!(
        "SELECT 1 FROM information_schema.TABLES WHERE TABLE_SCHEMA = {} AND TABLE_NAME = 'heartbeat'",
        literal(schema)
    );
    let tables = conn
        .rows(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("looking for the heartbeat table")?;
    Ok(!tables.is_empty())
}

/// Disables replica-side semi-sync and stops the IO thread, which would otherwise keep acknowledging
/// (`docs/internals/hazards.md#4-ack-after-vote`). Verifies both, and returns the previous state.
///
/// # Errors
/// See [`ControlError`]. It is safe to retry.
pub(crate) async fn stop_acknowledging(conn: &mut LazyConnection) -> Result<Before, ControlError> {
    let acknowledging = semisync::is_enabled(conn, SemiSync::replica).await? == Some(true);
    // An interrupted `leave` leaves only the applier running. Count that as replicating, so the IO thread is restarted.
    let receiving = threads(conn)
        .await?
        .is_some_and(|running| running.io || running.applier);

    semisync::set_replica(conn, false).await?;
    reset_persisted(conn, &SEMI_SYNC).await?;
    if threads(conn).await?.is_some() {
        conn.run("STOP REPLICA IO_THREAD", STATEMENT_TIMEOUT)
            .await
            .doing("stopping the IO thread")?;
    }

    let is_still_enabled = semisync::is_enabled(conn, SemiSync::replica).await? == Some(true);
    if is_still_enabled || threads(conn).await?.is_some_and(|running| running.io) {
        return Err(ControlError::NotInForce(
            "another client re-enabled semi-sync or restarted the IO thread".into(),
        ));
    }

    Ok(Before {
        receiving,
        acknowledging,
    })
}

/// Restores the IO thread's previous state. With `acknowledge`, also restores semi-sync.
pub(crate) async fn restore_receiving(
    conn: &mut LazyConnection,
    before: Before,
    acknowledge: bool,
) -> Result<(), ControlError> {
    if before.acknowledging && acknowledge {
        semisync::set_replica(conn, true).await?;
    }
    if before.receiving {
        conn.run("START REPLICA IO_THREAD", STATEMENT_TIMEOUT)
            .await
            .doing("starting the IO thread")?;
    }
    Ok(())
}

/// Commits a marker on the primary. A replica that re-enables semi-sync acknowledges earlier transactions only together
/// with a later one. Without the marker, commits could wait forever (`docs/internals/hazards.md#16-stuck-commits`).
pub(crate) async fn mark(primary: &mut LazyConnection, schema: &str) -> Result<(), ControlError> {
    // MySQL logs this statement even though it creates nothing.
    let sql = format!("CREATE DATABASE IF NOT EXISTS {}", identifier(schema));
    primary
        .run(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("committing a marker on the primary")
}

/// Waits for a heartbeat that starts after this call to commit, then returns the primary's `gtid_executed`. Such a
/// heartbeat was acknowledged by the other replicas. Returns `None` after `limit`.
pub(crate) async fn await_acknowledged_gtids(
    primary: &mut LazyConnection,
    schema: &str,
    limit: Duration,
) -> Result<Option<GtidSet>, ControlError> {
    let schema = identifier(schema);
    let sql =
        format!("SELECT sequence FROM {schema}.heartbeat WHERE {WRITER} = @@server_uuid ORDER BY written_at DESC");
    let deadline = Instant::now() + limit;

    let mut baseline = None;
    loop {
        let rows = primary
            .rows(&sql, STATEMENT_TIMEOUT)
            .await
            .doing("reading the primary's heartbeat")?;

        if let Some(sequence) = rows.first().and_then(|row| row.number("sequence")) {
            // An agent restart resets the sequence, so count from the lowest one seen.
            let lowest = baseline.unwrap_or(sequence).min(sequence);
            baseline = Some(lowest);

            // The next heartbeat may have started before this call. The one after it cannot have.
            if sequence >= lowest + 2 {
                break;
            }
        }

        if Instant::now() >= deadline {
            return Ok(None);
        }
        sleep(POLL).await;
    }

    let gtids = primary
        .gtids(STATEMENT_TIMEOUT)
        .await
        .doing("reading the primary's gtid_executed")?;
    Ok(Some(gtids.executed))
}

/// Resets the variables that the agent persisted. Their runtime values stay in effect until mysqld restarts.
pub(crate) async fn reset_persisted_variables(conn: &mut LazyConnection) -> Result<(), ControlError> {
    reset_persisted(conn, &["super_read_only", "read_only", "skip_replica_start"]).await?;
    reset_persisted(conn, &SEMI_SYNC).await
}

/// Cleans up the last member: disables semi-sync, then drops the heartbeat tables and, if no table is left, the schema.
pub(crate) async fn clean_up_primary(conn: &mut LazyConnection, schema: &str) -> Result<(), ControlError> {
    semisync::disable_source(conn).await?;

    let is_read_only = conn
        .is_on("super_read_only", STATEMENT_TIMEOUT)
        .await
        .doing("reading super_read_only")?;
    if is_read_only {
        return Err(ControlError::NotInForce(
            Message::new(format!("cannot drop schema {schema}: the server is read-only"))
                .with_hint("make the server writable, then drop the schema or run leave again"),
        ));
    }

    let name = identifier(schema);
    for table in ["heartbeat", "local"] {
        let sql = format!("DROP TABLE IF EXISTS {name}.{table}");
        conn.run(&sql, STATEMENT_TIMEOUT)
            .await
            .doing("dropping the heartbeat tables")?;
    }

    let sql = format!(
        "SELECT 1 FROM information_schema.TABLES WHERE TABLE_SCHEMA = {}",
        literal(schema)
    );
    let remaining_tables = conn
        .rows(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("listing the tables in the heartbeat schema")?;
    if remaining_tables.is_empty() {
        let sql = format!("DROP DATABASE IF EXISTS {name}");
        conn.run(&sql, STATEMENT_TIMEOUT)
            .await
            .doing("dropping the heartbeat schema")?;
    }
    Ok(())
}

async fn reset_persisted(conn: &mut LazyConnection, variables: &[&str]) -> Result<(), ControlError> {
    for variable in variables {
        let sql = format!("RESET PERSIST IF EXISTS {variable}");
        conn.run(&sql, STATEMENT_TIMEOUT)
            .await
            .doing("resetting persisted variables")?;
    }
    Ok(())
}

/// Which threads of a replication channel are running.
struct RunningThreads {
    /// Also true while the IO thread is connecting.
    io: bool,
    applier: bool,
}

/// Returns the threads of a channel whose IO thread runs, or else of the first one. Returns `None` without a channel.
async fn threads(conn: &mut LazyConnection) -> Result<Option<RunningThreads>, ControlError> {
    let channels = conn
        .rows("SHOW REPLICA STATUS", STATEMENT_TIMEOUT)
        .await
        .doing("reading the replication status")?;

    // Semi-sync is a server-wide setting, so a running IO thread counts whatever its channel.
    let receiving = channels
        .iter()
        .find(|row| row.text_or_empty("Replica_IO_Running") != "No");
    let Some(channel) = receiving.or(channels.first()) else {
        return Ok(None);
    };

    Ok(Some(RunningThreads {
        io: receiving.is_some(),
        applier: channel.text_or_empty("Replica_SQL_Running") == "Yes",
    }))
}
