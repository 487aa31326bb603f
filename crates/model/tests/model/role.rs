//! Steps of the holder of `master`: renewal, promotion and release (`core::roles::primary`, `core::switchover`).

use crate::ensemble::{lose, send};
use crate::rules::{Rule, Scope};
use crate::time;
use crate::world::{Kind, Mode, Server, Tree, World, bit, others};

/// Returns whether the server holds `master` and the lease in the current epoch (`Context::term`).
pub(crate) fn holds(world: &World, server: Server) -> bool {
    let tree = &world.tree;
    let lease = world.host(server).held.as_ref();
    tree.master == Some(server) && tree.lease.name == server && lease.is_some_and(|lease| lease.epoch == tree.epoch)
}

/// Models `Context::last_writer`. A holder that recorded `writes_enabled` may have accepted writes before `topology`
/// names it (`docs/internals/hazards.md#13-last-writer-lockout`).
pub(crate) fn last_writer(scope: &Scope, tree: &Tree) -> Server {
    let writes_enabled =
        tree.lease.writes_enabled && tree.lease.epoch == tree.epoch && scope.keeps(Rule::LeaseNamesLastWriter);
    if writes_enabled {
        tree.lease.name
    } else {
        tree.last_writer
    }
}

/// Models `RenewalTask::run`. A waiting winner also renews, and sets `writes_enabled` once its wait is over (rule
/// `EnableWrites`).
pub(crate) fn renew(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let lease = host.held.as_ref()?;
    let writes_enabled = lease.writes_enabled || host.wait == 0;
    let fresh = lease.left >= time::lease_length(scope) && lease.writes_enabled == writes_enabled;
    if fresh || host.request.is_some() || (!holds(world, server) && scope.keeps(Rule::RenewOwnVersion)) {
        return None;
    }
    let mut next = world.clone();
    send(scope, &mut next, server, Kind::Renew { writes_enabled });
    Some(next)
}

/// Rules `AwaitOldLease`, `PrimaryReadOnly` and `EnableWrites`: `writes_enabled` is recorded, the old lease has
/// expired, and ours is valid. Uses only local state, because any read of ZooKeeper may be stale.
fn may_enable_writes(world: &World, server: Server) -> bool {
    let host = world.host(server);
    let ours = host
        .held
        .as_ref()
        .is_some_and(|lease| lease.writes_enabled && lease.left > 0);
    host.up && host.mode == Mode::ReadOnly && host.wait == 0 && ours
}

/// With the rule disabled, checking the lease and enabling writes are separate steps
/// (`docs/internals/hazards.md#14-late-write-enable`).
pub(crate) fn check_enable_writes(scope: &Scope, world: &World, server: Server) -> Option<World> {
    if scope.keeps(Rule::EnableCarriesDeadline)
        || !may_enable_writes(world, server)
        || world.host(server).enabling_writes
    {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(server).enabling_writes = true;
    Some(next)
}

/// Models `MysqlAction::EnableWrites`. The statement itself checks the lease deadline, so the step is atomic.
pub(crate) fn enable_writes(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let may = match scope.keeps(Rule::EnableCarriesDeadline) {
        true => may_enable_writes(world, server),
        false => host.enabling_writes && host.up,
    };
    if !may {
        return None;
    }
    let mut next = world.clone();
    next.last_writable = server;
    let host = next.host_mut(server);
    host.enabling_writes = false;
    host.mode = Mode::Writable;
    // `RESET REPLICA ALL` discards unapplied transactions.
    host.relay = 0;
    (host.source, host.io, host.semi, host.enabling, host.io_stopped_for) = (None, false, false, false, None);
    Some(next)
}

/// Rules `Republish` and `Publish`: publishes the new primary and its sync set in `topology`.
pub(crate) fn publish(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    // Needs a valid lease. A failsafe primary would livelock with the members that clear `topology.primary`.
    let leased = host.held.as_ref().is_some_and(|lease| lease.left > 0);
    if !leased || !host.up || host.mode != Mode::Writable || !holds(world, server) || world.tree.primary == Some(server)
    {
        return None;
    }
    let mut next = world.clone();
    let tree = &mut next.tree;
    tree.primary = Some(server);
    tree.last_writer = server;
    let before = tree.sync;
    tree.sync = match (scope.sync_changes, scope.keeps(Rule::NewSetKeepsMembers)) {
        (false, _) => others(server),
        (true, true) => tree.sync & others(server),
        (true, false) => 0,
    };
    // `topology::record_incarnations`: a joining member's current incarnation is recorded.
    tree.known |= tree.sync & !before;
    if tree.locks[server as usize].take().is_some() {
        next.lock_changed(server);
    }
    next.topology_changed();
    Some(next)
}

/// Rule `DisableWrites`: starts a switchover by requesting read-only.
pub(crate) fn disable_writes(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    if !scope.switchovers || !host.up || host.mode != Mode::Writable || !holds(world, server) {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(server).mode = Mode::DisablingWrites;
    Some(next)
}

/// Read-only takes effect. Waiting commits have returned, or their clients were disconnected.
pub(crate) fn writes_disabled(world: &World, server: Server) -> Option<World> {
    if world.host(server).mode != Mode::DisablingWrites {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(server).make_read_only();
    Some(next)
}

/// Rules `PrimaryExited`, `PrimaryUnresponsive` and `HandOver`: releases the lease once the server is proven read-only
/// or dead, so no successor has to wait.
pub(crate) fn release(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let writes_enabled = host.held.as_ref()?.writes_enabled || !scope.keeps(Rule::ReleaseOnlyIfEnabled);
    let proven = match host.mode {
        Mode::ReadOnly => !host.up || scope.switchovers,
        Mode::DisablingWrites => !scope.keeps(Rule::ReleaseProven),
        Mode::Writable => false,
    };
    if !writes_enabled || !proven || host.request.is_some() || !holds(world, server) {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(server).held = None;
    next.tree.last_writer = last_writer(scope, &next.tree);
    next.tree.master = None;
    next.tree.primary = None;
    next.tree.lease.released = true;
    next.topology_changed();
    next.lease_changed();
    Some(next)
}

/// Rule `ReclaimHandover` without its safeguard: after the deadline, the old primary enables writes without claiming
/// `master` (`docs/internals/hazards.md#19-abandoned-switchover`).
pub(crate) fn undo(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let lease = &world.tree.lease;
    let ours = lease.released && lease.name == server && world.tree.master.is_none();
    if scope.keeps(Rule::UndoTakesMaster) || !scope.switchovers || !host.up || host.mode != Mode::ReadOnly || !ours {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(server).mode = Mode::Writable;
    Some(next)
}

/// Rules `WritableWithoutLease` and `StopIoThread`: steps down after losing `master`. With the failsafe, a writable
/// primary of the current epoch reclaims a missing `master` instead.
pub(crate) fn step_down(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let lease = host.held.as_ref()?;
    let tree = &world.tree;
    let back = scope.failsafe && host.mode == Mode::Writable && tree.master.is_none() && tree.epoch == lease.epoch;
    if holds(world, server) || back {
        return None;
    }
    let mut next = world.clone();
    lose(next.host_mut(server));
    Some(next)
}

/// Rule `StrayMaster`: removes a `master` that we own without a lease (`docs/internals/hazards.md#20-ambiguous-write`).
pub(crate) fn drop_stray(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    if !scope.keeps(Rule::DropStray)
        || world.tree.master != Some(server)
        || holds(world, server)
        || host.request.is_some()
    {
        return None;
    }
    let mut next = world.clone();
    next.tree.master = None;
    Some(next)
}

/// Returns whether the server is in the recorded sync set.
pub(crate) fn in_sync(world: &World, server: Server) -> bool {
    world.tree.sync & bit(server) != 0
}
