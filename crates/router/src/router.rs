//! Opens the ports.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_client::{ActiveDsSelector, GroupDataSource, ReadingDsSelector, WatchOptions, ZkWatcher};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::balance::{LeastConnections, OpenConnections};
use super::events;
use super::metrics::PortMetrics;
use super::port::{Listen, Listener, Port, READS};
use super::session::{SessionOptions, Sessions};
use super::status::Status;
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
    pub keep_sessions: Option<KeepSessions>,
}

/// The keys that a router needs to move sessions.
#[derive(Clone)]
pub struct KeepSessions(Arc<Sessions>);

impl KeepSessions {
    /// Also disables core dumps of this process, which will hold passwords.
    ///
    /// # Errors
    /// A message that names the unusable setting and has a hint.
    pub fn new(options: &SessionOptions) -> Result<Self, String> {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)
            .map_err(|error| format!("cannot disable core dumps: {error}"))?;
        if options.ca_file.is_none() {
            warn!(
                event = "servers_unverified",
                "servers are not verified, so a host that poses as one can obtain the applications' passwords; \
                 hint: set mysql.tls.ca_file"
            );
        }
        Ok(Self(Arc::new(Sessions::new(options)?)))
    }
}

/// A port cannot listen.
#[derive(Debug)]
pub struct BindError {
    /// `writes` or `reads`.
    pub port: &'static str,
    /// Its address.
    pub listen: Listen,
    /// The cause.
    pub error: io::Error,
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { port, listen, error } = self;
        let hint =
            if error.kind() == io::ErrorKind::NotFound { "create the socket's directory" } else { "free the address" };
        write!(f, "cannot listen on {listen}: {error}; hint: {hint}, or change route.{port}")
    }
}

/// A handle to the running ports. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    watcher: ZkWatcher,
    ports: Vec<Arc<Port>>,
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
        let open = OpenConnections::default();
        for (name, listen, group, open) in [
            ("writes", &options.writes, primary(watcher), OpenConnections::default()),
            (READS, &options.reads, replicas(watcher, options.max_lag, &open), open),
        ] {
            let Some(listen) = listen else { continue };
            let failed = |error| BindError { port: name, listen: listen.clone(), error };
            let listener = Listener::bind(listen).await.map_err(failed)?;
            let port = Arc::new(Port {
                name,
                listen: listen.clone(),
                group: group.waiting_up_to(options.wait),
                slots: Arc::clone(&slots),
                max_connections: options.max_connections,
                drain: options.drain,
                proxy_protocol: options.proxy_protocol,
                sessions: options.keep_sessions.as_ref().map(|keep| Arc::clone(&keep.0)),
                metrics: PortMetrics::new(open),
            });
            tasks.spawn(Arc::clone(&port).serve(listener));
            ports.push(port);
            info!(event = "listening", cluster = watcher.cluster(), "listening for {name} on {listen}");
        }
        if let Some(cache) = cache {
            tasks.spawn(cache.keep_updated(watcher.clone(), primary(watcher)));
        }
        Ok(Self { watcher: watcher.clone(), ports })
    }

    /// Returns the current state.
    #[must_use]
    pub fn status(&self) -> Status<'_> {
        Status::new(&self.watcher, &self.ports)
    }

    /// Sends the ports' destinations as JSON whenever they change. Never returns.
    pub async fn publish_events(&self, sender: &watch::Sender<String>) {
        events::publish(&self.watcher, &self.ports, sender).await;
    }
}

// The account options are unused, because clients authenticate themselves.

fn primary(watcher: &ZkWatcher) -> GroupDataSource {
    GroupDataSource::new(watcher, Default::default(), ActiveDsSelector)
}

/// `open` counts the current connections to each server.
fn replicas(watcher: &ZkWatcher, max_lag: Option<Duration>, open: &OpenConnections) -> GroupDataSource {
    let reading = ReadingDsSelector::default().or_primary();
    let reading = match max_lag {
        Some(bound) => reading.within(bound),
        None => reading,
    };
    GroupDataSource::new(watcher, Default::default(), LeastConnections::new(reading, open.clone()))
}
