//! A semi-sync replica that acknowledges commits but never votes (`core::durability::unmanaged`).

use crate::invariants::{NOTHING_LOST, ONE_WRITER};
use crate::role::in_sync;
use crate::rules::{Rule, Scope};
use crate::search::{holds, needs};
use crate::step::What;
use crate::world::{Server, World, Writes, servers};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) struct Replica {
    connected: bool,
    /// The agent has detected it and not forgotten it.
    tracked: bool,
    /// The source keeps these after a disconnect.
    pub(crate) acks: Writes,
}

impl Replica {
    pub(crate) fn ack_count(self, scope: &Scope) -> u8 {
        scope.k + u8::from(self.tracked && scope.keeps(Rule::RaiseAckCount))
    }

    /// Whether a heartbeat that `members` members acknowledged returns and extends the failsafe.
    pub(crate) fn heartbeat_counts(self, scope: &Scope, members: u32) -> bool {
        let count = self.ack_count(scope);
        let discount = u8::from(self.connected && scope.keeps(Rule::DiscountUnmanaged));
        members + u32::from(self.connected) >= u32::from(count) && count - discount >= scope.k
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Connects,
    Disconnects,
    Acknowledges,
    Detected,
    Forgotten,
}

pub(crate) const STEPS: &[What] = &[
    What::Unmanaged(Event::Connects),
    What::Unmanaged(Event::Disconnects),
    What::Unmanaged(Event::Acknowledges),
    What::Unmanaged(Event::Detected),
    What::Unmanaged(Event::Forgotten),
];

pub(crate) fn step(scope: &Scope, world: &World, server: Server, event: Event) -> Option<World> {
    let host = world.host(server);
    let mut replica = host.unmanaged.filter(|_| host.accepts_writes())?;
    let has_all = |member: &Server| {
        *member != server && in_sync(world, *member) && host.waiting & !world.host(*member).received() == 0
    };
    let drained = servers().filter(has_all).count() >= usize::from(scope.k) || !scope.keeps(Rule::DrainBeforeLowering);
    let may_acknowledge = replica.tracked || !scope.keeps(Rule::NoCommitBeforeDetection);
    match event {
        Event::Connects => replica.connected = true,
        Event::Disconnects => replica.connected = false,
        Event::Acknowledges if replica.connected && may_acknowledge => replica.acks |= host.waiting,
        Event::Detected if replica.connected => replica.tracked = true,
        Event::Forgotten if !replica.connected && drained => replica.tracked = false,
        _ => return None,
    }
    let mut next = world.clone();
    next.host_mut(server).unmanaged = Some(replica);
    (next != *world).then_some(next)
}

/// A partition needs no fault: it is the absence of steps.
fn commits() -> Scope {
    Scope {
        unmanaged: true,
        faults: 0,
        ..Scope::small()
    }
}

fn failsafe() -> Scope {
    Scope {
        failsafe: true,
        writes: 0,
        ..commits()
    }
}

#[test]
#[ignore = "slow"]
fn a_detected_replica_loses_no_write() {
    holds(&commits());
    needs(Rule::RaiseAckCount, NOTHING_LOST, commits());
    needs(Rule::DrainBeforeLowering, NOTHING_LOST, commits());
}

#[test]
#[ignore = "slow"]
fn a_write_can_be_lost_before_detection() {
    needs(Rule::NoCommitBeforeDetection, NOTHING_LOST, commits());
}

#[test]
#[ignore = "slow"]
fn the_failsafe_holds_even_before_the_count_is_raised() {
    holds(&failsafe());
    needs(Rule::DiscountUnmanaged, ONE_WRITER, failsafe());
}
