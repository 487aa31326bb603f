//! Slows the primary's commits while no candidate keeps up with them (`docs/guides/flow-control.md`).
//!
//! Two loops are nested. The outer one picks a commit rate: the best candidate's apply rate, corrected so that its
//! catch-up time approaches half of `flow_control.max_catch_up`. The inner one scales the delay until the primary
//! commits at that rate. Only the outer loop depends on the replicas' reports, which are seconds old, so only it must
//! be slow.

use std::time::Duration;

use super::context::Context;
use super::readiness;
use crate::model::backlog::{Backlog, SAMPLE_INTERVAL};
use crate::model::message::Message;
use crate::model::node_config::NodeConfig;
use crate::model::records::AgentRecord;
use crate::model::server::Health;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;
use crate::model::timing;

/// The assumed time between two commits of a writer, without our delay. A writer's rate is inversely proportional to
/// the sum of both. Assuming too little only slows the inner loop down, while too much would make it oscillate.
const WRITER_CYCLE: Duration = Duration::from_millis(1);
/// The same for the first step, which cannot oscillate.
const FIRST_WRITER_CYCLE: Duration = Duration::from_millis(5);
/// The most that one step may change the commit rate by, as a factor.
const MAX_STEP: f64 = 4.0;
/// However large the backlog is, writers get this share of the apply rate.
const MIN_SHARE: f64 = 0.5;

/// The state of flow control during one term.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct FlowControl {
    /// When the local server was last sampled, and how many transactions it had executed.
    sample: Option<(Moment, u64)>,
    /// The apply rate behind `delay`. An applier that keeps up publishes none.
    apply_rate: u64,
    delay: Duration,
}

impl FlowControl {
    /// Returns the delay that commits should have now. `writable` is whether this server may and does take writes.
    pub(crate) fn step(&mut self, ctx: &Context<'_>, writable: bool) -> Duration {
        let next = if writable { self.next(ctx) } else { None };
        *self = next.unwrap_or_default();
        self.delay
    }

    /// Returns `None` if commits must not be delayed, whatever the backlog is.
    fn next(self, ctx: &Context<'_>) -> Option<Self> {
        let (config, server) = (&ctx.view.config, &ctx.view.server);
        let bound = config.max_catch_up?;
        // A failover and degrading each take several bad probes. The delay is gone after the first.
        let is_well = server.health == Health::Healthy && !server.probe_retrying && server.unacknowledged.is_none();
        let backlogs = Some(backlogs(ctx)?).filter(|all| is_well && !all.is_empty())?;
        let (at, executed) = server.facts.as_ref().map(|(facts, at)| (*at, facts.executed.count()))?;
        let sampled = Self {
            sample: Some((at, executed)),
            ..Self::default()
        };
        let Some((before, executed_before)) = self.sample else {
            return Some(sampled);
        };
        if at < before + SAMPLE_INTERVAL {
            return Some(self);
        }
        let commit_rate = executed.saturating_sub(executed_before) as f64 / at.since(before).as_secs_f64();
        let rate = |backlog: &Backlog| backlog.rate.unwrap_or(self.apply_rate.max(commit_rate as u64).max(1));
        let seconds = |backlog: &Backlog| backlog.transactions as f64 / rate(backlog) as f64;
        let best = backlogs
            .iter()
            .min_by(|one, other| seconds(one).total_cmp(&seconds(other)))?;
        let (apply_rate, catch_up, bound) = (rate(best), seconds(best), bound.as_secs_f64());
        if self.delay.is_zero() && (best.rate.is_none() || catch_up < bound / 4.0) {
            return Some(sampled);
        }
        let share = (1.0 + (bound / 2.0 - catch_up) / horizon(config).as_secs_f64()).max(MIN_SHARE);
        let excess = (commit_rate / (apply_rate as f64 * share)).clamp(1.0 / MAX_STEP, MAX_STEP);
        let cycle = if self.delay.is_zero() {
            FIRST_WRITER_CYCLE
        } else {
            WRITER_CYCLE
        };
        let delay = (self.delay + cycle)
            .mul_f64(excess)
            .saturating_sub(cycle)
            .min(max_delay(config));
        Some(Self {
            apply_rate,
            delay,
            ..sampled
        })
    }
}

/// Returns the backlogs that a slower primary would shorten: those of candidates that receive, apply and report.
fn backlogs(ctx: &Context<'_>) -> Option<Vec<Backlog>> {
    let (config, snapshot) = (&ctx.view.config, &ctx.view.snapshot);
    let topology = &ctx.topology().filter(|_| snapshot.is_usable())?.record;
    let works = |agent: &&AgentRecord| {
        let Some((seen, server)) = snapshot.agents.get(&agent.name).zip(agent.server.as_ref()) else {
            return false;
        };
        let runs = server
            .source
            .as_ref()
            .is_some_and(|source| source.io_running && source.sql_running);
        let is_fresh = !timing::has_missed(seen, 2, config.op_timeout, ctx.now);
        runs && is_fresh && !server.receives_nothing && server.apply_rate != Some(0)
    };
    let candidates = readiness::candidates(ctx, topology, ctx.me())
        .into_iter()
        .filter(works)
        .collect();
    Some(readiness::backlogs(ctx, ctx.me(), candidates))
}

/// Returns the time in which the outer loop aims to correct the backlog. It would oscillate if that were not several
/// times the age of a report. The apply rate is an average over seconds, however often it is published.
fn horizon(config: &NodeConfig) -> Duration {
    (config.heartbeat_interval + config.renew_interval).max(Duration::from_secs(2)) * 3
}

/// Returns the cap of the delay, at most 100 ms. A commit can wait for it twice, behind the previous group and in
/// its own. That leaves four fifths of every timeout that includes a commit.
fn max_delay(config: &NodeConfig) -> Duration {
    config
        .heartbeat_timeout
        .min(config.degrade.period)
        .min(config.fencing_budget)
        .min(Duration::from_secs(1))
        / 10
}

/// Describes the delay that the primary's agent has published, if any. There is none without ZooKeeper.
pub fn describe(snapshot: &ClusterSnapshot) -> Option<Message> {
    let primary = snapshot
        .topology
        .record()
        .filter(|_| snapshot.is_usable())?
        .primary
        .as_ref()?;
    let ms = snapshot.agents.get(primary)?.record.server.as_ref()?.commit_delay_us? as f64 / 1000.0;
    Some(
        Message::new(format!(
            "flow control delays commits on {primary} by {ms:.1} ms, because no replica keeps up"
        ))
        .with_hint("slow down batch jobs, or speed up the appliers (docs/guides/flow-control.md)"),
    )
}
