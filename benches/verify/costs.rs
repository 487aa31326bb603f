//! mysqld's processor time for `verify` on awkward inputs, and the effect of the automatic comparison on commits.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use support::statistics::percentile;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, ClusterOptions, Host, Kind, cpu_time, sysbench, wait_until_settled};
use tokio::time::sleep;

/// How often each measurement is taken. The median counts.
const RUNS: usize = 3;

/// Measures `inputs`, or all of them if it is empty.
pub(crate) fn run(inputs: &[String]) {
    let is_wanted = |input: &str| inputs.is_empty() || inputs.iter().any(|name| name == input);

    support::run_on_disk("verify_costs", async |sandbox| {
        let mysqld = [
            "--innodb-buffer-pool-size=1G",
            "--innodb-redo-log-capacity=512M",
            "--innodb-flush-method=nosync",
        ];
        let options = ClusterOptions {
            hosts: 2,
            mysqld: mysqld.map(str::to_owned).to_vec(),
            ..lossless().standalone().long_lease()
        };
        let cluster = &Cluster::start(&sandbox, options.set("*", "verify.automatic", false)).await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;

        println!("| Input | Baseline | CPU s | `verify`, CPU s | Ratio |\n| --- | --- | ---: | ---: | ---: |");
        if is_wanted("small") {
            small_tables(cluster, 1000, 100).await;
            small_tables(cluster, 1000, 1).await;
        }
        if is_wanted("many") {
            small_tables(cluster, 10_000, 100).await;
        }
        if is_wanted("blobs") {
            let value = "REPEAT(SHA2(n, 256), 16384)";
            fill(cluster, "blobs", "(id INT PRIMARY KEY, value LONGBLOB)", 150, value).await;
            one_changed_row(cluster, "150 blobs of 1 MB", "blobs").await;
        }
        if is_wanted("keyless") {
            fill(cluster, "keyless", "(id INT, value CHAR(64))", 100_000, "SHA2(n, 256)").await;
            one_changed_row(cluster, "100,000 rows without a key", "keyless").await;
        }
        if is_wanted("busy") || is_wanted("background") {
            sysbench::prepare(cluster.host("db1"));
        }
        if is_wanted("busy") {
            keyless_on_a_busy_host(cluster).await;
        }
        if is_wanted("background") {
            background(cluster).await;
        }
    });
}

/// Runs statements on one server without logging them, which is faster than replicating them.
async fn unlogged(host: &Host, statements: &[String]) {
    let mut all = vec!["SET sql_log_bin := 0, cte_max_recursion_depth = 10000000"];
    all.extend(statements.iter().map(String::as_str));
    if host.name == "db1" {
        return host.execute(&all).await;
    }

    // The agent and the guard would make the replica read-only again.
    let services = [Kind::Agent, Kind::Guard];
    services.iter().for_each(|kind| host.kill(*kind));
    all.insert(0, "SET GLOBAL super_read_only = OFF");
    all.push("SET GLOBAL super_read_only = ON");
    host.execute(&all).await;
    services.iter().for_each(|kind| host.start(*kind));
}

async fn load(cluster: &Cluster, statements: &[String]) {
    join_all(cluster.hosts.iter().map(|host| unlogged(host, statements))).await;
    at_rest(cluster, "db1").await;
}

fn numbers(count: u32) -> String {
    format!("WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})")
}

/// Creates the schema `name` with a table `t`, whose rows have a number and `value`.
async fn fill(cluster: &Cluster, name: &str, columns: &str, rows: u32, value: &str) {
    let statements = [
        format!("CREATE SCHEMA {name}"),
        format!("CREATE TABLE {name}.t {columns}"),
        format!("INSERT INTO {name}.t {} SELECT n, {value} FROM numbers", numbers(rows)),
        format!("ANALYZE TABLE {name}.t"),
    ];
    load(cluster, &statements).await;
}

/// Returns the processor time of the primary's mysqld, in seconds.
fn cpu_seconds(cluster: &Cluster) -> f64 {
    cpu_time(cluster.host("db1").pid(Kind::Mysqld).expect("mysqld runs")).as_secs_f64()
}

/// Returns the median processor time of the primary's mysqld for `work`, less what it needs while idle.
async fn cost(cluster: &Cluster, work: impl AsyncFn()) -> f64 {
    const IDLE: Duration = Duration::from_secs(2);

    // The first run fills the caches.
    work().await;

    let before = cpu_seconds(cluster);
    sleep(IDLE).await;
    let idle_share = (cpu_seconds(cluster) - before) / IDLE.as_secs_f64();

    let mut costs = Vec::new();
    for _ in 0..RUNS {
        let started = Instant::now();
        let before = cpu_seconds(cluster);
        work().await;
        costs.push(cpu_seconds(cluster) - before - idle_share * started.elapsed().as_secs_f64());
    }
    percentile(&mut costs, 0.5)
}

async fn verify(cluster: &Cluster, schema: &str, expected_code: i32) {
    let output = cluster
        .subcommand_within("db1", &["verify", "--schema", schema], LIMIT * 10)
        .await;
    output.expect_code(expected_code);
}

fn print_row(input: &str, baseline: &str, baseline_cost: f64, cost: f64) {
    let ratio = cost / baseline_cost;
    println!("| {input} | {baseline} | {baseline_cost:.2} | {cost:.2} | {ratio:.1} |");
}

/// Each table has this many `rows` of sysbench's layout.
async fn small_tables(cluster: &Cluster, count: u32, rows: u32) {
    let schema = format!("small_{count}_{rows}");
    let tables: Vec<String> = (0..count).map(|number| format!("{schema}.t{number}")).collect();

    let mut statements = vec![format!("CREATE SCHEMA {schema}")];
    for table in &tables {
        statements.push(format!(
            "CREATE TABLE {table} (id INT PRIMARY KEY, k INT NOT NULL, c CHAR(120) NOT NULL, pad CHAR(60) NOT NULL) {} \
             SELECT n AS id, CRC32(n) DIV 4 AS k, RPAD(SHA2(n, 256), 119, '-') AS c, LPAD(n, 59, '0') AS pad FROM numbers",
            numbers(rows)
        ));
    }
    // InnoDB would otherwise collect the statistics during the measurement.
    statements.push(format!("ANALYZE TABLE {}", tables.join(", ")));
    load(cluster, &statements).await;

    let checksums: Vec<String> = tables.iter().map(|table| format!("CHECKSUM TABLE {table}")).collect();
    let checksums: Vec<&str> = checksums.iter().map(String::as_str).collect();
    let baseline = cost(cluster, async || cluster.host("db1").execute(&checksums).await).await;
    let ours = cost(cluster, async || verify(cluster, &schema, 0).await).await;
    print_row(
        &format!("{count} tables, rows in each: {rows}"),
        "`CHECKSUM TABLE`",
        baseline,
        ours,
    );
}

async fn one_changed_row(cluster: &Cluster, input: &str, schema: &str) {
    let equal = cost(cluster, async || verify(cluster, schema, 0).await).await;

    let change = format!("UPDATE {schema}.t SET value = REVERSE(value) WHERE id = 77");
    unlogged(cluster.host("db2"), &[change]).await;
    at_rest(cluster, "db1").await;
    let changed = cost(cluster, async || verify(cluster, schema, 1).await).await;
    print_row(
        &format!("One changed row among {input}"),
        "an equal run",
        equal,
        changed,
    );
}

async fn keyless_on_a_busy_host(cluster: &Cluster) {
    fill(
        cluster,
        "million",
        "(id INT, value VARCHAR(200))",
        1_000_000,
        "REPEAT(SHA2(n, 256), 3)",
    )
    .await;

    let _load = sysbench::start(cluster, cluster.host("db1"), "oltp_read_only --threads=16 --time=0");
    let started = Instant::now();
    verify(cluster, "million", 0).await;
    let seconds = started.elapsed().as_secs_f64();
    println!("\nA million rows without a key, beside 16 busy sysbench threads: compared in {seconds:.0} s");
}

/// Runs sysbench with and without the automatic comparison, in turns.
async fn background(cluster: &Cluster) {
    const SECONDS: u32 = 15;
    const TURNS: usize = 5;

    let primary = cluster.host("db1");
    // The pass takes the schemas by name, and stays in this one to the end.
    let value = "REPEAT(SHA2(n, 256), 3)";
    fill(
        cluster,
        "a_large",
        "(id INT PRIMARY KEY, value VARCHAR(200))",
        2_000_000,
        value,
    )
    .await;

    let test = format!("oltp_write_only --threads=4 --rate=100 --time={SECONDS}");

    // InnoDB is still writing the loaded table.
    sysbench::run(primary, &format!("{test} --time=60"));

    let mut latencies = [Vec::new(), Vec::new()];
    let mut cpu = [0.0, 0.0];
    for is_on in [false, true].repeat(TURNS) {
        primary.reload_with("verify.automatic", is_on);
        wait_until_settled("the comparison follows the setting", LIMIT, async || {
            let agent = cluster.tree.get("agents/db1").await?.unwrap_or_default();
            let is_reading = agent["comparison"].to_string().contains("rows so far");
            (is_reading == is_on)
                .then_some(())
                .ok_or(agent["comparison"].to_string())
        })
        .await;

        let before = cpu_seconds(cluster);
        latencies[usize::from(is_on)].extend(sysbench::latencies(primary, &test));
        cpu[usize::from(is_on)] += cpu_seconds(cluster) - before;
    }

    println!("\n| Automatic comparison | mysqld, cores | Median, ms | p99 |\n| --- | ---: | ---: | ---: |");
    for ((name, latencies), cpu) in ["off", "on"].iter().zip(&mut latencies).zip(cpu) {
        let cores = cpu / f64::from(SECONDS) / TURNS as f64;
        let [median, p99] = [0.5, 0.99].map(|share| percentile(latencies, share));
        println!("| {name} | {cores:.2} | {median:.1} | {p99:.1} |");
    }
}
