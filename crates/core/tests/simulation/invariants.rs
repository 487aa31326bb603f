//! Safety and liveness checks.
//!
//! `promote --allow-data-loss` allows exactly two exceptions. Acknowledged writes that the promoted server lacks may be
//! lost, including those that the old primary accepts until it learns of the promotion. If the old primary's lease was
//! *paused*, it may also stay writable until then.
//!
//! After a fast takeover the old primary may be writable until its lease expires, if it and the winner have opted in.
//! It must then acknowledge no commit that the winner lacked at its claim.

use std::collections::BTreeMap;

use mysql_ha_core::model::action::Record;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Lease};

use super::agent::BUDGET;
use super::mysqld::{Tx, to_gtids};
use super::world::{Transactions, World, host_of};

/// The history that the checks need.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) acknowledged: Transactions,
    /// The sync set at the previous tick.
    sync: Vec<String>,
    /// The durability mode recorded when each server was last the primary.
    recorded_mode: BTreeMap<usize, DurabilityMode>,
    /// The latest claimed epoch, and the latest whose primary was published.
    began: u64,
    named: u64,
    /// The lease and the floor a tick ago.
    lease: Option<Lease>,
    floor: GtidSet,
    /// For each epoch, the GTIDs that its claimant knew to be acknowledged.
    expected: BTreeMap<u64, GtidSet>,
    /// The epoch of the paused lease, seen a tick ago.
    paused: Option<u64>,
    /// A forced epoch has begun, and no primary has been published since.
    loss_allowed: bool,
    /// The primary that a forced promotion replaced, until it learns of that.
    deposed: Option<DeposedPrimary>,
    /// Whether `topology` showed a deposed primary a tick ago.
    taking_over: bool,
    /// The primaries that a fast takeover replaced, each with the winner's GTIDs, until they hold `master` again.
    revoked: BTreeMap<usize, GtidSet>,
}

#[derive(Clone, Copy)]
struct DeposedPrimary {
    host: usize,
    /// Its lease was paused, so it may never expire.
    paused: bool,
}

impl History {
    pub(crate) fn acknowledged(&mut self, by: usize, tx: Tx) {
        if let Some(kept) = self.revoked.get(&by) {
            assert!(
                kept.contains(&to_gtids(&[tx].into())),
                "db{} acknowledged {tx:?} after a fast takeover",
                by + 1
            );
        }
        // `async` does not protect writes that an old primary accepts after a promotion.
        let kept = self.recorded_mode.get(&by) != Some(&DurabilityMode::Async);
        if kept && self.deposed.is_none_or(|deposed| deposed.host != by) {
            self.acknowledged.insert(tx);
        }
    }
}

impl World {
    pub(crate) fn check(&mut self) {
        self.epochs();
        self.count_evicted();
        self.end_exemption();
        if let Some((p, mode)) = self
            .primary()
            .zip(self.topology().map(|topology| topology.durability.mode))
        {
            self.seen.recorded_mode.insert(p, mode);
        }
        let exempt = self
            .seen
            .deposed
            .filter(|deposed| deposed.paused)
            .map(|deposed| deposed.host);
        let writable: Vec<usize> = (0..self.plan.hosts)
            .filter(|i| self.servers[*i].accepts() && self.is_watched(*i) && exempt != Some(*i))
            .collect();
        let writers = writable.iter().filter(|i| !self.seen.revoked.contains_key(i));
        assert!(writers.count() < 2, "two servers take writes at once: {writable:?}");
        for server in self.servers.iter().filter(|server| server.accepts()) {
            assert!(
                !server.relaxed && !server.unflushed,
                "db{} is writable with relaxed flushing",
                server.id + 1
            );
            assert!(!server.lacks_rows, "db{} is writable and lacks rows", server.id + 1);
        }
        self.assert_pause_is_respected();
        self.assert_non_sync_members_are_outside();
        self.assert_no_proxy_is_forgotten();
        if self.calm {
            self.assert_undisturbed();
        }
        if self.topology().is_none() {
            return;
        }
        for i in writable {
            let over = self.lease_until(i).is_none_or(|until| self.now(i) >= until);
            let fencing = self.agents[i].fencing.is_some() || self.guards[i].fences();
            assert!(!over || fencing, "db{} takes writes without a lease", i + 1);
        }
        if self.primary().is_none() && self.seen.named == self.seen.began {
            // The primary may have failed before writing its history record, and a restarted agent cannot complete it.
            self.seen.expected.remove(&self.seen.began);
        }
        if let Some(p) = self.primary().filter(|_| self.seen.began > self.seen.named) {
            self.seen.named = self.seen.began;
            self.promotions += 1;
            let loss_allowed = std::mem::take(&mut self.seen.loss_allowed);
            if self.is_standby() {
                return;
            }
            if loss_allowed {
                let executed = &self.servers[p].executed.all;
                self.seen.acknowledged.retain(|tx| executed.contains(tx));
            }
            self.assert_nothing_lost(p);
        }
    }

    /// Returns true if this host has supervised its server for long enough to fence it. A restarted agent needs a
    /// moment, and a suspended server is fenced within a second of resuming (`docs/internals/protocol.md#guarantees`).
    pub(crate) fn is_watched(&self, i: usize) -> bool {
        let long = |since: u64| self.t - since.max(self.hosts[i].thawed) > 2 * BUDGET;
        let (agent, guard) = (&self.agents[i], &self.guards[i]);
        (agent.works() && long(agent.since_work)) || (guard.works() && long(guard.since))
    }

    /// Returns the agent's lease deadline, or the lease file's if the agent is down or stalled.
    fn lease_until(&self, i: usize) -> Option<mysql_ha_core::model::time::Moment> {
        let agent = &self.agents[i];
        if agent.works() {
            return agent.deadline().or(agent.inherited_until);
        }
        self.hosts[i].lease_file.as_ref()?.until
    }

    /// Asserts that a replica that acknowledges the primary's commits is in the recorded sync set.
    pub(crate) fn assert_in_sync_set(&self, by: usize, source: usize) {
        let Some(topology) = self.topology().filter(|_| self.primary() == Some(source)) else {
            return;
        };
        let durability = &topology.durability;
        let counts = durability.mode != DurabilityMode::Lossless || durability.degraded;
        let member = durability.sync.contains(&format!("db{}", by + 1));
        assert!(
            counts || member,
            "db{} acknowledges and is not in S: {:?}",
            by + 1,
            durability.sync
        );
    }

    /// Asserts that a clone drops the data of neither the primary nor a replica that the sync set relies on.
    pub(crate) fn assert_data_is_dispensable(&self, i: usize) {
        assert_ne!(self.primary(), Some(i), "a clone drops the primary's data");
        let durability = &self.topology().unwrap().durability;
        let is_strict = durability.mode == DurabilityMode::Lossless && !durability.degraded;
        let is_member = durability.sync.iter().any(|name| host_of(name) == i);
        assert!(
            !(is_strict && is_member),
            "a clone drops the data of db{}, which is in the sync set",
            i + 1
        );
    }

    fn count_evicted(&mut self) {
        let Some(durability) = self.topology().map(|topology| &topology.durability) else {
            return;
        };
        let left = |name: &&String| !durability.sync.contains(name) && durability.evicted.contains_key(*name);
        let (left, sync) = (self.seen.sync.iter().filter(left).count(), durability.sync.clone());
        self.evicted += u64::try_from(left).unwrap();
        self.seen.sync = sync;
    }

    /// Tracks new epochs and the state just before each.
    fn epochs(&mut self) {
        let Some(topology) = self.topology() else { return };
        let (epoch, forced, floor) = (topology.epoch, topology.forced, topology.durability.floor.clone());
        assert!(
            epoch >= self.seen.began,
            "the epoch went back from {} to {epoch}",
            self.seen.began
        );
        let taking_over = topology.primary.is_none() && topology.reason == Reason::FastTakeover;
        let (lease, master) = (self.lease().cloned(), self.master());
        let is_standby = self.is_standby();
        let seen = &mut self.seen;
        if epoch > seen.began {
            seen.began = epoch;
            let opted_in = |host: &usize| self.plan.fast_takeover.contains(host);
            let skipped_wait = lease
                .as_ref()
                .is_some_and(|lease| lease.writes_enabled && opted_in(&host_of(&lease.name)));
            let old = seen.lease.as_ref().map(|before| host_of(&before.name)).filter(opted_in);
            if let Some(old) = old.filter(|_| seen.taking_over && skipped_wait) {
                seen.revoked.insert(old, floor.clone());
            }
            // A standby's next leader gets from the source what it lacks.
            if let Some(before) = seen.lease.as_ref().filter(|_| !is_standby) {
                seen.expected.insert(epoch, before.watermark.union(&seen.floor));
            }
            if forced == Some(epoch) {
                seen.loss_allowed = true;
                let before = seen.lease.as_ref().filter(|lease| !lease.released);
                seen.deposed = before.map(|lease| DeposedPrimary {
                    host: host_of(&lease.name),
                    paused: lease.paused.is_some(),
                });
            }
        }
        seen.revoked.retain(|host, _| Some(*host) != master);
        (seen.lease, seen.floor, seen.taking_over) = (lease, floor, taking_over);
    }

    /// Ends the exemption of a forcibly replaced primary once it is a replica or the primary again.
    fn end_exemption(&mut self) {
        let Some(DeposedPrimary { host: i, .. }) = self.seen.deposed else {
            return;
        };
        let primary = self.primary();
        let replicates = self.servers[i]
            .channel
            .as_ref()
            .is_some_and(|channel| Some(channel.source) == primary);
        if primary == Some(i) || (replicates && self.servers[i].super_read_only) {
            self.seen.deposed = None;
        }
    }

    fn assert_nothing_lost(&mut self, i: usize) {
        let server = &self.servers[i];
        // Use the recorded mode, not the configured one.
        if self
            .topology()
            .is_some_and(|topology| topology.durability.mode == DurabilityMode::Async)
        {
            let kept: Transactions = self
                .seen
                .acknowledged
                .intersection(&server.executed.all)
                .copied()
                .collect();
            self.seen.acknowledged = kept;
            return;
        }
        let lost: Vec<_> = self
            .seen
            .acknowledged
            .iter()
            .filter(|tx| !server.executed.all.contains(tx))
            .collect();
        assert!(
            lost.is_empty(),
            "acknowledged and not on the new primary db{}: {lost:?}",
            i + 1
        );
    }

    /// The history of a promotion lists every transaction known to be lost (`docs/internals/protocol.md#guarantees`).
    fn assert_losses_are_listed(&self) {
        for node in self.zk.nodes.values() {
            let Record::History(history) = &node.record else {
                continue;
            };
            let Some(expected) = self.seen.expected.get(&history.epoch) else {
                continue;
            };
            let unlisted = expected.subtract(&history.executed).subtract(&history.lost);
            assert!(
                unlisted.is_empty(),
                "epoch {}: {unlisted} was lost and is not listed",
                history.epoch
            );
        }
    }

    /// Asserts that only an operator command starts an epoch during an indefinite pause.
    fn assert_pause_is_respected(&mut self) {
        let Some(lease) = self.lease() else { return };
        let carries = lease.paused.is_some() && !lease.released;
        let over = lease.ttl_ms < Lease::FOREVER_MS; // the pause may have expired
        let epoch = lease.epoch;
        let Some(topology) = self.topology() else { return };
        let manual = [
            Reason::Switchover,
            Reason::SwitchoverUndone,
            Reason::ManualPromotion,
            Reason::Forced,
        ];
        let asked = manual.contains(&topology.reason) || topology.reason == Reason::SiteSwitchover;
        let began = topology.epoch;
        if let Some(paused) = self.seen.paused {
            assert!(began == paused || asked, "epoch {began} began by itself during a pause");
        }
        self.seen.paused = (carries && !over && epoch == began).then_some(epoch);
    }

    /// Returns whether there is one primary, and every server without errant transactions replicates from it, or
    /// from its `replica.source`.
    pub(crate) fn healed(&mut self) -> bool {
        let Some(p) = self.primary().filter(|p| self.servers[*p].accepts()) else {
            return false;
        };
        let replicates = |i: usize| {
            let server = &self.servers[i];
            let named = !self.agents[i].server.errant.is_empty();
            // Include transactions that were received but not applied.
            let extra = || {
                let mut held = server.executed.all.union(&server.retrieved.all);
                held.any(|tx| !self.servers[p].executed.all.contains(tx))
            };
            let channel = server.channel.as_ref();
            let source = self.expected_source(i, p);
            let runs = channel.is_some_and(|channel| channel.source == source && channel.connected && channel.sql);
            let caught_up = server.executed.all.len() + 5 >= self.servers[p].executed.all.len();
            let flushes = !server.relaxed && !server.unflushed;
            server.super_read_only && flushes && ((runs && caught_up && !named) || (named && extra()))
        };
        let healed = (0..self.plan.hosts).all(|i| (i == p || replicates(i)) && self.hosts[i].proxy_drained.is_none());
        if healed {
            self.assert_nothing_lost(p);
            self.assert_losses_are_listed();
        }
        healed
    }
}
