//! How decisions become commands.

use std::time::Duration;

use fixtures::world::{NOW, primary, replica, vacant};
use mysql_ha_core::controller::dispatcher::{Busy, Command, Dispatcher};
use mysql_ha_core::model::action::{ActionId, MysqlAction};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::records::Mode;

#[test]
fn action_for_a_busy_executor_is_dropped_and_repeated() {
    let world = replica().with(|w| w.facts().channel = None);
    let mut dispatcher = Dispatcher::default();
    assert_eq!(
        dispatcher
            .step(
                &world.view,
                Busy {
                    mysql: true,
                    zookeeper: false
                },
                NOW
            )
            .commands,
        []
    );
    let later = NOW + Duration::from_millis(5);
    let commands = dispatcher.step(&world.view, Busy::default(), later).commands;
    assert!(
        matches!(commands[..], [Command::Mysql { id, action: MysqlAction::Replicate { .. }, .. }]
            if id == ActionId(later)),
        "{commands:?}"
    );
}

#[test]
fn election_interrupts_a_busy_executor() {
    let mut world = vacant();
    world.view.config.cooldown = Duration::ZERO;
    world.channel().io = IoThread::Yes;

    let busy = Busy {
        mysql: true,
        zookeeper: false,
    };
    let step = Dispatcher::default().step(&world.view, busy, NOW);
    assert_eq!(step.commands, [Command::InterruptMysql], "{:?}", step.decision.outcome);
}

#[test]
fn state_is_persisted_when_it_changes_and_never_in_observe_mode() {
    let mut world = primary();
    let mut dispatcher = Dispatcher::default();
    let first = dispatcher.step(&world.view, Busy::default(), NOW);
    assert!(first.persist.is_some_and(|state| state.writable_incarnation.is_some()));
    assert_eq!(dispatcher.step(&world.view, Busy::default(), NOW).persist, None);
    world.view.config.mode = Mode::Observe;
    let observed = Dispatcher::default().step(&world.view, Busy::default(), NOW);
    assert_eq!((observed.persist, observed.managed), (None, None));
}
