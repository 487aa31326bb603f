//! Fences the old primary over the network while its replicas still acknowledge.

use std::time::Duration;

use super::state::{Candidate, Election, wait};
use super::takeover;
use crate::core::context::Context;
use crate::core::decision::{Checked, Outcome};
use crate::core::eligibility::policy::{self, ENABLE_WRITES_WITHIN};
use crate::core::fencing::remote::RemoteFence;
use crate::core::message::with_hint;
use crate::model::facts::IoThread;
use crate::model::reason::Reason;

/// Timeout for one attempt to fence the old primary before a claim.
const PAUSED_FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for fencing the old primary before the IO thread stops. It usually takes about 30 ms.
const FENCE_TIMEOUT: Duration = Duration::from_millis(600);

/// Evidence that no paused lease keeps this member from voting, and whether its claim may override one.
pub(super) struct PauseChecked {
    overrides_lease: bool,
}

impl PauseChecked {
    /// Returns true if the holder of a paused lease is proven read-only, or if an operator has waived that proof.
    pub(super) fn overrides_lease(&self) -> bool {
        self.overrides_lease
    }
}

/// Fences the old primary before a manual promotion overrides its paused lease. Only the target does that.
///
/// This precedes stopping the IO threads, because commits that wait for semi-sync would block the fence. The fence is
/// repeated until a pending write-enable from the old primary's agent can no longer take effect.
pub(super) fn paused_primary(candidate: Candidate<'_>, election: &mut Election) -> Checked<PauseChecked> {
    let Candidate { ctx, topology, .. } = candidate;
    let Some(request) = policy::promotion_for_us(ctx).filter(|_| policy::paused_lease(ctx)) else {
        return Ok(PauseChecked { overrides_lease: false });
    };
    let overridden = PauseChecked { overrides_lease: true };
    if election.proven {
        return Ok(overridden);
    }
    let old = election.from.as_deref().unwrap_or("the old primary");
    let blocked = |why: &str| {
        let text = format!(
            "promotion is blocked: {old} may be writable under a paused lease and cannot be fenced remotely: {why}"
        );
        with_hint(&text, "bring that host back, or use 'promote --allow-data-loss' if it is certainly powered off")
    };
    let Some(member) = election.from.as_ref().and_then(|name| topology.record.members.get(name)) else {
        // Treat this like a failed fence. The lease may never end, so an operator must be able to override it.
        return match request.record.force {
            true => Ok(overridden),
            false => Err(wait(Reason::Paused, blocked("it is not a cluster member"))),
        };
    };
    let fence = *election.proving.get_or_insert(RemoteFence { since: ctx.now });
    let result = fence.result(ctx);
    election.proven = match result {
        Some(Ok(at)) => at >= fence.since + ENABLE_WRITES_WITHIN,
        Some(Err(_)) => request.record.force,
        None => false,
    };
    if election.proven {
        return Ok(overridden);
    }
    let text = match result.and_then(Result::err) {
        Some(failure) => blocked(&failure.why),
        None => format!("{old} may be writable under a paused lease; fencing it before the election"),
    };
    let action = RemoteFence::action(member, PAUSED_FENCE_TIMEOUT, true);
    let outcome = wait(Reason::Paused, text);
    Err(if RemoteFence::is_due(ctx) { outcome.mysql(action) } else { outcome })
}

/// Remotely fences an old primary that the failsafe may keep writable. This runs while we still acknowledge, so that
/// in-flight commits can finish. It is tried once per election, with a timeout.
pub(super) fn before_voting(ctx: &Context<'_>, election: &mut Election, cause: Reason) -> Option<Outcome> {
    if takeover::is_deposed(ctx) {
        return None;
    }
    let lease = ctx.lease_node().filter(|lease| !lease.record.released && lease.record.failsafe_window_ms > 0)?;
    let receives = ctx.facts()?.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No);
    let old = ctx.last_writer().filter(|old| *old != ctx.me() && *old == lease.record.name)?;
    let member = ctx.topology()?.record.members.get(old)?;
    let fence = *election.remote_fence.get_or_insert(RemoteFence { since: ctx.now });
    if !receives || fence.has_ended(ctx, FENCE_TIMEOUT * 3 / 2) {
        return None;
    }
    let text = format!("no primary, but {old} may still be writable; fencing it remotely");
    Some(wait(cause, text).mysql(RemoteFence::action(member, FENCE_TIMEOUT, true)))
}
