//! A dead replica with its own replication account is evicted, so that it cannot block a failover.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed};
use support::{ClusterOptions, Kind, run, wait_for, wait_until_settled};

fn own_accounts() -> ClusterOptions {
    ClusterOptions {
        own_accounts: true,
        ..lossless().standalone()
    }
}

/// Waits until `topology` records a separate account for each replica and the cluster has settled.
pub(super) async fn wait_for_separate_accounts(bed: &TestBed) {
    let recorded =
        |topology: &Value| topology["durability"]["accounts"] == json!({"db2": ["repl_db2"], "db3": ["repl_db3"]});
    bed.cluster
        .wait_for_topology("each replica uses its own account", LIMIT, recorded)
        .await;
    at_rest(&bed.cluster, "db1").await;
}

fn sync(expected: Value) -> impl Fn(&Value) -> bool {
    move |topology| topology["durability"]["sync"] == expected && topology["primary"].is_string()
}

/// After db3 is evicted, db2 can be promoted without its vote. db2 then counts db3 in the sync set until it has
/// repeated the eviction. db3 is readmitted when it returns. See `docs/internals/hazards.md#6-incomplete-eviction`.
#[test]
#[ignore = "needs servers"]
fn dead_host_is_evicted_and_the_remaining_replica_can_take_over() {
    run("shut_out", async |sandbox| {
        let bed = TestBed::start(&sandbox, own_accounts()).await;
        let cluster = &bed.cluster;
        wait_for_separate_accounts(&bed).await;
        cluster.kill_host("db3");
        let topology = cluster
            .wait_for_topology("db3 is evicted", LIMIT, sync(json!(["db2"])))
            .await;
        assert_eq!(
            topology["durability"]["shut_out"],
            json!({"db3": ["db1"]}),
            "{topology}"
        );
        let status = cluster.subcommand("db1", &["status", "--json"]).await;
        assert_eq!(status.code, 1, "{status:?}");
        let agent = cluster
            .tree
            .get("agents/db1")
            .await
            .expect("ZooKeeper answers")
            .expect("db1 has an agent");
        let detail = agent["detail"].to_string();
        assert!(
            detail.contains("db3") && detail.contains("evicted from the sync set"),
            "{agent}"
        );
        assert!(
            status
                .stdout
                .contains("db3: the agent is not running or cannot reach ZooKeeper; evicted"),
            "{status:?}"
        );
        bed.writer.wait_for_acknowledged(50).await;

        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        let topology = cluster
            .wait_for_topology("db2 takes over", LIMIT, |it| it["primary"] == "db2")
            .await;
        assert_eq!(
            topology["durability"]["sync"],
            json!(["db3"]),
            "the account must be locked only on db1: {topology}"
        );
        cluster.start_mysqld("db1").await;
        cluster
            .wait_for_topology("db3 is evicted again", LIMIT, sync(json!(["db1"])))
            .await;
        bed.writer.wait_for_acknowledged(50).await;

        cluster.start_host("db3", true).await;
        at_rest(cluster, "db2").await;
        let by_db1 = json!({"db3": ["db1"]});
        let readmit = |topology: &Value| topology["durability"]["shut_out"] == by_db1;
        cluster
            .wait_for_topology("db2 has readmitted db3", LIMIT, readmit)
            .await;
        cluster.subcommand("db2", &["promote", "db1"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        let topology = cluster
            .wait_for_topology("db1 has readmitted db3", LIMIT, |it| {
                it["durability"]["shut_out"].is_null()
            })
            .await;
        assert_eq!(topology["primary"], "db1");
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_backup_that_delays_an_eviction_is_named_and_left_running() {
    run("shut_out_backup", async |sandbox| {
        let bed = TestBed::start(&sandbox, own_accounts()).await;
        let cluster = &bed.cluster;
        wait_for_separate_accounts(&bed).await;
        let mut backup = cluster.host("db1").hold("LOCK INSTANCE FOR BACKUP").await;
        cluster.kill_host("db3");
        let session = format!("session {} of root", backup.id());
        wait_until_settled("status names the backup", LIMIT, async || {
            let status = cluster.subcommand("db2", &["status", "--json"]).await.stdout;
            let problems = serde_json::from_str::<Value>(&status).unwrap()["problems"].to_string();
            if problems.contains(&session) && problems.contains("LOCK INSTANCE FOR BACKUP") {
                Ok(())
            } else {
                Err(status)
            }
        })
        .await;
        backup
            .query_drop("UNLOCK INSTANCE")
            .await
            .expect("the backup is still connected");
        cluster
            .wait_for_topology("db3 is evicted", Duration::from_secs(10), sync(json!(["db2"])))
            .await;
        bed.end().await;
    });
}

/// A shared account cannot be locked, so the dead replica stays in the sync set. `status` and `check` report that.
/// See `docs/internals/hazards.md#6-incomplete-eviction`.
#[test]
#[ignore = "needs servers"]
fn a_dead_host_with_a_shared_account_stays_in_the_sync_set_and_is_reported() {
    run("shut_out_shared", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        cluster.kill_host("db3");
        let asked = |topology: &Value| topology["durability"]["retiring"] == json!(["db3"]);
        cluster.wait_for_topology("db3 is asked to leave", LIMIT, asked).await;
        wait_until_settled(
            "status reports that the member stays in the sync set",
            LIMIT,
            async || {
                let status = cluster.subcommand("db1", &["status", "--json"]).await;
                let reported = status.stdout.contains("'repl' is shared with db1, db2");
                if reported { Ok(()) } else { Err(status.stdout) }
            },
        )
        .await;
        // 4 s is enough for an eviction, which takes an account lock and one heartbeat.
        renewed(cluster, 10).await;
        let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
        assert_eq!(topology["durability"]["sync"], json!(["db2", "db3"]), "{topology}");
        assert!(topology["durability"]["shut_out"].is_null(), "{topology}");
        let check = cluster.subcommand("db1", &["check", "--json"]).await;
        assert!(check.has_finding("own-replication-account", "warn"), "{check:?}");
        assert!(check.stdout.contains("'repl' is shared with db2:"), "{check:?}");
        cluster.start_host("db3", true).await;
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before);
        bed.end().await;
    });
}

/// The delay is far longer than the test waits.
#[test]
#[ignore = "needs servers"]
fn failed_logins_of_an_evicted_replica_do_not_delay_its_return() {
    run("evicted_logins", async |sandbox| {
        let bed = TestBed::start(&sandbox, own_accounts()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        wait_for_separate_accounts(&bed).await;
        let install = "INSTALL PLUGIN connection_control SONAME 'connection_control.so'";
        db1.execute(&[install, "SET GLOBAL connection_control_min_connection_delay = 600000"])
            .await;
        cluster.host("db3").kill(Kind::Agent);
        wait_for("a login is delayed", LIMIT, async || {
            let status: Vec<(String, u64)> = db1.query("SHOW GLOBAL STATUS LIKE 'Connection_control_delay%'").await;
            if status[0].1 > 0 {
                Ok(())
            } else {
                Err(format!("{status:?}"))
            }
        })
        .await;
        cluster.host("db3").start(Kind::Agent);
        at_rest(cluster, "db1").await;
        let delayed = "SELECT COUNT(*) FROM information_schema.processlist WHERE STATE LIKE '%connection_control%'";
        assert_eq!(db1.value::<u64>(delayed).await, 0);
        assert_eq!(
            db1.value::<u64>("SELECT @@connection_control_failed_connections_threshold")
                .await,
            3
        );
        bed.end().await;
    });
}
