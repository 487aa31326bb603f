//! Reads when the certificates of the ZooKeeper servers expire.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mysql_ha_topology::tls::probe;

use crate::config::sections::ZooKeeper;
use crate::local_server::target::files;
use crate::mysql::probe::certificate::Validity;
use mysql_ha_core::model::message::Message;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The validity of each server's certificate, by host. A server that does not answer keeps its last reading, because an
/// expired certificate fails the handshake.
#[derive(Debug, Default)]
pub(crate) struct Certificates(BTreeMap<String, Validity>);

impl Certificates {
    /// Asks every server. Does nothing without TLS.
    pub(crate) async fn read(&mut self, zookeeper: &ZooKeeper) {
        let Some(tls) = zookeeper.tls() else { return };
        let Ok(material) = files("zookeeper.tls", tls).current().await else {
            return;
        };

        let addresses = Vec::from_iter(zookeeper.hosts.iter().map(ToString::to_string));
        let answers = join_all(
            addresses
                .iter()
                .map(|address| probe::examine(address, &material, TIMEOUT)),
        )
        .await;
        for (address, answer) in zookeeper.hosts.iter().zip(answers) {
            if let Some(validity) = answer.and_then(|server| Validity::of_chain(&server.chain, &material.ca)) {
                self.0.insert(address.host.clone(), validity);
            }
        }
    }

    /// Returns the Unix time at which the first of them expires.
    pub(crate) fn expiry(&self) -> Option<i64> {
        self.0.values().map(|validity| validity.not_after).min()
    }

    /// Reports the certificates that should have been renewed by `now`.
    pub(crate) fn overdue(&self, now: i64) -> Option<Message> {
        let overdue = Vec::from_iter(self.0.iter().filter(|(_, validity)| validity.is_overdue(now)));
        let first = overdue.iter().map(|(_, validity)| **validity).min()?;
        let hosts = Vec::from_iter(overdue.iter().map(|(host, _)| host.as_str())).join(", ");

        let hint =
            "renew it; after 'init --ensemble', run 'mysql-ha-agent rotate --ensemble' there, one host at a time";
        Some(
            first
                .describe_expiry(&format!("ZooKeeper's certificate on {hosts}"), now)
                .with_hint(hint),
        )
    }
}
