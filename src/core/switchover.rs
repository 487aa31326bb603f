//! The old primary's side of a switchover (`docs/protocol.md#switchover`).
//!
//! A request from an earlier epoch is void. If the target dies after the release, we reclaim `master` after the
//! deadline and then enable writes. If we die after the release, the others hold an election once the hold has expired
//! on their clocks. If a long statement blocks read-only, the switchover is undone before anything else has changed.
//!
//! Each attempt checks for blockers, runs `hooks.pre_demote`, announces itself in `topology` and waits for open
//! transactions ([`super::drain`]). Clients finish their work and hold new work, instead of seeing error 1290.
//!
//! The request's timeout covers the whole switchover, which mostly waits for the target or for locks. Writes block only
//! briefly. Each attempt to disable them gets `DISABLE_WRITES_TIMEOUT`, and they resume if it fails. The target must
//! take over within `HANDOVER_TIMEOUT`, or the switchover is rolled back.

use std::time::Duration;

use super::context::Context;
use super::decision::{Outcome, Ruling, try_rule};
use super::eligibility::candidates;
use super::hooks::pre_demote;
use super::message::describe_errant;
use super::ownership::released_lease;
use super::{non_sync, topology};
use crate::model::action::{Demotion, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::facts::ServerFacts;
use crate::model::reason::Reason;
use crate::model::records::{DrainRecord, Handover, Progress, Role, SwitchoverRequest, Topology};
use crate::model::rule::Rule;
use crate::model::server::Health;
use crate::model::snapshot::Versioned;
use crate::model::time::{Moment, milliseconds};

/// How long one attempt to disable writes may block them.
const DISABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay between attempts to disable writes.
const RETRY_DELAY: Duration = Duration::from_secs(4);

/// Retry delay if a blocking session was found before writes were affected.
const RECHECK_DELAY: Duration = Duration::from_millis(500);

/// How long one action waits for open transactions. Other actions get the executor in between.
const DRAIN_SLICE: Duration = Duration::from_millis(100);

/// Time limit from starting to disable writes until the target's claim. The target has already caught up.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// This agent's side of a switchover away from its server. It outlasts the primary role.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Switchover {
    pub switch: Option<ActiveSwitchover>,
    /// When a switchover demoted this server, if its clients must still be disconnected.
    pub(super) demoted_at: Option<Moment>,
}

impl Switchover {
    /// Returns whether the switchover has begun to disable writes.
    pub fn is_closing(&self) -> bool {
        self.switch.as_ref().is_some_and(|switch| switch.closing.is_some())
    }

    /// Like [`Self::is_closing`], but only until the switchover's deadline.
    pub fn is_handing_over(&self, now: Moment) -> bool {
        self.switch.as_ref().is_some_and(|switch| switch.closing.is_some() && now < switch.deadline)
    }

    /// Returns the attempt in progress, if it has hooks.
    pub(super) fn demotion(&self, now: Moment) -> Option<&Demotion> {
        self.switch.as_ref().filter(|switch| now < switch.deadline)?.attempt.as_ref()?.demotion.as_ref()
    }

    /// Ends an attempt that cannot proceed because ZooKeeper, the lease or the server is lost.
    pub(super) fn observe(&mut self, ctx: &Context<'_>) {
        if !(ctx.connected().is_some() && ctx.may_write() && ctx.writable()) {
            self.end_preparation();
        }
    }

    /// Ends the current attempt, unless it has begun to disable writes.
    fn end_preparation(&mut self) {
        if let Some(switch) = self.switch.as_mut().filter(|switch| switch.closing.is_none()) {
            switch.attempt = None;
        }
    }

    /// Returns the switchover in progress if it led to this handover.
    pub fn source_of(&self, handover: &Handover) -> Option<&ActiveSwitchover> {
        self.switch.as_ref().filter(|switch| switch.operation == handover.operation)
    }
}

/// The old primary's state during a switchover.
#[derive(Debug, Clone, PartialEq)]
pub struct ActiveSwitchover {
    pub operation: String,
    pub to: String,
    /// When the request was first seen.
    pub started: Moment,
    /// The switchover is rolled back after this time.
    pub deadline: Moment,
    /// The current attempt to disable writes.
    pub attempt: Option<Attempt>,
    /// When the server was asked to become read-only.
    pub closing: Option<Moment>,
    /// The last attempt to disable writes, if it failed.
    pub failed: Option<FailedAttempt>,
}

/// The preparation for one attempt to disable writes.
#[derive(Debug, Clone, PartialEq)]
pub struct Attempt {
    pub started: Moment,
    /// The argument of the hooks, once the check for blockers has passed. `None` without hooks.
    pub demotion: Option<Demotion>,
    /// When `topology` first showed the announcement. Clients see it at about the same time.
    pub announced: Option<Moment>,
    /// Set when the drain has ended.
    pub drain: Option<DrainRecord>,
}

impl Attempt {
    pub fn new(started: Moment) -> Self {
        Self { started, demotion: None, announced: None, drain: None }
    }
}

/// A failed attempt to disable writes for a switchover.
#[derive(Debug, Clone, PartialEq)]
pub struct FailedAttempt {
    pub why: String,
    /// The number of attempts that have blocked writes so far.
    pub tries: u32,
    /// The earliest time of the next attempt. Writes continue until then.
    pub again: Moment,
}

/// Returns the pending switchover request if we are the primary.
fn pending<'a>(ctx: &Context<'a>) -> Option<(&'a Versioned<SwitchoverRequest>, &'a Versioned<Topology>)> {
    ctx.own_master()?;
    let request = ctx.view.snapshot.switchover.present()?;
    let topology = ctx.topology()?;
    let is_pending =
        request.record.progress == Progress::Requested && topology.record.primary.as_deref() == Some(ctx.me());
    is_pending.then_some((request, topology))
}

fn answer(request: &Versioned<SwitchoverRequest>, progress: Progress, detail: String) -> Op {
    let record = SwitchoverRequest { progress, detail, ..request.record.clone() };
    Op::Set(Path::Switchover, Record::Switchover(record), request.version)
}

/// Ends a request as refused if writes were never blocked, and otherwise as rolled back.
fn refuse(state: &mut Switchover, request: &Versioned<SwitchoverRequest>, why: String) -> Outcome {
    let switch = state.switch.take();
    let tries = switch.as_ref().and_then(|switch| switch.failed.as_ref()).map_or(0, |failed| failed.tries);
    // Keep the count so that a repeated answer is the same. `clear_if_finished` clears it once the answer is visible.
    state.switch = switch.filter(|_| tries > 0);
    let (progress, reason, verb) = match tries {
        0 => (Progress::Refused, Reason::SwitchoverRefused, "refused"),
        _ => (Progress::Undone, Reason::SwitchoverUndone, "rolled back"),
    };
    Outcome::wait(Role::Primary, reason, format!("switchover to {} {verb}: {why}", request.record.to))
        .write(Purpose::Progress, vec![answer(request, progress, why)])
        .urgent()
}

/// Waits until the request times out, then refuses it. Writes continue meanwhile.
fn wait_or_refuse(
    ctx: &Context<'_>,
    state: &mut Switchover,
    request: &Versioned<SwitchoverRequest>,
    why: String,
) -> Outcome {
    if state.switch.as_ref().is_none_or(|switch| ctx.now >= switch.deadline) {
        return refuse(state, request, why);
    }
    Outcome::wait(Role::Primary, Reason::Switchover, format!("switchover to {} is waiting: {why}", request.record.to))
        .urgent()
}

/// An obstacle to a switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub why: String,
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
    Some(Obstacle { why: format!("{to} has {}", describe_errant(&extra)), transient: true })
}

/// Returns an obstacle that waiting will not resolve.
fn permanent_obstacle(ctx: &Context<'_>, topology: &Topology, to: &str, allow_newer: bool) -> Option<String> {
    if topology.primary.as_deref() == Some(to) {
        return Some(format!("{to} is already the primary"));
    }
    if let Some(why) = candidates::why_not_promotable(&ctx.view.snapshot, topology, to, allow_newer) {
        return Some(why);
    }
    let server = ctx.server_of(to)?;
    if let Some(ineligible) = server.ineligible.first() {
        return Some(format!("{to} cannot be promoted: {}", ineligible.why));
    }
    if let Some(why) = non_sync::why_commits_would_block(ctx, topology, to) {
        return Some(why);
    }
    let error = server.source.as_ref()?.error.as_ref().filter(|_| !is_cascading(ctx, topology, to))?;
    Some(format!("replication on {to} has failed: {error}"))
}

/// Returns whether `to` applies from a `replica.source` other than the primary. A connection error is then no reason to
/// refuse, because the request makes it change its source to the primary.
fn is_cascading(ctx: &Context<'_>, topology: &Topology, to: &str) -> bool {
    let configured = ctx.agent(to).and_then(|agent| agent.replica_source.as_ref());
    let member =
        configured.filter(|name| topology.primary.as_ref() != Some(*name)).and_then(|name| topology.members.get(name));
    let source = ctx.server_of(to).and_then(|server| server.source.as_ref());
    member.zip(source).is_some_and(|(member, source)| source.address == member.address && source.sql_running)
}

/// Returns an obstacle if the target is not replicating, which is transient after a restart or role change. This uses
/// its agent's record, because the rule that updates its state in `topology` does not run while we wait.
fn not_replicating(ctx: &Context<'_>, topology: &Topology, to: &str) -> Option<Obstacle> {
    let (agent, primary) = (ctx.agent(to)?, topology.members.get(topology.primary.as_ref()?)?);
    if topology::follows(agent, &primary.server_uuid) && topology::receives(agent) {
        return None;
    }
    let needs_operator = match agent.reason {
        Reason::ReplicationBroken => !is_cascading(ctx, topology, to),
        reason => matches!(reason, Reason::WaitingForRejoin | Reason::Rebuilding),
    };
    // Quote its agent, since it may be receiving but not applying.
    let why = match needs_operator {
        true => format!("{to}: {}", agent.detail),
        false => format!("{to} is not replicating from the primary yet"),
    };
    Some(Obstacle { why, transient: !needs_operator })
}

/// Returns the maximum lag of a caught-up target. Writing and observing a heartbeat each take up to one interval.
pub(super) fn max_target_lag(ctx: &Context<'_>) -> Duration {
    ctx.view.config.heartbeat_interval * 2 + Duration::from_secs(1)
}

/// Validates a request. Refuses it if it cannot succeed, and waits if the target is not ready yet.
pub(super) fn validate(ctx: &Context<'_>, state: &mut Switchover) -> Option<Outcome> {
    let (request, topology) = pending(ctx)?;
    let outcome = check_request(ctx, state, request, topology)?;
    state.end_preparation();
    // Send the answer first. Later rules clean up.
    if !outcome.actions.is_empty() {
        return Some(outcome);
    }
    // Release drained clients while the switchover waits.
    if topology.record.closing {
        return Some(set_closing(outcome, topology, false));
    }
    Some(outcome)
}

fn check_request(
    ctx: &Context<'_>,
    state: &mut Switchover,
    request: &Versioned<SwitchoverRequest>,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    let record = &request.record;
    if record.epoch != topology.record.epoch || record.from != ctx.me() {
        return Some(refuse(
            state,
            request,
            format!("the request is for epoch {}, but the current epoch is {}", record.epoch, topology.record.epoch),
        ));
    }
    let known = state.switch.as_ref().is_some_and(|switch| switch.operation == record.operation);
    if !known {
        state.switch = Some(ActiveSwitchover {
            operation: record.operation.clone(),
            to: record.to.clone(),
            started: ctx.now,
            // Count from first sight, so that a request made while we were not primary cannot run much later.
            deadline: request.first_seen + Duration::from_millis(record.timeout_ms),
            attempt: None,
            closing: None,
            failed: None,
        });
    }
    let switch = state.switch.as_ref()?;
    if switch.closing.is_some() {
        return None;
    }
    // A restart, fence or operator disabled writes. Refuse now, so that rule P6 can handle it.
    if !ctx.writable() {
        let failed = switch.failed.as_ref().map(|failed| failed.why.clone());
        let why = failed.unwrap_or_else(|| format!("the primary {} is currently read-only", ctx.me()));
        return Some(refuse(state, request, why));
    }
    if let Some(obstacle) = obstacle(ctx, &topology.record, &record.to, record.allow_newer) {
        return Some(match obstacle.transient {
            true => wait_or_refuse(ctx, state, request, obstacle.why),
            false => refuse(state, request, obstacle.why),
        });
    }
    if let Some(why) = pre_demote::veto(ctx, &record.operation) {
        return Some(refuse(state, request, format!("hooks.pre_demote on {} failed: {why}", ctx.me())));
    }
    if let Some(outcome) = await_hook(ctx, state, request) {
        return Some(outcome);
    }
    let switch = state.switch.as_ref()?;
    if ctx.now >= switch.deadline
        && let Some(failed) = &switch.failed
    {
        let times = if failed.tries > 1 { format!("tried {} times: ", failed.tries) } else { String::new() };
        let why = format!("{times}{}", failed.why);
        return Some(refuse(state, request, why));
    }
    // Check this first: if our heartbeat is blocked, the target only appears to lag.
    if let Health::Blocked { by } | Health::Slow { why: by } = &ctx.view.server.health {
        let why = format!("a write on {} is blocked: {by}", ctx.me());
        return Some(wait_or_refuse(ctx, state, request, why));
    }
    await_catch_up(ctx, state, request)
}

/// Waits for the target's `pre_promote` hook while writes continue. Returns `None` if it approved or there is no hook.
fn await_hook(ctx: &Context<'_>, state: &mut Switchover, request: &Versioned<SwitchoverRequest>) -> Option<Outcome> {
    let (to, result) = (&request.record.to, ctx.agent(&request.record.to)?.pre_promote.as_ref()?);
    if result.operation != request.record.operation {
        let why = format!("hooks.pre_promote on {to} has not finished");
        return Some(wait_or_refuse(ctx, state, request, why));
    }
    let why = format!("hooks.pre_promote on {to} refused the promotion: {}", result.refused.as_ref()?);
    Some(refuse(state, request, why))
}

/// Waits for the target to catch up. Returns `None` once it has.
fn await_catch_up(
    ctx: &Context<'_>,
    state: &mut Switchover,
    request: &Versioned<SwitchoverRequest>,
) -> Option<Outcome> {
    let (to, switch) = (&request.record.to, state.switch.as_ref()?);
    // Require a probe taken after the request. A record published within one heartbeat interval may predate it.
    let fresh = switch.started + ctx.view.config.heartbeat_interval;
    let late = ctx.now >= switch.deadline;
    if ctx.view.snapshot.agents.get(to).is_none_or(|agent| agent.first_seen <= fresh) && !late {
        let text = format!("switchover: waiting for a status update from {to}");
        return Some(Outcome::wait(Role::Primary, Reason::Switchover, text).urgent());
    }
    let lag = ctx.server_of(to)?.lag_ms.map(Duration::from_millis);
    if lag.is_some_and(|lag| lag <= max_target_lag(ctx)) {
        let demotion = switch.attempt.as_ref().and_then(|attempt| attempt.demotion.as_ref());
        let why = match demotion.is_some_and(|demotion| !pre_demote::has_succeeded(ctx, demotion)) {
            true => format!("the request timed out while waiting for hooks.pre_demote on {}", ctx.me()),
            false => "the request timed out before the switchover could start".to_owned(),
        };
        return late.then(|| refuse(state, request, why));
    }
    // Lag compares two hosts' clocks, which may disagree.
    let behind = match lag.map(|lag| lag.as_secs_f64()) {
        Some(lag) => {
            format!("{lag:.1} s behind; hint: if that looks wrong, compare clocks with 'mysql-ha-agent check'")
        }
        None => "its lag is unknown".to_owned(),
    };
    Some(wait_or_refuse(ctx, state, request, format!("{to} has not caught up: {behind}")))
}

/// Prepares an attempt to disable writes. Returns `None` once the clients have drained, or while no attempt is due.
pub(super) fn drain_clients(ctx: &Context<'_>, state: &mut Switchover) -> Option<Outcome> {
    let (request, topology) = pending(ctx)?;
    let switch = state.switch.as_mut()?;
    if switch.closing.is_some() || switch.failed.as_ref().is_some_and(|failed| ctx.now < failed.again) {
        return None;
    }
    let waiting = |text: &str| {
        let text = format!("switchover to {}: {text}", request.record.to);
        Outcome::wait(Role::Primary, Reason::Switchover, text).urgent()
    };
    let attempt = switch.attempt.get_or_insert_with(|| Attempt::new(ctx.now));
    match ctx.view.server.result_of(MysqlKind::CheckBlockers, attempt.started) {
        // Once `closing` is set the check has passed, even if a later action replaced its result.
        None if !topology.record.closing => {
            return Some(waiting("checking for blocking sessions").mysql(MysqlAction::CheckBlockers));
        }
        Some(Err(failure)) => {
            schedule_retry(switch, &failure.why, false, ctx.now);
            return None;
        }
        _ => {}
    }
    if ctx.view.config.demotion_hooks && attempt.demotion.is_none() {
        attempt.demotion = pre_demote::new_attempt(ctx, &switch.operation, &switch.to);
    }
    if attempt.demotion.as_ref().is_some_and(|demotion| !pre_demote::has_succeeded(ctx, demotion)) {
        // An interrupted attempt may have left its announcement, which would hold clients while the hooks run.
        let outcome = waiting("waiting for hooks.pre_demote");
        return Some(if topology.record.closing { set_closing(outcome, topology, false) } else { outcome });
    }
    if !topology.record.closing {
        return Some(set_closing(waiting("telling clients to drain"), topology, true));
    }
    let announced = *attempt.announced.get_or_insert(ctx.now);
    // Leave half of the request's remaining time for the handover.
    let until = announced + ctx.view.config.drain_timeout.min(switch.deadline.until(announced) / 2);
    let is_drained = ctx.view.server.drained == Some(announced);
    if !is_drained && ctx.now < until {
        let limit = until.until(ctx.now).min(DRAIN_SLICE);
        return Some(waiting("waiting for open transactions").mysql(MysqlAction::Drain { announced, limit }));
    }
    attempt.drain = Some(DrainRecord { ms: milliseconds(ctx.now.since(announced)), timed_out: !is_drained });
    None
}

fn set_closing(outcome: Outcome, topology: &Versioned<Topology>, closing: bool) -> Outcome {
    let next = Topology { closing, ..topology.record.clone() };
    outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)])
}

/// Disables writes and releases the lease. The release is repeated until ZooKeeper shows it.
pub(super) fn hand_over(ctx: &Context<'_>, state: &mut Switchover) -> Option<Ruling> {
    try_rule!(Rule::DisableWrites, disable_writes(ctx, state));
    try_rule!(Rule::HandOver, release(ctx, state));
    None
}

/// Disables writes, retrying until the timeout. The role is not released before this succeeds.
fn disable_writes(ctx: &Context<'_>, state: &mut Switchover) -> Option<Outcome> {
    let (request, topology) = pending(ctx)?;
    let switch = state.switch.as_mut()?;
    match switch.closing {
        Some(closing) => {
            let failure = ctx.view.server.failure.as_ref();
            if let Some(failure) = failure.filter(|failure| failure.kind == MysqlKind::Close && failure.at >= closing) {
                schedule_retry(switch, &failure.why, failure.touched, ctx.now);
            } else if final_facts(ctx, switch).is_some() {
                return None;
            }
        }
        None if switch.failed.as_ref().is_none_or(|failed| ctx.now >= failed.again) => switch.closing = Some(ctx.now),
        None => {}
    }
    let to = &request.record.to;
    if let (None, Some(failed)) = (switch.closing, &switch.failed) {
        let text = format!("switchover to {to}: retrying until the timeout: {}", failed.why);
        let outcome = Outcome::wait(Role::Primary, Reason::Switchover, text).urgent();
        // If the server is still read-only, writes must be enabled first. P11 then clears `closing`.
        let may_release_clients = topology.record.closing && ctx.writable();
        return Some(if may_release_clients { set_closing(outcome, topology, false) } else { outcome });
    }
    let limit = (switch.deadline.until(ctx.now) / 2).min(DISABLE_WRITES_TIMEOUT);
    let text = format!("switchover to {to}: disabling writes");
    Some(Outcome::wait(Role::Primary, Reason::Switchover, text).mysql(MysqlAction::Close { limit }).urgent())
}

/// Schedules another attempt. Writes and heartbeats continue until then. `touched` means that writes were blocked.
fn schedule_retry(switch: &mut ActiveSwitchover, why: &str, touched: bool, now: Moment) {
    let before = switch.failed.as_ref().map_or(0, |failed| failed.tries);
    let (tries, delay) = if touched { (before + 1, RETRY_DELAY) } else { (before, RECHECK_DELAY) };
    (switch.attempt, switch.closing) = (None, None);
    switch.failed = Some(FailedAttempt { why: why.to_owned(), tries, again: now + delay });
}

/// Returns the final facts, read after the statement that disables writes has *returned*.
///
/// `super_read_only` already reads ON while `SET GLOBAL` waits for in-flight commits (seen on 9.7). An earlier probe
/// could omit those commits from the final set.
fn final_facts<'a>(ctx: &Context<'a>, switch: &ActiveSwitchover) -> Option<&'a ServerFacts> {
    ctx.view.server.fenced?;
    let facts = ctx.facts().filter(|facts| facts.super_read_only && ctx.read_since_fence())?;
    (ctx.facts_at()? > switch.closing?).then_some(facts)
}

/// Releases the lease to the target with the final GTID set, in one transaction.
fn release(ctx: &Context<'_>, state: &mut Switchover) -> Option<Outcome> {
    let (request, topology) = pending(ctx)?;
    let switch = state.switch.as_mut()?;
    let facts = final_facts(ctx, switch)?;
    switch.deadline = switch.deadline.min(switch.closing? + HANDOVER_TIMEOUT);
    if ctx.now >= switch.deadline {
        // We still hold `master`, so rule P6 will re-enable writes.
        let why = "the deadline passed before the role could be released".to_owned();
        // Record that writes were blocked, so that W1 gives the same answer if this one is lost.
        schedule_retry(switch, &why, true, ctx.now);
        let ops = vec![answer(request, Progress::Undone, why)];
        return Some(
            Outcome::wait(Role::Primary, Reason::SwitchoverUndone, "switchover rolled back: timed out")
                .write(Purpose::Progress, ops)
                .urgent(),
        );
    }
    let remaining = switch.deadline.until(ctx.now);
    // The others wait a little longer than we do, so a rollback needs no election.
    let hold = remaining + ctx.view.config.op_timeout * 2;
    let handover = Handover {
        operation: switch.operation.clone(),
        to: switch.to.clone(),
        final_set: facts.executed.clone(),
        hold_ms: milliseconds(hold),
    };
    let next = topology::handed_over(&topology.record, ctx, handover);
    let drain = switch.attempt.as_ref().and_then(|attempt| attempt.drain);
    let released = SwitchoverRequest { progress: Progress::Released, drain, ..request.record.clone() };
    let ops = vec![
        Op::set_topology(next, topology.version),
        Op::Delete(Path::Master, ctx.own_master()?.version),
        released_lease(ctx)?,
        Op::Set(Path::Switchover, Record::Switchover(released), request.version),
    ];
    let text = format!("switchover: writes are disabled; handing over to {}", switch.to);
    Some(Outcome::wait(Role::Replica, Reason::Switchover, text).write(Purpose::Release, ops).urgent())
}

/// Clears the state of a finished or abandoned switchover.
pub(super) fn clear_if_finished(ctx: &Context<'_>, state: &mut Switchover) {
    let Some(switch) = &state.switch else { return };
    let is_published = ctx.topology().is_some_and(|topology| topology.record.primary.as_deref() == Some(ctx.me()));
    if !is_published && switch.closing.is_none() && ctx.own_master().is_some() {
        // The server became read-only for another reason, which rule P6 handles.
        state.switch = None;
        return;
    }
    let request = ctx.view.snapshot.switchover.record();
    let finished = request.is_none_or(|request| {
        request.operation != switch.operation
            || matches!(request.progress, Progress::Done | Progress::Refused | Progress::Undone)
    });
    if finished {
        // Disconnect clients only now, so that they find the new primary at once and do not slow its promotion.
        let has_successor = ctx
            .topology()
            .is_some_and(|topology| topology.record.primary.as_deref().is_some_and(|primary| primary != ctx.me()));
        let disconnect = has_successor && switch.closing.is_some() && ctx.view.config.kill_connections;
        state.demoted_at = disconnect.then_some(ctx.now);
        state.switch = None;
    }
}
