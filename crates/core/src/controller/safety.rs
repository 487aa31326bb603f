//! The highest-priority rules: unsupported servers, writes without a lease, and an unusable ZooKeeper.

use crate::context::{Context, failsafe_deadline};
use crate::decision::Outcome;
use crate::durability::plugins;
use crate::eligibility::problems;
use crate::fencing::{containment, replaced};
use crate::findings;
use crate::lease::MASTER_VERSION;
use crate::local_state::LocalState;
use crate::model::action::{Action, Op, Path, Purpose, Record};
use crate::model::duration::lasting;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Lease, Master, Role, Topology};
use crate::model::snapshot::{Node, Versioned};
use crate::model::time::Moment;
use crate::model::view::LocalLease;
use crate::records::ownership::master_of;
use crate::recovery::clone;

/// Exits without changing anything if the agent cannot manage this server.
pub(super) fn unsupported(ctx: &Context<'_>) -> Option<Outcome> {
    let bad_setting = || {
        problems::settings(ctx.facts()?, ctx.view.config.durability)
            .into_iter()
            .next()
            .map(|ineligible| ineligible.why)
    };
    let why = ctx.view.server.unsupported.clone().or_else(bad_setting)?;
    // An existing member still needs its agent, to renew the lease or to fence.
    ctx.member().is_none().then(|| refuse(Reason::Unsupported, why))
}

fn refuse(reason: Reason, why: Message) -> Outcome {
    Outcome::wait(Role::Unknown, reason, why.clone()).act(Action::Refuse(why))
}

/// Exits if another server has our `server_uuid`, because their GTIDs would collide.
pub(super) fn duplicate_uuid(ctx: &Context<'_>) -> Option<Outcome> {
    let uuid = &ctx.facts()?.server_uuid;
    ctx.connected()?;
    let mut members = ctx.topology().into_iter().flat_map(|topology| &topology.record.members);
    let recorded = members.find(|(name, member)| *name != ctx.me() && member.server_uuid == *uuid);
    if ctx.member().is_some() && recorded.is_none() {
        return None; // the newcomer must exit instead
    }
    let renamed = recorded.map(|(name, _)| {
        let hint = format!(
            "if this server was renamed, set name: {name} in agent.yaml; otherwise {}",
            findings::NEW_UUID
        );
        Message::new(format!("server_uuid {uuid} is already used by {name}")).with_hint(hint)
    });
    let duplicate = findings::duplicate_uuid(ctx.others(), uuid).or(renamed)?;
    Some(refuse(Reason::DuplicateUuid, duplicate.and("nothing was changed")))
}

/// Keeps the later rules from fencing an unexpected server until it has answered at `mysql.advertise`. Exits if it does
/// not, because it may be somebody else's.
pub(super) fn unidentified(ctx: &Context<'_>) -> Option<Outcome> {
    let uuid = ctx
        .unexpected_uuid()
        .filter(|_| ctx.view.server.clone_record.is_none())?;
    let has_inherited = ctx.view.lease.as_ref().is_some_and(|lease| lease.inherited);
    if ctx.reading_is_stale() || (ctx.facts()?.super_read_only && !has_inherited) {
        return None;
    }
    let (found, address) = (
        format!("this server ({uuid}) is not a member"),
        &ctx.view.config.address,
    );
    match replaced::is_advertised(ctx) {
        Some(true) => None,
        Some(false) => Some(refuse(
            Reason::NotMember,
            Message::new(format!(
                "{found}, and does not answer the agent at {address}; nothing was changed"
            ))
            .with_hint(
                "check mysql.socket and mysql.advertise; if both are right, run SET PERSIST \
                 super_read_only=ON and start the agent again",
            ),
        )),
        None => Some(Outcome::wait(
            Role::Unknown,
            Reason::NotMember,
            Message::new(format!("{found}; waiting for an answer at {address}"))
                .with_hint("check mysql.socket and mysql.advertise"),
        )),
    }
}

/// Exits if this server is writable but was never a member. An operator must decide its role.
pub(super) fn writable_non_member(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = &ctx.topology()?.record;
    // A clone disables `super_read_only` while it drops tables. Rule `WritableWithoutLease` handles that case.
    if ctx.member().is_some() || !ctx.writable() || is_managed(ctx) || ctx.view.server.clone_record.is_some() {
        return None;
    }
    let text = Message::new(format!(
        "this server is writable but not a member of cluster {} (members: {}); nothing was changed",
        topology.cluster,
        topology.members.keys().cloned().collect::<Vec<_>>().join(", ")
    ))
    .with_hint(format!(
        "make it a read-only replica of the primary ({}), then start the agent again",
        topology.primary.as_deref().unwrap_or("currently none")
    ));
    Some(refuse(Reason::NotMember, text))
}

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

    let managed = is_managed(ctx) || local.had_lease || (ctx.topology().is_some() && ctx.connected().is_some());
    // `offline_mode` is not enough: CONNECTION_ADMIN accounts can still write, and commits waiting for semi-sync block
    // read-only until the fence escalates. Ignore a previous incarnation's facts, or we could kill a starting mysqld.
    let read_only = ctx.reading_is_stale() || ctx.facts().is_none_or(|facts| facts.super_read_only);
    // Our own actions disable `super_read_only` but keep `read_only`.
    let lifts = clone::may_clear_super_read_only(ctx, local.cloning.as_ref())
        || plugins::is_loading(ctx, local.loading.as_ref())
        || ctx.is_restoring();
    let lifted = lifts && ctx.facts().is_some_and(|facts| facts.read_only);
    if !managed || read_only || ctx.may_write() || lifted || containment::is_waiting(ctx, local.may_still_commit(ctx)) {
        return None;
    }
    if started_current_epoch(ctx) || has_adopted(ctx, local, adopting) {
        let text = "started a new epoch; waiting for ZooKeeper to confirm the lease";
        return Some(Outcome::wait(Role::Primary, Reason::Adopted, text).urgent());
    }
    let (reason, why) = match (&ctx.view.lease, ctx.topology()) {
        _ if ctx.view.server.fence.contained().is_some() => (
            Reason::LeaseLost,
            "the contained server has lost the primary role, and cannot become read-only".to_owned(),
        ),
        _ if ctx.standby().is_some() => (
            Reason::Standby,
            "the server is writable in a standby cluster".to_owned(),
        ),
        _ if !ctx.is_active_side() => (Reason::Superseded, "the standby cluster has been promoted".to_owned()),
        (Some(lease), Some(topology)) if lease.epoch != topology.record.epoch => (
            Reason::LeaseLost,
            format!(
                "epoch {} has started, but this agent's lease is for epoch {}",
                topology.record.epoch, lease.epoch
            ),
        ),
        (Some(lease), _) if lease.writes_enabled => {
            (Reason::LeaseLost, "the lease could not be renewed in time".to_owned())
        }
        _ => (
            Reason::WritableWithoutLease,
            "the server is writable without a lease".to_owned(),
        ),
    };
    Some(
        Outcome::wait(Role::Replica, reason, format!("{why}; fencing this server"))
            .act(Action::Fence(reason))
            .urgent(),
    )
}

/// Returns true if we began the current epoch ourselves, by adopting again after `topology` was lost.
///
/// The snapshot can show the new epoch before our write is confirmed, and a fence would then reject clients needlessly.
/// Only our session can have created this `master`, and our previous lease is still valid.
fn started_current_epoch(ctx: &Context<'_>) -> bool {
    let epoch = ctx.topology().map(|topology| topology.record.epoch);
    let master_epoch = ctx.own_master().map(|master| master.record.epoch);
    epoch.is_some()
        && epoch == master_epoch
        && ctx
            .lease()
            .is_some_and(|lease| lease.writes_enabled && Some(lease.epoch) < epoch)
}

/// Returns true while a first adoption may be awaiting confirmation. The other members respect the lease it wrote.
fn has_adopted(ctx: &Context<'_>, local: &LocalState, adopting: Option<Moment>) -> bool {
    let recent = adopting.is_some_and(|at| ctx.now < at + ctx.view.config.op_timeout * 2);
    recent && !local.had_lease && ctx.view.lease.is_none() && ctx.others_master().is_none()
}

const CONTAINED: &str = "waiting for ZooKeeper; the server is contained: it refuses clients and acknowledges no writes; \
     it resumes as the primary unless another server has been promoted";

/// Suspends all later rules while ZooKeeper is unavailable.
pub(super) fn no_zookeeper(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    if ctx.connected().is_some() {
        return None;
    }
    let (role, reason, text) = match ctx.lease() {
        Some(lease) if lease.writes_enabled && ctx.is_active_side() => {
            (Role::Primary, Reason::NoZookeeper, describe_lease(ctx, local, lease))
        }
        _ if ctx.may_write() && ctx.writable() => (Role::Primary, Reason::Failsafe, describe_failsafe(ctx)),
        _ if containment::is_waiting(ctx, local.may_still_commit(ctx)) => {
            (Role::Unknown, Reason::NoZookeeper, CONTAINED.into())
        }
        // Not urgent: we will see the registration when it appears, and it may never succeed.
        _ if ctx.view.snapshot.complete => (
            Role::Unknown,
            Reason::Starting,
            "this agent is not registered in ZooKeeper".into(),
        ),
        _ => (
            Role::Unknown,
            Reason::NoZookeeper,
            "waiting for a ZooKeeper session".into(),
        ),
    };
    Some(Outcome::wait(role, reason, text))
}

/// Describes a primary that has lost ZooKeeper, and whose lease is still valid.
fn describe_lease(ctx: &Context<'_>, local: &LocalState, lease: &LocalLease) -> String {
    if local.pause.is_some() {
        return "paused: ZooKeeper is unavailable, but the primary stays writable".to_owned();
    }
    let left = lasting((lease.until - ctx.view.config.fencing_budget).until(ctx.now));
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
    let left = failsafe_deadline(ctx).map(|until| (until - ctx.view.config.fencing_budget).until(ctx.now));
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
    let (topology, master) = (
        ctx.term()?.topology,
        ctx.own_master().filter(|node| node.version != MASTER_VERSION)?,
    );
    let text = "the master znode was overwritten; recreating it";
    let next = master_of(&ctx.view.config, master.record.epoch, ctx.member()?.server_uuid.clone());
    let mut ops = delete_master(topology, master);
    ops.push(Op::Create(Path::Master, Record::Master(next)));
    Some(
        Outcome::wait(Role::Primary, Reason::UnreadableRecord, text)
            .write(Purpose::RecreateMaster, ops)
            .urgent(),
    )
}

/// Removes a `master` that our session owns without a lease, because it blocks the other members. A transaction that
/// timed out and was applied later can leave one (`docs/internals/hazards.md#20-ambiguous-write`).
pub(super) fn stray_master(ctx: &Context<'_>, local: &LocalState) -> Option<Outcome> {
    let master = ctx.own_master()?;
    // Our pending release will delete the node.
    if local.switchover.is_handing_over(ctx.now) {
        return None;
    }
    let epoch = ctx.topology().map(|topology| topology.record.epoch);
    let has_lease = ctx
        .view
        .lease
        .as_ref()
        .is_some_and(|lease| Some(lease.epoch) == epoch && master.record.epoch == lease.epoch);
    if has_lease {
        return None;
    }
    if may_still_hold_lease(ctx) {
        let text = "this agent owns the master node; waiting for ZooKeeper to confirm the lease";
        return Some(Outcome::wait(Role::Replica, Reason::StrayMaster, text).urgent());
    }
    // Let the lease expire. Only a holder that enabled writes and is proven read-only may release it
    // (`docs/internals/hazards.md#2-early-release`).
    let ops = delete_master(ctx.topology()?, master);
    let text = "removing the master node, which this agent owns without a lease";
    Some(
        Outcome::wait(Role::Replica, Reason::StrayMaster, text)
            .write(Purpose::DropStrayMaster, ops)
            .urgent(),
    )
}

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
fn may_still_hold_lease(ctx: &Context<'_>) -> bool {
    let config = &ctx.view.config;
    let epoch = ctx.topology().map(|topology| topology.record.epoch);
    let is_ours = |lease: &Lease| lease.name == config.name && Some(lease.epoch) == epoch && !lease.released;
    // Allow for that transaction and one renewal, each with a read to verify it.
    let timeout = (config.renew_interval + config.op_timeout) * 2;
    ctx.lease_node()
        .is_some_and(|lease| is_ours(&lease.record) && ctx.now < lease.first_seen + timeout)
}
