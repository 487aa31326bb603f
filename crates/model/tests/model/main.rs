//! A bounded model check of `docs/internals/protocol.md` with three servers. It explores every order of steps with all
//! rules enabled. It then disables one rule at a time and finds the shortest path to a violated guarantee.
//!
//! The model does not run the agent's code. Its functions name the rule or function in `crates/core/src` that they represent.
//! The state is in `world.rs`, the steps in `step.rs`, the rules in `rules.rs` and the guarantees in `invariants.rs`.
//!
//! - `whole.rs`: exhaustive searches with all rules enabled.
//! - `each_rule.rs`: searches with one rule disabled. `--nocapture` prints the counterexamples.
//! - `unmanaged.rs`: a fourth, unmanaged semi-sync replica.
//! - `failsafe.rs`: the failsafe and the conditions under which it is safe.
//! - `window.rs`: a failsafe window that grows and shrinks, in a separate model.
//! - `stuck_thread.rs`: a member that leaves the sync set while its disk is full, in a separate model.
//! - `containment.rs`: a primary whose commits block read-only, in a separate model without time.
//! - `bypass.rs`: a primary whose commits do not wait for acknowledgements, in a separate model without time.
//! - `released.rs`: commits that a shutdown or the agent releases, in a separate model without time.
//! - `takeover.rs`: fast takeover, in a separate model without time.
//!
//! `EXHAUSTIVE=full` selects larger bounds, which need several more minutes and a few GB. `cargo test --test model --
//! --ignored --nocapture` prints the number of states and the time of each search.
//!
//! # Bounds
//!
//! The sync set starts as {db2, db3}, with an ack count of 1 or 2. The lease TTL is 2 ticks (3 in one search), and
//! renewals are unlimited. A run has one client write (2 with `full`), two epochs (3 in some searches) and one fault (2
//! with `full`). Missed renewals, arbitrary delays, switchovers and sync set changes do not count as faults.
//!
//! # Measurements
//!
//! Unique (generated) states in `whole.rs`, in millions: crashes and expiries 0.56 (2.2), three epochs 0.14 (0.6), ack
//! count 2 0.39 (1.6), relay logs 0.66 (2.9), pauses 0.43 (1.8), switchovers 0.34 (1.2), late replies 0.74 (3.3), late
//! claims 0.69 (3.7), late votes 0.62 (3.1), late renewals 0.53 (2.4), sync set changes 0.19 (0.8), no fence 0.42
//! (1.6). Each search in `failsafe.rs` has 0.01 to 0.17. On two 2 GHz cores, all tests take about 6 minutes.
//!
//! These larger bounds were each run once and passed: two writes 3.1 (12.5), three epochs with a fault 2.9 (11.5), two
//! faults 2.6 (12.4), late sync set removals 2.0 (10.3), late renewals with a lost reply 4.3 (22.4), late replies with
//! crashes 1.4 (6.2), relay logs with expiries 0.9 (4.1).
//!
//! # Findings
//!
//! - A vote that arrives after the primary has recovered omits writes that the voter acknowledged since
//!   (`each_rule::delayed_vote_must_check_the_lease`). The vote must check `topology` and `lease`.
//! - A new primary must keep the members of the inherited sync set that already replicate from it.
//! - A failsafe primary that publishes itself without a lease livelocks with the members that clear `topology.primary`.
//!
//! # Not modelled
//!
//! The simulation and the live tests cover the following (numbers refer to `docs/internals/hazards.md`): degrading and
//! restoring (16 and part of 5), eviction (6), `prestart` (11), `pause` (12), watermarks
//! (17), `async`, multiple channels, zones and priorities. The guard is not a separate process here: a single rule
//! makes the server read-only when its lease expires.

#![allow(clippy::unwrap_used)]

mod bypass;
mod containment;
mod each_rule;
mod election;
mod ensemble;
mod failsafe;
mod faults;
mod invariants;
mod mysql;
mod proof;
mod released;
mod role;
mod rules;
mod search;
mod step;
mod stuck_thread;
mod symmetry;
mod sync_set;
mod takeover;
mod time;
mod unmanaged;
mod whole;
mod window;
mod world;
