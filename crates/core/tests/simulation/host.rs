//! Host state that outlives the agent, the guard and mysqld.

use mysql_ha_core::fencing::guard;
use mysql_ha_core::fencing::tracking::GuardReport;

use fixtures::rng::Rng;
use mysql_ha_core::model::rejoin::{CloneRecord, RejoinRequest};
use mysql_ha_core::model::unit::Termination;

use super::disk::Disk;
use super::hooks::Hook;

/// The time at which each failed component recovers.
#[derive(Default)]
pub(crate) struct Recovery {
    pub(crate) agent: Option<u64>,
    pub(crate) guard: Option<u64>,
    pub(crate) mysqld: Option<u64>,
    pub(crate) host: Option<u64>,
    pub(crate) network: Option<u64>,
    pub(crate) mysqld_thaws: Option<u64>,
    pub(crate) agent_thaws: Option<u64>,
    pub(crate) guard_thaws: Option<u64>,
}

impl Recovery {
    /// Reschedules pending recoveries to `t`, except a mysqld restart.
    pub(crate) fn expedite(&mut self, t: u64) {
        for at in [
            &mut self.agent,
            &mut self.guard,
            &mut self.host,
            &mut self.network,
            &mut self.mysqld_thaws,
            &mut self.agent_thaws,
            &mut self.guard_thaws,
        ] {
            *at = at.and(Some(t));
        }
    }
}

pub(crate) struct Host {
    pub(crate) up: bool,
    pub(crate) zookeeper_cut: bool,
    pub(crate) network_cut: bool,
    /// The agent's calls are queued in ZooKeeper. Its session stays alive.
    pub(crate) calls_delayed: bool,
    pub(crate) boot: u32,
    /// The clock's initial value. `rate` is its drift in parts per million.
    pub(crate) offset: u64,
    pub(crate) rate: i64,
    pub(crate) disk: Disk,
    /// The marker left by the `fence` subcommand.
    pub(crate) manually_fenced: bool,
    /// The lease file in `/run`. `None` if it has not been written since boot.
    pub(crate) lease_file: Option<guard::Lease>,
    /// The guard's fence report in `/run`.
    pub(crate) guard_report: GuardReport,
    pub(crate) instances: u32,
    pub(crate) back: Recovery,
    /// When mysqld last resumed.
    pub(crate) thawed: u64,
    pub(crate) hook: Option<Hook>,
    /// `pre_demote` has drained the proxy for a switchover from this epoch, and nothing has resumed it.
    pub(crate) proxy_drained: Option<u64>,
    /// Persisted in `state_dir`: the mysqld that a fence or clone ended, the `rejoin` request and an unfinished clone.
    pub(crate) termination: Option<Termination>,
    pub(crate) rejoin: Option<RejoinRequest>,
    pub(crate) clone_record: Option<CloneRecord>,
}

impl Host {
    pub(crate) fn new(rng: &mut Rng, hook: Option<Hook>) -> Self {
        Self {
            up: true,
            zookeeper_cut: false,
            network_cut: false,
            calls_delayed: false,
            boot: 1,
            offset: rng.between(1, 1_000_000),
            // Two clocks differ by less than the 2 % that a lease allows for.
            rate: i64::try_from(rng.between(0, 18_000)).unwrap() - 9_000,
            disk: Disk::default(),
            manually_fenced: false,
            lease_file: None,
            guard_report: GuardReport::default(),
            instances: 1,
            back: Recovery::default(),
            thawed: 0,
            hook,
            proxy_drained: None,
            termination: None,
            rejoin: None,
            clone_record: None,
        }
    }
}
