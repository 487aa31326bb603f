//! The fencing steps that leave mysqld running: read-only, `offline_mode`, `KILL` and containment.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::fencing::kill;
use mysql_ha_core::model::timers::fencing::PROOF_INTERVAL;

use super::attempt::{Attempt, time_until};
use super::containment::{self, Inspection, READ_ONLY};
use super::fence::{Fence, OFFLINE};
use super::report::{Fenced, Report};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{MAX_LOCK_WAIT, within};
use crate::mysql::sessions::blockers::{self, Session};
use crate::mysql::sessions::spared::is_exempt;

/// Interval between rounds of KILL. Accounts that are exempt from `offline_mode` can keep reconnecting.
pub(super) const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before retrying after a refused connection or a killed statement.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The state of the statement that sets `super_read_only`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOnlyStatement {
    /// It has not returned yet.
    Pending,
    Succeeded,
    /// It failed with no time left for a retry, or mysqld has exited.
    Failed,
}

impl Fence {
    /// Sets read-only, sets `offline_mode` and kills sessions, each as far as necessary and within its deadline.
    /// Returns `None` unless the server is read-only or contained. The read-only statement stays pending throughout,
    /// which blocks new writes.
    pub(super) async fn disable_writes(
        &mut self,
        attempt: &Attempt<'_>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> Option<Fenced> {
        report.fence_step = Some(FenceStep::ReadOnly);
        // Discard the result of an earlier fence's statement.
        let _ = self.is_read_only_pending().await;
        let mut statement = self
            .await_read_only(attempt, attempt.deadline(FenceStep::ReadOnly))
            .await;

        if statement == ReadOnlyStatement::Pending && attempt.may_contain() {
            report.fence_step = Some(FenceStep::KillSessions);
            if needed()
                && let Some(fenced) = self
                    .contain(attempt.if_blocked, attempt.sql_deadline(), needed, report)
                    .await
            {
                return Some(fenced);
            }
            if !needed() {
                return None;
            }
        }

        self.disconnect_clients(attempt, statement, report).await;

        if statement == ReadOnlyStatement::Pending {
            report.fence_step = Some(FenceStep::Offline);
            let mut wait_until = attempt.deadline(FenceStep::Offline);
            if attempt.may_contain() {
                // Proving containment does less harm than a kill, so leave most of this step's time for the proof.
                wait_until = wait_until.min(Instant::now() + KILL_INTERVAL);
            }
            statement = self.await_read_only(attempt, wait_until).await;
        }

        match statement {
            ReadOnlyStatement::Succeeded => Some(Fenced::ReadOnly),
            ReadOnlyStatement::Failed => None,
            ReadOnlyStatement::Pending => self.kill_sessions_until_fenced(attempt, needed, report).await,
        }
    }

    /// Starts the read-only statement unless it is pending, and returns its state at `wait_until` or when it ends.
    /// A failed statement is repeated until the SQL steps must end, even if that is after `wait_until`.
    pub(super) async fn await_read_only(&mut self, attempt: &Attempt<'_>, wait_until: Instant) -> ReadOnlyStatement {
        let end = attempt.sql_deadline();
        let statement = async {
            loop {
                self.start_read_only(end);
                match self.read_only.result(time_until(wait_until)).await {
                    None => return ReadOnlyStatement::Pending,
                    Some(true) => return ReadOnlyStatement::Succeeded,
                    Some(false) if Instant::now() < end => sleep(RETRY_DELAY).await,
                    Some(false) => return ReadOnlyStatement::Failed,
                }
            }
        };

        let exited = async {
            match attempt.mysqld {
                Some(mysqld) => mysqld.exited().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            biased;
            state = statement => state,
            () = exited => ReadOnlyStatement::Failed,
        }
    }

    /// Starts the read-only statement in the background, unless it is pending. It may wait indefinitely for locks.
    fn start_read_only(&mut self, connect_deadline: Instant) {
        let target = self.control_conn.target().clone();
        self.read_only.start(move |mut conn| async move {
            conn.retarget(target);
            let Ok(conn) = conn.open(time_until(connect_deadline)).await else {
                return false;
            };
            conn.run(READ_ONLY, Duration::from_secs(MAX_LOCK_WAIT)).await.is_ok()
        });
    }

    /// Disconnects the clients with `offline_mode`, unless the read-only statement has failed. On a server that is
    /// already read-only, the disconnect policy may spare clients instead, which sets [`Report::unmarked`].
    async fn disconnect_clients(&mut self, attempt: &Attempt<'_>, statement: ReadOnlyStatement, report: &mut Report) {
        let now = Instant::now();
        let step_duration = attempt.deadline(FenceStep::Offline) - attempt.deadline(FenceStep::ReadOnly);

        report.unmarked = false;
        if statement == ReadOnlyStatement::Succeeded {
            report.unmarked = self
                .disconnect_policy
                .try_without_offline_mode(&mut self.control_conn, &self.spare_users, now + step_duration / 2)
                .await;
        }

        // A read-only server normally goes offline too, so that its clients reconnect to the new primary.
        if statement != ReadOnlyStatement::Failed && !report.unmarked {
            let deadline = (now + step_duration).min(attempt.sql_deadline());
            self.set_offline_mode(deadline, report).await;
        }
    }

    /// Disconnects waiting clients before anything can release their commits.
    pub(super) async fn set_offline_mode(&mut self, end: Instant, report: &mut Report) {
        if let Err(error) = self.control_conn.run(OFFLINE, time_until(end)).await {
            report.problems.push(error.message().context("setting offline_mode"));
        }
    }

    /// Kills sessions in rounds, until the pending read-only statement succeeds or the server is contained. Returns
    /// `None` if time runs out, the statement fails, or the fence is no longer needed.
    async fn kill_sessions_until_fenced(
        &mut self,
        attempt: &Attempt<'_>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> Option<Fenced> {
        let end = attempt.sql_deadline();
        while Instant::now() < end {
            report.fence_step = Some(FenceStep::KillSessions);
            if !needed() {
                return None;
            }
            if attempt.may_contain()
                && let Some(fenced) = self.contain(attempt.if_blocked, end, needed, report).await
            {
                return Some(fenced);
            }

            let _ = timeout_at(end, self.kill_blockers(end, report)).await;

            let next_round = (Instant::now() + KILL_INTERVAL).min(end);
            match self.await_read_only(attempt, next_round).await {
                ReadOnlyStatement::Succeeded => return Some(Fenced::ReadOnly),
                ReadOnlyStatement::Failed => return None,
                ReadOnlyStatement::Pending => {}
            }
        }
        None
    }

    /// Runs one round of the KILL step. The caller must cancel it at `end`, because each statement may take that long.
    pub(super) async fn kill_blockers(&mut self, end: Instant, report: &mut Report) {
        let remaining = time_until(end);
        let mut sessions = match blockers::sessions(&mut self.control_conn, remaining).await {
            Ok(sessions) => sessions,
            Err(error) => {
                report.record_problem(error.message().context("listing sessions"));
                return;
            }
        };
        report.record_problem(blockers::describe(&sessions));

        // Lock holders first: killing thousands of idle sessions can take longer than the fencing budget.
        sessions.sort_by_key(|session| !session.holds_lock);
        sessions.retain(|session| should_kill(session, self.control_conn.target().user(), &self.spare_users));

        for session in sessions {
            let kill = format!("KILL {}", session.id);
            if let Err(error) = self.control_conn.run(&kill, remaining).await
                && !error.is_missing_session()
            {
                report.record_problem(error.message().context(kill));
            }
        }
    }

    /// Disconnects the clients that could commit, and then the others. Returns `None` unless the server is proven to be
    /// contained or read-only by `end`, and there is no reason to kill it.
    pub(super) async fn contain(
        &mut self,
        if_blocked: IfBlocked,
        end: Instant,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> Option<Fenced> {
        let inspection = self.disconnect_writers(end, report).await?;
        report.kill_reason = kill::reason(if_blocked, Some(inspection.blocker));
        if report.kill_reason.is_some() {
            return None;
        }
        self.publish_proof().await;

        if inspection.is_offline {
            self.start_disconnecting(inspection.blocked);
            return Some(Fenced::Contained);
        }

        // The killed sessions may have been the only blockers. The agent and the guard both fence, and the wait also
        // lets the other one finish its proof, which thousands of ending sessions would slow down.
        let wait = PROOF_INTERVAL.min(time_until(end));
        let read_only_succeeded = self.read_only.result(wait).await;
        let fenced = match read_only_succeeded {
            Some(true) => Fenced::ReadOnly,
            // The statement is still pending, so it still blocks new writes.
            None if needed() => Fenced::Contained,
            Some(false) | None => return None,
        };

        self.disconnect
            .start(|mut conn| async move { containment::go_offline(&mut conn).await.map(|()| Vec::new()) });
        if let Err(error) = self.collect_disconnected(time_until(end)).await {
            report.record_problem(error.message().context("setting offline_mode"));
        }
        Some(fenced)
    }

    /// Tells the other fence that the server is contained, unless the barrier has ended since the inspection.
    async fn publish_proof(&mut self) {
        let mysqld = self.mysqld.borrow().clone();
        if self.read_only.is_running()
            && let Some(mysqld) = mysqld
            && let Some(shared_proof) = &mut self.shared_proof
        {
            shared_proof.publish(&mysqld).await;
        }
    }

    /// Kills the sessions that could commit. Returns the last inspection once none of its writers is connected, or
    /// `None` if that is not proven by `end`.
    async fn disconnect_writers(&mut self, end: Instant, report: &mut Report) -> Option<Inspection> {
        while Instant::now() < end {
            let inspection = self.inspect(end, report).await?;

            let mut wait = Duration::ZERO;
            if !inspection.writers.is_empty() {
                self.start_disconnecting(inspection.writers.clone());
                wait = PROOF_INTERVAL.min(time_until(end));
            }
            if let Err(error) = self.collect_disconnected(wait).await {
                report.record_problem(error.message().context("cannot disconnect the clients"));
                return None;
            }

            // Setting `offline_mode` needs the disconnect job's connection.
            let can_go_offline = inspection.is_offline || !self.disconnect.is_pending();
            let writers_are_gone = inspection.writers.iter().all(|id| self.disconnected.contains(id));
            if can_go_offline && writers_are_gone {
                return Some(inspection);
            }
        }
        None
    }

    /// Starts killing these sessions in the background. Does nothing if the disconnect job is still pending.
    fn start_disconnecting(&mut self, sessions: Vec<u64>) {
        self.disconnect
            .start(|mut conn| async move { containment::disconnect(&mut conn, sessions).await });
    }

    /// Inspects the sessions, and records what blocks read-only. Returns `None` if no read-only statement is pending,
    /// or if the sessions cannot be read by `end`.
    async fn inspect(&mut self, end: Instant, report: &mut Report) -> Option<Inspection> {
        let limit = time_until(end);
        let address = self.control_conn.address();
        let read = Inspection::read(&mut self.control_conn, &self.disconnected, limit);

        match within(limit, &address, read).await {
            Ok(Some(inspection)) => {
                report.record_problem(inspection.blockers.clone());
                Some(inspection)
            }
            Ok(None) => None,
            Err(error) => {
                report.record_problem(error.message().context("cannot prove containment"));
                None
            }
        }
    }
}

/// Returns whether to kill a session. Spared users and the agent are killed only if they block read-only.
fn should_kill(session: &Session, agent_user: &str, spare_users: &[String]) -> bool {
    let is_read_only_statement = session.agent_statement.starts_with(READ_ONLY);
    if session.is_system || is_read_only_statement {
        return false;
    }

    session.holds_lock || !is_exempt(session, agent_user, spare_users)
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
