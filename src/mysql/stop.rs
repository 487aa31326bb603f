//! Before mysqld is stopped in an orderly way: sees that its end answers no commit that nobody has acknowledged.
//!
//! On SIGTERM or `SHUTDOWN`, mysqld returns OK for commits that no replica has acknowledged
//! (`docs/hazards.md#8-clean-shutdown`). So the server is fenced first. Read-only blocks new commits and lets those in
//! flight finish. `offline_mode` disconnects waiting clients without an OK. Then the sessions that it spares are
//! killed.
//!
//! Only the last step differs from a normal fence. If no commit is waiting, mysqld may shut down cleanly, even if
//! something else, such as a rollback, blocks read-only. Otherwise only SIGKILL avoids the OK
//! (`docs/hazards.md#10-released-commits`).
//!
//! | hazard | rule |
//! | --- | --- |
//! | a running agent takes offline for a fence's left-over and opens its server again under its lease | `prestop` notes the life that it closes before it does so, and the agent does not open it ([`crate::host::presence::BeingStopped`]); what waits is looked at last, after the ladder |
//! | the waiting commit is the agent's heartbeat | it counts like any other: a false OK would produce a watermark that no candidate has (`docs/hazards.md#17-inflated-watermark`) |
//! | a waiting account statement blocks our login (`docs/hazards.md#16-stuck-commits`) | in `lossless`, a server that does not answer in time is assumed to have waiting commits |
//! | it answers, and does not let us in (password, connections) | nothing is known and nothing is killed: the message says so |

use std::time::Duration;

use tokio::time::Instant;

use super::blockers;
use super::fault::Fault;
use super::fence::{Fence, Fenced, Report, ends};
use crate::core::fencing::{Rung, ladder};

/// The longest look at who waits.
const LOOK: Duration = Duration::from_millis(500);

/// What may follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// No commit waits for an acknowledgement: mysqld can be told to end.
    Ready,
    /// Commits waited, or might have: it was ended by SIGKILL, and nobody got an OK. Why, in words.
    Killed(String),
    /// It does not run any more.
    Gone,
    /// What waits is not known, or the process is not: mysqld was left as it is.
    NotSafe(String),
}

impl Fence {
    /// Makes the server ready to be told to end, within `budget`. `may_wait`: commits may wait for acknowledgements, as far as is
    /// known without asking the server. The report has what held it up.
    pub async fn before_stop(&mut self, budget: Duration, may_wait: bool) -> (Stop, Report) {
        let mysqld = self.mysqld.borrow().clone();
        let mysqld = mysqld.as_deref();
        let start = Instant::now();
        let steps = ladder(budget, mysqld.is_some(), self.has_command());
        let end = |rung| start + ends(&steps, rung);
        let mut report = Report::begun();
        // A replica, or whoever is read-only already: nobody is to be disconnected for that.
        if !self.look(ends(&steps, Rung::ReadOnly)).await.is_ok_and(|(closed, _)| closed) {
            let ends = [end(Rung::ReadOnly), end(Rung::Offline), end(Rung::KillSessions)];
            self.close(ends, mysqld, &|| true, &mut report).await;
        }
        let process = || mysqld.ok_or("the pid of mysqld is unknown; hint: check mysql.socket");
        let gone = || mysqld.is_some_and(|mysqld| mysqld.has_exited());
        if gone() {
            return (Stop::Gone, report);
        }
        let why = match self.commits_wait().await {
            Ok(0) => return (Stop::Ready, report),
            Ok(waiting) => format!("{waiting} commit(s) never received a semi-sync acknowledgement"),
            Err(_) if gone() => return (Stop::Gone, report),
            Err(Fault::Blind { .. }) if !may_wait => return (Stop::Ready, report),
            Err(Fault::Timeout { .. } | Fault::Lost { .. }) if may_wait => {
                "mysqld did not respond and may have had unacknowledged commits".to_owned()
            }
            Err(fault) => return (Stop::NotSafe(format!("cannot check for waiting commits: {fault}")), report),
        };
        match process() {
            Ok(mysqld) => {
                report.fenced = self.end_process(mysqld, start, &steps, &mut report).await;
                match &report.fenced {
                    Fenced::Failed(failed) => (Stop::NotSafe(format!("{why}; {failed}")), report),
                    _ => (Stop::Killed(why), report),
                }
            }
            Err(unknown) => (Stop::NotSafe(format!("{why}; {unknown}")), report),
        }
    }

    /// How many commits wait for an acknowledgement. Once more where the answer does not come: the connection may have been cut.
    async fn commits_wait(&mut self) -> Result<usize, Fault> {
        let sessions = match blockers::sessions(&mut self.hand, LOOK).await {
            Ok(sessions) => sessions,
            Err(_) => blockers::sessions(&mut self.hand, LOOK).await?,
        };
        Ok(sessions.iter().filter(|session| session.waits_for_ack()).count())
    }
}
