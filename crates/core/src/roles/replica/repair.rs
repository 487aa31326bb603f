//! Repairs replication that broke after it had worked in this mysqld incarnation (rule `RepairReplication`).
//!
//! **Repaired.** A stopped thread is restarted, and a wrong or missing source is changed back to the primary. Attempts
//! back off ([`retry::REPAIR`]) and are recorded as incidents. If they all fail, `status` reports that with a
//! hint, and retries become infrequent.
//!
//! **Not repaired.** Outside the heartbeat table, errors 1032 and 1062 mean that the data differs. Transactions are
//! never skipped, so a restart would fail again. The same goes for purged binlogs.
//!
//! **Delayed.** During a `pause`, stopped threads stay stopped. Otherwise a
//! cleanly stopped applier is left alone for [`retry::REPAIR_CLEAN_STOP`], for an inspection or a backup's last step.
//! That delay does not apply if an agent died while turning an old primary into a replica.
//!
//! **Safety.** A repair uses `MysqlAction::Replicate`, which never purges unapplied
//! transactions. The exception is an unreadable relay log whose transactions the primary has.
//!
//! **The agent's own stops** are not faults. It remembers stopping the IO thread (`Receiver::io_stop`), and an election
//! ends the replica role. Rule `ChangeSource` then restarts replication without an incident.

use std::time::Duration;

use super::available::Available;
use super::cascade::Upstream;
use super::source;
use super::state::{Repair, Replica, ReplicationFailure};
use crate::admin::maintenance;
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::acks;
use crate::eligibility::{non_sync, policy, problems, rehearsals};
use crate::local_state::LocalState;
use crate::message::record_incident;
use crate::model::action::MysqlKind;
use crate::model::facts::{Channel, IoThread, has_data_conflict};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, IneligibleKind, Maintenance, Role};
use crate::retry::{self, Retry, TRIES};
use crate::standby::ahead;

/// A replication fault that the agent can repair.
struct Fault {
    kind: ReplicationFailure,
    description: String,
}

/// Returns the fault to repair. `None` if there is none, or if a repair cannot help.
fn diagnose(ctx: &Context<'_>, replica: &Replica, local: &LocalState, upstream: &Upstream<'_>) -> Option<Fault> {
    let facts = ctx.facts()?;
    let has_replicated = replica.has_replicated_from(upstream.address, &facts.incarnation);
    let channel = match &facts.channel {
        Some(channel) if channel.source == upstream.address => channel,
        other if has_replicated => return Some(wrong_source(other.as_ref(), upstream)),
        _ => return None,
    };
    if has_data_conflict(channel) || channel.is_purged() {
        return None;
    }

    // A mysqld restart leaves both threads stopped without an error. That is a fault only if they have run since.
    let io_is_stopped = channel.io == IoThread::No;
    let applier_has_error = !channel.sql_error.is_empty();
    let both_stopped_after_running = io_is_stopped && channel.io_error.is_empty() && has_replicated;
    if !channel.sql_running && (!io_is_stopped || applier_has_error || both_stopped_after_running) {
        return Some(Fault {
            kind: ReplicationFailure::Applier,
            description: format!("the applier stopped ({})", describe_error(&channel.sql_error)),
        });
    }

    let own_stop = local.receiver.io_stop.since.as_ref();
    let stopped_by_agent = own_stop.is_some_and(|(_, incarnation)| *incarnation == facts.incarnation);
    if io_is_stopped && has_replicated && !stopped_by_agent {
        return Some(Fault {
            kind: ReplicationFailure::Receiver,
            description: format!("the IO thread stopped ({})", describe_error(&channel.io_error)),
        });
    }

    None
}

/// Describes a channel that is missing, or has another source than `upstream`.
fn wrong_source(channel: Option<&Channel>, upstream: &Upstream<'_>) -> Fault {
    let description = match channel {
        Some(channel) => format!(
            "the replication source is {} instead of {}",
            channel.source, upstream.address
        ),
        None => "replication was reset".to_owned(),
    };
    Fault {
        kind: ReplicationFailure::Source,
        description,
    }
}

fn describe_error(error: &str) -> &str {
    if error.is_empty() { "without an error" } else { error }
}

/// Returns the retry policy for a fault.
fn retry_for(ctx: &Context<'_>, replica: &Replica, local: &LocalState, kind: ReplicationFailure) -> Retry {
    let Some(facts) = ctx.facts() else { return retry::REPAIR };
    let has_no_error = facts
        .channel
        .as_ref()
        .is_some_and(|channel| channel.sql_error.is_empty());

    // The previous agent process died while turning this former primary into a replica.
    let interrupted_demotion =
        replica.source_change.is_none() && local.writable_incarnation.as_ref() == Some(&facts.incarnation);

    if kind == ReplicationFailure::Applier && has_no_error && !interrupted_demotion {
        retry::REPAIR_CLEAN_STOP
    } else {
        retry::REPAIR
    }
}

/// Returns the maintenance that keeps the agent from changing this server, except for `rejoin` and a change of primary.
/// It applies once the server has left the sync set (`docs/internals/hazards.md#29-unsafe-maintenance`).
pub(super) fn maintenance_hold<'a>(server: Available<'a>, local: &LocalState) -> Option<&'a Maintenance> {
    let ctx = server.ctx;
    let entry = ctx.view.snapshot.planned_maintenance(ctx.me())?;
    if !non_sync::is_local_outside_sync_set(ctx) || ctx.view.server.rejoin.is_some() || local.may_still_commit(ctx) {
        return None;
    }
    if needs_source_despite_maintenance(server, local) {
        return None;
    }

    Some(entry)
}

/// Returns whether a server in maintenance must change its source, because the primary has changed.
fn needs_source_despite_maintenance(server: Available<'_>, local: &LocalState) -> bool {
    if !server.ctx.view.server.errant.is_empty() {
        return false;
    }

    let Some(channel) = &server.facts.channel else {
        // Maintenance can begin before the old primary of a switchover has become a replica.
        return local.writable_incarnation.as_ref() == Some(&server.facts.incarnation);
    };

    // A channel that stayed on a crashed primary would receive its errant transactions when it returns.
    let members = &server.topology.members;
    let source_is_member = members.values().any(|member| member.address == channel.source);
    let is_running = channel.io != IoThread::No && channel.sql_running;
    is_running && source_is_member && channel.source != server.upstream.address
}

/// Reports the maintenance, and leaves the server alone.
pub(super) fn await_maintenance(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &mut LocalState,
    entry: &Maintenance,
) -> Outcome {
    local.writable_incarnation = None;

    // Whatever is stopped when maintenance ends starts without the usual delay.
    replica.source_change = None;
    replica.repair = Some(Repair {
        kind: ReplicationFailure::Applier,
        seen: ctx.now,
        tries: 0,
        due: ctx.now,
    });

    let text = maintenance::describe(&ctx.view.snapshot, ctx.me(), entry);
    Outcome::wait(Role::Replica, Reason::Maintenance, text)
}

/// Leaves alone an applier that an operator has stopped with `UNTIL`. This server may have the last copy of a dropped
/// table. Changing the source would clear the condition too.
pub(super) fn respect_until() -> Outcome {
    Outcome::wait(Role::Replica, Reason::ReplicationBroken, problems::applier_until())
}

/// Describes the backup under which the applier stays stopped, unless commits need this replica to reconnect. Changing
/// the source with a stopped applier would purge the relay log.
pub(super) fn backup_hold(server: Available<'_>) -> Option<Message> {
    let ctx = server.ctx;
    let backup = problems::stopped_for_backup(ctx)?;

    let commits_need_us = server.topology.durability.has_sync_set()
        && !non_sync::is_local_outside_sync_set(ctx)
        && !others_will_attach(ctx, &server.upstream.primary.name);
    if commits_need_us && !server.is_receiving() {
        return None;
    }

    Some(backup)
}

/// Waits for a backup. The IO thread acknowledges meanwhile.
pub(super) fn await_backup(server: Available<'_>, replica: &mut Replica, text: Message) -> Outcome {
    // Afterwards, the backup has the usual time to restart the applier itself.
    replica.repair = None;

    if server.is_receiving()
        && let Some(outcome) = acks::reconcile(server.ctx)
    {
        return outcome;
    }
    Outcome::wait(Role::Replica, Reason::ReplicationBroken, text)
}

/// Returns whether enough other members replicate from `primary`, or are about to.
fn others_will_attach(ctx: &Context<'_>, primary: &str) -> bool {
    let Some(topology) = ctx.topology().map(|topology| &topology.record) else {
        return false;
    };

    let will_attach = |agent: &AgentRecord| {
        // The record of a failed primary outlasts it, and still says that it is writable.
        let is_failed_primary =
            agent.server.as_ref().is_some_and(|server| server.writable) && topology.reason.is_failover();
        let is_refused = rehearsals::between(agent, primary).is_some_and(|rehearsal| rehearsal.refused);
        !is_failed_primary && !is_refused && !problems::has(agent, IneligibleKind::NoProgress)
    };

    let mut replicas = rehearsals::possible_replicas(&ctx.view.snapshot, primary);
    replicas.retain(|agent| agent.name != ctx.me() && will_attach(agent));
    topology.durability.is_enough(replicas.len())
}

/// Repairs a replication fault, with backoff. Returns `None` if there is nothing to repair.
pub(super) fn repair_replication(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &LocalState,
    upstream: &Upstream<'_>,
) -> Option<Outcome> {
    let Some(fault) = diagnose(ctx, replica, local, upstream) else {
        if let Some(repair) = &replica.repair
            && retry::is_forgotten(repair.tries, repair.seen, ctx.now)
        {
            replica.repair = None;
        }
        return None;
    };

    let is_own_change = ctx.actions().running.is_some_and(MysqlKind::restarts_replication);
    let has_tried_repair = replica.repair.as_ref().is_some_and(|repair| repair.tries > 0);
    if is_own_change && !has_tried_repair {
        let text = "reconfiguring replication";
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text));
    }

    let description = &fault.description;
    if policy::paused_lease(ctx) && fault.kind != ReplicationFailure::Source {
        replica.repair = None;
        let text = Message::new(format!("{description}; not repairing during the pause"))
            .with_hint("run 'mysql-ha-agent resume' or START REPLICA");
        return Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text));
    }

    let retry = retry_for(ctx, replica, local, fault.kind);
    let repair = track_fault(ctx, replica, fault.kind, retry);
    if ctx.now < repair.due {
        let text = describe_wait(description, repair, repair.due.until(ctx.now));
        return Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text));
    }

    // This wait must not use up an attempt.
    if let Some(wait) = ahead::await_source(ctx, upstream.address) {
        return Some(wait);
    }

    let tries = repair.tries + 1;
    repair.tries = tries;
    repair.due = retry.after(tries).due_at(ctx.now);
    Some(attempt_repair(ctx, replica, upstream, &fault, tries))
}

/// Records that a fault was seen now, and returns its repair. Another kind of fault than before starts a new repair.
fn track_fault<'a>(
    ctx: &Context<'_>,
    replica: &'a mut Replica,
    kind: ReplicationFailure,
    retry: Retry,
) -> &'a mut Repair {
    let seen = ctx.now;
    let repair = match replica.repair.take() {
        Some(repair) if repair.kind == kind => Repair { seen, ..repair },
        _ => Repair {
            kind,
            seen,
            tries: 0,
            due: retry.due_at(seen),
        },
    };
    replica.repair.insert(repair)
}

/// Restarts replication from `upstream`, as attempt number `tries`. The first [`TRIES`] attempts are recorded as
/// incidents, and one more incident reports that they have failed.
fn attempt_repair(
    ctx: &Context<'_>,
    replica: &mut Replica,
    upstream: &Upstream<'_>,
    fault: &Fault,
    tries: u32,
) -> Outcome {
    let description = &fault.description;
    let repairing = match fault.kind {
        ReplicationFailure::Receiver | ReplicationFailure::Applier => format!("{description}; restarting replication"),
        ReplicationFailure::Source => format!(
            "{description}; changing the source to {} ({})",
            upstream.name, upstream.address
        ),
    };
    let text = if tries <= TRIES {
        Message::new(&repairing)
    } else {
        describe_failure(description, fault.kind)
    };

    let outcome = source::change(ctx, replica, upstream, Reason::ReplicationBroken, text.clone());
    // Without this, replication would look as if it had never run, and be restarted without backoff.
    if let Some(change) = &mut replica.source_change {
        change.ran = true;
    }

    if tries <= TRIES {
        let detail = Message::new(format!("{repairing}, attempt {tries} of {TRIES}"));
        record_incident(ctx, outcome, Reason::Repaired, detail)
    } else if tries == TRIES + 1 {
        record_incident(ctx, outcome, Reason::Repaired, text)
    } else {
        outcome
    }
}

fn describe_wait(description: &str, repair: &Repair, left: Duration) -> Message {
    if repair.tries > TRIES {
        return describe_failure(description, repair.kind);
    }

    let left = left.as_secs_f64().ceil();
    let attempt = repair.tries + 1;
    let text = format!("{description}; repairing in {left} s (attempt {attempt} of {TRIES})");
    let hint = "to keep a thread stopped, run 'mysql-ha-agent maintenance on' or 'mysql-ha-agent pause'";
    Message::new(text).with_hint(hint)
}

fn describe_failure(description: &str, kind: ReplicationFailure) -> Message {
    let hint = match kind {
        ReplicationFailure::Source => "find out what runs CHANGE REPLICATION SOURCE on this server",
        _ => "fix the cause and run START REPLICA, or rebuild this server",
    };
    let text = format!("{description}; repeated repairs failed, retrying every 10 minutes");
    Message::new(text).with_hint(hint)
}
