//! The steps that keep logins out of a role change's write downtime (`docs/internals/benchmarks.md#round-trips`).

use std::time::Duration;

use fixtures::world::{
    NOW, T, VERSION, World, address, gtids, led_away, master, promoted_over_lease, replica, request, seen, switching,
    switching_until, vacant,
};
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest};
use mysql_ha_core::model::server::Health;
use mysql_ha_core::model::snapshot::Node;

/// Returns the change of source that the next step asks for.
fn change(world: &mut World) -> Option<MysqlAction> {
    world
        .step()
        .outcome
        .actions
        .into_iter()
        .find_map(|action| match action {
            Action::Mysql(action @ MysqlAction::Replicate { .. }) => Some(action),
            _ => None,
        })
}

#[test]
fn only_a_voter_relies_on_the_floor_instead_of_asking_the_winner() {
    let voter = vacant()
        .lock(1, "db2", 9)
        .with(|w| w.vote(1).topology_version = VERSION - 1);
    for (mut world, expected) in [(voter, gtids(9)), (vacant(), GtidSet::new())] {
        world.view.snapshot.master = Node::Present(seen(master("db3", 8), 3, T / 100));
        let lease = world.lease();
        (lease.name, lease.epoch, lease.released) = ("db3".into(), 8, false);
        (world.topology().epoch, world.topology().durability.floor) = (8, gtids(9));
        let Some(MysqlAction::Replicate { known, .. }) = change(&mut world) else {
            panic!("no change of source")
        };
        assert_eq!(known, expected);
    }
}

/// Lets db3 report, and the switchover's check for blockers pass.
fn checked(mut world: World) -> World {
    world.view.snapshot.agents.get_mut("db3").unwrap().first_seen = NOW;
    world.assert_step(&["CheckBlockers"]);
    world.succeeded(MysqlKind::CheckBlockers, NOW);
    world
}

/// Applies the next step's write of the request, and returns the replicas that it names.
fn next_attach(world: &mut World) -> Vec<String> {
    let decision = world.step();
    world.commit(&decision);
    world.view.snapshot.switchover.record().unwrap().attach.clone()
}

fn attaching() -> World {
    checked(switching()).with(|w| assert_eq!(next_attach(w), ["db3"]))
}

/// See `docs/internals/hazards.md#31-early-attach`.
#[test]
fn clients_are_drained_after_a_replica_has_had_time_to_attach() {
    let mut world = attaching();
    world.wait(Duration::from_millis(499));
    world.assert_step(&[]);
    world.wait(Duration::from_millis(1));
    world.assert_step(&["CheckBlockers"]);
    world.succeeded(MysqlKind::CheckBlockers, world.now);
    world.assert_step(&["Members"]);
}

#[test]
fn no_replica_attaches_early_if_commits_need_it_or_time_is_short() {
    for mut world in [
        checked(switching()).with(|w| w.agent("db2").acknowledging = false),
        checked(switching()).with(|w| w.topology().durability.retiring = vec!["db2".into()]),
        checked(switching_until(NOW + Duration::from_secs(2))),
    ] {
        world.assert_step(&["Members"]);
    }
    let mut raised = checked(switching()).with(|w| w.facts().semi_sync.source.as_mut().unwrap().count = 2);
    raised.assert_step(&["Members", "AwaitAcknowledgements"]);
}

#[test]
fn no_replica_attaches_early_if_a_hook_drains_the_clients() {
    checked(switching())
        .with(|w| w.view.config.demotion_hooks = true)
        .assert_step(&["RunHook"]);
}

#[test]
fn silent_target_holds_the_switchover_and_loses_its_replicas_for_good() {
    let mut world = attaching().with(|w| w.agent("db2").probe_age_ms = Some(301));
    assert!(next_attach(&mut world).is_empty());
    world.assert_step(&[]);
    world.agent("db2").probe_age_ms = Some(0);
    world.assert_step(&["Members"]);
}

#[test]
fn primary_recalls_early_replicas_if_its_commits_block_or_the_attempt_fails() {
    let blocked = attaching().with(|w| {
        w.view.server.health = Health::Blocked {
            by: "no acknowledgement".into(),
        }
    });
    let failed = attaching().with(|w| {
        w.wait(Duration::from_secs(1));
        led_away(w);
        w.assert_step(&["DisableWrites"]);
        w.failed(MysqlKind::DisableWrites, "a lock", w.now, true);
    });
    for mut world in [blocked, failed] {
        assert!(next_attach(&mut world).is_empty());
    }
}

#[test]
fn replica_attaches_early_only_while_the_request_holds_and_the_target_is_up() {
    let asked = SwitchoverRequest {
        to: "db3".into(),
        attach: vec!["db2".into()],
        ..request(Progress::Requested)
    };
    let seeing = |request: SwitchoverRequest| {
        replica().with(|w| w.view.snapshot.switchover = Node::Present(seen(request, 0, Duration::ZERO)))
    };
    let Some(MysqlAction::Replicate { via, acknowledge, .. }) = change(&mut seeing(asked.clone())) else {
        panic!("no change of source")
    };
    assert_eq!((via, acknowledge), (Some(address("db3")), true));
    let attached = |w: &mut World| w.channel().source = address("db3");
    assert_eq!(change(&mut seeing(asked.clone()).with(attached)), None);
    for world in [
        seeing(SwitchoverRequest {
            progress: Progress::Refused,
            ..asked.clone()
        }),
        seeing(SwitchoverRequest {
            epoch: 6,
            ..asked.clone()
        }),
        seeing(SwitchoverRequest {
            attach: Vec::new(),
            ..asked.clone()
        }),
        seeing(asked.clone()).with(|w| w.wait(Duration::from_secs(1))),
        seeing(asked.clone()).with(|w| w.agent("db3").healthy = false),
    ] {
        let action = change(&mut world.with(attached));
        assert!(
            matches!(
                action,
                Some(MysqlAction::Replicate {
                    via: None,
                    acknowledge: true,
                    ..
                })
            ),
            "{action:?}"
        );
    }
}

#[test]
fn early_replica_stays_through_the_default_drain_while_the_target_answers() {
    let asked = SwitchoverRequest {
        to: "db3".into(),
        attach: vec!["db2".into()],
        ..request(Progress::Requested)
    };
    let returns = |asked_ms, silent_ms| {
        let mut world = replica().with(|w| {
            w.view.snapshot.switchover = Node::Present(seen(asked.clone(), 0, Duration::from_millis(asked_ms)));
            w.channel().source = address("db3");
            w.view.snapshot.agents.get_mut("db3").unwrap().first_seen = w.now;
            w.agent("db3").probe_age_ms = Some(silent_ms);
        });
        change(&mut world).is_some()
    };
    assert!(!returns(2_400, 100));
    assert!(returns(2_400, 1_000));
    assert!(returns(2_500, 100));
}

#[test]
fn replica_that_is_recalled_while_it_moves_returns_at_once() {
    let asked = SwitchoverRequest {
        to: "db3".into(),
        attach: vec!["db2".into()],
        ..request(Progress::Requested)
    };
    let mut world = replica().with(|w| w.view.snapshot.switchover = Node::Present(seen(asked, 0, Duration::ZERO)));
    world.assert_step(&["Replicate"]);
    (world.view.server.actions.running, world.view.snapshot.switchover) = (Some(MysqlKind::Replicate), Node::Absent);
    world.assert_step(&[]);
    (world.view.server.actions.running, world.channel().source) = (None, address("db3"));
    world.assert_step(&["Replicate"]);
}

#[test]
fn only_a_writable_primary_names_early_replicas() {
    let request = switching().view.snapshot.switchover;
    let mut waiting_winner = promoted_over_lease(T).with(|w| w.view.snapshot.switchover = request);
    waiting_winner.assert_step(&["FenceRemote"]);
    let mut read_only = checked(switching()).with(|w| (w.facts().read_only, w.facts().super_read_only) = (true, true));
    assert!(next_attach(&mut read_only).is_empty());
}
