//! Checks that `agent.yaml.example` and the reference page match the structs.

use std::collections::BTreeMap;

use serde_yaml::{Mapping, Value};

use super::super::Config;
use super::super::document::Node;
use super::super::keys;
use super::super::reader::Reader;
use super::super::validate::{Program, REQUIRED, validate};
use super::read;

const EXAMPLE: &str = include_str!("../../../agent.yaml.example");
const REFERENCE: &str = include_str!("../../../docs/reference/configuration.md");

/// Stands for all tags, which have user-defined names.
const TAGS: &str = "tags.<name>";

/// The keys whose default depends on other keys, or that a pair must choose. A copy of the example must not fix them.
const DERIVED: [&str; 7] = [
    "degrade.allow_times",
    "zookeeper.session_timeout",
    "zookeeper.renew_interval",
    "zookeeper.op_timeout",
    "heartbeat.interval",
    "heartbeat.timeout",
    "fencing.budget",
];

fn is_required(key: &str) -> bool {
    REQUIRED.iter().any(|(required, _)| *required == key)
}

/// Returns the keys that have a fixed default.
fn defaults() -> BTreeMap<String, Value> {
    let is_fixed = |(key, value): &(String, Value)| !value.is_null() && !is_required(key) && key != "name";
    keys::entries(&Config::default()).into_iter().filter(is_fixed).collect()
}

/// Returns a configuration with only `key` and `rotation.id` set. Errors are ignored.
fn config_setting(key: &str, value: &str) -> Config {
    let mut tree = Mapping::new();
    keys::insert(&mut tree, "rotation.id", "first".into());
    keys::insert(&mut tree, key, serde_yaml::from_str(value).expect(value));
    let text = serde_yaml::to_string(&tree).expect(key);
    let root: Node<'_> = serde_yaml::from_str(&text).expect(&text);
    let env = |_: &str| Some("secret".to_owned());
    let (mut reader, mut config) = Reader::read(&text, &root, &env);
    validate(&mut config, &mut reader, Program::Agent);
    config
}

/// Changes `key`, and returns whether a reload applies the change.
fn is_reloadable(key: &str) -> bool {
    let key = key.replace(TAGS, "tags.rack");
    let old = config_setting("rotation.id", "first");
    for value in "7s 7 true false /proc/version a:1 ['a:1'] manual async prepared debug".split(' ') {
        let changes = old.reload_differences(&config_setting(&key, value));
        if changes.applied.contains(&key) || changes.needs_restart.contains(&key) {
            return changes.applied.contains(&key);
        }
    }
    panic!("no sample value changes {key}");
}

/// Returns every list and scalar by its dotted path.
fn leaves(text: &str) -> BTreeMap<String, Value> {
    fn walk(prefix: &str, node: &Node<'_>, into: &mut BTreeMap<String, Value>) {
        for (key, child) in &node.entries {
            walk(format!("{prefix}.{key}").trim_start_matches('.'), child, into);
        }
        // A group is null if its keys are all commented out.
        if !node.value.is_mapping() && !node.value.is_null() {
            let duplicate = into.insert(prefix.to_owned(), node.value.clone());
            assert!(duplicate.is_none(), "{prefix} is listed twice");
        }
    }
    let mut into = BTreeMap::new();
    walk("", &serde_yaml::from_str(text).unwrap(), &mut into);
    into
}

/// Uncomments `#key:` lines, and `#|key:` lines if `others` is set. Prose has a space after the `#`.
fn uncommented(others: bool) -> String {
    let mut text = String::new();
    for line in EXAMPLE.lines() {
        let (indent, rest) = line.split_at(line.len() - line.trim_start().len());
        let key = match rest.strip_prefix('#') {
            Some(marked) if marked.starts_with('|') && others => marked.get(1..),
            Some(marked) if marked.starts_with(|c: char| c.is_ascii_lowercase()) => Some(marked),
            _ => None,
        };
        text += &match key {
            Some(key) => format!("{indent}{key}\n"),
            None => format!("{line}\n"),
        };
    }
    text
}

#[test]
fn example_is_valid_as_shipped_and_fully_uncommented() {
    let plain = read(EXAMPLE).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(plain.cluster, "orders");
    // The example's password file does not exist here.
    let all = uncommented(false).replace(
        "password_file: /etc/mysql-ha-agent/zookeeper.password",
        "password_env: SET",
    );
    // `replica.source` conflicts with the default of `replica.sync`.
    let all = all.replace("  sync: true", "  sync: false");
    let all = read(&all).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(all.zookeeper.auth().unwrap().user, "mysql-ha");
    assert_eq!(all.tags["rack"], "12");
}

#[test]
fn example_lists_exactly_the_known_keys() {
    let mut listed: Vec<String> = leaves(&uncommented(true)).into_keys().collect();
    let mut known: Vec<String> = keys::all().iter().map(|key| key.replace(TAGS, "tags.rack")).collect();
    listed.sort();
    known.sort();
    assert_eq!(listed, known);
}

#[test]
fn example_shows_the_defaults() {
    let (shown, commented, defaults) = (leaves(EXAMPLE), leaves(&uncommented(false)), defaults());
    for key in keys::all() {
        if DERIVED.contains(&key.as_str()) {
            assert_eq!(
                (shown.get(&key), commented.get(&key)),
                (None, defaults.get(&key)),
                "{key}"
            );
        } else if let Some(default) = defaults.get(&key) {
            assert_eq!(shown.get(&key), Some(default), "{key}");
        } else {
            let sample_of_a_required_secret = key.starts_with("mysql.") && key.ends_with(".password");
            assert_eq!(
                shown.contains_key(&key),
                is_required(&key) || sample_of_a_required_secret,
                "{key}"
            );
        }
    }
}

#[test]
fn reference_lists_every_key_with_its_default() {
    let defaults = defaults();
    for key in keys::all() {
        let start = format!("| `{key}` |");
        let line = REFERENCE.lines().find(|line| line.starts_with(&start)).expect(&key);
        if let Some(default) = defaults.get(&key) {
            let written = serde_json::to_string(default).unwrap().replace('"', "");
            assert!(
                line.contains(&format!("| `{written}` |")),
                "the default is {written}: {line}"
            );
        }
        assert_eq!(
            line.contains("| yes |"),
            is_reloadable(&key),
            "wrong reload column: {line}"
        );
    }
}

/// Exactly the reloadable keys have `[reload]` in their comment.
#[test]
fn example_marks_reloadable_keys() {
    let text = uncommented(true);
    let (mut above, mut sections, mut checked) = (String::new(), Vec::<(usize, String)>::new(), 0);
    for line in text.lines() {
        let trimmed = line.trim_start();
        let indent = line.len() - trimmed.len();
        if trimmed.starts_with('#') {
            above += trimmed;
        } else if let Some((name, value)) = trimmed.split_once(':') {
            sections.retain(|(depth, _)| *depth < indent);
            let names = sections.iter().map(|(_, n)| n.as_str()).chain([name]);
            let path = names.collect::<Vec<_>>().join(".");
            if value.trim().is_empty() {
                sections.push((indent, name.to_owned()));
                continue; // the comment above a group holds for its keys
            }
            assert_eq!(above.contains("[reload]"), is_reloadable(&path), "{path}");
            checked += 1;
        } else {
            above.clear();
        }
    }
    assert_eq!(checked, keys::all().len());
}

/// The chart refuses unknown keys, so its schema must know a new one.
#[test]
fn the_chart_accepts_every_key_that_it_does_not_depend_on() {
    const SET_BY_THE_CHART: &str = "cluster name state_dir archive_key_file run_dir rotation. zookeeper.hosts \
        zookeeper.clear_text zookeeper.auth.user \
        zookeeper.auth.password zookeeper.auth.second_password mysql.socket mysql.host mysql.port mysql.user \
        mysql.password mysql.advertise mysql.replication.user mysql.replication.password mysql.service_unit \
        heartbeat.schema http.listen route.writes route.reads route.changes route.http route.state_dir";
    let schema: serde_json::Value =
        serde_json::from_str(include_str!("../../../packaging/chart/values.schema.json")).unwrap();
    for key in keys::all() {
        let (section, path) = key
            .strip_prefix("route.")
            .map_or(("agent", key.as_str()), |path| ("router", path));
        let mut names = Vec::from_iter(path.trim_end_matches(".<name>").split('.'));
        let (last, config) = (
            names.pop().unwrap(),
            &schema["properties"][section]["properties"]["config"],
        );
        let parent = names.iter().fold(config, |node, name| &node["properties"][name]);
        let mut patterns = parent["patternProperties"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.keys());
        let is_accepted = patterns.any(|pattern| pattern.split(['(', '|', ')']).any(|name| name == last));
        assert_ne!(
            is_accepted,
            SET_BY_THE_CHART.split(' ').any(|prefix| key.starts_with(prefix)),
            "{key}"
        );
    }
}
