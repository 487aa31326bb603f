//! The control loop without its I/O: steps the controller, and turns the decision into commands for the executors.
//! The agent and the simulation both drive this.

use std::time::Duration;

use super::Controller;
use crate::context::Context;
use crate::decision::Decision;
use crate::fencing::containment::{self, IfBlocked};
use crate::fencing::replaced;
use crate::local_state::DurableState;
use crate::model::action::{Action, ActionId, AwaitedHook, MysqlAction, Write};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Mode;
use crate::model::rejoin::RejoinResult;
use crate::model::time::Moment;
use crate::model::view::{LocalLease, View};
use crate::roles::election::takeover;

/// The time between steps while an operation can advance without an event.
const BUSY_INTERVAL: Duration = Duration::from_millis(5);
/// The time between steps otherwise. Timeouts expire without an event.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// Which executors are running an action.
///
/// Read this before building the view. An executor updates the view before it becomes idle, so an idle executor never
/// gets an action that was decided without its last result.
#[derive(Debug, Clone, Copy, Default)]
#[allow(missing_docs)]
pub struct Busy {
    pub mysql: bool,
    pub zookeeper: bool,
}

/// State that must be durable before an action runs. The action fails if it cannot be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prerequisite {
    /// [`DurableState::writable_incarnation`]. Without it, a restarted agent could not tell a restart of mysqld from
    /// an operator's `read_only`.
    WritableIncarnation,
    /// The record of this clone attempt, which needs [`crate::recovery::gate::Cleared`]. Without it, a restarted agent
    /// would trust incomplete data.
    CloneRecord,
    /// `Server::relaxed_in`, synced to disk. Without it, a restarted agent would neither restore the settings nor
    /// distrust the data after a reboot.
    RelaxedIn,
}

/// Work for an executor. [`Action`] describes each kind.
#[derive(Debug, Clone, PartialEq)]
#[allow(missing_docs)]
pub enum Command {
    Fence(Reason, IfBlocked),
    /// Start an [`super::execution::Execution`]. The MySQL executor is idle.
    Mysql {
        id: ActionId,
        action: MysqlAction,
        after: Option<Prerequisite>,
    },
    /// Start a transaction. The ZooKeeper executor is idle.
    Write(Write),
    /// Queue an incident or history record, which nothing waits for.
    Archive(Write),
    FinishRejoin(RejoinResult),
    StartUnit,
    RunHook(AwaitedHook),
    Exit(Message),
}

/// The output of one step.
#[derive(Debug)]
pub struct Step {
    /// The decision, to be published to the other tasks.
    pub decision: Decision,
    /// The controller's state, if it has changed. Submit it before running the commands, and do not wait for the disk.
    pub persist: Option<DurableState>,
    /// The server's UUID, once it is managed. From then on it must not be writable without a lease, even if the agent
    /// restarts without ZooKeeper. Repeated in every step.
    pub managed: Option<String>,
    /// The decision's actions, without those for a busy executor. The next step repeats them if they are still needed.
    pub commands: Vec<Command>,
    /// Whether a ZooKeeper write was dropped.
    pub write_deferred: bool,
    /// Whether to renew the lease and publish the agent record now. Publish the decision first.
    pub renew: bool,
    /// The longest time until the next step.
    pub next_in: Duration,
}

/// Owns the controller.
#[derive(Debug, Default)]
pub struct Dispatcher {
    controller: Controller,
    /// The state that has been submitted for writing.
    persisted: DurableState,
    inherited: Option<LocalLease>,
    last: Option<Decision>,
}

impl Dispatcher {
    /// Starts from the previous process's state files and lease file.
    pub fn restore(persisted: DurableState, inherited: Option<LocalLease>) -> Self {
        Self {
            controller: Controller::restore(persisted.clone()),
            persisted,
            inherited,
            last: None,
        }
    }

    /// Returns the lease for the next view. The inherited one applies until this process has held its own.
    pub fn lease(&mut self, current: Option<LocalLease>) -> Option<LocalLease> {
        if current.is_some() {
            self.inherited = None;
        }
        current.or_else(|| self.inherited.clone())
    }

    /// Returns the previous process's lease, until this one has held its own.
    pub fn inherited(&self) -> Option<&LocalLease> {
        self.inherited.as_ref()
    }

    /// Returns when `failover.cooldown` ends, if it is running.
    pub fn cooldown_end(&self, view: &View, now: Moment) -> Option<Moment> {
        self.controller
            .cooldown_left(&Context { view, now })
            .map(|left| now + left)
    }

    /// Decides what to do next.
    ///
    /// # Panics
    /// If the decision violates a safety invariant.
    pub fn step(&mut self, view: &View, mut busy: Busy, now: Moment) -> Step {
        let decision = self.controller.step(view, now);
        let (mut commands, mut write_deferred) = (Vec::new(), false);
        for action in decision.outcome.actions.iter().cloned() {
            let executor = action.executor();
            commands.push(match action {
                Action::Fence(reason) => {
                    let ctx = Context { view, now };
                    let may_still_commit = self.controller.local.may_still_commit(&ctx);
                    Command::Fence(reason, containment::if_blocked(&ctx, may_still_commit, reason))
                }
                Action::Mysql(_) if busy.mysql => continue,
                Action::Mysql(action) => {
                    busy.mysql = true;
                    Command::Mysql {
                        id: ActionId(now),
                        after: prerequisite(&action),
                        action,
                    }
                }
                Action::Write(write) if executor.is_none() => Command::Archive(write),
                Action::Write(_) if busy.zookeeper => {
                    write_deferred = true;
                    continue;
                }
                Action::Write(write) => {
                    busy.zookeeper = true;
                    Command::Write(write)
                }
                Action::Rejoined(result) => Command::FinishRejoin(result),
                Action::StartUnit => Command::StartUnit,
                Action::RunHook(hook) => Command::RunHook(hook),
                Action::Refuse(why) => Command::Exit(why),
            });
        }
        let last = self.last.replace(decision.clone());
        let interval = if decision.outcome.urgent {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        // `observe` mode must persist nothing that a later run in another mode would rely on.
        let persists = view.config.mode != Mode::Observe;
        let before = std::mem::replace(&mut self.persisted, self.controller.persisted());
        Step {
            persist: (persists && self.persisted != before).then(|| self.persisted.clone()),
            managed: managed_uuid(&Context { view, now }).filter(|_| persists),
            commands,
            write_deferred,
            renew: decision.needs_renewal(last.as_ref(), view.lease.as_ref()),
            next_in: takeover::overdue_in(&Context { view, now }).map_or(interval, |left| left.min(interval)),
            decision,
        }
    }
}

fn prerequisite(action: &MysqlAction) -> Option<Prerequisite> {
    match action {
        MysqlAction::EnableWrites { .. } => Some(Prerequisite::WritableIncarnation),
        MysqlAction::RelaxFlushing { .. } => Some(Prerequisite::RelaxedIn),
        MysqlAction::Clone(_) => Some(Prerequisite::CloneRecord),
        _ => None,
    }
}

/// Returns the server's UUID once it is a member, or has replaced one. A rebuilt server needs a new marker.
fn managed_uuid(ctx: &Context<'_>) -> Option<String> {
    let facts = ctx
        .facts()
        .filter(|_| ctx.member().is_some() || replaced::is_local(ctx))?;
    // The guard fences a marked, writable server that has no lease in the file. During adoption, the `topology` watch
    // fires before the reply that grants the lease.
    let guarded = facts.super_read_only || ctx.view.lease.as_ref().is_some_and(|lease| lease.writes_enabled);
    guarded.then(|| facts.server_uuid.clone())
}
