//! The drain of a switchover, and the hooks `pre_demote` and `switchover_aborted`.

use std::time::Duration;

use fixtures::world::{NOW, World, names, request, seen, switching, switching_until, write};
use mysql_ha_core::model::action::{Action, AwaitedHook, MysqlAction, MysqlKind, Op, Record};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DrainRecord, Progress};
use mysql_ha_core::model::results::{Answer, HookRun};
use mysql_ha_core::model::server::Health;
use mysql_ha_core::model::snapshot::{Node, Session};

use super::details::next_topology;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Lets a switchover's check for blockers pass.
fn checked(mut world: World) -> World {
    world.local_lease().until = NOW + Duration::from_secs(60);
    assert_eq!(actions(&mut world), "CheckBlockers");
    world.succeeded(MysqlKind::CheckBlockers, NOW);
    world
}

fn draining() -> World {
    announced(checked(switching()))
}

fn announced(mut world: World) -> World {
    world.topology().draining = next_topology(&world.step()).draining;
    assert_eq!(actions(&mut world), "Drain");
    world
}

fn actions(world: &mut World) -> String {
    names(&world.step()).join(" ")
}

/// Disables writes, and returns the drain that the release records.
fn recorded_drain(world: &mut World) -> Option<DrainRecord> {
    assert_eq!(actions(world), "DisableWrites");
    world.now = world.now + ms(1);
    world.facts().super_read_only = true;
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    world.fence_for_switchover();
    write(&world.step()).ops.iter().find_map(|op| match op {
        Op::Set(_, Record::Switchover(request), _) => request.drain,
        _ => None,
    })
}

#[test]
fn drain_ends_with_the_last_transaction() {
    let mut world = draining();
    world.view.server.actions.drained = Some(NOW - ms(5_000));
    let decision = world.step();
    assert_eq!(
        names(&decision),
        ["Drain"],
        "the result of an earlier drain does not count"
    );
    assert!(decision.heartbeat_write, "the server is still the writable primary");
    (world.now, world.view.server.actions.drained) = (NOW + ms(7), Some(NOW));
    assert_eq!(
        recorded_drain(&mut world),
        Some(DrainRecord {
            ms: 7,
            timed_out: false
        })
    );
}

#[test]
fn drain_ends_at_its_timeout() {
    let mut world = draining();
    world.now = NOW + ms(990);
    assert_eq!(
        world.step().outcome.actions,
        [Action::Mysql(MysqlAction::Drain {
            announced: NOW,
            limit: ms(10)
        })]
    );
    world.now = NOW + ms(1_000);
    assert_eq!(
        recorded_drain(&mut world),
        Some(DrainRecord {
            ms: 1_000,
            timed_out: true
        })
    );
}

#[test]
fn drain_leaves_time_for_the_handover() {
    let mut world = announced(checked(switching_until(NOW + ms(400))));
    world.view.config.drain_timeout = Duration::from_secs(300);
    world.now = NOW + ms(200);
    assert_eq!(actions(&mut world), "DisableWrites");
}

#[test]
fn drain_does_not_delay_a_fence() {
    let mut world = draining();
    world.view.server.manually_fenced = true;
    assert_eq!(actions(&mut world), "Fence");
}

#[test]
fn stalled_switchover_stops_excluding_the_upkeep() {
    let mut world = draining();
    world.view.server.actions.drained = Some(NOW);
    assert_eq!(actions(&mut world), "DisableWrites");
    assert!(world.step().outcome.exclusive);
    world.now = NOW + ms(30_000);
    let decision = world.step();
    assert!(!decision.outcome.exclusive && !decision.heartbeat_write, "{decision:?}");
}

#[test]
fn interrupted_drain_releases_the_clients_and_starts_over() {
    let mut world = draining();
    world.view.server.health = Health::Blocked {
        by: "a read lock".into(),
    };
    world.topology().draining = next_topology(&world.step()).draining;
    assert!(!world.topology().draining);
    (world.now, world.view.server.health) = (NOW + ms(2_000), Health::Healthy);
    assert_eq!(actions(&mut world), "CheckBlockers");
}

/// Steps once, and starts the hook that is due.
fn start_hook(world: &mut World) -> Option<AwaitedHook> {
    let hook = world
        .step()
        .outcome
        .actions
        .into_iter()
        .find_map(|action| match action {
            Action::RunHook(hook) => Some(hook),
            _ => None,
        })?;
    *world.view.server.actions.hook_run(&hook) = Some(HookRun {
        occasion: hook.occasion(),
        at: world.now,
        answer: None,
    });
    Some(hook)
}

fn finish_hook(world: &mut World, hook: &AwaitedHook, answer: Answer) {
    world.view.server.actions.hook_run(hook).as_mut().unwrap().answer = Some((answer, world.now));
}

/// Returns a switchover whose `pre_demote` has started, that hook, and the `switchover_aborted` that would undo it.
fn in_pre_demote() -> (World, AwaitedHook, AwaitedHook) {
    let mut world = checked(switching());
    world.view.config.demotion_hooks = true;
    let hook = start_hook(&mut world).unwrap();
    let demotion = world
        .controller
        .persisted()
        .demotion
        .expect("the attempt is persisted with the hook's start");
    assert_eq!(hook, AwaitedHook::PreDemote(demotion.clone()));
    (world, hook, AwaitedHook::SwitchoverAborted(demotion))
}

#[test]
fn announcement_waits_for_pre_demote() {
    let (mut world, pre_demote, _) = in_pre_demote();
    assert_eq!(actions(&mut world), "");
    finish_hook(&mut world, &pre_demote, Ok(()));
    assert!(next_topology(&world.step()).draining);
}

#[test]
fn failed_or_slow_pre_demote_refuses_the_switchover_and_is_undone() {
    for (fails, expected) in [
        (true, "hooks.pre_demote on db1 failed: exit 1"),
        (false, "waiting for hooks.pre_demote"),
    ] {
        let (mut world, pre_demote, aborted) = in_pre_demote();
        match fails {
            true => finish_hook(&mut world, &pre_demote, Err("exit 1".into())),
            false => world.wait(Duration::from_secs(20)),
        }
        let outcome = world.step().outcome;
        assert!(
            outcome.reason == Reason::SwitchoverRefused && outcome.detail.to_string().contains(expected),
            "{outcome:?}"
        );
        assert!(outcome.actions.contains(&Action::RunHook(aborted)), "{outcome:?}");
    }
}

#[test]
fn next_attempt_waits_for_switchover_aborted() {
    let (mut world, pre_demote, aborted) = in_pre_demote();
    finish_hook(&mut world, &pre_demote, Ok(()));
    fixtures::world::led_away(&mut world);
    assert_eq!(actions(&mut world), "DisableWrites");
    world.failed(MysqlKind::DisableWrites, "a lock", NOW, true);
    assert_eq!(start_hook(&mut world), Some(aborted.clone()));
    world.now = NOW + ms(4_000);
    assert_eq!(start_hook(&mut world), None);
    assert!(
        world.controller.persisted().demotion.is_some(),
        "a restarted agent repeats an interrupted hook"
    );
    finish_hook(&mut world, &aborted, Ok(()));
    world.step();
    assert!(matches!(start_hook(&mut world), Some(next @ AwaitedHook::PreDemote(_)) if next != pre_demote));
}

#[test]
fn switchover_aborted_runs_after_a_restart_or_without_zookeeper() {
    let (mut world, _, aborted) = in_pre_demote();
    let mut restarted = world.clone();
    restarted.restart_with(|_| {});
    assert_eq!(start_hook(&mut restarted), Some(aborted.clone()));
    world.view.snapshot.session = Session::Lost { since: NOW };
    assert_eq!(start_hook(&mut world), Some(aborted));
}

#[test]
fn switchover_aborted_runs_in_a_standby_that_has_switched_over_before() {
    let (attempt, _, aborted) = in_pre_demote();
    let mut world = crate::standby::leader();
    world.topology().reason = Reason::Switchover;
    world.restart_with(|state| state.demotion = attempt.controller.persisted().demotion);
    assert_eq!(start_hook(&mut world), None);

    world.wait(ms(10_000));
    assert_eq!(start_hook(&mut world), Some(aborted));
}

#[test]
fn switchover_aborted_waits_for_the_outcome_of_a_handover() {
    let (mut world, _, aborted) = in_pre_demote();
    world.restart_with(|_| {});
    world.facts().super_read_only = true;
    (world.view.lease, world.view.snapshot.master, world.topology().primary) = (None, Node::Absent, None);
    world.view.snapshot.switchover = Node::Present(seen(request(Progress::Released), 1, Duration::ZERO));
    assert_eq!(start_hook(&mut world), None);
    for (primary, reason, after, is_aborted) in [
        (Some("db2"), Reason::Switchover, 0, false),
        (Some("db2"), Reason::MysqlDown, 0, true),
        (Some("db3"), Reason::Switchover, 0, true),
        (None, Reason::Switchover, 10_000, true),
    ] {
        let mut world = world.clone();
        (world.topology().primary, world.topology().reason) = (primary.map(str::to_owned), reason);
        world.now = NOW + ms(after);
        assert_eq!(
            start_hook(&mut world),
            is_aborted.then(|| aborted.clone()),
            "{primary:?} {reason}"
        );
        assert_eq!(world.controller.persisted().demotion.is_some(), is_aborted);
    }
}
