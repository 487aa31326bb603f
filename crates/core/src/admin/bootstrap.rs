//! Builds the first `topology` for `bootstrap`.
//!
//! The record says that there is no primary and that this server is the last writer. The last writer needs no other
//! vote (`docs/internals/hazards.md#13-last-writer-lockout`), so any transaction that it lacks is lost. `bootstrap`
//! refuses if:
//!
//! - Another server is writable, or replicates from another running source.
//! - A running agent reports transactions that this server lacks.
//! - This server lacks part of the watermark in the last `lease`, released or not. This covers servers that are
//!   offline. Without this check, one run lost 5,900 acknowledged transactions.
//!
//! The record includes the server's incarnation. Otherwise the vote of a once-cloned server would not count, and its
//! election would never finish.

use std::collections::BTreeMap;

use crate::eligibility::{non_sync, problems};
use crate::findings;
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::message::Message;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Durability, DurabilityMode, MemberState, Mode, Topology};
use crate::model::snapshot::{ClusterSnapshot, Node};
use crate::model::time::Wall;
use crate::model::voting::VotingRules;
use crate::records::topology::new_member;

/// Returns the first `topology`. `candidate` is the configuration of the intended first primary. `facts` describes
/// its server, which this module calls "this server".
///
/// # Errors
/// The reason for refusing, usually with a hint.
pub fn first(
    candidate: &NodeConfig,
    snapshot: &ClusterSnapshot,
    facts: &ServerFacts,
    since: Wall,
) -> Result<Topology, Message> {
    check_znodes(snapshot)?;
    let candidate_agent = findings::agent(snapshot, &candidate.name)?;
    check_promotable(candidate, candidate_agent, snapshot, facts)?;
    check_other_servers(&candidate.name, snapshot, facts)?;
    check_has_watermark(snapshot, facts)?;

    let member = new_member(&candidate.address, &facts.server_uuid, MemberState::Read);
    let members = BTreeMap::from([(candidate.name.clone(), member)]);
    // Never reuse an epoch if the cluster ran before. The claim increments it again.
    let epoch = snapshot.lease.record().map_or(0, |lease| lease.epoch + 1);
    let durability = initial_durability(candidate, candidate_agent, facts);

    let topology = Topology::initial(
        &candidate.cluster,
        epoch,
        &candidate.name,
        since,
        Reason::Bootstrap,
        members,
        durability,
    );
    Ok(Topology {
        primary: None,
        ..topology
    })
}

/// Checks that `topology` does not exist, and that any `lease` is readable.
fn check_znodes(snapshot: &ClusterSnapshot) -> Result<(), Message> {
    match &snapshot.topology {
        Node::Absent => {}
        Node::Present(topology) => {
            let primary = topology.record.primary.as_deref().unwrap_or("none");
            let problem = format!("the cluster already exists (primary: {primary})");
            return Err(Message::new(problem).with_hint("mysql-ha-agent status"));
        }
        Node::Unreadable { why, .. } => {
            return Err(why.clone().context("the topology znode exists but is unreadable"));
        }
    }

    if let Node::Unreadable { why, .. } = &snapshot.lease {
        let problem = why.clone().context("cannot read the lease znode");
        return Err(problem.with_hint("delete it once no server is writable"));
    }
    Ok(())
}

/// Checks that the candidate's agent monitors this server and may promote it.
///
/// This also refuses a server whose accounts a loaded SQL dump has replaced, because MySQL would deny the agent's login
/// after a restart.
fn check_promotable(
    candidate: &NodeConfig,
    candidate_agent: &AgentRecord,
    snapshot: &ClusterSnapshot,
    facts: &ServerFacts,
) -> Result<(), Message> {
    let monitors_this_server = candidate_agent
        .server
        .as_ref()
        .is_some_and(|server| server.server_uuid == facts.server_uuid);
    if !monitors_this_server {
        return Err(Message::new("the agent with this name is not monitoring this server")
            .with_hint("check that 'name' is unique"));
    }
    if let Some(why) = problems::accounts_replaced_by_dump(candidate_agent) {
        return Err(why.clone());
    }

    if candidate.mode == Mode::Observe {
        return Err("failover.mode is observe, so this agent cannot promote its server".into());
    }
    if candidate.priority == 0 || candidate_agent.manually_fenced || snapshot.has_pause_request() {
        return Err(Message::new(
            "this server cannot be promoted: failover.priority is 0, the server is manually fenced, or failover is \
             paused",
        ));
    }
    Ok(())
}

/// Checks that no other server may be writable, is a running source, or has transactions that this one lacks.
fn check_other_servers(me: &str, snapshot: &ClusterSnapshot, facts: &ServerFacts) -> Result<(), Message> {
    if let Some(lease) = snapshot.lease.record()
        && lease.writes_enabled
        && !lease.released
        && lease.name != me
    {
        let holder = &lease.name;
        let problem = format!("{holder} has not released its lease and may still be writable");
        return Err(Message::new(problem).with_hint(format!("start the agent on {holder}, or run 'bootstrap' there")));
    }

    if let Some(channel) = &facts.channel
        && channel.io == IoThread::Yes
    {
        return Err(format!("this server replicates from {}, which is still running", channel.source).into());
    }

    // An agent whose record cannot be read may have such a server.
    for name in snapshot.unreadable_agents.keys() {
        findings::agent(snapshot, name).map_err(|why| why.context(name))?;
    }

    for agent in snapshot.agents.values() {
        if agent.record.name != me
            && let Some(why) = bootstrap_blocker(snapshot, &agent.record, facts)
        {
            return Err(why);
        }
    }
    Ok(())
}

/// Returns why another member prevents the bootstrap, if it does.
pub(crate) fn bootstrap_blocker(
    snapshot: &ClusterSnapshot,
    agent: &AgentRecord,
    facts: &ServerFacts,
) -> Option<Message> {
    let name = &agent.name;
    let Some(server) = &agent.server else {
        let problem = format!("the agent on {name} has not reached its server yet");
        return Some(Message::new(problem).with_hint("wait, or stop that agent"));
    };

    if let Some(source) = &server.source
        && source.io_running
    {
        let source_uuid = source.server_uuid.as_deref();
        let replicates_from_us = source_uuid == Some(facts.server_uuid.as_str());
        // The agent of a cascade's source is checked too.
        let is_cascading = non_sync::source_uuid(snapshot, agent).is_some_and(|uuid| source_uuid == Some(uuid));
        if !replicates_from_us && !is_cascading {
            return Some(format!("{name} replicates from {}, which is still running", source.address).into());
        }
    }

    if server.writable {
        let hint = format!("make {name} read-only, or use it as the primary");
        return Some(Message::new(format!("{name} is writable")).with_hint(hint));
    }

    let lacking = server.received().subtract(&facts.received());
    if !lacking.is_empty() {
        let count = lacking.count();
        let problem = format!("{name} has {count} transaction(s) that this server lacks ({lacking})");
        return Some(Message::new(problem).with_hint(format!("run 'bootstrap' on {name}, or rebuild {name}")));
    }
    None
}

/// Checks that this server has received the whole watermark of the last lease, if there is one. The watermark is
/// the GTID set that the last primary had executed before its last acknowledged heartbeat.
fn check_has_watermark(snapshot: &ClusterSnapshot, facts: &ServerFacts) -> Result<(), Message> {
    let Some(lease) = snapshot.lease.record() else {
        return Ok(());
    };
    let lacking = lease.watermark.subtract(&facts.received());
    if lacking.is_empty() {
        return Ok(());
    }

    let name = &lease.name;
    let count = lacking.count();
    let problem =
        format!("this server lacks {count} transaction(s) acknowledged by the last primary, {name} ({lacking})");
    let hint = format!(
        "run 'bootstrap' on a host that has them, such as {name}; if they are permanently lost, delete the \
         cluster's lease znode and retry here"
    );
    Err(Message::new(problem).with_hint(hint))
}

/// Returns the initial durability record: an empty sync set, and this server's current incarnation.
fn initial_durability(candidate: &NodeConfig, candidate_agent: &AgentRecord, facts: &ServerFacts) -> Durability {
    // No replica can acknowledge yet, so a lossless cluster starts degraded.
    let lossless = candidate.durability == DurabilityMode::Lossless;
    let mut durability = Durability {
        degraded: lossless,
        ..Durability::without_members(candidate.durability_settings())
    };

    let incarnation = candidate_agent
        .server
        .as_ref()
        .map(|server| server.incarnation.clone())
        .unwrap_or_default();
    durability.record_own_incarnation(&candidate.name, incarnation, facts.synced_commits);
    durability
}
