//! Watches `topology` and notifies the data sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_all};
use mysql_ha_topology::model::gtid::GtidSet;
use mysql_ha_topology::model::message::Message;
use mysql_ha_topology::model::records::Topology;
use mysql_ha_topology::model::snapshot::{ClusterSnapshot, Node, Versioned};
use mysql_ha_topology::model::time::Moment;
use mysql_ha_topology::zookeeper::session::SessionHandle;
use mysql_ha_topology::zookeeper::tree::Tree;
use mysql_ha_topology::zookeeper::viewer::Viewer;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until};
use tracing::{info, warn};

use super::lag::Lag;
use super::listener::{DsChangeEvent, locked};
use super::reachability::Reachability;
use super::sites;
use super::snapshot::{LastTopology, Snapshot, Stamp, Verdict, compare_versions};
use super::standby_reads::{KnownSite, SiteHealth, StandbyReads};
use super::watch_options::WatchOptions;

/// The minimum time between refreshes, so that a burst of rejected writes is coalesced.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for ZooKeeper at startup before using the cached topology, which may name an old primary.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);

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

/// What all clones of a watcher share.
struct Shared {
    cluster: String,
    /// The ZooKeeper session of each site.
    sessions: Vec<SessionHandle>,
    /// Whether replica lag is tracked.
    tracks_lag: bool,
    snapshot: watch::Receiver<Arc<Snapshot>>,
    connectivity: Arc<RwLock<Connectivity>>,
    sinks: Arc<Sinks>,
    refresh_requested: Arc<Notify>,
    reachability: Arc<Reachability>,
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
    /// Handles a state change of any server of the cluster.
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
        let mut sessions = Vec::new();
        let mut sites = Vec::new();
        for (index, (tree, session_options)) in options.sites().into_iter().enumerate() {
            let session = SessionHandle::open(session_options, now);
            sites.push(Site::watch(index, &session, tree, &options));
            sessions.push(session);
        }

        let (snapshot_sender, snapshot) = watch::channel(Arc::default());
        let connectivity = Arc::new(RwLock::new(sites[sites::OWN].state.clone()));
        let sinks = Arc::new(Sinks::default());
        let refresh_requested = Arc::new(Notify::new());
        let reachability = Arc::new(Reachability::new(options.proxy_header.clone()));

        let task = WatchTask {
            sites,
            snapshot: snapshot_sender,
            connectivity: Arc::clone(&connectivity),
            sinks: Arc::clone(&sinks),
            refresh_requested: Arc::clone(&refresh_requested),
            reachability: Arc::clone(&reachability),
            standby_reads: options
                .standby_reads
                .then(|| StandbyReads::new(Arc::clone(&reachability))),
            is_starting: true,
        };
        tokio::spawn(task.run());

        Self(Arc::new(Shared {
            cluster: options.tree.cluster().to_owned(),
            sessions,
            tracks_lag: options.lag,
            snapshot,
            connectivity,
            sinks,
            refresh_requested,
            reachability,
            runtime: Handle::current(),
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
        match self.connectivity().stale_since {
            Some(stale_since) => now().since(stale_since),
            None => Duration::ZERO,
        }
    }

    /// Returns the `topology` in use, if any, to persist for [`WatchOptions::beginning_with`].
    #[must_use]
    pub fn last_topology(&self) -> Option<LastTopology> {
        let last = self.connectivity().last.clone()?;
        Some(last.without_drain())
    }

    /// Requests a refresh from ZooKeeper. Call it when a rejected write suggests that the topology is stale.
    pub fn look_again(&self) {
        self.0.refresh_requested.notify_one();
    }

    /// Subscribes to the latest snapshot.
    pub(super) fn snapshot(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.0.snapshot.clone()
    }

    /// Returns the result of `read`, and a future that completes at the next change of `topology`. If `topology`
    /// changes while `read` runs, `read` is called again.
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

    /// Waits until a `topology` with at least one member is known.
    pub(super) async fn wait_for_members(&self) {
        let mut snapshots = self.snapshot();
        // Cannot fail while this watcher is alive.
        let _ = snapshots.wait_for(|snapshot| !snapshot.servers.is_empty()).await;
    }

    /// Returns the names of all servers.
    pub(super) fn members(&self) -> Vec<String> {
        self.0.snapshot.borrow().servers.keys().cloned().collect()
    }

    /// Whether replica lag is tracked. Lag changes without a new snapshot.
    pub(super) fn tracks_lag(&self) -> bool {
        self.0.tracks_lag
    }

    /// Returns the replication lag of `name`, or `None` if it is unknown or not tracked.
    pub(super) fn lag(&self, name: &str) -> Option<Duration> {
        let connectivity = self.connectivity();
        let lag = connectivity.lags.get(name)?;

        // Stop ageing the lag while ZooKeeper is unreachable, since no update could lower it.
        let as_of = connectivity.disconnected_since.unwrap_or_else(now);
        Some(lag.at(as_of))
    }

    /// Returns the GTIDs that `name` has applied, or `None` if they are unknown or lag is not tracked.
    pub(super) fn executed(&self, name: &str) -> Option<GtidSet> {
        self.connectivity().executed.get(name).cloned()
    }

    /// Describes the known state for an error message.
    pub(super) fn describe(&self) -> String {
        let snapshot = self.0.snapshot.borrow().to_string();

        let site = self.connectivity().site;
        if let Some(why) = self.0.sessions[site].why_down() {
            let age = self.age().as_secs_f64();
            return format!("{snapshot}; ZooKeeper unreachable for {age:.1} s: {why}");
        }

        let unreadable = self.connectivity().unreadable.clone();
        if let Some(why) = unreadable {
            let age = self.age().as_secs_f64();
            return format!("{snapshot}; `topology` unreadable for {age:.1} s: {why}");
        }

        snapshot
    }

    /// Returns where to report connection attempts. It ignores them unless reads may fall back to a standby.
    pub(super) fn reachability(&self) -> &Reachability {
        &self.0.reachability
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// Sends future changes to `sink` until it is dropped.
    pub(super) fn subscribe(&self, sink: Weak<dyn Sink>) {
        self.0.sinks.live().push(sink);
    }

    /// Locks the connectivity of the site in use for reading.
    fn connectivity(&self) -> RwLockReadGuard<'_, Connectivity> {
        self.0.connectivity.read().unwrap_or_else(PoisonError::into_inner)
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

/// The background task that turns what it reads from ZooKeeper into snapshots and events.
struct WatchTask {
    sites: Vec<Site>,
    snapshot: watch::Sender<Arc<Snapshot>>,
    /// The connectivity of the site in use.
    connectivity: Arc<RwLock<Connectivity>>,
    sinks: Arc<Sinks>,
    refresh_requested: Arc<Notify>,
    reachability: Arc<Reachability>,
    /// Present if reads may fall back to the standby.
    standby_reads: Option<StandbyReads>,
    /// Whether [`STARTUP_TIMEOUT`] has yet to pass.
    is_starting: bool,
}

impl WatchTask {
    /// Applies and publishes changes until the last watcher is dropped. At most one refresh runs at a time.
    async fn run(mut self) {
        let mut refresh: Option<JoinHandle<()>> = None;
        let startup_deadline = tokio::time::Instant::now() + STARTUP_TIMEOUT;

        loop {
            let is_refreshing = refresh.as_ref().is_some_and(|task| !task.is_finished());
            let needs_reread = self.sites.iter().any(|site| site.rejected.is_some());

            tokio::select! {
                () = self.snapshot.closed() => return,
                changed = next_change(&mut self.sites) => match changed {
                    Some(site) => self.sites[site].process(),
                    None => return,
                },
                () = sleep_until(startup_deadline), if self.is_starting => {
                    self.is_starting = false;
                    for site in &mut self.sites {
                        site.use_cached();
                    }
                }
                () = self.reachability.changed() => {}
                () = self.refresh_requested.notified(), if !is_refreshing => refresh = Some(self.spawn_refresh()),
                // Wake up to see whether the refresh has finished, or to read a rejected `topology` again.
                () = sleep(MIN_REFRESH_INTERVAL), if is_refreshing || needs_reread => {
                    if !is_refreshing {
                        refresh = Some(self.spawn_refresh());
                    }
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
    fn publish(&mut self) {
        let topologies: Vec<_> = self.sites.iter().map(Site::topology).collect();
        let chosen = sites::choose(self.current_site(), &topologies).unwrap_or(sites::OWN);
        let state = &self.sites[chosen].state;
        let other = self.sites.iter().find(|site| site.state.site != chosen);

        let mut connectivity = state.clone();
        if self.standby_reads.is_some()
            && let Some(other) = other
        {
            connectivity.lags.extend(other.state.lags.clone());
        }

        // Do this first: a listener that persists the new `topology` checks its age.
        *self.connectivity.write().unwrap_or_else(PoisonError::into_inner) = connectivity;

        let Some(LastTopology { stamp, topology }) = &state.last else {
            return;
        };
        let mut merged = LastTopology {
            stamp: *stamp,
            topology: sites::merged(chosen, topology, &topologies),
        };

        let mut standby_members = BTreeSet::new();
        if let Some(reads) = &mut self.standby_reads
            && let Some(site) = self.sites[chosen].known()
        {
            let awaits_other = self.is_starting && other.is_some();
            standby_members = reads.apply(&mut merged.topology, site, other.and_then(Site::known), awaits_other);
        }

        let current = Arc::clone(&self.snapshot.borrow());
        if current.last.as_ref() == Some(&merged) && current.standby_members == standby_members {
            return;
        }

        let (mut snapshot, changes) = current.next(merged.stamp, &merged.topology);
        snapshot.standby_members = standby_members;
        info!(cluster = topology.cluster, topology = %snapshot, "the topology has changed");
        self.snapshot.send_replace(Arc::new(snapshot));

        for sink in self.sinks.live().iter().filter_map(Weak::upgrade) {
            for change in &changes {
                sink.process(&Handle::current(), change);
            }
        }
    }

    /// Returns the site in use. Before the first snapshot, that is the site of the cached topology, if there is one.
    fn current_site(&self) -> Option<usize> {
        match self.snapshot.borrow().stamp() {
            Some(stamp) => Some(stamp.site),
            None => self.sites.iter().position(|site| site.cached.is_some()),
        }
    }
}

/// Waits until a site has a new snapshot, and returns its index. `None` if its viewer has ended.
async fn next_change(sites: &mut [Site]) -> Option<usize> {
    let changes = sites.iter_mut().map(|site| Box::pin(site.view.changed()));
    let (changed, index, _) = select_all(changes).await;
    changed.is_ok().then_some(index)
}

/// One watched cluster.
struct Site {
    cluster: String,
    viewer: Viewer,
    view: watch::Receiver<Arc<ClusterSnapshot>>,
    state: Connectivity,
    health: SiteHealth,
    /// The cached topology and its age. Cleared once it is used or `topology` has been read.
    cached: Option<(LastTopology, Duration)>,
    rejected: Option<Rejected>,
}

/// A `topology` that was not accepted, because it appears older than the one in use.
#[derive(Clone, Copy)]
struct Rejected {
    stamp: Stamp,
    /// Since when every read has returned it.
    since: Moment,
}

impl Site {
    /// Starts watching the cluster in `tree` as site `index`. It counts as disconnected until the first read.
    fn watch(index: usize, session: &SessionHandle, tree: Tree, options: &WatchOptions) -> Self {
        let started = now();
        let state = Connectivity {
            site: index,
            last: None,
            stale_since: Some(started),
            disconnected_since: Some(started),
            unreadable: None,
            lags: BTreeMap::new(),
            executed: BTreeMap::new(),
        };

        let cluster = tree.cluster().to_owned();
        let is_of_this_site = |last: &LastTopology| last.stamp.site == index && last.topology.cluster == cluster;
        let cached = options.cached.clone().filter(|(last, _age)| is_of_this_site(last));

        let viewer = if options.lag {
            Viewer::of_published(session, tree, now)
        } else {
            Viewer::of_topology(session, tree, now)
        };
        Self {
            cluster,
            view: viewer.view(),
            viewer,
            state,
            health: SiteHealth::default(),
            cached,
            rejected: None,
        }
    }

    /// Returns the last accepted `topology`, or else the cached one. Counting the cached one keeps clients from using
    /// the other, outdated site just because it answers first.
    fn topology(&self) -> Option<&Topology> {
        if let Some(last) = &self.state.last {
            return Some(&last.topology);
        }

        let (cached, _age) = self.cached.as_ref()?;
        Some(&cached.topology)
    }

    /// Returns the site with its last accepted `topology`, if it has one.
    fn known(&self) -> Option<KnownSite<'_>> {
        Some(KnownSite {
            index: self.state.site,
            topology: &self.state.last.as_ref()?.topology,
            health: self.health,
        })
    }

    /// Starts using the cached topology, if there still is one.
    fn use_cached(&mut self) {
        let Some((last, age)) = self.cached.take() else { return };
        warn!(
            ?age,
            "cannot read `topology` from ZooKeeper; starting with the cached topology"
        );

        self.state.last = Some(last);
        self.state.stale_since = Some(now() - age);
    }

    /// Applies a new ZooKeeper snapshot.
    fn process(&mut self) {
        let cluster = Arc::clone(&self.view.borrow_and_update());
        self.update_connectivity(&cluster);
        self.update_replication_progress(&cluster);
        self.health.observe(&cluster);

        if !cluster.is_usable() {
            // End any drain. The primary may stay writable throughout the outage, and clients would otherwise have no
            // server for writes.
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

    /// Records whether ZooKeeper is connected and `topology` is readable. Warns when it is unreadable for a new reason.
    fn update_connectivity(&mut self, cluster: &ClusterSnapshot) {
        let state = &mut self.state;
        if !cluster.is_usable() {
            state.disconnected_since.get_or_insert_with(now);
            state.stale_since.get_or_insert_with(now);
            state.unreadable = None;
            return;
        }
        state.disconnected_since = None;

        let Some(why) = why_unreadable(&cluster.topology) else {
            state.stale_since = None;
            state.unreadable = None;
            return;
        };
        state.stale_since.get_or_insert_with(now);

        if state.unreadable.as_ref() != Some(&why) {
            let meanwhile = if state.last.is_some() {
                "using the last known topology"
            } else {
                "no topology is known yet"
            };
            warn!(why = why.to_string(), "cannot read `topology`; {meanwhile}");
        }
        state.unreadable = Some(why);
    }

    /// Records the lag and the executed GTIDs that each agent has published.
    fn update_replication_progress(&mut self, cluster: &ClusterSnapshot) {
        let state = &mut self.state;
        state.lags.clear();
        state.executed.clear();

        for (name, agent) in &cluster.agents {
            let name = sites::member_name(state.site, &self.cluster, name);
            if let Some(lag) = Lag::published_by(agent) {
                state.lags.insert(name.clone(), lag);
            }
            if let Some(server) = &agent.record.server {
                state.executed.insert(name, server.executed.clone());
            }
        }
    }

    /// Starts using `read` if [`compare_versions`] accepts it. An older version is remembered in `rejected`, which
    /// causes a reread.
    fn accept_if_newer(&mut self, read: &Versioned<Topology>) {
        let stamp = Stamp {
            created: read.created,
            version: read.version,
            epoch: read.record.epoch,
            site: self.state.site,
        };
        let in_use = self.state.last.as_ref().map(|last| last.stamp);

        let rejected = self.rejected.take();
        let rejected_with_age = rejected.map(|rejected| (rejected.stamp, now().since(rejected.since)));
        let was_rejected_before = rejected.is_some_and(|rejected| rejected.stamp == stamp);

        match compare_versions(in_use, stamp, rejected_with_age) {
            Verdict::Known => {}
            Verdict::Accept => {
                let topology = read.record.clone();
                self.state.last = Some(LastTopology { stamp, topology });
            }
            Verdict::Reread if was_rejected_before => self.rejected = rejected,
            Verdict::Reread => {
                warn!(?in_use, read = ?stamp, "ZooKeeper returned an older `topology`; reading it again");
                self.rejected = Some(Rejected { stamp, since: now() });
            }
        }
    }
}

/// Returns why the `topology` node cannot be used, or `None` if it can.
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
