//! Simulates mysqld's systemd unit and `src/agent/effects/unit.rs`. Without `Plan::service_unit`, a supervisor restarts mysqld.

use mysql_ha_core::model::unit::{Start, Termination, Terminator, Unit, UnitObservation};

use super::world::World;

/// How often the agent queries the unit, and how long mysqld takes to start, in milliseconds.
const POLL_INTERVAL: u64 = 1_000;
const START_TIME: u64 = 500;

impl World {
    /// Ends mysqld on behalf of a fence or a clone.
    pub(crate) fn terminate_mysqld(&mut self, i: usize, by: Terminator) {
        self.kill_mysqld(i);
        if self.plan.service_unit {
            let incarnation = self.servers[i].incarnation_id(self.hosts[i].boot);
            self.hosts[i].termination = Some(Termination {
                terminator: by,
                incarnation,
            });
            self.hosts[i].back.mysqld = None;
        }
    }

    fn unit_state(&self, i: usize) -> Unit {
        let host = &self.hosts[i];
        match host.termination.as_ref().map(|end| end.terminator) {
            _ if self.servers[i].up => Unit::Active,
            _ if host.back.mysqld.is_some() => Unit::Busy("activating".into()),
            Some(Terminator::Clone) => Unit::Inactive,
            _ => Unit::Failed,
        }
    }

    /// Runs `systemctl start`, if the unit's state still allows it.
    pub(crate) fn start_unit(&mut self, i: usize) {
        assert!(
            self.plan.service_unit,
            "db{} starts a unit that is not configured",
            i + 1
        );
        if self.hosts[i]
            .termination
            .as_ref()
            .is_some_and(|end| self.unit_state(i).may_start(end.terminator))
        {
            self.log(i, "systemctl start".into());
            self.hosts[i].back.mysqld = Some(self.t + START_TIME);
            self.agents[i].server.start = Start::UnderWay;
        }
    }

    /// Reports a mysqld that a fence or a clone has terminated, and its unit's state, until another one runs.
    pub(crate) fn watch_unit(&mut self, i: usize) {
        let Some(end) = self.hosts[i].termination.clone() else {
            return;
        };
        let incarnation = self.servers[i].incarnation_id(self.hosts[i].boot);
        if incarnation != end.incarnation {
            self.hosts[i].termination = None;
            return self.agents[i].server.found_incarnation(&incarnation);
        }
        self.agents[i].server.termination = Some(end);
        if self.t.is_multiple_of(POLL_INTERVAL) {
            self.agents[i].server.unit = Some(UnitObservation {
                unit: self.unit_state(i),
                at: self.now(i),
            });
            self.agents[i].dirty = true;
        }
    }
}
