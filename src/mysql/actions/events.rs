//! After a promotion, enables the scheduled events that ran on the old primary.
//!
//! `ALTER EVENT` overwrites the event's definer and character sets with the session's. Both are preserved explicitly,
//! or the event's behaviour and privileges would change. MySQL keeps its `sql_mode` and time zone. Naming another
//! definer needs `SET_ANY_DEFINER` (before 8.2: `SET_USER_ID`) or `SUPER`.
//!
//! **An event is read and altered under the backup lock,** which blocks the DDL of all other sessions ("LOCK INSTANCE
//! FOR BACKUP" in the manual). Otherwise a client could replace an event in between, and its code would get the listed
//! definer's privileges.
//!
//! **Manually disabled events stay disabled.** A replica shows every event as replica-side disabled, whatever its
//! status on the primary (observed on 9.7, documented for 8.0 and 8.4). The primary's agent therefore records disabled
//! events in the replicated heartbeat table. If such a write is in flight during a crash, it is handled like any
//! heartbeat (`core::roles::replica::heartbeats`). Each change rewrites all the rows, so it also replaces the records
//! that a standby has from before its link.
//!
//! - The record of a replica-side disabled event is left unchanged. It therefore survives if a new primary updates the
//!   records, or fails, before it has processed that event.
//! - A switchover updates the records before it disables writes, to include recent changes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mysql_ha_core::model::message::Message;

use crate::mysql::connection::dialect::Version;
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, UTF8, identifier, literal};
use crate::mysql::replication::heartbeat_table::{self, COLUMNS, EVENT_ROWS};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;

/// The backup lock is released after this time, so that many events delay neither DDL nor an eviction for long.
pub(super) const BATCH_TIME: Duration = Duration::from_millis(500);

/// Selects the events from other servers that a new primary takes over. A local event that is replica-side disabled was
/// disabled manually and is excluded.
///
/// An enabled event from another server came from a clone or backup of a primary. Enabling it again disables it on all
/// replicas, including the old primary, where it would otherwise keep running. It also makes this server the
/// originator, so the event is not processed twice.
const INHERITED: &str = "STATUS <> 'DISABLED' AND ORIGINATOR <> @@server_id";

/// Selects what [`alter`] needs.
const EVENTS: &str = "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, DEFINER AS definer, EVENT_DEFINITION AS body, \
     CHARACTER_SET_CLIENT AS client, COLLATION_CONNECTION AS collation FROM information_schema.EVENTS";

/// Lists disabled events. Those that are not disabled manually were disabled by replication.
const NOT_ENABLED: &str = "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, \
     STATUS = 'DISABLED' OR ORIGINATOR = @@server_id AS disabled_manually FROM information_schema.EVENTS \
     WHERE STATUS <> 'ENABLED'";

/// The event rows of the heartbeat table. In a row that records a disabled event, `epoch` is 1.
struct Records {
    /// The number of rows, whether they are in use or not.
    rows: usize,
    /// The qualified names of the events that are disabled on the primary.
    disabled: BTreeSet<String>,
}

impl Records {
    /// Parses the rows of [`records_query`].
    fn of(rows: &[Row]) -> Self {
        let in_use = rows.iter().filter(|row| row.is_on("disabled_manually"));
        Self {
            rows: rows.len(),
            disabled: in_use.map(|row| row.text_or_empty("name")).collect(),
        }
    }
}

/// Returns the query for the event records. It has the columns of [`NOT_ENABLED`], with NULL as `db`.
fn records_query(schema: &str) -> String {
    format!(
        "SELECT NULL AS db, CONVERT(name USING utf8mb4) AS name, epoch AS disabled_manually FROM {}.heartbeat \
         WHERE server_uuid LIKE 'event-%'",
        identifier(schema)
    )
}

/// Reads the event records from the heartbeat table. There are none if the table is missing.
async fn read_records(connection: &mut Connection, schema: &str, limit: Duration) -> Result<Records, MysqlError> {
    let rows = connection
        .rows(&records_query(schema), limit)
        .await
        .or_empty_if(MysqlError::is_missing_table)?;
    Ok(Records::of(&rows))
}

fn qualified_name(row: &Row) -> String {
    format!(
        "{}.{}",
        identifier(&row.text_or_empty("db")),
        identifier(&row.text_or_empty("name"))
    )
}

/// Updates the primary's records of disabled events. `schema` is `heartbeat.schema`. Returns whether replica-side
/// disabled events remain for [`enable`].
///
/// # Errors
/// See [`MysqlError`]. The write fails harmlessly if the server has become read-only.
pub async fn record_disabled(conn: &mut LazyConnection, schema: &str, limit: Duration) -> Result<bool, MysqlError> {
    let connection = conn.open(limit).await?;

    let sql = format!("{NOT_ENABLED} UNION ALL {}", records_query(schema));
    let rows = match connection.rows(&sql, limit).await {
        Err(error) if error.is_missing_table() => connection.rows(NOT_ENABLED, limit).await?,
        result => result?,
    };
    let (events, records): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|row| row.text("db").is_some());

    let mut disabled = BTreeSet::new();
    let mut replica_disabled = BTreeSet::new();
    for row in events {
        if row.is_on("disabled_manually") {
            disabled.insert(qualified_name(&row));
        } else {
            replica_disabled.insert(qualified_name(&row));
        }
    }

    let recorded = Records::of(&records);
    if let Some(next) = updated(&recorded, &disabled, &replica_disabled) {
        write_records(connection, schema, &recorded, &next, limit)
            .await
            .or_empty_if(MysqlError::is_missing_table)?;
    }
    Ok(!replica_disabled.is_empty())
}

/// Returns the records to write, or `None` if they are up to date. `disabled` holds only the events that were disabled
/// manually.
fn updated(recorded: &Records, disabled: &BTreeSet<String>, replica_disabled: &BTreeSet<String>) -> Option<Records> {
    let not_processed_yet = &recorded.disabled & replica_disabled;
    let disabled = disabled | &not_processed_yet;
    let rows = recorded.rows.max(disabled.len()).max(EVENT_ROWS);

    if rows == recorded.rows && disabled == recorded.disabled {
        return None;
    }
    Some(Records { rows, disabled })
}

/// Writes all rows of `next` in one statement, and logs how they differ from those `recorded` so far.
async fn write_records(
    connection: &mut Connection,
    schema: &str,
    recorded: &Records,
    next: &Records,
    limit: Duration,
) -> Result<(), MysqlError> {
    let mut events = next.disabled.iter();
    let mut values = Vec::new();
    for number in 1..=next.rows {
        let name_and_epoch = match events.next() {
            Some(event) => format!("{}, 1", literal(event)),
            None => "'', 0".to_owned(),
        };
        values.push(format!("('event-{number}', {name_and_epoch}, 0, UTC_TIMESTAMP(6))"));
    }

    // Omit INTO, because probes identify the heartbeat by `REPLACE INTO`.
    let sql = format!(
        "REPLACE {}.heartbeat {COLUMNS} VALUES {}",
        identifier(schema),
        values.join(", ")
    );
    connection.run(&sql, limit).await?;

    for event in recorded.disabled.symmetric_difference(&next.disabled) {
        tracing::info!(event = "event_noted", scheduled = %event.escape_debug(), off = next.disabled.contains(event),
            "recorded the event's status for the next primary");
    }
    Ok(())
}

/// Enables all events except those disabled on the old primary, and logs any that need manual action. Uses a separate
/// connection because it changes session settings. A server that has become read-only rejects the changes.
///
/// Returns whether `agent::effects::events` should retry, for example because a commit timed out waiting for semi-sync.
pub async fn enable(target: Target, schema: String) -> bool {
    let Err(error) = take_over_all(target, &schema).await else {
        return false;
    };

    let warning = Message::new("events not enabled yet, will retry")
        .with_hint("look for running DDL or a backup, and grant the agent BACKUP_ADMIN");
    tracing::warn!(event = "scheduled_events", %error, "{warning}");
    true
}

/// Takes over each inherited event once, in batches that run under the backup lock.
async fn take_over_all(target: Target, schema: &str) -> Result<(), MysqlError> {
    let mut conn = LazyConnection::new(target);
    let connection = super::heartbeats::open(&mut conn, STATEMENT_TIMEOUT, STATEMENT_TIMEOUT).await?;
    let disabled = read_records(connection, schema, STATEMENT_TIMEOUT).await?.disabled;

    let sql = format!("SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name FROM information_schema.EVENTS WHERE {INHERITED}");
    let mut remaining = connection.rows(&sql, STATEMENT_TIMEOUT).await?;
    while !remaining.is_empty() {
        await_acknowledgement(connection, schema).await?;
        connection.run("LOCK INSTANCE FOR BACKUP", STATEMENT_TIMEOUT).await?;

        let started = Instant::now();
        while started.elapsed() < BATCH_TIME
            && let Some(listed) = remaining.pop()
        {
            // Read the event only now that no client can replace it.
            if let Some(event) = read_inherited(connection, &listed).await? {
                take_over(connection, &event, disabled.contains(&qualified_name(&event))).await?;
            }
        }

        connection.run("UNLOCK INSTANCE", STATEMENT_TIMEOUT).await?;
    }
    Ok(())
}

/// Disables every event of a restored server, without logging. None runs meanwhile, even if the server was read-only.
/// With `scheduler`, the event scheduler is on afterwards.
///
/// # Errors
/// See [`MysqlError`]. The server may be left without `super_read_only`.
pub(crate) async fn disable_all(admin: &mut Connection, scheduler: bool) -> Result<(), MysqlError> {
    let sql = "SELECT @@super_read_only AS read_only, @@event_scheduler = 'ON' AS is_on";
    let before = admin.row(sql, STATEMENT_TIMEOUT).await?;
    let was_read_only = before.is_on("read_only");
    let scheduler_was_on = before.is_on("is_on");

    if scheduler_was_on {
        admin.run("SET GLOBAL event_scheduler=OFF", STATEMENT_TIMEOUT).await?;
    }
    admin.run(DISABLE_LOGGING, STATEMENT_TIMEOUT).await?;
    admin.run("SET GLOBAL super_read_only=OFF", STATEMENT_TIMEOUT).await?;

    let not_disabled = format!("{EVENTS} WHERE STATUS <> 'DISABLED'");
    for event in admin.rows(&not_disabled, STATEMENT_TIMEOUT).await? {
        let is_altered = alter(admin, &event, "DISABLE").await?;
        if !is_altered {
            // The event must not run, even if disabling it changes its character set.
            let definer = account(&event.text_or_empty("definer"));
            let name = qualified_name(&event);
            let sql = format!("ALTER DEFINER = {definer} EVENT {name} DISABLE");
            admin.run(&sql, STATEMENT_TIMEOUT).await?;
        }
    }

    if was_read_only {
        admin.run("SET GLOBAL super_read_only=ON", STATEMENT_TIMEOUT).await?;
    }
    if scheduler {
        admin.run("SET GLOBAL event_scheduler=ON", STATEMENT_TIMEOUT).await?;
    }
    Ok(())
}

/// Makes the events of `server_id` look as if another server had created them. The server must have another id now.
pub(crate) async fn disown(admin: &mut Connection, server_id: &str, version: Version) -> Result<(), MysqlError> {
    let state = if version < Version(8, 2, 0) {
        "DISABLE ON SLAVE"
    } else {
        "DISABLE ON REPLICA"
    };

    let sql = format!("{EVENTS} WHERE STATUS <> 'DISABLED' AND ORIGINATOR = {server_id}");
    for row in admin.rows(&sql, STATEMENT_TIMEOUT).await? {
        alter(admin, &row, state).await?;
    }
    Ok(())
}

/// Commits a marker to prove that commits complete. A commit that waited under the backup lock would keep us from
/// unlocking the account of the replica that it waits for.
async fn await_acknowledgement(connection: &mut Connection, schema: &str) -> Result<(), MysqlError> {
    match connection
        .run(&heartbeat_table::marker(schema), STATEMENT_TIMEOUT)
        .await
    {
        Err(error) if error.is_missing_table() => connection.run("ROLLBACK", STATEMENT_TIMEOUT).await,
        result => result,
    }
}

/// Reads the event with the `db` and `name` of `listed`, unless it is no longer an inherited one.
async fn read_inherited(connection: &mut Connection, listed: &Row) -> Result<Option<Row>, MysqlError> {
    let sql = format!(
        "{EVENTS} WHERE EVENT_SCHEMA = {} AND EVENT_NAME = {} AND {INHERITED}",
        literal(&listed.text_or_empty("db")),
        literal(&listed.text_or_empty("name"))
    );
    Ok(connection.rows(&sql, STATEMENT_TIMEOUT).await?.pop())
}

/// Enables one event, or disables it if it `is_disabled` on the old primary, and logs the result. Fails only if a retry
/// may succeed.
async fn take_over(connection: &mut Connection, row: &Row, is_disabled: bool) -> Result<(), MysqlError> {
    // A name with a line break could forge a log entry.
    let db = row.text_or_empty("db").escape_debug().to_string();
    let event = row.text_or_empty("name").escape_debug().to_string();

    let state = if is_disabled { "DISABLE" } else { "ENABLE" };
    let is_altered = alter(connection, row, state).await;
    match is_altered {
        Ok(false) => {
            let warning = Message::new("event not enabled: its name or definer cannot be quoted in its character set")
                .with_hint("recreate the event in utf8mb4");
            tracing::warn!(event = "scheduled_events", %db, scheduled = %event, "{warning}");
        }
        Ok(true) if is_disabled => {
            tracing::info!(event = "scheduled_events", %db, scheduled = %event,
                "event left disabled, as it was on the old primary")
        }
        Ok(true) => {
            tracing::info!(event = "scheduled_events", %db, scheduled = %event, "event enabled on this primary")
        }
        Err(error @ MysqlError::Server { .. }) if !error.is_lock_wait() => {
            let warning = Message::new("event not enabled")
                .with_hint("run ALTER DEFINER=… EVENT … ENABLE, and grant the agent SET_ANY_DEFINER");
            tracing::warn!(event = "scheduled_events", %db, scheduled = %event, %error, "{warning}");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Sets the event's state, and keeps its definer and character sets. Returns false, without a change, if the statement
/// cannot be written safely in the event's character set.
async fn alter(connection: &mut Connection, row: &Row, state: &str) -> Result<bool, MysqlError> {
    let definer = account(&row.text_or_empty("definer"));
    let sql = format!("ALTER DEFINER = {} EVENT {} {state}", definer, qualified_name(row));

    let mut charset = row.text_or_empty("client");
    let statement = match encode(connection, &sql, &charset).await? {
        Some(encoded) => encoded,
        // An ASCII body means the same in utf8mb4.
        None if row.text("body").is_some_and(|body| body.is_ascii()) => {
            charset = "utf8mb4".to_owned();
            sql.into_bytes()
        }
        None => return Ok(false),
    };

    let session = format!(
        "SET SESSION character_set_client = {}, collation_connection = {}",
        literal(&charset),
        literal(&row.text_or_empty("collation")),
    );
    connection.run(&session, STATEMENT_TIMEOUT).await?;
    let altered = connection.map_rows(&statement, STATEMENT_TIMEOUT, drop).await;

    if let Err(error) = connection.run(&format!("SET {UTF8}"), STATEMENT_TIMEOUT).await {
        // Report a lost connection, so that the caller sends nothing more in the wrong character set.
        return Err(MysqlError::Lost {
            at: connection.at().to_owned(),
            why: error.message(),
        });
    }

    altered?;
    Ok(true)
}

/// Has the server encode `statement` in `charset`. Sent as UTF-8, the last byte of a name could combine with the
/// closing backtick into one gbk, big5 or sjis character.
///
/// Returns `None` if the conversion loses a character or changes the number of backtick bytes (`é` is one in swe7).
async fn encode(connection: &mut Connection, statement: &str, charset: &str) -> Result<Option<Vec<u8>>, MysqlError> {
    if statement.is_ascii() {
        return Ok(Some(statement.into()));
    }

    let converted = format!("CONVERT({} USING {})", literal(statement), literal(charset));
    let sql = format!("SELECT CAST({converted} AS BINARY) AS encoded, CONVERT({converted} USING utf8mb4) AS decoded");
    let row = connection.row(&sql, STATEMENT_TIMEOUT).await?;
    let Some(encoded) = row.bytes("encoded") else {
        return Ok(None);
    };

    let is_lossless = row.text_or_empty("decoded") == statement;
    let keeps_quoting = count_backticks(&encoded) == count_backticks(statement.as_bytes());
    if !is_lossless || !keeps_quoting {
        return Ok(None);
    }
    Ok(Some(encoded))
}

fn count_backticks(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == b'`').count()
}

/// Quotes `user@host` as an account. The user may contain an `@`, the host never does.
fn account(definer: &str) -> String {
    let (user, host) = definer.rsplit_once('@').unwrap_or((definer, "%"));
    format!("{}@{}", identifier(user), identifier(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
        names.map(str::to_owned).into()
    }

    fn records<const N: usize>(names: [&str; N]) -> Records {
        Records {
            rows: EVENT_ROWS,
            disabled: events(names),
        }
    }

    #[test]
    fn records_are_written_only_after_a_change() {
        let none = events([]);
        let recorded = records(["a", "b"]);
        assert!(updated(&recorded, &events(["a", "b"]), &none).is_none());

        let next = updated(&recorded, &events(["b", "c"]), &none).unwrap();
        assert_eq!(next.disabled, events(["b", "c"]));
        assert_eq!(next.rows, EVENT_ROWS);
    }

    #[test]
    fn rows_are_reserved_at_once_and_never_removed() {
        let none = events([]);
        let new_table = Records {
            rows: 0,
            disabled: events([]),
        };
        assert_eq!(updated(&new_table, &none, &none).unwrap().rows, EVENT_ROWS);

        let many = (0..100).map(|number| number.to_string()).collect();
        let grown = updated(&records([]), &many, &none).unwrap();
        assert_eq!(grown.rows, 100);
        assert_eq!(updated(&grown, &none, &none).unwrap().rows, 100);
    }

    /// The new primary has processed neither event yet. On the old one, `a` was disabled and `b` enabled.
    #[test]
    fn events_disabled_by_replication_keep_their_record() {
        assert!(updated(&records(["a"]), &events([]), &events(["a", "b"])).is_none());
    }

    #[test]
    fn definers_are_split_at_the_last_at_sign() {
        assert_eq!(account("a@b@%"), "`a@b`@`%`");
        assert_eq!(account("root@localhost"), "`root`@`localhost`");
    }
}
