//! The agent's timestamped observations. The I/O layer fills them in, and decisions read them.

use std::time::Duration;

use super::node_config::NodeConfig;
use super::server::Server;
use super::snapshot::ClusterSnapshot;
use super::time::{Moment, Wall};

/// The input to one decision.
#[derive(Debug, Clone)]
pub struct View {
    /// This node's identity and configuration.
    pub config: NodeConfig,
    /// ZooKeeper as last seen.
    pub snapshot: ClusterSnapshot,
    /// Our server as last seen.
    pub server: Server,
    /// The local lease state after the last renewal.
    pub lease: Option<LocalLease>,
    /// The wall-clock time, for display and for the expiry of maintenance.
    pub wall: Wall,
}

/// The local lease state after the last renewal.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalLease {
    /// The epoch it was taken for.
    pub epoch: u64,
    /// When the lease expires: the send time of the last confirmed renewal, plus the TTL, minus the allowed clock
    /// drift. The server must be read-only by then.
    pub until: Moment,
    /// ZooKeeper has confirmed `writes_enabled` in the lease record.
    pub writes_enabled: bool,
    /// Read from the previous agent's lease file, and not yet confirmed in ZooKeeper by this process.
    pub inherited: bool,
    /// The failsafe window that ZooKeeper has confirmed in our lease record. Zero disables the failsafe.
    pub failsafe_window: Duration,
}
