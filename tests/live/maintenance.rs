//! Maintenance of one host, and the orderly shutdown of a replica (`docs/guides/maintenance.md`).

use std::time::Duration;

use serde_json::{Value, json};
use support::test_bed::{TestBed, at_rest, lossless, says, steady_state_published, two_leases_pass};
use support::{ClusterOptions, Kind, Sandbox, ask, run};
use tokio::time::sleep;

async fn start(sandbox: &Sandbox) -> TestBed {
    let bed = TestBed::start(sandbox, lossless().standalone()).await;
    steady_state_published(&bed.cluster, "db1", &["db2", "db3"]).await;
    bed
}

async fn status(bed: &TestBed) -> Value {
    bed.cluster.subcommand("db2", &["status", "--json"]).await.json()
}

/// As a member of the sync set, the dead replica would block the election: its account is shared.
#[test]
#[ignore = "needs servers"]
fn failover_works_while_a_host_is_in_maintenance() {
    run("maintenance_failover", async |sandbox| {
        let bed = start(&sandbox).await;
        let cluster = &bed.cluster;
        cluster
            .subcommand("db1", &["maintenance", "on", "bd3"])
            .await
            .expect_code(5);
        cluster
            .subcommand("db1", &["maintenance", "on", "db3", "--reason", "new disk"])
            .await
            .expect_code(0);
        let now = status(&bed).await;
        let db3 = &now["members"][2];
        let found = json!([
            now["healthy"],
            now["failover"]["reason"],
            db3["state"],
            db3["maintenance"]["reason"]
        ]);
        assert_eq!(found, json!([true, "would_block", "NA", "new disk"]), "{now}");
        assert_eq!(
            ask(cluster.host("db3"), "/replica")
                .await
                .expect("the agent answers")
                .code,
            503
        );
        let metrics = ask(cluster.host("db1"), "/metrics")
            .await
            .expect("the agent answers")
            .body;
        assert!(
            metrics.contains("mysql_ha_member_maintenance{member=\"db3\"} 1"),
            "{metrics}"
        );
        for name in ["db1", "db2"] {
            let refused = cluster.subcommand(name, &["maintenance", "on"]).await.expect_code(5);
            assert!(refused.stderr.contains("commits would block"), "{refused:?}");
        }

        cluster.kill_host("db3");
        // The voter must have everything that db3 received.
        bed.writer.wait_for_acknowledged(50).await;
        cluster.host("db1").kill(Kind::Mysqld);
        says(cluster, "db2", "blocked").await;
        cluster.start_host("db3", true).await;
        says(cluster, "db3", "maintenance").await;
        cluster.subcommand("db3", &["maintenance", "off"]).await.expect_code(0);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        let now = status(&bed).await;
        assert_eq!(
            json!([now["members"][2]["state"], now["members"][2]["in_sync_set"]]),
            json!(["READ", true])
        );
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn primary_switches_over_and_is_then_left_alone_until_maintenance_expires() {
    run("maintenance_primary", async |sandbox| {
        let bed = start(&sandbox).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        cluster.subcommand("db1", &["maintenance", "on"]).await.expect_code(0);
        let primary = bed.failed_over_from("db1").await;
        cluster.subcommand("db2", &["promote", "db1"]).await.expect_code(5);
        db1.execute(&["STOP REPLICA IO_THREAD", "SET GLOBAL super_read_only=OFF"])
            .await;
        two_leases_pass().await;
        let io: String = db1
            .value("SELECT SERVICE_STATE FROM performance_schema.replication_connection_status")
            .await;
        assert_eq!(
            (io.as_str(), db1.value::<bool>("SELECT @@global.super_read_only").await),
            ("OFF", true)
        );

        cluster
            .subcommand("db2", &["maintenance", "on", "db1", "--for", "5s"])
            .await
            .expect_code(0);
        at_rest(cluster, &primary).await;
        bed.end().await;
    });
}

/// Starts a cluster, switches over to db2, and runs `maintenance on` with `arguments` before db3 has reported its new
/// source.
async fn maintenance_just_after_a_switchover(sandbox: &Sandbox, arguments: &[&str]) -> TestBed {
    // The session of db3 must outlast its agent's pause.
    let options = lossless().standalone().long_lease().set("*", "degrade.allow_times", 2);
    let bed = TestBed::start(sandbox, options).await;
    let cluster = &bed.cluster;
    steady_state_published(cluster, "db1", &["db2", "db3"]).await;

    cluster.host("db3").pause(Kind::Agent);
    cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);

    let report_late = async {
        sleep(Duration::from_secs(1)).await;
        cluster.host("db3").resume(Kind::Agent);
    };
    let command = [&["maintenance", "on"], arguments].concat();
    let (output, ()) = tokio::join!(cluster.subcommand("db1", &command), report_late);
    output.expect_code(0);
    bed
}

#[test]
#[ignore = "needs servers"]
fn a_late_report_of_a_switchover_does_not_refuse_the_new_primary() {
    run("maintenance_late_refusal", async |sandbox| {
        let bed = maintenance_just_after_a_switchover(&sandbox, &["db2"]).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_late_report_of_a_switchover_does_not_permit_degrading() {
    run("maintenance_late_degrade", async |sandbox| {
        let bed = maintenance_just_after_a_switchover(&sandbox, &["db1", "--allow-degraded"]).await;

        let entries = bed.cluster.tree.get("control/maintenance").await;
        let entries = entries.expect("ZooKeeper answers").expect("the node exists");
        assert!(entries["db1"].is_object(), "{entries}");
        assert_ne!(entries["db1"]["degrades"], true, "{entries}");
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn stopped_replica_leaves_the_sync_set_and_returns() {
    run("maintenance_shutdown", async |sandbox| {
        let bed = start(&sandbox).await;
        bed.cluster.subcommand("db3", &["prestop"]).await.expect_code(0);
        let now = status(&bed).await;
        assert_eq!(now["topology"]["durability"]["sync"], json!(["db2"]), "{now}");
        // The last replica stays, and its shutdown is not refused.
        let last = bed
            .cluster
            .subcommand("db2", &["maintenance", "shutdown"])
            .await
            .expect_code(0);
        assert!(last.stdout.contains("commits would block"), "{last:?}");
        bed.cluster.host("db3").stop(Kind::Mysqld).await;
        let now = status(&bed).await;
        assert_eq!(
            json!([now["healthy"], now["failover"]["reason"]]),
            json!([false, "would_block"]),
            "{now}"
        );
        bed.cluster.start_mysqld("db3").await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn pair_degrades_at_once_if_that_is_allowed() {
    run("maintenance_pair", async |sandbox| {
        let options = ClusterOptions {
            hosts: 2,
            ..lossless().standalone()
        }
        .set("*", "degrade.allow_times", 2);
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        for (name, primary) in [("db2", "db1"), ("db1", "db2")] {
            let refused = cluster.subcommand(name, &["maintenance", "on"]).await.expect_code(5);
            assert!(refused.stderr.contains("--allow-degraded"), "{refused:?}");
            cluster
                .subcommand(name, &["maintenance", "on", "--allow-degraded"])
                .await
                .expect_code(0);
            assert!(
                !cluster
                    .host(primary)
                    .value::<bool>("SELECT @@rpl_semi_sync_source_enabled")
                    .await
            );
            assert_eq!(status(&bed).await["failover"]["ready"], false);
            cluster.host(name).stop(Kind::Mysqld).await;
            bed.writer.wait_for_acknowledged(50).await;
            cluster.start_mysqld(name).await;
            let off = cluster.subcommand(name, &["maintenance", "off"]).await.expect_code(0);
            assert!(off.stdout.contains("failover ready"), "{off:?}");
        }
        bed.end().await;
    });
}
