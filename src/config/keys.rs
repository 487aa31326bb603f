//! A configuration as a list of dotted keys, for the reader, `config show`, reloads and `init`.
//!
//! The list is derived from the structs in [`super::sections`], in the order of their fields.

use serde_yaml::{Mapping, Value};

use super::secret::{Form, form_of};
use super::sections::Config;

/// Returns every key with its value, which is null if the key is unset. Secrets are masked.
pub(crate) fn entries(config: &Config) -> Vec<(String, Value)> {
    let tree = serde_yaml::to_value(config).expect("a configuration was read from YAML");
    let secrets = config.secrets();

    let mut entries = Vec::new();
    for (key, value) in flatten("", tree) {
        let is_secret = form_of(&key).is_some();
        let is_unset = value.as_str() == Some("") || value.as_sequence().is_some_and(Vec::is_empty);

        if is_secret {
            // One field stands for three keys, such as `password`, `password_file` and `password_env`.
            for form in Form::ALL {
                let form_key = form.key(&key);
                let shown = secrets
                    .get(&form_key)
                    .map_or(Value::Null, |secret| secret.masked().into());
                entries.push((form_key, shown));
            }
        } else if is_unset {
            entries.push((key, Value::Null));
        } else {
            entries.push((key, value));
        }
    }
    entries
}

/// Returns the lists and scalars in nested maps by their dotted keys, which start with `key`.
pub(crate) fn flatten(key: &str, value: Value) -> Vec<(String, Value)> {
    let Value::Mapping(children) = value else {
        return vec![(key.to_owned(), value)];
    };

    let mut entries = Vec::new();
    for (name, child) in children {
        let child_key = format!("{key}.{}", name.as_str().unwrap_or_default());
        // At the top level `key` is empty, which leaves a leading dot.
        entries.extend(flatten(child_key.trim_start_matches('.'), child));
    }
    entries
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

    let child = map.entry(section.into()).or_insert_with(|| Mapping::new().into());
    let Value::Mapping(child) = child else {
        return;
    };

    if section == "tags" {
        // Tag names can contain dots.
        child.insert(rest.into(), value);
    } else {
        insert(child, rest, value);
    }
}
