//! Chooses the target of `promote`, by the rules that the agents apply when they execute the request.

use std::cmp::Reverse;
use std::time::Duration;

use crate::context::Context;
use crate::eligibility::candidates::{Overrides, data_obstacle, only_by_name, why_not_promotable};
use crate::eligibility::policy;
use crate::eligibility::ranking::{self, Occasion};
use crate::model::message::Message;
use crate::model::records::Topology;
use crate::readiness::{ExpectedVotes, best_candidate};
use crate::switchover;
use crate::verification;

/// The operator's arguments.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options<'a> {
    /// The server to promote. `None` selects the best candidate.
    pub target: Option<&'a str>,
    /// `--allow-data-loss`: promote even if acknowledged writes could be lost.
    pub force: bool,
    /// `--allow-newer`: promote even a server whose MySQL version is too new for the other members.
    pub allow_newer: bool,
}

impl Options<'_> {
    /// Returns the rules that the operator has waived.
    #[must_use]
    pub fn overrides(self) -> Overrides {
        Overrides {
            allow_newer: self.allow_newer,
            allow_data_loss: self.force,
        }
    }
}

/// Returns whether there is a primary whose agent can perform a switchover.
pub fn can_switch_over(ctx: &Context<'_>, topology: &Topology) -> bool {
    let primary = topology.primary.as_ref().and_then(|name| ctx.agent(name));
    primary
        .and_then(|agent| agent.server.as_ref())
        .is_some_and(|server| server.healthy)
}

/// Returns the target of a switchover, or why it is refused.
pub fn switchover_target(ctx: &Context<'_>, topology: &Topology, options: Options<'_>) -> Result<String, Message> {
    let unforced = Options {
        force: false,
        ..options
    };
    if options.force && choose_switchover_target(ctx, topology, unforced).is_ok() {
        return Err(Message::new("a switchover is possible without data loss").with_hint("omit --allow-data-loss"));
    }
    choose_switchover_target(ctx, topology, options)
}

/// Checks the named target, or else chooses the best by [`TargetRank`].
fn choose_switchover_target(ctx: &Context<'_>, topology: &Topology, options: Options<'_>) -> Result<String, Message> {
    if let Some(name) = options.target {
        return match switchover::obstacle(ctx, topology, name, options.overrides()) {
            Some(obstacle) if !obstacle.transient => Err(obstacle.why),
            _ => Ok(name.to_owned()),
        };
    }

    let ranks = topology
        .members
        .keys()
        .filter_map(|name| rank_target(ctx, topology, name, options));
    let best = ranks.min().ok_or("no replica can be promoted")?;
    Ok(best.name)
}

/// Orders the possible targets of a switchover, best first. Each field outranks those after it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TargetRank {
    data: verification::Rank,
    is_outranked: bool,
    has_transient_obstacle: bool,
    lag: Duration,
    priority: Reverse<u32>,
    name: String,
}

/// Returns the rank of the member `name`, or `None` if it cannot be chosen automatically.
fn rank_target(ctx: &Context<'_>, topology: &Topology, name: &str, options: Options<'_>) -> Option<TargetRank> {
    let agent = ctx.agent(name)?;
    let server = agent.server.as_ref()?;
    if only_by_name(&ctx.view.snapshot, name).is_some() {
        return None;
    }

    let obstacle = switchover::obstacle(ctx, topology, name, options.overrides());
    if obstacle.as_ref().is_some_and(|obstacle| !obstacle.transient) {
        return None;
    }

    // Caught-up replicas rank equally. Their heartbeat age and received set only reflect when they last published.
    let mut lag = server.lag_ms.map_or(Duration::MAX, Duration::from_millis);
    if lag <= ctx.view.config.max_target_lag() {
        lag = Duration::ZERO;
    }

    Some(TargetRank {
        data: verification::rank(topology, name),
        is_outranked: ranking::outranked(&ctx.view.snapshot, topology, name, Occasion::Promote).is_some(),
        has_transient_obstacle: obstacle.is_some(),
        lag,
        priority: Reverse(agent.priority),
        name: name.to_owned(),
    })
}

/// Returns the only server that may lead a manual election, or why it is refused. It needs a quorum unless forced.
pub fn failover_target(ctx: &Context<'_>, topology: &Topology, options: Options<'_>) -> Result<String, Message> {
    if let Some(name) = options.target {
        let is_running = ctx.server_of(name).is_some_and(|server| server.healthy);
        if options.force && topology.is_detached(name) && is_running {
            return Ok(name.to_owned());
        }
        if let Some(why) = why_not_promotable(&ctx.view.snapshot, topology, name, options.overrides()) {
            return Err(why);
        }
    }

    let quorum_obstacle = ExpectedVotes::for_promotion(ctx, options.target, false).obstacle(ctx, topology);
    if let Some(why) = &quorum_obstacle
        && !options.force
    {
        let hint = "bring the missing members back, or see 'mysql-ha-agent promote --allow-data-loss --dry-run'";
        return Err(why
            .clone()
            .context("promotion could lose acknowledged writes")
            .with_hint(hint));
    }

    let target = match options.target {
        Some(name) => name,
        None => best_candidate(ctx, topology, options.overrides()).ok_or("no available server can be promoted")?,
    };

    // Under a paused lease, only force can replace a dead host: its server cannot be proven read-only.
    let lacks_rows = data_obstacle(&ctx.view.snapshot, topology, target).is_some();
    let needs_force = quorum_obstacle.is_some() || policy::paused_lease(ctx) || lacks_rows;
    if options.force && !needs_force {
        return Err(Message::new("promotion is possible without data loss").with_hint("omit --allow-data-loss"));
    }
    Ok(target.to_owned())
}
