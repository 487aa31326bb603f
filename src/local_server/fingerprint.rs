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

/// Stands for `mysql.tls` together with `mysql.replication.tls`.
pub(crate) const TLS: &str = "tls";
/// Stands for the user in the guard's fingerprints.
const GUARD: &str = "";
/// As many as MySQL's own password hashes have.
const ROUNDS: NonZeroU32 = NonZeroU32::MIN.saturating_add(4999);

/// Returns the fingerprint of a MySQL login under the ZooKeeper password `key`.
pub(crate) fn keyed(config: &Config, key: &str, user: &str, password: &str) -> String {
    let (secret, mut hash) = (format!("{key}\0{user}\0{password}"), [0; 4]);
    derive(
        PBKDF2_HMAC_SHA256,
        ROUNDS,
        config.cluster.as_bytes(),
        secret.as_bytes(),
        &mut hash,
    );
    format!("{:08x}", u32::from_be_bytes(hash))
}

fn of_login(config: &Config, user: &str, password: &str) -> Vec<String> {
    match config.zookeeper.auth() {
        Some(auth) => auth
            .passwords()
            .map(|key| keyed(config, key.reveal(), user, password))
            .collect(),
        None => vec![keyed(config, "", user, password)],
    }
}

/// Returns what an agent with this configuration publishes.
pub(crate) fn of_agent(config: &Config) -> BTreeSet<String> {
    let (mysql, replication) = (&config.mysql, &config.mysql.replication);
    let mut all = BTreeSet::from_iter(of_login(config, &mysql.user, mysql.password.reveal()));
    all.extend(of_login(config, &replication.user, replication.password.reveal()));
    all.extend((mysql.tls().is_some() && replication.tls == Some(true)).then(|| TLS.to_owned()));
    all
}

/// Returns what a guard with this configuration has its agent publish.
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
        .any(|it| agent.fingerprints.contains(it))
}

/// Returns whether the agent or its guard may be locked out if `user` keeps only `password`. A replication channel
/// cannot be, because the agent gives a rejected one its own password.
pub(crate) fn needs_another(config: &Config, agent: &AgentRecord, user: &str, password: &str) -> bool {
    let has_guard = user == config.mysql.user && agent.guard != Some(false);
    let lacks = |user| !agent_uses(config, agent, user, password);
    has_user(config, agent, user) && (lacks(user) || (has_guard && lacks(GUARD)))
}
