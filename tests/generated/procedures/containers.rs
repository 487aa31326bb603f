//! Interrupts the containers' lifecycle. A case runs one procedure once, and interrupts each attempt at the first step
//! that has not been interrupted yet.

use std::path::Path;
use std::time::Instant;

use support::containers::{Deployment, Fault, change_passwords, load_dump, start_cluster};
use support::{Sandbox, search};

use crate::runner::{self, Runner};

/// Selects every procedure of this module, and begins the name of each.
pub(super) const PREFIX: &str = "container";

#[derive(Clone, Copy)]
enum Procedure {
    Load,
    FirstStart,
    Join,
    PasswordChange,
}

/// The longest comes first.
const PROCEDURES: [(&str, Procedure); 4] = [
    ("container-load", Procedure::Load),
    ("container-start", Procedure::FirstStart),
    ("container-join", Procedure::Join),
    ("container-passwords", Procedure::PasswordChange),
];

struct Case {
    name: String,
    procedure: Procedure,
    fault: Fault,
    /// A part of one step's name, or empty for every step.
    step: String,
}

/// Returns the cases of a filter `PROCEDURE[:FAULT[:STEP]]`.
fn select(filter: &str) -> Vec<Case> {
    let mut parts = filter.splitn(3, ':');
    let wanted = parts.next().unwrap_or_default();
    let faults = match parts.next() {
        None => vec![Fault::Fail, Fault::Kill],
        Some("fail") => vec![Fault::Fail],
        Some("kill") => vec![Fault::Kill],
        Some("crash") => vec![Fault::Crash],
        Some(other) => panic!("{other} is not fail, kill or crash"),
    };
    let step = parts.next().unwrap_or_default();

    let mut cases = Vec::new();
    for (name, procedure) in PROCEDURES {
        if wanted != PREFIX && wanted != name {
            continue;
        }
        for &fault in &faults {
            cases.push(Case {
                name: format!("{name}:{fault}:{step}").trim_end_matches(':').to_owned(),
                procedure,
                fault,
                step: step.to_owned(),
            });
        }
    }
    if filter == PREFIX {
        cases.extend(select("container-passwords:crash:replace-agent.mysql.password"));
    }
    assert!(!cases.is_empty(), "no case matches {filter}");
    cases
}

async fn try_case(sandbox: &Sandbox, case: &Case, results: &Path) {
    let since = Instant::now();
    let steps = match case.procedure {
        // The first start has the same steps.
        Procedure::Load | Procedure::Join if case.step.is_empty() => "!/initialising/",
        _ => case.step.as_str(),
    };
    let faults = [(case.fault, steps)];
    let mut deployment = Deployment::new(sandbox, "lossless").await;
    match case.procedure {
        Procedure::Load => load_dump(&mut deployment, &faults).await,
        Procedure::FirstStart => {
            deployment.db1.interrupt_at(&faults);
            start_cluster(&mut deployment).await;
        }
        Procedure::Join => {
            deployment.db2.interrupt_at(&faults);
            start_cluster(&mut deployment).await;
        }
        Procedure::PasswordChange => {
            start_cluster(&mut deployment).await;
            deployment.db1.interrupt_at(&faults);
            // If both members crash at once, the primary may keep its in-flight commits, and need a clone.
            if !matches!(case.fault, Fault::Crash) {
                deployment.db2.interrupt_at(&faults);
            }
            change_passwords(&mut deployment).await;
        }
    }

    let steps = deployment.interruptions();
    assert!(!steps.is_empty(), "no step was interrupted");
    let file = results.join(format!("{}.steps", case.name.replace('/', "-")));
    std::fs::write(file, steps.join("\n") + "\n").expect("the steps can be written");
    println!(
        "ok {} ({} steps interrupted, {:.0?})",
        case.name,
        steps.len(),
        since.elapsed()
    );
}

/// Runs the cases that the filters select, and lists the steps of each in `results`.
pub(super) fn run(sample: &str, results: &Path) {
    let mut runner = Runner::<Case>::new("procedures", sample);
    if runner.filters.is_empty() {
        runner.filters.push(PREFIX.to_owned());
    }
    runner.filters.retain(|filter| filter.starts_with(PREFIX));
    let cases = search::draw(runner.filters.iter().flat_map(|filter| select(filter)));
    std::fs::create_dir_all(results).expect("the directory can be created");

    let work = async |sandbox: &Sandbox, case: &mut Case| Box::pin(try_case(sandbox, case, results)).await;
    runner.run(
        runner::clusters(2, 1, usize::MAX),
        cases.into_iter(),
        work,
        |case, text| {
            runner.report(&case.name, &text);
        },
    );
    runner.assert_no_findings();
}
