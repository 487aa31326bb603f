//! An operator who does exactly what the hints say, and who uses the override only after saving what a hint names.

use std::time::{Duration, Instant};

use support::test_bed::LIMIT;
use support::{Cluster, CommandOutput, Host, wait_for};
use tokio::time::sleep;

use crate::hosts::shell;
use crate::items;

/// How long the agents get before the operator acts on `status`.
const PATIENCE: Duration = Duration::from_secs(2);
const MAX_REFUSALS: usize = 6;

pub(crate) struct Operator<'a> {
    case: String,
    pub cluster: &'a Cluster,
    /// The writable server.
    pub source: &'a Host,
    /// It waits where a hint offers `verify`.
    pub never_verifies: bool,
}

impl<'a> Operator<'a> {
    pub(crate) fn new(case: String, cluster: &'a Cluster, source: &'a Host) -> Self {
        Self {
            case,
            cluster,
            source,
            never_verifies: false,
        }
    }

    pub(crate) async fn run(&self, host: &str, command: &str) -> CommandOutput {
        let arguments: Vec<&str> = command.split_whitespace().collect();
        let output = self.cluster.subcommand_within(host, &arguments, LIMIT * 3).await;
        println!(
            "{}: {host}$ {command}: {}",
            self.case,
            if output.code == 5 { output.stderr.trim() } else { "" }
        );
        output
    }

    /// Runs a command until it is not refused, or has to wait for another repair. Returns how often it was refused.
    pub(crate) async fn insist(&self, host: &str, command: &str) -> usize {
        let mut command = command.to_owned();
        for refusals in 0..MAX_REFUSALS {
            let output = self.run(host, &command).await;
            if output.code != 5 {
                output.expect_code(0);
                return refusals;
            }

            if output.stderr.contains("repair another replica first") {
                return refusals + 1;
            } else if self.prepare(&output.stderr).await && output.stderr.contains("--allow-data-loss") {
                command.push_str(" --allow-data-loss");
            }
            sleep(PATIENCE).await;
        }
        panic!("the hints do not get '{command}' past the gate");
    }

    /// Runs the statements and the dumps in a message's hints. Returns whether data was saved.
    async fn prepare(&self, message: &str) -> bool {
        let mut has_saved = false;
        for hint in hints(message) {
            if let Some((_, sql)) = hint.strip_prefix("run on ").and_then(|rest| rest.split_once(": ")) {
                self.source
                    .execute(
                        &sql.replace("<QUOTED PASSWORD>", "'secret'")
                            .split("; ")
                            .collect::<Vec<_>>(),
                    )
                    .await;
            } else if let Some(rest) = hint.strip_prefix("to save the data, run '") {
                let (dump, host) = rest.split_once("' on ").expect("the hint names a host");
                shell(self.cluster.host(host), dump);
                has_saved = true;
            }
        }
        has_saved
    }

    /// Returns the problems of `status`, and anything else that keeps it from being green.
    async fn problems(&self) -> Vec<String> {
        let status = self
            .cluster
            .subcommand(&self.cluster.hosts[0].name, &["status", "--json"])
            .await
            .json();
        let mut problems: Vec<String> = items(&status, "problems")
            .filter_map(|it| it.as_str())
            .map(Into::into)
            .collect();
        if status["healthy"] != true || status["failover"]["ready"] != true {
            problems.push(status["failover"]["text"].to_string());
        }
        problems
    }

    pub(crate) async fn await_problem(&self, part: &str) {
        wait_for(&format!("status says '{part}'"), LIMIT, async || {
            let problems = self.problems().await.join("\n");
            if problems.contains(part) { Ok(()) } else { Err(problems) }
        })
        .await;
    }

    /// Follows the hints of `status` until the procedure `has_ended` and the status is green.
    pub(crate) async fn follow_status(&self, has_ended: impl AsyncFn() -> bool) {
        let started = Instant::now();
        let mut earlier = Vec::new();
        let mut attempts = 0;
        loop {
            let has_ended = has_ended().await;
            let problems = self.problems().await;
            if has_ended && problems.is_empty() {
                return;
            }
            assert!(
                started.elapsed() < LIMIT * 4,
                "the hints do not lead to a green status: {problems:?}"
            );

            // The policy acts first, and a running clone gets time to end.
            let is_busy = problems
                .iter()
                .any(|it| it.contains("cloning from") || it.contains("preparing to clone"));
            let is_due = |problem: &&String| has_ended || problem.contains("the clone ");
            let lasting = problems
                .iter()
                .filter(|it| earlier.contains(*it) && it.contains("hint: ") && !is_busy);
            // A repair may have to wait for another one.
            let due: Vec<&String> = lasting.filter(is_due).collect();
            if !due.is_empty() {
                self.follow(due[attempts % due.len()]).await;
                attempts += 1;
            }
            earlier = problems;
            sleep(PATIENCE).await;
        }
    }

    /// Follows a problem's hints. Of alternative commands, it takes the first.
    async fn follow(&self, problem: &str) {
        println!("{}: status: {problem}", self.case);
        let hosts = &self.cluster.hosts;
        let host = &hosts
            .iter()
            .find(|host| problem.starts_with(&host.name))
            .unwrap_or(&hosts[0])
            .name;

        self.prepare(problem).await;
        match problem
            .split('\'')
            .find_map(|quoted| quoted.strip_prefix("mysql-ha-agent "))
        {
            Some("verify") if self.never_verifies => {}
            Some("verify") => drop(self.prepare(&self.run(host, "verify").await.stdout).await),
            Some(enter @ "maintenance on --allow-degraded") => {
                for command in [enter, "rejoin --clone", "maintenance off"] {
                    self.insist(host, command).await;
                }
            }
            Some(command) => drop(self.insist(host, command).await),
            None => {}
        }
    }
}

fn hints(message: &str) -> impl Iterator<Item = &str> {
    message
        .split("hint: ")
        .skip(1)
        .filter_map(|hint| hint.lines().next())
        .map(|hint| hint.trim_end_matches([';', ' ']))
}
