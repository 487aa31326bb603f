//! Tests network partitions, which need network namespaces, and the loss of a ZooKeeper member.

use std::time::Duration;

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed};
use support::{Direction, Kind, next_heartbeat, run, wait_for};
use tokio::time::sleep;

/// The primary's agent loses ZooKeeper. Its server is read-only before another is writable, and later rejoins.
#[test]
#[ignore = "needs root"]
fn zookeeper_traffic_of_the_primary_dropped() {
    run("zookeeper_dropped", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        bed.cluster.cut_zookeeper("db1");
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.heal("db1");
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The guard fences at the same moment as the agent, so in the other tests it would hide an agent that does not.
#[test]
#[ignore = "needs root"]
fn isolated_primary_is_fenced_without_a_guard() {
    run("isolated_unguarded", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().without_guards()).await;
        bed.cluster.cut_host("db1");
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.heal("db1");
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The primary's host is isolated. Its mysqld then crashes with an unacknowledged heartbeat, and crash
/// recovery commits that heartbeat. The server still rejoins automatically.
#[test]
#[ignore = "needs root"]
fn primary_host_cut_off() {
    run("host_cut_off", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless()).await;
        let primary = db1_dies_with_a_heartbeat(&bed).await;
        at_rest(&bed.cluster, &primary).await;
        bed.end().await;
    });
}

/// Here db1 is the only possible replica and the cluster may not degrade. Committing the errant heartbeat's GTID on the
/// new primary therefore blocks, but db1 must still rejoin.
#[test]
#[ignore = "needs root"]
fn isolated_host_is_the_only_replica() {
    run("only_replica", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 0)).await;
        bed.cluster.host("db3").kill(Kind::Mysqld);
        let left = |topology: &serde_json::Value| topology["durability"]["sync"] == serde_json::json!(["db2"]);
        bed.cluster
            .wait_for_topology("db3 has left the sync set", LIMIT, left)
            .await;
        let primary = db1_dies_with_a_heartbeat(&bed).await;
        bed.cluster.comes_back("db1", &primary, LIMIT).await;
        bed.writer.wait_for_acknowledged(50).await;
        bed.returns("db3", &primary).await;
        bed.end().await;
    });
}

/// Isolates db1 until a failover, and restarts it without `prestart` so that it has an errant heartbeat. Returns the
/// new primary.
async fn db1_dies_with_a_heartbeat(bed: &TestBed) -> String {
    let cluster = &bed.cluster;
    let db1 = cluster.host("db1");
    // A client commit in flight would become errant and prevent the rejoin.
    let paused = bed.writer.pause_between_writes().await;
    // Cut half a second before the next heartbeat. One that loses only its acknowledgement would not be errant, and
    // would block all later ones.
    next_heartbeat(db1).await;
    cluster.cut_host("db1");
    let another = |topology: &serde_json::Value| topology["primary"].is_string() && topology["primary"] != "db1";
    let topology = cluster
        .wait_for_topology("another server is writable", LIMIT, another)
        .await;
    let primary = topology["primary"].as_str().unwrap_or_default().to_owned();
    drop(paused);
    db1.kill(Kind::Mysqld);
    cluster.start_mysqld("db1").await;
    let there: String = cluster.host(&primary).value("SELECT @@global.gtid_executed").await;
    let own: String = db1
        .value(&format!("SELECT GTID_SUBTRACT(@@global.gtid_executed, '{there}')"))
        .await;
    assert_ne!(own, "", "no heartbeat was in flight");
    cluster.heal("db1");
    primary
}

/// The ZooKeeper member that the primary's agent uses goes silent: no role changes, no write fails.
#[test]
#[ignore = "needs root"]
fn silent_zookeeper_member() {
    run("silent_member", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless()).await;
        let before = epoch(&bed.cluster).await;
        let members = wait_for("db1 is connected to a ZooKeeper member", LIMIT, async || {
            let members = bed.cluster.members_used_by("db1").await;
            if members.is_empty() {
                Err("no member lists it".to_owned())
            } else {
                Ok(members)
            }
        })
        .await;
        for member in members {
            bed.cluster.silence_member("db1", &member);
        }
        // Twice the lease TTL.
        renewed(&bed.cluster, 20).await;
        nothing_happened(bed, before).await;
    });
}

/// The ZooKeeper leader is killed. No role changes, no write fails, and `check` reports the missing member.
#[test]
#[ignore = "needs servers"]
fn zookeeper_leader_killed() {
    run("leader_killed", async |sandbox| {
        // As in production, the session must outlast a ZooKeeper election.
        let options = lossless()
            .set("*", "zookeeper.session_timeout", "8s")
            .set("*", "zookeeper.op_timeout", "900ms");
        let bed = TestBed::start(&sandbox, options).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster.zookeeper_leader().await.kill(Kind::Zookeeper);
        // Renewals show that a new leader was elected.
        renewed(&bed.cluster, 3).await;
        // This outlasts the previous lease. `check` spends part of that waiting for the dead member.
        let (check, ()) = tokio::join!(
            bed.cluster.subcommand("db1", &["check", "--json"]),
            renewed(&bed.cluster, 12)
        );
        assert!(check.has_finding("zookeeper-members", "warn"), "{check:?}");
        nothing_happened(bed, before).await;
    });
}

/// The only candidate is waiting for the primary's answer when the primary crashes. The failover must not wait for the
/// timeout, which is 5 s.
#[test]
#[ignore = "needs root"]
fn election_interrupts_a_replica_that_waits_for_the_lost_primary() {
    run("interrupted_comparison", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        bed.cluster.host("db2").reload_with("failover.priority", 0);
        let db3 = bed.cluster.host("db3");
        let log = || db3.log_tail(Kind::Agent, usize::MAX);

        bed.cluster.cut_mysql("db3", "db1", &[Direction::In, Direction::Out]);
        db3.execute(&["STOP REPLICA IO_THREAD", "CHANGE REPLICATION SOURCE TO SOURCE_PORT = 1"])
            .await;
        wait_for("db3 announces a repair", LIMIT, async || {
            log().contains("repairing in 2 s").ok_or_else(log)
        })
        .await;
        // The repair logs nothing when it begins.
        sleep(Duration::from_secs(3)).await;

        bed.cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        assert!(log().contains("no longer waiting for the primary"), "{}", log());

        bed.cluster.heal("db3");
        bed.cluster.restart_mysqld("db1").await;
        bed.returns("db1", "db3").await;
        bed.end().await;
    });
}
