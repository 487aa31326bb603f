//! The statistics of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Counters for the final report.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Completed rounds.
    pub(crate) rounds: u32,
    /// Faults by kind.
    pub(crate) faults: BTreeMap<String, u32>,
    /// Faults that kept the primary down for longer than the lease TTL.
    pub(crate) outlasting: u32,
    /// Unplanned role changes.
    pub(crate) failovers: u32,
    /// Failovers to a different server.
    pub(crate) taken_over: u32,
    /// Failovers that did not wait for the lease.
    pub(crate) fast: u32,
    /// Failovers in rounds whose faults should change no role. A stalled test machine also causes these.
    pub(crate) unprovoked: u32,
    /// Completed switchovers.
    pub(crate) switches: u32,
    /// Switchovers that were refused or rolled back.
    pub(crate) refused: u32,
    /// Pauses that were active during a fault.
    pub(crate) pauses: u32,
    /// Transactions that sysbench committed.
    pub(crate) sysbench_transactions: u64,
    /// Writes acknowledged to a client.
    pub(crate) acknowledged: usize,
    /// Acknowledged writes that are missing.
    pub(crate) lost: usize,
    /// Time with two writable servers, excluding the allowed cases below.
    pub(crate) two_writers: Duration,
    /// Overlap within one second after a suspended host resumed.
    pub(crate) thawed: Duration,
    /// Overlap while a host's agent and guard were both down.
    pub(crate) unwatched: Duration,
    /// Overlap within the lease of a primary that a fast takeover replaced.
    pub(crate) deposed: Duration,
    /// Servers rebuilt because of errant transactions or purged binary logs.
    pub(crate) rebuilt: u32,
    /// Servers cloned after the loss of their disk.
    pub(crate) disks_replaced: u32,
    /// Uses of `degrade` to make a clone possible.
    pub(crate) degraded: u32,
    /// Uses of `promote --allow-data-loss`.
    pub(crate) forced: u32,
    /// ZooKeeper leader restarts because the ensemble stalled.
    pub(crate) stood_still: u32,
    /// ZooKeeper servers wiped because of inconsistent data.
    pub(crate) other_data: u32,
    /// Rounds after which the cluster did not recover.
    pub(crate) unhealed: u32,
    /// The longest recovery time after a round's last fault.
    pub(crate) longest_healing: Duration,
    /// Without faults: how often the agents gave each reason for failover readiness.
    pub(crate) readiness: BTreeMap<String, u32>,
}

impl Counters {
    /// Returns whether every guarantee held.
    pub(crate) fn all_kept(&self) -> bool {
        let always_ready = self.readiness.keys().all(|reason| reason == "ready");
        self.lost == 0 && self.two_writers.is_zero() && self.unhealed == 0 && always_ready
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<String> = self
            .faults
            .iter()
            .map(|(kind, count)| format!("{kind} {count}"))
            .collect();
        let ms = |length: Duration| length.as_millis();
        write!(
            out,
            "{} rounds, {} faults ({})\n\
             {} failovers ({} to another server, {} fast, {} without a matching fault)\n\
             {} switchovers ({} more refused or rolled back), {} pauses\n\
             {} sysbench transactions; {} acknowledged writes, {} lost\n\
             {} ms with two writers (allowed: {} ms after a host resumed, {} ms without agent and guard, \
             {} ms after a fast takeover)\n\
             manual repairs: {} clones, {} disks replaced, {} times degraded, {} forced promotions, \
             {} ZooKeeper leader restarts, {} ZooKeeper servers wiped\n\
             longest recovery {:.1} s; {} rounds did not recover",
            self.rounds,
            self.faults.values().sum::<u32>(),
            kinds.join(", "),
            self.failovers,
            self.taken_over,
            self.fast,
            self.unprovoked,
            self.switches,
            self.refused,
            self.pauses,
            self.sysbench_transactions,
            self.acknowledged,
            self.lost,
            ms(self.two_writers),
            ms(self.thawed),
            ms(self.unwatched),
            ms(self.deposed),
            self.rebuilt,
            self.disks_replaced,
            self.degraded,
            self.forced,
            self.stood_still,
            self.other_data,
            self.longest_healing.as_secs_f64(),
            self.unhealed,
        )?;
        self.readiness
            .iter()
            .try_for_each(|(reason, count)| write!(out, "\nfailover readiness: {reason} in {count} samples"))
    }
}
