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
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::retry;

/// The primary's progress in evicting members. It lasts for one term.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Evictions {
    /// Sync set members that do not confirm their removal, and since when.
    silent: BTreeMap<String, Moment>,
    eviction: Option<Eviction>,
    lock_search: Option<LockSearch>,
}

/// A search for accounts locked by evictions that `topology` does not record.
#[derive(Debug, Clone, Copy, PartialEq)]
struct LockSearch {
    epoch: u64,
    /// When the search was first requested.
    asked: Moment,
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
    let server = agent.server.as_ref()?;
    let mut users = BTreeSet::from([agent.replication_user.clone()]);
    if let Some(source) = &server.source {
        users.insert(source.user.clone());
    }

    if users.contains("") {
        return None;
    }
    Some(users)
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

    for name in &durability.sync {
        let Some(agent) = ctx.view.snapshot.agents.get(name) else {
            continue;
        };
        let users = reported_users(&agent.record);
        let is_recorded = durability.accounts.get(name) == users.as_ref();
        if agent.record.server.is_none() || is_recorded {
            continue;
        }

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

        let checks = vec![Op::Check(Path::Agent(name.clone()), agent.version)];
        return Some(record_durability(topology, next, checks, text));
    }
    None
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
    let Some(users) = durability.accounts.get(name) else {
        return Err("the member's replication account was never recorded".into());
    };

    let known_names = topology.members.keys().chain(agents.keys());
    let others: BTreeSet<&String> = known_names.filter(|other| *other != name).collect();
    let mut sharing = Vec::new();
    for other in others {
        // The other member may use any account that is recorded for it, or that its agent reports.
        let mut other_users = durability.accounts.get(other).cloned().unwrap_or_default();
        if let Some(agent) = agents.get(other) {
            other_users.insert(agent.record.replication_user.clone());
            other_users.extend(reported_users(&agent.record).unwrap_or_default());
        }

        if durability.sync.contains(other) && other_users.is_empty() {
            return Err(format!("the replication account of {other} is unknown").into());
        }
        if !other_users.is_disjoint(users) {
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
        let next = with_lock_recorded(durability, name, ctx.me());
        let text = format!("recording the eviction of {name} before locking its account");
        return Some(record_durability(topology, next, Vec::new(), text));
    }

    let epoch = topology.record.epoch;
    let asked = match &state.eviction {
        Some(eviction) if eviction.member == *name && eviction.epoch == epoch => eviction.asked,
        _ => ctx.now,
    };
    state.eviction = Some(Eviction {
        member: name.clone(),
        epoch,
        asked,
    });

    // Only a lock from this eviction counts, because an earlier one may have been removed.
    let lock = MysqlAction::Evict {
        member: name.clone(),
        users: users.clone(),
    };
    if let Some(last_change) = &ctx.actions().accounts
        && last_change.action == lock
        && last_change.begun >= asked
    {
        return remove_evicted(ctx, state, topology, name, users, last_change.ended);
    }

    let text = format!(
        "evicting {name}, which does not confirm its removal: locking account {} and closing its connections",
        quote_users(users)
    );
    Some(Outcome::wait(Role::Primary, Reason::Evicted, text).mysql(lock))
}

/// Updates which members are silent, and returns a retiring member to evict with its dedicated accounts. It must have
/// been silent for a lease TTL, and enough others must acknowledge.
fn member_to_evict<'a>(
    ctx: &Context<'a>,
    state: &mut Evictions,
    topology: &'a Topology,
) -> Option<(&'a String, &'a BTreeSet<String>)> {
    let (_, lease_ttl) = ctx.connected()?;
    let durability = &topology.durability;
    let silent = durability.sync.iter().filter(|name| is_silent(ctx, durability, name));
    ctx.track(&mut state.silent, silent);

    let is_paused = policy::paused_lease(ctx) || ctx.view.snapshot.has_pause_request();
    if !durability.is_enforced() || is_paused {
        return None;
    }

    for name in &durability.retiring {
        let Some(silent_since) = state.silent.get(name) else {
            continue;
        };
        let other_acknowledgers = acknowledging_members(ctx, durability).filter(|other| *other != name);

        if ctx.now.since(*silent_since) > lease_ttl
            && durability.is_enough(other_acknowledgers.count())
            && let Ok(users) = dedicated_accounts(topology, &ctx.view.snapshot.agents, name)
        {
            return Some((name, users));
        }
    }
    None
}

/// Returns whether a member has no agent, or is stalled and has been asked to stop acknowledging.
fn is_silent(ctx: &Context<'_>, durability: &Durability, name: &String) -> bool {
    ctx.agent(name)
        .is_none_or(|agent| stalls::is_stalled(agent) && durability.retiring.contains(name))
}

/// Returns `durability` with a record that the accounts of `member` are locked on `server`.
fn with_lock_recorded(durability: &Durability, member: &str, server: &str) -> Durability {
    let mut next = durability.clone();
    let locked_on = next.evicted.entry(member.to_owned()).or_default();
    locked_on.insert(server.to_owned());
    next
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

    // A member that is still connected uses an unrecorded account. Start the eviction again after a delay.
    let is_connected = facts.replicas.iter().any(|replica| replica.eq_ignore_ascii_case(uuid));
    if is_connected {
        if retry::EVICT_AGAIN.is_due(since, ctx.now) {
            state.eviction = None;
        }
        return None;
    }

    // The heartbeat counts only if semi-sync was enforced throughout
    // (`docs/internals/hazards.md#9-semi-sync-fallback`).
    if *read_at <= since || !facts.semi_sync.waits_for(durability.ack_count()) {
        return None;
    }
    let watermark = acknowledged_since(ctx, since, durability.ack_count())?;

    // The member's accounts stay recorded, because the next primary must evict it too.
    let mut next = durability.clone();
    next.sync.retain(|member| member != name);
    next.retiring.retain(|member| member != name);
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

/// Returns whether a member's agent is back, and unlocking it cannot let it acknowledge from outside the sync set.
/// Unlike [`may_connect`], this does not exempt non-members: absence from a recreated `topology` proves nothing.
fn is_safe_to_readmit(ctx: &Context<'_>, durability: &Durability, name: &str) -> bool {
    let Some(agent) = ctx.agent(name) else { return false };

    // No commit waits for an acknowledgement.
    if durability.mode == DurabilityMode::Async {
        return true;
    }

    if durability.sync.iter().any(|member| member == name) {
        return durability.counts_on(name);
    }
    agent.server.as_ref().is_some_and(|server| !server.acknowledges)
}

/// Unlocks the accounts of a returning member that this server evicted in any epoch. Commits may be waiting for it, so
/// this runs right after writes are enabled. A read-only server rejects account statements.
pub(crate) fn readmit(ctx: &Context<'_>) -> Option<Outcome> {
    let topology = as_writable_primary(ctx)?;
    let durability = &topology.record.durability;
    let (name, _) = durability
        .evicted
        .iter()
        .find(|(name, locked_on)| locked_on.contains(ctx.me()) && may_connect(ctx, &topology.record, name))?;

    let results = ctx.actions();
    let unlock = MysqlAction::Readmit { member: name.clone() };
    let has_unlocked = results.accounts.as_ref().is_some_and(|change| change.action == unlock);
    // Unlocking removes the member from `locked`. If it is listed again, a clone has brought the lock back.
    let is_found_locked = results
        .locked
        .as_ref()
        .is_some_and(|locked| locked.members.contains(name));
    if !has_unlocked || is_found_locked {
        let text = format!("readmitting {name}: unlocking its replication account");
        return Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(unlock));
    }

    let mut next = durability.clone();
    next.evicted.entry(name.clone()).or_default().remove(ctx.me());
    next.evicted.retain(|_, locked_on| !locked_on.is_empty());

    let text = format!("{name} was readmitted");
    Some(record_durability(topology, next, Vec::new(), text))
}

/// Ends the delayed login of an evicted member whose agent is back. `STOP REPLICA` waits for that login, so the agent
/// could not disable semi-sync, which its readmission needs.
pub(crate) fn end_login_delays(ctx: &Context<'_>) -> Option<MysqlAction> {
    let topology = &as_writable_primary(ctx)?.record;
    if !ctx.attempts(MysqlKind::EndLoginDelays).is_due(retry::END_LOGIN_DELAYS) {
        return None;
    }

    for agent in ctx.others() {
        let is_up = agent.server.as_ref().is_some_and(|server| server.healthy);
        let is_locked = topology.durability.is_locked_at(&agent.name, ctx.me());
        if is_up && is_locked && is_refused(ctx, agent) && !may_connect(ctx, topology, &agent.name) {
            return Some(MysqlAction::EndLoginDelays);
        }
    }
    None
}

/// Returns true if this agent's server is failing to replicate from ours.
fn is_refused(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(source) = agent.server.as_ref().and_then(|server| server.source.as_ref()) else {
        return false;
    };

    let has_our_address = source.address == ctx.view.config.address;
    let has_our_uuid = ctx
        .facts()
        .is_some_and(|facts| source.server_uuid.as_ref() == Some(&facts.server_uuid));
    (has_our_address || has_our_uuid) && !source.io_running && source.error.is_some()
}

/// Records eviction locks that a recreated `topology` does not know about, so that normal readmission removes them.
///
/// The search runs only if a replica is rejected. Once per epoch is enough, since new locks are recorded first. A lock
/// is recorded only when readmission is safe, because a non-member would be readmitted immediately.
pub(crate) fn recover_locks(ctx: &Context<'_>, state: &mut Evictions) -> Option<Outcome> {
    let topology = as_writable_primary(ctx)?;
    let durability = &topology.record.durability;
    let refused = ctx.others().find(|agent| is_refused(ctx, agent))?;

    let epoch = topology.record.epoch;
    let search = match state.lock_search {
        Some(search) if search.epoch == epoch => search,
        _ => LockSearch { epoch, asked: ctx.now },
    };
    state.lock_search = Some(search);

    let last_result = ctx.actions().locked.as_ref();
    let Some(locked) = last_result.filter(|result| result.begun >= search.asked) else {
        let text = format!(
            "{} cannot replicate; checking for accounts locked by an earlier eviction",
            refused.name
        );
        return Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::FindLocked));
    };

    let mut unrecorded = locked
        .members
        .iter()
        .filter(|name| !durability.is_locked_at(name, ctx.me()));
    let name = unrecorded.find(|name| is_safe_to_readmit(ctx, durability, name))?;

    let next = with_lock_recorded(durability, name, ctx.me());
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
    let primary = topology.primary.as_ref();
    let mut messages = BTreeMap::new();

    for (name, locked_on) in &durability.evicted {
        // A lock on a former primary does not affect a member that has returned.
        let is_locked_on_primary = primary.is_some_and(|primary| locked_on.contains(primary));
        let has_returned = agents.contains_key(name) && !is_locked_on_primary;
        if durability.sync.contains(name) || has_returned {
            continue;
        }

        let locked_on = locked_on.iter().cloned().collect::<Vec<_>>().join(", ");
        let text =
            format!("evicted from the sync set: its replication account is locked on {locked_on} until it recovers");
        messages.insert(name.clone(), Message::new(text));
    }

    for name in &durability.retiring {
        let needs_eviction = durability.has_sync_set() && !agents.contains_key(name);
        if needs_eviction && let Err(why) = dedicated_accounts(topology, agents, name) {
            let message = why
                .context("cannot be evicted from the sync set, so its missing vote may block a failover")
                .with_hint("give each host its own replication account (mysql.replication.user)");
            messages.insert(name.clone(), message);
        }
    }
    messages
}
