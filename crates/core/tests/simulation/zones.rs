//! Five hosts in three zones. Whole zones crash or are partitioned, usually the primary's.
//!
//! Half of these runs have no other fault. In those, another zone must take over automatically if the sync set excluded
//! the primary's zone when it failed (`docs/internals/protocol.md#zones`).

use fixtures::rng::Rng;
use mysql_ha_core::model::records::Topology;

use super::ensemble::T;
use super::plan::below;
use super::world::{FAULTS_END, World, host_of};

/// Each host's zone.
pub(crate) const ZONES: [&str; 5] = ["a", "a", "b", "b", "c"];

/// The failover deadline in milliseconds. It covers lease and session expiry, votes and a failed remote fence.
const TAKE_OVER: u64 = 3 * T;

/// The schedule of zone failures.
pub(crate) struct ZoneFailures {
    rng: Rng,
    next: u64,
    /// The epoch and zone that failed, and the deadline for another zone to take over.
    due: Option<(u64, &'static str, u64)>,
    /// The number of required zone failovers that completed in time.
    pub(crate) kept: u64,
}

impl ZoneFailures {
    /// Uses a separate generator, so that a seed's other faults are unaffected.
    pub(crate) fn new(seed: u64, zones: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0x2008);
        let next = if zones { rng.between(7_000, 14_000) } else { u64::MAX };
        Self {
            rng,
            next,
            due: None,
            kept: 0,
        }
    }
}

impl World {
    /// Checks the pending zone failover, and injects the next zone failure when due.
    pub(crate) fn zones(&mut self) {
        self.another_zone_takes_over();
        if self.t < self.zones.next || self.t >= FAULTS_END {
            return;
        }
        let (t, rng) = (self.t, &mut self.zones.rng);
        let (of_primary, dies) = (rng.percent(70), rng.percent(60));
        let any = below(rng, ZONES.len());
        let until = t + rng.between(1_000, 4 * TAKE_OVER);
        self.zones.next = until + self.zones.rng.between(8_000, 14_000);
        let zone = ZONES[self.primary().filter(|_| of_primary).unwrap_or(any)];
        let guaranteed = self.plan.quiet
            && until > t + TAKE_OVER
            && self.primary().is_some_and(|primary| ZONES[primary] == zone)
            && self.topology().is_some_and(|topology| survives_loss_of(topology, zone));
        if guaranteed {
            let epoch = self.topology().map_or(0, |topology| topology.epoch);
            self.zones.due = Some((epoch, zone, t + TAKE_OVER));
        }
        for i in (0..ZONES.len()).filter(|i| ZONES[*i] == zone) {
            if dies {
                self.host_dies(i, until);
            } else {
                (self.hosts[i].zookeeper_cut, self.hosts[i].network_cut) = (true, true);
                self.hosts[i].back.network = Some(until);
            }
        }
        let how = if dies { "dies" } else { "is cut off" };
        self.log(
            0,
            format!("--- zone {zone} {how} for {} ms, guaranteed: {guaranteed}", until - t),
        );
    }

    fn another_zone_takes_over(&mut self) {
        let Some((epoch, zone, by)) = self.zones.due else {
            return;
        };
        let primary = self.primary().filter(|primary| ZONES[*primary] != zone);
        if primary.is_some_and(|primary| self.servers[primary].accepts()) {
            self.zones.due = None;
            self.zones.kept += 1;
            return;
        }
        assert!(
            self.t < by,
            "zone {zone} was lost in epoch {epoch}, and no other zone has taken over"
        );
    }
}

/// Returns whether every acknowledged write is on a server outside the zone.
fn survives_loss_of(topology: &Topology, zone: &str) -> bool {
    let durability = &topology.durability;
    !durability.degraded
        && !durability.sync.is_empty()
        && durability.sync.iter().all(|name| ZONES[host_of(name)] != zone)
}
