//! The simulation's state and main loop: hosts, ZooKeeper, clients and time.

use std::collections::BTreeSet;
use std::time::Duration;

use fixtures::rng::Rng;
use mysql_ha_core::fencing::tracking::GuardReport;
use mysql_ha_core::model::action::{Path, Record};
use mysql_ha_core::model::records::{Lease, Topology};
use mysql_ha_core::model::time::Moment;

use super::agent::Agent;
use super::disk::DiskFaults;
use super::ensemble::Zookeeper;
use super::files::Files;
use super::guard::Guard;
use super::host::Host;
use super::invariants::History;
use super::mysqld::{Mysqld, SITE, Tx, address, shift};
use super::outage::Outages;
use super::plan::{Plan, below};
use super::power::Power;
use super::progress::Overdue;
use super::zones::ZoneFailures;

/// One tick, milliseconds.
pub(crate) const TICK: u64 = 10;
/// The time at which fault injection stops.
pub(crate) const FAULTS_END: u64 = 25_000;
/// The time by which the cluster must have recovered.
const END: u64 = 75_000;
/// How many lines of a failed run are printed.
const LINES: usize = 200;

/// A fault scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultScenario {
    /// All general faults, with random settings.
    Mixed,
    /// ZooKeeper outages, some with a brief partition of the primary.
    Calm,
    /// Zone failures. Half of the seeds have no other faults.
    Zones,
    /// Like `Mixed`, plus power failures that lose unsynced data.
    Power,
    /// Like `Mixed`, with a failsafe window that grows and shrinks.
    SlowCommits,
    /// Like [`FaultScenario::Mixed`], plus long outages of hosts or agents.
    Absent,
    /// Like `Mixed` or `Absent`, with non-sync and cascading replicas.
    NonSync,
    /// Like `Mixed` or `Absent`, with members that enter and leave maintenance.
    Maintenance,
    /// Two linked clusters (`sites.rs`).
    Sites,
}

pub(crate) struct World {
    pub(crate) t: u64,
    pub(crate) rng: Rng,
    /// A second generator, for the settings, the fences and the less common faults.
    pub(crate) more: Rng,
    pub(crate) plan: Plan,
    pub(crate) files: Files,
    pub(crate) disk_faults: DiskFaults,
    pub(crate) zk: Zookeeper,
    pub(crate) outages: Outages,
    pub(crate) zones: ZoneFailures,
    pub(crate) power: Option<Power>,
    /// Whether the scenario is `FaultScenario::Calm`.
    pub(crate) calm: bool,
    /// Whether the scenario is `FaultScenario::Maintenance`.
    pub(crate) maintains: bool,
    /// Nothing can be fetched from this server.
    pub(crate) purged: Option<usize>,
    /// How long a fetch must run without interruption to deliver anything, in milliseconds.
    pub(crate) fetch_time: u64,
    /// The round trip time between hosts, in milliseconds. If set, it replaces the random delays (`round_trips.rs`).
    pub(crate) round_trip: Option<u64>,
    /// The other site, while this one takes its turn (`sites.rs`).
    pub(crate) other: Option<Box<World>>,
    /// The sites are partitioned from each other.
    pub(crate) is_cut_off: bool,
    pub(crate) servers: Vec<Mysqld>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) agents: Vec<Agent>,
    pub(crate) guards: Vec<Guard>,
    /// ZooKeeper replies may be lost or delayed.
    pub(crate) faults: bool,
    pub(crate) next_fault: u64,
    pub(crate) next_other_fault: u64,
    pub(crate) next_absence: u64,
    pub(crate) next_large_transaction: u64,
    /// The number of evictions.
    pub(crate) evicted: u64,
    /// Two hosts that are partitioned from each other, and when that ends.
    pub(crate) apart: Option<(usize, usize, u64)>,
    pub(crate) operations: u32,
    /// When the operator next checks whether a manual promotion is needed.
    pub(crate) next_operator_check: u64,
    pub(crate) seen: History,
    pub(crate) overdue: Overdue,
    healed_since: Option<u64>,
    pub(crate) trace: Vec<String>,
    /// Counted to detect a vacuous run.
    pub(crate) promotions: u64,
}

/// For a quarter of the seeds, picks a server without old binary logs, as after a clone. Fetches from it fail.
fn purged(seed: u64, hosts: usize) -> Option<usize> {
    let mut rng = Rng::new(seed ^ 0x0BAD_109C);
    let host = usize::try_from(rng.between(0, u64::try_from(hosts).unwrap())).unwrap();
    rng.percent(25).then_some(host)
}

impl World {
    pub(crate) fn new(seed: u64, scenario: FaultScenario) -> Self {
        let mut rng = Rng::new(seed);
        let mut more = Rng::new(seed ^ 0x5EED_0F07_4E12);
        let mut plan = match scenario {
            FaultScenario::Calm => Plan::plain(&mut rng),
            FaultScenario::Mixed => Plan::mixed(&mut more),
            FaultScenario::Zones => Plan::zones(&mut more),
            FaultScenario::Power | FaultScenario::Sites => Plan::lossless(&mut more),
            FaultScenario::SlowCommits => Plan {
                slow_commits: true,
                ..Plan::lossless(&mut more)
            },
            FaultScenario::Absent => Plan::absences(&mut more),
            FaultScenario::NonSync => Plan::non_sync(&mut more),
            FaultScenario::Maintenance if more.percent(30) => Plan::absences(&mut more),
            FaultScenario::Maintenance => Plan::mixed(&mut more),
        };
        let hosts: Vec<Host> = (0..plan.hosts).map(|_| Host::new(&mut rng, plan.hook)).collect();
        plan.cooldown = Duration::from_secs(if rng.percent(20) { 4 } else { 0 });
        // `Calm` partitions the primary for long enough to depose it, yet allows no role change.
        if scenario != FaultScenario::Calm {
            plan.choose_fast_takeover(seed);
            plan.choose_priorities(seed);
        }
        Self::assemble(seed, scenario, plan, hosts, rng, more)
    }

    /// Creates a world for a script. The seed selects only latencies, clock drift and client writes.
    pub(crate) fn scripted(seed: u64, plan: Plan) -> Self {
        let mut rng = Rng::new(seed);
        let hosts = (0..plan.hosts).map(|_| Host::new(&mut rng, plan.hook)).collect();
        let mut world = Self::assemble(seed, FaultScenario::Mixed, plan, hosts, rng, Rng::new(!seed));
        (world.purged, world.fetch_time, world.outages.account_refused) = (None, 0, false);
        world
    }

    fn assemble(seed: u64, scenario: FaultScenario, plan: Plan, hosts: Vec<Host>, mut rng: Rng, mut more: Rng) -> Self {
        let ids = 0..plan.hosts;
        let mut world = Self {
            t: 0,
            files: Files::new(seed, &plan),
            disk_faults: DiskFaults::new(seed, &plan),
            zk: Zookeeper::default(),
            outages: Outages::new(seed, scenario == FaultScenario::Calm, plan.hosts),
            zones: ZoneFailures::new(seed, scenario == FaultScenario::Zones),
            purged: purged(seed, plan.hosts),
            fetch_time: if seed.is_multiple_of(3) { 3000 } else { 0 },
            round_trip: None,
            other: None,
            is_cut_off: false,
            power: (scenario == FaultScenario::Power).then(|| Power::new(seed)),
            calm: scenario == FaultScenario::Calm,
            maintains: scenario == FaultScenario::Maintenance,
            servers: ids
                .clone()
                .map(|id| Mysqld::new(plan.first + id, plan.acknowledgements(), plan.account(id), plan.speeds))
                .collect(),
            agents: ids.clone().map(|id| Agent::new(id, 1, 1, &plan, 0)).collect(),
            guards: ids
                .map(|_| Guard::new(plan.guards, GuardReport::default(), 0))
                .collect(),
            hosts,
            faults: false,
            next_fault: rng.between(5_000, 8_000),
            next_other_fault: more.between(5_000, 8_000),
            next_absence: 4_000,
            next_large_transaction: 4_000,
            evicted: 0,
            apart: None,
            operations: 0,
            next_operator_check: 0,
            seen: History::default(),
            overdue: Overdue::default(),
            healed_since: None,
            trace: vec![],
            promotions: 0,
            rng,
            more,
            plan,
        };
        world.trace.push(world.plan.text());
        world.set_up_non_sync_replicas(seed);
        world
    }

    /// The reading of a host's clock.
    pub(crate) fn now(&self, i: usize) -> Moment {
        let host = &self.hosts[i];
        let true_ns = i64::try_from(self.t).unwrap() * 1_000_000;
        let passed = true_ns + true_ns / 1_000_000 * host.rate;
        Moment(host.offset * 1_000_000 + u64::try_from(passed).unwrap())
    }

    pub(crate) fn log(&mut self, i: usize, text: String) {
        self.trace.push(format!("{:>6} db{}  {text}", self.t, i + 1));
    }

    /// Returns the plan and the last lines of the trace.
    pub(crate) fn recent_trace(&self) -> String {
        let skip = self.trace.len().saturating_sub(LINES);
        let plan = if skip > 0 { &self.trace[..1] } else { &[] };
        [plan, &self.trace[skip..]].concat().join("\n")
    }

    /// Returns the site of a host, and the host's index there.
    pub(crate) fn locate(&self, host: usize) -> (&Self, usize) {
        if host < SITE {
            (self, host)
        } else {
            (self.other.as_ref().unwrap(), host - SITE)
        }
    }

    pub(crate) fn server(&self, host: usize) -> &Mysqld {
        let (site, i) = self.locate(host);
        &site.servers[i]
    }

    /// Converts a server's address to a host index.
    pub(crate) fn host_at(&self, at: &str) -> usize {
        shift((0..2 * SITE).find(|id| address(*id) == at).unwrap(), self.plan.first)
    }

    pub(crate) fn reaches(&self, a: usize, b: usize) -> bool {
        let open = |host: usize| {
            let (site, i) = self.locate(host);
            site.hosts[i].up && !site.hosts[i].network_cut && !(self.is_cut_off && host >= SITE)
        };
        let apart = self.apart.is_some_and(|(x, y, _)| (x, y) == (a, b) || (x, y) == (b, a));
        a == b || (open(a) && open(b) && !apart)
    }

    pub(crate) fn run(&mut self) {
        while self.t < END {
            self.tick_with_faults();
            if self.t >= FAULTS_END && !self.faults && self.healed() {
                let since = *self.healed_since.get_or_insert(self.t);
                if self.t - since > 1_000 {
                    return;
                }
            } else {
                self.healed_since = None;
            }
        }
        for i in 0..self.plan.hosts {
            let server = &self.servers[i];
            let channel = server
                .channel
                .as_ref()
                .map(|c| (c.source + 1, c.io, c.sql, c.connected));
            let flags = (
                server.up,
                server.frozen,
                server.super_read_only,
                server.offline,
                server.waiting.len(),
            );
            let text = format!(
                "at the end: up, frozen, read-only, offline, waiting {flags:?}, executed {}, relay {}, channel {channel:?}, errant {}",
                server.executed.gtids(),
                server.relay.len(),
                self.agents[i].server.errant
            );
            self.log(i, text);
        }
        panic!("not healed {} s after the last fault", (END - FAULTS_END) / 1000);
    }

    /// Advances by one tick, with the faults that the seed selects.
    pub(crate) fn tick_with_faults(&mut self) {
        self.t += TICK;
        if !self.plan.quiet {
            self.outages(FAULTS_END);
        }
        if self.calm {
            self.moments();
        }
        self.zones();
        if !self.outages.is_stalled() {
            self.zk.expire(self.t);
        }
        self.inject_faults();
        self.run_components();
    }

    /// Advances by one tick without injecting faults.
    pub(crate) fn tick(&mut self) {
        self.t += TICK;
        self.zk.expire(self.t);
        self.run_components();
    }

    /// Runs the clients, servers, agents and guards for one tick, then checks the invariants.
    fn run_components(&mut self) {
        self.recover_components();
        self.clients();
        self.large_transactions();
        self.flush_binary_logs();
        self.replicate();
        self.transfer_clones();
        for i in 0..self.plan.hosts {
            if self.agents[i].works() && self.hosts[i].up {
                self.agent(i);
                self.write_state_files(i);
            } else {
                // Requests sent before the agent stopped still arrive.
                self.land(i);
            }
            if self.guards[i].works() && self.hosts[i].up {
                self.guard(i);
            }
        }
        self.check();
        self.check_progress();
    }

    fn clients(&mut self) {
        if !self.rng.percent(25) {
            return;
        }
        // A worst-case client, which writes to any server that allows it.
        let i = below(&mut self.rng, self.plan.hosts);
        if let Some((tx, true)) = self.servers[i].commit(self.t, true) {
            self.acknowledge(i, tx);
        }
    }

    pub(crate) fn acknowledge(&mut self, i: usize, tx: Tx) {
        self.seen.acknowledged(i, tx);
    }

    fn replicate(&mut self) {
        for i in 0..self.plan.hosts {
            let applies = (!self.servers[i].slow || self.rng.percent(15)) && !self.servers[i].stalled;
            if applies {
                self.servers[i].apply();
            }
            let Some(channel) = &self.servers[i].channel else {
                continue;
            };
            let (source, io) = (channel.source, channel.io);
            let open = io && self.servers[i].answers() && self.server(source).answers() && self.reaches(i, source);
            if !open || !self.is_readmitted(i, source) {
                self.servers[i].channel.as_mut().unwrap().connected = false;
                continue;
            }
            if self.round_trip.is_none() && self.rng.percent(10) {
                continue;
            }
            let channel = self.servers[i].channel.as_mut().unwrap();
            channel.connected = true;
            if self.t < channel.first_arrival {
                continue;
            }
            let (from, acknowledges) = (channel.position, channel.acknowledges);
            let next: Vec<Tx> = self.server(source).log.iter().skip(from).take(20).copied().collect();
            let received = self.servers[i].receive(&next);

            let renamed_at = self.server(source).renamed_at;
            let channel = self.servers[i].channel.as_mut().unwrap();
            channel.has_renamed_log = renamed_at.is_some_and(|at| channel.position >= at);

            if let Some(position) = received.filter(|_| acknowledges) {
                assert!(source < SITE, "db{} acknowledges to the other site", i + 1);
                self.assert_in_sync_set(i, source);
                for tx in self.servers[source].acknowledged(i, position) {
                    self.acknowledge(source, tx);
                }
            }
        }
    }

    /// Returns whether the source accepts the replica. An account lock rejects only new connections.
    fn is_readmitted(&mut self, i: usize, source: usize) -> bool {
        let incarnation = self.server(source).incarnation;
        let user = &self.servers[i].channel.as_ref().unwrap().user;
        let refused = self.server(source).locked.contains_key(user);
        let channel = self.servers[i].channel.as_mut().unwrap();
        if channel.readmit != Some(incarnation) {
            channel.readmit = (!refused).then_some(incarnation);
            channel.partial = 0;
        }
        channel.readmit.is_some()
    }

    pub(crate) fn topology(&self) -> Option<&Topology> {
        match &self.zk.nodes.get(&Path::Topology)?.record {
            Record::Topology(topology) => Some(topology),
            _ => None,
        }
    }

    pub(crate) fn lease(&self) -> Option<&Lease> {
        match &self.zk.nodes.get(&Path::Lease)?.record {
            Record::Lease(lease) => Some(lease),
            _ => None,
        }
    }

    /// Returns the primary named in `topology`.
    pub(crate) fn primary(&self) -> Option<usize> {
        self.topology()?.primary.as_deref().map(host_of)
    }
}

/// Converts a name such as `db1` to a host index.
pub(crate) fn host_of(name: &str) -> usize {
    name[2..].parse::<usize>().unwrap() - 1
}

pub(crate) type Transactions = BTreeSet<Tx>;
