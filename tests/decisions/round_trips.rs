//! The steps that keep logins out of a role change's write downtime (`docs/round-trips.md`).

use mysql_ha_agent::model::action::{Action, MysqlAction};
use mysql_ha_agent::model::gtid::GtidSet;
use mysql_ha_agent::model::snapshot::Node;
use support::world::{T, VERSION, World, gtids, master, seen, vacant};

/// Returns the change of source that the next step asks for.
fn change(world: &mut World) -> Option<MysqlAction> {
    world.step().outcome.actions.into_iter().find_map(|action| match action {
        Action::Mysql(action @ MysqlAction::Replicate { .. }) => Some(action),
        _ => None,
    })
}

#[test]
fn only_a_voter_relies_on_the_floor_instead_of_asking_the_winner() {
    let voter = vacant().lock(1, "db2", 9).with(|w| w.vote(1).topology_version = VERSION - 1);
    for (mut world, expected) in [(voter, gtids(9)), (vacant(), GtidSet::new())] {
        world.view.snapshot.master = Node::Present(seen(master("db3", 8), 3, T / 100));
        let lease = world.lease();
        (lease.name, lease.epoch, lease.released) = ("db3".into(), 8, false);
        (world.topology().epoch, world.topology().durability.floor) = (8, gtids(9));
        let Some(MysqlAction::Replicate { known, .. }) = change(&mut world) else { panic!("no change of source") };
        assert_eq!(known, expected);
    }
}
