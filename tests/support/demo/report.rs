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
    pub(crate) from_what: &'a str,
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
        let record = self.record;
        let word = |key: &str| record[key].as_str().unwrap_or("?");
        let mut text = format!(
            "\n  epoch {}, cause {}: primary changed from {} to {}\n\n",
            record["epoch"],
            word("cause"),
            word("from"),
            word("to")
        );
        let _ = writeln!(
            text,
            "  {:<17} {:>9} {:>10}   (ms; \"at\" is counted from {})",
            "phase", "took", "at", self.from_what
        );
        for row in self.rows() {
            let _ = writeln!(
                text,
                "  {:<17} {:>9.1} {:>10.1}   {}",
                row.phase, row.took, row.at, row.what
            );
        }
        let _ = writeln!(
            text,
            "\n  client's write gap          {:.0} ms",
            millis(self.gap.length())
        );
        if self.longest.length() > self.gap.length() {
            let _ = writeln!(
                text,
                "  longest other write gap     {:.0} ms",
                millis(self.longest.length())
            );
        }
        let _ = writeln!(
            text,
            "  acknowledged writes lost    {} of {}",
            self.lost, self.acknowledged
        );
        text
    }

    fn rows(&self) -> Vec<Row> {
        let record = self.record;
        let (from, to) = (
            record["from"].as_str().unwrap_or("?"),
            record["to"].as_str().unwrap_or("?"),
        );
        let planned = record["cause"] == "switchover";
        let phase = |name: &str| record["phases"][name].as_f64().unwrap_or(0.0);
        let total: f64 = PHASES.iter().map(|(name, _)| phase(name)).sum();
        // `at` is the end of the last phase; the first one begins when the winner's agent notices.
        let noticed = self.at_of_record() - total;
        let (first, what) = match planned {
            true => (
                "lease release",
                format!("{from} is read-only and released its lease to {to}"),
            ),
            false => ("detection", format!("{to} detected the failure of {from}")),
        };
        let mut rows = vec![Row {
            phase: first,
            took: noticed,
            at: noticed,
            what,
        }];
        for (name, label) in PHASES {
            let (took, at) = (phase(name), rows[rows.len() - 1].at + phase(name));
            rows.push(Row {
                phase: label,
                took,
                at,
                what: explain(name, planned, to),
            });
        }
        let gap_over = millis(self.gap.to.saturating_duration_since(self.begin.instant));
        let published = rows[rows.len() - 1].at;
        rows.push(Row {
            phase: "client",
            // The client may see the new `topology` before the winner does.
            took: (gap_over - published).max(0.0),
            at: gap_over,
            what: "the client's writes succeed again".into(),
        });
        rows
    }

    /// When the record was written, in ms since the beginning.
    fn at_of_record(&self) -> f64 {
        let at = self.record["at"].as_str().and_then(|at| at.parse::<Timestamp>().ok());
        let at = at.unwrap_or_else(|| panic!("the history record has no time: {}", self.record));
        at.duration_since(self.begin.wall).as_secs_f64() * 1000.0
    }
}

struct Row {
    phase: &'static str,
    took: f64,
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

fn explain(phase: &str, planned: bool, to: &str) -> String {
    match phase {
        "raced" if planned => format!("{to} is the only candidate"),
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
