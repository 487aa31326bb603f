//! What `promote` would do, as text and JSON.

use serde::{Serialize, Serializer};

use super::dry_run::DryRunReport;
use mysql_ha_core::eligibility::candidates::Overrides;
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
    /// `--allow-data-loss`: skips the quorum and watermark checks, and allows a target that lacks rows.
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
    /// Returns the rules that the operator has waived.
    pub(super) fn overrides(&self) -> Overrides {
        Overrides {
            allow_newer: self.allow_newer,
            allow_data_loss: self.forced,
        }
    }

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
        let mut text = self.headline().unwrap_or_default();

        if let Some(blocker) = &self.held_up
            && let Some(from) = &self.from
        {
            text.push_str(&format!(
                "a switchover would wait up to --timeout for a blocked write on {from}: {blocker}\n"
            ));
        }
        if let Some(why) = &self.second_writer {
            text.push_str(&format!("SPLIT-BRAIN RISK: {why}\n"));
        }

        for candidate in &self.candidates {
            text.push_str(&self.candidate_line(candidate));
        }

        text.push_str(&self.warnings_text());
        if let Some(dry_run_report) = &self.dry_run_report {
            text.push_str(&dry_run_report.text(self.from.as_deref()));
        }
        text
    }

    /// Returns the first line: the refusal, or else the role change. `None` if one of its two servers is unknown.
    fn headline(&self) -> Option<String> {
        if let Some(why) = &self.refused {
            return Some(format!("refused: {why}\n"));
        }

        let from = self.from.as_ref()?;
        let to = self.to.as_ref()?;
        let loss = &self.would_be_lost;

        let is_dry_run = self.dry_run_report.is_some();
        if self.forced && !is_dry_run {
            let change = if self.after_loss { "failover" } else { "switchover" };
            return Some(format!("forcing a {change} from {from} to {to}, which loses {loss}\n"));
        }

        let action = if self.after_loss { "fail over" } else { "switch over" };
        Some(format!("would {action} from {from} to {to}; would lose {loss}\n"))
    }

    /// Says whether `candidate` can be promoted, and why.
    fn candidate_line(&self, candidate: &Candidate) -> String {
        let is_election_refused = self.after_loss && self.refused.is_some();
        let verdict = if candidate.fit && is_election_refused {
            "is a candidate"
        } else if candidate.fit {
            "can be promoted"
        } else if candidate.soon {
            "can be promoted soon"
        } else {
            "cannot be promoted"
        };

        // A reason may already start with the name and the verdict. Print them only once.
        let repeated = format!("{} {verdict}: ", candidate.name);
        let mut why = candidate.why.to_string();
        if self.refused.as_ref() == Some(&candidate.why) {
            // The first line has the hints.
            candidate.why.text().clone_into(&mut why);
        }
        let why = why.strip_prefix(&repeated).unwrap_or(&why);

        format!("  {:<16} {verdict}: {why}\n", candidate.name)
    }
}
