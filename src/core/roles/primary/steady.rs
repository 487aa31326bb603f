//! Routine work and status of an agent that holds the lease.

use std::time::Duration;

use super::old_primary;
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::durability::{eviction, history, plugins, semi_sync, settings};
use crate::core::eligibility::policy;
use crate::core::fencing::remote::RETRY_DELAY;
use crate::core::local_state::LocalState;
use crate::core::message::{join, record_incident};
use crate::core::quorum;
use crate::model::action::{MysqlAction, Op, Path, Purpose};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::server::Health;
use crate::model::snapshot::Versioned;

/// Removes our votes from the election that we won.
pub(super) fn withdraw_vote(ctx: &Context<'_>) -> Option<Outcome> {
    let ops = quorum::withdraw_ops(ctx)?;
    let text = "the election is over; withdrawing this server's vote";
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Withdraw, ops))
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
    let (degraded, unfenced) = (semi_sync::describe(ctx), old_primary::retry_fence(ctx, local));
    let reason = match reason {
        Reason::Primary if degraded.is_some() => Reason::Degraded,
        Reason::Primary if unfenced.is_some() => Reason::OldPrimaryUnfenced,
        reason => reason,
    };
    let events = "scheduled events are still disabled; hint: look for running DDL, and see the agent's log";
    let events = ctx.view.server.events_pending.then(|| events.to_owned());
    let old_primary = unfenced.as_ref().map(|(old, _)| {
        format!(
            "the old primary {old} may still be writable, retrying the fence every {} s; \
             hint: no action is needed if that host is powered off",
            RETRY_DELAY.as_secs()
        )
    });
    let details = [degraded, settings::describe(ctx), eviction::describe(ctx), events, old_primary];
    let text = details.into_iter().flatten().fold(text, |text, detail| join(&text, &detail));
    let mut outcome = Outcome::wait(Role::Primary, reason, text);
    if let Some(since) = local.failsafe.entered_at.take_if(|_| ctx.leased()) {
        local.failsafe.resumed = Some(ctx.now);
        let length = ctx.now.since(since).as_secs_f64();
        let detail = format!("ZooKeeper was unavailable; the failsafe kept the primary writable for {length:.1} s");
        outcome = record_incident(ctx, outcome, Reason::Failsafe, detail);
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
    outcome.maybe_mysql(
        load.or(setup).or(unfenced.and_then(|(_, fence)| fence)).or_else(|| eviction::end_login_delays(ctx)),
    )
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
