//! Models time, the only thing that forces an action.

use crate::rules::{Rule, Scope};
use crate::world::{Host, Mode, World};

/// Advances time by one tick. Countdowns and ages saturate, so an idle model reaches a fixed point.
///
/// A tick that ends a lease makes the server read-only (`Fencer::run`, the guard), unless its host is suspended. Clocks
/// run at the worst allowed rates. The holder's is slowest, which the drift in `timing::lease_length` compensates for.
pub(crate) fn tick(scope: &Scope, world: &World) -> Option<World> {
    let mut next = world.clone();
    let tree = &mut next.tree;
    tree.lease.age = (tree.lease.age + 1).min(scope.lease);
    for lock in tree.locks.iter_mut().flatten() {
        lock.io_stopped_for = (lock.io_stopped_for + 1).min(scope.failsafe_window);
    }
    for host in &mut next.hosts {
        tick_host(scope, host);
    }
    (next != *world).then_some(next)
}

fn tick_host(scope: &Scope, host: &mut Host) {
    let thawing = host.thawing;
    if let Some(lease) = &mut host.held {
        lease.left = lease.left.saturating_sub(1);
    }
    host.wait = host.wait.saturating_sub(1);
    host.wait_lease = host.wait_lease.saturating_sub(1);
    host.failsafe_left = host.failsafe_left.saturating_sub(1);
    host.io_stopped_for = host.io_stopped_for.map(|age| (age + 1).min(scope.failsafe_window));
    host.heartbeat = host
        .heartbeat
        .map(|(age, by)| ((age + 1).min(scope.failsafe_window), by));
    for request in host.request.iter_mut().chain(host.late.iter_mut()) {
        request.age = (request.age + 1).min(scope.lease);
    }
    let over = !may_write(host) && (thawing || scope.keeps(Rule::SelfFence));
    if host.mode != Mode::ReadOnly && over && !host.frozen {
        host.make_read_only();
    }
}

/// Returns whether the lease or the failsafe window is still valid.
pub(crate) fn may_write(host: &Host) -> bool {
    host.failsafe_left > 0 || host.held.as_ref().is_some_and(|lease| lease.left > 0)
}

/// Returns the holder's lease length in ticks. On the slowest clock, a nominal T − drift lasts T.
pub(crate) fn lease_length(scope: &Scope) -> u8 {
    if scope.keeps(Rule::Drift) {
        scope.lease
    } else {
        scope.lease + 1
    }
}
