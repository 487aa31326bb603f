//! Runs the real decision core in a simulated environment. Runs are seeded, so failures are reproducible.
//!
//! The seed selects the configuration (`plan.rs`): three or five hosts, the ack count, the durability and failover
//! modes, whether guards run, and transaction sizes and speeds (`throughput.rs`). It also selects the faults
//! (`faults.rs`) and operator commands, including `promote --allow-data-loss`. The invariants are in `invariants.rs`
//! and `progress.rs`.
//!
//! By default each test runs a small sample.
//!
//! `SIM_SEEDS=N` runs N seeds, starting at `SIM_FIRST` (default 0). `SIM_SEED=S` runs one seed and prints its trace.
//! `SIM_TRACES=DIRECTORY` saves every trace, so that the decisions of two commits can be compared with `diff`.
//!
//! A seed selects different faults after any change to the simulation. Turn a failing seed into a scripted scenario
//! (`scenarios.rs`) or a test in `tests/decisions`.

#![allow(clippy::unwrap_used)]

mod agent;
mod backlog;
mod bypass;
mod client;
mod clone;
mod disk;
mod ensemble;
mod executor;
mod faults;
mod fence;
mod files;
mod flow_control;
mod forecast;
mod guard;
mod hooks;
mod host;
mod invariants;
mod lease;
mod maintenance;
mod mysqld;
mod non_sync;
mod operator;
mod outage;
mod plan;
mod power;
mod progress;
mod round_trips;
mod scenarios;
mod script;
mod sites;
mod takeover;
mod throughput;
mod unit;
mod upgrades;
mod world;
mod zones;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use world::{FaultScenario, World};

/// The default number of seeds in a test. Fewer contain too few failovers for the final check in `all_hold`.
const SAMPLE: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    seed: u64,
    scenario: FaultScenario,
}

impl Run {
    /// Returns the trace and the number of events that the scenario targets, such as promotions, outages or evictions.
    /// On failure, returns the trace followed by the panic message.
    fn run(self) -> Result<(u64, String), String> {
        if self.scenario == FaultScenario::Sites {
            return sites::run(self.seed);
        }
        let mut world = World::new(self.seed, self.scenario);
        let outcome = catch_unwind(AssertUnwindSafe(|| world.run()));
        if let Ok(directory) = std::env::var("SIM_TRACES") {
            let path = format!("{directory}/{:?}-{}", self.scenario, self.seed);
            std::fs::write(path, world.trace.join("\n")).expect("SIM_TRACES names a directory");
        }
        let trace = world.recent_trace();
        match outcome {
            Ok(()) => {
                let happened = match self.scenario {
                    FaultScenario::Calm => world.outages.count,
                    // Only the half of these runs that has no other fault can count a failover.
                    FaultScenario::Zones => world.zones.kept * 2,
                    FaultScenario::Absent => world.evicted * 4,
                    _ => world.promotions,
                };
                Ok((happened, trace))
            }
            Err(cause) => Err(format!(
                "{trace}\n{:>6} SIM_SEED={}: {}",
                world.t,
                self.seed,
                message(&*cause)
            )),
        }
    }
}

/// Returns the message of a panic.
fn message(cause: &(dyn std::any::Any + Send)) -> String {
    let text = cause.downcast_ref::<String>().cloned();
    text.or_else(|| cause.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_default()
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

/// Runs `SIM_SEED` if set, otherwise a range of seeds.
fn run_all(scenario: FaultScenario, default_count: u64) {
    if let Some(seed) = number("SIM_SEED") {
        match (Run { seed, scenario }).run() {
            Ok((count, trace)) => println!("{trace}\n{count} promotions or outages, nothing wrong"),
            Err(trace) => panic!("{trace}"),
        }
        return;
    }
    let first = number("SIM_FIRST").unwrap_or(0);
    let count = number("SIM_SEEDS").unwrap_or(default_count);
    all_hold(
        &(first..first + count)
            .map(|seed| Run { seed, scenario })
            .collect::<Vec<_>>(),
    );
}

fn all_hold(all: &[Run]) {
    let seeds = u64::try_from(all.len()).expect("few enough");
    let (next, happened) = (AtomicUsize::new(0), AtomicU64::new(0));
    let failures = std::thread::scope(|scope| {
        let work = || {
            let mut failures = Vec::new();
            loop {
                let Some(run) = all.get(next.fetch_add(1, Ordering::Relaxed)) else {
                    return failures;
                };
                match run.run() {
                    Ok((count, _)) => drop(happened.fetch_add(count, Ordering::Relaxed)),
                    Err(trace) => {
                        eprintln!("{run:?} failed");
                        failures.push((*run, trace));
                    }
                }
            }
        };
        let threads = [scope.spawn(work), scope.spawn(work)];
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect::<Vec<_>>()
    });
    let mut failed: Vec<Run> = failures.iter().map(|(run, _)| *run).collect();
    failed.sort_unstable();
    let first = failures.iter().min_by_key(|(run, _)| *run);
    assert!(
        failed.is_empty(),
        "{}\n{} of {seeds} seeds failed: {failed:?}",
        first.unwrap().1,
        failed.len()
    );
    // Reject a vacuous simulation.
    let happened = happened.load(Ordering::Relaxed);
    assert!(
        happened > seeds / 4,
        "{happened} promotions or outages in {seeds} seeds: the faults do nothing"
    );
}

#[test]
fn invariants_hold_under_faults() {
    run_all(FaultScenario::Mixed, 2 * SAMPLE);
}

/// A long-absent member leaves the sync set, by an account lock if its agent cannot confirm. It must not acknowledge
/// while evicted, whenever it returns. See `docs/internals/hazards.md#6-incomplete-eviction`.
#[test]
fn absent_member_is_evicted_and_readmitted() {
    run_all(FaultScenario::Absent, SAMPLE);
}

/// ZooKeeper outages last from moments to several lease TTLs. The primary stays writable, no write waits, and no role
/// changes (`docs/internals/protocol.md#failsafe`).
#[test]
fn zookeeper_outage_does_not_stop_writes() {
    run_all(FaultScenario::Calm, SAMPLE);
}

/// Zones fail, mostly the primary's. Another zone takes over automatically, and no acknowledged write is lost
/// (`docs/internals/protocol.md#zones`).
#[test]
fn another_zone_takes_over_from_a_lost_zone() {
    run_all(FaultScenario::Zones, SAMPLE);
}

/// A vote does not count if its incarnation may have lost acknowledged transactions
/// (`docs/internals/hazards.md#7-relay-log-loss`). The cluster recovers automatically, even if every host lost power.
#[test]
fn hosts_lose_what_was_not_synced() {
    run_all(FaultScenario::Power, SAMPLE);
}

/// See `docs/internals/protocol.md#slow-commits`.
#[test]
fn invariants_hold_while_the_failsafe_window_changes() {
    run_all(FaultScenario::SlowCommits, SAMPLE);
}

/// Some members are non-sync or cascade, and their settings change at run time (`docs/guides/non-sync-replicas.md`).
/// Every cascade ends up on its source.
#[test]
fn invariants_hold_with_non_sync_replicas() {
    run_all(FaultScenario::NonSync, SAMPLE);
}

/// Any member enters and leaves maintenance at any time, without the subcommand's checks
/// (`docs/guides/maintenance.md`).
#[test]
fn invariants_hold_with_maintenance() {
    run_all(FaultScenario::Maintenance, SAMPLE);
}

/// Two linked clusters, each with its own faults, and site switchovers, partitions and forced promotions
/// (`docs/internals/standby.md`).
#[test]
fn two_sites_have_one_writer() {
    run_all(FaultScenario::Sites, SAMPLE);
}
