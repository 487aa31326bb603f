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

fn execute(host: &Host, test: &str, command: &str) {
    let line = format!("sysbench {test} {} {command}", common_options(host));
    tokio::task::block_in_place(|| host.run(&["sh", "-c", &line]));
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
