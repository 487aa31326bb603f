//! Promotion eligibility. Each agent publishes its server's problems in `agents/<name>`. Other problems, such as
//! version mismatches, are found by comparing members.
//!
//! **An ineligible member still votes.** It may have acknowledged commits, so it stops its IO thread and votes with
//! priority 0. The leader can fetch from it.
//!
//! **Filters are the exception.** A filtered replica acknowledges a whole transaction, but may log an empty one under
//! that GTID. Fetching from it would silently lose an acknowledged write, so it does not vote (`cannot_vote`). If
//! it may be the only member with a write, the quorum fails and no server is promoted. This lasts until its data is
//! replaced, even if the filter is removed ([`crate::model::filtered`]). Filters that all members share are exempt
//! ([`crate::eligibility::filters`]). The primary never adds such a replica to the sync set, and retires it if it
//! is already there.
//!
//! **Some problems only make a server the last resort.** They leave the data intact and can affect all servers at once,
//! like a nearly full disk or a long `ALTER TABLE`.

use std::collections::BTreeSet;
use std::time::Duration;

use super::requirements::{LOG_BIN, LOG_REPLICA_UPDATES, PERFORMANCE_SCHEMA};
use super::{filters, non_sync, rehearsals};
use crate::context::Context;
use crate::findings;
use crate::flushing;
use crate::health::renewals::Renewals;
use crate::message::plural;
use crate::model::facts::{Channel, IoState, IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, DurabilityMode, Ineligibility, IneligibleKind, IoStall};
use crate::model::server::DiskSpace;
use crate::model::time::Moment;

/// How long a server defers to other candidates after it failed to enable writes.
const WRITE_ENABLE_PENALTY: Duration = Duration::from_secs(60);

/// How long a running replication thread may go without progress.
const NO_PROGRESS: Duration = Duration::from_secs(30);

/// How long a replica may receive nothing behind the primary before it reports that. It exceeds the age of a report.
const RECEIVE_TIME: Duration = Duration::from_secs(3);

/// The age at which a reading is no longer evidence, unless probes are configured to be slower.
const MAX_READING_AGE: Duration = Duration::from_secs(8);

/// Describes [`IneligibleKind::ApplierUntil`].
pub(crate) fn applier_until() -> Message {
    Message::new("the applier has an UNTIL condition, so the agent leaves replication as it is")
        .with_hint("when you are done, run STOP REPLICA SQL_THREAD; START REPLICA SQL_THREAD")
}

/// Describes [`IneligibleKind::UnstableLease`].
fn unstable_lease() -> Message {
    Message::new("the agent has kept losing its lease in the last minute, while others reached ZooKeeper")
        .with_hint("check this host's network for packet loss or delay")
}

/// Describes [`IneligibleKind::Dump`].
fn replaced_accounts() -> Message {
    Message::new("a dump has replaced the accounts in mysql.user, so MySQL would deny the agent after a restart")
        .with_hint("run 'mysql-ha-agent init' there before any clone")
}

/// Describes a detached server ([`crate::durability::history`]).
fn detached() -> Message {
    Message::new(
        "this server's GTIDs no longer match the cluster's data: the GTID history was reset (RESET \
         BINARY LOGS AND GTIDS) here or on the primary, transactions were skipped here (gtid_next, \
         gtid_purged), a dump was loaded into the primary without logging, the primary's binary log \
         failed, or 'restore' or 'standby follow' gave up this data",
    )
    .with_hint("run 'mysql-ha-agent rejoin --clone' here (docs/guides/recovery.md#reset-or-failed-binary-logs)")
}

/// Describes the local server, which is detached.
pub(crate) fn describe_detached(ctx: &Context<'_>) -> Message {
    let recorded = ctx.topology().zip(ctx.member());
    if recorded.is_some_and(|(topology, member)| topology.record.discarded.contains(&member.server_uuid)) {
        return Message::new("the cluster has gone back in time, and the members are cloned one after another")
            .with_hint("if none is cloning, run 'mysql-ha-agent rejoin --clone' here");
    }
    detached()
}

/// What the eligibility of the local server depends on, besides its latest reading.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Eligibility {
    pub(crate) progress: ReplicationProgress,
    pub(crate) renewals: Renewals,
    /// When and why a promotion last failed to enable writes.
    pub(crate) write_enable_failure: Option<(Moment, Message)>,
    /// The transactions that replication has skipped. A gap shows only while this server is ahead of the floor or the
    /// watermark, so it is remembered until it is filled.
    skipped: GtidSet,
}

impl Eligibility {
    /// Processes the latest reading and snapshot.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        self.progress.observe(ctx);
        self.renewals.observe(ctx);
        if ctx.is_restoring() {
            self.skipped = GtidSet::new();
            return;
        }

        let Some(facts) = ctx.facts() else { return };
        self.skipped = find_gap(ctx)
            .unwrap_or_default()
            .union(&self.skipped)
            .subtract(&facts.executed);
        // A forced promotion may have given them up.
        let lease = ctx.lease_node().filter(|lease| !lease.record.watermark.is_empty());
        if let Some(lease) = lease.filter(|_| !self.skipped.is_empty()) {
            let floor = ctx
                .topology()
                .map(|topology| topology.record.durability.floor.clone())
                .unwrap_or_default();
            self.skipped = self.skipped.intersection(&lease.record.watermark.union(&floor));
        }
    }

    /// Describes the transactions that replication has skipped, if any.
    pub(crate) fn skipped_transactions(&self) -> Option<Message> {
        (!self.skipped.is_empty()).then(|| {
            Message::new(format!(
                "data is missing: replication has skipped {} ({})",
                plural(self.skipped.count(), "transaction"),
                self.skipped.first_intervals(3)
            ))
            .with_hint(
                "run 'mysql-ha-agent rejoin --clone', or restore a backup with a server_id that this cluster \
                 has never used",
            )
        })
    }
}

/// Tracks the progress of the replication threads across readings.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ReplicationProgress {
    read: Option<Moment>,
    /// The numbers of received and executed transactions.
    counts: (u64, u64),
    /// The last values of the counters that advance within one large transaction.
    read_position: u64,
    row_operations: u64,
    /// When the running applier stalled with a backlog.
    applier_stalled_since: Option<Moment>,
    /// When the running IO thread stalled behind the primary.
    receiver_stalled_since: Option<Moment>,
    /// Since when the primary has been ahead and no transaction has arrived. The IO thread may still be reading.
    behind_since: Option<Moment>,
    /// Since when the IO thread has been writing the same event.
    writing_since: Option<Moment>,
    awaits_disk_space: bool,
}

impl ReplicationProgress {
    /// Processes the latest reading, unless it was already processed.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let Some((facts, at)) = &ctx.view.server.facts else {
            return;
        };
        if self.read >= Some(*at) {
            return;
        }
        let received = facts.received();
        let current = (received.count(), facts.executed.count());
        let previous = std::mem::replace(&mut self.counts, current);
        self.read = Some(*at);
        let since = |stalled: bool, before: Option<Moment>| if stalled { before.or(Some(*at)) } else { None };
        let channel = facts.channel.as_ref();
        let applies = channel.is_some_and(|channel| channel.sql_running && channel.delay.is_zero());
        let others_lease = ctx.lease_node().filter(|lease| lease.record.name != ctx.me());
        let primary_is_ahead = others_lease.is_some_and(|lease| !received.contains(&lease.record.watermark));
        let receives = channel.is_some_and(|channel| channel.io == IoThread::Yes) && primary_is_ahead;
        let (position, rows) = channel.map_or((0, 0), |channel| (channel.read_position, channel.row_operations));
        let applier_idle = current.1 == previous.1 && rows == self.row_operations;
        let receiver_idle = current.0 == previous.0 && position == self.read_position;
        (self.read_position, self.row_operations) = (position, rows);
        self.applier_stalled_since = since(
            applies && current.1 < current.0 && applier_idle,
            self.applier_stalled_since,
        );
        self.receiver_stalled_since = since(receives && receiver_idle, self.receiver_stalled_since);
        self.behind_since = since(primary_is_ahead && current.0 == previous.0, self.behind_since);

        let io_state = channel.map_or(IoState::Other, |channel| channel.io_state);
        self.writing_since = since(io_state == IoState::Writing && receiver_idle, self.writing_since);
        self.awaits_disk_space = io_state == IoState::AwaitingDiskSpace;
    }

    /// See `ServerRecord::io_stall`.
    pub(crate) fn io_stall(&self) -> Option<IoStall> {
        if self.awaits_disk_space || self.has_lasted(self.writing_since) {
            return Some(IoStall::Disk);
        }
        self.has_lasted(self.receiver_stalled_since).then_some(IoStall::Source)
    }

    fn has_lasted(&self, since: Option<Moment>) -> bool {
        since
            .zip(self.read)
            .is_some_and(|(since, read_at)| read_at >= since + RECEIVE_TIME)
    }

    /// See `ServerRecord::receives_nothing`.
    pub(crate) fn receives_nothing(&self) -> bool {
        self.has_lasted(self.behind_since)
    }

    /// Returns whether the running applier has been stalled with a backlog for at least `duration`.
    pub(crate) fn is_stalled(&self, duration: Duration) -> bool {
        self.applier_stalled_since
            .zip(self.read)
            .is_some_and(|(since, read_at)| read_at >= since + duration)
    }
}

/// Returns the settings that make a server unsuitable for any role in a cluster.
pub fn settings(facts: &ServerFacts, durability: DurabilityMode) -> Vec<Ineligibility> {
    let mut problems = Vec::new();
    for (is_off, requirement, kind) in [
        (facts.no_binary_log, LOG_BIN, IneligibleKind::BinaryLog),
        // `skip_log_bin` turns it off too.
        (
            facts.no_replica_updates && !facts.no_binary_log,
            LOG_REPLICA_UPDATES,
            IneligibleKind::BinaryLog,
        ),
        (
            facts.no_performance_schema,
            PERFORMANCE_SCHEMA,
            IneligibleKind::PerformanceSchema,
        ),
    ] {
        if is_off && requirement.applies(durability) {
            let found = Message::new(format!("{} is OFF", requirement.variable)).with_hint(requirement.hint());
            problems.push(Ineligibility::new(kind, found));
        }
    }
    if !facts.channels.is_empty() {
        let why = Message::new(format!(
            "the server has extra replication channels ({})",
            facts.channels.join(", ")
        ))
        .with_hint("run STOP REPLICA FOR CHANNEL and RESET REPLICA ALL FOR CHANNEL on each");
        problems.push(Ineligibility::new(IneligibleKind::SeveralSources, why));
    }
    problems
}

/// Returns the local server's eligibility problems.
pub(crate) fn local_problems(ctx: &Context<'_>, state: &Eligibility) -> Vec<Ineligibility> {
    let Some(facts) = ctx.facts() else { return Vec::new() };
    let mut problems = settings(facts, ctx.view.config.durability);
    let mut add = |kind, why: Option<Message>| problems.extend(why.map(|why| Ineligibility::new(kind, why)));
    let (server, channel) = (&ctx.view.server, facts.channel.as_ref());
    add(IneligibleKind::Filters, missing_data(ctx, state, facts));
    add(IneligibleKind::BinaryLog, facts.heartbeat_not_logged.clone());
    if let Some((kind, why)) = foreign_address(ctx, facts) {
        add(kind, Some(why));
    }
    add(IneligibleKind::SourceDelay, channel.and_then(source_delay));
    add(
        IneligibleKind::ApplierUntil,
        channel.is_some_and(|channel| channel.until).then(applier_until),
    );
    add(IneligibleKind::SemiSync, semi_sync_unavailable(ctx, facts));
    add(IneligibleKind::CannotEnableWrites, write_enable_failed(ctx, state));
    add(
        IneligibleKind::UnstableLease,
        state.renewals.is_unstable().then(unstable_lease),
    );
    add(IneligibleKind::NoProgress, no_progress(ctx, &state.progress));
    add(IneligibleKind::NoProgress, stopped_for_backup(ctx));
    add(
        IneligibleKind::DiskNearlyFull,
        server.disk_space.as_ref().and_then(nearly_full),
    );
    let login = server
        .login_refused
        .as_ref()
        .map(|why| why.clone().context("MySQL refuses new connections from the agent"));
    add(IneligibleKind::LoginRefused, login);
    add(
        IneligibleKind::Dump,
        server.has_replaced_accounts.then(replaced_accounts),
    );
    // A standby's leader has yet to become a primary.
    let is_candidate = (ctx.last_writer() != Some(ctx.me()) || ctx.standby().is_some()) && !non_sync::is_local(ctx);
    let refusal = rehearsals::obstacle(&ctx.view.snapshot, ctx.me()).filter(|found| found.refused && is_candidate);
    add(IneligibleKind::LoginRefused, refusal.map(|found| found.why));
    add(IneligibleKind::Unobserved, unobserved(ctx));
    problems
}

fn source_delay(channel: &Channel) -> Option<Message> {
    let seconds = Some(channel.delay).filter(|delay| !delay.is_zero())?.as_secs();
    Some(
        Message::new(format!("replication has a delay of {seconds} s")).with_hint(
            "if the primary is up, run STOP REPLICA SQL_THREAD; CHANGE REPLICATION SOURCE TO \
             SOURCE_DELAY=0; START REPLICA SQL_THREAD (without a primary this discards relay logs: see \
             docs/guides/recovery.md#promote-a-delayed-replica)",
        ),
    )
}

/// Returns why the last reading of a running server is no evidence. A vote needs a new one.
fn unobserved(ctx: &Context<'_>) -> Option<Message> {
    let config = &ctx.view.config;
    // A probe of a blocked primary takes up to four timeouts.
    let limit = (config.heartbeat_interval + config.heartbeat_timeout * 4).max(MAX_READING_AGE);
    let is_old = !ctx.exited() && ctx.now.since(ctx.facts_at()?) > limit;
    let old = || {
        Message::new(format!(
            "the agent has been unable to read the server's state for more than {} s",
            limit.as_secs()
        ))
    };
    ctx.view.server.unsupported.clone().or_else(|| is_old.then(old))
}

/// Reports that the server may lack acknowledged writes. All causes are published as one kind, on which older agents act
/// too.
fn missing_data(ctx: &Context<'_>, state: &Eligibility, facts: &ServerFacts) -> Option<Message> {
    missing_rows(ctx, state).or_else(|| filters(ctx, facts))
}

/// Returns why any table may lack rows, so that the server must not be read from either.
pub(crate) fn missing_rows(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    if ctx.view.snapshot.restore_of(ctx.me()).is_some() {
        return Some("this server is being restored".into());
    }

    if ctx.is_detached() {
        return Some(describe_detached(ctx));
    }

    if flushing::was_interrupted(ctx) {
        let unflushed =
            Message::new("data may be missing because the host restarted while it applied a backlog without flushing")
                .with_hint(
                    "run 'mysql-ha-agent rejoin --clone' (without a primary, see \
                     docs/reference/readiness.md#backlogs)",
                );
        return Some(unflushed);
    }

    state.skipped_transactions()
}

/// Returns the transactions that this replica lacks although it has received later ones.
///
/// The primary had executed the floor and the watermark before it assigned any GTID outside them. A replica with such a
/// GTID must therefore have them. MySQL does not check this: it silently skips events with the replica's `server_id`.
fn find_gap(ctx: &Context<'_>) -> Option<GtidSet> {
    let (topology, lease) = (&ctx.topology()?.record, &ctx.lease_node()?.record);
    // The lease also covers the election, in which the gap matters most.
    let writer = topology.members.get(&lease.name).filter(|_| lease.name != ctx.me())?;
    let facts = ctx
        .facts()
        .filter(|_| lease.writes_enabled && lease.epoch == topology.epoch)?;
    let gap_in = |set: &GtidSet| {
        let from_writer = set.of_server(&writer.server_uuid);
        // The writer assigns its numbers in order.
        let gap = |earlier: &GtidSet| match earlier.contains(&from_writer) {
            true => earlier
                .of_server(&writer.server_uuid)
                .intersection(&from_writer.without_gaps())
                .subtract(&from_writer),
            false => earlier.subtract(set),
        };
        [&lease.watermark, &topology.durability.floor]
            .into_iter()
            .map(gap)
            .find(|gap| !gap.is_empty())
    };
    // The retrieved set still lists transactions that the applier has passed, and whose GTIDs were lost since.
    gap_in(&facts.received()).or_else(|| gap_in(&facts.executed).filter(|_| facts.commits_in_order))
}

/// Reports filters that may have dropped data, including past replication filters ([`crate::model::filtered`]). Binary
/// log filters count only if members differ, because a write that all of them exclude never gets a GTID.
fn filters(ctx: &Context<'_>, facts: &ServerFacts) -> Option<Message> {
    let shared = filters::shared(ctx);
    let replication = facts.channel.as_ref().map(|channel| channel.filters.as_slice());
    let replication = replication.filter(|filters| *filters != shared).unwrap_or_default();
    let recorded = ctx.view.server.filtered.as_ref();
    let recorded =
        recorded.filter(|recorded| recorded.uuid == facts.server_uuid && recorded.filters != shared.join(", "));
    let members = ctx.topology().map(|topology| &topology.record.members);
    let differs = |agent: &AgentRecord| {
        let member = members.is_some_and(|members| members.contains_key(&agent.name));
        member
            && !agent.non_sync
            && agent
                .server
                .as_ref()
                .is_some_and(|server| server.log_filters != facts.log_filters)
    };
    let log: &[String] = if ctx.others().any(differs) {
        &facts.log_filters
    } else {
        &[]
    };
    let active: BTreeSet<&str> = replication.iter().chain(log).map(String::as_str).collect();
    if let Some(recorded) = recorded.filter(|_| active.is_empty()) {
        return Some(
            Message::new(format!(
                "data may be missing because of an earlier replication filter ({})",
                recorded.filters
            ))
            .with_hint("run 'rejoin --clone', or 'rejoin --data-complete' if the data is known to be complete"),
        );
    }
    (!active.is_empty()).then(|| {
        let list = active.into_iter().collect::<Vec<_>>().join(", ");
        Message::new(format!(
            "data may be missing because of replication or binlog filters ({list})"
        ))
        .with_hint(
            "remove the filters (CHANGE REPLICATION FILTER and my.cnf), then run 'rejoin --clone', or \
             restore a backup and run 'rejoin --data-complete'",
        )
    })
}

/// Detects a `mysql.advertise` that belongs to another server, as in a copied configuration. A promotion would send
/// replicas and clients there. The address is certainly wrong if it is our source's. If two replicas share it, either
/// may be right, so both remain a last resort.
fn foreign_address(ctx: &Context<'_>, facts: &ServerFacts) -> Option<(IneligibleKind, Message)> {
    // Replicas have reached the last writer at this address, so the other configuration is the wrong one.
    if ctx.last_writer() == Some(ctx.me()) {
        return None;
    }
    let address = &ctx.view.config.address;
    let is_other_server = |uuid: &str| !uuid.is_empty() && uuid != facts.server_uuid;
    // A replica's backup that is restored on its source still names the server that was here before.
    let was_here = |uuid: &str| ctx.member().is_some_and(|member| member.server_uuid == uuid);
    let source = facts.channel.as_ref().filter(|channel| channel.source == *address);
    if source.is_some_and(|channel| is_other_server(&channel.source_uuid) && !was_here(&channel.source_uuid)) {
        let why = Message::new(format!(
            "mysql.advertise {address} is the address of the server's replication source"
        ))
        .with_hint("set mysql.advertise to the server's own host:port and restart the agent");
        return Some((IneligibleKind::Address, why));
    }
    let shares_address = |agent: &&AgentRecord| {
        agent.address == *address
            && agent
                .server
                .as_ref()
                .is_some_and(|server| is_other_server(&server.server_uuid))
    };
    let name = &ctx.others().find(shares_address)?.name;
    let why = Message::new(format!("{name} has the same mysql.advertise {address}"))
        .with_hint("run 'mysql-ha-agent check' on both hosts, fix the wrong address and restart that agent");
    Some((IneligibleKind::SharedAddress, why))
}

/// In `lossless` mode, `MysqlAction::EnableWrites` fails without the semi-sync source plugin.
fn semi_sync_unavailable(ctx: &Context<'_>, facts: &ServerFacts) -> Option<Message> {
    let lossless = ctx.topology()?.record.durability.has_sync_set();
    (lossless && facts.semi_sync.source.is_none()).then(findings::semi_sync_missing)
}

pub(super) fn write_enable_failed(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    let (at, why) = state
        .write_enable_failure
        .as_ref()
        .filter(|(at, _)| ctx.now < *at + WRITE_ENABLE_PENALTY)?;
    let ago = ctx.now.since(*at).as_secs();
    Some(why.clone().context(format!(
        "the server could not be made writable when promoted {ago} s ago"
    )))
}

fn no_progress(ctx: &Context<'_>, progress: &ReplicationProgress) -> Option<Message> {
    let stalled_seconds = |since: Option<Moment>| {
        let since = since?;
        (progress.read? >= since + NO_PROGRESS).then(|| ctx.now.since(since).as_secs())
    };
    if let Some(seconds) = stalled_seconds(progress.applier_stalled_since) {
        let hint = "check SHOW PROCESSLIST and the error log for long-running DDL, a lock or a full disk";
        return Some(Message::new(format!("the applier has made no progress for {seconds} s")).with_hint(hint));
    }
    let seconds = stalled_seconds(progress.receiver_stalled_since)?;
    let hint = "check the MySQL error log for a full disk";
    Some(
        Message::new(format!(
            "the IO thread has received nothing for {seconds} s although the primary is ahead"
        ))
        .with_hint(hint),
    )
}

/// Describes the backup for which the applier is stopped.
pub(crate) fn stopped_for_backup(ctx: &Context<'_>) -> Option<Message> {
    let backup = ctx.channel()?.backup.as_ref()?;
    Some(
        Message::new(format!("the applier is stopped during a backup: {backup}"))
            .with_hint("let it finish, or run START REPLICA"),
    )
}

/// Reports free space below both 5% and 2 GiB, or below 64 MiB.
fn nearly_full(DiskSpace { path, free, total }: &DiskSpace) -> Option<Message> {
    let is_low = (*free < total / 20 && *free < 2 << 30) || *free < 64 << 20;
    let (free, total) = (free >> 20, total >> 20);
    is_low.then(|| {
        Message::new(format!(
            "the disk for {path} is nearly full ({free} MiB of {total} MiB free)"
        ))
        .with_hint("free up disk space")
    })
}

/// Returns why this server must not vote: it may lack writes that it acknowledged.
pub(crate) fn cannot_vote(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    // The last writer's data is authoritative, whatever its filters are.
    if ctx.last_writer() == Some(ctx.me()) && !ctx.is_detached() {
        return None;
    }
    missing_data(ctx, state, ctx.facts()?)
}

/// Returns whether an agent reports that its server may lack data that its GTID set includes.
pub(crate) fn lacks_data(agent: &AgentRecord) -> bool {
    has(agent, IneligibleKind::Filters)
}

/// Returns what `agent` has published about a dump in its server.
#[must_use]
pub fn dump(agent: &AgentRecord) -> Option<&Message> {
    Some(
        &agent
            .server
            .as_ref()?
            .ineligible
            .iter()
            .find(|problem| problem.kind == IneligibleKind::Dump)?
            .why,
    )
}

/// Returns whether `agent` has published a problem of this kind.
pub(crate) fn has(agent: &AgentRecord, kind: IneligibleKind) -> bool {
    agent
        .server
        .as_ref()
        .is_some_and(|server| server.ineligible.iter().any(|problem| problem.kind == kind))
}

/// Returns why a replica that is `NA` gets no reads although it is healthy and its applier runs.
pub(crate) fn why_stale(agent: &AgentRecord) -> Option<&'static str> {
    let server = agent
        .server
        .as_ref()
        .filter(|it| it.healthy && it.errant.is_empty() && !it.lacks_rows)?;
    server
        .source
        .as_ref()
        .filter(|source| source.sql_running)
        .and(server.freshness.why_no_reads(false))
}
