//! The cluster configuration and fault types that a seed selects.

use std::time::Duration;

use fixtures::rng::Rng;
use mysql_ha_core::model::records::{DurabilityMode, Mode};

use super::hooks::Hook;
use super::non_sync::ReplicaKeys;
use super::throughput::Speeds;
use super::zones::ZONES;

/// An index below `end`.
pub(crate) fn below(rng: &mut Rng, end: usize) -> usize {
    usize::try_from(rng.between(0, u64::try_from(end).unwrap())).unwrap()
}

pub(crate) struct Plan {
    pub(crate) hosts: usize,
    /// The id of the first host. It is not 0 at a second site.
    pub(crate) first: usize,
    pub(crate) durability: DurabilityMode,
    /// `failover.sync_replicas`.
    pub(crate) k: u32,
    pub(crate) max_lag: Duration,
    pub(crate) cooldown: Duration,
    /// `failover.mode` of each host.
    pub(crate) modes: Vec<Mode>,
    /// A guard runs on each host.
    pub(crate) guards: bool,
    /// The operator may use `--allow-data-loss`.
    pub(crate) force: bool,
    /// Adds stalled agents, guards and hosts, killed guards, and partitions between two hosts.
    pub(crate) more_faults: bool,
    /// Each host's zone. Empty if zones are not configured.
    pub(crate) zones: Vec<&'static str>,
    /// Zone failures are the only faults.
    pub(crate) quiet: bool,
    pub(crate) accounts: Accounts,
    /// Adds long outages of hosts or agents.
    pub(crate) absences: bool,
    /// Clients also commit transactions that take up to seconds to write, transfer and apply.
    pub(crate) large_transactions: bool,
    /// Each agent finds the commits slow now and then, which changes its failsafe window.
    pub(crate) slow_commits: bool,
    /// Every server's initial speeds.
    pub(crate) speeds: Speeds,
    /// Every host's initial `hooks.pre_promote`.
    pub(crate) hook: Option<Hook>,
    /// `mysql.service_unit` is set, and only the agent starts a mysqld that a fence or a clone has ended.
    pub(crate) service_unit: bool,
    /// The hosts with `failover.fast_takeover`.
    pub(crate) fast_takeover: Vec<usize>,
    /// `failover.priority` by host. Empty for the default.
    pub(crate) priorities: Vec<u32>,
    /// Each host's `replica` keys. Empty if no host uses them.
    pub(crate) replicas: Vec<ReplicaKeys>,
}

/// How replication accounts are assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accounts {
    /// All hosts share one account.
    Shared,
    /// Each host has its own account.
    Own,
}

impl Plan {
    /// Three hosts with only the basic faults, usually in `lossless` mode.
    pub(crate) fn plain(rng: &mut Rng) -> Self {
        Self::three_hosts(if rng.percent(85) {
            DurabilityMode::Lossless
        } else {
            DurabilityMode::Async
        })
    }

    /// Three hosts with automatic failover, an ack count of 1, and no guards.
    pub(crate) fn three_hosts(durability: DurabilityMode) -> Self {
        Self {
            hosts: 3,
            first: 0,
            durability,
            k: 1,
            max_lag: Duration::from_secs(30),
            cooldown: Duration::ZERO,
            modes: vec![Mode::Automatic; 3],
            guards: false,
            force: false,
            more_faults: false,
            zones: vec![],
            quiet: false,
            accounts: Accounts::Shared,
            absences: false,
            large_transactions: false,
            slow_commits: false,
            speeds: Speeds::FAST,
            hook: None,
            service_unit: false,
            fast_takeover: vec![],
            priorities: vec![],
            replicas: vec![],
        }
    }

    /// `lossless` mode, with outages long enough to cause evictions.
    pub(crate) fn absences(rng: &mut Rng) -> Self {
        let accounts = if rng.percent(90) {
            Accounts::Own
        } else {
            Accounts::Shared
        };
        let more_faults = rng.percent(40);
        let mixed = Self::mixed(rng);
        Self {
            durability: DurabilityMode::Lossless,
            accounts,
            absences: true,
            force: false,
            more_faults,
            ..mixed
        }
    }

    /// `mysql.replication.user` of a host.
    pub(crate) fn account(&self, host: usize) -> String {
        match self.accounts {
            Accounts::Shared => "repl".into(),
            Accounts::Own => format!("repl{}", host + 1),
        }
    }

    /// Five hosts in three zones, with or without other faults.
    pub(crate) fn zones(rng: &mut Rng) -> Self {
        let [guards, more_faults, quiet] = [70, 50, 50].map(|percent| rng.percent(percent));
        let (hosts, zones) = (ZONES.len(), ZONES.to_vec());
        let modes = vec![Mode::Automatic; hosts];
        Self {
            hosts,
            modes,
            guards,
            more_faults,
            zones,
            quiet,
            ..Self::plain(rng)
        }
    }

    /// A random combination of settings.
    pub(crate) fn mixed(rng: &mut Rng) -> Self {
        let durability = if rng.percent(80) {
            DurabilityMode::Lossless
        } else {
            DurabilityMode::Async
        };
        let hosts = if rng.percent(25) { 5 } else { 3 };
        let k = 1 + u32::from(rng.percent(if hosts == 5 { 50 } else { 15 }));
        let max_lag = Duration::from_secs(if rng.percent(50) { 30 } else { 1 });
        let mut modes = vec![Mode::Automatic; hosts];
        match rng.between(0, 10) {
            0 => modes.fill(Mode::Manual),
            1 => modes[below(rng, hosts)] = Mode::Manual,
            _ => {}
        }
        let [guards, force, more_faults] = [70, 30, 70].map(|percent| rng.percent(percent));
        let (cooldown, zones, quiet) = (Duration::ZERO, vec![], false);
        let (accounts, absences) = (Accounts::Shared, false);
        Self {
            hosts,
            first: 0,
            durability,
            k,
            max_lag,
            cooldown,
            modes,
            guards,
            force,
            more_faults,
            zones,
            quiet,
            accounts,
            absences,
            large_transactions: rng.percent(35),
            slow_commits: false,
            speeds: Speeds::random(rng),
            hook: rng.percent(15).then(|| Hook {
                takes: rng.between(10, 1_500),
                vetoes: false,
            }),
            service_unit: false,
            fast_takeover: vec![],
            priorities: vec![],
            replicas: vec![],
        }
    }

    /// Like `mixed`, but always `lossless` and without forced promotions.
    pub(crate) fn lossless(rng: &mut Rng) -> Self {
        Self {
            durability: DurabilityMode::Lossless,
            force: false,
            ..Self::mixed(rng)
        }
    }

    /// Enables fast takeover in 40% of the seeds, sometimes on all hosts but one. Uses a separate generator, so that a
    /// seed's faults are unaffected.
    pub(crate) fn choose_fast_takeover(&mut self, seed: u64) {
        let mut rng = Rng::new(seed ^ 0xFA57_7A4E);
        if rng.percent(40) {
            let without = rng.percent(25).then(|| below(&mut rng, self.hosts));
            self.fast_takeover = (0..self.hosts).filter(|host| Some(*host) != without).collect();
        }
    }

    /// Gives the hosts random priorities in 30% of the seeds, also from a separate generator.
    pub(crate) fn choose_priorities(&mut self, seed: u64) {
        let mut rng = Rng::new(seed ^ 0x9210_7177);
        if rng.percent(30) {
            self.priorities = (0..self.hosts).map(|_| [50, 100, 200][below(&mut rng, 3)]).collect();
        }
    }

    /// How many acknowledgements a commit waits for.
    pub(crate) fn acknowledgements(&self) -> u32 {
        if self.durability == DurabilityMode::Lossless {
            self.k
        } else {
            0
        }
    }

    /// Returns whether any host is in `manual` mode.
    pub(crate) fn waits_for_operator(&self) -> bool {
        self.modes.contains(&Mode::Manual)
    }

    pub(crate) fn text(&self) -> String {
        let manual = self.modes.iter().filter(|mode| **mode == Mode::Manual).count();
        format!(
            "{} hosts, {:?}, k = {}, max_lag {:?}, cooldown {:?}, {manual} manual, guards: {}, --allow-data-loss: {}, more faults: {}, zones: {:?}, quiet: {}, accounts: {:?}, large transactions: {}, {:?}, hook: {:?}, fast takeover: {:?}, priorities: {:?}, replicas: {:?}",
            self.hosts,
            self.durability,
            self.k,
            self.max_lag,
            self.cooldown,
            self.guards,
            self.force,
            self.more_faults,
            self.zones,
            self.quiet,
            self.accounts,
            self.large_transactions,
            self.speeds,
            self.hook,
            self.fast_takeover,
            self.priorities,
            self.replicas
        )
    }
}
