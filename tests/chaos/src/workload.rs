//! Production load: sysbench, large transactions, DDL, log rotation, slow links and busy CPUs. None of it may change a
//! role.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fixtures::rng::Rng;
use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use support::{Cluster, Host, Program, sysbench, wait_for};

use super::injection::host_of;
use super::plan::Place;

const TABLES: &str = "app.t, app.big, app.sbtest1, app.sbtest2";
/// The longest that one statement may take, including the wait for a throttled replica.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(180);

/// Occasional heavy work that runs beside sysbench.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Job {
    /// Inserts this much in one transaction.
    LargeTransaction { megabytes: u64 },
    /// The same while all links are limited.
    ThrottledTransaction { megabytes: u64, megabits_per_second: u32 },
    /// Rebuilds a table that sysbench is using.
    AlterTable,
    /// Flushes the logs on every server, as logrotate does. This creates errant GTIDs on the replicas.
    RotateLogs,
    /// Keeps eight threads per core busy for ten seconds, at the servers' priority.
    SaturateCpus,
}

impl Job {
    /// Picks the job of one round.
    pub(crate) fn random(chance: &mut Rng) -> Self {
        match chance.between(0, 23) {
            0 => Self::LargeTransaction { megabytes: 500 },
            1..=6 => Self::LargeTransaction {
                megabytes: chance.between(10, 100),
            },
            7..=10 => Self::ThrottledTransaction {
                megabytes: chance.between(5, 40),
                megabits_per_second: 40,
            },
            11..=15 => Self::AlterTable,
            16..=19 => Self::RotateLogs,
            _ => Self::SaturateCpus,
        }
    }

    /// Runs the job once. An error is expected only if a fault interrupts it.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<(), String> {
        let primary = host_of(cluster, Place::Primary).await;
        match self {
            Self::LargeTransaction { megabytes } => insert(primary, megabytes).await,
            Self::ThrottledTransaction {
                megabytes,
                megabits_per_second,
            } => {
                let throttle = |rate| cluster.hosts.iter().for_each(|host| cluster.throttle(&host.name, rate));
                throttle(Some(megabits_per_second));
                let result = insert(primary, megabytes).await;
                throttle(None);
                result
            }
            Self::AlterTable => execute(primary, "ALTER TABLE app.sbtest1 FORCE").await,
            Self::RotateLogs => {
                for host in &cluster.hosts {
                    execute(host, "FLUSH SLOW LOGS; FLUSH BINARY LOGS").await?;
                }
                Ok(())
            }
            Self::SaturateCpus => {
                let end = Instant::now() + Duration::from_secs(10);
                let cores = std::thread::available_parallelism().map_or(1, usize::from);
                let spin = move || {
                    while Instant::now() < end {
                        std::hint::spin_loop();
                    }
                };
                join_all((0..8 * cores).map(|_| tokio::task::spawn_blocking(spin))).await;
                Ok(())
            }
        }
    }
}

async fn insert(primary: &Host, megabytes: u64) -> Result<(), String> {
    let rows = format!("SELECT id, REPEAT(RANDOM_BYTES(1000), 1000) FROM app.numbers WHERE id <= {megabytes}");
    execute(primary, &format!("TRUNCATE app.big; INSERT INTO app.big {rows}")).await
}

/// Runs statements separated by `; ` and stops at the first error.
async fn execute(host: &Host, statements: &str) -> Result<(), String> {
    let mut conn = host.connect(false).await?;
    for statement in statements.split("; ") {
        let result = tokio::time::timeout(STATEMENT_TIMEOUT, conn.query_drop(statement)).await;
        result
            .map_err(|_| format!("{}: `{statement}` timed out", host.name))?
            .map_err(|error| format!("{}: `{statement}`: {error}", host.name))?;
    }
    Ok(())
}

/// Creates and fills the tables.
pub(crate) async fn prepare(primary: &Host) {
    sysbench::prepare(primary);
    let statements = [
        "CREATE TABLE app.big (id INT PRIMARY KEY, v LONGBLOB)",
        "CREATE TABLE app.numbers (id INT PRIMARY KEY)",
        "INSERT INTO app.numbers SELECT id FROM app.sbtest1 WHERE id <= 1000",
    ];
    primary.execute(&statements).await;
}

/// A sysbench process that moves with the primary.
#[derive(Default)]
pub(crate) struct Sysbench {
    running: Option<(String, Program)>,
    /// The output of all runs, as of the last pause.
    log: String,
}

impl Sysbench {
    /// Keeps sysbench running against the current primary. It exits when it loses a connection, so it is restarted.
    /// Once `paused` is set, it stays stopped until the next call.
    pub(crate) async fn run(&mut self, cluster: &Cluster, paused: &AtomicBool) -> ! {
        while !paused.load(Ordering::Relaxed) {
            let primary = host_of(cluster, Place::Primary).await;
            if !self
                .running
                .as_mut()
                .is_some_and(|(host, program)| *host == primary.name && program.is_running())
            {
                let test = "oltp_read_write --threads=8 --rate=50 --time=600 --report-interval=1";
                let program = sysbench::start(cluster, primary, test);
                self.running = Some((primary.name.clone(), program));
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if let Some((_, program)) = self.running.take() {
            self.log = program.log();
        }
        std::future::pending().await
    }

    /// Stops sysbench and returns the number of transactions, summed from the per-second reports of all its runs.
    pub(crate) fn stop(self) -> u64 {
        let log = self.running.map_or(self.log, |(_, program)| program.log());
        let rates = log
            .lines()
            .filter_map(|line| line.split_once("tps: ")?.1.split(' ').next()?.parse::<f64>().ok());
        let transactions = rates.sum::<f64>() as u64;
        assert!(transactions > 0, "sysbench committed nothing: {log}");
        transactions
    }
}

/// Panics unless all servers reach the same table checksums. All clients must have stopped.
pub(crate) async fn assert_equal_checksums(cluster: &Cluster, limit: Duration) {
    wait_for("all servers have the same table checksums", limit, async || {
        let mut checksums = Vec::new();
        for host in &cluster.hosts {
            checksums.push(
                host.try_query::<(String, u64)>(&format!("CHECKSUM TABLE {TABLES}"))
                    .await?,
            );
        }
        if checksums.iter().all(|each| *each == checksums[0]) {
            Ok(())
        } else {
            Err(format!("{checksums:?}"))
        }
    })
    .await;
}
