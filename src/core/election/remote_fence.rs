//! Fences the old primary over the network while its replicas still acknowledge.

use std::time::Duration;

use super::state::Election;
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::fencing::remote::RemoteFence;
use crate::core::message::with_hint;
use crate::core::policy::{self, OPEN_WITHIN};
use crate::core::takeover;
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::Role;

/// Timeout for one attempt to fence the old primary before a claim.
const PAUSED_FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for fencing the old primary before the IO thread stops. It usually takes about 30 ms.
const FENCE_TIMEOUT: Duration = Duration::from_millis(600);

/// Fences the old primary before a manual promotion overrides its paused lease.
///
/// This precedes stopping the IO threads, because commits that wait for semi-sync would block the fence. The fence is
/// repeated until a pending write-enable from the old primary's agent can no longer take effect.
pub(super) fn paused_primary(ctx: &Context<'_>, election: &mut Election) -> Option<Outcome> {
    let request = policy::promotion_for_us(ctx)?;
    if !policy::paused_lease(ctx) {
        return None;
    }
    let old = election.from.clone()?;
    let member = ctx.topology()?.record.members.get(&old)?;
    if election.proven {
        return None;
    }
    let fence = *election.proving.get_or_insert(RemoteFence { since: ctx.now });
    let result = fence.result(ctx);
    election.proven = match result {
        Some(Ok(at)) => at >= fence.since + OPEN_WITHIN,
        Some(Err(_)) => request.record.force,
        None => false,
    };
    if election.proven {
        return None;
    }
    let text = match result.and_then(Result::err) {
        Some(failure) => with_hint(
            &format!(
                "promotion is blocked: {old} may be writable under a paused lease and cannot be fenced remotely: {}",
                failure.why
            ),
            "bring that host back, or use 'promote --allow-data-loss' if it is certainly powered off",
        ),
        None => format!("{old} may be writable under a paused lease; fencing it before the election"),
    };
    let action = RemoteFence::action(member, PAUSED_FENCE_TIMEOUT, true);
    let outcome = Outcome::wait(Role::Replica, Reason::Paused, text).urgent();
    Some(if fence.is_due(ctx) { outcome.mysql(action) } else { outcome })
}

/// Remotely fences an old primary that the failsafe may keep writable. This runs while we still acknowledge, so that
/// in-flight commits can finish. It is tried once per election, with a timeout.
pub(super) fn before_voting(ctx: &Context<'_>, election: &mut Election, cause: Reason) -> Option<Outcome> {
    if takeover::is_deposed(ctx) {
        return None;
    }
    let lease = ctx.lease_node().filter(|lease| !lease.record.released && lease.record.proof_ms > 0)?;
    let receives = ctx.facts()?.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No);
    let old = ctx.last_writer().filter(|old| *old != ctx.me() && *old == lease.record.name)?;
    let member = ctx.topology()?.record.members.get(old)?;
    let fence = *election.closing.get_or_insert(RemoteFence { since: ctx.now });
    if !receives || fence.has_ended(ctx, FENCE_TIMEOUT * 3 / 2) {
        return None;
    }
    let text = format!("no primary, but {old} may still be writable; fencing it remotely");
    Some(Outcome::wait(Role::Replica, cause, text).mysql(RemoteFence::action(member, FENCE_TIMEOUT, true)).urgent())
}
