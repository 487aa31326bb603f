//! The router's state for `/status` and `/metrics` (`docs/reference/http.md#router`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mysql_ha_client::{NamedDataSource, StateDataSource, ZkWatcher};
use serde::Serialize;
use strum::VariantNames;

use super::port::Port;
use super::session::Reason;

/// The router's state. Its JSON form is a stable interface.
#[derive(Debug, Serialize)]
pub struct Status<'a> {
    /// The cluster's name.
    pub cluster: &'a str,
    /// The epoch of the `topology` in use; 0 before one was read.
    pub epoch: u64,
    /// 0 while the watch on `topology` works.
    pub topology_age_seconds: f64,
    /// Each server's state.
    pub servers: BTreeMap<String, String>,
    /// The ports by name.
    pub ports: BTreeMap<&'a str, PortStatus>,
}

/// One port's state.
#[derive(Debug, Serialize)]
pub struct PortStatus {
    /// Its address.
    pub listen: String,
    /// The servers that may get new connections. If empty, new connections wait.
    pub leads_to: Vec<String>,
    /// Open connections by server.
    pub open: BTreeMap<String, usize>,
    /// Connections that are waiting for a server.
    pub held: u64,
    /// Connections forwarded so far.
    pub led: u64,
    /// Refused connections by reason.
    pub refused: BTreeMap<&'static str, u64>,
    /// Sessions that moved to another server. Only with `route.keep_sessions`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sessions_moved: Option<u64>,
    /// Sessions that could not move, by reason. Only with `route.keep_sessions`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sessions_closed: BTreeMap<&'static str, u64>,
    /// Bytes sent by applications.
    pub bytes_to_servers: u64,
    /// Bytes sent by servers.
    pub bytes_to_applications: u64,
}

impl<'a> Status<'a> {
    pub(super) fn new(watcher: &'a ZkWatcher, ports: &[Arc<Port>]) -> Self {
        let servers = ports.iter().flat_map(|port| port.group.servers());
        Self {
            cluster: watcher.cluster(),
            epoch: watcher.epoch(),
            topology_age_seconds: watcher.age().as_secs_f64(),
            servers: servers.map(|server| (server.name().to_owned(), server.state().to_string())).collect(),
            ports: ports.iter().map(|port| (port.name, PortStatus::new(port))).collect(),
        }
    }
}

impl PortStatus {
    fn new(port: &Port) -> Self {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let metrics = &port.metrics;
        let reasons = if port.sessions.is_some() { Reason::VARIANTS } else { &[] };
        Self {
            listen: port.listen.to_string(),
            leads_to: port.destinations(),
            open: metrics.open.read(),
            held: read(&metrics.waiting),
            led: read(&metrics.forwarded),
            refused: BTreeMap::from([
                ("max_connections", read(&metrics.refused_max_connections)),
                ("no_server", read(&metrics.refused_no_server)),
            ]),
            sessions_moved: port.sessions.as_ref().map(|_| read(&metrics.moved)),
            sessions_closed: reasons.iter().map(|reason| (*reason, metrics.closed(reason))).collect(),
            bytes_to_servers: read(&metrics.bytes_to_servers),
            bytes_to_applications: read(&metrics.bytes_to_clients),
        }
    }
}
