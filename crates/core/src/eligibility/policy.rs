//! Promotion policy: whether `failover.mode`, `failover.cooldown`, `fence`, `pause` and `promote` allow this agent to
//! promote its server now.
//!
//! **An ineligible member still votes, with priority 0,** because the leader may need the vote of every sync set member
//! (`docs/internals/hazards.md#4-ack-after-vote`). The failover mode and the cooldown do not stop the last writer from
//! resuming its role, since that is no role change. A manually set read-only does stop it, even if the promotion of
//! another server has failed. Only an operator can undo that.
//!
//! **IO threads keep running until a member may lead.** If the mode or the cooldown rules out every candidate, no
//! member stops its IO thread or votes (rule `AwaitPermission`). Whatever a replica acknowledges meanwhile is part of
//! its later vote. Only acknowledgements *after* a vote are unsafe (`docs/internals/hazards.md#3-stale-votes`). A
//! stopped thread stays stopped (`docs/internals/hazards.md#4-ack-after-vote`). A voter that finds no leader removes
//! its lock, and restarts its IO thread only to replicate from a primary.
//!
//! **The cooldown** starts when this agent first sees the epoch become writable. It uses the monotonic clock, because
//! wall times such as `topology.since` can jump. The start is persisted in `state_dir` for the current boot. If it is
//! lost, or the agent has missed the failover, it counts from a later moment. That count is too long, never too short.
//! To limit the extra wait, it also ends when another agent reports that its count has run out ([`cooled_down_epoch`]).
//! The cooldown keeps running if a failed primary resumes its role in a new epoch.
//! Once all members have been back, it no longer applies to a primary that is gone ([`is_cooldown_waived`]).
//!
//! **A pause** takes effect once the primary's *lease* records it. That lease lasts as long as the pause (`ttl_ms`), so
//! missed renewals and expired sessions cause neither a fence nor an election. Edge cases:
//!
//! - The primary has lost ZooKeeper when the pause is requested. Its lease expires normally, it fences itself, and the
//!   others hold an election. `pause` reports that it did not take effect.
//! - The reply to the renewal that records the pause is lost. The holder assumes the old expiry, the others the new
//!   one.
//! - The pause ends while the primary has lost ZooKeeper. The others wait for a release, the end of `ttl_ms`, or one
//!   TTL after a renewal without the pause. A manual promotion can instead fence the primary remotely before its claim.
//! - The reply to the first renewal after `resume` is lost. The holder assumes the shorter lease from the moment it
//!   sends the renewal ([`crate::lease::Keeper::lease`]).
//! - The agent restarts or its session expires. The holder of the unexpired paused lease recreates `master` in the same
//!   epoch (rule `ResumeDuringPause`). The `topology` version proves that no other epoch has started.
//! - The host reboots. Rule `ResumeDuringPause` applies again, and the agent re-enables writes on the restarted server.
//! - A second pause is requested. It has a new operation id and needs a new renewal. A shorter one shortens the lease
//!   as `resume` does.
//! - The primary's mysqld restarts. It keeps its role (rules `PrimaryExited`, `PrimaryUnresponsive`) and becomes
//!   writable again.
//! - `fence` runs on the primary. The lease is released, but elections wait for `resume`, `promote` or the pause's end.
//! - A manual promotion overrides the pause while commits wait for acknowledgements. No member stops its IO thread
//!   until the target has proven the old primary read-only (rules `AwaitPermission`, `FencePausedPrimary`).
//! - The old primary's agent reconnects between that proof and the claim. It renews or recreates `master`, so the claim
//!   fails its version check on `lease`.
//! - A statement that enables writes is in flight during that proof. It expires after [`ENABLE_WRITES_WITHIN`], and
//!   rule `FencePausedPrimary` checks again after that.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::lease::PauseTerm;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Lease, Mode, Pause, Progress, SwitchoverRequest, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;

/// The maximum validity of a statement that enables writes, however long the lease is.
pub(crate) const ENABLE_WRITES_WITHIN: Duration = Duration::from_secs(5);

/// Why this agent must not promote its server now.
pub(crate) type Blocker = (Reason, Message);

/// What this agent has seen of recent epochs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Epochs {
    /// The newest epoch seen to be writable. `failover.cooldown` counts from it.
    pub(crate) writable: Option<WritableEpoch>,
    /// The last epoch in which the local server was read while it was the primary.
    pub(crate) last_primary_epoch: Option<u64>,
}

/// A [`Moment`] in a state file. It is not serializable itself, because it means nothing on another host.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Moment")]
struct Nanoseconds(u64);

/// An epoch in which a primary enabled writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritableEpoch {
    /// The epoch's number in `topology`.
    pub epoch: u64,
    /// The name of its primary. Empty if that was already lost when this agent first saw the epoch.
    pub primary: String,
    /// When this agent first saw it, on its own clock.
    #[serde(with = "Nanoseconds")]
    pub at: Moment,
    /// Whether the epoch began with an automatic failover to a different server, or resumes one that did.
    pub failover: bool,
    /// How long before `at` this agent saw that failover, if it was in an earlier epoch.
    #[serde(default, skip_serializing_if = "Duration::is_zero")]
    pub failover_age: Duration,
}

/// Returns the pending manual promotion that needs an election, because no primary can hand over.
pub(crate) fn manual_promotion<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<SwitchoverRequest>> {
    let request = ctx.view.snapshot.switchover.present()?;
    let pending = request.record.after_loss
        && request.record.progress == Progress::Requested
        && request.record.epoch == ctx.topology()?.record.epoch
        && ctx.now < request.first_seen + Duration::from_millis(request.record.timeout_ms);
    pending.then_some(request)
}

/// Returns the pending manual promotion if it targets this server.
pub(crate) fn promotion_for_us<'a>(ctx: &Context<'a>) -> Option<&'a Versioned<SwitchoverRequest>> {
    manual_promotion(ctx).filter(|request| request.record.to == ctx.me())
}

/// Returns whether the lease records a pause and its holder may still rely on it.
pub fn paused_lease(ctx: &Context<'_>) -> bool {
    ctx.lease_node()
        .is_some_and(|lease| lease.record.paused.is_some() && !lease.record.released && ctx.now < ctx.lease_over_at())
}

/// Returns when a pause expires. Counts from when we first saw it, so the result is never too early.
fn end_of(pause: &Versioned<Pause>) -> Moment {
    let requested_ms = pause.record.for_ms.unwrap_or(Lease::FOREVER_MS);
    pause.first_seen + Duration::from_millis(requested_ms.min(Lease::FOREVER_MS))
}

/// Returns whether the requested duration of a pause has elapsed.
pub(crate) fn is_over(ctx: &Context<'_>, pause: &Versioned<Pause>) -> bool {
    ctx.now >= end_of(pause)
}

/// Returns whether an unexpired pause request exists, even if it has not taken effect.
pub(crate) fn pause_requested(ctx: &Context<'_>) -> bool {
    ctx.view
        .snapshot
        .pause
        .present()
        .is_some_and(|pause| !is_over(ctx, pause))
}

/// Returns a description of the pause that is in effect, if any.
pub(crate) fn paused(ctx: &Context<'_>) -> Option<Message> {
    let lease = &ctx.lease_node()?.record;
    let operation = lease.paused.as_ref()?;
    let latest_request = ctx.view.snapshot.pause.present();
    let request = latest_request.filter(|pause| pause.record.operation == *operation);

    let is_in_effect = if lease.released {
        // A lease released during a pause has no expiry. Use the pause's, or elections would be blocked forever.
        request.is_some_and(|pause| !is_over(ctx, pause))
    } else {
        paused_lease(ctx)
    };
    if !is_in_effect {
        return None;
    }
    Some(describe(lease, request.map(|pause| &pause.record)))
}

/// Describes a paused lease. `pause` is the request, or `None` if it has been withdrawn.
pub(crate) fn describe(lease: &Lease, pause: Option<&Pause>) -> Message {
    let Some(pause) = pause else {
        let holder = &lease.name;
        return Message::new(format!(
            "failover was resumed, but {holder} has not renewed its lease since and may still be writable"
        ))
        .with_hint(format!(
            "wait for the renewal, or run 'promote NAME' (add --allow-data-loss only if {holder} is \
             certainly powered off)"
        ));
    };

    let why = if pause.reason.is_empty() {
        String::new()
    } else {
        format!(" ({})", pause.reason)
    };
    let end = match pause.for_ms {
        Some(ms) => format!(", for at most {} s", ms / 1000),
        None => String::new(),
    };
    Message::new(format!("failover paused since {}{why}{end}", pause.at.0)).with_hint("mysql-ha-agent resume")
}

/// Returns what prevents an automatic promotion of this server, if anything. Manual promotions ignore it.
pub(crate) fn promotion_blocker(ctx: &Context<'_>, epochs: &Epochs) -> Option<Blocker> {
    if let Some(why) = paused(ctx) {
        return Some((Reason::Paused, why));
    }
    if ctx.view.server.manually_fenced {
        let why = Message::new("the server is manually fenced").with_hint("mysql-ha-agent unfence");
        return Some((Reason::ManualFence, why));
    }

    // Resuming the role is no failover, so neither the mode nor the cooldown applies.
    if ctx.last_writer() == Some(ctx.me()) {
        return manual_read_only(ctx);
    }

    if ctx.view.config.mode == Mode::Manual {
        let why = Message::new("failover.mode is manual").with_hint("mysql-ha-agent promote NAME");
        return Some((Reason::NotAutomatic, why));
    }
    if let Some(left) = cooldown_left(ctx, epochs)
        && !is_cooldown_waived(ctx)
    {
        let hint = "run 'promote NAME' to skip the wait, unless what stopped the primary would stop the next one too";
        let why = Message::new(describe_cooldown(left)).with_hint(hint);
        return Some((Reason::NotAutomatic, why));
    }
    None
}

/// Returns a blocker if an operator has set this server, the last writer, read-only. It applies only until another
/// member takes over and becomes the last writer.
fn manual_read_only(ctx: &Context<'_>) -> Option<Blocker> {
    if ctx.view.server.fence.completed() != Some(Reason::ManualReadOnly) {
        return None;
    }

    let hint = format!(
        "SET GLOBAL super_read_only=OFF, read_only=OFF, or run 'promote {}'",
        ctx.me()
    );
    let why = Message::new("the server was manually set read-only and no other member took over").with_hint(hint);
    Some((Reason::ManualReadOnly, why))
}

/// Returns whether a leader that has `received` these transactions may be promoted automatically in `async` mode. `lag`
/// is the age of its newest heartbeat, if that is known.
pub(crate) fn is_recent_enough(
    ctx: &Context<'_>,
    received: &GtidSet,
    lag: Option<Duration>,
    max_lag: Duration,
) -> bool {
    // The watermark is at most one renewal old. Having it outweighs the heartbeat's age.
    let watermark = ctx.lease_node().map(|lease| &lease.record.watermark);
    let has_watermark = watermark.is_some_and(|watermark| !watermark.is_empty() && received.contains(watermark));
    has_watermark || lag.is_some_and(|lag| lag <= max_lag)
}

pub(crate) fn describe_cooldown(left: Duration) -> String {
    format!(
        "failover.cooldown allows the next failover in {} s",
        left.as_secs_f64().ceil()
    )
}

/// Returns the remaining `failover.cooldown`, if any.
pub(crate) fn cooldown_left(ctx: &Context<'_>, epochs: &Epochs) -> Option<Duration> {
    let topology = &ctx.topology()?.record;
    let writable = epochs.writable.as_ref()?;
    if !writable.failover {
        return None;
    }

    // The cooldown guards against faults that move with the primary role. Skip it after a manual fence, and if the
    // primary served few or no writes: it could not enable them, or failed before it was published.
    let was_never_published = ctx.last_writer() != topology.last_writer.as_deref();
    let gave_up_role = matches!(
        topology.reason,
        Reason::ManualFence | Reason::Restoring | Reason::CannotEnableWrites
    );
    if topology.primary.is_none() && (was_never_published || gave_up_role) {
        return None;
    }

    let ends_at = own_count_end(ctx, writable);
    if ctx.now >= ends_at || has_cooled_down_for_another(ctx, writable.epoch) {
        return None;
    }
    Some(ends_at.until(ctx.now))
}

/// Returns when the cooldown of `writable` ends by this agent's own count.
fn own_count_end(ctx: &Context<'_>, writable: &WritableEpoch) -> Moment {
    writable.at + ctx.view.config.cooldown.saturating_sub(writable.failover_age)
}

/// Returns the newest writable epoch, if it had a cooldown that has ended by this agent's own count.
pub(crate) fn cooled_down_epoch(ctx: &Context<'_>, epochs: &Epochs) -> Option<u64> {
    let writable = epochs.writable.as_ref()?;
    let has_ended = writable.failover && ctx.now >= own_count_end(ctx, writable);
    has_ended.then_some(writable.epoch)
}

/// Returns whether another agent has counted out a cooldown in `epoch` that is at least as long as ours.
fn has_cooled_down_for_another(ctx: &Context<'_>, epoch: u64) -> bool {
    ctx.others()
        .filter(|agent| Duration::from_millis(agent.limits.cooldown_ms) >= ctx.view.config.cooldown)
        .any(|agent| agent.cooled_down_epoch == Some(epoch))
}

/// Returns whether a primary that has failed, or is suspected, may be replaced during the cooldown: all members have
/// been back since the last failover, and its agent is gone too (`docs/reference/failure-modes.md#cooldown`).
pub(crate) fn is_cooldown_waived(ctx: &Context<'_>) -> bool {
    let Some(topology) = ctx.view.snapshot.topology.record() else {
        return false;
    };
    if !topology.recovered {
        return false;
    }

    let is_registered = ctx.last_writer().is_some_and(|name| ctx.agent(name).is_some());
    if topology.primary.is_some() || topology.reason == Reason::AgentLost {
        // A dead host's record lasts as long as its `master`. A record without `master` is that of a live agent.
        return !is_registered || ctx.view.snapshot.master.present().is_some();
    }
    if topology.reason == Reason::FastTakeover {
        return true;
    }

    // The agent gave up the role itself, which may have been the last act of a dying host. Allow for its restart.
    let had_time_to_restart = ctx
        .lease_node()
        .is_some_and(|lease| ctx.now >= lease.first_seen + Duration::from_millis(lease.record.ttl_ms));
    !is_registered && had_time_to_restart
}

/// Records when this agent first sees that an epoch has enabled writes.
pub(crate) fn record_writable_epoch(ctx: &Context<'_>, epochs: &mut Epochs) {
    if ctx.connected().is_none() {
        return;
    }
    let Some(topology) = ctx.view.snapshot.topology.record() else {
        return;
    };

    // A winner that died before it was published still recorded `writes_enabled` in its lease.
    let lease = ctx.lease_node().map(|lease| &lease.record);
    let writer_in_lease = lease
        .filter(|lease| lease.writes_enabled && lease.epoch == topology.epoch)
        .map(|lease| &lease.name);
    let primary = topology.primary.as_ref().or(writer_in_lease);

    let previous = epochs.writable.as_ref();
    if let Some(previous) = previous {
        let is_new_writable_epoch = topology.epoch > previous.epoch && primary.is_some();
        if !is_new_writable_epoch {
            return;
        }
    }

    let mut writable = WritableEpoch {
        epoch: topology.epoch,
        primary: primary.cloned().unwrap_or_default(),
        at: ctx.now,
        // If the primary is already lost, `reason` describes that loss. The epoch may then have begun with a failover.
        failover: topology.reason.is_failover(),
        failover_age: Duration::ZERO,
    };

    // A failed primary that resumes its role neither starts nor ends a cooldown.
    if let Some(previous) = previous
        && primary == Some(&previous.primary)
        && !may_have_missed_failover(topology, previous)
    {
        writable.failover &= previous.failover;
        if writable.failover {
            writable.failover_age = previous.failover_age.saturating_add(ctx.now.since(previous.at));
        }
    }
    epochs.writable = Some(writable);
}

/// Returns whether the role may have left and come back by a failover, in epochs that this agent has not seen writable.
fn may_have_missed_failover(topology: &Topology, previous: &WritableEpoch) -> bool {
    topology.epoch > previous.epoch + 1 && topology.failed_over_at.is_some()
}

/// Returns the newest writable epoch, if this agent saw it before the latest reading of its server.
pub(crate) fn last_seen_epoch(ctx: &Context<'_>, epochs: &Epochs) -> Option<u64> {
    epochs
        .writable
        .as_ref()
        .filter(|writable| ctx.facts_at() >= Some(writable.at))
        .map(|writable| writable.epoch)
}

/// Records that the local server was read while it was the primary of the newest epoch.
pub(crate) fn record_primary_epoch(ctx: &Context<'_>, epochs: &mut Epochs) {
    if let Some(writable) = &epochs.writable
        && writable.primary == ctx.me()
        && let Some(epoch) = last_seen_epoch(ctx, epochs)
    {
        epochs.last_primary_epoch = Some(epoch);
    }
}

/// Returns why a failed primary keeps its role: a pause or manual mode rules out an automatic replacement.
pub(crate) fn failover_blocker(ctx: &Context<'_>) -> Option<Blocker> {
    if manual_promotion(ctx).is_some() || ctx.view.server.manually_fenced {
        return None;
    }

    if let Some(why) = paused(ctx) {
        return Some((Reason::Paused, why));
    }
    if ctx.view.config.mode == Mode::Manual {
        let why = Message::new("failover.mode is manual, so this server remains the primary")
            .with_hint("wait for the server to recover, or run 'promote NAME'");
        return Some((Reason::NotAutomatic, why));
    }
    None
}

/// Returns the unexpired pause from `control/pause` that our lease should record. `previous` is the result of the last
/// step. Only a complete view changes it, so that a ZooKeeper disconnect does not cancel a pause.
pub(crate) fn pause_to_record(ctx: &Context<'_>, previous: Option<&PauseTerm>) -> Option<PauseTerm> {
    let snapshot = &ctx.view.snapshot;
    if ctx.connected().is_none() || snapshot.lease.is_unreadable() {
        return previous.cloned();
    }

    let lease = &ctx.lease_node()?.record;
    if lease.name != ctx.me() || lease.released {
        return None;
    }

    let pause = if snapshot.pause.is_unreadable() {
        // Only `resume` or its expiry ends a pause whose request has become unreadable.
        match previous {
            Some(previous) => previous.clone(),
            None => inherited_pause(ctx, lease)?,
        }
    } else {
        requested_pause(ctx, lease, previous)?
    };
    (ctx.now < pause.until).then_some(pause)
}

/// Returns the pause that a previous agent process has recorded in our `lease`, if any.
fn inherited_pause(ctx: &Context<'_>, lease: &Lease) -> Option<PauseTerm> {
    let written_by_this_process = lease
        .sent
        .as_ref()
        .is_some_and(|sent| sent.instance == ctx.view.config.instance);
    if written_by_this_process {
        return None;
    }

    Some(PauseTerm {
        operation: lease.paused.clone()?,
        until: ctx.lease_over_at(),
    })
}

/// Returns the pause that `control/pause` requests, if any. A pause that is already known as `previous` keeps its end.
fn requested_pause(ctx: &Context<'_>, lease: &Lease, previous: Option<&PauseTerm>) -> Option<PauseTerm> {
    let request = ctx.view.snapshot.pause.present()?;
    let operation = &request.record.operation;
    if let Some(previous) = previous
        && previous.operation == *operation
    {
        return Some(previous.clone());
    }

    let mut until = end_of(request);
    // If the previous agent process recorded this pause, continue with the remaining time.
    if lease.paused.as_ref() == Some(operation) {
        until = until.min(ctx.lease_over_at());
    }
    Some(PauseTerm {
        operation: operation.clone(),
        until,
    })
}
