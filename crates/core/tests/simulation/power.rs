//! One host or all hosts lose power, and with it the end of their relay logs, which MySQL does not sync before it
//! acknowledges (`docs/internals/hazards.md#7-relay-log-loss`).

use fixtures::rng::Rng;

use super::plan::below;
use super::world::World;

/// The schedule of power failures.
pub(crate) struct Power {
    rng: Rng,
    next: u64,
}

impl Power {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x0FF5_EED0_0FF5);
        let next = rng.between(5_000, 8_000);
        Self { rng, next }
    }

    /// Picks how many of a relay log's transactions had reached the disk.
    pub(crate) fn kept(&mut self, received: usize) -> usize {
        below(&mut self.rng, received + 1)
    }
}

impl World {
    /// Randomly cuts power, or stalls appliers so that relay logs hold unapplied transactions.
    pub(crate) fn power_fails(&mut self) {
        let (t, hosts) = (self.t, self.plan.hosts);
        let Some(power) = self.power.as_mut().filter(|power| t >= power.next) else {
            return;
        };
        self.faults = true;
        power.next = t + power.rng.between(500, 4_000);
        let i = below(&mut power.rng, hosts);
        let until = t + power.rng.between(100, 3_000);
        let what = match power.rng.between(0, 10) {
            0..5 => {
                self.servers[i].stalled = !self.servers[i].stalled;
                "applier stops or goes on"
            }
            5..9 if self.hosts[i].up => {
                self.host_dies(i, until);
                "power is lost"
            }
            9 => {
                (0..hosts)
                    .filter(|i| self.hosts[*i].up)
                    .collect::<Vec<_>>()
                    .into_iter()
                    .for_each(|i| self.host_dies(i, until));
                "power is lost everywhere"
            }
            _ => return,
        };
        self.log(i, format!("--- {what}"));
    }
}
