//! The agent's metrics (`docs/reference/metrics.md`). Unknown values are omitted.

use prometheus::{Histogram, HistogramOpts, IntCounterVec, Opts};

use super::response::Response;
use super::scrape::{Scrape, VALID};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::policy;
use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::model::duration::is_indefinite;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Bypass, HistoryRecord, Role};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{self, Readiness};
use mysql_ha_core::report::health_checks::HealthCheck;
use mysql_ha_core::report::status::{LinkStatus, is_silenced};
use mysql_ha_core::verification::{self, DataState};
use strum::VariantArray as _;

/// `fences_total{rung}` of a fence that found the server already read-only or dead.
pub const NO_STEP: &str = "none";
/// `fences_total{rung}` of a fence that contained the server.
pub const CONTAINED: &str = "contained";

/// Upper bucket bounds in seconds. They range from a statement on an idle server to a timed-out call.
const BUCKETS: [f64; 12] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

/// The causes for which `failovers_total` starts at 0.
const FAILOVER_CAUSES: [Reason; 10] = [
    Reason::MysqlDown,
    Reason::MysqlSilent,
    Reason::AgentLost,
    Reason::FastTakeover,
    Reason::LeaseLost,
    Reason::CannotEnableWrites,
    Reason::ManualPromotion,
    Reason::Forced,
    Reason::ManualFence,
    Reason::ManualReadOnly,
];

/// The steps for which `fences_total` starts at 0.
const FENCE_STEPS: [FenceStep; 5] = [
    FenceStep::ReadOnly,
    FenceStep::Offline,
    FenceStep::KillSessions,
    FenceStep::Command,
    FenceStep::KillProcess,
];

/// The counters and histograms that the agent's tasks update. Gauges are computed for each request.
#[derive(Debug)]
pub struct Metrics {
    /// Latency of lease renewals, in seconds.
    pub renewals: Histogram,
    /// Duration of probes, including failed ones, in seconds.
    pub probes: Histogram,
    /// Unplanned promotions of this server, by cause.
    pub failovers: IntCounterVec,
    /// Switchovers. The new primary counts `done`, and the old one counts `refused` and `undone`.
    pub switchovers: IntCounterVec,
    /// This agent's successful local fences, by the last step needed.
    pub fences: IntCounterVec,
    /// The times that this agent has seen semi-sync bypassed, by the evidence.
    pub bypasses: IntCounterVec,
}

impl Default for Metrics {
    fn default() -> Self {
        let causes = FAILOVER_CAUSES.map(Reason::code);
        let mut fence_steps = FENCE_STEPS.map(FenceStep::code).to_vec();
        fence_steps.extend([CONTAINED, NO_STEP]);

        Self {
            renewals: histogram("lease_renewal_seconds", "Latency of lease renewals."),
            probes: histogram("probe_seconds", "Duration of probes, including failed ones."),
            failovers: counter_vec(
                "failovers_total",
                "Unplanned promotions of this server.",
                "reason",
                &causes,
            ),
            switchovers: counter_vec(
                "switchovers_total",
                "Switchovers: done on the new primary, refused or undone on the old one.",
                "result",
                &["done", "refused", "undone"],
            ),
            fences: counter_vec(
                "fences_total",
                "Successful fences by the agent, by the last step needed.",
                "rung",
                &fence_steps,
            ),
            bypasses: counter_vec(
                "semi_sync_bypasses_total",
                "Times that commits were found to return without their acknowledgements.",
                "reason",
                &Bypass::ALL.map(Bypass::code),
            ),
        }
    }
}

fn histogram(name: &str, help: &str) -> Histogram {
    Histogram::with_opts(HistogramOpts::new(name, help).buckets(BUCKETS.to_vec())).expect(VALID)
}

/// Creates a counter with one label. Each of its `values` starts at 0, so that Prometheus sees the first event as an
/// increase.
fn counter_vec(name: &str, help: &str, label: &str, values: &[&str]) -> IntCounterVec {
    let counters = IntCounterVec::new(Opts::new(name, help), &[label]).expect(VALID);
    for value in values {
        counters.with_label_values(&[value]);
    }
    counters
}

impl Metrics {
    /// Returns the response to `/metrics`.
    pub(super) fn render(
        &self,
        check: Option<HealthCheck<'_>>,
        guard: Option<bool>,
        history: Option<&[HistoryRecord]>,
    ) -> Response {
        let scrape = Scrape::new();
        scrape.gauge("guard_up", "Whether the guard is running.", guard);

        if let Some(check) = check {
            add_agent_gauges(&scrape, &check);
            add_server_gauges(&scrape, &check);
            add_resource_gauges(&scrape, check.server);
            add_semi_sync_gauges(&scrape, &check);
            add_failover_gauges(&scrape, &check);

            let ctx = check.context();
            add_topology_gauges(&scrape, &ctx);
            add_link_gauges(&scrape, &ctx);
            add_maintenance_gauges(&scrape, &ctx);
        }

        let help = "Unix time at which the cluster's last failover completed.";
        scrape.gauge("last_failover_timestamp_seconds", help, history.and_then(last_failover));

        for histogram in [&self.renewals, &self.probes] {
            scrape.register(histogram);
        }
        for counters in [&self.failovers, &self.switchovers, &self.fences, &self.bypasses] {
            scrape.register(counters);
        }
        scrape.into_response()
    }
}

/// Adds the gauges for the agent's role, lease and ZooKeeper connection.
fn add_agent_gauges(scrape: &Scrape, check: &HealthCheck<'_>) {
    let outcome = &check.last_cycle.decision.outcome;
    let view = &check.last_cycle.view;

    let roles = scrape.gauge_vec("role", "1 for the server's current role.", &["role"]);
    for role in [Role::Primary, Role::Replica, Role::Unknown] {
        let is_current = role == outcome.role;
        roles.with_label_values(&[role.to_string()]).set(f64::from(is_current));
    }

    let help = "The number of the reason code (docs/reference/reason-codes.md).";
    scrape.gauge("phase_code", help, Some(outcome.reason.phase_code()));

    if let Some(lease) = &view.lease {
        let remaining = lease.until.until(check.now);
        if !is_indefinite(remaining) {
            let help = "Time until this server's lease expires; absent if none does.";
            scrape.gauge("lease_remaining_seconds", help, Some(remaining.as_secs_f64()));
        }
    }

    let help = "Whether ZooKeeper is available.";
    scrape.gauge("zookeeper_connected", help, Some(view.snapshot.is_usable()));
}

/// Adds the gauges for the health and replication of the local server.
fn add_server_gauges(scrape: &Scrape, check: &HealthCheck<'_>) {
    let server = check.server;

    if let Some((_, probed_at)) = &server.facts {
        let age = check.now.since(*probed_at);
        let help = "Age of the last complete probe of MySQL.";
        scrape.gauge("probe_age_seconds", help, Some(age.as_secs_f64()));

        let help = "Transactions on this server that the primary lacks.";
        scrape.gauge("errant_transactions", help, Some(server.errant.count() as f64));
    }

    let lag = check.lag().map(|lag| lag.as_secs_f64());
    let help = "0 if the replica is up to date, else the age of its newest heartbeat; absent when unknown.";
    scrape.gauge("replication_lag_seconds", help, lag);

    let commit_delay = server.commit_delay.as_secs_f64();
    let help = "The delay that flow control imposes on this server's commits.";
    scrape.gauge("flow_control_delay_seconds", help, Some(commit_delay));

    let logins_fail = server.service.connections.is_bad() || server.service.logins.is_bad();
    let help = "Whether new logins keep being refused or timing out.";
    scrape.gauge("logins_failing", help, Some(logins_fail));

    let help = "Whether this primary's commits keep taking long.";
    scrape.gauge("commits_slow", help, Some(server.service.commits.is_bad()));
}

/// Adds the gauges for the local server's disk space and TLS certificate.
fn add_resource_gauges(scrape: &Scrape, server: &Server) {
    if let Some(disk) = &server.disk_space {
        let help = "The least free space on the disks of the data, binary logs and relay logs.";
        scrape.gauge("disk_free_bytes", help, Some(disk.free as f64));

        let help = "The size of the disk with the least free space.";
        scrape.gauge("disk_size_bytes", help, Some(disk.total as f64));
    }

    let expiry = server.certificate_expiry.map(|time| time as f64);
    let help = "Unix time at which the first TLS certificate of mysqld or ZooKeeper expires.";
    scrape.gauge("certificate_expiry_timestamp_seconds", help, expiry);
}

/// Adds the gauges that count this server's semi-sync replicas.
fn add_semi_sync_gauges(scrape: &Scrape, check: &HealthCheck<'_>) {
    let ctx = check.context();

    let acknowledging = readiness::acknowledging(&ctx).map(|count| count as f64);
    let help = "Sync set members that currently acknowledge; only on a lossless primary.";
    scrape.gauge("sync_replicas_connected", help, acknowledging);

    if ctx.topology().is_some() && ctx.facts().is_some() {
        let report = check.last_cycle.decision.unmanaged.as_ref();
        let unmanaged = report.map_or(0, |report| report.replicas.len());
        let help = "Semi-sync replicas of this server that are outside the sync set.";
        scrape.gauge("unmanaged_semi_sync_replicas", help, Some(unmanaged as f64));
    }
}

/// Adds the gauges that say whether a failover would succeed now, and how long it would take.
fn add_failover_gauges(scrape: &Scrape, check: &HealthCheck<'_>) {
    let ctx = check.context();

    let help = "Whether automatic failover is paused.";
    scrape.gauge("paused", help, Some(policy::paused_lease(&ctx)));

    let is_in_cooldown = check.cooldown_left().is_some();
    let readiness = readiness::failover(&ctx, is_in_cooldown);
    let is_ready = readiness == Readiness::Ready;
    let help = "Whether a failover would succeed now, and why not.";
    let ready = scrape.gauge_vec("failover_ready", help, &["reason"]);
    ready.with_label_values(&[readiness.code()]).set(f64::from(is_ready));

    if is_ready {
        let estimate = readiness::failover_time(&ctx).map(|time| time.as_secs_f64());
        let help = "Time that the best candidate needs for its backlog; absent if unknown or failover is not ready.";
        scrape.gauge("estimated_failover_seconds", help, estimate);
    }
}

/// Adds the gauges that are read from `topology`, if it is known.
fn add_topology_gauges(scrape: &Scrape, ctx: &Context<'_>) {
    let Some(node) = ctx.topology() else { return };
    let topology = &node.record;

    let help = "The epoch, incremented by every promotion.";
    scrape.gauge("epoch", help, Some(topology.epoch as f64));

    let help = "Whether acknowledged writes of a lossless cluster may exist only on the primary.";
    scrape.gauge("degraded", help, Some(topology.durability.degraded));

    let current = ctx.bypass();
    let help = "Whether the cluster is degraded because commits returned without their acknowledgements.";
    let bypassed = scrape.gauge_vec("semi_sync_bypassed", help, &["reason"]);
    for bypass in Bypass::ALL {
        let is_current = current == Some(bypass);
        bypassed.with_label_values(&[bypass.code()]).set(f64::from(is_current));
    }

    let help = "Whether this cluster is a standby.";
    scrape.gauge("standby", help, Some(topology.standby().is_some()));

    let help = "Whether 'verify' has found that this server's data differs.";
    scrape.gauge("data_differs", help, Some(verification::differs(topology, ctx.me())));

    let current = ctx.data_state(ctx.me());
    let states = scrape.gauge_vec("data_state", "What is known about this server's data.", &["state"]);
    for &state in DataState::VARIANTS {
        states
            .with_label_values(&[state.code()])
            .set(f64::from(state == current));
    }

    if let Some(verification) = verification::of(topology, ctx.me())
        && let Some(verified_at) = &verification.at
    {
        let help = "Unix time at which 'verify' last compared all of this server's data; absent if it never has.";
        scrape.gauge("last_verified_timestamp_seconds", help, unix_time(verified_at));
    }
}

/// Adds the gauges for the link between a standby and its source, if the cluster has one.
fn add_link_gauges(scrape: &Scrape, ctx: &Context<'_>) {
    let Some(link) = LinkStatus::of(&ctx.view.snapshot) else {
        return;
    };

    let lag = link.report.lag_ms.map(|ms| ms as f64 / 1000.0);
    let help = "How far the standby is behind its source; absent when unknown.";
    scrape.gauge("standby_lag_seconds", help, lag);

    let help = "Whether 'standby switchover' would succeed now; absent without a link.";
    scrape.gauge("site_switchover_ready", help, Some(link.switchover_ready));
}

/// Adds the gauges that say which members are in maintenance.
fn add_maintenance_gauges(scrape: &Scrape, ctx: &Context<'_>) {
    let snapshot = &ctx.view.snapshot;
    let in_maintenance = |name: &str| f64::from(is_silenced(snapshot, name));

    let help = "Whether this agent's member is in maintenance.";
    let own_member = scrape.gauge_vec("maintenance", help, &["member"]);
    own_member.with_label_values(&[ctx.me()]).set(in_maintenance(ctx.me()));

    // A host that is down cannot report its own maintenance.
    let help = "Whether each member is in maintenance.";
    let all_members = scrape.gauge_vec("member_maintenance", help, &["member"]);
    if snapshot.is_usable()
        && let Some(topology) = ctx.topology()
    {
        for name in topology.record.members.keys() {
            all_members.with_label_values(&[name]).set(in_maintenance(name));
        }
    }
}

/// Returns the Unix time of the last failover in `history`, if it has one.
fn last_failover(history: &[HistoryRecord]) -> Option<f64> {
    let failover = history.iter().rfind(|record| record.cause.is_failover())?;
    unix_time(&failover.at)
}

/// Returns `at` in seconds since the Unix epoch, or `None` if it is malformed.
fn unix_time(at: &Wall) -> Option<f64> {
    let timestamp: jiff::Timestamp = at.0.parse().ok()?;
    Some(timestamp.as_millisecond() as f64 / 1000.0)
}
