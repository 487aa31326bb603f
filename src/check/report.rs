//! Collects the results of the rules of `check`.

use std::sync::mpsc;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::os::runtime::exit::Exit;
use mysql_ha_core::model::message::Message;

/// Timeout for one statement.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The hint for a missing privilege.
pub(super) const RUN_GRANTS: &str = "run packaging/grants.sql on the primary";

/// How serious a rule's result is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Pass,
    /// Works, but needs attention.
    Warn,
    /// Does not work, or breaks a guarantee.
    Fail,
}

/// One line of the report. A rule may have several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct RuleResult {
    /// The rule's name; stable.
    pub rule: &'static str,
    pub verdict: Verdict,
    /// What was found. An error may bring hints of its own.
    #[serde(rename = "found")]
    pub message: Message,
    /// The rule's hints for fixing the problem. Empty if the rule passed.
    #[serde(rename = "mend", serialize_with = "as_one_line")]
    pub hints: Vec<String>,
}

impl RuleResult {
    /// Returns the hints to show. Those of an error are more specific than the rule's.
    pub(crate) fn best_hints(&self) -> &[String] {
        if self.message.hints().is_empty() {
            return &self.hints;
        }
        self.message.hints()
    }
}

fn as_one_line<S: Serializer>(hints: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hints.join(Message::HINT_SEPARATOR))
}

/// All findings, and whether a service was unreachable.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Report {
    /// In the order they were examined.
    pub findings: Vec<RuleResult>,
    #[serde(skip)]
    pub unreachable: Option<Exit>,
    /// Gets each finding at once ([`super::monitor`]).
    #[serde(skip)]
    pub(super) progress: Option<mpsc::Sender<RuleResult>>,
}

impl Report {
    /// Records a finding. The hint of one that passed is dropped.
    pub(super) fn add(&mut self, rule: &'static str, verdict: Verdict, text: impl Into<Message>, hint: &str) {
        debug_assert!(verdict == Verdict::Pass || !hint.is_empty(), "{rule} has no hint");
        self.record(rule, verdict, text.into(), vec![hint.to_owned()]);
    }

    fn record(&mut self, rule: &'static str, verdict: Verdict, message: Message, mut hints: Vec<String>) {
        debug_assert!(verdict == Verdict::Pass || !hints.is_empty(), "{rule} has no hint");
        if verdict == Verdict::Pass {
            hints.clear();
        }

        let finding = RuleResult {
            rule,
            verdict,
            message,
            hints,
        };
        if let Some(progress) = &self.progress {
            let _ = progress.send(finding.clone());
        }
        self.findings.push(finding);
    }

    pub(super) fn pass(&mut self, rule: &'static str, text: impl Into<Message>) {
        self.add(rule, Verdict::Pass, text, "");
    }

    pub(super) fn warn(&mut self, rule: &'static str, text: impl Into<Message>, hint: &str) {
        self.add(rule, Verdict::Warn, text, hint);
    }

    pub(super) fn fail(&mut self, rule: &'static str, text: impl Into<Message>, hint: &str) {
        self.add(rule, Verdict::Fail, text, hint);
    }

    /// Records a finding that brings its own hints, such as one that other commands report too.
    pub(super) fn found(&mut self, rule: &'static str, verdict: Verdict, finding: Message) {
        self.record(rule, verdict, Message::new(finding.text()), finding.hints().to_vec());
    }

    /// Records `finding` with `verdict`, or else passes with `text`.
    pub(super) fn found_or_pass(
        &mut self,
        rule: &'static str,
        verdict: Verdict,
        finding: Option<Message>,
        text: impl Into<Message>,
    ) {
        match finding {
            Some(finding) => self.found(rule, verdict, finding),
            None => self.pass(rule, text),
        }
    }

    /// Fails unless `passed`.
    pub(crate) fn must(&mut self, rule: &'static str, passed: bool, text: impl Into<Message>, hint: &str) {
        self.add(rule, if passed { Verdict::Pass } else { Verdict::Fail }, text, hint);
    }

    /// Warns unless `passed`.
    pub(crate) fn should(&mut self, rule: &'static str, passed: bool, text: impl Into<Message>, hint: &str) {
        self.add(rule, if passed { Verdict::Pass } else { Verdict::Warn }, text, hint);
    }

    /// Returns the exit code: 0 if nothing failed, 1 if something did, 3 or 4 if ZooKeeper or MySQL was unreachable.
    pub(crate) fn exit(&self) -> Exit {
        if let Some(exit) = self.unreachable {
            return exit;
        }

        let has_failed = self.findings.iter().any(|finding| finding.verdict == Verdict::Fail);
        if has_failed { Exit::No } else { Exit::Done }
    }
}
