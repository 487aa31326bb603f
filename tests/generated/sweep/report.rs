//! Turns trials into findings, and prints the summary.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::Job;
use super::catalog::{Case, Catalog, Exception, matches_any};
use super::trial::{Check, Outcome};
use super::variables::Server;
use crate::runner::Runner;

pub(crate) struct Report<'a> {
    runner: &'a Runner<Job>,
    started: Instant,
    /// Has the result of every case, and the logs of each finding.
    folder: PathBuf,
    /// Each exception, with the names that it was used for.
    exceptions: Vec<(Exception, BTreeSet<String>)>,
    /// The kinds of statement that no case has run yet. Empty if a filter omits a statement.
    untried: BTreeSet<String>,
    without_values: Vec<String>,
    size: String,
    /// The result of each case, and its details.
    results: BTreeMap<String, (&'static str, String)>,
    /// The failed trials that are being narrowed down.
    suspects: Vec<Outcome>,
    /// The cases that have failed a check alone or in a reported batch.
    blamed: BTreeSet<String>,
    trials: usize,
    outages: Vec<Duration>,
}

impl<'a> Report<'a> {
    pub(super) fn new(runner: &'a Runner<Job>, catalog: &Catalog, server: &Server) -> Self {
        let folder = support::repository().join("target/sweep").join(&server.version);
        std::fs::remove_dir_all(&folder).unwrap_or_default();
        std::fs::create_dir_all(&folder).expect("the directory can be created");
        let (variables, statements) = (server.dynamic_variables, server.statements.len());
        Self {
            runner,
            started: Instant::now(),
            folder,
            exceptions: catalog
                .exceptions
                .iter()
                .map(|exception| (exception.clone(), BTreeSet::new()))
                .collect(),
            untried: server.statements.iter().cloned().collect(),
            without_values: server.without_values.clone(),
            size: format!(
                "MySQL {} has {variables} dynamic variables and {statements} kinds of statement",
                server.version
            ),
            results: BTreeMap::new(),
            suspects: Vec::new(),
            blamed: BTreeSet::new(),
            trials: 0,
            outages: Vec::new(),
        }
    }

    /// Returns whether an exception's `patterns` cover `name`, and records that.
    fn excuse(&mut self, name: &str, patterns: impl Fn(&Exception) -> &str) -> bool {
        let found = self
            .exceptions
            .iter_mut()
            .find(|(exception, _)| matches_any(patterns(exception), name));
        found.map(|(_, used)| used.insert(name.to_owned())).is_some()
    }

    /// Returns the cases that match a filter and are not skipped, and prints their number.
    pub(crate) fn select(&mut self, mut cases: Vec<Case>, filters: &[String]) -> Vec<Case> {
        let statements = |cases: &[Case]| cases.iter().filter(|case| case.action.variable.is_none()).count();
        let before = statements(&cases);
        for filter in filters {
            assert!(
                cases.iter().any(|case| matches_any(filter, &case.name)),
                "no case matches {filter}"
            );
        }
        cases.retain(|case| filters.is_empty() || filters.iter().any(|filter| matches_any(filter, &case.name)));
        if statements(&cases) < before || support::search::draw_size().is_some() {
            self.untried.clear();
        }
        cases.retain(|case| !self.excuse(&case.name, |exception| &exception.skip));
        let actions: BTreeSet<&str> = cases.iter().map(Case::action_name).collect();
        let count = |prefix| actions.iter().filter(|name| name.starts_with(prefix)).count();
        let (all, values, by_app) = (actions.len(), count("set:"), count("app:"));
        self.size += &format!(
            "\nsweep: {all} actions ({values} values, {} by an administrator, {by_app} by an application) \
             x up to 6 targets = {} cases",
            all - values - by_app,
            cases.len()
        );
        println!("sweep: {}", self.size);
        cases
    }

    /// Returns whether a trial failed a check that no exception allows.
    pub(crate) fn is_unexpected(&self, outcome: &Outcome) -> bool {
        outcome.failures.iter().any(|(check, _)| {
            let [case] = &outcome.applied[..] else { return true };
            !self
                .exceptions
                .iter()
                .any(|(exception, _)| matches_any(allowed(exception, *check), &case.name))
        })
    }

    /// Records a trial. It is final unless further trials narrow it down.
    pub(crate) fn record(&mut self, outcome: Outcome, is_final: bool, left: usize) {
        self.untried.retain(|kind| !outcome.statements.contains(kind));
        for (case, error) in &outcome.refused {
            self.results
                .insert(case.name.clone(), ("refused by MySQL", error.clone()));
        }
        for (case, error) in &outcome.broken {
            let failures = vec![(Check::Sweep, format!("cannot apply it: {error}"))];
            self.results.insert(case.name.clone(), ("not applied", error.clone()));
            self.finding(&Outcome {
                applied: vec![case.clone()],
                failures,
                ..Outcome::default()
            });
        }
        let Some(first) = outcome.applied.first() else { return };
        self.trials += 1;
        self.outages.extend(outcome.outage);
        let failed = self.is_unexpected(&outcome);
        let result = match (failed, outcome.failures.is_empty(), outcome.ready) {
            (true, ..) => "failed",
            (false, false, _) => "known exception",
            (false, true, true) => "ready",
            (false, true, false) => "not ready",
        };
        let more = if outcome.applied.len() > 1 {
            format!(" and {} more", outcome.applied.len() - 1)
        } else {
            String::new()
        };
        let checks: String = outcome
            .failures
            .iter()
            .map(|(check, _)| format!(" [{check:?}]"))
            .collect();
        let (seconds, next) = (
            self.started.elapsed().as_secs(),
            if is_final { "" } else { ", narrowing down" },
        );
        println!(
            "{seconds:4} s, {left:3} left: {}{more}: {result}{checks}{next}",
            first.name
        );
        if !is_final {
            println!(
                "    {}",
                outcome.failures.first().map_or(&outcome.status, |(_, text)| text)
            );
            return self.suspects.extend(failed.then_some(outcome));
        }
        for case in &outcome.applied {
            self.results.insert(case.name.clone(), (result, outcome.status.clone()));
        }
        for (check, _) in &outcome.failures {
            self.excuse(&first.name, |exception| allowed(exception, *check));
        }
        if failed {
            self.finding(&outcome);
        }
    }

    fn finding(&mut self, outcome: &Outcome) {
        let names: Vec<&str> = outcome.applied.iter().map(|case| case.name.as_str()).collect();
        self.blamed.extend(names.iter().map(ToString::to_string));
        let logs = self.folder.join(format!("{}-{}", self.runner.findings() + 1, names[0]));
        std::fs::create_dir_all(&logs).expect("the directory can be created");
        for (file, text) in &outcome.logs {
            std::fs::write(logs.join(file), text).expect("the log can be written");
        }
        let mut text = match (names.len(), outcome.earlier.is_empty()) {
            (1, true) => names[0].to_owned(),
            (1, false) => format!("{}, but only after {}", names[0], outcome.earlier.join(" ")),
            (count, _) => format!("{} and {} more, but no part of that batch", names[0], count - 1),
        };
        for case in outcome.applied.iter().take(10) {
            text += &format!("\n    action: {}", case.action.steps);
        }
        text += &format!("\n    status: {}", outcome.status);
        for (check, why) in &outcome.failures {
            text += &format!("\n    failed: {}: {why}", check_title(*check));
        }
        self.runner
            .report(&names.join(" "), &format!("{text}\n    logs:   {}", logs.display()));
    }

    /// Reports the findings that only the whole run shows, and prints the summary.
    pub(crate) fn summarize(&mut self) {
        // A failure that none of its cases repeats alone still counts. The smallest batch describes it best.
        let mut suspects = std::mem::take(&mut self.suspects);
        suspects.sort_by_key(|outcome| outcome.applied.len());
        for outcome in suspects {
            if !outcome.applied.iter().any(|case| self.blamed.contains(&case.name)) {
                self.finding(&outcome);
            }
        }
        for kind in std::mem::take(&mut self.untried) {
            if !self.excuse(&kind, |exception| &exception.statements) {
                self.runner.report(
                    "statements",
                    &format!("no action runs the statement {kind}; add one to statements.yaml"),
                );
            }
        }
        for name in std::mem::take(&mut self.without_values) {
            if !self.excuse(&format!("set:{name}="), |exception| &exception.skip) {
                self.runner.report(
                    "variables",
                    &format!("no other value of {name} is known; add one to variables.yaml"),
                );
            }
        }

        println!("\nsweep: {}", self.size);
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        self.results
            .values()
            .for_each(|(result, _)| *counts.entry(result).or_default() += 1);
        counts.iter().for_each(|(result, count)| println!("{count:8} {result}"));
        let (crashes, longest) = (
            self.outages.len(),
            self.outages.iter().max().copied().unwrap_or_default(),
        );
        let (trials, seconds) = (self.trials, self.started.elapsed().as_secs());
        println!(
            "sweep: {trials} trials in {seconds} s; {crashes} failovers or drills in time, the longest in {longest:.1?}"
        );
        let lines = self
            .results
            .iter()
            .map(|(name, (result, details))| format!("{name}\t{result}\t{details}\n"));
        let file = self.folder.join("cases.tsv");
        std::fs::write(&file, lines.collect::<String>()).expect("the results can be written");
        println!("sweep: the result of each case is in {}", file.display());
        for (exception, used) in self.exceptions.iter().filter(|(_, used)| !used.is_empty()) {
            let Exception {
                statements,
                skip,
                allow,
                reason,
                ..
            } = exception;
            let kind = if allow.is_empty() { "not run" } else { "allowed to fail" };
            println!(
                "EXCEPTION, {} {kind}: {statements}{skip}{allow}\n    {reason}",
                used.len()
            );
        }
    }
}

/// Returns the patterns of the cases that may fail `check`.
fn allowed(exception: &Exception, check: Check) -> &str {
    if exception.checks.contains(&check) {
        &exception.allow
    } else {
        ""
    }
}

fn check_title(check: Check) -> &'static str {
    match check {
        Check::Primary => "check 1 (primary)",
        Check::Failover => "check 2 (failover)",
        Check::Drill => "check 2 (drill)",
        Check::Data => "check 2 (data)",
        Check::Cause => "check 3 (cause)",
        Check::Undo => "check 3 (undo)",
        Check::Sweep => "the sweep itself",
    }
}
