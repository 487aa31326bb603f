//! Transactions that are retried across role changes.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use mysql_async::Error as Mysql;
use mysql_async::prelude::Queryable;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::connection::Connection;
use super::error::{Error, UNNAMED, is_transient};
use super::source::DataSource;

/// A transaction's retry policy.
///
/// ```
/// use std::time::Duration;
/// use mysql_ha_client::Work;
///
/// let order = Work::idempotent().within(Duration::from_secs(10));
/// let visit = Work::once();
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Work {
    idempotent: bool,
    limit: Duration,
}

impl Work {
    /// For work that is safe to repeat, such as `UPDATE … SET state = 'paid' WHERE id = 7` or an `INSERT` with a unique
    /// key and `ON DUPLICATE KEY UPDATE`. It is retried after a role change, even if it may have committed.
    #[must_use]
    pub fn idempotent() -> Self {
        Self {
            idempotent: true,
            limit: Duration::from_secs(30),
        }
    }

    /// Retries only if the work had not started. After an error, the transaction may or may not have committed.
    #[must_use]
    pub fn once() -> Self {
        Self {
            idempotent: false,
            ..Self::idempotent()
        }
    }

    /// Sets the time limit for starting retries, including the wait for their connections. The default is 30 s. The
    /// first connection uses the data source's timeout.
    #[must_use]
    pub fn within(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Whether to retry after `failure`. `elapsed` is the time since `run` was called.
    fn should_retry(self, failure: &Failure, elapsed: Duration) -> bool {
        let is_safe_to_repeat = !failure.started || self.idempotent;
        if !is_safe_to_repeat || elapsed >= self.limit {
            return false;
        }

        let is_application_error = matches!(failure.error, Mysql::Other(_));
        let is_due_to_lost_server = failure.lost && !is_application_error;
        is_due_to_lost_server || is_transient(&failure.error)
    }
}

/// Why one attempt at a transaction failed.
struct Failure {
    error: Mysql,
    /// The work may have been partly executed.
    started: bool,
    /// The server was lost. The error may not show that: a killed statement is only "interrupted".
    lost: bool,
    /// The server's name.
    at: String,
}

impl From<Failure> for Error {
    fn from(Failure { error, at, .. }: Failure) -> Self {
        Self::Mysql { at, error }
    }
}

/// The connection that [`run`] lends to its closure. It accepts statements like a [`Connection`].
///
/// It is passed by value, so that the closure can borrow from its environment and run in any task.
///
/// ```
/// # use mysql_ha_client::*;
/// use mysql_async::prelude::Queryable;
///
/// async fn pay(mut transaction: Transaction, order: u64) -> mysql_async::Result<()> {
///     transaction.exec_drop("UPDATE orders SET state = 'paid' WHERE id = ?", (order,)).await
/// }
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let primary = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector)
/// #         .waiting_up_to(std::time::Duration::ZERO);
/// #     let paid = run(&primary, Work::idempotent(), |transaction| pay(transaction, 7)).await;
/// #     assert!(matches!(paid, Err(Error::NoneInTime { .. })));
/// # }
/// ```
#[derive(Debug)]
pub struct Transaction {
    /// `None` only during drop.
    connection: Option<Connection>,
    return_to: Option<oneshot::Sender<Connection>>,
}

impl Deref for Transaction {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection.as_ref().expect(LENT)
    }
}

impl DerefMut for Transaction {
    fn deref_mut(&mut self) -> &mut Connection {
        self.connection.as_mut().expect(LENT)
    }
}

const LENT: &str = "a transaction holds its connection until it is dropped";

/// Returns the connection to `run`. If that has ended, the connection is dropped, which rolls back.
impl Drop for Transaction {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take()
            && let Some(return_to) = self.return_to.take()
        {
            drop(return_to.send(connection));
        }
    }
}

/// Runs `work` in a transaction on a connection from `source`. Commits on success and rolls back on failure. If a role
/// change interrupts [`Work::idempotent`] work, it is retried on the next server.
///
/// During a switchover, work that has started may finish, and new work waits for the next primary.
///
/// Return `mysql_async::Error::Other` to abort with an application error.
///
/// ```
/// use mysql_async::prelude::Queryable;
/// # use mysql_ha_client::*;
/// # #[tokio::main]
/// # async fn main() {
/// #     // An unreachable address.
/// #     let watcher = ZkWatcher::start(WatchOptions::new("orders", "127.0.0.1:1"));
/// #     let primary = GroupDataSource::new(&watcher, Default::default(), ActiveDsSelector);
/// #     let pool = ConnectionPool::new(primary,
/// #         PoolOptions::default().waiting_up_to(std::time::Duration::from_millis(10)));
/// #     assert!(matches!(example(&pool).await, Err(Error::NoneInTime { .. })));
/// # }
/// # async fn example(pool: &ConnectionPool) -> Result<(), Error> {
/// let paid = run(pool, Work::idempotent(), |mut transaction| async move {
///     transaction.exec_drop("UPDATE orders SET state = 'paid' WHERE id = ?", (7,)).await?;
///     transaction.query_first::<u64, _>("SELECT COUNT(*) FROM orders WHERE state = 'paid'").await
/// });
/// println!("{:?} orders are paid", paid.await?);
/// # Ok(()) }
/// ```
///
/// # Errors
/// No connection is available in time, `work` fails for a reason other than a role change, or a retry is not allowed.
/// If connecting for a retry times out, the last attempt's error is returned.
pub async fn run<T, F>(
    source: &(impl DataSource + ?Sized),
    kind: Work,
    mut work: impl FnMut(Transaction) -> F,
) -> Result<T, Error>
where
    F: Future<Output = mysql_async::Result<T>>,
{
    let start = Instant::now();
    let mut connection = source.get_connection().await?;
    loop {
        let (failure, old_connection) = match attempt(connection.ending_when_lost(), &mut work).await {
            Ok(done) => return Ok(done),
            Err(failed) => failed,
        };

        let elapsed = start.elapsed();
        if !kind.should_retry(&failure, elapsed) {
            return Err(failure.into());
        }

        let reconnect = async {
            // Avoid a busy loop against a read-only server that `topology` still lists as the primary.
            if let Some(old_connection) = old_connection {
                old_connection.wait_before_retry().await;
            }
            source.get_connection().await
        };
        let time_left = kind.limit.saturating_sub(elapsed);
        connection = match timeout(time_left, reconnect).await {
            // Whether the retry limit or the data source's timeout expires first, report the failed attempt.
            Err(_) | Ok(Err(Error::NoneInTime { .. })) => return Err(failure.into()),
            Ok(result) => result?,
        };
    }
}

/// Runs and commits `work` once. A failure includes the connection, unless the closure kept it.
#[expect(
    clippy::result_large_err,
    reason = "the connection is moved back, as it was moved in"
)]
async fn attempt<T, F>(
    mut connection: Connection,
    work: &mut impl FnMut(Transaction) -> F,
) -> Result<T, (Failure, Option<Connection>)>
where
    F: Future<Output = mysql_async::Result<T>>,
{
    let server = connection.server().unwrap_or(UNNAMED).to_owned();
    if let Err(error) = connection.begin().await {
        let failure = Failure {
            error,
            started: false,
            lost: !connection.is_good(),
            at: server,
        };
        return Err((failure, Some(connection)));
    }

    // Lend the connection to the closure. It comes back through the channel when the `Transaction` is dropped.
    let route = connection.route().cloned();
    let (return_to, mut returned) = oneshot::channel();
    let work = work(Transaction {
        connection: Some(connection),
        return_to: Some(return_to),
    });
    let result = match route {
        Some(route) => route.bind(work).await,
        None => work.await,
    };

    let Ok(mut connection) = returned.try_recv() else {
        let error = match result {
            Ok(_) => Mysql::Other("the closure returned without dropping its Transaction".into()),
            Err(error) => error,
        };
        let failure = Failure {
            error,
            started: true,
            lost: false,
            at: server,
        };
        return Err((failure, None));
    };

    let error = match result {
        Ok(value) => match connection.query_drop("COMMIT").await {
            Ok(()) => return Ok(value),
            Err(error) => error,
        },
        Err(error) => error,
    };

    // Roll back now to release locks. If that fails, the connection was killed, usually by a fence that `topology` does
    // not show yet. The original error would only say "interrupted".
    let is_rolled_back = connection.is_good() && connection.query_drop("ROLLBACK").await.is_ok();
    let failure = Failure {
        error,
        started: true,
        lost: !is_rolled_back,
        at: server,
    };
    Err((failure, Some(connection)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_harmless_work_is_retried() {
        let server = |code, message: &str| {
            Mysql::Server(mysql_async::ServerError {
                code,
                message: message.into(),
                state: "HY000".into(),
            })
        };
        let broken = || Mysql::from(std::io::Error::from(std::io::ErrorKind::ConnectionReset));
        let (soon, late) = (Duration::ZERO, Duration::from_secs(30));
        for (what, error, started, lost, elapsed, idempotent, once) in [
            ("disconnected during the work", broken(), true, true, soon, true, false),
            ("disconnected before the work", broken(), false, true, soon, true, true),
            ("too late", broken(), false, true, late, false, false),
            (
                "read-only, and `topology` does not know it yet",
                server(1836, ""),
                true,
                false,
                soon,
                true,
                false,
            ),
            (
                "killed by a fence",
                server(1317, "Query execution was interrupted"),
                true,
                true,
                soon,
                true,
                false,
            ),
            (
                "killed by an operator",
                server(1317, "Query execution was interrupted"),
                true,
                false,
                soon,
                false,
                false,
            ),
            (
                "a statement error",
                server(1062, "Duplicate entry"),
                true,
                false,
                soon,
                false,
                false,
            ),
            (
                "an application error while the server is lost",
                Mysql::Other("".into()),
                true,
                true,
                soon,
                false,
                false,
            ),
            (
                "access denied at the start",
                server(1045, "Access denied"),
                false,
                false,
                soon,
                false,
                false,
            ),
        ] {
            let failure = Failure {
                error,
                started,
                lost,
                at: String::new(),
            };
            assert_eq!(
                Work::idempotent().should_retry(&failure, elapsed),
                idempotent,
                "idempotent: {what}"
            );
            assert_eq!(Work::once().should_retry(&failure, elapsed), once, "once: {what}");
        }
    }
}
