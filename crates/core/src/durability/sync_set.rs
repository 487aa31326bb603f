//! Maintains the sync set in `lossless` mode, and keeps semi-sync consistent with it.
//!
//! Terms:
//!
//! - The *sync set* lists the replicas that may acknowledge commits. Each commit waits for k of them, the *ack count*.
//! - A member's *incarnation* (`ServerRecord::incarnation`) is an identifier that changes whenever the member may have
//!   lost transactions that it had received, as at a host reboot or a clone.
//! - A heartbeat's *watermark* is the GTID set that the primary had executed before it wrote that heartbeat.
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
//! - A commit returns without its acknowledgements (`docs/internals/hazards.md#45-commits-that-do-not-wait`). → Every
//!   probe checks for that. The cluster is recorded as degraded, which prevents automatic promotion
//!   ([`super::bypass`]).

use super::counters::Counters;
use super::members::{
    acknowledged_since, acknowledging_members, as_lossless_leader, as_lossless_primary, is_acknowledging,
    maintenance_allows_degrading, record_durability, replica_record,
};
use super::state::{Confirmation, NewIncarnation, SyncState};
use super::zones;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{non_sync, problems, stalls};
use crate::model::action::{MysqlAction, MysqlKind, Op, Path};
use crate::model::facts::ack_senders;
use crate::model::reason::Reason;
use crate::model::records::{Durability, RejoinProgress, Role, Topology};
use crate::model::snapshot::Versioned;
use crate::model::voting::VotingRules;
use crate::records::topology;
use crate::recovery::preconditions::count_other_acknowledgers;
use crate::retry;

/// Marks a member as `retiring` if enough others remain, and unmarks it if it recovers. A member retires if it has not
/// acknowledged for a lease TTL, lacks filtered data, is non-sync, or is in our zone
/// ([`crate::durability::zones`]).
pub(crate) fn retire(ctx: &Context<'_>, state: &mut SyncState, acks: &Counters) -> Option<Outcome> {
    let topology = as_lossless_leader(ctx)?;
    let durability = &topology.record.durability;
    let snapshot = &ctx.view.snapshot;
    let (_, lease_ttl) = ctx.connected()?;
    let enough_in_other_zones = zones::enough_in_other_zones(ctx, acks);

    // A member may return even while the cluster is degraded, because restoring semi-sync needs it.
    for name in &durability.retiring {
        let is_excluded_by_zone = enough_in_other_zones && ctx.in_our_zone(name);
        if !is_excluded_by_zone && has_recovered(ctx, durability, name) {
            state.missed.remove(name);
            return Some(unmark_retiring(topology, name));
        }
    }

    if !durability.is_enforced() {
        let name = durability
            .sync
            .iter()
            .find(|name| durability.counts_on(name) && leaves_without_substitute(ctx, name))?;
        return Some(mark_retiring(topology, name, non_sync::cause(snapshot, name)));
    }

    let not_acknowledging = durability.sync.iter().filter(|name| !is_acknowledging(ctx, name));
    ctx.track(&mut state.missed, not_acknowledging);
    let other_zones_are_stable = zones::has_settled(ctx, &mut state.remote_since, enough_in_other_zones, lease_ttl);

    for name in &durability.sync {
        if durability.retiring.contains(name) {
            continue;
        }

        let missed_since = state.missed.get(name);
        let why = if missed_since.is_some_and(|since| ctx.now.since(*since) > lease_ttl) {
            "is not acknowledging"
        } else if ctx.agent(name).is_some_and(problems::lacks_data) {
            "may have incomplete data"
        } else if non_sync::is_configured(snapshot, name) {
            non_sync::cause(snapshot, name)
        } else if other_zones_are_stable && ctx.in_our_zone(name) {
            "is in the primary's zone, and enough replicas in other zones acknowledge"
        } else {
            continue;
        };

        if durability.is_enough(count_substitutes(ctx, &topology.record, name)) {
            return Some(mark_retiring(topology, name, why));
        }
    }
    None
}

/// Returns whether a retiring member is fit to stay in the sync set, regardless of its zone.
fn has_recovered(ctx: &Context<'_>, durability: &Durability, name: &str) -> bool {
    let Some(agent) = replica_record(ctx, name) else {
        return false;
    };

    // Require actual receiving, or a disconnected member would flap in and out of `retiring`. An evicted member is
    // exempt, because its account is unlocked only after it counts again.
    let awaits_unlock = durability.is_locked_at(name, ctx.me()) && !stalls::is_stalled(agent);
    if !topology::receives(agent) && !awaits_unlock {
        return false;
    }

    // A filtered replica cannot supply all that it acknowledged (`eligibility`).
    if problems::lacks_data(agent) {
        return false;
    }

    !non_sync::is_configured(&ctx.view.snapshot, name) && topology::has_no_errant(ctx, name)
}

/// Counts the members that would still acknowledge commits without the member `leaving`.
fn count_substitutes(ctx: &Context<'_>, topology: &Topology, leaving: &str) -> usize {
    let snapshot = &ctx.view.snapshot;
    let durability = &topology.durability;

    // Replicas with errant transactions must be able to leave one at a time, or none could be cloned.
    let rejoin = ctx.agent(leaving).and_then(|agent| agent.rejoin.as_ref());
    if rejoin.is_some_and(|rejoin| rejoin.progress == RejoinProgress::Asked) {
        return count_other_acknowledgers(snapshot, topology, leaving);
    }

    let others = acknowledging_members(ctx, durability).filter(|name| *name != leaving && durability.counts_on(name));
    if non_sync::is_configured(snapshot, leaving) {
        // Two non-sync members must not each count on the other.
        return others.filter(|name| !non_sync::is_configured(snapshot, name)).count();
    }
    others.count()
}

/// Records that a member is leaving the sync set. `why` follows its name in the message.
fn mark_retiring(topology: &Versioned<Topology>, name: &str, why: &str) -> Outcome {
    let mut next = topology.record.durability.clone();
    next.retiring.push(name.to_owned());

    let text = format!("{name} {why}; removing it from the sync set");
    record_durability(topology, next, Vec::new(), text)
}

/// Records that a retiring member stays in the sync set after all.
fn unmark_retiring(topology: &Versioned<Topology>, recovered: &str) -> Outcome {
    let mut next = topology.record.durability.clone();
    next.retiring.retain(|name| name != recovered);

    let text = format!("{recovered} is replicating and stays in the sync set");
    record_durability(topology, next, Vec::new(), text)
}

/// Returns whether a member may leave the sync set of a degraded primary or a standby without a substitute. No commit
/// waits for it, no election needs its vote, and restoring semi-sync records a new floor.
fn leaves_without_substitute(ctx: &Context<'_>, name: &str) -> bool {
    let Some(facts) = ctx.facts() else { return false };
    if facts.semi_sync.source.is_some_and(|source| source.on) {
        return false;
    }

    let is_non_sync_on_standby = ctx.standby().is_some() && non_sync::is_configured(&ctx.view.snapshot, name);
    is_non_sync_on_standby || maintenance_allows_degrading(ctx, name)
}

/// Removes a retiring member once it has stopped acknowledging and the others have acknowledged a later heartbeat.
pub(crate) fn remove(ctx: &Context<'_>, state: &mut SyncState) -> Option<Outcome> {
    let topology = as_lossless_leader(ctx)?;
    let durability = &topology.record.durability;
    let confirmed = durability
        .retiring
        .iter()
        .filter(|name| durability.is_enforced() || leaves_without_substitute(ctx, name))
        .find(|name| confirms_removal(ctx, name));
    let Some(name) = confirmed else {
        state.confirmed = None;
        return None;
    };

    // Count from the first confirmation that we saw.
    let since = match &state.confirmed {
        Some(earlier) if earlier.member == *name => earlier.since,
        _ => ctx.now,
    };
    state.confirmed = Some(Confirmation {
        member: name.clone(),
        since,
    });

    let facts = ctx.facts()?;
    let uuid = topology.record.members.get(name)?.server_uuid.to_ascii_lowercase();
    if ack_senders(&facts.dump_threads).contains(&uuid) {
        return end_old_connection(ctx, name, uuid);
    }

    let mut next = durability.clone();
    next.forget(name);
    if durability.is_enforced() {
        // The heartbeat proves nothing if the member's last connection may have acknowledged it.
        let heartbeat = ctx.view.server.heartbeat.as_ref()?;
        if heartbeat.ack_senders.contains(&uuid) {
            return None;
        }

        // The heartbeat counts only if semi-sync was enforced throughout
        // (`docs/internals/hazards.md#9-semi-sync-fallback`).
        if !facts.semi_sync.waits_for(durability.ack_count()) {
            return None;
        }
        next.floor = acknowledged_since(ctx, since, durability.ack_count())?.clone();
    }

    // Any version of the agent's record that still confirms is valid for the check.
    let agent = ctx.view.snapshot.agents.get(name)?;
    let checks = vec![Op::Check(Path::Agent(name.clone()), agent.version)];
    let text = format!("{name} has left the sync set");
    Some(record_durability(topology, next, checks, text))
}

/// Returns whether a member reports that it does not acknowledge, or that its next connection will not.
fn confirms_removal(ctx: &Context<'_>, name: &str) -> bool {
    ctx.server_of(name)
        .is_some_and(|server| !server.acknowledges || server.on_last_ack_connection)
}

/// Kills the dump thread of a member's last semi-sync connection, at most once per heartbeat interval.
fn end_old_connection(ctx: &Context<'_>, name: &str, uuid: String) -> Option<Outcome> {
    let retry = retry::every(ctx.view.config.heartbeat_interval);
    if !ctx.attempts(MysqlKind::DisconnectReplicas).is_due(retry) {
        return None;
    }

    let text = format!("{name} has disabled semi-sync; closing its old connection");
    let action = MysqlAction::DisconnectReplicas {
        replicas: [uuid].into(),
    };
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(action))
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

    track_new_incarnations(ctx, state, durability);
    let (name, pending) = state
        .new_incarnations
        .iter()
        .find(|(name, pending)| has_received_watermark(ctx, name, pending))?;

    let mut next = durability.clone();
    next.incarnations.insert(name.clone(), pending.incarnation.clone());

    let agent = ctx.view.snapshot.agents.get(name)?;
    let checks = vec![Op::Check(Path::Agent(name.clone()), agent.version)];
    let text = format!("{name} caught up after a restart; its vote counts again");
    Some(record_durability(topology, next, checks, text))
}

/// Updates which sync set members have a new incarnation, and the watermark that each of them has to receive.
///
/// Such a member may have lost writes that it acknowledged, so its vote does not count. Its watermark comes from an
/// acknowledged heartbeat sent after we first saw the new incarnation, and thus covers all those writes. Once set, the
/// watermark stays fixed so that the member can reach it. Yet another incarnation starts the wait again.
fn track_new_incarnations(ctx: &Context<'_>, state: &mut SyncState, durability: &Durability) {
    let tracked_before = std::mem::take(&mut state.new_incarnations);

    for name in &durability.sync {
        let Some(server) = ctx.server_of(name) else { continue };
        let vote_counts = durability.retains_acked_writes(name, &server.incarnation);
        if vote_counts {
            continue;
        }

        let mut pending = match tracked_before.get(name) {
            Some(pending) if pending.incarnation == server.incarnation => pending.clone(),
            _ => NewIncarnation {
                incarnation: server.incarnation.clone(),
                since: ctx.now,
                watermark: None,
            },
        };
        if pending.watermark.is_none() {
            pending.watermark = acknowledged_since(ctx, pending.since, durability.ack_count()).cloned();
        }
        state.new_incarnations.insert(name.clone(), pending);
    }
}

/// Returns whether a member has received all that it may have lost. False until its watermark is known.
fn has_received_watermark(ctx: &Context<'_>, name: &str, pending: &NewIncarnation) -> bool {
    let Some(watermark) = &pending.watermark else {
        return false;
    };
    ctx.server_of(name)
        .is_some_and(|server| server.received().contains(watermark))
}
