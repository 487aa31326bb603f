//! The rules of the controller, grouped by role. Each returns an outcome, or `None` to defer to the next.

use crate::core::action::{Op, Path, Record};
use crate::core::case::Case;
use crate::core::gtid::GtidSet;
use crate::core::reason::Reason;
use crate::core::records::Incident;

pub mod adoption;
pub mod durability;
pub mod heartbeats;
pub mod lead;
pub mod operator;
pub mod outage;
pub mod plugins;
pub mod primary;
pub mod race;
pub mod rejoin;
pub mod repair;
pub mod replica;
pub mod restart;
pub mod rooms;
pub mod safety;
pub mod shut_out;
pub mod switchover;
pub mod terms;

/// Returns the operation that records an incident.
fn incident(case: &Case<'_>, kind: Reason, subject: &str, detail: String) -> Op {
    let at = case.view.wall.clone();
    let record = Incident { at, kind, subject: subject.to_owned(), noticed_by: case.me().to_owned(), detail };
    Op::Create(Path::NewIncident, Record::Incident(record))
}

/// Separates the problem from the fix in a message.
const HINT: &str = "; hint: ";

/// Adds a hint to a message, after any hint that it already has.
pub(super) fn with_hint(message: &str, hint: &str) -> String {
    match message.split_once(HINT) {
        Some((_, existing)) if existing == hint => message.to_owned(),
        Some(_) => format!("{message}; {hint}"),
        None => format!("{message}{HINT}{hint}"),
    }
}

/// Joins two messages so that both problems come before any hint.
fn join(first: &str, second: &str) -> String {
    let Some((problem, hint)) = first.split_once(HINT) else { return format!("{first}; {second}") };
    match second.split_once(HINT) {
        Some((other, other_hint)) => with_hint(&format!("{problem}; {other}{HINT}{hint}"), other_hint),
        None => format!("{problem}; {second}{HINT}{hint}"),
    }
}

/// Formats a count with its noun: "1 transaction", "2 transactions".
fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a GTID set as "1 errant transaction (uuid:1)".
fn describe_errant(errant: &GtidSet) -> String {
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
