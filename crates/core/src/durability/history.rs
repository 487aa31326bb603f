//! Keeps apart servers whose GTIDs no longer describe the same data
//! (`docs/internals/hazards.md#28-broken-gtid-history`).
//!
//! Replication, elections and every comparison assume that a GTID names one transaction, and that every commit has one.
//! That ends when a running server's `gtid_executed` shrinks, when a replica gains a GTID of the primary without
//! receiving it, when a commit gains no GTID, or when the primary gains GTIDs without logging them, as from a dump. No
//! later reading can show any of these, so `topology.detached` records the servers that differ from the authoritative copy.

use std::time::Duration;

use super::counters::Counters;
use super::state::SyncState;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::eligibility::problems;
use crate::message::incident;
use crate::model::action::{Action, Op, Purpose};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::time::{Moment, Wall};
use crate::recovery::clone;
use crate::verification::unverified;

/// How long a former primary still reports signs of unlogged writes. Its last look comes after the role change.
const LATE_SIGNS: Duration = Duration::from_secs(30);

/// Watches `gtid_executed` within one mysqld process. A shorter history after a restart comes with older data.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct History {
    /// The process, the GTIDs that it had, and when we learned that.
    last: Option<(String, GtidSet, Moment)>,
    /// The retrieved set at that time. Empty unless the server was an attached replica.
    retrieved: GtidSet,
    /// The primary's GTIDs that were new then, and not in the retrieved set. That set is read first, so they may be in
    /// the next one.
    unexplained: GtidSet,
    /// Whether the server was writable then.
    was_writable: bool,
    /// GTIDs that this primary has gained without logging, and when. They stay until every member has reported them.
    loaded: Option<(GtidSet, Wall)>,
    /// When this server became the primary, and when it was last seen in that role.
    primary_term: Option<(Wall, Moment)>,
    /// The history was changed manually, and `topology` does not show that yet.
    is_broken: bool,
    /// Whether the last `topology` detached this server. Deleting that record must not end it.
    was_detached: bool,
}

impl History {
    /// Compares the latest reading with an earlier one.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let was_detached = std::mem::replace(&mut self.was_detached, ctx.is_detached());
        self.is_broken |= was_detached && ctx.topology().is_none();
        self.track_term(ctx);
        // Resets are part of a clone, of a restore, and of setting up a new server.
        if ctx.view.server.clone_record.is_some() || ctx.is_restoring() {
            self.is_broken = false;
            self.last = None;
            return;
        }
        let Some(facts) = ctx.member().and(ctx.facts()) else {
            self.last = None;
            return;
        };

        // Overlapping readings can arrive out of order.
        if self.last.as_ref().is_some_and(|(.., at)| ctx.facts_at() <= Some(*at)) {
            return;
        }
        // A standby's transactions all come from the source.
        let primary = match ctx.standby() {
            Some(_) => ctx
                .view
                .server
                .remote
                .head
                .as_ref()
                .map(|head| head.server_uuid.clone()),
            None => ctx.other_primary().map(|primary| primary.server_uuid.clone()),
        };
        let primary = primary.filter(|_| facts.channels.is_empty() && !ctx.is_detached());
        let retrieved = primary
            .as_ref()
            .and(ctx.channel())
            .map(|it| it.retrieved.clone())
            .unwrap_or_default();
        let mut loaded = GtidSet::new();
        let unexplained = std::mem::take(&mut self.unexplained);
        if let Some((process, had, at)) = &self.last
            && *process == facts.incarnation
            && !ctx.started_after(*at)
        {
            self.is_broken |= !facts.executed.contains(had);
            if self.was_writable {
                loaded = unlogged_gain(ctx, had);
            }
            // Discarding the relay logs empties the retrieved set, which then proves nothing.
            if let Some(primary) = primary.filter(|_| !self.retrieved.is_empty() && retrieved.contains(&self.retrieved))
            {
                self.is_broken |= !retrieved.contains(&unexplained);
                self.unexplained = facts.executed.of_server(&primary).subtract(had).subtract(&retrieved);
            }
        }
        (self.retrieved, self.was_writable) = (retrieved, ctx.writable() && ctx.may_write());
        // The lease shows a primary's reset even if no agent was running then.
        let published = own_watermark(ctx).filter(|_| self.last.is_none() && ctx.writable());
        if let Some(had) = published.filter(|had| !had.is_empty()) {
            loaded = unlogged_gain(ctx, had);
        }
        self.check_loaded(ctx, &loaded);
        let had = published.map_or_else(|| facts.executed.clone(), |watermark| watermark.union(&facts.executed));
        self.last = Some((facts.incarnation.clone(), had, ctx.now));
    }

    fn track_term(&mut self, ctx: &Context<'_>) {
        if let Some(topology) = ctx
            .topology()
            .filter(|node| node.record.writer().is_some_and(|name| name == ctx.me()))
        {
            self.primary_term = Some((topology.record.since.clone(), ctx.now));
        }
        self.primary_term.take_if(|(_, seen)| {
            ctx.now.since(*seen) > LATE_SIGNS || ctx.view.server.clone_record.is_some() || ctx.is_restoring()
        });
    }

    /// Looks for a member that lacks the GTIDs of a dump. The operator may have loaded it into all of them, so a member
    /// without a report proves nothing.
    fn check_loaded(&mut self, ctx: &Context<'_>, new: &GtidSet) {
        let (earlier, mut at) = self.loaded.take().unwrap_or_default();
        let loaded = earlier.union(new);
        let Some(topology) = ctx.topology().map(|node| &node.record) else {
            return;
        };
        if loaded.is_empty() || ctx.last_writer() != Some(ctx.me()) {
            return;
        }
        if !new.is_empty() {
            at = ctx.view.wall.clone();
        }

        let others = topology
            .members
            .keys()
            .filter(|name| *name != ctx.me() && !topology.is_detached(name));
        let reports: Vec<_> = others.map(|name| ctx.server_of(name)).collect();
        if reports
            .iter()
            .flatten()
            .any(|server| !server.executed.contains(&loaded))
        {
            self.is_broken = true;
        } else if reports.iter().any(Option::is_none) {
            self.loaded = Some((loaded, at));
        }
    }
}

/// Returns the GTIDs that the primary has gained since it `had` those, and that no replica can receive.
fn unlogged_gain(ctx: &Context<'_>, had: &GtidSet) -> GtidSet {
    let Some((facts, topology)) = ctx.facts().zip(ctx.topology()) else {
        return GtidSet::new();
    };
    facts
        .purged
        .of_others(&facts.server_uuid)
        .subtract(had)
        .subtract(&topology.record.durability.floor)
}

/// Returns `topology` with the latest sign of an unlogged write on this primary or former primary,
/// or `None` if it has that.
pub(crate) fn unlogged_writes(ctx: &Context<'_>, history: &History, topology: &Topology) -> Option<Topology> {
    let loaded_at = history.loaded.as_ref().map(|(_, at)| at);
    let at = ctx.view.server.unlogged_write_at.as_ref().max(loaded_at)?;

    // Earlier unlogged statements are a usual part of setting up a server.
    let (primary_since, _) = history.primary_term.as_ref()?;
    if at < primary_since || topology.writer().is_none() {
        return None;
    }
    unverified::after_unlogged_write(topology, ctx.me(), at)
}

/// Returns the GTIDs that this server is known to have executed as the holder of the current lease.
pub(crate) fn own_watermark<'a>(ctx: &Context<'a>) -> Option<&'a GtidSet> {
    let lease = &ctx.lease_node()?.record;
    (lease.name == ctx.me() && lease.epoch == ctx.topology()?.record.epoch).then_some(&lease.watermark)
}

/// Returns whether this process has committed a heartbeat without a GTID.
fn is_unlogged(ctx: &Context<'_>) -> bool {
    ctx.facts()
        .is_some_and(|facts| ctx.view.server.unlogged_in.as_ref() == Some(&facts.incarnation))
}

/// Describes why the primary's commits cannot be replicated, if so.
pub(crate) fn describe_primary(ctx: &Context<'_>) -> Option<Message> {
    if is_unlogged(ctx) {
        let text = "commits are not written to the binary log, so no replica receives them";
        let hint = "fix the cause in MySQL's error log, restart mysqld, then run 'mysql-ha-agent rejoin --clone' on \
                    each replica";
        return Some(Message::new(text).with_hint(hint));
    }

    if ctx.is_detached() {
        let text = "the GTID history was reset (RESET BINARY LOGS AND GTIDS), so no replica can acknowledge";
        let hint = "run 'mysql-ha-agent fence' here to fail over without loss, then 'rejoin --clone' and 'unfence'";
        return Some(Message::new(text).with_hint(hint));
    }

    None
}

/// Records a broken history on the primary. Its data is complete, so it keeps its role and the others are detached.
///
/// If it may not degrade and has committed nothing since, its replicas still have every acknowledged write. It is then
/// detached itself.
pub(crate) fn on_primary(ctx: &Context<'_>, history: &mut History, sync: &mut SyncState) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let unlogged = is_unlogged(ctx);
    if !(history.is_broken || unlogged || ctx.is_detached()) {
        return None;
    }
    let lossless = topology.record.is_lossless();
    let must_block = topology.record.durability.is_enforced() && ctx.view.config.degrade.times.is_none();
    // A late acknowledgement for the deleted log releases the first new commits, which no replica has.
    let has_committed = unlogged || !ctx.facts()?.executed.is_empty();
    if must_block && !has_committed {
        return detach_self(ctx, history);
    }
    let mut next = topology.record.clone();
    next.detach_all_but(ctx.me());
    (next.durability.degraded, next.durability.floor) = (lossless, GtidSet::new());
    if next == topology.record {
        history.is_broken = false;
        // Semi-sync cannot block a commit that is not logged.
        let why = describe_primary(ctx).filter(|_| lossless && ctx.view.config.degrade.times.is_none())?;
        let outcome = Outcome::wait(Role::Primary, Reason::Blocked, why.context("writes are disabled"));
        return Some(if ctx.writable() {
            outcome.act(Action::Fence(Reason::Blocked)).exclusive()
        } else {
            outcome
        });
    }
    (sync.degrade, sync.degraded_over) = (Counters::default(), Some(topology.version));
    let cause = if unlogged {
        "commits are no longer logged"
    } else {
        "the GTID history was reset or edited"
    };
    Some(record(
        ctx,
        Role::Primary,
        next,
        format!("{cause}; there is no failover until a replica is cloned again"),
    ))
}

/// Records that this server's history was changed manually.
pub(crate) fn detach_self(ctx: &Context<'_>, history: &mut History) -> Option<Outcome> {
    history.is_broken &= !ctx.is_detached();
    let mut next = ctx.topology().filter(|_| history.is_broken)?.record.clone();
    next.detached.insert(ctx.member()?.server_uuid.clone());
    let role = if ctx.may_write() { Role::Primary } else { Role::Replica };
    let text = "the GTID history was reset or edited; this server cannot vote or be promoted";
    Some(record(ctx, role, next, text.to_owned()))
}

fn record(ctx: &Context<'_>, role: Role, next: Topology, text: String) -> Outcome {
    let version = ctx.topology().map_or(0, |topology| topology.version);
    let ops = vec![
        incident(ctx, Reason::Diverged, ctx.me(), text.clone()),
        Op::set_topology(next, version),
    ];
    Outcome::wait(role, Reason::Diverged, text)
        .write(Purpose::Members, ops)
        .exclusive()
}

/// Leaves replication alone while this replica or the primary is detached. MySQL would skip reused GTIDs, or apply
/// transactions twice.
pub(crate) fn on_replica(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let primary = &ctx.other_primary()?.name;
    let request = ctx.view.server.rejoin.as_ref().filter(|request| !request.clone);
    let text = if topology.record.is_detached(primary) {
        format!("not replicating: the GTID history of {primary} was reset").into()
    } else if !ctx.is_detached() {
        return None;
    // The last step of a clone has no epoch. It gets here only if the `server_uuid` could not be changed.
    } else if request.is_some_and(|request| request.data_complete || request.epoch.is_none()) {
        let mut next = topology.record.clone();
        next.detached.remove(&ctx.member()?.server_uuid);
        next.discarded.remove(&ctx.member()?.server_uuid);
        let outcome = Outcome::wait(Role::Replica, Reason::Repointing, "the data is complete again");
        return Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]));
    } else {
        problems::describe_detached(ctx)
    };

    Some(match request {
        Some(request) => clone::finish(&request.operation, Reason::ReplicationBroken, text),
        None => Outcome::wait(Role::Replica, Reason::ReplicationBroken, text),
    })
}

/// Returns the detached server that an operator is promoting with `--allow-data-loss`. It is the only voter, because
/// GTIDs from different histories cannot be compared.
pub(crate) fn forced_target<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    let request = &policy::manual_promotion(ctx)?.record;
    (request.force && ctx.topology()?.record.is_detached(&request.to)).then_some(&request.to)
}

/// Returns the GTIDs to which the lease's watermark is cut after [`on_primary`] has discarded the old history.
pub(crate) fn watermark_limit(ctx: &Context<'_>) -> Option<GtidSet> {
    let durability = &ctx.topology()?.record.durability;
    (!durability.is_enforced() && durability.floor.is_empty() && ctx.writable())
        .then_some(ctx.facts()?.executed.clone())
}
