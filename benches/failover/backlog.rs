//! A crash of the primary's mysqld while both replicas have 20,000 sysbench transactions to apply.
//!
//! Each run starts a new cluster on a real disk, with default timing and MySQL's default buffer pool and redo log.
//! Needs `sysbench`.
//!
//! db2 is the preferred candidate. db3 runs at the lowest CPU priority, because on its own host it would take no CPU time
//! from db2. They still share the disk.

use std::process::Command;
use std::time::Duration;

use support::statistics::percentile;
use support::test_bed::{TestBed, lossless};
use support::{Host, Kind, Sandbox, sysbench, wait_for};

const TRANSACTIONS: u32 = 20_000;
const TIMEOUT: Duration = Duration::from_secs(300);

/// Measures the client's write gap `runs` times, and prints the result.
pub(crate) fn measure(runs: u32) {
    eprintln!("the agent is {}", support::binary().display());
    let mut gaps: Vec<f64> = (0..runs)
        .map(|_| support::run_on_disk("bench_backlog", async |sandbox| run(&sandbox).await))
        .collect();
    let [median, max] = [0.5, 1.0].map(|share| percentile(&mut gaps, share));
    println!("\n| mysqld killed with a backlog, {runs} runs, ms | median | max |\n| --- | ---: | ---: |");
    println!("| **client's write gap** | {median:.0} | {max:.0} |");
}

/// Returns the gap in ms. Panics on a lost write or a second writer.
async fn run(sandbox: &Sandbox) -> f64 {
    let mut options = lossless()
        .standalone()
        .default_timing()
        .set("db3", "failover.priority", 1);
    options.mysqld = [
        "--innodb-buffer-pool-size=128M",
        "--loose-innodb-redo-log-capacity=100M",
    ]
    .map(Into::into)
    .into();
    let bed = TestBed::start(sandbox, options).await;
    let (primary, replicas) = bed.cluster.hosts.split_first().expect("there are hosts");
    // This only shortens the setup.
    primary
        .execute(&["SET GLOBAL sync_binlog = 0, GLOBAL innodb_flush_log_at_trx_commit = 2"])
        .await;
    sysbench::prepare(primary);
    let prepared: String = primary.value("SELECT @@global.gtid_executed").await;
    let mut locks = Vec::new();
    for replica in replicas {
        replica
            .execute(&[&format!("DO WAIT_FOR_EXECUTED_GTID_SET('{prepared}')")])
            .await;
        locks.push(replica.hold("LOCK TABLES app.sbtest1 READ, app.sbtest2 READ").await);
    }
    sysbench::run(
        primary,
        &format!("oltp_write_only --threads=16 --time=0 --events={TRANSACTIONS}"),
    );
    // Unlike the backlog, the dirty pages that the setup leaves are not part of the case.
    primary.run(&["sync"]);
    lower_priority(bed.cluster.host("db3"));
    // With a write in flight, db2 might have to fetch it from db3, and so wait for that applier.
    let paused = bed.writer.pause_between_writes().await;
    for lock in locks {
        lock.disconnect().await.expect("the lock can be released");
    }

    primary.kill(Kind::Mysqld);
    drop(paused);
    let history = wait_for("the failover is recorded", TIMEOUT, async || {
        // Polling would take CPU time from the appliers.
        tokio::time::sleep(Duration::from_millis(500)).await;
        bed.cluster
            .tree
            .get("history/2")
            .await?
            .ok_or_else(|| "there is no record".to_owned())
    })
    .await;
    let (_, written) = bed.end().await;
    let gap = written.longest_gap().length().as_secs_f64() * 1000.0;
    eprintln!("gap {gap:.0} ms, phases {}", history["phases"]);
    gap
}

fn lower_priority(host: &Host) {
    for kind in [Kind::Mysqld, Kind::Agent] {
        let pid = host.pid(kind).expect("the process runs");
        // Each thread has its own priority. The status is ignored, because a thread may have ended meanwhile.
        let script = format!("renice -n 19 -p $(ls /proc/{pid}/task)");
        Command::new("sh")
            .args(["-c", &script])
            .output()
            .expect("sh can be started");
    }
}
