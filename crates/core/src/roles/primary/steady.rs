//! Routine work and status of an agent that holds the lease.

use std::time::Duration;

use super::{old_primary, writes};
use crate::admin::maintenance;
use crate::context::{Context, Term};
use crate::decision::Outcome;
use crate::durability::state::SyncState;
use crate::durability::{history, plugins, semi_sync, zones};
use crate::eligibility::policy;
use crate::local_state::LocalState;
use crate::message::incident;
use crate::model::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Write};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::rule::Rule;
use crate::model::server::Health;
use crate::model::snapshot::Versioned;
use crate::plan::Plan;
use crate::quorum;
use crate::records::topology;
use crate::standby::{sides, trust};

/// Removes our votes from the election that we won.
pub(super) fn withdraw_vote(ctx: &Context<'_>) -> Option<Outcome> {
    let ops = quorum::withdraw_ops(ctx)?;
    let text = "the election is over; withdrawing this server's vote";
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Withdraw, ops))
}

/// Describes a primary that has no procedure under way.
pub(super) fn status(ctx: &Context<'_>, local: &LocalState, topology: &Versioned<Topology>) -> Outcome {
    let (reason, text) = match &ctx.view.server.health {
        Health::Blocked { by } => (
            Reason::Blocked,
            by.clone().context("the primary keeps its role, but a write is blocked"),
        ),
        Health::Slow { why } => (
            Reason::Blocked,
            why.clone().context("the primary is slow and keeps its role"),
        ),
        Health::Unreachable { why } => (Reason::Unhealthy, why.clone().context("the primary keeps its role")),
        Health::Unknown => (
            Reason::Starting,
            "waiting for the first response from the local MySQL server".into(),
        ),
        Health::Healthy | Health::Failed { .. } => (
            Reason::Primary,
            format!("primary of epoch {}", topology.record.epoch).into(),
        ),
    };
    let (reason, text) = history::describe_primary(ctx).map_or((reason, text), |why| (Reason::Blocked, why));
    let reason = match reason {
        Reason::Primary if semi_sync::describe(ctx).is_some() => Reason::Degraded,
        Reason::Primary if old_primary::unfenced(ctx, local).is_some() => Reason::OldPrimaryUnfenced,
        reason => reason,
    };
    Outcome::wait(Role::Primary, reason, text)
}

/// Completes the setup of a writable server, and records that it is writable.
pub(super) fn maintain_server(
    ctx: &Context<'_>,
    local: &mut LocalState,
    topology: &Versioned<Topology>,
    plan: &mut Plan<'_>,
) {
    if ctx.view.server.events_pending {
        let finding = Message::new("scheduled events are still disabled")
            .with_hint("look for running DDL, and see the agent's log");
        plan.report(Some(finding));
    }

    // There are no facts if the agent could never log in (see `after_restart`).
    let Some(facts) = ctx.facts().filter(|_| ctx.accepts_writes()) else {
        return;
    };
    local.writable_incarnation = Some(facts.incarnation.clone());
    // A restore may have been called off after the release.
    local.switchover.demoted_at = None;
    if let Some(since) = local.failsafe_since.take_if(|_| ctx.leased()) {
        let length = ctx.now.since(since).as_secs_f64();
        let detail = format!("ZooKeeper was unavailable; the failsafe kept the primary writable for {length:.1} s");
        let ops = vec![incident(ctx, Reason::Failsafe, ctx.me(), detail)];
        plan.act(Action::Write(Write {
            purpose: Purpose::Incident,
            ops,
        }));
    }
    if ctx.healthy() {
        plan.mysql(plugins::load(
            ctx,
            &mut local.loading,
            &local.eligibility.progress,
            false,
        ));
        plan.mysql((!facts.persisted_read_only).then_some(MysqlAction::PersistReadOnly));
        plan.mysql((!facts.heartbeat_table).then_some(MysqlAction::CreateHeartbeatTable));
        plan.mysql(has_leftover_channel(ctx, &topology.record, facts).then_some(MysqlAction::RemoveSource));
    }
}

/// Returns true if a stopped channel to another member or the former source can be removed. Any other channel belongs
/// to the operator.
fn has_leftover_channel(ctx: &Context<'_>, topology: &Topology, facts: &ServerFacts) -> bool {
    let Some(channel) = facts.channel.as_ref().filter(|channel| channel.io == IoThread::No) else {
        return false;
    };

    // Deleting and syncing files would delay the first acknowledgement, and enabling the events holds the backup lock.
    let is_settled = !ctx
        .attempts(MysqlKind::EnableWrites)
        .returned_within(Duration::from_secs(2));
    if topology.members.values().any(|member| member.address == channel.source) {
        // The executor must stay free for degrading.
        return !facts.replicas.is_empty() || (is_settled && ctx.view.server.unacknowledged.is_none());
    }
    is_settled
        && topology
            .link
            .as_ref()
            .is_some_and(|link| link.servers.contains(&channel.source))
}

/// Removes an expired pause. The primary that acknowledged it, or its successor, does this.
fn expire_pause(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let pause = ctx.view.snapshot.pause.present()?;
    // If the lease carries the pause but `local` does not, `policy::acknowledge` has expired it.
    let in_lease = ctx
        .lease_node()
        .is_some_and(|lease| lease.record.paused.as_ref() == Some(&pause.record.operation));
    let expired = pause.record.for_ms.is_some() && (in_lease || policy::is_over(ctx, pause));
    if !expired || local.pause.is_some() {
        return None;
    }
    let text = "the pause has expired; resuming normal operation";
    let ops = vec![Op::Delete(Path::Pause, pause.version)];
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Progress, ops))
}

/// Ends pauses and maintenances, and keeps the members' states true. Only a writable primary or a standby's leader,
/// which have `sync`, change the membership.
pub(super) fn maintain_records(
    ctx: &Context<'_>,
    local: &mut LocalState,
    Term { topology, .. }: Term<'_>,
    sync: Option<&SyncState>,
    plan: &mut Plan<'_>,
) {
    plan.add(Rule::ExpirePause, expire_pause(ctx, local));
    plan.add(Rule::EndMaintenance, maintenance::end(ctx, Role::Primary));
    let (before, unreported) = (&topology.record, &mut local.unreported_since);
    let next = match sync.filter(|_| ctx.healthy() && ctx.serves() && writes::is_published(ctx, before)) {
        _ if !ctx.leased() => None,
        Some(sync) => {
            let enough_remote = zones::enough_in_other_zones(ctx, &sync.degrade);
            let next =
                topology::members_changed(before, ctx, unreported, enough_remote, local.switchover.holds_clients());
            next.or_else(|| history::unlogged_writes(ctx, &local.history, before))
                .or_else(|| sides::maintained(ctx, before))
                .or_else(|| trust::tracked(ctx, before))
        }
        None => topology::read_states_changed(before, ctx, unreported),
    };
    if let Some(next) = next {
        let mut ops = check_new_members(ctx, before, &next);
        ops.push(Op::set_topology(next, topology.version));
        plan.act(Action::Write(Write {
            purpose: Purpose::Members,
            ops,
        }));
    }
}

/// Returns checks that each new member's agent is still registered. A stale snapshot could re-add one that just left.
fn check_new_members(ctx: &Context<'_>, before: &Topology, next: &Topology) -> Vec<Op> {
    let new = next.members.keys().filter(|name| !before.members.contains_key(*name));
    let agent = |name: &String| {
        Some(Op::Check(
            Path::Agent(name.clone()),
            ctx.view.snapshot.agents.get(name)?.version,
        ))
    };
    new.filter_map(agent).collect()
}
