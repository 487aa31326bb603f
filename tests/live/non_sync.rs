//! Non-sync and cascading replicas (`docs/guides/non-sync-replicas.md`).

use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, lossless, says};
use support::{Cluster, ClusterOptions, Direction, Kind, run, wait_for, wait_until_settled};

fn with_non_sync(hosts: u8, names: &[&str]) -> ClusterOptions {
    let options = ClusterOptions { hosts, ..lossless() }.standalone();
    names
        .iter()
        .fold(options, |options, name| options.set(name, "replica.sync", false))
}

/// Waits until `status --json` satisfies `condition`.
async fn status_shows(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) {
    wait_until_settled(what, LIMIT, async || {
        let status = cluster.subcommand("db2", &["status", "--json"]).await.json();
        if condition(&status) {
            Ok(())
        } else {
            Err(status.to_string())
        }
    })
    .await;
}

/// As a member of the sync set, the dead replica would block the election: its account is shared.
#[test]
#[ignore = "needs servers"]
fn failover_does_not_need_an_absent_non_sync_replica() {
    run("non_sync_absent", async |sandbox| {
        let bed = TestBed::start(&sandbox, with_non_sync(4, &["db4"])).await;
        bed.cluster.kill_host("db4");
        // The voters must have everything that db4 received.
        bed.writer.wait_for_acknowledged(50).await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;

        bed.cluster.start_host("db4", true).await;
        bed.cluster.wait_for_replica("db4", &primary).await;
        let readable = |topology: &Value| topology["members"]["db4"]["state"] == "READ";
        let topology = bed.cluster.wait_for_topology("db4 is readable", LIMIT, readable).await;
        let other = if primary == "db2" { "db3" } else { "db2" };
        assert_eq!(topology["durability"]["sync"], json!([other]), "{topology}");
        bed.end().await;
    });
}

/// Adopts the chain db1 -> db3 -> db4. Also covers switchovers to and from db4, and a cycle.
#[test]
#[ignore = "needs servers"]
fn cascade_falls_back_to_the_primary_and_returns() {
    run("cascade", async |sandbox| {
        let cluster = Cluster::start(&sandbox, with_non_sync(4, &["db4"]).set("db4", "replica.source", "db3")).await;
        cluster.follow("db4", "db3").await;
        cluster.wait_for_replica("db4", "db3").await;
        let bed = TestBed::of(cluster).await;
        let cluster = &bed.cluster;
        let cascades = |status: &Value| status["healthy"] == true && status["members"][3]["source"] == "db3";
        status_shows(cluster, "db4 cascades", cascades).await;

        cluster.host("db3").kill(Kind::Mysqld);
        cluster.wait_for_replica("db4", "db1").await;
        let warns = |status: &Value| status["warnings"].to_string().contains("not using replica.source db3");
        status_shows(cluster, "the fallback is reported", warns).await;
        bed.writer.wait_for_acknowledged(50).await;
        cluster.start_mysqld("db3").await;
        cluster.wait_for_replica("db4", "db3").await;
        at_rest(cluster, "db1").await;

        for target in ["db4", "db2"] {
            cluster.subcommand("db2", &["promote", target]).await.expect_code(0);
            at_rest(cluster, target).await;
        }
        status_shows(cluster, "db4 cascades again", cascades).await;

        cluster.host("db3").configure("replica.sync", false);
        cluster.host("db3").reload_with("replica.source", "db4");
        let refuses = |status: &Value| status["problems"].to_string().contains("cycle (db4 -> db3 -> db4)");
        status_shows(cluster, "the cycle is reported", refuses).await;
        let check = cluster.subcommand("db4", &["check", "--json"]).await;
        assert!(check.has_finding("replica-source", "fail"), "{check:?}");
        cluster.wait_for_replica("db4", "db2").await;
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn cascade_does_not_leave_the_primary_for_a_source_behind_a_firewall() {
    run("cascade_firewall", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, with_non_sync(3, &["db3"])).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        cluster.cut_mysql("db3", "db2", &Direction::BOTH);
        cluster.host("db3").reload_with("replica.source", "db2");
        let why = "not using replica.source db2: checking that the host is reachable";
        let warns = |status: &Value| status["healthy"] == true && status["warnings"].to_string().contains(why);
        status_shows(&cluster, "db3 stays on the primary, and says why", warns).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn non_sync_replica_is_promoted_by_name_after_the_main_site_is_lost() {
    run("non_sync_promoted", async |sandbox| {
        let cluster = Cluster::start(&sandbox, with_non_sync(3, &["db3"])).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let plan = cluster
            .subcommand("db3", &["promote", "--dry-run", "--json"])
            .await
            .json();
        assert!(plan.to_string().contains("promoted only by 'promote db3'"), "{plan}");

        cluster.host("db2").kill(Kind::Mysqld);
        cluster.host("db1").kill(Kind::Mysqld);
        says(&cluster, "db3", "never_promoted").await;
        wait_for("both servers are reported as down", LIMIT, async || {
            let agents = cluster.tree.children("agents").await?;
            let down = ["db1", "db2"]
                .iter()
                .all(|name| agents[*name]["server"]["healthy"] == false);
            if down { Ok(()) } else { Err(format!("{agents:?}")) }
        })
        .await;
        cluster.subcommand("db3", &["promote", "db3"]).await.expect_code(5);
        cluster
            .subcommand("db3", &["promote", "db3", "--allow-data-loss"])
            .await
            .expect_code(0);
        cluster.subcommand("db3", &["degrade"]).await.expect_code(0);
        let writable = |topology: &Value| topology["primary"] == "db3" && topology["durability"]["degraded"] == true;
        cluster
            .wait_for_topology("db3 is the primary, and does not wait for replicas", LIMIT, writable)
            .await;
    });
}
