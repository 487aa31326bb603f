//! State shared between the agent's tasks. Each part has one writer.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::{Mutex, Notify, watch};
use tracing::{info, warn};

use crate::config::Config;
use crate::core::decision::Decision;
use crate::core::fencing::tracking::{Killed, Told, Word};
use crate::host::beside::Beside;
use crate::host::{clock, presence};
use crate::http::metrics::Metrics;
use crate::model::facts::ServerFacts;
use crate::model::filtered::LeftOut;
use crate::model::gtid::GtidSet;
use crate::model::high_water_mark::Holdings;
use crate::model::node_config::Own;
use crate::model::server::Server;
use crate::model::time::Moment;
use crate::model::unit::OwnEnd;
use crate::store::{self, FenceState, Persisted};

/// Returns the fence state to persist.
fn fence_state(server: &Server) -> Option<FenceState> {
    server.fenced.map(FenceState::Fenced).or(server.fence_begun.map(|_| FenceState::Begun))
}

/// The local server's latest state. The watcher updates health and process. Any task that reads the server updates the
/// facts.
#[derive(Debug, Clone)]
pub struct ServerCell {
    sender: Arc<watch::Sender<Server>>,
    writers: Option<ServerWriters>,
}

/// Persists the parts of the server state that survive an agent restart.
#[derive(Debug, Clone)]
pub struct ServerWriters {
    fence: Persisted<FenceState>,
    holdings: Persisted<Holdings>,
    own_end: Persisted<OwnEnd>,
    left_out: Persisted<LeftOut>,
}

impl ServerWriters {
    /// Starts the writers. Must run within tokio.
    #[must_use]
    pub fn start(config: &Config) -> Self {
        Self {
            fence: Persisted::start(store::fenced(config)),
            holdings: Persisted::start(store::holdings(config)),
            own_end: Persisted::start(store::ended(config)),
            left_out: Persisted::start(store::left_out(config)),
        }
    }
}

impl ServerCell {
    /// Creates the cell from the persisted fence state and GTID high-water mark. `writers` persists later changes.
    #[must_use]
    pub fn new(fence: Option<FenceState>, holdings: Holdings, writers: Option<ServerWriters>) -> Self {
        let mut server = Server { holdings, ..Server::default() };
        match fence {
            Some(FenceState::Begun) => server.fence_begins(now()),
            Some(FenceState::Fenced(reason)) => server.fenced = Some(reason),
            None => {}
        }
        Self { sender: Arc::new(watch::Sender::new(server)), writers }
    }

    /// Returns a copy of the current state.
    #[must_use]
    pub fn get(&self) -> Server {
        self.sender.borrow().clone()
    }

    /// Returns whether the server was writable at the last reading. Without a reading it counts as writable until
    /// fenced, because a restarted agent that cannot log in still inherits the lease.
    #[must_use]
    pub fn may_be_writable(&self) -> bool {
        let server = self.sender.borrow();
        server.facts.as_ref().map_or(server.fenced.is_none(), |(facts, _)| facts.writable())
    }

    /// Returns whether we fenced the server.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.sender.borrow().fenced.is_some()
    }

    /// Returns whether a restarted agent would read the current fence state.
    pub async fn fence_is_noted(&self) -> bool {
        match &self.writers {
            Some(writers) => writers.fence.settle().await,
            None => false,
        }
    }

    /// Returns whether the manual fence marker existed at the last check.
    #[must_use]
    pub fn is_fenced_by_hand(&self) -> bool {
        self.sender.borrow().fenced_by_hand
    }

    /// Reads part of the state without cloning it.
    #[must_use]
    pub fn look<T>(&self, at: impl FnOnce(&Server) -> T) -> T {
        at(&self.sender.borrow())
    }

    /// Subscribes to changes.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Server> {
        self.sender.subscribe()
    }

    /// Persists the GTID high-water mark.
    pub fn persist_holdings(&self) {
        let holdings = self.look(|server| server.holdings.clone());
        // Without a reading, keep an unreadable file: the next process must distrust the data too.
        if let Some(writers) = self.writers.as_ref().filter(|_| holdings.is_known()) {
            writers.holdings.set(Some(holdings));
        }
    }

    /// Waits briefly for the state files to be written. Call before exiting.
    pub async fn settle(&self) {
        self.persist_holdings();
        if let Some(writers) = &self.writers {
            writers.fence.settle().await;
            writers.own_end.settle().await;
            writers.holdings.settle().await;
            writers.left_out.settle().await;
        }
    }

    /// Applies `edit`, and wakes subscribers only if the state changed.
    pub fn change(&self, edit: impl FnOnce(&mut Server)) {
        self.sender.send_if_modified(|server| {
            let before = server.clone();
            edit(server);
            // Queue the update here, so that changes are persisted in order (case 11 in `core::fenced`).
            if let Some(writers) = self.writers.as_ref().filter(|_| fence_state(server) != fence_state(&before)) {
                writers.fence.set(fence_state(server));
            }
            if let Some(writers) = self.writers.as_ref().filter(|_| server.own_end != before.own_end) {
                writers.own_end.set(server.own_end.clone());
            }
            // Persist immediately, so that a restarted agent does not mistake this incarnation for the previous one.
            if server.holdings.losses() != before.holdings.losses() {
                let effect = "its vote does not count until it catches up with the primary";
                if server.copy.is_some() {
                    tracing::info!(event = "data_replaced", "a clone is replacing the server's data; {effect}");
                } else {
                    warn!(event = "data_replaced", "the server has lost transactions (restore or reset?); {effect}");
                }
                if let Some(writers) = &self.writers {
                    writers.holdings.set(Some(server.holdings.clone()));
                }
            }
            if server.left_out != before.left_out {
                persist_left_out(server.left_out.as_ref(), self.writers.as_ref());
            }
            *server != before
        });
    }
}

/// Persists immediately, because the filter may be gone by the time the agent restarts.
fn persist_left_out(left_out: Option<&LeftOut>, writers: Option<&ServerWriters>) {
    match left_out {
        Some(LeftOut { filters, .. }) => warn!(
            event = "left_out",
            filters, "the server has replication filters: it can be promoted only if all members share them"
        ),
        None => info!(event = "left_out", "the server's data is considered complete again"),
    }
    if let Some(writers) = writers {
        writers.left_out.set(left_out.cloned());
    }
}

/// Everything the tasks have in common.
#[derive(Debug, Clone)]
pub struct Shared {
    /// The node configuration. A reload replaces it.
    pub own: watch::Receiver<Arc<Own>>,
    /// The local server.
    pub server: ServerCell,
    /// The current decision. `None` before the first step.
    pub decision: watch::Receiver<Option<Arc<Decision>>>,
    /// The executed set, read before the last acknowledged heartbeat was sent
    /// (`docs/hazards.md#17-inflated-watermark`).
    pub watermark: watch::Receiver<GtidSet>,
    /// The guard's fence report.
    pub guard: GuardsFile,
    /// The counters for `/metrics`.
    pub tally: Arc<Metrics>,
}

/// The time until which the server may be writable, readable without locks. It is the later of the lease deadline and
/// the failsafe deadline. The failsafe has no effect without a lease.
#[derive(Debug, Clone)]
pub struct Deadline {
    /// The lease deadline in nanoseconds, or 0 for none. Written by the renewal task.
    lease: Arc<AtomicU64>,
    /// The failsafe deadline, encoded likewise. Written by the control loop.
    acknowledged: Arc<AtomicU64>,
}

impl Deadline {
    /// Wraps the lease deadline that the renewal task updates.
    #[must_use]
    pub fn new(lease: Arc<AtomicU64>) -> Self {
        Self { lease, acknowledged: Arc::default() }
    }

    /// Returns the later deadline, or `None` without a lease.
    #[must_use]
    pub fn get(&self) -> Option<Moment> {
        let lease = self.lease.load(Ordering::Acquire);
        (lease != 0).then(|| Moment(lease.max(self.acknowledged.load(Ordering::Acquire))))
    }

    /// Sets the failsafe deadline.
    pub fn acknowledged(&self, until: Option<Moment>) {
        self.acknowledged.store(until.map_or(0, |until| until.0), Ordering::Release);
    }
}

/// Reads the guard's report file.
#[derive(Debug, Clone)]
pub struct GuardsFile {
    path: PathBuf,
    boot_id: String,
    reading: Arc<Mutex<Beside<Option<String>>>>,
}

impl GuardsFile {
    /// Creates a reader that ignores reports from other boots.
    #[must_use]
    pub fn new(path: PathBuf, boot_id: &str) -> Self {
        Self { path, boot_id: boot_id.to_owned(), reading: Arc::default() }
    }

    /// Returns the guard's last fence report.
    async fn word(&self) -> Option<Word> {
        self.told().await?.word
    }

    /// Returns the mysqld that the guard killed, if any.
    pub async fn killed(&self) -> Option<Killed> {
        self.told().await?.killed
    }

    async fn told(&self) -> Option<Told> {
        let path = self.path.clone();
        let line = self.reading.lock().await.run(move || presence::line(&path)).await.flatten()?;
        Some(Told::of(&line, &self.boot_id))
    }
}

impl Shared {
    /// Returns the guard's fence report if the server is read-only but the agent did not fence it. This reads a file,
    /// so call it before locking the view.
    pub async fn guards_word(&self, facts: Option<&ServerFacts>) -> Option<Word> {
        let matters = facts.is_some_and(|facts| facts.super_read_only) && !self.server.is_fenced();
        if matters { self.guard.word().await } else { None }
    }
}

/// An executor's busy flag. An action that arrives while it is set is dropped, and the next step repeats it.
#[derive(Debug, Clone, Default)]
pub struct Busy {
    flag: Arc<AtomicBool>,
    freed: Arc<Notify>,
}

impl Busy {
    /// Claims the executor, or returns `None` if it is busy.
    #[must_use]
    pub fn take(&self) -> Option<Taken> {
        (!self.flag.swap(true, Ordering::AcqRel)).then(|| Taken(self.clone()))
    }

    /// Waits until the executor is released.
    pub async fn freed(&self) {
        self.freed.notified().await;
    }
}

/// A claim on an executor. Released on drop, including after a panic or cancellation.
#[derive(Debug)]
pub struct Taken(Busy);

impl Drop for Taken {
    fn drop(&mut self) {
        self.0.flag.store(false, Ordering::Release);
        self.0.freed.notify_one();
    }
}

/// Returns the current time on the clock that decisions use.
#[must_use]
pub fn now() -> Moment {
    clock::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_is_the_later_end_and_none_without_a_lease() {
        let lease = Arc::new(AtomicU64::new(0));
        let deadline = Deadline::new(lease.clone());
        deadline.acknowledged(Some(Moment(9)));
        assert_eq!(deadline.get(), None);
        for (until, acknowledged, expected) in [(5, Some(9), 9), (12, Some(9), 12), (5, None, 5)] {
            lease.store(until, Ordering::Release);
            deadline.acknowledged(acknowledged.map(Moment));
            assert_eq!(deadline.get(), Some(Moment(expected)));
        }
    }
}
