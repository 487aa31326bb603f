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
use crate::eligibility::{non_sync, policy, ranking};
use crate::local_state::LocalState;
use crate::message::incident;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Tries};
use crate::model::reason::Reason;
use crate::model::records::{Durability, Lease, Role, Topology};
use crate::model::rule::Rule;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::timers::takeover::{CHECK_INTERVAL, CONNECT_TIMEOUT, PRE_VOTE_TTL};
use crate::model::voting::VotingRules;
use crate::quorum::{self, Lock};
use crate::readiness::{self, Readiness};
use crate::records::topology;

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
        let confirmed_at = self.confirmed?;
        if ctx.connected().is_none() || ctx.now >= confirmed_at + PRE_VOTE_TTL {
            return None;
        }

        Some(self.lease)
    }

    /// Records the result of the pending check, if it has one, and schedules the next check.
    fn record_result(&mut self, ctx: &Context<'_>) {
        let Some(asked) = self.asked else { return };

        match ctx.attempts(MysqlKind::Reach).since(asked).result() {
            None => {}
            Some(Ok(reached_at)) => *self = Self::new(self.lease, reached_at + CHECK_INTERVAL),
            Some(Err(failure)) => self.record_failure(ctx, asked, failure.at),
        }
    }

    /// Records a failed check. It confirms the suspicion if nothing has arrived since the failed check before it.
    fn record_failure(&mut self, ctx: &Context<'_>, asked: Moment, failed_at: Moment) {
        let is_reading_current = ctx.facts_at() >= Some(asked);
        let position = match ctx.channel() {
            Some(channel) if is_reading_current => Some(channel.read_position),
            _ => None,
        };
        let is_first = self.position.is_none() && position.is_some();
        let received_nothing = position.is_some() && position == self.position;

        self.due = if is_first {
            // A rejected connection fails at once, which would leave no time to receive anything between two checks.
            failed_at.max(asked + CONNECT_TIMEOUT)
        } else {
            failed_at + CHECK_INTERVAL
        };
        self.asked = None;
        self.position = position;
        self.confirmed = received_nothing.then_some(failed_at);
    }
}

/// Checks a primary whose renewal is overdue, and deposes it once enough members suspect it.
pub(crate) fn step(ctx: &Context<'_>, checks: &mut Option<Checks>, local: &LocalState) -> Option<Ruling> {
    let lease = match revocable_lease(ctx) {
        Some(lease) if ctx.now >= overdue_at(lease) && ctx.member().is_some() => lease,
        _ => {
            *checks = None;
            return None;
        }
    };

    let was_renewed = checks.is_some_and(|checks| checks.lease != lease.version);
    if was_renewed {
        *checks = None;
    }
    let checks = checks.get_or_insert(Checks::new(lease.version, ctx.now));
    checks.record_result(ctx);

    if checks.suspects(ctx).is_some() {
        try_rule!(Rule::DeposePrimary, depose(ctx, local, lease));
    }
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
    let lease = ctx.lease_node()?;
    let topology = &ctx.topology()?.record;
    let record = &lease.record;

    let opted_in = ctx.view.config.fast_takeover && record.overdue_ms > 0;
    let published = record.epoch == topology.epoch && topology.last_writer.as_ref() == Some(&record.name);
    let in_use = record.writes_enabled && !record.released && record.paused.is_none();
    (opted_in && published && in_use && topology.durability.is_enforced()).then_some(lease)
}

/// Requests a connection check of the primary, if one is due.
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
    let topology = ctx.topology()?;
    let master = ctx.others_master()?;
    let primary = &lease.record.name;
    let durability = &topology.record.durability;

    let pre_voters = pre_voters(ctx, durability, lease);
    if pre_voters.len() < durability.votes_needed() || !is_suspicion_shared(ctx, &topology.record, lease) {
        return None;
    }
    if !would_election_succeed(ctx, local) {
        return None;
    }

    let text = format!(
        "fast takeover: {primary} is unreachable from {}; deposing it",
        pre_voters.join(", ")
    );
    let next = topology::without_primary(&topology.record, ctx, Reason::FastTakeover);
    let ops = vec![
        Op::Check(Path::Lease, lease.version),
        Op::set_topology(next, topology.version),
        Op::Delete(Path::Master, master.version),
        incident(ctx, Reason::FastTakeover, primary, text.clone()),
    ];
    let outcome = Outcome::wait(Role::Replica, Reason::FastTakeover, text);
    Some(outcome.write(Purpose::Depose, ops).urgent())
}

/// Returns the members of the sync set that suspect the holder of `lease`, and whose votes would count. The caller has
/// established that this agent suspects it.
fn pre_voters<'a>(ctx: &Context<'_>, durability: &'a Durability, lease: &Versioned<Lease>) -> Vec<&'a str> {
    let mut names = Vec::new();
    for name in &durability.sync {
        let suspects = name == ctx.me()
            || ctx
                .agent(name)
                .is_some_and(|agent| agent.suspects == Some(lease.version));
        let vote_would_count = ctx
            .server_of(name)
            .is_some_and(|server| durability.retains_acked_writes(name, &server.incarnation));
        if suspects && vote_would_count {
            names.push(name.as_str());
        }
    }
    names
}

/// Returns whether another replica also suspects the holder of `lease`, or there is no other replica to ask. One vote
/// can be a quorum, but our own bad link must not be enough to depose the primary.
fn is_suspicion_shared(ctx: &Context<'_>, topology: &Topology, lease: &Versioned<Lease>) -> bool {
    let primary = &lease.record.name;
    let voting_replicas = topology
        .members
        .keys()
        .filter(|name| *name != primary && !non_sync::is_outside_sync_set(&ctx.view.snapshot, name))
        .count();
    if voting_replicas <= 1 {
        return true;
    }

    ctx.others()
        .any(|agent| agent.name != *primary && agent.suspects == Some(lease.version))
}

/// Returns whether this server may be promoted, and nothing is known to prevent a failover.
fn would_election_succeed(ctx: &Context<'_>, local: &LocalState) -> bool {
    let may_lead = ctx.view.config.priority > 0
        && policy::promotion_blocker(ctx, &local.epochs).is_none()
        && ranking::deprioritized(ctx, &local.eligibility).is_none();
    if !may_lead {
        return false;
    }

    // `promotion_blocker` has covered the cooldown.
    let in_cooldown = false;
    let readiness = readiness::failover(ctx, in_cooldown);

    // `Unproven` is enough, because the failure itself takes evidence away, such as a working channel. A winner
    // without replicas commits as soon as one is back.
    matches!(
        readiness,
        Readiness::Ready | Readiness::Unproven | Readiness::WouldBlock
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
/// Once a quorum of the sync set has stopped its IO threads, fewer members are left than the ack count. Neither the
/// last writer's vote nor `--allow-data-loss` can stand in for that quorum. The claim checks the `topology` version, so
/// the sync set and the ack count are still in force.
pub(super) fn is_revoked(ctx: &Context<'_>, counted: &[Lock<'_>]) -> bool {
    let has_quorum = |durability| quorum::check(counted, &durability, None).is_ok();
    is_deposed(ctx) && ctx.counted_by().is_some_and(has_quorum)
}
