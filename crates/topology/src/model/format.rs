//! Which releases work together, and which behaviour they all understand (`docs/internals/upgrades.md`).
//!
//! An agent publishes its *format*, a number that grows when a release changes the records or the protocol.

use super::message::Message;
use super::reason::Reason;
use super::records::{AgentRecord, Stance};
use super::snapshot::{ClusterSnapshot, TooOld, UnreadableAgent};

/// The format of this release.
pub const CURRENT: u32 = 2;

/// The oldest format beside which this release runs.
pub const OLDEST: u32 = 1;

/// The first release that had [`OLDEST`].
pub const OLDEST_RELEASE: &str = "0.4.0";

/// Agents expand the GTID sets that are stored relative to `gtid_base`.
pub const GTID_BASE: u32 = 1;

/// Agents publish [`AgentRecord::stance`].
const STANCE: u32 = 2;
const _: () = assert!(
    OLDEST < STANCE,
    "format 1 has ended, so delete `translate` and `link::REMOTE_OUTDATED`"
);

/// Translates a record of an older format into the current one, so that no decision needs to know about formats.
#[must_use]
pub fn translate(mut record: AgentRecord) -> AgentRecord {
    if record.format < STANCE {
        record.stance = match record.rule.as_str() {
            "Abstain" | "MonitorClone" | "StartAfterClone" | "Restoring" => Some(Stance::Abstains),
            "AwaitPreVotes" => Some(Stance::ReadyToVote),
            "AwaitHook" if record.reason == Reason::Electing => Some(Stance::AwaitsHook),
            _ => None,
        };
    }
    record
}

/// Returns whether every agent of the cluster has `format` or a later one. New behaviour waits for this gate.
///
/// An agent that is down counts with the format that `topology` has recorded for it. If there is none, or a record
/// cannot be read, the gate stays closed.
#[must_use]
pub fn is_understood(snapshot: &ClusterSnapshot, format: u32) -> bool {
    let Some(topology) = snapshot.topology.record() else {
        return false;
    };
    if !snapshot.unreadable_agents.is_empty() {
        return false;
    }

    let running = snapshot.agents.values().map(|agent| agent.record.format);
    let down = topology
        .members
        .iter()
        .filter(|(name, _)| !snapshot.agents.contains_key(*name))
        .map(|(_, member)| member.format);
    running.chain(down).all(|theirs| theirs >= format)
}

/// Describes the problem with an `agent` that is too old. `subject` begins the sentence.
#[must_use]
pub fn describe(subject: &str, agent: &TooOld) -> Message {
    // A build has the version of the release that it precedes.
    let release = if agent.release == OLDEST_RELEASE {
        format!("a build before {OLDEST_RELEASE}")
    } else {
        agent.release.clone()
    };
    with_upgrade_hint(format!("{subject} is too old ({release}) for this release"))
}

/// Adds the release to pass through to a `problem` with agents that are too old.
#[must_use]
pub fn with_upgrade_hint(problem: String) -> Message {
    Message::new(problem).with_hint(format!(
        "upgrade every agent that is older than {OLDEST_RELEASE} to {OLDEST_RELEASE} first"
    ))
}

/// Returns the agents of the cluster that are too old, with their names.
pub fn too_old_agents(snapshot: &ClusterSnapshot) -> impl Iterator<Item = (&String, &TooOld)> {
    snapshot.unreadable_agents.iter().filter_map(|(name, why)| match why {
        UnreadableAgent::TooOld(agent) => Some((name, agent)),
        UnreadableAgent::Invalid(_) => None,
    })
}

/// Describes an agent of the cluster that is too old, if there is one.
#[must_use]
pub fn describe_too_old(snapshot: &ClusterSnapshot) -> Option<Message> {
    let (name, agent) = too_old_agents(snapshot).next()?;
    Some(describe_member(snapshot, name, agent))
}

/// Describes the `agent` on member `name`, which is too old.
#[must_use]
pub fn describe_member(snapshot: &ClusterSnapshot, name: &str, agent: &TooOld) -> Message {
    let subject = match snapshot.topology.record() {
        Some(topology) => format!("the agent on {name} of cluster {}", topology.cluster),
        None => format!("the agent on {name}"),
    };
    describe(&subject, agent)
}

/// Returns whether member `name` has already had an agent of this release, or a recorded one of a supported format. It
/// goes on working beside an agent that is too old, because a stray old host must not cost the cluster its agents.
#[must_use]
pub fn has_admitted(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let member = snapshot
        .topology
        .record()
        .and_then(|topology| topology.members.get(name));
    let is_running = snapshot
        .agents
        .get(name)
        .is_some_and(|agent| agent.record.format >= CURRENT);
    is_running || member.is_some_and(|member| member.format >= OLDEST)
}

/// Returns why this release must not act on the cluster from host `name`: it would take running agents for absent.
#[must_use]
pub fn why_unsupported(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    if has_admitted(snapshot, name) {
        return None;
    }
    describe_too_old(snapshot)
}
