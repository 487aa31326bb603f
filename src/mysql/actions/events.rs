//! After a promotion, enables the scheduled events that ran on the old primary.
//!
//! `ALTER EVENT` overwrites the event's definer and character sets with the session's. Both are preserved explicitly,
//! or the event's behaviour and privileges would change. MySQL keeps its `sql_mode` and time zone. Naming another
//! definer needs `SET_ANY_DEFINER` (before 8.2: `SET_USER_ID`) or `SUPER`.
//!
//! **Events are listed and altered under the backup lock,** which blocks the DDL of all other sessions ("LOCK INSTANCE
//! FOR BACKUP" in the manual). Otherwise a client could replace an event in between, and its code would get the listed
//! definer's privileges.
//!
//! **Manually disabled events stay disabled.** A replica shows every event as replica-side disabled, whatever its
//! status on the primary (observed on 9.7, documented for 8.0 and 8.4). The primary's agent therefore records disabled
//! events in the replicated heartbeat table. If such a write is in flight during a crash, it is handled like any
//! heartbeat (`core::roles::replica::heartbeats`). Rows are cleared and reused, never deleted.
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
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;

/// The backup lock is released after this time, so that many events delay neither DDL nor an eviction for long.
const BATCH_TIME: Duration = Duration::from_millis(500);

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
     STATUS = 'DISABLED' OR ORIGINATOR = @@server_id AS disabled_manually FROM information_schema.EVENTS WHERE STATUS <> 'ENABLED'";

/// A heartbeat table row that records an event's status.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EventRecord {
    /// The number in the row's key, as in `event-1`.
    number: u64,
    /// The event's qualified name.
    event: String,
    /// Whether it is disabled on the primary.
    is_disabled: bool,
}

async fn event_records(
    connection: &mut Connection,
    schema: &str,
    limit: Duration,
) -> Result<Vec<EventRecord>, MysqlError> {
    let sql = format!(
        "SELECT SUBSTRING(server_uuid, 7) AS number, name, epoch AS off FROM {}.heartbeat WHERE server_uuid LIKE 'event-%'",
        identifier(schema)
    );
    let record = |row: &Row| {
        let number = row.number("number")?;
        Some(EventRecord {
            number,
            event: row.text_or_empty("name"),
            is_disabled: row.is_on("off"),
        })
    };
    let rows = connection
        .rows(&sql, limit)
        .await
        .or_empty_if(MysqlError::is_missing_table)?;
    Ok(rows.iter().filter_map(record).collect())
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
    let (mut disabled, mut replica_disabled) = (BTreeSet::new(), BTreeSet::new());
    for row in connection.rows(NOT_ENABLED, limit).await? {
        let set = if row.is_on("disabled_manually") {
            &mut disabled
        } else {
            &mut replica_disabled
        };
        set.insert(qualified_name(&row));
    }
    let changed = changes(
        &disabled,
        &replica_disabled,
        &event_records(connection, schema, limit).await?,
    );
    if changed.is_empty() {
        return Ok(!replica_disabled.is_empty());
    }
    let row = |EventRecord {
                   number,
                   event,
                   is_disabled,
               }: &EventRecord| {
        format!(
            "('event-{number}', {}, {}, 0, UTC_TIMESTAMP(6))",
            literal(event),
            u8::from(*is_disabled)
        )
    };
    // Omit INTO, because probes identify the heartbeat by `REPLACE INTO`.
    let sql = format!(
        "REPLACE {}.heartbeat (server_uuid, name, epoch, sequence, written_at) VALUES {}",
        identifier(schema),
        changed.iter().map(row).collect::<Vec<_>>().join(", ")
    );
    connection.run(&sql, limit).await?;
    for EventRecord { event, is_disabled, .. } in &changed {
        tracing::info!(event = "event_noted", scheduled = %event.escape_debug(), off = is_disabled,
            "recorded the event's status for the next primary");
    }
    Ok(!replica_disabled.is_empty())
}

/// Returns the rows to write. `disabled` holds only the events that were disabled manually.
fn changes(
    disabled: &BTreeSet<String>,
    replica_disabled: &BTreeSet<String>,
    records: &[EventRecord],
) -> Vec<EventRecord> {
    let recorded = disabled_in(records);
    let cleared = records.iter().filter(|record| {
        record.is_disabled && !disabled.contains(&record.event) && !replica_disabled.contains(&record.event)
    });
    let cleared = cleared.map(|record| EventRecord {
        is_disabled: false,
        ..record.clone()
    });
    let used: BTreeSet<u64> = records
        .iter()
        .filter(|record| record.is_disabled)
        .map(|record| record.number)
        .collect();
    let free = (1..).filter(|number| !used.contains(number));
    let added = disabled.difference(&recorded).zip(free);
    cleared
        .chain(added.map(|(event, number)| EventRecord {
            number,
            event: event.clone(),
            is_disabled: true,
        }))
        .collect()
}

fn disabled_in(records: &[EventRecord]) -> BTreeSet<String> {
    records
        .iter()
        .filter(|record| record.is_disabled)
        .map(|record| record.event.clone())
        .collect()
}

/// Enables all events except those disabled on the old primary, and logs any that need manual action. Uses a separate
/// connection because it changes session settings. A server that has become read-only rejects the changes.
///
/// Returns whether `agent::effects::events` should retry, for example because a commit timed out waiting for semi-sync.
pub async fn enable(target: Target, schema: String) -> bool {
    let work = async {
        let mut conn = LazyConnection::new(target);
        let connection = super::heartbeats::open(&mut conn, STATEMENT_TIMEOUT, STATEMENT_TIMEOUT).await?;
        let disabled = disabled_in(&event_records(connection, &schema, STATEMENT_TIMEOUT).await?);
        let mut tried = BTreeSet::new();
        while !untried(connection, &tried).await?.is_empty() {
            await_acknowledgement(connection, &schema).await?;
            connection.run("LOCK INSTANCE FOR BACKUP", STATEMENT_TIMEOUT).await?;
            let events = untried(connection, &tried).await?;
            let started = Instant::now();
            for row in events.iter().take_while(|_| started.elapsed() < BATCH_TIME) {
                take_over(connection, row, disabled.contains(&qualified_name(row))).await?;
                tried.insert(qualified_name(row));
            }
            connection.run("UNLOCK INSTANCE", STATEMENT_TIMEOUT).await?;
        }
        Ok::<(), MysqlError>(())
    };
    let Err(error) = work.await else { return false };
    let warning = Message::new("events not enabled yet, will retry")
        .with_hint("look for running DDL or a backup, and grant the agent BACKUP_ADMIN");
    tracing::warn!(event = "scheduled_events", %error, "{warning}");
    true
}

/// Disables every event of a restored server, without logging. None runs meanwhile, even if the server was read-only.
/// With `scheduler`, the event scheduler is on afterwards.
///
/// # Errors
/// See [`MysqlError`]. The server may be left without `super_read_only`.
pub(crate) async fn disable_all(admin: &mut Connection, scheduler: bool) -> Result<(), MysqlError> {
    let state = "SELECT @@super_read_only AS read_only, @@event_scheduler = 'ON' AS is_on";
    let state = admin.row(state, STATEMENT_TIMEOUT).await?;
    let stop = state.is_on("is_on").then_some("SET GLOBAL event_scheduler=OFF");
    for sql in stop
        .into_iter()
        .chain([DISABLE_LOGGING, "SET GLOBAL super_read_only=OFF"])
    {
        admin.run(sql, STATEMENT_TIMEOUT).await?;
    }
    for row in admin
        .rows(&format!("{EVENTS} WHERE STATUS <> 'DISABLED'"), STATEMENT_TIMEOUT)
        .await?
    {
        // It must not run, even if that changes its character set.
        if !alter(admin, &row, "DISABLE").await? {
            let (definer, name) = (account(&row.text_or_empty("definer")), qualified_name(&row));
            admin
                .run(
                    &format!("ALTER DEFINER = {definer} EVENT {name} DISABLE"),
                    STATEMENT_TIMEOUT,
                )
                .await?;
        }
    }
    let read_only = state.is_on("read_only").then_some("SET GLOBAL super_read_only=ON");
    for sql in read_only
        .into_iter()
        .chain(scheduler.then_some("SET GLOBAL event_scheduler=ON"))
    {
        admin.run(sql, STATEMENT_TIMEOUT).await?;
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

/// Proves that commits complete. One that waited under the backup lock would keep us from unlocking the account of the
/// replica that it waits for.
async fn await_acknowledgement(connection: &mut Connection, schema: &str) -> Result<(), MysqlError> {
    let marker = super::heartbeats::marker(schema, "events", 0);
    connection
        .run(&marker, STATEMENT_TIMEOUT)
        .await
        .or_empty_if(MysqlError::is_missing_table)
}

async fn untried(connection: &mut Connection, tried: &BTreeSet<String>) -> Result<Vec<Row>, MysqlError> {
    let mut events = connection
        .rows(&format!("{EVENTS} WHERE {INHERITED}"), STATEMENT_TIMEOUT)
        .await?;
    events.retain(|row| !tried.contains(&qualified_name(row)));
    Ok(events)
}

/// Alters one event and logs the result. Fails only if a retry may succeed.
async fn take_over(connection: &mut Connection, row: &Row, is_disabled: bool) -> Result<(), MysqlError> {
    // A name with a line break could forge a log entry.
    let [db, event] = ["db", "name"].map(|column| row.text_or_empty(column).escape_debug().to_string());
    match alter(connection, row, if is_disabled { "DISABLE" } else { "ENABLE" }).await {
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

/// Sets the event's state. Returns false, without a change, if no safe statement exists.
async fn alter(connection: &mut Connection, row: &Row, state: &str) -> Result<bool, MysqlError> {
    let text = |column| row.text_or_empty(column);
    let alter = format!(
        "ALTER DEFINER = {} EVENT {} {state}",
        account(&text("definer")),
        qualified_name(row)
    );
    let (charset, statement) = match encode(connection, &alter, &text("client")).await? {
        Some(encoded) => (text("client"), encoded),
        // An ASCII body means the same in utf8mb4.
        None if row.text("body").is_some_and(|body| body.is_ascii()) => ("utf8mb4".to_owned(), alter.into_bytes()),
        None => return Ok(false),
    };
    let session = format!(
        "SET SESSION character_set_client = {}, collation_connection = {}",
        literal(&charset),
        literal(&text("collation")),
    );
    connection.run(&session, STATEMENT_TIMEOUT).await?;
    let altered = connection.map_rows(&statement, STATEMENT_TIMEOUT, drop).await;
    // Reported as a lost connection so that the caller sends nothing more in the wrong character set.
    let restored = connection.run(&format!("SET {UTF8}"), STATEMENT_TIMEOUT).await;
    restored.map_err(|error| MysqlError::Lost {
        at: connection.at().to_owned(),
        why: error.message(),
    })?;
    altered.map(|_| true)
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
    let lossless = row.text_or_empty("decoded") == statement;
    let backticks = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'`').count();
    Ok(row
        .bytes("encoded")
        .filter(|encoded| lossless && backticks(encoded) == backticks(statement.as_bytes())))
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

    fn record(number: u64, event: &str, is_disabled: bool) -> EventRecord {
        EventRecord {
            number,
            event: event.to_owned(),
            is_disabled,
        }
    }

    #[test]
    fn only_changed_events_are_recorded() {
        let none = events([]);
        assert_eq!(
            changes(&events(["a", "b"]), &none, &[]),
            [record(1, "a", true), record(2, "b", true)]
        );
        let records = [record(1, "a", true), record(2, "b", true)];
        assert_eq!(changes(&events(["a", "b"]), &none, &records), []);
        assert_eq!(changes(&events(["b"]), &none, &records), [record(1, "a", false)]);
        let records = [record(1, "a", false), record(2, "b", true)];
        assert_eq!(
            changes(&events(["b", "c"]), &none, &records),
            [record(1, "c", true)],
            "a cleared row is reused"
        );
    }

    /// The new primary has processed neither event yet. On the old one, `a` was disabled and `b` enabled.
    #[test]
    fn events_disabled_by_replication_keep_their_record() {
        assert_eq!(changes(&events([]), &events(["a", "b"]), &[record(1, "a", true)]), []);
    }

    #[test]
    fn definers_are_split_at_the_last_at_sign() {
        assert_eq!(account("a@b@%"), "`a@b`@`%`");
        assert_eq!(account("root@localhost"), "`root`@`localhost`");
    }
}
