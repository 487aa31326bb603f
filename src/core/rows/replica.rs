//! Rules for a replica while another agent holds `master`: replicate from it, or report why not.

use std::time::Duration;

use super::rejoin::{rebuild, rejoin_on_request};
use super::repair::{self, Repair, data_differ};
use super::switchover::Switchover;
use super::{describe_errant, durability, heartbeats, incident, join, outage, plugins, restart, with_hint};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose};
use crate::core::case::Case;
use crate::core::gtid::GtidSet;
use crate::core::memory::LocalState;
use crate::core::outcome::{Outcome, Ruling, try_rule};
use crate::core::reason::Reason;
use crate::core::records::{Handover, Master, Member, MemberState, Progress, Role};
use crate::core::rejoin::{self, Policy};
use crate::core::rule::Rule;
use crate::core::time::Moment;
use crate::core::view::{Channel, Health, IoThread, ServerFacts};
use crate::core::{changes, no_ops, permission};

/// Delay before a failed attempt is retried.
const RETRY: Duration = Duration::from_secs(1);

/// How long the old primary in a switchover waits for its record to be published before it connects without semi-sync.
const SAYS_SO: Duration = Duration::from_millis(200);

/// How often a rejected replica retries with the configured password.
const REFUSED_AGAIN: Duration = Duration::from_secs(5);

/// Delay before a failed change of replication account is retried.
const ACCOUNT_AGAIN: Duration = Duration::from_secs(60);

/// How often a diverged server is compared again.
const COMPARE_AGAIN: Duration = Duration::from_secs(10);

/// How long the incident for a diverged server waits for the binlog scan.
const EXAMINED_WITHIN: Duration = Duration::from_secs(10);

/// The role of a member that replicates, or waits for a primary to replicate from.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Replica {
    /// The last attempt to change the replication source.
    pub follow: Option<FollowAttempt>,
    /// The replication repair in progress.
    pub repair: Option<Repair>,
    /// The check of possibly errant transactions against the primary.
    pub compared: Option<Compared>,
    /// When `rejoin` started to change this server's source to the primary.
    pub rejoining: Option<Moment>,
    /// When this replica last tried to commit its no-ops on the primary.
    pub reconciled_at: Option<Moment>,
}

/// An attempt to change the replication source.
#[derive(Debug, Clone, PartialEq)]
pub struct FollowAttempt {
    /// The new source.
    pub source: String,
    /// The local server's incarnation.
    pub incarnation: String,
    /// When the attempt was requested.
    pub at: Moment,
    /// Whether replication has been seen running since. A busy executor may have dropped the request.
    pub ran: bool,
}

impl FollowAttempt {
    /// Returns whether replication from `source` was seen running in this incarnation.
    #[must_use]
    pub fn ran_from(&self, source: &str, life: &str) -> bool {
        self.ran && self.source == source && self.incarnation == life
    }
}

/// A check of transactions that the primary was not known to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compared {
    /// The GTIDs to check.
    pub extra: GtidSet,
    /// When the comparison was first requested.
    pub asked: Moment,
    /// When it completed.
    pub ended: Option<Moment>,
}

/// Errant transactions on the local server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diverged {
    /// The errant GTIDs.
    pub extra: GtidSet,
    /// When they were detected.
    pub since: Moment,
    /// Whether the incident for this set has been written.
    pub told: bool,
}

/// Replicates from `primary`, or reports why not.
pub fn step_replica(
    case: &Case<'_>,
    replica: &mut Replica,
    local: &mut LocalState,
    primary: &Master,
) -> Option<Ruling> {
    try_rule!(Rule::LeaveElection, end_clients(case, &mut local.switchover).or_else(|| withdraw(case)));
    try_rule!(Rule::StartAsReplica, restart::beside_primary(case, &mut local.restart));
    try_rule!(Rule::ReplicaUnavailable, unhealthy(case));
    try_rule!(Rule::ProbePrimary, outage::early(case, replica, local));
    try_rule!(Rule::StartClone, rebuild(case, local));
    try_rule!(Rule::DisableAcks, durability::acknowledge_no_more(case));
    try_rule!(Rule::CopyHeartbeats, heartbeats::give(case, local, primary));
    try_rule!(Rule::Rejoin, rejoin_on_request(case, replica, local, primary));
    try_rule!(Rule::NonMember, stranger(case, primary));
    try_rule!(Rule::Diverged, diverged(case, replica, local, primary));
    try_rule!(Rule::CompareGtids, compare(case, replica, primary));
    try_rule!(Rule::AwaitRejoin, left_alone(case, replica, local, primary));
    try_rule!(Rule::RepairReplication, repair::repair(case, replica, local, primary));
    try_rule!(Rule::ChangeSource, repoint(case, replica, local, primary));
    try_rule!(Rule::ReconcileAcks, durability::acknowledge(case));
    try_rule!(Rule::ReplicationBroken, broken(case, replica, primary));
    try_rule!(Rule::SteadyReplica, following(case, replica, local, primary));
    None
}

/// Returns the handover to another member that delays the election, until its hold expires on our clock.
#[must_use]
pub fn pending_handover<'a>(case: &Case<'a>, switchover: &Switchover) -> Option<&'a Handover> {
    let topology = case.topology()?;
    let handover = topology.record.handover.as_ref()?;
    let until = match switchover.source_of(handover) {
        Some(switch) => switch.deadline,
        None => permission::held_until(topology, &handover.operation)?,
    };
    (handover.to != case.me() && case.now < until).then_some(handover)
}

/// Waits for the target of a switchover to take over, and connects to it early.
pub fn await_handover(case: &Case<'_>, replica: &mut Replica, local: &LocalState, handover: &Handover) -> Outcome {
    let text = format!("switchover: waiting for {} to take over", handover.to);
    let outcome = Outcome::wait(Role::Replica, Reason::HeldBack, text).urgent();
    match follow_target(case, replica, local, handover) {
        Some(follow) => outcome.mysql(follow),
        None => outcome,
    }
}

/// Removes our lock from a finished election. A member may replicate and acknowledge again only once its lock is known
/// to be gone (`docs/hazards.md#3-stale-votes`).
pub fn withdraw(case: &Case<'_>) -> Option<Outcome> {
    let (sequence, lock) = case.own_locks().next()?;
    let ops = vec![Op::Delete(Path::Lock(sequence), lock.version)];
    Some(
        Outcome::wait(Role::Replica, Reason::Repointing, "the election is over; withdrawing this server's vote")
            .write(Purpose::Withdraw, ops)
            .urgent(),
    )
}

/// Disconnects the old primary's clients after a switchover. Repeats until it runs, since a busy executor drops
/// actions.
fn end_clients(case: &Case<'_>, switchover: &mut Switchover) -> Option<Outcome> {
    let asked = switchover.clients_to_end.filter(|_| case.healthy())?;
    if case.view.server.came_of(MysqlKind::EndClientConnections, asked).is_some() {
        switchover.clients_to_end = None;
        return None;
    }
    let text = "switchover: closing client connections on the old primary";
    Some(Outcome::wait(Role::Replica, Reason::Switchover, text).mysql(MysqlAction::EndClientConnections).urgent())
}

/// Reports that the local server is down or not responding.
pub fn unhealthy(case: &Case<'_>) -> Option<Outcome> {
    let text = match &case.view.server.health {
        _ if case.exited() => restart::who_starts(case),
        Health::Failed { why, .. } | Health::Unreachable { why } => why.clone(),
        _ if case.healthy() => return None,
        _ => "waiting for the first response from the local MySQL server".to_owned(),
    };
    Some(Outcome::wait(Role::Replica, Reason::Unhealthy, text))
}

/// Leaves a server that is not a member unchanged, and reports how it can join.
pub fn stranger(case: &Case<'_>, primary: &Master) -> Option<Outcome> {
    if case.member().is_some() {
        return None;
    }
    let receives = |channel: &Channel| channel.source == primary.address && channel.io != IoThread::No;
    let recorded = case.topology()?.record.members.contains_key(case.me());
    let who = match recorded {
        true => "this server's server_uuid has changed (new data directory or lost auto.cnf)",
        false => "this server is not a cluster member",
    };
    let text = if case.facts()?.channel.as_ref().is_some_and(receives) {
        format!("{who}; waiting for its source {} to add it", primary.name)
    } else {
        format!(
            "{who}; hint: run 'mysql-ha-agent rejoin' on {} to replicate from {} ({}), or 'rejoin --clone' \
             if data is missing",
            case.me(),
            primary.name,
            primary.address
        )
    };
    Some(Outcome::wait(Role::Replica, Reason::NotMember, text))
}

/// Starts replication from `primary`, with semi-sync if this member may acknowledge.
pub(super) fn follow(
    case: &Case<'_>,
    replica: &mut Replica,
    primary: &Master,
    reason: Reason,
    text: String,
) -> Outcome {
    let incarnation = case.facts().map(|facts| facts.incarnation.clone()).unwrap_or_default();
    replica.follow = Some(FollowAttempt { source: primary.address.clone(), incarnation, at: case.now, ran: false });
    Outcome::wait(Role::Replica, reason, text).mysql(to_follow(case, primary)).urgent()
}

fn to_follow(case: &Case<'_>, primary: &Master) -> MysqlAction {
    MysqlAction::Follow {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
        acknowledge: durability::may(case) && durability::said_so(case),
    }
}

/// Returns whether a recent attempt must be resubmitted, or `None` if there was none. A busy executor drops actions,
/// and commits may be waiting for this one.
fn lately(case: &Case<'_>, replica: &Replica, source: &str, kind: MysqlKind) -> Option<bool> {
    let attempt = replica.follow.as_ref().filter(|attempt| attempt.source == source)?;
    (case.now.since(attempt.at) < RETRY).then(|| case.view.server.came_of(kind, attempt.at).is_none())
}

/// Returns the action that changes our source to a switchover target before its promotion, if appropriate. The target's
/// first write is then acknowledged without delay.
///
/// The old primary does this only if there are too few other replicas. Otherwise it waits until the new primary is
/// published (see [`repoint`]), because creating its channel takes as long as the rest of the switchover.
///
/// This is safe: this server has no vote outstanding (`docs/hazards.md#3-stale-votes`), the old primary is read-only
/// with a final GTID set, and the target writes nothing before it holds `master`. If the target never claims the role,
/// the switchover is undone or an election starts. Then [`repoint`] changes the source, or the election stops the IO
/// thread, as usual.
pub(super) fn follow_target(
    case: &Case<'_>,
    replica: &mut Replica,
    local: &LocalState,
    handover: &Handover,
) -> Option<MysqlAction> {
    let target = case.topology()?.record.members.get(&handover.to)?;
    let facts = case.facts().filter(|_| case.healthy() && case.view.server.errant.is_empty())?;
    let gives = local.switchover.source_of(handover).is_some();
    if gives && enough_others(case, &handover.to) {
        return None;
    }
    // Skip a replica's stopped channel, which is deliberate or broken. The old primary's is only a leftover. A server
    // with more than the final set needs the regular errant transaction check.
    let runs = match &facts.channel {
        Some(channel) if channel.source == target.address && channel.io != IoThread::No => return None,
        Some(channel) => gives || (channel.io != IoThread::No && channel.sql_running && channel.auto_position),
        None => gives,
    };
    let lately = lately(case, replica, &target.address, MysqlKind::FollowTarget);
    let waits = lately == Some(false) || (gives && says_so_soon(case));
    if !runs || waits || case.own_locks().next().is_some() || !handover.final_set.contains(&facts.received()) {
        return None;
    }
    if lately.is_none() {
        replica.follow = Some(FollowAttempt {
            source: target.address.clone(),
            incarnation: facts.incarnation.clone(),
            at: case.now,
            ran: false,
        });
    }
    Some(MysqlAction::FollowTarget {
        address: target.address.clone(),
        server_uuid: target.server_uuid.clone(),
        final_set: handover.final_set.clone(),
        acknowledge: durability::may(case) && durability::said_so(case),
    })
}

/// Returns true while the record that announces our semi-sync is being published.
///
/// Connecting earlier would need an IO thread restart, which delays the first commits. With two nodes that takes 1 s,
/// because source-side semi-sync is disabled first (3 of 10 switchovers on 9.7).
fn says_so_soon(case: &Case<'_>) -> bool {
    let soon = case.topology().is_some_and(|topology| case.now < topology.first_seen + SAYS_SO);
    soon && durability::may(case) && !durability::said_so(case)
}

/// Whether enough servers besides us can acknowledge the first write of `primary`.
fn enough_others(case: &Case<'_>, primary: &str) -> bool {
    let Some(topology) = case.topology() else { return false };
    let readable = |(name, member): (&String, &Member)| {
        member.state == MemberState::Read && name != primary && name != case.me() && case.agent(name).is_some()
    };
    topology.record.durability.is_enough(topology.record.members.iter().filter(|member| readable(*member)).count())
}

/// Returns true if the next attempt to start replication is due.
pub(super) fn rested(case: &Case<'_>, replica: &Replica, primary: &Master) -> bool {
    last_attempt_age(case, replica, primary).is_none_or(|age| age > RETRY)
}

fn last_attempt_age(case: &Case<'_>, replica: &Replica, primary: &Master) -> Option<Duration> {
    let attempt = replica.follow.as_ref().filter(|attempt| attempt.source == primary.address)?;
    Some(case.now.since(attempt.at))
}

/// Reports errant transactions and keeps the server read-only. Repeats the comparison periodically.
pub fn diverged(case: &Case<'_>, replica: &mut Replica, local: &mut LocalState, primary: &Master) -> Option<Outcome> {
    let errant = &case.view.server.errant;
    if errant.is_empty() {
        return None;
    }
    let examined = case.view.server.examined.as_ref().filter(|examined| examined.extra == *errant);
    let known = examined.map(|examined| format!("; {}", examined.text())).unwrap_or_default();
    let holds = format!("{} not on {}{known}", describe_errant(errant), primary.name);
    let waits =
        rejoin::wanted(case).filter(|wanted| !wanted.by_hand).and_then(|wanted| rejoin::hindered(case, &wanted));
    let waits = waits.map(|why| format!("; rejoin.policy cannot rebuild it now: {why}")).unwrap_or_default();
    let channel = case.facts().and_then(|facts| facts.channel.as_ref());
    let stopped = channel.filter(|channel| !channel.sql_running && channel.sql_errno != 0);
    let applier = stopped.map(|channel| format!("the applier stopped with error {}; ", channel.sql_errno));
    let text = with_hint(
        &join(&holds, &format!("{}this server cannot be promoted{waits}", applier.unwrap_or_default())),
        &format!("run 'mysql-ha-agent rejoin --clone' on {0}, which deletes all data on {0}", case.me()),
    );
    let manual = case.view.own.rejoin == Policy::Manual;
    let due = !manual && last_attempt_age(case, replica, primary).is_none_or(|age| age > COMPARE_AGAIN);
    let outcome = if due {
        follow(case, replica, primary, Reason::Diverged, text)
    } else {
        Outcome::wait(Role::Replica, Reason::Diverged, text)
    };
    Some(match tells_of(case, &mut local.diverged, examined.is_some()) {
        true => outcome.write(Purpose::Incident, vec![incident(case, Reason::Diverged, case.me(), holds)]),
        false => outcome,
    })
}

/// Checks a running replica for transactions that the primary has not published, such as a write between two probes or
/// before an agent restart.
///
/// This precedes enabling semi-sync, since a diverged member cannot vote. The published set may be stale, for example
/// after an operator injects an empty transaction, so we query the primary directly.
pub fn compare(case: &Case<'_>, replica: &mut Replica, primary: &Master) -> Option<Outcome> {
    // Changing the source includes its own comparison.
    let replicates = case.facts().is_some_and(|facts| case.healthy() && !wants_follow(facts, primary));
    let extra = changes::held_beyond_published(case).filter(|extra| replicates && !extra.is_empty());
    let Some(extra) = extra else {
        replica.compared = None;
        return None;
    };
    let rested = |known: &Compared| known.ended.is_some_and(|ended| case.now.since(ended) > COMPARE_AGAIN);
    let known = replica.compared.take().filter(|known| known.extra == extra && !rested(known));
    let mut known = known.unwrap_or_else(|| Compared { extra: extra.clone(), asked: case.now, ended: None });
    let came = || case.view.server.came_of(MysqlKind::Compare, known.asked);
    known.ended = known.ended.or_else(|| Some(came()?.unwrap_or_else(|failure| failure.at)));
    let ended = replica.compared.insert(known).ended;
    let text = format!("checking whether {} also has {extra}", primary.name);
    let compare = MysqlAction::Compare { address: primary.address.clone(), server_uuid: primary.server_uuid.clone() };
    ended.is_none().then(|| Outcome::wait(Role::Replica, Reason::Following, text).mysql(compare))
}

/// Under `rejoin.policy: manual`, makes a returning server wait for `rejoin`. Running replicas, and the old primary
/// after a switchover, still change their source automatically.
pub fn left_alone(case: &Case<'_>, replica: &Replica, local: &LocalState, primary: &Master) -> Option<Outcome> {
    let facts = case.facts()?;
    if case.view.own.rejoin != Policy::Manual || !wants_follow(facts, primary) || local.may_still_commit(case) {
        return None;
    }
    let ran = replica.follow.as_ref().is_some_and(|attempt| attempt.ran && attempt.incarnation == facts.incarnation);
    let runs = facts.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No || channel.sql_running);
    let switched = case.view.server.fenced == Some(Reason::Switchover) || local.switchover.switch.is_some();
    if ran || runs || switched {
        return None;
    }
    let text = format!(
        "replication is stopped and rejoin.policy is manual; hint: run 'mysql-ha-agent rejoin' to replicate from {}",
        primary.name
    );
    Some(Outcome::wait(Role::Replica, Reason::WaitingForRejoin, text))
}

/// Returns true if the divergence incident is due. It is written once per errant set, after the binlog scan finishes or
/// times out.
pub(super) fn tells_of(case: &Case<'_>, last: &mut Option<Diverged>, examined: bool) -> bool {
    let errant = &case.view.server.errant;
    let fresh = Diverged { extra: errant.clone(), since: case.now, told: false };
    let known = last.take().filter(|known| known.extra == *errant).unwrap_or(fresh);
    let tells = !known.told && (examined || case.now.since(known.since) > EXAMINED_WITHIN);
    *last = Some(Diverged { told: known.told || tells, ..known });
    tells
}

/// Changes the source to the primary and starts replication, if needed.
pub fn repoint(case: &Case<'_>, replica: &mut Replica, local: &LocalState, primary: &Master) -> Option<Outcome> {
    let facts = case.facts()?;
    if !wants_follow(facts, primary) {
        return None;
    }
    // If the previous agent process died while fencing, its statement waits forever for unacknowledged commits. A new
    // fence escalates until they end.
    if local.may_still_commit(case) {
        let text = "another server is primary; fencing this former primary";
        let fence = Action::Fence(Reason::LeaseLost);
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text).act(fence).urgent());
    }
    let gives = local.switchover.is_handing_over(case.now);
    if gives && case.topology()?.record.primary.is_none() && enough_others(case, &primary.name) {
        let text = format!("switchover: waiting for {} to become writable", primary.name);
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text).urgent());
    }
    if gives && says_so_soon(case) {
        let text = format!("switchover: preparing to replicate with semi-sync from {}", primary.name);
        return Some(Outcome::wait(Role::Replica, Reason::Repointing, text).urgent());
    }
    let failed = case.view.server.failure.as_ref().filter(|failure| failure.kind == MysqlKind::Follow);
    let text = match failed {
        Some(failure) => {
            format!("changing the replication source to {}; the last attempt failed: {}", primary.name, failure.why)
        }
        None => format!("changing the replication source to {}", primary.name),
    };
    if let Some(again) = lately(case, replica, &primary.address, MysqlKind::Follow) {
        let outcome = Outcome::wait(Role::Replica, Reason::Repointing, text).urgent();
        return Some(if again { outcome.mysql(to_follow(case, primary)) } else { outcome });
    }
    Some(follow(case, replica, primary, Reason::Repointing, text))
}

fn wants_follow(facts: &ServerFacts, primary: &Master) -> bool {
    if facts.offline_mode {
        return true; // lift our fence now that the role is known
    }
    let Some(channel) = &facts.channel else { return true };
    if channel.source != primary.address || !channel.auto_position {
        return true;
    }
    // Rule F12 handles threads that failed in this incarnation. A running applier's last error is obsolete.
    let broken = (!channel.sql_running && !channel.sql_error.is_empty()) || channel.is_purged();
    channel.io == IoThread::No && !broken
}

/// Reports broken replication from the correct source. Retries after a purged binlog or a rejected login, since the
/// configuration may have a newer password than the channel.
pub fn broken(case: &Case<'_>, replica: &mut Replica, primary: &Master) -> Option<Outcome> {
    let channel = case.facts()?.channel.as_ref()?;
    let mut text = what_is_broken(channel)?;
    let durability = &case.topology()?.record.durability;
    if channel.io != IoThread::Yes && durability.is_locked_at(case.me(), &primary.name) {
        text = format!(
            "this replica was evicted while its agent was down; waiting for {} to unlock its account: {text}",
            primary.name
        );
    }
    let rested = last_attempt_age(case, replica, primary).is_none_or(|age| age > REFUSED_AGAIN);
    if channel.sql_running && (is_refused(channel) || channel.is_purged()) && rested {
        return Some(follow(case, replica, primary, Reason::ReplicationBroken, text));
    }
    Some(Outcome::wait(Role::Replica, Reason::ReplicationBroken, text))
}

/// Returns true if the primary rejects the replication account (error 1045, matched by its message).
fn is_refused(channel: &Channel) -> bool {
    channel.io == IoThread::Connecting && channel.io_error.contains("Access denied")
}

/// Describes a data conflict, purged binlog or connection error on this channel.
pub(super) fn what_is_broken(channel: &Channel) -> Option<String> {
    if data_differ(channel) {
        return Some(format!(
            "the applier stopped because the data differs from the primary's: {}; \
             hint: fix the row and run START REPLICA, or rebuild this server from a backup or clone",
            channel.sql_error
        ));
    }
    if let Some(text) = what_is_purged(channel) {
        return Some(text);
    }
    if channel.io == IoThread::Connecting && !channel.io_error.is_empty() {
        let mend = if is_refused(channel) {
            "; hint: check the account on the primary and the user and password in mysql.replication; restart the \
             agent after a change"
        } else {
            ""
        };
        return Some(format!("cannot connect to the primary: {}{mend}", channel.io_error));
    }
    None
}

/// Returns a message if the primary has purged binlogs that this server needs.
pub(super) fn what_is_purged(channel: &Channel) -> Option<String> {
    channel.is_purged().then(|| {
        format!(
            "the primary has purged binlogs that this server needs: {}; \
             hint: run 'mysql-ha-agent rejoin --clone', or restore a backup",
            channel.io_error
        )
    })
}

/// A replica's steady state.
pub fn following(case: &Case<'_>, replica: &mut Replica, local: &mut LocalState, primary: &Master) -> Option<Outcome> {
    let facts = case.facts()?;
    if !replica.follow.as_ref().is_some_and(|attempt| attempt.ran_from(&primary.address, &facts.incarnation)) {
        // Replication has run, so a later stop of both threads in this incarnation is deliberate.
        replica.follow = Some(FollowAttempt {
            source: primary.address.clone(),
            incarnation: facts.incarnation.clone(),
            at: case.now,
            ran: true,
        });
    }
    if let Some(outcome) = other_account(case, replica, primary) {
        return Some(outcome);
    }
    // It no longer matters that this incarnation was once writable.
    local.opened_incarnation = None;
    let outcome = Outcome::wait(Role::Replica, Reason::Following, format!("replicating from {}", primary.name));
    // Load the plugins first, so that the persisted settings include theirs.
    if let Some(load) = plugins::load(case, &mut local.loading, &local.eligibility.progress, true) {
        return Some(outcome.mysql(load));
    }
    let retry = case.view.server.failed_at().is_none_or(|at| case.now.since(at) > COMPARE_AGAIN);
    if !facts.persisted_read_only && retry {
        return Some(outcome.mysql(MysqlAction::PersistReadOnly));
    }
    if let Some(reconcile) = no_ops::reconcile(case, &mut replica.reconciled_at, primary) {
        return Some(outcome.mysql(reconcile));
    }
    Some(if named_by_a_switch(case) { outcome.mysql(MysqlAction::FlushBinaryLog) } else { outcome })
}

/// Switches the channel to the configured replication account. A sync set member acknowledges only once the account is
/// recorded ([`super::shut_out`]). If the new login fails, the channel is left unchanged.
fn other_account(case: &Case<'_>, replica: &mut Replica, primary: &Master) -> Option<Outcome> {
    let channel = case.facts()?.channel.as_ref()?;
    let wanted = &case.view.own.replication_user;
    let failed = case.view.server.failure.as_ref().filter(|failure| failure.kind == MysqlKind::Follow);
    let rested = failed.is_none_or(|failure| case.now.since(failure.at) > ACCOUNT_AGAIN);
    if wanted.is_empty() || channel.user == *wanted || channel.io != IoThread::Yes || !channel.sql_running {
        return None;
    }
    let text = match failed {
        Some(failure) => format!("replicating from {}, still as '{}': {}", primary.name, channel.user, failure.why),
        None => format!("replicating from {}, switching to account '{wanted}'", primary.name),
    };
    // Keep the executor free during a switchover to this server.
    if !rested || named_by_a_switch(case) {
        return failed.is_some().then(|| Outcome::wait(Role::Replica, Reason::Following, text));
    }
    Some(follow(case, replica, primary, Reason::Following, text))
}

/// Returns true if a pending switchover targets this server and it has not prepared yet. Preparing while the primary is
/// writable shortens the outage.
fn named_by_a_switch(case: &Case<'_>) -> bool {
    let Some(request) = case.view.ensemble.switchover.here() else { return false };
    let prepared = case.view.server.came_of(MysqlKind::FlushBinaryLog, request.first_seen).is_some();
    request.record.progress == Progress::Requested && request.record.to == case.me() && !prepared
}
