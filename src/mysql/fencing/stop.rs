//! Prepares mysqld for a clean shutdown.
//!
//! On SIGTERM or `SHUTDOWN`, mysqld returns OK for commits that no replica has acknowledged
//! (`docs/internals/hazards.md#8-clean-shutdown`). So the server is fenced first. Read-only blocks new commits and lets
//! those in flight finish. `offline_mode` disconnects waiting clients without an OK. Then the sessions that it spares
//! are killed.
//!
//! Only the last step differs from a normal fence. Unless a client's commit is waiting, mysqld may shut down cleanly, even
//! if something else blocks read-only ([`kill::reason_before_shutdown`]).
//!
//! - A running agent could re-enable writes under its lease. `prestop` prevents that by recording the incarnation first
//!   ([`crate::os::files::presence::BeingStopped`]), and checks for waiting commits last.
//! - The shutdown completes a waiting heartbeat. Its session has been killed, so it advances no watermark
//!   (`docs/internals/hazards.md#17-inflated-watermark`).
//! - A waiting account statement blocks logins (`docs/internals/hazards.md#16-stuck-commits`). In `lossless`, an
//!   unresponsive server is therefore assumed to have waiting commits.
//! - If the server rejects the login, its state is reported as unknown and it is not killed.

use std::time::Duration;

use super::attempt::Attempt;
use super::containment;
use super::fence::Fence;
use super::report::{Fenced, Report};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::replication::semisync::{self, waiting_commits};
use crate::mysql::sessions::blockers;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::fencing::kill::{self, Blocker};
use mysql_ha_core::model::message::Message;

const LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether mysqld can be shut down safely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// No client's commit is waiting for an acknowledgement, so a clean shutdown is safe.
    Ready,
    /// mysqld was killed so that waiting commits could not return OK. Contains the reason.
    Killed(String),
    /// mysqld has already exited, or is dumping core.
    Gone,
    /// mysqld could not be checked for waiting commits, or could not be killed.
    NotSafe(Message),
}

impl Fence {
    /// Fences the server within `budget` and checks whether it can shut down safely. `may_wait` says whether to assume
    /// waiting commits if the server cannot tell.
    pub async fn before_stop(&mut self, budget: Duration, may_wait: bool) -> (Stop, Report) {
        let mysqld = self.mysqld.borrow().clone();
        let attempt = Attempt::start(budget, mysqld.as_deref(), IfBlocked::Kill, self.has_command());
        let mut report = Report::new();

        // Do not disconnect the clients of a server that is already read-only.
        let state = self.read_state(attempt.ends_after(FenceStep::ReadOnly)).await;
        let is_read_only = state.is_ok_and(|state| state.fenced);
        if !is_read_only {
            let always_needed = || true;
            self.disable_writes(&attempt, &always_needed, &mut report).await;
        }

        let stop = self.kill_if_commits_wait(&attempt, may_wait, &mut report).await;
        (stop, report)
    }

    /// Kills mysqld if commits wait for an acknowledgement. With `may_wait`, also kills it if it does not respond.
    async fn kill_if_commits_wait(&mut self, attempt: &Attempt<'_>, may_wait: bool, report: &mut Report) -> Stop {
        let is_gone = || {
            attempt
                .mysqld
                .is_some_and(|mysqld| mysqld.is_dumping_core() || mysqld.has_exited())
        };
        if is_gone() {
            return Stop::Gone;
        }

        let why = match self.find_blocker().await {
            Ok(None) => return Stop::Ready,
            Ok(Some(blocker)) => match kill::reason_before_shutdown(blocker) {
                None => return self.let_shutdown_complete_heartbeat().await,
                Some(reason) => reason.to_string(),
            },
            Err(_) if is_gone() => return Stop::Gone,
            Err(MysqlError::NoProcessList { .. }) if !may_wait => return Stop::Ready,
            Err(MysqlError::Timeout { .. } | MysqlError::Lost { .. }) if may_wait => {
                "mysqld did not respond and may have had unacknowledged commits".to_owned()
            }
            Err(error) => return Stop::NotSafe(error.message().context("cannot check for waiting commits")),
        };

        let Some(mysqld) = attempt.mysqld else {
            let problem = Message::new(format!("{why}; the pid of mysqld is unknown")).with_hint("check mysql.socket");
            return Stop::NotSafe(problem);
        };

        report.fenced = self.kill_process(mysqld, attempt, report).await;
        match &report.fenced {
            Fenced::Failed(failure) => Stop::NotSafe(Message::new(why).and(failure.clone())),
            _ => Stop::Killed(why),
        }
    }

    /// Lowers the ack count to 1. A shutdown ends a wait only if exactly one replica is missing, and hangs otherwise.
    async fn let_shutdown_complete_heartbeat(&mut self) -> Stop {
        match semisync::await_acknowledgements(&mut self.control_conn, 1).await {
            Ok(_) => Stop::Ready,
            Err(error) => Stop::NotSafe(Message::new(format!("the heartbeat may block the shutdown: {error}"))),
        }
    }

    /// Returns what blocks read-only, if a commit waits for an acknowledgement. Retries once, in case the connection was killed.
    async fn find_blocker(&mut self) -> Result<Option<Blocker>, MysqlError> {
        let conn = &mut self.control_conn;
        let waiting = match waiting_commits(conn, LIST_TIMEOUT).await {
            Err(_) => waiting_commits(conn, LIST_TIMEOUT).await?,
            Ok(count) => count,
        };
        if waiting == 0 {
            return Ok(None);
        }

        let lists_locks = true;
        let sessions = blockers::sessions(conn, LIST_TIMEOUT).await?;
        Ok(Some(containment::worst_blocker(&sessions, lists_locks)))
    }
}
