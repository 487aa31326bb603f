//! Asserts that each concern of the upkeep makes progress, whatever else its agent is waiting for.
//!
//! The checks run after every tick of every seed. They compare the servers with ZooKeeper, and do not ask the controller
//! what it is doing. The scripts cross each state in which an agent can wait indefinitely with each fault.

use std::collections::BTreeMap;

use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::records::{
    DurabilityMode, Maintenance, MemberState, Progress, SwitchoverRequest, Topology, Vote,
};
use mysql_ha_core::model::rejoin::Policy;
use mysql_ha_core::model::rule::Rule;

use super::non_sync::ReplicaKeys;
use super::plan::Plan;
use super::script;
use super::world::{World, host_of};

/// Work that an agent owes, with the host that it concerns. The primary owes the first three, and a replica the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Duty {
    /// A server that is down is offered for reads.
    WithdrawReads(usize),
    /// Commits do not wait for as many acknowledgements as `topology` promises.
    EnforceSemiSync(usize),
    /// Elections need the vote of a server that is down, although enough others acknowledge.
    Retire(usize),
    /// A vote remains after the election.
    WithdrawVote(usize),
    /// A replica has semi-sync enabled although the sync set does not count on it.
    DisableAcks(usize),
    /// A member of the sync set receives transactions without acknowledging them.
    EnableAcks(usize),
    /// A replica would restart writable.
    PersistReadOnly(usize),
}

impl Duty {
    /// Returns how long it may stay undone, in milliseconds. That includes the exclusive phases of one switchover.
    fn limit(self) -> u64 {
        match self {
            Self::EnforceSemiSync(_) | Self::WithdrawVote(_) | Self::PersistReadOnly(_) => 3_000,
            // A failed attempt is retried after 5 s.
            Self::DisableAcks(_) | Self::EnableAcks(_) => 7_000,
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
        let is_leased = agent
            .lease
            .as_ref()
            .is_some_and(|lease| lease.writes_enabled && self.now(p) < lease.until);
        if !(agent.works() && agent.connected && is_leased) || host_of(topology.last_writer.as_ref()?) != p {
            return None;
        }
        // A stalled agent's last report stands until its session expires.
        let is_known_down = |i: &usize| {
            let is_reported = self.agents[*i].works() && self.agents[*i].connected;
            *i != p && !self.servers[*i].up && (is_reported || self.agent_node_version(*i).is_none())
        };
        let readable = topology
            .members
            .iter()
            .filter(|(_, member)| member.state == MemberState::Read);
        let down = readable.map(|(name, _)| host_of(name)).filter(is_known_down);
        let mut duties: Vec<Duty> = down.map(Duty::WithdrawReads).collect();

        let (server, durability) = (&self.servers[p], &topology.durability);
        let is_strict = durability.mode == DurabilityMode::Lossless && !durability.degraded;
        if is_strict && self.primary() == Some(p) && server.accepts() && server.answers() {
            duties.extend((server.acknowledgements < durability.ack_count()).then_some(Duty::EnforceSemiSync(p)));
            if self.enough_acknowledge(topology, p) {
                let counted = durability.sync.iter().filter(|name| durability.counts_on(name));
                duties.extend(
                    counted
                        .map(|name| host_of(name))
                        .filter(is_known_down)
                        .map(Duty::Retire),
                );
            }
        }
        duties.extend(
            (0..self.plan.hosts)
                .filter(|i| *i != p)
                .flat_map(|i| self.replica_duties(topology, p, i)),
        );
        Some(duties)
    }

    /// Returns what the agent of host `i` has left undone, if it is able to act.
    fn replica_duties(&self, topology: &Topology, primary: usize, i: usize) -> Vec<Duty> {
        let (agent, server, name) = (&self.agents[i], &self.servers[i], &self.agents[i].config.name);
        let owns = |owner: i64| agent.session == Some(owner);
        let is_registered = self
            .zk
            .nodes
            .get(&self.own_node(i))
            .is_some_and(|node| owns(node.owner));
        if !(agent.works() && agent.connected && is_registered) {
            return vec![];
        }
        let has_vote = self
            .zk
            .nodes
            .iter()
            .any(|(path, node)| matches!(path, Path::Lock(_)) && owns(node.owner));
        let mut duties = Vec::from_iter(has_vote.then_some(Duty::WithdrawVote(i)));
        if !server.answers() {
            return duties;
        }
        // A change of source keeps the MySQL executor for as long as it fails.
        let may_persist = self.reaches(i, primary) && !self.maintenance().contains_key(name);
        duties.extend((may_persist && !server.persisted_read_only).then_some(Duty::PersistReadOnly(i)));

        let durability = &topology.durability;
        let channel = server.channel.as_ref().filter(|channel| channel.source == primary);
        if let Some(channel) = channel.filter(|_| durability.has_sync_set()) {
            duties.extend((server.replica_enabled && !durability.counts_on(name)).then_some(Duty::DisableAcks(i)));
            // A pending clone or an unrecorded account withdraws the intent.
            let intends = agent.decision.as_ref().is_some_and(|decision| decision.may_acknowledge);
            let is_sound = (channel.sql || server.backup) && !server.until && !self.is_diverged(i);
            let is_silent = channel.connected && !channel.acknowledges;
            duties.extend(
                (durability.counts_on(name) && intends && is_sound && is_silent).then_some(Duty::EnableAcks(i)),
            );
        }
        duties
    }

    fn enough_acknowledge(&self, topology: &Topology, primary: usize) -> bool {
        let durability = &topology.durability;
        let acknowledges = |i: &usize| {
            let channel = self.servers[*i]
                .channel
                .as_ref()
                .filter(|channel| channel.source == primary);
            let is_reported = self.agents[*i].works() && self.agents[*i].connected && !self.is_diverged(*i);
            // A member in maintenance is leaving too.
            let stays = self.agents[*i]
                .decision
                .as_ref()
                .is_some_and(|decision| !decision.non_sync);
            is_reported
                && stays
                && channel.is_some_and(|channel| channel.connected && channel.acknowledges && channel.sql)
        };
        let counted = durability.sync.iter().filter(|name| durability.counts_on(name));
        durability.is_enough(counted.map(|name| host_of(name)).filter(acknowledges).count())
    }

    /// Requests a switchover to db2 that may wait for a minute.
    fn ask_for_a_patient_switchover(&mut self) {
        let request = SwitchoverRequest {
            timeout_ms: 60_000,
            ..self.request(self.epoch(), "db1".into(), 1)
        };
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
                assert!(
                    world
                        .switchover_progress()
                        .is_none_or(|progress| progress == Progress::Requested)
                );
                assert!(world.overdue.is_empty(), "{:?}", world.overdue);

                let server = &mut world.servers[0];
                (server.long_statement, server.frozen, server.super_read_only) = (false, false, !server.up);
                world.servers[1].stalled = false;
                world.resume();
            },
        );
    }
}

/// A state in which the agent of db3 waits indefinitely, and the rule that reports it.
type ReplicaWait = (Rule, Change);

/// The waits in which db3 keeps receiving from db1, and would vote if it failed.
const VOTER_WAITS: [ReplicaWait; 4] = [
    (Rule::SteadyReplica, ("nothing", |_| {})),
    (
        Rule::Diverged,
        ("the removal of an errant transaction", |world| {
            let server = &mut world.servers[2];
            server.super_read_only = false;
            server.commit(world.t, false).unwrap();
            server.super_read_only = true;
        }),
    ),
    (
        Rule::RepairReplication,
        ("an operator's UNTIL", |world| world.servers[2].until = true),
    ),
    (
        Rule::RepairReplication,
        ("a backup", |world| {
            world.servers[2].backup = true;
            world.run_applier(false);
        }),
    ),
];

const OTHER_WAITS: [ReplicaWait; 5] = [
    (Rule::ReplicaUnavailable, ("its mysqld", |world| world.crash_mysqld(2))),
    (
        Rule::InMaintenance,
        ("the end of maintenance", |world| {
            world.set_maintenance(2, Some(Maintenance::default()))
        }),
    ),
    (
        Rule::RepairReplication,
        ("the end of a pause, with a stopped applier", |world| {
            world.pause(None);
            world.run_applier(false);
        }),
    ),
    (
        Rule::AwaitRejoin,
        ("a manual rejoin", |world| {
            world.agents[2].config.rejoin = Policy::Manual;
            world.crash_mysqld(2);
            world.restart_mysqld(2);
        }),
    ),
    (
        Rule::ChangeSource,
        ("a primary that it cannot reach", |world| {
            world.partition(0, 2);
            world.crash_mysqld(2);
            world.restart_mysqld(2);
        }),
    ),
];

/// The faults that give the agent of db3 work.
const REPLICA_FAULTS: [Change; 4] = [
    ("an outdated vote arrives", |world| {
        let vote = Vote {
            name: "db3".into(),
            received: world.servers[2].received(),
            priority: 100,
            topology_version: world.zk.nodes[&Path::Topology].version - 1,
            incarnation: String::new(),
            io_thread_stopped: true,
            io_thread_stopped_ms: 0,
            yielded: false,
        };
        world.zk.transact(
            world.agents[2].session.unwrap(),
            &[Op::Create(Path::NewLock, Record::Vote(vote))],
        );
    }),
    ("read-only is no longer persisted", |world| {
        world.servers[2].persisted_read_only = false
    }),
    ("semi-sync is turned on outside the sync set", |world| {
        world.reload_replica_keys(2, ReplicaKeys::NonSync);
        world.run_until("db3 has left the sync set", |world| !world.in_sync_set(2));
        world.servers[2].replica_enabled = true;
    }),
    ("semi-sync is turned off", |world| {
        world.servers[2].replica_enabled = false;
        world.servers[2].channel.as_mut().unwrap().acknowledges = false;
    }),
];

impl World {
    fn run_applier(&mut self, runs: bool) {
        self.servers[2].channel.as_mut().unwrap().sql = runs;
    }
}

/// Runs `script` while db3 is in `wait`.
fn while_replica_waits((rule, (wait, enter)): ReplicaWait, script: impl Fn(&mut World)) {
    script::run(
        || Plan {
            replicas: vec![ReplicaKeys::Sync; 3],
            ..Plan::three_hosts(DurabilityMode::Lossless)
        },
        |world| {
            world.log(2, format!("--- waiting for {wait}"));
            enter(world);
            world.run_for(1_500);
            world.run_until("db3 waits", |world| {
                world.agents[2].decision.as_ref().is_some_and(|it| it.rule == rule)
            });
            script(world);

            (world.servers[2].until, world.servers[2].backup) = (false, false);
            world.agents[2].config.rejoin = Policy::Auto;
            world.run_applier(true);
        },
    );
}

#[test]
fn replica_does_its_duties_in_every_wait() {
    for wait in VOTER_WAITS.into_iter().chain(OTHER_WAITS) {
        for (fault, inject) in REPLICA_FAULTS {
            while_replica_waits(wait, |world| {
                world.log(2, format!("--- {fault}"));
                inject(world);
                // Nothing fails here. After a lease TTL, the primary would end some duties by retiring db3.
                world.run_for(1_000);
                assert_eq!(world.replica_duties(world.topology().unwrap(), 0, 2), []);
            });
        }
    }
}

/// The early stop lets the failsafe window pass while the primary's session expires.
#[test]
fn voter_watches_the_primary_in_every_wait() {
    for wait in VOTER_WAITS {
        while_replica_waits(wait, |world| {
            world.isolate(0);
            world.run_until("db3 has stopped its IO thread", |world| world.source(2).is_none());
            assert_eq!(world.master(), Some(0), "the stop must precede the election");
        });
    }
}
