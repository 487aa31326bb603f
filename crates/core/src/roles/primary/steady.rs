//! Routine work and status of an agent that holds the lease.

use std::time::Duration;

use super::{old_primary, writes};
use crate::admin::maintenance;
use crate::context::{Context, Term};
use crate::decision::Outcome;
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

/// How long after enabling writes a leftover channel is kept. Deleting and syncing its files would delay the first
/// acknowledgement, and enabling the events holds the backup lock.
const KEEP_CHANNEL_FOR: Duration = Duration::from_secs(2);

/// Removes our votes from the election that we won.
pub(super) fn withdraw_vote(ctx: &Context<'_>) -> Option<Outcome> {
    let ops = quorum::withdraw_ops(ctx)?;
    let text = "the election is over; withdrawing this server's vote";
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Withdraw, ops))
}

/// Describes a primary that has no procedure under way.
pub(super) fn status(ctx: &Context<'_>, local: &LocalState, topology: &Versioned<Topology>) -> Outcome {
    if let Some(history_problem) = history::describe_primary(ctx) {
        return Outcome::wait(Role::Primary, Reason::Blocked, history_problem);
    }
    if let Some(outcome) = report_health_problem(ctx) {
        return outcome;
    }

    let reason = if semi_sync::describe(ctx).is_some() {
        Reason::Degraded
    } else if old_primary::unfenced(ctx, local).is_some() {
        Reason::OldPrimaryUnfenced
    } else {
        Reason::Primary
    };
    let text = format!("primary of epoch {}", topology.record.epoch);
    Outcome::wait(Role::Primary, reason, text)
}

/// Reports a server that is not healthy, but has not failed either.
fn report_health_problem(ctx: &Context<'_>) -> Option<Outcome> {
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
        Health::Healthy | Health::Failed { .. } => return None,
    };
    Some(Outcome::wait(Role::Primary, reason, text))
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
    let Some(facts) = ctx.facts() else { return };
    if !ctx.accepts_writes() {
        return;
    }

    local.writable_incarnation = Some(facts.incarnation.clone());
    // A restore may have been called off after the release, so there are no clients to disconnect any more.
    local.switchover.demoted_at = None;
    record_end_of_failsafe(ctx, local, plan);

    if !ctx.healthy() {
        return;
    }

    let lift_read_only = false;
    let load_plugins = plugins::load(ctx, &mut local.loading, &local.eligibility.progress, lift_read_only);
    plan.mysql(load_plugins);

    if !facts.persisted_read_only {
        plan.mysql(Some(MysqlAction::PersistReadOnly));
    }
    if !facts.heartbeat_table && !may_be_loading_heartbeat_table(ctx, &topology.record) {
        plan.mysql(Some(MysqlAction::CreateHeartbeatTable));
    }
    if has_leftover_channel(ctx, &topology.record, facts) {
        plan.mysql(Some(MysqlAction::RemoveSource));
    }
}

/// Returns whether a dump may be replacing the heartbeat table, so that our rows would make its load fail. A dump that
/// has detached the replicas queues behind the waiting heartbeat, and goes on as soon as semi-sync is disabled.
fn may_be_loading_heartbeat_table(ctx: &Context<'_>, topology: &Topology) -> bool {
    const LOAD_TIME: Duration = Duration::from_secs(2);

    let was_just_released = ctx
        .attempts(MysqlKind::AwaitAcknowledgements)
        .returned_within(LOAD_TIME);
    !topology.detached.is_empty() && was_just_released
}

/// Records an incident when a primary that the failsafe kept writable has its lease again.
fn record_end_of_failsafe(ctx: &Context<'_>, local: &mut LocalState, plan: &mut Plan<'_>) {
    if !ctx.leased() {
        return;
    }
    let Some(since) = local.failsafe_since.take() else {
        return;
    };

    let length = ctx.now.since(since).as_secs_f64();
    let detail = format!("ZooKeeper was unavailable; the failsafe kept the primary writable for {length:.1} s");
    let ops = vec![incident(ctx, Reason::Failsafe, ctx.me(), detail)];
    plan.act(Action::Write(Write {
        purpose: Purpose::Incident,
        ops,
    }));
}

/// Returns true if a stopped channel to another member or the former source can be removed. Any other channel belongs
/// to the operator.
fn has_leftover_channel(ctx: &Context<'_>, topology: &Topology, facts: &ServerFacts) -> bool {
    let Some(channel) = facts.channel.as_ref().filter(|channel| channel.io == IoThread::No) else {
        return false;
    };

    let is_settled = !ctx.attempts(MysqlKind::EnableWrites).returned_within(KEEP_CHANNEL_FOR);
    let is_from_member = topology.members.values().any(|member| member.address == channel.source);
    if is_from_member {
        // Without a replica, the executor must stay free to end the wait.
        let has_replica = !facts.replicas.is_empty();
        let commits_are_waiting = ctx.view.server.unacknowledged.is_some();
        return has_replica || (is_settled && !commits_are_waiting);
    }

    let is_from_former_source = topology
        .link
        .as_ref()
        .is_some_and(|link| link.servers.contains(&channel.source));
    is_from_former_source && is_settled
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

/// What the holder of the lease may change about the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Upkeep {
    /// Only which of them serve reads, as during a promotion.
    Reads,
    /// Everything.
    Membership,
}

/// Ends expired pauses and maintenances, and keeps the members in `topology` up to date.
pub(super) fn maintain_records(
    ctx: &Context<'_>,
    local: &mut LocalState,
    term: Term<'_>,
    upkeep: Upkeep,
    plan: &mut Plan<'_>,
) {
    plan.add(Rule::ExpirePause, expire_pause(ctx, local));
    plan.add(Rule::EndMaintenance, maintenance::end(ctx, Role::Primary));

    let current = &term.topology.record;
    if let Some(next) = next_topology(ctx, local, current, upkeep) {
        let mut ops = check_new_members(ctx, current, &next);
        ops.push(Op::set_topology(next, term.topology.version));
        plan.act(Action::Write(Write {
            purpose: Purpose::Members,
            ops,
        }));
    }
}

/// Returns `current` with the first update that is due, or `None` if there is none. Only a writable primary or a
/// standby leader changes the membership. Any other holder of the lease only updates which members are readable.
fn next_topology(ctx: &Context<'_>, local: &mut LocalState, current: &Topology, upkeep: Upkeep) -> Option<Topology> {
    if !ctx.leased() {
        return None;
    }

    let unreported = &mut local.unreported_since;
    let is_serving = ctx.healthy() && ctx.serves() && writes::is_published(ctx, current);
    if upkeep == Upkeep::Reads || !is_serving {
        return topology::read_states_changed(current, ctx, unreported);
    }

    let enough_remote = zones::enough_in_other_zones(ctx, &local.acks);
    let holds_clients = local.switchover.holds_clients();
    if let Some(next) = topology::members_changed(current, ctx, unreported, enough_remote, holds_clients) {
        return Some(next);
    }
    if let Some(next) = history::unlogged_writes(ctx, &local.history, current) {
        return Some(next);
    }
    if let Some(next) = history::data_conflict(ctx, current) {
        return Some(next);
    }
    if let Some(next) = sides::maintained(ctx, current) {
        return Some(next);
    }
    trust::track_upstreams(ctx, current)
}

/// Returns checks that each new member's agent is still registered. A stale snapshot could re-add one that just left.
fn check_new_members(ctx: &Context<'_>, before: &Topology, next: &Topology) -> Vec<Op> {
    let mut checks = Vec::new();
    for name in next.members.keys() {
        let is_new = !before.members.contains_key(name);
        if is_new && let Some(agent) = ctx.view.snapshot.agents.get(name) {
            checks.push(Op::Check(Path::Agent(name.clone()), agent.version));
        }
    }
    checks
}
