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
use crate::eligibility::{candidates, problems, upstream_replicas};
use crate::fencing::replaced;
use crate::model::action::MysqlAction;
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Progress, RejoinProgress, ServerRecord, Topology};
use crate::model::rejoin::{CloneParams, ClonePlan, CloneRecord, CloneState, Policy};
use crate::model::server::{Examined, Server};
use crate::model::snapshot::ClusterSnapshot;
use crate::records::topology;
use crate::verification;

/// Maximum replication lag of a clone donor, in milliseconds.
const DONOR_LAG_MS: u64 = 30_000;

/// A clone of another server that is to replace this server's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingClone<'a> {
    /// The id of the `rejoin` request, or a fixed id such as `policy` if there is no request.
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

/// Returns the operation that has discarded the data of the member `name`. `None` if there is none, or if that data has
/// been replaced since.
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

/// Returns the operation that has discarded this server's data, if it is this server's turn to clone. The members take
/// turns in the order of their names, because a donor serves one clone at a time.
fn due_reseed(ctx: &Context<'_>) -> Option<&'static str> {
    let topology = &ctx.topology()?.record;
    let operation = discarded_by(topology, ctx.me())?;
    if !ctx.is_detached() {
        return None;
    }

    let next = topology
        .members
        .keys()
        .find(|name| awaits_reseed(ctx, topology, name, operation))?;
    (next == ctx.me()).then_some(operation)
}

/// Returns whether the member `name` has discarded data, and a running agent that will replace it. A member whose clone
/// for `operation` has failed waits for `rejoin --clone` instead.
fn awaits_reseed(ctx: &Context<'_>, topology: &Topology, name: &str, operation: &str) -> bool {
    let Some(agent) = ctx.agent(name) else {
        return false;
    };

    let has_failed = agent
        .rejoin
        .as_ref()
        .is_some_and(|rejoin| rejoin.operation == operation && rejoin.progress == RejoinProgress::Failed);
    !has_failed && discarded_by(topology, name).is_some()
}

/// Returns the clone that an operator or `rejoin.policy` calls for, if any.
pub(crate) fn pending_clone<'a>(ctx: &Context<'a>) -> Option<PendingClone<'a>> {
    if let Some(request) = &ctx.view.server.rejoin {
        if !request.clone {
            return None;
        }
        return Some(PendingClone {
            operation: &request.operation,
            from: request.from.as_deref(),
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

    if may_clone_automatically(ctx) && needs_clone(ctx) {
        return Some(PendingClone {
            operation: POLICY_OPERATION,
            from: None,
            manual: false,
        });
    }
    None
}

/// Returns whether `rejoin.policy` may replace this server's data now.
fn may_clone_automatically(ctx: &Context<'_>) -> bool {
    let is_in_maintenance = ctx.view.snapshot.planned_maintenance(ctx.me()).is_some();
    // While a standby has no source, this may be its most advanced server.
    let is_standby_without_source = ctx.standby().is_some() && ctx.view.server.remote.head.is_none();

    ctx.view.config.rejoin == Policy::Clone && !is_in_maintenance && !is_standby_without_source
}

/// Returns whether this server has been replaced, has diverged, or needs binary logs that have been purged.
fn needs_clone(ctx: &Context<'_>) -> bool {
    let server = &ctx.view.server;

    // Nothing is known about the data of a replaced server, unless a clone or `rejoin` has started its replication.
    // If that has failed, another clone would fail in the same way, and could overwrite a restored backup.
    let has_started_replication = ctx.channel().is_some_and(|channel| channel.io != IoThread::No);
    let has_failed_to_rejoin = server.rejoined.as_ref().is_some_and(|result| !result.done);
    if replaced::is_local(ctx) && !has_started_replication && !has_failed_to_rejoin {
        return true;
    }

    if ctx.member().is_none() {
        return false;
    }

    // Errant heartbeats do not justify a clone, and the primary may need this server's acknowledgements.
    let has_diverged = !server.errant.is_empty() && !errant::are_only_heartbeats(ctx);
    has_diverged || needs_purged_logs(ctx)
}

/// Returns whether this server's source has purged binary logs that it needs. A cascading replica does not count,
/// because the primary may still have the logs that its `replica.source` has purged.
fn needs_purged_logs(ctx: &Context<'_>) -> bool {
    let Some(channel) = ctx.channel() else {
        return false;
    };

    let replicates_from_primary = ctx
        .other_primary()
        .is_some_and(|primary| primary.address == channel.source);
    let is_cascading = ctx.view.config.non_sync && !replicates_from_primary;
    channel.is_purged() && !is_cascading
}

/// Returns true if this server must stop acknowledging because its data is about to be replaced.
pub(crate) fn must_stop_acknowledging(ctx: &Context<'_>) -> bool {
    ctx.view.server.clone_record.is_some()
        || pending_clone(ctx).is_some_and(|pending| clone_blocker(ctx, &pending).is_none())
}

/// Returns true if this server may be the only replica that has an acknowledged write.
pub(crate) fn is_relied_on(ctx: &Context<'_>, topology: &Topology) -> bool {
    // While degraded, replica votes cannot elect anyone, and the primary has everything.
    topology.durability.is_enforced() && is_in_sync_set(ctx, topology)
}

fn is_in_sync_set(ctx: &Context<'_>, topology: &Topology) -> bool {
    let durability = &topology.durability;
    let listed = |names: &[String]| names.iter().any(|name| name == ctx.me());
    listed(&durability.sync) || listed(&durability.retiring)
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

    let has_active_request = ctx.view.snapshot.switchover.record().is_some_and(|request| {
        request.epoch == topology.epoch && matches!(request.progress, Progress::Requested | Progress::Released)
    });
    if topology.handover.is_some() || has_active_request {
        return Some("a switchover is in progress".into());
    }

    if ctx.view.snapshot.has_pause_request() && !pending.manual {
        return Some("failover is paused".into());
    }

    if ctx.facts().is_some_and(ServerFacts::writable) && !ctx.actions().lifts_super_read_only {
        return Some(Message::new("this server is writable").with_hint("SET GLOBAL super_read_only=ON"));
    }
    if ctx.own_locks().next().is_some() {
        return Some("an election is in progress".into());
    }
    None
}

/// Returns why the agent does not prepare a clone yet. The server is left unchanged meanwhile.
pub(crate) fn clone_blocker(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    if let Some(why) = cluster_blocker(ctx, pending) {
        return Some(why);
    }
    if let Some(why) = errant_scan_blocker(ctx, pending) {
        return Some(why);
    }

    // An operator's request goes ahead, and fails if the gate refuses it. An automatic clone has nobody to report a
    // failure to, so it waits here for as long as the gate would refuse.
    if pending.manual {
        return None;
    }
    let Ok(donor) = donor(ctx, None, None) else {
        return None;
    };

    let is_data_dropped = false;
    let plan = clone_plan(ctx, &donor, is_data_dropped);
    match gate::check(&plan, gate::Inspection::default()) {
        Ok(_) => None,
        Err(refusal) => Some(refusal.message()),
    }
}

/// Returns why the cluster cannot do without this server for a clone.
pub fn cluster_blocker(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    if let Some(why) = rejoin_blocker(ctx, pending) {
        return Some(why);
    }

    let topology = &ctx.topology()?.record;
    if !topology.durability.requires_acks() || !is_in_sync_set(ctx, topology) {
        return None;
    }

    let others = count_other_acknowledgers(&ctx.view.snapshot, topology, ctx.me());
    if topology.durability.is_enough(others) {
        return None;
    }

    let problem = format!(
        "commits need {} semi-sync acknowledgement(s), but only {others} other replica(s) acknowledge",
        topology.durability.ack_count()
    );
    let alone = "or let the primary go on alone: run 'mysql-ha-agent maintenance on --allow-degraded' before the clone, \
                 and 'maintenance off' after it";
    Some(
        Message::new(problem)
            .with_hint("add or repair another replica first")
            .with_hint(alone),
    )
}

/// Counts the sync set members, other than `me`, that report that they acknowledge.
pub(crate) fn count_other_acknowledgers(snapshot: &ClusterSnapshot, topology: &Topology, me: &str) -> usize {
    let durability = &topology.durability;
    durability
        .sync
        .iter()
        .filter(|name| *name != me && durability.counts_on(name))
        .filter_map(|name| snapshot.agents.get(name)?.record.server.as_ref())
        .filter(|server| server.acknowledging)
        .count()
}

/// Returns why the gate cannot know yet whether this server has unsaved errant transactions.
fn errant_scan_blocker(ctx: &Context<'_>, pending: &PendingClone<'_>) -> Option<Message> {
    let server = &ctx.view.server;
    if server.rejoin.as_ref().is_some_and(|request| request.allow_data_loss) {
        return None;
    }

    // The agent never checks a detached or unmanaged server for errant transactions.
    let is_unmanaged = ctx.member().is_none() && server.errant.is_empty();
    if pending.manual && (ctx.is_detached() || is_unmanaged) {
        return None;
    }

    // The errant set may be stale. A server that lacks purged transactions has usually never been compared.
    let is_errant_set_current = topology::unpublished_gtids(ctx).is_some_and(|extra| server.errant.contains(&extra));
    if !is_errant_set_current {
        return Some("the server has not been checked for errant transactions yet".into());
    }
    if server.errant.is_empty() {
        return None;
    }

    // The gate reads the published record.
    let examined = errant::examined(ctx).map(Examined::record);
    let is_published = ctx
        .server_of(ctx.me())
        .is_some_and(|published| published.errant == server.errant && published.divergence == examined);
    if examined.is_none() || server.scanning_no_ops || !is_published {
        return Some("the binlog scan for the errant transactions has not finished".into());
    }
    None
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
    plan.allow_data_loss = request.is_some_and(|request| request.allow_data_loss) || link_allows_loss;
    plan
}

/// Returns true if the server has data that did not come from the failed clone, usually a restored backup.
///
/// A clone that fails while dropping tables leaves the GTID set unchanged. The clone status, which is stored with the
/// data, distinguishes that case.
pub(crate) fn holds_other_data(server: &Server, record: &CloneRecord) -> bool {
    let Some((facts, _)) = &server.facts else {
        return false;
    };
    let Some(progress) = &server.cloning else {
        return false;
    };

    // A status from an earlier incarnation may describe a clone that has since completed.
    let is_status_current = progress.incarnation == facts.incarnation;
    if !is_status_current || facts.executed.is_empty() {
        return false;
    }

    // The UUID is discarded along with the old data.
    let uuid_changed = record
        .server_uuid
        .as_ref()
        .is_some_and(|uuid| *uuid != facts.server_uuid);
    let status_shows_no_clone = progress.status.state == CloneState::None && progress.status.error.is_empty();
    uuid_changed || (record.dropped && status_shows_no_clone)
}

/// Chooses a clone donor: the member `from` if that is given, and otherwise the best by [`DonorRank`]. A standby that
/// is being seeded clones a server of its source instead. `avoid` names a donor to use only as a last resort.
///
/// # Errors
/// No member qualifies. The message gives the reason for each.
pub fn donor(ctx: &Context<'_>, from: Option<&str>, avoid: Option<&str>) -> Result<Donor, Message> {
    let topology = &ctx.topology().ok_or("the cluster has no topology")?.record;
    if let Some(link) = topology.standby()
        && link.seed.is_some()
    {
        return seed_donor(ctx, avoid).ok_or_else(|| format!("{} has no primary", link.remote).into());
    }

    let mut eligible = Vec::new();
    let mut rejections = Vec::new();
    for name in topology.members.keys() {
        if name == ctx.me() || from.is_some_and(|from| from != name) {
            continue;
        }
        match check_donor(ctx, topology, name) {
            Ok(agent) => eligible.push(agent),
            Err(why) => rejections.push(why.context(name)),
        }
    }

    let best = eligible
        .into_iter()
        .min_by_key(|agent| DonorRank::of(ctx, topology, agent, avoid));
    if let Some(agent) = best {
        return Ok(Donor::of(agent));
    }

    if let Some(from) = from
        && rejections.is_empty()
    {
        return Err(format!("{from} is not another member of the cluster").into());
    }
    let reasons = Message::merge(rejections).unwrap_or_default();
    Err(reasons.map_text(|reasons| format!("no clone donor is available ({reasons})")))
}

/// Chooses the server that seeds a standby: a replica of its source, or else the source's primary. The server at the
/// address `avoid` comes last. Returns `None` if no server is known.
fn seed_donor(ctx: &Context<'_>, avoid: Option<&str>) -> Option<Donor> {
    let remote = &ctx.view.server.remote;
    let servers = upstream_replicas::donors(&remote.cluster)
        .into_iter()
        .chain(remote.head.clone());
    let server = servers.min_by_key(|server| avoid == Some(&server.address))?;

    Some(Donor {
        name: server.address.clone(),
        address: server.address,
        server_uuid: server.server_uuid,
    })
}

/// Orders the possible donors, best first. Each field outranks those after it, and `false` is better than `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DonorRank {
    data: verification::Rank,
    is_avoided: bool,
    /// It is not this server's `replica.source`.
    is_not_our_source: bool,
    /// A non-sync replica may be remote.
    is_non_sync: bool,
    is_primary: bool,
    lag_ms: u64,
    name: String,
}

impl DonorRank {
    fn of(ctx: &Context<'_>, topology: &Topology, agent: &AgentRecord, avoid: Option<&str>) -> Self {
        let name = &agent.name;
        Self {
            data: verification::rank(topology, name),
            is_avoided: avoid == Some(name.as_str()),
            is_not_our_source: ctx.view.config.replica_source.as_ref() != Some(name),
            is_non_sync: agent.non_sync,
            is_primary: topology.primary.as_ref() == Some(name),
            lag_ms: agent.server.as_ref().and_then(|server| server.lag_ms).unwrap_or(0),
            name: name.clone(),
        }
    }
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

    let rejoin = agent.rejoin.as_ref();
    if rejoin.is_some_and(|rejoin| rejoin.progress == RejoinProgress::Copying || rejoin.dropped) {
        return Err("the server is being rebuilt".into());
    }
    if !server.errant.is_empty() {
        return Err("the server has errant transactions".into());
    }
    if let Some(why) = problems::accounts_replaced_by_dump(agent) {
        return Err(why.clone());
    }
    let is_last_writer = topology.last_writer.as_deref() == Some(name);
    if !ctx.data_state(name).may_donate(is_last_writer) {
        return Err("data may be missing because of a replication filter or a reboot during a catch-up".into());
    }

    // CLONE works only within a release series. MySQL 8.0 itself enforces its stricter same-version rule.
    let donor_series = candidates::series(&server.version);
    if ctx
        .facts()
        .is_some_and(|facts| candidates::series(&facts.version) != donor_series)
    {
        return Err("the server runs a different MySQL release series".into());
    }

    let is_primary = topology.primary.as_deref() == Some(name);
    if !is_primary {
        check_donor_replication(topology, agent, server)?;
    } else if !server.writable && topology.standby().is_none() {
        return Err("the primary is not writable".into());
    }
    Ok(agent)
}

/// Checks that a replica replicates from the primary, with little enough lag to be a donor.
fn check_donor_replication(topology: &Topology, agent: &AgentRecord, server: &ServerRecord) -> Result<(), Message> {
    let primary = topology
        .primary
        .as_ref()
        .and_then(|primary| topology.members.get(primary));
    if !primary.is_some_and(|primary| topology::replicates_from(agent, &primary.server_uuid)) {
        return Err("the server does not replicate from the primary".into());
    }

    let is_running = server
        .source
        .as_ref()
        .is_some_and(|source| source.io_running && source.sql_running);
    let is_caught_up = server.lag_ms.is_some_and(|lag| lag <= DONOR_LAG_MS);
    if !is_running || !is_caught_up {
        return Err("replication is lagging or stopped".into());
    }
    Ok(())
}

/// Returns the action that starts a clone attempt. `from` is the donor that the operator requires, if any. `dropped`
/// says that the local data is already gone.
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
    let Some(published) = ctx.server_of(ctx.me()) else {
        return false;
    };

    let receives = published.source.as_ref().is_some_and(|source| source.io_running);
    !published.acknowledges && !receives
}

/// Returns true if the IO thread is running, or the server could acknowledge once it starts.
pub(crate) fn may_receive(facts: &ServerFacts) -> bool {
    facts.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No) || facts.semi_sync.may_acknowledge()
}
