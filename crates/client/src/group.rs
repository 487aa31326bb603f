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

use super::connection::Connection;
use super::driver;
use super::error::Error;
use super::listener::{DsChangeEvent, DsListener, Listeners, locked};
use super::origin::Origin;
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

    /// Logs in as `account`, and lets the new connection follow a switchover until its first call.
    fn connect(&self, account: Opts) -> Connecting<'_> {
        Box::pin(async move {
            let connection = self.log_in(&account).await?;

            let group = self.clone();
            let reopen = move || {
                let group = group.clone();
                let account = account.clone();
                async move { group.log_in(&account).await.ok().map(Connection::into_opened) }
            };
            Ok(connection.reopening_with(reopen))
        })
    }

    async fn log_in(&self, account: &Opts) -> Result<Connection, Error> {
        let (conn, origin) = self
            .find(|address| driver::connect(with_address(account, &address)))
            .await?;
        Ok(Connection::new(conn, Some(origin)))
    }

    /// Calls `open` with the address of the selected server, and retries for up to `max_wait`.
    async fn find<T, F>(&self, open: impl Fn(String) -> F) -> Result<(T, Origin), Error>
    where
        F: Future<Output = mysql_async::Result<T>>,
    {
        let group = &*self.group;
        let search = Search {
            watcher: &group.watcher,
            writes: group.selector.writes(),
            max_wait: self.max_wait,
            suspects: &group.suspects,
        };
        search.run(|| group.describe_wanted(), || group.select(), open).await
    }
}

impl Group {
    /// Returns a data source for each server in `topology`, and creates those that do not exist yet.
    fn servers(&self) -> Vec<ZkStateDataSource> {
        let names = self.watcher.members();
        let mut created = locked(&self.servers);

        let mut servers = Vec::with_capacity(names.len());
        for name in names {
            let server = created
                .entry(name)
                .or_insert_with_key(|name| ZkStateDataSource::in_group(&self.watcher, name, self.account.clone()));
            servers.push(server.clone());
        }
        servers
    }

    /// Returns the server for the next connection, or `None` if the selector accepts none.
    fn select(&self) -> Option<ZkStateDataSource> {
        let servers = self.servers();
        let name = self.select_avoiding_suspects(&as_dyn(&servers))?.name();
        servers.iter().find(|server| server.name() == name).cloned()
    }

    /// Offers the selector the servers without a recent connection failure first, and then all of them.
    fn select_avoiding_suspects<'a>(&self, all: &[&'a dyn StateDataSource]) -> Option<&'a dyn StateDataSource> {
        let mut preferred = Vec::new();
        for &server in all {
            if !self.suspects.should_avoid(server.name()) {
                preferred.push(server);
            }
        }

        let has_suspects = preferred.len() < all.len();
        if has_suspects
            && self.selector.takes_another()
            && let Some(server) = self.selector.select(&preferred)
        {
            return Some(server);
        }
        self.selector.select(all)
    }

    /// Describes the server that callers wait for, for a timeout error.
    fn describe_wanted(&self) -> String {
        let what = if self.selector.writes() {
            "a writable server"
        } else {
            "a server matching the selector"
        };
        format!("{what} in cluster {}", self.watcher.cluster())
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
        let without_suspects: Vec<_> = all
            .iter()
            .copied()
            .filter(|other| !suspects.is_suspect(other.name()))
            .collect();
        selector.keeps(server, &all) || (selector.takes_another() && selector.keeps(server, &without_suspects))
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
