//! Counts successful and missing acknowledgements to decide when `lossless` degrades to asynchronous replication and
//! when it is restored (`docs/protocol.md#degrading`).
//!
//! One count for each period at the most, whatever the number of commits that wait. A success clears the failures below the
//! threshold, a failure clears the successes: what flaps does neither. An acknowledgement is a success however late it comes: `lossless`
//! is given up where one is missing for all these periods, and not because replicas are slow. While degraded nothing is
//! acknowledged, so a success is that enough members have *received* what had been executed so long ago that word of it must be here.

use std::collections::VecDeque;
use std::time::Duration;

use super::gtid::GtidSet;
use super::time::Moment;

/// `degrade.*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// `degrade.check_period`, or twice the heartbeat's interval where that is off.
    pub period: Duration,
    /// How old what a healthy replica has received may be when its agent's record tells us of it.
    pub news: Duration,
    /// `degrade.allow_times`; none: never degrade.
    pub times: Option<u32>,
}

/// What has been counted. A process that finds itself the primary does not know what the last one had counted, and begins with nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Counters {
    failures: u32,
    successes: u32,
    /// See [`Counters::unfailed`]; until the first failure.
    unfailed: bool,
    /// When the present period began.
    since: Option<Moment>,
    /// When the heartbeat was sent that had come back last by then. Whichever comes back after it is a success of this period.
    counted: Option<Moment>,
    /// What had been executed at the ends of the last periods, oldest first; the first alone is old enough to be judged by.
    executed: VecDeque<(Moment, GtidSet)>,
}

/// What is known of the acknowledgements at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    /// When the heartbeat was sent that came back last.
    pub acknowledged: Option<Moment>,
    /// Since when a heartbeat waits for its acknowledgement.
    pub missing: Option<Moment>,
    /// What has been executed.
    pub executed: &'a GtidSet,
}

impl Counters {
    /// Of a primary that this process has just adopted or promoted, or made `lossless`: nobody has failed to acknowledge to it, so no
    /// successes have to be waited for.
    #[must_use]
    pub fn unfailed() -> Self {
        Self { unfailed: true, ..Self::default() }
    }

    /// Lets time pass. `received`: how many members of S that acknowledge have received a set. `enough`: how many it takes.
    pub fn observe(
        &mut self,
        policy: Policy,
        degraded: bool,
        seen: Seen<'_>,
        received: impl Fn(&GtidSet) -> bool,
        now: Moment,
    ) {
        let since = *self.since.get_or_insert(now);
        // An acknowledgement ends the row of failures at once, not only at the period's end. One that takes longer than a period was sent
        // in an earlier one.
        let came = seen.acknowledged > self.counted;
        if !degraded && came {
            self.failures = 0;
        }
        if now.since(since) < policy.period {
            return;
        }
        let failed = seen.missing.is_some_and(|sent| now.since(sent) >= policy.period);
        // Under steady writes nobody is ever seen to have what was executed just now: a busy cluster would stay degraded for ever.
        while self.executed.get(1).is_some_and(|(at, _)| now.since(*at) >= policy.news) {
            self.executed.pop_front();
        }
        let succeeded = if degraded { self.executed.front().is_none_or(|(_, set)| received(set)) } else { came };
        if failed || (degraded && !succeeded) {
            self.failures = self.failures.saturating_add(1);
            (self.successes, self.unfailed) = (0, false);
        } else if succeeded {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
        }
        (self.since, self.counted) = (Some(now), seen.acknowledged);
        self.executed.push_back((now, seen.executed.clone()));
    }

    /// Enough failures in a row to degrade.
    #[must_use]
    pub fn too_many_failures(&self, policy: Policy) -> bool {
        policy.times.is_some_and(|times| self.failures >= times)
    }

    /// Enough successes in a row to let commits wait again.
    #[must_use]
    pub fn may_restore(&self, policy: Policy) -> bool {
        self.unfailed || self.successes >= policy.times.unwrap_or(0)
    }

    /// For people: failures, successes in a row.
    #[must_use]
    pub fn in_a_row(&self) -> (u32, u32) {
        (self.failures, self.successes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: Policy = Policy { period: Duration::from_secs(2), news: Duration::from_secs(3), times: Some(3) };

    fn at(ms: u64) -> Moment {
        Moment(0) + Duration::from_millis(ms)
    }

    /// Periods one after another: `true` an acknowledgement came, `false` it is missing since the period's beginning.
    fn run(counters: &mut Counters, degraded: bool, from: u64, periods: &[bool]) -> u64 {
        let mut now = from;
        for ok in periods {
            let start = now;
            for step in 0..=4 {
                now = start + step * 500;
                let seen = Seen {
                    acknowledged: Some(at(now)).filter(|_| *ok && !degraded),
                    missing: Some(at(start)).filter(|_| !*ok && !degraded),
                    executed: &GtidSet::new(),
                };
                counters.observe(POLICY, degraded, seen, |_| *ok, at(now));
            }
        }
        now
    }

    #[test]
    fn failures_count_in_a_row_and_one_success_clears_them() {
        let mut counters = Counters::default();
        let now = run(&mut counters, false, 0, &[false, false, true, false, false]);
        assert!(!counters.too_many_failures(POLICY), "{counters:?}");
        run(&mut counters, false, now, &[false]);
        assert!(counters.too_many_failures(POLICY), "{counters:?}");
        assert!(!counters.too_many_failures(Policy { times: None, ..POLICY }), "0: block and never degrade");
    }

    #[test]
    fn while_degraded_successes_count_in_a_row_and_one_failure_clears_them() {
        let mut counters = Counters::default();
        let now = run(&mut counters, true, 0, &[true, true, false, true, true]);
        assert!(!counters.may_restore(POLICY), "{counters:?}");
        run(&mut counters, true, now, &[true]);
        assert!(counters.may_restore(POLICY), "{counters:?}");
    }

    /// Agents tell what their servers had received some seconds ago; the primary never rests.
    #[test]
    fn a_busy_cluster_is_restored_though_word_of_it_comes_late() {
        let upto = |count: u64| format!("3E11FA47-71CA-11E1-9E33-C80AA9429562:1-{count}").parse::<GtidSet>().unwrap();
        let after = |late: u64| {
            let mut counters = Counters::default();
            for now in (1000..30_000).step_by(500) {
                let seen = Seen { acknowledged: None, missing: None, executed: &upto(now) };
                counters.observe(
                    POLICY,
                    true,
                    seen,
                    |set| upto(now.saturating_sub(late).max(1)).contains(set),
                    at(now),
                );
            }
            counters.may_restore(POLICY)
        };
        assert!(after(2900), "as late as they may be");
        assert!(!after(8000), "a replica that lags does not acknowledge in time either");
    }

    #[test]
    fn many_commits_that_wait_are_one_failure_a_period() {
        let mut counters = Counters::default();
        run(&mut counters, false, 0, &[false]);
        assert_eq!(counters.in_a_row().0, 1);
    }

    /// Whether the set degrades where one heartbeat is sent after the other and each is acknowledged after so many milliseconds.
    fn degrades(takes: u64) -> bool {
        let (mut counters, round) = (Counters::default(), takes + 500);
        (0..60_000).step_by(500).any(|now| {
            let sent = now / round * round;
            let waits = now < sent + takes;
            let last = if waits { sent.checked_sub(round) } else { Some(sent) };
            let missing = waits.then(|| at(sent));
            let seen = Seen { acknowledged: last.map(at), missing, executed: &GtidSet::new() };
            counters.observe(POLICY, false, seen, |_| true, at(now));
            counters.too_many_failures(POLICY)
        })
    }

    #[test]
    fn acknowledgements_that_take_longer_than_a_period_do_not_add_up() {
        assert!(!degrades(2500) && !degrades(5000), "each comes within three periods");
        assert!(degrades(10_000), "a commit waits no longer than that");
    }

    #[test]
    fn a_new_primary_has_nothing_to_wait_for_until_something_fails() {
        let mut counters = Counters::unfailed();
        assert!(counters.may_restore(POLICY));
        run(&mut counters, true, 0, &[true, false]);
        assert!(!counters.may_restore(POLICY), "{counters:?}");
    }
}
