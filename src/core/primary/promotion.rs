//! The promoting role: from the claim of `master` until the new primary is published.

use std::time::Duration;

use super::{old_primary, steady, step_down, writes};
use crate::core::context::{Context, Term};
use crate::core::decision::{Outcome, Ruling, try_rule};
use crate::core::election::state::{Election, Phase as ElectionPhase};
use crate::core::eligibility::candidates;
use crate::core::local_state::LocalState;
use crate::core::message::{incident, plural};
use crate::core::ownership::release_ops;
use crate::core::topology;
use crate::model::action::{MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{HistoryRecord, Phases, Progress, Role, SwitchoverRequest, Topology};
use crate::model::rule::Rule;
use crate::model::snapshot::Versioned;
use crate::model::time::{Moment, in_ms};

/// Timeout for remotely fencing the old primary when nothing else delays the promotion.
const FENCE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to try enabling writes before yielding the role.
const ENABLE_WRITES_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry interval for the remote fence while the promotion waits for it.
const FENCE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The role between claiming `master` and being published as the primary.
#[derive(Debug, Clone, PartialEq)]
pub struct Promotion {
    epoch: u64,
    cause: Reason,
    /// The previous primary.
    from: Option<String>,
    /// The local received set when this agent became the leader.
    received: GtidSet,
    /// The GTIDs known to be acknowledged by the last primary.
    expected: GtidSet,
    /// The server stays read-only until then.
    wait_until: Moment,
    /// When the replaced lease expires. Any further wait is for the failsafe window.
    lease_over: Moment,
    /// Whether the old primary released its lease, which proves that it is read-only or dead.
    released: bool,
    /// When the newest heartbeat on this server was written, converted to the local monotonic clock.
    heartbeat: Option<Moment>,
    /// The end of the last finished phase.
    last: Moment,
    /// Durations so far.
    phases: Phases,
    /// When the remote fence of the old primary was first requested.
    remote_fence: Option<Moment>,
    /// The last completed stage.
    reached: Stage,
}

impl Promotion {
    /// Starts the promotion for `term`. Without the election that won it, as after a restart, the full wait applies.
    pub fn new(ctx: &Context<'_>, term: Term<'_>, election: Option<&Election>) -> Self {
        let topology = &term.topology.record;
        let claim = election.and_then(|election| election.claim.as_ref());
        let failsafe_window = Duration::from_millis(ctx.lease_node().map_or(0, |lease| lease.record.proof_ms));
        let noticed = election.map_or(ctx.now, |election| election.noticed);
        let (led, caught_up) = match election.map(|election| election.phase) {
            Some(ElectionPhase::Claiming { led, since }) => (led, since),
            Some(ElectionPhase::Leading { since }) => (since, since),
            Some(ElectionPhase::Voting) | None => (noticed, noticed),
        };
        Self {
            epoch: topology.epoch,
            cause: topology.reason,
            from: election.and_then(|election| election.from.clone()).or_else(|| topology.last_writer.clone()),
            received: claim.map(|claim| claim.received.clone()).unwrap_or_default(),
            expected: claim.map_or(&topology.lost, |claim| &claim.expected).clone(),
            wait_until: claim.map_or(ctx.now + term.ttl.max(failsafe_window), |claim| claim.wait_until),
            lease_over: claim.map_or(ctx.now + term.ttl, |claim| claim.lease_over),
            released: claim.is_some_and(|claim| claim.released),
            heartbeat: newest_heartbeat(ctx),
            last: ctx.now,
            phases: Phases {
                elected: in_ms(led.since(noticed)),
                caught_up: in_ms(caught_up.since(led)),
                claimed: in_ms(ctx.now.since(caught_up)),
                ..Phases::default()
            },
            remote_fence: None,
            reached: Stage::Claimed,
        }
    }

    /// Returns the epoch that this promotion begins.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether this promotion has made the server writable.
    pub fn enabled_writes(&self) -> bool {
        self.reached == Stage::Opened
    }

    /// Waits for the old lease, enables writes and publishes the new primary.
    pub fn step(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Ruling {
        // If the role is kept for a restarted mysqld, its promotion starts over.
        if step_down::has_exited(ctx) {
            *self = Self::new(ctx, term, None);
        }
        if let Some(ruling) = step_down::step(ctx, local, term) {
            return ruling;
        }
        try_rule!(Rule::AwaitOldLease, await_old_lease(ctx, self, local, term));
        try_rule!(Rule::EnableWrites, enable_writes(ctx, self, local, term.topology));
        try_rule!(Rule::Publish, publish(ctx, self, local, term.topology));
        try_rule!(Rule::WithdrawWinningVote, steady::withdraw_vote(ctx));
        try_rule!(Rule::ExpirePause, steady::expire_pause(ctx, local));
        steady::maintain(ctx, local, term.topology, None).by(Rule::SteadyPrimary)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// This agent holds `master`.
    Claimed,
    /// The old lease cannot be in use any more.
    Waited,
    /// The server is writable.
    Opened,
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

/// Returns the request for the promotion that began this epoch.
fn executed_request<'a>(ctx: &Context<'a>, epoch: u64) -> Option<&'a SwitchoverRequest> {
    let request = ctx.view.snapshot.switchover.record()?;
    let executed = matches!(request.progress, Progress::Released | Progress::Done);
    (executed && request.to == ctx.me() && request.epoch + 1 == epoch).then_some(request)
}

/// Ends a phase of the promotion now.
fn complete_stage(promotion: &mut Promotion, reached: Stage, now: Moment) {
    if promotion.reached >= reached {
        return;
    }
    let length = in_ms(now.since(promotion.last));
    match reached {
        Stage::Claimed => {}
        Stage::Waited => promotion.phases.waited = length,
        Stage::Opened => promotion.phases.promoted = length,
    }
    promotion.reached = reached;
    promotion.last = now;
}

/// Keeps the winner read-only until the previous lease can no longer be in use.
///
/// An unreleased lease has usually expired along with its holder's session. That does not prove the old primary
/// read-only, so we try to fence it remotely before enabling writes.
///
/// The old primary may stay writable for one failsafe window after our quorum stopped its IO threads
/// (`docs/protocol.md#failsafe`). The wait ends early if a fence that began after its lease expired proves it
/// read-only. Nothing re-enables writes after that.
fn await_old_lease(
    ctx: &Context<'_>,
    promotion: &mut Promotion,
    local: &mut LocalState,
    Term { topology, lease, .. }: Term<'_>,
) -> Option<Outcome> {
    let proven = proven_after_lease(ctx, promotion);
    let waits = !lease.opened && ctx.now < promotion.wait_until && !proven;
    let for_proof = waits && ctx.now >= promotion.lease_over;
    let old = promotion.from.clone().filter(|name| name != ctx.me());
    // A revoked primary is unreachable and cannot commit. It is fenced after writes are enabled.
    if !waits && promotion.cause == Reason::FastTakeover {
        local.unfenced = old;
        return None;
    }
    // Time out before the wait ends, so that the executor is free to enable writes.
    let remaining = promotion.wait_until.until(ctx.now);
    let limit = if waits { (remaining * 3 / 4).min(Duration::from_secs(1)) } else { FENCE_TIMEOUT };
    let asked = promotion.remote_fence;
    // A busy executor drops actions, so repeat the request until it completes or times out.
    let tried =
        asked.is_some_and(|asked| old_primary::fence_result(ctx, asked).is_some() || ctx.now >= asked + limit * 2);
    let again =
        asked.is_some_and(|asked| asked < promotion.lease_over || (tried && ctx.now >= asked + FENCE_RETRY_DELAY));
    let tried = tried && !(for_proof && again);
    promotion.remote_fence = asked.filter(|_| tried || !(for_proof && again));
    // This includes manual promotions, where the old server may be running without its agent and guard.
    let unproven = !proven && !promotion.released && !ctx.writable() && ctx.healthy();
    let old = old.filter(|_| !tried).and_then(|name| Some((name.clone(), topology.record.members.get(&name)?)));
    if !waits && (old.is_none() || !unproven) {
        return None;
    }
    let text = match waits {
        true if for_proof => format!(
            "promotion: waiting up to {:.1} s until the old primary is fenced or its failsafe window ends",
            remaining.as_secs_f64()
        ),
        true => format!("promotion: waiting {:.1} s for the old primary's lease to expire", remaining.as_secs_f64()),
        false => "promotion: the old primary did not release its lease; fencing it remotely".to_owned(),
    };
    let outcome = Outcome::wait(Role::Replica, Reason::WaitingOldLease, text).urgent();
    Some(match old {
        // An agent that died may have left it writable.
        Some((name, old)) => {
            promotion.remote_fence.get_or_insert(ctx.now);
            local.unfenced = Some(name);
            outcome.mysql(old_primary::fence_action(old, limit))
        }
        None => outcome,
    })
}

/// Returns true if a remote fence that began after the lease expired made the last writer read-only (case 9 in
/// [`crate::core::failsafe`]).
fn proven_after_lease(ctx: &Context<'_>, promotion: &Promotion) -> bool {
    let last_writer = ctx.topology().and_then(|topology| {
        let topology = &topology.record;
        topology.members.get(topology.last_writer.as_ref()?)
    });
    let proven = ctx.view.server.fenced_remote.as_ref();
    proven.zip(last_writer).is_some_and(|((uuid, started), last)| {
        uuid.eq_ignore_ascii_case(&last.server_uuid) && *started >= promotion.lease_over
    })
}

/// Enables writes after `opened` is recorded in the lease. The statement carries the lease's deadline.
fn enable_writes(
    ctx: &Context<'_>,
    promotion: &mut Promotion,
    local: &mut LocalState,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    if ctx.accepts_writes() || !ctx.healthy() {
        return None;
    }
    let now = ctx.now;
    complete_stage(promotion, Stage::Waited, now);
    // A switchover target may have claimed with an older probe. Use the one taken after it caught up.
    if promotion.reached < Stage::Opened {
        promotion.heartbeat = newest_heartbeat(ctx);
    }
    let failed = ctx.view.server.result_of(MysqlKind::Open, promotion.last).and_then(Result::err);
    let text = match failed {
        Some(failure) if now >= promotion.last + ENABLE_WRITES_TIMEOUT => {
            if candidates::other_eligible(ctx, &topology.record).is_some() {
                local.eligibility.write_enable_failure = Some((now, failure.why.clone()));
                return give_up(ctx, topology, &failure.why);
            }
            format!("cannot enable writes, and no other candidate can take over: {}", failure.why)
        }
        Some(failure) => format!("enabling writes; the last attempt failed: {}", failure.why),
        None => "enabling writes".to_owned(),
    };
    let outcome =
        writes::enable(ctx, local, &topology.record, Outcome::wait(Role::Replica, Reason::Opening, text).urgent());
    if !outcome.actions.is_empty() {
        // Record it first. Otherwise a restarted agent could vote while this server still has commits in flight.
        local.opened_incarnation = ctx.facts().map(|facts| facts.incarnation.clone());
    }
    Some(outcome)
}

/// Yields the role because writes cannot be enabled. Our statement may still be in flight, so the lease is left to
/// expire. The statement's deadline passes before it does (`docs/hazards.md#2-early-release`).
fn give_up(ctx: &Context<'_>, topology: &Versioned<Topology>, why: &str) -> Option<Outcome> {
    let text = format!("cannot enable writes, giving up the primary role: {why}");
    let ops = release_ops(ctx, topology, Reason::CannotOpen, false)?;
    Some(Outcome::wait(Role::Replica, Reason::CannotOpen, text).write(Purpose::Release, ops).urgent())
}

/// Publishes this server as the primary once it is writable.
fn publish(
    ctx: &Context<'_>,
    promotion: &mut Promotion,
    local: &mut LocalState,
    topology: &Versioned<Topology>,
) -> Option<Outcome> {
    // Require a lease. Under the failsafe alone, other members would keep clearing what we publish.
    if !ctx.accepts_writes() || !ctx.leased() {
        return None;
    }
    local.opened_incarnation = ctx.facts().map(|facts| facts.incarnation.clone());
    local.switchover.demoted_at = None;
    complete_stage(promotion, Stage::Opened, ctx.now);
    let next = topology::published(&topology.record, ctx);
    let mut ops = vec![Op::set_topology(next, topology.version)];
    ops.extend(finished_request(ctx));
    ops.extend(ctx.own_locks().map(|(sequence, lock)| Op::Delete(Path::Lock(sequence), lock.version)));
    Some(
        Outcome::wait(Role::Primary, Reason::Opening, "writes are enabled; publishing the new primary")
            .write(Purpose::Publish, ops)
            .urgent(),
    )
}

/// Marks a released switchover request as done or undone, in the transaction that publishes the primary.
fn finished_request(ctx: &Context<'_>) -> Option<Op> {
    let request = ctx.view.snapshot.switchover.present()?;
    if request.record.progress != Progress::Released {
        return None;
    }
    let progress = if request.record.to == ctx.me() { Progress::Done } else { Progress::Undone };
    let detail = match progress {
        Progress::Undone => format!("{} did not take over in time; {} is now the primary", request.record.to, ctx.me()),
        _ => String::new(),
    };
    let record = SwitchoverRequest { progress, detail, ..request.record.clone() };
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
    let mut promotion = promotion.clone();
    promotion.phases.published = in_ms(ctx.now.since(promotion.last));
    let writes_stopped_ms = promotion.heartbeat.map(|heartbeat| in_ms(promotion.last.since(heartbeat)));
    let executed = ctx.facts()?.executed.clone();
    let request = executed_request(ctx, promotion.epoch);
    let record = HistoryRecord {
        epoch: promotion.epoch,
        at: ctx.view.wall.clone(),
        cause: promotion.cause,
        from: promotion.from,
        to: ctx.me().to_owned(),
        phases: promotion.phases,
        received: promotion.received,
        lost: promotion.expected.subtract(&executed),
        executed,
        writes_stopped_ms,
        asked_by: request.and_then(|request| request.by.clone()),
        drain: request.and_then(|request| request.drain),
    };
    let text = format!("became primary of epoch {} in {:.0} ms", record.epoch, record.phases.total());
    let lost = (!record.lost.is_empty()).then(|| {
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
    let ops = vec![Op::Create(Path::History(record.epoch), Record::History(Box::new(record)))];
    let outcome = Outcome::wait(Role::Primary, Reason::Primary, text).write(Purpose::History, ops).urgent();
    Some(match lost {
        Some(incident_op) => outcome.write(Purpose::Incident, vec![incident_op]),
        None => outcome,
    })
}
