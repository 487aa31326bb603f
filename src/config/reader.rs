//! Deserializes the document into a [`Config`], and gives each error its key, line and hint.
//!
//! Serde gets each key on its own first. An error therefore belongs to a known key, and does not hide the others.
//! Passwords never pass through serde, whose messages quote values.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde_yaml::{Mapping, Value};

use super::document::{Node, line_of};
use super::error::ConfigError;
use super::keys;
use super::secret::{self, Environment, Secret};
use super::sections::Config;
use super::value::{ensure, invalid, kind, message_of};
use mysql_ha_core::model::message::Message;

/// What the file contains, and its errors so far.
pub(super) struct Reader<'t> {
    text: &'t str,
    env: Environment<'t>,
    keys: Vec<String>,
    /// The line of each key and section in the file.
    lines: BTreeMap<String, usize>,
    /// The valid keys, except for passwords.
    accepted: Mapping,
    /// The valid passwords by the key that gives them.
    pub(super) secrets: BTreeMap<String, Secret>,
    pub(super) errors: Vec<ConfigError>,
}

impl<'t> Reader<'t> {
    /// Reads `root`, which was parsed from `text`. In the configuration, missing and invalid keys have their defaults.
    pub(super) fn read(text: &'t str, root: &Node<'_>, env: Environment<'t>) -> (Self, Config) {
        let (lines, accepted, secrets, errors) = (BTreeMap::new(), Mapping::new(), BTreeMap::new(), Vec::new());
        let mut reader = Self {
            text,
            env,
            keys: keys::all(),
            lines,
            accepted,
            secrets,
            errors,
        };
        reader.section("", root);
        let config = serde_yaml::from_value(reader.accepted.clone().into()).expect("each key was accepted");
        (reader, config)
    }

    /// Returns whether the file contains this key, even with an invalid value.
    pub(super) fn contains(&self, path: &str) -> bool {
        self.lines.contains_key(path)
    }

    /// Returns whether this key has an error.
    pub(super) fn is_invalid(&self, path: &str) -> bool {
        self.errors.iter().any(|error| error.key == path)
    }

    /// Records an error at the key's line, or at its section's line if the key is missing.
    pub(super) fn error(&mut self, path: &str, what: impl Display, hint: impl Display) {
        let mut places = std::iter::successors(Some(path), |place| place.rsplit_once('.').map(|(section, _)| section));
        let line = places.find_map(|place| self.lines.get(place).copied()).unwrap_or(1);
        self.errors.push(ConfigError {
            line: Some(line),
            key: path.into(),
            message: Message::new(what.to_string()).with_hint(hint.to_string()),
        });
    }

    /// Reads one level: `prefix` is empty or ends with a dot.
    fn section(&mut self, prefix: &str, section: &Node<'_>) {
        for (name, node) in &section.entries {
            let (mut path, line) = (format!("{prefix}{name}"), line_of(self.text, name));
            let result = if prefix != "tags." && !self.names_below(prefix).contains(name) {
                // In `{password: a,b}` and `{password:a}`, part of the password is a key without a value.
                if node.value.is_null() && self.names_below(prefix).contains(&"password") {
                    path = format!("{prefix}***");
                }
                invalid("unknown key", &self.did_you_mean(prefix, name))
            } else if let Some(first) = self.lines.insert(path.clone(), line) {
                // YAML parsers disagree on which duplicate wins.
                invalid(format!("is already set on line {first}"), "remove one of them")
            } else {
                self.entry(&path, node)
            };
            if let Err(message) = result {
                self.errors.push(ConfigError {
                    line: Some(line),
                    key: path,
                    message,
                });
            }
        }
    }

    /// Reads a known key or section.
    fn entry(&mut self, path: &str, node: &Node<'_>) -> Result<(), Message> {
        let (prefix, value) = (format!("{path}."), &node.value);
        let names = self.names_below(&prefix).join(", ");
        if !names.is_empty() {
            // A section is null if all its keys are commented out.
            let what = format!("expected a mapping, found {}", kind(value));
            ensure(
                value.is_mapping() || value.is_null(),
                what,
                &format!("indent its keys below it: {names}"),
            )?;
            self.section(&prefix, node);
        } else if let Some(form) = secret::form_of(path) {
            self.secrets
                .insert(path.to_owned(), secret::read(form, value, self.env)?);
        } else {
            try_key(path, value)?;
            keys::insert(&mut self.accepted, path, value.clone());
        }
        Ok(())
    }

    /// Returns the valid names directly below `prefix`.
    fn names_below(&self, prefix: &str) -> Vec<&str> {
        let mut names: Vec<&str> = self
            .keys
            .iter()
            .filter_map(|key| key.strip_prefix(prefix)?.split('.').next())
            .collect();
        names.dedup();
        names
    }

    /// Returns a hint for an unknown key: a similar sibling, the same name in another section, or all valid siblings.
    fn did_you_mean(&self, prefix: &str, name: &str) -> String {
        let siblings = self.names_below(prefix);
        if name
            .split_once('.')
            .is_some_and(|(section, _)| siblings.contains(&section))
        {
            return format!("write `{prefix}{name}` as nested YAML keys");
        }
        let plain = name.to_lowercase().replace(['-', ' '], "_");
        let distance = |candidate: &str| strsim::damerau_levenshtein(&plain, candidate);
        let near = |candidate: &str| distance(candidate) <= (candidate.len() / 3).clamp(1, 3);
        if let Some(sibling) = siblings.iter().filter(|s| near(s)).min_by_key(|s| distance(s)) {
            return format!("did you mean `{prefix}{sibling}`?");
        }
        match self
            .keys
            .iter()
            .find(|key| key.rsplit('.').next() == Some(plain.as_str()))
        {
            Some(key) => format!("did you mean `{key}`?"),
            None => format!("remove the key; valid keys here are {}", siblings.join(", ")),
        }
    }
}

/// Deserializes a configuration that has only this key.
fn try_key(path: &str, value: &Value) -> Result<(), Message> {
    // Serde would take an optional key without a value as unset.
    ensure(!value.is_null(), "has no value", "set a value, or remove the line")?;
    let mut tree = Mapping::new();
    keys::insert(&mut tree, path, value.clone());
    serde_yaml::from_value::<Config>(tree.into())
        .map(drop)
        .map_err(message_of)
}
