//! Releases the lease to the target with the final GTID set.

use super::state::{ActiveSwitchover, Request};
use crate::context::Context;
use crate::decision::Outcome;
use crate::message::incident;
use crate::model::action::{MysqlAction, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{DrainRecord, Handover, Progress, Role, SwitchoverRequest};
use crate::model::time::{Moment, milliseconds};
use crate::records::ownership::released_lease;
use crate::records::topology;
use crate::standby::{report, sides, trust, upstream};

/// Evidence that the server is read-only and that its final set contains every commit.
pub(super) struct WritesDisabled {
    final_set: GtidSet,
}

/// Returns the evidence once the server was read after the statement that disables writes has *returned*.
///
/// `super_read_only` already reads ON while `SET GLOBAL` waits for in-flight commits (seen on 9.7). An earlier probe
/// could omit those commits from the final set.
pub(super) fn writes_disabled(ctx: &Context<'_>, since: Moment) -> Option<WritesDisabled> {
    ctx.view.server.fence.completed()?;
    let facts = ctx
        .facts()
        .filter(|facts| facts.super_read_only && ctx.read_since_fence())?;
    (ctx.facts_at()? > since).then(|| WritesDisabled {
        final_set: facts.executed.clone(),
    })
}

/// Returns the evidence for the leader of a standby, which changes its data only by replication. Until then, returns
/// the next action.
pub(super) fn replication_stopped(ctx: &Context<'_>, since: Moment) -> Result<WritesDisabled, MysqlAction> {
    upstream::stopped(ctx, since).map(|final_set| WritesDisabled { final_set })
}

/// Evidence that the standby's leader has executed the final set from sound feeders, and could take over.
pub(super) struct StandbyCaughtUp(GtidSet);

/// Returns the evidence from a report that arrived after `since`, or else what is missing.
pub(super) fn standby_caught_up(
    ctx: &Context<'_>,
    WritesDisabled { final_set }: WritesDisabled,
    since: Moment,
) -> Result<StandbyCaughtUp, Message> {
    let remote = &ctx.view.server.remote;
    let leader = remote
        .head
        .as_ref()
        .filter(|_| remote.agent.as_ref().is_some_and(|agent| agent.first_seen > since));
    if !leader.is_some_and(|leader| leader.executed.contains(&final_set)) {
        return Err("the standby has not applied the last transactions".into());
    }
    let obstacle = ctx.link().and_then(|link| report::of_standby(ctx, link).obstacle);
    obstacle
        .or_else(|| trust::unproven_feeder(ctx, &final_set).map(Message::new))
        .map_or(Ok(StandbyCaughtUp(final_set)), Err)
}

/// Makes this cluster the standby, and offers the writes to the other side. There is no way back but a site switchover
/// or a forced promotion, because the other side may accept at any time.
pub(super) fn release_site(request: Request<'_>, caught_up: StandbyCaughtUp, drain: DrainRecord) -> Option<Outcome> {
    let Request { ctx, node, topology } = request;
    let link = sides::offering(ctx.link().filter(|_| ctx.is_active_side())?, caught_up.0);
    let text = format!("site switchover: writes are disabled; handing over to {}", link.remote);
    let next = sides::as_standby(&topology.record, link, Reason::Switchover, ctx.view.wall.clone());
    let done = SwitchoverRequest {
        progress: Progress::Done,
        drain: Some(drain),
        ..node.record.clone()
    };
    let ops = vec![
        Op::set_topology(next, topology.version),
        Op::Set(Path::Switchover, Record::Switchover(done), node.version),
        incident(
            ctx,
            Reason::SiteSwitchover,
            ctx.me(),
            format!("{text}, as asked by {}", node.record.by),
        ),
    ];
    Some(
        Outcome::wait(Role::Replica, Reason::Switchover, text)
            .write(Purpose::Members, ops)
            .urgent(),
    )
}

/// Releases the lease to the target with the final GTID set, in one transaction.
pub(super) fn release(
    request: Request<'_>,
    switchover: &ActiveSwitchover,
    disabled: WritesDisabled,
    drain: DrainRecord,
) -> Option<Outcome> {
    let Request { ctx, node, topology } = request;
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
    let released = SwitchoverRequest {
        progress: Progress::Released,
        drain: Some(drain),
        ..node.record.clone()
    };
    let ops = vec![
        Op::set_topology(next, topology.version),
        Op::Delete(Path::Master, ctx.own_master()?.version),
        released_lease(ctx)?,
        Op::Set(Path::Switchover, Record::Switchover(released), node.version),
    ];
    let text = format!("switchover: writes are disabled; handing over to {}", switchover.to);
    Some(
        Outcome::wait(Role::Replica, Reason::Switchover, text)
            .write(Purpose::Release, ops)
            .urgent(),
    )
}
