//! Probes a primary that has stopped renewing its lease, and stops the IO thread early if it is unreachable (case 10
//! in [`crate::fencing::failsafe`]).

use std::time::Duration;

use super::cascade::Upstream;
use super::source;
use super::state::Replica;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy::{self, Epochs};
use crate::fencing::failsafe::{self, ReachabilityChecks, Receiver};
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind, Tries};
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{Lease, Role};
use crate::model::snapshot::{Session, Versioned};
use crate::model::time::Moment;
use crate::model::timers::failsafe::{
    CONNECT_TIMEOUT, FALSE_ALARM_MEMORY, PROBE_INTERVAL, RETURN_INTERVAL, SILENCE_AFTER_FALSE_ALARM,
};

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
    if !is_registered || ctx.writable() || ctx.lease().is_some() {
        return None;
    }

    let has_stopped_early = local.receiver.reachability.is_some_and(|checks| checks.unreachable);
    if ctx.now >= ctx.lease_over_at() && !has_stopped_early {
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

    let channel = ctx.facts()?.channel.as_ref();
    let io_is_stopped = channel.is_none_or(|channel| channel.io == IoThread::No);
    let stopped_by_us = local.receiver.reachability.is_some_and(|checks| checks.unreachable);
    if io_is_stopped && !stopped_by_us {
        return None;
    }

    let checks = match local.receiver.reachability {
        Some(checks) if checks.lease == lease.version => checks,
        // An old renewal that only becomes visible after a reconnect must not reset the state.
        Some(checks) if io_is_stopped => ReachabilityChecks {
            lease: lease.version,
            ..checks
        },
        _ => ReachabilityChecks {
            lease: lease.version,
            asked: ctx.now,
            missed: 0,
            unreachable: false,
            without_session: has_no_session(ctx),
        },
    };
    local.receiver.reachability = Some(checks);
    local.receiver.checked_epoch = Some(lease.record.epoch);

    let name = &lease.record.name;
    match probe_state(ctx, &mut local.receiver)? {
        ProbeState::Unreachable if io_is_stopped => while_stopped(ctx, replica, local, name),
        ProbeState::Unreachable => Some(stopped_early(name).mysql(MysqlAction::StopIo)),
        ProbeState::Inconclusive => Some(probing(ctx, lease)),
        ProbeState::Idle => None,
        ProbeState::Due { missed } => {
            let checks = local.receiver.reachability.as_mut()?;
            checks.asked = ctx.now;
            checks.missed = missed;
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
    let Some((connected_at, _)) = ctx.connected() else {
        return false;
    };
    ctx.lease_node().is_some_and(|lease| connected_at <= lease.first_seen)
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

/// Evaluates the last reachability check, and records if it shows that the primary is unreachable. Returns `None` if
/// no checks are under way.
fn probe_state(ctx: &Context<'_>, receiver: &mut Receiver) -> Option<ProbeState> {
    let thresholds = thresholds(ctx, receiver);
    let last_received = receiver.growth.grew();
    let checks = receiver.reachability.as_mut()?;
    if checks.unreachable {
        return Some(ProbeState::Unreachable);
    }

    let failed_at = match ctx.attempts(MysqlKind::Reach).since(checks.asked).result() {
        None => return Some(ProbeState::Pending),
        Some(Ok(reached_at)) => return Some(state_of_live_host(ctx, reached_at)),
        Some(Err(failure)) => failure.at,
    };

    let missed = checks.missed + 1;
    let is_silent = last_received.is_none_or(|at| ctx.now.since(at) >= thresholds.silence);
    if is_silent && missed >= thresholds.failed_checks {
        checks.unreachable = true;
        checks.without_session = has_no_session(ctx);
        // The next check follows the stop at once. A primary that is back has little time left without
        // acknowledgements.
        checks.asked = ctx.now;
        return Some(ProbeState::Unreachable);
    }

    let received_after_failure = last_received.is_some_and(|at| at > failed_at);
    if received_after_failure {
        Some(state_of_live_host(ctx, failed_at))
    } else if missed < thresholds.failed_checks {
        Some(ProbeState::Due { missed })
    } else {
        Some(ProbeState::Inconclusive)
    }
}

/// The primary counts as unreachable once both of these are reached.
struct Thresholds {
    /// For how long no transaction has arrived.
    silence: Duration,
    /// How many consecutive checks have failed.
    failed_checks: u32,
}

/// Returns the thresholds, which are higher if we may have missed a renewal or have recently raised a false alarm.
fn thresholds(ctx: &Context<'_>, receiver: &Receiver) -> Thresholds {
    let heartbeat = ctx.primary_intervals().heartbeat();
    let mut thresholds = if would_have_seen_renewal(ctx) {
        Thresholds {
            silence: heartbeat,
            failed_checks: 1,
        }
    } else {
        Thresholds {
            silence: heartbeat * 2,
            failed_checks: 2,
        }
    };

    if let Some(false_alarm) = receiver.false_alarm
        && ctx.now.since(false_alarm) < FALSE_ALARM_MEMORY
    {
        thresholds.silence = heartbeat * SILENCE_AFTER_FALSE_ALARM;
    }
    thresholds
}

/// Returns the state for a host that is known to be alive, and whose last check ended at `checked_at`.
fn state_of_live_host(ctx: &Context<'_>, checked_at: Moment) -> ProbeState {
    if ctx.now < checked_at + PROBE_INTERVAL {
        ProbeState::Idle
    } else {
        ProbeState::Due { missed: 0 }
    }
}

/// Keeps checking the primary's host after the IO thread was stopped early.
///
/// Replication resumes when the host answers again, unless we can expect to see a renewal instead. The host may have
/// been briefly unreachable just as the ensemble returned, and its agent may be the last to reconnect (simulation seed
/// 21007386). Without a session, replication resumes only if it was also stopped without one. A candidate never gets
/// here, because the election leader may rely on its stop (`docs/internals/hazards.md#3-stale-votes`).
///
/// In either case, a host that answers again gets time to renew its lease before an election starts.
fn while_stopped(ctx: &Context<'_>, replica: &mut Replica, local: &mut LocalState, name: &str) -> Option<Outcome> {
    let checks = local.receiver.reachability.as_mut()?;
    let may_resume = if has_no_session(ctx) {
        checks.without_session
    } else {
        !would_have_seen_renewal(ctx)
    };
    let interval = if may_resume { PROBE_INTERVAL } else { RETURN_INTERVAL };
    let timeout = if may_resume { CONNECT_TIMEOUT } else { RETURN_INTERVAL };

    let attempts = ctx.attempts(MysqlKind::Reach).since(checks.asked);
    if let Some(reached_at) = attempts.succeeded_at() {
        local.receiver.primary_returned = Some(reached_at);
        if may_resume {
            return resume(ctx, replica, local);
        }
        return Some(stopped_early(name));
    }

    if attempts.failure().is_some() {
        if ctx.now < checks.asked + interval {
            return Some(stopped_early(name));
        }
        checks.asked = ctx.now;
    }

    let check = MysqlAction::Reach {
        address: ctx.topology()?.record.members.get(name)?.address.clone(),
        limit: timeout,
        // A frozen host accepts connections too.
        greeting: true,
        tries: Tries::One,
    };
    Some(stopped_early(name).mysql(check))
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
    let Some((connected_at, _)) = ctx.connected() else {
        return false;
    };

    let waiting_since = connected_at.max(lease.first_seen);
    ctx.now.since(waiting_since) > ctx.primary_intervals().renew() + ctx.view.config.op_timeout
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
    let upstream = Upstream::direct(primary);
    Some(source::change(ctx, replica, &upstream, Reason::Replicating, text))
}

/// Returns the primary's lease if little more than the failsafe window remains of it and this agent could vote.
fn ageing_lease<'a>(ctx: &Context<'a>, epochs: &Epochs) -> Option<&'a Versioned<Lease>> {
    if ctx.member().is_none() || !ctx.healthy() {
        return None;
    }

    let epoch = ctx.topology()?.record.epoch;
    let master = &ctx.others_master()?.record;
    let lease = ctx.lease_node()?;
    let record = &lease.record;
    let is_current = record.name == master.name && record.epoch == epoch && master.epoch == epoch;
    let failsafe_applies = !record.released && record.paused.is_none() && record.failsafe_window_ms > 0;
    if !is_current || !failsafe_applies {
        return None;
    }

    // Slow commits suggest lost packets. A check would then often fail, and the next login would take seconds.
    if failsafe::long_window(record).is_some() {
        return None;
    }

    // Do not stop replicating while the promotion policy forbids an election.
    if policy::promotion_blocker(ctx, epochs).is_some() {
        return None;
    }

    let ttl_before_window = Duration::from_millis(record.ttl_ms.saturating_sub(record.failsafe_window_ms));
    let first_check_at = lease.first_seen + ttl_before_window.saturating_sub(CONNECT_TIMEOUT);
    (ctx.now >= first_check_at).then_some(lease)
}
