//! What clients get from a server: a new login, and a commit in reasonable time
//! (`docs/reference/failure-modes.md#what-clients-get`). This is only reported, and moves no role.

use std::collections::VecDeque;
use std::time::Duration;

/// A commit that takes longer is slow. This allows for a replica on another continent.
pub(crate) const SLOW_COMMIT: Duration = Duration::from_millis(300);

/// The recent logins and commits of the local server.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Service {
    /// One sample a second. It is bad if the server was full, or has turned a client away.
    pub connections: Window,
    /// One sample for each login that the agent rehearses. It is bad if the server did not answer.
    pub logins: Window,
    /// One sample for each heartbeat.
    pub commits: Window,
}

impl Service {
    /// Records how long a heartbeat took. It can wait for flow control's `delay` twice, behind an earlier group.
    pub fn record_commit(&mut self, took: Duration, delay: Duration) {
        self.commits.record(took > SLOW_COMMIT + delay * 2);
    }
}

/// A verdict on the last few samples. It has two thresholds, so that a fault which comes and goes is reported steadily.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Window {
    samples: VecDeque<bool>,
    is_bad: bool,
}

impl Window {
    const SAMPLES: usize = 10;
    const BAD_TO_BEGIN: usize = 4;
    const BAD_TO_CONTINUE: usize = 2;

    /// Adds a sample, forgets the oldest one if the window is full, and updates the verdict.
    pub fn record(&mut self, is_bad: bool) {
        self.samples.push_front(is_bad);
        self.samples.truncate(Self::SAMPLES);

        let bad = self.samples.iter().filter(|is_bad| **is_bad).count();
        let threshold = if self.is_bad {
            Self::BAD_TO_CONTINUE
        } else {
            Self::BAD_TO_BEGIN
        };
        self.is_bad = bad >= threshold;
    }

    /// Returns whether enough of the recent samples were bad to report a fault.
    pub fn is_bad(&self) -> bool {
        self.is_bad
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdicts(samples: &str) -> String {
        let mut window = Window::default();
        let mut verdicts = String::new();
        for sample in samples.chars() {
            window.record(sample == 'x');
            verdicts.push(if window.is_bad() { 'x' } else { '.' });
        }
        verdicts
    }

    #[test]
    fn a_brief_fault_is_not_reported() {
        assert_eq!(verdicts("xxx.........x"), ".............");
    }

    #[test]
    fn a_fault_that_comes_and_goes_is_reported_until_it_ends() {
        assert_eq!(verdicts("x.x.x.x...x...x.......x"), "......xxxxxxxxxxxxxx...");
    }
}
