//! A fenced server must stop acknowledging writes within `fencing.budget`, whatever blocks the fence. The lease expires
//! at that point, so these tests assert on elapsed time and print it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mysql_ha_agent::mysql::connection::error::MysqlError;
use mysql_ha_agent::mysql::connection::{Connection, Target};
use mysql_ha_agent::mysql::fencing::fence::Fenced;
use mysql_ha_core::fencing::containment::IfBlocked;
use support::mysqld::{LONG, Server};

use super::fence::{fence_of, hanging, server, session};

/// The default `fencing.budget`.
const BUDGET: Duration = Duration::from_secs(1);

/// A shorter stall cannot make the fence late: 30% of the budget remains for the last step.
const MAX_STALL: Duration = Duration::from_millis(200);

/// Returns the result of `work` and how long the machine stalled meanwhile, which no budget can cover. A sleeping
/// thread detects stalls by waking late.
async fn measure_stalls<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let over = Arc::new(AtomicBool::new(false));
    let ends = over.clone();
    let sleeper = std::thread::spawn(move || {
        let mut stood = Duration::ZERO;
        while !ends.load(Ordering::Relaxed) {
            let before = Instant::now();
            std::thread::sleep(Duration::from_millis(1));
            stood += Some(before.elapsed())
                .filter(|slept| *slept > MAX_STALL)
                .unwrap_or_default();
        }
        stood
    });
    let done = work.await;
    over.store(true, Ordering::Relaxed);
    (done, sleeper.join().unwrap())
}

/// Fences the server and asserts that writes stop within the budget. Returns the start time and the deadline.
async fn fence_within_the_budget(server: &Server, what: &str) -> (Instant, Instant) {
    let mut fence = fence_of(server, true).await;
    let start = Instant::now();
    let (report, stood) = measure_stalls(fence.escalate(BUDGET, IfBlocked::Kill, || true)).await;
    let (took, budget) = (start.elapsed(), BUDGET + stood);
    println!(
        "{what}: {:.0} ms, last step {:?} {:?}",
        took.as_secs_f64() * 1000.0,
        report.fence_step.map(|fence_step| fence_step.code()),
        report.problems
    );
    match &report.fenced {
        Fenced::ReadOnly => {
            let write = server.login().await.run("INSERT INTO app.x VALUES (-1)", LONG).await;
            assert!(matches!(write, Err(MysqlError::ReadOnly { .. })), "{write:?}");
        }
        Fenced::Dead => {}
        other => panic!("{what}: {other:?}, {report:?}"),
    }
    assert!(
        report.fenced_after.is_some_and(|after| after <= budget),
        "{what}: {took:?} of {budget:?}, {report:?}"
    );
    (start, start + budget)
}

#[tokio::test]
#[ignore = "needs servers"]
async fn tables_locked_by_an_administrator() {
    let server = server().await;
    let _admin = session(&server.root(), &["LOCK TABLES app.x WRITE"]).await;
    fence_within_the_budget(&server, "LOCK TABLES").await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_global_read_lock() {
    let server = server().await;
    let _admin = session(&server.root(), &["FLUSH TABLES WITH READ LOCK"]).await;
    fence_within_the_budget(&server, "FLUSH TABLES WITH READ LOCK").await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn an_alter_that_runs() {
    let server = server().await;
    let rows = "INSERT INTO app.big SELECT n, REPEAT('x', 200) FROM (WITH RECURSIVE c AS (SELECT 1 AS n UNION ALL \
                SELECT n + 1 FROM c WHERE n < 40000) SELECT n FROM c) AS numbers";
    let create = "CREATE TABLE app.big (id INT PRIMARY KEY, t VARCHAR(200))";
    server
        .root_runs(&[
            "SET SESSION cte_max_recursion_depth = 1000000, sql_log_bin = 0",
            create,
            rows,
        ])
        .await;
    // The expensive expression would keep the ALTER running for many seconds.
    let alter = "ALTER TABLE app.big ADD COLUMN c CHAR(64) AS (SHA2(REPEAT(t, 1000), 256)) STORED, ALGORITHM=COPY";
    let altering = hanging(&server, &server.root(), alter, "copy to tmp table").await;
    fence_within_the_budget(&server, "ALTER TABLE").await;
    assert!(
        altering.await.unwrap().is_err(),
        "the ALTER finished before the fence, so this test proves nothing"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_commit_that_waits_for_its_acknowledgement() {
    let server = server().await;
    let never = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    server.root_runs(&never).await;
    let commit = hanging(
        &server,
        &server.app(),
        "INSERT INTO app.x VALUES (1)",
        "Waiting for semi-sync ACK",
    )
    .await;
    fence_within_the_budget(&server, "a commit without acknowledgement").await;
    assert!(
        commit.await.unwrap().is_err(),
        "an unacknowledged commit returned success"
    );
}

/// Connects, writes and disconnects in a tight loop. `last` records the latest OK, in nanoseconds after `since`.
async fn hammer(target: Target, since: Instant, id: Arc<AtomicU64>, last: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let Ok(mut connection) = Connection::open(&target, LONG).await else {
            // Refusals are immediate. Yield so that they do not monopolize both cores.
            tokio::task::yield_now().await;
            continue;
        };
        let sql = format!("INSERT INTO app.x VALUES ({})", id.fetch_add(1, Ordering::Relaxed));
        if connection.run(&sql, LONG).await.is_ok() {
            last.fetch_max(u64::try_from(since.elapsed().as_nanos()).unwrap(), Ordering::Relaxed);
        }
    }
}

/// 90 applications, and 10 administrators that `offline_mode` does not stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn a_hundred_clients_that_reconnect() {
    let server = server().await;
    // Closed connections keep their slots briefly, which could leave none for the fence.
    server.root_runs(&["SET GLOBAL max_connections = 1000"]).await;
    let since = Instant::now();
    let (id, last, stop) = (
        Arc::new(AtomicU64::new(1)),
        Arc::new(AtomicU64::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let clients: Vec<_> = (0..100)
        .map(|client| {
            let target = if client < 90 { server.app() } else { server.root() };
            tokio::spawn(hammer(target, since, id.clone(), last.clone(), stop.clone()))
        })
        .collect();
    server.until("(SELECT COUNT(*) FROM app.x) > 500").await;
    let (start, end) = fence_within_the_budget(&server, "100 clients that reconnect").await;
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    let acknowledged = since + Duration::from_nanos(last.load(Ordering::Relaxed));
    println!(
        "  last write acknowledged {:.0} ms after the start",
        acknowledged.saturating_duration_since(start).as_secs_f64() * 1000.0
    );
    assert!(acknowledged <= end);
}
