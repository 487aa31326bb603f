//! Busy-polls for responses. Waking a thread takes microseconds, which is most of the router's latency on short
//! queries.
//!
//! Polling blocks the thread. Yielding to tokio would wake another thread each time and take CPU from the client and
//! server. A connection therefore backs off exponentially when a poll times out or another connection is active.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::socket::Socket;

/// Maximum duration of one poll.
const MAX_POLL_TIME: Duration = Duration::from_micros(100);
/// Maximum backoff exponent. Polling for one request in 1024 costs almost nothing.
const MAX_BACKOFF_EXPONENT: u32 = 10;

/// Counts the requests of all connections.
static REQUESTS: AtomicU64 = AtomicU64::new(0);

/// The polling state of one connection.
#[derive(Debug, Default)]
pub(super) struct BusyPoll {
    /// The number that its next request gets if no other connection is active.
    next_request: u64,
    /// Consecutive failures.
    failures: u32,
    /// Requests to skip before polling again.
    skips_left: u32,
}

impl BusyPoll {
    /// Call after forwarding a request. Returns when either socket has data, or when the caller should sleep instead.
    pub(super) fn wait(&mut self, client: &Socket, server: &Socket) {
        let request = REQUESTS.fetch_add(1, Ordering::Relaxed);
        if !self.should_poll(request) {
            return;
        }

        let since = Instant::now();
        let mut readable = false;
        while !readable && since.elapsed() < MAX_POLL_TIME {
            // A local server may be waiting for this core.
            std::thread::yield_now();
            // Poll the client too. The request may be incomplete or have no response.
            readable = Socket::any_readable([client, server]);
        }

        let in_time = readable && since.elapsed() < MAX_POLL_TIME;
        self.record_result(in_time);
    }

    /// Advances the backoff, and returns whether to poll after the request with this number in [`REQUESTS`].
    fn should_poll(&mut self, request: u64) -> bool {
        let other_connection_was_active = request != self.next_request;
        self.next_request = request + 1;
        if other_connection_was_active {
            self.record_result(false);
        }

        if self.skips_left > 0 {
            self.skips_left -= 1;
            return false;
        }
        true
    }

    /// Resets the backoff after a response that came in time, and doubles it otherwise.
    fn record_result(&mut self, in_time: bool) {
        self.failures = if in_time {
            0
        } else {
            MAX_BACKOFF_EXPONENT.min(self.failures + 1)
        };
        self.skips_left = (1 << self.failures) - 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `x` for each request that polls and `.` for each that does not.
    fn polls(poll: &mut BusyPoll, requests: impl Iterator<Item = u64>, in_time: bool) -> String {
        let one = |request| match poll.should_poll(request) {
            true => {
                poll.record_result(in_time);
                'x'
            }
            false => '.',
        };
        requests.map(one).collect()
    }

    #[test]
    fn polls_only_while_responses_are_fast_and_uncontended() {
        let mut poll = BusyPoll::default();
        assert_eq!(polls(&mut poll, 5..10, true), ".xxxx");
        assert_eq!(polls(&mut poll, 10..24, false), "x.x...x.......");
        assert_eq!(polls(&mut poll, 24..28, true), "xxxx");
        let interleaved = polls(&mut poll, (29..200).step_by(2), true);
        assert!(!interleaved.contains('x'), "{interleaved}");
        let alone_again = polls(&mut poll, 200..2000, true);
        assert!(
            (1000..1024).contains(&alone_again.find('x').expect("polling resumes")),
            "{alone_again}"
        );
    }
}
