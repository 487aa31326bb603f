//! Validates the document against the key table and collects all errors.
//!
//! Serde would stop at the first error, forcing the operator to fix the file one line at a time.

use std::collections::{BTreeMap, BTreeSet};

use super::document::{Address, Document, Node};
use super::error::ConfigError;
use super::keys::{self, Fallback, KEYS, Key};
use super::rule;
use super::value::{Environment, Value, ValueError};

/// The program that reads the file, which determines the required keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    /// The agent, or a subcommand that uses the local server.
    Agent,
    /// A subcommand that only needs ZooKeeper. A file with a `mysql` section is still validated as an agent's.
    Client,
    /// `status --all`: a client that needs no `cluster`.
    Fleet,
    /// The router.
    Router,
}

/// All values by key, including defaults.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Values {
    pub(super) by_path: BTreeMap<String, Value>,
    /// The [`Fallback::Detected`] keys that the file omits. Detected values can vary, because a socket exists only
    /// while mysqld runs. A reload must not report that as a change.
    pub(super) detected: BTreeSet<&'static str>,
}

/// The state of one validation pass.
pub(super) struct Reader<'d> {
    document: &'d Document<'d>,
    env: Environment<'d>,
    /// The position of each key and section in the file.
    positions: BTreeMap<String, Address>,
    /// The program whose validation rules apply.
    pub(super) program: Program,
    pub(super) values: Values,
    pub(super) errors: Vec<ConfigError>,
}

impl<'d> Reader<'d> {
    /// Reads the whole document and fills in the defaults.
    pub(super) fn read(document: &'d Document<'d>, env: Environment<'d>, program: Program) -> Self {
        let (positions, values, errors) = (BTreeMap::new(), Values::default(), Vec::new());
        let mut reader = Self { document, env, positions, program, values, errors };
        // The caller has already rejected any other root.
        if let Node::Map(entries) = &document.root {
            reader.section("", entries, &[]);
        }
        if matches!(program, Program::Client | Program::Fleet) && reader.contains("mysql") {
            reader.program = Program::Agent;
        }
        for key in KEYS {
            let is_needed = match reader.program {
                Program::Agent => true,
                Program::Client | Program::Router => ["cluster", "zookeeper.hosts"].contains(&key.path),
                Program::Fleet => key.path == "zookeeper.hosts",
            };
            reader.fill_in(key, is_needed);
        }
        reader
    }

    /// Returns whether the file contains this key, even with an invalid value.
    pub(super) fn contains(&self, path: &str) -> bool {
        self.positions.contains_key(path)
    }

    /// Records an error at the key's line, or at its section's line if the key is missing.
    pub(super) fn error(&mut self, path: &str, what: impl Into<String>, hint: impl Into<String>) {
        let mut place = path;
        while !self.positions.contains_key(place) {
            match place.rsplit_once('.') {
                Some((section, _)) => place = section,
                None => break,
            }
        }
        let line = self.positions.get(place).and_then(|address| self.document.line_of(address)).unwrap_or(1);
        self.errors.push(ConfigError { line: Some(line), key: path.into(), what: what.into(), hint: hint.into() });
    }

    fn error_at(&mut self, address: &[usize], key: &str, what: String, hint: String) {
        self.errors.push(ConfigError { line: self.document.line_of(address), key: key.to_owned(), what, hint });
    }

    /// Reads one level: `prefix` is empty or ends with a dot.
    fn section(&mut self, prefix: &str, entries: &[(String, Node)], parent: &[usize]) {
        let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
        for (index, (name, node)) in entries.iter().enumerate() {
            let path = format!("{prefix}{name}");
            let address = [parent, &[index]].concat();
            if let Some(first) = seen.insert(name, index) {
                // YAML parsers disagree on which duplicate wins.
                let line = self.document.line_of(&[parent, &[first]].concat()).unwrap_or(1);
                self.error_at(&address, &path, format!("is already set on line {line}"), "remove one of them".into());
                continue;
            }
            if name.contains('.') && prefix != "tags." {
                // `a.b: 1` is not `b` nested in `a`, but would match its path.
                self.error_at(&address, &path, "unknown key".into(), did_you_mean(prefix, name));
            } else if is_section(&path) {
                self.positions.insert(path.clone(), address.clone());
                match node {
                    Node::Map(entries) => self.section(&format!("{path}."), entries, &address),
                    // All its keys are commented out.
                    Node::Null => {}
                    other => {
                        let hint = format!("indent its keys below it: {}", known(&format!("{path}.")).join(", "));
                        self.error_at(&address, &path, format!("expected a mapping, found {}", other.kind()), hint);
                    }
                }
            } else if prefix == "tags." || (keys::find(&path).is_some() && path != keys::TAGS) {
                self.value(path, node, address);
            } else {
                self.error_at(&address, &path, "unknown key".into(), did_you_mean(prefix, name));
            }
        }
    }

    fn value(&mut self, path: String, node: &Node, address: Address) {
        if let Some(tag) = path.strip_prefix("tags.")
            && let Err((what, hint)) = rule::tag(tag)
        {
            self.error_at(&address, &path, what, hint);
            return;
        }
        let Some(key) = keys::find(&path) else { return };
        self.positions.insert(path.clone(), address.clone());
        match key.kind.read(node, self.env) {
            Ok(value) => {
                self.values.by_path.insert(path, value);
            }
            Err(errors) => {
                for ValueError { item, what, hint } in errors {
                    let place: Address = address.iter().copied().chain(item).collect();
                    self.error_at(&place, &path, what, hint);
                }
            }
        }
    }

    /// Applies the default for an omitted key, or reports it as missing.
    fn fill_in(&mut self, key: &'static keys::Key, is_needed: bool) {
        if self.contains(key.path) {
            return;
        }
        match key.default {
            Fallback::Required if !is_needed => {}
            Fallback::Required => self.error(key.path, "is missing", format!("set it to {}", key.description)),
            Fallback::Detected(_) => {
                self.values.detected.insert(key.path);
            }
            Fallback::Fixed(_) => {
                if let Some(value) = default_value(key) {
                    self.values.by_path.insert(key.path.to_owned(), value);
                }
            }
            Fallback::Unset => {}
        }
    }
}

fn is_section(path: &str) -> bool {
    KEYS.iter().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the valid names directly below `prefix`, in table order.
fn known(prefix: &str) -> Vec<&'static str> {
    let mut names: Vec<&str> = Vec::new();
    for key in KEYS {
        if let Some(name) = key.path.strip_prefix(prefix).and_then(|rest| rest.split('.').next())
            && !names.contains(&name)
        {
            names.push(name);
        }
    }
    names
}

/// Returns a hint for an unknown key: a similar sibling, the same name in another section, or all valid siblings.
fn did_you_mean(prefix: &str, name: &str) -> String {
    let path = format!("{prefix}{name}");
    if name.contains('.') && (keys::find(&path).is_some() || is_section(&path)) {
        return format!("write `{path}` as nested YAML keys");
    }
    let plain = name.to_lowercase().replace(['-', ' '], "_");
    let distance = |candidate: &str| strsim::damerau_levenshtein(&plain, candidate);
    let near = |candidate: &str| distance(candidate) <= (candidate.len() / 3).clamp(1, 3);
    let siblings = known(prefix);
    if let Some(sibling) = siblings.iter().filter(|s| near(s)).min_by_key(|s| distance(s)) {
        return format!("did you mean `{prefix}{sibling}`?");
    }
    let elsewhere = KEYS.iter().find(|key| key.path.rsplit('.').next() == Some(plain.as_str()));
    match elsewhere {
        Some(key) => format!("did you mean `{}`?", key.path),
        None => format!("remove the key; valid keys here are {}", siblings.join(", ")),
    }
}

/// Parses a key's default like user input. Returns `None` if the key has no fixed default.
pub(super) fn default_value(key: &Key) -> Option<Value> {
    let Fallback::Fixed(text) = key.default else { return None };
    let document = Document::parse(text).ok()?;
    key.kind.read(&document.root, &|_| None).ok()
}
