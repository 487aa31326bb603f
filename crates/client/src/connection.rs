//! A MySQL connection that tracks its server's state.

use std::fmt;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::{AsQuery, FromRow, Queryable, StatementLike};
use mysql_async::{BinaryProtocol, Conn, Params, QueryResult, Statement, TextProtocol};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::driver::contained;
use super::error::is_read_only;
use super::origin::Origin;
use super::reading::ReadOnlyScope;
use super::scope::{MASTER, Route};
use super::statement::{StatementClass, classify, is_single_write};

/// The timeout for a graceful disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a retry, unless the server is lost first.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long after a rejected write the announcement of a switchover may arrive. Otherwise the error is returned.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection from a data source. Implements `mysql_async::prelude::Queryable`.
///
/// Its server is *lost* when it becomes `NA` or, for a write connection, read-only. The caller keeps the connection,
/// which is closed when dropped. A statement on a stalled host keeps waiting. With `ending_when_lost`, it fails as soon
/// as the server is `NA`.
///
/// A write connection that has not been used yet follows a switchover: its first call waits for the next primary and
/// runs there. If that call is `query_drop` with a single `INSERT`, `UPDATE`, `DELETE` or `REPLACE`, it is also sent
/// again after the old primary rejected it as read-only. No other statement is ever repeated.
///
/// A partition between only this client and the server does not change `topology`. A pending statement then fails after
/// about 12 minutes with kernel defaults: 30 s (the account's `tcp_keepalive`) plus `net.ipv4.tcp_keepalive_probes` ×
/// `net.ipv4.tcp_keepalive_intvl`.
///
/// ```
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let group = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector)
/// #         .waiting_up_to(std::time::Duration::ZERO);
/// #     assert!(example(&group).await.unwrap_err().to_string().contains("timed out after"));
/// # }
/// # async fn example(group: &GroupDataSource) -> Result<(), Box<dyn std::error::Error>> {
/// let mut connection = group.get_connection().await?.ending_when_lost();
/// connection.exec_drop("UPDATE stock SET n = n - 1 WHERE id = ?", (7,)).await?;
/// println!("{:?} has changed {} rows", connection.server(), connection.affected_rows());
/// # Ok(()) }
/// ```
pub struct Connection {
    /// `None` only during drop.
    inner: Option<Inner>,
    ends_when_lost: bool,
    /// Set if obtained in a read-only scope.
    reading: Option<ReadOnlyScope>,
    /// The routing data source whose key is pinned during a transaction on this connection.
    route: Option<Route>,
    /// Set until the first call. The session has no state until then, so another can take its place.
    reopen: Option<Reopen>,
}

/// Opens another connection from the same data source, within its timeout.
type Reopen = Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Option<Opened>> + Send>> + Send + Sync>;

enum Inner {
    Unpooled(Opened),
    Pooled(Box<dyn Checkout>),
}

impl Inner {
    fn opened(&mut self) -> &mut Opened {
        match self {
            Self::Unpooled(opened) => opened,
            Self::Pooled(object) => object,
        }
    }
}

/// A connection that is checked out of a pool.
pub(super) trait Checkout: DerefMut<Target = Opened> + Send + Sync {
    /// Removes the connection from its pool.
    fn detach(self: Box<Self>) -> Opened;

    /// Returns the connection to its pool.
    fn check_in(self: Box<Self>);
}

/// A connection as stored in a pool.
pub(super) struct Opened {
    pub(super) conn: Conn,
    /// `None` if a custom data source opened it.
    pub(super) origin: Option<Origin>,
    /// When it was opened.
    pub(super) since: Instant,
}

impl Opened {
    pub(super) fn server(&self) -> Option<&str> {
        self.origin.as_ref().map(|origin| origin.source.member())
    }

    /// Pings the server. Fails early if the server becomes unavailable.
    pub(super) async fn ping(&mut self) -> mysql_async::Result<()> {
        match &self.origin {
            Some(origin) => origin.cancel_if_gone(contained(self.conn.ping())).await,
            None => contained(self.conn.ping()).await,
        }
    }

    /// Whether the connection is open and may start new work.
    pub(super) fn is_good(&self) -> bool {
        !self.conn.is_disconnected() && self.origin.as_ref().is_none_or(Origin::is_good)
    }

    /// Connects to the next primary if this one is draining or was demoted. Returns whether it did.
    async fn follow_switchover(&mut self, reopen: &Reopen) -> bool {
        let Some(origin) = &self.origin else {
            return false;
        };

        let has_stepped_down = origin.writes && !origin.is_good() && origin.source.member_state().is_available();
        if !has_stepped_down {
            return false;
        }

        let Some(new) = reopen().await else {
            return false;
        };
        self.replace_with(new);
        true
    }

    /// Closes this connection, and puts `new` in its place.
    pub(super) fn replace_with(&mut self, new: Opened) {
        let old = std::mem::replace(self, new);
        close(old.conn);
    }

    /// Whether the connection was opened for writes. `false` if a custom data source opened it.
    fn is_for_writes(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.writes)
    }

    /// Waits up to `limit` until the server takes no new work.
    async fn wait_until_unusable(&self, limit: Duration) {
        match &self.origin {
            Some(origin) => drop(timeout(limit, origin.unusable()).await),
            None => sleep(limit).await,
        }
    }
}

impl Connection {
    pub(super) fn new(conn: Conn, origin: Option<Origin>) -> Self {
        let opened = Opened {
            conn,
            origin,
            since: Instant::now(),
        };
        Self::of(Inner::Unpooled(opened))
    }

    pub(super) fn of_pool(object: impl Checkout + 'static, ends_when_lost: bool) -> Self {
        let mut connection = Self::of(Inner::Pooled(Box::new(object)));
        connection.ends_when_lost = ends_when_lost;
        connection
    }

    fn of(inner: Inner) -> Self {
        Self {
            inner: Some(inner),
            ends_when_lost: false,
            reading: None,
            route: None,
            reopen: None,
        }
    }

    /// Lets the first call follow a switchover. `open` then provides the connection to the next primary.
    pub(super) fn reopening_with<F>(mut self, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Option<Opened>> + Send + 'static,
    {
        self.reopen = Some(Arc::new(move || Box::pin(open())));
        self
    }

    /// Marks the connection as obtained from `route` under `key`. Every key but `master` makes it read-only.
    pub(super) fn routed(mut self, route: &Route, key: Arc<str>) -> Self {
        let is_read_only_key = &*key != MASTER;
        self.route = Some(route.clone());
        self.reading = is_read_only_key.then(|| ReadOnlyScope::new(key));
        self
    }

    pub(super) fn route(&self) -> Option<&Route> {
        self.route.as_ref()
    }

    /// Starts a transaction on this session, without following a switchover.
    pub(super) async fn begin(&mut self) -> mysql_async::Result<()> {
        self.reopen = None;

        let statement = if self.reading.is_some() {
            "START TRANSACTION READ ONLY"
        } else if self.opened().is_for_writes() {
            // A read-only server rejects this, so the work does not start there.
            "START TRANSACTION READ WRITE"
        } else {
            "START TRANSACTION"
        };
        self.query_drop(statement).await
    }

    /// Waits until the server takes no new work, for at most `RETRY_DELAY`.
    pub(super) async fn wait_before_retry(&self) {
        self.opened().wait_until_unusable(RETRY_DELAY).await;
    }

    /// Unwraps the connection for a pool, detaching it from any other pool.
    pub(super) fn into_opened(mut self) -> Opened {
        match self.inner.take().expect(INNER_PRESENT) {
            Inner::Unpooled(opened) => opened,
            Inner::Pooled(object) => object.detach(),
        }
    }

    fn opened(&self) -> &Opened {
        match self.inner.as_ref().expect(INNER_PRESENT) {
            Inner::Unpooled(opened) => opened,
            Inner::Pooled(object) => object,
        }
    }

    /// Returns the server's name in `topology`, or `None` if a custom data source opened the connection.
    #[must_use]
    pub fn server(&self) -> Option<&str> {
        self.opened().server()
    }

    /// Whether the connection is open and may start new work ([`Origin::is_good`]).
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.opened().is_good()
    }

    /// Makes a pending statement fail as soon as the server is `NA`. If the server only becomes read-only, the
    /// statement still waits for its response.
    #[must_use]
    pub fn ending_when_lost(mut self) -> Self {
        self.ends_when_lost = true;
        self
    }

    /// Classifies a statement in a read-only scope. Elsewhere the class is ignored, so the text is not examined.
    fn classify(&self, statement: &[u8]) -> StatementClass {
        if self.reading.is_some() {
            classify(statement)
        } else {
            StatementClass::Read
        }
    }

    /// Runs one call, enforcing a read-only scope and watching for server loss. `class` is that of its statement.
    fn call<'a: 's, 's, T: 's, F>(
        &'a mut self,
        class: StatementClass,
        call: impl FnOnce(&'a mut Conn) -> F + Send + 's,
    ) -> Call<'s, T>
    where
        F: Future<Output = mysql_async::Result<T>> + Send + 's,
    {
        let ends_when_lost = self.ends_when_lost;
        let read_only_scope = self.reading.as_mut();
        let reopen = self.reopen.take();
        let opened = self.inner.as_mut().expect(INNER_PRESENT).opened();

        Box::pin(async move {
            // Only the first call may move to another server.
            if let Some(reopen) = reopen {
                opened.follow_switchover(&reopen).await;
            }

            let conn = &mut opened.conn;
            let origin = opened.origin.as_ref();
            let checked_call = contained(async move {
                let Some(scope) = read_only_scope else {
                    return call(conn).await;
                };
                let may_be_writable = origin.is_none_or(|origin| origin.source.member_state().is_writable());
                scope.admit(class, may_be_writable, conn).await?;
                call(conn).await.map_err(|error| scope.explain(error))
            });

            let result = match origin {
                Some(origin) if ends_when_lost => origin.cancel_if_gone(checked_call).await,
                _ => checked_call.await,
            };

            // A rejected write suggests that the known `topology` is stale.
            if let Some(origin) = origin
                && result.as_ref().is_err_and(is_read_only)
            {
                origin.source.watcher().look_again();
            }
            result
        })
    }
}

const INNER_PRESENT: &str = "a connection is held until it is dropped";

type Call<'a, T> = Pin<Box<dyn Future<Output = mysql_async::Result<T>> + Send + 'a>>;

impl Queryable for Connection {
    fn ping(&mut self) -> Call<'_, ()> {
        self.call(StatementClass::Read, Conn::ping)
    }

    fn query_iter<'a, Q>(&'a mut self, query: Q) -> Call<'a, QueryResult<'a, 'static, TextProtocol>>
    where
        Q: AsQuery + 'a,
    {
        self.call(self.classify(&query.as_query()), |conn| conn.query_iter(query))
    }

    // Override the methods that collect rows too: the server may be lost in the middle of a large result.

    fn query<'a, T, Q>(&'a mut self, query: Q) -> Call<'a, Vec<T>>
    where
        Q: AsQuery + 'a,
        T: FromRow + Send + 'static,
    {
        self.call(self.classify(&query.as_query()), |conn| conn.query(query))
    }

    fn query_first<'a, T, Q>(&'a mut self, query: Q) -> Call<'a, Option<T>>
    where
        Q: AsQuery + 'a,
        T: FromRow + Send + 'static,
    {
        self.call(self.classify(&query.as_query()), |conn| conn.query_first(query))
    }

    fn query_fold<'a, T, F, Q, U>(&'a mut self, query: Q, init: U, fold: F) -> Call<'a, U>
    where
        Q: AsQuery + 'a,
        T: FromRow + Send + 'static,
        F: FnMut(U, T) -> U + Send + 'a,
        U: Send + 'a,
    {
        self.call(self.classify(&query.as_query()), |conn| {
            conn.query_fold(query, init, fold)
        })
    }

    fn query_drop<'a, Q>(&'a mut self, query: Q) -> Call<'a, ()>
    where
        Q: AsQuery + 'a,
    {
        Box::pin(async move {
            let statement = &*query.as_query();
            let class = self.classify(statement);
            let reopen = self.reopen.clone();
            let result = self.call(class, |conn| conn.query_drop(statement)).await;

            // Only the connection's first call may be repeated, and only if a rejection proves that it had no effect.
            let Some(reopen) = reopen else { return result };
            let had_no_effect = result.as_ref().is_err_and(is_read_only) && is_single_write(statement);
            if !had_no_effect {
                return result;
            }

            // The statement may have overtaken the announcement of a switchover.
            let opened = self.inner.as_mut().expect(INNER_PRESENT).opened();
            if opened.is_for_writes() {
                opened.wait_until_unusable(ANNOUNCEMENT_TIMEOUT).await;
            }

            let has_reconnected = opened.follow_switchover(&reopen).await;
            if !has_reconnected {
                return result;
            }
            self.call(class, |conn| conn.query_drop(statement)).await
        })
    }

    // `StatementLike` hides its text, so these are always sent. In a read-only scope the server rejects writes.

    fn exec<'a: 'b, 'b, T, S, P>(&'a mut self, statement: S, params: P) -> Call<'b, Vec<T>>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
        T: FromRow + Send + 'static,
    {
        self.call(StatementClass::Hidden, |conn| conn.exec(statement, params))
    }

    fn exec_first<'a: 'b, 'b, T, S, P>(&'a mut self, statement: S, params: P) -> Call<'b, Option<T>>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
        T: FromRow + Send + 'static,
    {
        self.call(StatementClass::Hidden, |conn| conn.exec_first(statement, params))
    }

    fn exec_fold<'a: 'b, 'b, T, S, P, U, F>(&'a mut self, statement: S, params: P, init: U, fold: F) -> Call<'b, U>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
        T: FromRow + Send + 'static,
        F: FnMut(U, T) -> U + Send + 'a,
        U: Send + 'a,
    {
        self.call(StatementClass::Hidden, |conn| {
            conn.exec_fold(statement, params, init, fold)
        })
    }

    fn exec_drop<'a: 'b, 'b, S, P>(&'a mut self, statement: S, params: P) -> Call<'b, ()>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
    {
        self.call(StatementClass::Hidden, |conn| conn.exec_drop(statement, params))
    }

    fn prep<'a, Q>(&'a mut self, query: Q) -> Call<'a, Statement>
    where
        Q: AsQuery + 'a,
    {
        self.call(self.classify(&query.as_query()), |conn| conn.prep(query))
    }

    fn close(&mut self, statement: Statement) -> Call<'_, ()> {
        self.call(StatementClass::Read, |conn| conn.close(statement))
    }

    fn exec_iter<'a: 's, 's, Q, P>(
        &'a mut self,
        statement: Q,
        params: P,
    ) -> Call<'s, QueryResult<'a, 'static, BinaryProtocol>>
    where
        Q: StatementLike + 's,
        P: Into<Params>,
    {
        let params = params.into();
        self.call(StatementClass::Hidden, |conn| conn.exec_iter(statement, params))
    }

    fn exec_batch<'a: 'b, 'b, S, P, I>(&'a mut self, statement: S, all_params: I) -> Call<'b, ()>
    where
        S: StatementLike + 'b,
        I: IntoIterator<Item = P> + Send + 'b,
        I::IntoIter: Send,
        P: Into<Params> + Send,
    {
        self.call(StatementClass::Hidden, |conn| conn.exec_batch(statement, all_params))
    }
}

/// Exposes the `mysql_async` accessors. Statements go through [`Queryable`].
impl Deref for Connection {
    type Target = Conn;

    fn deref(&self) -> &Conn {
        &self.opened().conn
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        match self.inner.take() {
            Some(Inner::Unpooled(opened)) => close(opened.conn),
            Some(Inner::Pooled(object)) => object.check_in(),
            None => {}
        }
    }
}

/// Disconnects gracefully if possible, and always closes the socket. A plain drop would make `mysql_async` roll back
/// first, which hangs on a stalled server.
pub(super) fn close(conn: Conn) {
    // Without a runtime, the socket is simply closed.
    if let Some(runtime) = cleanup_runtime() {
        runtime.spawn(timeout(CLOSE_TIMEOUT, contained(conn.disconnect())));
    }
}

/// Returns the runtime on which a dropped connection may spawn a task. `None` outside a runtime and during a panic.
pub(super) fn cleanup_runtime() -> Option<Handle> {
    if std::thread::panicking() {
        return None;
    }
    Handle::try_current().ok()
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Connection({} {}, good: {})",
            self.server().unwrap_or("unmanaged"),
            self.id(),
            self.is_good()
        )
    }
}
