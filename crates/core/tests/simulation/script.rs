//! Runs scripted scenarios. A script injects every fault itself, usually when the cluster reaches a given state.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use mysql_ha_core::model::action::{ActionId, MysqlAction, Path, Purpose, Record, Write};
use mysql_ha_core::model::records::Progress;

use super::non_sync::ReplicaKeys;
use super::plan::Plan;
use super::world::{World, host_of};

/// Each script runs with this many different sets of latencies.
const SEEDS: u64 = 5;
/// How long a script waits for a state, in milliseconds.
const TIMEOUT: u64 = 20_000;
/// The recovery time of a fault that lasts until the script ends it.
const NEVER: u64 = u64::MAX;

/// Runs `script` on a healthy cluster whose primary is db1. Then ends all faults and requires the cluster to recover.
/// The invariants in `invariants.rs` are checked after every tick.
pub(crate) fn run(plan: impl Fn() -> Plan, script: impl Fn(&mut World)) {
    for seed in 0..SEEDS {
        let mut world = World::scripted(seed, plan());
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            world.run_until("the cluster is adopted", World::is_adopted);
            world.run_for(1_000);
            script(&mut world);
            world.recover();
        }));
        if let Err(cause) = outcome {
            eprintln!("{}\n{:>6} failed with seed {seed}", world.recent_trace(), world.t);
            resume_unwind(cause);
        }
    }
}

impl World {
    pub(crate) fn is_adopted(&self) -> bool {
        let sync = (1..self.plan.hosts)
            .filter(|i| self.plan.keys(*i) == ReplicaKeys::Sync)
            .count();
        let members = if self.plan.acknowledgements() > 0 { sync } else { 0 };
        self.primary() == Some(0)
            && self.topology().is_some_and(|topology| {
                let durability = &topology.durability;
                members == 0 || (!durability.degraded && durability.sync.len() == members)
            })
    }

    /// Ends all faults, and waits for one primary from which all servers without errant transactions replicate.
    pub(crate) fn recover(&mut self) {
        self.end_faults();
        (0..self.plan.hosts).for_each(|i| self.restart_mysqld(i));
        self.tick();
        let deadline = self.t + TIMEOUT;
        while !self.healed() {
            assert!(self.t < deadline, "the cluster did not recover");
            self.tick();
        }
    }

    pub(crate) fn run_for(&mut self, ms: u64) {
        let end = self.t + ms;
        while self.t < end {
            self.tick();
        }
    }

    /// Runs until `reached` holds. Fails if it never does, so a script cannot silently miss its hazard.
    #[track_caller]
    pub(crate) fn run_until(&mut self, state: &str, reached: impl Fn(&World) -> bool) {
        let deadline = self.t + TIMEOUT;
        while !reached(self) {
            assert!(self.t < deadline, "never reached: {state}");
            self.tick();
        }
        self.trace.push(format!("{:>6} reached: {state}", self.t));
    }

    /// Runs for `ms` milliseconds, and requires `holds` after every tick.
    #[track_caller]
    pub(crate) fn assert_for(&mut self, ms: u64, state: &str, holds: impl Fn(&World) -> bool) {
        let end = self.t + ms;
        while self.t < end {
            self.tick();
            assert!(holds(self), "no longer true: {state}");
        }
    }

    /// Runs until an agent has sent a claim, and returns its host.
    #[track_caller]
    pub(crate) fn run_until_claim_is_sent(&mut self) -> usize {
        let claimant = |world: &World| {
            let claims = |write: &Write| write.purpose == Purpose::Claim;
            world
                .agents
                .iter()
                .position(|agent| agent.executor_sent && agent.executor.as_ref().is_some_and(claims))
        };
        self.run_until("a claim is sent", |world| claimant(world).is_some());
        claimant(self).unwrap()
    }
}

/// Faults. Each lasts until the script ends it.
impl World {
    pub(crate) fn crash_mysqld(&mut self, i: usize) {
        self.servers[i].kill();
        self.hosts[i].back.mysqld = None;
    }

    pub(crate) fn restart_mysqld(&mut self, i: usize) {
        if self.hosts[i].up && !self.servers[i].up {
            self.hosts[i].back.mysqld = Some(self.t);
        }
    }

    pub(crate) fn crash_agent(&mut self, i: usize) {
        self.agents[i].alive = false;
        self.hosts[i].back.agent = Some(NEVER);
    }

    pub(crate) fn restart_agent(&mut self, i: usize) {
        self.hosts[i].back.agent = Some(self.t);
    }

    pub(crate) fn suspend_agent(&mut self, i: usize) {
        self.freeze_agent(i, NEVER);
    }

    pub(crate) fn resume_agent(&mut self, i: usize) {
        self.hosts[i].back.agent_thaws = Some(self.t);
    }

    /// Cuts a host's power. It loses the unapplied part of its relay log.
    pub(crate) fn cut_power(&mut self, i: usize) {
        self.host_dies(i, NEVER);
        self.servers[i].lose_unsynced(0);
    }

    /// Partitions a host from ZooKeeper.
    pub(crate) fn cut_zookeeper(&mut self, i: usize) {
        self.hosts[i].zookeeper_cut = true;
        self.hosts[i].back.network = Some(NEVER);
    }

    /// Partitions a host from ZooKeeper and from all other hosts.
    pub(crate) fn isolate(&mut self, i: usize) {
        self.cut_zookeeper(i);
        self.hosts[i].network_cut = true;
    }

    pub(crate) fn reconnect(&mut self, i: usize) {
        self.hosts[i].back.network = Some(self.t);
    }

    /// Partitions two hosts from each other.
    pub(crate) fn partition(&mut self, a: usize, b: usize) {
        self.apart = Some((a, b, NEVER));
    }

    /// Keeps the MySQL executor busy for the next `ms` milliseconds, so that it drops new actions.
    pub(crate) fn occupy_executor(&mut self, i: usize, ms: u64) {
        if self.agents[i].action_in_progress.is_none() {
            self.start_action(i, ActionId(self.now(i)), MysqlAction::FlushBinaryLog, None);
        }
        self.agents[i].action_in_progress.as_mut().unwrap().ready = self.t + ms;
    }
}

/// Queries.
impl World {
    pub(crate) fn epoch(&self) -> u64 {
        self.topology().map_or(0, |topology| topology.epoch)
    }

    /// Returns the host that `master` names.
    pub(crate) fn master(&self) -> Option<usize> {
        match &self.zk.nodes.get(&Path::Master)?.record {
            Record::Master(master) => Some(host_of(&master.name)),
            _ => None,
        }
    }

    pub(crate) fn switchover_progress(&self) -> Option<Progress> {
        match &self.zk.nodes.get(&Path::Switchover)?.record {
            Record::Switchover(request) => Some(request.progress),
            _ => None,
        }
    }

    /// Returns the version of `agents/<name>`, if the agent is registered.
    pub(crate) fn agent_node_version(&self, i: usize) -> Option<i32> {
        self.zk.nodes.get(&self.own_node(i)).map(|node| node.version)
    }

    /// Returns the host that a running IO thread replicates from.
    pub(crate) fn source(&self, i: usize) -> Option<usize> {
        self.servers[i]
            .channel
            .as_ref()
            .filter(|channel| channel.io)
            .map(|channel| channel.source)
    }

    /// Returns whether the agent has found errant transactions on its server.
    pub(crate) fn is_diverged(&self, i: usize) -> bool {
        !self.agents[i].server.errant.is_empty()
    }
}
