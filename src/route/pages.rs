//! The router's `/status`, `/metrics` and `/events` endpoints.

use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode, Uri};
use mysql_ha_router::Router;
use tokio::sync::watch;

use crate::http::response::{Response, json, read_only, text};
use crate::http::scrape::Scrape;
use crate::http::server::{self, Endpoint, Handler, Limits, Reply};

/// Low limits, so that HTTP clients cannot starve application connections.
pub(super) const LIMITS: Limits = Limits {
    connections: 50,
    streams: 250,
    timeout: Duration::from_secs(5),
};

/// Serves HTTP on `endpoint` until the router exits.
pub(super) async fn serve(router: Router, endpoint: Endpoint) {
    let name = format!(
        "mysql-ha-route/{} ({})",
        env!("CARGO_PKG_VERSION"),
        router.status().cluster
    );
    // A reload starts another server, so the endpoint never changes.
    let (_endpoint_sender, listen) = watch::channel(Some(endpoint));

    let (event_sender, events) = watch::channel(String::new());
    let handler_router = router.clone();
    let handler: Handler = Arc::new(move |method, uri| match (method, uri.path()) {
        (&Method::GET, "/events") => Reply::Events(events.clone()),
        _ => read_only(method, || page(&handler_router, uri)).into(),
    });

    // The first state is published before the first request is accepted.
    tokio::join!(
        router.publish_events(&event_sender),
        server::serve(listen, name, LIMITS, handler)
    );
}

fn page(router: &Router, uri: &Uri) -> Response {
    match uri.path() {
        "/status" => json(StatusCode::OK, &router.status()),
        "/metrics" => {
            let scrape = Scrape::new();
            router.status().register_metrics(scrape.registry());
            scrape.into_response()
        }
        "/events" => text(StatusCode::OK, "GET streams the router's state as server-sent events"),
        _ => text(
            StatusCode::NOT_FOUND,
            "no such path; valid paths: /status /metrics /events",
        ),
    }
}
