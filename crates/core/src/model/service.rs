//! What clients get from a server: a new login, and a commit in reasonable time
//! (`docs/reference/failure-modes.md#what-clients-get`). This moves no role.

use std::collections::VecDeque;
use std::time::Duration;

/// A commit that takes longer is slow. This allows for a replica on another continent.
pub(crate) const SLOW_COMMIT: Duration = Duration::from_millis(300);

/// A commit that takes longer counts as two bad samples. Only one heartbeat runs at a time, so a report would otherwise
/// need four such commits.
const STALLED_COMMIT: Duration = Duration::from_secs(3);

/// The recent logins and commits of the local server.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Service {
    /// One sample a second. It is bad if the server was full, or has turned a client away.
    pub connections: Window<10>,
    /// One sample for each login that the agent rehearses. It is bad if the server did not answer.
    pub logins: Window<10>,
    /// One sample for each heartbeat. Packet loss delays only some commits, so ten in a row can be quick by chance.
    pub commits: Window<25>,
}

impl Service {
    /// Records how long a heartbeat took. It can wait for flow control's `delay` twice, behind an earlier group.
    pub fn record_commit(&mut self, took: Duration, delay: Duration) {
        self.commits.record(took > SLOW_COMMIT + delay * 2);
        if took > STALLED_COMMIT + delay * 2 {
            self.commits.record(true);
        }
    }
}

/// A verdict on the last `SAMPLES` samples. It has two thresholds, so that a fault which comes and goes is reported
/// steadily.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Window<const SAMPLES: usize> {
    samples: VecDeque<bool>,
    is_bad: bool,
}

impl<const SAMPLES: usize> Window<SAMPLES> {
    const BAD_TO_BEGIN: usize = 4;
    const BAD_TO_CONTINUE: usize = 2;

    /// Adds a sample, forgets the oldest one if the window is full, and updates the verdict.
    pub fn record(&mut self, is_bad: bool) {
        self.samples.push_front(is_bad);
        self.samples.truncate(SAMPLES);

        let bad = self.samples.iter().filter(|is_bad| **is_bad).count();
        let threshold = if self.is_bad {
            Self::BAD_TO_CONTINUE
        } else {
            Self::BAD_TO_BEGIN
        };
        self.is_bad = bad >= threshold;
    }

    /// Returns whether the latest sample was bad.
    pub(crate) fn is_latest_bad(&self) -> bool {
        self.samples.front() == Some(&true)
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
        let mut window = Window::<10>::default();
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

    #[test]
    fn the_second_stalled_commit_is_reported() {
        let mut service = Service::default();
        for expected in [false, true] {
            service.record_commit(Duration::from_secs(6), Duration::ZERO);
            assert_eq!(service.commits.is_bad(), expected);
        }
    }

    #[test]
    fn slow_commits_are_reported_steadily_under_packet_loss() {
        // The heartbeats of a primary that lost a quarter of its packets. An `x` took more than 300 ms.
        let heartbeats = "...x.x...x..x.x.x...x..x..x.x.x....x....x...x.......xxxx...x.x..x.xx.........x..xxxx....x.";
        let mut service = Service::default();
        let mut verdicts = Vec::new();
        for heartbeat in heartbeats.chars() {
            let took = Duration::from_millis(if heartbeat == 'x' { 600 } else { 50 });
            service.record_commit(took, Duration::ZERO);
            verdicts.push(service.commits.is_bad());
        }

        verdicts.dedup();
        assert_eq!(verdicts, [false, true]);
    }
}
