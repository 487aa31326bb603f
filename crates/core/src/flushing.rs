//! Lets an election leader apply a large backlog without an fsync per commit (`docs/reference/readiness.md#backlogs`).
//!
//! [`Server::relaxed_in`](crate::model::server::Server::relaxed_in) is on disk before the settings change, and is
//! cleared after they are restored and the logs are flushed. While it is set, the server neither claims the primary
//! role nor becomes writable. If it outlives a reboot, the data cannot be trusted
//! (`docs/internals/hazards.md#24-unflushed-catch-up`).

use std::time::Duration;

use super::context::Context;
use super::decision::Outcome;
use super::quorum::Lock;
use crate::model::action::{Action, MysqlAction};
use crate::model::backlog::{Backlog, FAR};

/// A shorter catch-up would gain little more than the final flush costs.
const MIN_DURATION: Duration = Duration::from_secs(1);

/// Why it is not safe to apply the remaining transactions with relaxed flushing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RelaxError {
    #[error("no other candidate has all of them")]
    OnlyCompleteCandidate,
    #[error("this server was the last primary")]
    LastPrimary,
}

/// Returns the action that relaxes flushing on the leader, if that is worthwhile.
///
/// # Errors
/// Why it would be worthwhile, but is not safe.
pub(super) fn relax(
    ctx: &Context<'_>,
    backlog: Backlog,
    counted: &[Lock<'_>],
) -> Result<Option<MysqlAction>, RelaxError> {
    if !is_large(backlog) || is_relaxed(ctx) {
        return Ok(None);
    }

    let Some(facts) = ctx.facts() else { return Ok(None) };
    // Settings that do not sync every commit are an operator's tuning.
    if !facts.synced_commits {
        return Ok(None);
    }

    // Never risk the only candidate with all the data, or the server that is trusted without comparison.
    let received = facts.received();
    let another_candidate_has_all = counted
        .iter()
        .map(|(_, lock)| &lock.record)
        .any(|vote| vote.name != ctx.me() && vote.priority > 0 && vote.received.contains(&received));
    if !another_candidate_has_all {
        return Err(RelaxError::OnlyCompleteCandidate);
    }
    if ctx.last_writer() == Some(ctx.me()) {
        return Err(RelaxError::LastPrimary);
    }

    Ok(Some(MysqlAction::RelaxFlushing {
        boot_id: ctx.view.config.boot_id.clone(),
    }))
}

/// Returns whether relaxed flushing could shorten the catch-up by more than it costs.
fn is_large(backlog: Backlog) -> bool {
    match backlog.duration() {
        Some(duration) => duration >= MIN_DURATION,
        None => backlog.transactions >= FAR,
    }
}

/// Returns the action that restores flushing, if `outcome` leaves the MySQL executor idle.
///
/// A leader that catches up keeps the executor busy. So this one rule covers every way in which that ends: with an
/// empty relay log, a lost election, a lost session or a restarted agent.
pub(super) fn restore(ctx: &Context<'_>, outcome: &Outcome) -> Option<MysqlAction> {
    if !is_relaxed(ctx) || was_interrupted(ctx) {
        return None;
    }

    let executor_is_busy = outcome.actions.iter().any(|action| matches!(action, Action::Mysql(_)));
    if executor_is_busy || !ctx.healthy() {
        return None;
    }
    Some(MysqlAction::RestoreFlushing)
}

/// Returns whether the settings may be relaxed, or commits may be unflushed.
pub(super) fn is_relaxed(ctx: &Context<'_>) -> bool {
    ctx.view.server.relaxed_in.is_some()
}

/// Returns whether the host has rebooted with unflushed commits.
///
/// This is never true of the last writer. It flushed before its claim and has not relaxed since, so the reboot lost
/// only the removal of its state file.
pub(super) fn was_interrupted(ctx: &Context<'_>) -> bool {
    let relaxed_in = ctx.view.server.relaxed_in.as_ref();
    relaxed_in.is_some_and(|boot_id| *boot_id != ctx.view.config.boot_id) && ctx.last_writer() != Some(ctx.me())
}
