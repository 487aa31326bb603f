//! Tells whether the applier needs help to finish the relay log during an election.

use std::time::Duration;

use crate::core::context::Context;
use crate::core::local_state::LocalState;
use crate::core::quorum::Lock;
use crate::model::action::MysqlKind;
use crate::model::facts::{Channel, has_data_conflict};
use crate::model::time::Moment;

/// An applier that commits nothing for this long may be blocked by a lock.
const STALL_TIME: Duration = Duration::from_secs(2);

/// Minimum interval between restarts of a failing applier.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);

/// Returns true if a failed applier should be restarted: periodically, and at once after taking the lead at `led_at`.
/// The error may be transient (lock timeout, full disk), and rule `RepairReplication` only retries when there is a
/// primary.
pub(super) fn should_restart(ctx: &Context<'_>, channel: &Channel, led_at: Option<Moment>) -> bool {
    let recent = (ctx.now - RESTART_INTERVAL).max(led_at.unwrap_or(Moment(0)));
    !has_data_conflict(channel) && !started_since(ctx, recent)
}

/// Returns true if an applier start was attempted since `since`.
fn started_since(ctx: &Context<'_>, since: Moment) -> bool {
    ctx.attempts(MysqlKind::StartApplier).returned_at() >= Some(since)
}

/// Returns true if the applier has stalled, for example on a report's metadata lock or a backup's read lock.
/// `StartApplier` kills such blockers, which would otherwise delay the failover indefinitely.
pub(super) fn is_stalled(ctx: &Context<'_>, local: &LocalState) -> bool {
    local.eligibility.progress.is_stalled(STALL_TIME) && !started_since(ctx, ctx.now - STALL_TIME)
}

/// Returns true if our relay log holds unapplied transactions that no other voter has received.
pub(super) fn has_unique_unapplied(ctx: &Context<'_>, counted: &[Lock<'_>]) -> bool {
    let Some(facts) = ctx.facts() else { return false };
    let others = counted.iter().filter(|(_, lock)| lock.record.name != ctx.me());
    let available = others.fold(facts.executed.clone(), |all, (_, lock)| all.union(&lock.record.received));
    !available.contains(&facts.received())
}

/// Returns true if the applier is stopped with work left and should be started. Data conflicts need an operator.
pub(super) fn should_start(ctx: &Context<'_>) -> bool {
    let channel = ctx.channel();
    let idle = channel.is_some_and(|channel| {
        !channel.sql_running && (channel.sql_error.is_empty() || should_restart(ctx, channel, None))
    });
    idle && has_unapplied(ctx)
}

pub(super) fn has_unapplied(ctx: &Context<'_>) -> bool {
    ctx.facts().is_some_and(|facts| !facts.executed.contains(&facts.received()))
}
