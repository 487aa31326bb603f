//! The last fencing steps: `fencing.command` and SIGKILL.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::model::message::Message;

use super::attempt::{Attempt, time_until};
use super::fence::Fence;
use super::report::{Fenced, Report};
use crate::mysql::connection::Location;
use crate::os::mysqld::process::Mysqld;
use crate::os::programs::command;

impl Fence {
    /// Runs `fencing.command`, then sends SIGKILL unless mysqld was seen to exit. After SIGKILL the exit is awaited but
    /// not required, because a hung disk would otherwise block the failover.
    ///
    /// A process that dumps core is left alone. It runs no more code, and a kill would truncate the core file.
    pub(super) async fn kill_process(&self, mysqld: &Mysqld, attempt: &Attempt<'_>, report: &mut Report) -> Fenced {
        let command_deadline = attempt.deadline(FenceStep::Command);
        let command_timeout = time_until(command_deadline);

        let is_dead = || mysqld.is_dumping_core() || mysqld.has_exited();

        // Only an exit after this point is attributed to the fence.
        let was_alive = !is_dead();
        if was_alive && self.run_command(command_timeout, report).await {
            let _ = timeout_at(command_deadline, mysqld.exited()).await;
        }

        if is_dead() {
            if !mysqld.has_exited() && self.socket_has_new_owner(mysqld) {
                return Fenced::Failed(Message::new(format!(
                    "mysqld (pid {}) is dumping core, and another process owns its socket",
                    mysqld.pid()
                )));
            }

            if was_alive && self.has_command() {
                report.killed = Some(mysqld.process_id());
            }
            report.fenced_after = Some(attempt.started.elapsed());
            return Fenced::Dead;
        }

        report.fence_step = Some(FenceStep::KillProcess);
        if let Err(error) = mysqld.kill() {
            return Fenced::Failed(error);
        }
        report.killed = Some(mysqld.process_id());
        report.fenced_after = Some(attempt.started.elapsed());

        let exit_deadline = attempt.deadline(FenceStep::KillProcess);
        if timeout_at(exit_deadline, mysqld.terminated()).await.is_ok() {
            return Fenced::Dead;
        }

        let pid = mysqld.pid();
        if self.socket_has_new_owner(mysqld) {
            return Fenced::Failed(Message::new(format!(
                "mysqld (pid {pid}) has not exited after SIGKILL, and another process owns its socket"
            )));
        }

        report.record_problem(format!(
            "mysqld (pid {pid}) has not exited after SIGKILL (possibly blocked on disk I/O)"
        ));
        Fenced::Dead
    }

    /// Runs `fencing.command` for the rest of `budget`, when there is no known process to kill. Returns a failure even
    /// if the command succeeds, because mysqld's exit cannot be verified.
    pub(super) async fn fail_without_process(&self, started: Instant, budget: Duration, report: &mut Report) -> Fenced {
        self.run_command(budget.saturating_sub(started.elapsed()), report).await;

        let last_problem = report.problems.last().cloned().unwrap_or_else(|| "no response".into());
        Fenced::Failed(last_problem.context(format!(
            "mysqld is not read-only after {} ms and its pid is unknown (fencing.mysqld_pid_file)",
            budget.as_millis()
        )))
    }

    /// Returns whether the server is dumping core. That is not so if another mysqld has taken over its socket.
    pub fn is_dumping_core(&self) -> bool {
        let mysqld = self.mysqld.borrow().clone();
        mysqld.is_some_and(|mysqld| mysqld.is_dumping_core() && !self.socket_has_new_owner(&mysqld))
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
            report.record_problem(format!("fencing.command ({}): {error}", argv.join(" ")));
        }
        result.is_ok()
    }
}
