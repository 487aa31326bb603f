//! Tests that parse complete configuration files.

mod client;
mod complete;
mod errors;
mod example;
mod secrets;

use super::{Config, ConfigErrors, parse};

/// A minimal valid file.
pub(super) const MINIMAL: &str = "\
cluster: orders
name: db1
zookeeper:
  hosts: [zk1:2181, zk2:2181]
mysql:
  user: agent
  password: hunter2
  advertise: db1:3306
  replication:
    user: repl
    password: hunter3
failover:
  durability: lossless
";

/// Parses `text` as `agent.yaml`, with only `SET=from-env` in the environment.
pub(super) fn read(text: &str) -> Result<Config, ConfigErrors> {
    parse(text, "agent.yaml", &|name| {
        (name == "SET").then(|| "from-env".to_owned())
    })
}

/// [`MINIMAL`] with one line replaced by others.
pub(super) fn minimal_with(line: &str, others: &str) -> String {
    assert!(MINIMAL.contains(line), "{line}");
    MINIMAL.replacen(line, others, 1)
}

/// Parses [`MINIMAL`] followed by `lines`.
pub(crate) fn config_with(lines: &str) -> Config {
    read(&format!("{MINIMAL}{lines}")).unwrap_or_else(|errors| panic!("{errors}"))
}
