//! The sweep: applies MySQL's statements and variables to real clusters, and checks that `status` tells the truth about
//! a failover and a site switchover. See `docs/internals/testing.md#sweep`.
//!
//! A *case* is an action on a target. A *trial* applies a batch of cases to one cluster. A batch that fails a check or
//! is not ready is split, until each case has either passed a crash test or been tried alone.

mod catalog;
mod clusters;
mod drill;
mod report;
mod session;
mod steps;
mod trial;
mod variables;

use std::sync::Mutex;

use catalog::{Case, Catalog};
use report::Report;
use support::{Sandbox, search};
use trial::{Bench, Check, Outcome};

use crate::runner::{self, Runner, lock};

/// Returns the size of the parts that a batch is split into. A small batch often has several culprits.
fn part_size(cases: usize) -> usize {
    if cases <= 6 { 1 } else { cases.div_ceil(3) }
}

struct Job {
    cases: Vec<Case>,
    /// Whether it needs servers that no earlier trial has used.
    fresh: bool,
}

/// Records a trial, and queues the trials that narrow it down.
fn finish(runner: &Runner<Job>, report: &mut Report, outcome: Outcome) {
    let cases = &outcome.applied;
    let failed = report.is_unexpected(&outcome);
    let next: Vec<Job> = if cases.len() > 1 && (failed || !outcome.ready) {
        cases
            .chunks(part_size(cases.len()))
            .map(|part| Job {
                cases: part.to_vec(),
                fresh: false,
            })
            .collect()
    } else if failed && !outcome.earlier.is_empty() {
        // An earlier case on the same servers may be to blame. The failure is reported either way.
        vec![Job {
            cases: cases.clone(),
            fresh: true,
        }]
    } else {
        Vec::new()
    };
    let is_final = next.is_empty();
    let left = runner.with_jobs(|jobs| {
        if !cases.is_empty() && !outcome.refused.is_empty() {
            // An applied case may have caused a refusal. A batch that is refused entirely takes no time.
            let cases = outcome.refused.iter().map(|(case, _)| case.clone()).collect();
            jobs.push_back(Job { cases, fresh: false });
        }
        // Splitting takes several rounds, so it goes first.
        next.into_iter().for_each(|job| jobs.push_front(job));
        jobs.len()
    });
    report.record(outcome, is_final, left);
}

#[test]
#[ignore = "needs servers"]
fn every_statement_and_variable() {
    let catalog = &Catalog::load();
    let runner = Runner::new("sweep", &catalog.plan.sample);
    let server = support::run("sweep", async |sandbox| {
        variables::survey(
            Bench::start(&sandbox, &catalog.fixture, false).await.clusters.source(),
            catalog,
        )
        .await
    });
    let mut report = Report::new(&runner, catalog, &server);
    let batches = catalog.batches(report.select(catalog.cases(&server), &catalog.patterns(&runner.filters)));
    let batches = search::draw(batches);
    let report = Mutex::new(report);
    for (has_standby, per_core) in [(false, 4), (true, 2)] {
        let batches = batches
            .iter()
            .filter(|cases| cases[0].target.has_standby() == has_standby)
            .cloned();
        let clusters = runner::clusters(per_core, 1, usize::MAX);
        println!(
            "sweep: {} batches, up to {clusters} at once; with a standby: {has_standby}",
            batches.clone().count()
        );
        let work = async |sandbox: &Sandbox, job: &mut Job| {
            let mut bench = Bench::start(sandbox, &catalog.fixture, has_standby).await;
            loop {
                let outcome = bench.trial(&job.cases, job.fresh).await;
                finish(&runner, &mut lock(&report), outcome);
                let Some(next) = runner.take() else { return };
                *job = next;
            }
        };
        runner.run(
            clusters,
            batches.map(|cases| Job { cases, fresh: false }),
            work,
            |job, text| {
                let outcome = Outcome {
                    applied: job.cases,
                    failures: vec![(Check::Sweep, text)],
                    ..Outcome::default()
                };
                finish(&runner, &mut lock(&report), outcome);
            },
        );
    }
    lock(&report).summarize();
    runner.assert_no_findings();
}
