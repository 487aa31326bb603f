//! The output of `check`, for people and for Nagios. [`crate::check`] has the rules.

use crate::check::report::{Report, RuleResult, Verdict};

// The exit codes of a Nagios plugin.
const NAGIOS_OK: u8 = 0;
const NAGIOS_WARNING: u8 = 1;
const NAGIOS_CRITICAL: u8 = 2;
const NAGIOS_UNKNOWN: u8 = 3;

/// Renders failures, then warnings, then a count. `verbose` also lists the rules that passed.
pub(crate) fn text(report: &Report, verbose: bool) -> String {
    let mut text = section(report, Verdict::Fail, "FAIL");
    text.push_str(&section(report, Verdict::Warn, "WARN"));
    if verbose {
        text.push_str(&section(report, Verdict::Pass, "pass"));
    }

    let failed = findings_with(report, Verdict::Fail).count();
    let warned = findings_with(report, Verdict::Warn).count();
    let passed = findings_with(report, Verdict::Pass).count();
    let plural = if warned == 1 { "" } else { "s" };
    text.push_str(&format!("{failed} failed, {warned} warning{plural}, {passed} passed\n"));
    text
}

/// Renders each finding that has this `verdict`: a line that starts with `label`, then its hints.
fn section(report: &Report, verdict: Verdict, label: &str) -> String {
    let mut text = String::new();
    for finding in findings_with(report, verdict) {
        text.push_str(&format!("{label}  {:<22}  {}\n", finding.rule, finding.message.text()));
        for hint in finding.best_hints() {
            text.push_str(&format!("      hint: {hint}\n"));
        }
    }
    text
}

fn findings_with(report: &Report, verdict: Verdict) -> impl Iterator<Item = &RuleResult> {
    report.findings.iter().filter(move |finding| finding.verdict == verdict)
}

/// Returns a Nagios exit code and one line with the worst finding and the names of the others. An unreachable
/// server is CRITICAL. UNKNOWN (3) is for a check that cannot run, as with an unreadable configuration.
pub(crate) fn nagios(report: &Report) -> (u8, String) {
    // A member in maintenance raises no alert.
    if let Some(finding) = report.findings.iter().find(|finding| finding.rule == "maintenance") {
        return (NAGIOS_OK, format!("OK: {}\n", finding.message));
    }

    let mut problems: Vec<&RuleResult> = report
        .findings
        .iter()
        .filter(|finding| finding.verdict != Verdict::Pass)
        .collect();
    // The sort is stable, so ties keep their order.
    problems.sort_by_key(|finding| (std::cmp::Reverse(finding.verdict), nagios_rank(finding)));
    let Some((worst, others)) = problems.split_first() else {
        return (NAGIOS_OK, format!("OK: {} rules\n", report.findings.len()));
    };

    let mut other_rules: Vec<&str> = others
        .iter()
        .map(|finding| finding.rule)
        .filter(|rule| *rule != worst.rule)
        .collect();
    other_rules.dedup();

    let mut summary = format!("{}: {}", worst.rule, worst.message);
    if !other_rules.is_empty() {
        summary.push_str(&format!("; also: {}", other_rules.join(", ")));
    }
    let summary = single_line(&summary);

    if worst.verdict == Verdict::Fail {
        (NAGIOS_CRITICAL, format!("CRITICAL: {summary}\n"))
    } else {
        (NAGIOS_WARNING, format!("WARNING: {summary}\n"))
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
fn nagios_rank(finding: &RuleResult) -> usize {
    NAGIOS_PRIORITY
        .iter()
        .position(|rule| *rule == finding.rule)
        .unwrap_or(NAGIOS_PRIORITY.len())
}

/// Returns the Nagios UNKNOWN result (exit code 3) with `text` on one line.
pub(crate) fn unknown(text: &str) -> (u8, String) {
    (NAGIOS_UNKNOWN, format!("UNKNOWN: {}\n", single_line(text)))
}

/// Replaces line breaks with spaces, and also `|`, which starts performance data in Nagios output.
fn single_line(text: &str) -> String {
    text.replace(['\n', '|'], " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::runtime::exit::Exit;
    use mysql_ha_core::model::message::Message;

    #[test]
    fn text_lists_failures_then_warnings_then_a_count() {
        let mut report = Report::default();
        report.must("server-id", true, "server_id=1", "");
        report.should(
            "guard",
            false,
            "the guard is not running",
            "systemctl enable --now mysql-ha-guard",
        );
        report.must(
            "mysql-tls-files",
            false,
            Message::new("cannot read ca.pem").with_hint("check mysql.tls.ca_file"),
            "fix the file",
        );
        insta::assert_snapshot!(text(&report, false), @r"
        FAIL  mysql-tls-files         cannot read ca.pem
              hint: check mysql.tls.ca_file
        WARN  guard                   the guard is not running
              hint: systemctl enable --now mysql-ha-guard
        1 failed, 1 warning, 1 passed
        ");
        let verbose = text(&report, false).replace("1 failed", "pass  server-id               server_id=1\n1 failed");
        assert_eq!(text(&report, true), verbose);
    }

    #[test]
    fn nagios_line_shows_the_worst_finding() {
        let mut report = Report::default();
        report.must("clocks", true, "alike", "");
        assert_eq!(nagios(&report), (0, "OK: 1 rules\n".to_owned()));
        report.should("guard", false, "no guard runs", "start it");
        assert_eq!(nagios(&report), (1, "WARNING: guard: no guard runs\n".to_owned()));
        report.must("mysql", false, "nobody listens\non /run/s | refused", "start it");
        report.unreachable = Some(Exit::MysqlUnreachable);
        let line = "CRITICAL: mysql: nobody listens on /run/s   refused; also: guard\n".to_owned();
        assert_eq!(
            nagios(&report),
            (2, line),
            "an unreachable server is CRITICAL, not UNKNOWN"
        );
        assert_eq!(report.exit(), Exit::MysqlUnreachable);
        assert_eq!(
            unknown("a.yaml:1: is\nno | YAML"),
            (3, "UNKNOWN: a.yaml:1: is no   YAML\n".to_owned())
        );
    }

    #[test]
    fn nagios_line_orders_findings_by_priority() {
        let mut report = Report::default();
        for rule in [
            "secrets",
            "http",
            "own-replication-account",
            "own-transactions",
            "failover-ready",
            "guard",
        ] {
            report.should(rule, false, "found", "hint");
        }
        let rest = "own-transactions, guard, own-replication-account, secrets, http";
        assert_eq!(
            nagios(&report).1,
            format!("WARNING: failover-ready: found; also: {rest}\n")
        );
        report.must("semi-sync", false, "found", "hint");
        assert!(
            nagios(&report)
                .1
                .starts_with("CRITICAL: semi-sync: found; also: failover-ready, "),
            "{report:?}"
        );
        report.must("mysql-connection", false, "found", "hint");
        let line = nagios(&report).1;
        assert!(
            line.starts_with("CRITICAL: mysql-connection: found; also: semi-sync, failover-ready, "),
            "{line}"
        );
    }
}
