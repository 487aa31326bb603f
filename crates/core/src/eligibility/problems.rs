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

pub(crate) use super::progress::ReplicationProgress;
use super::progress::no_progress;
use super::requirements::{LOG_BIN, LOG_REPLICA_UPDATES, PERFORMANCE_SCHEMA};
use super::skips::Skips;
use super::{filters, non_sync, rehearsals};
use crate::context::Context;
use crate::findings;
use crate::flushing;
use crate::model::facts::{Channel, ServerFacts};
use crate::model::message::Message;
use crate::model::records::{AgentRecord, DurabilityMode, Ineligibility, IneligibleKind};
use crate::model::server::DiskSpace;
use crate::model::time::Moment;
use crate::reads::{Progress, Staleness};

/// How long a server defers to other candidates after it failed to enable writes.
const WRITE_ENABLE_PENALTY: Duration = Duration::from_secs(60);

/// The age at which a reading is no longer evidence, unless probes are configured to be slower.
const MAX_READING_AGE: Duration = Duration::from_secs(8);

/// Describes [`IneligibleKind::ApplierUntil`].
pub(crate) fn applier_until() -> Message {
    Message::new("the applier has an UNTIL condition, so the agent leaves replication as it is")
        .with_hint("when you are done, run STOP REPLICA SQL_THREAD; START REPLICA SQL_THREAD")
}

/// Describes [`IneligibleKind::Dump`].
fn replaced_accounts() -> Message {
    Message::new("a dump has replaced the accounts in mysql.user, so MySQL would deny the agent after a restart")
        .with_hint("run 'mysql-ha-agent init' there before any clone")
}

/// Describes the detached server `name` ([`crate::durability::history`]).
fn detached(name: &str) -> Message {
    Message::new(
        "this server's GTIDs no longer match the cluster's data: the GTID history was reset (RESET \
         BINARY LOGS AND GTIDS) here or on the primary, transactions were skipped here (gtid_next, \
         gtid_purged), a dump was loaded into the primary without logging, the primary's binary log \
         failed, or 'restore' or 'standby follow' gave up this data",
    )
    .with_hint(format!(
        "run 'mysql-ha-agent rejoin --clone' on {name} (docs/guides/recovery.md#reset-or-failed-binary-logs)"
    ))
}

/// Describes the local server, which is detached.
pub(crate) fn describe_detached(ctx: &Context<'_>) -> Message {
    if let Some(topology) = ctx.topology()
        && let Some(member) = ctx.member()
        && topology.record.discarded.contains(&member.server_uuid)
    {
        return Message::new("the cluster has gone back in time, and the members are cloned one after another")
            .with_hint(format!(
                "if none is cloning, run 'mysql-ha-agent rejoin --clone' on {}",
                ctx.me()
            ));
    }
    detached(ctx.me())
}

/// What the eligibility of the local server depends on, besides its latest reading.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Eligibility {
    pub(crate) progress: ReplicationProgress,
    /// When and why a promotion last failed to enable writes.
    pub(crate) write_enable_failure: Option<(Moment, Message)>,
    pub(crate) skips: Skips,
}

impl Eligibility {
    /// Processes the latest reading and snapshot.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        self.progress.observe(ctx);
        self.skips.observe(ctx);
    }
}

/// Returns the settings that make a server unsuitable for any role in a cluster.
pub fn settings(facts: &ServerFacts, durability: DurabilityMode) -> Vec<Ineligibility> {
    let mut turned_off = Vec::new();
    // `skip_log_bin` turns `log_replica_updates` off too, so only one of them is reported.
    if facts.no_binary_log {
        turned_off.push((LOG_BIN, IneligibleKind::BinaryLog));
    } else if facts.no_replica_updates {
        turned_off.push((LOG_REPLICA_UPDATES, IneligibleKind::BinaryLog));
    }
    if facts.no_performance_schema {
        turned_off.push((PERFORMANCE_SCHEMA, IneligibleKind::PerformanceSchema));
    }

    let mut problems = Vec::new();
    for (requirement, kind) in turned_off {
        if requirement.applies(durability) {
            let why = Message::new(format!("{} is OFF", requirement.variable)).with_hint(requirement.hint());
            problems.push(Ineligibility::new(kind, why));
        }
    }

    if !facts.channels.is_empty() {
        let channels = facts.channels.join(", ");
        let why = Message::new(format!("the server has extra replication channels ({channels})"))
            .with_hint("run STOP REPLICA FOR CHANNEL and RESET REPLICA ALL FOR CHANNEL on each");
        problems.push(Ineligibility::new(IneligibleKind::SeveralSources, why));
    }
    problems
}

/// Returns the local server's eligibility problems.
pub(crate) fn local_problems(ctx: &Context<'_>, state: &Eligibility) -> Vec<Ineligibility> {
    use IneligibleKind as Kind;

    let Some(facts) = ctx.facts() else { return Vec::new() };
    let server = &ctx.view.server;
    let channel = facts.channel.as_ref();
    let has_until_condition = channel.is_some_and(|channel| channel.until);

    let checks = [
        (Kind::MissingData, missing_data(ctx, state, facts)),
        (Kind::BinaryLog, facts.heartbeat_not_logged.clone()),
        (Kind::Address, advertises_source(ctx, facts)),
        (Kind::SharedAddress, shared_address(ctx, facts)),
        (Kind::SourceDelay, channel.and_then(source_delay)),
        (Kind::ApplierUntil, has_until_condition.then(applier_until)),
        (Kind::SemiSync, semi_sync_unavailable(ctx, facts)),
        (Kind::CannotEnableWrites, write_enable_failed(ctx, state)),
        (Kind::NoProgress, no_progress(ctx, &state.progress)),
        (Kind::NoProgress, stopped_for_backup(ctx)),
        (Kind::DiskNearlyFull, server.disk_space.as_ref().and_then(nearly_full)),
        (Kind::LoginRefused, agent_login_refused(ctx)),
        (Kind::Dump, server.has_replaced_accounts.then(replaced_accounts)),
        (Kind::LoginRefused, rehearsal_refused(ctx)),
        (Kind::Unobserved, unobserved(ctx)),
    ];

    let mut problems = settings(facts, ctx.view.config.durability);
    for (kind, finding) in checks {
        if let Some(why) = finding {
            problems.push(Ineligibility::new(kind, why));
        }
    }
    problems
}

fn agent_login_refused(ctx: &Context<'_>) -> Option<Message> {
    let why = ctx.view.server.login_refused.clone()?;
    Some(why.context("MySQL refuses new connections from the agent"))
}

/// Describes a refusal that the [`rehearsals`] predict for a promotion of this server, if it is a candidate.
fn rehearsal_refused(ctx: &Context<'_>) -> Option<Message> {
    // A standby leader has yet to become a primary.
    let is_primary = ctx.last_writer() == Some(ctx.me()) && ctx.standby().is_none();
    if is_primary || non_sync::is_local(ctx) {
        return None;
    }

    let obstacle = rehearsals::obstacle(&ctx.view.snapshot, ctx.me())?;
    obstacle.refused.then_some(obstacle.why)
}

/// Describes the channel's `SOURCE_DELAY`, if it has one.
fn source_delay(channel: &Channel) -> Option<Message> {
    if channel.delay.is_zero() {
        return None;
    }

    let seconds = channel.delay.as_secs();
    let hint = "if the primary is up, run STOP REPLICA SQL_THREAD; CHANGE REPLICATION SOURCE TO \
                SOURCE_DELAY=0; START REPLICA SQL_THREAD (without a primary this discards relay logs: see \
                docs/guides/recovery.md#promote-a-delayed-replica)";
    Some(Message::new(format!("replication has a delay of {seconds} s")).with_hint(hint))
}

/// Returns why the last reading cannot be relied on: the server is unsupported, or it runs and the reading is too old.
/// A vote then needs a new reading.
fn unobserved(ctx: &Context<'_>) -> Option<Message> {
    if let Some(why) = &ctx.view.server.unsupported {
        return Some(why.clone());
    }
    if ctx.exited() {
        return None;
    }

    let config = &ctx.view.config;
    // A probe of a blocked primary takes up to four timeouts.
    let max_age = (config.heartbeat_interval + config.heartbeat_timeout * 4).max(MAX_READING_AGE);
    let age = ctx.now.since(ctx.facts_at()?);
    if age <= max_age {
        return None;
    }

    let seconds = max_age.as_secs();
    Some(format!("the agent has been unable to read the server's state for more than {seconds} s").into())
}

/// Returns why the server may lack acknowledged writes.
fn missing_data(ctx: &Context<'_>, state: &Eligibility, facts: &ServerFacts) -> Option<Message> {
    missing_rows(ctx, state).or_else(|| filtered_data(ctx, facts))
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
        let problem = "data may be missing because the host restarted while it applied a backlog without flushing";
        let hint = format!(
            "run 'mysql-ha-agent rejoin --clone' on {} (without a primary, see docs/reference/readiness.md#backlogs)",
            ctx.me()
        );
        return Some(Message::new(problem).with_hint(hint));
    }

    state.skips.describe(ctx.me())
}

/// Describes filters that may have dropped data, including past replication filters ([`crate::model::filtered`]).
/// Filters that all members share do not count.
fn filtered_data(ctx: &Context<'_>, facts: &ServerFacts) -> Option<Message> {
    let shared = filters::shared(ctx);

    let mut active = BTreeSet::new();
    if let Some(channel) = &facts.channel
        && channel.filters != shared
    {
        active.extend(channel.filters.iter().map(String::as_str));
    }
    // A write that all members exclude from the binary log never gets a GTID.
    if binlog_filters_differ(ctx, facts) {
        active.extend(facts.log_filters.iter().map(String::as_str));
    }

    if !active.is_empty() {
        let list = active.into_iter().collect::<Vec<_>>().join(", ");
        let problem = format!("data may be missing because of replication or binlog filters ({list})");
        let hint = format!(
            "remove the filters (CHANGE REPLICATION FILTER and my.cnf), then run 'rejoin --clone' on {name}, or \
             restore a backup and run 'rejoin --data-complete' on {name}",
            name = ctx.me()
        );
        return Some(Message::new(problem).with_hint(hint));
    }

    if let Some(past) = &ctx.view.server.filtered
        && past.uuid == facts.server_uuid
        && past.filters != shared.join(", ")
    {
        let problem = format!(
            "data may be missing because of an earlier replication filter ({})",
            past.filters
        );
        let hint = format!(
            "run 'rejoin --clone' on {}, or 'rejoin --data-complete' if its data is known to be complete",
            ctx.me()
        );
        return Some(Message::new(problem).with_hint(hint));
    }
    None
}

/// Returns whether another member reports binary log filters that differ from ours. Non-sync replicas do not count.
fn binlog_filters_differ(ctx: &Context<'_>, facts: &ServerFacts) -> bool {
    let Some(topology) = ctx.topology() else { return false };
    ctx.others()
        .filter(|agent| topology.record.members.contains_key(&agent.name) && !agent.non_sync)
        .filter_map(|agent| agent.server.as_ref())
        .any(|server| server.log_filters != facts.log_filters)
}

/// Reports a `mysql.advertise` that is the address of our replication source, as in a copied configuration. It is
/// certainly wrong, and a promotion would send replicas and clients there.
fn advertises_source(ctx: &Context<'_>, facts: &ServerFacts) -> Option<Message> {
    // Replicas have reached the last writer at its address.
    if ctx.last_writer() == Some(ctx.me()) {
        return None;
    }

    let address = &ctx.view.config.address;
    let channel = facts.channel.as_ref()?;
    if channel.source != *address || !is_other_server(facts, &channel.source_uuid) {
        return None;
    }

    // A replica's backup that is restored on its source still names the server that was here before.
    let source_was_here = ctx
        .member()
        .is_some_and(|member| member.server_uuid == channel.source_uuid);
    if source_was_here {
        return None;
    }

    let problem = format!("mysql.advertise {address} is the address of the server's replication source");
    Some(Message::new(problem).with_hint("set mysql.advertise to the server's own host:port and restart the agent"))
}

/// Reports another server with our `mysql.advertise`, unless it is known which of the two is wrong. Either may be
/// right, so both remain a last resort.
fn shared_address(ctx: &Context<'_>, facts: &ServerFacts) -> Option<Message> {
    // Replicas have reached the last writer at this address, so the other configuration is the wrong one.
    let ours_is_right = ctx.last_writer() == Some(ctx.me());
    let ours_is_wrong = advertises_source(ctx, facts).is_some();
    if ours_is_right || ours_is_wrong {
        return None;
    }

    let address = &ctx.view.config.address;
    for agent in ctx.others() {
        if agent.address == *address
            && let Some(server) = &agent.server
            && is_other_server(facts, &server.server_uuid)
        {
            let problem = format!("{} has the same mysql.advertise {address}", agent.name);
            let hint = "run 'mysql-ha-agent check' on both hosts, fix the wrong address and restart that agent";
            return Some(Message::new(problem).with_hint(hint));
        }
    }
    None
}

/// Returns whether `uuid` is known, and is not that of the local server.
fn is_other_server(facts: &ServerFacts, uuid: &str) -> bool {
    !uuid.is_empty() && uuid != facts.server_uuid
}

/// Reports a missing semi-sync source plugin. In `lossless` mode, `MysqlAction::EnableWrites` fails without it.
fn semi_sync_unavailable(ctx: &Context<'_>, facts: &ServerFacts) -> Option<Message> {
    let lossless = ctx.topology()?.record.durability.has_sync_set();
    (lossless && facts.semi_sync.source.is_none()).then(findings::semi_sync_missing)
}

/// Describes a failure to enable writes within the last [`WRITE_ENABLE_PENALTY`], if there was one.
pub(super) fn write_enable_failed(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    let (failed_at, why) = state.write_enable_failure.as_ref()?;
    if ctx.now >= *failed_at + WRITE_ENABLE_PENALTY {
        return None;
    }

    let ago = ctx.now.since(*failed_at).as_secs();
    let subject = format!("the server could not be made writable when promoted {ago} s ago");
    Some(why.clone().context(subject))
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
fn nearly_full(disk: &DiskSpace) -> Option<Message> {
    const MIB: u64 = 1024 * 1024;
    const GIB: u64 = 1024 * MIB;

    let five_percent = disk.total / 20;
    let min_free = five_percent.clamp(64 * MIB, 2 * GIB);
    if disk.free >= min_free {
        return None;
    }

    let problem = format!(
        "the disk for {} is nearly full ({} MiB of {} MiB free)",
        disk.path,
        disk.free / MIB,
        disk.total / MIB
    );
    Some(Message::new(problem).with_hint("free up disk space"))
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
    has(agent, IneligibleKind::MissingData)
}

/// Returns the problem that `agent` has published if a loaded dump has replaced its server's accounts.
#[must_use]
pub fn accounts_replaced_by_dump(agent: &AgentRecord) -> Option<&Message> {
    published(agent, IneligibleKind::Dump)
}

/// Returns whether `agent` has published a problem of this kind.
pub(crate) fn has(agent: &AgentRecord, kind: IneligibleKind) -> bool {
    published(agent, kind).is_some()
}

/// Returns the description of the first problem of this kind that `agent` has published, if any.
pub(crate) fn published(agent: &AgentRecord, kind: IneligibleKind) -> Option<&Message> {
    let server = agent.server.as_ref()?;
    let problem = server.ineligible.iter().find(|problem| problem.kind == kind)?;
    Some(&problem.why)
}

/// Returns why a replica that is `NA` gets no reads although it is healthy and its applier runs.
pub(crate) fn why_stale(agent: &AgentRecord) -> Option<Staleness> {
    let server = agent.server.as_ref()?;
    let source = server.source.as_ref()?;
    let has_intact_data = server.errant.is_empty() && !server.lacks_rows;
    if !server.healthy || !has_intact_data || !source.sql_running {
        return None;
    }

    Progress::of(server).staleness()
}
