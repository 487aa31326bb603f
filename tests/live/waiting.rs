//! With default settings, an acknowledged write is on two servers, and commits wait only until a replica is back.

use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, says, two_leases_pass};
use support::{Cluster, ClusterOptions, Kind, Sandbox, WriterOptions, run, wait_for, wait_until_settled};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::eviction::wait_for_separate_accounts;

fn pair() -> ClusterOptions {
    ClusterOptions {
        hosts: 2,
        ..lossless().standalone()
    }
}

/// Starts a cluster whose clients wait for their commits as long as it takes.
async fn start(sandbox: &Sandbox, options: ClusterOptions) -> TestBed {
    let patient = WriterOptions {
        workers: 8,
        rate: Some(50),
        timeout: Duration::from_mins(10),
        ..WriterOptions::default()
    };
    TestBed::with(Cluster::start(sandbox, options).await, patient).await
}

async fn topology(cluster: &Cluster) -> Value {
    cluster.wait_for_topology("the topology exists", LIMIT, |_| true).await
}

async fn status_says(cluster: &Cluster, text: &str) -> Value {
    wait_until_settled(text, LIMIT, async || {
        let status = cluster.subcommand("db2", &["status", "--json"]).await;
        if status.stdout.contains(text) {
            Ok(status.json())
        } else {
            Err(status.stdout)
        }
    })
    .await
}

async fn finished<T>(statement: JoinHandle<T>) -> T {
    timeout(LIMIT, statement)
        .await
        .expect("the statement still waits")
        .unwrap()
}

async fn lose_replicas(cluster: &Cluster) {
    for replica in ["db2", "db3"] {
        cluster.host(replica).kill(Kind::Mysqld);
    }
    says(cluster, "db1", "blocked").await;
}

async fn start_replicas(cluster: &Cluster) {
    tokio::join!(cluster.start_mysqld("db2"), cluster.start_mysqld("db3"));
}

#[test]
#[ignore = "needs servers"]
fn the_primarys_disk_is_lost_after_a_long_wait() {
    run("waiting_disk", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        lose_replicas(cluster).await;
        let acknowledged = bed.writer.so_far().acknowledged_ids().len();

        // 25 s.
        renewed(cluster, 62).await;
        assert_eq!(bed.writer.so_far().acknowledged_ids().len(), acknowledged);

        cluster.host("db1").kill(Kind::Mysqld);
        std::fs::remove_dir_all(cluster.host("db1").data_directory()).unwrap();
        start_replicas(cluster).await;
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_pair_waits_after_a_failover_until_the_operator_degrades_it() {
    run("waiting_pair", async |sandbox| {
        let bed = start(&sandbox, pair()).await;
        let cluster = &bed.cluster;
        status_says(cluster, "would_block").await;

        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        let status = status_says(cluster, "commits wait until enough replicas are back").await;
        assert!(
            status["problems"].to_string().contains("mysql-ha-agent degrade"),
            "{status}"
        );
        assert_eq!(bed.writer.so_far().acknowledged_by("db2"), 0);

        for _ in 0..2 {
            let degraded = cluster.subcommand("db2", &["degrade"]).await.expect_code(0);
            assert!(degraded.stdout.contains("db2 has the ONLY copy"), "{degraded:?}");
            bed.writer.wait_for_acknowledged(50).await;
        }

        cluster.comes_back("db1", "db2", LIMIT).await;
        let back = Instant::now();
        let is_restored = |topology: &Value| topology["durability"]["degraded"] == false;
        cluster.wait_for_topology("restored", LIMIT, is_restored).await;
        println!("semi-sync was restored {:?} after db1 had attached", back.elapsed());

        let refused = cluster.subcommand("db2", &["degrade"]).await.expect_code(5);
        assert!(refused.stderr.contains("no commit on db2 waits"), "{refused:?}");

        // The permission has ended.
        cluster.host("db1").kill(Kind::Mysqld);
        says(cluster, "db2", "blocked").await;
        two_leases_pass().await;
        assert!(is_restored(&topology(cluster).await));
        cluster.start_mysqld("db1").await;
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn maintenance_needs_no_setting() {
    run("waiting_maintenance", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let on = cluster.subcommand("db3", &["maintenance", "on"]).await.expect_code(0);
        assert!(on.stdout.contains("would_block"), "{on:?}");

        cluster.subcommand("db2", &["maintenance", "on"]).await.expect_code(5);
        let on = ["maintenance", "on", "--allow-degraded"];
        cluster.subcommand("db2", &on).await.expect_code(0);
        cluster.host("db2").stop(Kind::Mysqld).await;
        bed.writer.wait_for_acknowledged(50).await;

        cluster.start_mysqld("db2").await;
        for name in ["db2", "db3"] {
            cluster.subcommand(name, &["maintenance", "off"]).await.expect_code(0);
        }
        at_rest(cluster, "db1").await;
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

/// Shuts all servers down under load, the primary last, and starts them in the same order. See
/// `docs/internals/hazards.md#8-clean-shutdown`.
async fn shut_down_and_start(bed: TestBed, why: &str, without_agent: bool) {
    let cluster = &bed.cluster;
    for name in ["db3", "db2"] {
        cluster.host(name).stop(Kind::Mysqld).await;
    }
    says(cluster, "db1", "blocked").await;

    let db1 = cluster.host("db1");
    if without_agent {
        db1.kill(Kind::Agent);
    }
    db1.stop(Kind::Mysqld).await;
    if without_agent {
        db1.start(Kind::Agent);
    }
    let before = epoch(cluster).await;

    start_replicas(cluster).await;
    status_says(cluster, why).await;
    two_leases_pass().await;
    assert_eq!(epoch(cluster).await, before, "a replica was promoted");

    cluster.start_mysqld("db1").await;
    let primary = bed.failed_over_from("nobody").await;
    at_rest(cluster, &primary).await;
    bed.end().await;
}

#[test]
#[ignore = "needs servers"]
fn commits_that_a_shutdown_has_confirmed_are_kept() {
    run("shutdown_log", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        shut_down_and_start(bed, "behind_watermark", false).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_restarted_agent_finds_the_shutdown() {
    run("shutdown_unseen", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        shut_down_and_start(bed, "behind_watermark", true).await;
    });
}

/// Starts a cluster whose primary encrypts its binary log.
async fn start_encrypted(sandbox: &Sandbox) -> TestBed {
    let cluster = Cluster::start(sandbox, lossless().standalone()).await;
    let db1 = cluster.host("db1");
    db1.stop(Kind::Mysqld).await;
    support::mysqld::add_keyring(&db1.data_directory());
    cluster.start_mysqld("db1").await;
    db1.execute(&["SET PERSIST binlog_encryption = ON"]).await;
    TestBed::of(cluster).await
}

#[test]
#[ignore = "needs servers"]
fn an_encrypted_log_that_no_replica_has_needs_its_server() {
    run("shutdown_encrypted", async |sandbox| {
        shut_down_and_start(start_encrypted(&sandbox).await, "shut down", false).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_shutdown_with_replicas_is_a_failover() {
    run("shutdown_alone", async |sandbox| {
        shut_down_the_primary(start(&sandbox, lossless().standalone()).await).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn an_encrypted_log_that_a_replica_has_allows_a_failover() {
    run("shutdown_encrypted_alone", async |sandbox| {
        shut_down_the_primary(start_encrypted(&sandbox).await).await;
    });
}

async fn shut_down_the_primary(bed: TestBed) {
    bed.cluster.host("db1").signal(Kind::Mysqld, Signal::TERM);
    let primary = bed.failed_over_from("db1").await;
    wait_for("mysqld has exited", LIMIT, async || {
        let is_running = bed.cluster.host("db1").is_running(Kind::Mysqld);
        if is_running { Err("running".to_owned()) } else { Ok(()) }
    })
    .await;
    bed.returns("db1", &primary).await;
    bed.end().await;
}

/// Runs each statement on a primary without replicas, and then brings them back. Some of the statements keep them out.
/// See `docs/internals/hazards.md#47-deadlocked-commits`.
async fn waiting_ends(sandbox: &Sandbox, statements: &[&'static str]) {
    let bed = start(sandbox, lossless().standalone()).await;
    let cluster = &bed.cluster;
    let db1 = cluster.host("db1");
    let before = (db1.pid(Kind::Mysqld), epoch(cluster).await);

    for statement in statements {
        let mut root = db1.hold("DO 1").await;
        lose_replicas(cluster).await;
        let sql = *statement;
        let running = tokio::spawn(async move { root.query_drop(sql).await });
        renewed(cluster, 5).await;

        start_replicas(cluster).await;
        let back = Instant::now();
        let result = finished(running).await;
        bed.writer.wait_for_acknowledged(50).await;
        println!("{statement}: writes after {:?}, result {result:?}", back.elapsed());

        at_rest(cluster, "db1").await;
        assert_eq!((db1.pid(Kind::Mysqld), epoch(cluster).await), before, "{statement}");
    }
    bed.end().await;
}

#[test]
#[ignore = "needs servers"]
fn a_stuck_account_statement_is_released_unanswered() {
    run("deadlock_account", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let before = (db1.pid(Kind::Mysqld), epoch(cluster).await);

        let mut root = db1.hold("DO 1").await;
        lose_replicas(cluster).await;
        let statement = tokio::spawn(async move { root.query_drop("CREATE USER late").await });
        status_says(cluster, "prevents all logins").await;

        // Without a replica, there is nothing to gain.
        two_leases_pass().await;
        assert!(!statement.is_finished());

        start_replicas(cluster).await;
        let back = Instant::now();
        assert!(finished(statement).await.is_err(), "an OK without an acknowledgement");
        bed.writer.wait_for_acknowledged(50).await;
        println!("writes continued {:?} after the replicas were back", back.elapsed());

        at_rest(cluster, "db1").await;
        assert_eq!((db1.pid(Kind::Mysqld), epoch(cluster).await), before);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn waiting_ends_beside_statements_about_the_binary_log() {
    run("deadlock_logs", async |sandbox| {
        let statements = ["FLUSH BINARY LOGS", "PURGE BINARY LOGS BEFORE NOW() - INTERVAL 1 DAY"];
        waiting_ends(&sandbox, &statements).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn waiting_ends_beside_statements_that_take_global_locks() {
    run("deadlock_locks", async |sandbox| {
        let statements = [
            "FLUSH TABLES WITH READ LOCK",
            "FLUSH PRIVILEGES",
            "CREATE SCHEMA late",
            "SELECT * FROM performance_schema.log_status",
        ];
        waiting_ends(&sandbox, &statements).await;
    });
}

/// A backup that waits for the commits also blocks the readmission of the only replica that could acknowledge them.
#[test]
#[ignore = "needs root"]
fn an_evicted_replica_gets_past_a_waiting_backup() {
    run("deadlock_evicted", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            own_accounts: true,
            ..lossless().standalone()
        };
        let bed = start(&sandbox, options).await;
        let cluster = &bed.cluster;
        wait_for_separate_accounts(&bed).await;

        cluster.host("db3").kill(Kind::Agent);
        let is_evicted = |topology: &Value| topology["durability"]["sync"] == serde_json::json!(["db2"]);
        cluster.wait_for_topology("db3 is evicted", LIMIT, is_evicted).await;

        let mut backup = cluster.host("db1").hold("DO 1").await;
        cluster.host("db2").kill(Kind::Mysqld);
        says(cluster, "db1", "blocked").await;
        let lock = tokio::spawn(async move { backup.query_drop("FLUSH TABLES WITH READ LOCK").await });

        cluster.host("db3").start(Kind::Agent);
        assert!(finished(lock).await.is_err(), "the backup was in nobody's way");
        bed.writer.wait_for_acknowledged(50).await;

        cluster.start_mysqld("db2").await;
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// A replica that joins the sync set has received the waiting commits already, and the backup blocks the marker.
#[test]
#[ignore = "needs servers"]
fn a_joining_replica_gets_past_a_waiting_backup() {
    run("deadlock_marker", async |sandbox| {
        let bed = start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.host("db3").kill(Kind::Mysqld);
        let has_left = |topology: &Value| topology["durability"]["sync"] == serde_json::json!(["db2"]);
        cluster.wait_for_topology("db3 has left", LIMIT, has_left).await;

        let mut backup = cluster.host("db1").hold("DO 1").await;
        cluster.host("db2").kill(Kind::Mysqld);
        says(cluster, "db1", "blocked").await;
        let lock = tokio::spawn(async move { backup.query_drop("FLUSH TABLES WITH READ LOCK").await });

        cluster.start_mysqld("db3").await;
        assert!(finished(lock).await.is_err(), "the backup was in nobody's way");
        bed.writer.wait_for_acknowledged(50).await;

        cluster.start_mysqld("db2").await;
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}
