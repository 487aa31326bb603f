//! Finds a server, connects to it, and waits where there is none: the one loop behind every `get_connection`.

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

/// One attempt's limit: the client crate has none, and a frozen server accepts and says nothing.
const CONNECTING: Duration = Duration::from_secs(5);
/// Whoever waits without end waits so long.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);
/// Between two attempts while `topology` stays as it is: a server that has just died, or that is not open to clients yet.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Between two looks at the replicas' lag, where that is followed: it changes while `topology` stays as it is.
const LAG_PAUSE: Duration = Duration::from_millis(500);

/// An attempt that has had no answer for so long is a reason to doubt its server.
const SILENT: Duration = Duration::from_millis(500);
/// For so long a server that could not be connected to is the last choice.
const DOUBTED: Duration = Duration::from_secs(10);

/// Servers that could not be connected to from here, whatever `topology` says of them: unreachable from this host, full, or dead a moment
/// ago. Without this a choice by the fewest connections would send everybody there.
#[derive(Debug, Default)]
pub(super) struct Doubts(Mutex<BTreeMap<String, Doubt>>);

#[derive(Debug)]
struct Doubt {
    since: Instant,
    /// What went wrong last.
    why: String,
}

impl Doubt {
    fn stands(&self) -> bool {
        self.since.elapsed() < DOUBTED
    }
}

impl Doubts {
    /// Whether another is to be tried first. After a while one caller tries it again, ahead of all others.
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

    /// The same for who does not try it: nobody's turn is taken. It lasts until somebody gets through. That nobody has tried for a while makes the
    /// server no better, and a pool would close all that it keeps open to others.
    pub(super) fn still_doubts(&self, name: &str) -> bool {
        locked(&self.0).contains_key(name)
    }

    /// The server is back, or another one: what was known of it counts no more.
    pub(super) fn forget(&self, name: &str) {
        locked(&self.0).remove(name);
    }

    /// What an attempt has come to. A server that refuses an account is there: one caller's wrong password is no reason for others to go elsewhere.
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

/// What went wrong lately, to stand behind what is known of the cluster. A pool's caller may give up long before the search does, which tells it at
/// its end alone.
impl fmt::Display for Doubts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = locked(&self.0);
        let mut lately = all.iter().filter(|(_, doubt)| doubt.stands());
        lately.try_for_each(|(name, doubt)| write!(f, "; {name}: {}", doubt.why))
    }
}

/// Where to look, what for, and how long to go on.
pub(super) struct Search<'a> {
    pub(super) watcher: &'a ZkWatcher,
    /// Whether the connection is for writes.
    pub(super) writes: bool,
    pub(super) patience: Duration,
    /// Where it is noted who could not be connected to.
    pub(super) doubts: &'a Doubts,
}

impl Search<'_> {
    /// Connects by `open`, which is given an address, to whomever `pick` names, asked anew after each change and each failure. With no
    /// patience at all there is one attempt.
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
            // Marked as seen *before* the look: a change that comes after it ends the waiting below at once.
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
                    // A server that is full for this account, or does not let this host in: another may.
                    Err((at, error)) if !self.patience.is_zero() && self.names_another(&name, &pick) => {
                        last = Some(format!("{at}: {error}; "));
                        pause = Duration::ZERO;
                    }
                    Err((at, error)) => return Err(Error::Mysql { at, error }),
                }
            }
            // Ends in the moment of a change, or after the pause; which of them does not matter.
            let _ = timeout_at(deadline.min(Instant::now() + pause), pictures.changed()).await;
            if Instant::now() >= deadline {
                let seen = format!("{}{}", last.unwrap_or_default(), self.watcher.describe());
                return Err(Error::NoneInTime { wanted: wanted(), waited: begun.elapsed(), seen });
            }
        }
    }

    /// Whether an attempt is worth it at another server than the one that has just refused: one that nobody doubts, while that one is doubted.
    fn names_another(&self, refused: &str, pick: impl Fn() -> Option<ZkStateDataSource>) -> bool {
        self.doubts.still_doubts(refused)
            && pick().is_some_and(|other| other.name() != refused && !self.doubts.still_doubts(other.name()))
    }

    /// None where the server was lost meanwhile: an attempt that hangs at a frozen one must not outlast its role, and a
    /// connection that came about just before its server was fenced is of no use.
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

    /// What `attempt` comes to. While it has no answer the server is doubted: a caller that gives up before the attempt does drops it, and the next
    /// one would be sent there, too.
    async fn doubting<T>(&self, name: &str, attempt: impl Future<Output = T>) -> T {
        let mut attempt = pin!(attempt);
        if let Ok(soon) = timeout(SILENT, &mut attempt).await {
            return soon;
        }
        self.doubts.note(name, Some(&silence()));
        attempt.await
    }
}

/// What is said of a server that accepts and says nothing, or that no packet reaches.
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
        // This host is blocked or not let in, or the account has no more connections there.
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
