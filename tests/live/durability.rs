//! Tests the sync set, degrading and restoring, with the agents in control of semi-sync.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, two_leases_pass};
use support::{
    Cluster, ClusterOptions, Direction, Kind, WriterOptions, next_heartbeat, run, wait_for, wait_until_settled,
};

fn quick() -> ClusterOptions {
    lossless()
        .standalone()
        .set("*", "degrade.check_period", "300ms")
        .set("*", "degrade.allow_times", 5)
}

fn degraded(topology: &Value) -> bool {
    topology["durability"]["degraded"] == true
}

async fn commits_wait(bed: &TestBed) {
    wait_for("commits wait", LIMIT, async || {
        let agent = bed.cluster.tree.get("agents/db1").await?.ok_or("db1 has no agent")?;
        if agent["reason"] == "blocked" {
            Ok(())
        } else {
            Err(agent["detail"].to_string())
        }
    })
    .await;
}

async fn writes_continue(bed: &TestBed) {
    bed.writer.wait_for_acknowledged(50).await;
}

/// Starts both replicas in parallel.
async fn replicas_start(cluster: &Cluster) {
    tokio::join!(cluster.start_mysqld("db2"), cluster.start_mysqld("db3"));
}

/// Without acknowledgements the cluster degrades and writes continue. Semi-sync is later restored automatically.
#[test]
#[ignore = "needs servers"]
fn degrades_while_nobody_acknowledges_and_is_restored() {
    run("degrade", async |sandbox| {
        let bed = TestBed::start(&sandbox, quick()).await;
        for replica in ["db2", "db3"] {
            bed.cluster.host(replica).kill(Kind::Mysqld);
        }
        bed.cluster.wait_for_topology("degraded", LIMIT, degraded).await;
        writes_continue(&bed).await;
        let status = bed.cluster.subcommand("db2", &["status"]).await;
        assert_eq!(status.code, 1, "{}", status.stdout);
        assert!(status.stdout.contains("degraded"), "{}", status.stdout);
        replicas_start(&bed.cluster).await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

/// A degraded primary may hold the only copy of acknowledged writes. No replica is promoted until it returns, and
/// `status` says why.
#[test]
#[ignore = "needs root"]
fn primary_lost_while_degraded_is_awaited() {
    run("degraded_lost", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, quick()).await;
        for replica in ["db2", "db3"] {
            bed.cluster.cut_mysql("db1", replica, &Direction::BOTH);
        }
        bed.cluster.wait_for_topology("degraded", LIMIT, degraded).await;
        writes_continue(&bed).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        wait_until_settled(
            "status reports which member the election waits for",
            LIMIT,
            async || {
                let status = bed.cluster.subcommand("db2", &["status", "--json"]).await;
                let reported = status.code == 1 && status.stdout.contains("only the last primary (db1)");
                if reported { Ok(()) } else { Err(status.stdout) }
            },
        )
        .await;
        two_leases_pass().await;
        assert_eq!(epoch(&bed.cluster).await, before, "a replica was promoted");
        bed.cluster.heal("db1");
        bed.cluster.start_mysqld("db1").await;
        // Any server may win, because the leader can fetch missing transactions from db1.
        let opened = |topology: &Value| topology["primary"].is_string();
        let topology = bed
            .cluster
            .wait_for_topology("a server is writable", LIMIT, opened)
            .await;
        at_rest(&bed.cluster, topology["primary"].as_str().expect("a name")).await;
        bed.end().await;
    });
}

/// Waits until db3 has the client write and the heartbeat that are still blocked, and thus invisible, on db1.
async fn db3_receives_waiting_commits(cluster: &Cluster) {
    const NEWEST: &str = "SELECT (SELECT MAX(id) FROM app.t), (SELECT MAX(sequence) FROM mysql_ha.heartbeat)";
    wait_for("db3 has received all waiting commits of db1", LIMIT, async || {
        let committed = cluster.host("db1").try_query::<(u64, u64)>(NEWEST).await?;
        let received = cluster.host("db3").try_query::<(u64, u64)>(NEWEST).await?;
        match (committed.first(), received.first()) {
            (Some(committed), Some(received)) if received.0 > committed.0 && received.1 > committed.1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// With `degrade.allow_times: 0`, commits block until a replica acknowledges again. A replica does not acknowledge what
/// it received earlier, so the primary's agent commits a marker. See `docs/internals/hazards.md#16-stuck-commits`.
#[test]
#[ignore = "needs servers"]
fn blocks_without_degrading_until_a_replica_returns() {
    run("block", async |sandbox| {
        let cluster = Cluster::start(&sandbox, quick().set("*", "degrade.allow_times", 0)).await;
        // The client must not time out, because its next write would do the marker's job.
        let patient = WriterOptions {
            rate: Some(100),
            timeout: Duration::from_mins(10),
            ..WriterOptions::default()
        };
        let bed = TestBed::with(cluster, patient).await;
        let db3 = bed.cluster.host("db3");
        db3.kill(Kind::Agent);
        db3.execute(&[
            "SET GLOBAL rpl_semi_sync_replica_enabled = OFF",
            "STOP REPLICA IO_THREAD",
            "START REPLICA IO_THREAD",
        ])
        .await;
        bed.cluster.wait_for_replica("db3", "db1").await;
        bed.cluster.host("db2").kill(Kind::Mysqld);
        commits_wait(&bed).await;
        db3_receives_waiting_commits(&bed.cluster).await;
        // Otherwise db1 might not notice that db3 stopped acknowledging.
        let gone = |topology: &Value| topology["members"]["db3"]["state"] == "NA";
        bed.cluster
            .wait_for_topology("db1 detects that the agent of db3 is gone", LIMIT, gone)
            .await;
        db3.start(Kind::Agent);
        writes_continue(&bed).await;
        let topology = bed
            .cluster
            .wait_for_topology("the topology exists", LIMIT, |_| true)
            .await;
        assert!(!degraded(&topology), "{topology}");
        bed.cluster.start_mysqld("db2").await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

/// An account statement holds the ACL cache lock while it awaits its acknowledgement, which blocks all logins. The
/// agent's sessions have an active role, so it still recognizes a semi-sync wait. Degrading ends the wait without a
/// restart, failover or lost write. See `docs/internals/hazards.md#16-stuck-commits`.
#[test]
#[ignore = "needs servers"]
fn blocked_account_statement_is_not_a_server_failure() {
    run("accounts_wait", async |sandbox| {
        let bed = TestBed::start(&sandbox, quick().set("*", "degrade.allow_times", 0)).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1");
        let mysqld = db1.pid(Kind::Mysqld);
        let mut root = db1.hold("DO 1").await;
        for replica in ["db2", "db3"] {
            bed.cluster.host(replica).kill(Kind::Mysqld);
        }
        let statement = tokio::spawn(async move { root.query_drop("CREATE USER late").await });
        wait_for("the agent reports the waiting statement", LIMIT, async || {
            let agent = bed.cluster.tree.get("agents/db1").await?.ok_or("db1 has no agent")?;
            let detail = agent["detail"].as_str().unwrap_or_default();
            if detail.contains("prevents all logins") {
                Ok(())
            } else {
                Err(detail.to_owned())
            }
        })
        .await;
        assert!(
            db1.connect(true).await.is_err(),
            "the server still accepts logins, so this test proves nothing"
        );
        // 8 s, longer than failure detection takes.
        renewed(&bed.cluster, 20).await;
        assert!(!statement.is_finished());
        db1.reload_with("degrade.allow_times", 5);
        bed.cluster.wait_for_topology("degraded", LIMIT, degraded).await;
        statement
            .await
            .expect("the task does not panic")
            .expect("the statement completes");
        writes_continue(&bed).await;
        assert_eq!(
            (db1.pid(Kind::Mysqld), epoch(&bed.cluster).await),
            (mysqld, before),
            "no restart or role change is expected"
        );
        replicas_start(&bed.cluster).await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

/// A SIGHUP that enables degrading releases blocked commits. An invalid configuration changes nothing.
#[test]
#[ignore = "needs servers"]
fn degrading_is_switched_on_by_a_reload_while_commits_wait() {
    run("reload", async |sandbox| {
        let bed = TestBed::start(&sandbox, quick().set("*", "degrade.allow_times", 0)).await;
        for replica in ["db2", "db3"] {
            bed.cluster.host(replica).kill(Kind::Mysqld);
        }
        commits_wait(&bed).await;
        let primary = bed.cluster.host("db1");
        let says = |text: &'static str| {
            wait_for("the agent logs the event", LIMIT, async move || {
                let log = std::fs::read_to_string(primary.log(Kind::Agent)).map_err(|error| error.to_string())?;
                if log.contains(text) {
                    Ok(())
                } else {
                    Err(format!("not yet: {text}"))
                }
            })
        };
        primary.reload_with("heartbeat.retries", 4);
        says("event=\"needs_restart\"").await;
        primary.reload_with("degrade.allow_times", "often");
        says("event=\"reload_failed\"").await;
        assert!(!degraded(
            &bed.cluster
                .wait_for_topology("the topology exists", LIMIT, |_| true)
                .await
        ));
        primary.reload_with("degrade.allow_times", 5);
        bed.cluster.wait_for_topology("degraded", LIMIT, degraded).await;
        writes_continue(&bed).await;
        replicas_start(&bed.cluster).await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

/// A stopped replica leaves the sync set, so the other one is a quorum. It later rejoins automatically.
#[test]
#[ignore = "needs servers"]
fn a_replica_that_is_down_leaves_the_sync_set_and_the_other_alone_can_take_over() {
    run("sync_set", async |sandbox| {
        let bed = TestBed::start(&sandbox, quick()).await;
        bed.cluster.host("db3").kill(Kind::Mysqld);
        let alone = |topology: &Value| topology["durability"]["sync"] == serde_json::json!(["db2"]);
        bed.cluster
            .wait_for_topology("db3 has left the sync set", LIMIT, alone)
            .await;
        writes_continue(&bed).await;
        next_heartbeat(bed.cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        let primary = bed
            .cluster
            .wait_for_topology("db2 takes over", LIMIT, |it| it["primary"] == "db2")
            .await;
        assert_eq!(
            primary["durability"]["sync"],
            serde_json::json!([]),
            "no other server may acknowledge: {primary}"
        );
        for host in ["db1", "db3"] {
            bed.cluster.start_mysqld(host).await;
        }
        at_rest(&bed.cluster, "db2").await;
        bed.end().await;
    });
}
