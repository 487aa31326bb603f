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
use crate::model::unknown::UnknownFields;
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
    let facts = ctx.facts()?;
    let statement_has_returned = ctx.view.server.fence.completed().is_some();
    let reading_is_fresh = ctx.read_since_fence() && ctx.facts_at()? > since;
    if !statement_has_returned || !reading_is_fresh || !facts.super_read_only {
        return None;
    }

    Some(WritesDisabled {
        final_set: facts.executed.clone(),
    })
}

/// Returns the evidence for the leader of a standby, which changes its data only by replication. Until then, returns
/// the next action.
pub(super) fn replication_stopped(ctx: &Context<'_>, since: Moment) -> Result<WritesDisabled, MysqlAction> {
    upstream::drain_relay_log(ctx, since).map(|final_set| WritesDisabled { final_set })
}

/// Evidence that the standby leader has executed the final set from healthy upstream replicas, and could take over.
pub(super) struct StandbyCaughtUp {
    final_set: GtidSet,
}

/// Returns the evidence from a report that arrived after `since`, or else what is missing.
pub(super) fn standby_caught_up(
    ctx: &Context<'_>,
    WritesDisabled { final_set }: WritesDisabled,
    since: Moment,
) -> Result<StandbyCaughtUp, Message> {
    let remote = &ctx.view.server.remote;
    let report_is_fresh = remote.agent.as_ref().is_some_and(|agent| agent.first_seen > since);
    let has_final_set = remote
        .head
        .as_ref()
        .is_some_and(|leader| leader.executed.contains(&final_set));
    if !report_is_fresh || !has_final_set {
        return Err("the standby has not applied the last transactions".into());
    }

    if let Some(link) = ctx.link()
        && let Some(obstacle) = report::of_standby(ctx, link).obstacle
    {
        return Err(obstacle);
    }
    if let Some(why) = trust::unproven_upstream(ctx, &final_set) {
        return Err(Message::new(why));
    }
    Ok(StandbyCaughtUp { final_set })
}

/// Makes this cluster the standby, and hands over to the other side. Only another site switchover or a forced promotion
/// can undo that, because the other side may accept at any time. Returns `None` unless we are a link's active side.
pub(super) fn release_site(request: Request<'_>, caught_up: StandbyCaughtUp, drain: DrainRecord) -> Option<Outcome> {
    let Request { ctx, node, topology } = request;
    if !ctx.is_active_side() {
        return None;
    }

    let link = sides::offering(ctx.link()?, caught_up.final_set);
    let text = format!("site switchover: writes are disabled; handing over to {}", link.remote);
    let incident_detail = format!("{text}, as asked by {}", node.record.by);

    let next = sides::as_standby(&topology.record, link, Reason::Switchover, ctx.view.wall.clone());
    let done = SwitchoverRequest {
        progress: Progress::Done,
        drain: Some(drain),
        ..node.record.clone()
    };
    let ops = vec![
        Op::set_topology(next, topology.version),
        Op::Set(Path::Switchover, Record::Switchover(done), node.version),
        incident(ctx, Reason::SiteSwitchover, ctx.me(), incident_detail),
    ];

    let outcome = Outcome::wait(Role::Replica, Reason::Switchover, text);
    Some(outcome.write(Purpose::Members, ops).urgent())
}

/// Releases the lease to the target with the final GTID set, in one transaction. Returns `None` if we have no `master`
/// or lease to release.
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
        unknown: UnknownFields::default(),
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
