//! The standby leader's replication channel to the source.

use std::collections::BTreeSet;
use std::time::Duration;

use super::choice::{self, Choice};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::{Channel, IoThread, ServerFacts, has_data_conflict};
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;
use crate::retry;

/// How long one action waits for the applier.
pub(super) const WAIT_SLICE: Duration = Duration::from_millis(250);

/// Returns the other side's server that has the newest data. `None` if it is unknown, or if that side is a standby too
/// and is not handing over to us.
pub(crate) fn source<'a>(ctx: &Context<'a>, link: &Link) -> Option<&'a RemoteServer> {
    let remote = &ctx.view.server.remote;
    let other_is_standby = remote.link.as_ref().is_some_and(|other| other.standby);
    if other_is_standby && remote.offer(link).is_none() {
        return None;
    }
    remote.head.as_ref()
}

/// Describes a member that has one of the other side's `server_ids`. MySQL would silently skip that server's
/// transactions.
pub fn shared_server_id(own: &ClusterSnapshot, server_ids: &BTreeSet<u32>) -> Option<Message> {
    for agent in own.agents.values() {
        if let Some(server) = &agent.record.server
            && server_ids.contains(&server.server_id)
        {
            let name = &agent.record.name;
            let message = Message::new(format!("{name} has a server_id that the source uses"));
            return Some(message.with_hint(format!("run SET PERSIST server_id=UNUSED on {name}")));
        }
    }
    None
}

/// Returns whether the local server's IO thread is connected to the other side.
pub(super) fn is_receiving(ctx: &Context<'_>) -> bool {
    let Some(channel) = ctx.channel() else { return false };

    channel.io == IoThread::Yes && ctx.view.server.remote.addresses.contains(&channel.source)
}

/// Returns whether the local server receives and applies transactions from the other side.
pub(super) fn is_connected(ctx: &Context<'_>) -> bool {
    is_receiving(ctx) && ctx.channel().is_some_and(|channel| channel.sql_running)
}

/// Returns a time since which the standby has had its present upstreams. `None` while this agent is changing its
/// source, or if it is not the standby leader.
pub(super) fn source_unchanged_since(ctx: &Context<'_>) -> Option<Moment> {
    if ctx.actions().running == Some(MysqlKind::FollowSource) {
        return None;
    }

    // An earlier standby leader, or an earlier process of this agent, may have changed the source just before it ended.
    let leading_since = ctx.own_master()?.first_seen;
    match ctx.attempts(MysqlKind::FollowSource).returned_at() {
        Some(changed_at) => Some(changed_at.max(leading_since)),
        None => Some(leading_since),
    }
}

/// Keeps the standby leader replicating from the source. The action that connects it also compares the two, so it is
/// repeated if they may have diverged. `None` if there is nothing to do now.
pub(crate) fn follow(ctx: &Context<'_>, link: &Link) -> Option<Outcome> {
    let server = &ctx.view.server;
    let facts = ctx.facts()?;
    let source = source(ctx, link)?;
    let before_link = link.local.as_ref()?;

    let is_left_alone = ctx.channel().is_some_and(|channel| must_leave_alone(ctx, channel));
    let shares_server_id = shared_server_id(&ctx.view.snapshot, &server.remote.server_ids).is_some();
    if !ctx.healthy() || is_left_alone || shares_server_id {
        return None;
    }

    let upstream_replica = match choice::choose(ctx, facts) {
        Choice::Replica(address) => Some(address),
        Choice::Primary => None,
        Choice::AwaitReplica => return leave_unsafe_upstream(ctx),
    };

    // A failed change of source leaves the channel running.
    let attempts = ctx.attempts(MysqlKind::FollowSource);
    let has_failed = attempts.failure().is_some();
    if has_failed
        && upstream_replica.is_some()
        && let Some(outcome) = leave_unsafe_upstream(ctx)
    {
        return Some(outcome);
    }

    let wanted = upstream_replica.as_ref().unwrap_or(&source.address);
    let is_replicating = is_connected(ctx);
    let has_wanted_source = ctx.channel().is_some_and(|channel| channel.source == *wanted);

    let has_errant = !server.errant.is_empty();
    let unexplained = extra_transactions(facts, source, link, before_link).subtract(&server.no_ops);
    let needs_comparison = has_errant || !unexplained.is_empty();
    let needs_setup = !has_wanted_source || !is_replicating || facts.offline_mode || server.is_switching_secrets();
    if !needs_comparison && !needs_setup {
        return disable_semi_sync(facts);
    }

    let retry = if has_errant || (is_replicating && has_failed) {
        retry::FOLLOW_SLOWLY
    } else if has_wanted_source {
        retry::FOLLOW_AGAIN
    } else {
        retry::FOLLOW
    };
    if !attempts.is_due(retry) {
        return None;
    }

    let text = format!("standby: connecting to {} at {wanted}", link.remote);
    let action = MysqlAction::FollowSource {
        address: source.address.clone(),
        server_uuid: source.server_uuid.clone(),
        via: upstream_replica,
        known: before_link.clone(),
    };
    Some(Outcome::wait(Role::Replica, Reason::Standby, text).mysql(action))
}

/// Stops receiving from a server that may send what the source will not keep. `None` if there is nothing to stop.
fn leave_unsafe_upstream(ctx: &Context<'_>) -> Option<Outcome> {
    if ctx.channel()?.io == IoThread::No || !choice::is_current_unsafe(ctx) {
        return None;
    }

    let text = "standby: stopping the IO thread until a replica of the source is available";
    Some(Outcome::wait(Role::Replica, Reason::Standby, text).mysql(MysqlAction::StopIo))
}

/// Returns whether an operator or a backup controls the channel, or a data conflict has stopped it.
fn must_leave_alone(ctx: &Context<'_>, channel: &Channel) -> bool {
    let is_stopped_in_pause = !channel.sql_running && policy::paused_lease(ctx);
    channel.until || channel.backup.is_some() || has_data_conflict(channel) || is_stopped_in_pause
}

/// Disables replica-side semi-sync on the standby leader. `None` if it is off.
fn disable_semi_sync(facts: &ServerFacts) -> Option<Outcome> {
    if !facts.semi_sync.may_acknowledge() {
        return None;
    }

    let text = "disabling semi-sync: a standby does not acknowledge its source";
    Some(Outcome::wait(Role::Replica, Reason::Standby, text).mysql(MysqlAction::Acknowledge { on: false }))
}

/// Returns the local GTIDs that the source seems to lack, such as the standby leader's own, or those that a restore of
/// the source has discarded. GTIDs that may just be newer than our reading of the source do not count.
fn extra_transactions(facts: &ServerFacts, source: &RemoteServer, link: &Link, before_link: &GtidSet) -> GtidSet {
    let candidates = if link.remote.is_cluster() {
        facts.executed.of_others(&source.server_uuid)
    } else {
        // An external source may be a replica, whose newest GTIDs are another server's.
        facts.executed.of_server(&facts.server_uuid)
    };
    candidates.subtract(&source.executed).subtract(before_link)
}

/// Returns the action that commits this server's no-ops on a source with agents, which may one day replicate from us.
/// `None` if nothing can or needs to be committed now.
pub(crate) fn reconcile(ctx: &Context<'_>, link: &Link) -> Option<MysqlAction> {
    let source = source(ctx, link)?;
    if !source.writable || !link.remote.is_cluster() {
        return None;
    }

    let missing = ctx
        .view
        .server
        .no_ops
        .subtract(&source.executed)
        .of_others(&source.server_uuid);
    if missing.is_empty() || !ctx.attempts(MysqlKind::ReconcileNoOps).is_due(retry::RECONCILE_NO_OPS) {
        return None;
    }

    Some(MysqlAction::ReconcileNoOps {
        address: source.address.clone(),
        server_uuid: source.server_uuid.clone(),
        set: missing,
    })
}

/// Returns the standby leader's executed set once its IO thread has stopped and its relay log is applied. Until then,
/// the error is the next action to take. The stop was first requested at `since`.
pub(crate) fn drain_relay_log(ctx: &Context<'_>, since: Moment) -> Result<GtidSet, MysqlAction> {
    let has_stopped = ctx.attempts(MysqlKind::StopIo).since(since).succeeded_at().is_some();
    let has_new_reading = ctx.facts_at() > Some(since);
    if !has_stopped || !has_new_reading {
        return Err(MysqlAction::StopIo);
    }

    let facts = ctx.facts().ok_or(MysqlAction::StopIo)?;
    let Some(channel) = &facts.channel else {
        return Ok(facts.executed.clone());
    };
    if channel.io != IoThread::No {
        return Err(MysqlAction::StopIo);
    }
    if facts.executed.contains(&channel.retrieved) {
        return Ok(facts.executed.clone());
    }

    if !channel.sql_running {
        return Err(MysqlAction::StartApplier);
    }
    Err(MysqlAction::WaitApplied {
        set: channel.retrieved.clone(),
        limit: WAIT_SLICE,
    })
}
