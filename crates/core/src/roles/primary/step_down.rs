//! Gives up the lease when the server has failed, or an operator wants its writes stopped.

use crate::admin::restore;
use crate::context::{Context, Term};
use crate::decision::{Outcome, Ruling, try_rule};
use crate::durability::history;
use crate::eligibility::policy;
use crate::local_state::LocalState;
use crate::model::action::{Action, MysqlAction, MysqlKind, Op, Purpose};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::rule::Rule;
use crate::model::server::Health;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::timers::switchover::DISABLE_WRITES_TIMEOUT;
use crate::readiness;
use crate::records::ownership::release_ops;
use crate::records::topology;
use crate::recovery::restart;
use crate::retry;

/// Handles a holder of the lease whose server has failed or was manually fenced.
pub(super) fn step(ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Ruling> {
    try_rule!(Rule::PrimaryExited, mysqld_exited(ctx, local, term));
    try_rule!(Rule::PrimaryUnresponsive, mysqld_unresponsive(ctx, local, term));
    try_rule!(Rule::PrimaryManuallyFenced, manually_fenced(ctx, local, term));
    try_rule!(Rule::StopWritesForRestore, for_restore(ctx, local, term));
    try_rule!(Rule::PrimaryLostData, lost_data(ctx, local, term));
    None
}

/// Gives up the role if mysqld is back without transactions that it had. It would assign their GTIDs again.
fn lost_data(ctx: &Context<'_>, local: &LocalState, term: Term<'_>) -> Option<Outcome> {
    let facts = ctx.facts()?;
    if !facts.super_read_only || !ctx.healthy() {
        return None;
    }

    // Only a reading of a new process is certain to be later than the watermark.
    let missing = history::own_watermark(ctx)?.subtract(&facts.executed);
    if missing.is_empty() || !local.has_restarted(ctx) {
        return None;
    }

    let text = format!(
        "mysqld has restarted without {}; releasing the lease",
        missing.first_intervals(3)
    );
    release(ctx, term, Reason::MysqlDown, text)
}

/// Gives up the role of a server that is read-only.
pub(super) fn release(ctx: &Context<'_>, term: Term<'_>, reason: Reason, text: impl Into<Message>) -> Option<Outcome> {
    let ops = release_ops(ctx, term.topology, reason, ctx.stays_fenced(term.lease))?;
    let outcome = Outcome::wait(Role::Replica, reason, text);
    Some(outcome.write(Purpose::Release, ops).exclusive())
}

/// Fences the primary, which keeps its role for now.
pub(super) fn fence(reason: Reason, text: impl Into<Message>) -> Outcome {
    Outcome::wait(Role::Primary, reason, text)
        .act(Action::Fence(reason))
        .exclusive()
}

/// Returns whether a fence has completed. `super_read_only` already reads ON while the statement waits for commits.
pub(super) fn is_fenced(ctx: &Context<'_>) -> bool {
    ctx.view.server.fence.is_complete() && ctx.facts().is_some_and(|facts| facts.super_read_only)
}

/// Returns whether mysqld has exited and the failure detector has given up on it.
pub(super) fn has_exited(ctx: &Context<'_>) -> bool {
    ctx.exited() && matches!(ctx.view.server.health, Health::Failed { .. })
}

/// Gives up the role when mysqld has exited. The server is proven dead, so the failover need not wait.
fn mysqld_exited(ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Outcome> {
    if !has_exited(ctx) {
        return None;
    }
    if let Some(outcome) = keep_role(ctx, term.topology, &restart::describe_exit(ctx)) {
        return Some(restart::as_primary(ctx, &mut local.restart, outcome));
    }

    // If our fence killed mysqld, record the original failure as the cause.
    let cause = ctx.view.server.exit_cause();
    let state = match (cause, ctx.view.server.lingering) {
        (Reason::MysqlDown, Some(lingering)) => lingering.message(),
        (Reason::MysqlDown, None) => Message::new("mysqld is not running"),
        _ => Message::new(format!("mysqld was stopped by a fence ({cause})")),
    };
    let text = state.map_text(|state| format!("{state}; releasing the lease"));

    let ops = release_ops(ctx, term.topology, cause, term.lease.writes_enabled)?;
    let outcome = Outcome::wait(Role::Replica, cause, text);
    Some(outcome.write(Purpose::Release, ops).exclusive())
}

/// Fences an unresponsive mysqld, with SIGKILL if necessary. Gives up the role once the fence is confirmed.
fn mysqld_unresponsive(ctx: &Context<'_>, local: &LocalState, term: Term<'_>) -> Option<Outcome> {
    let Health::Failed { since, why } = &ctx.view.server.health else {
        return None;
    };

    // A stalled server that resumes is writable at once, without a check that the standby has not taken over.
    let may_keep_role = local.witness.check(ctx).is_ok() || ctx.standby().is_some();
    if may_keep_role && let Some(outcome) = keep_role(ctx, term.topology, why) {
        return Some(outcome);
    }

    if is_confirmed_read_only(ctx, *since) {
        let text = why.clone().context("releasing the lease of the fenced primary");
        return release(ctx, term, Reason::MysqlSilent, text);
    }

    if may_keep_role && let Some(reason) = reason_not_to_fence(ctx, local, *since) {
        let text = why.clone().and(reason.context("not fencing"));
        return Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text));
    }

    Some(fence(Reason::MysqlSilent, why.clone().context("fencing the primary")))
}

/// Returns whether the server is fenced, and a probe or the fence itself has confirmed that after `failed_at`.
fn is_confirmed_read_only(ctx: &Context<'_>, failed_at: Moment) -> bool {
    let fence = &ctx.view.server.fence;
    let last_observed = ctx.facts_at().max(fence.completed_at());
    let observed_since_failure = last_observed.is_some_and(|at| at > failed_at);

    // The fence must have completed. `super_read_only` already reads ON while the statement waits for commits.
    fence.is_complete() && observed_since_failure && !ctx.writable()
}

/// Returns why a primary that has been failing `since` is left running. A stall may end, while a fence may force crash
/// recovery.
fn reason_not_to_fence(ctx: &Context<'_>, local: &LocalState, since: Moment) -> Option<Message> {
    if ctx.view.server.manually_fenced || policy::manual_promotion(ctx).is_some() {
        return None;
    }
    if ctx.view.server.recovering {
        return Some("the server is answering again".into());
    }

    readiness::failover_obstacle(ctx, since, policy::cooldown_left(ctx, &local.epochs))
}

/// Releases the lease of a manually fenced primary once it is proven read-only.
fn manually_fenced(ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Outcome> {
    if !ctx.view.server.manually_fenced {
        return None;
    }
    if !is_fenced(ctx) {
        return Some(fence(Reason::ManualFence, "manually fenced; disabling writes"));
    }

    local.switchover.active = None;
    let text = "manually fenced and read-only; releasing the lease";
    release(ctx, term, Reason::ManualFence, text)
}

/// Releases the lease, so that a restore can replace the cluster's data. Writes are disabled as in a switchover.
/// A fence could kill the server, whose last transactions have yet to be saved.
fn for_restore(ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Outcome> {
    let name = restore::stops_writes(ctx)?;
    if !is_fenced(ctx) {
        let attempts = ctx.attempts(MysqlKind::DisableWrites);
        let step = format!("disabling writes for the restore on {name}");
        let text = match attempts.failure() {
            Some(failure) => failure.why.clone().context(step),
            None => Message::new(step),
        };

        let outcome = Outcome::wait(Role::Primary, Reason::Restoring, text).urgent();
        if !attempts.is_due(retry::every(DISABLE_WRITES_TIMEOUT * 2)) {
            return Some(outcome);
        }
        return Some(outcome.mysql(MysqlAction::DisableWrites {
            limit: DISABLE_WRITES_TIMEOUT,
        }));
    }

    local.switchover.active = None;
    local.switchover.demoted_at = ctx.view.config.kill_connections.then_some(ctx.now);
    let text = format!("releasing the lease for the restore on {name}");
    release(ctx, term, Reason::Restoring, text)
}

/// Keeps the role of a failed primary while the policy forbids a failover. Returns `None` if it allows one.
///
/// If mysqld has exited, `topology` stops naming it (`docs/internals/protocol.md#guarantees`). An unresponsive server
/// stays named, because it may accept writes at any moment.
fn keep_role(ctx: &Context<'_>, topology: &Versioned<Topology>, why: &Message) -> Option<Outcome> {
    let (reason, blocker) = policy::failover_blocker(ctx)?;
    let outcome = Outcome::wait(Role::Primary, reason, why.clone().and(blocker));
    if topology.record.primary.is_none() || !ctx.exited() {
        return Some(outcome);
    }

    let next = topology::without_primary(&topology.record, ctx, Reason::MysqlDown);
    Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]))
}
