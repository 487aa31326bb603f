//! Interrupts each procedure at each of its side effects, on real clusters. See `docs/internals/testing.md#procedures`.
//!
//! A *step* is a side effect that `intercept.py` saw in a run without faults. A *case* fails one step or kills the
//! command after it, and then runs a follow-up command.

mod bench;
mod catalog;
mod containers;
mod operator;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Instant;

use bench::Bench;
use catalog::{PROCEDURES, Procedure};
use fixtures::rng::Rng;
use support::{Kind, Sandbox, search};

use crate::runner::{self, Runner, lock};

/// What the full tier runs.
const SAMPLE: &str = "init:again:create-user:repl_db2:kill leave:again:stop-replica maintenance-primary:again:kill \
    restore:again:load-user:kill:then-db3-restore-rejoin rotate:again:db1-rotate-tls:rename:agent.yaml:fail:then-db3-rotate-finish \
    container-join:kill";
/// The share of cases that get a cluster of their own, in percent. Starting one costs more than several cases.
const FRESH: u64 = 10;

#[derive(Clone)]
pub(crate) struct Case {
    procedure: &'static Procedure,
    /// Whether the cluster has been through the procedure before.
    again: bool,
    /// The index of the interrupted command.
    command: usize,
    step: String,
    fault: &'static str,
    follow_up: &'static str,
}

impl Case {
    fn name(&self) -> String {
        let (history, command) = (
            if self.again { "again" } else { "fresh" },
            self.procedure.commands[self.command],
        );
        let parts = [
            self.procedure.name,
            history,
            command,
            &self.step,
            self.fault,
            &format!("then {}", self.follow_up),
        ];
        parts.map(slug).join(":")
    }

    /// A filter is a procedure's name, and any parts of a case's name, separated by colons.
    fn matches(&self, filter: &str) -> bool {
        let (name, mut parts) = (self.name(), filter.split(':'));
        parts.next() == Some(self.procedure.name) && parts.all(|part| name[self.procedure.name.len()..].contains(part))
    }
}

/// Makes a text short and safe for the shell.
fn slug(text: &str) -> String {
    let words = text
        .split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c))
        .filter(|word| !word.is_empty());
    let slug = words.collect::<Vec<_>>().join("-").to_lowercase();
    if slug.len() > 90 {
        format!("{}..{}", &slug[..50], &slug[slug.len() - 38..])
    } else {
        slug
    }
}

/// Returns every case for the traces of a first and a second run.
fn cases(procedure: &'static Procedure, traces: &[Vec<Vec<String>>; 2]) -> Vec<Case> {
    let mut all = Vec::new();
    for (again, trace) in [false, true].into_iter().zip(traces) {
        for (command, steps) in trace.iter().enumerate() {
            // A temporary file takes effect when it is renamed.
            let is_temporary = |step: &&String| match step.split(' ').collect::<Vec<_>>()[..] {
                ["create" | "write", file, _] => steps.iter().any(|it| it.starts_with(&format!("rename {file} "))),
                _ => false,
            };
            let same = &procedure.commands[command];
            for step in steps.iter().filter(|step| !is_temporary(step)) {
                for &follow_up in procedure.mistakes.iter().filter(|it| *it != same).chain([same]) {
                    let case = |fault| Case {
                        procedure,
                        again,
                        command,
                        step: step.clone(),
                        fault,
                        follow_up,
                    };
                    all.extend(["fail", "kill"].map(case));
                }
            }
        }
    }
    all
}

/// Draws one case for each step and fault. The seed decides the host, the history and the follow-up.
fn one_per_step(cases: Vec<Case>, seed: u64) -> Vec<Case> {
    let (mut groups, mut rng, mut drawn) = (BTreeMap::<_, Vec<Case>>::new(), Rng::new(seed), Vec::new());
    for case in cases {
        let args = case.procedure.commands[case.command]
            .split_once(' ')
            .map(|(_, args)| args);
        groups
            .entry((args, case.step.clone(), case.fault))
            .or_default()
            .push(case);
    }
    for mut group in groups.into_values() {
        let again = !rng.percent(FRESH);
        group.sort_by_cached_key(|case| (case.again == again, rng.between(0, 1 << 32)));
        drawn.extend(group.pop());
    }
    // Repetitions go last, such as the second GRANT, so that a run that is cut short tries each kind of step.
    drawn.sort_by_cached_key(|_| rng.between(0, 1 << 32));
    let mut seen = BTreeMap::<_, u32>::new();
    drawn.sort_by_cached_key(|case| {
        let kind: String = case
            .step
            .split(' ')
            .take(if case.step.starts_with("remove") { 1 } else { 2 })
            .collect();
        *seen
            .entry((case.command, kind, case.fault))
            .and_modify(|count| *count += 1)
            .or_insert(0)
    });
    drawn
}

#[derive(Default)]
struct Counts {
    passed: usize,
    fresh: usize,
    unreached: usize,
}

/// A case, or without one, the tracing of the procedure.
struct Job {
    procedure: &'static Procedure,
    case: Option<Case>,
}

impl Job {
    fn name(&self) -> String {
        self.case.as_ref().map_or(self.procedure.name.to_owned(), Case::name)
    }

    fn is_fresh(&self) -> bool {
        self.case.as_ref().is_none_or(|case| !case.again)
    }
}

/// Chooses a new cluster's job: tracing, or a case that needs a fresh cluster, or one of the longest backlog.
fn choose(jobs: &VecDeque<Job>) -> usize {
    let backlog = |job: &Job| jobs.iter().filter(|it| it.procedure.name == job.procedure.name).count();
    let rank = |job: &Job| (job.case.is_none(), job.is_fresh(), backlog(job));
    (0..jobs.len()).rev().max_by_key(|at| rank(&jobs[*at])).unwrap_or(0)
}

/// Uses one cluster until its procedure has no more cases.
async fn work(runner: &Runner<Job>, counts: &Mutex<BTreeMap<&str, Counts>>, sandbox: &Sandbox, job: &mut Job) {
    let (procedure, bench) = (job.procedure, Bench::start(sandbox, job.procedure).await);
    loop {
        let (_transcript, since) = (Transcript(&bench, result_file(&job.name(), "log")), Instant::now());
        if let Some(case) = &job.case {
            if case.again && bench.runs.get() == 0 {
                bench.trace().await;
            }
            let is_reached = bench.try_case(case).await;
            let (verdict, left) = (
                if is_reached { "ok" } else { "NOT REACHED" },
                runner.with_jobs(|jobs| jobs.len()),
            );
            println!("{verdict} {} ({:.0?}, {left} left)", case.name(), since.elapsed());
            let mut counts = lock(counts);
            let counts = counts.entry(procedure.name).or_default();
            *if is_reached {
                &mut counts.passed
            } else {
                &mut counts.unreached
            } += 1;
            counts.fresh += usize::from(is_reached && !case.again);
        } else {
            generate(runner, &bench).await;
        }
        let fits = |next: &Job| !next.is_fresh() && next.procedure.name == procedure.name;
        let Some(next) = runner.with_jobs(|jobs| jobs.remove(jobs.iter().position(fits)?)) else {
            return;
        };
        *job = next;
    }
}

/// Traces two runs, and queues the cases that the filters select.
async fn generate(runner: &Runner<Job>, bench: &Bench) {
    let procedure = bench.procedure;
    let all = cases(procedure, &[bench.trace().await, bench.trace().await]);
    let names: String = all.iter().map(|case| case.name() + "\n").collect();
    std::fs::write(result_file(procedure.name, "cases"), names).expect("the cases can be written");
    let mut drawn = Vec::new();
    for filter in runner
        .filters
        .iter()
        .filter(|filter| filter.split(':').next() == Some(procedure.name))
    {
        let exact = all
            .iter()
            .find(|case| case.name() == *filter)
            .map(|case| vec![case.clone()]);
        let selected = exact.unwrap_or_else(|| all.iter().filter(|case| case.matches(filter)).cloned().collect());
        assert!(!selected.is_empty(), "no case matches {filter}");
        drawn.extend(search::draw(one_per_step(selected, runner.seed)));
    }
    println!("{}: running {} of {} cases", procedure.name, drawn.len(), all.len());
    runner.with_jobs(|jobs| {
        jobs.extend(drawn.into_iter().map(|case| Job {
            procedure,
            case: Some(case),
        }))
    });
}

/// Saves a job's transcript on drop. After a panic, it adds the agents' logs.
struct Transcript<'a>(&'a Bench, PathBuf);

impl Drop for Transcript<'_> {
    fn drop(&mut self) {
        let mut log = self.0.transcript.take();
        for host in self.0.cluster.hosts.iter().filter(|_| std::thread::panicking()) {
            log += &format!("\n\n---- {}\n{}", host.name, host.log_tail(Kind::Agent, 60));
        }
        std::fs::write(&self.1, log).unwrap_or_else(|error| eprintln!("cannot save the transcript: {error}"));
    }
}

fn results() -> PathBuf {
    support::repository().join("target/procedures")
}

fn result_file(name: &str, extension: &str) -> PathBuf {
    results().join(format!("{name}.{extension}"))
}

#[test]
#[ignore = "needs root"]
fn containers_interrupted_at_every_step() {
    containers::run(SAMPLE, &results());
}

#[test]
#[ignore = "needs servers"]
fn interruptions_at_every_step() {
    let mut runner = Runner::new("procedures", SAMPLE);
    runner.choose = choose;
    let known: Vec<&str> = PROCEDURES.iter().map(|procedure| procedure.name).collect();
    if runner.filters.is_empty() {
        runner
            .filters
            .extend(search::draw(known.iter().map(ToString::to_string)));
    }
    runner.filters.retain(|filter| !filter.starts_with(containers::PREFIX));
    let names: Vec<&str> = runner
        .filters
        .iter()
        .filter_map(|filter| filter.split(':').next())
        .collect();
    assert!(
        names.iter().all(|name| known.contains(name)),
        "a filter must start with one of {known:?}"
    );
    std::fs::create_dir_all(results()).expect("the directory can be created");
    let jobs = PROCEDURES
        .iter()
        .filter(|it| names.contains(&it.name))
        .map(|procedure| Job { procedure, case: None });
    let counts = Mutex::default();
    let work = async |sandbox: &Sandbox, job: &mut Job| Box::pin(work(&runner, &counts, sandbox, job)).await;
    runner.run(runner::clusters(2, 1, usize::MAX), jobs, work, |job, text| {
        runner.report(
            &job.name(),
            &format!("{text}\n    logs:   {}", result_file(&job.name(), "log").display()),
        );
    });

    let counts = lock(&counts);
    println!("\nseed {}; the transcripts are in {}", runner.seed, results().display());
    for (
        name,
        Counts {
            passed,
            fresh,
            unreached,
        },
    ) in &*counts
    {
        println!("{name:20} {passed:3} passed ({fresh} on a fresh cluster), {unreached} not reached");
    }
    runner.assert_no_findings();
    // A few steps depend on timing, such as removing a file that the agent writes later.
    assert!(
        counts.values().all(|it| it.unreached * 4 <= it.passed),
        "too many steps were not reached again"
    );
}
