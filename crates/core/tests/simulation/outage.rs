//! The whole ensemble fails and returns, while hosts and replication stay healthy
//! (`docs/internals/protocol.md#failsafe`).
//!
//! In half of the outages ZooKeeper is unreachable and sessions expire. In the others it stalls, and every session then
//! gets a full timeout, as after a ZooKeeper leader election.
//!
//! `FaultScenario::Calm` also briefly partitions the primary's host in half of the outages. Commits must resume as soon
//! as the partition ends, even if a replica had considered the primary dead.

use fixtures::rng::Rng;
use mysql_ha_core::model::records::DurabilityMode;

use super::world::World;

/// The maximum commit latency of a healthy primary, in milliseconds.
const PROMPT: u64 = 1_000;

/// The longest brief partition, in milliseconds. It must be shorter than the failsafe window, or the primary would
/// correctly fence itself. Replicas need the rest of the window to resume replication.
const MOMENT: u64 = 600;

/// The longest time an agent takes to reconnect after an outage, in milliseconds. It exceeds the time that the others
/// would wait for a primary that had stopped writing.
const FOUND_AGAIN: u64 = 1_500;

/// The outage schedule and the current outage.
pub(crate) struct Outages {
    rng: Rng,
    next: u64,
    until: Option<u64>,
    is_stalled: bool,
    /// The start and end of the primary's brief partition.
    moment: Option<(u64, u64)>,
    moments: Rng,
    /// When each agent reconnects to ZooKeeper.
    back: Vec<u64>,
    /// Remote fences fail with "access denied", so only the failsafe window prevents a second writer.
    pub(crate) account_refused: bool,
    /// The number of outages so far.
    pub(crate) count: u64,
}

impl Outages {
    /// Uses separate generators, so that a seed's other faults are unaffected.
    pub(crate) fn new(seed: u64, often: bool, hosts: usize) -> Self {
        let mut rng = Rng::new(seed ^ 0x5EED);
        let next = match often || rng.percent(40) {
            true => rng.between(5_000, 15_000),
            false => u64::MAX,
        };
        let account_refused = rng.percent(30);
        let moments = Rng::new(seed ^ 0x40_3E27);
        let back = vec![0; hosts];
        Self {
            rng,
            account_refused,
            next,
            until: None,
            is_stalled: false,
            moment: None,
            moments,
            back,
            count: 0,
        }
    }

    /// Makes the ensemble unreachable.
    pub(crate) fn begin(&mut self, until: u64) {
        (self.until, self.is_stalled) = (Some(until), false);
    }

    pub(crate) fn lasts(&self) -> bool {
        self.until.is_some()
    }

    /// Returns whether the ensemble is stalled. No session expires meanwhile.
    pub(crate) fn is_stalled(&self) -> bool {
        self.lasts() && self.is_stalled
    }
}

impl World {
    /// Starts and ends outages. None continues beyond the time `last`.
    pub(crate) fn outages(&mut self, last: u64) {
        let t = self.t;
        let outages = &mut self.outages;
        if outages.until.is_some_and(|until| t >= until.min(last)) {
            outages.until = None;
            outages.next = t + outages.rng.between(4_000, 12_000);
            outages
                .back
                .iter_mut()
                .for_each(|back| *back = t + outages.rng.between(0, FOUND_AGAIN));
            if outages.is_stalled {
                self.zk.sessions.values_mut().for_each(|heard| *heard = t);
            }
            // If the outage was cut short, cancel a partition that has not begun.
            outages.moment = outages.moment.filter(|(begins, _)| *begins <= t);
            self.log(0, "--- the ensemble is back".into());
        } else if outages.until.is_none() && t >= outages.next && t < last {
            let length = outages.rng.between(200, 9_000);
            outages.until = Some(t + length);
            outages.is_stalled = outages.rng.percent(50);
            outages.count += 1;
            let begins = t + outages.moments.between(0, length);
            let ends = begins + outages.moments.between(50, 700).min(MOMENT);
            outages.moment = outages.moments.percent(50).then_some((begins, ends));
            let how = if outages.is_stalled {
                "stands still"
            } else {
                "cannot be reached"
            };
            self.log(0, format!("--- the whole ensemble {how} for {length} ms"));
        }
    }

    /// Starts and ends the brief partitions of `FaultScenario::Calm`.
    pub(crate) fn moments(&mut self) {
        let t = self.t;
        let Some((begins, ends)) = self.outages.moment else {
            return;
        };
        if t >= ends {
            self.outages.moment = None;
            self.hosts[0].network_cut = false;
            self.log(0, "--- its host is reached again".into());
        } else if t >= begins && !self.hosts[0].network_cut {
            self.hosts[0].network_cut = true;
            self.log(0, format!("--- its host is cut off for {} ms", ends - t));
        }
    }

    /// Whether an agent reaches no member of the ensemble.
    pub(crate) fn without_zookeeper(&self, i: usize) -> bool {
        self.hosts[i].zookeeper_cut || self.outages.lasts() || self.t < self.outages.back[i]
    }

    /// Asserts that ZooKeeper outages cause no failed or blocked write and no role change.
    pub(crate) fn assert_undisturbed(&self) {
        let Some(topology) = self
            .topology()
            .filter(|_| self.plan.durability == DurabilityMode::Lossless)
        else {
            return;
        };
        // Until commits wait for acknowledgements there is no failsafe.
        if topology.durability.degraded || topology.durability.sync.len() < 2 || self.t < 4_000 {
            return;
        }
        assert_eq!(topology.epoch, 1, "a role has changed");
        let primary = &self.servers[0];
        assert!(primary.accepts(), "the primary takes no writes");
        let oldest = primary.waiting.iter().map(|waiting| self.t - waiting.tx.time).max();
        assert!(
            oldest.is_none_or(|age| age < PROMPT + MOMENT),
            "a commit waits for {oldest:?} ms"
        );
    }
}
