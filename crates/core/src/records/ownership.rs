//! Builds the `master` and `lease` records with which an agent takes, keeps and releases the primary role.

use super::topology;
use crate::context::Context;
use crate::fencing::failsafe;
use crate::model::action::{Op, Path, Record};
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{Lease, Master, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::{Moment, milliseconds};

/// Returns our `master` record for an epoch, or `None` if the server has not been read yet.
pub(crate) fn own_master(ctx: &Context<'_>, epoch: u64) -> Option<Master> {
    Some(master_of(&ctx.view.config, epoch, ctx.facts()?.server_uuid.clone()))
}

/// Returns our `master` node with an explicit `server_uuid`.
pub(crate) fn master_of(config: &NodeConfig, epoch: u64, server_uuid: String) -> Master {
    Master {
        name: config.name.clone(),
        epoch,
        address: config.address.clone(),
        server_uuid,
        boot_id: config.boot_id.clone(),
        instance: config.instance.clone(),
    }
}

/// Returns the renewed lease, with our session's granted timeout as its TTL unless paused. `session_timeout` may have
/// changed across a restart, and the old TTL could then expire between renewals.
pub(crate) fn next_lease(ctx: &Context<'_>) -> Option<Lease> {
    let (_, session_timeout) = ctx.connected()?;
    let lease = &ctx.lease_node()?.record;

    let ttl_ms = if lease.paused.is_some() {
        lease.ttl_ms
    } else {
        milliseconds(session_timeout)
    };
    Some(Lease {
        sequence: lease.sequence + 1,
        ttl_ms,
        overdue_ms: overdue_ms(&ctx.view.config),
        ..lease.clone()
    })
}

/// Returns [`Lease::overdue_ms`]. The margin allows for an ordinary variation in ZooKeeper's latency.
fn overdue_ms(config: &NodeConfig) -> u64 {
    const MARGIN_MS: u64 = 50;
    if config.fast_takeover {
        milliseconds(config.renew_interval) + MARGIN_MS
    } else {
        0
    }
}

/// Returns a new lease for this server. The watermark is our executed set, which later candidates must have.
pub(crate) fn own_lease(ctx: &Context<'_>, epoch: u64, writes_enabled: bool) -> Option<Lease> {
    let (_, session_timeout) = ctx.connected()?;
    let facts = ctx.facts()?;

    Some(Lease {
        name: ctx.me().to_owned(),
        epoch,
        sequence: 0,
        ttl_ms: milliseconds(session_timeout),
        failsafe_window_ms: failsafe::window_for_claim(ctx),
        overdue_ms: overdue_ms(&ctx.view.config),
        writes_enabled,
        watermark: facts.executed.clone(),
        mysql_version: facts.version.clone(),
        released: false,
        paused: None,
        // The lease keeper sets this when it sends the record.
        sent: None,
    })
}

/// Returns a write that replaces only the observed version of `lease`, or creates the node.
pub(crate) fn write_lease(ctx: &Context<'_>, lease: Lease) -> Op {
    Op::put(
        Path::Lease,
        Record::Lease(lease),
        ctx.lease_node().map(|node| node.version),
    )
}

/// Returns the lease for a claim. If no wait is needed it already records `writes_enabled`, which saves a renewal.
pub(crate) fn claim_lease(ctx: &Context<'_>, epoch: u64, wait_until: Moment) -> Option<Lease> {
    let writes_enabled = ctx.now >= wait_until;
    own_lease(ctx, epoch, writes_enabled)
}

/// Returns the transaction that gives up the primary role, or `None` if our `master` or the lease to release is
/// missing. The lease is left to expire unless `proven`, which means that this server had writes enabled and is now
/// certainly read-only or dead (`docs/internals/hazards.md#2-early-release`).
pub(crate) fn release_ops(
    ctx: &Context<'_>,
    topology: &Versioned<Topology>,
    reason: Reason,
    proven: bool,
) -> Option<Vec<Op>> {
    let master = ctx.own_master()?;
    let next = topology::without_primary(&topology.record, ctx, reason);
    let mut ops = vec![
        Op::set_topology(next, topology.version),
        Op::Delete(Path::Master, master.version),
    ];

    // A dead or killed mysqld (perhaps still stuck in disk I/O) restarts writable unless read-only is persisted. In
    // that case let the lease expire, and fence the server when it returns.
    let terminated = ctx.exited() || ctx.view.server.termination.is_some();
    let restarts_read_only = ctx.facts().is_some_and(|facts| facts.persisted_read_only);
    let may_restart_writable = terminated && !restarts_read_only;
    if proven && !may_restart_writable {
        ops.push(released_lease(ctx)?);
    }

    Some(ops)
}

/// Returns the write that releases the lease. The lease keeper substitutes its own version, since a renewal may be in
/// flight.
pub(crate) fn released_lease(ctx: &Context<'_>) -> Option<Op> {
    let lease = ctx.lease_node()?;
    let released = Lease {
        released: true,
        sequence: lease.record.sequence + 1,
        ..lease.record.clone()
    };
    Some(Op::Set(Path::Lease, Record::Lease(released), lease.version))
}
