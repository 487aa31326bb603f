//! Tests routing scopes, and transactions across role changes.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use mysql_async::prelude::Queryable;
use mysql_ha_client::{ConnectionPool, DataSource, Error, PoolOptions, RoutingDataSource, Transaction, Work, run};
use support::manual_topology::{LIMIT, ManualTopology, app};
use support::wait_for;

/// Guards against a classic bug: a job fails in a read scope, and its worker sends the next write to a replica.
pub(crate) async fn a_write_after_a_scope_that_failed_reaches_the_primary(manual: &ManualTopology) {
    let shop = RoutingDataSource::of_cluster(&manual.watcher().await, app(), PoolOptions::default());
    let work = async {
        let connection = shop.get_connection().await.expect("db2 is available");
        assert_eq!(connection.server(), Some("db1"), "on purpose");
    };
    // Panic in the same task that writes afterwards.
    let failure = AssertUnwindSafe(shop.scope("slave1", work))
        .catch_unwind()
        .await
        .expect_err("the work panics");
    let message = failure.downcast_ref::<String>().expect("the panic payload is a string");
    assert!(
        message.contains("\"db2\""),
        "the panic must happen inside the scope: {message}"
    );
    let mut connection = shop.get_connection().await.expect("db1 is available");
    connection
        .query_drop("INSERT INTO t (id) VALUES (200)")
        .await
        .expect("the primary accepts the write");
}

/// The library rejects obvious writes. The server rejects the rest, even when reads fall back to the primary.
pub(crate) async fn a_write_inside_a_reading_scope_is_refused(manual: &ManualTopology) {
    let watcher = manual.watcher().await;
    let shop = RoutingDataSource::of_cluster(&watcher, app(), PoolOptions::default());
    for (states, server) in [(["READ_WRITE", "READ"], "db2"), (["READ_WRITE", "NA"], "db1")] {
        manual.publish(states).await;
        manual.followed(&watcher).await;
        let reads = async {
            let mut connection = shop.get_connection().await.expect("a server is available for reads");
            assert_eq!(connection.server(), Some(server));
            let sum: Option<u64> = connection
                .exec_first("SELECT ? + 1", (1,))
                .await
                .expect("the read succeeds");
            assert_eq!(sum, Some(2));
            let shown = connection
                .query_drop("INSERT INTO t (id) VALUES (201)")
                .await
                .expect_err("a read scope rejects writes");
            assert!(
                shown
                    .to_string()
                    .contains("read-only scope `slave`: INSERT was not sent"),
                "{shown}"
            );
            let hidden = connection
                .exec_drop("INSERT INTO t (id) VALUES (?)", (202,))
                .await
                .expect_err("a read scope rejects writes");
            assert!(
                hidden
                    .to_string()
                    .contains("read-only scope `slave`: rejected by the server"),
                "{hidden}"
            );
            let inside = run(&shop, Work::idempotent(), |mut transaction| async move {
                transaction.exec_drop("INSERT INTO t (id) VALUES (?)", (203,)).await
            });
            assert!(inside.await.is_err(), "a transaction in a read scope must be read-only");
        };
        shop.scope("slave", reads).await.expect("the key is known");
    }
    manual.publish(["READ_WRITE", "READ"]).await;
    manual.followed(&watcher).await;
    let inside = &shop;
    let bound = run(&shop, Work::once(), |mut transaction| async move {
        let refused = inside.scope("slave1", async {}).await;
        assert!(matches!(refused, Err(Error::Bound { .. })), "{refused:?}");
        let deeper = inside.scope("master", inside.scope("slave1", async {})).await;
        assert!(matches!(deeper, Ok(Err(Error::Bound { .. }))), "{deeper:?}");
        transaction.query_drop("INSERT INTO t (id) VALUES (204)").await
    });
    bound.await.expect("the transaction continues");
}

/// A connection opened in a read scope may later be handed to a writer.
pub(crate) async fn a_pool_around_it_keeps_nothing_of_a_scope(manual: &ManualTopology) {
    let shop = RoutingDataSource::of_cluster(&manual.watcher().await, app(), PoolOptions::default());
    let pool = ConnectionPool::new(shop.clone(), PoolOptions::default().max(1));
    drop(
        shop.scope("slave1", pool.get_connection())
            .await
            .expect("the key is known")
            .expect("a server is available"),
    );
    let mut connection = pool.get_connection().await.expect("db1 is available");
    assert_eq!(connection.server(), Some("db1"));
    connection
        .query_drop("INSERT INTO t (id) VALUES (205)")
        .await
        .expect("the primary accepts the write");
}

/// A removed member's key fails immediately, even if it was used before.
pub(crate) async fn a_member_that_was_removed_is_refused(manual: &ManualTopology) {
    let watcher = manual.watcher().await;
    let shop = RoutingDataSource::of_cluster(&watcher, app(), PoolOptions::default());
    drop(
        shop.scope("db2", shop.get_connection())
            .await
            .expect("the key is known")
            .expect("db2 is available"),
    );
    let last = serde_json::to_value(watcher.last_topology()).expect("the topology can be serialized");
    let mut topology = last["topology"].clone();
    topology["members"]
        .as_object_mut()
        .expect("the topology has members")
        .remove("db2");
    manual.cluster.tree.put("topology", &topology.to_string()).await;
    wait_for("the key is refused", LIMIT, async || {
        match shop.scope("db2", async {}).await {
            Err(Error::UnknownKey { .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// A fence kills sessions before `topology` changes, and the error only says that the statement was interrupted.
pub(crate) async fn work_is_retried_when_its_session_is_killed(manual: &ManualTopology) {
    let pool = ConnectionPool::new(manual.primary().await, PoolOptions::default());
    let (tell, mut events) = tokio::sync::mpsc::unbounded_channel();
    let working = tokio::spawn(async move {
        let work = |mut transaction: Transaction| {
            let first = tell.send(transaction.id()).is_ok();
            async move {
                if first {
                    transaction.query_drop("DO SLEEP(100)").await?;
                }
                transaction.query_drop("INSERT INTO t (id) VALUES (206)").await
            }
        };
        run(&pool, Work::idempotent(), work).await
    });
    let id = events.recv().await.expect("the work starts");
    events.close();
    let db1 = manual.cluster.host("db1");
    wait_for("the statement must still be running", LIMIT, async || {
        let sleeping =
            format!("SELECT ID FROM performance_schema.processlist WHERE ID = {id} AND INFO LIKE 'DO SLEEP%'");
        match db1.try_query::<(u64,)>(&sleeping).await?.len() {
            0 => Err("not yet".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
    db1.execute(&[&format!("KILL {id}")]).await;
    working
        .await
        .expect("the task does not panic")
        .expect("the retry succeeds");
}

/// Running work, even if not retryable, can finish between the announcement of a switchover and read-only.
pub(crate) async fn running_work_finishes_before_a_switchover(manual: &ManualTopology) {
    let pool = ConnectionPool::new(manual.primary().await, PoolOptions::default());
    let working = run(&pool, Work::once(), |mut transaction| async move {
        manual.start_draining().await;
        wait_for("db1 accepts no new work", LIMIT, async || match transaction.is_good() {
            true => Err(format!("{transaction:?}")),
            false => Ok(()),
        })
        .await;
        transaction.query_drop("INSERT INTO t (id) VALUES (207)").await
    });
    working.await.expect("db1 is still writable");
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// After db1 is lost, the work's own timeout limits the wait for a new primary, even if the pool's is longer.
pub(crate) async fn work_is_not_retried_after_its_limit(manual: &ManualTopology) {
    let pool = ConnectionPool::new(manual.primary().await, PoolOptions::default().waiting_up_to(10 * LIMIT));
    let working = run(
        &pool,
        Work::idempotent().within(Duration::from_secs(5)),
        |mut transaction| async move {
            manual.publish(["NA", "READ"]).await;
            transaction.query_drop("DO SLEEP(1000)").await
        },
    );
    let ended = tokio::time::timeout(LIMIT, working)
        .await
        .expect("the work ends at the pool's timeout");
    let error = ended.expect_err("db1 is down").to_string();
    assert!(error.contains("db1 became unavailable"), "{error}");
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// Connections that were handed out before a switchover start their work on the next primary.
pub(crate) async fn new_work_follows_a_switchover(manual: &ManualTopology) {
    let group = manual.primary().await;
    let pool = ConnectionPool::new(group.clone(), PoolOptions::default().max(1));
    let [db1, db2] = &manual.cluster.hosts[..] else {
        panic!("expected two hosts")
    };
    let mut announced = pool.get_connection().await.expect("db1 is writable");
    let mut overtaking = group.get_connection().await.expect("db1 is writable");
    let mut used = group.get_connection().await.expect("db1 is writable");
    used.query_drop("SET @state = 1").await.expect("db1 answers");
    db1.execute(&["SET GLOBAL super_read_only = ON"]).await;
    db2.execute(&["SET GLOBAL read_only = OFF"]).await;
    // These change no rows, so db2 gets no errant transaction.
    const WRITE: &str = "DELETE FROM t WHERE id = 0";
    let mut rejected = overtaking.query_drop(WRITE);
    assert!((&mut rejected).now_or_never().is_none());
    manual.publish(["READ", "READ_WRITE"]).await;
    rejected.await.expect("the statement is sent again");
    announced
        .exec_drop(WRITE, ())
        .await
        .expect("the statement is sent to db2");
    assert_eq!((overtaking.server(), announced.server()), (Some("db2"), Some("db2")));
    used.query_drop(WRITE)
        .await
        .expect_err("a session with state stays on db1");
    db2.execute(&["SET GLOBAL super_read_only = ON"]).await;
    db1.execute(&["SET GLOBAL read_only = OFF"]).await;
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// db1 becomes read-only during the work, while `topology` still names it. Idempotent work is retried until it succeeds
/// on db2. Other work runs once, and does not start on a read-only server.
pub(crate) async fn retryable_transaction_survives_a_switchover(manual: &ManualTopology) {
    let pool = ConnectionPool::new(manual.primary().await, PoolOptions::default());
    let [db1, db2] = &manual.cluster.hosts[..] else {
        panic!("expected two hosts")
    };
    let insert = "INSERT INTO t (id) VALUES (300)";
    let mut attempts = 0;
    for kind in [Work::once(), Work::once().within(Duration::from_millis(200))] {
        let work = |mut transaction: Transaction| {
            attempts += 1;
            async move {
                db1.execute(&["SET GLOBAL super_read_only = ON"]).await;
                transaction.query_drop(insert).await
            }
        };
        let once = run(&pool, kind, work).await;
        assert!(matches!(&once, Err(Error::Mysql { at, .. }) if at == "db1"), "{once:?}");
        assert_eq!(attempts, 1);
    }

    db1.execute(&["SET GLOBAL read_only = OFF"]).await;
    let old = db1.clone();
    let (tell, mut begun) = tokio::sync::mpsc::unbounded_channel();
    // Run in a spawned task, as an application would.
    let working = tokio::spawn(async move {
        let work = |mut transaction: Transaction| {
            let sent = tell.send(transaction.server().map(str::to_owned));
            let old = old.clone();
            async move {
                sent.expect("the test listens");
                old.execute(&["SET GLOBAL super_read_only = ON"]).await;
                transaction.query_drop(insert).await
            }
        };
        run(&pool, Work::idempotent().within(Duration::from_secs(50)), work).await
    });
    let mut servers = vec![begun.recv().await.expect("the work starts")];
    db2.execute(&[
        "STOP REPLICA",
        "SET GLOBAL super_read_only = OFF",
        "SET GLOBAL read_only = OFF",
    ])
    .await;
    manual.publish(["READ", "READ_WRITE"]).await;
    working
        .await
        .expect("the task does not panic")
        .expect("the work completes on db2");
    while let Some(server) = begun.recv().await {
        servers.push(server);
    }
    let known: Vec<&str> = servers.iter().flatten().map(String::as_str).collect();
    assert_eq!((known.first(), known.last()), (Some(&"db1"), Some(&"db2")), "{known:?}");
    assert_eq!(db2.value::<u64>("SELECT COUNT(*) FROM app.t WHERE id = 300").await, 1);
}
