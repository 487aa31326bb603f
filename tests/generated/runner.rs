//! Runs a suite's jobs on several clusters at once, and reports its findings. It reads `CASES`, `CLUSTERS` and `SEED`.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use support::Sandbox;
use support::search::{number, seed};

/// After this many findings, a failed cluster's files are deleted. They may be in memory.
const MAX_KEPT: usize = 5;

pub(crate) struct Runner<Job> {
    suite: &'static str,
    /// The words of `CASES`, with `sample` expanded. Without any, the whole suite runs.
    pub(crate) filters: Vec<String>,
    pub(crate) seed: u64,
    /// Returns the index of the job that [`Self::take`] returns.
    pub(crate) choose: fn(&VecDeque<Job>) -> usize,
    /// The waiting jobs, and the number of workers that may still add some.
    queue: Mutex<(VecDeque<Job>, usize)>,
    changed: Condvar,
    findings: Mutex<Vec<String>>,
}

impl<Job: Send> Runner<Job> {
    pub(crate) fn new(suite: &'static str, sample: &str) -> Self {
        let cases = std::env::var("CASES").unwrap_or_default();
        let words = cases
            .split_whitespace()
            .map(|word| if word == "sample" { sample } else { word });
        let filters = words.flat_map(str::split_whitespace).map(str::to_owned).collect();
        let (queue, changed, findings) = Default::default();
        Self {
            suite,
            filters,
            seed: seed(),
            choose: |_| 0,
            queue,
            changed,
            findings,
        }
    }

    /// Runs the jobs, and those that they add. `work` starts a cluster and runs its job, which it may then replace with
    /// further ones. If it panics, `fail` gets the current job and the message, and the next job gets a new cluster.
    pub(crate) fn run(
        &self,
        clusters: usize,
        jobs: impl Iterator<Item = Job>,
        work: impl AsyncFn(&Sandbox, &mut Job) + Sync,
        fail: impl Fn(Job, String) + Sync,
    ) {
        *lock(&self.queue) = (jobs.collect(), clusters);
        let worker = &|number: usize| {
            for (cluster, mut job) in std::iter::from_fn(|| self.take()).enumerate() {
                let (name, mut folder) = (format!("{}_{number}_{cluster}", self.suite), None);
                let body = async |sandbox: Sandbox| {
                    folder = Some(sandbox.folder().to_owned());
                    work(&sandbox, &mut job).await;
                };
                let Err(panic) = catch_unwind(AssertUnwindSafe(|| support::run(&name, body))) else {
                    continue;
                };
                if let Some(folder) = folder.filter(|_| self.findings() >= MAX_KEPT) {
                    std::fs::remove_dir_all(folder).unwrap_or_default();
                }
                let text = panic.downcast_ref::<&str>().map(ToString::to_string);
                let text = text.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default();
                // The other workers wait for this one, so it must outlive a full disk too.
                if catch_unwind(AssertUnwindSafe(|| fail(job, text))).is_err() {
                    self.report("", "a failure could not be recorded");
                }
            }
        };
        std::thread::scope(|scope| (0..clusters).for_each(|number| drop(scope.spawn(move || worker(number)))));
    }

    /// Ends the caller's job, and waits for another. Returns `None` once no worker can add one.
    pub(crate) fn take(&self) -> Option<Job> {
        let mut queue = lock(&self.queue);
        queue.1 = queue.1.saturating_sub(1);
        self.changed.notify_all();
        let queue = self
            .changed
            .wait_while(queue, |(jobs, busy)| jobs.is_empty() && *busy > 0);
        let (jobs, busy) = &mut *queue.unwrap_or_else(PoisonError::into_inner);
        jobs.remove((self.choose)(jobs)).inspect(|_| *busy += 1)
    }

    /// Reads or changes the waiting jobs.
    pub(crate) fn with_jobs<T>(&self, edit: impl FnOnce(&mut VecDeque<Job>) -> T) -> T {
        let result = edit(&mut lock(&self.queue).0);
        self.changed.notify_all();
        result
    }

    /// Records a finding, and prints it with the command that repeats `cases`.
    pub(crate) fn report(&self, cases: &str, text: &str) {
        let version = std::env::var("MYSQL_HA_TEST_VERSION").map(|version| format!(" --mysql {version}"));
        let command = format!(
            "SEED={} tests/run{} {} {cases}",
            self.seed,
            version.unwrap_or_default(),
            self.suite
        );
        let finding = format!("FINDING {text}\n    repeat: {command}");
        println!("{finding}");
        lock(&self.findings).push(finding);
    }

    pub(crate) fn findings(&self) -> usize {
        lock(&self.findings).len()
    }

    /// Panics with all findings, if there are any.
    pub(crate) fn assert_no_findings(&self) {
        let findings = lock(&self.findings);
        assert!(
            findings.is_empty(),
            "\n{}\n{}: {} findings",
            findings.join("\n"),
            self.suite,
            findings.len()
        );
    }
}

/// Returns how many clusters run at once, unless `CLUSTERS` sets it. They mostly wait, but each needs about 1 GB.
pub(crate) fn clusters(per_core: usize, min: usize, max: usize) -> usize {
    let memory = std::fs::read_to_string("/proc/meminfo").expect("/proc is mounted");
    let available = memory
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:")?.split_whitespace().next());
    let kilobytes: usize = available
        .and_then(|number| number.parse().ok())
        .expect("the available memory is listed");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    number("CLUSTERS").unwrap_or((per_core * cores).min(kilobytes / 1_500_000).clamp(min, max))
}

/// Ignores poisoning, because a panic on one cluster must not end the others.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
