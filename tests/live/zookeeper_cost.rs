//! What an idle cluster writes to ZooKeeper, also with the GTIDs of a thousand former primaries.

use std::time::Duration;

use serde_json::Value;
use support::cost::{add_large_gtid_set, zookeeper_writes};
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, Kind, run, wait_for};

const PERIOD: Duration = Duration::from_secs(10);

/// Waits until the record at `node` satisfies `condition`, and returns it.
async fn record_where(cluster: &Cluster, node: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_for(&format!("{node} is as expected"), LIMIT, async || {
        let record = cluster.tree.get(node).await?.ok_or("it does not exist")?;
        if !condition(&record) {
            return Err(format!("{:.2000}", record.to_string()));
        }
        Ok(record)
    })
    .await
}

async fn replicas_are_idle(cluster: &Cluster) {
    for node in ["agents/db2", "agents/db3"] {
        record_where(cluster, node, |agent| agent["idle"] == true).await;
    }
}

/// Waits until all records refer to the current base, and returns its id.
async fn all_abbreviated(cluster: &Cluster) -> Value {
    let bases = record_where(cluster, "gtid_base", |_| true).await;
    let id = &bases["current"]["id"];
    for node in ["lease", "agents/db1", "agents/db2", "agents/db3"] {
        record_where(cluster, node, |record| record["gtid_base"]["id"] == *id).await;
    }
    id.clone()
}

async fn assert_status_has_whole_sets(cluster: &Cluster) {
    let status = cluster.subcommand("db3", &["status", "--json"]).await.json();
    for member in status["members"].as_array().expect("a list") {
        let executed = member["agent"]["server"]["executed"].as_str().unwrap_or_default();
        assert!(executed.split(',').count() > 1000, "{member}");
    }
}

#[test]
#[ignore = "needs servers"]
fn a_long_gtid_set_is_stored_once() {
    run("gtid-base", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().default_timing().standalone()).await;
        add_large_gtid_set(&cluster).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;

        let first = all_abbreviated(&cluster).await;
        replicas_are_idle(&cluster).await;
        let writes = zookeeper_writes(&cluster, PERIOD).await;
        println!("{writes:?}");
        // A new cluster's records take about 2 kB.
        assert!(
            writes.log_bytes_per_second / writes.transactions_per_second < 3000.0,
            "{writes:?}"
        );
        assert_status_has_whole_sets(&cluster).await;

        // A grown set gets a new base.
        let bed = TestBed::with_running_agents(cluster, Default::default()).await;
        let cluster = &bed.cluster;
        for server in 1..=20 {
            let next = format!("SET gtid_next = '22222222-2222-2222-2222-{server:012}:1'");
            let statements = [&next, "BEGIN", "COMMIT", "SET gtid_next = AUTOMATIC"];
            cluster.host("db1").execute(&statements).await;
        }
        record_where(cluster, "gtid_base", |bases| bases["previous"]["id"] == first).await;
        all_abbreviated(cluster).await;

        // Losing the node takes no member out of service.
        let topology = cluster.tree.get("topology").await;
        cluster.tree.delete("gtid_base").await;
        all_abbreviated(cluster).await;
        assert_eq!(cluster.tree.get("topology").await, topology);
        assert_status_has_whole_sets(cluster).await;

        // The election and the rewind read abbreviated records.
        cluster.host("db1").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;
        cluster.subcommand("db1", &["prestart"]).await.expect_code(0);
        cluster.start_mysqld("db1").await;
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}
