//! Checks the documentation's links, and that its reference pages are complete.

use std::fs;
use std::path::{Path, PathBuf};

use clap::CommandFactory;
use mysql_ha_agent::cli::args::Cli;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::Phases;
use mysql_ha_core::readiness::Readiness;
use strum::VariantArray;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn pages() -> Vec<PathBuf> {
    [
        ".",
        "crates/client",
        "docs",
        "docs/guides",
        "docs/internals",
        "docs/reference",
        "tests",
    ]
    .into_iter()
    .flat_map(|directory| fs::read_dir(root().join(directory)).expect("the directory exists"))
    .map(|entry| entry.expect("the directory is readable").path())
    .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
    .collect()
}

/// Returns the page without its fenced code blocks.
fn prose(page: &Path) -> String {
    read(page).split("```").step_by(2).collect()
}

/// Returns the anchor that GitHub generates for a heading line.
fn anchor(heading: &str) -> String {
    let mut text = heading.trim_start_matches('#').trim().to_lowercase();
    text.retain(|c| c.is_alphanumeric() || " -_".contains(c));
    text.replace(' ', "-")
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_path_buf()
    } else {
        page.with_file_name(file)
    };
    let is_target = |line: &str| line.starts_with('#') && anchor(line) == fragment;
    target.exists() && (fragment.is_empty() || prose(&target).lines().any(is_target))
}

/// Returns the table row that starts with `name`, and panics if there is none.
fn row<'a>(page: &'a str, name: &str) -> &'a str {
    let start = format!("| `{name}` |");
    page.lines()
        .find(|line| line.starts_with(&start))
        .unwrap_or_else(|| panic!("`{name}` is not documented"))
}

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for page in pages() {
        let text = prose(&page);
        for (link, _) in text.split("](").skip(1).filter_map(|rest| rest.split_once(')')) {
            if !link.contains("://") && !resolves(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn every_alert_links_to_the_runbook() {
    let rules = read("packaging/prometheus-rules.yml");
    let readme = root().join("README.md");
    for alert in rules.split("- alert: ").skip(1) {
        let link = alert
            .lines()
            .find_map(|line| line.trim().strip_prefix("runbook: /usr/share/doc/mysql-ha-agent/"));
        assert!(
            link.is_some_and(|link| resolves(&readme, link)),
            "missing or broken runbook link: {alert}"
        );
    }
}

#[test]
fn the_readme_configuration_is_valid() {
    let readme = read("README.md");
    let yaml = readme
        .split("```")
        .find_map(|block| block.strip_prefix("yaml\n"))
        .expect("a YAML block");
    if let Err(errors) = mysql_ha_agent::config::parse(yaml, "README.md", &|_: &str| None) {
        panic!("{errors}");
    }
}

#[test]
fn every_reason_code_and_phase_is_listed() {
    let page = read("docs/reference/reason-codes.md");
    for reason in Reason::ALL {
        let (line, number) = (row(&page, reason.code()), reason.phase_code());
        assert!(
            line.contains(&format!("| {number} |")),
            "the number is {number}: {line}"
        );
    }
    let listed: Vec<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    let phases = Phases::default().in_order().map(|(name, _)| name);
    let mut reasons = Reason::ALL.to_vec();
    reasons.sort_by_key(|reason| reason.phase_code());
    let expected: Vec<&str> = reasons.iter().map(|reason| reason.code()).chain(phases).collect();
    assert_eq!(listed, expected);
    let runbook = read("docs/guides/troubleshooting.md");
    for code in Readiness::VARIANTS.iter().copied().map(Readiness::code) {
        assert!(
            runbook.contains(&format!("`{code}`")),
            "the readiness reason {code} is not in the runbook"
        );
    }
}

#[test]
fn every_subcommand_is_listed_with_its_options() {
    let page = read("docs/reference/cli.md");
    let cli = Cli::command();
    for command in cli.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        for nested in command.get_subcommands() {
            row(&page, &format!("{name} {}", nested.get_name()));
        }
        if !command.has_subcommands() {
            let line = row(&page, name);
            for option in command.get_arguments().filter_map(clap::Arg::get_long) {
                assert!(line.contains(&format!("`--{option}")), "--{option} is missing: {line}");
            }
        }
    }
}

/// Takes the names from the source, because a real page omits the metrics that have no value.
#[test]
fn every_metric_is_listed() {
    let page = read("docs/reference/metrics.md");
    let source = [
        "src/http/metrics.rs",
        "src/http/scrape.rs",
        "crates/router/src/status.rs",
    ]
    .map(read)
    .concat();
    let mut count = 0;
    for call in ["gauge(", "gauge_vec(", "histogram(", "counter_vec("] {
        for rest in source.split(call).skip(1) {
            if let Some((name, _)) = rest
                .trim_start()
                .strip_prefix('"')
                .and_then(|text| text.split_once('"'))
            {
                row(&page, &format!("mysql_ha_{name}"));
                count += 1;
            }
        }
    }
    assert_eq!(
        page.matches("\n| `mysql_ha_").count(),
        count,
        "the page lists a metric that was not found"
    );
}
