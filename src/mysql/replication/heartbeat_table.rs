//! The heartbeat table, and how its writes replicate to a server whose data came without it.
//!
//! In row format, an update stops a replica that lacks the row, and an insert stops one that has it. Every cluster's
//! table therefore has the same keys, whatever its servers and its history:
//!
//! | Key (`server_uuid`) | Row |
//! | --- | --- |
//! | `primary` | The last heartbeat. `name` has the primary's name and UUID. |
//! | `event-1` and up | The disabled scheduled events (`actions::events`). |
//!
//! A [`marker`] leaves no row behind. A table from before 0.4.0 has heartbeats keyed by UUID, which are read too.
//!
//! A server can still lack the whole table, or be at a position before the rows were inserted. Only its applier can
//! tell which rows the next transaction expects, so [`resolve`] acts on the applier's error.

use crate::mysql::connection::error::{MysqlError, OrEmpty, code};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, Row, STATEMENT_TIMEOUT, identifier, literal};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;
use crate::os::clock;

/// The columns, in the order of every `VALUES` list.
pub(crate) const COLUMNS: &str = "(server_uuid, name, epoch, sequence, written_at)";

/// The number of rows that every cluster reserves for disabled events. More are added if they are needed.
pub(crate) const EVENT_ROWS: usize = 32;

/// An SQL expression for the UUID of the server that wrote a heartbeat row.
pub(crate) const WRITER: &str = "IF(server_uuid = 'primary', CONVERT(RIGHT(name, 36) USING ascii), server_uuid)";

/// Returns the statements that create the probe tables. `local` has one row that is written without logging, to
/// distinguish a hung storage engine from a missing acknowledgement.
pub(crate) fn create_statements(schema: &str) -> [String; 3] {
    let schema = identifier(schema);
    [
        format!("CREATE DATABASE IF NOT EXISTS {schema}"),
        format!(
            "CREATE TABLE IF NOT EXISTS {schema}.heartbeat \
             (server_uuid CHAR(36) CHARACTER SET ascii NOT NULL PRIMARY KEY, \
             name VARCHAR(255) CHARACTER SET utf8mb4 NOT NULL, epoch BIGINT UNSIGNED NOT NULL, \
             sequence BIGINT UNSIGNED NOT NULL, \
             written_at TIMESTAMP(6) NOT NULL COMMENT 'UTC clock of the server') \
             ENGINE=InnoDB"
        ),
        format!(
            "CREATE TABLE IF NOT EXISTS {schema}.local (id TINYINT NOT NULL PRIMARY KEY, \
             written_at TIMESTAMP(6) NOT NULL) ENGINE=InnoDB COMMENT 'written unlogged by every server for itself'"
        ),
    ]
}

/// Returns a transaction that is logged, and changes nothing. Unlike an empty transaction, a read-only server rejects
/// it. Each marker has a key of its own, because an earlier one may still hold its row lock.
///
/// After an error, the session is still in the transaction.
pub(crate) fn marker(schema: &str) -> String {
    let schema = identifier(schema);
    let key = format!("'marker-{}'", clock::now().0);
    format!(
        "BEGIN; REPLACE INTO {schema}.heartbeat {COLUMNS} VALUES ({key}, 'marker', 0, 0, UTC_TIMESTAMP(6)); \
         DELETE FROM {schema}.heartbeat WHERE server_uuid = {key}; COMMIT"
    )
}

/// Why the applier cannot apply a write to the heartbeat table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The server lacks the table, or the row to update.
    Missing,
    /// The server already has the row to insert.
    Duplicate { key: String },
}

impl Conflict {
    /// Returns the conflict that an applier's error describes, or `None`. It uses only the parts of `message` that
    /// `lc_messages` does not translate.
    pub(crate) fn parse(number: u32, message: &str, schema: &str) -> Option<Self> {
        // With `lower_case_table_names`, MySQL prints the schema in lower case.
        let message = message.to_lowercase();
        let schema = schema.to_lowercase();
        let on_table = format!("event on table {schema}.heartbeat; ");

        let subject = match u16::try_from(number).ok()? {
            code::DUPLICATE_ENTRY => {
                let (_, rest) = message.split_once(&on_table)?;
                let key = rest.split('\'').nth(1)?.to_owned();
                return Some(Self::Duplicate { key });
            }
            code::KEY_NOT_FOUND => on_table,
            code::NO_SUCH_TABLE => format!("'{schema}.heartbeat'"),
            code::NO_SUCH_DATABASE => format!("'{schema}'"),
            _ => return None,
        };
        message.contains(&subject).then_some(Self::Missing)
    }

    /// Returns the conflict that has stopped an applier of this server, if any.
    pub(crate) async fn read(connection: &mut impl Queries, schema: &str) -> Result<Option<Self>, MysqlError> {
        const SQL: &str = "SELECT LAST_ERROR_NUMBER AS code, LAST_ERROR_MESSAGE AS message \
             FROM performance_schema.replication_applier_status_by_worker";

        // A missing privilege must not keep the caller from restarting the applier.
        let workers = connection
            .query(SQL, STATEMENT_TIMEOUT)
            .await
            .or_empty_if(|error| error.code().is_some())?;
        let conflict_of = |worker: &Row| Self::parse(worker.number_as("code")?, &worker.lossy_text("message"), schema);
        Ok(workers.iter().find_map(conflict_of))
    }
}

/// Changes the heartbeat table of the read-only server `local`, without logging, so that its applier can continue.
/// `source` is a server that has the failed transaction, if one is known. The caller lifts `super_read_only`.
pub(crate) async fn resolve(
    conflict: &Conflict,
    mut local: Connection,
    source: Option<Connection>,
    schema: &str,
) -> Result<(), MysqlError> {
    let statements = match conflict {
        Conflict::Missing => copy_statements(source, schema).await?,
        Conflict::Duplicate { key } => vec![delete_statement(schema, key)],
    };

    local.run(DISABLE_LOGGING, STATEMENT_TIMEOUT).await?;
    local.run(&statements.join("; "), STATEMENT_TIMEOUT).await
}

/// Returns the statements that create the table, and add the rows that it lacks: those of `source`, or the usual ones.
async fn copy_statements(source: Option<Connection>, schema: &str) -> Result<Vec<String>, MysqlError> {
    let table = format!("{}.heartbeat", identifier(schema));

    let mut values = Vec::new();
    if let Some(mut source) = source {
        let sql = format!("SELECT server_uuid, name, epoch FROM {table}");
        values.extend(source.rows(&sql, STATEMENT_TIMEOUT).await?.iter().map(copied_values));
    }
    if values.is_empty() {
        let event_keys = (1..=EVENT_ROWS).map(|number| format!("event-{number}"));
        let keys = event_keys.chain(["primary".to_owned()]);
        values.extend(keys.map(|key| format!("('{key}', '', 0, 0, UTC_TIMESTAMP(6))")));
    }

    let mut statements = Vec::from(create_statements(schema));
    statements.push(format!(
        "INSERT IGNORE INTO {table} {COLUMNS} VALUES {}",
        values.join(", ")
    ));
    Ok(statements)
}

/// Formats a row of the source for a `VALUES` list. Its sequence is 0, so that it does not count as a heartbeat: this
/// server may be far behind.
fn copied_values(row: &Row) -> String {
    let key = literal(&row.text_or_empty("server_uuid"));
    let name = literal(&row.text_or_empty("name"));
    let epoch = row.number("epoch").unwrap_or(0);
    format!("({key}, {name}, {epoch}, 0, UTC_TIMESTAMP(6))")
}

/// Returns the statement that deletes the row `key`, and the rows that are inserted together with it.
fn delete_statement(schema: &str, key: &str) -> String {
    let event_number = key.strip_prefix("event-").and_then(|number| number.parse::<u64>().ok());
    let condition = match event_number {
        Some(first) => format!("IF(server_uuid LIKE 'event-%', SUBSTRING(server_uuid, 7), 0) >= {first}"),
        None => format!("server_uuid = {}", literal(key)),
    };
    format!("DELETE FROM {}.heartbeat WHERE {condition}", identifier(schema))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_on_the_heartbeat_table_are_conflicts() {
        let missing = [
            (
                1032,
                "Update_rows event on table ha.heartbeat; Kann Datensatz nicht finden",
            ),
            (1049, "Error executing row event: 'Unknown database 'ha''"),
            (1146, "Error executing row event: 'Table 'ha.heartbeat' doesn't exist'"),
        ];
        for (number, message) in missing {
            assert_eq!(Conflict::parse(number, message, "HA"), Some(Conflict::Missing));
            assert_eq!(Conflict::parse(number, message, "a"), None);
            assert_eq!(Conflict::parse(1205, message, "ha"), None);
        }

        let message = "Write_rows event on table ha.heartbeat; Duplicate entry 'primary' for key 'heartbeat.PRIMARY'";
        let duplicate = Conflict::Duplicate { key: "primary".into() };
        assert_eq!(Conflict::parse(1062, message, "ha"), Some(duplicate));
    }
}
