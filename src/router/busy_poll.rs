//! Busy-polls for responses. Waking a thread takes microseconds, which is most of the router's latency on short
//! queries.
//!
//! Polling blocks the thread. Yielding would wake another thread each time and take CPU from the client and server. A
//! connection therefore backs off exponentially when a poll times out or another connection is active.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::socket::Socket;

/// Maximum duration of one poll.
const LONGEST: Duration = Duration::from_micros(100);
/// Maximum backoff exponent. Polling for one request in 1024 costs almost nothing.
const MAX_BACKOFF_EXPONENT: u32 = 10;

/// Counts the requests of all connections.
static ASKED: AtomicU64 = AtomicU64::new(0);

/// The polling state of one connection.
#[derive(Debug, Default)]
pub(super) struct BusyPoll {
    /// The number that its next request gets if no other connection is active.
    next: u64,
    /// Consecutive failures.
    in_vain: u32,
    /// Requests to skip before polling again.
    given_up: u32,
}

impl BusyPoll {
    /// Call after forwarding a request. Returns when either socket has data, or when the caller should sleep instead.
    pub(super) fn wait(&mut self, client: &Socket, server: &Socket) {
        if !self.is_worth_it(ASKED.fetch_add(1, Ordering::Relaxed)) {
            return;
        }
        let since = Instant::now();
        let mut spoken = false;
        while !spoken && since.elapsed() < LONGEST {
            // Poll the client too. The request may be incomplete or have no response.
            spoken = Socket::any_speaks([client, server]);
        }
        self.ended(spoken);
    }

    fn is_worth_it(&mut self, question: u64) -> bool {
        let alone = std::mem::replace(&mut self.next, question + 1) == question;
        if !alone {
            self.ended(false);
        }
        let given_up = self.given_up > 0;
        self.given_up = self.given_up.saturating_sub(1);
        !given_up
    }

    fn ended(&mut self, in_time: bool) {
        self.in_vain = if in_time { 0 } else { MAX_BACKOFF_EXPONENT.min(self.in_vain + 1) };
        self.given_up = (1 << self.in_vain) - 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `x` for each request that polls and `.` for each that does not.
    fn polls(poll: &mut BusyPoll, questions: impl Iterator<Item = u64>, in_time: bool) -> String {
        let one = |question| match poll.is_worth_it(question) {
            true => {
                poll.ended(in_time);
                'x'
            }
            false => '.',
        };
        questions.map(one).collect()
    }

    #[test]
    fn polls_only_while_responses_are_fast_and_uncontended() {
        let mut poll = BusyPoll::default();
        assert_eq!(polls(&mut poll, 5..10, true), ".xxxx");
        assert_eq!(polls(&mut poll, 10..24, false), "x.x...x.......");
        assert_eq!(polls(&mut poll, 24..28, true), "xxxx");
        let taking_turns = polls(&mut poll, (29..200).step_by(2), true);
        assert!(!taking_turns.contains('x'), "{taking_turns}");
        let alone_again = polls(&mut poll, 200..2000, true);
        assert!((1000..1024).contains(&alone_again.find('x').expect("not for ever")), "{alone_again}");
    }
}
