//! Rules for operator controls: `failover.mode`, `failover.cooldown`, `pause`, `fence`, and manual promotion after a
//! failure. See [`crate::core::consent`] for the rationale.

use std::time::Duration;

use super::adoption::{next_lease, own_master};
use super::primary::release_ops;
use super::race::{Race, counted};
use super::{join, with_hint};
use crate::core::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::core::case::{Case, Term};
use crate::core::consent::{self, OPEN_WITHIN};
use crate::core::memory::LocalState;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Progress, Role, SwitchoverRequest, Topology};
use crate::core::view::Seen;
use crate::core::{changes, election};

/// Timeout for one attempt to fence the old primary before a claim.
const FENCE_FIRST: Duration = Duration::from_secs(2);

/// Delay between fencing attempts.
const FENCE_AGAIN: Duration = Duration::from_secs(1);

/// Recreates `master` after a session loss, while a pause keeps our lease valid.
pub fn take_again(case: &Case<'_>) -> Option<Outcome> {
    case.connected()?;
    case.member()?;
    let topology = case.topology()?;
    let lease = case.lease_node().filter(|lease| lease.record.name == case.me())?;
    let ours = consent::paused_lease(case) && lease.record.epoch == topology.record.epoch;
    if !ours || case.view.ensemble.master.here().is_some() {
        return None;
    }
    let ops = vec![
        // Ensures that no other epoch has begun.
        Op::Check(Path::Topology, topology.version),
        Op::Create(Path::Master, Record::Master(own_master(case, topology.record.epoch)?)),
        Op::Set(Path::Lease, Record::Lease(next_lease(case)?), lease.version),
    ];
    let text = "paused: recreating the master node after losing the ZooKeeper session";
    Some(Outcome::wait(Role::Primary, Reason::Paused, text).write(Purpose::TakeOver, ops).urgent())
}

/// Prevents an election while a paused lease may be in use, unless an operator requested a promotion.
pub fn paused(case: &Case<'_>) -> Option<Outcome> {
    if !consent::paused_lease(case) || consent::by_hand(case).is_some() {
        return None;
    }
    let role = if case.may_write() { Role::Primary } else { Role::Replica };
    Some(withdrawing(case, Outcome::wait(role, Reason::Paused, consent::paused(case)?)))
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

/// Releases the lease of a manually fenced primary once it is proven read-only.
pub fn fenced_primary(
    case: &Case<'_>,
    local: &mut LocalState,
    Term { topology, held, .. }: Term<'_>,
) -> Option<Outcome> {
    if !case.view.server.fenced_by_hand {
        return None;
    }
    // The fence must have completed. The variable already reads ON while the statement waits for commits.
    let read_only = case.view.server.fenced.is_some() && case.facts().is_some_and(|facts| facts.super_read_only);
    if !read_only {
        let text = "manually fenced; disabling writes";
        return Some(
            Outcome::wait(Role::Primary, Reason::FencedByHand, text).act(Action::Fence(Reason::FencedByHand)).urgent(),
        );
    }
    local.switchover.switch = None;
    let text = "manually fenced and read-only; releasing the lease";
    let ops = release_ops(case, topology, Reason::FencedByHand, case.stays_closed(held))?;
    Some(Outcome::wait(Role::Replica, Reason::FencedByHand, text).write(Purpose::Release, ops).urgent())
}

/// The primary has failed but keeps its role. If mysqld has exited, `topology` stops naming it
/// (`docs/protocol.md#guarantees`). An unresponsive server stays named, because it may accept writes at any moment.
pub(super) fn keeps_role(case: &Case<'_>, topology: &Seen<Topology>, why: &str) -> Option<Outcome> {
    let (reason, stays) = consent::role_stays(case)?;
    let outcome = Outcome::wait(Role::Primary, reason, join(why, &stays));
    if topology.record.primary.is_none() || !case.exited() {
        return Some(outcome);
    }
    let next = changes::without_primary(&topology.record, case, Reason::MysqlDown);
    Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]))
}

/// Removes an expired pause. The primary that acknowledged it, or its successor, does this.
pub fn end_pause(case: &Case<'_>, local: &LocalState) -> Option<Outcome> {
    let pause = case.view.ensemble.pause.here()?;
    // If the lease carries the pause but `local` does not, `consent::acknowledge` has expired it.
    let carried = case.lease_node().is_some_and(|lease| lease.record.paused.as_ref() == Some(&pause.record.operation));
    let ended = pause.record.for_ms.is_some() && (carried || consent::is_over(case, pause));
    if !ended || local.pause.is_some() {
        return None;
    }
    let text = "the pause has expired; resuming normal operation";
    let ops = vec![Op::Delete(Path::Pause, pause.version)];
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::Progress, ops))
}

/// Stays out of the election if the mode, cooldown, a pause or a fence bars us from leading and no other member leads.
pub fn not_told(case: &Case<'_>, local: &LocalState) -> Option<Outcome> {
    let (counted, _) = counted(case)?;
    let (reason, why) = match consent::by_hand(case) {
        Some(request) if consent::paused_lease(case) && request.record.to != case.me() => {
            let to = &request.record.to;
            if counted.iter().any(|(_, lock)| lock.record.name == *to) {
                return None;
            }
            // Stopping the IO thread would block the old primary's commits, and with them the fence.
            (Reason::Paused, format!("waiting for {to} to fence the old primary before the election"))
        }
        Some(_) => return None,
        None => consent::barred(case, &local.epochs)?,
    };
    if election::leader(&counted).is_some_and(|(_, lock)| lock.record.name != case.me()) {
        return None;
    }
    Some(withdrawing(case, Outcome::wait(Role::Replica, reason, why)))
}

/// Fences the old primary before a manual promotion overrides its paused lease.
///
/// This precedes stopping the IO threads, because commits that wait for semi-sync would block the fence. The fence is
/// repeated until a pending write-enable from the old primary's agent can no longer take effect.
pub fn prove_fenced(case: &Case<'_>, race: &mut Race) -> Option<Outcome> {
    let request = consent::told(case)?;
    if !consent::paused_lease(case) {
        return None;
    }
    let old = race.from.clone()?;
    let member = case.topology()?.record.members.get(&old)?;
    if race.proven {
        return None;
    }
    let started = *race.proving.get_or_insert(case.now);
    let came = case.view.server.came_of(MysqlKind::FenceRemote, started);
    race.proven = match came {
        Some(Ok(at)) => at >= started + OPEN_WITHIN,
        Some(Err(_)) => request.record.force,
        None => false,
    };
    if race.proven {
        return None;
    }
    let last = came.map(|came| came.unwrap_or_else(|failure| failure.at));
    let text = match came.and_then(Result::err) {
        Some(failure) => with_hint(
            &format!(
                "promotion is blocked: {old} may be writable under a paused lease and cannot be fenced remotely: {}",
                failure.why
            ),
            "bring that host back, or use 'promote --allow-data-loss' if it is certainly powered off",
        ),
        None => format!("{old} may be writable under a paused lease; fencing it before the election"),
    };
    let fence = MysqlAction::FenceRemote {
        address: member.address.clone(),
        server_uuid: member.server_uuid.clone(),
        limit: FENCE_FIRST,
        acknowledged: true,
    };
    let outcome = Outcome::wait(Role::Replica, Reason::Paused, text).urgent();
    Some(if last.is_none_or(|at| case.now >= at + FENCE_AGAIN) { outcome.mysql(fence) } else { outcome })
}

/// Returns the reason and request update for a manual promotion. The update is part of the claim, so the request can
/// only be cancelled before it.
pub(super) fn carried_out(case: &Case<'_>) -> Option<(Reason, Op)> {
    let request = consent::told(case)?;
    let reason = if request.record.force { Reason::Forced } else { Reason::PromotedByHand };
    let record = SwitchoverRequest { progress: Progress::Released, ..request.record.clone() };
    Some((reason, Op::Set(Path::Switchover, Record::Switchover(record), request.version)))
}
