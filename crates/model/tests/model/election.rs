//! Election steps, from stopping the IO thread to the claim (`core::roles::election`,
//! `core::quorum`), and changing the source to the winner (`core::roles::replica`).

use crate::ensemble::send;
use crate::proof;
use crate::role::{holds, in_sync, last_writer};
use crate::rules::{Rule, Scope};
use crate::world::{Kind, Lock, Mode, Server, Servers, World, Writes, bit, servers};

/// Models `vacancy::cause`: `master` is missing, or its lease has expired.
pub(crate) fn vacancy(scope: &Scope, world: &World, server: Server) -> bool {
    let tree = &world.tree;
    tree.master != Some(server) && (tree.master.is_none() || tree.lease.age >= scope.lease)
}

/// Rule `ClearPrimary`: clears `topology.primary`.
pub(crate) fn clear_primary(scope: &Scope, world: &World, server: Server) -> Option<World> {
    if !vacancy(scope, world, server) || world.tree.primary.is_none() {
        return None;
    }
    let mut next = world.clone();
    next.tree.last_writer = last_writer(scope, &next.tree);
    next.tree.primary = None;
    next.topology_changed();
    Some(next)
}

/// Rule `StopIoThread`: stops acknowledging the old primary's commits.
pub(crate) fn stop_io_for_election(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let may = host.up && host.mode == Mode::ReadOnly && host.held.is_none();
    if !may || !vacancy(scope, world, server) || (host.io_stopped_for.is_some() && !host.io) {
        return None;
    }
    let mut next = world.clone();
    stop_io(scope, &mut next, server);
    Some(next)
}

/// Disables replica-side semi-sync and stops the IO thread, both confirmed
/// (`docs/internals/hazards.md#4-ack-after-vote`).
pub(crate) fn stop_io(scope: &Scope, next: &mut World, server: Server) {
    let host = next.host_mut(server);
    (host.io, host.semi, host.enabling, host.io_stopped_for) = (false, false, false, Some(0));
    if scope.sync_changes && next.tree.intent & bit(server) != 0 {
        next.tree.intent &= !bit(server);
        next.agent_changed(server);
    }
}

/// Models `voting::errant_transactions`: whether the server has errant transactions.
fn diverged(scope: &Scope, world: &World, server: Server) -> bool {
    let (tree, received) = (&world.tree, world.host(server).received());
    let writer = last_writer(scope, tree);
    let by_last_writer = (0..world.sent).filter(|write| world.numbered[*write as usize] == writer);
    let known = by_last_writer.fold(tree.floor, |all, write| all | bit(write));
    tree.floor != 0 && received & !known != 0
}

/// Rule `Vote`.
pub(crate) fn vote(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let io_stopped = (host.io_stopped_for.is_some() && !host.io) || !scope.keeps(Rule::StopIoBeforeVote);
    let may = host.up && host.mode == Mode::ReadOnly && host.held.is_none() && host.request.is_none();
    let nobody = vacancy(scope, world, server) && world.tree.primary.is_none();
    if !io_stopped || !may || !nobody || world.tree.locks[server as usize].is_some() || diverged(scope, world, server) {
        return None;
    }
    let received = if scope.keeps(Rule::Received) {
        host.received()
    } else {
        host.executed
    };
    let vote = Kind::Vote {
        received,
        io_stopped_for: host.io_stopped_for.unwrap_or(0),
    };
    let mut next = world.clone();
    send(scope, &mut next, server, vote);
    Some(next)
}

/// Returns the votes that count (`quorum::counted`).
fn counting<'w>(scope: &Scope, world: &'w World) -> impl Iterator<Item = (Server, &'w Lock)> {
    let all = !scope.keeps(Rule::VoteVersion);
    let locks = servers().filter_map(|server| Some((server, world.tree.locks[server as usize].as_ref()?)));
    locks.filter(move |(_, lock)| lock.current || all)
}

/// Returns the servers whose votes count.
fn counted(scope: &Scope, world: &World) -> Servers {
    counting(scope, world).fold(0, |all, (server, _)| all | bit(server))
}

/// Returns the union of the counted votes' received sets (`quorum::received`).
fn received(scope: &Scope, world: &World) -> Writes {
    counting(scope, world).fold(0, |all, (_, lock)| all | lock.received)
}

/// Rules `ApplyRelayLog` and `Fetch`: applies all transactions in the counted votes, fetching them from reachable
/// voters.
///
/// A fetch of any length is one step: it acknowledges nothing, and it is stopped before the claim
/// (`state::is_fetching`).
pub(crate) fn prepare(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let counted = counted(scope, world);
    if counted & bit(server) == 0 || !vacancy(scope, world, server) || !scope.keeps(Rule::Received) || !host.up {
        return None;
    }
    let answers = |other: &Server| counted & bit(*other) != 0 && world.host(*other).up && !world.host(*other).frozen;
    let there = servers()
        .filter(answers)
        .fold(0, |all, other| all | world.host(other).received());
    let all = received(scope, world) | host.received();
    if all & !there != 0 || host.executed & all == all {
        return None;
    }
    let mut next = world.clone();
    let host = next.host_mut(server);
    host.executed |= all;
    host.relay = 0;
    Some(next)
}

/// `quorum::check`.
fn quorum(scope: &Scope, world: &World, counted: Servers) -> bool {
    let tree = &world.tree;
    if counted & bit(last_writer(scope, tree)) != 0 {
        return true;
    }
    let size = tree.sync.count_ones() as u8;
    // `Case::counted_by`: if an epoch never enabled writes, its floor covers all acknowledged writes.
    let unopened = tree.lease.epoch == tree.epoch && !tree.lease.writes_enabled && tree.primary.is_none();
    let all = unopened || !scope.keeps(Rule::KnownIncarnation);
    let lives = counting(scope, world).filter(|(_, lock)| lock.known || all);
    let in_incarnation = lives.fold(0, |set, (server, _)| set | bit(server));
    let have = (tree.sync & counted & in_incarnation).count_ones() as u8;
    let needed = if scope.keeps(Rule::Quorum) {
        (size + 1).saturating_sub(scope.k).max(1)
    } else {
        1
    };
    size > 0 && have >= needed
}

/// Rules `AwaitQuorum` and `Claim`. Any voter with a quorum may claim, not only the first. This covers every order that
/// yielding (`Yield`) can produce.
pub(crate) fn claim(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let (host, tree) = (world.host(server), &world.tree);
    let counted = counted(scope, world);
    let free = host.up && host.request.is_none() && host.held.is_none() && tree.epoch < scope.epochs;
    let leads = counted & bit(server) != 0 && vacancy(scope, world, server);
    if !free || !leads || !quorum(scope, world, counted) {
        return None;
    }
    if (received(scope, world) | tree.floor) & !host.executed != 0 {
        return None;
    }
    // `Case::lease_over_at`. A new attempt never shortens the wait.
    let old_lease = if tree.lease.released {
        0
    } else {
        scope.lease - tree.lease.age
    };
    let old_lease = if scope.keeps(Rule::WaitOldLease) { old_lease } else { 0 };
    let wait = old_lease.max(proof::wait(scope, world, counted)).max(host.wait);
    let mut next = world.clone();
    next.host_mut(server).wait = wait;
    next.host_mut(server).wait_lease = old_lease.max(host.wait_lease);
    send(
        scope,
        &mut next,
        server,
        Kind::Claim {
            counted,
            epoch: tree.epoch + 1,
            writes_enabled: wait == 0,
        },
    );
    Some(next)
}

/// Rules `Vote` and `LeaveElection`: deletes a vote that is stale or whose election is over.
pub(crate) fn withdraw(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let lock = world.tree.locks[server as usize].as_ref()?;
    if world.tree.master == Some(server) || (lock.current && vacancy(scope, world, server)) {
        return None;
    }
    let mut next = world.clone();
    next.tree.locks[server as usize] = None;
    next.lock_changed(server);
    Some(next)
}

/// Rules `LeaveElection` and `ChangeSource`: replicates from the holder of `master`. The member's vote must be gone or
/// outdated, and it must have no errant transactions (`Diverged`).
pub(crate) fn replicate(scope: &Scope, world: &World, server: Server) -> Option<World> {
    change_source(scope, world, server, world.tree.master?)
}

/// Rule `ChangeSource` before a switchover: replicates from the other replica, and acknowledges to that one
/// (`docs/internals/hazards.md#31-early-attach`). Any replica may do so at any time after the promotion, which covers
/// every stale or aborted request.
pub(crate) fn attach_early(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let primary = world.tree.master.filter(|_| scope.early_attach)?;
    let target = servers().find(|other| *other != server && *other != primary)?;
    // `switchover::validation` passes only on a writable primary, and a request holds only in its epoch.
    let is_promoted = world.tree.lease.writes_enabled && world.last_writable == primary;
    if !is_promoted && scope.keeps(Rule::AttachAfterPromotion) {
        return None;
    }
    // It also refuses a target with errant transactions.
    if world.host(target).received() & !world.host(primary).executed != 0 {
        return None;
    }
    let mut next = change_source(scope, world, server, target)?;
    next.host_mut(server).semi |= world.host(server).semi;
    if !scope.keeps(Rule::EarlyReplicaStaysInSet) {
        next.tree.sync &= !bit(server);
        next.topology_changed();
    }
    Some(next)
}

fn change_source(scope: &Scope, world: &World, server: Server, source: Server) -> Option<World> {
    let (host, tree) = (world.host(server), &world.tree);
    let primary = tree
        .master
        .filter(|primary| *primary != server && tree.lease.name == *primary)?;
    let unlocked =
        tree.locks[server as usize].as_ref().is_none_or(|lock| !lock.current) || !scope.keeps(Rule::ResumeWithoutLock);
    let may = host.up && host.mode == Mode::ReadOnly && host.held.is_none() && unlocked;
    let from = world.host(primary);
    // `source::change_action`: a voter compares itself with the floor, and so does not need the winner to answer.
    let within_floor = tree.locks[server as usize].is_some() && host.received() & !tree.floor == 0;
    let subset = within_floor || (host.received() & !from.executed == 0 && from.up && !from.frozen);
    let acknowledges = !scope.sync_changes && in_sync(world, server);
    let there = host.source == Some(source) && host.io && (host.semi || !acknowledges);
    if !may || !subset || there || vacancy(scope, world, server) {
        return None;
    }
    let mut next = world.clone();
    let host = next.host_mut(server);
    (host.source, host.io, host.semi, host.io_stopped_for) = (Some(source), true, acknowledges, None);
    Some(next)
}

/// Rule `RecordIncarnation`: counts a restarted member's vote again once it has caught up. An acknowledged heartbeat
/// must first prove that enough members have all earlier transactions.
pub(crate) fn record_incarnation(scope: &Scope, world: &World, member: Server) -> Option<World> {
    let primary = world.tree.primary.filter(|primary| holds(world, *primary))?;
    let (host, replica) = (world.host(primary), world.host(member));
    let may = host.up && !host.frozen && host.mode == Mode::Writable && in_sync(world, member) && replica.up;
    let has = |other: Server, writes: Writes| writes & !world.host(other).received() == 0;
    let acknowledge =
        servers().filter(|other| in_sync(world, *other) && world.host(*other).semi && has(*other, host.executed));
    let caught_up = acknowledge.count() >= usize::from(scope.k) && has(member, host.executed & !host.waiting);
    if !may || world.tree.known & bit(member) != 0 || (!caught_up && scope.keeps(Rule::CaughtUp)) {
        return None;
    }
    let mut next = world.clone();
    next.tree.known |= bit(member);
    next.topology_changed();
    Some(next)
}
