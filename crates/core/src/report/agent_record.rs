//! Builds the record that the agent publishes in `agents/<name>`.

use std::time::Duration;

use crate::decision::{Decision, Lag, Outcome};
use crate::model::facts::{Channel, IoThread, ServerFacts};
use crate::model::format;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Freshness, RejoinProgress, RejoinRecord, Role, ServerRecord, SourceRecord};
use crate::model::rejoin::CloneRecord;
use crate::model::results::Enabling;
use crate::model::server::{DiskSpace, Examined, Health, Process, Server};
use crate::model::time::{Moment, Wall, milliseconds};

/// Returns the agent's record for the latest observation and decision.
pub fn agent_record(
    config: &NodeConfig,
    server: &Server,
    decision: Option<&Decision>,
    wall: Wall,
    now: Moment,
) -> AgentRecord {
    let outcome = decision.map(|decision| &decision.outcome);
    let lag = decision.map_or(Lag::ByHeartbeat(config.heartbeat_interval), |decision| decision.lag);
    let published_server = server.facts.as_ref().map(|(facts, read_at)| {
        let current_lag = lag.of(facts, now.since(*read_at));
        server_record(server, facts, current_lag, decision, now)
    });

    AgentRecord {
        name: config.name.clone(),
        address: config.address.clone(),
        boot_id: config.boot_id.clone(),
        home: config.home.clone(),
        instance: config.instance.clone(),
        agent_version: config.agent_version.clone(),
        format: format::CURRENT,
        at: wall,
        zone: config.zone.clone(),
        priority: config.priority,
        mode: config.mode,
        manually_fenced: server.manually_fenced,
        tags: config.tags.clone(),
        role: outcome.map_or(Role::Unknown, |outcome| outcome.role),
        rule: decision.map_or_else(String::new, |decision| decision.rule.name().to_owned()),
        reason: outcome.map_or(Reason::Starting, |outcome| outcome.reason),
        detail: detail_of(outcome),
        stance: outcome.and_then(|outcome| outcome.stance),
        needs_operator: outcome.is_some_and(|outcome| outcome.needs_operator),
        proposes: config.durability_settings(),
        limits: config.limits(),
        intervals: config.intervals(),
        idle: false,
        replication_user: config.replication_user.clone(),
        guard: None,
        pre_promote: decision.and_then(|decision| decision.pre_promote_result.clone()),
        fast_takeover: config.fast_takeover,
        suspects: decision.and_then(|decision| decision.suspects),
        cooled_down_epoch: decision.and_then(|decision| decision.cooled_down_epoch),
        non_sync: config.non_sync || decision.is_some_and(|decision| decision.non_sync),
        replica_source: config.replica_source.clone(),
        never_degrades: config.degrade.times.is_none(),
        login_denied: server.login_denied,
        rejoin: rejoin_record(server, outcome),
        server: published_server,
        rotation: server.rotation.clone(),
        fingerprints: &server.fingerprints | &server.guard_fingerprints,
        link: decision.and_then(|decision| decision.link.clone()),
        standby_grace_s: decision
            .and_then(|decision| decision.standby_grace)
            .map(|left| left.as_secs()),
        standby_grace_end: decision.and_then(|decision| decision.standby_grace_end.clone()),
        lifecycle: server.lifecycle.clone(),
        comparison: server.comparison.clone(),
        saved_data: server.saved_data.clone(),
        restore: server.restore_run.clone(),
    }
}

/// Reports the unfinished clone if there is one, then a pending request, then the last result.
fn rejoin_record(server: &Server, outcome: Option<&Outcome>) -> Option<RejoinRecord> {
    if let Some(clone) = &server.clone_record {
        return Some(clone_progress(server, clone, outcome));
    }

    if let Some(request) = &server.rejoin {
        return Some(progress_without_clone(
            &request.operation,
            RejoinProgress::Asked,
            detail_of(outcome),
        ));
    }

    let result = server.rejoined.as_ref()?;
    let progress = if result.done {
        RejoinProgress::Done
    } else {
        RejoinProgress::Failed
    };
    Some(progress_without_clone(
        &result.operation,
        progress,
        result.detail.clone(),
    ))
}

/// Reports a clone that has started and is not complete.
fn clone_progress(server: &Server, clone: &CloneRecord, outcome: Option<&Outcome>) -> RejoinRecord {
    // MySQL may still show the status of an earlier clone.
    let status = server
        .cloning
        .as_ref()
        .map(|cloning| &cloning.status)
        .filter(|status| status.began != clone.before);

    // A new request replaces the clone's operation id.
    let operation = match &server.rejoin {
        Some(request) if request.clone => &request.operation,
        _ => &clone.operation,
    };

    // Rule `MonitorClone` has handed the clone over to an operator.
    let awaits_operator = outcome.is_some_and(|outcome| outcome.reason == Reason::WaitingForRejoin);
    let given_up = awaits_operator && *operation == clone.operation;
    let progress = if given_up {
        RejoinProgress::Failed
    } else {
        RejoinProgress::Copying
    };

    RejoinRecord {
        operation: operation.clone(),
        progress,
        detail: detail_of(outcome),
        dropped: given_up || clone.dropped || status.is_some_and(|status| status.dropped),
        bytes: status.map(|status| status.bytes),
        of: status.map(|status| status.of),
    }
}

/// Reports a `rejoin` request while no clone is under way.
fn progress_without_clone(operation: &str, progress: RejoinProgress, detail: Message) -> RejoinRecord {
    RejoinRecord {
        operation: operation.to_owned(),
        progress,
        detail,
        dropped: false,
        bytes: None,
        of: None,
    }
}

/// Returns the message of the latest decision. It is empty before the first one.
fn detail_of(outcome: Option<&Outcome>) -> Message {
    outcome.map_or_else(Message::default, |outcome| outcome.detail.clone())
}

/// Returns what the agent publishes about its server. `facts` is the last reading, which may predate an exit.
fn server_record(
    server: &Server,
    facts: &ServerFacts,
    lag: Option<Duration>,
    decision: Option<&Decision>,
    now: Moment,
) -> ServerRecord {
    let may_acknowledge = decision.is_some_and(|decision| decision.may_acknowledge);
    let may_enable_acks = may_acknowledge || server.actions.enabling != Enabling::No;
    let exited = matches!(server.process, Process::Exited { .. });
    let is_replacing_data = server.clone_record.is_some() || server.has_restore_file;

    // Keep reporting writable (and acknowledging) until proven otherwise, even just after a restart. During a clone
    // only administrators can write, and their writes are dropped too.
    let writes_are_dropped = is_replacing_data && facts.read_only;
    let writable = facts.writable() && !exited && !writes_are_dropped;

    // Once `skip_replica_start` is persisted, mysqld restarts with replication stopped.
    let restarts_without_replication = exited && facts.persisted_read_only;
    let acknowledges = !restarts_without_replication && (may_enable_acks || facts.semi_sync.may_acknowledge());

    // A new primary keeps its stopped channel for a while.
    let lag_ms = if facts.writable() { None } else { lag.map(milliseconds) };
    let commit_delay_us = server.commit_delay.as_micros() as u64;

    ServerRecord {
        server_uuid: facts.server_uuid.clone(),
        server_id: facts.server_id,
        version: facts.version.clone(),
        healthy: server.health.is_up(),
        writable,
        read_only: facts.read_only,
        executed: facts.executed.clone(),
        retrieved: facts
            .channel
            .as_ref()
            .map(|channel| channel.retrieved.clone())
            .unwrap_or_default(),
        source: facts.channel.as_ref().map(source_record),
        lag_ms,
        probe_age_ms: decision
            .and_then(|decision| decision.target_probed_at)
            .map(|at| milliseconds(now.since(at))),
        reading_age_ms: server.facts.as_ref().map(|(_, at)| milliseconds(now.since(*at))),
        apply_rate: server.apply_rate.per_second(),
        commit_delay_us: (commit_delay_us > 0).then_some(commit_delay_us),
        replicas: facts.replicas.clone(),
        blocked: health_problem(&server.health),
        // No replica can connect in `offline_mode`.
        unacknowledged: if server.unacknowledged.is_some() && facts.writable() {
            facts.committing.clone()
        } else {
            GtidSet::new()
        },
        acknowledges,
        acknowledging: !exited && facts.semi_sync.replica.is_some_and(|replica| replica.active),
        unmanaged_semi_sync: decision.and_then(|decision| decision.unmanaged.clone()),
        errant: server.errant.clone(),
        given: match examined(server) {
            Some(examined) if examined.heartbeats => server.given.union(&examined.extra),
            _ => server.given.clone(),
        },
        no_ops: server.no_ops.clone(),
        filters: facts.replication_filters().to_vec(),
        log_filters: facts.log_filters.clone(),
        filtered: server.filtered.as_ref().map(|filtered| filtered.filters.clone()),
        lacks_rows: decision.is_some_and(|decision| decision.lacks_rows),
        receives_nothing: decision.is_some_and(|decision| decision.receives_nothing),
        io_stall: if exited {
            None
        } else {
            decision.and_then(|decision| decision.io_stall)
        },
        on_last_ack_connection: facts.on_last_ack_connection && !may_enable_acks,
        disk_full: server.disk_space.as_ref().is_some_and(DiskSpace::is_full),
        refuses_connections: server.service.connections.is_bad(),
        logins_hang: server.service.logins.is_bad(),
        commits_slow: server.service.commits.is_bad(),
        freshness: decision.map_or(Freshness::Behind, |decision| decision.freshness),
        ineligible: decision.map(|decision| decision.ineligible.clone()).unwrap_or_default(),
        divergence: examined(server).map(Examined::record),
        incarnation: facts.data_incarnation(),
        // The observation may be newer than the decision, but never older.
        last_seen_epoch: decision.and_then(|decision| decision.last_seen_epoch),
        last_primary_epoch: decision.and_then(|decision| decision.last_primary_epoch),
        rehearsals: server.rehearsals.clone(),
        certificate: server.certificate.clone(),
    }
}

/// Returns why the server is slow, blocked or down. `None` if it is healthy, or its health is unknown.
fn health_problem(health: &Health) -> Option<Message> {
    match health {
        Health::Slow { why } => Some(why.clone().context("the server is slow")),
        Health::Blocked { by } => Some(by.clone()),
        Health::Unreachable { why } | Health::Failed { why, .. } => Some(why.clone()),
        Health::Healthy | Health::Unknown => None,
    }
}

/// Returns the binlog scan result if it matches the current errant set.
fn examined(server: &Server) -> Option<&Examined> {
    server
        .examined
        .as_ref()
        .filter(|examined| examined.extra == server.errant && !server.errant.is_empty())
}

/// Returns what the agent publishes about a replication channel. An error of the applier hides one of the IO thread.
fn source_record(channel: &Channel) -> SourceRecord {
    let error = [&channel.sql_error, &channel.io_error]
        .into_iter()
        .find(|error| !error.is_empty())
        .cloned();
    let is_source_known = !channel.source_uuid.is_empty();

    SourceRecord {
        address: channel.source.clone(),
        user: channel.user.clone(),
        server_uuid: is_source_known.then(|| channel.source_uuid.clone()),
        io_running: channel.io == IoThread::Yes,
        sql_running: channel.sql_running,
        applier_failed: !channel.sql_running && channel.sql_errno != 0,
        error,
    }
}
