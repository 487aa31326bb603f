//! Agents beside those of another release (`docs/internals/upgrades.md`).

use mysql_ha_core::model::action::{Path, Record};
use mysql_ha_core::model::records::{DurabilityMode, Progress};
use mysql_ha_core::model::unknown::UnknownFields;

use super::plan::Plan;
use super::script::run;
use super::world::World;

fn newer_fields() -> UnknownFields {
    serde_json::from_str(r#"{"newer": {"since": 3}}"#).unwrap()
}

impl World {
    fn add_newer_fields(&mut self) {
        let mut topology = self.topology().unwrap().clone();
        topology.unknown = newer_fields();
        topology.durability.unknown = newer_fields();
        for member in topology.members.values_mut() {
            member.unknown = newer_fields();
        }
        self.write(Path::Topology, Record::Topology(Box::new(topology)));
    }

    fn assert_has_newer_fields(&self) {
        let topology = self.topology().unwrap();
        assert_eq!(topology.unknown, newer_fields());
        assert_eq!(topology.durability.unknown, newer_fields());
        for name in ["db1", "db2", "db3"] {
            assert_eq!(topology.members[name].unknown, newer_fields(), "{name}");
        }
    }
}

#[test]
fn fields_of_a_newer_release_outlast_a_switchover_and_a_failover() {
    for mode in [DurabilityMode::Lossless, DurabilityMode::Async] {
        run(
            || Plan::three_hosts(mode),
            |world| {
                world.add_newer_fields();

                world.ask_for_a_switchover(1);
                world.run_until("the switchover is done", |world| {
                    world.switchover_progress() == Some(Progress::Done)
                });
                world.run_for(2_000);
                world.assert_has_newer_fields();

                world.cut_power(1);
                world.run_until("a replica is promoted", |world| world.primary().is_some_and(|p| p != 1));
                world.recover();
                world.assert_has_newer_fields();
            },
        );
    }
}
