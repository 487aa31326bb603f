//! `--compare`: the agent beside Group Replication, and optionally beside another build, all with default settings.
//!
//! The client knows neither system. It offers a write to every server every 5 ms, and read-only servers refuse it.
//!
//! Each system keeps one cluster for as many cases as it can. The systems take turns, so that a change in the machine's
//! speed affects all alike, and are repaired together between rounds. A case that loads the machine runs one system at
//! a time.

mod case;
mod contender;
mod core_dump;
mod group;
mod plan;
mod results;
mod steady;

use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, ExitCode};
use std::time::Instant;

use futures_util::future::join_all;
use support::Sandbox;

use self::case::{Case, System};
use self::contender::Contender;
pub(crate) use self::plan::{Comparison, Plan};
use self::results::Results;

impl Plan {
    /// Prints each run and each row on stderr, and finally the table on stdout.
    pub(crate) fn measure(&self) -> ExitCode {
        if !self.comparison.on_disk {
            restart_on_tmpfs();
        }
        eprintln!("the agent is {}", support::binary().display());
        let started = Instant::now();
        let mut results = Results::default();

        let mut selected = self.cases();
        selected.sort_by_key(|case| (case.cluster_owner(), *case));
        for cases in selected.chunk_by(|one, other| one.cluster_owner() == other.cluster_owner()) {
            let first = cases[0];
            if first.needs_whole_machine() {
                self.measure_separately(first, &mut results);
            } else {
                self.measure_together(cases, &self.systems(first), &mut results);
            }
        }

        results.print_table();
        let arguments: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        println!(
            "`{}` took {} s on {cores} cores.",
            arguments.join(" "),
            started.elapsed().as_secs()
        );
        if results.failed.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }

    fn measure_separately(&self, case: Case, results: &mut Results) {
        let clusters = if case.needs_cluster_per_run() {
            self.runs_of(case)
        } else {
            1
        };
        for _ in 0..clusters {
            for system in self.systems(case) {
                self.measure_together(&[case], &[system], results);
            }
        }
    }

    /// Runs cases that share their clusters. After a failure, the remaining cases get new ones.
    fn measure_together(&self, mut pending: &[Case], systems: &[System], results: &mut Results) {
        while let Some(&first) = pending.first() {
            // A failure leaves its directory behind, so the next attempt needs another name.
            let name = format!("compare_{first:?}_{}", results.failed.len());
            let body = async |sandbox: Sandbox| self.run_cases(&sandbox, &mut pending, systems, results).await;
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                if self.comparison.on_disk || first.is_overload() {
                    support::run_on_disk(&name, body);
                } else {
                    support::run(&name, body);
                }
            }));

            if outcome.is_err()
                && let Some((failed, rest)) = pending.split_first()
            {
                results.failed.push(*failed);
                pending = rest;
            }
        }
    }

    /// Starts the clusters, and removes each case from `pending` once it has succeeded.
    async fn run_cases(&self, sandbox: &Sandbox, pending: &mut &[Case], systems: &[System], results: &mut Results) {
        let first = pending[0];
        let mut started = Instant::now();

        // Group Replication first: it then forms its group while the other servers start.
        let starts = systems
            .iter()
            .rev()
            .map(|system| Contender::start(sandbox, self, first, *system));
        let mut contenders = join_all(starts).await;
        for contender in &contenders {
            results.versions.extend(contender.versions().await);
        }

        while let Some((&case, rest)) = pending.split_first() {
            let runs = if case.needs_cluster_per_run() {
                1
            } else {
                self.runs_of(case)
            };
            for _ in 0..runs {
                join_all(contenders.iter_mut().map(|contender| contender.prepare(case))).await;
                for contender in &mut contenders {
                    let samples = contender.run(case).await;
                    results.record(case, contender.system, samples);
                }
                contenders.rotate_left(1);
            }
            results.print_ranges(case, systems);

            // A cluster that does not recover must fail this case, not the next.
            if !rest.is_empty() {
                join_all(contenders.iter_mut().map(Contender::repair)).await;
            }
            eprintln!("== {case:?} took {} s", started.elapsed().as_secs());
            started = Instant::now();
            *pending = rest;
        }
    }
}

/// Runs this program again with a tmpfs on `target/live`. Its own mount namespace leaves no mount behind.
fn restart_on_tmpfs() {
    // `tests/run` sets this too. It also keeps the logs of a failure.
    const MARKER: &str = "TESTS_IN_MEMORY";
    if std::env::var_os(MARKER).is_some() {
        return;
    }
    let error = Command::new("unshare")
        .args([
            "--mount",
            "sh",
            "-c",
            r#"mkdir -p "$0" && mount -t tmpfs tmpfs "$0" && exec "$@""#,
        ])
        .arg(support::repository().join("target/live"))
        .args(std::env::args_os())
        .env(MARKER, "1")
        .exec();
    panic!("cannot start unshare: {error}; hint: install util-linux");
}
