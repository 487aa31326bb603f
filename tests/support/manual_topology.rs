//! Two servers, db1 with a replica db2, and a `topology` that the test writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mysql_async::OptsBuilder;
use mysql_ha_client::{ActiveDsSelector, GroupDataSource, WatchOptions, ZkWatcher};
use serde_json::json;
use zookeeper_client::{Acls, CreateMode, Error};

use crate::{Cluster, ClusterOptions, Sandbox, wait_for};

/// The test timeout.
pub const LIMIT: Duration = Duration::from_secs(60);

pub struct ManualTopology {
    pub cluster: Cluster,
    epoch: AtomicU64,
}

/// The account of the applications.
pub fn app() -> OptsBuilder {
    OptsBuilder::default()
        .user(Some("app"))
        .pass(Some("app-secret"))
        .db_name(Some("app"))
}

/// How an application finds the cluster.
pub fn options(cluster: &Cluster) -> WatchOptions {
    WatchOptions::new(&cluster.options.name, &ensemble(cluster))
}

/// The members of the ensemble, `host:port,…`.
pub fn ensemble(cluster: &Cluster) -> String {
    cluster.ensemble().join(",")
}

impl ManualTopology {
    /// Starts both servers, and publishes db1 as the primary.
    pub async fn start(sandbox: &Sandbox) -> Self {
        Self::with(sandbox, Vec::new()).await
    }

    /// Starts both servers with the extra options in `mysqld`.
    pub async fn with(sandbox: &Sandbox, mysqld: Vec<String>) -> Self {
        let options = ClusterOptions {
            hosts: 2,
            semi_sync: false,
            mysqld,
            ..ClusterOptions::default()
        };
        let cluster = Cluster::start(sandbox, options).await;
        create_topology_node(&cluster).await;

        let manual = Self {
            cluster,
            epoch: AtomicU64::new(0),
        };
        manual.publish(["READ_WRITE", "READ"]).await;
        manual
    }

    /// Publishes the states of db1 and db2 under the next epoch, and returns that epoch.
    pub async fn publish(&self, states: [&'static str; 2]) -> u64 {
        let epoch = self.epoch.fetch_add(1, Ordering::Relaxed) + 1;
        self.publish_under(epoch, states).await;
        epoch
    }

    /// Publishes the states under the given epoch.
    pub async fn publish_under(&self, epoch: u64, states: [&'static str; 2]) {
        let member = |index: usize| {
            let host = &self.cluster.hosts[index];
            json!({
                "address": format!("{}:{}", host.address, crate::MYSQL_PORT),
                "server_uuid": host.name,
                "state": states[index],
            })
        };
        let primary = states
            .iter()
            .position(|state| state.contains("WRITE"))
            .map(|index| format!("db{}", index + 1));

        let topology = json!({
            "format": 1,
            "cluster": self.cluster.options.name,
            "epoch": epoch,
            "primary": primary,
            "since": "",
            "reason": "switchover",
            "members": {"db1": member(0), "db2": member(1)},
            "last_writer": null,
            "durability": {"mode": "async", "sync_replicas": 1},
        });
        self.cluster.tree.put("topology", &topology.to_string()).await;
    }

    /// Sets `closing` in `topology`, which tells clients to drain before a switchover.
    pub async fn start_draining(&self) {
        let mut topology = self
            .cluster
            .tree
            .get("topology")
            .await
            .expect("the read succeeds")
            .expect("the entry exists");
        topology["closing"] = json!(true);
        self.cluster.tree.put("topology", &topology.to_string()).await;
    }

    /// Returns a watcher that has seen the latest `topology`.
    pub async fn watcher(&self) -> ZkWatcher {
        let watcher = ZkWatcher::start(options(&self.cluster));
        self.followed(&watcher).await;
        watcher
    }

    /// Waits until the newest `topology` is in use.
    pub async fn followed(&self, watcher: &ZkWatcher) {
        wait_for("the newest topology is in use", LIMIT, async || {
            if watcher.epoch() != self.epoch.load(Ordering::Relaxed) {
                return Err(format!("{watcher:?}"));
            }
            Ok(())
        })
        .await;
    }

    /// Returns a data source that selects the primary.
    pub async fn primary(&self) -> GroupDataSource {
        GroupDataSource::new(&self.watcher().await, app(), ActiveDsSelector)
    }
}

/// Creates an empty `topology` and the nodes above it, unless they exist.
async fn create_topology_node(cluster: &Cluster) {
    let client = cluster.tree.client().await.expect("ZooKeeper can be reached");
    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());

    let mut path = String::new();
    for part in cluster.options.node().split('/').skip(1).chain(["topology"]) {
        path = format!("{path}/{part}");
        match client.create(&path, b"{}", &persistent).await {
            Ok(_) | Err(Error::NodeExists) => {}
            Err(error) => panic!("cannot create {path}: {error}"),
        }
    }
}
