//! The write pause in a switchover, through the router with `keep_sessions` and for direct clients.
//!
//! A session's pause is its slowest write, including a direct client's reconnect and retries. The period runs from the
//! `promote` command until the cluster is stable and the router has moved all sessions. Idle direct sessions do not
//! reconnect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use mysql_ha_client::{ActiveDsSelector, Connection, DataSource, GroupDataSource, ZkWatcher};
use serde_json::json;
use support::manual_topology::{app, options};
use support::statistics::percentile;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, ClusterOptions, Router, Sandbox, wait_for};
use tokio::task::JoinSet;
use tokio::time::sleep;

const SESSIONS: usize = 1000;
const BUSY: usize = 50;
/// Switchovers per route.
const ROUNDS: usize = 5;
/// A busy session's wait between writes. Without it, replica lag would dominate the pause.
const THINK_TIME: Duration = Duration::from_millis(25);

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

enum Session {
    Direct(Arc<GroupDataSource>, Connection),
    Routed(Conn),
}

impl Session {
    /// Inserts one row. Only a direct client may reconnect and retry.
    async fn write(&mut self) {
        let insert = || {
            format!(
                "INSERT INTO t (id) VALUES ({})",
                NEXT_ID.fetch_add(1, Ordering::Relaxed)
            )
        };
        match self {
            Self::Routed(conn) => conn
                .query_drop(insert())
                .await
                .expect("no write through the router fails"),
            Self::Direct(source, conn) => {
                while !(conn.is_good() && conn.query_drop(insert()).await.is_ok()) {
                    *conn = source.get_connection().await.expect("there is a primary");
                }
            }
        }
    }

    /// Writes until `stop` is set. Returns the slowest write that ended after `from`, in milliseconds.
    async fn slowest_write(mut self, from: Instant, stop: Arc<AtomicBool>) -> f64 {
        let mut slowest = Duration::ZERO;
        while !stop.load(Ordering::Relaxed) {
            let sent = Instant::now();
            self.write().await;
            if Instant::now() > from {
                slowest = slowest.max(sent.elapsed());
            }
            sleep(THINK_TIME).await;
        }
        slowest.as_secs_f64() * 1000.0
    }
}

/// Alternates the routes while the primary role rotates over three hosts, and prints the pauses.
pub(crate) async fn run(sandbox: &Sandbox, mysqld: Vec<String>) {
    let cluster = Cluster::start(
        sandbox,
        ClusterOptions {
            mysqld,
            ..lossless().default_timing()
        },
    )
    .await;
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    let router = cluster.start_router(json!({"keep_sessions": true, "max_connections": 2 * SESSIONS}));
    wait_for("the router is ready", LIMIT, async || {
        router.writes().await.map_err(|error| error.to_string())
    })
    .await;
    let source = Arc::new(GroupDataSource::new(
        &ZkWatcher::start(options(&cluster)),
        app(),
        ActiveDsSelector,
    ));
    let mut routes = [("direct", None), ("router", Some(&router))].map(|route| (route, Vec::new(), Vec::new()));
    for round in 0..2 * ROUNDS {
        let ((name, router), medians, longest) = &mut routes[round % 2];
        let target = &cluster.hosts[(round + 1) % 3].name;
        let (mut pauses, took) = switchover(&cluster, target, *router, &source).await;
        let [median, max] = [0.5, 1.0].map(|share| percentile(&mut pauses, share));
        println!("{name}, to {target}: median {median:.0} ms, longest {max:.0} ms, settled after {took:.1?}");
        medians.push(median);
        longest.push(max);
    }
    println!("\n| pause in ms, median (range) of {ROUNDS} | median session | slowest session |\n| --- | ---: | ---: |");
    for ((name, _), medians, longest) in routes {
        let [median, longest] = [medians, longest].map(|mut all| {
            let [median, min, max] = [0.5, 0.0, 1.0].map(|share| percentile(&mut all, share));
            format!("{median:.0} ({min:.0} to {max:.0})")
        });
        println!("| {name} | {median} | {longest} |");
    }
}

/// Opens the sessions and promotes `target`. Returns the pause of each busy session and the length of the period.
async fn switchover(
    cluster: &Cluster,
    target: &str,
    router: Option<&Router>,
    source: &Arc<GroupDataSource>,
) -> (Vec<f64>, Duration) {
    let open = async |_| match router {
        Some(router) => Session::Routed(router.writes().await.expect("the router accepts the login")),
        None => Session::Direct(
            Arc::clone(source),
            source.get_connection().await.expect("there is a primary"),
        ),
    };
    let mut idle: Vec<Session> = stream::iter(0..SESSIONS).map(open).buffer_unordered(20).collect().await;
    let moved_before = moved(router).await.expect("the router has metrics");
    let (from, stop) = (
        Instant::now() + Duration::from_secs(2),
        Arc::new(AtomicBool::new(false)),
    );
    let busy: JoinSet<f64> = idle
        .drain(..BUSY)
        .map(|session| session.slowest_write(from, Arc::clone(&stop)))
        .collect();
    tokio::time::sleep_until(from.into()).await;
    let answer = cluster.subcommand(target, &["promote", target]).await;
    assert_eq!(answer.code, 0, "{}{}", answer.stdout, answer.stderr);
    at_rest(cluster, target).await;
    wait_for("all sessions have moved", LIMIT, async || {
        match moved(router).await? - moved_before {
            count if router.is_some() && count < SESSIONS => Err(format!("{count} have")),
            _ => Ok(()),
        }
    })
    .await;
    stop.store(true, Ordering::Relaxed);
    (busy.join_all().await, from.elapsed())
}

/// Returns how many sessions the router has moved.
async fn moved(router: Option<&Router>) -> Result<usize, String> {
    let Some(router) = router else { return Ok(0) };
    let metrics = router.ask("/metrics").await?.body;
    let lines = metrics
        .lines()
        .filter(|line| !line.starts_with('#') && line.contains("router_sessions_moved_total"));
    Ok(lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok())
        .sum())
}
