//! Role changes with large transactions on slow links, and with fragmented GTID sets.

use std::time::Instant;

use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, ClusterOptions, Host, Kind, run, wait_for};

use super::crashes::votes;

fn options() -> ClusterOptions {
    lossless().standalone().default_timing()
}

pub(super) async fn wait_until(host: &Host, condition: &str) {
    wait_for(&format!("{condition} on {}", host.name), LIMIT, async || {
        let rows = host
            .try_query::<(u8,)>(&format!("SELECT 1 FROM DUAL WHERE {condition}"))
            .await?;
        if rows.is_empty() { Err("false".into()) } else { Ok(()) }
    })
    .await;
}

/// Creates `app.big` with 1,000 empty rows on all servers.
async fn create_table(cluster: &Cluster) {
    let fill = "INSERT INTO app.big WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                SELECT i, '' FROM n";
    cluster
        .host("db1")
        .execute(&["CREATE TABLE app.big (id INT PRIMARY KEY, v LONGBLOB)", fill])
        .await;
    for host in &cluster.hosts {
        wait_until(host, "EXISTS (SELECT 1 FROM app.big)").await;
    }
}

async fn wait_for_promotion(cluster: &Cluster, old: &str) -> String {
    let start = Instant::now();
    let promoted = |topology: &serde_json::Value| topology["primary"].is_string() && topology["primary"] != old;
    let topology = cluster
        .wait_for_topology("a replica is promoted", LIMIT, promoted)
        .await;
    println!("promoted after {:?}", start.elapsed());
    topology["primary"].as_str().expect("a name").to_owned()
}

/// db2 leads the election but lacks a 30 MB transaction, which takes 6 s to transfer.
fn leader_is_behind(name: &str, db3_priority: u32, expected: &'static str) {
    run(name, async move |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options().set("db3", "failover.priority", db3_priority)).await;
        let cluster = &bed.cluster;
        create_table(cluster).await;
        cluster.throttle("db2", Some(40));
        cluster
            .host("db1")
            .execute(&["UPDATE app.big SET v = REPEAT('x', 30000)"])
            .await;
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db1").kill(Kind::Mysqld);
        votes(cluster, "db2").await;
        cluster.host("db3").resume(Kind::Agent);
        assert_eq!(wait_for_promotion(cluster, "db1").await, expected);
        assert_eq!(
            cluster
                .host(expected)
                .value::<u64>("SELECT SUM(LENGTH(v)) FROM app.big")
                .await,
            30_000_000
        );
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn leader_yields_to_a_voter_with_a_superset() {
    leader_is_behind("large_yield", 100, "db3");
}

#[test]
#[ignore = "needs root"]
fn necessary_fetch_runs_to_completion() {
    leader_is_behind("large_fetch", 0, "db2");
}

#[test]
#[ignore = "needs root"]
fn partial_transaction_leaves_no_row_locks() {
    run("large_partial", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        create_table(cluster).await;
        let replicas = ["db2", "db3"];
        replicas.iter().for_each(|name| cluster.throttle(name, Some(20)));
        let crash = async {
            let locked = "(SELECT COUNT(*) FROM performance_schema.data_locks WHERE OBJECT_NAME = 'big') > 200";
            for name in replicas {
                wait_until(cluster.host(name), locked).await;
            }
            cluster.host("db1").kill(Kind::Mysqld);
        };
        let update = cluster
            .host("db1")
            .try_query::<(u8,)>("UPDATE app.big SET v = REPEAT('x', 50000)");
        assert!(tokio::join!(update, crash).0.is_err());

        let start = Instant::now();
        let primary = cluster.host(&wait_for_promotion(cluster, "db1").await);
        primary.execute(&["UPDATE app.big SET v = 'new' WHERE id = 1"]).await;
        println!("first row updated {:?} after the crash", start.elapsed());
        for name in replicas {
            wait_until(cluster.host(name), "(SELECT SUM(LENGTH(v)) FROM app.big) = 3").await;
        }
        wait_until(
            primary,
            "NOT EXISTS (SELECT 1 FROM performance_schema.replication_applier_status)",
        )
        .await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn roles_change_with_50_000_gtid_intervals() {
    run("large_gtid_set", async |sandbox| {
        // Cargo's unoptimized agent needs several times longer to parse such a set. `MYSQL_HA_AGENT` names another.
        let options = match std::env::var_os("MYSQL_HA_AGENT") {
            Some(_) => options(),
            None => options()
                .set("*", "heartbeat.interval", "3s")
                .set("*", "heartbeat.timeout", "5s")
                .set("*", "zookeeper.renew_interval", "3s")
                .set("*", "zookeeper.op_timeout", "5s")
                .set("*", "zookeeper.session_timeout", "30s"),
        };
        let cluster = Cluster::start(&sandbox, options).await;
        // 1.1 MB of text, more than ZooKeeper accepts.
        let intervals: String = (100_000_000..100_050_000).map(|n| format!(":{n}0-{n}5")).collect();
        let purge = format!("SET GLOBAL gtid_purged = '+11111111-1111-1111-1111-111111111111{intervals}'");
        for host in cluster.hosts.iter().rev() {
            drop(host.hold(&purge).await);
        }
        let bed = TestBed::of(cluster).await;
        let cluster = &bed.cluster;
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        cluster.host("db2").kill(Kind::Mysqld);
        wait_for_promotion(cluster, "db2").await;
        bed.end().await;
    });
}
