//! Counts the sequential round trips for which a role change stops writes (`docs/internals/benchmarks.md#round-trips`).
//!
//! The controller decides what is sent, and in which order. The costs of the remote steps are assumptions, given below.

use std::cell::Cell;
use std::time::Duration;

use mysql_ha_core::model::records::{DurabilityMode, Mode, Progress};

use super::plan::Plan;
use super::script::run;
use super::world::World;

/// The round trips until every agent sees a ZooKeeper write that was sent through a follower.
pub(crate) const WRITE: u64 = 2;
/// The round trips for an agent to log in to another server and read its GTIDs.
pub(crate) const COMPARISON: u64 = 7;
/// The round trips until a server's greeting shows that it is not frozen.
pub(crate) const GREETING: u64 = 2;
/// The round trips from `START REPLICA` until the source sends transactions.
pub(crate) const ATTACH: u64 = 16;

impl World {
    /// Returns a random delay in milliseconds. While round trips are counted, returns the shortest.
    pub(crate) fn delay(&mut self, least: u64, most: u64) -> u64 {
        if self.round_trip.is_some() {
            least
        } else {
            self.rng.between(least, most)
        }
    }

    /// Converts round trips to milliseconds.
    pub(crate) fn latency(&self, round_trips: u64) -> u64 {
        round_trips * self.round_trip.unwrap_or(0)
    }

    /// Returns whether db1 has a published successor whose next commit would be acknowledged without delay.
    fn successor_can_commit(&self) -> bool {
        let Some(primary) = self.primary().filter(|primary| *primary != 0) else {
            return false;
        };
        let attached = self
            .servers
            .iter()
            .filter_map(|server| server.channel.as_ref())
            .filter(|channel| {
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
        || Plan {
            hosts,
            k,
            modes: modes(),
            ..Plan::three_hosts(DurabilityMode::Lossless)
        },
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

/// The release, the claim and the publication.
#[test]
fn switchover() {
    for (hosts, k) in [(3, 1), (5, 2)] {
        assert_eq!(round_trips(hosts, k, |w| w.ask_for_a_switchover(1)), 3 * WRITE);
    }
}

/// The primary needs two of its three replicas, so the target's two attach only after the release.
#[test]
fn switchover_without_spare_replicas() {
    assert_eq!(
        round_trips(4, 2, |w| w.ask_for_a_switchover(1)),
        WRITE + GREETING + ATTACH
    );
}

/// Runs `script` once db3 replicates from db2, the target of a switchover, while db1 is still writable.
/// See `docs/internals/hazards.md#31-early-attach`.
fn after_early_attach(script: impl Fn(&mut World)) {
    run(
        || Plan::three_hosts(DurabilityMode::Lossless),
        |w| {
            // A drain gets half of the timeout.
            w.ask_for_a_switchover_within(1, 8_000);
            w.run_until("db3 replicates from db2", |w| w.source(2) == Some(1));
            assert!(w.servers[0].accepts());
            script(w);
        },
    );
}

#[test]
fn commits_resume_without_degrading_if_the_target_fails_after_an_early_attach() {
    for fault in [World::crash_mysqld, World::cut_power] {
        after_early_attach(|w| {
            fault(w, 1);
            let (tx, _) = w.servers[0].commit(w.t, true).expect("db1 is writable");
            w.run_until("the commit returns", |w| w.servers[0].executed.all.contains(&tx));
            assert!(w.servers[2].has_received(tx) && !w.topology().unwrap().durability.degraded);
            assert_eq!(w.epoch(), 1);
        });
    }
}

#[test]
fn early_replica_returns_during_a_long_drain() {
    after_early_attach(|w| {
        w.servers[0].transaction_until = w.t + 5_000;
        w.agents[0].config.drain_timeout = Duration::from_secs(5);
        w.run_until("db3 is back", |w| w.source(2) == Some(0));
        assert!(w.servers[0].accepts());
        assert_eq!(w.run_until_replaced(0), 1);
    });
}

#[test]
fn primary_fails_after_an_early_attach() {
    for fault in [World::crash_mysqld, World::cut_power] {
        after_early_attach(|w| {
            let (tx, _) = w.servers[0].commit(w.t, true).expect("db1 is writable");
            w.run_until("the commit returns", |w| w.servers[0].executed.all.contains(&tx));
            fault(w, 0);
            let primary = w.run_until_replaced(0);
            assert!(w.servers[primary].executed.all.contains(&tx));
        });
    }
}

#[test]
fn early_replica_returns_and_stays_readable_after_a_refusal() {
    after_early_attach(|w| {
        w.run_for(100);
        w.agents[1].config.priority = 0;
        w.agents[1].schedule.request();
        w.assert_for(2_000, "db3 is readable and in the sync set", |w| {
            w.is_readable(2) && w.in_sync_set(2)
        });
        assert_eq!(
            (w.switchover_progress(), w.source(2)),
            (Some(Progress::Refused), Some(0))
        );
    });
}
