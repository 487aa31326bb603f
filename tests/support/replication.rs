//! Sets up and inspects a test cluster's replication directly, without the agents.

use std::sync::Arc;

use super::checks::wait_for;
use super::cluster::{Cluster, START_TIMEOUT, answer_unless_exited};
use super::host::Host;
use super::network::MYSQL_PORT;

impl Cluster {
    /// Sets up replication from db1 and semi-sync, and makes the replicas read-only.
    pub(super) async fn set_up_replication(&self) {
        let primary = &self.hosts[0].name;
        self.on_each(async |cluster, host| {
            if cluster.options.semi_sync {
                cluster.acknowledge(&host.name).await;
            }
            if cluster.options.replicate && host.name != *primary {
                host.execute(&["SET GLOBAL super_read_only = ON"]).await;
                cluster.follow(&host.name, primary).await;
                cluster.wait_for_replica(&host.name, primary).await;
            }
        })
        .await;

        // This comes last, so that no commit can wait for a replica that is not there yet.
        if self.options.semi_sync && self.options.replicate {
            self.wait_for_acknowledgements(primary).await;
        }
    }

    /// Creates the per-host replication accounts on db1, from where they replicate.
    pub(super) async fn create_own_accounts(&self) {
        if !self.options.own_accounts {
            return;
        }

        for host in &self.hosts {
            let user = self.options.account(&host.name);
            let create = format!("CREATE USER {user} IDENTIFIED BY 'repl-secret'");
            let grant = format!("GRANT REPLICATION SLAVE, CONNECTION_ADMIN ON *.* TO {user}");
            self.hosts[0].execute(&[&create, &grant]).await;
        }
    }

    /// Enables source-side semi-sync with no timeout, until the next restart. Use it only on the primary: a replica's
    /// applier would block forever (seen on 9.7). Call [`Cluster::stop_waiting`] when demoting the server.
    pub async fn wait_for_acknowledgements(&self, host: &str) {
        self.host(host)
            .execute(&[
                "SET GLOBAL rpl_semi_sync_source_timeout = 4294967295",
                "SET GLOBAL rpl_semi_sync_source_wait_no_replica = ON",
                "SET GLOBAL rpl_semi_sync_source_enabled = ON",
            ])
            .await;
    }

    /// Undoes [`Cluster::wait_for_acknowledgements`]. Commits that wait return as if they had been acknowledged.
    pub async fn stop_waiting(&self, host: &str) {
        self.host(host)
            .execute(&["SET GLOBAL rpl_semi_sync_source_enabled = OFF"])
            .await;
    }

    /// Enables replica-side semi-sync until the next restart. It takes effect when the IO thread next starts.
    pub async fn acknowledge(&self, host: &str) {
        self.host(host)
            .execute(&["SET GLOBAL rpl_semi_sync_replica_enabled = ON"])
            .await;
    }

    /// Manually makes `host` replicate from `source`.
    pub async fn follow(&self, host: &str, source: &str) {
        let change = format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST='{}', SOURCE_PORT={MYSQL_PORT}, SOURCE_USER='repl', \
             SOURCE_PASSWORD='repl-secret', SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1{}",
            self.host(source).address,
            if self.options.secure { ", SOURCE_SSL=1" } else { "" },
        );
        self.host(host)
            .execute(&["STOP REPLICA", &change, "START REPLICA"])
            .await;
    }

    /// Waits until both replication threads of `host` run and its source is `source`.
    pub async fn wait_for_replica(&self, host: &str, source: &str) {
        let host = self.host(host);
        let source_address = self.host(source).address.to_string();

        let what = format!("{} replicates from {source}", host.name);
        wait_for(&what, START_TIMEOUT, async || {
            let channels = host.try_query::<ReplicaState>(REPLICA_STATE).await?;
            match channels.first() {
                Some(channel) if replicates_from(channel, &source_address) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// Returns the hosts that replicate from `primary` with both threads running.
    pub async fn replicas_of(&self, primary: &str) -> Vec<Arc<Host>> {
        let address = self.host(primary).address.to_string();

        let mut replicas = Vec::new();
        for host in self.hosts.iter().filter(|host| host.name != primary) {
            let query = async || host.try_query::<ReplicaState>(REPLICA_STATE).await;
            let channels = answer_unless_exited(host, query).await.unwrap_or_default();
            if channels.iter().any(|channel| replicates_from(channel, &address)) {
                replicas.push(Arc::clone(host));
            }
        }
        replicas
    }
}

/// Selects each channel's source, the states of its IO thread and its applier, and the last error of either.
/// A single-threaded applier, the default before 8.0.27, has no coordinator. Its error is in the workers' table.
const REPLICA_STATE: &str = "SELECT c.HOST, i.SERVICE_STATE, a.SERVICE_STATE, \
       CONCAT(i.LAST_ERROR_MESSAGE, COALESCE(o.LAST_ERROR_MESSAGE, w.LAST_ERROR_MESSAGE, '')) \
     FROM performance_schema.replication_connection_configuration c \
     JOIN performance_schema.replication_connection_status i USING (CHANNEL_NAME) \
     JOIN performance_schema.replication_applier_status a USING (CHANNEL_NAME) \
     LEFT JOIN performance_schema.replication_applier_status_by_coordinator o USING (CHANNEL_NAME) \
     LEFT JOIN performance_schema.replication_applier_status_by_worker w \
       ON w.CHANNEL_NAME = c.CHANNEL_NAME AND w.WORKER_ID = 0";

/// A row of [`REPLICA_STATE`].
type ReplicaState = (String, String, String, String);

/// Returns whether the channel's source is `address` and both of its threads run.
fn replicates_from(channel: &ReplicaState, address: &str) -> bool {
    let (source, io_thread, applier, _last_error) = channel;
    source == address && io_thread == "ON" && applier == "ON"
}
