//! `check --nagios`, which responds within a time limit even if a rule hangs.

use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::report::Report;
use super::run_rules;
use crate::config::Config;

/// The time limit. Monitoring systems typically allow 10 s, including process startup.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(8);

/// Runs the rules for at most `limit`. On timeout, returns the findings so far and an `unfinished` warning.
pub(crate) async fn check_within(limit: Duration, config: &Config, path: &Path) -> Report {
    let (sender, findings) = mpsc::channel();
    let (done, finished) = oneshot::channel();
    let config = config.clone();
    let path = path.to_owned();

    // Use a separate thread and runtime: blocking file I/O on a stalled disk would also block the timer.
    thread::spawn(move || {
        let mut report = Report {
            progress: Some(sender),
            ..Report::default()
        };
        if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
            runtime.block_on(run_rules(&config, &path, &mut report));
            let _ = done.send(());
        }
    });

    let completed = matches!(timeout(limit, finished).await, Ok(Ok(())));
    let mut report = Report {
        findings: findings.try_iter().collect(),
        ..Report::default()
    };

    if !completed {
        let last = report.findings.last().map_or("none", |finding| finding.rule);
        let message = format!(
            "check timed out after {:.0} s (last completed rule: {last})",
            limit.as_secs_f64()
        );
        report.warn("unfinished", message, "run 'mysql-ha-agent check' without --nagios");
    }
    report
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    /// Opening a FIFO without a writer blocks forever, like a file on a stalled disk.
    #[tokio::test]
    async fn timeout_returns_the_findings_so_far() {
        let dir = tempfile::tempdir().unwrap();
        mknodat(
            CWD,
            dir.path().join("member.json"),
            FileType::Fifo,
            Mode::RUSR | Mode::WUSR,
            0,
        )
        .unwrap();
        let config = crate::config::tests::config_with(&format!("state_dir: {}", dir.path().display()));
        let (mut limit, mut report) = (Duration::from_millis(10), Report::default());
        // A busy machine may finish no rule within the first limit.
        while report.findings.len() < 2 {
            report = check_within(limit, &config, Path::new("agent.yaml")).await;
            limit *= 2;
        }
        let last = report.findings.last().unwrap();
        assert!(
            last.rule == "unfinished" && last.message.text().contains("rule: secrets"),
            "{report:?}"
        );
        assert_eq!(
            last.verdict,
            crate::check::report::Verdict::Warn,
            "Nagios must not report OK"
        );
    }
}
