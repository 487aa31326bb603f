//! Tracks and classifies the local server's errant transactions.

use std::time::Duration;

use crate::context::Context;
use crate::decision::Outcome;
use crate::message::record_incident;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::server::Examined;
use crate::model::time::Moment;

/// How long the incident for a diverged server waits for the binlog scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of errant heartbeats to copy to the primary. A crash leaves one, or a session timeout's worth in
/// `async` mode.
const MAX_ERRANT_HEARTBEATS: u64 = 100;

/// Errant transactions on the local server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Diverged {
    /// Their GTIDs.
    pub(crate) extra: GtidSet,
    /// When they were detected.
    since: Moment,
    /// Whether the incident for this set has been written.
    pub(crate) reported: bool,
}

/// Adds the divergence incident to `outcome`, once per errant set, after the binlog scan finishes or times out.
pub(crate) fn report_once(
    ctx: &Context<'_>,
    last: &mut Option<Diverged>,
    examined: bool,
    outcome: Outcome,
    detail: impl Into<Message>,
) -> Outcome {
    let errant = &ctx.view.server.errant;

    // A different errant set gets its own incident.
    last.take_if(|diverged| diverged.extra != *errant);
    let diverged = last.get_or_insert_with(|| Diverged {
        extra: errant.clone(),
        since: ctx.now,
        reported: false,
    });
    if diverged.reported {
        return outcome;
    }

    let awaits_scan = !examined && ctx.now.since(diverged.since) <= SCAN_TIMEOUT;
    if awaits_scan {
        return outcome;
    }

    diverged.reported = true;
    record_incident(ctx, outcome, Reason::Diverged, detail)
}

/// Returns the result of the binlog scan for the current errant transactions.
pub(crate) fn examined<'a>(ctx: &Context<'a>) -> Option<&'a Examined> {
    ctx.view
        .server
        .examined
        .as_ref()
        .filter(|examined| examined.extra == ctx.view.server.errant)
}

/// Returns true if all errant transactions are heartbeats that can be copied to the primary.
pub(crate) fn are_only_heartbeats(ctx: &Context<'_>) -> bool {
    let errant = &ctx.view.server.errant;
    let are_heartbeats = examined(ctx).is_some_and(|examined| examined.heartbeats);
    if !are_heartbeats || errant.count() > MAX_ERRANT_HEARTBEATS {
        return false;
    }

    // None of them may have the primary's own UUID.
    ctx.other_primary()
        .is_some_and(|primary| errant.of_others(&primary.server_uuid) == *errant)
}
