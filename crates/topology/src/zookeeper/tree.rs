//! Node paths and the parsing of records.

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::model::gtid_base::{Abbreviable, Abbreviation};
use crate::model::message::Message;
pub use crate::model::path::{AGENTS, ELECTION, HISTORY, INCIDENTS};
use crate::model::path::{CONTROL, LOCK_PREFIX, Path};
use crate::model::records::Topology;
use crate::model::snapshot::ClusterSnapshot;

/// The length to which [`excerpt`] shortens a text.
const MAX_EXCERPT_CHARS: usize = 300;

/// The tree of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    base: String,
    cluster: String,
}

impl Tree {
    /// The tree of `cluster` below `root` (`zookeeper.root`, an absolute path; a trailing slash is ignored).
    pub fn new(root: &str, cluster: &str) -> Self {
        Tree {
            base: format!("{}/{cluster}", root.trim_end_matches('/')),
            cluster: cluster.to_owned(),
        }
    }

    /// The tree of another `cluster` below the same root.
    #[must_use]
    pub fn sibling(&self, cluster: &str) -> Self {
        Self::new(self.base.strip_suffix(&self.cluster).unwrap_or_default(), cluster)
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
            "gtid_base" => Some(Path::GtidBase),
            "control/switchover" => Some(Path::Switchover),
            "control/pause" => Some(Path::Pause),
            "control/maintenance" => Some(Path::Maintenance),
            _ => parse_directory_entry(below),
        }
    }

    /// Returns the absolute path of a directory, such as [`AGENTS`].
    pub fn directory(&self, name: &str) -> String {
        format!("{}/{name}", self.base)
    }

    /// Returns the nodes that must exist before any record is written, parents first.
    pub fn parents(&self) -> Vec<String> {
        let mut nodes = Vec::new();

        // Every slash but the leading one ends the path of an ancestor.
        for (end, _) in self.base.match_indices('/').skip(1) {
            nodes.push(self.base[..end].to_owned());
        }

        nodes.push(self.base.clone());
        nodes.extend([AGENTS, ELECTION, INCIDENTS, HISTORY, CONTROL].map(|name| self.directory(name)));
        nodes
    }

    /// Parses a `topology` record.
    ///
    /// # Errors
    /// A message for `Node::Unreadable`: invalid JSON, a newer format or another cluster.
    pub fn topology(&self, bytes: &[u8]) -> Result<Topology, Message> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }

        // Parse the format number first, because a newer format may have different fields.
        let Format { format } = decode(bytes)?;
        if format > Topology::FORMAT {
            let text = format!(
                "format {format} is newer than the supported format ({})",
                Topology::FORMAT
            );
            return Err(Message::new(text).with_hint("upgrade the agent"));
        }

        let topology: Topology = decode(bytes)?;
        if topology.cluster != self.cluster {
            let text = format!(
                "the topology belongs to cluster \"{}\", not \"{}\"",
                excerpt(&topology.cluster),
                self.cluster
            );
            return Err(Message::new(text).with_hint("check `cluster` and `zookeeper.root`"));
        }
        Ok(topology)
    }
}

/// Parses the relative path of a lock, an agent record or a history record. Returns `None` for any other path.
fn parse_directory_entry(relative: &str) -> Option<Path> {
    if let Some(sequence) = relative.strip_prefix(LOCK_PREFIX) {
        return sequence.parse().ok().map(Path::Lock);
    }

    match relative.split_once('/')? {
        (AGENTS, name) if !name.contains('/') => Some(Path::Agent(name.to_owned())),
        (HISTORY, epoch) => epoch.parse().ok().map(Path::History),
        _ => None,
    }
}

/// Parses a record.
///
/// # Errors
/// The bytes are not JSON or not a valid `T`. The message has the line and column.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Message> {
    serde_json::from_slice(bytes).map_err(|error| {
        let kind = if error.is_data() { "invalid record" } else { "not JSON" };
        Message::new(excerpt(&error.to_string())).context(kind)
    })
}

/// Parses a record, and expands its abbreviated GTID sets with a base from `snapshot`.
///
/// # Errors
/// Those of [`decode`], or the record refers to an unknown base.
pub fn decode_expanded<T: DeserializeOwned + Abbreviable>(
    bytes: &[u8],
    snapshot: &ClusterSnapshot,
) -> Result<T, Message> {
    #[derive(Deserialize)]
    struct Stored {
        gtid_base: Option<Abbreviation>,
    }

    let mut record = decode(bytes)?;
    let Some(abbreviation) = decode::<Stored>(bytes)?.gtid_base else {
        return Ok(record);
    };
    let Some(base) = snapshot
        .known_gtid_bases()
        .find_map(|bases| bases.find(&abbreviation.id))
    else {
        return Err(Message::new(
            "the gtid_base znode lacks the GTIDs that this record refers to",
        ));
    };

    base.expand(&mut record, &abbreviation);
    Ok(record)
}

/// Shortens text that quotes a node. Agents log and publish the error, and ZooKeeper closes a connection that writes
/// more than 1 MB.
pub(super) fn excerpt(text: &str) -> String {
    text.chars()
        .filter(|character| !character.is_control())
        .take(MAX_EXCERPT_CHARS)
        .collect()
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
    fn unknown_fields_are_ignored() {
        let text = TOPOLOGY.replacen('{', r#"{"colour": "green", "#, 1);
        assert!(tree().topology(text.as_bytes()).is_ok());
    }

    #[test]
    fn unreadable_record_gives_a_reason() {
        let why = |text: &str| tree().topology(text.as_bytes()).unwrap_err().to_string();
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
        for (from, to) in [
            ("orders", &long),
            ("READ_WRITE", &long),
            (": 7,", &format!(": {},", u64::MAX)),
        ] {
            assert!(
                tree()
                    .topology(TOPOLOGY.replace(from, to).as_bytes())
                    .unwrap_err()
                    .to_string()
                    .len()
                    < 500,
                "{from}"
            );
        }
    }

    #[test]
    fn paths_round_trip() {
        let tree = tree();
        for path in [
            Path::Topology,
            Path::Master,
            Path::Lease,
            Path::GtidBase,
            Path::Agent("db1".into()),
            Path::Lock(17),
            Path::History(7),
            Path::Switchover,
            Path::Pause,
            Path::Maintenance,
        ] {
            assert_eq!(
                tree.path(&tree.node(&path)).as_ref(),
                Some(&path),
                "{}",
                tree.node(&path)
            );
        }
        assert_eq!(tree.node(&Path::Lock(17)), "/mysql-ha/orders/election/lock-0000000017");
        for foreign in [
            "/mysql-ha/orders",
            "/mysql-ha/orders/agents",
            "/mysql-ha/orders2/master",
            "/mysql-ha/orders/x/y",
        ] {
            assert_eq!(tree.path(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn parents_come_before_their_children() {
        assert_eq!(
            Tree::new("/a/b/", "c").parents()[..4],
            ["/a", "/a/b", "/a/b/c", "/a/b/c/agents"]
        );
        assert_eq!(Tree::new("/", "c").parents()[..2], ["/c", "/c/agents"]);
    }
}
