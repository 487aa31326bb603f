//! Decides when `hooks.pre_demote` and `hooks.switchover_aborted` run. An external proxy drains and resumes with them.
//!
//! Each attempt of a switchover runs `pre_demote` before it is announced. Unless the target then becomes the primary,
//! `switchover_aborted` follows, and the next attempt waits for it. The attempt is persisted before `pre_demote` starts
//! and until `switchover_aborted` has returned, so this also holds across restarts.

use std::time::Duration;

use crate::context::Context;
use crate::model::action::{AwaitedHook, Demotion};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::results::HookRun;
use crate::model::time::Moment;

/// How long `switchover_aborted` waits for a writable primary. The target may still take over until then.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(10);

/// The attempt for which `switchover_aborted` may still have to run.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct DemotionHooks {
    /// The attempt, which is persisted in `state_dir`.
    pub(crate) pending: Option<Demotion>,
    /// When that attempt was first found to be over.
    ended: Option<Moment>,
}

impl DemotionHooks {
    /// Resumes from the attempt that the previous process persisted.
    pub(crate) fn restore(pending: Option<Demotion>) -> Self {
        Self { pending, ended: None }
    }

    /// Returns the hook to start now, if any. `current` is the attempt in progress.
    pub(crate) fn due(&mut self, ctx: &Context<'_>, current: Option<&Demotion>) -> Option<AwaitedHook> {
        // An earlier attempt must be concluded before the current one gets its hook.
        if let Some(pending) = &self.pending
            && current != Some(pending)
        {
            return self.conclude(ctx, pending.clone());
        }

        let current = current?;
        self.pending = Some(current.clone());

        let has_started = run_for(ctx.actions().pre_demote.as_ref(), current).is_some();
        if has_started {
            return None;
        }
        Some(AwaitedHook::PreDemote(current.clone()))
    }

    /// Returns `switchover_aborted` if it is due for an attempt that is no longer in progress. Forgets the attempt once
    /// that hook has returned, or the switchover has succeeded.
    fn conclude(&mut self, ctx: &Context<'_>, attempt: Demotion) -> Option<AwaitedHook> {
        let abort_run = run_for(ctx.actions().switchover_aborted.as_ref(), &attempt);
        let has_returned = abort_run.is_some_and(|run| run.answer.is_some());
        if has_returned || has_completed(ctx, &attempt) {
            *self = Self::default();
            return None;
        }

        let ended = *self.ended.get_or_insert(ctx.now);
        if abort_run.is_some() {
            return None;
        }

        let primary = ctx.topology().and_then(|node| node.record.primary.as_deref());
        let has_other_primary = primary.is_some_and(|name| name != ctx.me());
        let is_decided = ctx.writable() || has_other_primary || ctx.now >= ended + OUTCOME_TIMEOUT;
        is_decided.then_some(AwaitedHook::SwitchoverAborted(attempt))
    }
}

/// Returns `run` if it belongs to this attempt.
fn run_for<'a>(run: Option<&'a HookRun>, demotion: &Demotion) -> Option<&'a HookRun> {
    run.filter(|run| run.occasion == demotion.attempt)
}

/// Returns whether the switchover has succeeded: its target is the primary, or the other site has the writes.
fn has_completed(ctx: &Context<'_>, demotion: &Demotion) -> bool {
    let Some(node) = ctx.topology() else { return false };
    let topology = &node.record;

    // A standby has switchovers between its members too, and `reason` may be left from an earlier one.
    let has_moved = if topology.members.contains_key(&demotion.to) {
        topology.primary.as_ref() == Some(&demotion.to)
    } else {
        topology.standby().is_some()
    };
    has_moved && topology.reason == Reason::Switchover
}

/// Describes the attempt to switch over to `to` that begins now. Returns `None` if the target's address is unknown.
pub(crate) fn new_attempt(ctx: &Context<'_>, operation: &str, to: &str) -> Option<Demotion> {
    let topology = &ctx.topology()?.record;
    let to_address = match topology.members.get(to) {
        Some(member) => &member.address,
        // The target of a site switchover is the standby leader.
        None => &ctx.view.server.remote.head.as_ref()?.address,
    };

    Some(Demotion {
        attempt: format!("{operation} {}", ctx.now.0),
        epoch: topology.epoch,
        to: to.to_owned(),
        to_address: to_address.clone(),
    })
}

/// Returns whether `pre_demote` has succeeded for this attempt.
pub(crate) fn has_succeeded(ctx: &Context<'_>, demotion: &Demotion) -> bool {
    run_for(ctx.actions().pre_demote.as_ref(), demotion).is_some_and(|run| matches!(run.answer, Some((Ok(()), _))))
}

/// Returns why `pre_demote` failed, if it did in an attempt of this request.
pub(crate) fn veto<'a>(ctx: &Context<'a>, operation: &str) -> Option<&'a Message> {
    let run = ctx.actions().pre_demote.as_ref()?;
    let (run_operation, _attempt_number) = run.occasion.rsplit_once(' ')?;
    if run_operation != operation {
        return None;
    }

    let (answer, _) = run.answer.as_ref()?;
    answer.as_ref().err()
}
