//! Semi-sync replicas outside the sync set.

use std::time::Duration;

use fixtures::world::{NOW, World, beat_at, gtids, primary, promoted, uuid};
use mysql_ha_core::model::action::{Action, MysqlAction};
use mysql_ha_core::model::facts::DumpThread;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::Heartbeat;

use super::failsafe::outage;
use super::scenarios::Add;

/// How long a departed replica still counts.
const RETENTION: Duration = Duration::from_mins(15);

const SECOND: Duration = Duration::from_secs(1);

fn connect(world: &mut World, name: &str, semi_sync: bool) {
    world.facts().dump_threads.push(DumpThread {
        connection: 1,
        replica: uuid(name),
        client: name.into(),
        semi_sync,
    });
}

fn probe_after(world: &mut World, delay: Duration) {
    world.now = world.now + delay;
    world.view.server.facts.as_mut().unwrap().1 = world.now;
}

fn ack_count(mut world: World) -> u32 {
    world.step();
    // One for a member, and one for each unmanaged replica that still counts.
    1 + world.controller.persisted().unmanaged.len() as u32
}

/// db4 and db5 are connected, and the count is raised.
fn protected() -> World {
    primary().with(|w| {
        connect(w, "db4", true);
        connect(w, "db5", true);
        w.facts().semi_sync.source.as_mut().unwrap().count = 3;
        w.step();
    })
}

fn departed() -> World {
    protected().with(|w| {
        w.facts().dump_threads.clear();
        w.step();
    })
}

/// Commits up to 20 are blocked. db2 has those up to `received`.
fn blocked(world: World, received: u64) -> World {
    world.with(|w| {
        w.view.server.unacknowledged = Some(NOW);
        w.facts().committing = gtids(20).subtract(&gtids(18));
        w.agent("db2").retrieved = gtids(received);
        probe_after(w, SECOND);
    })
}

pub(crate) fn scenarios(case: Add<'_>) {
    let mut raises = |name, world| case(Rule::RaiseAckCount, "primary", "AwaitAcknowledgements", name, world);
    raises("an unmanaged replica", primary().with(|w| connect(w, "db4", true)));
    raises(
        "an unmanaged replica under the failsafe",
        outage().with(|w| connect(w, "db4", true)),
    );
    let member = primary().with(|w| connect(w, "db3", true));
    raises(
        "a member outside the sync set",
        member.clone().with(|w| w.topology().durability.forget("db3")),
    );
    case(Rule::SteadyPrimary, "primary", "", "a member of the sync set", member);
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "an asynchronous replica",
        primary().with(|w| connect(w, "db4", false)),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the count stays raised for a reconnect",
        departed(),
    );
    case(
        Rule::DisconnectUnmanaged,
        "blocked",
        "DisconnectReplicas",
        "unmanaged replicas stall",
        blocked(protected(), 20),
    );
    case(
        Rule::EnforceSemiSync,
        "primary",
        "AwaitAcknowledgements",
        "departed replicas block commits",
        blocked(departed(), 20),
    );
}

#[test]
fn the_count_drops_by_one_and_only_when_a_member_has_every_blocked_commit() {
    assert_eq!(ack_count(blocked(departed(), 19)), 3);
    assert_eq!(ack_count(blocked(departed(), 20).with(|w| drop(w.step()))), 2);
}

#[test]
fn a_fixed_or_expired_replica_is_forgotten_only_after_a_heartbeat() {
    let fixed = departed().with(|w| connect(w, "db4", false));
    let expired = departed().with(|w| probe_after(w, RETENTION + SECOND));
    for (world, expected) in [(fixed, 2), (expired, 1)] {
        assert_eq!(ack_count(world.clone()), 3);
        assert_eq!(
            ack_count(world.with(|w| w.view.server.record_heartbeat(beat_at(NOW + SECOND)))),
            expected
        );
    }
}

#[test]
fn an_unmanaged_acknowledgement_neither_extends_nor_ends_the_failsafe() {
    let mut world = outage();
    let before = world.step().acknowledged_until.unwrap();
    for (count, expected) in [(1, before), (2, before + SECOND)] {
        let ack_senders = ["db2", "db4"].map(uuid).into();
        world.view.server.record_heartbeat(Heartbeat {
            acknowledged_by: Some(count),
            ack_senders,
            ..beat_at(NOW)
        });
        assert_eq!(world.step().acknowledged_until, Some(expected));
    }
}

#[test]
fn a_promotion_starts_with_the_raised_count() {
    let mut world = promoted().with(|w| connect(w, "db4", true));
    world.local_lease().writes_enabled = true;
    let actions = world.step().outcome.actions;
    assert!(
        matches!(
            actions[..],
            [Action::Mysql(MysqlAction::EnableWrites {
                acknowledgements: 2,
                ..
            })]
        ),
        "{actions:?}"
    );
}
