//! The promoting role: from the claim of `master` until the new primary is published.
//!
//! [`Promotion::step`] says what happens in each phase.

use super::writes::{self, OldLease, OldPrimaryFenced};
use super::{steady, step_down};
use crate::context::{Context, Term};
use crate::decision::{Outcome, Ruling, require};
use crate::eligibility::ranking;
use crate::local_state::LocalState;
use crate::message::{incident, plural};
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{
    HistoryRecord, Ineligibility, IneligibleKind, Phases, Progress, Role, SwitchoverRequest, Topology, WentBack,
};
use crate::model::rule::Rule;
use crate::model::snapshot::Versioned;
use crate::model::time::{Moment, in_ms};
use crate::model::timers::promotion::ENABLE_WRITES_TIMEOUT;
use crate::records::ownership::release_ops;
use crate::records::topology;
use crate::roles::election::state::Election;

/// How far the promotion has come. No phase permits anything: every step checks the old lease anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// This agent holds `master`, and the old primary may still accept writes.
    AwaitingOldLease { since: Moment },
    /// The lease records `writes_enabled`, and then the server becomes writable.
    EnablingWrites { since: Moment },
    /// The server has become writable, and `topology` does not name it yet.
    Publishing { since: Moment },
}

impl Phase {
    fn since(self) -> Moment {
        match self {
            Self::AwaitingOldLease { since } | Self::EnablingWrites { since } | Self::Publishing { since } => since,
        }
    }
}

/// The role between claiming `master` and being published as the primary.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Promotion {
    epoch: u64,
    cause: Reason,
    /// The previous primary.
    from: Option<String>,
    phase: Phase,
    old_lease: OldLease,
    /// The local received set at the claim.
    received: GtidSet,
    /// The GTIDs known to be acknowledged by the last primary.
    expected: GtidSet,
    /// See [`outage_start`].
    outage_since: Option<Moment>,
    /// The durations of the finished phases, including the election's.
    durations: Phases,
}

impl Promotion {
    /// Starts the promotion for `term`. Without the election that won it, as after a restart, the full wait applies.
    pub(crate) fn new(ctx: &Context<'_>, term: Term<'_>, election: Option<&Election>) -> Self {
        let topology = &term.topology.record;
        let claim = election.and_then(|election| election.claim.as_ref());
        let from = election
            .and_then(|election| election.from.as_deref())
            .or(topology.last_writer.as_deref());

        Self {
            epoch: topology.epoch,
            cause: topology.reason,
            from: from.map(str::to_owned),
            phase: Phase::AwaitingOldLease { since: ctx.now },
            old_lease: OldLease::new(ctx, term, from, claim),
            received: claim.map(|claim| claim.received.clone()).unwrap_or_default(),
            expected: claim.map_or(&topology.lost, |claim| &claim.expected).clone(),
            outage_since: outage_start(ctx, topology.reason),
            durations: election.map(|election| election.durations(ctx.now)).unwrap_or_default(),
        }
    }

    /// Returns the epoch that this promotion begins.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether this promotion has made the server writable.
    pub(crate) fn enabled_writes(&self) -> bool {
        matches!(self.phase, Phase::Publishing { .. })
    }

    /// Waits for the old lease, enables writes and publishes the new primary.
    pub(crate) fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        // If the role is kept for a restarted mysqld, its promotion starts over.
        if step_down::has_exited(ctx) {
            *self = Self::new(ctx, term, None);
        }
        if let Some(ruling) = step_down::step(ctx, local, term) {
            return ruling;
        }

        let fenced = require!(Rule::AwaitOldLease, self.old_lease.wait_for_end(ctx, local, term));
        if ctx.standby().is_some() {
            self.outage_since = None;
            // The previous standby leader was not writable.
            local.unfenced = None;
            return lead_standby(ctx, local, &fenced).by(Rule::Publish);
        }

        // The wait for a standby does not use up the time for enabling writes.
        if let Phase::EnablingWrites { since } = &mut self.phase
            && local.witness.check(ctx).is_err()
        {
            *since = ctx.now;
        }

        // Require a lease. Under the failsafe alone, other members would keep clearing what we publish.
        if ctx.accepts_writes() && ctx.leased() {
            self.enter_publishing(ctx.now);
            return publish(ctx, local, &fenced).by(Rule::Publish);
        }

        let is_read_only = ctx.healthy() && !ctx.accepts_writes();
        if is_read_only {
            self.enter_enabling_writes(ctx);
            if let Some(outcome) = enable_writes(ctx, local, &fenced, self.phase.since()) {
                return outcome.by(Rule::EnableWrites);
            }
        }

        // The server does not answer, or the lease is overdue.
        steady::status(ctx, local, term.topology).by(Rule::SteadyPrimary)
    }

    /// Updates the phase for a server that is read-only, after the wait for the old lease.
    fn enter_enabling_writes(&mut self, ctx: &Context<'_>) {
        match self.phase {
            Phase::AwaitingOldLease { since } => {
                self.durations.waited = in_ms(ctx.now.since(since));
                self.phase = Phase::EnablingWrites { since: ctx.now };
            }
            Phase::EnablingWrites { .. } => {}
            // A late fence has overtaken the publication. Writes are enabled again within this phase.
            Phase::Publishing { .. } => return,
        }

        // A switchover target may have claimed with an older probe. Use the one taken after it caught up.
        self.outage_since = outage_start(ctx, self.cause);
    }

    /// Updates the phase for a server that is writable.
    fn enter_publishing(&mut self, now: Moment) {
        match self.phase {
            // A restarted agent may find the server writable already, and then skips `EnablingWrites`.
            Phase::AwaitingOldLease { since } | Phase::EnablingWrites { since } => {
                self.durations.promoted = in_ms(now.since(since));
                self.phase = Phase::Publishing { since: now };
            }
            Phase::Publishing { .. } => {}
        }
    }
}

/// Returns whether the holder of the lease must still enable writes and publish itself.
pub(crate) fn is_needed(ctx: &Context<'_>, topology: &Topology) -> bool {
    !writes::is_published(ctx, topology) && !writes::is_manually_read_only(topology)
}

/// Returns the restore that has led to a promotion with this `cause`, if one has.
fn went_back<'a>(ctx: &Context<'a>, cause: Reason) -> Option<&'a WentBack> {
    if cause != Reason::Restored {
        return None;
    }
    ctx.topology()?.record.went_back.as_ref()
}

/// Returns the last moment at which the cluster is known to have been writable, on the local monotonic clock.
fn outage_start(ctx: &Context<'_>, cause: Reason) -> Option<Moment> {
    if cause != Reason::Restored {
        return newest_heartbeat(ctx);
    }

    // The newest heartbeat in restored data is as old as the restore's target.
    let restore = went_back(ctx, cause)?;
    (restore.boot_id == ctx.view.config.boot_id).then_some(Moment(restore.stopping_since_ns))
}

/// Returns when the newest applied heartbeat was written. `None` if that is unknown or predates this host's boot.
fn newest_heartbeat(ctx: &Context<'_>) -> Option<Moment> {
    let age = ctx.facts()?.heartbeat_age?;
    let read_at = ctx.facts_at()?;
    let time_since_boot = read_at.since(Moment(0));
    if age >= time_since_boot {
        return None;
    }

    Some(read_at - age)
}

/// Enables writes after `writes_enabled` is recorded in the lease. The statement carries the lease's deadline.
/// If the attempts that began at `since` keep failing, the role is given up to another candidate.
fn enable_writes(
    ctx: &Context<'_>,
    local: &mut LocalState,
    fenced: &OldPrimaryFenced<'_>,
    since: Moment,
) -> Option<Outcome> {
    let topology = fenced.term().topology;
    let active_side = match local.witness.check(ctx) {
        Ok(active_side) => active_side,
        Err(wait) => return Some(wait),
    };

    let failure = ctx.attempts(MysqlKind::EnableWrites).since(since).failure();
    let has_timed_out = ctx.now >= since + ENABLE_WRITES_TIMEOUT;
    if let Some(failure) = failure
        && has_timed_out
        && ranking::would_be_outranked(
            ctx,
            &topology.record,
            Ineligibility::new(IneligibleKind::CannotEnableWrites, failure.why.clone()),
        )
    {
        local.eligibility.write_enable_failure = Some((ctx.now, failure.why.clone()));
        return give_up(ctx, topology, &failure.why);
    }

    let text = match failure.map(|failure| failure.why.clone()) {
        Some(why) if has_timed_out => why.context("cannot enable writes, and no other candidate can take over"),
        Some(why) => why.context("enabling writes; the last attempt failed"),
        None => Message::new("enabling writes"),
    };
    let waiting = Outcome::wait(Role::Replica, Reason::EnablingWrites, text).urgent();
    let outcome = writes::enable(ctx, local, fenced, active_side, waiting);

    let sends_statement = !outcome.actions.is_empty();
    if sends_statement {
        // Record it first. Otherwise a restarted agent could vote while this server still has commits in flight.
        local.writable_incarnation = ctx.facts().map(|facts| facts.incarnation.clone());
    }
    Some(outcome)
}

/// Yields the role because writes cannot be enabled. Our statement may still be in flight, so the lease is left to
/// expire. The statement's deadline passes before it does (`docs/internals/hazards.md#2-early-release`).
fn give_up(ctx: &Context<'_>, topology: &Versioned<Topology>, why: &Message) -> Option<Outcome> {
    let proven_read_only = false;
    let ops = release_ops(ctx, topology, Reason::CannotEnableWrites, proven_read_only)?;

    let text = why.clone().context("cannot enable writes, giving up the primary role");
    let outcome = Outcome::wait(Role::Replica, Reason::CannotEnableWrites, text);
    Some(outcome.write(Purpose::Release, ops).urgent())
}

/// Publishes this server as the standby leader. The server stays read-only, but its lease must first record
/// `writes_enabled`, as a primary's does.
fn lead_standby(ctx: &Context<'_>, local: &mut LocalState, fenced: &OldPrimaryFenced<'_>) -> Outcome {
    let mut outcome = Outcome::wait(Role::Replica, Reason::Standby, "becoming the standby leader").urgent();
    outcome.enables_writes = true;
    if !ctx.leased() || !ctx.healthy() {
        return outcome;
    }

    // The publication removes this server from the sync set. A switchover's target still acknowledges the old leader.
    if ctx.facts().is_some_and(|facts| facts.semi_sync.may_acknowledge()) {
        return outcome.mysql(MysqlAction::StopIo);
    }

    outcome.write(Purpose::Publish, publication(ctx, local, fenced))
}

/// Publishes this server as the primary once it is writable.
fn publish(ctx: &Context<'_>, local: &mut LocalState, fenced: &OldPrimaryFenced<'_>) -> Outcome {
    local.writable_incarnation = ctx.facts().map(|facts| facts.incarnation.clone());

    let ops = publication(ctx, local, fenced);
    let text = "writes are enabled; publishing the new primary";
    Outcome::wait(Role::Primary, Reason::EnablingWrites, text)
        .write(Purpose::Publish, ops)
        .urgent()
}

/// Returns the transaction that names this server in `topology`, ends the switchover request and removes our votes.
/// Also cancels the disconnection of clients that an earlier demotion may have left pending.
fn publication(ctx: &Context<'_>, local: &mut LocalState, fenced: &OldPrimaryFenced<'_>) -> Vec<Op> {
    local.switchover.demoted_at = None;

    let topology = fenced.term().topology;
    let next = topology::published(&topology.record, ctx);
    let mut ops = vec![Op::set_topology(next, topology.version)];
    ops.extend(finished_request(ctx));
    for (sequence, lock) in ctx.own_locks() {
        ops.push(Op::Delete(Path::Lock(sequence), lock.version));
    }
    ops
}

/// Marks a released switchover request as done or undone, in the transaction that publishes the primary.
fn finished_request(ctx: &Context<'_>) -> Option<Op> {
    let request = ctx.view.snapshot.switchover.present()?;
    if request.record.progress != Progress::Released {
        return None;
    }

    let mut record = request.record.clone();
    if record.to == ctx.me() || record.site {
        record.progress = Progress::Done;
        record.detail = Message::default();
    } else {
        record.progress = Progress::Undone;
        record.detail = format!(
            "{} did not take over in time; {} is now the primary",
            record.to,
            ctx.me()
        )
        .into();
    }
    Some(Op::Set(Path::Switchover, Record::Switchover(record), request.version))
}

/// Writes the history record of a completed promotion.
pub(crate) fn record_history(
    ctx: &Context<'_>,
    promotion: &Promotion,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    if !writes::is_published(ctx, &topology.record) || promotion.epoch != topology.record.epoch {
        return None;
    }

    let record = history_record(ctx, promotion, &ctx.facts()?.executed);
    let loss_incident = loss_incident(ctx, &record);
    let text = format!(
        "became {} of epoch {} in {:.0} ms",
        topology.record.title(),
        record.epoch,
        record.phases.total()
    );

    let create = Op::Create(Path::History(record.epoch), Record::History(Box::new(record)));
    let mut outcome = Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::History, vec![create]);
    if let Some(incident) = loss_incident {
        outcome = outcome.write(Purpose::Incident, vec![incident]);
    }
    Some(outcome.urgent())
}

/// Describes a completed promotion. `executed` is the new primary's executed set.
fn history_record(ctx: &Context<'_>, promotion: &Promotion, executed: &GtidSet) -> HistoryRecord {
    let request = executed_request(ctx, promotion.epoch);
    let replaces_other_site = promotion.cause == Reason::SiteSwitchover || request.is_some_and(|request| request.site);
    let from = match ctx.link() {
        Some(link) if replaces_other_site => Some(link.remote.to_string()),
        _ => promotion.from.clone(),
    };

    let writable_at = promotion.phase.since();
    HistoryRecord {
        epoch: promotion.epoch,
        at: ctx.view.wall.clone(),
        cause: promotion.cause,
        from,
        to: ctx.me().to_owned(),
        phases: Phases {
            published: in_ms(ctx.now.since(writable_at)),
            ..promotion.durations
        },
        received: promotion.received.clone(),
        lost: promotion.expected.subtract(executed),
        executed: executed.clone(),
        writes_stopped_ms: promotion.outage_since.map(|since| in_ms(writable_at.since(since))),
        asked_by: match went_back(ctx, promotion.cause) {
            Some(restore) => Some(restore.by.clone()),
            None => request.map(|request| request.by.clone()),
        },
        drain: request.and_then(|request| request.drain),
    }
}

/// Returns the incident that reports lost transactions. `None` if there are none, or if a restore has discarded them.
fn loss_incident(ctx: &Context<'_>, record: &HistoryRecord) -> Option<Op> {
    if record.lost.is_empty() || record.cause == Reason::Restored {
        return None;
    }

    let old = record.from.as_deref().unwrap_or("the old primary");
    let detail = format!(
        "epoch {} lacks {} that {old} had executed: {}; any executed after its last lease renewal will be \
         reported when it returns",
        record.epoch,
        plural(record.lost.count(), "transaction"),
        record.lost
    );
    Some(incident(ctx, Reason::TransactionsLost, old, detail))
}

/// Returns the request for the promotion that began this epoch.
fn executed_request<'a>(ctx: &Context<'a>, epoch: u64) -> Option<&'a SwitchoverRequest> {
    let request = ctx.view.snapshot.switchover.record()?;
    let executed = matches!(request.progress, Progress::Released | Progress::Done);
    let is_for_us = request.to == ctx.me() || request.site;
    (executed && is_for_us && request.epoch + 1 == epoch).then_some(request)
}
