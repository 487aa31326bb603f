//! The router process.

use std::io;
use std::path::Path;
use std::sync::Arc;

use mysql_ha_client::{LastTopology, WatchOptions};
use mysql_ha_core::model::message::Message;
use mysql_ha_router::{Options, Router, SessionOptions, Sessions, TopologyCache};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::pages::{self, LIMITS};
use crate::config::sections::{Listen, Route};
use crate::config::{Config, HostPort};
use crate::http::server::Endpoint;
use crate::os::clock;
use crate::os::files::private;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::os::runtime::limits::raise_open_files;
use crate::os::systemd::notify::{self, Notifier};
use crate::store::{self, StateDir};

/// File descriptors reserved for ZooKeeper, logging and the runtime.
const OTHER_FILES: usize = 100;

/// Runs the router until it is told to stop.
pub(crate) async fn run(config: Config) -> Result<(), SubcommandError> {
    let route = &config.route;
    let keep_sessions = if route.keep_sessions {
        let sessions = Sessions::new(&session_options(&config)).map_err(usage)?;
        Some(Arc::new(sessions))
    } else {
        None
    };

    let options = Options {
        max_connections: fit_file_limit(route.max_connections),
        ..router_options(route)
    };

    let (_state_dir_lock, cache) = match open_cache(&route.state_dir) {
        Ok((lock, cache)) => (Some(lock), Some(cache)),
        Err(why) => {
            warn!(
                event = "not_kept",
                "the topology is not cached, so a restarted router must wait for ZooKeeper: \
                 route.state_dir is unusable: {why}"
            );
            (None, None)
        }
    };

    let mut tasks = JoinSet::new();
    tasks.spawn(ignore_hangups());
    let router = match Router::start(watch_options(&config), cache, &options, keep_sessions, &mut tasks).await {
        Ok(router) => router,
        // The address may become available soon, so use an exit code that restarts the service.
        Err(error) => return Err(SubcommandError::new(Exit::No, error)),
    };

    if let Some(address) = &route.http {
        let mut hosts = config.http.allowed_hosts.clone();
        hosts.push(config.name.clone());
        let endpoint = Endpoint {
            address: address.to_string(),
            hosts,
        };
        tasks.spawn(pages::serve(router, endpoint));
    }

    // The first completed cycle tells systemd that the service is ready.
    Notifier::default().cycle_completed(clock::now());
    notify::stop_signal().await;

    notify::stopping();
    info!(event = "stopped", "stopping the router and closing its connections");
    Ok(())
}

/// Locks `dir`, and reads the topology cache in it.
fn open_cache(dir: &Path) -> Result<(StateDir, TopologyCache), Message> {
    // Check only our files. Other routers may have subdirectories here, owned by other users.
    private::check(dir, "topology")?;
    let lock = StateDir::take(dir)?;

    let file = store::topology_cache::<LastTopology>(dir);
    let path = file.path().to_owned();
    let read = file.try_read().map_err(io::Error::other);
    let write = move |last: &LastTopology| file.write(last).map_err(io::Error::other);
    Ok((lock, TopologyCache::new(path, read, Box::new(write))))
}

/// Ignores SIGHUP. Otherwise `pkill -HUP mysql-ha-agent`, meant for the agent, would close all client connections. The
/// handler is installed by this call, before the future is polled.
fn ignore_hangups() -> impl Future<Output = ()> {
    let hangups = signal(SignalKind::hangup());
    async move {
        let Ok(mut hangups) = hangups else { return };
        while hangups.recv().await.is_some() {
            let message = Message::new("ignoring SIGHUP: the router cannot reload its configuration")
                .with_hint("restart the router, which closes all connections; topology changes need no restart");
            warn!(event = "not_reloaded", "{message}");
        }
    }
}

/// Raises the open file limit for `connections`, and returns how many it allows. Each needs two descriptors. A router
/// without a free descriptor could not even accept a client to refuse it.
fn fit_file_limit(connections: usize) -> usize {
    let reserved = LIMITS.streams + OTHER_FILES;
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
