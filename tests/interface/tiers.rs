//! Tests `tests/tiers`, with a script in place of the suites.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use support::repository;

/// Records each call. While the file `broken` exists, one unit test fails, another is cancelled, and the model does
/// not compile.
const SUITES: &str = r#"#!/bin/sh
echo $1 $ONLY_TESTS >> calls
[ -e broken ] || exit 0
case $1 in
    unit)
        mkdir -p target/nextest/default
        echo good bad cancelled > target/nextest/selected
        echo '<a><testcase name="good"/><testcase name="bad"><failure/></testcase></a>' > target/nextest/default/junit.xml
        exit 100 ;;
    model) exit 101 ;;
esac
"#;

struct Checkout(tempfile::TempDir);

struct Run {
    passed: bool,
    output: String,
    calls: String,
}

impl Checkout {
    fn broken() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let tests = directory.path().join("tests");
        fs::create_dir(&tests).unwrap();
        fs::copy(repository().join("tests/tiers"), tests.join("tiers")).unwrap();
        fs::write(tests.join("run"), SUITES).unwrap();
        fs::set_permissions(tests.join("run"), fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(directory.path().join("broken"), "").unwrap();
        Self(directory)
    }

    fn run(&self, arguments: &[&str]) -> Run {
        let calls = self.0.path().join("calls");
        fs::write(&calls, "").unwrap();
        let output = Command::new("python3")
            .arg(self.0.path().join("tests/tiers"))
            .args(arguments)
            .output()
            .unwrap();
        Run {
            passed: output.status.success(),
            output: String::from_utf8(output.stdout).unwrap(),
            calls: fs::read_to_string(calls).unwrap(),
        }
    }
}

#[test]
fn the_full_tier_continues_after_a_failure_and_repeats_only_that() {
    let checkout = Checkout::broken();
    let first = checkout.run(&["--full", "core"]);
    assert!(!first.passed);
    assert!(first.calls.ends_with("model\nintegration\n"), "{}", first.calls);
    assert_eq!(first.output.matches("FAILED").count(), 2, "{}", first.output);

    fs::remove_file(checkout.0.path().join("broken")).unwrap();
    let second = checkout.run(&["--full", "--failed", "core"]);
    assert!(second.passed);
    assert_eq!(second.calls, "unit bad cancelled\nmodel\n");
    assert_eq!(
        second.output.matches("passed at attempt 2").count(),
        2,
        "{}",
        second.output
    );
}

#[test]
fn the_soak_reports_a_failed_search_with_its_command() {
    let run = Checkout::broken().run(&["--soak", "60", "model"]);
    assert!(!run.passed);
    assert!(
        run.output.contains("repeat: EXHAUSTIVE=full tests/run model"),
        "{}",
        run.output
    );
}

#[test]
fn every_suite_is_in_the_full_tier() {
    let steps = Checkout::broken()
        .run(&["--full", "--list"])
        .output
        .replace("--release ", "");
    let not_suites = ["support", "fixtures", "oracle", "generated", "router", "stored"];

    for parent in [
        "tests",
        "tests/generated",
        "tests/router",
        "crates/core/tests",
        "crates/model/tests",
    ] {
        for entry in fs::read_dir(repository().join(parent)).unwrap().flatten() {
            let name = entry.file_name().into_string().unwrap();
            let is_router_script = parent == "tests/router" && entry.path().is_file() && !name.contains('.');
            let is_suite_directory = entry.path().is_dir() && !name.starts_with('_') && !not_suites.contains(&&*name);
            let is_suite_file = parent.ends_with("tests") && name.ends_with(".rs");
            let name = name.trim_end_matches(".rs");
            if is_router_script || is_suite_file || is_suite_directory {
                assert!(
                    steps.contains(&format!("tests/run {name}")),
                    "add {parent}/{name} to tests/tiers"
                );
            }
        }
    }
}

#[test]
fn the_weekly_workflow_runs_every_part() {
    let table = Checkout::broken().run(&["--full", "--list"]).output;
    let rows = table.lines().filter(|row| row.ends_with("not run"));
    let mut parts: Vec<&str> = rows.filter_map(|row| row.split(' ').next()).collect();
    parts.dedup();

    let matrix = format!("part: [{}]", parts.join(", "));
    let workflow = fs::read_to_string(repository().join(".github/workflows/full.yml")).unwrap();
    assert!(workflow.contains(&matrix), "the workflow should have `{matrix}`");
}
