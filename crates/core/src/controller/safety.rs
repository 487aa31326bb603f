//! The highest-priority rules: unsupported servers, writes without a lease, and an unusable ZooKeeper.

use crate::context::{Context, failsafe_deadline};
use crate::decision::Outcome;
use crate::eligibility::problems;
use crate::fencing::{containment, replaced};
use crate::findings;
use crate::lease::MASTER_VERSION;
use crate::local_state::LocalState;
use crate::model::action::{Action, Op, Path, Purpose, Record};
use crate::model::duration::lasting;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Master, Role, Topology};
use crate::model::snapshot::{Node, Versioned};
use crate::model::time::Moment;
use crate::model::view::LocalLease;
use crate::records::ownership::master_of;
use crate::recovery::clone;

/// Exits without changing anything if the agent cannot manage this server.
pub(super) fn unsupported(ctx: &Context<'_>) -> Option<Outcome> {
    // An existing member still needs its agent, to renew the lease or to fence.
    if ctx.member().is_some() {
        return None;
    }

    if let Some(why) = &ctx.view.server.unsupported {
        return Some(refuse(Reason::Unsupported, why.clone()));
    }

    let bad_settings = problems::settings(ctx.facts()?, ctx.view.config.durability);
    let bad_setting = bad_settings.into_iter().next()?;
    Some(refuse(Reason::Unsupported, bad_setting.why))
}

/// Returns the outcome that makes the agent exit without changing anything.
fn refuse(reason: Reason, why: Message) -> Outcome {
    Outcome::wait(Role::Unknown, reason, why.clone()).act(Action::Refuse(why))
}

/// Exits if another server has our `server_uuid`, because their GTIDs would collide.
pub(super) fn duplicate_uuid(ctx: &Context<'_>) -> Option<Outcome> {
    let uuid = &ctx.facts()?.server_uuid;
    ctx.connected()?;

    let other_member = other_member_with_uuid(ctx, uuid);
    if ctx.member().is_some() && other_member.is_none() {
        // `topology` records the UUID as ours, so a newcomer that shares it must exit instead.
        return None;
    }

    let why = if let Some(duplicate) = findings::duplicate_uuid(ctx.others(), uuid) {
        duplicate
    } else {
        let name = other_member?;
        let hint = format!(
            "if this server was renamed, set name: {name} in agent.yaml; otherwise {}",
            findings::NEW_UUID
        );
        Message::new(format!("server_uuid {uuid} is already used by {name}")).with_hint(hint)
    };
    Some(refuse(Reason::DuplicateUuid, why.and("nothing was changed")))
}

/// Returns the name of another member for which `topology` records this `server_uuid`, if any.
fn other_member_with_uuid<'a>(ctx: &Context<'a>, uuid: &str) -> Option<&'a String> {
    let members = &ctx.topology()?.record.members;
    members
        .iter()
        .find(|(name, member)| *name != ctx.me() && member.server_uuid == uuid)
        .map(|(name, _)| name)
}

/// Keeps the later rules from fencing an unexpected server until it has answered at `mysql.advertise`. Exits if it does
/// not, because it may be somebody else's.
pub(super) fn unidentified(ctx: &Context<'_>) -> Option<Outcome> {
    let uuid = ctx.unexpected_uuid()?;
    if ctx.view.server.clone_record.is_some() || ctx.reading_is_stale() {
        return None;
    }

    let has_inherited_lease = ctx.view.lease.as_ref().is_some_and(|lease| lease.inherited);
    if ctx.facts()?.super_read_only && !has_inherited_lease {
        return None;
    }

    let found = format!("this server ({uuid}) is not a member");
    let address = &ctx.view.config.address;
    let Some(answers_at_address) = replaced::is_advertised(ctx) else {
        let text = Message::new(format!("{found}; waiting for an answer at {address}"))
            .with_hint("check mysql.socket and mysql.advertise");
        return Some(Outcome::wait(Role::Unknown, Reason::NotMember, text));
    };
    if answers_at_address {
        return None;
    }

    let text = format!("{found}, and does not answer the agent at {address}; nothing was changed");
    let hint = "check mysql.socket and mysql.advertise; if both are right, run SET PERSIST \
                super_read_only=ON and start the agent again";
    Some(refuse(Reason::NotMember, Message::new(text).with_hint(hint)))
}

/// Exits if this server is writable but was never a member. An operator must decide its role.
pub(super) fn writable_non_member(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = &ctx.topology()?.record;
    if ctx.member().is_some() || !ctx.writable() || is_managed(ctx) {
        return None;
    }
    // A clone disables `super_read_only` while it drops tables. Rule `WritableWithoutLease` handles that case.
    if ctx.view.server.clone_record.is_some() {
        return None;
    }

    let members: Vec<&str> = topology.members.keys().map(String::as_str).collect();
    let text = format!(
        "this server is writable but not a member of cluster {} (members: {}); nothing was changed",
        topology.cluster,
        members.join(", ")
    );
    let hint = format!(
        "make it a read-only replica of the primary ({}), then start the agent again",
        topology.primary.as_deref().unwrap_or("currently none")
    );
    Some(refuse(Reason::NotMember, Message::new(text).with_hint(hint)))
}

/// Returns whether `state_dir` marks the server as managed, or the server has replaced a member.
fn is_managed(ctx: &Context<'_>) -> bool {
    ctx.view.config.managed || replaced::is_local(ctx)
}

/// Fences a managed server that is writable without a valid lease, in any state
/// (`docs/internals/protocol.md#guarantees`). The fencing task handles lease expiry independently. This rule covers the
/// other causes: a restart after expiry, an operator's `SET GLOBAL`, or a lease that another agent took.
pub(super) fn writable_without_lease(
    ctx: &Context<'_>,
    local: &LocalState,
    adopting: Option<Moment>,
) -> Option<Outcome> {
    // We manage this server if the marker file says so, we have held a lease, or our name is registered. Otherwise we
    // may be a second agent on the lease holder's server. The lease must count before a new session registers the name,
    // because its first read may show a new epoch, which ends the failsafe.
    let is_registered = ctx.topology().is_some() && ctx.connected().is_some();
    let manages_server = is_managed(ctx) || local.had_lease || is_registered;
    if !manages_server {
        return None;
    }

    // `offline_mode` is not enough: CONNECTION_ADMIN accounts can still write, and commits waiting for semi-sync block
    // read-only until the fence escalates. Ignore a previous incarnation's facts, or we could kill a starting mysqld.
    let facts = ctx.facts()?;
    if ctx.reading_is_stale() || facts.super_read_only {
        return None;
    }

    if facts.read_only && is_lift_declared(ctx, local) {
        return None;
    }

    if ctx.may_write() || containment::is_waiting(ctx, local.may_still_commit(ctx)) {
        return None;
    }

    if started_current_epoch(ctx) || has_adopted(ctx, local, adopting) {
        let text = "started a new epoch; waiting for ZooKeeper to confirm the lease";
        return Some(Outcome::wait(Role::Primary, Reason::Adopted, text).urgent());
    }

    Some(fence_writable_server(ctx))
}

/// Returns whether `super_read_only` is off on purpose. An action declares that while it runs. A clone and `restore`
/// outlive an agent, so their state files do.
fn is_lift_declared(ctx: &Context<'_>, local: &LocalState) -> bool {
    ctx.actions().lifts_super_read_only || clone::is_inherited(ctx, local.cloning.as_ref()) || ctx.is_restoring()
}

/// Fences a server that must not be writable, giving the most specific reason that applies.
fn fence_writable_server(ctx: &Context<'_>) -> Outcome {
    if ctx.view.server.fence.contained().is_some() {
        let why = "the contained server has lost the primary role, and cannot become read-only";
        return fence(Reason::LeaseLost, why);
    }
    if ctx.standby().is_some() {
        return fence(Reason::Standby, "the server is writable in a standby cluster");
    }
    if !ctx.is_active_side() {
        return fence(Reason::Superseded, "the standby cluster has been promoted");
    }

    if let Some(lease) = &ctx.view.lease {
        // An inherited lease has no epoch.
        if let Some(topology) = ctx.topology()
            && !lease.inherited
            && lease.epoch != topology.record.epoch
        {
            let why = format!(
                "epoch {} has started, but this agent's lease is for epoch {}",
                topology.record.epoch, lease.epoch
            );
            return fence(Reason::LeaseLost, &why);
        }
        if lease.writes_enabled {
            return fence(Reason::LeaseLost, "the lease could not be renewed in time");
        }
    }

    fence(Reason::WritableWithoutLease, "the server is writable without a lease")
}

fn fence(reason: Reason, why: &str) -> Outcome {
    Outcome::wait(Role::Replica, reason, format!("{why}; fencing this server"))
        .act(Action::Fence(reason))
        .urgent()
}

/// Returns true if we began the current epoch ourselves, by adopting again after `topology` was lost.
///
/// The snapshot can show the new epoch before our write is confirmed, and a fence would then reject clients needlessly.
/// Only our session can have created this `master`, and our previous lease is still valid.
fn started_current_epoch(ctx: &Context<'_>) -> bool {
    let Some(topology) = ctx.topology() else {
        return false;
    };

    let epoch = topology.record.epoch;
    let owns_current_master = ctx.own_master().is_some_and(|master| master.record.epoch == epoch);
    let has_earlier_lease = ctx
        .lease()
        .is_some_and(|lease| lease.writes_enabled && lease.epoch < epoch);
    owns_current_master && has_earlier_lease
}

/// Returns true while a first adoption may be awaiting confirmation. The other members respect the lease it wrote.
fn has_adopted(ctx: &Context<'_>, local: &LocalState, adopting: Option<Moment>) -> bool {
    let is_recent = adopting.is_some_and(|at| ctx.now < at + ctx.view.config.op_timeout * 2);
    let never_had_lease = !local.had_lease && ctx.view.lease.is_none();
    is_recent && never_had_lease && ctx.others_master().is_none()
}

const CONTAINED: &str = "waiting for ZooKeeper; the server is contained: it refuses clients and acknowledges no \
     writes; it resumes as the primary unless another server has been promoted";

/// Suspends all later rules while ZooKeeper is unavailable.
pub(super) fn no_zookeeper(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    if ctx.connected().is_some() {
        return None;
    }

    if let Some(lease) = ctx.lease()
        && lease.writes_enabled
        && ctx.is_active_side()
    {
        let text = describe_lease(ctx, local, lease);
        return Some(Outcome::wait(Role::Primary, Reason::NoZookeeper, text));
    }
    if ctx.may_write() && ctx.writable() {
        return Some(Outcome::wait(Role::Primary, Reason::Failsafe, describe_failsafe(ctx)));
    }
    if containment::is_waiting(ctx, local.may_still_commit(ctx)) {
        return Some(Outcome::wait(Role::Unknown, Reason::NoZookeeper, CONTAINED));
    }

    if ctx.view.snapshot.complete {
        // Not urgent: we will see the registration when it appears, and it may never succeed.
        let text = "this agent is not registered in ZooKeeper";
        return Some(Outcome::wait(Role::Unknown, Reason::Starting, text));
    }

    let text = "waiting for a ZooKeeper session";
    Some(Outcome::wait(Role::Unknown, Reason::NoZookeeper, text))
}

/// Describes a primary that has lost ZooKeeper, and whose lease is still valid.
fn describe_lease(ctx: &Context<'_>, local: &LocalState, lease: &LocalLease) -> String {
    if local.pause.is_some() {
        return "paused: ZooKeeper is unavailable, but the primary stays writable".to_owned();
    }

    let fence_at = lease.until - ctx.view.config.fencing_budget;
    let left = lasting(fence_at.until(ctx.now));
    let then = match failsafe_deadline(ctx) {
        Some(_) => "writes continue while replicas acknowledge them (failover.failsafe)",
        None => "the server is fenced",
    };
    format!("waiting for ZooKeeper; the lease allows writes {left}; if it expires, {then}")
}

/// Describes a primary that the failsafe keeps writable after its lease expired.
fn describe_failsafe(ctx: &Context<'_>) -> String {
    let sync = ctx
        .topology()
        .map(|topology| topology.record.durability.sync.join(", "))
        .unwrap_or_default();
    let fence_at = failsafe_deadline(ctx).map(|deadline| deadline - ctx.view.config.fencing_budget);
    let left = fence_at.map(|at| at.until(ctx.now));

    format!(
        "ZooKeeper is unavailable; writes continue while the sync set ({sync}) acknowledges them \
         (failover.failsafe); fencing in {:.1} s without another acknowledgement",
        left.unwrap_or_default().as_secs_f64()
    )
}

/// Suspends role changes while a record that they depend on is unknown. It may be in use, and must not count as absent.
pub(super) fn unreadable_record(ctx: &Context<'_>) -> Option<Outcome> {
    let snapshot = &ctx.view.snapshot;
    let (path, why) = match (&snapshot.topology, &snapshot.master, &snapshot.lease) {
        (Node::Unreadable { why, .. }, ..) => (Path::Topology, why),
        (_, Node::Unreadable { why, .. }, _) => (Path::Master, why),
        // While there is a `master`, its owner rewrites the lease.
        (_, Node::Absent, Node::Unreadable { why, .. }) => (Path::Lease, why),
        _ => return None,
    };

    let role = if ctx.may_write() { Role::Primary } else { Role::Unknown };
    let text = why
        .clone()
        .context(format!("role changes are suspended: cannot read the {path} node"));
    Some(Outcome::wait(role, Reason::UnreadableRecord, text))
}

/// Recreates our `master` after another client has written to it. Renewals fail until then.
pub(super) fn overwritten_master(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = ctx.term()?.topology;
    let master = ctx.own_master()?;
    if master.version == MASTER_VERSION {
        return None;
    }

    let server_uuid = ctx.member()?.server_uuid.clone();
    let replacement = master_of(&ctx.view.config, master.record.epoch, server_uuid);
    let mut ops = delete_master(topology, master);
    ops.push(Op::Create(Path::Master, Record::Master(replacement)));

    let text = "the master znode was overwritten; recreating it";
    let outcome = Outcome::wait(Role::Primary, Reason::UnreadableRecord, text);
    Some(outcome.write(Purpose::RecreateMaster, ops).urgent())
}

/// Removes a `master` that our session owns without a lease, because it blocks the other members. A transaction that
/// timed out and was applied later can leave one (`docs/internals/hazards.md#20-ambiguous-write`).
pub(super) fn stray_master(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let master = ctx.own_master()?;
    let topology = ctx.topology()?;

    // Our pending release will delete the node.
    if local.switchover.is_handing_over(ctx.now) {
        return None;
    }

    let epoch = topology.record.epoch;
    let has_current_lease = ctx.view.lease.as_ref().is_some_and(|lease| lease.epoch == epoch);
    if has_current_lease && master.record.epoch == epoch {
        return None;
    }

    if may_still_hold_lease(ctx, epoch) {
        let text = "this agent owns the master node; waiting for ZooKeeper to confirm the lease";
        return Some(Outcome::wait(Role::Replica, Reason::StrayMaster, text).urgent());
    }

    // Let the lease expire. Only a holder that enabled writes and is proven read-only may release it
    // (`docs/internals/hazards.md#2-early-release`).
    let ops = delete_master(topology, master);
    let text = "removing the master node, which this agent owns without a lease";
    let outcome = Outcome::wait(Role::Replica, Reason::StrayMaster, text);
    Some(outcome.write(Purpose::DropStrayMaster, ops).urgent())
}

/// Returns the transaction that deletes our `master`, provided that `topology` has not changed.
///
/// Every claim rewrites `topology`, but each new `master` has version 0. Without the `topology` check, this could
/// delete the next holder's node (`docs/internals/hazards.md#1-stale-renewal`).
fn delete_master(topology: &Versioned<Topology>, master: &Versioned<Master>) -> Vec<Op> {
    vec![
        Op::Check(Path::Topology, topology.version),
        Op::Delete(Path::Master, master.version),
    ]
}

/// Returns true if the recorded lease may still be ours, which the next renewal will show.
///
/// The reply to a claim, takeover or release may have been lost. The keeper drops its local lease before sending a
/// release, and may have to repeat it. Removing `master` now would make the next primary wait for the full TTL.
fn may_still_hold_lease(ctx: &Context<'_>, epoch: u64) -> bool {
    let Some(node) = ctx.lease_node() else {
        return false;
    };
    let lease = &node.record;
    let is_ours = lease.name == ctx.me() && lease.epoch == epoch && !lease.released;

    // Allow for that transaction and one renewal, each with a read to verify it.
    let config = &ctx.view.config;
    let timeout = (config.renew_interval + config.op_timeout) * 2;
    is_ours && ctx.now < node.first_seen + timeout
}
