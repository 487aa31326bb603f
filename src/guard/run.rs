//! The guard's control loop: read the files, decide, probe the server if necessary, and fence.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{debug, error, info, warn};

use super::files::{Files, POLL_INTERVAL};
use crate::config::Config;
use crate::config::sections::{CommandLine, Mode};
use crate::local_server::directories::trusted_directories;
use crate::local_server::reload::reloads;
use crate::local_server::target::own_target;
use crate::local_server::{fingerprint, mysqld};
use crate::mysql::actions::commit_delay;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::State;
use crate::mysql::connection::{LazyConnection, Target};
use crate::mysql::fencing::fence::{Fence, Fenced, KEEPALIVE, Report, keepalive_timeout};
use crate::os::clock;
use crate::os::files::presence::{self, Presence};
use crate::os::mysqld::process::is_dying;
use crate::os::programs::hook::Hook;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::os::runtime::memory;
use crate::os::systemd::notify::{self, Notifier};
use crate::store::{self, ExitRecord};
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::{IfUndone, due_since};
use mysql_ha_core::fencing::guard::{Action, Answer, FenceResult, GuardInputs, GuardState, Marker, Verdict, step};
use mysql_ha_core::fencing::tracking::{GuardReport, LeaseId};
use mysql_ha_core::hooks::events::{Call, Event};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::{Platform, Remedy};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::rule::GuardRule;
use mysql_ha_core::model::time::{Moment, in_ms};
use mysql_ha_core::model::timers::fencing::PROOF_INTERVAL;

/// The probe timeout, including any login.
const PROBE_TIMEOUT: Duration = KEEPALIVE;
/// The interval between checks that the agent is running.
const AGENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the agent may take to start after the guard. Its unit also waits for the network.
const AGENT_START: Duration = Duration::from_secs(60);
/// How long the agent may take to restart.
const AGENT_RESTART: Duration = Duration::from_secs(2);
/// The delay before repeating a fence that failed or was undone.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How many timeouts a keepalive can spend in a row: one for the probe and two for the pings.
const KEEPALIVE_TIMEOUTS: u32 = 3;
/// How many more timeouts the rehearsal of a fence can spend.
const REHEARSAL_TIMEOUTS: u32 = 5;

/// Runs the guard until it is stopped. `path` is the configuration file, which SIGHUP reloads.
pub(crate) async fn run(config: Config, path: &Path) -> Result<(), SubcommandError> {
    let boot_id = clock::boot_id().map_err(|error| usage(format!("cannot read host information: {error}")))?;
    trusted_directories(&config)?;
    mysqld::check_process(&config)?;

    let presence = take_presence(&config)?;
    let mut guard = Guard::new(&config, boot_id, presence);
    guard.publish_login(&config);

    let mut reloads = reloads(path.to_owned());
    let mut stop = std::pin::pin!(notify::stop_signal());
    let mut socket_moved = std::pin::pin!(mysqld::await_moved_socket(&config));
    info!(event = "guarding", "the guard is watching the lease");
    loop {
        let pause = guard.cycle().await;
        guard.lock_memory();
        tokio::select! {
            // The fencing deadline or the next probe is due.
            () = sleep(pause) => {}
            // mysqld was down at startup and has appeared on another socket.
            why = &mut socket_moved => return Err(SubcommandError::new(Exit::No, why)),
            Some(next) = reloads.recv() => guard.reload(&next),
            () = &mut stop => {
                notify::stopping();
                guard.log_stop();
                return Ok(());
            }
        }
    }
}

/// Locks the guard's state file. Returns `None` if the file is unusable, and fails if another guard has the lock.
fn take_presence(config: &Config) -> Result<Option<Presence>, SubcommandError> {
    let path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    match Presence::take(&path) {
        Ok(presence) => Ok(Some(presence)),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            // A killed predecessor may be stuck on a disk with the lock, or have just exited. Let systemd retry.
            let holder_is_exiting = presence::holder(&path).is_none_or(is_dying);
            let exit = if holder_is_exiting { Exit::No } else { Exit::Refused };
            let problem = format!("another guard is already running for this server: {error}");
            Err(SubcommandError::new(exit, problem))
        }
        // Fencing works without the file.
        Err(error) => {
            warn!(
                event = "presence", %error,
                "cannot use the guard's state file; the agent will report the guard as missing"
            );
            Ok(None)
        }
    }
}

/// Whether an agent runs on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgentStatus {
    Running { pid: u32 },
    Missing,
}

/// Which pages are resident in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Footprint {
    /// Everything that startup or a reload touched.
    Start,
    /// Only the pages touched since `lock_memory`.
    Settled,
    /// Also the pages that a fence needs.
    Rehearsed,
    /// Also the pages that a real fence touched. A full escalation leaves about 1.5 MB of unneeded code and data.
    Fenced,
}

/// The guard's state between cycles.
struct Guard {
    /// The configuration at startup, with the current `hooks`.
    config: Config,
    platform: Platform,
    files: Files,
    fence: Fence,
    /// Records that a fence killed mysqld.
    killed: ExitRecord,
    state: GuardState,
    presence: Option<Presence>,
    notifier: Notifier,
    /// The content of the guard's state file.
    written_report: GuardReport,
    boot_id: String,
    observe: bool,
    /// The rule that matched last, for the log.
    rule: &'static str,
    /// Whether it was logged as a warning.
    warned: bool,
    /// Since when a running mysqld has not answered, as is normal while it starts or stops.
    silent_since: Option<Moment>,
    /// When the fencing connections were last checked.
    last_keepalive: Moment,
    footprint: Footprint,
    /// The agent's status as last logged. `None` before the first log line.
    logged_agent: Option<AgentStatus>,
    /// When the agent was last looked for.
    agent_checked: Moment,
    /// Until this time, a missing agent is presumed to be starting.
    agent_due: Moment,
    /// The last run of `hooks.fenced`.
    hook: Option<tokio::task::JoinHandle<()>>,
    /// The local server, with the current password.
    target: Target,
    /// The last attempt to remove a commit delay.
    delay_removal: Option<tokio::task::JoinHandle<()>>,
}

impl Guard {
    fn new(config: &Config, boot_id: String, presence: Option<Presence>) -> Self {
        let report = presence
            .as_ref()
            .map(|presence| GuardReport::parse(presence.previous(), &boot_id))
            .unwrap_or_default();
        let mut fence = mysqld::fence(config, mysqld::watch_process(config));
        fence.share_proofs(mysqld::shared_proof(config, &boot_id));
        fence.set_kill_connections(config.fencing.kill_connections);

        Self {
            config: config.clone(),
            platform: store::platform(config),
            files: Files::new(config, &boot_id),
            fence,
            killed: ExitRecord::new(config),
            state: GuardState {
                report: report.clone(),
                ..GuardState::default()
            },
            presence,
            notifier: Notifier::default(),
            written_report: report,
            boot_id,
            observe: config.failover.mode == Mode::Observe,
            rule: "",
            warned: false,
            silent_since: None,
            last_keepalive: Moment(0),
            footprint: Footprint::Start,
            logged_agent: None,
            agent_checked: Moment(0),
            agent_due: clock::now() + AGENT_START,
            hook: None,
            target: own_target(config),
            delay_removal: None,
        }
    }

    /// Runs one cycle and returns how long to sleep.
    async fn cycle(&mut self) -> Duration {
        let proven = self.state.report.proven.clone();
        let (verdict, answer) = self.decide().await;
        let pause = match verdict.action.clone() {
            Action::Fence { within, lease } => {
                self.run_fence(&verdict, within, lease, answer.as_ref()).await;
                self.footprint = Footprint::Fenced;
                if self.state.contained {
                    PROOF_INTERVAL
                } else {
                    RETRY_DELAY
                }
            }
            // Release memory only once fencing is over, because a retry may need it.
            _ if self.footprint == Footprint::Fenced => {
                self.footprint = Footprint::Start;
                RETRY_DELAY
            }
            Action::Wait(fence_at) => {
                self.log_decision(&verdict, answer.as_ref());
                let pause = self.stay_ready(fence_at, answer.as_ref()).await;
                if self.state.report.proven != proven && self.is_abandoned() {
                    self.start_hook(Reason::LeaseLost);
                }
                pause
            }
            Action::Query => POLL_INTERVAL,
        };

        self.write_report();
        self.check_agent();
        self.notifier.cycle_completed(clock::now());
        pause
    }

    /// Returns whether mysqld is down, and the agent has not released its lease. Nothing needs a fence then, but nobody
    /// else withdraws a virtual IP.
    fn is_abandoned(&mut self) -> bool {
        let has_lease = self.files.lease().is_some_and(|lease| lease.until.is_some());
        has_lease && self.state.down == Some(true) && !self.observe
    }

    /// Maintains the fencing connections while no fence is due, and returns how long to sleep. `fence_at` is when
    /// fencing for lease expiry begins, or `None` without a lease.
    async fn stay_ready(&mut self, fence_at: Option<Moment>, answer: Option<&Answer>) -> Duration {
        let has_lease = fence_at.is_some();

        // The timeouts in `keep_open` assume the lease just read, but a lease shrinks when a pause ends.
        let fence_due = self.files.fence_due();
        tokio::select! {
            () = self.keep_open(fence_at, answer) => {}
            () = fence_due, if has_lease => {}
        }

        if !has_lease {
            return POLL_INTERVAL;
        }
        let Some(deadline) = self.files.lease().and_then(|lease| lease.until) else {
            return POLL_INTERVAL;
        };
        let time_before_fence = (deadline - self.files.budget).until(clock::now());
        time_before_fence.clamp(Duration::from_millis(1), POLL_INTERVAL)
    }

    /// Decides the next action from the lease, then if necessary from the marker, and then from a probe. Also returns
    /// the probe's answer, if there was a probe.
    ///
    /// Reads the lease file before the clock, so a pause in between can only age the lease.
    async fn decide(&mut self) -> (Verdict, Option<Answer>) {
        let mut inputs = self.inputs_from_lease_file();
        let verdict = step(&mut self.state, &inputs, clock::now());
        if matches!(verdict.action, Action::Wait(_)) {
            return (verdict, None);
        }

        // A fence may follow, so check that the server is managed.
        inputs.marker = self.files.marker().await;
        let verdict = step(&mut self.state, &inputs, clock::now());
        if verdict.action != Action::Query {
            return (verdict, None);
        }

        let answer = self.probe(PROBE_TIMEOUT).await;
        // The agent may have acquired a lease during the probe.
        inputs.lease = match answer {
            Answer::Writable { .. } => self.files.lease_by_any_name(clock::now()),
            _ => self.files.lease(),
        };
        inputs.answer = Some(answer.clone());
        let verdict = step(&mut self.state, &inputs, clock::now());
        (verdict, Some(answer))
    }

    /// Rereads the lease file, and returns inputs that have neither the marker nor a probe's answer yet.
    fn inputs_from_lease_file(&mut self) -> GuardInputs {
        let lease = self.files.lease();
        GuardInputs {
            lease,
            marker: Marker::Unknown,
            answer: None,
            observe: self.observe,
            budget: self.files.budget,
        }
    }

    /// Trims and locks memory after startup, a reload or a fence.
    fn lock_memory(&mut self) {
        if self.footprint != Footprint::Start {
            return;
        }

        self.footprint = Footprint::Settled;
        if let Err(error) = memory::settle() {
            let warning = Message::new("cannot lock the guard's memory; fencing may be slow under memory pressure")
                .with_hint("set LimitMEMLOCK=infinity; in a container, also raise its memlock limit");
            warn!(event = "memory", %error, "{warning}");
        }
    }

    /// Asks the server whether it is writable, and tracks since when it has not answered.
    async fn probe(&mut self, limit: Duration) -> Answer {
        let silent_since = self.silent_since.take();
        match self.fence.read_state(limit).await {
            Ok(State { fenced: true, uuid, .. }) => Answer::ReadOnly { uuid },
            Ok(State { read_only, uuid, .. }) => Answer::Writable {
                uuid,
                admins_only: read_only,
            },
            // During shutdown mysqld refuses connections but still completes commits. It is down only once it exits.
            Err(MysqlError::Refused { .. }) if !self.fence.process_is_alive() => Answer::Down,
            Err(_) if self.fence.is_dumping_core() => Answer::Down,
            Err(error) => {
                if error.is_unanswered() {
                    self.silent_since = Some(silent_since.unwrap_or_else(clock::now));
                }
                Answer::Unresponsive(error.message())
            }
        }
    }

    /// Keeps the fencing connections open and learns the server's UUID before a fence needs them.
    async fn keep_open(&mut self, fence_at: Option<Moment>, known_answer: Option<&Answer>) {
        let now = clock::now();
        if now.since(self.last_keepalive) < KEEPALIVE {
            return;
        }

        // Observe mode must only read, and the rehearsal includes a `KILL`.
        let should_rehearse = self.footprint == Footprint::Settled && !self.observe;
        let timeouts = if should_rehearse {
            KEEPALIVE_TIMEOUTS + REHEARSAL_TIMEOUTS
        } else {
            KEEPALIVE_TIMEOUTS
        };
        let time_before_fence = fence_at.map_or(Duration::MAX, |fence_at| fence_at.until(now));
        let Some(limit) = keepalive_timeout(time_before_fence, timeouts) else {
            return;
        };
        self.last_keepalive = now;

        let answer = match known_answer {
            Some(answer) => answer.clone(),
            None => self.probe(limit).await,
        };
        let is_unreachable = matches!(answer, Answer::Down | Answer::Unresponsive(_));

        // Only update the state. The next cycle decides.
        let mut inputs = self.inputs_from_lease_file();
        inputs.answer = Some(answer);
        let _ = step(&mut self.state, &inputs, clock::now());
        if is_unreachable {
            return;
        }

        self.fence.set_has_lease(fence_at.is_some() && !self.observe);
        // The next attempt reopens a failed connection.
        let is_open = self.fence.keep_open(limit).await.is_ok();
        if is_open && should_rehearse {
            self.rehearse(limit).await;
        }
    }

    /// Runs the code of a fence without fencing, so that its pages are in memory when a real fence needs them.
    async fn rehearse(&mut self, limit: Duration) {
        if self.fence.rehearse(limit).await.is_err() {
            return;
        }

        // Also preload the rest of the fencing path: a background read and a log line.
        let _ = self.files.marker().await;
        info!(event = "rehearsed", "preloaded the fencing code");
        self.footprint = Footprint::Rehearsed;
    }

    /// Fences the server, and tells the agent, the hook and the log. `lease` is the lease that was not renewed, or
    /// `None` if the server is writable without one.
    async fn run_fence(
        &mut self,
        verdict: &Verdict,
        within: Duration,
        lease: Option<LeaseId>,
        answer: Option<&Answer>,
    ) {
        let reason = if lease.is_some() {
            Reason::LeaseLost
        } else {
            Reason::WritableWithoutLease
        };
        let started = clock::now();

        // Report first, so that the agent does not mistake a partial fence for a manual change or a finished one.
        self.state.fence_begins(reason, started + within);
        self.write_report();

        let report = self.escalate(within, reason).await;
        let result = match &report.fenced {
            Fenced::ReadOnly | Fenced::Dead if report.fence_step.is_none() => FenceResult::NothingToDo,
            Fenced::ReadOnly | Fenced::Dead => FenceResult::Fenced,
            Fenced::Contained => FenceResult::Contained,
            Fenced::Withdrawn => FenceResult::Withdrawn,
            Fenced::Failed(_) => FenceResult::Failed,
        };

        let was_contained = self.state.contained;
        self.state.fence_ended(result, lease, clock::now());
        if was_contained && self.state.contained {
            // This fence has only confirmed a containment that is already reported.
            return;
        }

        if let Some(incarnation) = &report.killed {
            self.killed.write_in_background(clock::now());
            self.state.killed(incarnation.in_boot(&self.boot_id), clock::now());
        }

        // Without the report, the agent would assume that an operator set read-only.
        let reported = self.write_report() && self.files.has_same_name();
        if !reported && report.unmarked {
            self.fence.mark().await;
        }

        // At lease expiry, run the hook even if a remote fence came first. The local agent is usually down.
        let has_acted = matches!(result, FenceResult::Fenced | FenceResult::Contained);
        let expired_while_fenced = result == FenceResult::NothingToDo && reason == Reason::LeaseLost;
        if !was_contained && (has_acted || expired_while_fenced) {
            self.start_hook(reason);
        }

        self.log_fence(verdict, reason, &report, clock::now().since(started), answer);
    }

    /// Runs the fencing escalation, which stops early if the agent renews the lease.
    async fn escalate(&mut self, within: Duration, reason: Reason) -> Report {
        // A former primary's expired deadline stays in the file until its agent removes it.
        let until = self.files.lease().and_then(|lease| lease.until);
        let was_primary = reason == Reason::LeaseLost || until.is_some();
        let if_undone = if was_primary {
            IfUndone::Escalate
        } else {
            IfUndone::Repeat
        };
        self.fence.set_if_undone(if_undone);
        self.fence
            .set_due_since(due_since(self.files.budget, until, clock::now()));

        let is_still_needed = || !self.files.is_lease_renewed(clock::now());
        // The guard cannot know of a successor, so only the agent kills a contained server.
        self.fence.escalate(within, IfBlocked::Contain, is_still_needed).await
    }

    /// Starts `hooks.fenced` in the background unless it is running. A fence may repeat many times per second. If the
    /// agent is up, both run the hook.
    fn start_hook(&mut self, reason: Reason) {
        let is_running = self.hook.as_ref().is_some_and(|task| !task.is_finished());
        if is_running {
            return;
        }
        let config = &self.config;
        let Some(CommandLine(argv)) = config.hooks.fenced.clone() else {
            return;
        };

        let call = Call::without_topology(Event::Fenced, reason);
        let environment = call.environment(&config.cluster, &config.name).to_vec();
        let secret_variables = config.secret_variables();
        let limit = config.hooks.timeout;

        self.hook = Some(tokio::spawn(async move {
            let hook = Hook {
                name: Event::Fenced.name(),
                argv: &argv,
                environment,
                secret_variables: &secret_variables,
                limit,
            };
            // `run` logs the result.
            let _ = hook.run().await;
        }));
    }

    /// Logs the result of a fence. If the server is now fenced, also reports that to systemd.
    fn log_fence(
        &mut self,
        verdict: &Verdict,
        reason: Reason,
        report: &Report,
        elapsed: Duration,
        answer: Option<&Answer>,
    ) {
        let ms = in_ms(elapsed);
        let rule = verdict.rule.name();
        let previous = std::mem::replace(&mut self.rule, rule);
        let step = report.fence_step.map_or("none", |fence_step| fence_step.code());
        let details = Message::merge(report.problems.clone()).unwrap_or_default().to_string();
        let server = match report.fenced {
            Fenced::Dead => "down",
            Fenced::Contained => "contained",
            _ => "read-only",
        };

        match &report.fenced {
            Fenced::Failed(why) => {
                error!(event = "fence_failed", %reason, rule, step, ms, %why, details,
                    "cannot make the server read-only, retrying: {}", verdict.message);
                return;
            }
            Fenced::Withdrawn => {
                info!(
                    event = "fence_withdrawn", %reason, rule, step, ms,
                    "fencing cancelled: the lease was renewed"
                );
                return;
            }
            // The agent was faster, or there was nothing to do: not worth a warning.
            Fenced::ReadOnly | Fenced::Dead if report.fence_step.is_none() => {
                info!(
                    event = "fenced", %reason, rule, step, ms, server,
                    "the server is already read-only or down: {}",
                    verdict.message
                );
            }
            _ => warn!(
                event = "fenced",
                %reason,
                rule,
                previous,
                step,
                ms,
                server,
                answer = answer.map(tracing::field::display),
                why_killed = report.kill_reason.map(tracing::field::display),
                details,
                "the guard fenced the server: {}",
                verdict.message
            ),
        }

        self.notifier.status(&format!("fenced ({})", verdict.message));
    }

    /// Writes a changed fence report for the agent and the next guard. `run_dir` is in memory, so this cannot stall on
    /// a disk. Returns `false` if the change could not be written.
    fn write_report(&mut self) -> bool {
        let Some(presence) = &self.presence else { return false };
        if self.written_report == self.state.report {
            return true;
        }

        self.written_report.clone_from(&self.state.report);
        let written = presence.write(&self.written_report.text(&self.boot_id));
        if let Err(error) = &written {
            warn!(
                event = "presence", %error,
                "cannot report the fence to the agent, which may mistake it for a manual read-only setting"
            );
        }
        written.is_ok()
    }

    /// Logs the verdict and reports it to systemd, if its rule is new or it has become a warning.
    fn log_decision(&mut self, verdict: &Verdict, answer: Option<&Answer>) {
        let rule = verdict.rule.name();
        let may_be_restarting = self
            .silent_since
            .is_some_and(|since| clock::now().since(since) < mysqld::RESTART_TIME);
        let is_warning = verdict.is_warning && !may_be_restarting;
        let became_warning = is_warning && !self.warned;
        if self.rule == rule && !became_warning {
            return;
        }
        self.rule = rule;
        self.warned = is_warning;

        self.notifier.status(verdict.message);
        let answer = answer.map(tracing::field::display);
        if is_warning {
            warn!(event = "guard", rule, answer, "{}", verdict.message);
        } else {
            info!(event = "guard", rule, answer, "{}", verdict.message);
        }
    }

    /// Logs that the guard stops. Warns only on a primary without an agent, because a running agent gives its own
    /// warning if the guard stays away.
    fn log_stop(&self) {
        let has_lease = self.rule == GuardRule::LeaseValid.name();
        if has_lease && presence::holder(&self.files.lease_path).is_none() {
            warn!(
                event = "stopped",
                "stopping the guard; nothing on this host fences the primary now"
            );
        } else {
            info!(event = "stopped", "stopping the guard");
        }
    }

    /// Logs when the agent starts or stops, and cleans up after it. Fencing depends only on the lease.
    fn check_agent(&mut self) {
        let now = clock::now();
        if now.since(self.agent_checked) < AGENT_CHECK_INTERVAL {
            return;
        }
        self.agent_checked = now;

        if let Some(pid) = presence::holder(&self.files.lease_path) {
            self.agent_due = now + AGENT_RESTART;
            self.log_agent(AgentStatus::Running { pid });
            return;
        }

        self.remove_commit_delay();
        if now >= self.agent_due {
            self.log_agent(AgentStatus::Missing);
        }
    }

    /// Logs the agent's status if it has changed.
    fn log_agent(&mut self, status: AgentStatus) {
        if self.logged_agent == Some(status) {
            return;
        }
        self.logged_agent = Some(status);

        match status {
            AgentStatus::Running { pid } => info!(event = "agent_present", pid, "the agent is running"),
            AgentStatus::Missing if self.rule == GuardRule::Unmanaged.name() => {}
            AgentStatus::Missing => {
                let warning =
                    Message::new("the agent is not running; the server will be read-only once it has no lease")
                        .with_hint(self.platform.hint(Remedy::StartAgent));
                warn!(event = "agent_missing", "{warning}");
            }
        }
    }

    /// Removes a delay that flow control has left. Uses its own task and connection, so that no fence waits for it.
    fn remove_commit_delay(&mut self) {
        let is_running = self.delay_removal.as_ref().is_some_and(|task| !task.is_finished());
        if self.observe || is_running {
            return;
        }

        let mut conn = LazyConnection::new(self.target.clone());
        let file = store::commit_delay_floor(&self.config);
        self.delay_removal = Some(tokio::spawn(async move {
            if let Err(error) = commit_delay::set(&mut conn, &file, Duration::ZERO).await {
                debug!(event = "flow_control_failed", %error, "cannot remove the commit delay; retrying");
            }
        }));
    }

    /// Tells the agent which secrets the guard has loaded, by their fingerprints.
    fn publish_login(&self, config: &Config) {
        if let Some(presence) = &self.presence {
            presence.write_fingerprints(&fingerprint::of_guard(config));
        }
    }

    /// Applies those keys of `next` that need no restart.
    fn reload(&mut self, next: &Config) {
        self.target = own_target(next);
        self.fence.retarget(&self.target);
        self.publish_login(next);

        self.fence.set_kill_connections(next.fencing.kill_connections);
        self.config.hooks.clone_from(&next.hooks);
        self.footprint = Footprint::Start;
        info!(
            event = "reloaded",
            "reloaded hooks.*, fencing.kill_connections and, for new connections, mysql.user and mysql.password; \
             other keys require a guard restart"
        );
    }
}
