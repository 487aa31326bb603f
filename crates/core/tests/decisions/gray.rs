//! Members that half work: a stalled replica, and a primary whose lease is renewed late.

use std::time::Duration;

use fixtures::world::{NOW, T, World, beat_at, names, primary, uuid};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::records::IoStall;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::readiness::{Readiness, failover};

const SECOND: Duration = Duration::from_secs(1);

/// db3's disk is full, and the primary has asked it to leave.
fn retiring() -> World {
    primary().with(|w| {
        w.agent("db3").io_stall = Some(IoStall::Disk);
        w.topology().durability.retiring = vec!["db3".into()];
    })
}

#[test]
fn a_contained_primary_resumes_however_often_its_renewals_were_late() {
    let mut world = primary();
    world.step();
    for _ in 0..5 {
        world.wait(T);
        for agent in world.view.snapshot.agents.values_mut() {
            agent.version += 10;
            agent.first_seen = world.now;
        }
        world.step();
    }

    world.facts().offline_mode = true;
    assert_eq!(names(&world.step()), ["EnableWrites"]);
}

#[test]
fn a_stalled_replica_is_not_counted_on() {
    for (stall, readiness) in [
        (IoStall::Disk, Readiness::NoQuorum),
        (IoStall::Source, Readiness::Unproven),
    ] {
        let mut world = primary().with(|w| w.agent("db3").io_stall = Some(stall));
        assert_eq!(
            failover(
                &Context {
                    view: &world.view,
                    now: NOW
                },
                false
            ),
            readiness
        );

        world.step();
        world.wait(T + SECOND);
        assert_eq!(world.step().rule, Rule::RetireMember);
    }
}

/// See `docs/internals/hazards.md#42-stuck-io-thread`.
#[test]
fn a_stuck_replica_leaves_after_a_heartbeat_that_it_cannot_have_acknowledged() {
    let mut world = retiring().with(|w| w.agent("db3").on_last_ack_connection = true);
    world.step();

    let mut heartbeat = beat_at(NOW + SECOND);
    heartbeat.ack_senders.insert(uuid("db3"));
    world.view.server.heartbeat = Some(heartbeat);
    assert_eq!(world.step().rule, Rule::SteadyPrimary);

    world.view.server.heartbeat = Some(beat_at(NOW + SECOND));
    assert_eq!(world.step().rule, Rule::RemoveRetiredMember);
}

#[test]
fn a_stalled_replica_that_does_not_confirm_is_evicted() {
    let mut world = retiring();
    world.step();
    world.wait(T + SECOND);

    let recorded = world.step();
    world.commit(&recorded);
    assert_eq!(names(&world.step()), ["Evict"]);
}

#[test]
fn losing_the_role_for_a_moment_does_not_reset_the_count_towards_degrading() {
    let mut world = primary().with(|w| w.view.server.unacknowledged = Some(NOW));
    let policy = world.view.config.degrade;

    for _ in 0..=policy.times.unwrap() {
        world.step();
        world.wait(policy.period);
        // Another agent has cleared `primary`, so this one publishes itself again.
        assert_eq!(
            world.step_at(world.now, |w| w.topology().primary = None).rule,
            Rule::Publish
        );
        assert_eq!(world.step().rule, Rule::RecordHistory);
    }
    assert_eq!(world.step().rule, Rule::Degrade);
}
