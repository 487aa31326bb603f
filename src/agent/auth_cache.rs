//! Warms the authentication cache for this server's replication account on every possible source.
//!
//! An account's first login needs a full `caching_sha2_password` exchange (60 to 180 ms on a busy 9.7 server). Later
//! logins use the cache until the server restarts. A new primary's first write waits for a replica's acknowledgement,
//! and therefore for its login, so a cold cache slows the first switchover to each server. These logins also reveal a
//! rejected account before it is needed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::config::Config;
use crate::local::target::account;
use crate::model::snapshot::ClusterSnapshot;
use crate::mysql::connect::Location;
use crate::mysql::error::MysqlError;

/// Maximum wait between rounds. An unnoticed restart clears a server's cache.
const MAX_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a round, so that it does not compete with a role change for CPU.
const START_DELAY: Duration = Duration::from_secs(1);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Logs in to the other members with the replication account, periodically and after each `topology` change.
pub(super) async fn warm_auth_caches(config: Config, mut snapshot: watch::Receiver<Arc<ClusterSnapshot>>) {
    if config.mysql.replication.tls == Some(true) && config.mysql.tls.is_none() {
        // The account may require TLS, but no CA is configured.
        return;
    }
    let mut refused = BTreeSet::new();
    let mut last_version = None;
    loop {
        let changed =
            snapshot.wait_for(|snapshot| snapshot.topology.present().map(|topology| topology.version) != last_version);
        // A timeout also starts a round.
        let _ = timeout(MAX_INTERVAL, changed).await;
        sleep(START_DELAY).await;
        let view = snapshot.borrow().clone();
        let Some(topology) = view.topology.present() else { continue };
        last_version = Some(topology.version);
        if topology.record.primary.is_none() {
            continue;
        }
        for (other, member) in topology.record.members.iter().filter(|(other, _)| **other != config.name) {
            match login(&member.address, &config).await {
                Ok(()) => drop(refused.remove(other)),
                Err(error @ MysqlError::AccessDenied { .. }) => {
                    if refused.insert(other.clone()) {
                        warn!(event = "replication_account", server = %other, %error,
                            "{other} rejects this server's replication account");
                    }
                }
                Err(error) => debug!(%error, "cannot test the replication account"),
            }
        }
    }
}

async fn login(address: &str, config: &Config) -> Result<(), MysqlError> {
    let Ok(location) = Location::tcp(address) else { return Ok(()) };
    let replication = &config.mysql.replication;
    let target = account(config, location, &replication.user, &replication.password);
    target.try_login(LOGIN_TIMEOUT).await
}
