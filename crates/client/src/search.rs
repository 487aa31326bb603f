//! The loop behind every `get_connection`: select a server, connect, and wait if there is none.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::Error as Mysql;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::Origin;
use super::error::{Error, is_read_only, is_transient};
use super::server::ZkStateDataSource;
use super::snapshot::Snapshot;
use super::suspects::Suspects;
use super::watcher::ZkWatcher;

/// The timeout per attempt. `mysql_async` has none, and a stalled server accepts but never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The cap on an unlimited timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The retry delay while `topology` is unchanged. The server may have just died, or not accept clients yet.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The polling interval for replica lag, which changes without a `topology` update.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A server becomes suspect when an attempt gets no response for this long.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);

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
    /// zero timeout allows one attempt.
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
        let mut snapshots = self.watcher.snapshot();
        let mut last = None;
        loop {
            // Mark it seen *before* picking, so that any later change ends the wait below.
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            let mut delay = if self.watcher.tracks_lag() {
                LAG_POLL_INTERVAL
            } else {
                max_wait
            };
            if let Some(source) = pick() {
                let limit = if self.max_wait.is_zero() {
                    CONNECT_TIMEOUT
                } else {
                    CONNECT_TIMEOUT.min(deadline - Instant::now())
                };
                let name = source.member().to_owned();
                let connected = self.connect(source, &snapshot, limit, &open).await;
                if !matches!(connected, Ok(None)) {
                    self.suspects
                        .record_attempt(&name, connected.as_ref().err().map(|(_, error)| error));
                }
                match connected {
                    Ok(Some(opened)) => return Ok(opened),
                    Ok(None) => {}
                    Err((at, error)) if is_transient(&error) => {
                        last = Some(format!("{at}: {error}; "));
                        delay = RETRY_DELAY;
                    }
                    // This server limits the account's connections or blocks this host. Another may accept.
                    Err((at, error)) if !self.max_wait.is_zero() && self.has_alternative(&name, &pick) => {
                        last = Some(format!("{at}: {error}; "));
                        delay = Duration::ZERO;
                    }
                    Err((at, error)) => return Err(Error::Mysql { at, error }),
                }
            }
            // Wait for a change or the retry delay, whichever comes first.
            let _ = timeout_at(deadline.min(Instant::now() + delay), snapshots.changed()).await;
            if Instant::now() >= deadline {
                let seen = format!("{}{}", last.unwrap_or_default(), self.watcher.describe());
                return Err(Error::NoneInTime {
                    wanted: wanted(),
                    waited: started.elapsed(),
                    seen,
                });
            }
        }
    }

    /// Whether `refused` is suspect and `pick` now returns another server that is not.
    fn has_alternative(&self, refused: &str, pick: impl Fn() -> Option<ZkStateDataSource>) -> bool {
        self.suspects.is_suspect(refused)
            && pick().is_some_and(|other| other.member() != refused && !self.suspects.is_suspect(other.member()))
    }

    /// Makes one attempt. Returns `None` if the server is lost meanwhile. A hanging attempt must not outlast the
    /// server's role, and a connection made just before a fence is useless.
    async fn connect<T, F>(
        &self,
        source: ZkStateDataSource,
        snapshot: &Snapshot,
        limit: Duration,
        open: impl Fn(String) -> F,
    ) -> Result<Option<(T, Origin)>, (String, Mysql)>
    where
        F: Future<Output = mysql_async::Result<T>>,
    {
        let Some(server) = snapshot.servers.get(source.member()) else {
            return Ok(None);
        };
        let origin = Origin {
            source,
            opened: snapshot.number,
            writes: self.writes,
        };
        let attempt = timeout(limit, open(server.address.clone()));
        let opened = tokio::select! {
            opened = self.suspect_if_slow(origin.source.member(), attempt) => opened,
            () = origin.unusable() => return Ok(None),
        };
        let error = match opened {
            Ok(Ok(opened)) => return Ok(origin.is_good().then_some((opened, origin))),
            Ok(Err(error)) => error,
            Err(_) => timeout_error(),
        };
        if is_read_only(&error) {
            self.watcher.look_again();
        }
        Err((origin.source.member().to_owned(), error))
    }

    /// Awaits `attempt`, and marks the server suspect if it is slow. Otherwise a caller that gives up early would
    /// record nothing, and the next caller would pick the same server.
    async fn suspect_if_slow<T>(&self, name: &str, attempt: impl Future<Output = T>) -> T {
        let mut attempt = pin!(attempt);
        if let Ok(result) = timeout(SUSPECT_AFTER, &mut attempt).await {
            return result;
        }
        self.suspects.record_attempt(name, Some(&timeout_error()));
        attempt.await
    }
}

/// The error for an unresponsive or unreachable server.
fn timeout_error() -> Mysql {
    std::io::Error::new(std::io::ErrorKind::TimedOut, "connection attempt timed out").into()
}
