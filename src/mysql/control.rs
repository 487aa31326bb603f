//! Executes the controller's MySQL actions, one at a time, on dedicated connections.
//!
//! Every action is safe to repeat after a crash: it reads the state, changes what differs and verifies the result.
//! Errors need no rollback, because the next cycle observes the server and decides again.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::core::action::MysqlAction;
use crate::core::gtid::GtidSet;
use crate::core::view::{Channel, Ensemble, IoThread};

use super::blockers::Session;
use super::channel::{self, Channels};
use super::channel_options::OptionStore;
use super::connect::{BadAddress, Line, Row, Target, identifier, literal};
use super::fault::{Fault, code};
use super::semisync::restarts_closed;
use super::{accounts, binlog, blockers, close, copy, delay, events, facts, follow, heartbeats, open};

/// Default statement timeout. The slowest statements, which start and stop replication, take about 10 ms on an idle
/// server.
pub(crate) const STEP: Duration = Duration::from_secs(5);

/// Timeout for each statement that records disabled events during a switchover.
const BEFORE_CLOSING: Duration = Duration::from_millis(500);

/// Interval between checks that the applier is still running.
const LOOK: Duration = Duration::from_millis(250);

/// The largest GTID set to put into a statement. MySQL needs quadratic time for it: 4 s for 50,000 intervals on 9.7.
pub(crate) const MAX_INTERVALS_IN_SQL: usize = 1000;

/// The configuration that actions need.
#[derive(Clone)]
pub struct Settings {
    /// `heartbeat.schema`.
    pub schema: String,
    /// `mysql.replication.user`.
    pub replication_user: String,
    /// `mysql.replication.password`.
    pub replication_password: String,
    /// `mysql.replication.tls`. The source's certificate is checked where `mysql.tls` is set.
    /// `None` keeps the channel's own setting.
    pub replication_tls: Option<bool>,
    /// `fencing.spare_users`.
    pub spare_users: Vec<String>,
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Settings(schema {}, replication as {}, password hidden)", self.schema, self.replication_user)
    }
}

/// The result of an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Done {
    /// The action succeeded.
    Done,
    /// The server is read-only.
    Closed {
        /// Its final GTID set as the primary.
        executed: GtidSet,
    },
    /// The action is incomplete and should be repeated.
    NotYet {
        /// The transactions that are still missing.
        missing: GtidSet,
    },
    /// The clone has started or ended. The server reports its outcome.
    Copies {
        /// Whether it has begun to drop the local data.
        dropped: bool,
    },
    /// The result of `FindLocked`.
    Locked {
        /// The members for which accounts are locked here.
        members: BTreeSet<String>,
    },
    /// `Follow` or `Compare` found errant transactions and left replication unchanged.
    Diverged {
        /// The transactions that the primary lacks.
        extra: GtidSet,
    },
}

/// Why an action failed. Nothing needs undoing.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// A statement failed.
    #[error("{doing}: {fault}")]
    Fault {
        /// What was being done.
        doing: &'static str,
        /// How it failed.
        #[source]
        fault: Fault,
    },
    /// An address is invalid.
    #[error(transparent)]
    Address(#[from] BadAddress),
    /// The server at the address has an unexpected `server_uuid`.
    #[error("{address} has server_uuid {found}, expected {expected}; hint: check mysql.advertise on every host")]
    WrongServer {
        /// The address.
        address: String,
        /// The expected UUID.
        expected: String,
        /// The actual UUID.
        found: String,
    },
    /// The lease expired before writes were enabled. The server is still read-only.
    #[error("the lease expired before writes were enabled; the server stays read-only")]
    TooLate,
    /// `prestop` has disabled writes.
    #[error("cannot enable writes: mysqld is being stopped (mysql-ha-agent prestop)")]
    BeingStopped,
    /// The action is unsafe while the relay log has unapplied transactions.
    #[error(
        "cannot {what}: unapplied transactions in the relay log ({missing}); \
         hint: wait for the applier, or fix the error in SHOW REPLICA STATUS"
    )]
    Unapplied {
        /// The refused operation.
        what: &'static str,
        /// The unapplied transactions.
        missing: GtidSet,
    },
    /// The server did not become read-only in time; it is as writable as before.
    #[error(
        "the server did not become read-only within {} ms and stays writable; blockers: {blockers}", limit.as_millis())]
    NotClosed {
        /// The timeout.
        limit: Duration,
        /// A description of the blockers.
        blockers: String,
    },
    /// Read-only was not attempted, because it would block and stall all writes.
    #[error("super_read_only would be blocked by {blockers}")]
    HeldUp {
        /// A description of the blockers.
        blockers: String,
    },
    /// A replication thread stopped with an error.
    #[error("replication: {0}; hint: run SHOW REPLICA STATUS")]
    Replication(String),
    /// A precondition failed, or a change did not take effect.
    #[error("{0}")]
    NotInForce(String),
}

impl ControlError {
    /// Returns whether the action may have changed or blocked anything before it failed.
    #[must_use]
    pub fn touched(&self) -> bool {
        !matches!(self, Self::HeldUp { .. } | Self::BeingStopped)
    }

    /// Whether a statement may still take effect on the server.
    #[must_use]
    pub fn may_still_act(&self) -> bool {
        matches!(self, Self::Fault { fault: Fault::Timeout { .. } | Fault::Lost { .. }, .. })
    }
}

/// Adds the current operation to an error.
pub(crate) trait Doing<T> {
    fn doing(self, doing: &'static str) -> Result<T, ControlError>;
}

impl<T> Doing<T> for Result<T, Fault> {
    fn doing(self, doing: &'static str) -> Result<T, ControlError> {
        self.map_err(|fault| ControlError::Fault { doing, fault })
    }
}

/// Executes actions on the local server and, for some actions, on other members.
#[derive(Debug)]
pub struct Control {
    pub(crate) line: Line,
    /// Kills statements on `line` that time out.
    pub(crate) killer: Line,
    pub(crate) settings: Settings,
    reader: facts::Reader,
    pub(super) option_store: OptionStore,
    /// Errant transactions that change no data. Comparisons with the primary ignore them.
    pub(crate) no_ops: GtidSet,
    /// Counts clones after which mysqld could not restart itself ([`Control::copied`]).
    pub(crate) copied: watch::Sender<u32>,
    /// Number of markers sent. Markers rotate through rows, because an earlier one may still hold its row lock.
    markers: u32,
    /// The highest session id when writes were last disabled for a switchover.
    pub(crate) newest_at_close: Option<u64>,
}

/// Retrieved and executed GTIDs, read in that order so that none is missed (see [`facts`]).
#[derive(Debug, Clone)]
pub(crate) struct Position {
    pub(crate) channel: Option<Channel>,
    pub(crate) executed: GtidSet,
}

impl Position {
    /// Received and not executed.
    pub(crate) fn unapplied(&self) -> GtidSet {
        self.channel.as_ref().map(|channel| channel.retrieved.subtract(&self.executed)).unwrap_or_default()
    }

    pub(crate) fn received(&self) -> GtidSet {
        self.channel.as_ref().map_or_else(|| self.executed.clone(), |channel| self.executed.union(&channel.retrieved))
    }
}

impl Control {
    /// Creates an executor. It connects on first use.
    #[must_use]
    pub fn new(target: Target, settings: Settings) -> Self {
        let reader = facts::Reader::new(&settings.schema);
        let copied = watch::Sender::new(0);
        let (line, killer) = (Line::new(target.clone()), Line::new(target));
        Self {
            line,
            killer,
            settings,
            reader,
            option_store: OptionStore::default(),
            no_ops: GtidSet::new(),
            copied,
            markers: 0,
            newest_at_close: None,
        }
    }

    /// Persists channel options in `state_dir`, and lets a new channel inherit them from the members of `cluster`.
    pub fn preserve_channel_options(&mut self, state_dir: &Path, cluster: watch::Receiver<Arc<Ensemble>>) {
        self.option_store = OptionStore::new(state_dir, cluster);
    }

    /// Returns a receiver that is notified when a clone completes and mysqld exits without restarting (error 3707).
    #[must_use]
    pub fn copied(&self) -> watch::Receiver<u32> {
        self.copied.subscribe()
    }

    /// Applies reloaded settings.
    pub fn configure(&mut self, target: Target, settings: Settings) {
        self.line.retarget(target.clone());
        self.killer.retarget(target);
        self.reader = facts::Reader::new(&settings.schema);
        self.settings = settings;
    }

    /// Returns the `BEGIN_TIME` of the last clone, if any.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn last_copy(&mut self) -> Result<Option<String>, ControlError> {
        copy::last_begun(self).await
    }

    /// Connects in advance of the first action. Returns whether both connections work.
    pub async fn warm(&mut self, limit: Duration) -> bool {
        self.line.rows("SELECT 1", limit).await.is_ok() && self.killer.rows("SELECT 1", limit).await.is_ok()
    }

    /// Reads the server's state on the connection that executes actions, so that it reflects their changes.
    ///
    /// # Errors
    /// See [`Fault`].
    pub async fn read(&mut self, incarnation: &str, limit: Duration) -> Result<facts::Reading, Fault> {
        self.reader.read(self.line.open(limit).await?, incarnation, limit).await
    }

    /// Executes one action.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn execute(&mut self, action: &MysqlAction) -> Result<Done, ControlError> {
        match action {
            MysqlAction::StopIo => self.force_stop_io().await,
            MysqlAction::StartApplier => {
                self.start_applier().await?;
                self.free_applier().await
            }
            MysqlAction::WaitApplied { set, limit } => self.wait_applied(set, *limit).await,
            MysqlAction::LiftDelay => delay::lift(self).await,
            MysqlAction::Fetch { from, set, limit } => follow::fetch(self, from, set, *limit).await,
            MysqlAction::Follow { address, server_uuid, acknowledge } => {
                follow::follow(self, address, server_uuid, &GtidSet::new(), *acknowledge).await
            }
            MysqlAction::Compare { address, server_uuid } => follow::compare(self, address, server_uuid).await,
            MysqlAction::FollowTarget { address, server_uuid, final_set, acknowledge } => {
                follow::follow(self, address, server_uuid, final_set, *acknowledge).await
            }
            MysqlAction::GiveHeartbeats { address, server_uuid, set } => {
                heartbeats::give(self, address, server_uuid, set).await
            }
            MysqlAction::ReconcileNoOps { address, server_uuid, set } => {
                super::no_ops::reconcile(self, address, server_uuid, set).await
            }
            MysqlAction::Acknowledge { on } => super::semisync::acknowledge(self, *on).await,
            MysqlAction::AwaitAcknowledgements { count } => {
                super::semisync::await_acknowledgements(&mut self.line, *count).await
            }
            MysqlAction::LoadSemiSync { lift } => {
                self.reader.forget();
                super::semisync::load(self, *lift).await
            }
            MysqlAction::CommitMarker => self.commit_marker().await,
            MysqlAction::ForgetSource => open::forget_source(self).await,
            MysqlAction::Open { not_after, acknowledgements } => open::open(self, *not_after, *acknowledgements).await,
            MysqlAction::LookBeforeClose => close::look_before_switch(self).await,
            MysqlAction::Close { limit } => {
                // An event that was just disabled must not run on the new primary.
                if let Err(fault) = events::note_disabled(&mut self.line, &self.settings.schema, BEFORE_CLOSING).await {
                    tracing::warn!(event = "scheduled_events", %fault, "events disabled within the last second may run on the new primary");
                }
                close::close_for_switch(self, *limit).await
            }
            MysqlAction::FenceRemote { address, server_uuid, limit, acknowledged } => {
                close::fence_remote(self, address, server_uuid, *limit, *acknowledged).await
            }
            MysqlAction::Reach { address, limit } => self.reach(address, *limit).await,
            MysqlAction::FlushBinaryLog => {
                binlog::begin_new_file(&mut self.line, binlog::WHILE_THERE_IS_TIME).await.map(|()| Done::Done)
            }
            MysqlAction::PersistReadOnly => self.persist_read_only().await,
            MysqlAction::CreateHeartbeatTable => self.create_heartbeat_table().await,
            MysqlAction::EndClientConnections => self.end_client_connections().await,
            MysqlAction::ShutOut { member, users } => accounts::shut_out(self, member, users).await,
            MysqlAction::LetIn { member } => accounts::let_in(self, member).await,
            MysqlAction::DisconnectReplicas { replicas } => {
                super::dump_threads::disconnect(&mut self.line, replicas).await
            }
            MysqlAction::FindLocked => accounts::find_locked(&mut self.line).await,
            MysqlAction::Clone(order) => copy::begin(self, &order.address, &order.server_uuid).await,
            MysqlAction::EndCopy => copy::end(self).await,
            MysqlAction::ForgetCopied { .. } => copy::forget_channels(self).await,
        }
    }

    /// Checks that `address` accepts TCP connections. Does not log in, because a hung login would be inconclusive.
    async fn reach(&mut self, address: &str, limit: Duration) -> Result<Done, ControlError> {
        let at = self.line.target().at(address)?.place().to_string();
        let fault = match tokio::time::timeout(limit, tokio::net::TcpStream::connect(address)).await {
            Ok(Ok(_)) => return Ok(Done::Done),
            Ok(Err(error)) => Fault::Refused { at, why: error.to_string() },
            Err(_) => Fault::Timeout { at, after: limit },
        };
        Err(fault).doing("checking that the primary's host is reachable")
    }

    pub(crate) async fn channel(&mut self) -> Result<Option<Channel>, ControlError> {
        let at = self.line.target().place().to_string();
        let row = self.replica_status().await?;
        row.map(|row| facts::channel(&row, &at)).transpose().doing("reading the replication status")
    }

    /// Returns the status of the managed channel.
    pub(crate) async fn replica_status(&mut self) -> Result<Option<Row>, ControlError> {
        Ok(self.channels().await?.managed)
    }

    pub(super) async fn channels(&mut self) -> Result<Channels, ControlError> {
        const DOING: &str = "reading the replication status";
        let status = self.line.rows("SHOW REPLICA STATUS", STEP).await.doing(DOING)?;
        let connection = self.line.open(STEP).await.doing(DOING)?;
        channel::classify(connection, status, &self.settings.schema, STEP).await.doing(DOING)
    }

    /// Runs a replication statement on the managed channel only. Does nothing if there is none.
    pub(super) async fn run_on_channel(&mut self, statement: &str, doing: &'static str) -> Result<(), ControlError> {
        let Some(status) = self.replica_status().await? else { return Ok(()) };
        let sql = format!("{statement} FOR CHANNEL {}", literal(&channel::name(&status)));
        self.line.run(&sql, STEP).await.doing(doing)
    }

    pub(crate) async fn position(&mut self) -> Result<Position, ControlError> {
        // Read the channel first. See `facts` for the reason.
        let channel = self.channel().await?;
        let row =
            self.line.row("SELECT @@global.gtid_executed AS executed", STEP).await.doing("reading gtid_executed")?;
        let executed = facts::set(&row.text_or_empty("executed"), "").doing("reading gtid_executed")?;
        Ok(Position { channel, executed })
    }

    /// Disables semi-sync and stops the IO thread, killing sessions that prevent it.
    async fn force_stop_io(&mut self) -> Result<Done, ControlError> {
        let stop = async {
            // In this order, so that a restarted IO thread acknowledges nothing (`docs/hazards.md#4-ack-after-vote`).
            super::semisync::set_replica(&mut self.line, false).await?;
            self.stop_io().await
        };
        let result = stop.await;
        if let Err(ControlError::Fault { fault: Fault::Timeout { .. }, .. }) = &result {
            // We may be queued behind another session's STOP REPLICA, which waits for a blocked applier. The
            // controller repeats the action.
            self.free_applier().await?;
        }
        result
    }

    /// Stops the IO thread and verifies that it stopped. Does nothing without a channel.
    pub(crate) async fn stop_io(&mut self) -> Result<Done, ControlError> {
        match self.channel().await? {
            None => return Ok(Done::Done),
            // Even if it appears stopped: a concurrent START may be in progress, and STOP waits for it.
            Some(_) => self.run_on_channel("STOP REPLICA IO_THREAD", "stopping the IO thread").await?,
        }
        match self.channel().await?.map(|channel| channel.io) {
            None | Some(IoThread::No) => Ok(Done::Done),
            Some(_) => Err(runs_again()),
        }
    }

    /// Stops the IO thread and returns the position, whose received set is then final.
    pub(crate) async fn stop_receiving(&mut self) -> Result<Position, ControlError> {
        // Even if it appears stopped: a concurrent START may be in progress, and STOP waits for it.
        self.run_on_channel("STOP REPLICA IO_THREAD", "stopping the IO thread").await?;
        let position = self.position().await?;
        if position.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No) {
            return Err(runs_again());
        }
        Ok(position)
    }

    pub(crate) async fn start_applier(&mut self) -> Result<Done, ControlError> {
        match self.channel().await? {
            None => return Ok(Done::Done),
            Some(channel) if channel.sql_running => return Ok(Done::Done),
            Some(_) => {
                // A former primary's applier would otherwise wait forever for semi-sync acknowledgements.
                super::semisync::stop_waiting(&mut self.line).await?;
                self.run_on_channel("START REPLICA SQL_THREAD", "starting the applier").await?;
            }
        }
        match self.channel().await? {
            Some(channel) if !channel.sql_running => Err(ControlError::Replication(applier_error(&channel))),
            _ => Ok(Done::Done),
        }
    }

    /// Kills the client sessions that hold a metadata lock or row lock for which an applier waits.
    async fn free_applier(&mut self) -> Result<Done, ControlError> {
        let sql = "SELECT DISTINCT holder.PROCESSLIST_ID AS id, holder.PROCESSLIST_USER AS user FROM ( \
               SELECT waits.OWNER_THREAD_ID AS requesting, held.OWNER_THREAD_ID AS blocking \
               FROM performance_schema.metadata_locks waits \
               JOIN performance_schema.metadata_locks held ON held.OBJECT_TYPE = waits.OBJECT_TYPE \
               AND held.OBJECT_SCHEMA <=> waits.OBJECT_SCHEMA AND held.OBJECT_NAME <=> waits.OBJECT_NAME \
               WHERE waits.LOCK_STATUS = 'PENDING' AND held.LOCK_STATUS = 'GRANTED' \
               UNION SELECT REQUESTING_THREAD_ID, BLOCKING_THREAD_ID FROM performance_schema.data_lock_waits \
             ) lock_waits \
             JOIN performance_schema.threads applier ON applier.THREAD_ID = lock_waits.requesting \
             JOIN performance_schema.threads holder ON holder.THREAD_ID = lock_waits.blocking \
             WHERE (applier.NAME LIKE 'thread/sql/slave%' OR applier.NAME LIKE 'thread/sql/replica%') \
             AND holder.NAME = 'thread/sql/one_connection'";
        for row in self.line.rows(sql, STEP).await.doing("finding sessions that block the applier")? {
            let (id, user) = (row.number("id").unwrap_or(0), row.text_or_empty("user"));
            tracing::warn!(event = "applier_freed", id, user, "killing a session whose lock blocks the applier");
            match self.killer.run(&format!("KILL {id}"), STEP).await {
                Err(Fault::Server { code: code::NO_SUCH_THREAD, .. }) => {}
                other => other.doing("killing a session that blocks the applier")?,
            }
        }
        Ok(Done::Done)
    }

    /// Waits for `set` in short intervals, because `WAIT_FOR_EXECUTED_GTID_SET` does not notice a stopped applier.
    pub(crate) async fn wait_applied(&mut self, set: &GtidSet, limit: Duration) -> Result<Done, ControlError> {
        let deadline = Instant::now() + limit;
        let mut wanted = set.clone();
        loop {
            let slice = LOOK.min(deadline.saturating_duration_since(Instant::now()));
            let part = wanted.first_intervals(MAX_INTERVALS_IN_SQL);
            let sql = format!(
                "SELECT WAIT_FOR_EXECUTED_GTID_SET({}, {}) AS timed_out",
                literal(&part.to_string()),
                slice.as_secs_f64().max(0.001)
            );
            let row = self.line.row(&sql, slice + STEP).await.doing("waiting for the applier")?;
            if row.number("timed_out") == Some(0) && part == wanted {
                return Ok(Done::Done);
            }
            let position = self.position().await?;
            let missing = set.subtract(&position.executed);
            if missing.is_empty() {
                return Ok(Done::Done);
            }
            if let Some(channel) = position.channel.filter(|channel| !channel.sql_running) {
                return Err(ControlError::Replication(applier_error(&channel)));
            }
            if Instant::now() >= deadline {
                return Ok(Done::NotYet { missing });
            }
            wanted = missing;
        }
    }

    pub(crate) async fn persist_read_only(&mut self) -> Result<Done, ControlError> {
        if self.is_persisted().await? {
            return Ok(Done::Done);
        }
        let sql = "SET PERSIST_ONLY super_read_only=ON, PERSIST_ONLY read_only=ON, PERSIST_ONLY skip_replica_start=ON";
        self.reader.forget();
        self.line.run(sql, STEP).await.doing("persisting super_read_only and skip_replica_start")?;
        super::semisync::persist_replica_off(&mut self.line).await?;
        if self.is_persisted().await? {
            return Ok(Done::Done);
        }
        Err(ControlError::NotInForce(
            "a restart would ignore the persisted super_read_only or skip_replica_start; \
             hint: enable persisted_globals_load and remove these options from mysqld's command line"
                .into(),
        ))
    }

    async fn is_persisted(&mut self) -> Result<bool, ControlError> {
        const SQL: &str = concat!("SELECT ", restarts_closed!(), " AS persisted");
        Ok(self.line.row(SQL, STEP).await.doing("reading persisted variables")?.is_on("persisted"))
    }

    /// Creates the probe tables. `heartbeat` has one replicated row per server. `local` has one row that is written
    /// without logging, to distinguish a hung storage engine from a missing acknowledgement.
    async fn create_heartbeat_table(&mut self) -> Result<Done, ControlError> {
        let schema = identifier(&self.settings.schema);
        // Check first. `IF NOT EXISTS` is logged even if it creates nothing, which would add GTIDs on every restart.
        let missing = |error: &Fault| matches!(error.code(), Some(code::NO_SUCH_DATABASE | code::NO_SUCH_TABLE));
        let look = format!("SELECT 1 FROM {schema}.heartbeat, {schema}.local LIMIT 0");
        match self.line.rows(&look, STEP).await {
            Ok(_) => return Ok(Done::Done),
            Err(fault) if missing(&fault) => {}
            other => drop(other.doing("checking for the heartbeat table")?),
        }
        for sql in [
            format!("CREATE DATABASE IF NOT EXISTS {schema}"),
            format!(
                "CREATE TABLE IF NOT EXISTS {schema}.heartbeat (server_uuid CHAR(36) CHARACTER SET ascii NOT NULL PRIMARY KEY, \
                 name VARCHAR(255) CHARACTER SET utf8mb4 NOT NULL, epoch BIGINT UNSIGNED NOT NULL, \
                 sequence BIGINT UNSIGNED NOT NULL, written_at TIMESTAMP(6) NOT NULL COMMENT 'UTC clock of the server') \
                 ENGINE=InnoDB"
            ),
            format!(
                "CREATE TABLE IF NOT EXISTS {schema}.local (id TINYINT NOT NULL PRIMARY KEY, \
                 written_at TIMESTAMP(6) NOT NULL) ENGINE=InnoDB COMMENT 'written unlogged by every server for itself'"
            ),
        ] {
            self.line.run(&sql, STEP).await.doing("creating the heartbeat table")?;
        }
        Ok(Done::Done)
    }

    /// Commits a marker in the background, because it may block on semi-sync like any other commit.
    async fn commit_marker(&mut self) -> Result<Done, ControlError> {
        const ROWS: u32 = 64;
        self.markers = self.markers.wrapping_add(1);
        let sql = format!(
            "REPLACE INTO {}.heartbeat (server_uuid, name, epoch, sequence, written_at) \
             VALUES ('marker-{}', 'marker', 0, {}, UTC_TIMESTAMP(6))",
            identifier(&self.settings.schema),
            self.markers % ROWS,
            self.markers
        );
        let mut line = Line::patient(self.line.target().clone());
        heartbeats::open(&mut line, STEP, STEP).await.doing("connecting to write a marker transaction")?;
        tokio::spawn(async move { line.run(&sql, Duration::from_secs(24 * 3600)).await });
        Ok(Done::Done)
    }

    /// Kills client sessions so that applications reconnect to the new primary. Busy sessions get a grace period, which
    /// runs in the background so that it does not block the executor.
    async fn end_client_connections(&mut self) -> Result<Done, ControlError> {
        let own = self.line.target().user().to_owned();
        let mut sessions = blockers::sessions(&mut self.line, STEP).await.doing("reading the process list")?;
        let spared = |session: &Session| session.user == own || self.settings.spare_users.contains(&session.user);
        // The server counts as a replica as soon as it is read-only, so newer sessions are readers and may stay. After
        // an agent restart the cutoff is unknown, and they are killed too.
        let came_since = |session: &Session| self.newest_at_close.is_some_and(|newest| session.id > newest);
        sessions.retain(|session| !spared(session) && !came_since(session) && !session.is_systems());
        let (idle, busy): (Vec<Session>, Vec<Session>) =
            sessions.into_iter().partition(|session| session.command == "Sleep");
        let [mut idle, busy] =
            [idle, busy].map(|sessions| sessions.iter().map(|session| session.id).collect::<Vec<_>>());
        let more_idle = idle.split_off(idle.len().min(MAX_INLINE_KILLS));
        let mut line = Line::new(self.line.target().clone());
        let drained = Instant::now() + ANSWERS;
        tokio::spawn(async move {
            end_sessions(&mut line, more_idle).await?;
            tokio::time::sleep_until(drained).await;
            end_sessions(&mut line, busy).await
        });
        end_sessions(&mut self.line, idle).await.doing("killing client connections")?;
        Ok(Done::Done)
    }
}

/// Further sessions are killed in the background. Thousands take seconds, and the new primary's commits may be waiting
/// for this server to start replicating.
const MAX_INLINE_KILLS: usize = 50;

/// Grace period for running statements after a demotion. Equals the default of `route.drain`.
const ANSWERS: Duration = Duration::from_secs(5);

pub(crate) async fn end_sessions(line: &mut Line, ids: Vec<u64>) -> Result<(), Fault> {
    for id in ids {
        match line.run(&format!("KILL {id}"), STEP).await {
            Err(Fault::Server { code: code::NO_SUCH_THREAD, .. }) => {}
            other => other?,
        }
    }
    Ok(())
}

fn runs_again() -> ControlError {
    ControlError::NotInForce(
        "another client restarted the IO thread; hint: check for tools or operators running START REPLICA".into(),
    )
}

pub(crate) fn applier_error(channel: &Channel) -> String {
    if channel.sql_error.is_empty() { "the applier is not running".into() } else { channel.sql_error.clone() }
}
