//! Opens the ports.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_client::{ActiveDsSelector, GroupDataSource, ReadingDsSelector, WatchOptions, ZkWatcher};
use strum::VariantNames;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tracing::info;

use super::balance::LeastConnections;
use super::metrics::PortMetrics;
use super::port::{Listen, Listener, Port};
use super::session::{Reason, Sessions};
use super::topology_cache::TopologyCache;

/// The settings of a [`Router`]. They have the names of the `route` keys.
#[derive(Clone)]
pub struct Options {
    /// The listener for read-write connections.
    pub writes: Option<Listen>,
    /// The listener for read-only connections.
    pub reads: Option<Listen>,
    /// How long a new connection is held while there is no server for it.
    pub wait: Duration,
    /// The lag above which a replica gets no new connections.
    pub max_lag: Option<Duration>,
    /// How long statements may keep running after a server becomes read-only.
    pub drain: Duration,
    /// The maximum number of concurrent connections on both ports.
    pub max_connections: usize,
    /// Whether to send client addresses with the PROXY protocol.
    pub proxy_protocol: bool,
    /// Present if sessions move with a switchover.
    pub keep_sessions: Option<Arc<Sessions>>,
}

/// A port cannot listen.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {listen}: {error}; hint: {hint}, or change route.{port}")]
pub struct BindError {
    port: &'static str,
    listen: Listen,
    error: io::Error,
    hint: &'static str,
}

/// A handle to the running ports. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    pub(super) watcher: ZkWatcher,
    pub(super) ports: Vec<Arc<Port>>,
}

impl Router {
    /// Watches `topology` and opens the ports. They accept connections until `tasks` is dropped.
    pub async fn start(
        mut watching: WatchOptions,
        cache: Option<TopologyCache>,
        options: &Options,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, BindError> {
        if options.max_lag.is_some() {
            watching = watching.with_lag();
        }
        if let Some(cache) = &cache {
            watching = cache.seed(watching);
        }
        let watcher = &ZkWatcher::start(watching);
        let slots = Arc::new(Semaphore::new(options.max_connections));
        let mut ports = Vec::new();
        for (name, listen, writes) in [("writes", &options.writes, true), ("reads", &options.reads, false)] {
            let Some(listen) = listen.clone() else { continue };
            let listener = Listener::bind(&listen).await.map_err(|error| {
                let hint = if error.kind() == io::ErrorKind::NotFound {
                    "create the socket's directory"
                } else {
                    "free the address"
                };
                BindError { port: name, listen: listen.clone(), error, hint }
            })?;
            info!(event = "listening", cluster = watcher.cluster(), "listening for {name} on {listen}");
            let moved = options.keep_sessions.as_ref().map(|_| 0.into());
            let metrics = PortMetrics { sessions_moved: moved, ..PortMetrics::default() };
            // A scraper sees the first increase only of a counter that exists.
            ["max_connections", "no_server"].iter().for_each(|reason| metrics.refused.with(reason, |_| ()));
            let reasons = Reason::VARIANTS.iter().filter(|_| options.keep_sessions.is_some());
            reasons.for_each(|reason| metrics.sessions_closed.with(reason, |_| ()));
            let group = if writes { primary(watcher) } else { replicas(watcher, options.max_lag, &metrics) };
            let (group, slots) = (group.waiting_up_to(options.wait), Arc::clone(&slots));
            let port = Arc::new(Port { name, writes, listen, group, slots, options: options.clone(), metrics });
            tasks.spawn(Arc::clone(&port).serve(listener));
            ports.push(port);
        }
        if let Some(cache) = cache {
            tasks.spawn(cache.keep_updated(watcher.clone(), primary(watcher)));
        }
        Ok(Self { watcher: watcher.clone(), ports })
    }
}

// The account options are unused, because clients authenticate themselves.

fn primary(watcher: &ZkWatcher) -> GroupDataSource {
    GroupDataSource::new(watcher, Default::default(), ActiveDsSelector)
}

fn replicas(watcher: &ZkWatcher, max_lag: Option<Duration>, metrics: &PortMetrics) -> GroupDataSource {
    let reading = max_lag.into_iter().fold(ReadingDsSelector::default().or_primary(), ReadingDsSelector::within);
    let selector = LeastConnections { reading, open: Arc::clone(&metrics.open), next_index: 0.into() };
    GroupDataSource::new(watcher, Default::default(), selector)
}
