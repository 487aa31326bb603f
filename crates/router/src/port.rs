//! A listening port of the router.

use std::sync::Arc;
use std::time::Duration;

use mysql_ha_client::{DataSource, GroupDataSource, NamedDataSource, ZkWatcher};
use tokio::sync::Semaphore;

use super::metrics::PortMetrics;

/// The settings of a [`Router`](crate::Router). They have the names of the `route` keys.
#[derive(Clone)]
pub struct Options {
    /// The listener for read-write connections.
    pub writes: Option<Listen>,
    /// The listener for read-only connections.
    pub reads: Option<Listen>,
    /// The listener for clients that read the binary log.
    pub changes: Option<Listen>,
    /// How long a new connection is held while there is no server for it.
    pub wait: Duration,
    /// The lag above which a replica gets no new connections.
    pub max_lag: Option<Duration>,
    /// How long statements may keep running after a server becomes read-only.
    pub drain: Duration,
    /// The maximum number of concurrent connections on all ports.
    pub max_connections: usize,
    /// Whether to send client addresses with the PROXY protocol.
    pub proxy_protocol: bool,
}

impl Options {
    /// Returns the ports that are configured.
    pub(super) fn ports(&self) -> impl Iterator<Item = (PortKind, &Listen)> {
        let all = [
            (PortKind::Writes, &self.writes),
            (PortKind::Reads, &self.reads),
            (PortKind::Changes, &self.changes),
        ];
        all.into_iter()
            .filter_map(|(kind, listen)| Some((kind, listen.as_ref()?)))
    }
}

/// Where a port listens.
#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub enum Listen {
    /// `host:port`.
    #[strum(to_string = "{0}")]
    Tcp(String),
    /// The path of a Unix socket.
    #[strum(to_string = "{0}")]
    Socket(String),
}

/// Which clients a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortKind {
    /// Clients that need the primary.
    Writes,
    /// Read-only clients, which go to a replica if there is one.
    Reads,
    /// Clients that read the binary log.
    Changes,
}

impl PortKind {
    /// Returns the port's name in the configuration, the status and the metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::Reads => "reads",
            Self::Changes => "changes",
        }
    }
}

/// A listening port, which routes each client to a server of `group`.
pub(super) struct Port {
    pub(super) kind: PortKind,
    pub(super) watcher: ZkWatcher,
    pub(super) listen: Listen,
    pub(super) group: GroupDataSource,
    /// Free connection slots, shared by all ports.
    pub(super) slots: Arc<Semaphore>,
    pub(super) options: Options,
    pub(super) metrics: PortMetrics,
}

impl Port {
    pub(super) fn is_for_writes(&self) -> bool {
        self.kind == PortKind::Writes
    }

    /// Returns the servers that may get new connections. If there are none, new connections wait.
    pub(super) fn destinations(&self) -> Vec<String> {
        let names = self.group.servers().into_iter().map(|server| server.name().to_owned());
        names.filter(|name| self.group.still_gives(name)).collect()
    }

    /// Waits until a new `topology` removes `server` from this port's destinations.
    pub(super) async fn stops_routing_to(&self, server: &str) {
        loop {
            let (is_destination, topology_changed) = self.watcher.observe(|| self.group.still_gives(server));
            if !is_destination {
                return;
            }
            topology_changed.await;
        }
    }
}
