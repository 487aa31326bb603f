//! The ZooKeeper transaction that claims `master` and begins a new epoch. It takes the evidence of an election, of a
//! switchover's handover or of a standby's takeover. The last two need no votes.

use super::phase::{Mandate, Won};
use super::state::{Claim, Election, WAIT_SLICE, wait};
use super::takeover;
use crate::context::Context;
use crate::decision::{Checked, Outcome};
use crate::eligibility::{no_ops, policy};
use crate::fencing::failsafe;
use crate::flushing;
use crate::hooks::pre_promote::{self, PrePromoteState};
use crate::local_state::LocalState;
use crate::message::describe_errant;
use crate::model::action::{MysqlAction, Op, Path, Purpose, Record};
use crate::model::facts::IoThread;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Handover, Progress, SwitchoverRequest};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::records::ownership::{claim_lease, own_master, write_lease};
use crate::records::topology;
use crate::standby::activation::{self, Takeover};

/// The evidence for a claim.
enum Grounds<'a> {
    Election(Won<'a>),
    Handover(FinalSetApplied),
    Takeover(Takeover<'a>),
}

/// Claims the primary role as the winner of an election.
pub(super) fn as_leader(ctx: &Context<'_>, election: &mut Election, won: Won<'_>) -> Outcome {
    if election.fetching.is_some_and(|asked| may_still_fetch(ctx, asked)) {
        return wait(Reason::Fetching, "caught up; waiting for the last fetch to finish");
    }
    let request = policy::promotion_for_us(ctx);
    let cause = match won.mandate {
        Mandate::Forced(_) => Reason::Forced,
        Mandate::Quorum(_) if request.is_some() => Reason::ManualPromotion,
        Mandate::Quorum(_) => election.cause,
    };
    claim(ctx, election, cause, Grounds::Election(won), request).unwrap_or_else(incomplete)
}

/// Claims the primary role without votes. The final set of a switchover contains every write.
pub(super) fn after_handover(
    ctx: &Context<'_>,
    election: &mut Election,
    cause: Reason,
    applied: FinalSetApplied,
) -> Outcome {
    claim(ctx, election, cause, Grounds::Handover(applied), None).unwrap_or_else(incomplete)
}

/// Claims the first writable epoch as the leader of a standby.
pub(crate) fn as_standby(ctx: &Context<'_>, takeover: Takeover<'_>) -> Outcome {
    let request = takeover.request;
    let cause = if request.is_some_and(|it| it.record.force) {
        Reason::Forced
    } else {
        Reason::SiteSwitchover
    };
    let claim = claim(
        ctx,
        &mut Election::new(ctx, cause),
        cause,
        Grounds::Takeover(takeover),
        request,
    );
    claim
        .filter(|_| ctx.leased() && ctx.healthy())
        .map_or_else(incomplete, Outcome::exclusive)
}

fn incomplete() -> Outcome {
    wait(
        Reason::Electing,
        "caught up; waiting for ZooKeeper and the local server before the claim",
    )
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
    grounds: Grounds<'_>,
    request: Option<&Versioned<SwitchoverRequest>>,
) -> Option<Outcome> {
    if flushing::is_relaxed(ctx) {
        return Some(wait(Reason::CatchingUp, "caught up; flushing the logs"));
    }
    let topology = ctx.topology()?;
    // A paused lease may never end. Its holder was fenced instead, or an operator has waived that.
    let (counted, received, skips_lease) = match &grounds {
        Grounds::Election(won) => (
            won.mandate.votes(),
            ctx.facts()?.received(),
            won.pause.overrides_lease(),
        ),
        Grounds::Handover(FinalSetApplied(received)) => (&[][..], received.clone(), false),
        // The lease is our own.
        Grounds::Takeover(_) => (&[][..], GtidSet::new(), true),
    };
    let revoked = takeover::is_revoked(ctx, counted);
    let cause = if revoked && cause == Reason::AgentLost {
        Reason::FastTakeover
    } else {
        cause
    };
    let mut next = topology::claimed(&topology.record, ctx, cause);
    if let Grounds::Takeover(takeover) = &grounds {
        activation::activate(ctx, &mut next, takeover);
    }
    let epoch = next.epoch;
    if request.is_some_and(|request| request.record.force) {
        // This epoch may lack acknowledged writes.
        (next.forced, next.kept_since) = (Some(epoch), None);
    }
    let (lease_over, wait_until) = match revoked || skips_lease {
        true => (ctx.now, ctx.now),
        false => (
            ctx.lease_over_at(),
            ctx.lease_over_at().max(failsafe::window_end(ctx, counted)),
        ),
    };
    let expected = topology::expected(&topology.record, ctx);
    let released = ctx
        .lease_node()
        .map_or(!ctx.lease_was_deleted(), |lease| lease.record.released);
    let wait_until = election.record_claim(Claim {
        at: ctx.now,
        wait_until,
        lease_over,
        released,
        received,
        expected,
    });
    let mut ops: Vec<Op> = counted
        .iter()
        .map(|(sequence, lock)| Op::Check(Path::Lock(*sequence), lock.version))
        .collect();
    ops.push(Op::set_topology(next, topology.version));
    if let Some(old) = ctx.view.snapshot.master.present() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(own_master(ctx, epoch)?)));
    ops.push(write_lease(ctx, claim_lease(ctx, epoch, wait_until)?));
    if let Some(request) = request {
        let record = SwitchoverRequest {
            progress: Progress::Released,
            ..request.record.clone()
        };
        ops.push(Op::Set(Path::Switchover, Record::Switchover(record), request.version));
    }
    Some(wait(cause, format!("caught up; claiming the primary role for epoch {epoch}")).write(Purpose::Claim, ops))
}

/// Evidence that a handover lets this server claim the role, and that the server has executed its final set. It holds
/// what the server received from the old primary, for the history record. That is empty on the old primary.
pub(super) struct FinalSetApplied(GtidSet);

/// A handover that this server may accept now.
pub(super) struct Offer<'a>(&'a Handover);

/// Returns the handover to this server, until its hold expires. If the server has failed or was fenced since, the old
/// primary reclaims the role.
pub(super) fn offered_handover<'a>(ctx: &Context<'a>) -> Option<Offer<'a>> {
    let topology = ctx.topology()?;
    let handover = topology
        .record
        .handover
        .as_ref()
        .filter(|handover| handover.to == ctx.me())?;
    let is_held = ctx.now < pre_promote::held_until(topology, &handover.operation)?;
    (is_held && ctx.healthy() && !ctx.view.server.manually_fenced).then_some(Offer(handover))
}

/// Makes the target of a switchover apply the final set.
pub(super) fn accept_handover(
    ctx: &Context<'_>,
    election: &mut Election,
    Offer(handover): Offer<'_>,
) -> Checked<FinalSetApplied> {
    election.take_lead(ctx.now);
    let writer = ctx
        .last_writer()
        .and_then(|name| ctx.topology()?.record.members.get(name));
    let (Some(facts), Some(writer)) = (ctx.facts(), writer) else {
        return Err(wait(
            Reason::CatchingUp,
            "switchover: cannot compare this server with the old primary",
        ));
    };
    // The old primary still logs maintenance statements. They can be classified once they are applied.
    let beyond = facts.received().subtract(&handover.final_set);
    let late = beyond.of_server(&writer.server_uuid);
    if !late.is_empty() && ctx.channel().is_some_and(|channel| channel.io != IoThread::No) {
        let text = "switchover: the old primary is still logging statements; stopping the IO thread";
        return Err(wait(Reason::CatchingUp, text).mysql(MysqlAction::StopIo));
    }
    // Anything else outside the final set is errant, and a promotion would spread it to every member.
    let errant = beyond
        .subtract(&late.subtract(&facts.executed))
        .subtract(&no_ops::known(ctx));
    if !errant.is_empty() {
        let text = format!(
            "switchover: this server cannot be promoted: {}",
            describe_errant(&errant)
        );
        return Err(wait(Reason::Diverged, text));
    }
    let set = handover.final_set.union(&late);
    if !facts.executed.contains(&set) {
        let text = "switchover: applying the old primary's last transactions";
        return Err(wait(Reason::CatchingUp, text).mysql(MysqlAction::WaitApplied { set, limit: WAIT_SLICE }));
    }
    // The primary has waited for the hook, but it runs again if this agent has restarted since.
    match pre_promote::for_switchover(ctx, &handover.operation) {
        PrePromoteState::Approved(_) => Ok(FinalSetApplied(handover.final_set.clone())),
        PrePromoteState::Pending => Err(wait(Reason::Electing, "switchover: waiting for hooks.pre_promote")),
        PrePromoteState::Refused(why) => Err(wait(
            Reason::HookFailed,
            why.clone()
                .context("switchover: hooks.pre_promote refused the promotion"),
        )),
    }
}

/// Lets the old primary resume its role. It claims `master` before it enables writes
/// (`docs/internals/hazards.md#19-abandoned-switchover`). Until the deadline, the controller keeps it a replica.
pub(super) fn reclaimable_handover(ctx: &Context<'_>, local: &LocalState) -> Option<FinalSetApplied> {
    let handover = ctx.topology()?.record.handover.as_ref()?;
    let is_ours = local.switchover.source_of(handover).is_some();
    let request = ctx.view.snapshot.switchover.record();
    let released = request
        .is_some_and(|request| request.operation == handover.operation && request.progress == Progress::Released);
    let is_eligible = ctx.healthy() && !ctx.view.server.manually_fenced;
    let has_final_set = ctx.facts()?.executed.contains(&handover.final_set);
    (is_ours && released && is_eligible && has_final_set).then(|| FinalSetApplied(GtidSet::new()))
}
