//! Interrupts each procedure at each of its side effects, on real clusters. See `docs/internals/testing.md#procedures`.
//!
//! A *step* is a side effect that `intercept.py` saw in a run without faults. A *case* fails one step or kills the
//! command after it, and then runs a follow-up command.

mod bench;
mod catalog;
mod operator;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bench::Bench;
use catalog::{PROCEDURES, Procedure};
use fixtures::rng::Rng;
use futures_util::FutureExt;
use support::Kind;

/// What CI runs.
const SAMPLE: &str = "init:again:create-user:repl_db2:kill leave:again:stop-replica maintenance-primary:again:kill \
    rotate:again:db1-rotate-tls:rename:agent.yaml:fail:then-db3-rotate-finish";
/// The share of cases that get a cluster of their own, in percent. Starting one costs more than several cases.
const FRESH: u64 = 10;

#[derive(Clone)]
struct Case {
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
        let (history, command) = (if self.again { "again" } else { "fresh" }, self.procedure.commands[self.command]);
        let parts =
            [self.procedure.name, history, command, &self.step, self.fault, &format!("then {}", self.follow_up)];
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
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c)).filter(|word| !word.is_empty());
    let slug = words.collect::<Vec<_>>().join("-").to_lowercase();
    if slug.len() > 90 { format!("{}..{}", &slug[..50], &slug[slug.len() - 38..]) } else { slug }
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
                    let case = |fault| Case { procedure, again, command, step: step.clone(), fault, follow_up };
                    all.extend(["fail", "kill"].map(case));
                }
            }
        }
    }
    all
}

/// Draws `count` cases for each step and fault. The seed decides the host, the history and the follow-up.
fn draw(cases: Vec<Case>, seed: u64, count: u64) -> Vec<Case> {
    let (mut groups, mut rng, mut drawn) = (BTreeMap::<_, Vec<Case>>::new(), Rng::new(seed), Vec::new());
    for case in cases {
        let args = case.procedure.commands[case.command].split_once(' ').map(|(_, args)| args);
        groups.entry((args, case.step.clone(), case.fault)).or_default().push(case);
    }
    for mut group in groups.into_values() {
        for _ in 0..count {
            let again = !rng.percent(FRESH);
            group.sort_by_cached_key(|case| (case.again == again, rng.between(0, 1 << 32)));
            drawn.extend(group.pop());
        }
    }
    // Repetitions go last, such as the second GRANT, so that a run with a time limit tries each kind of step.
    drawn.sort_by_cached_key(|_| rng.between(0, 1 << 32));
    let mut seen = BTreeMap::<_, u32>::new();
    drawn.sort_by_cached_key(|case| {
        let kind: String = case.step.split(' ').take(if case.step.starts_with("remove") { 1 } else { 2 }).collect();
        *seen.entry((case.command, kind, case.fault)).and_modify(|count| *count += 1).or_insert(0)
    });
    drawn
}

#[derive(Default)]
struct Counts {
    passed: usize,
    fresh: usize,
    unreached: usize,
    findings: usize,
}

#[derive(Default)]
struct State {
    untraced: Vec<&'static Procedure>,
    tracing: usize,
    cases: Vec<Case>,
    counts: BTreeMap<&'static str, Counts>,
    findings: Vec<String>,
}

struct Suite {
    filters: Vec<String>,
    seed: u64,
    started: Instant,
    state: Mutex<State>,
    traced: Condvar,
}

impl Suite {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn has_time(&self) -> Option<()> {
        number("PROCEDURES_SECONDS").is_none_or(|limit| self.started.elapsed().as_secs() < limit).then_some(())
    }

    /// Returns the first job of a new cluster: a case, or without one, tracing the procedure.
    fn first_job(&self) -> Option<(&'static Procedure, Option<Case>)> {
        let is_idle = |state: &mut State| state.untraced.is_empty() && state.cases.is_empty() && state.tracing > 0;
        let mut state = self.traced.wait_while(self.lock(), is_idle).unwrap_or_else(PoisonError::into_inner);
        self.has_time()?;
        if let Some(procedure) = state.untraced.pop() {
            state.tracing += 1;
            return Some((procedure, None));
        }
        let backlog = |case: &Case| state.cases.iter().filter(|it| it.procedure.name == case.procedure.name).count();
        let (at, _) = state.cases.iter().enumerate().rev().max_by_key(|(_, case)| (!case.again, backlog(case)))?;
        let case = state.cases.remove(at);
        Some((case.procedure, Some(case)))
    }

    fn next_case(&self, procedure: &Procedure) -> Option<Case> {
        self.has_time()?;
        let cases = &mut self.lock().cases;
        Some(cases.remove(cases.iter().position(|case| case.again && case.procedure.name == procedure.name)?))
    }

    /// Uses one cluster until its procedure has no more cases, or one has a finding.
    async fn work(&self, bench: &Bench, mut first: Option<Case>) -> Option<()> {
        let procedure = bench.procedure;
        while let Some(case) = first.take().or_else(|| self.next_case(procedure)) {
            let (name, since) = (case.name(), Instant::now());
            let trial = async {
                if case.again && bench.runs.get() == 0 {
                    bench.trace().await;
                }
                bench.try_case(&case).await
            };
            let is_reached = self.record(bench, &name, trial).await?;
            let (mut state, verdict) = (self.lock(), if is_reached { "ok" } else { "NOT REACHED" });
            println!("{verdict} {name} ({:.0?}, {} left)", since.elapsed(), state.cases.len());
            let counts = state.counts.entry(procedure.name).or_default();
            *if is_reached { &mut counts.passed } else { &mut counts.unreached } += 1;
            counts.fresh += usize::from(is_reached && !case.again);
        }
        Some(())
    }

    /// Traces two runs, and queues the cases that the filters select.
    async fn generate(&self, bench: &Bench) {
        let procedure = bench.procedure;
        let all = cases(procedure, &[bench.trace().await, bench.trace().await]);
        save(&format!("{}.cases", procedure.name), &all.iter().map(|case| case.name() + "\n").collect::<String>());
        let mut drawn = Vec::new();
        for filter in self.filters.iter().filter(|filter| filter.split(':').next() == Some(procedure.name)) {
            let exact = all.iter().find(|case| case.name() == *filter).map(|case| vec![case.clone()]);
            let selected = exact.unwrap_or_else(|| all.iter().filter(|case| case.matches(filter)).cloned().collect());
            assert!(!selected.is_empty(), "no case matches {filter}");
            drawn.extend(draw(selected, self.seed, number("PROCEDURES_DRAWS").unwrap_or(1)));
        }
        println!("{}: running {} of {} cases", procedure.name, drawn.len(), all.len());
        self.lock().cases.extend(drawn);
    }

    /// Saves the transcript of `trial`. If it panics, records a finding and also saves the agents' logs.
    async fn record<T>(&self, bench: &Bench, name: &str, trial: impl Future<Output = T>) -> Option<T> {
        let result = AssertUnwindSafe(Box::pin(trial)).catch_unwind().await;
        let mut log = bench.transcript.take();
        if let Err(panic) = &result {
            let why = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            let finding = format!("FINDING {}\n    tests/run procedures {name}", why.unwrap_or_default());
            println!("{finding}");
            log += &finding;
            for host in &bench.cluster.hosts {
                log += &format!("\n\n---- {}\n{}", host.name, host.log_tail(Kind::Agent, 60));
            }
            let mut state = self.lock();
            state.counts.entry(bench.procedure.name).or_default().findings += 1;
            state.findings.push(finding);
        }
        save(&format!("{name}.log"), &log);
        result.ok()
    }
}

/// Wakes the idle workers when a trace ends, even if its cluster did not start.
struct Tracing<'a>(&'a Suite);

impl Drop for Tracing<'_> {
    fn drop(&mut self) {
        self.0.lock().tracing -= 1;
        self.0.traced.notify_all();
    }
}

fn worker(suite: &Suite, number: usize) {
    while let Some((procedure, first)) = suite.first_job() {
        let tracing = first.is_none().then(|| Tracing(suite));
        support::run(&format!("procedures_{number}"), async move |sandbox| {
            let bench = Bench::start(&sandbox, procedure).await;
            if let Some(_tracing) = tracing {
                suite.record(&bench, procedure.name, suite.generate(&bench)).await?;
            }
            suite.work(&bench, first).await
        });
    }
}

fn results() -> PathBuf {
    support::repository().join("target/procedures")
}

fn save(file: &str, text: &str) {
    std::fs::write(results().join(file), text).expect("the results can be written");
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable is a number"))
}

#[test]
#[ignore = "needs servers"]
fn procedures() {
    let filters: Vec<String> = match std::env::var("PROCEDURES_FILTERS").unwrap_or_default().as_str() {
        "" => PROCEDURES.iter().map(|procedure| procedure.name.to_owned()).collect(),
        "sample" => SAMPLE.split_whitespace().map(str::to_owned).collect(),
        filters => filters.split_whitespace().map(str::to_owned).collect(),
    };
    let names: Vec<&str> = filters.iter().filter_map(|filter| filter.split(':').next()).collect();
    let known: Vec<&str> = PROCEDURES.iter().map(|procedure| procedure.name).collect();
    assert!(names.iter().all(|name| known.contains(name)), "a filter must start with one of {known:?}");
    let untraced = PROCEDURES.iter().rev().filter(|procedure| names.contains(&procedure.name)).collect();
    let (seed, state) = (number("PROCEDURES_SEED").unwrap_or(1), Mutex::new(State { untraced, ..State::default() }));
    let suite = &Suite { filters, seed, started: Instant::now(), state, traced: Condvar::new() };
    std::fs::create_dir_all(results()).expect("the directory can be created");
    std::thread::scope(|scope| {
        for number in 0..support::concurrent_clusters("PROCEDURES_CLUSTERS", 2) {
            scope.spawn(move || worker(suite, number));
        }
    });

    let state = suite.lock();
    println!("\nseed {seed}; the transcripts are in {}", results().display());
    for (name, Counts { passed, fresh, unreached, findings }) in &state.counts {
        println!(
            "{name:20} {passed:3} passed ({fresh} on a fresh cluster), {unreached} not reached, {findings} findings"
        );
    }
    println!("not run: {} cases and {} whole procedures", state.cases.len(), state.untraced.len());
    state.findings.iter().for_each(|finding| println!("{finding}"));
    assert!(state.findings.is_empty(), "there are findings");
    // A few steps depend on timing, such as removing a file that the agent writes later.
    assert!(state.counts.values().all(|it| it.unreached * 4 <= it.passed), "too many steps were not reached again");
}
