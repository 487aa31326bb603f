//! The router's `/status`, `/metrics` and `/events` endpoints.

use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode, Uri};
use mysql_ha_router::{Router, Status};
use tokio::sync::watch;

use crate::http::response::{Response, json, read_only, text};
use crate::http::scrape::Scrape;
use crate::http::server::{self, Endpoint, Handler, Limits, Reply};

/// Low limits, so that HTTP clients cannot starve application connections.
pub(super) const LIMITS: Limits = Limits { connections: 50, streams: 250, timeout: Duration::from_secs(5) };

/// Serves HTTP on `endpoint` until the router exits.
pub(super) async fn serve(router: Router, endpoint: Endpoint) {
    let name = format!("mysql-ha-route/{} ({})", env!("CARGO_PKG_VERSION"), router.status().cluster);
    let (_sender, listen) = watch::channel(Some(endpoint));
    let (sender, states) = watch::channel(String::new());
    let source = router.clone();
    let handler: Handler = Arc::new(move |method, uri| match (method, uri.path()) {
        (&Method::GET, "/events") => Reply::Events(states.clone()),
        _ => read_only(method, || page(&source, uri)).into(),
    });
    // The first state is published before the first request is accepted.
    tokio::join!(router.publish_events(&sender), server::serve(listen, name, LIMITS, handler));
}

fn page(router: &Router, uri: &Uri) -> Response {
    match uri.path() {
        "/status" => json(StatusCode::OK, &router.status()),
        "/metrics" => metrics(&router.status()),
        "/events" => text(StatusCode::OK, "GET streams the router's state as server-sent events"),
        _ => text(StatusCode::NOT_FOUND, "no such path; valid paths: /status /metrics /events"),
    }
}

fn metrics(router: &Status<'_>) -> Response {
    let scrape = Scrape::new();
    let help = "The epoch of the topology in use; 0 before one was read.";
    scrape.gauge("router_epoch", help, Some(router.epoch as f64));
    let help = "How long the router has been unable to watch the topology; normally 0.";
    scrape.gauge("router_topology_age_seconds", help, Some(router.topology_age_seconds));
    let help = "Whether new connections may go to this server.";
    let routable = scrape.gauge_vec("router_leads_to", help, &["port", "server"]);
    let open = scrape.gauge_vec("router_connections", "Open connections to this server.", &["port", "server"]);
    let waiting = scrape.gauge_vec("router_held", "Connections waiting for a server.", &["port"]);
    let forwarded = scrape.counter_vec("router_led_total", "Connections forwarded to a server.", &["port"]);
    let help = "Refused connections, by reason.";
    let refused = scrape.counter_vec("router_refused_total", help, &["port", "reason"]);
    let sent = scrape.counter_vec("router_to_servers_bytes_total", "Bytes sent by applications.", &["port"]);
    let received = scrape.counter_vec("router_to_applications_bytes_total", "Bytes sent by servers.", &["port"]);
    for (&port, status) in &router.ports {
        for server in router.servers.keys() {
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
