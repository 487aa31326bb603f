//! Runs the real decision core in a simulated environment. Runs are seeded, so failures are reproducible.
//!
//! Each seed is a world of its own (`plan.rs`): three hosts or five, one or two acknowledgements, `lossless` or `async`,
//! with guards or without, `manual` here and there, an operator who pauses, fences and promotes, also with
//! `--allow-data-loss`; and the faults that come (`faults.rs`). What must never be seen in any of them is in `promises.rs`.
//!
//! By default each test runs its regression seeds and a small sample. `SIM_SEEDS=standard` runs 3,700 seeds in total.
//!
//! `SIM_SEEDS=N` runs N seeds from 0 on, `SIM_FIRST=S` from S on, so that a long run can be cut into pieces; `SIM_SEED=S` runs one
//! and prints what happened in it (`SIM_PLAIN=1`: in the plain world of the first seeds).

#![allow(clippy::unwrap_used)] // a test ends by it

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

/// Seeds of the plain world that once failed, kept for ever: a renewal behind a claim that took `opened` back (22, 128), a dropped action
/// that looked like an operator's wish (156), a stray `master` removed that was the next holder's (1622), a diverged
/// server left offline (2896), a restart of agent and mysqld that looked like read-only by hand (5799, 5938), commits
/// that wait on a server fenced over the network (792 and the rest), an opened primary that died before it was named (450),
/// a server whose transactions of its own are received and not applied (1280), a fetch
/// beside a claim on its way (1612), a paused primary that was silent and named no more (2966), a primary on
/// acknowledgements that reads of the next epoch in a session in which its name is not taken yet (601, 877).
const KEPT_PLAIN: &[u64] = &[
    22, 128, 156, 450, 601, 792, 877, 1249, 1280, 1612, 1622, 2662, 2844, 2896, 2966, 3738, 3912, 4516, 4668, 5588,
    5799, 5914, 5938,
];

/// The same for the mixed worlds: a vote read before the voter's own fence had returned (270), fences that were not needed any
/// more or came late over the network and left the primary offline (256, 287, 591, 1236, 2771), a switch that nobody could carry out any more
/// (389), an `async` leader that stayed behind (400), an agent that died in the midst of its fence (1195), losses that a
/// restarted winner had forgotten (7815, 9352, 17293), the end of being degraded that landed when nobody was waited for any more (11817), an agent that died in the midst of
/// closing its server, which counted as closed by hand (31838 and the two after it), a primary whose restarted agent opened it in the
/// midst of a fence over the network, which then looked closed by hand (70; first seen on five real hosts), a forced promotion that died
/// before it opened, whose claim had told everybody else apart (304978),
/// and whose next primary was kept out of the race after its own term for that (505313), a claimer told apart from one before it that never opened
/// (21001246), a forced promotion that opened while a member that had not voted might just have acknowledged to the old primary (38977).
const KEPT: &[u64] = &[
    70, 256, 270, 287, 389, 400, 591, 1195, 1236, 2771, 7815, 9352, 11817, 14529, 17293, 31838, 32390, 32998, 38977,
    304_978, 505_313, 21_001_246,
];

/// The same of worlds whose hosts lose their power: acknowledged writes that are lost where a vote counts in whichever life it was
/// cast (122, 615, 879, 1349, 1441, 1562, 1754, 1981), a fetch under way that brought more after the claim (269), a claim that was never
/// opened, after which the last writer was told apart from it and nobody else's vote counted (288), a loss of power everywhere in the
/// middle of a planned switch (1127).
const KEPT_POWER: &[u64] = &[122, 269, 288, 615, 879, 1127, 1349, 1441, 1562, 1754, 1981];

/// The same of hosts that are away for long: an agent that froze in the midst of its claim and never published anything in its next
/// session (105412; the simulated keeper lacked what the real one does), a primary on acknowledgements that found its lease lost and
/// ZooKeeper lost again before it had read anything, with nobody to fence it (114791).
const KEPT_ABSENT: &[u64] = &[105_412, 114_791];

/// The same: the network of the primary's host was gone for a moment, just as the ensemble was back (504397), and both replicas had stopped receiving by then
/// (the others).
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
    /// What was wrong, the trace ahead of it, or how many promotions (in a calm world: outages; with absences: members shut out)
    /// there were.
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

/// The seed that is named; else those that are kept, and a range.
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
    // A simulation in which nothing happens shows nothing. (Of worlds with rooms one half counts.)
    let happened = happened.load(Ordering::Relaxed);
    assert!(happened > seeds / 4, "{happened} promotions or outages in {seeds} seeds: the faults do nothing");
}

#[test]
fn promises_hold_under_faults() {
    run_all(Story::Mixed, &[(Story::Plain, KEPT_PLAIN), (Story::Mixed, KEPT)], SEEDS);
}

/// Whoever is away for long leaves S, by its own account where its agent cannot say anything, and acknowledges nothing from then on,
/// wherever and whenever it is back.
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
