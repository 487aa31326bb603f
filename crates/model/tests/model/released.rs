//! Model checks of commits that finish without their acknowledgement: in a shutdown
//! (`docs/internals/hazards.md#8-clean-shutdown`), and in a deadlock (`docs/internals/hazards.md#47-deadlocked-commits`).
//!
//! There is a primary and its only replica, and no time. The primary's agent is running.

use stateright::{Checker, Model, Property};

const NOTHING_LOST: &str = "the new primary has every acknowledged write";
const TWO_COPIES: &str = "a running primary acknowledges only what the replica has";
const REWIND_IS_SAFE: &str = "what the new primary lacks after a crash was not committed in the engine";
const FAILS_OVER: &str = "a replica that has the whole log is promoted after a shutdown";
const UNBLOCKS: &str = "a write is acknowledged after a release";

/// The most commits in the binary log.
const LOG_LENGTH: u8 = 4;

/// The safeguards. Each has a test without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// `shutdown::record`: the floor is raised before the lease is released.
    RaiseFloor,
    /// `deadlock::resolve`: `degraded` is recorded before commits are released.
    Record,
    /// `release_commits::BARRIER`: no write begins during the release.
    Barrier,
    /// `release_behind`: the clients are disconnected before semi-sync is disabled.
    Disconnect,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Mysqld {
    #[default]
    Running,
    ShutDown,
    Crashed,
}

/// The last completed step of `ReleaseCommits`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Release {
    #[default]
    NotBegun,
    Barred,
    Disconnected,
    SemiSyncOff,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Client {
    Connected,
    Gone,
}

/// Positions count the commits in the primary's binary log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    mysqld: Mysqld,
    release: Release,
    written: u8,
    /// The client of the commit at the end of the log, until that finishes.
    waiting: Option<Client>,
    committed: u8,
    /// The last commit for which a client has an OK.
    acknowledged: u8,
    received: u8,

    degraded: bool,
    floor: u8,
    lease_is_released: bool,
    promoted: bool,
}

impl World {
    fn finish_commit(&mut self) {
        self.committed = self.written;
        if self.waiting.take() == Some(Client::Connected) {
            self.acknowledged = self.written;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Write,
    Receive,
    Finish,
    ShutDown,
    Crash,
    RecordDegraded,
    AdvanceRelease,
    Restore,
    RaiseFloor,
    ReleaseLease,
    Promote,
}

struct Scope {
    without: Option<Rule>,
}

impl Scope {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn advance_release(&self, world: &mut World) -> Option<()> {
        world.release = match world.release {
            Release::NotBegun if world.degraded || !self.has(Rule::Record) => Release::Barred,
            Release::Barred => {
                if self.has(Rule::Disconnect) {
                    world.waiting = world.waiting.map(|_| Client::Gone);
                }
                Release::Disconnected
            }
            Release::Disconnected => Release::SemiSyncOff,
            Release::SemiSyncOff => Release::Done,
            Release::NotBegun | Release::Done => return None,
        };
        Some(())
    }
}

impl Model for Scope {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, _: &World, steps: &mut Vec<Step>) {
        use Step::*;
        steps.extend([Write, Receive, Finish, ShutDown, Crash]);
        steps.extend([RecordDegraded, AdvanceRelease, Restore]);
        steps.extend([RaiseFloor, ReleaseLease, Promote]);
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        let is_running = world.mysqld == Mysqld::Running;
        let is_releasing = !matches!(world.release, Release::NotBegun | Release::Done);
        let is_barred = is_releasing && self.has(Rule::Barrier);
        let is_received = world.received == world.written;

        match step {
            Step::Write if is_running && !is_barred && world.waiting.is_none() && world.written < LOG_LENGTH => {
                world.written += 1;
                world.waiting = Some(Client::Connected);
            }
            Step::Receive if is_running && !is_received => world.received += 1,
            Step::Finish if is_running && (is_received || world.release == Release::SemiSyncOff) => {
                world.finish_commit();
            }
            Step::ShutDown if is_running => {
                world.finish_commit();
                world.mysqld = Mysqld::ShutDown;
            }
            Step::Crash if is_running => world.mysqld = Mysqld::Crashed,

            Step::RecordDegraded if is_running && self.has(Rule::Record) => world.degraded = true,
            Step::AdvanceRelease if is_running => self.advance_release(&mut world)?,
            // The executor is serial, and restoring needs an action of its own.
            Step::Restore if is_running && is_received && !is_releasing => world.degraded = false,

            Step::RaiseFloor if world.mysqld == Mysqld::ShutDown && !world.promoted => world.floor = world.written,
            Step::ReleaseLease if !is_running => {
                let is_pending = world.mysqld == Mysqld::ShutDown && world.floor < world.written;
                if is_pending && self.has(Rule::RaiseFloor) {
                    return None;
                }
                world.lease_is_released = true;
            }
            Step::Promote if world.lease_is_released && !world.degraded && world.received >= world.floor => {
                world.promoted = true;
            }
            _ => return None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NOTHING_LOST, |_, world: &World| {
                !world.promoted || world.received >= world.acknowledged
            }),
            Property::always(TWO_COPIES, |_, world: &World| {
                world.mysqld == Mysqld::ShutDown || world.received >= world.acknowledged
            }),
            Property::always(REWIND_IS_SAFE, |_, world: &World| {
                !world.promoted || world.mysqld != Mysqld::Crashed || world.received >= world.committed
            }),
            Property::sometimes(FAILS_OVER, |_, world: &World| {
                world.promoted && world.mysqld == Mysqld::ShutDown && world.acknowledged > 0
            }),
            Property::sometimes(UNBLOCKS, |_, world: &World| {
                world.release == Release::Done && world.acknowledged > 1
            }),
        ]
    }
}

fn check(without: Option<Rule>) -> impl Checker<Scope> {
    Scope { without }.checker().spawn_bfs().join()
}

#[test]
fn guarantees_hold() {
    check(None).assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for (rule, property) in [
        (Rule::RaiseFloor, NOTHING_LOST),
        (Rule::Record, REWIND_IS_SAFE),
        (Rule::Barrier, TWO_COPIES),
        (Rule::Disconnect, TWO_COPIES),
    ] {
        let path = check(Some(rule)).assert_any_discovery(property);
        println!("without {rule:?}: {:?}", path.into_actions());
    }
}
