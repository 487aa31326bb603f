//! Measures router overhead: `cargo bench --bench router`. Takes about two minutes.
//!
//! The same load reaches one mysqld directly and through `mysql-ha-agent route`, HAProxy (TCP mode) and MySQL Router.
//! The routes alternate in one-second samples, so background noise affects all of them. Everything runs on one machine.
//! With few cores, throughput largely reflects the CPU time that a proxy takes from mysqld and the client.
//!
//! *Added* is the difference from the direct route. *Resident* is the proxy's memory with idle, authenticated
//! connections. No result is asserted.

mod ways;

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use mysql_ha_agent::host::runtime::limits::raise_open_files;
use support::manual_topology::{LIMIT, ManualTopology};
use support::statistics::percentile;
use support::{resident_kb, wait_for};
use tokio::task::JoinSet;

use ways::Way;

/// Samples per route.
const ROUNDS: usize = 8;
/// Duration of one latency or throughput sample.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// Concurrent connections for throughput. Latency uses one.
const BUSY: usize = 8;
const IDLE: usize = 5000;
/// The connection limit of mysqld and the proxies.
const CONNECTIONS: usize = IDLE + 500;

/// The measurements for one route.
#[derive(Default)]
struct Found {
    /// Queries per second in each sample.
    rates: Vec<f64>,
    /// Latency of each query in microseconds.
    times: Vec<f64>,
    idle_mb: Option<f64>,
}

fn main() {
    let _ = raise_open_files(2 * CONNECTIONS as u64);
    support::run("router", async |sandbox| {
        let mysqld = [format!("--max-connections={CONNECTIONS}"), "--open-files-limit=20000".into()];
        let manual = ManualTopology::with(&sandbox, mysqld.to_vec()).await;
        let ways = Way::all(&manual, sandbox.folder(), CONNECTIONS).await;
        let mut all = ways.each_ref().map(|_| Found::default());
        for _ in 0..ROUNDS {
            for (way, found) in ways.iter().zip(&mut all) {
                // Spawn a task, as applications do. Waking the main future would add a thread hop.
                let alone = tokio::spawn(answers(way.connect().await, Instant::now() + SAMPLE_TIME));
                found.times.extend(alone.await.expect("the task does not panic"));
                found.rates.push(rate(way).await);
            }
        }
        for (way, found) in ways.iter().zip(&mut all) {
            if let Some(pid) = way.pid() {
                found.idle_mb = Some(idle_mb(way, pid).await);
                all_gone(&manual).await;
            }
        }
        print(&ways, &mut all);
    });
}

/// Runs queries sequentially until `end` and returns their latencies in microseconds.
async fn answers(mut conn: Conn, end: Instant) -> Vec<f64> {
    let mut times = Vec::new();
    while Instant::now() < end {
        let asked = Instant::now();
        conn.query_drop("DO 1").await.expect("the server responds");
        times.push(asked.elapsed().as_secs_f64() * 1e6);
    }
    times
}

async fn rate(way: &Way) -> f64 {
    let conns: Vec<Conn> = stream::iter(0..BUSY).then(|_| way.connect()).collect().await;
    let end = Instant::now() + SAMPLE_TIME;
    let clients: JoinSet<_> = conns.into_iter().map(|conn| answers(conn, end)).collect();
    clients.join_all().await.iter().map(Vec::len).sum::<usize>() as f64 / SAMPLE_TIME.as_secs_f64()
}

async fn idle_mb(way: &Way, pid: u32) -> f64 {
    let lease: Vec<Conn> = stream::iter(0..IDLE).map(|_| way.connect()).buffer_unordered(50).collect().await;
    assert_eq!(lease.len(), IDLE);
    resident_kb(pid) as f64 / 1024.0
}

/// Waits until mysqld has closed the previous sample's connections.
async fn all_gone(manual: &ManualTopology) {
    wait_for("idle connections are closed", LIMIT, async || {
        let count = manual
            .cluster
            .host("db1")
            .try_query::<(u64,)>("SELECT COUNT(*) FROM performance_schema.processlist")
            .await?;
        if count[0].0 < 100 { Ok(()) } else { Err(format!("{count:?}")) }
    })
    .await;
}

fn print(ways: &[Way], all: &mut [Found]) {
    println!(
        "\n| in between | answers a second, {BUSY} connections | median, µs | p99 | max | added median | added p99 | resident MB, {IDLE} idle |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"
    );
    let mut direct = None;
    for (way, found) in ways.iter().zip(all) {
        let rate = percentile(&mut found.rates, 0.5);
        let [median, p99, max] = [0.5, 0.99, 1.0].map(|share| percentile(&mut found.times, share));
        let (direct_median, direct_p99) = *direct.get_or_insert((median, p99));
        let idle = found.idle_mb.map_or_else(String::new, |mb| format!("{mb:.0}"));
        println!(
            "| {} | {rate:.0} | {median:.0} | {p99:.0} | {max:.0} | {:.0} | {:.0} | {idle} |",
            way.name,
            median - direct_median,
            p99 - direct_p99,
        );
    }
}
