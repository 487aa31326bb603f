//! The connections that execute actions, and the replication statements that several actions share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use mysql_ha_core::model::facts::{Channel, IoState, IoThread};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

use super::undo::Undo;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::WithOperation;
pub use crate::mysql::connection::outcome::{ActionResult, ControlError};
use crate::mysql::connection::queries::{Gtids, Queries, State};
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::replication::channel::{self, Channels};
use crate::mysql::replication::channel_options::{ChannelOptions, OptionStore};
use crate::mysql::replication::semisync;
use crate::mysql::sessions::drain::Draining;
use crate::mysql::{facts, peer};

/// Interval between checks that the applier is still running.
const APPLIER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The shortest timeout for `WAIT_FOR_EXECUTED_GTID_SET`, in seconds. With 0, it would wait indefinitely.
const MIN_WAIT_SECONDS: f64 = 0.001;

/// The largest GTID set to put into a statement. MySQL needs quadratic time for it: 4 s for 50,000 intervals on 9.7.
pub(crate) const MAX_INTERVALS_IN_SQL: usize = 1000;

pub(super) const READING_GTIDS: &str = "reading the primary's gtid_executed";

/// The part of the configuration that actions need. Its `Debug` hides the password.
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
        write!(
            f,
            "Settings(schema {}, replication as {}, password hidden)",
            self.schema, self.replication_user
        )
    }
}

/// See [`Control::declare_lift`].
pub(crate) struct DeclareLift(pub(crate) Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for DeclareLift {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DeclareLift")
    }
}

/// Executes actions on the local server and, for some actions, on other members.
#[derive(Debug)]
pub struct Control {
    pub(crate) conn: LazyConnection,
    /// Kills statements on `conn` that time out.
    pub(crate) killer: LazyConnection,
    pub(crate) settings: Settings,
    /// The channel may have a replication password from before a rotation. MySQL does not show it.
    pub(crate) has_old_password: bool,
    pub(crate) reader: facts::Reader,
    pub(super) option_store: OptionStore,
    /// The GTIDs that comparisons with the primary ignore ([`mysql_ha_core::eligibility::no_ops::not_compared`]).
    pub(crate) no_ops: GtidSet,
    /// Counts clones after which mysqld could not restart itself ([`Control::copied`]).
    pub(crate) copied: watch::Sender<u32>,
    /// The highest session id when writes were last disabled for a switchover.
    pub(crate) last_session_as_primary: Option<u64>,
    /// When the check before a switchover last passed.
    pub(super) prechecked_at: Option<Instant>,
    /// When a session that blocked the applier was last killed.
    pub(super) unblocked_at: Option<Instant>,
    /// The last drain.
    pub(crate) draining: Option<Draining>,
    /// Ends a wait in [`Control::unless_interrupted`].
    pub(crate) interrupt: Arc<Notify>,
    pub(super) undo: Undo,
    /// Tells the controller that the running action is about to lift `super_read_only`.
    pub(crate) declare_lift: DeclareLift,
}

/// Retrieved and executed GTIDs, read in that order so that none is missed (see [`facts`]).
#[derive(Debug, Clone)]
pub(crate) struct Position {
    pub(crate) channel: Option<Channel>,
    pub(crate) executed: GtidSet,
}

impl Position {
    /// Returns the transactions that were received but are not executed yet.
    pub(crate) fn unapplied(&self) -> GtidSet {
        match &self.channel {
            Some(channel) => channel.retrieved.subtract(&self.executed),
            None => GtidSet::new(),
        }
    }

    /// Returns the transactions that are executed or in the relay log.
    pub(crate) fn received(&self) -> GtidSet {
        match &self.channel {
            Some(channel) => self.executed.union(&channel.retrieved),
            None => self.executed.clone(),
        }
    }
}

impl Control {
    /// Creates an executor. It connects on first use.
    pub fn new(target: Target, settings: Settings) -> Self {
        let reader = facts::Reader::new(&settings.schema);
        let copied = watch::Sender::new(0);

        Self {
            conn: LazyConnection::new(target.clone()),
            killer: LazyConnection::new(target),
            settings,
            has_old_password: false,
            reader,
            option_store: OptionStore::default(),
            no_ops: GtidSet::new(),
            copied,
            last_session_as_primary: None,
            prechecked_at: None,
            unblocked_at: None,
            draining: None,
            interrupt: Arc::default(),
            undo: Undo::default(),
            declare_lift: DeclareLift(Box::new(|| {})),
        }
    }

    /// Persists channel options in `state_dir`, and lets a new channel inherit them from the members of `cluster`.
    pub fn preserve_channel_options(&mut self, state_dir: &Path, cluster: watch::Receiver<Arc<ClusterSnapshot>>) {
        self.option_store = OptionStore::new(state_dir, cluster);
    }

    /// Returns a receiver that is notified when a clone completes and mysqld exits without restarting (error 3707).
    pub fn copied(&self) -> watch::Receiver<u32> {
        self.copied.subscribe()
    }

    /// Connects in advance of the first action. Returns whether both connections work.
    pub async fn warm(&mut self, limit: Duration) -> bool {
        self.conn.rows("SELECT 1", limit).await.is_ok() && self.killer.rows("SELECT 1", limit).await.is_ok()
    }

    /// Reads the server's state on the connection that executes actions, so that it reflects their changes.
    pub async fn read(&mut self, incarnation: &str, limit: Duration) -> Result<facts::Reading, MysqlError> {
        self.reader.read(self.conn.open(limit).await?, incarnation, limit).await
    }

    /// Runs an idempotent statement on the local server with the default timeout. `doing` labels its error.
    pub(crate) async fn run(&mut self, sql: &str, doing: &'static str) -> Result<(), ControlError> {
        self.conn.run(sql, STATEMENT_TIMEOUT).await.doing(doing)
    }

    /// Like [`Self::run`], but returns the first row.
    pub(crate) async fn row(&mut self, sql: &str, doing: &'static str) -> Result<Row, ControlError> {
        self.conn.row(sql, STATEMENT_TIMEOUT).await.doing(doing)
    }

    /// Like [`Self::run`], but returns all rows.
    pub(super) async fn rows(&mut self, sql: &str, doing: &'static str) -> Result<Vec<Row>, ControlError> {
        self.conn.rows(sql, STATEMENT_TIMEOUT).await.doing(doing)
    }

    /// Returns the agent's account on the member at `address`.
    pub(super) fn at(&self, address: &str) -> Result<Target, ControlError> {
        Ok(self.conn.target().at(address)?)
    }

    /// Connects to another member with the default timeout.
    pub(super) async fn connect_to(&self, address: &str, server_uuid: &str) -> Result<Connection, ControlError> {
        peer::connect(&self.at(address)?, server_uuid, STATEMENT_TIMEOUT).await
    }

    /// Awaits a read from the primary, but fails as soon as the action is interrupted. A lost primary never answers,
    /// and the election needs this executor.
    pub(super) async fn unless_interrupted<T>(
        &self,
        read: impl Future<Output = Result<T, ControlError>>,
    ) -> Result<T, ControlError> {
        tokio::select! {
            result = read => result,
            () = self.interrupt.notified() => {
                let why = "no longer waiting for the primary's answer, because a more urgent action is due";
                Err(ControlError::NotInForce(why.into()))
            }
        }
    }

    /// Reads the primary's GTID sets, unless the action is interrupted.
    pub(super) async fn gtids_of_primary(&self, primary: &mut Connection) -> Result<Gtids, ControlError> {
        let read = async { primary.gtids(STATEMENT_TIMEOUT).await.doing(READING_GTIDS) };
        self.unless_interrupted(read).await
    }

    pub(super) async fn state(&mut self) -> Result<State, ControlError> {
        self.conn
            .state(STATEMENT_TIMEOUT)
            .await
            .doing("reading super_read_only")
    }

    /// Readmits the clients that a fence has disconnected.
    pub(super) async fn end_offline_mode(&mut self) -> Result<(), ControlError> {
        let is_offline = self
            .conn
            .is_on("offline_mode", STATEMENT_TIMEOUT)
            .await
            .doing("reading offline_mode")?;
        if is_offline {
            self.run("SET GLOBAL offline_mode=OFF", "disabling offline_mode")
                .await?;
        }
        Ok(())
    }

    /// Reads the state of the managed channel. `None` if there is no such channel.
    pub(crate) async fn channel(&mut self) -> Result<Option<Channel>, ControlError> {
        let Some(status) = self.replica_status().await? else {
            return Ok(None);
        };

        let channel = facts::channel(&status, &self.conn.address()).doing("reading the replication status")?;
        Ok(Some(channel))
    }

    /// Returns whether the managed channel exists and its applier runs.
    pub(super) async fn is_applier_running(&mut self) -> Result<bool, ControlError> {
        Ok(self.channel().await?.is_some_and(|channel| channel.sql_running))
    }

    /// Returns the `SHOW REPLICA STATUS` row of the managed channel. `None` if there is no such channel.
    pub(crate) async fn replica_status(&mut self) -> Result<Option<Row>, ControlError> {
        Ok(self.channels().await?.managed)
    }

    pub(crate) async fn channels(&mut self) -> Result<Channels, ControlError> {
        channel::read(&mut self.conn, &self.settings.schema, STATEMENT_TIMEOUT)
            .await
            .doing("reading the replication status")
    }

    /// Saves the managed channel's options before a promotion or a clone deletes the channel.
    pub(super) async fn save_channel_options(&mut self) -> Result<(), ControlError> {
        let status = self.replica_status().await?;
        let options = ChannelOptions::read(&mut self.conn, status.as_ref())
            .await
            .doing("reading the channel options")?;

        if let Some(options) = options {
            self.option_store.save(options).await;
        }
        Ok(())
    }

    /// Runs a replication statement on the managed channel only. Does nothing if there is none.
    pub(super) async fn run_on_channel(&mut self, statement: &str, doing: &'static str) -> Result<(), ControlError> {
        let Some(status) = self.replica_status().await? else {
            return Ok(());
        };

        // If the IO thread waits for disk space, so would the statement. Each attempt would leave a session behind.
        let affects_only_applier = statement.ends_with("SQL_THREAD");
        if facts::io_state(&status) == IoState::AwaitingDiskSpace && !affects_only_applier {
            return Err(ControlError::NotInForce(
                Message::new("the IO thread is waiting for disk space").with_hint("free some"),
            ));
        }

        self.undo.record(statement, &status);
        let sql = format!("{statement} FOR CHANNEL {}", literal(&channel::name(&status)));
        self.run(&sql, doing).await
    }

    /// Turns `super_read_only` off until [`Self::restore_super_read_only`], or until the action fails. `read_only` stays
    /// on. `purpose` completes "to …" in the log.
    pub(super) async fn lift_super_read_only(&mut self, purpose: &str) -> Result<(), ControlError> {
        tracing::info!(
            event = "super_read_only_lifted",
            "briefly disabling super_read_only to {purpose}; read_only stays ON"
        );
        (self.declare_lift.0)();
        self.undo.super_read_only = true;
        self.run("SET GLOBAL super_read_only=OFF", "disabling super_read_only")
            .await
    }

    /// Turns `super_read_only` on again, if the action has lifted it.
    pub(super) async fn restore_super_read_only(&mut self) -> Result<(), ControlError> {
        if self.undo.super_read_only {
            self.run("SET GLOBAL super_read_only=ON", "making the server read-only again")
                .await?;
            self.undo.super_read_only = false;
        }
        Ok(())
    }

    /// Starts the replication threads that the action has stopped.
    pub(super) async fn restart_threads(&mut self) -> Result<(), ControlError> {
        // First, because commits may be waiting for it.
        if self.undo.has_stopped_io_thread()
            && let Some(status) = self.replica_status().await?
            && self.undo.restarts_io_thread_of(&status)
        {
            self.run_on_channel("START REPLICA IO_THREAD", "starting the IO thread")
                .await?;
        }
        if self.undo.applier {
            self.start_applier().await?;
        }
        Ok(())
    }

    /// Reads what the server has received and executed.
    pub(crate) async fn position(&mut self) -> Result<Position, ControlError> {
        // Read the channel first. See `facts` for the reason.
        let channel = self.channel().await?;
        let executed = self
            .conn
            .gtids(STATEMENT_TIMEOUT)
            .await
            .doing("reading gtid_executed")?
            .executed;
        Ok(Position { channel, executed })
    }

    /// Stops the IO thread and returns the position, whose received set is then final. Works without a channel too.
    pub(crate) async fn stop_io(&mut self) -> Result<Position, ControlError> {
        // Stop it even if it appears stopped: a concurrent START may be in progress, and STOP waits for it.
        self.run_on_channel("STOP REPLICA IO_THREAD", "stopping the IO thread")
            .await?;

        let position = self.position().await?;
        if let Some(channel) = &position.channel
            && channel.io != IoThread::No
        {
            return Err(ControlError::NotInForce(
                Message::new("another client restarted the IO thread")
                    .with_hint("check for tools or operators running START REPLICA"),
            ));
        }
        Ok(position)
    }

    /// Starts the applier, unless it runs already or there is no channel. Fails if it stops again at once.
    pub(crate) async fn start_applier(&mut self) -> Result<ActionResult, ControlError> {
        if self.channel().await?.is_none_or(|channel| channel.sql_running) {
            return Ok(ActionResult::Done);
        }

        // A former primary's applier would otherwise wait forever for semi-sync acknowledgements.
        semisync::disable_source(&mut self.conn).await?;
        self.run_on_channel("START REPLICA SQL_THREAD", "starting the applier")
            .await?;

        match self.channel().await? {
            Some(channel) if !channel.sql_running => Err(ControlError::Replication(applier_error(&channel))),
            _ => Ok(ActionResult::Done),
        }
    }

    /// Waits until `set` is executed. Returns `NotYet` after `limit`, and fails if the applier stops. It waits in short
    /// intervals, because `WAIT_FOR_EXECUTED_GTID_SET` does not notice a stopped applier.
    pub(crate) async fn wait_applied(&mut self, set: &GtidSet, limit: Duration) -> Result<ActionResult, ControlError> {
        let deadline = Instant::now() + limit;
        let mut wanted = set.clone();

        loop {
            let wait = APPLIER_CHECK_INTERVAL.min(deadline.saturating_duration_since(Instant::now()));
            let part = wanted.first_intervals(MAX_INTERVALS_IN_SQL);
            let sql = format!(
                "SELECT WAIT_FOR_EXECUTED_GTID_SET({}, {}) AS timed_out",
                literal(&part.to_string()),
                wait.as_secs_f64().max(MIN_WAIT_SECONDS)
            );
            let row = self
                .conn
                .row(&sql, wait + STATEMENT_TIMEOUT)
                .await
                .doing("waiting for the applier")?;
            let part_is_applied = row.number("timed_out") == Some(0);
            if part_is_applied && part == wanted {
                return Ok(ActionResult::Done);
            }

            let position = self.position().await?;
            let missing = set.subtract(&position.executed);
            if missing.is_empty() {
                return Ok(ActionResult::Done);
            }
            if let Some(channel) = position.channel
                && !channel.sql_running
            {
                return Err(ControlError::Replication(applier_error(&channel)));
            }
            if Instant::now() >= deadline {
                return Ok(ActionResult::NotYet { missing });
            }
            wanted = missing;
        }
    }
}

/// Describes why the channel's applier is stopped.
pub(crate) fn applier_error(channel: &Channel) -> String {
    if channel.sql_error.is_empty() {
        "the applier is not running".into()
    } else {
        channel.sql_error.clone()
    }
}
