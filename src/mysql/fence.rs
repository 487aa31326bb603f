//! Fences the local server within a time budget. [`crate::core::fencing::escalation`] defines the escalation steps.
//!
//! The fence keeps two dedicated connections open ([`Fence::keep_open`]), because connecting takes 25 ms and logins can
//! hang behind blocked commits (`docs/hazards.md#16-stuck-commits`). One runs the read-only statement, which may block.
//! The other inspects, kills and verifies.
//!
//! Fencing never disables semi-sync, because unacknowledged commits would return OK
//! (`docs/hazards.md#10-released-commits`).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::core::fencing::escalation::{FenceStep, ScheduledStep, escalation};
use crate::host::command;
use crate::host::process::{Mysqld, ProcessId};
use crate::host::shutdown::{self, Shutdown};

use super::blockers::{self, Session};
use super::connect::{LazyConnection, Location, Target, literal};
use super::error::{MysqlError, code};
use super::spared::{DisconnectPolicy, is_spared};
use super::xa;

/// Interval and timeout of keepalives on the idle connections.
pub const KEEPALIVE: Duration = Duration::from_millis(500);
/// Minimum keepalive timeout. A shorter one would drop connections to a server that is merely busy.
const MIN_KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(50);
/// Interval between rounds of KILL. Accounts that are exempt from `offline_mode` can keep reconnecting.
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// Statement timeout after a fence has finished or been cancelled.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(200);
/// Delay before retrying after a refused connection or a lock wait timeout.
const RETRY_DELAY: Duration = Duration::from_millis(5);
const READ_ONLY: &str = "SET GLOBAL super_read_only = ON";
const OFFLINE: &str = "SET GLOBAL offline_mode = ON";
const CLOSED: &str = "SELECT @@server_uuid AS uuid, @@global.super_read_only AND @@global.read_only AS closed";

/// The server's state after a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fenced {
    /// The server is alive and read-only.
    ReadOnly,
    /// The process has exited, has closed all sockets during a shutdown, or was sent SIGKILL. A killed process runs no
    /// more code, even if disk I/O delays its exit.
    Dead,
    /// The fence is unconfirmed. **The server may be writable.**
    Failed(String),
    /// The fence was cancelled because the lease is valid again. The server may or may not be read-only.
    Withdrawn,
}

/// How a fence ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The server's resulting state.
    pub fenced: Fenced,
    /// The last escalation step used. `None` if the server was already read-only or dead.
    pub fence_step: Option<FenceStep>,
    /// Time until the server could no longer acknowledge writes (read-only or killed). `None` if unconfirmed.
    pub harmless: Option<Duration>,
    /// Blockers and errors, for the log.
    pub trouble: Vec<String>,
    /// The process that `fencing.command` or SIGKILL killed, if any.
    pub killed: Option<ProcessId>,
    /// The server is read-only without `offline_mode`, which looks like an operator's change ([`Fence::mark`]).
    pub unmarked: bool,
}

impl Report {
    /// Returns the report of a fence that has just started.
    pub(super) fn begun() -> Self {
        Self {
            fenced: Fenced::Failed(String::new()),
            fence_step: None,
            harmless: None,
            trouble: Vec::new(),
            killed: None,
            unmarked: false,
        }
    }
}

/// Returns the timeout for each of `uses` idle queries, when fencing may be due in `left`. It leaves a margin so that a
/// hung server cannot delay the fence. `None` if too little time is left.
#[must_use]
pub fn keepalive_timeout(left: Duration, uses: u32) -> Option<Duration> {
    Some(KEEPALIVE.min(left / (uses + 1))).filter(|limit| *limit >= MIN_KEEPALIVE_TIMEOUT)
}

/// Executes the fencing escalation on dedicated connections.
#[derive(Debug)]
pub struct Fence {
    user: String,
    spare_users: Vec<String>,
    goes: DisconnectPolicy,
    /// `fencing.command`.
    command: Option<Vec<String>>,
    /// Runs the read-only statement.
    closer: LazyConnection,
    /// Inspects, kills and verifies.
    pub(super) hand: LazyConnection,
    /// The current mysqld process, if known.
    pub(super) mysqld: watch::Receiver<Option<Arc<Mysqld>>>,
}

impl Fence {
    /// Creates a fence without connecting. The KILL step ends sessions of `spare_users` only if they block read-only.
    /// `mysqld` is the process to kill as a last resort.
    #[must_use]
    pub fn new(target: &Target, spare_users: Vec<String>, mysqld: watch::Receiver<Option<Arc<Mysqld>>>) -> Self {
        let line = || LazyConnection::new(target.clone());
        let user = target.user().to_owned();
        Self { user, spare_users, goes: DisconnectPolicy::All, command: None, closer: line(), hand: line(), mysqld }
    }

    /// Sets `fencing.command`, which is tried before SIGKILL.
    #[must_use]
    pub fn with_command(self, command: Option<Vec<String>>) -> Self {
        Self { command, ..self }
    }

    /// Makes later fences honour `fencing.kill_connections` and `fencing.spare_users` (see `spared`). The caller must
    /// record each fence in a file, and call [`Fence::mark`] if that fails.
    pub fn set_kill_connections(&mut self, kill_connections: bool) {
        self.goes = DisconnectPolicy::by(kill_connections, &self.spare_users);
    }

    /// Whether there is a `fencing.command`.
    pub(super) fn has_command(&self) -> bool {
        self.command.is_some()
    }

    /// Pings both connections, opening them if necessary. Call it regularly while idle.
    ///
    /// # Errors
    /// See [`MysqlError`]. A fence would then have to connect first.
    pub async fn keep_open(&mut self, limit: Duration) -> Result<(), MysqlError> {
        self.closer.run("DO 1", limit).await?;
        self.hand.run("DO 1", limit).await
    }

    /// Runs the fencing code without side effects, so that it is paged in before it is needed
    /// ([`crate::host::memory`]).
    ///
    /// # Errors
    /// See [`MysqlError`]. The caller should retry.
    pub async fn rehearse(&mut self, limit: Duration) -> Result<(), MysqlError> {
        self.read_state(limit).await?;
        self.closer.run("DO 0", limit).await?;
        let all = blockers::sessions(&mut self.hand, limit).await?;
        let _ = blockers::describe(&all);
        match self.hand.run("KILL 0", limit).await {
            Ok(()) | Err(MysqlError::Server { .. }) => {}
            Err(fault) => return Err(fault),
        }
        if self.goes != DisconnectPolicy::All {
            let _ = timeout(limit, xa::is_used(&mut self.hand)).await;
        }
        let _ = self.process_is_alive();
        Ok(())
    }

    /// Uses the credentials and TLS files of `target` for future connections, and keeps the working ones. The address
    /// does not change: the process watcher still uses the old one, and would consider a moved server dead.
    pub fn retarget(&mut self, target: &Target) {
        let here = Target::new(self.hand.target().place().clone(), target.user(), target.password());
        let here = match target.tls() {
            Some(files) => here.with_tls(files.clone()),
            None => here,
        };
        here.user().clone_into(&mut self.user);
        self.closer.retarget_next(here.clone());
        self.hand.retarget_next(here);
    }

    /// Whether the server is read-only, and its `server_uuid`.
    ///
    /// # Errors
    /// See [`MysqlError`].
    pub async fn read_state(&mut self, limit: Duration) -> Result<(bool, String), MysqlError> {
        let row = self.hand.row(CLOSED, limit).await?;
        Ok((row.is_on("closed"), row.text_or_empty("uuid")))
    }

    /// Whether the process is known and has not exited.
    #[must_use]
    pub fn process_is_alive(&self) -> bool {
        self.mysqld.borrow().as_ref().is_some_and(|mysqld| !mysqld.has_exited())
    }

    /// Makes the server read-only or kills it, within `budget`.
    ///
    /// Checks `needed` before killing sessions or the process. If the lease was renewed and writes were re-enabled
    /// meanwhile, a kill would hit legitimate commits.
    pub async fn escalate(&mut self, budget: Duration, needed: impl Fn() -> bool) -> Report {
        // Pin the process. A restarted mysqld has super_read_only persisted and must not be killed by this fence.
        let mysqld = self.mysqld.borrow().clone();
        let exited = mysqld.as_deref().is_some_and(Mysqld::has_exited);
        let mysqld = mysqld.as_deref().filter(|_| !exited);
        let start = Instant::now();
        let mut report = Report::begun();
        let steps = escalation(budget, mysqld.is_some(), self.has_command());
        let end = |fence_step| start + ends(&steps, fence_step);
        let briefly = ends(&steps, FenceStep::ReadOnly) / 2;
        let mut seen = self.read_state(briefly).await;
        if exited && matches!(seen, Err(MysqlError::Lost { .. })) {
            // That connection belonged to the exited process.
            seen = self.read_state(briefly).await;
        }
        match seen {
            Ok((true, _)) => return Report { fenced: Fenced::ReadOnly, harmless: Some(start.elapsed()), ..report },
            // An exit alone is not enough. An unwatched mysqld may be listening, and must be fenced without a pid.
            Err(MysqlError::Refused { .. }) if exited || mysqld.is_some_and(is_disconnected) => {
                return Report { fenced: Fenced::Dead, harmless: Some(Duration::ZERO), ..report };
            }
            _ => {}
        }
        let ends = [end(FenceStep::ReadOnly), end(FenceStep::Offline), end(FenceStep::KillSessions)];
        if self.close(ends, mysqld, &needed, &mut report).await {
            // Another client may have undone it. Only an explicit OFF counts, not a failed query.
            let left = end(FenceStep::KillSessions).saturating_duration_since(Instant::now());
            if self.read_state(left).await.map_or(true, |(closed, _)| closed) {
                report.fenced = Fenced::ReadOnly;
                report.harmless = Some(start.elapsed());
                return report;
            }
            report.trouble.push("another client turned super_read_only off again".into());
            report.unmarked = false;
        }
        if !needed() {
            self.cancel_read_only(&mut report).await;
            return report;
        }
        report.fenced = match mysqld {
            Some(mysqld) => self.end_process(mysqld, start, &steps, &mut report).await,
            None => {
                // Even if the command succeeds, mysqld's exit cannot be verified, so report a failure.
                self.by_command(budget.saturating_sub(start.elapsed()), &mut report).await;
                Fenced::Failed(format!(
                    "mysqld is not read-only after {} ms and its pid is unknown (fencing.mysqld_pid_file): {}",
                    budget.as_millis(),
                    report.trouble.last().map_or("no response", String::as_str)
                ))
            }
        };
        report
    }

    /// Sets `offline_mode` after a fence that is [`Report::unmarked`] and could not be recorded.
    pub async fn mark(&mut self) {
        if let Err(fault) = self.hand.run(OFFLINE, CLEANUP_TIMEOUT).await {
            tracing::warn!(event = "fence_unmarked", error = %fault,
                "cannot set offline_mode; a restarted agent may mistake this fence for a manual change");
        }
    }

    /// Runs `fencing.command`, then sends SIGKILL unless mysqld was seen to exit. After SIGKILL the exit is awaited but
    /// not required, because a hung disk would otherwise block the failover.
    pub(super) async fn end_process(
        &self,
        mysqld: &Mysqld,
        start: Instant,
        steps: &[ScheduledStep],
        report: &mut Report,
    ) -> Fenced {
        let until = start + ends(steps, FenceStep::Command);
        let left = until.saturating_duration_since(Instant::now());
        // Only an exit after this point is attributed to the fence.
        let lives = !mysqld.has_exited();
        if lives && self.by_command(left, report).await {
            let _ = timeout_at(until, mysqld.exited()).await;
        }
        if mysqld.has_exited() {
            report.killed = (lives && self.has_command()).then(|| mysqld.process_id());
            report.harmless = Some(start.elapsed());
            return Fenced::Dead;
        }
        report.fence_step = Some(FenceStep::KillProcess);
        if let Err(error) = mysqld.kill() {
            return Fenced::Failed(error.to_string());
        }
        report.killed = Some(mysqld.process_id());
        report.harmless = Some(start.elapsed());
        if timeout_at(start + ends(steps, FenceStep::KillProcess), mysqld.exited()).await.is_err() {
            let pid = mysqld.pid();
            if self.another_serves(mysqld) {
                return Fenced::Failed(format!(
                    "mysqld (pid {pid}) has not exited after SIGKILL, and another process owns its socket"
                ));
            }
            note(report, format!("mysqld (pid {pid}) has not exited after SIGKILL (possibly blocked on disk I/O)"));
        }
        Fenced::Dead
    }

    /// Returns whether another mysqld now owns the socket, as after a restore to a new disk while the old one hangs.
    fn another_serves(&self, mysqld: &Mysqld) -> bool {
        match self.hand.target().place() {
            Location::Socket(socket) => {
                Mysqld::behind(socket).is_ok_and(|found| found.process_id() != mysqld.process_id())
            }
            Location::Tcp { .. } => false,
        }
    }

    /// Runs `fencing.command`, if configured. Returns whether it reported success.
    async fn by_command(&self, limit: Duration, report: &mut Report) -> bool {
        let Some(words) = &self.command else { return false };
        report.fence_step = Some(FenceStep::Command);
        let ended = command::run(words, limit).await;
        if !ended.is_success() {
            note(report, format!("fencing.command ({}): {ended}", words.join(" ")));
        }
        ended.is_success()
    }

    /// Cancels a pending read-only statement, which could otherwise take effect after writes were re-enabled.
    async fn cancel_read_only(&mut self, report: &mut Report) {
        report.fenced = Fenced::Withdrawn;
        let sql = format!(
            "SELECT ID AS id FROM performance_schema.processlist WHERE USER = {} AND INFO = {}",
            literal(&self.user),
            literal(READ_ONLY)
        );
        let waiting = match self.hand.rows(&sql, CLEANUP_TIMEOUT).await {
            Ok(rows) => rows,
            Err(fault) => return note(report, format!("cannot cancel SET GLOBAL super_read_only: {fault}")),
        };
        for id in waiting.iter().filter_map(|row| row.number("id")) {
            if let Err(fault) = self.hand.run(&format!("KILL {id}"), CLEANUP_TIMEOUT).await {
                note(report, format!("KILL {id}: {fault}"));
            }
        }
    }

    /// Runs the first three steps with the deadlines in `ends`, and returns whether read-only succeeded. The read-only
    /// statement stays pending throughout, which blocks new writes.
    pub(super) async fn close(
        &mut self,
        ends: [Instant; 3],
        mysqld: Option<&Mysqld>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> bool {
        let [settled, cut, end] = ends;
        report.fence_step = Some(FenceStep::ReadOnly);
        let Self { user, spare_users, goes, closer, hand, .. } = self;
        let mut closing = std::pin::pin!(retry_until(closer, READ_ONLY, end));
        let closed = wait(&mut closing, settled, mysqld).await;
        let (now, limit) = (Instant::now(), cut - settled);
        report.unmarked = closed == Some(true) && goes.without_offline(hand, user, spare_users, now + limit / 2).await;
        // Normally also after read-only succeeded, so that clients reconnect to the new primary.
        if closed != Some(false) && !report.unmarked {
            go_offline(hand, now + limit, report).await;
        }
        if let Some(closed) = closed {
            return closed;
        }
        report.fence_step = Some(FenceStep::Offline);
        if let Some(closed) = wait(&mut closing, cut, mysqld).await {
            return closed;
        }
        report.fence_step = Some(FenceStep::KillSessions);
        loop {
            if !needed() {
                return false;
            }
            let round = timeout_at(end, kill_blockers(hand, user, spare_users, end, report)).await;
            let until = (Instant::now() + KILL_INTERVAL).min(end);
            if let Some(closed) = wait(&mut closing, until, mysqld).await {
                return closed;
            }
            if round.is_err() || Instant::now() >= end {
                return false;
            }
        }
    }
}

/// Whether mysqld is finishing a clean shutdown. It can answer no client, so a kill would only force crash recovery.
fn is_disconnected(mysqld: &Mysqld) -> bool {
    shutdown::phase(mysqld.pid()) == Some(Shutdown::Disconnected)
}

/// Disconnects waiting clients before anything can release their commits.
async fn go_offline(hand: &mut LazyConnection, end: Instant, report: &mut Report) {
    let left = end.saturating_duration_since(Instant::now());
    if let Err(fault) = hand.run(OFFLINE, left).await {
        report.trouble.push(format!("setting offline_mode: {fault}"));
    }
}

/// Returns a step's deadline relative to the start, or zero if the step is not scheduled.
pub(super) fn ends(steps: &[ScheduledStep], fence_step: FenceStep) -> Duration {
    steps.iter().find(|step| step.fence_step == fence_step).map_or(Duration::ZERO, |step| step.ends)
}

/// Returns the statement's result, or `None` if it is still pending at `until`. An exit of mysqld counts as failure.
async fn wait(
    closing: &mut Pin<&mut impl Future<Output = bool>>,
    until: Instant,
    mysqld: Option<&Mysqld>,
) -> Option<bool> {
    let gone = async {
        match mysqld {
            Some(mysqld) => mysqld.exited().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        closed = closing.as_mut() => Some(closed),
        () = gone => Some(false),
        () = tokio::time::sleep_until(until) => None,
    }
}

/// Retries a statement until `end`. Returns whether it succeeded.
async fn retry_until(conn: &mut LazyConnection, sql: &str, end: Instant) -> bool {
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        if conn.run(sql, left).await.is_ok() {
            return true;
        }
        sleep(RETRY_DELAY.min(left)).await;
    }
}

/// Runs one round of the KILL step.
async fn kill_blockers(hand: &mut LazyConnection, user: &str, spare: &[String], end: Instant, report: &mut Report) {
    let left = end.saturating_duration_since(Instant::now());
    let mut all = match blockers::sessions(hand, left).await {
        Ok(all) => all,
        Err(fault) => {
            note(report, format!("listing sessions: {fault}"));
            return;
        }
    };
    note(report, blockers::describe(&all));
    // Lock holders first: killing thousands of idle sessions can take longer than the fencing budget.
    all.sort_by_key(|session| !session.holds);
    for session in all.iter().filter(|session| should_kill(session, user, spare)) {
        match hand.run(&format!("KILL {}", session.id), left).await {
            Ok(()) | Err(MysqlError::Server { code: code::NO_SUCH_THREAD, .. }) => {}
            Err(fault) => note(report, format!("KILL {}: {fault}", session.id)),
        }
    }
}

/// Returns whether to kill a session. Spared users and the agent are killed only if they block read-only, as a
/// heartbeat does while it waits for an acknowledgement.
fn should_kill(session: &Session, user: &str, spare: &[String]) -> bool {
    let closes = session.user == user && session.statement.starts_with(READ_ONLY);
    !session.is_system() && !closes && (session.holds || !is_spared(session, user, spare))
}

fn note(report: &mut Report, text: String) {
    if report.trouble.last() != Some(&text) {
        report.trouble.push(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(user: &str, holds: bool, statement: &str) -> Session {
        Session {
            id: 1,
            user: user.into(),
            command: "Query".into(),
            state: String::new(),
            holds,
            statement: statement.into(),
            seconds: 0,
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
    fn spared_user_is_killed_only_if_it_blocks() {
        let spare = ["backup".to_owned()];
        let goes = |user: &str, holds, statement: &str| should_kill(&session(user, holds, statement), "agent", &spare);
        assert!(goes("app", false, "SELECT 1"));
        assert!(!goes("backup", false, "SELECT 1") && goes("backup", true, "SELECT 1"));
        assert!(!goes("agent", false, "SELECT 1") && goes("agent", true, "REPLACE INTO heartbeat"));
        assert!(!goes("agent", true, READ_ONLY));
        assert!(!goes("system user", true, ""));
    }
}
