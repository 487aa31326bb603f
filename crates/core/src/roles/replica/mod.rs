//! The replica role: replicates from the primary, or reports why not.
//!
//! [`step`] is the entry point. [`phase`] determines which phase a replica is in, and [`run_phase`] says what it does
//! there. [`upkeep`] runs beside them.

mod available;
mod cascade;
mod diverged;
mod encryption;
mod errors;
mod heartbeats;
mod phase;
pub(crate) mod probe;
mod rejoining;
mod repair;
mod retry_options;
pub(crate) mod source;
mod stale_connection;
pub(crate) mod state;
mod steady;

use self::available::Available;
use self::phase::{Phase, Replicating};
use self::state::Replica;
use super::election::takeover;
use crate::context::Context;
use crate::decision::{Ruling, try_rule};
use crate::durability::{history, plugins};
use crate::eligibility::non_sync;
use crate::local_state::LocalState;
use crate::model::action::{Action, Op, Purpose, Write};
use crate::model::records::{Master, Topology};
use crate::model::rule::Rule;
use crate::plan::Plan;
use crate::quorum;
use crate::verification::unverified;

/// Replicates from `primary`, or reports why not. `None`, which makes the controller wait, if `topology` has not been
/// read.
pub(crate) fn step(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &mut LocalState,
    primary: &Master,
) -> Option<Ruling> {
    // The only phase in which the upkeep pauses. It takes one statement and one write.
    try_rule!(
        Rule::LeaveElection,
        steady::disconnect_clients(ctx, &mut local.switchover)
    );
    try_rule!(Rule::LeaveElection, steady::withdraw_vote(ctx));

    if !ctx.healthy() {
        let ruling = steady::await_server(ctx, local);
        return Some(upkeep(ctx, local, ruling, None));
    }
    if let Some(ruling) = watch_primary(ctx, replica, local) {
        return Some(upkeep(ctx, local, ruling, None));
    }

    let upstream = &cascade::choose(ctx, &mut replica.cascade, primary);
    let server = Available {
        ctx,
        facts: ctx.facts()?,
        topology: &ctx.topology()?.record,
        upstream,
    };

    source::finish_demotion(server, replica, local);
    let checked = phase::check(server, replica, local);
    let replicating = checked.as_ref().ok().copied();
    let phase = match checked {
        Ok(evidence) => Phase::Replicating(evidence),
        Err(phase) => phase,
    };

    let ruling = run_phase(server, replica, local, phase);
    Some(upkeep(ctx, local, ruling, replicating))
}

/// Returns what a replica does in `phase`.
fn run_phase(server: Available<'_>, replica: &mut Replica, local: &mut LocalState, phase: Phase<'_>) -> Ruling {
    let ctx = server.ctx;

    match phase {
        // A server that is leaving the sync set stops acknowledging, whatever holds it afterwards.
        Phase::PreparingClone(pending) => rejoining::start_clone(server, local, &pending).by(Rule::StartClone),
        Phase::DisablingAcks(outcome) => outcome.by(Rule::DisableAcks),

        // The agent must not touch the channel.
        Phase::InMaintenance(entry) => repair::await_maintenance(ctx, replica, local, entry).by(Rule::InMaintenance),
        Phase::Detached(outcome) => outcome.by(Rule::Detached),
        Phase::StoppingAtUntil => repair::respect_until().by(Rule::RepairReplication),

        // Only a member without errant transactions attaches automatically. Each attempt here compares GTIDs first.
        Phase::CopyingHeartbeats(outcome) => outcome.by(Rule::CopyHeartbeats),
        Phase::Rejoining(request) => rejoining::rejoin(server, replica, local, request).by(Rule::Rejoin),
        Phase::NonMember => rejoining::report_non_member(server).by(Rule::NonMember),
        Phase::Diverged => diverged::report(server, replica, local).by(Rule::Diverged),
        Phase::Comparing(outcome) => outcome.by(Rule::CompareGtids),
        Phase::AwaitingRejoin => rejoining::await_request(ctx).by(Rule::AwaitRejoin),
        Phase::AwaitingBackup(text) => repair::await_backup(server, replica, text).by(Rule::RepairReplication),

        // The agent starts both threads on the right source.
        Phase::Repairing(outcome) => outcome.by(Rule::RepairReplication),
        Phase::FencingFormerPrimary => source::fence_former_primary().by(Rule::ChangeSource),
        Phase::ChangingSource => source::attach(server, replica, local).by(Rule::ChangeSource),

        // The channel acknowledges if it should, and delivers.
        Phase::SettingRetryOptions => retry_options::set(server).by(Rule::ChangeSource),
        Phase::Encrypting => encryption::encrypt(server).by(Rule::ChangeSource),
        Phase::EnablingAcks(outcome) => steady::change_account_before(server, replica, outcome).by(Rule::ReconcileAcks),
        Phase::Reconnecting(outcome) => outcome.by(Rule::Reconnect),
        Phase::Broken(outcome) => outcome.by(Rule::ReplicationBroken),
        Phase::Replicating(evidence) => steady::maintain(evidence, replica, local),
    }
}

/// Prepares a voter for the loss of the primary, in every phase. A ruling suspends the phase: a check needs the MySQL
/// executor at once, and nothing may restart an IO thread that was stopped early.
fn watch_primary(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Ruling> {
    if non_sync::is_local_outside_sync_set(ctx) {
        return None;
    }

    if let Some(ruling) = takeover::step(ctx, &mut replica.checks, local) {
        return Some(ruling);
    }
    try_rule!(Rule::ProbePrimary, probe::check_primary(ctx, replica, local));
    None
}

/// Runs every rule of the upkeep beside the procedure's ruling, `lead`.
fn upkeep(ctx: &Context<'_>, local: &mut LocalState, lead: Ruling, replicating: Option<Replicating<'_>>) -> Ruling {
    let is_urgent = lead.outcome.urgent;
    let mut plan = Plan::new(ctx, lead);

    // Any remaining vote was outdated by the winner's claim. Its removal must not delay the first acknowledgement.
    if let Some(ops) = quorum::withdraw_ops(ctx) {
        plan.act(Action::Write(Write {
            purpose: Purpose::Withdraw,
            ops,
        }));
    }

    // Commits may be waiting for an urgent procedure, which needs the MySQL executor to stay free.
    if is_urgent {
        return plan.beside_procedure();
    }

    if let Some(topology) = ctx.topology()
        && let Some(next) = suspicion(ctx, local, &topology.record)
    {
        plan.act(Action::Write(Write {
            purpose: Purpose::Members,
            ops: vec![Op::set_topology(next, topology.version)],
        }));
    }

    // These restart the applier or write to a binary log, so they run only while the server replicates normally.
    if let Some(replicating) = replicating {
        let lift_read_only = true;
        let load_plugins = plugins::load(ctx, &mut local.loading, &local.eligibility.progress, lift_read_only);
        plan.mysql(load_plugins);
        plan.mysql(steady::reconcile_no_ops(replicating));
        plan.mysql(steady::prepare_switchover(replicating));
    }

    plan.mysql(steady::persist_read_only(ctx));
    plan.beside_procedure()
}

/// Returns `topology` with a new reason to suspect the data, if this server has shown one.
fn suspicion(ctx: &Context<'_>, local: &LocalState, topology: &Topology) -> Option<Topology> {
    if let Some(next) = history::unlogged_writes(ctx, &local.history, topology) {
        return Some(next);
    }
    if let Some(next) = history::data_conflict(ctx, topology) {
        return Some(next);
    }

    // A write would invalidate the votes of an election.
    topology.primary.as_ref()?;
    unverified::after_session_on_replica(topology, ctx.me(), ctx.view.server.unlogged_write_at.as_ref()?)
}
