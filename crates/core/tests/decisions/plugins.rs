//! Loading plugins on a server that was started without them.

use fixtures::world::{World, names, primary, replica};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind};
use mysql_ha_core::model::facts::{SemiSync, SemiSyncReplica};
use mysql_ha_core::model::records::{DurabilityMode, Ineligibility, IneligibleKind};
use mysql_ha_core::model::rule::Rule;

use super::eligibility::later;

/// If the decision loads the plugins, returns whether it disables `super_read_only` to do so.
fn loads(decision: &Decision) -> Option<bool> {
    decision.outcome.actions.iter().find_map(|action| match action {
        Action::Mysql(MysqlAction::LoadPlugins { lift, .. }) => Some(*lift),
        _ => None,
    })
}

/// An adopted replica without the plugins.
fn without() -> World {
    replica().with(|w| w.facts().semi_sync = SemiSync::default())
}

/// Fails the load. `touched` is false if another session's lock prevented the attempt.
fn fails(world: &mut World, touched: bool) {
    let why = "no such library";
    world.failed(MysqlKind::LoadPlugins, why, world.now, touched);
}

#[test]
fn plugins_are_loaded_in_lossless_mode() {
    assert_eq!(loads(&without().step()), Some(true));
    let lacks_one = |w: &mut World| w.facts().semi_sync.replica = None;
    assert_eq!(
        loads(&primary().with(lacks_one).step()),
        Some(false),
        "a writable server needs no change to super_read_only"
    );
    assert_eq!(
        loads(&without().with(|w| w.view.server.manually_fenced = true).step()),
        None
    );
    let mut world = without().with(|w| w.topology().durability.mode = DurabilityMode::Async);
    assert_eq!(
        loads(&world.clone().step()),
        Some(true),
        "the local configuration requires the plugin"
    );
    world.view.config.durability = DurabilityMode::Async;
    assert_eq!(loads(&world.step()), None);
}

#[test]
fn the_clone_plugin_is_loaded_in_any_mode() {
    let mut world = without().with(|w| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.view.config.durability = DurabilityMode::Async;
        w.facts().no_clone_plugin = true;
    });
    let only_clone = Action::Mysql(MysqlAction::LoadPlugins {
        lift: true,
        semi_sync: false,
    });
    assert_eq!(world.step().outcome.actions, [only_clone]);
}

#[test]
fn failing_change_of_account_does_not_keep_the_plugins_from_loading() {
    let mut world = without().with(|w| w.view.config.replication_user = "other".into());
    assert_eq!(names(&world.step()), ["Replicate"]);
    world.failed(MysqlKind::Replicate, "access denied", world.now, false);
    let decision = world.step();
    assert!(
        decision.outcome.detail.to_string().contains("access denied"),
        "{}",
        decision.outcome.detail
    );
    assert_eq!(loads(&decision), Some(true));
}

/// Returns the time of each attempt, in seconds, when all attempts fail.
fn tried(touched: bool) -> Vec<u64> {
    let (mut world, mut tries) = (without(), Vec::new());
    for second in 0..100 {
        later(&mut world, second);
        if loads(&world.step()).is_some() {
            tries.push(second);
            fails(&mut world, touched);
        }
    }
    tries
}

/// Each attempt briefly disables `super_read_only`.
#[test]
fn failed_plugin_load_backs_off() {
    assert_eq!(tried(true), [0, 21, 62]);
}

/// A backup lock may last for hours. The plugins must load soon after it is released.
#[test]
fn blocked_plugin_load_does_not_count_as_an_attempt() {
    assert_eq!(tried(false), [0, 11, 22, 33, 44, 55, 66, 77, 88, 99]);
}

#[test]
fn probe_during_a_plugin_load_does_not_fence() {
    let mut world = without();
    world.step();
    world.view.server.actions.lifts_super_read_only = true;
    world.facts().super_read_only = false;
    assert_eq!(world.step().rule, Rule::SteadyReplica);
    fails(&mut world, true);
    world.view.server.actions.lifts_super_read_only = false;
    assert_eq!(
        names(&world.step()),
        ["Fence"],
        "the action has finished, but super_read_only is still off"
    );
}

/// The replica would otherwise restart its IO thread endlessly.
#[test]
fn replicas_do_not_acknowledge_to_a_primary_without_plugins() {
    let mut world = replica();
    world.facts().semi_sync.replica = Some(SemiSyncReplica {
        enabled: true,
        active: false,
    });
    assert_eq!(names(&world.clone().step()), ["Acknowledge"]);
    world.agent("db1").ineligible = vec![Ineligibility {
        kind: IneligibleKind::SemiSync,
        why: "".into(),
    }];
    assert_eq!(names(&world.step()), Vec::<String>::new());
}
