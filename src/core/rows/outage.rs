//! Failsafe rules for ZooKeeper outages and unreachable primaries ([`crate::core::failsafe`]).

use std::time::Duration;

use super::adoption::{next_lease, own_master};
use super::race::Race;
use super::replica::{self, Replica};
use crate::core::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::core::case::Case;
use crate::core::changes;
use crate::core::consent::{self, Epochs};
use crate::core::failsafe::{self, Early, Receiver};
use crate::core::memory::LocalState;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Lease, Role};
use crate::core::time::Moment;
use crate::core::view::{IoThread, Seen, Session};

/// Recreates `master` if ZooKeeper returns without it, or with the one from our previous session. Only the current
/// epoch's primary does so, and only while it may still write. Rewriting `topology` invalidates the votes and claims of
/// any election in progress (`docs/hazards.md#3-stale-votes`).
pub fn take_back(case: &Case<'_>) -> Option<Outcome> {
    case.connected()?;
    case.member()?;
    let topology = case.topology()?;
    let lease = case.lease_node()?;
    let record = &lease.record;
    let ours = record.name == case.me()
        && record.epoch == topology.record.epoch
        && record.opened
        && !record.released
        && record.paused.is_none()
        && record.proof_ms > 0
        && case.last_writer() == Some(case.me());
    let old = case.predecessors_master();
    // If `master` and the lease survived, only the session was lost. P1 handles that without rewriting `topology`.
    let lost = case.view.ensemble.master.here().is_none() || (old.is_some() && !case.leased());
    if !ours || !lost || !case.may_write() || !case.writable() {
        return None;
    }
    let next = Lease { proof_ms: failsafe::milliseconds(failsafe::length(case)), ..next_lease(case)? };
    let mut ops = vec![Op::set_topology(changes::taken_back(&topology.record, case), topology.version)];
    ops.extend(old.map(|master| Op::Delete(Path::Master, master.version)));
    ops.push(Op::Create(Path::Master, Record::Master(own_master(case, topology.record.epoch)?)));
    ops.push(Op::Set(Path::Lease, Record::Lease(next), lease.version));
    let text = "ZooKeeper is available again; recreating the master node in the same epoch";
    Some(Outcome::wait(Role::Primary, Reason::Failsafe, text).write(Purpose::TakeBack, ops).urgent())
}

/// Timeout for fencing the old primary before the IO thread stops. It usually takes about 30 ms.
const CLOSE_FIRST: Duration = Duration::from_millis(600);

/// Remotely fences an old primary that the failsafe may keep writable. This runs while we still acknowledge, so that
/// in-flight commits can finish. It is tried once per election, with a timeout.
pub fn close_first(case: &Case<'_>, race: &mut Race, cause: Reason) -> Option<Outcome> {
    let lease = case.lease_node().filter(|lease| !lease.record.released && lease.record.proof_ms > 0)?;
    let receives = case.facts()?.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No);
    let old = case.last_writer().filter(|old| *old != case.me() && *old == lease.record.name)?;
    let member = case.topology()?.record.members.get(old)?;
    let asked = *race.closing.get_or_insert(case.now);
    let answered = case.view.server.came_of(MysqlKind::FenceRemote, asked).is_some();
    // Repeat the request until it completes or times out.
    if !receives || answered || case.now >= asked + CLOSE_FIRST * 3 / 2 {
        return None;
    }
    let text = format!("no primary, but {old} may still be writable; fencing it remotely");
    let fence = MysqlAction::FenceRemote {
        address: member.address.clone(),
        server_uuid: member.server_uuid.clone(),
        limit: CLOSE_FIRST,
        acknowledged: true,
    };
    Some(Outcome::wait(Role::Replica, cause, text).mysql(fence).urgent())
}

/// Connection timeout for a reachability check. It allows a round trip on any network fit for replication.
const REACH: Duration = Duration::from_millis(300);

/// Interval between reachability checks.
const REACH_AGAIN: Duration = Duration::from_millis(500);

/// Like [`early`], but without a ZooKeeper session. If the dead host also ran the ZooKeeper leader, electing a new
/// one can take the whole lease TTL.
///
/// The primary may instead be healthy and briefly unreachable during a full ZooKeeper outage. It then needs our
/// acknowledgements, and no renewal will show that. So this rule requires a longer silence and two consecutive failed
/// checks. It starts only before the lease expires, since nothing is gained later. Replication resumes as soon as the
/// host responds (`hears_again`).
pub fn freeze_blind(case: &Case<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Outcome> {
    let Session::Lost { .. } = case.view.ensemble.session else { return None };
    let ours = case.agent(case.me()).is_some_and(|agent| agent.instance == case.view.own.instance);
    let late = case.now >= case.lease_over_at() && local.receiver.early.is_none_or(|early| !early.silent);
    if !ours || late || case.writable() || case.lease().is_some() {
        return None;
    }
    early(case, replica, local)
}

/// Stops the IO thread if the primary is unreachable and only the failsafe window remains of its lease.
///
/// This is not a vote. It lets the window elapse while the session expires, and a renewal undoes it. The received set
/// must also have stopped growing, so one lost packet does not trigger it.
pub fn early(case: &Case<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Outcome> {
    let Some(lease) = unrenewed(case, &local.epochs) else {
        local.receiver.early = None;
        return None;
    };
    let stopped = case.facts()?.channel.as_ref().is_none_or(|channel| channel.io == IoThread::No);
    // An old renewal that only becomes visible after a reconnect must not reset the state.
    let known = local.receiver.early.filter(|early| early.lease == lease.version || (early.silent && stopped));
    if stopped && known.is_none_or(|early| !early.silent) {
        return None; // we did not stop it
    }
    let due = Early { lease: lease.version, asked: case.now, missed: 0, silent: false, blind: is_blind(case) };
    local.receiver.early = Some(Early { lease: lease.version, ..known.unwrap_or(due) });
    let name = &lease.record.name;
    match looked(case, &mut local.receiver)? {
        Looked::Silent if !stopped => Some(frozen(name).mysql(MysqlAction::StopIo)),
        Looked::Silent => silent(case, replica, local, name),
        Looked::NotYet => Some(looks(case, lease)),
        Looked::Rests => None,
        Looked::Again { missed } => {
            let early = local.receiver.early.as_mut()?;
            (early.asked, early.missed) = (case.now, missed);
            reach(case, name, looks(case, lease))
        }
        Looked::AsksStill => reach(case, name, looks(case, lease)),
    }
}

/// Returns true if we have no session, and so cannot see renewals.
fn is_blind(case: &Case<'_>) -> bool {
    case.connected().is_none()
}

/// Returns true if we have stayed connected since the last renewal, and so would have seen a newer one.
///
/// Otherwise ZooKeeper may be the cause of the silence, and the stricter checks of `freeze_blind` apply. A brief
/// network fault would else cost a healthy primary its acknowledgements (simulation seed 504397).
fn would_have_heard(case: &Case<'_>) -> bool {
    let renewed = case.lease_node().map(|lease| lease.first_seen);
    case.connected().zip(renewed).is_some_and(|((since, _), renewed)| since <= renewed)
}

/// The result of the reachability checks on the primary's host.
enum Looked {
    /// The host is unreachable and has stopped sending transactions.
    Silent,
    /// The check failed, but transactions arrived too recently to be sure.
    NotYet,
    /// The host responds or still sends transactions. The next check is not due yet.
    Rests,
    /// The next check is due.
    Again {
        /// Consecutive failed checks so far.
        missed: u32,
    },
    /// The current check is pending or was dropped.
    AsksStill,
}

fn looked(case: &Case<'_>, receiver: &mut Receiver) -> Option<Looked> {
    let grew = receiver.growth.grew();
    let early = receiver.early.as_mut()?;
    if early.silent {
        return Some(Looked::Silent);
    }
    let (silence, misses) = if would_have_heard(case) { (1, 1) } else { (2, 2) };
    let rests_until = |at: Moment, missed| {
        if case.now < at + REACH_AGAIN { Looked::Rests } else { Looked::Again { missed } }
    };
    let failed = match case.view.server.came_of(MysqlKind::Reach, early.asked) {
        None => return Some(Looked::AsksStill),
        Some(Ok(at)) => return Some(rests_until(at, 0)),
        Some(Err(failure)) => failure.at,
    };
    let lately = grew.is_some_and(|grew| case.now.since(grew) < case.view.own.heartbeat_interval * silence);
    if !lately && early.missed + 1 >= misses {
        (early.silent, early.blind) = (true, is_blind(case));
        return Some(Looked::Silent);
    }
    Some(match grew.is_some_and(|grew| grew > failed) {
        // Transactions arrived after the failed check, so the host is alive.
        true => rests_until(failed, 0),
        false if early.missed + 1 < misses => Looked::Again { missed: early.missed + 1 },
        false => Looked::NotYet,
    })
}

/// The IO thread was stopped early. Replication resumes when the primary's host answers again, unless we can expect to
/// see a renewal instead. The host may have been briefly unreachable just as the ensemble returned, and its agent may
/// be the last to reconnect (simulation seed 21007386). Without a session, this applies only to a stop made without
/// one. A candidate never gets here, because the leader may rely on its stop (`docs/hazards.md#3-stale-votes`).
fn silent(case: &Case<'_>, replica: &mut Replica, local: &mut LocalState, name: &str) -> Option<Outcome> {
    let early = local.receiver.early.as_mut()?;
    let stays = if is_blind(case) { !early.blind } else { would_have_heard(case) };
    if stays {
        return Some(frozen(name));
    }
    match case.view.server.came_of(MysqlKind::Reach, early.asked) {
        Some(Ok(_)) => hears_again(case, replica, local),
        Some(Err(failure)) if case.now < failure.at + REACH_AGAIN => Some(frozen(name)),
        Some(Err(_)) => {
            early.asked = case.now;
            reach(case, name, frozen(name))
        }
        None => reach(case, name, frozen(name)),
    }
}

/// Adds a reachability check of this member's host to `outcome`.
fn reach(case: &Case<'_>, name: &str, outcome: Outcome) -> Option<Outcome> {
    let address = case.topology()?.record.members.get(name)?.address.clone();
    Some(outcome.mysql(MysqlAction::Reach { address, limit: REACH }))
}

/// Reports a probe of the primary. With a short lease TTL, probing starts before the next renewal is even due, so it
/// also happens in a healthy cluster.
fn looks(case: &Case<'_>, lease: &Seen<Lease>) -> Outcome {
    let (name, own) = (&lease.record.name, &case.view.own);
    let overdue = case.now.since(lease.first_seen) > own.renew_interval + own.op_timeout;
    if !overdue && !is_blind(case) {
        let text = format!("routine connectivity check of {name}");
        return Outcome::wait(Role::Replica, Reason::Following, text).urgent().routine();
    }
    let text = format!("no recent lease renewal seen from {name}; checking that it is reachable");
    Outcome::wait(Role::Replica, Reason::Following, text).urgent()
}

fn frozen(name: &str) -> Outcome {
    let text = format!("{name} is unreachable; stopping the IO thread while waiting for a lease renewal");
    Outcome::wait(Role::Replica, Reason::FrozenEarly, text).urgent()
}

/// Resumes replication from a primary that is reachable again, although no renewal has been seen.
///
/// No election relies on our stop: either it began after we lost the session, or we have not voted. We cannot have left
/// the sync set unknowingly either. Removal needs our confirmation, and an evicted member cannot connect. A quorum that
/// excludes us leaves too few replicas to acknowledge the old primary's commits.
fn hears_again(case: &Case<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Outcome> {
    let primary = &case.others_master()?.record;
    local.receiver.early = None;
    let text = format!("{} is reachable again; resuming replication", primary.name);
    Some(replica::follow(case, replica, primary, Reason::Following, text))
}

/// Returns the primary's lease if little more than the failsafe window remains of it and this agent could vote.
fn unrenewed<'a>(case: &Case<'a>, epochs: &Epochs) -> Option<&'a Seen<Lease>> {
    case.member()?;
    let epoch = case.topology()?.record.epoch;
    let master = &case.others_master()?.record;
    let lease = case.lease_node()?;
    let record = &lease.record;
    let holds = record.name == master.name && record.epoch == epoch && master.epoch == epoch;
    if !holds || record.released || record.paused.is_some() || record.proof_ms == 0 || !case.healthy() {
        return None;
    }
    // Do not stop replicating while the promotion policy forbids an election (`consent`).
    if consent::barred(case, epochs).is_some() {
        return None;
    }
    let old = Duration::from_millis(record.ttl_ms.saturating_sub(record.proof_ms)).saturating_sub(REACH);
    (case.now >= lease.first_seen + old).then_some(lease)
}
