//! systemd notifications (`sd_notify(3)`) and stop signals. Without systemd, notifications are ignored.
//!
//! Only the control loop may ping the watchdog, so that a hung loop triggers it even if all other tasks still run.

use std::sync::OnceLock;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

use crate::os::files::background_io::IO_TIMEOUT;
use crate::os::runtime::queue::Queue;
use mysql_ha_core::model::time::Moment;

const QUEUE_CAPACITY: usize = 16;

/// Interval between watchdog pings. The unit's `WatchdogSec` is 10 s.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Reports readiness, liveness and status to systemd.
#[derive(Debug, Default)]
pub(crate) struct Notifier {
    pinged: Option<Moment>,
}

impl Notifier {
    /// Pings the watchdog after a cycle of the control loop. The first call reports readiness unconditionally, so that
    /// a ZooKeeper or MySQL outage does not cause a restart loop.
    pub(crate) fn cycle_completed(&mut self, now: Moment) {
        match self.pinged {
            Some(last) if now.since(last) < PING_INTERVAL => return,
            Some(_) => enqueue(NotifyState::Watchdog),
            None => enqueue(NotifyState::Ready),
        }
        self.pinged = Some(now);
    }

    /// Sets the text that `systemctl status` shows.
    pub(crate) fn status(&self, text: &str) {
        enqueue(NotifyState::Status(text));
    }
}

/// Tells systemd that the process is shutting down.
pub(crate) fn stopping() {
    deliver(NotifyState::Stopping);
}

/// Tells systemd that the process `pid` is the service from now on.
pub(crate) fn main_process(pid: u32) {
    deliver(NotifyState::MainPid(pid));
}

fn deliver(state: NotifyState<'_>) {
    enqueue(state);
    if let Some(systemd) = systemd() {
        systemd.settle(IO_TIMEOUT);
    }
}

/// Returns the notification queue, or `None` without systemd. Sending directly could block if systemd stalls.
fn systemd() -> Option<&'static Queue<String>> {
    static SYSTEMD: OnceLock<Option<Queue<String>>> = OnceLock::new();

    let queue = SYSTEMD.get_or_init(|| {
        let runs_under_systemd = std::env::var_os("NOTIFY_SOCKET").is_some();
        if !runs_under_systemd {
            return None;
        }
        Some(Queue::start("systemd", QUEUE_CAPACITY, || send))
    });
    queue.as_ref()
}

/// Sends one queued notification. Errors are ignored, because only systemd can restore its socket.
fn send(state: String, _dropped: u64) {
    let _ = sd_notify::notify(&[NotifyState::Custom(&state)]);
}

fn enqueue(state: NotifyState<'_>) {
    if let Some(systemd) = systemd() {
        systemd.put(state.to_string());
    }
}

/// Waits for SIGTERM or SIGINT. Never returns if a signal handler cannot be installed.
pub(crate) async fn stop_signal() {
    let terminate = signal(SignalKind::terminate());
    let interrupt = signal(SignalKind::interrupt());
    let Ok(mut terminate) = terminate else {
        return std::future::pending().await;
    };
    let Ok(mut interrupt) = interrupt else {
        return std::future::pending().await;
    };

    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}
