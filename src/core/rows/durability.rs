//! Maintains the sync set in `lossless` mode, and keeps semi-sync consistent with it.
//!
//! **The sync set S always contains every server that can acknowledge.** The hazards and their rules:
//!
//! - A replica r acknowledges before it is recorded, so an election could miss a write that only r has. → The primary
//!   records r first ([`crate::core::changes`]). r enables semi-sync only after it sees that in a live session
//!   ([`acknowledge`]).
//! - r decides to enable semi-sync while the primary removes it (`docs/hazards.md#18-stale-membership`). → r first
//!   publishes `acknowledges: true`, and acts only on a `topology` read after that. The removal checks the version of
//!   `agents/r` that says `false`. Whichever comes later fails.
//! - r is removed while it can still acknowledge, because its IO thread was not restarted
//!   (`docs/hazards.md#4-ack-after-vote`). → The primary first marks r as `retiring`, and keeps it in S. It removes r
//!   once r's agent confirms that both the variable and the status are off, or that mysqld has exited. A restarted
//!   mysqld does not start replication.
//! - Only r acknowledged a recent write, so no other vote would contain it (`docs/hazards.md#5-quorum-change`). → The
//!   removal waits until a heartbeat *sent after* the confirmation is acknowledged. The members that acknowledge it
//!   have everything before it, and the smaller quorum includes one of them. The heartbeat's watermark becomes the
//!   floor.
//! - A member without an agent cannot confirm. → It stays in S, unless it has a dedicated replication account and is
//!   evicted ([`super::shut_out`]).
//! - A member's host crashes, loses acknowledged transactions, and votes without them
//!   (`docs/hazards.md#7-relay-log-loss`). → S records each member's incarnation, and a vote from another one does not
//!   count. The primary records a new incarnation once a later heartbeat is acknowledged and the member has received
//!   everything before it ([`count_anew`]). Each acknowledged write is then on k members whose votes count. Earlier
//!   writes are on the members that acknowledged the heartbeat, and the old incarnation cannot have acknowledged later
//!   ones.
//! - A delayed write clears `degraded` after semi-sync was disabled again, so unreplicated commits look protected. →
//!   The primary rewrites `topology` before it disables semi-sync, which makes older writes fail ([`degrade`]).
//! - Source-side semi-sync is off, has timed out, or has too low an ack count (`docs/hazards.md#9-semi-sync-fallback`).
//!   → Every probe checks it. If it cannot be enforced, the cluster is recorded as degraded, which prevents automatic
//!   promotion.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{incident, rooms, shut_out, terms};
use crate::core::action::{MysqlAction, MysqlKind, Op, Path, Purpose};
use crate::core::case::Case;
use crate::core::degrade::{Counters, Seen};
use crate::core::gtid::GtidSet;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{AgentRecord, Durability, DurabilityMode, Role, Topology};
use crate::core::time::Moment;
use crate::core::unmanaged::{Tracker, member_acks};
use crate::core::view::{self, IoThread};
use crate::core::{changes, fitness, rejoin};

/// Delay before a failed action is retried.
const RETRY: Duration = Duration::from_secs(5);

/// Initial delay before an unacknowledged marker is repeated. It doubles each time.
const MARKED_AGAIN: Duration = Duration::from_secs(3);

/// Maximum delay between markers.
const MARKED_AT_LEAST: Duration = Duration::from_secs(300);

/// The primary's progress in maintaining the sync set. It lasts for one term. Losing it only restarts the waits.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SyncState {
    /// Counts of successful and missing acknowledgements.
    pub degrade: Counters,
    /// The state of the marker commit for each acknowledging sync set member.
    pub marked: BTreeMap<String, Marker>,
    /// When each unreliable sync set member was first seen as such.
    pub missed: BTreeMap<String, Moment>,
    /// Since when enough sync set members in other zones have been acknowledging.
    pub elsewhere: Option<Moment>,
    /// The member that confirmed that it stopped acknowledging, and when we learned of it.
    pub confirmed: Option<(String, Moment)>,
    /// Sync set members with a new incarnation, until their votes count again.
    pub anew: BTreeMap<String, Anew>,
    /// A change of the ack count that is not recorded in `topology` yet.
    pub setting: Option<Setting>,
    /// The `topology` version that we last replaced to record `degraded`. None of our earlier writes can succeed after
    /// that.
    pub degraded_over: Option<i32>,
    /// The `topology` version targeted by the last write that clears `degraded`. That write may take effect late.
    pub restored_over: Option<i32>,
}

/// A commit that makes a sync set member acknowledge what it received before it enabled semi-sync
/// (`docs/hazards.md#16-stuck-commits`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// When the marker was first requested, or when it was sent.
    pub at: Moment,
    /// Whether it was sent, or is unnecessary because no commit was waiting.
    pub sent: bool,
    /// The number of ineffective markers since commits began to wait.
    pub before: u32,
}

/// A sync set member whose incarnation differs from the recorded one (`docs/hazards.md#7-relay-log-loss`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anew {
    /// The new incarnation.
    pub life: String,
    /// When this agent first saw it.
    pub since: Moment,
    /// The GTIDs executed before the first acknowledged heartbeat that was sent after `since`.
    pub watermark: Option<GtidSet>,
}

/// A change of the ack count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// The new ack count. 0 disables semi-sync.
    pub count: u32,
    /// When the change was first requested.
    pub asked: Moment,
    /// The start time of the reading that confirmed the change.
    pub since: Option<Moment>,
}

/// Returns `topology` if this server is the healthy, writable primary with a valid lease.
pub(super) fn writing<'a>(case: &Case<'a>) -> Option<&'a view::Seen<Topology>> {
    case.own_master()?;
    let topology = case.topology()?;
    let named = topology.record.primary.as_deref() == Some(case.me());
    (named && case.leased() && case.writable() && case.healthy()).then_some(topology)
}

/// Like `writing`, but only in `lossless` mode.
pub(super) fn primary<'a>(case: &Case<'a>) -> Option<&'a view::Seen<Topology>> {
    writing(case).filter(|topology| topology.record.durability.mode == DurabilityMode::Lossless)
}

pub(super) fn rested(case: &Case<'_>) -> bool {
    // A failed marker is a symptom of the problem, so it must not delay the fix.
    let failure = case.view.server.failure.as_ref().filter(|failure| failure.kind != MysqlKind::CommitMarker);
    failure.is_none_or(|failure| case.now.since(failure.at) > RETRY)
}

/// Returns a member's record if it replicates from this server.
pub(super) fn follower<'a>(case: &Case<'a>, name: &str) -> Option<&'a AgentRecord> {
    let facts = case.facts()?;
    case.agent(name).filter(|agent| changes::follows(agent, &facts.server_uuid))
}

/// Returns true if a member replicates from this server and reports that it acknowledges.
fn counts(case: &Case<'_>, name: &str) -> bool {
    follower(case, name)
        .filter(|agent| changes::receives(agent))
        .and_then(|agent| agent.server.as_ref())
        .is_some_and(|server| server.acknowledging)
}

/// Returns the sync set members that currently acknowledge.
pub(super) fn able<'a>(case: &'a Case<'_>, durability: &'a Durability) -> impl Iterator<Item = &'a String> {
    durability.sync.iter().filter(|name| counts(case, name))
}

/// Updates the counters of received and missed acknowledgements.
pub fn count(case: &Case<'_>, state: &mut SyncState) {
    let (Some(topology), Some(facts)) = (primary(case), case.facts()) else { return };
    let durability = &topology.record.durability;
    let server = &case.view.server;
    let executed = &facts.executed;
    let acknowledged = server.heartbeat.as_ref().map(|beat| beat.sent);
    let seen = Seen { acknowledged, missing: server.unacknowledged, executed };
    let received = |set: &GtidSet| {
        let has = |name: &&String| {
            let record = case.agent(name).and_then(|agent| agent.server.as_ref());
            record.is_some_and(|record| record.received().contains(set))
        };
        durability.is_enough(able(case, durability).filter(has).count())
    };
    state.degrade.observe(case.view.own.degrade, durability.degraded, seen, received, case.now);
}

/// Degrades after too many consecutive missed acknowledgements. Records that before disabling semi-sync.
pub fn degrade(case: &Case<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    let policy = case.view.own.degrade;
    let on = case.facts()?.semi_sync.source.is_some_and(|source| source.on);
    if durability.degraded {
        if !on || state.degrade.may_restore(policy) || !rested(case) {
            return None;
        }
        if let Some(first) = certainly_degraded(state, topology) {
            return Some(first);
        }
        let text = "degraded: disabling semi-sync";
        let action = MysqlAction::AwaitAcknowledgements { count: 0 };
        return Some(Outcome::wait(Role::Primary, Reason::Degraded, text).mysql(action));
    }
    if !on || !state.degrade.too_many_failures(policy) {
        return None;
    }
    state.degraded_over = Some(topology.version);
    let (times, period) = (policy.times.unwrap_or(0), policy.period.as_secs_f64());
    let text = format!(
        "no acknowledgement {times} times in a row ({period:.1} s each); degrading to asynchronous replication: new \
         commits may exist only on the primary, and automatic failover is off"
    );
    let next = Durability { degraded: true, ..durability.clone() };
    let note = incident(case, Reason::Degraded, case.me(), text.clone());
    // Write both atomically. The counters persist until that succeeds, so a failed write is retried at once.
    Some(record(topology, next, vec![note], text))
}

/// Rewrites the degraded `topology` before semi-sync is disabled. Returns `None` once that is done.
///
/// An earlier write that clears `degraded` may still be in flight, and could apply after commits stop waiting. The new
/// version makes that write fail.
pub fn certainly_degraded(state: &mut SyncState, topology: &view::Seen<Topology>) -> Option<Outcome> {
    let version = topology.version;
    if state.degraded_over.is_some_and(|over| over < version) && state.restored_over < Some(version) {
        return None;
    }
    state.degraded_over = Some(version);
    let text = "degraded: recording the state in ZooKeeper before disabling semi-sync".to_owned();
    Some(record(topology, topology.record.durability.clone(), Vec::new(), text))
}

/// Commits a marker if commits are blocked and a member has since enabled semi-sync
/// (`docs/hazards.md#16-stuck-commits`). An IO thread can reconnect unnoticed between two probes, so a marker that had
/// no effect is repeated with backoff.
pub fn mark(case: &Case<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    state.marked.retain(|name, _| durability.sync.contains(name) && counts(case, name));
    if durability.degraded {
        return None;
    }
    if case.view.server.unacknowledged.is_none() {
        // Any later commit acts as a marker.
        let needless = Marker { at: case.now, sent: true, before: 0 };
        state.marked = able(case, durability).map(|name| (name.clone(), needless)).collect();
        return None;
    }
    let vain = |marker: &Marker| {
        let pause = (MARKED_AGAIN * 2_u32.saturating_pow(marker.before)).min(MARKED_AT_LEAST);
        case.now.since(marker.at) >= pause
    };
    // With too few replicas, each marker would block a session until the connections ran out.
    let enough = durability.is_enough(able(case, durability).count());
    let due = |name: &&String| state.marked.get(*name).is_none_or(|marker| !marker.sent || (enough && vain(marker)));
    let name = able(case, durability).find(due)?;
    let marker = state.marked.entry(name.clone()).or_insert(Marker { at: case.now, sent: false, before: 0 });
    if marker.sent {
        *marker = Marker { at: case.now, sent: false, before: marker.before + 1 };
    }
    let asked = *marker;
    if case.view.server.came_of(MysqlKind::CommitMarker, asked.at).is_some() {
        // One marker covers every member that was acknowledging when it was requested.
        let sent = Marker { at: case.now, sent: true, ..asked };
        let served = |name: &&String| state.marked.get(*name).is_some_and(|marker| marker.at <= asked.at);
        let served: Vec<String> = able(case, durability).filter(served).cloned().collect();
        state.marked.extend(served.into_iter().map(|name| (name, sent)));
        return None;
    }
    let text = format!("{name} resumed semi-sync; writing a marker to release blocked commits");
    Some(Outcome::wait(Role::Primary, Reason::Blocked, text).mysql(MysqlAction::CommitMarker))
}

/// Writes `durability` to `topology`, in one transaction with `checks`.
pub(super) fn record(
    topology: &view::Seen<Topology>,
    durability: Durability,
    mut checks: Vec<Op>,
    text: String,
) -> Outcome {
    let next = Topology { durability, ..topology.record.clone() };
    checks.push(Op::set_topology(next, topology.version));
    Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Members, checks)
}

/// Reconfigures semi-sync if it does not match the recorded ack count, or a pending increase.
pub fn keep_waiting(case: &Case<'_>, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    let count = unmanaged.ack_count(terms::higher_k(case, durability).unwrap_or(durability.k()));
    if durability.degraded || case.facts()?.semi_sync.waits_for_exactly(count) || !rested(case) {
        return None;
    }
    let text = format!("configuring semi-sync with ack count {count}");
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::AwaitAcknowledgements { count }))
}

/// Returns since when commits have certainly waited for `count` acknowledgements (0 means semi-sync is off). Until
/// then, returns the next action, if any, as the error.
///
/// A probe alone is not proof, because an earlier action that sets another count may be pending. The executor is
/// serial, so a probe taken after a new action completes stays valid until we request another count.
pub(super) fn settled(
    case: &Case<'_>,
    state: &mut SyncState,
    unmanaged: &Tracker,
    count: u32,
) -> Result<Moment, Option<MysqlAction>> {
    let Some((facts, read)) = &case.view.server.facts else { return Err(None) };
    let count = unmanaged.ack_count(count);
    let asked = state.setting.filter(|setting| setting.count == count);
    let setting = state.setting.insert(asked.unwrap_or(Setting { count, asked: case.now, since: None }));
    let source = facts.semi_sync.source;
    let as_asked = match count {
        0 => source.is_none_or(|source| !source.on),
        _ => facts.semi_sync.waits_for_exactly(count),
    };
    let of = |(kind, at): (MysqlKind, Moment)| {
        (kind == MysqlKind::AwaitAcknowledgements && at >= setting.asked).then_some(at)
    };
    let came_back = case.view.server.done.and_then(of);
    let read_since = came_back.is_some_and(|at| *read > at);
    setting.since = setting.since.or(read_since.then_some(*read)).filter(|_| as_asked);
    match setting.since {
        Some(since) => Ok(since),
        None if came_back.is_some() && !read_since => Err(None),
        None => Err(rested(case).then_some(MysqlAction::AwaitAcknowledgements { count })),
    }
}

/// Returns the set executed before the last heartbeat, if that was sent after `since` and at least `count` members
/// acknowledged it. A heartbeat that returned while semi-sync was briefly off proves nothing, even if every probe shows
/// it on (`docs/hazards.md#9-semi-sync-fallback`).
pub(super) fn acknowledged_since<'a>(case: &Case<'a>, since: Moment, count: u32) -> Option<&'a GtidSet> {
    let beat = case.view.server.heartbeat.as_ref()?;
    let acknowledged = member_acks(&case.topology()?.record, beat) >= count;
    (beat.sent > since && acknowledged).then_some(&beat.executed)
}

/// Describes why this primary is degraded, if it is.
#[must_use]
pub fn note(case: &Case<'_>) -> Option<String> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    if !durability.degraded {
        return None;
    }
    let able = able(case, durability).count();
    let waits = case.facts()?.semi_sync.waits_for(durability.k());
    Some(match (durability.is_enough(able), waits) {
        (false, _) => format!(
            "degraded: {able} of {} required replicas can acknowledge, so semi-sync and automatic failover are off",
            durability.k()
        ),
        (true, false) => "degraded: about to enable semi-sync".to_owned(),
        (true, true) => "degraded: semi-sync is enabled, waiting for the first acknowledgement".to_owned(),
    })
}

/// Enables semi-sync once enough members acknowledge. Clears `degraded` after a later heartbeat is acknowledged.
pub fn restore(case: &Case<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    if !durability.degraded || terms::gives_up(case, durability) {
        return None;
    }
    let enough = durability.is_enough(able(case, durability).count());
    if !enough || !state.degrade.may_restore(case.view.own.degrade) {
        state.setting = None;
        return None;
    }
    let since = match settled(case, state, unmanaged, durability.k()) {
        Ok(since) => since,
        Err(action) => {
            let text = "enough replicas can acknowledge; enabling semi-sync";
            return action.map(|action| Outcome::wait(Role::Primary, Reason::Degraded, text).mysql(action));
        }
    };
    let watermark = acknowledged_since(case, since, durability.k())?;
    state.setting = None;
    state.restored_over = Some(topology.version);
    let next = Durability { degraded: false, floor: watermark.clone(), ..durability.clone() };
    Some(record(topology, next, Vec::new(), "semi-sync is working; no longer degraded".to_owned()).urgent())
}

/// Marks a member as `retiring` if enough others remain, and unmarks it if it recovers. A member retires if it has not
/// acknowledged for a lease TTL, lacks filtered data, or is in our zone ([`rooms`]).
pub fn retire(case: &Case<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    let (_, granted) = case.connected()?;
    let elsewhere = rooms::enough_elsewhere(case, &state.degrade);
    let left_out = |name: &str| elsewhere && case.in_our_room(name);
    // Require actual receiving, or a disconnected member would flap in and out of `retiring`. An evicted member is
    // exempt, because its account is unlocked only after it counts again.
    let locked = |name: &str| durability.is_locked_at(name, case.me());
    let receives = |name: &str| follower(case, name).is_some_and(|agent| locked(name) || changes::receives(agent));
    // A filtered replica cannot supply all that it acknowledged (`fitness`). Others may return even while degraded,
    // since restoring semi-sync needs them.
    let lacks_data = |name: &str| case.agent(name).is_some_and(fitness::lacks_data);
    let comes_back =
        |name: &&String| receives(name) && !left_out(name) && !lacks_data(name) && changes::holds_only_ours(case, name);
    if let Some(back) = durability.retiring.iter().find(comes_back) {
        let mut next = durability.clone();
        next.retiring.retain(|name| name != back);
        state.missed.remove(back);
        return Some(record(topology, next, Vec::new(), format!("{back} is replicating and stays in the sync set")));
    }
    if durability.degraded {
        return None;
    }
    for name in &durability.sync {
        if counts(case, name) {
            state.missed.remove(name);
        } else {
            state.missed.entry(name.clone()).or_insert(case.now);
        }
    }
    state.missed.retain(|name, _| durability.sync.contains(name));
    let able_without = |leaving: &String| able(case, durability).filter(|name| *name != leaving).count();
    let settled = rooms::settled(case, &mut state.elsewhere, elsewhere, granted);
    let missed = |name: &str| state.missed.get(name).is_some_and(|since| case.now.since(*since) > granted);
    let leaving = durability.sync.iter().find(|name| {
        !durability.retiring.contains(name)
            && (missed(name) || lacks_data(name) || (settled && case.in_our_room(name)))
            && durability.is_enough(able_without(name))
    });
    let name = leaving?;
    let why = if missed(name) {
        "is not acknowledging"
    } else if lacks_data(name) {
        "has incomplete data because of replication filters"
    } else {
        "is in the primary's zone, and enough replicas in other zones acknowledge"
    };
    let text = format!("{name} {why}; removing it from the sync set");
    let mut next = durability.clone();
    next.retiring.push(name.clone());
    Some(record(topology, next, Vec::new(), text))
}

/// Removes a retiring member once it has stopped acknowledging and the others have acknowledged a later heartbeat.
pub fn remove(case: &Case<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    let confirmed = durability.retiring.iter().find_map(|name| {
        let seen = case.view.ensemble.agents.get(name)?;
        (seen.record.server.as_ref()?.acknowledges == Some(false)).then_some((name, seen))
    });
    let Some((name, seen)) = confirmed else {
        state.confirmed = None;
        return None;
    };
    // Count from the first confirmation we saw. Any record version that still confirms is valid for the check.
    let since = match &state.confirmed {
        Some((who, since)) if who == name => *since,
        _ => case.now,
    };
    state.confirmed = Some((name.clone(), since));
    let watermark = acknowledged_since(case, since, durability.k())?;
    // The heartbeat counts only if semi-sync was enforced throughout (`docs/hazards.md#9-semi-sync-fallback`).
    if durability.degraded || !case.facts()?.semi_sync.waits_for(durability.k()) {
        return None;
    }
    let mut next = durability.clone();
    next.forget(name);
    next.floor = watermark.clone();
    let checks = vec![Op::Check(Path::Agent(name.clone()), seen.version)];
    Some(record(topology, next, checks, format!("{name} has left the sync set")))
}

/// Records a sync set member's new incarnation, which may have lost acknowledged writes. The member must first receive
/// everything before an acknowledged heartbeat sent *after* we saw that incarnation.
pub fn count_anew(case: &Case<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = primary(case)?;
    let durability = &topology.record.durability;
    if durability.degraded || !case.facts()?.semi_sync.waits_for(durability.k()) {
        state.anew.clear();
        return None;
    }
    let life = |name: &str| case.agent(name)?.server.as_ref()?.incarnation.as_deref();
    let anew = |name: &String| life(name).filter(|life| !durability.kept_all(name, life));
    state.anew.retain(|name, known| durability.sync.contains(name) && anew(name) == Some(&known.life));
    for (name, life) in durability.sync.iter().filter_map(|name| Some((name, anew(name)?))) {
        let first = Anew { life: life.to_owned(), since: case.now, watermark: None };
        let known = state.anew.entry(name.clone()).or_insert(first);
        known.watermark =
            known.watermark.take().or_else(|| acknowledged_since(case, known.since, durability.k()).cloned());
    }
    let (name, known, seen) = state.anew.iter().find_map(|(name, known)| {
        let seen = case.view.ensemble.agents.get(name)?;
        let received = seen.record.server.as_ref()?.received();
        received.contains(known.watermark.as_ref()?).then_some((name, known, seen))
    })?;
    let mut next = durability.clone();
    next.incarnations.insert(name.clone(), known.life.clone());
    let checks = vec![Op::Check(Path::Agent(name.clone()), seen.version)];
    let text = format!("{name} caught up after a restart; its vote counts again");
    Some(record(topology, next, checks, text))
}

/// Keeps replica-side semi-sync on exactly while this server is in the sync set. Publishes the intent before enabling.
pub fn acknowledge(case: &Case<'_>) -> Option<Outcome> {
    let on = to_switch(case)?;
    if on && !said_so(case) {
        let text = "this replica is in the sync set; preparing to enable semi-sync";
        return Some(Outcome::wait(Role::Replica, Reason::Following, text).urgent());
    }
    let text = match on {
        true => "enabling semi-sync on this replica",
        false => "disabling semi-sync: this replica is not an active member of the sync set",
    };
    Some(Outcome::wait(Role::Replica, Reason::Following, text).mysql(MysqlAction::Acknowledge { on }))
}

/// Disables replica-side semi-sync, ahead of the rules that make a replica wait. Otherwise a diverged or broken replica
/// would keep acknowledging and stay in the sync set without ever voting.
pub fn acknowledge_no_more(case: &Case<'_>) -> Option<Outcome> {
    if to_switch(case)? { None } else { acknowledge(case) }
}

/// Returns the required replica-side semi-sync setting, or `None` if the agent should leave it unchanged.
fn to_switch(case: &Case<'_>) -> Option<bool> {
    let master = case.others_master()?;
    let topology = &case.topology()?.record;
    let facts = case.facts()?;
    let channel = facts.channel.as_ref()?;
    let replica = facts.semi_sync.replica?;
    if master.record.epoch != topology.epoch || channel.source != master.record.address || !case.healthy() {
        return None;
    }
    let lossless = topology.durability.mode == DurabilityMode::Lossless;
    let on = lossless && may(case);
    // Without the source plugin, semi-sync never activates and we would restart the IO thread endlessly.
    if on && case.agent(&master.record.name).is_some_and(fitness::waits_for_nobody) {
        return None;
    }
    let as_it_should = match on {
        // The status stays off until the IO thread has connected.
        true => channel.io != IoThread::Yes || (replica.enabled && replica.active),
        false => !replica.enabled && !replica.active,
    };
    // In `async` mode no commit waits, so the setting is left to the operator.
    (!as_it_should && lossless && rested(case)).then_some(on)
}

/// Whether `topology` lets this server acknowledge.
#[must_use]
pub fn may(case: &Case<'_>) -> bool {
    if rejoin::leaving(case) {
        return false;
    }
    let durability = case.topology().map(|topology| &topology.record.durability);
    durability.is_some_and(|durability| durability.counts_on(case.me()) && shut_out::covered(case, durability))
}

/// Returns true if our record in ZooKeeper says that we acknowledge. The `topology` in the same snapshot is at least as
/// recent.
#[must_use]
pub fn said_so(case: &Case<'_>) -> bool {
    case.agent(case.me())
        .and_then(|agent| agent.server.as_ref())
        .is_some_and(|server| server.acknowledges == Some(true))
}
