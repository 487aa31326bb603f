//! Simulates the agent's state files, and disks that refuse to write them.

use fixtures::rng::Rng;
use mysql_ha_core::local_state::DurableState;
use mysql_ha_core::model::high_water_mark::HighWaterMark;
use mysql_ha_core::model::reason::Reason;

use super::plan::{Plan, below};
use super::world::{World, host_of};

/// The content of the state files.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct StateFiles {
    pub(crate) controller: DurableState,
    pub(crate) fenced: Option<Reason>,
    pub(crate) fence_begun: bool,
    pub(crate) managed: bool,
    pub(crate) high_water: HighWaterMark,
    pub(crate) relaxed_in: Option<String>,
}

/// Which directories refuse writes. The lease file is preallocated, and works in both cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    StateDir,
    StateAndRunDir,
}

#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) state_dir: StateFiles,
    /// Updates that wait in `run_dir` for `state_dir`. A reboot loses them.
    pub(crate) journal: Option<StateFiles>,
    /// The current fault, and when it ends.
    pub(crate) fault: Option<(DiskFault, u64)>,
    /// A reboot has lost the record that writes were enabled.
    lost_incarnation: bool,
    /// A reboot has lost the record that `pre_demote` ran.
    pub(crate) lost_demotion: bool,
}

impl Disk {
    pub(crate) fn lose_power(&mut self) {
        self.lost_demotion |= self.read().controller.demotion != self.state_dir.controller.demotion;
        let pending = self
            .journal
            .take()
            .is_some_and(|journal| journal.controller.writable_incarnation.is_some());
        self.lost_incarnation |= pending && self.state_dir.controller.writable_incarnation.is_none();
    }

    /// Returns what a restarted agent reads. `managed` and `relaxed_in` have no journal.
    pub(crate) fn read(&self) -> StateFiles {
        StateFiles {
            managed: self.state_dir.managed,
            relaxed_in: self.state_dir.relaxed_in.clone(),
            ..self.journal.as_ref().unwrap_or(&self.state_dir).clone()
        }
    }
}

/// The schedule of disk faults. It has a separate generator, so that runs without them are unaffected.
pub(crate) struct DiskFaults {
    rng: Rng,
    next: Option<u64>,
}

impl DiskFaults {
    pub(crate) fn new(seed: u64, plan: &Plan) -> Self {
        let mut rng = Rng::new(seed ^ 0xD15C);
        let next = (plan.more_faults && rng.percent(30)).then(|| rng.between(4_000, 12_000));
        Self { rng, next }
    }
}

impl World {
    /// Returns whether the last writer takes its restart for an operator's `read_only`, because a reboot lost the file
    /// that tells them apart. That needs an operator (`docs/internals/state-files.md`).
    pub(crate) fn is_read_only_after_lost_state(&self) -> bool {
        let topology = self
            .topology()
            .filter(|topology| topology.reason == Reason::ManualReadOnly);
        let last_writer = topology.and_then(|topology| topology.last_writer.as_deref());
        last_writer.is_some_and(|name| self.hosts[host_of(name)].disk.lost_incarnation)
    }

    pub(crate) fn inject_disk_fault(&mut self) {
        let DiskFaults { rng, next } = &mut self.disk_faults;
        if next.is_none_or(|next| self.t < next) {
            return;
        }
        *next = Some(self.t + rng.between(1_000, 8_000));
        let i = below(rng, self.plan.hosts);
        let fault = if rng.percent(50) {
            DiskFault::StateDir
        } else {
            DiskFault::StateAndRunDir
        };
        self.hosts[i].disk.fault = Some((fault, self.t + rng.between(500, 10_000)));
        self.log(i, format!("--- disk fault: {fault:?}"));
    }

    /// Runs one tick of the agent's file writers, which retry until they succeed.
    pub(crate) fn write_state_files(&mut self, i: usize) {
        let (agent, disk) = (&mut self.agents[i], &mut self.hosts[i].disk);
        (agent.files.fenced, agent.files.fence_begun) =
            (agent.server.fence.completed(), agent.server.fence.is_active());
        if agent.files.high_water.losses() != agent.server.high_water.losses() {
            agent.files.high_water = agent.server.high_water.persisted();
        }
        agent.files.relaxed_in.clone_from(&agent.server.relaxed_in);
        match disk.fault.filter(|(_, until)| self.t < *until) {
            None if disk.journal.is_some() || disk.state_dir != agent.files => {
                (disk.state_dir, disk.journal) = (agent.files.clone(), None);
            }
            Some((DiskFault::StateDir, _)) => disk.journal = Some(agent.files.clone()),
            None | Some((DiskFault::StateAndRunDir, _)) => {}
        }
    }
}
