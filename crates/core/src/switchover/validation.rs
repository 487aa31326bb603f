//! Checks a request and its target in every step, until an attempt begins to disable writes.

use std::time::Duration;

use super::state::{ActiveSwitchover, Phase, Request, Switchover};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{candidates, non_sync};
use crate::hooks::pre_demote;
use crate::message::describe_errant;
use crate::model::action::Purpose;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Freshness, Mode, Progress, Role, ServerRecord, Topology};
use crate::model::server::Health;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::records::topology;
use crate::standby;

/// How often the target of a pending switchover probes its server and publishes the result. The failure detector and
/// the ZooKeeper session need seconds, in which the primary would hand its role to a dead target.
pub const TARGET_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Why the switchover cannot proceed.
enum Objection {
    /// Waiting will not help.
    Permanent(Message),
    /// The request waits until it times out. Writes continue meanwhile.
    Transient(Message),
    /// The target has not reported since the request.
    NoReport,
}

/// Returns `None` if nothing speaks against the switchover.
pub(super) fn refuse_or_wait(request: Request<'_>, state: &mut Switchover) -> Option<Outcome> {
    let (ctx, record, epoch) = (request.ctx, &request.node.record, request.topology.record.epoch);
    if record.epoch != epoch || record.from != ctx.me() {
        let (asked, from, me) = (record.epoch, &record.from, ctx.me());
        let why = format!("the request is for {from} in epoch {asked}, but {me} is the primary of epoch {epoch}");
        return Some(refuse(state, request, why.into()));
    }
    state
        .active
        .take_if(|switchover| switchover.operation != record.operation);
    let switchover = state.active.get_or_insert_with(|| ActiveSwitchover {
        operation: record.operation.clone(),
        to: record.to.clone(),
        started: ctx.now,
        // Count from first sight, so that a request made while we were not primary cannot run much later.
        deadline: request.node.first_seen + Duration::from_millis(record.timeout_ms),
        phase: Phase::AwaitingTarget,
        failure: None,
        tries: 0,
        has_attached: false,
    });
    let text = match check(request, switchover) {
        Ok(()) => return None,
        Err(Objection::NoReport) => format!("switchover: waiting for a status update from {}", record.to).into(),
        Err(Objection::Transient(why)) if ctx.now < switchover.deadline => {
            why.context(format!("switchover to {} is waiting", record.to))
        }
        Err(Objection::Transient(why) | Objection::Permanent(why)) => return Some(refuse(state, request, why)),
    };
    // Recall the replicas and release drained clients while the switchover waits.
    state.end_preparation();
    let outcome = request.attach(Outcome::wait(Role::Primary, Reason::Switchover, text), Vec::new());
    Some(request.announce(outcome, false))
}

fn check(Request { ctx, node, topology }: Request<'_>, switchover: &ActiveSwitchover) -> Result<(), Objection> {
    let (record, me, to) = (&node.record, ctx.me(), &node.record.to);
    if matches!(switchover.phase, Phase::DisablingWrites { .. }) {
        return Ok(());
    }
    // A restart, fence or operator disabled writes. Refuse now, so that `primary::read_only` can handle it.
    if !ctx.writable() && ctx.standby().is_none() {
        let why = switchover
            .failure
            .clone()
            .unwrap_or_else(|| format!("the primary {me} is currently read-only").into());
        return Err(Objection::Permanent(why));
    }
    if let Some(obstacle) = obstacle(ctx, &topology.record, to, record.allow_newer).filter(|_| !record.site) {
        let objection = if obstacle.transient {
            Objection::Transient
        } else {
            Objection::Permanent
        };
        return Err(objection(obstacle.why));
    }
    if let Some(why) = pre_demote::veto(ctx, &record.operation) {
        let why = why.clone().context(format!("hooks.pre_demote on {me} failed"));
        return Err(Objection::Permanent(why));
    }
    // Only a target that has the hook publishes a result.
    let target = if record.site {
        ctx.view.server.remote.agent.as_deref()
    } else {
        ctx.view.snapshot.agents.get(to)
    };
    if let Some(result) = target.and_then(|agent| agent.record.pre_promote.as_ref()) {
        if result.operation != record.operation {
            let text = format!("hooks.pre_promote on {to} has not finished");
            return Err(Objection::Transient(text.into()));
        }
        if let Some(why) = &result.refused {
            let subject = format!("hooks.pre_promote on {to} refused the promotion");
            return Err(Objection::Permanent(why.clone().context(subject)));
        }
    }
    if let Some(why) = switchover.failure.as_ref().filter(|_| ctx.now >= switchover.deadline) {
        let mut why = why.clone();
        if switchover.tries > 1 {
            why = why.context(format!("tried {} times", switchover.tries));
        }
        return Err(Objection::Permanent(why));
    }
    // Check this first: if our heartbeat is blocked, the target only appears to lag.
    if let Health::Blocked { by } | Health::Slow { why: by } = &ctx.view.server.health {
        let why = by.clone().context(format!("a write on {me} is blocked"));
        return Err(Objection::Transient(why));
    }
    if record.site {
        let link = ctx.link().filter(|link| link.remote.is_cluster());
        let link = link.ok_or_else(|| Objection::Permanent("this cluster has no standby".into()))?;
        standby::report::of_standby(ctx, link)
            .obstacle
            .map_or(Ok(()), |why| Err(Objection::Transient(why)))?;
    }
    let late = ctx.now >= switchover.deadline;
    // Require a probe taken after the request. A record published within one heartbeat interval may predate it.
    let fresh =
        |agent: &Versioned<AgentRecord>| agent.first_seen > switchover.started + agent.record.intervals.heartbeat();
    if !target.is_some_and(fresh) && !late {
        return Err(Objection::NoReport);
    }
    if !record.site {
        check_catch_up(ctx, to)?;
    }
    if !late {
        return Ok(());
    }
    let awaits_hook = switchover
        .phase
        .demotion()
        .is_some_and(|demotion| !pre_demote::has_succeeded(ctx, demotion));
    let why = if awaits_hook {
        format!("the request timed out while waiting for hooks.pre_demote on {me}")
    } else {
        "the request timed out before the switchover could start".to_owned()
    };
    Err(Objection::Permanent(why.into()))
}

/// Passes if the target has caught up.
fn check_catch_up(ctx: &Context<'_>, to: &str) -> Result<(), Objection> {
    if overdue(ctx, to) > ctx.view.config.op_timeout {
        let text = format!("mysqld or the agent on {to} does not respond");
        return Err(Objection::Transient(text.into()));
    }
    // In a standby, the lag includes the leader's.
    let lag_ms = |server: &ServerRecord| match ctx.standby() {
        Some(_) if server.freshness == Freshness::CaughtUp => Some(0),
        _ => server.lag_ms,
    };
    let Some(lag) = ctx.server_of(to).and_then(lag_ms).map(Duration::from_millis) else {
        let text = format!("{to} has not caught up: its lag is unknown");
        return Err(Objection::Transient(text.into()));
    };
    if lag > max_target_lag(ctx) {
        // Lag compares two hosts' clocks, which may disagree.
        let hint = "if that looks wrong, compare clocks with 'mysql-ha-agent check'";
        let seconds = lag.as_secs_f64();
        let text = format!("{to} has not caught up: {seconds:.1} s behind");
        return Err(Objection::Transient(Message::new(text).with_hint(hint)));
    }
    Ok(())
}

/// Ends a request as refused if writes were never blocked, and otherwise as rolled back. Later rules clean up.
fn refuse(state: &mut Switchover, request: Request<'_>, why: Message) -> Outcome {
    // Keep the count so that a repeated answer is the same. `clear_if_finished` clears it once the answer is visible.
    state.active.take_if(|switchover| switchover.tries == 0);
    state.end_preparation();
    // The announcement is the only trace of an attempt by the previous agent process.
    let was_interrupted = request.topology.record.draining && !request.ctx.writable();
    let (progress, reason, verb) = match state.active.is_some() || was_interrupted {
        false => (Progress::Refused, Reason::SwitchoverRefused, "refused"),
        true => (Progress::Undone, Reason::SwitchoverUndone, "rolled back"),
    };

    let subject = format!("switchover to {} {verb}", request.node.record.to);
    Outcome::wait(Role::Primary, reason, why.clone().context(subject))
        .write(Purpose::Progress, vec![request.answer(progress, why)])
        .urgent()
}

/// Returns when the local server last answered, if a pending switchover waits for its reports. A site switchover may
/// wait for any member of the source, which can be the standby's feeder.
pub(crate) fn target_probed_at(ctx: &Context<'_>) -> Option<Moment> {
    let (request, remote) = (ctx.view.snapshot.switchover.record(), &ctx.view.server.remote);
    let may_feed = ctx.standby().is_none() && ctx.own_master().is_none();
    let is_named =
        request.is_some_and(|it| it.progress == Progress::Requested && (it.to == ctx.me() || (it.site && may_feed)));
    let takes_over = ctx.own_master().and(ctx.standby()).and(remote.pending(false)).is_some() && remote.error.is_none();
    ctx.topology()?.record.primary.as_ref()?;
    ctx.view
        .server
        .answered_at
        .max(ctx.facts_at())
        .filter(|_| is_named || takes_over)
}

/// Returns how long ago the target's server last answered a probe. `None` while it reports none: before it has seen
/// the request, and always in 0.2.0.
pub(crate) fn target_silence(ctx: &Context<'_>, to: &str) -> Option<Duration> {
    let agent = ctx.view.snapshot.agents.get(to)?;
    Some(ctx.now.since(agent.first_seen) + Duration::from_millis(agent.record.server.as_ref()?.probe_age_ms?))
}

/// Returns by how long the target's next probe is overdue. Zero while it reports none.
pub(super) fn overdue(ctx: &Context<'_>, to: &str) -> Duration {
    let silence = target_silence(ctx, to);
    silence
        .unwrap_or_default()
        .saturating_sub((TARGET_PROBE_INTERVAL * 3).max(ctx.view.config.heartbeat_timeout / 4))
}

/// An obstacle to a switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub why: Message,
    /// The obstacle is transient, so the switchover waits for it.
    pub transient: bool,
}

/// Returns why `to` cannot take over now. Also used by `promote --dry-run`.
pub fn obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, allow_newer: bool) -> Option<Obstacle> {
    let permanent = |why| Obstacle { why, transient: false };
    permanent_obstacle(ctx, topology, to, allow_newer)
        .map(permanent)
        .or_else(|| unclassified_errant(ctx, to))
        .or_else(|| not_replicating(ctx, topology, to))
}

/// The target has extra transactions that its agent has not classified yet. It will report them as errant or as no-ops.
/// Transactions too recent to show here are caught by the target itself, against the final set.
fn unclassified_errant(ctx: &Context<'_>, to: &str) -> Option<Obstacle> {
    let extra = topology::extra_on_replica(ctx, to).filter(|extra| !extra.is_empty())?;
    Some(Obstacle {
        why: format!("{to} has {}", describe_errant(&extra)).into(),
        transient: true,
    })
}

/// Returns an obstacle that waiting will not resolve.
fn permanent_obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, allow_newer: bool) -> Option<Message> {
    if topology.primary.as_deref() == Some(to) {
        return Some(format!("{to} is already the {}", topology.title()).into());
    }
    if let Some(why) = candidates::why_not_promotable(&ctx.view.snapshot, topology, to, allow_newer) {
        return Some(why);
    }
    if let Some(why) = candidates::yields_for_data(&ctx.view.snapshot, topology, to, Mode::Manual) {
        return Some(why);
    }
    let server = ctx.server_of(to)?;
    if let Some(ineligible) = server.ineligible.first() {
        return Some(ineligible.why.clone().context(format!("{to} cannot be promoted")));
    }
    if let Some(why) = non_sync::why_commits_would_block(ctx, topology, to) {
        return Some(why);
    }
    let error = server
        .source
        .as_ref()?
        .error
        .as_ref()
        .filter(|_| !is_cascading(ctx, topology, to))?;
    Some(format!("replication on {to} has failed: {error}").into())
}

/// Returns whether `to` applies from a `replica.source` other than the primary. A connection error is then no reason to
/// refuse, because the request makes it change its source to the primary.
fn is_cascading(ctx: &Context<'_>, topology: &Topology, to: &str) -> bool {
    let configured = ctx.agent(to).and_then(|agent| agent.replica_source.as_ref());
    let member = configured
        .filter(|name| topology.primary.as_ref() != Some(*name))
        .and_then(|name| topology.members.get(name));
    let source = ctx.server_of(to).and_then(|server| server.source.as_ref());
    member
        .zip(source)
        .is_some_and(|(member, source)| source.address == member.address && source.sql_running)
}

/// Returns an obstacle if the target is not replicating, which is transient after a restart or role change. This uses
/// its agent's record, which is newer than its state in `topology`.
fn not_replicating(ctx: &Context<'_>, topology: &Topology, to: &str) -> Option<Obstacle> {
    let (agent, primary) = (ctx.agent(to)?, topology.members.get(topology.primary.as_ref()?)?);
    if topology::replicates_from(agent, &primary.server_uuid) && topology::receives(agent) {
        return None;
    }
    let needs_operator = match agent.reason {
        Reason::ReplicationBroken => !is_cascading(ctx, topology, to),
        reason => matches!(reason, Reason::WaitingForRejoin | Reason::Rebuilding),
    };
    // Quote its agent, since it may be receiving but not applying.
    let why = match needs_operator {
        true => agent.detail.clone().context(to),
        false => format!("{to} is not replicating from the primary yet").into(),
    };
    Some(Obstacle {
        why,
        transient: !needs_operator,
    })
}

/// Returns the maximum lag of a caught-up target. Writing and observing a heartbeat each take up to one interval. The
/// minimum keeps a short lease from refusing a busy target.
pub(crate) fn max_target_lag(ctx: &Context<'_>) -> Duration {
    (ctx.view.config.heartbeat_interval * 2 + Duration::from_secs(1)).max(Duration::from_secs(3))
}
