//! The phases of a replica, and the checks that lead from one to the next.
//!
//! Every step makes the checks anew. Each returns the evidence that the next one takes, or the phase in which it holds
//! the server. Only this module can build evidence.

use super::available::Available;
use super::state::Replica;
use super::{diverged, encryption, errors, heartbeats, rejoining, repair, retry_options, source, stale_connection};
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
    SettingRetryOptions,
    /// The channel is in clear text, although every member offers TLS.
    Encrypting,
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

/// Checks that the agent may change the replication channel.
fn managed<'a>(server: Available<'a>, local: &LocalState) -> Result<Managed<'a>, Phase<'a>> {
    let ctx = server.ctx;

    if let Some(pending) = rejoining::due_clone(server, local) {
        return Err(Phase::PreparingClone(pending));
    }
    if let Some(outcome) = acks::disable(ctx) {
        return Err(Phase::DisablingAcks(outcome));
    }
    if let Some(entry) = repair::maintenance_hold(server, local) {
        return Err(Phase::InMaintenance(entry));
    }
    if let Some(outcome) = history::on_replica(ctx) {
        return Err(Phase::Detached(outcome));
    }

    let has_until = ctx.channel().is_some_and(|channel| channel.until);
    if has_until && ctx.view.server.rejoin.is_none() {
        return Err(Phase::StoppingAtUntil);
    }

    Ok(Managed(server))
}

/// Checks that the server may attach to its source automatically.
fn cleared<'a>(
    Managed(server): Managed<'a>,
    replica: &mut Replica,
    local: &mut LocalState,
) -> Result<Cleared<'a>, Phase<'a>> {
    let Available { ctx, upstream, .. } = server;

    if let Some(outcome) = heartbeats::copy_to_primary(ctx, local, upstream.primary) {
        return Err(Phase::CopyingHeartbeats(outcome));
    }
    if let Some(request) = rejoining::due_request(server, local) {
        return Err(Phase::Rejoining(request));
    }
    if rejoining::is_non_member(ctx) {
        // The primary adds only a server that replicates, and our own heartbeat must not prevent that.
        let is_stopped_by_heartbeat = ctx.channel().is_some_and(|channel| channel.heartbeat_conflict);
        if is_stopped_by_heartbeat
            && server.is_receiving()
            && ctx.view.server.errant.is_empty()
            && let Some(outcome) = repair::repair_replication(ctx, replica, local, upstream)
        {
            return Err(Phase::Repairing(outcome));
        }
        return Err(Phase::NonMember);
    }

    if !ctx.view.server.errant.is_empty() {
        return Err(Phase::Diverged);
    }
    if let Some(outcome) = diverged::request_comparison(server, replica) {
        return Err(Phase::Comparing(outcome));
    }

    if rejoining::needs_request(server, replica, local) {
        return Err(Phase::AwaitingRejoin);
    }
    if let Some(backup) = repair::backup_hold(server) {
        return Err(Phase::AwaitingBackup(backup));
    }

    Ok(Cleared(server))
}

/// Checks that the channel has the right source, and needs no restart.
fn attached<'a>(
    Cleared(server): Cleared<'a>,
    replica: &mut Replica,
    local: &LocalState,
) -> Result<Attached<'a>, Phase<'a>> {
    let Available { ctx, upstream, .. } = server;

    if let Some(outcome) = repair::repair_replication(ctx, replica, local, upstream) {
        return Err(Phase::Repairing(outcome));
    }
    if source::needs_change(server.facts, upstream) {
        if local.may_still_commit(ctx) {
            return Err(Phase::FencingFormerPrimary);
        }
        return Err(Phase::ChangingSource);
    }

    Ok(Attached(server))
}

/// Checks that the channel acknowledges if it should, delivers transactions and reports no error.
fn replicating<'a>(
    Attached(server): Attached<'a>,
    replica: &mut Replica,
    local: &LocalState,
) -> Result<Replicating<'a>, Phase<'a>> {
    let Available { ctx, upstream, .. } = server;
    let growth = &local.receiver.growth;

    let enable_acks = acks::reconcile(ctx);
    let reconnects_anyway = enable_acks.is_some();
    if retry_options::are_due(server, reconnects_anyway) {
        return Err(Phase::SettingRetryOptions);
    }
    if let Some(outcome) = enable_acks {
        return Err(Phase::EnablingAcks(outcome));
    }
    if let Some(outcome) = stale_connection::reconnect(ctx, &mut replica.silence, growth, upstream.primary) {
        return Err(Phase::Reconnecting(outcome));
    }
    if let Some(outcome) = errors::report(ctx, replica, upstream) {
        return Err(Phase::Broken(outcome));
    }
    if encryption::is_due(server) {
        return Err(Phase::Encrypting);
    }

    Ok(Replicating(server))
}
