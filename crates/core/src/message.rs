//! Helpers for the messages and incidents that rules produce.

use super::context::Context;
use super::decision::Outcome;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Incident;

/// Returns the operation that records an incident.
pub(super) fn incident(ctx: &Context<'_>, kind: Reason, subject: &str, detail: impl Into<Message>) -> Op {
    let at = ctx.view.wall.clone();
    let record = Incident {
        at,
        kind,
        subject: subject.to_owned(),
        noticed_by: ctx.me().to_owned(),
        detail: detail.into(),
    };
    Op::Create(Path::NewIncident, Record::Incident(record))
}

/// Adds an incident about this server to `outcome`, as a write that nothing waits for.
pub(super) fn record_incident(
    ctx: &Context<'_>,
    outcome: Outcome,
    kind: Reason,
    detail: impl Into<Message>,
) -> Outcome {
    outcome.write(Purpose::Incident, vec![incident(ctx, kind, ctx.me(), detail)])
}

/// Formats a count with its noun: "1 transaction", "2 transactions".
pub fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a GTID set as "1 errant transaction (uuid:1)".
pub(super) fn describe_errant(errant: &GtidSet) -> String {
    format!("{} ({errant})", plural(errant.count(), "errant transaction"))
}
