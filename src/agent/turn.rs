//! The decision loop: assembles a view, asks the core, hands its actions to the lanes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use super::count::RoleChanges;
use super::hooks;
use super::kept::keep_opened_epoch;
use super::lanes::{MysqlLane, ZookeeperLane, is_note};
use super::note::Kept;
use super::shared::{Deadline, Shared, now};
use crate::core::action::{Action, Write};
use crate::core::case::Case;
use crate::core::consent::cooldown_left;
use crate::core::left_out;
use crate::core::memory::Memory;
use crate::core::outcome::{Decision, Reported};
use crate::core::reason::Reason;
use crate::core::records::Mode;
use crate::core::rejoin::Ended;
use crate::core::serving::Sight;
use crate::core::table::step;
use crate::core::time::Moment;
use crate::core::unmanaged::HINT;
use crate::core::view::{Ensemble, Held, View};
use crate::host::clock;
use crate::host::notify::Notifier;
use crate::host::state_dir::Member;

/// Between two looks while something is under way whose next step may come by itself.
const URGENT: Duration = Duration::from_millis(5);
/// Between two looks at rest.
const REST: Duration = Duration::from_millis(200);

/// The decision loop.
#[derive(Debug)]
pub struct Turn {
    /// What the tasks share.
    pub shared: Shared,
    /// ZooKeeper as last seen.
    pub ensemble: watch::Receiver<Arc<Ensemble>>,
    /// Our lease, once it is in the file that the guard reads ([`super::renewal::mirror`]).
    pub held: watch::Receiver<Option<Held>>,
    /// The lease that a predecessor's file told of, until a transaction confirms or replaces it.
    pub inherited: Option<Held>,
    /// What acknowledgements allow, for the fencing task.
    pub deadline: Deadline,
    /// The same for the file that the guard reads.
    pub acknowledged: watch::Sender<Option<Moment>>,
    /// Where decisions go.
    pub decisions: watch::Sender<Option<Arc<Decision>>>,
    /// Writes to ZooKeeper.
    pub zookeeper: ZookeeperLane,
    /// What was seen and decided, whole, for those who only tell of it.
    pub sights: watch::Sender<Option<Arc<Sight>>>,
    /// Statements on MySQL.
    pub mysql: MysqlLane,
    /// Notes for ZooKeeper.
    pub notes: mpsc::Sender<Write>,
    /// Orders to start mysqld's unit.
    pub starts: mpsc::Sender<()>,
    /// Orders to the fencing task.
    pub fence: mpsc::Sender<Reason>,
    /// What hooks are to be told.
    pub hooks: mpsc::Sender<hooks::Order>,
    /// Wishes to rejoin that have come to an end.
    pub rejoined: mpsc::Sender<Ended>,
    /// Asks for a renewal or publication now.
    pub hurry: mpsc::Sender<()>,
    /// The marker that this server is under our care ([`super::kept::keep_marker`]).
    pub marker: watch::Sender<Option<Member>>,
    /// systemd.
    pub notifier: Notifier,
    /// What an earlier process noted for this one.
    pub remembered: Memory,
    /// When the present epoch was first seen opened.
    pub epoch_note: Kept,
    /// The replicas for which the ack count is raised.
    pub unmanaged_note: Kept,
    /// What the log has been told lately.
    pub said: Vec<Said>,
    /// Whether the log is still to be told of the present decision.
    pub untold: bool,
    /// The last state that was reported.
    pub reported: Reported,
}

/// How long a decision that comes and goes (a look at a silent primary, every half a second) is not told again.
const SAID_AGAIN: Duration = Duration::from_secs(10);

/// A decision as the log has it, and since when.
#[derive(Debug, PartialEq, Eq)]
pub struct Said {
    row: &'static str,
    reason: Reason,
    epoch: u64,
    at: Moment,
}

impl Turn {
    /// Runs until the core refuses to go on; returns why.
    pub async fn run(mut self) -> String {
        let mut memory = std::mem::take(&mut self.remembered);
        let mut server = self.shared.server.changes();
        let mut changes = RoleChanges::default();
        loop {
            let (view, at) = (self.view(), now());
            self.take_over(&view);
            let (opened, epoch) = (memory.opened_incarnation.clone(), memory.opened_epoch.clone());
            let unmanaged = memory.unmanaged.persisted();
            let decision = step(&mut memory, &view, at);
            // An observer leaves nothing behind that a later life in another mode would go by.
            let keeps = view.own.mode != Mode::Observe;
            if keeps && memory.opened_incarnation != opened {
                self.mysql.opened_note.set(memory.opened_incarnation.as_deref());
            }
            if let Some(seen) = memory.opened_epoch.as_ref().filter(|seen| keeps && epoch.as_ref() != Some(*seen)) {
                keep_opened_epoch(&self.epoch_note, &view.own.boot_id, seen);
            }
            if keeps && memory.unmanaged.persisted() != unmanaged {
                self.unmanaged_note.set(memory.unmanaged.persisted().as_deref());
            }
            self.extend(decision.acknowledged_until);
            let begun = match self.dispatch(&decision) {
                Ok(begun) => begun,
                Err(refusal) => return refusal,
            };
            self.mark_managed(&view);
            self.notifier.turned(now());
            let pause = if decision.outcome.urgent { URGENT } else { REST };
            let left = cooldown_left(&Case { view: &view, now: at }, &memory);
            changes.note(&view, &self.shared.tally);
            self.publish(&decision, &view, begun);
            self.sights.send_replace(Some(Arc::new(Sight {
                view,
                decision,
                at,
                cooldown: left.map(|left| at + left),
            })));
            tokio::select! {
                // ZooKeeper changed, or its session did.
                _ = self.ensemble.changed() => {}
                // Our lease was taken, renewed or lost.
                _ = self.held.changed() => {}
                // Our server was read, failed, or its process exited.
                _ = server.changed() => {}
                // A lane can take the next action.
                () = self.zookeeper.busy.freed() => {}
                () = self.mysql.busy.freed() => {}
                // Time alone: waits that end, ages that grow.
                () = sleep(pause) => {}
            }
        }
    }

    fn view(&mut self) -> View {
        let held = self.held.borrow_and_update().clone();
        if held.is_some() {
            self.inherited = None;
        }
        View {
            own: self.shared.own.borrow().as_ref().clone(),
            ensemble: self.ensemble.borrow_and_update().as_ref().clone(),
            server: self.shared.server.get(),
            held: held.or_else(|| self.inherited.clone()),
            wall: clock::wall(),
        }
    }

    /// What a predecessor has published and we do not know counts from the next look on.
    fn take_over(&self, view: &View) {
        let taken_over = left_out::taken_over(&Case { view, now: now() }).filter(|_| view.server.left_out.is_none());
        if let Some(left_out) = taken_over {
            self.shared.server.change(|server| {
                server.left_out.get_or_insert(left_out);
            });
        }
    }

    /// A heartbeat was acknowledged, or counts no more.
    fn extend(&self, until: Option<Moment>) {
        self.deadline.acknowledged(until);
        self.acknowledged.send_if_modified(|before| std::mem::replace(before, until) != until);
    }

    /// Hands the actions to their lanes; whether what is to be written to ZooKeeper has begun. A refusal ends the loop.
    fn dispatch(&self, decision: &Decision) -> Result<bool, String> {
        let mut begun = true;
        for action in &decision.outcome.actions {
            match action.clone() {
                Action::Refuse(why) => return Err(why),
                // A full queue means that one is being brought to its end already.
                Action::Rejoined(ended) => drop(self.rejoined.try_send(ended)),
                // A full queue means that a fence is being ordered already.
                Action::Fence(reason) => drop(self.fence.try_send(reason)),
                Action::Mysql(action) => self.mysql.start(action),
                Action::AskHook(occasion) => hooks::ask(&self.hooks, &self.shared.server, occasion),
                // A full queue means that one is under way, or that nobody starts any (`mysql.service_unit` is not set).
                Action::StartUnit => drop(self.starts.try_send(())),
                Action::Write(write) if is_note(&write) => {
                    if self.notes.try_send(write).is_err() {
                        warn!(
                            event = "note_dropped",
                            "dropping an incident or history record: the ZooKeeper write queue is full"
                        );
                    }
                }
                Action::Write(write) => begun &= self.zookeeper.start(write),
            }
        }
        Ok(begun)
    }

    /// Whether the log is to be told of a changed decision: once in a while where it comes and goes.
    fn is_news(&mut self, decision: &Decision, epoch: u64) -> bool {
        let at = now();
        self.said.retain(|said| said.epoch == epoch && at.since(said.at) < SAID_AGAIN);
        let said = Said { row: decision.row, reason: decision.outcome.reason, epoch, at };
        let known = self.said.iter().any(|before| before.row == said.row && before.reason == said.reason);
        if !known {
            self.said.push(said);
        }
        !known
    }

    /// Tells the log of a decision, unless it came and went lately.
    fn tell(&mut self, decision: &Decision, view: &View) {
        let epoch = view.ensemble.topology.record().map_or(0, |topology| topology.epoch);
        if self.is_news(decision, epoch) {
            let outcome = &decision.outcome;
            info!(event = "decided", row = decision.row, reason = %outcome.reason, role = %outcome.role, epoch, "{}", outcome.detail);
        }
    }

    /// `begun`: see [`Turn::dispatch`].
    fn publish(&mut self, decision: &Decision, view: &View, begun: bool) {
        if let Some(topology) = view.ensemble.topology.record() {
            super::log::in_epoch(topology.epoch);
        }
        let last = self.decisions.borrow().clone();
        let changed =
            last.as_ref().is_none_or(|last| last.row != decision.row || last.outcome.reason != decision.outcome.reason);
        if self.reported.update(decision) {
            self.untold = true;
            self.notifier.status(&format!("{}: {}", decision.outcome.role, decision.outcome.detail));
        }
        // What is to be written beside another write is told once it begins, and never where that other write makes it needless: while
        // the lease is being given up `master` still stands, and looks like a stray one (row S7, which waits with that).
        let waits = decision.outcome.reason == Reason::StrayMaster && decision.outcome.actions.is_empty();
        if begun && !waits && !decision.outcome.routine && self.untold {
            self.untold = false;
            self.tell(decision, view);
        }
        let opened = view.held.as_ref().is_some_and(|held| !held.inherited && decision.want_opened != held.opened);
        // The old primary's `prestart` waits for what was read in the new epoch.
        let read_in = last.as_ref().is_some_and(|last| last.read_in != decision.read_in);
        // `opened` must be recorded before the server is: the promotion waits for it.
        // The primary waits for what our hook says of a planned switch.
        let permitted = last.as_ref().is_some_and(|last| last.permission != decision.permission);
        // It acknowledges once its record says that it does.
        let acknowledges = last.as_ref().is_some_and(|last| last.may_acknowledge != decision.may_acknowledge);
        let unmanaged = last.as_ref().is_some_and(|last| last.unmanaged != decision.unmanaged);
        if let Some(report) = decision.unmanaged.as_ref().filter(|_| unmanaged) {
            warn!(event = "unmanaged_replica", hint = HINT, "{}", report.describe());
        }
        let hurry =
            opened || unmanaged || read_in || permitted || acknowledges || (changed && !decision.outcome.urgent);
        self.decisions.send_replace(Some(Arc::new(decision.clone())));
        if hurry {
            let _ = self.hurry.try_send(());
        }
    }

    /// Marks the server as ours once it stands in `topology`: from then on it may not take writes without a lease,
    /// also when the next start finds no ZooKeeper.
    fn mark_managed(&self, view: &View) {
        let Some(topology) = view.ensemble.topology.record() else { return };
        let Some((facts, _)) = &view.server.facts else { return };
        // Rebuilt under a running agent it is another server, which the guard would leave alone.
        let marked = self.marker.borrow().as_ref().is_some_and(|marker| marker.server_uuid == facts.server_uuid);
        if marked || view.own.mode == Mode::Observe {
            return;
        }
        let ours = topology.members.get(&view.own.name).is_some_and(|member| member.server_uuid == facts.server_uuid);
        // Adoption: the guard fences a marked server that takes writes without a lease in its file, and ZooKeeper tells of
        // `topology` before it has answered the transaction that gave us the lease.
        let guarded = facts.super_read_only || view.held.as_ref().is_some_and(|held| held.opened);
        if ours && guarded {
            let marker =
                Member { cluster: view.own.cluster.clone(), server_uuid: facts.server_uuid.clone(), adopted: true };
            self.marker.send_replace(Some(marker));
        }
    }
}
