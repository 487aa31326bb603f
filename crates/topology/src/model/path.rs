//! The nodes of a cluster's tree.

/// A node below `<root>/<cluster>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Path {
    /// `topology`
    Topology,
    /// `master`, ephemeral
    Master,
    /// `lease`
    Lease,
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
