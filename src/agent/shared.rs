//! State shared between the agent's tasks. Each part has one writer.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tracing::{info, warn};

use crate::http::metrics::Metrics;
use crate::os::clock;
use crate::os::files::background_io::BackgroundIo;
use crate::os::files::presence;
use crate::store::AgentFiles;
use mysql_ha_core::decision::Decision;
use mysql_ha_core::eligibility::no_ops;
use mysql_ha_core::fencing::tracking::{FenceReport, GuardReport};
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::filtered::FilteredData;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::Role;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::Moment;

/// The HTTP server's thread. A panic there does not trigger fencing.
pub(super) const HTTP_THREAD: &str = "http";

/// The local server's latest state. The watcher updates health and process. Any task that reads the server updates the
/// facts. The default persists nothing.
#[derive(Debug, Clone, Default)]
pub struct ServerCell {
    sender: watch::Sender<Server>,
    files: AgentFiles,
}

impl ServerCell {
    /// Creates the cell. Later changes are persisted in `files`.
    pub fn new(server: Server, files: AgentFiles) -> Self {
        Self {
            sender: watch::Sender::new(server),
            files,
        }
    }

    /// Returns the agent's state files.
    pub fn files(&self) -> &AgentFiles {
        &self.files
    }

    /// Returns a copy of the current state.
    pub fn get(&self) -> Server {
        self.sender.borrow().clone()
    }

    /// Returns whether the server was not read-only at the last reading. Without a reading it counts as writable until
    /// fenced, because a restarted agent that cannot log in still inherits the lease.
    pub fn may_be_writable(&self) -> bool {
        let server = self.sender.borrow();
        match &server.facts {
            Some((facts, _)) => !facts.super_read_only,
            None => !server.fence.is_complete(),
        }
    }

    /// Returns whether we fenced the server.
    pub fn is_fenced(&self) -> bool {
        self.sender.borrow().fence.is_complete()
    }

    /// Reads part of the state without cloning it.
    pub fn inspect<T>(&self, read: impl FnOnce(&Server) -> T) -> T {
        read(&self.sender.borrow())
    }

    /// Subscribes to changes.
    pub fn changes(&self) -> watch::Receiver<Server> {
        self.sender.subscribe()
    }

    /// Persists the GTID high-water mark.
    pub fn persist_high_water(&self) {
        self.inspect(|server| self.files.save_high_water(server));
    }

    /// Waits briefly for the state files to be written. Call before exiting.
    pub async fn settle(&self) {
        self.persist_high_water();
        self.files.flush().await;
    }

    /// Applies `edit`, and wakes subscribers only if the state changed.
    pub fn update<T>(&self, edit: impl FnOnce(&mut Server) -> T) -> T {
        let mut output = None;
        self.sender.send_if_modified(|server| {
            let before = server.clone();
            output = Some(edit(server));

            let changed = *server != before;
            if changed {
                // Under the lock, so that changes are persisted in order (case 11 in `core::fencing::tracking`).
                self.files.save_server(server);
                log_data_changes(&before, server);
            }
            changed
        });
        output.expect("send_if_modified calls its closure")
    }
}

/// Logs that the server's data has become less or more trustworthy.
fn log_data_changes(before: &Server, server: &Server) {
    if server.high_water.losses() != before.high_water.losses() {
        let effect = "its vote does not count until it catches up with the primary";
        if server.clone_record.is_some() || server.has_restore_file {
            info!(
                event = "data_replaced",
                "a clone or a restore is replacing the server's data; {effect}"
            );
        } else {
            warn!(
                event = "data_replaced",
                "the server has lost transactions (restore or reset?); {effect}"
            );
        }
    }

    if server.filtered == before.filtered {
        return;
    }
    match &server.filtered {
        Some(FilteredData { filters, .. }) => warn!(
            event = "left_out",
            filters, "the server has replication filters: it can be promoted only if all members share them"
        ),
        None => info!(event = "left_out", "the server's data is considered complete again"),
    }
}

/// Everything the tasks have in common.
#[derive(Debug, Clone)]
pub struct Shared {
    /// The node configuration. A reload replaces it.
    pub config: watch::Receiver<Arc<NodeConfig>>,
    /// The local server.
    pub server: ServerCell,
    /// The current decision. `None` before the first step.
    pub decision: watch::Receiver<Option<Arc<Decision>>>,
    /// The executed set, read before the last acknowledged heartbeat was sent
    /// (`docs/internals/hazards.md#17-inflated-watermark`).
    pub watermark: watch::Receiver<GtidSet>,
    /// The guard's fence report.
    pub guard: GuardFile,
    /// The counters for `/metrics`.
    pub metrics: Arc<Metrics>,
    /// Asks `no_ops` for a classification. Closed in `observe` mode.
    pub classify: mpsc::Sender<Unclassified>,
}

/// A request to classify newly logged GTIDs. The reading that found them waits until the request is dropped.
#[derive(Debug)]
pub struct Unclassified {
    pub gtids: GtidSet,
    _done: oneshot::Sender<()>,
}

/// How long a reading waits for its classification.
const CLASSIFY_TIMEOUT: Duration = Duration::from_millis(500);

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
    pub fn new(lease: Arc<AtomicU64>) -> Self {
        Self {
            lease,
            acknowledged: Arc::default(),
        }
    }

    /// Returns the later deadline, or `None` without a lease.
    pub fn get(&self) -> Option<Moment> {
        let lease = self.lease.load(Ordering::Acquire);
        if lease == 0 {
            return None;
        }

        let failsafe = self.acknowledged.load(Ordering::Acquire);
        Some(Moment(lease.max(failsafe)))
    }

    /// Sets the failsafe deadline.
    pub fn acknowledged(&self, until: Option<Moment>) {
        self.acknowledged
            .store(until.map_or(0, |until| until.0), Ordering::Release);
    }
}

/// Reads the guard's report file.
#[derive(Debug, Clone)]
pub struct GuardFile {
    path: PathBuf,
    boot_id: String,
    reading: Arc<Mutex<BackgroundIo<Option<String>>>>,
}

impl GuardFile {
    /// Creates a reader that ignores reports from other boots.
    pub fn new(path: PathBuf, boot_id: &str) -> Self {
        Self {
            path,
            boot_id: boot_id.to_owned(),
            reading: Arc::default(),
        }
    }

    /// Returns the guard's last report, or `None` if its file cannot be read in time.
    pub(super) async fn report(&self) -> Option<GuardReport> {
        let path = self.path.clone();
        let read_line = move || presence::line(&path);
        let line = self.reading.lock().await.run(read_line).await.flatten()?;
        Some(GuardReport::parse(&line, &self.boot_id))
    }
}

impl Shared {
    pub(super) fn boot_id(&self) -> String {
        self.config.borrow().boot_id.clone()
    }

    /// Returns the role of the current decision.
    pub(super) fn role(&self) -> Role {
        self.decision
            .borrow()
            .as_ref()
            .map_or(Role::Unknown, |decision| decision.outcome.role)
    }

    /// Returns whether this primary has acknowledged a pause.
    pub(super) fn is_paused(&self) -> bool {
        self.decision
            .borrow()
            .as_ref()
            .is_some_and(|decision| decision.pause.is_some())
    }

    /// Returns the epoch for which heartbeats are written, if this is a writable primary.
    pub(super) fn heartbeat_epoch(&self) -> Option<u64> {
        self.decision
            .borrow()
            .as_ref()
            .filter(|decision| decision.heartbeat_write)
            .map(|decision| decision.epoch)
    }

    /// Does the I/O that must precede `Server::take_reading`. Classifies what a read-only server has logged, and
    /// returns the guard's fence report if the agent did not fence the server.
    pub async fn prepare_reading(&self, facts: Option<&ServerFacts>) -> Option<FenceReport> {
        let facts = facts?;

        let gtids = self.server.inspect(|server| no_ops::newly_logged(server, facts));
        if !gtids.is_empty() {
            self.await_classification(gtids).await;
        }

        let guard_may_have_fenced = facts.super_read_only && !self.server.is_fenced();
        if !guard_may_have_fenced {
            return None;
        }
        self.guard.report().await?.fence_report
    }

    /// Asks the `no_ops` task to classify `gtids`, and waits briefly until it has.
    async fn await_classification(&self, gtids: GtidSet) {
        let (done, classified) = oneshot::channel();
        let request = Unclassified { gtids, _done: done };
        if self.classify.try_send(request).is_ok() {
            let _ = tokio::time::timeout(CLASSIFY_TIMEOUT, classified).await;
        }
    }
}

/// Set while an executor runs an action. Only the control loop sets it.
#[derive(Debug, Clone, Default)]
pub struct BusyFlag {
    flag: Arc<AtomicBool>,
    freed: Arc<Notify>,
}

impl BusyFlag {
    /// Returns whether an action is running.
    pub fn is_set(&self) -> bool {
        self.flag.load(Ordering::Acquire)
    }

    /// Claims the idle executor.
    pub fn take(&self) -> BusyGuard {
        let was_busy = self.flag.swap(true, Ordering::AcqRel);
        assert!(!was_busy, "invariant: an executor runs one action at a time");
        BusyGuard(self.clone())
    }

    /// Waits until the executor is released.
    pub async fn freed(&self) {
        self.freed.notified().await;
    }
}

/// A claim on an executor. Released on drop, including after a panic or cancellation.
#[derive(Debug)]
pub struct BusyGuard(BusyFlag);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.flag.store(false, Ordering::Release);
        self.0.freed.notify_one();
    }
}

/// Returns the current time on the clock that decisions use.
pub fn now() -> Moment {
    clock::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_is_the_later_one_and_none_without_a_lease() {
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
