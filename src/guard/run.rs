//! The guard's loop: look at the files, decide, ask the server where that matters, fence.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{error, info, warn};

use super::hook::FencedHook;
use super::sight::Files;
use crate::agent::reload::reloads;
use crate::agent::run::own_target;
use crate::agent::run::trusted_directories;
use crate::agent::watcher;
use crate::cli::exit::Exit;
use crate::config::{Config, sections::Mode};
use crate::core::fenced::Told;
use crate::core::guard::{Action, Answer, Ended, LeaseId, Marker, Memory, Sight, Verdict, step};
use crate::core::reason::Reason;
use crate::core::time::{Moment, in_ms};
use crate::host::killed::KilledNote;
use crate::host::notify::{self, Notifier};
use crate::host::presence::{self, Presence};
use crate::host::process::is_dying;
use crate::host::{clock, memory};
use crate::mysql::fault::Fault;
use crate::mysql::fence::{Fence, Fenced, KEEP_OPEN, Report, limit_of_use};

/// The longest time between two looks at the lease file, and between two questions to a server without a lease.
pub const LOOK: Duration = Duration::from_millis(250);
/// One question's limit; a new login is part of it.
const ASK: Duration = KEEP_OPEN;
/// Between two looks at whether an agent lives.
const AGENT: Duration = Duration::from_secs(1);
/// Before a fence that failed, or was undone by somebody, is repeated.
const AGAIN: Duration = Duration::from_millis(50);

/// Why the guard ends: an exit code and a text for stderr.
pub type End = (Exit, String);

/// Runs until it is told to stop. `path`: the configuration file, read again at SIGHUP.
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
            // Our predecessor, killed: a disk that hangs keeps it alive, and the lock with it. systemd is to try again, also where it has just gone.
            let ends = presence::holder(&own_path).is_none_or(is_dying);
            let exit = if ends { Exit::No } else { Exit::Refused };
            return (exit, format!("another guard is already running for this server: {error}"));
        }
        // It can guard without, and nobody sees that it does.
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
    let mut elsewhere = std::pin::pin!(watcher::socket_elsewhere(&config));
    info!(event = "guarding", "the guard is watching the lease");
    loop {
        let pause = guard.turn().await;
        guard.settle();
        tokio::select! {
            // Time: the lease's end comes near, or the next question is due.
            () = sleep(pause) => {}
            // mysqld, down at our start, has another socket than we look at.
            why = &mut elsewhere => return (Exit::No, why),
            // The operator has changed the file.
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

/// What the process keeps in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Footprint {
    /// All that its start, or a reload, has touched.
    Start,
    /// What it has touched since.
    Settled,
    /// And what a fence needs.
    Rehearsed,
    /// And what a fence has touched: a mysqld that could not be closed costs a megabyte and a half of code and lists that nobody
    /// needs afterwards.
    Fenced,
}

/// The guard's state between two turns.
struct Guard {
    files: Files,
    fence: Fence,
    /// Where it is noted that a fence has ended mysqld.
    killed: KilledNote,
    memory: Memory,
    presence: Option<Presence>,
    notifier: Notifier,
    /// What stands in its own file.
    told: Told,
    boot_id: String,
    observe: bool,
    budget: Duration,
    /// The row that decided last, for the log.
    row: &'static str,
    /// When the connections were seen to be open last.
    kept: Moment,
    /// How far it has come with keeping in memory what it needs, and nothing else.
    footprint: Footprint,
    /// The agent's pid as last seen, and when that was.
    agent: Option<(Option<u32>, Moment)>,
    hook: FencedHook,
}

impl Guard {
    fn new(config: &Config, boot_id: String, presence: Option<Presence>) -> Self {
        let told = presence.as_ref().map(|presence| Told::of(presence.found(), &boot_id)).unwrap_or_default();
        let mut fence = watcher::fence(config, watcher::watch_process(config));
        fence.heed(config.fencing.kill_connections);
        Self {
            files: Files::new(config, &boot_id),
            fence,
            killed: KilledNote::new(&config.run_dir, config.state_dir.clone(), &config.cluster, &config.name),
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
            hook: FencedHook::new(config),
        }
    }

    /// One turn; how long to sleep after it.
    async fn turn(&mut self) -> Duration {
        let (verdict, answer) = self.decide().await;
        let pause = match verdict.action.clone() {
            Action::Fence { within, lease } => {
                self.fence_now(&verdict, within, lease, answer.as_ref()).await;
                self.footprint = Footprint::Fenced;
                AGAIN
            }
            // Not while it fences: what is given back may be needed by the next try.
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

    /// What is to be done now. The file is read before the clock: a freeze in between makes a lease older, never younger.
    async fn decide(&mut self) -> (Verdict, Option<Answer>) {
        let lease = self.files.lease();
        let mut sight =
            Sight { lease, marker: Marker::Unknown, answer: None, observe: self.observe, budget: self.budget };
        let verdict = step(&mut self.memory.clone(), &sight, clock::now());
        if matches!(verdict.action, Action::Rest(_)) {
            return (verdict, None);
        }
        // Not at rest: from here on it matters whose server this is.
        sight.marker = self.files.marker().await;
        let verdict = step(&mut self.memory, &sight, clock::now());
        if verdict.action != Action::Ask {
            return (verdict, None);
        }
        let answer = self.ask(ASK).await;
        // While it was asked a lease may have been taken.
        sight.lease = match answer {
            Answer::Writable { .. } => self.files.lease_by_any_name(clock::now()),
            _ => self.files.lease(),
        };
        sight.answer = Some(answer.clone());
        (step(&mut self.memory, &sight, clock::now()), Some(answer))
    }

    /// After the first turn, the first after a reload, and the first after a fence.
    fn settle(&mut self) {
        if self.footprint != Footprint::Start {
            return;
        }
        self.footprint = Footprint::Settled;
        if let Err(error) = memory::settle() {
            warn!(
                event = "memory", %error,
                "cannot lock the guard's memory; fencing may be slow under memory pressure; \
                 hint: set LimitMEMLOCK=infinity"
            );
        }
    }

    async fn ask(&mut self, limit: Duration) -> Answer {
        match self.fence.look(limit).await {
            Ok((true, uuid)) => Answer::ReadOnly { uuid },
            Ok((false, uuid)) => Answer::Writable { uuid },
            // One that shuts down listens no more and still answers commits: it is down when it has exited.
            Err(Fault::Refused { .. }) if !self.fence.process_lives() => Answer::Down,
            Err(fault) => Answer::Silent(fault.to_string()),
        }
    }

    /// Keeps the fence's connections open, and knows the server's name, before they are needed.
    async fn keep_open(&mut self, start: Option<Moment>, answered: Option<&Answer>) {
        let now = clock::now();
        let left = start.map_or(Duration::MAX, |start| start.until(now));
        // Where nothing is ever fenced nothing is rehearsed either: an observer sends questions alone, and a rehearsal has a `KILL` in it.
        let rehearses = self.footprint == Footprint::Settled && !self.observe;
        // One for the question, one for each connection, and once the five of a rehearsal.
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
        // For the memory alone; the next turn decides.
        let _ = step(&mut self.memory, &sight, clock::now());
        if !silent {
            // What failed here is opened at the next try.
            let open = self.fence.keep_open(limit).await.is_ok();
            if open && rehearses && self.fence.rehearse(limit).await.is_ok() {
                // What a fence does beside the ladder: a reading on a thread of its own, and a line of the log.
                let marker = self.files.marker().await;
                info!(event = "rehearsed", ?marker, "preloaded the fencing code");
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
        // First, so that the agent does not take what it sees meanwhile for somebody's hand, nor for done.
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
            self.killed.note_beside(clock::now());
            self.memory.killed(life.in_boot(&self.boot_id), clock::now());
        }
        // The agent would take it for an operator's read-only.
        let heard = self.tell() && self.files.is_of_our_name();
        if !heard && report.unmarked {
            self.fence.mark().await;
        }
        // At a lease's end also where another was faster (the new primary, over the network): who would tell of it is gone, as a rule.
        if ended == Ended::Closed || (ended == Ended::NothingToDo && reason == Reason::LeaseLost) {
            self.hook.start(reason);
        }
        self.say_fenced(verdict, reason, &report, clock::now().since(started), answer);
    }

    /// What became of a fence, after it.
    fn say_fenced(
        &mut self,
        verdict: &Verdict,
        reason: Reason,
        report: &Report,
        took: Duration,
        answer: Option<&Answer>,
    ) {
        let ms = in_ms(took);
        let before = std::mem::replace(&mut self.row, verdict.row);
        let rung = report.rung.map_or("none", |rung| rung.code());
        let trouble = report.trouble.join("; ");
        match &report.fenced {
            Fenced::Failed(why) => {
                error!(event = "fence_failed", %reason, row = verdict.row, rung, ms, %why, trouble,
                    "cannot make the server read-only, retrying: {}", verdict.says);
                return;
            }
            Fenced::Withdrawn => {
                info!(
                    event = "fence_withdrawn", %reason, row = verdict.row, rung, ms,
                    "fencing cancelled: the lease was renewed"
                );
                return;
            }
            // The agent was faster, or there was nothing to do: not worth a warning.
            fenced if report.rung.is_none() => {
                info!(
                    event = "fenced", %reason, row = verdict.row, rung, ms, ?fenced,
                    "the server is already read-only or down: {}",
                    verdict.says
                );
            }
            fenced => warn!(
                event = "fenced",
                %reason,
                row = verdict.row,
                before,
                rung,
                ms,
                ?fenced,
                ?answer,
                trouble,
                "the guard fenced the server: {}",
                verdict.says
            ),
        }
        self.notifier.status(&format!("fenced ({})", verdict.says));
    }

    /// Writes down what the next guard and the agent are to know, where it has changed. In `run_dir`, which is no disk. False: nobody learns of
    /// the change.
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
        match verdict.row {
            "G5" | "G8" | "G9" => warn!(event = "guard", row = verdict.row, ?answer, "{}", verdict.says),
            _ => info!(event = "guard", row = verdict.row, ?answer, "{}", verdict.says),
        }
    }

    /// Says when an agent comes or goes. Nothing is decided by it: the lease is what counts.
    fn look_for_agent(&mut self) {
        let now = clock::now();
        let seen = match self.agent {
            Some((_, at)) if now.since(at) < AGENT => return,
            Some((seen, _)) => Some(seen),
            None => None,
        };
        let holder = presence::holder(&self.files.lease_path);
        self.agent = Some((holder, now));
        match (seen, holder) {
            (Some(before), now) if before == now => {}
            (_, Some(pid)) => info!(event = "agent_present", pid, "the agent is running"),
            (_, None) => warn!(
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
