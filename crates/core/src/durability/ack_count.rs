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
    let count = unmanaged.ack_count(count);
    let asked = state.setting.filter(|setting| setting.count == count);
    let setting = state.setting.insert(asked.unwrap_or(AckCountChange {
        count,
        asked: ctx.now,
        since: None,
    }));
    let source = facts.semi_sync.source;
    let matches_request = match count {
        0 => source.is_none_or(|source| !source.on),
        _ => facts.semi_sync.waits_for_exactly(count),
    };

    let came_back = ctx
        .attempts(MysqlKind::AwaitAcknowledgements)
        .since(setting.asked)
        .succeeded_at();
    let read_since = came_back.is_some_and(|at| *read_at > at);
    setting.since = setting
        .since
        .or(read_since.then_some(*read_at))
        .filter(|_| matches_request);
    match setting.since {
        Some(since) => Ok(since),
        None if came_back.is_some() && !read_since => Err(None),
        None => Err(Some(MysqlAction::AwaitAcknowledgements { count })),
    }
}

/// Rewrites the degraded `topology` before semi-sync is disabled. Returns `None` once that is done.
///
/// An earlier write that clears `degraded` may still be in flight, and could apply after commits stop waiting. The new
/// version makes that write fail.
pub(super) fn confirm_degraded(state: &mut SyncState, topology: &Versioned<Topology>) -> Option<Outcome> {
    let version = topology.version;
    if state.degraded_over.is_some_and(|replaced| replaced < version) && state.restored_over < Some(version) {
        return None;
    }
    state.degraded_over = Some(version);
    let text = "degraded: recording the state in ZooKeeper before disabling semi-sync".to_owned();
    Some(record_durability(
        topology,
        topology.record.durability.clone(),
        Vec::new(),
        text,
    ))
}
