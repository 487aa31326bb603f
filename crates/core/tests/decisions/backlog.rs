//! The apply rate, the estimated failover time, the choice between candidates, and relaxed log flushing.

use std::time::Duration;

use fixtures::reports::best_candidate;
use fixtures::world::{NOW, World, gtids, handed_over, names, primary, promoted, replica, vacant, voted};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{MysqlAction, MysqlKind};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, IneligibleKind};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{Forecast, forecast};
use mysql_ha_core::report::agent_record::agent_record;

const RECEIVED: u64 = 30_000;

/// Takes one reading per second, each with these executed and received counts. Returns the published rate.
fn read(world: &mut World, readings: &[(u64, u64)]) -> Option<u64> {
    for (executed, received) in readings {
        world.now = world.now + Duration::from_secs(1);
        (world.facts().executed, world.channel().retrieved) = (gtids(*executed), gtids(*received));
        let facts = world.facts().clone();
        world.view.server.take_reading(facts, world.now, None, world.now);
    }
    agent_record(&world.view.config, &world.view.server, None, Wall::default(), world.now)
        .server?
        .apply_rate
}

fn publish(world: &mut World, name: &str, backlog: u64, rate: Option<u64>) {
    let server = world.agent(name);
    (server.executed, server.retrieved, server.apply_rate) = (gtids(RECEIVED - backlog), gtids(RECEIVED), rate);
    server.lag_ms = Some(if backlog > 100 { 60_000 } else { 500 });
}

fn forecast_of(world: &World) -> Forecast {
    forecast(
        &Context {
            view: &world.view,
            now: NOW,
        },
        None,
    )
}

#[test]
fn only_a_busy_applier_has_a_rate() {
    let rate = |readings: &[(u64, u64)]| read(&mut replica(), readings);
    assert_eq!(rate(&[(10, 11), (20, 21)]), None, "it keeps up");
    assert_eq!(
        rate(&[(10, 10), (11, 9000)]),
        None,
        "the backlog has only just appeared"
    );
    assert_eq!(
        rate(&[(10, 900), (5010, 5900)]),
        Some(5000),
        "it keeps up with many transactions in flight"
    );
    assert_eq!(rate(&[(10, 9000), (410, 9000)]), Some(400));
    assert_eq!(rate(&[(10, 9000), (410, 9000), (1210, 9000)]), Some(500));
    assert_eq!(rate(&[(10, 9000), (410, 9000), (410, 9000)]), Some(0));
    assert_eq!(
        rate(&[(10, 9000), (10, 9000), (15, 9000)]),
        None,
        "it has only just resumed"
    );
    assert_eq!(rate(&[(10, 9000), (410, 9000), (9000, 9000)]), None);
}

#[test]
fn the_estimate_is_that_of_the_fastest_candidate() {
    for (db2, db3, estimate, verdict) in [
        ((0, None), (20_000, Some(500)), Some(0), "failover ready"),
        ((20, None), (20, None), Some(0), "failover ready"),
        ((5_000, Some(100)), (8_000, Some(1_000)), Some(8_000), "failover ready"),
        (
            (20_000, Some(500)),
            (3, Some(0)),
            Some(40_000),
            "failover ready but SLOW",
        ),
        ((20_000, None), (3, Some(0)), None, "failover ready but possibly SLOW"),
    ] {
        let mut world = primary();
        publish(&mut world, "db2", db2.0, db2.1);
        publish(&mut world, "db3", db3.0, db3.1);
        let forecast = forecast_of(&world);
        assert_eq!(
            (forecast.estimated_ms, forecast.verdict().as_str()),
            (estimate, verdict),
            "{db2:?} {db3:?}"
        );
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
        let own_rate = read(
            &mut world,
            &[(RECEIVED - 6_500, RECEIVED), (RECEIVED - 6_000, RECEIVED)],
        );
        publish(&mut world, "db2", 6_000, own_rate);
        publish(&mut world, "db3", backlog, rate);
        world.vote(2).priority = priority;
        world.view.snapshot.agents.get_mut("db3").unwrap().record.priority = priority;
        let best = best_candidate(&world).as_deref() == Some("db3");
        let yields = names(&world.step()) == ["Withdraw"];
        assert_eq!((best, yields), (db3_wins, db3_wins), "{backlog} {rate:?} {priority}");
    }
}

/// db2 leads, and both replicas have this backlog.
fn leading(backlog: u64) -> World {
    let mut world = vacant().lock(1, "db2", RECEIVED).lock(2, "db3", RECEIVED);
    (world.facts().executed, world.channel().retrieved) = (gtids(RECEIVED - backlog), gtids(RECEIVED));
    publish(&mut world, "db3", backlog, None);
    world
}

fn relax(world: &mut World) {
    world.start(
        MysqlAction::RelaxFlushing {
            boot_id: world.view.config.boot_id.clone(),
        },
        NOW,
    );
}

fn reboot(world: &mut World) {
    world.view.config.boot_id = "another".into();
}

#[test]
fn flushing_is_relaxed_only_for_a_large_backlog_on_a_replaceable_leader() {
    assert_eq!(names(&leading(20_000).step()), ["RelaxFlushing"]);
    let alone = |w: &mut World| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.view.snapshot.locks.remove(&2);
        w.view.snapshot.agents.remove("db3");
    };
    let fast = |w: &mut World| assert!(read(w, &[(20_000, RECEIVED), (28_000, RECEIVED)]).is_some());
    for (name, mut world) in [
        ("small", leading(499)),
        ("nearly done", leading(2_000).with(fast)),
        ("already relaxed", leading(20_000).with(relax)),
        (
            "tuned by the operator",
            leading(20_000).with(|w| w.facts().synced_commits = false),
        ),
        ("the only copy", leading(20_000).with(alone)),
        (
            "the only complete copy",
            leading(20_000).with(|w| w.vote(2).received = gtids(RECEIVED - 1)),
        ),
        ("the only candidate", leading(20_000).with(|w| w.vote(2).priority = 0)),
        (
            "the last writer",
            leading(20_000).with(|w| w.lease().name = "db2".into()),
        ),
    ] {
        assert_eq!(names(&world.step()), ["WaitApplied"], "{name}");
    }
}

#[test]
fn flushing_is_relaxed_for_a_small_backlog_on_a_slow_disk() {
    let mut world = leading(60);
    publish(&mut world, "db3", 60, Some(3));
    let executed = RECEIVED - 60;
    assert_eq!(
        read(&mut world, &[(executed - 3, RECEIVED), (executed, RECEIVED)]),
        Some(3)
    );
    assert_eq!(names(&world.step()), ["RelaxFlushing"]);
}

#[test]
fn flushing_is_relaxed_on_a_disk_too_slow_to_show_a_rate() {
    let mut world = leading(600);
    let executed = RECEIVED - 600;
    assert_eq!(read(&mut world, &[(executed, RECEIVED), (executed, RECEIVED)]), Some(0));
    assert_eq!(names(&world.step()), ["RelaxFlushing"]);
}

#[test]
fn flushing_is_restored_before_the_claim_and_before_writes() {
    let opening = promoted().with(|w| w.local_lease().writes_enabled = true);
    for (world, next) in [
        (voted(), "Claim"),
        (handed_over("db2"), "Claim"),
        (opening, "EnableWrites"),
    ] {
        let mut world = world.with(relax);
        assert_eq!(names(&world.step()), ["RestoreFlushing"]);
        let restore = world.start(MysqlAction::RestoreFlushing, NOW);
        assert_eq!(names(&world.step()), ["RestoreFlushing"], "it has not returned");
        world.succeed(restore, NOW);
        assert_eq!(names(&world.step()), [next]);
    }
}

#[test]
fn flushing_is_restored_however_the_catch_up_ends() {
    for (name, world) in [
        ("another primary", replica()),
        (
            "another leader",
            leading(20_000)
                .lock(0, "db3", RECEIVED)
                .with(|w| drop(w.view.snapshot.locks.remove(&2))),
        ),
        (
            "no quorum",
            leading(20_000).with(|w| drop(w.view.snapshot.locks.remove(&2))),
        ),
        (
            "no ZooKeeper",
            leading(20_000).with(|w| w.view.snapshot.complete = false),
        ),
    ] {
        assert_eq!(names(&world.with(relax).step()), ["RestoreFlushing"], "{name}");
    }
}

#[test]
fn a_leader_that_cannot_flush_yields() {
    let mut world = voted().with(relax);
    world.failed(MysqlKind::RestoreFlushing, "the disk is full", NOW, true);
    assert_eq!(names(&world.step()), ["Withdraw"]);
}

/// See `docs/internals/hazards.md#24-unflushed-catch-up`.
#[test]
fn a_reboot_with_relaxed_flushing_disqualifies_the_server() {
    let decision = vacant().with(relax).with(reboot).step();
    assert_eq!(
        (decision.outcome.reason, names(&decision)),
        (Reason::NotTrusted, vec![])
    );
    assert_eq!(decision.ineligible[0].kind, IneligibleKind::MissingData);
    assert!(decision.lacks_rows);
    assert!(names(&handed_over("db2").with(relax).with(reboot).step()).is_empty());

    let last_writer = primary().with(relax).with(reboot).step();
    assert!(last_writer.ineligible.is_empty(), "it flushed before its claim");
    assert_eq!(names(&last_writer), ["RestoreFlushing"]);
}
