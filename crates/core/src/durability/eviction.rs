//! Evicts a sync set member whose agent is gone or whose server is stalled, by locking its dedicated replication
//! account.
//!
//! A dead host never confirms that it has stopped acknowledging, and a partitioned or suspended one may acknowledge the
//! next commit. While it stays in the sync set, an election needs its vote. The primary therefore locks all of the
//! member's accounts, kills its connections, and verifies that they are gone. The member then cannot acknowledge, even
//! if it resumes. Numbers below refer to `docs/internals/hazards.md`.
//!
//! - A lock does not end existing connections, and a killed connection reconnects (6). The order is: lock, kill,
//!   verify, wait for a heartbeat, record the removal.
//! - The member may use another account. Accounts are recorded before use (`record_accounts`,
//!   `accounts_are_recorded`), conditional on the version of `agents/<member>` (18). A member that is still listed as
//!   connected is not removed.
//! - Locking a shared account would cut off other replicas or our agent. A member with one stays in the sync set and is
//!   reported ([`dedicated_accounts`]).
//! - A crash could leave an untracked lock, so the intent is recorded first (`Durability::evicted`). Locks are not
//!   replicated. The record therefore survives role changes, and each server unlocks when it is next the primary.
//! - An evicted member could acknowledge to a new primary, so an eviction lasts for one epoch. The next claim puts it
//!   back in the sync set (`topology::claimed`), unless its agent confirms that it does not acknowledge.
//!   The new primary then repeats the eviction.
//! - An operator or a clone may have removed an earlier lock. A lock counts only if this process set it in this epoch
//!   and has not begun to undo it (`ActionResults::accounts`).
//! - Only the evicted member may have acknowledged a recent write (5). The others must acknowledge a heartbeat sent
//!   *after* its connections ended. That heartbeat's watermark becomes the floor.
//! - If the agent returns meanwhile, the member stays if it replicates, or else confirms its removal. It is then
//!   readmitted.
//! - A readmitted member must not acknowledge from outside the sync set. It is readmitted only if it is in the set, or
//!   confirms that it does not acknowledge. It resumes only after it is recorded.
//! - Readmission could race with removal. The removal checks a `topology` version in which the member is retiring,
//!   which rules out readmission. One executor runs both, and a server-side lock orders a dead process's statements.
//! - An account statement that waited for semi-sync would block all logins (16), so it is not written to the binlog.
//! - Recreating `topology` loses track of locks, including those on former primaries. A primary that sees a replica
//!   rejected searches for marked accounts and records them (`recover_locks`). Normal readmission follows.
//! - A clone can bring back a lock on a readmitted member. It is then unlocked again (`readmit`).
//! - Agents may be stopped deliberately during a pause, so no member is evicted then.

use std::collections::{BTreeMap, BTreeSet};

use super::members::{
    acknowledged_since, acknowledging_members, as_lossless_leader, as_lossless_primary, as_writable_primary,
    record_durability,
};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{policy, stalls};
use crate::message::incident;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, DurabilityMode, Role, Topology};
use crate::model::results::AccountChange;
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::retry;

/// The primary's progress in evicting members. It lasts for one term.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Evictions {
    /// Sync set members that do not confirm their removal, and since when.
    silent: BTreeMap<String, Moment>,
    eviction: Option<Eviction>,
    /// The epoch and start time of the search for evictions that `topology` does not record.
    lock_search: Option<(u64, Moment)>,
}

/// An eviction in progress. Steps completed in an earlier epoch do not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Eviction {
    pub(crate) member: String,
    pub(crate) epoch: u64,
    /// When locking the accounts was first requested, after the eviction was recorded.
    pub(crate) asked: Moment,
}

/// Returns a server's configured and current replication users, or `None` if one of them is unknown.
pub(crate) fn reported_users(agent: &AgentRecord) -> Option<BTreeSet<String>> {
    let channel_user = agent.server.as_ref()?.source.as_ref().map(|source| &source.user);
    let users: BTreeSet<String> = channel_user
        .into_iter()
        .chain([&agent.replication_user])
        .cloned()
        .collect();
    Some(users).filter(|users| !users.contains(""))
}

/// Returns true if our recorded accounts, if any, include both the configured user and the channel's.
pub(super) fn accounts_are_recorded(ctx: &Context<'_>, durability: &Durability) -> bool {
    let Some(entry) = durability.accounts.get(ctx.me()) else {
        return true;
    };
    let channel = ctx.channel();
    entry.contains(&ctx.view.config.replication_user) && channel.is_none_or(|channel| entry.contains(&channel.user))
}

/// Records a sync set member's accounts when its agent reports a change. The member does not acknowledge until then.
pub(crate) fn record_accounts(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = as_lossless_leader(ctx)?;
    let durability = &topology.record.durability;
    let (name, version, users) = durability.sync.iter().find_map(|name| {
        let agent = ctx
            .view
            .snapshot
            .agents
            .get(name)
            .filter(|agent| agent.record.server.is_some())?;
        let users = reported_users(&agent.record);
        (durability.accounts.get(name) != users.as_ref()).then_some((name, agent.version, users))
    })?;
    let mut next = durability.clone();
    let text = match users {
        Some(users) => {
            let text = format!("recording that {name} replicates as {}", quote_users(&users));
            next.accounts.insert(name.clone(), users);
            text
        }
        None => {
            next.accounts.remove(name);
            format!("recording that the replication account of {name} is unknown")
        }
    };
    let checks = vec![Op::Check(Path::Agent(name.clone()), version)];
    Some(record_durability(topology, next, checks, text))
}

fn quote_users<'a>(users: impl IntoIterator<Item = &'a String>) -> String {
    users
        .into_iter()
        .map(|user| format!("'{user}'"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns this member's replication users, provided that no other member uses them.
///
/// # Errors
/// An account is shared or unknown, so the member cannot be evicted.
pub(crate) fn dedicated_accounts<'a>(
    topology: &'a Topology,
    agents: &BTreeMap<String, Versioned<AgentRecord>>,
    name: &str,
) -> Result<&'a BTreeSet<String>, Message> {
    let durability = &topology.durability;
    let users = durability
        .accounts
        .get(name)
        .ok_or("the member's replication account was never recorded")?;
    let reported = |member: &str| agents.get(member).and_then(|agent| reported_users(&agent.record));
    let others: BTreeSet<&String> = topology
        .members
        .keys()
        .chain(agents.keys())
        .filter(|member| *member != name)
        .collect();
    let mut sharing = Vec::new();
    for other in others {
        let other_users: BTreeSet<String> = durability
            .accounts
            .get(other)
            .cloned()
            .into_iter()
            .chain(reported(other))
            .flatten()
            .collect();
        let configured = agents.get(other).map(|agent| &agent.record.replication_user);
        if durability.sync.contains(other) && other_users.is_empty() && configured.is_none() {
            return Err(format!("the replication account of {other} is unknown").into());
        }
        if other_users.iter().chain(configured).any(|user| users.contains(user)) {
            sharing.push(other.as_str());
        }
    }
    if sharing.is_empty() {
        return Ok(users);
    }

    let text = format!(
        "the replication account {} is shared with {}",
        quote_users(users),
        sharing.join(", ")
    );
    Err(text.into())
}

/// Returns whether a member has no agent, or is stalled and has been asked to stop acknowledging.
fn is_silent(ctx: &Context<'_>, durability: &Durability, name: &String) -> bool {
    ctx.agent(name)
        .is_none_or(|agent| stalls::is_stalled(agent) && durability.retiring.contains(name))
}

/// Returns a retiring member to evict, and its dedicated accounts. It must have been silent for a lease TTL, and
/// enough others must acknowledge.
fn member_to_evict<'a>(
    ctx: &Context<'a>,
    state: &mut Evictions,
    topology: &'a Topology,
) -> Option<(&'a String, &'a BTreeSet<String>)> {
    let (_, session_timeout) = ctx.connected()?;
    let durability = &topology.durability;
    let agents = &ctx.view.snapshot.agents;
    ctx.track(
        &mut state.silent,
        durability.sync.iter().filter(|name| is_silent(ctx, durability, name)),
    );
    if !durability.is_enforced() || policy::paused_lease(ctx) || ctx.view.snapshot.pause.present().is_some() {
        return None;
    }
    let silent_too_long = |name: &&String| {
        state
            .silent
            .get(*name)
            .is_some_and(|since| ctx.now.since(*since) > session_timeout)
    };
    let enough_without = |name: &&String| {
        durability.is_enough(
            acknowledging_members(ctx, durability)
                .filter(|other| other != name)
                .count(),
        )
    };
    let mut retiring = durability
        .retiring
        .iter()
        .filter(silent_too_long)
        .filter(enough_without);
    retiring.find_map(|name| Some((name, dedicated_accounts(topology, agents, name).ok()?)))
}

/// Evicts a member: records the intent, locks its accounts, awaits an acknowledged heartbeat, then shrinks the sync
/// set.
pub(crate) fn evict(ctx: &Context<'_>, state: &mut Evictions) -> Option<Outcome> {
    let topology = as_lossless_primary(ctx)?;
    let durability = &topology.record.durability;
    let Some((name, users)) = member_to_evict(ctx, state, &topology.record) else {
        state.eviction = None;
        return None;
    };
    if !durability.is_locked_at(name, ctx.me()) {
        let mut next = durability.clone();
        next.evicted
            .entry(name.clone())
            .or_default()
            .insert(ctx.me().to_owned());
        let text = format!("recording the eviction of {name} before locking its account");
        return Some(record_durability(topology, next, Vec::new(), text));
    }
    let epoch = topology.record.epoch;
    let begun = state
        .eviction
        .take()
        .filter(|begun| begun.member == *name && begun.epoch == epoch);
    let asked = begun.map_or(ctx.now, |begun| begun.asked);
    state.eviction = Some(Eviction {
        member: name.clone(),
        epoch,
        asked,
    });
    let action = MysqlAction::Evict {
        member: name.clone(),
        users: users.clone(),
    };
    let of_this_term = |change: &&AccountChange| change.action == action && change.begun >= asked;
    if let Some(change) = ctx.actions().accounts.as_ref().filter(of_this_term) {
        return remove_evicted(ctx, state, topology, name, users, change.ended);
    }
    let text = format!(
        "evicting {name}, which does not confirm its removal: locking account {} and closing its connections",
        quote_users(users)
    );
    Some(Outcome::wait(Role::Primary, Reason::Evicted, text).mysql(action))
}

/// Removes a member locked out at `since` from the sync set, once the others have acknowledged a later heartbeat.
fn remove_evicted(
    ctx: &Context<'_>,
    state: &mut Evictions,
    topology: &Versioned<Topology>,
    name: &str,
    users: &BTreeSet<String>,
    since: Moment,
) -> Option<Outcome> {
    let durability = &topology.record.durability;
    let (facts, read_at) = ctx.view.server.facts.as_ref()?;
    let uuid = &topology.record.members.get(name)?.server_uuid;
    // If it is still connected, it uses an unrecorded account.
    if facts
        .replicas
        .iter()
        .any(|connected| connected.eq_ignore_ascii_case(uuid))
    {
        state.eviction.take_if(|_| retry::EVICT_AGAIN.is_due(since, ctx.now));
        return None;
    }
    let watermark = acknowledged_since(ctx, since, durability.ack_count())?;
    // The heartbeat counts only if semi-sync was enforced throughout
    // (`docs/internals/hazards.md#9-semi-sync-fallback`).
    if *read_at <= since || !facts.semi_sync.waits_for(durability.ack_count()) {
        return None;
    }
    let mut next = durability.clone();
    next.sync.retain(|member| member != name);
    next.retiring.retain(|member| member != name);
    // Keep its accounts, because the next primary must evict it too.
    next.floor = watermark.clone();
    let text = format!(
        "{name} was evicted from the sync set: its replication account {} is locked on {} until that member is back",
        quote_users(users),
        ctx.me()
    );
    // Write the incident atomically with the record, since this rule repeats until the write succeeds.
    let incident_op = incident(ctx, Reason::Evicted, name, text.clone());
    Some(record_durability(topology, next, vec![incident_op], text))
}

/// Returns true if an evicted member may be readmitted: it counts in the sync set, or reports not acknowledging.
fn may_connect(ctx: &Context<'_>, topology: &Topology, name: &str) -> bool {
    // A member that left the cluster has already proven that.
    !topology.members.contains_key(name) || is_safe_to_readmit(ctx, &topology.durability, name)
}

/// Like `may_connect`, but does not exempt non-members. Absence from a recreated `topology` proves nothing.
fn is_safe_to_readmit(ctx: &Context<'_>, durability: &Durability, name: &str) -> bool {
    let Some(agent) = ctx.agent(name) else { return false };
    let confirmed_off = agent.server.as_ref().is_some_and(|server| !server.acknowledges);
    match durability.mode {
        DurabilityMode::Async => true, // commits do not wait
        _ if durability.sync.iter().any(|member| member == name) => durability.counts_on(name),
        _ => confirmed_off,
    }
}

/// Unlocks the accounts of a returning member that this server evicted in any epoch. Commits may be waiting for it, so
/// this runs right after writes are enabled. A read-only server rejects account statements.
pub(crate) fn readmit(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = as_writable_primary(ctx)?;
    let durability = &topology.record.durability;
    let locked_by_us = |(_, locked_on): &(&String, &BTreeSet<String>)| locked_on.contains(ctx.me());
    let mut evicted = durability.evicted.iter().filter(locked_by_us).map(|(name, _)| name);
    let name = evicted.find(|name| may_connect(ctx, &topology.record, name))?;
    let action = MysqlAction::Readmit { member: name.clone() };
    // Readmission clears this entry. If it is back, a clone brought the lock with it.
    let locked = ctx
        .actions()
        .locked
        .as_ref()
        .is_some_and(|locked| locked.members.contains(name));
    if locked
        || ctx
            .actions()
            .accounts
            .as_ref()
            .is_none_or(|change| change.action != action)
    {
        let text = format!("readmitting {name}: unlocking its replication account");
        return Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(action));
    }
    let mut next = durability.clone();
    next.evicted.entry(name.clone()).or_default().remove(ctx.me());
    next.evicted.retain(|_, locked_on| !locked_on.is_empty());
    Some(record_durability(
        topology,
        next,
        Vec::new(),
        format!("{name} was readmitted"),
    ))
}

/// Ends the delayed login of an evicted member whose agent is back. `STOP REPLICA` waits for that login, so the agent
/// could not disable semi-sync, which its readmission needs.
pub(crate) fn end_login_delays(ctx: &Context<'_>) -> Option<MysqlAction> {
    let topology = &as_writable_primary(ctx)?.record;
    let is_waiting = |agent: &AgentRecord| {
        let is_up = agent.server.as_ref().is_some_and(|server| server.healthy);
        let is_locked = topology.durability.is_locked_at(&agent.name, ctx.me());
        is_up && is_locked && is_refused(ctx, agent) && !may_connect(ctx, topology, &agent.name)
    };
    let is_due = ctx.attempts(MysqlKind::EndLoginDelays).is_due(retry::END_LOGIN_DELAYS);
    (is_due && ctx.others().any(is_waiting)).then_some(MysqlAction::EndLoginDelays)
}

/// Returns true if this agent's server is failing to replicate from ours.
fn is_refused(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(source) = agent.server.as_ref().and_then(|server| server.source.as_ref()) else {
        return false;
    };
    let own_uuid = ctx.facts().map(|facts| facts.server_uuid.as_str());
    let is_our_replica = source.address == ctx.view.config.address
        || (source.server_uuid.is_some() && source.server_uuid.as_deref() == own_uuid);
    is_our_replica && !source.io_running && source.error.is_some()
}

/// Records eviction locks that a recreated `topology` does not know about, so that normal readmission removes them.
///
/// The search runs only if a replica is rejected. Once per epoch is enough, since new locks are recorded first. A lock
/// is recorded only when readmission is safe, because a non-member would be readmitted immediately.
pub(crate) fn recover_locks(ctx: &Context<'_>, state: &mut Evictions) -> Option<Outcome> {
    let topology = as_writable_primary(ctx)?;
    let (durability, epoch) = (&topology.record.durability, topology.record.epoch);
    let refused = ctx.others().find(|agent| is_refused(ctx, agent))?;
    let current_search = state.lock_search.filter(|(searched_epoch, _)| *searched_epoch == epoch);
    let (_, since) = *state.lock_search.insert(current_search.unwrap_or((epoch, ctx.now)));
    let Some(locked) = ctx.actions().locked.as_ref().filter(|locked| locked.begun >= since) else {
        let text = format!(
            "{} cannot replicate; checking for accounts locked by an earlier eviction",
            refused.name
        );
        return Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::FindLocked));
    };
    let is_unrecorded =
        |name: &&String| !durability.is_locked_at(name, ctx.me()) && is_safe_to_readmit(ctx, durability, name);
    let name = locked.members.iter().find(is_unrecorded)?;
    let mut next = durability.clone();
    next.evicted
        .entry(name.clone())
        .or_default()
        .insert(ctx.me().to_owned());
    let text = format!("the account of {name} is locked by an unrecorded eviction; preparing to readmit it");
    Some(record_durability(topology, next, Vec::new(), text))
}

/// Describes evictions and eviction problems for the primary's status message.
pub(crate) fn describe(ctx: &Context<'_>) -> Option<Message> {
    let topology = as_writable_primary(ctx)?;
    let members = describe_members(&topology.record, &ctx.view.snapshot.agents);
    Message::merge(members.into_iter().map(|(name, message)| message.context(name)))
}

/// Returns a message for each member that is evicted or cannot be evicted, keyed by name.
pub(crate) fn describe_members(
    topology: &Topology,
    agents: &BTreeMap<String, Versioned<AgentRecord>>,
) -> BTreeMap<String, Message> {
    let durability = &topology.durability;
    // A lock on a former primary does not affect a member that has returned.
    let locked_on_primary = |locked_on: &BTreeSet<String>| {
        topology
            .primary
            .as_ref()
            .is_some_and(|primary| locked_on.contains(primary))
    };
    let is_evicted = |(name, locked_on): &(&String, &BTreeSet<String>)| {
        !durability.sync.contains(*name) && (locked_on_primary(locked_on) || !agents.contains_key(*name))
    };
    let locked = durability.evicted.iter().filter(is_evicted).map(|(name, locked_on)| {
        let locked_on = locked_on.iter().cloned().collect::<Vec<_>>().join(", ");
        let text =
            format!("evicted from the sync set: its replication account is locked on {locked_on} until it recovers");
        (name.clone(), Message::new(text))
    });
    let absent = |name: &&String| durability.has_sync_set() && !agents.contains_key(*name);
    let not_evictable = durability.retiring.iter().filter(absent).filter_map(|name| {
        let why = dedicated_accounts(topology, agents, name).err()?;
        let text = why
            .context("cannot be evicted from the sync set, so its missing vote may block a failover")
            .with_hint("give each host its own replication account (mysql.replication.user)");
        Some((name.clone(), text))
    });
    locked.chain(not_evictable).collect()
}
