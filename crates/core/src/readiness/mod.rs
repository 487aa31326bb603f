//! Failover readiness: whether a failover would succeed now, how long it would take and what it would lose. Used by
//! the metrics, `status` and `promote --dry-run`.
//!
//! This is a forecast from the agents' published records. A real election uses votes.

mod checks;
mod estimates;
mod explanation;
mod members;
mod verdict;

pub use self::checks::{failover, unmanaged_on_primary};
pub(crate) use self::estimates::backlogs;
pub use self::estimates::{Ages, estimate_cooldown, failover_time};
pub use self::members::ExpectedVotes;
pub(crate) use self::members::best_candidate;
pub(crate) use self::members::{as_in_election, candidates};
pub use self::verdict::{Forecast, Readiness};

use std::time::Duration;

use self::checks::{election, failover_from};
use self::estimates::applier_backlog;
use self::explanation::{describe, explain};
use self::members::automatic_candidates;
use crate::context::Context;
use crate::eligibility::policy;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::snapshot::Node;
use crate::model::time::{Moment, milliseconds};
use crate::model::timing;
use crate::model::view::View;

/// Returns the result of [`failover`] with an explanation, and the estimated time and loss.
pub fn forecast(ctx: &Context<'_>, cooldown: Option<Duration>) -> Forecast {
    explain(ctx, failover(ctx, cooldown.is_some()), cooldown)
}

/// Returns the [`forecast`] for the local primary after it has crashed. `prestart` waits for an expected failover.
pub fn forecast_after_crash(ctx: &Context<'_>, ages: &Ages) -> Forecast {
    let is_cooldown_waived = policy::is_cooldown_waived(ctx);

    let mut view = ctx.view.clone();
    // Agents clear the primary before they vote. The forecast needs the state before that.
    if let Node::Present(topology) = &mut view.snapshot.topology
        && topology.record.primary.is_none()
    {
        topology.record.primary = Some(ctx.me().to_owned());
        topology.record.reason = Reason::Primary;
    }

    let ctx = &Context {
        view: &view,
        now: ctx.now,
    };
    let cooldown = if is_cooldown_waived {
        None
    } else {
        estimate_cooldown(ctx, ages)
    };
    explain(ctx, election(ctx, cooldown.is_some()), cooldown)
}

/// Returns why fencing the local primary, which has been failing `since`, would not lead to a timely failover.
pub(super) fn failover_obstacle(ctx: &Context<'_>, since: Moment, cooldown: Option<Duration>) -> Option<Message> {
    let view = view_from_failing_primary(ctx, since);
    let ctx = &Context {
        view: &view,
        now: ctx.now,
    };
    let topology = &ctx.topology()?.record;

    match failover_from(ctx, topology, ctx.me(), cooldown.is_some()) {
        Readiness::Ready => {}
        // During a promotion the recorded sync set is still the previous primary's, and includes this server.
        Readiness::NoQuorum if topology.durability.sync.iter().any(|name| name == ctx.me()) => {}
        readiness => return Some(describe(ctx, readiness, None, cooldown)),
    }

    // Replicas apply their backlog whether or not the primary is fenced. Give the primary as long to recover.
    let shortest_backlog = automatic_candidates(ctx, topology, ctx.me())
        .into_iter()
        .map(|agent| applier_backlog(ctx, agent))
        .min()?;
    if shortest_backlog <= ctx.now.since(since) {
        return None;
    }

    let seconds = shortest_backlog.as_secs();
    Some(format!("the best candidate has an applier backlog of about {seconds} s").into())
}

/// Returns a copy of the view without silent agents, and without the lag that the local primary's failure has caused.
fn view_from_failing_primary(ctx: &Context<'_>, failing_since: Moment) -> View {
    const MISSED_REPORTS: u32 = 2;

    let mut view = ctx.view.clone();
    let agents = &mut view.snapshot.agents;
    // The record of a dead host remains until its session expires.
    agents.retain(|_, agent| !timing::has_missed(agent, MISSED_REPORTS, ctx.view.config.op_timeout, ctx.now));

    let last_heartbeat = match &ctx.view.server.heartbeat {
        Some(heartbeat) => heartbeat.sent,
        None => failing_since,
    };
    let watermark = ctx.lease_node().map(|lease| &lease.record.watermark);

    // A failed primary writes no heartbeats, so the published lag grows even on a replica that has everything.
    for agent in agents.values_mut() {
        let Some(server) = &mut agent.record.server else {
            continue;
        };

        let has_caught_up =
            watermark.is_some_and(|watermark| !watermark.is_empty() && server.executed.contains(watermark));
        if has_caught_up {
            server.lag_ms = Some(0);
        } else if let Some(lag_ms) = server.lag_ms {
            let without_heartbeats = agent.first_seen.since(last_heartbeat);
            server.lag_ms = Some(lag_ms.saturating_sub(milliseconds(without_heartbeats)));
        }
    }
    view
}

/// Returns how many sync set members report that they acknowledge and are connected to this server. `None` unless this
/// server is a `lossless` primary.
pub fn acknowledging(ctx: &Context<'_>) -> Option<usize> {
    let topology = &ctx.topology()?.record;
    if topology.primary.as_deref() != Some(ctx.me()) || !topology.is_lossless() {
        return None;
    }

    let connected = &ctx.facts()?.replicas;
    let is_connected = |uuid: &str| connected.iter().any(|replica| replica.eq_ignore_ascii_case(uuid));

    let sync_set = topology.durability.sync.iter().filter_map(|name| ctx.server_of(name));
    let acknowledging = sync_set.filter(|server| server.acknowledging && is_connected(&server.server_uuid));
    Some(acknowledging.count())
}
