//! Tests partial and one-way network failures.

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, TestBed, epoch, lossless, nothing_happened, renewed};
use support::{Direction, Kind, run, wait_for};

use super::crashes::votes_first_with_less;

/// Only the primary's requests to ZooKeeper are dropped.
#[test]
#[ignore = "needs root"]
fn requests_to_zookeeper_lost() {
    one_way("requests_lost", Direction::Out);
}

/// Only ZooKeeper's responses are dropped, so writes that time out have been committed.
#[test]
#[ignore = "needs root"]
fn zookeeper_responses_lost() {
    one_way("answers_lost", Direction::In);
}

fn one_way(name: &str, way: Direction) {
    run(name, async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        bed.cluster.cut_zookeeper_one_way("db1", way);
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.heal("db1");
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The primary repeatedly loses ZooKeeper for less than its lease TTL. No role changes and no write fails.
#[test]
#[ignore = "needs root"]
fn zookeeper_intermittent() {
    run("intermittent", async |sandbox| {
        sandbox.require_namespaces();
        // The lease must survive one-second outages.
        let options = lossless().set("*", "zookeeper.session_timeout", "6s");
        let bed = TestBed::start(&sandbox, options).await;
        let before = epoch(&bed.cluster).await;
        for _ in 0..4 {
            bed.cluster.cut_zookeeper("db1");
            // The duration of the outage.
            tokio::time::sleep(Duration::from_secs(1)).await;
            bed.cluster.heal("db1");
            renewed(&bed.cluster, 1).await;
        }
        nothing_happened(bed, before).await;
    });
}

/// See `docs/internals/protocol.md#slow-commits`.
#[test]
#[ignore = "needs root"]
fn a_slow_primary_outlasts_a_stall_and_is_replaced_when_its_host_dies() {
    run("slow_primary", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().default_timing()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let before = epoch(cluster).await;

        db1.execute(&["SET GLOBAL binlog_group_commit_sync_delay = 500000"])
            .await;
        wait_for("the window is long", LIMIT, async || {
            match cluster.tree.get("lease").await? {
                Some(lease) if lease["proof_ms"] == 5720 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;

        // The lease expires. Then no replica acknowledges for longer than the usual window allows.
        cluster.cut_zookeeper("db1");
        tokio::time::sleep(Duration::from_secs(5)).await;
        let replicas = ["db2", "db3"].map(|name| cluster.host(name));
        replicas.iter().for_each(|host| host.pause(Kind::Mysqld));
        tokio::time::sleep(Duration::from_millis(2300)).await;
        replicas.iter().for_each(|host| host.resume_all());
        cluster.heal("db1");
        renewed(cluster, 3).await;
        assert_eq!(epoch(cluster).await, before);
        assert!(
            !std::fs::read_to_string(db1.log(Kind::Agent))
                .unwrap()
                .contains("fencing:")
        );

        cluster.kill_host("db1");
        let died = Instant::now();
        bed.failed_over_from("db1").await;
        println!("replaced after {:.1?}", died.elapsed());
        bed.end().await;
    });
}

/// Only the link between the primary and one replica fails. The other replica acknowledges.
#[test]
#[ignore = "needs root"]
fn primary_partitioned_from_one_replica() {
    run("one_replica_apart", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster.cut_mysql("db1", "db2", &Direction::BOTH);
        renewed(&bed.cluster, 20).await;
        bed.writer.wait_for_acknowledged(100).await;
        bed.cluster.heal("db1");
        bed.returns("db2", "db1").await;
        nothing_happened(bed, before).await;
    });
}

/// The primary fails while the replicas can reach ZooKeeper but not each other. The election leader is behind and
/// cannot fetch, so the other replica takes over.
#[test]
#[ignore = "needs root"]
fn replicas_partitioned_and_the_leader_is_behind() {
    run("replicas_apart", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.cut_mysql("db2", "db3", &Direction::BOTH);
        votes_first_with_less(&bed, "db1", "db2", "db3").await;
        cluster.host("db3").resume(Kind::Agent);
        cluster
            .wait_for_topology("db3 is the primary", LIMIT, |topology| topology["primary"] == "db3")
            .await;
        // db3 needs acknowledgements from db2.
        cluster.heal("db2");
        bed.end().await;
    });
}

/// The primary reaches ZooKeeper but no replica. Commits block, which must not cause a failover.
#[test]
#[ignore = "needs root"]
fn primary_partitioned_from_all_replicas() {
    partition("all_replicas_apart", &Direction::BOTH);
}

/// The one-way variant: the replicas receive events, but their acknowledgements are dropped.
#[test]
#[ignore = "needs root"]
fn acknowledgements_lost() {
    partition("acknowledgements_lost", &[Direction::In]);
}

fn partition(name: &str, ways: &[Direction]) {
    run(name, async move |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        for replica in ["db2", "db3"] {
            bed.cluster.cut_mysql("db1", replica, ways);
        }
        wait_for("commits wait", LIMIT, async || {
            let agent = bed
                .cluster
                .tree
                .get("agents/db1")
                .await?
                .ok_or("the agent is not registered")?;
            if agent["reason"] == "blocked" {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        renewed(&bed.cluster, 20).await;
        bed.cluster.heal("db1");
        for replica in ["db2", "db3"] {
            bed.returns(replica, "db1").await;
        }
        nothing_happened(bed, before).await;
    });
}
