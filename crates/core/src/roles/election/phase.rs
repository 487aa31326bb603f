//! The phases of an election, and the checks that lead from each to the next
//! (`docs/internals/protocol.md#election`).
//!
//! The election's safety rests on these checks and on the claim. Each returns evidence, or else the phase in which the
//! member is held. Only a check can build its evidence, and a later one takes it, so none can be skipped.

use std::time::Duration;

use super::state::{self, Candidate, Election};
use super::takeover;
use super::yielding::Setback;
use crate::eligibility::candidates;
use crate::eligibility::policy::{self, ENABLE_WRITES_WITHIN};
use crate::hooks::pre_promote::{self, Approved, PrePromoteState};
use crate::model::action::MysqlKind;
use crate::model::facts::IoThread;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::{DurabilityMode, Member, Vote};
use crate::model::results::Enabling;
use crate::model::snapshot::{Session, Versioned};
use crate::model::time::Moment;
use crate::model::timers::election::{FENCE_TIMEOUT, REQUESTED_VOTE_WAIT, VOTE_OVERDUE, VOTE_WAIT};
use crate::quorum::{self, Lock, Shortfall};
use crate::records::topology;

/// Where a member stands in the election, in order. Votes come and go, so every step determines the phase anew, and it
/// may be an earlier one than before.
pub(super) enum Phase<'a> {
    /// We are to override a paused lease, whose holder is not proven read-only. `None` means that the holder is not a
    /// member, and so cannot be fenced.
    FencingPausedPrimary(Option<PendingFence<'a>>),
    /// The failsafe may keep the old primary writable.
    FencingOldPrimary { name: &'a str, member: &'a Member },
    /// The local server may still commit.
    FencingLocalServer,
    /// The local server may still receive and acknowledge.
    StoppingIoThread,
    /// We hold a vote that is no longer valid.
    Withdrawing(Lock<'a>),
    /// We hold no vote.
    Voting(IoStopped),
    /// This other vote leads, or none is eligible.
    AwaitingLeader(Option<&'a Vote>),
    /// We lead, but the votes are not a quorum.
    AwaitingQuorum(Shortfall),
    /// This member is about to vote, and may have more transactions.
    AwaitingVoter(&'a str),
    /// No vote has these acknowledged transactions.
    BehindWatermark(GtidSet),
    /// In `async` mode, our lag exceeds `failover.max_lag`, or is unknown.
    TooFarBehind(Option<Duration>),
    /// Another candidate should lead, or our applier has failed.
    SetBack(Setback<'a>),
    /// The relay log has unapplied transactions.
    ApplyingRelayLog,
    /// Other votes have these transactions, which we lack.
    Fetching(RelayLogApplied, GtidSet),
    /// `hooks.pre_promote` has not finished.
    AwaitingHook,
    /// `hooks.pre_promote` has refused, for this reason.
    Vetoed(&'a Message),
    /// Every check has passed.
    Claiming(Won<'a>),
}

/// A remote fence that has yet to prove `member` read-only.
pub(super) struct PendingFence<'a> {
    pub(super) member: &'a Member,
    /// When the fence was first requested.
    pub(super) asked: Moment,
}

/// The evidence that the leader's claim takes.
pub(super) struct Won<'a> {
    pub(crate) pause: PauseChecked,
    pub(crate) mandate: Mandate<'a>,
    pub(crate) _caught_up: CaughtUp,
    pub(crate) _approved: Approved,
}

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

/// Evidence that the local server neither commits nor acknowledges, so that its received set is valid as a vote.
pub(super) struct IoStopped(());

/// Evidence that this member has exactly one vote, and that it is up to date.
pub(super) struct Voted(());

/// Evidence that this member's vote is the first eligible one.
pub(super) struct Leads(());

/// What entitles the leader to claim the role.
pub(super) enum Mandate<'a> {
    /// The votes are a quorum, and cover every transaction that is known to be acknowledged.
    Quorum(Quorum<'a>),
    /// An operator has waived the quorum with `promote --allow-data-loss`.
    Forced(Forced<'a>),
}

/// Evidence for [`Mandate::Quorum`].
pub(super) struct Quorum<'a>(&'a [Lock<'a>]);

/// Evidence for [`Mandate::Forced`].
pub(super) struct Forced<'a>(&'a [Lock<'a>]);

impl<'a> Mandate<'a> {
    /// Returns the votes that were counted. The claim must fail if one of them has changed.
    pub(super) fn votes(&self) -> &'a [Lock<'a>] {
        match self {
            Self::Quorum(Quorum(votes)) | Self::Forced(Forced(votes)) => votes,
        }
    }
}

/// Evidence that the local server has executed everything that it has received.
pub(super) struct RelayLogApplied(());

/// Evidence that the local server has executed every transaction of every vote. In a standby, its own vote may have
/// more, which stays in the relay log.
pub(super) struct CaughtUp(());

/// Checks that the old primary is fenced before a manual promotion overrides its paused lease. Only the target does.
///
/// This precedes stopping the IO threads, because commits that wait for semi-sync would block the fence. The fence is
/// repeated until a pending write-enable from the old primary's agent can no longer take effect.
pub(super) fn pause_checked<'a>(candidate: Candidate<'a>, election: &mut Election) -> Result<PauseChecked, Phase<'a>> {
    let Candidate { ctx, topology, .. } = candidate;
    let request = match policy::promotion_for_us(ctx) {
        Some(request) if policy::paused_lease(ctx) => &request.record,
        _ => return Ok(PauseChecked { overrides_lease: false }),
    };

    let overridden = PauseChecked { overrides_lease: true };
    if election.proven || election.waived_by.as_ref() == Some(&request.operation) {
        return Ok(overridden);
    }

    let old_primary = election.from.as_ref();
    let Some(member) = old_primary.and_then(|name| topology.record.members.get(name)) else {
        // Treat this like a failed fence. The lease may never end, so an operator must be able to override it.
        if request.force {
            return Ok(overridden);
        }
        return Err(Phase::FencingPausedPrimary(None));
    };

    let asked = *election.proving.get_or_insert(ctx.now);
    match ctx.attempts(MysqlKind::FenceRemote).since(asked).result() {
        Some(Ok(fenced_at)) => election.proven = fenced_at >= asked + ENABLE_WRITES_WITHIN,
        Some(Err(_)) if request.force => {
            election.waived_by = Some(request.operation.clone());
            return Ok(overridden);
        }
        Some(Err(_)) | None => {}
    }
    if !election.proven {
        return Err(Phase::FencingPausedPrimary(Some(PendingFence { member, asked })));
    }

    Ok(overridden)
}

/// Returns the phase that fences an old primary which the failsafe may keep writable. That happens while we still
/// acknowledge, so that in-flight commits can finish. It is tried once per election, and nothing relies on its success.
pub(super) fn unfenced_primary<'a>(candidate: Candidate<'a>, election: &mut Election) -> Option<Phase<'a>> {
    let Candidate { ctx, topology, .. } = candidate;
    let lease = &ctx.lease_node()?.record;
    let may_use_failsafe = !lease.released && lease.failsafe_window_ms > 0;
    if !may_use_failsafe || takeover::is_deposed(ctx) {
        return None;
    }

    let name = ctx.last_writer()?;
    if name == ctx.me() || name != lease.name {
        return None;
    }
    let member = topology.record.members.get(name)?;

    let asked = *election.remote_fence.get_or_insert(ctx.now);
    let fence_has_ended = ctx
        .attempts(MysqlKind::FenceRemote)
        .has_ended(asked, FENCE_TIMEOUT * 3 / 2);
    let is_receiving = ctx.channel().is_some_and(|channel| channel.io != IoThread::No);
    if fence_has_ended || !is_receiving {
        return None;
    }

    Some(Phase::FencingOldPrimary { name, member })
}

/// Checks that the local server neither commits nor acknowledges (`docs/internals/hazards.md#4-ack-after-vote`).
pub(super) fn io_stopped<'a>(candidate: Candidate<'a>, election: &Election) -> Result<IoStopped, Phase<'a>> {
    let Candidate { ctx, local, facts, .. } = candidate;

    // A writable server must not vote, because its later commits would be in no vote. That can happen if `master` was
    // deleted externally. If this incarnation was writable, commits may finish until our fence completes.
    if !facts.super_read_only || local.may_still_commit(ctx) {
        return Err(Phase::FencingLocalServer);
    }

    let is_stopped = facts.channel.as_ref().is_none_or(|channel| channel.io == IoThread::No);
    if !is_stopped && !state::is_fetching(candidate, election) {
        return Err(Phase::StoppingIoThread);
    }

    // A pending action that enables semi-sync starts the IO thread last, so a stopped thread proves nothing until that
    // action returns (`docs/internals/hazards.md#4-ack-after-vote`).
    if ctx.actions().enabling != Enabling::No {
        return Err(Phase::StoppingIoThread);
    }

    // The probe result must be recent. The IO thread may have started since a probe from before the election. A probe
    // from before the fence completed lacks the commits that the fence waited for, but the last writer's vote must
    // include them (`docs/internals/hazards.md#13-last-writer-lockout`).
    let is_probe_recent = ctx.facts_at() >= Some(election.noticed) && ctx.read_since_fence();
    if !is_probe_recent {
        return Err(Phase::StoppingIoThread);
    }

    Ok(IoStopped(()))
}

/// Checks that we hold exactly one vote, and that it is valid under the current `topology` version.
pub(super) fn voted(candidate: Candidate<'_>, stopped: IoStopped) -> Result<Voted, Phase<'_>> {
    let own_locks: Vec<Lock<'_>> = candidate.ctx.own_locks().collect();
    match own_locks[..] {
        [(_, lock)] if is_own_vote_valid(candidate, lock) => Ok(Voted(())),
        [outdated, ..] => Err(Phase::Withdrawing(outdated)),
        [] => Err(Phase::Voting(stopped)),
    }
}

/// Returns whether our vote in `lock` still describes this member.
fn is_own_vote_valid(candidate: Candidate<'_>, lock: &Versioned<Vote>) -> bool {
    let Candidate {
        ctx, facts, topology, ..
    } = candidate;
    let vote = &lock.record;

    // The vote must reflect our current eligibility and incarnation. A new incarnation may have less data
    // (`docs/internals/hazards.md#7-relay-log-loss`).
    let is_current = vote.topology_version == topology.version && vote.priority == candidate.priority();
    let is_same_incarnation = facts.data_incarnation() == vote.incarnation;

    // A no-op that the vote omits may have entered the watermark since.
    let own_gtids = facts.executed.of_server(&facts.server_uuid);
    let own_acknowledged = own_gtids.intersection(&topology::acknowledged(&topology.record, ctx));
    let is_complete = vote.received.contains(&own_acknowledged);

    // A previous session's lock will disappear.
    let is_from_this_session = matches!(ctx.view.snapshot.session, Session::Connected { id, .. } if id == lock.owner);

    is_current && is_same_incarnation && is_complete && is_from_this_session
}

/// Checks that our vote is the first eligible one.
pub(super) fn leads(candidate: Candidate<'_>, _: Voted) -> Result<Leads, Phase<'_>> {
    match quorum::leader(candidate.votes).map(|(_, lock)| &lock.record) {
        Some(leader) if leader.name == candidate.ctx.me() => Ok(Leads(())),
        leader => Err(Phase::AwaitingLeader(leader)),
    }
}

/// Checks that the votes are a quorum and cover all acknowledged transactions, unless an operator has waived that.
pub(super) fn mandate<'a>(
    candidate: Candidate<'a>,
    election: &mut Election,
    _: Leads,
) -> Result<Mandate<'a>, Phase<'a>> {
    let Candidate {
        ctx,
        facts,
        topology,
        votes,
        ..
    } = candidate;

    let request = policy::promotion_for_us(ctx);
    if request.is_some_and(|request| request.record.force) {
        await_likely_voters(candidate, election)?;
        election.take_lead(ctx.now);
        return Ok(Mandate::Forced(Forced(votes)));
    }

    quorum::check_current(ctx, votes).map_err(Phase::AwaitingQuorum)?;
    await_likely_voters(candidate, election)?;

    let mode = topology.record.durability.mode;
    let missing = topology::not_received(&topology.record, ctx, votes).subtract(&facts.received());
    if mode != DurabilityMode::Async && !missing.is_empty() {
        return Err(Phase::BehindWatermark(missing));
    }

    election.take_lead(ctx.now);
    if mode == DurabilityMode::Async && request.is_none() && ctx.standby().is_none() {
        check_lag(candidate, election)?;
    }
    Ok(Mandate::Quorum(Quorum(votes)))
}

/// Gives the other live candidates a moment to vote, since they may have more.
fn await_likely_voters<'a>(candidate: Candidate<'a>, election: &Election) -> Result<(), Phase<'a>> {
    let ctx = candidate.ctx;
    let mut deadline = election.noticed + VOTE_WAIT;
    if let Some(request) = policy::promotion_for_us(ctx) {
        let half_of_timeout = Duration::from_millis(request.record.timeout_ms) / 2;
        deadline = deadline.max(request.first_seen + REQUESTED_VOTE_WAIT.min(half_of_timeout));
    }
    if ctx.now >= deadline {
        return Ok(());
    }

    all_likely_voters_voted(candidate)
}

/// Checks that every member that is likely to vote has done so.
fn all_likely_voters_voted(candidate: Candidate<'_>) -> Result<(), Phase<'_>> {
    let ctx = candidate.ctx;
    for agent in ctx.others() {
        if !candidate.has_vote_of(&agent.name) && candidates::is_likely_voter(ctx, agent) {
            return Err(Phase::AwaitingVoter(&agent.name));
        }
    }
    Ok(())
}

/// In `async` mode, blocks automatic promotion if the lag is unknown or exceeds `failover.max_lag`.
///
/// This applies once the leader has caught up, which the claim requires. Otherwise it would permanently block a
/// returning last writer that has everything but voted later.
fn check_lag<'a>(candidate: Candidate<'a>, election: &Election) -> Result<(), Phase<'a>> {
    let Candidate { ctx, facts, .. } = candidate;
    let is_catching_up = !candidate.missing().is_empty() || candidate.has_unapplied();
    let last_writer_has_voted = ctx.last_writer().is_some_and(|name| candidate.has_vote_of(name));
    if is_catching_up || last_writer_has_voted {
        return Ok(());
    }

    let time_without_primary = ctx.facts_at().unwrap_or(ctx.now).since(election.noticed);
    let lag = facts.heartbeat_age.map(|age| age.saturating_sub(time_without_primary));
    if !policy::is_recent_enough(ctx, &facts.received(), lag, ctx.view.config.max_lag) {
        return Err(Phase::TooFarBehind(lag));
    }

    Ok(())
}

/// Checks that the local server has executed its relay log, and then every transaction of every vote.
pub(super) fn caught_up<'a>(candidate: Candidate<'a>, election: &Election) -> Result<CaughtUp, Phase<'a>> {
    if candidate.may_lead_with_failed_applier() {
        return Ok(CaughtUp(()));
    }
    if candidate.has_unapplied() {
        return Err(Phase::ApplyingRelayLog);
    }

    let missing = candidate.missing();
    if missing.is_empty() {
        return Ok(CaughtUp(()));
    }

    await_better_source(candidate, election)?;
    Err(Phase::Fetching(RelayLogApplied(()), missing))
}

/// Waits for the other replicas' votes before a fetch from the old primary begins. It may have lost its role to a bad
/// link. MySQL then needs seconds to stop the fetch, and cannot acknowledge the next primary's commits meanwhile.
fn await_better_source<'a>(candidate: Candidate<'a>, election: &Election) -> Result<(), Phase<'a>> {
    let ctx = candidate.ctx;
    let is_from_old_primary = candidate
        .source()
        .is_some_and(|(vote, _)| ctx.last_writer() == Some(&vote.name));
    let votes_are_overdue = ctx.now >= election.noticed + VOTE_OVERDUE;
    if !is_from_old_primary || election.fetching.is_some() || votes_are_overdue {
        return Ok(());
    }

    all_likely_voters_voted(candidate)
}

/// Checks the result of `hooks.pre_promote`.
pub(super) fn approved<'a>(candidate: Candidate<'a>, election: &Election) -> Result<Approved, Phase<'a>> {
    match pre_promote::for_election(candidate.ctx, election.noticed) {
        PrePromoteState::Approved(approved) => Ok(approved),
        PrePromoteState::Pending => Err(Phase::AwaitingHook),
        PrePromoteState::Refused(why) => Err(Phase::Vetoed(why)),
    }
}
