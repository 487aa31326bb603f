//! Probes the local server and feeds the failure detector.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use super::shared::{Shared, now};
use crate::config::Config;
use crate::core::health::detector::{self, FailureDetector, Next, Outcome};
use crate::host::mysqld::process::Mysqld;
use crate::host::mysqld::shutdown::{self, Shutdown};
use crate::local::mysqld::{MysqldWatch, current_incarnation};
use crate::local::target::tcp;
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::node_config::NodeConfig;
use crate::model::server::Health;
use crate::model::snapshot::ClusterSnapshot;
use crate::mysql::actions::control::{Control, Settings};
use crate::mysql::connection::Target;
use crate::mysql::facts::Reading;
use crate::mysql::probe::{Beat, Prober};

/// The shortest heartbeat interval that `degrade.check_period` can cause.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A disk with fewer free bytes is full: InnoDB grows its files by extents of this size.
const DISK_FULL_BYTES: u64 = 1 << 20;
/// Timeout for reading the server's state after an action.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Executes actions on the local server and reads its state afterwards.
#[derive(Debug)]
pub(super) struct ServerHandle {
    control: Control,
    boot_id: String,
    mysqld: MysqldWatch,
}

impl ServerHandle {
    pub(super) fn new(
        config: &Config,
        target: Target,
        boot_id: &str,
        mysqld: MysqldWatch,
        cluster: watch::Receiver<Arc<ClusterSnapshot>>,
    ) -> Arc<Mutex<Self>> {
        let replication = &config.mysql.replication;
        let settings = Settings {
            schema: config.heartbeat.schema.clone(),
            replication_user: replication.user.clone(),
            replication_password: replication.password.reveal().to_owned(),
            replication_tls: replication.tls,
            spare_users: config.fencing.spare_users.clone(),
        };
        let mut control = Control::new(target, settings);
        control.preserve_channel_options(&config.state_dir, cluster);
        Arc::new(Mutex::new(Self { control, boot_id: boot_id.to_owned(), mysqld }))
    }

    pub(super) fn incarnation(&self) -> String {
        current_incarnation(&self.mysqld, &self.boot_id)
    }

    /// Whether the process is known and has not exited.
    pub(super) fn is_alive(&self) -> bool {
        self.mysqld.borrow().as_ref().is_some_and(|mysqld| !mysqld.has_exited())
    }

    pub(super) fn control(&mut self) -> &mut Control {
        &mut self.control
    }

    /// Reads the server's state. Returns `None` if it is unresponsive or unsupported, which the probes report.
    pub(super) async fn facts(&mut self) -> Option<ServerFacts> {
        let incarnation = current_incarnation(&self.mysqld, &self.boot_id);
        let reading = self.control.read(&incarnation, READ_TIMEOUT).await;
        match reading {
            Ok(Reading::Facts(facts)) => Some(*facts),
            Ok(Reading::Unsupported(_)) => None,
            Err(error) => {
                debug!(%error, "cannot read the server's state after an action");
                None
            }
        }
    }
}

/// The probe loop.
pub(super) struct Watcher {
    prober: Prober,
    detector: FailureDetector,
    config: Config,
    shared: Shared,
    mysqld: MysqldWatch,
    watermarks: watch::Sender<GtidSet>,
}

impl Watcher {
    /// Creates the probe loop. `watermarks` receives the GTIDs known to be acknowledged.
    pub(super) fn new(
        config: &Config,
        target: Target,
        shared: &Shared,
        mysqld: MysqldWatch,
        watermarks: watch::Sender<GtidSet>,
    ) -> Self {
        let admin = config.mysql.admin.as_ref().map(|address| target.at_location(tcp(address)));
        let detector = FailureDetector::new(detector::Config {
            retries: config.heartbeat.retries,
            recover_after: config.heartbeat.recover_after,
            exit_grace: config.heartbeat.exit_grace,
            stall_timeout: config.heartbeat.stall_timeout,
        });
        let prober = Prober::new(target, admin, config.heartbeat.schema.clone());
        Self { prober, detector, config: config.clone(), shared: shared.clone(), mysqld, watermarks }
    }

    /// Runs until the program ends.
    pub(super) async fn run(mut self) {
        let mut decisions = self.shared.decision.clone();
        let mut writes = false;
        loop {
            let started = Instant::now();
            self.probe_once().await;
            let due = self.next_probe(started, Instant::now());
            loop {
                let exit = self.mysqld.borrow().clone();
                let wake = self.detector.wake_at().map(|at| at.until(now()));
                tokio::select! {
                    () = sleep_until(due) => break,
                    // Detect an exit without waiting for the next probe.
                    () = wait_for_exit(exit), if !self.known_exited() => self.observe(Outcome::Exited),
                    // `exit_grace` has passed.
                    () = sleep(wake.unwrap_or(Duration::MAX)), if wake.is_some() => {
                        self.detector.tick(now());
                        self.publish();
                    }
                    // Probe a new process immediately.
                    Ok(()) = self.mysqld.changed() => {
                        let incarnation = current_incarnation(&self.mysqld, &self.shared.config.borrow().boot_id);
                        self.shared.server.update(|server| server.found_incarnation(&incarnation));
                        self.observe(Outcome::NewProcess);
                        break;
                    }
                    // A new primary writes its first heartbeat immediately.
                    Ok(()) = decisions.changed() => {
                        let write = decisions.borrow_and_update().as_ref().is_some_and(|decision| decision.heartbeat_write);
                        if write != std::mem::replace(&mut writes, write) && write {
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Regular probes keep a fixed rate. A retry waits from the end of the failed probe.
    fn next_probe(&self, started: Instant, ended: Instant) -> Instant {
        match self.detector.next() {
            Next::Interval if self.writes_heartbeats() => started + heartbeat_interval(&self.shared.config.borrow()),
            Next::Interval => started + self.config.heartbeat.interval,
            Next::Retry => ended + self.config.heartbeat.retry_interval,
        }
    }

    fn writes_heartbeats(&self) -> bool {
        self.shared.decision.borrow().as_ref().is_some_and(|decision| decision.heartbeat_write)
    }

    fn known_exited(&self) -> bool {
        matches!(self.detector.process(), crate::model::server::Process::Exited { .. })
    }

    /// Runs one probe, and cancels it if mysqld exits.
    async fn probe_once(&mut self) {
        let node = self.shared.config.borrow().clone();
        let decision = self.shared.decision.borrow().clone();
        let heartbeat_row = decision
            .filter(|decision| decision.heartbeat_write)
            .map(|decision| Beat { name: node.name.clone(), epoch: decision.epoch });
        let incarnation = current_incarnation(&self.mysqld, &node.boot_id);
        let exit = self.mysqld.borrow().clone();
        let known_exited = self.known_exited();
        let started = now();
        let probe = tokio::select! {
            probe = self.prober.probe(heartbeat_row.as_ref(), &incarnation, self.config.heartbeat.timeout) => probe,
            () = wait_for_exit(exit), if !known_exited => {
                self.observe(Outcome::Exited);
                return;
            }
        };
        self.shared.metrics.probes.observe(now().since(started).as_secs_f64());
        if let Some(heartbeat) = &probe.heartbeat {
            self.watermarks.send_replace(heartbeat.executed.clone());
        } else if heartbeat_row.is_none() {
            // A clone may replace this history before the next term.
            self.watermarks.send_replace(GtidSet::new());
        }
        // The guard may have fenced while the agent was paused or cut off. Without its report, read-only would be
        // attributed to an operator and never lifted.
        let fence_report = self.shared.prepare_reading(probe.facts.as_ref().map(|(facts, _)| facts)).await;
        self.shared.server.update(|server| {
            server.unacknowledged = probe.unacknowledged;
            if probe.unlogged {
                server.unlogged_in = Some(incarnation);
            }
            if let Some(heartbeat) = probe.heartbeat {
                server.unlogged_in = None;
                server.record_heartbeat(heartbeat);
            }
            if let Some((facts, read_at)) = probe.facts {
                server.take_reading(facts, read_at, fence_report.as_ref(), now());
            }
            if probe.unsupported.is_some() {
                server.unsupported = probe.unsupported;
            }
        });
        let outcome = self.with_host_evidence(probe.outcome).await;
        self.observe(outcome);
    }

    /// Refines an outcome with what only the host can see: a full disk or a clean shutdown.
    async fn with_host_evidence(&self, outcome: Outcome) -> Outcome {
        match &outcome {
            Outcome::Stalled { why } => match self.shared.server.inspect(|server| server.disk_space.clone()) {
                Some(disk) if disk.total > 0 && disk.free < DISK_FULL_BYTES => {
                    Outcome::Failure { why: format!("the disk under {} is full: {why}", disk.path) }
                }
                _ => outcome,
            },
            Outcome::Failure { .. } => match self.shutdown_phase().await {
                Some(Shutdown::Draining) => Outcome::ShuttingDown,
                Some(Shutdown::Disconnected) => Outcome::Exited,
                None => outcome,
            },
            _ => outcome,
        }
    }

    async fn shutdown_phase(&self) -> Option<Shutdown> {
        let pid = self.mysqld.borrow().as_ref().filter(|mysqld| !mysqld.has_exited())?.pid();
        let phase = tokio::task::spawn_blocking(move || shutdown::phase(pid));
        timeout(self.config.heartbeat.timeout, phase).await.ok()?.ok()?
    }

    fn observe(&mut self, outcome: Outcome) {
        let before = self.detector.health().clone();
        self.detector.observe(outcome, now());
        self.detector.tick(now());
        let after = self.detector.health().clone();
        if std::mem::discriminant(&before) != std::mem::discriminant(&after) {
            match &after {
                Health::Healthy => info!(event = "healthy", "the server is healthy"),
                Health::Unknown => {}
                Health::Slow { why } => warn!(event = "slow", %why, "the server is slow"),
                Health::Blocked { by } => warn!(event = "blocked", %by, "the server is up, but writes are blocked"),
                Health::Unreachable { why } => warn!(
                    event = "unreachable", %why,
                    "the server rejects the agent's connections"
                ),
                Health::Failed { why, .. } if self.shared.server.inspect(|server| server.clone_record.is_some()) => {
                    info!(event = "failed", %why, "the server is down during a clone");
                }
                Health::Failed { why, .. } => warn!(event = "failed", %why, "the server has failed"),
            }
        }
        self.publish();
    }

    fn publish(&self) {
        let (health, process) = (self.detector.health().clone(), self.detector.process());
        let probe_retrying = self.detector.next() == Next::Retry;
        self.shared.server.update(|server| {
            server.probe_retrying = probe_retrying;
            server.recovering = self.detector.is_recovering();
            server.health = health;
            server.process = process;
        });
    }
}

/// Returns the primary's heartbeat interval under the current configuration. Heartbeats also test semi-sync.
fn heartbeat_interval(node: &NodeConfig) -> Duration {
    // With `degrade.check_period: 0`, `period` is two heartbeat intervals and has no effect here.
    node.heartbeat_interval.min(node.degrade.period.max(MIN_HEARTBEAT_INTERVAL))
}

/// Completes when the process exits. Never completes for an unknown process.
async fn wait_for_exit(mysqld: Option<Arc<Mysqld>>) {
    match mysqld {
        Some(mysqld) => mysqld.terminated().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::run;
    use crate::agent::shared::{GuardFile, ServerCell};
    use crate::core::decision::{self, Decision};
    use crate::model::high_water_mark::HighWaterMark;
    use crate::model::reason::Reason;
    use crate::model::records::Role;
    use crate::model::rule::Rule;

    fn with_period(period: &str) -> Config {
        crate::config::tests::config_with(&format!("degrade: {{check_period: {period}}}"))
    }

    fn primary() -> Decision {
        Decision {
            rule: Rule::SteadyPrimary,
            outcome: decision::Outcome::wait(Role::Primary, Reason::Primary, ""),
            epoch: 1,
            heartbeat_write: true,
            want_writes_enabled: true,
            may_acknowledge: false,
            non_sync: false,
            pause: None,
            watermark_limit: None,
            last_seen_epoch: None,
            last_primary_epoch: None,
            lacks_rows: false,
            receives_nothing: false,
            ineligible: Vec::new(),
            pre_promote_result: None,
            suspects: None,
            unmanaged: None,
            failsafe_window: None,
            acknowledged_until: None,
        }
    }

    #[test]
    fn reload_changes_the_heartbeat_interval() {
        let start = with_period("2s");
        let node_config = |config: &Config| Arc::new(run::node_config(config, "instance", true).unwrap());
        let (reload, node) = watch::channel(node_config(&start));
        let shared = Shared {
            config: node,
            server: ServerCell::new(None, HighWaterMark::default(), None),
            decision: watch::channel(Some(Arc::new(primary()))).1,
            watermark: watch::channel(GtidSet::new()).1,
            guard: GuardFile::new("/nowhere".into(), "boot"),
            metrics: Arc::default(),
            classify: tokio::sync::mpsc::channel(1).0,
        };
        let started = Instant::now();
        let ended = started + Duration::from_secs(1);
        let target = crate::local::target::own_target(&start);
        let mut watcher =
            Watcher::new(&start, target, &shared, watch::channel(None).1, watch::channel(GtidSet::new()).0);
        for (period, ms) in [("2s", 1000), ("300ms", 300), ("1ms", 100), ("0", 1000)] {
            reload.send_replace(node_config(&start.reloaded(&with_period(period))));
            assert_eq!(watcher.next_probe(started, ended), started + Duration::from_millis(ms), "{period}");
        }
        watcher.observe(Outcome::Failure { why: "timeout".into() });
        assert_eq!(watcher.next_probe(started, ended), ended + start.heartbeat.retry_interval);
    }
}
