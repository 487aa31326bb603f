//! Inspects a test cluster's ZooKeeper members with four-letter commands.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::checks::wait_for;
use super::cluster::{Cluster, START_TIMEOUT};
use super::host::{Host, Kind};
use super::network::ZOOKEEPER_PORT;

impl Cluster {
    /// Waits until every member of ZooKeeper serves.
    pub async fn wait_for_ensemble(&self) {
        wait_for("every ZooKeeper member serves", START_TIMEOUT, async || {
            for host in &self.members {
                let answer = self.four_letters(&host.name, "srvr").await?;
                if !answer.contains("Mode: ") {
                    return Err(format!("{}: {answer}", host.name));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Waits until the ensemble has a leader, and returns its host.
    pub async fn zookeeper_leader(&self) -> Arc<Host> {
        wait_for("the ensemble has a leader", START_TIMEOUT, async || {
            let mut responses = Vec::new();
            for host in self.members.iter().filter(|host| host.is_running(Kind::Zookeeper)) {
                let answer = self
                    .four_letters(&host.name, "srvr")
                    .await
                    .unwrap_or_else(|error| error);
                if answer.contains("Mode: leader") {
                    return Ok(Arc::clone(host));
                }
                responses.push(answer);
            }
            Err(format!("{responses:?}"))
        })
        .await
    }

    /// Returns the ZooKeeper members that `host` is connected to. Needs namespaces to tell clients apart by address.
    pub async fn members_used_by(&self, host: &str) -> Vec<String> {
        let client_prefix = format!("/{}:", self.host(host).address);
        let mut used = Vec::new();
        for member in &self.members {
            let answer = self.four_letters(&member.name, "cons").await.unwrap_or_default();
            if answer.lines().any(|line| line.trim().starts_with(&client_prefix)) {
                used.push(member.name.clone());
            }
        }
        used
    }

    /// Returns the paths of the ephemeral nodes that a ZooKeeper member knows. Fails unless the member is serving.
    pub async fn ephemerals(&self, host: &str, port: u16) -> Result<BTreeSet<String>, String> {
        let answer = self.four_letters_at(host, port, "dump").await?;
        // A member that is not serving yet also replies.
        if !answer.contains("ephemeral nodes dump") {
            return Err(answer);
        }

        let paths = answer.lines().map(str::trim).filter(|line| line.starts_with('/'));
        Ok(paths.map(String::from).collect())
    }

    /// Sends a four-letter command to a ZooKeeper member, and returns its answer. Fails if none arrives within 1 s.
    pub async fn four_letters(&self, host: &str, command: &str) -> Result<String, String> {
        self.four_letters_at(host, ZOOKEEPER_PORT, command).await
    }

    async fn four_letters_at(&self, host: &str, port: u16, command: &str) -> Result<String, String> {
        let address = (self.host(host).address, port);
        let exchange = async {
            let mut stream = tokio::net::TcpStream::connect(address).await?;
            stream.write_all(command.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            Ok::<_, std::io::Error>(answer)
        };

        match tokio::time::timeout(Duration::from_secs(1), exchange).await {
            Ok(answer) => answer.map_err(|error| format!("ZooKeeper on {host}: {error}")),
            Err(_) => Err(format!("ZooKeeper on {host}: no answer to {command} within 1 s")),
        }
    }
}
