//! Checks a request and its target in every step, until an attempt begins to disable writes.

use std::time::Duration;

use super::state::{ActiveSwitchover, Phase, Request, Switchover};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::candidates::Overrides;
use crate::eligibility::ranking::{self, Occasion};
use crate::eligibility::{candidates, non_sync};
use crate::hooks::pre_demote;
use crate::message::describe_errant;
use crate::model::action::Purpose;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Freshness, Progress, Role, Topology};
use crate::model::server::Health;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::timers::switchover::TARGET_PROBE_INTERVAL;
use crate::records::topology;
use crate::standby;

/// Why the switchover cannot proceed.
enum Objection {
    /// Waiting will not help.
    Permanent(Message),
    /// The request waits until it times out. Writes continue meanwhile.
    Transient(Message),
    /// The target has not reported since the request.
    NoReport,
}

impl From<Obstacle> for Objection {
    fn from(obstacle: Obstacle) -> Self {
        if obstacle.transient {
            Self::Transient(obstacle.why)
        } else {
            Self::Permanent(obstacle.why)
        }
    }
}

/// Validates the request, and starts to track it in `state`. Returns the outcome that refuses it or makes it wait, or
/// `None` if the switchover may proceed.
pub(super) fn refuse_or_wait(request: Request<'_>, state: &mut Switchover) -> Option<Outcome> {
    let ctx = request.ctx;
    let record = &request.node.record;
    let epoch = request.topology.record.epoch;
    let me = ctx.me();
    if record.epoch != epoch || record.from != me {
        let why = format!(
            "the request is for {} in epoch {}, but {me} is the primary of epoch {epoch}",
            record.from, record.epoch
        );
        return Some(refuse(state, request, why.into()));
    }

    let switchover = start_or_resume(request, state);
    let text = match check(request, switchover) {
        Ok(()) => return None,
        Err(Objection::NoReport) => format!("switchover: waiting for a status update from {}", record.to).into(),
        Err(Objection::Transient(why)) if ctx.now < switchover.deadline => {
            why.context(format!("switchover to {} is waiting", record.to))
        }
        Err(Objection::Transient(why) | Objection::Permanent(why)) => return Some(refuse(state, request, why)),
    };

    // Undo the preparations while the switchover waits.
    state.end_preparation();
    let outcome = request.recall_replicas(Outcome::wait(Role::Primary, Reason::Switchover, text));
    Some(request.release_clients(outcome))
}

/// Returns the state of the switchover for `request`, which is created on first sight. It replaces that of any other.
fn start_or_resume<'s>(request: Request<'_>, state: &'s mut Switchover) -> &'s ActiveSwitchover {
    let record = &request.node.record;
    if let Some(switchover) = &state.active
        && switchover.operation != record.operation
    {
        state.active = None;
    }

    state.active.get_or_insert_with(|| ActiveSwitchover {
        operation: record.operation.clone(),
        to: record.to.clone(),
        started: request.ctx.now,
        // Count from first sight, so that a request made while we were not primary cannot run much later.
        deadline: request.node.first_seen + Duration::from_millis(record.timeout_ms),
        phase: Phase::AwaitingTarget,
        failure: None,
        tries: 0,
        has_attached: false,
    })
}

/// Returns the first objection to the switchover. Nothing is checked once it has begun to disable writes.
fn check(request: Request<'_>, switchover: &ActiveSwitchover) -> Result<(), Objection> {
    if matches!(switchover.phase, Phase::DisablingWrites { .. }) {
        return Ok(());
    }

    let ctx = request.ctx;
    let record = &request.node.record;
    let is_late = ctx.now >= switchover.deadline;

    check_writable(ctx, switchover)?;
    if !record.site
        && let Some(obstacle) = obstacle(ctx, &request.topology.record, &record.to, Overrides::of(record))
    {
        return Err(obstacle.into());
    }
    check_hooks(request)?;

    if is_late && let Some(mut why) = switchover.failure.clone() {
        if switchover.tries > 1 {
            why = why.context(format!("tried {} times", switchover.tries));
        }
        return Err(Objection::Permanent(why));
    }

    // Check this before the lag: if our heartbeat is blocked, the target only appears to lag.
    if let Health::Blocked { by: why } | Health::Slow { why } = &ctx.view.server.health {
        let why = why.clone().context(format!("a write on {} is blocked", ctx.me()));
        return Err(Objection::Transient(why));
    }

    if record.site {
        check_standby(ctx)?;
    }
    if !is_late && !target_has_reported(request, switchover.started) {
        return Err(Objection::NoReport);
    }
    if !record.site {
        check_catch_up(ctx, &record.to)?;
    }

    if is_late {
        return Err(Objection::Permanent(describe_timeout(ctx, switchover)));
    }
    Ok(())
}

/// Passes if the local server is writable, or leads a standby.
fn check_writable(ctx: &Context<'_>, switchover: &ActiveSwitchover) -> Result<(), Objection> {
    if ctx.writable() || ctx.standby().is_some() {
        return Ok(());
    }

    // A restart, fence or operator disabled writes. Refuse now, so that `primary::read_only` can handle it.
    let why = match &switchover.failure {
        Some(failure) => failure.clone(),
        None => format!("the primary {} is currently read-only", ctx.me()).into(),
    };
    Err(Objection::Permanent(why))
}

/// Passes if our `pre_demote` has not failed, and the target's `pre_promote`, if it has one, has approved this request.
fn check_hooks(request: Request<'_>) -> Result<(), Objection> {
    let ctx = request.ctx;
    let operation = &request.node.record.operation;
    let to = &request.node.record.to;

    if let Some(why) = pre_demote::veto(ctx, operation) {
        let subject = format!("hooks.pre_demote on {} failed", ctx.me());
        return Err(Objection::Permanent(why.clone().context(subject)));
    }

    // A target that has the hook always publishes a result, whose `operation` is empty until the hook has answered.
    let Some(result) = target_agent(request).and_then(|agent| agent.record.pre_promote.as_ref()) else {
        return Ok(());
    };
    if result.operation != *operation {
        let text = format!("hooks.pre_promote on {to} has not finished");
        return Err(Objection::Transient(text.into()));
    }
    if let Some(why) = &result.refused {
        let subject = format!("hooks.pre_promote on {to} refused the promotion");
        return Err(Objection::Permanent(why.clone().context(subject)));
    }
    Ok(())
}

/// Passes if this cluster has a standby that could take over.
fn check_standby(ctx: &Context<'_>) -> Result<(), Objection> {
    let Some(link) = ctx.link().filter(|link| link.remote.is_cluster()) else {
        return Err(Objection::Permanent("this cluster has no standby".into()));
    };

    match standby::report::of_standby(ctx, link).obstacle {
        Some(why) => Err(Objection::Transient(why)),
        None => Ok(()),
    }
}

/// Returns whether the target has published a probe that was taken after `since`.
fn target_has_reported(request: Request<'_>, since: Moment) -> bool {
    // A record that was published within one heartbeat interval may hold an earlier probe.
    target_agent(request).is_some_and(|agent| agent.first_seen > since + agent.record.intervals.heartbeat())
}

/// Returns the record of the target's agent, if it has one. The target of a site switchover is the standby leader.
fn target_agent(request: Request<'_>) -> Option<&Versioned<AgentRecord>> {
    let view = request.ctx.view;
    if request.node.record.site {
        view.server.remote.agent.as_deref()
    } else {
        view.snapshot.agents.get(&request.node.record.to)
    }
}

/// Describes the timeout of a request to which there is no other objection.
fn describe_timeout(ctx: &Context<'_>, switchover: &ActiveSwitchover) -> Message {
    if let Some(demotion) = switchover.phase.demotion()
        && !pre_demote::has_succeeded(ctx, demotion)
    {
        let me = ctx.me();
        return format!("the request timed out while waiting for hooks.pre_demote on {me}").into();
    }
    "the request timed out before the switchover could start".into()
}

/// Passes if the target has caught up.
fn check_catch_up(ctx: &Context<'_>, to: &str) -> Result<(), Objection> {
    if overdue(ctx, to) > ctx.view.config.op_timeout {
        let text = format!("mysqld or the agent on {to} does not respond");
        return Err(Objection::Transient(text.into()));
    }

    let Some(lag) = target_lag(ctx, to) else {
        let text = format!("{to} has not caught up: its lag is unknown");
        return Err(Objection::Transient(text.into()));
    };
    if lag > ctx.view.config.max_target_lag() {
        // Lag compares two hosts' clocks, which may disagree.
        let hint = "if that looks wrong, compare clocks with 'mysql-ha-agent check'";
        let seconds = lag.as_secs_f64();
        let text = format!("{to} has not caught up: {seconds:.1} s behind");
        return Err(Objection::Transient(Message::new(text).with_hint(hint)));
    }
    Ok(())
}

/// Returns how far `to` lags behind this server, or `None` if that is unknown.
fn target_lag(ctx: &Context<'_>, to: &str) -> Option<Duration> {
    let server = ctx.server_of(to)?;

    // In a standby, the published lag includes the standby leader's.
    if ctx.standby().is_some() && server.freshness == Freshness::CaughtUp {
        return Some(Duration::ZERO);
    }
    server.lag_ms.map(Duration::from_millis)
}

/// Ends a request as refused if writes were never blocked, and otherwise as rolled back. Later rules clean up.
fn refuse(state: &mut Switchover, request: Request<'_>, why: Message) -> Outcome {
    let has_blocked_writes = state.active.as_ref().is_some_and(|switchover| switchover.tries > 0);
    if has_blocked_writes {
        // Keep the state, so that a repeated answer is the same. `clear_if_finished` clears it once the answer is
        // visible.
        state.end_preparation();
    } else {
        state.active = None;
    }

    // The announcement is the only trace of an attempt by the previous agent process.
    let was_interrupted = request.is_announced() && !request.ctx.writable();

    let to = &request.node.record.to;
    let answer = |progress: Progress, reason: Reason, verb: &str| {
        let detail = why.clone().context(format!("switchover to {to} {verb}"));
        Outcome::wait(Role::Primary, reason, detail)
            .write(Purpose::Progress, vec![request.answer(progress, why)])
            .urgent()
    };
    if has_blocked_writes || was_interrupted {
        answer(Progress::Undone, Reason::SwitchoverUndone, "rolled back")
    } else {
        answer(Progress::Refused, Reason::SwitchoverRefused, "refused")
    }
}

/// Returns when the local server last answered, or `None` unless a pending switchover waits for its reports.
pub(crate) fn target_probed_at(ctx: &Context<'_>) -> Option<Moment> {
    let has_primary = ctx.topology()?.record.primary.is_some();
    let is_awaited = is_awaited_by_own_primary(ctx) || is_awaited_by_other_site(ctx);
    if !has_primary || !is_awaited {
        return None;
    }

    ctx.view.server.answered_at.max(ctx.facts_at())
}

/// Returns whether a pending switchover in this cluster may wait for this server's reports.
fn is_awaited_by_own_primary(ctx: &Context<'_>) -> bool {
    let Some(request) = ctx.view.snapshot.switchover.record() else {
        return false;
    };
    if request.progress != Progress::Requested {
        return false;
    }

    // A site switchover waits for the standby's upstream replica, which can be any replica of the source.
    let may_be_upstream = ctx.standby().is_none() && ctx.own_master().is_none();
    request.to == ctx.me() || (request.site && may_be_upstream)
}

/// Returns whether this server is the standby leader, and the other site has a pending site switchover.
fn is_awaited_by_other_site(ctx: &Context<'_>) -> bool {
    let remote = &ctx.view.server.remote;
    let leads_standby = ctx.own_master().is_some() && ctx.standby().is_some();
    let force = false;
    leads_standby && remote.error.is_none() && remote.pending(force).is_some()
}

/// Returns how long ago the target's server last answered a probe, or `None` if its agent does not report that. An
/// agent does so only once it has seen the request.
pub(crate) fn target_silence(ctx: &Context<'_>, to: &str) -> Option<Duration> {
    let agent = ctx.view.snapshot.agents.get(to)?;
    let record_age = ctx.now.since(agent.first_seen);
    let probe_age_ms = agent.record.server.as_ref()?.probe_age_ms?;
    Some(record_age + Duration::from_millis(probe_age_ms))
}

/// Returns by how long the target's next probe is overdue. Zero while it reports none.
pub(super) fn overdue(ctx: &Context<'_>, to: &str) -> Duration {
    let silence = target_silence(ctx, to).unwrap_or_default();
    let tolerated_silence = (TARGET_PROBE_INTERVAL * 3).max(ctx.view.config.heartbeat_timeout / 4);
    silence.saturating_sub(tolerated_silence)
}

/// An obstacle to a switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// An explanation for the operator.
    pub why: Message,
    /// The obstacle is transient, so the switchover waits for it.
    pub transient: bool,
}

/// Returns why `to` cannot take over now. Also used by `promote --dry-run`.
pub fn obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, overrides: Overrides) -> Option<Obstacle> {
    if let Some(why) = permanent_obstacle(ctx, topology, to, overrides) {
        return Some(Obstacle { why, transient: false });
    }
    if let Some(obstacle) = unclassified_errant(ctx, to) {
        return Some(obstacle);
    }
    not_replicating(ctx, topology, to)
}

/// Returns a transient obstacle if the target has extra transactions that its agent has yet to classify as errant or as
/// no-ops. Transactions too recent to show here are caught by the target itself, against the final set.
fn unclassified_errant(ctx: &Context<'_>, to: &str) -> Option<Obstacle> {
    let extra = topology::extra_on_replica(ctx, to).filter(|extra| !extra.is_empty())?;
    Some(Obstacle {
        why: format!("{to} has {}", describe_errant(&extra)).into(),
        transient: true,
    })
}

/// Returns an obstacle that waiting will not resolve.
fn permanent_obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, overrides: Overrides) -> Option<Message> {
    if topology.primary.as_deref() == Some(to) {
        return Some(format!("{to} is already the {}", topology.title()).into());
    }
    if let Some(why) = candidates::why_not_promotable(&ctx.view.snapshot, topology, to, overrides) {
        return Some(why);
    }
    // An operator may name a target that is merely suspected, or runs an older series.
    if let Some(outranked) = ranking::outranked(&ctx.view.snapshot, topology, to, Occasion::Promote)
        && outranked.has_worse_data
        && !overrides.allow_data_loss
    {
        let hint = format!("if the data of {to} is right, run 'mysql-ha-agent promote {to} --allow-data-loss'");
        return Some(outranked.why.with_hint(hint));
    }

    let server = ctx.server_of(to)?;
    if let Some(ineligible) = server.ineligible.first() {
        return Some(ineligible.why.clone().context(format!("{to} cannot be promoted")));
    }
    if let Some(why) = non_sync::why_commits_would_block(ctx, topology, to) {
        return Some(why);
    }

    if let Some(source) = &server.source
        && let Some(error) = &source.error
        && !is_cascading(ctx, topology, to)
    {
        return Some(format!("replication on {to} has failed: {error}").into());
    }
    None
}

/// Returns whether `to` applies from a `replica.source` other than the primary. A connection error is then no reason to
/// refuse, because the request makes it change its source to the primary.
fn is_cascading(ctx: &Context<'_>, topology: &Topology, to: &str) -> bool {
    let Some(configured_source) = ctx.agent(to).and_then(|agent| agent.replica_source.as_ref()) else {
        return false;
    };
    if topology.primary.as_ref() == Some(configured_source) {
        return false;
    }
    let Some(member) = topology.members.get(configured_source) else {
        return false;
    };

    let channel = ctx.server_of(to).and_then(|server| server.source.as_ref());
    channel.is_some_and(|channel| channel.address == member.address && channel.sql_running)
}

/// Returns an obstacle if the target is not replicating, which is transient after a restart or role change. This uses
/// its agent's record, which is newer than its state in `topology`.
fn not_replicating(ctx: &Context<'_>, topology: &Topology, to: &str) -> Option<Obstacle> {
    let agent = ctx.agent(to)?;
    let primary = topology.members.get(topology.primary.as_ref()?)?;
    if topology::replicates_from(agent, &primary.server_uuid) && topology::receives(agent) {
        return None;
    }

    let needs_operator = match agent.reason {
        Reason::ReplicationBroken => !is_cascading(ctx, topology, to),
        Reason::WaitingForRejoin | Reason::Rebuilding => true,
        _ => false,
    };
    if needs_operator {
        // Quote its agent, since it may be receiving but not applying.
        let why = agent.detail.clone().context(to);
        return Some(Obstacle { why, transient: false });
    }

    let why = format!("{to} is not replicating from the primary yet").into();
    Some(Obstacle { why, transient: true })
}
