//! Fences the server when the control loop requests it or the lease is about to expire.
//!
//! This task depends on no other. It has dedicated, open connections and reads the deadline from atomics, which lease
//! renewals and failsafe heartbeats update. It keeps proving a containment until the lease is valid again. It also
//! fences after a panic ([`on_panic`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;
use tracing::{debug, error, info, warn};

use super::hooks::HookRequest;
use crate::agent::shared::{Deadline, HTTP_THREAD, Shared, now};
use crate::http::metrics::{CONTAINED, NO_STEP};
use crate::mysql::fencing::fence::{Fence, Fenced, KEEPALIVE, Report, keepalive_timeout};
use crate::os::files::background_io::IO_TIMEOUT;
use crate::store::ExitRecord;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::{FenceStep, IfUndone, due_since, time_for};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::time::{Moment, in_ms};
use mysql_ha_core::model::timers::fencing::PROOF_INTERVAL;
use mysql_ha_core::model::unit::{Termination, Terminator};

/// Maximum sleep between deadline checks. Renewals only postpone the deadline, so they need not wake this task. A new
/// lease is noticed within this time, long before it expires (see [`mysql_ha_core::model::timing`]).
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Polling interval while fencing is due, but the server is read-only or was just fenced.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long the deadline is ignored after a fence, so that an expired lease does not cause a tight loop.
const REFENCE_DELAY: Duration = Duration::from_millis(500);
/// How many timeouts the pings of the fencing connections can spend in a row.
const PING_TIMEOUTS: u32 = 2;

/// Set by the panic hook.
#[derive(Debug, Clone, Default)]
pub struct PanicFlag {
    raised: Arc<AtomicBool>,
    wake: Arc<Notify>,
}

/// Installs a panic hook that raises the flag before printing the message. The HTTP thread is exempt.
pub fn on_panic() -> PanicFlag {
    let flag = PanicFlag::default();
    let hook_flag = flag.clone();
    let previous_hook = std::panic::take_hook();

    std::panic::set_hook(Box::new(move |info| {
        if mysql_ha_client::driver::catches_panic() {
            return;
        }

        // HTTP is not safety-critical. A bug triggered by an untrusted request must not fence the server.
        if std::thread::current().name() != Some(HTTP_THREAD) {
            hook_flag.raised.store(true, Ordering::Release);
            hook_flag.wake.notify_one();
        }

        // Last, because writing to stderr can block.
        previous_hook(info);
    }));
    flag
}

#[derive(Debug)]
pub struct Fencer {
    pub shared: Shared,
    /// The fencing connections and escalation steps.
    pub fence: Fence,
    /// The time until which the server may be writable.
    pub deadline: Deadline,
    /// Fence requests from the control loop.
    pub requests: mpsc::Receiver<(Reason, IfBlocked)>,
    /// Raised by a panic.
    pub panic: PanicFlag,
    /// Records that a fence killed mysqld.
    pub killed: ExitRecord,
    /// Events for the hooks.
    pub hooks: mpsc::Sender<HookRequest>,
    /// When the last fence ended.
    pub last_fence: Option<Moment>,
}

impl Fencer {
    /// Handles fence requests. Returns only after fencing in response to a panic.
    pub async fn run(mut self) {
        loop {
            let (reason, if_blocked) = self.next_fence().await;
            self.fence_now(reason, if_blocked).await;

            if self.panic.raised.load(Ordering::Acquire) {
                self.shared.server.settle().await;
                error!(
                    event = "panic",
                    "exiting after a panic; fencing was attempted unless failover.mode is observe"
                );
                return;
            }

            // Discard the requests that arrived during the fence.
            while self.requests.try_recv().is_ok() {}
        }
    }

    /// Waits until a fence is due, and keeps the connections open meanwhile. Returns why to fence, and what to do if
    /// the server does not become read-only.
    async fn next_fence(&mut self) -> (Reason, IfBlocked) {
        let shared = &self.shared;
        let deadline = &self.deadline;

        loop {
            let containment_reason = shared.server.inspect(|server| server.fence.contained());
            let proof_due = async {
                sleep(PROOF_INTERVAL).await;
                containment_reason
            };

            tokio::select! {
                // After a panic the server is unsupervised, even if the lease is valid.
                () = self.panic.wake.notified() => return (Reason::Fenced, IfBlocked::Kill),
                Some(request) = self.requests.recv() => return request,
                () = lease_expiring(shared, deadline, self.last_fence) => {
                    return (Reason::LeaseLost, IfBlocked::Contain);
                }
                // A contained server is fenced again and again, to prove that it is still contained.
                Some(reason) = proof_due, if containment_reason.is_some() => {
                    if !has_lease(shared, deadline) {
                        return (reason, IfBlocked::Contain);
                    }
                    info!(event = "fence_withdrawn", %reason, "ending the containment: the lease is valid again");
                    shared.server.update(|server| server.fence.set_contained(None, now()));
                }
                // Any other branch cancels this one, so a hung server cannot delay a fence here.
                () = keep_open(shared, &mut self.fence, deadline) => {}
            }
        }
    }

    /// Fences the server, except in `observe` mode, and records the result.
    async fn fence_now(&mut self, reason: Reason, if_blocked: IfBlocked) {
        if self.shared.config.borrow().mode == Mode::Observe {
            warn!(event = "fencing", %reason, "would make the server read-only, but failover.mode is observe");
            return;
        }

        let started = now();
        let initial_deadline = self.deadline.get();
        let full_budget = self.shared.config.borrow().fencing_budget;
        let budget = time_for(full_budget, initial_deadline, started);
        let was_contained = self.shared.server.inspect(|server| server.fence.contained().is_some());
        if !was_contained {
            warn!(event = "fencing", %reason, "fencing: making the server read-only");
        }

        // Record the start: the first steps take effect even if the fence is cancelled.
        self.shared
            .server
            .update(|server| server.fence.begin(Some(reason), started));

        // A renewal cancels a fence for lease expiry, but no other fence.
        let is_still_needed = || match if_blocked {
            IfBlocked::Contain => !has_lease(&self.shared, &self.deadline),
            IfBlocked::Retire | IfBlocked::Kill => {
                reason != Reason::LeaseLost || self.deadline.get() <= initial_deadline
            }
        };
        let kill_connections = self.shared.config.borrow().kill_connections;
        self.fence.set_kill_connections(kill_connections);
        self.fence.set_if_undone(if_undone(&self.shared, initial_deadline));
        self.fence
            .set_due_since(due_since(full_budget, initial_deadline, started));
        let report = self.fence.escalate(budget, if_blocked, is_still_needed).await;
        self.last_fence = Some(now());

        let is_still_contained = was_contained && report.fenced == Fenced::Contained;
        if is_still_contained {
            return;
        }
        log_fence(reason, &report, now().since(started));
        self.record_kill(&report);
        self.record_result(reason, &report, was_contained).await;
    }

    /// Records on disk and in memory that the fence has killed mysqld, if it has.
    fn record_kill(&mut self, report: &Report) {
        let Some(incarnation) = &report.killed else {
            return;
        };

        self.killed.write_in_background(now());
        let incarnation = incarnation.in_boot(&self.shared.config.borrow().boot_id);
        let termination = Termination {
            terminator: Terminator::Fence,
            incarnation,
        };
        self.shared
            .server
            .update(|server| server.termination = Some(termination));
    }

    /// Updates the server's state after a fence. If the fence has succeeded, also counts it and requests the hook.
    async fn record_result(&mut self, reason: Reason, report: &Report, was_contained: bool) {
        let is_contained = report.fenced == Fenced::Contained;
        let is_complete = matches!(report.fenced, Fenced::ReadOnly | Fenced::Dead);
        // The `fence` subcommand may have disabled writes first, but leaves the hook to the agent. Run it once, even if
        // the request repeats.
        let by_subcommand = reason == Reason::ManualFence && !self.shared.server.is_fenced();

        self.shared.server.update(|server| {
            server.fence.set_contained(is_contained.then_some(reason), now());
            if is_complete {
                server.fence_returned(reason, now());
            }
        });
        if !is_complete && !is_contained {
            return;
        }

        let step = step_label(report);
        self.shared.metrics.fences.with_label_values(&[step]).inc();

        // Without a record, a restarted agent would attribute read-only to an operator.
        if report.unmarked && !self.shared.server.files().state.recoverable_within(IO_TIMEOUT).await {
            self.fence.mark().await;
        }

        // Skip the hook if something else had disabled writes. The hook task logs the hooks that it drops.
        let has_disabled_writes = report.fence_step.is_some() && !was_contained;
        if has_disabled_writes || by_subcommand {
            let _ = self.hooks.try_send(HookRequest::Fenced(reason));
        }
    }
}

/// Returns what to do if an administrator undoes the fence: repeat it on a replica, and escalate otherwise.
fn if_undone(shared: &Shared, deadline: Option<Moment>) -> IfUndone {
    let has_source = shared
        .server
        .inspect(|server| server.facts.as_ref().is_some_and(|(facts, _)| facts.channel.is_some()));

    // A former primary may have lost its deadline already, but it gets a source only after it has been fenced.
    let is_replica = deadline.is_none() && has_source;
    if is_replica {
        IfUndone::Repeat
    } else {
        IfUndone::Escalate
    }
}

/// Returns the step at which the escalation ended, for the log and the metrics.
fn step_label(report: &Report) -> &'static str {
    if report.fenced == Fenced::Contained {
        CONTAINED
    } else {
        report.fence_step.map_or(NO_STEP, FenceStep::code)
    }
}

fn log_fence(reason: Reason, report: &Report, took: Duration) {
    let step = step_label(report);
    if let Some(problems) = Message::merge(report.problems.clone()) {
        let details = problems.to_string();
        warn!(
            event = "fence_slow",
            step, details, "the server did not become read-only immediately"
        );
    }

    let ms = in_ms(took);
    match &report.fenced {
        Fenced::ReadOnly => info!(event = "fenced", %reason, ms, step, "the server is read-only"),
        Fenced::Contained => {
            warn!(event = "contained", %reason, ms, "the server is contained: it runs, but acknowledges no writes")
        }
        Fenced::Dead if report.killed.is_none() => info!(event = "fenced", %reason, ms, "mysqld is down"),
        Fenced::Dead => {
            let why = report.kill_reason.map(tracing::field::display);
            warn!(event = "fenced", %reason, ms, why, "mysqld did not become read-only in time and was killed")
        }
        Fenced::Failed(why) => error!(event = "fence_failed", %reason, ms, %why, "cannot make the server read-only"),
        Fenced::Withdrawn => info!(event = "fence_withdrawn", %reason, ms, "fencing cancelled: the lease was renewed"),
    }
}

/// Returns whether the lease or the failsafe allows writes now.
fn has_lease(shared: &Shared, deadline: &Deadline) -> bool {
    deadline.get().is_some() && !time_before_fence(shared, deadline).is_zero()
}

/// Sleeps, then pings the fencing connections. Reconnecting would take longer than the fence itself.
async fn keep_open(shared: &Shared, fence: &mut Fence, deadline: &Deadline) {
    sleep(KEEPALIVE).await;
    fence.set_has_lease(deadline.get().is_some());

    if let Some(limit) = keepalive_timeout(time_before_fence(shared, deadline), PING_TIMEOUTS)
        && let Err(error) = fence.keep_open(limit).await
    {
        debug!(%error, "cannot open the fencing connections");
    }
}

/// Returns the time until fencing for lease expiry starts, or `Duration::MAX` without a lease.
fn time_before_fence(shared: &Shared, deadline: &Deadline) -> Duration {
    match deadline.get() {
        None => Duration::MAX,
        Some(until) => (until - shared.config.borrow().fencing_budget).until(now()),
    }
}

/// Completes when the server may be writable and the lease is about to expire.
async fn lease_expiring(shared: &Shared, deadline: &Deadline, last_fence: Option<Moment>) {
    loop {
        let at = now();
        let fence_at = deadline
            .get()
            .map(|until| until - shared.config.borrow().fencing_budget);

        // The control loop handles a removed deadline, because it knows who the primary is now.
        let is_due = fence_at.is_some_and(|fence_at| at >= fence_at);
        let delay_passed = last_fence.is_none_or(|last_fence| at.since(last_fence) > REFENCE_DELAY);
        let may_be_writable = shared.server.may_be_writable();
        if is_due && delay_passed && may_be_writable {
            return;
        }

        sleep(until_next_check(fence_at, at)).await;
    }
}

/// Returns how long to sleep before checking the deadline again. `start` is when fencing for lease expiry begins.
fn until_next_check(start: Option<Moment>, now: Moment) -> Duration {
    match start {
        Some(start) if now >= start => RECHECK_INTERVAL,
        // The timer resolution is 1 ms.
        Some(start) => start.until(now).clamp(Duration::from_millis(1), MAX_CHECK_INTERVAL),
        None => MAX_CHECK_INTERVAL,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ZooKeeper outage can last hours, so the task must not spin.
    #[test]
    fn read_only_server_is_not_polled_in_a_busy_loop() {
        let (start, ms) = (Moment(9_000_000_000), Duration::from_millis);
        for (start, now, expected) in [
            (None, start, MAX_CHECK_INTERVAL),
            (Some(start), start - ms(600), MAX_CHECK_INTERVAL),
            (Some(start), start - ms(100), ms(100)),
            (Some(start), Moment(start.0 - 1), ms(1)),
            (Some(start), start, RECHECK_INTERVAL),
            (Some(start), start + ms(600), RECHECK_INTERVAL),
        ] {
            assert_eq!(until_next_check(start, now), expected, "{start:?} {now:?}");
        }
    }

    #[test]
    fn panic_fences_unless_it_is_in_an_http_handler() {
        let flag = on_panic();
        let panics = |name: &str| {
            let thread = std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(|| panic!("on purpose"));
            assert!(thread.expect("a thread can be started").join().is_err());
        };
        panics(HTTP_THREAD);
        assert!(!flag.raised.load(Ordering::Acquire));
        panics("another");
        assert!(flag.raised.load(Ordering::Acquire));
    }
}
