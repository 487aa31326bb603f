//! Probes the local server. See `docs/reference/failure-modes.md#failure-detection`.
//!
//! Each probe sends a liveness query, reads the facts and samples the server's activity, concurrently and on separate
//! connections. Any answer proves that the server is alive. A primary then writes its heartbeat row. If that write
//! does not finish, the process list decides:
//!
//! | what the process list shows | outcome |
//! | --- | --- |
//! | the heartbeat waits for a lock | blocked |
//! | any commit waits for an acknowledgement, and an unlogged write finishes or waits for a lock | blocked |
//! | anything else | slow or stalled, see [`WriteProgress`] |
//!
//! Any commit counts, because those queued behind it only show `waiting for handler commit`.
//!
//! A heartbeat that is rejected, or waits for a lock, never gets to its commit. The clients' commits then take its place.

mod activity;
pub(crate) mod certificate;
pub(crate) mod rehearsal;

use std::time::Duration;

use super::actions::heartbeats;
use super::connection::error::{MysqlError, code};
use super::connection::job::Job;
use super::connection::{LazyConnection, Target, identifier, literal, within};
use super::facts::{self, Reading};
use super::fencing::containment::READ_ONLY;
use super::sessions::blockers::{self, Session, benign_explanation};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;
use crate::os::clock;
use activity::{Activity, Diagnosis};
use mysql_ha_core::health::detector::Outcome;
use mysql_ha_core::health::write_progress::WriteProgress;
use mysql_ha_core::model::facts::{DumpThread, ServerFacts, ack_senders};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::server::Heartbeat;
use mysql_ha_core::model::time::Moment;

/// Timeout for probe writes. In practice they wait until they finish or are killed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long a read may stay in flight before its connection is replaced.
const READ_LIMIT: Duration = Duration::from_secs(60);
/// How many probes may wait for the same login. A login that races with `offline_mode` can hang for good.
const LOGIN_PROBES: u32 = 3;
/// The liveness query. It opens no table and takes no lock.
const PING: &str = "DO 1";
/// The explanation for a lock wait timeout or deadlock.
const ROW_LOCK: &str = "a lock on the heartbeat row or table";
/// The explanation while a fence's statement is pending.
const FENCE: &str = "a fence is waiting to make the server read-only";

/// The explanation while a lock hides the process list. A stored program can lock tables that its definer may not use.
const MONITOR_LOCK: &str = "a client's lock on performance_schema";

/// A row of the heartbeat table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beat {
    pub name: String,
    pub epoch: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ProbeResult {
    /// Input for the failure detector.
    pub outcome: Outcome,
    /// The server's state and when it was requested.
    pub facts: Option<(ServerFacts, Moment)>,
    /// Why the server is unsupported, if it is.
    pub unsupported: Option<Message>,
    /// Since when a commit has been waiting for an acknowledgement, if one is.
    pub unacknowledged: Option<Moment>,
    /// The heartbeat that completed, if any.
    pub heartbeat: Option<Heartbeat>,
    /// How long the write of a heartbeat took, if one has returned.
    pub commit_time: Option<Duration>,
    /// A heartbeat has returned without a GTID, although no filter excludes it.
    pub unlogged: bool,
}

impl From<Outcome> for ProbeResult {
    fn from(outcome: Outcome) -> Self {
        Self {
            outcome,
            facts: None,
            unsupported: None,
            unacknowledged: None,
            heartbeat: None,
            commit_time: None,
            unlogged: false,
        }
    }
}

/// Probes the local server on dedicated connections.
#[derive(Debug)]
pub struct Prober {
    target: Target,
    admin: Option<Target>,
    schema: String,
    /// The mysqld process that the fields below refer to.
    incarnation: String,
    liveness: Job<LazyConnection, Result<(), MysqlError>>,
    reader: Job<FactReader, Result<(Reading, Moment), MysqlError>>,
    monitor: Job<LazyConnection, Result<Activity, MysqlError>>,
    heartbeat: Job<LazyConnection, Result<Duration, MysqlError>>,
    /// Writes unlogged, to tell a hung engine from a missing acknowledgement.
    local: Job<LazyConnection, Result<(), MysqlError>>,
    /// The latest facts and when they were requested.
    facts: Option<(ServerFacts, Moment)>,
    /// Received during the current probe.
    diagnosis: Option<Diagnosis>,
    /// A lock kept the monitor from reading during the current probe.
    monitor_is_locked: bool,
    /// See [`ProbeResult::unacknowledged`].
    unacknowledged: Option<Moment>,
    /// See [`ProbeResult::commit_time`].
    commit_time: Option<Duration>,
    progress: WriteProgress,
    /// The heartbeat in flight, with the ack count that was in force when it was sent.
    in_flight: Heartbeat,
    sequence: u64,
    /// See [`ProbeResult::unlogged`].
    unlogged: bool,
}

#[derive(Debug)]
struct FactReader {
    conn: LazyConnection,
    admin: Option<Target>,
    facts: facts::Reader,
}

impl FactReader {
    async fn read(&mut self, incarnation: &str, limit: Duration) -> Result<(Reading, Moment), MysqlError> {
        let requested_at = clock::now();
        let was_open = self.conn.id().is_some();
        let mut reading = self.read_once(incarnation, limit).await;
        // A killed idle connection says nothing about the server's health.
        if was_open && matches!(reading, Err(MysqlError::Lost { .. })) {
            reading = self.read_once(incarnation, limit).await;
        }
        if let (Err(MysqlError::TooManyConnections { .. }), Some(admin)) = (&reading, &self.admin) {
            self.conn = LazyConnection::new(admin.clone());
            reading = self.read_once(incarnation, limit).await;
        }
        Ok((reading?, requested_at))
    }

    async fn read_once(&mut self, incarnation: &str, limit: Duration) -> Result<Reading, MysqlError> {
        let connection = self.conn.open(limit * LOGIN_PROBES).await?;
        let (at, total) = (connection.at().to_owned(), READ_LIMIT.max(limit));
        within(total, &at, self.facts.query(connection, incarnation, total, limit / 4)).await
    }

    /// Returns the executed GTIDs that have the server's own UUID. The whole set can be large.
    async fn own_gtids(&mut self, limit: Duration) -> Option<GtidSet> {
        const SQL: &str = "SELECT GTID_SUBTRACT(@@global.gtid_executed, \
             GTID_SUBTRACT(@@global.gtid_executed, CONCAT(@@server_uuid, ':1-9223372036854775806'))) AS executed";
        let row = self.conn.row(SQL, limit).await.ok()?;
        row.text("executed")?.parse().ok()
    }

    /// Returns the number of acknowledgements that every commit waits for and the connected replicas, if known.
    async fn ack_state(&mut self, limit: Duration) -> Option<(u32, Vec<DumpThread>)> {
        let connection = self.conn.open(limit).await.ok()?;
        let threads = super::sessions::dump_threads::read(connection, limit).await.ok()?;
        Some((self.facts.semi_sync(connection, limit).await?.waits_for_any()?, threads))
    }
}

async fn write_logged(conn: &mut LazyConnection, sql: &str, login: Duration) -> Result<(), MysqlError> {
    let was_open = conn.id().is_some();
    match heartbeats::open(conn, login, WRITE_TIMEOUT)
        .await?
        .run(sql, WRITE_TIMEOUT)
        .await
    {
        // The connection was killed, which is not a server failure. Reconnect at once.
        Err(MysqlError::Lost { .. }) if was_open => {
            heartbeats::open(conn, login, WRITE_TIMEOUT)
                .await?
                .run(sql, WRITE_TIMEOUT)
                .await
        }
        other => other,
    }
}

/// Never reconnects between the two statements, because the new session would log the write.
async fn write_unlogged(conn: &mut LazyConnection, sql: &str, login: Duration) -> Result<(), MysqlError> {
    let connection = conn.open(login).await?;
    connection.run(DISABLE_LOGGING, login).await?;
    connection.run(sql, WRITE_TIMEOUT).await
}

impl Prober {
    /// Creates a prober without connecting. `admin` is the `admin_address`, used when connections are exhausted.
    pub fn new(target: Target, admin: Option<Target>, schema: String) -> Self {
        let connection = || LazyConnection::new(target.clone());
        let reader = FactReader {
            conn: connection(),
            admin: admin.clone(),
            facts: facts::Reader::new(&schema),
        };
        Self {
            incarnation: String::new(),
            liveness: Job::new(connection()),
            reader: Job::new(reader),
            monitor: Job::new(connection()),
            heartbeat: Job::new(LazyConnection::without_lock_timeout(target.clone())),
            local: Job::new(LazyConnection::without_lock_timeout(target.clone())),
            facts: None,
            diagnosis: None,
            monitor_is_locked: false,
            unacknowledged: None,
            commit_time: None,
            progress: WriteProgress::default(),
            in_flight: Heartbeat::default(),
            sequence: 0,
            unlogged: false,
            target,
            admin,
            schema,
        }
    }

    /// Probes once, waiting up to `limit` for each step. Writes the heartbeat if `beat` is given.
    pub async fn probe(&mut self, beat: Option<&Beat>, incarnation: &str, limit: Duration) -> ProbeResult {
        if self.incarnation != incarnation {
            let fresh = Self::new(self.target.clone(), self.admin.clone(), self.schema.clone());
            *self = Self {
                incarnation: incarnation.to_owned(),
                sequence: self.sequence,
                ..fresh
            };
        }
        let started = clock::now();
        let (facts, error) = match self.read(limit).await {
            Err(error) => return Outcome::Failure { why: error.message() }.into(),
            Ok(Ok((Reading::Unsupported(why), _))) => {
                return ProbeResult {
                    unsupported: Some(why),
                    ..Outcome::Success.into()
                };
            }
            Ok(Ok((Reading::Facts(facts), requested_at))) => (Some((*facts, requested_at)), None),
            Ok(Err(error)) => match refusal(&error) {
                Some(refused) => return refused.into(),
                None => (None, Some(error)),
            },
        };
        if let Some((facts, requested_at)) = &facts {
            self.progress.record_executed(facts.executed.count());
            self.facts = Some((facts.clone(), *requested_at));
        }
        if let Some(beat) = beat {
            self.send_heartbeat(beat, started, limit);
        } else if facts.is_some() {
            self.keep_heartbeat_connected(limit / 4).await;
        }
        let writing = self.heartbeat.is_pending();
        let (outcome, heartbeat) = if writing {
            self.await_heartbeat(limit).await
        } else {
            (Outcome::Success, None)
        };
        let outcome = match (outcome, error) {
            (Outcome::Stalled { .. }, _) if self.monitor_is_locked => Outcome::Blocked {
                by: Message::new(MONITOR_LOCK).with_hint("see docs/reference/security.md#database-accounts"),
            },
            (Outcome::Success, Some(error)) => self.without_facts(&error, writing),
            (outcome, _) => outcome,
        };
        let outcome = if beat.is_some() {
            self.with_clients_commits(outcome, limit).await
        } else {
            outcome
        };
        let outcome = self.apply_progress(outcome);
        ProbeResult {
            unacknowledged: self.unacknowledged.take(),
            commit_time: self.commit_time.take(),
            outcome,
            facts,
            unsupported: None,
            heartbeat,
            unlogged: std::mem::take(&mut self.unlogged),
        }
    }

    /// Judges the server by its clients' commits, if the heartbeat has not got as far as its own.
    async fn with_clients_commits(&mut self, outcome: Outcome, limit: Duration) -> Outcome {
        let is_judged = matches!(
            outcome,
            Outcome::Failure { .. } | Outcome::Stalled { .. } | Outcome::Slow { .. }
        );
        if is_judged || self.commit_time.is_some() || self.unacknowledged.is_some() {
            return outcome;
        }

        let Ok(sessions) = self.sessions(limit).await else {
            return outcome;
        };
        let stuck = sessions
            .iter()
            .filter(|session| session.is_committing() && session.is_long_blocker());
        let Some(seconds) = stuck.map(|session| session.seconds).max() else {
            return outcome;
        };

        if !sessions.iter().any(Session::waits_for_ack) {
            return Outcome::Stalled {
                why: "the clients' commits are waiting".into(),
            };
        }

        // A statement's time includes its work before the commit.
        if self.progress.has_advanced() {
            return outcome;
        }
        self.unacknowledged = Some(clock::now() - Duration::from_secs(seconds));
        Outcome::Blocked {
            by: blockers::describe_ack_wait(&sessions),
        }
    }

    /// Runs the three reads and returns the facts. The outer error means that none of them was answered.
    async fn read(&mut self, limit: Duration) -> Result<Result<(Reading, Moment), MysqlError>, MysqlError> {
        let incarnation = self.incarnation.clone();
        (self.diagnosis, self.monitor_is_locked) = (None, false);
        self.reader
            .start(move |mut reader| async move { reader.read(&incarnation, limit).await });
        self.liveness.start(move |mut conn| async move {
            conn.open(limit * LOGIN_PROBES)
                .await?
                .run(PING, READ_LIMIT.max(limit))
                .await
        });
        self.start_monitor(false, limit);
        let (ping, reading, activity) = tokio::join!(
            self.liveness.result(limit),
            self.reader.result(limit),
            self.monitor.result(limit)
        );
        let alive = is_answer(ping.as_ref()) || is_answer(reading.as_ref()) || is_answer(activity.as_ref());
        if let Some(activity) = activity {
            let _ = self.record(activity);
        }
        match reading.unwrap_or_else(|| {
            Err(MysqlError::Timeout {
                at: self.target.location().to_string(),
                after: limit,
            })
        }) {
            Err(error) if !alive => Err(error),
            reading => Ok(reading),
        }
    }

    fn start_monitor(&mut self, diagnose: bool, limit: Duration) {
        self.monitor.start(move |mut conn| async move {
            conn.open(limit * LOGIN_PROBES).await?;
            activity::read(&mut conn, diagnose, READ_LIMIT.max(limit)).await
        });
    }

    fn record(&mut self, activity: Result<Activity, MysqlError>) -> Result<(), MysqlError> {
        let activity = activity.inspect_err(|error| self.monitor_is_locked |= error.is_lock_wait())?;
        self.progress.record_logs(activity.logs, clock::now());
        self.diagnosis = activity.diagnosis;
        Ok(())
    }

    /// Returns the outcome for a server whose only problem is that its facts are missing.
    fn without_facts(&self, error: &MysqlError, committed: bool) -> Outcome {
        let why = error.message().context("cannot read the server's state");
        match &self.facts {
            // Such a server cannot vote, so it must not count as healthy indefinitely.
            Some((_, requested_at)) if !committed && clock::now().since(*requested_at) > READ_LIMIT => {
                Outcome::Refused {
                    why,
                    login_denied: false,
                }
            }
            None if !error.is_unanswered() => Outcome::Refused {
                why,
                login_denied: false,
            },
            _ if committed || !error.is_unanswered() => Outcome::Slow { why },
            _ => Outcome::Stalled { why },
        }
    }

    /// Turns an unexplained wait into a failure if the disk is full, or into slowness if the server makes progress.
    fn apply_progress(&mut self, outcome: Outcome) -> Outcome {
        let Outcome::Stalled { why } = outcome else {
            self.progress.reset();
            return outcome;
        };
        // The error log does not say whether the full disk is one that commits need.
        if !self.progress.has_advanced() && self.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.disk_full) {
            Outcome::Failure {
                why: why.context("mysqld reports a full disk"),
            }
        } else if self.progress.take(clock::now()) {
            Outcome::Slow { why }
        } else {
            Outcome::Stalled { why }
        }
    }

    /// Sends a heartbeat, unless one is in flight or the server cannot take it. `started` is the start of this probe.
    fn send_heartbeat(&mut self, beat: &Beat, started: Moment, limit: Duration) {
        let Some((facts, requested_at)) = &self.facts else {
            return;
        };
        if self.heartbeat.is_pending() || !facts.heartbeat_table || !facts.writable() {
            return;
        }
        self.in_flight = Heartbeat {
            // `executed` is used as the watermark at `sent`, so a heartbeat based on older facts is backdated.
            sent: if *requested_at >= started {
                clock::now()
            } else {
                self.in_flight.sent.max(*requested_at)
            },
            executed: facts.executed.clone(),
            epoch: beat.epoch,
            acknowledged_by: facts.semi_sync.waits_for_any(),
            ack_senders: ack_senders(&facts.dump_threads),
        };
        self.sequence += 1;
        let sql = format!(
            "{} (server_uuid, name, epoch, sequence, written_at) VALUES ({}, {}, {}, {}, UTC_TIMESTAMP(6))",
            self.replace_into("heartbeat"),
            literal(&facts.server_uuid),
            literal(&beat.name),
            beat.epoch,
            self.sequence
        );
        self.heartbeat.start(move |mut conn| async move {
            let sent = clock::now();
            write_logged(&mut conn, &sql, limit * LOGIN_PROBES).await?;
            Ok(clock::now().since(sent))
        });
    }

    /// Keeps the idle connection open, so that a promotion needs no new login. The password may have expired by then.
    async fn keep_heartbeat_connected(&self, limit: Duration) {
        if let Some(mut conn) = self.heartbeat.idle() {
            let ping = async { heartbeats::open(&mut conn, limit, limit).await?.run(PING, limit).await };
            let _ = tokio::time::timeout(limit, ping).await;
        }
    }

    async fn await_heartbeat(&mut self, limit: Duration) -> (Outcome, Option<Heartbeat>) {
        match self.heartbeat.result(limit).await {
            Some(Ok(took)) => {
                self.commit_time = Some(took);
                (Outcome::Success, self.confirm_heartbeat(limit).await)
            }
            Some(Err(error)) => (write_error_outcome(&error), None),
            None => (self.diagnose_wait(limit).await, None),
        }
    }

    /// Checks that the heartbeat has extended the GTID history, and that semi-sync was not switched off meanwhile.
    /// `None` if it proves nothing.
    async fn confirm_heartbeat(&mut self, limit: Duration) -> Option<Heartbeat> {
        let mut reader = self.reader.idle()?;
        let mut heartbeat = self.in_flight.clone();
        let (facts, _) = self.facts.as_ref()?;
        let before =
            GtidSet::all_of(&facts.server_uuid).intersection(&heartbeat.executed.of_server(&facts.server_uuid));
        let after = reader.own_gtids(limit).await?;
        // A filtered heartbeat is reported as such, and the clients' commits are still logged.
        self.unlogged = after == before && facts.heartbeat_not_logged.is_none();
        if self.unlogged || !after.contains(&before) {
            return None;
        }
        if let Some(count_before) = heartbeat.acknowledged_by {
            let Some((count_after, threads)) = reader.ack_state(limit).await else {
                return Some(Heartbeat {
                    acknowledged_by: None,
                    ..heartbeat
                });
            };
            heartbeat.acknowledged_by = Some(count_before.min(count_after));
            heartbeat.ack_senders.extend(ack_senders(&threads));
        }
        // Connect in advance: logins may hang once commits are waiting.
        if let Some(mut conn) = self.local.idle() {
            let _ = conn.open(limit).await;
        }
        Some(heartbeat)
    }

    /// Returns the prefix of a probe write, which also identifies it in the process list.
    fn replace_into(&self, table: &str) -> String {
        format!("REPLACE INTO {}.{table}", identifier(&self.schema))
    }

    /// Returns the process list. If it is late, the list that arrived earlier in this probe is used.
    async fn sessions(&mut self, limit: Duration) -> Result<Vec<Session>, MysqlError> {
        self.start_monitor(true, limit);
        if let Some(activity) = self.monitor.result(limit).await {
            self.record(activity)?;
        }
        match &self.diagnosis {
            Some(diagnosis) => diagnosis.sessions.clone(),
            None => Err(MysqlError::Timeout {
                at: self.target.location().to_string(),
                after: limit,
            }),
        }
    }

    /// Explains a heartbeat that has not finished. See the module's table.
    async fn diagnose_wait(&mut self, limit: Duration) -> Outcome {
        let sessions = match self.sessions(limit).await {
            Ok(sessions) => sessions,
            // Without a process list, test the storage engine with a write that needs no replica.
            Err(error @ MysqlError::NoProcessList { .. }) => {
                return self
                    .probe_engine(Message::new(blockers::NO_ACKNOWLEDGEMENT).and(error), limit)
                    .await;
            }
            Err(error) => {
                let why = error
                    .message()
                    .context("the heartbeat write is waiting, and the process list is unavailable");
                return refusal(&error).unwrap_or(Outcome::Stalled { why });
            }
        };
        match cause(&sessions, &self.replace_into("heartbeat")) {
            Cause::Lock(by) => Outcome::Blocked {
                by: with_holders(by, &sessions),
            },
            Cause::Acknowledgement => self.probe_engine(blockers::describe_ack_wait(&sessions), limit).await,
            Cause::Server(state) => Outcome::Stalled {
                why: format!("the heartbeat write is waiting ({state})").into(),
            },
        }
    }

    /// Tests the storage engine with an unlogged write, which bypasses semi-sync. If that stalls too, the replicas are
    /// not the cause.
    async fn probe_engine(&mut self, no_acknowledgement: Message, limit: Duration) -> Outcome {
        let replace = self.replace_into("local");
        let sql = format!("{replace} (id, written_at) VALUES (1, UTC_TIMESTAMP(6))");
        self.local
            .start(move |mut conn| async move { write_unlogged(&mut conn, &sql, limit).await });
        match self.local.result(limit).await {
            Some(Err(error)) if is_storage_error(&error) => Outcome::Failure {
                why: error.message().context("writes fail"),
            },
            // Neither success nor any other error implicates the storage engine.
            Some(_) => {
                self.unacknowledged = Some(self.in_flight.sent);
                Outcome::Blocked { by: no_acknowledgement }
            }
            None => {
                let sessions = match self.sessions(limit).await {
                    // A backup may hold a lock, which must not cause a failover.
                    Err(error @ MysqlError::NoProcessList { .. }) => return Outcome::Blocked { by: error.message() },
                    sessions => sessions.unwrap_or_default(),
                };
                match cause(&sessions, &replace) {
                    Cause::Lock(by) => Outcome::Blocked {
                        by: with_holders(by, &sessions),
                    },
                    _ => Outcome::Stalled {
                        why: "writes are stalled, even those that bypass semi-sync".into(),
                    },
                }
            }
        }
    }
}

/// Why a probe write is blocked, according to the process list.
#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// Another session holds a lock.
    Lock(&'static str),
    /// An acknowledgement is missing, for this write or for one before it.
    Acknowledgement,
    /// No benign cause was found. Contains the session's state.
    Server(String),
}

fn cause(sessions: &[Session], prefix: &str) -> Cause {
    let own_session = sessions
        .iter()
        .find(|session| session.agent_statement.starts_with(prefix));
    let own_state = own_session.map_or("not in the process list", |session| session.state.as_str());
    let is_fenced = sessions.iter().any(|session| session.agent_statement == READ_ONLY);
    match benign_explanation(own_state) {
        Some(_) if is_fenced && own_session.is_some_and(Session::waits_for_read_lock) => Cause::Lock(FENCE),
        Some(lock) if !own_session.is_some_and(Session::waits_for_ack) => Cause::Lock(lock),
        _ if sessions.iter().any(Session::waits_for_ack) => Cause::Acknowledgement,
        _ => Cause::Server(own_state.to_owned()),
    }
}

/// Appends the lock holders to the description of a lock.
fn with_holders(by: &str, sessions: &[Session]) -> Message {
    match blockers::describe_holders(sessions).as_str() {
        "" => Message::new(by),
        holders => Message::new(holders).context(by),
    }
}

/// Whether the error reports full or broken storage. Other errors, such as a shortage of memory, can be caused by load.
fn is_storage_error(error: &MysqlError) -> bool {
    // EE_WRITE, ER_DISK_FULL, ER_ERROR_ON_WRITE, ER_GET_ERRNO, ER_RECORD_FILE_FULL, ER_ERROR_DURING_COMMIT,
    // ER_BINLOG_LOGGING_IMPOSSIBLE, ER_INNODB_READ_ONLY, ER_INNODB_FORCED_RECOVERY, ER_DISK_FULL_NOWAIT.
    matches!(
        error.code(),
        Some(3 | 1021 | 1026 | 1030 | 1114 | 1180 | 1598 | 1874 | 1881 | 3675)
    )
}

/// Whether the server has answered. An error message is an answer too.
fn is_answer<T>(result: Option<&Result<T, MysqlError>>) -> bool {
    result.is_some_and(|result| !result.as_ref().is_err_and(MysqlError::is_unanswered))
}

/// Returns the outcome for a server that denies the agent access. That never causes a failover.
fn refusal(error: &MysqlError) -> Option<Outcome> {
    let why = match error {
        MysqlError::AccessDenied { .. } | MysqlError::TooManyConnections { .. } | MysqlError::Tls { .. } => {
            error.message()
        }
        _ if error.is_denied() => error
            .message()
            .with_hint("grant the privileges in packaging/grants.sql"),
        _ => return None,
    };
    Some(Outcome::Refused {
        why,
        login_denied: matches!(error, MysqlError::AccessDenied { .. }),
    })
}

/// Classifies a failed heartbeat write.
fn write_error_outcome(error: &MysqlError) -> Outcome {
    let why = error.message().context("cannot write the heartbeat");
    match error {
        // The server became read-only. The controller learns that from the facts.
        MysqlError::ReadOnly { .. } => Outcome::Success,
        // The connection was killed, but the server responds. The next probe reconnects.
        MysqlError::Lost { .. } => Outcome::Success,
        // The query was killed, or the table was dropped, which the next facts will show.
        _ if error.code() == Some(code::INTERRUPTED) || error.is_missing_table() => Outcome::Success,
        _ if error.is_lock_wait() => Outcome::Blocked { by: ROW_LOCK.into() },
        _ if is_storage_error(error) => Outcome::Failure { why },
        _ if error.is_unanswered() => Outcome::Stalled { why },
        // A successor would usually give the same answer, as it does for a read-only schema or a trigger.
        _ => refusal(error).unwrap_or(Outcome::Rejected { why }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT_SQL: &str = "REPLACE INTO `mysql_ha`.heartbeat";

    fn session(statement: &str, state: &str) -> Session {
        Session {
            state: state.into(),
            agent_statement: statement.into(),
            ..Session::default()
        }
    }

    #[test]
    fn earlier_commit_waiting_for_an_ack_explains_the_wait() {
        let sessions = [
            session("COMMIT", "Waiting for semi-sync ACK from replica"),
            session(HEARTBEAT_SQL, "waiting for handler commit"),
        ];
        assert!(matches!(cause(&sessions, HEARTBEAT_SQL), Cause::Acknowledgement));
    }

    #[test]
    fn own_lock_wait_takes_precedence_over_ack_waits() {
        let sessions = [
            session("COMMIT", "Waiting for semi-sync ACK from replica"),
            session(HEARTBEAT_SQL, "Waiting for global read lock"),
        ];
        assert!(matches!(cause(&sessions, HEARTBEAT_SQL), Cause::Lock(_)));
    }

    #[test]
    fn lock_waits_of_others_do_not_explain_the_wait() {
        let sessions = [
            session("INSERT", "Waiting for table metadata lock"),
            session(HEARTBEAT_SQL, "waiting for handler commit"),
        ];
        assert_eq!(
            cause(&sessions, HEARTBEAT_SQL),
            Cause::Server("waiting for handler commit".into())
        );
    }

    #[test]
    fn full_disk_is_an_engine_failure_but_a_missing_privilege_is_not() {
        let server = |code| MysqlError::Server {
            at: "s".into(),
            code,
            message: "x".into(),
        };
        assert!(
            is_storage_error(&server(1114)) && matches!(write_error_outcome(&server(1114)), Outcome::Failure { .. })
        );
        // Out of memory, too many concurrent transactions, a read-only schema, a trigger's SIGNAL, a code of the future.
        for code in [1041, 1637, 3989, 1644, 60_000] {
            assert!(matches!(write_error_outcome(&server(code)), Outcome::Rejected { .. }));
        }
        for code in [1142, 1227] {
            assert!(
                !is_storage_error(&server(code))
                    && matches!(write_error_outcome(&server(code)), Outcome::Refused { .. })
            );
        }
    }
}
