//! Fingerprints of the secrets that the running agent and guard have loaded. A login cannot show which password they
//! use, because an account with two accepts either.
//!
//! The agents' records may be readable by anyone, so each fingerprint is keyed with a ZooKeeper password. It therefore
//! also shows that the agent has that password.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2::{PBKDF2_HMAC_SHA256, derive};

use crate::config::Config;
use mysql_ha_core::model::records::AgentRecord;

/// An agent publishes this among its fingerprints if both `mysql.tls` and `mysql.replication.tls` are on.
pub(crate) const TLS: &str = "tls";
/// Replaces the user name in the guard's fingerprints.
const GUARD: &str = "";
/// 5000 hash iterations, as many as MySQL's own password hashes have.
const ROUNDS: NonZeroU32 = NonZeroU32::MIN.saturating_add(4999);

/// Returns the fingerprint of a MySQL login under the ZooKeeper password `key`.
pub(crate) fn keyed(config: &Config, key: &str, user: &str, password: &str) -> String {
    let secret = format!("{key}\0{user}\0{password}");
    let salt = config.cluster.as_bytes();

    let mut hash = [0; 4];
    derive(PBKDF2_HMAC_SHA256, ROUNDS, salt, secret.as_bytes(), &mut hash);
    format!("{:08x}", u32::from_be_bytes(hash))
}

/// Returns one fingerprint of a MySQL login per ZooKeeper password. Without such a password, the key is empty.
fn of_login(config: &Config, user: &str, password: &str) -> Vec<String> {
    match config.zookeeper.auth() {
        Some(auth) => auth
            .passwords()
            .map(|key| keyed(config, key.reveal(), user, password))
            .collect(),
        None => vec![keyed(config, "", user, password)],
    }
}

/// Returns the fingerprints that an agent with this configuration publishes.
pub(crate) fn of_agent(config: &Config) -> BTreeSet<String> {
    let mysql = &config.mysql;
    let replication = &mysql.replication;

    let mut fingerprints = BTreeSet::new();
    fingerprints.extend(of_login(config, &mysql.user, mysql.password.reveal()));
    fingerprints.extend(of_login(config, &replication.user, replication.password.reveal()));
    if mysql.tls().is_some() && replication.tls == Some(true) {
        fingerprints.insert(TLS.to_owned());
    }
    fingerprints
}

/// Returns the fingerprints of a guard with this configuration, separated by spaces. Its agent publishes them.
pub(crate) fn of_guard(config: &Config) -> String {
    of_login(config, GUARD, config.mysql.password.reveal()).join(" ")
}

/// Returns whether the host of `agent` logs in as `user`.
pub(crate) fn has_user(config: &Config, agent: &AgentRecord, user: &str) -> bool {
    user == config.mysql.user || agent.replication_user == user
}

/// Returns whether `agent` shows that it has loaded this login.
pub(crate) fn agent_uses(config: &Config, agent: &AgentRecord, user: &str, password: &str) -> bool {
    of_login(config, user, password)
        .iter()
        .any(|fingerprint| agent.fingerprints.contains(fingerprint))
}

/// Returns whether the agent or its guard may be locked out if `user` keeps only `password`. A replication channel
/// cannot be locked out: if its login is rejected, the agent gives it the password that the agent has loaded.
pub(crate) fn needs_another(config: &Config, agent: &AgentRecord, user: &str, password: &str) -> bool {
    if !has_user(config, agent, user) {
        return false;
    }
    if !agent_uses(config, agent, user, password) {
        return true;
    }

    let guard_may_use_account = user == config.mysql.user && agent.guard != Some(false);
    guard_may_use_account && !agent_uses(config, agent, GUARD, password)
}
