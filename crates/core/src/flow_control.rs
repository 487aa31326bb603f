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
/// A candidate that has missed this many reports is ignored.
const MISSED_REPORTS: u32 = 2;

/// How many transactions the local server had executed at one moment.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Sample {
    at: Moment,
    executed: u64,
}

impl Sample {
    /// Returns the commits per second between `earlier` and this sample.
    fn commit_rate_since(self, earlier: Self) -> f64 {
        let commits = self.executed.saturating_sub(earlier.executed);
        commits as f64 / self.at.since(earlier.at).as_secs_f64()
    }
}

/// An estimate of how fast a candidate catches up.
struct CatchUp {
    /// Transactions per second.
    apply_rate: u64,
    /// Whether the candidate has published `apply_rate`. Otherwise it is assumed.
    is_measured: bool,
    /// The time to apply the backlog at that rate.
    seconds: f64,
}

impl CatchUp {
    fn estimate(backlog: &Backlog, assumed_rate: u64) -> Self {
        let apply_rate = backlog.rate.unwrap_or(assumed_rate);
        Self {
            apply_rate,
            is_measured: backlog.rate.is_some(),
            seconds: backlog.transactions as f64 / apply_rate as f64,
        }
    }
}

/// The state of flow control during one term.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct FlowControl {
    /// The last sample of the local server.
    sample: Option<Sample>,
    /// The apply rate from which `delay` was computed. An applier that keeps up publishes none.
    apply_rate: u64,
    delay: Duration,
}

impl FlowControl {
    /// Returns the delay that commits should have now. `writable` means that this server is writable, and may be.
    pub(crate) fn step(&mut self, ctx: &Context<'_>, writable: bool) -> Duration {
        let next = if writable { self.next(ctx) } else { None };
        *self = next.unwrap_or_default();
        self.delay
    }

    /// Returns the state after this step, or `None` if commits must not be delayed, whatever the backlog is.
    fn next(self, ctx: &Context<'_>) -> Option<Self> {
        let config = &ctx.view.config;
        let server = &ctx.view.server;
        let max_catch_up = config.max_catch_up?;

        // A failover and degrading each take several bad probes. The delay is gone after the first.
        let passed_last_probe =
            server.health == Health::Healthy && !server.probe_retrying && server.unacknowledged.is_none();
        if !passed_last_probe {
            return None;
        }

        let backlogs = candidate_backlogs(ctx)?;
        if backlogs.is_empty() {
            return None;
        }

        let sample = Sample {
            at: ctx.facts_at()?,
            executed: ctx.facts()?.executed.count(),
        };
        let without_delay = Self {
            sample: Some(sample),
            ..Self::default()
        };
        let Some(previous) = self.sample else {
            return Some(without_delay);
        };
        if sample.at < previous.at + SAMPLE_INTERVAL {
            return Some(self);
        }

        let commit_rate = sample.commit_rate_since(previous);
        let fastest = self.fastest_catch_up(&backlogs, commit_rate)?;
        let keeps_up = !fastest.is_measured || fastest.seconds < max_catch_up.as_secs_f64() / 4.0;
        if self.delay.is_zero() && keeps_up {
            return Some(without_delay);
        }

        let target_rate = target_commit_rate(config, &fastest, max_catch_up);
        Some(Self {
            sample: Some(sample),
            apply_rate: fastest.apply_rate,
            delay: self.scaled_delay(commit_rate, target_rate).min(max_delay(config)),
        })
    }

    /// Returns the estimate for the backlog that is applied soonest, or `None` if `backlogs` is empty.
    fn fastest_catch_up(self, backlogs: &[Backlog], commit_rate: f64) -> Option<CatchUp> {
        // An applier that keeps up publishes no rate.
        let assumed_rate = self.apply_rate.max(commit_rate as u64).max(1);
        backlogs
            .iter()
            .map(|backlog| CatchUp::estimate(backlog, assumed_rate))
            .min_by(|one, other| one.seconds.total_cmp(&other.seconds))
    }

    /// The inner loop: returns the delay that would move `commit_rate` towards `target_rate`.
    fn scaled_delay(self, commit_rate: f64, target_rate: f64) -> Duration {
        let slowdown = (commit_rate / target_rate).clamp(1.0 / MAX_STEP, MAX_STEP);
        let writer_cycle = if self.delay.is_zero() {
            FIRST_WRITER_CYCLE
        } else {
            WRITER_CYCLE
        };

        let time_per_commit = self.delay + writer_cycle;
        time_per_commit.mul_f64(slowdown).saturating_sub(writer_cycle)
    }
}

/// Returns the backlogs that a slower primary would shorten, or `None` if the cluster's state is unknown.
fn candidate_backlogs(ctx: &Context<'_>) -> Option<Vec<Backlog>> {
    if !ctx.view.snapshot.is_usable() {
        return None;
    }
    let topology = &ctx.topology()?.record;

    let mut candidates = readiness::candidates(ctx, topology, ctx.me());
    candidates.retain(|agent| makes_progress(ctx, agent));
    Some(readiness::backlogs(ctx, ctx.me(), candidates))
}

/// Returns whether a replica receives and applies transactions, according to a recent report.
fn makes_progress(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(node) = ctx.view.snapshot.agents.get(&agent.name) else {
        return false;
    };
    let Some(server) = &agent.server else { return false };
    let Some(source) = &server.source else { return false };

    let receives = source.io_running && !server.receives_nothing;
    let applies = source.sql_running && server.apply_rate != Some(0);
    let reports = !timing::has_missed(node, MISSED_REPORTS, ctx.view.config.op_timeout, ctx.now);
    receives && applies && reports
}

/// The outer loop: returns the commits per second at which the catch-up time approaches half of `max_catch_up`.
fn target_commit_rate(config: &NodeConfig, catch_up: &CatchUp, max_catch_up: Duration) -> f64 {
    let spare_seconds = max_catch_up.as_secs_f64() / 2.0 - catch_up.seconds;
    let share = 1.0 + spare_seconds / horizon(config).as_secs_f64();
    catch_up.apply_rate as f64 * share.max(MIN_SHARE)
}

/// Returns the time in which the outer loop aims to correct the backlog. It would oscillate if that were not several
/// times the age of a report. The apply rate is an average over seconds, however often it is published.
fn horizon(config: &NodeConfig) -> Duration {
    const MIN_REPORT_AGE: Duration = Duration::from_secs(2);

    let report_age = config.heartbeat_interval + config.renew_interval;
    report_age.max(MIN_REPORT_AGE) * 3
}

/// Returns the cap of the delay, at most 100 ms. A commit can wait for it twice, behind the previous group and in
/// its own. That leaves four fifths of every timeout that includes a commit.
fn max_delay(config: &NodeConfig) -> Duration {
    const MAX_DELAY: Duration = Duration::from_millis(100);

    let shortest_timeout = config
        .heartbeat_timeout
        .min(config.degrade.period)
        .min(config.fencing_budget);
    (shortest_timeout / 10).min(MAX_DELAY)
}

/// Describes the delay that the primary's agent has published, if any. There is none without ZooKeeper.
pub fn describe(snapshot: &ClusterSnapshot) -> Option<Message> {
    if !snapshot.is_usable() {
        return None;
    }

    let primary = snapshot.topology.record()?.primary.as_ref()?;
    let server = snapshot.agents.get(primary)?.record.server.as_ref()?;
    let ms = server.commit_delay_us? as f64 / 1000.0;

    let problem = format!("flow control delays commits on {primary} by {ms:.1} ms, because no replica keeps up");
    let hint = "slow down batch jobs, or speed up the appliers (docs/guides/flow-control.md)";
    Some(Message::new(problem).with_hint(hint))
}
