//! What a member remembers during an election, and what it knows in one step.

use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{candidates, policy, ranking};
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::backlog::Backlog;
use crate::model::facts::{Channel, IoThread, ServerFacts, has_data_conflict};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Phases, Role, Topology, Vote};
use crate::model::snapshot::Versioned;
use crate::model::time::{Moment, in_ms};
use crate::model::timers::election::STALL_TIME;
use crate::quorum::{self, Lock};
use crate::retry;
use std::collections::BTreeMap;

/// What a member remembers of an election: when things began, and what it has tried. The phase is not stored.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Election {
    /// When this agent noticed that there is no primary.
    pub(crate) noticed: Moment,
    /// Why there is no primary.
    pub(super) cause: Reason,
    /// The previous primary.
    pub(crate) from: Option<String>,
    /// Our turn as the leader. It ends when we yield.
    pub(super) lead: Option<Lead>,
    /// The latest attempt to claim `master`. It outlasts our lead, because it may still succeed after we yield.
    pub(crate) claim: Option<Claim>,
    /// When a fetch from another voter was last requested.
    pub(super) fetching: Option<Moment>,
    /// When we first requested the remote fence that proves the holder of a paused lease read-only.
    pub(super) proving: Option<Moment>,
    /// Whether that proof succeeded.
    pub(super) proven: bool,
    /// The id of the request that has waived that proof. A later request needs it again.
    pub(super) waived_by: Option<String>,
    /// The last time that we gave the other candidates a turn.
    pub(super) requeued: Option<Requeue>,
    /// The better voters that we yielded to, each with the sequence of the lock we withdrew.
    /// `None` for a voter that was ahead but not eligible.
    pub(super) yielded_to: BTreeMap<String, Option<i64>>,
    /// When we first requested the remote fence that precedes stopping the IO thread.
    pub(super) remote_fence: Option<Moment>,
}

impl Election {
    /// Joins the election for the vacancy that `cause` explains.
    pub(crate) fn new(ctx: &Context<'_>, cause: Reason) -> Self {
        let published = ctx.topology().and_then(|topology| topology.record.primary.as_deref());
        Self {
            noticed: ctx.now,
            cause,
            from: published.or(ctx.last_writer()).map(str::to_owned),
            lead: None,
            claim: None,
            fetching: None,
            proving: None,
            proven: false,
            waived_by: None,
            requeued: None,
            yielded_to: BTreeMap::new(),
            remote_fence: None,
        }
    }

    /// Returns when the election began, if this agent leads it with a quorum.
    pub(crate) fn leading(&self) -> Option<Moment> {
        self.led_at().map(|_| self.noticed)
    }

    /// Returns when this agent took the lead.
    pub(super) fn led_at(&self) -> Option<Moment> {
        self.lead.map(|lead| lead.since)
    }

    /// Begins our turn as the election leader, unless it has begun already.
    pub(super) fn take_lead(&mut self, now: Moment) {
        self.lead.get_or_insert(Lead {
            since: now,
            caught_up: None,
        });
    }

    /// Returns the durations of an election that has been won `now`, for the history record.
    pub(crate) fn durations(&self, now: Moment) -> Phases {
        let led_at = self.led_at().unwrap_or(self.noticed);
        let caught_up = self.lead.and_then(|lead| lead.caught_up).unwrap_or(led_at);
        Phases {
            elected: in_ms(led_at.since(self.noticed)),
            caught_up: in_ms(caught_up.since(led_at)),
            claimed: in_ms(now.since(caught_up)),
            ..Phases::default()
        }
    }

    /// Records a claim. An earlier one may yet succeed, so the longer waits apply. Returns the end of the wait.
    pub(super) fn record_claim(&mut self, mut claim: Claim) -> Moment {
        if let Some(earlier) = &self.claim {
            claim.wait_until = claim.wait_until.max(earlier.wait_until);
            claim.lease_over = claim.lease_over.max(earlier.lease_over);
            claim.released &= earlier.released;
        }

        let lead = self.lead.get_or_insert(Lead {
            since: self.noticed,
            caught_up: None,
        });
        lead.caught_up.get_or_insert(claim.at);

        let wait_until = claim.wait_until;
        self.claim = Some(claim);
        wait_until
    }
}

/// A turn as the leader with a quorum, or as the target of a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lead {
    since: Moment,
    /// When it first requested a claim.
    caught_up: Option<Moment>,
}

/// A move of our vote to the back of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Requeue {
    /// The lock that we withdrew. The move is incomplete while it exists, because a busy executor drops writes.
    pub(crate) lock: i64,
    pub(crate) at: Moment,
    /// How many other members were eligible to lead at that time.
    pub(crate) rivals: usize,
}

/// An attempt to claim `master`. The transaction checks the version of `lease`, so if it succeeds, the wait computed
/// from that version is correct. A later attempt computes its own wait.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claim {
    /// When the claim was requested.
    pub(crate) at: Moment,
    /// Until when the old primary may be writable under its lease or the failsafe. In the past for a released lease.
    pub(crate) wait_until: Moment,
    /// When the replaced lease expires. After that, its holder cannot enable writes again.
    pub(crate) lease_over: Moment,
    /// Whether the holder released the lease, which proves that its server is read-only or dead.
    pub(crate) released: bool,
    /// What this server had received, for the history record.
    pub(crate) received: GtidSet,
    /// The GTIDs known to be acknowledged by the last primary. Any that the winner lacks are lost.
    pub(crate) expected: GtidSet,
}

/// What a member that takes part in the election knows in this step. No rule has to handle the absence of these.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(crate) ctx: &'a Context<'a>,
    pub(crate) local: &'a LocalState,
    pub(crate) facts: &'a ServerFacts,
    pub(crate) topology: &'a Versioned<Topology>,
    /// The valid votes, lowest sequence first.
    pub(crate) votes: &'a [Lock<'a>],
}

impl<'a> Candidate<'a> {
    pub(super) fn has_vote_of(self, name: &str) -> bool {
        self.votes.iter().any(|(_, lock)| lock.record.name == name)
    }

    /// Returns the votes of the other members, lowest sequence first.
    pub(super) fn other_votes(self) -> impl Iterator<Item = &'a Vote> {
        let me = self.ctx.me();
        self.votes
            .iter()
            .map(|(_, lock)| &lock.record)
            .filter(move |vote| vote.name != me)
    }

    /// Returns the votes of the other eligible candidates.
    pub(super) fn rivals(self) -> impl Iterator<Item = &'a Vote> {
        self.other_votes().filter(|vote| vote.priority > 0)
    }

    /// Returns the GTIDs that the votes have and the local server has not received.
    pub(super) fn missing(self) -> GtidSet {
        quorum::received(self.votes).subtract(&self.facts.received())
    }

    /// Returns the vote and address of the member to fetch [`Self::missing`] from.
    pub(super) fn source(self) -> Option<(&'a Vote, &'a str)> {
        let (_, lock) = quorum::best_source(self.votes, self.ctx.me(), &self.missing())?;
        let vote = &lock.record;
        let member = self.topology.record.members.get(&vote.name)?;
        Some((vote, &member.address))
    }

    /// Returns the part of `required` that the local server has not executed.
    pub(super) fn backlog(self, required: &GtidSet) -> Backlog {
        let transactions = required.subtract(&self.facts.executed).count();
        Backlog {
            transactions,
            rate: self.ctx.view.server.apply_rate.per_second(),
        }
    }

    /// Returns the priority for this agent's vote, or 0 if it must not lead now.
    pub(super) fn priority(self) -> u32 {
        let Self { ctx, local, .. } = self;
        let configured = ctx.view.config.priority;

        // An operator's choice overrides the configured priority and the policy.
        if let Some(request) = policy::manual_promotion(ctx) {
            let is_target = request.record.to == ctx.me();

            // A comparison may have ended since the operator's command looked.
            let lacks_rows = candidates::data_obstacle(&ctx.view.snapshot, &self.topology.record, ctx.me()).is_some();
            let may_lead = is_target && (request.record.force || !lacks_rows);
            return if may_lead { configured.max(1) } else { 0 };
        }

        let is_barred = policy::promotion_blocker(ctx, &local.epochs).is_some()
            || ranking::deprioritized(ctx, &local.eligibility).is_some();
        if is_barred { 0 } else { configured }
    }

    /// Returns the sequence of our newest lock.
    pub(super) fn own_lock(self) -> Option<i64> {
        self.ctx.own_locks().last().map(|(sequence, _)| sequence)
    }

    /// Returns true if the relay log has unapplied transactions.
    pub(super) fn has_unapplied(self) -> bool {
        !self.facts.executed.contains(&self.facts.received())
    }

    /// Returns true if the relay log has unapplied transactions that no other voter has received.
    pub(super) fn has_unique_unapplied(self) -> bool {
        let mut available = self.facts.executed.clone();
        for vote in self.other_votes() {
            available = available.union(&vote.received);
        }

        !available.contains(&self.facts.received())
    }

    /// Returns true if this server may resume leading a standby although its applier has failed. It must have executed
    /// all that the other voters have, so that none could do better (`docs/internals/standby.md#the-relay-log`).
    pub(super) fn may_lead_with_failed_applier(self) -> bool {
        // A standby needs no quorum, so any other broken member could win before the healthy ones have voted.
        if self.ctx.last_writer() != Some(self.ctx.me()) {
            return false;
        }

        let Some((link, channel)) = self.ctx.standby().zip(self.facts.channel.as_ref()) else {
            return false;
        };
        if channel.sql_running || channel.sql_error.is_empty() || !self.has_unapplied() {
            return false;
        }

        let executed = &self.facts.executed;
        let has_final_set = link.final_set.as_ref().is_none_or(|set| executed.contains(set));
        has_final_set && self.other_votes().all(|vote| executed.contains(&vote.received))
    }

    /// Returns the error that the voter `name` reports, if its applier has stopped.
    pub(super) fn applier_error_of(self, name: &str) -> Option<String> {
        let channel = self.ctx.server_of(name)?.source.as_ref()?;
        if channel.sql_running {
            return None;
        }
        channel.error.clone()
    }

    /// Returns true if the applier has stalled, for example on a report's metadata lock or a backup's read lock.
    /// `StartApplier` kills such blockers, which would otherwise delay the failover indefinitely.
    pub(super) fn applier_is_stalled(self) -> bool {
        self.local.eligibility.progress.is_stalled(STALL_TIME) && !self.applier_started_since(self.ctx.now - STALL_TIME)
    }

    /// Returns true if a failed applier should be restarted: periodically, and at once after taking the lead at
    /// `led_at`. The error may be transient (lock timeout, full disk), and rule `RepairReplication` only retries when
    /// there is a primary. Data conflicts need an operator.
    pub(super) fn should_restart_applier(self, channel: &Channel, led_at: Option<Moment>) -> bool {
        if has_data_conflict(channel) {
            return false;
        }

        let one_delay_ago = self.ctx.now - retry::START_APPLIER.delay;
        let cutoff = led_at.map_or(one_delay_ago, |led_at| led_at.max(one_delay_ago));
        !self.applier_started_since(cutoff)
    }

    /// Returns true if an applier start was attempted since `since`.
    fn applier_started_since(self, since: Moment) -> bool {
        self.ctx.attempts(MysqlKind::StartApplier).returned_at() >= Some(since)
    }
}

/// Returns an outcome that holds the election at the current rule.
pub(super) fn wait(reason: Reason, text: impl Into<Message>) -> Outcome {
    Outcome::wait(Role::Replica, reason, text).urgent()
}

/// Stops the fetch of an election that another member has won. It may use the agent's own account and never compared
/// GTID sets, so it must not become regular replication.
pub(crate) fn stop_fetch(ctx: &Context<'_>, election: &Election) -> Option<Outcome> {
    if election.fetching.is_none() || !ctx.healthy() {
        return None;
    }
    if ctx.channel()?.io == IoThread::No {
        return None;
    }

    Some(wait(Reason::Repointing, "the election is over; stopping the fetch").mysql(MysqlAction::StopIo))
}

/// Returns true if the IO thread runs for a fetch that we, as the leader, still need. Otherwise rule `StopIoThread`
/// stops it.
///
/// MySQL resumes only at transaction boundaries, so stopping the thread discards the transaction in transit. Our vote
/// stays valid meanwhile: the source is a read-only voter, and we acknowledge nothing.
pub(super) fn is_fetching(candidate: Candidate<'_>, election: &Election) -> bool {
    let Candidate { ctx, facts, votes, .. } = candidate;
    if election.fetching.is_none() || facts.semi_sync.may_acknowledge() {
        return false;
    }
    let Some(channel) = &facts.channel else { return false };
    let Some((_, source_address)) = candidate.source() else {
        return false;
    };

    let is_leader = quorum::leader(votes).is_some_and(|(_, lock)| lock.record.name == ctx.me());
    is_leader && channel.io != IoThread::No && channel.source == source_address
}
