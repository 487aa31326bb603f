//! The ZooKeeper transaction that claims `master` and begins a new epoch.

use super::state::{Claim, Election, WAIT_SLICE};
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::ownership::{claim_lease, own_master, write_lease};
use crate::core::quorum::{self, Lock};
use crate::core::{failsafe, flushing, policy, takeover, topology};
use crate::model::action::{Action, Op, Path, Purpose, Record};
use crate::model::reason::Reason;
use crate::model::records::{Progress, Role, SwitchoverRequest};
use crate::model::time::Moment;

/// Claims the primary role once the leader has caught up.
pub(super) fn claim_as_leader(ctx: &Context<'_>, election: &mut Election) -> Option<Outcome> {
    let cause = election.cause;
    if election.fetching.is_some_and(|asked| may_still_fetch(ctx, asked)) {
        let text = "caught up; waiting for the last fetch to finish";
        return Some(Outcome::wait(Role::Replica, Reason::Fetching, text).urgent());
    }
    let (counted, topology) = quorum::current_votes(ctx)?;
    let Some((reason, request_update)) = manual_promotion(ctx) else {
        return claim_role(ctx, election, cause, &counted);
    };
    let mut outcome = claim_role(ctx, election, reason, &counted)?;
    for action in &mut outcome.actions {
        if let Action::Write(write) = action {
            write.ops.push(request_update.clone());
            if reason == Reason::Forced {
                topology::mark_forced(&mut write.ops, topology.record.epoch + 1);
            }
        }
    }
    Some(outcome)
}

/// Returns true if a fetch may still be running, as when the vote that called for it has disappeared.
///
/// Transactions fetched after the claim would be outside the floor and later look errant. The executor is serial, so
/// any action completed since `asked` shows that the fetch is over.
fn may_still_fetch(ctx: &Context<'_>, asked: Moment) -> bool {
    let returned = ctx.view.server.returned_at().filter(|at| *at >= asked);
    let read_since = returned.is_some_and(|at| ctx.facts_at() >= Some(at));
    !read_since && ctx.now < asked + WAIT_SLICE * 6
}

/// Builds the transaction that claims the role. It checks the versions of every counted lock, `topology` and `lease`,
/// and removes a stale `master` (`docs/hazards.md#1-stale-renewal`, `docs/hazards.md#3-stale-votes`).
pub(super) fn claim_role(
    ctx: &Context<'_>,
    election: &mut Election,
    cause: Reason,
    counted: &[Lock<'_>],
) -> Option<Outcome> {
    if flushing::is_relaxed(ctx) {
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, "caught up; flushing the logs").urgent());
    }
    let topology = ctx.topology()?;
    let revoked = takeover::is_revoked(ctx, counted);
    let cause = if revoked && cause == Reason::AgentLost { Reason::FastTakeover } else { cause };
    let next = topology::claimed(&topology.record, ctx, cause);
    let epoch = next.epoch;
    // A forced promotion does not wait for a paused lease, which may never end. The operator was warned.
    let (lease_over, wait_until) = match revoked || policy::paused_lease(ctx) {
        true => (ctx.now, ctx.now),
        false => (ctx.lease_over_at(), ctx.lease_over_at().max(failsafe::window_end(ctx, counted))),
    };
    election.expected = topology::expected(&topology.record, ctx);
    election.caught_up.get_or_insert(ctx.now);
    let released = ctx.lease_node().is_none_or(|lease| lease.record.released);
    let claim = merge(election.claim, Claim { at: ctx.now, wait_until, lease_over, released });
    election.claim = Some(claim);
    let mut ops: Vec<Op> =
        counted.iter().map(|(sequence, lock)| Op::Check(Path::Lock(*sequence), lock.version)).collect();
    ops.push(Op::set_topology(next, topology.version));
    if let Some(old) = ctx.view.snapshot.master.present() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(own_master(ctx, epoch)?)));
    ops.push(write_lease(ctx, claim_lease(ctx, epoch, claim.wait_until)?));
    let text = format!("caught up; claiming the primary role for epoch {epoch}");
    Some(Outcome::wait(Role::Replica, cause, text).write(Purpose::Claim, ops).urgent())
}

/// Merges a claim with an earlier attempt whose result is unknown, keeping the longer waits.
fn merge(earlier: Option<Claim>, claim: Claim) -> Claim {
    let Some(earlier) = earlier else { return claim };
    Claim {
        wait_until: claim.wait_until.max(earlier.wait_until),
        lease_over: claim.lease_over.max(earlier.lease_over),
        released: claim.released && earlier.released,
        ..claim
    }
}

/// Returns the reason and request update for a manual promotion. The update is part of the claim, so the request can
/// only be cancelled before it.
fn manual_promotion(ctx: &Context<'_>) -> Option<(Reason, Op)> {
    let request = policy::promotion_for_us(ctx)?;
    let reason = if request.record.force { Reason::Forced } else { Reason::PromotedByHand };
    let record = SwitchoverRequest { progress: Progress::Released, ..request.record.clone() };
    Some((reason, Op::Set(Path::Switchover, Record::Switchover(record), request.version)))
}
