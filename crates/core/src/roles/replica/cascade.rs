//! Chooses the replication source: `replica.source` while it is usable, otherwise the primary
//! (`docs/guides/non-sync-replicas.md#cascading`). Just before a switchover, it may be the target.
//!
//! The source only relays. GTIDs are always compared with the primary's
//! (`docs/internals/hazards.md#27-unsound-cascade`).

use std::time::Duration;

use crate::context::Context;
use crate::eligibility::{non_sync, problems};
use crate::model::action::MysqlKind;
use crate::model::facts::{Channel, IoThread};
use crate::model::message::Message;
use crate::model::records::{IneligibleKind, Master, MemberState, Progress, Topology};
use crate::model::time::Moment;
use crate::records::topology;
use crate::retry;
use crate::switchover;

/// How long a source may deliver nothing before the replica falls back. It outlasts the source's own change of source.
const PATIENCE: Duration = Duration::from_secs(10);

/// The lag at which a source is left, and the lag at which it is used again. The gap prevents flapping.
const LEAVE_LAG: Duration = Duration::from_secs(60);
const RETURN_LAG: Duration = Duration::from_secs(10);

/// How long a replica stays on the target of a pending switchover, and on one that is silent. The primary's commits
/// lack its acknowledgements meanwhile, so neither limit depends on the primary's agent. The first covers an attempt
/// with the default `switchover.drain_timeout`.
const EARLY_ATTACH_LIMIT: Duration = Duration::from_millis(2500);
const MAX_TARGET_SILENCE: Duration = Duration::from_secs(1);

/// The server that this replica should replicate from.
#[derive(Debug, Clone)]
pub(super) struct Upstream<'a> {
    pub(crate) primary: &'a Master,
    pub(crate) name: &'a str,
    /// `host:port`.
    pub(crate) address: &'a str,
    /// Why `replica.source` is not used, if it names a replica.
    pub(crate) bypass: Option<Bypass>,
}

/// Why a replica uses the primary instead of `replica.source`.
#[derive(Debug, Clone)]
pub(super) enum Bypass {
    /// The configuration is invalid.
    Refused(Message),
    /// The source is unusable for now.
    Fallback(Message),
}

impl<'a> Upstream<'a> {
    /// Returns the primary as the source.
    pub(super) fn direct(primary: &'a Master) -> Self {
        Self {
            primary,
            name: &primary.name,
            address: &primary.address,
            bypass: None,
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        self.name == self.primary.name
    }
}

/// Recent faults of `replica.source`.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Cascade {
    /// Since when the connected source has been failing.
    failing_since: Option<Moment>,
    /// Since when the replica has been changing to the source.
    returning_since: Option<Moment>,
    /// Until when the source is not tried again, and why.
    avoided: Option<(Moment, Message)>,
}

/// Returns the server to replicate from.
pub(super) fn choose<'a>(ctx: &Context<'a>, state: &mut Cascade, primary: &'a Master) -> Upstream<'a> {
    if let Some(target) = switchover_target(ctx, primary) {
        return target;
    }
    let returning_since = state.returning_since.take();
    let direct = |bypass| Upstream {
        bypass,
        ..Upstream::direct(primary)
    };
    let Some((name, topology)) = ctx.view.config.replica_source.as_deref().zip(ctx.topology()) else {
        return direct(None);
    };
    if let Some(why) = non_sync::invalid_source(&ctx.view.snapshot, ctx.me(), name) {
        return direct(Some(Bypass::Refused(why)));
    }
    let Some(member) = topology.record.members.get(name).filter(|_| name != primary.name) else {
        return direct(None);
    };
    let channel = ctx.channel().filter(|channel| channel.source == member.address);
    let obstacle = obstacle(ctx, &topology.record, name).or_else(|| match channel {
        Some(channel) => state.why_leave(ctx, name, channel),
        None => state.why_not_return(ctx, name, returning_since),
    });
    match obstacle {
        Some(why) => {
            let why = why.context(format!("not using replica.source {name}"));
            direct(Some(Bypass::Fallback(why)))
        }
        None => Upstream {
            primary,
            name,
            address: &member.address,
            bypass: None,
        },
    }
}

/// Returns the target of a pending switchover, if the primary wants this replica there already and the target is up
/// (`docs/internals/hazards.md#31-early-attach`).
fn switchover_target<'a>(ctx: &Context<'a>, primary: &'a Master) -> Option<Upstream<'a>> {
    let node = ctx.view.snapshot.switchover.present()?;
    let age = ctx.now.since(node.first_seen);
    let silence = switchover::target_silence(ctx, &node.record.to).map_or(age, |silence| silence.min(age));
    let is_under_way = silence < MAX_TARGET_SILENCE && age < EARLY_ATTACH_LIMIT;
    let request = Some(&node.record).filter(|request| request.progress == Progress::Requested && is_under_way)?;
    let is_asked = request.epoch == primary.epoch && request.attach.iter().any(|name| name == ctx.me());
    let target = ctx
        .agent(&request.to)
        .filter(|agent| is_asked && topology::replicates_from(agent, &primary.server_uuid))?;
    Some(Upstream {
        primary,
        name: &target.name,
        address: &target.address,
        bypass: None,
    })
}

/// Returns what rules out the source at once.
fn obstacle(ctx: &Context<'_>, topology: &Topology, source: &str) -> Option<Message> {
    let is_switchover_target = ctx.view.snapshot.switchover.record().is_some_and(|request| {
        let is_pending = request.epoch == topology.epoch && request.progress == Progress::Requested;
        is_pending && !request.after_loss && request.to == ctx.me()
    });
    let has = |kind| ctx.agent(source).is_some_and(|agent| problems::has(agent, kind));
    // Filters that the sync members share are no eligibility problem, but this server may be meant to have everything.
    let filters = ctx
        .server_of(source)
        .map(|server| server.filters.as_slice())
        .unwrap_or_default();
    let has_other_filters = !filters.is_empty() && ctx.facts().is_some_and(|own| own.replication_filters() != filters);
    let why = if !non_sync::is_local_outside(ctx) {
        "this server is still in the sync set"
    } else if is_switchover_target {
        "this server is the target of a switchover"
    } else if topology.members.get(source)?.state != MemberState::Read {
        // The primary keeps a replica readable through a failover or an agent restart.
        "it is unavailable"
    } else if has(IneligibleKind::Filters) || has(IneligibleKind::BinaryLog) {
        "its binary log may be incomplete"
    } else if has_other_filters {
        "its replication filters differ from this server's"
    } else if has(IneligibleKind::SourceDelay) {
        "it is a delayed replica"
    } else if topology.durability.is_locked_at(ctx.me(), source) {
        "it has locked this server's replication account in an eviction"
    } else {
        return None;
    };
    Some(why.into())
}

impl Cascade {
    /// Returns why to leave the source that `channel` uses.
    fn why_leave(&mut self, ctx: &Context<'_>, source: &str, channel: &Channel) -> Option<Message> {
        let fault = match channel.io {
            IoThread::Yes => is_behind(ctx, source, LEAVE_LAG),
            // A deliberate stop, or a step in a change of source.
            IoThread::No if channel.io_error.is_empty() => return self.why_avoided(ctx),
            _ if channel.io_error.is_empty() => Some("it does not accept the connection".into()),
            _ => Some(Message::new(&channel.io_error)),
        };
        let Some(why) = fault else {
            *self = Self::default();
            return None;
        };
        let since = *self.failing_since.get_or_insert(ctx.now);
        if ctx.now < since + PATIENCE && !channel.is_purged() {
            return None;
        }
        self.avoided = Some((retry::CASCADE.due_at(ctx.now), why.clone()));
        Some(why)
    }

    /// Returns why not to change to the source now. `since` is when a change in progress began.
    fn why_not_return(&mut self, ctx: &Context<'_>, source: &str, since: Option<Moment>) -> Option<Message> {
        self.failing_since = None;
        // The change fails without interrupting replication if the source cannot be reached.
        if let Some(Err(failure)) = since.and_then(|since| ctx.attempts(MysqlKind::Replicate).since(since).result()) {
            self.avoided = Some((retry::CASCADE.due_at(ctx.now), failure.why.clone()));
        }
        let why = self.why_avoided(ctx).or_else(|| is_behind(ctx, source, RETURN_LAG));
        self.returning_since = why.is_none().then(|| since.unwrap_or(ctx.now));
        why
    }

    fn why_avoided(&self, ctx: &Context<'_>) -> Option<Message> {
        self.avoided
            .as_ref()
            .filter(|(until, _)| ctx.now < *until)
            .map(|(_, why)| why.clone())
    }
}

/// Describes a source that receives nothing, or lags by more than `limit`. An unknown lag is accepted.
fn is_behind(ctx: &Context<'_>, source: &str, limit: Duration) -> Option<Message> {
    if !ctx.agent(source).is_some_and(topology::receives) {
        return Some("it is not replicating".into());
    }
    let lag = Duration::from_millis(ctx.server_of(source)?.lag_ms?);
    (lag > limit + ctx.view.config.heartbeat_interval).then(|| format!("it lags by {} s", lag.as_secs()).into())
}
