//! What the agents and guards of an idle cluster cost. Work is counted per heartbeat, not per second.

use std::time::Duration;

use support::cost::zookeeper_writes;
use support::test_bed::{at_rest, lossless, renewed};
use support::{Cluster, Host, run};

/// At 2.5 heartbeats a second, this is 22.5 statements a second. About 7 are usual, and a late probe adds two.
const STATEMENTS_PER_HEARTBEAT: u64 = 9;

/// 3.7 are usual, and 7.5 if every report is published. A probe that meets an unapplied heartbeat adds up to three.
const ZOOKEEPER_WRITES_PER_SECOND: f64 = 6.0;

/// What a server has done so far.
struct Counters {
    heartbeats: u64,
    /// Unlike the general log, this includes sessions with `sql_log_off`.
    statements: u64,
}

async fn counters(host: &Host) -> Counters {
    const HEARTBEATS: &str = "SELECT sequence FROM mysql_ha.heartbeat WHERE server_uuid = 'primary'";
    const STATEMENTS: &str =
        "SELECT VARIABLE_VALUE FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Questions'";

    Counters {
        heartbeats: host.value(HEARTBEATS).await,
        statements: host.value(STATEMENTS).await,
    }
}

#[test]
#[ignore = "needs servers"]
fn an_idle_cluster_does_little_work() {
    run("idle", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().default_timing().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        renewed(&cluster, 10).await;

        let mut before = Vec::new();
        for host in &cluster.hosts {
            before.push(counters(host).await);
        }
        let writes = zookeeper_writes(&cluster, Duration::from_secs(12)).await;
        println!("{writes:?}");
        assert!(
            writes.transactions_per_second <= ZOOKEEPER_WRITES_PER_SECOND,
            "{writes:?}"
        );

        for (host, before) in cluster.hosts.iter().zip(before) {
            let after = counters(host).await;
            let heartbeats = after.heartbeats - before.heartbeats;
            let statements = after.statements - before.statements;

            let summary = format!("{}: {statements} statements in {heartbeats} heartbeats", host.name);
            println!("{summary}");
            assert!(statements <= heartbeats * STATEMENTS_PER_HEARTBEAT, "{summary}");
        }
    });
}
