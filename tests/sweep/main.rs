//! The sweep: applies MySQL's statements and variables to real clusters, and checks that `status` tells the truth about
//! a failover. See `docs/internals/testing.md#sweep`.
//!
//! A *case* is an action on a target. A *trial* applies a batch of cases to one cluster. A batch that fails a check or
//! is not ready is split, until each case has either passed a crash test or been tried alone.

mod catalog;
mod report;
mod session;
mod steps;
mod trial;
mod variables;

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use catalog::{Case, Catalog};
use report::Report;
use support::Sandbox;
use trial::{Bench, Check, Outcome};

/// Returns the size of the parts that a batch is split into. A small batch often has several culprits.
fn part_size(cases: usize) -> usize {
    if cases <= 6 { 1 } else { cases.div_ceil(3) }
}

#[derive(Clone)]
struct Job {
    cases: Vec<Case>,
    /// Whether it needs servers that no earlier trial has used.
    fresh: bool,
}

struct State {
    jobs: VecDeque<Job>,
    running: usize,
    report: Report,
}

struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a job. Returns `None` once no running trial can add another.
    fn take(&self) -> Option<Job> {
        let waiting = self.changed.wait_while(self.lock(), |state| state.jobs.is_empty() && state.running > 0);
        let mut state = waiting.unwrap_or_else(PoisonError::into_inner);
        let job = state.jobs.pop_front()?;
        state.running += 1;
        Some(job)
    }

    /// Records a trial, and queues the trials that narrow it down.
    fn finish(&self, outcome: Outcome) {
        let mut state = self.lock();
        let cases = &outcome.applied;
        let failed = state.report.is_unexpected(&outcome);
        let next: Vec<Job> = if cases.len() > 1 && (failed || !outcome.ready) {
            cases.chunks(part_size(cases.len())).map(|part| Job { cases: part.to_vec(), fresh: false }).collect()
        } else if failed && !outcome.earlier.is_empty() {
            // An earlier case on the same servers may be to blame. The failure is reported either way.
            vec![Job { cases: cases.clone(), fresh: true }]
        } else {
            Vec::new()
        };
        if !cases.is_empty() && !outcome.refused.is_empty() {
            // An applied case may have caused a refusal. A batch that is refused entirely takes no time.
            let cases = outcome.refused.iter().map(|(case, _)| case.clone()).collect();
            state.jobs.push_back(Job { cases, fresh: false });
        }
        let left = state.jobs.len() + next.len() + state.running - 1;
        state.report.record(outcome, next.is_empty(), left);
        // Splitting takes several rounds, so it goes first.
        next.into_iter().for_each(|job| state.jobs.push_front(job));
        state.running -= 1;
        self.changed.notify_all();
    }
}

/// Runs jobs on one cluster. After a panic of the harness, it reports the job and continues on a new cluster.
fn work(number: usize, queue: &Queue, catalog: &Catalog) {
    let mut name = format!("sweep_{number}");
    while let Some(first) = queue.take() {
        // The files of a failed cluster are kept.
        name.push('_');
        let mut current = Some(first);
        let trials = async |sandbox: Sandbox| {
            let mut bench = Bench::start(&sandbox, &catalog.fixture).await;
            while let Some(job) = &current {
                queue.finish(bench.trial(&job.cases, job.fresh).await);
                current = queue.take();
            }
        };
        let result = catch_unwind(AssertUnwindSafe(|| support::run(&name, trials)));
        if let (Err(panic), Some(job)) = (result, current) {
            let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            queue.finish(Outcome { applied: job.cases, failures: vec![(Check::Sweep, text)], ..Outcome::default() });
        }
    }
}

#[test]
#[ignore = "needs servers"]
fn sweep() {
    let catalog = Catalog::load();
    let filters = catalog.filters(&std::env::var("SWEEP_FILTERS").unwrap_or_default());
    let server = support::run("sweep", async |sandbox| {
        variables::survey(&Bench::start(&sandbox, &catalog.fixture).await.cluster, &catalog).await
    });
    let mut report = Report::new(&catalog, &server);
    let cases = report.select(catalog.cases(&server), &filters);
    let jobs: VecDeque<Job> = catalog.batches(cases).into_iter().map(|cases| Job { cases, fresh: false }).collect();
    let clusters = support::concurrent_clusters("SWEEP_CLUSTERS", 4);
    println!("sweep: {} batches, up to {clusters} clusters at once", jobs.len());
    let queue = Queue { state: Mutex::new(State { jobs, running: 0, report }), changed: Condvar::new() };
    std::thread::scope(|scope| {
        for number in 0..clusters {
            let (queue, catalog) = (&queue, &catalog);
            scope.spawn(move || work(number, queue, catalog));
        }
    });
    assert_eq!(queue.lock().report.summarize(), 0, "the sweep has findings");
}
