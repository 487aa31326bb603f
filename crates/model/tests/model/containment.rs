//! Model checks of containment (`docs/internals/protocol.md#containment`).
//!
//! The other models have a primary that is read-only when its lease ends. This one has the sessions that can prevent
//! that: two clients with one transaction each, which `offline_mode` does not stop. Nor does it stop a replica with the
//! privileges of `packaging/grants.sql`. There is no time: the lease passes on at any moment after the fence has first succeeded.

use stateright::{Checker, Model, Property};

const ONE_WRITER: &str = "the old primary acknowledges no write after a promotion";
const NOTHING_LOST: &str = "the new primary has every write that a replica had to acknowledge";
const NO_HARM: &str = "mysqld is killed only after a promotion";
const STALL_ENDS: &str = "the replica completes a commit while the server is contained";
const RESUMES: &str = "a contained primary acknowledges a write again";

/// The safeguards. Each has a test without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// `containment::Inspection`: the read-only statement is pending.
    Barrier,
    /// `containment::Inspection`: no client with an open transaction, or a commit that needs no acknowledgement, is
    /// connected.
    NoWriters,
    /// `resume::after_outage`: no other epoch has begun.
    SameEpoch,
    /// `resume::after_outage`: the transaction invalidates the votes.
    InvalidatesVotes,
    /// `containment::if_blocked`: a server that may resume is not killed.
    Contain,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Client {
    #[default]
    Idle,
    /// It has written. A pending global read lock does not block its `COMMIT`.
    Open,
    /// It waits for the disk or for an acknowledgement. KILL only closes its socket.
    Committing {
        connected: bool,
    },
    Done,
}

/// What the fence has reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Fence {
    #[default]
    None,
    UnderWay,
    /// Contained or read-only.
    Holds,
    Killed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    fence: Fence,
    /// The read-only statement is pending.
    barrier: bool,
    offline: bool,
    read_only: bool,
    clients: [Client; 2],
    io_stopped: bool,
    received: [bool; 2],
    /// What the replica had received when it voted.
    vote: Option<[bool; 2]>,
    /// What the new primary has.
    promoted: Option<[bool; 2]>,
    acknowledged: [bool; 2],
    acknowledged_late: bool,
    resumed: bool,
    completed_offline: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Write(usize),
    Commit(usize),
    Complete(usize),
    Disconnect(usize),
    LeaseEnds,
    PlaceBarrier,
    /// Somebody kills the statement, or it passes from `read_only` to `super_read_only`.
    LoseBarrier,
    BecomeReadOnly,
    GoOffline,
    Prove,
    Resume,
    Kill,
    Vote,
    Replicate,
    Promote,
}

#[derive(Debug, Clone, Copy)]
struct Scope {
    /// False stands for `async`, a degraded cluster and `sql_log_bin=0`.
    needs_ack: bool,
    replica_is_admin: bool,
    loses_barrier: bool,
    without: Option<Rule>,
}

impl Scope {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn client(&self, world: &mut World, step: Step) -> Option<()> {
        match (step, &*world) {
            (
                Step::Write(i),
                World {
                    barrier: false,
                    read_only: false,
                    ..
                },
            ) if world.clients[i] == Client::Idle => {
                world.clients[i] = Client::Open;
                Some(())
            }
            (Step::Commit(i), World { read_only: false, .. }) if world.clients[i] == Client::Open => {
                world.clients[i] = Client::Committing { connected: true };
                Some(())
            }
            (Step::Complete(i), _) => {
                let Client::Committing { connected } = world.clients[i] else {
                    return None;
                };
                if self.needs_ack {
                    (!world.io_stopped && (self.replica_is_admin || !world.offline)).then_some(())?;
                    world.received[i] = true;
                }
                (world.clients[i], world.acknowledged[i]) = (Client::Done, connected);
                world.completed_offline |= world.offline;
                world.acknowledged_late |= connected && world.promoted.is_some();
                Some(())
            }
            _ => None,
        }
    }
}

fn disconnect(client: &mut Client) {
    *client = match *client {
        Client::Committing { .. } => Client::Committing { connected: false },
        Client::Open => Client::Done,
        other => other,
    };
}

impl Model for Scope {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, _: &World, steps: &mut Vec<Step>) {
        use Step::*;
        steps.extend(
            [0, 1]
                .into_iter()
                .flat_map(|i| [Write(i), Commit(i), Complete(i), Disconnect(i)]),
        );
        steps.extend([
            LeaseEnds,
            PlaceBarrier,
            LoseBarrier,
            BecomeReadOnly,
            GoOffline,
            Prove,
            Resume,
            Kill,
        ]);
        steps.extend([Vote, Replicate, Promote]);
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        let is_fencing = matches!(world.fence, Fence::UnderWay | Fence::Holds);
        let is_blocked = world
            .clients
            .iter()
            .any(|client| matches!(client, Client::Committing { .. }));
        let has_writer = world.clients.contains(&Client::Open)
            || (!self.needs_ack && world.clients.contains(&Client::Committing { connected: true }));
        let is_contained = (world.barrier || !self.has(Rule::Barrier)) && (!has_writer || !self.has(Rule::NoWriters));
        match step {
            Step::Write(_) | Step::Commit(_) | Step::Complete(_) if world.fence != Fence::Killed => {
                self.client(&mut world, step)?;
            }
            Step::Disconnect(i) if is_fencing => disconnect(&mut world.clients[i]),
            Step::LeaseEnds if world.fence == Fence::None => world.fence = Fence::UnderWay,
            Step::PlaceBarrier if is_fencing && !world.read_only => world.barrier = true,
            Step::LoseBarrier if self.loses_barrier => world.barrier = false,
            Step::BecomeReadOnly if world.barrier && !is_blocked => (world.barrier, world.read_only) = (false, true),
            // On a busy server, it disconnects a client only much later.
            Step::GoOffline if is_fencing => world.offline = true,
            Step::Prove if is_fencing && (is_contained || world.read_only) => world.fence = Fence::Holds,
            Step::Resume if world.fence == Fence::Holds && (world.promoted.is_none() || !self.has(Rule::SameEpoch)) => {
                world.vote = world.vote.filter(|_| !self.has(Rule::InvalidatesVotes));
                world.resumed |= is_blocked && world.acknowledged == [false; 2];
                (world.fence, world.barrier, world.offline, world.read_only) = (Fence::None, false, false, false);
            }
            Step::Kill if is_fencing && is_blocked && (world.promoted.is_some() || !self.has(Rule::Contain)) => {
                world.fence = Fence::Killed;
            }
            Step::Vote if is_fencing => (world.io_stopped, world.vote) = (true, Some(world.received)),
            Step::Replicate if world.fence == Fence::None && world.promoted.is_none() => world.io_stopped = false,
            Step::Promote if world.promoted.is_none() && matches!(world.fence, Fence::Holds | Fence::Killed) => {
                world.promoted = Some(world.vote?);
            }
            _ => return None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, world: &World| !world.acknowledged_late),
            Property::always(NOTHING_LOST, |scope: &Self, world: &World| {
                let is_kept = |has: [bool; 2]| (0..2).all(|i| has[i] || !world.acknowledged[i]);
                !scope.needs_ack || world.promoted.is_none_or(is_kept)
            }),
            Property::always(NO_HARM, |_, world: &World| {
                world.fence != Fence::Killed || world.promoted.is_some()
            }),
            Property::sometimes(STALL_ENDS, |scope: &Self, world: &World| {
                world.completed_offline || !scope.replica_is_admin
            }),
            Property::sometimes(RESUMES, |_, world: &World| {
                world.resumed && world.acknowledged != [false; 2]
            }),
        ]
    }
}

const LOSSLESS: Scope = Scope {
    needs_ack: true,
    replica_is_admin: true,
    loses_barrier: true,
    without: None,
};
const ASYNC: Scope = Scope {
    needs_ack: false,
    loses_barrier: false,
    ..LOSSLESS
};

fn assert_violates(scope: Scope, property: &'static str) {
    let path = scope.checker().spawn_bfs().join().assert_any_discovery(property);
    println!("{scope:?}: {:?}", path.into_actions());
}

#[test]
fn guarantees_hold() {
    for scope in [
        LOSSLESS,
        Scope {
            replica_is_admin: false,
            ..LOSSLESS
        },
        ASYNC,
    ] {
        scope.checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn each_rule_is_needed() {
    for (scope, rule, property) in [
        (ASYNC, Rule::Barrier, ONE_WRITER),
        (ASYNC, Rule::NoWriters, ONE_WRITER),
        (ASYNC, Rule::SameEpoch, ONE_WRITER),
        (LOSSLESS, Rule::InvalidatesVotes, NOTHING_LOST),
        (LOSSLESS, Rule::Contain, NO_HARM),
    ] {
        assert_violates(
            Scope {
                without: Some(rule),
                ..scope
            },
            property,
        );
    }
}

/// The limit of `docs/internals/hazards.md#36-lost-barrier`.
#[test]
fn an_administrator_can_pass_a_lost_barrier_if_no_acknowledgement_is_needed() {
    assert_violates(
        Scope {
            loses_barrier: true,
            ..ASYNC
        },
        ONE_WRITER,
    );
}
