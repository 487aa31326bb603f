//! A connection that knows which server it leads to, and when that server is lost.

use std::fmt;
use std::future::Future;
use std::io;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use deadpool::managed::Object;
use mysql_async::prelude::{AsQuery, FromRow, Queryable, StatementLike};
use mysql_async::{BinaryProtocol, Conn, Params, QueryResult, Statement, TextProtocol};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::error::is_read_only;
use super::pool::{Maker, give_back};
use super::reading::Reading;
use super::routing::RoutingDataSource;
use super::source::{NamedDataSource, StateDataSource, ZkStateDataSource};
use super::statement::{Shown, shown};
use crate::driver::contained;

/// How long a server may take to hear that a connection ends.
const CLOSING: Duration = Duration::from_secs(1);
/// Before another attempt, unless `topology` changes.
const PAUSE: Duration = Duration::from_millis(20);

/// A connection from a data source. It takes statements as the client crate's own do (`mysql_async::prelude::Queryable`).
///
/// Where its server is lost (`NA`, or read-only where the connection was given for writes) it stays in the caller's hands and is
/// closed afterwards. A statement that waits for a frozen host's answer waits on, unless the connection was told to end when lost: then it
/// fails as soon as the server is `NA`.
///
/// Where only the network between here and the server is cut, `topology` does not change. A statement that waits for its answer fails then after
/// some 12 minutes with the kernel's settings: 30 s (`tcp_keepalive` of the account's options), and `net.ipv4.tcp_keepalive_probes` times
/// `net.ipv4.tcp_keepalive_intvl`.
///
/// ```
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_agent::datasource::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // Nobody listens there.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let group = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector).waiting_up_to(std::time::Duration::ZERO);
/// #     assert!(example(&group).await.unwrap_err().to_string().contains("timed out after"));
/// # }
/// # async fn example(group: &GroupDataSource) -> Result<(), Box<dyn std::error::Error>> {
/// let mut connection = group.get_connection().await?.ending_when_lost();
/// connection.exec_drop("UPDATE stock SET n = n - 1 WHERE id = ?", (7,)).await?;
/// println!("{:?} has changed {} rows", connection.server(), connection.affected_rows());
/// # Ok(()) }
/// ```
pub struct Connection {
    /// None only while it is dropped.
    held: Option<Held>,
    ends_when_lost: bool,
    /// Given inside a scope for reading.
    reading: Option<Reading>,
    /// Whose scopes a transaction on it binds.
    route: Option<RoutingDataSource>,
}

enum Held {
    Own(Opened),
    Pooled(Object<Maker>),
}

/// A connection as a pool keeps it.
pub(super) struct Opened {
    pub(super) conn: Conn,
    /// None for a connection that somebody else's data source has made.
    pub(super) origin: Option<Origin>,
    /// When it was opened.
    pub(super) since: Instant,
}

/// Which server a connection leads to, and whether it is still the one that was wanted ([`GroupDataSource::open`](super::GroupDataSource::open)).
///
/// ```
/// # use mysql_ha_agent::datasource::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // Nobody listens there.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let primary = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector).waiting_up_to(std::time::Duration::ZERO);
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
    /// The number of the picture by which it was opened.
    pub(super) opened: u64,
    /// Whether it was given for writes.
    pub(super) writes: bool,
}

impl Opened {
    pub(super) fn server(&self) -> Option<&str> {
        self.origin.as_ref().map(|origin| origin.source.name())
    }

    /// Asks its server for a sign of life, until that is gone.
    pub(super) async fn ping(&mut self) -> mysql_async::Result<()> {
        match &self.origin {
            Some(origin) => origin.during(contained(self.conn.ping())).await,
            None => contained(self.conn.ping()).await,
        }
    }

    pub(super) fn is_good(&self) -> bool {
        !self.conn.is_disconnected() && self.origin.as_ref().is_none_or(Origin::is_good)
    }
}

impl Origin {
    /// The server.
    #[must_use]
    pub fn server(&self) -> &ZkStateDataSource {
        &self.source
    }

    /// Whether the server has been there since, and as it was wanted, all the time.
    #[must_use]
    pub fn is_good(&self) -> bool {
        let pictures = self.source.watcher().picture();
        pictures.borrow().still_good(self.source.name(), self.opened, self.writes)
    }

    /// Returns in the moment in which it is good no more.
    pub async fn lost(&self) {
        self.no_good_any_more(self.writes).await;
    }

    /// The same whatever it was opened for: returns when not even the answer to a statement under way is to be had from there.
    pub async fn gone(&self) {
        self.no_good_any_more(false).await;
    }

    /// For a connection that reads: returns once it leads to the primary and there is a replica to read from instead, since the server was promoted
    /// or, where it was the last resort, a replica has come. Those that stay there gather on the primary, fault by fault. Never returns for one that
    /// was opened for writes.
    pub async fn outgrown(&self) {
        let mut pictures = self.source.watcher().picture();
        let outgrown = pictures.wait_for(|now| !self.writes && now.outgrown(self.source.name(), self.opened));
        // There is no error, as in `no_good_any_more`.
        let _ = outgrown.await.map(drop);
    }

    async fn no_good_any_more(&self, for_writes: bool) {
        let mut pictures = self.source.watcher().picture();
        let lost = pictures.wait_for(|now| !now.still_good(self.source.name(), self.opened, for_writes));
        // An error would mean that nobody follows `topology` any more; our own source does.
        let _ = lost.await.map(drop);
    }

    /// The call's result, or an error in the moment in which the server is gone. The client crate closes a connection whose call
    /// was given up: the answer that is still to come would be taken for that to the next statement.
    ///
    /// Not when it is lost for writes alone, as in a planned switch: it answers by itself then, and may still commit what was given up here.
    async fn during<T>(&self, call: impl Future<Output = mysql_async::Result<T>>) -> mysql_async::Result<T> {
        tokio::select! {
            biased;
            result = call => result,
            () = self.gone() => {
                let why = format!("{} became unavailable; statement outcome unknown", self.source.name());
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, why).into())
            }
        }
    }
}

impl Connection {
    pub(super) fn new(conn: Conn, origin: Option<Origin>) -> Self {
        Self::of(Held::Own(Opened { conn, origin, since: Instant::now() }), false)
    }

    pub(super) fn of_pool(object: Object<Maker>, ends_when_lost: bool) -> Self {
        Self::of(Held::Pooled(object), ends_when_lost)
    }

    fn of(held: Held, ends_when_lost: bool) -> Self {
        Self { held: Some(held), ends_when_lost, reading: None, route: None }
    }

    /// Given by `route`, for reading where that stands in a scope `reading`.
    pub(super) fn routed(mut self, route: &RoutingDataSource, reading: Option<Arc<str>>) -> Self {
        self.route = Some(route.clone());
        self.reading = reading.map(Reading::new);
        self
    }

    pub(super) fn route(&self) -> Option<&RoutingDataSource> {
        self.route.as_ref()
    }

    /// How a transaction begins on it.
    pub(super) fn begin(&self) -> &'static str {
        if self.reading.is_some() { "START TRANSACTION READ ONLY" } else { "START TRANSACTION" }
    }

    /// Returns when its server is lost, or after a moment.
    pub(super) async fn lost_or_pause(&self) {
        let lost = async {
            match &self.opened().origin {
                Some(origin) => origin.lost().await,
                None => std::future::pending().await,
            }
        };
        // Which of the two it was does not matter.
        let _ = timeout(PAUSE, lost).await;
    }

    /// For a pool to keep; one of another pool leaves that.
    pub(super) fn into_opened(mut self) -> Opened {
        match self.held.take().expect(HELD) {
            Held::Own(opened) => opened,
            Held::Pooled(object) => Object::take(object),
        }
    }

    fn opened(&self) -> &Opened {
        match self.held.as_ref().expect(HELD) {
            Held::Own(opened) => opened,
            Held::Pooled(object) => object,
        }
    }

    /// The name of its server in `topology`; none where somebody else's data source has made it.
    #[must_use]
    pub fn server(&self) -> Option<&str> {
        self.opened().server()
    }

    /// Whether its server is still what it was given for, as far as is known.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.opened().is_good()
    }

    /// From now on a statement under way fails in the moment in which the server is `NA`, instead of waiting for an answer. One that has become
    /// read-only gives it.
    #[must_use]
    pub fn ending_when_lost(mut self) -> Self {
        self.ends_when_lost = true;
        self
    }

    /// What a statement shows, where that matters.
    fn look(&self, statement: &[u8]) -> Shown {
        if self.reading.is_some() { shown(statement) } else { Shown::Read }
    }

    /// One call, which is looked after while it lasts. `shown`: what its statement shows of itself.
    fn call<'a: 's, 's, T: 's, F>(
        &'a mut self,
        shown: Shown,
        call: impl FnOnce(&'a mut Conn) -> F + Send + 's,
    ) -> Call<'s, T>
    where
        F: Future<Output = mysql_async::Result<T>> + Send + 's,
    {
        let (ends, reading) = (self.ends_when_lost, self.reading.as_mut());
        let Opened { conn, origin, .. } = match self.held.as_mut().expect(HELD) {
            Held::Own(opened) => opened,
            Held::Pooled(object) => &mut **object,
        };
        let origin = origin.as_ref();
        let call = async move {
            let Some(reading) = reading else { return call(conn).await };
            let writable = origin.is_none_or(|origin| origin.source.is_writable());
            reading.admit(shown, writable, conn).await?;
            call(conn).await.map_err(|error| reading.explain(error))
        };
        Box::pin(async move {
            let call = contained(call);
            let result = match origin {
                Some(origin) if ends => origin.during(call).await,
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

const HELD: &str = "a connection is held until it is dropped";

type Call<'a, T> = Pin<Box<dyn Future<Output = mysql_async::Result<T>> + Send + 'a>>;
impl Queryable for Connection {
    fn ping(&mut self) -> Call<'_, ()> {
        self.call(Shown::Read, Conn::ping)
    }

    fn query_iter<'a, Q>(&'a mut self, query: Q) -> Call<'a, QueryResult<'a, 'static, TextProtocol>>
    where
        Q: AsQuery + 'a,
    {
        self.call(self.look(&query.as_query()), |conn| conn.query_iter(query))
    }

    // Those that collect rows are looked after until the last of them: a server may be lost in the midst of a large answer.

    fn query<'a, T, Q>(&'a mut self, query: Q) -> Call<'a, Vec<T>>
    where
        Q: AsQuery + 'a,
        T: FromRow + Send + 'static,
    {
        self.call(self.look(&query.as_query()), |conn| conn.query(query))
    }

    fn query_first<'a, T, Q>(&'a mut self, query: Q) -> Call<'a, Option<T>>
    where
        Q: AsQuery + 'a,
        T: FromRow + Send + 'static,
    {
        self.call(self.look(&query.as_query()), |conn| conn.query_first(query))
    }

    fn query_fold<'a, T, F, Q, U>(&'a mut self, query: Q, init: U, fold: F) -> Call<'a, U>
    where
        Q: AsQuery + 'a,
        T: FromRow + Send + 'static,
        F: FnMut(U, T) -> U + Send + 'a,
        U: Send + 'a,
    {
        self.call(self.look(&query.as_query()), |conn| conn.query_fold(query, init, fold))
    }

    fn query_drop<'a, Q>(&'a mut self, query: Q) -> Call<'a, ()>
    where
        Q: AsQuery + 'a,
    {
        self.call(self.look(&query.as_query()), |conn| conn.query_drop(query))
    }

    // Those with parameters are always sent: `StatementLike` does not show its text. Inside a reading scope it is the server that refuses a write.

    fn exec<'a: 'b, 'b, T, S, P>(&'a mut self, statement: S, params: P) -> Call<'b, Vec<T>>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
        T: FromRow + Send + 'static,
    {
        self.call(Shown::Hidden, |conn| conn.exec(statement, params))
    }

    fn exec_first<'a: 'b, 'b, T, S, P>(&'a mut self, statement: S, params: P) -> Call<'b, Option<T>>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
        T: FromRow + Send + 'static,
    {
        self.call(Shown::Hidden, |conn| conn.exec_first(statement, params))
    }

    fn exec_fold<'a: 'b, 'b, T, S, P, U, F>(&'a mut self, statement: S, params: P, init: U, fold: F) -> Call<'b, U>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
        T: FromRow + Send + 'static,
        F: FnMut(U, T) -> U + Send + 'a,
        U: Send + 'a,
    {
        self.call(Shown::Hidden, |conn| conn.exec_fold(statement, params, init, fold))
    }

    fn exec_drop<'a: 'b, 'b, S, P>(&'a mut self, statement: S, params: P) -> Call<'b, ()>
    where
        S: StatementLike + 'b,
        P: Into<Params> + Send + 'b,
    {
        self.call(Shown::Hidden, |conn| conn.exec_drop(statement, params))
    }

    fn prep<'a, Q>(&'a mut self, query: Q) -> Call<'a, Statement>
    where
        Q: AsQuery + 'a,
    {
        self.call(self.look(&query.as_query()), |conn| conn.prep(query))
    }

    fn close(&mut self, statement: Statement) -> Call<'_, ()> {
        self.call(Shown::Read, |conn| conn.close(statement))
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
        self.call(Shown::Hidden, |conn| conn.exec_iter(statement, params))
    }

    fn exec_batch<'a: 'b, 'b, S, P, I>(&'a mut self, statement: S, all_params: I) -> Call<'b, ()>
    where
        S: StatementLike + 'b,
        I: IntoIterator<Item = P> + Send + 'b,
        I::IntoIter: Send,
        P: Into<Params> + Send,
    {
        self.call(Shown::Hidden, |conn| conn.exec_batch(statement, all_params))
    }
}

/// What the client crate tells of a connection; statements go through [`Queryable`].
impl Deref for Connection {
    type Target = Conn;

    fn deref(&self) -> &Conn {
        &self.opened().conn
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        match self.held.take() {
            Some(Held::Own(opened)) => close(opened.conn),
            Some(Held::Pooled(object)) => give_back(object),
            None => {}
        }
    }
}

/// Says good-bye where that can be done, and closes the socket in any case. Left to itself the client crate rolls a transaction
/// back first, and waits for that as long as a frozen server takes.
pub(super) fn close(conn: Conn) {
    // Where a panic is on its way nothing is started any more: the socket is closed without a word.
    if let Some(runtime) = Handle::try_current().ok().filter(|_| !std::thread::panicking()) {
        runtime.spawn(timeout(CLOSING, contained(conn.disconnect())));
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({} {}, good: {})", self.server().unwrap_or("unmanaged"), self.id(), self.is_good())
    }
}
