//! Kills or freezes a process in each phase of a switchover. See `docs/internals/testing.md#switchover-faults`.
//!
//! The phases are not listed anywhere. Each cluster repeats switchovers, and its agents report every new decision
//! before they execute it. The first decision that has not met every fault yet gets the next one.

mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use support::{Kind, Sandbox, search};
use trial::Bench;

use crate::runner::{self, Runner, lock};

/// What the full tier runs.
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
        let processes = ROLES
            .into_iter()
            .flat_map(|role| [(role, Kind::Mysqld), (role, Kind::Agent)]);
        let processes = processes.filter(|process| *process != ("primary", Kind::Mysqld));
        processes.flat_map(|(role, process)| [true, false].map(|freezes| Self { freezes, role, process }))
    }

    fn name(self) -> String {
        format!(
            "{}-{}-{:?}",
            if self.freezes { "freeze" } else { "kill" },
            self.role,
            self.process
        )
        .to_lowercase()
    }
}

#[derive(Default)]
struct Cases {
    /// How often each decision was made in the first switchovers. One that was made only once is taken for an accident.
    seen: BTreeMap<String, usize>,
    /// For each phase that has occurred, its selected faults and whether they were injected.
    phases: BTreeMap<String, BTreeMap<String, bool>>,
    started: BTreeSet<String>,
    /// The cases whose stall was tolerated because the target froze during the third server's login.
    stuck_logins: Vec<String>,
}

impl Cases {
    /// Returns the name and the fault of a case that this phase has not had yet.
    fn take(&mut self, filters: &[String], variant: &str, phase: &str) -> Option<(String, Fault)> {
        self.seen.get(phase).filter(|count| **count > 1)?;
        let mut taken = None;
        for fault in search::draw(Fault::all()) {
            let name = format!("{variant}/{phase}/{}", fault.name());
            if filters.is_empty() || filters.iter().any(|filter| name.contains(filter)) {
                let injected = self
                    .phases
                    .entry(phase.to_owned())
                    .or_default()
                    .entry(fault.name())
                    .or_default();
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
        println!("{} cases in {} phases", self.started.len(), self.phases.len());
    }
}

/// One cluster's share of the cases.
struct Job {
    variant: &'static str,
    /// Whether it begins with the switchovers that find the phases.
    learns: bool,
    /// The case that is running.
    case: Option<String>,
}

async fn work(runner: &Runner<Job>, cases: &Mutex<Cases>, sandbox: &Sandbox, job: &mut Job) {
    let bench = Bench::start(sandbox, job.variant).await;
    for _ in (0..CLEAN_RUNS).filter(|_| job.learns) {
        let learn = |phase: &str| {
            *lock(cases).seen.entry(phase.to_owned()).or_default() += 1;
            None
        };
        bench.trial(runner, cases, learn).await;
    }
    let mut clean = 0;
    while clean < CLEAN_RUNS {
        let take = |phase: &str| {
            lock(cases)
                .take(&runner.filters, job.variant, phase)
                .inspect(|(name, _)| job.case = Some(name.clone()))
        };
        bench.trial(runner, cases, take).await;
        clean = if job.case.take().is_some() { 0 } else { clean + 1 };
    }
}

#[test]
#[ignore = "needs servers"]
fn faults_in_every_phase() {
    let (runner, cases) = (&Runner::new("switchover", SAMPLE), &Mutex::default());
    // Each variant needs a cluster. With more than two per core, the load alone stalls writes for seconds.
    let clusters = runner::clusters(2, 2, if runner.filters.is_empty() { 8 } else { 2 });
    let jobs = (0..clusters).map(|number| Job {
        variant: ["plain", "hooks"][number % 2],
        learns: true,
        case: None,
    });
    let work = async |sandbox: &Sandbox, job: &mut Job| work(runner, cases, sandbox, job).await;
    runner.run(clusters, jobs, work, |Job { variant, case, .. }, text| {
        runner.report(case.as_deref().unwrap_or(variant), &text);
        // A cluster that fails without a fault is not replaced.
        runner.with_jobs(|jobs| {
            jobs.extend(case.map(|_| Job {
                variant,
                learns: false,
                case: None,
            }))
        });
    });
    let cases = lock(cases);
    cases.summarize();
    runner.assert_no_findings();
    assert!(
        !cases.started.is_empty(),
        "no case has run; only a debug build reports its phases"
    );
    for filter in &runner.filters {
        assert!(
            cases.started.iter().any(|name| name.contains(filter)),
            "no case matches {filter}"
        );
    }
}
