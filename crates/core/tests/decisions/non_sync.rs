//! Tests the decisions about non-sync and cascading replicas (`docs/guides/non-sync-replicas.md`).

use std::time::Duration;

use fixtures::reports::{best_candidate, status};
use fixtures::world::{
    NOW, T, World, address, asked, handed_over, primary, promoted, replica, request, seen, unadopted, uuid, vacant,
    write,
};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind, Op, Record};
use mysql_ha_core::model::facts::{IoThread, SemiSyncReplica};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{
    AgentRecord, DurabilityMode, Ineligibility, IneligibleKind, MemberState, Progress, SwitchoverRequest, Topology,
};
use mysql_ha_core::model::rejoin::Policy;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{Ages, ExpectedVotes, forecast};
use mysql_ha_core::report::status::Status;

use super::scenarios::Add;

pub(super) fn record<'a>(world: &'a mut World, name: &str) -> &'a mut AgentRecord {
    &mut world.view.snapshot.agents.get_mut(name).unwrap().record
}

/// Sets `replica.sync: false` on a host.
fn configure(world: &mut World, name: &str) {
    record(world, name).non_sync = true;
    world.view.config.non_sync |= world.view.config.name == name;
}

/// Makes a host a non-sync replica that has left the sync set.
pub(super) fn leave(world: &mut World, name: &str) {
    configure(world, name);
    (world.agent(name).acknowledges, world.agent(name).acknowledging) = (false, false);
    world.topology().durability.forget(name);
    world.topology().members.get_mut(name).unwrap().non_sync = true;
    if world.view.config.name == name {
        world.facts().semi_sync.replica = Some(SemiSyncReplica {
            enabled: false,
            active: false,
        });
    }
}

/// Publishes that `name` replicates from its `replica.source`.
fn publish_cascade(world: &mut World, name: &str, source: &str) {
    record(world, name).replica_source = Some(source.into());
    let channel = world.agent(name).source.as_mut().unwrap();
    (channel.address, channel.server_uuid) = (address(source), Some(uuid(source)));
}

/// db2 has `replica.source: db3`, and still replicates from db1.
fn direct() -> World {
    replica().with(|w| {
        leave(w, "db2");
        w.view.config.replica_source = Some("db3".into());
        record(w, "db2").replica_source = Some("db3".into());
    })
}

/// db2 replicates from db3.
fn cascade() -> World {
    direct().with(|w| {
        publish_cascade(w, "db2", "db3");
        (w.channel().source, w.channel().source_uuid) = (address("db3"), uuid("db3"));
    })
}

fn cycle(world: &mut World) {
    leave(world, "db3");
    record(world, "db3").replica_source = Some("db2".into());
}

fn source_is_down(world: &mut World) {
    world.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
}

fn purged(world: &mut World) {
    world.channel().io = IoThread::No;
    world.channel().io_error = "Got fatal error 1236 from source: the source purged required binary logs".into();
}

fn promote(world: &mut World, to: &str, force: bool) {
    let request = SwitchoverRequest {
        after_loss: true,
        force,
        to: to.into(),
        ..request(Progress::Requested)
    };
    world.view.snapshot.switchover = Node::Present(seen(request, 0, Duration::ZERO));
}

/// Lets time pass while the primary renews its lease.
fn wait(world: &mut World, seconds: u64) {
    world.now = world.now + Duration::from_secs(seconds);
    if let Node::Present(lease) = &mut world.view.snapshot.lease {
        lease.first_seen = world.now;
    }
}

/// Returns the address that the next step changes the source to, if any.
fn next_source(world: &mut World) -> Option<String> {
    world
        .step()
        .outcome
        .actions
        .into_iter()
        .find_map(|action| match action {
            Action::Mysql(MysqlAction::Replicate {
                address,
                via: None,
                acknowledge: false,
                ..
            }) => Some(address),
            Action::Mysql(MysqlAction::Replicate {
                address: primary,
                via: Some(via),
                acknowledge: false,
                ..
            }) => {
                assert_eq!(primary, address("db1"), "GTIDs are compared with the primary's");
                Some(via)
            }
            _ => None,
        })
}

pub(super) fn next_topology(world: &mut World) -> Topology {
    let decision = world.step();
    let topology = write(&decision).ops.iter().find_map(|op| match op {
        Op::Set(_, Record::Topology(topology), _) | Op::Create(_, Record::Topology(topology)) => Some(topology),
        _ => None,
    });
    (**topology.unwrap()).clone()
}

pub(super) fn status_of(world: &World) -> Status {
    status(
        "orders",
        &world.view.snapshot,
        &Ages {
            now: Wall::default(),
            between: |_, _| None,
            fresh_within: T,
        },
    )
}

pub(crate) fn scenarios(case: Add<'_>) {
    let outside = || vacant().with(|w| leave(w, "db2"));
    case(
        Rule::Abstain,
        "never_promoted",
        "",
        "a non-sync replica does not vote",
        outside(),
    );
    case(
        Rule::Abstain,
        "never_promoted",
        "",
        "nor for a sync target",
        outside().with(|w| promote(w, "db3", false)),
    );
    let mut votes = |name, world| case(Rule::Vote, "racing", "Vote", name, world);
    votes("a non-sync target votes", outside().with(|w| promote(w, "db2", false)));
    votes(
        "a forced promotion uses every copy",
        outside().with(|w| promote(w, "db3", true)),
    );
    votes("it is still in the sync set", vacant().with(|w| configure(w, "db2")));
    votes(
        "it claimed this epoch",
        outside().with(|w| (w.lease().name, w.lease().writes_enabled) = ("db2".into(), false)),
    );
    let only_voter = vacant().with(|w| leave(w, "db3")).lock(1, "db2", 9);
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the leader does not wait for a non-sync replica",
        only_voter,
    );

    case(Rule::SteadyReplica, "following", "", "a cascade is steady", cascade());
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "it does not probe the primary",
        cascade().with(|w| w.lease().failsafe_window_ms = 9_500),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the source is the primary",
        direct().with(|w| w.view.config.replica_source = Some("db1".into())),
    );
    case(
        Rule::RefuseSource,
        "following",
        "",
        "the sources form a cycle",
        direct().with(cycle),
    );
    case(
        Rule::RefuseSource,
        "following",
        "",
        "the source was removed",
        direct().with(|w| drop(w.topology().members.remove("db3"))),
    );
    case(
        Rule::BypassSource,
        "following",
        "",
        "the source is down",
        direct().with(source_is_down),
    );
    case(
        Rule::BypassSource,
        "following",
        "",
        "the source has not caught up",
        direct().with(|w| w.agent("db3").lag_ms = Some(20_000)),
    );
    let errant = cascade().with(|w| w.facts().executed = format!("{}:1", uuid("db3")).parse().unwrap());
    case(
        Rule::CompareGtids,
        "following",
        "Compare",
        "the source has passed on an errant transaction",
        errant,
    );
    let enabled = cascade().with(|w| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.facts().semi_sync.replica = Some(SemiSyncReplica {
            enabled: true,
            active: false,
        });
    });
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "semi-sync is disabled in async too",
        enabled,
    );
}

/// See `docs/internals/hazards.md#27-unsound-cascade`.
#[test]
fn cascade_leaves_an_unsound_source_at_once() {
    let has = |kind| move |w: &mut World| w.agent("db3").ineligible = vec![Ineligibility { kind, why: "".into() }];
    let faults: [&dyn Fn(&mut World); 8] = [
        &source_is_down,
        &cycle,
        &has(IneligibleKind::MissingData),
        &has(IneligibleKind::BinaryLog),
        &has(IneligibleKind::SourceDelay),
        &|w| {
            drop(
                w.topology()
                    .durability
                    .evicted
                    .insert("db2".into(), ["db3".into()].into()),
            )
        },
        &|w| w.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, Duration::ZERO)),
        // The primary may still have the logs, so this must not start a clone.
        &|w| {
            w.view.config.rejoin = Policy::Clone;
            purged(w);
        },
    ];
    assert_eq!(next_source(&mut direct()), Some(address("db3")));
    for (index, fault) in faults.iter().enumerate() {
        assert_eq!(
            next_source(&mut cascade().with(fault)),
            Some(address("db1")),
            "fault {index}"
        );
    }
}

#[test]
fn cascade_waits_before_it_leaves_a_failing_source_and_before_it_returns() {
    let faults: [fn(&mut World); 3] = [
        |w| w.channel().io = IoThread::Connecting,
        |w| w.agent("db3").source.as_mut().unwrap().io_running = false,
        |w| w.agent("db3").lag_ms = Some(62_000),
    ];
    for fault in faults {
        let mut world = cascade().with(fault);
        assert_eq!(next_source(&mut world), None);
        wait(&mut world, 10);
        assert_eq!(next_source(&mut world), Some(address("db1")));

        world.view = direct().view;
        wait(&mut world, 29);
        assert_eq!(world.step().rule, Rule::BypassSource);
        wait(&mut world, 1);
        assert_eq!(next_source(&mut world), Some(address("db3")));
    }
}

/// `Replicate` fails without touching the channel if the source cannot be reached.
#[test]
fn cascade_stays_on_the_primary_if_the_change_of_source_fails() {
    let mut world = direct();
    for _ in 0..3 {
        assert_eq!(next_source(&mut world), Some(address("db3")));
        world.failed(MysqlKind::Replicate, "no route to db3", world.now, false);
        for seconds in [1, 29] {
            wait(&mut world, seconds);
            let outcome = world.step().outcome;
            assert_eq!(
                outcome.detail.to_string(),
                "replicating from db1; not using replica.source db3: no route to db3"
            );
            assert_eq!(outcome.actions, []);
        }
        wait(&mut world, 1);
    }
    record(&mut world, "db2").reason = Reason::Repointing;
    assert_eq!(
        status_of(&world).warnings.len(),
        1,
        "the warning lasts through each attempt"
    );
}

/// Publishes that `name` cannot connect to its current source.
fn cannot_connect(world: &mut World, name: &str) {
    record(world, name).reason = Reason::ReplicationBroken;
    let channel = world.agent(name).source.as_mut().unwrap();
    (channel.io_running, channel.error) = (false, Some("Can't connect to MySQL server".into()));
}

/// Returns the reason of the primary's next step, which has a request for a switchover to db2.
fn switchover_reason(change: impl FnOnce(&mut World)) -> Reason {
    asked().with(change).step().outcome.reason
}

#[test]
fn unreachable_source_does_not_refuse_a_switchover() {
    let cut_off = |w: &mut World, name, source| {
        leave(w, name);
        publish_cascade(w, name, source);
        cannot_connect(w, name);
    };
    assert_eq!(
        asked().with(|w| cut_off(w, "db3", "db2")).step().outcome,
        asked().step().outcome
    );
    // The request makes the target change its source to the primary.
    assert_eq!(switchover_reason(|w| cut_off(w, "db2", "db3")), Reason::Switchover);
    assert_eq!(
        switchover_reason(|w| cut_off(w, "db2", "db1")),
        Reason::SwitchoverRefused
    );
    let applier_failed = |w: &mut World| {
        cut_off(w, "db2", "db3");
        w.agent("db2").source.as_mut().unwrap().sql_running = false;
    };
    assert_eq!(switchover_reason(applier_failed), Reason::SwitchoverRefused);
}

#[test]
fn non_sync_replica_does_not_connect_to_a_switchover_target_early() {
    let world = || handed_over("db3").with(|w| w.channel().io = IoThread::Yes);
    assert!(!world().step().outcome.actions.is_empty());
    assert_eq!(world().with(|w| leave(w, "db2")).step().outcome.actions, []);
}

/// See `docs/internals/hazards.md#25-early-exit-from-the-quorum`.
#[test]
fn member_retires_only_if_enough_sync_members_remain() {
    let mut world = primary().with(|w| configure(w, "db3"));
    assert_eq!(next_topology(&mut world).durability.retiring, ["db3"]);

    configure(&mut world, "db2");
    assert_eq!(world.step().outcome.actions, []);
    assert!(
        status_of(&world).warnings[0]
            .to_string()
            .contains("still in the sync set")
    );
}

#[test]
fn primary_admits_a_cascade_as_readable_and_never_to_the_sync_set() {
    for source in ["db1", "db2"] {
        let mut world = primary().with(|w| leave(w, "db3"));
        publish_cascade(&mut world, "db3", source);
        world.topology().members.remove("db3");
        let topology = next_topology(&mut world);
        assert_eq!(
            (topology.members["db3"].state, topology.members["db3"].non_sync),
            (MemberState::Read, true)
        );
        assert_eq!(topology.durability.sync, ["db2"]);
    }
}

#[test]
fn adoption_includes_a_non_sync_replica_in_the_sync_set_only_if_it_may_acknowledge() {
    let adopted =
        |change: fn(&mut World)| next_topology(&mut unadopted("db1").with(|w| configure(w, "db3")).with(change));
    assert_eq!(adopted(|_| {}).durability.sync, ["db2", "db3"]);
    assert_eq!(
        adopted(|w| w.agent("db3").acknowledges = false).durability.sync,
        ["db2"]
    );
    let chained = adopted(|w| {
        publish_cascade(w, "db3", "db2");
        w.facts().replicas.pop();
    });
    assert_eq!(
        (chained.members["db3"].state, chained.durability.sync),
        (MemberState::Read, vec!["db2".to_owned()])
    );
}

#[test]
fn absent_non_sync_replica_stays_out_of_later_sync_sets() {
    let absent = |w: &mut World| {
        leave(w, "db3");
        w.view.snapshot.agents.remove("db3");
    };
    let mut from_async = primary().with(absent).with(|w| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.topology().durability.sync.clear();
    });
    assert_eq!(next_topology(&mut from_async).durability.sync, ["db2"]);

    let mut once_evicted = vacant().with(absent).lock(1, "db2", 9);
    once_evicted
        .topology()
        .durability
        .evicted
        .insert("db3".into(), ["db1".into()].into());
    assert_eq!(next_topology(&mut once_evicted).durability.sync, ["db2"]);
}

#[test]
fn new_primary_with_only_non_sync_replicas_degrades_at_once() {
    let mut world = promoted()
        .published()
        .with(|w| ["db2", "db3"].into_iter().for_each(|name| leave(w, name)));
    assert!(next_topology(&mut world).durability.degraded);
}

#[test]
fn forecasts_leave_out_non_sync_replicas() {
    let mut world = primary().with(|w| leave(w, "db2"));
    // Nor does its older series disqualify the candidate.
    world.agent("db2").version = "8.4.0".into();
    let ctx = Context {
        view: &world.view,
        now: NOW,
    };
    assert!(
        forecast(&ctx, None)
            .text
            .to_string()
            .starts_with("db3 would be promoted")
    );
    let voters = |target, force| ExpectedVotes::for_promotion(&ctx, target, force).locks().len();
    assert_eq!(
        [voters(None, false), voters(Some("db2"), false), voters(None, true)],
        [2, 3, 3]
    );

    let world = vacant().with(|w| leave(w, "db2"));
    assert_eq!(best_candidate(&world).as_deref(), Some("db3"));
}

#[test]
fn status_shows_the_source_a_fallback_and_a_cycle() {
    let status = status_of(&cascade());
    assert!(status.healthy && status.warnings.is_empty(), "{status:?}");
    assert_eq!(
        (status.members[1].non_sync, status.members[1].source.as_deref()),
        (true, Some("db3"))
    );
    assert!(status.not_promoted["db2"].to_string().contains("promote db2"));

    let fallback = status_of(&direct());
    assert!(fallback.healthy && fallback.warnings.len() == 1, "{fallback:?}");

    let cyclic = status_of(&direct().with(cycle));
    assert!(
        cyclic.problems[0].to_string().contains("cycle (db2 -> db3 -> db2)") && cyclic.warnings.is_empty(),
        "{cyclic:?}"
    );
}

#[test]
fn a_cascade_avoids_a_source_with_other_filters() {
    let filters = vec!["REPLICATE_IGNORE_DB: x".to_owned()];
    let mut world = cascade().with(|w| w.agent("db3").filters = filters);
    assert_eq!(next_source(&mut world), Some(address("db1")));
}

#[test]
fn a_forced_promotion_waits_for_the_vote_of_a_non_sync_replica() {
    let mut world = vacant().lock(1, "db2", 9).with(|w| leave(w, "db3"));
    world.step();
    world.now = NOW + Duration::from_secs(1);
    promote(&mut world, "db2", true);
    let decision = world.step();
    assert!(
        decision
            .outcome
            .detail
            .to_string()
            .contains("waiting briefly for the vote of db3"),
        "{decision:?}"
    );
}

#[test]
fn cluster_without_a_sync_replica_is_adopted_as_degraded() {
    let mut world = unadopted("db1").with(|w| {
        w.view.config.degrade.times = None;
        w.facts().semi_sync.source.as_mut().unwrap().on = false;
        for name in ["db2", "db3"] {
            configure(w, name);
            w.agent(name).acknowledges = false;
        }
    });
    let durability = next_topology(&mut world).durability;
    assert!(durability.degraded && durability.sync.is_empty(), "{durability:?}");
}

#[test]
fn non_sync_primary_refuses_a_switchover_that_would_block_commits() {
    let reason = |change: fn(&mut World)| {
        // With a target that is ready, the switchover acts before the primary's upkeep.
        let mut world = fixtures::world::switching().with(|w| {
            ["db1", "db3"].into_iter().for_each(|name| leave(w, name));
            record(w, "db2").never_degrades = true;
            change(w);
        });
        world.step().outcome.reason
    };
    assert_eq!(reason(|_| {}), Reason::SwitchoverRefused);
    let remedies: [fn(&mut World); 5] = [
        |w| record(w, "db2").never_degrades = false,
        |w| record(w, "db1").non_sync = false,
        |w| record(w, "db3").non_sync = false,
        |w| w.topology().durability.degraded = true,
        |w| w.topology().durability.mode = DurabilityMode::Async,
    ];
    for (index, remedy) in remedies.into_iter().enumerate() {
        assert_eq!(reason(remedy), Reason::Switchover, "remedy {index}");
    }
    let only_replica_is_down = |w: &mut World| (record(w, "db3").non_sync, w.agent("db3").healthy) = (false, false);
    assert_eq!(reason(only_replica_is_down), Reason::SwitchoverRefused);
}
