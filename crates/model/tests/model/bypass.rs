//! Model checks of a primary whose commits do not wait (`docs/internals/protocol.md#bypassed-semi-sync`).
//!
//! The other models assume that a commit returns only with its acknowledgements. This one has a primary and its only
//! replica, and no time. A winner outwaits every heartbeat that was sent before its IO thread stopped, so the old
//! primary is a second writer only if a later heartbeat extends its failsafe window.

use stateright::{Checker, Model, Property};

const ONE_WRITER: &str = "no heartbeat extends the failsafe after the vote";
const NOTHING_LOST: &str = "the new primary has every acknowledged write";
const RECOVERS: &str = "a replica is promoted after a bypass has been repaired";

/// The most events in the binary log.
const LOG_LENGTH: u8 = 6;

/// The safeguards. Each has a test without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// `AckMonitor::heartbeat_returned`: a heartbeat counts only if it has waited.
    ProveWait,
    /// `bypass::respond`: the primary records `degraded`.
    Record,
    /// `semi_sync::restore`: `degraded` ends only after an acknowledged heartbeat.
    RestoreAfterProof,
    /// `LogOrder::record_before_vote`: a voter records `degraded`.
    CheckLogOrder,
    /// `LogOrder::observe`: a voter remembers the name until the watermark has passed it.
    RememberUntilWatermark,
}

/// Who learns of a bypass before the primary is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Witness {
    /// The primary finds it, and reaches ZooKeeper.
    Primary,
    /// The replica receives the name of the new binary log.
    Replica,
    Nobody,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Commit {
    Client,
    Heartbeat { sent_after_stop: bool },
}

/// Positions count the events of the primary's binary log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    written: u8,
    /// The commit at the end of the log, until it returns.
    in_flight: Option<Commit>,
    /// The last commit for which a client has an OK.
    acknowledged: u8,
    skips_waits: bool,
    /// The rotation with which the bypass began.
    rotated_at: Option<u8>,

    /// `AckEvidence::bypass`.
    evidence: bool,
    /// The primary has had the chance to record that.
    has_reported: bool,
    /// The watermark of the next renewal.
    proven: u8,
    extended_after_stop: bool,

    degraded: bool,
    watermark: u8,

    received: u8,
    /// `LogOrder::received_at_inversion`.
    received_at_inversion: Option<u8>,
    io_stopped: bool,
    promoted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Rotate,
    Write,
    SendHeartbeat,
    Return,
    Receive,
    Record,
    Reset,
    Restore,
    Renew,
    Forget,
    StopIo,
    RecordBeforeVote,
    Promote,
}

#[derive(Debug, Clone, Copy)]
struct Scope {
    witness: Witness,
    without: Option<Rule>,
}

impl Scope {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns whether the primary may be lost now.
    fn is_witnessed(&self, world: &World) -> bool {
        let Some(rotated_at) = world.rotated_at else {
            return true;
        };
        match self.witness {
            Witness::Primary => world.has_reported,
            Witness::Replica => world.received >= rotated_at,
            Witness::Nobody => true,
        }
    }

    fn commit_returns(&self, world: &mut World, commit: Commit) {
        world.in_flight = None;
        let Commit::Heartbeat { sent_after_stop } = commit else {
            world.acknowledged = world.written;
            return;
        };

        if world.skips_waits && self.has(Rule::ProveWait) {
            world.evidence = true;
            return;
        }
        world.evidence = false;
        world.proven = world.written - 1;
        world.extended_after_stop |= sent_after_stop;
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
        steps.extend([Rotate, Write, SendHeartbeat, Return, Receive]);
        steps.extend([Record, Reset, Restore, Renew]);
        steps.extend([Forget, StopIo, RecordBeforeVote, Promote]);
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        let may_log = world.in_flight.is_none() && world.written < LOG_LENGTH && !world.promoted;
        let suspects = world.received_at_inversion.is_some() && self.has(Rule::CheckLogOrder);

        match step {
            // A rotation waits for the commits in flight.
            Step::Rotate if may_log && world.rotated_at.is_none() => {
                if world.io_stopped && self.witness != Witness::Nobody {
                    return None;
                }
                world.written += 1;
                world.rotated_at = Some(world.written);
                world.skips_waits = true;
            }
            Step::Write if may_log => {
                world.written += 1;
                world.in_flight = Some(Commit::Client);
            }
            Step::SendHeartbeat if may_log => {
                world.written += 1;
                let sent_after_stop = world.io_stopped;
                world.in_flight = Some(Commit::Heartbeat { sent_after_stop });
            }
            Step::Return if world.skips_waits || world.received == world.written => {
                let commit = world.in_flight?;
                self.commit_returns(&mut world, commit);
            }
            Step::Receive if !world.io_stopped && world.received < world.written => {
                world.received += 1;
                if world.rotated_at == Some(world.received) {
                    world.received_at_inversion = Some(world.received);
                }
            }

            Step::Record if world.evidence && !world.promoted => {
                world.has_reported = true;
                world.degraded |= self.has(Rule::Record);
            }
            Step::Reset if world.evidence && world.in_flight.is_none() => world.skips_waits = false,
            Step::Restore if world.degraded && !world.promoted => {
                let is_proven = !world.evidence && world.rotated_at.is_some_and(|at| world.proven >= at);
                if !is_proven && self.has(Rule::RestoreAfterProof) {
                    return None;
                }
                world.degraded = false;
            }
            Step::Renew if !world.promoted => world.watermark = world.proven,

            Step::Forget => {
                let has_passed = world.watermark > world.received_at_inversion?;
                if !has_passed && self.has(Rule::RememberUntilWatermark) {
                    return None;
                }
                world.received_at_inversion = None;
            }
            Step::StopIo if self.is_witnessed(&world) => world.io_stopped = true,
            Step::RecordBeforeVote if world.io_stopped && suspects && !world.promoted => world.degraded = true,
            Step::Promote if world.io_stopped && !world.degraded && world.received >= world.watermark => {
                // Only a witness sees the name.
                if suspects && self.witness != Witness::Primary {
                    return None;
                }
                world.promoted = true;
            }
            _ => return None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, world: &World| !world.extended_after_stop),
            Property::always(NOTHING_LOST, |_, world: &World| {
                !world.promoted || world.received >= world.acknowledged
            }),
            Property::sometimes(RECOVERS, |_, world: &World| {
                world.promoted && world.rotated_at.is_some_and(|at| world.acknowledged > at)
            }),
        ]
    }
}

fn check(witness: Witness, without: Option<Rule>) -> impl Checker<Scope> {
    Scope { witness, without }.checker().spawn_bfs().join()
}

#[test]
fn guarantees_hold_with_either_witness() {
    for witness in [Witness::Primary, Witness::Replica] {
        check(witness, None).assert_properties();
    }
}

#[test]
fn each_rule_is_needed() {
    for (witness, rule, property) in [
        (Witness::Replica, Rule::ProveWait, ONE_WRITER),
        (Witness::Primary, Rule::Record, NOTHING_LOST),
        (Witness::Primary, Rule::RestoreAfterProof, NOTHING_LOST),
        (Witness::Replica, Rule::CheckLogOrder, NOTHING_LOST),
        (Witness::Replica, Rule::RememberUntilWatermark, NOTHING_LOST),
    ] {
        let path = check(witness, Some(rule)).assert_any_discovery(property);
        println!("without {rule:?}: {:?}", path.into_actions());
    }
}

/// The limit of `docs/internals/hazards.md#46-unreported-bypass`.
#[test]
fn without_a_witness_a_write_can_be_lost_but_there_is_one_writer() {
    let checker = check(Witness::Nobody, None);
    checker.assert_any_discovery(NOTHING_LOST);
    checker.assert_no_discovery(ONE_WRITER);
}
