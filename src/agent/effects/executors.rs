//! Executors for ZooKeeper and MySQL. Each runs one action at a time and reads the result back before the next.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify, mpsc};
use tracing::{debug, info, warn};

use super::rejoin::{persist_clone_done, prepare_clone};
use super::relay_log;
use crate::agent::context::TaskContext;
use crate::agent::shared::{BusyFlag, BusyGuard, now};
use crate::local_server::target::control_settings;
use crate::mysql::actions::control::{ActionResult, Control, ControlError, DeclareLift};
use crate::mysql::facts::Reading;
use crate::os::files::presence::{self, BeingStopped, StopFile};
use crate::os::mysqld::datadir;
use crate::store::{self, StoreError};
use crate::zookeeper::lease_keeper::LeaseKeeper;
use crate::zookeeper::viewer::Viewer;
use crate::zookeeper::writer::{Outcome, Refusal, Writer};
use mysql_ha_core::controller::dispatcher::Prerequisite;
use mysql_ha_core::controller::execution::{Execution, ReadBack};
use mysql_ha_core::eligibility::no_ops;
use mysql_ha_core::model::action::{ActionId, MysqlAction, MysqlKind, Write};
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::in_ms;

/// Maximum attempts to write an incident or history record.
const ARCHIVE_ATTEMPTS: u32 = 5;
/// The delay between those attempts.
const ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The pause after a write without a connection. The next step would otherwise repeat the write at once.
const DISCONNECTED_PAUSE: Duration = Duration::from_millis(50);

/// After this many consecutive rejections, each followed by a full refresh, the ZooKeeper server is presumed stale. An
/// election causes a few. Permanent rejections with another cause only lead to an occasional change of server.
const RECONNECT_AFTER: u32 = 6;

/// Timeout for reading the fence marker before enabling writes. A stalled `state_dir` must not block a failover.
const MARKER_TIMEOUT: Duration = Duration::from_millis(100);

/// Slower actions are logged at `info` to explain a slow role change. A whole switchover normally takes half this time
/// (`docs/internals/benchmarks.md`).
const SLOW: Duration = Duration::from_millis(200);
/// Actions whose success is always logged at `info`.
const LOGGED_AT_INFO: [MysqlKind; 11] = [
    MysqlKind::RelaxFlushing,
    MysqlKind::RestoreFlushing,
    MysqlKind::FenceRemote,
    MysqlKind::RemoveSource,
    MysqlKind::ReplicateFromTarget,
    MysqlKind::PersistReadOnly,
    MysqlKind::LoadPlugins,
    MysqlKind::SetRetryOptions,
    MysqlKind::EncryptChannel,
    MysqlKind::CreateHeartbeatTable,
    MysqlKind::ResetGtids,
];

/// Writes to ZooKeeper.
#[derive(Debug, Clone)]
pub struct ZookeeperExecutor {
    /// Allows one write at a time.
    pub busy: BusyFlag,
    /// Commits writes, holding the lease mutex for those that affect the lease.
    pub keeper: Arc<LeaseKeeper>,
    /// Reads the result back.
    pub viewer: Viewer,
    /// Access to the underlying session.
    pub writer: Writer,
    /// Number of consecutive rejected writes.
    pub refused: Arc<AtomicU32>,
}

/// Returns the backoff after `refused` consecutive rejections: zero for the few that an election causes, then doubling
/// up to 1 s. A permanent rejection (a manually edited node, an ACL) must not flood ZooKeeper.
fn pause_after(refused: u32) -> Duration {
    const WITHOUT_PAUSE: u32 = 3;
    const MAX_DOUBLINGS: u32 = 7;
    const BASE_PAUSE: Duration = Duration::from_millis(10);
    const MAX_PAUSE: Duration = Duration::from_secs(1);

    if refused <= WITHOUT_PAUSE {
        return Duration::ZERO;
    }
    let doublings = (refused - WITHOUT_PAUSE).min(MAX_DOUBLINGS);
    BASE_PAUSE.saturating_mul(1 << doublings).min(MAX_PAUSE)
}

impl ZookeeperExecutor {
    /// Starts a write. The executor must be idle.
    pub fn start(&self, write: Write) {
        tokio::spawn(self.clone().run(write, self.busy.take()));
    }

    /// Commits the write and refreshes the snapshot. The executor stays busy until both are done.
    async fn run(self, write: Write, busy: BusyGuard) {
        let started = now();
        let outcome = self.keeper.commit(&write).await;
        let took = now().since(started);
        let purpose = write.purpose.name();
        let ms = in_ms(took);

        // A failed refresh marks the view incomplete, so no decision uses it until it is fully reread.
        match &outcome {
            Outcome::Done { .. } => {
                // The decision's log line already gave the details.
                if took >= SLOW {
                    info!(event = "written", purpose, ms, "ZooKeeper write completed slowly");
                } else {
                    debug!(event = "written", purpose, ms, "wrote to ZooKeeper");
                }

                self.refused.store(0, Ordering::Relaxed);
                let _ = self.viewer.refresh(outcome.touched(&write)).await;
            }
            Outcome::Rejected { path, why, .. } => {
                // Another writer was first. The next step sees its change.
                let text = "ZooKeeper rejected a write; refreshing the cluster state";
                match why {
                    Refusal::BadVersion => debug!(event = "rejected", purpose, %path, %why, "{text}"),
                    _ => info!(event = "rejected", purpose, %path, %why, "{text}"),
                }
                let _ = self.viewer.refresh_all().await;

                let refused = self.refused.fetch_add(1, Ordering::Relaxed).saturating_add(1);
                if refused.is_multiple_of(RECONNECT_AFTER) {
                    self.writer
                        .suspect_server(&format!("{path}: {why}, {refused} times in a row"));
                }
                tokio::time::sleep(pause_after(refused)).await;
            }
            Outcome::Unknown { why } => {
                // The write may have been applied, or may still be. Read everything again before deciding
                // (`docs/internals/hazards.md#20-ambiguous-write`).
                warn!(
                    event = "unknown", purpose, %why,
                    "no response to a ZooKeeper write; refreshing the cluster state"
                );
                let _ = self.viewer.refresh_all().await;
            }
            Outcome::NotDone { why } => {
                info!(event = "not_done", purpose, %why, "a ZooKeeper write was not applied");
                tokio::time::sleep(DISCONNECTED_PAUSE).await;
            }
        }
        drop(busy);
    }
}

/// Writes queued incident and history records in the background, with limited retries.
pub(crate) async fn write_archive_records(writer: Writer, mut records: mpsc::Receiver<Write>) {
    while let Some(record) = records.recv().await {
        for attempt in 1..=ARCHIVE_ATTEMPTS {
            match writer.commit(&record).await {
                Outcome::Done { .. } => break,
                Outcome::Rejected { why, .. } => {
                    info!(
                        event = "note_refused", %why, purpose = record.purpose.name(),
                        "ZooKeeper rejected an incident or history record"
                    );
                    break;
                }
                Outcome::Unknown { why } | Outcome::NotDone { why } if attempt == ARCHIVE_ATTEMPTS => {
                    warn!(
                        event = "note_dropped", %why, purpose = record.purpose.name(),
                        "giving up on writing an incident or history record"
                    );
                }
                Outcome::Unknown { .. } | Outcome::NotDone { .. } => tokio::time::sleep(ARCHIVE_RETRY_DELAY).await,
            }
        }
    }
}

/// Keepalive interval for the executor's connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Keepalive timeout per connection.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(300);

/// Timeout for reading the server's state after an action.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for disk I/O.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one attempt to enable writes waits for the `opened` state to be persisted.
const PERSIST_INCARNATION: Duration = Duration::from_secs(1);

/// How long relaxing log flushing waits for its state file. After that, the catch-up continues at normal speed.
const PERSIST_RELAXED: Duration = Duration::from_secs(1);

/// Executes actions on MySQL.
#[derive(Debug, Clone)]
pub(crate) struct MysqlExecutor {
    /// Allows one action at a time.
    pub busy: BusyFlag,
    /// The connections on which actions run.
    pub control: Arc<Mutex<Control>>,
    /// Reaches the running action, which holds the lock on `control`.
    interrupt: Arc<Notify>,
    pub ctx: TaskContext,
    /// The file in which `prestop` records the incarnation that is being stopped.
    pub stop_file: Arc<StopFile>,
}

impl MysqlExecutor {
    pub(crate) fn new(ctx: TaskContext) -> Self {
        let config = &ctx.config;
        let mut control = Control::new(ctx.target.clone(), control_settings(config));
        control.preserve_channel_options(&config.state_dir, ctx.snapshot.clone());
        let shared = ctx.shared.clone();
        control.declare_lift = DeclareLift(Box::new(move || shared.server.update(Execution::declare_lift)));

        let stop_path = presence::stop_path(&config.run_dir, &config.cluster, &config.name);
        let stop_file = Arc::new(StopFile::at(stop_path));
        Self {
            busy: BusyFlag::default(),
            interrupt: control.interrupt.clone(),
            control: Arc::new(Mutex::new(control)),
            ctx,
            stop_file,
        }
    }

    /// Keeps the connections open, because connecting takes longer than most actions. The executor is not marked busy,
    /// so a concurrent action waits briefly instead of being dropped.
    pub(crate) async fn keep_open(self) {
        loop {
            // The probes report an unresponsive server.
            let _ = self.control.lock().await.warm(KEEPALIVE_TIMEOUT).await;
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        }
    }

    /// Starts an action, which runs once `after` is durable. The executor must be idle.
    pub(crate) fn start(&self, id: ActionId, action: MysqlAction, after: Option<Prerequisite>) {
        let busy = self.busy.take();
        let execution = self
            .ctx
            .shared
            .server
            .update(|server| Execution::start(server, id, action, now()));
        tokio::spawn(self.clone().run(execution, after, busy));
    }

    /// Makes the running action fail, if it is waiting to read from the primary. Has no effect on a later wait.
    pub(crate) fn interrupt(&self) {
        self.interrupt.notify_waiters();
    }

    /// Executes the action, reads the server's state back, and records both. The executor stays busy until then.
    async fn run(self, execution: Execution, after: Option<Prerequisite>, busy: BusyGuard) {
        let server = &self.ctx.shared.server;
        let action = execution.action();
        let started = now();

        let mut control = self.control.lock().await;
        control.no_ops = server.inspect(no_ops::not_compared);
        let should_execute = self.prepare(&mut control, action, after).await;
        let mut result = match should_execute {
            Ok(true) => self.execute(&mut control, action).await,
            // The clone is no longer wanted, or has already started. Its result is polled from the server.
            Ok(false) => return drop(busy),
            Err(error) => Err(error),
        };
        let took = now().since(started);

        if let Ok(done) = &result {
            log_success(action, took, done);
            server.update(|server| execution.confirm(server, done, now()));
            if let Err(error) = self.update_clone_files(action, done).await {
                result = Err(ControlError::NotInForce(error.into()));
            }
        }

        // Skip the reading after a drain. It changes nothing, and clients are waiting for the action that follows it.
        let is_drain = action.kind() == MysqlKind::Drain;
        let sent = now();
        let facts = if is_drain {
            None
        } else {
            self.read_facts(&mut control).await
        };
        drop(control);

        if let Err(error) = &result {
            let is_available = facts.is_some() || is_drain;
            self.log_failure(action, took, error, is_available);
        }

        let fence_report = self.ctx.shared.prepare_reading(facts.as_ref()).await;
        let read_back = ReadBack {
            sent,
            fence_report,
            facts,
        };
        let result = result.map_err(|error| (&error).into());
        server.update(|server| execution.finish(server, result, read_back, now()));
        drop(busy);
    }

    /// Executes the action. If it may start replication, `prestop` waits until it is done.
    async fn execute(&self, control: &mut Control, action: &MysqlAction) -> Result<ActionResult, ControlError> {
        let _shutdown_lock = self.hold_off_shutdown(action.kind()).await?;
        control.execute(action).await
    }

    /// Updates the files on disk after a successful step of a clone. Does nothing after other actions.
    async fn update_clone_files(&self, action: &MysqlAction, done: &ActionResult) -> Result<(), StoreError> {
        if let MysqlAction::FinishClone { operation } = action {
            persist_clone_done(&self.ctx, operation).await?;
        }
        if matches!(done, ActionResult::Cloning { dropped: true }) {
            self.forget_uuid().await;
        }
        Ok(())
    }

    /// Reads the server's state. Returns `None` if the server is unresponsive or unsupported, which the probes report.
    async fn read_facts(&self, control: &mut Control) -> Option<ServerFacts> {
        match control.read(&self.ctx.incarnation(), READ_TIMEOUT).await {
            Ok(Reading::Facts(facts)) => Some(*facts),
            Ok(Reading::Unsupported(_)) => None,
            Err(error) => {
                debug!(%error, "cannot read the server's state after an action");
                None
            }
        }
    }

    /// Logs a failed action. An unavailable server is for the probes to warn about, because it may be shutting down.
    fn log_failure(&self, action: &MysqlAction, took: Duration, error: &ControlError, is_available: bool) {
        let kind = action.kind();
        if kind == MysqlKind::WaitApplied {
            return;
        }

        let peer = action.peer();
        let ms = in_ms(took);
        if self.ctx.shared.server.inspect(|server| fails_again(server, kind)) {
            debug!(event = "failed", action = kind.name(), peer, ms, %error, "MySQL action failed again");
        } else if is_available && !matches!(error, ControlError::BeingStopped) {
            warn!(event = "failed", action = kind.name(), peer, ms, %error, "MySQL action failed");
        } else {
            info!(event = "failed", action = kind.name(), peer, ms, %error, "MySQL action failed");
        }
    }

    /// Removes `auto.cnf`, so that the restart after the clone generates a new UUID.
    ///
    /// An offline member may still have one of the dropped transactions. If its GTID were reused, that member would
    /// skip the new transaction and differ permanently.
    async fn forget_uuid(&self) {
        let is_alive = self
            .ctx
            .mysqld
            .borrow()
            .as_ref()
            .is_some_and(|mysqld| !mysqld.has_exited());
        let incarnation = self.ctx.incarnation();
        let files_and_uuid = self.ctx.shared.server.inspect(|server| {
            // Only for the incarnation that dropped the data. A restarted mysqld has already read its UUID, which
            // would then change at some later restart.
            let clone = server.clone_record.as_ref()?;
            if !is_alive || clone.incarnation != incarnation {
                return None;
            }

            let (facts, _) = server.facts.as_ref()?;
            Some((facts.files.clone()?, facts.server_uuid.clone()))
        });
        let Some((files, uuid)) = files_and_uuid else { return };

        let removal = tokio::task::spawn_blocking(move || datadir::forget_uuid(Path::new(&files.datadir), &uuid));
        let why = match tokio::time::timeout(DISK_TIMEOUT, removal).await {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => error.to_string(),
            _ => "disk I/O timed out".to_owned(),
        };

        let warning = Message::new("cannot remove auto.cnf")
            .with_hint("add the data directory to ReadWritePaths= in mysql-ha-agent.service");
        warn!(event = "auto_cnf", %why, "{warning}");
    }

    /// Returns whether `prestop` has fenced this incarnation for a shutdown.
    async fn is_being_stopped(&self, incarnation: &str) -> bool {
        self.stop_file
            .read()
            .await
            .is_some_and(|stopped| stopped.applies_to(incarnation, now()))
    }

    /// Returns the lock that `prestop` waits for, if the action may start replication. Fails once `prestop` has
    /// finished.
    async fn hold_off_shutdown(&self, kind: MysqlKind) -> Result<Option<File>, ControlError> {
        let may_start_replication =
            kind.restarts_replication() || matches!(kind, MysqlKind::StartApplier | MysqlKind::LiftDelay);
        if !may_start_replication {
            return Ok(None);
        }

        let config = &self.ctx.config;
        let path = presence::stopped_path(&config.run_dir, &config.cluster, &config.name);
        let lock_and_read = tokio::task::spawn_blocking(move || {
            let lock = presence::lock_stopped(&path).ok().flatten();
            (lock, BeingStopped::read(&path))
        });
        let Ok(Ok((lock, stopped))) = tokio::time::timeout(MARKER_TIMEOUT, lock_and_read).await else {
            // A broken `run_dir` must not keep a replica from replicating.
            return Ok(None);
        };

        if stopped.is_some_and(|stopped| stopped.applies_to(&self.ctx.incarnation(), now())) {
            return Err(ControlError::BeingStopped);
        }
        Ok(lock)
    }

    /// Returns whether the fence marker exists now, or false if it cannot be read in time. The cached value can be
    /// 100 ms old, so a probe may see the read-only server first.
    async fn is_manually_fenced(&self) -> bool {
        let marker = store::manual_fence(&self.ctx.config.state_dir);
        let exists = tokio::time::timeout(MARKER_TIMEOUT, tokio::fs::try_exists(marker.path())).await;
        matches!(exists, Ok(Ok(true)))
    }

    /// Makes the prerequisite `after` durable, and returns whether to execute the action. Fails if the prerequisite
    /// cannot be persisted, or if the action would enable writes on a server that must stay read-only.
    async fn prepare(
        &self,
        control: &mut Control,
        action: &MysqlAction,
        after: Option<Prerequisite>,
    ) -> Result<bool, ControlError> {
        let files = self.ctx.shared.server.files();
        match after {
            Some(Prerequisite::WritableIncarnation) => {
                let is_persisted = files.writable_incarnation.recoverable_within(PERSIST_INCARNATION).await;
                if !is_persisted {
                    let why = Message::new("cannot persist the `opened` state in state_dir or run_dir");
                    return Err(ControlError::NotInForce(why.with_hint("make state_dir writable")));
                }
            }
            Some(Prerequisite::RelaxedIn) => {
                let is_persisted = files.relaxed.recoverable_within(PERSIST_RELAXED).await;
                if !is_persisted {
                    let why = Message::new("cannot persist the `relaxed` state in state_dir");
                    return Err(ControlError::NotInForce(why.with_hint("make state_dir writable")));
                }
            }
            Some(Prerequisite::CloneRecord) => {
                let previous = control.last_clone().await?;
                return prepare_clone(&self.ctx, action, previous).await;
            }
            None => {}
        }

        let saved = match action {
            MysqlAction::CheckRelayLogCopy => relay_log::check(&self.ctx).await,
            MysqlAction::DiscardRelayLog { operation, set } => relay_log::save(&self.ctx, operation, set).await,
            _ => Ok(()),
        };
        if let Err(why) = saved {
            let problem = format!("{} cannot save its relay log", self.ctx.config.name);
            return Err(ControlError::NotInForce(why.context(problem)));
        }

        if action.kind() == MysqlKind::EnableWrites {
            if self.is_being_stopped(&self.ctx.incarnation()).await {
                return Err(ControlError::BeingStopped);
            }
            if self.is_manually_fenced().await {
                self.ctx.shared.server.update(|server| server.manually_fenced = true);
                return Err(ControlError::ManuallyFenced);
            }
        }
        Ok(true)
    }
}

/// Logs a successful action. The decision's log line already gave the reason.
fn log_success(action: &MysqlAction, took: Duration, done: &ActionResult) {
    let kind = action.kind();
    if kind == MysqlKind::WaitApplied {
        return;
    }

    let peer = action.peer();
    let ms = in_ms(took);
    // `Diverged` is always slow, because the check waits for the primary's commits.
    let is_unusually_slow = took >= SLOW && !matches!(done, ActionResult::Diverged { .. });

    if is_unusually_slow {
        info!(
            event = "done",
            action = kind.name(),
            peer,
            ms,
            "MySQL action completed slowly"
        );
    } else if LOGGED_AT_INFO.contains(&kind) {
        // No decision logs these actions, and their success is the last that the log says about an old primary.
        info!(event = "done", action = kind.name(), peer, ms, "MySQL action completed");
    } else {
        debug!(event = "done", action = kind.name(), peer, ms, "MySQL action completed");
    }
}

/// A failure this soon after the last one of its kind is not logged as a warning.
const REPEATED_FAILURE: Duration = Duration::from_secs(5);

/// Returns whether an action that is retried every second or two has failed again. `status` reports it.
fn fails_again(server: &Server, kind: MysqlKind) -> bool {
    server
        .actions
        .last(kind)
        .is_some_and(|last| last.result.is_err() && now().since(last.at()) < REPEATED_FAILURE)
}
