//! Collects the findings of `check` and renders them.

use std::sync::mpsc;
use std::time::Duration;

use serde::Serialize;

use crate::os::runtime::exit::Exit;

/// Timeout for one statement.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The hint for a missing privilege.
pub(super) const RUN_GRANTS: &str = "run packaging/grants.sql on the primary";

/// A rule's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Pass,
    /// Works, but needs attention.
    Warn,
    /// Does not work, or breaks a guarantee.
    Fail,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The rule's name; stable.
    pub rule: &'static str,
    pub verdict: Verdict,
    #[serde(rename = "found")]
    pub message: String,
    /// A hint for fixing the problem. Empty if the rule passed.
    #[serde(rename = "mend")]
    pub hint: String,
}

/// All findings, and whether a service was unreachable.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Report {
    /// In the order they were examined.
    pub findings: Vec<Finding>,
    #[serde(skip)]
    pub(super) unreachable: Option<Exit>,
    /// Gets each finding at once ([`super::monitor`]).
    #[serde(skip)]
    pub(super) progress: Option<mpsc::Sender<Finding>>,
}

impl Report {
    /// Records a finding. The hint of one that passed is dropped.
    pub(super) fn add(&mut self, rule: &'static str, verdict: Verdict, text: impl ToString, hint: &str) {
        let hint = if verdict == Verdict::Pass { "" } else { hint };
        debug_assert!(verdict == Verdict::Pass || !hint.is_empty(), "{rule} has no hint");
        let finding = Finding { rule, verdict, message: text.to_string(), hint: hint.to_owned() };
        if let Some(progress) = &self.progress {
            let _ = progress.send(finding.clone());
        }
        self.findings.push(finding);
    }

    pub(super) fn pass(&mut self, rule: &'static str, text: impl ToString) {
        self.add(rule, Verdict::Pass, text, "");
    }

    pub(super) fn warn(&mut self, rule: &'static str, text: impl ToString, hint: &str) {
        self.add(rule, Verdict::Warn, text, hint);
    }

    pub(super) fn fail(&mut self, rule: &'static str, text: impl ToString, hint: &str) {
        self.add(rule, Verdict::Fail, text, hint);
    }

    /// Fails with a `problem` that ends in its hint.
    pub(super) fn fail_with_hint(&mut self, rule: &'static str, problem: &str) {
        let (text, hint) = problem.split_once("; hint: ").unwrap_or((problem, ""));
        self.fail(rule, text, hint);
    }

    /// Fails unless `passed`.
    pub(super) fn must(&mut self, rule: &'static str, passed: bool, text: impl ToString, hint: &str) {
        self.add(rule, if passed { Verdict::Pass } else { Verdict::Fail }, text, hint);
    }

    /// Warns unless `passed`.
    pub(super) fn should(&mut self, rule: &'static str, passed: bool, text: impl ToString, hint: &str) {
        self.add(rule, if passed { Verdict::Pass } else { Verdict::Warn }, text, hint);
    }

    /// 0 when nothing failed, 1 when something did, 3 or 4 when ZooKeeper or MySQL could not be reached.
    pub(crate) fn exit(&self) -> Exit {
        let has_failed = self.findings.iter().any(|finding| finding.verdict == Verdict::Fail);
        self.unreachable.unwrap_or(if has_failed { Exit::No } else { Exit::Done })
    }

    /// Renders failures, then warnings, then a count. `verbose` also lists the rules that passed.
    pub(crate) fn text(&self, verbose: bool) -> String {
        let with = |verdict: Verdict| self.findings.iter().filter(move |finding| finding.verdict == verdict);
        let mut text = String::new();
        for (verdict, label) in [(Verdict::Fail, "FAIL"), (Verdict::Warn, "WARN"), (Verdict::Pass, "pass")] {
            for finding in with(verdict).filter(|_| verbose || verdict != Verdict::Pass) {
                // A nested error may carry its own hint, which is more specific than the rule's.
                let mut parts = finding.message.split("; hint: ");
                let problem = parts.next().unwrap_or_default();
                text.push_str(&format!("{label}  {:<22}  {problem}\n", finding.rule));
                let first = parts.next().unwrap_or(&finding.hint);
                for hint in std::iter::once(first).chain(parts).filter(|hint| !hint.is_empty()) {
                    text.push_str(&format!("      hint: {hint}\n"));
                }
            }
        }
        let [failed, warned, passed] = [Verdict::Fail, Verdict::Warn, Verdict::Pass].map(|kind| with(kind).count());
        let plural = if warned == 1 { "" } else { "s" };
        text.push_str(&format!("{failed} failed, {warned} warning{plural}, {passed} passed\n"));
        text
    }

    /// Returns a Nagios exit code and one line with the worst finding and the names of the others. An unreachable
    /// server is CRITICAL. UNKNOWN (3) is for a check that cannot run, as with an unreadable configuration.
    pub(crate) fn nagios(&self) -> (u8, String) {
        if let Some(finding) = self.findings.iter().find(|finding| finding.rule == "maintenance") {
            return (0, format!("OK: {}\n", finding.message));
        }
        let mut problems = self.findings.iter().filter(|finding| finding.verdict != Verdict::Pass).collect::<Vec<_>>();
        // The sort is stable, so ties keep their order.
        problems.sort_by_key(|finding| (std::cmp::Reverse(finding.verdict), nagios_rank(finding)));
        let Some((worst, others)) = problems.split_first() else {
            return (0, format!("OK: {} rules\n", self.findings.len()));
        };
        let (code, status) = if worst.verdict == Verdict::Fail { (2, "CRITICAL") } else { (1, "WARNING") };
        let others: Vec<&str> = others.iter().map(|finding| finding.rule).collect();
        let others = if others.is_empty() { String::new() } else { format!("; also: {}", others.join(", ")) };
        (code, format!("{}\n", single_line(&format!("{status}: {}: {}{others}", worst.rule, worst.message))))
    }
}

/// The order of findings with equal verdicts in the Nagios line: write availability, then failover risks.
const NAGIOS_PRIORITY: [&str; 10] = [
    "mysql-connection",
    "agent",
    "writes-finish",
    "topology",
    "failover-ready",
    "own-transactions",
    "replication",
    "guard",
    "durability-in-force",
    "own-replication-account",
];

/// Returns the index in `NAGIOS_PRIORITY`. Other rules sort last.
fn nagios_rank(finding: &Finding) -> usize {
    NAGIOS_PRIORITY.iter().position(|rule| *rule == finding.rule).unwrap_or(NAGIOS_PRIORITY.len())
}

/// Returns the Nagios UNKNOWN result (exit code 3) with `text` on one line.
pub(crate) fn unknown(text: &str) -> (u8, String) {
    (3, format!("UNKNOWN: {}\n", single_line(text)))
}

/// Also removes `|`, which starts performance data in Nagios output.
fn single_line(text: &str) -> String {
    text.replace(['\n', '|'], " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_lists_failures_then_warnings_then_a_count() {
        let mut report = Report::default();
        report.must("server-id", true, "server_id=1", "");
        report.should("guard", false, "the guard is not running", "systemctl enable --now mysql-ha-guard");
        report.must("mysql-tls-files", false, "cannot read ca.pem; hint: check mysql.tls.ca_file", "fix the file");
        insta::assert_snapshot!(report.text(false), @r"
        FAIL  mysql-tls-files         cannot read ca.pem
              hint: check mysql.tls.ca_file
        WARN  guard                   the guard is not running
              hint: systemctl enable --now mysql-ha-guard
        1 failed, 1 warning, 1 passed
        ");
        let verbose = report.text(false).replace("1 failed", "pass  server-id               server_id=1\n1 failed");
        assert_eq!(report.text(true), verbose);
    }

    #[test]
    fn nagios_line_shows_the_worst_finding() {
        let mut report = Report::default();
        report.must("clocks", true, "alike", "");
        assert_eq!(report.nagios(), (0, "OK: 1 rules\n".to_owned()));
        report.should("guard", false, "no guard runs", "start it");
        assert_eq!(report.nagios(), (1, "WARNING: guard: no guard runs\n".to_owned()));
        report.must("mysql", false, "nobody listens\non /run/s | refused", "start it");
        report.unreachable = Some(Exit::MysqlUnreachable);
        let line = "CRITICAL: mysql: nobody listens on /run/s   refused; also: guard\n".to_owned();
        assert_eq!(report.nagios(), (2, line), "an unreachable server is CRITICAL, not UNKNOWN");
        assert_eq!(report.exit(), Exit::MysqlUnreachable);
        assert_eq!(unknown("a.yaml:1: is\nno | YAML"), (3, "UNKNOWN: a.yaml:1: is no   YAML\n".to_owned()));
    }

    #[test]
    fn nagios_line_orders_findings_by_priority() {
        let mut report = Report::default();
        for rule in ["secrets", "http", "own-replication-account", "own-transactions", "failover-ready", "guard"] {
            report.should(rule, false, "found", "hint");
        }
        let rest = "own-transactions, guard, own-replication-account, secrets, http";
        assert_eq!(report.nagios().1, format!("WARNING: failover-ready: found; also: {rest}\n"));
        report.must("semi-sync", false, "found", "hint");
        assert!(report.nagios().1.starts_with("CRITICAL: semi-sync: found; also: failover-ready, "), "{report:?}");
        report.must("mysql-connection", false, "found", "hint");
        let line = report.nagios().1;
        assert!(line.starts_with("CRITICAL: mysql-connection: found; also: semi-sync, failover-ready, "), "{line}");
    }
}
