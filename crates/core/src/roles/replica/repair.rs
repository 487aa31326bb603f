//! Repairs replication that broke after it had worked in this mysqld incarnation (rule `RepairReplication`).
//!
//! **Repaired.** A stopped thread is restarted, and a wrong or missing source is changed back to the primary. Attempts
//! back off ([`retry::REPAIR`]) and are recorded as incidents. If they all fail, `status` reports that with a
//! hint, and retries become infrequent.
//!
//! **Not repaired.** Errors 1032 and 1062 mean that the data differs. Transactions are never skipped, so a restart
//! would fail again. The same goes for purged binlogs. During a `pause`, stopped threads stay stopped. Otherwise a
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
use crate::model::facts::{IoThread, has_data_conflict};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, IneligibleKind, Maintenance, Role};
use crate::retry::{self, Retry, TRIES};

/// Returns the fault to repair and its description.
fn diagnose(
    ctx: &Context<'_>,
    replica: &Replica,
    local: &LocalState,
    upstream: &Upstream<'_>,
) -> Option<(ReplicationFailure, String)> {
    let facts = ctx.facts()?;
    let ran = replica
        .source_change
        .as_ref()
        .is_some_and(|attempt| attempt.ran_from(upstream.address, &facts.incarnation));
    let Some(channel) = facts.channel.as_ref() else {
        return ran.then(|| (ReplicationFailure::Source, "replication was reset".to_owned()));
    };
    if channel.source != upstream.address {
        let text = format!(
            "the replication source is {} instead of {}",
            channel.source, upstream.address
        );
        return ran.then_some((ReplicationFailure::Source, text));
    }
    if has_data_conflict(channel) || channel.is_purged() {
        return None;
    }
    let describe_error = |error: &str| {
        if error.is_empty() {
            "without an error".to_owned()
        } else {
            error.to_owned()
        }
    };
    let stopped = channel.io == IoThread::No;
    let both_stopped_cleanly = stopped && channel.io_error.is_empty() && channel.sql_error.is_empty();
    // A mysqld restart also leaves both threads stopped. That is a fault only if they ran in this incarnation.
    if !channel.sql_running && (!stopped || !channel.sql_error.is_empty() || (both_stopped_cleanly && ran)) {
        let text = format!("the applier stopped ({})", describe_error(&channel.sql_error));
        return Some((ReplicationFailure::Applier, text));
    }
    let stopped_by_agent = local
        .receiver
        .io_stop
        .since
        .as_ref()
        .is_some_and(|(_, incarnation)| *incarnation == facts.incarnation);
    (stopped && ran && !stopped_by_agent).then(|| {
        (
            ReplicationFailure::Receiver,
            format!("the IO thread stopped ({})", describe_error(&channel.io_error)),
        )
    })
}

/// Returns the retry policy for a fault.
fn retry_for(ctx: &Context<'_>, replica: &Replica, local: &LocalState, kind: ReplicationFailure) -> Retry {
    let Some(facts) = ctx.facts() else { return retry::REPAIR };
    let clean = facts
        .channel
        .as_ref()
        .is_some_and(|channel| channel.sql_error.is_empty());
    // The previous agent process died while turning this former primary into a replica.
    let interrupted_demotion =
        replica.source_change.is_none() && local.writable_incarnation.as_ref() == Some(&facts.incarnation);
    if kind == ReplicationFailure::Applier && clean && !interrupted_demotion {
        retry::REPAIR_CLEAN_STOP
    } else {
        retry::REPAIR
    }
}

/// Returns the maintenance that keeps the agent from changing this server, except for `rejoin` and a change of primary.
/// It applies once the server has left the sync set (`docs/internals/hazards.md#29-unsafe-maintenance`).
pub(super) fn maintenance_hold<'a>(server: Available<'a>, local: &LocalState) -> Option<&'a Maintenance> {
    let Available {
        ctx,
        facts,
        topology,
        upstream,
    } = server;
    let entry = ctx
        .view
        .snapshot
        .planned_maintenance(ctx.me())
        .filter(|_| non_sync::is_local_outside(ctx))?;
    // A crashed primary would pass its errant transactions on when it returns.
    let runs_from_old_source = ctx.channel().is_some_and(|channel| {
        let is_member = topology.members.values().any(|member| member.address == channel.source);
        channel.io != IoThread::No && channel.sql_running && is_member && channel.source != upstream.address
    });
    // Maintenance can begin before the old primary of a switchover has become a replica.
    let is_demoted = facts.channel.is_none() && local.writable_incarnation.as_ref() == Some(&facts.incarnation);
    let needs_source = (runs_from_old_source || is_demoted) && ctx.view.server.errant.is_empty();
    (!needs_source && ctx.view.server.rejoin.is_none() && !local.may_still_commit(ctx)).then_some(entry)
}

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
    Outcome::wait(
        Role::Replica,
        Reason::Maintenance,
        maintenance::describe(ctx.me(), entry),
    )
}

/// Leaves alone an applier that an operator has stopped with `UNTIL`. This server may have the last copy of a dropped
/// table. Changing the source would clear the condition too.
pub(super) fn respect_until() -> Outcome {
    Outcome::wait(Role::Replica, Reason::ReplicationBroken, problems::applier_until())
}

/// Describes the backup under which the applier stays stopped, unless commits need this replica to reconnect. Changing
/// the source with a stopped applier would purge the relay log.
pub(super) fn backup_hold(server: Available<'_>) -> Option<Message> {
    let Available {
        ctx,
        topology,
        upstream,
        ..
    } = server;
    let text = problems::stopped_for_backup(ctx)?;
    let is_needed = topology.durability.has_sync_set()
        && !non_sync::is_local_outside(ctx)
        && !others_will_attach(ctx, &upstream.primary.name);
    (!is_needed || is_receiving(server)).then_some(text)
}

/// Waits for a backup. The IO thread acknowledges meanwhile.
pub(super) fn await_backup(server: Available<'_>, replica: &mut Replica, text: Message) -> Outcome {
    // Afterwards, the backup has the usual time to restart the applier itself.
    replica.repair = None;
    let acks = acks::reconcile(server.ctx).filter(|_| is_receiving(server));
    acks.unwrap_or_else(|| Outcome::wait(Role::Replica, Reason::ReplicationBroken, text))
}

fn is_receiving(server: Available<'_>) -> bool {
    server
        .ctx
        .channel()
        .is_some_and(|channel| channel.io != IoThread::No && channel.source == server.upstream.address)
}

/// Returns whether enough other members replicate from `primary`, or are about to.
fn others_will_attach(ctx: &Context<'_>, primary: &str) -> bool {
    let Some(topology) = ctx.topology().map(|topology| &topology.record) else {
        return false;
    };
    let will_attach = |agent: &&AgentRecord| {
        // The record of a failed primary outlasts it.
        let is_lost = agent.server.as_ref().is_some_and(|server| server.writable) && topology.reason.is_failover();
        let is_refused = rehearsals::between(agent, primary).is_some_and(|found| found.refused);
        agent.name != ctx.me() && !is_lost && !is_refused && !problems::has(agent, IneligibleKind::NoProgress)
    };
    let replicas = rehearsals::possible_replicas(&ctx.view.snapshot, primary);
    topology
        .durability
        .is_enough(replicas.iter().copied().filter(will_attach).count())
}

/// Repairs a replication fault, with backoff.
pub(super) fn repair_replication(
    ctx: &Context<'_>,
    replica: &mut Replica,
    local: &LocalState,
    upstream: &Upstream<'_>,
) -> Option<Outcome> {
    let Some((kind, description)) = diagnose(ctx, replica, local, upstream) else {
        replica
            .repair
            .take_if(|repair| retry::is_forgotten(repair.tries, repair.seen, ctx.now));
        return None;
    };
    let is_own_change = ctx.actions().running.is_some_and(MysqlKind::restarts_replication);
    if is_own_change && replica.repair.as_ref().is_none_or(|repair| repair.tries == 0) {
        return Some(Outcome::wait(
            Role::Replica,
            Reason::Repointing,
            "reconfiguring replication",
        ));
    }
    let wait = |text: Message| Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text));
    if policy::paused_lease(ctx) && kind != ReplicationFailure::Source {
        replica.repair = None;
        let text = format!("{description}; not repairing during the pause");
        return wait(Message::new(text).with_hint("run 'mysql-ha-agent resume' or START REPLICA"));
    }
    let retry = retry_for(ctx, replica, local, kind);
    let initial = Repair {
        kind,
        seen: ctx.now,
        tries: 0,
        due: retry.due_at(ctx.now),
    };
    let repair = replica
        .repair
        .take()
        .filter(|repair| repair.kind == kind)
        .unwrap_or(initial);
    let repair = replica.repair.insert(repair);
    repair.seen = ctx.now;
    if ctx.now < repair.due {
        return wait(describe_wait(&description, repair, repair.due.until(ctx.now)));
    }
    let tries = repair.tries + 1;
    (repair.tries, repair.due) = (tries, retry.after(tries).due_at(ctx.now));
    let repairing = match kind {
        ReplicationFailure::Receiver | ReplicationFailure::Applier => format!("{description}; restarting replication"),
        ReplicationFailure::Source => {
            format!(
                "{description}; changing the source to {} ({})",
                upstream.name, upstream.address
            )
        }
    };
    let given_up = describe_failure(&description, kind);
    let text = if tries > TRIES {
        given_up.clone()
    } else {
        Message::new(&repairing)
    };
    let outcome = source::change(ctx, replica, upstream, Reason::ReplicationBroken, text);
    // Otherwise replication would look as if it had never run, and be restarted without backoff.
    if let Some(attempt) = &mut replica.source_change {
        attempt.ran = true;
    }
    let detail = match tries {
        1..=TRIES => format!("{repairing}, attempt {tries} of {TRIES}").into(),
        _ if tries == TRIES + 1 => given_up,
        _ => return Some(outcome),
    };
    Some(record_incident(ctx, outcome, Reason::Repaired, detail))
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
