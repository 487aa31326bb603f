//! Tests the `leave` subcommand.

use support::test_bed::{LIMIT, TestBed, at_rest, lossless, steady_state_published};
use support::{Cluster, ClusterOptions, Kind, next_heartbeat, run, wait_for};

const PERSISTED: &str = "SELECT COUNT(*) FROM performance_schema.persisted_variables";
const ACKNOWLEDGES: &str = "SELECT @@global.rpl_semi_sync_replica_enabled";

/// One of two replicas leaves under load and stops acknowledging. The other then suffices for a lossless failover.
#[test]
#[ignore = "needs servers"]
fn a_replica_leaves_and_nothing_acknowledged_depends_on_it() {
    run("leave_replica", async |sandbox| {
        // The primary's agent is down while a subcommand runs. A short stall would expire the usual lease.
        let options = lossless().standalone().set("*", "zookeeper.session_timeout", "6s");
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        cluster.subcommand("db3", &["leave"]).await.expect_code(5); // its agent runs
        cluster.host("db1").stop(Kind::Agent).await;
        cluster.subcommand("db1", &["leave"]).await.expect_code(5); // the primary
        cluster.host("db1").start(Kind::Agent);
        at_rest(cluster, "db1").await;

        // Without acknowledgements from db2, `leave` rolls back and db3 keeps acknowledging. Pause db2's agent first:
        // its report could get db2 retired while db3's record still exists, and db3 could then not leave.
        cluster.host("db3").stop(Kind::Agent).await;
        cluster.host("db2").pause(Kind::Agent);
        cluster.host("db2").execute(&["STOP REPLICA IO_THREAD"]).await;
        let undone = cluster.subcommand("db3", &["leave"]).await.expect_code(1);
        assert!(undone.stderr.contains("rolled back"), "{}", undone.stderr);
        bed.writer.wait_for_acknowledged(20).await;
        cluster.host("db2").resume(Kind::Agent);
        wait_for("db2 replicates again", LIMIT, async || {
            let sql = "SELECT SERVICE_STATE FROM performance_schema.replication_connection_status";
            match cluster.host("db2").try_query::<(String,)>(sql).await?.first() {
                Some((state,)) if state == "ON" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;

        let db3 = cluster.host("db3");
        // Simulate an interrupted `leave`. The next one restarts the IO thread.
        db3.execute(&["STOP REPLICA IO_THREAD"]).await;
        let left = cluster.subcommand("db3", &["leave"]).await.expect_code(0);
        assert!(
            left.stdout.contains("db3 still knows") && left.stdout.contains("mysql-ha-agent rotate"),
            "{left:?}"
        );
        cluster.wait_for_replica("db3", "db1").await;
        let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
        assert!(topology["members"]["db3"].is_null(), "{topology}");
        assert_eq!(topology["durability"]["sync"], serde_json::json!(["db2"]), "{topology}");
        assert_eq!(db3.value::<u64>(PERSISTED).await, 0);
        assert!(!db3.value::<bool>(ACKNOWLEDGES).await);
        // Repeating `leave` disables semi-sync on a server that is no longer a member.
        let reenable_semi_sync = [
            "SET GLOBAL rpl_semi_sync_replica_enabled=ON",
            "STOP REPLICA IO_THREAD",
            "START REPLICA IO_THREAD",
        ];
        db3.execute(&reenable_semi_sync).await;
        let again = cluster.subcommand("db3", &["leave"]).await.expect_code(0);
        assert!(
            again.stdout.contains("not a cluster member") && !db3.value::<bool>(ACKNOWLEDGES).await,
            "{again:?}"
        );
        cluster.wait_for_replica("db3", "db1").await;
        steady_state_published(cluster, "db1", &["db2"]).await;
        cluster.subcommand("db2", &["status"]).await.expect_code(0);

        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        // db2 has no semi-sync replica, so writes block until db1 returns.
        cluster
            .wait_for_topology("db2 is the primary", LIMIT, |topology| topology["primary"] == "db2")
            .await;
        cluster.start_mysqld("db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn the_last_server_leaves_nothing_behind() {
    run("leave_last", async |sandbox| {
        let options = ClusterOptions {
            hosts: 2,
            semi_sync: false,
            ..ClusterOptions::default().standalone()
        };
        let cluster = Cluster::start(&sandbox, options).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        for host in ["db2", "db1"] {
            cluster.host(host).stop(Kind::Guard).await;
            cluster.host(host).stop(Kind::Agent).await;
            if host == "db1" {
                let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
                cluster.tree.put("topology", "damaged").await;
                cluster.subcommand(host, &["leave"]).await.expect_code(5);
                cluster.tree.put("topology", &topology.to_string()).await;
                let file = std::fs::read(cluster.host(host).config()).unwrap();
                cluster.host(host).configure("zookeeper.root", "/mistyped");
                cluster.subcommand(host, &["leave"]).await.expect_code(5);
                std::fs::write(cluster.host(host).config(), file).unwrap();
            }
            cluster.subcommand(host, &["leave"]).await.expect_code(0);
            assert_eq!(cluster.host(host).value::<u64>(PERSISTED).await, 0, "{host}");
        }
        for node in ["topology", "lease", "history", "control"] {
            assert!(
                cluster.tree.get(node).await.is_ok_and(|found| found.is_none()),
                "{node} still exists"
            );
        }
        assert!(cluster.host("db1").is_writable().await.expect("db1 answers"));
        let schemas: u64 = cluster
            .host("db1")
            .value("SELECT COUNT(*) FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = 'mysql_ha'")
            .await;
        assert_eq!(schemas, 0);
        let left = std::fs::read_dir(cluster.host("db1").config().with_file_name("state"))
            .expect("the entry exists")
            .count();
        assert_eq!(left, 0, "state_dir is not empty");
    });
}
