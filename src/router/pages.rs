//! The router's `/status` and `/metrics` endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::watch;

use super::port::Port;
use crate::datasource::{DataSource, NamedDataSource, StateDataSource, ZkWatcher};
use crate::http::answer::{Answer, read_only};
use crate::http::page::{Page, flag};
use crate::http::server::{Limits, serve};

/// Low limits, so that HTTP clients cannot starve application connections.
const LIMITS: Limits = Limits { connections: 50, time: Duration::from_secs(5) };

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
    /// Serves HTTP on `address` until the router exits.
    pub(super) async fn serve(self, address: String) {
        let who = format!("mysql-ha-route/{} ({})", env!("CARGO_PKG_VERSION"), self.watcher.cluster());
        let (_never_changes, listen) = watch::channel(Some(address));
        serve(listen, who, LIMITS, Arc::new(move |method, target| read_only(method, || self.page(target)))).await;
    }

    fn page(&self, target: &str) -> Answer {
        match target.split('?').next() {
            Some("/status") => Answer::json(200, &self.status()),
            Some("/metrics") => self.metrics().answer(),
            _ => Answer::line(404, "no such path; valid paths: /status /metrics"),
        }
    }

    fn status(&self) -> Status<'_> {
        let servers = self.ports.iter().flat_map(|port| port.group.servers());
        Status {
            cluster: self.watcher.cluster(),
            epoch: self.watcher.epoch(),
            topology_age_seconds: self.watcher.age().as_secs_f64(),
            servers: servers.map(|server| (server.name().to_owned(), server.state().to_string())).collect(),
            ports: self.ports.iter().map(|port| (port.name, PortStatus::of(port))).collect(),
        }
    }

    fn metrics(&self) -> Page {
        let Status { epoch, topology_age_seconds, servers, ports, .. } = self.status();
        let mut page = Page::begin();
        page.gauge("router_epoch", "The epoch of the topology in use; 0 before one was read.", Some(epoch as f64));
        let help = "How long the router has been unable to watch the topology; normally 0.";
        page.gauge("router_topology_age_seconds", help, Some(topology_age_seconds));
        let mut metric = |name, kind, help, values: &dyn Fn(&PortStatus) -> Values| {
            page.head(name, kind, help);
            for (port, status) in &ports {
                for (label, value) in values(status) {
                    page.sample(name, &format!("{{port=\"{port}\"{label}}}"), value);
                }
            }
        };
        metric("router_leads_to", "gauge", "Whether new connections may go to this server.", &|port| {
            servers.keys().map(|server| (label("server", server), flag(port.leads_to.contains(server)))).collect()
        });
        metric("router_connections", "gauge", "Open connections to this server.", &|port| {
            port.open.iter().map(|(server, open)| (label("server", server), *open as f64)).collect()
        });
        metric("router_held", "gauge", "Connections waiting for a server.", &|port| alone(port.held));
        metric("router_led_total", "counter", "Connections forwarded to a server.", &|port| alone(port.led));
        metric("router_refused_total", "counter", "Refused connections, by reason.", &|port| {
            port.refused.iter().map(|(reason, count)| (label("reason", reason), *count as f64)).collect()
        });
        let help = "Bytes sent by applications.";
        metric("router_to_servers_bytes_total", "counter", help, &|port| alone(port.bytes_to_servers));
        let help = "Bytes sent by servers.";
        metric("router_to_applications_bytes_total", "counter", help, &|port| alone(port.bytes_to_applications));
        page
    }
}

/// One port's samples: an extra label, which may be empty, and the value.
type Values = Vec<(String, f64)>;

fn label(name: &str, value: &str) -> String {
    format!(",{name}=\"{value}\"")
}

fn alone(value: u64) -> Values {
    vec![(String::new(), value as f64)]
}

impl PortStatus {
    fn of(port: &Port) -> Self {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let leads_to = port.group.servers().into_iter().map(|server| server.name().to_owned());
        let tally = &port.tally;
        Self {
            listen: port.at.to_string(),
            leads_to: leads_to.filter(|server| port.group.still_gives(server)).collect(),
            open: tally.open.read(),
            held: read(&tally.held),
            led: read(&tally.led),
            refused: tally.refused.read(),
            bytes_to_servers: read(&tally.asked),
            bytes_to_applications: read(&tally.answered),
        }
    }
}
