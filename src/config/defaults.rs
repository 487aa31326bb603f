//! Default values, for `#[serde(default)]`, which takes only functions.

use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::address::HostPort;
use super::value::Listen;
use crate::model::records::DurabilityMode;

/// Returns a section in which every key has its default.
pub(super) fn section<T: DeserializeOwned>() -> T {
    serde_yaml::from_value(serde_yaml::Mapping::new().into()).expect("every key has a default or a placeholder")
}

pub(super) fn secs<const N: u64>() -> Duration {
    Duration::from_secs(N)
}

pub(super) fn millis<const N: u64>() -> Duration {
    Duration::from_millis(N)
}

pub(super) fn number<T: From<u16>, const N: u16>() -> T {
    T::from(N)
}

pub(super) fn yes() -> bool {
    true
}

pub(super) fn loopback<const PORT: u16>() -> Option<HostPort> {
    Some(HostPort { host: "127.0.0.1".to_owned(), port: PORT })
}

pub(super) fn listener<const PORT: u16>() -> Option<Listen> {
    loopback::<PORT>().map(Listen::Tcp)
}

pub(super) fn root() -> String {
    "/mysql-ha".to_owned()
}

pub(super) fn schema() -> String {
    "mysql_ha".to_owned()
}

pub(super) fn state_dir() -> PathBuf {
    "/var/lib/mysql-ha-agent".into()
}

pub(super) fn run_dir() -> PathBuf {
    "/run/mysql-ha-agent".into()
}

pub(super) fn router_state_dir() -> PathBuf {
    "/var/lib/mysql-ha-route".into()
}

pub(super) fn log_level() -> tracing::Level {
    tracing::Level::INFO
}

/// A placeholder: an agent must set `failover.durability`.
pub(super) fn durability() -> DurabilityMode {
    DurabilityMode::Lossless
}
