//! Parses `agent.yaml` into a validated [`Config`], or reports all of its errors at once.
//!
//! This module also provides the data for `config show` and reloads. It never acts on the values: it makes no
//! connections, and opens only `agent.yaml` and password files.
//!
//! | Step | Modules |
//! | --- | --- |
//! | Parse YAML, keeping duplicates and line numbers | `document` |
//! | Validate each key and fill in defaults | `reader`, `value`, `rule`, [`keys`] |
//! | Validate across keys and detect defaults | `cross_checks` |
//! | Build the typed sections | `build`, [`sections`] |

mod address;
mod build;
mod cross_checks;
mod document;
mod error;
pub mod keys;
mod reader;
mod rule;
mod secret;
pub(crate) mod sections;
#[cfg(test)]
pub(crate) mod tests;
mod value;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

pub use address::{AddressError, HostPort};
pub use error::{ConfigError, ConfigErrors};
pub use secret::{Secret, SecretOrigin};
pub use sections::{Config, Router};

use crate::model::records::DurabilityMode;
use crate::model::timing::{self, Timing};
use document::{Document, Node};
use keys::{KEYS, OnReload};
use reader::{Program, Reader, Values};
use sections::Endpoint;

/// The default for `--config`.
pub const DEFAULT_PATH: &str = "/etc/mysql-ha-agent/agent.yaml";

/// Prefixes of the keys that a reload applies together, and only if `rotation` changes. `rotate` has tested them.
const ROTATED: [&str; 7] = [
    "rotation.",
    "zookeeper.auth.password",
    "zookeeper.auth.second_password",
    "mysql.password",
    "mysql.tls.ca_file",
    "mysql.replication.password",
    "mysql.replication.tls",
];

/// Reads the file at `path`.
///
/// # Errors
/// All [`ConfigErrors`] of an invalid or unreadable file. Callers exit with code 2, or keep the old values on a reload.
pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
    open(path, parse)
}

/// Reads the file at `path` for a subcommand that only needs ZooKeeper. Without a `mysql` section, only `cluster` and
/// `zookeeper.hosts` are required ([`Config::names_server`]).
///
/// # Errors
/// See [`load`].
pub fn load_client(path: &Path) -> Result<Config, ConfigErrors> {
    open(path, parse_client)
}

/// Like [`load_client`] for `status --all`, which does not need `cluster`.
///
/// # Errors
/// See [`load`].
pub fn load_fleet(path: &Path) -> Result<Config, ConfigErrors> {
    open(path, |text, file_name, env| read(text, file_name, env, Program::Fleet).map(build::build))
}

/// Reads the file at `path` for the router.
///
/// # Errors
/// As [`load`].
pub fn load_router(path: &Path) -> Result<Router, ConfigErrors> {
    open(path, parse_router)
}

fn open<T>(
    path: &Path,
    parse: impl Fn(&str, &str, value::Environment<'_>) -> Result<T, ConfigErrors>,
) -> Result<T, ConfigErrors> {
    let file = path.display().to_string();
    match std::fs::read_to_string(path) {
        Ok(text) => parse(&text, &file, &|name| std::env::var(name).ok()),
        Err(e) => {
            let hint = "run 'mysql-ha-agent init' or copy agent.yaml.example; if the file exists, check its \
                permissions and --config";
            Err(ConfigErrors::of_file(&file, None, format!("cannot be read: {e}"), hint))
        }
    }
}

/// Parses `text`. Errors refer to it as `file_name`, and `env` looks up environment variables.
///
/// The only other inputs are password files and, for omitted keys, the host name and MySQL's default socket paths.
///
/// # Errors
/// All [`ConfigErrors`] in the text.
pub fn parse(text: &str, file_name: &str, env: &dyn Fn(&str) -> Option<String>) -> Result<Config, ConfigErrors> {
    read(text, file_name, env, Program::Agent).map(build::build)
}

fn parse_client(text: &str, file_name: &str, env: value::Environment<'_>) -> Result<Config, ConfigErrors> {
    read(text, file_name, env, Program::Client).map(build::build)
}

fn parse_router(text: &str, file_name: &str, env: value::Environment<'_>) -> Result<Router, ConfigErrors> {
    read(text, file_name, env, Program::Router).map(|values| build::router(&values))
}

fn read(text: &str, file_name: &str, env: value::Environment<'_>, program: Program) -> Result<Values, ConfigErrors> {
    let document = Document::parse(text).map_err(|(line, what)| {
        let hint = "check this line and the previous one for tabs or a missing colon or quote";
        ConfigErrors::of_file(file_name, line, format!("invalid YAML: {what}"), hint)
    })?;
    if matches!(document.root, Node::Null) {
        let hint = "copy agent.yaml.example and edit it";
        return Err(ConfigErrors::of_file(file_name, None, "is empty: no key is set".into(), hint));
    }
    if !matches!(document.root, Node::Map(_)) {
        let what = format!("expected a mapping, found {}", document.root.kind());
        return Err(ConfigErrors::of_file(file_name, Some(1), what, "write keys and values as in agent.yaml.example"));
    }
    let mut reader = Reader::read(&document, env, program);
    cross_checks::check(&mut reader);
    let Reader { values, errors, .. } = reader;
    if errors.is_empty() { Ok(values) } else { Err(ConfigErrors::new(file_name, errors)) }
}

/// The keys that differ in a reloaded file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Differences {
    /// Keys whose change takes effect.
    pub applied: Vec<String>,
    /// Keys whose change needs a restart.
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Returns whether the file configures a local server. If not, `mysql` and `failover.durability` are meaningless.
    /// Only [`load_client`] accepts such a file.
    pub fn names_server(&self) -> bool {
        // Validation rejects an empty user, so only the placeholder is empty.
        !self.mysql.user.is_empty()
    }

    /// Returns the possible socket paths, or none if the file sets the endpoint. The right path cannot be detected
    /// while mysqld is down.
    pub fn usual_sockets(&self) -> &'static [&'static str] {
        let is_detected = self.values.detected.contains("mysql.socket");
        if is_detected && matches!(self.mysql.endpoint, Endpoint::Socket(_)) { &cross_checks::SOCKETS } else { &[] }
    }

    /// Returns the lease timing for the `granted` session timeout. Pass the requested one before connecting.
    pub fn timing(&self, granted: Duration) -> Timing {
        let failsafe = self.failover.failsafe && self.failover.durability == DurabilityMode::Lossless;
        Timing {
            session_timeout: granted,
            renew_interval: self.zookeeper.renew_interval,
            op_timeout: self.zookeeper.op_timeout,
            fencing_budget: self.fencing.budget,
            failsafe_heartbeat: failsafe.then_some((self.heartbeat.interval, self.heartbeat.timeout)),
        }
    }

    /// Returns the failsafe window: how long an acknowledged heartbeat keeps a primary writable without ZooKeeper.
    /// `None` if no window fits the `granted` session timeout.
    pub fn failsafe_window(&self, granted: Duration) -> Option<Duration> {
        timing::failsafe_window(granted, self.heartbeat.interval, self.heartbeat.timeout, self.fencing.budget)
    }

    /// Returns the effective configuration as YAML, including defaults. Inline secrets appear as `***`, and others as
    /// the name of their file or variable.
    pub fn masked_yaml(&self) -> String {
        serde_yaml::to_string(&self.masked()).unwrap_or_else(|e| format!("# cannot be shown: {e}\n"))
    }

    /// Returns the masked configuration as a tree, for `--json`.
    pub fn masked(&self) -> impl serde::Serialize + use<> {
        let mut root = serde_yaml::Mapping::new();
        for key in KEYS {
            let is_tag = key.path == keys::TAGS;
            let entries = self.values.by_path.iter().filter(|(path, _)| match path.strip_prefix("tags.") {
                Some(_) => is_tag,
                None => path.as_str() == key.path,
            });
            for (path, value) in entries {
                insert(&mut root, &nesting(path), value.to_yaml());
            }
        }
        root
    }

    /// Returns the keys that differ in `new`, grouped by whether a reload applies them.
    pub fn reload_differences(&self, new: &Config) -> Differences {
        let mut differences = Differences::default();
        let all = self.values.by_path.keys().chain(new.values.by_path.keys());
        for path in all.collect::<BTreeSet<_>>() {
            let Some(key) = keys::find(path) else { continue };
            let is_detected = |config: &Config| config.values.detected.contains(key.path);
            let same = self.values.by_path.get(path) == new.values.by_path.get(path);
            if same || (is_detected(self) && is_detected(new)) {
                continue;
            }
            match self.reload_applies(new, path) {
                true => differences.applied.push(path.clone()),
                false => differences.needs_restart.push(path.clone()),
            }
        }
        differences
    }

    fn reload_applies(&self, new: &Config, path: &str) -> bool {
        if !ROTATED.iter().any(|prefix| path.starts_with(prefix)) {
            return keys::find(path).is_some_and(|key| key.on_reload == OnReload::Applied);
        }
        // A password must stay with its user.
        let is_same = |key: &&str| self.values.by_path.get(*key) == new.values.by_path.get(*key);
        self.rotation != new.rotation
            && ["zookeeper.auth.user", "mysql.user", "mysql.replication.user"].iter().all(is_same)
    }

    /// Returns this configuration with the reloadable keys taken from `new`.
    pub fn reloaded(&self, new: &Config) -> Config {
        let applied = |path: &str| self.reload_applies(new, path);
        let mut values = self.values.clone();
        values.by_path.retain(|path, _| !applied(path));
        let reloadable = new.values.by_path.iter().filter(|(path, _)| applied(path));
        values.by_path.extend(reloadable.map(|(path, value)| (path.clone(), value.clone())));
        build::build(values)
    }

    /// Returns the `password_env` variable names, which child processes should not inherit.
    pub fn secret_variables(&self) -> Vec<String> {
        let secrets = [&self.mysql.password, &self.mysql.replication.password];
        let all = secrets.into_iter().chain(self.zookeeper.auth.iter().flat_map(sections::Auth::passwords));
        let variable = |secret: &Secret| match secret.origin() {
            SecretOrigin::Environment(variable) => Some(variable.clone()),
            SecretOrigin::Inline | SecretOrigin::File(_) => None,
        };
        all.filter_map(variable).collect()
    }
}

/// Splits a dotted key into the names of its nested maps. Tag names can contain dots.
pub(crate) fn nesting(key: &str) -> Vec<&str> {
    key.strip_prefix("tags.").map_or_else(|| key.split('.').collect(), |tag| vec!["tags", tag])
}

/// Puts `value` at a path of nested maps.
pub(crate) fn insert(map: &mut serde_yaml::Mapping, path: &[&str], value: serde_yaml::Value) {
    let Some((first, rest)) = path.split_first() else { return };
    if rest.is_empty() {
        map.insert((*first).into(), value);
        return;
    }
    let child = map.entry((*first).into()).or_insert_with(|| serde_yaml::Mapping::new().into());
    if let serde_yaml::Value::Mapping(child) = child {
        insert(child, rest, value);
    }
}
