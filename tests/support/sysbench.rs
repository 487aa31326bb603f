//! sysbench's OLTP tests on two tables of 20,000 rows, `app.sbtest1` and `app.sbtest2`.

use std::path::Path;

use crate::{Cluster, Host, MYSQL_PORT, Program};

fn common_options(host: &Host) -> String {
    format!(
        "--mysql-host={} --mysql-port={MYSQL_PORT} --mysql-user=app --mysql-password=app-secret --mysql-db=app \
         --tables=2 --table-size=20000 --rand-type=uniform",
        host.address
    )
}

/// Creates and fills the tables.
pub fn prepare(primary: &Host) {
    execute(primary, "oltp_read_write", "prepare");
}

/// Runs a test to its end.
pub fn run(primary: &Host, test: &str) {
    execute(primary, test, "run");
}

/// Runs a test to its end, and returns each transaction's latency in ms, within 2%.
pub fn latencies(primary: &Host, test: &str) -> Vec<f64> {
    let report = execute(primary, &format!("{test} --histogram=on"), "run");

    // A line of the histogram is "0.511 |****      27".
    let mut latencies = Vec::new();
    for (latency, bar) in report.lines().filter_map(|line| line.split_once('|')) {
        let latency: f64 = latency.trim().parse().expect("a latency is a number");
        let count: usize = bar.trim_matches(['*', ' ']).parse().expect("a count is a number");
        latencies.extend(std::iter::repeat_n(latency, count));
    }
    assert!(!latencies.is_empty(), "sysbench printed no histogram: {report}");
    latencies
}

fn execute(host: &Host, test: &str, command: &str) -> String {
    let line = format!("sysbench {test} {} {command}", common_options(host));
    tokio::task::block_in_place(|| host.run(&["sh", "-c", &line]))
}

/// Starts a test such as `oltp_read_write --threads=8`. sysbench exits when it loses a connection.
pub fn start(cluster: &Cluster, primary: &Host, test: &str) -> Program {
    let line = format!("{test} {} run", common_options(primary));
    cluster.start_program(
        "sysbench",
        Path::new("sysbench"),
        &line.split_whitespace().collect::<Vec<_>>(),
    )
}
