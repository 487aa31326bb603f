//! A GTID history that was reset, or a binary log that has stopped
//! (`docs/internals/hazards.md#28-broken-gtid-history`).

use std::time::Duration;

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed};
use support::{Cluster, ClusterOptions, Kind, assert_nothing_lost, next_heartbeat, run};

use super::operator::status_reports;
use super::rehearsals::forecast_is;
use super::rejoin::KeptRunning;

async fn clone(cluster: &Cluster, host: &str) {
    let _service = KeptRunning::start(cluster.host(host));
    cluster.subcommand(host, &["rejoin", "--clone"]).await.expect_code(0);
}

/// The new history outgrows the old one, so MySQL would accept the replicas again.
#[test]
#[ignore = "needs servers"]
fn replicas_of_a_reset_primary_are_cloned_before_they_count() {
    run("reset_primary", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 3)).await;
        let cluster = &bed.cluster;
        // The watermark then has GTIDs that the new history will never have.
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        let before = epoch(cluster).await;
        let had = bed.writer.so_far().counts().0;
        cluster.host("db2").reset_binary_logs().await;
        bed.writer.wait_for_acknowledged(had + 500).await;
        status_reports(
            cluster,
            "db1",
            &["db1: this server's GTIDs", "db3: this server's GTIDs", "rejoin --clone"],
        )
        .await;
        forecast_is(cluster, "degraded", "").await;
        assert_eq!(epoch(cluster).await, before, "the primary is healthy");
        cluster.subcommand("db3", &["rejoin"]).await.expect_code(1);

        for host in ["db1", "db3"] {
            clone(cluster, host).await;
        }
        at_rest(cluster, "db2").await;
        forecast_is(cluster, "ready", "no acknowledged writes would be lost").await;
        cluster.host("db2").kill(Kind::Mysqld);
        bed.failed_over_from("db2").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_reset_primary_that_may_not_degrade_is_replaced_without_loss() {
    run("reset_blocking", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 0)).await;
        let cluster = &bed.cluster;
        // No acknowledgement may be in flight: it would release the next commits.
        let paused = bed.writer.pause_between_writes().await;
        next_heartbeat(cluster.host("db1")).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.host("db1").reset_binary_logs().await;
        drop(paused);
        status_reports(cluster, "db2", &["history was reset", "mysql-ha-agent fence"]).await;
        cluster.subcommand("db1", &["fence"]).await.expect_code(0);
        let primary = bed.failed_over_from("db1").await;
        cluster.start_mysqld("db1").await;
        status_reports(cluster, "db2", &["this server's GTIDs no longer match"]).await;
        clone(cluster, "db1").await;
        cluster.subcommand("db1", &["unfence"]).await.expect_code(0);
        at_rest(cluster, &primary).await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_detached_replica_is_promoted_only_by_force() {
    run("reset_async", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                semi_sync: false,
                ..Default::default()
            }
            .standalone(),
        )
        .await;
        let cluster = &bed.cluster;
        bed.writer.wait_for_acknowledged(300).await;
        cluster.host("db1").reset_binary_logs().await;
        forecast_is(cluster, "no_candidate", "").await;
        cluster.host("db1").kill(Kind::Mysqld);
        status_reports(cluster, "db2", &["no server is writable", "not voting"]).await;
        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(5);
        cluster
            .subcommand("db2", &["promote", "db2", "--allow-data-loss"])
            .await
            .expect_code(0);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        cluster.start_mysqld("db1").await;
        status_reports(cluster, "db2", &["db1: this server's GTIDs no longer match"]).await;
        assert!(
            cluster
                .subcommand("db1", &["rejoin", "--clone"])
                .await
                .expect_code(5)
                .stderr
                .contains("would lose")
        );
        bed.probe.stop().await.assert_one_writer();
    });
}

#[test]
#[ignore = "needs servers"]
fn a_reset_replica_waits_for_the_operator() {
    run("reset_replica", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        db3.execute(&["STOP REPLICA"]).await;
        let had: String = db3.value("SELECT @@gtid_executed").await;
        db3.reset_binary_logs().await;
        cluster
            .wait_for_topology("db3 serves no reads", LIMIT, |t| t["members"]["db3"]["state"] == "NA")
            .await;
        status_reports(cluster, "db1", &["db3: this server's GTIDs no longer match"]).await;
        db3.kill(Kind::Agent);
        db3.start(Kind::Agent);
        renewed(cluster, 15).await;
        assert_eq!(
            db3.value::<String>("SELECT @@gtid_executed").await,
            "",
            "old transactions were applied again"
        );
        db3.execute(&[&format!("SET GLOBAL gtid_purged='{had}'")]).await;
        cluster
            .subcommand("db3", &["rejoin", "--data-complete"])
            .await
            .expect_code(0);
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// MySQL assigns the smallest unused number, so a lagging replica then has a higher number than those that it lacks.
#[test]
#[ignore = "needs servers"]
fn lag_is_no_skip_after_the_primary_has_used_a_gtid_out_of_order() {
    run("gtid_out_of_order", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let uuid: String = db1.value("SELECT @@server_uuid").await;
        db1.execute(&[
            &format!("SET gtid_next='{uuid}:1000000'"),
            "BEGIN",
            "COMMIT",
            "SET gtid_next=AUTOMATIC",
        ])
        .await;
        at_rest(cluster, "db1").await;

        let lock = cluster.host("db2").hold("LOCK TABLES app.t READ").await;
        renewed(cluster, 10).await;
        let status = cluster.subcommand("db1", &["status"]).await;
        assert!(!status.stdout.contains("skipped"), "{}", status.stdout);
        drop(lock);

        at_rest(cluster, "db1").await;
        db1.kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// The log fails before the agent can restore `ABORT_SERVER`.
#[test]
#[ignore = "needs servers"]
fn unlogged_commits_end_automatic_failover() {
    run("unlogged", async |sandbox| {
        let options = lossless().standalone().default_timing();
        let bed = TestBed::start(&sandbox, options.set("*", "degrade.allow_times", 10)).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let obstacle = db1.data_directory().join("binlog.2147483647").display().to_string();
        db1.run(&["touch", &obstacle]);
        db1.pause(Kind::Agent);
        db1.execute(&["SET GLOBAL binlog_error_action=IGNORE_ERROR"]).await;
        db1.try_query::<u8>("FLUSH BINARY LOGS")
            .await
            .expect_err("the log cannot be rotated");
        db1.resume(Kind::Agent);
        status_reports(cluster, "db2", &["not written to the binary log", "restart mysqld"]).await;
        forecast_is(cluster, "degraded", "").await;

        bed.writer.wait_for_acknowledged(50).await;
        db1.kill(Kind::Mysqld);
        status_reports(cluster, "db2", &["no server is writable"]).await;
        db1.run(&["rm", &obstacle]);
        cluster.start_mysqld("db1").await;
        bed.writer.wait_for_acknowledged(50).await;
        for host in ["db2", "db3"] {
            clone(cluster, host).await;
        }
        at_rest(cluster, "db1").await;
        assert_nothing_lost(cluster, &bed.writer.stop().await).await;
    });
}
