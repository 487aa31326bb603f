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

/// Returns the view as it would be after adoption. `None` if `topology` exists or there is nothing to adopt.
pub(super) fn simulated_view(simulated: &mut Option<Topology>, view: &View, now: Moment) -> Option<View> {
    let ctx = Context { view, now };
    ctx.connected()?;
    if view.snapshot.topology != Node::Absent {
        return None;
    }
    // Adoption would set `super_read_only` on the replicas that have only `read_only`.
    let mut view = view.clone();
    for server in view
        .snapshot
        .agents
        .values_mut()
        .filter_map(|agent| agent.record.server.as_mut())
    {
        server.writable &= !(server.read_only && server.source.is_some());
    }
    if let Some((facts, _)) = &mut view.server.facts {
        facts.super_read_only |= facts.read_only && facts.channel.is_some();
    }
    let view = &view;
    let agents: Vec<&AgentRecord> = view
        .snapshot
        .agents
        .values()
        .map(|versioned| &versioned.record)
        .collect();
    let writable: Vec<&AgentRecord> = agents
        .iter()
        .copied()
        .filter(|agent| agent.server.as_ref().is_some_and(|server| server.writable))
        .collect();
    if let [primary] = writable[..] {
        // Rebuild each time, because some agents report late. Members stay after their agent disappears.
        let (epoch, members) = match &*simulated {
            Some(previous) if previous.primary.as_ref() == Some(&primary.name) => {
                (previous.epoch, previous.members.clone())
            }
            previous => (
                previous.as_ref().map_or(1, |previous| previous.epoch + 1),
                BTreeMap::new(),
            ),
        };
        *simulated = adopted(view, primary, &agents, epoch, members).or(simulated.take());
    }
    let mut topology = simulated.clone()?;
    let name = topology.primary.clone()?;
    // Assume that the accounts are recorded. Otherwise recording them would be the only action ever reported.
    let accounts_of = |agent: &&AgentRecord| Some((agent.name.clone(), eviction::reported_users(agent)?));
    topology.durability.accounts = agents
        .iter()
        .filter(|agent| agent.name != name)
        .filter_map(accounts_of)
        .collect();
    let mut next = view.clone();
    let is_primary = name == view.config.name;
    // A failed primary's agent may still be running, so check the health that it reports.
    let alive = ctx.server_of(&name).is_some_and(|server| server.healthy);
    if alive || is_primary {
        let owner = match view.snapshot.session {
            Session::Connected { id, .. } if is_primary => id,
            _ => 0,
        };
        let member = topology.members.get(&name)?;
        let own = master_of(&view.config, topology.epoch, member.server_uuid.clone());
        let master = Master {
            name: name.clone(),
            address: member.address.clone(),
            ..own
        };
        next.snapshot.master = Node::Present(versioned(master, owner, now));
        next.snapshot.lease = Node::Present(versioned(just_renewed(&name, topology.epoch, view), 0, now));
        let until = now + view.config.cooldown.max(view.config.fencing_budget * 4);
        next.lease = is_primary.then_some(LocalLease {
            epoch: topology.epoch,
            until,
            writes_enabled: true,
            inherited: false,
            failsafe_window: Duration::ZERO,
        });
    } else {
        topology.primary = None;
        topology.reason = Reason::MysqlDown;
    }
    next.snapshot.topology = Node::Present(versioned(topology, 0, now));
    Some(next)
}

/// Returns a simulated lease. Without one, the primary would count as lost a second after startup.
fn just_renewed(name: &str, epoch: u64, view: &View) -> Lease {
    Lease {
        name: name.to_owned(),
        epoch,
        sequence: 0,
        ttl_ms: milliseconds(view.config.fencing_budget * 4),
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

fn versioned<T>(record: T, owner: i64, now: Moment) -> Versioned<T> {
    Versioned {
        record,
        version: 0,
        owner,
        created: 0,
        first_seen: now,
    }
}

/// The first `topology` as the agent of `primary` would write it.
fn adopted(
    view: &View,
    primary: &AgentRecord,
    agents: &[&AgentRecord],
    epoch: u64,
    mut members: BTreeMap<String, Member>,
) -> Option<Topology> {
    let uuid = &primary.server.as_ref()?.server_uuid;
    for agent in agents {
        let Some(server) = &agent.server else { continue };
        let state = match agent.name == primary.name {
            true => MemberState::ReadWrite,
            false if topology::is_attached(&view.snapshot, agent, uuid) => MemberState::Read,
            false => MemberState::Na,
        };
        let non_sync = !topology::is_adopted_into_sync_set(agent, uuid);
        let member = topology::new_member(&agent.address, &server.server_uuid, state);
        members.insert(agent.name.clone(), Member { non_sync, ..member });
    }
    let durability = Durability {
        sync: members
            .keys()
            .filter(|name| **name != primary.name && !members[*name].non_sync)
            .cloned()
            .collect(),
        ..Durability::without_members(view.config.durability_settings())
    };
    // As in a real adoption, a primary needs at least one replica.
    members.values().find(|member| member.state == MemberState::Read)?;
    let since = view.wall.clone();
    Some(Topology::initial(
        &view.config.cluster,
        epoch,
        &primary.name,
        since,
        Reason::Adopted,
        members,
        durability,
    ))
}
