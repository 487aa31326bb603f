//! Probes the local server. See `docs/reference/failure-modes.md#failure-detection`.
//!
//! Each probe reads the facts. Unless they arrive promptly, it also sends a liveness query and samples the server's
//! activity, concurrently and on separate connections. Any answer proves that the server is alive. A primary then
//! writes its heartbeat row. If that write does not finish, the process list decides:
//!
//! | what the process list shows | outcome |
//! | --- | --- |
//! | the heartbeat waits for a lock | blocked |
//! | any commit waits for an acknowledgement, and an unlogged write finishes or waits for a lock | blocked |
//! | anything else | slow or stalled, see [`WriteProgress`] |
//!
//! Any commit counts, because those queued behind it only show `waiting for handler commit`.
//!
//! A heartbeat that is rejected, or waits for a lock, never gets to its commit. The clients' commits then take its
//! place.

mod activity;
pub(crate) mod certificate;
mod classify;
pub(crate) mod rehearsal;

use std::time::Duration;

use super::actions::heartbeats;
use super::connection::error::MysqlError;
use super::connection::job::Job;
use super::connection::{LazyConnection, Target, identifier, literal, within};
use super::facts::{self, AfterCommit, Reading};
use super::replication::heartbeat_table::COLUMNS;
use super::sessions::blockers::{self, Session};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;
use crate::os::clock;
use activity::{Activity, Detail, Diagnosis};
use classify::{Cause, cause, is_answer, is_storage_error, refusal, with_holders, write_error_outcome};
use mysql_ha_core::health::ack_monitor::{AckMonitor, Confirmation, Sample};
use mysql_ha_core::health::detector::Outcome;
use mysql_ha_core::health::write_progress::WriteProgress;
use mysql_ha_core::model::ack_evidence::AckEvidence;
use mysql_ha_core::model::facts::{ServerFacts, ack_senders};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::server::Heartbeat;
use mysql_ha_core::model::time::Moment;

/// Timeout for probe writes. In practice they wait until they finish or are killed.
const WRITE_TIMEOUT: Duration = Duration::from_hours(365 * 24);
/// How long a read may stay in flight before its connection is replaced.
const READ_LIMIT: Duration = Duration::from_secs(60);
/// How many probes may wait for the same login. A login that races with `offline_mode` can hang for good.
const LOGIN_PROBES: u32 = 3;
/// The liveness query. It opens no table and takes no lock.
const PING: &str = "DO 1";
/// The facts are prompt if they arrive within the probe's timeout divided by this.
const PROMPT_DIVISOR: u32 = 20;
/// How often a probe uses its spare connections although the facts are prompt. They must be open before logins hang.
const SPARE_INTERVAL: Duration = Duration::from_secs(2);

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
    /// A heartbeat has returned without a sign that it waited, and further ones must show why.
    pub in_doubt: bool,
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
            in_doubt: false,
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
    /// When `liveness` and `monitor` were last used. `None` unless they and the reader all succeeded then.
    spares_checked: Option<Moment>,
    /// The latest facts and when they were requested.
    facts: Option<(ServerFacts, Moment)>,
    /// The diagnosis that has arrived during the current probe.
    diagnosis: Option<Diagnosis>,
    /// A lock kept the monitor from reading during the current probe.
    monitor_is_locked: bool,
    /// See [`ProbeResult::unacknowledged`].
    unacknowledged: Option<Moment>,
    /// See [`ProbeResult::commit_time`].
    commit_time: Option<Duration>,
    progress: WriteProgress,
    acks: AckMonitor,
    /// The heartbeat in flight, with the ack count that was configured when it was sent.
    in_flight: Heartbeat,
    sequence: u64,
    /// See [`ProbeResult::unlogged`].
    unlogged: bool,
    /// See [`ProbeResult::in_doubt`].
    in_doubt: bool,
}

/// The connection on which a probe reads the facts.
#[derive(Debug)]
struct FactReader {
    conn: LazyConnection,
    admin: Option<Target>,
    facts: facts::Reader,
}

impl FactReader {
    /// Reads the facts, and returns them with the time of the request. Switches to the admin address if the server has
    /// no connection left.
    async fn read(&mut self, incarnation: &str, limit: Duration) -> Result<(Reading, Moment), MysqlError> {
        let requested_at = clock::now();
        let was_open = self.conn.id().is_some();
        let mut reading = self.read_once(incarnation, limit).await;

        // A killed idle connection says nothing about the server's health.
        if was_open && matches!(reading, Err(MysqlError::Lost { .. })) {
            reading = self.read_once(incarnation, limit).await;
        }

        if matches!(reading, Err(MysqlError::TooManyConnections { .. }))
            && let Some(admin) = &self.admin
        {
            self.conn = LazyConnection::new(admin.clone());
            reading = self.read_once(incarnation, limit).await;
        }

        Ok((reading?, requested_at))
    }

    async fn read_once(&mut self, incarnation: &str, limit: Duration) -> Result<Reading, MysqlError> {
        let connection = self.conn.open(limit * LOGIN_PROBES).await?;

        let at = connection.at().to_owned();
        let total = READ_LIMIT.max(limit);
        let lock_wait = limit / 4;
        within(total, &at, self.facts.query(connection, incarnation, total, lock_wait)).await
    }

    async fn after_commit(&mut self, with_acks: bool, limit: Duration) -> Option<AfterCommit> {
        self.facts.after_commit(&mut self.conn, with_acks, limit).await
    }
}

/// The result of a probe's concurrent reads.
enum ReadResult {
    /// The server's state, and when it was requested.
    Read(Reading, Moment),
    /// The server is alive, but its facts could not be read.
    NoFacts(MysqlError),
    /// The server has answered none of the reads.
    NoAnswer(MysqlError),
}

/// Returns the `name` column of a heartbeat, which ends with the writer's UUID. A promoted server also names its former
/// source, so that its leftover channel is not taken for an operator's (`replication::channel`).
fn row_name(beat: &Beat, facts: &ServerFacts) -> String {
    let was_promoted = beat.epoch > 1;
    match &facts.channel {
        Some(channel) if was_promoted => format!("{} {} {}", beat.name, channel.source_uuid, facts.server_uuid),
        _ => format!("{} {}", beat.name, facts.server_uuid),
    }
}

/// Returns the untagged GTIDs of `executed` that originate on the server `uuid`.
fn own_gtids(executed: &GtidSet, uuid: &str) -> GtidSet {
    GtidSet::all_of(uuid).intersection(&executed.of_server(uuid))
}

/// Runs a write that goes to the binary log. `login` is the timeout for connecting.
async fn write_logged(conn: &mut LazyConnection, sql: &str, login: Duration) -> Result<(), MysqlError> {
    let was_open = conn.id().is_some();
    let connection = heartbeats::open(conn, login, WRITE_TIMEOUT).await?;

    match connection.run(sql, WRITE_TIMEOUT).await {
        // The connection was killed, which is not a server failure. Reconnect at once.
        Err(MysqlError::Lost { .. }) if was_open => {
            let connection = heartbeats::open(conn, login, WRITE_TIMEOUT).await?;
            connection.run(sql, WRITE_TIMEOUT).await
        }
        other => other,
    }
}

/// Runs a write that bypasses the binary log. Never reconnects between the two statements, because the new session
/// would log the write.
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
            spares_checked: None,
            facts: None,
            diagnosis: None,
            monitor_is_locked: false,
            unacknowledged: None,
            commit_time: None,
            progress: WriteProgress::default(),
            acks: AckMonitor::default(),
            in_flight: Heartbeat::default(),
            sequence: 0,
            unlogged: false,
            in_doubt: false,
            target,
            admin,
            schema,
        }
    }

    /// Returns what the probes have shown about the acknowledgements of this server's commits.
    pub fn ack_evidence(&self) -> AckEvidence {
        self.acks.evidence()
    }

    /// See [`AckMonitor::log_name_went_back`].
    pub fn log_name_went_back(&mut self, epoch: u64) {
        self.acks.log_name_went_back(epoch);
    }

    /// Probes once, waiting up to `limit` for each step. Writes the heartbeat if `beat` is given.
    pub async fn probe(&mut self, beat: Option<&Beat>, incarnation: &str, limit: Duration) -> ProbeResult {
        if self.incarnation != incarnation {
            self.reset_for(incarnation);
        }

        let started = clock::now();
        let mut facts = None;
        let mut facts_error = None;
        match self.read(limit).await {
            ReadResult::NoAnswer(error) => return Outcome::Failure { why: error.message() }.into(),
            ReadResult::NoFacts(error) => {
                if let Some(refused) = refusal(&error) {
                    return refused.into();
                }
                facts_error = Some(error);
            }
            ReadResult::Read(Reading::Unsupported(why), _) => {
                return ProbeResult {
                    unsupported: Some(why),
                    ..Outcome::Success.into()
                };
            }
            ReadResult::Read(Reading::Facts(fresh), requested_at) => {
                self.progress.record_executed(fresh.executed.count());
                if let Some(beat) = beat
                    && fresh.writable()
                {
                    self.acks.observe(Sample {
                        epoch: beat.epoch,
                        semi_sync: fresh.semi_sync,
                        own_transactions: own_gtids(&fresh.executed, &fresh.server_uuid).count(),
                    });
                }
                facts = Some((*fresh, requested_at));
                self.facts = facts.clone();
            }
        }

        if let Some(beat) = beat {
            self.send_heartbeat(beat, started, limit);
        } else if facts.is_some() {
            self.keep_heartbeat_connected(started, limit / 4).await;
        }

        let mut outcome = Outcome::Success;
        let mut heartbeat = None;
        let is_writing = self.heartbeat.is_pending();
        if is_writing {
            match self.heartbeat.result(limit).await {
                Some(Ok(commit_time)) => {
                    self.commit_time = Some(commit_time);
                    heartbeat = self.confirm_heartbeat(limit).await;
                }
                Some(Err(error)) => outcome = write_error_outcome(&error),
                None => outcome = self.diagnose_wait(limit).await,
            }
        }

        outcome = self.with_read_problems(outcome, facts_error, is_writing);
        if beat.is_some() {
            outcome = self.with_clients_commits(outcome, limit).await;
        }
        outcome = self.apply_progress(outcome);

        ProbeResult {
            unacknowledged: self.unacknowledged.take(),
            commit_time: self.commit_time.take(),
            outcome,
            facts,
            unsupported: None,
            heartbeat,
            unlogged: std::mem::take(&mut self.unlogged),
            in_doubt: std::mem::take(&mut self.in_doubt),
        }
    }

    /// Starts afresh for a new mysqld process. The heartbeat's sequence number carries over, and so does the evidence
    /// of commits that no replica has acknowledged.
    fn reset_for(&mut self, incarnation: &str) {
        let fresh = Self::new(self.target.clone(), self.admin.clone(), self.schema.clone());
        *self = Self {
            incarnation: incarnation.to_owned(),
            sequence: self.sequence,
            acks: std::mem::take(&mut self.acks),
            ..fresh
        };
    }

    /// Adjusts the heartbeat's outcome for a locked process list or missing facts. `was_writing` means that a
    /// heartbeat was in flight.
    fn with_read_problems(&self, outcome: Outcome, facts_error: Option<MysqlError>, was_writing: bool) -> Outcome {
        if matches!(outcome, Outcome::Stalled { .. }) && self.monitor_is_locked {
            return Outcome::Blocked {
                by: Message::new(MONITOR_LOCK).with_hint("see docs/reference/security.md#database-accounts"),
            };
        }

        if matches!(outcome, Outcome::Success)
            && let Some(error) = facts_error
        {
            return self.without_facts(&error, was_writing);
        }

        outcome
    }

    /// Looks for stuck commits of clients, if the heartbeat has not reached its own commit. Returns `outcome` unchanged
    /// if there are none.
    async fn with_clients_commits(&mut self, outcome: Outcome, limit: Duration) -> Outcome {
        let is_already_unhealthy = matches!(
            outcome,
            Outcome::Failure { .. } | Outcome::Stalled { .. } | Outcome::Slow { .. }
        );
        let heartbeat_reached_commit = self.commit_time.is_some() || self.unacknowledged.is_some();
        if is_already_unhealthy || heartbeat_reached_commit {
            return outcome;
        }

        let Ok(sessions) = self.sessions(limit).await else {
            return outcome;
        };
        let stuck = sessions
            .iter()
            .filter(|session| session.is_committing() && session.is_long_blocker());
        let Some(longest_wait) = stuck.map(|session| session.seconds).max() else {
            return outcome;
        };

        if !sessions.iter().any(Session::waits_for_ack) {
            return Outcome::Stalled {
                why: "the clients' commits are waiting".into(),
            };
        }

        // A statement's time includes its work before the commit, so it proves no wait while the server progresses.
        if self.progress.has_advanced() {
            return outcome;
        }

        self.unacknowledged = Some(clock::now() - Duration::from_secs(longest_wait));
        Outcome::Blocked {
            by: blockers::describe_ack_wait(&sessions),
        }
    }

    /// Reads the facts. If necessary, runs the liveness query and samples the activity meanwhile.
    async fn read(&mut self, limit: Duration) -> ReadResult {
        self.diagnosis = None;
        self.monitor_is_locked = false;

        let started = clock::now();
        let are_spares_open = self.spares_checked.is_some_and(|at| started.since(at) < SPARE_INTERVAL);
        let is_calm = are_spares_open && !self.reader.is_pending() && !self.monitor.is_pending();

        let incarnation = self.incarnation.clone();
        self.reader
            .start(move |mut reader| async move { reader.read(&incarnation, limit).await });

        let head_start = if is_calm {
            limit / PROMPT_DIVISOR
        } else {
            Duration::ZERO
        };
        let mut prompt_reading = None;
        if is_calm {
            let reading = self.reader.result(head_start).await;
            let logs = self.reader.idle().and_then(|reader| reader.facts.log_bytes());
            match (reading, logs) {
                (Some(Ok((reading, requested_at))), Some(logs)) => {
                    self.progress.record_logs(logs, clock::now());
                    return ReadResult::Read(reading, requested_at);
                }
                (reading, _) => prompt_reading = reading,
            }
        }

        self.liveness.start(move |mut conn| async move {
            let connection = conn.open(limit * LOGIN_PROBES).await?;
            connection.run(PING, READ_LIMIT.max(limit)).await
        });
        self.start_monitor(Detail::LogBytesOnly, limit);

        let remaining = limit.saturating_sub(head_start);
        let (ping, late_reading, activity) = tokio::join!(
            self.liveness.result(remaining),
            self.reader.result(remaining),
            self.monitor.result(remaining)
        );
        let reading = prompt_reading.or(late_reading);
        let all_succeeded = matches!((&ping, &reading, &activity), (Some(Ok(())), Some(Ok(_)), Some(Ok(_))));
        self.spares_checked = all_succeeded.then_some(started);

        let is_alive = is_answer(ping.as_ref()) || is_answer(reading.as_ref()) || is_answer(activity.as_ref());
        if let Some(activity) = activity {
            let _ = self.record_activity(activity);
        }

        let error = match reading {
            Some(Ok((reading, requested_at))) => return ReadResult::Read(reading, requested_at),
            Some(Err(error)) => error,
            None => self.target.timeout_error(limit),
        };
        if is_alive {
            ReadResult::NoFacts(error)
        } else {
            ReadResult::NoAnswer(error)
        }
    }

    /// Starts to sample the server's activity, unless a sample is pending.
    fn start_monitor(&mut self, detail: Detail, limit: Duration) {
        self.monitor.start(move |mut conn| async move {
            conn.open(limit * LOGIN_PROBES).await?;
            activity::read(&mut conn, detail, READ_LIMIT.max(limit)).await
        });
    }

    /// Stores a sample. If sampling has failed, notes whether a lock was the cause, and returns the error.
    fn record_activity(&mut self, activity: Result<Activity, MysqlError>) -> Result<(), MysqlError> {
        if activity.as_ref().is_err_and(MysqlError::is_lock_wait) {
            self.monitor_is_locked = true;
        }
        let activity = activity?;

        self.progress.record_logs(activity.logs, clock::now());
        self.diagnosis = activity.diagnosis;
        Ok(())
    }

    /// Returns the outcome for a server whose only problem is that its facts are missing. `committed` means that a
    /// heartbeat write has returned during this probe.
    fn without_facts(&self, error: &MysqlError, committed: bool) -> Outcome {
        let why = error.message().context("cannot read the server's state");
        let has_answered = !error.is_unanswered();

        // A server without facts cannot vote, so it must not count as healthy indefinitely.
        let counts_as_refusal = match &self.facts {
            Some((_, requested_at)) => !committed && clock::now().since(*requested_at) > READ_LIMIT,
            None => has_answered,
        };

        if counts_as_refusal {
            Outcome::Refused {
                why,
                login_denied: false,
            }
        } else if committed || has_answered {
            Outcome::Slow { why }
        } else {
            Outcome::Stalled { why }
        }
    }

    /// Turns an unexplained wait into a failure if the disk is full, or into slowness if the server makes progress.
    fn apply_progress(&mut self, outcome: Outcome) -> Outcome {
        let Outcome::Stalled { why } = outcome else {
            self.progress.reset();
            return outcome;
        };

        // The error log does not say whether the full disk is one that commits need.
        let is_disk_full = self.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.disk_full);
        if is_disk_full && !self.progress.has_advanced() {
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

        // `executed` is used as the watermark at `sent`, so a heartbeat based on older facts is backdated.
        let has_fresh_facts = *requested_at >= started;
        let sent = if has_fresh_facts {
            clock::now()
        } else {
            self.in_flight.sent.max(*requested_at)
        };
        self.in_flight = Heartbeat {
            sent,
            executed: facts.executed.clone(),
            epoch: beat.epoch,
            acknowledged_by: facts.semi_sync.waits_for_any(),
            ack_senders: ack_senders(&facts.dump_threads),
        };

        self.acks.heartbeat_sent();
        self.sequence += 1;
        let sql = format!(
            "{} {COLUMNS} VALUES ('primary', {}, {}, {}, UTC_TIMESTAMP(6))",
            self.replace_into("heartbeat"),
            literal(&row_name(beat, facts)),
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
    /// An open one is pinged only together with the other spare connections. `started` is the start of this probe.
    async fn keep_heartbeat_connected(&self, started: Moment, limit: Duration) {
        let Some(mut conn) = self.heartbeat.idle() else { return };
        let skipped_spares = self.spares_checked.is_some_and(|at| at < started);
        if skipped_spares && conn.id().is_some() {
            return;
        }

        let ping = async { heartbeats::open(&mut conn, limit, limit).await?.ping(limit).await };
        let _ = tokio::time::timeout(limit, ping).await;
    }

    /// Checks that the heartbeat has extended the GTID history, and whether it has waited for acknowledgements.
    /// Returns the confirmed heartbeat, or `None` if it proves nothing.
    async fn confirm_heartbeat(&mut self, limit: Duration) -> Option<Heartbeat> {
        let mut reader = self.reader.idle()?;
        let mut heartbeat = self.in_flight.clone();
        let (facts, _) = self.facts.as_ref()?;

        let before = own_gtids(&heartbeat.executed, &facts.server_uuid);
        let may_have_waited = heartbeat.acknowledged_by.take().is_some() && facts.heartbeat_not_logged.is_none();
        let after = reader.after_commit(may_have_waited, limit).await?;

        // A filtered heartbeat is reported as such, and the clients' commits are still logged.
        self.unlogged = after.own_gtids == before && facts.heartbeat_not_logged.is_none();
        if self.unlogged || !after.own_gtids.contains(&before) {
            return None;
        }

        if let Some(current) = &after.acks {
            let sample = Sample {
                epoch: heartbeat.epoch,
                semi_sync: current.semi_sync,
                own_transactions: after.own_gtids.count(),
            };
            match self.acks.heartbeat_returned(sample) {
                Confirmation::Acknowledged(count) => heartbeat.acknowledged_by = Some(count),
                Confirmation::NotEnforced => {}
                Confirmation::InDoubt => {
                    self.in_doubt = true;
                    return None;
                }
                Confirmation::Skipped => return None,
            }
            heartbeat.ack_senders.extend(ack_senders(&current.dump_threads));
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
        self.start_monitor(Detail::WithDiagnosis, limit);
        if let Some(activity) = self.monitor.result(limit).await {
            self.record_activity(activity)?;
        }

        match &self.diagnosis {
            Some(diagnosis) => diagnosis.sessions.clone(),
            None => Err(self.target.timeout_error(limit)),
        }
    }

    /// Explains a heartbeat that has not finished. See the module's table.
    async fn diagnose_wait(&mut self, limit: Duration) -> Outcome {
        let sessions = match self.sessions(limit).await {
            Ok(sessions) => sessions,
            // Without a process list, test the storage engine with a write that needs no replica.
            Err(error @ MysqlError::NoProcessList { .. }) => {
                let no_acknowledgement = Message::new(blockers::NO_ACKNOWLEDGEMENT).and(error);
                return self.probe_engine(no_acknowledgement, limit).await;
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
            None => self.diagnose_unlogged_wait(&replace, limit).await,
        }
    }

    /// Explains an unlogged write that has not finished. `prefix` is the start of its statement.
    async fn diagnose_unlogged_wait(&mut self, prefix: &str, limit: Duration) -> Outcome {
        let sessions = match self.sessions(limit).await {
            // A backup may hold a lock, which must not cause a failover.
            Err(error @ MysqlError::NoProcessList { .. }) => return Outcome::Blocked { by: error.message() },
            sessions => sessions.unwrap_or_default(),
        };

        match cause(&sessions, prefix) {
            Cause::Lock(by) => Outcome::Blocked {
                by: with_holders(by, &sessions),
            },
            _ => Outcome::Stalled {
                why: "writes are stalled, even those that bypass semi-sync".into(),
            },
        }
    }
}
