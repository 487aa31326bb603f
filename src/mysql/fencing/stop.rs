//! Prepares mysqld for a clean shutdown.
//!
//! On SIGTERM or `SHUTDOWN`, mysqld returns OK for commits that no replica has acknowledged
//! (`docs/internals/hazards.md#8-clean-shutdown`). So the server is fenced first. Read-only blocks new commits and lets
//! those in flight finish. `offline_mode` disconnects waiting clients without an OK. Then the sessions that it spares
//! are killed.
//!
//! Only the last step differs from a normal fence. If no commit is waiting, mysqld may shut down cleanly, even if
//! something else, such as a rollback, blocks read-only. Otherwise only SIGKILL avoids the OK
//! (`docs/internals/hazards.md#10-released-commits`).
//!
//! - A running agent could re-enable writes under its lease. `prestop` prevents that by recording the incarnation first
//!   ([`crate::os::files::presence::BeingStopped`]), and checks for waiting commits last.
//! - A waiting heartbeat counts like any commit. A false OK would produce a watermark that no candidate has
//!   (`docs/internals/hazards.md#17-inflated-watermark`).
//! - A waiting account statement blocks logins (`docs/internals/hazards.md#16-stuck-commits`). In `lossless`, an
//!   unresponsive server is therefore assumed to have waiting commits.
//! - If the server rejects the login, its state is reported as unknown and it is not killed.

use std::time::Duration;

use tokio::time::Instant;

use super::fence::{Fence, Fenced, Report, step_deadline};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::replication::semisync::waiting_commits;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::{FenceStep, escalation};
use mysql_ha_core::model::message::Message;

const LIST_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// No commit is waiting for an acknowledgement, so a clean shutdown is safe.
    Ready,
    /// mysqld was killed so that waiting commits could not return OK. Contains the reason.
    Killed(String),
    /// mysqld has already exited.
    Gone,
    /// mysqld could not be checked for waiting commits, or could not be killed.
    NotSafe(Message),
}

impl Fence {
    /// Fences the server within `budget` and checks whether it can shut down safely. `may_wait` says whether to assume
    /// waiting commits if the server cannot tell.
    pub async fn before_stop(&mut self, budget: Duration, may_wait: bool) -> (Stop, Report) {
        let mysqld = self.mysqld.borrow().clone();
        let mysqld = mysqld.as_deref();
        let start = Instant::now();
        let steps = escalation(budget, mysqld.is_some(), self.has_command());
        let mut report = Report::new();
        // Do not disconnect the clients of a server that is already read-only.
        if !self
            .read_state(step_deadline(&steps, FenceStep::ReadOnly))
            .await
            .is_ok_and(|state| state.fenced)
        {
            self.disable_writes(start, &steps, mysqld, IfBlocked::Kill, &|| true, &mut report)
                .await;
        }
        let exited = || mysqld.is_some_and(|mysqld| mysqld.has_exited());
        if exited() {
            return (Stop::Gone, report);
        }
        let why = match self.count_waiting_commits().await {
            Ok(0) => return (Stop::Ready, report),
            Ok(waiting) => format!("{waiting} commit(s) never received a semi-sync acknowledgement"),
            Err(_) if exited() => return (Stop::Gone, report),
            Err(MysqlError::NoProcessList { .. }) if !may_wait => return (Stop::Ready, report),
            Err(MysqlError::Timeout { .. } | MysqlError::Lost { .. }) if may_wait => {
                "mysqld did not respond and may have had unacknowledged commits".to_owned()
            }
            Err(error) => {
                return (
                    Stop::NotSafe(error.message().context("cannot check for waiting commits")),
                    report,
                );
            }
        };
        let Some(mysqld) = mysqld else {
            return (
                Stop::NotSafe(
                    Message::new(format!("{why}; the pid of mysqld is unknown")).with_hint("check mysql.socket"),
                ),
                report,
            );
        };
        report.fenced = self.kill_process(mysqld, start, &steps, &mut report).await;
        match &report.fenced {
            Fenced::Failed(failed) => (Stop::NotSafe(Message::new(why).and(failed.clone())), report),
            _ => (Stop::Killed(why), report),
        }
    }

    /// Counts the commits that wait for an acknowledgement. Retries once, in case the connection was killed.
    async fn count_waiting_commits(&mut self) -> Result<usize, MysqlError> {
        match waiting_commits(&mut self.control_conn, LIST_TIMEOUT).await {
            Err(_) => waiting_commits(&mut self.control_conn, LIST_TIMEOUT).await,
            count => count,
        }
    }
}
