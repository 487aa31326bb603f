//! Counts successful and missing acknowledgements to decide when `lossless` degrades to asynchronous replication and
//! when it is restored (`docs/internals/protocol.md#degrading`).
//!
//! Each period counts at most once, however many commits wait. A success resets the failures and a failure resets the
//! successes, so flapping causes no transition. A late acknowledgement is still a success, so slow replicas do not
//! cause degrading. While degraded there are no acknowledgements. A success then means that enough members have
//! *received* a GTID set that is old enough to appear in their reports. One such report restores semi-sync, unless the
//! last restore has not lasted.

use std::collections::VecDeque;
use std::time::Duration;

use crate::model::gtid::GtidSet;
use crate::model::node_config::Policy;
use crate::model::time::Moment;
use crate::model::timers::semi_sync::{DEFAULT_SUCCESSES, FLAP_WINDOW};

/// Consecutive failures and successes. They outlast a lost lease, but neither the agent nor mysqld.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Counters {
    failures: u32,
    successes: u32,
    /// When commits were last found to wait in vain.
    failed_at: Option<Moment>,
    /// When semi-sync was last off after such a failure.
    off_at: Option<Moment>,
    is_flapping: bool,
    /// While degraded: enough members have received a recent executed set.
    is_caught_up: bool,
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
    /// Source-side semi-sync is on.
    pub(crate) is_on: bool,
    /// The primary's executed set.
    pub(crate) executed: &'a GtidSet,
    /// The maximum age of the received set in a healthy replica's report.
    pub(crate) report_age: Duration,
}

impl Counters {
    /// Notes that commits would wait in vain, without waiting for a period to show it.
    pub(crate) fn fail(&mut self, now: Moment) {
        self.failed_at = Some(now);
        self.successes = 0;
        self.is_caught_up = false;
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

        if degraded && !acks.is_on && self.failed_at.is_some() {
            self.off_at = Some(now);
        }

        self.drop_old_sets(acks.report_age, now);
        let period_start = *self.period_start.get_or_insert(now);
        if now.since(period_start) >= policy.period {
            let succeeded = if degraded {
                self.executed.front().is_none_or(|(_, set)| received(set))
            } else {
                was_acknowledged
            };
            self.end_period(policy, degraded, succeeded, acks, now);
        }

        // The executed set does not grow while commits wait, so a set from that time proves nothing.
        self.is_caught_up = degraded
            && match self.executed.front() {
                Some((at, set)) => Some(*at) > self.failed_at && received(set),
                None => received(&GtidSet::new()),
            };
    }

    /// Counts a period as a failure, as a success, or not at all.
    fn end_period(&mut self, policy: Policy, degraded: bool, succeeded: bool, acks: AckState<'_>, now: Moment) {
        let heartbeat_is_overdue = acks.missing.is_some_and(|sent| now.since(sent) >= policy.period);
        if heartbeat_is_overdue && acks.is_on {
            let waited = policy.period * self.failures.min(policy.times.unwrap_or(0));
            self.is_flapping = self.off_at.is_some_and(|at| now.since(at) < FLAP_WINDOW + waited);
            self.fail(now);
        }

        if heartbeat_is_overdue || (degraded && !succeeded) {
            self.failures = self.failures.saturating_add(1);
            self.successes = 0;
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

    /// Returns whether a degraded primary may enable semi-sync.
    pub(crate) fn may_restore(&self, policy: Policy) -> bool {
        if self.is_flapping {
            self.successes >= policy.times.unwrap_or(DEFAULT_SUCCESSES)
        } else {
            self.is_caught_up
        }
    }

    /// Returns whether a degraded primary should disable semi-sync. One that has never failed leaves it on, as after
    /// the adoption of a cluster that already uses it.
    pub(crate) fn should_disable(&self, policy: Policy) -> bool {
        self.failed_at.is_some() && !self.may_restore(policy)
    }

    /// Returns the number of consecutive failures.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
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
                    is_on: !degraded,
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

    /// Returns counters that have degraded, and the time after a while without replicas.
    fn after_an_outage() -> (Counters, u64) {
        let mut counters = Counters::default();
        let now = run(&mut counters, false, 0, &[false; 3]);
        let now = run(&mut counters, true, now, &[false; 3]);
        assert!(counters.should_disable(POLICY), "{counters:?}");
        (counters, now)
    }

    #[test]
    fn one_report_restores_after_an_outage() {
        let (mut counters, now) = after_an_outage();
        let acks = AckState {
            acknowledged: None,
            missing: None,
            were_released: false,
            is_on: false,
            executed: &GtidSet::new(),
            report_age: REPORT_AGE,
        };
        counters.observe(POLICY, true, acks, |_| true, at(now + 1));
        assert!(counters.may_restore(POLICY), "{counters:?}");
    }

    #[test]
    fn what_replicas_had_while_commits_waited_restores_nothing() {
        let mut counters = Counters::default();
        let now = run(&mut counters, false, 0, &[false; 3]);
        run(&mut counters, true, now, &[true]);
        assert!(counters.should_disable(POLICY), "{counters:?}");
    }

    #[test]
    fn successes_are_counted_only_after_flapping() {
        let restores_at_once = |good_periods: usize| {
            let (mut counters, now) = after_an_outage();
            let now = run(&mut counters, false, now, &vec![true; good_periods]);
            let now = run(&mut counters, false, now, &[false; 3]);
            let now = run(&mut counters, true, now, &[false, false, true, true, false, true, true]);
            let restores = counters.may_restore(POLICY);

            run(&mut counters, true, now, &[true]);
            assert!(counters.may_restore(POLICY), "{counters:?}");
            restores
        };
        assert!(!restores_at_once(5) && restores_at_once(40));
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
                    is_on: false,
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
        assert_eq!(counters.failures(), 1);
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
                is_on: true,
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
    fn semi_sync_stays_on_until_it_has_failed() {
        let mut counters = Counters::default();
        assert!(!counters.should_disable(POLICY) && !counters.may_restore(POLICY));
        counters.fail(at(0));
        assert!(counters.should_disable(POLICY));
    }
}
