//! Fast takeover: replaces an unreachable primary without waiting for its lease (`docs/guides/fast-takeover.md`).
//!
//! 1. A replica *suspects* a primary that neither renews its lease, nor sends, nor accepts connections. It publishes
//!    that as a pre-vote and keeps replicating.
//! 2. With enough pre-votes, a candidate *deposes* the primary: it deletes `master`, which starts a normal election.
//! 3. The winner skips the wait for the old lease if the votes *revoke* it ([`is_revoked`]).
//!
//! Safety rests on step 3 and on the versions that the claim checks. Steps 1 and 2 only protect a healthy primary, so
//! their timing does not matter for safety. `takeover.rs` in `crates/model` is the model.

use std::time::Duration;

use crate::context::Context;
use crate::decision::{Outcome, Ruling, try_rule};
use crate::eligibility::{candidates, non_sync, policy};
use crate::local_state::LocalState;
use crate::message::incident;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Tries};
use crate::model::reason::Reason;
use crate::model::records::{Lease, Role};
use crate::model::rule::Rule;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::voting::VotingRules;
use crate::quorum::{self, Lock};
use crate::readiness::{self, Readiness};
use crate::records::topology;

/// Timeout of a connection check. The round trip to the primary must be shorter. A takeover waits for two.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(125);

/// Pause between checks after the first two. It leaves the MySQL executor free for the election.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a pre-vote stands unless another check confirms it.
const PRE_VOTE_TTL: Duration = Duration::from_secs(1);

/// A replica's connection checks of a primary whose renewal is overdue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checks {
    /// The version of `lease` that has not been renewed.
    lease: i32,
    /// When the next check is due. In the past while it is pending.
    due: Moment,
    /// When the pending check was first requested.
    asked: Option<Moment>,
    /// The IO thread's read position after the last check, if that failed.
    position: Option<u64>,
    /// When a check last failed with nothing received since the failed one before it.
    confirmed: Option<Moment>,
}

impl Checks {
    fn new(lease: i32, due: Moment) -> Self {
        Self {
            lease,
            due,
            asked: None,
            position: None,
            confirmed: None,
        }
    }

    /// Returns the `lease` version whose holder we suspect. This is the pre-vote.
    pub(crate) fn suspects(&self, ctx: &Context<'_>) -> Option<i32> {
        ctx.connected()?;
        self.confirmed
            .filter(|at| ctx.now < *at + PRE_VOTE_TTL)
            .map(|_| self.lease)
    }

    fn record_result(&mut self, ctx: &Context<'_>) {
        let Some(asked) = self.asked else { return };
        let failed = match ctx.attempts(MysqlKind::Reach).since(asked).result() {
            None => return,
            Some(Ok(at)) => return *self = Self::new(self.lease, at + CHECK_INTERVAL),
            Some(Err(failure)) => failure.at,
        };
        let position = ctx
            .channel()
            .filter(|_| ctx.facts_at() >= Some(asked))
            .map(|channel| channel.read_position);
        let is_first = self.position.is_none() && position.is_some();
        // A rejected connection fails at once, which would leave no time to receive anything between two checks.
        let due = if is_first {
            failed.max(asked + CONNECT_TIMEOUT)
        } else {
            failed + CHECK_INTERVAL
        };
        *self = Self {
            position,
            confirmed: (position.is_some() && position == self.position).then_some(failed),
            ..Self::new(self.lease, due)
        };
    }
}

/// Checks a primary whose renewal is overdue, and deposes it once enough members suspect it.
pub(crate) fn step(ctx: &Context<'_>, checks: &mut Option<Checks>, local: &LocalState) -> Option<Ruling> {
    let lease = revocable_lease(ctx).filter(|lease| ctx.now >= overdue_at(lease) && ctx.member().is_some());
    checks.take_if(|checks| lease.is_none_or(|lease| lease.version != checks.lease));
    let lease = lease?;
    let checks = checks.get_or_insert(Checks::new(lease.version, ctx.now));
    checks.record_result(ctx);
    try_rule!(
        Rule::DeposePrimary,
        checks.suspects(ctx).and_then(|_| depose(ctx, local, lease))
    );
    try_rule!(Rule::CheckOverduePrimary, check(ctx, checks, &lease.record.name));
    None
}

/// Returns how soon the primary's renewal will be overdue. No event marks that moment, so a step must be scheduled.
pub(crate) fn overdue_in(ctx: &Context<'_>) -> Option<Duration> {
    revocable_lease(ctx)
        .map(|lease| overdue_at(lease).until(ctx.now))
        .filter(|left| !left.is_zero())
}

fn overdue_at(lease: &Versioned<Lease>) -> Moment {
    lease.first_seen + Duration::from_millis(lease.record.overdue_ms)
}

/// Returns the lease if its holder and this agent have both opted in, and commits under it need acknowledgements
/// (`docs/internals/hazards.md#21-unrevoked-primary`).
///
/// The holder must have been published. Before that, the sync set is not its own yet, and its lease may stand for an
/// earlier one that still runs (`docs/internals/hazards.md#2-early-release`).
fn revocable_lease<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<Lease>> {
    let (lease, topology) = (ctx.lease_node()?, &ctx.topology()?.record);
    let (record, durability) = (&lease.record, &topology.durability);
    let opted_in = ctx.view.config.fast_takeover && record.overdue_ms > 0;
    let published = record.epoch == topology.epoch && topology.last_writer.as_ref() == Some(&record.name);
    let in_use = record.writes_enabled && !record.released && record.paused.is_none();
    (opted_in && published && in_use && durability.is_enforced()).then_some(lease)
}

fn check(ctx: &Context<'_>, checks: &mut Checks, primary: &str) -> Option<Outcome> {
    if ctx.now < checks.due {
        return None;
    }
    let address = ctx.topology()?.record.members.get(primary)?.address.clone();
    checks.asked.get_or_insert(ctx.now);
    let text = format!("the lease renewal of {primary} is overdue; checking that it is reachable");
    // A saturated server may be slow to greet, and must not be deposed.
    let reach = MysqlAction::Reach {
        address,
        limit: CONNECT_TIMEOUT,
        greeting: false,
        tries: Tries::AnyOfSeveral,
    };
    Some(
        Outcome::wait(Role::Replica, Reason::Replicating, text)
            .mysql(reach)
            .urgent()
            .routine(),
    )
}

/// Deletes `master` and clears `topology.primary`, if an election would then promote a server
/// (`docs/internals/hazards.md#23-needless-takeover`).
///
/// The versions exclude a renewal, a pause and any change of the durability settings. Without `master`, the primary
/// cannot renew, and no member can replicate from it (`docs/internals/hazards.md#22-restored-acknowledgements`).
fn depose(ctx: &Context<'_>, local: &LocalState, lease: &Versioned<Lease>) -> Option<Outcome> {
    let (topology, master, primary) = (ctx.topology()?, ctx.others_master()?, &lease.record.name);
    let durability = &topology.record.durability;
    let agrees = |name: &&String| {
        let suspects = *name == ctx.me()
            || ctx
                .agent(name)
                .is_some_and(|agent| agent.suspects == Some(lease.version));
        suspects
            && ctx
                .server_of(name)
                .is_some_and(|server| durability.retains_all(name, &server.incarnation))
    };
    let agreed: Vec<&str> = durability.sync.iter().filter(agrees).map(String::as_str).collect();
    // One vote can be a quorum. Our own bad link must still not be enough, if there is another replica to ask.
    let mut others = ctx.others().filter(|agent| agent.name != *primary);
    let is_asked = |name: &&String| *name != primary && !non_sync::is_outside(&ctx.view.snapshot, name);
    let is_confirmed = topology.record.members.keys().filter(is_asked).count() <= 1
        || others.any(|agent| agent.suspects == Some(lease.version));
    if agreed.len() < durability.votes_needed() || !is_confirmed {
        return None;
    }
    let may_lead = ctx.view.config.priority > 0
        && policy::promotion_blocker(ctx, &local.epochs).is_none()
        && candidates::deprioritized(ctx, &local.eligibility).is_none();
    // `promotion_blocker` has covered the cooldown. The failure itself takes evidence away, such as a working channel.
    if !may_lead || !matches!(readiness::failover(ctx, false), Readiness::Ready | Readiness::Unproven) {
        return None;
    }
    let text = format!(
        "fast takeover: {primary} is unreachable from {}; deposing it",
        agreed.join(", ")
    );
    let ops = vec![
        Op::Check(Path::Lease, lease.version),
        Op::set_topology(
            topology::without_primary(&topology.record, ctx, Reason::FastTakeover),
            topology.version,
        ),
        Op::Delete(Path::Master, master.version),
        incident(ctx, Reason::FastTakeover, primary, text.clone()),
    ];
    Some(
        Outcome::wait(Role::Replica, Reason::FastTakeover, text)
            .write(Purpose::Depose, ops)
            .urgent(),
    )
}

/// Returns whether the lease's holder was deposed. It is unreachable, so the election neither waits for it nor tries to
/// fence it first.
pub(super) fn is_deposed(ctx: &Context<'_>) -> bool {
    let topology = ctx.topology().map(|topology| &topology.record);
    topology.is_some_and(|topology| topology.primary.is_none() && topology.reason == Reason::FastTakeover)
        && revocable_lease(ctx).is_some()
}

/// Returns whether these votes prove that the deposed primary cannot get another commit acknowledged.
///
/// With |S| − k + 1 members of the sync set stopped, fewer than k are left. Neither the last writer's vote nor
/// `--allow-data-loss` can stand in for them. The claim checks the `topology` version, so S and k are still in force.
pub(super) fn is_revoked(ctx: &Context<'_>, counted: &[Lock<'_>]) -> bool {
    let has_quorum = |durability| quorum::check(counted, &durability, None).is_ok();
    is_deposed(ctx) && ctx.counted_by().is_some_and(has_quorum)
}
