//! The loop behind every `get_connection`: select a server, connect, and wait if there is none.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mysql_async::Error as Mysql;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::Origin;
use super::error::{Error, is_of_the_account, is_read_only, may_pass};
use super::listener::locked;
use super::picture::Picture;
use super::source::{NamedDataSource, ZkStateDataSource};
use super::watcher::ZkWatcher;

/// The timeout per attempt. `mysql_async` has none, and a stalled server accepts but never responds.
const CONNECTING: Duration = Duration::from_secs(5);
/// The cap on an unlimited timeout.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);
/// The retry delay while `topology` is unchanged. The server may have just died, or not accept clients yet.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The polling interval for replica lag, which changes without a `topology` update.
const LAG_PAUSE: Duration = Duration::from_millis(500);

/// A server becomes suspect when an attempt gets no response for this long.
const SILENT: Duration = Duration::from_millis(500);
/// How long a suspect server remains the last choice.
const DOUBTED: Duration = Duration::from_secs(10);

/// Suspect servers: those that this client failed to connect to, whatever `topology` says. They may be unreachable,
/// full or just dead. A least-connections selector would otherwise send everyone there.
#[derive(Debug, Default)]
pub(super) struct Doubts(Mutex<BTreeMap<String, Doubt>>);

#[derive(Debug)]
struct Doubt {
    since: Instant,
    /// The last error.
    why: String,
}

impl Doubt {
    fn stands(&self) -> bool {
        self.since.elapsed() < DOUBTED
    }
}

impl Doubts {
    /// Whether to prefer another server. Once per `DOUBTED`, one caller gets `false` and can try this one again.
    pub(super) fn doubts(&self, name: &str) -> bool {
        let mut all = locked(&self.0);
        match all.get_mut(name) {
            Some(doubt) if doubt.stands() => true,
            Some(doubt) => {
                doubt.since = Instant::now();
                false
            }
            None => false,
        }
    }

    /// Whether the server is suspect, without using up the periodic retry. This does not expire: time alone proves no
    /// recovery, and a pool would close all its fallback connections.
    pub(super) fn still_doubts(&self, name: &str) -> bool {
        locked(&self.0).contains_key(name)
    }

    /// Clears the suspicion after the server has returned or been replaced.
    pub(super) fn forget(&self, name: &str) {
        locked(&self.0).remove(name);
    }

    /// Records an attempt's result. An account error proves that the server is up, and must not divert other callers.
    fn note(&self, name: &str, failure: Option<&Mysql>) {
        let mut all = locked(&self.0);
        match failure.filter(|error| !is_of_the_account(error)) {
            None => drop(all.remove(name)),
            Some(error) => {
                all.insert(name.to_owned(), Doubt { since: Instant::now(), why: error.to_string() });
            }
        }
    }
}

/// Formats recent connection errors as a suffix to the cluster state. A pool's caller may time out long before the
/// search ends and reports them.
impl fmt::Display for Doubts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = locked(&self.0);
        let mut lately = all.iter().filter(|(_, doubt)| doubt.stands());
        lately.try_for_each(|(name, doubt)| write!(f, "; {name}: {}", doubt.why))
    }
}

/// The parameters of one search.
pub(super) struct Search<'a> {
    pub(super) watcher: &'a ZkWatcher,
    /// Whether the connection is for writes.
    pub(super) writes: bool,
    pub(super) patience: Duration,
    /// Records connection failures.
    pub(super) doubts: &'a Doubts,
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
        let begun = Instant::now();
        let patience = self.patience.min(LONGEST);
        let deadline = begun + patience;
        let mut pictures = self.watcher.picture();
        let mut last = None;
        loop {
            // Mark it seen *before* picking, so that any later change ends the wait below.
            let picture = Arc::clone(&pictures.borrow_and_update());
            let mut pause = if self.watcher.follows_lag() { LAG_PAUSE } else { patience };
            if let Some(source) = pick() {
                let limit =
                    if self.patience.is_zero() { CONNECTING } else { CONNECTING.min(deadline - Instant::now()) };
                let name = source.name().to_owned();
                let connected = self.connect(source, &picture, limit, &open).await;
                if !matches!(connected, Ok(None)) {
                    self.doubts.note(&name, connected.as_ref().err().map(|(_, error)| error));
                }
                match connected {
                    Ok(Some(opened)) => return Ok(opened),
                    Ok(None) => {}
                    Err((at, error)) if may_pass(&error) => {
                        last = Some(format!("{at}: {error}; "));
                        pause = RETRY_PAUSE;
                    }
                    // This server limits the account's connections or blocks this host. Another may accept.
                    Err((at, error)) if !self.patience.is_zero() && self.names_another(&name, &pick) => {
                        last = Some(format!("{at}: {error}; "));
                        pause = Duration::ZERO;
                    }
                    Err((at, error)) => return Err(Error::Mysql { at, error }),
                }
            }
            // Wait for a change or the retry delay, whichever comes first.
            let _ = timeout_at(deadline.min(Instant::now() + pause), pictures.changed()).await;
            if Instant::now() >= deadline {
                let seen = format!("{}{}", last.unwrap_or_default(), self.watcher.describe());
                return Err(Error::NoneInTime { wanted: wanted(), waited: begun.elapsed(), seen });
            }
        }
    }

    /// Whether `refused` is suspect and `pick` now returns another server that is not.
    fn names_another(&self, refused: &str, pick: impl Fn() -> Option<ZkStateDataSource>) -> bool {
        self.doubts.still_doubts(refused)
            && pick().is_some_and(|other| other.name() != refused && !self.doubts.still_doubts(other.name()))
    }

    /// Makes one attempt. Returns `None` if the server is lost meanwhile. A hanging attempt must not outlast the
    /// server's role, and a connection made just before a fence is useless.
    async fn connect<T, F>(
        &self,
        source: ZkStateDataSource,
        picture: &Picture,
        limit: Duration,
        open: impl Fn(String) -> F,
    ) -> Result<Option<(T, Origin)>, (String, Mysql)>
    where
        F: Future<Output = mysql_async::Result<T>>,
    {
        let Some(server) = picture.servers.get(source.name()) else { return Ok(None) };
        let origin = Origin { source, opened: picture.number, writes: self.writes };
        let attempt = timeout(limit, open(server.address.clone()));
        let opened = tokio::select! {
            opened = self.doubting(origin.source.name(), attempt) => opened,
            () = origin.lost() => return Ok(None),
        };
        let error = match opened {
            Ok(Ok(opened)) => return Ok(origin.is_good().then_some((opened, origin))),
            Ok(Err(error)) => error,
            Err(_) => silence(),
        };
        if is_read_only(&error) {
            self.watcher.look_again();
        }
        Err((origin.source.name().to_owned(), error))
    }

    /// Awaits `attempt`, and marks the server suspect if it is slow. Otherwise a caller that gives up early would
    /// record nothing, and the next caller would pick the same server.
    async fn doubting<T>(&self, name: &str, attempt: impl Future<Output = T>) -> T {
        let mut attempt = pin!(attempt);
        if let Ok(soon) = timeout(SILENT, &mut attempt).await {
            return soon;
        }
        self.doubts.note(name, Some(&silence()));
        attempt.await
    }
}

/// The error for an unresponsive or unreachable server.
fn silence() -> Mysql {
    std::io::Error::new(std::io::ErrorKind::TimedOut, "connection attempt timed out").into()
}

#[cfg(test)]
mod tests {
    use mysql_async::ServerError;

    use super::*;

    fn refusal(code: u16) -> Mysql {
        Mysql::Server(ServerError { code, message: "on purpose".into(), state: "HY000".into() })
    }

    #[test]
    fn a_server_is_doubted_that_is_full_but_not_for_a_wrong_password() {
        let doubts = Doubts::default();
        // The host is blocked or not allowed, or the account has reached its connection limit.
        for code in [1129, 1130, 1203, 1226] {
            doubts.note("db2", Some(&refusal(code)));
            assert!(doubts.doubts("db2"), "{code}");
        }
        for code in [1044, 1045, 1049, 1698, 1862, 3118] {
            doubts.note("db2", Some(&refusal(code)));
            assert!(!doubts.doubts("db2"), "{code}");
        }
    }

    #[test]
    fn a_doubt_lasts_until_somebody_gets_through_and_one_at_a_time_tries() {
        let doubts = Doubts::default();
        doubts.note("db2", Some(&refusal(1040)));
        locked(&doubts.0).get_mut("db2").unwrap().since -= DOUBTED;
        assert!(doubts.still_doubts("db2"), "a pool would close what it keeps open to others");
        assert_eq!([doubts.doubts("db2"), doubts.doubts("db2")], [false, true]);
        assert!(doubts.still_doubts("db2"), "nobody has got through yet");
        doubts.note("db2", None);
        assert!(!doubts.still_doubts("db2"));
    }
}
