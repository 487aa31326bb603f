//! Applies read results for the nodes that clients may read: `topology`, `gtid_base` and `agents/*`.

use std::sync::Arc;

use serde::Deserialize;
use tracing::warn;
use zookeeper_client::Stat;

use super::tree::{Tree, decode, decode_expanded, excerpt};
use crate::model::format;
use crate::model::message::Message;
use crate::model::path::Path;
use crate::model::records::AgentRecord;
use crate::model::snapshot::{ClusterSnapshot, Node, TooOld, UnreadableAgent, Versioned};
use crate::model::time::Moment;

/// The result of reading a node.
#[derive(Debug)]
pub enum Answer {
    Data(Vec<u8>, Stat),
    Absent,
    /// Permission denied. The node may exist.
    Denied,
}

/// Updates `snapshot` if `path` is a published node.
pub fn apply_published(snapshot: &mut ClusterSnapshot, tree: &Tree, path: &Path, answer: &Answer, now: Moment) {
    match path {
        Path::Topology => {
            snapshot.lost_topology = match answer {
                Answer::Absent => snapshot.last_topology().cloned(),
                Answer::Data(..) | Answer::Denied => None,
            };
            update_node(&mut snapshot.topology, answer, now, |bytes| tree.topology(bytes));
        }
        Path::GtidBase => {
            let last = snapshot.known_gtid_bases().next().cloned();
            update_node(&mut snapshot.gtid_base, answer, now, |bytes| {
                decode(bytes).map(Arc::new)
            });
            if snapshot.gtid_base.record().is_none() {
                snapshot.lost_gtid_base = last;
            }
        }
        Path::Agent(name) => apply_agent(snapshot, name, path, answer, now),
        _ => {}
    }
}

/// Files the node of agent `name` under `agents` or `unreadable_agents`.
fn apply_agent(snapshot: &mut ClusterSnapshot, name: &str, path: &Path, answer: &Answer, now: Moment) {
    let previous = snapshot.agents.remove(name);
    snapshot.unreadable_agents.remove(name);

    let unreadable = match too_old(answer) {
        Some(agent) => UnreadableAgent::TooOld(agent),
        None => match decode_agent(snapshot, previous, path, answer, now) {
            Node::Present(agent) => {
                snapshot.agents.insert(name.to_owned(), agent);
                return;
            }
            Node::Unreadable { why, .. } => UnreadableAgent::Invalid(why),
            Node::Absent => return,
        },
    };
    snapshot.unreadable_agents.insert(name.to_owned(), unreadable);
}

/// Returns the agent that has written `answer`, if its format is too old. Reads only what every release publishes.
fn too_old(answer: &Answer) -> Option<TooOld> {
    #[derive(Deserialize)]
    struct Header {
        agent_version: String,
        #[serde(default)]
        format: u32,
    }

    let Answer::Data(bytes, stat) = answer else {
        return None;
    };
    let header: Header = decode(bytes).ok()?;
    (header.format < format::OLDEST).then(|| TooOld {
        release: excerpt(&header.agent_version),
        version: stat.version,
    })
}

/// Replaces `node` with what was read.
pub fn update_node<T>(
    node: &mut Node<T>,
    answer: &Answer,
    now: Moment,
    decode: impl FnOnce(&[u8]) -> Result<T, Message>,
) {
    *node = match answer {
        Answer::Absent => Node::Absent,
        Answer::Denied => Node::Unreadable {
            why: Message::new("permission denied").with_hint("check zookeeper.auth and the node's ACL"),
            version: -1,
        },
        Answer::Data(bytes, stat) => match decode(bytes) {
            Ok(record) => Node::Present(versioned(node.present(), record, stat, now)),
            Err(why) => Node::Unreadable {
                why,
                version: stat.version,
            },
        },
    };
}

/// Returns the node that `answer` describes, and logs a warning if its record cannot be read.
fn decode_agent(
    snapshot: &ClusterSnapshot,
    previous: Option<Versioned<AgentRecord>>,
    path: &Path,
    answer: &Answer,
    now: Moment,
) -> Node<AgentRecord> {
    let mut node = previous.map_or(Node::Absent, Node::Present);
    update_node(&mut node, answer, now, |bytes| {
        decode_expanded(bytes, snapshot).map(format::translate)
    });

    if matches!(answer, Answer::Denied) {
        let message = Message::new("ignoring a record: permission denied").with_hint("check zookeeper.auth");
        warn!(event = "not_allowed", %path, "{message}");
    } else if let Node::Unreadable { why, .. } = &node {
        warn!(event = "unreadable", %path, why = why.to_string(), "ignoring an unreadable record");
    }
    node
}

/// Combines `record` with its node's metadata.
///
/// Keeps `first_seen` while the node and its version are unchanged. The wait for a lease starts at that time, and a
/// reconnect must not restart it.
fn versioned<T>(previous: Option<&Versioned<T>>, record: T, stat: &Stat, now: Moment) -> Versioned<T> {
    let first_seen = match previous {
        Some(previous) if previous.created == stat.czxid && previous.version == stat.version => previous.first_seen,
        _ => now,
    };

    Versioned {
        record,
        version: stat.version,
        owner: stat.ephemeral_owner,
        created: stat.czxid,
        first_seen,
    }
}
