//! Estimates when a failover could start, how long it would take and what it would lose.

use std::time::Duration;

use super::members::{ExpectedVotes, automatic_candidates, is_within_max_lag, successors};
use crate::context::Context;
use crate::eligibility::problems;
use crate::model::backlog::Backlog;
use crate::model::records::{AgentRecord, DurabilityMode, IneligibleKind, Topology};
use crate::model::time::Wall;
use crate::quorum;
use crate::verification::{self, DataState};

/// A replica with less lag has received about as much as any other.
const SMALL_LAG_MS: u64 = 5_000;

/// Inputs for computing record ages. They compare two hosts' wall clocks, so the ages are for display only.
#[derive(Debug, Clone)]
pub struct Ages {
    /// The current time.
    pub now: Wall,
    /// Returns the time between two timestamps. `None` if either is invalid or the second is not later.
    pub between: fn(&Wall, &Wall) -> Option<Duration>,
    /// The age at which a record is stale, if its agent publishes once per renewal interval.
    pub fresh_within: Duration,
}

/// Estimates the rest of `failover.cooldown`, if any, by comparing two hosts' wall clocks. This is for callers that
/// did not see the failover. Agents use `policy::cooldown_left`.
pub fn estimate_cooldown(ctx: &Context<'_>, ages: &Ages) -> Option<Duration> {
    let topology = &ctx.topology()?.record;
    let primary = topology.primary.as_ref()?;
    let failed_over_at = topology.failed_over_at.as_ref()?;
    let elapsed = (ages.between)(failed_over_at, &ages.now)?;

    // The first candidate whose cooldown ends starts the election.
    let shortest_cooldown = automatic_candidates(ctx, topology, primary)
        .into_iter()
        .map(|agent| Duration::from_millis(agent.limits.cooldown_ms))
        .min()?;
    if elapsed >= shortest_cooldown {
        return None;
    }
    Some(shortest_cooldown - elapsed)
}

/// Estimates how long the fastest candidate would need to catch up if the primary failed now. A slower leader yields to
/// it. `None` if no candidate's time is known.
pub fn failover_time(ctx: &Context<'_>) -> Option<Duration> {
    let topology = &ctx.topology()?.record;
    let primary = topology.primary.as_deref()?;
    backlogs(ctx, primary, automatic_candidates(ctx, topology, primary))
        .into_iter()
        .filter_map(Backlog::duration)
        .min()
}

/// Returns what each of `candidates` would have to apply if `primary` failed now.
pub(crate) fn backlogs(ctx: &Context<'_>, primary: &str, candidates: Vec<&AgentRecord>) -> Vec<Backlog> {
    let received_by_voters = quorum::received(&ExpectedVotes::without(ctx, Some(primary)).locks());

    let mut backlogs = Vec::new();
    for agent in candidates {
        let Some(server) = &agent.server else { continue };

        // Records are published at different times, so even a replica that keeps up seems to lack what others have.
        let keeps_up = server.lag_ms.is_some_and(|lag| lag < SMALL_LAG_MS);
        let to_apply = if keeps_up {
            &server.retrieved
        } else {
            &received_by_voters
        };
        backlogs.push(Backlog::of(server, to_apply));
    }
    backlogs
}

/// Estimates how long a candidate needs to apply its relay log, and in `async` mode what it must fetch first.
pub(super) fn applier_backlog(ctx: &Context<'_>, agent: &AgentRecord) -> Duration {
    let Some(server) = &agent.server else {
        return Duration::ZERO;
    };

    let is_async = ctx
        .topology()
        .is_some_and(|topology| topology.record.durability.mode == DurabilityMode::Async);
    let must_fetch = is_async && !is_within_max_lag(agent, server.lag_ms);
    let has_applied_relay_log = server.executed.contains(&server.retrieved);
    if has_applied_relay_log && !must_fetch {
        return Duration::ZERO;
    }

    let timeout = ctx.view.config.catch_up_timeout;
    let lag = server.lag_ms.map_or(timeout, Duration::from_millis);

    // Waiting does not help a stopped or blocked applier. An election restarts it and kills its blockers.
    let applier_runs = server.source.as_ref().is_some_and(|source| source.sql_running);
    if !applier_runs || problems::has(agent, IneligibleKind::NoProgress) {
        return lag.min(timeout);
    }
    lag
}

/// Estimates the number of transactions that a failover would lose. The quorum makes that 0 in `lossless` mode. In
/// `async` mode only those that no voter has received are lost, because the leader fetches from the others.
///
/// Returns `None` if the primary has not reported. It also does so instead of 0 unless every successor is known to have
/// the primary's rows.
pub(super) fn would_be_lost(ctx: &Context<'_>, topology: &Topology) -> Option<u64> {
    let count = unreceived_transactions(ctx, topology)?;
    (count > 0 || differing_data(ctx, topology).is_none()).then_some(count)
}

fn unreceived_transactions(ctx: &Context<'_>, topology: &Topology) -> Option<u64> {
    if topology.durability.has_sync_set() || topology.standby().is_some() {
        return Some(0);
    }

    let primary = topology.primary.as_ref()?;
    let executed = &ctx.agent(primary)?.server.as_ref()?.executed;
    let received = quorum::received(&ExpectedVotes::without(ctx, Some(primary)).locks());
    Some(executed.subtract(&received).count())
}

/// Describes how a possible successor may lack data of the primary although it has every transaction.
pub(super) fn differing_data(ctx: &Context<'_>, topology: &Topology) -> Option<String> {
    let names = successors(ctx, topology);
    if let Some(data) = names.iter().find_map(|name| verification::loss(topology, name)) {
        return Some(format!("that would lose {data}"));
    }

    // A standby is verified against its source, whichever member leads it.
    if topology.standby().is_some() {
        return None;
    }

    for name in names {
        match DataState::of(&ctx.view.snapshot, topology, name) {
            DataState::Suspected if verification::conflicts::of(topology, name).is_some() => {
                return Some(format!("{name} has met a data conflict, so it may lack rows"));
            }
            DataState::Suspected => return Some("the data is unverified, so unlogged writes may be lost".to_owned()),
            _ if !verification::is_compared(topology, name) => {
                return Some("the rows have not been compared yet, so some may be lost".to_owned());
            }
            _ => {}
        }
    }
    None
}
