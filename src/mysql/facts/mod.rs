//! Reads a server's state without changing it.
//!
//! **The retrieved set is read before `gtid_executed`.** A transaction enters the retrieved set when it has fully
//! arrived, and leaves it only in a relay log purge after its execution. Everything that arrived before the first read
//! is therefore in one of the two. In the opposite order, an acknowledged write that is applied and purged between the
//! reads would be in neither. Transactions that arrive between the reads may be missed, so callers that need a final
//! set stop the IO thread first.
//!
//! **A repeated reading combines its queries** into one `SELECT` without `FROM`, whose columns MySQL evaluates from
//! left to right. If the server rejects that statement or aborts it as too slow, the queries run one by one. Only their
//! errors are interpreted.

pub(crate) mod conflicts;
mod filters;
pub(super) mod log_bytes;
mod replica_status;
mod replicas;
mod semi_sync;
pub mod setup;

use std::time::{Duration, Instant};

use mysql_ha_core::eligibility::filters::heartbeat_not_logged;
use mysql_ha_core::health::write_progress::LogBytes;
use mysql_ha_core::model::facts::{DumpThread, SemiSync, ServerFacts, ServerFiles, UNKNOWN_PROCESS};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

use super::connection::dialect::Flavor;
use super::connection::error::{MysqlError, code};
use super::connection::queries::{Queries, owned};
use super::connection::{Connection, LazyConnection, Row, identifier, literal, within};
use super::replication::channel::{Channels, classify};
use super::replication::heartbeat_table::WRITER;
use super::replication::semisync::restarts_read_only;
use super::sessions::dump_threads;
use filters::{global_filters, log_filters};
use replica_status::{applier_row_operations, diagnosed_channel, is_on_last_ack_connection};
use replicas::{CONNECTIONS, Replicas};
use semi_sync::Plugins;

pub(super) use replica_status::{FATAL_ERROR, RELAY_LOG_ERRORS};
pub(crate) use replica_status::{channel, io_state};

#[derive(Debug, Clone, PartialEq)]
pub enum Reading {
    /// The state of a supported server.
    Facts(Box<ServerFacts>),
    /// Why the server is unsupported, with a hint.
    Unsupported(Message),
}

/// Global variables that are cheap to read.
const GLOBALS: &str = "@@global.gtid_owned AS owned, @@global.gtid_executed AS executed, \
     @@global.gtid_purged AS purged, @@server_uuid AS server_uuid, @@server_id AS server_id, \
     @@version AS version, @@version_comment AS comment, @@global.read_only AS read_only, \
     @@global.super_read_only AND @@global.read_only AS super_read_only, \
     @@global.offline_mode AS offline_mode, @@global.gtid_mode AS gtid_mode, \
     @@global.log_bin AS log_bin, @@global.log_replica_updates AS log_replica_updates, \
     @@global.sync_binlog = 1 AND @@global.innodb_flush_log_at_trx_commit = 1 AS synced, \
     @@global.replica_preserve_commit_order AS in_order, @@global.performance_schema AS performance_schema";

/// Whether `SHOW REPLICA STATUS` would certainly be empty.
const NO_CHANNELS: &str = "@@global.performance_schema \
     AND NOT EXISTS (SELECT 1 FROM performance_schema.replication_connection_configuration) AS no_channels";

/// The executed GTIDs that have the server's own UUID. The whole set can be large.
const OWN_GTIDS: &str = "GTID_SUBTRACT(@@global.gtid_executed, \
     GTID_SUBTRACT(@@global.gtid_executed, CONCAT(@@server_uuid, ':1-9223372036854775806'))) AS executed";

const UPTIME: &str =
    "SELECT VARIABLE_VALUE AS uptime FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Uptime'";

/// Settings that are cached because they cost about 5 ms of CPU, against 0.3 ms for the rest (9.7, `SHOW PROFILES`).
const SETTINGS: &str = concat!(
    "SELECT @@global.relay_log_recovery AS relay_log_recovery, \
     @@global.innodb_flush_method IN ('nosync', 'littlesync') \
     OR EXISTS (SELECT 1 FROM performance_schema.global_status \
      WHERE VARIABLE_NAME = 'Innodb_redo_log_enabled' AND VARIABLE_VALUE = 'OFF') AS unsafe_innodb, \
     @@global.datadir AS datadir, @@global.log_bin_index AS log_index, @@global.relay_log_basename AS relay_log, \
     @@global.innodb_data_home_dir AS data_home, @@global.innodb_data_file_path AS data_path, \
     @@global.innodb_temp_data_file_path AS temp_path, @@global.log_bin_basename AS log_basename, \
     (SELECT COUNT(*) FROM performance_schema.replication_group_members WHERE MEMBER_STATE <> 'OFFLINE' \
      AND MEMBER_ID <> '') AS group_members, \
     ",
    restarts_read_only!(),
    " AS restarts_closed, \
     NOT EXISTS (SELECT 1 FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE' \
      AND PLUGIN_NAME = 'clone') AS no_clone, \
     (SELECT GROUP_CONCAT(PLUGIN_NAME) FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE' \
      AND PLUGIN_NAME LIKE 'rpl_semi_sync_%') AS semi_sync"
);

/// Lifetime of cached settings. It delays only manual changes, because the agent calls [`Reader::forget`] after its
/// own.
const SETTINGS_AGE: Duration = Duration::from_secs(10);

/// How long the queries run one by one after a combined statement was too slow.
const COMBINING_PAUSE: Duration = Duration::from_secs(3);

/// Reads one server repeatedly and caches its settings.
#[derive(Debug)]
pub struct Reader {
    schema: String,
    settings: Option<Settings>,
    /// `None` unless the last reading was complete, including the heartbeat's age. Also during [`COMBINING_PAUSE`].
    previous: Option<Previous>,
    /// When the server last aborted a reading's combined statement as too slow.
    timed_out_at: Option<Instant>,
}

/// What the last reading has found. The next one builds its combined statement from this, and verifies each part.
#[derive(Debug)]
struct Previous {
    incarnation: String,
    has_channels: bool,
    plugins: Plugins,
    /// See [`read_heartbeat`].
    writer: String,
    replicas: Replicas,
    /// Only a combined statement reads these.
    log_bytes: Option<LogBytes>,
}

/// The result of a combined statement, and what that statement has assumed.
struct Combined {
    row: Row,
    assumed: Previous,
}

/// A primary's state after a commit.
pub(super) struct AfterCommit {
    /// See [`OWN_GTIDS`].
    pub(super) own_gtids: GtidSet,
    /// `None` if it is unknown, or was not requested.
    pub(super) acks: Option<AckState>,
}

/// Who must and who can acknowledge.
pub(super) struct AckState {
    pub(super) semi_sync: SemiSync,
    pub(super) dump_threads: Vec<DumpThread>,
}

#[derive(Debug, Clone)]
struct Settings {
    incarnation: String,
    connection: u32,
    read_at: Instant,
    /// The result of [`SETTINGS`].
    row: Row,
    log_filters: Vec<String>,
    global_filters: Vec<String>,
    plugins: Plugins,
}

/// Reads the server once, for subcommands. The incarnation is left empty.
pub async fn once(conn: &mut LazyConnection, schema: &str, limit: Duration) -> Result<Reading, MysqlError> {
    let connection = conn.open(limit).await?;
    Reader::new(schema).read(connection, "", limit).await
}

impl Reader {
    /// Creates a reader. `schema` is `heartbeat.schema`.
    pub fn new(schema: &str) -> Self {
        Self {
            schema: schema.to_owned(),
            settings: None,
            previous: None,
            timed_out_at: None,
        }
    }

    /// Invalidates the cached settings.
    pub fn forget(&mut self) {
        self.settings = None;
    }

    /// Returns the log counters, if the last reading has included them.
    pub(super) fn log_bytes(&self) -> Option<LogBytes> {
        self.previous.as_ref()?.log_bytes
    }

    /// Reads what shows whether a commit was logged and, if `with_acks`, acknowledged. Returns `None` on failure.
    pub(super) async fn after_commit(
        &self,
        conn: &mut LazyConnection,
        with_acks: bool,
        limit: Duration,
    ) -> Option<AfterCommit> {
        if with_acks && let Some(previous) = &self.previous {
            let columns = format!("{OWN_GTIDS}, {CONNECTIONS}, {}", previous.plugins.columns());
            match conn.subqueries(&select_within(limit / 4, &columns), limit).await {
                Ok(row) if previous.replicas.are_confirmed_by(&row) => {
                    return Some(AfterCommit {
                        own_gtids: row.text("executed")?.parse().ok()?,
                        acks: Some(AckState {
                            semi_sync: previous.plugins.parse(&row),
                            dump_threads: previous.replicas.dump_threads.clone(),
                        }),
                    });
                }
                Ok(_) | Err(MysqlError::Server { .. }) => {}
                Err(_) => return None,
            }
        }

        let row = conn.row(&format!("SELECT {OWN_GTIDS}"), limit).await.ok()?;
        let own_gtids: GtidSet = row.text("executed")?.parse().ok()?;
        let acks = if with_acks {
            self.ack_state(conn, limit).await
        } else {
            None
        };
        Some(AfterCommit { own_gtids, acks })
    }

    /// Returns `None` on failure, or if the plugin names are not cached.
    async fn ack_state(&self, conn: &mut LazyConnection, limit: Duration) -> Option<AckState> {
        let plugins = self.settings.as_ref()?.plugins;
        let connection = conn.open(limit).await.ok()?;

        let dump_threads = dump_threads::read(connection, limit).await.ok()?;
        let semi_sync = plugins.read(connection, limit).await.ok()?;
        Some(AckState {
            semi_sync,
            dump_threads,
        })
    }

    /// Reads the server within a total of `limit`. `incarnation` identifies the mysqld process.
    pub async fn read(
        &mut self,
        connection: &mut Connection,
        incarnation: &str,
        limit: Duration,
    ) -> Result<Reading, MysqlError> {
        let at = connection.at().to_owned();
        let lock_wait = limit / 4;
        within(limit, &at, self.query(connection, incarnation, limit, lock_wait)).await
    }

    /// Like [`Reader::read`], but `limit` applies to each statement. The lag is reported as unknown if the heartbeat
    /// table cannot be read within `lock_wait`.
    pub(super) async fn query(
        &mut self,
        connection: &mut Connection,
        incarnation: &str,
        limit: Duration,
        lock_wait: Duration,
    ) -> Result<Reading, MysqlError> {
        // The order of these two reads matters. See the module's documentation.
        let (status, combined) = self
            .read_status_and_combined(connection, incarnation, limit, lock_wait)
            .await?;
        let globals = match &combined {
            Some(combined) => combined.row.clone(),
            None => match connection.row(&format!("SELECT {GLOBALS}"), limit).await {
                Ok(row) => row,
                Err(error @ MysqlError::Server { .. }) => return diagnose_unsupported(connection, error, limit).await,
                Err(error) => return Err(error),
            },
        };
        let mut settings = self.current_settings(connection, incarnation, limit).await?;

        let has_channels = !status.is_empty();
        let Channels { managed, extra } = classify(connection, status, &self.schema, limit).await?;
        let mut channel = match &managed {
            Some(row) => {
                Some(diagnosed_channel(connection, row, &self.schema, globals.is_on("read_only"), limit).await?)
            }
            None => None,
        };

        let group_member = settings.row.number("group_members") > Some(0);
        if let Some(why) = flavor(&globals, group_member).unsupported() {
            return Ok(Reading::Unsupported(why));
        }

        let semi_sync = match &combined {
            Some(Combined { row, assumed }) if assumed.plugins == settings.plugins => settings.plugins.parse(row),
            _ => self.read_semi_sync(connection, &mut settings, limit).await?,
        };
        let replicas = match &combined {
            Some(Combined { row, assumed }) if assumed.replicas.are_confirmed_by(row) => assumed.replicas.clone(),
            _ => Replicas::read(connection, limit).await?,
        };

        let server_uuid = globals.text_or_empty("server_uuid");
        let writer = channel
            .as_ref()
            .map_or(&server_uuid, |channel| &channel.source_uuid)
            .clone();
        let heartbeat_table = match &combined {
            Some(Combined { row, assumed }) if assumed.writer == writer => Some(HeartbeatTable::of(row)),
            _ => read_heartbeat(connection, &self.schema, &writer, limit, lock_wait).await?,
        };
        let uptime = uptime_of_unknown_process(connection, incarnation, limit).await?;

        let executed = globals.gtids("executed", connection.at())?;
        if let Some(channel) = &mut channel
            && !executed.contains(&channel.retrieved)
        {
            channel.row_operations = applier_row_operations(connection, limit).await?;
        }

        let facts = ServerFacts {
            server_uuid,
            server_id: globals.number_as("server_id").unwrap_or(0),
            version: globals.text_or_empty("version"),
            losses: 0,
            read_only: globals.is_on("read_only"),
            super_read_only: globals.is_on("super_read_only"),
            offline_mode: globals.is_on("offline_mode"),
            uptime,
            no_clone_plugin: settings.row.is_on("no_clone"),
            persisted_read_only: settings.row.is_on("restarts_closed"),
            executed,
            purged: globals.gtids("purged", connection.at())?,
            committing: owned(&globals.text_or_empty("owned"), connection.at())?,
            channel,
            channels: extra,
            no_binary_log: !globals.is_on("log_bin"),
            no_replica_updates: !globals.is_on("log_replica_updates"),
            no_performance_schema: !globals.is_on("performance_schema"),
            log_filters: settings.log_filters.clone(),
            heartbeat_not_logged: heartbeat_not_logged(&settings.log_filters, &self.schema),
            global_filters: settings.global_filters.clone(),
            replicas: replicas.registered.clone(),
            dump_threads: replicas.dump_threads.clone(),
            incarnation: incarnation.to_owned(),
            relay_log_recovery: settings.row.is_on("relay_log_recovery"),
            synced_commits: globals.is_on("synced") && !settings.row.is_on("unsafe_innodb"),
            commits_in_order: globals.is_on("in_order"),
            files: files(&settings.row),
            heartbeat_age: heartbeat_table.and_then(|table| table.age),
            heartbeat_table: heartbeat_table.is_some(),
            semi_sync,
            on_last_ack_connection: is_on_last_ack_connection(connection, semi_sync, limit).await?,
        };

        // While the heartbeat table is missing or locked, or the server is slow, a combined statement only wastes time.
        let is_slow = self.timed_out_at.is_some_and(|at| at.elapsed() < COMBINING_PAUSE);
        if facts.heartbeat_age.is_some() && !is_slow {
            self.previous = Some(Previous {
                incarnation: incarnation.to_owned(),
                has_channels,
                plugins: settings.plugins,
                writer,
                replicas,
                log_bytes: combined.map(|combined| log_bytes::parse(&combined.row)),
            });
        }
        self.settings = Some(settings);
        Ok(Reading::Facts(Box::new(facts)))
    }

    /// Returns the rows of `SHOW REPLICA STATUS`, and the result of a combined statement after it if that is possible.
    async fn read_status_and_combined(
        &mut self,
        connection: &mut Connection,
        incarnation: &str,
        limit: Duration,
        lock_wait: Duration,
    ) -> Result<(Vec<Row>, Option<Combined>), MysqlError> {
        let Some(assumed) = self
            .previous
            .take()
            .filter(|previous| previous.incarnation == incarnation)
        else {
            return Ok((replica_status::read(connection, limit).await?, None));
        };

        let mut status = Vec::new();
        let mut columns = Vec::new();
        if assumed.has_channels {
            status = replica_status::read(connection, limit).await?;
        } else {
            columns.push(NO_CHANNELS.to_owned());
        }
        columns.extend([
            GLOBALS.to_owned(),
            assumed.plugins.columns(),
            CONNECTIONS.to_owned(),
            heartbeat_age(&self.schema, &assumed.writer),
            log_bytes::COLUMNS.to_owned(),
        ]);

        let sql = select_within(lock_wait, &columns.join(", "));
        match connection.subqueries(&sql, limit).await {
            Ok(row) if assumed.has_channels || row.is_on("no_channels") => {
                Ok((status, Some(Combined { row, assumed })))
            }
            Err(error) if matches!(error.code(), Some(code::QUERY_TIMEOUT | code::INTERRUPTED)) => {
                self.timed_out_at = Some(Instant::now());
                Ok((replica_status::read(connection, limit).await?, None))
            }
            Ok(_) | Err(MysqlError::Server { .. }) => Ok((replica_status::read(connection, limit).await?, None)),
            Err(error) => Err(error),
        }
    }

    /// Reads the semi-sync state. Replaces `settings` if a plugin was uninstalled since they were cached.
    async fn read_semi_sync(
        &self,
        connection: &mut Connection,
        settings: &mut Settings,
        limit: Duration,
    ) -> Result<SemiSync, MysqlError> {
        match settings.plugins.read(connection, limit).await {
            Err(error) if error.code() == Some(code::UNKNOWN_VARIABLE) => {
                let fresh = read_settings(connection, &settings.incarnation, self.settings.as_ref(), limit).await?;
                *settings = fresh;
                settings.plugins.read(connection, limit).await
            }
            result => result,
        }
    }

    /// Returns the cached settings if they are still valid, and otherwise reads them.
    async fn current_settings(
        &self,
        connection: &mut Connection,
        incarnation: &str,
        limit: Duration,
    ) -> Result<Settings, MysqlError> {
        if let Some(cached) = &self.settings
            && cached.is_valid_for(incarnation)
        {
            return Ok(cached.clone());
        }
        read_settings(connection, incarnation, self.settings.as_ref(), limit).await
    }
}

impl Settings {
    /// Returns whether these cached settings may still be used for the mysqld process `incarnation`.
    fn is_valid_for(&self, incarnation: &str) -> bool {
        // Do not cache an incomplete setup. Another connection may be about to fix it.
        let is_complete = self.plugins.has_both() && self.row.is_on("restarts_closed") && !self.row.is_on("no_clone");

        is_complete && self.incarnation == incarnation && self.read_at.elapsed() < SETTINGS_AGE
    }
}

/// Returns a query that the server aborts after `limit`. Unlike our own timeout, that keeps the connection usable.
fn select_within(limit: Duration, columns: &str) -> String {
    // 0 would disable the timeout.
    let milliseconds = limit.as_millis().max(1);
    format!("SELECT /*+ MAX_EXECUTION_TIME({milliseconds}) */ {columns}")
}

/// Reads the settings from the server. Reuses the binlog filters of `previous` if it is from the same connection.
async fn read_settings(
    connection: &mut Connection,
    incarnation: &str,
    previous: Option<&Settings>,
    limit: Duration,
) -> Result<Settings, MysqlError> {
    // Binlog filters change only with a restart. Reading them takes the binary log's lock, which a large commit holds.
    let log_filters = if let Some(previous) = previous
        && previous.incarnation == incarnation
        && previous.connection == connection.id()
    {
        previous.log_filters.clone()
    } else {
        log_filters(connection, limit).await?
    };

    let row = connection.subqueries(SETTINGS, limit).await?;
    let plugins = row.text_or_empty("semi_sync");

    Ok(Settings {
        incarnation: incarnation.to_owned(),
        connection: connection.id(),
        read_at: Instant::now(),
        log_filters,
        global_filters: global_filters(connection, limit).await?,
        plugins: Plugins::of(&plugins),
        row,
    })
}

/// Returns where the server keeps its files, given a row of [`SETTINGS`]. See [`ServerFiles::of`] for `None`.
fn files(row: &Row) -> Option<ServerFiles> {
    let mut files = ServerFiles::of(
        &row.text_or_empty("datadir"),
        &row.text_or_empty("log_index"),
        &row.text_or_empty("relay_log"),
        row.text("data_home").as_deref(),
        &row.text_or_empty("data_path"),
        &row.text_or_empty("temp_path"),
    )?;
    files.basename = row.text_or_empty("log_basename");
    Some(files)
}

/// Handles a failed query of the globals. Reports old MySQL and MariaDB as unsupported, and otherwise returns `error`.
async fn diagnose_unsupported(
    connection: &mut Connection,
    error: MysqlError,
    limit: Duration,
) -> Result<Reading, MysqlError> {
    let row = connection
        .row("SELECT @@version AS version, @@version_comment AS comment", limit)
        .await?;

    // Assume valid settings, so that only the version and vendor are checked.
    let flavor = Flavor {
        gtid_mode: "ON".into(),
        ..flavor(&row, false)
    };
    match flavor.unsupported() {
        Some(why) => Ok(Reading::Unsupported(why)),
        None => Err(error),
    }
}

fn flavor(globals: &Row, group_member: bool) -> Flavor {
    Flavor {
        version: globals.text_or_empty("version"),
        comment: globals.text_or_empty("comment"),
        gtid_mode: globals.text_or_empty("gtid_mode"),
        group_member,
    }
}

/// Reads the server's uptime. Returns `None` without asking if `incarnation` already identifies the process.
async fn uptime_of_unknown_process(
    connection: &mut Connection,
    incarnation: &str,
    limit: Duration,
) -> Result<Option<Duration>, MysqlError> {
    if !incarnation.ends_with(UNKNOWN_PROCESS) {
        return Ok(None);
    }

    let row = connection.row(UPTIME, limit).await?;
    Ok(row.number("uptime").map(Duration::from_secs))
}

/// The state of an existing heartbeat table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeartbeatTable {
    /// Age of the newest heartbeat. `None` if there is none, or the table is locked.
    age: Option<Duration>,
}

impl HeartbeatTable {
    /// Parses a row with [`heartbeat_age`].
    fn of(row: &Row) -> Self {
        Self {
            age: row.number("age").map(Duration::from_micros),
        }
    }
}

/// Returns the column for [`read_heartbeat`].
fn heartbeat_age(schema: &str, writer: &str) -> String {
    format!(
        "(SELECT GREATEST(TIMESTAMPDIFF(MICROSECOND, written_at, UTC_TIMESTAMP(6)), 0) FROM {}.heartbeat \
         WHERE sequence > 0 ORDER BY ({WRITER} = {} OR written_at < UTC_TIMESTAMP(6) + INTERVAL 1 SECOND \
         OR epoch = (SELECT MAX(epoch) FROM {0}.heartbeat)) DESC, written_at DESC LIMIT 1) AS age",
        identifier(schema),
        literal(writer)
    )
}

/// Reads the age of the newest heartbeat, or `None` without a table. `writer` is the UUID of the source, or else of
/// this server.
///
/// `written_at` is UTC by its author's clock, so it can be in the future. Such a row is skipped, because it would hide
/// all lag until then. It counts, with age zero, only in these cases:
///
/// - `writer` wrote it.
/// - It is less than a second ahead, so it hides little. The next row may be years old if the new primary has not
///   written yet or is not the direct source.
/// - It has the highest epoch. After the primary is lost, a years-old row would prevent every promotion in `async`.
/// - There is no other row.
async fn read_heartbeat(
    connection: &mut Connection,
    schema: &str,
    writer: &str,
    limit: Duration,
    lock_wait: Duration,
) -> Result<Option<HeartbeatTable>, MysqlError> {
    // A table lock or pending DDL can block this read on a healthy server. The probe must go on, so that its write can
    // identify the blocker.
    let sql = select_within(lock_wait, &heartbeat_age(schema, writer));

    match connection.row(&sql, limit).await {
        Ok(row) => Ok(Some(HeartbeatTable::of(&row))),
        Err(error) if error.is_missing_table() => Ok(None),
        Err(MysqlError::Server {
            code: code::QUERY_TIMEOUT | code::INTERRUPTED | code::LOCK_WAIT_TIMEOUT,
            ..
        }) => Ok(Some(HeartbeatTable { age: None })),
        Err(error) => Err(error),
    }
}
