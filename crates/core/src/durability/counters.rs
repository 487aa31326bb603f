//! Counts successful and missing acknowledgements to decide when `lossless` degrades to asynchronous replication and
//! when it is restored (`docs/internals/protocol.md#degrading`).
//!
//! Each period counts at most once, however many commits wait. A success resets the failures and a failure resets the
//! successes, so flapping causes no transition. A late acknowledgement is still a success, so slow replicas do not
//! cause degrading. While degraded there are no acknowledgements. A success then means that enough members have
//! *received* a GTID set that is old enough to appear in their reports.

use std::collections::VecDeque;
use std::time::Duration;

use crate::model::gtid::GtidSet;
use crate::model::node_config::Policy;
use crate::model::time::Moment;

/// Consecutive failures and successes. Not persisted, so a restarted agent starts from zero.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Counters {
    failures: u32,
    successes: u32,
    /// Set by [`Counters::never_failed`], and cleared by the first failure.
    never_failed: bool,
    /// When the current period began.
    period_start: Option<Moment>,
    /// The send time of the last heartbeat acknowledged before this period. Any later one counts as a success.
    last_counted: Option<Moment>,
    /// The executed set at the end of recent periods, oldest first. Replicas are compared with the first.
    executed: VecDeque<(Moment, GtidSet)>,
}

/// The acknowledgement state at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AckState<'a> {
    /// The send time of the last acknowledged heartbeat.
    pub(crate) acknowledged: Option<Moment>,
    /// The send time of the heartbeat that is still waiting, if any.
    pub(crate) missing: Option<Moment>,
    /// Commits have returned since the last acknowledgement only because somebody released them.
    pub(crate) were_released: bool,
    /// The primary's executed set.
    pub(crate) executed: &'a GtidSet,
    /// The maximum age of the received set in a healthy replica's report.
    pub(crate) report_age: Duration,
}

impl Counters {
    /// Returns counters for a primary that this process has just adopted, promoted or switched to `lossless`. Nothing
    /// has failed yet, so semi-sync can be enabled without waiting for successes.
    pub(crate) fn never_failed() -> Self {
        Self {
            never_failed: true,
            ..Self::default()
        }
    }

    /// Updates the counters. `received` returns whether enough sync set members have received a GTID set.
    pub(crate) fn observe(
        &mut self,
        policy: Policy,
        degraded: bool,
        acks: AckState<'_>,
        received: impl Fn(&GtidSet) -> bool,
        now: Moment,
    ) {
        // An acknowledgement resets the failures immediately, even if its heartbeat was sent in an earlier period. So
        // does a client's commit, because the heartbeat may be failing.
        let was_acknowledged = acks.acknowledged > self.last_counted && !acks.were_released;
        let has_committed = self
            .executed
            .back()
            .is_some_and(|(_, earlier)| acks.executed.count() > earlier.count());
        let commits_succeed = was_acknowledged || (has_committed && acks.missing.is_none() && !acks.were_released);
        if !degraded && commits_succeed {
            self.failures = 0;
        }

        let period_start = *self.period_start.get_or_insert(now);
        if now.since(period_start) < policy.period {
            return;
        }

        // The period is over. It counts as a failure, as a success, or not at all.
        self.drop_old_sets(acks.report_age, now);
        let succeeded = if degraded {
            self.executed.front().is_none_or(|(_, set)| received(set))
        } else {
            was_acknowledged
        };
        let heartbeat_is_overdue = acks.missing.is_some_and(|sent| now.since(sent) >= policy.period);
        if heartbeat_is_overdue || (degraded && !succeeded) {
            self.failures = self.failures.saturating_add(1);
            self.successes = 0;
            self.never_failed = false;
        } else if succeeded {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
        }

        self.period_start = Some(now);
        self.last_counted = acks.acknowledged;
        self.executed.push_back((now, acks.executed.clone()));
    }

    /// Drops the executed sets before the newest one that is at least `report_age` old. Replicas are compared with that
    /// one, because their reports always trail a busy primary, which would otherwise stay degraded forever.
    fn drop_old_sets(&mut self, report_age: Duration, now: Moment) {
        while let Some((second_oldest_at, _)) = self.executed.get(1)
            && now.since(*second_oldest_at) >= report_age
        {
            self.executed.pop_front();
        }
    }

    /// Returns whether there were enough consecutive failures to degrade.
    pub(crate) fn too_many_failures(&self, policy: Policy) -> bool {
        policy.times.is_some_and(|times| self.failures >= times)
    }

    /// Returns whether there were enough consecutive successes to re-enable semi-sync.
    pub(crate) fn may_restore(&self, policy: Policy) -> bool {
        self.never_failed || self.successes >= policy.times.unwrap_or(0)
    }

    /// Returns the consecutive `(failures, successes)`, for messages.
    pub(crate) fn consecutive(&self) -> (u32, u32) {
        (self.failures, self.successes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT_AGE: Duration = Duration::from_secs(3);
    const POLICY: Policy = Policy {
        period: Duration::from_secs(2),
        times: Some(3),
    };

    fn at(ms: u64) -> Moment {
        Moment(0) + Duration::from_millis(ms)
    }

    /// Simulates consecutive periods. `true` is a period with an acknowledgement.
    fn run(counters: &mut Counters, degraded: bool, from: u64, periods: &[bool]) -> u64 {
        let mut now = from;
        for ok in periods {
            let start = now;
            for step in 0..=4 {
                now = start + step * 500;
                let acks = AckState {
                    report_age: REPORT_AGE,
                    acknowledged: (*ok && !degraded).then(|| at(now)),
                    missing: (!*ok && !degraded).then(|| at(start)),
                    were_released: false,
                    executed: &GtidSet::new(),
                };
                counters.observe(POLICY, degraded, acks, |_| *ok, at(now));
            }
        }
        now
    }

    #[test]
    fn success_resets_consecutive_failures() {
        let mut counters = Counters::default();
        let now = run(&mut counters, false, 0, &[false, false, true, false, false]);
        assert!(!counters.too_many_failures(POLICY), "{counters:?}");
        run(&mut counters, false, now, &[false]);
        assert!(counters.too_many_failures(POLICY), "{counters:?}");
        assert!(
            !counters.too_many_failures(Policy { times: None, ..POLICY }),
            "0: block and never degrade"
        );
    }

    #[test]
    fn failure_resets_consecutive_successes_while_degraded() {
        let mut counters = Counters::default();
        let now = run(&mut counters, true, 0, &[true, true, false, true, true]);
        assert!(!counters.may_restore(POLICY), "{counters:?}");
        run(&mut counters, true, now, &[true]);
        assert!(counters.may_restore(POLICY), "{counters:?}");
    }

    /// The primary writes continuously, and the replicas' reports are a few seconds old.
    #[test]
    fn busy_cluster_is_restored_despite_late_reports() {
        let upto = |count: u64| {
            format!("3E11FA47-71CA-11E1-9E33-C80AA9429562:1-{count}")
                .parse::<GtidSet>()
                .unwrap()
        };
        let after = |late: u64| {
            let mut counters = Counters::default();
            for now in (1000..30_000).step_by(500) {
                let acks = AckState {
                    acknowledged: None,
                    missing: None,
                    were_released: false,
                    executed: &upto(now),
                    report_age: REPORT_AGE,
                };
                counters.observe(
                    POLICY,
                    true,
                    acks,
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
    fn waiting_commits_count_as_one_failure_per_period() {
        let mut counters = Counters::default();
        run(&mut counters, false, 0, &[false]);
        assert_eq!(counters.consecutive().0, 1);
    }

    /// Returns whether the cluster degrades if each heartbeat is acknowledged after `latency_ms` milliseconds.
    fn degrades(latency_ms: u64) -> bool {
        let (mut counters, round) = (Counters::default(), latency_ms + 500);
        (0..60_000).step_by(500).any(|now| {
            let sent = now / round * round;
            let waits = now < sent + latency_ms;
            let last = if waits { sent.checked_sub(round) } else { Some(sent) };
            let missing = waits.then(|| at(sent));
            let acks = AckState {
                acknowledged: last.map(at),
                missing,
                were_released: false,
                executed: &GtidSet::new(),
                report_age: REPORT_AGE,
            };
            counters.observe(POLICY, false, acks, |_| true, at(now));
            counters.too_many_failures(POLICY)
        })
    }

    #[test]
    fn slow_acknowledgements_do_not_accumulate_failures() {
        assert!(!degrades(2500) && !degrades(5000), "each comes within three periods");
        assert!(degrades(10_000), "a commit waits no longer than that");
    }

    #[test]
    fn new_primary_needs_no_successes_before_the_first_failure() {
        assert!(!Counters::default().may_restore(POLICY));

        let mut counters = Counters::never_failed();
        assert!(counters.may_restore(POLICY));
        run(&mut counters, true, 0, &[true, false]);
        assert!(!counters.may_restore(POLICY), "{counters:?}");
    }
}
