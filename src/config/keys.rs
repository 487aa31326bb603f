//! A configuration as a list of dotted keys, for the reader, `config show`, reloads and `init`.
//!
//! The list is derived from the structs in [`super::sections`], in the order of their fields.

use serde_yaml::{Mapping, Value};

use super::secret::{FORMS, form_of};
use super::sections::Config;

/// Returns every key with its value, which is null if the key is unset. Secrets are masked.
pub(crate) fn entries(config: &Config) -> Vec<(String, Value)> {
    let (mut entries, secrets) = (Vec::new(), config.secrets());
    for (key, value) in flatten(
        "",
        serde_yaml::to_value(config).expect("a configuration was read from YAML"),
    ) {
        if form_of(&key).is_some() {
            for key in FORMS.map(|form| format!("{key}{form}")) {
                let shown = secrets.get(&key).map_or(Value::Null, |secret| secret.masked().into());
                entries.push((key, shown));
            }
        } else {
            let is_unset = value.as_str() == Some("") || value.as_sequence().is_some_and(Vec::is_empty);
            entries.push((key, if is_unset { Value::Null } else { value }));
        }
    }
    entries
}

/// Returns the lists and scalars in nested maps by their dotted keys, which start with `key`.
pub(crate) fn flatten(key: &str, value: Value) -> Vec<(String, Value)> {
    let Value::Mapping(children) = value else {
        return vec![(key.to_owned(), value)];
    };
    let below = |name: Value| format!("{key}.{}", name.as_str().unwrap_or_default());
    children
        .into_iter()
        .flat_map(|(name, child)| flatten(below(name).trim_start_matches('.'), child))
        .collect()
}

/// Returns all keys, in the order of `agent.yaml.example`.
pub(crate) fn all() -> Vec<String> {
    let config = Config {
        tags: [("<name>".to_owned(), String::new())].into(),
        ..Config::default()
    };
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
