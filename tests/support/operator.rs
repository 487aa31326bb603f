//! Manual recovery procedures that the agent leaves to an operator.

use std::time::Duration;

use super::checks::wait_for;
use super::cluster::Cluster;
use super::host::Kind;
use super::network::MYSQL_PORT;

impl Cluster {
    /// Commits an empty transaction on `primary` for each errant GTID of `old`, so that it can rejoin. Returns the
    /// count.
    pub async fn inject_empty_transactions(&self, old: &str, primary: &str) -> usize {
        let primary = self.host(primary);
        let of_primary: String = primary.value("SELECT @@global.gtid_executed").await;
        let extra: String = self
            .host(old)
            .value(&format!("SELECT GTID_SUBTRACT(@@global.gtid_executed, '{of_primary}')"))
            .await;
        let all = single_gtids(&extra);
        for gtid in &all {
            let named = format!("SET gtid_next = '{gtid}'");
            primary
                .execute(&[&named, "BEGIN", "COMMIT", "SET gtid_next = AUTOMATIC"])
                .await;
        }
        all.len()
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
const CLONE: Duration = Duration::from_secs(60);

impl Cluster {
    /// Replaces the data of `host` with a clone of `primary`. mysqld then exits, and the caller must restart it.
    ///
    /// CLONE fails under `super_read_only` (seen on 9.7), so this leaves only `read_only` set. The host's agent and
    /// guard must be stopped, or they would fence the server.
    pub async fn rebuild(&self, host: &str, primary: &str) -> Result<(), String> {
        use mysql_async::prelude::Queryable;
        let (host, donor) = (self.host(host), format!("{}:{MYSQL_PORT}", self.host(primary).address));
        let mut conn = host.connect(false).await?;
        let copy = async {
            conn.query_drop("SET GLOBAL super_read_only = OFF").await?;
            conn.query_drop(format!("SET GLOBAL clone_valid_donor_list = '{donor}'"))
                .await?;
            conn.query_drop(format!(
                "CLONE INSTANCE FROM 'agent'@'{}':{MYSQL_PORT} IDENTIFIED BY 'agent-secret'",
                self.host(primary).address
            ))
            .await
        };
        // Error 3707: the clone succeeded, but mysqld has no supervisor to restart it.
        const SHUT_DOWN: u16 = 3707;
        match tokio::time::timeout(CLONE, copy).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(mysql_async::Error::Server(error))) if error.code == SHUT_DOWN => Ok(()),
            Ok(Err(error)) => Err(format!("cloning {primary} to {}: {error}", host.name)),
            Err(_) => Err(format!("cloning {primary} to {} took longer than {CLONE:?}", host.name)),
        }
    }
}

/// Expands a GTID set such as `uuid:1:5-7` into single GTIDs.
fn single_gtids(set: &str) -> Vec<String> {
    let mut all = Vec::new();
    for part in set.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let mut args = part.split(':');
        let uuid = args.next().unwrap_or_default();
        for interval in args {
            let (first, last) = interval.split_once('-').unwrap_or((interval, interval));
            let (first, last): (u64, u64) = (first.parse().expect("a number"), last.parse().expect("a number"));
            all.extend((first..=last).map(|number| format!("{uuid}:{number}")));
        }
    }
    all
}
