//! Non-sync and cascading replicas (`docs/guides/non-sync-replicas.md`): their random settings, invariants and scripts.

use fixtures::rng::Rng;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, MemberState, Mode};

use self::ReplicaKeys::{Cascade, NonSync, Sync};
use super::ensemble::T;
use super::plan::{Plan, below};
use super::script::run;
use super::world::{World, host_of};

/// A host's `replica.sync` and `replica.source`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaKeys {
    Sync,
    NonSync,
    Cascade(usize),
}

impl ReplicaKeys {
    /// The sources of several hosts may form a cycle.
    fn random(rng: &mut Rng, host: usize, hosts: usize) -> Self {
        let source = below(rng, hosts);
        if source == host || rng.percent(30) {
            Self::NonSync
        } else {
            Self::Cascade(source)
        }
    }

    pub(crate) fn source(self) -> Option<usize> {
        if let Self::Cascade(source) = self {
            Some(source)
        } else {
            None
        }
    }
}

impl Plan {
    /// Like `mixed` or `absences`, with one non-sync replica among three hosts, or two among five.
    pub(crate) fn non_sync(rng: &mut Rng) -> Self {
        let plan = if rng.percent(30) {
            Self::absences(rng)
        } else {
            Self::mixed(rng)
        };
        let hosts = if rng.percent(75) { 5 } else { 3 };
        let modes = (0..hosts)
            .map(|host| plan.modes.get(host).copied().unwrap_or(Mode::Automatic))
            .collect();
        let keys = |host| {
            if host > hosts / 2 {
                ReplicaKeys::random(rng, host, hosts)
            } else {
                ReplicaKeys::Sync
            }
        };
        let replicas = (0..hosts).map(keys).collect();
        Self {
            hosts,
            modes,
            replicas,
            k: plan.k.min(if hosts == 5 { 2 } else { 1 }),
            ..plan
        }
    }

    pub(crate) fn keys(&self, host: usize) -> ReplicaKeys {
        self.replicas.get(host).copied().unwrap_or(ReplicaKeys::Sync)
    }
}

impl World {
    /// Starts most non-sync replicas as an operator would have set them up. The others acknowledge the primary.
    pub(crate) fn set_up_non_sync_replicas(&mut self, seed: u64) {
        for i in 0..self.plan.hosts {
            if self.plan.keys(i) == ReplicaKeys::Sync || seed % 8 == 7 {
                continue;
            }
            let source = self.plan.keys(i).source().filter(|source| *source < i).unwrap_or(0);
            let server = &mut self.servers[i];
            server.replica_enabled = false;
            server.point_at(source, &server.user.clone());
        }
    }

    /// Sometimes changes the keys of any host but db1 and db2, so that the cluster keeps two sync members.
    pub(crate) fn edit_replica_keys(&mut self) {
        if self.plan.replicas.is_empty() || !self.t.is_multiple_of(1_000) || !self.more.percent(10) {
            return;
        }
        let hosts = self.plan.hosts;
        let i = 2 + below(&mut self.more, hosts - 2);
        let keys = if self.more.percent(40) {
            ReplicaKeys::Sync
        } else {
            ReplicaKeys::random(&mut self.more, i, hosts)
        };
        self.reload_replica_keys(i, keys);
    }

    pub(crate) fn reload_replica_keys(&mut self, i: usize, keys: ReplicaKeys) {
        self.log(i, format!("--- reloads {keys:?}"));
        self.plan.replicas[i] = keys;
        let config = &mut self.agents[i].config;
        config.non_sync = keys != ReplicaKeys::Sync;
        config.replica_source = keys.source().map(|source| format!("db{}", source + 1));
    }

    /// Returns the source that host `i` must end up with, once there are no faults.
    pub(crate) fn expected_source(&self, i: usize, primary: usize) -> usize {
        let source_of = |host: &usize| self.plan.keys(*host).source();
        let in_cycle = std::iter::successors(source_of(&i), source_of)
            .take(self.plan.hosts)
            .any(|host| host == i);
        // A former primary unlocks an evicted account only when it is the primary again
        // (`docs/guides/non-sync-replicas.md`).
        let name = |host: usize| format!("db{}", host + 1);
        let is_locked = |source| {
            self.topology()
                .is_some_and(|topology| topology.durability.is_locked_at(&name(i), &name(source)))
        };
        let is_usable =
            |source: &usize| !in_cycle && !self.in_sync_set(i) && !self.is_diverged(*source) && !is_locked(*source);
        source_of(&i).filter(is_usable).unwrap_or(primary)
    }

    /// Asserts that a member that `topology` marks as non-sync is outside the sync set and cannot acknowledge.
    pub(crate) fn assert_non_sync_members_are_outside(&self) {
        let members = self.topology().into_iter().flat_map(|topology| &topology.members);
        for i in members
            .filter(|(_, member)| member.non_sync)
            .map(|(name, _)| host_of(name))
        {
            assert!(!self.in_sync_set(i), "db{} is non-sync and in the sync set", i + 1);
            let channel = self.servers[i].channel.as_ref().filter(|_| self.servers[i].up);
            let acknowledges = channel.is_some_and(|channel| channel.io && channel.acknowledges);
            assert!(!acknowledges, "db{} is non-sync and acknowledges", i + 1);
        }
    }

    pub(crate) fn in_sync_set(&self, i: usize) -> bool {
        self.topology()
            .is_some_and(|topology| topology.durability.sync.iter().any(|name| host_of(name) == i))
    }

    pub(crate) fn is_readable(&self, i: usize) -> bool {
        self.topology()
            .is_some_and(|topology| topology.members[&format!("db{}", i + 1)].state == MemberState::Read)
    }

    /// Runs until a server other than `old` is writable, and returns it.
    #[track_caller]
    pub(crate) fn run_until_replaced(&mut self, old: usize) -> usize {
        self.run_until("a new primary", |w| w.primary().is_some_and(|primary| primary != old));
        self.primary().unwrap()
    }
}

fn lossless(replicas: &[ReplicaKeys]) -> Plan {
    let (hosts, replicas) = (replicas.len(), replicas.to_vec());
    Plan {
        hosts,
        modes: vec![Mode::Automatic; hosts],
        replicas,
        ..Plan::three_hosts(DurabilityMode::Lossless)
    }
}

/// db4 is non-sync, and db5 cascades from it.
fn remote_site() -> Plan {
    lossless(&[Sync, Sync, Sync, NonSync, Cascade(3)])
}

#[test]
fn absent_replicas_block_neither_a_fast_takeover_nor_degrading() {
    run(
        || Plan {
            fast_takeover: vec![0, 1, 2],
            ..lossless(&[Sync, Sync, NonSync])
        },
        |w| {
            w.cut_power(2);
            w.run_for(2 * T);
            w.cut_power(0);
            assert_eq!(w.run_until_replaced(0), 1);
            assert_eq!(w.topology().unwrap().reason, Reason::FastTakeover);
            w.run_until("it degrades", |w| w.topology().unwrap().durability.degraded);
        },
    );
}

#[test]
fn replica_is_promoted_only_by_name() {
    run(remote_site, |w| {
        (0..3).for_each(|i| w.cut_power(i));
        w.run_until("the primary is lost", |w| w.primary().is_none());
        w.assert_for(2 * T, "nobody is promoted", |w| w.epoch() == 1);
        w.promote(4, true);
        assert_eq!(w.run_until_replaced(0), 4);
        w.run_until("its former source replicates from it", |w| w.source(3) == Some(4));
    });
}

#[test]
fn cascade_can_be_the_target_of_a_switchover() {
    run(remote_site, |w| {
        w.ask_for_a_switchover(4);
        assert_eq!(w.run_until_replaced(0), 4);
        w.run_for(1_000);
        w.ask_for_a_switchover(1);
        assert_eq!(w.run_until_replaced(4), 1);
        w.run_until("it cascades again", |w| w.source(4) == Some(3) && !w.in_sync_set(4));
    });
}

#[test]
fn cascade_is_untouched_by_a_failover_and_a_switchover() {
    run(remote_site, |w| {
        let untouched = |w: &World| w.source(4) == Some(3) && w.is_readable(4);
        // Otherwise db4 could be ahead of the voters.
        w.partition(0, 3);
        w.run_for(500);
        w.cut_power(0);
        w.assert_for(3 * T, "db5 keeps its source", untouched);
        let primary = w.primary().unwrap();
        w.ask_for_a_switchover(3 - primary);
        w.assert_for(2 * T, "db5 keeps its source", untouched);
        assert_eq!(w.primary(), Some(3 - primary));
    });
}

#[test]
fn cascade_falls_back_and_returns() {
    let is_ahead = |w: &World, i: usize, of: usize| !w.servers[of].executed.all.is_superset(&w.servers[i].executed.all);
    run(remote_site, |w| {
        w.crash_mysqld(3);
        w.run_until("db5 falls back", |w| w.source(4) == Some(0));
        w.run_for(1_000);
        w.restart_mysqld(3);
        w.run_until("db4 has caught up", |w| !is_ahead(w, 0, 3));
        // db5 gets ahead of its source, which must not look like errant transactions.
        w.servers[3].stalled = true;
        w.run_until("db5 returns", |w| w.source(4) == Some(3));
        assert!(is_ahead(w, 4, 3));
        assert!(!w.is_diverged(4));
    });
}

#[test]
fn cascade_does_not_return_to_a_source_that_it_cannot_reach() {
    run(remote_site, |w| {
        w.partition(3, 4);
        w.run_until("db5 falls back", |w| w.source(4) == Some(0));
        w.assert_for(70_000, "db5 stays on the primary", |w| w.source(4) == Some(0));
        w.apart = None;
        w.run_for(31_000);
        assert_eq!(w.source(4), Some(3), "the next attempt succeeds");
    });
}

/// See `docs/internals/hazards.md#26-replica-ahead-of-the-winner` and `docs/internals/hazards.md#27-unsound-cascade`.
#[test]
fn replicas_that_are_ahead_of_the_winner_are_reported() {
    let plan = || Plan { k: 2, ..remote_site() };
    run(plan, |w| {
        // Only the remote site receives the last commits, which nobody acknowledges.
        w.hosts[1].network_cut = true;
        w.hosts[2].network_cut = true;
        let (tx, _) = w.servers[0].commit(w.t, true).unwrap();
        w.run_until("db5 has it", |w| w.servers[4].has_received(tx));
        w.crash_mysqld(0);
        (w.hosts[1].network_cut, w.hosts[2].network_cut) = (false, false);
        assert!(w.run_until_replaced(0) < 3);
        w.run_until("both are reported", |w| {
            (3..5).all(|i| w.is_diverged(i) && !w.is_readable(i))
        });
    });
}

/// See `docs/internals/hazards.md#25-early-exit-from-the-quorum`.
#[test]
fn member_votes_until_it_has_left_the_sync_set() {
    run(
        || lossless(&[Sync; 3]),
        |w| {
            // Only db3 acknowledges the last writes, so it cannot leave yet.
            w.partition(0, 1);
            w.run_for(500);
            w.reload_replica_keys(2, Cascade(1));
            w.run_for(500);
            assert!(w.in_sync_set(2));
            w.crash_mysqld(0);
            assert_eq!(w.run_until_replaced(0), 1);
        },
    );
}

#[test]
fn member_leaves_and_rejoins_the_sync_set() {
    run(
        // The only remote member is the whole sync set, so the local one must replace it first.
        || Plan {
            zones: vec!["a", "a", "b"],
            ..lossless(&[Sync; 3])
        },
        |w| {
            w.run_until("db2 leaves for its zone", |w| !w.in_sync_set(1));
            w.reload_replica_keys(2, Cascade(1));
            w.run_until("db3 cascades", |w| w.source(2) == Some(1));
            assert!(w.in_sync_set(1) && !w.in_sync_set(2) && !w.topology().unwrap().durability.degraded);
            w.reload_replica_keys(2, Sync);
            w.run_until("db3 is back", |w| w.source(2) == Some(0) && w.in_sync_set(2));
        },
    );
}

#[test]
fn members_of_a_cycle_use_the_primary() {
    run(remote_site, |w| {
        w.reload_replica_keys(3, Cascade(4));
        let direct = |w: &World| w.source(3) == Some(0) && w.source(4) == Some(0);
        w.run_until("both use the primary", direct);
        w.run_for(1_000);
        w.assert_for(T, "both use the primary", direct);
    });
}
