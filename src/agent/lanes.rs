//! The lanes: each does one thing at a time, and what it changed is read back before it is free again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use super::note::Kept;
use super::rejoin::{note_begin, note_copied};
use super::shared::{Busy, Shared, Taken, now};
use super::watcher::Hands;
use crate::core::action::{MysqlAction, MysqlKind, Purpose, Write};
use crate::core::rejoin::Copy;
use crate::core::time::{Moment, in_ms};
use crate::core::view::{Failure, LockedFor, Server};
use crate::host::datadir;
use crate::host::presence::StopNote;
use crate::mysql::control::{ControlError, Done};
use crate::zookeeper::lease_keeper::LeaseKeeper;
use crate::zookeeper::viewer::Viewer;
use crate::zookeeper::writer::{Outcome, Writer};

/// How often a note is tried before it is given up.
const NOTE_TRIES: u32 = 5;

/// After so many refusals in a row, each after all was read anew, the member that we read from is not believed any more. A race
/// brings a few; what is refused for good by another's doing only makes us change the member now and then.
const DOUBTED_AFTER: u32 = 6;

/// What takes longer is told at `info`, since that is where the time of a role change went: a whole planned switch takes half as long
/// (`docs/benchmarks.md`).
const SLOW: Duration = Duration::from_millis(200);
/// Actions whose success is told at `info`, however quick.
const TOLD: [MysqlKind; 6] = [
    MysqlKind::FenceRemote,
    MysqlKind::ForgetSource,
    MysqlKind::FollowTarget,
    MysqlKind::PersistReadOnly,
    MysqlKind::LoadSemiSync,
    MysqlKind::CreateHeartbeatTable,
];

/// Writes to ZooKeeper.
#[derive(Debug, Clone)]
pub struct ZookeeperLane {
    /// One at a time.
    pub busy: Busy,
    /// Through the lease's mutex, where a write touches the lease.
    pub keeper: Arc<LeaseKeeper>,
    /// For reading back.
    pub viewer: Viewer,
    /// What both go through.
    pub writer: Writer,
    /// How many writes in a row were refused.
    pub refused: Arc<AtomicU32>,
}

/// The pause after so many refusals in a row: none for the few that a race brings, then doubling up to a second. What is
/// refused for good (a node set by hand, an access list) must not become a flood.
fn pause_after(refused: u32) -> Duration {
    Duration::from_millis(10).saturating_mul(1 << refused.saturating_sub(3).min(7)).min(Duration::from_secs(1))
        * u32::from(refused > 3)
}

impl ZookeeperLane {
    /// Starts a write, unless one is under way; whether it has.
    pub fn start(&self, write: Write) -> bool {
        let Some(taken) = self.busy.take() else { return false };
        tokio::spawn(self.clone().run(write, taken));
        true
    }

    async fn run(self, write: Write, taken: Taken) {
        let started = now();
        let outcome = self.keeper.commit(&write).await;
        let took = now().since(started);
        let (purpose, ms) = (write.purpose, in_ms(took));
        // A refresh that fails leaves the view incomplete until everything was read again: nothing is decided by it.
        match &outcome {
            Outcome::Done { .. } => {
                // What is written and why has been told with the decision.
                if took >= SLOW {
                    info!(event = "written", ?purpose, ms, "ZooKeeper write completed slowly");
                } else {
                    debug!(event = "written", ?purpose, ms, "wrote to ZooKeeper");
                }
                self.refused.store(0, Ordering::Relaxed);
                let _ = self.viewer.refresh(outcome.touched(&write)).await;
            }
            Outcome::Rejected { path, why, .. } => {
                // Somebody was faster: the next step sees what stands there now.
                info!(
                    event = "rejected", ?purpose, ?path, %why,
                    "ZooKeeper rejected a write; refreshing the cluster state"
                );
                let _ = self.viewer.refresh_all().await;
                let refused = self.refused.fetch_add(1, Ordering::Relaxed).saturating_add(1);
                if refused.is_multiple_of(DOUBTED_AFTER) {
                    self.writer.doubt(&format!("{path:?}: {why}, {refused} times in a row"));
                }
                tokio::time::sleep(pause_after(refused)).await;
            }
            Outcome::Unknown { why } => {
                // The write may have been applied, or may still be. Read everything again before deciding
                // (`docs/hazards.md#20-ambiguous-write`).
                warn!(
                    event = "unknown", ?purpose, %why,
                    "no response to a ZooKeeper write; refreshing the cluster state"
                );
                let _ = self.viewer.refresh_all().await;
            }
            Outcome::NotDone { why } => {
                info!(event = "not_done", ?purpose, %why, "a ZooKeeper write was not applied");
                tokio::time::sleep(Duration::from_millis(50)).await; // no connection: the next step would ask again at once
            }
        }
        drop(taken);
    }
}

/// Notes (incidents, history): nobody waits for them, none is dropped while there is room.
pub async fn write_notes(writer: Writer, mut notes: mpsc::Receiver<Write>) {
    while let Some(note) = notes.recv().await {
        for attempt in 1..=NOTE_TRIES {
            match writer.commit(&note).await {
                Outcome::Done { .. } => break,
                Outcome::Rejected { why, .. } => {
                    info!(
                        event = "note_refused", %why, purpose = ?note.purpose,
                        "ZooKeeper rejected an incident or history record"
                    );
                    break;
                }
                Outcome::Unknown { why } | Outcome::NotDone { why } if attempt == NOTE_TRIES => {
                    warn!(
                        event = "note_dropped", %why, purpose = ?note.purpose,
                        "giving up on writing an incident or history record"
                    );
                }
                Outcome::Unknown { .. } | Outcome::NotDone { .. } => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        }
    }
}

/// How often the connections for actions are looked at.
const KEEP_OPEN: Duration = Duration::from_secs(5);
/// How long that may take for each.
const WARM: Duration = Duration::from_millis(300);

/// How long a disk may take before it counts as hanging.
const DISK: Duration = Duration::from_secs(5);

/// How long one attempt to enable writes waits for the `opened` state to be persisted.
const PERSIST_OPENED: Duration = Duration::from_secs(1);

/// Whether a write is a note.
#[must_use]
pub fn is_note(write: &Write) -> bool {
    matches!(write.purpose, Purpose::Incident | Purpose::History)
}

/// Statements on MySQL.
#[derive(Debug, Clone)]
pub struct MysqlLane {
    /// One at a time.
    pub busy: Busy,
    /// The connection for it.
    pub hands: Arc<tokio::sync::Mutex<Hands>>,
    /// Where the result goes.
    pub shared: Shared,
    /// Where it is noted that our data is being replaced.
    pub state_dir: Arc<PathBuf>,
    /// Where `prestop` notes which life it is about to end.
    pub stop_note: Arc<StopNote>,
    /// The mysqld incarnation on which writes were enabled. Must be persisted before they are.
    pub opened_note: Kept,
}

impl MysqlLane {
    /// Keeps the connections open, since a new one takes longer than most actions: at the start, and whenever the
    /// server has been away. The lane stays free: an action that comes meanwhile waits a moment instead of being dropped.
    pub async fn keep_open(self) {
        loop {
            // A server that does not answer is the probes' business.
            let _ = self.hands.lock().await.control().warm(WARM).await;
            tokio::time::sleep(KEEP_OPEN).await;
        }
    }

    /// Starts an action, unless one is under way.
    pub fn start(&self, action: MysqlAction) {
        if let Some(taken) = self.busy.take() {
            let opening = self.shared.server.look(|server| server.opening);
            // At once, so that no step in between takes what it is about to undo for done.
            self.shared.server.change(|server| server.action_begins(&action));
            tokio::spawn(self.clone().run(action, taken, opening));
        }
    }

    /// `opening`: what an earlier one may still open ([`crate::core::view::Server::opening`]).
    async fn run(self, action: MysqlAction, taken: Taken, opening: Option<Moment>) {
        let kind = action.kind();
        let started = now();
        let mut hands = self.hands.lock().await;
        if kind == MysqlKind::Close {
            // It is ours also if this process dies, or its time is over, while the statement waits.
            self.shared.server.change(|server| server.fence_begins(started));
        }
        hands.control().no_ops = self.shared.server.look(|server| server.no_ops.clone());
        let result = match self.noted(&mut hands, &action).await {
            Ok(true) => hands.control().execute(&action).await,
            // Begun already: what comes of that is asked of the server.
            Ok(false) => return drop(taken),
            Err(error) => Err(error),
        };
        if kind != MysqlKind::WaitApplied {
            self.tell(&action, now().since(started), &result);
        }
        if let Ok(done @ (Done::Done | Done::Closed { .. })) = &result {
            self.shared.server.change(|server| {
                anticipate(server, &action, done);
                match kind {
                    MysqlKind::Close => server.closed_for_switch(),
                    MysqlKind::Open => server.lift_fence(started),
                    _ => {}
                }
            });
        }
        let result = match (&action, result) {
            (MysqlAction::ForgetCopied { operation }, Ok(done)) => {
                let noted = note_copied(&self.state_dir, &self.shared.server, operation).await;
                noted.map(|()| done).map_err(ControlError::NotInForce)
            }
            (_, result) => result,
        };
        // Only the mysqld that has dropped it: one that was started since has read its UUID already, and would change it some day.
        let same = |copy: &Copy| hands.lives() && copy.life == hands.life();
        if matches!(result, Ok(Done::Copies { dropped: true }))
            && self.shared.server.look(|server| server.copy.as_ref().is_some_and(same))
        {
            self.forget_uuid().await;
        }
        let asked = now();
        let facts = hands.facts().await;
        drop(hands);
        let word = self.shared.guards_word(facts.as_ref()).await;
        self.shared.server.change(|server| {
            server.action_returns(asked);
            match &result {
                Ok(done) => {
                    let extra = match done {
                        Done::Diverged { extra } => Some(extra.clone()),
                        _ => None,
                    };
                    server.action_succeeds(&action, extra, started, now());
                    if let Done::Locked { members } = done {
                        server.locked = Some(LockedFor { members: members.clone(), begun: started });
                    }
                }
                Err(error) => {
                    if kind == MysqlKind::Open && !error.may_still_act() {
                        server.opening = opening;
                    }
                    let touched = error.touched();
                    server.action_fails(Failure { kind, why: error.to_string(), at: now(), touched });
                }
            }
            if let Some(facts) = facts {
                // Together with the reading that shows whom it follows: a step in between would find a server that took writes, follows
                // nobody and is not fenced, and would fence it. Not after `FollowTarget`: a switch that is undone or raced for finds
                // what `Close` has noted.
                if kind == MysqlKind::Follow && matches!(result, Ok(Done::Done)) {
                    server.lift_fence(started);
                }
                server.take_reading(facts, asked, word.as_ref(), now());
            }
        });
        drop(taken);
    }
}

impl MysqlLane {
    /// Tells the log what became of an action. What is done and why has been told with the decision.
    fn tell(&self, action: &MysqlAction, took: Duration, result: &Result<Done, ControlError>) {
        let (kind, peer, ms) = (action.kind(), action.peer(), in_ms(took));
        match result {
            // Who finds transactions of our own waits for the primary's commits first, each time anew.
            Ok(done) if took >= SLOW && !matches!(done, Done::Diverged { .. }) => {
                info!(event = "done", action = ?kind, peer, ms, "MySQL action completed slowly")
            }
            // No decision has named these, or one that waited for something else: their success is the last word on an old primary.
            Ok(_) if TOLD.contains(&kind) => info!(event = "done", action = ?kind, peer, ms, "MySQL action completed"),
            Ok(_) => debug!(event = "done", action = ?kind, peer, ms, "MySQL action completed"),
            Err(error) if self.shared.server.look(|server| fails_again(server, kind)) => {
                debug!(event = "failed", action = ?kind, peer, ms, %error, "MySQL action failed again")
            }
            Err(error) => warn!(event = "failed", action = ?kind, peer, ms, %error, "MySQL action failed"),
        }
    }

    /// The server's transactions have been dropped, and another that is away may still hold one of them. Were its number given again, that one
    /// would pass the new transaction over when it is back, and differ for ever. So the restart that ends the copy gives this server another UUID.
    async fn forget_uuid(&self) {
        let known = self.shared.server.look(|server| {
            let (facts, _) = server.facts.as_ref()?;
            Some((facts.files.clone()?, facts.server_uuid.clone()))
        });
        let Some((files, uuid)) = known else { return };
        let forgotten = tokio::task::spawn_blocking(move || datadir::forget_uuid(Path::new(&files.datadir), &uuid));
        let why = match tokio::time::timeout(DISK, forgotten).await {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => error.to_string(),
            _ => "disk I/O timed out".to_owned(),
        };
        warn!(
            event = "auto_cnf", %why,
            "cannot remove auto.cnf; hint: add the data directory to ReadWritePaths= in mysql-ha-agent.service"
        );
    }

    /// Whether `prestop` has closed this life of mysqld, which is about to be told to end.
    async fn is_being_stopped(&self, life: &str) -> bool {
        self.stop_note.read().await.is_some_and(|stopped| stopped.keeps_closed(life, now()))
    }

    /// What has to be on the disk before an action's first statement, and what may stand there against it; whether it is to be executed.
    async fn noted(&self, hands: &mut Hands, action: &MysqlAction) -> Result<bool, ControlError> {
        match action.kind() {
            MysqlKind::Clone => {}
            MysqlKind::Open if !self.opened_note.recoverable_within(PERSIST_OPENED).await => {
                let why = "cannot persist the `opened` state in state_dir or run_dir; hint: make state_dir writable";
                return Err(ControlError::NotInForce(why.to_owned()));
            }
            MysqlKind::Open if self.is_being_stopped(&hands.life()).await => return Err(ControlError::BeingStopped),
            _ => return Ok(true),
        }
        let before = hands.control().last_copy().await?;
        let life = hands.life();
        note_begin(&self.state_dir, &self.shared.server, action, life, before).await.map_err(ControlError::NotInForce)
    }
}

/// Another host is still off. Tried every second or more often for as long as that lasts; `status` tells of it.
fn fails_again(server: &Server, kind: MysqlKind) -> bool {
    let of_another = matches!(kind, MysqlKind::FenceRemote | MysqlKind::Reach);
    of_another && server.failure_of(kind).is_some()
}

/// What an action itself has proven by reading it back (never that receiving has ended without what was received by then: a
/// vote would lack it) goes into the view at once, ahead of the complete reading: clients
/// wait for the next step (the claim, the publication), which goes through the other lane.
fn anticipate(server: &mut Server, action: &MysqlAction, done: &Done) {
    let Some((facts, at)) = &mut server.facts else { return };
    match action {
        MysqlAction::Close { .. } => {
            if let Done::Closed { executed } = done {
                facts.read_only = true;
                facts.super_read_only = true;
                facts.executed = executed.clone();
                *at = now();
            }
        }
        MysqlAction::WaitApplied { set, .. } => facts.executed = facts.executed.union(set),
        MysqlAction::Open { .. } => {
            facts.read_only = false;
            facts.super_read_only = false;
            facts.offline_mode = false;
            // A probe that asked before must not overwrite it.
            *at = now();
        }
        _ => {}
    }
}
