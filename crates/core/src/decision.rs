//! The output of a decision step.

use std::time::Duration;

use super::context::Context;
use super::lease::{PauseTerm, Wanted};
use crate::model::action::{Action, MysqlAction, Op, Purpose, Write};
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::link::LinkReport;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Freshness, Ineligibility, IoStall, PrePromoteRecord, Report, Role, Sent, Stance};
use crate::model::rule::Rule;
use crate::model::time::Moment;
use crate::model::view::LocalLease;

/// The result of a rule.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The reason code.
    pub reason: Reason,
    /// An explanation for the operator.
    pub detail: Message,
    /// The local server's role.
    pub role: Role,
    /// This agent's part in an election, which it publishes.
    pub stance: Option<Stance>,
    /// The actions to execute.
    pub actions: Vec<Action>,
    /// An operation is in progress, so the next step should run within milliseconds.
    pub urgent: bool,
    /// A periodic check that is not a change of state. It is not logged.
    pub routine: bool,
    /// The server is about to become writable, so the lease must record `writes_enabled`.
    pub(crate) enables_writes: bool,
    /// The role's upkeep pauses. Only for a phase that is bounded in time.
    pub exclusive: bool,
    /// An action of the upkeep is failing, which `status` reports as a problem whatever the reason code.
    pub(crate) needs_operator: bool,
    /// Other rules that act in the same step, for the log. Their actions are among `actions`.
    pub beside: Vec<Ruling>,
}

impl Outcome {
    /// Creates an outcome without actions.
    pub(crate) fn wait(role: Role, reason: Reason, detail: impl Into<Message>) -> Self {
        Self {
            reason,
            detail: detail.into(),
            role,
            stance: None,
            actions: Vec::new(),
            urgent: false,
            routine: false,
            enables_writes: false,
            exclusive: false,
            needs_operator: false,
            beside: Vec::new(),
        }
    }

    /// Attributes this outcome to a rule.
    #[must_use]
    pub(crate) fn by(self, rule: Rule) -> Ruling {
        Ruling { rule, outcome: self }
    }

    /// Tells the other members this agent's part in an election.
    #[must_use]
    pub(crate) fn with_stance(mut self, stance: Stance) -> Self {
        self.stance = Some(stance);
        self
    }

    /// Adds an action.
    #[must_use]
    pub(crate) fn act(mut self, action: Action) -> Self {
        self.actions.push(action);
        self
    }

    /// Adds an action on MySQL.
    #[must_use]
    pub(crate) fn mysql(self, action: MysqlAction) -> Self {
        self.act(Action::Mysql(action))
    }

    /// Adds an action on MySQL, if there is one.
    #[must_use]
    pub(crate) fn maybe_mysql(mut self, action: Option<MysqlAction>) -> Self {
        self.actions.extend(action.map(Action::Mysql));
        self
    }

    /// Adds a transaction on ZooKeeper.
    #[must_use]
    pub(crate) fn write(self, purpose: Purpose, ops: Vec<Op>) -> Self {
        self.act(Action::Write(Write { purpose, ops }))
    }

    /// Removes the actions that back off.
    pub(super) fn withhold_retries(&mut self, ctx: &Context<'_>) {
        self.actions.retain(|action| ctx.is_due(action));
    }

    /// Requests the next step within milliseconds.
    #[must_use]
    pub(crate) fn urgent(mut self) -> Self {
        self.urgent = true;
        self
    }

    /// Pauses the role's upkeep. Such a phase is also urgent.
    #[must_use]
    pub(crate) fn exclusive(mut self) -> Self {
        self.exclusive = true;
        self.urgent()
    }

    /// Marks a periodic check that is not logged.
    #[must_use]
    pub(crate) fn routine(mut self) -> Self {
        self.routine = true;
        self
    }
}

/// An outcome and the rule that produced it.
#[derive(Debug, Clone, PartialEq)]
pub struct Ruling {
    /// The rule's name, for logs and tests.
    pub rule: Rule,
    /// What the rule has decided.
    pub outcome: Outcome,
}

/// Returns from a step function if the rule has an outcome. Otherwise the next rule gets its turn.
macro_rules! try_rule {
    ($rule:expr, $outcome:expr) => {
        if let Some(outcome) = $outcome {
            return outcome.by($rule).into();
        }
    };
}

/// The result of a check that guards a dangerous step: its evidence, or what to do instead of that step.
///
/// Evidence has private fields and the step takes it as an argument, so the check cannot be skipped. Unlike in a rule
/// that returns an `Option`, `?` cannot turn missing data into a pass.
pub(crate) type Checked<Evidence> = Result<Evidence, Outcome>;

/// Evaluates to the evidence of a check. Returns from the step function if the check does not pass.
macro_rules! require {
    ($rule:expr, $check:expr) => {
        match $check {
            Ok(evidence) => evidence,
            Err(outcome) => return outcome.by($rule).into(),
        }
    };
}

pub(crate) use require;
pub(crate) use try_rule;

/// How the local server's replication lag is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lag {
    /// By its newest heartbeat. The value is the longer of its own and the primary's `heartbeat.interval`.
    ByHeartbeat(Duration),
    /// By samples of an external source ([`crate::standby`]). The value is the lag, or `None` if it is unknown.
    Sampled(Option<Duration>),
}

impl Lag {
    /// Returns the lag `age` after the reading `facts`, if it is known.
    pub(crate) fn of(self, facts: &ServerFacts, age: Duration) -> Option<Duration> {
        match self {
            Self::ByHeartbeat(interval) => facts.lag(age, interval),
            Self::Sampled(lag) => lag,
        }
    }
}

/// The decision of one step.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// The rule that matched, for logs and tests.
    pub rule: Rule,
    /// The rule's result.
    pub outcome: Outcome,
    /// The epoch of our lease; 0 without one.
    pub epoch: u64,
    /// Whether probes write the heartbeat, as on a writable primary, or only read it.
    pub heartbeat_write: bool,
    /// How the local server's lag is measured.
    pub lag: Lag,
    /// Whether the local server leads a standby. Its executed set is then the lease's watermark.
    pub leads_standby: bool,
    /// The state of the cluster's link, on the holder of the lease.
    pub link: Option<LinkReport>,
    /// For how much longer this agent could enable writes, while the standby does not answer it.
    pub standby_grace: Option<Duration>,
    /// When that time ends at the earliest, on the clock of the lease's holder.
    pub standby_grace_end: Option<Sent>,
    /// How long commits should wait ([`crate::flow_control`]).
    pub commit_delay: Duration,
    /// Whether to record `writes_enabled` in the lease.
    pub want_writes_enabled: bool,
    /// Our server may acknowledge, or is about to. The agent publishes this and reads `topology` again before it
    /// enables semi-sync (`docs/internals/hazards.md#18-stale-membership`).
    pub may_acknowledge: bool,
    /// The local server has `replica.sync: false`, or is in maintenance.
    pub non_sync: bool,
    /// The pause to record in the lease.
    pub pause: Option<PauseTerm>,
    /// See [`Wanted::watermark_limit`].
    pub watermark_limit: Option<GtidSet>,
    /// The newest writable epoch, if it was seen before the latest reading of the local server.
    pub last_seen_epoch: Option<u64>,
    /// The last epoch in which the local server was read while it was the primary.
    pub last_primary_epoch: Option<u64>,
    /// The local server's eligibility problems.
    pub ineligible: Vec<Ineligibility>,
    /// Whether any table may lack rows, so that the server must not be read from.
    pub lacks_rows: bool,
    /// See `ServerRecord::receives_nothing`.
    pub receives_nothing: bool,
    /// See `ServerRecord::io_stall`.
    pub io_stall: Option<IoStall>,
    /// See `ServerRecord::freshness`.
    pub freshness: Freshness,
    /// The `pre_promote` result for a switchover, or `None` if the hook is not configured.
    pub pre_promote_result: Option<PrePromoteRecord>,
    /// When the local server last answered, while it is the target of a pending switchover.
    pub target_probed_at: Option<Moment>,
    /// The pre-vote for a fast takeover: the `lease` version whose holder is unreachable.
    pub suspects: Option<i32>,
    /// See `AgentRecord::cooled_down_epoch`.
    pub cooled_down_epoch: Option<u64>,
    /// Connected semi-sync replicas outside the sync set, if any.
    pub unmanaged: Option<Report>,
    /// The failsafe window to record in the lease. `None` keeps the current value.
    pub failsafe_window: Option<Duration>,
    /// Until when the failsafe allows writes. The later of this and the lease expiry applies.
    pub acknowledged_until: Option<Moment>,
}

impl Decision {
    /// Returns the values for the next lease renewal.
    pub fn wanted(&self) -> Wanted<'_> {
        Wanted {
            writes_enabled: self.want_writes_enabled,
            pause: self.pause.as_ref(),
            failsafe_window: self.failsafe_window,
            topology: None,
            watermark_limit: self.watermark_limit.as_ref(),
        }
    }

    /// Returns whether to renew the lease or publish the agent record now, because something waits for it. `last` is
    /// the previous decision.
    pub(crate) fn needs_renewal(&self, last: Option<&Decision>, lease: Option<&LocalLease>) -> bool {
        // A promotion waits for `writes_enabled` to be recorded before it enables writes.
        if let Some(lease) = lease
            && !lease.inherited
            && lease.writes_enabled != self.want_writes_enabled
        {
            return true;
        }
        if last.is_some_and(|last| self.has_awaited_change(last)) {
            return true;
        }

        let state_changed =
            last.is_none_or(|last| last.rule != self.rule || last.outcome.reason != self.outcome.reason);
        state_changed && !self.outcome.urgent
    }

    /// Returns whether a part of the agent record that something waits for has changed since the decision `last`.
    fn has_awaited_change(&self, last: &Decision) -> bool {
        // In a switchover, the primary waits for our `pre_promote` result and our probes.
        let switchover_changed =
            last.pre_promote_result != self.pre_promote_result || last.target_probed_at < self.target_probed_at;
        // A replica starts acknowledging only after its record announces it.
        let semi_sync_changed = last.may_acknowledge != self.may_acknowledge
            || last.non_sync != self.non_sync
            || last.unmanaged != self.unmanaged;
        // A fast takeover waits for our pre-vote.
        let pre_vote_changed = last.suspects != self.suspects;

        switchover_changed || semi_sync_changed || pre_vote_changed
    }
}

/// The last rule and reason that were reported to the log and to systemd.
#[derive(Debug, Default)]
pub struct Reported(Option<(Rule, Reason)>);

impl Reported {
    /// Records a decision and returns true if it changes the state. Routine checks are ignored.
    pub fn update(&mut self, decision: &Decision) -> bool {
        if decision.outcome.routine {
            return false;
        }

        let state = (decision.rule, decision.outcome.reason);
        let previous = self.0.replace(state);
        previous != Some(state)
    }
}
