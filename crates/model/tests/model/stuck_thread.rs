//! Model checks of removing a member whose IO thread cannot be restarted
//! (`docs/internals/hazards.md#42-stuck-io-thread`). There is no time: the disk fills and empties at any moment.

use stateright::{Checker, Model, Property};

const NOTHING_LOST: &str = "after the removal, the remaining member has every acknowledged write";
const LEAVES: &str = "the member leaves while its disk is full";

/// The safeguards. Each has a test without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// `facts::is_on_last_ack_connection`: the thread is seen waiting for the disk, and so is not logging in.
    SeenWaiting,
    /// `sync_set::remove`: the member had no semi-sync dump thread during the heartbeat.
    HeartbeatWithoutIt,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum IoThread {
    #[default]
    Disconnected,
    /// It has read the variable, and its request has yet to reach the primary.
    LoggingIn {
        semi_sync: bool,
    },
    Receiving,
    WaitingForDisk,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    thread: IoThread,
    disabled: bool,
    confirmed: bool,
    /// The primary has a semi-sync connection to the member.
    dump_thread: bool,
    has_only_copy: bool,
    heartbeat_counts: bool,
    removed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Connect,
    RequestDump,
    FillDisk,
    FreeDisk,
    AcknowledgeAlone,
    Disable,
    Confirm,
    KillDumpThread,
    Heartbeat,
    Remove,
}

struct Without(Option<Rule>);

impl Model for Without {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, _: &World, steps: &mut Vec<Step>) {
        use Step::*;
        steps.extend([Connect, RequestDump, FillDisk, FreeDisk, AcknowledgeAlone]);
        steps.extend([Disable, Confirm, KillDumpThread, Heartbeat, Remove]);
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match (step, world.thread) {
            (Step::Connect, IoThread::Disconnected | IoThread::Receiving) => {
                world.thread = IoThread::LoggingIn {
                    semi_sync: !world.disabled,
                };
            }
            (Step::RequestDump, IoThread::LoggingIn { semi_sync }) => {
                world.thread = IoThread::Receiving;
                world.dump_thread = semi_sync;
            }
            (Step::FillDisk, IoThread::Receiving) => world.thread = IoThread::WaitingForDisk,
            (Step::FreeDisk, IoThread::WaitingForDisk) => world.thread = IoThread::Receiving,
            (Step::AcknowledgeAlone, IoThread::Receiving) if world.dump_thread => world.has_only_copy = true,
            (Step::Disable, _) => world.disabled = true,
            (Step::Confirm, thread) if world.disabled => {
                world.confirmed |= thread == IoThread::WaitingForDisk || self.0 == Some(Rule::SeenWaiting);
            }
            (Step::KillDumpThread, _) => world.dump_thread = false,
            (Step::Heartbeat, _) if world.confirmed && !world.dump_thread => {
                world.has_only_copy = false;
                world.heartbeat_counts = true;
            }
            (Step::Heartbeat, _) if world.confirmed => {
                world.heartbeat_counts = self.0 == Some(Rule::HeartbeatWithoutIt)
            }
            (Step::Remove, _) if world.heartbeat_counts && !world.dump_thread => world.removed = true,
            _ => return None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NOTHING_LOST, |_, world: &World| !(world.removed && world.has_only_copy)),
            Property::sometimes(LEAVES, |_, world: &World| {
                world.removed && world.thread == IoThread::WaitingForDisk
            }),
        ]
    }
}

#[test]
fn guarantees_hold() {
    Without(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for rule in [Rule::SeenWaiting, Rule::HeartbeatWithoutIt] {
        Without(Some(rule))
            .checker()
            .spawn_bfs()
            .join()
            .assert_any_discovery(NOTHING_LOST);
    }
}
