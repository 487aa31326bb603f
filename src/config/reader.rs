//! Deserializes the document into a [`Config`], and gives each error its key, line and hint.
//!
//! Serde gets each key on its own first. An error therefore belongs to a known key, and does not hide the others.
//! Passwords never pass through serde, whose messages quote values.

use std::collections::BTreeMap;

use serde_yaml::Mapping;

use super::document::{Address, Document, Node};
use super::error::ConfigError;
use super::keys;
use super::secret::{self, Environment, Secret};
use super::sections::Config;
use super::value::{ensure, invalid};

/// What the file contains, and its errors so far.
pub(super) struct Reader<'d> {
    document: &'d Document<'d>,
    env: Environment<'d>,
    keys: Vec<String>,
    /// The position of each key and section in the file.
    positions: BTreeMap<String, Address>,
    /// The valid keys, except for passwords.
    accepted: Mapping,
    secrets: BTreeMap<String, Secret>,
    pub(super) errors: Vec<ConfigError>,
}

impl<'d> Reader<'d> {
    /// Reads the whole document. In the configuration, missing and invalid keys have their defaults.
    pub(super) fn read(document: &'d Document<'d>, env: Environment<'d>) -> (Self, Config) {
        let (positions, accepted, secrets, errors) = (BTreeMap::new(), Mapping::new(), BTreeMap::new(), Vec::new());
        let mut reader = Self { document, env, keys: keys::all(), positions, accepted, secrets, errors };
        // The caller has already rejected any other root.
        if let Node::Map(entries) = &document.root {
            reader.section("", entries, &[]);
        }
        let config: Config = serde_yaml::from_value(reader.accepted.clone().into()).expect("each key was accepted");
        let secrets = reader.secrets.clone();
        (reader, Config { secrets, ..config })
    }

    /// Returns whether the file contains this key, even with an invalid value.
    pub(super) fn contains(&self, path: &str) -> bool {
        self.positions.contains_key(path)
    }

    /// Returns whether this key has an error.
    pub(super) fn is_invalid(&self, path: &str) -> bool {
        self.errors.iter().any(|error| error.key == path)
    }

    /// Records an error at the key's line, or at its section's line if the key is missing.
    pub(super) fn error(&mut self, path: &str, what: impl Into<String>, hint: impl Into<String>) {
        let mut places = std::iter::successors(Some(path), |place| place.rsplit_once('.').map(|(section, _)| section));
        let address = places.find_map(|place| self.positions.get(place));
        let line = address.and_then(|address| self.document.line_of(address)).unwrap_or(1);
        self.errors.push(ConfigError { line: Some(line), key: path.into(), what: what.into(), hint: hint.into() });
    }

    /// Reads one level: `prefix` is empty or ends with a dot.
    fn section(&mut self, prefix: &str, entries: &[(String, Node)], parent: &[usize]) {
        let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
        for (index, (name, node)) in entries.iter().enumerate() {
            let path = format!("{prefix}{name}");
            let mut address = [parent, &[index]].concat();
            let result = if let Some(first) = seen.insert(name, index) {
                // YAML parsers disagree on which duplicate wins.
                let line = self.document.line_of(&[parent, &[first]].concat()).unwrap_or(1);
                invalid(format!("is already set on line {line}"), "remove one of them")
            } else if prefix == "tags." || self.names_below(prefix).contains(&name.as_str()) {
                self.positions.insert(path.clone(), address.clone());
                self.entry(&path, node, &mut address)
            } else {
                invalid("unknown key", &self.did_you_mean(prefix, name))
            };
            if let Err(text) = result {
                let (what, hint) = text.rsplit_once("; hint: ").unwrap_or((text.as_str(), "see agent.yaml.example"));
                let line = self.document.line_of(&address);
                self.errors.push(ConfigError { line, key: path, what: what.into(), hint: hint.into() });
            }
        }
    }

    /// Reads a known key or section. If a list item is invalid, extends `address` to that item.
    fn entry(&mut self, path: &str, node: &Node, address: &mut Address) -> Result<(), String> {
        let prefix = format!("{path}.");
        let names = self.names_below(&prefix).join(", ");
        if !names.is_empty() {
            let Node::Map(entries) = node else {
                // A section is null if all its keys are commented out.
                let what = format!("expected a mapping, found {}", node.kind());
                return ensure(*node == Node::Null, what, &format!("indent its keys below it: {names}"));
            };
            self.section(&prefix, entries, address);
        } else if let Some(form) = secret::form_of(path) {
            self.secrets.insert(path.to_owned(), secret::read(form, node, self.env)?);
        } else if let Err(error) = try_key(path, node) {
            if let Node::List(items) = node {
                address.extend((0..items.len()).find(|&at| try_key(path, &Node::List(items[..=at].to_vec())).is_err()));
            }
            return Err(error);
        } else {
            keys::insert(&mut self.accepted, path, node.to_value());
        }
        Ok(())
    }

    /// Returns the valid names directly below `prefix`.
    fn names_below(&self, prefix: &str) -> Vec<&str> {
        let mut names: Vec<&str> =
            self.keys.iter().filter_map(|key| key.strip_prefix(prefix)?.split('.').next()).collect();
        names.dedup();
        names
    }

    /// Returns a hint for an unknown key: a similar sibling, the same name in another section, or all valid siblings.
    fn did_you_mean(&self, prefix: &str, name: &str) -> String {
        let siblings = self.names_below(prefix);
        if name.split_once('.').is_some_and(|(section, _)| siblings.contains(&section)) {
            return format!("write `{prefix}{name}` as nested YAML keys");
        }
        let plain = name.to_lowercase().replace(['-', ' '], "_");
        let distance = |candidate: &str| strsim::damerau_levenshtein(&plain, candidate);
        let near = |candidate: &str| distance(candidate) <= (candidate.len() / 3).clamp(1, 3);
        if let Some(sibling) = siblings.iter().filter(|s| near(s)).min_by_key(|s| distance(s)) {
            return format!("did you mean `{prefix}{sibling}`?");
        }
        match self.keys.iter().find(|key| key.rsplit('.').next() == Some(plain.as_str())) {
            Some(key) => format!("did you mean `{key}`?"),
            None => format!("remove the key; valid keys here are {}", siblings.join(", ")),
        }
    }
}

/// Deserializes a configuration that has only this key.
fn try_key(path: &str, node: &Node) -> Result<(), String> {
    // Serde would take an optional key without a value as unset.
    ensure(*node != Node::Null, "has no value", "set a value, or remove the line")?;
    let mut tree = Mapping::new();
    keys::insert(&mut tree, path, node.to_value());
    serde_yaml::from_value::<Config>(tree.into()).map(drop).map_err(|error| error.to_string())
}
