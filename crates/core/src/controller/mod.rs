//! The agent's state machine. [`Controller::step`] updates the state from observations, checks safety, and lets the
//! current role decide (`docs/architecture.md`).

pub mod dispatcher;
pub mod execution;
mod observe;
mod safety;

use std::time::Duration;

use super::admin::{maintenance, restore};
use super::context::{Context, Term, failsafe_deadline};
use super::decision::{Decision, Lag, Outcome, Ruling, try_rule};
use super::durability::{acks, bypass, history, shutdown, unmanaged};
use super::eligibility::{non_sync, policy, problems};
use super::fencing::failsafe;
use super::hooks::pre_promote;
use super::local_state::{DurableState, LocalState};
use super::recovery::preconditions;
use super::roles::adoption::{self, Unadopted};
use super::roles::election::state::{self, Election};
use super::roles::election::{self, vacancy};
use super::roles::primary::promotion::{self, Promotion};
use super::roles::primary::{self, Primary};
use super::roles::rebuilding::Rebuilding;
use super::roles::replica::state::Replica;
use super::roles::replica::{self, probe, source};
use super::roles::resume;
use super::standby::{self, gtid_reset, seed, sides};
use super::{flushing, setup, switchover};
use crate::model::action::{Action, AwaitedHook, MysqlAction, Purpose};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Mode, Role, Stance, Topology};
use crate::model::rule::Rule;
use crate::model::time::Moment;
use crate::model::view::View;

/// The agent's role. Each variant owns state that is valid only in that role, and is dropped with it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum State {
    /// No `topology` exists.
    Unadopted(Unadopted),
    /// Another member is the primary, or no election may start yet. Every agent starts here.
    Replica(Replica),
    /// There is no primary.
    Candidate(Election),
    /// This agent holds the lease, and its server is not published as the primary yet.
    Promoting(Promotion),
    /// This agent's server is the primary.
    Primary(Primary),
    /// A clone is replacing the data.
    Rebuilding(Rebuilding),
}

impl Default for State {
    fn default() -> Self {
        Self::Replica(Replica::default())
    }
}

/// Enters a role with the state `$new`, unless it is the current role. Evaluates to the role's state.
macro_rules! enter {
    ($state:ident, $role:ident, $new:expr) => {{
        if !matches!($state, State::$role(_)) {
            *$state = State::$role($new);
        }
        let State::$role(role) = $state else {
            unreachable!("the role was just entered")
        };
        role
    }};
}

impl State {
    fn become_unadopted(&mut self) -> &mut Unadopted {
        enter!(self, Unadopted, Unadopted::default())
    }

    fn become_replica(&mut self) -> &mut Replica {
        enter!(self, Replica, Replica::default())
    }

    fn become_candidate(&mut self, ctx: &Context<'_>, cause: Reason) -> &mut Election {
        enter!(self, Candidate, Election::new(ctx, cause))
    }

    fn become_promoting(&mut self, ctx: &Context<'_>, term: Term<'_>) -> &mut Promotion {
        // The waits of an earlier epoch's promotion do not apply to this one.
        if matches!(self, Self::Promoting(promotion) if promotion.epoch() != term.topology.record.epoch) {
            self.become_replica();
        }
        enter!(self, Promoting, Promotion::new(ctx, term, self.candidate()))
    }

    /// Enters the primary role, unless it is the current one.
    fn become_primary(&mut self, ctx: &Context<'_>) -> &mut Primary {
        let promoted = matches!(self, Self::Promoting(promotion) if promotion.enabled_writes());

        let initial_state = || {
            if promoted {
                Primary::promoted(ctx.now)
            } else {
                Primary::default()
            }
        };
        enter!(self, Primary, initial_state())
    }

    fn become_rebuilding(&mut self) -> &mut Rebuilding {
        enter!(self, Rebuilding, Rebuilding::default())
    }

    fn candidate(&self) -> Option<&Election> {
        if let Self::Candidate(election) = self {
            Some(election)
        } else {
            None
        }
    }
}

/// Makes all of the agent's decisions. It has no clock and does no I/O.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Controller {
    state: State,
    local: LocalState,
    /// In `observe` mode, the topology that adoption would create.
    simulated: Option<Topology>,
}

impl Controller {
    /// Creates the controller of a restarted agent.
    pub(crate) fn restore(persisted: DurableState) -> Self {
        Self {
            local: LocalState::restore(persisted),
            ..Self::default()
        }
    }

    /// Returns the state that must survive an agent restart.
    pub(crate) fn persisted(&self) -> DurableState {
        self.local.persisted()
    }

    /// Returns the remaining `failover.cooldown`, if any.
    pub(crate) fn cooldown_left(&self, ctx: &Context<'_>) -> Option<Duration> {
        policy::cooldown_left(ctx, &self.local.epochs)
    }

    /// Decides what to do next, given the current observations.
    ///
    /// # Panics
    /// If the decision violates a safety invariant.
    pub(crate) fn step(&mut self, view: &View, now: Moment) -> Decision {
        if view.config.mode != Mode::Observe {
            return self.decide(&Context { view, now });
        }

        let simulated_view = observe::simulated_view(&mut self.simulated, view, now);
        let view = simulated_view.as_ref().unwrap_or(view);
        let decision = self.decide(&Context { view, now });
        observe::report_only(decision)
    }

    /// Runs one step: updates the state from the observations, applies the rules, and checks the invariants.
    fn decide(&mut self, ctx: &Context<'_>) -> Decision {
        self.observe(ctx);

        let ruling = self.apply_rules(ctx);
        let decision = self.complete(ctx, ruling);

        assert_safe(ctx, &decision);
        decision
    }

    /// Updates the state that follows from the observations alone, whichever rule applies.
    fn observe(&mut self, ctx: &Context<'_>) {
        self.local.observe(ctx);

        if let State::Replica(replica) = &mut self.state
            && ctx.view.server.rejoin.is_none()
        {
            replica.rejoining = None;
        }
    }

    /// Returns the ruling of the first safety rule that applies, or else that of this agent's role.
    fn apply_rules(&mut self, ctx: &Context<'_>) -> Ruling {
        if let Some(ruling) = self.check_safety(ctx) {
            return ruling;
        }
        if let Some(ruling) = self.dispatch(ctx) {
            return ruling;
        }

        // `master` and `topology` have different epochs, or a vacancy is not confirmed yet.
        let text = "waiting to confirm which server is the primary";
        Outcome::wait(Role::Replica, Reason::WaitingForPrimary, text)
            .urgent()
            .by(Rule::AwaitRoles)
    }

    /// Returns the ruling of the first safety rule that applies, or `None` if the role may decide. The role does not
    /// change while one of these rules applies.
    fn check_safety(&mut self, ctx: &Context<'_>) -> Option<Ruling> {
        let Self { state, local, .. } = self;
        let adopting = match state {
            State::Unadopted(unadopted) => unadopted.adopting,
            _ => None,
        };

        try_rule!(Rule::UnsupportedServer, safety::unsupported(ctx));
        try_rule!(Rule::DuplicateUuid, safety::duplicate_uuid(ctx));
        try_rule!(Rule::PrepareReplica, adoption::prepare_replica(ctx));
        try_rule!(Rule::WritableNonMember, safety::unidentified(ctx));
        try_rule!(Rule::WritableNonMember, safety::writable_non_member(ctx));
        try_rule!(
            Rule::WritableWithoutLease,
            safety::writable_without_lease(ctx, local, adopting)
        );

        let is_disabling_writes = local.switchover.is_disabling_writes();
        try_rule!(
            Rule::SemiSyncBypassed,
            bypass::respond(ctx, &local.unmanaged, is_disabling_writes)
        );
        if !is_disabling_writes {
            try_rule!(Rule::RaiseAckCount, unmanaged::raise_ack_count(ctx, &local.unmanaged));
        }
        if let State::Replica(replica) = state
            && !non_sync::is_local_outside_sync_set(ctx)
        {
            try_rule!(
                Rule::ProbePrimaryWithoutSession,
                probe::without_session(ctx, replica, local)
            );
        }

        try_rule!(Rule::AwaitZookeeper, safety::no_zookeeper(ctx, local));
        try_rule!(Rule::UnreadableRecord, safety::unreadable_record(ctx));
        try_rule!(Rule::UnreadableRecord, safety::overwritten_master(ctx));
        try_rule!(Rule::StrayMaster, safety::stray_master(ctx, local));
        None
    }

    /// Enters the role that ZooKeeper's records give this agent, and runs its step. `None` while they give it none.
    fn dispatch(&mut self, ctx: &Context<'_>) -> Option<Ruling> {
        let Self { state, local, .. } = self;
        if ctx.topology().is_none() {
            return Some(state.become_unadopted().step(ctx, local));
        }

        try_rule!(Rule::RecordShutdown, shutdown::record(ctx));
        try_rule!(Rule::RecordLink, sides::record(ctx));
        try_rule!(Rule::ResumeAfterFailsafe, resume::after_outage(ctx, local));
        try_rule!(Rule::ResumeAfterRestart, resume::after_restart(ctx));
        try_rule!(Rule::ResumeDuringPause, resume::during_pause(ctx));

        switchover::clear_if_finished(ctx, &mut local.switchover);
        if let Some(term) = ctx.term() {
            return Some(step_with_lease(ctx, state, local, term));
        }
        if ctx.own_master().is_some() {
            // The local lease is dropped before its release is sent.
            return switchover::hand_over(ctx, &mut local.switchover);
        }

        if let Some(record) = &ctx.view.server.clone_record {
            return Some(state.become_rebuilding().step(ctx, local, record));
        }
        if let Some(outcome) = restore::suspend(ctx) {
            return Some(outcome.with_stance(Stance::Abstains).by(Rule::Restoring));
        }
        try_rule!(Rule::Seed, seed::step(ctx, &mut local.cloning));
        try_rule!(Rule::Detach, history::detach_self(ctx, &mut local.history));
        if let Some(outcome) = gtid_reset::step(ctx) {
            // A replica that remembered its running applier would take our stop for an operator's.
            *state = State::default();
            local.history.expect_reset();
            return Some(outcome.by(Rule::ResetGtids));
        }
        try_rule!(Rule::EndMaintenance, maintenance::end(ctx, Role::Replica));

        if let Some(cause) = vacancy::cause(ctx, &local.receiver) {
            return step_without_primary(ctx, state, local, cause);
        }

        let primary = ctx.other_primary()?;
        if let Some(election) = state.candidate() {
            try_rule!(Rule::LeaveElection, state::stop_fetch(ctx, election));
        }
        replica::step(ctx, state.become_replica(), local, primary)
    }

    /// Adds what the agent publishes and records in every role.
    fn complete(&mut self, ctx: &Context<'_>, Ruling { rule, mut outcome }: Ruling) -> Decision {
        self.add_due_hooks(ctx, &mut outcome);
        if let Some(action) = flushing::restore(ctx, &outcome) {
            outcome.actions.push(Action::Mysql(action));
        }
        outcome.withhold_retries(ctx);
        failsafe::record_decision(ctx, &mut self.local.receiver, &outcome);

        // To clients and monitoring, the leader of a standby is a replica.
        if outcome.role == Role::Primary && ctx.standby().is_some() {
            outcome.role = Role::Replica;
        }

        self.build_decision(ctx, rule, outcome)
    }

    /// Adds the hooks that must start now. They run alongside the other actions and do not delay them.
    fn add_due_hooks(&mut self, ctx: &Context<'_>, outcome: &mut Outcome) {
        let leading = self.state.candidate().and_then(Election::leading);
        if let Some(attempt) = pre_promote::due(ctx, leading) {
            outcome.actions.push(Action::RunHook(AwaitedHook::PrePromote(attempt)));
        }

        let demotion = self.local.switchover.demotion(ctx.now);
        if let Some(hook) = self.local.demotion_hooks.due(ctx, demotion) {
            outcome.actions.push(Action::RunHook(hook));
        }
    }

    /// Combines the outcome with the state that the agent's other tasks need. Also advances a primary's flow control.
    fn build_decision(&mut self, ctx: &Context<'_>, rule: Rule, mut outcome: Outcome) -> Decision {
        // The container does what the hints would ask of an operator.
        if setup::is_local(ctx) {
            outcome.detail = Message::new(outcome.detail.text());
        }

        let heartbeat_write = ctx.may_write() && ctx.writable() && !self.local.switchover.is_disabling_writes();
        let commit_delay = match &mut self.state {
            State::Primary(primary) => primary.flow_control.step(ctx, heartbeat_write),
            _ => Duration::ZERO,
        };
        let suspects = match &self.state {
            State::Replica(replica) => replica.checks.and_then(|checks| checks.suspects(ctx)),
            _ => None,
        };
        let lag = self.lag_method(ctx);

        // The lease keeper never clears `writes_enabled` during a lease, so a decision that predates the lease is
        // harmless. An inherited lease must not count, or a new claim would record `writes_enabled` before the old
        // lease expires.
        let lease = ctx.view.lease.as_ref();
        let has_enabled_writes = lease.is_some_and(|lease| lease.writes_enabled && !lease.inherited);

        Decision {
            rule,
            epoch: lease.map_or(0, |lease| lease.epoch),
            heartbeat_write,
            commit_delay,
            want_writes_enabled: outcome.enables_writes || has_enabled_writes,
            may_acknowledge: acks::allowed(ctx),
            non_sync: non_sync::is_local(ctx),
            pause: self.local.pause.clone(),
            watermark_limit: history::watermark_limit(ctx),
            last_seen_epoch: policy::last_seen_epoch(ctx, &self.local.epochs),
            last_primary_epoch: self.local.epochs.last_primary_epoch,
            failsafe_window: ctx.connected().map(|_| failsafe::window(ctx)),
            acknowledged_until: failsafe_deadline(ctx),
            ineligible: problems::local_problems(ctx, &self.local.eligibility),
            lacks_rows: problems::missing_rows(ctx, &self.local.eligibility).is_some(),
            receives_nothing: self.local.eligibility.progress.receives_nothing(),
            io_stall: self.local.eligibility.progress.io_stall(),
            freshness: self.local.freshness.get(),
            unmanaged: unmanaged::report(ctx),
            pre_promote_result: pre_promote::record(ctx),
            target_probed_at: switchover::target_probed_at(ctx),
            lag,
            leads_standby: ctx.standby().is_some() && ctx.term().is_some(),
            link: ctx
                .link()
                .and_then(|link| standby::report::of_holder(ctx, link, current_lag(ctx, lag))),
            standby_grace: self.local.witness.grace_left(ctx),
            standby_grace_end: self.local.witness.end_for_holder(ctx),
            suspects,
            cooled_down_epoch: policy::cooled_down_epoch(ctx, &self.local.epochs),
            outcome,
        }
    }

    /// Returns how the local server's replication lag is measured.
    fn lag_method(&self, ctx: &Context<'_>) -> Lag {
        if standby::lag::applies(ctx) {
            return Lag::Sampled(self.local.source_samples.lag(ctx.now));
        }

        let primary_interval = ctx.primary_intervals().heartbeat();
        Lag::ByHeartbeat(primary_interval.max(ctx.view.config.heartbeat_interval))
    }
}

/// Returns the local server's replication lag, or `None` if it is unknown.
fn current_lag(ctx: &Context<'_>, method: Lag) -> Option<Duration> {
    let (facts, read_at) = ctx.view.server.facts.as_ref()?;
    method.of(facts, ctx.now.since(*read_at))
}

/// Runs the step of an agent that holds the lease.
fn step_with_lease(ctx: &Context<'_>, state: &mut State, local: &mut LocalState, term: Term<'_>) -> Ruling {
    if promotion::is_needed(ctx, &term.topology.record) {
        let ruling = state.become_promoting(ctx, term).step(ctx, local, term);
        return primary::beside_promotion(ctx, local, term, ruling);
    }

    let history = match state {
        State::Promoting(promotion) => promotion::record_history(ctx, promotion, term.topology),
        _ => None,
    };
    let primary = state.become_primary(ctx);
    try_rule!(Rule::RecordHistory, history);
    primary.step(ctx, local, term)
}

/// Runs the step of an agent that sees no primary.
fn step_without_primary(ctx: &Context<'_>, state: &mut State, local: &mut LocalState, cause: Reason) -> Option<Ruling> {
    if let Some(outcome) = vacancy::paused(ctx) {
        state.become_replica();
        return Some(outcome.by(Rule::Paused));
    }

    try_rule!(Rule::AwaitRestore, restore::await_new_data(ctx));
    try_rule!(Rule::AwaitRenewal, vacancy::await_renewal(ctx, &local.receiver));
    try_rule!(Rule::AwaitPreVotes, vacancy::await_pre_votes(ctx, local));
    if let Some(handover) = source::pending_handover(ctx, &local.switchover) {
        let outcome = source::await_handover(ctx, state.become_replica(), local, handover);
        return Some(outcome.by(Rule::AwaitHandover));
    }

    let election = state.become_candidate(ctx, cause);
    if let Some(ruling) = election::step_without_vote(ctx, election, local, cause) {
        return Some(ruling);
    }
    if let Some(outcome) = vacancy::await_permission(ctx, local) {
        // Any earlier progress as the election leader no longer counts.
        state.become_replica();
        return Some(outcome.by(Rule::AwaitPermission));
    }

    election::step(ctx, election, local, cause)
}

/// Checks a decision's invariants, in release builds too. A violation stops the agent, which fences the server.
fn assert_safe(ctx: &Context<'_>, decision: &Decision) {
    for action in &decision.outcome.actions {
        match action {
            Action::Mysql(MysqlAction::EnableWrites { not_after, .. }) => {
                assert_may_enable_writes(ctx, *not_after);
                assert_flushing_restored(ctx);
            }
            Action::Write(write) if write.purpose == Purpose::Claim => assert_flushing_restored(ctx),
            Action::StartUnit => assert_may_start_mysqld(ctx),
            Action::Mysql(MysqlAction::Clone(_)) => assert_may_clone(ctx),
            _ => {}
        }
    }

    assert!(
        !decision.heartbeat_write || ctx.may_write(),
        "invariant: only a server that is allowed to be writable writes the heartbeat"
    );
}

fn assert_may_enable_writes(ctx: &Context<'_>, not_after: Moment) {
    assert!(
        ctx.is_active_side(),
        "invariant: a standby or a superseded cluster never enables writes"
    );

    let lease = ctx.lease().expect("invariant: enabling writes requires a valid lease");
    assert!(
        lease.writes_enabled && not_after < lease.until,
        "invariant: enabling writes requires a lease marked opened and a deadline before its expiry"
    );
}

fn assert_flushing_restored(ctx: &Context<'_>) {
    assert!(
        !flushing::is_relaxed(ctx),
        "invariant: a claim and enabling writes require restored log flushing"
    );
}

fn assert_may_start_mysqld(ctx: &Context<'_>) {
    let server = &ctx.view.server;
    assert!(
        server.termination.is_some() && server.is_down() && !policy::pause_requested(ctx),
        "invariant: mysqld is started only after a fence or clone stopped it, and never during a pause"
    );
}

fn assert_may_clone(ctx: &Context<'_>) {
    let is_read_only = ctx.facts().is_some_and(|facts| facts.super_read_only);
    let has_role_or_vote = ctx.own_master().is_some() || ctx.may_write() || ctx.own_locks().next().is_some();
    let is_retry = ctx.view.server.clone_record.is_some();
    let is_relied_on = ctx
        .topology()
        .is_none_or(|topology| preconditions::is_relied_on(ctx, &topology.record));

    assert!(
        is_read_only && !has_role_or_vote && (is_retry || !is_relied_on),
        "invariant: a clone requires a read-only server outside the sync set, with no lease or vote"
    );
}
