//! Rejoin requests, clone state, preconditions and donor selection (`rejoin`, `rejoin.policy`). The rules are in
//! `core::roles::rebuilding`.
//!
//! `CLONE INSTANCE` drops all data before it copies. The hazards and their rules:
//!
//! - The server may hold the last copy of an acknowledged write. It first stops receiving and publishes that it no
//!   longer acknowledges. In undegraded `lossless` mode it must also leave the sync set, which requires the others to
//!   acknowledge a later heartbeat.
//! - Commits block if too few other replicas acknowledge. The clone waits until enough do ([`clone_blocker`]).
//! - A stale request could wipe a server that has been the primary since. A request is valid only in its epoch.
//! - If the primary fails before any data is dropped, the request waits and the server joins the election as usual.
//! - If the primary fails later, the clone continues and the server stays out of the election, whatever its GTIDs say.
//!   A state file (`CloneRecord`) exists from before the first statement until the clone is complete.
//! - CLONE survives an agent restart. The state file and `performance_schema.clone_status` show its progress.
//! - A failed clone (donor lost, mysqld killed) leaves a running server with accounts but no data or GTIDs. The state
//!   file keeps it from replicating from scratch. The agent makes `ATTEMPTS` attempts, preferring another donor, and
//!   then retries only occasionally.
//! - A retry could drop a backup restored after a failed clone. If the server has data again (`holds_other_data`), an
//!   operator must declare it complete or request a new clone.
//! - An earlier clone could be mistaken for this one. The state file records the earlier clone's start time.
//! - CLONE cannot start or drop tables under `super_read_only`, but without it administrators can write. It is off only
//!   until the tables are dropped, and `read_only` stays on. It is set again during the transfer (works on 9.7) and
//!   persisted for the restart.
//! - The server must not be fenced while `super_read_only` is off. The agent exempts it during the action, or if it
//!   finds CLONE running after a restart (`WritableWithoutLease`). The guard exempts it while the state file exists.
//!   That file is only written for a read-only server without a lease.
//! - Cloning a replica also copies its channel, with the wrong account and no relay log. The agent resets the channel
//!   before it removes the state file, then configures replication from scratch.
//! - As a future primary, the server could reuse a discarded GTID, which a long-absent replica would skip. It therefore
//!   gets a new `server_uuid` at the restart that ends the clone.
//! - A clone could erase the only copy of a row, or fail after the drop. Each attempt must pass [`super::gate`], and
//!   waits until the errant transactions have been found and saved.
//! - The server's votes must not vouch for its old data. It gets a new incarnation ([`crate::model::high_water_mark`])
//!   and is outside the sync set.

use super::errant;
use super::gate::{self, Donor};
use crate::context::Context;
use crate::eligibility::{candidates, feeders, problems};
use crate::fencing::replaced;
use crate::model::action::MysqlAction;
use crate::model::facts::{Channel, IoThread, ServerFacts};
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Progress, RejoinProgress, RejoinRecord, SwitchoverRequest, Topology};
use crate::model::rejoin::{CloneParams, ClonePlan, CloneRecord, CloneState, Policy};
use crate::model::remote::RemoteServer;
use crate::model::server::{Examined, Server};
use crate::model::snapshot::ClusterSnapshot;
use crate::records::topology;
use crate::verification::{self, unverified};

/// Maximum replication lag of a clone donor, in milliseconds.
const DONOR_LAG_MS: u64 = 30_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingClone<'a> {
    pub operation: &'a str,
    /// The required donor, if any.
    pub from: Option<&'a str>,
    /// An operator has asked for it.
    pub manual: bool,
}

/// The operation id of a clone started by `rejoin.policy`.
const POLICY_OPERATION: &str = "policy";

/// The operation id of the clones that follow a standby's seed ([`crate::standby`]).
const STANDBY_OPERATION: &str = "standby";

/// The operation id of the clones that follow `restore --discard-later-writes`.
const RESTORE_OPERATION: &str = "restore";

/// Returns the operation that has given up the data of the member `name`, if it still has that data.
fn discarded_by(topology: &Topology, name: &str) -> Option<&'static str> {
    if !topology.is_detached(name) {
        return None;
    }

    let uuid = &topology.members.get(name)?.server_uuid;
    match topology.standby() {
        Some(link) => link.discarded.contains(uuid).then_some(STANDBY_OPERATION),
        None => topology.discarded.contains(uuid).then_some(RESTORE_OPERATION),
    }
}

/// Returns the operation that has given up this server's data, if it is its turn. A donor serves one clone at a time.
/// A server that has given up waits for `rejoin --clone`.
fn due_reseed(ctx: &Context<'_>) -> Option<&'static str> {
    let topology = &ctx.topology()?.record;
    let operation = discarded_by(topology, ctx.me())?;

    let has_failed = |it: &RejoinRecord| it.operation == operation && it.progress == RejoinProgress::Failed;
    let is_waiting = |name: &&String| {
        let is_willing = ctx
            .agent(name)
            .is_some_and(|agent| !agent.rejoin.as_ref().is_some_and(has_failed));
        is_willing && discarded_by(topology, name).is_some()
    };
    let next = topology.members.keys().find(is_waiting)?;
    (ctx.is_detached() && next == ctx.me()).then_some(operation)
}

/// Returns the clone that an operator or `rejoin.policy` calls for, if any.
pub(crate) fn pending_clone<'a>(ctx: &Context<'a>) -> Option<PendingClone<'a>> {
    let server = &ctx.view.server;
    if let Some(request) = &server.rejoin {
        let from = request.from.as_deref();
        return request.clone.then_some(PendingClone {
            operation: &request.operation,
            from,
            manual: true,
        });
    }
    if let Some(operation) = due_reseed(ctx) {
        return Some(PendingClone {
            operation,
            from: None,
            manual: true,
        });
    }
    // The primary may still have the logs that `replica.source` has purged.
    let is_relayed = |channel: &Channel| {
        ctx.view.config.non_sync
            && ctx
                .other_primary()
                .is_none_or(|primary| primary.address != channel.source)
    };
    let purged = || {
        ctx.channel()
            .is_some_and(|channel| channel.is_purged() && !is_relayed(channel))
    };
    // Errant heartbeats do not justify a clone, and the primary may need this server's acknowledgements.
    let needs_clone = (!server.errant.is_empty() && !errant::are_only_heartbeats(ctx)) || purged();
    // Nothing is known about the data of a replaced server, unless a clone or `rejoin` has started its replication.
    // If that has failed, another clone would fail in the same way, and could overwrite a restored backup.
    let is_replaced = replaced::is_local(ctx)
        && ctx.channel().is_none_or(|channel| channel.io == IoThread::No)
        && server.rejoined.as_ref().is_none_or(|result| result.done);
    let needs_clone = is_replaced || (needs_clone && ctx.member().is_some());
    let is_managed = ctx.view.snapshot.planned_maintenance(ctx.me()).is_none();
    // Without its source, this may be a standby's most advanced server.
    let is_managed = is_managed && (ctx.standby().is_none() || server.remote.head.is_some());
    let automatic = PendingClone {
        operation: POLICY_OPERATION,
        from: None,
        manual: false,
    };
    (ctx.view.config.rejoin == Policy::Clone && needs_clone && is_managed).then_some(automatic)
}

/// Returns true if this server must stop acknowledging because its data is about to be replaced.
pub(crate) fn must_stop_acknowledging(ctx: &Context<'_>) -> bool {
    ctx.view.server.clone_record.is_some()
        || pending_clone(ctx).is_some_and(|pending| clone_blocker(ctx, &pending).is_none())
}

/// Returns true if this server may be the only replica that has an acknowledged write.
pub(crate) fn is_relied_on(ctx: &Context<'_>, topology: &Topology) -> bool {
    let durability = &topology.durability;
    let listed = |names: &[String]| names.iter().any(|name| name == ctx.me());
    // While degraded, replica votes cannot elect anyone, and the primary has everything.
    durability.is_enforced() && (listed(&durability.sync) || listed(&durability.retiring))
}

/// Returns why no kind of `rejoin` can start yet.
pub fn rejoin_blocker(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    let Some(topology) = ctx.topology() else {
        return Some("the cluster has no topology".into());
    };
    let topology = &topology.record;
    if topology.primary.as_deref() == Some(ctx.me()) || ctx.own_master().is_some() {
        return Some(Message::new("this server is the primary").with_hint("promote another member first"));
    }
    if ctx.other_primary().is_none() || topology.primary.is_none() {
        return Some("the cluster has no primary".into());
    }
    let switchover = ctx
        .view
        .snapshot
        .switchover
        .record()
        .filter(|request| request.epoch == topology.epoch);
    let is_active = |request: &&SwitchoverRequest| matches!(request.progress, Progress::Requested | Progress::Released);
    if topology.handover.is_some() || switchover.filter(is_active).is_some() {
        return Some("a switchover is in progress".into());
    }
    if !pending.manual && ctx.view.snapshot.pause.present().is_some() {
        return Some("failover is paused".into());
    }
    if ctx.facts().is_some_and(ServerFacts::writable) {
        return Some(Message::new("this server is writable").with_hint("SET GLOBAL super_read_only=ON"));
    }
    if ctx.own_locks().next().is_some() {
        return Some("an election is in progress".into());
    }
    None
}

/// Returns why the agent does not prepare a clone yet. The server is left unchanged meanwhile.
pub(crate) fn clone_blocker(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    let blocker = cluster_blocker(ctx, pending).or_else(|| unexamined(ctx, pending));
    // A request ends with the gate's refusal. The policy has nobody to tell, and waits.
    if blocker.is_some() || pending.manual {
        return blocker;
    }

    let plan = clone_plan(ctx, &donor(ctx, None, None).ok()?, false);
    gate::check(&plan, gate::Inspection::default())
        .err()
        .map(|refusal| refusal.message())
}

/// Returns why the cluster cannot do without this server for a clone.
pub fn cluster_blocker(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    if let Some(why) = rejoin_blocker(ctx, pending) {
        return Some(why);
    }
    let topology = &ctx.topology()?.record;
    if !is_relied_on(ctx, topology) {
        return None;
    }
    let others = count_other_acknowledgers(&ctx.view.snapshot, topology, ctx.me());
    (!topology.durability.is_enough(others)).then(|| {
        Message::new(format!(
            "commits need {} semi-sync acknowledgement(s), but only {others} other replica(s) acknowledge",
            topology.durability.ack_count()
        ))
        .with_hint("add or repair another replica first")
    })
}

/// Counts the sync set members, other than `me`, that report that they acknowledge.
pub(crate) fn count_other_acknowledgers(snapshot: &ClusterSnapshot, topology: &Topology, me: &str) -> usize {
    let acknowledges = |name: &&String| {
        let server = snapshot
            .agents
            .get(*name)
            .and_then(|agent| agent.record.server.as_ref());
        name.as_str() != me && topology.durability.counts_on(name) && server.is_some_and(|server| server.acknowledging)
    };
    topology.durability.sync.iter().filter(acknowledges).count()
}

/// Returns why the gate cannot know yet whether this server has unsaved errant transactions.
fn unexamined(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    let server = &ctx.view.server;
    if server.rejoin.as_ref().is_some_and(|request| request.allow_data_loss) {
        return None;
    }

    // The agent never compares these servers.
    let is_unmanaged = ctx.member().is_none() && server.errant.is_empty();
    if pending.manual && (ctx.is_detached() || is_unmanaged) {
        return None;
    }

    // The errant set may be stale. A server that lacks purged transactions has usually never been compared.
    if !topology::unpublished_gtids(ctx).is_some_and(|extra| server.errant.contains(&extra)) {
        return Some("the server has not been checked for errant transactions yet".into());
    }
    if server.errant.is_empty() {
        return None;
    }

    // The gate reads the published record.
    let examined = errant::examined(ctx).map(Examined::record);
    let is_published = ctx
        .server_of(ctx.me())
        .is_some_and(|it| it.errant == server.errant && it.divergence == examined);
    (examined.is_none() || server.scanning_no_ops || !is_published)
        .then(|| "the binlog scan for the errant transactions has not finished".into())
}

/// Returns what the gate needs to know about a clone of `donor`. `dropped` says that the local data is already gone.
pub fn clone_plan(ctx: &Context<'_>, donor: &Donor, dropped: bool) -> ClonePlan {
    let Some(topology) = ctx.topology().map(|node| &node.record) else {
        return ClonePlan::default();
    };

    // `standby follow` or `restore` has passed the gate for all members.
    let is_discarded = discarded_by(topology, ctx.me()).is_some();
    let mut plan = if dropped || is_discarded {
        gate::plan_for_discarded(topology, ctx.me(), donor)
    } else {
        gate::plan(&ctx.view.snapshot, topology, ctx.me(), donor)
    };

    let request = ctx.view.server.rejoin.as_ref();
    let link_allows_loss = is_discarded && topology.standby().is_some_and(|link| link.allow_data_loss);
    plan.allow_data_loss = request.is_some_and(|it| it.allow_data_loss) || link_allows_loss;
    plan
}

/// Returns true if the server has data that did not come from the failed clone, usually a restored backup.
///
/// A clone that fails while dropping tables leaves the GTID set unchanged. The clone status, which is stored with the
/// data, distinguishes that case.
pub(crate) fn holds_other_data(server: &Server, record: &CloneRecord) -> bool {
    let Some(((facts, _), progress)) = server.facts.as_ref().zip(server.cloning.as_ref()) else {
        return false;
    };
    // The UUID is discarded along with the old data.
    let uuid_changed = record
        .server_uuid
        .as_ref()
        .is_some_and(|uuid| *uuid != facts.server_uuid);
    let no_clone_known = progress.status.state == CloneState::None && progress.status.error.is_empty();
    // A status from an earlier incarnation may describe a clone that has since completed.
    (uuid_changed || (record.dropped && no_clone_known))
        && progress.incarnation == facts.incarnation
        && !facts.executed.is_empty()
}

/// Chooses a clone donor: `replica.source`, else a replica, the primary, or a non-sync replica, which may be remote.
/// Uses `avoid` and members whose data differs or is unverified only as a last resort. The seed of a standby clones a
/// feeder.
///
/// # Errors
/// No member qualifies. The message gives the reason for each.
pub fn donor(ctx: &Context<'_>, from: Option<&str>, avoid: Option<&str>) -> Result<Donor, Message> {
    let topology = &ctx.topology().ok_or("the cluster has no topology")?.record;
    if let Some(link) = topology.standby().filter(|link| link.seed.is_some()) {
        let remote = &ctx.view.server.remote;
        let servers = feeders::replicas(&remote.cluster)
            .into_iter()
            .chain(remote.head.clone());
        let server = servers.min_by_key(|server| avoid == Some(&server.address));
        let RemoteServer {
            address, server_uuid, ..
        } = server.ok_or(format!("{} has no primary", link.remote))?;
        return Ok(Donor {
            name: address.clone(),
            address,
            server_uuid,
        });
    }
    let mut eligible = Vec::new();
    let mut rejections = Vec::new();
    for name in topology.members.keys().filter(|name| *name != ctx.me()) {
        if from.is_some_and(|from| from != name) {
            continue;
        }
        match check_donor(ctx, topology, name) {
            Ok(agent) => eligible.push(agent),
            Err(why) => rejections.push(why.context(name)),
        }
    }
    let key = |agent: &&AgentRecord| {
        let lag = agent.server.as_ref().and_then(|server| server.lag_ms).unwrap_or(0);
        let is_source = ctx.view.config.replica_source.as_ref() == Some(&agent.name);
        let is_primary = topology.primary.as_ref() == Some(&agent.name);
        let data = (
            verification::weight(topology, &agent.name),
            unverified::reason(topology, &agent.name).is_some(),
        );
        let is_avoided = avoid == Some(agent.name.as_str());
        (
            data,
            is_avoided,
            !is_source,
            agent.non_sync,
            is_primary,
            lag,
            agent.name.clone(),
        )
    };
    let donor = eligible.into_iter().min_by_key(key).map(Donor::of);
    donor.ok_or_else(|| match from {
        Some(from) if rejections.is_empty() => format!("{from} is not another member of the cluster").into(),
        _ => Message::merge(rejections)
            .unwrap_or_default()
            .map_text(|reasons| format!("no clone donor is available ({reasons})")),
    })
}

/// Returns the member's record, or the reason it cannot be a donor.
fn check_donor<'a>(ctx: &Context<'a>, topology: &Topology, name: &str) -> Result<&'a AgentRecord, Message> {
    let agent = ctx.agent(name).ok_or("the agent is not registered in ZooKeeper")?;
    // MySQL would reject the address only after we had disabled `super_read_only`.
    if agent.address.starts_with('[') {
        return Err("mysql.advertise is an IPv6 address, but CLONE needs a host name or IPv4 address".into());
    }
    let server = agent
        .server
        .as_ref()
        .filter(|server| server.healthy)
        .ok_or("MySQL is unavailable")?;
    if agent
        .rejoin
        .as_ref()
        .is_some_and(|rejoin| rejoin.progress == RejoinProgress::Copying || rejoin.dropped)
    {
        return Err("the server is being rebuilt".into());
    }
    if !server.errant.is_empty() {
        return Err("the server has errant transactions".into());
    }
    if let Some(why) = problems::dump(agent) {
        return Err(why.clone());
    }
    // A clone would inherit the gap but not the record of it. The last writer's data is authoritative.
    if problems::lacks_data(agent) && topology.last_writer.as_deref() != Some(name) {
        return Err("data may be missing because of a replication filter or a reboot during a catch-up".into());
    }
    // CLONE works only within a release series. MySQL 8.0 itself enforces its stricter same-version rule.
    if ctx
        .facts()
        .is_some_and(|facts| candidates::series(&facts.version) != candidates::series(&server.version))
    {
        return Err("the server runs a different MySQL release series".into());
    }
    if topology.primary.as_deref() == Some(name) {
        return if server.writable || topology.standby().is_some() {
            Ok(agent)
        } else {
            Err("the primary is not writable".into())
        };
    }
    let primary = topology
        .primary
        .as_ref()
        .and_then(|primary| topology.members.get(primary));
    if !primary.is_some_and(|primary| topology::replicates_from(agent, &primary.server_uuid)) {
        return Err("the server does not replicate from the primary".into());
    }
    let running = server
        .source
        .as_ref()
        .is_some_and(|source| source.io_running && source.sql_running);
    match server.lag_ms {
        Some(lag) if running && lag <= DONOR_LAG_MS => Ok(agent),
        _ => Err("replication is lagging or stopped".into()),
    }
}

/// Returns the action that starts a clone attempt.
pub(crate) fn clone_action(
    ctx: &Context<'_>,
    donor: &Donor,
    operation: &str,
    from: Option<&str>,
    attempt: u32,
    dropped: bool,
) -> MysqlAction {
    MysqlAction::Clone(Box::new(CloneParams {
        donor: donor.name.clone(),
        address: donor.address.clone(),
        server_uuid: donor.server_uuid.clone(),
        operation: operation.to_owned(),
        from: from.map(str::to_owned),
        attempt,
        dropped,
        plan: clone_plan(ctx, donor, dropped),
    }))
}

/// Returns true if our record in ZooKeeper says that we neither receive nor acknowledge. The `topology` in the same
/// snapshot is at least as recent.
pub(crate) fn published_stopped(ctx: &Context<'_>) -> bool {
    let server = ctx.server_of(ctx.me());
    server.is_some_and(|server| !server.acknowledges && server.source.as_ref().is_none_or(|source| !source.io_running))
}

/// Returns true if the IO thread is running, or the server could acknowledge once it starts.
pub(crate) fn may_receive(facts: &ServerFacts) -> bool {
    facts.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No) || facts.semi_sync.may_acknowledge()
}
