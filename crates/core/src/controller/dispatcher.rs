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
pub struct Busy {
    /// A [`Command::Mysql`] has yet to finish.
    pub mysql: bool,
    /// A [`Command::Write`] has yet to finish.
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
pub enum Command {
    /// Fence the local server. [`IfBlocked`] says what to do if it does not become read-only.
    Fence(Reason, IfBlocked),
    /// Start an [`super::execution::Execution`]. The MySQL executor is idle.
    Mysql {
        /// Identifies this execution in its result.
        id: ActionId,
        /// What to execute.
        action: MysqlAction,
        /// What must be persisted before the action runs, if anything.
        after: Option<Prerequisite>,
    },
    /// Make the running MySQL action fail, if it is waiting to read from the primary. Repeated in every step until
    /// the executor is idle.
    InterruptMysql,
    /// Start a transaction. The ZooKeeper executor is idle.
    Write(Write),
    /// Queue an incident or history record, which nothing waits for.
    Archive(Write),
    /// Record the result of the `rejoin` request, and remove the request from `state_dir`.
    FinishRejoin(RejoinResult),
    /// Start mysqld's systemd unit.
    StartUnit,
    /// Run a hook and record its result.
    RunHook(AwaitedHook),
    /// Exit with code 5 and this message, without changing anything.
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

/// The actions of a decision that the executors can start now.
#[derive(Default)]
struct Assignment {
    commands: Vec<Command>,
    /// Whether a ZooKeeper write was dropped.
    write_deferred: bool,
}

/// Owns the controller, and turns each of its decisions into a [`Step`].
#[derive(Debug, Clone, Default)]
pub struct Dispatcher {
    controller: Controller,
    /// The state that has been submitted for writing.
    persisted: DurableState,
    /// The previous process's lease, until this one has held its own.
    inherited: Option<LocalLease>,
    /// The decision of the previous step.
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
    pub fn step(&mut self, view: &View, busy: Busy, now: Moment) -> Step {
        let ctx = Context { view, now };
        let decision = self.controller.step(view, now);
        let assignment = self.assign_to_executors(&ctx, &decision.outcome.actions, busy);

        let previous_decision = self.last.replace(decision.clone());
        let previous_state = std::mem::replace(&mut self.persisted, self.controller.persisted());

        // `observe` mode must persist nothing that a later run in another mode would rely on.
        let may_persist = view.config.mode != Mode::Observe;
        let must_write_state = may_persist && self.persisted != previous_state;
        let managed = if may_persist { managed_uuid(&ctx) } else { None };

        Step {
            persist: must_write_state.then(|| self.persisted.clone()),
            managed,
            commands: assignment.commands,
            write_deferred: assignment.write_deferred,
            renew: decision.needs_renewal(previous_decision.as_ref(), view.lease.as_ref()),
            next_in: time_until_next_step(&ctx, &decision),
            decision,
        }
    }

    /// Turns actions into commands. Drops each action whose executor is busy, or is taken by an earlier action.
    /// If a failover needs the dropped action, interrupts the running one.
    fn assign_to_executors(&self, ctx: &Context<'_>, actions: &[Action], mut busy: Busy) -> Assignment {
        let mut assignment = Assignment::default();

        for action in actions {
            let needs_executor = action.executor().is_some();
            let command = match action.clone() {
                Action::Fence(reason) => {
                    let may_still_commit = self.controller.local.may_still_commit(ctx);
                    Command::Fence(reason, containment::if_blocked(ctx, may_still_commit, reason))
                }
                // The running action may be waiting for the lost primary.
                Action::Mysql(action) if busy.mysql && action.kind().delays_failover() => Command::InterruptMysql,
                Action::Mysql(_) if busy.mysql => continue,
                Action::Mysql(action) => {
                    busy.mysql = true;
                    Command::Mysql {
                        id: ActionId(ctx.now),
                        after: prerequisite(&action),
                        action,
                    }
                }
                Action::Write(write) if !needs_executor => Command::Archive(write),
                Action::Write(_) if busy.zookeeper => {
                    assignment.write_deferred = true;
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
            };
            assignment.commands.push(command);
        }

        assignment
    }
}

/// Returns how long the control loop may wait for an event.
fn time_until_next_step(ctx: &Context<'_>, decision: &Decision) -> Duration {
    let interval = if decision.outcome.urgent {
        BUSY_INTERVAL
    } else {
        IDLE_INTERVAL
    };

    // A fast takeover begins as soon as the primary's renewal is overdue.
    match takeover::overdue_in(ctx) {
        Some(overdue_in) => overdue_in.min(interval),
        None => interval,
    }
}

/// Returns the state that must be durable before `action` runs, if any.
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
    let facts = ctx.facts()?;
    if ctx.member().is_none() && !replaced::is_local(ctx) {
        return None;
    }

    // The guard fences a marked, writable server that has no lease in the file. During adoption, the `topology` watch
    // fires before the reply that grants the lease.
    let lease_allows_writes = ctx.view.lease.as_ref().is_some_and(|lease| lease.writes_enabled);
    if !facts.super_read_only && !lease_allows_writes {
        return None;
    }

    Some(facts.server_uuid.clone())
}
