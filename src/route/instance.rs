//! A router with one configuration. A reload replaces it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_client::{LastTopology, WatchOptions};
use mysql_ha_core::model::message::Message;
use mysql_ha_router::{Draining, Listeners, Options, Router, SessionOptions, Sessions, TopologyCache};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::pages::{self, LIMITS};
use crate::config::sections::{Listen, Route};
use crate::config::{Config, HostPort};
use crate::http::server::Endpoint;
use crate::os::files::private;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::os::runtime::limits::raise_open_files;
use crate::store::{self, StateDir};

/// File descriptors reserved for ZooKeeper, logging and the runtime.
const OTHER_FILES: usize = 100;

/// How long a router that is to replace another gets to read the topology.
pub(super) const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(10);

/// The lock on `route.state_dir`, and the cache in it.
type Cache = (StateDir, TopologyCache);

pub(super) struct Instance {
    pub config: Config,
    pub listeners: Listeners,
    router: Router,
    tasks: JoinSet<()>,
}

impl Instance {
    /// Starts the first router. It serves at once, from the cached topology if need be.
    pub(super) async fn start(config: Config) -> Result<Self, SubcommandError> {
        let cache = open_cache_or_warn(&config.route.state_dir);
        let mut instance = Self::new(config, &Listeners::default(), cache.as_ref(), 0).await?;

        instance.accept()?;
        instance.serve_the_rest(cache);
        Ok(instance)
    }

    /// Prepares a router that shares the `listeners` of the one that it is to replace, and accepts no client yet.
    /// This process has `connections` open.
    ///
    /// # Errors
    /// It could not route a client, so the present router must go on.
    pub(super) async fn prepare(
        config: Config,
        listeners: &Listeners,
        connections: usize,
    ) -> Result<Self, SubcommandError> {
        let instance = Self::new(config, listeners, None, connections).await?;
        if timeout(TOPOLOGY_TIMEOUT, instance.router.has_topology()).await.is_err() {
            let why = Message::new("ZooKeeper has not sent the cluster's topology")
                .with_hint("check cluster and zookeeper in the configuration, and reload again");
            return Err(SubcommandError::new(Exit::ZooKeeperUnreachable, why));
        }
        Ok(instance)
    }

    async fn new(
        config: Config,
        shared: &Listeners,
        cache: Option<&Cache>,
        draining: usize,
    ) -> Result<Self, SubcommandError> {
        let route = &config.route;
        let sessions = route.keep_sessions.then(|| Sessions::new(&session_options(&config)));
        let sessions = sessions.transpose().map_err(usage)?.map(Arc::new);
        let options = Options {
            max_connections: fit_file_limit(route.max_connections, draining),
            ..router_options(route)
        };

        // The address may become available soon, so use an exit code that restarts the service.
        let listeners = shared
            .open(&options)
            .await
            .map_err(|error| SubcommandError::new(Exit::No, error))?;
        Ok(Self {
            router: Router::new(
                watch_options(&config),
                cache.map(|(_, cache)| cache),
                &options,
                sessions,
            ),
            config,
            listeners,
            tasks: JoinSet::new(),
        })
    }

    /// Begins to accept clients, beside any other router on the same listeners.
    pub(super) fn accept(&mut self) -> Result<(), SubcommandError> {
        let tasks = self.router.accept(&self.listeners);
        self.tasks = tasks.map_err(|error| SubcommandError::new(Exit::No, error))?;
        Ok(())
    }

    /// Takes over what only one router can have, once its predecessor has stopped: the cache and the HTTP port.
    pub(super) fn succeed(&mut self) {
        self.serve_the_rest(open_cache_or_warn(&self.config.route.state_dir));
    }

    fn serve_the_rest(&mut self, cache: Option<Cache>) {
        if let Some((lock, cache)) = cache {
            let updates = self.router.keep_updated(cache);
            self.tasks.spawn(async move {
                let _lock = lock;
                updates.await;
            });
        }

        let config = &self.config;
        if let Some(address) = &config.route.http {
            let mut hosts = config.http.allowed_hosts.clone();
            hosts.push(config.name.clone());
            let endpoint = Endpoint {
                address: address.to_string(),
                hosts,
            };
            self.tasks.spawn(pages::serve(self.router.clone(), endpoint));
        }
    }

    /// Returns about how many connections it has.
    pub(super) fn connections(&self) -> usize {
        self.router.clone().drain().connections()
    }

    /// Accepts no more clients, and frees the cache and the HTTP port. Its connections stay open.
    pub(super) async fn stop(mut self) -> Draining {
        self.tasks.shutdown().await;
        self.router.drain()
    }
}

fn open_cache_or_warn(dir: &Path) -> Option<Cache> {
    let warn = |why: &Message| {
        warn!(
            event = "not_kept",
            "the topology is not cached, so a restarted router must wait for ZooKeeper: \
             route.state_dir is unusable: {why}"
        );
    };
    open_cache(dir).inspect_err(warn).ok()
}

/// Locks `dir`, and reads the topology cache in it.
fn open_cache(dir: &Path) -> Result<Cache, Message> {
    // Check only our files. Other routers may have subdirectories here, owned by other users.
    private::check(dir, "topology")?;
    let lock = StateDir::take(dir)?;

    let file = store::topology_cache::<LastTopology>(dir);
    let path = file.path().to_owned();
    let read = file.try_read().map_err(io::Error::other);
    let write = move |last: &LastTopology| file.write(last).map_err(io::Error::other);
    Ok((lock, TopologyCache::new(path, read, Box::new(write))))
}

/// Raises the open file limit for `connections`, and returns how many it allows. Each needs two descriptors. A router
/// without a free descriptor could not even accept a client to refuse it. `draining` older connections are open too.
fn fit_file_limit(connections: usize, draining: usize) -> usize {
    let reserved = LIMITS.streams + OTHER_FILES + 2 * draining;
    let wanted = 2 * connections + reserved;
    let allowed = usize::try_from(raise_open_files(wanted as u64)).unwrap_or(usize::MAX);
    if allowed >= wanted {
        return connections;
    }

    // A tiny limit is shared, so that some clients can connect.
    let possible = (allowed - reserved.min(allowed / 2)) / 2;
    let possible = possible.min(connections);
    let text = format!(
        "the open file limit is {allowed}, but route.max_connections = {connections} needs {wanted}; allowing \
         {possible} connections"
    );
    let message = Message::new(text).with_hint("raise LimitNOFILE= in the unit, or lower route.max_connections");
    warn!(event = "few_files", "{message}");
    possible
}

fn session_options(config: &Config) -> SessionOptions {
    SessionOptions {
        identity: config.route.tls.files(),
        ca_file: config.mysql.tls().map(|tls| tls.ca_file.clone()),
        move_every: std::env::var("MYSQL_HA_ROUTE_MOVE_ALWAYS")
            .ok()
            .and_then(|value| value.parse().ok())
            .unwrap_or(0),
    }
}

fn router_options(route: &Route) -> Options {
    let listen = |listen: &Listen| match listen {
        Listen::Tcp(address) => mysql_ha_router::Listen::Tcp(address.to_string()),
        Listen::Socket(path) => mysql_ha_router::Listen::Socket(path.display().to_string()),
    };
    Options {
        writes: route.writes.as_ref().map(listen),
        reads: route.reads.as_ref().map(listen),
        changes: route.changes.as_ref().map(listen),
        wait: route.wait,
        max_lag: route.max_lag,
        drain: route.drain,
        max_connections: route.max_connections,
        proxy_protocol: route.proxy_protocol,
    }
}

fn watch_options(config: &Config) -> WatchOptions {
    let zookeeper = &config.zookeeper;
    let options = WatchOptions::new(&config.cluster, &connect_string(&zookeeper.hosts)).root(&zookeeper.root);
    // Ignore `session_timeout`: it is the lease TTL, and the router owns no ephemeral nodes. Such a short session would
    // expire whenever this host stalls, and each expiry costs a ZooKeeper transaction.
    let mut options = options.op_timeout(zookeeper.op_timeout);

    let standby = &config.route.standby;
    if !standby.zookeeper.is_empty() {
        let cluster = if standby.cluster.is_empty() {
            &config.cluster
        } else {
            &standby.cluster
        };
        options = options.standby(cluster, &connect_string(&standby.zookeeper));
    }
    if config.route.standby_reads {
        options = options.with_standby_reads();
    }

    if let Some(auth) = zookeeper.auth() {
        options = options.user(&auth.user, auth.password.reveal());
    }
    if let Some(tls) = zookeeper.tls() {
        options = options.tls(tls.ca_file.clone(), tls.identity.files());
    }
    options
}

/// Returns `hosts` as the comma-separated list that a ZooKeeper client takes.
fn connect_string(hosts: &[HostPort]) -> String {
    hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Program, load_as};

    #[test]
    fn watch_options_match_the_configuration() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "cluster: orders\nzookeeper: {hosts: [zk1:2181], root: /other, op_timeout: 700ms}\n";
        std::fs::write(file.path(), text).unwrap();
        let options = format!("{:?}", watch_options(&load_as(file.path(), Program::Router).unwrap()));
        assert!(
            options.contains("/other/orders") && options.contains("op_timeout: 700ms"),
            "{options}"
        );
    }
}
