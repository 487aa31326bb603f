//! A busy, paused or stopping primary is not killed. A stalled one is replaced.

use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use mysql_ha_agent::os::mysqld::shutdown::{self, Shutdown};
use rustix::process::Signal;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless, says};
use support::{Cluster, ClusterOptions, Host, Kind, Sandbox, ask, run, run_on_disk, wait_for};
use tokio::time::sleep;

async fn start(sandbox: &Sandbox, options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(sandbox, options.standalone()).await;
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    cluster
        .host("db1")
        .execute(&[
            "CREATE TABLE app.one (id INT PRIMARY KEY)",
            "INSERT INTO app.one VALUES (1)",
        ])
        .await;
    cluster
}

fn logged(host: &Host, event: &str) -> bool {
    std::fs::read_to_string(host.log(Kind::Agent))
        .expect("the agent has a log")
        .contains(&format!("event=\"{event}\""))
}

async fn assert_never_fenced(host: &Host) {
    assert!(!logged(host, "fencing"), "{}", host.log_tail(Kind::Agent, 30));
    assert_eq!(host.is_writable().await, Ok(true));
}

/// Occupies every InnoDB concurrency slot, so that no write can enter the engine.
async fn saturate_innodb(host: &Host, seconds: u32) {
    host.execute(&["SET GLOBAL innodb_thread_concurrency=2"]).await;
    for _ in 0..2 {
        let mut session = host.hold("DO 0").await;
        tokio::spawn(async move {
            session
                .query_drop(format!("SELECT SLEEP({seconds}) FROM app.one LIMIT 1"))
                .await
        });
    }
}

async fn pause_until_failed(cluster: &Cluster) {
    let started = Instant::now();
    cluster.host("db1").pause(Kind::Mysqld);
    says(cluster, "db1", "mysql_silent").await;
    println!("the pause was detected after {:.1?}", started.elapsed());
    sleep(Duration::from_secs(2)).await;
    cluster.host("db1").resume(Kind::Mysqld);
}

/// Commits 200 MB. `LARGE_ROWS=1000` commits 2 GB.
#[test]
#[ignore = "needs servers"]
fn a_large_commit_keeps_the_primary() {
    run_on_disk("busy_large_commit", async |sandbox| {
        let rows = std::env::var("LARGE_ROWS").unwrap_or_else(|_| "100".into());
        let mut options = ClusterOptions {
            hosts: 2,
            ..lossless().default_timing()
        };
        options.mysqld.extend([
            "--innodb-redo-log-capacity=256M".into(),
            "--innodb-log-buffer-size=16M".into(),
        ]);
        let cluster = start(&sandbox, options).await;
        let db1 = cluster.host("db1");
        let fill = format!(
            "INSERT INTO app.big WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
             SELECT i, '' FROM n"
        );
        db1.execute(&["CREATE TABLE app.big (id INT PRIMARY KEY, v LONGTEXT)", &fill])
            .await;
        let started = Instant::now();
        db1.execute(&["UPDATE app.big SET v = REPEAT('x', 2000000)", "FLUSH BINARY LOGS"])
            .await;
        println!(
            "{rows} rows took {:.1?}; reported as slow: {}",
            started.elapsed(),
            logged(db1, "slow")
        );
        assert_never_fenced(db1).await;
        assert!(!cluster.hosts.iter().any(|host| logged(host, "failed")));
    });
}

#[test]
#[ignore = "needs root"]
fn saturation_and_pauses_without_a_quorum_keep_the_primary() {
    run("busy_keeps_role", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = start(&sandbox, lossless().default_timing().set("*", "degrade.allow_times", 2)).await;
        let db1 = cluster.host("db1");
        let memory = std::fs::read_to_string(format!("/proc/{}/smaps", db1.pid(Kind::Agent).unwrap())).unwrap();
        assert!(memory.contains(" lo "), "the agent's memory is not locked");

        saturate_innodb(db1, 12).await;
        says(&cluster, "db1", "blocked").await;
        let status = cluster.subcommand("db2", &["status"]).await;
        assert!(status.stdout.contains("slow"), "{status:?}");
        sleep(Duration::from_secs(6)).await;
        assert_eq!(ask(db1, "/primary").await.unwrap().code, 200);
        says(&cluster, "db1", "primary").await;
        assert_never_fenced(db1).await;

        // db3's ZooKeeper session outlives the detection of the pause.
        cluster.kill_host("db3");
        pause_until_failed(&cluster).await;
        says(&cluster, "db1", "primary").await;
        assert_never_fenced(db1).await;

        cluster.kill_host("db2");
        pause_until_failed(&cluster).await;
        says(&cluster, "db1", "degraded").await;
        db1.query::<(u8,)>("INSERT INTO app.one VALUES (2)").await;
        assert_never_fenced(db1).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn progress_outlasts_the_stall_timeout_and_a_stall_does_not() {
    run("busy_then_stalled", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            lossless()
                .default_timing()
                .standalone()
                .set("*", "heartbeat.stall_timeout", "5s"),
        )
        .await;
        let db1 = bed.cluster.host("db1");
        db1.execute(&[
            "CREATE TABLE app.one (id INT PRIMARY KEY, v LONGTEXT)",
            "INSERT INTO app.one VALUES (1, '')",
        ])
        .await;

        // One statement keeps the only InnoDB slot for 10 s while it writes redo log.
        let paused = bed.writer.pause_between_writes().await;
        db1.execute(&[
            "INSERT INTO app.one WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 20) \
             SELECT i, '' FROM n",
            "SET GLOBAL innodb_thread_concurrency=1",
            "UPDATE app.one SET v = REPEAT(SLEEP(0.5), 300000)",
        ])
        .await;
        assert!(logged(db1, "slow") && !logged(db1, "failed"));
        says(&bed.cluster, "db1", "primary").await;
        drop(paused);

        let started = Instant::now();
        saturate_innodb(db1, 600).await;
        bed.failed_over_from("db1").await;
        println!("the stalled primary was replaced after {:.1?}", started.elapsed());
        // The final checks read from every server that is still running.
        let _ = db1.try_query::<(u8,)>("SET GLOBAL innodb_thread_concurrency=0").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_long_clean_shutdown_fails_over_without_a_kill() {
    run("busy_shutdown", async |sandbox| {
        let mut options = lossless().default_timing().standalone();
        options.mysqld.extend(["--mysqlx=ON".into(), "--mysqlx-socket=".into()]);
        let bed = TestBed::start(&sandbox, options).await;
        let db1 = bed.cluster.host("db1");
        db1.execute(&["CREATE TABLE app.big (id INT PRIMARY KEY)"]).await;
        // The shutdown has to roll this back.
        let _open = db1
            .hold(
                "SET cte_max_recursion_depth=1000000; BEGIN; INSERT INTO app.big \
                 WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300000) SELECT i FROM n",
            )
            .await;
        let pid = db1.pid(Kind::Mysqld).unwrap().try_into().unwrap();
        let started = Instant::now();
        db1.signal(Kind::Mysqld, Signal::TERM);
        wait_for("mysqld has closed its sockets", LIMIT, async || {
            match shutdown::phase(pid) {
                Some(Shutdown::Disconnected) => Ok(()),
                phase => Err(format!("{phase:?}")),
            }
        })
        .await;
        // Stretch the rest of the shutdown beyond the old lease.
        db1.pause(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        println!("failed over {:.1?} after SIGTERM", started.elapsed());
        sleep(Duration::from_secs(10)).await;
        db1.resume(Kind::Mysqld);
        assert!(db1.stop(Kind::Mysqld).await.success());
        bed.end().await;
    });
}
