//! Reads a server's state without changing it.
//!
//! **The retrieved set is read before `gtid_executed`.** A transaction enters the retrieved set when it has fully
//! arrived, and leaves it only in a relay log purge after its execution. Everything that arrived before the first read
//! is therefore in one of the two. In the opposite order, an acknowledged write that is applied and purged between the
//! reads would be in neither. Transactions that arrive between the reads may be missed, so callers that need a final
//! set stop the IO thread first.

mod filters;
mod replica_status;
pub mod setup;

use std::time::{Duration, Instant};

use mysql_ha_core::eligibility::filters::heartbeat_not_logged;
use mysql_ha_core::model::facts::{SemiSync, SemiSyncReplica, SemiSyncSource, ServerFacts, ServerFiles};
use mysql_ha_core::model::message::Message;

use super::connection::dialect::{Flavor, SemiSync as Generation};
use super::connection::error::{MysqlError, code};
use super::connection::queries::owned;
use super::connection::{Connection, LazyConnection, Row, identifier, literal, within};
use super::replication::channel::{Channels, classify};
use super::replication::heartbeat_table::WRITER;
use super::replication::semisync::{INFINITE_TIMEOUT, restarts_read_only};
use super::sessions::dump_threads;
use filters::{global_filters, log_filters};
use replica_status::{applier_row_operations, diagnosed_channel, is_on_last_ack_connection};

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
const GLOBALS: &str = "SELECT @@global.gtid_owned AS owned, @@global.gtid_executed AS executed, \
     @@global.gtid_purged AS purged, @@server_uuid AS server_uuid, @@server_id AS server_id, \
     @@version AS version, @@version_comment AS comment, @@global.read_only AS read_only, \
     @@global.super_read_only AND @@global.read_only AS super_read_only, \
     @@global.offline_mode AS offline_mode, @@global.gtid_mode AS gtid_mode, \
     @@global.log_bin AS log_bin, @@global.log_replica_updates AS log_replica_updates, \
     @@global.sync_binlog = 1 AND @@global.innodb_flush_log_at_trx_commit = 1 AS synced, \
     @@global.replica_preserve_commit_order AS in_order, @@global.performance_schema AS performance_schema";

/// Suffix of the incarnation when mysqld's process is unknown, as over TCP.
pub(crate) const UNKNOWN: &str = "/unknown";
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
     (SELECT GROUP_CONCAT(PLUGIN_NAME) FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE' \
      AND PLUGIN_NAME LIKE 'rpl_semi_sync_%') AS semi_sync"
);

/// Lifetime of cached settings. It delays only manual changes, because the agent calls [`Reader::forget`] after its
/// own.
const SETTINGS_AGE: Duration = Duration::from_secs(10);

/// Reads one server repeatedly and caches its settings.
#[derive(Debug)]
pub struct Reader {
    schema: String,
    settings: Option<Settings>,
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
    source_side: Option<Generation>,
    replica_side: Option<Generation>,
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
        }
    }

    /// Invalidates the cached settings.
    pub fn forget(&mut self) {
        self.settings = None;
    }

    /// Reads only the semi-sync state. Returns `None` on failure, or if the plugin names are not cached.
    pub(crate) async fn semi_sync(&self, connection: &mut Connection, limit: Duration) -> Option<SemiSync> {
        let settings = self.settings.as_ref()?;
        read_semi_sync(connection, settings, limit).await.ok()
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
        let status = replica_status::read(connection, limit).await?;
        let globals = match connection.row(GLOBALS, limit).await {
            Ok(row) => row,
            Err(error @ MysqlError::Server { .. }) => return diagnose_unsupported(connection, error, limit).await,
            Err(error) => return Err(error),
        };
        let mut settings = self.current_settings(connection, incarnation, limit).await?;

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

        let replicas = replica_uuids(connection, limit).await?;
        let semi_sync = match read_semi_sync(connection, &settings, limit).await {
            // A plugin was uninstalled since the settings were cached.
            Err(error) if error.code() == Some(code::UNKNOWN_VARIABLE) => {
                settings = read_settings(connection, incarnation, self.settings.as_ref(), limit).await?;
                read_semi_sync(connection, &settings, limit).await?
            }
            result => result?,
        };

        let server_uuid = globals.text_or_empty("server_uuid");
        let writer = channel.as_ref().map_or(&server_uuid, |channel| &channel.source_uuid);
        let heartbeat_table = read_heartbeat(connection, &self.schema, writer, limit, lock_wait).await?;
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
            replicas,
            dump_threads: dump_threads::read(connection, limit).await?,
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

        self.settings = Some(settings);
        Ok(Reading::Facts(Box::new(facts)))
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
        let has_both_plugins = self.source_side.is_some() && self.replica_side.is_some();
        let is_complete = has_both_plugins && self.row.is_on("restarts_closed");

        is_complete && self.incarnation == incarnation && self.read_at.elapsed() < SETTINGS_AGE
    }
}

/// Reads the semi-sync variables by name. That takes 0.5 ms, against 1.2 ms for a lookup in performance_schema (9.7,
/// `SHOW PROFILES`).
async fn read_semi_sync(
    connection: &mut Connection,
    settings: &Settings,
    limit: Duration,
) -> Result<SemiSync, MysqlError> {
    let mut columns = Vec::new();
    if let Some(generation) = settings.source_side {
        columns.push(source_columns(generation));
    }
    if let Some(generation) = settings.replica_side {
        columns.push(replica_columns(generation));
    }
    if columns.is_empty() {
        return Ok(SemiSync::default());
    }

    // Read both statuses in one query, because each query gathers all status variables.
    let sql = format!(
        "SELECT source_status, replica_status, {} FROM (SELECT {} AS source_status, {} AS replica_status \
         FROM performance_schema.global_status WHERE VARIABLE_NAME LIKE 'Rpl_semi_sync_%_status') AS states",
        columns.join(", "),
        status_expression(settings.source_side.map(Generation::source)),
        status_expression(settings.replica_side.map(Generation::replica)),
    );
    let row = connection.row(&sql, limit).await?;

    let mut semi_sync = SemiSync::default();
    if settings.source_side.is_some() {
        semi_sync.source = Some(parse_source_side(&row));
    }
    if settings.replica_side.is_some() {
        semi_sync.replica = Some(SemiSyncReplica {
            enabled: row.is_on("replica_enabled"),
            active: row.is_on("replica_status"),
        });
    }
    Ok(semi_sync)
}

/// Returns SQL for the status variable of the plugin with this `prefix`. It yields NULL without a plugin.
fn status_expression(prefix: Option<&str>) -> String {
    let name = match prefix {
        Some(prefix) => format!("'{prefix}_status'"),
        None => "NULL".to_owned(),
    };
    format!("MAX(IF(VARIABLE_NAME = {name}, VARIABLE_VALUE, NULL))")
}

/// Parses the source plugin's status and its [`source_columns`].
fn parse_source_side(row: &Row) -> SemiSyncSource {
    let never_falls_back = row.number("timeout") >= Some(INFINITE_TIMEOUT.into()) && row.is_on("wait_no_replica");
    let waits_before_commit = row.text_or_empty("wait_point") == "AFTER_SYNC";
    let aborts_on_log_error = row.text_or_empty("error_action") == "ABORT_SERVER";

    SemiSyncSource {
        on: row.is_on("source_enabled") && row.is_on("source_status"),
        count: row.number_as("count").unwrap_or(u32::MAX),
        strict: never_falls_back && waits_before_commit && aborts_on_log_error,
    }
}

/// Returns the select list for the source plugin's variables.
fn source_columns(generation: Generation) -> String {
    let prefix = generation.source();
    let replica = generation.replica_term();
    format!(
        "@@global.{prefix}_enabled AS source_enabled, @@global.{prefix}_wait_for_{replica}_count AS count, \
         @@global.{prefix}_timeout AS timeout, @@global.{prefix}_wait_no_{replica} AS wait_no_replica, \
         @@global.{prefix}_wait_point AS wait_point, @@global.binlog_error_action AS error_action"
    )
}

fn replica_columns(generation: Generation) -> String {
    format!("@@global.{}_enabled AS replica_enabled", generation.replica())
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

    let row = connection.row(SETTINGS, limit).await?;
    let plugins = row.text_or_empty("semi_sync");

    Ok(Settings {
        incarnation: incarnation.to_owned(),
        connection: connection.id(),
        read_at: Instant::now(),
        log_filters,
        global_filters: global_filters(connection, limit).await?,
        source_side: loaded_generation(&plugins, Generation::source),
        replica_side: loaded_generation(&plugins, Generation::replica),
        row,
    })
}

/// Returns the generation whose `plugin_name` is in the comma-separated `plugins`, or `None` if neither is loaded.
fn loaded_generation(plugins: &str, plugin_name: fn(Generation) -> &'static str) -> Option<Generation> {
    [Generation::New, Generation::Old]
        .into_iter()
        .find(|generation| plugins.split(',').any(|plugin| plugin == plugin_name(*generation)))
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

/// Returns the UUIDs of the replicas that have registered with the server.
async fn replica_uuids(connection: &mut Connection, limit: Duration) -> Result<Vec<String>, MysqlError> {
    let replicas = connection.rows("SHOW REPLICAS", limit).await?;
    let uuids = replicas.iter().filter_map(|row| row.text("Replica_UUID"));
    Ok(uuids.filter(|uuid| !uuid.is_empty()).collect())
}

/// Reads the server's uptime. Returns `None` without asking if `incarnation` already identifies the process.
async fn uptime_of_unknown_process(
    connection: &mut Connection,
    incarnation: &str,
    limit: Duration,
) -> Result<Option<Duration>, MysqlError> {
    if !incarnation.ends_with(UNKNOWN) {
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
    // identify the blocker. A server-side timeout keeps the connection usable. 0 would disable it.
    let wait = lock_wait.as_millis().max(1);
    let sql = format!(
        "SELECT /*+ MAX_EXECUTION_TIME({wait}) */ \
         GREATEST(TIMESTAMPDIFF(MICROSECOND, written_at, UTC_TIMESTAMP(6)), 0) AS age FROM {}.heartbeat \
         WHERE sequence > 0 ORDER BY ({WRITER} = {} OR written_at < UTC_TIMESTAMP(6) + INTERVAL 1 SECOND \
         OR epoch = (SELECT MAX(epoch) FROM {0}.heartbeat)) DESC, written_at DESC LIMIT 1",
        identifier(schema),
        literal(writer)
    );

    match connection.rows(&sql, limit).await {
        Ok(rows) => {
            let microseconds = rows.first().and_then(|row| row.number("age"));
            let age = microseconds.map(Duration::from_micros);
            Ok(Some(HeartbeatTable { age }))
        }
        Err(error) if error.is_missing_table() => Ok(None),
        Err(MysqlError::Server {
            code: code::QUERY_TIMEOUT | code::LOCK_WAIT_TIMEOUT,
            ..
        }) => Ok(Some(HeartbeatTable { age: None })),
        Err(error) => Err(error),
    }
}
