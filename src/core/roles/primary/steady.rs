//! Routine work and status of an agent that holds the lease.

use std::time::Duration;

use super::old_primary;
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::durability::{eviction, history, plugins, semi_sync, settings};
use crate::core::eligibility::policy;
use crate::core::fencing::remote::RETRY_DELAY;
use crate::core::local_state::LocalState;
use crate::core::message::{incident, join};
use crate::core::quorum;
use crate::model::action::{MysqlAction, Op, Path, Purpose};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::server::Health;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;

/// Removes our votes from the election that we won.
pub(super) fn withdraw_vote(ctx: &Context<'_>) -> Option<Outcome> {
    let ops = quorum::withdraw_ops(ctx)?;
    Some(
        Outcome::wait(Role::Primary, Reason::Primary, "the election is over; withdrawing this server's vote")
            .write(Purpose::Withdraw, ops),
    )
}

/// The primary's steady state: persists settings, updates the members and reports status.
pub(super) fn maintain(
    ctx: &Context<'_>,
    local: &mut LocalState,
    topology: &Versioned<Topology>,
    members: Option<Vec<Op>>,
) -> Outcome {
    // There are no facts if the agent could never log in (see `after_restart`).
    if let Some(facts) = ctx.facts()
        && ctx.writable()
    {
        local.writable_incarnation = Some(facts.incarnation.clone());
    }
    let (reason, text) = match &ctx.view.server.health {
        Health::Blocked { by } => {
            (Reason::Blocked, format!("the primary keeps its role, but a write is blocked: {by}"))
        }
        Health::Slow { why } => (Reason::Blocked, format!("the primary is slow and keeps its role: {why}")),
        Health::Unreachable { why } => (Reason::Unhealthy, format!("the primary keeps its role: {why}")),
        Health::Unknown => (Reason::Starting, "waiting for the first response from the local MySQL server".to_owned()),
        Health::Healthy | Health::Failed { .. } => {
            (Reason::Primary, format!("primary of epoch {}", topology.record.epoch))
        }
    };
    let (reason, text) = history::describe_primary(ctx).map_or((reason, text), |why| (Reason::Blocked, why.to_owned()));
    let (reason, text) = match semi_sync::describe(ctx) {
        Some(detail) if reason == Reason::Primary => (Reason::Degraded, join(&text, &detail)),
        Some(detail) => (reason, join(&text, &detail)),
        None => (reason, text),
    };
    let text = settings::describe(ctx).map_or_else(|| text.clone(), |detail| join(&text, &detail));
    let text = eviction::describe(ctx).map_or_else(|| text.clone(), |detail| join(&text, &detail));
    let events = "scheduled events are still disabled; hint: look for running DDL, and see the agent's log";
    let text = if ctx.view.server.events_pending { join(&text, events) } else { text };
    let unfenced = old_primary::retry_fence(ctx, local);
    let (reason, text) = match &unfenced {
        Some((old, _)) => (
            if reason == Reason::Primary { Reason::OldPrimaryUnfenced } else { reason },
            join(
                &text,
                &format!(
                    "the old primary {old} may still be writable, retrying the fence every {} s; \
                     hint: no action is needed if that host is powered off",
                    RETRY_DELAY.as_secs()
                ),
            ),
        ),
        None => (reason, text),
    };
    let mut outcome = Outcome::wait(Role::Primary, reason, text);
    if let Some(since) = local.failsafe.entered_at.take_if(|_| ctx.leased()) {
        local.failsafe.resumed = Some(ctx.now);
        outcome = outcome.write(Purpose::Incident, vec![failsafe_incident(ctx, since)]);
    }
    if let Some(ops) = members {
        outcome = outcome.write(Purpose::Members, ops);
    }
    let retry = ctx.actions().failed_at().is_none_or(|at| ctx.now.since(at) > Duration::from_secs(10));
    let setup = ctx.facts().filter(|_| ctx.healthy() && retry).and_then(|facts| pending_setup(ctx, topology, facts));
    let load = if ctx.accepts_writes() {
        plugins::load(ctx, &mut local.loading, &local.eligibility.progress, false)
    } else {
        None
    };
    let action = load.or(setup).or(unfenced.and_then(|(_, fence)| fence));
    match action {
        Some(action) => outcome.mysql(action),
        None => outcome,
    }
}

/// Returns the next outstanding setup or cleanup action for a primary.
fn pending_setup(ctx: &Context<'_>, topology: &Versioned<Topology>, facts: &ServerFacts) -> Option<MysqlAction> {
    if !facts.persisted_read_only {
        Some(MysqlAction::PersistReadOnly)
    } else if !facts.heartbeat_table {
        Some(MysqlAction::CreateHeartbeatTable)
    } else {
        (ctx.writable() && has_leftover_channel(&topology.record, facts)).then_some(MysqlAction::RemoveSource)
    }
}

/// Returns an incident that records how long the failsafe kept the primary writable.
fn failsafe_incident(ctx: &Context<'_>, since: Moment) -> Op {
    let length = ctx.now.since(since).as_secs_f64();
    let detail = format!("ZooKeeper was unavailable; the failsafe kept the primary writable for {length:.1} s");
    incident(ctx, Reason::Failsafe, ctx.me(), detail)
}

/// Returns true if a stopped channel to another member can be removed. Any other channel belongs to the operator.
fn has_leftover_channel(topology: &Topology, facts: &ServerFacts) -> bool {
    // Wait for a replica to connect. Deleting and syncing files would delay the first acknowledgement.
    !facts.replicas.is_empty()
        && facts.channel.as_ref().is_some_and(|channel| {
            channel.io == IoThread::No && topology.members.values().any(|member| member.address == channel.source)
        })
}

/// Removes an expired pause. The primary that acknowledged it, or its successor, does this.
pub(super) fn expire_pause(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let pause = ctx.view.snapshot.pause.present()?;
    // If the lease carries the pause but `local` does not, `policy::acknowledge` has expired it.
    let in_lease = ctx.lease_node().is_some_and(|lease| lease.record.paused.as_ref() == Some(&pause.record.operation));
    let expired = pause.record.for_ms.is_some() && (in_lease || policy::is_over(ctx, pause));
    if !expired || local.pause.is_some() {
        return None;
    }
    let text = "the pause has expired; resuming normal operation";
    let ops = vec![Op::Delete(Path::Pause, pause.version)];
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Progress, ops))
}
