//! Parses `agent.yaml` into a validated [`Config`], or reports all of its errors at once.
//!
//! This module also provides the data for `config show` and reloads. It never acts on the values: it makes no
//! connections, and opens only `agent.yaml` and password files.
//!
//! | Step | Modules |
//! | --- | --- |
//! | Parse YAML, keeping duplicates and line numbers | `document` |
//! | Deserialize the tagged structs in `sections` | `reader`, with `value`, `rule` and `secret` |
//! | Validate across keys, and fill in passwords and detected defaults | `validate` |

mod address;
mod document;
mod error;
pub(crate) mod keys;
mod reader;
mod reload;
mod rule;
mod secret;
pub(crate) mod sections;
#[cfg(test)]
pub(crate) mod tests;
mod validate;
mod value;

use std::path::Path;
use std::time::Duration;

pub use address::{AddressError, HostPort};
pub use error::{ConfigError, ConfigErrors};
pub use reload::Differences;
pub use secret::{Secret, SecretOrigin};
pub use sections::Config;
pub use validate::Program;

use crate::input::yaml;
use document::Node;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::DurabilityMode;
use mysql_ha_core::model::timing::{self, Timing};
use reader::Reader;
use secret::Environment;

/// The default for `--config`.
pub const DEFAULT_PATH: &str = "/etc/mysql-ha-agent/agent.yaml";

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The shortest request timeout for the ZooKeeper ensemble of a linked cluster.
const MIN_REMOTE_OP_TIMEOUT: Duration = Duration::from_secs(2);
/// The session timeout for that ensemble, as a multiple of the request timeout.
const REMOTE_SESSION_FACTOR: u32 = 5;

/// Reads the file at `path`.
///
/// # Errors
/// All [`ConfigErrors`] of an invalid or unreadable file. Callers exit with code 2, or keep the old values on a reload.
pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
    load_as(path, Program::Agent)
}

/// Reads the file at `path`, and requires only the keys that `program` needs.
///
/// # Errors
/// See [`load`].
pub fn load_as(path: &Path, program: Program) -> Result<Config, ConfigErrors> {
    let file = path.display().to_string();
    let text = yaml::read(path).map_err(|error| {
        let hint = "run 'mysql-ha-agent init' or copy agent.yaml.example; if the file exists, check its \
            permissions and --config";
        ConfigErrors::of_file(&file, None, &format!("cannot be read: {error}"), hint)
    })?;

    read(&text, &file, &|name| std::env::var(name).ok(), program)
}

/// Parses `text`. Errors refer to it as `file_name`, and `env` looks up environment variables.
///
/// The only other inputs are password files and, for omitted keys, the host name and MySQL's default socket paths.
///
/// # Errors
/// All [`ConfigErrors`] in the text.
pub fn parse(text: &str, file_name: &str, env: &dyn Fn(&str) -> Option<String>) -> Result<Config, ConfigErrors> {
    read(text, file_name, env, Program::Agent)
}

/// Parses `text`, and validates it for `program`.
fn read(text: &str, file_name: &str, env: Environment<'_>, program: Program) -> Result<Config, ConfigErrors> {
    let too_large = |limit: String| ConfigErrors::of_file(file_name, None, &limit, "check that this is the right file");
    yaml::check(text).map_err(too_large)?;

    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    let root: Node<'_> = serde_yaml::from_str(text).map_err(|error| syntax_error(file_name, &error))?;

    let hint = "copy agent.yaml.example and edit it";
    if root.value.is_null() {
        return Err(ConfigErrors::of_file(file_name, None, "is empty: no key is set", hint));
    }
    if !root.value.is_mapping() {
        let what = format!("expected a mapping, found {}", value::kind(&root.value));
        return Err(ConfigErrors::of_file(file_name, Some(1), &what, hint));
    }

    let (mut reader, mut config) = Reader::read(text, &root, env);
    validate::validate(&mut config, &mut reader, program);
    if reader.errors.is_empty() {
        Ok(config)
    } else {
        Err(ConfigErrors::new(file_name, reader.errors))
    }
}

/// Describes invalid YAML without revealing a value.
fn syntax_error(file_name: &str, error: &serde_yaml::Error) -> ConfigErrors {
    // Serde quotes a value that does not fit its tag. That may be a password.
    let message = error.to_string();
    let quotes_a_value = message.contains("string \"");
    let what = if quotes_a_value {
        "a value does not match its `!!` tag"
    } else {
        &message
    };

    let line = error.location().map(|location| location.line());
    let hint = "check this line and the previous one for tabs or a missing colon or quote";
    ConfigErrors::of_file(file_name, line, &format!("invalid YAML: {what}"), hint)
}

impl Config {
    /// Returns whether the file configures a local server. If not, `mysql` and `failover.durability` are meaningless.
    /// [`load`] rejects such a file.
    pub fn names_server(&self) -> bool {
        // Validation rejects an empty user, so only the placeholder is empty.
        !self.mysql.user.is_empty()
    }

    /// Checks that the owner has chosen between waiting and degrading, if a failover would leave too few of the
    /// cluster's `replicas` to commit.
    ///
    /// # Errors
    /// `degrade.allow_times` is omitted. The hints have both choices, and `set` names the place for them.
    pub(crate) fn check_degrading_is_chosen(&self, replicas: usize, set: &str) -> Result<(), Message> {
        let required = usize::try_from(self.failover.sync_replicas).unwrap_or(usize::MAX);
        let is_lossless = self.failover.durability == DurabilityMode::Lossless;
        if !is_lossless || replicas == 0 || replicas > required || self.degrade.is_chosen {
            return Ok(());
        }

        let problem = format!(
            "with {} servers, too few replicas are left to acknowledge commits while one is down; choose what \
             happens then",
            replicas + 1
        );
        Err(Message::new(problem)
            .with_hint(format!("{set}0 makes writes wait, and loses none"))
            .with_hint(format!(
                "{set}10 lets writes go on, with their only copy on the primary"
            )))
    }

    /// Returns the possible socket paths, or none if the file sets the endpoint. The right path cannot be detected
    /// while mysqld is down.
    pub fn usual_sockets(&self) -> &'static [&'static str] {
        if self.detected.contains("mysql.socket") && self.mysql.socket.is_some() {
            &validate::SOCKETS
        } else {
            &[]
        }
    }

    /// Returns the configuration with which to reach the cluster at the other end of a link. It has our secrets and
    /// `zookeeper.root`. Invalid `hosts` are left out.
    pub fn of_cluster(&self, name: &str, hosts: &[String]) -> Self {
        let mut other = self.clone();
        other.cluster = name.to_owned();
        other.zookeeper.hosts = hosts.iter().filter_map(|host| host.parse().ok()).collect();

        // That ensemble is further away than ours, and no lease depends on the session.
        other.zookeeper.op_timeout = self.zookeeper.op_timeout.max(MIN_REMOTE_OP_TIMEOUT);
        other.zookeeper.session_timeout = other.zookeeper.op_timeout * REMOTE_SESSION_FACTOR;
        other
    }

    /// Returns whether the failsafe is enabled, and the durability allows it.
    pub fn has_failsafe(&self) -> bool {
        self.failover.failsafe && self.failover.durability == DurabilityMode::Lossless
    }

    /// Returns the lease timing for the `granted` session timeout. Pass the requested one before connecting.
    pub fn timing(&self, granted: Duration) -> Timing {
        Timing {
            session_timeout: granted,
            renew_interval: self.zookeeper.renew_interval,
            op_timeout: self.zookeeper.op_timeout,
            fencing_budget: self.fencing.budget,
            failsafe_heartbeat: self
                .has_failsafe()
                .then_some((self.heartbeat.interval, self.heartbeat.timeout)),
        }
    }

    /// Returns the failsafe window: how long an acknowledged heartbeat keeps a primary writable without ZooKeeper.
    /// `None` if no window fits the `granted` session timeout.
    pub fn failsafe_window(&self, granted: Duration) -> Option<Duration> {
        timing::failsafe_window(
            granted,
            self.heartbeat.interval,
            self.heartbeat.timeout,
            self.fencing.budget,
        )
    }

    /// Returns the effective configuration as YAML, including defaults. Inline secrets appear as `***`, and others as
    /// the name of their file or variable.
    pub fn masked_yaml(&self) -> String {
        serde_yaml::to_string(&self.masked()).unwrap_or_else(|e| format!("# cannot be shown: {e}\n"))
    }

    /// Returns the masked configuration as a tree, for `--json`.
    pub fn masked(&self) -> impl serde::Serialize + use<> {
        let mut root = serde_yaml::Mapping::new();
        for (key, value) in keys::entries(self) {
            if !value.is_null() {
                keys::insert(&mut root, &key, value);
            }
        }
        root
    }

    /// Returns the `password_env` variable names, which child processes should not inherit.
    pub fn secret_variables(&self) -> Vec<String> {
        let variable = |secret: &Secret| match secret.origin() {
            SecretOrigin::Environment(variable) => Some(variable.clone()),
            SecretOrigin::Inline | SecretOrigin::File(_) => None,
        };
        self.secrets().into_values().filter_map(variable).collect()
    }
}
