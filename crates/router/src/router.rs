//! Accepts the clients of the ports, and routes them.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mysql_ha_client::{
    ActiveDsSelector, BinlogDsSelector, GroupDataSource, NamedDataSource, ReadingDsSelector, WatchOptions, ZkWatcher,
};
use strum::VariantNames;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::balance::LeastConnections;
use super::connect::{OnRejection, connect_until_handshake};
use super::listeners::{BindError, Listener, Listeners};
use super::metrics::PortMetrics;
use super::port::{Options, Port, PortKind};
use super::session::{self, ERR, Reason, Route, Sessions, error_code, frame};
use super::socket::Socket;
use super::topology_cache::TopologyCache;
use super::{proxied, relay};

/// Timeout for sending an error packet to a rejected client.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const TOPOLOGY_POLL: Duration = Duration::from_millis(10);

/// `route.wait` for binary log clients. Debezium stops for good when it is refused, so its own timeout decides.
const STREAM_WAIT: Duration = Duration::from_hours(24);

/// The longest message, in bytes, that clients show in full.
const MAX_MESSAGE_BYTES: usize = 500;

/// Why the router refuses a client. The names are the values of the metric's `reason` label.
#[derive(Clone, Copy, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
enum RefusalReason {
    MaxConnections,
    NoServer,
}

/// A handle to the ports. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    pub(super) watcher: ZkWatcher,
    pub(super) ports: Vec<Arc<Port>>,
    sessions: Option<Arc<Sessions>>,
}

/// The connections that are left of a router. They follow role changes as before.
pub struct Draining(Vec<Weak<Port>>);

impl Draining {
    /// Returns how many are open. It is too high while the router or its tasks exist.
    pub fn connections(&self) -> usize {
        self.0.iter().map(Weak::strong_count).sum()
    }
}

impl Router {
    /// Begins to watch `topology`, with the content of `cache` until ZooKeeper answers. With `sessions`, client
    /// sessions move to the new server in a switchover.
    pub fn new(
        mut watching: WatchOptions,
        cache: Option<&TopologyCache>,
        options: &Options,
        sessions: Option<Arc<Sessions>>,
    ) -> Self {
        if options.max_lag.is_some() || options.changes.is_some() {
            watching = watching.with_lag();
        }
        if options.proxy_protocol {
            watching = watching.proxy_header(proxied::header(None));
        }
        if let Some(cache) = cache {
            watching = cache.seed(watching);
        }
        let watcher = ZkWatcher::start(watching);

        let slots = Arc::new(Semaphore::new(options.max_connections));
        let mut ports = Vec::new();
        for (kind, listen) in options.ports() {
            let metrics = initial_metrics(sessions_of(kind, sessions.as_ref()).as_deref());
            let group = match kind {
                PortKind::Writes => primary(&watcher),
                PortKind::Reads => replicas(&watcher, options.max_lag, &metrics),
                PortKind::Changes => binlog_sources(&watcher),
            };

            let port = Arc::new(Port {
                kind,
                watcher: watcher.clone(),
                listen: listen.clone(),
                group: group.waiting_up_to(options.wait),
                slots: Arc::clone(&slots),
                options: options.clone(),
                metrics,
            });
            ports.push(port);
        }

        Self {
            watcher,
            ports,
            sessions,
        }
    }

    /// Waits until the topology has come from ZooKeeper.
    pub async fn has_topology(&self) {
        while self.watcher.last_topology().is_none() || !self.watcher.age().is_zero() {
            sleep(TOPOLOGY_POLL).await;
        }
    }

    /// Accepts connections until the returned tasks are dropped, which closes none of them.
    pub fn accept(&self, listeners: &Listeners) -> Result<JoinSet<()>, BindError> {
        let mut tasks = JoinSet::new();
        for port in &self.ports {
            let Port { kind, listen, .. } = &**port;
            let listener = listeners
                .get(listen)
                .map_err(|error| BindError::new(*kind, listen, error))?;
            tasks.spawn(Arc::clone(port).serve(listener, sessions_of(*kind, self.sessions.as_ref())));

            let name = kind.name();
            info!(
                event = "listening",
                cluster = self.watcher.cluster(),
                "listening for {name} on {listen}"
            );
        }
        Ok(tasks)
    }

    /// Returns a task that keeps the topology in `cache`.
    pub fn keep_updated(&self, cache: TopologyCache) -> impl Future<Output = ()> + use<> {
        cache.keep_updated(self.watcher.clone(), primary(&self.watcher))
    }

    /// Gives up this handle, to count the connections that outlast it.
    pub fn drain(self) -> Draining {
        Draining(self.ports.iter().map(Arc::downgrade).collect())
    }
}

fn sessions_of(kind: PortKind, sessions: Option<&Arc<Sessions>>) -> Option<Arc<Sessions>> {
    match kind {
        PortKind::Writes | PortKind::Reads => sessions.cloned(),
        // A binary log stream cannot move.
        PortKind::Changes => None,
    }
}

/// Returns a port's metrics with every counter at zero. A scraper misses the first increase of a counter that did not
/// exist before.
fn initial_metrics(sessions: Option<&Sessions>) -> PortMetrics {
    let mut metrics = PortMetrics::default();
    metrics.refused.initialize(RefusalReason::VARIANTS);

    if sessions.is_some() {
        metrics.sessions_moved = Some(0.into());
        metrics.sessions_closed.initialize(Reason::VARIANTS);
    }
    metrics
}

// The account options are unused, because clients authenticate themselves.

fn primary(watcher: &ZkWatcher) -> GroupDataSource {
    GroupDataSource::new(watcher, Default::default(), ActiveDsSelector)
}

fn binlog_sources(watcher: &ZkWatcher) -> GroupDataSource {
    GroupDataSource::new(watcher, Default::default(), BinlogDsSelector::new(watcher)).waiting_up_to(STREAM_WAIT)
}

fn replicas(watcher: &ZkWatcher, max_lag: Option<Duration>, metrics: &PortMetrics) -> GroupDataSource {
    let mut reading = ReadingDsSelector::default().or_primary();
    if let Some(max_lag) = max_lag {
        reading = reading.within(max_lag);
    }

    let selector = LeastConnections {
        reading,
        open: Arc::clone(&metrics.open),
        next_index: 0.into(),
    };
    GroupDataSource::new(watcher, Default::default(), selector)
}

impl Port {
    /// Accepts clients, and routes each one in its own task. Never returns.
    async fn serve(self: Arc<Self>, listener: Listener, sessions: Option<Arc<Sessions>>) {
        loop {
            match listener.accept().await {
                Ok(client) => {
                    tokio::spawn(Arc::clone(&self).route(client, sessions.clone()));
                }
                Err(error) => {
                    warn!(event = "accept_failed", %error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Connects `client` to a server, and serves it until the connection ends.
    async fn route(self: Arc<Self>, client: Socket, sessions: Option<Arc<Sessions>>) {
        let Self {
            kind, options, metrics, ..
        } = &*self;
        let Ok(_slot) = self.slots.try_acquire() else {
            let limit = options.max_connections;
            let text = format!("Too many connections through this router: route.max_connections is {limit}");
            return self.refuse(&client, RefusalReason::MaxConnections, &text).await;
        };

        let proxy_header = if options.proxy_protocol {
            proxied::header(client.addresses())
        } else {
            Vec::new()
        };
        let on_rejection = match kind {
            PortKind::Writes => OnRejection::KeepConnection,
            PortKind::Reads | PortKind::Changes => OnRejection::Fail,
        };
        let group = match kind {
            PortKind::Writes | PortKind::Reads => &self.group,
            // Each binary log client has its own group, which waits up to `STREAM_WAIT`.
            PortKind::Changes => &binlog_sources(&self.watcher),
        };

        let waiting = metrics.waiting.count();
        let connect = |address| connect_until_handshake(address, &proxy_header, on_rejection);
        let result = tokio::select! {
            result = group.open(connect) => result,
            // The client has disconnected. One that sends data before the handshake is left for the server to reject.
            Ok(false) | Err(_) = client.wait_for_data() => return,
        };
        drop(waiting);

        let (server, origin) = match result {
            Ok(opened) => opened,
            Err(error) => return self.refuse(&client, RefusalReason::NoServer, &error.to_string()).await,
        };
        metrics.forwarded.fetch_add(1, Ordering::Relaxed);

        if let Some(sessions) = &sessions {
            let route = Route {
                sessions,
                port: &self,
                proxy_header: &proxy_header,
            };
            return Box::pin(session::serve(&route, client, server, origin)).await;
        }

        let _counted = metrics.count_connection(origin.server().name());
        let (server, _address) = &server;
        match kind {
            PortKind::Writes | PortKind::Reads => relay::relay(&client, server, &origin, options.drain, metrics).await,
            PortKind::Changes => relay::relay_binlog(&client, server, &origin, &self).await,
        }
    }

    /// Sends an error instead of the handshake, best effort. MySQL rejects connections this way, so all clients show
    /// it.
    async fn refuse(&self, client: &Socket, reason: RefusalReason, text: &str) {
        self.metrics.refused.with(reason.into(), |count| *count += 1);

        let code = match reason {
            RefusalReason::MaxConnections => error_code::TOO_MANY_CONNECTIONS,
            RefusalReason::NoServer => error_code::CANNOT_CONNECT,
        };
        let _ = timeout(REFUSE_TIMEOUT, client.write_all(&refusal(code, text))).await;
    }
}

/// Encodes an error packet. It has no SQLSTATE, because that is negotiated in the handshake.
fn refusal(code: u16, text: &str) -> Vec<u8> {
    let end = text.floor_char_boundary(MAX_MESSAGE_BYTES);
    let truncated = &text.as_bytes()[..end];

    let payload = [&[ERR][..], &code.to_le_bytes(), truncated].concat();
    let (packet, _next_sequence) = frame(0, &payload);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_packet_has_the_right_length() {
        assert_eq!(refusal(1040, "no"), [5, 0, 0, 0, 0xff, 0x10, 0x04, b'n', b'o']);
        let long = refusal(2003, &"ü".repeat(1000));
        assert_eq!(
            (usize::from(long[0]) + 256 * usize::from(long[1]), long.len()),
            (3 + MAX_MESSAGE_BYTES, 4 + 3 + MAX_MESSAGE_BYTES)
        );
    }
}
