//! The apply rate, the estimated failover time, and the choice between candidates with a backlog.

use std::time::Duration;

use mysql_ha_agent::core::context::Context;
use mysql_ha_agent::core::readiness::{Forecast, best_candidate, forecast};
use mysql_ha_agent::core::report::agent_record::agent_record;
use mysql_ha_agent::model::time::Wall;
use support::world::{NOW, World, gtids, names, primary, replica, vacant};

const RECEIVED: u64 = 30_000;

/// Takes one reading per second, each with these executed and received counts. Returns the published rate.
fn read(world: &mut World, readings: &[(u64, u64)]) -> Option<u64> {
    for (executed, received) in readings {
        world.now = world.now + Duration::from_secs(1);
        (world.facts().executed, world.channel().retrieved) = (gtids(*executed), gtids(*received));
        let facts = world.facts().clone();
        world.view.server.take_reading(facts, world.now, None, world.now);
    }
    agent_record(&world.view.config, &world.view.server, None, Wall::default(), world.now).server?.apply_rate
}

fn publish(world: &mut World, name: &str, backlog: u64, rate: Option<u64>) {
    let server = world.agent(name);
    (server.executed, server.retrieved, server.apply_rate) = (gtids(RECEIVED - backlog), gtids(RECEIVED), rate);
    server.lag_ms = Some(if backlog > 100 { 60_000 } else { 500 });
}

fn forecast_of(world: &World) -> Forecast {
    forecast(&Context { view: &world.view, now: NOW }, false)
}

#[test]
fn only_a_busy_applier_has_a_rate() {
    let rate = |readings: &[(u64, u64)]| read(&mut replica(), readings);
    assert_eq!(rate(&[(10, 11), (20, 21)]), None, "it keeps up");
    assert_eq!(rate(&[(10, 10), (11, 9000)]), None, "the backlog has only just appeared");
    assert_eq!(rate(&[(10, 900), (5010, 5900)]), Some(5000), "it keeps up with many transactions in flight");
    assert_eq!(rate(&[(10, 9000), (410, 9000)]), Some(400));
    assert_eq!(rate(&[(10, 9000), (410, 9000), (1210, 9000)]), Some(500));
    assert_eq!(rate(&[(10, 9000), (410, 9000), (410, 9000)]), Some(0));
    assert_eq!(rate(&[(10, 9000), (10, 9000), (15, 9000)]), None, "it has only just resumed");
    assert_eq!(rate(&[(10, 9000), (410, 9000), (9000, 9000)]), None);
}

#[test]
fn the_estimate_is_that_of_the_fastest_candidate() {
    for (db2, db3, estimate, verdict) in [
        ((0, None), (20_000, Some(500)), Some(0), "failover ready"),
        ((20, None), (20, None), Some(0), "failover ready"),
        ((5_000, Some(100)), (8_000, Some(1_000)), Some(8_000), "failover ready"),
        ((20_000, Some(500)), (3, Some(0)), Some(40_000), "failover ready but SLOW"),
        ((20_000, None), (3, Some(0)), None, "failover ready but possibly SLOW"),
    ] {
        let mut world = primary();
        publish(&mut world, "db2", db2.0, db2.1);
        publish(&mut world, "db3", db3.0, db3.1);
        let forecast = forecast_of(&world);
        assert_eq!((forecast.estimated_ms, forecast.verdict().as_str()), (estimate, verdict), "{db2:?} {db3:?}");
    }
}

#[test]
fn a_replica_that_receives_nothing_does_not_hide_the_backlog() {
    let mut world = primary().with(|w| publish(w, "db2", 20_000, Some(500)));
    world.agent("db3").lag_ms = Some(60_000);
    assert_eq!(forecast_of(&world).estimated_ms, Some(40_000));
}

/// db2 leads with 6,000 transactions to apply at 500 per second.
#[test]
fn forecast_and_election_prefer_the_candidate_that_finishes_first() {
    for (backlog, rate, priority, db3_wins) in [
        (6_000, Some(500), 100, false),
        (6_000, Some(2_000), 100, true),
        (9_000, Some(2_000), 100, true),
        (3_000, Some(100), 100, false),
        (6_000, Some(2_000), 50, false),
        (0, None, 100, true),
    ] {
        let mut world = vacant().lock(1, "db2", RECEIVED).lock(2, "db3", RECEIVED);
        let own_rate = read(&mut world, &[(RECEIVED - 6_500, RECEIVED), (RECEIVED - 6_000, RECEIVED)]);
        publish(&mut world, "db2", 6_000, own_rate);
        publish(&mut world, "db3", backlog, rate);
        world.vote(2).priority = priority;
        world.view.snapshot.agents.get_mut("db3").unwrap().record.priority = priority;
        let topology = world.topology().clone();
        let best = best_candidate(&Context { view: &world.view, now: NOW }, &topology, false) == Some("db3");
        let yields = names(&world.step()) == ["Withdraw"];
        assert_eq!((best, yields), (db3_wins, db3_wins), "{backlog} {rate:?} {priority}");
    }
}
