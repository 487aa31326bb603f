//! Reports a role change: its timeline from `history`, and its effect on the client.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::Value;
use test_support::Gap;

/// One instant on both the client's monotonic clock and the agents' wall clock. All hosts run on one machine, so their
/// wall clocks agree.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    instant: Instant,
    wall: Timestamp,
}

impl Mark {
    /// Reads both clocks.
    pub(crate) fn now() -> Self {
        Self {
            instant: Instant::now(),
            wall: Timestamp::now(),
        }
    }
}

/// A failover or switchover.
pub(crate) struct RoleChange<'a> {
    /// The event that times are relative to, such as "the kill".
    pub(crate) trigger: &'a str,
    /// The time of that event.
    pub(crate) begin: Mark,
    /// `history/<epoch>`.
    pub(crate) record: &'a Value,
    /// From the client's last write on the old primary to its first on the new one.
    pub(crate) gap: Gap,
    /// The longest stretch without an acknowledged write. On a busy machine, that may be another one.
    pub(crate) longest: Gap,
    /// Acknowledged writes so far.
    pub(crate) acknowledged: usize,
    /// How many of them the new primary does not have.
    pub(crate) lost: usize,
}

impl RoleChange<'_> {
    /// Formats the timeline and the results.
    pub(crate) fn text(&self) -> String {
        let mut text = format!(
            "\n  epoch {}, cause {}: primary changed from {} to {}\n\n",
            self.record["epoch"],
            self.field("cause"),
            self.field("from"),
            self.field("to")
        );

        let _ = writeln!(
            text,
            "  {:<17} {:>9} {:>10}   (ms; \"at\" is counted from {})",
            "phase", "took", "at", self.trigger
        );
        for Row { phase, took, at, what } in self.rows() {
            let _ = writeln!(text, "  {phase:<17} {took:>9.1} {at:>10.1}   {what}");
        }

        let gap = self.gap.length();
        let longest = self.longest.length();
        let _ = writeln!(text, "\n  client's write gap          {:.0} ms", millis(gap));
        if longest > gap {
            let _ = writeln!(text, "  longest other write gap     {:.0} ms", millis(longest));
        }
        let _ = writeln!(
            text,
            "  acknowledged writes lost    {} of {}",
            self.lost, self.acknowledged
        );
        text
    }

    /// Returns the timeline: the time until the new primary's agent reacted, its phases, and the client's recovery.
    fn rows(&self) -> Vec<Row> {
        // The record's time is the end of the last phase. The first phase begins when the winner's agent notices.
        let total: f64 = PHASES.iter().map(|(key, _)| self.phase_ms(key)).sum();
        let noticed_at = self.recorded_at_ms() - total;
        let mut rows = vec![self.first_row(noticed_at)];

        let mut elapsed = noticed_at;
        for (key, label) in PHASES {
            let took = self.phase_ms(key);
            elapsed += took;
            rows.push(Row {
                phase: label,
                took,
                at: elapsed,
                what: explain(key, self.is_switchover(), self.field("to")),
            });
        }

        let writes_resumed_at = millis(self.gap.to.saturating_duration_since(self.begin.instant));
        rows.push(Row {
            phase: "client",
            // The client may see the new `topology` before the winner does.
            took: (writes_resumed_at - elapsed).max(0.0),
            at: writes_resumed_at,
            what: "the client's writes succeed again".into(),
        });
        rows
    }

    /// Returns the row for the time until the new primary's agent noticed the released lease or the failure.
    fn first_row(&self, noticed_at: f64) -> Row {
        let from = self.field("from");
        let to = self.field("to");

        if self.is_switchover() {
            Row {
                phase: "lease release",
                took: noticed_at,
                at: noticed_at,
                what: format!("{from} is read-only and released its lease to {to}"),
            }
        } else {
            Row {
                phase: "detection",
                took: noticed_at,
                at: noticed_at,
                what: format!("{to} detected the failure of {from}"),
            }
        }
    }

    fn is_switchover(&self) -> bool {
        self.record["cause"] == "switchover"
    }

    /// Returns a text field of the history record, or `?` if it is missing.
    fn field(&self, key: &str) -> &str {
        self.record[key].as_str().unwrap_or("?")
    }

    /// Returns the duration of a phase, or 0 if the history record lacks it.
    fn phase_ms(&self, key: &str) -> f64 {
        self.record["phases"][key].as_f64().unwrap_or(0.0)
    }

    /// When the record was written, in ms since the beginning.
    fn recorded_at_ms(&self) -> f64 {
        let at = self.record["at"].as_str().and_then(|at| at.parse::<Timestamp>().ok());
        let at = at.unwrap_or_else(|| panic!("the history record has no time: {}", self.record));
        at.duration_since(self.begin.wall).as_secs_f64() * 1000.0
    }
}

/// One line of the timeline.
struct Row {
    phase: &'static str,
    /// The phase's duration, in ms.
    took: f64,
    /// The phase's end, in ms since the trigger.
    at: f64,
    what: String,
}

/// The JSON key and the label of each phase, in chronological order.
const PHASES: [(&str, &str); 6] = [
    ("raced", "election"),
    ("caught_up", "catch-up"),
    ("claimed", "lease acquisition"),
    ("waited", "lease wait"),
    ("promoted", "promotion"),
    ("published", "publication"),
];

/// Describes what a phase of [`PHASES`] achieved. `to` is the new primary.
fn explain(phase: &str, is_switchover: bool, to: &str) -> String {
    match phase {
        "raced" if is_switchover => format!("{to} is the only candidate"),
        "raced" => format!("the replicas stopped their IO threads and elected {to}"),
        "caught_up" => format!("{to} applied all received transactions"),
        "claimed" => format!("{to} recorded the new epoch in ZooKeeper"),
        "waited" => "the old primary's lease expired or was released".into(),
        "promoted" => format!("{to} is writable"),
        _ => "the new topology is visible to clients".into(),
    }
}

fn millis(length: Duration) -> f64 {
    length.as_secs_f64() * 1000.0
}
