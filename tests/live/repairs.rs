//! Tests automatic replication repairs, and a primary that was manually set read-only.

use std::time::Duration;

use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless, renewed};
use support::{Cluster, Kind, run, wait_for};

use super::operator::status_reports;

/// The delay before the agent restarts replication that stopped without an error.
const CLEAN_STOP_DELAY: Duration = Duration::from_secs(30);

/// Longer than the grace period for a cleanly stopped applier.
const REPAIR_LIMIT: Duration = Duration::from_secs(90);

/// Returns the details of the repair incidents for `host`.
async fn repairs(cluster: &Cluster, host: &str) -> Result<Vec<String>, String> {
    let incidents = cluster.tree.children("incidents").await?;
    let of_host = incidents
        .values()
        .filter(|incident| incident["kind"] == "repaired" && incident["subject"] == host);
    let details = of_host.filter_map(|incident| incident["detail"].as_str().map(str::to_owned));
    Ok(details.collect())
}

/// Waits until `host` replicates from `source` and a repair incident contains `part`.
async fn repaired(cluster: &Cluster, host: &str, source: &str, part: &str) {
    let threads = "SELECT CONCAT((SELECT SERVICE_STATE FROM performance_schema.replication_connection_status WHERE CHANNEL_NAME=''), \
         (SELECT SERVICE_STATE FROM performance_schema.replication_applier_status WHERE CHANNEL_NAME=''), \
         (SELECT HOST FROM performance_schema.replication_connection_configuration WHERE CHANNEL_NAME=''))";
    wait_for(&format!("{host} is repaired: {part}"), REPAIR_LIMIT, async || {
        let found = cluster.host(host).try_query::<(String,)>(threads).await?;
        let incidents = repairs(cluster, host).await?;
        let runs = found.first().is_some_and(|(found,)| *found == format!("ONON{source}"));
        match runs && incidents.iter().any(|incidents| incidents.contains(part)) {
            true => Ok(()),
            false => Err(format!("{found:?}; {incidents:?}")),
        }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn stopped_thread_and_wrong_source_are_repaired() {
    run("repairs", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let right: String = cluster
            .host("db2")
            .value("SELECT HOST FROM performance_schema.replication_connection_configuration WHERE CHANNEL_NAME=''")
            .await;
        for host in ["db2", "db3"] {
            assert_eq!(repairs(cluster, host).await, Ok(Vec::new()));
        }
        // A cleanly stopped applier is left alone for 30 s. Test the other repairs on db3 meanwhile, even though that
        // blocks commits.
        let applier = async {
            cluster.host("db2").execute(&["STOP REPLICA"]).await;
            repaired(cluster, "db2", &right, "the applier stopped (without an error)").await;
        };
        let receiver = async {
            let db3 = cluster.host("db3");
            // If both threads were stopped, only the applier would be reported.
            db3.execute(&["STOP REPLICA IO_THREAD"]).await;
            repaired(cluster, "db3", &right, "the IO thread stopped").await;
            // Change the source to a host outside the cluster, keeping the relay log.
            let wrong = "CHANGE REPLICATION SOURCE TO SOURCE_HOST='192.0.2.1'";
            db3.execute(&["STOP REPLICA IO_THREAD", wrong, "START REPLICA"]).await;
            repaired(cluster, "db3", &right, "instead of").await;
        };
        tokio::join!(applier, receiver);
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn manually_read_only_primary_stays_so_and_another_can_be_promoted() {
    run("read_only_by_hand", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.host("db1").execute(&["SET GLOBAL super_read_only=ON"]).await;
        let named = |topology: &Value| topology["primary"].is_null() && topology["reason"] == "read_only_by_hand";
        cluster
            .wait_for_topology("the topology has no primary", LIMIT, named)
            .await;
        // This text comes from the agent's record, which is written separately from `topology`.
        status_reports(cluster, "db3", &["primary was manually set read-only"]).await;
        assert_eq!(
            cluster
                .host("db1")
                .value::<u64>("SELECT @@global.super_read_only")
                .await,
            1
        );
        cluster.subcommand("db3", &["promote", "db2"]).await.expect_code(0);
        let promoted = |topology: &Value| topology["primary"] == "db2";
        cluster.wait_for_topology("db2 is the primary", LIMIT, promoted).await;
        cluster.comes_back("db1", "db2", LIMIT).await;
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

/// db3 has the last copy of a table that was dropped by mistake.
#[test]
#[ignore = "needs servers"]
fn an_until_condition_outlasts_repairs_and_a_failover() {
    run("applier_until", async |sandbox| {
        // The next primary will have no replica.
        let options = lossless().standalone().set("*", "degrade.allow_times", 1000);
        let bed = TestBed::start(&sandbox, options).await;
        let (cluster, db1, db3) = (&bed.cluster, bed.cluster.host("db1"), bed.cluster.host("db3"));
        let mistake = "3e11fa47-71ca-11e1-9e33-c80aa9429562:1";
        db1.execute(&["CREATE TABLE app.precious (id INT PRIMARY KEY)"]).await;
        let until = format!("START REPLICA SQL_THREAD UNTIL SQL_BEFORE_GTIDS = '{mistake}'");
        db3.execute(&["STOP REPLICA SQL_THREAD", &until]).await;
        db1.execute(&[&format!("SET gtid_next = '{mistake}'"), "DROP TABLE app.precious"])
            .await;
        tokio::time::sleep(CLEAN_STOP_DELAY + Duration::from_secs(5)).await;
        let status = cluster.subcommand("db2", &["status"]).await.stdout;
        assert!(status.contains("UNTIL"), "{status}");
        db1.kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        renewed(cluster, 5).await;
        assert_eq!(db3.value::<u64>("SELECT COUNT(*) FROM app.precious").await, 0);
        // mysqld forgets the condition.
        db3.stop(Kind::Agent).await;
        db3.kill(Kind::Mysqld);
        cluster.start_mysqld("db3").await;
        db3.start(Kind::Agent);
        status_reports(cluster, "db2", &["db3: the applier has an UNTIL condition"]).await;
        renewed(cluster, 10).await;
        assert_eq!(db3.value::<u64>("SELECT COUNT(*) FROM app.precious").await, 0);
        db3.execute(&["START REPLICA SQL_THREAD"]).await;
        cluster.wait_for_replica("db3", "db2").await;
        bed.end().await;
    });
}

/// As with `xtrabackup --safe-slave-backup`.
#[test]
#[ignore = "needs servers"]
fn an_applier_is_not_restarted_under_a_backup() {
    run("applier_backup", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db2) = (&bed.cluster, bed.cluster.host("db2"));
        db2.execute(&["STOP REPLICA SQL_THREAD"]).await;
        let _backup = db2.hold("LOCK INSTANCE FOR BACKUP").await;
        tokio::time::sleep(CLEAN_STOP_DELAY + Duration::from_secs(3)).await;
        status_reports(
            cluster,
            "db3",
            &["the applier is stopped during a backup", "LOCK INSTANCE FOR BACKUP"],
        )
        .await;
        let running = "SELECT COUNT(*) FROM performance_schema.replication_applier_status WHERE SERVICE_STATE = 'ON'";
        assert_eq!(db2.value::<u64>(running).await, 0);
        // The old primary can acknowledge.
        for target in ["db3", "db1"] {
            cluster.subcommand("db1", &["promote", target]).await.expect_code(0);
            renewed(cluster, 5).await;
            assert_eq!(db2.value::<u64>(running).await, 0);
        }
        // The new primary has no other replica.
        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        cluster.wait_for_replica("db2", "db3").await;
        bed.end().await;
    });
}
