//! Simulates uneven rollouts of changes to `failover.durability` and `failover.sync_replicas`.

use fixtures::rng::Rng;
use mysql_ha_core::model::records::DurabilityMode;

use super::plan::{Plan, below};
use super::world::World;

/// Each host's configured durability settings, and the schedule of edits.
pub(crate) struct Files {
    /// A separate generator, so that runs without edits are unaffected.
    rng: Rng,
    /// The time of the next edit, if any.
    next: Option<u64>,
    durability_settings: Vec<(DurabilityMode, u32)>,
    /// When to kill the primary and one other host, often in the middle of a change.
    strike: Option<u64>,
}

impl Files {
    pub(crate) fn new(seed: u64, plan: &Plan) -> Self {
        let mut rng = Rng::new(seed ^ 0xF11E);
        let edits = rng.percent(40) && plan.more_faults;
        let next = edits.then(|| rng.between(4_000, 12_000));
        Self {
            rng,
            next,
            durability_settings: vec![(plan.durability, plan.k); plan.hosts],
            strike: None,
        }
    }
}

impl World {
    /// Loads the agent's durability settings from its file.
    pub(crate) fn read_file(&mut self, i: usize) {
        let own = &mut self.agents[i].config;
        (own.durability, own.sync_replicas) = self.files.durability_settings[i];
    }

    /// Edits the files at random times. Some agents reload at once, others at their next start. With `last`, all do.
    pub(crate) fn edit_files(&mut self, last: bool) {
        let Some(due) = self.files.next else { return };
        if last {
            (0..self.plan.hosts).for_each(|i| self.read_file(i));
            self.files.next = None;
            return;
        }
        if self.files.strike.take_if(|at| *at <= self.t).is_some() {
            self.strike();
        }
        if self.t < due {
            return;
        }
        let rng = &mut self.files.rng;
        self.files.next = Some(self.t + rng.between(500, 6_000));
        let mode = if rng.percent(75) {
            DurabilityMode::Lossless
        } else {
            DurabilityMode::Async
        };
        let k = if rng.percent(50) { 2 } else { 1 };
        let all = rng.percent(70);
        let reloaded: Vec<bool> = (0..self.plan.hosts).map(|_| rng.percent(60)).collect();
        self.files.strike = rng.percent(40).then(|| self.t + rng.between(0, 600));
        for (i, reads) in reloaded.iter().copied().enumerate() {
            // Some hosts may keep an old file.
            if all || reads {
                self.files.durability_settings[i] = (mode, k);
            }
            if reads {
                self.read_file(i);
            }
        }
        self.log(
            0,
            format!(
                "--- the files say {mode} with {k}: {:?}, read by {reloaded:?}",
                self.files.durability_settings
            ),
        );
    }

    fn strike(&mut self) {
        let Some(first) = self.primary() else { return };
        let hosts = self.plan.hosts;
        let second = (first + 1 + below(&mut self.files.rng, hosts - 1)) % hosts;
        for i in [first, second] {
            let until = self.t + self.files.rng.between(4_000, 8_000);
            self.host_dies(i, until);
            self.log(i, "--- host dies".into());
        }
    }
}
