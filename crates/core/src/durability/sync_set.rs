//! Maintains the sync set in `lossless` mode, and keeps semi-sync consistent with it.
//!
//! **The sync set S always contains every server that can acknowledge.** The hazards and their rules:
//!
//! - A replica r acknowledges before it is recorded, so an election could miss a write that only r has. → The primary
//!   records r first ([`crate::records::topology`]). r enables semi-sync only after it sees that in a live
//!   session (`acks::reconcile`).
//! - r decides to enable semi-sync while the primary removes it (`docs/internals/hazards.md#18-stale-membership`). → r
//!   first publishes `acknowledges: true`, and acts only on a `topology` read after that. The removal checks the
//!   version of `agents/r` that says `false`. Whichever comes later fails.
//! - r is removed while it can still acknowledge, because its IO thread was not restarted
//!   (`docs/internals/hazards.md#4-ack-after-vote`). → The primary first marks r as `retiring`, and keeps it in S. It
//!   removes r once r's agent confirms that both the variable and the status are off, or that mysqld has exited. A
//!   restarted mysqld does not start replication.
//! - Only r acknowledged a recent write, so no other vote would contain it
//!   (`docs/internals/hazards.md#5-quorum-change`). → The removal waits until a heartbeat *sent after* the confirmation
//!   is acknowledged. The members that acknowledge it have everything before it, and the smaller quorum includes one of
//!   them. The heartbeat's watermark becomes the floor.
//! - The dump thread of r's last semi-sync connection outlives it, and would count as an unmanaged replica. The raised
//!   ack count would block commits. → The primary kills that thread, and removes r only once it is gone.
//! - An IO thread that waits for disk space cannot be restarted (`docs/internals/hazards.md#42-stuck-io-thread`). → r
//!   confirms that its next connection will not acknowledge, and the primary ends the present one.
//! - A member without an agent, or with a hung server, cannot confirm.
//!   → It stays in S, unless it has a dedicated replication account and is
//!   evicted ([`crate::durability::eviction`]).
//! - A member's host crashes, loses acknowledged transactions, and votes without them
//!   (`docs/internals/hazards.md#7-relay-log-loss`). → S records each member's incarnation, and a vote from another one
//!   does not count. The primary records a new incarnation once a later heartbeat is acknowledged and the member has
//!   received everything before it ([`record_incarnation`]). Each acknowledged write is then on k members whose votes
//!   count. Earlier writes are on the members that acknowledged the heartbeat, and the old incarnation cannot have
//!   acknowledged later ones.
//! - A delayed write clears `degraded` after semi-sync was disabled again, so unreplicated commits look protected. →
//!   The primary rewrites `topology` before it disables semi-sync, which makes older writes fail
//!   (`semi_sync::degrade`).
//! - Source-side semi-sync is off, has timed out, or has too low an ack count
//!   (`docs/internals/hazards.md#9-semi-sync-fallback`). → Every probe checks it. If it cannot be enforced, the cluster
//!   is recorded as degraded, which prevents automatic promotion.

use super::members::{
    acknowledged_since, acknowledging_members, as_lossless_leader, as_lossless_primary, is_acknowledging,
    record_durability, replica_record,
};
use super::state::{NewIncarnation, SyncState};
use super::zones;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{non_sync, problems, stalls};
use crate::model::action::{MysqlAction, MysqlKind, Op, Path};
use crate::model::facts::ack_senders;
use crate::model::reason::Reason;
use crate::model::records::{RejoinProgress, Role};
use crate::model::voting::VotingRules;
use crate::records::topology;
use crate::recovery::preconditions::count_other_acknowledgers;
use crate::retry;

/// Marks a member as `retiring` if enough others remain, and unmarks it if it recovers. A member retires if it has not
/// acknowledged for a lease TTL, lacks filtered data, is non-sync, or is in our zone
/// ([`crate::durability::zones`]).
pub(crate) fn retire(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_leader(ctx)?;
    let durability = &topology.record.durability;
    let (_, session_timeout) = ctx.connected()?;
    let enough_remote = zones::enough_in_other_zones(ctx, &state.degrade);
    let excluded_by_zone = |name: &str| enough_remote && ctx.in_our_zone(name);
    // Require actual receiving, or a disconnected member would flap in and out of `retiring`. An evicted member is
    // exempt, because its account is unlocked only after it counts again.
    let locked = |name: &str| durability.is_locked_at(name, ctx.me());
    let receives = |name: &str| {
        replica_record(ctx, name)
            .is_some_and(|agent| topology::receives(agent) || (locked(name) && !stalls::is_stalled(agent)))
    };
    // A filtered replica cannot supply all that it acknowledged (`eligibility`). Others may return even while degraded,
    // since restoring semi-sync needs them.
    let lacks_data = |name: &str| ctx.agent(name).is_some_and(problems::lacks_data);
    let is_non_sync = |name: &str| non_sync::is_configured(&ctx.view.snapshot, name);
    let has_recovered = |name: &&String| {
        receives(name)
            && !excluded_by_zone(name)
            && !lacks_data(name)
            && !is_non_sync(name)
            && topology::has_no_errant(ctx, name)
    };
    if let Some(recovered) = durability.retiring.iter().find(has_recovered) {
        let mut next = durability.clone();
        next.retiring.retain(|name| name != recovered);
        state.missed.remove(recovered);
        let text = format!("{recovered} is replicating and stays in the sync set");
        return Some(record_durability(topology, next, Vec::new(), text));
    }
    if !durability.is_enforced() {
        let name = durability
            .sync
            .iter()
            .find(|name| durability.counts_on(name) && leaves_degraded(ctx, name))?;
        let mut next = durability.clone();
        next.retiring.push(name.clone());
        let text = format!(
            "{name} {}; removing it from the sync set",
            non_sync::cause(&ctx.view.snapshot, name)
        );
        return Some(record_durability(topology, next, Vec::new(), text));
    }
    ctx.track(
        &mut state.missed,
        durability.sync.iter().filter(|name| !is_acknowledging(ctx, name)),
    );
    let acknowledging_without = |leaving: &String| {
        // Replicas with errant transactions must be able to leave one at a time, or none could be cloned.
        let rejoin = ctx.agent(leaving).and_then(|agent| agent.rejoin.as_ref());
        if rejoin.is_some_and(|rejoin| rejoin.progress == RejoinProgress::Asked) {
            return count_other_acknowledgers(&ctx.view.snapshot, &topology.record, leaving);
        }
        // Two non-sync members must not each count on the other.
        let stays = |name: &&String| {
            *name != leaving && durability.counts_on(name) && !(is_non_sync(leaving) && is_non_sync(name))
        };
        acknowledging_members(ctx, durability).filter(stays).count()
    };
    let settled = zones::has_settled(ctx, &mut state.remote_since, enough_remote, session_timeout);
    let missed = |name: &str| {
        state
            .missed
            .get(name)
            .is_some_and(|since| ctx.now.since(*since) > session_timeout)
    };
    let leaving = durability.sync.iter().find(|name| {
        !durability.retiring.contains(name)
            && (missed(name) || lacks_data(name) || is_non_sync(name) || (settled && ctx.in_our_zone(name)))
            && durability.is_enough(acknowledging_without(name))
    });
    let name = leaving?;
    let why = if missed(name) {
        "is not acknowledging"
    } else if lacks_data(name) {
        "may have incomplete data"
    } else if is_non_sync(name) {
        non_sync::cause(&ctx.view.snapshot, name)
    } else {
        "is in the primary's zone, and enough replicas in other zones acknowledge"
    };
    let text = format!("{name} {why}; removing it from the sync set");
    let mut next = durability.clone();
    next.retiring.push(name.clone());
    Some(record_durability(topology, next, Vec::new(), text))
}

/// Returns whether a member may leave the sync set of a degraded primary or a standby without a substitute. No commit
/// waits for it, no election needs its vote, and restoring semi-sync records a new floor.
fn leaves_degraded(ctx: &Context<'_>, name: &str) -> bool {
    let is_off = ctx
        .facts()
        .is_some_and(|facts| facts.semi_sync.source.is_none_or(|source| !source.on));
    let is_standing_by = ctx.standby().is_some() && non_sync::is_configured(&ctx.view.snapshot, name);
    is_off
        && (is_standing_by
            || ctx
                .view
                .snapshot
                .maintenance_of(name)
                .is_some_and(|entry| entry.degrades))
}

/// Removes a retiring member once it has stopped acknowledging and the others have acknowledged a later heartbeat.
pub(crate) fn remove(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_leader(ctx)?;
    let durability = &topology.record.durability;
    let confirmed = durability
        .retiring
        .iter()
        .filter(|name| durability.is_enforced() || leaves_degraded(ctx, name))
        .find_map(|name| {
            let agent = ctx.view.snapshot.agents.get(name)?;
            let server = agent.record.server.as_ref()?;
            (!server.acknowledges || server.on_last_ack_connection).then_some((name, agent))
        });
    let Some((name, agent)) = confirmed else {
        state.confirmed = None;
        return None;
    };
    // Count from the first confirmation we saw. Any record version that still confirms is valid for the check.
    let since = match &state.confirmed {
        Some((member, since)) if member == name => *since,
        _ => ctx.now,
    };
    state.confirmed = Some((name.clone(), since));
    let uuid = topology.record.members.get(name)?.server_uuid.to_ascii_lowercase();
    if ack_senders(&ctx.facts()?.dump_threads).contains(&uuid) {
        return end_old_connection(ctx, name, uuid);
    }
    let mut next = durability.clone();
    next.forget(name);
    if durability.is_enforced() {
        // The member's last connection may have acknowledged that heartbeat.
        if ctx.view.server.heartbeat.as_ref()?.ack_senders.contains(&uuid) {
            return None;
        }

        // The heartbeat counts only if semi-sync was enforced throughout
        // (`docs/internals/hazards.md#9-semi-sync-fallback`).
        let is_enforced = ctx.facts()?.semi_sync.waits_for(durability.ack_count());
        next.floor = acknowledged_since(ctx, since, durability.ack_count())
            .filter(|_| is_enforced)?
            .clone();
    }
    let checks = vec![Op::Check(Path::Agent(name.clone()), agent.version)];
    Some(record_durability(
        topology,
        next,
        checks,
        format!("{name} has left the sync set"),
    ))
}

/// Kills the dump thread of a member's last semi-sync connection, at most once per heartbeat interval.
fn end_old_connection(ctx: &Context<'_>, name: &str, uuid: String) -> Option<Outcome> {
    ctx.attempts(MysqlKind::DisconnectReplicas)
        .is_due(retry::every(ctx.view.config.heartbeat_interval))
        .then(|| {
            let text = format!("{name} has disabled semi-sync; closing its old connection");
            let action = MysqlAction::DisconnectReplicas {
                replicas: [uuid].into(),
            };
            Outcome::wait(Role::Primary, Reason::Primary, text).mysql(action)
        })
}

/// Records a sync set member's new incarnation, which may have lost acknowledged writes. The member must first receive
/// everything before an acknowledged heartbeat sent *after* we saw that incarnation.
pub(crate) fn record_incarnation(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    if durability.degraded || !ctx.facts()?.semi_sync.waits_for(durability.ack_count()) {
        state.new_incarnations.clear();
        return None;
    }
    let incarnation = |name: &str| ctx.server_of(name).map(|server| server.incarnation.as_str());
    let new_incarnation =
        |name: &String| incarnation(name).filter(|incarnation| !durability.retains_all(name, incarnation));
    state
        .new_incarnations
        .retain(|name, pending| durability.sync.contains(name) && new_incarnation(name) == Some(&pending.incarnation));
    for (name, incarnation) in durability
        .sync
        .iter()
        .filter_map(|name| Some((name, new_incarnation(name)?)))
    {
        let initial = NewIncarnation {
            incarnation: incarnation.to_owned(),
            since: ctx.now,
            watermark: None,
        };
        let pending = state.new_incarnations.entry(name.clone()).or_insert(initial);
        pending.watermark = pending
            .watermark
            .take()
            .or_else(|| acknowledged_since(ctx, pending.since, durability.ack_count()).cloned());
    }
    let (name, pending, agent) = state.new_incarnations.iter().find_map(|(name, pending)| {
        let agent = ctx.view.snapshot.agents.get(name)?;
        let received = agent.record.server.as_ref()?.received();
        received
            .contains(pending.watermark.as_ref()?)
            .then_some((name, pending, agent))
    })?;
    let mut next = durability.clone();
    next.incarnations.insert(name.clone(), pending.incarnation.clone());
    let checks = vec![Op::Check(Path::Agent(name.clone()), agent.version)];
    let text = format!("{name} caught up after a restart; its vote counts again");
    Some(record_durability(topology, next, checks, text))
}
