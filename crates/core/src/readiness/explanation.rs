//! Explains a readiness verdict to the operator.

use std::time::Duration;

use super::checks::{is_manual, missing_proof};
use super::estimates::{differing_data, failover_time, would_be_lost};
use super::members::{ExpectedVotes, successors};
use super::verdict::{Forecast, Readiness};
use crate::context::Context;
use crate::eligibility::{candidates, filters, policy};
use crate::model::message::Message;
use crate::model::time::milliseconds;
use crate::model::voting::VotingRules;
use crate::quorum;

/// Builds the report for `readiness`. The loss and the time are estimated only if a failover is ready.
pub(super) fn explain(ctx: &Context<'_>, readiness: Readiness, cooldown: Option<Duration>) -> Forecast {
    let ready = readiness == Readiness::Ready;
    let mut lost = None;
    let mut time = None;
    if ready && let Some(topology) = ctx.topology() {
        lost = would_be_lost(ctx, &topology.record);
        time = failover_time(ctx);
    }

    Forecast {
        ready,
        reason: readiness.code(),
        text: describe(ctx, readiness, lost, cooldown),
        would_be_lost: lost,
        estimated_ms: time.map(milliseconds),
    }
}

/// Explains `readiness` to the operator. `lost` is the estimated loss in transactions, and `cooldown` is what remains
/// of `failover.cooldown`.
pub(super) fn describe(
    ctx: &Context<'_>,
    readiness: Readiness,
    lost: Option<u64>,
    cooldown: Option<Duration>,
) -> Message {
    let text = match readiness {
        Readiness::Ready => return describe_ready(ctx, lost),
        Readiness::Degraded => return describe_degraded(ctx),
        Readiness::NoCandidate => return describe_no_candidate(ctx),
        Readiness::NoQuorum => return describe_no_quorum(ctx),
        Readiness::Cooldown => return describe_cooldown(ctx, cooldown.unwrap_or_default()),
        Readiness::LoginRefused | Readiness::Unproven | Readiness::WouldBlock | Readiness::AwaitingStandby => {
            return missing_proof(ctx).map(|missing| missing.why).unwrap_or_default();
        }

        Readiness::NoZookeeper => "ZooKeeper is unavailable, so failover readiness is unknown",
        Readiness::NotAdopted => "the replica set has not been adopted yet",
        Readiness::NoPrimary if policy::paused_lease(ctx) => "no server is writable, and automatic failover is paused",
        Readiness::NoPrimary => "no server is writable: a failover is in progress or blocked",
        Readiness::Paused => "automatic failover is paused",
        Readiness::UnmanagedReplica => "writes acknowledged only by an unmanaged semi-sync replica would be lost",
        Readiness::NotAutomatic if ctx.last_writer().is_some_and(|primary| is_manual(ctx, primary)) => {
            "failover.mode is manual on the primary, which keeps its role if mysqld fails"
        }
        Readiness::NotAutomatic => "no candidate has failover.mode set to automatic",
        Readiness::TooFarBehind => "every candidate lags by more than failover.max_lag",
    };
    Message::new(text)
}

/// Says that nobody could be promoted, with the repair of the first replica that lacks rows.
fn describe_no_candidate(ctx: &Context<'_>) -> Message {
    let message = Message::new("no replica is eligible for promotion");
    let Some(topology) = ctx.topology().map(|node| &node.record) else {
        return message;
    };

    for name in topology.members.keys() {
        if let Some(why) = candidates::data_obstacle(&ctx.view.snapshot, topology, name) {
            return message.and(why.context(name));
        }
    }
    message
}

/// Says that the replicas may lack writes, and why if semi-sync was bypassed.
fn describe_degraded(ctx: &Context<'_>) -> Message {
    let message = Message::new("durability is degraded: acknowledged writes may exist only on the primary");
    match ctx.bypass() {
        Some(bypass) => message.and(bypass.to_string()),
        None => message,
    }
}

/// Says how long the cooldown lasts, and whether it still applies to a dead host.
fn describe_cooldown(ctx: &Context<'_>, left: Duration) -> Message {
    let text = policy::describe_cooldown(left);
    if ctx.topology().is_some_and(|topology| topology.record.recovered) {
        return format!("{text}, but does not delay the replacement of a dead host").into();
    }
    Message::new(text)
}

/// Says who would be promoted and what would be lost. Also mentions a MySQL downgrade, and hooks that could veto.
fn describe_ready(ctx: &Context<'_>, lost: Option<u64>) -> Message {
    let snapshot = &ctx.view.snapshot;
    let names = match snapshot.topology.record() {
        Some(topology) => successors(ctx, topology),
        None => Vec::new(),
    };

    let loss = describe_loss(ctx, lost);
    let mut text = format!("{} would be promoted automatically; {loss}", names.join(" or "));
    if let Some(downgrade) = names.iter().find_map(|name| candidates::downgrade(snapshot, name)) {
        text = format!("{text}; {downgrade}");
    }

    let mut with_hook = names;
    with_hook.retain(|name| ctx.agent(name).is_some_and(|agent| agent.pre_promote.is_some()));
    if !with_hook.is_empty() {
        text = format!(
            "{text}; hooks.pre_promote can veto the promotion of {}",
            with_hook.join(" and ")
        );
    }
    Message::new(text)
}

/// Describes what a failover would lose. `lost` is the estimated number of transactions, or `None` if it is unknown.
fn describe_loss(ctx: &Context<'_>, lost: Option<u64>) -> String {
    if ctx.standby().is_some() {
        return "it would be the standby leader, and stay read-only".to_owned();
    }

    let doubt = ctx
        .topology()
        .and_then(|topology| differing_data(ctx, &topology.record));
    let has_accepted_rows = ctx
        .topology()
        .is_some_and(|topology| !topology.record.accepted_rows.is_empty());
    match lost {
        Some(0) if has_filters(ctx) => "only writes that the filters exclude would be lost".to_owned(),
        Some(0) if has_accepted_rows => "only writes to the tables of 'verify --accept-rows' may be lost".to_owned(),
        Some(0) => "no acknowledged writes would be lost".to_owned(),
        Some(count) => {
            let doubt = doubt.map(|doubt| format!("; {doubt}")).unwrap_or_default();
            format!("about {count} transactions would be lost, as of the last reports{doubt}")
        }
        None => doubt.unwrap_or_else(|| "the possible data loss is unknown".to_owned()),
    }
}

/// Returns whether some of the primary's writes are deliberately not replicated.
fn has_filters(ctx: &Context<'_>) -> bool {
    let primary = ctx.last_writer().and_then(|name| ctx.agent(name)?.server.as_ref());
    !filters::shared(ctx).is_empty() || primary.is_some_and(|server| !server.log_filters.is_empty())
}

fn describe_no_quorum(ctx: &Context<'_>) -> Message {
    let Some(topology) = ctx.topology() else {
        return Message::default();
    };

    let durability = &topology.record.durability;
    let votes = ExpectedVotes::without(ctx, ctx.last_writer());
    Message::new(format!(
        "too few voters: {} available in the sync set ({}), {} required",
        quorum::sync_set_votes(&votes.locks(), durability),
        durability.sync.join(", "),
        durability.votes_needed()
    ))
}
