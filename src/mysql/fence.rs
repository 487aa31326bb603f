//! The fence: makes our server read-only within a budget, whatever it takes. Which rung comes when, and why, stands in
//! [`crate::core::fencing`]; here the rungs are climbed.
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

use crate::core::fencing::{Rung, Step, ladder};
use crate::host::command;
use crate::host::process::{Life, Mysqld};
use crate::host::shutdown::{self, Shutdown};

use super::blockers::{self, Session};
use super::connect::{Line, Place, Target, literal};
use super::fault::{Fault, code};
use super::spared::{Goes, is_spared};
use super::xa;

/// How often the connections are used while there is nothing to fence, and how long one use may take.
pub const KEEP_OPEN: Duration = Duration::from_millis(500);
/// A shorter limit than this would close connections of a server that is merely busy.
const SHORTEST_USE: Duration = Duration::from_millis(50);
/// Between two rounds of killing: others keep coming, above all accounts that `offline_mode` does not stop.
const ROUND: Duration = Duration::from_millis(20);
/// One statement's limit when a fence is given up, or has ended.
const AFTERWARDS: Duration = Duration::from_millis(200);
/// Before a failed statement is said again (nobody listens, or its lock wait ended).
const AGAIN: Duration = Duration::from_millis(5);
const READ_ONLY: &str = "SET GLOBAL super_read_only = ON";
const OFFLINE: &str = "SET GLOBAL offline_mode = ON";
const CLOSED: &str = "SELECT @@server_uuid AS uuid, @@global.super_read_only AND @@global.read_only AS closed";

/// What became of the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fenced {
    /// Alive, and `super_read_only` was read back.
    ReadOnly,
    /// The process was seen to have exited, or was sent SIGKILL: it executes nothing of its own any more, though one that waits for a disk is gone
    /// only when that answers. Also a process that is shutting down and has closed all its sockets.
    Dead,
    /// Neither is certain. **The server may take writes.**
    Failed(String),
    /// Given up half way, because a lease holds again. The server is as it was, or read-only.
    Withdrawn,
}

/// How a fence ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// What became of the server.
    pub fenced: Fenced,
    /// The last rung that was needed; none where the server was read-only or dead before.
    pub rung: Option<Rung>,
    /// How long after the start nothing could be acknowledged any more: read-only in force, or SIGKILL sent. None where that is not certain.
    pub harmless: Option<Duration>,
    /// What held it up, for the log; empty where nothing did.
    pub trouble: Vec<String>,
    /// The mysqld that `fencing.command` or SIGKILL has ended, or is ending; none where it lives or has exited by itself.
    pub killed: Option<Life>,
    /// Read-only without `offline_mode`: nothing on the server tells that from an operator's read-only ([`Fence::mark`]).
    pub unmarked: bool,
}

impl Report {
    /// Of a fence that has done nothing yet.
    pub(super) fn begun() -> Self {
        Self {
            fenced: Fenced::Failed(String::new()),
            rung: None,
            harmless: None,
            trouble: Vec::new(),
            killed: None,
            unmarked: false,
        }
    }
}

/// The limit of one of so many uses of the connections while there is nothing to fence, `left` being the time before there may
/// be: all together leave some of it, since a server that hangs must not hold the fence up. None: too little is left.
#[must_use]
pub fn limit_of_use(left: Duration, uses: u32) -> Option<Duration> {
    Some(KEEP_OPEN.min(left / (uses + 1))).filter(|limit| *limit >= SHORTEST_USE)
}

/// The ladder, with its connections.
#[derive(Debug)]
pub struct Fence {
    user: String,
    spare_users: Vec<String>,
    goes: Goes,
    /// `fencing.command`.
    command: Option<Vec<String>>,
    /// Carries the read-only statement.
    closer: Line,
    /// Looks, kills, reads back.
    pub(super) hand: Line,
    /// The process as the watch on it knows it.
    pub(super) mysqld: watch::Receiver<Option<Arc<Mysqld>>>,
}

impl Fence {
    /// Opens nothing yet. `spare_users`: accounts whose sessions are ended only where they hold read-only up. `mysqld`:
    /// the process to kill if nothing else helps; none while it is not known.
    #[must_use]
    pub fn new(target: &Target, spare_users: Vec<String>, mysqld: watch::Receiver<Option<Arc<Mysqld>>>) -> Self {
        let line = || Line::new(target.clone());
        let user = target.user().to_owned();
        Self { user, spare_users, goes: Goes::All, command: None, closer: line(), hand: line(), mysqld }
    }

    /// With `fencing.command`, which is tried before the process is killed.
    #[must_use]
    pub fn with_command(self, command: Option<Vec<String>>) -> Self {
        Self { command, ..self }
    }

    /// From the next fence on heeds `fencing.kill_connections` and `fencing.spare_users` (see `spared`). For whoever notes in a file that it
    /// fences, and calls [`Fence::mark`] where that does not stand.
    pub fn heed(&mut self, kill_connections: bool) {
        self.goes = Goes::by(kill_connections, &self.spare_users);
    }

    /// Whether there is a `fencing.command`.
    pub(super) fn has_command(&self) -> bool {
        self.command.is_some()
    }

    /// Opens what is not open and sees that both answer. To be called regularly while there is nothing to fence.
    ///
    /// # Errors
    /// See [`Fault`]: the fence would have to connect first.
    pub async fn keep_open(&mut self, limit: Duration) -> Result<(), Fault> {
        self.closer.run("DO 1", limit).await?;
        self.hand.run("DO 1", limit).await
    }

    /// Walks the way of a fence without touching anything: the questions, the sessions, a `KILL` of one that cannot be. So that all
    /// it needs is in memory before a fence needs it ([`crate::host::memory`]).
    ///
    /// # Errors
    /// See [`Fault`]: to be tried again.
    pub async fn rehearse(&mut self, limit: Duration) -> Result<(), Fault> {
        self.look(limit).await?;
        self.closer.run("DO 0", limit).await?;
        let all = blockers::sessions(&mut self.hand, limit).await?;
        let _ = blockers::in_words(&all);
        match self.hand.run("KILL 0", limit).await {
            Ok(()) | Err(Fault::Server { .. }) => {}
            Err(fault) => return Err(fault),
        }
        if self.goes != Goes::All {
            let _ = timeout(limit, xa::is_used(&mut self.hand)).await;
        }
        let _ = self.process_lives();
        Ok(())
    }

    /// Logs in as `target` does from the next connection on (a reload). Those that are open are proven to work and stay. So does the place: the
    /// watch on the process goes on looking there, and a server that has moved away from it would count as dead.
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
    /// See [`Fault`].
    pub async fn look(&mut self, limit: Duration) -> Result<(bool, String), Fault> {
        let row = self.hand.row(CLOSED, limit).await?;
        Ok((row.is_on("closed"), row.text_or_empty("uuid")))
    }

    /// Whether the process is known and has not exited.
    #[must_use]
    pub fn process_lives(&self) -> bool {
        self.mysqld.borrow().as_ref().is_some_and(|mysqld| !mysqld.has_exited())
    }

    /// Makes the server read-only, or dead. Takes `budget` at the most; `needed` is asked
    /// again before sessions or the process are killed: a lease may have been renewed meanwhile, and its holder may have
    /// opened the server again, so that what is killed would be rightful commits.
    pub async fn climb(&mut self, budget: Duration, needed: impl Fn() -> bool) -> Report {
        // Held for the whole climb: a new process that the watch finds meanwhile is another life, with
        // super_read_only persisted, and not the one this fence is for.
        let mysqld = self.mysqld.borrow().clone();
        let exited = mysqld.as_deref().is_some_and(Mysqld::has_exited);
        let mysqld = mysqld.as_deref().filter(|_| !exited);
        let start = Instant::now();
        let mut report = Report::begun();
        let steps = ladder(budget, mysqld.is_some(), self.has_command());
        let end = |rung| start + ends(&steps, rung);
        let briefly = ends(&steps, Rung::ReadOnly) / 2;
        let mut seen = self.look(briefly).await;
        if exited && matches!(seen, Err(Fault::Lost { .. })) {
            // That was the connection to the one that has exited.
            seen = self.look(briefly).await;
        }
        match seen {
            Ok((true, _)) => return Report { fenced: Fenced::ReadOnly, harmless: Some(start.elapsed()), ..report },
            // Another that the watch does not see may take writes there: it is closed as one whose process is not known.
            Err(Fault::Refused { .. }) if exited || mysqld.is_some_and(is_disconnected) => {
                return Report { fenced: Fenced::Dead, harmless: Some(Duration::ZERO), ..report };
            }
            _ => {}
        }
        let ends = [end(Rung::ReadOnly), end(Rung::Offline), end(Rung::KillSessions)];
        if self.close(ends, mysqld, &needed, &mut report).await {
            // Someone may have undone it since; only that it answers "OFF" counts as such.
            let left = end(Rung::KillSessions).saturating_duration_since(Instant::now());
            if self.look(left).await.map_or(true, |(closed, _)| closed) {
                report.fenced = Fenced::ReadOnly;
                report.harmless = Some(start.elapsed());
                return report;
            }
            report.trouble.push("another client turned super_read_only off again".into());
            report.unmarked = false;
        }
        if !needed() {
            self.take_back(&mut report).await;
            return report;
        }
        report.fenced = match mysqld {
            Some(mysqld) => self.end_process(mysqld, start, &steps, &mut report).await,
            None => {
                // Its word is all there is then, and a word is not enough: that mysqld is dead was not seen.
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

    /// After a fence that is [`Report::unmarked`], and noted nowhere else: `offline_mode` after all.
    pub async fn mark(&mut self) {
        if let Err(fault) = self.hand.run(OFFLINE, AFTERWARDS).await {
            tracing::warn!(event = "fence_unmarked", %fault,
                "cannot set offline_mode; a restarted agent may mistake this fence for a manual change");
        }
    }

    /// Last rungs. That the command says it is done is not that the process is dead: this has to be seen. After SIGKILL it is only waited for, since
    /// nobody could take over for as long as a disk hangs.
    pub(super) async fn end_process(
        &self,
        mysqld: &Mysqld,
        start: Instant,
        steps: &[Step],
        report: &mut Report,
    ) -> Fenced {
        let until = start + ends(steps, Rung::Command);
        let left = until.saturating_duration_since(Instant::now());
        // From here on it does not end by itself: not where it has by now.
        let lives = !mysqld.has_exited();
        if lives && self.by_command(left, report).await {
            let _ = timeout_at(until, mysqld.exited()).await;
        }
        if mysqld.has_exited() {
            report.killed = (lives && self.has_command()).then(|| mysqld.life());
            report.harmless = Some(start.elapsed());
            return Fenced::Dead;
        }
        report.rung = Some(Rung::KillProcess);
        if let Err(error) = mysqld.kill() {
            return Fenced::Failed(error.to_string());
        }
        report.killed = Some(mysqld.life());
        report.harmless = Some(start.elapsed());
        if timeout_at(start + ends(steps, Rung::KillProcess), mysqld.exited()).await.is_err() {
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

    /// Whether a later mysqld listens where this one did: its data may have been restored to another disk while the old one hangs.
    fn another_serves(&self, mysqld: &Mysqld) -> bool {
        match self.hand.target().place() {
            Place::Socket(socket) => Mysqld::behind(socket).is_ok_and(|found| found.life() != mysqld.life()),
            Place::Tcp { .. } => false,
        }
    }

    /// Runs `fencing.command`, if there is one; whether it says that it has done its work.
    async fn by_command(&self, limit: Duration, report: &mut Report) -> bool {
        let Some(words) = &self.command else { return false };
        report.rung = Some(Rung::Command);
        let ended = command::run(words, limit).await;
        if !ended.is_success() {
            note(report, format!("fencing.command ({}): {ended}", words.join(" ")));
        }
        ended.is_success()
    }

    /// Ends the read-only statement that may still wait: it would close the server behind the back of whoever opened it.
    async fn take_back(&mut self, report: &mut Report) {
        report.fenced = Fenced::Withdrawn;
        let sql = format!(
            "SELECT ID AS id FROM performance_schema.processlist WHERE USER = {} AND INFO = {}",
            literal(&self.user),
            literal(READ_ONLY)
        );
        let waiting = match self.hand.rows(&sql, AFTERWARDS).await {
            Ok(rows) => rows,
            Err(fault) => return note(report, format!("cannot cancel SET GLOBAL super_read_only: {fault}")),
        };
        for id in waiting.iter().filter_map(|row| row.number("id")) {
            if let Err(fault) = self.hand.run(&format!("KILL {id}"), AFTERWARDS).await {
                note(report, format!("KILL {id}: {fault}"));
            }
        }
    }

    /// The first three rungs. The read-only statement goes on waiting while clients are cut and sessions killed: it stops
    /// new writes meanwhile. `ends`: of each.
    pub(super) async fn close(
        &mut self,
        ends: [Instant; 3],
        mysqld: Option<&Mysqld>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> bool {
        let [settled, cut, end] = ends;
        report.rung = Some(Rung::ReadOnly);
        let Self { user, spare_users, goes, closer, hand, .. } = self;
        let mut closing = std::pin::pin!(say_until(closer, READ_ONLY, end));
        let closed = wait(&mut closing, settled, mysqld).await;
        let (now, limit) = (Instant::now(), cut - settled);
        report.unmarked = closed == Some(true) && goes.without_offline(hand, user, spare_users, now + limit / 2).await;
        // As a rule also where it is read-only already: clients have to go, and to look for the new primary.
        if closed != Some(false) && !report.unmarked {
            go_offline(hand, now + limit, report).await;
        }
        if let Some(closed) = closed {
            return closed;
        }
        report.rung = Some(Rung::Offline);
        if let Some(closed) = wait(&mut closing, cut, mysqld).await {
            return closed;
        }
        report.rung = Some(Rung::KillSessions);
        loop {
            if !needed() {
                return false;
            }
            let round = timeout_at(end, kill_blockers(hand, user, spare_users, end, report)).await;
            let until = (Instant::now() + ROUND).min(end);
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

/// Waiting clients lose their connection before anything can make their commits return.
async fn go_offline(hand: &mut Line, end: Instant, report: &mut Report) {
    let left = end.saturating_duration_since(Instant::now());
    if let Err(fault) = hand.run(OFFLINE, left).await {
        report.trouble.push(format!("setting offline_mode: {fault}"));
    }
}

/// When a rung ends. Only the last rung can be missing, and is not asked for.
pub(super) fn ends(steps: &[Step], rung: Rung) -> Duration {
    steps.iter().find(|step| step.rung == rung).map_or(Duration::ZERO, |step| step.ends)
}

/// What the statement came to, by `until`. A process that exits meanwhile ends the waiting: nothing will come.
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

/// Says a statement, again and again, until it has succeeded (true) or `end` has come.
async fn say_until(line: &mut Line, sql: &str, end: Instant) -> bool {
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        if line.run(sql, left).await.is_ok() {
            return true;
        }
        sleep(AGAIN.min(left)).await;
    }
}

/// Third rung, one round.
async fn kill_blockers(hand: &mut Line, user: &str, spare: &[String], end: Instant, report: &mut Report) {
    let left = end.saturating_duration_since(Instant::now());
    let mut all = match blockers::sessions(hand, left).await {
        Ok(all) => all,
        Err(fault) => {
            note(report, format!("listing sessions: {fault}"));
            return;
        }
    };
    note(report, blockers::in_words(&all));
    // Lock holders first: killing thousands of idle sessions can take longer than the fencing budget.
    all.sort_by_key(|session| !session.holds);
    for session in all.iter().filter(|session| is_to_go(session, user, spare)) {
        match hand.run(&format!("KILL {}", session.id), left).await {
            Ok(()) | Err(Fault::Server { code: code::NO_SUCH_THREAD, .. }) => {}
            Err(fault) => note(report, format!("KILL {}: {fault}", session.id)),
        }
    }
}

/// Everybody who is not the server itself, and those who are spared only where they hold read-only up. Our own heartbeat
/// may be among those: its commit waits for an acknowledgement like any other.
fn is_to_go(session: &Session, user: &str, spare: &[String]) -> bool {
    let closes = session.user == user && session.statement.starts_with(READ_ONLY);
    !session.is_systems() && !closes && (session.holds || !is_spared(session, user, spare))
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
    fn all_uses_together_leave_time_before_a_fence() {
        let ms = Duration::from_millis;
        assert_eq!(limit_of_use(Duration::MAX, 2), Some(KEEP_OPEN));
        assert_eq!(limit_of_use(ms(600), 2), Some(ms(200)));
        assert_eq!(limit_of_use(ms(199), 3), None);
    }

    #[test]
    fn who_is_spared_goes_only_when_in_the_way() {
        let spare = ["backup".to_owned()];
        let goes = |user: &str, holds, statement: &str| is_to_go(&session(user, holds, statement), "agent", &spare);
        assert!(goes("app", false, "SELECT 1"));
        assert!(!goes("backup", false, "SELECT 1") && goes("backup", true, "SELECT 1"));
        assert!(!goes("agent", false, "SELECT 1") && goes("agent", true, "REPLACE INTO heartbeat"));
        assert!(!goes("agent", true, READ_ONLY));
        assert!(!goes("system user", true, ""));
    }
}
