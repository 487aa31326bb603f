//! Keeps the commits that a clean shutdown has confirmed without their acknowledgements
//! (`docs/internals/hazards.md#8-clean-shutdown`).

use super::bypass;
use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{Op, Purpose};
use crate::model::reason::Reason;
use crate::model::records::{Bypass, Role};
use crate::model::server::ShutdownLog;

/// Raises the floor to all that the last writer had logged when it shut down. This precedes the release of its lease.
/// `None` once that is recorded, or if another server has claimed the role.
pub(crate) fn record(ctx: &Context<'_>) -> Option<Outcome> {
    let log = ctx.view.server.shutdown_log.as_ref()?;
    let topology = ctx.topology()?;
    let lease = &ctx.lease_node()?.record;

    let is_last_writer = lease.name == ctx.me() && lease.epoch == topology.record.epoch && lease.writes_enabled;
    let has_other_final_set = topology.record.handover.is_some() || ctx.standby().is_some() || ctx.is_detached();
    if !is_last_writer || has_other_final_set || !ctx.view.server.is_down() {
        return None;
    }

    let durability = &topology.record.durability;
    let ops = match log {
        ShutdownLog::Read(gtids) if !durability.floor.contains(gtids) => {
            let mut next = topology.record.clone();
            next.durability.floor = durability.floor.union(gtids);
            vec![Op::set_topology(next, topology.version)]
        }
        ShutdownLog::Unreadable if durability.is_enforced() => {
            bypass::record(ctx, topology, ctx.me(), Bypass::Shutdown)
        }
        _ => return None,
    };

    let text = "mysqld has shut down; recording what the next primary must have";
    let role = if ctx.leased() { Role::Primary } else { Role::Replica };
    let outcome = Outcome::wait(role, Reason::MysqlDown, text);
    Some(outcome.write(Purpose::Members, ops).urgent())
}
