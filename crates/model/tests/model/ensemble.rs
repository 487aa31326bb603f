//! Models ZooKeeper transactions and how agents handle the replies.

use crate::role::last_writer;
use crate::rules::{Delay, Rule, Scope, Slow};
use crate::time;
use crate::world::{Kind, Lease, LocalLease, Lock, Mode, Request, Server, World, bit};

/// Sends a transaction based on ZooKeeper's current state.
pub(crate) fn send(scope: &Scope, next: &mut World, server: Server, kind: Kind) {
    let (lands_at_once, answered_at_once) = match (scope.delay, &kind) {
        (Delay::Only(Slow::Renewals), Kind::Renew { .. })
        | (Delay::Only(Slow::Removals), Kind::Remove { .. })
        | (Delay::Only(Slow::Votes), Kind::Vote { .. })
        | (Delay::Only(Slow::Claims), Kind::Claim { .. })
        | (Delay::Only(Slow::MasterRecreations), Kind::ReclaimMaster { .. }) => (false, false),
        (Delay::Answer, _) => (true, false),
        (Delay::None | Delay::Only(_), _) => (true, true),
    };
    let fresh = Request {
        kind,
        topology: true,
        lease: true,
        locks: true,
        agents: true,
        age: 0,
        landed: None,
    };
    next.host_mut(server).request = Some(fresh);
    if lands_at_once {
        land_now(scope, next, server);
    }
    if answered_at_once {
        answer_now(scope, next, server);
    }
}

/// Delivers the pending transaction to ZooKeeper.
pub(crate) fn land(scope: &Scope, world: &World, server: Server) -> Option<World> {
    world
        .host(server)
        .request
        .as_ref()
        .filter(|request| request.landed.is_none())?;
    let mut next = world.clone();
    land_now(scope, &mut next, server);
    Some(next)
}

fn land_now(scope: &Scope, next: &mut World, server: Server) {
    let Some(request) = next.host_mut(server).request.take() else {
        return;
    };
    let done = commit(scope, next, server, &request);
    // Agents read the vote nodes and ignore the reply to a vote.
    if !matches!(request.kind, Kind::Vote { .. }) {
        next.host_mut(server).request = Some(Request {
            landed: Some(done),
            ..request
        });
    }
}

/// Applies a request that has already timed out (`docs/internals/hazards.md#20-ambiguous-write`).
pub(crate) fn land_late(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let request = world.host(server).late.as_ref()?;
    let mut next = world.clone();
    commit(scope, &mut next, server, request);
    next.host_mut(server).late = None;
    Some(next)
}

/// Applies a transaction atomically. Returns whether it succeeded.
fn commit(scope: &Scope, world: &mut World, server: Server, request: &Request) -> bool {
    match &request.kind {
        Kind::Renew { writes_enabled } => renew(scope, world, server, request, *writes_enabled),
        Kind::Vote {
            received,
            io_stopped_for,
        } => vote(scope, world, server, request, *received, *io_stopped_for),
        Kind::Claim {
            epoch, writes_enabled, ..
        } => claim(scope, world, server, request, *epoch, *writes_enabled),
        Kind::ReclaimMaster { .. } => reclaim_master(scope, world, server, request),
        Kind::Remove { member, floor } => remove(scope, world, request, *member, *floor),
    }
}

/// Models `LeaseKeeper::renew`: `master` must exist, and `lease` must be unchanged since our last write.
fn renew(scope: &Scope, world: &mut World, server: Server, request: &Request, writes_enabled: bool) -> bool {
    let own = match scope.keeps(Rule::RenewOwnVersion) {
        true => world.tree.master == Some(server) && request.lease,
        // Each new `master` has version 0 (`docs/internals/hazards.md#1-stale-renewal`).
        false => world.tree.master.is_some(),
    };
    if !own {
        return false;
    }
    let epoch = world.tree.lease.epoch;
    let writes_enabled = writes_enabled || (world.tree.lease.name == server && world.tree.lease.writes_enabled);
    write_lease(
        world,
        Lease {
            name: server,
            epoch,
            writes_enabled,
            released: false,
            age: 0,
        },
    );
    true
}

fn write_lease(world: &mut World, lease: Lease) {
    world.tree.lease = lease;
    world.lease_changed();
}

/// Rule `Vote`. The vote records the `topology` version that it is based on.
fn vote(scope: &Scope, world: &mut World, server: Server, request: &Request, received: u8, io_stopped_for: u8) -> bool {
    if scope.keeps(Rule::VoteChecksLease) && !(request.topology && request.lease) {
        return false;
    }
    let known = world.tree.known & bit(server) != 0;
    world.tree.locks[server as usize] = Some(Lock {
        received,
        current: request.topology,
        known,
        io_stopped_for,
    });
    world.lock_changed(server);
    true
}

/// Rule `Claim`: the counted votes, `topology` and `lease` must be unchanged.
fn claim(scope: &Scope, world: &mut World, server: Server, request: &Request, epoch: u8, writes_enabled: bool) -> bool {
    let fresh = request.topology && request.locks && request.lease;
    if !fresh && scope.keeps(Rule::OneClaim) {
        return false;
    }
    let floor = world.host(server).executed;
    let tree = &mut world.tree;
    // As in `topology::claimed`, the last writer changes only when another server records `writes_enabled`.
    tree.last_writer = last_writer(scope, tree);
    tree.epoch = epoch;
    tree.primary = None;
    tree.floor = floor;
    // The floor now covers everything that this server acknowledged.
    tree.known |= bit(server);
    tree.master = Some(server);
    world.topology_changed();
    write_lease(
        world,
        Lease {
            name: server,
            epoch,
            writes_enabled,
            released: false,
            age: 0,
        },
    );
    true
}

/// Failsafe: recreates `master` in the same epoch if `topology` and `lease` are unchanged.
fn reclaim_master(scope: &Scope, world: &mut World, server: Server, request: &Request) -> bool {
    let fresh = request.topology && request.lease;
    if (!fresh || world.tree.master.is_some()) && scope.keeps(Rule::RecreateMasterVersion) {
        return false;
    }
    world.tree.master = Some(server);
    world.tree.primary = Some(server);
    world.topology_changed();
    let epoch = world.tree.epoch;
    write_lease(
        world,
        Lease {
            name: server,
            epoch,
            writes_enabled: true,
            released: false,
            age: 0,
        },
    );
    true
}

/// Removes a member from the sync set if `topology` and `agents/<member>` are unchanged
/// (`docs/internals/hazards.md#18-stale-membership`).
fn remove(scope: &Scope, world: &mut World, request: &Request, member: Server, floor: u8) -> bool {
    let checked = request.agents || !scope.keeps(Rule::IntentBeforeEnabling);
    if !request.topology || !checked {
        return false;
    }
    world.tree.sync &= !bit(member);
    world.tree.floor |= floor;
    world.topology_changed();
    true
}

/// Delivers the reply. Reading the result back after a lost reply is equivalent to a late reply.
pub(crate) fn answer(scope: &Scope, world: &World, server: Server) -> Option<World> {
    world.host(server).request.as_ref()?.landed?;
    let mut next = world.clone();
    answer_now(scope, &mut next, server);
    Some(next)
}

fn answer_now(scope: &Scope, next: &mut World, server: Server) {
    let host = next.host_mut(server);
    let Some(request) = host.request.take_if(|request| request.landed.is_some()) else {
        return;
    };
    let from = if scope.keeps(Rule::LeaseFromSending) {
        request.age
    } else {
        0
    };
    let left = time::lease_length(scope).saturating_sub(from);
    match (request.kind, request.landed == Some(true)) {
        (Kind::Renew { writes_enabled }, true) => {
            if let Some(lease) = &mut host.held {
                lease.left = left.max(lease.left);
                lease.writes_enabled |= writes_enabled;
            }
        }
        // `Renewal::Lost`. With the failsafe, the agent checks `topology` before it gives up the lease.
        (Kind::Renew { .. }, false) if !scope.failsafe => lose(host),
        (
            Kind::Claim {
                epoch, writes_enabled, ..
            },
            true,
        ) => {
            host.held = Some(LocalLease {
                epoch,
                writes_enabled,
                left,
            })
        }
        (Kind::ReclaimMaster { epoch }, true) => {
            host.held = Some(LocalLease {
                epoch,
                writes_enabled: true,
                left,
            })
        }
        _ => {}
    }
}

/// Drops a lease that is known to be lost, and disables writes.
pub(crate) fn lose(host: &mut crate::world::Host) {
    host.held = None;
    host.enabling_writes = false;
    host.wait = 0;
    host.wait_lease = 0;
    if host.mode != Mode::ReadOnly {
        host.make_read_only();
    }
}
