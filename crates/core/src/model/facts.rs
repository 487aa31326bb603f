//! What one probe reads from a MySQL server.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::message::Message;

/// Follows the boot id in [`ServerFacts::incarnation`] if mysqld's process is unknown, as over TCP.
pub const UNKNOWN_PROCESS: &str = "/unknown";

/// The result of one complete probe of the local server.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ServerFacts {
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// `@@server_id`.
    pub server_id: u32,
    /// `@@version`.
    pub version: String,
    /// `@@read_only`.
    pub read_only: bool,
    /// `@@super_read_only` is in effect. A blocked `SET` does not count (`mysql/actions/disable_writes.rs`).
    pub super_read_only: bool,
    /// `@@offline_mode`.
    pub offline_mode: bool,
    /// Uptime in whole seconds. Read only if the process is unknown, since restarts are otherwise undetectable.
    pub uptime: Option<Duration>,
    /// `super_read_only`, `skip_replica_start` and disabled replica-side semi-sync are persisted. After a restart the
    /// server is read-only, does not replicate, and acknowledges nothing.
    pub persisted_read_only: bool,
    /// `@@gtid_executed`.
    pub executed: GtidSet,
    /// `@@gtid_purged`, read after `executed`.
    pub purged: GtidSet,
    /// GTIDs being committed. A commit that awaits its acknowledgement is in the binary log but not yet executed.
    pub committing: GtidSet,
    /// The default replication channel, where one is configured.
    pub channel: Option<Channel>,
    /// Replication channels besides the managed one.
    pub channels: Vec<String>,
    /// `@@log_bin` is OFF.
    pub no_binary_log: bool,
    /// `@@log_replica_updates` is OFF.
    pub no_replica_updates: bool,
    /// `@@performance_schema` is OFF.
    pub no_performance_schema: bool,
    /// The clone plugin is not loaded.
    pub no_clone_plugin: bool,
    /// Descriptions of the binary log filters, such as `binlog_do_db`.
    pub log_filters: Vec<String>,
    /// Why `log_filters` exclude the heartbeat. `None` if heartbeats are logged.
    pub heartbeat_not_logged: Option<Message>,
    /// The global replication filters, which a new channel inherits.
    pub global_filters: Vec<String>,
    /// UUIDs of connected replicas.
    pub replicas: Vec<String>,
    /// The connections that read its binary log.
    pub dump_threads: Vec<DumpThread>,
    /// Identifies this mysqld process by the boot id and its start.
    ///
    /// It changes with every mysqld restart, unlike `ServerRecord::incarnation`, which changes only when transactions
    /// may have been lost. `data_incarnation` derives that one from this one.
    pub incarnation: String,
    /// How often this server has fallen below its GTID high-water mark ([`crate::model::high_water_mark`]).
    pub losses: u64,
    /// `@@relay_log_recovery`: each start discards transactions that were received but not applied.
    pub relay_log_recovery: bool,
    /// Both logs are enabled and synced at each commit: a crash of the host loses no commit.
    pub synced_commits: bool,
    /// `@@replica_preserve_commit_order`: the applier leaves no gaps in `executed`.
    pub commits_in_order: bool,
    /// The server's file locations, if its variables reveal them.
    pub files: Option<ServerFiles>,
    /// Age of the newest heartbeat seen in the table; none when unknown.
    pub heartbeat_age: Option<Duration>,
    /// Whether the heartbeat table exists.
    pub heartbeat_table: bool,
    /// Semi-synchronous replication, both sides.
    pub semi_sync: SemiSync,
    /// Replica-side semi-sync is disabled, and the IO thread was seen waiting for disk space afterwards. Its next
    /// connection will not acknowledge (`docs/internals/hazards.md#42-stuck-io-thread`).
    pub on_last_ack_connection: bool,
}

impl ServerFacts {
    /// Returns whether this reading may come from the mysqld process `incarnation`. An unknown process may be any
    /// process of its boot.
    pub(crate) fn may_be_from(&self, incarnation: &str) -> bool {
        self.incarnation == incarnation
            || is_unknown_in_same_boot(&self.incarnation, incarnation)
            || is_unknown_in_same_boot(incarnation, &self.incarnation)
    }

    /// Returns the incarnation within which this server keeps what it has received
    /// (`docs/internals/hazards.md#7-relay-log-loss`).
    ///
    /// Relay logs are not synced before the acknowledgement, so a reboot may lose their tail. The page cache survives a
    /// mysqld restart, which loses nothing unless `relay_log_recovery` is set. Replacing the data always starts a new
    /// incarnation, marked by `+` and a counter.
    #[must_use]
    pub(crate) fn data_incarnation(&self) -> String {
        let host_or_process = match self.incarnation.split_once('/') {
            Some((boot, _)) if !self.relay_log_recovery => boot,
            _ => &self.incarnation,
        };
        match self.losses {
            0 => host_or_process.to_owned(),
            losses => format!("{host_or_process}+{losses}"),
        }
    }

    /// Whether both `super_read_only` and `offline_mode` are off. Ignores `read_only`.
    #[must_use]
    pub fn writable(&self) -> bool {
        !self.super_read_only && !self.offline_mode
    }

    /// Whether applications can write. `read_only` alone blocks them, but not CONNECTION_ADMIN accounts like ours.
    #[must_use]
    pub(crate) fn accepts_writes(&self) -> bool {
        self.writable() && !self.read_only
    }

    /// Returns the received set: the union of the executed and retrieved GTIDs.
    #[must_use]
    pub fn received(&self) -> GtidSet {
        match &self.channel {
            Some(channel) => self.executed.union(&channel.retrieved),
            None => self.executed.clone(),
        }
    }

    /// Returns the replication lag `age` after this reading: 0 if the replica is up to date, else the age of its newest
    /// heartbeat. `None` if that is unknown or the server is not a replica. `interval` is the longer of its own and
    /// the primary's `heartbeat.interval`.
    #[must_use]
    pub(crate) fn lag(&self, age: Duration, interval: Duration) -> Option<Duration> {
        const JITTER: Duration = Duration::from_millis(500);

        let channel = self.channel.as_ref()?;
        let heartbeat_age = self.heartbeat_age?;

        let is_replicating = channel.io == IoThread::Yes && channel.sql_running;
        let is_idle = is_replicating && self.executed.contains(&channel.retrieved);
        // A replica that is cut off looks idle too, but its next heartbeat or reading becomes overdue.
        let is_recent = heartbeat_age.max(age) <= interval + JITTER;
        if is_idle && is_recent {
            return Some(Duration::ZERO);
        }

        Some(heartbeat_age + age)
    }
}

/// Returns whether `incarnation` is that of an unknown process, in the same boot as `other`.
fn is_unknown_in_same_boot(incarnation: &str, other: &str) -> bool {
    let Some(boot_id) = incarnation.strip_suffix(UNKNOWN_PROCESS) else {
        return false;
    };
    other
        .split_once('/')
        .is_some_and(|(other_boot_id, _)| other_boot_id == boot_id)
}

/// A replication channel as `SHOW REPLICA STATUS` gives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Channel {
    /// `Source_Host:Source_Port`.
    pub source: String,
    /// `Source_User`.
    pub user: String,
    /// `Source_UUID`. Empty until the first connection.
    pub source_uuid: String,
    /// `Replica_IO_Running`.
    pub io: IoThread,
    /// `Replica_IO_State`.
    pub io_state: IoState,
    /// `Replica_SQL_Running`.
    pub sql_running: bool,
    /// `Retrieved_Gtid_Set`.
    pub retrieved: GtidSet,
    /// `Source_Log_File`. Empty until the IO thread has connected to this source.
    pub read_log: String,
    /// `Read_Source_Log_Pos`, in bytes. Unlike `retrieved`, it advances within a transaction.
    pub read_position: u64,
    /// Rows that the applier threads have read or written. 0 if unknown, or if there is nothing to apply.
    pub row_operations: u64,
    /// `Connect_Retry` or `Source_Retry_Count` is not the agent's. MySQL's defaults are a minute, and ten tries in 9.x.
    pub has_other_retry_options: bool,
    /// TLS is off, and none of its files is set. Turning it on would make MySQL use leftover files.
    pub lacks_tls_options: bool,
    /// `Auto_Position`.
    pub auto_position: bool,
    /// `SQL_Delay` (`SOURCE_DELAY`).
    pub delay: Duration,
    /// `Until_Condition`: an operator has told the applier where to stop. Any later start of the applier clears it.
    pub until: bool,
    /// The session of a backup that runs while the applier is stopped without an error. It has probably stopped it.
    pub backup: Option<String>,
    /// Descriptions of the channel's replication filters.
    pub filters: Vec<String>,
    /// `Last_IO_Error`, empty for none.
    pub io_error: String,
    /// `Last_SQL_Error` without the rows and statements that it quotes. Empty for none.
    pub sql_error: String,
    /// `Last_SQL_Errno`, 0 for none. With several workers, the error that stopped them.
    pub sql_errno: u32,
    /// The applier has failed because it dropped the table that records its position.
    pub worker_table_dropped: bool,
    /// The applier has failed on the heartbeat table. The agent resolves that when it restarts replication.
    pub heartbeat_conflict: bool,
}

impl Channel {
    /// Whether the source rejects the replication account: a wrong password (error 1045) or a lock (3118).
    #[must_use]
    pub(crate) fn is_refused(&self) -> bool {
        self.io == IoThread::Connecting && self.io_error.contains("Access denied")
    }

    /// Whether the source has purged binary logs that this server needs.
    #[must_use]
    pub(crate) fn is_purged(&self) -> bool {
        self.io == IoThread::No && is_purge_error(&self.io_error)
    }
}

/// Returns whether an IO thread's error says that needed binary logs are gone (error 1236, as worded in 8.0 and later).
pub(crate) fn is_purge_error(error: &str) -> bool {
    error.contains("error 1236") && error.contains("purged")
}

/// Returns whether an IO thread's error is a denied login, or the source's refusal to send its binary log.
pub(crate) fn is_denial(error: &str) -> bool {
    error.contains("Access denied") || error.contains("error 1236")
}

/// Returns whether an IO thread's error only says that the source did not answer (errors 2003 and 2013).
pub(crate) fn is_unanswered(error: &str) -> bool {
    error.contains("Can't connect") || error.contains("Lost connection")
}

/// What the IO thread does ("Replication I/O (Receiver) Thread States" in the manual).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IoState {
    /// It writes an event to the relay log.
    Writing,
    /// That write has found the disk full.
    AwaitingDiskSpace,
    /// Any other state, or the thread is not running.
    #[default]
    Other,
}

/// `Replica_IO_Running`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoThread {
    /// Running and connected.
    Yes,
    /// Tries to connect.
    Connecting,
    /// Stopped.
    No,
}

/// A server's current semi-sync state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SemiSync {
    /// The source side, which makes commits wait. `None` if the plugin is not loaded.
    pub source: Option<SemiSyncSource>,
    /// The replica side, which sends acknowledgements. `None` if the plugin is not loaded.
    pub replica: Option<SemiSyncReplica>,
}

impl SemiSync {
    /// Whether every commit waits for at least `count` acknowledgements, with no fallback.
    #[must_use]
    pub(crate) fn waits_for(&self, count: u32) -> bool {
        self.source
            .is_some_and(|source| source.on && source.strict && source.count >= count)
    }

    /// Whether every commit waits for exactly `count` acknowledgements, with no fallback.
    #[must_use]
    pub(crate) fn waits_for_exactly(&self, count: u32) -> bool {
        self.waits_for(count) && !self.waits_for(count.saturating_add(1))
    }

    /// Returns the configured ack count, or `None` if the settings let a commit return unacknowledged.
    #[must_use]
    pub fn waits_for_any(&self) -> Option<u32> {
        self.source
            .filter(|source| source.on && source.strict)
            .map(|source| source.count)
    }

    /// Whether this server may acknowledge, now or after a start of its IO thread.
    #[must_use]
    pub(crate) fn may_acknowledge(&self) -> bool {
        self.replica.is_some_and(|replica| replica.enabled || replica.active)
    }
}

/// The source side (`rpl_semi_sync_source_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SemiSyncSource {
    /// `enabled` is set and the status is ON, so it has not fallen back to asynchronous replication.
    pub on: bool,
    /// `wait_for_replica_count`.
    pub count: u32,
    /// Commits wait before the engine commit, without a timeout, even if no replica is connected or the binary log
    /// fails (`docs/internals/hazards.md#9-semi-sync-fallback`).
    pub strict: bool,
    /// What the plugin has done so far.
    pub counters: AckCounters,
}

/// The source plugin's status counters (`Rpl_semi_sync_source_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AckCounters {
    /// `yes_tx`: the groups of commits that it took for acknowledged.
    pub commits: u64,
    /// `tx_waits` plus `net_waits`: how often a commit has waited, or a dump thread has asked for an acknowledgement.
    pub waits: u64,
    /// `no_times`: how often it was disabled, or fell back to asynchronous replication.
    pub switch_offs: u64,
    /// `no_tx`: the groups of commits that it let pass as asynchronous.
    pub async_commits: u64,
}

impl AckCounters {
    /// Returns the increase of each counter. One that has gone down was reset, and has counted its whole value since.
    pub(crate) fn since(self, earlier: Self) -> Self {
        let increase = |now: u64, earlier: u64| now.checked_sub(earlier).unwrap_or(now);

        // `FLUSH STATUS` resets all but `waits`. `commits` shows that even if the others are as high again as before.
        let mut earlier = earlier;
        if self.commits < earlier.commits {
            earlier.switch_offs = 0;
            earlier.async_commits = 0;
        }

        Self {
            commits: increase(self.commits, earlier.commits),
            waits: increase(self.waits, earlier.waits),
            switch_offs: increase(self.switch_offs, earlier.switch_offs),
            async_commits: increase(self.async_commits, earlier.async_commits),
        }
    }
}

/// The replica side (`rpl_semi_sync_replica_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SemiSyncReplica {
    /// `enabled`. Takes effect when the IO thread next starts.
    pub enabled: bool,
    /// The status: the running IO thread was started with semi-sync.
    pub active: bool,
}

impl ServerFacts {
    /// Returns the replication filters in effect. Without a channel, returns those that a new channel would get.
    #[must_use]
    pub fn replication_filters(&self) -> &[String] {
        self.channel
            .as_ref()
            .map_or(&self.global_filters, |channel| &channel.filters)
    }
}

/// `ER_KEY_NOT_FOUND` and `ER_DUP_ENTRY`.
const DATA_CONFLICT_ERRORS: [u32; 2] = [1032, 1062];

/// Returns true if the applier stopped on a data conflict, which only an operator can resolve.
#[must_use]
pub(crate) fn has_data_conflict(channel: &Channel) -> bool {
    if channel.sql_running || channel.heartbeat_conflict {
        return false;
    }
    DATA_CONFLICT_ERRORS.contains(&channel.sql_errno) || channel.worker_table_dropped
}

/// A connection that reads the binary log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpThread {
    /// The process list id.
    pub connection: u64,
    /// The replica's `server_uuid`, or a name derived from `client` if it sent none.
    pub replica: String,
    /// `user@host`.
    pub client: String,
    /// Whether it acknowledges commits.
    pub semi_sync: bool,
}

/// Returns the replicas among `threads` that acknowledge commits.
#[must_use]
pub fn ack_senders(threads: &[DumpThread]) -> BTreeSet<String> {
    threads
        .iter()
        .filter(|thread| thread.semi_sync)
        .map(|thread| thread.replica.clone())
        .collect()
}

/// Absolute paths of a server's files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServerFiles {
    /// `@@datadir`, the base for relative names in the binlog index.
    pub datadir: String,
    /// `@@log_bin_index`.
    pub index: String,
    /// `@@relay_log_basename`.
    pub relay: String,
    /// The first file of `innodb_data_file_path`, which a running server keeps locked.
    pub system: String,
    /// The file of `innodb_temp_data_file_path`.
    pub temporary: String,
    /// `@@log_bin_basename`.
    pub basename: String,
    /// The uid of the mysqld process, if known. It comes from the kernel, so the server cannot forge it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<u32>,
}

impl ServerFiles {
    /// Resolves the paths from server variables. Returns `None` if they do not name plain files, as with raw devices.
    #[must_use]
    pub fn of(
        datadir: &str,
        index: &str,
        relay: &str,
        data_home: Option<&str>,
        data_path: &str,
        temp_path: &str,
    ) -> Option<Self> {
        let uses_raw_device = data_path.contains("raw");
        if !datadir.starts_with('/') || index.is_empty() || uses_raw_device {
            return None;
        }

        let innodb_home = match data_home {
            None | Some("") => datadir.to_owned(),
            Some(home) => resolve_path(datadir, home),
        };
        let system_file = first_data_file(data_path)?;
        let temporary_file = first_data_file(temp_path)?;

        Some(Self {
            datadir: datadir.to_owned(),
            index: resolve_path(datadir, index),
            relay: resolve_path(datadir, relay),
            system: resolve_path(&innodb_home, system_file),
            temporary: resolve_path(&innodb_home, temporary_file),
            ..Self::default()
        })
    }
}

/// Returns `name` if it is an absolute path, or else its path within `directory`.
fn resolve_path(directory: &str, name: &str) -> String {
    if name.starts_with('/') {
        name.to_owned()
    } else {
        format!("{}/{name}", directory.trim_end_matches('/'))
    }
}

/// Returns the first name in a semicolon-separated list of `name:size[:autoextend[:max:size]]`, unless it is empty.
fn first_data_file(list: &str) -> Option<&str> {
    let first_entry = list.split(';').next()?;
    let name = first_entry.split(':').next()?.trim();
    if name.is_empty() { None } else { Some(name) }
}
