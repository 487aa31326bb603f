//! Fences the local server within a time budget. [`mysql_ha_core::fencing::escalation`] defines the escalation steps.
//!
//! The fence keeps three dedicated connections open ([`Fence::keep_open`]), because connecting takes 25 ms and logins can
//! hang behind blocked commits (`docs/internals/hazards.md#16-stuck-commits`). One runs the read-only statement, which
//! may block, and stays pending for as long as the server is contained. The second inspects, kills and verifies. The
//! third disconnects the clients of a server that is to be contained.
//!
//! Fencing never disables semi-sync, because unacknowledged commits would return OK
//! (`docs/internals/hazards.md#10-released-commits`).

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::containment::{self, Inspection, READ_ONLY};
use crate::os::mysqld::process::{Mysqld, ProcessId};
use crate::os::mysqld::shutdown::{self, Shutdown};
use crate::os::programs::command;
use mysql_ha_core::fencing::containment::{IfBlocked, PROOF_INTERVAL};
use mysql_ha_core::fencing::escalation::{FenceStep, IfUndone, ScheduledStep, escalation};
use mysql_ha_core::model::message::Message;

use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::job::Job;
use crate::mysql::connection::queries::{Queries, State};
use crate::mysql::connection::{LazyConnection, Location, MAX_LOCK_WAIT, Target, within};
use crate::mysql::sessions::blockers::{self, Session};
use crate::mysql::sessions::spared::{DisconnectPolicy, is_exempt};
use crate::mysql::sessions::xa;

/// Interval and timeout of keepalives on the idle connections.
pub const KEEPALIVE: Duration = Duration::from_millis(500);
/// Minimum keepalive timeout. A shorter one would drop connections to a server that is merely busy.
const MIN_KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(50);
/// Interval between rounds of KILL. Accounts that are exempt from `offline_mode` can keep reconnecting.
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// Statement timeout after a fence has finished or been cancelled.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(200);
/// Delay before retrying after a refused connection or a killed statement.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Delay before a replica's undone fence is reported. The caller repeats it at once, and must not spin.
const UNDONE_DELAY: Duration = Duration::from_millis(100);
const UNDONE: &str = "another client turned super_read_only off again";
const OFFLINE: &str = "SET GLOBAL offline_mode = ON";

/// The server's state after a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fenced {
    /// The server is alive and read-only.
    ReadOnly,
    /// Read-only is blocked, but the server can acknowledge no write. The caller must repeat the fence every
    /// [`PROOF_INTERVAL`], until that has another result or the lease is valid again.
    Contained,
    /// The process has exited, has closed all sockets during a shutdown, or was sent SIGKILL. A killed process runs no
    /// more code, even if disk I/O delays its exit.
    Dead,
    /// The fence is unconfirmed. **The server may be writable.**
    Failed(Message),
    /// The fence was cancelled because the lease is valid again. The server may or may not be read-only.
    Withdrawn,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub fenced: Fenced,
    /// The last escalation step used. `None` if the server was already read-only or dead.
    pub fence_step: Option<FenceStep>,
    /// Time until the server could no longer acknowledge writes. `None` if unconfirmed.
    pub fenced_after: Option<Duration>,
    /// Blockers and errors, for the log.
    pub problems: Vec<Message>,
    /// The process that `fencing.command` or SIGKILL killed, if any.
    pub killed: Option<ProcessId>,
    /// The server is read-only without `offline_mode`, which looks like an operator's change ([`Fence::mark`]).
    pub unmarked: bool,
}

impl Report {
    pub(crate) fn new() -> Self {
        Self {
            fenced: Fenced::Failed(Message::default()),
            fence_step: None,
            fenced_after: None,
            problems: Vec::new(),
            killed: None,
            unmarked: false,
        }
    }
}

/// Returns the timeout for each of `uses` idle queries, when fencing may be due in `remaining`. It leaves a margin so
/// that a hung server cannot delay the fence. `None` if too little time is left.
pub fn keepalive_timeout(remaining: Duration, uses: u32) -> Option<Duration> {
    Some(KEEPALIVE.min(remaining / (uses + 1))).filter(|limit| *limit >= MIN_KEEPALIVE_TIMEOUT)
}

/// Executes the fencing escalation on dedicated connections.
#[derive(Debug)]
pub struct Fence {
    spare_users: Vec<String>,
    disconnect_policy: DisconnectPolicy,
    if_undone: IfUndone,
    /// `fencing.command`.
    command: Option<Vec<String>>,
    /// Runs the read-only statement, and returns whether it succeeded.
    read_only: Job<LazyConnection, bool>,
    /// Disconnects clients for a containment, and returns their sessions.
    disconnect: Job<LazyConnection, Result<Vec<u64>, MysqlError>>,
    /// The sessions that it has returned since the fence began.
    disconnected: BTreeSet<u64>,
    /// See [`Fence::set_has_lease`].
    has_lease: bool,
    /// Inspects, kills and verifies.
    pub(super) control_conn: LazyConnection,
    /// The current mysqld process, if known.
    pub(super) mysqld: watch::Receiver<Option<Arc<Mysqld>>>,
}

impl Fence {
    /// Creates a fence without connecting. The KILL step ends sessions of `spare_users` only if they block read-only.
    /// `mysqld` is the process to kill as a last resort.
    pub fn new(target: &Target, spare_users: Vec<String>, mysqld: watch::Receiver<Option<Arc<Mysqld>>>) -> Self {
        Self {
            spare_users,
            disconnect_policy: DisconnectPolicy::All,
            if_undone: IfUndone::Escalate,
            command: None,
            read_only: Job::new(LazyConnection::without_lock_timeout(target.clone())),
            disconnect: Job::new(LazyConnection::new(target.clone())),
            disconnected: BTreeSet::new(),
            has_lease: false,
            control_conn: LazyConnection::new(target.clone()),
            mysqld,
        }
    }

    /// Sets `fencing.command`, which is tried before SIGKILL.
    #[must_use]
    pub fn with_command(self, command: Option<Vec<String>>) -> Self {
        Self { command, ..self }
    }

    /// Makes later fences honour `fencing.kill_connections` and `fencing.spare_users` (see `spared`). The caller must
    /// record each fence in a file, and call [`Fence::mark`] if that fails.
    pub fn set_kill_connections(&mut self, kill_connections: bool) {
        self.disconnect_policy = DisconnectPolicy::new(kill_connections, &self.spare_users);
    }

    /// Sets what later fences do if they are undone. By default they escalate.
    pub fn set_if_undone(&mut self, if_undone: IfUndone) {
        self.if_undone = if_undone;
    }

    /// With a lease, [`Fence::keep_open`] takes the connections out of the general log. Their statements would wait for
    /// its disk.
    pub fn set_has_lease(&mut self, has_lease: bool) {
        self.has_lease = has_lease;
    }

    pub(super) fn has_command(&self) -> bool {
        self.command.is_some()
    }

    /// Pings the connections, opening them if necessary. Call it regularly while idle.
    ///
    /// # Errors
    /// See [`MysqlError`]. A fence would then have to connect first.
    pub async fn keep_open(&mut self, limit: Duration) -> Result<(), MysqlError> {
        let _ = self.is_read_only_pending().await;
        let _ = self.collect_disconnected(Duration::ZERO).await;

        let ping = if self.has_lease {
            "SET SESSION sql_log_off = ON"
        } else {
            "DO 1"
        };
        let target = self.control_conn.target();
        let (read_only, disconnect) = tokio::join!(
            ping_if_idle(&self.read_only, target, ping, limit),
            ping_if_idle(&self.disconnect, target, ping, limit)
        );
        self.control_conn
            .run(ping, limit)
            .await
            .and(read_only)
            .and(disconnect)
            .or_empty_if(MysqlError::is_denied)
    }

    /// Takes the result of the last disconnect, if that ends within `limit`.
    async fn collect_disconnected(&mut self, limit: Duration) -> Result<(), MysqlError> {
        if let Some(result) = self.disconnect.result(limit).await {
            self.disconnected.extend(result?);
        }
        Ok(())
    }

    /// Returns whether the statement of an earlier fence is still waiting. Discards its result otherwise.
    async fn is_read_only_pending(&mut self) -> bool {
        let _ = self.read_only.result(Duration::ZERO).await;
        self.read_only.is_pending()
    }

    /// Runs the fencing code without side effects, so that it is paged in before it is needed
    /// ([`crate::os::runtime::memory`]).
    ///
    /// # Errors
    /// See [`MysqlError`]. The caller should retry.
    pub async fn rehearse(&mut self, limit: Duration) -> Result<(), MysqlError> {
        self.read_state(limit).await?;
        Inspection::read(&mut self.control_conn, &self.disconnected, limit).await?;
        let sessions = blockers::sessions(&mut self.control_conn, limit).await?;
        let _ = blockers::describe(&sessions);
        self.control_conn
            .run("KILL 0", limit)
            .await
            .or_empty_if(|error| error.code().is_some())?;
        if self.disconnect_policy != DisconnectPolicy::All {
            let _ = timeout(limit, xa::is_used(&mut self.control_conn)).await;
        }
        let _ = self.process_is_alive();
        Ok(())
    }

    /// Uses the credentials and TLS files of `target` for future connections, and keeps the working ones. The address
    /// does not change: the process watcher still uses the old one, and would consider a moved server dead.
    pub fn retarget(&mut self, target: &Target) {
        let local = target.at_location(self.control_conn.target().location().clone());
        self.control_conn.retarget(local);
    }

    /// Reads the server's state within `limit`.
    pub async fn read_state(&mut self, limit: Duration) -> Result<State, MysqlError> {
        self.control_conn.state(limit).await
    }

    /// Whether the process is known and has not exited.
    pub fn process_is_alive(&self) -> bool {
        self.mysqld.borrow().as_ref().is_some_and(|mysqld| !mysqld.has_exited())
    }

    /// Makes the server read-only within `budget`, or else contains or kills it. If this fence has already contained it,
    /// proves that again, which can take another `budget` if it fails.
    ///
    /// Checks `needed` before killing sessions or the process. If the lease was renewed and writes were re-enabled
    /// meanwhile, a kill would hit legitimate commits.
    pub async fn escalate(&mut self, budget: Duration, if_blocked: IfBlocked, needed: impl Fn() -> bool) -> Report {
        let mut report = Report::new();
        if if_blocked == IfBlocked::Contain && self.is_read_only_pending().await {
            if let Some(fenced) = self.contain(Instant::now() + budget, &needed, &mut report).await {
                return Report {
                    fenced,
                    fenced_after: Some(Duration::ZERO),
                    ..report
                };
            }
            // The lease may have ended the containment.
            if !needed() {
                self.withdraw(&mut report).await;
                return report;
            }
        }
        // A restarted mysqld uses the same session ids again.
        self.disconnect.abort();
        self.disconnected.clear();

        // Pin the process. A restarted mysqld has super_read_only persisted and must not be killed by this fence.
        let mysqld = self.mysqld.borrow().clone();
        let exited = mysqld.as_deref().is_some_and(Mysqld::has_exited);
        let mysqld = mysqld.as_deref().filter(|_| !exited);
        let start = Instant::now();
        let mut steps = escalation(budget, mysqld.is_some(), self.has_command());
        let probe_timeout = step_deadline(&steps, FenceStep::ReadOnly) / 2;
        let mut state = self.read_state(probe_timeout).await;
        if exited && matches!(state, Err(MysqlError::Lost { .. })) {
            // That connection belonged to the exited process.
            state = self.read_state(probe_timeout).await;
        }
        match state {
            Ok(State { fenced: true, .. }) => {
                return Report {
                    fenced: Fenced::ReadOnly,
                    fenced_after: Some(start.elapsed()),
                    ..report
                };
            }
            // An exit alone is not enough. An unwatched mysqld may be listening, and must be fenced without a pid.
            Err(MysqlError::Refused { .. }) if exited || mysqld.is_some_and(is_disconnected) => {
                return Report {
                    fenced: Fenced::Dead,
                    fenced_after: Some(Duration::ZERO),
                    ..report
                };
            }
            _ => {}
        }
        let (mut attempt, mut stalled) = (start, Duration::ZERO);
        let mut fenced = tokio::select! {
            biased;
            never = count_stalls(&mut stalled) => match never {},
            fenced = self.disable_writes(attempt, &steps, mysqld, if_blocked, &needed, &mut report) => fenced,
        };
        // mysqld has probably stalled together with this process. It gets that time back before it is killed.
        if fenced.is_none() && stalled >= budget / 8 {
            (attempt, steps) = (
                Instant::now(),
                escalation(budget.min(stalled * 2), mysqld.is_some(), self.has_command()),
            );
            fenced = self
                .disable_writes(attempt, &steps, mysqld, if_blocked, &needed, &mut report)
                .await;
        }

        let end = attempt + step_deadline(&steps, FenceStep::KillSessions);
        if fenced == Some(Fenced::ReadOnly) && self.is_undone(end).await {
            report.unmarked = false;
            if self.if_undone == IfUndone::Repeat && !self.admits_ordinary_writes().await {
                sleep(UNDONE_DELAY).await;
                let why = Message::new(UNDONE).with_hint("stop that client, and make changes on the primary");
                return Report {
                    fenced: Fenced::Failed(why),
                    ..report
                };
            }

            report.problems.push(UNDONE.into());
            let holds = needed() && self.restore_read_only(end, mysqld, &needed, &mut report).await;
            fenced = holds.then_some(Fenced::ReadOnly);
        }

        if let Some(fenced) = fenced {
            return Report {
                fenced,
                fenced_after: Some(start.elapsed()),
                ..report
            };
        }
        if !needed() {
            self.withdraw(&mut report).await;
            return report;
        }
        report.fenced = match mysqld {
            Some(mysqld) => self.kill_process(mysqld, attempt, &steps, &mut report).await,
            None => {
                // Even if the command succeeds, mysqld's exit cannot be verified, so report a failure.
                self.run_command(budget.saturating_sub(start.elapsed()), &mut report)
                    .await;

                let last_problem = report.problems.last().cloned().unwrap_or_else(|| "no response".into());
                Fenced::Failed(last_problem.context(format!(
                    "mysqld is not read-only after {} ms and its pid is unknown (fencing.mysqld_pid_file)",
                    budget.as_millis()
                )))
            }
        };
        report
    }

    /// Returns whether read-only is off again. Only an explicit OFF counts, not a failed query.
    async fn is_undone(&mut self, end: Instant) -> bool {
        let remaining = end.saturating_duration_since(Instant::now());
        self.read_state(remaining).await.is_ok_and(|state| !state.fenced)
    }

    /// Returns whether an account without CONNECTION_ADMIN is known to be able to write.
    async fn admits_ordinary_writes(&mut self) -> bool {
        const SQL: &str = "SELECT NOT (@@global.read_only OR @@global.offline_mode) AS admits";
        self.control_conn
            .row(SQL, CLEANUP_TIMEOUT)
            .await
            .is_ok_and(|row| row.is_on("admits"))
    }

    /// Disconnects the clients, one of which has undone read-only, and sets it again. Returns whether it then holds
    /// until `end`. A single look would miss a client that reconnects.
    async fn restore_read_only(
        &mut self,
        end: Instant,
        mysqld: Option<&Mysqld>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> bool {
        report.fence_step = Some(FenceStep::KillSessions);
        set_offline_mode(&mut self.control_conn, end, report).await;
        let _ = timeout_at(
            end,
            kill_blockers(&mut self.control_conn, &self.spare_users, end, report),
        )
        .await;

        // A killed session still finishes the SET that it has begun.
        sleep(KILL_INTERVAL).await;
        if !needed() || self.await_read_only(end, end, mysqld).await != Some(true) {
            return false;
        }

        while !self.is_undone(end).await {
            if Instant::now() + KILL_INTERVAL * 2 >= end {
                return true;
            }
            sleep(KILL_INTERVAL).await;
        }
        record_problem(report, format!("{UNDONE}, after the clients were disconnected"));
        false
    }

    /// Sets `offline_mode` after a fence that is [`Report::unmarked`] and could not be recorded.
    pub async fn mark(&mut self) {
        if let Err(error) = self.control_conn.run(OFFLINE, CLEANUP_TIMEOUT).await {
            tracing::warn!(event = "fence_unmarked", %error,
                "cannot set offline_mode; a restarted agent may mistake this fence for a manual change");
        }
    }

    /// Runs `fencing.command`, then sends SIGKILL unless mysqld was seen to exit. After SIGKILL the exit is awaited but
    /// not required, because a hung disk would otherwise block the failover.
    pub(super) async fn kill_process(
        &self,
        mysqld: &Mysqld,
        start: Instant,
        steps: &[ScheduledStep],
        report: &mut Report,
    ) -> Fenced {
        let until = start + step_deadline(steps, FenceStep::Command);
        let remaining = until.saturating_duration_since(Instant::now());
        // Only an exit after this point is attributed to the fence.
        let was_alive = !mysqld.has_exited();
        if was_alive && self.run_command(remaining, report).await {
            let _ = timeout_at(until, mysqld.exited()).await;
        }
        if mysqld.has_exited() {
            report.killed = (was_alive && self.has_command()).then(|| mysqld.process_id());
            report.fenced_after = Some(start.elapsed());
            return Fenced::Dead;
        }
        report.fence_step = Some(FenceStep::KillProcess);
        if let Err(error) = mysqld.kill() {
            return Fenced::Failed(error);
        }
        report.killed = Some(mysqld.process_id());
        report.fenced_after = Some(start.elapsed());
        if timeout_at(
            start + step_deadline(steps, FenceStep::KillProcess),
            mysqld.terminated(),
        )
        .await
        .is_err()
        {
            let pid = mysqld.pid();
            if self.socket_has_new_owner(mysqld) {
                return Fenced::Failed(Message::new(format!(
                    "mysqld (pid {pid}) has not exited after SIGKILL, and another process owns its socket"
                )));
            }
            record_problem(
                report,
                format!("mysqld (pid {pid}) has not exited after SIGKILL (possibly blocked on disk I/O)"),
            );
        }
        Fenced::Dead
    }

    /// Returns whether another mysqld now owns the socket, as after a restore to a new disk while the old one hangs.
    fn socket_has_new_owner(&self, mysqld: &Mysqld) -> bool {
        match self.control_conn.target().location() {
            Location::Socket(socket) => {
                Mysqld::from_socket(socket).is_ok_and(|found| found.process_id() != mysqld.process_id())
            }
            Location::Tcp { .. } => false,
        }
    }

    /// Runs `fencing.command`, if configured. Returns whether it reported success.
    async fn run_command(&self, limit: Duration, report: &mut Report) -> bool {
        let Some(argv) = &self.command else { return false };
        report.fence_step = Some(FenceStep::Command);
        let result = command::run(argv, limit).await;
        if let Err(error) = &result {
            record_problem(report, format!("fencing.command ({}): {error}", argv.join(" ")));
        }
        result.is_ok()
    }

    /// Cancels the pending read-only statement, which could otherwise take effect after writes were re-enabled.
    async fn withdraw(&mut self, report: &mut Report) {
        report.fenced = Fenced::Withdrawn;
        self.read_only.abort();
        self.disconnect.abort();
        if let Err(error) = containment::cancel_read_only(&mut self.control_conn, CLEANUP_TIMEOUT).await {
            record_problem(
                report,
                error.message().context("cannot cancel SET GLOBAL super_read_only"),
            );
        }

        // If it took effect first, it must not look like an operator's change.
        sleep(KILL_INTERVAL).await;
        if self
            .read_state(CLEANUP_TIMEOUT)
            .await
            .is_ok_and(|state| state.read_only)
        {
            let _ = timeout(CLEANUP_TIMEOUT, containment::go_offline(&mut self.control_conn)).await;
        }
    }

    /// Disconnects the clients that could commit, and then the others. Returns `None` unless the server is proven to be
    /// contained or read-only by `end`.
    async fn contain(&mut self, end: Instant, needed: &impl Fn() -> bool, report: &mut Report) -> Option<Fenced> {
        let inspection = self.disconnect_writers(end, report).await?;
        if inspection.is_offline {
            self.disconnect
                .start(|mut conn| async move { containment::disconnect(&mut conn, inspection.held).await });
            return Some(Fenced::Contained);
        }

        // The killed sessions may have been the only blockers. The wait also lets the other fence finish its proof,
        // which thousands of ending sessions would slow down.
        let wait = PROOF_INTERVAL.min(end.saturating_duration_since(Instant::now()));
        let fenced = match self.read_only.result(wait).await {
            Some(true) => Fenced::ReadOnly,
            None if needed() => Fenced::Contained,
            _ => return None,
        };

        self.disconnect
            .start(|mut conn| async move { containment::go_offline(&mut conn).await.map(|()| Vec::new()) });
        if let Err(error) = self
            .collect_disconnected(end.saturating_duration_since(Instant::now()))
            .await
        {
            record_problem(report, error.message().context("setting offline_mode"));
        }
        Some(fenced)
    }

    /// Returns the last inspection once none of its writers is connected. `None` if that is not proven by `end`.
    async fn disconnect_writers(&mut self, end: Instant, report: &mut Report) -> Option<Inspection> {
        while Instant::now() < end {
            let inspection = self.inspect(end, report).await?;

            let mut limit = Duration::ZERO;
            if !inspection.writers.is_empty() {
                let writers = inspection.writers.clone();
                self.disconnect
                    .start(|mut conn| async move { containment::disconnect(&mut conn, writers).await });
                limit = PROOF_INTERVAL.min(end.saturating_duration_since(Instant::now()));
            }
            if let Err(error) = self.collect_disconnected(limit).await {
                record_problem(report, error.message().context("cannot disconnect the clients"));
                return None;
            }

            let can_go_offline = inspection.is_offline || !self.disconnect.is_pending();
            if can_go_offline && inspection.writers.iter().all(|id| self.disconnected.contains(id)) {
                return Some(inspection);
            }
        }
        None
    }

    /// Returns `None` if read-only is not pending, or the server does not say so by `end`.
    async fn inspect(&mut self, end: Instant, report: &mut Report) -> Option<Inspection> {
        let limit = end.saturating_duration_since(Instant::now());
        let at = self.control_conn.address();

        match within(
            limit,
            &at,
            Inspection::read(&mut self.control_conn, &self.disconnected, limit),
        )
        .await
        {
            Ok(inspection) => inspection.inspect(|found| record_problem(report, found.blockers.clone())),
            Err(error) => {
                record_problem(report, error.message().context("cannot prove containment"));
                None
            }
        }
    }

    /// Runs the first three steps within their deadlines. Returns `None` unless the server is read-only or contained.
    /// The read-only statement stays pending throughout, which blocks new writes.
    pub(super) async fn disable_writes(
        &mut self,
        start: Instant,
        steps: &[ScheduledStep],
        mysqld: Option<&Mysqld>,
        if_blocked: IfBlocked,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> Option<Fenced> {
        let [read_only_deadline, offline_deadline, end] =
            [FenceStep::ReadOnly, FenceStep::Offline, FenceStep::KillSessions]
                .map(|step| start + step_deadline(steps, step));
        report.fence_step = Some(FenceStep::ReadOnly);
        let _ = self.is_read_only_pending().await;
        let mut read_only = self.await_read_only(read_only_deadline, end, mysqld).await;
        if read_only.is_none() && if_blocked == IfBlocked::Contain {
            report.fence_step = Some(FenceStep::KillSessions);
            let fenced = if needed() {
                self.contain(end, needed, report).await
            } else {
                None
            };
            if fenced.is_some() || !needed() {
                return fenced;
            }
        }

        let (now, limit) = (Instant::now(), offline_deadline - read_only_deadline);
        let Self {
            spare_users,
            disconnect_policy,
            control_conn,
            ..
        } = self;
        report.unmarked = read_only == Some(true)
            && disconnect_policy
                .without_offline(control_conn, spare_users, now + limit / 2)
                .await;
        // Normally also after read-only succeeded, so that clients reconnect to the new primary.
        if read_only != Some(false) && !report.unmarked {
            set_offline_mode(control_conn, (now + limit).min(end), report).await;
        }
        if read_only.is_none() {
            report.fence_step = Some(FenceStep::Offline);
            // A proof harms less than a kill, so it gets most of this step's time too.
            let until = if if_blocked == IfBlocked::Contain {
                Instant::now() + KILL_INTERVAL
            } else {
                offline_deadline
            };
            read_only = self.await_read_only(until.min(offline_deadline), end, mysqld).await;
        }
        while read_only.is_none() && Instant::now() < end {
            report.fence_step = Some(FenceStep::KillSessions);
            if !needed() {
                return None;
            }
            if if_blocked == IfBlocked::Contain
                && let Some(fenced) = self.contain(end, needed, report).await
            {
                return Some(fenced);
            }
            let _ = timeout_at(
                end,
                kill_blockers(&mut self.control_conn, &self.spare_users, end, report),
            )
            .await;
            read_only = self
                .await_read_only((Instant::now() + KILL_INTERVAL).min(end), end, mysqld)
                .await;
        }
        (read_only == Some(true)).then_some(Fenced::ReadOnly)
    }

    /// Starts the read-only statement unless it is pending, and repeats it after a failure until `end`. Returns whether
    /// it succeeded, or `None` if it is still pending at `until`. An exit of mysqld counts as failure.
    async fn await_read_only(&mut self, until: Instant, end: Instant, mysqld: Option<&Mysqld>) -> Option<bool> {
        let exited = async {
            match mysqld {
                Some(mysqld) => mysqld.exited().await,
                None => std::future::pending().await,
            }
        };
        let statement = async {
            loop {
                let target = self.control_conn.target().clone();
                self.read_only.start(move |mut conn| async move {
                    conn.retarget(target);
                    let Ok(conn) = conn.open(end.saturating_duration_since(Instant::now())).await else {
                        return false;
                    };
                    conn.run(READ_ONLY, Duration::from_secs(MAX_LOCK_WAIT)).await.is_ok()
                });
                match self
                    .read_only
                    .result(until.saturating_duration_since(Instant::now()))
                    .await
                {
                    Some(false) if Instant::now() < end => sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };
        tokio::select! {
            biased;
            read_only = statement => read_only,
            () = exited => Some(false),
        }
    }
}

async fn ping_if_idle<T: Send + 'static>(
    job: &Job<LazyConnection, T>,
    target: &Target,
    ping: &str,
    limit: Duration,
) -> Result<(), MysqlError> {
    let Some(mut conn) = job.idle() else { return Ok(()) };
    conn.retarget(target.clone());
    conn.run(ping, limit).await
}

/// Adds up the time for which this process does not run, as on a paused VM.
async fn count_stalls(total: &mut Duration) -> Infallible {
    const TICK: Duration = Duration::from_millis(20);
    loop {
        let before = Instant::now();
        sleep(TICK).await;
        *total += before.elapsed().saturating_sub(TICK * 2);
    }
}

/// Whether mysqld is finishing a clean shutdown. It can answer no client, so a kill would only force crash recovery.
fn is_disconnected(mysqld: &Mysqld) -> bool {
    shutdown::phase(mysqld.pid()) == Some(Shutdown::Disconnected)
}

/// Disconnects waiting clients before anything can release their commits.
async fn set_offline_mode(control_conn: &mut LazyConnection, end: Instant, report: &mut Report) {
    let remaining = end.saturating_duration_since(Instant::now());
    if let Err(error) = control_conn.run(OFFLINE, remaining).await {
        report.problems.push(error.message().context("setting offline_mode"));
    }
}

/// Returns a step's deadline relative to the start, or zero if the step is not scheduled.
pub(super) fn step_deadline(steps: &[ScheduledStep], fence_step: FenceStep) -> Duration {
    steps
        .iter()
        .find(|step| step.fence_step == fence_step)
        .map_or(Duration::ZERO, |step| step.ends)
}

/// Runs one round of the KILL step.
async fn kill_blockers(control_conn: &mut LazyConnection, spare_users: &[String], end: Instant, report: &mut Report) {
    let remaining = end.saturating_duration_since(Instant::now());
    let mut sessions = match blockers::sessions(control_conn, remaining).await {
        Ok(sessions) => sessions,
        Err(error) => return record_problem(report, error.message().context("listing sessions")),
    };
    record_problem(report, blockers::describe(&sessions));
    // Lock holders first: killing thousands of idle sessions can take longer than the fencing budget.
    sessions.sort_by_key(|session| !session.holds_lock);
    sessions.retain(|session| should_kill(session, control_conn.target().user(), spare_users));
    for session in sessions {
        match control_conn.run(&format!("KILL {}", session.id), remaining).await {
            Err(error) if !error.is_missing_session() => {
                record_problem(report, error.message().context(format!("KILL {}", session.id)))
            }
            _ => {}
        }
    }
}

/// Returns whether to kill a session. Spared users and the agent are killed only if they block read-only.
fn should_kill(session: &Session, user: &str, spare_users: &[String]) -> bool {
    let is_read_only_statement = session.agent_statement.starts_with(READ_ONLY);
    !session.is_system && !is_read_only_statement && (session.holds_lock || !is_exempt(session, user, spare_users))
}

fn record_problem(report: &mut Report, problem: impl Into<Message>) {
    let problem = problem.into();
    if report.problems.last() != Some(&problem) {
        report.problems.push(problem);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(user: &str, holds_lock: bool, statement: &str) -> Session {
        let is_system = user == "system user";
        Session {
            user: user.into(),
            is_system,
            holds_lock,
            agent_statement: statement.into(),
            ..Session::default()
        }
    }

    #[test]
    fn keepalives_leave_time_for_a_fence() {
        let ms = Duration::from_millis;
        assert_eq!(keepalive_timeout(Duration::MAX, 2), Some(KEEPALIVE));
        assert_eq!(keepalive_timeout(ms(600), 2), Some(ms(200)));
        assert_eq!(keepalive_timeout(ms(199), 3), None);
    }

    #[test]
    fn spare_user_is_killed_only_if_it_blocks() {
        let spare_users = ["backup".to_owned()];
        let is_killed = |user: &str, holds_lock, statement: &str| {
            should_kill(&session(user, holds_lock, statement), "agent", &spare_users)
        };
        assert!(is_killed("app", false, "SELECT 1"));
        assert!(!is_killed("backup", false, "SELECT 1") && is_killed("backup", true, "SELECT 1"));
        assert!(!is_killed("agent", false, "SELECT 1") && is_killed("agent", true, "REPLACE INTO heartbeat"));
        assert!(!is_killed("agent", true, READ_ONLY));
        assert!(!is_killed("system user", true, ""));
    }
}
