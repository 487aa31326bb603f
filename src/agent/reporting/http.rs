//! The HTTP server's thread and data sources.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::error;

use crate::agent::cluster::coordination::History;
use crate::agent::context::TaskContext;
use crate::agent::shared::{HTTP_THREAD, Shared, now};
use crate::config::Config;
use crate::http::routes::{AgentState, route};
use crate::http::server::{Endpoint, Handler, Limits, serve};
use crate::os::clock;
use crate::os::runtime::limits::raise_open_files;
use mysql_ha_core::report::health_checks::LoopSnapshot;

/// Maximum concurrent connections, if the open files limit allows.
const CONNECTIONS: u64 = 1100;
/// Timeout for receiving a request and for sending the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the HTTP server. Returns the channel through which a reload changes the endpoint.
pub(crate) fn start(
    ctx: &TaskContext,
    last_cycle: watch::Receiver<Option<Arc<LoopSnapshot>>>,
    guard: watch::Receiver<Option<bool>>,
    history: History,
) -> watch::Sender<Option<Endpoint>> {
    let config = &ctx.config;
    let handler = request_handler(ctx.shared.clone(), last_cycle, guard, history);
    let (listen, endpoint) = watch::channel(None);
    listen_at(&listen, config);

    // Reserve half of the file descriptors for the rest of the agent.
    let open_files = raise_open_files(2 * CONNECTIONS);
    let max_connections = (open_files / 2).min(CONNECTIONS);
    let limits = Limits {
        connections: usize::try_from(max_connections).unwrap_or(1),
        streams: 0,
        timeout: REQUEST_TIMEOUT,
    };

    let server_name = server_header(&config.cluster, &config.name);
    let thread = std::thread::Builder::new().name(HTTP_THREAD.to_owned()).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(1)
            .build();
        match runtime {
            Ok(runtime) => runtime.block_on(serve(endpoint, server_name, limits, handler)),
            Err(error) => error!(event = "http_failed", %error, "cannot start the HTTP server's runtime"),
        }
    });
    if let Err(error) = thread {
        error!(event = "http_failed", %error, "cannot start the HTTP server's thread");
    }

    listen
}

/// Returns a handler that answers each request from the agent's current state.
fn request_handler(
    shared: Shared,
    last_cycle: watch::Receiver<Option<Arc<LoopSnapshot>>>,
    guard: watch::Receiver<Option<bool>>,
    history: History,
) -> Handler {
    Arc::new(move |method, uri| {
        // Clone the state, so that building a response never blocks a writer.
        let last_cycle = last_cycle.borrow().clone();
        let history = history.borrow().clone();
        let guard = *guard.borrow();
        let server = shared.server.get();
        let node = shared.config.borrow().clone();

        let ages = clock::ages(node.renew_interval, node.op_timeout);
        let state = AgentState {
            last_cycle: last_cycle.as_deref(),
            server: &server,
            history: history.as_ref().map(|records| records.as_slice()),
            guard,
            metrics: &shared.metrics,
            ages: &ages,
            // Read the clock last, so that no cloned timestamp is in the future.
            now: now(),
        };
        route(method, uri, &state).into()
    })
}

/// Returns the value of the `Server` header.
pub(crate) fn server_header(cluster: &str, name: &str) -> String {
    format!("mysql-ha-agent/{} ({cluster}/{name})", env!("CARGO_PKG_VERSION"))
}

/// Applies the configured listen address and host names.
pub(crate) fn listen_at(listen: &watch::Sender<Option<Endpoint>>, config: &Config) {
    let mut hosts = config.http.allowed_hosts.clone();
    // The host's own name often resolves to a loopback address.
    hosts.push(config.name.clone());
    hosts.push(config.mysql.advertise.host.clone());

    let endpoint = config.http.listen.as_ref().map(|address| Endpoint {
        address: address.to_string(),
        hosts,
    });
    listen.send_if_modified(|before| std::mem::replace(before, endpoint.clone()) != endpoint);
}
