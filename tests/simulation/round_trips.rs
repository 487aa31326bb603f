//! Counts the sequential round trips for which a role change stops writes (`docs/round-trips.md`).
//!
//! The controller decides what is sent, and in which order. The costs of the remote steps are assumptions, given below.

use std::cell::Cell;

use mysql_ha_agent::model::records::{DurabilityMode, Mode};

use super::plan::Plan;
use super::script::run;
use super::world::World;

/// The round trips until every agent sees a ZooKeeper write that was sent through a follower.
pub(crate) const WRITE: u64 = 2;
/// The round trips for an agent to log in to another server and read its GTIDs.
pub(crate) const COMPARISON: u64 = 7;
/// The round trips from `START REPLICA` until the source sends transactions.
pub(crate) const ATTACH: u64 = 16;

impl World {
    /// Returns a random delay in milliseconds. While round trips are counted, returns the shortest.
    pub(crate) fn delay(&mut self, least: u64, most: u64) -> u64 {
        if self.round_trip.is_some() { least } else { self.rng.between(least, most) }
    }

    /// Converts round trips to milliseconds.
    pub(crate) fn latency(&self, round_trips: u64) -> u64 {
        round_trips * self.round_trip.unwrap_or(0)
    }

    /// Returns whether db1 has a published successor whose next commit would be acknowledged without delay.
    fn successor_can_commit(&self) -> bool {
        let Some(primary) = self.primary().filter(|primary| *primary != 0) else { return false };
        let attached = self.servers.iter().filter_map(|server| server.channel.as_ref()).filter(|channel| {
            channel.source == primary && channel.io && channel.acknowledges && self.t >= channel.first_arrival
        });
        attached.count() >= usize::try_from(self.plan.k).unwrap()
    }
}

/// Returns the shortest time without a primary that can commit, in milliseconds. Other runs waited for a renewal.
fn downtime(hosts: usize, k: u32, round_trip: u64, cause: fn(&mut World)) -> u64 {
    let shortest = Cell::new(u64::MAX);
    let modes = || vec![Mode::Automatic; hosts];
    run(
        || Plan { hosts, k, modes: modes(), ..Plan::three_hosts(DurabilityMode::Lossless) },
        |w| {
            w.round_trip = Some(round_trip);
            cause(w);
            w.run_until("db1 stops accepting writes", |w| !w.servers[0].accepts());
            let stopped = w.t;
            w.run_until("the new primary can commit", World::successor_can_commit);
            shortest.set(shortest.get().min(w.t - stopped));
        },
    );
    shortest.get()
}

/// Measures with two round trip times, so that the local work cancels out.
fn round_trips(hosts: usize, k: u32, cause: fn(&mut World)) -> u64 {
    let [near, far] = [10, 30].map(|round_trip| downtime(hosts, k, round_trip, cause));
    println!("{near} ms with a round trip of 10 ms, {far} ms with one of 30 ms");
    (far - near) / 20
}

/// The release, the votes, the claim and the replica's login.
#[test]
fn crash() {
    assert_eq!(round_trips(3, 1, |w| w.crash_mysqld(0)), 3 * WRITE + ATTACH);
}

/// The release and the replica's login.
#[test]
fn switchover() {
    assert_eq!(round_trips(3, 1, |w| w.ask_for_a_switchover(1)), WRITE + ATTACH);
}
