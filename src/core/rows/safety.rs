//! What comes before everything else: a server that must not take writes, an ensemble that cannot be asked.

use super::{plugins, rejoin};
use crate::core::action::{Action, Op, Path, Purpose};
use crate::core::case::Case;
use crate::core::failsafe;
use crate::core::fitness;
use crate::core::memory::Memory;
use crate::core::outcome::Outcome;
use crate::core::reason::Reason;
use crate::core::records::{Lease, Role};
use crate::core::view::Node;

/// A server this agent cannot manage: leave before anything is changed.
pub fn unsupported(case: &Case<'_>, _: &mut Memory) -> Option<Outcome> {
    let unsuited =
        || fitness::settings(case.facts()?, case.view.own.durability).into_iter().next().map(|unfit| unfit.why);
    let why = case.view.server.unsupported.clone().or_else(unsuited)?;
    let outcome = Outcome::wait(Role::Unknown, Reason::Unsupported, why.clone());
    // A member that was managed before keeps its agent: it has a lease to keep or a server to fence.
    if case.member().is_some() { None } else { Some(outcome.act(Action::Refuse(why))) }
}

/// Another server of the cluster has our `server_uuid`: their GTIDs cannot be told apart.
pub fn duplicate_uuid(case: &Case<'_>, _: &mut Memory) -> Option<Outcome> {
    let uuid = &case.facts()?.server_uuid;
    case.connected()?;
    let recorded = case.topology().and_then(|topology| {
        topology
            .record
            .members
            .iter()
            .find(|(name, member)| *name != case.me() && member.server_uuid == *uuid)
            .map(|(name, _)| name.clone())
    });
    let present = || {
        let twin = case.others().find(|agent| agent.server.as_ref().is_some_and(|server| server.server_uuid == *uuid));
        twin.map(|agent| agent.name.clone())
    };
    if case.member().is_some() && recorded.is_none() {
        return None; // the one that came later has to go
    }
    let twin = recorded.or_else(present)?;
    let copy = "stop mysqld, remove auto.cnf from the copied data directory, then start mysqld and the agent";
    let mend = match case.agent(&twin) {
        Some(agent) if agent.boot_id == case.view.own.boot_id => {
            "two agents on this host manage the same server; stop one of them".to_owned()
        }
        Some(_) => copy.to_owned(),
        None => format!("if this server was renamed, set name: {twin} in agent.yaml; otherwise {copy}"),
    };
    let text = format!("server_uuid {uuid} is already used by {twin}; nothing was changed; hint: {mend}");
    Some(Outcome::wait(Role::Unknown, Reason::DuplicateUuid, text.clone()).act(Action::Refuse(text)))
}

/// A writable server that never belonged to this cluster's roles: the operator has to say what it is.
pub fn foreign_writable(case: &Case<'_>, _: &mut Memory) -> Option<Outcome> {
    let topology = &case.topology()?.record;
    // One whose data is being replaced is not read-only while that drops tables: S4 judges it.
    if case.member().is_some() || !case.writable() || case.view.own.managed || case.view.server.copy.is_some() {
        return None;
    }
    let text = format!(
        "this server is writable but not a member of cluster {} (members: {}); nothing was changed; \
         hint: make it a read-only replica of the primary ({}), then start the agent again",
        topology.cluster,
        topology.members.keys().cloned().collect::<Vec<_>>().join(", "),
        topology.primary.as_deref().unwrap_or("currently none"),
    );
    Some(Outcome::wait(Role::Unknown, Reason::NotMember, text.clone()).act(Action::Refuse(text)))
}

/// Fences a managed server that is writable without a valid lease, in any state (`docs/protocol.md#guarantees`). The
/// fencing task handles lease expiry independently. This rule covers the other causes: a restart after expiry, an
/// operator's `SET GLOBAL`, or a lease that another agent took.
pub fn writable_without_lease(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    // Ours: by the marker, by a lease of this process, or because our name is. Who has none of them may be a second agent beside
    // the one that holds the lease. The lease counts before the name is taken in a new session: what is read first then may be
    // that another epoch has begun, and a primary on acknowledgements ends there (failsafe; found by simulation). And who has had
    // one once has had it: a lease that is found lost in a new session says no end any more, and where ZooKeeper is lost again
    // before anything could be read, nobody would ever fence (found by simulation).
    memory.had_lease |= case.view.held.as_ref().is_some_and(|held| held.opened && !held.inherited);
    let ours = case.view.own.managed || memory.had_lease || (case.topology().is_some() && case.connected().is_some());
    // Offline alone is not enough: an account with CONNECTION_ADMIN still writes, and commits that wait for an
    // acknowledgement keep read-only from coming until the ladder's last rung ends them.
    // What a former life of the server allowed is no reason to fence one that is only starting: a slow one was killed for it (seen).
    let read_only = case.unread() || case.facts().is_none_or(|facts| facts.super_read_only);
    // Our own action lifts it for a moment, and leaves `read_only`.
    let lifts = rejoin::lifts(case, memory) || plugins::loads(case, memory);
    let lifted = lifts && case.facts().is_some_and(|facts| facts.read_only);
    if !ours || read_only || case.may_write() || lifted {
        return None;
    }
    if has_begun_epoch(case) || has_adopted(case, memory) {
        let text = "started a new epoch; waiting for ZooKeeper to confirm the lease";
        return Some(Outcome::wait(Role::Primary, Reason::Adopted, text).urgent());
    }
    let (reason, why) = match (&case.view.held, case.topology()) {
        (Some(held), Some(topology)) if held.epoch != topology.record.epoch => (
            Reason::LeaseLost,
            format!("epoch {} has started, but this agent's lease is for epoch {}", topology.record.epoch, held.epoch),
        ),
        (Some(held), _) if held.opened => (Reason::LeaseLost, "the lease could not be renewed in time".to_owned()),
        _ => (Reason::WritableWithoutLease, "the server is writable without a lease".to_owned()),
    };
    Some(
        Outcome::wait(Role::Replica, reason, format!("{why}; fencing this server")).act(Action::Fence(reason)).urgent(),
    )
}

/// The present epoch is not that of our lease because we have begun it ourselves, writable (an adoption anew after `topology` was lost), and
/// ZooKeeper's answer to that comes behind what it shows: clients were refused for the moment between (seen on real servers). Only our session can
/// have made that `master`, and our last lease holds still.
fn has_begun_epoch(case: &Case<'_>) -> bool {
    let epoch = case.topology().map(|topology| topology.record.epoch);
    let ours = case.own_master().map(|master| master.record.epoch);
    epoch.is_some() && epoch == ours && case.lease().is_some_and(|held| held.opened && Some(held.epoch) < epoch)
}

/// The same of the first epoch, where there is no lease before it. For as long as an answer may take: the others wait for the lease that stands there.
fn has_adopted(case: &Case<'_>, memory: &Memory) -> bool {
    let lately = memory.adopting.is_some_and(|at| case.now < at + case.view.own.op_timeout * 2);
    lately && !memory.had_lease && case.view.held.is_none() && case.others_master().is_none()
}

/// Nothing can be asked of ZooKeeper: nothing is decided but what safety needs.
pub fn no_zookeeper(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    if case.connected().is_some() {
        return None;
    }
    Some(match case.lease() {
        Some(held) if held.opened => Outcome::wait(
            Role::Primary,
            Reason::NoZookeeper,
            match &memory.pause {
                Some(_) => "paused: ZooKeeper is unavailable, but the primary stays writable".to_owned(),
                None => format!(
                    "ZooKeeper is unavailable; the lease allows writes for another {:.1} s, then {}",
                    (held.until - case.view.own.fencing_budget).until(case.now).as_secs_f64(),
                    match failsafe::until(case) {
                        Some(_) => "writes continue while replicas acknowledge them (failover.failsafe)",
                        None => "the server is fenced",
                    }
                ),
            },
        ),
        _ if case.may_write() && case.writable() => {
            Outcome::wait(Role::Primary, Reason::Failsafe, on_acknowledgements(case))
        }
        _ if case.view.ensemble.complete => {
            // Not urgent: the name is seen when it stands there, and may be refused for good.
            Outcome::wait(Role::Unknown, Reason::Starting, "registering this agent in ZooKeeper")
        }
        _ => Outcome::wait(Role::Unknown, Reason::NoZookeeper, "waiting for a ZooKeeper session"),
    })
}

/// The lease is over, and heartbeats are acknowledged.
fn on_acknowledgements(case: &Case<'_>) -> String {
    let sync = case.topology().map(|topology| topology.record.durability.sync.join(", ")).unwrap_or_default();
    let left = failsafe::until(case).map(|until| (until - case.view.own.fencing_budget).until(case.now));
    format!(
        "ZooKeeper is unavailable; writes continue while the sync set ({sync}) acknowledges them \
         (failover.failsafe); fencing in {:.1} s without another acknowledgement",
        left.unwrap_or_default().as_secs_f64()
    )
}

/// `topology` is there and cannot be read: nobody may act on a guess.
pub fn unreadable_topology(case: &Case<'_>, _: &mut Memory) -> Option<Outcome> {
    let Node::Unreadable { why, .. } = &case.view.ensemble.topology else { return None };
    let role = if case.may_write() { Role::Primary } else { Role::Unknown };
    Some(Outcome::wait(
        role,
        Reason::UnreadableRecord,
        format!("role changes are suspended: cannot read the topology node: {why}"),
    ))
}

/// Removes a `master` that our session owns without a lease, because it blocks the other members. A transaction that
/// timed out and was applied later can leave one (`docs/hazards.md#20-ambiguous-write`).
pub fn stray_master(case: &Case<'_>, memory: &mut Memory) -> Option<Outcome> {
    let master = case.own_master()?;
    // Our own release is under way, or its effect not read yet: it takes the node with it.
    if memory.switch.as_ref().is_some_and(|switch| switch.closing.is_some() && case.now < switch.deadline) {
        return None;
    }
    let epoch = case.topology().map(|topology| topology.record.epoch);
    let ours =
        case.view.held.as_ref().is_some_and(|held| Some(held.epoch) == epoch && master.record.epoch == held.epoch);
    if ours {
        return None;
    }
    if may_hold_still(case) {
        let text = "this agent owns the master node; waiting for ZooKeeper to confirm the lease";
        return Some(Outcome::wait(Role::Replica, Reason::StrayMaster, text).urgent());
    }
    memory.promotion = None;
    // Every claim rewrites `topology`, but each new `master` has version 0. Without the `topology` check, this could
    // delete the next holder's node (`docs/hazards.md#1-stale-renewal`).
    let topology = case.topology()?;
    // Let the lease expire. Only a holder that enabled writes and is proven read-only may release it
    // (`docs/hazards.md#2-early-release`).
    Some(
        Outcome::wait(
            Role::Replica,
            Reason::StrayMaster,
            "removing the master node, which this agent owns without a lease",
        )
        .write(
            Purpose::DropStrayMaster,
            vec![Op::Check(Path::Topology, topology.version), Op::Delete(Path::Master, master.version)],
        )
        .urgent(),
    )
}

/// The lease that stands there may be ours, and only the next renewal tells. Its release may not have landed: the keeper lets go of the lease
/// before it sends that, and is to give it up again where the answer was lost. Or the answer was lost to what has given it to us: a claim, or the
/// take-over of our last process's. Were `master` removed before, nobody would give the lease up, and whoever wins would wait out all of T.
fn may_hold_still(case: &Case<'_>) -> bool {
    let own = &case.view.own;
    let epoch = case.topology().map(|topology| topology.record.epoch);
    let ours = |lease: &Lease| lease.name == own.name && Some(lease.epoch) == epoch && !lease.released;
    // That transaction and a renewal, each with a look at what became of it.
    let patience = (own.renew_interval + own.op_timeout) * 2;
    case.lease_node().is_some_and(|lease| ours(&lease.record) && case.now < lease.first_seen + patience)
}
