//! A replica is offered for reads only while it keeps receiving and applying (`docs/reference/readiness.md#reads`).

use support::test_bed::{LIMIT, TestBed, at_rest, lossless, renewed};
use support::{Cluster, ClusterOptions, Kind, ask, next_heartbeat, run, wait_for};

use super::eviction::wait_for_separate_accounts;

/// Asserts for about three seconds that neither `topology` nor `/replica` offers the host.
async fn gets_no_reads(cluster: &Cluster, name: &str) {
    for _ in 0..10 {
        let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
        assert_eq!(topology["members"][name]["state"], "NA");
        // A restarted agent may not be listening yet.
        assert!(
            !ask(cluster.host(name), "/replica")
                .await
                .is_ok_and(|answer| answer.code == 200)
        );
        renewed(cluster, 1).await;
    }
}

#[test]
#[ignore = "needs servers"]
fn stalled_replicas_get_no_reads() {
    run("stalled_reads", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                hosts: 4,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        let [db1, db3, db4] = ["db1", "db3", "db4"].map(|name| cluster.host(name));
        let lock = db3.hold("LOCK TABLES mysql_ha.heartbeat READ").await;
        // The pause keeps the agent from restarting the IO thread before the purge.
        cluster.subcommand("db1", &["pause"]).await.expect_code(0);
        db4.execute(&["STOP REPLICA IO_THREAD"]).await;
        next_heartbeat(db1).await;
        db1.execute(&["FLUSH BINARY LOGS"]).await;
        renewed(cluster, 5).await;
        db1.execute(&["PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"]).await;
        cluster.subcommand("db1", &["resume"]).await.expect_code(0);
        for name in ["db3", "db4"] {
            cluster
                .wait_for_topology("the replica is NA", LIMIT, |it| it["members"][name]["state"] == "NA")
                .await;
            cluster.host(name).stop(Kind::Agent).await;
            cluster.host(name).start(Kind::Agent);
            gets_no_reads(cluster, name).await;
        }
        assert_eq!(ask(cluster.host("db2"), "/replica").await.unwrap().code, 200);
        let status = cluster.subcommand("db1", &["status", "--json"]).await.stdout;
        assert!(status.contains("db3: no reads") && status.contains("1236"), "{status}");
        drop(lock);
        cluster
            .wait_for_topology("db3 has caught up", LIMIT, |it| it["members"]["db3"]["state"] == "READ")
            .await;
    });
}

#[test]
#[ignore = "needs servers"]
fn member_gets_no_reads_after_maintenance_until_it_has_caught_up() {
    run("maintenance_reads", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.subcommand("db3", &["maintenance", "on"]).await.expect_code(0);
        let lock = cluster.host("db3").hold("LOCK TABLES mysql_ha.heartbeat READ").await;
        renewed(cluster, 12).await;
        cluster
            .subcommand("db3", &["maintenance", "off", "--timeout", "1s"])
            .await
            .expect_code(1);
        gets_no_reads(cluster, "db3").await;
        drop(lock);
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn evicted_replica_without_zookeeper_gets_no_reads() {
    run("evicted_reads", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                own_accounts: true,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        wait_for_separate_accounts(&bed).await;
        cluster.cut_zookeeper("db3");
        wait_for("/replica fails", LIMIT, async || {
            let answer = ask(cluster.host("db3"), "/replica").await.unwrap();
            if answer.body.contains("no progress") {
                Ok(())
            } else {
                Err(answer.body)
            }
        })
        .await;
        gets_no_reads(cluster, "db3").await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_delayed_replica_gets_no_reads_and_is_no_problem() {
    run("delayed_reads", async |sandbox| {
        let options = ClusterOptions {
            hosts: 4,
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        let delay = [
            "STOP REPLICA SQL_THREAD",
            "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600",
            "START REPLICA SQL_THREAD",
        ];
        cluster.host("db4").execute(&delay).await;
        cluster
            .wait_for_topology("db4 is NA", LIMIT, |it| it["members"]["db4"]["state"] == "NA")
            .await;
        renewed(cluster, 5).await;
        gets_no_reads(cluster, "db4").await;

        cluster.subcommand("db1", &["status"]).await.expect_code(0);
        cluster.subcommand("db4", &["maintenance", "on"]).await.expect_code(0);
        cluster.subcommand("db4", &["maintenance", "off"]).await.expect_code(0);

        cluster.host("db1").kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        gets_no_reads(cluster, "db4").await;
    });
}
