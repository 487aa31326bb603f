//! Runs a search and reports the result.

use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use crate::invariants::{HEALS, fault_free_run};
use crate::rules::{Rule, Scope};
use crate::step::Step;
use crate::world::{Host, Mode, Server, World, bit};

/// Caps the number of generated states, so that a search cannot exhaust memory.
fn limit() -> usize {
    if full() { 400_000_000 } else { 40_000_000 }
}

fn full() -> bool {
    std::env::var("EXHAUSTIVE").is_ok_and(|value| value == "full")
}

/// Returns `larger` if `EXHAUSTIVE=full` is set, otherwise `quick`.
pub(crate) fn bounds(quick: Scope, larger: Scope) -> Scope {
    if full() { larger } else { quick }
}

/// The result of a search.
pub(crate) struct Found {
    /// The number of unique states.
    pub(crate) states: usize,
    /// The search stayed below the state limit.
    pub(crate) complete: bool,
    /// The violated guarantees, each with its shortest counterexample.
    pub(crate) broken: Vec<(&'static str, String)>,
    /// The reachability properties that were never satisfied.
    pub(crate) unreached: Vec<&'static str>,
}

/// Breadth first, so that a counterexample is a shortest one.
pub(crate) fn search(scope: &Scope) -> Found {
    let began = Instant::now();
    let stop = match scope.without {
        Some(_) => HasDiscoveries::AnyFailures,
        None => HasDiscoveries::AllFailures,
    };
    let checker = scope
        .clone()
        .checker()
        .finish_when(stop)
        .target_state_count(limit())
        .spawn_bfs()
        .join();
    let mut broken = Vec::new();
    let mut unreached = Vec::new();
    for property in scope.properties() {
        match (property.expectation, checker.discovery(property.name)) {
            (stateright::Expectation::Sometimes, None) => unreached.push(property.name),
            (stateright::Expectation::Always, Some(path)) => {
                let way = path.into_vec();
                let last = way.last().map(|(world, _)| world.clone());
                let mut text = explain(way);
                if let Some(last) = last.filter(|_| property.name == HEALS) {
                    text += "\nand from there, with nothing going wrong any more:\n";
                    text += &explain(fault_free_run(scope, &last));
                }
                broken.push((property.name, text));
            }
            _ => {}
        }
    }
    let states = checker.unique_state_count();
    let complete = checker.state_count() < limit();
    println!(
        "{scope:?}\n{states} states ({} generated, depth {}) in {:.1} s",
        checker.state_count(),
        checker.max_depth(),
        began.elapsed().as_secs_f64()
    );
    Found {
        states,
        complete,
        broken,
        unreached,
    }
}

/// Asserts that the search is exhaustive and that every guarantee holds.
pub(crate) fn holds(scope: &Scope) {
    let found = search(scope);
    for (invariant, way) in &found.broken {
        println!("BROKEN: {invariant}\n{way}");
    }
    let broken: Vec<_> = found.broken.iter().map(|(invariant, _)| *invariant).collect();
    assert!(
        broken.is_empty(),
        "invariant violated after {} states: {broken:?} (see the steps above)",
        found.states
    );
    assert!(
        found.complete,
        "gave up after {} states: the limit for this test",
        found.states
    );
    assert!(
        found.unreached.is_empty(),
        "the search is too small: never reached {:?}",
        found.unreached
    );
}

/// Asserts that disabling the rule violates the given guarantee.
pub(crate) fn needs(rule: Rule, invariant: &str, scope: Scope) {
    let found = search(&scope.without(rule));
    for (invariant, way) in &found.broken {
        println!("without {rule:?}: {invariant} is broken:\n{way}");
    }
    assert!(
        found.broken.iter().any(|(broken, _)| *broken == invariant),
        "no violation without {rule:?} in {} states: the model does not show why the rule is needed",
        found.states
    );
}

/// Formats a path as numbered steps with their state changes.
fn explain(way: Vec<(World, Option<Step>)>) -> String {
    let mut lines = Vec::new();
    let mut last: Option<World> = None;
    for (at, (world, step)) in way.iter().enumerate() {
        if let Some(last) = &last {
            lines.extend(differences(last, world));
        }
        if let Some(step) = step {
            lines.push(format!("{:>3}. {step}", at + 1));
        }
        last = Some(world.clone());
    }
    lines.join("\n")
}

fn differences(before: &World, after: &World) -> Vec<String> {
    let mut lines = Vec::new();
    if before.tree != after.tree {
        lines.push(format!("       {}", tree(after)));
    }
    for server in crate::world::servers() {
        if before.host(server) != after.host(server) {
            lines.push(format!("       {}", host(server, after.host(server))));
        }
    }
    if before.acknowledged != after.acknowledged {
        lines.push(format!(
            "       acknowledged to clients: {}",
            writes(after.acknowledged)
        ));
    }
    lines
}

fn name(server: Option<Server>) -> String {
    server.map_or_else(|| "nobody".to_owned(), |server| format!("db{}", server + 1))
}

fn set(bits: u8, what: &str) -> String {
    let all: Vec<String> = (0..8)
        .filter(|at| bits & bit(*at) != 0)
        .map(|at| format!("{what}{}", at + 1))
        .collect();
    if all.is_empty() {
        "none".to_owned()
    } else {
        all.join("+")
    }
}

fn writes(bits: u8) -> String {
    set(bits, "W")
}

fn tree(world: &World) -> String {
    let tree = &world.tree;
    let lease = &tree.lease;
    let flags = format!(
        "{}{}",
        if lease.writes_enabled { ", writes enabled" } else { "" },
        if lease.released { ", released" } else { "" }
    );
    let mut text = format!(
        "zookeeper: epoch {}, primary {}, master {}, S {}, lease {} (age {}{flags})",
        tree.epoch,
        name(tree.primary),
        name(tree.master),
        set(tree.sync, "db"),
        name(Some(lease.name)),
        lease.age
    );
    for server in crate::world::servers() {
        if let Some(lock) = &tree.locks[server as usize] {
            let stale = if lock.current { "" } else { ", outdated" };
            text += &format!(", vote of db{} with {}{stale}", server + 1, writes(lock.received));
        }
    }
    text
}

fn host(server: Server, host: &Host) -> String {
    let mode = match host.mode {
        _ if !host.up => "down",
        Mode::ReadOnly => "read-only",
        Mode::Writable => "WRITABLE",
        Mode::DisablingWrites => "disabling writes",
    };
    let mut text = format!("db{}: {mode}, executed {}", server + 1, writes(host.executed));
    let mut add_if = |condition: bool, what: String| {
        if condition {
            text += &format!(", {what}");
        }
    };
    add_if(host.relay != 0, format!("relay log {}", writes(host.relay)));
    add_if(host.waiting != 0, format!("{} waiting", writes(host.waiting)));
    add_if(
        host.io,
        format!(
            "receives from {}{}",
            name(host.source),
            if host.semi { " and acknowledges" } else { "" }
        ),
    );
    add_if(host.frozen, "SUSPENDED".to_owned());
    if let Some(lease) = &host.held {
        add_if(
            true,
            format!(
                "lease of epoch {} for {} ticks{}",
                lease.epoch,
                lease.left,
                if lease.writes_enabled {
                    ""
                } else {
                    ", writes not enabled"
                }
            ),
        );
    }
    add_if(host.wait > 0, format!("waits {} ticks", host.wait));
    add_if(
        host.failsafe_left > 0,
        format!("acknowledgements prove {} ticks", host.failsafe_left),
    );
    for request in host.request.iter().chain(&host.late) {
        add_if(true, format!("{:?} on its way for {} ticks", request.kind, request.age));
    }
    text
}
