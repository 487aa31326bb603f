//! Describes the candidates and risks of `promote` when no primary can switch over.

use std::time::Duration;

use super::plan::{Candidate, Plan};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::candidates::{why_not_chosen, why_not_promotable};
use mysql_ha_core::eligibility::non_sync;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{DurabilityMode, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::quorum::Lock;
use mysql_ha_core::readiness::{Ages, ExpectedVotes};
use mysql_ha_core::records::topology;

/// Returns the maximum time until an unresponsive agent's lease expires, or `None` while that agent responds.
///
/// Its node can remain for as long, so a switchover may still look possible. The estimate compares the wall clocks of
/// two hosts and is for display only.
pub(super) fn silent_lease(snapshot: &ClusterSnapshot, ages: &Ages) -> Option<Duration> {
    let (topology, lease) = (snapshot.topology.record()?, snapshot.lease.record()?);
    let ago = |at: &Wall| (ages.between)(at, &ages.now);
    let silence = match snapshot.agents.get(&lease.name) {
        Some(agent) => ago(&agent.record.at).filter(|age| *age > ages.fresh_within)?,
        None if topology.primary.is_some() => Duration::ZERO,
        // The first agent to detect the loss recorded the time.
        None => ago(&topology.since).unwrap_or_default(),
    };
    // A manual promotion does not wait for a paused lease either. It proves the old primary read-only instead.
    let ended = lease.released || lease.paused.is_some();
    Some(if ended {
        Duration::ZERO
    } else {
        Duration::from_millis(lease.ttl_ms).saturating_sub(silence)
    })
}

/// Adds the candidates, the expected loss and any warnings to the plan. `named` is the operator's target, if any.
pub(super) fn describe(mut plan: Plan, ctx: &Context<'_>, topology: &Topology, named: Option<&str>) -> Plan {
    let ineligible = |name: &str| {
        let why_not = if named == Some(name) {
            why_not_promotable
        } else {
            why_not_chosen
        };
        why_not(&ctx.view.snapshot, topology, name, plan.allow_newer)
    };
    let old_primary = ctx.last_writer().map(str::to_owned);
    plan.from = Some(old_primary.clone().unwrap_or_else(|| "nobody".to_owned()));
    plan.candidates = topology
        .members
        .keys()
        .map(|name| candidate(ctx, name, ineligible(name)))
        .collect();
    let votes = ExpectedVotes::for_promotion(ctx, named, plan.forced);
    if plan.forced || topology.durability.mode == DurabilityMode::Async {
        plan.would_be_lost = would_be_lost(ctx, topology, &votes.locks());
    }
    if plan.forced {
        plan.second_writer = second_writer(ctx, old_primary.as_deref());
        let mut voters: Vec<&str> = votes
            .locks()
            .into_iter()
            .map(|(_, lock)| lock.record.name.as_str())
            .collect();
        voters.retain(|name| !non_sync::is_outside(&ctx.view.snapshot, name));
        plan.warnings
            .extend(no_replica_left(topology.durability.mode, &voters, plan.to.as_deref()));
    }
    plan
}

/// Warns if no other server is available to acknowledge the commits of `target`.
fn no_replica_left(mode: DurabilityMode, voters: &[&str], target: Option<&str>) -> Option<Message> {
    let target = target.filter(|_| mode == DurabilityMode::Lossless)?;
    voters.iter().all(|voter| *voter == target).then(|| {
        Message::new(format!(
            "no replica is left: writes on {target} hang until one connects or durability degrades"
        ))
        .with_hint("restore a replica; degrading takes degrade.check_period × degrade.allow_times, if enabled")
    })
}

fn candidate(ctx: &Context<'_>, name: &str, obstacle: Option<Message>) -> Candidate {
    let server = ctx.agent(name).and_then(|agent| agent.server.as_ref());
    let received = server.map(|server| {
        let received = Message::new(format!("has received {}", server.received()));
        let Some(ineligible) = server.ineligible.first() else {
            return received;
        };

        let caveat = ineligible.why.clone();
        received.and(caveat.context("promoted automatically only as a last resort"))
    });

    let why = obstacle.clone().or(received).unwrap_or_default();
    Candidate {
        name: name.to_owned(),
        fit: obstacle.is_none(),
        soon: false,
        why,
    }
}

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
    let read_only = old_primary
        .and_then(|name| ctx.agent(name))
        .and_then(|agent| agent.server.as_ref());
    if released || read_only.is_some_and(|server| !server.writable) {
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
