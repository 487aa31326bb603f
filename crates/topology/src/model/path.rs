//! The nodes of a cluster's tree.

use std::fmt;

/// The parent of the agents' records.
pub const AGENTS: &str = "agents";
/// The parent of the election's locks.
pub const ELECTION: &str = "election";
/// The parent of the incidents.
pub const INCIDENTS: &str = "incidents";
/// The parent of the records of role changes.
pub const HISTORY: &str = "history";
pub(crate) const CONTROL: &str = "control";

pub(crate) const LOCK_PREFIX: &str = "election/lock-";
const INCIDENT_PREFIX: &str = "incidents/incident-";

/// A node below `<root>/<cluster>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Path {
    /// `topology`
    Topology,
    /// `master`, ephemeral
    Master,
    /// `lease`
    Lease,
    /// `gtid_base`
    GtidBase,
    /// `agents/<name>`, ephemeral
    Agent(String),
    /// `election/lock-<sequence>`
    Lock(i64),
    /// `election/lock-`, ephemeral sequential. Only valid for creation.
    NewLock,
    /// `incidents/incident-`, persistent sequential. Only valid for creation.
    NewIncident,
    /// `history/<epoch>`
    History(u64),
    /// `control/switchover`
    Switchover,
    /// `control/pause`
    Pause,
    /// `control/maintenance`
    Maintenance,
}

/// Formats the path relative to `<root>/<cluster>`.
impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Topology => write!(f, "topology"),
            Path::Master => write!(f, "master"),
            Path::Lease => write!(f, "lease"),
            Path::GtidBase => write!(f, "gtid_base"),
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
