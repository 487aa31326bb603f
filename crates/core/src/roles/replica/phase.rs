//! The phases of a replica, and the checks that lead from one to the next.
//!
//! Every step makes the checks anew. Each returns the evidence that the next one takes, or the phase in which it holds
//! the server. Only this module can build evidence.

use super::available::Available;
use super::state::Replica;
use super::{diverged, errors, heartbeats, rejoining, repair, source, stale_connection};
use crate::decision::Outcome;
use crate::durability::{acks, history};
use crate::local_state::LocalState;
use crate::model::message::Message;
use crate::model::records::Maintenance;
use crate::model::rejoin::RejoinRequest;
use crate::recovery::preconditions::PendingClone;

/// Evidence that the agent may change the channel: no operator holds it, and both GTID histories are intact.
struct Managed<'a>(Available<'a>);

/// Evidence that the server may attach without an operator's request.
struct Cleared<'a>(Available<'a>);

/// Evidence that the channel has the right source, and needs no restart.
struct Attached<'a>(Available<'a>);

/// Evidence that the channel reports no error, and acknowledges if it should.
#[derive(Clone, Copy)]
pub(super) struct Replicating<'a>(Available<'a>);

impl<'a> Replicating<'a> {
    pub(super) fn server(self) -> Available<'a> {
        self.0
    }
}

/// What a replica is doing, in the order of the checks. A phase that has steps of its own carries the current one.
pub(super) enum Phase<'a> {
    PreparingClone(PendingClone<'a>),
    DisablingAcks(Outcome),
    InMaintenance(&'a Maintenance),
    Detached(Outcome),
    /// An operator has started the applier with `UNTIL`.
    StoppingAtUntil,
    CopyingHeartbeats(Outcome),
    Rejoining(&'a RejoinRequest),
    NonMember,
    Diverged,
    Comparing(Outcome),
    /// Replication is stopped, and `rejoin.policy` is manual.
    AwaitingRejoin,
    /// A backup, which the text describes, has stopped the applier.
    AwaitingBackup(Message),
    Repairing(Outcome),
    /// Commits from this server's time as the primary may still be waiting. A clone, maintenance and `rejoin` let
    /// it through to this phase first.
    FencingFormerPrimary,
    ChangingSource,
    EnablingAcks(Outcome),
    Reconnecting(Outcome),
    Broken(Outcome),
    Replicating(Replicating<'a>),
}

/// Returns the evidence that the server replicates, or the phase of the first check that does not pass.
pub(super) fn check<'a>(
    server: Available<'a>,
    replica: &mut Replica,
    local: &mut LocalState,
) -> Result<Replicating<'a>, Phase<'a>> {
    let managed = managed(server, local)?;
    let cleared = cleared(managed, replica, local)?;
    let attached = attached(cleared, replica, local)?;
    replicating(attached, replica, local)
}

fn managed<'a>(server: Available<'a>, local: &LocalState) -> Result<Managed<'a>, Phase<'a>> {
    let ctx = server.ctx;
    hold(rejoining::due_clone(server, local).map(Phase::PreparingClone))?;
    hold(acks::disable(ctx).map(Phase::DisablingAcks))?;
    hold(repair::maintenance_hold(server, local).map(Phase::InMaintenance))?;
    hold(history::on_replica(ctx).map(Phase::Detached))?;
    let has_until = ctx.channel().is_some_and(|channel| channel.until);
    hold((has_until && ctx.view.server.rejoin.is_none()).then_some(Phase::StoppingAtUntil))?;
    Ok(Managed(server))
}

fn cleared<'a>(managed: Managed<'a>, replica: &mut Replica, local: &mut LocalState) -> Result<Cleared<'a>, Phase<'a>> {
    let server @ Available { ctx, upstream, .. } = managed.0;
    hold(heartbeats::copy_to_primary(ctx, local, upstream.primary).map(Phase::CopyingHeartbeats))?;
    hold(rejoining::due_request(server, local).map(Phase::Rejoining))?;
    hold(rejoining::is_non_member(ctx).then_some(Phase::NonMember))?;
    hold((!ctx.view.server.errant.is_empty()).then_some(Phase::Diverged))?;
    hold(diverged::compare(server, replica).map(Phase::Comparing))?;
    hold(rejoining::needs_request(server, replica, local).then_some(Phase::AwaitingRejoin))?;
    hold(repair::backup_hold(server).map(Phase::AwaitingBackup))?;
    Ok(Cleared(server))
}

fn attached<'a>(cleared: Cleared<'a>, replica: &mut Replica, local: &LocalState) -> Result<Attached<'a>, Phase<'a>> {
    let server @ Available {
        ctx, facts, upstream, ..
    } = cleared.0;
    hold(repair::repair_replication(ctx, replica, local, upstream).map(Phase::Repairing))?;
    match source::needs_change(facts, upstream) {
        true if local.may_still_commit(ctx) => Err(Phase::FencingFormerPrimary),
        true => Err(Phase::ChangingSource),
        false => Ok(Attached(server)),
    }
}

fn replicating<'a>(
    Attached(server): Attached<'a>,
    replica: &mut Replica,
    local: &LocalState,
) -> Result<Replicating<'a>, Phase<'a>> {
    let Available { ctx, upstream, .. } = server;
    hold(acks::reconcile(ctx).map(Phase::EnablingAcks))?;
    let growth = &local.receiver.growth;
    hold(stale_connection::reconnect(ctx, &mut replica.silence, growth, upstream.primary).map(Phase::Reconnecting))?;
    hold(errors::report(ctx, replica, upstream).map(Phase::Broken))?;
    Ok(Replicating(server))
}

/// Ends the checks in `phase`, if there is one.
fn hold(phase: Option<Phase<'_>>) -> Result<(), Phase<'_>> {
    phase.map_or(Ok(()), Err)
}
