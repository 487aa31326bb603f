//! Controls semi-sync. The source side is enabled before a `lossless` primary becomes writable, and disabled on
//! replicas. The replica side is enabled only on sync set members, while they replicate from the primary.
//!
//! With source-side semi-sync enabled, a replica's applier waits for acknowledgements that never come (seen on 9.7).
//! Disabling it while commits wait makes them return OK unacknowledged
//! (`docs/internals/hazards.md#10-released-commits`). The replica-side setting takes effect only when the IO thread
//! starts (`docs/internals/hazards.md#4-ack-after-vote`).

use std::time::Duration;

use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, Row, STATEMENT_TIMEOUT};
use crate::mysql::sessions::blockers;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;

/// The maximum semi-sync timeout, which is infinite in practice. The default falls back to asynchronous replication
/// after 10 s (`docs/internals/hazards.md#9-semi-sync-fallback`).
pub(crate) const INFINITE_TIMEOUT: u32 = u32::MAX;

/// The source side or the replica side: maps a generation to the name of its plugin.
pub(crate) type Side = fn(SemiSync) -> &'static str;

/// Tries a statement with the new variable names, then the old ones, which is faster than looking up the plugin.
/// Returns its rows, or `None` if no plugin is loaded.
async fn try_generations(
    conn: &mut LazyConnection,
    doing: &'static str,
    statement: impl Fn(SemiSync) -> String,
) -> Result<Option<Vec<Row>>, ControlError> {
    for generation in [SemiSync::New, SemiSync::Old] {
        match conn.rows(&statement(generation), STATEMENT_TIMEOUT).await {
            Err(error) if error.code() == Some(code::UNKNOWN_VARIABLE) => {}
            result => return result.doing(doing).map(Some),
        }
    }
    Ok(None)
}

/// Returns whether a side is enabled, or `None` if its plugin is not loaded.
pub(crate) async fn is_enabled(conn: &mut LazyConnection, side: Side) -> Result<Option<bool>, ControlError> {
    let select = |generation| format!("SELECT @@global.{}_enabled AS enabled", side(generation));
    let rows = try_generations(conn, "reading the semi-sync settings", select).await?;
    Ok(rows.map(|rows| rows.first().is_some_and(|row| row.is_on("enabled"))))
}

/// SQL that tests whether mysqld would restart read-only, with replication stopped and replica-side semi-sync off.
/// Persisted values need `persisted_globals_load`, and the command line overrides them. Leftover values of uninstalled
/// plugins are ignored.
macro_rules! restarts_read_only {
    () => {
        "@@global.persisted_globals_load AND (SELECT COUNT(*) = 3 FROM performance_schema.persisted_variables \
         WHERE VARIABLE_VALUE IN ('ON', '1') \
         AND VARIABLE_NAME IN ('super_read_only', 'read_only', 'skip_replica_start')) \
         AND NOT EXISTS (SELECT 1 FROM performance_schema.variables_info WHERE VARIABLE_SOURCE = 'COMMAND_LINE' \
          AND (VARIABLE_NAME IN ('super_read_only', 'read_only') \
           OR (VARIABLE_NAME IN ('skip_replica_start', 'skip_slave_start') AND NOT @@global.skip_replica_start))) \
         AND NOT EXISTS (SELECT 1 FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE' AND ( \
         (PLUGIN_NAME = 'rpl_semi_sync_replica' AND NOT EXISTS (SELECT 1 FROM performance_schema.persisted_variables \
          WHERE VARIABLE_NAME = 'rpl_semi_sync_replica_enabled' AND VARIABLE_VALUE IN ('OFF', '0'))) \
         OR (PLUGIN_NAME = 'rpl_semi_sync_slave' AND NOT EXISTS (SELECT 1 FROM performance_schema.persisted_variables \
          WHERE VARIABLE_NAME = 'rpl_semi_sync_slave_enabled' AND VARIABLE_VALUE IN ('OFF', '0')))))"
    };
}
pub(crate) use restarts_read_only;

/// Makes every commit wait indefinitely for `count` acknowledgements (`AFTER_SYNC`). 0 disables semi-sync.
pub(crate) async fn await_acknowledgements(
    conn: &mut LazyConnection,
    count: u32,
) -> Result<ActionResult, ControlError> {
    if count == 0 {
        // The cluster is already recorded as degraded, so waiting commits may return.
        set_source_off(conn, "disabling semi-sync").await?;
        return Ok(ActionResult::Done);
    }

    match try_generations(conn, "enabling semi-sync", |generation| source_on(generation, count)).await? {
        Some(_) => Ok(ActionResult::Done),
        None => Err(ControlError::NotInForce(findings::semi_sync_missing())),
    }
}

/// Returns the statement that enables source-side semi-sync. It also sets `binlog_error_action`: with `IGNORE_ERROR`, a
/// failure of the binary log stops logging, and commits then return without waiting.
fn source_on(generation: SemiSync, count: u32) -> String {
    let prefix = generation.source();
    let replica = generation.replica_term();
    format!(
        "SET GLOBAL {prefix}_timeout={INFINITE_TIMEOUT}, GLOBAL {prefix}_wait_no_{replica}=ON, \
         GLOBAL {prefix}_wait_for_{replica}_count={count}, GLOBAL {prefix}_wait_point=AFTER_SYNC, \
         GLOBAL binlog_error_action=ABORT_SERVER, GLOBAL {prefix}_enabled=ON"
    )
}

/// Disables source-side semi-sync, which releases any waiting commits. Does nothing if the plugin is not loaded.
async fn set_source_off(conn: &mut LazyConnection, doing: &'static str) -> Result<(), ControlError> {
    let statement = |generation: SemiSync| format!("SET GLOBAL {}_enabled=OFF", generation.source());
    try_generations(conn, doing, statement).await?;
    Ok(())
}

/// Disables source-side semi-sync, unless the same statement finds a commit waiting. Returns whether it is off then.
pub(crate) async fn disable_source_unless_commits_wait(conn: &mut LazyConnection) -> Result<bool, ControlError> {
    let statement = |generation: SemiSync| {
        format!(
            "SET GLOBAL {0}_enabled=(SELECT VARIABLE_VALUE <> '0' FROM performance_schema.global_status \
             WHERE VARIABLE_NAME = '{0}_wait_sessions')",
            generation.source()
        )
    };
    try_generations(conn, "resetting semi-sync", statement).await?;
    Ok(is_enabled(conn, SemiSync::source).await? == Some(false))
}

/// Disables source-side semi-sync on a server that becomes a replica. Fails if a commit is waiting.
pub(crate) async fn disable_source(conn: &mut LazyConnection) -> Result<(), ControlError> {
    let source_is_enabled = check_no_waiting_commits(conn).await?;
    if !source_is_enabled {
        return Ok(());
    }
    set_source_off(conn, "disabling source-side semi-sync on a replica").await
}

/// Returns whether source-side semi-sync is enabled. Fails if a commit is waiting for an acknowledgement.
pub(crate) async fn check_no_waiting_commits(conn: &mut LazyConnection) -> Result<bool, ControlError> {
    if is_enabled(conn, SemiSync::source).await? != Some(true) {
        return Ok(false);
    }

    let waiting = waiting_commits(conn, STATEMENT_TIMEOUT)
        .await
        .doing("checking for waiting commits")?;
    if waiting > 0 {
        return Err(ControlError::NotInForce(
            Message::new("commits are waiting for a semi-sync acknowledgement that cannot arrive")
                .with_hint("kill -9 mysqld and restart it (a clean shutdown would report them as committed)"),
        ));
    }
    Ok(true)
}

/// Counts the commits that would return OK if they were released without an acknowledgement.
///
/// `super_read_only` takes effect only after all commits have ended. What waits on a read-only server began later: a
/// maintenance statement or an `XA COMMIT`. Such clients are disconnected instead of counted, or any of them could keep
/// a former primary from rejoining.
pub(crate) async fn waiting_commits(conn: &mut LazyConnection, limit: Duration) -> Result<usize, MysqlError> {
    let is_read_only = conn.state(limit).await?.fenced;
    let sessions = blockers::sessions(conn, limit).await?;
    let waiting = sessions.iter().filter(|session| session.waits_for_ack()).count();
    if waiting == 0 || !is_read_only {
        return Ok(waiting);
    }

    let clients = sessions
        .iter()
        .filter(|session| session.is_committing() && !session.is_system);
    conn.kill(clients.map(|session| session.id).collect()).await?;
    Ok(0)
}

/// Sets replica-side semi-sync for the next start of the IO thread. Does nothing without the plugin, which is only
/// loaded once the server replicates (`actions::plugins::load`).
pub(crate) async fn set_replica(conn: &mut LazyConnection, on: bool) -> Result<(), ControlError> {
    let value = if on { "ON" } else { "OFF" };
    let statement = |generation: SemiSync| format!("SET GLOBAL {}_enabled={value}", generation.replica());
    try_generations(conn, "configuring replica-side semi-sync", statement).await?;
    Ok(())
}

/// Overrides my.cnf, so that a restarted replica cannot acknowledge before it is in the sync set.
pub(crate) async fn persist_replica_off(conn: &mut LazyConnection) -> Result<(), ControlError> {
    let statement = |generation: SemiSync| format!("SET PERSIST_ONLY {}_enabled=OFF", generation.replica());
    try_generations(conn, "persisting replica-side semi-sync as OFF", statement).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names from "Semisynchronous Replication Installation and Configuration" in the 8.0 manual. 9.x lacks the old
    /// plugins.
    #[test]
    fn old_plugins_use_the_old_variable_names() {
        assert_eq!(
            source_on(SemiSync::Old, 2),
            "SET GLOBAL rpl_semi_sync_master_timeout=4294967295, GLOBAL rpl_semi_sync_master_wait_no_slave=ON, \
             GLOBAL rpl_semi_sync_master_wait_for_slave_count=2, GLOBAL rpl_semi_sync_master_wait_point=AFTER_SYNC, \
             GLOBAL binlog_error_action=ABORT_SERVER, GLOBAL rpl_semi_sync_master_enabled=ON"
        );
    }
}
