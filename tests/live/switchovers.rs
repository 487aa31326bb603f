//! Tests switchovers.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, says};
use support::{Cluster, ClusterOptions, Host, Kind, run, wait_for};

use super::eligibility::both_report_problem;

/// Opens an idle application connection, like one in a pool.
pub(super) async fn idle_client(host: &Host) -> Conn {
    wait_for(&format!("{} accepts a login", host.name), LIMIT, async || {
        host.connect(true).await
    })
    .await
}

/// Waits until `client` is disconnected. Otherwise its application would keep writing to a read-only server.
pub(super) async fn wait_for_disconnect(mut client: Conn) {
    wait_for("the client's old session is closed", LIMIT, async || {
        match client.ping().await {
            Ok(()) => Err("still open".to_owned()),
            Err(_) => Ok(()),
        }
    })
    .await;
}

/// Only the old primary can acknowledge the new one's commits. Each switchover starts as soon as writes resume.
#[test]
#[ignore = "needs servers"]
fn switchovers_with_two_members() {
    run("switch_of_two", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                hosts: 2,
                ..lossless().standalone()
            },
        )
        .await;
        for to in ["db2", "db1", "db2", "db1"] {
            bed.cluster.subcommand(to, &["promote", to]).await.expect_code(0);
            bed.writer.wait_for_acknowledged(50).await;
        }
        bed.end().await;
    });
}

/// Switches to db2 and back while a client writes.
#[test]
#[ignore = "needs servers"]
fn switchover_there_and_back() {
    run("switch_to_and_fro", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster
            .subcommand("db3", &["promote", "db2", "--dry-run"])
            .await
            .expect_code(0);
        assert_eq!(epoch(&bed.cluster).await, before, "a dry run changed something");
        let db1 = bed.cluster.host("db1");
        let client = idle_client(db1).await;
        let log_lines = db1.log_tail(Kind::Agent, usize::MAX).lines().count();
        bed.cluster.subcommand("db3", &["promote", "db2"]).await.expect_code(0);
        // `status` is healthy even while the old primary is still rejoining.
        bed.cluster.subcommand("db3", &["status"]).await.expect_code(0);
        at_rest(&bed.cluster, "db2").await;
        // The switchover already disabled writes, so a fence could only kill mysqld needlessly.
        let log = db1.log_tail(Kind::Agent, usize::MAX);
        let fence = log
            .lines()
            .skip(log_lines)
            .find(|line| line.contains("event=\"fencing\""));
        assert_eq!(fence, None, "{log}");
        wait_for_disconnect(client).await;
        bed.cluster.subcommand("db1", &["promote", "db1"]).await.expect_code(0);
        at_rest(&bed.cluster, "db1").await;
        assert_eq!(epoch(&bed.cluster).await, before + 2);
        let history = bed
            .cluster
            .subcommand("db2", &["history", "--json"])
            .await
            .expect_code(0)
            .json();
        let causes: Vec<&str> = history
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(|record| record["cause"].as_str())
            .collect();
        assert_eq!(causes, ["switchover", "switchover"]);
        for record in history.as_array().expect("a list") {
            assert!(
                record["asked_by"]
                    .as_str()
                    .is_some_and(|by| by.ends_with("on db3") || by.ends_with("on db1")),
                "{record}"
            );
            let total: f64 = record["phases"]
                .as_object()
                .expect("phases")
                .values()
                .filter_map(Value::as_f64)
                .sum();
            let published = record["phases"]["published"].as_f64().expect("a number");
            let stopped = record["writes_stopped_ms"].as_f64().expect("a heartbeat is known");
            // The test hosts share one clock, and the last heartbeat precedes read-only.
            assert!(stopped >= total - published && stopped < 60_000.0, "{record}");
        }
        // The dry run reports the expected duration and failover readiness.
        let plan = bed
            .cluster
            .subcommand("db3", &["promote", "--dry-run"])
            .await
            .expect_code(0);
        for part in [
            "no session would block super_read_only on db1",
            "median of the last 2 switchovers",
            "fails now: ready: db2 or db3",
        ] {
            assert!(plan.stdout.contains(part), "{part}: {}", plan.stdout);
        }
        let status = bed.cluster.subcommand("db3", &["status"]).await.expect_code(0);
        assert!(
            status
                .stdout
                .contains("failover ready: db2 or db3 would be promoted automatically; no acknowledged"),
            "{}",
            status.stdout
        );
        println!(
            "{}\n{}\n{}",
            status.stdout,
            plan.stdout,
            bed.cluster.subcommand("db2", &["history"]).await.stdout
        );
        bed.cluster.subcommand("db2", &["status"]).await.expect_code(0);
        let (_, written) = bed.end().await;
        assert_eq!(written.counts().2, 0, "a write's outcome is unknown after a switchover");
    });
}

/// db3 connects to db2 before db2 enables semi-sync as a source, and must acknowledge on that connection afterwards.
/// See `docs/internals/hazards.md#31-early-attach`.
#[test]
#[ignore = "needs servers"]
fn replica_attaches_to_the_target_before_writes_stop() {
    run("switch_early_attach", async |sandbox| {
        let options = lossless().standalone().set("db1", "switchover.drain_timeout", "1m");
        let bed = TestBed::start(&sandbox, options).await;
        let [db1, db2] = ["db1", "db2"].map(|name| bed.cluster.host(name));
        let dump_threads = "SELECT ID FROM performance_schema.processlist WHERE COMMAND LIKE 'Binlog Dump%'";
        let open = db1.hold("BEGIN").await;
        let attached = async {
            let thread = wait_for("db3 replicates from db2", LIMIT, async || {
                db2.try_query::<(u64,)>(dump_threads)
                    .await?
                    .pop()
                    .ok_or_else(|| "no dump thread".to_owned())
            })
            .await;
            bed.writer.wait_for_acknowledged(5).await;
            assert!(db1.is_writable().await.expect("db1 answers"));
            drop(open);
            thread
        };
        let (promoted, thread) = tokio::join!(bed.cluster.subcommand("db1", &["promote", "db2"]), attached);
        promoted.expect_code(0);
        at_rest(&bed.cluster, "db2").await;
        // Only db3 can acknowledge while db1 is paused.
        db1.pause(Kind::Mysqld);
        bed.writer.wait_for_acknowledged(50).await;
        let topology = bed
            .cluster
            .tree
            .get("topology")
            .await
            .expect("ZooKeeper answers")
            .expect("a topology");
        db1.resume(Kind::Mysqld);
        assert_eq!(topology["durability"]["degraded"], false);
        assert!(
            db2.query::<(u64,)>(dump_threads).await.contains(&thread),
            "db3 has reconnected"
        );
        at_rest(&bed.cluster, "db2").await;
        bed.end().await;
    });
}

/// If the target lags, nothing changes and the primary stays writable.
#[test]
#[ignore = "needs servers"]
fn switchover_to_a_lagging_target() {
    run("switch_target_behind", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        // db2 still receives and acknowledges, but applies nothing.
        let db2 = bed.cluster.host("db2");
        db2.execute(&["STOP REPLICA SQL_THREAD"]).await;
        let refused = bed
            .cluster
            .subcommand("db1", &["promote", "db2", "--timeout", "4s"])
            .await;
        assert!(
            [1, 5].contains(&refused.code),
            "exit code {}: {}",
            refused.code,
            refused.stderr
        );
        assert_eq!(epoch(&bed.cluster).await, before);
        assert!(bed.cluster.host("db1").is_writable().await.expect("db1 answers"));
        both_report_problem(&bed.cluster, "db2", "the applier stopped (without an error)").await;
        db2.execute(&["START REPLICA SQL_THREAD"]).await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

/// A session whose lock would block read-only is reported, and writes continue. The switchover proceeds once the lock
/// is released.
#[test]
#[ignore = "needs servers"]
fn switchover_waits_for_a_lock_and_reports_its_holder() {
    run("switch_blocked", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let db1 = cluster.host("db1");
        db1.execute(&["CREATE TABLE app.locked (id INT PRIMARY KEY)"]).await;
        // The test kills these after the dry run has reported them.
        let long = [
            "CREATE TABLE app.slow AS SELECT SLEEP(600) AS n",
            "INSERT INTO app.locked SELECT 1 + SLEEP(600)",
        ];
        let (mut sessions, mut under_way) = (Vec::new(), Vec::new());
        for statement in long {
            let mut conn = db1.connect(false).await.expect("the server accepts a login");
            sessions.push(conn.id());
            under_way.push(tokio::spawn(async move { conn.query_drop(statement).await }));
        }
        for session in &sessions {
            wait_until_state_lasts(cluster, *session).await;
        }
        let plan = cluster
            .subcommand("db3", &["promote", "db2", "--dry-run"])
            .await
            .expect_code(0);
        for session in &sessions {
            assert!(
                plan.stdout.contains(&format!("session {session} of root")),
                "{}",
                plan.stdout
            );
        }
        for (session, statement) in sessions.iter().zip(under_way) {
            assert!(!statement.is_finished(), "the dry run killed session {session}");
            db1.execute(&[&format!("KILL {session}")]).await;
            let _ = statement.await.expect("the task does not panic");
        }
        let lock = db1.hold("LOCK TABLES app.locked WRITE").await;
        let session = format!("session {} of root", lock.id());
        wait_until_state_lasts(cluster, lock.id()).await;
        let plan = cluster
            .subcommand("db3", &["promote", "db2", "--dry-run"])
            .await
            .expect_code(0);
        assert!(
            plan.stdout
                .contains(&format!("block super_read_only on db1: {session}")),
            "{}",
            plan.stdout
        );
        let refused = cluster
            .subcommand("db1", &["promote", "db2", "--timeout", "4s"])
            .await
            .expect_code(5);
        assert!(refused.stderr.contains(&session), "{}", refused.stderr);
        assert_eq!(refused.stderr.matches("nothing was").count(), 1, "{}", refused.stderr);
        assert_eq!(epoch(cluster).await, before);
        let waits = async {
            wait_for("the primary waits for the lock", LIMIT, async || {
                let agent = cluster
                    .tree
                    .get("agents/db1")
                    .await?
                    .ok_or("the agent of db1 is not registered")?;
                let detail = agent["detail"].as_str().unwrap_or_default();
                if detail.contains(&session) {
                    Ok(())
                } else {
                    Err(agent.to_string())
                }
            })
            .await;
            drop(lock);
        };
        let (promoted, ()) = tokio::join!(
            cluster.subcommand("db1", &["promote", "db2", "--timeout", "50s"]),
            waits
        );
        promoted.expect_code(0);
        at_rest(cluster, "db2").await;
        let (_, written) = bed.end().await;
        assert_eq!(written.counts().2, 0, "a write's outcome is unknown after a switchover");
    });
}

/// A read lock blocks the heartbeat, so the target appears to lag. `promote` and `check` must blame the lock holder
/// instead.
#[test]
#[ignore = "needs servers"]
fn switchover_under_a_read_lock_reports_its_holder() {
    run("switch_read_lock", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let lock = cluster.host("db1").hold("FLUSH TABLES WITH READ LOCK").await;
        let session = format!("session {} of root", lock.id());
        says(cluster, "db1", "blocked").await;
        let plan = cluster
            .subcommand("db2", &["promote", "db2", "--dry-run"])
            .await
            .expect_code(0);
        assert!(
            plan.stdout.contains("blocked write on") && plan.stdout.contains(&session),
            "{}",
            plan.stdout
        );
        let refused = cluster
            .subcommand("db2", &["promote", "db2", "--timeout", "4s"])
            .await
            .expect_code(5);
        assert!(
            refused.stderr.contains(&session) && !refused.stderr.contains("behind"),
            "{}",
            refused.stderr
        );
        let check = cluster
            .subcommand("db1", &["check", "--json"])
            .await
            .expect_code(1)
            .json();
        let of_writes = check["findings"]
            .as_array()
            .expect("a list")
            .iter()
            .find(|one| one["rule"] == "writes-finish");
        let of_writes = of_writes.unwrap_or_else(|| panic!("no such rule: {check}"));
        assert!(
            of_writes["verdict"] == "fail" && of_writes["found"].to_string().contains(&session),
            "{of_writes}"
        );
        assert_eq!(epoch(cluster).await, before);
        drop(lock);
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// Waits until the process list shows `session` in its current state for at least 2 s.
async fn wait_until_state_lasts(cluster: &Cluster, session: u32) {
    let sql = format!("SELECT TIME >= 2 FROM performance_schema.processlist WHERE ID = {session}");
    wait_for("the session has been idle for a while", LIMIT, async || {
        match cluster.host("db1").try_query::<(bool,)>(&sql).await?.first() {
            Some((true,)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn upkeep_continues_while_a_switchover_waits() {
    run("switch_upkeep", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        db1.execute(&["CREATE TABLE app.locked (id INT PRIMARY KEY)"]).await;
        let lock = db1.hold("LOCK TABLES app.locked WRITE").await;
        let faults = async {
            says(cluster, "db1", "switchover").await;
            db1.execute(&["SET GLOBAL rpl_semi_sync_source_enabled=OFF"]).await;
            wait_for("semi-sync is on again", LIMIT, async || {
                db1.value::<bool>("SELECT @@rpl_semi_sync_source_enabled")
                    .await
                    .ok_or(String::new())
            })
            .await;
            cluster.host("db3").kill(Kind::Mysqld);
            let topology = cluster.wait_for_topology("db3 is NA", LIMIT, |it| it["members"]["db3"]["state"] == "NA");
            assert_eq!(topology.await["primary"], "db1");
            drop(lock);
        };
        let (promote, ()) = tokio::join!(
            cluster.subcommand("db2", &["promote", "db2", "--timeout", "5m"]),
            faults
        );
        promote.expect_code(0);
        cluster.start_mysqld("db3").await;
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}
