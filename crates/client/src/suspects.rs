//! Tracks the servers that this client failed to connect to.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use mysql_async::Error as Mysql;
use tokio::time::Instant;

use super::error::is_account_error;
use super::listener::locked;

/// How long a suspect server remains the last choice.
const SUSPECT_TIME: Duration = Duration::from_secs(10);

/// Suspect servers: those that this client failed to connect to, whatever `topology` says. They may be unreachable,
/// full or just dead. A least-connections selector would otherwise send everyone there.
#[derive(Debug, Default)]
pub(super) struct Suspects(Mutex<BTreeMap<String, Suspicion>>);

#[derive(Debug)]
struct Suspicion {
    since: Instant,
    /// The last error.
    why: String,
}

impl Suspicion {
    fn is_recent(&self) -> bool {
        self.since.elapsed() < SUSPECT_TIME
    }
}

impl Suspects {
    /// Whether to prefer another server. Once per `SUSPECT_TIME`, one caller gets `false` and can try this one again.
    pub(super) fn should_avoid(&self, name: &str) -> bool {
        let mut suspects = locked(&self.0);
        let Some(suspicion) = suspects.get_mut(name) else {
            return false;
        };
        if suspicion.is_recent() {
            return true;
        }

        // This caller gets the retry. The others avoid the server for another period.
        suspicion.since = Instant::now();
        false
    }

    /// Whether the server is suspect, without using up the periodic retry. This does not expire: time alone proves no
    /// recovery, and a pool would close all its fallback connections.
    pub(super) fn is_suspect(&self, name: &str) -> bool {
        locked(&self.0).contains_key(name)
    }

    /// Clears the suspicion after the server has returned or been replaced.
    pub(super) fn forget(&self, name: &str) {
        locked(&self.0).remove(name);
    }

    /// Records an attempt's result. An account error proves that the server is up, and must not divert other callers.
    pub(super) fn record_attempt(&self, name: &str, failure: Option<&Mysql>) {
        let mut suspects = locked(&self.0);
        if let Some(error) = failure
            && !is_account_error(error)
        {
            let suspicion = Suspicion {
                since: Instant::now(),
                why: error.to_string(),
            };
            suspects.insert(name.to_owned(), suspicion);
        } else {
            suspects.remove(name);
        }
    }
}

/// Formats recent connection errors as a suffix to the cluster state. A pool's caller may time out long before the
/// search ends and reports them.
impl fmt::Display for Suspects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, suspicion) in locked(&self.0).iter() {
            if suspicion.is_recent() {
                write!(f, "; {name}: {}", suspicion.why)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mysql_async::ServerError;

    use super::*;

    fn refusal(code: u16) -> Mysql {
        Mysql::Server(ServerError {
            code,
            message: "on purpose".into(),
            state: "HY000".into(),
        })
    }

    #[test]
    fn full_server_is_suspect_but_a_wrong_password_is_not() {
        let suspects = Suspects::default();
        // The host is blocked or not allowed, or the account has reached its connection limit.
        for code in [1129, 1130, 1203, 1226] {
            suspects.record_attempt("db2", Some(&refusal(code)));
            assert!(suspects.should_avoid("db2"), "{code}");
        }
        for code in [1044, 1045, 1049, 1698, 1862, 3118] {
            suspects.record_attempt("db2", Some(&refusal(code)));
            assert!(!suspects.should_avoid("db2"), "{code}");
        }
    }

    #[test]
    fn suspicion_lasts_until_a_single_retry_succeeds() {
        let suspects = Suspects::default();
        suspects.record_attempt("db2", Some(&refusal(1040)));
        locked(&suspects.0).get_mut("db2").unwrap().since -= SUSPECT_TIME;
        assert!(
            suspects.is_suspect("db2"),
            "a pool would close its fallback connections"
        );
        assert_eq!(
            [suspects.should_avoid("db2"), suspects.should_avoid("db2")],
            [false, true]
        );
        assert!(suspects.is_suspect("db2"), "no attempt has succeeded yet");
        suspects.record_attempt("db2", None);
        assert!(!suspects.is_suspect("db2"));
    }
}
