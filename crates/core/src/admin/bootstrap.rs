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
use crate::model::records::{AgentRecord, Durability, DurabilityMode, MemberState, Mode, ServerRecord, Topology};
use crate::model::snapshot::{ClusterSnapshot, Node};
use crate::model::time::Wall;
use crate::model::voting::VotingRules;
use crate::records::topology::new_member;

/// Returns the first `topology`. `candidate` is the configuration of the intended first primary.
///
/// # Errors
/// The reason for refusing, usually with a hint.
pub fn first(
    candidate: &NodeConfig,
    snapshot: &ClusterSnapshot,
    facts: &ServerFacts,
    since: Wall,
) -> Result<Topology, Message> {
    match &snapshot.topology {
        Node::Absent => {}
        Node::Present(seen) => {
            let primary = seen.record.primary.as_deref().unwrap_or("none");
            return Err(Message::new(format!("the cluster already exists (primary: {primary})"))
                .with_hint("mysql-ha-agent status"));
        }
        Node::Unreadable { why, .. } => {
            return Err(why.clone().context("the topology znode exists but is unreadable"));
        }
    }
    if let Node::Unreadable { why, .. } = &snapshot.lease {
        return Err(why
            .clone()
            .context("cannot read the lease znode")
            .with_hint("delete it once no server is writable"));
    }
    let own = findings::agent(snapshot, &candidate.name)?;
    if own
        .server
        .as_ref()
        .is_none_or(|server| server.server_uuid != facts.server_uuid)
    {
        return Err(Message::new("the agent with this name is not monitoring this server")
            .with_hint("check that 'name' is unique"));
    }
    if let Some(why) = problems::dump(own) {
        return Err(why.clone());
    }
    if candidate.mode == Mode::Observe {
        return Err("failover.mode is observe, so this agent cannot promote its server".into());
    }
    if candidate.priority == 0 || own.manually_fenced || snapshot.pause.present().is_some() {
        return Err(Message::new(
            "this server cannot be promoted: failover.priority is 0, the server is manually fenced, or failover is \
             paused",
        ));
    }
    if let Some(lease) = snapshot
        .lease
        .record()
        .filter(|lease| lease.writes_enabled && !lease.released && lease.name != candidate.name)
    {
        return Err(Message::new(format!(
            "{} has not released its lease and may still be writable",
            lease.name
        ))
        .with_hint(format!("start the agent on {}, or run 'bootstrap' there", lease.name)));
    }
    if let Some(channel) = facts.channel.as_ref().filter(|channel| channel.io == IoThread::Yes) {
        return Err(Message::new(format!(
            "this server replicates from {}, which is still running",
            channel.source
        )));
    }
    let mut others = snapshot
        .agents
        .values()
        .map(|seen| &seen.record)
        .filter(|agent| agent.name != candidate.name);
    let blocker = others.find_map(|agent| bootstrap_blocker(snapshot, agent, facts));
    if let Some(why) = blocker.or_else(|| left_behind(snapshot, facts)) {
        return Err(why);
    }
    let member = new_member(&candidate.address, &facts.server_uuid, MemberState::Read);
    let members = BTreeMap::from([(candidate.name.clone(), member)]);
    // Never reuse an epoch if the cluster ran before. The claim increments it again.
    let epoch = snapshot.lease.record().map_or(0, |lease| lease.epoch + 1);
    let durability = alone(candidate, own, facts);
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

/// Returns why another member prevents the bootstrap, if it does.
pub(crate) fn bootstrap_blocker(
    snapshot: &ClusterSnapshot,
    agent: &AgentRecord,
    facts: &ServerFacts,
) -> Option<Message> {
    let Some(server): Option<&ServerRecord> = agent.server.as_ref() else {
        return Some(
            Message::new(format!("the agent on {} has not reached its server yet", agent.name))
                .with_hint("wait, or stop that agent"),
        );
    };
    if let Some(source) = server.source.as_ref().filter(|source| source.io_running) {
        let ours = source.server_uuid.as_deref() == Some(facts.server_uuid.as_str());
        // The agent of a cascade's source is checked too.
        let cascades =
            non_sync::source_uuid(snapshot, agent).is_some_and(|uuid| source.server_uuid.as_deref() == Some(uuid));
        if !ours && !cascades {
            return Some(Message::new(format!(
                "{} replicates from {}, which is still running",
                agent.name, source.address
            )));
        }
    }
    if server.writable {
        return Some(
            Message::new(format!("{} is writable", agent.name))
                .with_hint(format!("make {} read-only, or use it as the primary", agent.name)),
        );
    }
    let more = server.received().subtract(&facts.received());
    (!more.is_empty()).then(|| {
        let name = &agent.name;
        let count = more.count();
        Message::new(format!(
            "{name} has {count} transaction(s) that this server lacks ({more})"
        ))
        .with_hint(format!("run 'bootstrap' on {name}, or rebuild {name}"))
    })
}

/// Returns an error message if this server lacks part of the last lease's watermark.
fn left_behind(snapshot: &ClusterSnapshot, facts: &ServerFacts) -> Option<Message> {
    let lease = snapshot.lease.record()?;
    let lacking = lease.watermark.subtract(&facts.received());
    (!lacking.is_empty()).then(|| {
        let name = &lease.name;
        let count = lacking.count();
        Message::new(format!(
            "this server lacks {count} transaction(s) acknowledged by the last primary, {name} ({lacking})"
        ))
        .with_hint(format!(
            "run 'bootstrap' on a host that has them, such as {name}; if they are permanently lost, delete the \
             cluster's lease znode and retry here"
        ))
    })
}

/// Returns the initial durability record: an empty sync set, and this server's current incarnation.
fn alone(candidate: &NodeConfig, own: &AgentRecord, facts: &ServerFacts) -> Durability {
    let lossless = candidate.durability == DurabilityMode::Lossless;
    let mut durability = Durability {
        degraded: lossless,
        ..Durability::without_members(candidate.durability_settings())
    };
    let incarnation = own
        .server
        .as_ref()
        .map(|server| server.incarnation.clone())
        .unwrap_or_default();
    durability.record_own_incarnation(&candidate.name, incarnation, facts.synced_commits);
    durability
}
