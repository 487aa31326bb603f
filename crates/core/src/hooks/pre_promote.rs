//! Decides when `hooks.pre_promote` runs, and interprets its result. A veto lets another candidate proceed.
//!
//! - In a switchover, the hook runs as soon as the request appears. The primary stays writable until the result is
//!   published, so the hook adds no downtime and a veto changes nothing.
//! - On the leader of a standby, it runs as soon as a request for a takeover appears at either site.
//! - In an election, it runs once this agent leads with a quorum, in parallel with the catch-up.
//! - It does not run when the last writer resumes its role, which is no role change (see
//!   [`crate::eligibility::policy`]).
//!
//! A result applies to one promotion attempt only. A restarted agent runs the hook again.

use std::time::Duration;

use crate::context::Context;
use crate::model::message::Message;
use crate::model::records::{PrePromoteRecord, Progress, Topology};
use crate::model::results::HookRun;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::retry;

/// A lower bound that every run of the hook meets. A switchover's operation id is enough to identify its run.
const ANY_TIME: Moment = Moment(0);

/// Evidence that `hooks.pre_promote` has approved, or does not apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Approved(());

/// Whether this server may be promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PrePromoteState<'a> {
    /// The promotion is allowed.
    Approved(Approved),
    /// The hook has not finished yet.
    Pending,
    /// The hook vetoed the promotion for this reason.
    Refused(&'a Message),
}

/// Returns the id of the promotion attempt for which the hook should run now, if any. `leading` is when the
/// election began, if this agent leads it with a quorum.
pub(crate) fn due(ctx: &Context<'_>, leading: Option<Moment>) -> Option<String> {
    if !ctx.view.config.pre_promote {
        return None;
    }

    if let Some(operation) = active_switchover(ctx) {
        return needs_run(ctx, operation, ANY_TIME).then(|| operation.to_owned());
    }

    let election_start = leading?;
    let attempt = election_attempt(ctx)?;
    needs_run(ctx, &attempt, election_start).then_some(attempt)
}

/// Returns whether the hook has not run for `attempt` since `since`, or has vetoed it long enough ago to run again.
fn needs_run(ctx: &Context<'_>, attempt: &str, since: Moment) -> bool {
    let Some(run) = run_for(ctx, attempt, since) else {
        return true;
    };

    match &run.answer {
        Some((Err(_), vetoed_at)) => retry::ELECTION_TURN.is_due(*vetoed_at, ctx.now),
        Some((Ok(()), _)) | None => false,
    }
}

/// Returns the hook's last run, if it was for `attempt` and was not requested before `since`.
fn run_for<'a>(ctx: &Context<'a>, attempt: &str, since: Moment) -> Option<&'a HookRun> {
    let last_run = ctx.actions().pre_promote.as_ref();
    last_run.filter(|run| run.occasion == attempt && run.at >= since)
}

/// Returns until when only the target or the old primary may claim the role after a switchover's handover. After that,
/// any member can be elected, and the request stays `Released` until one is. `None` before the handover or after a
/// claim.
pub fn held_until(topology: &Versioned<Topology>, operation: &str) -> Option<Moment> {
    let handover = topology.record.handover.as_ref()?;
    if handover.operation != operation {
        return None;
    }

    Some(topology.first_seen + Duration::from_millis(handover.hold_ms))
}

/// Returns the operation id under which this standby is to take over from its source. Returns `None` if neither site
/// has requested that, or this server is not the standby leader.
fn takeover<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    ctx.own_master()?;
    let link = ctx.standby()?;

    // A request at this site counts if it is forced, or if the source is external.
    if let Some(request) = ctx.view.snapshot.switchover.record()
        && request.site
        && request.progress == Progress::Requested
        && (request.force || !link.remote.is_cluster())
    {
        return Some(&request.operation);
    }

    let remote = &ctx.view.server.remote;
    let source_has_handed_over = remote.offer(link).is_some();
    if source_has_handed_over {
        return match &remote.request {
            Some(request) => Some(&request.operation),
            None => Some(&link.id),
        };
    }

    let site_switchover = remote.pending(false)?;
    Some(site_switchover)
}

/// Returns the hook's result for this standby's takeover from its source.
pub(crate) fn for_takeover<'a>(ctx: &Context<'a>) -> PrePromoteState<'a> {
    for_switchover(ctx, takeover(ctx).unwrap_or_default())
}

/// Returns the operation id of an active switchover to this server, if any. A standby's takeover counts as one.
fn active_switchover<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    if let Some(operation) = takeover(ctx) {
        return Some(operation);
    }

    let request = &ctx.view.snapshot.switchover.present()?.record;
    let node = ctx.topology()?;
    let topology = &node.record;

    let is_active = match request.progress {
        Progress::Requested => request.epoch == topology.epoch && topology.primary.as_ref() == Some(&request.from),
        // After the deadline, the target joins a normal election. That would wait forever for the hook if the
        // switchover still counted as active.
        Progress::Released => held_until(node, &request.operation).is_some_and(|until| ctx.now < until),
        Progress::Done | Progress::Refused | Progress::Undone => false,
    };
    if !is_active || request.to != ctx.me() || request.after_loss {
        return None;
    }

    Some(&request.operation)
}

/// Returns the id of this server's attempt to be elected, or `None` if winning would be no promotion.
fn election_attempt(ctx: &Context<'_>) -> Option<String> {
    if !is_promotion(ctx) {
        return None;
    }

    let next_epoch = ctx.topology()?.record.epoch + 1;
    Some(format!("epoch {next_epoch}"))
}

/// Returns whether this server neither holds `master` nor is the last writer.
fn is_promotion(ctx: &Context<'_>) -> bool {
    ctx.own_master().is_none() && ctx.last_writer() != Some(ctx.me())
}

/// Returns the hook's result for this election.
pub(crate) fn for_election<'a>(ctx: &Context<'a>, election_start: Moment) -> PrePromoteState<'a> {
    match election_attempt(ctx) {
        Some(attempt) => hook_state(ctx, &attempt, election_start),
        None => PrePromoteState::Approved(Approved(())),
    }
}

/// Returns the hook's result for this switchover.
pub(crate) fn for_switchover<'a>(ctx: &Context<'a>, operation: &str) -> PrePromoteState<'a> {
    hook_state(ctx, operation, ANY_TIME)
}

/// Returns the hook's result for `attempt`, ignoring a run before `since`. Without a hook, every attempt is approved.
fn hook_state<'a>(ctx: &Context<'a>, attempt: &str, since: Moment) -> PrePromoteState<'a> {
    if !ctx.view.config.pre_promote {
        return PrePromoteState::Approved(Approved(()));
    }

    let answer = run_for(ctx, attempt, since).and_then(|run| run.answer.as_ref());
    match answer {
        None => PrePromoteState::Pending,
        Some((Ok(()), _)) => PrePromoteState::Approved(Approved(())),
        Some((Err(why), _)) => PrePromoteState::Refused(why),
    }
}

/// Returns the record to publish, or `None` if the hook is not configured. The record is empty until the hook has
/// answered for an active switchover.
pub(crate) fn record(ctx: &Context<'_>) -> Option<PrePromoteRecord> {
    if !ctx.view.config.pre_promote {
        return None;
    }
    let Some(operation) = active_switchover(ctx) else {
        return Some(PrePromoteRecord::default());
    };

    let refused = match for_switchover(ctx, operation) {
        PrePromoteState::Pending => return Some(PrePromoteRecord::default()),
        PrePromoteState::Approved(_) => None,
        PrePromoteState::Refused(why) => Some(why.clone()),
    };
    Some(PrePromoteRecord {
        operation: operation.to_owned(),
        refused,
    })
}
