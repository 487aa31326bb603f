//! Servers: GTID sets, semi-sync (AFTER_SYNC, no time limit), relay logs, restarts.

use crate::rules::{Rule, Scope};
use crate::world::{Mode, Server, World, bit, servers};

/// A client writes: the transaction is in the binary log and waits for its acknowledgements.
pub(crate) fn write(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    if !host.up || host.mode != Mode::Writable || world.sent >= scope.writes {
        return None;
    }
    let mut next = world.clone();
    let write = bit(next.sent);
    next.numbered[next.sent as usize] = server;
    next.sent += 1;
    let host = next.host_mut(server);
    host.executed |= write;
    host.waiting |= write;
    Some(next)
}

/// The IO thread receives the source's new transactions, and acknowledges them if semi-sync is on.
pub(crate) fn receive(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let source = host.source.filter(|_| host.up && host.io)?;
    let from = world.host(source);
    let new = from.executed & !host.received();
    if new == 0 || !from.up || from.frozen {
        return None;
    }
    let acknowledges = host.semi;
    let mut next = world.clone();
    let host = next.host_mut(server);
    if scope.relay {
        host.relay |= new;
    } else {
        host.executed |= new;
    }
    let waiting = from.waiting;
    if acknowledges {
        next.host_mut(source).acks[server as usize] |= new & waiting;
    }
    Some(next)
}

/// Commits with enough acknowledgements return OK to their clients.
pub(crate) fn acknowledged(scope: &Scope, world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    let enough = |write: u8| {
        let by = servers()
            .filter(|sender| host.acks[*sender as usize] & bit(write) != 0)
            .count();
        let unmanaged = host.unmanaged.unwrap_or_default();
        by + usize::from(unmanaged.acks & bit(write) != 0) >= usize::from(unmanaged.ack_count(scope))
    };
    let done = (0..scope.writes).filter(|write| host.waiting & bit(*write) != 0 && enough(*write));
    let done = done.fold(0, |all, write| all | bit(write));
    if done == 0 || !host.accepts_writes() {
        return None;
    }
    let mut next = world.clone();
    next.acknowledged |= done;
    let host = next.host_mut(server);
    host.waiting &= !done;
    host.unmanaged.iter_mut().for_each(|replica| replica.acks &= !done);
    host.acks.iter_mut().for_each(|acks| *acks &= !done);
    Some(next)
}

/// Applies the relay log.
pub(crate) fn apply(world: &World, server: Server) -> Option<World> {
    let host = world.host(server);
    if !host.up || host.relay == 0 {
        return None;
    }
    let mut next = world.clone();
    let host = next.host_mut(server);
    host.executed |= std::mem::take(&mut host.relay);
    Some(next)
}

/// Restarts mysqld read-only, with replication stopped and semi-sync off (`MysqlAction::PersistReadOnly`). It keeps
/// every transaction in its binary log, acknowledged or not.
pub(crate) fn restart(scope: &Scope, world: &World, server: Server) -> Option<World> {
    if world.host(server).up {
        return None;
    }
    let mut next = world.clone();
    let host = next.host_mut(server);
    host.up = true;
    if scope.keeps(Rule::StopSurvivesRestart) {
        host.io = false;
        host.semi = false;
    } else {
        // Replication and semi-sync resume automatically, as set in the option file.
        host.io = host.source.is_some();
        host.semi = host.io;
    }
    Some(next)
}
