//! Measurements without a fault. db1 is the primary.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use support::cost::{ZookeeperWrites, zookeeper_writes};
use support::statistics::percentile;
use support::test_bed::LIMIT;
use support::{Cluster, Follow, Host, Writer, WriterOptions, sysbench, wait_for};

use super::results::{Sample, Unit};

const CLIENTS: u32 = 16;
const THROUGHPUT_SECONDS: u32 = 3;
const LATENCY_SECONDS: u32 = 2;
const COST_PERIOD: Duration = Duration::from_secs(20);
const LIGHT_RATE: u32 = 10;

pub(super) async fn warm_up(cluster: &Cluster) {
    insert(cluster, CLIENTS, THROUGHPUT_SECONDS).await;
}

/// Measures the throughput of many clients, and then the latency of one.
pub(super) async fn commits(cluster: &Cluster) -> Vec<Sample> {
    let count = insert(cluster, CLIENTS, THROUGHPUT_SECONDS).await.len();
    let throughput = count as f64 / f64::from(THROUGHPUT_SECONDS);

    let mut latencies = insert(cluster, 1, LATENCY_SECONDS).await;
    let [median, p99] = [0.5, 0.99].map(|share| percentile(&mut latencies, share));
    vec![
        Sample::new(
            format!("Commits per second, {CLIENTS} clients"),
            Unit::Number,
            throughput,
        ),
        Sample::new("Commit latency, one client, median", Unit::Milliseconds, median),
        Sample::new("Commit latency, one client, p99", Unit::Milliseconds, p99),
    ]
}

/// Commits single inserts at full speed, and returns the latency of each in ms. Leaves no backlog for the next run.
async fn insert(cluster: &Cluster, clients: u32, seconds: u32) -> Vec<f64> {
    let test = format!("oltp_insert --threads={clients} --time={seconds}");
    let latencies = sysbench::latencies(cluster.host("db1"), &test);

    let ended = Instant::now();
    wait_until_applied(cluster).await;
    eprintln!("{test}: the replicas caught up in {:.1?}", ended.elapsed());
    latencies
}

pub(super) async fn wait_until_applied(cluster: &Cluster) {
    let executed: String = cluster.host("db1").value("SELECT @@global.gtid_executed").await;
    let wait = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 10)");
    for host in &cluster.hosts {
        wait_for("the replicas have caught up", LIMIT, async || {
            match host.value::<u8>(&wait).await {
                0 => Ok(()),
                _ => Err(format!("{} lags", host.name)),
            }
        })
        .await;
    }
}

/// Measures the load that the agents and guards cause. Each row's title starts with `label`.
pub(super) async fn cost(cluster: &Cluster, label: &str) -> Vec<Sample> {
    // The adoption's last steps are not part of the case.
    tokio::time::sleep(Duration::from_secs(3)).await;

    let rates = join_all(cluster.hosts.iter().map(|host| statements_per_second(host)));
    let (rates, idle) = join(rates, zookeeper_writes(cluster, COST_PERIOD)).await;
    let mut samples = Vec::new();
    for (host, rate) in cluster.hosts.iter().zip(rates) {
        let title = format!("{label}, idle: statements/s on {}", host.name);
        samples.push(Sample::new(title, Unit::Number, rate));
    }
    samples.extend(zookeeper_samples(&format!("{label}, idle"), idle));

    let client = WriterOptions {
        rate: Some(LIGHT_RATE),
        follow: Follow::Fixed("db1".into()),
        ..WriterOptions::default()
    };
    let writer = Writer::start(cluster, client);
    writer.wait_for_acknowledged(10).await;
    let loaded = zookeeper_writes(cluster, COST_PERIOD).await;
    writer.stop().await;
    samples.extend(zookeeper_samples(&format!("{label}, {LIGHT_RATE} commits/s"), loaded));
    samples
}

/// The result includes the measurement's own statements, about 0.1 per second.
async fn statements_per_second(host: &Host) -> f64 {
    let before = global_status(host, "Questions").await;
    tokio::time::sleep(COST_PERIOD).await;
    let after = global_status(host, "Questions").await;
    (after - before) as f64 / COST_PERIOD.as_secs_f64()
}

pub(super) async fn global_status(host: &Host, name: &str) -> u64 {
    let rows: Vec<(String, u64)> = host.query(&format!("SHOW GLOBAL STATUS LIKE '{name}'")).await;
    rows[0].1
}

fn zookeeper_samples(label: &str, writes: ZookeeperWrites) -> [Sample; 2] {
    let megabytes_per_day = writes.log_bytes_per_second * 86_400.0 / 1e6;
    [
        Sample::new(
            format!("{label}: ZooKeeper transactions/s"),
            Unit::Number,
            writes.transactions_per_second,
        ),
        Sample::new(
            format!("{label}: ZooKeeper log, MB/day"),
            Unit::Number,
            megabytes_per_day,
        ),
    ]
}
