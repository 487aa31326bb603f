//! What a step decides.

use std::time::Duration;

use super::action::{Action, MysqlAction, Op, Purpose, Write};
use super::fitness::Unfit;
use super::memory::PauseTerm;
use super::permission::PermissionRecord;
use super::reason::Reason;
use super::records::Role;
use super::time::Moment;

/// The result of a row.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// Why, as a code.
    pub reason: Reason,
    /// Why, in words for the operator.
    pub detail: String,
    /// What the agent takes its server for.
    pub role: Role,
    /// What to do.
    pub actions: Vec<Action>,
    /// Something is under way whose next step may come at any moment: look again within milliseconds.
    pub urgent: bool,
    /// A periodic check that is not a change of state. It is not logged.
    pub routine: bool,
}

impl Outcome {
    /// Nothing to do.
    #[must_use]
    pub fn wait(role: Role, reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), role, actions: Vec::new(), urgent: false, routine: false }
    }

    /// Adds an action.
    #[must_use]
    pub fn act(mut self, action: Action) -> Self {
        self.actions.push(action);
        self
    }

    /// Adds an action on MySQL.
    #[must_use]
    pub fn mysql(self, action: MysqlAction) -> Self {
        self.act(Action::Mysql(action))
    }

    /// Adds a transaction on ZooKeeper.
    #[must_use]
    pub fn write(self, purpose: Purpose, ops: Vec<Op>) -> Self {
        self.act(Action::Write(Write { purpose, ops }))
    }

    /// Marks that the next step may come at any moment.
    #[must_use]
    pub fn urgent(mut self) -> Self {
        self.urgent = true;
        self
    }

    /// Marks a periodic check that is not logged.
    #[must_use]
    pub fn routine(mut self) -> Self {
        self.routine = true;
        self
    }
}

/// The decision of one step.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// The row of the table that decided: stable, for logs and tests.
    pub row: &'static str,
    /// What it decided.
    pub outcome: Outcome,
    /// The epoch of our lease; 0 without one.
    pub epoch: u64,
    /// The heartbeat is written (a primary that is open) and not only read.
    pub heartbeat_write: bool,
    /// The lease record is to say `opened`.
    pub want_opened: bool,
    /// Our server may acknowledge, or is about to. The agent publishes this and reads `topology` again before it
    /// enables semi-sync (`docs/hazards.md#18-stale-membership`).
    pub may_acknowledge: bool,
    /// The pause that the lease record is to carry.
    pub pause: Option<PauseTerm>,
    /// The newest epoch that had been seen opened before our server was last read.
    pub read_in: Option<u64>,
    /// The last epoch in which our server was the primary and was read as such.
    pub led_in: Option<u64>,
    /// What speaks against our server as the primary.
    pub unfit: Vec<Unfit>,
    /// What the hook `pre_promote` says of a planned switch; none where there is no such hook.
    pub permission: Option<PermissionRecord>,
    /// Connected semi-sync replicas outside the sync set, if any.
    pub unmanaged: Option<super::unmanaged::Report>,
    /// P as the lease record is to carry it; none: not known at this moment, it stays.
    pub proof: Option<Duration>,
    /// Until when acknowledgements let our server take writes, whatever becomes of the lease: the later of both counts.
    pub acknowledged_until: Option<Moment>,
}

/// The last rule and reason that were reported to the log and to systemd.
#[derive(Debug, Default)]
pub struct Reported(Option<(&'static str, Reason)>);

impl Reported {
    /// Records a decision and returns true if it changes the state. Routine checks are ignored.
    pub fn update(&mut self, decision: &Decision) -> bool {
        let state = (decision.row, decision.outcome.reason);
        !decision.outcome.routine && self.0.replace(state) != Some(state)
    }
}
