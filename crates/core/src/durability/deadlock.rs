//! Ends a wait in which the commits keep out the replicas that they wait for
//! (`docs/internals/hazards.md#47-deadlocked-commits`).
//!
//! No cause has to be known. If enough replicas are back and still none attaches, the primary disconnects its clients
//! and lets their commits finish unanswered.

use super::members::{acknowledging_members, as_lossless_primary};
use super::state::{Deadlock, SyncState};
use super::unmanaged::Tracker;
use super::{ack_count, bypass};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::rehearsals;
use crate::model::action::{MysqlAction, MysqlKind, Purpose};
use crate::model::facts::is_denial;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Bypass, Role, Topology};
use crate::model::timers::deadlock::{ATTACH_TIMEOUT, ATTACH_TIMEOUT_WITHOUT_LOGINS, CONNECT_TIMEOUT, MAX_READING_AGE};
use crate::retry;

/// Records that commits will not wait, and then releases them. `None` unless they are deadlocked.
pub(crate) fn resolve(ctx: &Context<'_>, state: &mut SyncState, unmanaged: &Tracker) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let replicas = locked_out_replicas(ctx, &topology.record);
    if replicas.is_empty() {
        state.deadlock = None;
        return None;
    }

    let deadlock = state.deadlock.get_or_insert(Deadlock {
        since: ctx.now,
        failed_checks: 0,
    });
    // A later commit may be waiting now.
    deadlock.since = deadlock.since.max(ctx.view.server.unacknowledged?);

    let timeout = if logins_hang(ctx) {
        ATTACH_TIMEOUT_WITHOUT_LOGINS
    } else {
        ATTACH_TIMEOUT
    };
    if ctx.now.since(deadlock.since) < timeout {
        return None;
    }

    // Across a partition, releasing would only rule out the failover that can still succeed.
    match ctx.attempts(MysqlKind::CheckLink).since(deadlock.since).result() {
        None => return Some(reach(replicas[deadlock.failed_checks % replicas.len()])),
        Some(Err(_)) => {
            deadlock.since = ctx.now;
            deadlock.failed_checks += 1;
            return None;
        }
        Some(Ok(_)) => {}
    }

    // A server that cannot even be read could not disable semi-sync.
    let is_readable = ctx.facts_at().is_some_and(|at| ctx.now.since(at) < MAX_READING_AGE);
    if !is_readable || !ctx.attempts(MysqlKind::ReleaseCommits).is_due(retry::RELEASE_COMMITS) {
        return None;
    }

    // The released commits can no longer be rewound, so no other server may be promoted without them.
    let text = "the waiting commits keep the replicas from attaching; disconnecting the clients to release them";
    let outcome = Outcome::wait(Role::Primary, Reason::Blocked, text);
    let durability = &topology.record.durability;
    if !durability.degraded {
        state.degraded_over = Some(topology.version);
        let ops = bypass::record(ctx, topology, ctx.me(), Bypass::Deadlock);
        return Some(outcome.write(Purpose::Members, ops));
    }
    if let Some(outcome) = ack_count::confirm_degraded(state, topology) {
        return Some(outcome);
    }

    let count = unmanaged.ack_count(durability.ack_count());
    Some(outcome.mysql(MysqlAction::ReleaseCommits { count }))
}

/// Checks that a replica's server can be reached from here.
fn reach(replica: &AgentRecord) -> Outcome {
    let text = format!(
        "{} is back, but does not acknowledge; checking that it is reachable",
        replica.name
    );
    Outcome::wait(Role::Primary, Reason::Blocked, text).mysql(MysqlAction::CheckLink {
        address: replica.address.clone(),
        limit: CONNECT_TIMEOUT,
    })
}

fn logins_hang(ctx: &Context<'_>) -> bool {
    ctx.view.server.service.logins.is_latest_bad()
}

/// Returns the replicas that only this server keeps from acknowledging, if commits wait and those would be enough. Empty
/// otherwise.
fn locked_out_replicas<'a>(ctx: &Context<'a>, topology: &Topology) -> Vec<&'a AgentRecord> {
    let durability = &topology.durability;
    if ctx.view.server.unacknowledged.is_none() || !durability.requires_acks() {
        return Vec::new();
    }

    // Enough replicas are receiving the commits, which may be large.
    let receiving = acknowledging_members(ctx, durability).filter(|name| !has_waiting_commits(ctx, name));
    if durability.is_enough(receiving.count()) {
        return Vec::new();
    }

    let mut replicas = rehearsals::possible_replicas(&ctx.view.snapshot, ctx.me());
    replicas.retain(|agent| !topology.is_detached(&agent.name) && is_locked_out(ctx, topology, agent));
    if !durability.is_enough(replicas.len()) {
        replicas.clear();
    }
    replicas
}

/// Returns whether a member has received all commits that wait. It then needs a marker, which can be blocked too.
fn has_waiting_commits(ctx: &Context<'_>, name: &str) -> bool {
    let (Some(facts), Some(server)) = (ctx.facts(), ctx.server_of(name)) else {
        return false;
    };
    !facts.committing.is_empty() && server.received().contains(&facts.committing)
}

/// Returns whether a healthy replica wants to attach, and has no obstacle that would outlast a release.
fn is_locked_out(ctx: &Context<'_>, topology: &Topology, agent: &AgentRecord) -> bool {
    let source = agent.server.as_ref().and_then(|server| server.source.as_ref());
    if agent.reason == Reason::Rebuilding {
        return false;
    }

    // Unlocking the account of an evicted member can wait for the commits too.
    if topology.durability.is_locked_at(&agent.name, ctx.me()) {
        return true;
    }

    let obstacle = rehearsals::between(agent, ctx.me());
    if logins_hang(ctx) {
        let is_denied = source.and_then(|source| source.error.as_deref()).is_some_and(is_denial);
        return !is_denied && obstacle.is_none_or(|obstacle| !obstacle.refused);
    }

    // Logins work, so the replica's own must too. An operator may have stopped its IO thread.
    let is_trying = agent.reason == Reason::Repointing || source.is_some_and(|source| source.io_running);
    is_trying && obstacle.is_none()
}
