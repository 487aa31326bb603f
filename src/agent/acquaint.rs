//! Makes this server's replication account known to every server that it may have to follow.
//!
//! The first login of an account on a server is a full `caching_sha2_password` exchange (60 to 180 ms on a busy machine,
//! 9.7); all later ones are answered from the server's memory, until it restarts. The first write on a new primary waits
//! for the acknowledgement of a replica, and so for that replica's login: without this the first switch to each server is
//! the slow one. As a by-product a replication account that a server would refuse is reported before it is needed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::run::account;
use crate::config::Config;
use crate::core::view::Ensemble;
use crate::mysql::connect::Place;
use crate::mysql::fault::Fault;

/// How often at the least: a server that restarted unseen has forgotten the account.
const AGAIN: Duration = Duration::from_secs(30);
/// How long roles must have rested: a change of roles has better uses for the processors.
const REST: Duration = Duration::from_secs(1);
/// One login's limit.
const LOGIN: Duration = Duration::from_secs(2);

/// Logs in to the other members with this server's replication account, now and then and after each change of
/// `topology`. Runs until the program ends.
pub async fn acquaint(config: Config, mut ensemble: watch::Receiver<Arc<Ensemble>>) {
    if config.mysql.replication.tls == Some(true) && config.mysql.tls.is_none() {
        // The account may demand TLS, and there is no authority to speak it with.
        return;
    }
    let mut refused = BTreeSet::new();
    let mut seen = None;
    loop {
        let changed = ensemble.wait_for(|ensemble| ensemble.topology.here().map(|topology| topology.version) != seen);
        // The time's end is as good a reason as a change.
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
                        warn!(event = "replication_account", server = %other, %fault,
                            "{other} rejects this server's replication account");
                    }
                }
                Err(fault) => debug!(%fault, "cannot test the replication account"),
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
