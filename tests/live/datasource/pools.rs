//! Pools follow the states of their servers.

use std::time::Duration;

use futures_util::FutureExt;
use mysql_async::prelude::Queryable;
use mysql_ha_client::{ConnectionPool, DataSource, PoolOptions, ZkStateDataSource};
use support::manual_topology::{LIMIT, ManualTopology, app};
use support::wait_for;

/// Waits until db1 and db2 have the expected numbers of application connections.
async fn open(manual: &ManualTopology, what: &str, expected: [u64; 2]) {
    const COUNT: &str = "SELECT COUNT(*) FROM performance_schema.processlist WHERE user = 'app'";
    wait_for(&format!("{what}: {expected:?} connections"), LIMIT, async || {
        let mut now = [0; 2];
        for (count, host) in now.iter_mut().zip(&manual.cluster.hosts) {
            *count = host.try_query::<(u64,)>(COUNT).await?.first().map_or(0, |row| row.0);
        }
        if now == expected {
            Ok(())
        } else {
            Err(format!("{now:?}"))
        }
    })
    .await;
}

/// On "active lost" the pool closes idle connections at once, and busy ones on return. On "master switched" it refills.
/// Covers a group and a single server.
pub(crate) async fn a_pool_is_emptied_and_filled_with_and_without_a_group(manual: &ManualTopology) {
    let options = PoolOptions::default().max(5).min(3);
    for (grouped, after_switchover) in [(true, 3), (false, 0)] {
        let pool = if grouped {
            ConnectionPool::new(manual.primary().await, options)
        } else {
            let alone = ZkStateDataSource::new(&manual.watcher().await, "db1", app());
            ConnectionPool::new(alone.waiting_up_to(LIMIT), options)
        };
        open(manual, "filled", [3, 0]).await;
        let mut used = pool.get_connection().await.expect("db1 is available");
        assert_eq!(used.server(), Some("db1"));
        manual.publish(["NA", "READ_WRITE"]).await;
        open(manual, "db1 is lost", [1, after_switchover]).await;
        assert!(!used.is_good());
        let answer: Option<u8> = used
            .query_first("SELECT 1")
            .await
            .expect("a connection in use stays open");
        assert_eq!(answer, Some(1));
        drop(used);
        open(manual, "returned", [0, after_switchover]).await;
        manual.publish(["READ_WRITE", "READ"]).await;
        open(manual, "db1 is back", [3, 0]).await;
        drop(pool);
        open(manual, "the pool is gone", [0, 0]).await;
    }
}

/// With `ending_when_lost`, a running statement fails as soon as its server is lost. This option and the caller's
/// timeout also apply to connections with another account.
pub(crate) async fn connections_in_use_close_with_their_server_if_configured(manual: &ManualTopology) {
    let pool = ConnectionPool::new(manual.primary().await, PoolOptions::default().ending_when_lost());
    let mut used = pool.get_connection().await.expect("db1 is available");
    let mut own = pool
        .get_connection_as("app", "app-secret")
        .await
        .expect("db1 is available");
    let mut sleeping = [used.query_drop("DO SLEEP(1000)"), own.query_drop("DO SLEEP(1000)")];
    assert!(sleeping.iter_mut().all(|statement| statement.now_or_never().is_none()));
    manual.publish(["NA", "READ"]).await;
    for statement in sleeping {
        let ended = tokio::time::timeout(LIMIT, statement)
            .await
            .expect("the statement ends in time");
        let error = ended.expect_err("db1 is down").to_string();
        assert!(error.contains("db1 became unavailable"), "{error}");
    }
    let impatient = pool.waiting_up_to(Duration::from_millis(50));
    let message = impatient
        .get_connection_as("app", "app-secret")
        .await
        .expect_err("no server is writable")
        .to_string();
    assert!(
        message.contains("waiting for a pooled connection"),
        "expected a pool timeout: {message}"
    );
    drop((used, own));
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// A pooled connection keeps no transaction, variable or pending result of its previous user.
pub(crate) async fn returned_connection_is_reset(manual: &ManualTopology) {
    let pool = ConnectionPool::new(manual.primary().await, PoolOptions::default().max(1));
    let mut first = pool.get_connection().await.expect("db1 is available");
    let busy = pool.waiting_up_to(Duration::from_millis(50)).get_connection().await;
    let message = busy.expect_err("the only connection is in use").to_string();
    assert!(
        message.contains("1 of 1 connections") && message.contains("db1 READ_WRITE"),
        "{message}"
    );
    let id = first.id();
    first.query_drop("SET @left = 1").await.expect("db1 answers");
    first.query_drop("BEGIN").await.expect("db1 answers");
    first
        .query_drop("INSERT INTO t (id) VALUES (100)")
        .await
        .expect("db1 answers");
    drop(first);
    let mut second = pool
        .get_connection()
        .await
        .expect("the connection was returned to the pool");
    let left: Option<(Option<u8>, u64)> = second
        .query_first("SELECT @left, (SELECT COUNT(*) FROM t WHERE id = 100)")
        .await
        .expect("db1 answers");
    assert_eq!((second.id(), left), (id, Some((None, 0))));

    let cancelled = tokio::time::timeout(Duration::from_millis(50), second.query_drop("SELECT SLEEP(100)")).await;
    assert!(cancelled.is_err(), "the statement must still be running");
    drop(second);
    let mut third = pool.get_connection().await.expect("the pool opens a new connection");
    let answer: Option<u8> = third.query_first("SELECT 7").await.expect("db1 answers");
    assert_eq!(answer, Some(7));
    assert_ne!(third.id(), id);
}
