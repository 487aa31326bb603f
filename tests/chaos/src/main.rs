//! Implements `tests/run chaos`: injects random faults into real servers under load, and checks every guarantee.
//!
//! Exits with 0 on success, 1 on a violation and 2 on a usage error. A failed run keeps all hosts' files and prints the
//! command to repeat it. `MYSQL_HA_AGENT` overrides the agent binary (default: the one in the same Cargo profile).

mod disk;
mod injection;
mod password;
mod plan;
mod repair;
mod report;
mod run;
mod shutdown;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::PoisonError;
use std::time::Duration;

use clap::Parser;
use plan::Group;
use run::{EventLog, Order, run};
use support::interrupt::Interrupt;

/// Injects random faults into real servers under load, and checks every guarantee after each round.
#[derive(Parser)]
#[command(name = "tests/run chaos")]
struct Options {
    /// How long to run. The last round always completes.
    #[arg(long, default_value_t = 3)]
    minutes: u64,
    /// Decides what happens, where and when.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many hosts: 3 or 5.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=5))]
    hosts: u8,
    /// Runs only the workload, and fails on any role change, kill, failed write or loss of failover readiness.
    #[arg(long)]
    no_faults: bool,
    /// Sets `failover.fast_takeover`. A deposed primary may then be writable, but must lose no acknowledged write.
    #[arg(long)]
    fast_takeover: bool,
    /// Sets `flow_control.max_catch_up` to 2 s.
    #[arg(long)]
    flow_control: bool,
    /// Plays only one group of scenarios, and each of them at least once.
    #[arg(long, value_enum, conflicts_with = "no_faults")]
    only: Option<Group>,
}

fn main() {
    let options = Options::parse();
    let Options {
        minutes,
        seed,
        hosts,
        no_faults,
        fast_takeover,
        flow_control,
        only,
    } = options;
    let interrupt = Interrupt::listen();
    let (story, mut places) = (EventLog::default(), Vec::new());
    println!("chaos: seed {seed}, {hosts} hosts, {minutes} min");
    let order = Order {
        length: Duration::from_secs(60 * minutes),
        seed,
        hosts,
        no_faults,
        fast_takeover,
        flow_control,
        only,
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        support::run_on_disk(&format!("chaos_{seed}"), async |stage| {
            places.extend([stage.folder().to_owned(), stage.sockets().to_owned()]);
            if !stage.can_partition() {
                eprintln!("tests/run chaos: the network cannot be cut with loopback addresses; run it as root");
                return 2;
            }
            tokio::select! {
                figures = run(&stage, order, &story) => {
                    println!("seed {seed}, {hosts} hosts, {minutes} min: {figures}");
                    i32::from(!figures.all_kept())
                }
                code = interrupt.raised() => code,
            }
        })
    }));
    if interrupt.is_raised() {
        // A running copy may have recreated files after the cleanup.
        places.iter().for_each(|place| drop(std::fs::remove_dir_all(place)));
    }
    std::process::exit(outcome.unwrap_or_else(|_| {
        eprintln!("\nchaos failed. What was done until then:");
        story
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .for_each(|line| eprintln!("{line}"));
        let mode = if no_faults { " --no-faults" } else { "" };
        let takeover = if fast_takeover { " --fast-takeover" } else { "" };
        let flow = if flow_control { " --flow-control" } else { "" };
        let only = only.map_or_else(String::new, |group| format!(" --only {group:?}").to_lowercase());
        eprintln!(
            "\nRepeat it: tests/run chaos --minutes {minutes} --seed {seed} --hosts {hosts}{mode}{takeover}{flow}{only}"
        );
        1
    }));
}
