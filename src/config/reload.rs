//! Which keys a reload (SIGHUP) applies.

use std::collections::{BTreeMap, BTreeSet};

use serde_yaml::Value;

use super::keys;
use super::sections::Config;

/// The keys that differ in a reloaded file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Differences {
    /// Keys whose change takes effect.
    pub applied: Vec<String>,
    /// Keys whose change needs a restart.
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Returns this configuration with the reloadable keys taken from `new`. `agent.yaml.example` marks them.
    pub fn reloaded(&self, new: &Config) -> Config {
        let is_rotation = self.rotation() != new.rotation() && self.users() == new.users();
        let new = new.clone();

        let mut next = self.clone();
        next.mysql.tls.extra_names = new.mysql.tls.extra_names;
        next.failover.durability = new.failover.durability;
        next.failover.sync_replicas = new.failover.sync_replicas;
        next.failover.priority = new.failover.priority;
        next.failover.max_lag = new.failover.max_lag;
        next.failover.catch_up_timeout = new.failover.catch_up_timeout;
        next.failover.accepted_differences = new.failover.accepted_differences;
        next.replica = new.replica;
        next.switchover = new.switchover;
        next.flow_control = new.flow_control;
        next.degrade = new.degrade;
        next.fencing.kill_connections = new.fencing.kill_connections;
        next.verify = new.verify;
        next.hooks = new.hooks;
        next.http = new.http;
        next.tags = new.tags;

        // These change together, and only after `rotate` has tested them. A password must stay with its user.
        if is_rotation {
            next.rotation = new.rotation;
            next.zookeeper.auth.password = new.zookeeper.auth.password;
            next.zookeeper.auth.second_password = new.zookeeper.auth.second_password;
            next.mysql.password = new.mysql.password;
            next.mysql.replication.password = new.mysql.replication.password;
            next.mysql.tls.files.ca_file = new.mysql.tls.files.ca_file;
            next.mysql.replication.tls = new.mysql.replication.tls;
        }
        next
    }

    fn users(&self) -> [&str; 3] {
        [
            &self.zookeeper.auth.user,
            &self.mysql.user,
            &self.mysql.replication.user,
        ]
    }

    /// Returns the keys that differ in `new`, grouped by whether a reload applies them.
    pub fn reload_differences(&self, new: &Config) -> Differences {
        let next = self.reloaded(new);
        Differences {
            applied: changed_keys(self, &next),
            needs_restart: changed_keys(&next, new),
        }
    }
}

/// Returns the keys whose values differ, sorted. Ignores a key whose value is detected in both configurations.
fn changed_keys(old: &Config, new: &Config) -> Vec<String> {
    let old_values: BTreeMap<String, Value> = keys::entries(old).into_iter().collect();
    let new_values: BTreeMap<String, Value> = keys::entries(new).into_iter().collect();
    let all_keys: BTreeSet<&String> = old_values.keys().chain(new_values.keys()).collect();

    // Secrets are masked in those values, so they are compared separately.
    let old_secrets = old.secrets();
    let new_secrets = new.secrets();

    let mut changed = Vec::new();
    for key in all_keys {
        let differs = old_values.get(key) != new_values.get(key) || old_secrets.get(key) != new_secrets.get(key);
        let is_detected = old.detected.contains(key) && new.detected.contains(key);
        if differs && !is_detected {
            changed.push(key.clone());
        }
    }
    changed
}
