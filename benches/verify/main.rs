//! Measures what comparing the data costs: `cargo bench --bench verify -- --help`. The output is Markdown.
//!
//! For the comparison with `pt-table-checksum`, three servers have sysbench's table on disk, and a client commits
//! throughout. They run MySQL 8.0, because Debian's `percona-toolkit` does not support later series.

#![allow(clippy::cast_precision_loss, reason = "the numbers are for people")]

mod costs;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::future::join_all;
use support::statistics::percentile;
use support::test_bed::{at_rest, lossless};
use support::{Cluster, ClusterOptions, Host, MYSQL_PORT, Outcome, Writer, WriterOptions};
use tokio::time::sleep;

/// Compares 'verify' with pt-table-checksum, from the Debian package percona-toolkit.
#[derive(Parser)]
struct Options {
    /// Instead, measure mysqld's processor time on these inputs, or on all of them: small, many, blobs, keyless,
    /// busy, background.
    #[arg(long, num_args = 0.., value_name = "INPUT")]
    costs: Option<Vec<String>>,
    /// Millions of rows. Each million takes 225 MB on each of three servers.
    #[arg(long, default_value_t = 10)]
    millions: u64,
    /// How often each tool runs.
    #[arg(long, default_value_t = 2)]
    runs: u32,
    /// Given by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Fills the table without replication, which would take longer.
async fn load(host: &Host, millions: u64) {
    let insert = |first: u64| {
        format!(
            "INSERT INTO app.big SELECT n + {first}, CRC32(n + {first}) DIV 4, RPAD(SHA2(n + {first}, 256), 119, '-'), \
             LPAD(n, 59, '0') FROM app.numbers"
        )
    };
    let mut statements = [
        "SET GLOBAL read_only = OFF",
        "SET sql_log_bin = 0, cte_max_recursion_depth = 100000",
        "ALTER INSTANCE DISABLE INNODB REDO_LOG",
        "CREATE TABLE app.big (id INT PRIMARY KEY, k INT NOT NULL, c CHAR(120) NOT NULL, pad CHAR(60) NOT NULL)",
        "CREATE TABLE app.numbers (n INT PRIMARY KEY) WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r \
         WHERE n < 100000) SELECT n FROM r",
    ]
    .map(str::to_owned)
    .to_vec();
    statements.extend((0..millions * 10).map(|batch| insert(batch * 100_000)));
    statements.extend(
        [
            "DROP TABLE app.numbers",
            "ANALYZE TABLE app.big",
            "ALTER INSTANCE ENABLE INNODB REDO_LOG",
        ]
        .map(str::to_owned),
    );
    statements.push(format!("SET GLOBAL super_read_only = {}", host.name != "db1"));
    host.execute(&statements.iter().map(String::as_str).collect::<Vec<_>>())
        .await;
}

/// Runs a command line to its end, and prints a row of the table.
async fn measure(cluster: &Cluster, name: &str, line: &[String], first_id: u64) {
    let writer = Writer::start(
        cluster,
        WriterOptions {
            workers: 2,
            first_id,
            ..WriterOptions::default()
        },
    );
    writer.wait_for_acknowledged(20).await;
    let (started, mut peak_kb) = (Instant::now(), 0);
    let mut program = cluster.start_program(
        &format!("{name}-{first_id}"),
        Path::new(&line[0]),
        &line[1..].iter().map(String::as_str).collect::<Vec<_>>(),
    );
    while program.is_running() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", program.pid())).unwrap_or_default();
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
        peak_kb = peak.unwrap_or(peak_kb);
        sleep(Duration::from_millis(50)).await;
    }
    let (seconds, written) = (started.elapsed().as_secs_f64(), writer.stop().await);
    let latency = |write: &support::Write| match write.outcome {
        Outcome::Acknowledged(at) => (at - write.sent).as_secs_f64() * 1000.0,
        outcome => panic!("a write has ended with {outcome:?}"),
    };
    let mut latencies: Vec<f64> = written
        .writes
        .values()
        .filter(|write| write.sent > started)
        .map(latency)
        .collect();
    let [median, p99, max] = [0.5, 0.99, 1.0].map(|share| percentile(&mut latencies, share));
    println!(
        "| {name} | {seconds:.1} | {} | {median:.1} | {p99:.1} | {max:.0} |",
        peak_kb / 1000
    );
    eprint!("{}", program.log());
}

fn main() {
    let options = Options::parse();
    if let Some(inputs) = &options.costs {
        return costs::run(inputs);
    }

    support::install_mysql("8.0.33");
    support::run_on_disk("verify", async |sandbox| {
        let mysqld = vec![
            "--innodb-buffer-pool-size=512M".to_owned(),
            "--innodb-redo-log-capacity=256M".to_owned(),
        ];
        let defaults = lossless().standalone().long_lease().set("*", "verify.automatic", false);
        let cluster = &Cluster::start(
            &sandbox,
            ClusterOptions {
                version: Some("8.0.33"),
                mysqld,
                ..defaults
            },
        )
        .await;
        let primary = cluster.host("db1");
        join_all(cluster.hosts.iter().map(|host| load(host, options.millions))).await;
        primary
            .execute(&[
                "CREATE USER pt IDENTIFIED WITH mysql_native_password",
                "GRANT ALL ON *.* TO pt",
            ])
            .await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;
        let size: u64 = primary
            .value("SELECT DATA_LENGTH FROM information_schema.TABLES WHERE TABLE_NAME = 'big'")
            .await;
        println!("{} MB on each server\n", size / 1_000_000);
        println!(
            "| Tool | Seconds | Peak MB | Commit median, ms | p99 | Max |\n| --- | ---: | ---: | ---: | ---: | ---: |"
        );
        let words = |line: String| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let source = format!("h={},P={MYSQL_PORT},u=pt", primary.address);
        let tools = [
            ("none", words("sleep 10".to_owned())),
            ("verify", cluster.subcommand_line("db1", &["verify", "--schema", "app"])),
            (
                "pt-table-checksum",
                words(format!(
                    "pt-table-checksum --no-version-check --no-check-binlog-format --databases app {source}"
                )),
            ),
        ];
        for (number, (name, line)) in (1..).zip((0..options.runs).flat_map(|_| &tools)) {
            measure(cluster, name, line, number * 10_000_000).await;
        }
    });
}
