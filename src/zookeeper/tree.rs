//! Node paths and the JSON encoding of records.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::action::{Path, Record};
use crate::model::gtid::GtidSet;
use crate::model::records::Topology;

pub(super) const AGENTS: &str = "agents";
pub(super) const ELECTION: &str = "election";
pub(super) const INCIDENTS: &str = "incidents";
pub(super) const HISTORY: &str = "history";
const CONTROL: &str = "control";

const LOCK_PREFIX: &str = "election/lock-";
const INCIDENT_PREFIX: &str = "incidents/incident-";

/// Records above this size, in bytes, are shrunk. ZooKeeper closes the connection on a request above 1 MB
/// (`jute.maxbuffer`), and one request carries several records.
const LARGE_RECORD: usize = 128 << 10;
/// In a large record, strings above this size, in bytes, are packed or truncated.
const LONG_STRING: usize = 4096;

/// Formats the path relative to `<root>/<cluster>`.
impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Topology => write!(f, "topology"),
            Path::Master => write!(f, "master"),
            Path::Lease => write!(f, "lease"),
            Path::Agent(name) => write!(f, "{AGENTS}/{name}"),
            Path::Lock(sequence) => write!(f, "{LOCK_PREFIX}{sequence:010}"),
            Path::NewLock => write!(f, "{LOCK_PREFIX}"),
            Path::NewIncident => write!(f, "{INCIDENT_PREFIX}"),
            Path::History(epoch) => write!(f, "{HISTORY}/{epoch}"),
            Path::Switchover => write!(f, "{CONTROL}/switchover"),
            Path::Pause => write!(f, "{CONTROL}/pause"),
            Path::Maintenance => write!(f, "{CONTROL}/maintenance"),
        }
    }
}

/// The tree of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    base: String,
    cluster: String,
}

impl Tree {
    /// The tree of `cluster` below `root` (`zookeeper.root`, an absolute path; a trailing slash is ignored).
    pub fn new(root: &str, cluster: &str) -> Self {
        Tree { base: format!("{}/{cluster}", root.trim_end_matches('/')), cluster: cluster.to_owned() }
    }

    /// `<root>/<cluster>`.
    pub fn base(&self) -> &str {
        &self.base
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the node path. For [`Path::NewLock`] and [`Path::NewIncident`], the server appends a sequence number.
    pub fn node(&self, path: &Path) -> String {
        format!("{}/{path}", self.base)
    }

    /// Parses a node path. Returns `None` for directories, incidents and unknown nodes.
    pub fn path(&self, node: &str) -> Option<Path> {
        let below = node.strip_prefix(&self.base)?.strip_prefix('/')?;
        match below {
            "topology" => Some(Path::Topology),
            "master" => Some(Path::Master),
            "lease" => Some(Path::Lease),
            "control/switchover" => Some(Path::Switchover),
            "control/pause" => Some(Path::Pause),
            "control/maintenance" => Some(Path::Maintenance),
            _ => {
                if let Some(sequence) = below.strip_prefix(LOCK_PREFIX) {
                    return sequence.parse().ok().map(Path::Lock);
                }
                match below.split_once('/')? {
                    (AGENTS, name) if !name.contains('/') => Some(Path::Agent(name.to_owned())),
                    (HISTORY, epoch) => epoch.parse().ok().map(Path::History),
                    _ => None,
                }
            }
        }
    }

    pub(super) fn directory(&self, name: &str) -> String {
        format!("{}/{name}", self.base)
    }

    /// Returns the nodes that must exist before any record is written, parents first.
    pub(super) fn parents(&self) -> Vec<String> {
        let mut nodes: Vec<String> =
            self.base.match_indices('/').skip(1).map(|(end, _)| self.base[..end].to_owned()).collect();
        nodes.push(self.base.clone());
        nodes.extend([AGENTS, ELECTION, INCIDENTS, HISTORY, CONTROL].map(|name| self.directory(name)));
        nodes
    }

    /// Parses a `topology` record.
    ///
    /// # Errors
    /// A message for `Node::Unreadable`: invalid JSON, a newer format or another cluster.
    pub fn topology(&self, bytes: &[u8]) -> Result<Topology, String> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        // Parse the format number first, because a newer format may have different fields.
        let Format { format } = decode(bytes)?;
        if format > Topology::FORMAT {
            return Err(format!(
                "format {format} is newer than the supported format ({}); hint: upgrade the agent",
                Topology::FORMAT
            ));
        }
        let topology: Topology = decode(bytes)?;
        if topology.cluster != self.cluster {
            return Err(format!(
                "the topology belongs to cluster \"{}\", not \"{}\"; hint: check `cluster` and `zookeeper.root`",
                excerpt(&topology.cluster),
                self.cluster
            ));
        }
        Ok(topology)
    }
}

/// Parses a record.
///
/// # Errors
/// The bytes are not JSON or not a valid `T`. The message has the line and column.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| {
        let kind = if error.is_data() { "invalid record" } else { "not JSON" };
        format!("{kind}: {}", excerpt(&error.to_string()))
    })
}

/// Shortens text that quotes a node. Agents log and publish the error, and ZooKeeper closes a connection that writes
/// more than 1 MB.
fn excerpt(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(300).collect()
}

/// Serializes `record`. The field order is fixed, so equal records give equal bytes.
pub fn encode(record: &Record) -> Vec<u8> {
    match record {
        Record::Topology(record) => to_json(record),
        Record::Master(record) => to_json(record),
        Record::Lease(record) => to_json(record),
        Record::Agent(record) => to_json(record),
        Record::Vote(record) => to_json(record),
        Record::Incident(record) => to_json(record),
        Record::History(record) => to_json(record),
        Record::Switchover(record) => to_json(record),
        Record::Pause(record) => to_json(record),
        Record::Maintenance(record) => to_json(record),
    }
    .expect("records always serialize to JSON")
}

fn to_json(record: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let bytes = serde_json::to_vec(record)?;
    if bytes.len() <= LARGE_RECORD {
        return Ok(bytes);
    }
    let mut value = serde_json::from_slice(&bytes)?;
    shrink(&mut value);
    serde_json::to_vec(&value)
}

/// Packs long GTID sets without loss, and truncates long messages, which may quote such sets.
fn shrink(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(shrink),
        Value::Array(items) => items.iter_mut().for_each(shrink),
        Value::String(text) if text.len() > LONG_STRING => {
            *text = match text.parse::<GtidSet>() {
                Ok(set) => set.to_packed(),
                Err(_) => text.chars().take(LONG_STRING).chain(['…']).collect(),
            };
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPOLOGY: &str = r#"{"format": 1, "cluster": "orders", "epoch": 7, "primary": "db2",
        "since": "2026-11-30T10:00:00.123Z", "reason": "mysql_down",
        "members": {"db1": {"address": "10.0.0.11:3306", "server_uuid": "7c2c3a1e-0000-4000-8000-000000000001", "state": "NA"},
                    "db2": {"address": "10.0.0.12:3306", "server_uuid": "7c2c3a1e-0000-4000-8000-000000000002", "state": "READ_WRITE"},
                    "db3": {"address": "10.0.0.13:3306", "server_uuid": "7c2c3a1e-0000-4000-8000-000000000003", "state": "READ"}},
        "last_writer": "db2",
        "durability": {"mode": "lossless", "degraded": false, "sync": ["db3"], "sync_replicas": 1, "floor": ""}}"#;

    fn tree() -> Tree {
        Tree::new("/mysql-ha", "orders")
    }

    #[test]
    fn documented_topology_round_trips() {
        let topology = tree().topology(TOPOLOGY.as_bytes()).unwrap();
        assert_eq!(topology.epoch, 7);
        assert!(topology.durability.floor.is_empty());
        let bytes = encode(&Record::Topology(Box::new(topology.clone())));
        assert_eq!(tree().topology(&bytes).unwrap(), topology);
        let as_written: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(as_written, serde_json::from_str::<serde_json::Value>(TOPOLOGY).unwrap());
    }

    #[test]
    fn a_set_of_50_000_intervals_fits_into_a_request_several_times() {
        let mut topology = tree().topology(TOPOLOGY.as_bytes()).unwrap();
        let uuid = &topology.members["db1"].server_uuid;
        let intervals = (1_000_000..1_050_000).map(|n| (uuid.clone(), n * 1000, n * 1000 + 500));
        topology.durability.floor = GtidSet::of_intervals(intervals).unwrap();
        assert!(topology.durability.floor.to_string().len() > 1 << 20);
        let bytes = encode(&Record::Topology(Box::new(topology.clone())));
        assert!(bytes.len() < 1 << 18, "{} bytes", bytes.len());
        assert_eq!(tree().topology(&bytes).unwrap(), topology);

        let mut message = Value::from(format!("errant transactions: {}", topology.durability.floor));
        shrink(&mut message);
        assert!(message.to_string().len() < 2 * LONG_STRING);
    }

    #[test]
    fn unknown_fields_are_ignored() {
        let text = TOPOLOGY.replacen('{', r#"{"colour": "green", "#, 1);
        assert!(tree().topology(text.as_bytes()).is_ok());
    }

    #[test]
    fn unreadable_record_gives_a_reason() {
        let why = |text: &str| tree().topology(text.as_bytes()).unwrap_err();
        assert_eq!(
            why(r#"{"format": 2, "servers": []}"#),
            "format 2 is newer than the supported format (1); hint: upgrade the agent"
        );
        assert!(why("db2").starts_with("not JSON: "), "{}", why("db2"));
        assert!(why("").starts_with("not JSON: "), "{}", why(""));
        assert!(why("{}").contains("missing field `format`"), "{}", why("{}"));
        assert!(why(r#"{"format": 1}"#).starts_with("invalid record: "));
        assert!(why(&TOPOLOGY.replace("orders", "billing")).contains("cluster \"billing\", not \"orders\""));
    }

    #[test]
    fn oversized_values_give_a_short_error() {
        let long = "x".repeat(100_000);
        for (from, to) in [("orders", &long), ("READ_WRITE", &long), (": 7,", &format!(": {},", u64::MAX))] {
            assert!(tree().topology(TOPOLOGY.replace(from, to).as_bytes()).unwrap_err().len() < 500, "{from}");
        }
    }

    #[test]
    fn paths_round_trip() {
        let tree = tree();
        for path in [
            Path::Topology,
            Path::Master,
            Path::Lease,
            Path::Agent("db1".into()),
            Path::Lock(17),
            Path::History(7),
            Path::Switchover,
            Path::Pause,
            Path::Maintenance,
        ] {
            assert_eq!(tree.path(&tree.node(&path)).as_ref(), Some(&path), "{}", tree.node(&path));
        }
        assert_eq!(tree.node(&Path::Lock(17)), "/mysql-ha/orders/election/lock-0000000017");
        for foreign in
            ["/mysql-ha/orders", "/mysql-ha/orders/agents", "/mysql-ha/orders2/master", "/mysql-ha/orders/x/y"]
        {
            assert_eq!(tree.path(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn parents_come_before_their_children() {
        assert_eq!(Tree::new("/a/b/", "c").parents()[..4], ["/a", "/a/b", "/a/b/c", "/a/b/c/agents"]);
        assert_eq!(Tree::new("/", "c").parents()[..2], ["/c", "/c/agents"]);
    }
}
