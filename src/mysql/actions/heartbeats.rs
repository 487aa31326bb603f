//! Commits our server's errant heartbeats on the primary; see `core::roles::replica::heartbeats` for the
//! hazards. Also sets up heartbeat connections so that their transactions can be recognized.

use std::time::Duration;

use mysql_ha_core::model::gtid::GtidSet;

use super::control::{Control, READING_GTIDS};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, identifier, literal, within};

/// Timeout for all commits together. One that waits for semi-sync continues on the server, and a retry skips it.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens a heartbeat connection with binlog compression off, so that after a crash its transactions can be told from a
/// client's. `binlog_format` is unchanged, because row events would stop replicas that log statements (error 1666).
///
/// `limit` applies to the setup statement. Like the heartbeat, it can block on a healthy server
/// (`docs/internals/hazards.md#16-stuck-commits`).
pub(crate) async fn open(
    conn: &mut LazyConnection,
    login: Duration,
    limit: Duration,
) -> Result<&mut Connection, MysqlError> {
    let is_new = conn.id().is_none();
    let connection = conn.open(login).await?;
    // Continue if the variable is unknown or the account may not set it.
    if is_new
        && let Err(error) = connection
            .run("SET SESSION binlog_transaction_compression=OFF", limit)
            .await
        && error.is_connection_broken()
    {
        return Err(error);
    }
    Ok(connection)
}

/// Returns a statement that commits a marker, to get an acknowledgement. Markers with different `row`s do not wait for
/// each other's row lock.
pub(super) fn marker(schema: &str, row: impl std::fmt::Display, sequence: u32) -> String {
    format!(
        "REPLACE INTO {}.heartbeat (server_uuid, name, epoch, sequence, written_at) \
         VALUES ('marker-{row}', 'marker', 0, {sequence}, UTC_TIMESTAMP(6))",
        identifier(schema)
    )
}

/// See `MysqlAction::ReconcileHeartbeats`. A read-only primary rejects the write, and a retry skips
/// committed GTIDs. Only the first transaction writes the rows, because it may hold their locks while it waits for
/// semi-sync.
pub(crate) async fn commit_on_primary(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    set: &GtidSet,
) -> Result<ActionResult, ControlError> {
    let schema = identifier(&control.settings.schema);
    // Skip the primary's row, which it updates continuously.
    let sql = format!(
        "SELECT server_uuid, name, epoch, sequence, written_at FROM {schema}.heartbeat WHERE server_uuid <> {}",
        literal(server_uuid)
    );
    let rows = control
        .conn
        .rows(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("reading the local heartbeats")?;
    let rows = statement(&schema, &rows);
    let mut primary = control.connect_to(address, server_uuid).await?;
    let missing = primary.gtids(STATEMENT_TIMEOUT).await.doing(READING_GTIDS)?.lacks(set);
    let first = set.each().next();
    let committed = async {
        for gtid in missing.each() {
            let set_gtid = format!("SET gtid_next = {}", literal(&gtid));
            let change = if first.as_ref() == Some(&gtid) {
                rows.as_str()
            } else {
                "DO 0"
            };
            for sql in [
                set_gtid.as_str(),
                "BEGIN",
                change,
                "COMMIT",
                "SET gtid_next = AUTOMATIC",
            ] {
                primary.run(sql, COMMIT_TIMEOUT).await?;
            }
        }
        Ok(ActionResult::Done)
    };
    within(COMMIT_TIMEOUT, address, committed)
        .await
        .doing("committing this server's heartbeats on the primary")
}

/// Returns an upsert that never overwrites a newer row.
fn statement(schema: &str, rows: &[Row]) -> String {
    if rows.is_empty() {
        return "DO 0".to_owned();
    }
    let value = |row: &Row| {
        let text = |column| literal(&row.text_or_empty(column));
        let [server, name, written] = ["server_uuid", "name", "written_at"].map(text);
        let [epoch, sequence] = ["epoch", "sequence"].map(|column| row.number(column).unwrap_or(0));
        format!("({server}, {name}, {epoch}, {sequence}, {written})")
    };
    let newer =
        |column| format!("{column} = IF(new.written_at > heartbeat.written_at, new.{column}, heartbeat.{column})");
    format!(
        "INSERT INTO {schema}.heartbeat (server_uuid, name, epoch, sequence, written_at) VALUES {} AS new \
         ON DUPLICATE KEY UPDATE {}",
        rows.iter().map(value).collect::<Vec<_>>().join(", "),
        // Assign written_at last, because the other assignments compare against it.
        ["name", "epoch", "sequence", "written_at"].map(newer).join(", ")
    )
}
