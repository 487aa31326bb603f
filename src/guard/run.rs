//! The guard's control loop: read the files, decide, probe the server if necessary, and fence.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{error, info, warn};

use super::hook::FencedHook;
use super::sight::{Files, LOOK};
use crate::config::{Config, sections::Mode};
use crate::core::fencing::guard::{Action, Answer, Ended, Marker, Memory, Sight, Verdict, step};
use crate::core::fencing::tracking::{LeaseId, Told};
use crate::host::exit::{End, Exit};
use crate::host::notify::{self, Notifier};
use crate::host::presence::{self, Presence};
use crate::host::process::is_dying;
use crate::host::{clock, memory};
use crate::local::directories::trusted_directories;
use crate::local::mysqld;
use crate::local::reload::reloads;
use crate::local::target::own_target;
use crate::model::reason::Reason;
use crate::model::time::{Moment, in_ms};
use crate::mysql::fault::Fault;
use crate::mysql::fence::{Fence, Fenced, KEEP_OPEN, Report, limit_of_use};
use crate::store::ExitRecord;

/// The probe timeout, including any login.
const ASK: Duration = KEEP_OPEN;
/// The interval between checks that the agent is running.
const AGENT: Duration = Duration::from_secs(1);
/// How long the agent may take to start after the guard. Its unit also waits for the network.
const AGENT_START: Duration = Duration::from_secs(60);
/// How long the agent may take to restart.
const AGENT_RESTART: Duration = Duration::from_secs(2);
/// The delay before repeating a fence that failed or was undone.
const AGAIN: Duration = Duration::from_millis(50);

/// Runs the guard until it is stopped. `path` is the configuration file, which SIGHUP reloads.
pub async fn run(config: Config, path: &Path) -> End {
    let boot_id = match clock::boot_id() {
        Ok(boot_id) => boot_id,
        Err(error) => return (Exit::Usage, format!("cannot read host information: {error}")),
    };
    if let Err(end) = trusted_directories(&config) {
        return end;
    }
    let own_path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    let presence = match Presence::take(&own_path) {
        Ok(presence) => Some(presence),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            // A killed predecessor may be stuck on a disk with the lock, or have just exited. Let systemd retry.
            let ends = presence::holder(&own_path).is_none_or(is_dying);
            let exit = if ends { Exit::No } else { Exit::Refused };
            return (exit, format!("another guard is already running for this server: {error}"));
        }
        // Fencing works without the file.
        Err(error) => {
            warn!(
                event = "presence", %error,
                "cannot use the guard's state file; the agent will report the guard as missing"
            );
            None
        }
    };
    let mut guard = Guard::new(&config, boot_id, presence);
    let mut reloads = reloads(path.to_owned());
    let mut stop = std::pin::pin!(notify::told_to_stop());
    let mut elsewhere = std::pin::pin!(mysqld::socket_elsewhere(&config));
    info!(event = "guarding", "the guard is watching the lease");
    loop {
        let pause = guard.turn().await;
        guard.settle();
        tokio::select! {
            // The fencing deadline or the next probe is due.
            () = sleep(pause) => {}
            // mysqld was down at startup and has appeared on another socket.
            why = &mut elsewhere => return (Exit::No, why),
            Some(next) = reloads.recv() => guard.reload(&next),
            () = &mut stop => {
                notify::stopping();
                warn!(
                    event = "stopped",
                    "stopping the guard; nothing on this host fences the server if the agent fails"
                );
                return (Exit::Done, String::new());
            }
        }
    }
}

/// Which pages are resident in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Footprint {
    /// Everything that startup or a reload touched.
    Start,
    /// Only the pages touched since `settle`.
    Settled,
    /// Also the pages that a fence needs.
    Rehearsed,
    /// Also the pages that a real fence touched. A full escalation leaves about 1.5 MB of unneeded code and data.
    Fenced,
}

/// The guard's state between cycles.
struct Guard {
    files: Files,
    fence: Fence,
    /// Records that a fence killed mysqld.
    killed: ExitRecord,
    memory: Memory,
    presence: Option<Presence>,
    notifier: Notifier,
    /// The content of the guard's state file.
    told: Told,
    boot_id: String,
    observe: bool,
    budget: Duration,
    /// The rule that matched last, for the log.
    row: &'static str,
    /// When the fencing connections were last checked.
    kept: Moment,
    footprint: Footprint,
    /// The agent's pid as last logged.
    agent: Option<Option<u32>>,
    /// When the agent was last looked for.
    agent_checked: Moment,
    /// Until this time, a missing agent is presumed to be starting.
    agent_due: Moment,
    hook: FencedHook,
}

impl Guard {
    fn new(config: &Config, boot_id: String, presence: Option<Presence>) -> Self {
        let told = presence.as_ref().map(|presence| Told::of(presence.found(), &boot_id)).unwrap_or_default();
        let mut fence = mysqld::fence(config, mysqld::watch_process(config));
        fence.heed(config.fencing.kill_connections);
        Self {
            files: Files::new(config, &boot_id),
            fence,
            killed: ExitRecord::new(config),
            memory: Memory { told: told.clone(), ..Memory::default() },
            presence,
            notifier: Notifier::default(),
            told,
            boot_id,
            observe: config.failover.mode == Mode::Observe,
            budget: config.fencing.budget,
            row: "",
            kept: Moment(0),
            footprint: Footprint::Start,
            agent: None,
            agent_checked: Moment(0),
            agent_due: clock::now() + AGENT_START,
            hook: FencedHook::new(config),
        }
    }

    /// Runs one cycle and returns how long to sleep.
    async fn turn(&mut self) -> Duration {
        let (verdict, answer) = self.decide().await;
        let pause = match verdict.action.clone() {
            Action::Fence { within, lease } => {
                self.fence_now(&verdict, within, lease, answer.as_ref()).await;
                self.footprint = Footprint::Fenced;
                AGAIN
            }
            // Release memory only once fencing is over, because a retry may need it.
            _ if self.footprint == Footprint::Fenced => {
                self.footprint = Footprint::Start;
                AGAIN
            }
            Action::Rest(start) => {
                self.say(&verdict, answer.as_ref());
                // The timeouts in `keep_open` assume the lease just read, but a lease shrinks when a pause ends.
                let fence_due = self.files.fence_due(self.budget);
                tokio::select! {
                    () = self.keep_open(start, answer.as_ref()) => {}
                    () = fence_due, if start.is_some() => {}
                }
                let until = start.and_then(|_| self.files.lease()?.until);
                let left = until.map(|until| (until - self.budget).until(clock::now()));
                left.map_or(LOOK, |left| left.clamp(Duration::from_millis(1), LOOK))
            }
            Action::Ask => LOOK,
        };
        self.tell();
        self.look_for_agent();
        self.notifier.turned(clock::now());
        pause
    }

    /// Decides the next action. Reads the file before the clock, so a pause in between can only age the lease.
    async fn decide(&mut self) -> (Verdict, Option<Answer>) {
        let lease = self.files.lease();
        let mut sight =
            Sight { lease, marker: Marker::Unknown, answer: None, observe: self.observe, budget: self.budget };
        let verdict = step(&mut self.memory.clone(), &sight, clock::now());
        if matches!(verdict.action, Action::Rest(_)) {
            return (verdict, None);
        }
        // A fence may follow, so check that the server is managed.
        sight.marker = self.files.marker().await;
        let verdict = step(&mut self.memory, &sight, clock::now());
        if verdict.action != Action::Ask {
            return (verdict, None);
        }
        let answer = self.ask(ASK).await;
        // The agent may have acquired a lease during the probe.
        sight.lease = match answer {
            Answer::Writable { .. } => self.files.lease_by_any_name(clock::now()),
            _ => self.files.lease(),
        };
        sight.answer = Some(answer.clone());
        (step(&mut self.memory, &sight, clock::now()), Some(answer))
    }

    /// Trims and locks memory after startup, a reload or a fence.
    fn settle(&mut self) {
        if self.footprint != Footprint::Start {
            return;
        }
        self.footprint = Footprint::Settled;
        if let Err(error) = memory::settle() {
            warn!(
                event = "memory", %error,
                "cannot lock the guard's memory; fencing may be slow under memory pressure; \
                 hint: set LimitMEMLOCK=infinity; in a container, also raise its memlock limit"
            );
        }
    }

    async fn ask(&mut self, limit: Duration) -> Answer {
        match self.fence.look(limit).await {
            Ok((true, uuid)) => Answer::ReadOnly { uuid },
            Ok((false, uuid)) => Answer::Writable { uuid },
            // During shutdown mysqld refuses connections but still completes commits. It is down only once it exits.
            Err(Fault::Refused { .. }) if !self.fence.process_lives() => Answer::Down,
            Err(fault) => Answer::Silent(fault.to_string()),
        }
    }

    /// Keeps the fencing connections open and learns the server's UUID before a fence needs them.
    async fn keep_open(&mut self, start: Option<Moment>, answered: Option<&Answer>) {
        let now = clock::now();
        let left = start.map_or(Duration::MAX, |start| start.until(now));
        // Observe mode must only read, and the rehearsal includes a `KILL`.
        let rehearses = self.footprint == Footprint::Settled && !self.observe;
        // Timeouts to allow for: the probe, one per connection, and five for a rehearsal.
        let uses = if rehearses { 8 } else { 3 };
        let Some(limit) = limit_of_use(left, uses).filter(|_| now.since(self.kept) >= KEEP_OPEN) else { return };
        self.kept = now;
        let answer = match answered {
            Some(answer) => answer.clone(),
            None => self.ask(limit).await,
        };
        let silent = matches!(answer, Answer::Down | Answer::Silent(_));
        let (lease, answer) = (self.files.lease(), Some(answer));
        let sight = Sight { lease, marker: Marker::Unknown, answer, observe: self.observe, budget: self.budget };
        // Only update the state. The next cycle decides.
        let _ = step(&mut self.memory, &sight, clock::now());
        if !silent {
            // The next attempt reopens a failed connection.
            let open = self.fence.keep_open(limit).await.is_ok();
            if open && rehearses && self.fence.rehearse(limit).await.is_ok() {
                // Also preload the rest of the fencing path: a background read and a log line.
                let _ = self.files.marker().await;
                info!(event = "rehearsed", "preloaded the fencing code");
                self.footprint = Footprint::Rehearsed;
            }
        }
    }

    async fn fence_now(
        &mut self,
        verdict: &Verdict,
        within: Duration,
        lease: Option<LeaseId>,
        answer: Option<&Answer>,
    ) {
        let reason = if lease.is_some() { Reason::LeaseLost } else { Reason::WritableWithoutLease };
        let started = clock::now();
        // Report first, so that the agent does not mistake a partial fence for a manual change or a finished one.
        self.memory.fence_begins(reason, started + within);
        self.tell();
        let (files, budget) = (&self.files, self.budget);
        let report = self.fence.climb(within, || !files.holds_again(budget, clock::now())).await;
        let ended = match &report.fenced {
            Fenced::ReadOnly | Fenced::Dead if report.rung.is_none() => Ended::NothingToDo,
            Fenced::ReadOnly | Fenced::Dead => Ended::Closed,
            Fenced::Withdrawn => Ended::Withdrawn,
            Fenced::Failed(_) => Ended::Failed,
        };
        self.memory.fence_ended(ended, lease, clock::now());
        if let Some(life) = &report.killed {
            self.killed.write_in_background(clock::now());
            self.memory.killed(life.in_boot(&self.boot_id), clock::now());
        }
        // Without the report, the agent would assume that an operator set read-only.
        let heard = self.tell() && self.files.is_of_our_name();
        if !heard && report.unmarked {
            self.fence.mark().await;
        }
        // At lease expiry, run the hook even if a remote fence came first. The local agent is usually down.
        if ended == Ended::Closed || (ended == Ended::NothingToDo && reason == Reason::LeaseLost) {
            self.hook.start(reason);
        }
        self.say_fenced(verdict, reason, &report, clock::now().since(started), answer);
    }

    /// Logs the result of a fence.
    fn say_fenced(
        &mut self,
        verdict: &Verdict,
        reason: Reason,
        report: &Report,
        took: Duration,
        answer: Option<&Answer>,
    ) {
        let ms = in_ms(took);
        let previous = std::mem::replace(&mut self.row, verdict.row);
        let step = report.rung.map_or("none", |rung| rung.code());
        let details = report.trouble.join("; ");
        let server = if report.fenced == Fenced::Dead { "down" } else { "read-only" };
        match &report.fenced {
            Fenced::Failed(why) => {
                error!(event = "fence_failed", %reason, rule = verdict.row, step, ms, %why, details,
                    "cannot make the server read-only, retrying: {}", verdict.says);
                return;
            }
            Fenced::Withdrawn => {
                info!(
                    event = "fence_withdrawn", %reason, rule = verdict.row, step, ms,
                    "fencing cancelled: the lease was renewed"
                );
                return;
            }
            // The agent was faster, or there was nothing to do: not worth a warning.
            _ if report.rung.is_none() => {
                info!(
                    event = "fenced", %reason, rule = verdict.row, step, ms, server,
                    "the server is already read-only or down: {}",
                    verdict.says
                );
            }
            _ => warn!(
                event = "fenced",
                %reason,
                rule = verdict.row,
                previous,
                step,
                ms,
                server,
                answer = answer.map(tracing::field::display),
                details,
                "the guard fenced the server: {}",
                verdict.says
            ),
        }
        self.notifier.status(&format!("fenced ({})", verdict.says));
    }

    /// Writes a changed fence report for the agent and the next guard. `run_dir` is in memory, so this cannot stall on
    /// a disk. Returns `false` if the change could not be written.
    fn tell(&mut self) -> bool {
        let Some(presence) = &self.presence else { return false };
        if self.told == self.memory.told {
            return true;
        }
        self.told.clone_from(&self.memory.told);
        let written = presence.write(&self.told.text(&self.boot_id));
        if let Err(error) = &written {
            warn!(
                event = "presence", %error,
                "cannot report the fence to the agent, which may mistake it for a manual read-only setting"
            );
        }
        written.is_ok()
    }

    fn say(&mut self, verdict: &Verdict, answer: Option<&Answer>) {
        if std::mem::replace(&mut self.row, verdict.row) == verdict.row {
            return;
        }
        self.notifier.status(verdict.says);
        let answer = answer.map(tracing::field::display);
        match verdict.row {
            "G5" | "G8" | "G9" => warn!(event = "guard", rule = verdict.row, answer, "{}", verdict.says),
            _ => info!(event = "guard", rule = verdict.row, answer, "{}", verdict.says),
        }
    }

    /// Logs when the agent starts or stops. Decisions depend only on the lease.
    fn look_for_agent(&mut self) {
        let now = clock::now();
        if now.since(self.agent_checked) < AGENT {
            return;
        }
        self.agent_checked = now;
        let holder = presence::holder(&self.files.lease_path);
        if holder.is_some() {
            self.agent_due = now + AGENT_RESTART;
        } else if now < self.agent_due {
            return;
        }
        if self.agent.replace(holder) == Some(holder) {
            return;
        }
        match holder {
            Some(pid) => info!(event = "agent_present", pid, "the agent is running"),
            None => warn!(
                event = "agent_missing",
                "the agent is not running; the server will be read-only once it has no lease; \
                 hint: systemctl start mysql-ha-agent"
            ),
        }
    }

    fn reload(&mut self, next: &Config) {
        self.fence.retarget(&own_target(next));
        self.fence.heed(next.fencing.kill_connections);
        self.hook.change(&next.hooks);
        self.footprint = Footprint::Start;
        info!(
            event = "reloaded",
            "reloaded hooks.*, fencing.kill_connections and, for new connections, mysql.user and mysql.password; \
             other keys require a guard restart"
        );
    }
}
