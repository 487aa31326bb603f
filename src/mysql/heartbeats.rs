//! Commits our server's errant heartbeats on the primary; see [`crate::core::rows::heartbeats`] for the hazards. Also
//! sets up heartbeat connections so that their transactions can be recognized.

use std::time::Duration;

use crate::core::gtid::GtidSet;

use super::connect::{Connection, Line, Row, identifier, literal, within};
use super::control::{Control, ControlError, Doing, Done, STEP};
use super::fault::Fault;
use super::follow::{connect_to, executed_there};

/// How long all of them may take. One that waits for an acknowledgement goes on by itself, and counts as given at the next try.
const LIMIT: Duration = Duration::from_secs(3);

/// The connection for a heartbeat, which the binary log then holds uncompressed, whatever the server's default is: one that is in flight when
/// mysqld dies has to be told from a client's transaction. Its format stays as it is: rows would stop each replica that logs statements (1666).
///
/// `limit` applies to the setup statement. Like the heartbeat, it can block on a healthy server
/// (`docs/hazards.md#16-stuck-commits`).
pub(super) async fn open(line: &mut Line, login: Duration, limit: Duration) -> Result<&mut Connection, Fault> {
    let is_new = line.id().is_none();
    let connection = line.open(login).await?;
    // A server that does not know the variable, or does not let the account set it, is written to all the same.
    if is_new
        && let Err(fault) = connection.run("SET SESSION binlog_transaction_compression=OFF", limit).await
        && fault.breaks()
    {
        return Err(fault);
    }
    Ok(connection)
}

/// See [`crate::core::action::MysqlAction::GiveHeartbeats`]. A server that has become read-only refuses it; whatever was committed
/// until then stays, and is passed over next time. Only the first carries the rows: it may wait for its acknowledgement with a lock on them.
pub(crate) async fn give(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    set: &GtidSet,
) -> Result<Done, ControlError> {
    let schema = identifier(&control.settings.schema);
    // The primary writes its own row all the time.
    let sql = format!(
        "SELECT server_uuid, name, epoch, sequence, written_at FROM {schema}.heartbeat WHERE server_uuid <> {}",
        literal(server_uuid)
    );
    let rows = control.line.rows(&sql, STEP).await.doing("reading the local heartbeats")?;
    let rows = statement(&schema, &rows);
    let mut primary = connect_to(control, address, server_uuid, STEP).await?;
    let (executed, committing) = executed_there(&mut primary, address).await?;
    let missing = set.subtract(&executed).subtract(&committing);
    let first = set.each().next();
    let committed = async {
        for gtid in missing.each() {
            let named = format!("SET gtid_next = {}", literal(&gtid));
            let change = if first.as_ref() == Some(&gtid) { rows.as_str() } else { "DO 0" };
            for sql in [named.as_str(), "BEGIN", change, "COMMIT", "SET gtid_next = AUTOMATIC"] {
                primary.run(sql, LIMIT).await?;
            }
        }
        Ok(Done::Done)
    };
    within(LIMIT, address, committed).await.doing("committing this server's heartbeats on the primary")
}

/// Writes these rows where they are missing or older.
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
        // The time last: the others are compared by it.
        ["name", "epoch", "sequence", "written_at"].map(newer).join(", ")
    )
}
