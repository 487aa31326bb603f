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
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::retry;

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
    let (occasion, since) = match active_switchover(ctx) {
        Some(operation) => (operation.to_owned(), Moment(0)),
        None => (election_attempt(ctx).filter(|_| is_promotion(ctx))?, leading?),
    };
    let asked = ctx
        .actions()
        .pre_promote
        .as_ref()
        .filter(|asked| asked.occasion == occasion && asked.at >= since);
    let due = asked.is_none_or(|asked| {
        asked
            .answer
            .as_ref()
            .is_some_and(|(answer, at)| answer.is_err() && retry::ELECTION_TURN.is_due(*at, ctx.now))
    });
    due.then_some(occasion)
}

/// Returns until when only the target or the old primary may claim the role after a switchover's handover. After that,
/// any member can be elected, and the request stays `Released` until one is. `None` before the handover or after a
/// claim.
pub fn held_until(topology: &Versioned<Topology>, operation: &str) -> Option<Moment> {
    let handover = topology
        .record
        .handover
        .as_ref()
        .filter(|handover| handover.operation == operation)?;
    Some(topology.first_seen + Duration::from_millis(handover.hold_ms))
}

/// Returns the operation id of the takeover that this server is to make as the leader of a standby.
fn takeover<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    let (link, remote) = (ctx.own_master().and(ctx.standby())?, &ctx.view.server.remote);
    let own = ctx.view.snapshot.switchover.record().filter(|request| {
        request.site && request.progress == Progress::Requested && (request.force || !link.remote.is_cluster())
    });
    let offered = remote
        .offer(link)
        .map(|_| remote.request.as_ref().map_or(&link.id, |it| &it.operation));
    own.map(|request| &request.operation)
        .or(offered)
        .or(remote.pending(false))
        .map(String::as_str)
}

/// Returns the hook's result for that takeover.
pub(crate) fn for_takeover<'a>(ctx: &Context<'a>) -> PrePromoteState<'a> {
    for_switchover(ctx, takeover(ctx).unwrap_or_default())
}

/// Returns the operation id of an active switchover to this server.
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
    (is_active && request.to == ctx.me() && !request.after_loss).then_some(&request.operation)
}

fn election_attempt(ctx: &Context<'_>) -> Option<String> {
    Some(format!("epoch {}", ctx.topology()?.record.epoch + 1))
}

/// Returns whether this server neither holds `master` nor is the last writer.
fn is_promotion(ctx: &Context<'_>) -> bool {
    ctx.own_master().is_none() && ctx.last_writer() != Some(ctx.me())
}

/// Returns the hook's result for this election.
pub(crate) fn for_election<'a>(ctx: &Context<'a>, election_start: Moment) -> PrePromoteState<'a> {
    match election_attempt(ctx).filter(|_| is_promotion(ctx)) {
        Some(occasion) => hook_state(ctx, &occasion, election_start),
        None => PrePromoteState::Approved(Approved(())),
    }
}

/// Returns the hook's result for this switchover.
pub(crate) fn for_switchover<'a>(ctx: &Context<'a>, operation: &str) -> PrePromoteState<'a> {
    hook_state(ctx, operation, Moment(0))
}

fn hook_state<'a>(ctx: &Context<'a>, occasion: &str, since: Moment) -> PrePromoteState<'a> {
    if !ctx.view.config.pre_promote {
        return PrePromoteState::Approved(Approved(()));
    }
    let asked = ctx
        .actions()
        .pre_promote
        .as_ref()
        .filter(|asked| asked.occasion == occasion && asked.at >= since);
    match asked.and_then(|asked| asked.answer.as_ref()) {
        None => PrePromoteState::Pending,
        Some((Ok(()), _)) => PrePromoteState::Approved(Approved(())),
        Some((Err(why), _)) => PrePromoteState::Refused(why),
    }
}

/// Returns the record to publish, or `None` if the hook is not configured.
pub(crate) fn record(ctx: &Context<'_>) -> Option<PrePromoteRecord> {
    if !ctx.view.config.pre_promote {
        return None;
    }
    let answered = active_switchover(ctx).and_then(|operation| {
        let refused = match for_switchover(ctx, operation) {
            PrePromoteState::Pending => return None,
            PrePromoteState::Approved(_) => None,
            PrePromoteState::Refused(why) => Some(why.clone()),
        };
        Some(PrePromoteRecord {
            operation: operation.to_owned(),
            refused,
        })
    });
    Some(answered.unwrap_or_default())
}
