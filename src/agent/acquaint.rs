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
use crate::model::snapshot::Ensemble;
use crate::mysql::connect::Place;
use crate::mysql::fault::Fault;

/// Maximum wait between rounds. An unnoticed restart clears a server's cache.
const AGAIN: Duration = Duration::from_secs(30);
/// Delay before a round, so that it does not compete with a role change for CPU.
const REST: Duration = Duration::from_secs(1);
/// Timeout for one login.
const LOGIN: Duration = Duration::from_secs(2);

/// Logs in to the other members with the replication account, periodically and after each `topology` change.
pub async fn acquaint(config: Config, mut ensemble: watch::Receiver<Arc<Ensemble>>) {
    if config.mysql.replication.tls == Some(true) && config.mysql.tls.is_none() {
        // The account may require TLS, but no CA is configured.
        return;
    }
    let mut refused = BTreeSet::new();
    let mut seen = None;
    loop {
        let changed = ensemble.wait_for(|ensemble| ensemble.topology.here().map(|topology| topology.version) != seen);
        // A timeout also starts a round.
        let _ = timeout(AGAIN, changed).await;
        sleep(REST).await;
        let view = ensemble.borrow().clone();
        let Some(topology) = view.topology.here() else { continue };
        seen = Some(topology.version);
        if topology.record.primary.is_none() {
            continue;
        }
        for (other, member) in topology.record.members.iter().filter(|(other, _)| **other != config.name) {
            match login(&member.address, &config).await {
                Ok(()) => drop(refused.remove(other)),
                Err(fault @ Fault::RefusedPassword { .. }) => {
                    if refused.insert(other.clone()) {
                        warn!(event = "replication_account", server = %other, error = %fault,
                            "{other} rejects this server's replication account");
                    }
                }
                Err(fault) => debug!(error = %fault, "cannot test the replication account"),
            }
        }
    }
}

async fn login(address: &str, config: &Config) -> Result<(), Fault> {
    let Ok(place) = Place::tcp(address) else { return Ok(()) };
    let replication = &config.mysql.replication;
    let target = account(config, place, &replication.user, &replication.password);
    target.try_login(LOGIN).await
}
