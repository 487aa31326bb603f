//! A MySQL connection that tracks its server's state.

use std::fmt;
use std::future::Future;
use std::io;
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
use super::reading::ReadOnlyScope;
use super::scope::Route;
use super::server::ZkStateDataSource;
use super::snapshot::Snapshot;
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
    Own(Opened),
    Pooled(Box<dyn Checkout>),
}

impl Inner {
    fn opened(&mut self) -> &mut Opened {
        match self {
            Self::Own(opened) => opened,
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

/// Identifies a connection's server and tracks whether it is still suitable. Returned by
/// [`GroupDataSource::open`](super::GroupDataSource::open).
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
/// let (_stream, origin) = primary.open(tokio::net::TcpStream::connect).await?;
/// origin.lost().await;
/// println!("{} is {} now", origin.server().name(), origin.server().state());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Origin {
    pub(super) source: ZkStateDataSource,
    /// The number of the snapshot under which it was opened.
    pub(super) opened: u64,
    /// Whether it was opened for writes.
    pub(super) writes: bool,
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

    pub(super) fn is_good(&self) -> bool {
        !self.conn.is_disconnected() && self.origin.as_ref().is_none_or(Origin::is_good)
    }

    /// Connects to the next primary if this one is draining or was demoted. Returns whether it did.
    async fn follow_switchover(&mut self, reopen: &Reopen) -> bool {
        let has_left =
            |origin: &Origin| origin.writes && !origin.is_good() && origin.source.member_state().is_available();
        if !self.origin.as_ref().is_some_and(has_left) {
            return false;
        }
        reopen()
            .await
            .map(|new| close(std::mem::replace(self, new).conn))
            .is_some()
    }

    /// Waits up to `limit` until the server takes no new work.
    async fn wait_until_unusable(&self, limit: Duration) {
        match &self.origin {
            Some(origin) => drop(timeout(limit, origin.unusable()).await),
            None => sleep(limit).await,
        }
    }
}

/// What the topology says about a connection's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The connection may start new work.
    Serving,
    /// The primary drains for a switchover. It serves again if that is aborted.
    Draining,
    /// The connection is [`lost`](Origin::lost) or [`outgrown`](Origin::outgrown).
    Ended,
}

impl Origin {
    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.phase_in(&self.source.watcher().snapshot().borrow())
    }

    /// Waits until the phase differs from `phase`.
    pub async fn leaves(&self, phase: Phase) {
        self.wait_for(|now| self.phase_in(now) != phase).await;
    }

    /// Waits for [`Phase::Ended`].
    pub async fn ended(&self) {
        self.wait_for(|now| self.phase_in(now) == Phase::Ended).await;
    }

    fn phase_in(&self, now: &Snapshot) -> Phase {
        let Self { source, opened, writes } = self;
        if !now.still_valid(source.member(), *opened, *writes) || (!writes && now.outgrown(source.member(), *opened)) {
            Phase::Ended
        } else if now.still_good(source.member(), *opened, *writes) {
            Phase::Serving
        } else {
            Phase::Draining
        }
    }

    async fn wait_for(&self, holds: impl Fn(&Snapshot) -> bool) {
        // Cannot fail, because our own source keeps the watcher alive.
        let _ = self
            .source
            .watcher()
            .snapshot()
            .wait_for(|now| holds(now))
            .await
            .map(drop);
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &ZkStateDataSource {
        &self.source
    }

    /// Whether the connection may start new work. The server must have stayed available since it was opened. For a
    /// write connection, it must also have stayed the primary, and must not be draining for a switchover.
    #[must_use]
    pub fn is_good(&self) -> bool {
        let snapshots = self.source.watcher().snapshot();
        snapshots
            .borrow()
            .still_good(self.source.member(), self.opened, self.writes)
    }

    /// Waits until `is_good` becomes false.
    pub(super) async fn unusable(&self) {
        self.wait_for(|now| !now.still_good(self.source.member(), self.opened, self.writes))
            .await;
    }

    /// Waits until the connection should be closed: the server is unavailable or, for a write connection, no longer
    /// the primary. A drain does not count, because open transactions may finish during it.
    pub async fn lost(&self) {
        self.wait_for(|now| !now.still_valid(self.source.member(), self.opened, self.writes))
            .await;
    }

    /// Waits until the server becomes unavailable, so that pending statements may never be answered. Unlike `lost`, it
    /// ignores a change to read-only, and maintenance of a server that still answers.
    pub async fn gone(&self) {
        let name = self.source.member();
        self.wait_for(|now| !now.still_valid(name, self.opened, false) && !now.is_drained_for_maintenance(name))
            .await;
    }

    /// Waits until the connection's session must not continue on another server. For a write connection, the server has
    /// lost its role other than by a switchover, so its last commits may be lost. For a read connection, it is
    /// [`gone`](Self::gone).
    pub async fn failed(&self) {
        if !self.writes {
            return self.gone().await;
        }
        self.wait_for(|now| now.failed_as_primary(self.source.member(), self.opened))
            .await;
    }

    /// Waits until a read connection should move from the primary to a replica. Either its server was promoted, or it
    /// fell back to the primary and a replica has appeared. Readers that never move accumulate on the primary with each
    /// failure. Never returns for a write connection.
    pub async fn outgrown(&self) {
        self.wait_for(|now| !self.writes && now.outgrown(self.source.member(), self.opened))
            .await;
    }

    /// Runs `call`, and fails as soon as the server becomes unavailable. `mysql_async` closes a connection whose call
    /// was cancelled, so a late response cannot be mistaken for the next one.
    ///
    /// A change to read-only, as in a switchover, does not cancel the call. The server still answers and may commit.
    async fn cancel_if_gone<T>(&self, call: impl Future<Output = mysql_async::Result<T>>) -> mysql_async::Result<T> {
        tokio::select! {
            biased;
            result = call => result,
            () = self.gone() => {
                let why = format!("{} became unavailable; statement outcome unknown", self.source.member());
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, why).into())
            }
        }
    }
}

impl Connection {
    pub(super) fn new(conn: Conn, origin: Option<Origin>) -> Self {
        Self::of(
            Inner::Own(Opened {
                conn,
                origin,
                since: Instant::now(),
            }),
            false,
        )
    }

    pub(super) fn of_pool(object: impl Checkout + 'static, ends_when_lost: bool) -> Self {
        Self::of(Inner::Pooled(Box::new(object)), ends_when_lost)
    }

    fn of(inner: Inner, ends_when_lost: bool) -> Self {
        Self {
            inner: Some(inner),
            ends_when_lost,
            reading: None,
            route: None,
            reopen: None,
        }
    }

    /// Lets the first call follow a switchover, on a connection from `open`.
    pub(super) fn reopening_with<F>(mut self, open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Option<Opened>> + Send + 'static,
    {
        self.reopen = Some(Arc::new(move || Box::pin(open())));
        self
    }

    /// Marks the connection as obtained from `route`. `reading` is the key of the read-only scope, if any.
    pub(super) fn routed(mut self, route: &Route, reading: Option<Arc<str>>) -> Self {
        self.route = Some(route.clone());
        self.reading = reading.map(ReadOnlyScope::new);
        self
    }

    pub(super) fn route(&self) -> Option<&Route> {
        self.route.as_ref()
    }

    /// Starts a transaction on this session.
    pub(super) async fn begin(&mut self) -> mysql_async::Result<()> {
        self.reopen = None;
        let statement = match &self.opened().origin {
            _ if self.reading.is_some() => "START TRANSACTION READ ONLY",
            // A read-only server rejects this, so the work does not start there.
            Some(origin) if origin.writes => "START TRANSACTION READ WRITE",
            _ => "START TRANSACTION",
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
            Inner::Own(opened) => opened,
            Inner::Pooled(object) => object.detach(),
        }
    }

    fn opened(&self) -> &Opened {
        match self.inner.as_ref().expect(INNER_PRESENT) {
            Inner::Own(opened) => opened,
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

    /// Classifies a statement. Only read-only scopes need that.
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
        let (ends, reading, reopen) = (self.ends_when_lost, self.reading.as_mut(), self.reopen.take());
        let opened = self.inner.as_mut().expect(INNER_PRESENT).opened();
        Box::pin(async move {
            if let Some(reopen) = reopen {
                opened.follow_switchover(&reopen).await;
            }
            let Opened { conn, origin, .. } = opened;
            let origin = origin.as_ref();
            let call = async move {
                let Some(reading) = reading else {
                    return call(conn).await;
                };
                let writable = origin.is_none_or(|origin| origin.source.member_state().is_writable());
                reading.admit(class, writable, conn).await?;
                call(conn).await.map_err(|error| reading.explain(error))
            };
            let call = contained(call);
            let result = match origin {
                Some(origin) if ends => origin.cancel_if_gone(call).await,
                _ => call.await,
            };
            if let (Some(origin), Err(error)) = (origin, &result)
                && is_read_only(error)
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
            let (class, reopen) = (self.classify(statement), self.reopen.clone());
            let result = self.call(class, |conn| conn.query_drop(statement)).await;
            // The statement overtook the announcement of a switchover. The rejection proves that it had no effect.
            let is_rejected = result.as_ref().is_err_and(is_read_only) && is_single_write(statement);
            if let Some(reopen) = reopen.filter(|_| is_rejected) {
                let opened = self.inner.as_mut().expect(INNER_PRESENT).opened();
                if opened.origin.as_ref().is_some_and(|origin| origin.writes) {
                    opened.wait_until_unusable(ANNOUNCEMENT_TIMEOUT).await;
                }
                if opened.follow_switchover(&reopen).await {
                    return self.call(class, |conn| conn.query_drop(statement)).await;
                }
            }
            result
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
            Some(Inner::Own(opened)) => close(opened.conn),
            Some(Inner::Pooled(object)) => object.check_in(),
            None => {}
        }
    }
}

/// Disconnects gracefully if possible, and always closes the socket. A plain drop would make `mysql_async` roll back
/// first, which hangs on a stalled server.
pub(super) fn close(conn: Conn) {
    // Spawn nothing during a panic. The socket is simply closed.
    if let Some(runtime) = Handle::try_current().ok().filter(|_| !std::thread::panicking()) {
        runtime.spawn(timeout(CLOSE_TIMEOUT, contained(conn.disconnect())));
    }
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
