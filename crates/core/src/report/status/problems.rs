//! The problems in the status: findings that make the cluster unhealthy.

use std::collections::BTreeMap;

use super::link::old_server;
use super::member::{MemberGroups, MemberStatus};
use crate::durability::eviction;
use crate::eligibility::problems::{self, why_stale};
use crate::eligibility::{non_sync, policy};
use crate::findings;
use crate::model::message::Message;
use crate::model::platform::{Platform, Remedy};
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Bypass, MemberState, Mode, Topology};
use crate::model::snapshot::{ClusterSnapshot, Node};
use crate::reads::Staleness;
use crate::setup;
use crate::verification;

/// Returns everything that makes the cluster unhealthy: first what concerns all of it, and then each member's problems.
pub(super) fn all_problems(snapshot: &ClusterSnapshot, members: &MemberGroups<'_>) -> Vec<Message> {
    let settled = &members.settled;

    let mut problems = Vec::new();
    problems.extend(worst_problem(snapshot));
    problems.extend(bypass_of_lost_primary(snapshot));
    problems.extend(findings::damaged_records(snapshot));
    problems.extend(old_server(snapshot).and_then(|report| report.problem.clone()));
    problems.extend(paused(snapshot));
    problems.extend(verification::unverified::finding(snapshot));
    problems.extend(settled.iter().copied().filter_map(certificate_problem));
    problems.extend(members.in_setup.iter().copied().filter_map(certificate_problem));
    problems.extend(mixed_modes(snapshot));
    problems.extend(mismatched_settings(snapshot));
    problems.extend(settled.iter().filter_map(|member| invalid_source(snapshot, member)));

    let evictions = match snapshot.topology.record() {
        Some(topology) => eviction::describe_members(topology, &snapshot.agents),
        None => BTreeMap::new(),
    };
    for member in settled {
        problems.extend(member_problems(snapshot, member, evictions.get(&member.name)));
    }

    for member in members.all {
        let failure = findings::failed_restore(snapshot, &member.name);
        problems.extend(failure.map(|failure| failure.context(&member.name)));
    }
    for member in &members.in_setup {
        problems.push(member.message().context(&member.name));
    }
    problems.extend(members.in_service.iter().copied().filter_map(unfinished_setup));

    for member in &members.rejoining {
        problems.extend(differing_data(snapshot, &member.name));
    }
    problems
}

/// Returns the problem that heads the list: no `topology`, no agents, no primary, or degraded durability.
fn worst_problem(snapshot: &ClusterSnapshot) -> Option<Message> {
    match findings::topology(snapshot) {
        Err(_) if is_forming(snapshot) => Some(Message::new("the cluster is forming, and has no primary yet")),
        Err(missing) => Some(missing),
        // `topology.primary` is stale: without an agent, the server is fenced when its lease expires.
        Ok(_) if reports_no_agents(snapshot) => Some(
            Message::new("no agent is running or reaches ZooKeeper; the primary may be fenced")
                .with_hint(Platform::of_cluster(snapshot).hint(Remedy::StartAllAgents)),
        ),
        Ok(topology) => topology_problem(topology),
    }
}

/// Returns whether containers are starting a new cluster. A member that is set up shows that the cluster has existed.
fn is_forming(snapshot: &ClusterSnapshot) -> bool {
    let is_new = matches!(snapshot.topology, Node::Absent) && snapshot.lost_topology.is_none();
    let are_all_in_setup = snapshot.agents.keys().all(|name| setup::of(snapshot, name).is_some());
    is_new && !snapshot.agents.is_empty() && are_all_in_setup
}

/// Reports what a container has left to do for a server that has joined.
fn unfinished_setup(member: &MemberStatus) -> Option<Message> {
    let lifecycle = member.lifecycle()?;
    if !lifecycle.stage.is_unfinished() {
        return None;
    }
    Some(lifecycle.detail.clone().context(&member.name))
}

/// Returns the worst problem that `topology` alone shows.
pub(crate) fn topology_problem(topology: &Topology) -> Option<Message> {
    if let Err(no_primary) = findings::primary(topology) {
        return Some(no_primary);
    }
    if !topology.durability.degraded {
        return None;
    }

    if let Some(bypass) = topology.durability.bypass {
        let problem = format!("durability is degraded, and automatic failover is disabled: {bypass}");
        let hint = if bypass == Bypass::BrokenHistory {
            "run 'mysql-ha-agent degrade', and then 'mysql-ha-agent rejoin --clone' on each replica"
        } else {
            "the agent makes commits wait again, and this ends when enough replicas acknowledge; if it lasts although \
             they are healthy, switch over with 'mysql-ha-agent promote'"
        };
        return Some(Message::new(problem).with_hint(hint));
    }

    let problem = "durability is degraded: commits do not wait for replicas, and automatic failover is disabled";
    Some(Message::new(problem).with_hint("semi-sync resumes once enough replicas are back, and out of maintenance"))
}

/// Explains why an election needs the last primary, if semi-sync was bypassed there.
fn bypass_of_lost_primary(snapshot: &ClusterSnapshot) -> Option<Message> {
    let bypass = snapshot.topology.record()?.durability.bypass?;
    let name = snapshot.last_writer()?;
    if !lacks_primary(snapshot) {
        return None;
    }

    let problem = format!("acknowledged writes may exist only on {name}: {bypass}");
    Some(Message::new(problem).with_hint(format!(
        "bring {name} back or, if it is permanently lost, see 'mysql-ha-agent promote --dry-run --allow-data-loss'"
    )))
}

/// Returns whether the absence of all agents is reported as one problem, instead of one for each member.
fn reports_no_agents(snapshot: &ClusterSnapshot) -> bool {
    lacks_agents(snapshot) && !lacks_primary(snapshot)
}

/// Returns whether no agent runs, and no pause keeps the primary writable without one.
pub(crate) fn lacks_agents(snapshot: &ClusterSnapshot) -> bool {
    snapshot.agents.is_empty() && snapshot.unreadable_agents.is_empty() && paused(snapshot).is_none()
}

/// Returns whether `topology` exists and names no primary.
fn lacks_primary(snapshot: &ClusterSnapshot) -> bool {
    snapshot
        .topology
        .record()
        .is_some_and(|topology| topology.primary.is_none())
}

/// Reports a pause as a problem, so that it is not forgotten.
fn paused(snapshot: &ClusterSnapshot) -> Option<Message> {
    let paused_lease = snapshot.lease.record().filter(|lease| lease.paused.is_some());

    if let Some(pause) = snapshot.pause.record() {
        if let Some(lease) = paused_lease
            && lease.paused.as_ref() == Some(&pause.operation)
        {
            return Some(policy::describe(lease, Some(pause)));
        }
        return Some(Message::new(format!(
            "the pause requested at {} is NOT in effect: the primary has not acknowledged it",
            pause.at.0
        )));
    }

    // The request is gone or unreadable, but the lease may still be paused.
    let lease = paused_lease?;
    if snapshot.pause.is_unreadable() {
        return Some("failover is paused".into());
    }
    if lease.released {
        return None;
    }
    Some(policy::describe(lease, None))
}

/// Reports a member's certificate if it keeps other members from connecting.
fn certificate_problem(member: &MemberStatus) -> Option<Message> {
    let report = member.server()?.certificate.as_ref()?;
    if !report.blocks_members {
        return None;
    }
    Some(report.why.clone().context(&member.name))
}

/// Reports agents that disagree on `failover.mode`. Each follows its own setting, so a mix is rarely intended.
fn mixed_modes(snapshot: &ClusterSnapshot) -> Option<Message> {
    let first_mode = snapshot.agents.values().next()?.record.mode;
    if snapshot.agents.values().all(|node| node.record.mode == first_mode) {
        return None;
    }

    let modes: Vec<String> = snapshot
        .agents
        .iter()
        .map(|(name, node)| format!("{name} {:?}", node.record.mode).to_lowercase())
        .collect();
    Some(format!("failover.mode differs between the agents: {}", modes.join(", ")).into())
}

/// Reports agents whose durability settings differ from the cluster's. Agents that only observe are ignored.
fn mismatched_settings(snapshot: &ClusterSnapshot) -> Option<Message> {
    let agents = snapshot
        .agents
        .values()
        .map(|node| &node.record)
        .filter(|agent| agent.mode != Mode::Observe);
    let hosts = agents.map(|agent| (&agent.name, agent.proposes));
    findings::durability_differs(&snapshot.topology.record()?.durability, hosts)
}

/// Reports a member whose `replica.source` cannot be used as a source.
pub(super) fn invalid_source(snapshot: &ClusterSnapshot, member: &MemberStatus) -> Option<Message> {
    let source = member.agent.as_ref()?.replica_source.as_ref()?;
    non_sync::invalid_source(snapshot, &member.name, source).map(|invalid| invalid.context(&member.name))
}

/// Returns the problems of one member. `eviction` describes the state of its eviction, if it has one.
fn member_problems(snapshot: &ClusterSnapshot, member: &MemberStatus, eviction: Option<&Message>) -> Vec<Message> {
    let name = &member.name;
    let mut problems = Vec::new();
    problems.extend(differing_data(snapshot, name));
    problems.extend(past_conflict(snapshot, member));

    match findings::agent(snapshot, name) {
        Ok(agent) => {
            if let Some(problem) = agent_problem(snapshot, member, agent) {
                problems.push(problem.context(name));
            }
        }
        Err(absent) => {
            if let Some(eviction) = eviction {
                problems.push(with_eviction(&absent, eviction).context(name));
            } else if !reports_no_agents(snapshot) {
                problems.push(absent.context(name));
            }
        }
    }

    if member.is_writable() {
        problems.extend(member.poor_service());
        problems.extend(replication_ring(snapshot, member));
    }
    if let Some(stall) = member.server().and_then(|server| server.io_stall) {
        problems.push(findings::io_stall(stall).context(name));
    }
    problems
}

/// Reports a writable server that replicates from a member. A stray write on that replica would reach every server.
fn replication_ring(snapshot: &ClusterSnapshot, primary: &MemberStatus) -> Option<Message> {
    let source = primary.server()?.source.as_ref().filter(|source| source.io_running)?;
    let mut members = snapshot.topology.record()?.members.iter();
    let (replica, _) = members.find(|(_, member)| source.server_uuid.as_ref() == Some(&member.server_uuid))?;

    let name = &primary.name;
    let problem = format!("{name} is the primary, but replicates from {replica}, which forms a ring");
    let hint = format!("run STOP REPLICA on {name}; its agent then removes the channel");
    Some(Message::new(problem).with_hint(hint))
}

/// Reports a member whose data is known to be wrong.
fn differing_data(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    let topology = snapshot.topology.record()?;
    let finding = verification::finding(topology, name)?;
    Some(finding.context(name))
}

/// Reports a data conflict that no longer stops the member's applier. Until then, its agent reports the error.
fn past_conflict(snapshot: &ClusterSnapshot, member: &MemberStatus) -> Option<Message> {
    let source = member.server().and_then(|server| server.source.as_ref());
    if source.is_some_and(|source| source.applier_failed) {
        return None;
    }

    let finding = verification::conflicts::finding(snapshot.topology.record()?, &member.name)?;
    Some(finding.context(&member.name))
}

/// Adds the state of a member's eviction to the message that it is absent. The hints about the eviction come first.
fn with_eviction(absent: &Message, eviction: &Message) -> Message {
    let message = Message::new(absent.text()).and(eviction.clone());
    absent.hints().iter().fold(message, Message::with_hint)
}

/// Reasons that are a problem even if the server is available.
const NEEDS_OPERATOR: [Reason; 6] = [
    Reason::AwaitingStandby,
    Reason::OldPrimaryUnfenced,
    Reason::NotAutomatic,
    Reason::ManualFence,
    Reason::Blocked,
    Reason::ReplicationBroken,
];

/// Returns the most important problem that the record of a member's running agent shows, if any.
fn agent_problem(snapshot: &ClusterSnapshot, member: &MemberStatus, agent: &AgentRecord) -> Option<Message> {
    if let Some(dump) = problems::accounts_replaced_by_dump(agent) {
        return Some(dump.clone());
    }

    let message = member.message();
    if NEEDS_OPERATOR.contains(&agent.reason) || agent.needs_operator {
        return Some(message);
    }
    if agent.manually_fenced {
        return Some(Message::new("manually fenced, not eligible until 'mysql-ha-agent unfence'").and(message));
    }

    // A delayed replica is meant to get no reads, and differing data is already reported. Both count as readable.
    let topology = snapshot.topology.record();
    let are_reads_withheld = topology.is_some_and(|topology| verification::withholds_reads(topology, &member.name));
    let state = if are_reads_withheld || why_stale(agent) == Some(Staleness::Delayed) {
        Some(MemberState::Read)
    } else {
        member.state
    };
    if matches!(state, Some(MemberState::Na) | None) {
        return match why_stale(agent) {
            Some(why) => Some(Message::new(why.to_string()).and(message)),
            None => Some(message),
        };
    }

    // Without a primary, show in full what each member is waiting for, since the table is too narrow.
    let is_healthy = agent
        .server
        .as_ref()
        .is_some_and(|server| server.healthy && server.errant.is_empty());
    if !is_healthy || lacks_primary(snapshot) {
        return Some(message);
    }

    if state == Some(MemberState::Read) {
        return io_thread_problem(agent).map(|why| Message::new(why).and(message));
    }
    None
}

/// Lag, in milliseconds, above which a stopped IO thread is a problem.
const MAX_STOPPED_LAG_MS: u64 = 5_000;

/// Reports a stopped IO thread at once if it has an error, and otherwise once the replica lags. This tolerates the
/// brief restart after a role change.
fn io_thread_problem(agent: &AgentRecord) -> Option<String> {
    let server = agent.server.as_ref()?;
    let source = server.source.as_ref()?;
    if source.io_running {
        return None;
    }

    let address = &source.address;
    if let Some(error) = &source.error {
        return Some(format!("not replicating from {address}: {error}"));
    }

    // Lag measures how long the IO thread has been stopped only once the applier has drained the relay log.
    let is_catching_up =
        source.sql_running && server.ineligible.is_empty() && !server.executed.contains(&server.retrieved);
    let has_just_stopped = server.lag_ms.is_some_and(|lag| lag <= MAX_STOPPED_LAG_MS);
    if is_catching_up || has_just_stopped {
        return None;
    }
    Some(format!("not replicating from {address}: the IO thread is not running"))
}
