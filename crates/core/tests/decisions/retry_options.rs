//! Giving an adopted channel the agent's retry options.

use fixtures::world::{World, names, replica};
use mysql_ha_core::model::action::MysqlKind;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::records::{Rehearsal, Rehearsals};

use super::eligibility::later;

fn adopted(login: Rehearsal) -> World {
    replica().with(|w| {
        w.channel().has_other_retry_options = true;
        w.agent("db2").rehearsals = Some(Rehearsals {
            results: [("db1".to_owned(), login)].into(),
            ..Rehearsals::default()
        });
    })
}

fn sets_options(world: &mut World) -> bool {
    names(&world.step()).contains(&"SetRetryOptions".to_owned())
}

#[test]
fn a_working_connection_is_given_up_only_if_a_new_one_would_work() {
    assert!(sets_options(&mut adopted(Rehearsal::Passed)));

    let mut refused = adopted(Rehearsal::Refused("denied".into()));
    assert!(!sets_options(&mut refused));
    refused.channel().io = IoThread::Connecting;
    assert!(sets_options(&mut refused));
}

#[test]
fn a_stopped_applier_keeps_its_relay_log() {
    let mut world = adopted(Rehearsal::Passed).with(|w| w.channel().sql_running = false);
    assert!(!sets_options(&mut world));
}

#[test]
fn a_failure_is_repeated_only_after_a_minute() {
    let mut world = adopted(Rehearsal::Passed);
    world.failed(MysqlKind::SetRetryOptions, "denied", world.now, true);
    later(&mut world, 59);
    assert!(!sets_options(&mut world));
    later(&mut world, 60);
    assert!(sets_options(&mut world));
}
