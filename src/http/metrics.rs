//! The agent's `/metrics`. Unknown values are omitted.

use super::answer::Known;
use super::page::{Page, flag};
use super::tally::Tally;
use crate::core::consent;
use crate::core::phase::phase_code;
use crate::core::prospects;
use crate::core::records::{HistoryRecord, Role};
use crate::core::serving::Question;

/// Renders all metrics.
#[must_use]
pub fn page(known: &Known<'_>) -> Page {
    let mut page = Page::begin();
    page.gauge("guard_up", "Whether the guard is running.", known.guard.map(flag));
    if let Some(question) = known.question() {
        of_this_server(&mut page, &question);
        of_the_cluster(&mut page, &question);
    }
    let last = known.history.and_then(last_failover);
    page.gauge("last_failover_timestamp_seconds", "Unix time at which the cluster's last failover completed.", last);
    counted(&mut page, known.tally);
    page
}

fn of_this_server(page: &mut Page, question: &Question<'_>) {
    let Question { sight, server, now } = *question;
    let outcome = &sight.decision.outcome;
    page.head("role", "gauge", "1 for the server's current role.");
    for role in [Role::Primary, Role::Replica, Role::Unknown] {
        page.sample("role", &format!("{{role=\"{role}\"}}"), flag(role == outcome.role));
    }
    let phase = f64::from(phase_code(outcome.reason));
    page.gauge("phase_code", "The number of the reason code (docs/reference/reason-codes.md).", Some(phase));
    let lease = sight.view.held.as_ref().map(|held| held.until.until(now).as_secs_f64());
    page.gauge("lease_remaining_seconds", "Time until this server's lease expires; absent without a lease.", lease);
    let ensemble = &sight.view.ensemble;
    page.gauge("zookeeper_connected", "Whether ZooKeeper is available.", Some(flag(ensemble.is_usable())));
    let age = server.facts.as_ref().map(|(_, asked)| now.since(*asked).as_secs_f64());
    page.gauge("probe_age_seconds", "Age of the last complete probe of MySQL.", age);
    let lag = question.lag().map(|lag| lag.as_secs_f64());
    page.gauge(
        "replication_lag_seconds",
        "Age of the newest heartbeat that the replica has applied; absent when unknown.",
        lag,
    );
    let errant = server.facts.as_ref().map(|_| server.errant.count() as f64);
    page.gauge("errant_transactions", "Transactions on this server that the primary lacks.", errant);
}

fn of_the_cluster(page: &mut Page, question: &Question<'_>) {
    let case = question.case();
    let topology = case.topology().map(|seen| &seen.record);
    page.gauge("epoch", "The epoch, incremented by every promotion.", topology.map(|topology| topology.epoch as f64));
    let degraded = topology.map(|topology| flag(topology.durability.degraded));
    page.gauge("degraded", "Whether a lossless cluster is running without semi-sync.", degraded);
    page.gauge("paused", "Whether automatic failover is paused.", Some(flag(consent::paused_lease(&case))));
    let acknowledging = prospects::acknowledging(&case).map(|count| count as f64);
    page.gauge(
        "sync_replicas_connected",
        "Sync set members that currently acknowledge; only on a lossless primary.",
        acknowledging,
    );
    let unmanaged = question.sight.decision.unmanaged.as_ref().map_or(0, |report| report.replicas.len());
    page.gauge(
        "unmanaged_semi_sync_replicas",
        "Semi-sync replicas of this server that are outside the sync set.",
        topology.and(case.facts()).map(|_| unmanaged as f64),
    );
    let prospect = prospects::failover(&case, question.is_cooling());
    page.head("failover_ready", "gauge", "Whether a failover would succeed now, and why not.");
    let ready = flag(prospect == prospects::Prospect::Ready);
    page.sample("failover_ready", &format!("{{reason=\"{}\"}}", prospect.code()), ready);
}

fn counted(page: &mut Page, tally: &Tally) {
    page.histogram("lease_renewal_seconds", "Latency of lease renewals.", &tally.renewals);
    page.histogram("probe_seconds", "Duration of probes, including failed ones.", &tally.probes);
    page.counts("failovers_total", "reason", "Unplanned promotions of this server.", &tally.failovers);
    let help = "Switchovers: done on the new primary, refused or undone on the old one.";
    page.counts("switchovers_total", "result", help, &tally.switchovers);
    page.counts("fences_total", "rung", "Successful fences by the agent, by the last step needed.", &tally.fences);
}

fn last_failover(history: &[HistoryRecord]) -> Option<f64> {
    let last = history.iter().rev().find(|record| record.cause.is_failover())?;
    let at: jiff::Timestamp = last.at.0.parse().ok()?;
    Some(at.as_millisecond() as f64 / 1000.0)
}
