//! Lets the primary's agent recreate `master` in the same epoch after it has lost its session.

use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::fencing::{containment, failsafe};
use crate::local_state::LocalState;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::reason::Reason;
use crate::model::records::{Lease, Master, Role};
use crate::model::server::Health;
use crate::model::time::milliseconds;
use crate::records::ownership::{master_of, next_lease, own_master, write_lease};
use crate::records::topology;

/// Recreates `master` if ZooKeeper returns without it, or with the one from our previous session. Only the current
/// epoch's primary does so, and only while it may still write or is contained. Rewriting `topology` invalidates the votes
/// and claims of any election in progress (`docs/internals/hazards.md#3-stale-votes`).
pub(crate) fn after_outage(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let ((_, ttl), topology, lease) = (ctx.connected()?, ctx.topology()?, &ctx.lease_node()?.record);
    let in_failsafe = lease.paused.is_none() && lease.failsafe_window_ms > 0 && ctx.may_write() && ctx.writable();
    // If `master` and the lease survived, only the session was lost. Rule `ResumeAfterRestart` handles that without
    // rewriting `topology`.
    let lost = ctx.view.snapshot.master.present().is_none() || (ctx.predecessors_master().is_some() && !ctx.leased());
    if !ctx.is_lease_holder() || !lost || !(in_failsafe || containment::is_waiting(ctx, local.may_still_commit(ctx))) {
        return None;
    }
    // The next renewal records a pause again, if it has not expired.
    let (ttl_ms, failsafe_window_ms) = (milliseconds(ttl), milliseconds(failsafe::window(ctx)));
    let next = Lease {
        ttl_ms,
        failsafe_window_ms,
        paused: None,
        ..next_lease(ctx)?
    };
    let reclaim = Op::set_topology(topology::reclaimed(&topology.record, ctx), topology.version);
    let ops = retake_ops(ctx, reclaim, own_master(ctx, topology.record.epoch)?, next);
    let text = "ZooKeeper is available again; recreating the master node in the same epoch";
    Some(
        Outcome::wait(Role::Primary, Reason::Failsafe, text)
            .write(Purpose::RecreateMaster, ops)
            .urgent(),
    )
}

/// Returns the transaction that replaces our predecessor's `master`, if any, and renews the lease. The versions ensure
/// that no other epoch has begun (`on_topology`) and that the lease was not renewed.
fn retake_ops(ctx: &Context<'_>, on_topology: Op, master: Master, lease: Lease) -> Vec<Op> {
    let mut ops = vec![on_topology];
    ops.extend(
        ctx.predecessors_master()
            .map(|old| Op::Delete(Path::Master, old.version)),
    );
    ops.extend([
        Op::Create(Path::Master, Record::Master(master)),
        write_lease(ctx, lease),
    ]);
    ops
}

/// Takes over `master` and the lease from this agent's previous session.
pub(crate) fn after_restart(ctx: &Context<'_>) -> Option<Outcome> {
    let master = ctx.predecessors_master().filter(|_| ctx.unexpected_uuid().is_none())?;
    let topology = ctx.topology()?;
    let lease = ctx.lease_node()?;
    let holds_lease =
        lease.record.name == ctx.me() && lease.record.epoch == topology.record.epoch && !lease.record.released;
    if !holds_lease || master.record.epoch != topology.record.epoch || ctx.now >= ctx.lease_over_at() {
        return None;
    }
    // A rejected login or a slow server must not cause a failover. Reuse the UUID recorded earlier in this boot.
    let refused =
        ctx.facts().is_none() && matches!(ctx.view.server.health, Health::Unreachable { .. } | Health::Slow { .. });
    let new_master = match refused {
        true => master_of(
            &ctx.view.config,
            topology.record.epoch,
            master.record.server_uuid.clone(),
        ),
        false => own_master(ctx, topology.record.epoch)?,
    };
    let ops = retake_ops(
        ctx,
        Op::Check(Path::Topology, topology.version),
        new_master,
        next_lease(ctx)?,
    );
    let text = "taking over the lease from this agent's previous session";
    Some(
        Outcome::wait(Role::Primary, Reason::AgentRestarted, text)
            .write(Purpose::TakeOver, ops)
            .urgent(),
    )
}

/// Recreates `master` after a session loss, while a pause keeps our lease valid.
pub(crate) fn during_pause(ctx: &Context<'_>) -> Option<Outcome> {
    ctx.connected()?;
    ctx.member()?;
    let topology = ctx.topology()?;
    let lease = ctx.lease_node().filter(|lease| lease.record.name == ctx.me())?;
    let holds_lease = policy::paused_lease(ctx) && lease.record.epoch == topology.record.epoch;
    if !holds_lease || ctx.view.snapshot.master.present().is_some() {
        return None;
    }
    let master = own_master(ctx, topology.record.epoch)?;
    let ops = retake_ops(
        ctx,
        Op::Check(Path::Topology, topology.version),
        master,
        next_lease(ctx)?,
    );
    let text = "paused: recreating the master node after losing the ZooKeeper session";
    Some(
        Outcome::wait(Role::Primary, Reason::Paused, text)
            .write(Purpose::TakeOver, ops)
            .urgent(),
    )
}
