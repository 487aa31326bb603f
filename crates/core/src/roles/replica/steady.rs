//! Routine work and status of a replica.

use super::available::Available;
use super::cascade::{Bypass, Upstream};
use super::phase::Replicating;
use super::source;
use super::state::{Replica, SourceChange};
use crate::context::Context;
use crate::decision::{Outcome, Ruling, try_rule};
use crate::eligibility::no_ops;
use crate::fencing::replaced;
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind, Purpose};
use crate::model::facts::IoThread;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Progress, Role};
use crate::model::rule::Rule;
use crate::model::server::Health;
use crate::quorum;
use crate::recovery::restart;
use crate::retry;
use crate::standby::upstream::reconcile;
use crate::switchover::Switchover;

/// Removes a vote that could still count. The member must not acknowledge again until it is known to be gone
/// (`docs/internals/hazards.md#3-stale-votes`).
pub(super) fn withdraw_vote(ctx: &Context<'_>) -> Option<Outcome> {
    let version = ctx.topology()?.version;
    let could_count = ctx.own_locks().any(|(_, lock)| lock.record.topology_version >= version);
    if !could_count {
        return None;
    }

    let ops = quorum::withdraw_ops(ctx)?;
    let text = "the election is over; withdrawing this server's vote";
    Some(
        Outcome::wait(Role::Replica, Reason::Repointing, text)
            .write(Purpose::Withdraw, ops)
            .urgent(),
    )
}

/// Disconnects the old primary's clients after a switchover. Repeats until it runs, since a busy executor drops
/// actions.
pub(super) fn disconnect_clients(ctx: &Context<'_>, switchover: &mut Switchover) -> Option<Outcome> {
    if !ctx.healthy() {
        return None;
    }

    let asked = switchover.demoted_at?;
    if ctx.attempts(MysqlKind::DisconnectClients).since(asked).has_returned() {
        switchover.demoted_at = None;
        return None;
    }

    let text = "switchover: closing client connections on the old primary";
    Some(
        Outcome::wait(Role::Replica, Reason::Switchover, text)
            .mysql(MysqlAction::DisconnectClients)
            .urgent(),
    )
}

/// Reports that the local server is down or not responding, and starts it if a fence has stopped it.
pub(super) fn await_server(ctx: &Context<'_>, local: &mut LocalState) -> Ruling {
    try_rule!(Rule::StartAsReplica, restart::as_replica(ctx, &mut local.restart));

    let text = match &ctx.view.server.health {
        _ if ctx.exited() => restart::describe_exit(ctx),
        Health::Failed { why, .. } | Health::Unreachable { why } => why.clone(),
        _ => "waiting for the first response from the local MySQL server".into(),
    };
    Outcome::wait(Role::Replica, Reason::Unhealthy, text).by(Rule::ReplicaUnavailable)
}

/// Records that replication has run from this source, and keeps the channel's account current.
pub(super) fn maintain(replicating: Replicating<'_>, replica: &mut Replica, local: &mut LocalState) -> Ruling {
    let Available {
        ctx, facts, upstream, ..
    } = replicating.server();

    // An outdated change of source may still be running. Its result must not look like an operator's change.
    let is_changing = ctx.actions().running.is_some_and(MysqlKind::restarts_replication);
    if !is_changing && !replica.has_replicated_from(upstream.address, &facts.incarnation) {
        // Replication has run, so a later stop of both threads in this incarnation is deliberate.
        replica.source_change = Some(SourceChange {
            ran: true,
            ..SourceChange::new(upstream.address, &facts.incarnation, ctx.now)
        });
    }

    // It no longer matters that this incarnation was once writable.
    local.writable_incarnation = None;

    let rule = match upstream.bypass {
        None => Rule::SteadyReplica,
        Some(Bypass::Refused(_)) => Rule::RefuseSource,
        Some(Bypass::Fallback(_)) => Rule::BypassSource,
    };
    change_account(ctx, replica, upstream)
        .unwrap_or_else(|| status(upstream))
        .by(rule)
}

fn status(upstream: &Upstream<'_>) -> Outcome {
    let mut text = Message::new(format!("replicating from {}", upstream.name));
    if let Some(Bypass::Refused(why) | Bypass::Fallback(why)) = &upstream.bypass {
        text = text.and(why.clone());
    }
    Outcome::wait(Role::Replica, Reason::Replicating, text)
}

/// Commits this server's no-ops on the primary, or on the source of a standby.
pub(super) fn reconcile_no_ops(replicating: Replicating<'_>) -> Option<MysqlAction> {
    let Available { ctx, upstream, .. } = replicating.server();
    match ctx.standby() {
        Some(link) => reconcile(ctx, link),
        None => no_ops::reconcile(ctx, upstream.primary),
    }
}

/// Rotates the binary log of a switchover's target.
pub(super) fn prepare_switchover(replicating: Replicating<'_>) -> Option<MysqlAction> {
    is_switchover_target(replicating.server().ctx).then_some(MysqlAction::FlushBinaryLog)
}

/// Returns the action that makes the server start read-only, if that is not persisted yet. This applies to a member
/// outside maintenance, and to any server that has replaced a member.
pub(super) fn persist_read_only(ctx: &Context<'_>) -> Option<MysqlAction> {
    if !ctx.healthy() || ctx.facts()?.persisted_read_only {
        return None;
    }

    let is_managed = ctx.member().is_some() && ctx.view.snapshot.planned_maintenance(ctx.me()).is_none();
    (is_managed || replaced::is_local(ctx)).then_some(MysqlAction::PersistReadOnly)
}

/// Returns a change of account that can start now, or else `enable_acks`. The change disconnects the replica, which
/// would block commits once the primary waits for its acknowledgements.
pub(super) fn change_account_before(server: Available<'_>, replica: &mut Replica, enable_acks: Outcome) -> Outcome {
    // Commits may be waiting already, and a login with the new account can take seconds to fail.
    if server.topology.durability.requires_acks() {
        return enable_acks;
    }

    match change_account(server.ctx, replica, server.upstream) {
        Some(change) if !change.actions.is_empty() => change,
        _ => enable_acks,
    }
}

/// Switches the channel to the configured replication account, or to its rotated password. A sync set member
/// acknowledges only once the account is recorded ([`crate::durability::eviction`]). If a new account's login
/// fails, the channel is left unchanged.
fn change_account(ctx: &Context<'_>, replica: &mut Replica, upstream: &Upstream<'_>) -> Option<Outcome> {
    let channel = ctx.channel()?;
    if channel.io != IoThread::Yes || !channel.sql_running {
        return None;
    }

    let configured_user = &ctx.view.config.replication_user;
    let has_wrong_user = !configured_user.is_empty() && channel.user != *configured_user;
    let is_rotating = ctx.view.server.is_switching_secrets();
    if !has_wrong_user && !is_rotating {
        return None;
    }

    let attempts = ctx.attempts(MysqlKind::Replicate);
    let status = format!("replicating from {}", upstream.name);
    let text = match attempts.failure() {
        Some(failure) => failure
            .why
            .clone()
            .context(format!("{status}, still as '{}'", channel.user)),
        None if is_rotating => format!("{status}, reconnecting with the new secrets").into(),
        None => format!("{status}, switching to account '{configured_user}'").into(),
    };

    // Keep the executor free during a switchover to this server. An earlier failure is still reported.
    let is_postponed = is_switchover_target(ctx);
    let has_failed = attempts.failure().is_some();
    if has_failed && (is_postponed || !attempts.is_due(retry::CHANGE_ACCOUNT)) {
        return Some(Outcome::wait(Role::Replica, Reason::Replicating, text));
    }
    if is_postponed {
        return None;
    }

    Some(source::change(ctx, replica, upstream, Reason::Replicating, text))
}

/// Returns true if a pending switchover targets this server and it has not prepared yet. Preparing while the primary is
/// writable shortens the outage.
fn is_switchover_target(ctx: &Context<'_>) -> bool {
    let Some(request) = ctx.view.snapshot.switchover.present() else {
        return false;
    };

    let prepared = ctx
        .attempts(MysqlKind::FlushBinaryLog)
        .since(request.first_seen)
        .has_returned();
    request.record.progress == Progress::Requested && request.record.to == ctx.me() && !prepared
}
