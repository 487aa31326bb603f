//! A proxy's resident memory with idle sessions, and while it streams a large result.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use support::manual_topology::{LIMIT, ManualTopology};
use support::{resident_kb, wait_for};

use super::ways::Way;

pub(crate) const IDLE: usize = 5000;
const RESULT_BYTES: usize = 1_000_000_000;

/// Prints each proxy's memory with idle, authenticated sessions.
pub(crate) async fn idle(manual: &ManualTopology, ways: &[Way]) {
    println!("\n| in between | resident MB, no sessions | {IDLE} idle |\n| --- | ---: | ---: |");
    for way in ways {
        let Some(pid) = way.pid() else { continue };
        let before = resident_kb(pid);
        let sessions: Vec<Conn> = stream::iter(0..IDLE)
            .map(|_| way.connect())
            .buffer_unordered(50)
            .collect()
            .await;
        println!("| {} | {:.1} | {:.1} |", way.name, mb(before), mb(resident_kb(pid)));
        assert_eq!(sessions.len(), IDLE);
        drop(sessions);
        all_gone(manual).await;
    }
}

/// Prints each proxy's peak memory while a client reads 1 GB in small rows, then in rows of more than one packet.
pub(crate) async fn streaming(ways: &[Way]) {
    println!(
        "\n| in between | resident MB before | peak, 10 kB rows | peak, 20 MB rows |\n| --- | ---: | ---: | ---: |"
    );
    for way in ways {
        let Some(pid) = way.pid() else { continue };
        let mut conn = way.connect().await;
        let before = mb(resident_kb(pid));
        read_result(&mut conn, 10_000).await;
        let small = mb(peak_kb(pid));
        read_result(&mut conn, 20_000_000).await;
        println!("| {} | {before:.1} | {small:.1} | {:.1} |", way.name, mb(peak_kb(pid)));
    }
}

async fn read_result(conn: &mut Conn, row_bytes: usize) {
    let rows = RESULT_BYTES / row_bytes;
    let query = format!(
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         SELECT /*+ SET_VAR(cte_max_recursion_depth = {rows}) */ REPEAT('x', {row_bytes}) FROM n"
    );
    let mut result = conn.query_iter(query).await.expect("the query starts");
    // A proxy without backpressure would buffer the result meanwhile.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut read = 0;
    while result.next().await.expect("the row arrives").is_some() {
        read += 1;
    }
    assert_eq!(read, rows);
}

/// Returns the highest resident size since the process started.
fn peak_kb(pid: u32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .expect("a process has a peak size");
    line.trim().trim_end_matches(" kB").parse().expect("a size is a number")
}

fn mb(kb: u64) -> f64 {
    kb as f64 / 1024.0
}

/// Waits until mysqld has closed the previous sample's connections.
async fn all_gone(manual: &ManualTopology) {
    wait_for("idle connections are closed", LIMIT, async || {
        let db1 = manual.cluster.host("db1");
        let count = db1
            .try_query::<(u64,)>("SELECT COUNT(*) FROM performance_schema.processlist")
            .await?;
        if count[0].0 < 100 {
            Ok(())
        } else {
            Err(format!("{count:?}"))
        }
    })
    .await;
}
