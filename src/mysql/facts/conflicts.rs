//! Finds the transactions that the applier has failed on. MySQL's error log keeps them after they were skipped.

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, literal};
use mysql_ha_core::model::records::Conflict;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::verification::MAX_OBJECTS;

/// The errors that say nothing about the data: a full disk or table, lack of memory, a shutdown or a kill, a lock, a
/// read-only server, and an unreadable relay log. Every other error counts as a conflict.
const UNRELATED_ERRORS: [u32; 16] = [
    3, 1021, 1030, 1114, 1037, 1041, 1053, 1317, 1205, 1213, 3058, 1290, 1594, 13121, 1756, 13113,
];

/// Returns the conflicts after `known_at`, or all that the log still has. Those in the `heartbeat` schema do not count,
/// because the agent repairs them.
pub(crate) async fn since(
    conn: &mut Connection,
    known_at: Option<&Wall>,
    heartbeat: &str,
) -> Result<Option<Conflict>, MysqlError> {
    let after = known_at.map_or("2000-01-01", |at| at.0.trim_end_matches('Z'));
    let sql = format!(
        "SELECT CAST(LOGGED AS DATETIME(6)) AS at, DATA AS message FROM performance_schema.error_log \
         WHERE ERROR_CODE = 'MY-010584' AND LOGGED >= CAST({} AS DATETIME(3)) + INTERVAL 1000 MICROSECOND \
         ORDER BY LOGGED DESC LIMIT 100",
        literal(after)
    );

    let mut found: Option<Conflict> = None;
    for row in conn.rows(&sql, STATEMENT_TIMEOUT).await? {
        let message = row.lossy_text("message");
        let table = table_in(&message);
        let is_heartbeat = table.is_some_and(|table| table.strip_prefix(heartbeat) == Some(".heartbeat"));
        let Some(at) = row.time("at").filter(|_| is_conflict(&message) && !is_heartbeat) else {
            continue;
        };

        let conflict = found.get_or_insert_with(|| Conflict {
            at,
            ..Conflict::default()
        });
        if conflict.tables.len() < MAX_OBJECTS {
            conflict.tables.extend(table.map(str::to_owned));
        }
    }
    Ok(found)
}

/// Returns whether the applier's `message` is about a transaction that it could not apply to this server's data.
fn is_conflict(message: &str) -> bool {
    const FAILURES: [&str; 3] = ["Could not execute ", "Error executing row event", "' on query. "];

    let code = message
        .rsplit_once("Error_code: MY-")
        .and_then(|(_, code)| code.trim().parse().ok());
    let is_unrelated = code.is_some_and(|code| UNRELATED_ERRORS.contains(&code));
    !is_unrelated && FAILURES.iter().any(|failure| message.contains(failure))
}

/// Returns the `schema.table` that the applier's `message` names before it quotes any row or statement.
fn table_in(message: &str) -> Option<&str> {
    let (before, rest) = message.split_once("_rows event on table ")?;
    if before.contains("' on query. ") {
        return None;
    }
    Some(rest.split_once(';')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKER: &str = "Replica SQL for channel '': Worker 1 failed executing transaction 'a:5' at source log \
                          binlog.000001, end_log_pos 1234; ";

    #[test]
    fn a_failed_transaction_is_a_conflict_unless_its_error_is_unrelated() {
        let row = "Could not execute Write_rows event on table shop.t; Duplicate entry 'secret' for key 't.PRIMARY'";
        let statement = "Error 'Unknown table' on query. Query: 'DROP TABLE a /* _rows event on table secret; */'";
        let stop = "... The replica coordinator and worker threads are stopped";

        for (text, code, expected, table) in [
            (row, "001062", true, Some("shop.t")),
            (row, "001205", false, Some("shop.t")),
            (statement, "001051", true, None),
            (stop, "001756", false, None),
        ] {
            let message = format!("{WORKER}{text}, Error_code: MY-{code}");
            assert_eq!(
                (is_conflict(&message), table_in(&message)),
                (expected, table),
                "{message}"
            );
        }
    }
}
