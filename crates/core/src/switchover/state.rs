//! The old primary's state during a switchover, and the request that it serves.

use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{Demotion, Op, Path, Purpose, Record};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{DrainRecord, Handover, Progress, Role, SwitchoverRequest, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::retry;

/// How far a switchover has come. An attempt runs from `CheckingBlockers` to `DisablingWrites`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Phase {
    /// The target is not ready. An attempt returns here if that changes before it disables writes.
    AwaitingTarget,
    /// Checking for sessions that would block read-only.
    CheckingBlockers { since: Moment },
    /// Attaching replicas to the target or running `hooks.pre_demote`, and announcing the attempt.
    Preparing(Attempt),
    /// Waiting for open transactions. `announced` is when `topology` first showed the announcement, which clients see
    /// at about the same time.
    Draining { attempt: Attempt, announced: Moment },
    /// The server was asked to become read-only. This lasts through the release until the request is answered, because
    /// only ZooKeeper can tell whether the release has happened.
    DisablingWrites {
        attempt: Attempt,
        since: Moment,
        drain: DrainRecord,
    },
    /// The attempt has failed. Writes continue until the next one.
    BackingOff { until: Moment },
}

impl Phase {
    /// Returns when the attempt began, while it has not begun to disable writes.
    pub(super) fn preparing_since(&self) -> Option<Moment> {
        match self {
            Self::CheckingBlockers { since } => Some(*since),
            Self::Preparing(attempt) | Self::Draining { attempt, .. } => Some(attempt.began),
            Self::AwaitingTarget | Self::DisablingWrites { .. } | Self::BackingOff { .. } => None,
        }
    }

    /// Returns the argument of the attempt's hooks, if it has any.
    pub(super) fn demotion(&self) -> Option<&Demotion> {
        match self {
            Self::Preparing(attempt) | Self::Draining { attempt, .. } | Self::DisablingWrites { attempt, .. } => {
                attempt.demotion.as_ref()
            }
            Self::AwaitingTarget | Self::CheckingBlockers { .. } | Self::BackingOff { .. } => None,
        }
    }
}

/// An attempt whose check for blockers has passed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Attempt {
    /// When that check was first requested.
    pub(crate) began: Moment,
    /// The argument of its hooks. `None` without hooks.
    pub(crate) demotion: Option<Demotion>,
}

/// This agent's side of a switchover away from its server. It outlasts the primary role.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Switchover {
    pub(crate) active: Option<ActiveSwitchover>,
    /// When a switchover demoted this server, if its clients must still be disconnected.
    pub(crate) demoted_at: Option<Moment>,
    /// Since when a pending request has affected replicas, clients or writes without a break.
    pub(super) exclusive_since: Option<Moment>,
}

impl Switchover {
    /// Returns whether an attempt relies on its announcement in `topology`.
    pub(crate) fn holds_clients(&self) -> bool {
        let Some(switchover) = &self.active else { return false };
        matches!(switchover.phase, Phase::Draining { .. } | Phase::DisablingWrites { .. })
    }

    /// Returns whether the switchover has begun to disable writes.
    pub(crate) fn is_disabling_writes(&self) -> bool {
        self.active
            .as_ref()
            .is_some_and(|switchover| matches!(switchover.phase, Phase::DisablingWrites { .. }))
    }

    /// Like [`Self::is_disabling_writes`], but only until the switchover's deadline.
    pub(crate) fn is_handing_over(&self, now: Moment) -> bool {
        self.is_disabling_writes() && self.active.as_ref().is_some_and(|switchover| now < switchover.deadline)
    }

    /// Returns the argument of the current attempt's hooks. `None` without an attempt or hooks, or after the deadline.
    pub(crate) fn demotion(&self, now: Moment) -> Option<&Demotion> {
        let switchover = self.active.as_ref()?;
        if now >= switchover.deadline {
            return None;
        }
        switchover.phase.demotion()
    }

    /// Ends an attempt that cannot proceed because ZooKeeper, the lease, the server or the target is lost. Also
    /// updates `exclusive_since`.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let can_proceed = ctx.connected().is_some() && ctx.may_write() && ctx.writable();
        if !can_proceed {
            self.end_preparation();
        }

        if !self.affects_cluster(ctx) {
            self.exclusive_since = None;
        } else if self.exclusive_since.is_none() {
            self.exclusive_since = Some(ctx.now);
        }

        // A failed target will not claim the role, so roll back at once. Only one claim can succeed in any case.
        let Some(switchover) = &mut self.active else { return };
        let has_handed_over = ctx
            .topology()
            .is_some_and(|topology| topology.record.handover.is_some());
        let target_has_failed = ctx.server_of(&switchover.to).is_some_and(|server| !server.healthy);
        if has_handed_over && target_has_failed {
            switchover.deadline = switchover.deadline.min(ctx.now);
        }
    }

    /// Returns whether a pending request currently affects replicas, clients or writes.
    fn affects_cluster(&self, ctx: &Context<'_>) -> bool {
        let Some(request) = Request::pending(ctx) else {
            return false;
        };

        let has_moved_replicas = !request.node.record.attach.is_empty();
        let blocks_writes = self.is_disabling_writes() || !ctx.writable();
        has_moved_replicas || request.is_announced() || blocks_writes
    }

    /// Ends the current attempt, unless it has begun to disable writes.
    pub(super) fn end_preparation(&mut self) {
        if let Some(switchover) = &mut self.active
            && switchover.phase.preparing_since().is_some()
        {
            switchover.phase = Phase::AwaitingTarget;
        }
    }

    /// Returns the switchover in progress if it led to this handover.
    pub(crate) fn source_of(&self, handover: &Handover) -> Option<&ActiveSwitchover> {
        self.active
            .as_ref()
            .filter(|switchover| switchover.operation == handover.operation)
    }
}

/// The old primary's state during a switchover.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ActiveSwitchover {
    /// The request's id.
    pub(crate) operation: String,
    /// The target's name.
    pub(crate) to: String,
    /// When the request was first seen.
    pub(crate) started: Moment,
    /// The switchover is rolled back after this time.
    pub(crate) deadline: Moment,
    pub(crate) phase: Phase,
    /// Why the last attempt failed.
    pub(crate) failure: Option<Message>,
    /// The number of failed attempts that blocked writes.
    pub(crate) tries: u32,
    /// Whether replicas were ever told to attach to the target.
    pub(crate) has_attached: bool,
}

/// How a failed attempt has affected applications.
#[derive(Debug, Clone, Copy)]
pub(super) enum Impact {
    WritesContinued,
    WritesBlocked,
}

impl ActiveSwitchover {
    /// Records a failed attempt, and returns the phase that waits for the next.
    pub(super) fn back_off(&mut self, why: &Message, impact: Impact, now: Moment) -> Phase {
        self.failure = Some(why.clone());

        let retry = match impact {
            Impact::WritesContinued => retry::SWITCHOVER_BLOCKED,
            Impact::WritesBlocked => {
                self.tries += 1;
                retry::SWITCHOVER
            }
        };
        Phase::BackingOff {
            until: retry.due_at(now),
        }
    }
}

/// An unanswered request for a switchover, on the published primary.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(crate) ctx: &'a Context<'a>,
    pub(crate) node: &'a Versioned<SwitchoverRequest>,
    pub(crate) topology: &'a Versioned<Topology>,
}

impl<'a> Request<'a> {
    /// Returns the unanswered request, or `None` if there is none or this agent is not the published primary.
    pub(super) fn pending(ctx: &'a Context<'a>) -> Option<Self> {
        let node = ctx.view.snapshot.switchover.present()?;
        let topology = ctx.topology()?;

        let is_primary = ctx.own_master().is_some() && topology.record.primary.as_deref() == Some(ctx.me());
        if !is_primary || node.record.progress != Progress::Requested {
            return None;
        }
        Some(Self { ctx, node, topology })
    }

    /// Returns whether `topology` tells clients to drain.
    pub(super) fn is_announced(self) -> bool {
        self.topology.record.draining
    }

    /// Returns an outcome that reports what the switchover is doing.
    pub(super) fn report(self, text: impl Into<Message>) -> Outcome {
        let detail = text.into().context(format!("switchover to {}", self.node.record.to));
        Outcome::wait(Role::Primary, Reason::Switchover, detail).urgent()
    }

    /// Returns the write that ends the request.
    pub(super) fn answer(self, progress: Progress, detail: Message) -> Op {
        let record = SwitchoverRequest {
            progress,
            detail,
            ..self.node.record.clone()
        };
        Op::Set(Path::Switchover, Record::Switchover(record), self.node.version)
    }

    /// Adds the write that makes exactly these replicas replicate from the target, unless the request says so already.
    pub(super) fn attach(self, outcome: Outcome, attach: Vec<String>) -> Outcome {
        if self.node.record.attach == attach {
            return outcome;
        }

        let record = Record::Switchover(SwitchoverRequest {
            attach,
            ..self.node.record.clone()
        });
        outcome.write(
            Purpose::Progress,
            vec![Op::Set(Path::Switchover, record, self.node.version)],
        )
    }

    /// Adds the write that returns attached replicas from the target to this server, if there are any.
    pub(super) fn recall_replicas(self, outcome: Outcome) -> Outcome {
        self.attach(outcome, Vec::new())
    }

    /// Adds the write that tells clients to drain, unless `topology` says so already.
    pub(super) fn announce(self, outcome: Outcome) -> Outcome {
        self.set_draining(outcome, true)
    }

    /// Adds the write that tells clients to resume, if they were told to drain.
    pub(super) fn release_clients(self, outcome: Outcome) -> Outcome {
        self.set_draining(outcome, false)
    }

    fn set_draining(self, outcome: Outcome, draining: bool) -> Outcome {
        if self.topology.record.draining == draining {
            return outcome;
        }

        let next = Topology {
            draining,
            ..self.topology.record.clone()
        };
        outcome.write(Purpose::Members, vec![Op::set_topology(next, self.topology.version)])
    }
}
