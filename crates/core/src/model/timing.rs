//! Lease timing: how long a lease lasts, and what must fit into its TTL, T.
//!
//! Two successful renewals can be one interval and three timeouts apart: the call to a ZooKeeper member that just died,
//! the connection to the next member, and the call there. These, the fencing budget and clock drift must fit into T.
//! Otherwise one dead ZooKeeper member costs a healthy primary its lease.

use std::time::Duration;

use super::message::Message;
use super::records::{AgentRecord, Lease};
use super::snapshot::{ClusterSnapshot, Versioned};
use super::time::Moment;

/// How many timed-out calls a renewal must survive (`docs/internals/protocol.md#lease`).
const SLOW_CALLS: u32 = 3;

/// Two clocks may drift apart by one part in this many. See [`drift`].
const DRIFT_DIVISOR: u32 = 50;

/// Returns the clock drift allowed between two hosts during a lease: 2% of the TTL.
///
/// Crystals are off by about 0.01%. The rest allows for clocks that are being slewed.
#[must_use]
pub(crate) fn drift(session_timeout: Duration) -> Duration {
    session_timeout / DRIFT_DIVISOR
}

/// Returns the shortest period that leaves `usable` after its own [`drift`] is subtracted.
fn including_drift(usable: Duration) -> Duration {
    usable.saturating_mul(DRIFT_DIVISOR) / (DRIFT_DIVISOR - 1)
}

/// Returns how long the holder may use its lease after it *sent* the last confirmed renewal: T − drift.
///
/// The others wait the full TTL after they *saw* the renewal, so the lease expires first for its holder.
#[must_use]
pub(crate) fn lease_length(session_timeout: Duration) -> Duration {
    session_timeout.saturating_sub(drift(session_timeout))
}

/// Returns the failsafe window P (`failover.failsafe`, [`crate::fencing::failsafe`]). `None` means that it does
/// not fit into the lease TTL, which disables the failsafe.
///
/// Without ZooKeeper, a primary may write for this long after an acknowledged heartbeat. An election winner waits this
/// long after its quorum stopped their IO threads.
///
/// A healthy primary must get its next acknowledgement before fencing starts. That needs one interval, the probe and
/// heartbeat timeouts, the fencing budget and drift. Up to a third is added, within half the TTL, to tolerate one slow
/// heartbeat. The TTL cap ensures that a fully isolated server is read-only within the session timeout, unless its
/// commits have been slow ([`crate::fencing::failsafe`]).
#[must_use]
pub fn failsafe_window(
    session_timeout: Duration,
    heartbeat_interval: Duration,
    heartbeat_timeout: Duration,
    fencing_budget: Duration,
) -> Option<Duration> {
    let needed = heartbeat_and_fence_time(heartbeat_interval, heartbeat_timeout, fencing_budget);

    // Round up to hundredths of a second.
    let step = Duration::from_millis(10);
    let steps = including_drift(needed).as_nanos().div_ceil(step.as_nanos());
    let minimum = step.saturating_mul(u32::try_from(steps).ok()?);

    let with_margin = (minimum.saturating_mul(4) / 3).min(session_timeout / 2);
    let window_ms = minimum.max(with_margin).as_millis();
    let window = Duration::from_millis(u64::try_from(window_ms).unwrap_or(u64::MAX));

    let fits_into_ttl = window <= session_timeout;
    fits_into_ttl.then_some(window)
}

/// Returns the time needed to await the next heartbeat's acknowledgement, and to fence if there is none. `timeout`
/// applies twice: to the probe and to the heartbeat.
fn heartbeat_and_fence_time(interval: Duration, timeout: Duration, fencing_budget: Duration) -> Duration {
    interval
        .saturating_add(timeout.saturating_mul(2))
        .saturating_add(fencing_budget)
}

/// Returns the latest local time at which the holder can have sent `lease`. The wait for its expiry starts there.
///
/// Normally that is when we saw it, one network delay after it was sent. After a reconnect, that could be seconds too
/// late. For example, the ZooKeeper leader dies with the primary's host, and a renewal logged by its followers appears
/// only after their election. Replicas would wait a full TTL from then (measured: 5.5 s instead of 3.1 s), or wait for
/// each other if only one had seen it earlier.
///
/// The version seen before the disconnect gives a second bound. It was sent before we saw it. If one process sent both
/// versions, its clock gives the time between them, to within the drift.
///
/// This bound applies only to the first read after a reconnect (`reconnected`). While connected, the time seen is as
/// tight, and stays correct even if the holder's clock stopped in a paused virtual machine.
#[must_use]
pub fn sent_by(before: Option<&Versioned<Lease>>, lease: &Lease, reconnected: bool, seen_at: Moment) -> Moment {
    if reconnected
        && let Some(before) = before
        && let Some(gap) = time_between_sends(&before.record, lease)
    {
        return seen_at.min(before.first_seen + gap + drift(gap));
    }

    seen_at
}

/// Returns the longest time that can have passed between sending two versions of the lease, on the holder's clock.
/// Returns `None` unless their timestamps show that one process sent both, in this order.
fn time_between_sends(earlier: &Lease, later: &Lease) -> Option<Duration> {
    let first = earlier.sent.as_ref()?;
    let second = later.sent.as_ref()?;

    let is_same_process = earlier.name == later.name && first.instance == second.instance;
    if !is_same_process || second.at_us < first.at_us {
        return None;
    }

    // Both timestamps are rounded down, so the real gap may be a microsecond longer.
    let gap_us = (second.at_us - first.at_us).saturating_add(1);
    Some(Duration::from_micros(gap_us))
}

/// Returns whether an agent has missed `reports` of its own reports, with `margin` for their delivery. Those that
/// an idle agent leaves out count only once its next record is due.
#[must_use]
pub fn has_missed(agent: &Versioned<AgentRecord>, reports: u32, margin: Duration, now: Moment) -> bool {
    let regular = agent.record.intervals.renew() * reports;
    now.since(agent.first_seen) > regular.max(agent.record.next_due_after()) + margin
}

/// Returns how old a reading can be in the record of the slowest member: one interval to read its server, and one to
/// publish.
#[must_use]
pub fn observation_age(snapshot: &ClusterSnapshot) -> Duration {
    snapshot
        .agents
        .values()
        .map(|agent| agent.record.intervals)
        .map(|intervals| intervals.heartbeat() + intervals.renew())
        .max()
        .unwrap_or_default()
}

/// Returns [`observation_age`] with a 50% margin for delivery.
#[must_use]
pub fn report_age(snapshot: &ClusterSnapshot) -> Duration {
    observation_age(snapshot) * 3 / 2
}

/// What has to fit into one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The lease TTL, T: `zookeeper.session_timeout` or, once connected, the timeout that ZooKeeper granted.
    pub session_timeout: Duration,
    /// `zookeeper.renew_interval`.
    pub renew_interval: Duration,
    /// `zookeeper.op_timeout`.
    pub op_timeout: Duration,
    /// `fencing.budget`.
    pub fencing_budget: Duration,
    /// `heartbeat.interval` and `heartbeat.timeout`, if the failsafe is configured. Only the hint uses them.
    pub failsafe_heartbeat: Option<(Duration, Duration)>,
}

impl Timing {
    /// Returns the time that must fit into the lease TTL: `renew_interval + 3 × op_timeout + fencing.budget + drift`.
    #[must_use]
    pub fn sum(&self) -> Duration {
        self.without_drift().saturating_add(drift(self.session_timeout))
    }

    /// Checks that the sum fits into the lease TTL.
    ///
    /// # Errors
    /// [`TimingError`] if it does not. The message shows the sum and the keys to change.
    pub fn check(&self) -> Result<(), TimingError> {
        if self.sum() <= self.session_timeout {
            Ok(())
        } else {
            Err(TimingError { timing: *self })
        }
    }

    /// Returns the smallest session timeout that fits the other settings, rounded up to 100 ms.
    #[must_use]
    pub(crate) fn least_session_timeout(&self) -> Duration {
        let least = including_drift(self.without_drift());
        let step = Duration::from_millis(100);
        let steps = least.as_nanos().div_ceil(step.as_nanos());
        step.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX))
    }

    /// Returns the largest `op_timeout` that fits, rounded down to 10 ms, or `None` if none does.
    #[must_use]
    pub(crate) fn largest_op_timeout(&self) -> Option<Duration> {
        let time_for_calls = lease_length(self.session_timeout)
            .checked_sub(self.renew_interval)?
            .checked_sub(self.fencing_budget)?;

        let step = Duration::from_millis(10);
        let steps = (time_for_calls / SLOW_CALLS).as_millis() / step.as_millis();
        let largest = step.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX));
        (!largest.is_zero()).then_some(largest)
    }

    /// Returns [`Self::sum`] without the drift, which depends on the lease TTL.
    fn without_drift(&self) -> Duration {
        self.renew_interval
            .saturating_add(self.op_timeout.saturating_mul(SLOW_CALLS))
            .saturating_add(self.fencing_budget)
    }
}

/// The timing settings do not fit into the lease TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct TimingError {
    /// The rejected settings.
    pub timing: Timing,
}

impl From<TimingError> for Message {
    fn from(error: TimingError) -> Self {
        error.message()
    }
}

impl TimingError {
    /// Returns the problem and its hint.
    pub fn message(&self) -> Message {
        Message::new(self.what()).with_hint(self.hint())
    }

    /// Formats the violated inequality, term by term.
    #[must_use]
    pub fn what(&self) -> String {
        let t = self.timing;
        format!(
            "renew_interval {} + {SLOW_CALLS} × op_timeout {} + fencing.budget {} + drift {} = {} > session_timeout \
             {}",
            seconds(t.renew_interval),
            seconds(t.op_timeout),
            seconds(t.fencing_budget),
            seconds(drift(t.session_timeout)),
            seconds(t.sum()),
            seconds(t.session_timeout),
        )
    }

    /// Returns a hint with the keys and values to set, in configuration syntax.
    #[must_use]
    pub fn hint(&self) -> String {
        let raise = format!(
            "raise zookeeper.session_timeout to {}ms or more (capped by ZooKeeper's maxSessionTimeout)",
            self.timing.least_session_timeout().as_millis(),
        );
        let fix = match self.timing.largest_op_timeout() {
            Some(largest) => {
                format!(
                    "lower zookeeper.op_timeout to {}ms or less, or {raise}",
                    largest.as_millis()
                )
            }
            None => format!("{raise}, or lower zookeeper.renew_interval or fencing.budget"),
        };

        let Some((interval, timeout)) = self.timing.failsafe_heartbeat else {
            return fix;
        };
        let fencing_budget = self.timing.fencing_budget;
        let failsafe_fits = failsafe_window(self.timing.session_timeout, interval, timeout, fencing_budget).is_some();
        if failsafe_fits {
            return fix;
        }

        format!(
            "{fix}; failover.failsafe is unavailable unless heartbeat.interval + 2 × heartbeat.timeout + \
             fencing.budget (now {}) is also below 98% of the session timeout",
            seconds(heartbeat_and_fence_time(interval, timeout, fencing_budget))
        )
    }
}

/// Formats a duration in seconds, so that all terms of a sum share a unit.
fn seconds(duration: Duration) -> String {
    format!("{}s", duration.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::records::Sent;

    fn timing(t: u64, renew: u64, op: u64, budget: u64) -> Timing {
        let ms = Duration::from_millis;
        Timing {
            session_timeout: ms(t),
            renew_interval: ms(renew),
            op_timeout: ms(op),
            fencing_budget: ms(budget),
            failsafe_heartbeat: None,
        }
    }

    #[test]
    fn the_timings_of_a_10_second_lease_take_5_8_seconds() {
        let defaults = timing(10_000, 1000, 1200, 1000);
        assert_eq!(defaults.sum(), Duration::from_millis(5800));
        assert_eq!(defaults.check(), Ok(()));
        assert_eq!(lease_length(Duration::from_secs(10)), Duration::from_millis(9800));
    }

    #[test]
    fn error_shows_the_sum_and_both_fixes() {
        let fault = timing(5000, 1000, 1200, 1000).check().unwrap_err();
        assert_eq!(
            fault.to_string(),
            "renew_interval 1s + 3 × op_timeout 1.2s + fencing.budget 1s + drift 0.1s = 5.7s > session_timeout 5s; hint: \
             lower zookeeper.op_timeout to 960ms or less, or raise zookeeper.session_timeout to 5800ms or more \
             (capped by ZooKeeper's maxSessionTimeout)"
        );
    }

    #[test]
    fn hint_names_other_keys_if_no_op_timeout_fits() {
        let hint = timing(2000, 1000, 1200, 1000).check().unwrap_err().hint();
        assert!(!hint.contains("op_timeout"), "{hint}");
        assert!(
            hint.contains("lower zookeeper.renew_interval or fencing.budget"),
            "{hint}"
        );
    }

    #[test]
    fn following_the_hint_fixes_the_error() {
        for t in [3000, 3500, 5000, 5700] {
            let broken = timing(t, 1000, 1200, 1000);
            assert!(broken.check().is_err(), "{t}");
            let session = Timing {
                session_timeout: broken.least_session_timeout(),
                ..broken
            };
            assert_eq!(session.check(), Ok(()), "{t}");
            let calls = Timing {
                op_timeout: broken.largest_op_timeout().unwrap(),
                ..broken
            };
            assert_eq!(calls.check(), Ok(()), "{t}");
        }
    }

    #[test]
    fn exactly_the_ttl_fits_and_a_millisecond_more_does_not() {
        // 500 + 3 × 480 + 1000 + 60 (2 % of 3000) = 3000
        assert_eq!(timing(3000, 500, 480, 1000).check(), Ok(()));
        assert!(timing(3000, 501, 480, 1000).check().is_err());
    }

    fn lease(instance: &str, at_ms: u64) -> Lease {
        Lease {
            name: "db1".into(),
            epoch: 1,
            sequence: 1,
            ttl_ms: 3000,
            failsafe_window_ms: 0,
            overdue_ms: 0,
            writes_enabled: true,
            watermark: Default::default(),
            mysql_version: String::new(),
            released: false,
            paused: None,
            sent: Some(Sent {
                instance: instance.into(),
                at_us: at_ms * 1000,
            }),
        }
    }

    fn ms(at: u64) -> Moment {
        Moment(at * 1_000_000)
    }

    fn seen_at(at: u64, record: Lease) -> Versioned<Lease> {
        Versioned {
            record,
            version: 1,
            owner: 0,
            created: 1,
            first_seen: ms(at),
        }
    }

    #[test]
    fn renewal_during_a_disconnect_counts_from_its_send_time() {
        let before = seen_at(50_000, lease("a", 7000));
        let reconnected = true;
        let by = |before, lease: &Lease, reconnected| sent_by(before, lease, reconnected, ms(52_600));
        // Sent 500 ms + 1 µs later by the holder's clock, which may be 2% off.
        let bound = Moment(ms(50_510).0 + 1_020);
        assert_eq!(by(Some(&before), &lease("a", 7500), reconnected), bound);
        // Never later than it was seen.
        assert_eq!(by(Some(&before), &lease("a", 9900), reconnected), ms(52_600));
        // No reference point: another process, no timestamp, or no earlier version.
        assert_eq!(by(Some(&before), &lease("b", 7500), reconnected), ms(52_600));
        assert_eq!(
            by(
                Some(&before),
                &Lease {
                    name: "db2".into(),
                    ..lease("a", 7500)
                },
                reconnected
            ),
            ms(52_600)
        );
        assert_eq!(
            by(
                Some(&before),
                &Lease {
                    sent: None,
                    ..lease("a", 7500)
                },
                reconnected
            ),
            ms(52_600)
        );
        assert_eq!(by(None, &lease("a", 7500), reconnected), ms(52_600));
        // Without a reconnect the time seen applies, even if the holder's paused clock suggests an earlier one.
        assert_eq!(by(Some(&before), &lease("a", 7500), false), ms(52_600));
    }

    /// Waiting T from the bound outlasts the holder's T − drift, for any gap between the two versions and any clocks
    /// within the assumed drift. Without drift in the bound, this fails for gaps of T or more.
    #[test]
    fn lease_ends_before_any_waiter_proceeds() {
        let t = Duration::from_secs(3);
        for distance in [1, 500, 3000, 60_000] {
            // The waiter's clock runs 2% faster than the holder's, which is taken as true time.
            let before = seen_at(0, lease("a", 0));
            let bound = sent_by(Some(&before), &lease("a", distance), true, ms(2_000_000));
            let waited_true = (bound + t).0 as f64 / 1.02;
            let held_true = (ms(distance) + lease_length(t)).0 as f64;
            assert!(waited_true >= held_true, "{distance}: {waited_true} < {held_true}");
        }
    }

    #[test]
    fn failsafe_window_outlasts_a_slow_heartbeat_but_not_the_session() {
        let ms = Duration::from_millis;
        let length = |t, interval, timeout, budget| failsafe_window(ms(t), ms(interval), ms(timeout), ms(budget));
        assert_eq!(length(10_000, 1000, 1000, 1000), Some(ms(5000)), "the defaults");
        assert_eq!(
            length(3000, 500, 500, 500),
            Some(ms(2050)),
            "a short session: no more than is needed"
        );
        assert_eq!(
            length(60_000, 1000, 1000, 1000),
            Some(ms(5453)),
            "a long one: a third more, not more"
        );
        assert_eq!(length(3000, 1000, 1000, 1000), None, "does not fit");
        for (t, interval, timeout, budget) in [
            (10_000, 1000, 1000, 1000),
            (3000, 500, 500, 500),
            (9000, 900, 2000, 700),
        ] {
            let failsafe_window = length(t, interval, timeout, budget).unwrap();
            assert!(
                ms(interval + 2 * timeout + budget) + drift(failsafe_window) <= failsafe_window
                    && failsafe_window <= ms(t),
                "{t}"
            );
        }
        assert_eq!(
            failsafe_window(Duration::MAX, Duration::MAX, Duration::MAX, Duration::MAX),
            None
        );
    }

    #[test]
    fn nothing_overflows() {
        let endless = Timing {
            op_timeout: Duration::MAX,
            ..timing(1000, 1, 1, 1)
        };
        assert!(!endless.check().unwrap_err().to_string().is_empty());
    }
}
