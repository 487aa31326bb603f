//! Reads the state of a replication channel, and why its applier has stopped.

use std::time::Duration;

use mysql_ha_core::model::facts::{Channel, IoState, IoThread, SemiSync};

use super::filters::{FILTERS, filters_in};
use crate::mysql::connection::error::{MysqlError, OrEmpty, code};
use crate::mysql::connection::{Connection, Location, Row, literal};
use crate::mysql::replication::channel;
use crate::mysql::replication::heartbeat_table::Conflict;
use crate::mysql::sessions::lock_waits;

/// ER_REPLICA_RELAY_LOG_READ_FAILURE and ER_REPLICA_AM_INIT_REPOSITORY, as client and as error log codes, and
/// [`FATAL_ERROR`]. They concern files and threads, not a transaction.
pub(in crate::mysql) const RELAY_LOG_ERRORS: [u32; 5] = [1594, 1872, 13121, 13124, FATAL_ERROR];
/// ER_REPLICA_FATAL_ERROR, which has other causes too.
pub(in crate::mysql) const FATAL_ERROR: u32 = 13117;

/// Returns the rows of `SHOW REPLICA STATUS`. The retrieved set of a stopped IO thread is complete.
pub(super) async fn read(connection: &mut Connection, limit: Duration) -> Result<Vec<Row>, MysqlError> {
    let status = match connection.rows("SHOW REPLICA STATUS", limit).await {
        Ok(status) => status,
        // Servers before 8.0.22 lack this statement. The caller identifies them by their version.
        Err(error) if error.code() == Some(code::PARSE_ERROR) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let all_receiving = status
        .iter()
        .all(|row| row.text_or_empty("Replica_IO_Running") == "Yes");
    if all_receiving {
        return Ok(status);
    }

    // MySQL copies the retrieved set before it checks the threads. An IO thread that stopped in between may have
    // acknowledged more than the row shows, and a vote would omit that. So read again.
    connection.rows("SHOW REPLICA STATUS", limit).await
}

/// Parses a channel's `status`. If its applier has stopped, also looks up the worker's error or a running backup.
pub(super) async fn diagnosed_channel(
    connection: &mut Connection,
    status: &Row,
    schema: &str,
    is_read_only: bool,
    limit: Duration,
) -> Result<Channel, MysqlError> {
    let mut channel = channel(status, connection.at())?;
    use_worker_error(connection, &mut channel, &channel::name(status), schema, limit).await?;

    // On a writable server this is a new primary's leftover channel, which does not matter.
    let stopped_without_error = !channel.sql_running && channel.sql_error.is_empty();
    if stopped_without_error && is_read_only {
        channel.backup = lock_waits::backup(connection, limit).await?;
    }

    Ok(channel)
}

/// Replaces the coordinator's generic error with the failed worker's, which names the table.
async fn use_worker_error(
    connection: &mut Connection,
    channel: &mut Channel,
    name: &str,
    schema: &str,
    limit: Duration,
) -> Result<(), MysqlError> {
    // ER_REPLICA_WORKER_STOPPED_PREVIOUS_THD_ERROR. The coordinator may report it instead of the cause.
    const STOPPED_AFTER_ANOTHER: u32 = 3030;

    if channel.sql_errno == 0 || RELAY_LOG_ERRORS.contains(&channel.sql_errno) {
        return Ok(());
    }

    let sql = format!(
        "SELECT LAST_ERROR_NUMBER AS code, LAST_ERROR_MESSAGE AS message \
         FROM performance_schema.replication_applier_status_by_worker WHERE CHANNEL_NAME = {} \
         AND LAST_ERROR_NUMBER NOT IN (0, {STOPPED_AFTER_ANOTHER}) ORDER BY LAST_ERROR_TIMESTAMP DESC LIMIT 1",
        literal(name)
    );
    // Without the privilege, keep the coordinator's error.
    let workers = connection
        .rows(&sql, limit)
        .await
        .or_empty_if(|error| error.code().is_some())?;
    let Some(worker) = workers.first() else {
        return Ok(());
    };

    let message = worker.lossy_text("message");
    channel.sql_errno = worker.number_as("code").unwrap_or(0);
    channel.sql_error = applier_error(channel.sql_errno, &message);
    channel.worker_table_dropped = is_worker_table_dropped(channel.sql_errno, &message);
    channel.heartbeat_conflict = Conflict::parse(channel.sql_errno, &message, schema).is_some();
    Ok(())
}

/// Returns [`Channel::worker_table_dropped`], given MySQL's error code and message.
fn is_worker_table_dropped(code: u32, message: &str) -> bool {
    !RELAY_LOG_ERRORS.contains(&code) && message.contains("Table 'mysql.slave_worker_info' doesn't exist")
}

/// Returns [`Channel::sql_error`]. MySQL's message starts with the transaction and the table, and goes on to quote rows
/// or the statement. Only those first parts are kept.
fn applier_error(code: u32, message: &str) -> String {
    if message.is_empty() || RELAY_LOG_ERRORS.contains(&code) {
        return message.to_owned();
    }
    if is_worker_table_dropped(code, message) {
        return format!(
            "error {code}: a full dump was loaded into the primary, and has dropped mysql.slave_worker_info"
        );
    }

    let location: String = message
        .split("; ")
        .take(2)
        .take_while(|part| is_location(part))
        .map(|part| format!(": {part}"))
        .collect();
    let location = location.replace(char::is_control, " ");
    format!("error {code}{location} (SHOW REPLICA STATUS on that server has the details)")
}

/// Returns whether a part of an applier's error message only names the transaction or the table.
fn is_location(part: &str) -> bool {
    ["Coordinator stopped ", "Worker ", "Could not execute "]
        .iter()
        .any(|start| part.starts_with(start))
}

/// Parses a row of `SHOW REPLICA STATUS`.
pub(crate) fn channel(row: &Row, at: &str) -> Result<Channel, MysqlError> {
    let sql_errno = row.number_as("Last_SQL_Errno").unwrap_or(0);
    let sql_message = row.lossy_text("Last_SQL_Error");
    let source = Location::Tcp {
        host: row.text_or_empty("Source_Host"),
        port: row.number_as("Source_Port").unwrap_or(0),
    };

    Ok(Channel {
        // Formatted for comparison with `mysql.advertise`, with IPv6 addresses in brackets.
        source: source.to_string(),
        user: row.text_or_empty("Source_User"),
        source_uuid: row.text_or_empty("Source_UUID"),
        io: match row.text_or_empty("Replica_IO_Running").as_str() {
            "Yes" => IoThread::Yes,
            "No" => IoThread::No,
            _ => IoThread::Connecting,
        },
        io_state: io_state(row),
        sql_running: row.text_or_empty("Replica_SQL_Running") == "Yes",
        retrieved: row.gtids("Retrieved_Gtid_Set", at)?,
        read_log: row.text_or_empty("Source_Log_File"),
        read_position: row.number("Read_Source_Log_Pos").unwrap_or(0),
        row_operations: 0,
        has_other_retry_options: !channel::has_retry_options(row),
        lacks_tls_options: channel::lacks_tls_options(row),
        auto_position: row.is_on("Auto_Position"),
        delay: Duration::from_secs(row.number("SQL_Delay").unwrap_or(0)),
        until: row.text("Until_Condition").is_some_and(|condition| condition != "None"),
        backup: None,
        filters: filters_in(row, &FILTERS),
        io_error: row.text_or_empty("Last_IO_Error"),
        sql_error: applier_error(sql_errno, &sql_message),
        sql_errno,
        worker_table_dropped: is_worker_table_dropped(sql_errno, &sql_message),
        heartbeat_conflict: false,
    })
}

/// Parses `Replica_IO_State` in a row of `SHOW REPLICA STATUS`.
pub(crate) fn io_state(row: &Row) -> IoState {
    match row.text_or_empty("Replica_IO_State").as_str() {
        "Waiting for disk space" => IoState::AwaitingDiskSpace,
        state if state.starts_with("Queueing ") => IoState::Writing,
        _ => IoState::Other,
    }
}

/// Reads [`ServerFacts::on_last_ack_connection`]. The thread's state must be read after `semi_sync`.
pub(super) async fn is_on_last_ack_connection(
    connection: &mut Connection,
    semi_sync: SemiSync,
    limit: Duration,
) -> Result<bool, MysqlError> {
    let is_disabled_but_active = semi_sync
        .replica
        .is_some_and(|replica| !replica.enabled && replica.active);
    if !is_disabled_but_active {
        return Ok(false);
    }

    let channels = connection.rows("SHOW REPLICA STATUS", limit).await?;
    Ok(matches!(&channels[..], [only] if io_state(only) == IoState::AwaitingDiskSpace))
}

/// Reads [`Channel::row_operations`] from the table I/O instrument, which is enabled by default.
pub(super) async fn applier_row_operations(connection: &mut Connection, limit: Duration) -> Result<u64, MysqlError> {
    const SQL: &str = "SELECT STRAIGHT_JOIN SUM(COUNT_STAR) AS operations \
         FROM performance_schema.replication_applier_status_by_worker \
         JOIN performance_schema.events_waits_summary_by_thread_by_event_name USING (THREAD_ID) \
         WHERE EVENT_NAME = 'wait/io/table/sql/handler'";

    match connection.row(SQL, limit).await {
        Ok(row) => Ok(row.number("operations").unwrap_or(0)),
        Err(MysqlError::Server { .. }) => Ok(0),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::applier_error;

    #[test]
    fn applier_errors_quote_no_data() {
        let worker = "Worker 1 failed executing transaction 'u:5' at source log binlog.000001, end_log_pos 9";
        let table = "Could not execute Write_rows event on table app.t";
        let cases = [
            (
                format!("{worker}; {table}; Duplicate entry 'a; Worker secret'"),
                format!("{worker}: {table} ("),
            ),
            (
                format!("{table}; Duplicate entry 'a; Worker secret' for key 't.k'"),
                format!("{table} ("),
            ),
            (
                format!("{worker}; Error 'x' on query. Query: 'a; Could not execute secret'"),
                format!("{worker} ("),
            ),
            ("Error 'secret' on query".to_owned(), "error 1062 (".to_owned()),
        ];
        for (message, kept) in cases {
            let error = applier_error(1062, &message);
            assert!(error.contains(&kept) && !error.contains("secret"), "{error}");
        }
        assert_eq!(applier_error(0, ""), "");
    }
}
