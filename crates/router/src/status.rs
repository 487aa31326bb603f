//! The router's state for `/status` and `/metrics` (`docs/reference/http.md#router`, `docs/reference/metrics.md`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use mysql_ha_client::{NamedDataSource, StateDataSource};
use prometheus::core::Collector;
use prometheus::{Gauge, GaugeVec, IntCounterVec, Opts, Registry};
use serde::Serialize;

use super::metrics::PortMetrics;
use super::router::Router;

/// The router's state. Its JSON form is a stable interface.
#[derive(Debug, Serialize)]
pub struct Status<'a> {
    /// The cluster's name.
    pub cluster: &'a str,
    /// The epoch of the `topology` in use; 0 before one was read.
    epoch: u64,
    /// 0 while the watch on `topology` works.
    topology_age_seconds: f64,
    /// Each server's state.
    servers: BTreeMap<String, String>,
    ports: BTreeMap<&'a str, PortStatus<'a>>,
}

#[derive(Debug, Serialize)]
struct PortStatus<'a> {
    listen: String,
    /// The servers that may get new connections. If empty, new connections wait.
    leads_to: Vec<String>,
    #[serde(flatten)]
    metrics: &'a PortMetrics,
}

impl Router {
    /// Returns the current state.
    #[must_use]
    pub fn status(&self) -> Status<'_> {
        let servers = self.ports.iter().flat_map(|port| port.group.servers());
        let ports = self.ports.iter().map(|port| {
            (
                port.name,
                PortStatus {
                    listen: port.listen.to_string(),
                    leads_to: port.destinations(),
                    metrics: &port.metrics,
                },
            )
        });
        Status {
            cluster: self.watcher.cluster(),
            epoch: self.watcher.epoch(),
            topology_age_seconds: self.watcher.age().as_secs_f64(),
            servers: servers
                .map(|server| (server.name().to_owned(), server.state().to_string()))
                .collect(),
            ports: ports.collect(),
        }
    }
}

impl Status<'_> {
    /// Adds this state to `registry`, which must not have these metrics yet.
    pub fn register_metrics(&self, registry: &Registry) {
        let gauge = |name: &str, help: &str, value: f64| register(registry, Gauge::new(name, help)).set(value);
        let gauge_vec =
            |name: &str, help: &str, labels: &[&str]| register(registry, GaugeVec::new(Opts::new(name, help), labels));
        let counter_vec = |name: &str, help: &str, labels: &[&str]| {
            register(registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        gauge(
            "router_epoch",
            "The epoch of the topology in use; 0 before one was read.",
            self.epoch as f64,
        );
        let help = "How long the router has been unable to watch the topology; normally 0.";
        gauge("router_topology_age_seconds", help, self.topology_age_seconds);
        let help = "Whether new connections may go to this server.";
        let routable = gauge_vec("router_leads_to", help, &["port", "server"]);
        let open = gauge_vec(
            "router_connections",
            "Open connections to this server.",
            &["port", "server"],
        );
        let waiting = gauge_vec("router_held", "Connections waiting for a server.", &["port"]);
        let forwarded = counter_vec("router_led_total", "Connections forwarded to a server.", &["port"]);
        let refused = counter_vec(
            "router_refused_total",
            "Refused connections, by reason.",
            &["port", "reason"],
        );
        let sent = counter_vec(
            "router_to_servers_bytes_total",
            "Bytes sent by applications.",
            &["port"],
        );
        let received = counter_vec(
            "router_to_applications_bytes_total",
            "Bytes sent by servers.",
            &["port"],
        );
        let moved = counter_vec(
            "router_sessions_moved_total",
            "Sessions that moved to another server.",
            &["port"],
        );
        let help = "Sessions that were closed because they could not move, by reason.";
        let closed = counter_vec("router_sessions_closed_total", help, &["port", "reason"]);
        for (&port, PortStatus { leads_to, metrics, .. }) in &self.ports {
            let add = |to: &IntCounterVec, count: &AtomicU64| {
                to.with_label_values(&[port]).inc_by(count.load(Ordering::Relaxed))
            };
            metrics.sessions_moved.iter().for_each(|count| add(&moved, count));
            add(&forwarded, &metrics.forwarded);
            add(&sent, &metrics.bytes_to_servers);
            add(&received, &metrics.bytes_to_clients);
            metrics
                .sessions_closed
                .each(|reason, count| closed.with_label_values(&[port, reason]).inc_by(*count));
            metrics
                .refused
                .each(|reason, count| refused.with_label_values(&[port, reason]).inc_by(*count));
            metrics
                .open
                .each(|server, count| open.with_label_values(&[port, server]).set(count.get() as f64));
            waiting.with_label_values(&[port]).set(metrics.waiting.get() as f64);
            for server in self.servers.keys() {
                routable
                    .with_label_values(&[port, server.as_str()])
                    .set(f64::from(leads_to.contains(server)));
            }
        }
    }
}

fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let registered = metric.and_then(|metric| registry.register(Box::new(metric.clone())).map(|()| metric));
    registered.expect("invariant: metric definitions are valid constants")
}
