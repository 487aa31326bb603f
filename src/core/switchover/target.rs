//! Decides whether a member can be the target of a switchover.

use std::time::Duration;

use crate::core::context::Context;
use crate::core::eligibility::{candidates, non_sync};
use crate::core::message::describe_errant;
use crate::core::records::topology;
use crate::model::reason::Reason;
use crate::model::records::{Progress, Topology};
use crate::model::time::Moment;

/// How often the target of a pending switchover probes its server and publishes the result. The failure detector and
/// the ZooKeeper session need seconds, in which the primary would hand its role to a dead target.
pub const TARGET_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Returns when the local server last answered, if it is the target of a pending switchover.
pub(crate) fn target_probed_at(ctx: &Context<'_>) -> Option<Moment> {
    let request = ctx.view.snapshot.switchover.record()?;
    let is_pending = request.progress == Progress::Requested && ctx.topology()?.record.primary.is_some();
    ctx.view.server.answered_at.max(ctx.facts_at()).filter(|_| is_pending && request.to == ctx.me())
}

/// Returns by how long the target's next probe is overdue. Zero for an older agent, which does not report its probes.
pub(super) fn overdue(ctx: &Context<'_>, to: &str) -> Duration {
    let silence = ctx.view.snapshot.agents.get(to).and_then(|agent| {
        let age = Duration::from_millis(agent.record.server.as_ref()?.probe_age_ms?);
        Some(ctx.now.since(agent.first_seen) + age)
    });
    silence.unwrap_or_default().saturating_sub((TARGET_PROBE_INTERVAL * 3).max(ctx.view.config.heartbeat_timeout / 4))
}

/// An obstacle to a switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub why: String,
    /// The obstacle is transient, so the switchover waits for it.
    pub transient: bool,
}

/// Returns why `to` cannot take over now. Also used by `promote --dry-run`.
pub fn obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, allow_newer: bool) -> Option<Obstacle> {
    let permanent = |why| Obstacle { why, transient: false };
    permanent_obstacle(ctx, topology, to, allow_newer)
        .map(permanent)
        .or_else(|| unclassified_errant(ctx, to))
        .or_else(|| not_replicating(ctx, topology, to))
}

/// The target has extra transactions that its agent has not classified yet. It will report them as errant or as no-ops.
/// Transactions too recent to show here are caught by the target itself, against the final set.
fn unclassified_errant(ctx: &Context<'_>, to: &str) -> Option<Obstacle> {
    let extra = topology::extra_on_replica(ctx, to).filter(|extra| !extra.is_empty())?;
    Some(Obstacle { why: format!("{to} has {}", describe_errant(&extra)), transient: true })
}

/// Returns an obstacle that waiting will not resolve.
fn permanent_obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, allow_newer: bool) -> Option<String> {
    if topology.primary.as_deref() == Some(to) {
        return Some(format!("{to} is already the primary"));
    }
    if let Some(why) = candidates::why_not_promotable(&ctx.view.snapshot, topology, to, allow_newer) {
        return Some(why);
    }
    let server = ctx.server_of(to)?;
    if let Some(ineligible) = server.ineligible.first() {
        return Some(format!("{to} cannot be promoted: {}", ineligible.why));
    }
    if let Some(why) = non_sync::why_commits_would_block(ctx, topology, to) {
        return Some(why);
    }
    let error = server.source.as_ref()?.error.as_ref().filter(|_| !is_cascading(ctx, topology, to))?;
    Some(format!("replication on {to} has failed: {error}"))
}

/// Returns whether `to` applies from a `replica.source` other than the primary. A connection error is then no reason to
/// refuse, because the request makes it change its source to the primary.
fn is_cascading(ctx: &Context<'_>, topology: &Topology, to: &str) -> bool {
    let configured = ctx.agent(to).and_then(|agent| agent.replica_source.as_ref());
    let member =
        configured.filter(|name| topology.primary.as_ref() != Some(*name)).and_then(|name| topology.members.get(name));
    let source = ctx.server_of(to).and_then(|server| server.source.as_ref());
    member.zip(source).is_some_and(|(member, source)| source.address == member.address && source.sql_running)
}

/// Returns an obstacle if the target is not replicating, which is transient after a restart or role change. This uses
/// its agent's record, which is newer than its state in `topology`.
fn not_replicating(ctx: &Context<'_>, topology: &Topology, to: &str) -> Option<Obstacle> {
    let (agent, primary) = (ctx.agent(to)?, topology.members.get(topology.primary.as_ref()?)?);
    if topology::replicates_from(agent, &primary.server_uuid) && topology::receives(agent) {
        return None;
    }
    let needs_operator = match agent.reason {
        Reason::ReplicationBroken => !is_cascading(ctx, topology, to),
        reason => matches!(reason, Reason::WaitingForRejoin | Reason::Rebuilding),
    };
    // Quote its agent, since it may be receiving but not applying.
    let why = match needs_operator {
        true => format!("{to}: {}", agent.detail),
        false => format!("{to} is not replicating from the primary yet"),
    };
    Some(Obstacle { why, transient: !needs_operator })
}

/// Returns the maximum lag of a caught-up target. Writing and observing a heartbeat each take up to one interval.
pub(crate) fn max_target_lag(ctx: &Context<'_>) -> Duration {
    ctx.view.config.heartbeat_interval * 2 + Duration::from_secs(1)
}
