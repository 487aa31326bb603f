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
        let (mut next, new) = (self.clone(), new.clone());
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

fn changed_keys(old: &Config, new: &Config) -> Vec<String> {
    let [before, after]: [BTreeMap<String, Value>; 2] = [old, new].map(|it| keys::entries(it).into_iter().collect());
    let (old_secrets, new_secrets) = (old.secrets(), new.secrets());
    let differs = |key: &&String| before.get(*key) != after.get(*key) || old_secrets.get(*key) != new_secrets.get(*key);
    let is_detected = |key: &String| old.detected.contains(key) && new.detected.contains(key);
    let all: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    all.into_iter()
        .filter(differs)
        .filter(|key| !is_detected(key))
        .cloned()
        .collect()
}
