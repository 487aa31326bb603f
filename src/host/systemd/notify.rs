//! systemd notifications (`sd_notify(3)`) and stop signals. Without systemd, notifications are ignored.
//!
//! Only the control loop may ping the watchdog, so that a hung loop triggers it even if all other tasks still run.

use std::sync::OnceLock;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

use crate::host::files::background_io::IO_TIMEOUT;
use crate::host::runtime::queue::Queue;
use crate::model::time::Moment;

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
            Some(_) => enqueue(Notification::Watchdog),
            None => enqueue(Notification::Ready),
        }
        self.pinged = Some(now);
    }

    /// Sets the text that `systemctl status` shows.
    pub(crate) fn status(&self, text: &str) {
        enqueue(Notification::Status(text.to_owned()));
    }
}

/// Tells systemd that the process is shutting down.
pub(crate) fn stopping() {
    enqueue(Notification::Stopping);
    if let Some(systemd) = systemd() {
        systemd.settle(IO_TIMEOUT);
    }
}

enum Notification {
    Ready,
    Watchdog,
    Status(String),
    Stopping,
}

/// Returns the notification queue, or `None` without systemd. Sending directly could block if systemd stalls.
fn systemd() -> Option<&'static Queue<Notification>> {
    static SYSTEMD: OnceLock<Option<Queue<Notification>>> = OnceLock::new();
    let start = || Queue::start("systemd", QUEUE_CAPACITY, || |notification, _| send(&notification));
    SYSTEMD.get_or_init(|| std::env::var_os("NOTIFY_SOCKET").map(|_| start())).as_ref()
}

fn enqueue(notification: Notification) {
    if let Some(systemd) = systemd() {
        systemd.put(notification);
    }
}

/// Ignores errors, because only systemd can restore its socket.
fn send(notification: &Notification) {
    let state = match notification {
        Notification::Ready => NotifyState::Ready,
        Notification::Watchdog => NotifyState::Watchdog,
        Notification::Status(text) => NotifyState::Status(text),
        Notification::Stopping => NotifyState::Stopping,
    };
    let _ = sd_notify::notify(&[state]);
}

/// Waits for SIGTERM or SIGINT.
pub(crate) async fn stop_signal() {
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}
