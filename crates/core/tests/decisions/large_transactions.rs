//! Elections in which transferring or applying a transaction takes long.

use std::time::Duration;

use fixtures::world::{World, address, gtids, master, names, replica, seen, vacant};
use mysql_ha_core::model::facts::{IoThread, SemiSyncReplica};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;

/// db2 leads, and db3 has received more.
fn behind() -> World {
    vacant().lock(1, "db2", 9).lock(2, "db3", 11)
}

fn start_fetch(mut world: World) -> World {
    assert_eq!(names(&world.step()), ["Fetch"]);
    world.channel().source = address("db3");
    world.channel().io = IoThread::Yes;
    world.facts().semi_sync.replica = Some(SemiSyncReplica {
        enabled: false,
        active: false,
    });
    world
}

fn advance(world: &mut World, seconds: u64) {
    world.now = world.now + Duration::from_secs(seconds);
    world.view.server.facts.as_mut().unwrap().1 = world.now;
}

#[test]
fn leader_yields_until_the_withdrawal_takes_effect() {
    let mut world = behind();
    assert_eq!(names(&world.step()), ["Withdraw"]);
    assert_eq!(names(&world.step()), ["Withdraw"]);
}

#[test]
fn priority_breaks_a_tie_whichever_vote_came_first() {
    let preferred = |received| {
        vacant()
            .lock(1, "db2", 9)
            .lock(2, "db3", received)
            .with(|w| w.vote(2).priority = 101)
    };
    let decision = preferred(9).step();
    assert_eq!(names(&decision), ["Withdraw"]);
    assert!(
        decision
            .outcome
            .detail
            .to_string()
            .contains("db3 has a higher failover.priority"),
        "{decision:?}"
    );
    assert_eq!(names(&preferred(8).step()), ["Claim"], "it has less");
    assert_eq!(
        names(&preferred(9).with(|w| w.vote(2).yielded = true).step()),
        ["Claim"],
        "it has had its turn"
    );
    assert_eq!(
        names(&preferred(9).after_both_yielded().step()),
        ["Claim"],
        "it declined"
    );
}

#[test]
fn fetch_from_a_voter_that_declined_is_not_interrupted() {
    let mut world = start_fetch(behind().after_both_yielded());
    world.vote(4).received = gtids(2000);
    world.agent("db3").executed = gtids(2000);
    advance(&mut world, 3600);
    assert_eq!(names(&world.step()), ["Fetch"]);
}

#[test]
fn fetch_from_the_old_primary_waits_for_the_other_replicas_vote() {
    let mut world = vacant().lock(1, "db2", 9).lock(2, "db1", 11).only_candidate();
    world.step();

    advance(&mut world, 4);
    world.assert_step(&[]);
    world.clone().lock(3, "db3", 11).assert_step(&["Withdraw"]);
    world.clone().lock(3, "db3", 9).assert_step(&["Fetch"]);

    advance(&mut world, 1);
    world.assert_step(&["Fetch"]);
}

#[test]
fn fetching_leader_yields_to_a_late_voter() {
    let mut world = start_fetch(behind().after_both_yielded()).lock(5, "db1", 11);
    assert_eq!(names(&world.step()), ["Withdraw"]);
}

#[test]
fn fetch_stops_when_it_is_unneeded_or_unsafe() {
    let stops = |why: &str, change: fn(&mut World)| {
        let mut world = start_fetch(behind().only_candidate()).with(change);
        assert_eq!(names(&world.step()), ["StopIo"], "{why}");
    };
    stops("complete", |w| w.channel().retrieved = gtids(11));
    stops("our vote is gone", |w| drop(w.view.snapshot.locks.remove(&1)));
    stops("the source's vote is gone", |w| drop(w.view.snapshot.locks.remove(&2)));
    stops("another voter leads", |w| *w = w.clone().lock(0, "db1", 9));
    stops("wrong source", |w| w.channel().source = address("db1"));
    stops("semi-sync is on", |w| {
        w.facts().semi_sync.replica.as_mut().unwrap().enabled = true
    });
    stops("the agent restarted", World::restart_agent);
    stops("the source was promoted", |w| {
        w.view.snapshot.master = Node::Present(seen(master("db3", 7), 3, Duration::ZERO));
        w.lease().released = false;
    });
}

#[test]
fn catch_up_timeout_starts_after_the_fetch() {
    let mut world = start_fetch(behind().after_both_yielded());
    advance(&mut world, 100);
    world.channel().retrieved = gtids(11);
    world.channel().io = IoThread::No;
    assert_eq!(world.step().rule, Rule::ApplyRelayLog);
    advance(&mut world, 61);
    assert_eq!(names(&world.step()), ["Withdraw"]);
}

#[test]
fn leader_with_the_only_copy_keeps_applying() {
    let mut world = vacant()
        .lock(1, "db2", 11)
        .lock(2, "db3", 9)
        .with(|w| w.channel().retrieved = gtids(11));
    world.view.config.catch_up_timeout = Duration::from_secs(1);
    world.step();
    advance(&mut world, 2);
    assert_eq!(world.step().rule, Rule::ApplyRelayLog);
}

#[test]
fn progress_within_a_transaction_is_not_a_stall() {
    let stalled = |mut world: World, work: fn(&mut World)| {
        for _ in 0..40 {
            advance(&mut world, 1);
            work(&mut world);
            world.step();
        }
        !world.step().ineligible.is_empty()
    };
    let receiving = replica().with(|w| w.lease().watermark = gtids(10));
    assert!(stalled(receiving.clone(), |_| {}));
    assert!(!stalled(receiving, |w| w.channel().read_position += 8192));
    let applying = replica().with(|w| w.channel().retrieved = gtids(10));
    assert!(stalled(applying.clone(), |_| {}));
    assert!(!stalled(applying, |w| w.channel().row_operations += 1));
}
