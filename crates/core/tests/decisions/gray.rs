//! Members that half work: a stalled replica, and a primary that keeps losing its lease.

use std::time::Duration;

use fixtures::world::{NOW, T, World, beat_at, names, primary, uuid};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, IoStall, Rehearsal, Rehearsals};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::readiness::{Readiness, failover};

use super::scenarios::Add;

const SECOND: Duration = Duration::from_secs(1);

/// The primary renews its lease after each of `gaps`. Meanwhile, each other agent publishes `reports` times.
fn renewed_after(gaps: &[Duration], reports: i32) -> World {
    renewed_beside(gaps, |_name, _gap| reports)
}

/// Like [`renewed_after`], with a number of reports for each agent and gap.
fn renewed_beside(gaps: &[Duration], reports: impl Fn(&str, Duration) -> i32) -> World {
    let mut world = primary();
    world.step();
    for gap in gaps {
        world.wait(*gap);
        for (name, agent) in &mut world.view.snapshot.agents {
            agent.version += reports(name, *gap);
            agent.first_seen = world.now;
        }
        world.step();
    }
    world
}

fn contained(world: &mut World) {
    world.facts().offline_mode = true;
}

/// db3's disk is full, and the primary has asked it to leave.
fn retiring() -> World {
    primary().with(|w| {
        w.agent("db3").io_stall = Some(IoStall::Disk);
        w.topology().durability.retiring = vec!["db3".into()];
    })
}

pub(crate) fn scenarios(case: Add<'_>) {
    let unstable = || renewed_after(&[T / 2, T], 10);
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the lease is unstable, but commits succeed",
        unstable(),
    );
    case(
        Rule::PrimaryUnstable,
        "unstable_lease",
        "Fence",
        "unstable, and contained",
        unstable().with(contained),
    );
    case(
        Rule::PrimaryUnstable,
        "unstable_lease",
        "Fence",
        "a short delay with a single report does not reset the count",
        renewed_beside(&[T / 2, T * 3 / 10, T], |_, gap| if gap < T / 2 { 1 } else { 10 }).with(contained),
    );
    case(
        Rule::PrimaryUnstable,
        "unstable_lease",
        "Release",
        "unstable, and read-only",
        unstable().with(|w| w.view.server.fence_returned(Reason::UnstableLease, w.now)),
    );

    for (name, world) in [
        ("the lease was lost once", renewed_after(&[T], 10)),
        ("renewals were only late", renewed_after(&[T / 2, T / 2], 10)),
        ("all agents lost ZooKeeper twice", renewed_after(&[T, T], 1)),
        (
            "only the agent beside ZooKeeper's leader kept reporting",
            renewed_beside(&[T / 2, T], |name, _| if name == "db3" { 10 } else { 1 }),
        ),
        (
            "the others shared a delay in between",
            renewed_beside(&[T / 2, T * 3 / 4, T], |_, gap| if gap == T * 3 / 4 { 1 } else { 10 }),
        ),
        (
            "unstable, in a pair",
            unstable().with(|w| w.topology().durability.forget("db3")),
        ),
        (
            "unstable, without a quorum",
            unstable().with(|w| w.agent("db3").io_stall = Some(IoStall::Disk)),
        ),
    ] {
        case(
            Rule::PrimaryReadOnly,
            "opening",
            "EnableWrites",
            name,
            world.with(contained),
        );
    }
}

/// After `gaps`, the lease runs out, and the others begin an election. Returns the `topology` version from before it.
fn lose_lease_after(gaps: &[Duration]) -> (World, i32) {
    let mut world = renewed_after(gaps, 10);
    let until = world.local_lease().until;
    world.wait(T);
    world.local_lease().until = until;
    world.facts().super_read_only = true;
    world.facts().read_only = true;
    for agent in world.view.snapshot.agents.values_mut() {
        agent.version += 10;
        agent.first_seen = world.now;
    }

    let Node::Present(topology) = &mut world.view.snapshot.topology else {
        panic!("the cluster is adopted")
    };
    let version = topology.version;
    topology.version += 1;
    topology.record.primary = None;
    topology.record.reason = Reason::AgentLost;
    (world, version)
}

#[test]
fn an_unstable_primary_does_not_end_an_election_by_renewing() {
    let (mut world, before_election) = lose_lease_after(&[T / 2]);

    let mut unread = world.clone().with(|w| w.view.snapshot.complete = false);
    assert_eq!(unread.step().required_topology, Some(before_election));

    let decision = world.step();
    assert_eq!(decision.rule, Rule::PrimaryUnstable);
    assert_eq!(decision.required_topology, Some(before_election));
}

#[test]
fn an_unstable_primary_without_a_successor_renews_during_an_election() {
    let (mut world, before_election) = lose_lease_after(&[T / 2]);
    world.agent("db3").io_stall = Some(IoStall::Disk);
    assert_eq!(world.step().required_topology, Some(before_election + 1));
}

#[test]
fn a_lease_that_is_lost_once_is_renewed_without_reading_first() {
    let (mut world, _) = lose_lease_after(&[]);
    world.view.snapshot.complete = false;
    assert_eq!(world.step().required_topology, None);
}

#[test]
fn an_unstable_primary_that_an_operator_made_read_only_keeps_its_role() {
    let mut world = renewed_after(&[T / 2, T], 10);
    world.facts().read_only = true;
    world.facts().super_read_only = true;
    world.topology().primary = None;
    world.topology().reason = Reason::ManualReadOnly;
    assert_ne!(world.step().rule, Rule::PrimaryUnstable);
}

/// On a slow network, renewals are late and commits wait for acknowledgements all the time.
#[test]
fn an_unstable_primary_whose_commits_wait_keeps_its_role() {
    let mut world = renewed_after(&[T / 2, T], 10);
    world.view.server.unacknowledged = Some(world.now);
    assert_eq!(world.step().rule, Rule::SteadyPrimary);
}

#[test]
fn an_asynchronous_primary_keeps_its_role_despite_an_unstable_lease() {
    let mut world = renewed_after(&[T / 2, T], 10).with(contained);
    world.topology().durability.mode = DurabilityMode::Async;
    assert_eq!(world.step().rule, Rule::PrimaryReadOnly);
}

#[test]
fn an_unstable_primary_that_is_elected_again_keeps_its_role() {
    let mut world = renewed_after(&[T / 2, T], 10).with(contained);
    let epoch = world.topology().epoch + 1;
    world.topology().epoch = epoch;
    world.lease().epoch = epoch;
    world.local_lease().epoch = epoch;
    if let Node::Present(master) = &mut world.view.snapshot.master {
        master.record.epoch = epoch;
    }
    assert_eq!(world.step().rule, Rule::PrimaryReadOnly);
}

#[test]
fn an_unstable_primary_keeps_its_role_if_the_successor_would_refuse_its_replica() {
    let mut world = renewed_after(&[T / 2, T], 10).with(contained);
    let results = [("db2".to_owned(), Rehearsal::Refused("denied".into()))].into();
    world.agent("db3").rehearsals = Some(Rehearsals {
        results,
        ..Rehearsals::default()
    });
    assert_eq!(world.step().rule, Rule::PrimaryReadOnly);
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
