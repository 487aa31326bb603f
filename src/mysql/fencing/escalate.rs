//! Fences the local server within a time budget. [`mysql_ha_core::fencing::escalation`] defines the escalation steps.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::{FenceStep, IfUndone};
use mysql_ha_core::fencing::kill;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::time::Moment;

use super::attempt::{Attempt, time_until};
use super::containment;
use super::fence::{CLEANUP_TIMEOUT, Fence};
use super::report::{Fenced, Report};
use super::sql_steps::{KILL_INTERVAL, ReadOnlyStatement};
use crate::mysql::connection::error::MysqlError;
use crate::os::clock;
use crate::os::mysqld::process::Mysqld;
use crate::os::mysqld::shutdown::{self, Shutdown};

/// Delay before a replica's undone fence is reported. The caller repeats it at once, and must not spin.
const UNDONE_DELAY: Duration = Duration::from_millis(100);
const UNDONE: &str = "another client turned super_read_only off again";

impl Fence {
    /// Makes the server read-only within `budget`, or else contains or kills it. If this fence has already contained
    /// it, proves that again, which can take another `budget` if it fails.
    ///
    /// Checks `needed` before killing sessions or the process. If the lease was renewed and writes were re-enabled
    /// meanwhile, a kill would hit legitimate commits.
    pub async fn escalate(&mut self, budget: Duration, if_blocked: IfBlocked, needed: impl Fn() -> bool) -> Report {
        let mut report = Report::new();
        let due_since = self.due_since.take().unwrap_or_else(clock::now);
        if self.is_dumping_core() {
            return report.succeeded(Fenced::Dead, Duration::ZERO);
        }

        let may_be_contained = if_blocked != IfBlocked::Kill && self.is_read_only_pending().await;
        if may_be_contained {
            if let Some(fenced) = self
                .contain(if_blocked, Instant::now() + budget, &needed, &mut report)
                .await
            {
                return report.succeeded(fenced, Duration::ZERO);
            }

            // A renewed lease may have ended the containment.
            if !needed() {
                self.withdraw(&mut report).await;
                return report;
            }
        }

        // A restarted mysqld uses the same session ids again.
        self.disconnect.abort();
        self.disconnected.clear();

        // Pin the process. A restarted mysqld has super_read_only persisted and must not be killed by this fence.
        let pinned = self.mysqld.borrow().clone();
        let has_exited = pinned.as_deref().is_some_and(Mysqld::has_exited);
        let mysqld = if has_exited { None } else { pinned.as_deref() };
        let attempt = Attempt::start(budget, mysqld, if_blocked, self.has_command());

        let probe_timeout = attempt.ends_after(FenceStep::ReadOnly) / 2;
        let mut state = self.read_state(probe_timeout).await;
        if has_exited && matches!(state, Err(MysqlError::Lost { .. })) {
            // That connection belonged to the exited process.
            state = self.read_state(probe_timeout).await;
        }

        match state {
            Ok(state) if state.fenced => report.succeeded(Fenced::ReadOnly, attempt.started.elapsed()),
            // An exit alone is not enough. An unwatched mysqld may be listening, and must be fenced without a pid.
            Err(MysqlError::Refused { .. }) if has_exited || mysqld.is_some_and(is_finishing_shutdown) => {
                report.succeeded(Fenced::Dead, Duration::ZERO)
            }
            _ => self.run_steps(attempt, due_since, &needed, report).await,
        }
    }

    /// Fences a server that may be writable: with SQL if that works, and otherwise by killing mysqld.
    async fn run_steps(
        &mut self,
        mut attempt: Attempt<'_>,
        due_since: Moment,
        needed: &impl Fn() -> bool,
        mut report: Report,
    ) -> Report {
        // These describe the whole fence, even if a stall leads to a second attempt.
        let started = attempt.started;
        let budget = attempt.budget;

        let mut fenced = self
            .disable_writes_despite_stalls(&mut attempt, needed, &mut report)
            .await;

        if fenced == Some(Fenced::ReadOnly) && self.is_undone(attempt.sql_deadline()).await {
            report.unmarked = false;
            if self.if_undone == IfUndone::Repeat && !self.admits_ordinary_writes().await {
                sleep(UNDONE_DELAY).await;
                let why = Message::new(UNDONE).with_hint("stop that client, and make changes on the primary");
                report.fenced = Fenced::Failed(why);
                return report;
            }

            report.problems.push(UNDONE.into());
            let is_restored = needed() && self.restore_read_only(&attempt, needed, &mut report).await;
            if !is_restored {
                fenced = None;
            }
        }

        if let Some(fenced) = fenced {
            return report.succeeded(fenced, started.elapsed());
        }
        if !needed() {
            self.withdraw(&mut report).await;
            return report;
        }

        if report.kill_reason.is_none() && self.has_shared_proof(&attempt, due_since).await {
            report.record_problem("the other fence on this host has proven containment");
            return report.succeeded(Fenced::Contained, started.elapsed());
        }

        report.kill_reason = report.kill_reason.or(kill::reason(attempt.if_blocked, None));
        report.fenced = match attempt.mysqld {
            Some(mysqld) => self.kill_process(mysqld, &attempt, &mut report).await,
            None => self.fail_without_process(started, budget, &mut report).await,
        };
        report
    }

    /// Returns whether containment is enough, and has been proven since `due_since`. Our own barrier must be pending
    /// too, because the next proof needs it.
    async fn has_shared_proof(&mut self, attempt: &Attempt<'_>, due_since: Moment) -> bool {
        if !attempt.may_contain() || !self.is_read_only_pending().await {
            return false;
        }
        let (Some(shared_proof), Some(mysqld)) = (&mut self.shared_proof, attempt.mysqld) else {
            return false;
        };

        // A hung disk must not use up the time for the kill.
        let proven_at = timeout(attempt.budget / 10, shared_proof.proven_at(mysqld)).await;
        proven_at.is_ok_and(|at| at >= Some(due_since))
    }

    /// Runs [`Self::disable_writes`]. If that fails and this process stalled meanwhile, replaces `attempt` with a new
    /// one and tries once more. mysqld has probably stalled too, and gets that time back before it is killed.
    async fn disable_writes_despite_stalls(
        &mut self,
        attempt: &mut Attempt<'_>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> Option<Fenced> {
        let mut stalled = Duration::ZERO;
        let fenced = tokio::select! {
            biased;
            never = count_stalls(&mut stalled) => never,
            fenced = self.disable_writes(attempt, needed, report) => fenced,
        };

        let has_stalled = stalled >= attempt.budget / 8;
        if fenced.is_some() || !has_stalled {
            return fenced;
        }

        let extra_budget = attempt.budget.min(stalled * 2);
        *attempt = Attempt::start(extra_budget, attempt.mysqld, attempt.if_blocked, self.has_command());
        self.disable_writes(attempt, needed, report).await
    }

    /// Returns whether read-only is off again. Only an explicit OFF counts, not a failed query.
    async fn is_undone(&mut self, end: Instant) -> bool {
        self.read_state(time_until(end)).await.is_ok_and(|state| !state.fenced)
    }

    /// Returns whether an account without CONNECTION_ADMIN is known to be able to write.
    async fn admits_ordinary_writes(&mut self) -> bool {
        const SQL: &str = "SELECT NOT (@@global.read_only OR @@global.offline_mode) AS admits";
        self.control_conn
            .row(SQL, CLEANUP_TIMEOUT)
            .await
            .is_ok_and(|row| row.is_on("admits"))
    }

    /// Disconnects the clients, one of which has undone read-only, and sets read-only again. Returns whether it then
    /// stays on until the SQL steps must end. A single check would miss a client that reconnects.
    async fn restore_read_only(
        &mut self,
        attempt: &Attempt<'_>,
        needed: &impl Fn() -> bool,
        report: &mut Report,
    ) -> bool {
        let end = attempt.sql_deadline();

        report.fence_step = Some(FenceStep::KillSessions);
        self.set_offline_mode(end, report).await;
        let _ = timeout_at(end, self.kill_blockers(end, report)).await;

        // A killed session still finishes the SET that it has begun.
        sleep(KILL_INTERVAL).await;
        if !needed() {
            return false;
        }
        if self.await_read_only(attempt, end).await != ReadOnlyStatement::Succeeded {
            return false;
        }

        while !self.is_undone(end).await {
            let is_last_check = Instant::now() + KILL_INTERVAL * 2 >= end;
            if is_last_check {
                return true;
            }
            sleep(KILL_INTERVAL).await;
        }

        report.record_problem(format!("{UNDONE}, after the clients were disconnected"));
        false
    }

    /// Cancels the pending read-only statement, which could otherwise take effect after writes were re-enabled.
    async fn withdraw(&mut self, report: &mut Report) {
        report.fenced = Fenced::Withdrawn;
        self.read_only.abort();
        self.disconnect.abort();
        if let Err(error) = containment::cancel_read_only(&mut self.control_conn, CLEANUP_TIMEOUT).await {
            report.record_problem(error.message().context("cannot cancel SET GLOBAL super_read_only"));
        }

        // If the statement took effect first, `offline_mode` shows that read-only is not an operator's change.
        sleep(KILL_INTERVAL).await;
        let state = self.read_state(CLEANUP_TIMEOUT).await;
        if state.is_ok_and(|state| state.read_only) {
            let _ = timeout(CLEANUP_TIMEOUT, containment::go_offline(&mut self.control_conn)).await;
        }
    }
}

/// Adds up the time for which this process does not run, as on a paused VM.
async fn count_stalls(total: &mut Duration) -> ! {
    const TICK: Duration = Duration::from_millis(20);

    loop {
        let before = Instant::now();
        sleep(TICK).await;

        // Waking up to one tick late does not count as a stall.
        *total += before.elapsed().saturating_sub(TICK * 2);
    }
}

/// Whether mysqld is finishing a clean shutdown. It can answer no client, so a kill would only force crash recovery.
fn is_finishing_shutdown(mysqld: &Mysqld) -> bool {
    shutdown::phase(mysqld.pid()) == Some(Shutdown::Disconnected)
}
