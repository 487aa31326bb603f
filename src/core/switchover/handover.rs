//! Disables writes, and releases the lease to the target with the final GTID set.

use std::time::Duration;

use super::state::{ActiveSwitchover, Phase, Request};
use crate::core::context::Context;
use crate::core::decision::{Checked, Outcome};
use crate::core::records::ownership::released_lease;
use crate::core::records::topology;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{DrainRecord, Handover, Progress, Role, SwitchoverRequest};
use crate::model::time::{Moment, milliseconds};

/// How long one attempt to disable writes may block them.
const DISABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit from starting to disable writes until the target's claim. The target has already caught up.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Evidence that the server is read-only and that its final set contains every commit.
pub(super) struct WritesDisabled {
    final_set: GtidSet,
    /// When the server was asked to become read-only.
    since: Moment,
    /// How the drain before that went.
    drain: DrainRecord,
}

/// Disables writes, or waits for the next attempt if this one has failed.
pub(super) fn disable_writes(request: Request<'_>, switchover: &mut ActiveSwitchover) -> Checked<WritesDisabled> {
    let ctx = request.ctx;
    if let Phase::DisablingWrites { since, drain } = switchover.phase {
        let failure = ctx.attempts(MysqlKind::DisableWrites).failure();
        if let Some(failure) = failure.filter(|failure| failure.at >= since) {
            switchover.back_off(&failure.why, failure.touched, ctx.now);
        } else if let Some(final_set) = final_set(ctx, since) {
            return Ok(WritesDisabled { final_set, since, drain });
        } else {
            let limit = (switchover.deadline.until(ctx.now) / 2).min(DISABLE_WRITES_TIMEOUT);
            return Err(request.report("disabling writes").mysql(MysqlAction::DisableWrites { limit }));
        }
    }
    let why = switchover.failure.as_deref().unwrap_or_default();
    let outcome = request.attach(request.report(&format!("retrying until the timeout: {why}")), Vec::new());
    // If the server is still read-only, writes must be enabled first. The steady primary then releases the clients.
    Err(if ctx.writable() { request.announce(outcome, false) } else { outcome })
}

/// Returns the executed GTIDs, read after the statement that disables writes has *returned*.
///
/// `super_read_only` already reads ON while `SET GLOBAL` waits for in-flight commits (seen on 9.7). An earlier probe
/// could omit those commits from the final set.
fn final_set(ctx: &Context<'_>, since: Moment) -> Option<GtidSet> {
    ctx.view.server.fence.completed()?;
    let facts = ctx.facts().filter(|facts| facts.super_read_only && ctx.read_since_fence())?;
    (ctx.facts_at()? > since).then(|| facts.executed.clone())
}

/// Releases the lease to the target with the final GTID set, in one transaction.
pub(super) fn release(
    request: Request<'_>,
    switchover: &mut ActiveSwitchover,
    disabled: WritesDisabled,
) -> Option<Outcome> {
    let Request { ctx, node, topology } = request;
    switchover.deadline = switchover.deadline.min(disabled.since + HANDOVER_TIMEOUT);
    if ctx.now >= switchover.deadline {
        // We still hold `master`, so `primary::read_only` will re-enable writes.
        let why = "the deadline passed before the role could be released".to_owned();
        // Record that writes were blocked, so that validation gives the same answer if this one is lost.
        switchover.back_off(&why, true, ctx.now);
        let ops = vec![request.answer(Progress::Undone, why)];
        let outcome = Outcome::wait(Role::Primary, Reason::SwitchoverUndone, "switchover rolled back: timed out");
        return Some(outcome.write(Purpose::Progress, ops).urgent());
    }
    let remaining = switchover.deadline.until(ctx.now);
    // The others wait a little longer than we do, so a rollback needs no election.
    let hold = remaining + ctx.view.config.op_timeout * 2;
    let handover = Handover {
        operation: switchover.operation.clone(),
        to: switchover.to.clone(),
        final_set: disabled.final_set,
        hold_ms: milliseconds(hold),
    };
    let next = topology::handed_over(&topology.record, ctx, handover);
    let released =
        SwitchoverRequest { progress: Progress::Released, drain: Some(disabled.drain), ..node.record.clone() };
    let ops = vec![
        Op::set_topology(next, topology.version),
        Op::Delete(Path::Master, ctx.own_master()?.version),
        released_lease(ctx)?,
        Op::Set(Path::Switchover, Record::Switchover(released), node.version),
    ];
    let text = format!("switchover: writes are disabled; handing over to {}", switchover.to);
    Some(Outcome::wait(Role::Replica, Reason::Switchover, text).write(Purpose::Release, ops).urgent())
}
