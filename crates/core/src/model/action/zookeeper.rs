//! The transactions on ZooKeeper, and the records that they write.

use std::collections::BTreeMap;

use mysql_ha_topology::model::path::Path;
use serde::Serialize;

use crate::model::gtid_base::GtidBases;
use crate::model::records::{
    AgentRecord, HistoryRecord, Incident, Lease, Maintenance, Master, Pause, SwitchoverRequest, Topology, Vote,
};

/// A transaction on ZooKeeper.
#[derive(Debug, Clone, PartialEq)]
pub struct Write {
    /// The purpose, which identifies the write in logs.
    pub purpose: Purpose,
    /// The operations, applied atomically.
    pub ops: Vec<Op>,
}

/// The purpose of a ZooKeeper write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// Create the first `topology` of a running replica set.
    Adopt,
    /// Take over the znodes and lease of this agent's previous process.
    TakeOver,
    /// Recreate `master` in the same epoch, after staying writable without ZooKeeper.
    RecreateMaster,
    /// Delete the `master` node of an unreachable primary, for a fast takeover.
    Depose,
    /// Vote in the election.
    Vote,
    /// Delete this node's vote.
    Withdraw,
    /// Claim `master`.
    Claim,
    /// Name the now writable server as the primary in `topology`.
    Publish,
    /// Release the lease once the server is proven read-only or dead.
    Release,
    /// Delete a `master` node that this agent owns but cannot use.
    DropStrayMaster,
    /// Update the members or their states.
    Members,
    /// Report the progress of a switchover.
    Progress,
    /// End a member's maintenance.
    Maintenance,
    /// Record an incident.
    Incident,
    /// Record a completed role change.
    History,
    /// Store a new base for abbreviated GTID sets.
    GtidBase,
}

impl Purpose {
    /// Returns the name for logs and for `observe` mode.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Adopt => "adopt cluster",
            Self::TakeOver => "take over lease",
            Self::RecreateMaster => "recreate master znode",
            Self::Depose => "depose primary",
            Self::Vote => "vote",
            Self::Withdraw => "withdraw vote",
            Self::Claim => "claim primary role",
            Self::Publish => "publish primary",
            Self::Release => "release lease",
            Self::DropStrayMaster => "delete unused master znode",
            Self::Members => "update topology",
            Self::Progress => "update switchover request",
            Self::Maintenance => "end maintenance",
            Self::Incident => "record incident",
            Self::History => "record role change",
            Self::GtidBase => "store GTID base",
        }
    }
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    /// The node must exist with this version.
    Check(Path, i32),
    /// Create a node.
    Create(Path, Record),
    /// Replace a node's content; it must have this version.
    Set(Path, Record, i32),
    /// Delete a node; it must have this version.
    Delete(Path, i32),
}

impl Op {
    /// Replaces the observed `version` of a node, or creates the node if there was none.
    #[must_use]
    pub fn put(path: Path, record: Record, version: Option<i32>) -> Self {
        match version {
            Some(version) => Op::Set(path, record, version),
            None => Op::Create(path, record),
        }
    }

    /// Returns the node that the operation refers to.
    #[must_use]
    pub fn path(&self) -> &Path {
        match self {
            Op::Check(path, _) | Op::Create(path, _) | Op::Set(path, ..) | Op::Delete(path, _) => path,
        }
    }

    /// Replaces this version of `topology`.
    #[must_use]
    pub fn set_topology(next: Topology, version: i32) -> Op {
        Op::Set(Path::Topology, Record::Topology(Box::new(next)), version)
    }
}

/// The content of a znode.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Record {
    /// `topology`
    Topology(Box<Topology>),
    /// `master`
    Master(Master),
    /// `lease`
    Lease(Lease),
    /// `gtid_base`
    GtidBase(GtidBases),
    /// `agents/<name>`
    Agent(Box<AgentRecord>),
    /// `election/lock-…`
    Vote(Vote),
    /// `incidents/…`
    Incident(Incident),
    /// `history/<epoch>`
    History(Box<HistoryRecord>),
    /// `control/switchover`
    Switchover(SwitchoverRequest),
    /// `control/pause`
    Pause(Pause),
    /// `control/maintenance`
    Maintenance(BTreeMap<String, Maintenance>),
}
