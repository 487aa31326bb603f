//! Builds the record that the agent publishes in `agents/<name>`.

use std::time::Duration;

use crate::decision::{Decision, Lag, Outcome};
use crate::model::facts::{Channel, IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Freshness, RejoinProgress, RejoinRecord, Role, ServerRecord, SourceRecord};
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
    AgentRecord {
        name: config.name.clone(),
        address: config.address.clone(),
        boot_id: config.boot_id.clone(),
        home: config.home.clone(),
        instance: config.instance.clone(),
        agent_version: config.agent_version.clone(),
        at: wall,
        zone: config.zone.clone(),
        priority: config.priority,
        mode: config.mode,
        manually_fenced: server.manually_fenced,
        tags: config.tags.clone(),
        role: outcome.map_or(Role::Unknown, |outcome| outcome.role),
        rule: decision.map_or_else(String::new, |decision| decision.rule.name().to_owned()),
        reason: outcome.map_or(Reason::Starting, |outcome| outcome.reason),
        detail: outcome.map_or_else(Message::default, |outcome| outcome.detail.clone()),
        needs_operator: outcome.is_some_and(|outcome| outcome.needs_operator),
        proposes: config.durability_settings(),
        limits: config.limits(),
        intervals: config.intervals(),
        replication_user: config.replication_user.clone(),
        guard: None,
        pre_promote: decision.and_then(|decision| decision.pre_promote_result.clone()),
        fast_takeover: config.fast_takeover,
        suspects: decision.and_then(|decision| decision.suspects),
        non_sync: config.non_sync || decision.is_some_and(|decision| decision.non_sync),
        replica_source: config.replica_source.clone(),
        never_degrades: config.degrade.times.is_none(),
        login_denied: server.login_denied,
        rejoin: rejoin_record(server, outcome),
        server: server
            .facts
            .as_ref()
            .map(|(facts, at)| server_record(server, facts, lag.of(facts, now.since(*at)), decision, now)),
        rotation: server.rotation.clone(),
        fingerprints: &server.fingerprints | &server.guard_fingerprints,
        link: decision.and_then(|decision| decision.link.clone()),
        standby_grace_s: decision
            .and_then(|decision| decision.standby_grace)
            .map(|left| left.as_secs()),
    }
}

/// Reports the unfinished clone if there is one, then a pending request, then the last result.
fn rejoin_record(server: &Server, outcome: Option<&Outcome>) -> Option<RejoinRecord> {
    let message = outcome.map_or_else(Message::default, |outcome| outcome.detail.clone());
    let record = |operation: &str, progress, detail: Message| RejoinRecord {
        operation: operation.to_owned(),
        progress,
        detail,
        dropped: false,
        bytes: None,
        of: None,
    };
    if let Some(clone) = &server.clone_record {
        let status = server
            .cloning
            .as_ref()
            .filter(|status| status.status.began != clone.before);
        // A new request replaces the clone's operation id.
        let new_operation = server
            .rejoin
            .as_ref()
            .filter(|request| request.clone)
            .map(|request| &request.operation);
        // Rule `MonitorClone` has handed the clone over to an operator.
        let given_up = new_operation.is_none_or(|new_operation| *new_operation == clone.operation)
            && outcome.is_some_and(|outcome| outcome.reason == Reason::WaitingForRejoin);
        let progress = if given_up {
            RejoinProgress::Failed
        } else {
            RejoinProgress::Copying
        };
        return Some(RejoinRecord {
            dropped: given_up || clone.dropped || status.is_some_and(|status| status.status.dropped),
            bytes: status.map(|status| status.status.bytes),
            of: status.map(|status| status.status.of),
            ..record(new_operation.unwrap_or(&clone.operation), progress, message)
        });
    }
    if let Some(request) = &server.rejoin {
        return Some(record(&request.operation, RejoinProgress::Asked, message));
    }
    let result = server.rejoined.as_ref()?;
    let progress = if result.done {
        RejoinProgress::Done
    } else {
        RejoinProgress::Failed
    };
    Some(record(&result.operation, progress, result.detail.clone()))
}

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
    ServerRecord {
        server_uuid: facts.server_uuid.clone(),
        server_id: facts.server_id,
        version: facts.version.clone(),
        healthy: server.health.is_up(),
        // Keep reporting writable (and acknowledging) until proven otherwise, even just after a restart. During a clone
        // only administrators can write, and their writes are dropped too.
        writable: facts.writable() && !exited && !(is_replacing_data && facts.read_only),
        read_only: facts.read_only,
        executed: facts.executed.clone(),
        retrieved: facts
            .channel
            .as_ref()
            .map(|channel| channel.retrieved.clone())
            .unwrap_or_default(),
        source: facts.channel.as_ref().map(source_record),
        // A new primary keeps its stopped channel for a while.
        lag_ms: lag.filter(|_| !facts.writable()).map(milliseconds),
        probe_age_ms: decision
            .and_then(|decision| decision.target_probed_at)
            .map(|at| milliseconds(now.since(at))),
        reading_age_ms: server.facts.as_ref().map(|(_, at)| milliseconds(now.since(*at))),
        apply_rate: server.apply_rate.per_second(),
        commit_delay_us: Some(server.commit_delay.as_micros() as u64).filter(|delay| *delay > 0),
        replicas: facts.replicas.clone(),
        blocked: match &server.health {
            Health::Slow { why } => Some(why.clone().context("the server is slow")),
            Health::Blocked { by } => Some(by.clone()),
            Health::Unreachable { why } | Health::Failed { why, .. } => Some(why.clone()),
            Health::Healthy | Health::Unknown => None,
        },
        // No replica can connect in `offline_mode`.
        unacknowledged: match server.unacknowledged.is_some() && facts.writable() {
            true => facts.committing.clone(),
            false => GtidSet::new(),
        },
        // Once `skip_replica_start` is persisted, mysqld restarts with replication stopped.
        acknowledges: !(exited && facts.persisted_read_only) && (may_enable_acks || facts.semi_sync.may_acknowledge()),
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

/// Returns the binlog scan result if it matches the current errant set.
fn examined(server: &Server) -> Option<&Examined> {
    server
        .examined
        .as_ref()
        .filter(|examined| examined.extra == server.errant && !server.errant.is_empty())
}

fn source_record(channel: &Channel) -> SourceRecord {
    let error = [&channel.sql_error, &channel.io_error]
        .into_iter()
        .find(|error| !error.is_empty())
        .cloned();
    SourceRecord {
        address: channel.source.clone(),
        user: channel.user.clone(),
        server_uuid: Some(channel.source_uuid.clone()).filter(|uuid| !uuid.is_empty()),
        io_running: channel.io == IoThread::Yes,
        sql_running: channel.sql_running,
        applier_failed: !channel.sql_running && channel.sql_errno != 0,
        error,
    }
}
