//! Measures failover time: `cargo bench --bench failover -- --help`.
//!
//! By default, three hosts each run mysqld, ZooKeeper and a release build of the agent in `lossless` mode, with default
//! timing. A client writes 200 rows per second, watches `topology` and stays connected to every server. The output is Markdown.
//!
//! The *gap* is the client's longest time without an acknowledged write. It is usually the change of primary:
//!
//! - *noticed* runs from the last acknowledged write until the winner detects the failure. `--timeline` shows the steps.
//! - *raced*, *caught up*, *claimed*, *waited*, *promoted* and *published* come from `history/<epoch>`.
//! - *writing again* is the rest. It uses the machine's wall clock, which the record stores in whole milliseconds.
//!
//! Percentiles are per row and do not add up. Killing a host cuts its network first and includes its ZooKeeper server.
//! Two more clients use the library and the router. Their gaps should differ by only a few milliseconds.
//!
//! Timings are not asserted. Each run reports lost acknowledged writes and overlapping writers. Both must be 0.
//!
//! [`compare`] has its own cases and client. `tests/run bench` runs it.

mod backlog;
mod cases;
mod compare;
mod rest;
mod table;
mod timeline;

use std::process::ExitCode;

use clap::Parser;

use cases::{Bench, Case, Setup};
use compare::{Comparison, Plan};

/// Measures failover time on real servers.
#[derive(Parser)]
struct Options {
    /// Runs of each case. The default is 10. With `--compare`, it depends on the case.
    #[arg(long)]
    runs: Option<u32>,
    /// Run only this case.
    #[arg(long, value_enum)]
    only: Option<Case>,
    #[command(flatten)]
    setup: Setup,
    /// Run only the crash with a large backlog, which has its own cluster on a real disk.
    #[arg(long)]
    backlog: bool,
    /// Given by cargo.
    #[arg(long, hide = true)]
    bench: bool,
    /// Compare the agent with Group Replication. Needs root.
    #[arg(long, conflicts_with_all = ["only", "backlog", "hosts", "sysbench"])]
    compare: bool,
    #[command(flatten)]
    comparison: Comparison,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if options.compare {
        return Plan {
            comparison: options.comparison,
            setup: options.setup,
            runs: options.runs,
        }
        .measure();
    }

    let run_count = options.runs.unwrap_or(10);
    if options.backlog {
        backlog::measure(run_count);
        return ExitCode::SUCCESS;
    }
    support::run("bench", async |sandbox| {
        let mut bench = Bench::start(&sandbox, options.setup).await;
        eprintln!("the agent is {}", support::binary().display());
        if options.only.is_none() {
            let rest = rest::measure(&bench.cluster).await;
            table::print_rest(&rest);
        }
        for case in Case::ALL
            .into_iter()
            .filter(|case| options.only.is_none_or(|only| only == *case))
        {
            let mut runs = Vec::new();
            for number in 1..=run_count {
                let run = bench.run(case).await;
                eprintln!("{case}, run {number} of {run_count}: {run}");
                runs.push(run);
            }
            table::print_case(case, &runs);
        }
    });
    ExitCode::SUCCESS
}
