//! The roles of the agent that holds `master` and the lease.

mod old_primary;
pub(crate) mod promotion;
mod read_only;
mod standby_leader;
mod steady;
pub(crate) mod step_down;
mod writes;

use self::steady::Upkeep;
use crate::context::{Context, Term};
use crate::decision::{Ruling, try_rule};
use crate::durability::counters::Counters;
use crate::durability::eviction::{self, Evictions};
use crate::durability::state::SyncState;
use crate::durability::{deadlock, history, semi_sync, settings, sync_set, unmanaged};
use crate::flow_control::FlowControl;
use crate::local_state::LocalState;
use crate::model::rule::Rule;
use crate::model::time::Moment;
use crate::plan::Plan;
use crate::switchover;

/// The role of the published primary. Its state lasts for one term.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Primary {
    sync: SyncState,
    evictions: Evictions,
    /// The commit delay. The controller updates it after every decision, whichever rule made it.
    pub(crate) flow_control: FlowControl,
}

impl Primary {
    /// Returns the state of a server whose promotion was published `at` this time.
    pub(crate) fn promoted(at: Moment) -> Self {
        Self {
            sync: SyncState::promoted(at),
            ..Self::default()
        }
    }

    /// Keeps the primary writable and its commits protected, or gives up the role.
    ///
    /// The upkeep runs beside the procedure. It pauses only during a fence, a release, the write that records a broken
    /// GTID history, and the end of a switchover ([`switchover::is_exclusive`]).
    pub(crate) fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        if let Some(link) = ctx.standby() {
            return standby_leader::step(ctx, &mut self.sync, local, term, link);
        }

        match self.procedure(ctx, local, term) {
            Some(ruling) if ruling.outcome.exclusive => ruling,
            Some(ruling) => self.upkeep(ctx, local, term, ruling).beside_procedure(),
            None => {
                let steady = steady::status(ctx, local, term.topology).by(Rule::SteadyPrimary);
                self.upkeep(ctx, local, term, steady).in_steady_state()
            }
        }
    }

    /// Returns the ruling of the first procedure that is under way, or `None` in the steady state.
    fn procedure(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Ruling> {
        if let Some(ruling) = step_down::step(ctx, local, term) {
            return Some(ruling);
        }
        try_rule!(
            Rule::Detach,
            history::on_primary(ctx, &mut local.history, &mut self.sync, &mut local.acks)
        );

        if let Some(mut ruling) = switchover::step(ctx, &mut local.switchover) {
            ruling.outcome.exclusive = switchover::is_exclusive(ctx, &local.switchover);
            return Some(ruling);
        }

        try_rule!(Rule::Republish, read_only::republish(ctx, term.topology));
        try_rule!(Rule::PrimaryReadOnly, read_only::handle(ctx, local, term));
        None
    }

    /// Runs every rule of the upkeep. Each checks for itself what it needs, such as a writable server.
    fn upkeep<'a>(&mut self, ctx: &'a Context<'a>, local: &mut LocalState, term: Term<'_>, lead: Ruling) -> Plan<'a> {
        let mut plan = Plan::new(ctx, lead);
        plan.add(Rule::WithdrawWinningVote, steady::withdraw_vote(ctx));

        semi_sync::count_acks(ctx, &mut self.sync, &mut local.acks);
        self.keep_commits_durable(ctx, local, &mut plan);
        self.maintain_sync_set(ctx, &local.acks, &mut plan);

        steady::maintain_records(ctx, local, term, Upkeep::Membership, &mut plan);
        steady::maintain_server(ctx, local, term.topology, &mut plan);
        old_primary::retry_fence(ctx, local, &mut plan);
        plan.mysql(eviction::end_login_delays(ctx));
        plan
    }

    /// Keeps semi-sync as `topology` records it, and releases commits that are blocked.
    fn keep_commits_durable(&mut self, ctx: &Context<'_>, local: &mut LocalState, plan: &mut Plan<'_>) {
        let sync = &mut self.sync;
        let acks = &mut local.acks;
        let tracker = &mut local.unmanaged;

        // First, because an action that the deadlock blocks would keep the executor.
        plan.add(Rule::BreakDeadlock, deadlock::resolve(ctx, sync, tracker));
        plan.add(Rule::Readmit, eviction::readmit(ctx));
        plan.add(Rule::ChangeDurability, settings::change_mode(ctx, sync, tracker));
        plan.add(Rule::ChangeAckCount, settings::change_ack_count(ctx, sync, tracker));
        plan.add(Rule::Degrade, semi_sync::degrade(ctx, sync, acks));
        plan.add(Rule::DisconnectUnmanaged, unmanaged::disconnect_stalled(ctx, tracker));
        plan.add(Rule::WriteMarker, semi_sync::write_marker(ctx, sync));
        plan.add(Rule::EnforceSemiSync, semi_sync::enforce(ctx, tracker));
        plan.add(Rule::RestoreSemiSync, semi_sync::restore(ctx, sync, acks, tracker));

        plan.report(semi_sync::describe_wait(ctx));
        plan.report(semi_sync::describe(ctx));
        plan.report(settings::describe(ctx));
    }

    /// Removes members that no longer acknowledge from the sync set, and records what elections need about the rest.
    fn maintain_sync_set(&mut self, ctx: &Context<'_>, acks: &Counters, plan: &mut Plan<'_>) {
        let Self { sync, evictions, .. } = self;
        plan.add(Rule::RetireMember, sync_set::retire(ctx, sync, acks));
        plan.add(Rule::RemoveRetiredMember, sync_set::remove(ctx, sync));
        plan.add(Rule::RecordIncarnation, sync_set::record_incarnation(ctx, sync));

        plan.add(Rule::RecordAccounts, eviction::record_accounts(ctx));
        plan.add(Rule::Evict, eviction::evict(ctx, evictions));
        plan.add(Rule::RecoverEvictions, eviction::recover_locks(ctx, evictions));
        plan.report(eviction::describe(ctx));
    }
}

/// Runs the upkeep of `topology` beside a promotion that is not under way, as when mysqld is down during a pause.
pub(crate) fn beside_promotion(ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>, ruling: Ruling) -> Ruling {
    if ruling.outcome.urgent {
        return ruling;
    }

    let mut plan = Plan::new(ctx, ruling);
    plan.add(Rule::WithdrawWinningVote, steady::withdraw_vote(ctx));
    steady::maintain_records(ctx, local, term, Upkeep::Reads, &mut plan);
    old_primary::retry_fence(ctx, local, &mut plan);
    plan.beside_procedure()
}
