//! Decides when the clients of a primary have drained for a switchover (`docs/internals/protocol.md#draining`).
//!
//! The announcement takes a moment to reach a client, which may begin a transaction meanwhile. The server cannot tell
//! that client from one that ignores the announcement. Transactions that begin within [`NOTICE`] are therefore awaited
//! too, and later ones never are.

use crate::model::timers::switchover::{NOTICE, QUIET};
use std::collections::BTreeSet;
use std::time::Duration;

/// The latest transaction of a client session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transaction {
    /// The session's id.
    pub session: u64,
    /// Differs between the transactions of one session.
    pub number: u64,
    /// Whether read-only would make it fail. That excludes a running autocommit statement, which read-only waits for.
    pub open: bool,
}

/// The progress of one drain.
#[derive(Debug, Default)]
pub struct Drain {
    /// The last sample within [`NOTICE`], or the first if that came later.
    sample: Option<BTreeSet<Transaction>>,
    /// When a sample last showed new activity.
    active_at: Option<Duration>,
}

impl Drain {
    /// Takes a sample of the sessions that are in a transaction or were recently active, `elapsed` after the
    /// announcement. Returns whether the drain is complete.
    pub fn observe(&mut self, elapsed: Duration, latest: &BTreeSet<Transaction>) -> bool {
        let is_first = self.sample.is_none();
        let is_within_notice = elapsed < NOTICE;
        let sample = self.sample.get_or_insert_default();

        if is_first || is_within_notice {
            let has_new_activity = !latest.is_subset(sample);
            if has_new_activity {
                self.active_at = Some(elapsed);
            }
            sample.clone_from(latest);
        }

        let was_just_active = self.active_at.is_some_and(|active_at| elapsed < active_at + QUIET);
        if is_within_notice && was_just_active {
            return false;
        }

        // Transactions that began after the notice are not in `sample`.
        let mut awaited = latest.intersection(sample);
        awaited.all(|transaction| !transaction.open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples every millisecond, and returns when the drain completes. Each transaction is `(session, begin, end)`.
    fn completes_at(transactions: &[(u64, u64, u64)]) -> u64 {
        let mut drain = Drain::default();
        let mut sample = |ms: u64| {
            let begun = transactions.iter().filter(|(_, begin, _)| *begin <= ms);
            let by_session: std::collections::BTreeMap<u64, Transaction> = begun
                .map(|&(session, begin, end)| {
                    (
                        session,
                        Transaction {
                            session,
                            number: begin,
                            open: ms < end,
                        },
                    )
                })
                .collect();
            drain.observe(Duration::from_millis(ms), &by_session.into_values().collect())
        };
        (0..10_000).find(|ms| sample(*ms)).expect("the drain completes")
    }

    #[test]
    fn idle_server_waits_for_nothing() {
        assert_eq!(completes_at(&[]), 0);
    }

    #[test]
    fn light_load_waits_for_a_statement_in_transit() {
        assert_eq!(completes_at(&[(1, 0, 0)]), 3);
        assert_eq!(completes_at(&[(1, 0, 0), (1, 2, 2)]), 5);
        let every_5_ms: Vec<_> = (0..200).map(|n| (1, n * 5, n * 5)).collect();
        assert_eq!(completes_at(&every_5_ms), 3);
    }

    #[test]
    fn transactions_that_race_the_announcement_are_awaited() {
        assert_eq!(completes_at(&[(1, 0, 400)]), 400);
        assert_eq!(completes_at(&[(1, 0, 20), (2, 10, 300)]), 300);
        assert_eq!(completes_at(&[(1, 0, 20), (1, 22, 300)]), 300);
    }

    #[test]
    fn clients_that_ignore_the_announcement_cannot_prolong_the_drain() {
        assert_eq!(completes_at(&[(1, 0, 400), (2, 50, 5_000)]), 400);
        let back_to_back: Vec<_> = (0..100).map(|n| (1, n * 30, n * 30 + 30)).collect();
        assert_eq!(completes_at(&back_to_back), 60);
        let saturating: Vec<_> = (0..1_000).map(|n| (1, n, n)).collect();
        assert_eq!(completes_at(&saturating), 50);
    }
}
