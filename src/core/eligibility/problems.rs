//! Promotion eligibility. Each agent publishes its server's problems in `agents/<name>`. Other problems, such as
//! version mismatches, are found by comparing members.
//!
//! **An ineligible member still votes.** It may have acknowledged commits, so it stops its IO thread and votes with
//! priority 0. The leader can fetch from it.
//!
//! **Filters are the exception.** A filtered replica acknowledges a whole transaction, but may log an empty one under
//! that GTID. Fetching from it would silently lose an acknowledged write, so it does not vote ([`takes_no_part`]). If
//! it may be the only member with a write, the quorum fails and no server is promoted. This lasts until its data is
//! replaced, even if the filter is removed ([`crate::model::filtered`]). Filters that all members share are exempt
//! ([`crate::core::eligibility::filters`]). The primary never adds such a replica to the sync set, and retires it if it is already there.
//!
//! **Some problems only make a server the last resort.** They leave the data intact and can affect all servers at once,
//! like a nearly full disk or a long `ALTER TABLE`.

use std::collections::BTreeSet;
use std::time::Duration;

use super::filters;
use crate::core::context::Case;
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::records::{AgentRecord, DurabilityMode, Fault, Unfit};
use crate::model::server::Room;
use crate::model::time::Moment;

/// How long a server defers to other candidates after it failed to enable writes.
const OPENS_AGAIN: Duration = Duration::from_secs(60);

/// How long a running replication thread may go without progress.
const NO_PROGRESS: Duration = Duration::from_secs(30);

/// What the eligibility of the local server depends on, besides its latest reading.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Eligibility {
    /// The progress of the replication threads.
    pub progress: Progress,
    /// When and why a promotion last failed to enable writes.
    pub cannot_open: Option<(Moment, String)>,
}

/// Tracks the progress of the replication threads across readings.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Progress {
    read: Option<Moment>,
    /// The numbers of received and executed transactions.
    had: (u64, u64),
    /// The last values of the counters that advance within one large transaction.
    read_position: u64,
    row_operations: u64,
    /// When the running applier stalled with a backlog.
    applies_nothing: Option<Moment>,
    /// When the running IO thread stalled behind the primary.
    receives_nothing: Option<Moment>,
}

impl Progress {
    /// Processes the latest reading, unless it was already processed.
    pub fn note(&mut self, case: &Case<'_>) {
        let Some((facts, at)) = &case.view.server.facts else { return };
        if self.read >= Some(*at) {
            return;
        }
        let received = facts.received();
        let has = (received.count(), facts.executed.count());
        let had = std::mem::replace(&mut self.had, has);
        self.read = Some(*at);
        let since = |still: bool, before: Option<Moment>| if still { before.or(Some(*at)) } else { None };
        let channel = facts.channel.as_ref();
        let applies = channel.is_some_and(|channel| channel.sql_running && channel.delay.is_zero());
        let more = case
            .lease_node()
            .filter(|lease| lease.record.name != case.me() && !received.contains(&lease.record.watermark))
            .is_some();
        let receives = channel.is_some_and(|channel| channel.io == IoThread::Yes) && more;
        let (position, rows) = channel.map_or((0, 0), |channel| (channel.read_position, channel.row_operations));
        let applier_idle = has.1 == had.1 && rows == self.row_operations;
        let receiver_idle = has.0 == had.0 && position == self.read_position;
        (self.read_position, self.row_operations) = (position, rows);
        self.applies_nothing = since(applies && has.1 < has.0 && applier_idle, self.applies_nothing);
        self.receives_nothing = since(receives && receiver_idle, self.receives_nothing);
    }
}

impl Progress {
    /// Returns whether the running applier has been stalled with a backlog for at least `long`.
    #[must_use]
    pub fn stands_still(&self, long: Duration) -> bool {
        self.applies_nothing.zip(self.read).is_some_and(|(since, read)| read >= since + long)
    }
}

/// Returns the settings that make a server unsuitable for any role in a cluster.
#[must_use]
pub fn settings(facts: &ServerFacts, durability: DurabilityMode) -> Vec<Unfit> {
    let mut all = Vec::new();
    if facts.no_binary_log {
        let why = "binary logging is disabled; hint: remove skip_log_bin from my.cnf and restart mysqld";
        all.push(Unfit::new(Fault::BinaryLog, why));
    } else if facts.no_replica_updates {
        let why = "log_replica_updates is OFF; hint: set log_replica_updates=ON in my.cnf and restart mysqld";
        all.push(Unfit::new(Fault::BinaryLog, why));
    }
    if !facts.channels.is_empty() {
        let why = format!(
            "the server has extra replication channels ({}); \
             hint: run STOP REPLICA FOR CHANNEL and RESET REPLICA ALL FOR CHANNEL on each",
            facts.channels.join(", ")
        );
        all.push(Unfit::new(Fault::SeveralSources, why));
    }
    if durability == DurabilityMode::Lossless && facts.no_performance_schema {
        let why = "performance_schema is OFF, but lossless durability requires it; \
             hint: set performance_schema=ON in my.cnf and restart mysqld";
        all.push(Unfit::new(Fault::PerformanceSchema, why));
    }
    all
}

/// Returns the local server's eligibility problems.
pub(crate) fn local_problems(case: &Case<'_>, state: &Eligibility) -> Vec<Unfit> {
    let Some(facts) = case.facts() else { return Vec::new() };
    let mut all = settings(facts, case.view.own.durability);
    all.extend(filters(case, facts));
    if let Some((problem, fix)) = &facts.heartbeat_not_logged {
        all.push(Unfit::new(Fault::BinaryLog, format!("{problem}; hint: {fix}")));
    }
    all.extend(anothers_address(case, facts));
    if let Some(delay) = facts.channel.as_ref().map(|channel| channel.delay).filter(|delay| !delay.is_zero()) {
        let why = format!(
            "replication has a delay of {} s; \
             hint: if the primary is up, run STOP REPLICA SQL_THREAD; CHANGE REPLICATION SOURCE TO \
             SOURCE_DELAY=0; START REPLICA SQL_THREAD (without a primary this discards relay logs: see \
             docs/recovery.md#promote-a-delayed-replica)",
            delay.as_secs()
        );
        all.push(Unfit::new(Fault::SourceDelay, why));
    }
    all.extend(commits_could_not_wait(case, facts));
    all.extend(could_not_open(case, state));
    all.extend(no_progress(case, state));
    all.extend(case.view.server.room.as_ref().and_then(nearly_full));
    all.extend(case.view.server.login_refused.as_ref().map(|why| {
        let why = format!("MySQL refuses new connections from the agent: {why}");
        Unfit::new(Fault::LoginRefused, why)
    }));
    all
}

/// Reports filters that may have dropped data, including past replication filters ([`crate::model::filtered`]). Binary log
/// filters count only if members differ, because a write that all of them exclude never gets a GTID.
fn filters(case: &Case<'_>, facts: &ServerFacts) -> Option<Unfit> {
    let shared = filters::shared(case);
    let replication = facts.channel.as_ref().map(|channel| channel.filters.as_slice());
    let replication = replication.filter(|filters| *filters != shared).unwrap_or_default();
    let known = case.view.server.left_out.as_ref();
    let known = known.filter(|known| known.uuid == facts.server_uuid && known.filters != shared.join(", "));
    let members = case.topology().map(|topology| &topology.record.members);
    let differs = |agent: &AgentRecord| {
        let member = members.is_some_and(|members| members.contains_key(&agent.name));
        member && agent.server.as_ref().is_some_and(|server| server.log_filters != facts.log_filters)
    };
    let log: &[String] = if case.others().any(differs) { &facts.log_filters } else { &[] };
    let all: BTreeSet<&str> = replication.iter().chain(log).map(String::as_str).collect();
    if let Some(known) = known.filter(|_| all.is_empty()) {
        let why = format!(
            "data may be missing because of an earlier replication filter ({}); \
             hint: run 'rejoin --clone', or 'rejoin --data-complete' if the data is known to be complete",
            known.filters
        );
        return Some(Unfit::new(Fault::Filters, why));
    }
    (!all.is_empty()).then(|| {
        let list = all.into_iter().collect::<Vec<_>>().join(", ");
        let why = format!(
            "data may be missing because of replication or binlog filters ({list}); \
             hint: remove the filters (CHANGE REPLICATION FILTER and my.cnf), then run 'rejoin --clone', or \
             restore a backup and run 'rejoin --data-complete'"
        );
        Unfit::new(Fault::Filters, why)
    })
}

/// Detects a `mysql.advertise` that belongs to another server, as in a copied configuration. A promotion would send
/// replicas and clients there. The address is certainly wrong if it is our source's. If two replicas share it, either
/// may be right, so both remain a last resort.
fn anothers_address(case: &Case<'_>, facts: &ServerFacts) -> Option<Unfit> {
    // Replicas have reached the last writer at this address, so the other configuration is the wrong one.
    if case.last_writer() == Some(case.me()) {
        return None;
    }
    let address = &case.view.own.address;
    let another = |uuid: &str| !uuid.is_empty() && uuid != facts.server_uuid;
    if facts.channel.as_ref().is_some_and(|channel| channel.source == *address && another(&channel.source_uuid)) {
        let why = format!(
            "mysql.advertise {address} is the address of the server's replication source; \
             hint: set mysql.advertise to the server's own host:port and restart the agent"
        );
        return Some(Unfit::new(Fault::Address, why));
    }
    let has_it = |agent: &&AgentRecord| {
        agent.address == *address && agent.server.as_ref().is_some_and(|server| another(&server.server_uuid))
    };
    let name = &case.others().find(has_it)?.name;
    let why = format!(
        "{name} has the same mysql.advertise {address}; \
         hint: run 'mysql-ha-agent check' on both hosts, fix the wrong address and restart that agent"
    );
    Some(Unfit::new(Fault::SharedAddress, why))
}

/// In `lossless` mode, `MysqlAction::Open` fails without the semi-sync source plugin.
fn commits_could_not_wait(case: &Case<'_>, facts: &ServerFacts) -> Option<Unfit> {
    let durability = &case.topology()?.record.durability;
    (durability.mode == DurabilityMode::Lossless && facts.semi_sync.source.is_none()).then(|| {
        let why = "the semi-sync source plugin is not loaded, but failover.durability is lossless; \
             hint: if the agent fails to load it (see its log), include packaging/mysql-ha.cnf in my.cnf and \
             restart mysqld";
        Unfit::new(Fault::SemiSync, why)
    })
}

pub(super) fn could_not_open(case: &Case<'_>, state: &Eligibility) -> Option<Unfit> {
    let (at, why) = state.cannot_open.as_ref().filter(|(at, _)| case.now < *at + OPENS_AGAIN)?;
    let ago = case.now.since(*at).as_secs();
    Some(Unfit::new(
        Fault::CannotOpen,
        format!("the server could not be made writable when promoted {ago} s ago: {why}"),
    ))
}

fn no_progress(case: &Case<'_>, state: &Eligibility) -> Option<Unfit> {
    let for_long = |since: Option<Moment>| {
        let since = since?;
        (state.progress.read? >= since + NO_PROGRESS).then(|| case.now.since(since).as_secs())
    };
    let progress = &state.progress;
    let why = match (for_long(progress.applies_nothing), for_long(progress.receives_nothing)) {
        (Some(seconds), _) => format!(
            "the applier has made no progress for {seconds} s; \
             hint: check SHOW PROCESSLIST and the error log for long-running DDL, a lock or a full disk"
        ),
        (_, Some(seconds)) => format!(
            "the IO thread has received nothing for {seconds} s although the primary is ahead; \
             hint: check the MySQL error log for a full disk"
        ),
        _ => return None,
    };
    Some(Unfit::new(Fault::NoProgress, why))
}

/// Reports free space below both 5% and 2 GiB, or below 64 MiB.
fn nearly_full(room: &Room) -> Option<Unfit> {
    let little = (room.free < room.total / 20 && room.free < 2 << 30) || room.free < 64 << 20;
    little.then(|| {
        let why = format!(
            "the disk for {} is nearly full ({} MiB of {} MiB free); hint: free up disk space",
            room.path,
            room.free >> 20,
            room.total >> 20
        );
        Unfit::new(Fault::DiskNearlyFull, why)
    })
}

/// Returns why this server must not vote: its filters may have dropped writes that it acknowledged.
pub(crate) fn takes_no_part(case: &Case<'_>) -> Option<String> {
    // The last writer's data is authoritative, whatever its filters are.
    if case.last_writer() == Some(case.me()) {
        return None;
    }
    filters(case, case.facts()?).map(|unfit| unfit.why)
}

/// Returns whether an agent reports that filters may have dropped data.
pub(crate) fn lacks_data(agent: &AgentRecord) -> bool {
    has(agent, Fault::Filters)
}

/// Returns whether an agent reports that the semi-sync source plugin is missing.
pub(crate) fn waits_for_nobody(agent: &AgentRecord) -> bool {
    has(agent, Fault::SemiSync)
}

/// Returns whether `agent` has published this fault.
pub(crate) fn has(agent: &AgentRecord, fault: Fault) -> bool {
    agent.server.as_ref().is_some_and(|server| server.unfit.iter().any(|unfit| unfit.fault == fault))
}
