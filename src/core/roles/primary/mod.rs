//! The roles of the agent that holds `master` and the lease.

mod old_primary;
pub(crate) mod promotion;
mod read_only;
mod steady;
mod step_down;
mod writes;

use std::collections::BTreeMap;

use crate::core::admin::maintenance;
use crate::core::context::{Context, Term};
use crate::core::decision::{Ruling, try_rule};
use crate::core::durability::eviction::{self, Evictions};
use crate::core::durability::state::SyncState;
use crate::core::durability::unmanaged::{self, Tracker};
use crate::core::durability::{history, semi_sync, settings, sync_set, zones};
use crate::core::flow_control::FlowControl;
use crate::core::local_state::LocalState;
use crate::core::records::topology;
use crate::core::switchover;
use crate::model::action::{Op, Path};
use crate::model::records::{Role, Topology};
use crate::model::rule::Rule;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;

/// The role of the published primary. Its state lasts for one term.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Primary {
    sync: SyncState,
    evictions: Evictions,
    /// Members without a server report, and since when.
    unreported_since: BTreeMap<String, Moment>,
    /// Steps after every decision, whichever rule made it.
    pub flow_control: FlowControl,
}

impl Primary {
    /// Returns the state of a primary that has just been adopted or promoted. No acknowledgement has been missed yet.
    pub fn new_term(promoted_at: Option<Moment>) -> Self {
        Self { sync: SyncState::new_term(promoted_at), ..Self::default() }
    }

    /// Keeps the primary writable and its commits protected, or gives up the role.
    pub fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        if let Some(ruling) = step_down::step(ctx, local, term) {
            return ruling;
        }
        try_rule!(Rule::Detach, history::on_primary(ctx, &mut local.history, &mut self.sync));
        match switchover::step(ctx, &mut local.switchover) {
            Some(procedure) if switchover::is_exclusive(ctx, &local.switchover) => procedure,
            Some(procedure) if !procedure.outcome.actions.is_empty() => procedure,
            // The executors are free while the switchover waits.
            Some(procedure) => match self.upkeep(ctx, local, term) {
                Ruling { rule, outcome } if !outcome.actions.is_empty() => outcome.urgent().by(rule),
                _ => procedure,
            },
            None => {
                try_rule!(Rule::Republish, read_only::republish(ctx, term.topology));
                try_rule!(Rule::PrimaryReadOnly, read_only::handle(ctx, local, term));
                self.upkeep(ctx, local, term)
            }
        }
    }

    /// Keeps commits protected and the members' states true.
    fn upkeep(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        try_rule!(Rule::WithdrawWinningVote, steady::withdraw_vote(ctx));
        if let Some(ruling) = self.maintain_sync_set(ctx, &mut local.unmanaged) {
            return ruling;
        }
        try_rule!(Rule::ExpirePause, steady::expire_pause(ctx, local));
        try_rule!(Rule::EndMaintenance, maintenance::end(ctx, Role::Primary));
        let members = self.update_members(ctx, term.topology);
        steady::maintain(ctx, local, term.topology, members).by(Rule::SteadyPrimary)
    }

    fn maintain_sync_set(&mut self, ctx: &Context<'_>, tracker: &mut Tracker) -> Option<Ruling> {
        let Self { sync, evictions, .. } = self;
        try_rule!(Rule::Readmit, eviction::readmit(ctx));
        semi_sync::count_acks(ctx, sync);
        try_rule!(Rule::ChangeDurability, settings::change_mode(ctx, sync, tracker));
        try_rule!(Rule::ChangeAckCount, settings::change_ack_count(ctx, sync, tracker));
        try_rule!(Rule::Degrade, semi_sync::degrade(ctx, sync));
        try_rule!(Rule::DisconnectUnmanaged, unmanaged::disconnect_stalled(ctx, tracker));
        try_rule!(Rule::WriteMarker, semi_sync::write_marker(ctx, sync));
        try_rule!(Rule::EnforceSemiSync, semi_sync::enforce(ctx, tracker));
        try_rule!(Rule::RestoreSemiSync, semi_sync::restore(ctx, sync, tracker));
        try_rule!(Rule::RetireMember, sync_set::retire(ctx, sync));
        try_rule!(Rule::RemoveRetiredMember, sync_set::remove(ctx, sync));
        try_rule!(Rule::RecordIncarnation, sync_set::record_incarnation(ctx, sync));
        try_rule!(Rule::RecordAccounts, eviction::record_accounts(ctx));
        try_rule!(Rule::Evict, eviction::evict(ctx, evictions));
        try_rule!(Rule::RecoverEvictions, eviction::recover_locks(ctx, evictions));
        None
    }

    /// Returns the transaction that records changed member states, if any.
    fn update_members(&mut self, ctx: &Context<'_>, topology: &Versioned<Topology>) -> Option<Vec<Op>> {
        // Only while healthy, or we would flap our own state to NA and back.
        if !(ctx.healthy() && ctx.writable() && ctx.leased()) {
            return None;
        }
        let enough_remote = zones::enough_in_other_zones(ctx, &self.sync.degrade);
        let next = topology::members_changed(&topology.record, ctx, &mut self.unreported_since, enough_remote)?;
        let mut ops = check_new_members(ctx, &topology.record, &next);
        ops.push(Op::set_topology(next, topology.version));
        Some(ops)
    }
}

/// Returns checks that each new member's agent is still registered. A stale snapshot could re-add one that just left.
fn check_new_members(ctx: &Context<'_>, before: &Topology, next: &Topology) -> Vec<Op> {
    let new = next.members.keys().filter(|name| !before.members.contains_key(*name));
    let agent = |name: &String| Some(Op::Check(Path::Agent(name.clone()), ctx.view.snapshot.agents.get(name)?.version));
    new.filter_map(agent).collect()
}
