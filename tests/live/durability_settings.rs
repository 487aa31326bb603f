//! Tests changing `failover.durability` and `failover.sync_replicas` at runtime. A change takes effect once the primary
//! records it.

use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless};
use support::{Cluster, Kind, next_heartbeat, run, wait_for, wait_until_settled};

fn reload(cluster: &Cluster, hosts: &[&str], key: &str, value: impl Into<Value> + Clone) {
    for host in hosts {
        cluster.host(host).reload_with(key, value.clone());
    }
}

/// Waits until `status` reports that `host` is configured with `asked`.
async fn status_reports(cluster: &Cluster, host: &str, asked: &str) {
    let expected = format!("{host} {asked}");
    wait_until_settled(&format!("status reports '{expected}'"), LIMIT, async || {
        let status = cluster.subcommand("db1", &["status", "--json"]).await;
        let reported =
            status.code == 1 && status.stdout.contains("failover.durability") && status.stdout.contains(&expected);
        if reported {
            Ok(())
        } else {
            Err(format!("{}: {}", status.code, status.stdout))
        }
    })
    .await;
}

async fn waits_for(cluster: &Cluster, host: &str, count: u32) {
    const COUNT: &str =
        "SELECT @@global.rpl_semi_sync_source_enabled * @@global.rpl_semi_sync_source_wait_for_replica_count";
    wait_for(
        &format!("commits on {host} wait for {count}"),
        LIMIT,
        async || match cluster.host(host).try_query::<(u32,)>(COUNT).await?.first() {
            Some((now,)) if *now == count => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
}

fn has_ack_count(count: u64) -> impl Fn(&Value) -> bool {
    move |topology| topology["durability"]["sync_replicas"] == count && topology["durability"]["degraded"] == false
}

/// Changes the ack count from 1 to 2 and back. With 2, losing the primary and one replica together loses no write.
#[test]
#[ignore = "needs servers"]
fn sync_replicas_are_raised_and_lowered_while_clients_write() {
    run("terms_k", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        reload(cluster, &["db2", "db3"], "failover.sync_replicas", 2);
        status_reports(cluster, "db3", "lossless with sync_replicas 2").await;
        cluster
            .wait_for_topology("the primary's configuration applies", LIMIT, has_ack_count(1))
            .await;
        reload(cluster, &["db1"], "failover.sync_replicas", 2);
        let raised = cluster
            .wait_for_topology("the ack count is 2", LIMIT, has_ack_count(2))
            .await;
        assert!(
            raised["durability"]["floor"]
                .as_str()
                .is_some_and(|floor| !floor.is_empty()),
            "{raised}"
        );
        waits_for(cluster, "db1", 2).await;
        bed.writer.wait_for_acknowledged(100).await;
        let paused = bed.writer.pause_between_writes().await;
        // The replica first, or it may win before it dies.
        for host in ["db3", "db1"] {
            cluster.host(host).kill(Kind::Mysqld);
        }
        drop(paused);
        cluster
            .wait_for_topology("db2 takes over without db3", LIMIT, |topology| {
                topology["primary"] == "db2"
            })
            .await;
        // The old primary goes last: its rewind needs db3 to be replicating again.
        for host in ["db3", "db1"] {
            cluster.comes_back(host, "db2", LIMIT).await;
        }
        at_rest(cluster, "db2").await;
        waits_for(cluster, "db2", 2).await;
        reload(cluster, &["db1", "db2", "db3"], "failover.sync_replicas", 1);
        cluster
            .wait_for_topology("the ack count is 1", LIMIT, has_ack_count(1))
            .await;
        waits_for(cluster, "db2", 1).await;
        cluster.host("db3").kill(Kind::Mysqld);
        bed.writer.wait_for_acknowledged(100).await;
        cluster.start_mysqld("db3").await;
        at_rest(cluster, "db2").await;
        assert_eq!(epoch(cluster).await, before + 1);
        bed.end().await;
    });
}

/// The cluster leaves `lossless` mode only once every agent is configured for `async`.
#[test]
#[ignore = "needs servers"]
fn lossless_becomes_async_and_lossless_again_while_clients_write() {
    run("terms_mode", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let mode = |mode: &'static str| move |topology: &Value| topology["durability"]["mode"] == mode;
        reload(cluster, &["db1"], "failover.durability", "async");
        status_reports(cluster, "db1", "async").await;
        next_heartbeat(cluster.host("db1")).await;
        cluster
            .wait_for_topology(
                "one agent's configuration does not disable lossless",
                LIMIT,
                mode("lossless"),
            )
            .await;
        waits_for(cluster, "db1", 1).await;
        let report = cluster.subcommand("db1", &["check", "--json"]).await.json();
        let mut findings = report["findings"].as_array().expect("a list").iter();
        let finding = findings
            .find(|finding| finding["rule"] == "durability-in-force")
            .expect("the rule has a finding");
        let found = finding["found"].as_str().expect("the panic payload is a string");
        assert!(
            finding["verdict"] == "warn" && found.contains("in effect: lossless"),
            "{finding}"
        );
        reload(cluster, &["db2", "db3"], "failover.durability", "async");
        let asynchronous = cluster
            .wait_for_topology("async is recorded", LIMIT, mode("async"))
            .await;
        assert_eq!(
            asynchronous["durability"]["sync"],
            serde_json::json!([]),
            "{asynchronous}"
        );
        waits_for(cluster, "db1", 0).await;
        for host in ["db2", "db3"] {
            cluster.host(host).kill(Kind::Mysqld);
        }
        bed.writer.wait_for_acknowledged(100).await;
        tokio::join!(cluster.start_mysqld("db2"), cluster.start_mysqld("db3"));
        at_rest(cluster, "db1").await;
        reload(cluster, &["db1", "db2", "db3"], "failover.durability", "lossless");
        cluster
            .wait_for_topology("lossless is recorded", LIMIT, mode("lossless"))
            .await;
        at_rest(cluster, "db1").await;
        waits_for(cluster, "db1", 1).await;
        assert_eq!(epoch(cluster).await, before, "a role changed");
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        let primary = bed.failed_over_from("db1").await;
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}
