//! Transaction sizes, and the speeds of disks, links and appliers.

use fixtures::rng::Rng;

use super::world::{FAULTS_END, TICK, World};

pub(crate) const MB: u64 = 1 << 20;

/// The size of a heartbeat or an ordinary client transaction. It takes less than a tick at any speed above zero.
pub(crate) const SMALL: u64 = 200;

/// A server's speeds, in MB per second.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Speeds {
    /// Applies once to writing the binary log, and once more to syncing it.
    pub(crate) disk: u64,
    /// Receiving from another server.
    pub(crate) link: u64,
    pub(crate) applier: u64,
}

impl Speeds {
    pub(crate) const FAST: Self = Self {
        disk: 200,
        link: 100,
        applier: 50,
    };

    pub(crate) fn random(rng: &mut Rng) -> Self {
        Self {
            disk: rng.between(20, 200),
            link: rng.between(10, 100),
            applier: rng.between(8, 50),
        }
    }
}

/// Converts MB per second to bytes per tick.
pub(crate) fn per_tick(speed: u64) -> u64 {
    speed * MB * TICK / 1000
}

/// Spends `budget` on a job of `size` bytes, of which `done` are finished. Returns true, and resets `done` for the next
/// job, once it is complete.
pub(crate) fn advance(done: &mut u64, size: u64, budget: &mut u64) -> bool {
    let step = (size - *done).min(*budget);
    *budget -= step;
    *done += step;
    let complete = *done == size;
    if complete {
        *done = 0;
    }
    complete
}

impl World {
    /// Commits a large transaction every few seconds, on any server that allows it.
    pub(crate) fn large_transactions(&mut self) {
        if !self.plan.large_transactions || self.t < self.next_large_transaction || self.t >= FAULTS_END {
            return;
        }
        self.next_large_transaction = self.t + self.more.between(2_000, 7_000);
        let megabytes = self.more.between(5, 40);
        for i in 0..self.plan.hosts {
            if self.servers[i].commit_bytes(self.t, true, megabytes * MB).is_some() {
                self.log(i, format!("--- a client commits {megabytes} MB"));
            }
        }
    }

    /// Runs every server's disk for one tick.
    pub(crate) fn flush_binary_logs(&mut self) {
        for i in 0..self.plan.hosts {
            for tx in self.servers[i].flush() {
                self.acknowledge(i, tx);
            }
        }
    }
}
