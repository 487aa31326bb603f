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
    /// Persisted.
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
        let runs = ctx.actions();
        let pending = self.pending.as_ref().or(current)?.clone();
        if current == Some(&pending) {
            self.pending = Some(pending.clone());
            return run_for(runs.pre_demote.as_ref(), &pending)
                .is_none()
                .then_some(AwaitedHook::PreDemote(pending));
        }
        let aborted = run_for(runs.switchover_aborted.as_ref(), &pending);
        if aborted.is_some_and(|run| run.answer.is_some()) || has_completed(ctx, &pending) {
            *self = Self::default();
            return None;
        }
        let ended = *self.ended.get_or_insert(ctx.now);
        let successor = ctx
            .topology()
            .and_then(|node| node.record.primary.as_deref())
            .filter(|name| *name != ctx.me());
        let is_decided = ctx.writable() || successor.is_some() || ctx.now >= ended + OUTCOME_TIMEOUT;
        (aborted.is_none() && is_decided).then_some(AwaitedHook::SwitchoverAborted(pending))
    }
}

fn run_for<'a>(run: Option<&'a HookRun>, demotion: &Demotion) -> Option<&'a HookRun> {
    run.filter(|run| run.occasion == demotion.attempt)
}

fn has_completed(ctx: &Context<'_>, demotion: &Demotion) -> bool {
    ctx.topology().map(|node| &node.record).is_some_and(|topology| {
        let has_moved = topology.primary.as_ref() == Some(&demotion.to) || topology.standby().is_some();
        has_moved && topology.reason == Reason::Switchover
    })
}

/// Describes the attempt to switch over to `to` that begins now.
pub(crate) fn new_attempt(ctx: &Context<'_>, operation: &str, to: &str) -> Option<Demotion> {
    let topology = &ctx.topology()?.record;
    let standby = || ctx.view.server.remote.head.as_ref().map(|leader| &leader.address);
    Some(Demotion {
        attempt: format!("{operation} {}", ctx.now.0),
        epoch: topology.epoch,
        to: to.to_owned(),
        to_address: topology
            .members
            .get(to)
            .map(|member| &member.address)
            .or_else(standby)?
            .clone(),
    })
}

/// Returns whether `pre_demote` has succeeded for this attempt.
pub(crate) fn has_succeeded(ctx: &Context<'_>, demotion: &Demotion) -> bool {
    run_for(ctx.actions().pre_demote.as_ref(), demotion).is_some_and(|run| matches!(run.answer, Some((Ok(()), _))))
}

/// Returns why `pre_demote` failed, if it did in an attempt of this request.
pub(crate) fn veto<'a>(ctx: &Context<'a>, operation: &str) -> Option<&'a Message> {
    let run = ctx.actions().pre_demote.as_ref()?;
    let (answer, _) = run.answer.as_ref()?;
    answer
        .as_ref()
        .err()
        .filter(|_| run.occasion.rsplit_once(' ').is_some_and(|(id, _)| id == operation))
}
