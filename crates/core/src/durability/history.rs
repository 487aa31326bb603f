//! Keeps apart servers whose GTIDs no longer describe the same data
//! (`docs/internals/hazards.md#28-broken-gtid-history`).
//!
//! Replication, elections and every comparison assume that a GTID names one transaction, and that every commit has one.
//! That ends when a running server's `gtid_executed` shrinks, when a replica gains a GTID of the primary without
//! receiving it, when a commit gains no GTID, or when the primary gains GTIDs without logging them, as from a dump. No
//! later reading can show any of these, so `topology.detached` records the servers that differ from the authoritative
//! copy.

use std::time::Duration;

use super::counters::Counters;
use super::state::SyncState;
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::eligibility::problems;
use crate::message::incident;
use crate::model::action::{Action, Op, Purpose};
use crate::model::facts::{ServerFacts, has_data_conflict};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Bypass, Conflict, Role, Topology};
use crate::model::time::{Moment, Wall};
use crate::recovery::clone;
use crate::verification::{conflicts, unverified};

/// How long a former primary still reports signs of unlogged writes. Its last check comes after the role change.
const REPORT_AFTER_TERM: Duration = Duration::from_secs(30);

/// Watches `gtid_executed` within one mysqld process. A shorter history after a restart comes with older data.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct History {
    /// What the next reading is compared with. `None` before the first reading, and while resets are expected.
    baseline: Option<Baseline>,
    /// The retrieved set at that time. Empty unless the server was an attached replica.
    retrieved: GtidSet,
    /// The primary's GTIDs that were new then, and not in the retrieved set. That set is read first, so they may be in
    /// the next one.
    unexplained: GtidSet,
    /// Whether the server was writable then.
    was_writable: bool,
    /// A dump that was loaded into this primary. It is tracked until every member has reported its GTIDs.
    loaded: Option<LoadedDump>,
    /// This server's current term as the primary, or one that ended within [`REPORT_AFTER_TERM`].
    primary_term: Option<PrimaryTerm>,
    /// The history was changed manually, and `topology` does not show that yet.
    is_broken: bool,
    /// Whether the last `topology` detached this server. Deleting that record must not end it.
    was_detached: bool,
}

/// The GTIDs that a mysqld process is known to have executed.
#[derive(Debug, Clone, PartialEq)]
struct Baseline {
    incarnation: String,
    executed: GtidSet,
    observed_at: Moment,
}

/// GTIDs that the primary has gained without logging them.
#[derive(Debug, Clone, Default, PartialEq)]
struct LoadedDump {
    gtids: GtidSet,
    /// When the latest of them appeared.
    at: Wall,
}

#[derive(Debug, Clone, PartialEq)]
struct PrimaryTerm {
    /// When this server became the primary.
    since: Wall,
    /// When it was last seen in that role.
    last_seen: Moment,
}

impl History {
    /// Compares the latest reading with the previous one, and notes whether the GTID history was changed in between.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if self.was_detached && ctx.topology().is_none() {
            self.is_broken = true;
        }
        self.was_detached = ctx.is_detached();
        self.track_term(ctx);

        // Resets are part of a clone, of a restore, and of setting up a server that is not a member yet.
        if is_replacing_data(ctx) {
            self.is_broken = false;
            self.baseline = None;
            return;
        }
        let facts = match ctx.facts() {
            Some(facts) if ctx.member().is_some() => facts,
            _ => {
                self.baseline = None;
                return;
            }
        };

        // Overlapping readings can arrive out of order.
        if let Some(baseline) = &self.baseline
            && ctx.facts_at() <= Some(baseline.observed_at)
        {
            return;
        }

        self.compare_and_advance(ctx, facts);
        self.is_broken |= has_forgotten_gtids(ctx);
    }

    /// Keeps the next reading from being compared with earlier ones, because the agent itself is resetting the GTIDs.
    pub(crate) fn expect_reset(&mut self) {
        self.baseline = None;
    }

    /// Checks a new reading against the baseline, and then makes it the baseline.
    ///
    /// Sets `is_broken` if GTIDs have vanished, or if a replica has gained the primary's GTIDs without receiving them.
    /// A dump that was loaded into the primary sets it only if another member lacks the dump's GTIDs.
    fn compare_and_advance(&mut self, ctx: &Context<'_>, facts: &ServerFacts) {
        let primary_uuid = replicated_primary_uuid(ctx, facts);
        let retrieved = match &facts.channel {
            Some(channel) if primary_uuid.is_some() => channel.retrieved.clone(),
            _ => GtidSet::new(),
        };
        let previously_unexplained = std::mem::take(&mut self.unexplained);
        let mut newly_loaded = GtidSet::new();

        // Only readings of the same mysqld process can be compared.
        if let Some(baseline) = &self.baseline
            && baseline.incarnation == facts.incarnation
            && !ctx.started_after(baseline.observed_at)
        {
            let has_lost_gtids = !facts.executed.contains(&baseline.executed);
            self.is_broken |= has_lost_gtids;

            if self.was_writable {
                newly_loaded = unlogged_gain(ctx, &baseline.executed);
            }

            // Discarding the relay logs empties the retrieved set, which then proves nothing.
            let has_kept_relay_logs = !self.retrieved.is_empty() && retrieved.contains(&self.retrieved);
            if has_kept_relay_logs && let Some(primary_uuid) = primary_uuid {
                let has_gained_without_receiving = !retrieved.contains(&previously_unexplained);
                self.is_broken |= has_gained_without_receiving;

                // The retrieved set is read first, so these may have arrived just after it. The next reading decides.
                let gained = facts.executed.of_server(primary_uuid).subtract(&baseline.executed);
                self.unexplained = gained.subtract(&retrieved);
            }
        }

        // A primary's first baseline includes the lease's watermark, which shows a reset even if no agent was running.
        let mut executed = facts.executed.clone();
        if self.baseline.is_none()
            && ctx.writable()
            && let Some(watermark) = own_watermark(ctx)
            && !watermark.is_empty()
        {
            newly_loaded = unlogged_gain(ctx, watermark);
            executed = watermark.union(&executed);
        }
        self.check_loaded(ctx, &newly_loaded);

        self.retrieved = retrieved;
        self.was_writable = ctx.writable() && ctx.may_write();
        self.baseline = Some(Baseline {
            incarnation: facts.incarnation.clone(),
            executed,
            observed_at: ctx.now,
        });
    }

    /// Records this server's term while it is the primary, and forgets the term some time after it has ended.
    fn track_term(&mut self, ctx: &Context<'_>) {
        if let Some(topology) = ctx.topology()
            && topology.record.writer().is_some_and(|name| name == ctx.me())
        {
            self.primary_term = Some(PrimaryTerm {
                since: topology.record.since.clone(),
                last_seen: ctx.now,
            });
        }

        let Some(term) = &self.primary_term else { return };
        if ctx.now.since(term.last_seen) > REPORT_AFTER_TERM || is_replacing_data(ctx) {
            self.primary_term = None;
        }
    }

    /// Marks the history as broken if a member lacks the GTIDs of a dump that was loaded into this primary. The
    /// operator may have loaded it into all members, so the check is repeated while one of them has no report.
    fn check_loaded(&mut self, ctx: &Context<'_>, newly_loaded: &GtidSet) {
        let mut dump = self.loaded.take().unwrap_or_default();
        if !newly_loaded.is_empty() {
            dump.gtids = dump.gtids.union(newly_loaded);
            dump.at = ctx.view.wall.clone();
        }

        let Some(topology) = ctx.topology() else { return };
        if dump.gtids.is_empty() || ctx.last_writer() != Some(ctx.me()) {
            return;
        }

        let mut awaits_report = false;
        for name in topology.record.members.keys() {
            if name == ctx.me() || topology.record.is_detached(name) {
                continue;
            }

            match ctx.server_of(name) {
                Some(server) if server.executed.contains(&dump.gtids) => {}
                Some(_) => {
                    self.is_broken = true;
                    return;
                }
                None => awaits_report = true,
            }
        }

        if awaits_report {
            self.loaded = Some(dump);
        }
    }
}

/// Returns whether the local server's data dates from before the cluster became a standby and reset its GTIDs.
fn has_forgotten_gtids(ctx: &Context<'_>) -> bool {
    let Some(facts) = ctx.facts() else { return false };
    let Some(topology) = ctx.topology() else { return false };
    let Some(forgotten) = &topology.record.forgotten else {
        return false;
    };

    // Until the cluster has moved on, such GTIDs are errant like any others.
    let has_moved_on = !forgotten.before.contains(&topology.record.durability.floor);
    has_moved_on && !ctx.writable() && forgotten.are_in(&facts.executed)
}

/// Returns whether a clone or a restore is replacing the local server's data.
fn is_replacing_data(ctx: &Context<'_>) -> bool {
    ctx.view.server.clone_record.is_some() || ctx.is_restoring()
}

/// Returns the UUID of the primary whose transactions can reach the local server only through its replication channel.
/// `None` if no such primary is known, or if the local server is detached or has other channels.
fn replicated_primary_uuid<'a>(ctx: &Context<'a>, facts: &ServerFacts) -> Option<&'a str> {
    if !facts.channels.is_empty() || ctx.is_detached() {
        return None;
    }

    // A standby's transactions all come from the source.
    if ctx.standby().is_some() {
        let source = ctx.view.server.remote.head.as_ref()?;
        return Some(&source.server_uuid);
    }
    Some(&ctx.other_primary()?.server_uuid)
}

/// Returns the other servers' GTIDs that the primary has gained beyond `executed_before`, and that are not in its
/// binary logs. No replica can receive them.
fn unlogged_gain(ctx: &Context<'_>, executed_before: &GtidSet) -> GtidSet {
    let Some(facts) = ctx.facts() else {
        return GtidSet::new();
    };
    let Some(topology) = ctx.topology() else {
        return GtidSet::new();
    };

    let not_in_logs = facts.purged.of_others(&facts.server_uuid);
    not_in_logs
        .subtract(executed_before)
        .subtract(&topology.record.durability.floor)
}

/// Returns `topology` with the latest sign of an unlogged write on this primary or former primary recorded. `None` if
/// there is nothing new to record.
pub(crate) fn unlogged_writes(ctx: &Context<'_>, history: &History, topology: &Topology) -> Option<Topology> {
    let loaded_at = history.loaded.as_ref().map(|dump| &dump.at);
    let written_at = ctx.view.server.unlogged_write_at.as_ref();
    let latest_sign = written_at.max(loaded_at)?;

    // Unlogged statements from before the term are a usual part of setting up a server.
    let term = history.primary_term.as_ref()?;
    if *latest_sign < term.since || topology.writer().is_none() {
        return None;
    }
    unverified::after_unlogged_write(topology, ctx.me(), latest_sign)
}

/// Returns `topology` with this server's latest data conflict recorded. `None` if there is nothing new to record, or if
/// a role change is under way, whose votes a write would invalidate.
pub(crate) fn data_conflict(ctx: &Context<'_>, topology: &Topology) -> Option<Topology> {
    let is_recorded_server = ctx.member()?.server_uuid == ctx.facts()?.server_uuid;
    if topology.primary.is_none() || !is_recorded_server {
        return None;
    }

    if let Some(logged) = &ctx.view.server.conflict
        && let Some(next) = conflicts::recorded(topology, ctx.me(), logged)
    {
        return Some(next);
    }

    // MySQL's error log may be filtered, or lie outside `performance_schema`.
    if !has_data_conflict(ctx.channel()?) || conflicts::of(topology, ctx.me()).is_some() {
        return None;
    }
    let current = Conflict {
        at: ctx.view.wall.clone(),
        ..Conflict::default()
    };
    conflicts::recorded(topology, ctx.me(), &current)
}

/// Returns the GTIDs that this server is known to have executed as the holder of the current lease. `None` if it is not
/// the holder.
pub(crate) fn own_watermark<'a>(ctx: &Context<'a>) -> Option<&'a GtidSet> {
    let lease = &ctx.lease_node()?.record;
    let topology = &ctx.topology()?.record;
    if lease.name != ctx.me() || lease.epoch != topology.epoch {
        return None;
    }
    Some(&lease.watermark)
}

/// Returns whether the running mysqld has committed a heartbeat without a GTID.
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
        let hint = format!(
            "run 'mysql-ha-agent fence' on {} to fail over without loss, then 'rejoin --clone' and 'unfence' there",
            ctx.me()
        );
        return Some(Message::new(text).with_hint(hint));
    }

    None
}

/// Records a broken history on the primary. Its data is complete, so it keeps its role and the others are detached.
///
/// If it may not degrade and has committed nothing since, its replicas still have every acknowledged write. It is then
/// detached itself.
pub(crate) fn on_primary(
    ctx: &Context<'_>,
    history: &mut History,
    sync: &mut SyncState,
    acks: &mut Counters,
) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let unlogged = is_unlogged(ctx);
    let is_intact = !history.is_broken && !unlogged && !ctx.is_detached();
    if is_intact {
        return None;
    }

    // A late acknowledgement for the deleted log releases the first new commits, which no replica has.
    let has_committed = unlogged || !ctx.facts()?.executed.is_empty();
    let may_degrade = ctx.view.config.degrade.times.is_some();
    let commits_must_wait = topology.record.durability.requires_acks() && !may_degrade;
    if commits_must_wait && !has_committed {
        return detach_self(ctx, history);
    }

    let is_lossless = topology.record.is_lossless();
    let mut next = topology.record.clone();
    next.detach_all_but(ctx.me());
    next.durability.degraded = is_lossless;
    next.durability.bypass = commits_must_wait.then_some(Bypass::BrokenHistory);
    next.durability.floor = GtidSet::new();
    next.forgotten = None;

    let is_recorded = next == topology.record;
    if is_recorded {
        history.is_broken = false;
        if commits_must_wait {
            return block_unreplicated_commits(ctx);
        }
        return None;
    }

    acks.fail(ctx.now);
    sync.degraded_over = Some(topology.version);

    let cause = if unlogged {
        "commits are no longer logged"
    } else {
        "the GTID history was reset or edited"
    };
    let text = format!("{cause}; there is no failover until a replica is cloned again");
    Some(record(ctx, Role::Primary, next, text))
}

/// Keeps the primary fenced while its commits cannot be replicated, because semi-sync cannot block a commit that is not
/// logged. `None` if they can be.
fn block_unreplicated_commits(ctx: &Context<'_>) -> Option<Outcome> {
    let why = describe_primary(ctx)?;
    let outcome = Outcome::wait(Role::Primary, Reason::Blocked, why.context("writes are disabled"));
    if ctx.writable() {
        return Some(outcome.act(Action::Fence(Reason::Blocked)).exclusive());
    }
    Some(outcome)
}

/// Detaches this server in `topology` if its history was changed manually. `None` if there is nothing to record.
pub(crate) fn detach_self(ctx: &Context<'_>, history: &mut History) -> Option<Outcome> {
    // The flag is needed only until `topology` shows the change.
    if ctx.is_detached() {
        history.is_broken = false;
    }
    if !history.is_broken {
        return None;
    }

    let mut next = ctx.topology()?.record.clone();
    next.detached.insert(ctx.member()?.server_uuid.clone());

    let role = if ctx.may_write() { Role::Primary } else { Role::Replica };
    let text = "the GTID history was reset or edited; this server cannot vote or be promoted";
    Some(record(ctx, role, next, text.to_owned()))
}

/// Writes the `next` topology and an incident about the broken history in one transaction.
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
/// transactions twice. A `rejoin` without a clone fails meanwhile, unless it shows that this replica's data is
/// complete.
pub(crate) fn on_replica(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let primary = &ctx.other_primary()?.name;
    let rejoin = ctx.view.server.rejoin.as_ref().filter(|request| !request.clone);
    let refuse = |why: Message| match rejoin {
        Some(request) => clone::finish(&request.operation, Reason::ReplicationBroken, why),
        None => Outcome::wait(Role::Replica, Reason::ReplicationBroken, why),
    };

    if topology.record.is_detached(primary) {
        let why = format!("not replicating: the GTID history of {primary} was reset");
        return Some(refuse(why.into()));
    }
    if has_forgotten_gtids(ctx) {
        let why = Message::new(
            "not replicating: this data is older than 'standby follow --keep-data', which has reset the GTIDs",
        );
        let hint = format!("run 'mysql-ha-agent rejoin --clone' on {}", ctx.me());
        return Some(refuse(why.with_hint(hint)));
    }
    if !ctx.is_detached() {
        return None;
    }

    // The request that ends a clone has no epoch. It gets here only if the `server_uuid` could not be changed.
    let data_is_complete = rejoin.is_some_and(|request| request.data_complete || request.epoch.is_none());
    if !data_is_complete {
        return Some(refuse(problems::describe_detached(ctx)));
    }

    let uuid = &ctx.member()?.server_uuid;
    let mut next = topology.record.clone();
    next.detached.remove(uuid);
    next.discarded.remove(uuid);

    let outcome = Outcome::wait(Role::Replica, Reason::Repointing, "the data is complete again");
    Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]))
}

/// Returns the detached server that an operator is promoting with `--allow-data-loss`. It is the only voter, because
/// GTIDs from different histories cannot be compared.
pub(crate) fn forced_target<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    let request = &policy::manual_promotion(ctx)?.record;
    let topology = &ctx.topology()?.record;
    if !request.force || !topology.is_detached(&request.to) {
        return None;
    }
    Some(&request.to)
}

/// Returns the GTIDs to which the lease's watermark is cut after [`on_primary`] has discarded the old history. `None`
/// leaves the watermark as it is.
pub(crate) fn watermark_limit(ctx: &Context<'_>) -> Option<GtidSet> {
    let durability = &ctx.topology()?.record.durability;
    let history_is_discarded = !durability.is_enforced() && durability.floor.is_empty();
    if !history_is_discarded || !ctx.writable() {
        return None;
    }
    Some(ctx.facts()?.executed.clone())
}
