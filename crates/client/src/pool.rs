//! A connection pool that tracks server states.
//!
//! It uses `deadpool`, which can connect through any data source and close selected connections. The `mysql_async` pool
//! has one address and can only close all of them.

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

use super::connection::{Checkout, Connection, Opened, cleanup_runtime, close};
use super::driver::contained;
use super::error::Error;
use super::listener::{DsChangeEvent, DsListener};
use super::scope::outside;
use super::source::{Connecting, DataSource};

/// A connection that was checked out within this time is reused without a ping.
const SKIP_PING_WITHIN: Duration = Duration::from_millis(500);
/// The delay before retrying a data source that timed out.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The timeout for pinging, resetting or replacing an idle connection.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is due for replacement at between one and two times this age.
const MIN_LIFETIME: Duration = Duration::from_secs(300);
/// The number of different lifetimes in that range.
const LIFETIME_STEPS: u32 = 64;

/// A pool's size, timeout and behaviour on server loss.
///
/// ```
/// use std::time::Duration;
/// use mysql_ha_client::PoolOptions;
///
/// let options = PoolOptions::default().max(50).min(5).waiting_up_to(Duration::from_secs(5)).ending_when_lost();
/// ```
#[derive(Debug, Clone, Copy)]
pub struct PoolOptions {
    max: usize,
    min: usize,
    max_wait: Duration,
    ends_when_lost: bool,
}

impl Default for PoolOptions {
    /// At most 10 connections, none opened in advance, and a 30 s timeout.
    fn default() -> Self {
        Self {
            max: 10,
            min: 0,
            max_wait: Duration::from_secs(30),
            ends_when_lost: false,
        }
    }
}

impl PoolOptions {
    /// Sets the maximum number of connections, idle or in use. 0 is treated as 1.
    #[must_use]
    pub fn max(self, max: usize) -> Self {
        Self {
            max: max.max(1),
            ..self
        }
    }

    /// Sets how many connections to open in advance, at creation and whenever a server becomes available.
    #[must_use]
    pub fn min(self, min: usize) -> Self {
        Self { min, ..self }
    }

    /// Sets how long a caller waits for a connection, including during a failover or while the pool is exhausted.
    #[must_use]
    pub fn waiting_up_to(self, limit: Duration) -> Self {
        Self {
            max_wait: limit,
            ..self
        }
    }

    pub(super) fn max_wait(&self) -> Duration {
        self.max_wait
    }

    /// Fails pending statements as soon as their server is `NA` ([`Connection::ending_when_lost`]).
    #[must_use]
    pub fn ending_when_lost(self) -> Self {
        Self {
            ends_when_lost: true,
            ..self
        }
    }
}

/// A pool of connections from any data source. Cheap to clone. When a server is lost, its idle connections are closed
/// at once and the others on return. When a server becomes available, the pool is refilled.
///
/// A returned connection is reset. That rolls back its transaction, drops session variables, locks and temporary
/// tables, and restores the default database. The account's `setup` queries run again, but `init` runs only once.
/// Connections older than 5 to 10 minutes are replaced on return, so a recovered replica regains its share of reads.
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
/// let options = PoolOptions::default().min(5).waiting_up_to(Duration::from_secs(1));
/// let pool = ConnectionPool::new(GroupDataSource::new(watcher, account, ActiveDsSelector), options);
/// let mut connection = pool.get_connection().await?;
/// connection.exec_drop("INSERT INTO visits (page) VALUES (?)", ("start",)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct ConnectionPool {
    pooled: Arc<Pooled>,
    max_wait: Duration,
}

/// What all handles to a pool share.
struct Pooled {
    pool: Pool<PoolManager>,
    options: PoolOptions,
    runtime: Handle,
    /// Serializes refills, which would otherwise each open `min` connections.
    filling: Mutex<()>,
}

/// The listener that a pool registers with its data source. It closes connections to lost servers and refills the pool.
///
/// A custom data source should keep it and notify it of each change:
///
/// ```
/// use std::sync::{Arc, mpsc};
/// use std::time::Duration;
/// use mysql_ha_client::*;
///
/// #[derive(Debug)]
/// struct Custom {
///     listeners: mpsc::Sender<Arc<dyn DsListener>>,
///     calls: mpsc::Sender<()>,
/// }
///
/// impl DataSource for Custom {
///     fn get_connection(&self) -> Connecting<'_> {
///         self.calls.send(()).expect("the receiver exists");
///         let wanted = "db2".to_owned();
///         let seen = "no such server".to_owned();
///         Box::pin(async { Err(Error::NoneInTime { wanted, waited: Duration::ZERO, seen }) })
///     }
///
///     fn get_connection_as<'a>(&'a self, _user: &'a str, _password: &'a str) -> Connecting<'a> {
///         self.get_connection()
///     }
///
///     fn add_listener(&self, listener: Arc<dyn DsListener>) {
///         self.listeners.send(listener).expect("the receiver exists");
///     }
/// }
///
/// # #[tokio::main]
/// # async fn main() {
/// # let timeout = Duration::from_secs(30);
/// let (listeners, registered) = mpsc::channel();
/// let (calls, called) = mpsc::channel();
/// let pool = ConnectionPool::new(Custom { listeners, calls }, PoolOptions::default().min(1));
/// called.recv_timeout(timeout).expect("filled on creation");
///
/// let pool_listener = registered.recv_timeout(timeout).expect("registered on creation");
/// pool_listener.on_change(DsChangeEvent::new("db2", DsState::Na, DsState::Read, 7));
/// called.recv_timeout(timeout).expect("refilled when a server becomes available");
/// # }
/// ```
pub struct PoolListener(Weak<Pooled>);

impl DsListener for PoolListener {
    fn on_change(&self, change: DsChangeEvent) {
        let Some(pooled) = self.0.upgrade() else { return };
        let _guard = pooled.runtime.enter();
        close_invalid(&pooled.pool);
        if change.new.is_available() {
            pooled.fill();
        }
    }
}

/// Creates and validates a pool's connections.
struct PoolManager {
    source: Arc<dyn DataSource>,
}

impl PoolManager {
    /// Whether the connection may start new work, and the data source would still choose its server.
    fn is_reusable(&self, opened: &Opened) -> bool {
        opened.is_good() && opened.server().is_none_or(|server| self.source.still_gives(server))
    }
}

impl Manager for PoolManager {
    type Type = Opened;
    type Error = Error;

    async fn create(&self) -> Result<Opened, Error> {
        // The caller may be in a read-only scope, but other callers will reuse this connection.
        Ok(outside(self.source.get_connection()).await?.into_opened())
    }

    async fn recycle(&self, opened: &mut Opened, metrics: &Metrics) -> RecycleResult<Error> {
        let unusable = || RecycleError::message("the connection is no longer usable");

        let was_used_recently = metrics.last_used() < SKIP_PING_WITHIN;
        if !self.is_reusable(opened) {
            return Err(unusable());
        }
        if was_used_recently {
            return Ok(());
        }

        let answers_ping = matches!(timeout(PING_TIMEOUT, opened.ping()).await, Ok(Ok(())));
        // Check again after the ping: the server may have been lost meanwhile.
        if !answers_ping || !self.is_reusable(opened) {
            return Err(unusable());
        }
        Ok(())
    }
}

impl ConnectionPool {
    /// Creates a pool of connections from `source` on the current tokio runtime.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn new(source: impl DataSource + 'static, options: PoolOptions) -> Self {
        let source: Arc<dyn DataSource> = Arc::new(source);
        let manager = PoolManager {
            source: Arc::clone(&source),
        };
        let pool = Pool::builder(manager)
            .max_size(options.max)
            .queue_mode(QueueMode::Fifo)
            .build()
            .expect("a pool without timeouts needs no runtime");
        let pooled = Arc::new(Pooled {
            pool,
            options,
            runtime: Handle::current(),
            filling: Mutex::default(),
        });

        // Register before the first fill, so that no change is missed.
        source.add_listener(Arc::new(PoolListener(Arc::downgrade(&pooled))));
        pooled.fill();

        Self {
            pooled,
            max_wait: options.max_wait,
        }
    }

    /// Returns a handle to the same pool that waits up to `limit` for a connection.
    #[must_use]
    pub fn waiting_up_to(&self, limit: Duration) -> Self {
        Self {
            pooled: Arc::clone(&self.pooled),
            max_wait: limit,
        }
    }

    /// Calls `acquire`, and retries its timeouts until the caller's timeout expires.
    async fn with_retries<T, F>(&self, acquire: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, PoolError<Error>>>,
    {
        let started = Instant::now();
        let mut last_timeout = None;
        let attempts = async {
            loop {
                match acquire().await {
                    // The data source timed out, but the caller has not.
                    Err(PoolError::Backend(error @ Error::NoneInTime { .. })) => last_timeout = Some(error),
                    other => return other,
                }
                sleep(RETRY_DELAY).await;
            }
        };

        match timeout(self.max_wait, attempts).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(PoolError::Backend(error))) => Err(error),
            // With this pool configuration, only the timeout can get here.
            Ok(Err(_)) | Err(_) => Err(last_timeout.unwrap_or_else(|| Error::NoneInTime {
                wanted: "a pooled connection".to_owned(),
                waited: started.elapsed(),
                seen: format!("{self:?}"),
            })),
        }
    }

    /// Opens a connection that takes over the slot of a checked-out one. Returns `None` on an error or timeout.
    async fn open_replacement(self) -> Option<Opened> {
        let manager = self.pooled.pool.manager();
        let created = timeout(self.max_wait, manager.create()).await.ok()?;
        created.ok()
    }
}

impl Pooled {
    /// Fills the pool to `min` in the background.
    fn fill(self: &Arc<Self>) {
        if self.options.min == 0 {
            return;
        }
        self.runtime.spawn(Arc::clone(self).open_min_connections());
    }

    /// Checks out `min` connections and returns them together. If each were returned at once, the pool would just reuse
    /// it instead of opening the next.
    async fn open_min_connections(self: Arc<Self>) {
        let _one_at_a_time = self.filling.lock().await;

        // Callers have priority. If every slot is taken, there is nothing to fill.
        let without_waiting = Timeouts {
            wait: Some(Duration::ZERO),
            ..Timeouts::default()
        };
        let count = self.options.min.min(self.options.max);
        let mut checkouts = JoinSet::new();
        for _ in 0..count {
            let pool = self.pool.clone();
            checkouts.spawn(async move { pool.timeout_get(&without_waiting).await });
        }

        let mut results = Vec::new();
        if let Some(first) = checkouts.join_next().await {
            results.push(first);
        }

        // Do not withhold open connections for long. The rest may be waiting for a full server.
        let deadline = Instant::now() + PING_TIMEOUT;
        while let Ok(Some(result)) = timeout_at(deadline, checkouts.join_next()).await {
            results.push(result);
        }

        let open = results.iter().filter(|result| matches!(result, Ok(Ok(_)))).count();
        debug!(open, "connection pool filled");
        drop(results);
        close_invalid(&self.pool);
    }
}

/// Closes idle connections that are no longer valid.
fn close_invalid(pool: &Pool<PoolManager>) {
    let invalid = pool.retain(|opened, _| pool.manager().is_reusable(opened)).removed;
    for opened in invalid {
        close(opened.conn);
    }
}

impl Checkout for Object<PoolManager> {
    fn detach(self: Box<Self>) -> Opened {
        Object::take(*self)
    }

    fn check_in(self: Box<Self>) {
        return_to_pool(*self);
    }
}

/// Returns a dropped connection to its pool in the background, or closes it if it cannot be reused.
fn return_to_pool(object: Object<PoolManager>) {
    if let Some(runtime) = cleanup_runtime()
        && object.is_good()
    {
        runtime.spawn(reset_and_return(CloseOnDrop(Some(object))));
    } else {
        close(Object::take(object).conn);
    }
}

/// Resets the session, and makes the connection available again. On every early return, `guard` closes it instead.
async fn reset_and_return(mut guard: CloseOnDrop) {
    let Some(object) = &mut guard.0 else { return };

    // `change_user` rolls back now, which releases locks before the next checkout. Unlike `Conn::reset`, it also
    // restores the default database and character set.
    let reset = contained(object.conn.change_user(ChangeUserOpts::default()));
    let is_reset = matches!(timeout(PING_TIMEOUT, reset).await, Ok(Ok(())));
    if !is_reset {
        return;
    }

    let Some(pool) = Object::pool(object) else { return };
    if object.since.elapsed() >= lifetime(object.conn.id()) {
        replace(object, &pool).await;
    }

    // Dropping the object without its guard puts it back into the pool.
    drop(guard.0.take());

    // The server may have been lost while this connection was being reset.
    close_invalid(&pool);
}

/// Returns the lifetime for a connection id. The jitter keeps a pool's connections from expiring together.
fn lifetime(connection_id: u32) -> Duration {
    let jitter = MIN_LIFETIME * (connection_id % LIFETIME_STEPS) / LIFETIME_STEPS;
    MIN_LIFETIME + jitter
}

/// Replaces the connection with a new one from the data source. Keeps it on an error or timeout.
async fn replace(object: &mut Object<PoolManager>, pool: &Pool<PoolManager>) {
    // Restart its lifetime even on failure. Otherwise every return would wait in vain on a full server.
    object.since = Instant::now();

    if let Ok(Ok(new)) = timeout(PING_TIMEOUT, pool.manager().create()).await {
        object.replace_with(new);
    }
}

/// Closes the connection on drop unless it was taken out. However the reset task ends, even by runtime shutdown, no
/// caller inherits an open transaction.
struct CloseOnDrop(Option<Object<PoolManager>>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(object) = self.0.take() {
            close(Object::take(object).conn);
        }
    }
}

impl DataSource for ConnectionPool {
    fn get_connection(&self) -> Connecting<'_> {
        Box::pin(async move {
            let object = self.with_retries(|| self.pooled.pool.get()).await?;
            let connection = Connection::of_pool(object, self.pooled.options.ends_when_lost);

            let pool = self.clone();
            Ok(connection.reopening_with(move || pool.clone().open_replacement()))
        })
    }

    /// Opens an unpooled connection. The pool's timeout and `ending_when_lost` option still apply.
    fn get_connection_as<'a>(&'a self, user: &'a str, password: &'a str) -> Connecting<'a> {
        Box::pin(async move {
            let source = &self.pooled.pool.manager().source;
            let acquire = || async {
                source
                    .get_connection_as(user, password)
                    .await
                    .map_err(PoolError::Backend)
            };
            let connection = self.with_retries(acquire).await?;

            if self.pooled.options.ends_when_lost {
                return Ok(connection.ending_when_lost());
            }
            Ok(connection)
        })
    }

    fn add_listener(&self, listener: Arc<dyn DsListener>) {
        self.pooled.pool.manager().source.add_listener(listener);
    }

    fn still_gives(&self, server: &str) -> bool {
        self.pooled.pool.manager().source.still_gives(server)
    }
}

impl fmt::Debug for ConnectionPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.pooled.pool.status();
        let source = &self.pooled.pool.manager().source;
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
    fn connection_lifetimes_are_jittered() {
        let lifetimes: BTreeSet<Duration> = (1000..1010).map(lifetime).collect();
        assert_eq!(lifetimes.len(), 10, "{lifetimes:?}");
        assert!(
            lifetimes
                .iter()
                .all(|end| (MIN_LIFETIME..2 * MIN_LIFETIME).contains(end)),
            "{lifetimes:?}"
        );
    }
}
