//! Probes a primary that has stopped renewing its lease, and stops the IO thread early if it is unreachable (case 10
//! in [`crate::fencing::failsafe`]).

use std::time::Duration;

use super::cascade::Upstream;
use super::source;
use super::state::Replica;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy::{self, Epochs};
use crate::fencing::failsafe::{ReachabilityChecks, Receiver};
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind, Tries};
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{Lease, Role};
use crate::model::snapshot::{Session, Versioned};
use crate::model::time::Moment;

/// Connection timeout for a reachability check. It allows a round trip on any network fit for replication.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// Interval between reachability checks.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Interval and timeout of the checks for a primary's return while its lease runs out. The vote waits for the last one.
const RETURN_INTERVAL: Duration = Duration::from_millis(100);

/// For this long after a false alarm, the IO thread is stopped only after a silence of this many heartbeats.
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(15);
const SILENCE_AFTER_FALSE_ALARM: u32 = 5;

/// Like [`check_primary`], but without a ZooKeeper session. If the dead host also ran the ZooKeeper leader, electing a
/// new one can take the whole lease TTL.
///
/// The primary may instead be healthy and briefly unreachable during a full ZooKeeper outage. It then needs our
/// acknowledgements, and no renewal will show that. So this rule requires a longer silence and two consecutive failed
/// checks. It starts only before the lease expires, since nothing is gained later. Replication resumes as soon as the
/// host responds (`resume`).
pub(crate) fn without_session(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Outcome> {
    let Session::Lost { .. } = ctx.view.snapshot.session else {
        return None;
    };
    let is_registered = ctx
        .agent(ctx.me())
        .is_some_and(|agent| agent.instance == ctx.view.config.instance);
    let too_late = ctx.now >= ctx.lease_over_at() && local.receiver.reachability.is_none_or(|early| !early.unreachable);
    if !is_registered || too_late || ctx.writable() || ctx.lease().is_some() {
        return None;
    }
    check_primary(ctx, replica, local)
}

/// Stops the IO thread if the primary is unreachable and only the failsafe window remains of its lease.
///
/// This is not a vote. It lets the window elapse while the session expires, and a renewal undoes it. The received set
/// must also have stopped growing, so one lost packet does not trigger it.
pub(super) fn check_primary(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Outcome> {
    let Some(lease) = ageing_lease(ctx, &local.epochs) else {
        local.receiver.reachability = None;
        return None;
    };
    let stopped = ctx
        .facts()?
        .channel
        .as_ref()
        .is_none_or(|channel| channel.io == IoThread::No);
    // An old renewal that only becomes visible after a reconnect must not reset the state.
    let previous = local
        .receiver
        .reachability
        .filter(|early| early.lease == lease.version || (early.unreachable && stopped));
    if stopped && previous.is_none_or(|early| !early.unreachable) {
        return None; // we did not stop it
    }
    let due = ReachabilityChecks {
        lease: lease.version,
        asked: ctx.now,
        missed: 0,
        unreachable: false,
        without_session: has_no_session(ctx),
    };
    local.receiver.reachability = Some(ReachabilityChecks {
        lease: lease.version,
        ..previous.unwrap_or(due)
    });
    let name = &lease.record.name;
    match probe_state(ctx, &mut local.receiver)? {
        ProbeState::Unreachable if !stopped => Some(stopped_early(name).mysql(MysqlAction::StopIo)),
        ProbeState::Unreachable => while_stopped(ctx, replica, local, name),
        ProbeState::Inconclusive => Some(probing(ctx, lease)),
        ProbeState::Idle => None,
        ProbeState::Due { missed } => {
            let early = local.receiver.reachability.as_mut()?;
            (early.asked, early.missed) = (ctx.now, missed);
            reach(ctx, name, probing(ctx, lease))
        }
        ProbeState::Pending => reach(ctx, name, probing(ctx, lease)),
    }
}

/// Returns true if we have no session, and so cannot see renewals.
fn has_no_session(ctx: &Context<'_>) -> bool {
    ctx.connected().is_none()
}

/// Returns true if we have stayed connected since the last renewal, and so would have seen a newer one.
///
/// Otherwise ZooKeeper may be the cause of the silence, and the stricter checks of `without_session` apply. A brief
/// network fault would else cost a healthy primary its acknowledgements (simulation seed 504397).
fn would_have_seen_renewal(ctx: &Context<'_>) -> bool {
    let renewed = ctx.lease_node().map(|lease| lease.first_seen);
    ctx.connected()
        .zip(renewed)
        .is_some_and(|((since, _), renewed)| since <= renewed)
}

/// The result of the reachability checks on the primary's host.
enum ProbeState {
    /// The host is unreachable and has stopped sending transactions.
    Unreachable,
    /// The check failed, but transactions arrived too recently to be sure.
    Inconclusive,
    /// The host responds or still sends transactions. The next check is not due yet.
    Idle,
    /// The next check is due.
    Due {
        /// Consecutive failed checks so far.
        missed: u32,
    },
    /// The current check is pending or was dropped.
    Pending,
}

fn probe_state(ctx: &Context<'_>, receiver: &mut Receiver) -> Option<ProbeState> {
    let grew = receiver.growth.grew();
    let early = receiver.reachability.as_mut()?;
    if early.unreachable {
        return Some(ProbeState::Unreachable);
    }
    let (silence, misses) = if would_have_seen_renewal(ctx) { (1, 1) } else { (2, 2) };
    let had_false_alarm = receiver
        .false_alarm
        .is_some_and(|at| ctx.now.since(at) < FALSE_ALARM_MEMORY);
    let silence = if had_false_alarm {
        SILENCE_AFTER_FALSE_ALARM
    } else {
        silence
    };
    let next_check = |at: Moment, missed| {
        if ctx.now < at + PROBE_INTERVAL {
            ProbeState::Idle
        } else {
            ProbeState::Due { missed }
        }
    };
    let failed = match ctx.attempts(MysqlKind::Reach).since(early.asked).result() {
        None => return Some(ProbeState::Pending),
        Some(Ok(at)) => return Some(next_check(at, 0)),
        Some(Err(failure)) => failure.at,
    };
    let recent = grew.is_some_and(|grew| ctx.now.since(grew) < ctx.primary_intervals().heartbeat() * silence);
    if !recent && early.missed + 1 >= misses {
        // The next check follows the stop at once. A primary that is back has little time left without acknowledgements.
        (early.unreachable, early.without_session, early.asked) = (true, has_no_session(ctx), ctx.now);
        return Some(ProbeState::Unreachable);
    }
    Some(match grew.is_some_and(|grew| grew > failed) {
        // Transactions arrived after the failed check, so the host is alive.
        true => next_check(failed, 0),
        false if early.missed + 1 < misses => ProbeState::Due {
            missed: early.missed + 1,
        },
        false => ProbeState::Inconclusive,
    })
}

/// The IO thread was stopped early. Replication resumes when the primary's host answers again, unless we can expect to
/// see a renewal instead. The host may have been briefly unreachable just as the ensemble returned, and its agent may
/// be the last to reconnect (simulation seed 21007386). Without a session, this applies only to a stop made without
/// one. A candidate never gets here, because the leader may rely on its stop
/// (`docs/internals/hazards.md#3-stale-votes`).
///
/// In either case, a host that answers again gets time to renew its lease before an election starts.
fn while_stopped(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState, name: &str) -> Option<Outcome> {
    let early = local.receiver.reachability.as_mut()?;
    let stays_stopped = if has_no_session(ctx) {
        !early.without_session
    } else {
        would_have_seen_renewal(ctx)
    };
    let (interval, limit) = match stays_stopped {
        true => (RETURN_INTERVAL, RETURN_INTERVAL),
        false => (PROBE_INTERVAL, CONNECT_TIMEOUT),
    };
    match ctx.attempts(MysqlKind::Reach).since(early.asked).result() {
        Some(Ok(at)) => {
            local.receiver.primary_returned = Some(at);
            return if stays_stopped {
                Some(stopped_early(name))
            } else {
                resume(ctx, replica, local)
            };
        }
        Some(Err(_)) if ctx.now < early.asked + interval => return Some(stopped_early(name)),
        Some(Err(_)) => early.asked = ctx.now,
        None => {}
    }
    // A frozen host accepts connections too.
    let address = ctx.topology()?.record.members.get(name)?.address.clone();
    Some(stopped_early(name).mysql(MysqlAction::Reach {
        address,
        limit,
        greeting: true,
        tries: Tries::One,
    }))
}

/// Adds a reachability check of this member's host to `outcome`.
fn reach(ctx: &Context<'_>, name: &str, outcome: Outcome) -> Option<Outcome> {
    let address = ctx.topology()?.record.members.get(name)?.address.clone();
    // A slow greeting alone may come from load. With a silent agent too, the whole host is probably frozen.
    let greeting = is_overdue(ctx, ctx.lease_node()?);
    Some(outcome.mysql(MysqlAction::Reach {
        address,
        limit: CONNECT_TIMEOUT,
        greeting,
        tries: Tries::AnyOfSeveral,
    }))
}

/// Returns true if we have been connected for long enough to see a renewal, and have seen none. We may have had to
/// reconnect first, because our ZooKeeper server froze together with the primary.
fn is_overdue(ctx: &Context<'_>, lease: &Versioned<Lease>) -> bool {
    let limit = ctx.primary_intervals().renew() + ctx.view.config.op_timeout;
    ctx.connected()
        .is_some_and(|(since, _)| ctx.now.since(since.max(lease.first_seen)) > limit)
}

/// Reports a probe of the primary. With a short lease TTL, probing starts before the next renewal is even due, so it
/// also happens in a healthy cluster.
fn probing(ctx: &Context<'_>, lease: &Versioned<Lease>) -> Outcome {
    let name = &lease.record.name;
    if !is_overdue(ctx, lease) && !has_no_session(ctx) {
        let text = format!("routine connectivity check of {name}");
        return Outcome::wait(Role::Replica, Reason::Replicating, text)
            .urgent()
            .routine();
    }
    let text = format!("no recent lease renewal seen from {name}; checking that it is reachable");
    Outcome::wait(Role::Replica, Reason::Replicating, text).urgent()
}

fn stopped_early(name: &str) -> Outcome {
    let text = format!("{name} is unreachable; stopping the IO thread while waiting for a lease renewal");
    Outcome::wait(Role::Replica, Reason::IoThreadStoppedEarly, text).urgent()
}

/// Resumes replication from a primary that is reachable again, although no renewal has been seen.
///
/// No election relies on our stop: either it began after we lost the session, or we have not voted. We cannot have left
/// the sync set unknowingly either. Removal needs our confirmation, and an evicted member cannot connect. A quorum that
/// excludes us leaves too few replicas to acknowledge the old primary's commits.
fn resume(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState) -> Option<Outcome> {
    let primary = &ctx.others_master()?.record;
    local.receiver.reachability = None;
    let text = format!("{} is reachable again; resuming replication", primary.name);
    Some(source::change(
        ctx,
        replica,
        &Upstream::direct(primary),
        Reason::Replicating,
        text,
    ))
}

/// Returns the primary's lease if little more than the failsafe window remains of it and this agent could vote.
fn ageing_lease<'a>(ctx: &Context<'a>, epochs: &Epochs) -> Option<&'a Versioned<Lease>> {
    ctx.member()?;
    let epoch = ctx.topology()?.record.epoch;
    let master = &ctx.others_master()?.record;
    let lease = ctx.lease_node()?;
    let record = &lease.record;
    let is_current = record.name == master.name && record.epoch == epoch && master.epoch == epoch;
    if !is_current || record.released || record.paused.is_some() || record.failsafe_window_ms == 0 || !ctx.healthy() {
        return None;
    }
    // Do not stop replicating while the promotion policy forbids an election (`policy`).
    if policy::promotion_blocker(ctx, epochs).is_some() {
        return None;
    }
    let threshold =
        Duration::from_millis(record.ttl_ms.saturating_sub(record.failsafe_window_ms)).saturating_sub(CONNECT_TIMEOUT);
    (ctx.now >= lease.first_seen + threshold).then_some(lease)
}
