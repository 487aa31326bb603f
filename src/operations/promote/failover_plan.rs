//! Describes the candidates and risks of `promote` when no primary can switch over.

use std::time::Duration;

use super::plan::{Candidate, Plan};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::candidates::{why_not_chosen, why_not_promotable};
use mysql_ha_core::eligibility::non_sync;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{DurabilityMode, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::quorum::Lock;
use mysql_ha_core::readiness::{Ages, ExpectedVotes};
use mysql_ha_core::records::topology;
use mysql_ha_core::verification;

/// Returns the maximum time until an unresponsive agent's lease expires, or `None` while that agent responds.
///
/// Its node can remain for as long, so a switchover may still look possible. The estimate compares the wall clocks of
/// two hosts and is for display only.
pub(super) fn silent_lease(snapshot: &ClusterSnapshot, ages: &Ages) -> Option<Duration> {
    let topology = snapshot.topology.record()?;
    let lease = snapshot.lease.record()?;

    let age_of = |at: &Wall| (ages.between)(at, &ages.now);
    let silence = match snapshot.agents.get(&lease.name) {
        Some(agent) => {
            let report_age = age_of(&agent.record.at)?;
            if report_age <= ages.fresh_within {
                return None;
            }
            report_age
        }
        // No other agent has detected the loss yet.
        None if topology.primary.is_some() => Duration::ZERO,
        // The first agent to detect the loss recorded the time.
        None => age_of(&topology.since).unwrap_or_default(),
    };

    // A manual promotion does not wait for a paused lease either. It proves the old primary read-only instead.
    if lease.released || lease.paused.is_some() {
        return Some(Duration::ZERO);
    }
    Some(Duration::from_millis(lease.ttl_ms).saturating_sub(silence))
}

/// Adds the candidates, the expected loss and any warnings to the plan. `named` is the operator's target, if any.
pub(super) fn describe(mut plan: Plan, ctx: &Context<'_>, topology: &Topology, named: Option<&str>) -> Plan {
    let snapshot = &ctx.view.snapshot;
    let old_primary = ctx.last_writer();
    plan.from = Some(old_primary.unwrap_or("nobody").to_owned());

    for name in topology.members.keys() {
        let obstacle = if named == Some(name) {
            why_not_promotable(snapshot, topology, name, plan.overrides())
        } else {
            why_not_chosen(snapshot, topology, name, plan.overrides())
        };
        plan.candidates.push(candidate(ctx, name, obstacle));
    }

    let votes = ExpectedVotes::for_promotion(ctx, named, plan.forced);
    if plan.forced || topology.durability.mode == DurabilityMode::Async {
        let transactions = would_be_lost(ctx, topology, &votes.locks());
        plan.would_be_lost = match plan.to.as_ref().and_then(|to| verification::loss(topology, to)) {
            Some(rows) => format!("{rows}, and {transactions}"),
            None => transactions,
        };
    }

    if plan.forced {
        plan.second_writer = second_writer(ctx, old_primary);

        let sync_voters: Vec<&str> = votes
            .locks()
            .into_iter()
            .map(|(_, lock)| lock.record.name.as_str())
            .filter(|name| !non_sync::is_outside_sync_set(snapshot, name))
            .collect();
        if let Some(warning) = no_replica_left(topology.durability.mode, &sync_voters, plan.to.as_deref()) {
            plan.warnings.push(warning);
        }
    }

    plan
}

/// Warns if no other server is available to acknowledge the commits of `target`.
fn no_replica_left(mode: DurabilityMode, voters: &[&str], target: Option<&str>) -> Option<Message> {
    let target = target?;
    let has_replica = voters.iter().any(|voter| *voter != target);
    if mode != DurabilityMode::Lossless || has_replica {
        return None;
    }

    let warning = format!("no replica is left: writes on {target} hang until one connects");
    Some(Message::new(warning).with_hint(findings::DEGRADE_HINT))
}

/// Returns the plan's entry for the member `name`. `obstacle` is why it cannot be promoted, if so.
fn candidate(ctx: &Context<'_>, name: &str, obstacle: Option<Message>) -> Candidate {
    Candidate {
        name: name.to_owned(),
        fit: obstacle.is_none(),
        soon: false,
        why: obstacle.unwrap_or_else(|| describe_received(ctx, name)),
    }
}

/// Says what the member `name` has received, and its first eligibility problem if any. Empty without a report.
fn describe_received(ctx: &Context<'_>, name: &str) -> Message {
    let Some(server) = ctx.agent(name).and_then(|agent| agent.server.as_ref()) else {
        return Message::default();
    };

    let received = Message::new(format!("has received {}", server.received()));
    let Some(ineligible) = server.ineligible.first() else {
        return received;
    };

    let caveat = ineligible.why.clone();
    received.and(caveat.context("promoted automatically only as a last resort"))
}

/// Describes the transactions that an election with only these `votes` would lose.
fn would_be_lost(ctx: &Context<'_>, topology: &Topology, votes: &[Lock<'_>]) -> String {
    let lost = topology::not_received(topology, ctx, votes);
    let known = if lost.is_empty() {
        String::new()
    } else {
        format!("{lost} and ")
    };
    format!("{known}any commits since the last lease renewal that only unavailable servers have")
}

/// Returns a split-brain warning unless the lease was released or the old primary is reported read-only.
fn second_writer(ctx: &Context<'_>, old_primary: Option<&str>) -> Option<Message> {
    let released = ctx.lease_node().is_some_and(|lease| lease.record.released);
    let server = old_primary
        .and_then(|name| ctx.agent(name))
        .and_then(|agent| agent.server.as_ref());
    let is_read_only = server.is_some_and(|server| !server.writable);
    if released || is_read_only {
        return None;
    }

    let old_primary = old_primary.unwrap_or("the old primary");
    Some(
        Message::new(format!(
            "{old_primary} is not confirmed read-only; promotion waits for its lease to expire and fences it \
             remotely if reachable"
        ))
        .with_hint(format!("make sure that mysqld on {old_primary} is stopped")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::{at, seen};
    use crate::os::clock;
    use mysql_ha_core::model::snapshot::Node;

    /// db1 is the primary with a 10 s lease. Its agent last published at second 10.
    fn silent_since_10() -> ClusterSnapshot {
        let topology = serde_json::json!({
            "format": 1, "cluster": "c", "epoch": 2, "primary": "db1", "since": at(5), "reason": "switchover", "members": {},
            "last_writer": "db1", "durability": {"mode": "lossless", "sync_replicas": 1},
        });
        let lease = serde_json::json!({"name": "db1", "epoch": 2, "sequence": 7, "ttl_ms": 10_000, "opened": true});
        let agent = serde_json::json!({
            "name": "db1", "address": "10.0.0.1:3306", "boot_id": "b", "instance": "i", "agent_version": "0", "at": at(10),
            "format": 1, "intervals": {"renew_ms": 1000, "heartbeat_ms": 1000},
            "proposes": {"durability": "async", "sync_replicas": 1}, "replication_user": "repl",
            "limits": {"cooldown_ms": 60_000, "max_lag_ms": 30_000},
            "priority": 100, "role": "primary", "row": "SteadyPrimary",
            "reason": "primary", "detail": "", "server": null,
        });
        ClusterSnapshot {
            topology: Node::Present(seen(serde_json::from_value(topology).unwrap())),
            lease: Node::Present(seen(serde_json::from_value(lease).unwrap())),
            agents: [("db1".to_owned(), seen(serde_json::from_value(agent).unwrap()))].into(),
            ..ClusterSnapshot::default()
        }
    }

    /// Returns the lease's remaining seconds at `second`.
    fn left(snapshot: &ClusterSnapshot, second: u32) -> Option<u64> {
        let ages = Ages {
            now: at(second),
            between: clock::between,
            fresh_within: Duration::from_secs(4),
        };
        silent_lease(snapshot, &ages).map(|left| left.as_secs())
    }

    #[test]
    fn warns_when_no_replica_is_left_in_lossless_mode() {
        let warns = |mode, target| no_replica_left(mode, &["db1"], target).is_some();
        assert!(warns(DurabilityMode::Lossless, Some("db1")));
        assert!(!warns(DurabilityMode::Lossless, Some("db2")));
        assert!(!warns(DurabilityMode::Lossless, None));
        assert!(!warns(DurabilityMode::Async, Some("db1")));
    }

    #[test]
    fn lease_of_a_dead_agent_counts_from_its_last_report() {
        let snapshot = silent_since_10();
        assert_eq!(left(&snapshot, 12), None, "it lives: a planned switch");
        assert_eq!((left(&snapshot, 16), left(&snapshot, 40)), (Some(4), Some(0)));
        assert_eq!(left(&ClusterSnapshot::default(), 16), None);
    }

    #[test]
    fn lease_counts_from_when_the_agent_node_vanished() {
        let mut snapshot = silent_since_10();
        snapshot.agents.clear();
        assert_eq!(left(&snapshot, 12), Some(10), "nobody has noticed it yet");
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        (topology.record.primary, topology.record.since) = (None, at(12));
        assert_eq!((left(&snapshot, 15), left(&snapshot, 40)), (Some(7), Some(0)));
    }

    #[test]
    fn released_or_paused_lease_is_not_awaited() {
        for paused in [None, Some("pause".to_owned())] {
            let mut snapshot = silent_since_10();
            let Node::Present(lease) = &mut snapshot.lease else {
                panic!()
            };
            (lease.record.released, lease.record.paused) = (paused.is_none(), paused);
            assert_eq!(left(&snapshot, 16), Some(0));
        }
    }
}
