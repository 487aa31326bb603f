//! A failed primary is fenced only if a failover can succeed.

use std::time::Duration;

use fixtures::world::{NOW, World, asked, gtids, names, primary, request, seen};
use mysql_ha_core::model::records::{DurabilityMode, Mode, Progress, SwitchoverRequest};
use mysql_ha_core::model::server::Health;
use mysql_ha_core::model::snapshot::Node;

fn failed_for(seconds: u64) -> World {
    let since = NOW - Duration::from_secs(seconds);
    primary().with(|w| {
        w.view.server.health = Health::Failed {
            since,
            why: "no answer".into(),
        }
    })
}

fn fences(mut world: World) -> bool {
    names(&world.step()) == ["Fence"]
}

fn with_backlog(mut world: World, lag_seconds: u64, applying: bool) -> World {
    for name in ["db2", "db3"] {
        let server = world.agent(name);
        (server.executed, server.retrieved, server.lag_ms) = (gtids(1), gtids(100), Some(lag_seconds * 1000));
        server.source.as_mut().unwrap().sql_running = applying;
    }
    world
}

#[test]
fn fencing_needs_a_quorum_of_live_agents_and_an_automatic_candidate() {
    assert!(fences(failed_for(5)));
    assert!(!fences(failed_for(5).with(|w| w.agent("db3").healthy = false)));
    let stale = NOW - Duration::from_secs(5);
    assert!(!fences(
        failed_for(5).with(|w| w.view.snapshot.agents.get_mut("db3").unwrap().first_seen = stale)
    ));
    let manual = |w: &mut World| {
        w.view
            .snapshot
            .agents
            .values_mut()
            .for_each(|agent| agent.record.mode = Mode::Manual)
    };
    assert!(!fences(failed_for(5).with(manual)));
}

#[test]
fn a_forced_promotion_fences_without_a_quorum() {
    let mut world = failed_for(5).with(|w| w.agent("db3").healthy = false);
    let forced = SwitchoverRequest {
        after_loss: true,
        force: true,
        ..request(Progress::Requested)
    };
    world.view.snapshot.switchover = Node::Present(seen(forced, 0, Duration::ZERO));
    assert!(fences(world));
}

#[test]
fn a_recovering_primary_is_not_fenced() {
    assert!(!fences(failed_for(5).with(|w| w.view.server.recovering = true)));
}

#[test]
fn an_applier_backlog_postpones_the_fence() {
    assert!(!fences(with_backlog(failed_for(5), 40, true)));
    assert!(fences(with_backlog(failed_for(30), 40, true)));
    assert!(!fences(with_backlog(failed_for(90), 3600, true)));
    assert!(
        fences(with_backlog(failed_for(90), 3600, false)),
        "only an election restarts the applier"
    );
}

#[test]
fn the_stall_itself_does_not_count_against_max_lag() {
    let world = |watermark| {
        failed_for(40).with(|w| {
            w.topology().durability.mode = DurabilityMode::Async;
            w.lease().watermark = gtids(watermark);
        })
    };
    assert!(fences(with_backlog(world(101), 41, true)));
    assert!(!fences(with_backlog(world(101), 70, true)));
    assert!(
        fences(with_backlog(world(100), 70, true)),
        "the election accepts a replica that has the watermark"
    );
}

#[test]
fn transactions_that_the_only_candidate_must_fetch_postpone_the_fence() {
    let with_lag = |seconds: u64| {
        failed_for(5).with(|w| {
            w.topology().durability.mode = DurabilityMode::Async;
            w.view.snapshot.agents.get_mut("db3").unwrap().record.priority = 0;
            let db2 = w.agent("db2");
            (db2.executed, db2.retrieved, db2.lag_ms) = (gtids(1), gtids(1), Some(seconds * 1000));
        })
    };
    assert!(fences(with_lag(6)));
    assert!(!fences(with_lag(3600)));
}

#[test]
fn a_switchover_waits_for_a_slow_primary() {
    let decision = asked()
        .with(|w| {
            w.view.server.health = Health::Slow {
                why: "a large commit".into(),
            }
        })
        .step();
    assert!(
        names(&decision).is_empty() && decision.outcome.detail.to_string().contains("a large commit"),
        "{decision:?}"
    );
}
