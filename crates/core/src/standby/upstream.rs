//! The leader's channel to the source.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{feeders, policy};
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::{Channel, IoThread, ServerFacts, has_data_conflict};
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Role};
use crate::model::remote::RemoteServer;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;
use crate::retry;

/// A replica of the source is chosen up to the first lag, and left above the second.
const RELAY_LAG: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

/// How long one action waits for the applier.
pub(super) const WAIT_SLICE: Duration = Duration::from_millis(250);

/// Returns the server that has the newest data, unless the other side is a standby that offers nothing.
pub(crate) fn source<'a>(ctx: &Context<'a>, link: &Link) -> Option<&'a RemoteServer> {
    let remote = &ctx.view.server.remote;
    let is_standby = remote.link.as_ref().is_some_and(|other| other.standby);
    remote
        .head
        .as_ref()
        .filter(|_| !is_standby || remote.offer(link).is_some())
}

/// Describes a member that has one of the other side's `server_ids`. MySQL would silently skip that server's
/// transactions.
pub fn shared_server_id(own: &ClusterSnapshot, server_ids: &BTreeSet<u32>) -> Option<Message> {
    let is_shared = |agent: &&AgentRecord| agent.server.iter().any(|server| server_ids.contains(&server.server_id));
    let name = &own.agents.values().map(|node| &node.record).find(is_shared)?.name;
    Some(
        Message::new(format!("{name} has a server_id that the source uses"))
            .with_hint(format!("run SET PERSIST server_id=UNUSED on {name}")),
    )
}

/// Returns whether the local server replicates from the other side.
pub(super) fn is_connected(ctx: &Context<'_>) -> bool {
    let is_remote = |channel: &Channel| ctx.view.server.remote.addresses.contains(&channel.source);
    ctx.channel()
        .is_some_and(|channel| channel.io == IoThread::Yes && channel.sql_running && is_remote(channel))
}

/// Keeps the leader replicating from the source, and compares the two if they may have diverged.
pub(crate) fn follow(ctx: &Context<'_>, link: &Link) -> Option<Outcome> {
    let (facts, head, local) = (
        ctx.facts().filter(|_| ctx.healthy())?,
        source(ctx, link)?,
        link.local.as_ref()?,
    );
    let (server, channel) = (&ctx.view.server, facts.channel.as_ref());
    let is_stopped = |it: &Channel| has_data_conflict(it) || (!it.sql_running && policy::paused_lease(ctx));
    let is_left_alone = channel.is_some_and(|it| it.until || it.backup.is_some() || is_stopped(it));
    if is_left_alone || shared_server_id(&ctx.view.snapshot, &server.remote.server_ids).is_some() {
        return None;
    }
    let (attempts, is_working) = (ctx.attempts(MysqlKind::FollowSource), is_connected(ctx));
    let via = relay(ctx, facts).filter(|_| is_working || attempts.failure().is_none());
    let wanted = &via.as_ref().unwrap_or(head).address;
    let has_source = channel.is_some_and(|channel| channel.source == *wanted);
    let unexplained = extra_transactions(facts, head, link, local).subtract(&server.no_ops);
    let needs_comparison = !server.errant.is_empty() || !unexplained.is_empty();
    let outcome = |text: String| Outcome::wait(Role::Replica, Reason::Standby, text);
    if has_source && is_working && !needs_comparison && !facts.offline_mode && !server.is_switching_secrets() {
        let text = "disabling semi-sync: a standby does not acknowledge its source".to_owned();
        return facts
            .semi_sync
            .may_acknowledge()
            .then(|| outcome(text).mysql(MysqlAction::Acknowledge { on: false }));
    }
    let retry = match () {
        () if !server.errant.is_empty() || (is_working && attempts.failure().is_some()) => retry::FOLLOW_SLOWLY,
        () if has_source => retry::FOLLOW_AGAIN,
        () => retry::FOLLOW,
    };
    let action = MysqlAction::FollowSource {
        address: head.address.clone(),
        server_uuid: head.server_uuid.clone(),
        via: via.as_ref().map(|relay| relay.address.clone()),
        known: local.clone(),
    };
    let text = format!("standby: connecting to {} at {wanted}", link.remote);
    attempts.is_due(retry).then(|| outcome(text).mysql(action))
}

/// Returns the GTIDs that the source is not known to have, although it has not assigned them: the leader's own, or those
/// that a restore has discarded.
fn extra_transactions(facts: &ServerFacts, head: &RemoteServer, link: &Link, local: &GtidSet) -> GtidSet {
    let candidates = match link.remote.is_cluster() {
        true => facts.executed.of_others(&head.server_uuid),
        // It may be a replica, whose newest GTIDs are another server's.
        false => facts.executed.of_server(&facts.server_uuid),
    };
    candidates.subtract(&head.executed).subtract(local)
}

/// Chooses the replica of the source to replicate from. The primary sends a transaction before any replica has it, so
/// a failover there could leave the standby with one that the next primary lacks.
fn relay(ctx: &Context<'_>, facts: &ServerFacts) -> Option<RemoteServer> {
    let (received, channel) = (facts.received(), facts.channel.as_ref());
    let is_connecting = !ctx.attempts(MysqlKind::FollowSource).is_due(retry::FOLLOW_AGAIN);
    let is_current = |relay: &RemoteServer| channel.is_some_and(|channel| channel.source == relay.address);
    let is_usable = |relay: &RemoteServer| {
        let is_failing = is_current(relay) && !is_connecting && channel.is_some_and(|it| it.io == IoThread::Connecting);
        let max_lag = RELAY_LAG[usize::from(is_current(relay))];
        !is_failing && relay.lag.is_some_and(|lag| lag <= max_lag) && received.contains(&relay.purged)
    };
    let replicas = feeders::replicas(&ctx.view.server.remote.cluster);
    replicas
        .into_iter()
        .filter(is_usable)
        .min_by_key(|relay| !is_current(relay))
}

/// Returns the action that commits this server's no-ops on a source with agents, which may one day replicate from us.
/// The leader adds the transactions from before the link.
pub(crate) fn reconcile(ctx: &Context<'_>, link: &Link) -> Option<MysqlAction> {
    let head = source(ctx, link).filter(|head| head.writable && link.remote.is_cluster())?;
    let local = link
        .local
        .clone()
        .filter(|_| ctx.own_master().is_some())
        .unwrap_or_default();
    let set = ctx
        .view
        .server
        .no_ops
        .union(&local)
        .subtract(&head.executed)
        .of_others(&head.server_uuid);
    let is_due = !set.is_empty() && ctx.attempts(MysqlKind::ReconcileNoOps).is_due(retry::RECONCILE_NO_OPS);
    let (address, server_uuid) = (head.address.clone(), head.server_uuid.clone());
    is_due.then_some(MysqlAction::ReconcileNoOps {
        address,
        server_uuid,
        set,
    })
}

/// Returns the leader's executed set once it receives nothing more and has applied the rest. Until then, returns the
/// next action. The stop was first requested at `since`.
pub(crate) fn stopped(ctx: &Context<'_>, since: Moment) -> Result<GtidSet, MysqlAction> {
    let has_stopped = ctx.attempts(MysqlKind::StopIo).since(since).succeeded_at().is_some();
    let facts = ctx
        .facts()
        .filter(|_| has_stopped && ctx.facts_at() > Some(since))
        .ok_or(MysqlAction::StopIo)?;
    match &facts.channel {
        Some(channel) if channel.io != IoThread::No => Err(MysqlAction::StopIo),
        Some(channel) if !facts.executed.contains(&channel.retrieved) => Err(match channel.sql_running {
            true => MysqlAction::WaitApplied {
                set: channel.retrieved.clone(),
                limit: WAIT_SLICE,
            },
            false => MysqlAction::StartApplier,
        }),
        _ => Ok(facts.executed.clone()),
    }
}
