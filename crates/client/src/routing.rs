//! Routes calls inside a scope to the server it names, and all others to the primary.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Mutex};

use mysql_async::OptsBuilder;
use tokio::time::timeout;

use super::error::Error;
use super::group::GroupDataSource;
use super::listener::{DsListener, locked};
use super::pool::{ConnectionPool, PoolOptions};
use super::scope::{MASTER, Route};
use super::selector::{ActiveDsSelector, DsSelector, ReadingDsSelector, is_primary};
use super::source::{Connecting, DataSource, StateDataSource};
use super::watcher::ZkWatcher;

/// The key of any replica. A numeric suffix selects a specific one.
const SLAVE: &str = "slave";

/// Routes connections to the primary (`master`), unless [`RoutingDataSource::scope`] names another key. A scope applies
/// only while its future is polled, so it cannot leak after completion, an error, a panic or cancellation. Other tasks
/// and threads do not inherit it.
///
/// Every key but `master` is read-only, and so are its transactions. Recognizable writes are rejected before they are
/// sent. The server rejects the rest, including those from `exec_drop` and similar methods, whose text `mysql_async`
/// hides. The key cannot change inside [`run`](super::run). A manual `START TRANSACTION` is not tracked.
///
/// Each key has its own pool. A [`ConnectionPool`] wrapped around this data source ignores scopes and uses `master`.
///
/// ```
/// use std::time::Duration;
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     assert!(example(&watcher, Default::default()).await.unwrap_err().to_string().contains("timed out after"));
/// # }
/// # async fn example(watcher: &ZkWatcher, account: mysql_async::OptsBuilder) -> Result<(), Box<dyn std::error::Error>>
/// # {
/// let options = PoolOptions::default().waiting_up_to(Duration::from_secs(1));
/// let shop = RoutingDataSource::of_cluster(watcher, account, options);
/// let visits = shop.scope("slave", async {
///     let mut replica = shop.get_connection().await?;
///     Ok::<Option<u64>, Box<dyn std::error::Error>>(replica.query_first("SELECT COUNT(*) FROM visits").await?)
/// });
/// println!("{:?}", visits.await??);
/// let mut primary = shop.get_connection().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct RoutingDataSource(Arc<Routes>);

struct Routes {
    route: Route,
    sources: Mutex<BTreeMap<String, Arc<dyn DataSource>>>,
    cluster: Option<Cluster>,
}

/// Creates the pools for the servers of a cluster.
struct Cluster {
    watcher: ZkWatcher,
    account: OptsBuilder,
    options: PoolOptions,
    /// Single-server pools, created on first use.
    servers: Mutex<BTreeMap<SingleServer, Arc<dyn DataSource>>>,
}

impl RoutingDataSource {
    /// Creates a data source with only the `master` key. [`RoutingDataSource::with`] adds others.
    #[must_use]
    pub fn new(master: impl DataSource + 'static) -> Self {
        Self::of(None).with(MASTER, master)
    }

    /// Creates a data source for a cluster, with a pool for each of these keys:
    ///
    /// - `master`: the primary.
    /// - `slave`: any replica, or the primary if there is none.
    /// - `slave1`, `slave2`, …: the members other than the primary, sorted by name.
    /// - A member's name: that member.
    #[must_use]
    pub fn of_cluster(watcher: &ZkWatcher, account: OptsBuilder, options: PoolOptions) -> Self {
        let cluster = Cluster {
            watcher: watcher.clone(),
            account,
            options,
            servers: Mutex::default(),
        };

        let master = cluster.pool(ActiveDsSelector);
        let any_replica = cluster.pool(ReadingDsSelector::default().or_primary());
        Self::of(Some(cluster)).with(MASTER, master).with(SLAVE, any_replica)
    }

    fn of(cluster: Option<Cluster>) -> Self {
        Self(Arc::new(Routes {
            route: Route::default(),
            sources: Mutex::default(),
            cluster,
        }))
    }

    /// Routes `key` to `source` from now on.
    #[must_use]
    pub fn with(self, key: &str, source: impl DataSource + 'static) -> Self {
        locked(&self.0.sources).insert(key.to_owned(), Arc::new(source));
        self
    }

    /// Runs `work` with its calls routed to `key`. Scopes can nest, and the innermost applies.
    ///
    /// # Errors
    /// [`Error::UnknownKey`], [`Error::NoneInTime`] if the members are not known in time, or [`Error::Bound`] inside a
    /// transaction on another key. `work` is not started in these cases.
    pub async fn scope<T>(&self, key: &str, work: impl Future<Output = T>) -> Result<T, Error> {
        // Reject an unknown key before the work starts.
        self.wait_for_members(key).await?;
        self.source(key)?;

        let transaction_scope = self.0.route.current().filter(|scope| scope.bound);
        if let Some(scope) = &transaction_scope
            && *scope.key != *key
        {
            return Err(Error::Bound {
                key: key.to_owned(),
                to: scope.key.to_string(),
            });
        }

        // A transaction pins nested scopes too.
        let is_in_transaction = transaction_scope.is_some();
        Ok(self.0.route.enter(key, is_in_transaction, work).await)
    }

    /// Like `scope`, but an unknown key falls back to `master`.
    ///
    /// # Errors
    /// [`Error::NoneInTime`] or [`Error::Bound`], as for `scope`.
    pub async fn scope_or_master<T>(&self, key: &str, work: impl Future<Output = T>) -> Result<T, Error> {
        self.wait_for_members(key).await?;

        let key = if self.source(key).is_ok() { key } else { MASTER };
        self.scope(key, work).await
    }

    /// Waits for the first `topology` if `key` might refer to a member.
    async fn wait_for_members(&self, key: &str) -> Result<(), Error> {
        let Some(cluster) = &self.0.cluster else {
            return Ok(());
        };
        if locked(&self.0.sources).contains_key(key) {
            return Ok(());
        }

        let watcher = &cluster.watcher;
        let max_wait = cluster.options.max_wait();
        match timeout(max_wait, watcher.wait_for_members()).await {
            Ok(()) => Ok(()),
            Err(_elapsed) => Err(Error::NoneInTime {
                wanted: format!("the members of cluster {} (to resolve `{key}`)", watcher.cluster()),
                waited: max_wait,
                seen: watcher.describe(),
            }),
        }
    }

    /// Returns the data source that is registered under `key`, or else the pool for the server that `key` names.
    fn source(&self, key: &str) -> Result<Arc<dyn DataSource>, Error> {
        let sources = locked(&self.0.sources);
        if let Some(source) = sources.get(key) {
            return Ok(Arc::clone(source));
        }

        // Resolve every time, so that a removed member fails at once instead of timing out.
        let mut members = Vec::new();
        if let Some(cluster) = &self.0.cluster {
            members = cluster.watcher.members();
            if let Some(server) = SingleServer::of(key, &members) {
                return Ok(cluster.single_server_pool(server));
            }
        }

        let known_keys: Vec<String> = sources.keys().cloned().chain(members).collect();
        Err(Error::UnknownKey {
            key: key.to_owned(),
            known: known_keys.join(", "),
        })
    }
}

impl Cluster {
    fn pool(&self, selector: impl DsSelector + 'static) -> ConnectionPool {
        let group = GroupDataSource::new(&self.watcher, self.account.clone(), selector);
        ConnectionPool::new(group, self.options)
    }

    /// Returns the pool for `server`, and creates it on first use.
    fn single_server_pool(&self, server: SingleServer) -> Arc<dyn DataSource> {
        let mut pools = locked(&self.servers);
        let pool = pools
            .entry(server.clone())
            .or_insert_with(|| Arc::new(self.pool(server)));
        Arc::clone(pool)
    }
}

/// Selects one specific server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SingleServer {
    /// By its name, whatever its role.
    Named(String),
    /// The nth member other than the primary, counting from 1.
    Replica(usize),
}

impl SingleServer {
    /// Returns the server that `key` names, if any. A member's name takes precedence, even if it is `slave1`.
    fn of(key: &str, members: &[String]) -> Option<Self> {
        if members.iter().any(|member| member == key) {
            return Some(Self::Named(key.to_owned()));
        }

        let number: usize = key.strip_prefix(SLAVE)?.parse().ok()?;
        let is_canonical_spelling = format!("{SLAVE}{number}") == key;
        // One of the members is the primary, which has no number.
        let is_in_range = (1..members.len()).contains(&number);
        if !is_canonical_spelling || !is_in_range {
            return None;
        }
        Some(Self::Replica(number))
    }
}

impl DsSelector for SingleServer {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let mut all = among.iter().copied();
        let single = match self {
            Self::Named(name) => all.find(|server| server.name() == name),
            Self::Replica(number) => {
                // A standby's members must not change the numbers of the active cluster's.
                let only_standby = among.iter().all(|server| server.is_standby());
                all.filter(|server| !is_primary(*server) && (only_standby || !server.is_standby()))
                    .nth(number - 1)
            }
        };
        single.filter(|server| server.is_readable())
    }

    fn takes_another(&self) -> bool {
        false
    }

    fn keeps(&self, server: &dyn StateDataSource, among: &[&dyn StateDataSource]) -> bool {
        self.select(among).is_some_and(|single| single.name() == server.name())
    }
}

impl DataSource for RoutingDataSource {
    fn get_connection(&self) -> Connecting<'_> {
        Box::pin(async move {
            let key = self.0.route.key();
            let connection = self.source(&key)?.get_connection().await?;
            Ok(connection.routed(&self.0.route, key))
        })
    }

    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a> {
        Box::pin(async move {
            let key = self.0.route.key();
            let connection = self.source(&key)?.get_connection_as(user, password).await?;
            Ok(connection.routed(&self.0.route, key))
        })
    }

    /// Registers the listener with the `master` data source.
    fn add_listener(&self, listener: Arc<dyn DsListener>) {
        if let Ok(master) = self.source(MASTER) {
            master.add_listener(listener);
        }
    }
}

impl fmt::Debug for RoutingDataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        map.entries(locked(&self.0.sources).iter());
        if let Some(cluster) = &self.0.cluster {
            map.entries(locked(&cluster.servers).iter());
        }
        map.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::test_server::Server;
    use super::super::{DsState, WatchOptions};
    use super::*;

    /// A stub that returns its name in an error instead of connecting.
    #[derive(Debug)]
    struct Stub(&'static str);

    impl DataSource for Stub {
        fn get_connection(&self) -> Connecting<'_> {
            Box::pin(async {
                Err(Error::UnknownKey {
                    key: self.0.into(),
                    known: String::new(),
                })
            })
        }

        fn get_connection_as<'a>(&'a self, _: &'a str, _: &'a str) -> Connecting<'a> {
            self.get_connection()
        }
    }

    fn stubs() -> RoutingDataSource {
        RoutingDataSource::new(Stub("master"))
            .with("slave1", Stub("slave1"))
            .with("slave2", Stub("slave2"))
    }

    async fn routed_to(routing: &RoutingDataSource) -> String {
        match routing.get_connection().await {
            Err(Error::UnknownKey { key, .. }) => key,
            other => panic!("{other:?}"),
        }
    }

    /// All tasks share one thread, so the next task would see any leaked thread-local state.
    #[tokio::test(flavor = "current_thread")]
    async fn scope_never_leaks() {
        let routing = stubs();
        assert_eq!(routed_to(&routing).await, "master");
        assert_eq!(routing.scope("slave1", routed_to(&routing)).await.unwrap(), "slave1");
        assert_eq!(routed_to(&routing).await, "master", "after its result");

        let failed = async { routed_to(&routing).await.parse::<u8>() };
        assert!(routing.scope("slave1", failed).await.unwrap().is_err());
        assert_eq!(routed_to(&routing).await, "master", "after an error");

        let inner = routing.clone();
        let panicked = tokio::spawn(async move {
            let work = async { assert_eq!(routed_to(&inner).await, "master", "on purpose") };
            inner.scope("slave1", work).await
        });
        assert!(panicked.await.unwrap_err().is_panic());
        let next = routing.clone();
        assert_eq!(
            tokio::spawn(async move { routed_to(&next).await }).await.unwrap(),
            "master",
            "after a panic"
        );

        let mut cancelled = Box::pin(routing.scope("slave1", std::future::pending::<()>()));
        tokio::select! {
            biased;
            _ = &mut cancelled => unreachable!("it never completes"),
            () = std::future::ready(()) => {}
        }
        assert_eq!(routed_to(&routing).await, "master", "while the other waits");
        drop(cancelled);
        assert_eq!(routed_to(&routing).await, "master", "after it was cancelled");
    }

    #[tokio::test]
    async fn scopes_nest_and_are_not_inherited_by_tasks_or_threads() {
        let (routing, other) = (stubs(), stubs());
        let nested = async {
            let inside = routing.scope("slave2", routed_to(&routing)).await.unwrap();
            let moved = routing.clone();
            let task = tokio::spawn(async move { routed_to(&moved).await }).await.unwrap();
            let moved = routing.clone();
            let runtime = tokio::runtime::Handle::current();
            let thread = std::thread::spawn(move || runtime.block_on(routed_to(&moved)));
            let thread = tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
            let back = routing.scope("master", routed_to(&routing)).await.unwrap();
            [
                inside,
                routed_to(&routing).await,
                task,
                thread,
                back,
                routed_to(&other).await,
            ]
            .join(" ")
        };
        assert_eq!(
            routing.scope("slave1", nested).await.unwrap(),
            "slave2 slave1 master master master master"
        );
        let both = other.scope("slave2", async { routed_to(&routing).await + &routed_to(&other).await });
        assert_eq!(routing.scope("slave1", both).await.unwrap().unwrap(), "slave1slave2");
    }

    #[tokio::test]
    async fn unknown_key_is_rejected_and_a_transaction_pins_its_key() {
        let routing = stubs();
        let message = routing.scope("slave7", async {}).await.unwrap_err().to_string();
        assert!(
            message.contains("slave7") && message.contains("master, slave1, slave2"),
            "{message}"
        );
        assert_eq!(
            routing.scope_or_master("slave7", routed_to(&routing)).await.unwrap(),
            "master"
        );
        let inside = routing.0.route.bind(async {
            assert!(routing.scope("master", async {}).await.is_ok());
            routing.scope("slave1", async {}).await.unwrap_err().to_string()
        });
        let message = inside.await;
        assert!(
            message.contains("slave1") && message.contains("transaction"),
            "{message}"
        );
        let reading = routing.scope("slave1", routing.0.route.bind(async { routed_to(&routing).await }));
        assert_eq!(reading.await.unwrap(), "slave1");
    }

    /// ZooKeeper is unreachable, so the key cannot be ruled out.
    #[tokio::test]
    async fn no_key_is_refused_while_the_members_are_not_known() {
        let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
        let options = PoolOptions::default().waiting_up_to(Duration::ZERO);
        let shop = RoutingDataSource::of_cluster(&watcher, OptsBuilder::default(), options);
        for key in ["slave1", "db2"] {
            let refused = shop.scope(key, async {}).await;
            assert!(matches!(refused, Err(Error::NoneInTime { .. })), "{key}: {refused:?}");
        }
    }

    #[test]
    fn key_names_a_member_or_a_replica_number() {
        let members = ["db1".to_owned(), "db2".to_owned(), "slave2".to_owned()];
        for (key, expected) in [
            ("db1", Some(SingleServer::Named("db1".into()))),
            ("slave1", Some(SingleServer::Replica(1))),
            ("slave2", Some(SingleServer::Named("slave2".into()))),
            ("slave0", None),
            ("slave01", None),
            ("slave3", None),
            ("slavedriver", None),
            ("db9", None),
        ] {
            assert_eq!(SingleServer::of(key, &members), expected, "{key}");
        }
    }

    #[test]
    fn key_routes_only_to_its_server() {
        use DsState::{Na, Read, ReadWrite, Write};
        let members = ["db1", "db2", "db3"];
        for (key, states, expected) in [
            ("db1", [ReadWrite, Read, Read], Some("db1")),
            ("db3", [ReadWrite, Read, Read], Some("db3")),
            ("db3", [ReadWrite, Read, Na], None),
            ("db1", [Write, Read, Read], None),
            ("slave1", [ReadWrite, Read, Read], Some("db2")),
            ("slave2", [ReadWrite, Read, Read], Some("db3")),
            ("slave1", [Read, ReadWrite, Read], Some("db1")),
            ("slave2", [Read, ReadWrite, Read], Some("db3")),
            // The others keep their numbers.
            ("slave1", [ReadWrite, Na, Read], None),
            ("slave2", [ReadWrite, Na, Read], Some("db3")),
        ] {
            let single = SingleServer::of(key, &members.map(str::to_owned)).expect("the key is valid");
            let servers: Vec<Server> = members
                .into_iter()
                .zip(states)
                .map(|(name, state)| Server(name, state, None))
                .collect();
            let among: Vec<&dyn StateDataSource> = servers.iter().map(|server| server as _).collect();
            assert_eq!(
                single.select(&among).map(|server| server.name()),
                expected,
                "{key} of {servers:?}"
            );
            let kept: Vec<&str> = servers
                .iter()
                .filter(|it| single.keeps(*it, &among))
                .map(|it| it.0)
                .collect();
            assert_eq!(kept, Vec::from_iter(expected), "{key} of {servers:?}");
        }
    }
}
