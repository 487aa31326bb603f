//! Kills or freezes a process in each phase of a switchover. See `docs/internals/testing.md#switchover-faults`.
//!
//! The phases are not listed anywhere. Each cluster repeats switchovers, and its agents report every new decision
//! before they execute it. The first decision that has not met every fault yet gets the next one.

mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};

use support::{Kind, Sandbox};
use trial::Bench;

/// What CI runs.
const SAMPLE: &str = "hooks-pre-demote/freeze-target-mysqld hooks-pre-demote/kill-target-mysqld \
    waiting-for-replicas-to-attach-to-it/freeze-target-mysqld \
    handing-over-to-target/kill-primary-agent handing-over-to-target/freeze-third-agent";

/// A cluster begins with this many switchovers without a fault, and stops after as many in a row without an open case.
const CLEAN_RUNS: usize = 2;

/// The parts that the hosts have in a switchover.
const ROLES: [&str; 3] = ["primary", "target", "third"];

#[derive(Clone, Copy)]
struct Fault {
    freezes: bool,
    role: &'static str,
    process: Kind,
}

impl Fault {
    /// A failure of the primary's mysqld is a failover, which the live suite covers.
    fn all() -> impl Iterator<Item = Self> {
        let processes = ROLES.into_iter().flat_map(|role| [(role, Kind::Mysqld), (role, Kind::Agent)]);
        let processes = processes.filter(|process| *process != ("primary", Kind::Mysqld));
        processes.flat_map(|(role, process)| [true, false].map(|freezes| Self { freezes, role, process }))
    }

    fn name(self) -> String {
        format!("{}-{}-{:?}", if self.freezes { "freeze" } else { "kill" }, self.role, self.process).to_lowercase()
    }
}

#[derive(Default)]
struct Cases {
    filters: Vec<String>,
    /// How often each decision was made in the first switchovers. One that was made only once is taken for an accident.
    seen: BTreeMap<String, usize>,
    /// For each phase that has occurred, its selected faults and whether they were injected.
    phases: BTreeMap<String, BTreeMap<String, bool>>,
    started: BTreeSet<String>,
    /// The cases whose stall was tolerated because the target froze during the third server's login.
    stuck_logins: Vec<String>,
    /// Case names and what went wrong.
    findings: Vec<(String, String)>,
}

impl Cases {
    /// Returns the name and the fault of a case that this phase has not had yet.
    fn take(&mut self, variant: &str, phase: &str) -> Option<(String, Fault)> {
        self.seen.get(phase).filter(|count| **count > 1)?;
        let mut taken = None;
        for fault in Fault::all() {
            let name = format!("{variant}/{phase}/{}", fault.name());
            if self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter)) {
                let injected = self.phases.entry(phase.to_owned()).or_default().entry(fault.name()).or_default();
                if !*injected && taken.is_none() {
                    *injected = true;
                    self.started.insert(name.clone());
                    taken = Some((name, fault));
                }
            }
        }
        taken
    }

    fn summarize(&self) {
        for (phase, faults) in &self.phases {
            println!(
                "{:2} of {:2} faults: {phase}",
                faults.values().filter(|injected| **injected).count(),
                faults.len()
            );
        }
        for name in &self.stuck_logins {
            println!("KNOWN FAULT {name}: writes stalled until the third server's login timed out");
        }
        for (name, finding) in &self.findings {
            println!("\nFINDING {finding}\n  repeat: tests/run switchover {name}");
        }
        println!("{} cases in {} phases, {} findings", self.started.len(), self.phases.len(), self.findings.len());
    }
}

fn lock(cases: &Mutex<Cases>) -> MutexGuard<'_, Cases> {
    cases.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs cases on one cluster. If that does not recover, it keeps the files and continues on a new one.
fn work(number: usize, cases: &Mutex<Cases>) {
    for attempt in 0.. {
        let mut current = None;
        let trials = async |sandbox: Sandbox| {
            let variant = ["plain", "hooks"][number % 2];
            let bench = Bench::start(&sandbox, variant).await;
            for _ in (0..CLEAN_RUNS).filter(|_| attempt == 0) {
                let learn = |phase: &str| {
                    *lock(cases).seen.entry(phase.to_owned()).or_default() += 1;
                    None
                };
                bench.trial(cases, learn).await;
            }
            let mut clean = 0;
            while clean < CLEAN_RUNS {
                let take =
                    |phase: &str| lock(cases).take(variant, phase).inspect(|(name, _)| current = Some(name.clone()));
                bench.trial(cases, take).await;
                clean = if current.take().is_some() { 0 } else { clean + 1 };
            }
        };
        let name = format!("faults_{number}_{attempt}");
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| support::run(&name, trials))) else { return };
        let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
        let case = current.clone().unwrap_or_default();
        println!("FAILED {case} on {name}");
        lock(cases).findings.push((case, text));
        if current.is_none() {
            return;
        }
    }
}

#[test]
#[ignore = "needs servers"]
fn faults_in_every_phase() {
    let filters = std::env::var("SWITCHOVER_FILTERS").unwrap_or_default().replace("sample", SAMPLE);
    let filters: Vec<String> = filters.split_whitespace().map(str::to_owned).collect();
    // With more than two clusters per core, the load alone stalls writes for seconds.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let usual = if filters.is_empty() { (2 * cores).min(8) } else { 2 };
    let clusters = std::env::var("SWITCHOVER_CLUSTERS").map_or(usual, |count| count.parse().expect("a number"));
    let cases = &Mutex::new(Cases { filters, ..Cases::default() });
    std::thread::scope(|scope| {
        for number in 0..clusters {
            scope.spawn(move || work(number, cases));
        }
    });
    let cases = lock(cases);
    cases.summarize();
    assert!(cases.findings.is_empty(), "there are findings");
    assert!(!cases.started.is_empty(), "no case has run; only a debug build reports its phases");
    for filter in &cases.filters {
        assert!(cases.started.iter().any(|name| name.contains(filter)), "no case matches {filter}");
    }
}
