//! Model checks of a failsafe window that changes (`docs/internals/hazards.md#48-shrinking-window`).
//!
//! The primary is writable until its guard's deadline. The agent updates that deadline in a step of its own, so it can
//! die between a renewal and the update. One voter stands for the quorum. `failsafe.rs` has the rest of the protocol.

use stateright::{Checker, Model, Property};

const TTL: u8 = 3;
const USUAL: u8 = 2;
const LONG: u8 = 5;

const ONE_WRITER: &str = "the successor enables writes only after the guard's deadline";
const OUTLASTS_USUAL_WINDOW: &str = "the primary is writable for longer than the lease and the usual window allow";
const REPLACED: &str = "the successor enables writes";

/// The safeguards. Each has a test without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// `Keeper::lease`: a longer window applies only once its renewal is confirmed.
    GrowsWhenConfirmed,
    /// `Keeper::next_window_ms`: the long window stays on record until it has been unused for its length.
    ShrinksInTwoSteps,
}

/// Times are in ticks, and saturate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    /// The window in `lease`.
    recorded: u8,
    lease_age: u8,
    /// The window and the age of a renewal that has yet to reach ZooKeeper.
    renewal: Option<(u8, u8)>,
    /// The window from which the agent computes its deadline.
    used: u8,
    /// For how long the agent has wanted the usual window, while the long one is on record.
    shrinking_for: Option<u8>,
    lease_left: u8,
    heartbeat_age: u8,
    /// The time until the deadline in the guard's file.
    guard_left: u8,
    io_stopped_for: Option<u8>,
    has_successor: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Tick,
    Heartbeat,
    SendRenewal(u8),
    ApplyRenewal,
    UpdateGuard,
    RestartAgent,
    StopIo,
    EnableWrites,
}

struct Without(Option<Rule>);

impl Without {
    fn send_renewal(&self, world: &mut World, wanted: u8) {
        let mut window = wanted;
        if wanted >= world.recorded {
            world.shrinking_for = None;
        } else if self.0 != Some(Rule::ShrinksInTwoSteps) && *world.shrinking_for.get_or_insert(0) < world.recorded {
            window = world.recorded;
        }

        world.renewal = Some((window, 0));
        world.used = match self.0 {
            Some(Rule::GrowsWhenConfirmed) => wanted,
            _ => wanted.min(world.recorded),
        };
    }
}

fn tick(world: &mut World) {
    let older = |age: u8| (age + 1).min(LONG);
    world.lease_age = older(world.lease_age);
    world.heartbeat_age = older(world.heartbeat_age);
    world.shrinking_for = world.shrinking_for.map(older);
    world.io_stopped_for = world.io_stopped_for.map(older);
    world.renewal = world.renewal.map(|(window, age)| (window, older(age)));
    world.lease_left = world.lease_left.saturating_sub(1);
    world.guard_left = world.guard_left.saturating_sub(1);
}

impl Model for Without {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            recorded: USUAL,
            lease_age: 0,
            renewal: None,
            used: USUAL,
            shrinking_for: None,
            lease_left: TTL,
            heartbeat_age: 0,
            guard_left: TTL,
            io_stopped_for: None,
            has_successor: false,
        }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        use Step::*;
        if !world.has_successor {
            steps.extend([Tick, Heartbeat, SendRenewal(USUAL), SendRenewal(LONG), ApplyRenewal]);
            steps.extend([UpdateGuard, RestartAgent, StopIo, EnableWrites]);
        }
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match step {
            Step::Tick => tick(&mut world),
            Step::Heartbeat if world.io_stopped_for.is_none() => world.heartbeat_age = 0,
            Step::SendRenewal(wanted) if world.renewal.is_none() => self.send_renewal(&mut world, wanted),
            Step::ApplyRenewal => {
                let (window, age) = world.renewal.take()?;
                world.recorded = window;
                world.lease_age = 0;
                world.lease_left = TTL.saturating_sub(age);
                if world.shrinking_for.is_none() {
                    world.used = window;
                }
            }
            Step::UpdateGuard => {
                world.guard_left = world.lease_left.max(world.used.saturating_sub(world.heartbeat_age));
            }
            // The next process finds the window on record, and has seen no heartbeat yet.
            Step::RestartAgent if world.renewal.is_none() => {
                world.shrinking_for = None;
                world.used = world.recorded;
                world.heartbeat_age = LONG;
            }
            Step::StopIo if world.io_stopped_for.is_none() => world.io_stopped_for = Some(0),
            Step::EnableWrites if world.lease_age >= TTL && world.io_stopped_for >= Some(world.recorded) => {
                world.has_successor = true;
            }
            _ => return None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, world: &World| {
                !world.has_successor || world.guard_left == 0
            }),
            Property::sometimes(OUTLASTS_USUAL_WINDOW, |_, world: &World| {
                world.guard_left > 0 && world.lease_left == 0 && world.heartbeat_age > TTL
            }),
            Property::sometimes(REPLACED, |_, world: &World| world.has_successor),
        ]
    }
}

#[test]
fn guarantees_hold() {
    Without(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for rule in [Rule::GrowsWhenConfirmed, Rule::ShrinksInTwoSteps] {
        Without(Some(rule))
            .checker()
            .spawn_bfs()
            .join()
            .assert_any_discovery(ONE_WRITER);
    }
}
