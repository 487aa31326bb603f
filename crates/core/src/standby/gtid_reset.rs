//! Makes a standby that keeps its data forget its own earlier GTIDs (`docs/internals/standby.md#earlier-gtids`).
//!
//! The source will replicate from the standby after a site switchover, so it must have every GTID that the standby has.
//! MySQL can remove GTIDs only by deleting the binary logs, on each server separately. The standby leader therefore
//! waits until all members have the same transactions, and detaches them. Each then resets its GTIDs, and comes back.

use super::{follow, seed};
use crate::context::Context;
use crate::decision::{Checked, Outcome};
use crate::model::action::{MysqlAction, MysqlKind, Op, Purpose};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::link::{ForgottenGtids, GtidReset, Link};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::time::Moment;
use crate::model::unknown::UnknownFields;

/// Returns what the standby leader does to begin the reset. `None` unless `standby follow` has requested one.
pub(crate) fn begin(ctx: &Context<'_>, link: &Link) -> Option<Outcome> {
    if link.gtid_reset != Some(GtidReset::Requested) {
        return None;
    }

    let topology = ctx.topology()?;
    Some(match plan(ctx, &topology.record, link, topology.first_seen) {
        Ok(next) => waiting("starting").write(Purpose::Members, vec![Op::set_topology(next, topology.version)]),
        Err(wait) => wait,
    })
}

/// Returns `topology` with the reset under way, or finished if there is nothing to forget. `since` is not before the
/// request.
fn plan(ctx: &Context<'_>, topology: &Topology, link: &Link, since: Moment) -> Checked<Topology> {
    let (before, stopped_at) = final_gtids(ctx, since)?;
    let Some(after) = source_part(ctx, before, stopped_at) else {
        return Err(waiting(format!(
            "waiting for a report of the primary of {}",
            link.remote
        )));
    };

    let mut next = topology.clone();
    let mut link = link.clone();
    link.local = Some(GtidSet::new());
    link.gtid_reset = None;

    if after != *before {
        check_members_have(ctx, topology, before)?;

        let members = follow::end_history(&mut next);
        next.last_writer = Some(ctx.me().to_owned());
        next.durability.floor = after.clone();
        next.forgotten = Some(ForgottenGtids {
            before: before.clone(),
            after,
            unknown: UnknownFields::default(),
        });
        link.gtid_reset = Some(GtidReset::Running {
            pending: &members - &topology.detached,
        });
    }

    next.link = Some(link);
    Ok(next)
}

/// Returns the standby leader's GTIDs once they cannot grow any more, and when it stopped receiving.
fn final_gtids<'a>(ctx: &Context<'a>, since: Moment) -> Checked<(&'a GtidSet, Moment)> {
    let facts = match ctx.facts() {
        Some(facts) if ctx.healthy() && facts.super_read_only && ctx.read_since_fence() => facts,
        _ => return Err(waiting("waiting until this server is read-only")),
    };
    let Some(channel) = &facts.channel else {
        return Ok((&facts.executed, since));
    };

    let stopped_at = match ctx.attempts(MysqlKind::StopIo).since(since).succeeded_at() {
        Some(stopped_at) if channel.io == IoThread::No => stopped_at,
        _ => return Err(waiting("stopping the IO thread").mysql(MysqlAction::StopIo)),
    };
    if channel.sql_running && !facts.executed.contains(&channel.retrieved) {
        return Err(waiting("applying the relay log"));
    }
    Ok((&facts.executed, stopped_at))
}

/// Returns the part of `executed` that has come from the source. `None` until its primary has been read after
/// `stopped_at`. A transaction would be applied twice if its GTID were forgotten by mistake.
fn source_part(ctx: &Context<'_>, executed: &GtidSet, stopped_at: Moment) -> Option<GtidSet> {
    let remote = &ctx.view.server.remote;
    if !remote.agent.as_ref()?.has_read_since(stopped_at) {
        return None;
    }

    // A member's transaction that its primary lacks is being committed, or is errant and must stay visible.
    let mut own = executed.subtract(&remote.head.as_ref()?.executed);
    for member in remote.cluster.topology.record()?.members.values() {
        own = own.of_others(&member.server_uuid);
    }
    Some(executed.subtract(&own))
}

/// Checks that every member has executed `gtids`. Afterwards, no binary log has them.
fn check_members_have(ctx: &Context<'_>, topology: &Topology, gtids: &GtidSet) -> Checked<()> {
    for name in topology.members.keys() {
        let has_all = ctx
            .server_of(name)
            .is_some_and(|server| server.executed.contains(gtids));
        if !has_all && !topology.is_detached(name) {
            let hint = format!("if it is gone for good, run 'mysql-ha-agent remove {name}'");
            return Err(waiting(
                Message::new(format!("waiting until {name} has caught up")).with_hint(hint),
            ));
        }
    }
    Ok(())
}

/// Returns what a member does until it has reset its GTIDs. `None` unless that is due.
pub(crate) fn step(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let Some(GtidReset::Running { pending }) = &ctx.standby()?.gtid_reset else {
        return None;
    };
    let ForgottenGtids { before, after, .. } = topology.record.forgotten.as_ref()?;
    let uuid = &ctx.member()?.server_uuid;
    if !pending.contains(uuid) {
        return None;
    }

    let facts = match ctx.facts() {
        Some(facts) if ctx.healthy() => facts,
        _ => return Some(waiting("waiting for the local MySQL server to respond")),
    };
    if let Some(outcome) = seed::take_out_of_service(ctx, facts, waiting) {
        return Some(outcome);
    }

    // An erased data directory may keep its `server_uuid`. An interrupted reset also has no GTIDs, but has tables.
    let is_erased = facts.executed.is_empty() && !facts.heartbeat_table;
    let is_same_server = facts.server_uuid == *uuid && !is_erased;
    let is_done = is_same_server && facts.executed == *after;
    if is_same_server && !is_done && may_reset(ctx, facts, before) {
        return Some(reset(ctx, facts, after));
    }

    // The others must not take the GTIDs in an old report for transactions that they lack.
    if is_done && ctx.server_of(ctx.me()).is_none_or(|server| server.executed != *after) {
        return Some(waiting("publishing the result"));
    }

    // A server with any other GTIDs has other data, and stays detached.
    let mut next = without_pending(&topology.record, uuid);
    if is_done {
        next.detached.remove(uuid);
    }
    Some(waiting("finishing").write(Purpose::Members, vec![Op::set_topology(next, topology.version)]))
}

/// Returns whether the local server has the data that the standby leader had with the GTIDs `before`.
fn may_reset(ctx: &Context<'_>, facts: &ServerFacts, before: &GtidSet) -> bool {
    let was_interrupted = facts.executed.is_empty();
    let extra = facts.executed.subtract(before).subtract(&ctx.view.server.no_ops);
    was_interrupted || (facts.executed.contains(before) && extra.is_empty())
}

fn reset(ctx: &Context<'_>, facts: &ServerFacts, after: &GtidSet) -> Outcome {
    let text = match ctx.attempts(MysqlKind::ResetGtids).failure() {
        Some(failure) => failure.why.clone(),
        None => "deleting the binary logs".into(),
    };
    waiting(text).mysql(MysqlAction::ResetGtids {
        from: facts.executed.clone(),
        to: after.clone(),
    })
}

/// Returns `topology` once the server `uuid` has nothing more to do. The last member ends the reset.
fn without_pending(topology: &Topology, uuid: &str) -> Topology {
    let mut next = topology.clone();
    if let Some(link) = &mut next.link
        && let Some(GtidReset::Running { pending }) = &mut link.gtid_reset
    {
        pending.remove(uuid);
        if !topology
            .members
            .values()
            .any(|member| pending.contains(&member.server_uuid))
        {
            link.gtid_reset = None;
        }
    }
    next
}

fn waiting(text: impl Into<Message>) -> Outcome {
    let detail = text.into().context("forgetting the GTIDs from before the link");
    Outcome::wait(Role::Replica, Reason::Standby, detail)
}
