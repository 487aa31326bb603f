//! A simulated MySQL server: binary log, relay log, applier, semi-sync, read-only, crashes and restarts.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mysql_ha_core::health::ack_monitor::Sample;
use mysql_ha_core::model::facts::{
    AckCounters, Channel, IoThread, SemiSync, SemiSyncReplica, SemiSyncSource, ServerFacts,
};
use mysql_ha_core::model::gtid::GtidSet;

use super::clone::CloneJob;
use super::throughput::{SMALL, Speeds, advance, per_tick};
use super::world::TICK;

/// The size of a row, for counting the applier's row operations.
const ROW_BYTES: u64 = 100;

/// A transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tx {
    /// The server that first committed it.
    origin: usize,
    number: u32,
    /// When the commit began, in milliseconds.
    pub(crate) time: u64,
    pub(crate) bytes: u64,
}

/// A grow-only set of transactions. Its `GtidSet` is cached by length.
#[derive(Default)]
pub(crate) struct Set {
    pub(crate) all: BTreeSet<Tx>,
    cached: RefCell<(usize, GtidSet)>,
}

impl Set {
    pub(crate) fn insert(&mut self, tx: Tx) {
        self.all.insert(tx);
    }

    pub(crate) fn gtids(&self) -> GtidSet {
        let mut cached = self.cached.borrow_mut();
        if cached.0 != self.all.len() {
            *cached = (self.all.len(), to_gtids(&self.all));
        }
        cached.1.clone()
    }
}

pub(crate) fn to_gtids(all: &BTreeSet<Tx>) -> GtidSet {
    let mut text = String::new();
    let mut run: Option<(usize, u32, u32)> = None;
    let write = |text: &mut String, (host, from, to): (usize, u32, u32)| {
        text.push_str(&format!("{}:{from}-{to},", uuid(host)));
    };
    for &Tx {
        origin: host,
        number: n,
        ..
    } in all
    {
        run = match run {
            Some((h, from, to)) if h == host && n == to + 1 => Some((h, from, n)),
            other => {
                other.into_iter().for_each(|run| write(&mut text, run));
                Some((host, n, n))
            }
        };
    }
    run.into_iter().for_each(|run| write(&mut text, run));
    text.parse().unwrap()
}

/// The most hosts of a site. In a [`World`](super::world::World), the indexes from here on are the other site's.
pub(crate) const SITE: usize = 5;

/// Converts between a site's host indexes and the ids of both sites, in either direction. `first` is the site's first
/// id.
pub(crate) fn shift(host: usize, first: usize) -> usize {
    (host + first) % (2 * SITE)
}

pub(crate) fn uuid(id: usize) -> String {
    format!("00000000-0000-0000-0000-00000000000{:x}", id + 1)
}

pub(crate) fn address(id: usize) -> String {
    format!("db{}:3306", id + 1)
}

pub(crate) struct Replication {
    pub(crate) source: usize,
    pub(crate) io: bool,
    pub(crate) sql: bool,
    pub(crate) connected: bool,
    /// The IO thread was started with semi-sync enabled.
    pub(crate) acknowledges: bool,
    /// The read position in the source's log.
    pub(crate) position: usize,
    /// It has passed the source's [`Mysqld::renamed_at`].
    pub(crate) has_renamed_log: bool,
    /// How many bytes of the transaction at `position` have arrived. A new connection starts it again.
    pub(crate) partial: u64,
    /// No transaction arrives before this time: the source is searching its binary logs.
    pub(crate) first_arrival: u64,
    /// The source incarnation that accepted this connection. The connection survives short stalls and partitions.
    pub(crate) readmit: Option<u32>,
    /// Why the IO thread has stopped. Starting the thread or mysqld clears the error.
    pub(crate) io_error: String,
    /// The account used to connect.
    pub(crate) user: String,
}

/// A commit that waits for the disk or for acknowledgements. `client` says whether a client still waits for the result.
pub(crate) struct Waiting {
    pub(crate) tx: Tx,
    /// Its position in the binary log, once it has been written and synced.
    at: Option<usize>,
    pub(crate) client: bool,
    /// The replicas that have acknowledged it.
    by: BTreeSet<usize>,
}

pub(crate) struct Mysqld {
    pub(crate) id: usize,
    pub(crate) up: bool,
    pub(crate) frozen: bool,
    pub(crate) incarnation: u32,
    pub(crate) super_read_only: bool,
    pub(crate) offline: bool,
    /// A `SET GLOBAL super_read_only=ON` waits for commits and keeps new ones waiting.
    pub(crate) disabling_writes: bool,
    /// That statement belongs to a containment. It outlasts its fence, and takes effect when the commits have ended.
    pub(crate) is_held: bool,
    /// Until when a client has an open transaction.
    pub(crate) transaction_until: u64,
    /// A long statement would block read-only.
    pub(crate) long_statement: bool,
    /// The server would restart read-only.
    pub(crate) persisted_read_only: bool,
    /// An operator has started the applier with `UNTIL`.
    pub(crate) until: bool,
    /// A backup has stopped the applier.
    pub(crate) backup: bool,
    pub(crate) log: Vec<Tx>,
    pub(crate) executed: Set,
    pub(crate) retrieved: Set,
    pub(crate) relay: VecDeque<Tx>,
    pub(crate) channel: Option<Replication>,
    pub(crate) waiting: Vec<Waiting>,
    pub(crate) acknowledgements: u32,
    /// Commits return at once although semi-sync is on, until it is disabled.
    pub(crate) skips_waits: bool,
    /// Only a restart ends `skips_waits`.
    pub(crate) ignores_resets: bool,
    /// The position at which a binary log began whose name sorts before the previous one.
    pub(crate) renamed_at: Option<usize>,
    counters: AckCounters,
    /// `rpl_semi_sync_replica_enabled`. It takes effect when the IO thread starts.
    pub(crate) replica_enabled: bool,
    /// The replication account in the agent's configuration.
    pub(crate) user: String,
    /// Maps each locked account to its evicted member.
    pub(crate) locked: BTreeMap<String, String>,
    next: u32,
    pub(crate) slow: bool,
    /// The applier is stalled.
    pub(crate) stalled: bool,
    /// Commits are not synced, which doubles the applier's commit rate.
    pub(crate) relaxed: bool,
    /// Some commits are only in the page cache.
    pub(crate) unflushed: bool,
    /// A power failure has lost such commits from InnoDB. The binary log, and so the GTID set, still has them.
    pub(crate) lacks_rows: bool,
    pub(crate) newest: Option<u64>,
    pub(crate) speeds: Speeds,
    /// `binlog_group_commit_sync_delay`, and how much of it the waiting commits have spent.
    pub(crate) commit_delay: Duration,
    delayed: Duration,
    /// The disk's progress in the first commit that waits for it: its size to write it, and its size again to sync it.
    flushed: u64,
    /// How many bytes of the relay log's first transaction have been applied.
    applied: u64,
    /// The counters that advance within a transaction.
    pub(crate) binlog_bytes: u64,
    pub(crate) received_bytes: u64,
    applied_bytes: u64,
    pub(crate) clone_job: Option<CloneJob>,
}

impl Mysqld {
    pub(crate) fn new(id: usize, acknowledgements: u32, user: String, speeds: Speeds) -> Self {
        let is_replica = !id.is_multiple_of(SITE);
        let channel = is_replica.then_some(Replication {
            source: 0,
            io: true,
            sql: true,
            connected: true,
            acknowledges: acknowledgements > 0,
            position: 0,
            has_renamed_log: false,
            partial: 0,
            first_arrival: 0,
            readmit: Some(1),
            io_error: String::new(),
            user: user.clone(),
        });
        Self {
            id,
            up: true,
            frozen: false,
            incarnation: 1,
            super_read_only: is_replica,
            offline: false,
            disabling_writes: false,
            is_held: false,
            transaction_until: 0,
            long_statement: false,
            persisted_read_only: true,
            until: false,
            backup: false,
            log: vec![],
            executed: Set::default(),
            retrieved: Set::default(),
            relay: VecDeque::new(),
            channel,
            waiting: vec![],
            acknowledgements: if is_replica { 0 } else { acknowledgements },
            skips_waits: false,
            ignores_resets: false,
            renamed_at: None,
            counters: AckCounters::default(),
            replica_enabled: is_replica && acknowledgements > 0,
            user,
            locked: BTreeMap::new(),
            next: 0,
            slow: false,
            stalled: false,
            relaxed: false,
            unflushed: false,
            lacks_rows: false,
            newest: None,
            speeds,
            commit_delay: Duration::ZERO,
            delayed: Duration::ZERO,
            flushed: 0,
            applied: 0,
            binlog_bytes: 0,
            received_bytes: 0,
            applied_bytes: 0,
            clone_job: None,
        }
    }

    pub(crate) fn answers(&self) -> bool {
        self.up && !self.frozen
    }

    /// Clients can write at this instant.
    pub(crate) fn accepts(&self) -> bool {
        self.answers() && !self.super_read_only && !self.offline && !self.disabling_writes
    }

    /// Disconnects waiting clients, so that their commits can never return OK.
    pub(crate) fn go_offline(&mut self) {
        self.offline = true;
        self.waiting.iter_mut().for_each(|waiting| waiting.client = false);
    }

    pub(crate) fn cancel_read_only(&mut self) {
        (self.disabling_writes, self.is_held) = (false, false);
    }

    /// Starts a small commit, if writable. Returns the transaction and whether it completed immediately.
    pub(crate) fn commit(&mut self, now: u64, client: bool) -> Option<(Tx, bool)> {
        self.commit_bytes(now, client, SMALL)
    }

    /// Like `commit`, for any size. Commits enter the binary log in order, so a large one delays all later ones.
    pub(crate) fn commit_bytes(&mut self, now: u64, client: bool, bytes: u64) -> Option<(Tx, bool)> {
        if !self.accepts() {
            return None;
        }
        self.next += 1;
        let tx = Tx {
            origin: self.id,
            number: self.next,
            time: now,
            bytes,
        };
        let mut at = None;
        if bytes <= SMALL && self.speeds.disk > 0 && self.commit_delay.is_zero() && !self.is_flushing() {
            at = Some(self.log.len());
            self.log.push(tx);
            self.binlog_bytes += bytes;
            if self.required_acks() == 0 {
                self.count_commit();
                self.execute(tx);
                return Some((tx, true));
            }
        }
        self.waiting.push(Waiting {
            tx,
            at,
            client,
            by: BTreeSet::new(),
        });
        Some((tx, false))
    }

    /// Runs `ResetGtids`. The server then uses its GTID numbers again. Purged logs are not simulated.
    pub(crate) fn reset_gtids(&mut self, from: &GtidSet, to: &GtidSet) -> Result<(), String> {
        if !self.super_read_only || self.executed.gtids() != *from {
            return Err("the GTIDs have changed".into());
        }

        self.log.retain(|tx| to.contains(&to_gtids(&[*tx].into())));
        self.executed = Set::default();
        self.executed.all.extend(&self.log);
        self.next = 0;
        self.acknowledgements = 0;

        self.retrieved = Set::default();
        self.relay.clear();
        self.channel = None;
        Ok(())
    }

    /// Returns whether a commit waits for the disk.
    pub(crate) fn is_flushing(&self) -> bool {
        self.waiting.last().is_some_and(|waiting| waiting.at.is_none())
    }

    /// Returns the commits that are in the binary log but not executed yet.
    pub(crate) fn awaiting_acknowledgement(&self) -> impl Iterator<Item = Tx> {
        self.waiting
            .iter()
            .filter(|waiting| waiting.at.is_some())
            .map(|waiting| waiting.tx)
    }

    /// Writes and syncs the binary log for one tick. Returns the client commits that complete.
    pub(crate) fn flush(&mut self) -> Vec<Tx> {
        if !self.answers() || !self.is_flushing() {
            return vec![];
        }
        self.delayed += Duration::from_millis(TICK);
        if self.delayed <= self.commit_delay {
            return vec![];
        }
        self.delayed = Duration::ZERO;
        let mut budget = per_tick(self.speeds.disk);
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.at.is_none()) {
            // No counter moves during the sync.
            self.binlog_bytes += waiting.tx.bytes.saturating_sub(self.flushed).min(budget);
            if !advance(&mut self.flushed, 2 * waiting.tx.bytes, &mut budget) {
                break;
            }
            waiting.at = Some(self.log.len());
            self.log.push(waiting.tx);
        }
        self.answer()
    }

    fn execute(&mut self, tx: Tx) {
        self.executed.insert(tx);
        self.newest = self.newest.max(Some(tx.time));
    }

    /// Acknowledges all commits up to and including `position`. Returns the client commits that complete.
    pub(crate) fn acknowledged(&mut self, by: usize, position: usize) -> Vec<Tx> {
        for waiting in self
            .waiting
            .iter_mut()
            .filter(|waiting| waiting.at.is_some_and(|at| at <= position))
        {
            waiting.by.insert(by);
        }
        self.answer()
    }

    /// Sets the ack count. Returns the client commits that complete as a result.
    pub(crate) fn wait_for(&mut self, acknowledgements: u32) -> Vec<Tx> {
        if acknowledgements == 0 && self.acknowledgements > 0 {
            self.counters.switch_offs += 1;
            self.skips_waits &= self.ignores_resets;
        }
        self.acknowledgements = acknowledgements;
        self.answer()
    }

    /// Runs `ResetSemiSync`. Returns the client commits that complete as a result.
    pub(crate) fn reset_semi_sync(&mut self, acknowledgements: u32) -> Vec<Tx> {
        if self.awaiting_acknowledgement().next().is_none() {
            self.wait_for(0);
        }
        self.wait_for(acknowledgements)
    }

    fn required_acks(&self) -> usize {
        if self.skips_waits {
            return 0;
        }
        usize::try_from(self.acknowledgements).unwrap()
    }

    fn count_commit(&mut self) {
        if self.acknowledgements > 0 {
            self.counters.commits += 1;
            self.counters.waits += u64::from(!self.skips_waits);
        }
    }

    fn answer(&mut self) -> Vec<Tx> {
        let enough = self.required_acks();
        let (done, waiting): (Vec<Waiting>, Vec<Waiting>) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition(|waiting| waiting.at.is_some() && waiting.by.len() >= enough);
        self.waiting = waiting;
        if !done.is_empty() {
            self.count_commit();
        }
        done.iter().for_each(|done| self.execute(done.tx));
        if self.is_held && self.waiting.is_empty() {
            self.cancel_read_only();
            self.super_read_only = true;
        }
        done.into_iter()
            .filter(|done| done.client)
            .map(|done| done.tx)
            .collect()
    }

    pub(crate) fn has_received(&self, tx: Tx) -> bool {
        self.executed.all.contains(&tx) || self.retrieved.all.contains(&tx)
    }

    /// Receives one tick's share of `next`, the source's log from the read position on. Returns the position of the
    /// last transaction that arrived completely.
    pub(crate) fn receive(&mut self, next: &[Tx]) -> Option<usize> {
        let full = per_tick(self.speeds.link);
        let (mut budget, mut last) = (full, None);
        for &tx in next {
            let is_new = !self.has_received(tx);
            let channel = self.channel.as_mut().unwrap();
            if is_new {
                if !advance(&mut channel.partial, tx.bytes, &mut budget) {
                    break;
                }
                self.retrieved.insert(tx);
                self.relay.push_back(tx);
                last = Some(channel.position);
            }
            channel.position += 1;
        }
        self.received_bytes += full - budget;
        last
    }

    /// Runs the applier for one tick. It commits at most two synced transactions, however small they are.
    pub(crate) fn apply(&mut self) {
        if !self.answers() || !self.channel.as_ref().is_some_and(|channel| channel.sql) {
            return;
        }
        let full = per_tick(self.speeds.applier);
        let mut budget = full;
        for _ in 0..if self.relaxed { 4 } else { 2 } {
            let Some(&tx) = self.relay.front() else { break };
            if !self.executed.all.contains(&tx) {
                if !advance(&mut self.applied, tx.bytes, &mut budget) {
                    break;
                }
                self.log.push(tx);
                self.execute(tx);
                self.unflushed |= self.relaxed;
            }
            self.relay.pop_front();
        }
        self.applied_bytes += full - budget;
    }

    pub(crate) fn kill(&mut self) {
        self.up = false;
        self.frozen = false;
        self.relaxed = false;
        self.commit_delay = Duration::ZERO;
        // Crash recovery rolls back what is not in the binary log, and its GTIDs are used again.
        if let Some(first) = self
            .waiting
            .iter()
            .find(|waiting| waiting.at.is_none() && waiting.tx.origin == self.id)
        {
            self.next = first.tx.number - 1;
        }
        self.waiting.clear();
        (self.flushed, self.applied, self.binlog_bytes) = (0, 0, 0);
        if let Some(job) = &mut self.clone_job {
            job.status.running = false;
        }
    }

    /// Drops all data and logs, as a clone does first.
    pub(crate) fn drop_data(&mut self) {
        (self.log, self.executed, self.newest) = (vec![], Set::default(), None);
        (self.relay, self.retrieved, self.applied) = (VecDeque::new(), Set::default(), 0);
        (self.channel, self.replica_enabled, self.acknowledgements) = (None, false, 0);
        (self.unflushed, self.lacks_rows) = (false, false);
    }

    /// Takes over a donor's executed transactions and its channel, for the next start.
    pub(crate) fn copy_data(&mut self, donor: &Self) {
        self.log = donor
            .log
            .iter()
            .filter(|tx| donor.executed.all.contains(tx))
            .copied()
            .collect();
        self.lacks_rows = donor.lacks_rows;
        if let Some(channel) = &donor.channel {
            self.point_at(
                shift(channel.source, (self.id / SITE + donor.id / SITE) * SITE),
                &channel.user,
            );
        }
    }

    /// Returns `ServerFacts::incarnation`.
    pub(crate) fn incarnation_id(&self, boot: u32) -> String {
        format!("boot{boot}/{}", self.incarnation)
    }

    /// Simulates a power failure that leaves only `kept` unapplied transactions in the relay log. Applied transactions
    /// survive, because the binary log is synced.
    pub(crate) fn lose_unsynced(&mut self, kept: usize) {
        let lost = self.relay.split_off(kept.min(self.relay.len()));
        let retrieved = self
            .retrieved
            .all
            .iter()
            .filter(|tx| !lost.contains(tx))
            .copied()
            .collect();
        self.retrieved = Set {
            all: retrieved,
            ..Set::default()
        };
        if let Some(channel) = &mut self.channel {
            channel.position = 0; // missing transactions are fetched again
        }
    }

    /// Starts read-only, with replication stopped. Crash recovery commits everything in the binary log.
    pub(crate) fn start(&mut self) {
        self.up = true;
        self.incarnation += 1;
        self.super_read_only = true;
        self.offline = false;
        self.cancel_read_only();
        self.acknowledgements = 0;
        self.skips_waits = false;
        self.counters = AckCounters::default();
        // Never persisted: a returning replica must not acknowledge before it is recorded.
        self.replica_enabled = false;
        for tx in self.log.clone() {
            self.execute(tx);
        }
        if let Some(channel) = &mut self.channel {
            (channel.io, channel.sql, channel.connected, channel.readmit) = (false, false, false, None);
            channel.io_error.clear();
        }
    }

    pub(crate) fn received(&self) -> GtidSet {
        match self.channel {
            Some(_) => self.executed.gtids().union(&self.retrieved.gtids()),
            None => self.executed.gtids(),
        }
    }

    pub(crate) fn point_at(&mut self, source: usize, user: &str) {
        let position = match &self.channel {
            Some(channel) if channel.source == source => channel.position,
            _ => 0,
        };
        let acknowledges = self.replica_enabled;
        self.channel = Some(Replication {
            source,
            io: true,
            sql: true,
            connected: false,
            acknowledges,
            position,
            has_renamed_log: false,
            partial: 0,
            first_arrival: 0,
            readmit: None,
            user: user.to_owned(),
            io_error: String::new(),
        });
    }

    pub(crate) fn facts(&self, boot: u32, now: u64) -> ServerFacts {
        let io = |channel: &Replication| match (channel.io, channel.connected) {
            (true, true) => IoThread::Yes,
            (true, false) => IoThread::Connecting,
            _ => IoThread::No,
        };
        let source = |channel: &Replication| shift(channel.source, self.id / SITE * SITE);
        ServerFacts {
            on_last_ack_connection: false,
            server_uuid: uuid(self.id),
            server_id: u32::try_from(self.id + 1).unwrap(),
            version: "9.7.0".into(),
            losses: 0,
            // The real reading is OFF while the statement waits for commits. Only containment relies on that.
            read_only: self.super_read_only || (self.disabling_writes && !self.is_held),
            super_read_only: self.super_read_only || (self.disabling_writes && !self.is_held),
            offline_mode: self.offline,
            uptime: None,
            persisted_read_only: self.persisted_read_only,
            no_clone_plugin: false,
            executed: self.executed.gtids(),
            purged: GtidSet::new(),
            committing: to_gtids(&self.awaiting_acknowledgement().collect()),
            channel: self.channel.as_ref().map(|channel| Channel {
                source: address(source(channel)),
                user: channel.user.clone(),
                source_uuid: uuid(source(channel)),
                io: io(channel),
                sql_running: channel.sql,
                retrieved: self.retrieved.gtids(),
                read_log: if channel.has_renamed_log {
                    "binlog.1000000"
                } else {
                    "binlog.999999"
                }
                .into(),
                read_position: self.received_bytes,
                io_state: Default::default(),
                has_other_retry_options: false,
                lacks_tls_options: false,
                row_operations: if self.relay.is_empty() {
                    0
                } else {
                    self.applied_bytes / ROW_BYTES
                },
                auto_position: true,
                delay: Duration::ZERO,
                until: self.until,
                backup: self.backup.then(|| "session 7".into()),
                filters: vec![],
                io_error: channel.io_error.clone(),
                sql_error: String::new(),
                sql_errno: 0,
                worker_table_dropped: false,
                heartbeat_conflict: false,
            }),
            channels: vec![],
            no_binary_log: false,
            no_replica_updates: false,
            no_performance_schema: false,
            log_filters: vec![],
            heartbeat_not_logged: None,
            global_filters: vec![],
            replicas: vec![],
            incarnation: self.incarnation_id(boot),
            relay_log_recovery: false,
            synced_commits: !self.relaxed,
            commits_in_order: true,
            files: None,
            heartbeat_age: self
                .newest
                .map(|newest| Duration::from_millis(now.saturating_sub(newest))),
            heartbeat_table: true,
            dump_threads: Vec::new(),
            semi_sync: self.semi_sync(),
        }
    }

    fn semi_sync(&self) -> SemiSync {
        SemiSync {
            source: Some(SemiSyncSource {
                on: self.acknowledgements > 0,
                count: self.acknowledgements.max(1),
                strict: true,
                counters: self.counters,
            }),
            replica: Some(SemiSyncReplica {
                enabled: self.replica_enabled,
                active: self
                    .channel
                    .as_ref()
                    .is_some_and(|channel| channel.connected && channel.acknowledges),
            }),
        }
    }

    /// Returns what a probe gives the ack monitor.
    pub(crate) fn sample(&self, epoch: u64) -> Sample {
        Sample {
            epoch,
            semi_sync: self.semi_sync(),
            own_transactions: u64::from(self.next).saturating_sub(self.waiting.len() as u64),
        }
    }
}
