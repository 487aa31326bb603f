//! Runs the real decision core in a simulated environment. Runs are seeded, so failures are reproducible.
//!
//! The seed selects the configuration (`plan.rs`): three or five hosts, the ack count, the durability and failover
//! modes, and whether guards run. It also selects the faults (`faults.rs`) and operator commands, including `promote
//! --allow-data-loss`. The invariants are in `promises.rs`.
//!
//! By default each test runs its regression seeds and a small sample. `SIM_SEEDS=standard` runs 3,700 seeds in total.
//!
//! `SIM_SEEDS=N` runs N seeds, starting at `SIM_FIRST` (default 0). `SIM_SEED=S` runs one seed and prints its trace.
//! Add `SIM_PLAIN=1` to run it as `Story::Plain`.

#![allow(clippy::unwrap_used)]

mod agent;
mod ensemble;
mod faults;
mod fence;
mod files;
mod guard;
mod hands;
mod host;
mod keeper;
mod mysqld;
mod operator;
mod outage;
mod plan;
mod power;
mod promises;
mod rooms;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use world::{Story, World};

/// Regression seeds for `Story::Plain`:
///
/// - 22, 128: a renewal after a claim cleared `opened`.
/// - 156: a dropped action looked like an operator's change.
/// - 450: a primary enabled writes and died before it was published.
/// - 601, 877: a failsafe primary saw the next epoch before registering its name in the new session.
/// - 1280: errant transactions were received but not applied.
/// - 1612: a fetch ran while a claim was in flight.
/// - 1622: removing a stray `master` deleted the next holder's node.
/// - 2896: a diverged server was left in `offline_mode`.
/// - 2966: during a pause, an unresponsive primary was no longer named in `topology`.
/// - 5799, 5938: a restart of agent and mysqld looked like a manual read-only.
/// - 792 and the rest: commits were waiting on a remotely fenced server.
const KEPT_PLAIN: &[u64] = &[
    22, 128, 156, 450, 601, 792, 877, 1249, 1280, 1612, 1622, 2662, 2844, 2896, 2966, 3738, 3912, 4516, 4668, 5588,
    5799, 5914, 5938,
];

/// Regression seeds for `Story::Mixed`:
///
/// - 70: a restarted agent enabled writes during a remote fence, which then looked manual (first seen on real hosts).
/// - 256, 287, 591, 1236, 2771: an obsolete fence or a late remote fence left the primary in `offline_mode`.
/// - 270: a vote was read before the voter's own fence had completed.
/// - 389: no agent could complete a switchover.
/// - 400: an `async` leader stayed behind.
/// - 1195: an agent died during its fence.
/// - 7815, 9352, 17293: a restarted winner forgot lost transactions.
/// - 11817: the write that cleared `degraded` was applied after semi-sync was off again.
/// - 31838, 32390, 32998: an agent died while disabling writes, which then looked manual.
/// - 38977: a forced promotion enabled writes when a non-voter might just have acknowledged to the old primary.
/// - 304978: a forced winner died before enabling writes, and its claim made all other members look diverged.
/// - 505313: for the same reason, the next primary was excluded from the election after its own epoch.
/// - 21001246: a claimant looked diverged from an earlier one that never enabled writes.
const KEPT: &[u64] = &[
    70, 256, 270, 287, 389, 400, 591, 1195, 1236, 2771, 7815, 9352, 11817, 14529, 17293, 31838, 32390, 32998, 38977,
    304_978, 505_313, 21_001_246,
];

/// Regression seeds for `Story::Power`:
///
/// - 122, 615, 879, 1349, 1441, 1562, 1754, 1981: acknowledged writes are lost if votes from any incarnation count.
/// - 269: a running fetch received more transactions after the claim.
/// - 288: after a claim that never enabled writes, the last writer looked diverged and no other vote counted.
/// - 1127: all hosts lost power during a switchover.
const KEPT_POWER: &[u64] = &[122, 269, 288, 615, 879, 1127, 1349, 1441, 1562, 1754, 1981];

/// Regression seeds for `Story::Absent`:
///
/// - 105412: an agent stalled during its claim and published nothing in its next session (a simulator bug).
/// - 114791: a failsafe primary found its lease lost, lost ZooKeeper again before reading, and was never fenced.
const KEPT_ABSENT: &[u64] = &[105_412, 114_791];

/// Regression seeds for `Story::Calm`. The primary's host was briefly partitioned just as ZooKeeper returned (504397).
/// In the other seeds, both replicas had also stopped their IO threads by then.
const KEPT_CALM: &[u64] = &[504_397, 21_007_386, 21_007_567, 21_007_663, 21_009_841];

// The number of seeds per test with `SIM_SEEDS=standard`.
const SEEDS: u64 = 2_000;
const POWER: u64 = 500;
const CALM: u64 = 300;
const ROOMS: u64 = 300;
const ABSENT: u64 = 600;

/// Divides the standard counts when `SIM_SEEDS` is not set, to keep an unoptimised `cargo test` short.
const SAMPLE_DIVISOR: u64 = 50;

/// A smaller sample contains too few failovers for the final check in `all_hold`.
const MIN_SAMPLE: u64 = 20;

/// How many lines of a failed run are printed.
const LINES: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    seed: u64,
    story: Story,
}

impl Run {
    /// Returns the trace and the number of events that the scenario targets, such as promotions, outages or evictions.
    /// On failure, returns the trace followed by the panic message.
    fn run(self) -> Result<(u64, String), String> {
        let mut world = World::new(self.seed, self.story);
        let outcome = catch_unwind(AssertUnwindSafe(|| world.run()));
        let skip = world.trace.len().saturating_sub(LINES);
        let plan = if skip > 0 { &world.trace[..1] } else { &[] };
        let trace = [plan, &world.trace[skip..]].concat().join("\n");
        match outcome {
            Ok(()) => {
                let happened = match self.story {
                    Story::Calm => world.outages.count,
                    Story::Rooms => world.rooms.kept,
                    Story::Absent => world.shut_out * 4,
                    Story::Plain | Story::Mixed | Story::Power => world.promotions,
                };
                Ok((happened, trace))
            }
            Err(cause) => {
                let text = cause.downcast_ref::<String>().cloned();
                let text = text.or_else(|| cause.downcast_ref::<&str>().map(|text| (*text).to_owned()));
                let plain = if self.story == Story::Plain { "SIM_PLAIN=1 " } else { "" };
                Err(format!("{trace}\n{:>6} {plain}SIM_SEED={}: {}", world.t, self.seed, text.unwrap_or_default()))
            }
        }
    }
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

/// Runs `SIM_SEED` if set, otherwise the regression seeds and a range of seeds.
fn run_all(story: Story, kept: &[(Story, &[u64])], standard: u64) {
    if let Some(seed) = number("SIM_SEED") {
        let story = if number("SIM_PLAIN").is_some() { Story::Plain } else { story };
        match (Run { seed, story }).run() {
            Ok((count, trace)) => println!("{trace}\n{count} promotions or outages, nothing wrong"),
            Err(trace) => panic!("{trace}"),
        }
        return;
    }
    let first = number("SIM_FIRST").unwrap_or(0);
    let count = match std::env::var("SIM_SEEDS").as_deref() {
        Ok("standard") => standard,
        _ => number("SIM_SEEDS").unwrap_or((standard / SAMPLE_DIVISOR).max(MIN_SAMPLE)),
    };
    let range = first..first + count;
    let kept = kept.iter().flat_map(|(story, seeds)| seeds.iter().map(|seed| Run { seed: *seed, story: *story }));
    let kept = kept.filter(|run| run.story != story || !range.contains(&run.seed));
    all_hold(&kept.chain(range.clone().map(|seed| Run { seed, story })).collect::<Vec<_>>());
}

fn all_hold(all: &[Run]) {
    let seeds = u64::try_from(all.len()).expect("few enough");
    let (next, happened) = (AtomicUsize::new(0), AtomicU64::new(0));
    let failures = std::thread::scope(|scope| {
        let work = || {
            let mut failures = Vec::new();
            loop {
                let Some(run) = all.get(next.fetch_add(1, Ordering::Relaxed)) else { return failures };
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
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    let mut failed: Vec<Run> = failures.iter().map(|(run, _)| *run).collect();
    failed.sort_unstable();
    let first = failures.iter().min_by_key(|(run, _)| *run);
    assert!(failed.is_empty(), "{}\n{} of {seeds} seeds failed: {failed:?}", first.unwrap().1, failed.len());
    // Reject a vacuous simulation. Only half of the zone runs contribute to the count.
    let happened = happened.load(Ordering::Relaxed);
    assert!(happened > seeds / 4, "{happened} promotions or outages in {seeds} seeds: the faults do nothing");
}

#[test]
fn promises_hold_under_faults() {
    run_all(Story::Mixed, &[(Story::Plain, KEPT_PLAIN), (Story::Mixed, KEPT)], SEEDS);
}

/// A long-absent member leaves the sync set, by an account lock if its agent cannot confirm. It must not acknowledge
/// while evicted, whenever it returns.
#[test]
fn interleaving_06_who_is_away_for_long_is_shut_out_and_let_in_again() {
    run_all(Story::Absent, &[(Story::Absent, KEPT_ABSENT)], ABSENT);
}

/// ZooKeeper outages last from moments to several lease TTLs. The primary stays writable, no write waits, and no role
/// changes (`docs/protocol.md#failsafe`).
#[test]
fn an_outage_of_zookeeper_is_none_of_mysql() {
    run_all(Story::Calm, &[(Story::Calm, KEPT_CALM)], CALM);
}

/// Zones fail, mostly the primary's. Another zone takes over automatically, and no acknowledged write is lost
/// (`docs/protocol.md#zones`).
#[test]
fn a_lost_room_is_taken_over_from_another() {
    run_all(Story::Rooms, &[], ROOMS);
}

/// A vote does not count if its incarnation may have lost acknowledged transactions
/// (`docs/hazards.md#7-relay-log-loss`). The cluster recovers automatically, even if every host lost power.
#[test]
fn interleaving_07_hosts_lose_what_was_not_synced() {
    run_all(Story::Power, &[(Story::Power, KEPT_POWER)], POWER);
}
