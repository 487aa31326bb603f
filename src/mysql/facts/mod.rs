//! Reads a server's state without changing it.
//!
//! **The retrieved set is read before `gtid_executed`.** A transaction enters the retrieved set when it has fully
//! arrived, and leaves it only in a relay log purge after its execution. Everything that arrived before the first read
//! is therefore in one of the two. In the opposite order, an acknowledged write that is applied and purged between the
//! reads would be in neither. Transactions that arrive between the reads may be missed, so callers that need a final
//! set stop the IO thread first.

pub mod setup;

use std::time::{Duration, Instant};

use mysql_ha_core::eligibility::filters;
use mysql_ha_core::model::facts::{
    Channel, IoState, IoThread, SemiSync, SemiSyncReplica, SemiSyncSource, ServerFacts, ServerFiles,
};
use mysql_ha_core::model::message::Message;

use super::connection::dialect::{Flavor, SemiSync as Generation};
use super::connection::error::{MysqlError, OrEmpty, code};
use super::connection::queries::{Queries, owned};
use super::connection::{Connection, LazyConnection, Location, Row, identifier, literal, within};
use super::replication::channel::{self, Channels};
use super::replication::semisync::{INFINITE_TIMEOUT, restarts_read_only};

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
     @@global.super_read_only AND @@global.read_only AS super_read_only, @@global.offline_mode AS offline_mode, @@global.gtid_mode AS gtid_mode, \
     @@global.log_bin AS log_bin, @@global.log_replica_updates AS log_replica_updates, \
     @@global.sync_binlog = 1 AND @@global.innodb_flush_log_at_trx_commit = 1 AS synced, \
     @@global.replica_preserve_commit_order AS in_order, @@global.performance_schema AS performance_schema";

/// ER_REPLICA_RELAY_LOG_READ_FAILURE and ER_REPLICA_AM_INIT_REPOSITORY, as client and as error log codes, and
/// [`FATAL_ERROR`]. They concern files and threads, not a transaction.
pub(super) const RELAY_LOG_ERRORS: [u32; 5] = [1594, 1872, 13121, 13124, FATAL_ERROR];
/// ER_REPLICA_FATAL_ERROR, which has other causes too.
pub(super) const FATAL_ERROR: u32 = 13117;

/// Suffix of the incarnation when mysqld's process is unknown, as over TCP.
pub(crate) const UNKNOWN: &str = "/unknown";
const UPTIME: &str =
    "SELECT VARIABLE_VALUE AS uptime FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Uptime'";

/// Settings that are cached because they cost about 5 ms of CPU, against 0.3 ms for the rest (9.7, `SHOW PROFILES`).
const SETTINGS: &str = concat!(
    "SELECT @@global.relay_log_recovery AS relay_log_recovery, \
     @@global.innodb_flush_method IN ('nosync', 'littlesync') OR EXISTS (SELECT 1 FROM performance_schema.global_status \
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
    Reader::new(schema).read(conn.open(limit).await?, "", limit).await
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
        semi_sync(connection, self.settings.as_ref()?, limit).await.ok()
    }

    /// Reads the server within a total of `limit`. `incarnation` identifies the mysqld process.
    pub async fn read(
        &mut self,
        connection: &mut Connection,
        incarnation: &str,
        limit: Duration,
    ) -> Result<Reading, MysqlError> {
        let at = connection.at().to_owned();
        within(limit, &at, self.query(connection, incarnation, limit, limit / 4)).await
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
        let status = match connection.rows("SHOW REPLICA STATUS", limit).await {
            // MySQL copies the retrieved set before it checks the threads. An IO thread that stopped in between may
            // have acknowledged more than the row shows, and a vote would omit that. So read again.
            Ok(status)
                if status
                    .iter()
                    .any(|row| row.text_or_empty("Replica_IO_Running") != "Yes") =>
            {
                connection.rows("SHOW REPLICA STATUS", limit).await?
            }
            Ok(status) => status,
            // Servers before 8.0.22 lack this statement. They are identified below.
            Err(MysqlError::Server {
                code: code::PARSE_ERROR,
                ..
            }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let globals = match connection.row(GLOBALS, limit).await {
            Ok(row) => row,
            Err(error @ MysqlError::Server { .. }) => return diagnose_unsupported(connection, error, limit).await,
            Err(error) => return Err(error),
        };
        let mut settings = match self
            .settings
            .clone()
            .filter(|settings| settings.is_valid_for(incarnation))
        {
            Some(settings) => settings,
            None => read_settings(connection, incarnation, self.settings.as_ref(), limit).await?,
        };
        let Channels { managed, extra } = channel::classify(connection, status, &self.schema, limit).await?;
        let mut channel = managed.as_ref().map(|row| channel(row, connection.at())).transpose()?;
        if let (Some(channel), Some(row)) = (&mut channel, &managed) {
            worker_error(connection, channel, &channel::name(row), limit).await?;
            // A new primary's leftover channel does not matter.
            if !channel.sql_running && channel.sql_error.is_empty() && globals.is_on("read_only") {
                channel.backup = super::sessions::lock_waits::backup(connection, limit).await?;
            }
        }
        let group_member = settings.row.number("group_members") > Some(0);
        if let Some(why) = flavor(&globals, group_member).unsupported() {
            return Ok(Reading::Unsupported(why));
        }
        let replicas = connection.rows("SHOW REPLICAS", limit).await?;
        let semi_sync = match semi_sync(connection, &settings, limit).await {
            // A plugin was uninstalled.
            Err(MysqlError::Server {
                code: code::UNKNOWN_VARIABLE,
                ..
            }) => {
                settings = read_settings(connection, incarnation, self.settings.as_ref(), limit).await?;
                semi_sync(connection, &settings, limit).await?
            }
            result => result?,
        };
        let server_uuid = globals.text_or_empty("server_uuid");
        let writer = channel.as_ref().map_or(&server_uuid, |channel| &channel.source_uuid);
        let table = heartbeat(connection, &self.schema, writer, limit, lock_wait).await?;
        let uptime = match incarnation.ends_with(UNKNOWN) {
            true => connection
                .row(UPTIME, limit)
                .await?
                .number("uptime")
                .map(Duration::from_secs),
            false => None,
        };
        let executed = globals.gtids("executed", connection.at())?;
        if let Some(channel) = channel
            .as_mut()
            .filter(|channel| !executed.contains(&channel.retrieved))
        {
            channel.row_operations = applier_row_operations(connection, limit).await?;
        }
        let facts = ServerFacts {
            server_uuid,
            server_id: globals
                .number("server_id")
                .and_then(|id| u32::try_from(id).ok())
                .unwrap_or(0),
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
            heartbeat_not_logged: filters::heartbeat_not_logged(&settings.log_filters, &self.schema),
            global_filters: settings.global_filters.clone(),
            replicas: replicas
                .iter()
                .filter_map(|row| row.text("Replica_UUID"))
                .filter(|uuid| !uuid.is_empty())
                .collect(),
            dump_threads: super::sessions::dump_threads::read(connection, limit).await?,
            incarnation: incarnation.to_owned(),
            relay_log_recovery: settings.row.is_on("relay_log_recovery"),
            synced_commits: globals.is_on("synced") && !settings.row.is_on("unsafe_innodb"),
            commits_in_order: globals.is_on("in_order"),
            files: files(&settings.row),
            heartbeat_age: table.and_then(|table| table.age),
            heartbeat_table: table.is_some(),
            semi_sync,
            on_last_ack_connection: is_on_last_ack_connection(connection, semi_sync, limit).await?,
        };
        self.settings = Some(settings);
        Ok(Reading::Facts(Box::new(facts)))
    }
}

impl Settings {
    fn is_valid_for(&self, incarnation: &str) -> bool {
        // Do not cache an incomplete setup. Another connection may be about to fix it.
        let complete = self.row.is_on("restarts_closed") && self.source_side.is_some() && self.replica_side.is_some();
        complete && self.incarnation == incarnation && self.read_at.elapsed() < SETTINGS_AGE
    }
}

/// Reads the semi-sync variables by name. That takes 0.5 ms, against 1.2 ms for a lookup in performance_schema (9.7,
/// `SHOW PROFILES`).
async fn semi_sync(connection: &mut Connection, settings: &Settings, limit: Duration) -> Result<SemiSync, MysqlError> {
    let (source, replica) = (settings.source_side, settings.replica_side);
    let columns: Vec<String> = source
        .map(source_columns)
        .into_iter()
        .chain(replica.map(replica_columns))
        .collect();
    if columns.is_empty() {
        return Ok(SemiSync::default());
    }
    // Read both in one query, because each gathers all status variables.
    let state = |prefix: Option<&str>| {
        let name = prefix.map_or_else(|| "NULL".to_owned(), |prefix| format!("'{prefix}_status'"));
        format!("MAX(IF(VARIABLE_NAME = {name}, VARIABLE_VALUE, NULL))")
    };
    let sql = format!(
        "SELECT source_status, replica_status, {} FROM (SELECT {} AS source_status, {} AS replica_status \
         FROM performance_schema.global_status WHERE VARIABLE_NAME LIKE 'Rpl_semi_sync_%_status') AS states",
        columns.join(", "),
        state(source.map(Generation::source)),
        state(replica.map(Generation::replica)),
    );
    let row = connection.row(&sql, limit).await?;
    Ok(SemiSync {
        source: source.map(|_| SemiSyncSource {
            on: row.is_on("source_enabled") && row.is_on("source_status"),
            count: row
                .number("count")
                .and_then(|count| u32::try_from(count).ok())
                .unwrap_or(u32::MAX),
            strict: row.number("timeout") >= Some(INFINITE_TIMEOUT.into())
                && row.is_on("wait_no_replica")
                && row.text_or_empty("wait_point") == "AFTER_SYNC"
                && row.text_or_empty("error_action") == "ABORT_SERVER",
        }),
        replica: replica.map(|_| SemiSyncReplica {
            enabled: row.is_on("replica_enabled"),
            active: row.is_on("replica_status"),
        }),
    })
}

fn source_columns(generation: Generation) -> String {
    let (prefix, replica) = (generation.source(), generation.replica_term());
    format!(
        "@@global.{prefix}_enabled AS source_enabled, @@global.{prefix}_wait_for_{replica}_count AS count, \
         @@global.{prefix}_timeout AS timeout, @@global.{prefix}_wait_no_{replica} AS wait_no_replica, \
         @@global.{prefix}_wait_point AS wait_point, @@global.binlog_error_action AS error_action"
    )
}

fn replica_columns(generation: Generation) -> String {
    format!("@@global.{}_enabled AS replica_enabled", generation.replica())
}

async fn read_settings(
    connection: &mut Connection,
    incarnation: &str,
    previous: Option<&Settings>,
    limit: Duration,
) -> Result<Settings, MysqlError> {
    // Binlog filters change only with a restart. Reading them takes the binary log's lock, which a large commit holds.
    let is_current =
        |previous: &&Settings| previous.incarnation == incarnation && previous.connection == connection.id();
    let log_filters = match previous.filter(is_current) {
        Some(previous) => previous.log_filters.clone(),
        None => log_filters(connection, limit).await?,
    };
    let row = connection.row(SETTINGS, limit).await?;
    let plugins = row.text_or_empty("semi_sync");
    let loaded = |name: fn(Generation) -> &'static str| {
        let is_loaded = |generation: &Generation| plugins.split(',').any(|plugin| plugin == name(*generation));
        [Generation::New, Generation::Old].into_iter().find(is_loaded)
    };
    Ok(Settings {
        incarnation: incarnation.to_owned(),
        connection: connection.id(),
        read_at: Instant::now(),
        log_filters,
        global_filters: global_filters(connection, limit).await?,
        source_side: loaded(Generation::source),
        replica_side: loaded(Generation::replica),
        row,
    })
}

fn files(row: &Row) -> Option<ServerFiles> {
    let text = |column| row.text_or_empty(column);
    let home = row.text("data_home");
    let (index, relay) = (text("log_index"), text("relay_log"));
    ServerFiles::of(
        &text("datadir"),
        &index,
        &relay,
        home.as_deref(),
        &text("data_path"),
        &text("temp_path"),
    )
    .map(|files| ServerFiles {
        basename: text("log_basename"),
        ..files
    })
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
    flavor.unsupported().map(Reading::Unsupported).ok_or(error)
}

fn flavor(globals: &Row, group_member: bool) -> Flavor {
    Flavor {
        version: globals.text_or_empty("version"),
        comment: globals.text_or_empty("comment"),
        gtid_mode: globals.text_or_empty("gtid_mode"),
        group_member,
    }
}

/// The columns of `SHOW REPLICA STATUS` that name replication filters.
const FILTERS: [&str; 7] = [
    "Replicate_Do_DB",
    "Replicate_Ignore_DB",
    "Replicate_Do_Table",
    "Replicate_Ignore_Table",
    "Replicate_Wild_Do_Table",
    "Replicate_Wild_Ignore_Table",
    "Replicate_Rewrite_DB",
];

/// Formats the non-empty filter columns.
fn filters_in(row: &Row, columns: &[&str]) -> Vec<String> {
    columns
        .iter()
        .filter_map(|column| filter(column, &row.text_or_empty(column)))
        .collect()
}

/// Formats a filter so that equivalent settings compare equal. Order matters only for rewrite rules.
fn filter(name: &str, list: &str) -> Option<String> {
    let mut values: Vec<&str> = list.split(',').collect();
    if name != "Replicate_Rewrite_DB" {
        values.sort_unstable();
        values.dedup();
    }
    (!list.is_empty()).then(|| format!("{name}: {}", values.join(",")))
}

/// Reads the global replication filters, which `SHOW REPLICA STATUS` does not show on a primary.
async fn global_filters(connection: &mut Connection, limit: Duration) -> Result<Vec<String>, MysqlError> {
    const SQL: &str = "SELECT FILTER_NAME, FILTER_RULE FROM performance_schema.replication_applier_global_filters";
    let rows = connection.rows(SQL, limit).await?;
    let find = |name: &str| {
        rows.iter()
            .find(|row| row.text_or_empty("FILTER_NAME").eq_ignore_ascii_case(name))
    };
    Ok(FILTERS
        .iter()
        .filter_map(|name| filter(name, &find(name)?.text_or_empty("FILTER_RULE")))
        .collect())
}

/// Reads the binlog filters, which no system variable exposes.
async fn log_filters(connection: &mut Connection, limit: Duration) -> Result<Vec<String>, MysqlError> {
    let status = connection.binary_log_status(limit).await?;
    Ok(status
        .map(|row| filters_in(&row, &["Binlog_Do_DB", "Binlog_Ignore_DB"]))
        .unwrap_or_default())
}

/// Replaces the coordinator's generic error with the failed worker's, which names the table.
async fn worker_error(
    connection: &mut Connection,
    channel: &mut Channel,
    name: &str,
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
    if let Some(row) = connection
        .rows(&sql, limit)
        .await
        .or_empty_if(|error| error.code().is_some())?
        .first()
    {
        channel.sql_errno = row.number("code").and_then(|code| code.try_into().ok()).unwrap_or(0);

        let message = row.lossy_text("message");
        channel.sql_error = applier_error(channel.sql_errno, &message);
        channel.worker_table_dropped = is_worker_table_dropped(channel.sql_errno, &message);
    }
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
    let locates = |part: &&str| {
        ["Coordinator stopped ", "Worker ", "Could not execute "]
            .iter()
            .any(|start| part.starts_with(start))
    };
    let location: String = message
        .split("; ")
        .take(2)
        .take_while(locates)
        .map(|part| format!(": {part}"))
        .collect();
    let location = location.replace(char::is_control, " ");
    format!("error {code}{location} (SHOW REPLICA STATUS on that server has the details)")
}

/// Parses a row of `SHOW REPLICA STATUS`.
pub(crate) fn channel(row: &Row, at: &str) -> Result<Channel, MysqlError> {
    let sql_errno = row
        .number("Last_SQL_Errno")
        .and_then(|code| u32::try_from(code).ok())
        .unwrap_or(0);
    Ok(Channel {
        // Formatted for comparison with `mysql.advertise`, with IPv6 addresses in brackets.
        source: Location::Tcp {
            host: row.text_or_empty("Source_Host"),
            port: row
                .number("Source_Port")
                .and_then(|port| u16::try_from(port).ok())
                .unwrap_or(0),
        }
        .to_string(),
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
        read_position: row.number("Read_Source_Log_Pos").unwrap_or(0),
        row_operations: 0,
        retries_slowly: row.number("Connect_Retry") > Some(1),
        auto_position: row.is_on("Auto_Position"),
        delay: Duration::from_secs(row.number("SQL_Delay").unwrap_or(0)),
        until: row.text("Until_Condition").is_some_and(|condition| condition != "None"),
        backup: None,
        filters: filters_in(row, &FILTERS),
        io_error: row.text_or_empty("Last_IO_Error"),
        sql_error: applier_error(sql_errno, &row.lossy_text("Last_SQL_Error")),
        sql_errno,
        worker_table_dropped: is_worker_table_dropped(sql_errno, &row.lossy_text("Last_SQL_Error")),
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
async fn is_on_last_ack_connection(
    connection: &mut Connection,
    semi_sync: SemiSync,
    limit: Duration,
) -> Result<bool, MysqlError> {
    if semi_sync.replica
        != Some(SemiSyncReplica {
            enabled: false,
            active: true,
        })
    {
        return Ok(false);
    }

    let channels = connection.rows("SHOW REPLICA STATUS", limit).await?;
    Ok(matches!(&channels[..], [only] if io_state(only) == IoState::AwaitingDiskSpace))
}

/// Reads [`Channel::row_operations`] from the table I/O instrument, which is enabled by default.
async fn applier_row_operations(connection: &mut Connection, limit: Duration) -> Result<u64, MysqlError> {
    const SQL: &str = "SELECT STRAIGHT_JOIN SUM(COUNT_STAR) AS operations \
         FROM performance_schema.replication_applier_status_by_worker \
         JOIN performance_schema.events_waits_summary_by_thread_by_event_name USING (THREAD_ID) \
         WHERE EVENT_NAME = 'wait/io/table/sql/handler'";
    let operations = connection
        .row(SQL, limit)
        .await
        .map(|row| row.number("operations").unwrap_or(0));
    operations.or_empty_if(|error| error.code().is_some())
}

/// The state of an existing heartbeat table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeartbeatTable {
    /// Age of the newest row. `None` if the table is empty or locked.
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
async fn heartbeat(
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
         ORDER BY (server_uuid = {} OR written_at < UTC_TIMESTAMP(6) + INTERVAL 1 SECOND \
         OR epoch = (SELECT MAX(epoch) FROM {0}.heartbeat)) DESC, written_at DESC LIMIT 1",
        identifier(schema),
        literal(writer)
    );
    match connection.rows(&sql, limit).await {
        Ok(rows) => Ok(Some(HeartbeatTable {
            age: rows
                .first()
                .and_then(|row| row.number("age"))
                .map(Duration::from_micros),
        })),
        Err(error) if error.is_missing_table() => Ok(None),
        Err(MysqlError::Server {
            code: code::QUERY_TIMEOUT | code::LOCK_WAIT_TIMEOUT,
            ..
        }) => Ok(Some(HeartbeatTable { age: None })),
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
