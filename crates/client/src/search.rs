//! The loop behind every `get_connection`: select a server, connect, and wait if there is none.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::Error as Mysql;
use tokio::time::{Instant, timeout, timeout_at};

use super::error::{Error, is_read_only, is_transient};
use super::origin::Origin;
use super::server::ZkStateDataSource;
use super::snapshot::Snapshot;
use super::suspects::Suspects;
use super::watcher::ZkWatcher;

/// The timeout per attempt. `mysql_async` has none, and a stalled server accepts but never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The cap on an unlimited timeout.
const MAX_TIMEOUT: Duration = Duration::from_hours(365 * 24);
/// The retry delay while `topology` is unchanged. The server may have just died, or not accept clients yet.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The polling interval for replica lag, which changes without a `topology` update.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A server becomes suspect when an attempt gets no response for this long.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);

/// The outcome of one connection attempt.
enum Attempt<T> {
    Connected(T, Origin),
    /// The server became unsuitable according to `topology`.
    ServerLost,
    Failed(Mysql),
}

/// One caller's search for a connection.
pub(super) struct Search<'a> {
    pub(super) watcher: &'a ZkWatcher,
    /// Whether the connection is for writes.
    pub(super) writes: bool,
    pub(super) max_wait: Duration,
    /// Records connection failures.
    pub(super) suspects: &'a Suspects,
}

impl Search<'_> {
    /// Calls `open` with the address of the server that `pick` returns. Picks again after each change or failure. A
    /// zero timeout allows one attempt. `wanted` describes the request in the timeout error.
    pub(super) async fn run<T, F>(
        self,
        wanted: impl Fn() -> String,
        pick: impl Fn() -> Option<ZkStateDataSource>,
        open: impl Fn(String) -> F,
    ) -> Result<(T, Origin), Error>
    where
        F: Future<Output = mysql_async::Result<T>>,
    {
        let started = Instant::now();
        let max_wait = self.max_wait.min(MAX_TIMEOUT);
        let deadline = started + max_wait;
        let idle_delay = if self.watcher.tracks_lag() {
            LAG_POLL_INTERVAL
        } else {
            max_wait
        };

        let mut snapshots = self.watcher.snapshot();
        let mut last_failure = String::new();
        loop {
            // Mark it seen *before* picking, so that any later change ends the wait below.
            let snapshot = Arc::clone(&snapshots.borrow_and_update());

            let mut delay = idle_delay;
            if let Some(source) = pick() {
                let limit = self.attempt_timeout(deadline);
                let name = source.member().to_owned();
                match self.connect(source, &snapshot, limit, &open).await {
                    Attempt::Connected(opened, origin) => {
                        self.suspects.record_attempt(&name, None);
                        return Ok((opened, origin));
                    }
                    Attempt::ServerLost => {}
                    Attempt::Failed(error) => {
                        self.suspects.record_attempt(&name, Some(&error));
                        let Some(retry_delay) = self.retry_delay(&name, &error, &pick) else {
                            return Err(Error::Mysql { at: name, error });
                        };
                        last_failure = format!("{name}: {error}; ");
                        delay = retry_delay;
                    }
                }
            }

            // Wait for a change or the retry delay, whichever comes first.
            let retry_at = deadline.min(Instant::now() + delay);
            let _ = timeout_at(retry_at, snapshots.changed()).await;

            if Instant::now() >= deadline {
                let seen = format!("{last_failure}{}", self.watcher.describe());
                return Err(Error::NoneInTime {
                    wanted: wanted(),
                    waited: started.elapsed(),
                    seen,
                });
            }
        }
    }

    /// Returns how long the next attempt may take. The only attempt of a caller that does not wait gets the full time.
    fn attempt_timeout(&self, deadline: Instant) -> Duration {
        if self.max_wait.is_zero() {
            return CONNECT_TIMEOUT;
        }
        CONNECT_TIMEOUT.min(deadline - Instant::now())
    }

    /// Returns how long to wait after connecting to `name` failed with `error`. `None` if the search should give up.
    fn retry_delay(&self, name: &str, error: &Mysql, pick: impl Fn() -> Option<ZkStateDataSource>) -> Option<Duration> {
        if is_transient(error) {
            return Some(RETRY_DELAY);
        }

        // This server limits the account's connections or blocks this host. Another may accept.
        if !self.max_wait.is_zero() && self.has_alternative(name, pick) {
            return Some(Duration::ZERO);
        }
        None
    }

    /// Whether `refused` is suspect and `pick` now returns another server that is not.
    fn has_alternative(&self, refused: &str, pick: impl Fn() -> Option<ZkStateDataSource>) -> bool {
        self.suspects.is_suspect(refused)
            && pick().is_some_and(|other| other.member() != refused && !self.suspects.is_suspect(other.member()))
    }

    /// Makes one attempt, and abandons it if the server is lost meanwhile. A hanging attempt must not outlast the
    /// server's role, and a connection made just before a fence is useless.
    async fn connect<T, F>(
        &self,
        source: ZkStateDataSource,
        snapshot: &Snapshot,
        limit: Duration,
        open: impl Fn(String) -> F,
    ) -> Attempt<T>
    where
        F: Future<Output = mysql_async::Result<T>>,
    {
        let Some(server) = snapshot.servers.get(source.member()) else {
            return Attempt::ServerLost;
        };
        let origin = Origin {
            source,
            opened: snapshot.number,
            writes: self.writes,
        };

        let attempt = timeout(limit, open(server.address.clone()));
        let opened = tokio::select! {
            opened = self.suspect_if_slow(origin.source.member(), &server.address, attempt) => opened,
            () = origin.unusable() => return Attempt::ServerLost,
        };

        match &opened {
            Ok(Ok(_)) => self.watcher.reachability().record_success(&server.address),
            Ok(Err(Mysql::Io(_))) | Err(_) => self.watcher.reachability().record_failure(&server.address),
            Ok(Err(_)) => {}
        }

        match opened {
            Ok(Ok(opened)) if origin.is_good() => Attempt::Connected(opened, origin),
            Ok(Ok(_)) => Attempt::ServerLost,
            Ok(Err(error)) => {
                if is_read_only(&error) {
                    self.watcher.look_again();
                }
                Attempt::Failed(error)
            }
            Err(_elapsed) => Attempt::Failed(timeout_error()),
        }
    }

    /// Awaits `attempt`, and marks the server suspect if it is slow. Otherwise a caller that gives up early would
    /// record nothing, and the next caller would pick the same server.
    async fn suspect_if_slow<T>(&self, name: &str, address: &str, attempt: impl Future<Output = T>) -> T {
        let mut attempt = pin!(attempt);
        if let Ok(result) = timeout(SUSPECT_AFTER, &mut attempt).await {
            return result;
        }

        self.suspects.record_attempt(name, Some(&timeout_error()));
        self.watcher.reachability().record_failure(address);
        attempt.await
    }
}

/// The error for an unresponsive or unreachable server.
fn timeout_error() -> Mysql {
    std::io::Error::new(std::io::ErrorKind::TimedOut, "connection attempt timed out").into()
}
