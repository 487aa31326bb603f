//! Tests reads with real agents. db1 is the primary, and db2 to db4 are replicas.

use std::time::Duration;

use futures_util::FutureExt;
use mysql_async::Conn;
use mysql_ha_client::{
    DataSource, DsSelector, GroupDataSource, NamedDataSource, PoolOptions, ReadingDsSelector, RoutingDataSource,
    StateDataSource, ZkWatcher,
};
use serde_json::json;
use support::manual_topology::{LIMIT, app, options};
use support::{Cluster, Router, free, wait_for};

use super::router::{name, shows};

/// A custom selector that picks the replica with the most lag.
struct Furthest;

impl DsSelector for Furthest {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let replicas = among
            .iter()
            .copied()
            .filter(|server| server.is_readable() && !server.is_writable());
        replicas.max_by_key(|server| server.lag())
    }
}

/// The router and the library balance reads over the replicas. They skip a lagging one even if `topology` lists it as
/// readable.
pub(crate) async fn reads_are_spread_over_current_replicas(cluster: &Cluster) {
    let port = free();
    let router = cluster.start_router(json!({"max_lag": "5s", "reads": format!("127.0.0.1:{port}")}));
    let watcher = ZkWatcher::start(options(cluster).with_lag());
    let near = GroupDataSource::new(
        &watcher,
        app(),
        ReadingDsSelector::default().within(Duration::from_secs(5)),
    );
    let furthest = GroupDataSource::new(&watcher, app(), Furthest);
    let all = ["db2", "db3", "db4"];
    reads_go_to(&router, &near, &all).await;
    assert_eq!(three_from(&near).await, all);
    least_connections_is_preferred(&router, port).await;

    // Block db4's applier on the table that the scene's client writes to.
    let lock = cluster.host("db4").hold("LOCK TABLES app.t READ").await;
    reads_go_to(&router, &near, &all[..2]).await;
    let chosen = three_from(&near).await;
    assert!(!chosen.contains(&"db4".to_owned()), "{chosen:?}");
    assert_eq!(three_from(&furthest).await, ["db4"; 3]);
    drop(lock);
    reads_go_to(&router, &near, &all).await;
    waiting_reader_gets_a_replica_that_caught_up(cluster, &near, &all).await;
}

/// A waiting reader is woken when a replica catches up, although `topology` does not change.
async fn waiting_reader_gets_a_replica_that_caught_up(cluster: &Cluster, near: &GroupDataSource, replicas: &[&str]) {
    let mut locks = Vec::new();
    for replica in replicas {
        locks.push(cluster.host(replica).hold("LOCK TABLES app.t READ").await);
    }
    wait_for("all replicas lag", LIMIT, async || {
        match replicas.iter().find(|replica| near.still_gives(replica)) {
            Some(replica) => Err(format!("{replica} is not lagging")),
            None => Ok(()),
        }
    })
    .await;
    let patient = near.waiting_up_to(LIMIT);
    let mut waiting = patient.get_connection();
    // Poll once to start the wait.
    assert!((&mut waiting).now_or_never().is_none());
    drop(locks);
    waiting.await.expect("the replicas have caught up");
}

/// Waits until the router and the library route reads to exactly `expected`.
async fn reads_go_to(router: &Router, near: &GroupDataSource, expected: &[&str]) {
    let servers = json!({"db1": "READ_WRITE", "db2": "READ", "db3": "READ", "db4": "READ"});
    let status = json!({"servers": servers, "ports": {"reads": {"leads_to": expected}}});
    shows(router, &format!("the router leads readers to {expected:?}"), &status).await;
    wait_for(
        &format!("the library routes reads to {expected:?}"),
        LIMIT,
        async || {
            let servers = near.servers().into_iter().map(|server| server.name().to_owned());
            let now: Vec<String> = servers.filter(|server| near.still_gives(server)).collect();
            if now == expected {
                Ok(())
            } else {
                Err(format!("{now:?}"))
            }
        },
    )
    .await;
}

/// The servers of the next three connections, sorted.
async fn three_from(source: &GroupDataSource) -> Vec<String> {
    let mut servers = Vec::new();
    for _ in 0..3 {
        let connection = source.get_connection().await.expect("a replica is available");
        servers.push(connection.server().expect("the server is a cluster member").to_owned());
    }
    servers.sort();
    servers
}

/// Six readers spread evenly. New readers then go to the replica whose readers disconnected.
async fn least_connections_is_preferred(router: &Router, port: u16) {
    let mut readers = Vec::new();
    for _ in 0..6 {
        readers.push(reader(port).await);
    }
    let mut servers: Vec<&str> = readers.iter().map(|(server, _)| server.as_str()).collect();
    servers.sort_unstable();
    assert_eq!(servers, ["db2", "db2", "db3", "db3", "db4", "db4"]);
    readers.retain(|(server, _)| server != "db3");
    shows(
        router,
        "two readers are gone",
        &json!({"ports": {"reads": {"open": {"db3": 0}}}}),
    )
    .await;
    for _ in 0..2 {
        readers.push(reader(port).await);
        assert_eq!(readers.last().map(|(server, _)| server.as_str()), Some("db3"));
    }
}

/// Connects through the router and returns the server's name with the connection.
async fn reader(port: u16) -> (String, Conn) {
    let router = app().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
    let mut conn = Conn::new(router).await.expect("a replica is available");
    (name(&mut conn).await.expect("the server responds"), conn)
}

/// Routing keys select a member by name, whatever its role, or a replica by number.
pub(crate) async fn each_key_routes_to_its_server(cluster: &Cluster) {
    let shop = RoutingDataSource::of_cluster(&ZkWatcher::start(options(cluster)), app(), PoolOptions::default());
    for (key, server) in [
        ("master", "db1"),
        ("db1", "db1"),
        ("db4", "db4"),
        ("slave1", "db2"),
        ("slave2", "db3"),
    ] {
        let connection = shop.scope(key, shop.get_connection()).await.expect("the key is known");
        assert_eq!(
            connection.expect("the key's server is available").server(),
            Some(server),
            "{key}"
        );
    }
}
