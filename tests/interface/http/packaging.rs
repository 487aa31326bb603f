//! Validates the packaged load balancer and monitoring files with their own tools, and against the agent's metrics.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::readiness::Readiness;
use serde_json::Value;
use strum::VariantArray;
use support::doc_blocks::block_in;

use super::metrics::{families, full};
use super::tool;

fn packaged(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("packaging")
        .join(name)
        .display()
        .to_string()
}

/// Asserts that `program` succeeds without warnings.
fn approves(program: &str, args: &[&str]) {
    let output = Command::new(tool(program)).args(args).output().unwrap();
    let message = [output.stdout, output.stderr]
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .concat();
    assert!(
        output.status.success() && !message.contains("WARNING"),
        "{program} {args:?}: {message}"
    );
}

#[test]
#[ignore = "needs servers"]
fn haproxy_accepts_its_configuration() {
    approves("haproxy", &["-c", "-V", "-f", &packaged("haproxy.cfg")]);
}

#[test]
#[ignore = "needs servers"]
fn promtool_accepts_the_alert_rules_and_their_tests() {
    approves(
        "promtool",
        &["check", "rules", "--lint-fatal", &packaged("prometheus-rules.yml")],
    );
    approves("promtool", &["test", "rules", &packaged("prometheus-rules.test.yml")]);
}

#[test]
#[ignore = "needs servers"]
fn promtool_accepts_the_documented_configuration() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let rules = packaged("prometheus-rules.yml");
    let printed = block_in("yaml", &["scrape_configs:"]).replace("/etc/prometheus/mysql-ha-rules.yml", &rules);
    std::fs::write(file.path(), printed).unwrap();
    approves("promtool", &["check", "config", &file.path().display().to_string()]);
}

/// An untested alert might be unable to fire.
#[test]
fn every_alert_is_tested() {
    let [rules, tests] = ["prometheus-rules.yml", "prometheus-rules.test.yml"]
        .map(|name| std::fs::read_to_string(packaged(name)).unwrap());
    let alerts: Vec<&str> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    assert!(alerts.len() > 10, "{alerts:?}");
    for alert in alerts {
        assert!(tests.contains(alert), "{alert} is not tested");
    }
}

/// Returns the metric names in `text`, without the `_bucket` suffix.
fn metric_names(text: &str) -> BTreeSet<String> {
    let end = |rest: &str| {
        rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .unwrap_or(rest.len())
    };
    let names = text.split("mysql_ha_").skip(1).map(|rest| rest[..end(rest)].to_owned());
    names.map(|name| name.trim_end_matches("_bucket").to_owned()).collect()
}

#[test]
fn rules_and_dashboard_use_existing_metrics() {
    let there: BTreeSet<String> = full().iter().flat_map(|page| families(page)).collect();
    for file in [
        "prometheus-rules.yml",
        "prometheus-rules.test.yml",
        "grafana-dashboard.json",
    ] {
        let mut referenced = metric_names(&std::fs::read_to_string(packaged(file)).unwrap());
        // tests/live/datasource/router.rs checks these against a running router.
        referenced.retain(|metric| !metric.starts_with("router_"));
        assert!(
            referenced.is_subset(&there),
            "{file}: {:?}",
            referenced.difference(&there).collect::<Vec<_>>()
        );
        if file.ends_with("json") {
            assert_eq!(referenced, there, "the dashboard must show every metric");
        }
    }
}

/// A `failover_ready` selector with an unknown reason would silently match or exclude nothing.
#[test]
fn alerts_use_existing_reasons() {
    let rules = std::fs::read_to_string(packaged("prometheus-rules.yml")).unwrap();
    let reasons = rules
        .split("failover_ready{reason")
        .skip(1)
        .map(|rest| rest.split('"').nth(1).unwrap());
    for reason in reasons.flat_map(|reasons| reasons.split('|')) {
        assert!(
            Readiness::VARIANTS.iter().any(|readiness| readiness.code() == reason),
            "{reason}"
        );
    }
}

#[test]
fn dashboard_is_complete() {
    let text = std::fs::read_to_string(packaged("grafana-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let mut ids = BTreeSet::new();
    for panel in panels {
        assert!(
            ids.insert(panel["id"].as_u64().unwrap()),
            "an id is used twice: {panel}"
        );
        assert!(panel["title"].is_string() && panel["gridPos"].is_object(), "{panel}");
        let targets = panel["targets"].as_array().map_or(0, Vec::len);
        assert_eq!(targets == 0, panel["type"] == "row", "{panel}");
    }
    // The dashboard's phase names must match the reason codes.
    let phases = panels
        .iter()
        .find(|panel| panel["title"] == "Reason code of each agent")
        .unwrap();
    let names = &phases["fieldConfig"]["defaults"]["mappings"][0]["options"];
    for reason in Reason::ALL {
        assert_eq!(names[reason.phase_code().to_string()]["text"], reason.code());
    }
}
