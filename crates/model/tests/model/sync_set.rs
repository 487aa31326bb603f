//! Members leave and join the sync set while the primary is writable (`docs/internals/hazards.md#5-quorum-change`,
//! `docs/internals/hazards.md#18-stale-membership`).

use crate::election::vacancy;
use crate::ensemble::send;
use crate::role::{holds, in_sync};
use crate::rules::{Rule, Scope};
use crate::world::{Kind, Mode, Server, World, bit, servers};

/// Returns the primary if it can change the sync set: it must be published, writable and not suspended.
fn recorder(scope: &Scope, world: &World) -> Option<Server> {
    let primary = world.tree.primary.filter(|primary| holds(world, *primary))?;
    let host = world.host(primary);
    (scope.sync_changes && host.up && host.mode == Mode::Writable && !host.frozen).then_some(primary)
}

/// Adds a member to the recorded sync set. A late write is harmless, because a superset is safe.
pub(crate) fn add(scope: &Scope, world: &World, member: Server) -> Option<World> {
    let primary = recorder(scope, world)?;
    if member == primary || in_sync(world, member) {
        return None;
    }
    let mut next = world.clone();
    next.tree.sync |= bit(member);
    next.tree.known |= bit(member);
    next.topology_changed();
    Some(next)
}

/// Removes a member that reports it has stopped acknowledging. The floor is the primary's executed set once another
/// member has acknowledged a marker.
pub(crate) fn remove(scope: &Scope, world: &World, member: Server) -> Option<World> {
    let primary = recorder(scope, world)?;
    let host = world.host(primary);
    let silent = world.tree.intent & bit(member) == 0;
    let marked = |other: Server| {
        let replica = world.host(other);
        other != member
            && in_sync(world, other)
            && replica.semi
            && replica.source == Some(primary)
            && host.executed & !replica.received() == 0
    };
    let floor = scope.keeps(Rule::FloorOnRemoval);
    let others_left = world.tree.sync & !bit(member) != 0;
    let may = if floor { servers().any(marked) } else { others_left };
    if !silent || !may || !in_sync(world, member) || host.request.is_some() {
        return None;
    }
    let floor = if floor { host.executed } else { 0 };
    let mut next = world.clone();
    send(scope, &mut next, primary, Kind::Remove { member, floor });
    Some(next)
}

/// Returns whether the member replicates from the current holder of `master`.
fn replicates(scope: &Scope, world: &World, member: Server) -> bool {
    let host = world.host(member);
    scope.sync_changes && host.up && host.io && host.source == world.tree.master && !vacancy(scope, world, member)
}

/// Publishes the member's intent to acknowledge in `agents/<name>`.
pub(crate) fn intend(scope: &Scope, world: &World, member: Server) -> Option<World> {
    if !replicates(scope, world, member) || world.host(member).semi || world.tree.intent & bit(member) != 0 {
        return None;
    }
    let mut next = world.clone();
    next.tree.intent |= bit(member);
    next.agent_changed(member);
    Some(next)
}

/// Reads `topology` again. The member proceeds only if it is in the sync set.
pub(crate) fn read_topology(scope: &Scope, world: &World, member: Server) -> Option<World> {
    let host = world.host(member);
    let intends = world.tree.intent & bit(member) != 0 || !scope.keeps(Rule::IntentBeforeEnabling);
    let recorded = in_sync(world, member) || !scope.keeps(Rule::RecordBeforeEnabling);
    if !replicates(scope, world, member) || host.semi || host.enabling || !intends || !recorded {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(member).enabling = true;
    Some(next)
}

/// Enables replica-side semi-sync on a new connection.
pub(crate) fn enable(_: &Scope, world: &World, member: Server) -> Option<World> {
    let host = world.host(member);
    if !host.enabling || !host.up || !host.io {
        return None;
    }
    let mut next = world.clone();
    let host = next.host_mut(member);
    (host.enabling, host.semi) = (false, true);
    Some(next)
}

/// Disables semi-sync, restarts the IO thread and reports it. Earlier acknowledgements may still be in flight.
pub(crate) fn disable(scope: &Scope, world: &World, member: Server) -> Option<World> {
    let host = world.host(member);
    if !scope.sync_changes || !host.up || !host.io || !host.semi || world.tree.intent & bit(member) == 0 {
        return None;
    }
    let mut next = world.clone();
    // Without the rule, the variable is off but the connection keeps acknowledging (verified on a real server).
    next.host_mut(member).semi = !scope.keeps(Rule::CertainBeforeRemoving);
    next.tree.intent &= !bit(member);
    next.agent_changed(member);
    Some(next)
}
