//! The router's `/status`, `/metrics` and `/events` endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::{Method, StatusCode, Uri};
use mysql_ha_client::{NamedDataSource, StateDataSource, ZkWatcher};
use serde::Serialize;
use tokio::sync::watch;

use super::events;
use super::port::Port;
use crate::http::response::{Response, json, read_only, text};
use crate::http::scrape::Scrape;
use crate::http::server::{Endpoint, Handler, Limits, Reply, serve};

/// Low limits, so that HTTP clients cannot starve application connections.
pub(super) const LIMITS: Limits = Limits { connections: 50, streams: 250, timeout: Duration::from_secs(5) };

/// The state that responses are computed from.
pub(super) struct Pages {
    pub(super) watcher: ZkWatcher,
    /// Never empty.
    pub(super) ports: Vec<Arc<Port>>,
}

/// `/status`.
#[derive(Serialize)]
struct Status<'a> {
    cluster: &'a str,
    epoch: u64,
    /// 0 while the watch on `topology` works.
    topology_age_seconds: f64,
    servers: BTreeMap<String, String>,
    ports: BTreeMap<&'a str, PortStatus>,
}

#[derive(Serialize)]
struct PortStatus {
    listen: String,
    /// The servers that may get new connections. If empty, new connections wait.
    leads_to: Vec<String>,
    open: BTreeMap<String, usize>,
    held: u64,
    led: u64,
    refused: BTreeMap<&'static str, u64>,
    bytes_to_servers: u64,
    bytes_to_applications: u64,
}

impl Pages {
    /// Serves HTTP on `endpoint` until the router exits.
    pub(super) async fn serve(self, endpoint: Endpoint) {
        let name = format!("mysql-ha-route/{} ({})", env!("CARGO_PKG_VERSION"), self.watcher.cluster());
        let (_sender, listen) = watch::channel(Some(endpoint));
        let (watcher, ports) = (self.watcher.clone(), self.ports.clone());
        let (sender, states) = watch::channel(String::new());
        let handler: Handler = Arc::new(move |method, uri| match (method, uri.path()) {
            (&Method::GET, "/events") => Reply::Events(states.clone()),
            _ => read_only(method, || self.route(uri)).into(),
        });
        // The first state is published before the first request is accepted.
        tokio::join!(events::publish(&watcher, &ports, &sender), serve(listen, name, LIMITS, handler));
    }

    fn route(&self, uri: &Uri) -> Response {
        match uri.path() {
            "/status" => json(StatusCode::OK, &self.status()),
            "/metrics" => self.status().metrics(),
            "/events" => text(StatusCode::OK, "GET streams the router's state as server-sent events"),
            _ => text(StatusCode::NOT_FOUND, "no such path; valid paths: /status /metrics /events"),
        }
    }

    fn status(&self) -> Status<'_> {
        let servers = self.ports.iter().flat_map(|port| port.group.servers());
        Status {
            cluster: self.watcher.cluster(),
            epoch: self.watcher.epoch(),
            topology_age_seconds: self.watcher.age().as_secs_f64(),
            servers: servers.map(|server| (server.name().to_owned(), server.state().to_string())).collect(),
            ports: self.ports.iter().map(|port| (port.name, PortStatus::new(port))).collect(),
        }
    }
}

impl Status<'_> {
    fn metrics(&self) -> Response {
        let scrape = Scrape::new();
        let help = "The epoch of the topology in use; 0 before one was read.";
        scrape.gauge("router_epoch", help, Some(self.epoch as f64));
        let help = "How long the router has been unable to watch the topology; normally 0.";
        scrape.gauge("router_topology_age_seconds", help, Some(self.topology_age_seconds));
        let help = "Whether new connections may go to this server.";
        let routable = scrape.gauge_vec("router_leads_to", help, &["port", "server"]);
        let open = scrape.gauge_vec("router_connections", "Open connections to this server.", &["port", "server"]);
        let waiting = scrape.gauge_vec("router_held", "Connections waiting for a server.", &["port"]);
        let forwarded = scrape.counter_vec("router_led_total", "Connections forwarded to a server.", &["port"]);
        let help = "Refused connections, by reason.";
        let refused = scrape.counter_vec("router_refused_total", help, &["port", "reason"]);
        let sent = scrape.counter_vec("router_to_servers_bytes_total", "Bytes sent by applications.", &["port"]);
        let received = scrape.counter_vec("router_to_applications_bytes_total", "Bytes sent by servers.", &["port"]);
        for (&port, status) in &self.ports {
            for server in self.servers.keys() {
                routable.with_label_values(&[port, server.as_str()]).set(f64::from(status.leads_to.contains(server)));
            }
            for (server, &count) in &status.open {
                open.with_label_values(&[port, server.as_str()]).set(count as f64);
            }
            for (&reason, &count) in &status.refused {
                refused.with_label_values(&[port, reason]).inc_by(count);
            }
            waiting.with_label_values(&[port]).set(status.held as f64);
            forwarded.with_label_values(&[port]).inc_by(status.led);
            sent.with_label_values(&[port]).inc_by(status.bytes_to_servers);
            received.with_label_values(&[port]).inc_by(status.bytes_to_applications);
        }
        scrape.into_response()
    }
}

impl PortStatus {
    fn new(port: &Port) -> Self {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let metrics = &port.metrics;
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
            bytes_to_servers: read(&metrics.bytes_to_servers),
            bytes_to_applications: read(&metrics.bytes_to_clients),
        }
    }
}
