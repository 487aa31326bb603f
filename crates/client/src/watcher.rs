//! Watches `topology` and notifies the data sources.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_all};
use mysql_ha_topology::model::gtid::GtidSet;
use mysql_ha_topology::model::message::Message;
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
use super::sites;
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
    /// The name and the ZooKeeper hosts of the cluster at the other site.
    standby: Option<(String, Vec<String>)>,
    lag: bool,
    cached: Option<(LastTopology, Duration)>,
}

impl WatchOptions {
    /// Takes the agents' `cluster` name and the ZooKeeper hosts as `host:port,…`.
    #[must_use]
    pub fn new(cluster: &str, hosts: &str) -> Self {
        let session = Options {
            hosts: split_hosts(hosts),
            session_timeout: Duration::from_secs(10),
            op_timeout: Duration::from_millis(1200),
            logins: Vec::new(),
            tls: None,
            keep_session: false,
        };
        Self {
            tree: Tree::new("/mysql-ha", cluster),
            session,
            standby: None,
            lag: false,
            cached: None,
        }
    }

    /// Sets the agents' `zookeeper.root`. The default is `/mysql-ha`.
    #[must_use]
    pub fn root(self, root: &str) -> Self {
        Self {
            tree: Tree::new(root, self.tree.cluster()),
            ..self
        }
    }

    /// Also watches the cluster at the other site, and uses whichever is active. It has the same root, credentials and
    /// TLS files. Its members are named `cluster/member`.
    #[must_use]
    pub fn standby(self, cluster: &str, hosts: &str) -> Self {
        Self {
            standby: Some((cluster.to_owned(), split_hosts(hosts))),
            ..self
        }
    }

    /// Sets digest credentials for one of `zookeeper.auth.readers`. Needed if `topology` is not world-readable.
    #[must_use]
    pub fn user(mut self, user: &str, password: &str) -> Self {
        self.session.logins = vec![Auth {
            user: user.into(),
            password: password.into(),
            readers: Readers::World,
        }];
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
        Self {
            cached: Some((last, age)),
            ..self
        }
    }

    /// Returns the tree and the session options of each site.
    fn sites(&self) -> impl Iterator<Item = (Tree, Options)> {
        let other = self.standby.iter().map(|(cluster, hosts)| {
            (
                self.tree.sibling(cluster),
                Options {
                    hosts: hosts.clone(),
                    ..self.session.clone()
                },
            )
        });
        std::iter::once((self.tree.clone(), self.session.clone())).chain(other)
    }
}

fn split_hosts(hosts: &str) -> Vec<String> {
    hosts.split(',').map(|host| host.trim().to_owned()).collect()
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
    /// One for each site.
    sessions: Vec<SessionHandle>,
    /// Whether replica lag is tracked.
    lag: bool,
    snapshot: watch::Receiver<Arc<Snapshot>>,
    connectivity: Arc<RwLock<Connectivity>>,
    sinks: Arc<Sinks>,
    refresh_requested: Arc<Notify>,
    runtime: Handle,
}

/// The connection status and replica lag of a site, which change independently of the snapshot.
#[derive(Clone)]
struct Connectivity {
    site: usize,
    /// The site's own `topology`, as it was last accepted.
    last: Option<LastTopology>,
    /// Since when `topology` changes may have been missed. `None` while it is current.
    stale_since: Option<Moment>,
    /// Since when ZooKeeper has been unreachable. `None` while it is connected.
    disconnected_since: Option<Moment>,
    /// Why `topology` is unreadable although ZooKeeper is connected.
    unreadable: Option<Message>,
    lags: BTreeMap<String, Lag>,
    /// What each server has applied, if lag is tracked.
    executed: BTreeMap<String, GtidSet>,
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
        let follow = if options.lag {
            Viewer::of_published
        } else {
            Viewer::of_topology
        };
        let (mut sessions, mut sites) = (Vec::new(), Vec::new());
        for (site, (tree, session)) in options.sites().enumerate() {
            let is_ours = |last: &LastTopology| last.stamp.site == site && last.topology.cluster == tree.cluster();
            let (session, start) = (SessionHandle::open(session, now), Some(now()));
            let state = Connectivity {
                site,
                last: None,
                stale_since: start,
                disconnected_since: start,
                unreadable: None,
                lags: BTreeMap::new(),
                executed: BTreeMap::new(),
            };
            let cached = options.cached.clone().filter(|(last, _)| is_ours(last));
            let (cluster, viewer) = (tree.cluster().to_owned(), follow(&session, tree, now));
            sites.push(Site {
                cluster,
                view: viewer.view(),
                viewer,
                state,
                cached,
                rejected: None,
            });
            sessions.push(session);
        }
        let (publish, snapshot) = watch::channel(Arc::default());
        let connectivity = Arc::new(RwLock::new(sites[0].state.clone()));
        let (sinks, refresh_requested) = (Arc::<Sinks>::default(), Arc::<Notify>::default());
        let task = WatchTask {
            sites,
            snapshot: publish,
            connectivity: Arc::clone(&connectivity),
            sinks: Arc::clone(&sinks),
            refresh_requested: Arc::clone(&refresh_requested),
        };
        tokio::spawn(task.run());
        let cluster = options.tree.cluster().to_owned();
        let (lag, runtime) = (options.lag, Handle::current());
        Self(Arc::new(Shared {
            cluster,
            sessions,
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
            connectivity
                .stale_since
                .map_or(Duration::ZERO, |stale_since| now().since(stale_since))
        })
    }

    /// Returns the `topology` in use, if any, to persist for [`WatchOptions::beginning_with`].
    #[must_use]
    pub fn last_topology(&self) -> Option<LastTopology> {
        self.connectivity(|connectivity| connectivity.last.clone())
            .map(LastTopology::without_drain)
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
            connectivity
                .lags
                .get(name)
                .map(|lag| lag.at(connectivity.disconnected_since.unwrap_or_else(now)))
        })
    }

    pub(super) fn executed(&self, name: &str) -> Option<GtidSet> {
        self.connectivity(|connectivity| connectivity.executed.get(name).cloned())
    }

    /// Describes the known state for an error message.
    pub(super) fn describe(&self) -> String {
        let mut text = self.0.snapshot.borrow().to_string();
        let trouble = match self.0.sessions[self.connectivity(|connectivity| connectivity.site)].why_down() {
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
    sites: Vec<Site>,
    snapshot: watch::Sender<Arc<Snapshot>>,
    /// That of the site in use.
    connectivity: Arc<RwLock<Connectivity>>,
    sinks: Arc<Sinks>,
    refresh_requested: Arc<Notify>,
}

impl WatchTask {
    async fn run(mut self) {
        let mut refresh: Option<JoinHandle<()>> = None;
        let startup_deadline = tokio::time::Instant::now() + STARTUP_TIMEOUT;
        loop {
            let idle = refresh.as_ref().is_none_or(JoinHandle::is_finished);
            let has_cached = self.sites.iter().any(|site| site.cached.is_some());
            let has_rejected = self.sites.iter().any(|site| site.rejected.is_some());
            tokio::select! {
                () = self.snapshot.closed() => return,
                changed = next_change(&mut self.sites) => match changed {
                    Some(site) => self.sites[site].process(),
                    None => return,
                },
                () = sleep_until(startup_deadline), if has_cached => self.sites.iter_mut().for_each(Site::use_cached),
                () = self.refresh_requested.notified(), if idle => refresh = Some(self.spawn_refresh()),
                () = sleep(MIN_REFRESH_INTERVAL), if !idle || has_rejected => {
                    if idle { refresh = Some(self.spawn_refresh()) }
                }
            }
            self.publish();
        }
    }

    /// Refreshes in a separate task, so that this one keeps running. Errors are ignored: a reconnect rereads
    /// everything.
    fn spawn_refresh(&self) -> JoinHandle<()> {
        let viewers: Vec<Viewer> = self.sites.iter().map(|site| site.viewer.clone()).collect();
        tokio::spawn(async move {
            join_all(viewers.iter().map(Viewer::refresh_all)).await;
            sleep(MIN_REFRESH_INTERVAL).await;
        })
    }

    /// Publishes a new snapshot if the `topology` to use has changed. That wakes waiting callers. Then notifies the
    /// listeners.
    fn publish(&self) {
        let known: Vec<_> = self.sites.iter().map(Site::topology).collect();
        let in_use = self.snapshot.borrow().stamp().map(|stamp| stamp.site);
        let cached = self.sites.iter().position(|site| site.cached.is_some());
        let site = &self.sites[sites::choose(in_use.or(cached), &known).unwrap_or(0)].state;
        // Do this first: a listener that persists the new `topology` checks its age.
        *self.connectivity.write().unwrap_or_else(PoisonError::into_inner) = site.clone();
        let Some(LastTopology { stamp, topology }) = &site.last else {
            return;
        };
        let last = LastTopology {
            stamp: *stamp,
            topology: sites::merged(site.site, topology, &known),
        };
        if self.snapshot.borrow().last.as_ref() == Some(&last) {
            return;
        }
        let (snapshot, changes) = self.snapshot.borrow().next(last.stamp, &last.topology);
        info!(cluster = topology.cluster, topology = %snapshot, "the topology has changed");
        self.snapshot.send_replace(Arc::new(snapshot));
        for sink in self.sinks.live().iter().filter_map(Weak::upgrade) {
            changes
                .iter()
                .for_each(|change| sink.process(&Handle::current(), change));
        }
    }
}

/// Waits until a site has a new snapshot, and returns its index. `None` if its viewer has ended.
async fn next_change(sites: &mut [Site]) -> Option<usize> {
    let (changed, site, _) = select_all(sites.iter_mut().map(|site| Box::pin(site.view.changed()))).await;
    changed.ok().map(|()| site)
}

/// One watched cluster.
struct Site {
    cluster: String,
    viewer: Viewer,
    view: watch::Receiver<Arc<ClusterSnapshot>>,
    state: Connectivity,
    /// The cached topology and its age. Cleared once it is used or `topology` has been read.
    cached: Option<(LastTopology, Duration)>,
    /// An apparently older `topology`, and since when every read has returned it.
    rejected: Option<(Stamp, Moment)>,
}

impl Site {
    /// Returns the last known `topology`. A cached one keeps an outdated site from being used before this one answers.
    fn topology(&self) -> Option<&Topology> {
        self.state
            .last
            .as_ref()
            .or(self.cached.as_ref().map(|(last, _)| last))
            .map(|last| &last.topology)
    }

    fn use_cached(&mut self) {
        let Some((last, age)) = self.cached.take() else { return };
        warn!(
            ?age,
            "cannot read `topology` from ZooKeeper; starting with the cached topology"
        );
        (self.state.last, self.state.stale_since) = (Some(last), Some(now() - age));
    }

    /// Applies a new ZooKeeper snapshot.
    fn process(&mut self) {
        let cluster = Arc::clone(&self.view.borrow_and_update());
        self.update_connectivity(&cluster);
        if !cluster.is_usable() {
            // The primary may stay writable throughout the outage, and clients would have no server for writes.
            self.state.last = self.state.last.take().map(LastTopology::without_drain);
            return;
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

    fn update_connectivity(&mut self, cluster: &ClusterSnapshot) {
        let unreadable = if cluster.is_usable() {
            why_unreadable(&cluster.topology)
        } else {
            None
        };
        let state = &mut self.state;
        let since = |before: Option<Moment>, over: bool| if over { None } else { before.or_else(|| Some(now())) };
        state.disconnected_since = since(state.disconnected_since, cluster.is_usable());
        state.stale_since = since(state.stale_since, cluster.is_usable() && unreadable.is_none());
        let name = |name| sites::member_name(state.site, &self.cluster, name);
        state.lags = cluster
            .agents
            .iter()
            .filter_map(|(key, it)| Some((name(key), published_lag(it)?)))
            .collect();
        let servers = cluster
            .agents
            .iter()
            .filter_map(|(key, it)| Some((name(key), it.record.server.as_ref()?)));
        state.executed = servers.map(|(name, server)| (name, server.executed.clone())).collect();
        let before = std::mem::replace(&mut state.unreadable, unreadable.clone());
        if let Some(why) = unreadable.as_ref().filter(|_| unreadable != before) {
            let meanwhile = if state.last.is_some() {
                "using the last known topology"
            } else {
                "no topology is known yet"
            };
            warn!(why = why.to_string(), "cannot read `topology`; {meanwhile}");
        }
    }

    fn accept_if_newer(&mut self, read: &Versioned<Topology>) {
        let (created, version, site) = (read.created, read.version, self.state.site);
        let stamp = Stamp {
            created,
            version,
            epoch: read.record.epoch,
            site,
        };
        let before = self.rejected.take();
        let rejected = before.map(|(stamp, since)| (stamp, now().since(since)));
        let in_use = self.state.last.as_ref().map(|last| last.stamp);
        match compare_versions(in_use, stamp, rejected) {
            Verdict::Known => {}
            Verdict::Accept => {
                self.state.last = Some(LastTopology {
                    stamp,
                    topology: read.record.clone(),
                })
            }
            Verdict::Reread => {
                let same = before.filter(|(rejected, _)| *rejected == stamp);
                if same.is_none() {
                    warn!(?in_use, read = ?stamp, "ZooKeeper returned an older `topology`; reading it again");
                }
                self.rejected = same.or_else(|| Some((stamp, now())));
            }
        }
    }
}

fn why_unreadable(topology: &Node<Topology>) -> Option<Message> {
    match topology {
        Node::Present(_) => None,
        Node::Absent => Some(
            Message::new("the node does not exist")
                .with_hint("start the agents, or check `cluster` and `zookeeper.root`"),
        ),
        Node::Unreadable { why, .. } => Some(why.clone()),
    }
}

/// Returns `None` if the server is unhealthy or its lag is unknown.
fn published_lag(agent: &Versioned<AgentRecord>) -> Option<Lag> {
    let server = agent.record.server.as_ref().filter(|server| server.healthy)?;
    Some(Lag {
        published: Duration::from_millis(server.lag_ms?),
        observed_at: agent.first_seen,
    })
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
