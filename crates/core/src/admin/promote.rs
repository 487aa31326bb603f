//! Chooses the target of `promote`, by the rules that the agents apply when they execute the request.

use std::cmp::Reverse;
use std::time::Duration;

use crate::context::Context;
use crate::eligibility::candidates::{only_by_name, why_not_promotable};
use crate::eligibility::policy;
use crate::model::message::Message;
use crate::model::records::Topology;
use crate::readiness::{ExpectedVotes, best_candidate};
use crate::switchover;

/// The operator's arguments.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options<'a> {
    /// The server to promote. `None` selects the best candidate.
    pub target: Option<&'a str>,
    /// `--allow-data-loss`.
    pub force: bool,
    /// `--allow-newer`.
    pub allow_newer: bool,
}

/// Returns whether there is a primary whose agent can perform a switchover.
pub fn can_switch_over(ctx: &Context<'_>, topology: &Topology) -> bool {
    let primary = topology.primary.as_ref().and_then(|name| ctx.agent(name));
    primary
        .and_then(|agent| agent.server.as_ref())
        .is_some_and(|server| server.healthy)
}

/// Returns the target of a switchover, or why it is refused. Ready replicas rank before those with a transient
/// obstacle, then lag, priority and name decide.
pub fn switchover_target(ctx: &Context<'_>, topology: &Topology, options: Options<'_>) -> Result<String, Message> {
    if options.force {
        return Err(Message::new("a switchover is possible without data loss").with_hint("omit --allow-data-loss"));
    }
    let must_wait = |name: &str| match switchover::obstacle(ctx, topology, name, options.allow_newer) {
        Some(obstacle) if !obstacle.transient => Err(obstacle.why),
        obstacle => Ok(obstacle.is_some()),
    };
    if let Some(name) = options.target {
        return must_wait(name).map(|_| name.to_owned());
    }
    let rank = |name: &String| {
        let agent = ctx
            .agent(name)
            .filter(|_| only_by_name(&ctx.view.snapshot, name).is_none())?;
        let lag = agent
            .server
            .as_ref()?
            .lag_ms
            .map_or(Duration::MAX, Duration::from_millis);
        // The heartbeat age and received set of a caught-up replica only reflect when it last published.
        let lag = if lag <= switchover::max_target_lag(ctx) {
            Duration::ZERO
        } else {
            lag
        };
        Some((must_wait(name).ok()?, lag, Reverse(agent.priority), name.clone()))
    };
    let best = topology.members.keys().filter_map(rank).min();
    best.map(|(.., name)| name)
        .ok_or_else(|| "no replica can be promoted".into())
}

/// Returns the only server that may lead a manual election, or why it is refused. It needs a quorum unless forced.
pub fn failover_target(ctx: &Context<'_>, topology: &Topology, options: Options<'_>) -> Result<String, Message> {
    let Options {
        target,
        force,
        allow_newer,
    } = options;
    let is_running = |name: &str| ctx.server_of(name).is_some_and(|server| server.healthy);
    if let Some(name) = target.filter(|name| force && topology.is_detached(name) && is_running(name)) {
        return Ok(name.to_owned());
    }
    if let Some(why) = target.and_then(|name| why_not_promotable(&ctx.view.snapshot, topology, name, allow_newer)) {
        return Err(why);
    }
    match ExpectedVotes::for_promotion(ctx, target, false).obstacle(ctx, topology) {
        Some(why) if !force => Err(why
            .context("promotion could lose acknowledged writes")
            .with_hint("bring the missing members back, or see 'mysql-ha-agent promote --allow-data-loss --dry-run'")),
        // Under a paused lease, only force can replace a dead host: its server cannot be proven read-only.
        None if force && !policy::paused_lease(ctx) => {
            Err(Message::new("promotion is possible without data loss").with_hint("omit --allow-data-loss"))
        }
        _ => {
            let target = target.or_else(|| best_candidate(ctx, topology, allow_newer));
            target
                .map(str::to_owned)
                .ok_or_else(|| "no available server can be promoted".into())
        }
    }
}
