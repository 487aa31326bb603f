//! Commits that return without waiting for a replica (`docs/internals/hazards.md#45-commits-that-do-not-wait`).

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed, two_leases_pass};
use support::{
    Cluster, ClusterOptions, Direction, Follow, Host, Kind, Sandbox, WriterOptions, ask, next_heartbeat, run, wait_for,
};
use tokio::time::sleep;

use super::operator::status_reports;
use super::rehearsals::forecast_is;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Starts a cluster with default settings, and a client that writes to every server that lets it.
async fn start(sandbox: &Sandbox) -> TestBed {
    start_with(sandbox, lossless().standalone().default_timing()).await
}

async fn start_with(sandbox: &Sandbox, options: ClusterOptions) -> TestBed {
    let cluster = Cluster::start(sandbox, options).await;
    let client = WriterOptions {
        follow: Follow::All,
        rate: Some(100),
        timeout: Duration::from_secs(5),
        ..WriterOptions::default()
    };
    TestBed::with(cluster, client).await
}

/// Deletes the binary logs, so that the next rotation begins `binlog.000001` again.
async fn delete_binary_logs(host: &Host) {
    host.execute(&["FLUSH BINARY LOGS"; 3]).await;
    // The replicas must have reached the last file.
    sleep(SECOND).await;
    remove_log_files(host);
}

fn remove_log_files(host: &Host) {
    host.run(&["sh", "-c", &format!("rm {}/binlog.0*", host.data_directory().display())]);
}

/// Begins `binlog.999999`. The next name is longer, and sorts before it as text.
async fn use_up_log_names(host: &Host) {
    let path = host.data_directory().join("binlog.999998");
    host.run(&["touch", &path.display().to_string()]);
    rotate(host).await;
    sleep(SECOND).await;
}

async fn rotate(host: &Host) {
    host.execute(&["FLUSH LOCAL BINARY LOGS"]).await;
}

fn cut_off_replicas(cluster: &Cluster) {
    for replica in ["db2", "db3"] {
        cluster.cut_mysql("db1", replica, &Direction::BOTH);
    }
}

/// Cuts db1 off from its replicas and from ZooKeeper. The client still reaches it.
fn isolate_db1(cluster: &Cluster) {
    cluster.cut_zookeeper("db1");
    cut_off_replicas(cluster);
}

async fn bypass_is_recorded(cluster: &Cluster, code: &str) {
    let what = format!("topology records {code}");
    cluster
        .wait_for_topology(&what, LIMIT, |topology| topology["durability"]["bypass"] == code)
        .await;
}

async fn has_metric(host: &Host, line: &str) {
    wait_for(line, LIMIT, async || {
        let metrics = ask(host, "/metrics").await?.body;
        if metrics.contains(line) { Ok(()) } else { Err(metrics) }
    })
    .await;
}

/// Asserts that no commit returns while both replicas are paused.
async fn assert_commits_wait(bed: &TestBed) {
    let replicas = ["db2", "db3"].map(|name| bed.cluster.host(name));
    replicas.iter().for_each(|host| host.pause(Kind::Mysqld));
    let paused_at = Instant::now();
    sleep(SECOND).await;

    let written = bed.writer.so_far();
    let later = written.writes.values().filter(|write| write.sent > paused_at);
    let acknowledged = later.filter(|write| write.acknowledged_at().is_some()).count();
    replicas.iter().for_each(|host| host.resume(Kind::Mysqld));
    assert_eq!(acknowledged, 0, "commits returned without a replica");
}

#[derive(Clone, Copy, PartialEq)]
enum Then {
    MysqldIsKilled,
    PartitionLasts,
}

/// Rotates the primary's binary log, and cuts the primary off after `delay`. A failover may be refused only just after
/// the rotation.
async fn lose_primary_after_rotation(bed: TestBed, delay: Duration, then: Then) {
    let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
    rotate(db1).await;
    sleep(delay).await;

    isolate_db1(cluster);
    if then == Then::MysqldIsKilled {
        sleep(2 * SECOND).await;
        db1.kill(Kind::Mysqld);
    }
    two_leases_pass().await;
    if delay >= MINUTE {
        bed.failed_over_from("db1").await;
    }

    cluster.heal("db1");
    let topology = cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await;
    println!(
        "after {delay:?}: primary {}, {}",
        topology["primary"], topology["durability"]
    );
    if then == Then::MysqldIsKilled {
        cluster.start_mysqld("db1").await;
    }
    bed.end().await;
}

fn partition_after_deleted_logs(name: &str, delay: Duration, then: Then) {
    run(name, async |sandbox| {
        sandbox.require_namespaces();
        let bed = start(&sandbox).await;
        delete_binary_logs(bed.cluster.host("db1")).await;
        lose_primary_after_rotation(bed, delay, then).await;
    });
}

#[test]
#[ignore = "needs root"]
fn partition_and_crash_a_second_after_the_logs_were_deleted() {
    partition_after_deleted_logs("bypass_crash_1", SECOND, Then::MysqldIsKilled);
}

#[test]
#[ignore = "needs root"]
fn partition_and_crash_a_minute_after_the_logs_were_deleted() {
    partition_after_deleted_logs("bypass_crash_60", MINUTE, Then::MysqldIsKilled);
}

#[test]
#[ignore = "needs root"]
fn partition_a_second_after_the_logs_were_deleted() {
    partition_after_deleted_logs("bypass_cut_1", SECOND, Then::PartitionLasts);
}

#[test]
#[ignore = "needs root"]
fn partition_a_minute_after_the_logs_were_deleted() {
    partition_after_deleted_logs("bypass_cut_60", MINUTE, Then::PartitionLasts);
}

/// MySQL 8.0.26 and 8.4.2 stop waiting at this rotation. 9.7.4 does not.
#[test]
#[ignore = "needs root"]
fn partition_a_second_after_the_millionth_log() {
    run("bypass_million", async |sandbox| {
        sandbox.require_namespaces();
        let bed = start(&sandbox).await;
        use_up_log_names(bed.cluster.host("db1")).await;
        lose_primary_after_rotation(bed, SECOND, Then::PartitionLasts).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn bypass_is_reported_and_repaired_without_a_failed_write() {
    run("bypass_repair", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().default_timing()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;

        delete_binary_logs(db1).await;
        // A probe that coincides with the rotation would report `no_wait` instead.
        next_heartbeat(db1).await;
        sleep(SECOND / 20).await;
        rotate(db1).await;
        has_metric(db1, "mysql_ha_semi_sync_bypasses_total{reason=\"log_order\"} 1").await;
        has_metric(db1, "mysql_ha_semi_sync_bypassed{reason=\"log_order\"} 0").await;
        forecast_is(cluster, "ready", "no acknowledged writes would be lost").await;

        let incidents = cluster.tree.children("incidents").await.unwrap();
        let bypasses = incidents.values().filter(|it| it["kind"] == "semi_sync_bypassed");
        assert_eq!(bypasses.count(), 1, "{incidents:?}");

        assert_commits_wait(&bed).await;
        nothing_happened(bed, before).await;
    });
}

/// The primary's agent never learns of the rotation.
#[test]
#[ignore = "needs root"]
fn replicas_that_saw_the_log_name_go_back_wait_for_the_last_primary() {
    run("bypass_witness", async |sandbox| {
        sandbox.require_namespaces();
        let bed = start(&sandbox).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        delete_binary_logs(db1).await;

        db1.kill(Kind::Agent);
        rotate(db1).await;
        bed.writer.wait_for_acknowledged(5).await;
        isolate_db1(cluster);
        bed.writer.wait_for_acknowledged(20).await;

        bypass_is_recorded(cluster, "log_order").await;
        status_reports(
            cluster,
            "db2",
            &["may exist only on db1", "does not sort after", "bring db1 back"],
        )
        .await;
        two_leases_pass().await;
        assert_eq!(epoch(cluster).await, before, "a replica was promoted");

        cluster.heal("db1");
        db1.start(Kind::Agent);
        let topology = cluster
            .wait_for_topology("the cluster is protected again", LIMIT, |topology| {
                topology["primary"].is_string() && topology["durability"]["degraded"] == false
            })
            .await;
        assert_eq!(topology["durability"].get("bypass"), None);
        bed.end().await;
    });
}

/// The new log has the same name as the deleted one, so the replicas stay on that file and see nothing.
#[test]
#[ignore = "needs root"]
fn host_dies_between_the_rotation_and_the_next_heartbeat() {
    run("bypass_same_name", async |sandbox| {
        sandbox.require_namespaces();
        // The long interval keeps the next heartbeat well away from the crash.
        let options = lossless().standalone().set("db1", "heartbeat.interval", "2s");
        let bed = start_with(&sandbox, options).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        remove_log_files(db1);

        next_heartbeat(db1).await;
        rotate(db1).await;
        sleep(SECOND).await;
        db1.kill_all();
        two_leases_pass().await;

        cluster.start_host("db1", true).await;
        bed.end().await;
    });
}

/// The window of `docs/internals/hazards.md#46-unreported-bypass`: the partition comes first, and the rotation follows
/// before any commit.
#[test]
#[ignore = "needs root"]
fn isolated_primary_makes_its_commits_wait_again() {
    run("bypass_isolated", async |sandbox| {
        sandbox.require_namespaces();
        let bed = start(&sandbox).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        delete_binary_logs(db1).await;

        let paused = bed.writer.pause_between_writes().await;
        cluster.cut_zookeeper("db1");
        // A waiting heartbeat would block the rotation.
        next_heartbeat(db1).await;
        db1.pause(Kind::Agent);
        cut_off_replicas(cluster);
        rotate(db1).await;
        let rotated_at = Instant::now();
        db1.resume(Kind::Agent);
        drop(paused);

        let waiting = "SELECT VARIABLE_VALUE FROM performance_schema.global_status \
            WHERE VARIABLE_NAME = 'Rpl_semi_sync_source_wait_sessions'";
        wait_for("a commit waits", LIMIT, async || {
            let sessions: String = db1.value(waiting).await;
            if sessions == "0" { Err(sessions) } else { Ok(()) }
        })
        .await;
        println!("commits wait again {:?} after the rotation", rotated_at.elapsed());
        let acknowledged = bed.writer.so_far().acknowledged_by("db1");

        bed.failed_over_from("db1").await;
        assert_eq!(bed.writer.stop().await.acknowledged_by("db1"), acknowledged);
        bed.probe.stop().await.assert_one_writer();
    });
}

/// Semi-sync is on again before the agent reads it. Only the plugin's counters show what has happened.
#[test]
#[ignore = "needs root"]
fn commits_that_an_operator_releases_are_not_lost() {
    run("bypass_released", async |sandbox| {
        sandbox.require_namespaces();
        let bed = start(&sandbox).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        cut_off_replicas(cluster);
        renewed(cluster, 2).await;

        let acknowledged = bed.writer.so_far().acknowledged_by("db1");
        db1.execute(&["SET GLOBAL rpl_semi_sync_source_enabled=OFF, GLOBAL rpl_semi_sync_source_enabled=ON"])
            .await;
        bypass_is_recorded(cluster, "switched_off").await;
        assert!(bed.writer.so_far().acknowledged_by("db1") > acknowledged);
        status_reports(cluster, "db2", &["automatic failover is disabled", "switched off"]).await;

        db1.kill(Kind::Mysqld);
        status_reports(cluster, "db2", &["may exist only on db1"]).await;
        assert_eq!(epoch(cluster).await, before, "a replica was promoted");

        cluster.heal("db1");
        cluster.start_mysqld("db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn primary_that_has_long_stopped_waiting_is_repaired_at_its_adoption() {
    run("bypass_adopted", async |sandbox| {
        let options = ClusterOptions::default().set("*", "failover.durability", "lossless");
        let cluster = Cluster::start(&sandbox, options.standalone()).await;
        let db1 = cluster.host("db1");
        delete_binary_logs(db1).await;
        db1.execute(&["CREATE TABLE app.earlier (id INT PRIMARY KEY)"]).await;
        rotate(db1).await;
        // MySQL's default, with which the cluster is adopted as degraded.
        db1.execute(&["SET GLOBAL rpl_semi_sync_source_timeout=10000"]).await;

        let bed = TestBed::of(cluster).await;
        at_rest(&bed.cluster, "db1").await;
        assert_commits_wait(&bed).await;
        bed.end().await;
    });
}
