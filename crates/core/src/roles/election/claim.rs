//! The ZooKeeper transaction that claims `master` and begins a new epoch. It takes the evidence of an election, of a
//! switchover's handover or of a standby's takeover. The last two need no votes.

use super::phase::{Mandate, Won};
use super::state::{Claim, Election, wait};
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
use crate::model::records::{Handover, Progress, SwitchoverRequest, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::timers::election::{FETCH_OVER_AFTER, WAIT_SLICE};
use crate::quorum::Lock;
use crate::records::ownership::{claim_lease, own_master, write_lease};
use crate::records::topology;
use crate::standby::activation::{self, Takeover};

/// The evidence for a claim.
enum Grounds<'a> {
    Election(Won<'a>),
    Handover(FinalSetApplied),
    Takeover(Takeover<'a>),
}

impl<'a> Grounds<'a> {
    /// Returns the votes that the claim rests on. Only an election has any.
    fn votes(&self) -> &'a [Lock<'a>] {
        match self {
            Self::Election(won) => won.mandate.votes(),
            Self::Handover(_) | Self::Takeover(_) => &[],
        }
    }

    /// Returns what this server has received, for the history record. `None` if that needs a reading which is missing.
    fn received(&self, ctx: &Context<'_>) -> Option<GtidSet> {
        match self {
            Self::Election(_) => Some(ctx.facts()?.received()),
            Self::Handover(FinalSetApplied(received)) => Some(received.clone()),
            Self::Takeover(_) => Some(GtidSet::new()),
        }
    }

    /// Returns whether the promotion need not wait for the current lease to end.
    fn overrides_lease(&self) -> bool {
        match self {
            // A paused lease may never end. Its holder was fenced instead, or an operator has waived that.
            Self::Election(won) => won.pause.overrides_lease(),
            Self::Handover(_) => false,
            // The lease is our own.
            Self::Takeover(_) => true,
        }
    }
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
    claim(ctx, election, cause, Grounds::Election(won), request).unwrap_or_else(await_data)
}

/// Claims the primary role without votes. The final set of a switchover contains every write.
pub(super) fn after_handover(
    ctx: &Context<'_>,
    election: &mut Election,
    cause: Reason,
    applied: FinalSetApplied,
) -> Outcome {
    claim(ctx, election, cause, Grounds::Handover(applied), None).unwrap_or_else(await_data)
}

/// Claims the first writable epoch as the standby leader.
pub(crate) fn as_standby(ctx: &Context<'_>, takeover: Takeover<'_>) -> Outcome {
    if !ctx.leased() || !ctx.healthy() {
        return await_data();
    }

    let request = takeover.request;
    let is_forced = request.is_some_and(|request| request.record.force);
    let cause = if is_forced {
        Reason::Forced
    } else {
        Reason::SiteSwitchover
    };

    // No election takes place, so what the claim records in this one is discarded.
    let mut election = Election::new(ctx, cause);
    match claim(ctx, &mut election, cause, Grounds::Takeover(takeover), request) {
        Some(outcome) => outcome.exclusive(),
        None => await_data(),
    }
}

/// Waits because the claim lacks data from ZooKeeper or from the local server.
fn await_data() -> Outcome {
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
    if ctx.now >= asked + FETCH_OVER_AFTER {
        return false;
    }
    let Some(returned_at) = ctx.actions().returned_at() else {
        return true;
    };

    let has_ended = returned_at >= asked;
    let was_read_afterwards = ctx.facts_at() >= Some(returned_at);
    !has_ended || !was_read_afterwards
}

/// Builds the transaction that claims the role. It checks the versions of every counted lock, `topology` and `lease`,
/// and removes a stale `master` (`docs/internals/hazards.md#1-stale-renewal`,
/// `docs/internals/hazards.md#3-stale-votes`).
///
/// It also answers the `request` of a manual promotion, which can therefore only be cancelled before the claim.
/// Returns `None` if data from ZooKeeper or from the local server is missing.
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
    let votes = grounds.votes();
    let is_revoked = takeover::is_revoked(ctx, votes);
    let cause = if is_revoked && cause == Reason::AgentLost {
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
        next.forced = Some(epoch);
        next.kept_since = None;
    }

    let mut attempt = attempt_with_full_wait(ctx, &topology.record, &grounds)?;
    if is_revoked || grounds.overrides_lease() {
        attempt.lease_over = ctx.now;
        attempt.wait_until = ctx.now;
    }
    let wait_until = election.record_claim(attempt);

    let mut ops = Vec::new();
    for (sequence, lock) in votes {
        ops.push(Op::Check(Path::Lock(*sequence), lock.version));
    }
    ops.push(Op::set_topology(next, topology.version));
    if let Some(old) = ctx.view.snapshot.master.present() {
        ops.push(Op::Delete(Path::Master, old.version));
    }
    ops.push(Op::Create(Path::Master, Record::Master(own_master(ctx, epoch)?)));
    ops.push(write_lease(ctx, claim_lease(ctx, epoch, wait_until)?));
    if let Some(request) = request {
        ops.push(mark_released(request));
    }

    let text = format!("caught up; claiming the primary role for epoch {epoch}");
    Some(wait(cause, text).write(Purpose::Claim, ops))
}

/// Describes a claim whose promotion waits until the current lease and its failsafe window have ended.
fn attempt_with_full_wait(ctx: &Context<'_>, topology: &Topology, grounds: &Grounds<'_>) -> Option<Claim> {
    let lease_over = ctx.lease_over_at();
    let released = match ctx.lease_node() {
        Some(lease) => lease.record.released,
        None => !ctx.lease_was_deleted(),
    };

    Some(Claim {
        at: ctx.now,
        wait_until: lease_over.max(failsafe::window_end(ctx, grounds.votes())),
        lease_over,
        released,
        received: grounds.received(ctx)?,
        expected: topology::expected(topology, ctx),
    })
}

/// Returns the operation that advances `request` to [`Progress::Released`].
fn mark_released(request: &Versioned<SwitchoverRequest>) -> Op {
    let record = SwitchoverRequest {
        progress: Progress::Released,
        ..request.record.clone()
    };
    Op::Set(Path::Switchover, Record::Switchover(record), request.version)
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
    let handover = topology.record.handover.as_ref()?;
    if handover.to != ctx.me() || !ctx.healthy() || ctx.view.server.manually_fenced {
        return None;
    }

    let held_until = pre_promote::held_until(topology, &handover.operation)?;
    (ctx.now < held_until).then_some(Offer(handover))
}

/// Makes the target of a switchover apply the final set.
pub(super) fn accept_handover(
    ctx: &Context<'_>,
    election: &mut Election,
    Offer(handover): Offer<'_>,
) -> Checked<FinalSetApplied> {
    election.take_lead(ctx.now);
    apply_final_set(ctx, &handover.final_set)?;

    // The primary has waited for the hook, but it runs again if this agent has restarted since.
    match pre_promote::for_switchover(ctx, &handover.operation) {
        PrePromoteState::Approved(_) => Ok(FinalSetApplied(handover.final_set.clone())),
        PrePromoteState::Pending => Err(wait(Reason::Electing, "switchover: waiting for hooks.pre_promote")),
        PrePromoteState::Refused(why) => {
            let problem = "switchover: hooks.pre_promote refused the promotion";
            Err(wait(Reason::HookFailed, why.clone().context(problem)))
        }
    }
}

/// Checks that the local server has executed `final_set` and has no errant transactions. The error is the next step
/// towards that, or reports why the server cannot be promoted.
fn apply_final_set(ctx: &Context<'_>, final_set: &GtidSet) -> Checked<()> {
    let cannot_compare = || {
        let text = "switchover: cannot compare this server with the old primary";
        wait(Reason::CatchingUp, text)
    };
    let facts = ctx.facts().ok_or_else(cannot_compare)?;
    let old_primary = ctx
        .last_writer()
        .and_then(|name| ctx.topology()?.record.members.get(name))
        .ok_or_else(cannot_compare)?;

    // The old primary still logs maintenance statements. They can be classified once they are applied.
    let beyond_final_set = facts.received().subtract(final_set);
    let logged_late = beyond_final_set.of_server(&old_primary.server_uuid);
    let is_receiving = ctx.channel().is_some_and(|channel| channel.io != IoThread::No);
    if !logged_late.is_empty() && is_receiving {
        let text = "switchover: the old primary is still logging statements; stopping the IO thread";
        return Err(wait(Reason::CatchingUp, text).mysql(MysqlAction::StopIo));
    }

    // Anything else outside the final set is errant, and a promotion would spread it to every member.
    let unclassified = logged_late.subtract(&facts.executed);
    let errant = beyond_final_set.subtract(&unclassified).subtract(&no_ops::known(ctx));
    if !errant.is_empty() {
        let text = format!(
            "switchover: this server cannot be promoted: {}",
            describe_errant(&errant)
        );
        return Err(wait(Reason::Diverged, text));
    }

    let set = final_set.union(&logged_late);
    if !facts.executed.contains(&set) {
        let text = "switchover: applying the old primary's last transactions";
        return Err(wait(Reason::CatchingUp, text).mysql(MysqlAction::WaitApplied { set, limit: WAIT_SLICE }));
    }

    Ok(())
}

/// Lets the old primary resume its role. It claims `master` before it enables writes
/// (`docs/internals/hazards.md#19-abandoned-switchover`). Until the deadline, the controller keeps it a replica.
pub(super) fn reclaimable_handover(ctx: &Context<'_>, local: &LocalState) -> Option<FinalSetApplied> {
    let handover = ctx.topology()?.record.handover.as_ref()?;
    let request = ctx.view.snapshot.switchover.record()?;
    let is_ours = local.switchover.source_of(handover).is_some();
    let is_released = request.operation == handover.operation && request.progress == Progress::Released;
    if !is_ours || !is_released {
        return None;
    }

    let is_eligible = ctx.healthy() && !ctx.view.server.manually_fenced;
    let has_final_set = ctx.facts()?.executed.contains(&handover.final_set);
    if !is_eligible || !has_final_set {
        return None;
    }

    Some(FinalSetApplied(GtidSet::new()))
}
