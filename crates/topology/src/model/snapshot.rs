//! The cluster's ZooKeeper nodes, as last read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::gtid_base::GtidBases;
use super::message::Message;
use super::records::{AgentRecord, Lease, Maintenance, Master, Pause, Restore, SwitchoverRequest, Topology, Vote};
use super::time::Moment;

/// ZooKeeper as last seen.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterSnapshot {
    /// The session state.
    pub session: Session,
    /// All nodes below were read on the current connection. Do not act on them otherwise.
    pub complete: bool,
    /// `topology`.
    pub topology: Node<Topology>,
    /// The last record of a `topology` that has disappeared, while the node stays absent.
    pub lost_topology: Option<Topology>,
    /// `master`.
    pub master: Node<Master>,
    /// `lease`.
    pub lease: Node<Lease>,
    /// `gtid_base`. The sets in the other records are already expanded with it.
    pub gtid_base: Node<Arc<GtidBases>>,
    /// The last record of a `gtid_base` that was deleted or damaged. Other records may still refer to it.
    pub lost_gtid_base: Option<Arc<GtidBases>>,
    /// `agents/*` by name.
    pub agents: BTreeMap<String, Versioned<AgentRecord>>,
    /// The `agents/*` that hold no valid record, with the reason. Decisions treat these agents as absent.
    pub unreadable_agents: BTreeMap<String, UnreadableAgent>,
    /// `election/lock-*` by sequence.
    pub locks: BTreeMap<i64, Versioned<Vote>>,
    /// `control/switchover`.
    pub switchover: Node<SwitchoverRequest>,
    /// `control/pause`.
    pub pause: Node<Pause>,
    /// `control/maintenance`.
    pub maintenance: Node<BTreeMap<String, Maintenance>>,
    /// The other nodes, except `topology`, that hold no valid record: the reason by path. Such a node is still
    /// [`Node::Present`] if the record that was overwritten is known.
    pub damaged: BTreeMap<String, Message>,
}

impl ClusterSnapshot {
    /// Whether the snapshot is current: the session is connected, and all nodes were read on this connection.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.complete && matches!(self.session, Session::Connected { .. })
    }

    /// Returns `topology`, or its last record if the node has disappeared.
    #[must_use]
    pub fn last_topology(&self) -> Option<&Topology> {
        self.topology.record().or(self.lost_topology.as_ref())
    }

    /// Returns the record of `gtid_base`, and then a lost one.
    pub fn known_gtid_bases(&self) -> impl Iterator<Item = &Arc<GtidBases>> {
        self.gtid_base.record().into_iter().chain(&self.lost_gtid_base)
    }

    /// Returns how long the session has been disconnected, or `None` if it is connected.
    #[must_use]
    pub fn lost_for(&self, now: Moment) -> Option<Duration> {
        match self.session {
            Session::Lost { since } => Some(now.since(since)),
            Session::Connected { .. } => None,
        }
    }

    /// Returns the last server that was allowed to enable writes.
    ///
    /// A holder records `writes_enabled` in the lease before it enables writes, and updates `topology` afterwards. If
    /// it dies in between, it may have accepted writes while `topology` still names its predecessor (found by
    /// simulation).
    #[must_use]
    pub fn last_writer(&self) -> Option<&str> {
        let topology = self.topology.record()?;

        if let Some(lease) = self.lease.record()
            && lease.writes_enabled
            && lease.epoch == topology.epoch
        {
            return Some(&lease.name);
        }
        topology.last_writer.as_deref()
    }

    /// Returns whether `control/pause` exists. An unreadable record counts, because its pause may be in effect.
    #[must_use]
    pub fn has_pause_request(&self) -> bool {
        !matches!(self.pause, Node::Absent)
    }

    /// Returns a member's maintenance, which may be an orderly shutdown.
    #[must_use]
    pub fn maintenance_of(&self, name: &str) -> Option<&Maintenance> {
        self.maintenance.record()?.get(name)
    }

    /// Returns the maintenance that an operator has requested. Only that suspends repairs and silences alerts.
    #[must_use]
    pub fn planned_maintenance(&self, name: &str) -> Option<&Maintenance> {
        self.maintenance_of(name).filter(|entry| entry.stopping.is_none())
    }

    /// Returns the restore that is under way on a member.
    #[must_use]
    pub fn restore_of(&self, name: &str) -> Option<&Restore> {
        self.maintenance_of(name)?.restore.as_ref()
    }

    /// Returns whether an agent is registered as `name`, even if its record cannot be read.
    #[must_use]
    pub fn has_agent_node(&self, name: &str) -> bool {
        self.agents.contains_key(name) || self.unreadable_agents.contains_key(name)
    }

    /// Returns the node of agent `name` if session `id` owns it.
    #[must_use]
    pub fn agent_in(&self, name: &str, id: i64) -> Option<&Versioned<AgentRecord>> {
        self.agents.get(name).filter(|agent| agent.owner == id)
    }
}

/// Why an `agents/<name>` node has no record that this release can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnreadableAgent {
    /// Its content is not a valid record, or may not be read.
    Invalid(Message),
    /// The agent's format is below `format::OLDEST`.
    TooOld(TooOld),
}

/// The node of an agent that is too old.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TooOld {
    /// Its `agent_version`.
    pub release: String,
    /// The node's data version, which grows while the agent is alive.
    pub version: i32,
}

/// The state of the ZooKeeper session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Session {
    /// Connected.
    Connected {
        /// When the current connection was established.
        since: Moment,
        /// The session timeout that ZooKeeper granted, which is the lease TTL.
        granted: Duration,
        /// The session's id: the owner of our ephemeral nodes.
        id: i64,
    },
    /// Disconnected.
    Lost {
        /// When the connection was lost.
        since: Moment,
    },
}

impl Default for Session {
    fn default() -> Self {
        Session::Lost { since: Moment(0) }
    }
}

/// A znode that may be absent or unparsable.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Node<T> {
    /// No such node (or not read yet: see [`ClusterSnapshot::complete`]).
    #[default]
    Absent,
    /// The node holds a valid record.
    Present(Versioned<T>),
    /// The node exists but holds no valid record.
    Unreadable {
        /// What is wrong with it.
        why: Message,
        /// Its version.
        version: i32,
    },
}

impl<T> Node<T> {
    /// Returns the record and its metadata, if valid. `None` does not prove that the node is absent.
    #[must_use]
    pub fn present(&self) -> Option<&Versioned<T>> {
        match self {
            Node::Present(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the version of the node, even if its record is invalid.
    #[must_use]
    pub fn version(&self) -> Option<i32> {
        match self {
            Node::Absent => None,
            Node::Present(Versioned { version, .. }) | Node::Unreadable { version, .. } => Some(*version),
        }
    }

    /// Whether the node exists and its record is unknown.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Node::Unreadable { .. })
    }

    /// Returns the record without metadata.
    #[must_use]
    pub fn record(&self) -> Option<&T> {
        self.present().map(|node| &node.record)
    }
}

/// A record with its znode metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct Versioned<T> {
    /// The record.
    pub record: T,
    /// The node's data version, for versioned writes.
    pub version: i32,
    /// The session that owns an ephemeral node; 0 for a persistent one.
    pub owner: i64,
    /// The zxid that created the node. Distinguishes a recreated node from its predecessor.
    pub created: i64,
    /// When this version was first seen locally. The wait for a lease starts here. It may be backdated for a lease
    /// renewed while we were disconnected (`timing::sent_by`).
    pub first_seen: Moment,
}

impl Versioned<AgentRecord> {
    /// Returns whether the record shows the agent's server as it was after `moment`. A new record can have an old
    /// reading.
    #[must_use]
    pub fn has_read_since(&self, moment: Moment) -> bool {
        let Some(server) = &self.record.server else {
            return false;
        };
        let Some(reading_age) = server.reading_age_ms.map(Duration::from_millis) else {
            return false;
        };

        // A record is up to one heartbeat interval older than it looks.
        self.first_seen > moment + reading_age + self.record.intervals.heartbeat()
    }
}
