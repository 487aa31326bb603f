//! The election, from stopping the IO thread to voting (`docs/protocol.md#election`). The leader continues in
//! [`super::lead`]. Each rule leaves a state from which any other agent can continue.

use std::collections::BTreeMap;
use std::time::Duration;

use super::adoption::master_of;
use super::lead::{self, claim, held_up, is_fetching, starts_again};
use super::{describe_errant, incident, operator, outage, restart};
use crate::core::action::{Action, MysqlAction, Op, Path, Purpose, Record};
use crate::core::case::Case;
use crate::core::election::{self, Lock, Standing};
use crate::core::failsafe::{self, Growth};
use crate::core::gtid::GtidSet;
use crate::core::memory::LocalState;
use crate::core::outcome::{Outcome, Ruling, try_rule};
use crate::core::permission::{self, Permission};
use crate::core::reason::Reason;
use crate::core::records::{AgentRecord, MemberState, Progress, Role, ServerRecord, Topology, Vote};
use crate::core::rule::Rule;
use crate::core::time::Moment;
use crate::core::view::{Enabling, Health, IoThread, Seen, ServerFacts};
use crate::core::{changes, consent, fitness, no_ops};

/// Voting delay per position in the ranking.
const RANK_DELAY: Duration = Duration::from_millis(25);

/// How long a delayed replica keeps its delay, in case another voter has the same transactions.
const DELAY_STAYS: Duration = Duration::from_secs(2);

/// Timeout for a single wait on MySQL. The rule repeats it as needed.
pub(super) const SLICE: Duration = Duration::from_millis(500);

/// The role of a member in an election.
#[derive(Debug, Clone, PartialEq)]
pub struct Race {
    /// When this agent noticed that there is no primary.
    pub noticed: Moment,
    /// Why the election started.
    pub cause: Reason,
    /// The previous primary.
    pub from: Option<String>,
    /// When this agent became the leader with a quorum.
    pub led: Option<Moment>,
    /// The local received set at that time.
    pub received: GtidSet,
    /// When the local server had applied everything.
    pub caught_up: Option<Moment>,
    /// The GTIDs known to be acknowledged by the last primary. Any that the winner lacks are lost.
    pub expected: GtidSet,
    /// The latest attempt to claim `master`.
    pub claim: Option<Claim>,
    /// When a fetch from another voter was last requested.
    pub fetching: Option<Moment>,
    /// When we started to prove, before the claim, that the holder of a paused lease is read-only.
    pub proving: Option<Moment>,
    /// Whether that proof succeeded.
    pub proven: bool,
    /// The lock that we withdrew in order to requeue, and when. The requeue is incomplete while that lock exists,
    /// because a busy executor drops writes.
    pub requeued: Option<(i64, Moment)>,
    /// How many other members could have led at that time.
    pub rivals: usize,
    /// The voters with more transactions that we yielded to, each with the sequence of the lock we withdrew.
    /// `None` for a voter that was ahead but not eligible.
    pub yielded_to: BTreeMap<String, Option<i64>>,
    /// When we requested the remote fence that precedes stopping the IO thread.
    pub closing: Option<Moment>,
}

/// An attempt to claim `master`. The transaction checks the version of `lease`, so if it succeeds, the wait computed
/// from that version is correct. A later attempt computes its own wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// When the claim was requested.
    pub at: Moment,
    /// Until when the old primary may be writable under its lease or the failsafe. In the past for a released lease.
    pub wait_until: Moment,
    /// When the replaced lease expires. After that, its holder cannot enable writes again.
    pub lease_over: Moment,
    /// Whether the holder released the lease, which proves that its server is read-only or dead.
    pub released: bool,
}

impl Race {
    /// Joins the election for the vacancy that `cause` explains.
    #[must_use]
    pub fn new(case: &Case<'_>, cause: Reason) -> Self {
        let published = case.topology().and_then(|topology| topology.record.primary.as_deref());
        Self {
            noticed: case.now,
            cause,
            from: published.or(case.last_writer()).map(str::to_owned),
            led: None,
            received: GtidSet::new(),
            caught_up: None,
            expected: GtidSet::new(),
            claim: None,
            fetching: None,
            proving: None,
            proven: false,
            requeued: None,
            rivals: 0,
            yielded_to: BTreeMap::new(),
            closing: None,
        }
    }

    /// Returns when the election began, if this agent leads it with a quorum.
    #[must_use]
    pub fn leading(&self) -> Option<Moment> {
        self.led.map(|_| self.noticed)
    }
}

/// Handles the vacancies in which this member does not vote: a switchover, or a server that is unfit to.
pub fn step_without_vote(case: &Case<'_>, race: &mut Race, local: &mut LocalState, cause: Reason) -> Option<Ruling> {
    try_rule!(Rule::ClearPrimary, name_nobody(case, cause));
    try_rule!(Rule::AcceptHandover, take_handover(case, race, cause));
    try_rule!(Rule::ReclaimHandover, undo_handover(case, race, local));
    try_rule!(Rule::StartWithoutPrimary, restart::without_primary(case, &mut local.restart));
    try_rule!(Rule::Abstain, unfit(case));
    None
}

/// Votes, and claims the primary role if this member leads (`docs/protocol.md#election`).
pub fn step_election(case: &Case<'_>, race: &mut Race, local: &LocalState, cause: Reason) -> Option<Ruling> {
    try_rule!(Rule::FencePausedPrimary, operator::prove_fenced(case, race));
    try_rule!(Rule::FenceBeforeVoting, outage::close_first(case, race, cause));
    try_rule!(Rule::StopIoThread, freeze(case, race, local, cause));
    try_rule!(Rule::Vote, vote(case, race, local));
    try_rule!(Rule::AwaitLeader, another_leads(case, race, local));
    // From here on, this member is the leader.
    try_rule!(Rule::AwaitQuorum, lead::quorum(case, race));
    try_rule!(Rule::Yield, lead::give_way(case, race, local));
    try_rule!(Rule::ApplyRelayLog, lead::catch_up(case, local));
    try_rule!(Rule::Fetch, lead::fetch(case, race));
    try_rule!(Rule::AwaitHook, lead::permitted(case, race, local));
    try_rule!(Rule::Claim, lead::win(case, race));
    None
}

/// Stops the fetch of an election that another member has won. It may use the agent's own account and never compared
/// GTID sets, so it must not become regular replication.
pub fn stop_fetch(case: &Case<'_>, race: &Race) -> Option<Outcome> {
    race.fetching?;
    let channel = case.facts().filter(|_| case.healthy())?.channel.as_ref()?;
    let outcome = Outcome::wait(Role::Replica, Reason::Repointing, "the election is over; stopping the fetch");
    (channel.io != IoThread::No).then(|| outcome.mysql(MysqlAction::StopIo).urgent())
}

/// Returns the priority for this agent's vote, or 0 if it must not lead now.
#[must_use]
pub fn priority(case: &Case<'_>, local: &LocalState) -> u32 {
    let own = case.view.own.priority;
    match consent::by_hand(case) {
        Some(request) if request.record.to == case.me() => own.max(1),
        Some(_) => 0,
        None if consent::barred(case, &local.epochs).is_some()
            || fitness::steps_back(case, &local.eligibility).is_some() =>
        {
            0
        }
        None => own,
    }
}

/// Returns why there is no primary, or `None` if there is one.
pub fn vacancy(case: &Case<'_>, growth: &Growth) -> Option<Reason> {
    let topology = case.topology()?;
    let (since, _) = case.connected()?;
    if case.own_master().is_some() {
        return None;
    }
    let known = topology.record.primary.is_none() && case.lease_node().is_none_or(|lease| lease.record.released);
    let cause = match topology.record.reason {
        _ if !known => Reason::AgentLost,
        // The role was released for a manual promotion, which may have been abandoned. A winner that inherited this
        // reason would appear manually read-only and never enable writes.
        Reason::ReadOnlyByHand => Reason::PromotedByHand,
        reason => reason,
    };
    if case.view.ensemble.master.here().is_none() {
        return Some(cause);
    }
    // A ZooKeeper election resets session timeouts, so `master` can outlive the lease. The claim checks the lease
    // version, so a late renewal makes it fail.
    let settled = case.now >= since + patience(case, growth, 2) || fell_silent_early(case, growth);
    (case.now >= case.lease_over_at() && settled).then_some(cause)
}

/// Returns true if the lease has expired and the primary's writes stopped arriving in its first half.
///
/// The primary's host or network has then failed, perhaps with the ZooKeeper leader, and a grace period is pointless. A
/// primary that only lost ZooKeeper would have written until near the lease's end. False if we never saw it write.
fn fell_silent_early(case: &Case<'_>, growth: &Growth) -> bool {
    let Some((lease, ((_, granted), wrote))) = case.lease_node().zip(case.connected().zip(growth.grew())) else {
        return false;
    };
    let half = granted.saturating_sub(case.view.own.fencing_budget) / 2;
    case.now >= case.lease_over_at() && wrote <= lease.first_seen + half
}

/// Returns the grace period that the primary gets after we reconnect, before an election starts.
///
/// Under the failsafe it may still be writable, and stopping IO threads would block its commits. It then gets two call
/// timeouts, or a full lease TTL while its writes keep arriving.
fn patience(case: &Case<'_>, growth: &Growth, calls: u32) -> Duration {
    let own = &case.view.own;
    let failsafe = case.lease_node().is_some_and(|lease| lease.record.proof_ms > 0);
    let moment = own.renew_interval + own.op_timeout * if failsafe { 2 } else { calls };
    let lately = own.heartbeat_interval * 3;
    let writes = growth.grew().is_some_and(|grew| case.now.since(grew) <= lately);
    match case.connected() {
        Some((_, granted)) if failsafe && writes => moment.max(granted),
        _ => moment,
    }
}

/// After we reconnect, gives the primary time to recreate `master` before an election starts.
pub fn settle(case: &Case<'_>, growth: &Growth) -> Option<Outcome> {
    let (since, _) = case.connected()?;
    let released = case.lease_node().is_some_and(|lease| lease.record.released);
    let settled = case.now >= since + patience(case, growth, 1) || fell_silent_early(case, growth);
    if released || settled || case.last_writer() == Some(case.me()) {
        return None;
    }
    Some(
        Outcome::wait(
            Role::Replica,
            Reason::Settling,
            "just connected to ZooKeeper; giving the primary time to renew its lease",
        )
        .urgent(),
    )
}

/// The first agent that notices the loss of the primary clears `topology.primary` (`docs/protocol.md#guarantees`).
///
/// The transaction also creates and deletes `master`, so that the ZooKeeper leader confirms its absence. An
/// inconsistent ensemble member can lack a live primary's node yet have the current `topology` (ZOOKEEPER-4712,
/// observed). If the write is refused, we switch to another member.
pub fn name_nobody(case: &Case<'_>, cause: Reason) -> Option<Outcome> {
    let topology = case.topology()?;
    let lost = topology.record.primary.clone()?;
    let next = changes::without_primary(&topology.record, case, cause);
    let detail = format!("lost the primary of epoch {}", topology.record.epoch);
    let mut ops = match case.view.ensemble.master.here() {
        Some(_) => Vec::new(),
        None => nobody_is_master(case, topology.record.epoch),
    };
    ops.extend(case.lease_node().map(|lease| Op::Check(Path::Lease, lease.version)));
    ops.extend([Op::set_topology(next, topology.version), incident(case, cause, &lost, detail)]);
    Some(
        Outcome::wait(Role::Replica, cause, format!("lost the primary {lost}; publishing that there is no primary"))
            .write(Purpose::Members, ops)
            .urgent(),
    )
}

/// Returns operations that fail if `master` exists. They do not need a reachable MySQL server.
fn nobody_is_master(case: &Case<'_>, epoch: u64) -> Vec<Op> {
    let server_uuid = case.facts().map(|facts| facts.server_uuid.clone()).unwrap_or_default();
    let passing = master_of(&case.view.own, epoch, server_uuid);
    vec![Op::Create(Path::Master, Record::Master(passing)), Op::Delete(Path::Master, 0)]
}

/// Promotes a switchover target without an election, once it has applied the final set.
pub fn take_handover(case: &Case<'_>, race: &mut Race, cause: Reason) -> Option<Outcome> {
    let topology = case.topology()?;
    let handover = topology.record.handover.as_ref().filter(|handover| handover.to == case.me())?;
    if case.view.server.fenced_by_hand {
        return None; // fenced after the handover began; the old primary reclaims the role
    }
    if permission::held_until(topology, &handover.operation).is_none_or(|until| case.now >= until) || !case.healthy() {
        return None;
    }
    let facts = case.facts()?;
    let now = case.now;
    race.led.get_or_insert(now);
    race.received = handover.final_set.clone();
    // Anything outside the final set is errant, and a promotion would spread it to every member.
    let extra = facts.received().subtract(&handover.final_set).subtract(&no_ops::known(case));
    if !extra.is_empty() {
        let text = format!("switchover: this server cannot be promoted: {}", describe_errant(&extra));
        return Some(Outcome::wait(Role::Replica, Reason::Diverged, text).urgent());
    }
    if !facts.executed.contains(&handover.final_set) {
        let text = "switchover: applying the old primary's last transactions";
        let wait = MysqlAction::WaitApplied { set: handover.final_set.clone(), limit: SLICE };
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, text).mysql(wait).urgent());
    }
    // The hook has normally run already. An older primary does not wait for it, and reclaims the role on a refusal.
    match permission::of_switch(case, &handover.operation) {
        Permission::Given => {}
        Permission::Awaited => {
            let text = "switchover: waiting for hooks.pre_promote";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        Permission::Refused(why) => {
            let text = format!("switchover: hooks.pre_promote refused the promotion: {why}");
            return Some(Outcome::wait(Role::Replica, Reason::HookFailed, text).urgent());
        }
    }
    let outcome = claim(case, race, cause, &[])?;
    // Stop the IO thread in parallel with the claim, so that enabling writes need not wait for it.
    let receives = case.facts()?.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No);
    Some(if receives { outcome.mysql(MysqlAction::StopIo) } else { outcome })
}

/// After the deadline, the old primary resumes its role. It claims `master` before it enables writes
/// (`docs/hazards.md#19-abandoned-switchover`).
pub fn undo_handover(case: &Case<'_>, race: &mut Race, local: &LocalState) -> Option<Outcome> {
    let topology = case.topology()?;
    let handover = topology.record.handover.as_ref()?;
    let mine = local.switchover.source_of(handover).is_some();
    let request = case.view.ensemble.switchover.record();
    let released = request
        .is_some_and(|request| request.operation == handover.operation && request.progress == Progress::Released);
    if !mine
        || !released
        || !case.healthy()
        || case.view.server.fenced_by_hand
        || !case.facts()?.executed.contains(&handover.final_set)
    {
        return None;
    }
    race.cause = Reason::SwitchoverUndone;
    claim(case, race, Reason::SwitchoverUndone, &[])
}

/// Keeps this server out of the election if it is not a member, is unhealthy, has diverged or cannot be trusted.
pub fn unfit(case: &Case<'_>) -> Option<Outcome> {
    let (reason, text) = if case.member().is_none() {
        (Reason::NotMember, "not voting: this server is not a cluster member".to_owned())
    } else if case.exited() {
        (Reason::Unhealthy, format!("not voting: {}", restart::who_starts(case)))
    } else if !case.healthy() {
        (Reason::Unhealthy, format!("not voting: the local MySQL server is unavailable: {}", why_unhealthy(case)))
    } else if let Some(extra) = own_transactions(case) {
        (Reason::Diverged, format!("not voting: {}", describe_errant(&extra)))
    } else if let Some(why) = fitness::takes_no_part(case) {
        (Reason::NotTrusted, format!("not voting: {why}"))
    } else {
        return None;
    };
    let outcome = Outcome::wait(Role::Replica, reason, text).urgent();
    Some(match case.own_locks().next() {
        Some((sequence, lock)) => {
            outcome.write(Purpose::Withdraw, vec![Op::Delete(Path::Lock(sequence), lock.version)])
        }
        None => outcome,
    })
}

fn why_unhealthy<'a>(case: &Case<'a>) -> &'a str {
    match &case.view.server.health {
        Health::Failed { why, .. } | Health::Unreachable { why } | Health::Slow { why } => why,
        Health::Unknown | Health::Healthy | Health::Blocked { .. } => "no response yet",
    }
}

/// Returns the errant GTIDs that disqualify this server from the election.
///
/// There may be no comparison with a primary, if the agent restarted or the server returned too late. The leader still
/// must not fetch an earlier primary's unacknowledged commits. So everything is errant except the floor, the watermark,
/// no-ops, GTIDs with the last writer's UUID, announced heartbeat copies, and what the last writer's other replicas
/// also have. The last two cover copies that reached replicas before any watermark.
fn own_transactions(case: &Case<'_>) -> Option<GtidSet> {
    let compared = case.counting_against(&case.view.server.errant);
    if !compared.is_empty() {
        return Some(compared);
    }
    let topology = &case.topology()?.record;
    let floor = &topology.durability.floor;
    let writer = topology.members.get(case.last_writer()?)?;
    // Without a floor, the history from before adoption is unknown.
    if floor.is_empty() {
        return None;
    }
    let known = changes::acknowledged(topology, case).union(&no_ops::known(case));
    let extra = case.facts()?.received().subtract(&known).of_others(&writer.server_uuid);
    let everyone = case.view.ensemble.agents.values().filter_map(|agent| agent.record.server.as_ref());
    let extra = everyone.fold(extra, |extra, has| extra.subtract(&has.given));
    let followers = case.others().filter(|agent| changes::follows(agent, &writer.server_uuid));
    let extra =
        followers.filter_map(|agent| agent.server.as_ref()).fold(extra, |extra, has| extra.subtract(&has.received()));
    (!extra.is_empty()).then_some(extra)
}

/// Stops receiving and acknowledging. Only then is the received set valid as a vote
/// (`docs/hazards.md#4-ack-after-vote`).
pub fn freeze(case: &Case<'_>, race: &Race, local: &LocalState, cause: Reason) -> Option<Outcome> {
    let facts = case.facts()?;
    // A writable server must not vote, because its later commits would be in no vote. That can happen if `master` was
    // deleted externally. If this incarnation was writable, commits may finish until our fence completes.
    if !facts.super_read_only || local.may_still_commit(case) {
        let text = "no primary; fencing this server before voting, because it may still commit";
        return Some(Outcome::wait(Role::Replica, cause, text).act(Action::Fence(cause)).urgent());
    }
    let channel = facts.channel.as_ref();
    let stopped = channel.is_none_or(|channel| channel.io == IoThread::No);
    // The probe result must be recent. The IO thread may have started since a probe from before the election. A probe
    // from before the fence completed lacks the commits that the fence waited for, but the last writer's vote must
    // include them (`docs/hazards.md#13-last-writer-lockout`). A pending action that enables semi-sync starts the IO
    // thread last, so a stopped thread proves nothing until that action returns (`docs/hazards.md#4-ack-after-vote`).
    let settled = case.view.server.enabling == Enabling::No;
    let fetching = is_fetching(case, race);
    if (stopped || fetching) && settled && case.facts_at()? >= race.noticed && case.read_since_fence() {
        return None;
    }
    Some(
        Outcome::wait(Role::Replica, Reason::Racing, "no primary; stopping the IO thread")
            .mysql(MysqlAction::StopIo)
            .urgent(),
    )
}

/// Casts one vote under the current `topology` version, and withdraws outdated ones.
pub fn vote(case: &Case<'_>, race: &Race, local: &LocalState) -> Option<Outcome> {
    let topology = case.topology()?;
    let mut own: Vec<Lock<'_>> = case.own_locks().collect();
    let priority = priority(case, local);
    let valid = |lock: &Seen<Vote>| {
        let vote = &lock.record;
        // The vote must reflect our current eligibility and incarnation. A new incarnation may have less data
        // (`docs/hazards.md#7-relay-log-loss`).
        let lives = case.facts().is_none_or(|facts| facts.life() == vote.incarnation);
        vote.topology_version == topology.version && vote.priority == priority && lives && is_ours(case, lock)
    };
    if own.last().is_some_and(|(_, lock)| valid(lock)) {
        own.pop();
    } else {
        let facts = case.facts()?;
        let (voted, _) = counted(case)?;
        let rank = rank(case, facts);
        // The delay only orders the votes, so it ends once the higher-ranked members have voted.
        let all_ahead_voted = u32::try_from(voted.len()).is_ok_and(|voted| voted >= rank);
        if own.is_empty() && !all_ahead_voted && case.now < race.noticed + RANK_DELAY * rank {
            let text = "waiting briefly for a higher-ranked replica to vote first";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        if own.is_empty() {
            return Some(
                Outcome::wait(Role::Replica, Reason::Racing, "voting in the election")
                    .write(Purpose::Vote, vote_ops(case, local)?)
                    .urgent(),
            );
        }
    }
    let (sequence, lock) = own.first()?;
    let ops = vec![Op::Delete(Path::Lock(*sequence), lock.version)];
    Some(
        Outcome::wait(Role::Replica, Reason::Racing, "withdrawing an outdated vote")
            .write(Purpose::Withdraw, ops)
            .urgent(),
    )
}

/// Returns true if our current session owns the lock. A previous session's lock will disappear.
fn is_ours(case: &Case<'_>, lock: &Seen<Vote>) -> bool {
    matches!(case.view.ensemble.session, crate::core::view::Session::Connected { id, .. } if id == lock.owner)
}

fn own_vote(case: &Case<'_>, local: &LocalState, facts: &ServerFacts, priority: u32) -> Option<Vote> {
    Some(Vote {
        name: case.me().to_owned(),
        received: facts.received(),
        priority,
        topology_version: case.topology()?.version,
        incarnation: facts.life(),
        frozen: true,
        frozen_ms: failsafe::milliseconds(failsafe::frozen_for(case, &local.receiver)),
    })
}

fn rank(case: &Case<'_>, facts: &ServerFacts) -> u32 {
    let no_ops = no_ops::known(case);
    let others: Vec<Standing<'_>> = case
        .others()
        .filter(|agent| is_candidate(case, agent))
        .filter_map(|agent| Standing::of(agent, &no_ops))
        .collect();
    let published = case.agent(case.me()).and_then(|agent| agent.server.as_ref());
    // Compare published sets. Using a fresher local one would make every agent rank itself first.
    let received = published.map_or_else(|| facts.received(), ServerRecord::received).subtract(&no_ops);
    election::rank(&Standing { name: case.me(), priority: case.view.own.priority, received }, &others)
}

/// Returns true if this agent is likely to vote. `topology` marks a lost primary `NA` before its own record changes.
pub(super) fn is_candidate(case: &Case<'_>, agent: &AgentRecord) -> bool {
    let member = case.topology().and_then(|topology| topology.record.members.get(&agent.name));
    member.is_some_and(|member| member.state != MemberState::Na) && fitness::can_vote(case, agent)
}

/// Returns the currently valid votes, and `topology`.
pub(super) fn counted<'a>(case: &Case<'a>) -> Option<(Vec<Lock<'a>>, &'a Seen<Topology>)> {
    let topology = case.topology()?;
    let locks = case.view.ensemble.locks.iter().map(|(sequence, lock)| (*sequence, lock));
    Some((election::counted(locks, topology.version), topology))
}

/// Applies [`election::quorum_missing`] with the effective durability settings. `None` without a `topology`.
pub fn votes_missing(case: &Case<'_>, counted: &[Lock<'_>]) -> Option<String> {
    election::quorum_missing(counted, &case.counted_by()?, case.last_writer())
}

/// Creates our lock, conditional on the records that the decision was based on. Otherwise a delayed vote could arrive
/// after the primary has renewed its lease and re-enabled writes. That does not rewrite `topology`, so the vote would
/// count although this member has resumed acknowledging (`docs/hazards.md#3-stale-votes`).
pub(super) fn vote_ops(case: &Case<'_>, local: &LocalState) -> Option<Vec<Op>> {
    let vote = own_vote(case, local, case.facts()?, priority(case, local))?;
    let mut ops = vec![Op::Check(Path::Topology, case.topology()?.version)];
    ops.extend(case.lease_node().map(|lease| Op::Check(Path::Lease, lease.version)));
    ops.push(Op::Create(Path::NewLock, Record::Vote(vote)));
    Some(ops)
}

/// Waits while another candidate leads, and applies the relay log so that the leader can fetch from our binlog.
///
/// The applier may be stopped after a restart or by an operator. The leader would then wait forever for transactions
/// that are only in our relay log. Applying receives nothing new, so the vote stays valid.
pub fn another_leads(case: &Case<'_>, race: &Race, local: &LocalState) -> Option<Outcome> {
    let (counted, _) = counted(case)?;
    let leader = election::leader(&counted);
    let text = match leader {
        Some((_, lock)) if lock.record.name == case.me() => return None,
        Some((_, lock)) => format!("{} leads the election", lock.record.name),
        None => match fitness::steps_back(case, &local.eligibility) {
            Some(why) => format!("no eligible candidate; this server cannot be promoted: {why}"),
            None => "no eligible candidate (failover.priority 0)".to_owned(),
        },
    };
    // Kill blocking sessions, such as a backup, only if that can lead to a promotion.
    let may_end = || {
        let forced = consent::by_hand(case).is_some_and(|request| request.record.force);
        forced || votes_missing(case, &counted).is_none()
    };
    let reason = match leader {
        Some(_) => Reason::AnotherLeads,
        None if fitness::steps_back(case, &local.eligibility).is_some() => Reason::NotTrusted,
        None => Reason::NeverPromoted,
    };
    let outcome = Outcome::wait(Role::Replica, reason, text).urgent();
    Some(if leader.is_some() && case.now >= race.noticed + DELAY_STAYS && holds_alone_with_delay(case, &counted) {
        outcome.mysql(MysqlAction::LiftDelay)
    } else if has_idle_applier(case) || (has_unapplied(case) && held_up(case, local) && may_end()) {
        outcome.mysql(MysqlAction::StartApplier)
    } else {
        outcome
    })
}

/// Returns true if this is a delayed replica with unapplied transactions that no other voter has. The leader's fetch,
/// and so the outage, would last for the whole delay.
fn holds_alone_with_delay(case: &Case<'_>, counted: &[Lock<'_>]) -> bool {
    let channel = case.facts().and_then(|facts| facts.channel.as_ref());
    channel.is_some_and(|channel| !channel.delay.is_zero()) && holds_unapplied_alone(case, counted)
}

/// Returns true if our relay log holds unapplied transactions that no other voter has received.
pub(super) fn holds_unapplied_alone(case: &Case<'_>, counted: &[Lock<'_>]) -> bool {
    let Some(facts) = case.facts() else { return false };
    let others = counted.iter().filter(|(_, lock)| lock.record.name != case.me());
    let elsewhere = others.fold(facts.executed.clone(), |all, (_, lock)| all.union(&lock.record.received));
    !elsewhere.contains(&facts.received())
}

/// Returns true if the applier is stopped with work left and should be started. Data conflicts need an operator.
fn has_idle_applier(case: &Case<'_>) -> bool {
    let channel = case.facts().and_then(|facts| facts.channel.as_ref());
    let idle = channel.is_some_and(|channel| {
        !channel.sql_running && (channel.sql_error.is_empty() || starts_again(case, channel, None))
    });
    idle && has_unapplied(case)
}

fn has_unapplied(case: &Case<'_>) -> bool {
    case.facts().is_some_and(|facts| !facts.executed.contains(&facts.received()))
}
