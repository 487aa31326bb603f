//! The router's state for `/status` and `/metrics` (`docs/reference/http.md#router`, `docs/reference/metrics.md`).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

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
    #[serde(rename = "leads_to")]
    destinations: Vec<String>,
    #[serde(flatten)]
    metrics: &'a PortMetrics,
}

impl Router {
    /// Returns the current state.
    #[must_use]
    pub fn status(&self) -> Status<'_> {
        let mut status = Status {
            cluster: self.watcher.cluster(),
            epoch: self.watcher.epoch(),
            topology_age_seconds: self.watcher.age().as_secs_f64(),
            servers: BTreeMap::new(),
            ports: BTreeMap::new(),
        };

        for server in self.ports.iter().flat_map(|port| port.group.servers()) {
            status
                .servers
                .insert(server.name().to_owned(), server.state().to_string());
        }

        for port in &self.ports {
            let port_status = PortStatus {
                listen: port.listen.to_string(),
                destinations: port.destinations(),
                metrics: &port.metrics,
            };
            status.ports.insert(port.kind.name(), port_status);
        }
        status
    }
}

impl Status<'_> {
    /// Adds this state to `registry`, which must not have these metrics yet.
    pub fn register_metrics(&self, registry: &Registry) {
        let registrar = Registrar(registry);
        self.register_topology(&registrar);
        self.register_connections(&registrar);
        self.register_traffic(&registrar);
        self.register_sessions(&registrar);
    }

    fn register_topology(&self, registrar: &Registrar<'_>) {
        registrar.gauge(
            "router_epoch",
            "The epoch of the topology in use; 0 before one was read.",
            self.epoch as f64,
        );
        registrar.gauge(
            "router_topology_age_seconds",
            "How long the router has been unable to watch the topology; normally 0.",
            self.topology_age_seconds,
        );
        let routable = registrar.gauge_vec(
            "router_leads_to",
            "Whether new connections may go to this server.",
            &["port", "server"],
        );

        for (&port, status) in &self.ports {
            for server in self.servers.keys() {
                let is_destination = status.destinations.contains(server);
                routable
                    .with_label_values(&[port, server.as_str()])
                    .set(f64::from(is_destination));
            }
        }
    }

    fn register_connections(&self, registrar: &Registrar<'_>) {
        let open = registrar.gauge_vec(
            "router_connections",
            "Open connections to this server.",
            &["port", "server"],
        );
        let waiting = registrar.gauge_vec("router_held", "Connections waiting for a server.", &["port"]);
        let forwarded = registrar.counter_vec("router_led_total", "Connections forwarded to a server.", &["port"]);
        let refused = registrar.counter_vec(
            "router_refused_total",
            "Refused connections, by reason.",
            &["port", "reason"],
        );

        for (&port, PortStatus { metrics, .. }) in &self.ports {
            forwarded
                .with_label_values(&[port])
                .inc_by(metrics.forwarded.load(Ordering::Relaxed));
            metrics
                .refused
                .each(|reason, count| refused.with_label_values(&[port, reason]).inc_by(*count));
            metrics
                .open
                .each(|server, count| open.with_label_values(&[port, server]).set(count.get() as f64));
            waiting.with_label_values(&[port]).set(metrics.waiting.get() as f64);
        }
    }

    fn register_traffic(&self, registrar: &Registrar<'_>) {
        let sent = registrar.counter_vec(
            "router_to_servers_bytes_total",
            "Bytes sent by applications.",
            &["port"],
        );
        let received = registrar.counter_vec(
            "router_to_applications_bytes_total",
            "Bytes sent by servers.",
            &["port"],
        );

        for (&port, PortStatus { metrics, .. }) in &self.ports {
            let to_servers = metrics.bytes_to_servers.load(Ordering::Relaxed);
            let to_clients = metrics.bytes_to_clients.load(Ordering::Relaxed);
            sent.with_label_values(&[port]).inc_by(to_servers);
            received.with_label_values(&[port]).inc_by(to_clients);
        }
    }

    fn register_sessions(&self, registrar: &Registrar<'_>) {
        let moved = registrar.counter_vec(
            "router_sessions_moved_total",
            "Sessions that moved to another server.",
            &["port"],
        );
        let closed = registrar.counter_vec(
            "router_sessions_closed_total",
            "Sessions that were closed because they could not move, by reason.",
            &["port", "reason"],
        );

        for (&port, PortStatus { metrics, .. }) in &self.ports {
            if let Some(count) = &metrics.sessions_moved {
                moved.with_label_values(&[port]).inc_by(count.load(Ordering::Relaxed));
            }
            metrics
                .sessions_closed
                .each(|reason, count| closed.with_label_values(&[port, reason]).inc_by(*count));
        }
    }
}

/// Creates metrics and adds them to a registry.
struct Registrar<'a>(&'a Registry);

impl Registrar<'_> {
    fn gauge(&self, name: &str, help: &str, value: f64) {
        self.register(Gauge::new(name, help)).set(value);
    }

    fn gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.register(GaugeVec::new(Opts::new(name, help), labels))
    }

    fn counter_vec(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.register(IntCounterVec::new(Opts::new(name, help), labels))
    }

    fn register<M: Collector + Clone + 'static>(&self, metric: prometheus::Result<M>) -> M {
        const VALID: &str = "invariant: metric definitions are valid constants";

        let metric = metric.expect(VALID);
        self.0.register(Box::new(metric.clone())).expect(VALID);
        metric
    }
}
