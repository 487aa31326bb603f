//! Connections that stay open between two uses, and follow the servers' states.
//!
//! The pool itself is `deadpool`'s: it makes its connections by whatever data source it is given, and closes a chosen part of
//! them at any moment, which the client crate's own pool (one address, all or nothing) does not.

use std::fmt;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use deadpool::managed::{Manager, Metrics, Object, Pool, PoolError, QueueMode, RecycleError, RecycleResult, Timeouts};
use mysql_async::ChangeUserOpts;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::debug;

use super::connection::{Connection, Opened, close};
use super::error::Error;
use super::listener::{DsChangeEvent, DsListener};
use super::routing::outside;
use super::source::{Connecting, DataSource};
use crate::driver::contained;

/// A connection that was taken within this time is given again without asking whether its server is still there.
const FRESH: Duration = Duration::from_millis(500);
/// Before a data source is asked again that has nothing to give.
const PAUSE: Duration = Duration::from_millis(20);
/// How long an answer may take of a connection that is idle.
const ANSWER: Duration = Duration::from_secs(1);
/// A connection is replaced after this time at the earliest, and after twice as long at the latest.
const KEPT: Duration = Duration::from_secs(300);

/// How many connections a pool holds, and what becomes of those in use.
///
/// ```
/// use std::time::Duration;
/// use mysql_ha_agent::datasource::PoolOptions;
///
/// let options = PoolOptions::default().max(50).min(5).waiting_up_to(Duration::from_secs(5)).ending_when_lost();
/// ```
#[derive(Debug, Clone, Copy)]
pub struct PoolOptions {
    max: usize,
    min: usize,
    patience: Duration,
    ends_when_lost: bool,
}

impl Default for PoolOptions {
    /// At the most 10 connections, none in advance, 30 s.
    fn default() -> Self {
        Self { max: 10, min: 0, patience: Duration::from_secs(30), ends_when_lost: false }
    }
}

impl PoolOptions {
    /// So many connections at the most, idle or in use; at least one.
    #[must_use]
    pub fn max(self, max: usize) -> Self {
        Self { max: max.max(1), ..self }
    }

    /// So many are opened in advance, now and whenever a server becomes available.
    #[must_use]
    pub fn min(self, min: usize) -> Self {
        Self { min, ..self }
    }

    /// How long a caller waits for a connection, a failover and busy connections included.
    #[must_use]
    pub fn waiting_up_to(self, limit: Duration) -> Self {
        Self { patience: limit, ..self }
    }

    pub(super) fn patience(&self) -> Duration {
        self.patience
    }

    /// Ends statements under way when their server is `NA`, instead of waiting for an answer ([`Connection::ending_when_lost`]).
    #[must_use]
    pub fn ending_when_lost(self) -> Self {
        Self { ends_when_lost: true, ..self }
    }
}

/// A pool of connections from any data source; cheap to clone. When a server is lost its connections are closed: idle ones at
/// once, those in use when they are returned. When one becomes available the pool is filled.
///
/// A connection comes back as new: an open transaction is rolled back, variables, locks and temporary tables of its session go, and its database is
/// that of the account again. Of the account's options `setup` is done anew each time, `init` only once. One that is some minutes old is replaced when
/// it comes back: so a replica that was lost gets its share of the readers again.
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
/// let options = PoolOptions::default().min(5).waiting_up_to(Duration::from_secs(1));
/// let pool = ConnectionPool::new(GroupDataSource::new(watcher, account, ActiveDsSelector), options);
/// let mut connection = pool.get_connection().await?;
/// connection.exec_drop("INSERT INTO visits (page) VALUES (?)", ("start",)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct ConnectionPool {
    pooled: Arc<Pooled>,
    patience: Duration,
}

struct Pooled {
    pool: Pool<Maker>,
    options: PoolOptions,
    runtime: Handle,
    /// One at a time, or each would open its own `min`.
    filling: Mutex<()>,
}

/// What a pool registers with its data source: it closes the connections of what is lost and fills the pool by what is there.
///
/// A data source of your own keeps it, and tells it of each change:
///
/// ```
/// use std::sync::{Arc, mpsc};
/// use std::time::Duration;
/// use mysql_ha_agent::datasource::*;
///
/// #[derive(Debug)]
/// struct Own {
///     listeners: mpsc::Sender<Arc<dyn DsListener>>,
///     calls: mpsc::Sender<()>,
/// }
///
/// impl DataSource for Own {
///     fn get_connection(&self) -> Connecting<'_> {
///         self.calls.send(()).expect("somebody listens");
///         let (wanted, seen) = ("db2".to_owned(), "it exists in this example alone".to_owned());
///         Box::pin(async { Err(Error::NoneInTime { wanted, waited: Duration::ZERO, seen }) })
///     }
///
///     fn get_connection_as<'a>(&'a self, _user: &'a str, _password: &'a str) -> Connecting<'a> {
///         self.get_connection()
///     }
///
///     fn add_listener(&self, listener: Arc<dyn DsListener>) {
///         self.listeners.send(listener).expect("somebody listens");
///     }
/// }
///
/// # #[tokio::main]
/// # async fn main() {
/// # let patience = Duration::from_secs(30);
/// let ((listeners, registered), (calls, called)) = (mpsc::channel(), mpsc::channel());
/// let pool = ConnectionPool::new(Own { listeners, calls }, PoolOptions::default().min(1));
/// called.recv_timeout(patience).expect("it is filled at once");
///
/// let of_the_pool = registered.recv_timeout(patience).expect("it is registered before");
/// of_the_pool.on_change(DsChangeEvent { name: "db2".into(), old: DsState::Na, new: DsState::Read, epoch: 7 });
/// called.recv_timeout(patience).expect("and again when a server has come");
/// # }
/// ```
pub struct PoolListener(Weak<Pooled>);

impl DsListener for PoolListener {
    fn on_change(&self, change: DsChangeEvent) {
        let Some(pooled) = self.0.upgrade() else { return };
        let _inside = pooled.runtime.enter();
        close_unwanted(&pooled.pool);
        if change.new.is_available() {
            pooled.fill();
        }
    }
}

/// Makes and checks the connections of one pool.
pub(super) struct Maker(Arc<dyn DataSource>);

impl Maker {
    fn wants(&self, opened: &Opened) -> bool {
        opened.is_good() && opened.server().is_none_or(|server| self.0.still_gives(server))
    }
}

impl Manager for Maker {
    type Type = Opened;
    type Error = Error;

    async fn create(&self) -> Result<Opened, Error> {
        // Whoever asks for it may stand in a reading scope, and another is given it later.
        Ok(outside(self.0.get_connection()).await?.into_opened())
    }

    async fn recycle(&self, opened: &mut Opened, metrics: &Metrics) -> RecycleResult<Error> {
        let fresh = metrics.last_used() < FRESH;
        // Asked again after the answer: its server may have been lost meanwhile.
        let alive = self.wants(opened)
            && (fresh || matches!(timeout(ANSWER, opened.ping()).await, Ok(Ok(()))) && self.wants(opened));
        if alive { Ok(()) } else { Err(RecycleError::message("the connection is no longer usable")) }
    }
}

impl ConnectionPool {
    /// A pool of connections from `source`, on the present tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    pub fn new(source: impl DataSource + 'static, options: PoolOptions) -> Self {
        let source: Arc<dyn DataSource> = Arc::new(source);
        let pool = Pool::builder(Maker(Arc::clone(&source))).max_size(options.max).queue_mode(QueueMode::Fifo).build();
        let pool = pool.expect("a pool without timeouts needs no runtime");
        let pooled = Arc::new(Pooled { pool, options, runtime: Handle::current(), filling: Mutex::default() });
        // Before the first filling: a change in between is heard of.
        source.add_listener(Arc::new(PoolListener(Arc::downgrade(&pooled))));
        pooled.fill();
        Self { pooled, patience: options.patience }
    }

    /// The same pool, for a caller that waits so long for a connection.
    #[must_use]
    pub fn waiting_up_to(&self, limit: Duration) -> Self {
        Self { pooled: Arc::clone(&self.pooled), patience: limit }
    }

    /// What `ask` gives, which is asked again until the caller's limit is over.
    async fn in_time<T, F>(&self, ask: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, PoolError<Error>>>,
    {
        let begun = Instant::now();
        let mut last = None;
        let found = timeout(self.patience, async {
            loop {
                match ask().await {
                    // The data source's own patience is over, and not the caller's.
                    Err(PoolError::Backend(error @ Error::NoneInTime { .. })) => last = Some(error),
                    other => return other,
                }
                sleep(PAUSE).await;
            }
        });
        match found.await {
            Ok(Ok(given)) => Ok(given),
            Ok(Err(PoolError::Backend(error))) => Err(error),
            // Nothing else is set up that could fail.
            Ok(Err(_)) | Err(_) => Err(last.unwrap_or_else(|| Error::NoneInTime {
                wanted: "a pooled connection".to_owned(),
                waited: begun.elapsed(),
                seen: format!("{self:?}"),
            })),
        }
    }
}

impl Pooled {
    /// Opens what is missing of `min`, in the background. They are held until the last is there: else each would be given again.
    fn fill(self: &Arc<Self>) {
        if self.options.min == 0 {
            return;
        }
        let pooled = Arc::clone(self);
        self.runtime.spawn(async move {
            let _one_at_a_time = pooled.filling.lock().await;
            let mut opening = JoinSet::new();
            for _ in 0..pooled.options.min.min(pooled.options.max) {
                let pool = pooled.pool.clone();
                // Callers go first: where all places are taken there is nothing to fill.
                let at_once = Timeouts { wait: Some(Duration::ZERO), ..Timeouts::default() };
                opening.spawn(async move { pool.timeout_get(&at_once).await });
            }
            // Those that are there are not kept from callers for long: the others may wait for a place on a full server.
            let mut all: Vec<_> = opening.join_next().await.into_iter().collect();
            let soon = Instant::now() + ANSWER;
            while let Ok(Some(one)) = timeout_at(soon, opening.join_next()).await {
                all.push(one);
            }
            debug!(open = all.iter().flatten().flatten().count(), "connection pool filled");
            drop(all);
            close_unwanted(&pooled.pool);
        });
    }
}

/// Closes the idle connections that would not be given any more.
fn close_unwanted(pool: &Pool<Maker>) {
    let unwanted = pool.retain(|opened, _| pool.manager().wants(opened)).removed;
    unwanted.into_iter().for_each(|opened| close(opened.conn));
}

/// Takes a connection back that its user has dropped.
pub(super) fn give_back(object: Object<Maker>) {
    let runtime = Handle::try_current().ok().filter(|_| !std::thread::panicking());
    let Some(runtime) = runtime.filter(|_| object.is_good()) else {
        return close(Object::take(object).conn);
    };
    let mut returning = Returning(Some(object));
    runtime.spawn(async move {
        let Some(object) = &mut returning.0 else { return };
        // Also rolls back, at once and not when somebody needs it next: its locks would be held until then. And unlike a reset it
        // brings the account's own database and character set back.
        let reset = contained(object.conn.change_user(ChangeUserOpts::default()));
        let clean = matches!(timeout(ANSWER, reset).await, Ok(Ok(())));
        if let Some(pool) = Object::pool(object).filter(|_| clean) {
            if object.since.elapsed() >= kept(object.conn.id()) {
                replace(object, &pool).await;
            }
            drop(returning.0.take());
            // It may have been lost after the pool was checked and before it was back.
            close_unwanted(&pool);
        }
    });
}

/// For how long the connection of this number is kept. Those of a pool are opened together, and are not to be replaced together.
fn kept(number: u32) -> Duration {
    KEPT + KEPT * (number % 64) / 64
}

/// Puts a new connection in its place, to whomever the data source gives now. Where there is none in time it stays.
async fn replace(object: &mut Object<Maker>, pool: &Pool<Maker>) {
    // And stays for as long again: on a full server each return would wait for a new one in vain.
    object.since = Instant::now();
    if let Ok(Ok(new)) = timeout(ANSWER, pool.manager().create()).await {
        close(std::mem::replace(&mut **object, new).conn);
    }
}

/// Closed unless it is taken out: whatever ends the task, the caller's runtime included, nobody gets a connection with a transaction that another
/// has begun.
struct Returning(Option<Object<Maker>>);

impl Drop for Returning {
    fn drop(&mut self) {
        if let Some(object) = self.0.take() {
            close(Object::take(object).conn);
        }
    }
}

impl DataSource for ConnectionPool {
    fn get_connection(&self) -> Connecting<'_> {
        Box::pin(async move {
            let object = self.in_time(|| self.pooled.pool.get()).await?;
            Ok(Connection::of_pool(object, self.pooled.options.ends_when_lost))
        })
    }

    /// A connection of its own, outside of the pool; what the options say of a caller's limit and of a lost server holds for it as well.
    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a> {
        Box::pin(async move {
            let source = &self.pooled.pool.manager().0;
            let ask = || async { source.get_connection_as(user, password).await.map_err(PoolError::Backend) };
            let connection = self.in_time(ask).await?;
            Ok(if self.pooled.options.ends_when_lost { connection.ending_when_lost() } else { connection })
        })
    }

    fn add_listener(&self, listener: Arc<dyn DsListener>) {
        self.pooled.pool.manager().0.add_listener(listener);
    }

    fn still_gives(&self, server: &str) -> bool {
        self.pooled.pool.manager().0.still_gives(server)
    }
}

impl fmt::Debug for ConnectionPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.pooled.pool.status();
        let source = &self.pooled.pool.manager().0;
        write!(
            f,
            "{} of {} connections open, {} waiting, source {source:?}",
            status.size, status.max_size, status.waiting
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn connections_that_were_opened_together_are_replaced_one_by_one() {
        let ends: BTreeSet<Duration> = (1000..1010).map(kept).collect();
        assert_eq!(ends.len(), 10, "{ends:?}");
        assert!(ends.iter().all(|end| (KEPT..2 * KEPT).contains(end)), "{ends:?}");
    }
}
