//! A cluster as one data source.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mysql_async::{Opts, OptsBuilder};
use tokio::runtime::Handle;

use super::connection::{Connection, Origin};
use super::driver;
use super::error::Error;
use super::listener::{DsChangeEvent, DsListener, Listeners, locked};
use super::search::Search;
use super::selector::DsSelector;
use super::server::ZkStateDataSource;
use super::source::{
    Connecting, DEFAULT_TIMEOUT, DataSource, NamedDataSource, StateDataSource, with_address, with_user,
};
use super::suspects::Suspects;
use super::watcher::{Sink, ZkWatcher};

/// The future returned by [`GroupDataSource::open`]. Yields the connection and its origin.
pub type Opening<'a, T> = Pin<Box<dyn Future<Output = Result<(T, Origin), Error>> + Send + 'a>>;

/// A cluster as one data source. A selector chooses the server for each connection.
///
/// If no server matches, as during a failover, `get_connection` waits and retries as soon as `topology` changes. The
/// timeout is 30 s unless set with [`GroupDataSource::waiting_up_to`].
///
/// ```
/// use std::time::Duration;
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     assert!(example(&watcher).await.unwrap_err().to_string().contains("timed out after"));
/// # }
/// # async fn example(watcher: &ZkWatcher) -> Result<(), Box<dyn std::error::Error>> {
/// let account = mysql_async::OptsBuilder::default().user(Some("app")).pass(Some("secret")).db_name(Some("shop"));
/// let primary = GroupDataSource::new(watcher, account, ActiveDsSelector);
/// let mut connection = primary.waiting_up_to(Duration::from_secs(1)).get_connection().await?;
/// connection.query_drop("INSERT INTO visits VALUES (NOW())").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct GroupDataSource {
    group: Arc<Group>,
    max_wait: Duration,
}

struct Group {
    watcher: ZkWatcher,
    account: Opts,
    selector: Box<dyn DsSelector>,
    /// Keyed by name, and created on first use.
    servers: Mutex<BTreeMap<String, ZkStateDataSource>>,
    listeners: Listeners,
    suspects: Suspects,
}

impl GroupDataSource {
    /// Creates a data source for `watcher`'s cluster. The address in `account` is replaced by one from `topology`.
    #[must_use]
    pub fn new(watcher: &ZkWatcher, account: OptsBuilder, selector: impl DsSelector + 'static) -> Self {
        let group = Arc::new(Group {
            watcher: watcher.clone(),
            account: account.into(),
            selector: Box::new(selector),
            servers: Mutex::default(),
            listeners: Listeners::default(),
            suspects: Suspects::default(),
        });
        let sink: Weak<Group> = Arc::downgrade(&group);
        watcher.subscribe(sink);
        Self {
            group,
            max_wait: DEFAULT_TIMEOUT,
        }
    }

    /// Returns a handle to the same group that waits up to `limit` for a server.
    #[must_use]
    pub fn waiting_up_to(&self, limit: Duration) -> Self {
        Self {
            group: Arc::clone(&self.group),
            max_wait: limit,
        }
    }

    /// Returns a data source for each server in `topology`, sorted by name.
    #[must_use]
    pub fn servers(&self) -> Vec<ZkStateDataSource> {
        self.group.servers()
    }

    /// Returns the data source for one server, or `None` if it is not in `topology`.
    #[must_use]
    pub fn server(&self, name: &str) -> Option<ZkStateDataSource> {
        self.servers().into_iter().find(|server| server.name() == name)
    }

    /// Connects using another client library or protocol. `open` receives the selected server's `host:port`. If it
    /// fails or the server is lost meanwhile, it is retried until the timeout. The [`Origin`] reports when the
    /// connection becomes unusable.
    ///
    /// ```
    /// # use mysql_ha_client::*;
    /// # #[tokio::main]
    /// # async fn main() {
    /// #     // An unreachable address.
    /// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
    /// #     let primary = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector)
    /// #         .waiting_up_to(std::time::Duration::ZERO);
    /// #     assert!(matches!(example(&primary).await, Err(Error::NoneInTime { .. })));
    /// # }
    /// # async fn example(primary: &GroupDataSource) -> Result<(), Error> {
    /// let (stream, origin) = primary.open(tokio::net::TcpStream::connect).await?;
    /// println!("{:?} leads to {}", stream, origin.server().name());
    /// origin.lost().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::NoneInTime`].
    pub fn open<'a, T, F>(&'a self, open: impl Fn(String) -> F + Send + Sync + 'a) -> Opening<'a, T>
    where
        T: Send + 'a,
        F: Future<Output = io::Result<T>> + Send + 'a,
    {
        Box::pin(self.find(move |address| {
            let opening = open(address);
            async move { Ok(opening.await?) }
        }))
    }

    fn connect(&self, account: Opts) -> Connecting<'_> {
        Box::pin(async move {
            let (connection, group) = (self.log_in(&account).await?, self.clone());
            Ok(connection.reopening_with(move || {
                let (group, account) = (group.clone(), account.clone());
                async move { group.log_in(&account).await.ok().map(Connection::into_opened) }
            }))
        })
    }

    async fn log_in(&self, account: &Opts) -> Result<Connection, Error> {
        let (conn, origin) = self
            .find(|address| driver::connect(with_address(account, &address)))
            .await?;
        Ok(Connection::new(conn, Some(origin)))
    }

    async fn find<T, F>(&self, open: impl Fn(String) -> F) -> Result<(T, Origin), Error>
    where
        F: Future<Output = mysql_async::Result<T>>,
    {
        let Group {
            watcher,
            selector,
            suspects,
            ..
        } = &*self.group;
        let search = Search {
            watcher,
            writes: selector.writes(),
            max_wait: self.max_wait,
            suspects,
        };
        let wanted = || {
            let what = if selector.writes() {
                "a writable server"
            } else {
                "a server matching the selector"
            };
            format!("{what} in cluster {}", watcher.cluster())
        };
        search.run(wanted, || self.group.select(), open).await
    }
}

impl Group {
    fn servers(&self) -> Vec<ZkStateDataSource> {
        let snapshots = self.watcher.snapshot();
        let names: Vec<String> = snapshots.borrow().servers.keys().cloned().collect();
        let mut servers = locked(&self.servers);
        let server = |name: String| {
            let new = || ZkStateDataSource::in_group(&self.watcher, &name, self.account.clone());
            servers.entry(name.clone()).or_insert_with(new).clone()
        };
        names.into_iter().map(server).collect()
    }

    fn select(&self) -> Option<ZkStateDataSource> {
        let servers = self.servers();
        let all = as_dyn(&servers);
        // Prefer servers without a recent connection failure.
        let others: Vec<_> = all
            .iter()
            .copied()
            .filter(|server| !self.suspects.should_avoid(server.name()))
            .collect();
        let try_others = others.len() < all.len() && self.selector.takes_another();
        let other = try_others.then(|| self.selector.select(&others)).flatten();
        let name = other.or_else(|| self.selector.select(&all))?.name();
        servers.iter().find(|server| server.name() == name).cloned()
    }
}

fn as_dyn(servers: &[ZkStateDataSource]) -> Vec<&dyn StateDataSource> {
    servers.iter().map(|server| server as &dyn StateDataSource).collect()
}

impl DataSource for GroupDataSource {
    fn get_connection(&self) -> Connecting<'_> {
        self.connect(self.group.account.clone())
    }

    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a> {
        self.connect(with_user(&self.group.account, user, password))
    }

    /// Registers a listener for state changes of all servers.
    fn add_listener(&self, listener: Arc<dyn DsListener>) {
        self.group.listeners.add(listener);
    }

    fn still_gives(&self, server: &str) -> bool {
        let Group { selector, suspects, .. } = &*self.group;
        let servers = self.group.servers();
        let all = as_dyn(&servers);
        let Some(server) = all.iter().copied().find(|other| other.name() == server) else {
            return false;
        };
        // Also check without the suspect servers, as `select` does. Otherwise a reader that fell back to the primary
        // because a replica is unreachable would reconnect every time.
        let others: Vec<_> = all
            .iter()
            .copied()
            .filter(|other| !suspects.is_suspect(other.name()))
            .collect();
        selector.keeps(server, &all) || selector.takes_another() && selector.keeps(server, &others)
    }
}

/// A group is named after its cluster.
impl NamedDataSource for GroupDataSource {
    fn name(&self) -> &str {
        self.group.watcher.cluster()
    }
}

impl Sink for Group {
    fn process(&self, runtime: &Handle, change: &DsChangeEvent) {
        // Do this before notifying pools, which then decide whether to keep their fallback connections.
        if change.new.is_available() {
            self.suspects.forget(&change.name);
        }
        // A server whose data source was never created has no listeners.
        if let Some(server) = locked(&self.servers).get(&change.name) {
            server.notify_listeners(change);
        }
        self.listeners.notify(runtime, change);
    }
}

impl fmt::Debug for GroupDataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupDataSource({:?}{})", self.group.watcher, self.group.suspects)
    }
}
