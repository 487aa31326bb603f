//! The result of a fence.

use std::time::Duration;

use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::fencing::kill::KillReason;
use mysql_ha_core::model::message::Message;

use crate::os::mysqld::process::ProcessId;

/// The server's state after a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fenced {
    /// The server is alive and read-only.
    ReadOnly,
    /// Read-only is blocked, but the server can acknowledge no write. The caller must repeat the fence every
    /// [`PROOF_INTERVAL`], until that has another result or the lease is valid again.
    ///
    /// [`PROOF_INTERVAL`]: mysql_ha_core::model::timers::fencing::PROOF_INTERVAL
    Contained,
    /// The process has exited, is dumping core, has closed all sockets during a shutdown, or was sent SIGKILL. A killed
    /// process runs no more code, even if disk I/O delays its exit.
    Dead,
    /// The fence is unconfirmed. **The server may be writable.**
    Failed(Message),
    /// The fence was cancelled because the lease is valid again. The server may or may not be read-only.
    Withdrawn,
}

/// What a fence did, and the state in which it left the server.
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
    /// Why the fence has gone on to kill mysqld, if it has.
    pub kill_reason: Option<KillReason>,
    /// The server is read-only without `offline_mode`, which looks like an operator's change (`Fence::mark`).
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
            kill_reason: None,
            unmarked: false,
        }
    }

    /// Completes the report of a fence that succeeded after `elapsed`.
    pub(super) fn succeeded(self, fenced: Fenced, elapsed: Duration) -> Self {
        Self {
            fenced,
            fenced_after: Some(elapsed),
            kill_reason: None,
            ..self
        }
    }

    /// Adds a problem, unless it repeats the last one.
    pub(super) fn record_problem(&mut self, problem: impl Into<Message>) {
        let problem = problem.into();
        if self.problems.last() != Some(&problem) {
            self.problems.push(problem);
        }
    }
}
