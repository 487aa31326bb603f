//! Probes the local server and feeds the failure detector.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::{log_index, shutdown_log};
use crate::agent::context::TaskContext;
use crate::agent::shared::now;
use crate::local_server::mysqld::RESTART_TIME;
use crate::local_server::target::tcp;
use crate::mysql::probe::{Beat, ProbeResult, Prober};
use crate::os::mysqld::datadir::Inversion;
use crate::os::mysqld::process::{Mysqld, is_dying};
use crate::os::mysqld::shutdown::{self, Shutdown};
use mysql_ha_core::health::detector::{self, FailureDetector, Next, Outcome};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::Role;
use mysql_ha_core::model::server::{Health, Lingering, Process, Server};
use mysql_ha_core::model::service::Window;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timers::switchover::TARGET_PROBE_INTERVAL;
use mysql_ha_core::report::status::is_silenced;

/// The shortest heartbeat interval that `degrade.check_period` can cause.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// How often a primary is checked for a core dump.
const CORE_DUMP_INTERVAL: Duration = Duration::from_millis(20);

/// The probe loop.
pub(crate) struct Watcher {
    prober: Prober,
    detector: FailureDetector,
    ctx: TaskContext,
    watermarks: watch::Sender<GtidSet>,
    /// When mysqld began to stop, or else when the agent started. `None` once mysqld has answered.
    restarting_since: Option<Moment>,
    /// The event that last described the server's health.
    logged: &'static str,
    /// [`ProbeResult::in_doubt`] of the last probe.
    in_doubt: bool,
    ending: Ending,
}

/// What is known about the end of the current mysqld process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    NotSeen,
    ShuttingDown,
    /// It has ended, and `Server::shutdown_log` is up to date.
    Examined,
}

impl Watcher {
    /// Creates the probe loop. `watermarks` receives the GTIDs known to be acknowledged.
    pub(crate) fn new(ctx: TaskContext, watermarks: watch::Sender<GtidSet>) -> Self {
        let TaskContext { config, target, .. } = &ctx;
        let admin = config
            .mysql
            .admin
            .as_ref()
            .map(|address| target.at_location(tcp(address)));
        let detector = FailureDetector::new(detector::Config {
            retries: config.heartbeat.retries,
            recover_after: config.heartbeat.recover_after,
            exit_grace: config.heartbeat.exit_grace,
            stall_timeout: config.heartbeat.stall_timeout,
        });
        let prober = Prober::new(target.clone(), admin, config.heartbeat.schema.clone());

        Self {
            prober,
            detector,
            ctx,
            watermarks,
            restarting_since: Some(now()),
            logged: "",
            in_doubt: false,
            ending: Ending::NotSeen,
        }
    }

    /// Probes the server until the program ends. Between probes, reacts to changes of the mysqld process and the role.
    pub(crate) async fn run(mut self) {
        let mut decisions = self.ctx.shared.decision.clone();
        let mut inversions = log_index::inversions(self.ctx.shared.server.clone());
        let mut wrote_heartbeats = false;

        loop {
            let started = Instant::now();
            self.probe_once().await;
            let ended = Instant::now();
            let mut due = self.next_probe(started, ended);
            let mut was_target = self.is_switchover_target();

            loop {
                let mysqld = self.ctx.mysqld.borrow().clone();
                let exit = wait_for_exit(mysqld, self.core_dump_interval());
                let grace_left = self.detector.wake_at().map(|at| at.until(now()));
                tokio::select! {
                    () = sleep_until(due) => break,
                    // The next heartbeats show whether commits still wait.
                    Some(inversion) = inversions.recv() => {
                        self.observe_inversion(&inversion);
                        break;
                    }
                    // Detect an exit without waiting for the next probe.
                    lingering = exit, if !self.known_exited() => self.observe_exit(lingering).await,
                    // `exit_grace` has passed.
                    () = sleep(grace_left.unwrap_or(Duration::MAX)), if grace_left.is_some() => {
                        self.observe(Outcome::Exited);
                    }
                    // Probe a new process immediately.
                    Ok(()) = self.ctx.mysqld.changed() => {
                        let incarnation = self.ctx.incarnation();
                        self.ctx.shared.server.update(|server| {
                            server.found_incarnation(&incarnation);
                            server.lingering = None;
                            server.shutdown_log = None;
                        });
                        self.ending = Ending::NotSeen;
                        self.observe(Outcome::NewProcess);
                        break;
                    }
                    // A new primary writes its first heartbeat immediately.
                    Ok(()) = decisions.changed() => {
                        let writes_heartbeats = self.ctx.shared.heartbeat_epoch().is_some();
                        let became_primary = writes_heartbeats && !wrote_heartbeats;
                        wrote_heartbeats = writes_heartbeats;
                        if became_primary {
                            break;
                        }

                        // Nothing waits for the target's next probe any more, and it would slow the promotion.
                        if was_target && !self.is_switchover_target() {
                            was_target = false;
                            due = self.next_probe(started, ended);
                        }
                    }
                }
            }
        }
    }

    /// Returns when the next probe is due. Regular probes keep a fixed rate. A retry waits from the end of the failed
    /// probe. Commits may be unprotected after an unproven heartbeat, so the next one follows at once.
    fn next_probe(&self, started: Instant, ended: Instant) -> Instant {
        let TaskContext { config, shared, .. } = &self.ctx;
        let writes_heartbeats = shared.heartbeat_epoch().is_some();

        match self.detector.next() {
            Next::Interval if writes_heartbeats && self.in_doubt => ended,
            Next::Interval if writes_heartbeats => started + heartbeat_interval(&shared.config.borrow()),
            Next::Interval if self.is_switchover_target() => started + TARGET_PROBE_INTERVAL,
            Next::Interval => started + config.heartbeat.interval,
            Next::Retry => ended + config.heartbeat.retry_interval,
        }
    }

    /// Returns how often to check for a core dump. Frequent checks pay off only if a failover waits for them.
    fn core_dump_interval(&self) -> Duration {
        if self.ctx.shared.role() == Role::Primary {
            CORE_DUMP_INTERVAL
        } else {
            self.ctx.config.heartbeat.interval
        }
    }

    /// Returns whether a pending switchover waits for this server's probes.
    fn is_switchover_target(&self) -> bool {
        let decision = self.ctx.shared.decision.borrow();
        decision
            .as_ref()
            .is_some_and(|decision| decision.target_probed_at.is_some())
    }

    fn known_exited(&self) -> bool {
        matches!(self.detector.process(), Process::Exited { .. })
    }

    /// Runs one probe, and cancels it if mysqld exits.
    async fn probe_once(&mut self) {
        self.in_doubt = false;
        let heartbeat_row = self.ctx.shared.heartbeat_epoch().map(|epoch| Beat {
            name: self.ctx.config.name.clone(),
            epoch,
        });
        let incarnation = self.ctx.incarnation();
        let mysqld = self.ctx.mysqld.borrow().clone();
        let known_exited = self.known_exited();

        // The sockets stay open during a core dump, so a probe would only time out.
        if known_exited && mysqld.as_deref().is_some_and(Mysqld::is_dumping_core) {
            self.observe_exit(Some(Lingering::DumpingCore)).await;
            return;
        }

        let exit = wait_for_exit(mysqld, self.core_dump_interval());
        let started = now();
        let probe = tokio::select! {
            probe = self.prober.probe(heartbeat_row.as_ref(), &incarnation, self.ctx.config.heartbeat.timeout) => probe,
            lingering = exit, if !known_exited => {
                self.observe_exit(lingering).await;
                return;
            }
        };
        let took = now().since(started);
        self.ctx.shared.metrics.probes.observe(took.as_secs_f64());
        self.in_doubt = probe.in_doubt;

        let writes_heartbeats = heartbeat_row.is_some();
        if let Some(heartbeat) = &probe.heartbeat {
            self.watermarks.send_replace(heartbeat.executed.clone());
        } else if !writes_heartbeats {
            self.watermarks.send_replace(self.watermark_without_heartbeat(&probe));
        }

        let outcome = self.record_probe(probe, incarnation, writes_heartbeats).await;
        let outcome = self.with_host_evidence(outcome).await;
        if matches!(outcome, Outcome::ShuttingDown | Outcome::Exited) && self.ending == Ending::NotSeen {
            self.ending = Ending::ShuttingDown;
        }
        let was_down_from_start = matches!(outcome, Outcome::Failure { .. }) && self.ctx.mysqld.borrow().is_none();
        if outcome == Outcome::Exited || was_down_from_start && self.ctx.shared.server.inspect(Server::is_down) {
            self.examine_end().await;
        }

        let lingering = (outcome == Outcome::Exited).then_some(Lingering::ShuttingDown);
        self.ctx.shared.server.update(|server| server.lingering = lingering);
        self.observe(outcome);
    }

    /// Returns the watermark of a server that writes no heartbeats. For a standby leader, that is its executed set. For
    /// any other server it is empty, because a clone may replace its history before it next becomes the primary.
    fn watermark_without_heartbeat(&self, probe: &ProbeResult) -> GtidSet {
        let decision = self.ctx.shared.decision.borrow().clone();
        let is_standby_leader = decision.is_some_and(|decision| decision.leads_standby);

        match &probe.facts {
            Some((facts, _)) if is_standby_leader => facts.executed.clone(),
            _ => GtidSet::new(),
        }
    }

    /// Stores what a probe of `incarnation` has found in the server's state, and returns the probe's outcome.
    async fn record_probe(&self, probe: ProbeResult, incarnation: String, writes_heartbeats: bool) -> Outcome {
        // The guard may have fenced while the agent was paused or cut off. Without its report, read-only would be
        // attributed to an operator and never lifted.
        let facts = probe.facts.as_ref().map(|(facts, _)| facts);
        let fence_report = self.ctx.shared.prepare_reading(facts).await;

        self.ctx.shared.server.update(|server| {
            server.ack_evidence = self.prober.ack_evidence();
            server.unacknowledged = probe.unacknowledged;
            server.login_denied = matches!(probe.outcome, Outcome::Refused { login_denied: true, .. });

            if !writes_heartbeats {
                server.service.commits = Window::default();
            } else if let Some(took) = probe.commit_time {
                server.service.record_commit(took, server.commit_delay);
            }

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
        probe.outcome
    }

    /// Refines an outcome with what only the host can see: a full disk or a clean shutdown.
    async fn with_host_evidence(&self, outcome: Outcome) -> Outcome {
        match &outcome {
            Outcome::Stalled { why } | Outcome::Rejected { why } => {
                match self.ctx.shared.server.inspect(|server| server.disk_space.clone()) {
                    Some(disk) if disk.is_full() => Outcome::Failure {
                        why: why.clone().context(format!("the disk under {} is full", disk.path)),
                    },
                    _ => outcome,
                }
            }
            Outcome::Failure { .. } => match self.shutdown_phase().await {
                Some(Shutdown::Draining) => Outcome::ShuttingDown,
                Some(Shutdown::Disconnected) => Outcome::Exited,
                None => outcome,
            },
            _ => outcome,
        }
    }

    /// Returns how far a clean shutdown of mysqld has got. `None` if none is under way, or that cannot be determined.
    async fn shutdown_phase(&self) -> Option<Shutdown> {
        let pid = self
            .ctx
            .mysqld
            .borrow()
            .as_ref()
            .filter(|mysqld| !mysqld.has_exited())?
            .pid();

        let query = tokio::task::spawn_blocking(move || {
            let phase = shutdown::phase(pid)?;

            // A crashed process also closes its sockets before it exits.
            if is_dying(pid.cast_unsigned()) {
                return None;
            }
            Some(phase)
        });
        match timeout(self.ctx.config.heartbeat.timeout, query).await {
            Ok(Ok(phase)) => phase,
            _ => None,
        }
    }

    /// Suspects the commits of a primary whose newest binary log does not sort after the previous one.
    fn observe_inversion(&mut self, Inversion { previous, newest }: &Inversion) {
        let Some(epoch) = self.ctx.shared.heartbeat_epoch() else {
            return;
        };

        self.prober.log_name_went_back(epoch);
        self.publish();
        let (previous, newest) = (previous.display(), newest.display());
        warn!(event = "log_order", "the binary log {newest} follows {previous}");
    }

    /// Records that mysqld can run no more code, and logs the beginning of a core dump.
    async fn observe_exit(&mut self, lingering: Option<Lingering>) {
        self.examine_end().await;

        let previous = self.ctx.shared.server.inspect(|server| server.lingering);
        if lingering == Some(Lingering::DumpingCore) && previous != lingering {
            warn!(event = "mysqld_dumping_core", "{}", Lingering::DumpingCore.message());
        }

        self.ctx.shared.server.update(|server| server.lingering = lingering);
        self.observe(Outcome::Exited);
    }

    /// Finds out what a shutdown has left in the binary log. The exit is published only afterwards, so that the lease
    /// is not released first.
    async fn examine_end(&mut self) {
        if self.ending == Ending::Examined {
            return;
        }

        let log = shutdown_log::examine(&self.ctx, self.ending == Ending::ShuttingDown).await;
        self.ctx.shared.server.update(|server| server.shutdown_log = log);
        self.ending = Ending::Examined;
    }

    /// Feeds an outcome to the failure detector, and then publishes and logs the server's health.
    fn observe(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Exited | Outcome::ShuttingDown => self.restarting_since = self.restarting_since.or(Some(now())),
            Outcome::Success
            | Outcome::Slow { .. }
            | Outcome::Blocked { .. }
            | Outcome::Rejected { .. }
            | Outcome::Refused { .. } => {
                self.restarting_since = None;
            }
            Outcome::Failure { .. } | Outcome::Stalled { .. } | Outcome::NewProcess => {}
        }

        let is_refusal = matches!(outcome, Outcome::Refused { .. });
        self.detector.observe(outcome, now());
        self.detector.tick(now());

        // Ask before publishing, because a failed primary loses its role as soon as its health is published.
        let is_expected = self.is_outage_expected();
        self.publish();
        self.log_health(is_refusal, is_expected);
    }

    /// Returns whether an unavailable server needs no attention. The process monitor still warns about a crash.
    fn is_outage_expected(&self) -> bool {
        let shared = &self.ctx.shared;
        if shared.role() == Role::Primary && !shared.is_paused() {
            return false;
        }

        let may_be_restarting = self
            .restarting_since
            .is_some_and(|since| now().since(since) < RESTART_TIME);
        may_be_restarting
            || shared.server.inspect(|server| server.clone_record.is_some())
            || is_silenced(&self.ctx.snapshot.borrow(), &self.ctx.config.name)
    }

    /// Logs the server's health if it has changed. `is_refusal` is whether the server rejected the last probe's
    /// connection, and `is_expected` is the result of [`Self::is_outage_expected`].
    fn log_health(&mut self, is_refusal: bool, is_expected: bool) {
        let health = self.ctx.shared.server.inspect(|server| server.health.clone());
        let is_primary = self.ctx.shared.role() == Role::Primary;
        let was_slow = matches!(self.logged, "slow_probe" | "slow");

        let (event, text) = match health {
            Health::Unknown => return,
            Health::Healthy => ("healthy", "the server is healthy"),
            // A former primary stalls for up to a second while it disables semi-sync. Wait for a second slow probe.
            Health::Slow { .. } if !is_primary && !was_slow => ("slow_probe", "one probe was slow"),
            Health::Slow { .. } => ("slow", "the server is slow"),
            Health::Blocked { .. } => ("blocked", "the server is up, but writes are blocked"),
            _ if is_refusal => ("unreachable", "the server rejects the agent's connections"),
            _ if self.detector.is_recovering() || self.logged == "failed" => return,
            Health::Failed { .. } if !is_expected => ("failed", "the server has failed"),
            Health::Failed { .. } | Health::Unreachable { .. } => ("unavailable", "the server is unavailable"),
        };
        if self.logged == event {
            return;
        }
        self.logged = event;

        match health {
            Health::Unknown | Health::Healthy => info!(event, "{text}"),
            Health::Blocked { by } => warn!(event, %by, "{text}"),
            Health::Failed { why, .. } | Health::Unreachable { why } | Health::Slow { why } => match event {
                "unavailable" | "slow_probe" => info!(event, %why, "{text}"),
                _ => warn!(event, %why, "{text}"),
            },
        }
    }

    /// Copies the failure detector's conclusions into the server's state.
    fn publish(&self) {
        let health = self.detector.health().clone();
        let process = self.detector.process();
        let probe_retrying = self.detector.next() == Next::Retry;

        self.ctx.shared.server.update(|server| {
            // An exit cancels the probe, which may have found a bypass already.
            server.ack_evidence = self.prober.ack_evidence();
            server.probe_retrying = probe_retrying;
            server.recovering = self.detector.is_recovering();
            server.health = match (health, server.lingering) {
                (Health::Failed { since, .. }, Some(lingering)) => Health::Failed {
                    since,
                    why: lingering.message(),
                },
                (health, _) => health,
            };
            server.process = process;
        });
    }
}

/// Returns the primary's heartbeat interval under the current configuration. Heartbeats also test semi-sync.
fn heartbeat_interval(node: &NodeConfig) -> Duration {
    // With `degrade.check_period: 0`, `period` is two heartbeat intervals and has no effect here.
    let check_period = node.degrade.period.max(MIN_HEARTBEAT_INTERVAL);
    node.heartbeat_interval.min(check_period)
}

/// Completes when the process exits or begins to dump core. Never completes for an unknown process.
async fn wait_for_exit(mysqld: Option<Arc<Mysqld>>, core_dump_interval: Duration) -> Option<Lingering> {
    let Some(mysqld) = mysqld else {
        return std::future::pending().await;
    };

    tokio::select! {
        () = mysqld.terminated() => None,
        () = mysqld.began_core_dump(core_dump_interval) => Some(Lingering::DumpingCore),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::run;
    use crate::config::Config;
    use mysql_ha_core::decision::{self, Decision};
    use mysql_ha_core::model::rule::Rule;

    fn with_period(period: &str) -> Config {
        crate::config::tests::config_with(&format!("degrade: {{check_period: {period}}}"))
    }

    fn primary() -> Decision {
        Decision {
            rule: Rule::SteadyPrimary,
            outcome: fixtures::world::primary().step().outcome,
            epoch: 1,
            heartbeat_write: true,
            lag: decision::Lag::ByHeartbeat(Duration::from_secs(1)),
            leads_standby: false,
            link: None,
            standby_grace: None,
            standby_grace_end: None,
            commit_delay: Duration::ZERO,
            want_writes_enabled: true,
            may_acknowledge: false,
            non_sync: false,
            pause: None,
            watermark_limit: None,
            last_seen_epoch: None,
            last_primary_epoch: None,
            lacks_rows: false,
            receives_nothing: false,
            io_stall: None,
            freshness: Default::default(),
            ineligible: Vec::new(),
            pre_promote_result: None,
            target_probed_at: None,
            suspects: None,
            cooled_down_epoch: None,
            unmanaged: None,
            failsafe_window: None,
            acknowledged_until: None,
        }
    }

    #[test]
    fn a_primary_is_slow_after_one_probe_and_any_other_server_after_two() {
        let config = with_period("2s");
        let node = run::node_config(&config, "instance", true).unwrap();
        let mut watcher = Watcher::new(TaskContext::idle(config, node), watch::channel(GtidSet::new()).0);
        let slow = || Outcome::Slow { why: "timeout".into() };
        let events = [slow(), Outcome::Success, slow(), slow(), slow(), Outcome::Success].map(|outcome| {
            watcher.observe(outcome);
            watcher.logged
        });
        assert_eq!(
            events,
            ["slow_probe", "healthy", "slow_probe", "slow", "slow", "healthy"]
        );
        watcher.ctx.shared.decision = watch::channel(Some(Arc::new(primary()))).1;
        watcher.observe(slow());
        assert_eq!(watcher.logged, "slow");
    }

    #[test]
    fn reload_changes_the_heartbeat_interval() {
        let start = with_period("2s");
        let node_config = |config: &Config| Arc::new(run::node_config(config, "instance", true).unwrap());
        let (reload, node) = watch::channel(node_config(&start));
        let mut ctx = TaskContext::idle(start.clone(), node.borrow().as_ref().clone());
        ctx.shared.config = node;
        ctx.shared.decision = watch::channel(Some(Arc::new(primary()))).1;
        let started = Instant::now();
        let ended = started + Duration::from_secs(1);
        let mut watcher = Watcher::new(ctx, watch::channel(GtidSet::new()).0);
        for (period, ms) in [("2s", 400), ("300ms", 300), ("1ms", 100), ("0", 400)] {
            reload.send_replace(node_config(&start.reloaded(&with_period(period))));
            assert_eq!(
                watcher.next_probe(started, ended),
                started + Duration::from_millis(ms),
                "{period}"
            );
        }
        watcher.observe(Outcome::Failure { why: "timeout".into() });
        assert_eq!(
            watcher.next_probe(started, ended),
            ended + start.heartbeat.retry_interval
        );
    }
}
