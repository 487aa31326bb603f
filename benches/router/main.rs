//! Measures router overhead: `cargo bench --bench router [-- PART…]`. Each part takes up to three minutes.
//!
//! The parts are `speed`, `idle`, `streaming` and `pause`. The default is all of them.
//!
//! The same load reaches one mysqld directly and through `mysql-ha-agent route`, HAProxy (TCP mode) and MySQL Router.
//! The routes alternate in one-second samples, so background noise affects all of them. Everything runs on one machine.
//! With few cores, throughput largely reflects the CPU time that a proxy takes from mysqld and the client.
//!
//! *Added* is the difference from the direct route. No target is asserted.

mod memory;
mod pause;
mod ways;

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use mysql_ha_agent::os::runtime::limits::raise_open_files;
use support::manual_topology::ManualTopology;
use support::statistics::percentile;
use tokio::task::JoinSet;

use ways::Way;

const PARTS: [&str; 4] = ["speed", "idle", "streaming", "pause"];
/// Samples per route.
const ROUNDS: usize = 8;
/// Duration of one latency or throughput sample.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// Concurrent connections for throughput. Latency uses one.
const BUSY: usize = 8;
/// The connection limit of mysqld and the proxies.
const CONNECTIONS: usize = memory::IDLE + 500;

/// The measurements for one route.
#[derive(Default)]
struct Found {
    /// Queries per second in each sample.
    rates: Vec<f64>,
    /// Latency of each query in microseconds.
    times: Vec<f64>,
}

fn main() {
    let _ = raise_open_files(2 * CONNECTIONS as u64);
    // Cargo adds `--bench`.
    let chosen: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect();
    assert!(
        chosen.iter().all(|part| PARTS.contains(&part.as_str())),
        "the parts are {PARTS:?}"
    );
    for part in PARTS
        .into_iter()
        .filter(|part| chosen.is_empty() || chosen.iter().any(|name| name == part))
    {
        // Each part starts its own processes, so that it does not inherit memory from another.
        support::run("router", async |sandbox| {
            let mysqld = vec![
                format!("--max-connections={CONNECTIONS}"),
                "--open-files-limit=20000".into(),
            ];
            if part == "pause" {
                return pause::run(&sandbox, mysqld).await;
            }
            let manual = ManualTopology::with(&sandbox, mysqld).await;
            let ways = Way::all(&manual, sandbox.folder(), CONNECTIONS).await;
            match part {
                "idle" => memory::idle(&manual, &ways).await,
                "streaming" => memory::streaming(&ways).await,
                _ => speed(ways).await,
            }
        });
    }
}

/// Prints latency and throughput. It omits the TLS route, because the direct route has no TLS.
async fn speed(mut ways: Vec<Way>) {
    ways.retain(|way| !way.tls);
    let mut all: Vec<Found> = ways.iter().map(|_| Found::default()).collect();
    for _ in 0..ROUNDS {
        for (way, found) in ways.iter().zip(&mut all) {
            // Spawn a task, as applications do. Waking the main future would add a thread hop.
            let alone = tokio::spawn(answers(way.connect().await, Instant::now() + SAMPLE_TIME));
            found.times.extend(alone.await.expect("the task does not panic"));
            found.rates.push(rate(way).await);
        }
    }
    print(&ways, &mut all);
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

fn print(ways: &[Way], all: &mut [Found]) {
    println!(
        "\n| in between | answers a second, {BUSY} connections | median, µs | p99 | max | added median | added p99 |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | ---: |"
    );
    let mut direct = None;
    for (way, found) in ways.iter().zip(all) {
        let rate = percentile(&mut found.rates, 0.5);
        let [median, p99, max] = [0.5, 0.99, 1.0].map(|share| percentile(&mut found.times, share));
        let (direct_median, direct_p99) = *direct.get_or_insert((median, p99));
        println!(
            "| {} | {rate:.0} | {median:.0} | {p99:.0} | {max:.0} | {:.0} | {:.0} |",
            way.name,
            median - direct_median,
            p99 - direct_p99,
        );
    }
}
