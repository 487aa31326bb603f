//! The ZooKeeper transaction that claims `master` and begins a new epoch. Both ways to it take evidence.

use super::handover::FinalSetApplied;
use super::leader::{Approved, CaughtUp, Mandate};
use super::remote_fence::PauseChecked;
use super::state::{Claim, Election, WAIT_SLICE, wait};
use super::takeover;
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::eligibility::policy;
use crate::core::fencing::failsafe;
use crate::core::flushing;
use crate::core::quorum::Lock;
use crate::core::records::ownership::{claim_lease, own_master, write_lease};
use crate::core::records::topology;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Progress, SwitchoverRequest};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;

/// Claims the primary role as the winner of an election.
pub(super) fn as_leader(
    ctx: &Context<'_>,
    election: &mut Election,
    pause: PauseChecked,
    mandate: Mandate<'_>,
    _: CaughtUp,
    _: Approved,
) -> Outcome {
    if election.fetching.is_some_and(|asked| may_still_fetch(ctx, asked)) {
        return wait(Reason::Fetching, "caught up; waiting for the last fetch to finish");
    }
    let request = policy::promotion_for_us(ctx);
    let cause = match mandate {
        Mandate::Forced(_) => Reason::Forced,
        Mandate::Quorum(_) if request.is_some() => Reason::ManualPromotion,
        Mandate::Quorum(_) => election.cause,
    };
    let received = ctx.facts().map(ServerFacts::received).unwrap_or_default();
    claim(ctx, election, cause, mandate.votes(), received, request, pause.overrides_lease()).unwrap_or_else(incomplete)
}

/// Claims the primary role without votes. The final set of a switchover contains every write.
pub(super) fn after_handover(
    ctx: &Context<'_>,
    election: &mut Election,
    cause: Reason,
    applied: FinalSetApplied,
) -> Outcome {
    claim(ctx, election, cause, &[], applied.into_received(), None, false).unwrap_or_else(incomplete)
}

fn incomplete() -> Outcome {
    wait(Reason::Electing, "caught up; waiting for ZooKeeper and the local server before the claim")
}

/// Returns true if a fetch may still be running, as when the vote that called for it has disappeared.
///
/// Transactions fetched after the claim would be outside the floor and later look errant. The executor is serial, so
/// any action completed since `asked` shows that the fetch is over.
fn may_still_fetch(ctx: &Context<'_>, asked: Moment) -> bool {
    let returned = ctx.actions().returned_at().filter(|at| *at >= asked);
    let read_since = returned.is_some_and(|at| ctx.facts_at() >= Some(at));
    !read_since && ctx.now < asked + WAIT_SLICE * 6
}

/// Builds the transaction that claims the role. It checks the versions of every counted lock, `topology` and `lease`,
/// and removes a stale `master` (`docs/internals/hazards.md#1-stale-renewal`,
/// `docs/internals/hazards.md#3-stale-votes`).
///
/// It also answers the `request` of a manual promotion, which can therefore only be cancelled before the claim.
fn claim(
    ctx: &Context<'_>,
    election: &mut Election,
    cause: Reason,
    counted: &[Lock<'_>],
    received: GtidSet,
    request: Option<&Versioned<SwitchoverRequest>>,
    overrides_pause: bool,
) -> Option<Outcome> {
    if flushing::is_relaxed(ctx) {
        return Some(wait(Reason::CatchingUp, "caught up; flushing the logs"));
    }
    let topology = ctx.topology()?;
    let revoked = takeover::is_revoked(ctx, counted);
    let cause = if revoked && cause == Reason::AgentLost { Reason::FastTakeover } else { cause };
    let mut next = topology::claimed(&topology.record, ctx, cause);
    let epoch = next.epoch;
    if request.is_some_and(|request| request.record.force) {
        // This epoch may lack acknowledged writes.
        (next.forced, next.kept_since) = (Some(epoch), None);
    }
    // A paused lease may never end. Its holder was fenced instead, or an operator has waived that.
    let (lease_over, wait_until) = match revoked || overrides_pause {
        true => (ctx.now, ctx.now),
        false => (ctx.lease_over_at(), ctx.lease_over_at().max(failsafe::window_end(ctx, counted))),
    };
    let expected = topology::expected(&topology.record, ctx);
    let released = ctx.lease_node().map_or(!ctx.lease_was_deleted(), |lease| lease.record.released);
    let wait_until = election.record_claim(Claim { at: ctx.now, wait_until, lease_over, released, received, expected });
    let mut ops: Vec<Op> =
        counted.iter().map(|(sequence, lock)| Op::Check(Path::Lock(*sequence), lock.version)).collect();
    ops.push(Op::set_topology(next, topology.version));
    if let Some(old) = ctx.view.snapshot.master.present() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(own_master(ctx, epoch)?)));
    ops.push(write_lease(ctx, claim_lease(ctx, epoch, wait_until)?));
    if let Some(request) = request {
        let record = SwitchoverRequest { progress: Progress::Released, ..request.record.clone() };
        ops.push(Op::Set(Path::Switchover, Record::Switchover(record), request.version));
    }
    Some(wait(cause, format!("caught up; claiming the primary role for epoch {epoch}")).write(Purpose::Claim, ops))
}
