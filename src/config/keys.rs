//! A configuration as a list of dotted keys, for the reader, `config show`, reloads and `init`.
//!
//! The list is derived from the structs in [`super::sections`], in the order of their fields.

use serde_yaml::{Mapping, Value};

use super::defaults;
use super::secret::{FORMS, form_of};
use super::sections::Config;

/// Returns every key with its value, which is null if the key is unset. Secrets are masked.
pub(super) fn entries(config: &Config) -> Vec<(String, Value)> {
    let mut entries = Vec::new();
    let tree = serde_yaml::to_value(config).expect("a configuration was read from YAML");
    flatten(config, "", tree, &mut entries);
    entries
}

fn flatten(config: &Config, path: &str, value: Value, entries: &mut Vec<(String, Value)>) {
    match value {
        Value::Mapping(children) => {
            for (name, child) in children {
                let path = format!("{path}.{}", name.as_str().unwrap_or_default());
                flatten(config, path.trim_start_matches('.'), child, entries);
            }
        }
        _ if form_of(path).is_some() => {
            for key in FORMS.map(|form| format!("{path}{form}")) {
                let shown = config.secrets.get(&key).map_or(Value::Null, |secret| secret.masked().into());
                entries.push((key, shown));
            }
        }
        Value::Sequence(items) if items.is_empty() => entries.push((path.to_owned(), Value::Null)),
        value => entries.push((path.to_owned(), value)),
    }
}

/// Returns all keys, in the order of `agent.yaml.example`.
pub(crate) fn all() -> Vec<String> {
    let config = Config { tags: [("<name>".to_owned(), String::new())].into(), ..defaults::section::<Config>() };
    entries(&config).into_iter().map(|(key, _)| key).collect()
}

/// Puts `value` at a dotted key in nested maps.
pub(crate) fn insert(map: &mut Mapping, key: &str, value: Value) {
    let Some((section, rest)) = key.split_once('.') else {
        map.insert(key.into(), value);
        return;
    };
    match map.entry(section.into()).or_insert_with(|| Mapping::new().into()) {
        // Tag names can contain dots.
        Value::Mapping(tags) if section == "tags" => drop(tags.insert(rest.into(), value)),
        Value::Mapping(child) => insert(child, rest, value),
        _ => {}
    }
}
