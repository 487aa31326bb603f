//! The promoting role: from the claim of `master` until the new primary is published.
//!
//! [`Promotion::step`] says what happens in each phase.

use std::time::Duration;

use super::writes::{self, OldLease, OldPrimaryFenced};
use super::{steady, step_down};
use crate::context::{Context, Term};
use crate::decision::{Outcome, Ruling, require, try_rule};
use crate::eligibility::candidates;
use crate::local_state::LocalState;
use crate::message::{incident, plural};
use crate::model::action::{MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{HistoryRecord, Phases, Progress, Role, SwitchoverRequest, Topology};
use crate::model::rule::Rule;
use crate::model::snapshot::Versioned;
use crate::model::time::{Moment, in_ms};
use crate::records::ownership::release_ops;
use crate::records::topology;
use crate::roles::election::state::Election;

/// How long to try enabling writes before yielding the role.
const ENABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(5);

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
        let (Self::AwaitingOldLease { since } | Self::EnablingWrites { since } | Self::Publishing { since }) = self;
        since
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
    /// When the newest heartbeat on this server was written, converted to the local monotonic clock.
    heartbeat: Option<Moment>,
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
            // Restored data has the heartbeat of its target.
            heartbeat: if topology.reason == Reason::Restored {
                None
            } else {
                newest_heartbeat(ctx)
            },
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
            self.heartbeat = None;
            return lead_standby(ctx, local, &fenced).by(Rule::Publish);
        }
        // The wait for a standby does not use up the time for enabling writes.
        if let (Phase::EnablingWrites { since }, Err(_)) = (&mut self.phase, local.witness.check(ctx)) {
            *since = ctx.now;
        }
        let is_read_only = ctx.healthy() && !ctx.accepts_writes();
        // Require a lease. Under the failsafe alone, other members would keep clearing what we publish.
        let is_writable = ctx.accepts_writes() && ctx.leased();
        loop {
            self.phase = match self.phase {
                Phase::AwaitingOldLease { since } if is_read_only => {
                    self.durations.waited = in_ms(ctx.now.since(since));
                    Phase::EnablingWrites { since: ctx.now }
                }
                Phase::EnablingWrites { since } if is_read_only => {
                    // A switchover target may have claimed with an older probe. Use the one taken after it caught up.
                    self.heartbeat = newest_heartbeat(ctx);
                    try_rule!(Rule::EnableWrites, enable_writes(ctx, local, &fenced, since));
                    break;
                }
                // A restarted agent may find the server writable already.
                Phase::AwaitingOldLease { since } | Phase::EnablingWrites { since } if is_writable => {
                    self.durations.promoted = in_ms(ctx.now.since(since));
                    Phase::Publishing { since: ctx.now }
                }
                Phase::Publishing { .. } if is_writable => return publish(ctx, local, &fenced).by(Rule::Publish),
                // A late fence has overtaken the publication.
                Phase::Publishing { since } if is_read_only => {
                    try_rule!(Rule::EnableWrites, enable_writes(ctx, local, &fenced, since));
                    break;
                }
                // The server does not answer, or the lease is overdue.
                _ => break,
            };
        }
        steady::status(ctx, local, term.topology).by(Rule::SteadyPrimary)
    }
}

/// Returns whether the holder of the lease must still enable writes and publish itself.
pub(crate) fn is_needed(ctx: &Context<'_>, topology: &Topology) -> bool {
    !writes::is_published(ctx, topology) && !writes::is_manually_read_only(topology)
}

/// Returns when the newest applied heartbeat was written. `None` if that is unknown or predates this host's boot.
fn newest_heartbeat(ctx: &Context<'_>) -> Option<Moment> {
    let (age, read_at) = ctx.facts()?.heartbeat_age.zip(ctx.facts_at())?;
    (read_at.since(Moment(0)) > age).then(|| read_at - age)
}

/// Enables writes after `writes_enabled` is recorded in the lease. The statement carries the lease's deadline.
fn enable_writes(
    ctx: &Context<'_>,
    local: &mut LocalState,
    fenced: &OldPrimaryFenced<'_>,
    since: Moment,
) -> Option<Outcome> {
    let (now, topology) = (ctx.now, fenced.term().topology);
    let side = match local.witness.check(ctx) {
        Ok(side) => side,
        Err(wait) => return Some(wait),
    };
    let failed = ctx.attempts(MysqlKind::EnableWrites).since(since).failure();
    let text = match failed {
        Some(failure) if now >= since + ENABLE_WRITES_TIMEOUT => {
            if candidates::other_eligible(ctx, &topology.record).is_some() {
                local.eligibility.write_enable_failure = Some((now, failure.why.clone()));
                return give_up(ctx, topology, &failure.why);
            }
            failure
                .why
                .clone()
                .context("cannot enable writes, and no other candidate can take over")
        }
        Some(failure) => failure.why.clone().context("enabling writes; the last attempt failed"),
        None => Message::new("enabling writes"),
    };
    let outcome = writes::enable(
        ctx,
        local,
        fenced,
        side,
        Outcome::wait(Role::Replica, Reason::EnablingWrites, text).urgent(),
    );
    if !outcome.actions.is_empty() {
        // Record it first. Otherwise a restarted agent could vote while this server still has commits in flight.
        local.writable_incarnation = ctx.facts().map(|facts| facts.incarnation.clone());
    }
    Some(outcome)
}

/// Yields the role because writes cannot be enabled. Our statement may still be in flight, so the lease is left to
/// expire. The statement's deadline passes before it does (`docs/internals/hazards.md#2-early-release`).
fn give_up(ctx: &Context<'_>, topology: &Versioned<Topology>, why: &Message) -> Option<Outcome> {
    let text = why.clone().context("cannot enable writes, giving up the primary role");
    let ops = release_ops(ctx, topology, Reason::CannotEnableWrites, false)?;
    Some(
        Outcome::wait(Role::Replica, Reason::CannotEnableWrites, text)
            .write(Purpose::Release, ops)
            .urgent(),
    )
}

/// Publishes this server as a standby's leader, once its lease is in the state that a primary's has.
fn lead_standby(ctx: &Context<'_>, local: &mut LocalState, fenced: &OldPrimaryFenced<'_>) -> Outcome {
    let outcome = Outcome::wait(Role::Replica, Reason::Standby, "becoming the leader of the standby").urgent();
    let is_ready = ctx.leased() && ctx.healthy();
    let outcome = if is_ready {
        outcome.write(Purpose::Publish, publication(ctx, local, fenced))
    } else {
        outcome
    };
    Outcome {
        enables_writes: true,
        ..outcome
    }
}

/// Publishes this server as the primary once it is writable.
fn publish(ctx: &Context<'_>, local: &mut LocalState, fenced: &OldPrimaryFenced<'_>) -> Outcome {
    local.writable_incarnation = ctx.facts().map(|facts| facts.incarnation.clone());
    let (text, ops) = (
        "writes are enabled; publishing the new primary",
        publication(ctx, local, fenced),
    );
    Outcome::wait(Role::Primary, Reason::EnablingWrites, text)
        .write(Purpose::Publish, ops)
        .urgent()
}

fn publication(ctx: &Context<'_>, local: &mut LocalState, fenced: &OldPrimaryFenced<'_>) -> Vec<Op> {
    let topology = fenced.term().topology;
    local.switchover.demoted_at = None;
    let next = topology::published(&topology.record, ctx);
    let mut ops = vec![Op::set_topology(next, topology.version)];
    ops.extend(finished_request(ctx));
    ops.extend(
        ctx.own_locks()
            .map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)),
    );
    ops
}

/// Marks a released switchover request as done or undone, in the transaction that publishes the primary.
fn finished_request(ctx: &Context<'_>) -> Option<Op> {
    let request = ctx.view.snapshot.switchover.present()?;
    if request.record.progress != Progress::Released {
        return None;
    }
    let progress = if request.record.to == ctx.me() || request.record.site {
        Progress::Done
    } else {
        Progress::Undone
    };
    let detail = match progress {
        Progress::Undone => format!(
            "{} did not take over in time; {} is now the primary",
            request.record.to,
            ctx.me()
        ),
        _ => String::new(),
    };
    let record = SwitchoverRequest {
        progress,
        detail: detail.into(),
        ..request.record.clone()
    };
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
    let writes_stopped_ms = promotion
        .heartbeat
        .map(|heartbeat| in_ms(promotion.phase.since().since(heartbeat)));
    let executed = ctx.facts()?.executed.clone();
    let request = executed_request(ctx, promotion.epoch);
    let has_taken_over = promotion.cause == Reason::SiteSwitchover || request.is_some_and(|request| request.site);
    let former_source = ctx.link().filter(|_| has_taken_over);
    let record = HistoryRecord {
        epoch: promotion.epoch,
        at: ctx.view.wall.clone(),
        cause: promotion.cause,
        from: former_source
            .map(|link| link.remote.to_string())
            .or(promotion.from.clone()),
        to: ctx.me().to_owned(),
        phases: Phases {
            published: in_ms(ctx.now.since(promotion.phase.since())),
            ..promotion.durations
        },
        received: promotion.received.clone(),
        lost: promotion.expected.subtract(&executed),
        executed,
        writes_stopped_ms,
        asked_by: request.map(|request| request.by.clone()),
        drain: request.and_then(|request| request.drain),
    };
    let text = format!(
        "became {} of epoch {} in {:.0} ms",
        topology.record.title(),
        record.epoch,
        record.phases.total()
    );
    let lost = (!record.lost.is_empty() && record.cause != Reason::Restored).then(|| {
        let old = record.from.as_deref().unwrap_or("the old primary");
        let detail = format!(
            "epoch {} lacks {} that {old} had executed: {}; any executed after its last lease renewal will be \
             reported when it returns",
            record.epoch,
            plural(record.lost.count(), "transaction"),
            record.lost
        );
        incident(ctx, Reason::TransactionsLost, old, detail)
    });
    let ops = vec![Op::Create(
        Path::History(record.epoch),
        Record::History(Box::new(record)),
    )];
    let outcome = Outcome::wait(Role::Primary, Reason::Primary, text)
        .write(Purpose::History, ops)
        .urgent();
    Some(match lost {
        Some(incident_op) => outcome.write(Purpose::Incident, vec![incident_op]),
        None => outcome,
    })
}

/// Returns the request for the promotion that began this epoch.
fn executed_request<'a>(ctx: &Context<'a>, epoch: u64) -> Option<&'a SwitchoverRequest> {
    let request = ctx.view.snapshot.switchover.record()?;
    let executed = matches!(request.progress, Progress::Released | Progress::Done);
    (executed && (request.to == ctx.me() || request.site) && request.epoch + 1 == epoch).then_some(request)
}
