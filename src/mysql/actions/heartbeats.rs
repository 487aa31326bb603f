//! Opens heartbeat connections, and reconciles errant heartbeats (`core::roles::replica::heartbeats`).

use std::time::Duration;

use mysql_ha_core::model::gtid::GtidSet;

use super::control::Control;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::{Connection, LazyConnection, literal, within};
use crate::mysql::replication::heartbeat_table;

/// Timeout for all commits together. One that waits for semi-sync continues on the server, and a retry skips it.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens a heartbeat connection with binlog compression off, so that after a crash its transactions can be told from a
/// client's. `binlog_format` is unchanged, because row events would stop replicas that log statements (error 1666).
///
/// `login` is the timeout for connecting, and `limit` for the setup statement. Like the heartbeat, that statement can
/// block on a healthy server (`docs/internals/hazards.md#16-stuck-commits`).
pub(crate) async fn open(
    conn: &mut LazyConnection,
    login: Duration,
    limit: Duration,
) -> Result<&mut Connection, MysqlError> {
    let is_new = conn.id().is_none();
    let connection = conn.open(login).await?;
    if !is_new {
        return Ok(connection);
    }

    let setup = "SET SESSION binlog_transaction_compression=OFF";
    match connection.run(setup, limit).await {
        Err(error) if error.is_connection_broken() => Err(error),
        // Continue if the variable is unknown or the account may not set it.
        _ => Ok(connection),
    }
}

/// Executes `MysqlAction::ReconcileHeartbeats`: commits a marker for each GTID of `set` on the primary at `address`.
///
/// A read-only primary rejects the write, and a retry skips committed GTIDs.
pub(crate) async fn commit_on_primary(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    set: &GtidSet,
) -> Result<ActionResult, ControlError> {
    let mut primary = control
        .unless_interrupted(control.connect_to(address, server_uuid))
        .await?;
    let missing = control.gtids_of_primary(&mut primary).await?.lacks(set);

    let commit_all = async {
        for gtid in missing.each() {
            let set_gtid = format!("SET gtid_next = {}", literal(&gtid));
            let marker = heartbeat_table::marker(&control.settings.schema);
            for sql in [&set_gtid, &marker, "SET gtid_next = AUTOMATIC"] {
                primary.run(sql, COMMIT_TIMEOUT).await?;
            }
        }
        Ok(ActionResult::Done)
    };

    within(COMMIT_TIMEOUT, address, commit_all)
        .await
        .doing("committing this server's heartbeats on the primary")
}
