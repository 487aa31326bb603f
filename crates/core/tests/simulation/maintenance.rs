//! Maintenance (`docs/guides/maintenance.md`): random requests and scripts. The invariants of non-sync replicas apply.

use std::collections::BTreeMap;

use mysql_ha_core::model::action::{Path, Record};
use mysql_ha_core::model::records::{DurabilityMode, Maintenance};

use super::ensemble::T;
use super::plan::{Plan, below};
use super::script::run;
use super::world::World;

impl World {
    /// Sometimes starts or ends the maintenance of any host, even the primary or the last replica.
    pub(crate) fn edit_maintenance(&mut self) {
        if !self.maintains || !self.t.is_multiple_of(1_000) || self.outages.lasts() || !self.more.percent(30) {
            return;
        }
        self.faults = true;
        let i = below(&mut self.more, self.plan.hosts);
        match self.more.between(0, 10) {
            0..4 => self.set_maintenance(i, Some(Maintenance::default())),
            4..6 => self.announce_shutdown(i),
            _ => self.set_maintenance(i, None),
        }
    }

    pub(crate) fn end_maintenance(&mut self) {
        if !self.maintenance().is_empty() {
            self.write(Path::Maintenance, Record::Maintenance(BTreeMap::new()));
        }
    }

    pub(crate) fn maintenance(&self) -> BTreeMap<String, Maintenance> {
        match self.zk.nodes.get(&Path::Maintenance).map(|node| &node.record) {
            Some(Record::Maintenance(entries)) => entries.clone(),
            _ => BTreeMap::new(),
        }
    }

    pub(crate) fn set_maintenance(&mut self, i: usize, entry: Option<Maintenance>) {
        self.log(i, format!("--- maintenance {entry:?}"));
        let (mut entries, name) = (self.maintenance(), format!("db{}", i + 1));
        entries.remove(&name);
        entries.extend(entry.map(|entry| (name, entry)));
        self.write(Path::Maintenance, Record::Maintenance(entries));
    }

    fn announce_shutdown(&mut self, i: usize) {
        let incarnation = self.agents[i]
            .server
            .facts
            .as_ref()
            .map(|(facts, _)| facts.incarnation.clone());
        self.set_maintenance(
            i,
            Some(Maintenance {
                stopping: Some(incarnation.unwrap_or_default()),
                ..Maintenance::default()
            }),
        );
    }

    fn is_out(&self, i: usize) -> bool {
        let is_marked = self
            .topology()
            .is_some_and(|topology| topology.members[&format!("db{}", i + 1)].non_sync);
        is_marked && !self.in_sync_set(i) && !self.is_readable(i)
    }
}

fn lossless() -> Plan {
    Plan::three_hosts(DurabilityMode::Lossless)
}

#[test]
fn failover_does_not_need_a_host_in_maintenance() {
    run(lossless, |w| {
        w.set_maintenance(2, Some(Maintenance::default()));
        w.run_until("db3 is out", |w| w.is_out(2));
        w.cut_power(2);
        w.crash_mysqld(0);
        assert_eq!(w.run_until_replaced(0), 1);
    });
}

#[test]
fn maintenance_survives_restarts_and_repairs_nothing() {
    run(lossless, |w| {
        w.set_maintenance(2, Some(Maintenance::default()));
        w.run_until("db3 is out", |w| w.is_out(2));
        w.crash_agent(2);
        w.run_for(500);
        w.restart_agent(2);
        w.assert_for(2 * T, "db3 stays out", |w| w.is_out(2));
        w.crash_mysqld(2);
        w.restart_mysqld(2);
        w.assert_for(2 * T, "db3 stays out and stopped", |w| {
            w.is_out(2) && w.source(2).is_none()
        });
        w.set_maintenance(2, None);
        w.run_until("db3 is back", |w| w.in_sync_set(2) && w.is_readable(2));
    });
}

#[test]
fn replica_returns_automatically_after_an_orderly_shutdown() {
    run(lossless, |w| {
        w.announce_shutdown(2);
        w.run_until("db3 is out", |w| w.is_out(2));
        w.crash_mysqld(2);
        w.assert_for(T, "db3 stays out", |w| !w.in_sync_set(2));
        w.restart_mysqld(2);
        w.run_until("db3 is back", |w| {
            w.maintenance().is_empty() && w.in_sync_set(2) && w.is_readable(2)
        });
    });
}

/// See `docs/internals/hazards.md#29-unsafe-maintenance`.
#[test]
fn member_votes_until_it_has_left_the_sync_set() {
    run(lossless, |w| {
        // Only db3 acknowledges the last writes, so it cannot leave yet.
        w.partition(0, 1);
        w.run_for(500);
        w.set_maintenance(2, Some(Maintenance::default()));
        w.run_for(500);
        assert!(w.in_sync_set(2));
        w.crash_mysqld(0);
        assert_eq!(w.run_until_replaced(0), 1);
    });
}

/// See `docs/internals/hazards.md#29-unsafe-maintenance`.
#[test]
fn last_replicas_stay_in_the_sync_set() {
    run(lossless, |w| {
        (1..3).for_each(|i| w.set_maintenance(i, Some(Maintenance::default())));
        w.assert_for(2 * T, "both stay", |w| w.in_sync_set(1) && w.in_sync_set(2));
    });
}
