//! The rules of `restore` (`docs/guides/restore.md`, `docs/internals/hazards.md#38-discarded-transactions-return`).
//!
//! The subcommand does the work, and records its phase in the member's maintenance entry. The agents leave that server
//! alone, and stop the writes when it asks for that.

use std::collections::BTreeSet;
use std::time::Duration;

use super::maintenance;
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::acks;
use crate::eligibility::non_sync;
use crate::findings;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::format;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{
    Durability, DurabilityMode, IneligibleKind, Lease, Maintenance, MemberState, Mode, Restore, RestorePhase, Role,
    ServerRecord, Topology, WentBack,
};
use crate::model::snapshot::{ClusterSnapshot, Versioned};
use crate::model::time::Wall;
use crate::model::voting::VotingRules;
use crate::quorum;
use crate::records::topology::{new_member, update_member};

/// How long the agents keep the writes stopped for a subcommand that may have died.
pub(crate) const WRITE_STOP_LIMIT: Duration = Duration::from_secs(15);

/// Keeps a server that is being restored out of replication and elections.
pub(crate) fn suspend(ctx: &Context<'_>) -> Option<Outcome> {
    if !ctx.is_restoring() {
        return None;
    }

    // Restored files may have semi-sync enabled.
    if let Some(outcome) = acks::disable(ctx) {
        return Some(outcome);
    }

    let finding = findings::restore(&ctx.view.snapshot, ctx.me());
    let outcome = Outcome::wait(Role::Replica, Reason::Restoring, finding);
    Some(match quorum::withdraw_ops(ctx) {
        Some(ops) => outcome.write(Purpose::Withdraw, ops),
        None => outcome,
    })
}

/// Returns the member for whose restore no server may be writable now. The election after the time limit starts a new
/// epoch, so a request stops the writes only once.
pub(crate) fn stops_writes<'a>(ctx: &Context<'a>) -> Option<&'a String> {
    let entries = ctx.view.snapshot.maintenance.present()?;
    if ctx.now.since(entries.first_seen) >= WRITE_STOP_LIMIT {
        return None;
    }

    let phase = RestorePhase::StoppingWrites {
        epoch: ctx.topology()?.record.epoch,
    };
    entries.record.keys().find(|name| {
        ctx.view
            .snapshot
            .restore_of(name)
            .is_some_and(|restore| restore.phase == phase)
    })
}

/// Holds back the election while a restore has stopped the writes.
pub(crate) fn await_new_data(ctx: &Context<'_>) -> Option<Outcome> {
    let name = stops_writes(ctx)?;
    let text = format!(
        "writes are stopped, for at most {} s, by the restore on {name}",
        WRITE_STOP_LIMIT.as_secs()
    );
    Some(Outcome::wait(Role::Replica, Reason::Restoring, text))
}

/// Checks that the member `name` is a replica, and that all agents will act on a restore.
///
/// # Errors
/// What stands in the way, with a hint.
pub fn check_replica(snapshot: &ClusterSnapshot, name: &str) -> Result<(), Message> {
    let topology = findings::topology(snapshot)?;
    if findings::primary(topology)? == name {
        return Err(
            Message::new(format!("{name} is the {}", topology.title())).with_hint("run this command on a replica")
        );
    }
    if !topology.members.contains_key(name) {
        return Err(Message::new(format!("{name} is not a member")).with_hint("run this command on a replica"));
    }

    findings::agent(snapshot, name)?;
    if let Some(why) = format::describe_too_old(snapshot) {
        return Err(why);
    }

    for (other, agent) in &snapshot.agents {
        if agent.record.mode == Mode::Observe && topology.members.contains_key(other) {
            return Err(Message::new(format!("failover.mode is observe on {other}")).with_hint("use another mode"));
        }
    }
    Ok(())
}

/// Returns the transaction that records a phase of the restore on `name`, whose server is `uuid`.
///
/// It also detaches the server. Nothing then relies on its data, even if the record of the restore is lost.
///
/// # Errors
/// The member is not out of service.
pub fn record(snapshot: &ClusterSnapshot, name: &str, uuid: &str, restore: Restore) -> Result<Vec<Op>, Message> {
    let in_service =
        || Message::new(format!("{name} is no longer in maintenance")).with_hint("see 'mysql-ha-agent status'");
    let entry = snapshot.planned_maintenance(name).ok_or_else(in_service)?;
    if !non_sync::is_outside_sync_set(snapshot, name) || snapshot.last_writer() == Some(name) {
        return Err(in_service());
    }

    let old = snapshot.topology.present().ok_or_else(in_service)?;
    let mut next = old.record.clone();
    let member = next.members.get_mut(name).ok_or_else(in_service)?;
    member.server_uuid = uuid.to_owned();
    next.detached.insert(uuid.to_owned());
    next.discarded.remove(uuid);

    // Without a dump, a comparison may have found rows that exist nowhere else. The clone's gate must know.
    let awaits_clone_without_dump = restore.phase == RestorePhase::NeedsClone && restore.dump.is_none();
    if !awaits_clone_without_dump {
        next.verification.remove(name);
    }

    // A needless write would invalidate the votes of an election.
    let topology = if next == old.record {
        Op::Check(Path::Topology, old.version)
    } else {
        Op::set_topology(next, old.version)
    };
    let entry = Maintenance {
        until: None,
        restore: Some(restore),
        ..entry.clone()
    };
    Ok(vec![maintenance::set(snapshot, name, Some(entry)), topology])
}

/// Evidence that the restored server is fit to be the primary. Only [`check_promotable`] builds it.
pub struct Promotable<'a>(&'a ServerRecord);

/// Checks that the local server, which has `executed`, would be elected once its data is the cluster's.
///
/// # Errors
/// What stands in the way, with a hint.
pub fn check_promotable<'a>(
    node: &NodeConfig,
    snapshot: &'a ClusterSnapshot,
    executed: &GtidSet,
) -> Result<Promotable<'a>, Message> {
    let name = &node.name;
    let agent = findings::agent(snapshot, name)?;
    let recorded = findings::topology(snapshot)?.members.get(name);

    let is_current = |server: &&ServerRecord| {
        let is_recorded = recorded.is_some_and(|member| member.server_uuid == server.server_uuid);
        let is_reachable = server.healthy && !agent.login_denied;
        is_recorded && is_reachable && !server.writable && server.received() == *executed
    };
    let Some(server) = agent.server.as_ref().filter(is_current) else {
        return Err(
            Message::new(format!("the agent on {name} does not report the restored server")).with_hint("see its log"),
        );
    };

    // These problems end with the restore. `Filters` is among them because every detached server reports it.
    let ends_with_restore = [
        IneligibleKind::MissingData,
        IneligibleKind::NoProgress,
        IneligibleKind::DiskNearlyFull,
    ];
    for problem in &server.ineligible {
        if !ends_with_restore.contains(&problem.kind) {
            return Err(problem.why.clone().context(format!("{name} cannot be promoted")));
        }
    }
    Ok(Promotable(server))
}

/// Checks that the operator's settings allow the local server to replace the primary.
///
/// # Errors
/// What stands in the way, with a hint.
pub fn check_policy(node: &NodeConfig, snapshot: &ClusterSnapshot) -> Result<(), Message> {
    let name = &node.name;
    if findings::topology(snapshot)?.standby().is_some() {
        return Err(Message::new("this cluster is a standby").with_hint("restore its source"));
    }
    if snapshot.has_pause_request() {
        return Err(Message::new("failover is paused").with_hint("mysql-ha-agent resume"));
    }

    let agent = findings::agent(snapshot, name)?;
    if agent.manually_fenced {
        return Err(Message::new(format!("{name} is manually fenced")).with_hint("mysql-ha-agent unfence"));
    }
    if node.priority == 0 || node.non_sync {
        let hint = "set its failover.priority above 0 and replica.sync to true, and reload its agent";
        return Err(Message::new(format!("{name} cannot be promoted")).with_hint(hint));
    }
    Ok(())
}

/// Evidence that the primary is read-only and has released its lease. Only [`writes_stopped`] builds it.
pub struct WritesStopped<'a> {
    snapshot: &'a ClusterSnapshot,
    topology: &'a Versioned<Topology>,
    lease: &'a Versioned<Lease>,
}

/// Returns the evidence that nothing has been writable since the primary of `epoch` stepped down.
pub fn writes_stopped(snapshot: &ClusterSnapshot, epoch: u64) -> Option<WritesStopped<'_>> {
    let topology = snapshot.topology.present()?;
    let lease = snapshot.lease.present()?;

    let is_vacant = topology.record.epoch == epoch && topology.record.primary.is_none();
    let is_released = lease.record.epoch == epoch && lease.record.released;
    (is_vacant && is_released).then_some(WritesStopped {
        snapshot,
        topology,
        lease,
    })
}

/// Returns the transaction after which only the local server can be elected. The servers in
/// `recipients`, each a `server_uuid`, then clone it. The others stay detached. `lost` goes into the history.
///
/// # Panics
/// If the server could give the GTIDs of discarded transactions to new ones.
#[must_use]
pub fn replace_data(
    node: &NodeConfig,
    stopped: &WritesStopped<'_>,
    Promotable(server): &Promotable<'_>,
    lost: GtidSet,
    recipients: BTreeSet<String>,
    origin: WentBack,
    now: Wall,
) -> Vec<Op> {
    assert!(
        lost.of_server(&server.server_uuid).is_empty(),
        "invariant: discarded GTIDs are never used again"
    );

    let mut next = restored_topology(&stopped.topology.record, node, server, lost, now);
    next.discarded = recipients;
    next.went_back = Some(origin);

    // The old watermark has the discarded transactions. The lease stays released, so the promotion need not wait.
    let lease = Lease {
        watermark: GtidSet::new(),
        paused: None,
        ..stopped.lease.record.clone()
    };
    vec![
        Op::Set(Path::Lease, Record::Lease(lease), stopped.lease.version),
        maintenance::set(stopped.snapshot, &node.name, None),
        Op::set_topology(next, stopped.topology.version),
    ]
}

/// Returns the `topology` of a new epoch without a primary, in which the restored `server` is the last writer and all
/// other members are detached.
fn restored_topology(old: &Topology, node: &NodeConfig, server: &ServerRecord, lost: GtidSet, now: Wall) -> Topology {
    let mut members = old.members.clone();
    for member in members.values_mut() {
        member.state = MemberState::Na;
    }
    let restored = new_member(&node.address, &server.server_uuid, MemberState::Na);
    update_member(&mut members, &node.name, restored);

    let degraded = node.durability == DurabilityMode::Lossless;
    let mut durability = Durability {
        degraded,
        unknown: old.durability.unknown.clone(),
        ..Durability::without_members(node.durability_settings())
    };
    // The restored server's vote counts, although it has lost transactions.
    let synced_commits = true;
    durability.record_own_incarnation(&node.name, server.incarnation.clone(), synced_commits);

    let epoch = old.epoch + 1;
    let mut next = Topology {
        primary: None,
        // No rewind may reach across this epoch.
        forced: Some(epoch),
        lost,
        detached: old.detached.clone(),
        filters: old.filters.clone(),
        accepted_rows: old.accepted_rows.clone(),
        link: old.link.clone(),
        unknown: old.unknown.clone(),
        ..Topology::initial(
            &old.cluster,
            epoch,
            &node.name,
            now,
            Reason::Restored,
            members,
            durability,
        )
    };
    next.detach_all_but(&node.name);
    next
}
