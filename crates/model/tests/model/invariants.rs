//! The guarantees, as predicates on a state (`docs/internals/protocol.md#guarantees`).

use std::cell::RefCell;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use stateright::Property;

use crate::role::holds;
use crate::rules::{Faults, Scope};
use crate::step::{ALL, Step};
use crate::world::{Host, Mode, World, bit, servers};

/// The single-writer guarantee.
pub(crate) const ONE_WRITER: &str = "one writer";
/// The lossless failover guarantee.
pub(crate) const NOTHING_LOST: &str = "nothing acknowledged is lost";
/// What lets a voter skip the comparison with the winner.
const HAS_FLOOR: &str = "the holder of master has the floor";
/// The recovery guarantee.
pub(crate) const HEALS: &str = "heals";

/// Returns the guarantees, plus reachability properties that rule out a vacuous search.
pub(crate) fn all(scope: &Scope) -> Vec<Property<Scope>> {
    let mut all = vec![
        Property::always(ONE_WRITER, |_, world: &World| one_writer(world)),
        Property::always(NOTHING_LOST, |_, world: &World| nothing_lost(world)),
    ];
    if scope.without.is_none() {
        all.push(Property::always(HAS_FLOOR, |_, world: &World| {
            world
                .tree
                .master
                .is_none_or(|master| world.tree.floor & !world.host(master).executed == 0)
        }));
    }
    if scope.heals {
        all.push(Property::always(HEALS, heals));
    }
    if let Some(only) = scope.only {
        all.retain(|invariant| invariant.name == only);
    }
    if scope.without.is_none() && scope.writes > 0 {
        all.push(Property::sometimes(
            "an acknowledged write survives a failover",
            |_, world: &World| {
                (0..world.sent)
                    .any(|write| acknowledged(world, write) && world.numbered[write as usize] != world.last_writable)
            },
        ));
        all.push(Property::sometimes(
            "a new primary has a write acknowledged",
            |_, world: &World| {
                let by_last = |write: u8| world.numbered[write as usize] == world.last_writable;
                world.tree.epoch > 1 && (0..world.sent).any(|write| acknowledged(world, write) && by_last(write))
            },
        ));
    }
    if scope.without.is_none() && scope.failsafe {
        all.push(Property::sometimes(
            "writable on acknowledgements alone",
            |_, world: &World| {
                let alone = |host: &Host| {
                    host.mode == Mode::Writable && host.held.as_ref().is_some_and(|lease| lease.left == 0)
                };
                world.hosts.iter().any(alone)
            },
        ));
    }
    all
}

fn acknowledged(world: &World, write: u8) -> bool {
    world.acknowledged & bit(write) != 0
}

/// Two servers are never writable at once, except briefly after a suspended host resumes.
fn one_writer(world: &World) -> bool {
    world
        .hosts
        .iter()
        .filter(|host| host.accepts_writes() && !host.frozen && !host.thawing)
        .count()
        <= 1
}

/// Every acknowledged write is on the server that last enabled writes.
fn nothing_lost(world: &World) -> bool {
    world.acknowledged & !world.host(world.last_writable).executed == 0
}

/// The maximum length of a fault-free run.
const STEPS: usize = 300;

thread_local! {
    /// Hashes of the states that are known to recover.
    static HEALED: RefCell<HashSet<u64>> = RefCell::default();
}

/// Returns whether the cluster recovers from this state, given no further faults or delays. It must reach one published
/// primary. Every other server must replicate from it or have errant transactions.
fn heals(scope: &Scope, world: &World) -> bool {
    let calm = calm(scope);
    let mut path = Vec::new();
    let mut at = World {
        faults: 0,
        ..world.clone()
    };
    for _ in 0..STEPS {
        let mut hasher = DefaultHasher::new();
        at.hash(&mut hasher);
        let print = hasher.finish();
        let known = HEALED.with_borrow(|healed| healed.contains(&print));
        if known || is_whole(&at) {
            HEALED.with_borrow_mut(|healed| healed.extend(path));
            return true;
        }
        path.push(print);
        let Some((_, next)) = fault_free_step(&calm, &at) else {
            return false;
        };
        at = next;
    }
    false
}

/// The next step of a run without faults.
pub(crate) fn fault_free_step(calm: &Scope, world: &World) -> Option<(Step, World)> {
    let steps = ALL.iter().filter(|what| !what.is_optional());
    let steps = steps.flat_map(|what| servers().map(move |server| Step::Of(server, *what)));
    steps
        .chain([Step::Tick])
        .find_map(|step| Some((step, calm.after(world, step)?)))
}

/// Returns the fault-free run from a state, up to `STEPS` steps.
pub(crate) fn fault_free_run(scope: &Scope, world: &World) -> Vec<(World, Option<Step>)> {
    let calm = calm(scope);
    let mut way = Vec::new();
    let mut at = World {
        faults: 0,
        ..world.clone()
    };
    while let Some((step, next)) = fault_free_step(&calm, &at).filter(|_| way.len() < STEPS && !is_whole(&at)) {
        way.push((at, Some(step)));
        at = next;
    }
    way.push((at, None));
    way
}

fn calm(scope: &Scope) -> Scope {
    Scope {
        epochs: u8::MAX,
        kinds: Faults::default(),
        ..scope.clone()
    }
}

fn is_whole(world: &World) -> bool {
    let tree = &world.tree;
    let Some(primary) = tree.primary.filter(|primary| holds(world, *primary)) else {
        return false;
    };
    let writes = world.host(primary).up && world.host(primary).mode == Mode::Writable;
    let executed = world.host(primary).executed;
    writes
        && servers()
            .filter(|server| *server != primary)
            .map(|server| world.host(server))
            .all(|host| {
                let replicates = host.io && host.source == Some(primary);
                host.up
                    && !host.frozen
                    && host.mode == Mode::ReadOnly
                    && (replicates || host.received() & !executed != 0)
            })
}
