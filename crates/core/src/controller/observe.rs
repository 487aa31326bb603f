//! `failover.mode: observe`: evaluates the rules normally, but reports the actions instead of executing them.
//!
//! If all agents observe, there is no `topology`. The observer then simulates adoption from the agents' records, so
//! that it can report how it would react to losing the primary. It only ever shows the first step, because that step is
//! never executed.
//!
//! In a cluster with mixed modes, an observer uses the real `topology`. It holds no lease or lock, but its server is a
//! member if it replicates from the primary. If an operator has enabled semi-sync there, the server joins the sync set
//! but never stops its IO thread or votes. In `lossless` mode with an ack count of 1, that blocks automatic failover.
//! Use this mode on all agents or on none.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::Context;
use crate::decision::Decision;
use crate::durability::eviction;
use crate::model::action::{Action, AwaitedHook, MysqlAction};
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, Lease, Master, Member, MemberState, Topology};
use crate::model::snapshot::{Node, Session, Versioned};
use crate::model::time::{Moment, milliseconds};
use crate::model::view::{LocalLease, View};
use crate::records::ownership::master_of;
use crate::records::topology;

/// The owner of a simulated znode that does not belong to our session.
const NO_SESSION: i64 = 0;

/// The TTL of the simulated lease, as a multiple of `fencing.budget`.
const FENCING_BUDGETS_PER_TTL: u32 = 4;

/// Strips a decision of everything that has an effect.
pub(super) fn report_only(mut decision: Decision) -> Decision {
    let actions: Vec<String> = decision
        .outcome
        .actions
        .drain(..)
        .map(|action| describe(&action))
        .collect();
    let summary = if actions.is_empty() {
        "nothing".to_owned()
    } else {
        actions.join(", ")
    };

    let prefix = format!("observe mode; would do: {summary}; decision");
    decision.outcome.detail = decision.outcome.detail.context(prefix);

    // No action runs, so there is no result to poll for.
    decision.outcome.urgent = false;
    Decision {
        heartbeat_write: false,
        commit_delay: Duration::ZERO,
        want_writes_enabled: false,
        may_acknowledge: false,
        pause: None,
        failsafe_window: None,
        acknowledged_until: None,
        epoch: 0,
        ..decision
    }
}

/// Describes an action for the "would do" list.
fn describe(action: &Action) -> String {
    match action {
        Action::Fence(_) => "make this server read-only".to_owned(),
        Action::Mysql(MysqlAction::Replicate { address, via, .. }) => {
            format!("replicate from {}", via.as_ref().unwrap_or(address))
        }
        Action::Mysql(action) => action.kind().name().to_owned(),
        Action::Write(write) => write.purpose.name().to_owned(),
        Action::Rejoined(_) => "finish the rejoin".to_owned(),
        Action::RunHook(AwaitedHook::PrePromote(_)) => "run hooks.pre_promote".to_owned(),
        Action::RunHook(AwaitedHook::PreDemote(_)) => "run hooks.pre_demote".to_owned(),
        Action::RunHook(AwaitedHook::SwitchoverAborted(_)) => "run hooks.switchover_aborted".to_owned(),
        Action::StartUnit => "start mysqld's systemd unit".to_owned(),
        Action::Refuse(_) => "exit with code 5".to_owned(),
    }
}

/// Returns the view as it would be after adoption, or `None` if `topology` exists or there is nothing to adopt.
/// `simulated` keeps the simulated topology between steps.
pub(super) fn simulated_view(simulated: &mut Option<Topology>, view: &View, now: Moment) -> Option<View> {
    let ctx = Context { view, now };
    if ctx.connected().is_none() || view.snapshot.topology != Node::Absent {
        return None;
    }

    let mut next = view.clone();
    simulate_super_read_only(&mut next);

    // Rebuild each time, because some agents report late.
    if let Some(topology) = adopted(&next, simulated.as_ref()) {
        *simulated = Some(topology);
    }
    let mut topology = simulated.clone()?;
    let primary = topology.primary.clone()?;

    // Assume that the accounts are recorded. Otherwise recording them would be the only action ever reported.
    topology.durability.accounts = agents(&next)
        .filter(|agent| agent.name != primary)
        .filter_map(|agent| eviction::reported_users(agent).map(|users| (agent.name.clone(), users)))
        .collect();

    // A failed primary's agent may still be running, so check the health that it reports.
    let is_primary_healthy = ctx.server_of(&primary).is_some_and(|server| server.healthy);
    if is_primary_healthy || primary == ctx.me() {
        let member = topology.members.get(&primary)?;
        simulate_lease_holder(&mut next, &primary, member, topology.epoch, now);
    } else {
        topology.primary = None;
        topology.reason = Reason::MysqlDown;
    }

    next.snapshot.topology = Node::Present(versioned(topology, NO_SESSION, now));
    Some(next)
}

fn agents(view: &View) -> impl Iterator<Item = &AgentRecord> {
    view.snapshot.agents.values().map(|node| &node.record)
}

/// Pretends that the replicas with only `read_only` have `super_read_only` too, because adoption would set it.
fn simulate_super_read_only(view: &mut View) {
    for agent in view.snapshot.agents.values_mut() {
        if let Some(server) = &mut agent.record.server
            && server.read_only
            && server.source.is_some()
        {
            server.writable = false;
        }
    }

    if let Some((facts, _)) = &mut view.server.facts
        && facts.read_only
        && facts.channel.is_some()
    {
        facts.super_read_only = true;
    }
}

/// Pretends that the member `name` holds `master`, and has just renewed the lease.
fn simulate_lease_holder(view: &mut View, name: &str, member: &Member, epoch: u64, now: Moment) {
    let is_local = name == view.config.name;
    let owner = match view.snapshot.session {
        Session::Connected { id, .. } if is_local => id,
        _ => NO_SESSION,
    };
    let master = Master {
        name: name.to_owned(),
        address: member.address.clone(),
        ..master_of(&view.config, epoch, member.server_uuid.clone())
    };
    view.snapshot.master = Node::Present(versioned(master, owner, now));

    let ttl = view.config.fencing_budget * FENCING_BUDGETS_PER_TTL;
    view.snapshot.lease = Node::Present(versioned(just_renewed(name, epoch, ttl), NO_SESSION, now));

    let local_lease = LocalLease {
        epoch,
        until: now + view.config.cooldown.max(ttl),
        writes_enabled: true,
        inherited: false,
        failsafe_window: Duration::ZERO,
    };
    view.lease = is_local.then_some(local_lease);
}

/// Returns a simulated lease. Without one, the primary would count as lost a second after startup.
fn just_renewed(name: &str, epoch: u64, ttl: Duration) -> Lease {
    Lease {
        name: name.to_owned(),
        epoch,
        sequence: 0,
        ttl_ms: milliseconds(ttl),
        failsafe_window_ms: 0,
        overdue_ms: 0,
        writes_enabled: true,
        watermark: GtidSet::new(),
        mysql_version: String::new(),
        released: false,
        paused: None,
        sent: None,
    }
}

/// Returns a simulated znode that was first seen `now`, and that belongs to the session `owner`.
fn versioned<T>(record: T, owner: i64, now: Moment) -> Versioned<T> {
    Versioned {
        record,
        version: 0,
        owner,
        created: 0,
        first_seen: now,
    }
}

/// Returns the first `topology` as the agent of the writable server would write it. Returns `None` unless exactly one
/// server is writable, and it has a replica. `previous` is the topology that was last simulated.
fn adopted(view: &View, previous: Option<&Topology>) -> Option<Topology> {
    let writable: Vec<&AgentRecord> = agents(view)
        .filter(|agent| agent.server.as_ref().is_some_and(|server| server.writable))
        .collect();
    let [primary] = writable[..] else {
        return None;
    };

    let mut members = BTreeMap::new();
    let epoch = match previous {
        Some(previous) if previous.primary.as_ref() == Some(&primary.name) => {
            // Members stay after their agent disappears.
            members = previous.members.clone();
            previous.epoch
        }
        Some(previous) => previous.epoch + 1,
        None => 1,
    };
    for agent in agents(view) {
        if let Some(member) = adopted_member(view, agent, primary) {
            members.insert(agent.name.clone(), member);
        }
    }

    // As in a real adoption, a primary needs at least one replica.
    let has_replica = members.values().any(|member| member.state == MemberState::Read);
    if !has_replica {
        return None;
    }

    let mut durability = Durability::without_members(view.config.durability_settings());
    durability.sync = members
        .iter()
        .filter(|(name, member)| **name != primary.name && !member.non_sync)
        .map(|(name, _)| name.clone())
        .collect();

    Some(Topology::initial(
        &view.config.cluster,
        epoch,
        &primary.name,
        view.wall.clone(),
        Reason::Adopted,
        members,
        durability,
    ))
}

/// Returns the entry that `primary` would record for `agent`, or `None` if either has not reported its server.
fn adopted_member(view: &View, agent: &AgentRecord, primary: &AgentRecord) -> Option<Member> {
    let server = agent.server.as_ref()?;
    let primary_uuid = &primary.server.as_ref()?.server_uuid;

    let state = if agent.name == primary.name {
        MemberState::ReadWrite
    } else if topology::is_attached(&view.snapshot, agent, primary_uuid) {
        MemberState::Read
    } else {
        MemberState::Na
    };
    Some(Member {
        non_sync: !topology::is_adopted_into_sync_set(agent, primary_uuid),
        ..topology::new_member(&agent.address, &server.server_uuid, state)
    })
}
