//! The replica role: replicates from the primary, or reports why not.

mod cascade;
mod diverged;
mod errors;
mod heartbeats;
pub(crate) mod probe;
mod rejoining;
pub mod repair;
pub(crate) mod source;
mod stale_connection;
pub(crate) mod state;
mod steady;

use self::cascade::Bypass;
use self::state::Replica;
use super::election::takeover;
use crate::context::Context;
use crate::decision::{Ruling, try_rule};
use crate::durability::{acks, history};
use crate::eligibility::non_sync;
use crate::local_state::LocalState;
use crate::model::action::{Action, Purpose, Write};
use crate::model::records::Master;
use crate::model::rule::Rule;
use crate::plan::Plan;
use crate::quorum;
use crate::recovery::restart;

/// Replicates from `primary`, or reports why not.
pub(crate) fn step(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &mut LocalState,
    primary: &Master,
) -> Option<Ruling> {
    try_rule!(
        Rule::LeaveElection,
        steady::disconnect_clients(ctx, &mut local.switchover).or_else(|| steady::withdraw_vote(ctx))
    );
    let procedure = replicate(ctx, replica, local, primary)?;
    // Commits may be waiting for an urgent procedure, which needs the MySQL executor to stay free.
    let is_waiting = !procedure.outcome.urgent;
    let mut plan = Plan::new(ctx, procedure);
    // Any remaining vote was outdated by the winner's claim. Its removal must not delay the first acknowledgement.
    if let Some(ops) = quorum::withdraw_ops(ctx) {
        plan.act(Action::Write(Write { purpose: Purpose::Withdraw, ops }));
    }
    if is_waiting {
        plan.mysql(steady::persist_read_only(ctx));
    }
    Some(plan.beside_procedure())
}

/// The procedure. Each rule is a precondition of those below it, so the first that applies decides.
fn replicate(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState, primary: &Master) -> Option<Ruling> {
    try_rule!(Rule::StartAsReplica, restart::as_replica(ctx, &mut local.restart));
    try_rule!(Rule::ReplicaUnavailable, steady::unavailable(ctx));
    // Only a voter prepares for an election.
    if !non_sync::is_local_outside(ctx) {
        if let Some(ruling) = takeover::step(ctx, &mut replica.checks, local) {
            return Some(ruling);
        }
        try_rule!(Rule::ProbePrimary, probe::check_primary(ctx, replica, local));
    }
    let upstream = &cascade::choose(ctx, &mut replica.cascade, primary);
    try_rule!(Rule::StartClone, rejoining::start_clone(ctx, local));
    try_rule!(Rule::DisableAcks, acks::disable(ctx));
    try_rule!(Rule::InMaintenance, repair::respect_maintenance(ctx, replica, local, upstream));
    try_rule!(Rule::Detached, history::on_replica(ctx));
    try_rule!(Rule::RepairReplication, repair::respect_until(ctx).filter(|_| ctx.view.server.rejoin.is_none()));
    try_rule!(Rule::CopyHeartbeats, heartbeats::copy_to_primary(ctx, local, primary));
    try_rule!(Rule::Rejoin, rejoining::on_request(ctx, replica, local, upstream));
    try_rule!(Rule::NonMember, rejoining::non_member(ctx, upstream));
    try_rule!(Rule::Diverged, diverged::report(ctx, replica, local, upstream));
    try_rule!(Rule::CompareGtids, diverged::compare(ctx, replica, upstream));
    try_rule!(Rule::AwaitRejoin, rejoining::await_request(ctx, replica, local, upstream));
    try_rule!(Rule::RepairReplication, repair::respect_backup(ctx, replica, upstream));
    try_rule!(Rule::RepairReplication, repair::repair_replication(ctx, replica, local, upstream));
    try_rule!(Rule::ChangeSource, source::change_if_needed(ctx, replica, local, upstream));
    try_rule!(Rule::ReconcileAcks, acks::reconcile(ctx));
    try_rule!(Rule::Reconnect, stale_connection::reconnect(ctx, &mut replica.silence, &local.receiver.growth, primary));
    try_rule!(Rule::ReplicationBroken, errors::report(ctx, replica, upstream));
    let steady = match upstream.bypass {
        None => Rule::SteadyReplica,
        Some(Bypass::Refused(_)) => Rule::RefuseSource,
        Some(Bypass::Fallback(_)) => Rule::BypassSource,
    };
    try_rule!(steady, steady::maintain(ctx, replica, local, upstream));
    None
}
