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

const DO_NOTHING: &str = "DO 0";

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

/// Returns a statement that commits a marker, to get an acknowledgement. Markers with different `row`s do not wait for
/// each other's row lock.
pub(super) fn marker(schema: &str, row: impl std::fmt::Display, sequence: u32) -> String {
    format!(
        "REPLACE INTO {}.heartbeat (server_uuid, name, epoch, sequence, written_at) \
         VALUES ('marker-{row}', 'marker', 0, {sequence}, UTC_TIMESTAMP(6))",
        identifier(schema)
    )
}

/// Executes `MysqlAction::ReconcileHeartbeats`: commits the GTIDs of `set` on the primary at `address`.
///
/// A read-only primary rejects the write, and a retry skips committed GTIDs. Only the first transaction writes the
/// heartbeat rows, because it may hold their locks while it waits for semi-sync.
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
    let rows = control.rows(&sql, "reading the local heartbeats").await?;
    let upsert = upsert_statement(&schema, &rows);

    let mut primary = control.connect_to(address, server_uuid).await?;
    let missing = primary.gtids(STATEMENT_TIMEOUT).await.doing(READING_GTIDS)?.lacks(set);
    let first = set.each().next();

    let commit_all = async {
        for gtid in missing.each() {
            let set_gtid = format!("SET gtid_next = {}", literal(&gtid));
            let is_first = first.as_ref() == Some(&gtid);
            let change = if is_first { upsert.as_str() } else { DO_NOTHING };

            for sql in [&set_gtid, "BEGIN", change, "COMMIT", "SET gtid_next = AUTOMATIC"] {
                primary.run(sql, COMMIT_TIMEOUT).await?;
            }
        }
        Ok(ActionResult::Done)
    };

    within(COMMIT_TIMEOUT, address, commit_all)
        .await
        .doing("committing this server's heartbeats on the primary")
}

/// Returns an upsert that never overwrites a newer row.
fn upsert_statement(schema: &str, rows: &[Row]) -> String {
    if rows.is_empty() {
        return DO_NOTHING.to_owned();
    }

    let values: Vec<String> = rows.iter().map(sql_values).collect();
    // Assign written_at last, because the other assignments compare against it.
    let assignments = ["name", "epoch", "sequence", "written_at"].map(|column| {
        format!("{column} = IF(new.written_at > heartbeat.written_at, new.{column}, heartbeat.{column})")
    });

    format!(
        "INSERT INTO {schema}.heartbeat (server_uuid, name, epoch, sequence, written_at) VALUES {} AS new \
         ON DUPLICATE KEY UPDATE {}",
        values.join(", "),
        assignments.join(", ")
    )
}

/// Formats a heartbeat row for a `VALUES` list.
fn sql_values(row: &Row) -> String {
    let server = literal(&row.text_or_empty("server_uuid"));
    let name = literal(&row.text_or_empty("name"));
    let epoch = row.number("epoch").unwrap_or(0);
    let sequence = row.number("sequence").unwrap_or(0);
    let written = literal(&row.text_or_empty("written_at"));
    format!("({server}, {name}, {epoch}, {sequence}, {written})")
}
