//! Manual recovery procedures that the agent leaves to an operator.

use std::time::Duration;

use mysql_async::prelude::Queryable;

use super::checks::wait_for;
use super::cluster::Cluster;
use super::host::Kind;
use super::network::MYSQL_PORT;

impl Cluster {
    /// Commits an empty transaction on `primary` for each errant GTID of `old`, so that it can rejoin. Returns the
    /// count.
    pub async fn inject_empty_transactions(&self, old: &str, primary: &str) -> usize {
        let primary = self.host(primary);
        let primary_executed: String = primary.value("SELECT @@global.gtid_executed").await;
        let errant: String = self
            .host(old)
            .value(&format!(
                "SELECT GTID_SUBTRACT(@@global.gtid_executed, '{primary_executed}')"
            ))
            .await;

        let gtids = single_gtids(&errant);
        for gtid in &gtids {
            let set_gtid_next = format!("SET gtid_next = '{gtid}'");
            primary
                .execute(&[&set_gtid_next, "BEGIN", "COMMIT", "SET gtid_next = AUTOMATIC"])
                .await;
        }
        gtids.len()
    }

    /// Waits until `old` is a replica of `primary`, calling `inject_empty_transactions` if it has diverged. Returns
    /// the number of errant transactions. Use [`Cluster::comes_back`] unless the test expects some.
    pub async fn rejoin_with_errant(&self, old: &str, primary: &str, limit: Duration) -> usize {
        let mut injected = 0;
        wait_for(&format!("{old} replicates from {primary}"), limit, async || {
            if !self.host(old).is_running(Kind::Mysqld) {
                self.start_mysqld(old).await;
            }

            let topology = self.tree.get("topology").await?.ok_or("there is no topology")?;
            if topology["primary"] == primary && topology["members"][old]["state"] == "READ" {
                return Ok(());
            }

            let agent = self
                .tree
                .get(&format!("agents/{old}"))
                .await?
                .ok_or("the agent is not registered")?;
            if topology["primary"] == primary && agent["reason"] == "diverged" {
                injected += self.inject_empty_transactions(old, primary).await;
            }
            Err(format!("{topology}; {agent}"))
        })
        .await;
        injected
    }
}

/// The timeout for cloning the primary.
const CLONE_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Replaces the data of `host` with a clone of `primary`. mysqld then exits, and the caller must restart it.
    ///
    /// CLONE fails under `super_read_only` (seen on 9.7), so this leaves only `read_only` set. The host's agent and
    /// guard must be stopped, or they would fence the server.
    pub async fn rebuild(&self, host: &str, primary: &str) -> Result<(), String> {
        let host = self.host(host);
        let donor_address = self.host(primary).address;
        let donor = format!("{donor_address}:{MYSQL_PORT}");
        let allow_donor = format!("SET GLOBAL clone_valid_donor_list = '{donor}'");
        let clone_instance =
            format!("CLONE INSTANCE FROM 'agent'@'{donor_address}':{MYSQL_PORT} IDENTIFIED BY 'agent-secret'");

        let mut conn = host.connect(false).await?;
        let cloning = async {
            conn.query_drop("SET GLOBAL super_read_only = OFF").await?;
            conn.query_drop(allow_donor).await?;
            conn.query_drop(clone_instance).await
        };

        // Error 3707: the clone succeeded, but mysqld has no supervisor to restart it.
        const SHUT_DOWN: u16 = 3707;
        match tokio::time::timeout(CLONE_TIMEOUT, cloning).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(mysql_async::Error::Server(error))) if error.code == SHUT_DOWN => Ok(()),
            Ok(Err(error)) => Err(format!("cloning {primary} to {}: {error}", host.name)),
            Err(_) => Err(format!(
                "cloning {primary} to {} took longer than {CLONE_TIMEOUT:?}",
                host.name
            )),
        }
    }
}

/// Expands a GTID set such as `uuid:1:5-7` into single GTIDs.
fn single_gtids(set: &str) -> Vec<String> {
    let mut gtids = Vec::new();
    for part in set.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let mut fields = part.split(':');
        let uuid = fields.next().unwrap_or_default();
        for interval in fields {
            let (first, last) = interval.split_once('-').unwrap_or((interval, interval));
            let first: u64 = first.parse().expect("a number");
            let last: u64 = last.parse().expect("a number");
            gtids.extend((first..=last).map(|number| format!("{uuid}:{number}")));
        }
    }
    gtids
}
