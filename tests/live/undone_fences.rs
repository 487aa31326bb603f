//! An administrator's script keeps turning read-only off. See `docs/internals/protocol.md#undone-fences`.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, Host, Kind, run};
use tokio::time::{Instant, timeout};

use super::guard::{closes, in_time};

/// Repeats `statement` for `time`. Returns whether the session survived.
async fn repeat(host: &Host, statement: &str, time: Duration) -> bool {
    let Ok(mut session) = host.connect(false).await else {
        return false;
    };
    let end = Instant::now() + time;
    while Instant::now() < end {
        if session.query_drop(statement).await.is_err() {
            return false;
        }
    }
    true
}

/// db2 is fenced by its agent and its guard, and db3 by its guard alone.
#[test]
#[ignore = "needs servers"]
fn replicas_survive_a_repair_script() {
    run("undone_replica", async |sandbox| {
        let cluster = Cluster::start(&sandbox, in_time(lossless().standalone())).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        cluster.host("db3").kill(Kind::Agent);

        for (subcommand, statement) in [
            ("pause", "SET GLOBAL super_read_only=OFF"),
            ("resume", "SET GLOBAL read_only=OFF"),
        ] {
            cluster.subcommand("db1", &[subcommand]).await.expect_code(0);
            let script = |name| repeat(cluster.host(name), statement, Duration::from_secs(5));
            assert_eq!(tokio::join!(script("db2"), script("db3")), (true, true), "{statement}");
            for name in ["db2", "db3"] {
                closes(cluster.host(name)).await;
                assert!(cluster.host(name).is_running(Kind::Mysqld), "{name}: {statement}");
            }
        }

        cluster.host("db3").start(Kind::Agent);
        at_rest(&cluster, "db1").await;
    });
}

#[test]
#[ignore = "needs servers"]
fn former_primary_is_killed_only_if_the_script_reconnects() {
    const UNDO: &str = "SET GLOBAL read_only=OFF";
    run("undone_primary", async |sandbox| {
        let cluster = Cluster::start(&sandbox, in_time(lossless().standalone())).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let db1 = cluster.host("db1");

        db1.kill(Kind::Agent);
        assert!(!repeat(db1, UNDO, LIMIT).await, "the script was not disconnected");
        let has_successor = |it: &serde_json::Value| it["primary"].is_string() && it["primary"] != "db1";
        cluster
            .wait_for_topology("db1 has a successor", LIMIT, has_successor)
            .await;
        assert!(db1.value::<bool>("SELECT @@global.super_read_only").await);

        let reconnecting = async {
            while db1.is_running(Kind::Mysqld) {
                repeat(db1, UNDO, LIMIT).await;
            }
        };
        timeout(LIMIT, reconnecting).await.expect("mysqld is killed");
    });
}
