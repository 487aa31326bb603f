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

/// A suggested key may differ from an unknown one by one typo for every this many characters.
const CHARS_PER_TYPO: usize = 3;
/// The most typos by which a suggested key may differ.
const MAX_TYPOS: usize = 3;

/// What the file contains, and its errors so far.
pub(super) struct Reader<'t> {
    text: &'t str,
    env: Environment<'t>,
    /// Every key that a file may contain.
    known_keys: Vec<String>,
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
        let mut reader = Self {
            text,
            env,
            known_keys: keys::all(),
            lines: BTreeMap::new(),
            accepted: Mapping::new(),
            secrets: BTreeMap::new(),
            errors: Vec::new(),
        };
        reader.read_section("", root);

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
        let message = Message::new(what.to_string()).with_hint(hint.to_string());
        self.error_at(self.nearest_line(path), path.to_owned(), message);
    }

    fn error_at(&mut self, line: usize, key: String, message: Message) {
        self.errors.push(ConfigError {
            line: Some(line),
            key,
            message,
        });
    }

    /// Returns the line of a key, or else that of the innermost section around it that the file has, or else 1.
    fn nearest_line(&self, path: &str) -> usize {
        if let Some(line) = self.lines.get(path) {
            return *line;
        }

        match path.rsplit_once('.') {
            Some((section, _)) => self.nearest_line(section),
            None => 1,
        }
    }

    /// Reads the entries of a section, and records their errors. `prefix` is empty or ends with a dot.
    fn read_section(&mut self, prefix: &str, section: &Node<'_>) {
        for (name, node) in &section.entries {
            let line = line_of(self.text, name);

            let is_known = prefix == "tags." || self.names_below(prefix).contains(name);
            if !is_known {
                self.reject_unknown_key(line, prefix, name, &node.value);
                continue;
            }

            // Duplicates are an error, because YAML parsers disagree on which one wins.
            let path = format!("{prefix}{name}");
            if let Some(earlier_line) = self.lines.insert(path.clone(), line) {
                let problem = Message::new(format!("is already set on line {earlier_line}"));
                self.error_at(line, path, problem.with_hint("remove one of them"));
                continue;
            }

            if let Err(message) = self.read_entry(&path, node) {
                self.error_at(line, path, message);
            }
        }
    }

    /// Records an error for an unknown key. Masks its name if that could be part of a password.
    fn reject_unknown_key(&mut self, line: usize, prefix: &str, name: &str, value: &Value) {
        // In `{password: a,b}` and `{password:a}`, part of the password is a key without a value.
        let may_be_password = value.is_null() && self.names_below(prefix).contains(&"password");
        let path = if may_be_password {
            format!("{prefix}***")
        } else {
            format!("{prefix}{name}")
        };

        let message = Message::new("unknown key").with_hint(self.did_you_mean(prefix, name));
        self.error_at(line, path, message);
    }

    /// Reads a known section, password or ordinary key.
    fn read_entry(&mut self, path: &str, node: &Node<'_>) -> Result<(), Message> {
        let value = &node.value;
        let prefix = format!("{path}.");
        let child_names = self.names_below(&prefix);
        let is_section = !child_names.is_empty();

        if is_section {
            // A section is null if all its keys are commented out.
            if !value.is_mapping() && !value.is_null() {
                let hint = format!("indent its keys below it: {}", child_names.join(", "));
                return invalid(format!("expected a mapping, found {}", kind(value)), &hint);
            }
            self.read_section(&prefix, node);
        } else if let Some(form) = secret::form_of(path) {
            let secret = secret::read(form, value, self.env)?;
            self.secrets.insert(path.to_owned(), secret);
        } else {
            try_key(path, value)?;
            keys::insert(&mut self.accepted, path, value.clone());
        }
        Ok(())
    }

    /// Returns the valid names directly below `prefix`.
    fn names_below(&self, prefix: &str) -> Vec<&str> {
        let mut names: Vec<&str> = self
            .known_keys
            .iter()
            .filter_map(|key| key.strip_prefix(prefix)?.split('.').next())
            .collect();
        names.dedup();
        names
    }

    /// Returns a hint for an unknown key: a similar sibling, the same name in another section, or all valid siblings.
    fn did_you_mean(&self, prefix: &str, name: &str) -> String {
        let siblings = self.names_below(prefix);
        if let Some((section, _)) = name.split_once('.')
            && siblings.contains(&section)
        {
            return format!("write `{prefix}{name}` as nested YAML keys");
        }

        let normalized = name.to_lowercase().replace(['-', ' '], "_");
        if let Some(sibling) = most_similar(&normalized, &siblings) {
            return format!("did you mean `{prefix}{sibling}`?");
        }

        let in_other_section = self
            .known_keys
            .iter()
            .find(|key| key.rsplit('.').next() == Some(normalized.as_str()));
        match in_other_section {
            Some(key) => format!("did you mean `{key}`?"),
            None => format!("remove the key; valid keys here are {}", siblings.join(", ")),
        }
    }
}

/// Returns the candidate that is the fewest typos away from `name`, or `None` if none is close enough.
fn most_similar<'a>(name: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let typos = |candidate: &str| strsim::damerau_levenshtein(name, candidate);

    candidates
        .iter()
        .copied()
        .filter(|candidate| {
            let allowed_typos = (candidate.len() / CHARS_PER_TYPO).clamp(1, MAX_TYPOS);
            typos(candidate) <= allowed_typos
        })
        .min_by_key(|candidate| typos(candidate))
}

/// Checks the value of one key, by deserializing a configuration that has only this key.
fn try_key(path: &str, value: &Value) -> Result<(), Message> {
    // Serde would take an optional key without a value as unset.
    ensure(!value.is_null(), "has no value", "set a value, or remove the line")?;

    let mut tree = Mapping::new();
    keys::insert(&mut tree, path, value.clone());
    serde_yaml::from_value::<Config>(tree.into()).map_err(message_of)?;
    Ok(())
}
