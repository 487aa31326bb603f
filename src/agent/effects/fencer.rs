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
use mysql_ha_core::fencing::containment::{IfBlocked, PROOF_INTERVAL};
use mysql_ha_core::fencing::escalation::{FenceStep, IfUndone, time_for};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::time::{Moment, in_ms};
use mysql_ha_core::model::unit::{Termination, Terminator};

/// Maximum sleep between deadline checks. Renewals only postpone the deadline, so they need not wake this task. A new
/// lease is noticed within this time, long before it expires (see [`mysql_ha_core::model::timing`]).
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Polling interval while fencing is due, but the server is read-only or was just fenced.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long the deadline is ignored after a fence, so that an expired lease does not cause a tight loop.
const REFENCE_DELAY: Duration = Duration::from_millis(500);

/// Set by the panic hook.
#[derive(Debug, Clone, Default)]
pub struct PanicFlag {
    raised: Arc<AtomicBool>,
    wake: Arc<Notify>,
}

/// Installs a panic hook that raises the flag before printing the message. The HTTP thread is exempt.
pub fn on_panic() -> PanicFlag {
    let flag = PanicFlag::default();
    let raise = flag.clone();
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if mysql_ha_client::driver::catches_panic() {
            return;
        }
        // HTTP is not safety-critical. A bug triggered by an untrusted request must not fence the server.
        if std::thread::current().name() != Some(HTTP_THREAD) {
            raise.raised.store(true, Ordering::Release);
            raise.wake.notify_one();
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
            let Self {
                shared,
                fence,
                deadline,
                last_fence,
                requests,
                panic,
                ..
            } = &mut self;
            let contained = shared.server.inspect(|server| server.fence.contained());
            let (reason, if_blocked) = tokio::select! {
                // After a panic the server is unsupervised, even if the lease is valid.
                () = panic.wake.notified() => (Reason::Fenced, IfBlocked::Kill),
                Some(request) = requests.recv() => request,
                () = lease_expiring(shared, deadline, *last_fence) => (Reason::LeaseLost, IfBlocked::Contain),
                Some(reason) = async { sleep(PROOF_INTERVAL).await; contained }, if contained.is_some() => {
                    if has_lease(shared, deadline) {
                        info!(event = "fence_withdrawn", %reason, "ending the containment: the lease is valid again");
                        shared.server.update(|server| server.fence.set_contained(None, now()));
                        continue;
                    }
                    (reason, IfBlocked::Contain)
                }
                // Any other branch cancels this one, so a hung server cannot delay a fence here.
                () = keep_open(shared, fence, deadline) => continue,
            };
            self.fence_now(reason, if_blocked).await;
            if self.panic.raised.load(Ordering::Acquire) {
                self.shared.server.settle().await;
                error!(
                    event = "panic",
                    "exiting after a panic; fencing was attempted unless failover.mode is observe"
                );
                return;
            }
            while self.requests.try_recv().is_ok() {}
        }
    }

    async fn fence_now(&mut self, reason: Reason, if_blocked: IfBlocked) {
        if self.shared.config.borrow().mode == Mode::Observe {
            warn!(event = "fencing", %reason, "would make the server read-only, but failover.mode is observe");
            return;
        }
        let started = now();
        let until = self.deadline.get();
        let budget = time_for(self.shared.config.borrow().fencing_budget, until, started);
        let was_contained = self.shared.server.inspect(|server| server.fence.contained().is_some());
        if !was_contained {
            warn!(event = "fencing", %reason, "fencing: making the server read-only");
        }
        // Record the start: the first steps take effect even if the fence is cancelled.
        self.shared
            .server
            .update(|server| server.fence.begin(Some(reason), started));
        // A renewal cancels a fence for lease expiry, but no other fence.
        let (shared, deadline) = (&self.shared, &self.deadline);
        let needed = || match if_blocked {
            IfBlocked::Contain => !has_lease(shared, deadline),
            IfBlocked::Kill => reason != Reason::LeaseLost || deadline.get() <= until,
        };
        self.fence
            .set_kill_connections(self.shared.config.borrow().kill_connections);
        self.fence.set_if_undone(if_undone(shared, until));
        let report = self.fence.escalate(budget, if_blocked, needed).await;
        self.last_fence = Some(now());
        let is_contained = report.fenced == Fenced::Contained;
        if is_contained && was_contained {
            return;
        }
        let fence_step = if is_contained {
            CONTAINED
        } else {
            report.fence_step.map_or(NO_STEP, FenceStep::code)
        };
        log_fence(reason, &report, fence_step, now().since(started));
        if let Some(incarnation) = &report.killed {
            self.killed.write_in_background(now());
            let incarnation = incarnation.in_boot(&self.shared.config.borrow().boot_id);
            self.shared.server.update(|server| {
                server.termination = Some(Termination {
                    terminator: Terminator::Fence,
                    incarnation,
                })
            });
        }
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
        self.shared.metrics.fences.with_label_values(&[fence_step]).inc();
        // Without a record, a restarted agent would attribute read-only to an operator.
        if report.unmarked && !self.shared.server.files().state.recoverable_within(IO_TIMEOUT).await {
            self.fence.mark().await;
        }
        // Skip the hook if something else had disabled writes. The hook task logs the hooks that it drops.
        if (report.fence_step.is_some() && !was_contained) || by_subcommand {
            let _ = self.hooks.try_send(HookRequest::Fenced(reason));
        }
    }
}

/// A former primary may have lost its deadline already, but it gets a source only after it has been fenced.
fn if_undone(shared: &Shared, until: Option<Moment>) -> IfUndone {
    let has_source = shared
        .server
        .inspect(|server| server.facts.as_ref().is_some_and(|(facts, _)| facts.channel.is_some()));
    if until.is_none() && has_source {
        IfUndone::Repeat
    } else {
        IfUndone::Escalate
    }
}

fn log_fence(reason: Reason, report: &Report, step: &str, took: Duration) {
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
        Fenced::Dead => warn!(event = "fenced", %reason, ms, "mysqld did not become read-only in time and was killed"),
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

    // The pings take two turns.
    if let Some(limit) = keepalive_timeout(time_before_fence(shared, deadline), 2)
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
        let start = deadline
            .get()
            .map(|until| until - shared.config.borrow().fencing_budget);
        let delay_passed = last_fence.is_none_or(|last_fence| at.since(last_fence) > REFENCE_DELAY);
        let writable = shared.server.may_be_writable();
        // The control loop handles a removed deadline, because it knows who the primary is now.
        if start.is_some_and(|start| at >= start) && delay_passed && writable {
            return;
        }
        sleep(until_next_check(start, at)).await;
    }
}

/// `start` is when fencing for lease expiry begins.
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
