//! The router's Prometheus metrics (`docs/reference/metrics.md`).

use prometheus::core::Collector;
use prometheus::{Gauge, GaugeVec, IntCounterVec, Opts, Registry};

use super::status::Status;

impl Status<'_> {
    /// Adds this state to `registry`, which must not have these metrics yet.
    pub fn register_metrics(&self, registry: &Registry) {
        let gauge = |name: &str, help: &str, value: f64| register(registry, Gauge::new(name, help)).set(value);
        let gauge_vec =
            |name: &str, help: &str, labels: &[&str]| register(registry, GaugeVec::new(Opts::new(name, help), labels));
        let counter_vec = |name: &str, help: &str, labels: &[&str]| {
            register(registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let help = "The epoch of the topology in use; 0 before one was read.";
        gauge("router_epoch", help, self.epoch as f64);
        let help = "How long the router has been unable to watch the topology; normally 0.";
        gauge("router_topology_age_seconds", help, self.topology_age_seconds);
        let help = "Whether new connections may go to this server.";
        let routable = gauge_vec("router_leads_to", help, &["port", "server"]);
        let open = gauge_vec("router_connections", "Open connections to this server.", &["port", "server"]);
        let waiting = gauge_vec("router_held", "Connections waiting for a server.", &["port"]);
        let forwarded = counter_vec("router_led_total", "Connections forwarded to a server.", &["port"]);
        let help = "Refused connections, by reason.";
        let refused = counter_vec("router_refused_total", help, &["port", "reason"]);
        let sent = counter_vec("router_to_servers_bytes_total", "Bytes sent by applications.", &["port"]);
        let received = counter_vec("router_to_applications_bytes_total", "Bytes sent by servers.", &["port"]);
        let moved = counter_vec("router_sessions_moved_total", "Sessions that moved to another server.", &["port"]);
        let help = "Sessions that were closed because they could not move, by reason.";
        let closed = counter_vec("router_sessions_closed_total", help, &["port", "reason"]);
        for (&port, status) in &self.ports {
            if let Some(count) = status.sessions_moved {
                moved.with_label_values(&[port]).inc_by(count);
            }
            for (&reason, &count) in &status.sessions_closed {
                closed.with_label_values(&[port, reason]).inc_by(count);
            }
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
    }
}

fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let registered = metric.and_then(|metric| registry.register(Box::new(metric.clone())).map(|()| metric));
    registered.expect("invariant: metric definitions are valid constants")
}
