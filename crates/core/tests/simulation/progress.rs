//! Asserts that each concern of the upkeep makes progress, whatever else its agent is waiting for.
//!
//! The checks run after every tick of every seed. They compare the servers with ZooKeeper, and do not ask the controller
//! what it is doing. The scripts cross each state in which a primary can wait indefinitely with each fault.

use std::collections::BTreeMap;

use mysql_ha_core::model::action::{Path, Record};
use mysql_ha_core::model::records::{DurabilityMode, MemberState, Progress, SwitchoverRequest, Topology};

use super::plan::Plan;
use super::script;
use super::world::{World, host_of};

/// Work that the agent of the primary owes, with the host that it concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Duty {
    /// A server that is down is offered for reads.
    WithdrawReads(usize),
    /// Commits do not wait for as many acknowledgements as `topology` promises.
    EnforceSemiSync(usize),
    /// Elections need the vote of a server that is down, although enough others acknowledge.
    Retire(usize),
}

impl Duty {
    /// Returns how long it may stay undone, in milliseconds. That includes the exclusive phases of one switchover.
    fn limit(self) -> u64 {
        match self {
            Self::EnforceSemiSync(_) => 3_000,
            // A missing agent may be restarting, and a member retires only after a lease TTL.
            Self::WithdrawReads(_) | Self::Retire(_) => 7_000,
        }
    }
}

/// Since when each duty has been undone.
pub(crate) type Overdue = BTreeMap<Duty, u64>;

impl World {
    pub(crate) fn check_progress(&mut self) {
        let since = |duty| (duty, self.overdue.get(&duty).copied().unwrap_or(self.t));
        self.overdue = self.duties().into_iter().flatten().map(since).collect();
        for (duty, since) in &self.overdue {
            assert!(self.t - since <= duty.limit(), "no progress since {since}: {duty:?}");
        }
    }

    /// Returns what is undone, if the last writer holds `master` and its agent is able to act.
    fn duties(&self) -> Option<Vec<Duty>> {
        let (topology, p) = (self.topology()?, self.master()?);
        let agent = &self.agents[p];
        let is_leased = agent.lease.as_ref().is_some_and(|lease| lease.writes_enabled && self.now(p) < lease.until);
        if !(agent.works() && agent.connected && is_leased) || host_of(topology.last_writer.as_ref()?) != p {
            return None;
        }
        // A stalled agent's last report stands until its session expires.
        let is_known_down = |i: &usize| {
            let is_reported = self.agents[*i].works() && self.agents[*i].connected;
            *i != p && !self.servers[*i].up && (is_reported || self.agent_node_version(*i).is_none())
        };
        let readable = topology.members.iter().filter(|(_, member)| member.state == MemberState::Read);
        let down = readable.map(|(name, _)| host_of(name)).filter(is_known_down);
        let mut duties: Vec<Duty> = down.map(Duty::WithdrawReads).collect();

        let (server, durability) = (&self.servers[p], &topology.durability);
        let is_strict = durability.mode == DurabilityMode::Lossless && !durability.degraded;
        if is_strict && self.primary() == Some(p) && server.accepts() && server.answers() {
            duties.extend((server.acknowledgements < durability.ack_count()).then_some(Duty::EnforceSemiSync(p)));
            if self.enough_acknowledge(topology, p) {
                let counted = durability.sync.iter().filter(|name| durability.counts_on(name));
                duties.extend(counted.map(|name| host_of(name)).filter(is_known_down).map(Duty::Retire));
            }
        }
        Some(duties)
    }

    fn enough_acknowledge(&self, topology: &Topology, primary: usize) -> bool {
        let durability = &topology.durability;
        let acknowledges = |i: &usize| {
            let channel = self.servers[*i].channel.as_ref().filter(|channel| channel.source == primary);
            let is_reported = self.agents[*i].works() && self.agents[*i].connected && !self.is_diverged(*i);
            // A member in maintenance is leaving too.
            let stays = self.agents[*i].decision.as_ref().is_some_and(|decision| !decision.non_sync);
            is_reported
                && stays
                && channel.is_some_and(|channel| channel.connected && channel.acknowledges && channel.sql)
        };
        let counted = durability.sync.iter().filter(|name| durability.counts_on(name));
        durability.is_enough(counted.map(|name| host_of(name)).filter(acknowledges).count())
    }

    /// Requests a switchover to db2 that may wait for a minute.
    fn ask_for_a_patient_switchover(&mut self) {
        let request = SwitchoverRequest { timeout_ms: 60_000, ..self.request(self.epoch(), "db1".into(), 1) };
        self.write(Path::Switchover, Record::Switchover(request));
    }
}

/// A change to the world, and its name.
type Change = (&'static str, fn(&mut World));

/// The states in which the agent of db1 waits indefinitely.
const WAITS: [Change; 7] = [
    ("nothing", |_| {}),
    ("a pause", |world| world.pause(None)),
    ("a switchover that a long statement blocks", |world| {
        world.servers[0].long_statement = true;
        world.ask_for_a_patient_switchover();
    }),
    ("a switchover whose target lags", |world| {
        world.servers[1].stalled = true;
        world.run_for(3_000);
        world.ask_for_a_patient_switchover();
    }),
    ("an operator's read-only", |world| {
        world.run_until("no commit waits", |world| world.servers[0].waiting.is_empty());
        world.servers[0].super_read_only = true;
    }),
    ("an exited mysqld during a pause", |world| {
        world.pause(None);
        world.run_for(1_000);
        world.crash_mysqld(0);
    }),
    ("a frozen mysqld during a pause", |world| {
        world.pause(None);
        world.run_for(1_000);
        world.servers[0].frozen = true;
    }),
];

/// The faults that give the upkeep work.
const FAULTS: [Change; 3] = [
    ("a replica's mysqld exits", |world| world.crash_mysqld(2)),
    ("a replica's host dies", |world| world.cut_power(2)),
    ("semi-sync is turned off", |world| {
        world.run_until("no commit waits", |world| world.servers[0].waiting.is_empty());
        world.servers[0].acknowledgements = 0;
    }),
];

#[test]
fn upkeep_continues_in_every_wait() {
    for ((wait, enter), (fault, inject)) in WAITS.into_iter().flat_map(|wait| FAULTS.map(|fault| (wait, fault))) {
        script::run(
            || Plan::three_hosts(DurabilityMode::Lossless),
            |world| {
                world.log(0, format!("--- waiting for {wait}, then {fault}"));
                enter(world);
                world.run_for(1_500);
                inject(world);
                world.assert_for(12_000, "db1 keeps its role", |world| world.master() == Some(0));
                assert!(world.switchover_progress().is_none_or(|progress| progress == Progress::Requested));
                assert!(world.overdue.is_empty(), "{:?}", world.overdue);

                let server = &mut world.servers[0];
                (server.long_statement, server.frozen, server.super_read_only) = (false, false, !server.up);
                world.servers[1].stalled = false;
                world.resume();
            },
        );
    }
}
