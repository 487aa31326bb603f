//! Changes the ack count in MySQL, and proves that the change has taken effect.

use super::members::record_durability;
use super::state::{AckCountChange, SyncState};
use super::unmanaged::Tracker;
use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::Topology;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::retry;

/// Returns since when commits have certainly waited for `count` acknowledgements (0 means semi-sync is off). Until
/// then, returns the next action, if any, as the error.
///
/// A probe alone is not proof, because an earlier action that sets another count may be pending. The executor is
/// serial, so a probe taken after a new action completes stays valid until we request another count.
pub(super) fn enforced_since(
    ctx: &Context<'_>,
    state: &mut SyncState,
    unmanaged: &Tracker,
    count: u32,
) -> Result<Moment, Option<MysqlAction>> {
    let Some((facts, read_at)) = &ctx.view.server.facts else {
        return Err(None);
    };

    // Continue the change in progress, unless it is for another count.
    let count = unmanaged.ack_count(count);
    state.ack_count_change.take_if(|change| change.count != count);
    let change = state.ack_count_change.get_or_insert(AckCountChange {
        count,
        asked: ctx.now,
        confirmed_at: None,
    });

    let attempts = ctx.attempts(MysqlKind::AwaitAcknowledgements).since(change.asked);
    let set_at = attempts.succeeded_at();
    let was_read_after_set = set_at.is_some_and(|set_at| *read_at > set_at);
    let reading_matches = match count {
        0 => facts.semi_sync.source.is_none_or(|source| !source.on),
        _ => facts.semi_sync.waits_for_exactly(count),
    };

    if !reading_matches {
        change.confirmed_at = None;
    } else if was_read_after_set {
        change.confirmed_at.get_or_insert(*read_at);
    }
    if let Some(confirmed_at) = change.confirmed_at {
        return Ok(confirmed_at);
    }

    let awaits_reading = set_at.is_some() && !was_read_after_set;
    if awaits_reading {
        return Err(None);
    }

    // After a fallback to asynchronous replication, the status can stay OFF although semi-sync is enabled.
    let stays_off = count > 0 && was_read_after_set && facts.semi_sync.source.is_some_and(|source| !source.on);
    if stays_off && ctx.attempts(MysqlKind::ResetSemiSync).is_due(retry::RESET_SEMI_SYNC) {
        return Err(Some(MysqlAction::ResetSemiSync { count }));
    }
    Err(Some(MysqlAction::AwaitAcknowledgements { count }))
}

/// Rewrites the degraded `topology` before semi-sync is disabled. Returns `None` once that is done.
///
/// An earlier write that clears `degraded` may still be in flight, and could apply after commits stop waiting. The new
/// version makes that write fail.
pub(super) fn confirm_degraded(state: &mut SyncState, topology: &Versioned<Topology>) -> Option<Outcome> {
    let version = topology.version;
    let is_rewritten = state.degraded_over.is_some_and(|replaced| replaced < version);
    let restore_may_apply = state.restored_over.is_some_and(|targeted| targeted >= version);
    if is_rewritten && !restore_may_apply {
        return None;
    }

    state.degraded_over = Some(version);
    let unchanged = topology.record.durability.clone();
    let text = "degraded: recording the state in ZooKeeper before disabling semi-sync".to_owned();
    Some(record_durability(topology, unchanged, Vec::new(), text))
}
