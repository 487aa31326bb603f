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

/// Maximum number to copy. A crash leaves one errant heartbeat, or a session timeout's worth in `async` mode.
const MAX_ERRANT_HEARTBEATS: u64 = 100;

/// Errant transactions on the local server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Diverged {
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
    let initial = Diverged {
        extra: errant.clone(),
        since: ctx.now,
        reported: false,
    };
    let diverged = last
        .take()
        .filter(|diverged| diverged.extra == *errant)
        .unwrap_or(initial);
    let is_due = !diverged.reported && (examined || ctx.now.since(diverged.since) > SCAN_TIMEOUT);
    *last = Some(Diverged {
        reported: diverged.reported || is_due,
        ..diverged
    });
    if is_due {
        record_incident(ctx, outcome, Reason::Diverged, detail)
    } else {
        outcome
    }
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
    let of_others = || {
        ctx.other_primary()
            .is_some_and(|primary| errant.of_others(&primary.server_uuid) == *errant)
    };
    examined(ctx).is_some_and(|examined| examined.heartbeats) && errant.count() <= MAX_ERRANT_HEARTBEATS && of_others()
}
