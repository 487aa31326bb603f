//! Lists and disconnects the replicas that read this server's binary log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::blockers::is_dump_thread;
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT};
use mysql_ha_core::model::facts::DumpThread;

/// A replica identifies itself and requests semi-sync through user variables. Servers before 8.0.26 and the old plugin
/// use the `slave` names. The join is by thread id, so the variables of client sessions are not read.
const QUERY: &str = concat!(
    "SELECT t.PROCESSLIST_ID AS id, t.PROCESSLIST_USER AS user, t.PROCESSLIST_HOST AS host, \
     (SELECT MAX(LEFT(v.VARIABLE_VALUE, 36)) FROM performance_schema.user_variables_by_thread v \
      WHERE v.THREAD_ID = t.THREAD_ID AND LOWER(v.VARIABLE_NAME) IN ('replica_uuid', 'slave_uuid')) AS uuid, \
     (SELECT COUNT(*) > 0 FROM performance_schema.user_variables_by_thread v \
      WHERE v.THREAD_ID = t.THREAD_ID AND v.VARIABLE_VALUE <> '0' \
      AND LOWER(v.VARIABLE_NAME) IN ('rpl_semi_sync_replica', 'rpl_semi_sync_slave')) AS semi_sync \
     FROM performance_schema.threads t WHERE ",
    is_dump_thread!()
);

/// Returns the dump threads, or none if the account may not see them (`check` reports the missing privilege).
pub(crate) async fn read(connection: &mut Connection, limit: Duration) -> Result<Vec<DumpThread>, MysqlError> {
    let rows = connection.rows(QUERY, limit).await.or_empty_if(MysqlError::is_denied)?;
    Ok(parse(&rows))
}

/// Parses the rows of [`QUERY`]. A replica is identified by its UUID, or else by `user@host`.
fn parse(rows: &[Row]) -> Vec<DumpThread> {
    let mut threads = Vec::new();
    let mut count_by_client = BTreeMap::new();

    for row in rows {
        let client = format!("{}@{}", row.text_or_empty("user"), row.text_or_empty("host"));
        let semi_sync = row.is_on("semi_sync");
        let uuid = row.text_or_empty("uuid");

        let replica = if looks_like_uuid(&uuid) {
            uuid.to_ascii_lowercase()
        } else if semi_sync {
            // Binlog servers and CDC tools may send no UUID. Numbering them per client is stable across reconnects.
            let number = count_by_client.entry(client.clone()).or_insert(0_u32);
            *number += 1;
            format!("{client}#{number}")
        } else {
            client.clone()
        };

        threads.push(DumpThread {
            connection: row.number("id").unwrap_or(0),
            replica,
            client,
            semi_sync,
        });
    }
    threads
}

fn looks_like_uuid(text: &str) -> bool {
    const UUID_LENGTH: usize = 36;
    text.len() == UUID_LENGTH && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-')
}

/// Returns the dump threads whose replicas acknowledge commits.
pub(crate) async fn semi_sync(conn: &mut LazyConnection) -> Result<Vec<DumpThread>, ControlError> {
    let rows = conn
        .rows(QUERY, STATEMENT_TIMEOUT)
        .await
        .doing("listing dump threads")?;
    let mut threads = parse(&rows);
    threads.retain(|thread| thread.semi_sync);
    Ok(threads)
}

/// Executes `MysqlAction::DisconnectReplicas`: kills the semi-sync dump threads of these replicas.
pub(crate) async fn disconnect(
    conn: &mut LazyConnection,
    replicas: &BTreeSet<String>,
) -> Result<ActionResult, ControlError> {
    let mut threads = semi_sync(conn).await?;
    threads.retain(|thread| replicas.contains(&thread.replica));

    let ids = threads.iter().map(|thread| thread.connection).collect();
    conn.kill(ids).await.doing("disconnecting a semi-sync replica")?;
    Ok(ActionResult::Done)
}
