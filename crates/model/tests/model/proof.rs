//! Failsafe steps: acknowledged heartbeats act as a lease. See `failsafe.rs` for the safety argument.

use crate::election::{stop_io, vacancy};
use crate::ensemble::send;
use crate::role::{in_sync, last_writer};
use crate::rules::{Rule, Scope};
use crate::time;
use crate::world::{Kind, Mode, Server, Servers, World, bit, servers};

/// A heartbeat is committed.
pub(crate) fn heartbeat_sent(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let writable = host.up && host.mode == Mode::Writable && time::may_write(host);
    if !scope.failsafe || !writable || host.heartbeat.is_some() || host.failsafe_left >= scope.failsafe_window {
        return None;
    }
    let mut next = world.clone();
    next.host_mut(server).heartbeat = Some((0, 0));
    Some(next)
}

/// A semi-sync replica receives the heartbeat.
pub(crate) fn heartbeat_received(world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let source = host.source.filter(|_| host.up && host.io && host.semi)?;
    let from = world.host(source);
    let (age, by) = from
        .heartbeat
        .filter(|(_, by)| by & bit(server) == 0 && from.up && !from.frozen)?;
    let mut next = world.clone();
    next.host_mut(source).heartbeat = Some((age, by | bit(server)));
    Some(next)
}

/// The heartbeat returns. It proves that the replicas that acknowledged it were replicating when it was sent.
pub(crate) fn heartbeat_done(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let (age, by) = world.host(server).heartbeat?;
    if !world
        .host(server)
        .unmanaged
        .unwrap_or_default()
        .heartbeat_counts(scope, by.count_ones())
    {
        return None;
    }
    let from = if scope.keeps(Rule::WindowFromSending) { age } else { 0 };
    let mut next = world.clone();
    let host = next.host_mut(server);
    host.heartbeat = None;
    host.failsafe_left = host.failsafe_left.max(scope.failsafe_window.saturating_sub(from));
    Some(next)
}

/// Returns the ticks that a winner must wait for the failsafe window. Zero if the last writer has voted or released the
/// lease: it is read-only, and no other server has a window.
pub(crate) fn wait(scope: &Scope, world: &World, counted: Servers) -> u8 {
    let tree = &world.tree;
    let last_writer = tree.lease.released || counted & bit(last_writer(scope, tree)) != 0;
    if !scope.failsafe || !scope.keeps(Rule::WaitFailsafeWindow) || last_writer {
        return 0;
    }
    let votes = servers().filter(|server| counted & bit(*server) != 0 && in_sync(world, *server));
    let io_stopped_for = votes
        .filter_map(|server| tree.locks[server as usize].as_ref())
        .map(|lock| lock.io_stopped_for);
    scope.failsafe_window - io_stopped_for.min().unwrap_or(0).min(scope.failsafe_window)
}

/// A member that has seen the lease unchanged for T − P stops its IO thread early, without voting.
pub(crate) fn stop_io_early(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let (host, tree) = (world.host(server), &world.tree);
    let may = host.up && host.mode == Mode::ReadOnly && host.held.is_none() && host.io;
    let silent =
        tree.lease.age >= scope.lease - scope.failsafe_window && tree.master.is_some_and(|master| master != server);
    if !scope.stop_io_early || !may || !silent || vacancy(scope, world, server) {
        return None;
    }
    let mut next = world.clone();
    stop_io(scope, &mut next, server);
    Some(next)
}

/// After a ZooKeeper outage, the writable primary of the current epoch reclaims `master`.
pub(crate) fn reclaim_master(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let (host, tree) = (world.host(server), &world.tree);
    let ours = host.held.as_ref().is_some_and(|lease| lease.epoch == tree.epoch) && tree.lease.name == server;
    let writable = host.up && host.mode == Mode::Writable && time::may_write(host);
    if !scope.failsafe || !writable || !ours || tree.master.is_some() || host.request.is_some() {
        return None;
    }
    let mut next = world.clone();
    send(scope, &mut next, server, Kind::ReclaimMaster { epoch: tree.epoch });
    Some(next)
}

/// Rules `FenceBeforeVoting` and `AwaitOldLease`: a voter or a waiting winner fences the old primary remotely. The old
/// agent finds out later. It may enable writes again under its lease, and it keeps its failsafe window.
pub(crate) fn fence_old(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let (host, tree) = (world.host(server), &world.tree);
    let old = last_writer(scope, tree);
    let answers = world.host(old).up && !world.host(old).frozen;
    let waits =
        tree.master == Some(server) && host.wait > 0 && host.held.as_ref().is_some_and(|lease| !lease.writes_enabled);
    let races = host.held.is_none() && vacancy(scope, world, server);
    if !scope.failsafe || old == server || !answers || !(waits || races) {
        return None;
    }
    let mut next = world.clone();
    let closed = next.host_mut(old);
    if closed.mode != Mode::ReadOnly {
        let (failsafe_left, heartbeat) = (closed.failsafe_left, closed.heartbeat);
        closed.make_read_only();
        (closed.failsafe_left, closed.heartbeat) = (failsafe_left, heartbeat);
    }
    if waits && (host.wait_lease == 0 || !scope.keeps(Rule::FenceAfterLease)) {
        next.host_mut(server).wait = host.wait_lease;
    }
    (next != *world).then_some(next)
}
