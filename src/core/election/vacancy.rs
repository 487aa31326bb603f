//! Detects that there is no primary, and decides whether an election may start.

use std::time::Duration;

use crate::core::context::Case;
use crate::core::decision::Outcome;
use crate::core::failsafe::Growth;
use crate::core::local_state::LocalState;
use crate::core::message::incident;
use crate::core::ownership::master_of;
use crate::core::{policy, quorum, topology};
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::reason::Reason;
use crate::model::records::Role;

/// Returns why there is no primary, or `None` if there is one.
pub(crate) fn cause(case: &Case<'_>, growth: &Growth) -> Option<Reason> {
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
    let settled = case.now >= since + grace_period(case, growth, 2) || fell_silent_early(case, growth);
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
fn grace_period(case: &Case<'_>, growth: &Growth, calls: u32) -> Duration {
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
pub(crate) fn await_renewal(case: &Case<'_>, growth: &Growth) -> Option<Outcome> {
    let (since, _) = case.connected()?;
    let released = case.lease_node().is_some_and(|lease| lease.record.released);
    let settled = case.now >= since + grace_period(case, growth, 1) || fell_silent_early(case, growth);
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
pub(super) fn clear_primary(case: &Case<'_>, cause: Reason) -> Option<Outcome> {
    let topology = case.topology()?;
    let lost = topology.record.primary.clone()?;
    let next = topology::without_primary(&topology.record, case, cause);
    let detail = format!("lost the primary of epoch {}", topology.record.epoch);
    let mut ops = match case.view.ensemble.master.here() {
        Some(_) => Vec::new(),
        None => check_no_master(case, topology.record.epoch),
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
fn check_no_master(case: &Case<'_>, epoch: u64) -> Vec<Op> {
    let server_uuid = case.facts().map(|facts| facts.server_uuid.clone()).unwrap_or_default();
    let passing = master_of(&case.view.own, epoch, server_uuid);
    vec![Op::Create(Path::Master, Record::Master(passing)), Op::Delete(Path::Master, 0)]
}

/// Prevents an election while a paused lease may be in use, unless an operator requested a promotion.
pub(crate) fn paused(case: &Case<'_>) -> Option<Outcome> {
    if !policy::paused_lease(case) || policy::by_hand(case).is_some() {
        return None;
    }
    let role = if case.may_write() { Role::Primary } else { Role::Replica };
    Some(withdrawing(case, Outcome::wait(role, Reason::Paused, policy::paused(case)?)))
}

/// Stays out of the election if the mode, cooldown, a pause or a fence bars us from leading and no other member leads.
pub(crate) fn await_permission(case: &Case<'_>, local: &LocalState) -> Option<Outcome> {
    let (counted, _) = quorum::current_votes(case)?;
    let (reason, why) = match policy::by_hand(case) {
        Some(request) if policy::paused_lease(case) && request.record.to != case.me() => {
            let to = &request.record.to;
            if counted.iter().any(|(_, lock)| lock.record.name == *to) {
                return None;
            }
            // Stopping the IO thread would block the old primary's commits, and with them the fence.
            (Reason::Paused, format!("waiting for {to} to fence the old primary before the election"))
        }
        Some(_) => return None,
        None => policy::barred(case, &local.epochs)?,
    };
    if quorum::leader(&counted).is_some_and(|(_, lock)| lock.record.name != case.me()) {
        return None;
    }
    Some(withdrawing(case, Outcome::wait(Role::Replica, reason, why)))
}

/// Adds the withdrawal of our vote, which is valid only while we keep the IO thread stopped.
fn withdrawing(case: &Case<'_>, outcome: Outcome) -> Outcome {
    match case.own_locks().next() {
        Some((sequence, lock)) => {
            outcome.write(Purpose::Withdraw, vec![Op::Delete(Path::Lock(sequence), lock.version)]).urgent()
        }
        None => outcome,
    }
}
