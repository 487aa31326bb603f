//! The primary's response to commits that returned without their acknowledgements
//! (`docs/internals/protocol.md#bypassed-semi-sync`).
//!
//! It records `degraded` with the cause, so that no election relies on the replicas, and makes commits wait again.
//! Neither step waits for the other. [`super::semi_sync::restore`] ends the state, after an acknowledged heartbeat.

use super::unmanaged::Tracker;
use crate::context::Context;
use crate::decision::Outcome;
use crate::message::incident;
use crate::model::action::{MysqlAction, MysqlKind, Op, Purpose};
use crate::model::reason::Reason;
use crate::model::records::{Bypass, Durability, Role, Topology};
use crate::model::snapshot::Versioned;
use crate::retry;

/// Records and repairs a bypass that the local server's probes have shown. `None` if neither can be done now.
pub(crate) fn respond(ctx: &Context<'_>, unmanaged: &Tracker, is_disabling_writes: bool) -> Option<Outcome> {
    let bypass = ctx.detected_bypass()?;
    let topology = ctx.topology()?;
    let durability = &topology.record.durability;

    let must_record = !durability.degraded && ctx.connected().is_some();
    let repair = if is_disabling_writes {
        None
    } else {
        repair(ctx, durability, unmanaged)
    };
    if !must_record && repair.is_none() {
        return None;
    }

    let role = if ctx.may_write() { Role::Primary } else { Role::Replica };
    let text = format!("{bypass}; there is no failover until the replicas acknowledge a later commit");
    let outcome = Outcome::wait(role, Reason::SemiSyncBypassed, text)
        .maybe_mysql(repair)
        .urgent();
    if !must_record {
        return Some(outcome);
    }
    Some(outcome.write(Purpose::Members, record(ctx, topology, ctx.me(), bypass)))
}

/// Returns the transaction that marks the cluster as degraded, because semi-sync was bypassed on `primary`.
pub(super) fn record(ctx: &Context<'_>, topology: &Versioned<Topology>, primary: &str, bypass: Bypass) -> Vec<Op> {
    let mut next = topology.record.clone();
    next.durability.degraded = true;
    next.durability.bypass = Some(bypass);

    vec![
        incident(ctx, Reason::SemiSyncBypassed, primary, bypass.to_string()),
        Op::set_topology(next, topology.version),
    ]
}

/// Returns the action that makes commits wait again, if one is needed and can start at once.
fn repair(ctx: &Context<'_>, durability: &Durability, unmanaged: &Tracker) -> Option<MysqlAction> {
    // A reset briefly blocks `SET GLOBAL`, so it must not run when a fence may begin.
    let is_writable_primary = ctx.leased() && ctx.writable() && ctx.healthy();
    if !is_writable_primary || ctx.actions().running.is_some() {
        return None;
    }

    let evidence = &ctx.view.server.ack_evidence;
    let source = ctx.facts()?.semi_sync.source?;
    let count = unmanaged.ack_count(durability.ack_count());

    if evidence.skips_waits || !source.on {
        let retry = retry::RESET_SEMI_SYNC.after(evidence.episodes);
        let is_due = ctx.attempts(MysqlKind::ResetSemiSync).is_due(retry);
        return is_due.then_some(MysqlAction::ResetSemiSync { count });
    }

    let is_due = !ctx.attempts(MysqlKind::AwaitAcknowledgements).is_withheld();
    let is_too_low = source.count < durability.ack_count();
    (is_too_low && is_due).then_some(MysqlAction::AwaitAcknowledgements { count })
}
