//! Lets the primary's agent recreate `master` in the same epoch after it has lost its session.

use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::fencing::containment;
use crate::local_state::LocalState;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::reason::Reason;
use crate::model::records::{Lease, Master, Role};
use crate::model::server::Health;
use crate::model::time::milliseconds;
use crate::records::ownership::{master_of, next_lease, own_master, write_lease};
use crate::records::topology;

/// Recreates `master` if ZooKeeper returns without it, or with the one from our previous session. Only the current
/// epoch's primary does so, and only while it may still write, or was fenced only for its lease. Rewriting `topology` invalidates the
/// votes and claims of any election in progress (`docs/internals/hazards.md#3-stale-votes`).
pub(crate) fn after_outage(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let (_, session_timeout) = ctx.connected()?;
    let topology = ctx.topology()?;
    let lease = &ctx.lease_node()?.record;
    if !ctx.is_lease_holder() {
        return None;
    }

    // If `master` and the lease survived, only the session was lost. Rule `ResumeAfterRestart` handles that without
    // rewriting `topology`.
    let master_is_gone = ctx.view.snapshot.master.present().is_none();
    let master_outlived_lease = ctx.predecessors_master().is_some() && !ctx.leased();
    if !master_is_gone && !master_outlived_lease {
        return None;
    }

    let in_failsafe = lease.paused.is_none() && lease.failsafe_window_ms > 0 && ctx.may_write() && ctx.writable();
    let is_contained = containment::is_waiting(ctx, local.may_still_commit(ctx));
    if !in_failsafe && !is_contained && !is_fenced_for_lease(ctx, local) {
        return None;
    }

    let renewed = Lease {
        ttl_ms: milliseconds(session_timeout),
        // The next renewal records a pause again, if it has not expired.
        paused: None,
        ..next_lease(ctx)?
    };
    let reclaim = Op::set_topology(topology::reclaimed(&topology.record, ctx), topology.version);
    let ops = retake_ops(ctx, reclaim, own_master(ctx, topology.record.epoch)?, renewed);

    let text = "ZooKeeper is available again; recreating the master node in the same epoch";
    let outcome = Outcome::wait(Role::Primary, Reason::Failsafe, text);
    Some(outcome.write(Purpose::RecreateMaster, ops).urgent())
}

/// Returns whether the mysqld that was writable in this epoch has been read-only only since its lease ended, and its
/// commits need replicas. An election would have the same result, but would make those replicas log in again.
fn is_fenced_for_lease(ctx: &Context<'_>, local: &LocalState) -> bool {
    let server = &ctx.view.server;
    let is_same_process = local.writable_incarnation.is_some() && !local.has_restarted(ctx);
    let has_held_lease = ctx.view.lease.as_ref().is_some_and(|lease| !lease.inherited);
    let needs_replicas = ctx.topology().is_some_and(|node| node.record.durability.is_enforced());

    server.fence.completed() == Some(Reason::LeaseLost)
        && !server.manually_fenced
        && ctx.healthy()
        && ctx.is_active_side()
        && is_same_process
        && has_held_lease
        && needs_replicas
}

/// Returns the transaction that replaces our predecessor's `master`, if any, and renews the lease. The versions ensure
/// that no other epoch has begun (`on_topology`) and that the lease was not renewed.
fn retake_ops(ctx: &Context<'_>, on_topology: Op, master: Master, lease: Lease) -> Vec<Op> {
    let mut ops = vec![on_topology];
    if let Some(old) = ctx.predecessors_master() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(master)));
    ops.push(write_lease(ctx, lease));
    ops
}

/// Takes over `master` and the lease from this agent's previous session.
pub(crate) fn after_restart(ctx: &Context<'_>) -> Option<Outcome> {
    let old_master = &ctx.predecessors_master()?.record;
    if ctx.unexpected_uuid().is_some() {
        return None;
    }

    let topology = ctx.topology()?;
    let epoch = topology.record.epoch;
    let lease = &ctx.lease_node()?.record;
    let holds_lease = lease.name == ctx.me() && lease.epoch == epoch && !lease.released;
    if !holds_lease || old_master.epoch != epoch || ctx.now >= ctx.lease_over_at() {
        return None;
    }

    // A rejected login or a slow server must not cause a failover. Reuse the UUID recorded earlier in this boot.
    let cannot_read_server =
        ctx.facts().is_none() && matches!(ctx.view.server.health, Health::Unreachable { .. } | Health::Slow { .. });
    let new_master = if cannot_read_server {
        master_of(&ctx.view.config, epoch, old_master.server_uuid.clone())
    } else {
        own_master(ctx, epoch)?
    };
    let check_topology = Op::Check(Path::Topology, topology.version);
    let ops = retake_ops(ctx, check_topology, new_master, next_lease(ctx)?);

    let text = "taking over the lease from this agent's previous session";
    let outcome = Outcome::wait(Role::Primary, Reason::AgentRestarted, text);
    Some(outcome.write(Purpose::TakeOver, ops).urgent())
}

/// Recreates `master` after a session loss, while a pause keeps our lease valid.
pub(crate) fn during_pause(ctx: &Context<'_>) -> Option<Outcome> {
    if ctx.connected().is_none() || ctx.member().is_none() {
        return None;
    }

    let topology = ctx.topology()?;
    let lease = &ctx.lease_node()?.record;
    let holds_lease = lease.name == ctx.me() && lease.epoch == topology.record.epoch;
    if !holds_lease || !policy::paused_lease(ctx) || ctx.view.snapshot.master.present().is_some() {
        return None;
    }

    let master = own_master(ctx, topology.record.epoch)?;
    let check_topology = Op::Check(Path::Topology, topology.version);
    let ops = retake_ops(ctx, check_topology, master, next_lease(ctx)?);

    let text = "paused: recreating the master node after losing the ZooKeeper session";
    let outcome = Outcome::wait(Role::Primary, Reason::Paused, text);
    Some(outcome.write(Purpose::TakeOver, ops).urgent())
}
