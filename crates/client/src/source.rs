//! The data source traits, and their implementation for a single server.

use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::{Opts, OptsBuilder};
use tokio::time::{Instant, timeout};

use super::connection::Connection;
use super::driver;
use super::error::Error;
use super::listener::DsListener;
use super::search::Search;
use super::server::ZkStateDataSource;
use super::state::DsState;

/// The default timeout. It outlasts a failover after a host failure, with the agents' default settings.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The default TCP keepalive time. `mysql_async` sets none. A partition between client and server does not change
/// `topology`, so a statement would otherwise wait forever.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
const DEFAULT_PORT: u16 = 3306;

/// A future that yields a connection.
pub type Connecting<'a> = Pin<Box<dyn Future<Output = Result<Connection, Error>> + Send + 'a>>;

/// A source of connections. It can be implemented for any kind of server, and any implementation can be pooled.
///
/// ```
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let db1 = ZkStateDataSource::new(&watcher, "db1", Default::default());
/// #     let db1 = db1.waiting_up_to(std::time::Duration::from_millis(10));
/// #     assert!(count(&db1).await.unwrap_err().to_string().contains("timed out after"));
/// # }
///
/// async fn count(source: &dyn DataSource) -> Result<Option<u64>, Box<dyn std::error::Error>> {
///     let mut connection = source.get_connection().await?;
///     Ok(connection.query_first("SELECT COUNT(*) FROM orders").await?)
/// }
/// ```
pub trait DataSource: fmt::Debug + Send + Sync {
    /// Returns a connection that uses this data source's account.
    fn get_connection(&self) -> Connecting<'_>;

    /// Returns a connection that uses another account.
    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a>;

    /// Registers `listener` for future state changes. The default ignores it, which suits a static data source.
    fn add_listener(&self, listener: Arc<dyn DsListener>) {
        drop(listener);
    }

    /// Whether this data source would still choose `server`. If not, a pool closes even healthy connections to it.
    fn still_gives(&self, server: &str) -> bool {
        let _ = server;
        true
    }
}

/// A data source with a name.
///
/// ```
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let db1 = ZkStateDataSource::new(&watcher, "db1", Default::default());
/// #     assert_eq!(label(&db1), "connections to db1");
/// # }
/// fn label(source: &dyn NamedDataSource) -> String {
///     format!("connections to {}", source.name())
/// }
/// ```
pub trait NamedDataSource: DataSource {
    /// Its name.
    fn name(&self) -> &str;
}

/// A server with a known state.
///
/// ```
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let db1 = ZkStateDataSource::new(&watcher, "db1", Default::default());
/// #     assert_eq!(replicas(&[db1]).count(), 0, "nothing has been read yet");
/// # }
/// fn replicas(all: &[ZkStateDataSource]) -> impl Iterator<Item = &ZkStateDataSource> {
///     all.iter().filter(|server| server.is_readable() && !server.is_writable())
/// }
/// ```
pub trait StateDataSource: NamedDataSource {
    /// Returns the current state.
    fn state(&self) -> DsState;

    /// Returns the replication lag, if known ([`super::WatchOptions::with_lag`]).
    fn lag(&self) -> Option<Duration> {
        None
    }

    /// Whether it can be used for anything.
    fn is_available(&self) -> bool {
        self.state().is_available()
    }

    /// Whether it can be read from.
    fn is_readable(&self) -> bool {
        self.state().is_readable()
    }

    /// Whether it is writable.
    fn is_writable(&self) -> bool {
        self.state().is_writable()
    }

    /// Whether it is a primary that is draining for a switchover. Its state is then
    /// [`DsState::Read`], but it is not a replica yet. Its sessions are killed when it is demoted.
    fn is_draining(&self) -> bool {
        false
    }

    /// Whether it belongs to a standby that reads may fall back to ([`super::WatchOptions::with_standby_reads`]).
    fn is_standby(&self) -> bool {
        false
    }
}

impl ZkStateDataSource {
    /// Logs in to this server as `account`. Waits up to `max_wait` for the server to become available.
    fn connect(&self, account: Opts) -> Connecting<'_> {
        Box::pin(async move {
            let started = Instant::now();
            self.wait_for_first_topology().await;

            let search = Search {
                watcher: self.watcher(),
                writes: false,
                max_wait: self.max_wait.saturating_sub(started.elapsed()),
                suspects: self.suspects(),
            };
            let cluster = self.watcher().cluster();
            let wanted = || format!("a connection to {} in cluster {}", self.name(), cluster);
            let pick = || self.is_available().then(|| self.clone());
            let log_in = |address: String| driver::connect(with_address(&account, &address));

            let (conn, origin) = search.run(wanted, pick, log_in).await?;
            Ok(Connection::new(conn, Some(origin)))
        })
    }

    /// Waits until `topology` has been read after startup, even if the caller does not wait for an unavailable server.
    async fn wait_for_first_topology(&self) {
        let limit = if self.max_wait.is_zero() {
            DEFAULT_TIMEOUT
        } else {
            self.max_wait
        };

        // After a timeout, the search reports the error.
        let _ = timeout(limit, self.watcher().wait_for_members()).await;
    }
}

impl DataSource for ZkStateDataSource {
    fn get_connection(&self) -> Connecting<'_> {
        self.connect(self.account().clone())
    }

    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a> {
        self.connect(with_user(self.account(), user, password))
    }

    fn add_listener(&self, listener: Arc<dyn DsListener>) {
        self.listeners().add(listener);
    }
}

impl NamedDataSource for ZkStateDataSource {
    fn name(&self) -> &str {
        self.member()
    }
}

impl StateDataSource for ZkStateDataSource {
    fn state(&self) -> DsState {
        self.member_state()
    }

    fn lag(&self) -> Option<Duration> {
        self.watcher().lag(self.name())
    }

    fn is_draining(&self) -> bool {
        self.watcher().snapshot().borrow().is_draining(self.name())
    }

    fn is_standby(&self) -> bool {
        self.watcher().snapshot().borrow().standby_members.contains(self.name())
    }
}

/// Returns the same account options for another user.
pub(super) fn with_user(account: &Opts, user: &str, password: &str) -> Opts {
    OptsBuilder::from_opts(account.clone())
        .user(Some(user))
        .pass(Some(password))
        .into()
}

/// Returns the options for connecting to `address`, which is `host:port` with IPv6 in brackets.
pub(super) fn with_address(account: &Opts, address: &str) -> Opts {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    OptsBuilder::from_opts(account.clone())
        .ip_or_hostname(host.trim_matches(['[', ']']))
        .tcp_port(port.parse().unwrap_or(DEFAULT_PORT))
        // `mysql_async` would prefer either of these to the host name.
        .socket(None::<String>)
        .resolved_ips(None::<Vec<IpAddr>>)
        // Otherwise a connection to another host would be swapped for one to a local socket of the same name.
        .prefer_socket(false)
        .tcp_keepalive(account.tcp_keepalive().or(Some(KEEPALIVE_AFTER)))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topology_address_overrides_the_account_options() {
        let account = OptsBuilder::default()
            .socket(Some("/run/mysqld/mysqld.sock"))
            .resolved_ips(Some([IpAddr::from([10, 0, 0, 1])]))
            .ip_or_hostname("db1")
            .tcp_port(3307);
        let options = with_address(&account.into(), "[::1]:3308");
        assert_eq!((options.ip_or_hostname(), options.tcp_port()), ("::1", 3308));
        assert_eq!((options.socket(), options.resolved_ips()), (None, &None));
    }

    #[test]
    fn tcp_keepalive_defaults_to_30_s() {
        let keepalive = |account: OptsBuilder| with_address(&account.into(), "db1:3306").tcp_keepalive();
        assert_eq!(keepalive(OptsBuilder::default()), Some(Duration::from_secs(30)));
        let custom = Some(Duration::from_secs(5));
        assert_eq!(keepalive(OptsBuilder::default().tcp_keepalive(custom)), custom);
    }
}
