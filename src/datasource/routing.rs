//! Sends the calls inside a scope to a server that is named there, and all others to the primary.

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
use super::selector::{ActiveDsSelector, DsSelector, ReadingDsSelector, is_primary};
use super::source::{Connecting, DataSource, StateDataSource};
use super::watcher::ZkWatcher;

/// The key of whatever takes writes: where calls go that stand in no scope.
const MASTER: &str = "master";
/// The key of any replica; with a number, of that one.
const SLAVE: &str = "slave";

/// Where connections lead is decided by the scope in which they are asked for: to the primary (`master`), unless
/// [`RoutingDataSource::scope`] names another key. A scope is a future of its own and holds while that is being polled, so
/// nothing of it is left behind, however it ends: by its result, an error, a panic, or because it is dropped. Work that is given to
/// another task or thread stands in no scope there.
///
/// Everything outside of `master` is for reading: a statement whose text shows that it writes is refused before it is sent, any other write by the
/// server. The latter holds for whatever `exec_drop` and its like are given: the client crate does not show its text. A transaction is a reading one.
/// Inside a transaction ([`run`](super::run)) no other key can be chosen: its connection is bound. Of a `START TRANSACTION` of your own nothing is
/// known here.
///
/// It has a pool for each key. A [`ConnectionPool`] around it stands in no scope: what it keeps leads to `master`.
///
/// ```
/// use std::time::Duration;
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_agent::datasource::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // Nobody listens there.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     assert!(example(&watcher, Default::default()).await.unwrap_err().to_string().contains("timed out after"));
/// # }
/// # async fn example(watcher: &ZkWatcher, account: mysql_async::OptsBuilder) -> Result<(), Box<dyn std::error::Error>> {
/// let shop = RoutingDataSource::of_cluster(watcher, account, PoolOptions::default().waiting_up_to(Duration::from_secs(1)));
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
    /// By key.
    sources: Mutex<BTreeMap<String, Arc<dyn DataSource>>>,
    cluster: Option<Cluster>,
}

struct Cluster {
    watcher: ZkWatcher,
    account: OptsBuilder,
    options: PoolOptions,
    /// The pools for one server each, made when they are first asked for.
    servers: Mutex<BTreeMap<One, Arc<dyn DataSource>>>,
}

/// What holds for the calls inside.
pub(super) struct Scope {
    of: RoutingDataSource,
    key: Arc<str>,
    /// A transaction is under way.
    bound: bool,
    /// Of another routing data source, perhaps.
    outer: Option<Arc<Scope>>,
}

tokio::task_local! {
    static INNERMOST: Option<Arc<Scope>>;
}

fn innermost() -> Option<Arc<Scope>> {
    INNERMOST.try_with(Clone::clone).ok().flatten()
}

/// Does `work` in no scope: what a pool opens is given to others later.
pub(super) async fn outside<T>(work: impl Future<Output = T>) -> T {
    INNERMOST.scope(None, work).await
}

impl RoutingDataSource {
    /// `master` alone; [`RoutingDataSource::with`] adds others.
    #[must_use]
    pub fn new(master: impl DataSource + 'static) -> Self {
        Self::of(None).with(MASTER, master)
    }

    /// All of a cluster, each with a pool of its own: `master`; `slave` for any replica (the primary where there is none); `slave1`,
    /// `slave2`, … for the members that are not the primary, in the order of their names; and each member by its own name.
    #[must_use]
    pub fn of_cluster(watcher: &ZkWatcher, account: OptsBuilder, options: PoolOptions) -> Self {
        let cluster = Cluster { watcher: watcher.clone(), account, options, servers: Mutex::default() };
        let master = cluster.pool(ActiveDsSelector);
        let any = cluster.pool(ReadingDsSelector::default().or_primary());
        Self::of(Some(cluster)).with(MASTER, master).with(SLAVE, any)
    }

    fn of(cluster: Option<Cluster>) -> Self {
        Self(Arc::new(Routes { sources: Mutex::default(), cluster }))
    }

    /// Sends what is asked for under `key` to `source`, from now on.
    #[must_use]
    pub fn with(self, key: &str, source: impl DataSource + 'static) -> Self {
        locked(&self.0.sources).insert(key.to_owned(), Arc::new(source));
        self
    }

    /// Does `work` with all its calls sent to `key`. Scopes can stand in each other: the innermost counts.
    ///
    /// # Errors
    /// [`Error::UnknownKey`], [`Error::NoneInTime`] where it is not known yet which keys there are, and [`Error::Bound`] inside a transaction on
    /// another key; `work` is not begun then.
    pub async fn scope<T>(&self, key: &str, work: impl Future<Output = T>) -> Result<T, Error> {
        self.know_members(key).await?;
        self.source(key)?;
        let bound = self.present().filter(|scope| scope.bound);
        if let Some(scope) = bound.as_ref().filter(|scope| *scope.key != *key) {
            return Err(Error::Bound { key: key.to_owned(), to: scope.key.to_string() });
        }
        // The transaction binds what stands in it further on, too.
        Ok(self.enter(key, bound.is_some(), work).await)
    }

    /// The same, but an unknown key is taken for `master`.
    ///
    /// # Errors
    /// [`Error::NoneInTime`] and [`Error::Bound`], as there.
    pub async fn scope_or_master<T>(&self, key: &str, work: impl Future<Output = T>) -> Result<T, Error> {
        self.know_members(key).await?;
        self.scope(if self.source(key).is_ok() { key } else { MASTER }, work).await
    }

    /// Right after the start `topology` has not been read yet, and no member's name would be known.
    async fn know_members(&self, key: &str) -> Result<(), Error> {
        let Some(cluster) = self.0.cluster.as_ref().filter(|_| !locked(&self.0.sources).contains_key(key)) else {
            return Ok(());
        };
        let (watcher, patience) = (&cluster.watcher, cluster.options.patience());
        let mut pictures = watcher.picture();
        let known = pictures.wait_for(|picture| !picture.servers.is_empty());
        timeout(patience, known).await.map(drop).map_err(|_| Error::NoneInTime {
            wanted: format!("the members of cluster {} (to resolve `{key}`)", watcher.cluster()),
            waited: patience,
            seen: watcher.describe(),
        })
    }

    /// Does `work` in a transaction on the present key.
    pub(super) async fn bind<T>(&self, work: impl Future<Output = T>) -> T {
        let key = self.key();
        self.enter(&key, true, work).await
    }

    async fn enter<T>(&self, key: &str, bound: bool, work: impl Future<Output = T>) -> T {
        let scope = Scope { of: self.clone(), key: key.into(), bound, outer: innermost() };
        INNERMOST.scope(Some(Arc::new(scope)), work).await
    }

    /// The innermost scope of this data source.
    fn present(&self) -> Option<Arc<Scope>> {
        let mut scope = innermost()?;
        while !Arc::ptr_eq(&scope.of.0, &self.0) {
            scope = Arc::clone(scope.outer.as_ref()?);
        }
        Some(scope)
    }

    fn key(&self) -> Arc<str> {
        self.present().map_or_else(|| MASTER.into(), |scope| Arc::clone(&scope.key))
    }

    fn source(&self, key: &str) -> Result<Arc<dyn DataSource>, Error> {
        let sources = locked(&self.0.sources);
        if let Some(source) = sources.get(key) {
            return Ok(Arc::clone(source));
        }
        let cluster = self.0.cluster.as_ref();
        let members = cluster.map(|cluster| cluster.watcher.members()).unwrap_or_default();
        // Asked each time: whoever names a member that was removed is refused, and does not wait for it.
        let server = cluster.and_then(|cluster| Some(cluster.server(One::of(key, &members)?)));
        server.ok_or_else(|| {
            let known = sources.keys().chain(&members).cloned().collect::<Vec<_>>().join(", ");
            Error::UnknownKey { key: key.to_owned(), known }
        })
    }
}

impl Cluster {
    fn pool(&self, selector: impl DsSelector + 'static) -> ConnectionPool {
        ConnectionPool::new(GroupDataSource::new(&self.watcher, self.account.clone(), selector), self.options)
    }

    fn server(&self, one: One) -> Arc<dyn DataSource> {
        let mut servers = locked(&self.servers);
        Arc::clone(servers.entry(one.clone()).or_insert_with(|| Arc::new(self.pool(one))))
    }
}

/// Chooses one server and no other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum One {
    /// By its name, whatever its role.
    Named(String),
    /// The so many-th of those that are not the primary, from 1.
    Replica(usize),
}

impl One {
    /// Whom `key` means. A member's name goes first, should one be called `slave1`.
    fn of(key: &str, members: &[String]) -> Option<Self> {
        if members.iter().any(|member| member == key) {
            return Some(Self::Named(key.to_owned()));
        }
        // In one spelling only, or each would get a pool of its own.
        let number: usize = key.strip_prefix(SLAVE)?.parse().ok()?;
        ((1..members.len()).contains(&number) && format!("{SLAVE}{number}") == key).then_some(Self::Replica(number))
    }
}

impl DsSelector for One {
    fn select<'a>(&self, among: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let mut all = among.iter().copied();
        let one = match self {
            Self::Named(name) => all.find(|server| server.name() == name),
            Self::Replica(number) => all.filter(|server| !is_primary(*server)).nth(number - 1),
        };
        one.filter(|server| server.is_readable())
    }

    fn takes_another(&self) -> bool {
        false
    }

    fn keeps(&self, server: &dyn StateDataSource, among: &[&dyn StateDataSource]) -> bool {
        self.select(among).is_some_and(|one| one.name() == server.name())
    }
}

impl DataSource for RoutingDataSource {
    fn get_connection(&self) -> Connecting<'_> {
        Box::pin(async move {
            let key = self.key();
            let connection = self.source(&key)?.get_connection().await?;
            Ok(connection.routed(self, (*key != *MASTER).then_some(key)))
        })
    }

    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a> {
        Box::pin(async move {
            let key = self.key();
            let connection = self.source(&key)?.get_connection_as(user, password).await?;
            Ok(connection.routed(self, (*key != *MASTER).then_some(key)))
        })
    }

    /// Tells it of what `master` tells.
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

    use super::super::seen::Server;
    use super::super::{DsState, WatchOptions};
    use super::*;

    /// Instead of a connection it says where it would lead.
    #[derive(Debug)]
    struct Sign(&'static str);

    impl DataSource for Sign {
        fn get_connection(&self) -> Connecting<'_> {
            Box::pin(async { Err(Error::UnknownKey { key: self.0.into(), known: String::new() }) })
        }

        fn get_connection_as<'a>(&'a self, _: &'a str, _: &'a str) -> Connecting<'a> {
            self.get_connection()
        }
    }

    fn signs() -> RoutingDataSource {
        RoutingDataSource::new(Sign("master")).with("slave1", Sign("slave1")).with("slave2", Sign("slave2"))
    }

    async fn leads_to(routing: &RoutingDataSource) -> String {
        match routing.get_connection().await {
            Err(Error::UnknownKey { key, .. }) => key,
            other => panic!("{other:?}"),
        }
    }

    /// One worker for all tasks: what one leaves behind on its thread the next one finds.
    #[tokio::test(flavor = "current_thread")]
    async fn nothing_of_a_scope_is_left_behind_whichever_way_it_ends() {
        let routing = signs();
        assert_eq!(leads_to(&routing).await, "master");
        assert_eq!(routing.scope("slave1", leads_to(&routing)).await.unwrap(), "slave1");
        assert_eq!(leads_to(&routing).await, "master", "after its result");

        let failed = async { leads_to(&routing).await.parse::<u8>() };
        assert!(routing.scope("slave1", failed).await.unwrap().is_err());
        assert_eq!(leads_to(&routing).await, "master", "after an error");

        let inner = routing.clone();
        let panicked = tokio::spawn(async move {
            let work = async { assert_eq!(leads_to(&inner).await, "master", "on purpose") };
            inner.scope("slave1", work).await
        });
        assert!(panicked.await.unwrap_err().is_panic());
        let next = routing.clone();
        assert_eq!(tokio::spawn(async move { leads_to(&next).await }).await.unwrap(), "master", "after a panic");

        let mut cancelled = Box::pin(routing.scope("slave1", std::future::pending::<()>()));
        tokio::select! {
            biased;
            _ = &mut cancelled => unreachable!("it waits for ever"),
            () = std::future::ready(()) => {}
        }
        assert_eq!(leads_to(&routing).await, "master", "while the other waits");
        drop(cancelled);
        assert_eq!(leads_to(&routing).await, "master", "after it was cancelled");
    }

    #[tokio::test]
    async fn scopes_nest_and_do_not_follow_work_to_another_task_or_thread() {
        let (routing, other) = (signs(), signs());
        let nested = async {
            let inside = routing.scope("slave2", leads_to(&routing)).await.unwrap();
            let moved = routing.clone();
            let task = tokio::spawn(async move { leads_to(&moved).await }).await.unwrap();
            let moved = routing.clone();
            let runtime = tokio::runtime::Handle::current();
            let thread = std::thread::spawn(move || runtime.block_on(leads_to(&moved)));
            let thread = tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
            let back = routing.scope("master", leads_to(&routing)).await.unwrap();
            [inside, leads_to(&routing).await, task, thread, back, leads_to(&other).await].join(" ")
        };
        assert_eq!(routing.scope("slave1", nested).await.unwrap(), "slave2 slave1 master master master master");
        let both = other.scope("slave2", async { leads_to(&routing).await + &leads_to(&other).await });
        assert_eq!(routing.scope("slave1", both).await.unwrap().unwrap(), "slave1slave2");
    }

    #[tokio::test]
    async fn an_unknown_key_is_named_and_a_transaction_is_bound() {
        let routing = signs();
        let said = routing.scope("slave7", async {}).await.unwrap_err().to_string();
        assert!(said.contains("slave7") && said.contains("master, slave1, slave2"), "{said}");
        assert_eq!(routing.scope_or_master("slave7", leads_to(&routing)).await.unwrap(), "master");
        let inside = routing.bind(async {
            assert!(routing.scope("master", async {}).await.is_ok());
            routing.scope("slave1", async {}).await.unwrap_err().to_string()
        });
        let said = inside.await;
        assert!(said.contains("slave1") && said.contains("transaction"), "{said}");
        let reading = routing.scope("slave1", routing.bind(async { leads_to(&routing).await }));
        assert_eq!(reading.await.unwrap(), "slave1");
    }

    /// Nobody listens there: the key may be right.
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
    fn a_key_means_a_member_or_the_number_of_a_replica() {
        let members = ["db1".to_owned(), "db2".to_owned(), "slave2".to_owned()];
        for (key, expected) in [
            ("db1", Some(One::Named("db1".into()))),
            ("slave1", Some(One::Replica(1))),
            ("slave2", Some(One::Named("slave2".into()))),
            ("slave0", None),
            ("slave01", None),
            ("slave3", None),
            ("slavedriver", None),
            ("db9", None),
        ] {
            assert_eq!(One::of(key, &members), expected, "{key}");
        }
    }

    #[test]
    fn a_key_leads_to_its_server_and_to_no_other() {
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
            let one = One::of(key, &members.map(str::to_owned)).expect("it is one of them");
            let servers: Vec<Server> =
                members.into_iter().zip(states).map(|(name, state)| Server(name, state, None)).collect();
            let among: Vec<&dyn StateDataSource> = servers.iter().map(|server| server as _).collect();
            assert_eq!(one.select(&among).map(|server| server.name()), expected, "{key} of {servers:?}");
            let kept: Vec<&str> = servers.iter().filter(|it| one.keeps(*it, &among)).map(|it| it.0).collect();
            assert_eq!(kept, Vec::from_iter(expected), "{key} of {servers:?}");
        }
    }
}
