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
const FALLBACK_DELAY: Duration = Duration::from_secs(10);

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

    /// Returns the primary as the source, with the reason why `replica.source` is not used.
    fn bypassing(primary: &'a Master, bypass: Bypass) -> Self {
        Self {
            bypass: Some(bypass),
            ..Self::direct(primary)
        }
    }

    /// Returns whether the source is the primary itself.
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

    // A change to `replica.source` stays in progress only if `why_not_return` confirms it in this step.
    let returning_since = state.returning_since.take();

    let Some(name) = ctx.view.config.replica_source.as_deref() else {
        return Upstream::direct(primary);
    };
    let Some(topology) = ctx.topology() else {
        return Upstream::direct(primary);
    };
    if let Some(why) = non_sync::invalid_source(&ctx.view.snapshot, ctx.me(), name) {
        return Upstream::bypassing(primary, Bypass::Refused(why));
    }
    if name == primary.name {
        return Upstream::direct(primary);
    }
    let Some(member) = topology.record.members.get(name) else {
        return Upstream::direct(primary);
    };

    let channel_to_source = ctx.channel().filter(|channel| channel.source == member.address);
    let why_unusable = if let Some(why) = obstacle(ctx, &topology.record, name) {
        Some(why)
    } else if let Some(channel) = channel_to_source {
        state.why_leave(ctx, name, channel)
    } else {
        state.why_not_return(ctx, name, returning_since)
    };
    if let Some(why) = why_unusable {
        let why = why.context(format!("not using replica.source {name}"));
        return Upstream::bypassing(primary, Bypass::Fallback(why));
    }

    Upstream {
        primary,
        name,
        address: &member.address,
        bypass: None,
    }
}

/// Returns the target of a pending switchover, if the primary wants this replica there already and the target is up
/// (`docs/internals/hazards.md#31-early-attach`).
fn switchover_target<'a>(ctx: &Context<'a>, primary: &'a Master) -> Option<Upstream<'a>> {
    let node = ctx.view.snapshot.switchover.present()?;
    let request = &node.record;
    let is_pending = request.progress == Progress::Requested && request.epoch == primary.epoch;
    let is_asked_to_attach = request.attach.iter().any(|name| name == ctx.me());
    if !is_pending || !is_asked_to_attach {
        return None;
    }

    let age = ctx.now.since(node.first_seen);
    let silence = switchover::target_silence(ctx, &request.to).map_or(age, |silence| silence.min(age));
    if silence >= MAX_TARGET_SILENCE || age >= EARLY_ATTACH_LIMIT {
        return None;
    }

    let target = ctx.agent(&request.to)?;
    if !topology::replicates_from(target, &primary.server_uuid) {
        return None;
    }

    Some(Upstream {
        primary,
        name: &target.name,
        address: &target.address,
        bypass: None,
    })
}

/// Returns why `source` must not be used, whatever the state of our channel. No [`FALLBACK_DELAY`] applies to these.
fn obstacle(ctx: &Context<'_>, topology: &Topology, source: &str) -> Option<Message> {
    let is_switchover_target = ctx.view.snapshot.switchover.record().is_some_and(|request| {
        let is_pending = request.epoch == topology.epoch && request.progress == Progress::Requested;
        is_pending && !request.after_loss && request.to == ctx.me()
    });
    let source_has = |problem| ctx.agent(source).is_some_and(|agent| problems::has(agent, problem));

    let why = if !non_sync::is_local_outside_sync_set(ctx) {
        "this server is still in the sync set"
    } else if is_switchover_target {
        "this server is the target of a switchover"
    } else if topology.members.get(source)?.state != MemberState::Read {
        // The primary keeps a replica readable through a failover or an agent restart.
        "it is unavailable"
    } else if source_has(IneligibleKind::MissingData) || source_has(IneligibleKind::BinaryLog) {
        "its binary log may be incomplete"
    } else if has_other_filters(ctx, source) {
        "its replication filters differ from this server's"
    } else if source_has(IneligibleKind::SourceDelay) {
        "it is a delayed replica"
    } else if topology.durability.is_locked_at(ctx.me(), source) {
        "it has locked this server's replication account in an eviction"
    } else {
        return None;
    };
    Some(why.into())
}

/// Returns whether `source` has replication filters that differ from ours. Filters that the sync members share are no
/// eligibility problem, but this server may be meant to have everything.
fn has_other_filters(ctx: &Context<'_>, source: &str) -> bool {
    let Some(server) = ctx.server_of(source) else {
        return false;
    };

    let filters = server.filters.as_slice();
    !filters.is_empty() && ctx.facts().is_some_and(|own| own.replication_filters() != filters)
}

impl Cascade {
    /// Returns why to leave the source that `channel` uses, or `None` to stay. A fault must last for
    /// [`FALLBACK_DELAY`], unless the source has purged binlogs that we need. The source is then avoided for a while.
    fn why_leave(&mut self, ctx: &Context<'_>, source: &str, channel: &Channel) -> Option<Message> {
        let fault = match channel.io {
            IoThread::Yes => why_behind(ctx, source, LEAVE_LAG),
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
        if ctx.now < since + FALLBACK_DELAY && !channel.is_purged() {
            return None;
        }

        self.avoided = Some((retry::CASCADE.due_at(ctx.now), why.clone()));
        Some(why)
    }

    /// Returns why not to change to the source now. `since` is when a change in progress began.
    fn why_not_return(&mut self, ctx: &Context<'_>, source: &str, since: Option<Moment>) -> Option<Message> {
        self.failing_since = None;

        // The change fails without interrupting replication if the source cannot be reached.
        if let Some(since) = since
            && let Some(failure) = ctx.attempts(MysqlKind::Replicate).since(since).failure()
        {
            self.avoided = Some((retry::CASCADE.due_at(ctx.now), failure.why.clone()));
        }

        if let Some(why) = self.why_avoided(ctx) {
            return Some(why);
        }
        if let Some(why) = why_behind(ctx, source, RETURN_LAG) {
            return Some(why);
        }

        self.returning_since = Some(since.unwrap_or(ctx.now));
        None
    }

    /// Returns the source's last fault, until the source may be tried again.
    fn why_avoided(&self, ctx: &Context<'_>) -> Option<Message> {
        let (until, why) = self.avoided.as_ref()?;
        (ctx.now < *until).then(|| why.clone())
    }
}

/// Describes a source that receives nothing, or lags by more than `limit`. An unknown lag is accepted.
fn why_behind(ctx: &Context<'_>, source: &str, limit: Duration) -> Option<Message> {
    if !ctx.agent(source).is_some_and(topology::receives) {
        return Some("it is not replicating".into());
    }

    let lag = Duration::from_millis(ctx.server_of(source)?.lag_ms?);
    if lag > limit + ctx.view.config.heartbeat_interval {
        return Some(format!("it lags by {} s", lag.as_secs()).into());
    }
    None
}
