//! The agent's metrics (`docs/reference/metrics.md`). Unknown values are omitted.

use prometheus::{Histogram, HistogramOpts, IntCounterVec, Opts};

use super::response::Response;
use super::scrape::{Scrape, VALID};
use mysql_ha_core::eligibility::policy;
use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::model::duration::is_indefinite;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{HistoryRecord, Role};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{self, Readiness};
use mysql_ha_core::report::health_checks::HealthCheck;
use mysql_ha_core::report::status::{LinkStatus, is_silenced};
use mysql_ha_core::verification;

/// `fences_total{rung}` of a fence that found the server already read-only or dead.
pub const NO_STEP: &str = "none";
/// `fences_total{rung}` of a fence that contained the server.
pub const CONTAINED: &str = "contained";

/// Upper bucket bounds in seconds. They range from a statement on an idle server to a timed-out call.
const BUCKETS: [f64; 12] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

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
}

impl Default for Metrics {
    fn default() -> Self {
        let causes = [
            Reason::MysqlDown,
            Reason::MysqlSilent,
            Reason::AgentLost,
            Reason::FastTakeover,
            Reason::LeaseLost,
            Reason::UnstableLease,
            Reason::CannotEnableWrites,
            Reason::ManualPromotion,
            Reason::Forced,
            Reason::ManualFence,
            Reason::ManualReadOnly,
        ];
        let causes = causes.map(Reason::code);
        let fence_steps = [
            FenceStep::ReadOnly,
            FenceStep::Offline,
            FenceStep::KillSessions,
            FenceStep::Command,
            FenceStep::KillProcess,
        ];
        let fence_steps = [fence_steps.map(FenceStep::code).as_slice(), &[CONTAINED, NO_STEP]].concat();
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
        }
    }
}

fn histogram(name: &str, help: &str) -> Histogram {
    Histogram::with_opts(HistogramOpts::new(name, help).buckets(BUCKETS.to_vec())).expect(VALID)
}

/// Starts each of the label's `values` at 0, so that Prometheus sees the first event as an increase.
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
            server_gauges(&scrape, &check);
            cluster_gauges(&scrape, &check);
        }
        let help = "Unix time at which the cluster's last failover completed.";
        scrape.gauge("last_failover_timestamp_seconds", help, history.and_then(last_failover));
        for histogram in [&self.renewals, &self.probes] {
            scrape.register(histogram);
        }
        for counters in [&self.failovers, &self.switchovers, &self.fences] {
            scrape.register(counters);
        }
        scrape.into_response()
    }
}

fn server_gauges(scrape: &Scrape, check: &HealthCheck<'_>) {
    let HealthCheck {
        last_cycle,
        server,
        now,
    } = *check;
    let outcome = &last_cycle.decision.outcome;
    let roles = scrape.gauge_vec("role", "1 for the server's current role.", &["role"]);
    for role in [Role::Primary, Role::Replica, Role::Unknown] {
        roles
            .with_label_values(&[role.to_string()])
            .set(f64::from(role == outcome.role));
    }
    let phase = outcome.reason.phase_code();
    scrape.gauge(
        "phase_code",
        "The number of the reason code (docs/reference/reason-codes.md).",
        Some(phase),
    );
    let lease = last_cycle
        .view
        .lease
        .as_ref()
        .map(|local_lease| local_lease.until.until(now));
    let lease = lease
        .filter(|left| !is_indefinite(*left))
        .map(|left| left.as_secs_f64());
    scrape.gauge(
        "lease_remaining_seconds",
        "Time until this server's lease expires; absent if none does.",
        lease,
    );
    scrape.gauge(
        "zookeeper_connected",
        "Whether ZooKeeper is available.",
        Some(last_cycle.view.snapshot.is_usable()),
    );
    let age = server
        .facts
        .as_ref()
        .map(|(_, probed)| now.since(*probed).as_secs_f64());
    scrape.gauge("probe_age_seconds", "Age of the last complete probe of MySQL.", age);
    let help = "0 if the replica is up to date, else the age of its newest heartbeat; absent when unknown.";
    scrape.gauge(
        "replication_lag_seconds",
        help,
        check.lag().map(|lag| lag.as_secs_f64()),
    );
    let help = "The delay that flow control imposes on this server's commits.";
    scrape.gauge(
        "flow_control_delay_seconds",
        help,
        Some(server.commit_delay.as_secs_f64()),
    );
    let logins_fail = server.service.connections.is_bad() || server.service.logins.is_bad();
    scrape.gauge(
        "logins_failing",
        "Whether new logins keep being refused or timing out.",
        Some(logins_fail),
    );
    scrape.gauge(
        "commits_slow",
        "Whether this primary's commits keep taking long.",
        Some(server.service.commits.is_bad()),
    );
    let errant = server.facts.as_ref().map(|_| server.errant.count() as f64);
    scrape.gauge(
        "errant_transactions",
        "Transactions on this server that the primary lacks.",
        errant,
    );
    let (free, size) = server
        .disk_space
        .as_ref()
        .map(|disk| (disk.free as f64, disk.total as f64))
        .unzip();
    scrape.gauge(
        "disk_free_bytes",
        "The least free space on the disks of the data, binary logs and relay logs.",
        free,
    );
    scrape.gauge(
        "disk_size_bytes",
        "The size of the disk with the least free space.",
        size,
    );
    let (help, expiry) = (
        "Unix time at which mysqld's TLS certificate expires.",
        server.certificate_expiry,
    );
    scrape.gauge(
        "certificate_expiry_timestamp_seconds",
        help,
        expiry.map(|time| time as f64),
    );
}

fn cluster_gauges(scrape: &Scrape, check: &HealthCheck<'_>) {
    let ctx = check.context();
    let topology = ctx.topology().map(|node| &node.record);
    let epoch = topology.map(|topology| topology.epoch as f64);
    scrape.gauge("epoch", "The epoch, incremented by every promotion.", epoch);
    let degraded = topology.map(|topology| topology.durability.degraded);
    scrape.gauge(
        "degraded",
        "Whether a lossless cluster is running without semi-sync.",
        degraded,
    );
    scrape.gauge(
        "paused",
        "Whether automatic failover is paused.",
        Some(policy::paused_lease(&ctx)),
    );
    let snapshot = &ctx.view.snapshot;
    scrape.gauge(
        "standby",
        "Whether this cluster is a standby.",
        topology.map(|it| it.standby().is_some()),
    );
    let link = LinkStatus::of(snapshot);
    let lag = link
        .as_ref()
        .and_then(|link| link.report.lag_ms)
        .map(|ms| ms as f64 / 1000.0);
    scrape.gauge(
        "standby_lag_seconds",
        "How far the standby is behind its source; absent when unknown.",
        lag,
    );
    let help = "Whether 'standby switchover' would succeed now; absent without a link.";
    scrape.gauge("site_switchover_ready", help, link.map(|link| link.switchover_ready));
    let own = scrape.gauge_vec(
        "maintenance",
        "Whether this agent's member is in maintenance.",
        &["member"],
    );
    own.with_label_values(&[ctx.me()])
        .set(f64::from(is_silenced(snapshot, ctx.me())));
    // A host that is down cannot report its own maintenance.
    let all = scrape.gauge_vec(
        "member_maintenance",
        "Whether each member is in maintenance.",
        &["member"],
    );
    for name in topology
        .filter(|_| snapshot.is_usable())
        .into_iter()
        .flat_map(|topology| topology.members.keys())
    {
        all.with_label_values(&[name])
            .set(f64::from(is_silenced(snapshot, name)));
    }
    let differs = topology.map(|topology| verification::differs(topology, ctx.me()));
    scrape.gauge(
        "data_differs",
        "Whether 'verify' has found that this server's data differs.",
        differs,
    );
    let verified = topology.and_then(|topology| unix_time(verification::of(topology, ctx.me())?.at.as_ref()?));
    let help = "Unix time at which 'verify' last compared all of this server's data; absent if it never has.";
    scrape.gauge("last_verified_timestamp_seconds", help, verified);
    let help = "Sync set members that currently acknowledge; only on a lossless primary.";
    scrape.gauge(
        "sync_replicas_connected",
        help,
        readiness::acknowledging(&ctx).map(|count| count as f64),
    );
    let unmanaged = check
        .last_cycle
        .decision
        .unmanaged
        .as_ref()
        .map_or(0, |report| report.replicas.len());
    let help = "Semi-sync replicas of this server that are outside the sync set.";
    scrape.gauge(
        "unmanaged_semi_sync_replicas",
        help,
        topology.and(ctx.facts()).map(|_| unmanaged as f64),
    );
    let readiness = readiness::failover(&ctx, check.cooldown_left().is_some());
    let ready = scrape.gauge_vec(
        "failover_ready",
        "Whether a failover would succeed now, and why not.",
        &["reason"],
    );
    ready
        .with_label_values(&[readiness.code()])
        .set(f64::from(readiness == Readiness::Ready));
    let time = readiness::failover_time(&ctx).filter(|_| readiness == Readiness::Ready);
    let help = "Time that the best candidate needs for its backlog; absent if unknown or failover is not ready.";
    scrape.gauge("estimated_failover_seconds", help, time.map(|time| time.as_secs_f64()));
}

fn last_failover(history: &[HistoryRecord]) -> Option<f64> {
    unix_time(&history.iter().rev().find(|record| record.cause.is_failover())?.at)
}

fn unix_time(at: &Wall) -> Option<f64> {
    Some(at.0.parse::<jiff::Timestamp>().ok()?.as_millisecond() as f64 / 1000.0)
}
