//! Watches `topology` and notifies the data sources.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

use mysql_ha_topology::model::records::{AgentRecord, Topology};
use mysql_ha_topology::model::snapshot::{ClusterSnapshot, Node, Versioned};
use mysql_ha_topology::model::time::Moment;
use mysql_ha_topology::tls::files::Files;
use mysql_ha_topology::zookeeper::session::{Auth, Options, Readers, SessionHandle};
use mysql_ha_topology::zookeeper::tree::Tree;
use mysql_ha_topology::zookeeper::viewer::Viewer;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until};
use tracing::{info, warn};

use super::listener::{DsChangeEvent, locked};
use super::snapshot::{Lag, LastTopology, Snapshot, Stamp, Verdict, compare_versions};

/// The minimum time between refreshes, so that a burst of rejected writes is coalesced.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for ZooKeeper at startup before using the cached topology, which may name an old primary.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Which cluster to watch, and how to connect to ZooKeeper.
///
/// ```
/// use mysql_ha_client::WatchOptions;
///
/// let options = WatchOptions::new("orders", "zk1:2181,zk2:2181,zk3:2181").root("/mysql-ha").user("reader", "secret");
/// ```
#[derive(Debug, Clone)]
pub struct WatchOptions {
    tree: Tree,
    session: Options,
    lag: bool,
    cached: Option<(LastTopology, Duration)>,
}

impl WatchOptions {
    /// Takes the agents' `cluster` name and the ZooKeeper hosts as `host:port,…`.
    #[must_use]
    pub fn new(cluster: &str, hosts: &str) -> Self {
        let session = Options {
            hosts: hosts.split(',').map(|host| host.trim().to_owned()).collect(),
            session_timeout: Duration::from_secs(10),
            op_timeout: Duration::from_millis(1200),
            logins: Vec::new(),
            tls: None,
            keep_session: false,
        };
        Self { tree: Tree::new("/mysql-ha", cluster), session, lag: false, cached: None }
    }

    /// Sets the agents' `zookeeper.root`. The default is `/mysql-ha`.
    #[must_use]
    pub fn root(self, root: &str) -> Self {
        Self { tree: Tree::new(root, self.tree.cluster()), ..self }
    }

    /// Sets digest credentials for one of `zookeeper.auth.readers`. Needed if `topology` is not world-readable.
    #[must_use]
    pub fn user(mut self, user: &str, password: &str) -> Self {
        self.session.logins = vec![Auth { user: user.into(), password: password.into(), readers: Readers::World }];
        self
    }

    /// Sets the timeout for one call and for leaving a silent member, like `zookeeper.op_timeout`. The default is 1.2
    /// s.
    #[must_use]
    pub fn op_timeout(mut self, limit: Duration) -> Self {
        self.session.op_timeout = limit;
        self
    }

    /// Enables TLS to ZooKeeper. Takes PEM files: the trusted CAs, and optionally a client certificate and key.
    #[must_use]
    pub fn tls(mut self, ca: PathBuf, identity: Option<(PathBuf, PathBuf)>) -> Self {
        self.session.tls = Some(Files::new("zookeeper.tls", ca, identity));
        self
    }

    /// Also tracks replica lag, for selectors with a lag limit. This costs a few reads per second, because `agents`
    /// changes with every heartbeat.
    #[must_use]
    pub fn with_lag(self) -> Self {
        Self { lag: true, ..self }
    }

    /// Sets a cached topology to start with if ZooKeeper does not answer within 3 s or has no readable `topology`.
    /// `age` is the time since it was last known to be current, and is included in [`ZkWatcher::age`]. A topology of
    /// another cluster is ignored.
    #[must_use]
    pub fn beginning_with(self, last: LastTopology, age: Duration) -> Self {
        let same_cluster = last.topology.cluster == self.tree.cluster();
        Self { cached: same_cluster.then_some((last, age)), ..self }
    }
}

/// Watches one cluster's `topology` for all data sources created from it. Cheap to clone. The ZooKeeper session ends
/// when the last clone and data source are dropped.
///
/// Without ZooKeeper the last `topology` stays in use. [`ZkWatcher::age`] returns its age.
///
/// ```
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// # let hosts = "127.0.0.1:1";
/// let watcher = ZkWatcher::start(WatchOptions::new("orders", hosts));
/// let db2 = ZkStateDataSource::new(&watcher, "db2", mysql_async::OptsBuilder::default().user(Some("app")));
/// assert_eq!(db2.state(), DsState::Na, "nothing has been read yet");
/// println!("db2 is {}, as of {:?} ago", db2.state(), watcher.age());
/// # }
/// ```
#[derive(Clone)]
pub struct ZkWatcher(Arc<Shared>);

struct Shared {
    cluster: String,
    session_handle: SessionHandle,
    /// Whether replica lag is tracked.
    lag: bool,
    snapshot: watch::Receiver<Arc<Snapshot>>,
    connectivity: Arc<RwLock<Connectivity>>,
    sinks: Arc<Sinks>,
    refresh_requested: Arc<Notify>,
    runtime: Handle,
}

/// Connection status and replica lag, which change independently of the snapshot.
struct Connectivity {
    /// Since when `topology` changes may have been missed. `None` while it is current.
    stale_since: Option<Moment>,
    /// Since when ZooKeeper has been unreachable. `None` while it is connected.
    disconnected_since: Option<Moment>,
    /// Why `topology` is unreadable although ZooKeeper is connected.
    unreadable: Option<String>,
    lags: BTreeMap<String, Lag>,
}

/// A data source that forwards changes to its listeners.
pub(super) trait Sink: Send + Sync {
    /// Some server's state has changed.
    fn process(&self, runtime: &Handle, change: &DsChangeEvent);
}

#[derive(Default)]
struct Sinks(Mutex<Vec<Weak<dyn Sink>>>);

impl Sinks {
    /// Returns the live sinks. Prunes the others, because a `Weak` keeps its allocation alive.
    fn live(&self) -> MutexGuard<'_, Vec<Weak<dyn Sink>>> {
        let mut all = locked(&self.0);
        all.retain(|sink| sink.strong_count() > 0);
        all
    }
}

impl ZkWatcher {
    /// Starts watching on the current tokio runtime and returns at once. Until `topology` has been read, every server
    /// is [`DsState::Na`](super::DsState::Na) and connection requests wait.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn start(options: WatchOptions) -> Self {
        let session_handle = SessionHandle::open(options.session, now);
        let follow = if options.lag { Viewer::of_published } else { Viewer::of_topology };
        let viewer = follow(&session_handle, options.tree.clone(), now);
        let (publish, snapshot) = watch::channel(Arc::default());
        let start = Some(now());
        let connectivity =
            Connectivity { stale_since: start, disconnected_since: start, unreadable: None, lags: BTreeMap::new() };
        let connectivity = Arc::new(RwLock::new(connectivity));
        let (sinks, refresh_requested) = (Arc::<Sinks>::default(), Arc::<Notify>::default());
        let task = WatchTask {
            viewer,
            snapshot: publish,
            connectivity: Arc::clone(&connectivity),
            sinks: Arc::clone(&sinks),
            refresh_requested: Arc::clone(&refresh_requested),
            cached: options.cached,
            rejected: None,
        };
        tokio::spawn(task.run());
        let cluster = options.tree.cluster().to_owned();
        let (lag, runtime) = (options.lag, Handle::current());
        Self(Arc::new(Shared {
            cluster,
            session_handle,
            lag,
            snapshot,
            connectivity,
            sinks,
            refresh_requested,
            runtime,
        }))
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.0.cluster
    }

    /// The epoch of the `topology` in use; 0 before one was read.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.0.snapshot.borrow().epoch()
    }

    /// Returns how long `topology` changes may have been missed. Zero while ZooKeeper is connected and it is readable.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.connectivity(|connectivity| {
            connectivity.stale_since.map_or(Duration::ZERO, |stale_since| now().since(stale_since))
        })
    }

    /// Returns the `topology` in use, if any, to persist for [`WatchOptions::beginning_with`].
    #[must_use]
    pub fn last_topology(&self) -> Option<LastTopology> {
        self.0.snapshot.borrow().last.clone().map(LastTopology::without_drain)
    }

    /// Requests a refresh from ZooKeeper. Call it when a rejected write suggests that the topology is stale.
    pub fn look_again(&self) {
        self.0.refresh_requested.notify_one();
    }

    /// Subscribes to the latest snapshot.
    pub(super) fn snapshot(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.0.snapshot.clone()
    }

    /// Calls `read` until it has seen a single `topology`. Also returns a future that completes at the next change.
    pub fn observe<T>(&self, read: impl Fn() -> T) -> (T, impl Future<Output = ()>) {
        let mut snapshots = self.snapshot();
        loop {
            let number = snapshots.borrow_and_update().number;
            let value = read();
            if snapshots.borrow().number == number {
                // Cannot fail while this watcher is alive.
                return (value, async move { snapshots.changed().await.unwrap_or_default() });
            }
        }
    }

    /// The names of all servers.
    pub(super) fn members(&self) -> Vec<String> {
        self.0.snapshot.borrow().servers.keys().cloned().collect()
    }

    /// Whether replica lag is tracked. Lag changes without a new snapshot.
    pub(super) fn tracks_lag(&self) -> bool {
        self.0.lag
    }

    pub(super) fn lag(&self, name: &str) -> Option<Duration> {
        // Stop ageing the lag while ZooKeeper is unreachable, since no update could lower it.
        self.connectivity(|connectivity| {
            connectivity.lags.get(name).map(|lag| lag.at(connectivity.disconnected_since.unwrap_or_else(now)))
        })
    }

    /// Describes the known state for an error message.
    pub(super) fn describe(&self) -> String {
        let mut text = self.0.snapshot.borrow().to_string();
        let trouble = match self.0.session_handle.why_down() {
            Some(why) => Some(("ZooKeeper unreachable", why)),
            None => self
                .connectivity(|connectivity| connectivity.unreadable.clone())
                .map(|why| ("`topology` unreadable", why)),
        };
        if let Some((what, why)) = trouble {
            text.push_str(&format!("; {what} for {:.1} s: {why}", self.age().as_secs_f64()));
        }
        text
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// Sends future changes to `sink` until it is dropped.
    pub(super) fn subscribe(&self, sink: Weak<dyn Sink>) {
        self.0.sinks.live().push(sink);
    }

    fn connectivity<T>(&self, read: impl FnOnce(&Connectivity) -> T) -> T {
        read(&self.0.connectivity.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl fmt::Debug for ZkWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ZkWatcher({}: {})", self.0.cluster, self.describe())
    }
}

/// A process-local clock. It starts mid-range, so that a cached topology can be dated before startup.
fn now() -> Moment {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Moment(u64::MAX / 2) + START.elapsed()
}

struct WatchTask {
    viewer: Viewer,
    snapshot: watch::Sender<Arc<Snapshot>>,
    connectivity: Arc<RwLock<Connectivity>>,
    sinks: Arc<Sinks>,
    refresh_requested: Arc<Notify>,
    /// The cached topology and its age. Cleared once it is used or `topology` has been read.
    cached: Option<(LastTopology, Duration)>,
    /// An apparently older `topology`, and since when every read has returned it.
    rejected: Option<(Stamp, Moment)>,
}

impl WatchTask {
    async fn run(mut self) {
        let mut view = self.viewer.view();
        let mut refresh: Option<JoinHandle<()>> = None;
        let startup_deadline = tokio::time::Instant::now() + STARTUP_TIMEOUT;
        loop {
            let idle = refresh.as_ref().is_none_or(JoinHandle::is_finished);
            tokio::select! {
                () = self.snapshot.closed() => return,
                changed = view.changed() => match changed {
                    Ok(()) => {
                        let cluster = Arc::clone(&view.borrow_and_update());
                        self.process(&cluster);
                    }
                    Err(_) => return,
                },
                () = sleep_until(startup_deadline), if self.cached.is_some() => self.use_cached(),
                () = self.refresh_requested.notified(), if idle => refresh = Some(self.spawn_refresh()),
                () = sleep(MIN_REFRESH_INTERVAL), if !idle || self.rejected.is_some() => {
                    if idle { refresh = Some(self.spawn_refresh()) }
                }
            }
        }
    }

    /// Refreshes in a separate task, so that this one keeps running. Errors are ignored: a reconnect rereads
    /// everything.
    fn spawn_refresh(&self) -> JoinHandle<()> {
        let viewer = self.viewer.clone();
        tokio::spawn(async move {
            let _ = viewer.refresh_all().await;
            sleep(MIN_REFRESH_INTERVAL).await;
        })
    }

    fn use_cached(&mut self) {
        let Some((last, age)) = self.cached.take() else { return };
        self.connectivity.write().unwrap_or_else(PoisonError::into_inner).stale_since = Some(now() - age);
        warn!(?age, "cannot read `topology` from ZooKeeper; starting with the cached topology");
        self.publish(last.stamp, &last.topology);
    }

    /// Applies a new ZooKeeper snapshot.
    fn process(&mut self, cluster: &ClusterSnapshot) {
        // Do this first: a listener that persists the new `topology` checks its age.
        self.update_connectivity(cluster);
        if !cluster.is_usable() {
            return self.cancel_drain();
        }
        match &cluster.topology {
            Node::Present(read) => {
                self.cached = None;
                self.accept_if_newer(read);
            }
            // ZooKeeper has answered, so fall back to the cache without waiting.
            Node::Absent | Node::Unreadable { .. } => self.use_cached(),
        }
    }

    /// Cancels a drain when ZooKeeper is lost. The primary may stay writable throughout the outage, and clients would
    /// otherwise have no server for writes.
    fn cancel_drain(&self) {
        let draining = self.snapshot.borrow().last.clone().filter(|last| last.topology.draining);
        if let Some(last) = draining.map(LastTopology::without_drain) {
            self.publish(last.stamp, &last.topology);
        }
    }

    fn update_connectivity(&self, cluster: &ClusterSnapshot) {
        let unreadable = if cluster.is_usable() { why_unreadable(&cluster.topology) } else { None };
        let mut connectivity = self.connectivity.write().unwrap_or_else(PoisonError::into_inner);
        let since = |before: Option<Moment>, over: bool| if over { None } else { before.or_else(|| Some(now())) };
        connectivity.disconnected_since = since(connectivity.disconnected_since, cluster.is_usable());
        connectivity.stale_since = since(connectivity.stale_since, cluster.is_usable() && unreadable.is_none());
        let lag = |agent: &Versioned<_>| published_lag(agent);
        connectivity.lags =
            cluster.agents.iter().filter_map(|(name, agent)| Some((name.clone(), lag(agent)?))).collect();
        let before = std::mem::replace(&mut connectivity.unreadable, unreadable.clone());
        drop(connectivity);
        if let Some(why) = unreadable.as_ref().filter(|_| unreadable != before) {
            let known = self.snapshot.borrow().last.is_some();
            let meanwhile = if known { "using the last known topology" } else { "no topology is known yet" };
            warn!(why, "cannot read `topology`; {meanwhile}");
        }
    }

    fn accept_if_newer(&mut self, read: &Versioned<Topology>) {
        let stamp = Stamp { created: read.created, version: read.version, epoch: read.record.epoch };
        let before = self.rejected.take();
        let rejected = before.map(|(stamp, since)| (stamp, now().since(since)));
        let in_use = self.snapshot.borrow().stamp();
        match compare_versions(in_use, stamp, rejected) {
            Verdict::Known => {}
            Verdict::Accept => self.publish(stamp, &read.record),
            Verdict::Reread => {
                let same = before.filter(|(rejected, _)| *rejected == stamp);
                if same.is_none() {
                    warn!(?in_use, read = ?stamp, "ZooKeeper returned an older `topology`; reading it again");
                }
                self.rejected = same.or_else(|| Some((stamp, now())));
            }
        }
    }

    /// Publishes the new snapshot, which wakes waiting callers, and then notifies the listeners.
    fn publish(&self, stamp: Stamp, topology: &Topology) {
        let (snapshot, changes) = self.snapshot.borrow().next(stamp, topology);
        info!(cluster = topology.cluster, topology = %snapshot, "the topology has changed");
        self.snapshot.send_replace(Arc::new(snapshot));
        for sink in self.sinks.live().iter().filter_map(Weak::upgrade) {
            changes.iter().for_each(|change| sink.process(&Handle::current(), change));
        }
    }
}

fn why_unreadable(topology: &Node<Topology>) -> Option<String> {
    match topology {
        Node::Present(_) => None,
        Node::Absent => {
            Some("the node does not exist; hint: start the agents, or check `cluster` and `zookeeper.root`".to_owned())
        }
        Node::Unreadable { why, .. } => Some(why.clone()),
    }
}

/// Returns `None` if the server is unhealthy or its lag is unknown.
fn published_lag(agent: &Versioned<AgentRecord>) -> Option<Lag> {
    let server = agent.record.server.as_ref().filter(|server| server.healthy)?;
    Some(Lag { published: Duration::from_millis(server.lag_ms?), observed_at: agent.first_seen })
}

#[cfg(test)]
mod tests {
    use super::super::ZkStateDataSource;
    use super::*;

    /// Models an application that creates a data source per request, for months without a role change.
    #[tokio::test]
    async fn dropped_data_sources_are_unregistered() {
        // Nothing listens on this port.
        let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
        for _ in 0..100 {
            drop(ZkStateDataSource::new(&watcher, "db1", Default::default()));
        }
        assert_eq!(locked(&watcher.0.sinks.0).len(), 1, "only the last one awaits pruning");
    }
}
