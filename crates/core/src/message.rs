//! Helpers for the messages and incidents that rules produce.

use super::context::Context;
use super::decision::Outcome;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::Incident;

/// Returns the operation that records an incident.
pub(super) fn incident(ctx: &Context<'_>, kind: Reason, subject: &str, detail: String) -> Op {
    let at = ctx.view.wall.clone();
    let record = Incident {
        at,
        kind,
        subject: subject.to_owned(),
        noticed_by: ctx.me().to_owned(),
        detail,
    };
    Op::Create(Path::NewIncident, Record::Incident(record))
}

/// Adds an incident about this server to `outcome`, as a write that nothing waits for.
pub(super) fn record_incident(ctx: &Context<'_>, outcome: Outcome, kind: Reason, detail: String) -> Outcome {
    outcome.write(Purpose::Incident, vec![incident(ctx, kind, ctx.me(), detail)])
}

/// Separates the problem from the fix in a message.
pub const HINT: &str = "; hint: ";

/// Splits a message before its first hint. The second part is empty or starts with [`HINT`].
pub fn split_hints(message: &str) -> (&str, &str) {
    message.split_at(message.find(HINT).unwrap_or(message.len()))
}

/// Adds a hint to a message, after any hint that it already has.
pub(super) fn with_hint(message: &str, hint: &str) -> String {
    match message.split_once(HINT) {
        Some((_, existing)) if existing == hint => message.to_owned(),
        Some(_) => format!("{message}; {hint}"),
        None => format!("{message}{HINT}{hint}"),
    }
}

/// Joins two messages so that both problems come before any hint.
pub(super) fn join(first: &str, second: &str) -> String {
    let Some((problem, hint)) = first.split_once(HINT) else {
        return format!("{first}; {second}");
    };
    match second.split_once(HINT) {
        Some((other, other_hint)) => with_hint(&format!("{problem}; {other}{HINT}{hint}"), other_hint),
        None => format!("{problem}; {second}{HINT}{hint}"),
    }
}

/// Formats a count with its noun: "1 transaction", "2 transactions".
pub(super) fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a GTID set as "1 errant transaction (uuid:1)".
pub(super) fn describe_errant(errant: &GtidSet) -> String {
    format!("{} ({errant})", plural(errant.count(), "errant transaction"))
}

#[cfg(test)]
mod tests {
    use super::join;

    #[test]
    fn joined_messages_end_with_a_single_hint() {
        assert_eq!(join("a", "b"), "a; b");
        assert_eq!(join("a; hint: x", "b"), "a; b; hint: x");
        assert_eq!(join("a", "b; hint: y"), "a; b; hint: y");
        assert_eq!(join("a; hint: x", "b; hint: y"), "a; b; hint: x; y");
        assert_eq!(join("a; hint: x", "b; hint: x"), "a; b; hint: x");
    }
}
