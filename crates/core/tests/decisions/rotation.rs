//! A replica gives its channel the secrets of a rotation.

use fixtures::world::{NOW, address, names, replica, uuid};
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::records::{Rotation, Stage};

fn at(stage: Stage) -> Option<Rotation> {
    Some(Rotation {
        id: "1".to_owned(),
        stage,
    })
}

#[test]
fn a_replica_reconnects_only_while_it_switches() {
    for stage in [Stage::Prepared, Stage::Switching, Stage::Reconnected, Stage::Finished] {
        let decision = replica().with(|world| world.view.server.rotation = at(stage)).step();
        assert_eq!(
            names(&decision).contains(&"Replicate".to_owned()),
            stage == Stage::Switching,
            "{stage:?}"
        );
    }
}

#[test]
fn an_action_that_began_with_the_old_secrets_does_not_count() {
    let follow = MysqlAction::Replicate {
        address: address("db1"),
        server_uuid: uuid("db1"),
        via: None,
        known: Default::default(),
        acknowledge: true,
    };
    let mut world = replica();
    let early = world.start(follow.clone(), NOW);
    world.view.server.rotation = at(Stage::Switching);
    world.succeed(early, NOW);
    assert_eq!(world.view.server.rotation, at(Stage::Switching));
    let late = world.start(follow, NOW);
    world.succeed(late, NOW);
    assert_eq!(world.view.server.rotation, at(Stage::Reconnected));
}
