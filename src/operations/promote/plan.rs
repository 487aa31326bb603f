//! What `promote` would do, as text and JSON.

use serde::{Serialize, Serializer};

use super::dry_run::DryRunReport;
use mysql_ha_core::model::message::Message;

/// What `promote` would do; the JSON form of `promote --dry-run --json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Plan {
    /// The old primary.
    pub from: Option<String>,
    /// The target.
    pub to: Option<String>,
    /// Why the promotion is refused.
    pub refused: Option<Message>,
    /// What currently blocks writes on the primary. A switchover waits for it, and reports it on timeout.
    pub held_up: Option<Message>,
    /// The candidates and their eligibility.
    pub candidates: Vec<Candidate>,
    /// The expected data loss. A switchover or an election with a quorum loses nothing. A forced or `async` failover
    /// lists the GTIDs known to be missing.
    pub would_be_lost: String,
    /// No primary can switch over, so this is an election that only `to` may lead.
    pub after_loss: bool,
    /// `--allow-data-loss`: skips the quorum and watermark checks.
    pub forced: bool,
    /// `--allow-newer`: allows a target that replicas on an older version cannot replicate from.
    pub allow_newer: bool,
    /// `--dry-run`: blocking sessions, expected downtime and failover readiness.
    #[serde(rename = "foresight", skip_serializing_if = "Option::is_none")]
    pub dry_run_report: Option<DryRunReport>,
    /// Why a second writer cannot be ruled out. `None` if the old primary is proven read-only or waited for.
    pub second_writer: Option<Message>,
    /// What the promotion would break or leave behind.
    #[serde(serialize_with = "serialize_warnings")]
    pub warnings: Vec<Message>,
}

/// A candidate.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Candidate {
    /// Its name.
    pub name: String,
    /// Whether it can be promoted.
    pub fit: bool,
    /// Whether its agent is about to make it eligible. A switchover waits for that.
    pub soon: bool,
    /// The reason for the verdict.
    pub why: Message,
}

/// A warning as it is printed, in text and in JSON.
#[derive(Serialize)]
struct Warning<'a> {
    problem: &'a str,
    hint: String,
}

impl<'a> Warning<'a> {
    fn of(message: &'a Message) -> Self {
        Self {
            problem: message.text(),
            hint: message.hints().join(Message::HINT_SEPARATOR),
        }
    }
}

/// Writes each warning as `{problem, hint}`.
pub(super) fn serialize_warnings<S: Serializer>(warnings: &[Message], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(warnings.iter().map(Warning::of))
}

impl Plan {
    /// Renders the warnings, each with its hint on the next line.
    pub(crate) fn warnings_text(&self) -> String {
        self.warnings
            .iter()
            .map(Warning::of)
            .map(|warning| format!("warning: {}\n  hint: {}\n", warning.problem, warning.hint))
            .collect()
    }

    /// Renders the plan.
    pub(crate) fn text(&self) -> String {
        let mut text = match (&self.refused, &self.from, &self.to) {
            (Some(why), _, _) => format!("refused: {why}\n"),
            // Only a dry run has `foresight`.
            (None, Some(from), Some(to)) if self.forced && self.dry_run_report.is_none() => {
                format!(
                    "forcing a failover from {from} to {to}, which loses {}\n",
                    self.would_be_lost
                )
            }
            (None, Some(from), Some(to)) => {
                let action = if self.after_loss { "fail over" } else { "switch over" };
                format!(
                    "would {action} from {from} to {to}; would lose {}\n",
                    self.would_be_lost
                )
            }
            _ => String::new(),
        };
        if let (Some(blocker), Some(from)) = (&self.held_up, &self.from) {
            text.push_str(&format!(
                "a switchover would wait up to --timeout for a blocked write on {from}: {blocker}\n"
            ));
        }
        if let Some(why) = &self.second_writer {
            text.push_str(&format!("SPLIT-BRAIN RISK: {why}\n"));
        }
        for candidate in &self.candidates {
            let verdict = match (candidate.fit, candidate.soon) {
                // The election itself may be what is refused.
                (true, _) if self.after_loss && self.refused.is_some() => "is a candidate",
                (true, _) => "can be promoted",
                (false, true) => "can be promoted soon",
                (false, false) => "cannot be promoted",
            };
            let repeated = format!("{} {verdict}: ", candidate.name);
            let why = candidate.why.to_string();
            let why = why.strip_prefix(&repeated).unwrap_or(&why);
            text.push_str(&format!("  {:<16} {verdict}: {why}\n", candidate.name));
        }
        text.push_str(&self.warnings_text());
        if let Some(dry_run_report) = &self.dry_run_report {
            text.push_str(&dry_run_report.text(self.from.as_deref()));
        }
        text
    }
}
